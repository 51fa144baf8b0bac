"""Tests for cluster-wide and local deletion."""

from contextlib import closing

import pytest
import trio

from gossipcache.errors import Busy, EntryNotFound, NodeUnreachable, NotPermitted, TimedOut
from gossipcache.node.space.usage import UsageMeter
from gossipcache.protocol.index import compute_sha256_cid
from gossipcache.protocol.messages.records import ReadRecordsRequest
from gossipcache.protocol.messages.replication import (
    ReconcileRequest,
    ReconcileResponse,
    ReplicateRequest,
)
from gossipcache.protocol.messages.schedule import HeartbeatRequest
from gossipcache.requests import DeleteRequest
from sim.cluster.machine import DATA_DIR
from sim.faults.injection.injector import FaultInjector
from sim.faults.process import OldSnapshot, Pause
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    intercept_requests,
    list_references,
    lose_request,
    make_delete_request,
    make_export_request,
    node_id,
    query,
    read_content,
    run_in_cluster,
)
from tests.node.helpers import (
    delete_local,
    download_first_piece,
    get_current,
    import_latest,
    list_complete,
    list_states,
    make_content,
    request_copy,
    sign_next_version,
)

SIZE = 3 * PIECE_BYTES


@pytest.mark.slow
def test_delete_removes_copies_from_all_live_holders() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report")
        deleted = await world.delete("n2", "report")
        dropped = {world.name_of(copy.node): copy.dropped for copy in deleted.copies}
        assert dropped == {"n0": True, "n1": True}
        for name in world.running_names():
            assert world.node(name).services.store_lister.list_tasks() == ()
            with pytest.raises(EntryNotFound, match="deleted"):
                await world.stat(name, "report")

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("frozen_for_s", [0.0, 2.0, 30.0])
def test_delete_reports_paused_holder_as_pending(frozen_for_s: float) -> None:
    """The pause durations cover a holder that is considered alive, suspect and dead."""

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await FaultInjector(world).inject(Pause(node="n0", for_s=60.0))
        await trio.sleep(frozen_for_s)
        deleted = await world.delete("n1", "report")
        (copy,) = deleted.copies
        assert (copy.node, copy.address, copy.dropped) == (
            node_id(world, "n0"),
            "10.0.0.1:7100",
            False,
        )
        assert [item for item in deleted.copies if not item.dropped] == [copy]
        with pytest.raises(EntryNotFound, match="deleted"):
            await world.stat("n1", "report")

    run_in_cluster(test)


@pytest.mark.slow
def test_offline_copy_is_reported_only_for_its_own_generation() -> None:
    """The offline node holds no copy of a later import with the same name."""

    async def test(world: SimCluster) -> None:
        await world.import_content("n3", "report", SIZE)
        await world.kill("n3")
        for pending in (1, 0):
            await world.wait_converged(3)
            if not pending:
                await world.import_content("n0", "report", SIZE)
            deleted = await world.delete("n1", "report")
            assert sum(not copy.dropped for copy in deleted.copies) == pending

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_delete_without_waiting_reports_offline_copy_when_we_are_the_only_replica() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report")
        await trio.sleep(5)
        await world.kill("n1")
        await trio.sleep(20)
        deleted = await world.delete("n0", "report", no_wait=True)
        assert [copy.name for copy in deleted.copies if not copy.dropped] == ["n1"]

    run_in_cluster(test, nodes=1, peers=1)


@pytest.mark.slow
def test_delete_raises_not_found_for_unknown_task() -> None:
    async def test(world: SimCluster) -> None:
        with pytest.raises(EntryNotFound):
            await world.delete("n0", "report")

    run_in_cluster(test)


@pytest.mark.slow
def test_deleted_task_can_be_imported_again() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.delete("n1", "report")
        await world.import_content("n2", "report", SIZE)
        await world.export("n0", "report")

    run_in_cluster(test)


