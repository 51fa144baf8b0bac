"""Applies what an admitted node does that wants more than it may: votes, tasks, the cluster."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from gossipcache.dht.membership.member import MemberProfile, sign_accusation
from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import NodeId, derive_task_id
from gossipcache.protocol.codec import Message
from gossipcache.protocol.manifest import SignedManifest, sign_manifest, sign_tombstone
from gossipcache.protocol.messages.enrollment import PolicyUpdate
from gossipcache.protocol.messages.membership import SyncPush
from gossipcache.protocol.messages.records import (
    RecordChange,
    WriteRecordsRequest,
    WriteRecordsResponse,
)
from gossipcache.protocol.messages.replication import DeleteCopyRequest, DeleteCopyResponse
from gossipcache.protocol.policy import initial_policy, sign_policy
from gossipcache.protocol.signing import SEED_BYTES, Identity
from sim.cluster.client import SimNode
from sim.cluster.machine import SimMachine
from sim.faults import ForgedDeletion, ForgedPolicy, MintedKeys, RivalManifest
from sim.faults.injection import forged_gossip
from sim.faults.injection.dispatch import Bites, Strike, applies, nothing

ANSWER_TIMEOUT_S = 5.0
FAR_NUMBER = 1 << 40
"""Of a charter that nobody has."""

Request = tuple[Message, type[Message]]


@applies(MintedKeys)
async def _mint(strike: Strike, fault: MintedKeys) -> Bites:
    world = strike.world
    if strike.life(fault.node) is None or fault.victim not in world.machines:
        return nothing
    liar = world.machines[fault.node]
    victim = forged_gossip.seen_by(world, fault.node, fault.victim)
    me = forged_gossip.seen_by(world, fault.node, fault.node)
    if victim is None or me is None:
        return nothing
    random = world.streams.get(f"liar/{fault.node}")
    keys = [Identity(random.randbytes(SEED_BYTES)) for _ in range(fault.keys)]
    cluster_id = liar.cluster.cluster_id
    profile = MemberProfile(cluster_id, "minted", me.address, frozenset(("peer", "scheduler")))
    push = SyncPush(
        records=tuple(profile.sign_record(key, 1, "active").record for key in keys),
        accusations=tuple(
            sign_accusation(key, cluster_id, victim.node_id, victim.incarnation, "dead")
            for key in keys
        ),
    )
    before = _counted(strike, "members_unadmitted")
    for target in _others(strike, liar):
        await world.run_on(fault.node, partial(_tell, target, push))
    return lambda: _counted(strike, "members_unadmitted") - before


@applies(RivalManifest)
async def _rival(strike: Strike, fault: RivalManifest) -> Bites:
    genuine = await _record(strike, fault.node, fault.cid)
    if genuine is None:
        return nothing
    liar = strike.world.machines[fault.node]
    requests: list[Request] = []
    for later in (0, 1):
        other = replace(
            genuine.manifest,
            generation=genuine.manifest.generation + later,
            digest="blake3:" + "0" * 64,
        )
        signed = sign_manifest(other, liar.identity).signed
        for condition in ("", "any"):
            change = RecordChange(
                task_id=other.task_id, write_id=b"a rival!", manifest=signed, condition=condition
            )
            requests.append((WriteRecordsRequest(changes=(change,)), WriteRecordsResponse))
    return await _request_all(strike, liar, requests)


@applies(ForgedDeletion)
async def _delete(strike: Strike, fault: ForgedDeletion) -> Bites:
    genuine = await _record(strike, fault.node, fault.cid)
    if genuine is None:
        return nothing
    liar = strike.world.machines[fault.node]
    own = sign_manifest(genuine.manifest, liar.identity)
    present = strike.world.node(fault.node).services.policy.trust.policy_number
    requests: list[Request] = []
    for dead in (genuine, own):
        for number in sorted({0, present, FAR_NUMBER}):
            stone = sign_tombstone(dead, liar.identity, policy_number=number, deleted_at=0)
            change = RecordChange(
                task_id=dead.task_id, write_id=b"deleted!", tombstone=stone.signed
            )
            drop = DeleteCopyRequest(tombstone=stone.signed, manifest=dead.signed)
            requests.append((WriteRecordsRequest(changes=(change,)), WriteRecordsResponse))
            requests.append((drop, DeleteCopyResponse))
    return await _request_all(strike, liar, requests)


@applies(ForgedPolicy)
async def _decree(strike: Strike, fault: ForgedPolicy) -> Bites:
    world = strike.world
    if strike.life(fault.node) is None:
        return nothing
    liar = world.machines[fault.node]
    made_up = replace(initial_policy(liar.cluster.cluster_id, "anyone"), number=FAR_NUMBER)
    keys = world.node(fault.node).services.policy.trust.signed_keys
    assert keys is not None
    news = PolicyUpdate(signing_keys=keys, policy=sign_policy(made_up, liar.identity))
    before = _counted(strike, "decisions_forged")
    for target in _others(strike, liar):
        await world.run_on(fault.node, partial(_tell, target, news))
    return lambda: _counted(strike, "decisions_forged") - before


def _counted(strike: Strike, metric: str) -> int:
    lives = [strike.life(name) for name in strike.world.running_names()]
    return sum(int(life.node.metrics.value(metric)) for life in lives if life is not None)


async def _request_all(strike: Strike, liar: SimMachine, requests: list[Request]) -> Bites:
    """Sends them to all others; bites those that were turned down."""
    refused = 0
    for target in _others(strike, liar):
        for message, reply in requests:
            refused += not await strike.world.run_on(
                liar.name, partial(_ask, target, message, reply)
            )
    return lambda: refused


def _others(strike: Strike, liar: SimMachine) -> list[NodeId]:
    machines = strike.world.machines
    return [
        machines[name].identity.node_id
        for name in strike.world.running_names()
        if name != liar.name
    ]


async def _record(strike: Strike, name: str, cid: str) -> SignedManifest | None:
    if strike.life(name) is None:
        return None
    task_id = derive_task_id(cid, "")
    record = await strike.world.run_on(
        name, lambda node: node.services.records.read(task_id, timeout_s=ANSWER_TIMEOUT_S)
    )
    return None if record is None else record.manifest


async def _tell(target: NodeId, message: Message, node: SimNode) -> None:
    await node.services.transport.notify(target, message)


async def _ask(target: NodeId, message: Message, reply: type[Message], node: SimNode) -> bool:
    """Whether the target does what it is asked."""
    try:
        answer = await node.services.transport.request(target, message, reply, ANSWER_TIMEOUT_S)
    except GossipcacheError:
        return False
    return not isinstance(answer, WriteRecordsResponse) or not answer.results[0].code
