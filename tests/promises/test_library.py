"""Promise 3 for the library: every call ends on time, and no async call waits for another."""

import inspect
import math
import os
import resource
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, get_overloads

import anyio
import pytest

from gossipcache import AsyncCache, Cache
from gossipcache.client.transport.api import RESPONSE_GRACE_S
from gossipcache.client.transport.http import HUNG_NODE_HINT
from gossipcache.errors import NodeUnreachable, PartialFailure, TimedOut
from gossipcache.home.directory import Home
from gossipcache.home.node_lock import find_running_node
from gossipcache.testing import LocalNode, cluster
from tests.promises.library_calls import LARGE_BYTES, METHODS_THAT_NEVER_WAIT, ROWS, Call, Row
from tests.promises.table import check_cells

TIMEOUT_S = 3.0
SLACK_S = 3.0
"""Allows for a busy machine."""
WAITING_CALL_COUNT = 500
LIMIT_S = 60.0
DESCRIPTOR_LIMIT = 1024
"""The default of most systems."""

each_runtime = pytest.mark.parametrize("runtime", ["asyncio", "trio"])


def list_methods(cls: type) -> set[str]:
    return {name for name in dir(cls) if not name.startswith("_")} - METHODS_THAT_NEVER_WAIT


def test_every_method_has_a_row() -> None:
    assert {key.split()[0] for key in ROWS} == list_methods(Cache) == list_methods(AsyncCache)


@pytest.mark.parametrize("name", ["__init__", *sorted(list_methods(Cache))])
def test_both_classes_take_same_arguments(name: str) -> None:
    def describe(cls: type) -> list[list[object]]:
        method = getattr(cls, name)
        signatures = map(inspect.signature, get_overloads(method) or [method])
        return [
            [(item.name, item.kind, item.default) for item in signature.parameters.values()]
            for signature in signatures
        ]

    assert describe(Cache) == describe(AsyncCache)


@contextmanager
def freeze(node: LocalNode) -> Iterator[None]:
    running = find_running_node(Home(node.home))
    assert running is not None
    os.kill(running.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(running.pid, signal.SIGCONT)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[LocalNode]]:
    """Yield a holder and a caller, with the entries and the sources that the rows need."""
    (tmp_path / "tree").mkdir()

    def write_sources() -> None:
        for path in (tmp_path / "file", tmp_path / "tree/file"):
            path.write_bytes(os.urandom(LARGE_BYTES))

    # The tests are about a holder that is silent. On a busy machine, they outlast its suspicion.
    with cluster(3, {"swim.suspicion_factor": LIMIT_S}) as (holder, caller, _):
        write_sources()
        holder.import_files([tmp_path / "file", tmp_path / "tree"])
        write_sources()  # Otherwise the caller's own imports would make it a holder too.
        for name in ("moved", "deleted", "prefix/a", "prefix/b", "prefix/c"):
            holder.import_bytes(b"data", name)
        caller.import_bytes(b"data", "pushed")
        for content in (b"old", b"new"):
            caller.import_bytes(content, "rolled-back", replace=True)
        yield [holder, caller]


def check_rows(
    subtests: pytest.Subtests,
    check: Callable[[Row, Call], None],
    home: Path,
    sources: Path,
    timeout_s: float,
) -> None:
    cells = {}
    for key, row in ROWS.items():
        (sources / f"for {key}").mkdir()
        call = Call(Cache(home, start=False), timeout_s, sources / f"for {key}", sources)
        cells[key] = partial(check, row, call)
    check_cells(subtests, cells)


@contextmanager
def expect_end_within(limit_s: float) -> Iterator[None]:
    started_at = time.monotonic()
    yield
    assert time.monotonic() - started_at < limit_s + SLACK_S


@pytest.mark.slow
def test_call_ends_on_time_with_answer_of_node_when_holder_is_frozen(
    subtests: pytest.Subtests, nodes: list[LocalNode], tmp_path: Path
) -> None:
    def check(row: Row, call: Call) -> None:
        with expect_end_within(TIMEOUT_S + RESPONSE_GRACE_S):
            if row.needs_holder:
                expected = (TimedOut, NodeUnreachable) if row.probes_holder else TimedOut
                with pytest.raises(expected) as caught:
                    row.run(call)
                assert caught.value.hint != HUNG_NODE_HINT
            else:
                with suppress(TimedOut, NodeUnreachable, PartialFailure):
                    row.run(call)

    holder, caller = nodes
    with freeze(holder):
        check_rows(subtests, check, caller.home, tmp_path, TIMEOUT_S)


