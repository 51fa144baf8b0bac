"""The local store and the view: list, pin, gc, verify, members, ring."""

from __future__ import annotations

import errno
from unittest.mock import patch

import pytest
import trio

from gossipcache.errors import TaskNotFound, TimedOut
from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import TaskId, derive_task_id
from gossipcache.node.content import eviction
from gossipcache.node.content.maintenance import repair
from gossipcache.node.context import NodeContext
from tests.node.commands.test_replace import content, move, seen_by
from tests.node.harness import PIECE_BYTES, SimCluster, query, run_in_cluster

SIZE = 4 * PIECE_BYTES


def test_list_tasks_is_sorted_by_name() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "b", SIZE)
        await world.import_content("n0", "a", SIZE, pin=True)
        listed = world.node("n0").list_tasks()
        assert [(task.cid, task.complete, task.pinned) for task in listed] == [
            ("a", True, True),
            ("b", True, False),
        ]

    run_in_cluster(test)


def test_gc_removes_idle_tasks_except_pinned_and_last_copies() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "only", SIZE)
        await world.import_content("n0", "spare", SIZE)
        await world.import_content("n0", "pinned", SIZE, pin=True)
        await world.export("n1", "spare")
        await world.export("n1", "pinned")
        await trio.sleep(20.0)
        would = await world.node("n0").gc(dry_run=True)
        assert len(world.node("n0").list_tasks()) == 3
        done = await world.node("n0").gc(dry_run=False)
        assert (len(would.removed), len(done.removed), done.kept_last_copies) == (2, 1, 1)
        assert [task.cid for task in world.node("n0").list_tasks()] == ["only", "pinned"]
        await trio.sleep(1.0)
        assert [holder.name for holder in (await world.stat("n2", "spare")).holders] == ["n1"]

    run_in_cluster(test, store=StoreConfig(idle_ttl_s=10.0, gc_interval_s=1e6))


def test_gc_keeps_content_replaced_during_collection() -> None:
    async def test(world: SimCluster) -> None:
        await move(world, "n0", content(0))
        await seen_by(world, "n1")
        await trio.sleep(20.0)

        judge = eviction.may_drop

        async def slowly(services: NodeContext, task_id: TaskId, *, others: int = 1) -> bool:
            is_allowed = await judge(services, task_id, others=others)
            await move(world, "n0", content(1))
            return is_allowed

        with patch.object(eviction, "may_drop", slowly):
            await world.node("n0").gc(dry_run=False)
        assert await seen_by(world, "n2") == content(1)

    run_in_cluster(test, store=StoreConfig(idle_ttl_s=10.0, gc_interval_s=1e6))


def test_gc_removes_expired_last_copy() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE, ttl_s=30.0)
        assert await world.stat("n1", "report")
        await trio.sleep(31.0)
        with pytest.raises(TaskNotFound):
            await world.stat("n1", "report")
        await world.node("n0").gc(dry_run=False)
        assert world.node("n0").list_tasks() == ()

    run_in_cluster(test)


def test_verify_repairs_corrupt_piece() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report")
        store = world.node("n1").services.store
        task_id = store.tasks()[0].signed.task_id
        world.machines["n1"].disk.flip_bit(store.data_path(task_id), PIECE_BYTES + 5)
        found = await world.run_on_node("n1", lambda node: node.verify(query("report")))
        assert (found.bad, found.repaired) == ({"report": (1,)}, {"report": (1,)})
        assert store.tasks()[0].complete
        assert (await world.run_on_node("n1", lambda node: node.verify(None))).bad == {}

    run_in_cluster(test)


