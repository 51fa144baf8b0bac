"""Tests that a malicious member cannot harm others, on simulated time and network."""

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
from gossipcache.protocol.messages.replication import ReconcileRequest, ReconcileResponse
from gossipcache.protocol.signing import Identity, Signed
from sim.cluster.machine import SimMachine
from tests.node.harness import make_delete_request
from tests.security.scenario import CID, SIZE, AttackScenario, run_scenario

SCHEDULER: tuple[Role, ...] = ("peer", "scheduler")


async def start_with_attacker(
    cluster: AttackScenario, roles: tuple[Role, ...] = SCHEDULER
) -> SimMachine:
    """Start three honest schedulers and a malicious member, and return the latter."""
    await cluster.start(3)
    attacker = cluster.add_member(roles, ["attacker/"])
    await cluster.world.start(attacker.name)
    await cluster.world.expect_eventually(
        "the liar is a member", lambda: cluster.states(attacker.name) == {"alive"}, within_s=30.0
    )
    on_ring = [attacker.name] if "scheduler" in roles else []
    await cluster.wait_for_ring([*cluster.honest, *on_ring])
    return attacker


def get_member(cluster: AttackScenario, name: str, by: str = "n1") -> Member:
    member = cluster.world.node(by).services.membership.get_member(cluster.node_id(name))
    assert member is not None
    return member


def make_accusation(
    attacker: SimMachine, victim: Member, verdict: Verdict, accuser: bytes = b""
) -> SyncPush:
    made = sign_accusation(
        attacker.identity, attacker.cluster.cluster_id, victim.node_id, victim.incarnation, verdict
    )
    if accuser:
        made = structs.replace(made, accuser=accuser)
    return SyncPush(records=(), accusations=(made,))


# False accusations, impersonation and address hijacking


@pytest.mark.slow
@pytest.mark.parametrize("verdict", ["suspect", "dead"])
def test_repeated_accusations_from_one_member_do_not_kill_node(verdict: Verdict) -> None:
    async def test(cluster: AttackScenario) -> None:
        attacker = await start_with_attacker(cluster)
        states: set[str] = set()
        for _ in range(30):
            await cluster.notify(
                attacker.name, make_accusation(attacker, get_member(cluster, "n0"), verdict)
            )
            for _ in range(5):
                await trio.sleep(0.1)
                states |= cluster.states("n0")
        await trio.sleep(20.0)
        assert "dead" not in states
        assert cluster.states("n0") == {"alive"}

    run_scenario(test)


@pytest.mark.slow
def test_accusation_with_forged_accuser_is_rejected() -> None:
    async def test(cluster: AttackScenario) -> None:
        attacker = await start_with_attacker(cluster)
        for other in ("n1", "n2"):
            push = make_accusation(
                attacker, get_member(cluster, "n0"), "dead", cluster.node_id(other)
            )
            await cluster.notify(attacker.name, push)
        await trio.sleep(2.0)
        assert cluster.metric("gossip_invalid_signatures") >= 2
        assert cluster.states("n0") == {"alive"}

    run_scenario(test)


@pytest.mark.slow
def test_member_cannot_change_address_of_other_member() -> None:
    async def test(cluster: AttackScenario) -> None:
        attacker = await start_with_attacker(cluster)
        victim = get_member(cluster, "n0")
        profile = MemberProfile(
            attacker.cluster.cluster_id, "n0", Address(attacker.ip, 9), victim.roles
        )
        newer = profile.sign_record(attacker.identity, victim.incarnation + 1, "active").record
        records = (
            Signed(newer.payload, victim.public_key, newer.signature),
            Signed(newer.payload, victim.public_key, victim.record.signature),
            victim.record,
        )
        await cluster.notify(attacker.name, SyncPush(records=records, accusations=()))
        await trio.sleep(2.0)
        assert {get_member(cluster, "n0", by).address for by in cluster.honest} == {victim.address}
        assert cluster.states("n0") == {"alive"}

    run_scenario(test)


@pytest.mark.slow
def test_stolen_credentials_are_useless_without_private_key() -> None:
    async def test(cluster: AttackScenario) -> None:
        await cluster.start(3)
        thief = cluster.add_member(None)
        thief.credentials = cluster.world.machines["n0"].credentials
        await cluster.world.start(thief.name)
        await trio.sleep(20.0)
        assert cluster.states(thief.name) == {"unknown"}
        assert cluster.metric("handshake_failures", error="other_cluster") > 0

    run_scenario(test)


# Ring membership


@pytest.mark.slow
def test_nodes_admitted_as_peers_cannot_join_ring() -> None:
    async def test(cluster: AttackScenario) -> None:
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
        await cluster.wait_for_ring(cluster.honest)

    run_scenario(test)


@pytest.mark.slow
def test_unadmitted_node_cannot_join() -> None:
    async def test(cluster: AttackScenario) -> None:
        await cluster.start(3)
        stranger = cluster.add_member(None)
        await cluster.world.start(stranger.name)
        await trio.sleep(20.0)
        assert cluster.states(stranger.name) == {"unknown"}
        assert cluster.metric("handshake_failures", error="other_cluster") > 0

    run_scenario(test)


