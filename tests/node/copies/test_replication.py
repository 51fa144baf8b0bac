"""Tests that copies are created on different nodes, and replaced when a holder dies."""

from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest
import trio

from gossipcache.errors import Conflict, NoSpace, NotPermitted, TimedOut
from gossipcache.model.config import StoreConfig, TransferConfig
from gossipcache.model.ids import NodeId, TaskId, derive_task_id
from gossipcache.model.results import BatchItemResult, ImportResult, Progress
from gossipcache.node.copies.replicator import CopyGoal
from gossipcache.protocol.index import compute_sha256_cid
from gossipcache.protocol.messages.replication import (
    ReplicateRequest,
    ReplicateResponse,
    ReplicationMode,
)
from gossipcache.requests import TaskQuery
from gossipcache.schedule import holder_table
from sim.cluster.client import SimNode
from sim.storage.inodes import Defect
from tests.node.harness import (
    PIECE_BYTES,
    SendRequest,
    SimCluster,
    intercept_requests,
    list_references,
    make_delete_request,
    make_import_request,
    run_in_cluster,
)
from tests.node.helpers import (
    get_current,
    import_latest,
    list_complete,
    list_states,
    make_content,
    request_copy,
    sign_next_version,
)

TASK = TaskId(b"t" * 16)
NODES = [NodeId(bytes((number,)) * 16) for number in range(9)]
SIZE = 3 * PIECE_BYTES
LONG = 16 * PIECE_BYTES
SLOW = TransferConfig(leaf_size_bytes=PIECE_BYTES, upload_rate=LONG // 8)
"""A copy of `LONG` bytes takes eight seconds."""
NO_GRACE = StoreConfig(repair_grace_period_s=0.0)


def list_holders(world: SimCluster) -> list[str]:
    return [
        name
        for name in world.running_names()
        if any(task.complete for task in world.node(name).services.store_lister.list_tasks())
    ]


def count_holders(world: SimCluster) -> int:
    return len(list_holders(world))


@pytest.mark.slow
def test_import_waits_for_requested_copies() -> None:
    async def test(world: SimCluster) -> None:
        result = await world.import_content("n0", "report", LONG, copies=3)
        assert (result.copies, result.warnings) == (3, ())
        assert count_holders(world) == 3
        assert result.seconds > 7

    run_in_cluster(test, nodes=5, transfer=SLOW)


@pytest.mark.slow
def test_small_content_is_replicated_inline() -> None:
    async def test(world: SimCluster) -> None:
        for content in (b"old", b"new", b""):
            done = await world.import_content(
                "n0", "name", 0, content=content, copies=2, replace=True
            )
            assert done.copies == 2
            async with world.node("n1").open_reader(TaskQuery("name"), local=True) as reader:
                assert await reader.read(0, 9) == content
        assert world.node("n0").metrics.value("piece_sent_bytes") == 0

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_import_with_no_wait_replicates_in_background() -> None:
    async def test(world: SimCluster) -> None:
        result = await world.import_content("n0", "report", LONG, copies=3, no_wait=True)
        assert (result.copies, result.warnings) == (1, ())
        assert result.seconds < 1
        await world.expect_eventually(
            "three hold it", lambda: count_holders(world) == 3, within_s=30
        )

    run_in_cluster(test, nodes=5, transfer=SLOW)


@pytest.mark.slow
@pytest.mark.parametrize("no_wait", [False, True])
def test_import_warns_when_cluster_has_too_few_nodes(no_wait: bool) -> None:
    async def test(world: SimCluster) -> None:
        result = await world.import_content("n0", "report", SIZE, copies=4, no_wait=no_wait)
        assert result.copies == (1 if no_wait else 2)
        (warning,) = result.warnings
        assert "2 of 4" in warning
        assert "2 trusted machines" in warning
        await world.start(world.add_machine().name)
        await world.expect_eventually(
            "the new node holds it", lambda: count_holders(world) == 3, within_s=30
        )

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_import_counts_nodes_of_one_machine_once() -> None:
    async def test(world: SimCluster) -> None:
        await world.start_all(machine.name for machine in world.add_colocated("gpu1", 2))
        await world.wait_converged(3)
        for importer in ("n0", "n1"):
            result = await world.import_content(importer, importer, SIZE, copies=3)
            assert (result.copies, len(result.warnings)) == (2, 1)
        assert list_complete(world, "n0") == ["n0", "n1"]
        await world.export("n2", "n1", sync=True)
        await world.start(world.add_machine().name)
        await world.expect_eventually(
            "a third machine has both", lambda: list_complete(world, "n3") == ["n0", "n1"], 30
        )

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_handoff_skips_own_machine_when_node_is_untrusted() -> None:
    async def test(world: SimCluster) -> None:
        neighbor, reader = world.add_colocated("gpu1", 2)
        reader.credentials = world.authority.issue_credentials(reader.identity, ("peer",))
        await world.start_all([neighbor.name, reader.name])
        await world.wait_converged(3)
        await world.import_content(neighbor.name, "report", SIZE)
        signed = list_references(world, neighbor.name)[0].signed
        goal = CopyGoal(signed, 1, preferred=[neighbor.identity.node_id], is_handoff=True)
        await world.run_on_node(
            reader.name, lambda node: node.services.replicator.ensure_copies([goal])
        )
        assert goal.holders == [world.machines["n0"].identity.node_id]

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_import_and_repair_ignore_copies_on_untrusted_members() -> None:
    async def test(world: SimCluster) -> None:
        result = await world.import_content("n0", "report", SIZE, copies=2)
        assert (result.copies, len(result.warnings)) == (1, 1)
        assert list_holders(world) == ["n0"]
        await world.export("n1", "report", sync=True)
        assert (await world.import_content("n0", "report", SIZE, copies=2)).copies == 1
        await world.start(world.add_machine().name)
        await world.expect_eventually("n2 has it", lambda: "n2" in list_holders(world), 30)

    run_in_cluster(test, nodes=1, peers=1)


@pytest.mark.slow
@pytest.mark.parametrize(("copies", "holders"), [(1, ["n2"]), (2, ["n0", "n1", "n2"])])
@pytest.mark.parametrize("is_linked", [False, True], ids=["untrusted", "linked"])
def test_own_copy_counts_only_when_one_is_required(
    is_linked: bool, copies: int, holders: list[str]
) -> None:
    async def test(world: SimCluster) -> None:
        result = await world.import_content("n2", "report", SIZE, copies=copies, link=is_linked)
        assert (result.copies, result.warnings) == (copies, ())
        assert list_holders(world) == holders
        await trio.sleep(90)
        assert list_holders(world) == holders

    run_in_cluster(test, nodes=2 + is_linked, peers=not is_linked, prefixes=["report"])


@pytest.mark.slow
def test_linked_original_is_not_counted_by_other_importers_or_repair() -> None:
    async def test(world: SimCluster) -> None:
        content = b"x" * SIZE
        await world.import_content("n0", "report", 0, content=content, link=True)
        result = await world.import_content("n1", "report", 0, content=content, copies=2)
        assert (result.copies, len(result.warnings)) == (1, 1)
        await world.start(world.add_machine().name)
        await world.expect_eventually("n2 has it", lambda: "n2" in list_holders(world), 30)

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_linked_original_counts_once_the_store_has_copied_it() -> None:
    async def test(world: SimCluster) -> None:
        assert (await world.import_content("n0", "report", SIZE, link=True, copies=2)).copies == 1
        await world.copy("n0", "report", "second-name")
        await world.start(world.add_machine().name)
        await trio.sleep(90)
        assert list_holders(world) == ["n0", "n1"]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_copy_succeeds_when_only_an_untrusted_member_has_the_content() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE, copies=2)
        await world.export("n3", "report", sync=True)
        for name in ("n0", "n1", "n2"):
            request = make_delete_request("report", local=True, force=True)
            if name in list_holders(world):
                await world.run_on_node(name, partial(SimNode.delete, request=request))
        assert (await world.copy("n0", "report", "second-name")).copies == 2

    run_in_cluster(test, peers=1)


