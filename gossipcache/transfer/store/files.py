"""The files that hold the content of blobs.

    content/N       a blob, a *segment* of one, or a *pack* of small blobs aligned to 4,096 bytes
    content/N.meta  the sidecar of a blob or pack; see `sidecars`

A file is created under its final name, and becomes part of the store when a row names its number.
Startup removes all other files. Numbers are never reused, so a row cannot lead to the wrong content
after a crash. Removing a packed blob punches a hole, and a pack is deleted with its last blob.

Small blobs are appended to a recent pack, which saves creating two files and syncing the directory.
Only one commit at a time may do so, because Linux reports a failed write to only one fsync(2).

A *detached* file is one that a user may move out of the store at any time. We read it through an
open descriptor until it has been copied; see `download_finish`. The user leaves a symlink in its
place, by which we find it again after a restart.
"""

import dataclasses
import threading
from array import array
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import PurePath

from msgspec.structs import replace

from gossipcache.errors import GossipcacheError, NoSpace
from gossipcache.model.ids import BlobId
from gossipcache.requests import MAX_SMALL_IMPORT_BYTES
from gossipcache.system.filesystem import ROOT_UID, Disk, DiskFile, FileStat, OpenMode, ReadOnlyFile
from gossipcache.system.segmented_file import Extent, SegmentedFile
from gossipcache.transfer.store.quota import SpaceQuota
from gossipcache.transfer.store.rows import Blob, LinkStamp, Location, Segment

BLOCK_BYTES = 4096
FULL_PACK_BYTES = 2**20
"""A pack of this size is not appended to again."""


