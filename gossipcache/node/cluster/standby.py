"""Decide when a trusted member starts and stops being a scheduler.

A member that joined with a `--role auto` invite is a *volunteer*. It holds a scheduler's
certificate and the signing key, but stays on *standby*, acting as a peer, while the cluster has
enough schedulers. Volunteers take turns in the order of their IDs, so they need no coordination.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import trio

from gossipcache.auth.invites import WANTED_SCHEDULERS
from gossipcache.dht.membership.swim import PEER_ISOLATION_INTERVALS
from gossipcache.model.config import ALL_ROLES
from gossipcache.node.context import NodeContext

ROLE_CHANGE_DELAY_S = 30.0
"""Long enough for a scheduler to restart."""
DELAY_PER_RANK_S = 5.0
"""The extra delay per rank, so that the next volunteer acts only if those before it fail to."""
POLL_INTERVAL_S = 1.0
STEP_DOWN_TIMEOUT_S = 1800.0


def choose_roles(services: NodeContext) -> frozenset[str]:
    """Return the roles in which this node should act now."""
    credentials, roles = services.policy.credentials, services.config.roles
    if credentials is not None and (not credentials.is_trusted or _is_on_standby(services)):
        return frozenset(("peer",))
    return roles


def _is_volunteer(services: NodeContext) -> bool:
    credentials = services.policy.credentials
    return bool(credentials and credentials.is_volunteer) and services.config.roles == ALL_ROLES


def _is_on_standby(services: NodeContext) -> bool:
    credentials = services.policy.credentials
    return bool(credentials and credentials.is_standby) and _is_volunteer(services)


async def toggle_standby(services: NodeContext) -> None:
    """Wait until a volunteer should change its role, and record that in its credentials."""
    if not _is_volunteer(services):
        return
    is_standby = _is_on_standby(services)
    await (_wait_until_needed if is_standby else _step_down_when_surplus)(services)
    assert services.policy.credentials is not None
    credentials = services.policy.credentials._replace(is_standby=not is_standby)
    services.policy.update_credentials(credentials)


async def _wait_until_needed(services: NodeContext) -> None:
    """Wait until the cluster has lacked schedulers for so long that it is this node's turn."""
    membership, trust = services.membership, services.policy.trust

    def get_delay_s() -> float:
        missing_count, delay_s = (
            WANTED_SCHEDULERS - len(membership.schedulers()),
            ROLE_CHANGE_DELAY_S,
        )
        if membership.is_isolated:  # Only a scheduler could have told us that they are dead.
            missing_count = WANTED_SCHEDULERS
            delay_s -= PEER_ISOLATION_INTERVALS * services.config.swim.probe_interval_s
        if missing_count <= 0 or services.drain_lock.locked():
            return inf
        rank = sum(
            member.is_live and not member.is_scheduler and trust.is_trusted(member.node_id)
            for member in membership.members()
            if member.node_id < services.node_id
        )
        return delay_s + DELAY_PER_RANK_S * max(0, rank + 1 - missing_count)

    await _wait_for_turn(get_delay_s)


async def _step_down_when_surplus(services: NodeContext) -> None:
    """Wait until the cluster has too many schedulers, and then hand off this node's records."""
    membership = services.membership
    active = membership.ring().members

    def get_delay_s() -> float:
        nonlocal active
        previous, active = active, membership.ring().members
        if len(active) <= WANTED_SCHEDULERS or services.drain_lock.locked():
            return inf
        rank = sum(node > services.node_id for node in active)
        # The last five wait for the others to finish stepping down, or too few would remain.
        if active != previous and len(active) - rank <= WANTED_SCHEDULERS:
            return inf
        return ROLE_CHANGE_DELAY_S + DELAY_PER_RANK_S * rank if services.records.is_stable else inf

    while True:
        await _wait_for_turn(get_delay_s)
        membership.mark_inactive()  # The others no longer count us, so they stay.
        with trio.move_on_after(STEP_DOWN_TIMEOUT_S):
            await services.records.leave_ring()
            return
        membership.mark_active()


async def _wait_for_turn(get_delay_s: Callable[[], float]) -> None:
    """Wait for the delay that `get_delay_s` returns. An infinite delay restarts the timer."""
    since = trio.current_time()
    while trio.current_time() < since + (delay_s := get_delay_s()):
        if delay_s == inf:
            since = trio.current_time()
        await trio.sleep(POLL_INTERVAL_S)
