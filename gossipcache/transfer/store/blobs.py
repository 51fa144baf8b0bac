"""The files that hold the content of tasks, and the room that they take.

```
content/N            the content of one task; or a *pack*, the content of many small tasks, each of
                     which begins at a multiple of 4,096 bytes
content/N.manifests  the signed manifests of these tasks (`SealedManifest`)
```

A new file has its final name at once. It belongs to the store as soon as an entry of the catalogue
names its number. Each start removes all other files. No number is used twice, so an entry never
leads to other content, whatever a crash has undone.

A removed task leaves a hole in its pack, once nobody has its content open. The file is removed with
its last task.
"""

from __future__ import annotations

import dataclasses
import logging
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import PurePath

import msgspec
from msgspec.structs import replace

from gossipcache.errors import GossipcacheError, IntegrityError, NoSpace
from gossipcache.model.ids import TaskId
from gossipcache.model.units import format_size
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.signing import Signed
from gossipcache.system.filesystem import (
    Disk,
    DiskFile,
    FileStat,
    OpenMode,
    ReadOnlyFile,
    write_file_atomically,
)
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.index import Place, StoredTask, new_task

MAX_OPEN = 32
"""Packs that one reader keeps open. If each task has its own file, a round reads hundreds."""
_BLOCK_BYTES = 4096
_MANIFESTS = ".manifests"

_log = logging.getLogger(__name__)


class SealedManifest(msgspec.Struct, frozen=True, array_like=True):
    """The signed manifest of a task as it stands beside the content. A damaged catalogue is rebuilt
    from it."""

    payload: bytes
    key: bytes
    signature: bytes
    start: int | None
    """See `Place`."""
    digests: bytes = b""
    """The digests of all pieces. Empty in a pack, since small content is hashed quickly."""

    @classmethod
    def of(cls, signed: Signed | StoredTask, tree: DigestTree, start: int | None) -> SealedManifest:
        """For a task at `start`."""
        digests = tree.digests if start is None else b""
        return cls(signed.payload, signed.key, signed.signature, start, digests)