class ContentFiles:
    """The `content` directory of a store. All methods block."""

    def __init__(self, disk: Disk, directory: PurePath) -> None:
        self.directory = directory
        self._disk = disk
        self._lock = threading.Lock()
        self._last_number = max([0, *map(_parse_number, disk.list_dir(directory))])
        self.undeleted: dict[int, None] = {}
        """The discarded files that are still on disk. `GarbageCollector.collect` tries again."""
        self._blobs_per_pack: Counter[int] = Counter()
        self._open_packs: dict[int, int] = {}
        """The size of each synced pack that has space left."""
        self._busy_packs: set[int] = set()
        """The packs that a commit is appending to, which must not be deleted."""
        self._supports_holes: bool | None = None
        self._detached: dict[int, DiskFile] = {}

    def get_path(self, number: int) -> PurePath:
        return self.directory / str(number)

    def get_sidecar_path(self, number: int) -> PurePath:
        return self.directory / f"{number}.meta"

    def is_on_device(self, device: int | None) -> bool:
        stat = self._disk.stat(self.directory)
        return stat is not None and stat.device == device

    def list_numbers(self) -> list[int]:
        """Return the numbers of the content files on disk, whether or not a row names them."""
        return [int(name) for name in self._disk.list_dir(self.directory) if name.isdecimal()]

    def allocate_number(self) -> int:
        with self._lock:
            self._last_number += 1
            return self._last_number

    def remove_orphans(self, blobs: Iterable[Blob]) -> set[int]:
        """Free the space that none of `blobs` uses, and return the numbers of their missing files.

        Call this once, at startup.
        """
        # Keeping the rows themselves would double the memory use of a large store.
        extents: defaultdict[int, array[int]] = defaultdict(lambda: array("Q"))
        segments: list[int] = []
        for blob in blobs:
            pack = extents[blob.location.file_number]
            if blob.location.pack_offset is not None:
                pack.extend((blob.location.pack_offset, blob.size))
            segments += (segment.file_number for segment in blob.segments)
        self._last_number = max([self._last_number, *extents, *segments])
        live = dict.fromkeys(number for number in self.list_numbers() if number in extents)
        names = {name for number in live for name in (f"{number}", f"{number}.meta")}
        names.update(map(str, segments))
        for name in self._disk.list_dir(self.directory):
            if name in names:
                continue
            number = _parse_number(name)
            if name == str(number):
                self.discard(number)
            else:
                with suppress(OSError):
                    self._disk.remove(self.directory / name)
        for number in live:
            pack = extents[number]
            if pack:
                self._blobs_per_pack[number] = len(pack) // 2
                self._punch_gaps(number, zip(pack[::2], pack[1::2], strict=True))
        return extents.keys() - live.keys()

    def _punch_gaps(self, number: int, extents: Iterable[tuple[int, int]]) -> None:
        """Punch the holes that a crash may have prevented."""
        end, gaps = 0, []
        for offset, size in sorted(extents):
            if end < offset:
                gaps.append((end, offset - end))
            end = max(end, offset + round_up_to_block(size))
        stat = self._disk.stat(self.get_path(number))
        if stat is not None and end < stat.size:
            gaps.append((end, stat.size - end))
        self._punch_holes(number, gaps)

    def _punch_holes(self, number: int, ranges: Collection[tuple[int, int]]) -> None:
        if not ranges:
            return
        with (
            suppress(OSError, GossipcacheError),  # The next start tries again.
            closing(self._disk.open(self.get_path(number), "write")) as file,
        ):
            for offset, size in ranges:
                file.punch_hole(offset, size)

    def write_packs(
        self, contents: Mapping[BlobId, bytes], quota: SpaceQuota, cleanup: ExitStack
    ) -> dict[BlobId, tuple[Staging, Location] | NoSpace]:
        """Stage blobs that are in memory. `cleanup` discards the files that are not committed.

        They are packed if the file system can punch holes, because creating a file costs more than
        all other work on a small blob. A single larger one gets its own file, which can be linked.
        """
        remaining = list(contents.items())[::-1]
        may_pack = len(remaining) > 1 or sum(map(len, contents.values())) <= MAX_SMALL_IMPORT_BYTES
        results: dict[BlobId, tuple[Staging, Location] | NoSpace] = {}
        while remaining:
            number, end = self._acquire_open_pack() if may_pack else (None, 0)
            staging, extents = Staging(self, quota, number), list[Extent]()
            cleanup.callback(staging.discard)
            cleanup.push(partial(self._release_pack, staging, extents))
            if number and self._disk.stat(staging.path) is None:
                continue  # Another program has deleted it.
            with closing(self._disk.open(staging.path, "write" if number else "create")) as file:
                if self._supports_holes is None:
                    self._supports_holes = file.punch_hole(0, 1)
                is_pack = may_pack and self._supports_holes
                while remaining:
                    (blob_id, data), offset = remaining.pop(), round_up_to_block(end)
                    try:
                        staging.reserve(len(data))
                        file.write_at(offset, data)
                    except NoSpace as error:
                        results[blob_id] = error
                        continue
                    end = offset + len(data)
                    location = Location(staging.number, offset if is_pack else None)
                    results[blob_id] = staging, location
                    if not is_pack:
                        break
                    extents.append((offset, len(data)))
                file.truncate(end)  # A failed write may have left part of its data.
        return results

    def _acquire_open_pack(self) -> tuple[int | None, int]:
        """Return the number and size of a pack to append to, or (None, 0) if there is none."""
        with self._lock:
            for number, size in self._open_packs.items():
                if number not in self._busy_packs:
                    self._busy_packs.add(number)
                    return number, size
        return None, 0

    def _release_pack(
        self, staging: Staging, extents: Sequence[Extent], error_type: object, *_: object
    ) -> None:
        """Count or free the appended `extents`, and keep the pack open unless anything failed."""
        number = staging.number
        with self._lock:
            self._busy_packs.discard(number)
            was_open = self._open_packs.pop(number, None) is not None
            if staging.is_committed and extents:
                self._blobs_per_pack[number] += len(extents)
                size = sum(extents[-1])
                if error_type is None and size < FULL_PACK_BYTES:
                    self._open_packs[number] = size
                return
            is_empty = not self._blobs_per_pack[number]
        if was_open and is_empty:
            self.remove(number)
        elif was_open:
            self._punch_blobs(number, extents)

    def _punch_blobs(self, number: int, extents: Iterable[Extent]) -> None:
        self._punch_holes(number, [(at, round_up_to_block(size)) for at, size in extents if size])

    def detach(self, number: int) -> None:
        """Keep a file open for reading, so that we no longer depend on its path."""
        self._detached[number] = self._disk.open(self.get_path(number), "read")

    def recover_detached(self, number: int, *, is_needed: bool) -> None:
        """Reopen a detached file if a symlink has taken its place, or else remove that symlink."""
        path = self.get_path(number)
        stat = self._disk.stat(path)
        if stat is None or stat.kind != "link":
            return
        if is_needed:
            output = PurePath(self._disk.read_symlink(path))
            # The user may have done anything to the output. It stays, and was only a download.
            with suppress(OSError):
                self._detached[number] = self._disk.open(output, "read")
                return
        with suppress(OSError):
            self._disk.remove(path)

    def close(self) -> None:
        for file in self._detached.values():
            file.close()

    @property
    def has_detached(self) -> bool:
        return bool(self._detached)

    def is_detached(self, number: int) -> bool:
        return number in self._detached

    def supports_reflinks(self) -> bool:
        """Return whether the file system can clone files, by trying it on `format.json`."""
        path = self.get_path(self.allocate_number())
        with closing(self._disk.open(self.directory.parent / "format.json", "read")) as file:
            is_cloned = self._disk.clone(file, path)
        self._disk.remove(path)
        return is_cloned

    def check_disk(self) -> None:
        """Raise `OSError` if the disk cannot even read `format.json`, as in an outage."""
        path = self.directory.parent / "format.json"
        with suppress(FileNotFoundError), closing(self._disk.open(path, "read")) as file:
            file.drop_cache(file.size())
            file.read_at(0, 1)

    def open_number(self, number: int, mode: OpenMode) -> DiskFile:
        with self._lock:
            if number in self._detached:
                return self._disk.duplicate(self._detached[number])
        return self._disk.open(self.get_path(number), mode)

    def stat_number(self, number: int) -> FileStat | None:
        with self._lock:
            if number in self._detached:
                return self._detached[number].stat()
        return self._disk.stat(self.get_path(number))

    def stat(self, blob: Blob) -> FileStat | None:
        """Return the metadata of a blob's file. For a packed blob, the size is that of the blob."""
        stat = self.stat_number(blob.location.file_number)
        offset = blob.location.pack_offset
        if stat is None or offset is None:
            return stat
        return dataclasses.replace(stat, size=max(0, min(stat.size - offset, blob.size)))

    def stat_segment(self, segment: Segment) -> FileStat | None:
        return self.stat_number(segment.file_number)

    def has_links_of_root(self, blob: Blob) -> bool:
        """Return whether root has linked a file of a blob, other than by importing it."""
        stats = [self.stat(blob), *map(self.stat_segment, blob.segments)]
        return not blob.is_borrowed and any(map(is_linked_by_root, stats))

    def create(self, number: int, size: int) -> DiskFile:
        """Create a sparse file.

        On some file systems, fallocate(2) takes as long as a copy. The quota accounts for the
        unallocated space instead.
        """
        file = self._disk.open(self.get_path(number), "create")
        try:
            file.truncate(size)
        except BaseException:
            file.close()
            raise
        return file

    def link(self, file: DiskFile) -> int:
        """Add a hard link to `file`, and return its number."""
        number = self.allocate_number()
        self._disk.link(file, self.get_path(number))
        return number

    def clone(self, file: DiskFile, number: int) -> bool:
        """Create a file as a reflink of `file`, and return whether the file system can do that."""
        return self._disk.clone(file, self.get_path(number))

    def open(self, blob: Blob, mode: OpenMode) -> DiskFile:
        """Open a blob's content. A packed blob is always read-only."""
        file = self.open_number(blob.location.file_number, mode)
        offset = blob.location.pack_offset
        if offset is not None:
            return PackedContent(file, offset, blob.size)
        return self.attach_segments(file, blob.size, blob.segments, mode)

    def attach_segments(
        self, base: DiskFile, size: int, segments: Sequence[Segment], mode: OpenMode
    ) -> DiskFile:
        """Combine `base` with `segments`. Writes to a segment that has a stamp are ignored."""
        if not segments:
            return base
        frozen = {at for at, item in enumerate(segments) if item.stamp and mode == "write"}

        def open_segment(position: int) -> DiskFile:
            number = segments[position].file_number
            if mode == "write" and position not in frozen:
                with suppress(PermissionError):  # It has been completed and linked by now.
                    return self.open_number(number, mode)
            return self.open_number(number, "read")

        extents = [(item.offset, item.size) for item in segments]
        return SegmentedFile(base, size, extents, open_segment, frozen)

    def sync(
        self, blobs: Collection[Blob], *others: PurePath, skipped: Collection[int] = ()
    ) -> None:
        """Make the files of `blobs` durable, along with their sidecars and directory entries.

        `skipped` lists segments that are durable. Syncing hundreds of files flushes the whole disk.
        """
        numbers = dict.fromkeys(blob.location.file_number for blob in blobs)
        segments = dict.fromkeys(item.file_number for blob in blobs for item in blob.segments)
        if numbers:
            unsynced = (number for number in segments if number not in skipped)
            extras = (*map(self.get_path, unsynced), *map(self.get_sidecar_path, numbers))
            existing = filter(self._disk.stat, extras)  # A damaged blob may lack some.
            if not all(number in self._open_packs for number in numbers):
                others = (self.directory, *others)
            self._disk.sync_all([*map(self.get_path, numbers), *existing, *others])

    def free(self, blob: Blob) -> None:
        """Release the space of a removed blob, except for its segments. Raises `OSError`."""
        number, offset = blob.location.file_number, blob.location.pack_offset
        if offset is not None:
            with self._lock:
                self._blobs_per_pack[number] -= 1
                is_in_use = self._blobs_per_pack[number] > 0 or number in self._busy_packs
                if not is_in_use:
                    self._open_packs.pop(number, None)
            if is_in_use:
                self._punch_blobs(number, [(offset, blob.size)])
                return
        self.remove(number)

    def discard(self, number: int) -> None:
        """Delete a file that no row names. If the disk refuses, list it in `undeleted`."""
        try:
            self.remove(number)
        except OSError:
            self.undeleted[number] = None
        else:
            self.undeleted.pop(number, None)

    def remove(self, number: int) -> None:
        """Delete a file and its sidecar, if they exist."""
        with self._lock:
            detached = self._detached.pop(number, None)
        if detached is not None:
            detached.close()
        self._disk.remove(self.get_path(number))
        self._blobs_per_pack.pop(number, None)
        with suppress(OSError):
            self._disk.remove(self.get_sidecar_path(number))


