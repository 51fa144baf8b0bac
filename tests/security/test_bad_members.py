"""An admitted member that turns bad: what it says and does takes nothing from others. Nodes are
real; time and network are simulated."""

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
from tests.node.harness import forget
from tests.security.governed import CID, SIZE, Governed, governed

SCHEDULER: tuple[Role, ...] = ("peer", "scheduler")


async def with_liar(cluster: Governed, roles: tuple[Role, ...] = SCHEDULER) -> SimMachine:
    """Three honest schedulers, and an admitted member that they all see."""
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


# Killing, impersonating, re-addressing.


@pytest.mark.parametrize("verdict", ["suspect", "dead"])
def test_it_kills_nobody_however_often_it_accuses(verdict: Verdict) -> None:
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


def test_it_accuses_in_nobody_elses_name() -> None:
    async def test(cluster: Governed) -> None:
        liar = await with_liar(cluster)
        for other in ("n1", "n2"):
            push = accusation_of(liar, seen(cluster, "n0"), "dead", cluster.node_id(other))
            await cluster.tell(liar.name, push)
        await trio.sleep(2.0)
        assert cluster.metric("gossip_forged") >= 2
        assert cluster.states("n0") == {"alive"}

    governed(test)


def test_it_re_addresses_nobody() -> None:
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


def test_the_admission_of_another_admits_nobody() -> None:
    async def test(cluster: Governed) -> None:
        await cluster.start(3)
        thief = cluster.add_member(None)
        thief.credentials = cluster.world.machines["n0"].credentials
        await cluster.world.start(thief.name)
        await trio.sleep(20.0)
        assert cluster.states(thief.name) == {"unknown"}
        assert cluster.metric("link_handshake_failed", error="other_cluster") > 0

    governed(test)


# Places on the ring.


def test_keys_that_were_admitted_as_peers_stand_on_nobodys_ring() -> None:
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


def test_a_node_that_was_never_admitted_joins_nobody() -> None:
    async def test(cluster: Governed) -> None:
        await cluster.start(3)
        stranger = cluster.add_member(None)
        await cluster.world.start(stranger.name)
        await trio.sleep(20.0)
        assert cluster.states(stranger.name) == {"unknown"}
        assert cluster.metric("link_handshake_failed", error="other_cluster") > 0

    governed(test)


def test_one_that_is_no_scheduler_keeps_no_records_for_others() -> None:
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


def test_keys_that_it_mints_do_not_accuse() -> None:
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
        assert cluster.metric("members_unadmitted") > 0

    governed(test)


# Tasks of others.


async def genuine_record(cluster: Governed) -> SignedManifest:
    record = await cluster.world.run_on(
        "n1", lambda node: node.services.records.read(derive_task_id(CID, ""), timeout_s=10.0)
    )
    assert record is not None
    assert record.manifest is not None
    return record.manifest


def test_it_replaces_no_task_of_another() -> None:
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
    """Why a scheduler refuses the liar's change of the record."""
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
    """The liar's deletions of the task: of its true manifest, and of one that the liar signed,
    each under several policies."""
    own = sign_manifest(genuine.manifest, liar.identity)
    return [
        sign_tombstone(dead, liar.identity, policy_number=number, deleted_at=0)
        for dead in (genuine, own)
        for number in numbers
    ]


async def try_to_delete(cluster: Governed, liar: SimMachine, numbers: tuple[int, ...]) -> None:
    """All ways in which a member could bring its own deletions to replicas and holders."""
    for stone in tombstones(await genuine_record(cluster), liar, numbers):
        drop = DeleteCopyRequest(tombstone=stone.signed, manifest=stone.manifest.signed)
        for honest in cluster.honest:
            assert await refusal(cluster, liar, honest, tombstone=stone.signed)
            await cluster.ask(liar.name, honest, drop, DeleteCopyResponse)
    held = cluster.world.node("n0").list_tasks()
    assert [task.cid for task in held] == [CID]


async def still_there(cluster: Governed, liar: SimMachine) -> None:
    """The task stands, and the one who would like to delete it may not."""
    assert (await genuine_record(cluster)).publisher == cluster.node_id("n0")
    with pytest.raises(NotPermitted):
        await cluster.world.run_on(liar.name, lambda node: node.delete(forget(CID)))
    await cluster.world.export("n2", CID)


@pytest.mark.parametrize("roles", [("peer",), SCHEDULER])
def test_it_deletes_nothing_of_others_under_the_publisher_policy(roles: tuple[Role, ...]) -> None:
    async def test(cluster: Governed) -> None:
        liar = await with_liar(cluster, roles)
        await cluster.decide("n0", write="publisher")
        await cluster.world.import_content("n0", CID, SIZE)
        await cluster.world.expect_eventually(
            "the liar has heard of it",
            lambda: cluster.world.node(liar.name).cluster_policy().write == "publisher",
            within_s=30.0,
        )
        # 1: it acts as if it had not heard of the policy; 7: as if there were another one.
        await try_to_delete(cluster, liar, (0, 1, 2, 7))
        await still_there(cluster, liar)
        await cluster.world.run_on("n0", lambda node: node.delete(forget(CID)))

    governed(test)
