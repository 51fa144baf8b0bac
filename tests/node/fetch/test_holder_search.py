"""Tests that a download takes its turn at the nodes that hold its blob."""

from unittest.mock import patch

import pytest
import trio

from gossipcache.model.ids import NodeId
from gossipcache.net.interface import PieceChannel
from gossipcache.protocol.messages.schedule import CopiesRequest
from tests.node.harness import SimCluster, record_requests, run_in_cluster

pytestmark = pytest.mark.slow

FILE_BYTES = 70_000
HANDSHAKE_S = 3.0


def test_download_does_not_wait_for_slow_publisher_when_another_node_holds_it() -> None:
    async def test(world: SimCluster) -> None:
        cids = [f"bulk-{number}" for number in range(24)]
        for cid in (*cids, "wanted"):
            await world.import_content("n1", cid, FILE_BYTES)
        await world.export("n2", "wanted")
        await trio.sleep(2.0)
        await world.delete("n1", "wanted", local=True)
        transport, slow = world.node("n0").services.transport, world.node("n1").node_id
        open_channel = transport.open_channel

        async def open_slowly(node: NodeId) -> PieceChannel:
            await trio.sleep(HANDSHAKE_S if node == slow else 0)
            return await open_channel(node)

        with patch.object(transport, "open_channel", open_slowly):
            async with trio.open_nursery() as nursery:
                for cid in cids:
                    nursery.start_soon(world.export, "n0", cid)
                await trio.sleep(1.0)
                with trio.fail_after(HANDSHAKE_S / 3):
                    await world.export("n0", "wanted")

    run_in_cluster(test, nodes=3)


def test_single_download_looks_up_no_holders() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "file", FILE_BYTES)
        with record_requests(world, "n0", CopiesRequest) as requests:
            await world.export("n0", "file")
        assert not requests

    run_in_cluster(test, nodes=2)
