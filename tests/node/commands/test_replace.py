"""`import --replace`: a name moves to new content. Readers see the old or the new content."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import chain, repeat
from typing import Any
from unittest.mock import DEFAULT, patch

import pytest
import trio

from gossipcache.errors import Conflict, TimedOut
from gossipcache.model.config import TransferConfig
from gossipcache.model.results import ImportResult
from gossipcache.node.content.inline_fetch import find_one
from sim.cluster.client import SimNode
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.machine import NodeKilled
from tests.node.harness import make_export_request, make_import_request, query, read, run_in_cluster

SIZE = 3 * PIECE_BYTES


def content(number: int, size: int = SIZE) -> bytes:
    """The content of one version, which begins with its number."""
    return (b"%08d" % number).ljust(size, b"%d" % (number % 10))


async def move(world: SimCluster, name: str, data: bytes, **options: object) -> ImportResult:
    """Imports `data` as `latest` on a node."""
    path = world.machines[name].write_user_file(f"in-{data[:8].decode()}", data)
    request = make_import_request(path, "latest", **({"replace": True} | options))
    return await world.run_on_node(name, partial(SimNode.import_file, request=request))


async def seen_by(world: SimCluster, name: str) -> bytes:
    """What an export on a node gives now."""
    request = make_export_request("latest", "out", overwrite=True)
    world.machines[name].write_user_file("out", b"")
    await world.run_on_node(name, lambda node: node.export(request))
    found = read(world, name, "out")
    assert found is not None
    return found


async def watch(world: SimCluster, name: str, size: int) -> None:
    """Reads the name again and again. It is never missing, and never goes back."""
    last = -1
    while True:
        found = await seen_by(world, name)
        number = int(found[:8])
        assert found == content(number, size)
        assert number >= last
        last = number
        await trio.sleep(0.05)


def moved_in_turn(times: int, size: int) -> None:
    async def test(world: SimCluster) -> None:
        await move(world, "n0", content(0, size))
        async with trio.open_nursery() as nursery:
            for reader in ("n3", "n4"):
                nursery.start_soon(watch, world, reader, size)
            for number in range(1, times):
                await move(world, f"n{number % 3}", content(number, size))
            nursery.cancel_scope.cancel()
        for name in world.running_names():
            assert await seen_by(world, name) == content(times - 1, size)
        found = await world.run_on_node("n4", lambda node: node.history(query("latest")))
        assert len(found.versions) == 8
        assert [one.name for one in found.versions] == [
            f"n{number % 3}" for number in range(times - 8, times)
        ]

    run_in_cluster(test, nodes=5)


@pytest.mark.parametrize("size", [100, SIZE])
def test_reads_are_monotonic_during_replacement(size: int) -> None:
    moved_in_turn(30, size)


@pytest.mark.soak
@pytest.mark.parametrize("size", [100, SIZE])
def test_reads_are_monotonic_over_thousand_replacements(size: int) -> None:
    moved_in_turn(1000, size)


def test_export_does_not_return_known_stale_version_on_record_timeout() -> None:
    async def test(world: SimCluster) -> None:
        await move(world, "n0", content(0))
        assert await seen_by(world, "n1") == content(0)
        await move(world, "n0", content(1))
        await world.run_on_node(
            "n1", lambda node: node.wait_for_version(query("latest"), 0, timeout_s=10.0)
        )
        records = world.node("n1").services.records
        answers = chain([TimedOut("no answer")], repeat(DEFAULT))
        with patch.object(records, "read", wraps=records.read, side_effect=answers):
            assert await seen_by(world, "n1") == content(1)

    run_in_cluster(test)


@pytest.mark.parametrize("ends_by", ["a power cut", "Ctrl-C"])
def test_interrupted_replace_leaves_old_or_new_content(ends_by: str) -> None:
    async def replace(world: SimCluster, number: int, within_s: float) -> None:
        with suppress(NodeKilled), trio.move_on_after(within_s if ends_by == "Ctrl-C" else 10.0):
            await move(world, "n0", content(number))

    async def test(world: SimCluster) -> None:
        await move(world, "n0", content(0))
        last, seen = 0, set()
        for number in range(1, 16):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(replace, world, number, number / 1000)
                await trio.sleep(number / 1000)
                if ends_by == "a power cut":
                    await world.kill("n0", power_loss=True)
            if ends_by == "a power cut":
                await world.start("n0")
                await world.wait_converged(3)
            await world.expect_eventually("it is settled", lambda: has_settled(world), 60.0)
            found = int((await seen_by(world, "n1"))[:8])
            assert found in (last, number)
            seen.add(found == number)
            last = found
        assert seen == {False, True}

    def has_settled(world: SimCluster) -> bool:
        tasks = world.node("n0").services.store.tasks(unpublished=True)
        return all(task.published or task.earlier_of for task in tasks)

    run_in_cluster(test)


def test_interrupted_replace_can_be_retried_immediately() -> None:
    async def test(world: SimCluster) -> None:
        await move(world, "n0", content(0))
        for number in range(1, 15):
            with trio.move_on_after(number / 1000):
                await move(world, "n0", content(number))
            with trio.fail_after(2.0):
                await move(world, "n0", content(number))

    run_in_cluster(test)


@pytest.mark.parametrize("size", [100, SIZE])
def test_concurrent_export_does_not_disturb_replace(size: int) -> None:
    async def test(world: SimCluster) -> None:
        await move(world, "n1", content(0, size))

        async def read(after_s: float) -> None:
            await trio.sleep(after_s)
            await seen_by(world, "n0")

        for number in range(1, 15):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(read, number / 1000)
                await move(world, "n0", content(number, size))
            assert await seen_by(world, "n2") == content(number, size)
            await move(world, "n1", content(number + 100, size))
            await world.delete("n0", "latest", local=True, force=True)

    run_in_cluster(test)


def test_concurrent_replacements_converge_on_one_version() -> None:
    async def test(world: SimCluster) -> None:
        await move(world, "n0", content(0))
        digests: dict[str, int] = {}

        async def write(number: int) -> None:
            result = await move(world, f"n{number % 5}", content(number, 100))
            digests[result.digest] = number

        async with trio.open_nursery() as nursery:
            for number in range(1, 31):
                nursery.start_soon(write, number)
        assert len(digests) == 30
        found = await world.run_on_node("n4", lambda node: node.history(query("latest")))
        last = digests[found.versions[-1].digest]
        for name in world.running_names():
            assert await seen_by(world, name) == content(last, 100)

    run_in_cluster(test, nodes=5)


def test_replace_enforces_if_digest() -> None:
    async def test(world: SimCluster) -> None:
        first = await move(world, "n0", content(1), replace=False, if_digest="none")
        with pytest.raises(Conflict, match="already exists"):
            await move(world, "n1", content(2), replace=False)
        with pytest.raises(Conflict):
            await move(world, "n1", content(2), if_digest="none")
        second = await move(world, "n1", content(2), if_digest=first.digest)
        with pytest.raises(Conflict):
            await move(world, "n2", content(3), if_digest=first.digest)
        assert await seen_by(world, "n2") == content(2)
        assert second.digest != first.digest

    run_in_cluster(test)


def test_conditional_replace_can_be_retried_after_losing_race() -> None:
    async def test(world: SimCluster) -> None:
        first = await move(world, "n0", content(0))
        lost: list[str] = []

        async def write(name: str) -> None:
            try:
                await move(world, name, content(1 + int(name[1])), if_digest=first.digest)
            except Conflict:
                lost.append(name)

        async with trio.open_nursery() as nursery:
            for name in ("n0", "n1", "n2"):
                nursery.start_soon(write, name)
        assert len(lost) == 2
        with trio.fail_after(1.0):
            for name in lost:
                await move(world, name, content(9))

    run_in_cluster(test)


def test_exactly_one_concurrent_create_succeeds() -> None:
    async def test(world: SimCluster) -> None:
        won: list[int] = []

        async def write(number: int) -> None:
            try:
                await move(world, f"n{number % 3}", content(number, 100), if_digest="none")
                won.append(number)
            except Conflict:
                pass

        async with trio.open_nursery() as nursery:
            for number in range(1, 16):
                nursery.start_soon(write, number)
        (winner,) = won
        assert await seen_by(world, "n1") == content(winner, 100)

    run_in_cluster(test)


def test_reader_gets_old_version_when_replaced_before_first_piece() -> None:
    async def test(world: SimCluster) -> None:
        async def find_in_time(*args: Any) -> Any:
            found = await find_one(*args)
            await move(world, "n1", content(1))
            return found

        async def read_all(node: SimNode) -> bytes:
            async with node.open_reader(query("latest")) as reader:
                return await reader.read(0, reader.size)

        await move(world, "n0", content(0))
        with patch("gossipcache.node.commands.read.find_one", find_in_time):
            assert await world.run_on_node("n2", read_all) == content(0)

    run_in_cluster(test)


def test_open_reader_keeps_its_version_after_replace() -> None:
    async def test(world: SimCluster) -> None:
        async def read_late(node: SimNode) -> bytes:
            async with node.open_reader(query("latest")) as reader:
                await move(world, "n0", content(1, 2 * SIZE))
                return await reader.read(0, reader.size)

        await move(world, "n0", content(0))
        assert await world.run_on_node("n0", read_late) == content(0)

    run_in_cluster(test)


def test_new_reader_gets_new_version_while_old_one_is_downloading() -> None:
    async def test(world: SimCluster) -> None:
        began = trio.Event()

        async def read_all(node: SimNode) -> bytes:
            async with node.open_reader(query("latest")) as reader:
                began.set()
                return await reader.read(0, reader.size)

        await move(world, "n0", content(0, 40 * PIECE_BYTES))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.run_on_node, "n2", read_all)
            await began.wait()
            await move(world, "n1", content(1))
            assert await world.run_on_node("n2", read_all) == content(1)

    run_in_cluster(test, transfer=TransferConfig(PIECE_BYTES, upload_rate=10 * PIECE_BYTES))


def test_partial_reader_continues_after_replace() -> None:
    """Meanwhile an export of the new content waits on this machine, and says why."""

    async def test(world: SimCluster) -> None:
        began, told = trio.Event(), list[str]()

        async def read_now_and_then(node: SimNode) -> None:
            async with node.open_reader(query("latest"), prefetch=False) as reader:
                assert await reader.read(0, 8) == b"00000000"
                began.set()
                await trio.sleep(30)
                assert await reader.read(reader.size - 8, 8) == b"0" * 8

        async def export(node: SimNode) -> None:
            wanted = make_export_request("latest", "out")
            await node.export(wanted, progress=lambda now: told.append(now.waits_for))

        await move(world, "n0", content(0, 40 * PIECE_BYTES))
        world.machines["n2"].write_user_file("in the folder of the output", b"")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.run_on_node, "n2", read_now_and_then)
            await began.wait()
            await move(world, "n1", content(1))
            await world.run_on_node("n2", export)
        assert read(world, "n2", "out") == content(1)
        assert "a local program that is reading the previous version" in told

    run_in_cluster(test)
