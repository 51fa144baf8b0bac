"""Reads a folder into the store: first the listing, then the files in its order.

The caller of an import reads the folder (`serialize_tree`). The node stores the stream (`TreeStreamIngester`).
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
from gossipcache.protocol.manifest import MAX_LISTING_BYTES
from gossipcache.system.filesystem import Buffer, Disk, FileStat, encode_path
from gossipcache.transfer.files.atomic_write import is_staging_dir_name
from gossipcache.transfer.files.chunks import (
    CHUNK_BYTES,
    read_chunks,
    write_sparse,
)
from gossipcache.transfer.files.ingest import (
    IngestResult,
    PieceHasher,
    open_source,
    resolve_and_stat,
    resolve_symlink,
    source_changed_error,
)
from gossipcache.transfer.files.listing import (
    DirectoryEntry,
    FileEntry,
    Listing,
    SymlinkEntry,
    TreeEntry,
    build_listing,
    decode_listing,
    encode_listing,
    listing_digest,
    validate_symlink,
)
from gossipcache.transfer.files.mtimes import pack_mtimes
from gossipcache.transfer.merkle import DIGEST_BYTES, DigestTree
from gossipcache.transfer.store.blobs import Staging

_PLACEHOLDER_DIGEST = bytes(DIGEST_BYTES)
_LENGTH_PREFIX_BYTES = 8
_HOME_MARKER_FILES = frozenset(("node.key", "node.lock"))
"""A folder with these files is the home of a node. Homes are not imported: the keys are secret, and
the files change while the import writes to the store."""
_FOLLOW_LINKS_HINT = "use --follow-links, which stores what links point to"


@dataclass(frozen=True)
class ScannedEntry:
    """An entry of a folder without its digest, and the path to read it from."""

    entry: TreeEntry
    path: PurePath
    stamp: FileStat


@dataclass(frozen=True)
class ScannedTree:
    """The content of a folder."""

    entries: dict[bytes, ScannedEntry] = field(default_factory=dict)
    """By path in the folder."""
    skipped: list[str] = field(default_factory=list)
    """Paths that are not stored: sockets, pipes, devices, unfinished outputs, homes of nodes."""

    @cached_property
    def draft_listing(self) -> Listing:
        """The listing without the digests of the files. Raises `UsageError`."""
        try:
            return build_listing(found.entry for found in self.entries.values())
        except ProtocolError as error:
            raise UsageError(f"this folder cannot be imported: {error.message}") from error

    @property
    def packed_mtimes(self) -> bytes:
        """The modification times of its files, packed."""
        return pack_mtimes(
            [self.entries[entry.path].stamp.mtime_ns for entry in self.draft_listing.files()]
        )


def serialize_tree(
    disk: Disk, path: PurePath, tree: ScannedTree, *, follow_links: bool
) -> Iterator[bytes]:
    """The folder at `path` as a stream for `TreeStreamIngester`: names, content, the executable bit, empty
    folders, and relative links that stay inside. With `follow_links` it has the targets of links
    instead. Sockets, pipes and devices are left out.

    Raises `SourceChanged`, and `UsageError` for anything else."""
    draft = encode_listing(tree.draft_listing)
    yield len(draft).to_bytes(_LENGTH_PREFIX_BYTES, "big") + draft
    for chunk in read_tree_files(disk, path, tree, follow_links=follow_links):
        yield bytes(chunk)


class TreeIngester:
    """Stores the files of a folder, and then its listing with their digests."""

    def __init__(
        self,
        disk: Disk,
        staging: Staging,
        draft: Listing,
        piece_size: int,
    ) -> None:
        # A digest has the same length whatever it is: so the length of the listing is known.
        self._listing_size = listing_size = len(encode_listing(draft))
        self._size = size = listing_size + draft.content_size
        staging.reserve(size)
        self._draft = draft
        self._file = disk.open(staging.data, "create")
        self._file.truncate(size)
        self._piece_size = piece_size
        self._head_size = min(-(-listing_size // piece_size) * piece_size, size)
        """The length of the pieces that overlap the listing. They are written last."""
        self._offset = listing_size
        self._tail_hasher = PieceHasher(piece_size)
        self._remaining_files = draft.files()
        self._digests: list[bytes] = []
        self._remaining_bytes = 0
        """Bytes that are missing of the current file."""
        self._file_hasher = blake3()
        self._has_file = False
        self._next_file()

    def feed(self, data: Buffer) -> None:
        """Adds the next bytes of the files, in the order of the listing. Raises `ProtocolError`."""
        view = memoryview(data).cast("B")
        while view:
            if not self._has_file:
                raise ProtocolError("a folder that is longer than its listing says")
            part = view[: min(self._remaining_bytes, CHUNK_BYTES)]
            write_sparse(self._file.write_at, self._offset, part)
            self._file_hasher.update(part)
            self._tail_hasher.update(part[max(0, self._head_size - self._offset) :])
            self._offset += len(part)
            self._remaining_bytes -= len(part)
            view = view[len(part) :]
            if not self._remaining_bytes:
                self._digests.append(self._file_hasher.digest())
                self._next_file()

    def _next_file(self) -> None:
        """Goes on to the next file that is not empty."""
        for entry in self._remaining_files:
            self._has_file, self._remaining_bytes, self._file_hasher = True, entry.size, blake3()
            if entry.size:
                return
            self._digests.append(self._file_hasher.digest())
        self._has_file = False

    def finish(self) -> IngestResult:
        """Ends the folder, and returns its values. Raises `ProtocolError` if bytes are missing."""
        if self._has_file:
            raise ProtocolError("a folder that is shorter than its listing says")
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
        head, buffer = PieceHasher(self._piece_size), memoryview(bytearray(CHUNK_BYTES))
        for chunk in read_chunks(self._file, 0, self._head_size, buffer):
            head.update(chunk)
        return IngestResult(
            size=self._size,
            piece_size=self._piece_size,
            tree=DigestTree(head.digests() + self._tail_hasher.digests()),
            blake3=None,
            listing_size=self._listing_size,
            listing_digest=listing_digest(listing),
        )

    def close(self) -> None:
        """Releases the file; a second call does nothing."""
        self._file.close()


class TreeStreamIngester:
    """Stores the stream of `serialize_tree`, in parts of any length. Used like `StreamIngester`."""

    def __init__(self, disk: Disk, staging: Staging, *, piece_size: int) -> None:
        self._disk = disk
        self._staging = staging
        self._piece_size = piece_size
        self._head = bytearray()
        """The listing, while it arrives."""
        self._ingest: TreeIngester | None = None

    def feed(self, data: Buffer) -> None:
        """Adds the next bytes. Raises `ProtocolError`, and `NoSpace`, after which the same bytes
        can be given again."""
        if self._ingest is not None:
            self._ingest.feed(data)
            return
        before = len(self._head)
        self._head += memoryview(data).cast("B")
        end = _LENGTH_PREFIX_BYTES + int.from_bytes(self._head[:_LENGTH_PREFIX_BYTES], "big")
        if (
            len(self._head) >= _LENGTH_PREFIX_BYTES
            and end > _LENGTH_PREFIX_BYTES + MAX_LISTING_BYTES
        ):
            raise ProtocolError("the listing of a folder is too long")
        if len(self._head) < max(end, _LENGTH_PREFIX_BYTES):
            return
        draft = decode_listing(bytes(self._head[_LENGTH_PREFIX_BYTES:end]))
        try:
            self._ingest = TreeIngester(self._disk, self._staging, draft, self._piece_size)
        except NoSpace:
            del self._head[before:]
            raise
        self._ingest.feed(bytes(self._head[end:]))
        self._head.clear()

    def finish(self) -> IngestResult:
        """Ends the stream, and returns its values."""
        if self._ingest is None:
            raise ProtocolError("a folder without a listing")
        return self._ingest.finish()

    def close(self) -> None:
        """Releases the file; a second call does nothing."""
        if self._ingest is not None:
            self._ingest.close()


def scan_tree(disk: Disk, path: PurePath, *, follow_links: bool) -> ScannedTree:
    """Lists the folder at `path`. Raises `UsageError`, `SourceChanged`."""
    tree = ScannedTree()
    root = resolve_symlink(disk, path)
    pending = [(root, b"", frozenset((_identity(disk.stat(root)),)))]
    while pending:
        directory, prefix, ancestors = pending.pop()
        names, is_empty = disk.list_dir(directory), True
        if _HOME_MARKER_FILES.issubset(names):
            if not prefix:
                raise UsageError(
                    f"{path} is the home of a node, and the keys in it are secret",
                    "name only the files that others may have",
                )
            tree.skipped.append(str(directory))
            continue
        for name in names:
            entry_path, relative = directory / name, prefix + encode_path(name)
            stamp = disk.stat(entry_path)
            if stamp is not None and stamp.kind == "link" and follow_links:
                entry_path, stamp = resolve_and_stat(disk, entry_path)
                if stamp is None:
                    raise UsageError(
                        f"the link {directory / name} leads nowhere", "remove the link"
                    )
            if stamp is None:
                raise source_changed_error(entry_path)
            if stamp.kind == "other" or (stamp.kind == "directory" and is_staging_dir_name(name)):
                tree.skipped.append(str(directory / name))
                continue
            is_empty = False
            if stamp.kind == "directory":
                if _identity(stamp) in ancestors:
                    raise UsageError(
                        f"the link {directory / name} leads to a folder that contains the link",
                        "remove the link, or import without --follow-links",
                    )
                pending.append((entry_path, relative + b"/", ancestors | {_identity(stamp)}))
            else:
                tree.entries[relative] = ScannedEntry(
                    _build_entry(disk, entry_path, relative, stamp), entry_path, stamp
                )
        if is_empty and prefix:
            stamp = disk.stat(directory)
            if stamp is None:
                raise source_changed_error(directory)
            tree.entries[prefix[:-1]] = ScannedEntry(DirectoryEntry(prefix[:-1]), directory, stamp)
    return tree


def _identity(stamp: FileStat | None) -> tuple[int, int]:
    return (0, 0) if stamp is None else stamp.file_id


def _build_entry(disk: Disk, path: PurePath, relative: bytes, stamp: FileStat) -> TreeEntry:
    if stamp.kind == "file":
        return FileEntry(relative, stamp.size, bool(stamp.mode & 0o100), _PLACEHOLDER_DIGEST)
    link = SymlinkEntry(relative, encode_path(disk.read_symlink(path)))
    try:
        validate_symlink(link)
    except ProtocolError as error:
        cause = "leads out of the folder that is imported"
        if link.target.startswith(b"/"):  # It can lead into the folder, but only on this machine.
            cause = "has an absolute path, which other machines do not have"
        raise UsageError(f"the link {path} {cause}", _FOLLOW_LINKS_HINT) from error
    return link


def read_tree_files(
    disk: Disk, path: PurePath, tree: ScannedTree, *, follow_links: bool
) -> Iterator[memoryview]:
    """Yields the content of all files in the order of the listing. Each chunk is valid until the
    next one. Raises `SourceChanged` if the folder has changed since it was listed."""
    buffer = memoryview(bytearray(CHUNK_BYTES))
    for entry in tree.draft_listing.files():
        scanned, done = tree.entries[entry.path], 0
        with closing(open_source(disk, scanned.path, scanned.stamp)) as file:
            while done < entry.size:
                chunk_view = buffer[: min(len(buffer), entry.size - done)]
                if file.read_into(done, chunk_view) != len(chunk_view):
                    raise source_changed_error(scanned.path)
                done += len(chunk_view)
                yield chunk_view
        if disk.stat(scanned.path) != scanned.stamp:
            raise source_changed_error(scanned.path)
    rescanned = scan_tree(disk, path, follow_links=follow_links).entries
    for relative in sorted(tree.entries.keys() | rescanned.keys()):
        if tree.entries.get(relative) != rescanned.get(relative):
            known = tree.entries.get(relative) or rescanned[relative]
            raise source_changed_error(known.path)
