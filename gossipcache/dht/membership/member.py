"""A member, and the signed record that describes it."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from heapq import nsmallest
from typing import TypeVar

from gossipcache.errors import IntegrityError, NotPermitted
from gossipcache.model.ids import Address, NodeId, is_unicast
from gossipcache.protocol.codec import PROTOCOL_MAX, PROTOCOL_MIN, decode, encode, encode_plain
from gossipcache.protocol.messages.membership import (
    ACCUSATION_DOMAIN,
    MEMBER_DOMAIN,
    Accusation,
    MemberPhase,
    MemberRecord,
    MemberState,
    Verdict,
)
from gossipcache.protocol.policy import decode_unverified_admission
from gossipcache.protocol.signing import Identity, Signed
from gossipcache.protocol.signing import verify as verify_signature

K = TypeVar("K")
T = TypeVar("T")

DIGEST_BYTES = 16
Grant = Callable[[NodeId, frozenset[str], bytes], frozenset[str]]
"""Returns the roles that a node may have, from the roles it claims and its admission. Raises
`NotPermitted` if it may not be here."""

COUNTER_BITS = 32
EPOCH_ORIGIN_S = 1_704_067_200
"""Boot epochs count seconds from 2024-01-01, so that 31 bits last until 2092."""
MAX_INCARNATION = 2**63 - 1
MAX_NAME_BYTES = 64
MAX_LAST_MEMBERS = 32
MAX_PAYLOAD_BYTES = 384
"""Most bytes of a member record's payload, so that two records always fit into a datagram."""


def boot_incarnation(wall_time: float) -> int:
    """The first incarnation of a node that starts at `wall_time` (seconds since 1970). It is finer
    than a second, so that a quick restart gets a higher one."""
    since_origin_s = min(max(wall_time - EPOCH_ORIGIN_S, 1.0), float(2**31 - 2))
    return int(since_origin_s * (1 << COUNTER_BITS))


def next_boot(incarnation: int) -> int:
    """The first incarnation in the boot epoch after `incarnation`."""
    return ((incarnation >> COUNTER_BITS) + 1) << COUNTER_BITS


@dataclass(frozen=True, slots=True)
class Member:
    """A node of the cluster: its own signed record, and its state as seen by others."""

    node_id: NodeId
    public_key: bytes
    name: str
    address: Address
    roles: frozenset[str]
    """The roles that it claims and may have."""
    incarnation: int
    phase: MemberPhase
    protocol_min: int
    protocol_max: int
    zone: str
    """Where the node stands. Traffic within a zone is cheap. Empty: no zone."""
    record: Signed
    claimed: frozenset[str]
    """The roles that it claims."""
    admission: bytes
    """Proves that the schedulers have admitted the node. Empty on loopback."""
    invite: bytes
    """The invite by which the node came. Empty on loopback."""
    mark: int
    """16 bytes that stand for id and incarnation in the digest of a member list."""
    state: MemberState = "alive"

    @property
    def is_scheduler(self) -> bool:
        """Whether it takes part in gossip and keeps records."""
        return "scheduler" in self.roles

    @property
    def is_live(self) -> bool:
        """Whether it is alive or suspect."""
        return self.state in ("alive", "suspect")

    @property
    def is_dead(self) -> bool:
        """Whether it has ended without a goodbye, as far as is known."""
        return self.state == "dead"

    @property
    def owns_keys(self) -> bool:
        """Whether it is on the ring: a live and active scheduler."""
        return self.is_live and self.phase == "active" and "scheduler" in self.roles

    def in_state(self, state: MemberState) -> Member:
        """The same member in another state."""
        return replace(self, state=state)


@dataclass(frozen=True, slots=True)
class LastMember:
    """Another node of the cluster, as it was last known."""

    node_id: NodeId
    address: Address
    was_alive: bool
    """Whether it was alive then. If so, a restarted node waits for it."""


@dataclass(frozen=True, slots=True)
class Profile:
    """What a node says about itself and does not change while it runs."""

    cluster_id: bytes
    name: str
    address: Address
    """The address for other nodes. Port 0 for a node without a network port."""
    roles: frozenset[str]
    admission: bytes = b""
    zone: str = ""

    def sign(self, identity: Identity, incarnation: int, phase: MemberPhase) -> Member:
        """This node's own signed record at `incarnation`."""
        payload = MemberRecord(
            cluster_id=self.cluster_id,
            incarnation=incarnation,
            phase=phase,
            name=self.name.encode()[:MAX_NAME_BYTES].decode(errors="ignore"),
            host=self.address.host,
            port=self.address.port,
            roles=tuple(role for role in ("peer", "scheduler") if role in self.roles),
            protocol_min=PROTOCOL_MIN,
            protocol_max=PROTOCOL_MAX,
            zone=self.zone,
            admission=self.admission,
        )
        return _member_of(identity.sign(MEMBER_DOMAIN, encode(payload)), payload)