@pytest.mark.slow
def test_import_picks_another_target_when_first_one_dies() -> None:
    async def test(world: SimCluster) -> None:
        results = list[ImportResult]()

        async def run() -> None:
            results.append(await world.import_content("n0", "report", LONG, copies=2))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            await trio.sleep(4)
            (target,) = [
                name
                for name in world.running_names()
                if name != "n0" and world.node(name).services.store_lister.list_tasks()
            ]
            await world.kill(target)
        assert results[0].copies == count_holders(world) == 2
        assert results[0].seconds < 30

    run_in_cluster(test, nodes=4, transfer=SLOW)


@pytest.mark.slow
def test_import_warns_within_a_minute_when_only_target_has_hung_disk() -> None:
    async def test(world: SimCluster) -> None:
        target = world.add_machine(roles=frozenset({"peer"}))
        await world.start(target.name)
        await world.wait_converged(2)
        target.disk.medium.defects.append(Defect(sync_delay_s=300.0))
        result = await world.import_content("n0", "report", SIZE, copies=2)
        assert (result.copies, len(result.warnings)) == (1, 1)
        assert result.seconds < 60

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_repair_asks_another_node_when_disk_hangs() -> None:
    async def test(world: SimCluster) -> None:
        names = [f"part-{number}" for number in range(6)]
        for name in names:
            await world.import_content("n0", name, SIZE, copies=2)
        hung, healthy = (world.add_machine(roles=frozenset({"peer"})) for _ in range(2))
        await world.start_all([hung.name, healthy.name])
        hung.disk.medium.defects.append(Defect(sync_delay_s=500.0))
        await world.expect_eventually(
            "the healthy node has all", lambda: list_complete(world, healthy.name) == names, 240
        )

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_import_skips_full_targets_and_names_them_in_warning() -> None:
    async def test(world: SimCluster) -> None:
        full = [world.add_machine(store=StoreConfig(quota_bytes=PIECE_BYTES)) for _ in range(2)]
        for machine in full:
            await world.start(machine.name)
        await world.wait_converged(4)
        for number in range(4):
            result = await world.import_content("n0", f"report-{number}", SIZE, copies=2)
            assert (result.copies, result.warnings) == (2, ())
        result = await world.import_content("n0", "report", SIZE, copies=3)
        assert result.copies == 2
        (warning,) = result.warnings
        assert all(f"{machine.name}: " in warning for machine in full)

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_full_target_accepts_copy_once_it_has_space() -> None:
    async def test(world: SimCluster) -> None:
        small = world.add_machine(store=StoreConfig(quota_bytes=4 * PIECE_BYTES))
        await world.start(small.name)
        await world.wait_converged(2)
        await world.import_content(small.name, "blocker", 2 * PIECE_BYTES)
        assert (await world.import_content("n0", "report", SIZE, copies=2)).copies == 1
        await world.delete("n0", "blocker")
        await world.expect_eventually(
            "it has the copy", lambda: list_complete(world, small.name) == ["report"], within_s=90
        )

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_replication_timeout_reports_that_import_succeeded() -> None:
    async def test(world: SimCluster) -> None:
        with pytest.raises(TimedOut, match=r"imported 'report', but .* 2 copies"):
            await world.import_content("n0", "report", LONG, copies=2, timeout_s=3)
        await world.expect_eventually("two hold it", lambda: count_holders(world) == 2, within_s=10)

    run_in_cluster(test, transfer=SLOW)