@pytest.mark.slow
def test_offline_holder_removes_copy_after_restart() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n3", "report")
        await world.kill("n3")
        await world.wait_converged(3)
        deleted = await world.delete("n1", "report")
        assert [copy.name for copy in deleted.copies if copy.dropped] == ["n0"]
        (away,) = (copy for copy in deleted.copies if not copy.dropped)
        assert (away.name, away.address) == ("n3", "10.0.0.4:7100")
        assert away.cause.startswith("offline since")
        await world.start("n3")
        await world.expect_eventually(
            "the copy is dropped",
            lambda: not world.node("n3").services.store_lister.list_tasks(),
            within_s=60,
        )

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_offline_holder_removes_old_generation_after_reimport() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n3", "report")
        await world.kill("n3")
        await world.wait_converged(3)
        await world.delete("n1", "report")
        await world.import_content("n1", "report", SIZE + 1)
        (later,) = list_references(world, "n1")
        await world.start("n3")
        await world.expect_eventually(
            "the copy is dropped", lambda: not list_references(world, "n3"), within_s=20
        )
        await world.export("n3", "report")
        (task,) = list_references(world, "n3")
        assert task.generation == later.generation

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_reimported_task_survives_loss_of_all_record_replicas() -> None:
    """The new replicas learn of the old tombstone before they learn of the new generation."""

    async def test(world: SimCluster) -> None:
        owner, replicas, (former, holder) = await world.find_record_replicas("n0", "report")
        await world.import_content(former, "report", SIZE)
        await world.delete(former, "report")
        await world.import_content(holder, "report", SIZE)
        for name in (holder, owner, *replicas):
            await world.kill(name)
        for name in (owner, *replicas):
            world.wipe_disk(name)
            await world.start(name)
        await world.wait_converged(4)
        await trio.sleep(1)
        await world.start(holder)
        await world.wait_converged(5)
        await trio.sleep(10)  # Let the holder restore the record.
        await world.export(owner, "report")

    run_in_cluster(test, nodes=5)


@pytest.mark.slow
@pytest.mark.parametrize("image", ["with the first content", "with the deletion"])
def test_reimported_task_survives_replica_restored_from_old_snapshot(image: str) -> None:
    """Two replicas restart with empty disks, and one with the deleted generation's record."""

    async def test(world: SimCluster) -> None:
        owner, replicas, (former, holder) = await world.find_record_replicas("n0", "report")
        faults = FaultInjector(world)
        await world.import_content(former, "report", SIZE)
        async with trio.open_nursery() as nursery:
            if image == "with the deletion":
                await world.delete(former, "report")
            nursery.start_soon(faults.inject, OldSnapshot(node=owner, after_s=5.0))
            await trio.sleep(1)
            if image == "with the first content":
                await world.delete(former, "report")
            await world.import_content(holder, "report", SIZE)
            await trio.sleep(3.9)
            for name in replicas:
                await world.kill(name)
                world.wipe_disk(name)
            await trio.sleep(1)
            for name in replicas:
                await world.start(name)
        await world.wait_converged(5)
        await trio.sleep(10)
        await world.export(owner, "report", timeout_s=30)
        (task,) = list_references(world, holder)
        assert (await world.stat(former, "report")).publisher == node_id(world, holder), task

    run_in_cluster(test, nodes=5)


@pytest.mark.slow
def test_restarted_holder_checks_record_before_exporting() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n3", "report")
        await world.kill("n3")
        await world.wait_converged(3)
        await world.delete("n1", "report")
        await world.start("n3")
        assert world.node("n3").services.store_lister.list_tasks(), "it cannot know yet"
        with pytest.raises(EntryNotFound, match="deleted"):
            await world.export("n3", "report")
        assert not world.node("n3").services.store_lister.list_tasks()

    run_in_cluster(test, nodes=4)


def test_delete_is_rejected_when_peer_is_read_only() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        with pytest.raises(NotPermitted):
            await world.delete("n1", "report")
        assert await world.stat("n1", "report")
        await world.delete("n0", "report")

    run_in_cluster(test, nodes=1, peers=1)


