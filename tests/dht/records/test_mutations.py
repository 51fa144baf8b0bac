"""Tests for the permissions, preconditions and quotas that apply to record writes."""

from contextlib import suppress
from dataclasses import replace
from unittest import mock

import pytest
import trio
from msgspec.structs import replace as replace_struct
from trio.testing import MockClock

from gossipcache.dht.records import proposer, server
from gossipcache.dht.records.acceptor import Acceptor
from gossipcache.dht.records.mutations import MAX_CLOCK_SKEW_MS
from gossipcache.errors import (
    ClockSkew,
    Conflict,
    IntegrityError,
    NoSpace,
    NotPermitted,
    TimedOut,
)
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.manifest import renew_manifest
from gossipcache.protocol.messages.paxos import Ballot, PaxosAcceptRequest, Proposal, Register
from gossipcache.protocol.messages.records import (
    MAX_HISTORY_ENTRIES,
    MAX_TASKS_PER_MESSAGE,
    IfAbsent,
    IfDigest,
    IfVersion,
    RecordChange,
    Unconditional,
    WriteRecordsRequest,
    WriteRecordsResponse,
)
from gossipcache.requests import Retention
from tests.dht.records.harness import Node, make_write, open_cluster
from tests.fakes.env import START_S
from tests.fakes.manifests import make_signed_manifest, make_signed_tombstone, manifest_for

EXPIRES_AT = int(START_S) + 3600


