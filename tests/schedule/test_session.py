"""Tests for the sans-I/O `SessionState`."""

from __future__ import annotations

import random
from typing import Literal

import pytest
from msgspec.structs import replace

from gossipcache.model.ids import NodeId
from gossipcache.protocol.messages.schedule import (
    AssignParents,
    DeletionProof,
    PieceRun,
    RegisterPeerRequest,
    ReportPiecesRequest,
    SessionResponse,
)
from gossipcache.protocol.swarm import PieceReport
from gossipcache.schedule.announcer import LEASE_RENEWAL_INTERVAL_S
from gossipcache.schedule.session import (
    FIRST_ATTEMPT_TIMEOUT_S,
    INITIAL_BACKOFF_S,
    INVALID_PROOF_BACKOFF_S,
    MAX_BACKOFF_S,
    MIN_REPORT_INTERVAL_S,
    REQUEST_TIMEOUT_S,
    SendSessionRequest,
    SessionState,
)
from tests.fakes.identities import identity
from tests.fakes.manifests import manifest_named, tombstone_of

TASK = manifest_named("a")
OWNER, SECOND, THIRD, SEED, OTHER = (identity(n).node_id for n in (101, 102, 103, 2, 4))


class Talk:
    """A session for `TASK` with three replicas. By default, the child has piece 0."""

    def __init__(self, have: tuple[int, ...] = (0,)) -> None:
        self.replicas: tuple[NodeId, ...] = (OWNER, SECOND, THIRD)
        self.dead: set[NodeId] = set()
        self.core = SessionState(
            TASK,
            have,
            session_id=7,
            replicas_of=lambda task_id: self.replicas,
            is_alive=lambda node_id: node_id not in self.dead,
            rng=random.Random(1),
        )

    def ask(self, now: float) -> SendSessionRequest:
        asked = self.core.next_request(now)
        assert asked is not None
        return asked

    def registered(self) -> SessionState:
        assert self.ask(0.0).replica == OWNER
        self.core.on_response(SessionResponse(status="assigned", version=1, parents=(SEED,)), 0.0)
        return self.core


def test_it_registers_with_the_owner_and_learns_its_parents() -> None:
    talk = Talk()
    asked = talk.ask(0.0)
    assert (asked.replica, asked.timeout_s) == (OWNER, FIRST_ATTEMPT_TIMEOUT_S)
    assert isinstance(asked.message, RegisterPeerRequest)
    assert asked.message.have == (PieceRun(0, 1),)
    assert talk.core.next_request(0.0) is None, "one request at a time"
    talk.core.on_response(SessionResponse(status="assigned", version=1, parents=(SEED,)), 0.1)
    assert talk.core.parents == (SEED,)


def test_what_came_in_is_reported_together() -> None:
    core = Talk().registered()
    assert core.next_timeout() == LEASE_RENEWAL_INTERVAL_S, "only the lease renewal is due"
    for piece in (1, 2, 4):
        core.report_pieces((piece,), (PieceReport(SEED, (piece,), 1024, 0.25, 0),))
    assert core.next_timeout() == MIN_REPORT_INTERVAL_S
    asked = core.next_request(MIN_REPORT_INTERVAL_S)
    assert asked is not None
    assert isinstance(asked.message, ReportPiecesRequest)
    assert asked.message.have == (PieceRun(1, 2), PieceRun(4, 1))
    assert [(each.size_bytes, each.elapsed_ms) for each in asked.message.reports] == [(3072, 750)]
    core.on_response(SessionResponse(status="assigned", version=1), 1.0)
    core.report_pieces((5,), ())
    asked = core.next_request(2.0)
    assert asked is not None
    assert isinstance(asked.message, ReportPiecesRequest)
    assert asked.message.reports == (), "statistics should be reported only once"


def test_a_failed_parent_is_told_at_once() -> None:
    core = Talk().registered()
    core.report_failure(SEED, "digest mismatch")
    asked = core.next_request(0.01)
    assert asked is not None
    assert isinstance(asked.message, ReportPiecesRequest)
    assert [each.parent for each in asked.message.failed] == [SEED]


