"""The read-only files and directories that `Cache.get` returns, shared by all programs of a user.

```
TASK_ID/DIGEST-SIZE/NAME       the checkout
TASK_ID/DIGEST-SIZE/.lock      held while it is written or removed; its mtime is the last `get`
TASK_ID/DIGEST-SIZE/.mtime     the original modification times of its hard links and large files
TASK_ID/DIGEST-SIZE/.stamps    the state of its entries; see `repair`
TASK_ID/DIGEST-SIZE/.orphaned  its mtime is when we noticed that the store lacks the content
TASK_ID/DIGEST-SIZE/.members   for a folder, the task id and the digest of each of its files
```

`Cache.get` documents when a checkout expires. Clients remove their own checkouts, because a
system-wide node runs as a different user.
"""

import os
import re
import time
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from gossipcache.client.checkouts.repair import repair_checkout, verify_checkout
from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.deadline import Deadline
from gossipcache.errors import Conflict, GossipcacheError, NoSpace, normalize_error
from gossipcache.home.file_lock import FileLock
from gossipcache.model.ids import derive_task_id, is_hex_digest
from gossipcache.model.results import ClusterEntry, StoreLookup
from gossipcache.model.units import format_size
from gossipcache.requests import MAX_BATCH_ENTRIES, HexDigest, LookupRequest, TaskQuery
from gossipcache.system.disk import OsDisk
from gossipcache.system.os_errors import failed_call, suppress_failed_call

ORPHAN_TTL_S = 3600.0
MAX_VERSIONS_PER_TASK = 2
PRUNE_INTERVAL_S = 10.0
MAX_TASKS_FOR_FULL_SCAN = 100
MIN_FRACTION_FOR_EARLY_PRUNE = 0.01
"""A checkout of this much of the quota is worth a scan before it is written."""
_TRASH_PREFIX = ".trash-"

LookUpTasks = Callable[[Sequence[str]], StoreLookup]
"""Look up task ids, in hex, in the node's store."""


@dataclass(frozen=True, slots=True)
class Checkout:
    """An on-disk copy of one version of a task, created by `Cache.get`."""

    directory: Path
    task_id: str
    digest_prefix: str
    size_bytes: int
    last_get_ns: int
    is_complete: bool
    members: tuple[tuple[str, str], ...] = ()
    """For a folder, the task id and the digest prefix of each file."""

    @property
    def versions(self) -> tuple[tuple[str, str], ...]:
        """The task id and the digest prefix of everything in the store that this is a copy of."""
        return self.members or ((self.task_id, self.digest_prefix),)

    def has_any(self, task_ids: Container[str]) -> bool:
        return any(task_id in task_ids for task_id, _ in self.versions)