def test_verify_reports_each_tag_separately() -> None:
    async def test(world: SimCluster) -> None:
        node = world.node("n0")
        for tag in ("v1", "v2"):
            await world.import_content("n0", "report", SIZE, tag=tag)
        store = node.services.store
        for piece, stored in enumerate(
            sorted(store.tasks(), key=lambda stored: stored.signed.manifest.tag)
        ):
            path = store.data_path(stored.task_id)
            world.machines["n0"].disk.flip_bit(path, piece * PIECE_BYTES + 5)
        found = await world.run_on_node("n0", lambda node: node.verify(None))
        assert [(one.cid, one.tag, one.bad, one.repaired) for one in found.rotten] == [
            ("report", "v1", (0,), False),
            ("report", "v2", (1,), False),
        ]
        assert (found.bad, found.repaired) == ({"report": (0, 1)}, {})

    run_in_cluster(test, nodes=1)


def test_verify_continues_when_corruption_cannot_be_recorded() -> None:
    async def test(world: SimCluster) -> None:
        disk, store = world.machines["n1"].disk, world.node("n1").services.store
        for cid in ("a", "b"):
            await world.import_content("n0", cid, SIZE)
            await world.export("n1", cid)
        await trio.sleep(1.0)  # The downloads have ended.
        for stored in store.tasks():
            disk.flip_bit(store.data_path(stored.task_id), PIECE_BYTES + 5)
        disk.fail_next("write", errno.ENOSPC, count=2)  # The journal has a reserve.
        found = await world.run_on_node("n1", lambda node: node.verify(None))
        assert [(one.cid, one.code) for one in found.unchecked] == [("a", "no_space")]
        assert (found.checked, found.repaired) == (1, {"b": (1,)})
        again = await world.run_on_node("n1", lambda node: node.verify(None))
        assert (again.checked, again.repaired, again.unchecked) == (2, {"a": (1,)}, ())

    run_in_cluster(test)


def test_repair_succeeds_on_retry_after_write_error() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report")
        await trio.sleep(1.0)  # The download has ended.
        node, disk = world.node("n1"), world.machines["n1"].disk
        (stored,) = node.services.store.tasks()
        disk.flip_bit(node.services.store.data_path(stored.task_id), PIECE_BYTES + 5)
        assert node.services.store.verify(stored.task_id) == (1,)
        disk.fail_next("write", errno.EIO)
        assert await world.run_on_node("n1", lambda node: repair(node.services, stored))
        assert not node.list_tasks()[0].complete
        assert await world.run_on_node("n1", lambda node: repair(node.services, stored)) is None
        assert node.list_tasks()[0].complete

    run_in_cluster(test)


def test_wait_for_members_timeout_reports_live_count() -> None:
    async def test(world: SimCluster) -> None:
        assert len(await world.node("n0").wait_for_members(3, 1.0)) == 3
        with pytest.raises(TimedOut, match="3 members are alive"):
            await world.run_on_node("n0", lambda node: node.wait_for_members(4, 1.0))

    run_in_cluster(test)


def test_all_nodes_agree_on_record_replicas() -> None:
    async def test(world: SimCluster) -> None:
        rings = [world.node(name).describe_ring(query("report")) for name in world.running_names()]
        assert len({(ring.epoch, ring.owner, ring.replicas) for ring in rings}) == 1
        assert sum(share.share for share in rings[0].schedulers) == pytest.approx(1.0)
        assert len(rings[0].replicas) == 2

    run_in_cluster(test, nodes=4)


def test_look_up_reports_deletion_when_issued_on_another_node() -> None:
    async def test(world: SimCluster) -> None:
        kept = await world.import_content("n0", "kept", 100)
        for cid in ("deleted", "elsewhere"):
            await world.import_content("n0", cid, 100)
        for cid in ("kept", "deleted"):
            await world.export("n1", cid)
        await world.delete("n0", "deleted")
        task_ids = [derive_task_id(cid, "").hex() for cid in ("kept", "deleted", "elsewhere")]
        found = await world.run_on_node("n1", lambda node: node.look_up_stored_tasks(task_ids))
        assert (found.digests, found.deleted) == ({task_ids[0]: kept.digest}, (task_ids[1],))

    run_in_cluster(test)
