"""The member state machine: how records and accusations change the member table.

A record is accepted if the member signed it and its incarnation is higher than the one we know. An
accusation is accepted if a known scheduler signed it against the current incarnation. A node
refutes claims about itself by publishing a record with a higher incarnation.
"""

import random
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import InitVar, dataclass, replace
from math import inf
from typing import Any

from gossipcache.dht.membership.broadcast import GOSSIP_PERIOD_INTERVALS, BroadcastQueue
from gossipcache.dht.membership.effects import (
    MemberChanged,
    MemberReaped,
    StartJoin,
    StartPushPull,
    SwimEffect,
)
from gossipcache.dht.membership.member import (
    MAX_INCARNATION,
    GossipVerifier,
    Member,
    MemberProfile,
    next_boot_incarnation,
    sign_accusation,
)
from gossipcache.dht.membership.prober import LocalHealth
from gossipcache.dht.membership.suspicion import Suspicion
from gossipcache.dht.membership.table import MemberTable
from gossipcache.dht.membership.timers import TimerHeap
from gossipcache.errors import NotPermitted
from gossipcache.model.config import SwimConfig
from gossipcache.model.ids import NodeId, derive_node_id
from gossipcache.protocol.messages.membership import Accusation, MemberPhase, Verdict
from gossipcache.protocol.signing import Identity, Signed
from gossipcache.system.metrics import Metrics

MAX_MEMBERS = 20_000
_DUPLICATE_KEY_CHECK_INTERVAL_S = 10.0
_MAX_REFUTATIONS_PER_REPLY = 2
_MAX_MEMBER_FRACTION_PER_INVITE = 0.75
"""The largest fraction of members that may share one invite, since an invite is reusable."""
_PARTITION_HEAL_FANOUT = 12
"""The expected number of members that sync with a dead member after it recovers."""


