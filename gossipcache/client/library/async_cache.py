"""The async version of `Cache`, for Trio and asyncio.

The node queues its own work, so calls wait here only to protect this process's descriptors and
threads. There are two kinds of slots:

- A call holds a slot while it runs in a thread. It waits for nothing but the node, so the slot
  always comes back.
- A large write and `get_or_create` keep a connection while the program's own code runs. That code
  may be waiting for those who queue behind it, so their slots are renewed if the queue stalls.

`get_or_create` also holds a slot of the first kind while it imports and while it checks out.

Downloads can hold all slots for files. `get` then looks first whether it needs one of those at all.
"""

import math
import os
import resource
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Buffer,
    Callable,
    Collection,
    Coroutine,
    Iterable,
    Iterator,
)
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
)
from contextvars import ContextVar
from functools import partial, wraps
from pathlib import Path, PurePath
from typing import (
    Any,
    AnyStr,
    Concatenate,
    Literal,
    Never,
    Self,
    overload,
)

from anyio import (
    CapacityLimiter,
    Lock,
    Semaphore,
    from_thread,
    get_cancelled_exc_class,
    move_on_after,
    to_thread,
)
from anyio.lowlevel import RunVar

from gossipcache.client.commands.once import FileSlots
from gossipcache.client.library.arguments import AnyPath, require_byte_view
from gossipcache.client.library.cache import Cache
from gossipcache.client.library.file import WRITE_BUFFER_BYTES, EntryWriter, TextEntryWriter
from gossipcache.client.library.snapshot import Snapshot
from gossipcache.client.transport.deadline import Deadline
from gossipcache.errors import UsageError, is_thread_limit, make_thread_limit_error
from gossipcache.model.results import (
    ClusterEntry,
    EntryVersion,
    ImportResult,
    LocalEntry,
    ProgressCallback,
)
from gossipcache.requests import TaskQuery, Version
from gossipcache.system.os_errors import suppress_failed_call

MAX_CONCURRENT_CALLS = 1000
"""Each call takes a thread and a connection. A node accepts slightly more connections."""
CALL_DESCRIPTORS, CREATE_DESCRIPTORS, FILE_CALL_DESCRIPTORS = 1, 3, 12
"""What we reserve for a call, for `get_or_create`, and for a call that works on files.

Each kind of call may reserve half of the process's limit. A call on files rarely needs its whole
share, which leaves room for the connection slots and for the program.
"""
OUTPUT_DESCRIPTORS = 2 * FILE_CALL_DESCRIPTORS
"""For the output of a `create`, and for a checkout of what the node has.

Its queue comes on top of that for files, so it is half as long.
"""
HIT_DESCRIPTORS = 6
"""For a `get` that writes nothing. It needs half as many, but comes on top of the others too."""
MAX_PROMPT_CONNECTIONS = 160
"""So many connection slots are renewed without a stall. A system-wide node accepts more of them."""
STALL_S = 0.5
"""A queue has stalled if no slot has come back for so long."""
MAX_STALLS = 60
"""After so many stalls we go ahead even if descriptors are scarce. An error beats a hang."""
_START_ACTION = "start the call"
_WRITE_HINT = "build the text first, and then await file.write(text)"

_queues: RunVar[dict[tuple[int, int | None], _SlotQueue]] = RunVar("gossipcache")
"""For each event loop, by the descriptors of a slot and the depth."""
_depth = ContextVar("gossipcache", default=0)
"""How many slots of `_hold_connection_slot` the running code is nested in."""


def _make_async[**P, R](
    sync_method: Callable[Concatenate[Cache, P], R], descriptors: int = CALL_DESCRIPTORS
) -> Callable[Concatenate[AsyncCache, P], Coroutine[Any, Any, R]]:
    """Wrap a `Cache` method so that it runs in a worker thread.

    Calls wait for each other only if the process would otherwise run out of descriptors or threads.
    """

    @wraps(sync_method)
    async def method(self: AsyncCache, /, *args: P.args, **options: P.kwargs) -> R:
        keywords: dict[str, Any] = options
        progress = keywords.get("progress")
        if progress is not None:
            keywords["progress"] = partial(from_thread.run_sync, progress)
        async with _hold_slot(keywords.get("timeout_s"), descriptors) as remaining_s:
            keywords["timeout_s"] = remaining_s
            return await self._run_in_thread(lambda cache: sync_method(cache, *args, **options))

    return method


