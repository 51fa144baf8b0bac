"""Gossip of admitted nodes that lie: in order but untrue."""

from __future__ import annotations

import msgspec

from gossipcache.dht.membership.member import COUNTER_BITS, Member, sign_accusation
from gossipcache.model.ids import Address
from gossipcache.protocol.codec import decode, encode
from gossipcache.protocol.messages.membership import MEMBER_DOMAIN, Accusation, Gossip, MemberRecord
from gossipcache.protocol.signing import Identity, Signed
from sim.cluster.cluster import SimCluster
from sim.cluster.machine import SimMachine

INCARNATION_JUMP = 1000 << COUNTER_BITS
"""So many incarnations are 1,000 seconds of boot epochs."""


async def broadcast(
    cluster: SimCluster,
    attacker: SimMachine,
    records: tuple[Signed, ...] = (),
    accusations: tuple[Accusation, ...] = (),
) -> int:
    """Sends `records` and `accusations` from `liar` to every other node; how many were sent."""
    instance, listen = attacker.instance, attacker.config.listen
    assert instance is not None
    assert listen is not None
    port = instance.host.ports.get(listen.port)
    if port is None:
        return 0
    message = Gossip(
        cluster_id=attacker.cluster.cluster_id,
        sender=attacker.identity.node_id,
        records=records,
        accusations=accusations,
    )
    others = [machine for machine in cluster.machines.values() if machine is not attacker]
    for other in others:
        datagram = attacker.security.encrypt_datagram(encode(message), other.identity.public_key)
        try:
            port.datagrams.send_to(datagram, Address(other.ip, listen.port))
        except OSError:
            pass  # that one is down
    return len(others)


def lookup_member(cluster: SimCluster, viewer: str, subject: str) -> Member | None:
    """What a node knows of another one."""
    membership = cluster.node(viewer).services.membership
    return membership.get_member(cluster.machines[subject].identity.node_id)


def accuse_dead(
    attacker: SimMachine, victim: Member, *, ahead: bool = False, before: bool = False
) -> Accusation:
    """`liar` swears that `victim` is dead: at the incarnation it has, at one far ahead, or at
    the one `before`."""
    incarnation = victim.incarnation + (INCARNATION_JUMP if ahead else 0) - before
    return sign_accusation(
        attacker.identity, attacker.cluster.cluster_id, victim.node_id, incarnation, "dead"
    )


def impersonate(accuser: SimMachine, accusation: Accusation) -> Accusation:
    """The same words under the same signature, in the mouth of another."""
    return Accusation(
        accusation.subject,
        accusation.incarnation,
        accusation.verdict,
        accuser.identity.node_id,
        accusation.signature,
    )


def forge_address(victim: Member) -> Signed:
    """A newer record of `victim` with another address, under the signature of the old one."""
    payload = decode(victim.record.payload, MemberRecord)
    payload = msgspec.structs.replace(payload, incarnation=payload.incarnation + 1, host="10.7.7.7")
    return Signed(encode(payload), victim.record.key, victim.record.signature)


def sign_future_record(identity: Identity, me: Member) -> Signed:
    """A liar's own record, at an incarnation far ahead."""
    payload = decode(me.record.payload, MemberRecord)
    payload = msgspec.structs.replace(payload, incarnation=payload.incarnation + INCARNATION_JUMP)
    return identity.sign(MEMBER_DOMAIN, encode(payload))
