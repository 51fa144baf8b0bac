"""Tests for the sans-I/O `SessionState`."""

import math
import random
from typing import Literal

import pytest

from gossipcache.model.ids import NodeId
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.protocol.messages.schedule import (
    AssignParents,
    PieceNeed,
    PieceRun,
    RegisterPeerRequest,
    ReportPiecesRequest,
    SessionResponse,
)
from gossipcache.protocol.swarm import PieceReport
from gossipcache.schedule.announcer import HEARTBEAT_INTERVAL_S
from gossipcache.schedule.session import (
    FIRST_ATTEMPT_TIMEOUT_S,
    MIN_REPORT_INTERVAL_S,
    REPLICA_BACKOFF,
    SendSessionRequest,
    SessionState,
)
from tests.fakes.identities import identity
from tests.fakes.manifests import make_signed_manifest

TASK = make_signed_manifest("a")
OWNER, SECOND, THIRD, SEED, OTHER = (identity(n).node_id for n in (101, 102, 103, 2, 4))


class SessionHarness:
    """A session for `TASK` with three replicas. By default, the child has piece 0."""

    def __init__(self, have: tuple[int, ...] = (0,)) -> None:
        self.replicas: tuple[NodeId, ...] = (OWNER, SECOND, THIRD)
        self.dead: set[NodeId] = set()
        self.state = SessionState(
            TASK,
            have,
            session_id=7,
            replicas_of=lambda task_id: self.replicas,
            is_alive=lambda node_id: node_id not in self.dead,
            rng=random.Random(1),
        )

    def expect_request(self, now: float) -> SendSessionRequest:
        request = self.state.next_request(now)
        assert request is not None
        return request

    def register(self) -> SessionState:
        assert self.expect_request(0.0).replica == OWNER
        self.state.on_response(SessionResponse(status="assigned", version=1, parents=(SEED,)), 0.0)
        return self.state

    def fail_over(self) -> SessionState:
        """Let the owner fail once, so that the session is with the second replica."""
        assert self.expect_request(0.0).replica == OWNER
        self.state.on_request_failed(0.0)
        assert self.expect_request(0.0).replica == SECOND
        self.state.on_response(SessionResponse(status="assigned", version=5, parents=(SEED,)), 0.0)
        return self.state


def test_session_registers_with_owner_and_stores_parents() -> None:
    harness = SessionHarness()
    request = harness.expect_request(0.0)
    assert (request.replica, request.timeout_s) == (OWNER, FIRST_ATTEMPT_TIMEOUT_S)
    assert isinstance(request.message, RegisterPeerRequest)
    assert request.message.have == (PieceRun(0, 1),)
    assert harness.state.next_request(0.0) is None, "one request at a time"
    harness.state.on_response(SessionResponse(status="assigned", version=1, parents=(SEED,)), 0.1)
    assert harness.state.parents == (SEED,)


def test_pieces_and_statistics_are_batched_into_one_report() -> None:
    state = SessionHarness().register()
    assert state.next_timeout() == HEARTBEAT_INTERVAL_S, "only the heartbeat is due"
    for piece in (1, 2, 4):
        state.report_pieces((piece,), (PieceReport(SEED, 1024, 0.25),))
    assert state.next_timeout() == MIN_REPORT_INTERVAL_S
    request = state.next_request(MIN_REPORT_INTERVAL_S)
    assert request is not None
    assert isinstance(request.message, ReportPiecesRequest)
    assert request.message.have == (PieceRun(1, 2), PieceRun(4, 1))
    assert [(item.size_bytes, item.elapsed_ms) for item in request.message.reports] == [(3072, 750)]
    state.on_response(SessionResponse(status="assigned", version=1), 1.0)
    state.report_pieces((5,), ())
    request = state.next_request(2.0)
    assert request is not None
    assert isinstance(request.message, ReportPiecesRequest)
    assert request.message.reports == (), "statistics should be reported only once"


def test_parent_failure_is_reported_immediately() -> None:
    state = SessionHarness().register()
    state.report_failure(SEED)
    request = state.next_request(0.01)
    assert request is not None
    assert isinstance(request.message, ReportPiecesRequest)
    assert request.message.failed == (SEED,)


@pytest.mark.parametrize(("is_blocked", "due"), [(False, MIN_REPORT_INTERVAL_S), (True, 0.0)])
def test_need_is_reported_immediately_only_when_blocked(is_blocked: bool, due: float) -> None:
    harness, need = SessionHarness(), PieceNeed(2, 4, is_blocked)
    state = harness.register()
    state.report_need(need)
    assert state.next_timeout() == due
    assert harness.expect_request(due).message.need == need
    state.on_response(SessionResponse(status="assigned", version=1), due)
    state.report_need(need)
    assert state.next_timeout() == due + HEARTBEAT_INTERVAL_S


