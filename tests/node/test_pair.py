"""Tests of a cluster of two machines, one of which is off. All times are virtual."""

from typing import Any

import pytest
import trio

from gossipcache.errors import EntryNotFound, QuorumLost
from gossipcache.protocol.messages.records import WriteRecordsRequest
from sim.faults import Isolation
from sim.faults.injection.injector import FaultInjector
from tests.node.harness import (
    SendRequest,
    SimCluster,
    intercept_requests,
    list_references,
    read_content,
    run_in_cluster,
)
from tests.node.test_partitions import LARGE, put

MAX_FIRST_WAIT_S = 7.5
MAX_LATER_WAIT_S = 0.5


async def unplug(world: SimCluster, machine: str, for_s: float = 500) -> None:
    """Drop all packets to and from a machine, as if it had lost power."""
    world.oracle.is_linearizable = False
    await FaultInjector(world).inject(Isolation(node=machine, for_s=for_s))


async def check_only_first_write_waits(world: SimCluster, machine: str) -> None:
    with trio.fail_after(MAX_FIRST_WAIT_S):
        assert (await put(world, machine, b"first", replace=True)).warnings
    with trio.fail_after(MAX_LATER_WAIT_S):
        assert (await put(world, machine, b"second", replace=True)).warnings


@pytest.mark.parametrize("earlier_outages", [0, 1, pytest.param(6, marks=pytest.mark.slow)])
def test_write_waits_briefly_when_other_machine_vanishes(earlier_outages: int) -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", LARGE, copies=2)
        for number in range(earlier_outages):
            # These raise the measured round trips and Lifeguard's health score.
            await unplug(world, "n0", for_s=3)
            await put(world, "n1", b"delayed", f"delayed-{number}")
            await trio.sleep(1)
        await unplug(world, "n0")
        await check_only_first_write_waits(world, "n1")

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("is_conditional", [False, True])
def test_write_waits_briefly_when_other_machine_vanishes_during_it(is_conditional: bool) -> None:
    async def test(world: SimCluster) -> None:
        async def unplug_and_send(_target: str, _request: Any, send: SendRequest) -> Any:
            await unplug(world, "n0")
            return await send()

        digest = (await put(world, "n0", b"base")).digest
        with intercept_requests(world, "n1", WriteRecordsRequest, unplug_and_send):
            if not is_conditional:
                await check_only_first_write_waits(world, "n1")
                return
            with trio.fail_after(MAX_FIRST_WAIT_S), pytest.raises(QuorumLost):
                await put(world, "n1", b"new", if_digest=digest)

    run_in_cluster(test, nodes=2)


def test_write_is_confirmed_when_other_machine_is_only_briefly_silent() -> None:
    async def test(world: SimCluster) -> None:
        await unplug(world, "n0", for_s=2)
        assert not (await put(world, "n1", b"patient")).warnings

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_cached_read_does_not_wait_when_only_scheduler_is_off() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", LARGE)
        await world.export("n1", "model")
        await unplug(world, "n0")
        await trio.sleep(15)
        with trio.fail_after(MAX_LATER_WAIT_S):
            assert await read_content(world, "n1", "model") == LARGE

    run_in_cluster(test, nodes=1, peers=1)


@pytest.mark.slow
@pytest.mark.parametrize("has_restarted", [False, True])
def test_warning_and_error_name_machine_that_is_off(has_restarted: bool) -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", LARGE, copies=2)
        await trio.sleep(5)
        await world.kill("n0")
        if has_restarted:
            await world.kill("n1")
            await world.start("n1")
        name_machines = world.node("n1").name_offline_machines
        (warning,) = name_machines(await put(world, "n1", b"new", replace=True)).warnings
        assert warning.startswith("n0 is offline")
        with pytest.raises(QuorumLost) as refusal:
            await put(world, "n1", b"new", "other", if_digest="none")
        assert "n0 is offline" in name_machines(refusal.value).message

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("has_restarted", [False, True])
def test_expired_files_are_removed_by_gc_but_not_in_background(has_restarted: bool) -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n1", b"confirmed", "confirmed", ttl_s=30)
        await put(world, "n1", b"lasting", "lasting", ttl_s=3600)
        await unplug(world, "n0")
        await put(world, "n1", b"provisional", "provisional", ttl_s=30)
        if has_restarted:
            await world.kill("n1")
            await world.start("n1")
        await trio.sleep(200)
        assert len(list_references(world, "n1")) == 3
        assert (
            len((await world.node("n1").services.sweeper.sweep_and_collect_garbage()).removed) == 2
        )
        assert [item.signed.manifest.cid for item in list_references(world, "n1")] == ["lasting"]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_expired_files_make_room_for_import() -> None:
    async def test(world: SimCluster) -> None:
        world.node("n1").services.store.quota.limit_bytes = 3 * len(LARGE) // 2
        await unplug(world, "n0")
        for number in range(3):
            await put(world, "n1", LARGE + bytes([number]), f"build-{number}", ttl_s=10)
            await trio.sleep(15)

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("has_conflict", [False, True])
def test_name_does_not_move_back_when_provisional_replace_expires(has_conflict: bool) -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"old", copies=2)
        await unplug(world, "n1", for_s=60)
        await put(world, "n1", b"new", replace=True, ttl_s=10)
        if has_conflict:
            await put(world, "n0", b"concurrent", replace=True)
        await trio.sleep(20)
        await world.node("n1").services.sweeper.sweep_and_collect_garbage()
        with pytest.raises(EntryNotFound):
            await read_content(world, "n1", "model")
        await trio.sleep(100)
        for machine in ("n0", "n1"):
            if has_conflict:
                assert await read_content(world, machine, "model") == b"concurrent"
            else:
                with pytest.raises(EntryNotFound):
                    await read_content(world, machine, "model")
        assert not any(item.expires_at for item in list_references(world, "n1"))
        assert not world.node("n1").services.status.list_problems()

    run_in_cluster(test, nodes=2)
