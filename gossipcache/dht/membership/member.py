"""Cluster members, and the signing and verification of their records and accusations."""

import hashlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import lru_cache
from heapq import nsmallest

from gossipcache.errors import IntegrityError, NotPermitted
from gossipcache.model.ids import Address, NodeId, is_connectable_host
from gossipcache.model.setting_types import MAX_NAME_BYTES
from gossipcache.model.version import __version__
from gossipcache.protocol.codec import (
    MAX_PROTOCOL_VERSION,
    MIN_PROTOCOL_VERSION,
    decode,
    encode,
    encode_builtins,
)
from gossipcache.protocol.messages.membership import (
    ACCUSATION_DOMAIN,
    MEMBER_DOMAIN,
    Accusation,
    DiskFault,
    MemberPhase,
    MemberRecord,
    MemberState,
    Verdict,
)
from gossipcache.protocol.policy import decode_unverified_admission
from gossipcache.protocol.signing import Identity, Signed
from gossipcache.protocol.signing import verify as verify_signature

DIGEST_BYTES = 16
RoleAuthorizer = Callable[[NodeId, frozenset[str], bytes], frozenset[str]]
"""Maps a node ID, its claimed roles and its admission to the roles that it is granted.

Raises `NotPermitted` if the node is not allowed in the cluster.
"""

INCARNATION_COUNTER_BITS = 32
INCARNATION_EPOCH_S = 1_704_067_200
"""Boot epochs count seconds from 2024-01-01, so that 31 bits last until 2092."""
MAX_INCARNATION = 2**63 - 1
MAX_SAVED_MEMBERS = 32
MAX_MEMBER_RECORD_BYTES = 544
"""The payload limit for a member record. Two fit in one datagram, unless they near this limit."""


def compute_boot_incarnation(wall_time: float) -> int:
    """Return the initial incarnation of a node started at Unix time `wall_time`.

    The low bits hold the fraction of a second, so even a quick restart yields a higher number.
    """
    since_origin_s = min(max(wall_time - INCARNATION_EPOCH_S, 1.0), float(2**31 - 2))
    return int(since_origin_s * (1 << INCARNATION_COUNTER_BITS))


def next_boot_incarnation(incarnation: int) -> int:
    """Return the first incarnation of the boot epoch that follows `incarnation`."""
    return ((incarnation >> INCARNATION_COUNTER_BITS) + 1) << INCARNATION_COUNTER_BITS


@dataclass(frozen=True, slots=True)
class Member:
    """A cluster node: the contents of its signed record, plus our view of its state."""

    node_id: NodeId
    public_key: bytes
    name: str
    addresses: tuple[Address, ...]
    roles: frozenset[str]
    """The subset of `claimed_roles` that the node is authorized for."""
    incarnation: int
    phase: MemberPhase
    protocol_min: int
    protocol_max: int
    zone: str
    """The node's network zone, within which traffic is cheap. Empty if unset."""
    release: str
    build: str
    record: Signed
    claimed_roles: frozenset[str]
    admission: bytes
    """Signed proof that a scheduler admitted the node. Empty in a loopback cluster."""
    invite: bytes
    """The ID of the invite that the node joined with. Empty in a loopback cluster."""
    digest_term: int
    """A 128-bit hash of the ID and incarnation. The table digest is the sum of these."""
    state: MemberState = "alive"
    disk_fault: DiskFault = ""
    """Why a live scheduler cannot write its journal. Empty if it can, or if it is not live."""

    @property
    def address(self) -> Address:
        """The member's primary address."""
        return self.addresses[0]

    @property
    def is_scheduler(self) -> bool:
        """Whether the member has the scheduler role, and so gossips and stores records."""
        return "scheduler" in self.roles

    @property
    def is_live(self) -> bool:
        """Whether the member is alive or suspect."""
        return self.state in ("alive", "suspect")

    @property
    def is_available(self) -> bool:
        """Whether the member is live and can store data. Otherwise it counts as offline."""
        return self.is_live and not self.disk_fault

    @property
    def is_dead(self) -> bool:
        """Whether the member was declared dead, as opposed to leaving gracefully."""
        return self.state == "dead"

    @property
    def is_on_ring(self) -> bool:
        """Whether the member is a live, active scheduler."""
        return self.is_live and self.phase == "active" and "scheduler" in self.roles

    @property
    def process_id(self) -> int:
        """A number that increases when the member restarts."""
        return self.incarnation >> INCARNATION_COUNTER_BITS

    def with_state(self, state: MemberState) -> Member:
        """Return a copy with `state` replaced."""
        disk_fault = self.disk_fault if state == "suspect" else ""
        return replace(self, state=state, disk_fault=disk_fault)

    def to_saved(self) -> SavedMember:
        return SavedMember(self.node_id, self.addresses, self.state, self.name)


