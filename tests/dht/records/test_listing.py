"""Tests for listing the tasks of the whole cluster."""

from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from gossipcache.dht.records import name_table
from gossipcache.dht.records.server import REPAIR_INTERVAL_S
from gossipcache.dht.records.task_record import decode_record
from gossipcache.dht.records.wal import WriteAheadLog
from gossipcache.errors import NotPermitted, TimedOut
from gossipcache.model.ids import derive_task_id
from gossipcache.net.interface import Peer
from gossipcache.protocol.codec import MAX_RESPONSE_ROWS_BYTES, encode
from gossipcache.protocol.messages.records import (
    ListTasksRequest,
    ListTasksResponse,
    ReadRecordsRequest,
    TaskName,
    Unconditional,
)
from tests.dht.records.harness import Cluster, Node, open_cluster
from tests.fakes.env import START_S
from tests.fakes.identities import node_id
from tests.fakes.manifests import make_signed_manifest


async def list_cids(node: Node, prefix: str = "") -> list[str]:
    """Return the cids from all pages of a listing."""
    found: list[str] = []
    after = None
    while True:
        page = await node.service.list_tasks(prefix, after)
        assert page.unresponsive == ()
        found += [task.name.cid for task in page.tasks]
        after = page.until
        if after is None:
            return found


async def publish(cluster: Cluster, *cids: str) -> None:
    node = cluster.nodes[0]
    version = node.service.next_version()
    published = await node.publish_many(
        [make_signed_manifest(cid, generation=version, publisher=node.identity) for cid in cids]
    )
    assert len(published) == len(cids)