def worth_remembering(
    me: NodeId, members: Iterable[Member], unmet: Iterable[LastMember]
) -> tuple[LastMember, ...]:
    """Up to 32 other members for the next start: first live ones, among them first schedulers.

    Dead members and members that left come after them, since after a power loss all seem dead.
    `unmet` are members of the last run that have not answered since. In a large cluster each node
    remembers the ids that follow its own, so that all members are remembered by some node.
    """

    def rank(member: Member) -> tuple[bool, bool, bool, NodeId]:
        node = member.node_id
        return not member.is_live, "scheduler" not in member.roles, node < me, node

    others = (member for member in members if member.node_id != me and member.address.port)
    known = [
        LastMember(member.node_id, member.address, member.is_live)
        for member in nsmallest(MAX_LAST_MEMBERS, others, key=rank)
    ]
    return (*known, *unmet)[:MAX_LAST_MEMBERS]


class Verifier:
    """Checks signatures of member records and accusations for one cluster.

    Remembers the last good ones by their exact bytes. One verifier can serve many cores of a
    simulation.
    """

    def __init__(
        self, cluster_id: bytes, remembered: int = 4096, grant: Grant | None = None
    ) -> None:
        """Without `grant`, each node has the roles that it claims."""
        self.cluster_id = cluster_id
        self._grant = grant
        self._good: dict[tuple[Accusation, bytes], None] = {}
        self._members: dict[Signed, Member] = {}
        self._remembered = remembered
        self.checked = 0
        """Number of signatures that were computed."""

    def verify(self, signed: Signed, domain: bytes) -> None:
        """Checks one signature. Raises `IntegrityError`."""
        self.checked += 1
        verify_signature(signed, domain)

    def member(self, signed: Signed) -> Member:
        """The member that the record `signed` describes, alive or left.

        Raises `IntegrityError` for a wrong signature, cluster or address, `ProtocolError` if the
        payload cannot be decoded, `NotPermitted` if the node may not be a member.
        """
        member = self._members.get(signed)
        if member is None:
            member = self._read(signed)
            _remember(self._members, signed, member, self._remembered)
        return self.judged(member)

    def _read(self, signed: Signed) -> Member:
        self.verify(signed, MEMBER_DOMAIN)
        payload = decode(signed.payload, MemberRecord, MAX_PAYLOAD_BYTES)
        if payload.cluster_id != self.cluster_id:
            raise IntegrityError("a member record of another cluster")
        if not payload.port or not is_unicast(payload.host):
            raise IntegrityError("a member record without a numeric address")
        if not (payload.name + payload.zone).isprintable():
            raise IntegrityError("a member record with a name that cannot be printed")
        return _member_of(signed, payload)

    def judged(self, member: Member) -> Member:
        """`member` with the roles that it may have now. Raises `NotPermitted`."""
        if self._grant is None:
            return member
        roles = self._grant(member.node_id, member.claimed, member.admission)
        return member if roles == member.roles else replace(member, roles=roles)

    def own(self, me: Member) -> Member:
        """The same for this node, which may no longer be allowed here."""
        try:
            return self.judged(me)
        except NotPermitted:
            return replace(me, roles=frozenset())

    def accusation(self, accusation: Accusation, accuser_key: bytes) -> None:
        """Raises `IntegrityError` unless the accusation has a valid signature of `accuser_key`."""
        claim = accusation, accuser_key
        if claim not in self._good:
            payload = _accused(
                self.cluster_id, accusation.subject, accusation.incarnation, accusation.verdict
            )
            self.verify(Signed(payload, accuser_key, accusation.signature), ACCUSATION_DOMAIN)
            _remember(self._good, claim, None, self._remembered)


def _remember(known: dict[K, T], key: K, value: T, limit: int) -> None:
    if len(known) >= limit:
        del known[next(iter(known))]
    known[key] = value


def accuse(
    identity: Identity, cluster_id: bytes, subject: NodeId, incarnation: int, verdict: Verdict
) -> Accusation:
    """`identity`'s signed statement that `subject` is suspect or dead at `incarnation`."""
    signed = identity.sign(ACCUSATION_DOMAIN, _accused(cluster_id, subject, incarnation, verdict))
    return Accusation(subject, incarnation, verdict, identity.node_id, signed.signature)


def _accused(cluster_id: bytes, subject: bytes, incarnation: int, verdict: Verdict) -> bytes:
    return encode_plain([cluster_id, subject, incarnation, verdict])


def claimed_address(record: Signed) -> Address:
    """The address in a member record whose signature was not checked. Raises `ProtocolError`."""
    payload = decode(record.payload, MemberRecord, MAX_PAYLOAD_BYTES)
    return Address(payload.host, payload.port)


def _member_of(signed: Signed, payload: MemberRecord) -> Member:
    admission = decode_unverified_admission(payload.admission)
    return Member(
        node_id=signed.signer,
        public_key=signed.key,
        name=payload.name,
        address=Address(payload.host, payload.port),
        roles=frozenset(payload.roles),
        claimed=frozenset(payload.roles),
        incarnation=payload.incarnation,
        phase=payload.phase,
        protocol_min=payload.protocol_min,
        protocol_max=payload.protocol_max,
        zone=payload.zone,
        record=signed,
        admission=payload.admission,
        invite=b"" if admission is None else admission.invite,
        mark=_mark_of(signed.signer, payload.incarnation),
        state="left" if payload.phase == "left" else "alive",
    )


def _mark_of(node: NodeId, incarnation: int) -> int:
    state = hashlib.blake2b(node, digest_size=DIGEST_BYTES, person=b"gossipcache/view")
    state.update(incarnation.to_bytes(8, "big"))
    return int.from_bytes(state.digest(), "big")
