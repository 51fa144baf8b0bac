"""Reads a folder into the store: first the listing, then the files in its order.

The caller of an import reads the folder (`tree_parts`). The node stores the stream (`TreeStream`).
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
from gossipcache.transfer.files.atomic_write import is_hidden
from gossipcache.transfer.files.chunks import (
    CHUNK_BYTES,
    chunks,
    write_sparse,
)
from gossipcache.transfer.files.ingest import (
    Ingested,
    PieceHasher,
    changed,
    followed,
    found_at,
    open_source,
)
from gossipcache.transfer.files.listing import (
    FileEntry,
    FolderEntry,
    LinkEntry,
    Listing,
    TreeEntry,
    check_link,
    decode_listing,
    encode_listing,
    listing_digest,
    listing_of,
)
from gossipcache.transfer.files.mtimes import pack_times
from gossipcache.transfer.merkle import DIGEST_BYTES, DigestTree
from gossipcache.transfer.store.blobs import Staging

_UNKNOWN = bytes(DIGEST_BYTES)
_LENGTH_BYTES = 8
_HOME_FILES = frozenset(("node.key", "node.lock"))
"""A folder with these files is the home of a node. Homes are not imported: the keys are secret, and
the files change while the import writes to the store."""
_FOLLOW_LINKS = "use --follow-links, which stores what links point to"


@dataclass(frozen=True)
class FoundEntry:
    """An entry of a folder without its digest, and the path to read it from."""

    entry: TreeEntry
    path: PurePath
    stamp: FileStat


@dataclass(frozen=True)
class FoundTree:
    """The content of a folder."""

    entries: dict[bytes, FoundEntry] = field(default_factory=dict)
    """By path in the folder."""
    skipped: list[str] = field(default_factory=list)
    """Paths that are not stored: sockets, pipes, devices, unfinished outputs, homes of nodes."""

    @cached_property
    def draft(self) -> Listing:
        """The listing without the digests of the files. Raises `UsageError`."""
        try:
            return listing_of(found.entry for found in self.entries.values())
        except ProtocolError as error:
            raise UsageError(f"this folder cannot be imported: {error.message}") from error

    @property
    def times(self) -> bytes:
        """The modification times of its files, packed."""
        return pack_times([self.entries[one.path].stamp.mtime_ns for one in self.draft.files()])


def tree_parts(
    disk: Disk, path: PurePath, found: FoundTree, *, follow_links: bool
) -> Iterator[bytes]:
    """The folder at `path` as a stream for `TreeStream`: names, content, the executable bit, empty
    folders, and relative links that stay inside. With `follow_links` it has the targets of links
    instead. Sockets, pipes and devices are left out.

    Raises `SourceChanged`, and `UsageError` for anything else."""
    draft = encode_listing(found.draft)
    yield len(draft).to_bytes(_LENGTH_BYTES, "big") + draft
    for chunk in read_tree(disk, path, found, follow_links=follow_links):
        yield bytes(chunk)


class TreeIngest:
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
        self._at = listing_size
        self._tail = PieceHasher(piece_size)
        self._waiting = draft.files()
        self._digests: list[bytes] = []
        self._left_bytes = 0
        """Bytes that are missing of the current file."""
        self._state = blake3()
        self._has_file = False
        self._next_file()

    def feed(self, data: Buffer) -> None:
        """Adds the next bytes of the files, in the order of the listing. Raises `ProtocolError`."""
        view = memoryview(data).cast("B")
        while view:
            if not self._has_file:
                raise ProtocolError("a folder that is longer than its listing says")
            part = view[: min(self._left_bytes, CHUNK_BYTES)]
            write_sparse(self._file.write_at, self._at, part)
            self._state.update(part)
            self._tail.update(part[max(0, self._head_size - self._at) :])
            self._at += len(part)
            self._left_bytes -= len(part)
            view = view[len(part) :]
            if not self._left_bytes:
                self._digests.append(self._state.digest())
                self._next_file()

    def _next_file(self) -> None:
        """Goes on to the next file that is not empty."""
        for entry in self._waiting:
            self._has_file, self._left_bytes, self._state = True, entry.size, blake3()
            if entry.size:
                return
            self._digests.append(self._state.digest())
        self._has_file = False

    def finish(self) -> Ingested:
        """Ends the folder, and returns its values. Raises `ProtocolError` if bytes are missing."""
        if self._has_file:
            raise ProtocolError("a folder that is shorter than its listing says")
        digests = iter(self._digests)
        listing = encode_listing(
            listing_of(
                msgspec.structs.replace(entry, digest=next(digests))
                if isinstance(entry, FileEntry)
                else entry
                for entry in self._draft.entries
            )
        )
        self._file.write_at(0, listing)
        head, buffer = PieceHasher(self._piece_size), memoryview(bytearray(CHUNK_BYTES))
        for chunk in chunks(self._file, 0, self._head_size, buffer):
            head.update(chunk)
        return Ingested(
            size=self._size,
            piece_size=self._piece_size,
            tree=DigestTree(head.digests() + self._tail.digests()),
            blake3=None,
            listing_size=self._listing_size,
            listing_digest=listing_digest(listing),
        )

    def close(self) -> None:
        """Releases the file; a second call does nothing."""
        self._file.close()


class TreeStream:
    """Stores the stream of `tree_parts`, in parts of any length. Used like `StreamIngest`."""

    def __init__(self, disk: Disk, staging: Staging, *, piece_size: int) -> None:
        self._disk = disk
        self._staging = staging
        self._piece_size = piece_size
        self._head = bytearray()
        """The listing, while it arrives."""
        self._ingest: TreeIngest | None = None

    def feed(self, data: Buffer) -> None:
        """Adds the next bytes. Raises `ProtocolError`, and `NoSpace`, after which the same bytes
        can be given again."""
        if self._ingest is not None:
            self._ingest.feed(data)
            return
        before = len(self._head)
        self._head += memoryview(data).cast("B")
        end = _LENGTH_BYTES + int.from_bytes(self._head[:_LENGTH_BYTES], "big")
        if len(self._head) >= _LENGTH_BYTES and end > _LENGTH_BYTES + MAX_LISTING_BYTES:
            raise ProtocolError("the listing of a folder is too long")
        if len(self._head) < max(end, _LENGTH_BYTES):
            return
        draft = decode_listing(bytes(self._head[_LENGTH_BYTES:end]))
        try:
            self._ingest = TreeIngest(self._disk, self._staging, draft, self._piece_size)
        except NoSpace:
            del self._head[before:]
            raise
        self._ingest.feed(bytes(self._head[end:]))
        self._head.clear()

    def finish(self) -> Ingested:
        """Ends the stream, and returns its values."""
        if self._ingest is None:
            raise ProtocolError("a folder without a listing")
        return self._ingest.finish()

    def close(self) -> None:
        """Releases the file; a second call does nothing."""
        if self._ingest is not None:
            self._ingest.close()


def find_tree(disk: Disk, path: PurePath, *, follow_links: bool) -> FoundTree:
    """Lists the folder at `path`. Raises `UsageError`, `SourceChanged`."""
    found = FoundTree()
    root = followed(disk, path)
    pending = [(root, b"", frozenset((_identity(disk.stat(root)),)))]
    while pending:
        folder, prefix, above = pending.pop()
        names, is_empty = disk.list_dir(folder), True
        if _HOME_FILES.issubset(names):
            if not prefix:
                raise UsageError(
                    f"{path} is the home of a node, and the keys in it are secret",
                    "name only the files that others may have",
                )
            found.skipped.append(str(folder))
            continue
        for name in names:
            here, relative = folder / name, prefix + encode_path(name)
            stamp = disk.stat(here)
            if stamp is not None and stamp.kind == "link" and follow_links:
                here, stamp = found_at(disk, here)
                if stamp is None:
                    raise UsageError(f"the link {folder / name} leads nowhere", "remove the link")
            if stamp is None:
                raise changed(here)
            if stamp.kind == "other" or (stamp.kind == "directory" and is_hidden(name)):
                found.skipped.append(str(folder / name))
                continue
            is_empty = False
            if stamp.kind == "directory":
                if _identity(stamp) in above:
                    raise UsageError(
                        f"the link {folder / name} leads to a folder that contains the link",
                        "remove the link, or import without --follow-links",
                    )
                pending.append((here, relative + b"/", above | {_identity(stamp)}))
            else:
                found.entries[relative] = FoundEntry(
                    _entry(disk, here, relative, stamp), here, stamp
                )
        if is_empty and prefix:
            stamp = disk.stat(folder)
            if stamp is None:
                raise changed(folder)
            found.entries[prefix[:-1]] = FoundEntry(FolderEntry(prefix[:-1]), folder, stamp)
    return found


def _identity(stamp: FileStat | None) -> tuple[int, int]:
    return (0, 0) if stamp is None else stamp.file_id


def _entry(disk: Disk, path: PurePath, relative: bytes, stamp: FileStat) -> TreeEntry:
    if stamp.kind == "file":
        return FileEntry(relative, stamp.size, bool(stamp.mode & 0o100), _UNKNOWN)
    link = LinkEntry(relative, encode_path(disk.read_symlink(path)))
    try:
        check_link(link)
    except ProtocolError as error:
        cause = "leads out of the folder that is imported"
        if link.target.startswith(b"/"):  # It can lead into the folder, but only on this machine.
            cause = "has an absolute path, which other machines do not have"
        raise UsageError(f"the link {path} {cause}", _FOLLOW_LINKS) from error
    return link


def read_tree(
    disk: Disk, path: PurePath, found: FoundTree, *, follow_links: bool
) -> Iterator[memoryview]:
    """Yields the content of all files in the order of the listing. Each chunk is valid until the
    next one. Raises `SourceChanged` if the folder has changed since it was listed."""
    buffer = memoryview(bytearray(CHUNK_BYTES))
    for entry in found.draft.files():
        one, done = found.entries[entry.path], 0
        with closing(open_source(disk, one.path, one.stamp)) as file:
            while done < entry.size:
                wanted = buffer[: min(len(buffer), entry.size - done)]
                if file.read_into(done, wanted) != len(wanted):
                    raise changed(one.path)
                done += len(wanted)
                yield wanted
        if disk.stat(one.path) != one.stamp:
            raise changed(one.path)
    again = find_tree(disk, path, follow_links=follow_links).entries
    for relative in sorted(found.entries.keys() | again.keys()):
        if found.entries.get(relative) != again.get(relative):
            known = found.entries.get(relative) or again[relative]
            raise changed(known.path)
