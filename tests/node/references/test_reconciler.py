"""Tests for how a node applies records that arrive at an awkward time."""

import pytest
import trio

from gossipcache.dht.records.reads import Confirmed, Degraded
from gossipcache.model.ids import derive_task_id
from tests.node.harness import (
    SimCluster,
    list_references,
    make_delete_request,
    run_in_cluster,
)
from tests.node.helpers import (
    export_content,
    get_current,
    import_latest,
    list_states,
    make_content,
    request_copy,
    sign_next_version,
)

TASK = derive_task_id("latest", "")


def test_apply_ignores_record_that_was_read_before_latest_write() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0))
        slow_read = Confirmed(world.find_newest_record("latest"))
        known_versions = {TASK: get_current(world, "n0", "latest").version}
        await import_latest(world, "n0", make_content(1))
        before = list_references(world, "n0")
        await world.node("n0").services.reconciler.apply({TASK: slow_read}, known_versions)
        assert list_references(world, "n0") == before

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_pending_copy_stays_when_record_shows_only_earlier_write_of_same_content() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0))
        signed = sign_next_version(world, "n0", get_current(world, "n0", "latest").signed, "latest")
        assert (await request_copy(world, "n0", "n1", signed, "pending")).is_complete
        await world.node("n0").delete(make_delete_request("latest"))
        await trio.sleep(10.0)
        assert [item.is_pending for item in list_references(world, "n1")] == [True]

    run_in_cluster(test, nodes=2)


def test_pending_copies_stay_when_name_gets_other_content() -> None:
    async def test(world: SimCluster) -> None:
        for cid in ("first", "second"):
            await world.import_content("n0", cid, 100)
            signed = sign_next_version(world, "n0", get_current(world, "n0", cid).signed, "latest")
            assert (await request_copy(world, "n0", "n1", signed, "pending")).is_complete
        await import_latest(world, "n1", make_content(0))
        assert sorted(list_states(world, "n1")) == ["current", "unpublished", "unpublished"]

    run_in_cluster(test, nodes=2)


def test_apply_keeps_content_when_only_degraded_record_shows_it_deleted() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0))
        await export_content(world, "n1")
        await world.kill("n1")
        await world.node("n0").delete(make_delete_request("latest", timeout_s=1.0))
        deleted = Degraded(world.find_newest_record("latest"))
        await world.kill("n0")
        await world.start("n1")
        await world.node("n1").services.reconciler.apply({TASK: deleted})
        assert list_states(world, "n1") == ["current"]

    run_in_cluster(test, nodes=1, peers=1)


def test_pending_copy_is_removed_when_record_shows_it_published_and_deleted() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "draft", 0, content=make_content(0))
        signed = sign_next_version(world, "n0", get_current(world, "n0", "draft").signed, "latest")
        assert (await request_copy(world, "n0", "n1", signed, "pending")).is_complete
        await import_latest(world, "n0", make_content(0))
        await world.node("n0").delete(make_delete_request("latest"))
        await world.node("n1").services.reconciler.apply_and_replay([TASK])
        assert list_states(world, "n1") == []

    run_in_cluster(test, nodes=2)