class ContentFiles:
    """The folder `content`, and the users of each file."""

    def __init__(self, disk: Disk, folder: PurePath) -> None:
        self.folder = folder
        self._disk = disk
        self._lock = threading.Lock()
        self._last = 0
        """The highest number that was ever given to a file."""
        self._packed: Counter[int] = Counter()
        """The number of tasks in each pack."""
        self._users: dict[TaskId, int] = {}
        self._readers: dict[Place, set[PackedContent]] = {}
        """Open content in packs. Unlike unlink(2), punching a hole affects open descriptors."""
        self._removed: list[StoredTask] = []
        """Removed tasks whose room is not free yet."""
        self._can_punch: bool | None = None

    def take_over(self, tasks: Collection[StoredTask]) -> list[StoredTask]:
        """Called once, with all tasks of the catalogue. Frees the room that no task uses. Returns
        the tasks whose file is gone."""
        named: dict[int, list[StoredTask]] = {}
        for task in tasks:
            named.setdefault(task.place.file, []).append(task)
        names = self._disk.list_dir(self.folder)
        self._last = max([0, *named, *map(_number, names)])
        there = {number: named[number] for number in self.numbers() if number in named}
        kept = {name for number in there for name in (str(number), f"{number}{_MANIFESTS}")}
        for name in names:
            if name not in kept:
                self._remove_if_possible(self.folder / name)
        for number, inside in there.items():
            if inside[0].packed:
                self._packed[number] = len(inside)
                self._free_between(number, inside)
        return [task for task in tasks if task.place.file not in there]

    def _free_between(self, number: int, tasks: list[StoredTask]) -> None:
        """Makes holes where no task is: a crash may have come between a removal and its hole."""
        end, holes = 0, []
        for task in sorted(tasks, key=lambda task: task.start):
            if end < task.start:
                holes.append((end, task.start - end))
            end = task.start + padded(task.size)
        stamp = self._disk.stat(self.path(number))
        if stamp is not None and end < stamp.size:
            holes.append((end, stamp.size - end))
        self._punch(number, holes)

    def _punch(self, number: int, holes: Collection[tuple[int, int]]) -> None:
        """Frees the disk space of these parts. After a failure, the next start tries again."""
        with suppress(OSError, GossipcacheError):
            if holes:
                with closing(self._disk.open(self.path(number), "write")) as file:
                    for start, size_bytes in holes:
                        file.punch_hole(start, size_bytes)

    def path(self, number: int) -> PurePath:
        """The file with this number."""
        return self.folder / str(number)

    def numbers(self) -> list[int]:
        """The numbers of all files that are there, with or without a task."""
        names = self._disk.list_dir(self.folder)
        return [_number(name) for name in names if name == str(_number(name))]

    def new(self) -> int:
        """The number of a new file. Nothing is there yet."""
        with self._lock:
            self._last += 1
            return self._last

    def can_punch(self, file: DiskFile) -> bool:
        """Whether the file system can make holes, tried with the empty `file`."""
        if self._can_punch is None:
            self._can_punch = file.punch_hole(0, 1)
        return self._can_punch

    # Reading

    def stamp(self, task: StoredTask) -> FileStat | None:
        """The stamp of the content. In a pack, the content is shorter than the file."""
        stamp = self._disk.stat(self.path(task.place.file))
        if stamp is None or not task.packed:
            return stamp
        return dataclasses.replace(stamp, size=max(0, min(stamp.size - task.start, task.size)))

    def open(self, task: StoredTask, mode: OpenMode) -> DiskFile:
        """The content of a task. That of a packed one cannot be written to."""
        file = self._disk.open(self.path(task.place.file), mode)
        if not task.packed:
            return file
        content = PackedContent(file, task, partial(self._release, task.place))
        with self._lock:
            self._readers.setdefault(task.place, set()).add(content)
        return content

    def _release(self, place: Place, content: PackedContent) -> None:
        with self._lock:
            readers = self._readers.get(place, set())
            readers.discard(content)
            if not readers:
                self._readers.pop(place, None)

    def sealed(self, number: int) -> tuple[SealedManifest, ...]:
        """The manifests of the tasks in a file. Raises `IntegrityError`."""
        path = _manifests(self.path(number))
        try:
            with closing(self._disk.open(path, "read")) as file:
                raw = file.read_at(0, file.size())
            return msgspec.msgpack.decode(raw, type=tuple[SealedManifest, ...])
        except (OSError, msgspec.DecodeError) as error:
            raise IntegrityError(
                f"cannot read {path}: {error}", "run 'gossipcache verify'"
            ) from error

    def seal(self, number: int, sealed: Iterable[SealedManifest]) -> None:
        """Puts manifests beside a new file. Durable after `sync`."""
        path = _manifests(self.path(number))
        with closing(self._disk.open(path, "create")) as file:
            file.write_at(0, msgspec.msgpack.encode(tuple(sealed)))

    def reseal(self, place: Place, signed: SignedManifest, tree: DigestTree) -> None:
        """Replaces the manifest of a task if it differs or is damaged. Durable on return."""
        sealed = SealedManifest.of(signed.signed, tree, place.start)
        before: tuple[SealedManifest, ...] = ()
        with suppress(IntegrityError):
            before = self.sealed(place.file)
        if sealed not in before:
            others = (one for one in before if one.start != place.start)
            raw = msgspec.msgpack.encode((*others, sealed))
            write_file_atomically(self._disk, _manifests(self.path(place.file)), raw)

    def sync(self, numbers: Iterable[int], *others: PurePath) -> None:
        """Makes these files durable, with their manifests and names, and the files `others`. Waits
        once for all."""
        paths = [self.path(number) for number in numbers]
        self._disk.sync_all([*paths, *map(_manifests, paths), self.folder, *others])

    def sync_name(self, number: int) -> None:
        """Makes the manifests and the name of a file durable, without its content."""
        with closing(self._disk.open(_manifests(self.path(number)), "read")) as file:
            file.sync()
        self._disk.sync_dir(self.folder)

    # Removing

    @contextmanager
    def using(self, task_id: TaskId) -> Iterator[None]:
        """Protects the task from eviction. After a deletion nobody can open it again, but open
        files stay readable until the last user has left."""
        with self._lock:
            self._users[task_id] = self._users.get(task_id, 0) + 1
        try:
            yield
        finally:
            with self._lock:
                self._users[task_id] -= 1
                if not self._users[task_id]:
                    del self._users[task_id]

    def in_use(self) -> Collection[TaskId]:
        """The tasks that have users now."""
        with self._lock:
            return frozenset(self._users)

    def note_pack(self, number: int, count: int) -> None:
        """A new pack holds `count` tasks."""
        with self._lock:
            self._packed[number] = count

    def remove(self, task: StoredTask) -> None:
        """Frees the room of a task that the catalogue does not name any more, or leaves that to
        `tidy` if the task has users. Raises `OSError`."""
        with self._lock:
            if task.task_id in self._users or task.place in self._readers:
                self._removed.append(task)
                return
        self._free(task)

    def tidy(self) -> None:
        """Frees the room of removed tasks that have no users any more. To be called from time to
        time."""
        with self._lock:
            going, self._removed = self._removed, []
        for task in going:
            self.remove_or_retry(task)

    def remove_or_retry(self, task: StoredTask) -> None:
        """`remove`, but leaves to `tidy` what the disk refuses."""
        try:
            self.remove(task)
        except OSError as error:
            _log.warning("cannot free the room of a removed task (%s); trying on", error)
            with self._lock:
                self._removed.append(task)

    def _free(self, task: StoredTask) -> None:
        number = task.place.file
        with self._lock:
            left = self._packed.pop(number, 1) - 1
            if left:
                self._packed[number] = left
        if left:
            if task.size:
                self._punch(number, [(task.start, padded(task.size))])
            return
        self._disk.remove(self.path(number))
        self._remove_if_possible(_manifests(self.path(number)))

    def _remove_if_possible(self, path: PurePath) -> None:
        """Removes a needless file. After a failure, the next start tries again."""
        with suppress(OSError):
            self._disk.remove(path)


