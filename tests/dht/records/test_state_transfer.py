"""Tests for how much a restarted scheduler copies."""

import pytest
import trio
from trio.testing import MockClock

from gossipcache.net.interface import Peer
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.paxos import StateTransferRequest, StateTransferResponse
from gossipcache.protocol.messages.records import (
    Unconditional,
)
from tests.dht.records.harness import Node, open_cluster
from tests.fakes.manifests import make_signed_manifest


def record_sent_keys(source: Node, requester: Node, keys: set[bytes]) -> None:
    handle = source.links.handlers[StateTransferRequest]

    async def handle_and_record(peer: Peer, request: StateTransferRequest) -> Message:
        page = await handle(peer, request)
        assert isinstance(page, StateTransferResponse)
        if peer.node_id == requester.node_id:
            keys.update(row.key for row in page.rows)
        return page

    source.links.handlers[StateTransferRequest] = handle_and_record


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [False, True])
async def test_restarted_scheduler_copies_only_missed_records(
    autojump_clock: MockClock, is_replaced: bool
) -> None:
    async with open_cluster(4) as cluster:
        *others, restarted = cluster.nodes
        writer, members = others[0], cluster.live
        version = writer.service.next_version()
        old = await writer.publish_many(
            [make_signed_manifest(f"old {number}", generation=version) for number in range(800)]
        )
        await trio.sleep(5)
        restarted.crash()
        if not is_replaced:
            cluster.set_live(members)
        await trio.sleep(5)
        assert (restarted.node_id not in writer.server.ring.members) == is_replaced
        missed = [
            await writer.publish(f"{age} {number}", "other", condition=Unconditional())
            for age in ("old", "new")
            for number in range(5)
        ]
        # A holder replays the records that a new replica has not copied yet.
        for signed in list(old.values())[-20:]:
            assert await writer.replay(signed)
        await trio.sleep(5)
        sent: set[bytes] = set()
        for node in others:
            record_sent_keys(node, restarted, sent)
        restarted.start()
        cluster.board.revive(restarted.node_id)
        cluster.set_live(members)
        await trio.sleep(10)
        assert sent <= {signed.task_id for signed in missed}
        assert sum(node.server.record_count for node in cluster.nodes) == 3 * 805
        for signed in missed:
            records = filter(
                None, (node.server.get_record(signed.task_id) for node in cluster.nodes)
            )
            assert [record.manifest for record in records] == [signed] * 3