@pytest.mark.slow
def test_import_progress_counts_bytes_of_all_copies() -> None:
    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("long", b"x" * LONG)
        seen = list[Progress]()
        request = make_import_request(path, "report", copies=3)
        await world.run_on_node("n0", lambda node: node.import_file(request, progress=seen.append))
        copying = [one for one in seen if one.phase == "copying"]
        assert [one.done_bytes for one in copying] == sorted(one.done_bytes for one in copying)
        assert len({one.done_bytes for one in copying}) > 8
        assert copying[-1].done_bytes == copying[-1].total_bytes == 2 * LONG

    run_in_cluster(test, transfer=SLOW)


@pytest.mark.slow
def test_batch_import_waits_for_copies_of_each_file() -> None:
    async def test(world: SimCluster) -> None:
        machine, results = world.machines["n0"], dict[int, BatchItemResult]()
        paths = [
            machine.write_user_file(f"file-{number}", bytes((number,)) * 9) for number in range(40)
        ]
        requests = [make_import_request(path, path.name, copies=2) for path in paths]
        await world.run_on_node("n0", lambda node: node.import_files(requests, results.__setitem__))
        assert all(isinstance(one, ImportResult) and one.copies == 2 for one in results.values())
        assert (
            sum(
                len(world.node(name).services.store_lister.list_tasks())
                for name in world.running_names()
            )
            == 80
        )

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize(("is_crash", "grace_period_s"), [(True, 20.0), (False, 60.0)])
def test_repair_replaces_lost_copy_after_grace_period(
    is_crash: bool, grace_period_s: float
) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE, copies=3)
        await trio.sleep(30)
        assert count_holders(world) == 3
        await (world.kill if is_crash else world.stop)(list_holders(world)[0])
        await trio.sleep(grace_period_s)
        assert count_holders(world) == 2
        await world.expect_eventually(
            "three hold it again",
            lambda: count_holders(world) == 3,
            within_s=25 if is_crash else 70,
        )

    run_in_cluster(test, nodes=5, store=StoreConfig(repair_grace_period_s=60.0))


