"""Tests that a malicious member cannot harm others, on simulated time and network."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from msgspec import structs

from gossipcache.dht.membership.member import Member, MemberProfile, sign_accusation
from gossipcache.errors import GossipcacheError, NotPermitted
from gossipcache.model.config import Role
from gossipcache.model.ids import Address, derive_task_id
from gossipcache.protocol.manifest import (
    SignedManifest,
    SignedTombstone,
    sign_manifest,
    sign_tombstone,
)
from gossipcache.protocol.messages.membership import SyncPush, Verdict
from gossipcache.protocol.messages.paxos import (
    NO_BALLOT,
    PaxosAcceptRequest,
    PaxosResponse,
    Proposal,
)
from gossipcache.protocol.messages.records import (
    RecordChange,
    WriteRecordsRequest,
    WriteRecordsResponse,
)
from gossipcache.protocol.messages.replication import DeleteCopyRequest, DeleteCopyResponse
from gossipcache.protocol.signing import Identity, Signed
from sim.cluster.machine import SimMachine
from tests.node.harness import make_delete_request
from tests.security.governed import CID, SIZE, Governed, governed

SCHEDULER: tuple[Role, ...] = ("peer", "scheduler")


async def with_liar(cluster: Governed, roles: tuple[Role, ...] = SCHEDULER) -> SimMachine:
    """Start three honest schedulers and a malicious member, and return the latter."""
    await cluster.start(3)
    liar = cluster.add_member(roles)
    await cluster.world.start(liar.name)
    await cluster.world.expect_eventually(
        "the liar is a member", lambda: cluster.states(liar.name) == {"alive"}, within_s=30.0
    )
    on_ring = [liar.name] if "scheduler" in roles else []
    await cluster.until_on_ring([*cluster.honest, *on_ring])
    return liar


def seen(cluster: Governed, name: str, by: str = "n1") -> Member:
    member = cluster.world.node(by).services.membership.get_member(cluster.node_id(name))
    assert member is not None
    return member


def accusation_of(
    liar: SimMachine, victim: Member, verdict: Verdict, accuser: bytes = b""
) -> SyncPush:
    made = sign_accusation(
        liar.identity, liar.cluster.cluster_id, victim.node_id, victim.incarnation, verdict
    )
    if accuser:
        made = structs.replace(made, accuser=accuser)
    return SyncPush(records=(), accusations=(made,))


# False accusations, impersonation and address hijacking


@pytest.mark.parametrize("verdict", ["suspect", "dead"])
def test_repeated_accusations_from_one_member_do_not_kill_node(verdict: Verdict) -> None:
    async def test(cluster: Governed) -> None:
        liar = await with_liar(cluster)
        states: set[str] = set()
        for _ in range(30):
            await cluster.tell(liar.name, accusation_of(liar, seen(cluster, "n0"), verdict))
            for _ in range(5):
                await trio.sleep(0.1)
                states |= cluster.states("n0")
        await trio.sleep(20.0)
        assert "dead" not in states
        assert cluster.states("n0") == {"alive"}

    governed(test)


def test_accusation_with_forged_accuser_is_rejected() -> None:
    async def test(cluster: Governed) -> None:
        liar = await with_liar(cluster)
        for other in ("n1", "n2"):
            push = accusation_of(liar, seen(cluster, "n0"), "dead", cluster.node_id(other))
            await cluster.tell(liar.name, push)
        await trio.sleep(2.0)
        assert cluster.metric("gossip_invalid_signatures") >= 2
        assert cluster.states("n0") == {"alive"}

    governed(test)


def test_member_cannot_change_address_of_other_member() -> None:
    async def test(cluster: Governed) -> None:
        liar = await with_liar(cluster)
        victim = seen(cluster, "n0")
        profile = MemberProfile(liar.cluster.cluster_id, "n0", Address(liar.ip, 9), victim.roles)
        newer = profile.sign_record(liar.identity, victim.incarnation + 1, "active").record
        records = (
            Signed(newer.payload, victim.public_key, newer.signature),
            Signed(newer.payload, victim.public_key, victim.record.signature),
            victim.record,
        )
        await cluster.tell(liar.name, SyncPush(records=records, accusations=()))
        await trio.sleep(2.0)
        assert {seen(cluster, "n0", by).address for by in cluster.honest} == {victim.address}
        assert cluster.states("n0") == {"alive"}

    governed(test)


def test_stolen_credentials_are_useless_without_private_key() -> None:
    async def test(cluster: Governed) -> None:
        await cluster.start(3)
        thief = cluster.add_member(None)
        thief.credentials = cluster.world.machines["n0"].credentials
        await cluster.world.start(thief.name)
        await trio.sleep(20.0)
        assert cluster.states(thief.name) == {"unknown"}
        assert cluster.metric("handshake_failures", error="other_cluster") > 0

    governed(test)


# Ring membership


def test_nodes_admitted_as_peers_cannot_join_ring() -> None:
    async def test(cluster: Governed) -> None:
        await cluster.start(3)
        minted = [cluster.add_member(("peer",)) for _ in range(3)]
        for machine in minted:
            await cluster.world.start(machine.name)
        await cluster.world.expect_eventually(
            "the keys are members",
            lambda: all(cluster.states(machine.name) == {"alive"} for machine in minted),
            within_s=30.0,
        )
        await trio.sleep(20.0)
        await cluster.until_on_ring(cluster.honest)

    governed(test)


def test_unadmitted_node_cannot_join() -> None:
    async def test(cluster: Governed) -> None:
        await cluster.start(3)
        stranger = cluster.add_member(None)
        await cluster.world.start(stranger.name)
        await trio.sleep(20.0)
        assert cluster.states(stranger.name) == {"unknown"}
        assert cluster.metric("handshake_failures", error="other_cluster") > 0

    governed(test)


def test_peer_cannot_send_paxos_proposals() -> None:
    async def test(cluster: Governed) -> None:
        liar = await with_liar(cluster, ("peer",))
        await cluster.world.import_content("n0", CID, SIZE)
        record = await genuine_record(cluster)
        ring = cluster.world.node("n0").services.records.ring
        proposal = Proposal(record.task_id, 1, b"")
        message = PaxosAcceptRequest(ring=ring, ballot=NO_BALLOT, proposals=(proposal,))
        answer = await cluster.ask(liar.name, "n0", message, PaxosResponse)
        assert isinstance(answer, NotPermitted)

    governed(test)


def test_accusations_from_unadmitted_keys_are_ignored() -> None:
    async def test(cluster: Governed) -> None:
        liar = await with_liar(cluster)
        minted = [Identity(bytes([number]) * 32) for number in range(1, 6)]
        profile = MemberProfile(
            liar.cluster.cluster_id, "x", Address(liar.ip, 9), frozenset(("peer",))
        )
        records = tuple(profile.sign_record(each, 1, "active").record for each in minted)
        states: set[str] = set()
        for _ in range(20):
            victim = seen(cluster, "n0")
            accusations = tuple(
                sign_accusation(
                    each, liar.cluster.cluster_id, victim.node_id, victim.incarnation, "dead"
                )
                for each in minted
            )
            await cluster.tell(liar.name, SyncPush(records=records, accusations=accusations))
            await trio.sleep(0.2)
            states |= cluster.states("n0")
        assert states == {"alive"}
        assert cluster.metric("members_unauthorized") > 0

    governed(test)


# Tasks published by other members


async def genuine_record(cluster: Governed) -> SignedManifest:
    record = await cluster.world.run_on(
        "n1", lambda node: node.services.records.read(derive_task_id(CID, ""), timeout_s=10.0)
    )
    assert record is not None
    assert record.manifest is not None
    return record.manifest


def test_member_cannot_overwrite_task_of_other_publisher() -> None:
    async def test(cluster: Governed) -> None:
        liar = await with_liar(cluster)
        await cluster.world.import_content("n0", CID, SIZE)
        genuine = await genuine_record(cluster)
        for generation in (genuine.manifest.generation, genuine.manifest.generation + 1):
            other = structs.replace(
                genuine.manifest, generation=generation, digest="blake3:" + "0" * 64
            )
            mine = sign_manifest(other, liar.identity).signed
            for honest in cluster.honest:
                assert await refusal(cluster, liar, honest, manifest=mine) == "conflict"
        assert (await genuine_record(cluster)).hash == genuine.hash
        await cluster.world.export("n2", CID)

    governed(test)


async def refusal(cluster: Governed, liar: SimMachine, scheduler: str, **change: Any) -> str:
    """Send a malicious record change to a scheduler and return the error code."""
    wanted = RecordChange(task_id=derive_task_id(CID, ""), write_id=b"the liar", **change)
    request = WriteRecordsRequest(changes=(wanted,))
    answer = await cluster.ask(liar.name, scheduler, request, WriteRecordsResponse)
    if isinstance(answer, GossipcacheError):
        return answer.code
    assert isinstance(answer, WriteRecordsResponse)
    return answer.results[0].code


def tombstones(
    genuine: SignedManifest, liar: SimMachine, numbers: tuple[int, ...]
) -> list[SignedTombstone]:
    """Return malicious tombstones for the genuine and a re-signed manifest, per policy number."""
    own = sign_manifest(genuine.manifest, liar.identity)
    return [
        sign_tombstone(dead, liar.identity, policy_number=number, deleted_at=0)
        for dead in (genuine, own)
        for number in numbers
    ]


async def try_to_delete(cluster: Governed, liar: SimMachine, numbers: tuple[int, ...]) -> None:
    """Send malicious tombstones to record replicas and holders by every available route."""
    for stone in tombstones(await genuine_record(cluster), liar, numbers):
        drop = DeleteCopyRequest(tombstone=stone.signed, manifest=stone.manifest.signed)
        for honest in cluster.honest:
            assert await refusal(cluster, liar, honest, tombstone=stone.signed)
            await cluster.ask(liar.name, honest, drop, DeleteCopyResponse)
    held = cluster.world.node("n0").list_tasks()
    assert [task.cid for task in held] == [CID]


async def still_there(cluster: Governed, liar: SimMachine) -> None:
    """Assert that the task is intact and that the malicious member cannot delete it."""
    assert (await genuine_record(cluster)).publisher == cluster.node_id("n0")
    with pytest.raises(NotPermitted):
        await cluster.world.run_on(liar.name, lambda node: node.delete(make_delete_request(CID)))
    await cluster.world.export("n2", CID)


@pytest.mark.parametrize("roles", [("peer",), SCHEDULER])
def test_publisher_policy_prevents_deletion_by_other_members(roles: tuple[Role, ...]) -> None:
    async def test(cluster: Governed) -> None:
        liar = await with_liar(cluster, roles)
        await cluster.decide("n0", write="publisher")
        await cluster.world.import_content("n0", CID, SIZE)
        await cluster.world.expect_eventually(
            "the liar has heard of it",
            lambda: cluster.world.node(liar.name).cluster_policy().write == "publisher",
            within_s=30.0,
        )
        # Number 1 pretends not to know the new policy, and 7 claims a policy that does not exist.
        await try_to_delete(cluster, liar, (0, 1, 2, 7))
        await still_there(cluster, liar)
        await cluster.world.run_on("n0", lambda node: node.delete(make_delete_request(CID)))

    governed(test)
