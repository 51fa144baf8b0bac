"""Tests for records on schedulers that respond slowly."""

from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

import trio
from trio.testing import MockClock

from gossipcache.dht.records.round_trips import HALF_LIFE_S, TIMEOUT_FACTOR, RoundTripEstimator
from gossipcache.dht.ring import Ring
from gossipcache.net.interface import Peer
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.paxos import PaxosAcceptRequest, PaxosPrepareRequest
from gossipcache.protocol.messages.records import WriteRecordsRequest
from tests.dht.records.harness import open_cluster


async def handle_slowly(
    handle: Callable[[Peer, Message], Awaitable[Message | None]], peer: Peer, message: Message
) -> Message | None:
    await trio.sleep(2.0)
    return await handle(peer, message)


async def test_batch_is_sent_once_when_replicas_are_slow(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        peer = cluster.add(is_scheduler=False)
        for node in cluster.nodes[:3]:
            for kind in (PaxosPrepareRequest, PaxosAcceptRequest):
                node.links.handlers[kind] = partial(handle_slowly, node.links.handlers[kind])
        before = len(cluster.board.sent)
        manifests = peer.make_manifests(20)
        assert len(await peer.publish_many(manifests)) == 20
        sent = Counter(type(message) for _, _, message in cluster.board.sent[before:])
        assert (sent[WriteRecordsRequest], sent[PaxosAcceptRequest]) == (1, 2)


async def test_batch_fails_over_when_its_scheduler_is_declared_dead(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        peer = cluster.add(is_scheduler=False)
        manifests = peer.make_manifests(2)
        owner, *others = Ring(cluster.live).replicas(manifests[0].task_id)
        cluster.board.silence(owner)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(peer.publish_many, manifests)
            await trio.sleep(3)
            cluster.set_live(others)
        assert await peer.read("task 1") == manifests[1].manifest.digest


async def test_read_fails_over_when_coordinator_of_slow_write_hangs(autojump_clock):
    async with open_cluster(3) as cluster:
        peer = cluster.add(is_scheduler=False)
        handlers = [node.links.handlers for node in cluster.nodes[:3]]
        originals = [dict(table) for table in handlers]
        for table in handlers:
            for kind in (PaxosPrepareRequest, PaxosAcceptRequest):
                table[kind] = partial(handle_slowly, table[kind])
        manifests = peer.make_manifests(20)
        await peer.publish_many(manifests)
        for table, original in zip(handlers, originals, strict=True):
            table.update(original)
        await trio.sleep(6 * HALF_LIFE_S)
        sent = cluster.board.sent
        (coordinator,) = (to for _, to, item in sent if isinstance(item, WriteRecordsRequest))
        cluster.board.silence(coordinator)
        for index, signed in enumerate(manifests):
            assert await peer.read(f"task {index}") == signed.manifest.digest


async def test_timeout_follows_slow_response_and_then_decays(autojump_clock: MockClock) -> None:
    estimator = RoundTripEstimator()

    async def measure_timeout_s() -> float:
        sent_at = trio.current_time()
        assert not await estimator.wait(trio.Event(), sent_at, 1.0)
        return trio.current_time() - sent_at

    assert await measure_timeout_s() == 1.0
    estimator.record_response(trio.current_time() - 3.0)
    assert await measure_timeout_s() == 3.0 * TIMEOUT_FACTOR
    await trio.sleep(5 * HALF_LIFE_S)
    assert await measure_timeout_s() == 1.0