@pytest.mark.slow
@pytest.mark.parametrize("command", ["forget", "revoke"])
def test_repair_skips_grace_period_when_holder_is_gone(command: str) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE, copies=2)
        _, holder = list_holders(world)
        other = next(name for name in world.running_names() if name not in ("n0", holder))
        await world.stop(other)  # Another node's restart must not delay the repair.
        await world.start(other)
        await world.stop(holder)
        await trio.sleep(30)
        assert count_holders(world) == 1
        if command == "forget":
            await world.forget_stopped_machines()
        else:
            revoked = [world.machines[holder].identity.node_id]
            await world.run_on_node(
                "n0", lambda node: node.services.policy.amend_policy(revoked_nodes=revoked)
            )
        await world.expect_eventually(
            "two hold it again", lambda: count_holders(world) == 2, within_s=15
        )

    run_in_cluster(test, nodes=5)


@pytest.mark.parametrize(
    "cause",
    ["new", *(pytest.param(name, marks=pytest.mark.slow) for name in ("replaced", "wiped"))],
)
def test_repair_skips_grace_period_when_all_machines_are_back(cause: str) -> None:
    async def test(world: SimCluster) -> None:
        # Only a name's owner defers its repair, so each machine has to own some.
        names = [f"file-{number}" for number in range(6)]

        async def import_all() -> None:
            for name in names:
                await world.import_content("n0", name, 100, copies=2, replace=True)

        if cause != "new":
            await import_all()
        await world.stop("n1")
        if cause == "wiped":
            world.wipe_disk("n1")
        else:
            await import_all()
        await world.start("n1")
        await trio.sleep(25.0)
        assert list_complete(world, "n1") == names
        for name in names:
            assert get_current(world, "n1", name).blob_id == get_current(world, "n0", name).blob_id

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_repair_skips_grace_period_when_holder_was_drained() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE, copies=3)
        await world.run_on_node("n2", lambda node: node.drain())
        await world.stop("n2")
        await world.start(world.add_machine(roles=frozenset({"peer"})).name)
        await world.expect_eventually(
            "three hold it again", lambda: count_holders(world) == 3, within_s=15
        )

    run_in_cluster(test)


@pytest.mark.slow
def test_repair_skips_full_targets() -> None:
    async def test(world: SimCluster) -> None:
        for _ in range(3):
            full = world.add_machine(store=replace(NO_GRACE, quota_bytes=PIECE_BYTES))
            await world.start(full.name)
        await world.wait_converged(5)
        await world.import_content("n0", "report", SIZE, copies=2)
        await world.kill("n1")
        await world.start(world.add_machine(store=NO_GRACE).name)
        await world.expect_eventually(
            "two hold it again", lambda: count_holders(world) == 2, within_s=240
        )

    run_in_cluster(test, nodes=2, store=NO_GRACE)


@pytest.mark.slow
def test_backlog_from_one_node_does_not_starve_others() -> None:
    async def test(world: SimCluster) -> None:
        for number in range(20):
            await world.import_content("n0", f"{number}", LONG, copies=2, no_wait=True)
        result = await world.import_content("n1", "other", SIZE, copies=3)
        assert result.copies == 3
        assert result.seconds < 80, "the whole backlog takes 160 s"

    run_in_cluster(test, transfer=SLOW)


