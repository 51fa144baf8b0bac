"""The local store: the tasks of this node with their content.

The catalogue never claims anything that a crash could undo. When a task is replaced, the new
content becomes durable first, and then the catalogue. Of a new task both become durable at the same
moment. Until then the catalogue says that the content is only `written`, and after a crash the
next start verifies the content (`recovery`). The start removes what the catalogue does not name.

A download goes through these steps: `begin`, `mark` for pieces that should survive a power loss,
`accept`, `settle`. After `accept` the task is complete for all programs on this machine, and
survives the death of the node. After `settle` it also survives a power loss.

A user can change a file that is linked to the store. The file is trusted as long as its inode, size
and times are the same as at the last verification. Otherwise the task is *suspect*: none of its
pieces counts until `verify` has read it again.
"""

from __future__ import annotations

import errno
import logging
import threading
from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import PurePath
from typing import Literal

from msgspec.structs import replace

from gossipcache.errors import Conflict, IntegrityError, NoSpace, TaskNotFound
from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import TaskId
from gossipcache.model.units import format_count, parse_size_or_percentage
from gossipcache.protocol.bitmap import PieceSet
from gossipcache.protocol.manifest import SignedManifest, SignedTombstone
from gossipcache.system.filesystem import Disk, DiskFile, FileStat
from gossipcache.transfer.files.chunks import ByteProgressCallback, ignore_progress
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.blobs import (
    Budget,
    ContentFiles,
    OpenPacks,
    Packing,
    SealedManifest,
    Staging,
)
from gossipcache.transfer.store.index import (
    Catalogue,
    LinkStamp,
    Place,
    StoredTask,
    new_task,
    renewed,
)
from gossipcache.transfer.store.scrub import (
    bad_pieces,
    check_is_damage,
    check_whole,
    matching_tree,
    tree_of,
)

_VERIFY = "run 'gossipcache verify'"
# The audit log, because other loggers collapse repeated events into one line.
_audit_log = logging.getLogger("gossipcache.audit")

RemovalReason = Literal[
    "deleted", "expired", "superseded", "publisher_quota", "unpublished", "incomplete", "spare"
]
"""Why content leaves the store.

deleted          A user deleted the task, or this copy.
expired          The schedulers confirmed that its TTL has passed.
superseded       A user published other content under its name.
publisher_quota  A peer stored more here than its share (`Shares`), and the space is needed.
unpublished      Its import failed, so no record names it.
incomplete       It lacks pieces, or they do not match the digest.
spare            Another copy is known to remain. Only this reason is not logged.
"""


