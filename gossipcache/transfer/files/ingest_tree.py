"""Copy a directory into the store as a listing followed by the contents of its files.

The client reads the directory with its own permissions (`scan_tree`, `serialize_tree`), and the
node stores the resulting stream (`TreeStreamIngester`).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import PurePath

import msgspec
from blake3 import blake3

from gossipcache.errors import NoSpace, ProtocolError, UsageError
from gossipcache.model.path_filter import ALL_PATHS, PathFilter
from gossipcache.protocol.manifest import MAX_LISTING_BYTES
from gossipcache.system.filesystem import Buffer, Disk, FileStat, decode_path, encode_path
from gossipcache.transfer.files.atomic_write import is_staging_dir_name
from gossipcache.transfer.files.chunks import (
    CHUNK_BYTES,
    read_chunks,
    write_sparse,
)
from gossipcache.transfer.files.ingest import (
    IngestResult,
    LeafHasher,
    make_source_changed_error,
    open_source_file,
    resolve_and_stat,
    resolve_symlink,
)
from gossipcache.transfer.files.leftovers import NODE_HOME_MARKER_FILES
from gossipcache.transfer.files.listing import (
    DirectoryEntry,
    FileEntry,
    Listing,
    SymlinkEntry,
    TreeEntry,
    build_listing,
    decode_listing,
    encode_listing,
    hash_listing,
    validate_symlink,
)
from gossipcache.transfer.files.mtimes import pack_mtimes
from gossipcache.transfer.merkle import DIGEST_BYTES, DigestTree
from gossipcache.transfer.store.files import Staging
from gossipcache.transfer.store.rows import Segment

_PLACEHOLDER_DIGEST = bytes(DIGEST_BYTES)
_LENGTH_PREFIX_BYTES = 8
_FOLLOW_LINKS_HINT = "add --follow-links to include the targets of symlinks instead"


@dataclass(frozen=True)
class ScannedEntry:
    """A listing entry that has no digest yet, along with its source path and stat result."""

    entry: TreeEntry
    path: PurePath
    file_stat: FileStat


@dataclass(frozen=True)
class ScannedTree:
    """The result of `scan_tree`."""

    entries: dict[bytes, ScannedEntry] = field(default_factory=dict)
    """Keyed by path relative to the root."""
    skipped: list[str] = field(default_factory=list)
    """Omitted paths: sockets, pipes, devices, staging directories and node homes."""
    path_filter: PathFilter = ALL_PATHS

    @cached_property
    def draft_listing(self) -> Listing:
        """The listing with placeholder digests. Raises `UsageError` if it is invalid."""
        try:
            return build_listing(found.entry for found in self.entries.values())
        except ProtocolError as error:
            raise UsageError(f"cannot read the directory: {error.message}") from error

    @property
    def packed_mtimes(self) -> bytes:
        """The modification times of the files, encoded by `pack_mtimes`."""
        return pack_mtimes(
            [self.entries[entry.path].file_stat.mtime_ns for entry in self.draft_listing.files()]
        )


def serialize_tree(
    disk: Disk, path: PurePath, tree: ScannedTree, *, follow_links: bool
) -> Iterator[bytes]:
    """Yield the directory at `path` as a stream for `TreeStreamIngester`.

    The stream preserves names, contents, executable bits, empty directories, and relative symlinks
    that stay inside the tree. With `follow_links`, symlinks are replaced by their targets.

    Raises:
        SourceChanged: If the directory has changed since it was scanned.
        UsageError: If it cannot be represented as a listing.
    """
    draft = encode_listing(tree.draft_listing)
    yield len(draft).to_bytes(_LENGTH_PREFIX_BYTES, "big") + draft
    for chunk in read_tree_files(disk, path, tree, follow_links=follow_links):
        yield bytes(chunk)


class TreeIngester:
    """A writer that stages a directory's files, and then the listing with their digests."""

    def __init__(self, staging: Staging, draft: Listing, leaf_size: int) -> None:
        # Digests have a fixed length, so the draft is the same size as the final listing.
        self._listing_size = listing_size = len(encode_listing(draft))
        self._size = size = draft.measure_blob(listing_size, leaf_size)
        staging.reserve(size)
        self._draft = draft
        self._segments = draft.choose_segments(listing_size, leaf_size)
        self._file = staging.create(size, [Segment(*extent) for extent in self._segments])
        self._leaf_size = leaf_size
        self._head_size = min(-(-listing_size // leaf_size) * leaf_size, size)
        """The total size of the leaves that overlap the listing, which are hashed last."""
        self._offset = listing_size
        self._tail_hasher = LeafHasher(leaf_size)
        self._remaining_files = draft.locate_files(listing_size, leaf_size)
        self._digests: list[bytes] = []
        self._remaining_bytes = 0
        """Bytes still expected for the current file."""
        self._file_hasher = blake3()
        self._has_file = False
        self._advance_to_next_file()

    def feed(self, data: Buffer) -> None:
        """Append file data, in listing order. Raises `ProtocolError` if there is too much."""
        view = memoryview(data).cast("B")
        while view:
            if not self._has_file:
                raise ProtocolError("directory content is longer than its listing declares")
            part = view[: min(self._remaining_bytes, CHUNK_BYTES)]
            write_sparse(self._file.write_at, self._offset, part)
            self._file_hasher.update(part)
            self._hash_leaves(part)
            self._remaining_bytes -= len(part)
            view = view[len(part) :]
            if not self._remaining_bytes:
                self._digests.append(self._file_hasher.digest())
                self._advance_to_next_file()

    def _hash_leaves(self, data: memoryview) -> None:
        self._tail_hasher.update(data[max(0, self._head_size - self._offset) :])
        self._offset += len(data)

    def _skip_padding(self, end: int) -> None:
        if self._offset < end:
            self._hash_leaves(memoryview(bytes(end - self._offset)))

    def _advance_to_next_file(self) -> None:
        """Move on to the next non-empty file, recording the digests of any empty ones."""
        for entry, offset in self._remaining_files:
            self._skip_padding(offset)
            self._has_file, self._remaining_bytes, self._file_hasher = True, entry.size, blake3()
            if entry.size:
                return
            self._digests.append(self._file_hasher.digest())
        self._skip_padding(self._size)
        self._has_file = False

    def finish(self) -> IngestResult:
        """Write the listing and return the digests. Raises `ProtocolError` if data is missing."""
        if self._has_file:
            raise ProtocolError("directory content is shorter than its listing declares")
        digests = iter(self._digests)
        listing = encode_listing(
            build_listing(
                msgspec.structs.replace(entry, digest=next(digests))
                if isinstance(entry, FileEntry)
                else entry
                for entry in self._draft.entries
            )
        )
        self._file.write_at(0, listing)
        head, buffer = LeafHasher(self._leaf_size), memoryview(bytearray(CHUNK_BYTES))
        for chunk in read_chunks(self._file, 0, self._head_size, buffer):
            head.update(chunk)
        return IngestResult(
            size=self._size,
            leaf_size=self._leaf_size,
            tree=DigestTree(head.finish() + self._tail_hasher.finish()),
            blake3=None,
            listing_size=self._listing_size,
            listing_digest=hash_listing(listing),
            segments=self._segments,
        )

    def close(self) -> None:
        """Close the file. This is idempotent."""
        self._file.close()


class TreeStreamIngester:
    """The counterpart of `StreamIngester` for the output of `serialize_tree`."""

    def __init__(self, staging: Staging, *, leaf_size: int) -> None:
        self._staging = staging
        self._leaf_size = leaf_size
        self._head = bytearray()
        """Buffers the listing until it is complete."""
        self._ingester: TreeIngester | None = None

    def feed(self, data: Buffer) -> None:
        """Consume the next bytes of the stream, which may be split at any point.

        Raises:
            ProtocolError: If the stream is malformed.
            NoSpace: If the store is full. The call may be retried with the same data.
        """
        if self._ingester is not None:
            self._ingester.feed(data)
            return
        before = len(self._head)
        self._head += memoryview(data).cast("B")
        end = _LENGTH_PREFIX_BYTES + int.from_bytes(self._head[:_LENGTH_PREFIX_BYTES], "big")
        if (
            len(self._head) >= _LENGTH_PREFIX_BYTES
            and end > _LENGTH_PREFIX_BYTES + MAX_LISTING_BYTES
        ):
            raise ProtocolError("directory listing is too long")
        if len(self._head) < max(end, _LENGTH_PREFIX_BYTES):
            return
        draft = decode_listing(bytes(self._head[_LENGTH_PREFIX_BYTES:end]))
        try:
            self._ingester = TreeIngester(self._staging, draft, self._leaf_size)
        except NoSpace:
            del self._head[before:]
            raise
        self._ingester.feed(bytes(self._head[end:]))
        self._head.clear()

    def finish(self) -> IngestResult:
        """Finish the stream and return its size and digests."""
        if self._ingester is None:
            raise ProtocolError("directory stream ended before the end of its listing")
        return self._ingester.finish()

    def close(self) -> None:
        """Close the file. This is idempotent."""
        if self._ingester is not None:
            self._ingester.close()


def scan_tree(
    disk: Disk, path: PurePath, *, follow_links: bool, path_filter: PathFilter = ALL_PATHS
) -> ScannedTree:
    """List the directory at `path` recursively. Raises `UsageError` or `SourceChanged`."""
    tree = ScannedTree(path_filter=path_filter)
    root = resolve_symlink(disk, path)
    pending = [(root, b"", frozenset((_get_file_id(disk.stat(root)),)))]
    while pending:
        directory, prefix, ancestors = pending.pop()
        names, is_empty = disk.list_dir(directory), True
        # A home directory holds secret keys, and changes during an import.
        if NODE_HOME_MARKER_FILES.issubset(names):
            if not prefix:
                raise UsageError(
                    f"cannot share {path}: it is a node's home directory and contains secret keys",
                    "specify only the files that you want to share",
                )
            tree.skipped.append(str(directory))
            continue
        for name in names:
            entry_path, relative = directory / name, prefix + encode_path(name)
            if path_filter.is_excluded(decode_path(relative)):
                continue
            is_selected = path_filter.is_selected(decode_path(relative))
            file_stat = disk.stat(entry_path)
            if file_stat is not None and file_stat.kind == "link" and follow_links:
                entry_path, file_stat = resolve_and_stat(disk, entry_path)
                if file_stat is None and is_selected:
                    raise UsageError(
                        f"cannot follow symlink {directory / name}: its target does not exist",
                        "remove the symlink",
                    )
            if not is_selected and (file_stat is None or file_stat.kind != "directory"):
                continue
            if file_stat is None:
                raise make_source_changed_error(entry_path)
            if file_stat.kind == "other" or (
                file_stat.kind == "directory" and is_staging_dir_name(name)
            ):
                tree.skipped.append(str(directory / name))
                continue
            is_empty = False
            if file_stat.kind == "directory":
                if _get_file_id(file_stat) in ancestors:
                    raise UsageError(
                        f"cannot follow symlink {directory / name}: it points to an ancestor",
                        "remove the symlink, or omit --follow-links",
                    )
                pending.append((entry_path, relative + b"/", ancestors | {_get_file_id(file_stat)}))
            else:
                tree.entries[relative] = ScannedEntry(
                    _build_listing_entry(disk, entry_path, relative, file_stat),
                    entry_path,
                    file_stat,
                )
        if is_empty and prefix and path_filter.is_selected(decode_path(prefix[:-1])):
            file_stat = disk.stat(directory)
            if file_stat is None:
                raise make_source_changed_error(directory)
            tree.entries[prefix[:-1]] = ScannedEntry(
                DirectoryEntry(prefix[:-1]), directory, file_stat
            )
    if path_filter.has_patterns and not tree.entries:
        raise UsageError(
            f"cannot select files in {path}: no file matches", "check --include and --exclude"
        )
    return tree


def _get_file_id(file_stat: FileStat | None) -> tuple[int, int]:
    return (0, 0) if file_stat is None else file_stat.file_id


def _build_listing_entry(
    disk: Disk, path: PurePath, relative: bytes, file_stat: FileStat
) -> TreeEntry:
    if file_stat.kind == "file":
        return FileEntry(
            relative, file_stat.size, bool(file_stat.mode & 0o100), _PLACEHOLDER_DIGEST
        )
    link = SymlinkEntry(relative, encode_path(disk.read_symlink(path)))
    try:
        validate_symlink(link)
    except ProtocolError as error:
        cause = "it points outside the directory"
        if link.target.startswith(b"/"):  # Absolute targets are not portable, even within the tree.
            cause = "its target is an absolute path"
        raise UsageError(f"cannot include symlink {path}: {cause}", _FOLLOW_LINKS_HINT) from error
    return link


def read_tree_files(
    disk: Disk, path: PurePath, tree: ScannedTree, *, follow_links: bool
) -> Iterator[memoryview]:
    """Yield the contents of all files in listing order, reusing one buffer for every chunk.

    Raises `SourceChanged` if the directory has changed since it was scanned.
    """
    buffer = memoryview(bytearray(CHUNK_BYTES))
    for entry in tree.draft_listing.files():
        scanned, done = tree.entries[entry.path], 0
        with closing(open_source_file(disk, scanned.path, scanned.file_stat)) as file:
            while done < entry.size:
                chunk_view = buffer[: min(len(buffer), entry.size - done)]
                if file.read_into(done, chunk_view) != len(chunk_view):
                    raise make_source_changed_error(scanned.path)
                done += len(chunk_view)
                yield chunk_view
        if disk.stat(scanned.path) != scanned.file_stat:
            raise make_source_changed_error(scanned.path)
    rescanned = scan_tree(
        disk, path, follow_links=follow_links, path_filter=tree.path_filter
    ).entries
    for relative in sorted(tree.entries.keys() | rescanned.keys()):
        if tree.entries.get(relative) != rescanned.get(relative):
            known = tree.entries.get(relative) or rescanned[relative]
            raise make_source_changed_error(known.path)