class PackedContent(ReadOnlyFile):
    """A packed blob as a read-only file. It has no descriptor, because its offsets are shifted."""

    def __init__(self, pack: DiskFile, offset: int, size: int) -> None:
        self.file = pack
        self.start = offset
        self._size = size

    def read_at(self, offset: int, count: int) -> bytes:
        return self.file.read_at(self.start + offset, max(0, min(count, self._size - offset)))

    def read_into(self, offset: int, buffer: memoryview) -> int:
        return self.file.read_into(self.start + offset, buffer[: max(0, self._size - offset)])

    def size(self) -> int:
        return max(0, min(self.file.size() - self.start, self._size))

    def stat(self) -> FileStat:
        return dataclasses.replace(self.file.stat(), size=self.size())

    def sync(self) -> None:
        self.file.sync()

    def close(self) -> None:
        self.file.close()


class Staging:
    """A content file that no row names yet, and the space reserved for it.

    The caller creates the file at `path` or calls `create`, and must call `discard` whether or not
    it is committed. If `pack` is given, only new blobs in that existing file are staged.
    """

    def __init__(self, files: ContentFiles, quota: SpaceQuota, pack: int | None = None) -> None:
        self._files = files
        self._quota = quota
        self._reserved_bytes = 0
        self.is_committed = False
        self.number = pack or files.allocate_number()
        self.path = files.get_path(self.number)
        self.segments: tuple[Segment, ...] = ()
        self._uncommitted = [] if pack else [self.number]

    def link_segment(self, segment: Segment, file: DiskFile) -> Segment:
        """Return `segment` as a hard link to a user's `file`, to be passed to `create`.

        It needs no space. Hash the file afterwards, so that the stamp reveals any later edit.
        Raises `OSError` if the file is on another file system, or belongs to another user.
        """
        stamp = LinkStamp.from_stat(file.stat())
        number = self._files.link(file)
        self._uncommitted.append(number)
        return replace(segment, file_number=number, stamp=stamp, is_borrowed=True)

    def clone_segment(self, segment: Segment, file: DiskFile) -> Segment:
        """Return `segment` as a reflink of `file` if that is possible, to be passed to `create`."""
        number = self._files.allocate_number()
        if not self._files.clone(file, number):
            return segment
        self._uncommitted.append(number)
        return replace(segment, file_number=number)

    def create(self, size: int, segments: Sequence[Segment]) -> DiskFile:
        """Create the file and those of `segments` that have none, and open them as one."""
        files, created = self._files, []
        for segment in segments:
            number = segment.file_number
            if not number:
                number = files.allocate_number()
                self._uncommitted.append(number)
                files.create(number, segment.size).close()
            created.append(replace(segment, file_number=number))
        self.segments = tuple(created)
        base = files.create(self.number, size - sum(segment.size for segment in segments))
        return files.attach_segments(base, size, self.segments, "write")

    @property
    def adopted_numbers(self) -> set[int]:
        """The files of the segments that were taken over from a complete blob."""
        return {item.file_number for item in self.segments if item.key}

    def is_same_file(self, segment: Segment, file: DiskFile) -> bool:
        """Return whether a stored segment is a hard link to `file`."""
        stat = self._files.stat_segment(segment)
        return stat is not None and stat.file_id == file.stat().file_id

    def open(self, size: int) -> DiskFile:
        """Open the staged content for reading."""
        base = self._files.open_number(self.number, "read")
        return self._files.attach_segments(base, size, self.segments, "read")

    def reserve(self, size_bytes: int, *, is_linked_import: bool = False) -> None:
        """Reserve space for `size_bytes` more, or raise `NoSpace`; see `SpaceQuota.reserve`."""
        self._quota.reserve(size_bytes, is_linked_import=is_linked_import)
        self._reserved_bytes += size_bytes

    def release_space(self) -> None:
        self._quota.release(self._reserved_bytes)
        self._reserved_bytes = 0

    def mark_committed(self, blob: Blob) -> None:
        """Record that the row `blob` names the files now, and accounts for their space."""
        self.is_committed = True
        named = {self.number, *(segment.file_number for segment in blob.segments)}
        self._uncommitted = [number for number in self._uncommitted if number not in named]
        self.release_space()

    def discard(self) -> None:
        """Delete the files that were not committed. Safe to call more than once."""
        self.release_space()
        for number in self._uncommitted:
            self._files.discard(number)


def round_up_to_block(size_bytes: int) -> int:
    return size_bytes + -size_bytes % BLOCK_BYTES


def may_be_linked(stat: FileStat) -> bool:
    """Return whether a content file may have links. We make it read-only before linking it."""
    return stat.links > 1 or not stat.mode & 0o200


def is_linked_by_root(stat: FileStat | None) -> bool:
    """Return whether a content file has a link that no mode protects. Only its owner links it."""
    return stat is not None and stat.links > 1 and stat.owner == ROOT_UID


def _parse_number(name: str) -> int:
    stem = name.partition(".")[0]
    return int(stem) if stem.isdecimal() else 0
