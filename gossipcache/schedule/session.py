"""The child's side of a scheduler session (sans-I/O).

The child registers with the first replica that responds and reports its progress there. If that
replica fails, refuses or no longer owns the task, the child registers with the next one and resends
its full piece list. It keeps its current parents in the meantime.

The child returns to the owner as soon as its backoff allows. Replicas share no sessions, so the
children of each form a swarm of their own, and every swarm costs the source one copy.
"""

import random
from collections.abc import Callable, Collection
from dataclasses import dataclass
from math import inf
from typing import Literal

from gossipcache.model.backoff import Backoff
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.protocol.bitmap import (
    bitmap_to_runs,
    full_bitmap,
    indexes_to_bitmap,
    runs_to_bitmap,
    split_runs_for_message,
)
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.schedule import (
    MAX_PARENT_REPORTS,
    MAX_PARENTS_PER_MESSAGE,
    AssignParents,
    LeaveTask,
    ParentReport,
    PieceNeed,
    RegisterPeerRequest,
    ReportPiecesRequest,
    SessionResponse,
)
from gossipcache.protocol.swarm import NO_CROSS_ZONE_PLAN, CrossZonePlan, PieceReport
from gossipcache.schedule.announcer import HEARTBEAT_INTERVAL_S

MIN_REPORT_INTERVAL_S = 0.25
"""Minimum interval between the progress reports of a download."""
FIRST_ATTEMPT_TIMEOUT_S = 0.5
"""A short timeout for the first attempt, so that a hung replica does not delay failover."""
REPLICA_BACKOFF = Backoff(first_s=0.25, longest_s=10.0, jitter=(0.75, 1.25))
"""The delay before retrying a replica that failed."""

ReplicaRole = Literal["owner", "redirect", "fallback"]
"""Why a replica was chosen.

- owner: it is the first live replica.
- redirect: a scheduler that refused the session has named it.
- fallback: every better replica has failed recently.
"""


@dataclass(frozen=True, slots=True)
class SendSessionRequest:
    """Send `message` to `replica`, then call `SessionState.on_response` or `on_request_failed`."""

    replica: NodeId
    message: RegisterPeerRequest | ReportPiecesRequest
    timeout_s: float
    chosen_as: ReplicaRole | None = None
    """Set for a registration, which moves the session to `replica`."""


@dataclass(slots=True)
class _ReplicaBackoff:
    until: float
    failures: int


@dataclass(slots=True)
class _Registration:
    replica: NodeId
    version: int = 0
    """The version of the latest assignment from this replica."""


