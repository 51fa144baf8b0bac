"""Tests for reading and writing records, including batches and scheduler failures."""

from collections.abc import Awaitable
from copy import deepcopy
from dataclasses import replace
from pathlib import PurePath

import pytest
import trio
from msgspec.structs import replace as replace_struct
from trio.testing import MockClock

from gossipcache.dht.records.acceptor import get_replicas
from gossipcache.dht.records.client import MAX_WATCHES, PublishResult
from gossipcache.dht.records.clock import estimate_clock_offset_s
from gossipcache.dht.records.mutations import MAX_CLOCK_SKEW_MS
from gossipcache.dht.records.reads import (
    Confirmed,
    Degraded,
    select_reachable,
)
from gossipcache.errors import Conflict, NotPermitted, QuorumLost, TimedOut
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.manifest import renew_manifest
from gossipcache.protocol.messages.paxos import (
    Ballot,
    PaxosAcceptRequest,
    PaxosPrepareRequest,
    PaxosResponse,
    RingExchangeRequest,
    StateTransferRequest,
)
from gossipcache.protocol.messages.records import (
    MAX_HISTORY_ENTRIES,
    MAX_TASKS_PER_MESSAGE,
    Unconditional,
    WatchRecordRequest,
    WriteRecordsRequest,
)
from sim.storage.disk import SimDisk
from tests.dht.records.harness import Node, make_write, open_cluster
from tests.dht.records.test_wal import Scheduler
from tests.fakes.env import START_S
from tests.fakes.manifests import make_signed_manifest, make_signed_tombstone, manifest_for


