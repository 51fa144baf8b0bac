"""Handlers for Byzantine faults in which a member tries to exceed its permissions."""

from functools import partial

from msgspec.structs import replace

from gossipcache.dht.membership.member import MemberProfile, sign_accusation
from gossipcache.errors import EncodeError, GossipcacheError
from gossipcache.model.ids import NodeId, derive_task_id
from gossipcache.protocol.codec import Message
from gossipcache.protocol.manifest import SignedManifest, sign_manifest, sign_tombstone
from gossipcache.protocol.messages.enrollment import PolicyUpdate
from gossipcache.protocol.messages.membership import SyncPush
from gossipcache.protocol.messages.records import (
    IfAbsentOrSame,
    RecordChange,
    Unconditional,
    WriteRecordsRequest,
    WriteRecordsResponse,
)
from gossipcache.protocol.messages.replication import ReconcileRequest, ReconcileResponse
from gossipcache.protocol.policy import MAX_POLICY_NUMBER, create_initial_policy, sign_policy
from gossipcache.protocol.signing import SEED_BYTES, Identity
from sim.cluster.client import SimNode
from sim.cluster.machine import SimMachine
from sim.faults import ForgedDeletion, ForgedPolicy, MintedKeys, RivalManifest
from sim.faults.injection import forged_gossip
from sim.faults.injection.dispatch import HitCounter, Injection, fault_handler, no_hits

REQUEST_TIMEOUT_S = 5.0

Request = tuple[Message, type[Message]]


@fault_handler(MintedKeys)
async def _inject_minted_keys(injection: Injection, fault: MintedKeys) -> HitCounter:
    cluster = injection.cluster
    if injection.running_instance(fault.node) is None or fault.victim not in cluster.machines:
        return no_hits
    attacker = cluster.machines[fault.node]
    victim = forged_gossip.lookup_member(cluster, fault.node, fault.victim)
    me = forged_gossip.lookup_member(cluster, fault.node, fault.node)
    if victim is None or me is None:
        return no_hits
    rng = cluster.streams.get(f"liar/{fault.node}")
    keys = [Identity(rng.randbytes(SEED_BYTES)) for _ in range(fault.keys)]
    cluster_id = attacker.cluster.cluster_id
    profile = MemberProfile(cluster_id, "minted", me.address, frozenset(("peer", "scheduler")))
    push = SyncPush(
        records=tuple(profile.sign_record(key, 1, "active").record for key in keys),
        accusations=tuple(
            sign_accusation(key, cluster_id, victim.node_id, victim.incarnation, "dead")
            for key in keys
        ),
    )
    before = cluster.sum_metric("members_unauthorized")
    for target in _other_node_ids(injection, attacker):
        await cluster.run_on_node(fault.node, partial(_send_notification, target, push))
    return lambda: cluster.sum_metric("members_unauthorized") - before


@fault_handler(RivalManifest)
async def _inject_rival_manifest(injection: Injection, fault: RivalManifest) -> HitCounter:
    genuine = await _look_up_published_manifest(injection, fault.node, fault.cid)
    if genuine is None:
        return no_hits
    attacker = injection.cluster.machines[fault.node]
    requests: list[Request] = []
    for generation_offset in (0, 1):
        other = replace(
            genuine.manifest,
            generation=genuine.manifest.generation + generation_offset,
            root=bytes(32),
            digest="blake3:" + "0" * 64,
        )
        signed = sign_manifest(other, attacker.identity).signed
        for condition in (IfAbsentOrSame(), Unconditional()):
            change = RecordChange(
                task_id=other.task_id, write_id=b"a rival!", manifest=signed, condition=condition
            )
            requests.append((WriteRecordsRequest(changes=(change,)), WriteRecordsResponse))
    return await _send_requests_to_all(injection, attacker, requests)


@fault_handler(ForgedDeletion)
async def _inject_forged_deletion(injection: Injection, fault: ForgedDeletion) -> HitCounter:
    genuine = await _look_up_published_manifest(injection, fault.node, fault.cid)
    if genuine is None:
        return no_hits
    attacker = injection.cluster.machines[fault.node]
    own = sign_manifest(genuine.manifest, attacker.identity)
    requests: list[Request] = []
    for manifest in (genuine, own):
        context = genuine.dot, own.dot
        tombstone = sign_tombstone(manifest, attacker.identity, context, deleted_at=0)
        change = RecordChange(
            task_id=manifest.task_id,
            write_id=b"deleted!",
            manifest=manifest.signed,
            tombstone=tombstone.signed,
            is_replay=manifest is own,
        )
        requests.append((WriteRecordsRequest(changes=(change,)), WriteRecordsResponse))
    requests.append((ReconcileRequest(task_ids=(genuine.task_id,)), ReconcileResponse))
    return await _send_requests_to_all(injection, attacker, requests)


@fault_handler(ForgedPolicy)
async def _inject_forged_policy(injection: Injection, fault: ForgedPolicy) -> HitCounter:
    cluster = injection.cluster
    if injection.running_instance(fault.node) is None:
        return no_hits
    attacker = cluster.machines[fault.node]
    forged = replace(create_initial_policy(attacker.cluster.cluster_id), number=MAX_POLICY_NUMBER)
    keys = cluster.node(fault.node).services.policy.trust.signed_keys
    assert keys is not None
    update = PolicyUpdate(signing_keys=keys, policy=sign_policy(forged, attacker.identity))
    before = cluster.sum_metric("policy_invalid_signatures")
    for target in _other_node_ids(injection, attacker):
        await cluster.run_on_node(fault.node, partial(_send_notification, target, update))
    return lambda: cluster.sum_metric("policy_invalid_signatures") - before


async def _send_requests_to_all(
    injection: Injection, attacker: SimMachine, requests: list[Request]
) -> HitCounter:
    """Send the requests to every other node. Each rejection counts as a hit."""
    rejections = 0
    for target in _other_node_ids(injection, attacker):
        for message, response_type in requests:
            rejections += not await injection.cluster.run_on_node(
                attacker.name, partial(_try_request, target, message, response_type)
            )
    return lambda: rejections


def _other_node_ids(injection: Injection, attacker: SimMachine) -> list[NodeId]:
    machines = injection.cluster.machines
    return [
        machines[name].identity.node_id
        for name in injection.cluster.running_names()
        if name != attacker.name
    ]


async def _look_up_published_manifest(
    injection: Injection, name: str, cid: str
) -> SignedManifest | None:
    if injection.running_instance(name) is None:
        return None
    task_id = derive_task_id(cid, "")
    read = await injection.cluster.run_on_node(
        name, lambda node: node.services.records.read(task_id, timeout_s=REQUEST_TIMEOUT_S)
    )
    record = read.record
    return None if record is None else record.manifest


async def _send_notification(target: NodeId, message: Message, node: SimNode) -> None:
    await node.services.transport.notify(target, message)


async def _try_request(
    target: NodeId, message: Message, response_type: type[Message], node: SimNode
) -> bool:
    try:
        response = await node.services.transport.request(
            target, message, response_type, REQUEST_TIMEOUT_S
        )
    except EncodeError:
        raise  # The request was never sent, so this is not a rejection.
    except GossipcacheError:
        return False
    return not isinstance(response, WriteRecordsResponse) or not response.results[0].code
