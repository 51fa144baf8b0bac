"""Tests of the writes that are made while one of two schedulers is off, and of their replay."""

import errno
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, nullcontext
from functools import partial
from typing import Any
from unittest.mock import call, patch

import pytest
import trio

from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.offers import REPLAY_PERIOD_S
from gossipcache.dht.records.task_record import TaskRecord
from gossipcache.errors import EntryNotFound, NoSpace, QuorumLost, TimedOut
from gossipcache.node.names.deleter import UNSAVED_DELETION_WARNING
from gossipcache.node.references.reconciler import PENDING_TTL_S, PROBE_BATCH_SIZE
from gossipcache.node.references.replay import OFFER_RETRY_INTERVAL_S
from gossipcache.protocol.codec import Message
from gossipcache.protocol.index import compute_sha256_cid
from gossipcache.protocol.messages.records import (
    OfferRecordsRequest,
    ReadRecordsRequest,
    WriteRecordsRequest,
)
from gossipcache.protocol.messages.schedule import AnnounceRequest
from gossipcache.requests import DeleteRequest
from sim.cluster.machine import NodeKilled
from sim.faults import ClockStepBack, ClockStepForward, Partition, SlowSync, WriteError
from sim.faults.injection.injector import FaultInjector
from sim.storage.file import SimFile
from tests.node.harness import (
    DATA_DIR,
    SendRequest,
    SimCluster,
    intercept_requests,
    list_references,
    lose_request,
    node_id,
    query,
    read_content,
    record_requests,
    run_in_cluster,
)
from tests.node.test_disk_full import SIZE, fill_disk
from tests.node.test_partitions import LARGE, SETTLE_S, forget, put, read_all_tags


@asynccontextmanager
async def switch_off(world: SimCluster, machine: str) -> AsyncIterator[None]:
    """Keep a machine off for the block, and then give the others time to replay."""
    world.oracle.is_linearizable = False
    await world.kill(machine)
    await trio.sleep(SETTLE_S)
    yield
    await world.start(machine)
    await trio.sleep(SETTLE_S)


async def restart(world: SimCluster, machine: str) -> None:
    await world.kill(machine, power_loss=True)
    await world.start(machine)


def list_problem_codes(world: SimCluster, machine: str) -> list[str]:
    return [problem.code for problem in world.node(machine).services.status.list_problems()]


@pytest.mark.slow
def test_rollback_restores_version_that_was_written_without_quorum() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"monday")
        async with switch_off(world, "n1"):
            for content in (b"tuesday", b"wednesday"):
                await put(world, "n0", content, replace=True)
        await world.rollback("n1", "model")
        assert await read_all_tags(world, "n0") == {"": b"tuesday"}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_rollback_is_provisional_and_can_be_undone() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"good")
        async with switch_off(world, "n1"):
            await put(world, "n0", b"bad", replace=True)
            for expected in (b"good", b"bad", b"good"):
                assert (await world.rollback("n0", "model")).warnings
                await restart(world, "n0")
                assert await read_content(world, "n0", "model") == expected
        assert await read_all_tags(world, "n1") == {"": b"good"}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_rollback_restores_version_whose_bytes_the_record_has_under_older_write() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"good")
        await put(world, "n0", b"bad", replace=True)
        async with switch_off(world, "n1"):
            await world.rollback("n0", "model")
            await put(world, "n0", b"bad again", replace=True)
        await world.rollback("n1", "model")
        assert await read_all_tags(world, "n0") == {"": b"good"}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_replace_is_provisional_when_clock_of_only_scheduler_has_stepped_back() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"monday")
        async with switch_off(world, "n1"):
            await FaultInjector(world).inject(ClockStepBack(node="n0", by_s=7200.0, for_s=600.0))
            await put(world, "n0", b"tuesday", replace=True)
        assert await read_all_tags(world, "n1") == {"": b"tuesday"}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["rollback", "mv"])