def test_the_first_piece_is_told_at_once() -> None:
    talk = Talk(())
    core = talk.registered()
    core.report_pieces((1,), ())
    assert isinstance(talk.ask(0.01).message, ReportPiecesRequest)
    core.on_response(SessionResponse(status="assigned", version=1), 0.01)
    core.report_pieces((2,), ())
    assert core.next_request(0.02) is None


def test_an_assignment_that_comes_late_does_not_replace_a_newer_one() -> None:
    talk = Talk()
    core = talk.registered()
    talk.ask(LEASE_RENEWAL_INTERVAL_S)
    pushed = AssignParents(task_id=TASK.task_id, session=7, version=3, parents=(OTHER,))
    core.on_assignment(pushed, OWNER)
    core.on_response(SessionResponse(status="assigned", version=2, parents=(SEED,)), 6.0)
    assert core.parents == (OTHER,)


def test_a_child_that_is_sent_in_circles_asks_the_replicas_of_the_ring_again() -> None:
    talk = Talk()
    talk.replicas = (OWNER,)
    asked: list[NodeId] = []
    for further in (SECOND, THIRD, SEED):
        asked.append(talk.ask(0.0).replica)
        talk.core.on_response(SessionResponse(status="not_replica", replicas=(further,)), 0.0)
    assert talk.core.next_request(0.0) is None
    assert [*asked, talk.ask(1.0).replica] == [OWNER, SECOND, THIRD, OWNER]


def test_a_task_may_move_again_and_again() -> None:
    talk = Talk()
    talk.replicas = (OWNER,)
    talk.registered()
    for number, further in enumerate((SECOND, THIRD, SEED), start=1):
        now = number * LEASE_RENEWAL_INTERVAL_S
        talk.ask(now)
        talk.core.on_response(SessionResponse(status="not_replica", replicas=(further,)), now)
        assert talk.ask(now).replica == further
        talk.core.on_response(SessionResponse(status="assigned", version=1), now)


def test_a_child_that_was_sent_on_follows_the_next_change_of_the_ring() -> None:
    talk = Talk()
    talk.replicas = (OWNER,)
    talk.ask(0.0)
    talk.core.on_response(SessionResponse(status="not_replica", replicas=(SECOND,)), 0.0)
    assert talk.ask(0.0).replica == SECOND
    talk.core.on_response(SessionResponse(status="assigned", version=1), 0.0)
    talk.replicas = (THIRD,)
    talk.core.on_ring_changed()
    assert talk.ask(1.0).replica == THIRD


def test_what_happens_during_a_report_goes_with_the_next_one() -> None:
    talk = Talk()
    core = talk.registered()
    core.report_pieces((1,), ())
    core.report_failure(SEED, "digest mismatch")
    talk.ask(1.0)
    core.report_pieces((2,), ())
    core.report_failure(SEED, "second failure")
    core.on_response(SessionResponse(status="assigned", version=1), 1.0)
    for have, failed in (((PieceRun(2, 1),), ["second failure"]), ((), [])):
        asked = talk.ask(100.0).message
        assert isinstance(asked, ReportPiecesRequest)
        assert (asked.have, [each.reason for each in asked.failed]) == (have, failed)
        core.on_response(SessionResponse(status="assigned", version=1), 1.0)


def test_a_replica_that_answered_again_rests_as_shortly_as_at_first() -> None:
    talk = Talk()
    talk.dead = {SECOND, THIRD}

    def rest_s(now: float) -> float:
        talk.ask(now)
        talk.core.on_request_failed(now)
        assert talk.core.next_request(now) is None
        return (talk.core.next_timeout() or 0.0) - now

    pauses = [rest_s(100.0 * number) for number in range(9)]
    assert pauses[4] > 4 * INITIAL_BACKOFF_S
    assert max(pauses) < 1.25 * MAX_BACKOFF_S
    assert talk.ask(900.0).timeout_s == REQUEST_TIMEOUT_S
    talk.core.on_response(SessionResponse(status="assigned", version=1), 900.0)
    assert rest_s(1000.0) < 2 * INITIAL_BACKOFF_S