class _SlotNeeded(Exception):
    """A `get` has to write its checkout, and so needs a slot with so many `descriptors`."""

    def __init__(self, descriptors: int) -> None:
        self.descriptors = descriptors


def _ask_for_slot(descriptors: int, _timeout_s: float) -> Never:
    raise _SlotNeeded(descriptors)


def _make_async_get[**P](
    sync_get: Callable[Concatenate[Cache, P], Path],
) -> Callable[Concatenate[AsyncCache, P], Coroutine[Any, Any, Path]]:
    """Like `_make_async`, but only a download waits for other downloads.

    It waits in the event loop. In a thread, it would keep the slot that a hit needs.
    """
    slots = FileSlots(
        hold_for_download=partial(_ask_for_slot, FILE_CALL_DESCRIPTORS),
        hold_for_output=partial(_ask_for_slot, OUTPUT_DESCRIPTORS),
    )

    def get_existing(cache: Cache, /, *args: P.args, **options: P.kwargs) -> Path:
        cache._file_slots = slots  # It is the clone for this call.
        return sync_get(cache, *args, **options)

    get_hit = _make_async(get_existing, HIT_DESCRIPTORS)
    get_with_slot = {
        descriptors: _make_async(sync_get, descriptors)
        for descriptors in (FILE_CALL_DESCRIPTORS, OUTPUT_DESCRIPTORS)
    }

    @wraps(sync_get)
    async def get(self: AsyncCache, /, *args: P.args, **options: P.kwargs) -> Path:
        descriptors = FILE_CALL_DESCRIPTORS
        if _get_queue(descriptors).is_full:
            keywords: dict[str, Any] = options
            deadline = Deadline(keywords.get("timeout_s"))
            try:
                return await get_hit(self, *args, **options)
            except _SlotNeeded as needed:
                descriptors = needed.descriptors
            keywords["timeout_s"] = deadline.delegate(_START_ACTION)
        return await get_with_slot[descriptors](self, *args, **options)

    return get


class _SlotQueue:
    """Hands out slots in order.

    If it `is_renewable`, it starts a new set of slots when it stalls, or while few are in use. The
    holders return theirs to the old set, so the limit is back to normal once they have ended.
    """

    def __init__(self, descriptors: int, *, is_renewable: bool) -> None:
        self.reserved_descriptors = 0
        self._waiting_count = 0
        self._is_renewable = is_renewable
        self._limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        # Renewable sets are small, because all of them come on top of the slots for calls.
        count = self._limit / 32 if is_renewable else self._limit / 2 / descriptors
        self._count = min(math.ceil(count), MAX_CONCURRENT_CALLS)
        self._prompt_descriptors = min(self._limit / 6, MAX_PROMPT_CONNECTIONS) * descriptors
        self._slots = Semaphore(self._count)
        self._head = Lock()

    @property
    def is_full(self) -> bool:
        return self._waiting_count >= self._slots.value

    async def acquire(self) -> Semaphore:
        """Wait for a slot, and return the semaphore to release."""
        self._waiting_count += 1
        try:
            async with self._head:  # Only the first in the queue watches for a stall.
                if self._is_renewable and not await self._wait_for_free_slot():
                    self._slots = Semaphore(self._count)
                await self._slots.acquire()
                return self._slots
        finally:
            self._waiting_count -= 1

    async def _wait_for_free_slot(self) -> bool:
        """Return True once a slot is free, or False if it is time for new ones."""
        if not self._slots.value and self._has_spare_descriptors():
            return False
        for _ in range(MAX_STALLS):
            with move_on_after(STALL_S):
                async with self._slots:
                    return True
            # Holders that are merely slow look the same, so we are in no hurry for the last third.
            reserved = sum(queue.reserved_descriptors for queue in _queues.get().values())
            if reserved < self._limit * 2 / 3:
                break
        return False

    def _has_spare_descriptors(self) -> bool:
        """Return whether few slots are in use, and the program's own files leave room for more."""
        if self.reserved_descriptors >= self._prompt_descriptors:
            return False
        with suppress_failed_call():  # Even the listing needs a descriptor.
            open_count = len(os.listdir("/proc/self/fd"))
            return open_count + self.reserved_descriptors < self._limit * 2 / 3
        return False