@pytest.mark.slow
def test_local_delete_succeeds_when_linked_output_was_modified() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        disk = world.machines["n1"].disk
        disk.make_dirs(DATA_DIR)
        await world.run_on_node(
            "n1", lambda node: node.export(make_export_request("report", "output", link=True))
        )
        with closing(disk.open(DATA_DIR / "output", "write")) as output:
            output.write_at(0, b"changed")
        await world.run_on_node(
            "n1", lambda node: node.delete(make_delete_request("report", local=True))
        )
        assert not world.node("n1").services.store_lister.list_tasks()

    run_in_cluster(test)


@pytest.mark.slow
def test_local_delete_of_last_copy_requires_force() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        with pytest.raises(NotPermitted, match="`force=True`"):
            await world.run_on_node(
                "n0", lambda node: node.delete(make_delete_request("report", local=True))
            )
        await world.export("n1", "report")
        await world.run_on_node(
            "n0", lambda node: node.delete(make_delete_request("report", local=True))
        )
        with pytest.raises(NotPermitted, match="`force=True`"):
            await world.run_on_node(
                "n1", lambda node: node.delete(make_delete_request("report", local=True))
            )
        await world.run_on_node(
            "n1", lambda node: node.delete(make_delete_request("report", local=True, force=True))
        )
        with pytest.raises(NodeUnreachable):
            await world.run_on_node("n2", lambda node: node.stat(query("report")))

    run_in_cluster(test)


@pytest.mark.slow
def test_holder_keeps_copy_when_record_does_not_confirm_reported_change() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        before = list_references(world, "n0")
        request = ReconcileRequest(task_ids=(before[0].task_id,), ends_publish=True)
        transport = world.node("n1").services.transport
        await transport.request(world.node("n0").node_id, request, ReconcileResponse, 5.0)
        assert list_references(world, "n0") == before
        await world.export("n2", "report")

    run_in_cluster(test)


@pytest.mark.slow
def test_deletion_survives_rollback_of_all_record_replicas() -> None:
    """The deleting node and former holders keep the tombstone and can restore it."""

    async def test(world: SimCluster) -> None:
        owner, replicas, (other, *_) = await world.find_record_replicas("n0", "report")
        replicas = [owner, *replicas]
        await world.import_content(owner, "report", SIZE)
        await world.export(other, "report")
        faults = FaultInjector(world)
        async with trio.open_nursery() as nursery:
            for replica in replicas:
                nursery.start_soon(faults.inject, OldSnapshot(node=replica, after_s=5.0))
            await world.delete(owner, "report")
        await world.wait_converged(4)
        await trio.sleep(8.0)
        for name in world.running_names():
            with pytest.raises(EntryNotFound, match="deleted"):
                await world.stat(name, "report")
            assert world.node(name).services.store_lister.list_tasks() == ()

    run_in_cluster(test, nodes=4)


def test_local_delete_keeps_copy_when_query_does_not_match() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        for task in (query("absent"), query("report", digest=f"sha256:{'0' * 64}")):
            with pytest.raises(EntryNotFound):
                await world.node("n0").delete(DeleteRequest(task, local=True, force=True))
        assert list_complete(world, "n0") == ["report"]

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_local_delete_keeps_copy_that_another_node_is_publishing() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "draft", SIZE)
        await world.import_content("n0", "report", SIZE, copies=2)
        signed = sign_next_version(world, "n0", get_current(world, "n0", "draft").signed, "report")
        assert (await request_copy(world, "n0", "n1", signed, "pending")).is_complete
        await world.delete("n1", "report", local=True)
        assert list_states(world, "n1", "report") == ["unpublished"]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_local_delete_of_partial_copy_needs_no_other_copy() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", 16 * SIZE)
        await download_first_piece(world, "n1", "report")
        await world.delete("n0", "report", local=True, force=True)
        await world.delete("n1", "report", local=True)
        assert list_states(world, "n1", "report") == []

    run_in_cluster(test, nodes=2)


