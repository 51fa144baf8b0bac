"""Copy a directory into the store as a listing followed by the contents of its files.

The client reads the directory with its own permissions (`scan_tree`, `serialize_tree`), and the
node stores the resulting stream (`TreeStreamIngester`).

The stream starts with a header and the listing, without digests. The contents of the files follow
in frames, each of which has a header and data. A header consists of two 64-bit integers: the number
of bytes in holes (in all files, or before the frame's data), and the size of what follows.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import PurePath
from typing import NamedTuple

import msgspec
from blake3 import blake3

from gossipcache.errors import NoSpace, ProtocolError, UsageError
from gossipcache.model.path_filter import ALL_PATHS, PathFilter
from gossipcache.model.units import clamp_mtime
from gossipcache.protocol.manifest import MAX_LISTING_BYTES
from gossipcache.system.filesystem import Buffer, Disk, FileStat, encode_path
from gossipcache.transfer.files.atomic_write import is_staging_dir_name
from gossipcache.transfer.files.chunks import (
    CHUNK_BYTES,
    LARGE_CHUNK_BYTES,
    ByteProgressCallback,
    ignore_progress,
    iter_zeros,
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
)
from gossipcache.transfer.merkle import DIGEST_BYTES, DigestTree
from gossipcache.transfer.store.files import Staging
from gossipcache.transfer.store.rows import Segment

_PLACEHOLDER_DIGEST = bytes(DIGEST_BYTES)
_HEADER = struct.Struct(">QQ")


class ScannedEntry(NamedTuple):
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


def serialize_tree(
    disk: Disk, path: PurePath, tree: ScannedTree, *, follow_links: bool
) -> Iterator[Buffer]:
    """Yield the directory at `path` as a stream for `TreeStreamIngester`.

    The stream preserves names, contents, executable bits, empty directories, and symlinks.
    With `follow_links`, symlinks are replaced by their targets.

    Two buffers are used in turn, so a part stays valid while the next one is being produced.

    Raises:
        SourceChanged: If the directory has changed since it was scanned.
        UsageError: If it cannot be represented as a listing.
    """
    draft = encode_listing(tree.draft_listing)
    stats = (found.file_stat for found in tree.entries.values() if found.file_stat.kind == "file")
    all_holes = sum(max(0, found.size - found.allocated_bytes) for found in stats)
    yield _HEADER.pack(all_holes, len(draft)) + draft
    frame = _FrameBuffer(min(tree.draft_listing.content_size, LARGE_CHUNK_BYTES))
    for entry in tree.draft_listing.files():
        if entry.size:
            yield from _read_file(disk, tree.entries[entry.path], frame)
    yield frame.flush()
    unseen = dict(tree.entries)
    for relative, base, name, file_stat in _walk(disk, path, follow_links, tree.path_filter, []):
        scanned = unseen.pop(relative, None)
        if scanned is None or scanned.file_stat != file_stat:
            raise make_source_changed_error(base / name)
    for missing in unseen.values():
        raise make_source_changed_error(missing.path)


class _FrameBuffer:
    """The frame that is being filled. Small files share one, which saves system calls."""

    def __init__(self, capacity_bytes: int) -> None:
        size = _HEADER.size + capacity_bytes
        self._buffer, self._previous = memoryview(bytearray(size)), memoryview(bytearray(size))
        self.hole_bytes = 0
        self.data_bytes = 0

    @property
    def free_space(self) -> memoryview:
        return self._buffer[_HEADER.size + self.data_bytes :]

    def flush(self) -> memoryview:
        """Return the encoded frame, and start the next one."""
        _HEADER.pack_into(self._buffer, 0, self.hole_bytes, self.data_bytes)
        frame = self._buffer[: _HEADER.size + self.data_bytes]
        self._buffer, self._previous = self._previous, self._buffer
        self.hole_bytes = self.data_bytes = 0
        return frame


def _read_file(disk: Disk, scanned: ScannedEntry, frame: _FrameBuffer) -> Iterator[memoryview]:
    """Add a file to `frame`, and yield each frame that it completes."""
    done, size = 0, scanned.file_stat.size
    may_have_holes = scanned.file_stat.allocated_bytes < size
    with closing(open_source_file(disk, scanned.path)) as file:
        while done < size:
            start, end = done, size
            if may_have_holes:  # Small holes are read, because each one would need a frame.
                data_start, _ = file.find_data(done, size)
                start = data_start if data_start - done >= CHUNK_BYTES else done
                end = min(start + CHUNK_BYTES, size)
            if frame.data_bytes and (done < start or not frame.free_space):
                yield frame.flush()
            view = frame.free_space[: end - start]
            # This also detects a symlink that was swapped in for a parent directory.
            if file.read_into(start, view) < len(view) or file.stat() != scanned.file_stat:
                raise make_source_changed_error(scanned.path)
            frame.hole_bytes += start - done
            frame.data_bytes += len(view)
            done = start + len(view)


class _FileHasher:
    """An incremental hasher that splits the concatenated files of a listing, and hashes each."""

    def __init__(self, draft: Listing) -> None:
        self._draft = draft
        self._sizes = (entry.size for entry in draft.files() if entry.size)
        self._remaining_bytes = next(self._sizes, 0)
        self._state = blake3()
        self._digests: list[bytes] = []

    def update(self, data: memoryview) -> None:
        while data:
            part, data = data[: self._remaining_bytes], data[self._remaining_bytes :]
            self._state.update(part)
            self._remaining_bytes -= len(part)
            if not self._remaining_bytes:
                self._digests.append(self._state.digest())
                self._state.reset()
                self._remaining_bytes = next(self._sizes, 0)

    def finish(self) -> Listing:
        """Return the listing with the digests filled in."""
        digests, empty = iter(self._digests), blake3().digest()
        entries = list(self._draft.entries)
        for position, entry in enumerate(entries):
            if isinstance(entry, FileEntry):
                digest = next(digests) if entry.size else empty
                entries[position] = msgspec.structs.replace(entry, digest=digest)
        return Listing(2, tuple(entries))


class _TreeWriter:
    """A writer that stages a directory's files, and then the listing with their digests."""

    def __init__(self, staging: Staging, draft: Listing, listing_size: int, leaf_size: int) -> None:
        self._listing_size = listing_size
        self._size = size = draft.measure_blob(listing_size, leaf_size)
        self._segments = draft.choose_segments(listing_size, leaf_size)
        self._file = staging.create(size, [Segment(*extent) for extent in self._segments])
        self._file.enable_write_behind()
        self._leaf_size = leaf_size
        self._head_size = min(-(-listing_size // leaf_size) * leaf_size, size)
        """The total size of the leaves that overlap the listing, which are hashed last."""
        self._offset = listing_size
        self._tail_hasher = LeafHasher(leaf_size)
        self._file_hasher = _FileHasher(draft)
        self._runs: deque[range] = deque()
        """The ranges of adjacent files that are not complete yet. Padding separates them."""
        for entry, start in draft.locate_files(listing_size, leaf_size):
            if not entry.size:
                continue
            run = range(start, start + entry.size)
            if self._runs and self._runs[-1].stop == start:
                run = range(self._runs.pop().start, run.stop)
            self._runs.append(run)

    def write(self, data: memoryview) -> None:
        """Append file data, in listing order. Raises `ProtocolError` if there is too much."""
        while data:
            part = data[: self._claim(min(len(data), CHUNK_BYTES))]
            write_sparse(self._file.write_at, self._offset, part)
            self._file_hasher.update(part)
            self._tail_hasher.update(part[max(0, self._head_size - self._offset) :])
            self._offset += len(part)
            data = data[len(part) :]

    def write_zeros(self, count: int, progress: ByteProgressCallback) -> None:
        """Append `count` zeros as a hole. Raises `ProtocolError` if there are too many."""
        while count:
            size = self._claim(count)
            for zeros in iter_zeros(size):
                self._file_hasher.update(zeros)
                progress(self._offset)
            self._skip_to(self._offset + size)
            count -= size

    def _claim(self, count: int) -> int:
        """Skip any padding, and return how many of the next `count` bytes are adjacent."""
        if not self._runs:
            raise ProtocolError("directory content is longer than its listing declares")
        run = self._runs[0]
        self._skip_to(run.start)
        if self._offset + count >= run.stop:
            return self._runs.popleft().stop - self._offset
        return count

    def _skip_to(self, end: int) -> None:
        if self._offset < end:
            self._tail_hasher.update_zeros(max(0, end - max(self._offset, self._head_size)))
            self._offset = end

    def finish(self) -> IngestResult:
        """Write the listing and return the digests. Raises `ProtocolError` if data is missing."""
        if self._runs:
            raise ProtocolError("directory content is shorter than its listing declares")
        self._skip_to(self._size)
        # Digests have a fixed length, so the listing has the same size as the draft.
        listing = encode_listing(self._file_hasher.finish())
        self._file.write_at(0, listing)
        head, buffer = LeafHasher(self._leaf_size), memoryview(bytearray(CHUNK_BYTES))
        for chunk in read_chunks(self._file, 0, self._head_size, buffer):
            head.update(chunk)
        return IngestResult(
            size=self._size,
            leaf_size=self._leaf_size,
            tree=DigestTree(head.finish() + self._tail_hasher.finish()),
            digest=f"tree:{hash_listing(listing)}",
            listing_size=self._listing_size,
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
        """Buffers the listing, or the header of a frame, until it is complete."""
        self._writer: _TreeWriter | None = None
        self._frame_bytes = 0
        """The data that the current frame still has to deliver."""
        self._received_bytes = 0
        self._reserved_bytes = 0
        self._blob_size = 0

    def feed(self, data: Buffer, progress: ByteProgressCallback = ignore_progress) -> None:
        """Consume the next bytes of the stream, which may be split at any point.

        Raises:
            ProtocolError: If the stream is malformed.
            NoSpace: If the store is full. Only with `required_bytes` may the call be repeated.
        """
        view = memoryview(data).cast("B")
        received_bytes = self._received_bytes + len(view)
        if self._writer is None:
            view = self._read_listing(view)
        else:  # The sender may have announced more holes than there are.
            self._reserve(received_bytes)
        self._received_bytes = received_bytes
        self._read_frames(view, progress)

    def _reserve(self, total_bytes: int) -> None:
        missing = min(total_bytes, self._blob_size) - self._reserved_bytes
        if missing > 0:
            self._staging.reserve(missing)
            self._reserved_bytes += missing

    def _read_listing(self, data: memoryview) -> memoryview:
        """Buffer `data`, create the writer if the listing is complete, and return the rest."""
        before = len(self._head)
        self._head += data
        if len(self._head) < _HEADER.size:
            return data[:0]
        hole_bytes, listing_size = _HEADER.unpack_from(self._head)
        if listing_size > MAX_LISTING_BYTES:
            raise ProtocolError("directory listing is too long")
        end = _HEADER.size + listing_size
        if len(self._head) < end:
            return data[:0]
        draft = decode_listing(bytes(self._head[_HEADER.size : end]))
        self._blob_size = draft.measure_blob(listing_size, self._leaf_size)
        try:
            self._reserve(max(self._blob_size - hole_bytes, len(self._head)))
        except NoSpace:
            del self._head[before:]
            raise
        self._writer = _TreeWriter(self._staging, draft, listing_size, self._leaf_size)
        self._head.clear()
        return data[end - before :]

    def _read_frames(self, data: memoryview, progress: ByteProgressCallback) -> None:
        while data:
            assert self._writer is not None
            part = data[: self._frame_bytes or _HEADER.size - len(self._head)]
            data = data[len(part) :]
            if self._frame_bytes:
                self._writer.write(part)
                self._frame_bytes -= len(part)
                continue
            self._head += part
            if len(self._head) == _HEADER.size:
                hole_bytes, self._frame_bytes = _HEADER.unpack(self._head)
                self._head.clear()
                self._writer.write_zeros(hole_bytes, progress)

    def finish(self) -> IngestResult:
        """Finish the stream and return its size and digests."""
        if self._writer is None or self._head or self._frame_bytes:
            raise ProtocolError("directory stream is truncated")
        return self._writer.finish()

    def close(self) -> None:
        """Close the file. This is idempotent."""
        if self._writer is not None:
            self._writer.close()


def scan_tree(
    disk: Disk,
    path: PurePath,
    *,
    follow_links: bool,
    path_filter: PathFilter = ALL_PATHS,
    times: bool = False,
) -> ScannedTree:
    """List the directory at `path` recursively. Raises `UsageError` or `SourceChanged`."""
    tree = ScannedTree(path_filter=path_filter)
    found = _walk(disk, path, follow_links, path_filter, tree.skipped)
    for relative, directory, name, file_stat in found:
        source = directory / name
        entry = _build_listing_entry(disk, source, relative, file_stat, times)
        tree.entries[relative] = ScannedEntry(entry, source, file_stat)
    if path_filter.has_patterns and not tree.entries:
        raise UsageError(
            f"cannot select files in {path}: no file matches", "check --include and --exclude"
        )
    return tree


def _walk(
    disk: Disk, path: PurePath, follow_links: bool, path_filter: PathFilter, skipped: list[str]
) -> Iterator[tuple[bytes, PurePath, str, FileStat]]:
    """Yield the relative path, source and stat result of each entry of the listing.

    The source is a path and a name to append to it, because joining them costs as much as stat(2).
    """
    root = resolve_symlink(disk, path)
    pending = [(root, "", frozenset((_get_file_id(disk.stat(root)),)))]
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
            skipped.append(str(directory))
            continue
        entries = _stat_selected(disk, directory, prefix, names, follow_links, path_filter)
        for name, base, suffix, file_stat in entries:
            is_directory = file_stat.kind == "directory"
            if file_stat.kind == "other" or (is_directory and is_staging_dir_name(name)):
                skipped.append(str(directory / name))
                continue
            is_empty, relative = False, prefix + name
            if not is_directory:
                yield encode_path(relative), base, suffix, file_stat
            elif file_stat.file_id in ancestors:
                raise UsageError(
                    f"cannot follow symlink {directory / name}: it points to an ancestor",
                    "remove the symlink, or omit --follow-links",
                )
            else:
                pending.append((base / suffix, f"{relative}/", ancestors | {file_stat.file_id}))
        if is_empty and prefix and path_filter.is_selected(prefix[:-1]):
            yield encode_path(prefix[:-1]), directory, "", _stat_directory(disk, directory)


def _stat_selected(
    disk: Disk,
    directory: PurePath,
    prefix: str,
    names: list[str],
    follow_links: bool,
    path_filter: PathFilter,
) -> Iterator[tuple[str, PurePath, str, FileStat]]:
    """Yield the name, source and stat result of each selected file, and of each subdirectory."""
    has_patterns = path_filter.has_patterns
    if has_patterns:
        names = [name for name in names if not path_filter.is_excluded(prefix + name)]
    with closing(disk.open_dir(directory)) as handle:
        stats = list(map(handle.stat, names))
    for name, file_stat in zip(names, stats, strict=True):
        base, suffix = directory, name
        is_followed = follow_links and file_stat is not None and file_stat.kind == "link"
        if is_followed:
            base, file_stat = resolve_and_stat(disk, directory / name)
            suffix = ""
        is_selected = not has_patterns or path_filter.is_selected(prefix + name)
        if file_stat is not None:
            if is_selected or file_stat.kind == "directory":
                yield name, base, suffix, file_stat
        elif is_selected and is_followed:
            raise UsageError(
                f"cannot follow symlink {directory / name}: its target does not exist",
                "remove the symlink",
            )
        elif is_selected:
            raise make_source_changed_error(directory / name)


def _stat_directory(disk: Disk, directory: PurePath) -> FileStat:
    file_stat = disk.stat(directory)
    if file_stat is None or file_stat.kind != "directory":
        raise make_source_changed_error(directory)
    return file_stat


def _get_file_id(file_stat: FileStat | None) -> tuple[int, int]:
    return (0, 0) if file_stat is None else file_stat.file_id


def build_draft_entry(path: bytes, file_stat: FileStat, *, times: bool) -> FileEntry:
    """Return the listing entry of a regular file, with a placeholder for its digest."""
    is_executable = bool(file_stat.mode & 0o100)
    mtime_ns = clamp_mtime(file_stat.mtime_ns) if times else None
    return FileEntry(path, file_stat.size, is_executable, _PLACEHOLDER_DIGEST, mtime_ns)


def _build_listing_entry(
    disk: Disk, path: PurePath, relative: bytes, file_stat: FileStat, times: bool
) -> TreeEntry:
    if file_stat.kind == "file":
        return build_draft_entry(relative, file_stat, times=times)
    if file_stat.kind == "directory":
        return DirectoryEntry(relative)
    return SymlinkEntry(relative, encode_path(disk.read_symlink(path)))