async def test_second_listing_decodes_only_the_records_that_have_changed(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_cluster(1) as cluster:
        node = cluster.nodes[0]
        await publish(cluster, "a", "b", "c")
        await list_cids(node)
        await publish(cluster, "d")
        decode = Mock(wraps=decode_record)
        monkeypatch.setattr(name_table, "decode_record", decode)
        assert await list_cids(node) == ["a", "b", "c", "d"]
        assert len({call.args for call in decode.call_args_list}) <= 1


@pytest.mark.slow
async def test_listing_is_complete_and_sorted_on_every_node(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(5) as cluster:
        cids = sorted(f"{folder}/{number}" for folder in "ba" for number in range(800))
        await publish(cluster, *reversed(cids))
        peer = cluster.add(is_scheduler=False)
        for node in (peer, cluster.nodes[1]):
            assert await list_cids(node) == cids
            assert await list_cids(node, "a/59") == [
                "a/59",
                *(f"a/59{digit}" for digit in range(10)),
            ]
            assert await list_cids(node, "c") == []
        assert not any(
            isinstance(message, ReadRecordsRequest) for _, _, message in cluster.board.sent
        ), "two schedulers know each task, so no record is read"
        listed = cluster.nodes[1].server._names.list_page(
            ListTasksRequest(prefix="", after=None),
            START_S,
            lambda *_: [node_id(n) for n in range(20)],
        )
        assert len(encode(listed)) <= MAX_RESPONSE_ROWS_BYTES, "the names of holders take room too"


async def test_pagination_skips_no_tasks(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(name_table, "MAX_SCANNED_PER_PAGE", 3)
    async with open_cluster(1) as cluster:
        cids: list[str] = []
        for number in range(8):
            cids.append(f"task {number}")
            await publish(cluster, cids[-1])
            assert await list_cids(cluster.nodes[0]) == cids


async def test_listing_omits_deleted_and_expired_tasks(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        node = cluster.nodes[0]
        await publish(cluster, "kept", "deleted")
        version = node.service.next_version()
        short = make_signed_manifest(
            "short", generation=version, expires_at=int(START_S) + 60, publisher=node.identity
        )
        tagged = [
            make_signed_manifest("kept", generation=version, tag=tag, publisher=node.identity)
            for tag in ("v10", "v2")
        ]
        await node.publish_many([short, *tagged])
        assert await list_cids(node) == ["deleted", "kept", "kept", "kept", "short"]
        assert node.server.list_tags("kept") == ("", "v10", "v2")
        await node.delete("deleted")
        await trio.sleep(60.0)
        assert await list_cids(node) == ["kept", "kept", "kept"]
        await node.publish("deleted")
        page = await node.service.list_tasks("", None)
        assert [(task.name.cid, task.name.tag) for task in page.tasks] == [
            ("deleted", ""),
            ("kept", ""),
            ("kept", "v10"),
            ("kept", "v2"),
        ]


async def test_names_are_indexed_before_first_listing(autojump_clock: MockClock) -> None:
    async with open_cluster(1) as cluster:
        server = cluster.nodes[0].server
        assert server is not None
        await publish(cluster, "a", "b")
        await trio.sleep(2 * REPAIR_INTERVAL_S)
        assert not server.acceptor.unprocessed_keys


async def test_name_index_drops_deleted_tasks(autojump_clock: MockClock) -> None:
    async with open_cluster(1) as cluster:
        (node,) = cluster.nodes
        await publish(cluster, "deleted", "kept")
        assert await list_cids(node) == ["deleted", "kept"]
        await node.publish("kept", "new content", condition=Unconditional())
        assert await list_cids(node) == ["deleted", "kept"]
        await node.delete("deleted")
        assert await list_cids(node) == ["kept"]
        assert [name[0] for name in node.server._names._entries] == ["kept"]


async def test_listing_shows_latest_version(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        one, two, _ = cluster.nodes
        await one.publish("model")
        replaced = await two.publish("model", "longer content", condition=Unconditional())
        (task,) = (await one.service.list_tasks("", None)).tasks
        assert task.size == len("longer content")
        assert task.publisher == two.node_id
        assert task.version == replaced.manifest.generation


async def test_one_unresponsive_scheduler_does_not_delay_listing(autojump_clock: MockClock) -> None:
    async with open_cluster(5) as cluster:
        cids = sorted(f"task {number}" for number in range(50))
        await publish(cluster, *cids)
        cluster.board.silence(cluster.nodes[4].node_id)
        started_at = trio.current_time()
        assert await list_cids(cluster.nodes[0]) == cids
        assert trio.current_time() < started_at + 0.01


@pytest.mark.slow
async def test_listing_reports_two_unresponsive_schedulers(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(5) as cluster:
        cids = [f"task {number:04}" for number in range(200)]
        await publish(cluster, *cids)
        silent = sorted(node.node_id for node in cluster.nodes[3:])
        for node in silent:
            cluster.board.silence(node)
        page = await cluster.nodes[0].service.list_tasks("", None)
        assert sorted(page.unresponsive) == silent
        # Every task still has its third replica.
        assert [task.name.cid for task in page.tasks] == cids
        for node in silent:
            cluster.board.revive(node)
        assert await list_cids(cluster.nodes[0]) == cids


async def test_scheduler_lists_tasks_from_disk_when_restarted_alone(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        await publish(cluster, "a", "b")
        for node in cluster.nodes:
            node.crash()
        first = cluster.nodes[0]
        first.start(delay_s=5.0)
        cluster.board.revive(first.node_id)
        cluster.set_live([first.node_id])
        page = await first.service.list_tasks("", None)
        assert [task.name.cid for task in page.tasks] == ["a", "b"]
        assert set(page.unresponsive) == {node.node_id for node in cluster.nodes[1:]}


async def test_listing_waits_for_starting_scheduler(autojump_clock: MockClock) -> None:
    async with open_cluster(1) as cluster:
        await publish(cluster, "a", "b")
        peer, (scheduler, _) = cluster.add(is_scheduler=False), cluster.nodes
        scheduler.scope.cancel()
        await trio.sleep(0.1)
        scheduler.start(delay_s=1.0)
        assert await list_cids(peer) == ["a", "b"]


async def test_listing_is_complete_while_second_scheduler_joins(autojump_clock: MockClock) -> None:
    async def check_listing():
        assert await list_cids(first) == ["a"]

    async with open_cluster(1) as cluster, trio.open_nursery() as nursery:
        (first,) = cluster.nodes
        await publish(cluster, "a")
        second = cluster.add()
        # The ring changes within a few steps of the event loop, so a listing starts at each step.
        while second.node_id not in first.server.ring.members:
            for _ in range(50):
                nursery.start_soon(check_listing)
                await trio.lowlevel.checkpoint()
            autojump_clock.jump(0.1)


async def test_listing_is_incomplete_when_only_joining_scheduler_responds(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(1) as cluster:
        await publish(cluster, "a")
        cluster.board.silence(cluster.nodes[0].node_id)
        joining, peer = cluster.add(), cluster.add(is_scheduler=False)
        await trio.sleep(0.1)
        assert not joining.server.ring.members
        with pytest.raises(TimedOut):
            await peer.service.list_tasks("", None)


async def test_listing_waits_for_slow_journal_load(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_log = WriteAheadLog.open

    async def open_slowly(log: WriteAheadLog) -> None:
        await trio.sleep(60)
        await open_log(log)

    async with open_cluster(1) as cluster:
        (node,) = cluster.nodes
        await publish(cluster, "a")
        node.crash()
        monkeypatch.setattr(WriteAheadLog, "open", open_slowly)
        node.start()
        cluster.board.revive(node.node_id)
        cluster.set_live([node.node_id])
        assert await list_cids(node) == ["a"]


async def test_listing_times_out_without_schedulers(autojump_clock: MockClock) -> None:
    async with open_cluster(1) as cluster:
        peer = cluster.add(is_scheduler=False)
        cluster.board.refuse(cluster.nodes[0].node_id)
        with pytest.raises(TimedOut):
            await peer.service.list_tasks("", None)


async def test_listing_raises_not_permitted_on_revoked_node(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        peer = cluster.add(is_scheduler=False)

        async def refuse(_peer: Peer, _message: ListTasksRequest) -> ListTasksResponse:
            raise NotPermitted("the node was revoked")

        for scheduler in cluster.nodes[:3]:
            scheduler.links.handlers[ListTasksRequest] = refuse
        with pytest.raises(NotPermitted):
            await peer.service.list_tasks("", None)


async def test_stale_replica_does_not_resurrect_deleted_task(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        one, two, behind = cluster.nodes
        await publish(cluster, "deleted", "kept")
        cluster.board.silence(behind.node_id)
        await one.delete("deleted")
        cluster.board.revive(behind.node_id)
        cluster.board.silence(two.node_id)
        assert await list_cids(one) == ["kept"]


async def test_listing_includes_task_missed_by_one_replica(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        one, two, three = cluster.nodes
        cluster.board.silence(three.node_id)
        await one.publish("model")
        await trio.sleep(1.1)
        cluster.board.revive(three.node_id)
        cluster.board.silence(two.node_id)
        assert one.server.get_record(derive_task_id("model", "")) is not None
        assert three.server.get_record(derive_task_id("model", "")) is None
        assert await list_cids(one) == ["model"]


@pytest.mark.slow
async def test_former_replica_does_not_list_stale_record(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        cids = sorted(f"task {number}" for number in range(50))
        await publish(cluster, *cids)
        for _ in range(4):
            cluster.add()
            await cluster.wait_stable()
        assert await list_cids(cluster.nodes[0]) == cids
        for cid in cids[1:]:
            await cluster.nodes[6].delete(cid)
        assert await list_cids(cluster.nodes[0]) == cids[:1]


@pytest.mark.slow
async def test_page_is_ignored_when_cursor_does_not_advance(autojump_clock: MockClock) -> None:
    async with open_cluster(4) as cluster:
        cids = [f"task {number:04}" for number in range(1000)]
        await publish(cluster, *cids)
        attacker = cluster.nodes[3]

        async def stand_still(_peer: Peer, message: ListTasksRequest) -> ListTasksResponse:
            return ListTasksResponse(tasks=(), until=message.after or TaskName("", ""))

        attacker.links.handlers[ListTasksRequest] = stand_still
        assert await list_cids(cluster.nodes[0]) == cids


@pytest.mark.parametrize(("schedulers", "silent"), [(3, 2), (4, 2), (4, 3)])
@pytest.mark.parametrize("fault", ["silent", "refusing", "copying"])
async def test_listing_is_incomplete_when_several_schedulers_fail(
    autojump_clock: MockClock,
    monkeypatch: pytest.MonkeyPatch,
    schedulers: int,
    silent: int,
    fault: str,
) -> None:
    async with open_cluster(schedulers) as cluster:
        await publish(cluster, "a")
        await trio.sleep(5)
        missing = cluster.nodes[-silent:]
        for node in missing:
            if fault == "silent":
                cluster.board.silence(node.node_id)
            elif fault == "refusing":
                cluster.board.refuse(node.node_id)
            else:
                replica = node.server.acceptor
                replica.state = replace(replica.state, is_ready=False)
                monkeypatch.setattr(replica, "install_transferred_records", lambda _pages: [])
        page = await cluster.nodes[0].service.list_tasks("", None)
        assert set(page.unresponsive) == {node.node_id for node in missing}
