"""The library for programs that run on Trio or asyncio."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from anyio import CapacityLimiter, from_thread, get_cancelled_exc_class, to_thread
from anyio.lowlevel import RunVar

from gossipcache.client.api import ControlClient
from gossipcache.client.arguments import (
    AnyPath,
    Ended,
    Exportable,
    Importable,
    cut,
    export_requests,
    import_requests,
)
from gossipcache.client.batches import export_files, import_files
from gossipcache.client.cache import Cache
from gossipcache.model.results import ExportResult, ImportResult, Version
from gossipcache.requests import TaskQuery

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

CALLS_AT_ONCE = 40
"""Each call has a thread. More calls wait for their turn."""

_limiter: RunVar[CapacityLimiter] = RunVar("gossipcache")
"""Of each event loop. A node in the same program needs the threads of the usual limiter."""


def _awaited(
    verb: Callable[Concatenate[Cache, P], R],
) -> Callable[Concatenate[AsyncCache, P], Coroutine[Any, Any, R]]:
    """A method of `Cache` as one of `AsyncCache`."""

    @wraps(verb)
    async def method(self: AsyncCache, /, *args: P.args, **options: P.kwargs) -> R:
        given: dict[str, Any] = options
        if (progress := given.get("progress")) is not None:
            given["progress"] = partial(from_thread.run_sync, progress)
        return await self._call(lambda cache: verb(cache, *args, **options))

    return method


class AsyncCache:
    """`Cache` for programs that run on Trio or asyncio: the same methods, to be awaited.

    A cancelled call ends its work in the node. `progress` is called in the thread of the event
    loop. For `open`, use a `Cache` in a thread.
    """

    def __init__(self, home: AnyPath | None = None, *, start: bool = True) -> None:
        """As of `Cache`."""
        self._cache = Cache(home, start=start)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exc_info: object) -> None:
        self._cache.close()

    def __repr__(self) -> str:
        return f"Async{self._cache!r}"

    import_file = _awaited(Cache.import_file)
    import_bytes = _awaited(Cache.import_bytes)
    get = _awaited(Cache.get)
    read = _awaited(Cache.read)
    files = _awaited(Cache.files)
    export = _awaited(Cache.export)
    exists = _awaited(Cache.exists)
    stat = _awaited(Cache.stat)
    push = _awaited(Cache.push)
    follow = _awaited(Cache.follow)
    unfollow = _awaited(Cache.unfollow)
    followed = _awaited(Cache.followed)
    delete = _awaited(Cache.delete)
    pin = _awaited(Cache.pin)
    unpin = _awaited(Cache.unpin)
    tasks = _awaited(Cache.tasks)
    list_all = _awaited(Cache.list_all)
    members = _awaited(Cache.members)

    def watch(self, cid: str, tag: str = "") -> AsyncIterator[Version]:
        """As `Cache.watch`, for `async for`."""
        return _Versions(self, TaskQuery(cid, tag))

    async def import_files(self, files: Iterable[Importable]) -> AsyncIterator[Ended[ImportResult]]:
        """As `Cache.import_files`, for `async for`."""
        for batch in cut(import_requests(files)):
            for ended in await self._call(partial(_together, import_files, batch)):
                yield ended

    async def export_files(
        self, tasks: Iterable[Exportable], *, overwrite: bool = False, sync: bool = False
    ) -> AsyncIterator[Ended[ExportResult]]:
        """As `Cache.export_files`, for `async for`."""
        for batch in cut(export_requests(tasks, overwrite=overwrite, sync=sync)):
            for ended in await self._call(partial(_together, export_files, batch)):
                yield ended

    async def _call(self, work: Callable[[Cache], R]) -> R:
        """Runs `work` in a thread. A cancellation closes the connection to the node, and both the
        node and the thread end their work."""
        try:
            limiter = _limiter.get()
        except LookupError:
            limiter = CapacityLimiter(CALLS_AT_ONCE)
            _limiter.set(limiter)
        cache = self._cache._for_one_call()
        try:
            return await to_thread.run_sync(work, cache, abandon_on_cancel=True, limiter=limiter)
        except get_cancelled_exc_class():
            cache._abort()
            raise


class _Versions(AsyncIterator[Version]):
    """Not a generator, since Trio warns of one that a `break` leaves unfinished."""

    def __init__(self, cache: AsyncCache, task: TaskQuery) -> None:
        self._cache, self._task, self._last = cache, task, 0

    async def __anext__(self) -> Version:
        task, last = self._task, self._last
        found = await self._cache._call(lambda cache: cache._await_version(task, last))
        self._last = found.version
        return found


def _together(verb: Callable[[ControlClient, list[T]], R], batch: list[T], cache: Cache) -> R:
    return verb(cache._node(), batch)