@pytest.mark.slow
def test_slow_uploader_does_not_block_copies_from_others() -> None:
    async def test(world: SimCluster) -> None:
        slow = world.add_machine(transfer=replace(SLOW, upload_rate=LONG // 40))
        await world.start(slow.name)
        await world.wait_converged(3)
        for number in range(4):
            await world.import_content(slow.name, f"{number}", LONG, copies=3, no_wait=True)
        result = await world.import_content("n0", "other", SIZE, copies=3)
        assert result.copies == 3
        assert result.seconds < 70
        await world.expect_eventually(
            "all have three copies", lambda: has_all_copies(world), within_s=500
        )

    def has_all_copies(world: SimCluster) -> bool:
        return all(
            sum(task.complete for task in world.node(name).services.store_lister.list_tasks()) == 5
            for name in world.running_names()
        )

    run_in_cluster(test, nodes=2, transfer=SLOW)


@pytest.mark.slow
def test_slow_copy_resumes_across_time_slices() -> None:
    async def test(world: SimCluster) -> None:
        slow = world.add_machine(transfer=replace(SLOW, upload_rate=LONG // 100))
        await world.start(slow.name)
        await world.wait_converged(2)
        result = await world.import_content(slow.name, "report", LONG, copies=2)
        assert (result.copies, result.warnings) == (2, ())
        assert result.seconds < 130
        assert list_complete(world, "n0") == ["report"]

    run_in_cluster(test, nodes=1, transfer=SLOW)


@pytest.mark.slow
@pytest.mark.parametrize("after_s", [0.0, 2.0, 3.0, 4.0])
def test_reimport_ignores_copy_on_recently_crashed_node(after_s: float) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE, copies=2)
        (dead,) = [name for name in list_holders(world) if name != "n0"]
        await world.kill(dead, power_loss=True)
        await trio.sleep(after_s)
        result = await world.import_content("n0", "report", SIZE, copies=2)
        assert result.copies == count_holders(world) == 2

    run_in_cluster(test)


@pytest.mark.slow
def test_import_keeps_one_copy_by_default() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.kill("n2")
        await world.wait_converged(3)
        assert count_holders(world) == 1

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_eviction_preserves_requested_copy_count() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE, copies=2)
        (second,) = [name for name in list_holders(world) if name != "n0"]
        with pytest.raises(NoSpace):
            await world.import_content(second, "new", SIZE)
        (third,) = [name for name in world.running_names() if name not in ("n0", second)]
        await world.export(third, "report", sync=True)
        await world.import_content(second, "new", SIZE)
        assert [task.name for task in world.node(second).services.store_lister.list_tasks()] == [
            "new"
        ]
        for name in ("n0", third):
            with pytest.raises(NoSpace):
                await world.import_content(name, f"from {name}", SIZE)

    run_in_cluster(test, store=StoreConfig(quota_bytes=SIZE + PIECE_BYTES))


@pytest.mark.slow
def test_copies_are_spread_across_zones() -> None:
    async def test(world: SimCluster) -> None:
        for _ in range(6):
            machine = world.add_machine(zone="east" if len(world.machines) < 5 else "west")
            await world.start(machine.name)
        await world.wait_converged(6)
        await world.import_content("n0", "report", SIZE, copies=2)
        zones = {world.machines[name].config.zone for name in list_holders(world)}
        assert zones == {"east", "west"}

    run_in_cluster(test, nodes=0)


@pytest.mark.slow
def test_idle_eviction_preserves_requested_copy_count() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE, copies=3)
        for name in world.running_names():
            await world.export(name, "report")
        await world.expect_eventually(
            "the spare copies are evicted", lambda: count_holders(world) == 3, within_s=200
        )
        await trio.sleep(100)
        assert count_holders(world) == 3

    run_in_cluster(test, nodes=5, store=StoreConfig(idle_ttl_s=60.0, gc_interval_s=40.0))


@pytest.mark.slow
def test_repair_restores_copies_concurrently() -> None:
    async def test(world: SimCluster) -> None:
        names = [f"part-{number}" for number in range(48)]
        for name in names:
            await world.import_content("n0", name, 100, copies=2)

        def copies() -> int:
            return sum(
                len(world.node(name).services.store_lister.list_tasks())
                for name in world.running_names()
            )

        await world.expect_eventually(
            "all have two", lambda: copies() == 2 * len(names), within_s=60
        )
        world.fabric.profile = replace(world.fabric.profile, latency_s=0.1)
        await world.kill("n1")
        await world.expect_eventually(
            "all have two", lambda: copies() == 2 * len(names), within_s=12
        )

    run_in_cluster(test, nodes=6, store=NO_GRACE)


def test_gauge_counts_tasks_beyond_sample_when_no_node_can_take_copies(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(world: SimCluster) -> None:
        for number in range(10):
            await world.import_content("n0", f"part-{number}", 100, copies=2)
        await trio.sleep(70.0)
        registry = world.node("n0").metrics.registry
        assert registry.get_sample_value("gossipcache_entries_under_replicated") == 10

    monkeypatch.setattr(holder_table, "UNDER_REPLICATED_SAMPLE_SIZE", 4)
    run_in_cluster(test, nodes=1)


def test_state_transfer_reports_records_to_holder_table() -> None:
    """Otherwise the copies that were announced before their record would never be counted."""

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", 100)
        with patch.object(holder_table.HolderTable, "on_record_changed") as on_changed:
            await world.start(world.add_machine().name)
            await trio.sleep(10.0)
        on_changed.assert_any_call(derive_task_id("report", ""))

    run_in_cluster(test, nodes=1)


def test_node_refuses_copy_of_replaced_content() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0))
        replaced = get_current(world, "n0", "latest").signed
        await import_latest(world, "n0", make_content(1))
        assert (await request_copy(world, "n0", "n1", replaced, "copy")).code == Conflict.code
        assert list_states(world, "n1") == []

    run_in_cluster(test, nodes=2)