def test_command_is_provisional_when_quorum_is_lost_after_its_read(command: str) -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"good")
        await put(world, "n0", b"bad", replace=True)
        await put(world, "n0", b"good", "draft")
        world.oracle.is_linearizable = False
        # A scheduler with a hung disk still answers reads, until it has tried to write.
        await FaultInjector(world).inject(SlowSync(node="n1", seconds=20.0, for_s=5.0))
        if command == "rollback":
            result = await world.rollback("n0", "model")
        else:
            result = await world.copy("n0", "draft", "model", move=True)
        assert result.warnings
        assert await read_content(world, "n0", "model") == b"good"
        await trio.sleep(60)

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_deletion_outlasts_hung_disk_of_other_scheduler() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"old")
        world.oracle.is_linearizable = False
        await FaultInjector(world).inject(SlowSync(node="n1", seconds=30.0, for_s=5.0))
        assert (await world.delete("n0", "model")).record_copies == 0
        await trio.sleep(60)
        assert await read_all_tags(world, "n1") == {}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_provisional_deletion_on_full_disk_is_durable_and_frees_space() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", SIZE)
        async with switch_off(world, "n1"):
            fill_disk(world, "n0")
            with patch("gossipcache.node.names.deleter.warn") as warn:
                await world.delete("n0", "model")
            assert call(UNSAVED_DELETION_WARNING) not in warn.mock_calls
            assert world.machines["n0"].disk.free_bytes(DATA_DIR.parent) > SIZE // 2
            await restart(world, "n0")
        assert await read_all_tags(world, "n1") == {}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_provisional_deletion_warns_when_disk_refuses_it() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"old")
        async with switch_off(world, "n1"):
            await FaultInjector(world).inject(WriteError(node="n0", count=1000, for_s=5.0))
            with patch("gossipcache.node.names.deleter.warn") as warn:
                await world.delete("n0", "model")
            assert call(UNSAVED_DELETION_WARNING) in warn.mock_calls
            assert world.node("n0").services.store_lister.list_tasks() == ()
            await trio.sleep(SETTLE_S)
        assert await read_all_tags(world, "n1") == {}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_repeated_deletion_saves_the_one_that_disk_refused() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"old")
        with patch.object(SimFile, "write_at", side_effect=OSError(errno.EIO, "failing")):
            await world.delete("n0", "model")
        with pytest.raises(EntryNotFound):
            await world.run_on_node("n0", lambda node: node.delete(DeleteRequest(query("model"))))
        assert not world.node("n0").services.catalog.has_unsaved_changes

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_writer_reads_its_own_write_when_replay_times_out() -> None:
    async def test(world: SimCluster) -> None:
        async def hang(_target: str, _request: Any, _send: SendRequest) -> Any:
            await trio.sleep_forever()

        await put(world, "n0", b"old")
        with ExitStack() as stack:
            async with switch_off(world, "n1"):
                await put(world, "n0", b"new", replace=True)
                stack.enter_context(intercept_requests(world, "n0", WriteRecordsRequest, hang))
            assert await read_content(world, "n0", "model") == b"new"
        await trio.sleep(60)

    run_in_cluster(test, nodes=2)


async def lose_outcome_and_epoch(world: SimCluster) -> None:
    """Kill n0 while it replaces "model" with b"in doubt", and have n1 start an epoch alone."""
    is_sent = trio.Event()

    async def hang(_target: str, _request: Any, _send: SendRequest) -> Any:
        is_sent.set()
        await trio.sleep_forever()

    async def replace() -> None:
        with pytest.raises(NodeKilled):
            await put(world, "n0", b"in doubt", replace=True, copies=1)

    await put(world, "n0", b"old", copies=1)
    world.oracle.is_linearizable = False
    with intercept_requests(world, "n0", WriteRecordsRequest, hang):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(replace)
            await is_sent.wait()
            await world.kill("n0")
    await trio.sleep(SETTLE_S)
    await forget(world, "n1", "n0")