def _get_queue(descriptors: int, depth: int | None = None) -> _SlotQueue:
    queues, key = _queues.get({}), (descriptors, depth)
    if key not in queues:
        queues[key] = _SlotQueue(descriptors, is_renewable=depth is not None)
        _queues.set(queues)
    return queues[key]


async def _acquire_slot(
    deadline: Deadline, descriptors: int, depth: int | None = None
) -> Callable[[], None]:
    """Wait for a slot, and return the function that releases it, or raise `TimedOut`."""
    queue = _get_queue(descriptors, depth)
    while True:
        with move_on_after(deadline.remaining_s):
            slots = await queue.acquire()
            break
        deadline.check(_START_ACTION)
    queue.reserved_descriptors += descriptors

    def release() -> None:
        queue.reserved_descriptors -= descriptors
        slots.release()

    return release


@asynccontextmanager
async def _hold_slot(
    timeout_s: float | None, descriptors: int = CALL_DESCRIPTORS, depth: int | None = None
) -> AsyncIterator[float | None]:
    """Hold a slot during the block, and yield what is left of `timeout_s`, or raise `TimedOut`."""
    deadline = Deadline(timeout_s)
    release = await _acquire_slot(deadline, descriptors, depth)
    try:
        yield deadline.delegate(_START_ACTION)
    finally:
        release()


@contextmanager
def _hold_slot_in_thread(
    portal: from_thread.BlockingPortal, descriptors: int, timeout_s: float
) -> Iterator[None]:
    release = portal.call(_acquire_slot, Deadline(timeout_s), descriptors)
    try:
        yield
    finally:
        from_thread.run_sync(release)  # The portal of a cancelled call closes before we are done.


@asynccontextmanager
async def _hold_connection_slot(
    timeout_s: float | None, descriptors: int
) -> AsyncIterator[float | None]:
    """Hold a slot for a connection that stays open while the program's own code runs.

    Each depth has its own slots, so that a nested block does not queue behind those that wait for
    the outer one to end.
    """
    depth = _depth.get()
    async with _hold_slot(timeout_s, descriptors, depth) as remaining_s:
        _depth.set(depth + 1)
        try:
            yield remaining_s
        finally:
            # Files may be written in one task and closed in another, and in any order, so `reset`
            # does not work.
            _depth.set(min(depth, _depth.get()))


