"""Tests for listing transfers and changes, and for diagnosing unavailable tasks."""

from functools import partial

import pytest
import trio

from gossipcache.errors import GossipcacheError, TimedOut
from gossipcache.model.results import ChangeEvent
from gossipcache.requests import PushRequest
from sim.cluster.client import SimNode
from sim.faults.injection.injector import FaultInjector
from sim.faults.process import Pause
from tests.node.commands.test_push import LONG, SLOW
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    make_delete_request,
    make_export_request,
    make_import_request,
    query,
    run_in_cluster,
)
from tests.node.helpers import import_latest, make_content


def summarize_changes(changes: tuple[ChangeEvent, ...]) -> list[tuple[str, str, str]]:
    return [(change.name, change.action, change.node.name) for change in changes]


@pytest.mark.slow
def test_list_transfers_shows_active_download_on_every_node() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", LONG)
        request = PushRequest(query("report"), ("n1",), no_wait=True)
        await world.run_on_node("n0", lambda node: node.push(request))
        await trio.sleep(3)
        for name in world.running_names():
            (transfer,) = (await world.node(name).services.activity.list_transfers()).transfers
            assert (transfer.name, transfer.size, transfer.node.name) == ("report", LONG, "n1")
            assert [source.name for source in transfer.sources] == ["n0"]
            assert 0 < transfer.pieces_present < transfer.pieces == LONG // PIECE_BYTES
        await trio.sleep(20)
        assert (await world.node("n0").services.activity.list_transfers()).transfers == ()

    run_in_cluster(test, nodes=4, transfer=SLOW)


@pytest.mark.slow
def test_list_changes_shows_action_and_node() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0, PIECE_BYTES))
        await import_latest(world, "n1", make_content(1, PIECE_BYTES))
        await import_latest(world, "n1", make_content(1, PIECE_BYTES))
        await trio.sleep(1)
        await world.import_content("n3", "report", PIECE_BYTES)
        await trio.sleep(1)
        await world.run_on_node("n2", lambda node: node.delete(make_delete_request("latest")))
        await world.kill("n1")
        await trio.sleep(2)
        found = await world.node("n3").services.activity.list_changes()
        assert summarize_changes(found.changes) == [
            ("latest", "deleted", "n2"),
            ("report", "published", "n3"),
            ("latest", "replaced", "n1"),
            ("latest", "published", "n0"),
        ]

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_diagnose_reports_offline_holder_until_export_succeeds() -> None:
    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("in", b"x" * 3 * PIECE_BYTES)
        request = make_import_request(path, "k")
        await world.run_on_node("n0", partial(SimNode.import_file, request=request))
        found = await world.node("n1").services.diagnoser.diagnose_availability(query("k"))
        assert sorted(node.name for node in found.schedulers) == ["n0", "n1", "n2"]
        assert [(node.name, node.failure) for node in found.holders] == [("n0", "")]
        assert found.failed_export is None

        await world.kill("n0")
        with pytest.raises(GossipcacheError) as caught:
            await world.run_on_node("n1", lambda node: node.export(make_export_request("k", "out")))
        found = await world.node("n1").services.diagnoser.diagnose_availability(query("k"))
        (holder,) = found.holders
        assert holder.name == "n0"
        assert "offline" in holder.failure
        assert found.failed_export is not None
        assert found.failed_export.message == caught.value.message

        await world.start("n0")
        world.machines["n1"].write_user_file("out", b"")
        request_again = make_export_request("k", "out", overwrite=True)
        await world.run_on_node("n1", lambda node: node.export(request_again))
        found = await world.node("n1").services.diagnoser.diagnose_availability(query("k"))
        assert found.failed_export is None
        assert sorted(node.name for node in found.holders) == ["n0", "n1"]

    run_in_cluster(test)


@pytest.mark.slow
def test_diagnose_reports_read_timeout_as_failed_export() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "k", 10)

        async def read_slowly(node: SimNode) -> None:
            async with node.open_reader(query("k"), timeout_s=2.0):
                await trio.sleep(3.0)

        with pytest.raises(TimedOut) as caught:
            await world.run_on_node("n1", read_slowly)
        found = await world.node("n1").services.diagnoser.diagnose_availability(query("k"))
        assert found.failed_export is not None
        assert found.failed_export.message == caught.value.message

    run_in_cluster(test)


def test_list_cluster_names_schedulers_when_two_are_silent() -> None:
    async def test(world: SimCluster) -> None:
        for name in ("n1", "n2"):
            await FaultInjector(world).inject(Pause(node=name, for_s=60.0))
        listing = await world.node("n0").list_cluster_tasks()
        assert {node.name for node in listing.silent} == {"n1", "n2"}

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize(("pause_s", "is_reachable"), [(2.0, True), (60.0, False)])
def test_probe_of_members_outlasts_a_short_stall(pause_s, is_reachable):
    async def test(world):
        holder = world.node("n1").services.members.node_id.hex()
        await FaultInjector(world).inject(Pause(node="n1", for_s=pause_s))
        started_at = trio.current_time()
        probe = await world.run_on_node(
            "n0", lambda node: node.services.member_prober.probe_members([holder])
        )
        assert (holder not in probe.unreachable) == is_reachable
        assert trio.current_time() - started_at < 3.5

    run_in_cluster(test, nodes=3)