@dataclass(frozen=True, slots=True)
class SavedMember:
    """A member as persisted in the snapshot, for rejoining after a restart."""

    node_id: NodeId
    addresses: tuple[Address, ...]
    state: MemberState
    name: str = ""

    @property
    def was_alive(self) -> bool:
        """Whether the member was live when saved. After a restart, we wait only for those."""
        return self.state in ("alive", "suspect")


@dataclass(frozen=True, slots=True)
class SavedMembers:
    """The contents of the snapshot."""

    listed: tuple[SavedMember, ...] = ()
    """A sample of the member list, which a node contacts when it starts."""
    last_seen: tuple[SavedMember, ...] = ()
    """Trusted members, most recently seen first. They are redialed, but not waited for."""


@dataclass(frozen=True, slots=True)
class MemberProfile:
    """The fields of this node's member record, other than its incarnation and phase."""

    cluster_id: bytes
    name: str
    address: Address
    """The primary address. The port is 0 if the node does not listen on the network."""
    roles: frozenset[str]
    admission: bytes = b""
    zone: str = ""
    alternate_hosts: tuple[str, ...] = ()
    """The other hosts at which the node listens on the same port."""
    disk_fault: DiskFault = ""
    build: str = ""

    def sign_record(self, identity: Identity, incarnation: int, phase: MemberPhase) -> Member:
        """Sign a record for this node and return the resulting member."""
        payload = MemberRecord(
            cluster_id=self.cluster_id,
            incarnation=incarnation,
            phase=phase,
            name=self.name.encode()[:MAX_NAME_BYTES].decode(errors="ignore"),
            hosts=(self.address.host, *self.alternate_hosts),
            port=self.address.port,
            roles=tuple(role for role in ("peer", "scheduler") if role in self.roles),
            protocol_min=MIN_PROTOCOL_VERSION,
            protocol_max=MAX_PROTOCOL_VERSION,
            zone=self.zone,
            admission=self.admission,
            disk_fault="" if phase == "left" else self.disk_fault,
            release=__version__,
            build=bytes.fromhex(self.build),
        )
        return _build_member(identity.sign(MEMBER_DOMAIN, encode(payload)), payload)


def select_members_to_save(
    me: NodeId, members: Iterable[Member], unseen_saved_members: Iterable[SavedMember]
) -> tuple[SavedMember, ...]:
    """Choose up to `MAX_SAVED_MEMBERS` members for the snapshot.

    Live members come first, schedulers before peers. Dead and departed members are kept too,
    because during a power failure everyone appears dead. `unseen_saved_members` fill any remaining
    slots. Ties go to the IDs that follow our own, so that in a large cluster every member is saved
    by some node.
    """

    def rank(member: Member) -> tuple[bool, bool, bool, NodeId]:
        node = member.node_id
        return not member.is_live, "scheduler" not in member.roles, node < me, node

    others = (member for member in members if member.node_id != me and member.address.port)
    known = [member.to_saved() for member in nsmallest(MAX_SAVED_MEMBERS, others, key=rank)]
    return (*known, *unseen_saved_members)[:MAX_SAVED_MEMBERS]


