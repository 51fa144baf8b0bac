"""The list of all stored tasks, in memory and in a journal.

A `StoredTask` is one value in the journal (MessagePack). Only this machine reads it, and 100,000 of
them take a fraction of a second. The signed manifest is decoded only when it is needed.

Readers never wait, since they get immutable snapshots. Writers take turns and write to the journal
first, so that memory never shows anything that a crash would undo.

Removals are an exception, since they make room on a full disk. If the journal cannot take a
removal, it is written later. A crash before that does no harm: the next start drops entries whose
content is gone, and the task's record remembers the deletion.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from operator import lt
from pathlib import PurePath

import msgspec
from msgspec.structs import replace

from gossipcache.errors import NoSpace, TaskNotFound
from gossipcache.model.ids import TaskId, derive_task_id
from gossipcache.protocol.bitmap import PieceSet
from gossipcache.protocol.codec import decode
from gossipcache.protocol.manifest import (
    Manifest,
    SignedManifest,
    SignedTombstone,
    Tombstone,
    apply_renewal,
    hash_manifest,
    verify_tombstone,
)
from gossipcache.protocol.signing import Signed
from gossipcache.system.filesystem import Disk, FileStat
from gossipcache.system.journal import Journal

_TASK = b"t"
_TOMBSTONE = b"d"
_USER = b"u"
_WHOLE = b"w"
EARLIER = "earlier:"
"""The cids of replaced content begin so; see `Store.set_aside`."""
COMING = "coming:"
"""The cids of new content begin so while it waits; see `Store.take_place`."""


class LinkStamp(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of a hard-linked file at its last verification."""

    inode: int
    size: int
    mtime_ns: int

    @classmethod
    def of(cls, stamp: FileStat) -> LinkStamp:
        """The fields of `stamp` that change with the content. A new link or mode changes none."""
        return cls(stamp.inode, stamp.size, stamp.mtime_ns)


