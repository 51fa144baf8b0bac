"""Tests that errors arrive in time, and explain why a name is missing or unavailable."""

import re
from collections.abc import Awaitable, Callable

import pytest
import trio

from gossipcache.cli.output import adapt_to_shell
from gossipcache.dht.records.reads import (
    Confirmed,
)
from gossipcache.errors import (
    EntryNotFound,
    EntryUnknown,
    GossipcacheError,
    TimedOut,
)
from gossipcache.model.config import TransferConfig
from gossipcache.model.ids import NodeId
from gossipcache.model.results import ClockOffset
from gossipcache.node.cluster.health_checks import HealthChecker
from gossipcache.protocol.messages.schedule import HolderEntry
from gossipcache.requests import TaskQuery
from sim.faults import AnyFault
from sim.faults.clock import ClockSkew
from sim.faults.disk import ReadError
from sim.faults.injection.injector import FaultInjector
from sim.faults.network import Isolation, StreamsBlocked
from sim.faults.process import Kill, Pause
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    make_delete_request,
    make_export_request,
    query,
    read,
    run_in_cluster,
)
from tests.node.helpers import flip_bit, get_current

SIZE = 4 * PIECE_BYTES
FOREVER_S = 500.0


class Failure:
    """The error of a command, and how long the command took."""

    def __init__(self, error: GossipcacheError, after_s: float) -> None:
        self.code, self.text, self.after_s = error.exit_code, error.message, after_s


async def capture_failure(work: Callable[[], Awaitable[object]]) -> Failure:
    started = trio.current_time()
    try:
        await work()
    except GossipcacheError as error:
        return Failure(error, trio.current_time() - started)
    raise AssertionError("it succeeded")


async def capture_export_failure(world: SimCluster, name: str) -> Failure:
    world.machines[name].write_user_file("other", b"")
    failed = await capture_failure(
        lambda: world.run_on_node(
            name, lambda node: node.export(make_export_request("report", "out"))
        )
    )
    assert read(world, name, "out") is None
    return failed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        (StreamsBlocked(node="n0", for_s=FOREVER_S), "n0 10.0.0.1:7100 is unreachable"),
        (Pause(node="n0", for_s=FOREVER_S), "n0 10.0.0.1:7100"),
        (Kill(node="n0"), "n0 10.0.0.1:7100, offline"),
        (ReadError(node="n0", count=10**6, for_s=FOREVER_S), "cannot read its disk"),
    ],
    ids=["firewall", "frozen holder", "dead holder", "bad disk"],
)
def test_export_error_names_unavailable_holder(fault: AnyFault, cause: str) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await FaultInjector(world).inject(fault)
        failed = await capture_export_failure(world, "n1")
        assert cause in failed.text
        assert failed.code == 4
        assert failed.after_s <= 60.0

    run_in_cluster(test)


@pytest.mark.slow
def test_export_and_stat_fail_fast_when_only_copy_is_corrupt() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        flip_bit(world, "n0", "report", 5)
        for name in ("n1", "n0"):
            failed = await capture_export_failure(world, name)
            assert "corrupt" in failed.text
            assert (failed.code, failed.after_s < 10.0) == (6, True)
        stat = await capture_failure(
            lambda: world.run_on_node("n1", lambda node: node.stat(query("report")))
        )
        assert stat.code == 6

    run_in_cluster(test)


@pytest.mark.slow
def test_export_timeout_names_offline_holder() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.kill("n0")
        await world.wait_converged(2)
        with pytest.raises(TimedOut, match=r"n0 10.0.0.1:7100 \(offline"):
            await world.export("n1", "report", timeout_s=5.0)

    run_in_cluster(test)


@pytest.mark.slow
def test_read_timeout_names_offline_holder() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.kill("n0")
        await world.wait_converged(2)
        with pytest.raises(TimedOut, match=r"n0 10.0.0.1:7100 \(offline"):
            async with world.node("n1").open_reader(query("report"), timeout_s=5.0) as reader:
                await reader.read(0, SIZE)

    run_in_cluster(test)


@pytest.mark.slow
def test_export_succeeds_when_holder_clock_is_wrong() -> None:
    async def test(world: SimCluster) -> None:
        await FaultInjector(world).inject(ClockSkew(node="n0", by_s=-7200.0, for_s=FOREVER_S))
        await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report")

    run_in_cluster(test)