def test_need_is_sent_to_next_replica() -> None:
    harness, idle = SessionHarness(), PieceNeed(0, 0)
    harness.register().report_need(idle)
    harness.dead.add(OWNER)
    harness.state.on_ring_changed()
    request = harness.expect_request(1.0)
    assert (request.replica, request.message.need) == (SECOND, idle)


def test_first_piece_is_reported_immediately() -> None:
    harness = SessionHarness(())
    state = harness.register()
    state.report_pieces((1,), ())
    assert isinstance(harness.expect_request(0.01).message, ReportPiecesRequest)
    state.on_response(SessionResponse(status="assigned", version=1), 0.01)
    state.report_pieces((2,), ())
    assert state.next_request(0.02) is None


def test_stale_assignment_is_ignored() -> None:
    harness = SessionHarness()
    state = harness.register()
    harness.expect_request(HEARTBEAT_INTERVAL_S)
    pushed = AssignParents(task_id=TASK.task_id, session=7, version=3, parents=(OTHER,))
    state.on_assignment(pushed, OWNER)
    state.on_response(SessionResponse(status="assigned", version=2, parents=(SEED,)), 6.0)
    assert state.parents == (OTHER,)


def test_session_returns_to_its_owner_when_redirects_lead_nowhere() -> None:
    harness = SessionHarness()
    harness.replicas = (OWNER,)
    asked: list[NodeId] = []
    for target in (SECOND, THIRD, SECOND):
        asked.append(harness.expect_request(0.0).replica)
        harness.state.on_response(SessionResponse(status="not_replica", replicas=(target,)), 0.0)
    assert harness.state.next_request(0.0) is None
    assert [*asked, harness.expect_request(1.0).replica] == [OWNER, SECOND, THIRD, OWNER]


def test_session_returns_to_its_owner_when_redirect_was_out_of_date() -> None:
    harness = SessionHarness()
    harness.expect_request(0.0)
    harness.state.on_response(SessionResponse(status="not_replica", replicas=(THIRD,)), 0.0)
    assert harness.expect_request(0.0).replica == THIRD
    harness.state.on_response(SessionResponse(status="assigned", version=1), 0.0)
    assert harness.expect_request(1.0).replica == OWNER


def test_session_returns_to_its_owner_after_the_backoff() -> None:
    harness = SessionHarness()
    state = harness.fail_over()
    retry_at = state.next_timeout()
    assert retry_at < math.inf
    assert retry_at < 2 * REPLICA_BACKOFF.first_s
    assert harness.expect_request(retry_at).replica == OWNER
    state.on_response(SessionResponse(status="assigned", version=1, parents=(OTHER,)), retry_at)
    assert (state.replica, state.parents) == (OWNER, (OTHER,))
    assert state.next_timeout() == retry_at + HEARTBEAT_INTERVAL_S


@pytest.mark.parametrize("response", [None, SessionResponse(status="not_replica")])
def test_session_keeps_reporting_elsewhere_when_its_owner_fails_again(
    response: SessionResponse | None,
) -> None:
    harness = SessionHarness()
    state = harness.fail_over()
    state.report_pieces((1,), ())
    assert harness.expect_request(1.0).replica == OWNER
    if response is None:
        state.on_request_failed(1.0)
    else:
        state.on_response(response, 1.0)
    request = harness.expect_request(1.0)
    assert isinstance(request.message, ReportPiecesRequest)
    assert (request.replica, request.message.have) == (SECOND, (PieceRun(1, 1),))


def test_pushed_assignment_is_kept_when_it_overtakes_the_registration() -> None:
    harness = SessionHarness()
    state = harness.fail_over()
    harness.expect_request(1.0)
    pushed = AssignParents(task_id=TASK.task_id, session=7, version=2, parents=(OTHER,))
    state.on_assignment(pushed, OWNER)
    state.on_response(SessionResponse(status="assigned", version=1), 1.0)
    assert state.parents == (OTHER,)


def test_ring_change_overrides_redirect() -> None:
    harness = SessionHarness()
    harness.replicas = (OWNER,)
    harness.expect_request(0.0)
    harness.state.on_response(SessionResponse(status="not_replica", replicas=(SECOND,)), 0.0)
    assert harness.expect_request(0.0).replica == SECOND
    harness.state.on_response(SessionResponse(status="assigned", version=1), 0.0)
    harness.replicas = (THIRD,)
    harness.state.on_ring_changed()
    assert harness.expect_request(1.0).replica == THIRD


def test_updates_during_report_go_into_next_report() -> None:
    harness = SessionHarness()
    state = harness.register()
    state.report_pieces((1,), ())
    state.report_failure(SEED)
    harness.expect_request(1.0)
    state.report_pieces((2,), ())
    other = NodeId(bytes(16))
    state.report_failure(other)
    state.on_response(SessionResponse(status="assigned", version=1), 1.0)
    for have, failed in (((PieceRun(2, 1),), (other,)), ((), ())):
        request = harness.expect_request(100.0).message
        assert isinstance(request, ReportPiecesRequest)
        assert (request.have, request.failed) == (have, failed)
        state.on_response(SessionResponse(status="assigned", version=1), 1.0)