class Place(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where the content of a task stands."""

    file: int
    """The number of the content file."""
    start: int | None = None
    """In a pack: the first byte of the task. None: the task has the file for itself."""


class StoredTask(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """A snapshot of one task in the store, as the journal has it. Sizes are in bytes, times in
    seconds since 1970.

    It is written as an array: new fields come last, with a default.
    """

    task_id: TaskId
    payload: bytes
    key: bytes
    signature: bytes
    generation: int
    """The manifest's generation."""
    size: int
    """Length of the content."""
    piece_count: int
    marked: bytes | None
    """The pieces that are durable (`PieceSet.to_bytes`); None when all are."""
    finished: bool = False
    """All pieces are there and durable, and the whole was accepted."""
    digest_checked: bool = False
    """The digest of the whole content was computed, and is the one in the manifest."""
    suspect: bool = False
    """The content may have changed. No piece counts until the task is verified again."""
    published: bool = True
    """Its record was written to the replicas."""
    pinned: bool = False
    """It is protected from eviction."""
    expires_at: float | None = None
    last_use: float
    verified_at: float
    place: Place
    disk_bytes: int
    """What it takes of the quota. 0 if the file belongs to the user."""
    linked: LinkStamp | None = None
    """Set if its file is a hard link to a file of the user."""
    copies: int = 1
    """How many nodes should hold the task."""
    written: bool = False
    """All pieces were verified and written, and the whole was accepted, but not all of it is
    durable yet. `finished` replaces this later, or the next start checks the task."""
    renewal: Signed | None = None
    """The renewal of the manifest."""
    found_bad: bool = False
    """Pieces were found bad. This counts while the task is not complete; see `damaged`."""
    invite: bytes | None = None
    """Set if another node asked for this copy of a peer's content: the invite of that peer. The
    copy takes a share of the store (`Shares`)."""
    user: int | None = None
    """The id of the user who published the task on this machine. None: another node published it,
    or root or the node's own user did."""
    earlier_of: TaskId | None = None
    """For replaced content: the id of the replaced task; see `Store.set_aside`."""
    coming_for: TaskId | None = None
    """For new content of a task whose old content is still given: the id of that task; see
    `Store.take_place`."""
    earlier_name: bytes | None = None
    """For replaced content: the name of the manifest that it was published with."""

    @property
    def signed(self) -> SignedManifest:
        """The manifest. The signature was checked before the task was stored."""
        return _opened(Signed(self.payload, self.key, self.signature), self.renewal)

    @property
    def manifest_name(self) -> bytes:
        """`signed.name`, without decoding the manifest."""
        return hash_manifest(Signed(self.payload, self.key, self.signature))

    @property
    def have(self) -> PieceSet:
        """The verified pieces."""
        return _all_of(self.piece_count) if self.written else self.durable

    @property
    def durable(self) -> PieceSet:
        """The pieces that would survive a power loss."""
        if self.marked is None:
            return _all_of(self.piece_count)
        return PieceSet.from_bytes(self.marked, self.piece_count)

    @property
    def complete(self) -> bool:
        """Whether all pieces are there and the whole was accepted."""
        return self.finished or self.written

    @property
    def settled(self) -> bool:
        """Whether all of its pieces are durable."""
        return not self.written

    @property
    def damaged(self) -> bool:
        """Whether pieces are missing because they were found bad."""
        return self.found_bad and not (self.complete or self.suspect)

    def is_expired(self, wall_s: float) -> bool:
        """Whether it has expired at `wall_s` (seconds since 1970)."""
        return self.expires_at is not None and self.expires_at <= wall_s

    @property
    def packed(self) -> bool:
        """Whether the task is in a pack, together with other tasks."""
        return self.place.start is not None

    @property
    def start(self) -> int:
        """The offset of its content in the file."""
        return self.place.start or 0


def new_task(signed: SignedManifest, place: Place, now: float) -> StoredTask:
    """A new task, without any pieces yet."""
    manifest = signed.manifest
    task = StoredTask(
        task_id=signed.task_id,
        payload=signed.signed.payload,
        key=signed.signed.key,
        signature=signed.signed.signature,
        generation=manifest.generation,
        size=manifest.size,
        piece_count=manifest.piece_count,
        marked=None,
        last_use=now,
        verified_at=now,
        place=place,
        disk_bytes=0,
    )
    return renewed(task, signed)


def renewed(task: StoredTask, signed: SignedManifest) -> StoredTask:
    """The task with the end and the number of copies in `signed`, which has the same name."""
    manifest = signed.manifest
    return replace(
        task, expires_at=manifest.expires_at, copies=manifest.copies, renewal=signed.renewal
    )


# Manifests are decoded when they are needed, and the last ones are kept. A decoded manifest takes
# several times the memory of its bytes.


@lru_cache(maxsize=1024)
def _opened(signed: Signed, renewal: Signed | None) -> SignedManifest:
    manifest = SignedManifest(signed, decode(signed.payload, Manifest))
    return manifest if renewal is None else apply_renewal(manifest, renewal)


@lru_cache(maxsize=1024)
def _all_of(piece_count: int) -> PieceSet:
    return PieceSet.full(piece_count)


class Deletion(msgspec.Struct, frozen=True, array_like=True):
    """What is remembered of a deletion: the deleted generation, and its proof until this is
    compacted. The proof is the signed tombstone and the signed manifest."""

    generation: int
    deleted_at: float
    proof: tuple[Signed, Signed] | None = None

    @classmethod
    def of(cls, tombstone: SignedTombstone) -> Deletion:
        """The deletion with the full proof of `tombstone`."""
        stone = tombstone.tombstone
        return cls(
            stone.generation, stone.deleted_at, (tombstone.signed, tombstone.manifest.signed)
        )

    def is_in(self, cluster_id: bytes) -> bool:
        """Whether the deletion was in that cluster. Without the proof nobody can tell: yes."""
        if self.proof is None:
            return True
        return decode(self.proof[0].payload, Tombstone).cluster_id == cluster_id

    def tombstone(self, cluster_id: bytes) -> SignedTombstone | None:
        """The proof, unless it was compacted."""
        if self.proof is None:
            return None
        return verify_tombstone(*self.proof, cluster_id)


def _encoded(tasks: Iterable[StoredTask]) -> dict[bytes, bytes]:
    """The tasks as the journal has them."""
    return {_TASK + task.task_id: _encode(task) for task in tasks}


_encode = msgspec.msgpack.Encoder().encode
_decode_task = msgspec.msgpack.Decoder(StoredTask).decode
_decode_deletion = msgspec.msgpack.Decoder(Deletion).decode
_decode_user = msgspec.msgpack.Decoder(tuple[int, int]).decode


def coming_id(task_id: TaskId) -> TaskId:
    """Under this id the new content of a task waits until the record names it."""
    return derive_task_id(f"{COMING}{task_id.hex()}", "")


def coming_for(manifest: Manifest) -> TaskId | None:
    """The task of which this is the new content, if it waits under the id `coming_id`."""
    with suppress(ValueError):
        task_id = TaskId(bytes.fromhex(manifest.cid.removeprefix(COMING)))
        if manifest.task_id == coming_id(task_id):
            return task_id
    return None


class Shares:
    """How much of a store is taken by copies of peers' content that other nodes asked for.

    One peer has a quarter of the store, and all peers of one invite together have half. Copies
    beyond that stay only while there is room. So they do not count for the invite either.
    """

    def __init__(self) -> None:
        self._of_peer = self._of_invite = 0
        self._peers: Counter[tuple[bytes, bytes]] = Counter()
        """The bytes of each publisher, by key and invite."""
        self._invites: Counter[bytes] = Counter()
        """The same for each invite, without what exceeds the share of one peer."""

    def resize(self, quota_bytes: int) -> None:
        """The whole store may take so much of the disk."""
        self._of_peer, self._of_invite = quota_bytes // 4, quota_bytes // 2
        self._invites.clear()
        for (_, invite), size_bytes in self._peers.items():
            self._invites[invite] += min(size_bytes, self._of_peer)

    def count(self, task: StoredTask, sign: int) -> None:
        """Adds a copy (`sign` is 1) or takes it out (-1)."""
        if task.invite is None:
            return
        peer = task.key, task.invite
        before = self._peers[peer]
        self._peers[peer] = after = before + sign * task.disk_bytes
        self._invites[task.invite] += min(after, self._of_peer) - min(before, self._of_peer)

    def are_exceeded(self, publisher: bytes, invite: bytes | None, more_bytes: int = 0) -> bool:
        """Whether the copies of this peer (a key) would take more than its share with `more_bytes`
        more, or those of its invite. Without an invite there is no limit."""
        return invite is not None and (
            self._peers[publisher, invite] + more_bytes > self._of_peer
            or self._invites[invite] + more_bytes > self._of_invite
        )


class Catalogue:
    """All tasks, and the deletions.

    `find`, `require`, `tasks`, `replicated`, `earlier`, `partial`, `used_bytes`, `touch` and
    `dead_generation` never block, and may be called from the event loop. All other methods use the
    disk and run in workers, also at the same time.
    """

    def __init__(self, disk: Disk, path: PurePath) -> None:
        """Reads the journal at `path`, or makes one. Raises the errors of `Journal.open`."""
        self.shares = Shares()
        self._writing = threading.Lock()
        """Held while the journal is written."""
        self._state = threading.Lock()
        """Held while memory is changed, but never during I/O."""
        self._tasks: dict[TaskId, StoredTask] = {}
        self._users: dict[TaskId, tuple[int, int]] = {}
        """The publishers of removed tasks, and the generations of these; see `user_of`."""
        self._dead_generations: dict[TaskId, int] = {}
        self.dead_sum = 0
        """The sum of the highest deleted generations. It changes with each deletion."""
        self._used_since_saved: dict[TaskId, None] = {}
        """The tasks used since `save_uses`, in the order of their first use."""
        self._unwritten: dict[bytes, bytes | None] = {}
        """Changes in memory that the journal could not take yet."""
        self.is_whole = False
        """Whether the journal has each task on the disk. A new journal does not know
        what is there, until `rebuild`."""
        self._undecoded: dict[TaskId, bytes] = {}
        """Used while the journal is read, so that each entry is decoded once, however often it was
        written."""
        self.path = path
        """The file of the journal."""
        self._journal = Journal.open(disk, path, self._load, reserve=True)
        self._decode_all()
        self.used_bytes = sum(task.disk_bytes for task in self._tasks.values())
        """What all tasks take on the disk."""
        for task in self._tasks.values():
            self.shares.count(task, 1)
        wanting = (task.task_id for task in self._tasks.values() if task.copies > 1)
        self._replicated = dict.fromkeys(wanting)
        """The tasks that should have more than one copy."""
        self._earlier = {
            task.earlier_of: task for task in self._tasks.values() if task.earlier_of is not None
        }
        self._partial = {task.task_id: None for task in self._tasks.values() if not task.complete}

    def _load(self, key: bytes, value: bytes | None) -> None:
        kind, name = key[:1], key[1:]
        if kind == _TASK:
            if value is None:
                self._undecoded.pop(TaskId(name), None)
            else:
                self._undecoded[TaskId(name)] = value
        elif kind == _TOMBSTONE and value is not None:
            self._remember(TaskId(name), _decode_deletion(value).generation)
        elif kind == _TOMBSTONE:
            self._forget(TaskId(name))
        elif kind == _USER and value is not None:
            self._users[TaskId(name)] = _decode_user(value)
        elif kind == _USER:
            self._users.pop(TaskId(name), None)
        elif kind == _WHOLE:
            self.is_whole = True

    def _decode_all(self) -> None:
        publishers: dict[bytes, bytes] = {}
        for task_id in tuple(self._undecoded):
            task = self._tasks[task_id] = _decode_task(self._undecoded.pop(task_id))
            # Few publishers sign most tasks, so each key is kept only once.
            key = publishers.setdefault(task.key, task.key)
            msgspec.structs.force_setattr(task, "key", key)

    def rebuild(self, found: Collection[StoredTask]) -> None:
        """Takes in the tasks that were found on the disk. The journal `is_whole` from now on, or
        after a crash before it could be written the next start does the same again."""
        with self._writing:
            # A crash leaves a first part of these.
            self._write_or_keep({**_encoded(found), _WHOLE: b""})
            for task in found:
                self._swap(task.task_id, task)
            self.is_whole = True

    def sync_together(self, sync: Callable[[PurePath], None]) -> None:
        """Makes the journal durable by `sync(path)`, which syncs other files too."""
        with self._writing:
            written = self._journal.write_position
        try:
            sync(self.path)
        except BaseException:
            with self._writing:
                self._journal.record_sync_failure()
            raise
        with self._writing:
            self._journal.record_external_sync(written)

    def close(self) -> None:
        """Makes all durable and releases the journal."""
        try:
            self.save_uses()
        finally:
            with self._writing:
                self._journal.close()

    # Tasks

    def find(self, task_id: TaskId) -> StoredTask | None:
        """The task if it is here, complete or not, published or not."""
        return self._tasks.get(task_id)

    def require(self, task_id: TaskId) -> StoredTask:
        """The same. Raises `TaskNotFound`."""
        found = self._tasks.get(task_id)
        if found is None:
            raise TaskNotFound(f"entry {task_id.hex()} is not cached on this node")
        return found

    def user_of(self, task_id: TaskId, generation: int) -> int | None:
        """The user who published this generation of the task on this machine, also if this node has
        dropped its copy since. See `StoredTask.user`."""
        task = self._tasks.get(task_id)
        if task is not None and task.generation == generation and task.user is not None:
            return task.user
        user, of_generation = self._users.get(task_id, (None, 0))
        return user if of_generation == generation else None

    def tasks(self, *, unpublished: bool = False) -> list[StoredTask]:
        """All published tasks. With `unpublished` also those without a record yet."""
        tasks = list(self._tasks.values())
        return [task for task in tasks if unpublished or task.published]

    def replicated(self) -> list[StoredTask]:
        """The published tasks that should have more than one copy."""
        with self._state:
            tasks = [self._tasks[task_id] for task_id in self._replicated]
        return [task for task in tasks if task.published]

    def earlier(self) -> dict[TaskId, StoredTask]:
        """The replaced content that is still here (`Store.set_aside`), by the id of its task."""
        with self._state:
            return dict(self._earlier)

    def named(self, task_id: TaskId, manifest_name: bytes) -> StoredTask | None:
        """The task with this manifest, also if it was replaced and is still here."""
        with self._state:
            stored, earlier = self._tasks.get(task_id), self._earlier.get(task_id)
        if stored is not None and stored.manifest_name == manifest_name:
            return stored
        is_named = earlier is not None and earlier.earlier_name == manifest_name
        return earlier if is_named else None

    def partial(self) -> list[StoredTask]:
        """The tasks that lack pieces."""
        with self._state:
            return [self._tasks[task_id] for task_id in self._partial]

    def touch(self, task_id: TaskId, now: float) -> None:
        """Notes that the task was used at `now` (seconds since 1970). `save_uses` writes it."""
        with self._state:
            old = self._tasks.get(task_id)
            if old is None or now <= old.last_use:
                return
            self._tasks[task_id] = replace(old, last_use=now)
            self._used_since_saved[task_id] = None

    def save_uses(self) -> None:
        """Writes the noted uses, without a sync: a lost use does no harm."""
        with self._state:
            used = [self._tasks[task] for task in self._used_since_saved if task in self._tasks]
            self._used_since_saved.clear()
        with self._writing:
            present = [task for task in used if self._tasks.get(task.task_id) is task]
            self._write_or_keep(_encoded(present), sync=False)

    def mark_published(self, *task_ids: TaskId) -> None:
        """Notes that the records of these tasks were written to the replicas. Tasks that are gone
        are ignored. Not synced: after a power loss the next start asks the replicas."""
        self.update_all(task_ids, lambda task: replace(task, published=True), sync=False)

    def pin(self, task_id: TaskId) -> None:
        """Protects the task from eviction."""
        self.update(task_id, lambda task: replace(task, pinned=True))

    def unpin(self, task_id: TaskId) -> None:
        """Ends `pin`."""
        self.update(task_id, lambda task: replace(task, pinned=False))

    def keep_for(self, invite: bytes | None, task_ids: Iterable[TaskId]) -> None:
        """Notes that these copies take the share of a peer (`StoredTask.invite`). None: users of
        this node want them."""
        self.update_all(task_ids, lambda task: replace(task, invite=invite), sync=False)

    def renew(self, signed: SignedManifest) -> None:
        """Adopt the expiry time and the number of copies of `signed`, if it is the same manifest.

        Neither is ever lowered, because `signed` may come from an outdated record.
        """

        def taken(task: StoredTask) -> StoredTask:
            is_same = task.manifest_name == signed.hash
            is_lower = any(map(lt, signed.manifest.retention, task.signed.manifest.retention))
            return renewed(task, signed) if is_same and not is_lower else task

        self.update(signed.task_id, taken)

    # Changes that only the store makes, since it changes the content too.

    def put(self, tasks: Collection[StoredTask], sync: bool = True) -> None:
        """Adds or replaces tasks with one sync. Durable on return. Raises `NoSpace`, `OSError`."""
        with self._writing:
            self._write(_encoded(tasks), sync=sync)
            for task in tasks:
                self._swap(task.task_id, task)

    def update(
        self, task_id: TaskId, change: Callable[[StoredTask], StoredTask], sync: bool = True
    ) -> StoredTask:
        """Replaces a task by the result of `change`. Raises `TaskNotFound`, `NoSpace`,
        `OSError`."""
        with self._writing:
            before = self.require(task_id)
            after = change(before)
            if after != before:
                self._write(_encoded([after]), sync=sync)
                self._swap(task_id, after)
            return self.require(task_id)

    def update_all(
        self,
        task_ids: Iterable[TaskId],
        change: Callable[[StoredTask], StoredTask],
        sync: bool = True,
    ) -> None:
        """Changes all of these tasks that still exist, with one sync. Without `sync`, disk errors
        are ignored and the write is repeated later. Raises `NoSpace`, `OSError`."""
        with self._writing:
            found = [task for task_id in task_ids if (task := self.find(task_id)) is not None]
            changed = [new for old in found if (new := change(old)) != old]
            (self._write if sync else self._write_or_keep)(_encoded(changed), sync=sync)
            for task in changed:
                self._swap(task.task_id, task)

    def move(self, task_id: TaskId, task: StoredTask, *, sync: bool = True) -> None:
        """Replaces a task by `task`, which has another id. Raises `NoSpace`, `OSError`."""
        with self._writing:
            self._write({**_encoded([task]), _TASK + task_id: None}, sync=sync)
            self._swap(task.task_id, task)
            self._swap(task_id, None)

    def drop(self, task_id: TaskId) -> StoredTask | None:
        """Removes a task, durably if the disk has room. Returns its last snapshot."""
        with self._writing:
            dropped = self.find(task_id)
            changes: dict[bytes, bytes | None] = {_TASK + task_id: None}
            if dropped is not None and (user := self._user_to_keep(dropped)) is not None:
                self._users[task_id] = user, dropped.generation
                changes[_USER + task_id] = _encode(self._users[task_id])
            self._write_or_keep(changes)
            self._swap(task_id, None)
            return dropped

    def _user_to_keep(self, dropped: StoredTask) -> int | None:
        """The user who may still delete the task in the whole cluster. None for a task that
        expires, since nobody has to delete that."""
        is_dead = dropped.generation <= self.dead_generation(dropped.task_id)
        if is_dead or not dropped.published or dropped.expires_at is not None:
            return None
        return dropped.user

    def put_back(self, task: StoredTask) -> None:
        """Undoes `drop`, since the content could not be removed."""
        with self._writing:
            self._write_or_keep(_encoded([task]))
            self._swap(task.task_id, task)

    def catch_up(self) -> None:
        """Tries again to write what the disk could not take."""
        if self._unwritten:
            with self._writing:
                self._write_or_keep({})

    def _write(self, changes: Mapping[bytes, bytes | None], *, sync: bool = True) -> None:
        """Writes earlier changes that were kept back, and `changes`. Raises `NoSpace`,
        `OSError`."""
        self._journal.write({**self._unwritten, **changes}.items(), sync or bool(self._unwritten))
        self._unwritten.clear()

    def _write_or_keep(self, changes: Mapping[bytes, bytes | None], *, sync: bool = True) -> None:
        """The same, but keeps the changes for later if the disk cannot take them now."""
        try:
            self._write(changes, sync=sync)
        except (NoSpace, OSError):
            self._unwritten |= changes

    def _swap(self, task_id: TaskId, task: StoredTask | None) -> None:
        with self._state:
            old = self._tasks.get(task_id)
            if old is not None:
                self.used_bytes -= old.disk_bytes
                self.shares.count(old, -1)
            self._replicated.pop(task_id, None)
            self._partial.pop(task_id, None)
            if old is not None and old.earlier_of is not None:
                self._earlier.pop(old.earlier_of, None)
            if task is None:
                self._tasks.pop(task_id, None)
                return
            if old is not None and old.last_use > task.last_use:
                task = replace(task, last_use=old.last_use)
            # In one step, since readers do not wait for the lock.
            self._tasks[task_id] = task
            self.used_bytes += task.disk_bytes
            self.shares.count(task, 1)
            if task.copies > 1:
                self._replicated[task_id] = None
            if not self._tasks[task_id].complete:
                self._partial[task_id] = None
            if task.earlier_of is not None:
                self._earlier[task.earlier_of] = self._tasks[task_id]

    # Deletions

    def remember_deletion(self, tombstone: SignedTombstone) -> None:
        """Remembers a deletion, unless a later one is known. Durable if the disk has room."""
        task_id, deletion = tombstone.task_id, Deletion.of(tombstone)
        with self._writing:
            if self.dead_generation(task_id) > deletion.generation:
                return
            changes: dict[bytes, bytes | None] = {_TOMBSTONE + task_id: _encode(deletion)}
            if self._users.pop(task_id, None) is not None:
                changes[_USER + task_id] = None
            self._write_or_keep(changes)
            self._remember(task_id, deletion.generation)

    def _remember(self, task_id: TaskId, generation: int) -> None:
        self.dead_sum += generation - self._dead_generations.get(task_id, 0)
        self._dead_generations[task_id] = generation

    def _forget(self, task_id: TaskId) -> None:
        self.dead_sum -= self._dead_generations.pop(task_id, 0)

    def dead_generation(self, task_id: TaskId) -> int:
        """The highest generation that was deleted, as far as is known; 0 if there is none."""
        return self._dead_generations.get(task_id, 0)

    def dead_generations(self) -> dict[TaskId, int]:
        """The same for all tasks that were deleted."""
        return dict(self._dead_generations)

    def tombstone(self, task_id: TaskId, cluster_id: bytes) -> SignedTombstone | None:
        """The proof of the last deletion of a task, unless it was compacted."""
        with self._writing:
            deletion = self._deletion(task_id)
        return None if deletion is None else deletion.tombstone(cluster_id)

    def compact_tombstones(self, before: float) -> int:
        """Removes the proofs of deletions made `before` (seconds since 1970), and keeps their
        generations. Returns their number."""
        with self._writing:
            changes: dict[bytes, bytes | None] = {}
            for task_id in self.dead_generations():
                found = self._deletion(task_id)
                if found is not None and found.proof is not None and found.deleted_at < before:
                    changes[_TOMBSTONE + task_id] = _encode(replace(found, proof=None))
            self._write(changes)
            return len(changes)

    def forget_tombstones_outside(self, cluster_id: bytes) -> None:
        """Forgets the deletions in other clusters: this node has changed its cluster. To be called
        before the records run."""
        with self._writing:
            outside = []
            for task_id in self.dead_generations():
                deletion = self._deletion(task_id)
                if deletion is not None and not deletion.is_in(cluster_id):
                    outside.append(task_id)
            if outside:
                self._write_or_keep({_TOMBSTONE + task_id: None for task_id in outside})
            for task_id in outside:
                self._forget(task_id)

    def _deletion(self, task_id: TaskId) -> Deletion | None:
        key = _TOMBSTONE + task_id
        value = self._unwritten[key] if key in self._unwritten else self._journal.get(key)
        return None if value is None else _decode_deletion(value)