class SessionState:
    """The state machine for one download's registration, progress reports and failover.

    `replicas_of` and `is_alive` must reflect the current ring and membership.
    """

    def __init__(
        self,
        manifest: SignedManifest,
        have: Collection[int],
        *,
        session_id: int,
        replicas_of: Callable[[TaskId], tuple[NodeId, ...]],
        is_alive: Callable[[NodeId], bool],
        rng: random.Random,
    ) -> None:
        self._manifest = manifest
        self.task_id = manifest.task_id
        self._piece_count = manifest.manifest.piece_count
        self._session_id = session_id
        self._replicas_of = replicas_of
        self._is_alive = is_alive
        self._rng = rng
        self._have = indexes_to_bitmap(have, self._piece_count)
        self._unreported_pieces = 0
        self._need = PieceNeed()
        self._reports: dict[NodeId, ParentReport] = {}
        self._failed_parents: dict[NodeId, None] = {}
        self._accepted: _Registration | None = None
        """Where we report. It stays in place until another replica has accepted us."""
        self._proposed: _Registration | None = None
        """The registration that is in flight."""
        self._redirects: tuple[NodeId, ...] = ()
        self._backoffs: dict[NodeId, _ReplicaBackoff] = {}
        self._in_flight: SendSessionRequest | None = None
        self._last_response_at = -inf
        self._select_replica_at = -inf
        """When a better replica than the current one may be available."""
        self._has_updates = False
        self._is_urgent = False
        self.parents: tuple[NodeId, ...] | None = None
        """The latest assignment, best parent first, or None before the first one."""
        self.cross_zone_plan = NO_CROSS_ZONE_PLAN
        """The parents in other zones and the stripes to fetch from them."""
        self.is_deleted = False
        """Whether a replica reported the task as deleted. Once set, no more requests are sent."""

    @property
    def replica(self) -> NodeId | None:
        """The replica that has accepted this session, if any."""
        return None if self._accepted is None else self._accepted.replica

    # Local events

    def report_pieces(self, have: Collection[int], reports: tuple[PieceReport, ...]) -> None:
        """Queue newly received pieces and transfer statistics for the next report.

        The first pieces are reported immediately, because they let this node act as a parent.
        """
        self._is_urgent = self._is_urgent or not self._have
        fresh = indexes_to_bitmap(have, self._piece_count)
        self._have |= fresh
        self._unreported_pieces |= fresh
        for report in reports:
            self._merge_report(report)
        self._has_updates = True

    def report_need(self, need: PieceNeed) -> None:
        """Queue `need` for the next report, which is immediate if the child has become blocked."""
        if need.is_blocked and not self._need.is_blocked:
            self._is_urgent = True
        if need != self._need:
            self._need, self._has_updates = need, True

    def report_failure(self, parent: NodeId) -> None:
        """Queue an immediate report that `parent` failed, to request a replacement."""
        self._failed_parents[parent] = None
        self._has_updates = self._is_urgent = True

    def on_ring_changed(self) -> None:
        """Select the replica again, because the task's owner may have changed or died."""
        self._redirects = ()
        self._select_replica_at = -inf

    def build_leave_message(self) -> tuple[NodeId, LeaveTask] | None:
        """Return the current replica and the message that ends the session, if registered."""
        latest = self._proposed or self._accepted
        if latest is None:
            return None
        complete = self._have == full_bitmap(self._piece_count)
        return latest.replica, LeaveTask(
            task_id=self.task_id,
            blob_id=self._manifest.blob_id,
            session=self._session_id,
            complete=complete,
        )

    # Messages from replicas

    def on_assignment(self, message: AssignParents, sender: NodeId) -> None:
        """Apply a pushed assignment or deletion, if it comes from the latest replica."""
        # A push can overtake the response to our registration.
        latest = self._proposed or self._accepted
        if latest is None or sender != latest.replica:
            return
        if message.deleted:
            self.is_deleted = True
        else:
            self._apply_assignment(latest, message)

    def on_response(self, response: SessionResponse, now: float) -> None:
        """Process the response to the request in flight."""
        request = self._finish_request(now)
        if request is None:
            return
        match response.status:
            case "assigned":
                self._on_assigned(request, response)
            case "deleted":
                self.is_deleted = True
            case "not_replica":
                self._back_off(request.replica, now)
                self._redirects = response.replicas
            case "unregistered":
                self._abandon_replica(request.replica)
        if self._unreported_pieces or self._failed_parents:
            self._has_updates = True

    def on_request_failed(self, now: float) -> None:
        """Back off from the replica whose request failed or timed out."""
        request = self._finish_request(now)
        if request is not None:
            self._back_off(request.replica, now)

    # Timers

    def next_timeout(self) -> float:
        """Return the monotonic time at which to call `next_request`, which may be in the past.

        Returns infinity while a request is in flight or after the task was deleted.
        """
        if self._in_flight is not None or self.is_deleted:
            return inf
        return min(self._select_replica_at, self._next_report_time())

    def next_request(self, now: float) -> SendSessionRequest | None:
        """Return the request to send now, if any. At most one is in flight at a time."""
        if self._in_flight is not None or self.is_deleted:
            return None
        if self._select_replica_at <= now:
            best, self._select_replica_at = self._select_replica(now)
            if best is not None and best != self.replica:
                self._in_flight = self._build_registration(best)
                return self._in_flight
        if self._accepted is not None and now >= self._next_report_time():
            self._in_flight = self._build_report(self._accepted.replica)
        return self._in_flight

    def _next_report_time(self) -> float:
        if self._accepted is None:
            return inf
        if self._is_urgent:
            return self._last_response_at
        interval_s = HEARTBEAT_INTERVAL_S
        return self._last_response_at + (MIN_REPORT_INTERVAL_S if self._has_updates else interval_s)

    # Choosing a replica

    def _rank_replicas(self) -> list[NodeId]:
        """Return the live replicas, best first.

        Our own owner outranks a redirect, because it may be the redirect that is out of date.
        """
        on_ring = list(filter(self._is_alive, self._replicas_of(self.task_id)))
        return [*on_ring[:1], *filter(self._is_alive, self._redirects), *on_ring[1:]]

    def _get_role(self, replica: NodeId) -> ReplicaRole:
        if replica == self._rank_replicas()[0]:
            return "owner"
        return "redirect" if replica in self._redirects else "fallback"

    def _select_replica(self, now: float) -> tuple[NodeId | None, float]:
        """Return the best replica that may be used now, and when to look for a better one."""
        retry_times: list[float] = []
        for replica in self._rank_replicas():
            backoff = self._backoffs.get(replica)
            if backoff is None or backoff.until <= now:
                return replica, min(retry_times, default=inf)
            retry_times.append(backoff.until)
        return None, min(retry_times, default=now + HEARTBEAT_INTERVAL_S)

    def _back_off(self, replica: NodeId, now: float) -> None:
        """Stop using `replica`, and apply exponential backoff with jitter before retrying it."""
        backoff = self._backoffs.get(replica)
        failures = 0 if backoff is None else backoff.failures
        until = now + REPLICA_BACKOFF.draw_delay_s(failures, self._rng)
        self._backoffs[replica] = _ReplicaBackoff(until, failures + 1)
        self._abandon_replica(replica)

    def _abandon_replica(self, replica: NodeId) -> None:
        self._proposed = None
        if self._accepted is None or replica == self._accepted.replica:
            self._accepted = None
        else:
            # We have ignored its pushes meanwhile, so ask for the current assignment.
            self._accepted.version = 0
            self._is_urgent = True
        self._select_replica_at = -inf

    def _finish_request(self, now: float) -> SendSessionRequest | None:
        request, self._in_flight = self._in_flight, None
        self._last_response_at = now
        return request

    # Building requests and handling responses

    def _build_registration(self, replica: NodeId) -> SendSessionRequest:
        have, _ = split_runs_for_message(bitmap_to_runs(self._have))
        self._proposed = _Registration(replica)
        parents = tuple(
            parent for parent in self.parents or () if parent not in self._failed_parents
        )
        message = RegisterPeerRequest(
            task_id=self.task_id,
            blob_id=self._manifest.blob_id,
            generation=self._manifest.manifest.generation,
            publisher=self._manifest.publisher,
            session=self._session_id,
            piece_count=self._piece_count,
            have=have,
            parents=parents[:MAX_PARENTS_PER_MESSAGE],
            need=self._need,
        )
        timeout_s = RPC_TIMEOUT_S if replica in self._backoffs else FIRST_ATTEMPT_TIMEOUT_S
        return SendSessionRequest(replica, message, timeout_s, self._get_role(replica))

    def _build_report(self, replica: NodeId) -> SendSessionRequest:
        have, _ = split_runs_for_message(bitmap_to_runs(self._unreported_pieces))
        message = ReportPiecesRequest(
            task_id=self.task_id,
            blob_id=self._manifest.blob_id,
            session=self._session_id,
            have=have,
            reports=tuple(self._reports.values())[:MAX_PARENT_REPORTS],
            failed=tuple(self._failed_parents)[:MAX_PARENTS_PER_MESSAGE],
            need=self._need,
        )
        self._reports.clear()
        self._has_updates = self._is_urgent = False
        return SendSessionRequest(replica, message, RPC_TIMEOUT_S)

    def _on_assigned(self, request: SendSessionRequest, response: SessionResponse) -> None:
        self._backoffs.pop(request.replica, None)
        if isinstance(request.message, RegisterPeerRequest):
            self._accepted, self._proposed = self._proposed, None
            self._unreported_pieces = self._have
        else:
            for parent in request.message.failed:
                del self._failed_parents[parent]
        self._unreported_pieces &= ~runs_to_bitmap(request.message.have, self._piece_count)
        assert self._accepted is not None
        self._apply_assignment(self._accepted, response)

    def _apply_assignment(
        self, registration: _Registration, assignment: SessionResponse | AssignParents
    ) -> None:
        """Adopt an assignment, unless we already have a newer one."""
        if assignment.version <= registration.version:
            return
        registration.version = assignment.version
        self.parents = assignment.parents
        self.cross_zone_plan = CrossZonePlan(assignment.far, assignment.shares)

    def _merge_report(self, report: PieceReport) -> None:
        previous = self._reports.get(report.parent, ParentReport(report.parent, 0, 0))
        self._reports[report.parent] = ParentReport(
            report.parent,
            previous.size_bytes + report.size_bytes,
            previous.elapsed_ms + round(report.elapsed_s * 1000),
        )
