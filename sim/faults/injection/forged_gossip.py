"""Build and send well-formed but false gossip."""

import msgspec

from gossipcache.dht.membership.member import INCARNATION_COUNTER_BITS, Member, sign_accusation
from gossipcache.model.ids import Address
from gossipcache.protocol.codec import decode, encode
from gossipcache.protocol.messages.membership import MEMBER_DOMAIN, Accusation, Gossip, MemberRecord
from gossipcache.protocol.signing import Identity, Signed
from sim.cluster.cluster import SimCluster
from sim.cluster.machine import SimMachine

INCARNATION_JUMP = 1000 << INCARNATION_COUNTER_BITS
"""An incarnation offset equivalent to 1,000 seconds of boot epochs."""


async def broadcast_gossip(
    cluster: SimCluster,
    attacker: SimMachine,
    records: tuple[Signed, ...] = (),
    accusations: tuple[Accusation, ...] = (),
) -> int:
    """Send gossip from `attacker` to every other machine and return the number of recipients."""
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
            pass  # The attacker's socket is closed.
    return len(others)


def lookup_member(cluster: SimCluster, viewer: str, subject: str) -> Member | None:
    """Return `viewer`'s membership entry for `subject`."""
    membership = cluster.node(viewer).services.membership
    return membership.get_member(cluster.machines[subject].identity.node_id)


def sign_death_accusation(
    attacker: SimMachine, victim: Member, *, ahead: bool = False, before: bool = False
) -> Accusation:
    """Sign a claim that `victim` is dead, using its current, previous or a future incarnation."""
    incarnation = victim.incarnation + (INCARNATION_JUMP if ahead else 0) - before
    return sign_accusation(
        attacker.identity, attacker.cluster.cluster_id, victim.node_id, incarnation, "dead"
    )


def forge_accuser(accuser: SimMachine, accusation: Accusation) -> Accusation:
    """Attribute an accusation to `accuser`, keeping the original signature."""
    return Accusation(
        accusation.subject,
        accusation.incarnation,
        accusation.verdict,
        accuser.identity.node_id,
        accusation.signature,
    )


def forge_address(victim: Member) -> Signed:
    """Return a newer record of `victim` with a different address and the old signature."""
    payload = decode(victim.record.payload, MemberRecord)
    payload = msgspec.structs.replace(
        payload, incarnation=payload.incarnation + 1, hosts=("10.7.7.7",)
    )
    return Signed(encode(payload), victim.record.key, victim.record.signature)


def sign_future_record(identity: Identity, me: Member) -> Signed:
    """Sign the attacker's own record with a far-future incarnation."""
    payload = decode(me.record.payload, MemberRecord)
    payload = msgspec.structs.replace(payload, incarnation=payload.incarnation + INCARNATION_JUMP)
    return identity.sign(MEMBER_DOMAIN, encode(payload))