def test_backoff_grows_to_maximum_and_resets_on_success() -> None:
    harness = SessionHarness()
    harness.dead = {SECOND, THIRD}

    def measure_backoff_s(now: float) -> float:
        harness.expect_request(now)
        harness.state.on_request_failed(now)
        assert harness.state.next_request(now) is None
        return harness.state.next_timeout() - now

    delays = [measure_backoff_s(100.0 * number) for number in range(9)]
    assert delays[4] > 4 * REPLICA_BACKOFF.first_s
    assert max(delays) < 1.25 * REPLICA_BACKOFF.longest_s
    assert harness.expect_request(900.0).timeout_s == RPC_TIMEOUT_S
    harness.state.on_response(SessionResponse(status="assigned", version=1), 900.0)
    assert measure_backoff_s(1000.0) < 2 * REPLICA_BACKOFF.first_s


def test_failover_resends_pieces_of_lost_report() -> None:
    harness = SessionHarness()
    state = harness.register()
    state.report_pieces((1,), ())
    assert harness.expect_request(0.25).replica == OWNER
    state.on_request_failed(2.25)
    request = harness.expect_request(2.25)
    assert request.replica == SECOND
    assert isinstance(request.message, RegisterPeerRequest)
    assert (request.message.have, request.message.parents) == ((PieceRun(0, 2),), (SEED,))


def test_replicas_are_retried_after_backoff_when_all_fail() -> None:
    harness = SessionHarness()
    for replica in harness.replicas:
        assert harness.expect_request(0.0).replica == replica
        harness.state.on_request_failed(0.0)
    assert harness.state.next_request(0.0) is None
    retry_at = harness.state.next_timeout()
    assert retry_at < math.inf
    assert 0.0 < retry_at < 1.0
    assert harness.expect_request(retry_at).replica in harness.replicas


def test_ring_change_moves_session_only_when_owner_changes() -> None:
    harness = SessionHarness()
    state = harness.register()
    harness.replicas = (OWNER, THIRD, SECOND)
    state.on_ring_changed()
    assert state.next_request(1.0) is None
    harness.replicas = (THIRD, OWNER, SECOND)
    state.on_ring_changed()
    assert harness.expect_request(1.0).replica == THIRD


@pytest.mark.parametrize("sender", [OWNER, SECOND])
def test_assignment_is_accepted_only_from_current_replica(sender: NodeId) -> None:
    state = SessionHarness().register()
    pushed = AssignParents(task_id=TASK.task_id, session=7, version=2, parents=(OTHER,))
    state.on_assignment(pushed, sender)
    assert state.parents == ((OTHER,) if sender == OWNER else (SEED,))


def test_session_reregisters_when_replica_forgets_it() -> None:
    harness = SessionHarness()
    state = harness.register()
    assert isinstance(harness.expect_request(HEARTBEAT_INTERVAL_S).message, ReportPiecesRequest)
    state.on_response(SessionResponse(status="unregistered"), 5.0)
    request = harness.expect_request(5.0)
    assert request.replica == OWNER
    assert isinstance(request.message, RegisterPeerRequest)


@pytest.mark.parametrize("status", ["unregistered", "not_replica"])
def test_parent_failure_is_reported_again_after_reregistration(
    status: Literal["unregistered", "not_replica"],
) -> None:
    harness = SessionHarness()
    state = harness.register()
    state.report_failure(SEED)
    assert isinstance(harness.expect_request(1.0).message, ReportPiecesRequest)
    state.on_response(SessionResponse(status=status), 1.0)
    if status == "not_replica":
        harness.replicas = (SECOND, THIRD)
    request = harness.expect_request(1.0).message
    assert isinstance(request, RegisterPeerRequest)
    assert request.parents == (), "a failed parent should not be carried over"
    state.on_response(SessionResponse(status="assigned", version=1, parents=(SEED,)), 1.0)
    request = harness.expect_request(2.0).message
    assert isinstance(request, ReportPiecesRequest)
    assert request.failed == (SEED,)


def test_session_sends_no_more_requests_when_task_is_deleted() -> None:
    harness = SessionHarness()
    harness.expect_request(0.0)
    harness.state.on_response(SessionResponse(status="deleted"), 0.0)
    assert harness.state.is_deleted
    assert harness.state.next_request(REPLICA_BACKOFF.longest_s) is None


def test_leave_message_reports_completeness() -> None:
    state = SessionHarness().register()
    for is_complete in (False, True):
        notification = state.build_leave_message()
        assert notification is not None
        assert (notification[0], notification[1].complete) == (OWNER, is_complete)
        state.report_pieces(range(8), ())
