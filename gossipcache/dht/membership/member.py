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
RoleAuthorizer = Callable[[NodeId, frozenset[str], bytes], frozenset[str]]
"""Returns the roles that a node may have, from the roles it claims and its admission. Raises
`NotPermitted` if it may not be here."""

COUNTER_BITS = 32
EPOCH_ORIGIN_S = 1_704_067_200
"""Boot epochs count seconds from 2024-01-01, so that 31 bits last until 2092."""
MAX_INCARNATION = 2**63 - 1
MAX_NAME_BYTES = 64
MAX_SAVED_MEMBERS = 32
MAX_PAYLOAD_BYTES = 384
"""Most bytes of a member record's payload, so that two records always fit into a datagram."""


def boot_incarnation(wall_time: float) -> int:
    """The first incarnation of a node that starts at `wall_time` (seconds since 1970). It is finer
    than a second, so that a quick restart gets a higher one."""
    since_origin_s = min(max(wall_time - EPOCH_ORIGIN_S, 1.0), float(2**31 - 2))
    return int(since_origin_s * (1 << COUNTER_BITS))


def next_boot_incarnation(incarnation: int) -> int:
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
    claimed_roles: frozenset[str]
    """The roles that it claims."""
    admission: bytes
    """Proves that the schedulers have admitted the node. Empty on loopback."""
    invite: bytes
    """The invite by which the node came. Empty on loopback."""
    digest_term: int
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
    def is_on_ring(self) -> bool:
        """Whether it is on the ring: a live and active scheduler."""
        return self.is_live and self.phase == "active" and "scheduler" in self.roles

    def with_state(self, state: MemberState) -> Member:
        """The same member in another state."""
        return replace(self, state=state)


@dataclass(frozen=True, slots=True)
class SavedMember:
    """Another node of the cluster, as it was last known."""

    node_id: NodeId
    address: Address
    was_alive: bool
    """Whether it was alive then. If so, a restarted node waits for it."""


@dataclass(frozen=True, slots=True)
class MemberProfile:
    """What a node says about itself and does not change while it runs."""

    cluster_id: bytes
    name: str
    address: Address
    """The address for other nodes. Port 0 for a node without a network port."""
    roles: frozenset[str]
    admission: bytes = b""
    zone: str = ""

    def sign_record(self, identity: Identity, incarnation: int, phase: MemberPhase) -> Member:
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
        return _build_member(identity.sign(MEMBER_DOMAIN, encode(payload)), payload)


def select_members_to_save(
    me: NodeId, members: Iterable[Member], missing_members: Iterable[SavedMember]
) -> tuple[SavedMember, ...]:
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
        SavedMember(member.node_id, member.address, member.is_live)
        for member in nsmallest(MAX_SAVED_MEMBERS, others, key=rank)
    ]
    return (*known, *missing_members)[:MAX_SAVED_MEMBERS]