@dataclass
class MembershipState:
    """The member table and the rules for updating it.

    Owns the timers `("suspicion", node)`, `("forget", node)`, "heal" and "refute".
    """

    config: SwimConfig
    identity: Identity
    profile: MemberProfile
    verifier: GossipVerifier
    timers: TimerHeap
    health: LocalHealth
    metrics: Metrics
    rng: random.Random
    emit: Callable[[SwimEffect], None]
    incarnation: InitVar[int]

    def __post_init__(self, incarnation: int) -> None:
        self._suspicions: dict[NodeId, Suspicion] = {}
        self._members_per_invite: Counter[bytes] = Counter()
        self._next_key_check_at = -inf
        self._next_refutation_at = -inf
        self._max_foreign_incarnation = 0
        """The highest incarnation seen in a record that another process signed with our key."""
        self._last_accused_incarnation = 0
        """Ensures that local health is penalized once per incarnation, not once per accuser."""
        self.on_remote_suspicion: Callable[[Member, float], None] = lambda _member, _now: None
        """Called when another node's accusation starts a suspicion, so that we can confirm it."""
        self.on_final_probe: Callable[[Member, float], None] = lambda _member, _now: None
        """Called to probe a suspect one last time before it is declared dead."""
        self.table = MemberTable(
            self.verifier.authorize_self(
                self.profile.sign_record(self.identity, incarnation, "joining")
            ),
            self.rng,
        )
        self.queue = BroadcastQueue()
        self.queue.add_record(self.me.node_id, self.me.record)

    @property
    def me(self) -> Member:
        """This node's own member entry."""
        return self.table.me

    def get_accusations(self, node: NodeId) -> tuple[Accusation, ...]:
        """Return the accusations against the current incarnation of `node`."""
        suspicion = self._suspicions.get(node)
        return () if suspicion is None else suspicion.accusations

    def apply_record(self, record: Signed, now: float, *, rebroadcast: bool = True) -> None:
        """Accept a member record if it is newer than ours, and gossip it if `rebroadcast`.

        Raises:
            IntegrityError: The record fails verification.
            ProtocolError: The record cannot be decoded.
        """
        node = derive_node_id(record.key)
        current = self.table.get(node)
        if current is not None and current.record == record:
            return
        member = self.verifier.verify_record(record)
        if node == self.me.node_id:
            self._probe_for_duplicate_key(member, now)
            if member.incarnation >= self.me.incarnation:
                self._max_foreign_incarnation = max(
                    self._max_foreign_incarnation, member.incarnation
                )
                self._schedule_refutation(now)
            return
        # Check this first, or replaying an old record would restore the permissions that it had.
        if current is not None and member.incarnation <= current.incarnation:
            return
        try:
            member = self.verifier.authorize(member)
        except NotPermitted:
            self.metrics.members_unauthorized.inc()
            return
        if current is None:
            self._add_member(member, now, rebroadcast)
        else:
            self._update_member(current, member, now, rebroadcast)

    def _probe_for_duplicate_key(self, member: Member, now: float) -> None:
        """Connect to the address in a record that another process signed with our key.

        If a node responds, the key was copied. Otherwise the record is from an earlier run.
        """
        is_later = member.incarnation >= self.me.incarnation
        if is_later and member.address != self.me.address and now >= self._next_key_check_at:
            self._next_key_check_at = now + _DUPLICATE_KEY_CHECK_INTERVAL_S
            self.emit(StartJoin(member.address))

    def apply_accusation(self, accusation: Accusation, now: float) -> None:
        """Count an accusation against another member, or refute one against this node.

        Raises:
            IntegrityError: The signature is invalid.
        """
        subject, accuser = accusation.subject, accusation.accuser
        current = self.table.get(subject)
        if (
            current is None
            or current.incarnation != accusation.incarnation
            or current.state == "left"
        ):
            return
        # Most accusations are duplicates, so filter them before verifying the signature.
        suspicion = self._suspicions.get(subject)
        if suspicion is not None and not suspicion.needs_accusation(accusation):
            return
        accuser_member = self.table.get(accuser)
        if accuser_member is None or accuser in (subject, self.me.node_id):
            return
        if not accuser_member.is_scheduler:
            return  # Peer identities are cheap, so their accusations would allow a Sybil attack.
        self.verifier.verify_accusation(accusation, accuser_member.public_key)
        if current is self.me:
            if self._last_accused_incarnation != current.incarnation:
                self._last_accused_incarnation = current.incarnation
                self.health.record_failure()
            self._schedule_refutation(now)
        else:
            self._add_accusation(current, accusation, now)

    def _schedule_refutation(self, now: float) -> None:
        # Rate limited, so that two processes sharing a key cannot flood the cluster.
        if now >= self._next_refutation_at:
            self.refute(now)
        else:
            self.timers.set("refute", self._next_refutation_at)

    def refute(self, now: float) -> None:
        """Publish a record whose incarnation supersedes every claim about this node."""
        me = self.me
        if me.phase == "left":
            return
        incarnation = me.incarnation + 1
        if self._max_foreign_incarnation >= me.incarnation:
            incarnation = next_boot_incarnation(self._max_foreign_incarnation)
        if incarnation > MAX_INCARNATION:
            return
        self._next_refutation_at = now + GOSSIP_PERIOD_INTERVALS * self.config.probe_interval_s
        self.metrics.gossip_refutations.inc()
        self._publish_own_record(incarnation, me.phase)

    def find_refuting_records(self, accusations: Iterable[Accusation]) -> tuple[Signed, ...]:
        """Return a few records that refute stale `accusations`, to send back to their source."""
        records: dict[NodeId, Signed] = {}
        for accusation in accusations:
            current = self.table.get(accusation.subject)
            if (
                current is not None
                and current.is_live
                and current.incarnation > accusation.incarnation
            ):
                records[current.node_id] = current.record
        return tuple(records.values())[:_MAX_REFUTATIONS_PER_REPLY]

    def mark_suspect(self, node: NodeId, now: float, *, refused: bool = False) -> None:
        """Mark `node` as suspect because our probe failed.

        Pass `refused=True` if the evidence is a refused connection rather than a failed probe.
        """
        current = self.table.get(node)
        if current is None or not current.is_live or node == self.me.node_id:
            return
        suspicion = self._suspicions.get(node)
        accusation = self._sign_accusation(current, "suspect")
        if suspicion is None or (
            self.me.node_id not in suspicion and (refused or suspicion.needs_accusation(accusation))
        ):
            self._add_accusation(current, accusation, now)
        if refused:
            self._suspicions[node].record_connection_refused(now)
            self._set_suspicion_timer(node, self._suspicions[node])

    def extend_suspicion(self, node: NodeId, now: float) -> None:
        """Restart the suspicion timeout of a node that has responded to us.

        The suspicion itself remains, because only the node's refutation can clear it.
        """
        suspicion = self._suspicions.get(node)
        if suspicion is not None and ("suspicion", node) in self.timers:
            suspicion.restart_timeout(now)
            self._set_suspicion_timer(node, suspicion)

    def on_suspicion_timeout(self, node: NodeId, now: float) -> None:
        """Send a final probe to a suspect, or declare it dead if that probe was already sent."""
        current, suspicion = self.table.get(node), self._suspicions.get(node)
        if current is None or suspicion is None:
            return
        if suspicion.is_final_probe_sent:
            self.mark_dead(node, now)
            return
        suspicion.record_final_probe(now)
        self._set_suspicion_timer(node, suspicion)
        self.on_final_probe(current, now)

    def mark_dead(self, node: NodeId, now: float) -> None:
        """Declare a suspect dead, after its timeout or once a quorum has accused it."""
        current, suspicion = self.table.get(node), self._suspicions.get(node)
        if current is None or suspicion is None or not current.is_live:
            return
        accusation = self._sign_accusation(current, "dead")
        if suspicion.needs_accusation(accusation):
            suspicion.add(accusation)
            self.queue.add_accusation(accusation)
        if suspicion.has_death_quorum(self.me.node_id):
            self.queue.discard_suspicions(node)
        self.timers.cancel(("suspicion", node))
        self._store_member(current.with_state("dead"))
        self.timers.set(("forget", node), now + self.config.dead_member_ttl_s)

    def reap_member(self, node: NodeId) -> None:
        """Remove a dead or departed member from the table."""
        self._suspicions.pop(node, None)
        current = self.table.get(node)
        assert current is not None
        self._members_per_invite[current.invite] -= 1
        self.table.remove(node)
        self.emit(MemberReaped(node))

    def reauthorize_members(self) -> None:
        """Recheck every member's roles after a policy change, and remove revoked nodes."""
        for current in list(self.table):
            try:
                if current.node_id == self.me.node_id:
                    authorized = self.verifier.authorize_self(current)
                else:
                    authorized = self.verifier.authorize(current)
            except NotPermitted:
                self._remove_revoked(current)
                continue
            if authorized.roles != current.roles:
                self._store_member(authorized)

    def _remove_revoked(self, current: Member) -> None:
        node = current.node_id
        self.timers.cancel(("suspicion", node))
        self.timers.cancel(("forget", node))
        self.queue.discard(node)
        if current.is_live:
            self._store_member(current.with_state("left"))
        self.reap_member(node)

    def update_profile(self, phase: MemberPhase, **changes: Any) -> None:
        """Publish a new record in `phase`, with other values for fields of `MemberProfile`."""
        self.profile = replace(self.profile, **changes)
        self.set_phase(phase)

    def set_phase(self, phase: MemberPhase) -> None:
        """Publish a new record with the given phase and the next incarnation.

        The phase "left" is final. Other tasks still run while a leave spreads, and a later record
        would make our exit look like a crash.
        """
        if self.me.phase == "left":
            return
        self._publish_own_record(self.me.incarnation + 1, phase)

    def _add_member(self, member: Member, now: float, rebroadcast: bool) -> None:
        if member.state == "left":
            return
        max_members = MAX_MEMBERS
        is_invite_full = (
            member.invite
            and self._members_per_invite[member.invite]
            >= _MAX_MEMBER_FRACTION_PER_INVITE * max_members
        )
        if is_invite_full or len(self.table) >= max_members:
            self.metrics.members_over_limit.inc()
            return
        self._store_member(member)
        self.table.add_probe_target(member.node_id)
        if rebroadcast:
            self.queue.add_record(member.node_id, member.record)

    def _update_member(
        self, current: Member, member: Member, now: float, rebroadcast: bool
    ) -> None:
        node = member.node_id
        self._suspicions.pop(node, None)
        self.timers.cancel(("suspicion", node))
        self._store_member(member)
        if rebroadcast:
            self.queue.add_record(node, member.record)
        else:
            self.queue.discard(node)
        if not member.is_live:
            self.timers.set(("forget", node), now + self.config.dead_member_ttl_s)
            return
        self.timers.cancel(("forget", node))
        if not current.is_live:
            self.table.add_probe_target(node)
            self._sync_with_revived_member(current, now)

    def _sync_with_revived_member(self, current: Member, now: float) -> None:
        """Occasionally sync with a member that was declared dead, in case a partition has healed.

        The probability grows with the number of dead members. After a single failure a few syncs
        suffice, because gossip spreads the new record.
        """
        if current.state != "dead" or "heal" in self.timers or not self.me.is_scheduler:
            return
        probability = _PARTITION_HEAL_FANOUT * (1 + self.table.dead_count) / self.table.live_count
        if probability >= 1 or self.rng.random() < probability:
            self.timers.set("heal", now + self.config.probe_interval_s)
            self.emit(StartPushPull(current.node_id))

    def _add_accusation(self, current: Member, accusation: Accusation, now: float) -> None:
        node = current.node_id
        suspicion = self._suspicions.get(node)
        is_new = suspicion is None
        if suspicion is None:
            suspicion = Suspicion(self.config, self.table.live_count, now)
            self._suspicions[node] = suspicion
        suspicion.add(accusation)
        self.queue.add_accusation(accusation)
        if not current.is_live:
            return
        if current.state == "alive":
            self._store_member(current.with_state("suspect"))
        if suspicion.has_death_quorum(self.me.node_id):
            self.mark_dead(node, now)
            return
        self._set_suspicion_timer(node, suspicion)
        if is_new and accusation.accuser != self.me.node_id:
            self.on_remote_suspicion(current.with_state("suspect"), now)

    def _set_suspicion_timer(self, node: NodeId, suspicion: Suspicion) -> None:
        self.timers.set(("suspicion", node), suspicion.next_timeout(self.me.node_id))

    def _sign_accusation(self, current: Member, verdict: Verdict) -> Accusation:
        return sign_accusation(
            self.identity, self.profile.cluster_id, current.node_id, current.incarnation, verdict
        )

    def _publish_own_record(self, incarnation: int, phase: MemberPhase) -> None:
        self._store_member(
            self.verifier.authorize_self(
                self.profile.sign_record(self.identity, incarnation, phase)
            )
        )
        self.queue.add_record(self.me.node_id, self.me.record)

    def _store_member(self, member: Member) -> None:
        current = self.table.get(member.node_id)
        if current is not None:
            self._members_per_invite[current.invite] -= 1
        self._members_per_invite[member.invite] += 1
        self.table.put(member)
        self.emit(MemberChanged(member))
