"""Tests that a move survives the expiry of its link, on a holder that is a real process."""

import os

import pytest
import trio

from gossipcache import open_node
from gossipcache.dht.records.client import RecordClient
from gossipcache.node.references.reconciler import PENDING_TTL_S
from gossipcache.testing import cluster


@pytest.mark.slow
def test_move_keeps_content_when_holder_has_given_up_its_link(tmp_path, monkeypatch):
    content, publish = os.urandom(50_000), RecordClient.publish

    async def publish_late(*arguments):
        await trio.sleep(PENDING_TTL_S + 6)
        return await publish(*arguments)

    async def move():
        address = holder.status().node.listen
        async with open_node(tmp_path, listen="127.0.0.1:0", join=(address,)) as mover:
            while len(await mover.members()) < 2:  # noqa: ASYNC110
                await trio.sleep(0.1)
            await mover.stat("old", timeout_s=30)
            monkeypatch.setattr(RecordClient, "publish", publish_late)
            await mover.move("old", "new")
            assert [entry.name for entry in holder.list(local=True)] == ["new"]
            assert await mover.read("new") == content

    with cluster(1) as (holder,):
        holder.import_bytes(content, "old")
        trio.run(move)
