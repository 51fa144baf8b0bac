"""Tests for schedulers that start together, and find each other through a DNS name."""

from dataclasses import replace

import pytest
import trio

from gossipcache.dht.records.acceptor import Acceptor
from gossipcache.model.ids import Address
from sim.cluster.cluster import PORT
from sim.faults import Partition
from sim.faults.injection.injector import FaultInjector
from sim.network.host import SimHost
from tests.node.harness import PIECE_BYTES, SimCluster, run_in_cluster

SETTLE_S = 30.0


class Bootstrap:
    """A DNS name that resolves to every machine, and a count of the rings that were founded."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.addresses: list[Address] = []
        self.ring_count = 0
        bootstrap_ring = Acceptor.bootstrap_ring

        def count_ring(acceptor: Acceptor, epoch: int) -> None:
            self.ring_count += 1
            bootstrap_ring(acceptor, epoch)

        async def resolve(_host: SimHost, _name: Address) -> list[Address]:
            await trio.lowlevel.checkpoint()
            return list(self.addresses)

        monkeypatch.setattr(Acceptor, "bootstrap_ring", count_ring)
        monkeypatch.setattr(SimHost, "resolve", resolve)

    def add_machines(self, world: SimCluster, count: int) -> list[str]:
        seed = Address("dns:gossipcache", PORT)
        machines = [world.add_machine(join=(seed,)) for _ in range(count)]
        self.addresses += [Address(machine.ip, PORT) for machine in machines]
        return [machine.name for machine in machines]

    async def expect_one_ring(self, world: SimCluster) -> None:
        await trio.sleep(SETTLE_S)
        names = world.running_names()
        assert self.ring_count == 1
        assert all(world.node(name).services.status.describe_node().ready for name in names)
        assert len(world.node(names[0]).services.record_server.ring.members) == len(names)
        assert not (await world.import_content(names[0], "model", PIECE_BYTES)).warnings
        assert not (await world.export(names[-1], "model")).warnings


@pytest.fixture
def bootstrap(monkeypatch: pytest.MonkeyPatch) -> Bootstrap:
    return Bootstrap(monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2, 6])
def test_schedulers_found_one_ring_when_started_concurrently(
    bootstrap: Bootstrap, count: int
) -> None:
    async def test(world: SimCluster) -> None:
        await world.start_all(bootstrap.add_machines(world, count))
        await bootstrap.expect_one_ring(world)

    run_in_cluster(test, nodes=0)


@pytest.mark.slow
@pytest.mark.parametrize("absent", ["n0", "n1", "n2"])
def test_schedulers_found_ring_when_one_never_starts(bootstrap: Bootstrap, absent: str) -> None:
    async def test(world: SimCluster) -> None:
        await world.start_all(name for name in bootstrap.add_machines(world, 3) if name != absent)
        await bootstrap.expect_one_ring(world)

    run_in_cluster(test, nodes=0)


@pytest.mark.slow
@pytest.mark.parametrize("has_dns", [True, False])
@pytest.mark.parametrize("order", [("n0", "n1"), ("n1", "n0")])
def test_schedulers_found_ring_when_first_has_stopped_waiting(
    bootstrap: Bootstrap, order: tuple[str, str], has_dns: bool
) -> None:
    async def test(world: SimCluster) -> None:
        bootstrap.add_machines(world, 2)
        for name in order:
            if not has_dns:
                machine = world.machines[name]
                machine.config = replace(machine.config, join=tuple(bootstrap.addresses))
            await world.start(name)
            await trio.sleep(SETTLE_S)
        await bootstrap.expect_one_ring(world)

    run_in_cluster(test, nodes=0)


@pytest.mark.slow
@pytest.mark.parametrize("count", [4, 5])
def test_schedulers_found_one_ring_when_started_in_partition(
    bootstrap: Bootstrap, count: int
) -> None:
    async def test(world: SimCluster) -> None:
        names = bootstrap.add_machines(world, count)
        await FaultInjector(world).inject(Partition(island=("n0", "n1"), for_s=2 * SETTLE_S))
        await world.start_all(names)
        await trio.sleep(SETTLE_S)
        assert not world.node("n0").services.status.describe_node().ready
        await trio.sleep(2 * SETTLE_S)
        await bootstrap.expect_one_ring(world)

    run_in_cluster(test, nodes=0)


@pytest.mark.slow
def test_new_schedulers_found_no_ring_when_they_reach_each_other_first(
    bootstrap: Bootstrap,
) -> None:
    async def test(world: SimCluster) -> None:
        await world.start_all(bootstrap.add_machines(world, 1))
        await trio.sleep(SETTLE_S)
        names = bootstrap.add_machines(world, 2)
        bootstrap.addresses.reverse()
        await FaultInjector(world).inject(Partition(island=("n0",), for_s=3.0))
        await world.start_all(names)
        await bootstrap.expect_one_ring(world)

    run_in_cluster(test, nodes=0)


def test_node_stays_ready_when_schedulers_die() -> None:
    async def test(world: SimCluster) -> None:
        assert world.node("n1").services.status.describe_node().ready
        await world.kill("n0")
        await trio.sleep(2 * SETTLE_S)
        assert world.node("n1").services.status.describe_node().ready

    run_in_cluster(test, nodes=1, peers=1)