@pytest.mark.slow
def test_write_in_doubt_is_replayed_before_next_write_in_new_epoch() -> None:
    async def test(world: SimCluster) -> None:
        await lose_outcome_and_epoch(world)
        await world.start("n0")
        await trio.sleep(SETTLE_S)
        await put(world, "n0", b"new", replace=True)
        await trio.sleep(PENDING_TTL_S)
        assert await read_all_tags(world, "n1") == {"": b"new"}
        await world.rollback("n0", "model")
        assert await read_content(world, "n0", "model") == b"in doubt"

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["replace", "delete"])
def test_provisional_command_replaces_own_write_in_doubt(command: str) -> None:
    async def test(world: SimCluster) -> None:
        await lose_outcome_and_epoch(world)
        async with switch_off(world, "n1"):
            await world.start("n0")
            if command == "replace":
                await put(world, "n0", b"new", replace=True)
            else:
                await world.delete("n0", "model")
        await trio.sleep(PENDING_TTL_S)
        assert await read_all_tags(world, "n1") == ({"": b"new"} if command == "replace" else {})

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_move_is_provisional_and_survives_restart() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", LARGE, "draft", copies=2)
        async with switch_off(world, "n1"):
            assert (await world.copy("n0", "draft", "model", move=True)).warnings
            await restart(world, "n0")
            with pytest.raises(EntryNotFound):
                await read_content(world, "n0", "draft")
        assert await read_all_tags(world, "n1") == {"": LARGE}
        assert [item.cid for item in list_references(world, "n1")] == ["model"]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_provisional_deletion_lasts_for_long_outage() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"secret", copies=2)
        async with switch_off(world, "n1"):
            assert not (await world.delete("n0", "model")).record_copies
            await trio.sleep(REPLAY_PERIOD_S + SETTLE_S)
            assert await read_all_tags(world, "n0") == {}
        assert await read_all_tags(world, "n1") == {}
        assert not list_references(world, "n1")

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_provisional_deletion_spares_concurrent_write() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"base", copies=2)
        async with switch_off(world, "n1"):
            await world.delete("n0", "model")
            await world.kill("n0")
        await put(world, "n1", b"new", replace=True)
        await world.start("n0")
        await trio.sleep(SETTLE_S)
        assert await read_all_tags(world, "n0") == {"": b"new"}
        with pytest.raises(EntryNotFound):
            await world.rollback("n1", "model")

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_forgotten_machine_brings_back_nothing_that_was_deleted() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"secret 0", copies=2)
        forgotten = node_id(world, "n1")
        async with switch_off(world, "n1"):
            await forget(world, "n0", forgotten)
            for number in range(1, 10):
                await put(world, "n0", f"secret {number}".encode(), replace=True)
            await world.delete("n0", "model")
        assert await read_all_tags(world, "n1") == {}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("has_quorum", [True, False])
