"""Tests that real nodes drop and count invalid messages from a malicious member."""

import socket

import pytest
import trio

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.errors import IntegrityError, NotReady
from gossipcache.home.identity import ensure_node_key_seed
from gossipcache.model.ids import Address, BlobId, NodeId, derive_task_id
from gossipcache.protocol.messages.membership import SyncPush
from gossipcache.protocol.messages.schedule import (
    AnnounceBatch,
    AnnouncedTask,
    AnnounceRequest,
    AnnounceResponse,
    HeartbeatRequest,
    HeartbeatResponse,
)
from gossipcache.protocol.signing import Identity
from gossipcache.schedule.signing import sign_announcement
from tests.e2e.cluster import LIMIT_S
from tests.security.attacker import connect_as, join, member_record
from tests.security.conftest import Target

TASK = derive_task_id("precious", "")
HOSTS = ["", "\0", "127.0.0.1\0", "..", "x" * 64, "é" * 20, "127.1", "fe80::1%lo"]


def make_identity(number: int) -> Identity:
    return Identity(number.to_bytes(32, "big"))


def make_announcement(holder: Identity, replica: NodeId, *held: AnnouncedTask) -> AnnounceRequest:
    batch = AnnounceBatch(held=held, withdrawn=(TASK,))
    return sign_announcement(batch, holder, cluster_id=LOOPBACK_CLUSTER.cluster_id, replica=replica)


@pytest.mark.slow
@pytest.mark.parametrize("host", HOSTS)
def test_member_record_with_invalid_address_is_rejected(target: Target, host: str) -> None:
    attacker = make_identity(1)
    record = member_record(attacker, Address(host, 1))
    before = target.victim.metric("invalid_signatures_gossip")

    async def push() -> None:
        async with connect_as(attacker, target.victim) as (pool, victim):
            await pool.notify(victim, SyncPush(records=(record,), accusations=()))
            # Messages on one connection are handled in order, so this acts as a barrier.
            with pytest.raises(NotReady):
                await pool.request(
                    victim, make_announcement(attacker, victim), AnnounceResponse, 5.0
                )

    trio.run(push)
    assert target.victim.metric("invalid_signatures_gossip") == before + 1
    target.victim.expect_members(2)


@pytest.mark.slow
def test_member_name_with_control_characters_is_rejected(target: Target) -> None:
    attacker = make_identity(2)
    before = target.victim.metric("invalid_signatures_gossip")
    names = ("\x1b[2J", "two\nlines", "\u202e")
    records = tuple(member_record(attacker, Address("127.0.0.1", 9), name) for name in names)

    async def push() -> None:
        async with connect_as(attacker, target.victim) as (pool, victim):
            await pool.notify(victim, SyncPush(records=records, accusations=()))
            with pytest.raises(NotReady):
                await pool.request(
                    victim, make_announcement(attacker, victim), AnnounceResponse, 5.0
                )

    trio.run(push)
    assert target.victim.metric("invalid_signatures_gossip") == before + 3
    target.victim.expect_members(2)


@pytest.mark.slow
def test_bogus_announcement_does_not_create_holder(target: Target) -> None:
    attacker = make_identity(3)

    async def attack() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as mute:
            mute.bind(("127.0.0.1", 0))
            async with connect_as(attacker, target.victim) as (pool, victim):
                await join(pool, victim, attacker, Address(*mute.getsockname()))
                for held in (
                    AnnouncedTask(TASK, 1, BlobId(bytes(32)), 1, 1, is_current=True),
                    AnnouncedTask(TASK, 1, BlobId(bytes(32)), 9, 1, is_current=True),
                ):
                    message = make_announcement(attacker, victim, held, held)
                    await pool.request(victim, message, AnnounceResponse, LIMIT_S)
                beat = HeartbeatRequest(entries=2**62, set_digest=bytes(16))
                assert (await pool.request(victim, beat, HeartbeatResponse, LIMIT_S)).resync

    trio.run(attack)
    holders = {holder["node"] for holder in target.friend.stat("precious")["holders"]}
    assert attacker.node_id.hex() not in holders


@pytest.mark.slow
def test_replica_rejects_announcement_when_another_node_signed_it(target: Target) -> None:
    holder = Identity(ensure_node_key_seed(target.friend.home))
    before = target.victim.metric("invalid_signatures_announcement")

    async def relay() -> None:
        async with connect_as(make_identity(4), target.victim) as (pool, victim):
            with pytest.raises(IntegrityError):
                await pool.request(
                    victim, make_announcement(holder, victim), AnnounceResponse, LIMIT_S
                )

    trio.run(relay)
    assert target.victim.metric("invalid_signatures_announcement") == before + 1
