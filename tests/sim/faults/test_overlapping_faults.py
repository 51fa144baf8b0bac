"""Tests that overlapping faults on one machine combine and expire independently."""

from pathlib import PurePath
from typing import Any

import pytest
import trio

from gossipcache.errors import NodeUnreachable
from sim.cluster.cluster import SimCluster
from sim.faults import (
    FAULT_TYPES,
    CborBomb,
    ClockDrift,
    ClockStepForward,
    ClonedKey,
    CrashLoop,
    Delay,
    DiskFull,
    ExtremeValues,
    Fault,
    FlashJoin,
    HalfOpen,
    Kill,
    Pause,
    Restart,
    SchedulerDeath,
    SlowLoris,
    Stall,
)
from sim.faults.injection.injector import FaultInjector
from sim.kernel.entropy import WALL_EPOCH_S
from tests.node.harness import run_in_cluster

STATELESS_FAULTS = {ClonedKey, ExtremeValues, FlashJoin, SlowLoris, Stall}
"""Faults that only add temporary nodes or connections, or briefly pause a process."""
TIMED_FAULTS = [
    kind
    for kind in FAULT_TYPES.values()
    if "for_s" in kind.__struct_fields__ and kind not in STATELESS_FAULTS
]
FIELD_VALUES: dict[str, Any] = {
    "node": "n0", "island": ("n0",), "one": "n0", "other": "n1", "probability": 0.01,
    "seconds": 0.01, "after_s": 1.0, "enter": 0.01, "exit": 0.5, "loss": 0.1, "by_s": 3.0,
    "rate": 0.1, "step_s": 0.001, "every_s": 1.0, "bytes_per_s": 1e6, "mtu_bytes": 9000,
}  # fmt: skip


def make_fault(kind: type[Fault], for_s: float) -> Any:
    """Build a fault of type `kind` that targets n0."""
    fields = {name: FIELD_VALUES[name] for name in kind.__struct_fields__ if name in FIELD_VALUES}
    return kind(**fields | {"for_s": for_s})


def active_conditions(cluster: SimCluster) -> list[object]:
    """Return every fault condition currently applied to n0 or the network."""
    machine, instance = cluster.machines["n0"], cluster.machines["n0"].instance
    assert instance is not None
    return [
        *cluster.fabric._impairments,
        *machine.disk.medium.defects,
        *machine.wall_clock.errors,
        *machine.step_delays_s,
        *instance.host.tamperers,
        *instance.byzantine_handlers,
        *["held"] * instance.process._suspend_count,
    ]


@pytest.mark.parametrize("kind", TIMED_FAULTS, ids=lambda kind: kind.__name__)
def test_longer_fault_outlasts_shorter_fault_of_same_kind(kind: type[Fault]) -> None:
    async def test(cluster: SimCluster) -> None:
        faults = FaultInjector(cluster)
        await faults.inject(make_fault(kind, 8.0))
        alone = active_conditions(cluster)
        assert alone
        await faults.inject(make_fault(kind, 2.0))
        assert len(active_conditions(cluster)) == 2 * len(alone)
        await trio.sleep(3.0)
        assert active_conditions(cluster) == alone
        await trio.sleep(6.0)
        assert active_conditions(cluster) == []

    run_in_cluster(test, nodes=2)


def test_overlapping_faults_combine() -> None:
    async def test(cluster: SimCluster) -> None:
        faults, machine, root = FaultInjector(cluster), cluster.machines["n0"], PurePath("/")
        before = machine.disk.free_bytes(root)
        await faults.inject(DiskFull(node="n0", free_bytes=5_000_000, for_s=2.0))
        await faults.inject(DiskFull(node="n0", free_bytes=9_000_000, for_s=4.0))
        await faults.inject(ClockDrift(node="n0", rate=1.0, for_s=4.0))
        await faults.inject(ClockStepForward(node="n0", by_s=100.0, for_s=2.0))
        seen = []
        for _ in range(3):
            await trio.sleep(1.0)
            ahead_s = machine.wall_clock.read() - WALL_EPOCH_S - cluster.clock.now
            seen.append((round(machine.disk.free_bytes(root), -6), round(ahead_s)))
            await trio.sleep(1.0)
        assert seen == [(5_000_000, 101), (9_000_000, 3), (round(before, -6), 0)]

    run_in_cluster(test, nodes=2)


def test_cloned_machine_does_not_share_disk_faults() -> None:
    async def test(cluster: SimCluster) -> None:
        faults = FaultInjector(cluster)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(faults.inject, ClonedKey(node="n0", for_s=5.0))
            await trio.sleep(2.0)
            await faults.inject(DiskFull(node="n0", free_bytes=0, for_s=1.0))
            original, _, copy = cluster.machines.values()
            assert original.disk.free_bytes(PurePath("/")) == 0
            assert copy.disk.free_bytes(PurePath("/")) > 0

    run_in_cluster(test, nodes=2)


def test_pause_expiry_does_not_resume_killed_node() -> None:
    async def test(cluster: SimCluster) -> None:
        faults = FaultInjector(cluster)
        await faults.inject(Pause(node="n0", for_s=2.0))
        await faults.inject(Kill(node="n0"))
        await trio.sleep(4.0)
        with pytest.raises(NodeUnreachable):
            await cluster.node("n1").services.transport.open_channel(cluster.node("n0").node_id)
        await faults.inject(Restart(node="n0"))
        await cluster.wait_converged(2)

    run_in_cluster(test, nodes=2)


def test_node_stays_down_until_last_outage_ends() -> None:
    async def test(cluster: SimCluster) -> None:
        faults = FaultInjector(cluster)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(faults.inject, CrashLoop(node="n0", times=1, up_s=0.0, down_s=1.0))
            await trio.sleep(0.5)
            nursery.start_soon(faults.inject, SchedulerDeath(down_s=5.0))
            await trio.sleep(1.0)
            await faults.inject(Restart(node="n0"))
            await trio.sleep(3.0)
            assert cluster.running_names() == []
        assert cluster.running_names() == ["n0", "n1"]
        await cluster.wait_converged(2)

    run_in_cluster(test, nodes=2)


def test_victim_is_not_blamed_when_its_disconnect_is_blackholed() -> None:
    async def test(cluster: SimCluster) -> None:
        faults = FaultInjector(cluster)
        await faults.inject(Delay(node="n0", seconds=0.5, for_s=60.0))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(faults.inject, CborBomb(node="n0", victim="n1"))
            await trio.sleep(3.75)  # The bomb has been sent and the disconnect is in flight.
            await faults.inject(HalfOpen(node="n0"))
        assert cluster.violations == []

    run_in_cluster(test, nodes=2)