async def test_published_record_is_readable_from_every_node(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(4) as cluster:
        peer = cluster.add(is_scheduler=False)
        written = await peer.publish("model")
        assert peer.service.write_quorum == 2
        assert {await node.read("model") for node in cluster.nodes} == {written.manifest.digest}
        assert await peer.read("other") is None


async def test_request_is_hedged_when_first_scheduler_is_unresponsive(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        peer = cluster.add(is_scheduler=False)
        first, *_ = get_replicas(cluster.nodes[0].server.ring.members, derive_task_id("model", ""))

        async def time_of(work: Awaitable[object]) -> tuple[float, int]:
            before, started_at = len(cluster.board.sent), trio.current_time()
            await work
            asked = [by for by, _, _ in cluster.board.sent[before:] if by == peer.node_id]
            return trio.current_time() - started_at, len(asked)

        took_s, asked = await time_of(peer.publish("model"))
        assert (took_s < 0.1, asked) == (True, 1)
        took_s, asked = await time_of(peer.read("model"))
        assert (took_s < 0.1, asked) == (True, 1)
        cluster.board.silence(first)
        took_s, _ = await time_of(peer.read("model"))
        assert 0.2 < took_s < 0.3
        took_s, _ = await time_of(peer.publish("model", "other", condition=Unconditional()))
        assert 0.5 < took_s < 0.6


async def test_retried_write_is_marked_as_retry(autojump_clock: MockClock) -> None:
    """Otherwise a write that succeeded could be applied again and overwrite a later one."""
    async with open_cluster(3) as cluster:
        for node in cluster.nodes[1:]:
            cluster.board.refuse(node.node_id)
        peer = cluster.add(is_scheduler=False)
        with pytest.raises(TimedOut):
            await peer.publish("model")
        sent = [
            message
            for _, _, message in cluster.board.sent
            if isinstance(message, WriteRecordsRequest)
        ]
        assert len(sent) > 3
        assert [one.changes[0].seen for one in sent] == [None] + [0] * (len(sent) - 1)


@pytest.mark.parametrize("action", ["delete", "renew"])
async def test_retried_write_succeeds_when_history_is_full(
    autojump_clock: MockClock, action: str
) -> None:
    async with open_cluster(3) as cluster:
        peer = cluster.add(is_scheduler=False)
        for number in range(MAX_HISTORY_ENTRIES + 1):
            signed = await peer.publish("model", f"version {number}", condition=Unconditional())
        first, *_ = get_replicas(cluster.nodes[0].server.ring.members, signed.task_id)
        cluster.board.silence(first)
        if action == "delete":
            tombstone = make_signed_tombstone(signed, signer=peer.identity)
            await peer.write_tombstone(tombstone, 10.0)
            assert await peer.read("model") is None
        else:
            renewed = renew_manifest(signed, None, 2, peer.identity)
            assert (await peer.service.renew(renewed, timeout_s=10.0)).manifest == renewed


async def test_publish_adopts_same_content_and_rejects_different_content(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        one, two, _ = cluster.nodes
        first = await one.publish("model")
        again = await two.publish("model")
        assert again.publisher == one.node_id
        assert again.hash == first.hash
        with pytest.raises(Conflict):
            await two.publish("model", "other")
        replaced = await two.publish("model", "other", condition=Unconditional())
        assert await one.read("model") == replaced.manifest.digest


async def test_deleted_task_stays_deleted_until_republished(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        one, two, three = cluster.nodes
        old = await one.publish("model")
        assert await two.delete("model") == 2
        record = (await three.service.read(derive_task_id("model", ""), timeout_s=1.0)).record
        assert record is not None
        assert record.tombstone is not None
        assert record.tombstone.manifest == old
        assert not await one.replay(old)
        new = await one.publish("model")
        assert new.manifest.generation > record.version
        assert await three.read("model") == new.manifest.digest


async def test_write_is_rejected_when_not_permitted(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        cluster.anyone_may_write = False
        one, two, _ = cluster.nodes
        await one.publish("model")
        with pytest.raises(NotPermitted):
            await two.publish("model", "other", condition=Unconditional())
        with pytest.raises(NotPermitted):
            await two.delete("model")
        await one.publish("model", "other", condition=Unconditional())
        await one.delete("model")


async def test_invited_peer_cannot_disprove_manifest_of_another_node(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        honest = await cluster.nodes[0].publish("model")
        attacker, scheduler = cluster.add(is_scheduler=False), cluster.nodes[1]
        cluster.untrusted.add(attacker.node_id)
        for node, is_taken in ((attacker, False), (scheduler, True)):
            other = manifest_for(
                b"other",
                cid="model",
                generation=honest.manifest.generation + 1,
                publisher=node.identity,
            )
            assert await node.replay(other, disproves=honest) is is_taken


async def test_each_change_notifies_every_replica(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        one, two, _ = cluster.nodes
        task_id = derive_task_id("model", "")
        await one.publish("model")
        await two.publish("model")
        await trio.sleep(1.0)
        assert [node.changed for node in cluster.nodes] == [[task_id]] * 3, (
            "a no-op is not reported"
        )
        await two.publish("model", "other", condition=Unconditional())
        await trio.sleep(1.0)
        assert [node.changed for node in cluster.nodes] == [[task_id] * 2] * 3
        await one.delete("model")
        await trio.sleep(1.0)
        assert [node.changed for node in cluster.nodes] == [[task_id] * 3] * 3


async def test_concurrent_watches_are_limited(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(1) as cluster:
        peer = cluster.add(is_scheduler=False)
        await trio.sleep(5.0)
        for _ in range(2):
            before, started_at = len(cluster.board.sent), trio.current_time()
            async with trio.open_nursery() as nursery:
                for number in range(MAX_WATCHES + 50):
                    task_id = derive_task_id(f"task {number}", "")
                    nursery.start_soon(peer.service.wait_for_update, task_id, 0)
            sent = [type(message) for _, _, message in cluster.board.sent[before:]]
            assert sent.count(WatchRecordRequest) == MAX_WATCHES
            assert trio.current_time() - started_at < 31.0


async def test_forged_manifests_are_rejected_and_attributed_to_sender(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        attacker = cluster.add(is_scheduler=False)
        version = attacker.service.next_version()
        true, *others = (
            make_signed_manifest(f"task {n}", generation=version, publisher=attacker.identity)
            for n in range(3)
        )
        forged = [
            replace(one, signed=replace_struct(one.signed, signature=bytes(64))) for one in others
        ]
        assert (await attacker.publish_many([true, *forged])).keys() == {true.task_id}
        assert cluster.invalid_signatures == {attacker.node_id: 2}


async def test_replica_catches_up_after_brief_outage(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        one, _, silent = cluster.nodes
        await trio.sleep(5.0)
        cluster.board.silence(silent.node_id)
        missed = [(await one.publish(f"task {number}")).task_id for number in range(5)]
        await trio.sleep(1.0)
        assert not any(silent.server.get_record(task_id) for task_id in missed)
        cluster.board.revive(silent.node_id)
        await trio.sleep(3.0)
        assert all(silent.server.get_record(task_id) for task_id in missed)


async def test_replica_is_repaired_after_rejecting_write(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        one, two, three = cluster.nodes
        await trio.sleep(5.0)
        task_id, ring = derive_task_id("model", ""), one.server.ring
        # Simulate a competing write that reached only one replica.
        ballot = Ballot(ring.epoch, ring.number, 1000, bytes(8))
        promise = PaxosPrepareRequest(ring=ring, keys=(task_id,), ballot=ballot)
        await two.links.request(three.node_id, promise, PaxosResponse, 1.0)
        await one.publish("model")
        assert three.server.get_record(task_id) is None
        await trio.sleep(2.0)
        assert three.server.get_record(task_id) == one.server.get_record(task_id)
        sent = len(cluster.board.sent)
        await trio.sleep(10.0)
        assert len(cluster.board.sent) == sent, "and it is repeated once"


async def test_publish_retries_records_rejected_by_higher_ballot(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        one, *others = cluster.nodes
        refused, taken, ring = (
            make_signed_manifest("a", publisher=one.identity),
            make_signed_manifest("b", publisher=one.identity),
            one.server.ring,
        )
        ballot = Ballot(ring.epoch, ring.number, 1000, bytes(8))
        promise = PaxosPrepareRequest(ring=ring, keys=(refused.task_id,), ballot=ballot)
        for other in others:
            await one.links.request(other.node_id, promise, PaxosResponse, 1.0)
        assert len(await one.publish_many([refused, taken])) == 2


@pytest.mark.slow
async def test_unresponsive_replica_does_not_block_repair_of_others(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(5) as cluster:
        writer, stuck, away = cluster.nodes[:3]
        await trio.sleep(5.0)
        ring = writer.server.ring.members
        tasks = [
            make_signed_manifest(f"task {number}", publisher=writer.identity)
            for number in range(400)
        ]
        of_stuck = [one for one in tasks if stuck.node_id in get_replicas(ring, one.task_id)]
        others = [one for one in tasks if one not in of_stuck]
        missed = [one for one in others if away.node_id in get_replicas(ring, one.task_id)][:2]
        cluster.board.silence(stuck.node_id)
        assert (
            len(await writer.publish_many(of_stuck[: MAX_TASKS_PER_MESSAGE + 1]))
            > MAX_TASKS_PER_MESSAGE
        )
        cluster.board.silence(away.node_id)
        await writer.publish_many(missed)
        await trio.sleep(2.0)
        cluster.board.revive(away.node_id)
        await trio.sleep(10.0)
        assert all(away.server.get_record(one.task_id) for one in missed)


async def test_publish_batches_messages(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        peer = cluster.add(is_scheduler=False)
        manifests = peer.make_manifests(40)
        before = len(cluster.board.sent)
        published = await peer.publish_many(manifests)
        assert len(published) == 40
        sent = [message for _, _, message in cluster.board.sent[before:]]
        assert sum(isinstance(one, WriteRecordsRequest) for one in sent) == 1
        assert sum(isinstance(one, PaxosPrepareRequest | PaxosAcceptRequest) for one in sent) == 4
        found = select_reachable(await peer.service.read_many([one.task_id for one in manifests]))
        assert all(one.record and one.record.manifest for one in found.values())
        assert len(found) == 40


async def test_publish_reports_outcome_of_each_write(autojump_clock: MockClock) -> None:
    async with open_cluster(1) as cluster:
        (node,) = cluster.nodes
        existing = await node.publish("same")
        await node.publish("taken", "other")
        version = node.service.next_version(existing.manifest.generation + 1000)
        manifests = [
            manifest_for(b"content", cid=cid, generation=version, publisher=node.identity)
            for cid in ("new", "same", "taken")
        ]
        new, same, taken = await node.service.publish(list(map(make_write, manifests)), 10.0)
        assert isinstance(new, PublishResult)
        assert (new.is_written, new.record.manifest, new.record.version) == (
            True,
            manifests[0],
            version,
        )
        assert isinstance(same, PublishResult)
        assert (same.is_written, same.record.manifest) == (False, existing)
        assert isinstance(taken, Conflict)


async def test_batch_is_completed_when_response_exceeds_size_limit(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(1) as cluster:
        service = cluster.nodes[0].service
        long_name = "x" * 1000
        tasks = [
            make_signed_manifest(f"{long_name}{number}", publisher=cluster.nodes[0].identity)
            for number in range(MAX_TASKS_PER_MESSAGE)
        ]
        assert len(await cluster.nodes[0].publish_many(tasks)) == MAX_TASKS_PER_MESSAGE
        reads = await service.read_many([one.task_id for one in tasks])
        assert len(reads) == len(tasks)
        assert len(select_reachable(reads)) == MAX_TASKS_PER_MESSAGE


async def test_overlapping_batches_do_not_deadlock(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(1) as cluster:
        peers = [cluster.add(is_scheduler=False) for _ in range(4)]
        cids = ["a", "b"]
        with trio.fail_after(1.0):
            async with trio.open_nursery() as nursery:
                for peer in peers:
                    tasks = [make_signed_manifest(cid, publisher=peer.identity) for cid in cids]
                    nursery.start_soon(peer.publish_many, tasks)
                    cids.reverse()


async def test_expired_record_is_dropped_from_cache(autojump_clock: MockClock) -> None:
    async with open_cluster(1) as cluster:
        service = cluster.nodes[0].service
        short = make_signed_manifest(
            "short", expires_at=int(START_S) + 60, publisher=cluster.nodes[0].identity
        )
        await cluster.nodes[0].publish_many([short])
        for is_there in (True, False):
            assert (await service.read(short.task_id, timeout_s=1.0) != Confirmed(None)) == is_there
            assert (service.get_cached(short.task_id) is not None) == is_there
            await trio.sleep(60.0)


async def test_multicast_returns_immediately_when_connections_are_refused(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        one, *others = cluster.nodes
        for other in others:
            cluster.board.refuse(other.node_id)
        with trio.fail_after(0.1):
            greet = RingExchangeRequest(ring=one.server.ring)
            questions = {other.node_id: greet for other in others}
            assert await one.server.multicast(questions, lambda _answers: False) == {}


@pytest.mark.slow
async def test_records_survive_sequential_scheduler_crashes(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(5) as cluster:
        tasks = {
            f"task {number}": await cluster.nodes[0].publish(f"task {number}")
            for number in range(20)
        }
        for node in cluster.nodes[1:4]:
            node.crash()
            for cid, published in tasks.items():
                assert await cluster.nodes[0].read(cid) == published.manifest.digest
            await cluster.wait_stable()
        new_node = cluster.add()
        await cluster.wait_stable()
        for cid, published in tasks.items():
            assert await new_node.read(cid) == published.manifest.digest


@pytest.mark.slow
async def test_new_scheduler_copies_records_in_few_messages(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        node = cluster.nodes[0]
        version = node.service.next_version()
        await node.publish_many(
            [
                make_signed_manifest(f"task {number}", generation=version, publisher=node.identity)
                for number in range(300)
            ]
        )
        new_node = cluster.add()
        before = len(cluster.board.sent)
        await cluster.wait_stable()
        assert new_node.server.record_count > 150
        copied = [
            one
            for _, _, one in cluster.board.sent[before:]
            if isinstance(one, StateTransferRequest)
        ]
        assert len(copied) < 50


async def test_scheduler_restores_records_from_disk(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(1) as cluster:
        (node,) = cluster.nodes
        written = await node.publish("model")
        node.crash()
        node.start()
        cluster.board.revive(node.node_id)
        cluster.set_live([node.node_id])
        assert await node.read("model") == written.manifest.digest


@pytest.mark.slow
async def test_scheduler_copies_records_from_replicas_when_journal_is_corrupt(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        node, other, _ = cluster.nodes
        tasks = [await other.publish(f"task {number}") for number in range(20)]
        await trio.sleep(1.0)
        node.scope.cancel()
        await trio.sleep(0.1)
        node.disk.flip_bit(PurePath("/records"), 2000)
        node.start()
        await trio.sleep(10.0)
        assert node.disk.stat(PurePath("/records.bad")) is not None
        assert all(node.server.get_record(one.task_id) is not None for one in tasks)


async def test_expiry_follows_majority_of_scheduler_clocks(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        wrong, *others = cluster.nodes
        wrong.clock_ahead_s = 3600.0
        version = others[0].service.next_version()
        ends_at = int(START_S + trio.current_time()) + 60
        short = make_signed_manifest(
            "short", generation=version, expires_at=ends_at, publisher=others[0].identity
        )
        await others[0].publish_many([short])
        assert await wrong.read("short") is not None
        await trio.sleep(61.0)
        assert await wrong.read("short") is None


async def test_deletion_version_exceeds_earlier_version_of_another_task(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        (node, *_) = cluster.nodes
        await node.publish("name")
        await trio.sleep(0.9)
        content = (await node.publish("content")).manifest.generation
        await trio.sleep(0.01)
        await node.delete("name")
        record = (await node.service.read(derive_task_id("name", ""), timeout_s=10.0)).record
        assert record is not None
        assert record.version > content


@pytest.mark.parametrize(
    ("wall_s", "asked_s", "answered_s", "ahead_s"),
    [
        (100, 100.7, 100.9, 0.0),
        (101, 100.9, 101.2, 0.0),
        (100, 100.7, 105.7, 0.0),  # Slow response.
        (160, 100.5, 100.5, 59.5),
        (40, 100.5, 100.5, -59.5),
    ],
)
def test_clock_offset_excludes_measurement_uncertainty(
    wall_s: int, asked_s: float, answered_s: float, ahead_s: float
) -> None:
    assert estimate_clock_offset_s(wall_s, asked_s, answered_s) == ahead_s


async def restart_on(disk: SimDisk, node: Node) -> None:
    """Restart `node` on `disk` without the other nodes noticing."""
    node.scope.cancel()
    await trio.sleep(0.1)
    node.disk = disk
    node.start()


async def test_cluster_recovers_when_majority_loses_disks(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(5) as cluster:
        nodes = sorted(cluster.nodes, key=lambda node: node.node_id)
        for node in nodes[:3]:
            await restart_on(SimDisk(), node)
        with trio.fail_after(30.0):
            await cluster.wait_stable()
            written = await nodes[0].publish("model")
        assert await nodes[4].read("model") == written.manifest.digest


async def test_minority_is_degraded_until_others_are_forgotten(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        one, *others = cluster.nodes
        written, ring = await one.publish("model"), one.server.ring
        for other in others:
            other.crash()
        await trio.sleep(600.0)
        assert one.server.ring == ring
        read = await one.service.read(written.task_id, timeout_s=1.0)
        assert isinstance(read, Degraded)
        assert read.record is not None
        assert read.record.manifest == written
        missing = await one.service.read(derive_task_id("other", ""), timeout_s=1.0)
        assert missing == Degraded(None, is_vacant=True)
        with pytest.raises(QuorumLost):
            await one.delete("model")
        cluster.forget(*others)
        await cluster.wait_stable()
        assert one.service.epoch_counter == 2
        await one.delete("model")


async def test_ring_keeps_three_members_when_one_crashes(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        one, _, three = cluster.nodes
        three.crash()
        await trio.sleep(60.0)
        assert three.node_id in one.server.ring.members
        cluster.forget(three)
        await cluster.wait_stable()
        assert (one.server.ring.members, one.service.epoch_counter) == (tuple(cluster.live), 1)


@pytest.mark.slow
async def test_leaving_schedulers_hand_off_records_when_concurrent(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(5) as cluster:
        one, *others = cluster.nodes
        written = [await one.publish(f"task {number}") for number in range(20)]

        async def leave(node: Node) -> None:
            await node.server.leave_ring()
            node.crash()

        with trio.fail_after(10.0):
            async with trio.open_nursery() as nursery:
                for other in others:
                    nursery.start_soon(leave, other)
        assert (one.server.is_degraded, one.service.epoch_counter) == (False, 1)
        for signed in written:
            assert await one.service.read_manifest(signed.task_id, timeout_s=1.0) == signed


async def test_holder_restores_record_lost_by_all_replicas(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(5) as cluster:
        *lost, one, other = sorted(cluster.nodes, key=lambda node: node.node_id)
        members = one.server.ring.members
        cid = next(
            cid
            for cid in map(str, range(1000))
            if set(get_replicas(members, derive_task_id(cid, "")))
            == {node.node_id for node in lost}
        )
        written = await one.publish(cid)
        for node in lost:
            await restart_on(SimDisk(), node)
        await cluster.wait_stable()
        assert await other.read(cid) is None
        assert await one.replay(written)
        assert await other.read(cid) == written.manifest.digest


async def test_replay_displaces_only_what_it_covers(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        one = cluster.nodes[0]
        base = await one.publish("model", "base")
        version = base.manifest.generation
        winner, loser = (
            manifest_for(
                data,
                cid="model",
                generation=at,
                branch=at,
                publisher=one.identity,
                context=(base.dot,),
            )
            for data, at in ((b"winner", version + 1), (b"loser", version + 2))
        )
        for _ in range(2):
            assert await one.replay(winner)
            assert not await one.replay(base)
            assert not (await one.service.replay(loser, 1.0)).has_seen(loser)
        assert await one.read("model") == winner.manifest.digest


async def test_wiped_scheduler_founds_no_ring_when_cut_off(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        other, _, last = sorted(cluster.nodes, key=lambda node: node.node_id)
        await trio.sleep(120.0)
        written = await other.publish("model")
        cluster.board.silence(last.node_id)
        live, cluster.live = cluster.live, [last.node_id]
        await restart_on(SimDisk(), last)
        await trio.sleep(0.5)
        assert last.server.ring.members == ()
        cluster.set_live(live)
        cluster.board.revive(last.node_id)
        with trio.fail_after(30.0):
            while last.server.ring.ring_id != other.server.ring.ring_id:  # noqa: ASYNC110
                await trio.sleep(0.1)
            await cluster.wait_stable()
        assert await last.read("model") == written.manifest.digest


@pytest.mark.slow
async def test_scheduler_rejoins_after_unnoticed_restart_from_old_snapshot(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        one, two, last = sorted(cluster.nodes, key=lambda node: node.node_id)
        await trio.sleep(30.0)
        image = last.disk.medium.snapshot()
        epoch = one.server.ring.epoch
        for node in (two, last):
            await restart_on(SimDisk(), node)
        await trio.sleep(30.0)
        for live in ([one.node_id, last.node_id], cluster.live):
            cluster.set_live(live)
            await trio.sleep(30.0)
        assert one.server.ring.epoch != epoch
        assert one.server.is_stable
        await restart_on(SimDisk(medium=image), last)
        written = await one.publish("model")
        await trio.sleep(10.0)
        assert last.server.ring.ring_id == one.server.ring.ring_id
        assert last.server.get_record(written.task_id) is not None


async def test_stale_scheduler_catches_up_when_one_replica_is_briefly_down(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        one, two, last = cluster.nodes
        await trio.sleep(5.0)
        image = last.disk.medium.snapshot()
        written = await one.publish("model")
        await trio.sleep(5.0)
        cluster.board.silence(two.node_id)
        await restart_on(SimDisk(medium=image), last)
        await trio.sleep(3.0)
        assert last.server.get_record(written.task_id) is None
        cluster.board.revive(two.node_id)
        await trio.sleep(5.0)
        assert last.server.get_record(written.task_id) is not None


@pytest.mark.slow
async def test_new_writes_do_not_hide_records_missed_by_stale_scheduler(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        one, two, last = cluster.nodes
        await one.publish("first")
        await trio.sleep(5.0)
        image = last.disk.medium.snapshot()
        missed = await one.publish("model")
        await trio.sleep(3 * MAX_CLOCK_SKEW_MS / 1000)
        cluster.board.silence(two.node_id)
        await restart_on(SimDisk(medium=image), last)
        await one.publish("later")
        assert last.server.get_record(missed.task_id) is None
        cluster.board.revive(two.node_id)
        await trio.sleep(5.0)
        assert last.server.get_record(missed.task_id) is not None


async def test_publish_succeeds_after_transient_journal_failure(autojump_clock: MockClock) -> None:
    async with open_cluster(1) as cluster:
        (node,) = cluster.nodes
        node.disk.fail_next("sync")
        written = await node.publish("model")
        assert node.metrics.value("record_journal_failures") == 1
        assert await node.read("model") == written.manifest.digest


async def test_message_rate_stays_low_without_majority(autojump_clock: MockClock) -> None:
    async with open_cluster(5) as cluster:
        await cluster.nodes[0].publish("model")
        lost = cluster.nodes[2:]
        for node in lost:
            node.crash()
        for node in lost:
            node.disk = SimDisk()
            node.start()
            cluster.board.revive(node.node_id)
        cluster.set_live([node.node_id for node in cluster.nodes])
        before = len(cluster.board.sent)
        await trio.sleep(5.0)
        assert len(cluster.board.sent) - before < 5.0 * 5 * 20
        await trio.sleep(5.0)
        assert len({node.server.ring for node in cluster.nodes}) == 1
        assert await lost[0].read("model") is not None


async def test_acknowledged_promise_survives_power_loss(autojump_clock: MockClock) -> None:
    async with open_cluster(2) as cluster:
        proposer, acceptor = cluster.nodes
        await trio.sleep(5)
        ring, key = acceptor.server.ring, derive_task_id("model", "")
        ballot = Ballot(ring.epoch, ring.number, 7, bytes(8))
        prepare = PaxosPrepareRequest(ring=ring, keys=(key,), ballot=ballot)
        await proposer.links.request(acceptor.node_id, prepare, PaxosResponse, 1.0)
        restarted = Scheduler(deepcopy(acceptor.disk).crash())
        await restarted.log.open()
        assert restarted.replica.get_register(key).promised == ballot
