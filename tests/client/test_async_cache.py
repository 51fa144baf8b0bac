"""Tests for the limits that `AsyncCache` puts on concurrent calls."""

import multiprocessing
import os
import resource
import signal
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import pytest
from anyio.abc import TaskStatus

from gossipcache import AsyncCache
from gossipcache.client.library import async_cache
from gossipcache.client.library.file import WRITE_BUFFER_BYTES
from gossipcache.errors import NodeUnreachable, TimedOut
from gossipcache.home.directory import Home
from gossipcache.home.node_lock import find_running_node
from gossipcache.testing import LocalNode, cluster

DESCRIPTOR_LIMIT = 96
CONNECTION_SLOT_COUNT = 18
"""A sixth of `DESCRIPTOR_LIMIT`, in whole sets of three."""
LIMIT_S = 60.0

Program = Callable[[AsyncCache], Awaitable[None]]

pytestmark = pytest.mark.slow


@pytest.fixture
def node() -> Iterator[LocalNode]:
    with cluster(1) as (node,):
        yield node


def run_with_few_descriptors(program: Program, node: LocalNode, runtime: str) -> None:
    """Run `program` in a new process, whose descriptors do not depend on earlier tests."""
    context = multiprocessing.get_context("spawn")
    process = context.Process(target=run_program, args=(program, node.home, runtime))
    process.start()
    process.join(LIMIT_S)
    process.kill()
    process.join()
    assert process.exitcode == 0


def run_program(program: Program, home: Path, runtime: str) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTOR_LIMIT, DESCRIPTOR_LIMIT))
    anyio.run(program, AsyncCache(home, start=False), backend=runtime)


async def write(cache: AsyncCache, name: str, size_bytes: int = WRITE_BUFFER_BYTES) -> None:
    async with cache.open(name, "wb") as file:
        await file.write(bytes(size_bytes))


async def create_file(path: Path) -> None:
    await anyio.Path(path).write_bytes(b"data")


async def make_bursts(node_pid: int, cache: AsyncCache) -> None:
    async_cache.STALL_S = LIMIT_S  # On a busy machine, the queue would seem to stall.

    async def read(_name: str) -> None:
        async with cache.open("small/0") as file:
            assert await file.read() == b"\0"

    calls: dict[str, Callable[[str], Any]] = {
        "small": partial(write, cache, size_bytes=1),
        "large": partial(write, cache),
        "read": read,
        "list": cache.list,
        "created": partial(cache.get_or_create, create=create_file),
    }
    for kind, call in calls.items():
        async with anyio.create_task_group() as burst:
            os.kill(node_pid, signal.SIGSTOP)  # No call can end before the last has started.
            for number in range(DESCRIPTOR_LIMIT):
                burst.start_soon(call, f"{kind}/{number}")
            try:
                await anyio.sleep(0.3)
            finally:
                os.kill(node_pid, signal.SIGCONT)


def test_bursts_succeed_when_they_exceed_descriptor_limit(node: LocalNode) -> None:
    running = find_running_node(Home(node.home))
    assert running is not None
    run_with_few_descriptors(partial(make_bursts, running.pid), node, "asyncio")


async def hold_files_open(cache: AsyncCache) -> None:
    writer_count, open_count, all_open = 3 * CONNECTION_SLOT_COUNT, 0, anyio.Event()

    async def wait_for_others(name: str) -> None:
        nonlocal open_count
        async with cache.open(name, "wb") as file:
            await file.write(bytes(WRITE_BUFFER_BYTES))
            open_count += 1
            if open_count == writer_count:
                all_open.set()
            await all_open.wait()

    async with AsyncExitStack() as stack, anyio.create_task_group() as writers:
        for number in range(DESCRIPTOR_LIMIT):
            file = await stack.enter_async_context(cache.open(f"small/{number}", "wb"))
            await file.write(b"data")
        for number in range(writer_count):
            writers.start_soon(wait_for_others, f"large/{number}")


def test_open_does_not_hang_when_more_files_are_held_than_slots(node: LocalNode) -> None:
    run_with_few_descriptors(hold_files_open, node, "trio")


