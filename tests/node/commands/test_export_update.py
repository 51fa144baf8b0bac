"""Tests for the pieces that a client gives its node."""

from random import Random

import pytest

from gossipcache.requests import SupplyRequest
from gossipcache.system.filesystem import BytesFile
from sim.cluster.client import SimNode
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    count_bytes_by_source,
    node_id,
    query,
    run_in_cluster,
)

SIZE = 5 * PIECE_BYTES + 3


@pytest.mark.slow
def test_node_downloads_only_pieces_that_were_not_supplied_intact() -> None:
    async def test(world: SimCluster) -> None:
        content = Random(0).randbytes(SIZE)
        await world.import_content("n0", "report", SIZE, content=content)
        pieces = content[: 2 * PIECE_BYTES] + bytes(PIECE_BYTES) + content[5 * PIECE_BYTES :]

        async def supply(node: SimNode) -> None:
            request = SupplyRequest(query("report"), (0, 1, 2, 5))
            await node.services.updates.store_pieces(request, BytesFile(pieces))

        await world.run_on_node("n1", supply)
        result = await world.export("n1", "report")
        assert count_bytes_by_source(result) == {node_id(world, "n0"): 3 * PIECE_BYTES}

    run_in_cluster(test)
