"""Tests for downloads from unreachable holders through a third node."""

import pytest

from gossipcache.errors import NodeUnreachable
from sim.faults import PartialPartition
from sim.faults.injection.injector import FaultInjector
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    list_references,
    read_content,
    run_in_cluster,
)

BROKEN_LINK = PartialPartition(one="n0", other="n1", for_s=500.0)


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 3 * PIECE_BYTES])
def test_read_uses_one_relay_when_holder_is_unreachable(size: int) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "file", size)
        await FaultInjector(world).inject(BROKEN_LINK)
        assert len(await read_content(world, "n1", "file")) == size
        assert sum(len(list_references(world, name)) for name in ("n2", "n3")) == 1

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_read_fails_when_no_node_can_relay() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "file", 3 * PIECE_BYTES)
        await FaultInjector(world).inject(BROKEN_LINK)
        world.node("n2").services.confirmer.is_draining = True
        with pytest.raises(NodeUnreachable, match=r"n2: .*drained"):
            await read_content(world, "n1", "file")

    run_in_cluster(test)
