"""Opens a store, whatever the last run left behind: a crash, a power loss, a damaged catalogue.

```
format.json   format version, default quota
index         the journal of the catalogue
content/      see `content`
```
Nothing that a user or a remote chose is part of a path.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection
from contextlib import closing, suppress
from pathlib import PurePath

import msgspec
from msgspec.structs import replace

from gossipcache.errors import GossipcacheError, IntegrityError, UnsupportedVersion
from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import TaskId
from gossipcache.protocol.codec import decode
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.protocol.signing import Signed
from gossipcache.system.filesystem import Disk, write_file_atomically
from gossipcache.system.journal import MAX_READ_ATTEMPTS
from gossipcache.transfer.store.blobs import SealedManifest, padded
from gossipcache.transfer.store.index import (
    EARLIER,
    LinkStamp,
    Place,
    StoredTask,
    coming_for,
    new_task,
)
from gossipcache.transfer.store.scrub import bad_pieces, matching_tree
from gossipcache.transfer.store.store import Store, may_be_linked, settled

FORMAT_VERSION = 1
_DEFAULT_QUOTA_SHARE = 0.8
_MAX_FORMAT_BYTES = 4096


class StoreFormat(msgspec.Struct, frozen=True):
    """`format.json`. Fields of newer versions are not read."""

    format: int
    default_quota_bytes: int = 0
    """0 in a file that a user has written anew. The quota is then the size of the content and a
    part of the free space."""


def open_store(
    disk: Disk,
    root: PurePath,
    wall_time: Callable[[], float],
    config: StoreConfig,
) -> Store:
    """Opens the store in `root`, or makes one. Cleans up after an interrupted run, and keeps all
    written pieces.

    Raises `UnsupportedVersion` for a store of another format, which stays untouched.
    """
    found = _format(disk, root)
    disk.make_dirs(root / "content")

    def opened() -> Store:
        return Store(disk, root, wall_time, config)

    try:
        store = opened()
    except IntegrityError:
        store = opened()  # The journal has set the damaged file aside.
    if not store.is_whole:
        store.rebuild(_found_tasks(disk, store, wall_time()).values())
    _sweep(store)
    default_bytes = found.default_quota_bytes or store.used_bytes + _spare_bytes(disk, root)
    given_bytes = config.quota_bytes
    store.quota_bytes = default_bytes if given_bytes is None else given_bytes
    _find_links(store)
    for task in store.tasks(unpublished=True):
        if not task.settled:
            _settle(store, task)
    return store


def _format(disk: Disk, root: PurePath) -> StoreFormat:
    path = root / "format.json"
    if disk.stat(path) is None:
        disk.make_dirs(root)
        made = StoreFormat(FORMAT_VERSION, _spare_bytes(disk, root))
        write_file_atomically(disk, path, msgspec.json.encode(made))
        disk.sync_dir(root.parent)
        return made
    try:
        with closing(disk.open(path, "read")) as file:
            found = msgspec.json.decode(file.read_at(0, _MAX_FORMAT_BYTES), type=StoreFormat)
    except msgspec.DecodeError as error:
        raise IntegrityError(
            f"{path} is corrupt: {error}",
            f'replace its content with {{"format": {FORMAT_VERSION}}}, or move the store aside',
        ) from error
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return StoreFormat(FORMAT_VERSION)  # a failing disk; the journal has a version too
    if found.format != FORMAT_VERSION:
        raise UnsupportedVersion(
            f"cannot open the store {root}: it has format {found.format}, "
            f"but this version supports only format {FORMAT_VERSION}"
        )
    return found


def _spare_bytes(disk: Disk, root: PurePath) -> int:
    """The part of the free disk space that a store may take."""
    return int(disk.free_bytes(root) * _DEFAULT_QUOTA_SHARE)


# A damaged catalogue is rebuilt from the manifests beside the content. All its tasks are then
# suspect until they are verified.


def _found_tasks(disk: Disk, store: Store, now: float) -> dict[TaskId, StoredTask]:
    """The tasks that the catalogue lacks. If a task is in several files, the latest counts."""
    found: dict[TaskId, StoredTask] = {}
    for number in sorted(store.files.numbers(), reverse=True):
        with suppress(IntegrityError):
            for sealed in _sealed(store, number):
                task = _rebuilt(sealed, number, now)
                if store.find(task.task_id) is None and not _is_hole(store, task):
                    stamp = store.files.stamp(task)
                    disk_bytes = padded(task.size)
                    if stamp is not None and not task.packed:
                        # Only the user makes links that can be written to (`import --link`).
                        is_users = stamp.links > 1 and stamp.mode & 0o200
                        disk_bytes = 0 if is_users else stamp.allocated_bytes
                    found.setdefault(task.task_id, replace(task, disk_bytes=disk_bytes))
    return found


def _sealed(store: Store, number: int) -> Collection[SealedManifest]:
    """The manifests beside a file. A file without them is removed, so a failing disk is asked
    several times."""
    for _ in range(MAX_READ_ATTEMPTS - 1):
        with suppress(IntegrityError):
            return store.files.sealed(number)
    return store.files.sealed(number)


def _rebuilt(sealed: SealedManifest, number: int, now: float) -> StoredTask:
    manifest = decode(sealed.payload, Manifest)
    signed = Signed(sealed.payload, sealed.key, sealed.signature)
    place, comes_for = Place(number, sealed.start), coming_for(manifest)
    return replace(
        new_task(SignedManifest(signed, manifest), place, now),
        marked=b"",
        suspect=True,
        # Replaced content then counts as an import that was interrupted.
        published=comes_for is None and not manifest.cid.startswith(EARLIER),
        coming_for=comes_for,
        verified_at=0,
    )


def _is_hole(store: Store, task: StoredTask) -> bool:
    """Whether the task was removed from its pack."""
    if not task.packed:
        return False
    try:
        with closing(store.files.open(task, "read")) as file:
            data = file.read_at(0, task.size)
    except OSError:
        return False
    return not any(data) and matching_tree(task.signed.manifest, data) is None


def _sweep(store: Store) -> None:
    """Removes what only one of catalogue and disk knows, and the second name of content whose move
    to another name was cut off by a crash."""
    places: dict[Place, StoredTask] = {}
    for task in sorted(store.tasks(unpublished=True), key=lambda task: not task.published):
        if task.size and places.setdefault(task.place, task) is not task:
            store.drop(task.task_id)
    for task in store.tasks(unpublished=True):
        if store.dead_generation(task.task_id) >= task.generation:
            store.drop(task.task_id)
    for task in store.files.take_over(store.tasks(unpublished=True)):
        store.drop(task.task_id)


def _find_links(store: Store) -> None:
    """Notes which tasks are linked, where a power loss or a damaged catalogue has hidden this."""
    for task in store.tasks(unpublished=True):
        if task.packed or task.linked is not None or (task.complete and task.settled):
            continue
        stamp = store.files.stamp(task)
        if stamp is not None and may_be_linked(stamp):
            _note_link(store, task.task_id, LinkStamp.of(stamp))


def _note_link(store: Store, task_id: TaskId, linked: LinkStamp) -> None:
    store.update_all([task_id], lambda now: replace(now, linked=linked), sync=False)


def _settle(store: Store, task: StoredTask) -> None:
    """Handles a task that the last run did not settle. Its pieces are kept if their digests are
    right."""
    bad = _lost_pieces(store, task)
    try:
        store.sync_together(lambda index: store.files.sync([task.place.file], index))
    except (GossipcacheError, OSError):
        if not bad:
            store.unsettled.append(task.task_id)
            return
        bad = range(task.piece_count)

    def checked(now: StoredTask) -> StoredTask:
        if bad and not now.settled:
            return replace(now, written=False, marked=now.have.without_pieces(bad).to_bytes())
        return settled(now)

    store.update_all([task.task_id], checked, sync=False)


def _lost_pieces(store: Store, task: StoredTask) -> Collection[int]:
    waiting = task.durable.missing()
    try:
        tree = store.tree(task.signed)
        with closing(store.open_data(task.signed)) as file:
            return bad_pieces(file, task.signed.manifest, tree, waiting)
    except (GossipcacheError, OSError):
        return waiting
