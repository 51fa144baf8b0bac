"""Check that all readers of a blob end up in one swarm once the faults have ended.

Replicas share no sessions, so the readers form one swarm only if all of them are registered with
the same replica. Nodes with the same view agree on the owner, and so every session must be there.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import trio

from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.schedule.session import REPLICA_BACKOFF, SessionState
from sim.cluster.cluster import SimCluster

CHECK_INTERVAL_S = 0.25
MAX_JITTER_FACTOR = 1.25


@dataclass(slots=True)
class _Stray:
    """A session that is not registered with its owner. Times are virtual."""

    since: float
    calm_since: float
    """Since when nothing has kept it from the owner."""

    @property
    def deadline(self) -> float:
        """When it must be back: after a request that fails, a backoff, and one more request."""
        # Each backoff doubles, so the last is no longer than all the time that has gone before.
        elapsed_s = self.calm_since - self.since + 2 * CHECK_INTERVAL_S
        backoff_s = min(REPLICA_BACKOFF.longest_s, elapsed_s)
        return self.calm_since + MAX_JITTER_FACTOR * backoff_s + 2 * RPC_TIMEOUT_S


async def monitor_swarms(cluster: SimCluster, has_active_fault: Callable[[], bool]) -> None:
    """Report each session that stays away from its owner without a reason, until cancelled."""
    strays: dict[SessionState, _Stray] = {}
    reported: set[SessionState] = set()
    while True:
        await trio.sleep(CHECK_INTERVAL_S)
        now = cluster.clock.now
        previous, strays = strays, {}  # This forgets the sessions that have returned or ended.
        for name, session, owner in _iter_stray_sessions(cluster):
            stray = previous.get(session, _Stray(since=now, calm_since=now))
            strays[session] = stray
            if has_active_fault() or not _has_same_view(cluster, name, owner):
                stray.calm_since = now
            elif now > stray.deadline and session not in reported:
                reported.add(session)
                cluster.report_violation(f"{name} downloads outside the swarm of the owner {owner}")


def _iter_stray_sessions(cluster: SimCluster) -> Iterator[tuple[str, SessionState, str]]:
    """Yield (reader name, session, owner name) for each session that is not with its owner."""
    for name in cluster.serving_names():
        services = cluster.node(name).services
        for running in services.scheduler_client._sessions.values():
            session = running._state
            replicas = services.membership.ring().replicas(session.task_id)
            owner = next(filter(services.membership.is_alive, replicas), None)
            if owner is None or session.is_deleted:
                continue
            if session.replica != owner:
                yield name, session, cluster.name_of(owner.hex())


def _has_same_view(cluster: SimCluster, reader: str, owner: str) -> bool:
    """Return whether the owner runs, has the reader's ring, and knows that the reader is alive."""
    if not cluster.machines[owner].has_started:
        return False
    ours, theirs = (cluster.node(name).services.membership for name in (reader, owner))
    return ours.ring().digest == theirs.ring().digest and theirs.is_alive(ours.me.node_id)