class AsyncCache:
    """An async version of `Cache` for Trio and asyncio programs.

        async with AsyncCache() as cache:
            path = await cache.get("model", "v1")

    Cancelling a call also cancels its work in the node. `progress` callbacks run in the event
    loop's thread.

    Args:
        home: The node's home directory; see `Cache`.
        start: Whether to start a node if none is running; see `Cache`.
        consistent: Whether reads require a quorum of schedulers; see `Cache`.
    """

    def __init__(
        self, home: AnyPath | None = None, *, start: bool = True, consistent: bool = False
    ) -> None:
        self._cache = Cache(home, start=start, consistent=consistent)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exc_info: object) -> None:
        self._cache.close()

    def __repr__(self) -> str:
        return f"Async{self._cache!r}"

    import_file = _make_async(Cache.import_file, FILE_CALL_DESCRIPTORS)
    import_files = _make_async(Cache.import_files, FILE_CALL_DESCRIPTORS)
    import_bytes = _make_async(Cache.import_bytes)
    get = _make_async_get(Cache.get)
    read = _make_async(Cache.read)
    read_many = _make_async(Cache.read_many)
    files = _make_async(Cache.files)
    export = _make_async(Cache.export, FILE_CALL_DESCRIPTORS)
    export_files = _make_async(Cache.export_files, FILE_CALL_DESCRIPTORS)
    exists = _make_async(Cache.exists)
    stat = _make_async(Cache.stat)
    history = _make_async(Cache.history)
    push = _make_async(Cache.push)
    copy = _make_async(Cache.copy)
    move = _make_async(Cache.move)
    rollback = _make_async(Cache.rollback)
    delete = _make_async(Cache.delete)
    delete_prefix = _make_async(Cache.delete_prefix)
    pin = _make_async(Cache.pin)
    unpin = _make_async(Cache.unpin)
    pins = _make_async(Cache.pins)
    usage = _make_async(Cache.usage)
    gc = _make_async(Cache.gc)
    status = _make_async(Cache.status)
    members = _make_async(Cache.members)

    @overload
    async def list(
        self, prefix: str = "", *, local: Literal[False] = False, timeout_s: float | None = None
    ) -> tuple[ClusterEntry, ...]: ...

    @overload
    async def list(
        self, prefix: str = "", *, local: Literal[True], timeout_s: float | None = None
    ) -> tuple[LocalEntry, ...]: ...

    async def list(
        self, prefix: str = "", *, local: Any = False, timeout_s: float | None = None
    ) -> Any:
        """List the entries of the cluster or of this node; see `Cache.list`."""
        return await _make_async(Cache.list)(self, prefix, local=local, timeout_s=timeout_s)

    async def get_or_create(
        self,
        name: str,
        create: Callable[[Path], Awaitable[object]],
        tag: str = "",
        *,
        ttl_s: float | None = None,
        copies: int | None = None,
        times: bool = False,
        timeout_s: float | None = None,
        progress: ProgressCallback | None = None,
    ) -> Path:
        """Get an entry, or await `create(path)` to create it; see `Cache.get_or_create`."""
        cache = self._cache._clone()
        async with (
            _hold_connection_slot(timeout_s, CREATE_DESCRIPTORS) as remaining_s,
            from_thread.BlockingPortal() as portal,
        ):
            cache._file_slots = FileSlots(
                hold_for_download=partial(_hold_slot_in_thread, portal, FILE_CALL_DESCRIPTORS),
                hold_for_output=partial(_hold_slot_in_thread, portal, OUTPUT_DESCRIPTORS),
            )
            call = partial(
                cache.get_or_create,
                name,
                partial(portal.call, create),
                tag,
                ttl_s=ttl_s,
                copies=copies,
                times=times,
                timeout_s=remaining_s,
                progress=progress and (lambda event: from_thread.run_sync(progress, event)),
            )
            try:
                return await _call_in_thread(cache, call)
            except Exception as error:
                failure = error  # The portal would wrap it in an exception group.
        raise failure

    @overload
    def open(
        self,
        name: str,
        mode: Literal["rb"] = "rb",
        *,
        tag: str = "",
        path: str | PurePath | None = None,
        whole: bool = True,
        digest: str | None = None,
        publisher: str | None = None,
        version: Version | None = None,
        timeout_s: float | None = None,
    ) -> AbstractAsyncContextManager[AsyncEntryFile[bytes]]: ...

    @overload
    def open(
        self,
        name: str,
        mode: Literal["wb", "xb"],
        *,
        tag: str = "",
        ttl_s: float | None = None,
        copies: int | None = None,
        no_wait: bool = False,
        pin: bool = False,
        spread: bool = False,
        if_digest: str | None = None,
        timeout_s: float | None = None,
    ) -> AbstractAsyncContextManager[AsyncEntryFile[bytes]]: ...

    @overload
    def open(
        self,
        name: str,
        mode: Literal["r", "rt"],
        *,
        tag: str = "",
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        path: str | PurePath | None = None,
        whole: bool = True,
        digest: str | None = None,
        publisher: str | None = None,
        version: Version | None = None,
        timeout_s: float | None = None,
    ) -> AbstractAsyncContextManager[AsyncEntryFile[str]]: ...

    @overload
    def open(
        self,
        name: str,
        mode: Literal["w", "wt", "x", "xt"],
        *,
        tag: str = "",
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        ttl_s: float | None = None,
        copies: int | None = None,
        no_wait: bool = False,
        pin: bool = False,
        spread: bool = False,
        if_digest: str | None = None,
        timeout_s: float | None = None,
    ) -> AbstractAsyncContextManager[AsyncEntryFile[str]]: ...

    @asynccontextmanager
    async def open(
        self,
        name: str,
        mode: Any = "rb",
        *,
        tag: str = "",
        timeout_s: float | None = None,
        **options: Any,
    ) -> AsyncIterator[AsyncEntryFile[Any]]:
        """Open an entry for the duration of an `async with` block; see `Cache.open`.

        A write that is cancelled or not awaited publishes nothing. The file is unusable after a
        cancelled call.
        """
        cache = self._cache._clone()
        async with _hold_slot(timeout_s):
            file = await _call_in_thread(
                cache, lambda: cache.open(name, mode, tag=tag, timeout_s=timeout_s, **options)
            )
        async_file = AsyncEntryFile[Any](cache, file, timeout_s)
        try:
            yield async_file
            if async_file._unawaited_write_count:  # As after `json.dump(value, file)`.
                raise UsageError(f"cannot import {name!r}: a write was not awaited", _WRITE_HINT)
            async with _hold_slot(timeout_s):
                await _call_in_thread(cache, lambda: file.__exit__(None, None, None))
        finally:
            if isinstance(file, EntryWriter | TextEntryWriter):
                file.discard()
            await async_file._slot.aclose()

    @asynccontextmanager
    async def snapshot(
        self,
        name: str,
        tag: str = "",
        *,
        digest: str | None = None,
        version: Version | None = None,
        timeout_s: float | None = None,
    ) -> AsyncIterator[AsyncSnapshot]:
        """Open one version of a directory for an `async with` block; see `Cache.snapshot`."""
        take = partial(
            Cache.snapshot, name=name, tag=tag, digest=digest, version=version, timeout_s=timeout_s
        )
        async with _hold_slot(timeout_s):
            snapshot = await self._run_in_thread(take)
        with snapshot:
            yield AsyncSnapshot(self, snapshot, timeout_s)

    def watch(
        self, name: str, tag: str = "", *, timeout_s: float | None = None
    ) -> AsyncIterator[EntryVersion]:
        """Return an async iterator over the versions of an entry; see `Cache.watch`."""
        return _VersionIterator(self, TaskQuery(name, tag), timeout_s)

    async def _run_in_thread[R](self, work: Callable[[Cache], R]) -> R:
        cache = self._cache._clone()
        return await _call_in_thread(cache, partial(work, cache))


