"""Decide when a trusted member starts and stops being a scheduler.

A member that joined with a `--role auto` invite is a *volunteer*. It holds a scheduler's
certificate and the signing key, but stays on *standby*, acting as a peer, while the cluster has
enough schedulers. Volunteers take turns in the order of their IDs, so they need no coordination.

A machine that ran two schedulers would take the quorum of some records with it. So a volunteer
shares a machine with another scheduler only if the cluster has too few machines to avoid that.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf

import trio

from gossipcache.auth.invites import WANTED_SCHEDULERS
from gossipcache.dht.membership.machines import count_machines, group_by_machine, is_same_machine
from gossipcache.dht.membership.member import Member
from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.membership.swim import PEER_ISOLATION_INTERVALS
from gossipcache.dht.records.server import RecordServer
from gossipcache.dht.ring import RECORD_REPLICAS
from gossipcache.model.config import ALL_ROLES, NodeConfig
from gossipcache.model.ids import NodeId
from gossipcache.node.cluster.policy_sync import PolicyService
from gossipcache.node.members import Members

ROLE_CHANGE_DELAY_S = 30.0
"""Long enough for a scheduler to restart."""
DELAY_PER_RANK_S = 5.0
"""The extra delay per rank, so that the next volunteer acts only if those before it fail to."""
POLL_INTERVAL_S = 1.0
STEP_DOWN_TIMEOUT_S = 1800.0


@dataclass
class RoleSelector:
    """Chooses whether this node acts as a scheduler."""

    config: NodeConfig
    policy: PolicyService
    membership: MembershipService
    members: Members
    record_server: RecordServer
    is_draining: Callable[[], bool]

    def choose_roles(self) -> frozenset[str]:
        """Return the roles in which this node should act now."""
        credentials, roles = self.policy.credentials, self.config.roles
        if credentials is not None and (not credentials.is_trusted or self._is_on_standby()):
            return frozenset(("peer",))
        return roles

    def _is_volunteer(self) -> bool:
        credentials = self.policy.credentials
        return bool(credentials and credentials.is_volunteer) and self.config.roles == ALL_ROLES

    def _is_on_standby(self) -> bool:
        credentials = self.policy.credentials
        return bool(credentials and credentials.is_standby) and self._is_volunteer()

    async def toggle_standby(self) -> None:
        """Wait until a volunteer should change its role, and record that in its credentials."""
        if not self._is_volunteer():
            return
        is_standby = self._is_on_standby()
        if is_standby:
            await self._wait_until_needed()
        else:
            await self._step_down_when_surplus()
        assert self.policy.credentials is not None
        credentials = self.policy.credentials._replace(is_standby=not is_standby)
        self.policy.update_credentials(credentials)

    async def _wait_until_needed(self) -> None:
        """Wait until the cluster has lacked schedulers for so long that it is this node's turn."""
        membership = self.membership

        def get_delay_s() -> float:
            if self.is_draining():
                return inf
            delay_s = ROLE_CHANGE_DELAY_S
            schedulers = list(filter(None, map(membership.get_member, membership.schedulers())))
            if membership.is_isolated:  # Only a scheduler could have told us that they are dead.
                schedulers = []
                delay_s -= PEER_ISOLATION_INTERVALS * self.config.swim.probe_interval_s
            rank = self._rank_for_promotion(schedulers)
            return inf if rank is None else delay_s + DELAY_PER_RANK_S * rank

        await _wait_for_turn(get_delay_s)

    def _rank_for_promotion(self, schedulers: Sequence[Member]) -> int | None:
        """Return how many turns this volunteer waits, or None if it is not needed."""
        me, machine_count = self.membership.me, count_machines(schedulers)
        is_colocated = any(is_same_machine(me, scheduler) for scheduler in schedulers)
        if is_colocated:
            missing_count = RECORD_REPLICAS - len(schedulers)
        else:
            missing_count = WANTED_SCHEDULERS - machine_count
        if missing_count <= 0:
            return None
        members = self.membership.members()
        trusted = [member for member in members if self.members.is_trusted(member.node_id)]
        earlier = [
            member
            for member in trusted
            if member.is_live and not member.is_scheduler and member.node_id < me.node_id
        ]
        if is_colocated:
            # Offline machines count, because their places on the ring are kept for them.
            if count_machines(trusted) >= RECORD_REPLICAS:
                return None
            return max(0, len(earlier) + 1 - missing_count)
        earlier_machine_count = count_machines([*schedulers, *earlier]) - machine_count
        earlier_neighbor_count = sum(is_same_machine(me, member) for member in earlier)
        return max(0, earlier_machine_count + 1 - missing_count) + earlier_neighbor_count

    async def _step_down_when_surplus(self) -> None:
        """Wait until the cluster has too many schedulers, and then hand off this node's records."""
        membership = self.membership
        me, active = self.members.node_id, membership.ring().members

        def get_delay_s() -> float:
            nonlocal active
            previous, active = active, membership.ring().members
            if self.is_draining() or not self.record_server.is_stable:
                return inf
            schedulers = list(filter(None, map(membership.get_member, active)))
            colocated = _list_colocated_surplus(schedulers)
            if me in colocated:
                rank = sum(node > me for node in colocated)
                # Once another has stepped down, this node may be the last one on its machine.
                may_be_needed = True
            elif count_machines(schedulers) > WANTED_SCHEDULERS:
                rank = sum(node > me for node in active)
                # The last five wait until the others have stepped down, or too few would remain.
                may_be_needed = len(active) - rank <= WANTED_SCHEDULERS
            else:
                return inf
            if may_be_needed and active != previous:
                return inf
            return ROLE_CHANGE_DELAY_S + DELAY_PER_RANK_S * rank

        while True:
            await _wait_for_turn(get_delay_s)
            membership.mark_inactive()  # The others no longer count us, so they stay.
            with trio.move_on_after(STEP_DOWN_TIMEOUT_S):
                await self.record_server.leave_ring()
                return
            membership.mark_active()


def _list_colocated_surplus(schedulers: Sequence[Member]) -> list[NodeId]:
    """Return the schedulers that share a machine with another, unless the ring needs them all."""
    if len(schedulers) <= RECORD_REPLICAS:
        return []
    shared = [machine for machine in group_by_machine(schedulers) if len(machine) > 1]
    return [member.node_id for machine in shared for member in machine]


async def _wait_for_turn(get_delay_s: Callable[[], float]) -> None:
    """Wait for the delay that `get_delay_s` returns. An infinite delay restarts the timer."""
    since = trio.current_time()
    while True:
        delay_s = get_delay_s()
        if trio.current_time() >= since + delay_s:
            return
        if delay_s == inf:
            since = trio.current_time()
        await trio.sleep(POLL_INTERVAL_S)