@pytest.mark.slow
def test_call_ends_on_time_when_own_node_is_frozen(
    subtests: pytest.Subtests, nodes: list[LocalNode], tmp_path: Path
) -> None:
    def check(row: Row, call: Call) -> None:
        with (
            expect_end_within(TIMEOUT_S + RESPONSE_GRACE_S),
            pytest.raises((TimedOut, PartialFailure)),
        ):
            row.run(call)

    _, caller = nodes
    with freeze(caller):
        check_rows(subtests, check, caller.home, tmp_path, TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.parametrize("timeout_s", [LIMIT_S, math.inf])
def test_call_succeeds_when_it_has_enough_time(
    subtests: pytest.Subtests, nodes: list[LocalNode], tmp_path: Path, timeout_s: float
) -> None:
    def check(row: Row, call: Call) -> None:
        row.run(call)

    _, caller = nodes
    caller.import_bytes(b"data", "never")
    check_rows(subtests, check, caller.home, tmp_path, timeout_s)


@pytest.mark.parametrize("timeout_s", [0, -1])
def test_call_expires_at_once_when_no_time_is_left(
    subtests: pytest.Subtests, tmp_path: Path, timeout_s: float
) -> None:
    """There is no node, so any attempt to reach one would raise another error."""

    def check(row: Row, call: Call) -> None:
        with pytest.raises(TimedOut):
            row.run(call)

    check_rows(subtests, check, tmp_path / "home", tmp_path, timeout_s)


@contextmanager
def limit_descriptors(count: int) -> Iterator[None]:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (count, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def count_descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


async def wait_for_descriptors(is_expected: Callable[[int], bool]) -> None:
    while not is_expected(count_descriptors()):  # noqa: ASYNC110
        await anyio.sleep(0.1)


@pytest.mark.slow
@each_runtime
def test_waiting_async_calls_hold_up_no_other_and_let_go_when_cancelled(
    nodes: list[LocalNode], runtime: str
) -> None:
    holder, caller = nodes
    cache, checkout_count = AsyncCache(caller.home), 30

    async def watch(name: str) -> None:
        await anext(cache.watch(name))

    async def use() -> None:
        before = count_descriptors()
        with anyio.fail_after(LIMIT_S):
            async with anyio.create_task_group() as waiting:
                for number in range((WAITING_CALL_COUNT - checkout_count) // 2):
                    waiting.start_soon(watch, f"never-{number}")
                    waiting.start_soon(cache.read, "file")
                for _ in range(checkout_count):
                    waiting.start_soon(cache.get, "file")
                await wait_for_descriptors(lambda count: count >= before + WAITING_CALL_COUNT)
                assert await cache.read("pushed") == b"data"
                assert (await cache.get("pushed")).read_bytes() == b"data"
                waiting.cancel_scope.cancel()
            await wait_for_descriptors(lambda count: count < before + 20)  # The pool keeps a few.

    with freeze(holder), limit_descriptors(DESCRIPTOR_LIMIT):
        anyio.run(use, backend=runtime)


@pytest.mark.slow
@each_runtime
def test_burst_of_async_calls_succeeds_when_it_exceeds_descriptor_limit(
    tmp_path: Path, runtime: str
) -> None:
    export_count = DESCRIPTOR_LIMIT // 4

    async def use(cache: AsyncCache) -> None:
        calls: list[Any] = [partial(cache.read, "file")] * DESCRIPTOR_LIMIT
        calls += [
            partial(cache.export, "file", tmp_path / str(number)) for number in range(export_count)
        ]
        async with anyio.create_task_group() as burst:
            for call in calls:
                burst.start_soon(call)

    with cluster(1) as (node,):
        node.import_bytes(os.urandom(200_000), "file")
        with limit_descriptors(DESCRIPTOR_LIMIT):
            anyio.run(use, AsyncCache(node.home), backend=runtime)
    assert len(os.listdir(tmp_path)) == export_count