class Store(Catalogue):
    """The catalogue of the tasks, and their content. `recovery.open_store` makes one.

    `using` never blocks either. Most methods raise `TaskNotFound` if the task is not there.

    A task id can get other content at any moment. Content is therefore read by manifest, never by
    task id, and the methods that read raise `TaskNotFound` if the task has other content.
    """

    def __init__(
        self,
        disk: Disk,
        root: PurePath,
        wall_time: Callable[[], float],
        config: StoreConfig,
    ) -> None:
        super().__init__(disk, root / "index")
        self._disk = disk
        self._wall_time = wall_time
        self._config = config
        self._min_free = parse_size_or_percentage(config.min_free)
        self._changing = threading.RLock()
        """Held while a task gets another file or other content."""
        self._copying = threading.Lock()
        """Held while a task is copied to a file of its own."""
        self._renamed: list[TaskId] = []
        """Tasks whose manifest beside the content has an earlier name; see `take_place`."""
        self.unsettled: list[TaskId] = []
        """Complete tasks that the disk did not make durable when the store was opened; see
        `write_again`."""
        self.files = ContentFiles(disk, root / "content")
        self.budget = Budget(disk, root, 0, lambda: self.used_bytes, self._promised_bytes)

    def close(self) -> None:
        """Writes what is only noted in memory, and closes the catalogue."""
        self._tidy_files()
        super().close()

    def tidy(self) -> None:
        """Frees the room of removed tasks, and saves new names and the last uses. Call it from time
        to time."""
        self._tidy_files()
        self.save_uses()

    def _tidy_files(self) -> None:
        self.files.tidy()
        with self._changing:
            renamed, self._renamed = self._renamed, []
            for task_id in renamed:
                try:
                    task = self.require(task_id)
                    self.files.reseal(task.place, task.signed, self.tree(task.signed))
                except (NoSpace, OSError):
                    self._renamed.append(task_id)  # The next call tries it again.
                except (IntegrityError, TaskNotFound):
                    pass  # It is repaired, or gone.

    def using(self, task_id: TaskId) -> AbstractContextManager[None]:
        """See `ContentFiles.using`."""
        return self.files.using(task_id)

    # Reading

    def data_path(self, task_id: TaskId) -> PurePath:
        """The file with the content of a task, or the pack that contains it (`packed`)."""
        return self.files.path(self.require(task_id).place.file)

    def _require_content(self, signed: SignedManifest) -> StoredTask:
        task = self.require(signed.task_id)
        if not same_pieces(task.signed, signed):
            raise TaskNotFound(
                f"cannot read {signed.manifest.cid!r}: it has just been replaced", "try again"
            )
        return task

    def tree(self, signed: SignedManifest) -> DigestTree:
        """Return the digest tree of a manifest. Raises `IntegrityError` if it is corrupt."""
        task_id = signed.task_id
        with self._changing:
            task = self._require_content(signed)
            manifest = task.signed.manifest
            tree: DigestTree | None
            if task.packed:
                try:
                    with closing(self.files.open(task, "read")) as file:
                        tree = matching_tree(manifest, file.read_at(0, task.size))
                except OSError as error:
                    raise IntegrityError(f"cannot read entry {task_id.hex()}", _VERIFY) from error
            else:
                sealed = self.files.sealed(task.place.file)
                tree = DigestTree(b"".join(one.digests for one in sealed))
        if tree is None or tree.root != manifest.root:
            raise IntegrityError(f"the piece digests of {task_id.hex()} are corrupt", _VERIFY)
        return tree

    def open_data(self, signed: SignedManifest) -> DiskFile:
        """Open the content that `signed` describes. A partial copy is opened for writing.

        The file keeps this content until the caller closes it, even if the task is replaced or
        removed in the meantime.

        Raises `IntegrityError` if the content is suspect: the file is gone, has another length, or
        is linked and was changed from outside. `verify` then finds the pieces that are still good.
        """
        task_id = signed.task_id
        with self._changing:
            task = self._require_content(signed)
            if not task.suspect and not _is_as_left(task, self.files.stamp(task)):
                task = self.update(task_id, _distrusted)
            if task.suspect:
                raise IntegrityError(
                    f"entry {task_id.hex()} was modified by another program", _VERIFY
                )
            is_writable = not (task.complete or task.packed or task.linked)
            return self.files.open(task, "write" if is_writable else "read")

    def open_complete(self, signed: SignedManifest) -> DiskFile:
        """Open a complete copy like `open_data`. Raises `TaskNotFound` if pieces are missing."""
        with self._changing:
            task = self._require_content(signed)
            if not (task.complete or task.suspect):
                raise TaskNotFound(f"cannot read {signed.manifest.cid!r}: the copy is incomplete")
            return self.open_data(signed)

    def open_packs(self) -> OpenPacks:
        """For `read_whole`. Close it afterwards."""
        return OpenPacks(self._disk, self.files)

    def read_whole(self, signed: SignedManifest, packs: OpenPacks) -> bytes:
        """Read small content without verifying it. Raises the errors of `open_complete`."""
        task = self._require_content(signed)
        if task.packed and task.complete:
            with suppress(FileNotFoundError):
                data = packs.read(task)
                # A range is punched out only after its entry is gone, and is never reused.
                if self.require(task.task_id).place == task.place:
                    return data
        with closing(self.open_complete(signed)) as file:
            return file.read_at(0, task.size)

    # Complete content

    def stage(self) -> Staging:
        """A new file for content. Call `discard` on it in any case."""
        return Staging(self._disk, self.files, self.budget)

    def adopt(
        self,
        staging: Staging,
        signed: SignedManifest,
        tree: DigestTree,
        *,
        pinned: bool = False,
        published: bool = False,
        linked: LinkStamp | None = None,
        user: int | None = None,
        coming_for: TaskId | None = None,
    ) -> None:
        """Makes the content in `staging` a complete task, durable on return.

        The same content can be adopted again under another manifest. `linked` is the stamp that
        ingest returned for a hard-linked file. `published`: the record of the task names this
        content, so it replaces other content of an earlier generation. For `user` and `coming_for`
        see `StoredTask`.

        Raises `Conflict` for other content that stays, `TaskNotFound` if this generation was
        deleted, and `IntegrityError` if manifest and content do not fit.
        """
        if staging.is_adopted:
            self._adopt_again(signed, tree, published=published)
            return
        stamp = self._disk.stat(staging.data)
        if stamp is None or stamp.size != signed.manifest.size or tree.root != signed.manifest.root:
            raise IntegrityError("the manifest does not match the staged content")
        task = replace(
            new_task(signed, Place(staging.number), self._wall_time()),
            finished=True,
            digest_checked=True,
            pinned=pinned,
            published=published,
            disk_bytes=0 if linked else stamp.allocated_bytes,
            linked=linked,
            user=user,
            coming_for=coming_for,
        )
        self._install(staging, signed, tree, task, keep_complete=not published)

    def _adopt_again(self, signed: SignedManifest, tree: DigestTree, *, published: bool) -> None:
        with self._changing:
            self._check_generation(signed, keep_complete=True)
            task = self.find(signed.task_id)
            if task is None or not task.complete or not same_pieces(task.signed, signed):
                raise TaskNotFound(f"entry {signed.task_id.hex()} was removed during its import")
            self._take_manifest(task, signed, tree)
            self.update(
                signed.task_id,
                lambda task: replace(task, published=task.published or published),
            )

    def _install(
        self,
        staging: Staging,
        signed: SignedManifest,
        tree: DigestTree,
        task: StoredTask,
        *,
        keep_complete: bool,
    ) -> None:
        """Makes a new file the task's only one. An old file stays until the catalogue names the
        new one, so a crash loses nothing."""
        self.files.seal(staging.number, [SealedManifest.of(task, tree, None)])
        with self._changing:
            self._check_generation(signed, keep_complete=keep_complete)
            is_new = self.find(task.task_id) is None
            if is_new:
                self._put_new([task])
                staging.adopted()
        if is_new:
            if task.finished:
                self._sync_new([task])
            return  # A download makes its file durable with the first pieces (`_sync`).
        self.files.sync([staging.number])
        with self._changing:
            self._check_generation(signed, keep_complete=keep_complete)
            old = self.find(task.task_id)
            if old is not None and task.finished and same_pieces(old.signed, signed):
                user = old.user if old.published else task.user
                task = replace(task, pinned=task.pinned or old.pinned, user=user)
            self.put([task])
            staging.adopted()
        if old is not None:
            self._free_content(old, "spare" if same_pieces(old.signed, signed) else "superseded")

    def _put_new(self, tasks: Iterable[StoredTask]) -> None:
        """Adds tasks that are not durable yet. Call `_sync_new` next, without the lock."""
        written = [
            replace(task, finished=False, written=task.finished, marked=b"") for task in tasks
        ]
        self.put(written, sync=False)

    def _sync_new(self, tasks: Collection[StoredTask]) -> None:
        """Makes new tasks durable, or removes them. Waits once for content and catalogue."""
        places = {task.task_id: task.place for task in tasks}
        try:
            numbers = dict.fromkeys(place.file for place in places.values())
            with ExitStack() as stack:  # Otherwise a removal would take the files away.
                for task_id in places:
                    stack.enter_context(self.using(task_id))
                self.sync_together(lambda index: self.files.sync(numbers, index))
        except BaseException:
            with self._changing:
                for task_id, place in places.items():
                    now = self.find(task_id)
                    if now is not None and now.place == place:
                        self.drop(task_id)
                        self._free_content(now, "spare" if now.published else "unpublished")
            raise
        # Not synced: without this, the next start verifies the content.
        self.update_all(
            places,
            lambda now: settled(now) if now.place == places[now.task_id] else now,
            sync=False,
        )

    def _check_generation(self, signed: SignedManifest, *, keep_complete: bool) -> None:
        generation = signed.manifest.generation
        if self.dead_generation(signed.task_id) >= generation:
            raise TaskNotFound(f"generation {generation} of this entry was deleted")
        task = self.find(signed.task_id)
        if task is None or same_pieces(task.signed, signed):
            return
        complete_stays = keep_complete or task.generation == generation
        if task.generation > generation or (task.complete and complete_stays):
            raise Conflict(
                f"this node has different content for the entry (generation {task.generation})",
                "delete it first, or use a different name or tag",
            )

    def _take_manifest(self, task: StoredTask, signed: SignedManifest, tree: DigestTree) -> None:
        """Gives a task with the same pieces a later manifest, and repairs its manifest file. If an
        import could not publish its own manifest, it takes the one in the record, however old."""
        # The generations of different clusters come from different clocks.
        is_same_cluster = task.signed.manifest.cluster_id == signed.manifest.cluster_id
        is_older = (
            task.published and is_same_cluster and task.generation > signed.manifest.generation
        )
        is_same = task.manifest_name == signed.hash
        if is_older or (is_same and task.signed.manifest.retention > signed.manifest.retention):
            signed = task.signed
        self.files.reseal(task.place, signed, tree)
        accepted = _same_whole(task.signed, signed)
        self.update(
            task.task_id,
            lambda task: replace(
                _with_manifest(task, signed),
                digest_checked=task.digest_checked and accepted,
                finished=task.finished and accepted,
                written=task.written and accepted,
            ),
        )

    def rename(self, task_id: TaskId, signed: SignedManifest) -> None:
        """Gives a complete task the name in `signed`, which describes the same content. Raises
        `Conflict` if the new name is taken."""
        with self._changing:
            if self.find(signed.task_id) is not None:
                raise Conflict(f"{signed.manifest.cid!r} has different content on this node")
            self._rename(task_id, signed, published=True)

    def take_place(self, coming: StoredTask, signed: SignedManifest, user: int | None) -> None:
        """Gives new content that waited the name in `signed`, which is now the task's manifest, and
        removes the old content. Does nothing if another call has done this. `user`: see
        `StoredTask`. Raises the errors of `adopt`.

        Waits for no sync: the new content is durable, and after a power loss the start of the node
        ends the import again. The manifest beside the content gets its new name by `tidy`."""
        with self._changing:
            task = self.find(coming.task_id)
            if task is None:
                return
            _check_pieces(task, signed)
            self._check_generation(signed, keep_complete=False)
            old, named = self.find(signed.task_id), _with_manifest(task, signed)
            named = replace(named, published=True, user=user, coming_for=None)
            self.move(task.task_id, named, sync=False)
            self._renamed.append(named.task_id)
        if old is not None:
            self._free_content(old, "superseded")

    def set_aside(self, task: StoredTask, signed: SignedManifest) -> None:
        """Keeps the content of a replaced task under the name in `signed`, unpublished. Content
        that was kept there before is removed. Raises `TaskNotFound` if the task has other content
        by now."""
        with self._changing:
            self._require_named(task.task_id, task.manifest_name)
            self.remove(signed.task_id, "superseded")
            changes = {"earlier_of": task.task_id, "earlier_name": task.manifest_name}
            self._rename(task.task_id, signed, published=False, invite=None, **changes)

    def _rename(self, task_id: TaskId, signed: SignedManifest, **changes: object) -> None:
        with self._changing:
            task = self.require(task_id)
            tree = self.tree(task.signed)
            _check_pieces(task, signed)
            self.files.reseal(task.place, signed, tree)
            self.move(task_id, replace(_with_manifest(task, signed), **changes))

    def pack(self) -> Packing:
        """Collects small tasks for `adopt_all`. Call `discard` on it in any case."""
        return Packing(self._disk, self.files, self.stage, self._wall_time)

    def adopt_all(self, packing: Packing) -> list[TaskId]:
        """Makes the tasks in `packing` part of the store, durable on return, and returns their ids.
        Leaves out tasks that exist already or were deleted."""
        packs = packing.finished()
        with self._changing:
            taken = {
                task.task_id: task
                for _, tasks in packs
                for task in tasks
                if self.find(task.task_id) is None
                and self.dead_generation(task.task_id) < task.generation
            }
            if taken:
                self._put_new(taken.values())
            used = {task.place.file for task in taken.values()}
            for staging, tasks in packs:
                if staging.number in used:
                    staging.adopted()
                    self.files.note_pack(staging.number, len(tasks))
        for _, tasks in packs:
            for task in tasks:
                if task.task_id not in taken:
                    self._free_content(task, "spare")
        if taken:
            self._sync_new(taken.values())
        return list(taken)

    # Downloads

    def begin(self, signed: SignedManifest, tree: DigestTree) -> None:
        """Prepares a task for a download, or resumes it with the pieces it has.

        A task with the same pieces gets the later manifest. Other content is replaced if its
        generation is earlier, or if it is partial. Suspect content is verified first. Raises
        `Conflict`, `NoSpace`, and `TaskNotFound` if this generation was deleted.
        """
        manifest, task_id = signed.manifest, signed.task_id
        if tree.root != manifest.root or tree.piece_count != manifest.piece_count:
            raise IntegrityError("the digest tree does not match the manifest")
        with self._changing:
            self._check_generation(signed, keep_complete=False)
            task = self.find(task_id)
            is_known = task is not None and same_pieces(task.signed, signed)
            if task is not None and is_known:
                self._take_manifest(task, signed, tree)
        if not is_known:
            self._begin_anew(signed, tree)
            return
        if self.require(task_id).suspect:
            self.verify(task_id)
        with self._copying:
            task = self.require(task_id)
            if not (task.complete or self._is_writable(task)):
                self._copy(task, tree)

    def _begin_anew(self, signed: SignedManifest, tree: DigestTree) -> None:
        manifest = signed.manifest
        staging = self.stage()
        holes = tree.find_zero_pieces(manifest.piece_size)
        size = manifest.size - len(holes) * manifest.piece_size
        try:
            staging.reserve(size)
            with closing(self._disk.open(staging.data, "create")) as file:
                # To allocate the room here takes as long as a copy in some file systems, and the
                # download waits for it. So `_promised_bytes` reserves it.
                file.truncate(manifest.size)
            task = replace(
                new_task(signed, Place(staging.number), self._wall_time()),
                marked=b"",
                disk_bytes=size,
            )
            self._install(staging, signed, tree, task, keep_complete=False)
        finally:
            staging.discard()

    def _promised_bytes(self) -> int:
        """The disk space for the missing pieces of partial tasks."""
        stamps = [(task, self.files.stamp(task)) for task in self.partial()]
        return sum(
            max(0, task.disk_bytes - stamp.allocated_bytes) for task, stamp in stamps if stamp
        )

    def _is_writable(self, task: StoredTask) -> bool:
        """Whether pieces can be written into the file. Nothing is ever written into a file of the
        user, or between other tasks."""
        stamp = self.files.stamp(task)
        is_own = not task.packed and task.linked is None
        return is_own and stamp is not None and stamp.size == task.size and not may_be_linked(stamp)

    def _copy(self, task: StoredTask, tree: DigestTree) -> None:
        """Gives a partial task a new file, with all valid pieces."""
        manifest, staging = task.signed.manifest, self.stage()
        try:
            with closing(self._disk.open(staging.data, "create")) as copy:
                copy.allocate(manifest.size)
                with suppress(FileNotFoundError), closing(self.files.open(task, "read")) as file:
                    for index in task.have:
                        offset = index * manifest.piece_size
                        copy.write_at(offset, file.read_at(offset, manifest.piece_length(index)))
                have = task.have.without_pieces(bad_pieces(copy, manifest, tree, task.have))
            place = Place(staging.number)
            self.files.seal(staging.number, [SealedManifest.of(task, tree, None)])
            self.files.sync([staging.number])
            with self._changing:
                if self.require(task.task_id).place != task.place:
                    raise TaskNotFound(f"entry {task.task_id.hex()} was replaced")
                self.update(
                    task.task_id,
                    lambda now: replace(
                        now,
                        place=place,
                        marked=have.to_bytes(),
                        linked=None,
                        disk_bytes=task.size,
                    ),
                )
                staging.adopted()
        finally:
            staging.discard()
        self._free_content(task, "spare")

    def mark(
        self, task_id: TaskId, pieces: Collection[int], *, manifest_name: bytes | None = None
    ) -> None:
        """Notes that `pieces` were verified and written. Syncs the data, then the bitmap.

        With `manifest_name`, raises `TaskNotFound` if the task has been replaced in the meantime.
        """
        if not pieces:
            return
        self._require_named(task_id, manifest_name)
        self._sync(task_id)

        def marked(task: StoredTask) -> StoredTask:
            if task.complete or task.suspect or not _is_named(task, manifest_name):
                return task
            return replace(task, marked=task.durable.with_pieces(pieces).to_bytes())

        self.update(task_id, marked)

    def _sync(self, task_id: TaskId) -> None:
        """Makes the content of a download durable, with its manifest and name."""
        task = self.require(task_id)
        with closing(self.open_data(task.signed)) as file:
            file.sync()
        self.files.sync_name(self.require(task_id).place.file)

    def accept(
        self,
        task_id: TaskId,
        *,
        manifest_name: bytes | None = None,
        check_digest: bool = False,
        digest_checked: bool = False,
    ) -> None:
        """Makes a task complete whose pieces are all verified and written. This survives the death
        of the process, but not a power loss. Call `settle` or `withdraw` next.

        Verifies the digest of the whole content if the cid is this digest, or with `check_digest`.
        `digest_checked`: the caller has done so. Raises `IntegrityError` if the digest is wrong.
        """
        task = self._require_named(task_id, manifest_name)
        manifest = task.signed.manifest
        checked = task.digest_checked or digest_checked
        if not checked and (check_digest or manifest.is_content_addressed):
            with closing(self.open_data(task.signed)) as file:
                check_whole(file, manifest)
            checked = True

        def accepted(now: StoredTask) -> StoredTask:
            if now.suspect or now.manifest_name != task.manifest_name:
                return now
            written = not now.finished
            return replace(now, written=written, digest_checked=checked)

        if not self.update(task_id, accepted, sync=False).complete:
            raise IntegrityError(f"entry {task_id.hex()} changed during verification")

    def settle(self, task_id: TaskId, *, manifest_name: bytes | None = None) -> None:
        """Makes an accepted task durable. Raises `NoSpace`, `OSError`; then the task is partial
        again."""
        if self._require_named(task_id, manifest_name).settled:
            return
        try:
            self._sync(task_id)
        except (NoSpace, OSError):
            # A second sync does not report what the failed one has lost.
            self.withdraw(task_id, manifest_name=manifest_name)
            raise
        self.update(
            task_id,
            lambda now: settled(now) if _is_named(now, manifest_name) else now,
        )

    def write_again(self, task_id: TaskId) -> None:
        """Makes a task of `unsettled` durable, by a new file: what a failed sync has lost, a second
        one does not write. Raises `NoSpace`, `OSError`."""
        task = self.find(task_id)
        if task is not None and not task.settled:
            with self._copying:
                self._copy(task, self.tree(task.signed))
            is_whole = self.require(task_id).durable.complete
            (self.settle if is_whole else self.withdraw)(task_id)
        self.unsettled.remove(task_id)

    def withdraw(self, task_id: TaskId, *, manifest_name: bytes | None = None) -> None:
        """Undoes `accept` after a failed sync. Pieces that were not marked may be lost."""
        self.update(
            task_id,
            lambda now: replace(now, written=False) if _is_named(now, manifest_name) else now,
            sync=False,
        )

    def finish(
        self,
        task_id: TaskId,
        *,
        manifest_name: bytes | None = None,
        check_digest: bool = False,
    ) -> None:
        """`accept` and `settle`, for a task whose pieces were all marked. Raises `IntegrityError`
        if some were not."""
        have = self.require(task_id).have
        if not have.complete:
            raise IntegrityError(
                f"task {task_id.hex()} lacks {format_count(have.total - have.count, 'piece')}"
            )
        self.accept(task_id, manifest_name=manifest_name, check_digest=check_digest)
        self.settle(task_id, manifest_name=manifest_name)

    def _require_named(self, task_id: TaskId, manifest_name: bytes | None) -> StoredTask:
        task = self.require(task_id)
        if not _is_named(task, manifest_name):
            raise TaskNotFound(f"entry {task_id.hex()} was replaced by another generation")
        return task

    # Verifying

    def next_to_verify(self, before: float, skip: Collection[TaskId] = ()) -> TaskId | None:
        """A suspect task. If there is none, the task that was not verified for the longest time, if
        that was `before` (seconds since 1970). Leaves out the tasks in `skip`, and replaced
        content."""
        if (suspect := self.next_suspect(skip)) is not None:
            return suspect
        waiting = [
            task
            for task in self.tasks(unpublished=True)
            if task.verified_at < before and task.task_id not in skip and task.earlier_of is None
        ]
        oldest = min(waiting, key=lambda task: task.verified_at, default=None)
        return None if oldest is None else oldest.task_id

    def next_suspect(self, skip: Collection[TaskId] = ()) -> TaskId | None:
        """A suspect task. Leaves out the tasks in `skip`, and replaced content."""
        for task in self.partial():
            if task.suspect and task.task_id not in skip and task.earlier_of is None:
                return task.task_id
        return None

    def verify(
        self, task_id: TaskId, progress: ByteProgressCallback = ignore_progress
    ) -> tuple[int, ...]:
        """Hashes the pieces that are there, or all pieces of a suspect task. Returns the bad ones.

        Bad pieces are removed from the bitmap, so the task is partial until a download repairs it.
        If all pieces are good but the file has another length, the task gets a new file. Raises
        `IntegrityError` if a linked file changes during this, or if the publisher named a false
        digest.
        """
        with self.using(task_id):
            task = self.require(task_id)
            pieces = range(task.piece_count) if task.suspect else task.have
            before = self.files.stamp(task)
            bad = self._bad_pieces(task, pieces, before, progress)
            after = self.files.stamp(task)
            if task.linked is not None and not (before and after and _same_bytes(before, after)):
                raise IntegrityError(f"the linked file of entry {task_id.hex()} is being modified")
            self.update(task_id, lambda now: self._verified(now, task, bad, after))
        if not bad:
            with suppress(NoSpace, OSError):  # `begin` tries it again.
                self._finish_again(task_id)
        return bad

    def _finish_again(self, task_id: TaskId) -> None:
        """Completes a task whose pieces are all good. Raises `IntegrityError` if the digest of the
        whole is wrong, which nobody has checked before."""
        with self._copying:
            task = self.require(task_id)
            if task.complete or not task.have.complete:
                return
            stamp = self.files.stamp(task)
            if stamp is None or stamp.size != task.size:
                # Somebody has added something to the file.
                self._copy(task, self.tree(task.signed))
        self.finish(task_id)

    def _bad_pieces(
        self,
        task: StoredTask,
        pieces: Collection[int],
        stamp: FileStat | None,
        progress: ByteProgressCallback,
    ) -> tuple[int, ...]:
        if stamp is None or stamp.kind != "file":
            return tuple(pieces)
        try:
            with closing(self.files.open(task, "read")) as file:
                tree = self._restored_tree(task, file)
                return bad_pieces(file, task.signed.manifest, tree, pieces, progress)
        except (IntegrityError, OSError) as error:
            check_is_damage(error)
            return tuple(pieces)

    def _restored_tree(self, task: StoredTask, file: DiskFile) -> DigestTree:
        """The digest tree. If it was damaged, it is computed from the content. Raises
        `IntegrityError` if the content is damaged too, or not complete. `begin` then brings a new
        tree."""
        try:
            return self.tree(task.signed)
        except IntegrityError:
            tree = tree_of(file, task.signed.manifest)
            if tree.root != task.signed.manifest.root:
                raise
        self.files.reseal(task.place, task.signed, tree)
        return tree

    def _verified(
        self, now: StoredTask, seen: StoredTask, bad: Collection[int], stamp: FileStat | None
    ) -> StoredTask:
        manifest = seen.signed.manifest
        if (now.manifest_name, now.place, now.suspect) != (
            seen.manifest_name,
            seen.place,
            seen.suspect,
        ):
            return now
        sizes_fit = stamp is not None and stamp.size == manifest.size
        if now.written and not bad:
            return replace(now, verified_at=self._wall_time())
        have = (PieceSet.full(now.piece_count) if now.suspect else now.durable).without_pieces(bad)
        accepted = now.digest_checked or not manifest.is_content_addressed
        was_whole = now.finished or (now.suspect and accepted)
        finished = have.complete and sizes_fit and was_whole
        return replace(
            now,
            suspect=False,
            finished=finished,
            written=False,
            marked=None if finished else have.to_bytes(),
            found_bad=bool(bad) or (now.found_bad and not finished),
            verified_at=self._wall_time(),
            linked=LinkStamp.of(stamp) if stamp is not None and now.linked else None,
        )

    # Hard links

    def share(self, signed: SignedManifest, file: DiskFile, umask: int = 0o077) -> None:
        """Prepare `file`, from `open_complete`, for hard links outside of the store.

        The task then counts as linked. Its file is read-only, and closed to all users that `umask`
        excludes. All links share one mode, so the mode of a linked task does not change.

        Raises `TaskNotFound` if the task has another file by now, and `OSError`: EXDEV for a task
        in a pack, EPERM if the file is open to more users than `umask` allows.
        """
        with self._changing:
            task, stamp = self._require_content(signed), file.stat()
            if task.packed:
                raise OSError(errno.EXDEV, "the file is shared with other entries")
            current = self.files.stamp(task)
            if current is None or current.file_id != stamp.file_id:
                raise TaskNotFound(f"cannot link {signed.manifest.cid!r}: its file was replaced")
            mode = (0o555 if signed.manifest.executable else 0o444) & ~umask | 0o400
            if task.linked is None:
                self._disk.set_mode(self.data_path(task.task_id), mode)
                self._relink(task.task_id, LinkStamp.of(stamp))
            elif stamp.mode & 0o444 != mode & 0o444:
                raise OSError(errno.EPERM, "other users can read its links")

    def _relink(self, task_id: TaskId, linked: LinkStamp) -> None:
        # A sync would wait until the content of a new task is on the disk. After a power loss the
        # next start finds such links by the mode of the file (`recovery`).
        is_settled = self.require(task_id).settled
        self.update(task_id, lambda task: replace(task, linked=linked), sync=is_settled)

    # Removing

    @property
    def quota_bytes(self) -> int:
        """What all tasks may take on the disk."""
        return self.budget.quota_bytes

    @quota_bytes.setter
    def quota_bytes(self, quota_bytes: int) -> None:
        self.budget.quota_bytes = quota_bytes
        self.shares.resize(quota_bytes)

    def excess_bytes(self, need_bytes: int = 0) -> int:
        """By how much the quota would be exceeded with `need_bytes` more. Not positive if they
        fit."""
        return self.budget.excess_bytes(need_bytes)

    def disk_shortfall_bytes(self, need_bytes: int = 0) -> int:
        """Return how much to free so that `min_free` remains after writing `need_bytes`.

        The result is not positive if the disk has enough space. Blocks on statvfs(2).
        """
        size_bytes, fraction = self._min_free
        min_free_bytes = size_bytes or int(fraction * self._disk.total_bytes(self.files.folder))
        return need_bytes + min_free_bytes - self.budget.free_bytes()

    def evictable(
        self, now: float, need_bytes: int = 0, *, is_disk_low: bool = False
    ) -> tuple[Eviction, ...]:
        """Propose tasks to evict at `now` (seconds since 1970), so that `need_bytes` more fit.

        The caller checks with the cluster, calls `evict`, and stops when there is enough space.
        """
        return _evictions(
            self.tasks(),
            now,
            in_use=self.files.in_use(),
            idle_ttl_s=self._config.idle_ttl_s,
            needs_space=is_disk_low or self.excess_bytes(need_bytes) > 0,
            exceeds_share=lambda task: self.shares.are_exceeded(task.key, task.invite),
        )

    def evict(
        self, task_id: TaskId, reason: RemovalReason, manifest_name: bytes | None = None
    ) -> bool:
        """Removes the task, unless it is gone, pinned, in use or not durable yet, or has another
        manifest than this."""
        with self._changing:
            task = self.find(task_id)
            if task is None or task.pinned or not task.settled:
                return False
            if manifest_name not in (None, task.manifest_name):
                return False
            if task_id in self.files.in_use():
                return False
            self.remove(task_id, reason)
        return True

    def remove(self, task_id: TaskId, reason: RemovalReason) -> int:
        """Removes the task, even in use. Returns the number of bytes that this frees. Raises
        `OSError` if the disk refuses that; then the task is still there."""
        with self._changing:
            task = self.drop(task_id)
            if task is None:
                return 0
            try:
                self._free_content(task, reason, must_succeed=True)
            except OSError:
                self.put_back(task)
                raise
        return task.disk_bytes

    def _free_content(
        self, task: StoredTask, reason: RemovalReason, *, must_succeed: bool = False
    ) -> None:
        """Remove content that the catalogue no longer names, and log why.

        Every removal goes through here. If the disk refuses, `tidy` retries later; with
        `must_succeed`, this raises `OSError` instead.
        """
        if must_succeed:
            self.files.remove(task)
        else:
            self.files.remove_or_retry(task)
        if reason != "spare":
            manifest = task.signed.manifest
            fields = {
                "reason": reason,
                "cid": manifest.cid,
                "tag": manifest.tag,
                "size": manifest.size,
                "digest": manifest.digest,
            }
            _audit_log.info("remove", extra={"fields": fields})

    def remember_tombstone(self, tombstone: SignedTombstone) -> None:
        """Removes the deleted generation of a task, and remembers the deletion so that it never
        comes back. Durable on return, unless the disk refuses even that."""
        task_id = tombstone.task_id
        with self._changing:
            self.remember_deletion(tombstone)
            task = self.find(task_id)
            if task is not None and task.generation <= self.dead_generation(task_id):
                self.drop(task_id)
                self._free_content(task, "deleted")
        self.catch_up()  # There may be room now.


