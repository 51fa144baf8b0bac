"""Tests that names without enough copies are reported, and only those, in a simulated cluster."""

from unittest.mock import patch

import pytest
import trio

from gossipcache.dht.records.mutations import TOMBSTONE_RETENTION_S
from gossipcache.dht.records.server import IDLE_RECONFIGURE_INTERVAL_S, PURGE_DELAY_S
from gossipcache.errors import EntryNotFound, NodeUnreachable, PartialFailure
from gossipcache.model.results import ClusterOverview
from gossipcache.node.cluster.overview import POLL_INTERVAL_S
from gossipcache.schedule.holder_table import HolderTable
from gossipcache.schedule.shortages import ANNOUNCEMENT_WAIT_S, LOSS_WAIT_S
from sim.storage.disk import SimDisk
from tests.node.cluster.test_overview import collect
from tests.node.harness import SimCluster, make_import_request, run_in_cluster

pytestmark = pytest.mark.slow

AFTER_LOSS_S = 2 * LOSS_WAIT_S + POLL_INTERVAL_S
AFTER_START_S = 2 * ANNOUNCEMENT_WAIT_S + 10


def summarize(result: ClusterOverview) -> tuple[int, int, list[str]]:
    losses = [problem for problem in result.problems if problem.code == EntryNotFound.code]
    codes = [report.code for report in (*losses, *result.copy_warnings)]
    return result.entries_without_copy, result.entries_under_replicated, codes


async def expect_everywhere(world: SimCluster, *expected: object) -> None:
    for machine in world.serving_names():
        assert summarize(await collect(world, machine)) == expected, machine


async def expect_no_alarm(world: SimCluster, duration_s: float) -> None:
    deadline = trio.current_time() + duration_s
    while trio.current_time() < deadline:
        assert summarize(await collect(world)) == (0, 0, [])
        await trio.sleep(POLL_INTERVAL_S)


async def import_file(world: SimCluster, machine: str, name: str, **options: object) -> None:
    path = world.machines[machine].write_user_file("in", name.encode())
    request = make_import_request(path, name, **options)
    await world.run_on_node(machine, lambda node: node.import_file(request))


async def restart_all(world: SimCluster) -> None:
    names = world.serving_names()
    for name in names:
        await world.stop(name)
    await world.start_all(names)


@pytest.mark.parametrize("nodes", [2, 5])
def test_loss_is_reported_once_until_name_is_deleted_or_imported(nodes: int) -> None:
    async def test(world: SimCluster) -> None:
        for number in range(8):
            await import_file(world, "n1", f"run/{number}")
        await import_file(world, "n1", "disposable", retention="cache")
        await world.stop("n1")
        await trio.sleep(AFTER_LOSS_S)
        await expect_everywhere(world, 8, 0, [NodeUnreachable.code])
        assert "start n1" in (await collect(world)).copy_warnings[0].hint

        await world.forget_stopped_machines()
        await trio.sleep(AFTER_LOSS_S)
        await expect_everywhere(world, 8, 0, [EntryNotFound.code])
        assert "and 5 more" in (await collect(world)).problems[0].message

        await restart_all(world)
        await trio.sleep(AFTER_START_S)
        await expect_everywhere(world, 8, 0, [EntryNotFound.code])

        await world.delete("n0", "run/0")
        await import_file(world, "n0", "run/1", replace=True)
        await trio.sleep(POLL_INTERVAL_S)
        await expect_everywhere(world, 6, 0, [EntryNotFound.code])
        gauges = [
            (await world.node(name).services.status.collect_metrics()).registry.get_sample_value(
                "gossipcache_entries_without_copy"
            )
            for name in world.serving_names()
        ]
        assert sum(filter(None, gauges)) == 6

    run_in_cluster(test, nodes=nodes)


@patch("gossipcache.dht.records.repairs.MAX_ORDINARY_REPAIRS", 1)
def test_loss_is_reported_by_replica_that_missed_the_import() -> None:
    async def test(world: SimCluster) -> None:
        await world.stop("n1")
        for number in range(8):
            await import_file(world, "n2", f"run/{number}")
        await world.stop("n2")
        await world.start("n1")
        await trio.sleep(AFTER_START_S)
        await expect_everywhere(world, 8, 0, [NodeUnreachable.code])

    run_in_cluster(test)