def test_node_refuses_pending_copy_when_peer_signs_digest_name_of_another_member() -> None:
    async def test(world: SimCluster) -> None:
        cid = compute_sha256_cid(b"layer")
        await world.import_content("n0", cid, 0, content=b"layer")
        await world.export("n1", cid, sync=True)
        signed = sign_next_version(world, "n1", get_current(world, "n1", cid).signed, cid)
        assert (await request_copy(world, "n1", "n0", signed, "pending")).code == NotPermitted.code

    run_in_cluster(test, nodes=1, peers=1, prefixes=["shared/"])


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, LONG], ids=["inline", "download"])
def test_node_evicts_nothing_for_copy_when_peer_has_published_it(size: int) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "own", LONG, retention="cache")
        await world.import_content("n2", "shared/model", size)
        await world.export("n0", "shared/model", sync=True)
        world.node("n1").services.store.quota.limit_bytes = LONG
        signed = get_current(world, "n0", "shared/model").signed
        assert (await request_copy(world, "n0", "n1", signed, "copy")).code == NoSpace.code
        assert list_complete(world, "n1") == ["own"]

    run_in_cluster(test, nodes=2, peers=1, prefixes=["shared/"])


@pytest.mark.slow
def test_replace_with_no_wait_does_not_wait_for_backup() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", 1, copies=2)
        result = await world.import_content("n0", "report", LONG, replace=True, no_wait=True)
        assert result.seconds < 1

    run_in_cluster(test, nodes=2, transfer=SLOW)


def test_import_does_not_count_copy_when_response_is_invalid() -> None:
    async def omit_copies(_target: str, _request: object, _send: SendRequest) -> ReplicateResponse:
        return ReplicateResponse(copies=())

    async def test(world: SimCluster) -> None:
        with intercept_requests(world, "n0", ReplicateRequest, omit_copies):
            result = await world.import_content("n0", "report", 1, copies=2)
        assert (result.copies, len(result.warnings)) == (1, 1)
        assert result.seconds < 1

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_import_places_no_copy_on_node_without_peer_role() -> None:
    async def test(world: SimCluster) -> None:
        await world.start(world.add_machine(roles=frozenset(["scheduler"])).name)
        await world.wait_converged(2)
        assert (await world.import_content("n0", "report", 1, copies=2)).copies == 1
        assert list_references(world, "n1") == []

    run_in_cluster(test, nodes=1)


def test_node_refuses_pending_copy_when_peer_may_not_create_name() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "shared/draft", 1)
        draft = get_current(world, "n1", "shared/draft").signed
        signed = sign_next_version(world, "n1", draft, "private/model")
        assert (await request_copy(world, "n1", "n0", signed, "pending")).code == NotPermitted.code

    run_in_cluster(test, nodes=1, peers=1, prefixes=["shared/"])


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, SIZE], ids=["inline", "download"])
@pytest.mark.parametrize("mode", ["copy", "push"])
def test_node_evicts_last_cached_copy_for_wanted_copy_but_not_for_relay(
    size: int, mode: ReplicationMode
) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "own", SIZE, retention="cache")
        await world.import_content("n0", "model", size)
        world.node("n1").services.store.quota.limit_bytes = SIZE
        signed = get_current(world, "n0", "model").signed
        assert (await request_copy(world, "n0", "n1", signed, "cache")).code == NoSpace.code
        assert (await request_copy(world, "n0", "n1", signed, mode)).is_complete
        assert list_complete(world, "n1") == ["model"]

    run_in_cluster(test, nodes=2)