def test_pieces_of_a_report_that_was_lost_go_to_the_next_replica() -> None:
    talk = Talk()
    core = talk.registered()
    core.report_pieces((1,), ())
    assert talk.ask(0.25).replica == OWNER
    core.on_request_failed(2.25)
    asked = talk.ask(2.25)
    assert asked.replica == SECOND
    assert isinstance(asked.message, RegisterPeerRequest)
    assert (asked.message.have, asked.message.parents) == ((PieceRun(0, 2),), (SEED,))


def test_replicas_that_all_fail_are_tried_again_after_a_rest() -> None:
    talk = Talk()
    for replica in talk.replicas:
        assert talk.ask(0.0).replica == replica
        talk.core.on_request_failed(0.0)
    assert talk.core.next_request(0.0) is None
    again = talk.core.next_timeout()
    assert again is not None
    assert 0.0 < again < 1.0
    assert talk.ask(again).replica in talk.replicas


def test_a_change_of_the_ring_is_news_only_where_it_concerns_the_owner() -> None:
    talk = Talk()
    core = talk.registered()
    talk.replicas = (OWNER, THIRD, SECOND)
    core.on_ring_changed()
    assert core.next_request(1.0) is None
    talk.replicas = (THIRD, OWNER, SECOND)
    core.on_ring_changed()
    assert talk.ask(1.0).replica == THIRD


@pytest.mark.parametrize("sender", [OWNER, SECOND])
def test_only_the_present_replica_pushes_parents(sender: NodeId) -> None:
    core = Talk().registered()
    pushed = AssignParents(task_id=TASK.task_id, session=7, version=2, parents=(OTHER,))
    core.on_assignment(pushed, sender)
    assert core.parents == ((OTHER,) if sender == OWNER else (SEED,))


def test_a_replica_that_forgot_the_session_gets_it_anew() -> None:
    talk = Talk()
    core = talk.registered()
    assert isinstance(talk.ask(LEASE_RENEWAL_INTERVAL_S).message, ReportPiecesRequest)
    core.on_response(SessionResponse(status="unregistered"), 5.0)
    asked = talk.ask(5.0)
    assert asked.replica == OWNER
    assert isinstance(asked.message, RegisterPeerRequest)


@pytest.mark.parametrize("status", ["unregistered", "not_replica"])
def test_a_scheduler_without_the_session_learns_which_parent_failed(
    status: Literal["unregistered", "not_replica"],
) -> None:
    talk = Talk()
    core = talk.registered()
    core.report_failure(SEED, "digest mismatch")
    assert isinstance(talk.ask(1.0).message, ReportPiecesRequest)
    core.on_response(SessionResponse(status=status), 1.0)
    asked = talk.ask(1.0).message
    assert isinstance(asked, RegisterPeerRequest)
    assert asked.parents == (), "a failed parent should not be carried over"
    core.on_response(SessionResponse(status="assigned", version=1, parents=(SEED,)), 1.0)
    asked = talk.ask(2.0).message
    assert isinstance(asked, ReportPiecesRequest)
    assert [each.parent for each in asked.failed] == [SEED]


def test_a_scheduler_that_makes_up_a_deletion_is_not_asked_again_soon() -> None:
    talk = Talk()
    assert talk.ask(0.0).replica == OWNER
    forged = replace(tombstone_of(TASK).signed, signature=bytes(64))
    proof = DeletionProof(task_id=TASK.task_id, tombstone=forged, manifest=TASK.signed)
    talk.core.on_response(SessionResponse(status="deleted", deleted=proof), 0.0)
    assert talk.core.deletion is None
    assert talk.ask(INVALID_PROOF_BACKOFF_S / 2).replica == SECOND


def test_who_leaves_says_whether_it_has_all() -> None:
    core = Talk().registered()
    for is_complete in (False, True):
        farewell = core.build_leave_message()
        assert farewell is not None
        assert (farewell[0], farewell[1].complete) == (OWNER, is_complete)
        core.report_pieces(range(8), ())