class AsyncSnapshot(Collection[str]):
    """The paths of a `Snapshot`, with async reads. `AsyncCache.snapshot` yields it.

    Attributes:
        digest: See `Snapshot`.
        version: See `Snapshot`.
    """

    digest: str
    version: int

    def __init__(self, cache: AsyncCache, snapshot: Snapshot, timeout_s: float | None) -> None:
        self.digest, self.version = snapshot.digest, snapshot.version
        self._cache, self._snapshot, self._timeout_s = cache, snapshot, timeout_s

    def __len__(self) -> int:
        return len(self._snapshot)

    def __iter__(self) -> Iterator[str]:
        return iter(self._snapshot)

    def __contains__(self, path: object) -> bool:
        return path in self._snapshot

    async def read(self, path: str) -> bytes:
        """Return the content of a file, or raise `KeyError` if the snapshot has no such path."""
        async with _hold_slot(self._timeout_s):
            return await self._cache._run_in_thread(lambda cache: self._bind(cache)[path])

    async def read_many(self, paths: Iterable[str]) -> tuple[bytes, ...]:
        """Return the contents of many files in order; see `Snapshot.read_many`."""
        async with _hold_slot(self._timeout_s):
            return await self._cache._run_in_thread(
                lambda cache: self._bind(cache).read_many(paths)
            )

    @asynccontextmanager
    async def open(self, path: str) -> AsyncIterator[AsyncEntryFile[bytes]]:
        """Open a file for reading, for an `async with` block."""
        cache = self._cache._cache._clone()
        async with _hold_slot(self._timeout_s):
            file = await _call_in_thread(cache, partial(self._bind(cache).open, path))
        yield AsyncEntryFile[bytes](cache, file, self._timeout_s)
        file.close()

    def _bind(self, cache: Cache) -> Snapshot:
        """Return a copy whose requests go through `cache`, so that a cancellation ends them."""
        return self._snapshot._with_connect(cache._connect)


