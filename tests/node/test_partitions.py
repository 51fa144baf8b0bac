"""Tests of the promise that a partition never silently loses an acknowledged write."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from gossipcache.errors import Conflict, EntryNotFound, NoSpace, QuorumLost
from gossipcache.model.results import ImportResult
from gossipcache.model.warnings import NO_QUORUM_WARNING
from gossipcache.node.commands.pin import RECHECK_INTERVAL_S
from gossipcache.node.warnings import collect_warnings
from gossipcache.protocol.messages.records import OfferRecordsRequest
from gossipcache.requests import DeleteRequest, PinRequest, TaskQuery
from sim.faults import Partition
from sim.faults.injection.injector import FaultInjector
from tests.node.harness import (
    SendRequest,
    SimCluster,
    intercept_requests,
    list_references,
    make_delete_request,
    node_id,
    query,
    read_content,
    run_in_cluster,
)

PARTITION_S = 90.0
SETTLE_S = 30.0
LARGE = bytes(range(256)) * 1024
"""Too large to be sent inline, so that it needs a download session."""


@asynccontextmanager
async def partition(world: SimCluster, *island: str) -> AsyncIterator[None]:
    """Cut off `island` for the block, and wait for the cluster to settle before and after it."""
    world.oracle.is_linearizable = False
    ends_at = trio.current_time() + PARTITION_S
    await FaultInjector(world).inject(Partition(island=island, for_s=PARTITION_S))
    await trio.sleep(SETTLE_S)
    yield
    assert trio.current_time() < ends_at
    await trio.sleep_until(ends_at + 2 * SETTLE_S)
    references = [item for name in world.running_names() for item in list_references(world, name)]
    assert not any(item.is_provisional or item.is_pending for item in references)


async def put(
    world: SimCluster, machine: str, content: bytes, cid: str = "model", **options: object
) -> ImportResult:
    return await world.import_content(machine, cid, 0, content=content, tag="", **options)


async def read_all_tags(world: SimCluster, machine: str) -> dict[str, bytes]:
    """Return the content of "model" by tag, without the hash in a conflict tag."""
    listing = await world.run_on_node(machine, lambda node: node.list_cluster_tasks("model"))
    return {
        task.tag.partition("-")[0]: await read_content(world, machine, "model", tag=task.tag)
        for task in listing.entries
    }


async def forget(world: SimCluster, machine: str, *names: str) -> int:
    return (
        await world.run_on_node(machine, lambda node: node.services.forgetter.forget(names))
    ).epoch


@pytest.mark.slow
def test_provisional_write_becomes_current_when_name_is_unchanged() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"base")
        async with partition(world, "n2"):
            await put(world, "n2", b"draft", replace=True)
            result = await put(world, "n2", b"final", replace=True)
            assert result.warnings[0] == NO_QUORUM_WARNING
            assert await read_content(world, "n2", "model") == b"final"
        assert await read_all_tags(world, "n0") == {"": b"final"}

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("has_base", [False, True])
def test_provisional_write_becomes_conflict_copy_when_name_has_changed(has_base: bool) -> None:
    async def test(world: SimCluster) -> None:
        if has_base:
            await put(world, "n0", b"base")
        async with partition(world, "n2"):
            assert not (await put(world, "n0", b"release", replace=True)).warnings
            await put(world, "n2", b"laptop", replace=True)
        assert await read_all_tags(world, "n1") == {"": b"release", "conflict": b"laptop"}
        assert [problem.code for problem in world.node("n2").services.status.list_problems()] == [
            "conflict"
        ]

    run_in_cluster(test)


@pytest.mark.slow
def test_replace_is_refused_when_name_is_unknown_and_replicas_are_unreachable() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"base")
        owner, replicas, _ = await world.find_record_replicas("n0", "model")
        laptop = next(name for name in world.machines if name not in (owner, *replicas, "n0"))
        async with partition(world, laptop):
            with pytest.raises(QuorumLost):
                await put(world, laptop, b"laptop", replace=True)
            assert (await put(world, laptop, b"laptop")).warnings[0] == NO_QUORUM_WARNING

    run_in_cluster(test, nodes=5)


@pytest.mark.slow
def test_write_survives_deletion_that_saw_only_another_write_of_its_content() -> None:
    async def test(world: SimCluster) -> None:
        world.oracle.is_linearizable = False
        await world.kill("n0")
        await put(world, "n1", b"same")
        await world.kill("n1")
        await world.delete("n2", "model")
        await world.kill("n2")
        await world.start("n0")
        await trio.sleep(SETTLE_S)
        await put(world, "n0", b"same")
        for name in ("n1", "n2"):
            await world.start(name)
            await trio.sleep(SETTLE_S)
        assert await read_all_tags(world, "n2") == {"": b"same"}

    run_in_cluster(test)


@pytest.mark.slow
def test_repeat_keeps_version_history_and_previous_version() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"old")
        first = await put(world, "n0", b"new", replace=True)
        history = await world.run_on_node("n0", lambda node: node.history(query("model")))
        for name in world.running_names():
            again = await put(world, name, b"new", replace=True)
            assert (again.already_present, again.version) == (True, first.version)
        later = await world.run_on_node("n0", lambda node: node.history(query("model")))
        assert later.record_version > history.record_version
        assert replace(later, record_version=history.record_version) == history
        assert await read_content(world, "n1", "model", version="previous") == b"old"

    run_in_cluster(test)


@pytest.mark.slow
def test_pin_stays_with_name_when_its_version_becomes_conflict_copy() -> None:
    async def test(world: SimCluster) -> None:
        async with partition(world, "n2"):
            await put(world, "n0", b"release")
            await put(world, "n2", b"laptop")
            await world.run_on_node("n2", lambda node: node.pin(PinRequest(query("model"))))
        await trio.sleep(RECHECK_INTERVAL_S)
        await world.run_on_node(
            "n2", lambda node: node.services.sweeper.sweep_and_collect_garbage()
        )
        stored = [
            (task.size, task.complete, task.pinned)
            for task in world.node("n2").services.store_lister.list_tasks()
        ]
        assert stored == [(len(b"release"), True, True), (len(b"laptop"), True, False)]

    run_in_cluster(test)


@pytest.mark.slow
def test_provisional_write_is_not_evicted() -> None:
    async def test(world: SimCluster) -> None:
        async with partition(world, "n2", "n3"):
            await put(world, "n2", LARGE, copies=1)
            await world.export("n3", "model", sync=True)  # With this copy, one is spare.
            await trio.sleep(10)
            world.node("n2").services.store.quota.limit_bytes = 3 * len(LARGE) // 2
            with pytest.raises(NoSpace):
                await put(world, "n2", LARGE[::-1], "other")
        assert await read_content(world, "n2", "model") == LARGE

    run_in_cluster(test, nodes=5)


@pytest.mark.slow
def test_deletion_removes_only_what_it_has_seen_when_other_side_has_replaced_name() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"base")
        async with partition(world, "n2"):
            await put(world, "n2", b"laptop", replace=True)
            await world.run_on_node("n0", lambda node: node.delete(make_delete_request("model")))
        assert await read_all_tags(world, "n0") == {"": b"laptop"}
        with pytest.raises(EntryNotFound):
            await world.rollback("n2", "model")

    run_in_cluster(test)


@pytest.mark.slow
def test_conditional_writes_are_refused_when_degraded() -> None:
    async def test(world: SimCluster) -> None:
        digest = (await put(world, "n2", b"base")).digest
        async with partition(world, "n2"):
            await put(world, "n0", b"majority", if_digest=digest)
            with pytest.raises(QuorumLost):
                await put(world, "n2", b"minority", if_digest=digest)
            deletion = DeleteRequest(TaskQuery("model", digest=digest))
            with pytest.raises(QuorumLost):
                await world.run_on_node("n2", lambda node: node.delete(deletion))
            with pytest.raises(Conflict):
                await put(world, "n2", b"without replace")
        assert await read_all_tags(world, "n2") == {"": b"majority"}

    run_in_cluster(test)


@pytest.mark.slow
def test_read_warns_or_fails_when_degraded() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n2", b"old")
        async with partition(world, "n2"):
            await put(world, "n0", b"new", replace=True)
            with collect_warnings() as warnings:
                async with world.node("n2").open_reader(query("model")) as reader:
                    assert await reader.read(0, reader.size) == b"old"
            assert list(warnings) == [NO_QUORUM_WARNING]
            assert NO_QUORUM_WARNING in (await world.export("n2", "model")).warnings
            assert NO_QUORUM_WARNING in (await world.stat("n2", "model")).warnings
            with pytest.raises(QuorumLost):
                await read_content(world, "n2", "model", consistent=True)
            with pytest.raises(QuorumLost):
                await read_content(world, "n2", "absent")
        assert not (await world.export("n2", "model")).warnings

    run_in_cluster(test)


@pytest.mark.slow
def test_provisional_write_is_shared_and_replayed_when_publisher_dies() -> None:
    async def test(world: SimCluster) -> None:
        _, replicas, (other, _) = await world.find_record_replicas("n0", "model")
        publisher = replicas[0]
        async with partition(world, publisher, other):
            assert (await put(world, publisher, LARGE, copies=2)).copies == 2
            await world.kill(publisher)
            assert await read_content(world, other, "model") == LARGE
        assert await read_all_tags(world, replicas[1]) == {"": LARGE}

    run_in_cluster(test, nodes=5)


@pytest.mark.slow
def test_survivor_of_two_imports_replaces_and_exports() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"old", copies=2)
        await world.kill("n0")
        await put(world, "n1", b"new", replace=True)
        await put(world, "n1", b"other", "other")
        await world.kill("n1", power_loss=True)
        await world.start("n1")
        assert await read_all_tags(world, "n1") == {"": b"new"}
        assert await forget(world, "n1", node_id(world, "n0")) == 2
        await world.delete("n1", "other")
        assert not (await world.export("n1", "model")).warnings
        assert not world.node("n1").services.status.list_problems()

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_provisional_write_succeeds_when_quorum_returns_before_its_offer() -> None:
    async def test(world: SimCluster) -> None:
        await world.kill("n0")
        await trio.sleep(SETTLE_S)

        async def offer_after_restart(_target: str, _request: object, send: SendRequest) -> Any:
            if "n0" not in world.running_names():
                await world.start("n0")
                await trio.sleep(1)
            return await send()

        with intercept_requests(world, "n1", OfferRecordsRequest, offer_after_restart):
            await put(world, "n1", b"new")
        assert await read_all_tags(world, "n0") == {"": b"new"}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_one_epoch_keeps_all_writes_when_both_sides_forget_each_other() -> None:
    async def test(world: SimCluster) -> None:
        async with partition(world, "n3", "n4"):
            assert await forget(world, "n0", "n3", "n4") == 2
            assert await forget(world, "n3", "n0", "n1", "n2") == 2
            for machine in ("n0", "n3"):
                assert not (await put(world, machine, machine.encode())).warnings
                await put(world, machine, b"unique", f"only on {machine}")
        assert (
            len({world.node(name).services.record_server.ring for name in world.running_names()})
            == 1
        )
        assert sorted((await read_all_tags(world, "n1")).values()) == [b"n0", b"n3"]
        for machine in ("n0", "n3"):
            assert await read_content(world, "n4", f"only on {machine}") == b"unique"

    run_in_cluster(test, nodes=5)


@pytest.mark.slow
def test_write_survives_when_publisher_loses_power_and_its_epoch_loses() -> None:
    async def test(world: SimCluster) -> None:
        async with partition(world, "n0", "n2"):
            for scheduler, other, peer in (("n0", "n1", "n2"), ("n1", "n0", "n3")):
                await forget(world, scheduler, other)
                await put(world, peer, peer.encode(), f"from {peer}")
                await world.kill(peer, power_loss=True)
        await world.start_all(["n2", "n3"])
        await trio.sleep(3 * SETTLE_S)
        for peer in ("n2", "n3"):
            assert await read_content(world, "n0", f"from {peer}") == peer.encode()

    run_in_cluster(test, nodes=2, peers=2, prefixes=["from "])


@pytest.mark.slow
def test_forget_is_refused_when_member_is_online_or_others_are_offline() -> None:
    async def test(world: SimCluster) -> None:
        with pytest.raises(Conflict):
            await forget(world, "n0", "n1")
        for name in ("n1", "n2"):
            await world.kill(name)
        await trio.sleep(SETTLE_S)
        with pytest.raises(QuorumLost):
            await forget(world, "n0", "n1")
        assert await forget(world, "n0", "n1", "n2") == 2

    run_in_cluster(test)