def list_usage(world: SimCluster, machine: str) -> list[tuple[str, str]]:
    """Return the name and the reason of each row that `ls --local` shows, except the metadata."""
    services = world.node(machine).services
    meter = UsageMeter(world.machines[machine].disk, services.store, lambda _reference: False)
    rows = meter.measure(DATA_DIR, []).rows
    return [(row.name, row.reason) for row in rows if row.reason != "metadata"]


def test_local_delete_frees_earlier_version_when_current_one_is_elsewhere() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(1))
        await import_latest(world, "n1", make_content(2), copies=1)
        await trio.sleep(10)
        assert list_usage(world, "n0") == [("latest", "previous")]
        await world.delete("n0", "latest", local=True)
        await trio.sleep(3)  # Its files are removed in the background.
        assert list_usage(world, "n0") == []

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_local_delete_keeps_last_copy_when_node_has_missed_its_rollback() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(1), copies=1)
        await read_content(world, "n1", "latest")
        await import_latest(world, "n1", make_content(2), copies=1)
        await trio.sleep(10)
        with (
            intercept_requests(world, "n1", ReplicateRequest, lose_request),
            intercept_requests(world, "n1", ReconcileRequest, lose_request),
            intercept_requests(world, "n0", HeartbeatRequest, lose_request),
        ):
            await world.run_on_node("n1", lambda node: node.rollback(query("latest")))
            await world.delete("n1", "latest", local=True, force=True)
            assert list_states(world, "n0") == ["previous"]
            with (
                intercept_requests(world, "n0", ReadRecordsRequest, lose_request),
                pytest.raises(TimedOut),
            ):
                await world.delete("n0", "latest", local=True)
            assert not await delete_local(world, "n0", "latest")

    run_in_cluster(test, nodes=2)


def test_forced_local_delete_frees_earlier_version_when_no_scheduler_answers() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(1))
        await import_latest(world, "n1", make_content(2), copies=1)
        await trio.sleep(10)
        with intercept_requests(world, "n0", ReadRecordsRequest, lose_request):
            with pytest.raises(TimedOut):
                await world.delete("n0", "latest", local=True)
            assert list_states(world, "n0") == ["previous"]
            await world.delete("n0", "latest", local=True, force=True)
        assert (list_states(world, "n0"), list_states(world, "n1")) == ([], ["current"])

    run_in_cluster(test, nodes=2)


def test_local_delete_reports_import_that_is_still_running() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "draft", SIZE)
        signed = sign_next_version(world, "n0", get_current(world, "n0", "draft").signed, "report")
        assert (await request_copy(world, "n0", "n1", signed, "pending")).is_complete
        with pytest.raises(Busy):
            await world.delete("n1", "report", local=True)

    run_in_cluster(test, nodes=2)


def test_delete_suggests_local_deletion_when_peer_is_read_only() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await read_content(world, "n1", "report")
        with pytest.raises(NotPermitted) as refusal:
            await world.delete("n1", "report")
        assert "'gossipcache delete --local report'" in refusal.value.hint
        await world.delete("n1", "report", local=True)
        await trio.sleep(3)  # Its files are removed in the background.
        assert list_usage(world, "n1") == []

    run_in_cluster(test, nodes=1, peers=1)


@pytest.mark.parametrize("local", [False, True])
def test_delete_says_how_to_free_row_that_is_not_name(local: bool) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content(
            "n0", compute_sha256_cid(b"a"), 0, content=b"a", retention="indexed"
        )
        [(description, _)] = list_usage(world, "n0")
        request = make_delete_request(description, local=local)
        with pytest.raises(EntryNotFound) as refusal:
            await world.run_on_node("n0", lambda node: node.delete(request, or_mirrored=True))
        assert "gossipcache gc --all" in refusal.value.hint

    run_in_cluster(test, nodes=1)