class GossipVerifier:
    """Checks signatures of member records and accusations for one cluster.

    Remembers the last good ones by their exact bytes. One verifier can serve many cores of a
    simulation.
    """

    def __init__(
        self,
        cluster_id: bytes,
        cache_size: int = 4096,
        authorize_roles: RoleAuthorizer | None = None,
    ) -> None:
        """Without `grant`, each node has the roles that it claims."""
        self.cluster_id = cluster_id
        self._authorize_roles = authorize_roles
        self._verified_accusations: dict[tuple[Accusation, bytes], None] = {}
        self._verified_members: dict[Signed, Member] = {}
        self._cache_size = cache_size
        self.verify_count = 0
        """Number of signatures that were computed."""

    def verify(self, signed: Signed, domain: bytes) -> None:
        """Checks one signature. Raises `IntegrityError`."""
        self.verify_count += 1
        verify_signature(signed, domain)

    def verify_record(self, signed: Signed) -> Member:
        """The member that the record `signed` describes, alive or left.

        Raises `IntegrityError` for a wrong signature, cluster or address, `ProtocolError` if the
        payload cannot be decoded, `NotPermitted` if the node may not be a member.
        """
        member = self._verified_members.get(signed)
        if member is None:
            member = self._parse_record(signed)
            _put_bounded(self._verified_members, signed, member, self._cache_size)
        return self.authorize(member)

    def _parse_record(self, signed: Signed) -> Member:
        self.verify(signed, MEMBER_DOMAIN)
        payload = decode(signed.payload, MemberRecord, MAX_PAYLOAD_BYTES)
        if payload.cluster_id != self.cluster_id:
            raise IntegrityError("a member record of another cluster")
        if not payload.port or not is_unicast(payload.host):
            raise IntegrityError("a member record without a numeric address")
        if not (payload.name + payload.zone).isprintable():
            raise IntegrityError("a member record with a name that cannot be printed")
        return _build_member(signed, payload)

    def authorize(self, member: Member) -> Member:
        """`member` with the roles that it may have now. Raises `NotPermitted`."""
        if self._authorize_roles is None:
            return member
        roles = self._authorize_roles(member.node_id, member.claimed_roles, member.admission)
        return member if roles == member.roles else replace(member, roles=roles)

    def authorize_self(self, me: Member) -> Member:
        """The same for this node, which may no longer be allowed here."""
        try:
            return self.authorize(me)
        except NotPermitted:
            return replace(me, roles=frozenset())

    def verify_accusation(self, accusation: Accusation, accuser_key: bytes) -> None:
        """Raises `IntegrityError` unless the accusation has a valid signature of `accuser_key`."""
        cache_key = accusation, accuser_key
        if cache_key not in self._verified_accusations:
            payload = _encode_accusation(
                self.cluster_id, accusation.subject, accusation.incarnation, accusation.verdict
            )
            self.verify(Signed(payload, accuser_key, accusation.signature), ACCUSATION_DOMAIN)
            _put_bounded(self._verified_accusations, cache_key, None, self._cache_size)


def _put_bounded(cache: dict[K, T], key: K, value: T, limit: int) -> None:
    if len(cache) >= limit:
        del cache[next(iter(cache))]
    cache[key] = value


def sign_accusation(
    identity: Identity, cluster_id: bytes, subject: NodeId, incarnation: int, verdict: Verdict
) -> Accusation:
    """`identity`'s signed statement that `subject` is suspect or dead at `incarnation`."""
    signed = identity.sign(
        ACCUSATION_DOMAIN, _encode_accusation(cluster_id, subject, incarnation, verdict)
    )
    return Accusation(subject, incarnation, verdict, identity.node_id, signed.signature)


def _encode_accusation(
    cluster_id: bytes, subject: bytes, incarnation: int, verdict: Verdict
) -> bytes:
    return encode_plain([cluster_id, subject, incarnation, verdict])


def parse_unverified_address(record: Signed) -> Address:
    """The address in a member record whose signature was not checked. Raises `ProtocolError`."""
    payload = decode(record.payload, MemberRecord, MAX_PAYLOAD_BYTES)
    return Address(payload.host, payload.port)


def _build_member(signed: Signed, payload: MemberRecord) -> Member:
    admission = decode_unverified_admission(payload.admission)
    return Member(
        node_id=signed.signer,
        public_key=signed.key,
        name=payload.name,
        address=Address(payload.host, payload.port),
        roles=frozenset(payload.roles),
        claimed_roles=frozenset(payload.roles),
        incarnation=payload.incarnation,
        phase=payload.phase,
        protocol_min=payload.protocol_min,
        protocol_max=payload.protocol_max,
        zone=payload.zone,
        record=signed,
        admission=payload.admission,
        invite=b"" if admission is None else admission.invite,
        digest_term=_compute_digest_term(signed.signer, payload.incarnation),
        state="left" if payload.phase == "left" else "alive",
    )


def _compute_digest_term(node: NodeId, incarnation: int) -> int:
    hasher = hashlib.blake2b(node, digest_size=DIGEST_BYTES, person=b"gossipcache/view")
    hasher.update(incarnation.to_bytes(8, "big"))
    return int.from_bytes(hasher.digest(), "big")