async def test_change_without_manifest_is_rejected(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        cluster.anyone_may_write = False
        publisher, attacker = cluster.nodes[0], cluster.add(is_scheduler=False)
        await publisher.publish("model")
        wanted = RecordChange(
            task_id=derive_task_id("model", ""), write_id=bytes(8), condition=Unconditional()
        )
        request = WriteRecordsRequest(changes=(wanted,))
        response = await attacker.links.request(
            publisher.node_id, request, WriteRecordsResponse, 5.0
        )
        assert response.results[0].code == "not_permitted"
        assert await attacker.read("model") is not None


async def test_retry_is_rejected_when_history_no_longer_covers_first_attempt(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(1) as cluster:
        (node,) = cluster.nodes
        task_id = derive_task_id("model", "")
        for number in range(MAX_HISTORY_ENTRIES + 1):
            await node.publish("model", f"content {number}", condition=Unconditional())
        record = (await node.service.read(task_id, timeout_s=5.0)).record
        assert record is not None
        assert record.history[-1].version == record.version
        oldest = record.history[0].version
        for seen, code in ((oldest - 1, TimedOut.code), (oldest, "")):
            mine = manifest_for(
                b"last",
                cid="model",
                generation=record.version + 1,
                publisher=node.identity,
                context=record.known_writes,
            )
            again = RecordChange(
                task_id=task_id,
                write_id=bytes(8),
                manifest=mine.signed,
                condition=Unconditional(),
                seen=seen,
            )
            request = WriteRecordsRequest(changes=(again,))
            response = await node.links.request(node.node_id, request, WriteRecordsResponse, 5.0)
            assert response.results[0].code == code


@pytest.mark.slow
async def test_write_flood_does_not_starve_other_writers(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        scheduler = cluster.nodes[0].node_id
        honest, attacker = (cluster.add(is_scheduler=False) for _ in range(2))
        written: list[Node] = []

        async def write(node: Node, number: int) -> None:
            change = RecordChange(task_id=derive_task_id("model", ""), write_id=number.to_bytes(8))
            request = WriteRecordsRequest(changes=(change,))
            await node.links.request(scheduler, request, WriteRecordsResponse, 5.0)
            written.append(node)

        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(write, attacker, number)
            await trio.sleep(0.01)
            before = len(written)
            nursery.start_soon(write, honest, 100)
        assert written.index(honest) - before < 5


async def test_huge_version_cannot_block_name(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        cluster.anyone_may_write = False
        honest, attacker = (cluster.add(is_scheduler=False) for _ in range(2))

        async def occupy(version: int) -> None:
            mine = manifest_for(
                b"junk", cid="nightly", generation=version, publisher=attacker.identity
            )
            (outcome,) = await attacker.service.publish([make_write(mine)], timeout_s=5.0)
            if isinstance(outcome, Exception):
                raise outcome

        with pytest.raises(ClockSkew):
            await occupy(2**62)
        await occupy(int(START_S * 1000) + MAX_CLOCK_SKEW_MS)
        await attacker.delete("nightly")
        published = await honest.publish("nightly")
        assert await attacker.read("nightly") == published.manifest.digest


@pytest.mark.slow
async def test_peer_cannot_exhaust_record_capacity(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "MAX_RECORDS_FOR_PEERS", 20)
    async with open_cluster(3) as cluster:
        honest, attacker = (cluster.add(is_scheduler=False) for _ in range(2))
        cluster.untrusted.add(attacker.node_id)
        for number in range(30):
            with suppress(NoSpace):
                await attacker.publish(f"junk {number}")
        with pytest.raises(NoSpace):
            await attacker.publish("more")
        await honest.publish("model")


@pytest.mark.parametrize(
    ("expires_at", "copies", "retention"),
    [(None, 1, "cache"), (EXPIRES_AT, 2, "cache"), (EXPIRES_AT, 1, "keep")],
)
async def test_renewal_is_refused_when_peer_raises_guarantee_of_another_node(
    autojump_clock: MockClock, expires_at: int | None, copies: int, retention: Retention
) -> None:
    async with open_cluster(3) as cluster:
        cluster.anyone_may_write = False
        publisher, peer = cluster.nodes[0], cluster.add(is_scheduler=False)
        current = await publisher.publish("model", expires_at=EXPIRES_AT, retention="cache")
        raised = renew_manifest(current, expires_at, copies, peer.identity, retention)
        with pytest.raises(NotPermitted):
            await peer.service.renew(raised, 5.0)
        unchanged = renew_manifest(current, EXPIRES_AT, 1, peer.identity, force=True)
        assert (await peer.service.renew(unchanged, 5.0)).version > current.manifest.generation
        assert await peer.service.read_manifest(current.task_id, timeout_s=5.0) == current


async def test_publish_enforces_condition(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        one, two, _ = cluster.nodes
        with pytest.raises(Conflict):
            await one.publish("model", condition=IfDigest(f"blake3:{'0' * 64}"))
        first = await one.publish("model", condition=IfAbsent())
        with pytest.raises(Conflict):
            await two.publish("model", condition=IfAbsent())
        with pytest.raises(Conflict):
            await two.publish("model", "second", condition=IfDigest(f"blake3:{'0' * 64}"))
        second = await two.publish("model", "second", condition=IfDigest(first.manifest.digest))
        assert await one.read("model") == second.manifest.digest


async def test_renew_extends_ttl_only_before_expiry(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        one, two, _ = cluster.nodes
        now_s = int(START_S + trio.current_time())
        version = one.service.next_version()
        short = manifest_for(
            b"short", cid="model", generation=version, expires_at=now_s + 60, publisher=one.identity
        )
        current = (await one.publish_many([short]))[short.task_id]
        longer = renew_manifest(current, now_s + 120, 1, two.identity)
        await two.service.renew(longer, 5.0)
        await trio.sleep(100.0)
        assert await one.read("model") is not None
        await trio.sleep(30.0)
        assert await one.read("model") is None
        with pytest.raises(Conflict, match="expired"):
            await two.service.renew(renew_manifest(longer, now_s + 600, 1, two.identity), 5.0)


async def test_renew_never_weakens_retention(autojump_clock: MockClock) -> None:
    async with open_cluster(3) as cluster:
        one, two, _ = cluster.nodes
        current = await one.publish("layer", retention="cache")
        assert renew_manifest(current, None, 1, one.identity, "cache") is current
        await one.service.renew(renew_manifest(current, None, 1, one.identity, "keep"), 5.0)
        with pytest.raises(Conflict):
            await two.service.renew(renew_manifest(current, None, 1, two.identity, "indexed"), 5.0)
        assert (await two.publish("layer")).manifest.retention == "keep"


async def test_record_keeps_previous_manifest_until_deleted(autojump_clock: MockClock) -> None:
    async with open_cluster(1) as cluster:
        (node,) = cluster.nodes
        *_, previous, current = [
            await node.publish("model", text, Unconditional()) for text in "abc"
        ]
        record = (await node.service.read(current.task_id, timeout_s=5.0)).record
        assert record is not None
        assert (record.manifest, record.previous) == (current, previous)
        await node.delete("model")
        await node.publish("model")
        record = (await node.service.read(current.task_id, timeout_s=5.0)).record
        assert record is not None
        assert record.previous is None


async def test_publish_is_noop_only_when_blob_and_metadata_match(autojump_clock: MockClock) -> None:
    async with open_cluster(1) as cluster:
        (node,) = cluster.nodes
        first = await node.publish("model")
        assert await node.publish("model", condition=Unconditional()) == first
        metadata = (("content-type", "text/plain"),)
        second = await node.publish("model", condition=Unconditional(), metadata=metadata)
        assert second.manifest.metadata == metadata


async def test_publish_enforces_version_condition(autojump_clock: MockClock) -> None:
    async with open_cluster(1) as cluster:
        (node,) = cluster.nodes
        version = IfVersion((await node.publish("model")).manifest.generation)
        await node.publish("model", "second", condition=version)
        with pytest.raises(Conflict):
            await node.publish("model", "third", condition=version)


async def test_conditional_delete_fails_after_concurrent_renewal(autojump_clock: MockClock) -> None:
    """A gateway must not collect an unreferenced blob that has just gained a ref."""
    async with open_cluster(3) as cluster:
        one, two, _ = cluster.nodes
        seen = one.service.next_version()
        layer = manifest_for(b"layer", cid="layer", generation=seen, publisher=one.identity)
        current = (await one.publish_many([layer]))[layer.task_id]
        again = renew_manifest(current, None, 1, two.identity, force=True)
        await two.service.renew(again, 5.0)
        tombstone = make_signed_tombstone(current, signer=one.identity)
        with pytest.raises(Conflict, match="modified"):
            await one.write_tombstone(tombstone, 5.0, seen)
        renewed = (await one.service.read(layer.task_id, timeout_s=5.0)).record
        assert renewed is not None
        await one.write_tombstone(tombstone, 5.0, renewed.version)
        assert await one.read("layer") is None


@pytest.mark.slow
async def test_expired_record_is_purged_after_retention_period(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "TOMBSTONE_RETENTION_S", 600.0)
    monkeypatch.setattr(server, "PURGE_INTERVAL_S", 60.0)
    async with open_cluster(3) as cluster:
        one = cluster.nodes[0]
        version, ends_at = one.service.next_version(), int(START_S) + 100
        short = [
            make_signed_manifest(
                f"short {number}", generation=version, expires_at=ends_at, publisher=one.identity
            )
            for number in range(MAX_TASKS_PER_MESSAGE + 1)
        ]
        await one.publish_many(
            [*short, make_signed_manifest("kept", generation=version, publisher=one.identity)]
        )
        await trio.sleep(650.0)
        assert one.server.record_count == len(short) + 1
        await trio.sleep(200.0)
        assert [node.server.record_count for node in cluster.nodes] == [1, 1, 1]
        assert await one.read("kept") is not None


@pytest.mark.slow
async def test_purged_tombstone_does_not_allow_restore(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "TOMBSTONE_RETENTION_S", 600.0)
    monkeypatch.setattr(server, "PURGE_INTERVAL_S", 60.0)
    async with open_cluster(3) as cluster:
        one, two, _ = cluster.nodes
        await trio.sleep(700.0)
        old = await one.publish("model")
        await two.delete("model")
        await trio.sleep(500.0)
        assert [node.server.record_count for node in cluster.nodes] == [1, 1, 1]
        await trio.sleep(300.0)
        assert [node.server.record_count for node in cluster.nodes] == [0, 0, 0]
        assert not await one.replay(old), "its holder has missed the deletion"
        assert await two.read("model") is None


@pytest.mark.slow
async def test_purged_tombstone_does_not_allow_restore_through_scheduler_that_missed_purge(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "TOMBSTONE_RETENTION_S", 60.0)
    async with open_cluster(4) as cluster:
        one, *_, absent = cluster.nodes
        old = [await one.publish(f"model {number}") for number in range(8)]
        absent.crash()
        await cluster.wait_stable()
        for signed in old:
            await one.delete(signed.manifest.cid)
        await trio.sleep(2 * server.PURGE_DELAY_S)
        assert one.server.record_count == 0
        absent.start()
        # Its state transfer would tell it of the purge, but can take longer than a replay.
        monkeypatch.setattr(Acceptor, "install_transferred_records", lambda *_: [])
        cluster.board.revive(absent.node_id)
        cluster.set_live([node.node_id for node in cluster.nodes])
        await trio.sleep(5.0)
        owned = [item for item in old if cluster.ring().replicas(item.task_id)[0] == absent.node_id]

        assert not await one.replay(owned[0])


async def test_discarded_first_write_does_not_count_as_purge(autojump_clock: MockClock) -> None:
    """Otherwise nothing that is written without a quorum in the next day could be replayed."""
    async with open_cluster(3) as cluster:
        one, _, slow = cluster.nodes
        (signed,) = one.make_manifests(1)
        acceptor = slow.server.acceptor
        ballot = Ballot(acceptor.ring.epoch, acceptor.ring.number, 0, bytes(8))
        proposal = Proposal(signed.task_id, signed.manifest.generation, b"record")
        accept = PaxosAcceptRequest(ring=acceptor.ring, ballot=ballot, proposals=(proposal,))
        acceptor.handle_request(accept, one.node_id)
        # As if the other two had promised first, and so formed the quorum.
        with mock.patch.object(proposer, "_find_committed", return_value=Register()):
            await one.server._proposer.repair([signed.task_id])

        assert signed.task_id not in acceptor.registers
        assert await one.replay(signed)
        assert acceptor.state.max_purged_version == 0


@pytest.mark.slow
async def test_purge_waits_for_replay_when_scheduler_has_returned(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "TOMBSTONE_RETENTION_S", 60.0)
    async with open_cluster(3) as cluster:
        one, _, absent = cluster.nodes
        names = [f"model {number}" for number in range(8)]
        for name in names:
            await one.publish(name)
        absent.crash()
        for name in names:
            await one.delete(name)
        await trio.sleep(2 * server.PURGE_DELAY_S)
        absent.start()
        cluster.board.revive(absent.node_id)
        cluster.set_live([node.node_id for node in cluster.nodes])

        await trio.sleep(server.PURGE_DELAY_S / 2)
        assert [node.server.record_count for node in cluster.nodes] == [8, 8, 8]
        await trio.sleep(server.PURGE_DELAY_S)
        assert [node.server.record_count for node in cluster.nodes] == [0, 0, 0]


@pytest.mark.slow
async def test_fast_clock_does_not_purge_live_records(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "PURGE_INTERVAL_S", 60.0)
    async with open_cluster(3) as cluster:
        wrong, one, _ = cluster.nodes
        version, ends_at = one.service.next_version(), int(START_S) + 10 * 24 * 3600
        tasks = [
            make_signed_manifest(
                f"task {number}", generation=version, expires_at=ends_at, publisher=one.identity
            )
            for number in range(20)
        ]
        await one.publish_many(tasks)
        wrong.clock_ahead_s = 365 * 24 * 3600.0
        await trio.sleep(server.PURGE_DELAY_S + 300.0)
        assert [node.server.record_count for node in cluster.nodes] == [20, 20, 20]


async def test_renew_and_delete_raise_conflict_after_replacement(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(3) as cluster:
        one, two, _ = cluster.nodes
        old = await one.publish("model")
        new = await two.publish("model", "other", condition=Unconditional())
        stone = make_signed_tombstone(old, signer=one.identity)
        with pytest.raises(Conflict, match="replaced"):
            await one.write_tombstone(stone, 5.0)
        with pytest.raises(Conflict, match="replaced"):
            await one.service.renew(renew_manifest(old, None, 2, one.identity), 5.0)
        assert await one.read("model") == new.manifest.digest
        assert not cluster.invalid_signatures
        forged = make_signed_tombstone(new, signer=one.identity)
        signed = replace_struct(forged.signed, signature=bytes(64))
        with pytest.raises(IntegrityError):
            await one.write_tombstone(replace(forged, signed=signed), 5.0)
        assert cluster.invalid_signatures == {one.node_id: 1}