class OpenPacks:
    """Packs that stay open for several reads. For one worker only; call `close`."""

    def __init__(self, disk: Disk, files: ContentFiles) -> None:
        self._disk = disk
        self._content = files
        self._files: dict[int, DiskFile] = {}

    def read(self, task: StoredTask) -> bytes:
        """The content of a packed task. Less only at the end of the pack. Raises `OSError`."""
        number = task.place.file
        file = self._files.get(number)
        if file is None:
            if len(self._files) == MAX_OPEN:
                self.close()
            file = self._files[number] = self._disk.open(self._content.path(number), "read")
        return file.read_at(task.start, task.size)

    def close(self) -> None:
        """Releases the files."""
        for file in self._files.values():
            file.close()
        self._files.clear()


class PackedContent(ReadOnlyFile):
    """The content of one packed task as a read-only file. There is no descriptor, since the offsets
    in the pack differ. Before a download writes to a packed task, the task gets a separate file."""

    def __init__(
        self, file: DiskFile, task: StoredTask, on_close: Callable[[PackedContent], None]
    ) -> None:
        self.file = file
        """The pack."""
        self.start = task.start
        self._size = task.size
        self._on_close = on_close

    def read_at(self, offset: int, count: int) -> bytes:
        """As of any file."""
        return self.file.read_at(self.start + offset, max(0, min(count, self._size - offset)))

    def read_into(self, offset: int, buffer: memoryview) -> int:
        """As of any file."""
        left = max(0, self._size - offset)
        return self.file.read_into(self.start + offset, buffer[:left])

    def size(self) -> int:
        """As of any file."""
        return max(0, min(self.file.size() - self.start, self._size))

    def stat(self) -> FileStat:
        """As of any file."""
        return dataclasses.replace(self.file.stat(), size=self.size())

    def sync(self) -> None:
        """As of any file."""
        self.file.sync()

    def close(self) -> None:
        """As of any file."""
        self._on_close(self)
        self.file.close()