@pytest.mark.slow
def test_peer_cannot_send_paxos_proposals() -> None:
    async def test(cluster: AttackScenario) -> None:
        attacker = await start_with_attacker(cluster, ("peer",))
        await cluster.world.import_content("n0", CID, SIZE)
        record = await read_manifest(cluster)
        ring = cluster.world.node("n0").services.record_server.ring
        proposal = Proposal(record.task_id, 1, b"")
        message = PaxosAcceptRequest(ring=ring, ballot=NO_BALLOT, proposals=(proposal,))
        response = await cluster.request(attacker.name, "n0", message, PaxosResponse)
        assert isinstance(response, NotPermitted)

    run_scenario(test)


@pytest.mark.slow
def test_accusations_from_unadmitted_keys_are_ignored() -> None:
    async def test(cluster: AttackScenario) -> None:
        attacker = await start_with_attacker(cluster)
        minted = [Identity(bytes([number]) * 32) for number in range(1, 6)]
        profile = MemberProfile(
            attacker.cluster.cluster_id, "x", Address(attacker.ip, 9), frozenset(("peer",))
        )
        records = tuple(profile.sign_record(each, 1, "active").record for each in minted)
        states: set[str] = set()
        for _ in range(20):
            victim = get_member(cluster, "n0")
            accusations = tuple(
                sign_accusation(
                    each, attacker.cluster.cluster_id, victim.node_id, victim.incarnation, "dead"
                )
                for each in minted
            )
            await cluster.notify(attacker.name, SyncPush(records=records, accusations=accusations))
            await trio.sleep(0.2)
            states |= cluster.states("n0")
        assert states == {"alive"}
        assert cluster.metric("members_unauthorized") > 0

    run_scenario(test)


# Tasks published by other members


async def read_manifest(cluster: AttackScenario) -> SignedManifest:
    read = await cluster.world.run_on_node(
        "n1", lambda node: node.services.records.read(derive_task_id(CID, ""), timeout_s=10.0)
    )
    record = read.record
    assert record is not None
    assert record.manifest is not None
    return record.manifest


@pytest.mark.slow
def test_member_cannot_overwrite_task_of_other_publisher() -> None:
    async def test(cluster: AttackScenario) -> None:
        attacker = await start_with_attacker(cluster)
        await cluster.world.import_content("n0", CID, SIZE)
        genuine = await read_manifest(cluster)
        for generation in (genuine.manifest.generation, genuine.manifest.generation + 1):
            other = structs.replace(genuine.manifest, generation=generation, root=bytes(32))
            mine = sign_manifest(other, attacker.identity).signed
            for honest in cluster.honest:
                assert (
                    await try_record_change(cluster, attacker, honest, manifest=mine) == "conflict"
                )
        # A write of the same blob has no effect, whatever digest it claims.
        other = structs.replace(other, root=genuine.manifest.root, digest="blake3:" + "0" * 64)
        mine = sign_manifest(other, attacker.identity).signed
        await try_record_change(cluster, attacker, "n0", manifest=mine)
        assert (await read_manifest(cluster)).hash == genuine.hash
        await cluster.world.export("n2", CID)

    run_scenario(test)


async def try_record_change(
    cluster: AttackScenario, attacker: SimMachine, scheduler: str, **change: Any
) -> str:
    """Send a malicious record change to a scheduler and return the error code."""
    wanted = RecordChange(task_id=derive_task_id(CID, ""), write_id=b"the liar", **change)
    request = WriteRecordsRequest(changes=(wanted,))
    response = await cluster.request(attacker.name, scheduler, request, WriteRecordsResponse)
    if isinstance(response, GossipcacheError):
        return response.code
    assert isinstance(response, WriteRecordsResponse)
    return response.results[0].code


def forge_tombstones(genuine: SignedManifest, attacker: SimMachine) -> list[SignedTombstone]:
    """Return malicious tombstones for the genuine and a re-signed manifest."""
    own = sign_manifest(genuine.manifest, attacker.identity)
    return [
        sign_tombstone(dead, attacker.identity, (genuine.dot, own.dot), deleted_at=0)
        for dead in (genuine, own)
    ]


async def try_to_delete(cluster: AttackScenario, attacker: SimMachine) -> None:
    """Send malicious tombstones to the replicas, and change notices to the holders."""
    for tombstone in forge_tombstones(await read_manifest(cluster), attacker):
        notice = ReconcileRequest(task_ids=(tombstone.task_id,), ends_publish=True)
        for honest in cluster.honest:
            change = {"manifest": tombstone.manifest.signed, "tombstone": tombstone.signed}
            for is_replay in (False, True):
                assert await try_record_change(
                    cluster, attacker, honest, is_replay=is_replay, **change
                )
            await cluster.request(attacker.name, honest, notice, ReconcileResponse)
    held = cluster.world.node("n0").services.store_lister.list_tasks()
    assert [task.name for task in held] == [CID]


async def assert_task_intact(cluster: AttackScenario, attacker: SimMachine) -> None:
    """Assert that the task is intact and that the malicious member cannot delete it."""
    assert (await read_manifest(cluster)).publisher == cluster.node_id("n0")
    with pytest.raises(NotPermitted):
        await cluster.world.run_on_node(
            attacker.name, lambda node: node.delete(make_delete_request(CID))
        )
    await cluster.world.export("n2", CID)


@pytest.mark.slow
def test_peer_cannot_delete_task_of_another_publisher() -> None:
    async def test(cluster: AttackScenario) -> None:
        attacker = await start_with_attacker(cluster, ("peer",))
        await cluster.world.import_content("n0", CID, SIZE)
        await try_to_delete(cluster, attacker)
        await assert_task_intact(cluster, attacker)
        await cluster.world.run_on_node("n0", lambda node: node.delete(make_delete_request(CID)))

    run_scenario(test)