class CheckoutCache:
    """A directory of checkouts."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def locate(self, task: TaskQuery, size_bytes: int) -> Path:
        """Return the path of the checkout with `task.digest`. It exists once that is complete."""
        assert task.digest is not None
        task_id = derive_task_id(task.cid, task.tag).hex()
        version = f"{_shorten_digest(task.digest)}-{size_bytes}"
        return self.path.joinpath(task_id, version, _derive_file_name(task.cid))

    def make_room(
        self, name: str, size_bytes: int, sources: Sequence[tuple[str, str]], look_up: LookUpTasks
    ) -> None:
        """Remove the checkouts that a new one leaves no room for, or raise `NoSpace`.

        `sources` has the task id and the digest of each entry that it is a copy of.
        """
        versions = [(task_id, _shorten_digest(digest)) for task_id, digest in sources]
        store = look_up([task_id for task_id, _ in versions])
        if _is_current(versions, store) and _is_imported(versions, set(store.imported)):
            return
        if size_bytes > store.quota_bytes:
            size_gib = -(-size_bytes // 2**30)
            raise NoSpace(
                f"cannot get {name!r}: its {format_size(size_bytes)} exceed this machine's quota"
                f" of {format_size(store.quota_bytes)}",
                "read it with open() or read_many(), or copy it to a path of your own with"
                f" export(), or run 'gossipcache node restart --quota {size_gib}GiB'",
            )
        if size_bytes >= MIN_FRACTION_FOR_EARLY_PRUNE * store.quota_bytes:
            with suppress_failed_call(GossipcacheError):
                checkouts = self.scan()
                store = look_up(list_task_ids(checkouts))
                self._remove_checkouts(_select_expired(checkouts, store, size_bytes))

    def get_or_create(
        self,
        task: TaskQuery,
        size_bytes: int,
        write: Callable[[Path], object],
        look_up: LookUpTasks,
        back_off: Callable[[str], None],
        before_use: Callable[[Path], None] = lambda _path: None,
        members: Sequence[ClusterEntry] = (),
    ) -> Path:
        """Return the checkout with `task.digest`, and prune expired ones.

        If the checkout is missing or damaged, `write(path)` must durably write a copy to a new
        path. `before_use` then gets the intact checkout. Other processes and threads wait for both;
        see `ControlClient.back_off`. Raises `Conflict`, and the errors of these functions.

        The checkout of a folder expires as if it were that of each of its `members`.
        """
        path, is_new = self.locate(task, size_bytes), True
        directory = path.parent
        task_id = directory.parent.name
        try:
            with _lock_checkout_directory(directory, back_off):
                with suppress_failed_call():  # A repair cures some causes, and reports the others.
                    is_new = not verify_checkout(path)
                if is_new:
                    _save_members(directory, members)
                    repair_checkout(path, write)
                    # This records the directories, so that the next call need not examine them.
                    if not verify_checkout(path):
                        raise Conflict(
                            f"cannot check out {task.cid!r}: another program is changing {path}",
                            "stop that program, or use export() for a copy of your own",
                        )
                before_use(path)
                with suppress_failed_call():
                    _touch(directory / ".lock")
                    (directory / ".orphaned").unlink()
        except (NoSpace, failed_call()) as error:
            failure = normalize_error(error)
            if not isinstance(failure, NoSpace):
                raise failure from error
            self._prune_after_get(task_id, look_up, is_new=True)
            raise NoSpace(
                failure.message,
                f"free up space on the disk that holds {self.path},"
                " or use export() with a path on another disk",
            ) from error
        self._prune_after_get(task_id, look_up, is_new=is_new, spared=directory)
        return path

    def _prune_after_get(
        self, task_id: str, look_up: LookUpTasks, *, is_new: bool, spared: Path | None = None
    ) -> None:
        # A scan after every call would make getting many small files quadratic.
        with suppress_failed_call(GossipcacheError):
            stamp = self.path / ".pruned"
            is_due = not stamp.exists() or abs(_get_age_s(stamp)) >= PRUNE_INTERVAL_S
            if is_due or (is_new and len(os.listdir(self.path)) <= MAX_TASKS_FOR_FULL_SCAN):
                checkouts = self.scan()
                with suppress_failed_call():  # A full disk must not prevent pruning.
                    _touch(stamp)
            elif is_new:
                checkouts = self._scan_task(task_id)
            else:
                return
            expired = _select_expired(checkouts, look_up(list_task_ids(checkouts)))
            # The checkout that we return looks expired if the disk has failed to record its use.
            self._remove_checkouts(item for item in expired if item.directory != spared)

    def scan(self) -> list[Checkout]:
        """Return all checkouts, including those that are still being written."""
        task_ids = (name for name in _list_directory(self.path) if is_hex_digest(name))
        return [checkout for task_id in task_ids for checkout in self._scan_task(task_id)]

    def _scan_task(self, task_id: str) -> list[Checkout]:
        checkouts = []
        for name in _list_directory(self.path / task_id):
            match = re.fullmatch("([0-9a-f]+)-([0-9]+)", name)
            if match is None:
                continue
            directory, last_get_ns = self.path / task_id / name, 0
            with suppress(FileNotFoundError):
                last_get_ns = (directory / ".lock").stat().st_mtime_ns
            is_complete = _has_content(directory)
            checkouts.append(
                Checkout(
                    directory=directory,
                    task_id=task_id,
                    digest_prefix=match[1],
                    size_bytes=int(match[2]),
                    last_get_ns=last_get_ns,
                    is_complete=is_complete,
                    members=_load_members(directory),
                )
            )
        return checkouts

    def prune(self, checkouts: Sequence[Checkout], store: StoreLookup) -> None:
        """Remove any of `checkouts` that have expired.

        `store` must have been queried after the checkouts were scanned.
        """
        self._remove_checkouts(_select_expired(checkouts, store))

    def remove_orphans(self, look_up: LookUpTasks, *, dry_run: bool = False) -> list[Checkout]:
        """Remove and return all checkouts whose content is not stored as the current version."""
        checkouts = self.scan()
        store = look_up(list_task_ids(checkouts))
        orphans = [item for item in checkouts if not _is_current(item.versions, store)]
        if not dry_run:
            self._empty_trash()  # A killed process may have left trash behind.
            orphans = self._remove_checkouts(orphans)
        return [checkout for checkout in orphans if checkout.is_complete]

    def remove_all_except(self, task_ids: Container[str], *, dry_run: bool) -> list[Checkout]:
        """Remove and return the complete checkouts of all other tasks."""
        complete = [checkout for checkout in self.scan() if checkout.is_complete]
        others = [
            checkout
            for checkout in complete
            if not all(task_id in task_ids for task_id, _ in checkout.versions)
        ]
        return others if dry_run else self._remove_checkouts(others)

    def remove_task(self, task: TaskQuery) -> None:
        """Remove all versions of a task."""
        self._remove_checkouts(self._scan_task(derive_task_id(task.cid, task.tag).hex()))

    def remove_folders(self, task_ids: Container[str]) -> None:
        """Remove the checkouts of the folders that have any of these tasks."""
        folders = (checkout for checkout in self.scan() if checkout.members)
        self._remove_checkouts(checkout for checkout in folders if checkout.has_any(task_ids))

    def _remove_checkouts(self, checkouts: Iterable[Checkout]) -> list[Checkout]:
        """Remove the given checkouts, except any used since the scan, and return those removed."""
        removed = []
        for checkout in checkouts:
            directory = checkout.directory
            give_up = Deadline(0).check
            with (
                suppress_failed_call(GossipcacheError),
                _lock_checkout_directory(directory, give_up),
            ):
                if not _is_used_since_scan(checkout):
                    # Rename first, so that `get` never finds a half-removed directory.
                    directory.rename(self.path / f"{_TRASH_PREFIX}{os.urandom(8).hex()}")
                    removed.append(checkout)
                    directory.parent.rmdir()
        if removed:
            self._empty_trash()
        return removed

    def _empty_trash(self) -> None:
        for name in _list_directory(self.path):
            if name.startswith(_TRASH_PREFIX):
                with suppress_failed_call():
                    OsDisk().remove(self.path / name)


def look_up_tasks(client: ControlClient, task_ids: Sequence[str]) -> StoreLookup:
    """Query the node for the digests that it stores for each task."""
    digests: dict[str, str] = {}
    deleted: tuple[str, ...] = ()
    superseded: dict[str, tuple[str, ...]] = {}
    imported: tuple[str, ...] = ()
    quota_bytes = 0
    for start in range(0, len(task_ids), MAX_BATCH_ENTRIES):
        page = client.send(LookupRequest(tuple(task_ids[start : start + MAX_BATCH_ENTRIES])))
        digests |= page.digests
        deleted += page.deleted
        superseded |= page.superseded
        imported += page.imported
        quota_bytes = page.quota_bytes
    return StoreLookup(digests, quota_bytes, deleted, superseded, imported)


def _select_expired(
    checkouts: Sequence[Checkout], store: StoreLookup, new_bytes: int = 0
) -> Iterator[Checkout]:
    """Yield the expired checkouts, and start the grace period for newly orphaned ones.

    Each must fit in what the newer ones leave of the quota, including one of `new_bytes` that is
    about to be written. The store cannot see to that: it neither counts nor evicts a linked file.
    """
    versions, has_oversized = Counter[str](), False
    free_bytes, deleted = store.quota_bytes - new_bytes, set(store.deleted)
    imported = set(store.imported)
    for checkout in sorted(checkouts, key=lambda checkout: checkout.last_get_ns, reverse=True):
        if not checkout.is_complete or checkout.has_any(deleted):
            yield checkout
            continue
        versions[checkout.task_id] += 1
        marker = checkout.directory / ".orphaned"
        is_newest = versions[checkout.task_id] == 1
        is_recent = versions[checkout.task_id] <= MAX_VERSIONS_PER_TASK
        # A folder that has gained a file still has all those of its older checkouts.
        is_current = _is_current(checkout.versions, store) and (is_newest or not checkout.members)
        # Content larger than the quota is never stored, so its absence means nothing.
        is_oversized = is_newest and checkout.size_bytes > store.quota_bytes
        if is_current or (is_recent and _is_stored(checkout, store)):
            with suppress_failed_call():
                marker.unlink()
        elif not is_recent or (not is_oversized and _start_or_check_grace_period(marker)):
            yield checkout
            continue
        if is_current and _is_imported(checkout.versions, imported):
            continue
        if checkout.size_bytes <= free_bytes:
            free_bytes -= checkout.size_bytes
        elif is_oversized and not has_oversized:
            has_oversized = True  # It may be a private result, which `get` cannot bring back.
        else:
            yield checkout


def _start_or_check_grace_period(marker: Path) -> bool:
    """Return whether the grace period in `marker` is over, starting it if there is no marker."""
    with suppress_failed_call():
        if marker.exists():
            return _get_age_s(marker) >= ORPHAN_TTL_S
        _touch(marker)
    return False


def _has_content(directory: Path) -> bool:
    with suppress(FileNotFoundError, NotADirectoryError):
        return any(not entry.startswith(".") for entry in os.listdir(directory))
    return False


def _is_used_since_scan(checkout: Checkout) -> bool:
    if not checkout.last_get_ns:  # It had no lock, perhaps because `get` was about to create one.
        return not checkout.is_complete and _has_content(checkout.directory)
    return checkout.last_get_ns != (checkout.directory / ".lock").stat().st_mtime_ns


def _is_current(versions: Iterable[tuple[str, str]], store: StoreLookup) -> bool:
    return all(
        _shorten_digest(store.digests.get(task_id, "")) == digest_prefix
        for task_id, digest_prefix in versions
    )


def _is_stored(checkout: Checkout, store: StoreLookup) -> bool:
    """Return whether the store has all of the content, even if that has been replaced."""
    for task_id, digest_prefix in checkout.versions:
        digests = (store.digests.get(task_id, ""), *store.superseded.get(task_id, ()))
        if digest_prefix not in map(_shorten_digest, digests):
            return False
    return True


def _is_imported(versions: Iterable[tuple[str, str]], imported: Container[str]) -> bool:
    """Return whether the content stays here anyway. With `--link`, it may exceed the quota."""
    return all(task_id in imported for task_id, _ in versions)


def list_task_ids(checkouts: Iterable[Checkout]) -> list[str]:
    """Return the distinct ids of the tasks that these checkouts are copies of."""
    return list(dict.fromkeys(task_id for item in checkouts for task_id, _ in item.versions))


def _save_members(directory: Path, members: Sequence[ClusterEntry]) -> None:
    if members:
        versions = [(entry.entry_id, _shorten_digest(entry.digest)) for entry in members]
        (directory / ".members.new").write_bytes(msgspec.msgpack.encode(versions))
        (directory / ".members.new").rename(directory / ".members")


def _load_members(directory: Path) -> tuple[tuple[str, str], ...]:
    """Without them, the checkout of a folder expires like any that the store lacks."""
    with suppress_failed_call(msgspec.DecodeError):
        data = (directory / ".members").read_bytes()
        return msgspec.msgpack.decode(data, type=tuple[tuple[HexDigest, str], ...])
    return ()


def _shorten_digest(digest: str) -> str:
    return digest.partition(":")[2][:32]


@contextmanager
def _lock_checkout_directory(directory: Path, back_off: Callable[[str], None]) -> Iterator[None]:
    """Create and lock the directory of a checkout, or raise the error of `back_off`."""
    while True:
        try:
            lock = FileLock(directory / ".lock")
        except FileNotFoundError, NotADirectoryError:
            # Another process may have pruned the empty directory that we had just created.
            lock = FileLock(directory / ".lock")
        with lock:
            while not lock.acquire(0):
                back_off(f"wait for another process to finish writing {directory}")
            if lock.refers_to(directory / ".lock"):  # Otherwise it was removed while we waited.
                yield
                return


def _list_directory(directory: Path) -> list[str]:
    try:
        return os.listdir(directory)
    except failed_call():
        return []


def _touch(path: Path) -> None:
    now_ns = time.time_ns()  # The kernel's own timestamps are too coarse to order calls.
    path.touch()
    os.utime(path, ns=(now_ns, now_ns))


def _get_age_s(path: Path) -> float:
    return time.time() - path.stat().st_mtime


def _derive_file_name(cid: str) -> str:
    """Derive a safe file name from `cid`, keeping the extension because programs rely on it."""
    name = re.sub(r"[^\w.+=@-]", "-", cid.rstrip("/").rpartition("/")[2]).lstrip(".")
    return name.encode()[-200:].decode(errors="ignore") or "content"