def test_standalone_export_fails_fast_when_copy_is_corrupt() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        flip_bit(world, "n0", "report", 5)
        failed = await capture_export_failure(world, "n0")
        assert "this node" in failed.text
        assert (failed.code, failed.after_s < 3.0) == (6, True)

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_export_waits_for_restarting_holder() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.kill("n0")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.export, "n1", "report")
            await trio.sleep(30.0)
            await world.start("n0")

    run_in_cluster(test)


@pytest.mark.slow
def test_export_waits_for_restarting_holder_when_another_is_long_dead() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report", sync=True)
        await world.kill("n1")
        await trio.sleep(TransferConfig().no_progress_timeout_s + 15)
        await world.kill("n0")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.export, "n2", "report")
            await trio.sleep(20)
            await world.start("n0")

    run_in_cluster(test)


@pytest.mark.slow
def test_export_waits_for_late_announcement() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        publisher = world.node("n0").services
        stored = get_current(world, "n0", "report")
        publisher.scheduler_client.withdraw(stored.task_id)
        await trio.sleep(10.0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.export, "n1", "report")
            await trio.sleep(4.0)
            publisher.reconciler.announce([stored.task_id])

    run_in_cluster(test)


def test_export_and_stat_name_dead_holder_of_only_copy() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n3", "report", sync=True)
        await world.run_on_node(
            "n0", lambda node: node.delete(make_delete_request("report", local=True))
        )
        await world.kill("n3")
        await world.wait_converged(3)
        await trio.sleep(60.0)
        failed = await capture_export_failure(world, "n1")
        assert "n3 10.0.0.4:7100, offline" in failed.text
        assert (failed.code, failed.after_s < 10.0) == (4, True)
        stat = await capture_failure(
            lambda: world.run_on_node("n2", lambda node: node.stat(query("report")))
        )
        assert (stat.code, stat.text) == (failed.code, failed.text)

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_unresponsive_holders_are_probed_concurrently_and_list_is_truncated(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One member can create many keys, and announce the task with each of them."""

    async def be_silent(*_args: object, **_options: object) -> None:
        await trio.sleep(3.0)
        raise TimedOut("no response")

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        services = world.node("n0").services
        stored = get_current(world, "n0", "report")
        holders = [HolderEntry(NodeId(bytes([n] * 16)), 4, complete=True) for n in range(1, 100)]
        monkeypatch.setattr(services.health, "measure_clock_skew", be_silent)
        monkeypatch.setattr(services.membership, "is_alive", lambda _node: True)
        started = trio.current_time()
        lost = await services.locator.list_unavailable_copies(stored.signed, holders)
        assert trio.current_time() - started < 3.1
        assert [copy.cause for copy in lost[:16]] == ["is not responding"] * 16
        assert [copy.holder for copy in lost[16:]] == ["83 more"]

    run_in_cluster(test)


@pytest.mark.slow
def test_not_found_distinguishes_unknown_tagged_expired_and_deleted() -> None:
    async def test(world: SimCluster) -> None:
        async def get_stat_error(cid: str, tag: str = "") -> str:
            failed = await capture_failure(
                lambda: world.run_on_node("n1", lambda node: node.stat(TaskQuery(cid, tag)))
            )
            assert failed.code == 3
            return failed.text

        await world.import_content("n0", "model", SIZE, tag="v1")
        await world.import_content("n0", "short", SIZE, ttl_s=30.0)
        await world.import_content("n0", "gone", SIZE)
        await world.delete("n2", "gone")
        await trio.sleep(31.0)
        unknown = await get_stat_error("other")
        assert "'other'" in unknown
        assert "v1" in await get_stat_error("model")
        assert await get_stat_error("short", "v1") == unknown.replace("'other'", "'short' (tag v1)")
        assert re.search(r"expired.* 08:", await get_stat_error("short"))
        assert re.search(r"deleted.* n2 .*08:", await get_stat_error("gone"))

    run_in_cluster(test)


@pytest.mark.slow
def test_not_found_does_not_mention_tags_for_untagged_task() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", SIZE)
        absent = await world.run_on_node(
            "n0",
            lambda node: node.services.not_found.explain_not_found(query("model"), Confirmed(None)),
        )
        assert "tag" not in absent.message

    run_in_cluster(test)


@pytest.mark.slow
def test_not_found_hint_shell_quotes_tag() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", SIZE, tag="$(reboot)")
        with pytest.raises(EntryNotFound) as caught:
            await world.run_on_node("n1", lambda node: node.stat(query("model")))
        assert "-t '$(reboot)'" in adapt_to_shell(caught.value.hint, None)

    run_in_cluster(test)


@pytest.mark.slow
def test_one_fast_clock_does_not_expire_task() -> None:
    async def test(world: SimCluster) -> None:
        await FaultInjector(world).inject(ClockSkew(node="n1", by_s=700.0, for_s=FOREVER_S))
        await world.import_content("n0", "short", SIZE, ttl_s=300.0)
        await world.stat("n1", "short")

    run_in_cluster(test)


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_missing_name_is_not_found_when_only_a_peer_is_off(restarts: bool) -> None:
    async def test(world: SimCluster) -> None:
        await trio.sleep(60.0)  # The member list is saved.
        await world.kill("n1")
        if restarts:  # It has not noticed the peer's death, and so tries to join it.
            await world.kill("n0")
            await world.start("n0")
        await trio.sleep(60.0)
        with pytest.raises(EntryNotFound) as caught:
            await world.run_on_node("n0", lambda node: node.stat(query("report")))
        assert not isinstance(caught.value, EntryUnknown)

    run_in_cluster(test, nodes=1, peers=1)


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "peers"), [(1, 1), (2, 0)], ids=["peer", "scheduler"])
def test_missing_name_is_not_ruled_out_when_node_is_cut_off(nodes: int, peers: int) -> None:
    async def test(world: SimCluster) -> None:
        await FaultInjector(world).inject(Isolation(node="n1", for_s=FOREVER_S))
        await trio.sleep(60.0)
        with pytest.raises((EntryUnknown, TimedOut)):
            await world.run_on_node("n1", lambda node: node.stat(query("report")))

    run_in_cluster(test, nodes=nodes, peers=peers)


@pytest.mark.slow
def test_stat_reports_no_miss_when_isolated() -> None:
    async def test(world: SimCluster) -> None:
        await FaultInjector(world).inject(Isolation(node="n1", for_s=FOREVER_S))
        await trio.sleep(60.0)
        stat = await capture_failure(
            lambda: world.run_on_node("n1", lambda node: node.stat(query("report")))
        )
        assert "offline" in stat.text
        assert stat.code == TimedOut.exit_code

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [StreamsBlocked(node="n0", for_s=FOREVER_S), Pause(node="n0", for_s=FOREVER_S)],
    ids=["firewall", "frozen holder"],
)
@pytest.mark.parametrize("nodes", [2, 3])
def test_stat_fails_fast_when_only_holder_is_unresponsive(fault: AnyFault, nodes: int) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await FaultInjector(world).inject(fault)
        failed = await capture_failure(
            lambda: world.run_on_node("n1", lambda node: node.stat(query("report")))
        )
        assert "n0 10.0.0.1:7100" in failed.text
        assert (failed.code, failed.after_s < 2.0) == (4, True)

    run_in_cluster(test, nodes=nodes)


@pytest.mark.slow
def test_stat_marks_crashed_holder_unreachable() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report", sync=True)
        await world.kill("n0")
        found = await world.stat("n2", "report")
        assert {one.name: one.reachable for one in found.holders} == {"n0": False, "n1": True}

    run_in_cluster(test)


@pytest.mark.slow
def test_stat_skips_probe_of_recently_seen_holder(monkeypatch: pytest.MonkeyPatch) -> None:
    probed: list[NodeId] = []
    measure_clock_skew = HealthChecker.measure_clock_skew

    async def count(health: HealthChecker, node: NodeId) -> ClockOffset:
        probed.append(node)
        return await measure_clock_skew(health, node)

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        monkeypatch.setattr(HealthChecker, "measure_clock_skew", count)
        await world.stat("n1", "report")
        probed.clear()
        for _ in range(5):
            assert (await world.stat("n1", "report")).holders[0].reachable
        assert not probed

    run_in_cluster(test)


@pytest.mark.slow
def test_stat_finds_empty_file_without_live_holder() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "empty", 0)
        await world.kill("n0")
        found = await world.stat("n1", "empty")
        assert [one.reachable for one in found.holders] == [False]
        await trio.sleep(30.0)
        assert (await world.stat("n1", "empty")).holders == ()

    run_in_cluster(test)


@pytest.mark.slow
def test_complete_copy_of_old_version_is_not_corrupt() -> None:
    """After two replaces the schedulers lack its manifest, and report it as one piece."""

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        signed = get_current(world, "n0", "report").signed
        holder = HolderEntry(signed.publisher, pieces=1, complete=True)
        locator = world.node("n1").services.locator
        [copy] = await locator.list_unavailable_copies(signed, [holder])
        assert not copy.is_corrupt
        assert not copy.is_partial

    run_in_cluster(test)