class AsyncEntryFile[AnyStr: (bytes, str)]:
    """The binary or text file that `AsyncCache.open` yields."""

    def __init__(self, cache: Cache, file: Any, timeout_s: float | None) -> None:
        self._cache, self._file, self._timeout_s = cache, file, timeout_s
        self._slot = AsyncExitStack()
        """Holds the slot of a large write until the block ends."""
        self._has_slot = False
        self._unawaited_write_count = 0

    @property
    def result(self) -> ImportResult | None:
        """The entry that a written file was published as, once the block has exited."""
        return self._file.result if isinstance(self._file, EntryWriter | TextEntryWriter) else None

    async def read(self, count: int = -1) -> AnyStr:
        """Read up to `count` bytes or characters, or the rest of the file."""
        async with _hold_slot(self._timeout_s):
            data: AnyStr = await _call_in_thread(self._cache, partial(self._file.read, count))
            return data

    def write(self, data: Buffer | str) -> Coroutine[Any, Any, int]:
        """Append all of `data`, and return its size in bytes or characters. Await this."""
        self._unawaited_write_count += 1
        return self._write(data)

    async def _write(self, data: Buffer | str) -> int:
        self._unawaited_write_count -= 1
        # A writer connects when its buffer is full, and stays connected.
        if not self._has_slot and self._may_fill_buffer(data):
            self._has_slot = True
            slot = _hold_connection_slot(self._timeout_s, CALL_DESCRIPTORS)
            try:
                await self._slot.enter_async_context(slot)
            except BaseException:
                self._cache._abort_calls()  # The file must not be published without `data`.
                raise
        return int(await _call_in_thread(self._cache, partial(self._file.write, data)))

    def _may_fill_buffer(self, data: Any) -> bool:
        if isinstance(self._file, TextEntryWriter):  # A character takes up to four bytes.
            return self._file.binary_file.tell() + 4 * len(data) >= WRITE_BUFFER_BYTES
        return bool(self._file.tell() + len(require_byte_view(data)) >= WRITE_BUFFER_BYTES)

    async def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Change the position of a file that is open for reading, and return the new one."""
        return int(await _call_in_thread(self._cache, partial(self._file.seek, offset, whence)))

    async def tell(self) -> int:
        """Return the current position."""
        return int(await _call_in_thread(self._cache, self._file.tell))


async def _call_in_thread[R](cache: Cache, work: Callable[[], R]) -> R:
    """Run `work`, which uses `cache`, in a worker thread.

    On cancellation we shut down its connections, which stops both the node's work and the thread.
    """
    limiter = CapacityLimiter(1)  # The default one would make unrelated calls wait for each other.
    try:
        return await to_thread.run_sync(work, abandon_on_cancel=True, limiter=limiter)
    except get_cancelled_exc_class():
        cache._abort_calls()
        raise
    except RuntimeError as error:
        if not is_thread_limit(error):
            raise
        cache._abort_calls()  # A file must not be published without the data of this call.
        raise make_thread_limit_error() from error


class _VersionIterator(AsyncIterator[EntryVersion]):
    """The async iterator returned by `AsyncCache.watch`.

    This is a class because Trio warns about abandoned async generators.
    """

    def __init__(self, cache: AsyncCache, task: TaskQuery, timeout_s: float | None) -> None:
        self._cache, self._task, self._timeout_s = cache, task, timeout_s
        self._last: EntryVersion | None = None

    async def __anext__(self) -> EntryVersion:
        task, last = self._task, self._last
        version = await self._cache._run_in_thread(
            lambda cache: cache._wait_for_version(task, last, self._timeout_s)
        )
        self._last = version
        return version