class Budget:
    """How many more bytes the store may take, by quota and by disk."""

    def __init__(
        self,
        disk: Disk,
        root: PurePath,
        quota_bytes: int,
        used_bytes: Callable[[], int],
        promised_bytes: Callable[[], int],
    ) -> None:
        """`promised_bytes`: the part of `used_bytes` that the disk still counts as free."""
        self._disk = disk
        self._root = root
        self._used_bytes = used_bytes
        self._promised_bytes = promised_bytes
        self._lock = threading.Lock()
        self._reserved_bytes = 0
        self.quota_bytes = quota_bytes

    def check(self, size_bytes: int) -> None:
        """Raises `NoSpace` if `size_bytes` more do not fit."""
        excess_bytes = self.excess_bytes(size_bytes)
        if excess_bytes > 0:
            can_fit = size_bytes <= self.quota_bytes
            delete = "delete unused files (see 'gossipcache ls'), or " if can_fit else ""
            required_gib = -(-(self.quota_bytes + excess_bytes) // 2**30)
            full = NoSpace(
                f"cannot store {format_size(size_bytes)}: the cache would exceed its quota of"
                f" {format_size(self.quota_bytes)} by {format_size(excess_bytes)}",
                f"{delete}run 'gossipcache node restart --quota {required_gib}GiB'",
            )
            full.required_bytes = size_bytes
            raise full
        free_bytes = self.free_bytes()
        if size_bytes > free_bytes:
            full = NoSpace(
                f"cannot store {format_size(size_bytes)}: only {format_size(free_bytes)} is free"
                f" on the disk of {self._root}"
            )
            full.required_bytes = size_bytes
            raise full

    def free_bytes(self) -> int:
        """Return the free disk space that is not promised to a download."""
        return max(0, self._disk.free_bytes(self._root) - self._promised_bytes())

    def has_room(self, size_bytes: int) -> bool:
        """Whether `size_bytes` more fit."""
        try:
            self.check(size_bytes)
        except NoSpace:
            return False
        return True

    def excess_bytes(self, size_bytes: int = 0) -> int:
        """By how much the quota would be exceeded with `size_bytes` more. Negative if they fit."""
        return self._used_bytes() + self._reserved_bytes + size_bytes - self.quota_bytes

    def reserve(self, size_bytes: int) -> None:
        """Reserves `size_bytes` until `release`. Raises `NoSpace`."""
        with self._lock:
            self.check(size_bytes)
            self._reserved_bytes += size_bytes

    def release(self, size_bytes: int) -> None:
        """Ends a reservation. Its bytes are counted as used, or were given up."""
        with self._lock:
            self._reserved_bytes -= size_bytes


class Staging:
    """A new content file. `Store.adopt` makes it a task. Call `discard` in any case."""

    def __init__(self, disk: Disk, files: ContentFiles, budget: Budget) -> None:
        self._disk = disk
        self._budget = budget
        self._reserved_bytes = 0
        self.number = files.new()
        self.data = files.path(self.number)
        """The path of the file. The caller makes the file."""
        self.is_adopted = False

    def reserve(self, size_bytes: int) -> None:
        """Reserves room for `size_bytes` more. Raises `NoSpace`."""
        self._budget.reserve(size_bytes)
        self._reserved_bytes += size_bytes

    def adopted(self) -> None:
        """The catalogue names the file now, and counts its room."""
        self.is_adopted = True
        self._release()

    def _release(self) -> None:
        self._budget.release(self._reserved_bytes)
        self._reserved_bytes = 0

    def discard(self) -> None:
        """Removes the file unless it was adopted. A second call does nothing."""
        self._release()
        if not self.is_adopted:
            self._disk.remove(self.data)
            self._disk.remove(_manifests(self.data))


class _Pack:
    """A new file that takes one task after the other."""

    def __init__(self, disk: Disk, staging: Staging) -> None:
        self.staging = staging
        self.file = disk.open(staging.data, "create")
        self.added: list[tuple[StoredTask, DigestTree]] = []
        self._size_bytes = 0
        self._is_ended = False

    def write(self, data: bytes) -> Place:
        """Writes the content of the next task."""
        self.staging.reserve(len(data))
        start = padded(self._size_bytes)
        self.file.write_at(start, data)
        self._size_bytes = start + len(data)
        return Place(self.staging.number, start)

    def end(self) -> None:
        """Takes no more tasks."""
        if not self._is_ended:
            self.file.truncate(self._size_bytes)  # A task without room may have left a part.
            self.file.close()
            self._is_ended = True

    def finished(self, files: ContentFiles) -> list[StoredTask]:
        """Ends the file, and returns the tasks. A single one has the file for itself."""
        self.end()
        if len(self.added) == 1:
            ((task, tree),) = self.added
            self.added = [(replace(task, place=Place(task.place.file)), tree)]
        files.seal(
            self.staging.number,
            [SealedManifest.of(task, tree, task.place.start) for task, tree in self.added],
        )
        return [task for task, _ in self.added]


class Packing:
    """Small tasks that enter the store together (`Store.adopt_all`). They share a pack, since
    separate files cost far more than all other work for them. Call `discard` in any case."""

    def __init__(
        self,
        disk: Disk,
        files: ContentFiles,
        stage: Callable[[], Staging],
        wall_time: Callable[[], float],
    ) -> None:
        self._disk = disk
        self._files = files
        self._stage = stage
        self._wall_time = wall_time
        self._packs: list[_Pack] = []
        self._is_shared = True
        """Whether the last pack takes more tasks."""

    def add(
        self,
        signed: SignedManifest,
        tree: DigestTree,
        data: bytes,
        *,
        pinned: bool = False,
        published: bool = False,
        user: int | None = None,
    ) -> None:
        """Adds a task that was not added before. `published`: its record was written. `user`: see
        `StoredTask`.

        Raises `NoSpace`, and `IntegrityError` if manifest and content do not fit.
        """
        manifest = signed.manifest
        if len(data) != manifest.size or tree.root != manifest.root:
            raise IntegrityError("the manifest does not match the content")
        pack = self._pack()
        task = replace(
            new_task(signed, pack.write(data), self._wall_time()),
            finished=True,
            digest_checked=True,
            pinned=pinned,
            published=published,
            disk_bytes=padded(len(data)),
            user=user,
        )
        pack.added.append((task, tree))

    def _pack(self) -> _Pack:
        """The pack to add to. If the file system cannot make holes, each task has its own file."""
        if not (self._packs and self._is_shared):
            if self._packs:
                self._packs[-1].end()
            self._packs.append(_Pack(self._disk, self._stage()))
            self._is_shared = self._files.can_punch(self._packs[-1].file)
        return self._packs[-1]

    def finished(self) -> list[tuple[Staging, list[StoredTask]]]:
        """Ends all files, and returns their tasks."""
        return [(pack.staging, pack.finished(self._files)) for pack in self._packs if pack.added]

    def discard(self) -> None:
        """Removes what was not adopted. A second call does nothing."""
        for pack in self._packs:
            pack.file.close()
            pack.staging.discard()
        self._packs.clear()


def padded(size_bytes: int) -> int:
    """What so many bytes take in a pack, and of the disk."""
    return size_bytes + -size_bytes % _BLOCK_BYTES


def _manifests(path: PurePath) -> PurePath:
    return path.with_name(path.name + _MANIFESTS)


def _number(name: str) -> int:
    """The number that a name begins with, or 0."""
    number = name.partition(".")[0]
    return int(number) if number.isdecimal() else 0