@pytest.mark.parametrize("command", ["delete", "replace"])
def test_interrupted_write_is_not_replayed_after_later_one(command: str, has_quorum: bool) -> None:
    async def test(world: SimCluster) -> None:
        sent = trio.Event()

        async def hang(_target: str, _request: Any, _send: SendRequest) -> Any:
            sent.set()
            await trio.sleep_forever()

        await put(world, "n0", b"old")
        await read_content(world, "n1", "model")
        world.oracle.is_linearizable = False
        with intercept_requests(world, "n0", WriteRecordsRequest, hang):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(put, world, "n0", b"interrupted", replace=True))
                await sent.wait()
                nursery.cancel_scope.cancel()
        async with switch_off(world, "n0"):
            await forget(world, "n1", "n0")
        async with nullcontext() if has_quorum else switch_off(world, "n1"):
            if command == "delete":
                await world.delete("n0", "model")
            else:
                await put(world, "n0", b"new", replace=True)
        await trio.sleep(PENDING_TTL_S + SETTLE_S)
        assert await read_all_tags(world, "n1") == ({} if command == "delete" else {"": b"new"})

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_rollback_sees_own_writes_that_only_rival_epoch_has_confirmed() -> None:
    async def test(world: SimCluster) -> None:
        names = {"n0": "first", "n1": "second"}
        for machine, cid in names.items():
            await put(world, machine, b"monday", cid)
        world.oracle.is_linearizable = False
        world.oracle.has_rival_epochs = True
        await FaultInjector(world).inject(Partition(island=("n0",), for_s=2 * SETTLE_S))
        await trio.sleep(SETTLE_S)
        await forget(world, "n0", "n1")
        await forget(world, "n1", "n0")
        for machine, cid in names.items():
            for content in (b"tuesday", b"wednesday"):
                await put(world, machine, content, cid, replace=True)
        servers = [world.node(machine).services.record_server for machine in names]
        await world.wait_for(
            "one epoch", lambda: servers[0].ring.epoch == servers[1].ring.epoch, 120.0, 0.01
        )
        for machine, cid in names.items():
            await world.rollback(machine, cid)
            assert await read_content(world, machine, cid) == b"tuesday"

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_publisher_signs_again_when_its_clock_was_ahead() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"base")
        async with switch_off(world, "n1"):
            await FaultInjector(world).inject(ClockStepForward(node="n0", by_s=7200, for_s=20))
            await trio.sleep(10)
            ahead = await put(world, "n0", b"new", replace=True)
            await trio.sleep(20)
        assert (await world.stat("n1", "model")).version < ahead.version
        assert await read_all_tags(world, "n1") == {"": b"new"}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_failed_replay_is_reported_until_it_succeeds() -> None:
    async def test(world: SimCluster) -> None:
        async def refuse(_target: str, _request: Any, _send: SendRequest) -> Any:
            raise NoSpace("a scheduler has reached its limit on the number of names")

        with intercept_requests(world, "n0", WriteRecordsRequest, refuse):
            async with switch_off(world, "n1"):
                await put(world, "n0", b"new")
            assert list_problem_codes(world, "n0") == ["conflict"]
        await trio.sleep(SETTLE_S)
        assert list_problem_codes(world, "n0") == []
        assert await read_all_tags(world, "n1") == {"": b"new"}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_import_survives_when_response_to_earlier_deletion_is_late() -> None:
    async def test(world: SimCluster) -> None:
        is_committed = trio.Event()

        async def delay_deletion(_target: str, request: Any, send: SendRequest) -> Any:
            response = await send()
            if request.changes[0].tombstone is not None:
                is_committed.set()
                await trio.sleep(0.3)
            return response

        await put(world, "n0", b"old")
        with intercept_requests(world, "n0", WriteRecordsRequest, delay_deletion):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(world.delete, "n0", "model")
                await is_committed.wait()
                await put(world, "n0", b"new")
        assert await read_all_tags(world, "n1") == {"": b"new"}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_provisional_import_restores_bytes_that_have_expired() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"same", ttl_s=SETTLE_S / 2)
        async with switch_off(world, "n1"):
            await put(world, "n0", b"same")
            assert await read_content(world, "n0", "model") == b"same"
        assert await read_all_tags(world, "n1") == {"": b"same"}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_provisional_import_of_same_bytes_keeps_their_metadata() -> None:
    async def test(world: SimCluster) -> None:
        metadata = (("content-type", "text/plain"),)
        await put(world, "n0", b"same", metadata=metadata)
        async with switch_off(world, "n1"):
            await put(world, "n0", b"same")
        assert [item.signed.manifest.metadata for item in list_references(world, "n0")] == [
            metadata
        ]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_all_provisional_deletions_are_offered_soon_after_restart() -> None:
    async def test(world: SimCluster) -> None:
        names = [f"model-{number}" for number in range(4 * PROBE_BATCH_SIZE)]
        for name in names:
            await put(world, "n0", b"old", name, copies=1)
        async with switch_off(world, "n1"):
            for name in names:
                await world.delete("n0", name)
            await restart(world, "n0")
            await trio.sleep(5)
            assert await read_all_tags(world, "n0") == {}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["import", "replace", "delete"])
def test_idle_nodes_do_not_repeat_work_for_each_provisional_write(command: str) -> None:
    async def test(world: SimCluster) -> None:
        names = [f"model-{number}" for number in range(2 * PROBE_BATCH_SIZE)]
        if command != "import":
            for name in names:
                await put(world, "n0", b"old", name, copies=1)
                await read_content(world, "n2", name)
        async with switch_off(world, "n1"):
            for name in names:
                if command == "delete":
                    await world.delete("n0", name)
                else:
                    await put(world, "n0", b"new", name, replace=True)
            await trio.sleep(OFFER_RETRY_INTERVAL_S)
            with (
                record_requests(world, "n0", Message) as writer_requests,
                record_requests(world, "n2", Message) as holder_requests,
            ):
                await trio.sleep(2 * OFFER_RETRY_INTERVAL_S)
            for request in (*writer_requests, *holder_requests):
                assert not isinstance(request, AnnounceRequest | OfferRecordsRequest)
                if isinstance(request, ReadRecordsRequest):
                    assert len(request.task_ids) <= PROBE_BATCH_SIZE

    run_in_cluster(test, nodes=2, peers=1)