class GossipVerifier:
    """A caching verifier for the member records and accusations of one cluster.

    Results are cached by exact content, so simulated nodes can share one instance. Without
    `authorize_roles`, every node is granted the roles that it claims.
    """

    def __init__(
        self,
        cluster_id: bytes,
        cache_size: int = 4096,
        authorize_roles: RoleAuthorizer | None = None,
    ) -> None:
        self.cluster_id = cluster_id
        self._authorize_roles = authorize_roles
        self.verify_record = lru_cache(cache_size)(self._verify_record)
        self.verify_accusation = lru_cache(cache_size)(self._verify_accusation)
        self.verify_count = 0
        """The number of signature verifications performed, excluding cache hits."""

    def verify(self, signed: Signed, domain: bytes) -> None:
        """Verify one signature, raising `IntegrityError` if it is invalid."""
        self.verify_count += 1
        verify_signature(signed, domain)

    def _verify_record(self, signed: Signed) -> Member:
        """Verify a member record and return the member, in state "alive" or "left".

        Call `authorize` next, which reduces its roles to those that it was granted.

        Raises:
            IntegrityError: The signature, cluster ID, address or name is invalid.
            ProtocolError: The payload cannot be decoded.
        """
        self.verify(signed, MEMBER_DOMAIN)
        payload = decode(signed.payload, MemberRecord, MAX_MEMBER_RECORD_BYTES)
        if payload.cluster_id != self.cluster_id:
            raise IntegrityError("member record belongs to another cluster")
        if not payload.port or not all(map(is_connectable_host, payload.hosts)):
            raise IntegrityError("invalid member record: expected a unicast address and a port")
        if not (payload.name + payload.zone + payload.release).isprintable():
            raise IntegrityError("invalid member record: name, zone or release is not printable")
        return _build_member(signed, payload)

    def authorize(self, member: Member) -> Member:
        """Return `member` with its currently granted roles, or raise `NotPermitted`."""
        if self._authorize_roles is None:
            return member
        roles = self._authorize_roles(member.node_id, member.claimed_roles, member.admission)
        return member if roles == member.roles else replace(member, roles=roles)

    def authorize_self(self, me: Member) -> Member:
        """Return this node with its granted roles, which are empty if it has been revoked."""
        try:
            return self.authorize(me)
        except NotPermitted:
            return replace(me, roles=frozenset())

    def _verify_accusation(self, accusation: Accusation, accuser_key: bytes) -> None:
        """Raise `IntegrityError` unless `accusation` was signed with `accuser_key`."""
        payload = _encode_accusation(
            self.cluster_id, accusation.subject, accusation.incarnation, accusation.verdict
        )
        self.verify(Signed(payload, accuser_key, accusation.signature), ACCUSATION_DOMAIN)


def sign_accusation(
    identity: Identity, cluster_id: bytes, subject: NodeId, incarnation: int, verdict: Verdict
) -> Accusation:
    """Sign a statement that `subject` is suspect or dead at `incarnation`."""
    signed = identity.sign(
        ACCUSATION_DOMAIN, _encode_accusation(cluster_id, subject, incarnation, verdict)
    )
    return Accusation(subject, incarnation, verdict, identity.node_id, signed.signature)


def _encode_accusation(
    cluster_id: bytes, subject: bytes, incarnation: int, verdict: Verdict
) -> bytes:
    return encode_builtins([cluster_id, subject, incarnation, verdict])


def parse_unverified_address(record: Signed) -> Address:
    """Return the primary address in a member record without verifying its signature."""
    payload = decode(record.payload, MemberRecord, MAX_MEMBER_RECORD_BYTES)
    return Address(payload.hosts[0], payload.port)


def _build_member(signed: Signed, payload: MemberRecord) -> Member:
    admission = decode_unverified_admission(payload.admission)
    return Member(
        node_id=signed.signer,
        public_key=signed.key,
        name=payload.name,
        addresses=tuple(Address(host, payload.port) for host in payload.hosts),
        roles=frozenset(payload.roles),
        claimed_roles=frozenset(payload.roles),
        incarnation=payload.incarnation,
        phase=payload.phase,
        protocol_min=payload.protocol_min,
        protocol_max=payload.protocol_max,
        zone=payload.zone,
        release=payload.release,
        build=payload.build.hex(),
        record=signed,
        admission=payload.admission,
        invite=b"" if admission is None else admission.invite,
        digest_term=_hash_incarnation(signed.signer, payload.incarnation),
        state="left" if payload.phase == "left" else "alive",
        disk_fault=payload.disk_fault,
    )


def _hash_incarnation(node: NodeId, incarnation: int) -> int:
    hasher = hashlib.blake2b(node, digest_size=DIGEST_BYTES, person=b"gossipcache/view")
    hasher.update(incarnation.to_bytes(8, "big"))
    return int.from_bytes(hasher.digest(), "big")
