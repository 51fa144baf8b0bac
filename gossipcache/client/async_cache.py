"""The async version of `Cache`, for Trio and asyncio."""

from __future__ import annotations

import io
import math
import os
import resource
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial, wraps
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, Self, TypeVar, overload

from anyio import (
    CapacityLimiter,
    Semaphore,
    from_thread,
    get_cancelled_exc_class,
    move_on_after,
    to_thread,
)
from anyio.lowlevel import RunVar

from gossipcache.client.arguments import AnyPath
from gossipcache.client.cache import Cache
from gossipcache.client.deadline import Deadline
from gossipcache.client.file import EntryWriter
from gossipcache.errors import UsageError
from gossipcache.model.results import (
    ClusterEntry,
    EntryVersion,
    ImportResult,
    LocalEntry,
    ProgressCallback,
)
from gossipcache.requests import TaskQuery, Version

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

P = ParamSpec("P")
R = TypeVar("R")

MAX_CONCURRENT_CALLS = 1000
"""Each call takes a thread and a connection. A node accepts slightly more connections."""
CALL_DESCRIPTORS, FILE_CALL_DESCRIPTORS = 2, 25
"""How much of the process's limit on descriptors we allow for a call of each kind.

A call needs one, or about ten if it works on files. The rest is left for the other kind, and for
the program.
"""
_WRITE_HINT = "build the text first, and then await file.write(text.encode())"

_call_slots: RunVar[dict[int, Semaphore]] = RunVar("gossipcache")
"""For each event loop, by the allowance of descriptors."""


def _make_async(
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


@asynccontextmanager
async def _hold_slot(
    timeout_s: float | None, descriptors: int = CALL_DESCRIPTORS
) -> AsyncIterator[float | None]:
    """Hold a slot during the block, and yield what is left of `timeout_s`, or raise `TimedOut`."""
    slots, deadline, action = _get_call_slots(descriptors), Deadline(timeout_s), "start the call"
    while True:
        with move_on_after(deadline.remaining_s):
            await slots.acquire()
            break
        deadline.check(action)
    try:
        yield deadline.delegate(action)
    finally:
        slots.release()


def _get_call_slots(descriptors: int) -> Semaphore:
    slots = _call_slots.get({})
    if descriptors not in slots:
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        count = math.ceil(limit / descriptors)
        slots[descriptors] = Semaphore(min(count, MAX_CONCURRENT_CALLS))
        _call_slots.set(slots)
    return slots[descriptors]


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
    get = _make_async(Cache.get, FILE_CALL_DESCRIPTORS)
    read = _make_async(Cache.read)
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
        async with from_thread.BlockingPortal() as portal:
            call = partial(
                cache.get_or_create,
                name,
                partial(portal.call, create),
                tag,
                ttl_s=ttl_s,
                copies=copies,
                times=times,
                timeout_s=timeout_s,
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
    ) -> AbstractAsyncContextManager[AsyncEntryFile]: ...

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
        if_digest: str | None = None,
        timeout_s: float | None = None,
    ) -> AbstractAsyncContextManager[AsyncEntryFile]: ...

    @asynccontextmanager
    async def open(
        self,
        name: str,
        mode: Literal["rb", "wb", "xb"] = "rb",
        *,
        tag: str = "",
        timeout_s: float | None = None,
        **options: Any,
    ) -> AsyncIterator[AsyncEntryFile]:
        """Open an entry for the duration of an `async with` block; see `Cache.open`.

        A write that is cancelled or not awaited publishes nothing. The file is unusable after a
        cancelled call.
        """
        cache = self._cache._clone()
        async with _hold_slot(timeout_s):
            file = await _call_in_thread(
                cache, lambda: cache.open(name, mode, tag=tag, timeout_s=timeout_s, **options)
            )
        async_file = AsyncEntryFile(cache, file, timeout_s)
        try:
            yield async_file
            if async_file._unawaited_write_count:  # As after `json.dump(value, file)`.
                raise UsageError(f"cannot import {name!r}: a write was not awaited", _WRITE_HINT)
            async with _hold_slot(timeout_s):
                await _call_in_thread(cache, lambda: file.__exit__(None, None, None))
        finally:
            if isinstance(file, EntryWriter):
                file.discard()

    def watch(
        self, name: str, tag: str = "", *, timeout_s: float | None = None
    ) -> AsyncIterator[EntryVersion]:
        """Return an async iterator over the versions of an entry; see `Cache.watch`."""
        return _VersionIterator(self, TaskQuery(name, tag), timeout_s)

    async def _run_in_thread(self, work: Callable[[Cache], R]) -> R:
        cache = self._cache._clone()
        return await _call_in_thread(cache, partial(work, cache))


class AsyncEntryFile:
    """The binary file that `AsyncCache.open` yields."""

    def __init__(self, cache: Cache, file: io.BufferedIOBase, timeout_s: float | None) -> None:
        self._cache, self._file, self._timeout_s = cache, file, timeout_s
        self._unawaited_write_count = 0

    @property
    def result(self) -> ImportResult | None:
        """The entry that a written file was published as, once the block has exited."""
        return self._file.result if isinstance(self._file, EntryWriter) else None

    async def read(self, count: int = -1) -> bytes:
        """Read up to `count` bytes, or the rest of the file."""
        async with _hold_slot(self._timeout_s):
            return await _call_in_thread(self._cache, partial(self._file.read, count))

    def write(self, data: ReadableBuffer) -> Coroutine[Any, Any, int]:
        """Append all of `data`, and return its size in bytes. This must be awaited."""
        self._unawaited_write_count += 1
        return self._write(data)

    async def _write(self, data: ReadableBuffer) -> int:
        self._unawaited_write_count -= 1
        return await _call_in_thread(self._cache, partial(self._file.write, data))

    async def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Change the position of a file that is open for reading, and return the new one."""
        return await _call_in_thread(self._cache, partial(self._file.seek, offset, whence))

    async def tell(self) -> int:
        """Return the current position."""
        return await _call_in_thread(self._cache, self._file.tell)


async def _call_in_thread(cache: Cache, work: Callable[[], R]) -> R:
    """Run `work`, which uses `cache`, in a worker thread.

    On cancellation we shut down its connections, which stops both the node's work and the thread.
    """
    limiter = CapacityLimiter(1)  # The default one would make unrelated calls wait for each other.
    try:
        return await to_thread.run_sync(work, abandon_on_cancel=True, limiter=limiter)
    except get_cancelled_exc_class():
        cache._abort_calls()
        raise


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