@pytest.mark.slow
def test_provisional_deletion_is_offered_again_when_scheduler_has_refused_it() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", b"old")
        async with switch_off(world, "n1"):
            await trio.sleep(2 * OFFER_RETRY_INTERVAL_S)  # The schedulers have long been the same.
            with intercept_requests(world, "n0", OfferRecordsRequest, lose_request):
                await world.delete("n0", "model")
                await trio.sleep(SETTLE_S)
            await trio.sleep(OFFER_RETRY_INTERVAL_S)
            assert await read_all_tags(world, "n2") == {}

    run_in_cluster(test, nodes=2, peers=1)


@pytest.mark.slow
def test_offer_does_not_undo_later_deletion_in_next_outage() -> None:
    async def test(world: SimCluster) -> None:
        async with switch_off(world, "n1"):
            await put(world, "n2", b"never replayed", copies=1)
            await world.kill("n2")
        await put(world, "n0", b"confirmed")
        await world.delete("n0", "model")
        async with switch_off(world, "n1"):
            listing = await world.run_on_node("n0", lambda node: node.list_cluster_tasks())
            assert not listing.entries

    run_in_cluster(test, nodes=2, peers=1, prefixes=["model"])


@pytest.mark.slow
def test_provisional_deletion_of_digest_reaches_holder_when_scheduler_has_full_disk() -> None:
    async def test(world: SimCluster) -> None:
        digest = compute_sha256_cid(b"secret")
        await put(world, "n0", b"secret", digest, copies=1)
        await read_content(world, "n2", digest)
        world.oracle.is_linearizable = False
        await FaultInjector(world).inject(WriteError(node="n1", count=1000, for_s=4 * SETTLE_S))
        assert not (await world.delete("n0", digest)).record_copies
        await trio.sleep(SETTLE_S)
        with pytest.raises(QuorumLost):  # The peer no longer serves its copy.
            await read_content(world, "n2", digest)

    run_in_cluster(test, nodes=2, peers=1)


@pytest.mark.slow
def test_deleted_conflict_copy_does_not_return_when_its_write_is_replayed_again() -> None:
    replay, failures = RecordClient.replay, []

    async def fail_after_copy(*arguments: Any, **options: Any) -> TaskRecord:
        if options.get("has_conflict_copy"):
            failures.append(trio.current_time())
            raise TimedOut("no scheduler responded")
        return await replay(*arguments, **options)

    async def test(world: SimCluster) -> None:
        world.oracle.is_linearizable = False
        await FaultInjector(world).inject(Partition(island=("n1",), for_s=SETTLE_S))
        with patch.object(RecordClient, "replay", fail_after_copy):
            for machine in ("n0", "n1"):
                await put(world, machine, machine.encode())
            await world.wait_for("a copy", lambda: bool(failures), 2 * SETTLE_S)
            listing = await world.run_on_node("n0", lambda node: node.list_cluster_tasks("model"))
            [tag] = [task.tag for task in listing.entries if task.tag]
            request = DeleteRequest(query("model", tag=tag))
            await world.run_on_node("n0", lambda node: node.delete(request))
        await trio.sleep(4 * SETTLE_S)
        assert (await read_all_tags(world, "n0")).keys() == {""}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_conflict_copy_gets_its_second_copy_without_waiting_for_repair() -> None:
    async def test(world: SimCluster) -> None:
        def has_conflict_copy(machine: str) -> bool:
            return any(item.signed.manifest.tag for item in list_references(world, machine))

        world.oracle.is_linearizable = False
        await FaultInjector(world).inject(Partition(island=("n1",), for_s=SETTLE_S))
        for machine in ("n0", "n1"):
            await put(world, machine, machine.encode(), copies=2)
        await world.wait_for("a copy", lambda: any(map(has_conflict_copy, ("n0", "n1"))), 60)
        await trio.sleep(1)
        assert all(map(has_conflict_copy, ("n0", "n1")))

    run_in_cluster(test, nodes=2)