@dataclass(frozen=True, slots=True)
class Eviction:
    """A proposal. Only `expired` and `share` may remove the last complete copy in the cluster."""

    task_id: TaskId
    reason: Literal["expired", "idle", "spare", "quota", "share"]
    """`spare`, `share`: the copy exceeds the share of its publisher. See `_evictions`."""
    freed_bytes: int


def _evictions(
    tasks: Iterable[StoredTask],
    now: float,
    *,
    in_use: Collection[TaskId],
    idle_ttl_s: float | None,
    needs_space: bool,
    exceeds_share: Callable[[StoredTask], bool],
) -> tuple[Eviction, ...]:
    """First expired tasks, then unused ones. If the store `needs_space`, all others
    follow, the least recently used first.

    Copies that exceed the share of their publisher are proposed twice: before all others if another
    copy exists (`spare`), and at the end in any case (`share`).

    The last groups are longer than needed, since the cluster may not allow some evictions. Pinned
    tasks, tasks in use, and tasks that are not durable yet are never proposed. A suspect task may
    be an intact last copy, so it is proposed only if it has expired.
    """
    expired, idle, others, spare, share = [], [], [], [], []
    for task in sorted(tasks, key=lambda task: (task.last_use, task.task_id)):
        if task.pinned or task.task_id in in_use or not task.settled:
            continue
        if task.is_expired(now):
            expired.append(Eviction(task.task_id, "expired", task.disk_bytes))
        elif task.suspect:
            continue
        elif idle_ttl_s is not None and task.last_use + idle_ttl_s <= now:
            idle.append(Eviction(task.task_id, "idle", task.disk_bytes))
        else:
            others.append(Eviction(task.task_id, "quota", task.disk_bytes))
            if exceeds_share(task):
                spare.append(Eviction(task.task_id, "spare", task.disk_bytes))
                share.append(Eviction(task.task_id, "share", task.disk_bytes))
    return (*expired, *idle, *((*spare, *others, *share) if needs_space else ()))