async def create_side_by_side(cache: AsyncCache) -> None:
    async_cache.STALL_S = LIMIT_S  # Calls that end one after another never look like a stall.
    started, all_started = list[Path](), anyio.Event()

    async def create(path: Path) -> None:
        started.append(path)
        if len(started) == DESCRIPTOR_LIMIT // 10:
            all_started.set()
        await all_started.wait()
        await create_file(path)

    async with anyio.create_task_group() as callers:
        for number in range(DESCRIPTOR_LIMIT // 10):
            callers.start_soon(cache.get_or_create, f"shard/{number}", create)


def test_get_or_create_waits_for_no_other_while_descriptors_are_plentiful(node: LocalNode) -> None:
    run_with_few_descriptors(create_side_by_side, node, "asyncio")


async def create_beside_open_files(cache: AsyncCache) -> None:
    async_cache.STALL_S = LIMIT_S
    for _ in range(DESCRIPTOR_LIMIT * 6 // 10):
        os.open(os.devnull, os.O_RDONLY)
    async with anyio.create_task_group() as callers:
        for number in range(DESCRIPTOR_LIMIT // 3):
            callers.start_soon(cache.get_or_create, f"shard/{number}", create_file)


def test_get_or_create_queues_when_program_holds_most_descriptors(node: LocalNode) -> None:
    run_with_few_descriptors(create_beside_open_files, node, "asyncio")


async def create_on_slow_disk(cache):
    async_cache.STALL_S = LIMIT_S
    # A checkout has most of its descriptors open while it syncs.
    os.fsync = os.fdatasync = lambda _fd: time.sleep(0.2)
    for number in range(CONNECTION_SLOT_COUNT):
        await cache.import_bytes(b"data", f"stored/{number}")
    for folder in ("new", "stored"):
        async with anyio.create_task_group() as callers:
            for number in range(CONNECTION_SLOT_COUNT):
                callers.start_soon(cache.get_or_create, f"{folder}/{number}", create_file)


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
def test_get_or_create_queues_its_checkout_when_disk_is_slow(node, runtime):
    run_with_few_descriptors(create_on_slow_disk, node, runtime)


async def create_behind_other_calls(cache):
    for name in ("stored", "other"):
        await cache.import_bytes(b"data", name)
    async with AsyncExitStack() as stack:
        descriptors = async_cache.FILE_CALL_DESCRIPTORS
        for _ in range(DESCRIPTOR_LIMIT // 2 // descriptors):  # As so many long downloads would.
            await stack.enter_async_context(async_cache._hold_slot(None, descriptors))
        assert (await cache.get_or_create("new", create_file)).read_bytes() == b"data"
        for _ in range(2):  # The first call writes the checkout.
            assert (await cache.get("stored")).read_bytes() == b"data"
            assert (await cache.get_or_create("other", create_file)).read_bytes() == b"data"
        with pytest.raises(TimedOut):
            await cache.get_or_create("remote", create_file, timeout_s=0.5)
        async with anyio.create_task_group() as downloads:
            for _ in range(DESCRIPTOR_LIMIT):  # They outnumber the slots of any kind.
                downloads.start_soon(cache.get, "remote")
            await anyio.wait_all_tasks_blocked()
            assert (await cache.get("stored")).read_bytes() == b"data"
            await stack.aclose()


def test_hit_and_new_output_do_not_wait_for_downloads():
    with cluster(2) as (node, holder):
        holder.import_bytes(b"remote", "remote")
        run_with_few_descriptors(create_behind_other_calls, node, "trio")


async def use_all_slots(cache: AsyncCache) -> None:
    async_cache.STALL_S = LIMIT_S  # New slots would hide a deadlock or a leak.

    async def create(path: Path) -> None:
        await cache.get_or_create("inner", create_file)
        await create_file(path)

    async def hold(name: str, *, task_status: TaskStatus[None]) -> None:
        async with cache.open(name, "wb") as file:
            await file.write(bytes(WRITE_BUFFER_BYTES))
            task_status.started()
            await anyio.sleep_forever()

    async def write_too_late() -> None:
        async with cache.open("late", "wb", timeout_s=1) as file:
            with pytest.raises(TimedOut):
                await file.write(bytes(WRITE_BUFFER_BYTES))

    async with anyio.create_task_group() as callers:
        for number in range(2 * CONNECTION_SLOT_COUNT):
            callers.start_soon(cache.get_or_create, f"outer/{number}", create)

    async with anyio.create_task_group() as holders:
        for number in range(CONNECTION_SLOT_COUNT):
            await holders.start(hold, f"held/{number}")
        holders.start_soon(write, cache, "cancelled")
        with pytest.raises(NodeUnreachable):
            await write_too_late()
        holders.cancel_scope.cancel()
    assert not await cache.exists("late")

    async with anyio.create_task_group() as holders:
        for number in range(CONNECTION_SLOT_COUNT):
            await holders.start(hold, f"held/{number}")
        holders.cancel_scope.cancel()


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
def test_slots_allow_nesting_timeouts_and_cancellation(node: LocalNode, runtime: str) -> None:
    run_with_few_descriptors(use_all_slots, node, runtime)
