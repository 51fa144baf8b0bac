"""Core: what a child tells the replicas of its task, one replica at a time.

The child registers with the first replica that answers, and reports its new pieces there. If this
replica fails, refuses or is no longer the owner, the child registers with the next one, with all
its pieces. Until then it keeps its parents. Inputs carry the monotonic time `now`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from dataclasses import dataclass

from gossipcache.errors import IntegrityError, ProtocolError
from gossipcache.model.config import ScheduleConfig
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.bitmap import all_pieces, bitmap_of, bitmap_of_runs, cut_runs, runs_of
from gossipcache.protocol.manifest import SignedManifest, open_tombstone
from gossipcache.protocol.messages.schedule import (
    MAX_PARENT_REPORTS,
    MAX_PARENTS,
    AssignParents,
    DeletionProof,
    LeaveTask,
    ParentFailure,
    ParentReport,
    RegisterPeerRequest,
    ReportPiecesRequest,
    SessionResponse,
)
from gossipcache.protocol.swarm import NO_CROSS_ZONE_PLAN, CrossZonePlan, PieceReport

REQUEST_TIMEOUT_S = 2.0
FIRST_TIMEOUT_S = 0.5
"""Timeout of the first try with each replica, so one that hangs does not hold up the others."""
REST_S = 0.25
"""How long a replica that failed is not asked again. Doubled after each failure."""
MAX_REST_S = 10.0
LIAR_REST_S = 60.0
MAX_REDIRECTS = 2
MAX_REASON = 200


@dataclass(frozen=True, slots=True)
class Ask:
    """Send `message` to `replica`; its `SessionResponse` goes into `answered`, or `unanswered` is
    called after `timeout_s` or a failure."""

    replica: NodeId
    message: RegisterPeerRequest | ReportPiecesRequest
    timeout_s: float


@dataclass(slots=True)
class _Rest:
    until: float
    pause_s: float
    """How long the rest lasts, without its random part."""


class Conversation:
    """The child's side of one session. `replicas_of` and `is_alive` read the current ring and
    membership."""

    def __init__(
        self,
        config: ScheduleConfig,
        manifest: SignedManifest,
        have: Collection[int],
        *,
        number: int,
        replicas_of: Callable[[TaskId], tuple[NodeId, ...]],
        is_alive: Callable[[NodeId], bool],
        rng: random.Random,
    ) -> None:
        self._config = config
        self._manifest = manifest
        self.task_id = manifest.task_id
        self._piece_count = manifest.manifest.piece_count
        self._number = number
        self._replicas_of = replicas_of
        self._is_alive = is_alive
        self._rng = rng
        self._have = bitmap_of(have, self._piece_count)
        self._unsent = 0
        self._reports: dict[NodeId, ParentReport] = {}
        self._failed: dict[NodeId, ParentFailure] = {}
        self._replica: NodeId | None = None
        self._version = 0
        self._redirects: tuple[NodeId, ...] = ()
        self._hops = 0
        self._resting: dict[NodeId, _Rest] = {}
        self._under_way: Ask | None = None
        self._sending = 0
        """The pieces in the report that is in flight."""
        self._answered_at = float("-inf")
        self._look_at: float | None = float("-inf")
        """When to look for a replica. None: the child has one."""
        self._has_news = False
        self._is_urgent = False
        self.next_parents: tuple[NodeId, ...] | None = None
        """The last assignment, best parent first. None: there was none yet."""
        self.cross_zone_plan = NO_CROSS_ZONE_PLAN
        """Which parents are in other zones."""
        self.deletion: DeletionProof | None = None
        """The proof that the task was deleted, if a replica sent one. The conversation is then
        over."""

    # Events of the child

    def report_pieces(self, have: Collection[int], reports: tuple[PieceReport, ...]) -> None:
        """These pieces came in since the last report. The first pieces are reported at once, since
        the child can then feed others."""
        self._is_urgent = self._is_urgent or not self._have
        fresh = bitmap_of(have, self._piece_count)
        self._have |= fresh
        self._unsent |= fresh
        for report in reports:
            self._tally(report)
        self._has_news = True

    def report_failure(self, parent: NodeId, reason: str) -> None:
        """`parent` lied, refused or broke the connection. The child needs another one at once."""
        self._failed[parent] = ParentFailure(parent, reason[:MAX_REASON])
        self._has_news = self._is_urgent = True

    def ring_changed(self) -> None:
        """The owner of the task may have changed, or a replica may have died."""
        self._redirects = ()
        self._look_at = float("-inf")

    def leave(self) -> tuple[NodeId, LeaveTask] | None:
        """The message that ends the session, with its receiver. None if no replica has this
        session."""
        if self._replica is None:
            return None
        complete = self._have == all_pieces(self._piece_count)
        return self._replica, LeaveTask(
            task_id=self.task_id, session=self._number, complete=complete
        )

    # Answers of replicas

    def assigned(self, message: AssignParents, sender: NodeId) -> None:
        """Takes new parents, if they come from the current replica."""
        if sender != self._replica:
            return
        if message.deleted is not None:
            self._judge_deletion(message.deleted)
        else:
            self._take(message)

    def answered(self, reply: SessionResponse, now: float) -> None:
        """The replica that was asked last has answered."""
        asked = self._settle(now)
        if asked is None:
            return
        if isinstance(asked.message, ReportPiecesRequest) and reply.status == "assigned":
            self._unsent &= ~self._sending
            for failure in asked.message.failed:
                if self._failed.get(NodeId(failure.parent)) is failure:
                    del self._failed[NodeId(failure.parent)]
        if self._unsent or self._failed:
            self._has_news = True
        self._judge(asked.replica, reply, now)

    def unanswered(self, now: float) -> None:
        """The replica that was asked last has not answered."""
        asked = self._settle(now)
        if asked is not None:
            self._rest(asked.replica, now)

    # Next steps

    def next_timeout(self) -> float | None:
        """When to call `next_ask` (monotonic s, in the past for at once). None while an answer is
        awaited, or when the conversation is over."""
        if self._under_way is not None or self.deletion is not None:
            return None
        return self._report_at() if self._look_at is None else self._look_at

    def next_ask(self, now: float) -> Ask | None:
        """The next message to send, if any. There is one request in flight at a time."""
        if self._under_way is not None or self.deletion is not None:
            return None
        if self._look_at is not None and self._look_at <= now:
            best = self._next_replica(now)
            if best is not None and best != self._replica:
                self._under_way = self._register(best)
                return self._under_way
            self._look_at = None if self._replica is not None else self._next_try(now)
        if self._replica is not None and now >= self._report_at():
            self._under_way = self._next_report(self._replica)
        return self._under_way

    def _report_at(self) -> float:
        if self._is_urgent:
            return self._answered_at
        interval_s = self._config.lease_interval_s
        return self._answered_at + (
            self._config.report_interval_s if self._has_news else interval_s
        )

    def _candidates(self) -> list[NodeId]:
        known = dict.fromkeys((*self._redirects, *self._replicas_of(self.task_id)))
        return [replica for replica in known if self._is_alive(replica)]

    def _next_replica(self, now: float) -> NodeId | None:
        for replica in self._candidates():
            rest = self._resting.get(replica)
            if rest is None or rest.until <= now:
                return replica
        return None

    def _next_try(self, now: float) -> float:
        rests = [self._resting.get(replica) for replica in self._candidates()]
        ends = [rest.until for rest in rests if rest is not None]
        return min(ends, default=now + self._config.lease_interval_s)

    def _rest(self, replica: NodeId, now: float, least_s: float = REST_S) -> None:
        """Does not ask this replica for a while."""
        rest = self._resting.get(replica)
        longer_s = 0.0 if rest is None else min(MAX_REST_S, 2 * rest.pause_s)
        pause_s = max(least_s, longer_s)
        until = now + pause_s * (0.75 + 0.5 * self._rng.random())
        self._resting[replica] = _Rest(until, pause_s)
        self._lose()

    def _lose(self) -> None:
        self._replica = None
        self._look_at = float("-inf")

    def _settle(self, now: float) -> Ask | None:
        asked, self._under_way = self._under_way, None
        self._answered_at = now
        return asked

    # Messages

    def _register(self, replica: NodeId) -> Ask:
        now_have, rest = cut_runs(runs_of(self._have))
        self._unsent = bitmap_of_runs(rest, self._piece_count)
        self._replica, self._version, self._look_at = replica, 0, None
        parents = tuple(parent for parent in self.next_parents or () if parent not in self._failed)
        message = RegisterPeerRequest(
            task_id=self.task_id,
            manifest_name=self._manifest.name,
            session=self._number,
            piece_count=self._piece_count,
            have=now_have,
            parents=parents[:MAX_PARENTS],
        )
        timeout_s = REQUEST_TIMEOUT_S if replica in self._resting else FIRST_TIMEOUT_S
        return Ask(replica, message, timeout_s)

    def _next_report(self, replica: NodeId) -> Ask:
        have, _ = cut_runs(runs_of(self._unsent))
        self._sending = bitmap_of_runs(have, self._piece_count)
        message = ReportPiecesRequest(
            task_id=self.task_id,
            session=self._number,
            have=have,
            reports=tuple(self._reports.values())[:MAX_PARENT_REPORTS],
            failed=tuple(self._failed.values())[:MAX_PARENTS],
        )
        self._reports.clear()
        self._has_news = self._is_urgent = False
        return Ask(replica, message, REQUEST_TIMEOUT_S)

    def _judge(self, replica: NodeId, reply: SessionResponse, now: float) -> None:
        match reply.status:
            case "assigned":
                self._resting.pop(replica, None)
                self._hops = 0
                self._take(reply)
            case "deleted":
                if reply.deleted is None or not self._judge_deletion(reply.deleted):
                    self._rest(replica, now, LIAR_REST_S)
            case "not_replica":
                self._rest(replica, now)
                self._hops += 1
                self._redirects = ()
                if self._hops <= MAX_REDIRECTS:
                    self._redirects = tuple(NodeId(node_id) for node_id in reply.replicas)
                else:
                    self._hops = 0
            case "unregistered":
                self._lose()

    def _take(self, assigned: SessionResponse | AssignParents) -> None:
        """Takes these parents, unless newer ones have come already."""
        if assigned.version <= self._version:
            return
        self._version = assigned.version
        self.next_parents = tuple(NodeId(parent) for parent in assigned.parents)
        self.cross_zone_plan = CrossZonePlan(
            tuple(NodeId(parent) for parent in assigned.far), assigned.shares
        )

    def _judge_deletion(self, proof: DeletionProof) -> bool:
        """Checks that this manifest or a later one was deleted."""
        mine = self._manifest.manifest
        try:
            found = open_tombstone(proof.tombstone, proof.manifest, mine.cluster_id)
        except (IntegrityError, ProtocolError):
            return False
        if found.task_id != self.task_id or found.tombstone.generation < mine.generation:
            return False
        self.deletion = proof
        return True

    def _tally(self, report: PieceReport) -> None:
        earlier = self._reports.get(report.parent, ParentReport(report.parent, 0, 0, 0))
        self._reports[report.parent] = ParentReport(
            report.parent,
            earlier.size_bytes + report.size_bytes,
            earlier.elapsed_ms + round(report.elapsed_s * 1000),
            earlier.failures + report.failures,
        )
