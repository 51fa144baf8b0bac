"""Tests for listing, collecting and verifying the local store."""

import errno
from typing import Any
from unittest.mock import patch

import pytest
import trio

from gossipcache.errors import EntryNotFound, TimedOut
from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.messages.replication import ConfirmCopiesRequest
from gossipcache.requests import PinRequest
from tests.node.harness import (
    PIECE_BYTES,
    SendRequest,
    SimCluster,
    intercept_requests,
    query,
    run_in_cluster,
)
from tests.node.helpers import (
    copy_name,
    export_content,
    flip_bit,
    get_current,
    import_latest,
    list_complete,
    make_content,
)

SIZE = 4 * PIECE_BYTES


@pytest.mark.slow
def test_list_tasks_is_sorted_by_name() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "b", SIZE)
        await world.import_content("n0", "a", SIZE, pin=True)
        listed = world.node("n0").services.store_lister.list_tasks()
        assert [(task.name, task.complete, task.pinned) for task in listed] == [
            ("a", True, True),
            ("b", True, False),
        ]

    run_in_cluster(test)


@pytest.mark.slow
def test_gc_removes_idle_tasks_except_pinned_and_last_copies() -> None:
    async def test(world: SimCluster) -> None:
        for cid in ("only", "spare", "pinned"):
            await world.import_content("n1", cid, SIZE)
            await world.export("n0", cid, sync=True)
        await world.node("n0").pin(PinRequest(query("pinned")))
        await world.delete("n1", "only", local=True)
        await trio.sleep(20.0)
        would = await world.node("n0").services.sweeper.sweep_and_collect_garbage(dry_run=True)
        assert len(world.node("n0").services.store_lister.list_tasks()) == 3
        done = await world.node("n0").services.sweeper.sweep_and_collect_garbage(dry_run=False)
        assert would.removed == done.removed
        assert (len(done.removed), done.kept_last_copies) == (1, 1)
        assert [task.name for task in world.node("n0").services.store_lister.list_tasks()] == [
            "only",
            "pinned",
        ]
        await trio.sleep(1.0)
        assert [holder.name for holder in (await world.stat("n2", "spare")).holders] == ["n1"]

    run_in_cluster(test, store=StoreConfig(idle_ttl_s=10.0, gc_interval_s=1e6))


@pytest.mark.slow
def test_gc_keeps_content_replaced_during_collection() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0))
        await export_content(world, "n1")
        await trio.sleep(20.0)

        pending = [make_content(1)]

        async def confirm_then_replace(_target: str, _request: object, send: SendRequest) -> Any:
            response = await send()
            if pending:
                await import_latest(world, "n1", pending.pop())
            return response

        with intercept_requests(world, "n1", ConfirmCopiesRequest, confirm_then_replace):
            await world.node("n1").services.sweeper.sweep_and_collect_garbage(dry_run=False)
        assert not pending
        assert await export_content(world, "n1") == make_content(1)
        assert await export_content(world, "n2") == make_content(1)

    run_in_cluster(test, store=StoreConfig(idle_ttl_s=10.0, gc_interval_s=1e6))


@pytest.mark.slow
def test_gc_removes_expired_last_copy() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE, ttl_s=30.0)
        assert await world.stat("n1", "report")
        await trio.sleep(31.0)
        with pytest.raises(EntryNotFound):
            await world.stat("n1", "report")
        await world.node("n0").services.sweeper.sweep_and_collect_garbage(dry_run=False)
        assert world.node("n0").services.store_lister.list_tasks() == ()

    run_in_cluster(test)


@pytest.mark.slow
def test_verify_repairs_corrupt_piece() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report")
        flip_bit(world, "n1", "report", PIECE_BYTES + 5)
        found = await world.run_on_node(
            "n1", lambda node: node.services.verifier.verify(query("report"))
        )
        assert [(one.name, one.bad, one.repaired) for one in found.rotten] == [
            ("report", (1,), True)
        ]
        assert list_complete(world, "n1") == ["report"]
        assert (
            await world.run_on_node("n1", lambda node: node.services.verifier.verify(None))
        ).rotten == ()

    run_in_cluster(test)


def test_verify_reports_each_tag_separately() -> None:
    async def test(world: SimCluster) -> None:
        for piece, tag in enumerate(("v1", "v2")):
            await world.import_content("n0", "report", SIZE, tag=tag)
            flip_bit(world, "n0", "report", piece * PIECE_BYTES + 5, tag)
        found = await world.run_on_node("n0", lambda node: node.services.verifier.verify(None))
        assert [(one.name, one.tag, one.bad, one.repaired) for one in found.rotten] == [
            ("report", "v1", (0,), False),
            ("report", "v2", (1,), False),
        ]

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_verify_repairs_when_corruption_cannot_be_recorded() -> None:
    async def test(world: SimCluster) -> None:
        disk = world.machines["n1"].disk
        for cid in ("a", "b"):
            await world.import_content("n0", cid, SIZE)
            await world.export("n1", cid)
        await trio.sleep(1.0)  # Let the downloads finish syncing.
        for cid in ("a", "b"):
            flip_bit(world, "n1", cid, PIECE_BYTES + 5)
        disk.fail_next("write", errno.ENOSPC, count=2)  # The journal has a reserve.
        found = await world.run_on_node("n1", lambda node: node.services.verifier.verify(None))
        assert (found.checked, found.unchecked) == (2, ())
        assert {one.name: one.bad for one in found.rotten if one.repaired} == {"a": (1,), "b": (1,)}

    run_in_cluster(test)