def same_pieces(one: SignedManifest, other: SignedManifest) -> bool:
    """Whether two manifests describe the same content with the same pieces."""
    return (one.manifest.root, one.manifest.size, one.manifest.piece_size) == (
        other.manifest.root,
        other.manifest.size,
        other.manifest.piece_size,
    )


def settled(now: StoredTask) -> StoredTask:
    """An accepted task whose content is durable now. Others do not change."""
    return now if now.settled else replace(now, written=False, marked=None, finished=True)


def _with_manifest(task: StoredTask, signed: SignedManifest) -> StoredTask:
    return replace(
        renewed(task, signed),
        task_id=signed.task_id,
        payload=signed.signed.payload,
        key=signed.signed.key,
        signature=signed.signed.signature,
        generation=signed.manifest.generation,
    )


def _check_pieces(task: StoredTask, signed: SignedManifest) -> None:
    """Raises `Conflict` if the task cannot get the name in `signed`."""
    if not same_pieces(task.signed, signed):
        raise Conflict(f"{signed.manifest.cid!r} has different pieces on this node")


def _same_whole(one: SignedManifest, other: SignedManifest) -> bool:
    return (one.manifest.digest, one.manifest.listing_size) == (
        other.manifest.digest,
        other.manifest.listing_size,
    )


def may_be_linked(stamp: FileStat) -> bool:
    """Whether a content file can be one of the user's too. `share` makes a file read-only before
    there is a link."""
    return stamp.links > 1 or not stamp.mode & 0o200


def _is_named(task: StoredTask, manifest_name: bytes | None) -> bool:
    return manifest_name is None or task.manifest_name == manifest_name


def _is_as_left(task: StoredTask, stamp: FileStat | None) -> bool:
    if stamp is None or stamp.kind != "file" or stamp.size != task.size:
        return False
    return task.linked is None or task.linked == LinkStamp.of(stamp)


def _distrusted(task: StoredTask) -> StoredTask:
    return replace(task, suspect=True, finished=False, written=False, marked=b"")


def _same_bytes(one: FileStat, other: FileStat) -> bool:
    """Whether only the number of links can have changed."""
    return (one.inode, one.size, one.mtime_ns) == (other.inode, other.size, other.mtime_ns)