def test_false_alarm_of_replica_that_missed_a_deletion_ends() -> None:
    async def test(world: SimCluster) -> None:
        for number in range(8):
            await import_file(world, "n2", f"run/{number}")
        await world.stop("n1")
        for number in range(8):
            await world.delete("n2", f"run/{number}")
        await world.stop("n2")
        await world.start("n1")
        await trio.sleep(AFTER_START_S)
        await expect_everywhere(world, 0, 0, [])

    run_in_cluster(test)


@pytest.mark.parametrize("offline", [(), ("n2",)], ids=["all-online", "one-offline"])
def test_restored_disk_does_not_spread_purged_names(offline: tuple[str, ...]) -> None:
    async def test(world: SimCluster) -> None:
        def count_records(machine: str) -> int:
            return world.node(machine).services.record_server.record_count

        for number in range(8):
            await import_file(world, "n2", f"run/{number}")
        await trio.sleep(5)
        backup = world.machines["n1"].disk.medium.snapshot()
        for number in range(8):
            await world.delete("n2", f"run/{number}")
        await trio.sleep(5)
        for machine in world.machines:
            await world.stop(machine)
        for machine in world.machines.values():
            machine.wall_clock.ahead_s += 2 * TOMBSTONE_RETENTION_S
        await world.start_all(world.machines)
        await trio.sleep(PURGE_DELAY_S + 2 * IDLE_RECONFIGURE_INTERVAL_S)
        assert not any(map(count_records, world.machines))

        for machine in ("n1", *offline):
            await world.stop(machine)
        world.machines["n1"].disk = SimDisk(medium=backup)
        world.oracle.record_disk_rollback("n1")
        await world.start("n1")
        await trio.sleep(AFTER_START_S)
        assert (count_records("n0"), count_records("n1")) == (0, 8)

    run_in_cluster(test)


def test_loss_of_last_local_copy_is_reported_until_name_expires() -> None:
    async def test(world: SimCluster) -> None:
        await import_file(world, "n1", "shard", ttl_s=60.0)
        await world.delete("n1", "shard", local=True, force=True)
        await trio.sleep(AFTER_LOSS_S)
        await expect_everywhere(world, 1, 0, [EntryNotFound.code])
        await trio.sleep(60)
        await expect_everywhere(world, 0, 0, [])

    run_in_cluster(test)


def test_too_few_copies_are_reported_until_machine_returns() -> None:
    async def test(world: SimCluster) -> None:
        await import_file(world, "n0", "shard", copies=3)
        await world.stop("n2")
        await trio.sleep(AFTER_LOSS_S)
        await expect_everywhere(world, 0, 1, [PartialFailure.code])
        await world.start("n2")
        await trio.sleep(10)
        await expect_everywhere(world, 0, 0, [])

    run_in_cluster(test)


def test_healthy_cluster_raises_no_alarm_when_it_restarts_or_grows() -> None:
    async def test(world: SimCluster) -> None:
        for number in range(20):
            await import_file(world, f"n{number % 3}", f"run/{number}", copies=1 + number % 2)
        await restart_all(world)
        await expect_no_alarm(world, AFTER_START_S)
        for _ in range(2):
            await world.start(world.add_machine().name)
        await expect_no_alarm(world, AFTER_START_S)

    run_in_cluster(test)


@pytest.mark.parametrize("lost_count", [0, 5])
def test_idle_node_and_status_count_no_copies(lost_count: int) -> None:
    async def test(world: SimCluster) -> None:
        for number in range(20):
            await import_file(world, "n1", f"run/{number}")
        for number in range(lost_count):
            await world.delete("n1", f"run/{number}", local=True, force=True)
        await trio.sleep(AFTER_START_S)
        with patch.object(
            HolderTable, "list_copies", autospec=True, side_effect=HolderTable.list_copies
        ) as list_copies:
            await trio.sleep(200)
            assert (await collect(world)).entries_without_copy == lost_count
        assert list_copies.call_count == 0

    run_in_cluster(test)