@pytest.mark.slow
def test_verify_continues_when_one_task_cannot_be_checked() -> None:
    async def test(world: SimCluster) -> None:
        for cid in ("a", "b"):
            await world.import_content("n0", cid, SIZE)
        store = world.node("n0").services.store
        with patch.object(
            store.verifier, "verify", side_effect=[OSError(errno.ENOSPC, "full"), ()]
        ):
            found = await world.run_on_node("n0", lambda node: node.services.verifier.verify(None))
        assert [(one.name, one.code) for one in found.unchecked] == [("a", "no_space")]
        assert found.checked == 1

    run_in_cluster(test)


@pytest.mark.slow
def test_repair_succeeds_on_retry_after_write_error() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report")
        await trio.sleep(1.0)  # Let the download finish syncing.
        node, disk = world.node("n1"), world.machines["n1"].disk
        stored = get_current(world, "n1", "report")
        flip_bit(world, "n1", "report", PIECE_BYTES + 5)
        assert node.services.store.verifier.verify(stored.blob_id) == (1,)
        disk.fail_next("write", errno.EIO, count=1000)
        for is_repaired in (False, True):
            (task,) = (
                await world.run_on_node("n1", lambda node: node.services.verifier.verify(None))
            ).rotten
            assert (
                task.repaired == node.services.store_lister.list_tasks()[0].complete == is_repaired
            )
            disk.medium.defects.clear()

    run_in_cluster(test)


def test_wait_for_members_timeout_reports_live_count() -> None:
    async def test(world: SimCluster) -> None:
        assert len(await world.node("n0").services.status.wait_for_members(3, 1.0)) == 3
        with pytest.raises(TimedOut, match=r"\b3\b"):
            await world.run_on_node(
                "n0", lambda node: node.services.status.wait_for_members(4, 1.0)
            )

    run_in_cluster(test)


@pytest.mark.slow
def test_all_nodes_agree_on_record_replicas() -> None:
    async def test(world: SimCluster) -> None:
        rings = [
            world.node(name).services.status.describe_ring(query("report"))
            for name in world.running_names()
        ]
        assert len({(ring.digest, ring.owner, ring.replicas) for ring in rings}) == 1
        assert sum(share.share for share in rings[0].schedulers) == pytest.approx(1.0)
        assert len(rings[0].replicas) == 2

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_look_up_reports_deletion_when_issued_on_another_node() -> None:
    async def test(world: SimCluster) -> None:
        kept = await world.import_content("n0", "kept", 100)
        for cid in ("deleted", "elsewhere"):
            await world.import_content("n0", cid, 100)
        for cid in ("kept", "deleted"):
            await world.export("n1", cid)
        await world.delete("n0", "deleted")
        task_ids = [derive_task_id(cid, "").hex() for cid in ("kept", "deleted", "elsewhere")]
        found = await world.run_on_node(
            "n1", lambda node: node.services.store_lister.look_up(task_ids)
        )
        assert (found.digests, found.deleted) == ({task_ids[0]: kept.digest}, (task_ids[1],))

    run_in_cluster(test)


def test_gc_dry_run_predicts_removal_of_expired_names_and_space_they_free() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "alone", SIZE, ttl_s=5.0)
        await world.import_content("n0", "shared", 2 * SIZE, ttl_s=5.0)
        await copy_name(world, "n0", "shared", "lasting")
        await trio.sleep(10.0)
        expired = {derive_task_id(cid, "").hex() for cid in ("alone", "shared")}
        would = await world.node("n0").services.sweeper.sweep_and_collect_garbage(dry_run=True)
        done = await world.node("n0").services.sweeper.sweep_and_collect_garbage(dry_run=False)
        assert set(would.removed) == set(done.removed) == expired
        assert would.freed_bytes == done.freed_bytes == SIZE
        assert list_complete(world, "n0") == ["lasting"]

    run_in_cluster(test, nodes=1, store=StoreConfig(gc_interval_s=1e6))


def test_verify_checks_only_given_name() -> None:
    async def test(world: SimCluster) -> None:
        for cid in ("intact", "corrupt"):
            await world.import_content("n0", cid, SIZE)
        flip_bit(world, "n0", "corrupt", 0)
        result = await world.node("n0").services.verifier.verify(query("intact"))
        assert (result.checked, result.rotten) == (1, ())

    run_in_cluster(test, nodes=1)
