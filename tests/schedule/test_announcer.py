"""Tests for the sans-I/O `Announcer`."""

from __future__ import annotations

import random
from collections.abc import Iterable
from itertools import pairwise

import pytest

from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.messages.schedule import (
    AnnounceBatch,
    AnnounceResponse,
    DeletionProof,
    HeartbeatRequest,
    HeartbeatResponse,
)
from gossipcache.protocol.signing import Signed
from gossipcache.schedule.announcer import (
    HEARTBEAT_GRACE_S,
    INITIAL_BACKOFF_S,
    LEASE_RENEWAL_INTERVAL_S,
    MAX_BACKOFF_S,
    MAX_ENTRY_BACKOFF_S,
    MAX_REANNOUNCE_DELAY_S,
    SWEEP_BATCH_SIZE,
    AnnounceQueue,
    Announcer,
    AnnouncerEffect,
    DropDeletedTask,
    RestoreRecord,
    SendToReplica,
)
from tests.fakes.identities import identity
from tests.fakes.manifests import manifest_named, tombstone_of
from tests.schedule.fixtures import held_of

ONE, TWO, THREE = (identity(number).node_id for number in (101, 102, 103))
TASK = manifest_named("a")
OTHER = manifest_named("b")


class Holder:
    """An `Announcer` with a manual clock and scripted replicas."""

    def __init__(self) -> None:
        self.replicas: dict[TaskId, tuple[NodeId, ...]] = {}
        self.default: tuple[NodeId, ...] = (ONE, TWO)
        self.dead: set[NodeId] = set()
        self.now = 0.0
        self.core = Announcer(
            lambda task_id: self.replicas.get(task_id, self.default),
            lambda node_id: node_id not in self.dead,
            random.Random(1),
        )

    def due(self) -> list[AnnouncerEffect]:
        """Return the effects that are due at the current time."""
        return self.core.handle_timeout(self.now)

    def batches(self) -> dict[NodeId, AnnounceBatch]:
        """Return the batches that are due at the current time, by replica."""
        return dict(batches_in(self.due()))

    def run(self, seconds: float, answer: bool = True) -> list[SendToReplica]:
        """Advance the clock, acknowledging every request, and return the requests."""
        sent: list[SendToReplica] = []
        end = self.now + seconds
        while (due := self.core.next_timeout()) is not None and due <= end:
            self.now = max(self.now, due)
            for effect in self.due():
                assert isinstance(effect, SendToReplica)
                sent.append(effect)
                if answer:
                    self.take(effect)
        self.now = end
        return sent

    def take(self, sent: SendToReplica) -> None:
        """Respond to `sent` with success."""
        is_batch = isinstance(sent.message, AnnounceBatch)
        assert self.answer(sent, AnnounceResponse() if is_batch else HeartbeatResponse()) == []

    def answer(
        self, sent: SendToReplica, reply: AnnounceResponse | HeartbeatResponse
    ) -> list[AnnouncerEffect]:
        return self.core.on_response(sent, reply, self.now)


def batches_in(effects: Iterable[AnnouncerEffect]) -> list[tuple[NodeId, AnnounceBatch]]:
    return [
        (one.replica, one.message)
        for one in effects
        if isinstance(one, SendToReplica) and isinstance(one.message, AnnounceBatch)
    ]


def the_batch(effects: list[AnnouncerEffect], replica: NodeId = ONE) -> SendToReplica:
    (sent,) = [one for one in effects if isinstance(one, SendToReplica) and one.replica == replica]
    assert isinstance(sent.message, AnnounceBatch)
    return sent


@pytest.fixture
def holder() -> Holder:
    """Return a holder that has already announced `TASK` to both of its replicas."""
    holder = Holder()
    holder.core.announce(held_of(TASK), 0.0)
    holder.run(0.0)
    return holder


def test_a_new_task_goes_to_all_its_replicas_at_once() -> None:
    holder = Holder()
    holder.core.announce(held_of(TASK), 0.0)
    batches = holder.batches()
    assert {replica: batch.held for replica, batch in batches.items()} == {
        ONE: (held_of(TASK),),
        TWO: (held_of(TASK),),
    }
    assert all(batch.fresh for batch in batches.values())


def test_nothing_is_sent_twice(holder: Holder) -> None:
    holder.core.announce(held_of(TASK), 0.0)
    assert holder.due() == []


def test_many_tasks_go_in_batches_one_after_the_other() -> None:
    holder = Holder()
    holder.default = (ONE,)
    for number in range(2000):
        holder.core.announce(held_of(manifest_named(f"task {number}", pieces=1)), 0.0)
    first = holder.due()
    assert len(first) == 1
    holder.take(the_batch(first))
    rest = [batch for _, batch in batches_in(holder.run(0.0))]
    assert [len(batch.held) for batch in rest] == [800, 400]
    assert not any(batch.fresh for batch in rest)


def test_progress_is_told_once_a_second_and_completion_at_once(holder: Holder) -> None:
    partial = manifest_named("partial")
    holder.core.announce(held_of(partial, 0), holder.now)
    holder.run(0.0)
    for pieces in range(1, 6):
        holder.core.announce(held_of(partial, pieces), holder.now)
    assert holder.due() == []
    told = [batch.held for _, batch in batches_in(holder.run(1.0))]
    assert told == [(held_of(partial, 5),)] * 2
    holder.core.announce(held_of(partial), holder.now)
    assert set(holder.batches()) == {ONE, TWO}


def test_a_dropped_task_is_withdrawn(holder: Holder) -> None:
    holder.core.withdraw(TASK.task_id)
    batches = holder.batches()
    assert {batch.withdrawn for batch in batches.values()} == {(TASK.task_id,)}
    assert set(batches) == {ONE, TWO}


def test_a_withdrawal_without_an_answer_is_repeated(holder: Holder) -> None:
    holder.core.withdraw(TASK.task_id)
    effects = holder.due()
    holder.take(the_batch(effects, TWO))
    holder.core.on_failure(the_batch(effects, ONE), holder.now)
    assert holder.due() == []
    ((replica, batch),) = batches_in(holder.run(1.0))
    assert (replica, batch.withdrawn) == (ONE, (TASK.task_id,))


def test_what_was_never_told_is_not_withdrawn() -> None:
    holder = Holder()
    holder.core.announce(held_of(TASK), 0.0)
    holder.core.withdraw(TASK.task_id)
    assert holder.due() == []
    assert holder.core.next_timeout() is None


def test_each_replica_gets_heartbeats_over_what_it_was_told(holder: Holder) -> None:
    holder.replicas[OTHER.task_id] = (ONE,)
    holder.core.announce(held_of(OTHER), 0.0)
    holder.run(0.0)
    beats = [
        (sent.replica, sent.message.entries)
        for sent in holder.run(30.0)
        if isinstance(sent.message, HeartbeatRequest)
    ]
    assert dict(beats) == {ONE: 2, TWO: 1}
    assert 8 <= len(beats) <= 16


def test_a_replica_that_lost_track_is_told_everything_anew(holder: Holder) -> None:
    holder.now = 10.0
    (beat, _) = holder.due()
    assert isinstance(beat, SendToReplica)
    assert isinstance(beat.message, HeartbeatRequest)
    assert holder.answer(beat, HeartbeatResponse(resync=True)) == []
    (batch,) = holder.batches().values()
    assert (batch.fresh, batch.held) == (True, (held_of(TASK),))


def test_on_a_ring_change_new_replicas_are_told_and_old_ones_left(holder: Holder) -> None:
    holder.default = (TWO, THREE)
    holder.core.on_ring_changed(holder.now)
    assert holder.due() == []
    batches = dict(batches_in(holder.run(2.0)))
    assert batches[ONE].withdrawn == (TASK.task_id,)
    assert batches[THREE].held == (held_of(TASK),)
    assert TWO not in batches


def test_a_ring_change_is_worked_off_in_slices() -> None:
    holder = Holder()
    holder.default = (ONE,)
    names = [
        held_of(manifest_named(f"task {number}", pieces=1))
        for number in range(SWEEP_BATCH_SIZE + 1)
    ]
    for held in names:
        holder.core.announce(held, 0.0)
    holder.run(0.0)
    holder.default = (TWO,)
    holder.core.on_ring_changed(holder.now)
    sent = batches_in(holder.run(2.0))
    told = [held for replica, batch in sent if replica == TWO for held in batch.held]
    assert sorted(told, key=lambda held: held.task_id) == sorted(
        names, key=lambda held: held.task_id
    )


def test_a_ring_that_changes_again_and_again_delays_no_task_for_ever() -> None:
    holder = Holder()
    for number in range(2 * SWEEP_BATCH_SIZE):
        holder.core.announce(held_of(manifest_named(f"task {number}", pieces=1)), 0.0)
    holder.run(0.0)
    holder.default = (THREE,)
    told: set[bytes] = set()
    for _ in range(2):
        holder.core.on_ring_changed(holder.now)
        holder.now += MAX_REANNOUNCE_DELAY_S  # enough for one sweep batch
        sent = [batch for replica, batch in batches_in(holder.run(0.0)) if replica == THREE]
        told |= {held.task_id for batch in sent for held in batch.held}
    assert len(told) == 2 * SWEEP_BATCH_SIZE


def test_a_dead_replica_is_forgotten_and_told_all_when_it_is_back(holder: Holder) -> None:
    holder.dead.add(ONE)
    holder.default = (TWO,)
    holder.core.on_ring_changed(holder.now)
    assert not [sent for sent in holder.run(60.0) if sent.replica == ONE]
    holder.dead.clear()
    holder.default = (ONE, TWO)
    holder.core.on_ring_changed(holder.now)
    ((_, batch),) = batches_in(holder.run(2.0))
    assert (batch.fresh, batch.held) == (True, (held_of(TASK),))


def test_a_batch_that_is_not_answered_is_sent_again_with_growing_pauses() -> None:
    holder = Holder()
    holder.default = (ONE,)
    holder.core.announce(held_of(TASK), 0.0)
    times: list[float] = []
    for _ in range(5):
        due = holder.core.next_timeout()
        assert due is not None
        holder.now = max(holder.now, due)
        times.append(holder.now)
        sent = the_batch(holder.due())
        assert sent.message == AnnounceBatch(fresh=True, held=(held_of(TASK),))
        holder.core.on_failure(sent, holder.now)
    pauses = [after - before for before, after in pairwise(times)]
    assert pauses == sorted(pauses)
    assert pauses[-1] > 1.0


def test_entries_of_a_lost_batch_go_out_before_newer_ones() -> None:
    holder = Holder()
    holder.default = (ONE,)
    holder.core.announce(held_of(TASK), 0.0)
    lost = the_batch(holder.due())
    holder.core.announce(held_of(OTHER), 0.0)
    holder.core.on_failure(lost, holder.now)
    ((_, batch),) = batches_in(holder.run(1.0))
    assert batch.held == (held_of(TASK), held_of(OTHER))


def test_a_replica_that_is_back_before_the_ring_changes_is_told_all(holder: Holder) -> None:
    holder.dead.add(ONE)
    holder.core.on_members_changed(holder.now)
    assert not [sent for sent in holder.run(1.0) if sent.replica == ONE]
    holder.dead.clear()
    holder.core.on_members_changed(holder.now)
    ((_, batch),) = batches_in(holder.run(1.0))
    assert (batch.fresh, batch.held) == (True, (held_of(TASK),))


def test_a_late_answer_to_a_batch_given_up_is_ignored(holder: Holder) -> None:
    holder.core.announce(held_of(OTHER), holder.now)
    sent = the_batch(holder.due())
    holder.dead.add(ONE)
    holder.core.on_ring_changed(holder.now)
    assert holder.answer(sent, AnnounceResponse(unknown=(OTHER.task_id,))) == []


def test_a_missing_record_is_restored_and_the_entry_repeated(holder: Holder) -> None:
    holder.core.announce(held_of(OTHER), holder.now)
    sent = the_batch(holder.due())
    assert holder.answer(sent, AnnounceResponse(unknown=(OTHER.task_id,))) == [
        RestoreRecord(OTHER.task_id)
    ]
    again = [batch.held for replica, batch in batches_in(holder.run(2.0)) if replica == ONE]
    assert again == [(held_of(OTHER),)]
    assert not batches_in(holder.run(60.0))


def test_a_task_counts_as_taken_once_its_record_is_back(holder: Holder) -> None:
    holder.default = (ONE,)
    holder.core.announce(held_of(OTHER), holder.now)
    holder.answer(the_batch(holder.due()), AnnounceResponse(unknown=(OTHER.task_id,)))
    assert not holder.core.is_confirmed(OTHER.task_id, holder.now)
    holder.run(2.0)
    assert holder.core.is_confirmed(OTHER.task_id, holder.now)


def test_a_deletion_is_handed_on_and_the_entry_not_counted_as_told(holder: Holder) -> None:
    holder.core.announce(held_of(OTHER), holder.now)
    sent = the_batch(holder.due())
    tombstone = tombstone_of(OTHER)
    proof = DeletionProof(task_id=OTHER.task_id, tombstone=tombstone.signed, manifest=OTHER.signed)
    assert holder.answer(sent, AnnounceResponse(deleted=(proof,))) == [DropDeletedTask(proof)]
    holder.core.withdraw(OTHER.task_id)
    assert not [one for one in holder.run(4.0) if one.replica == ONE]


def test_a_replica_cannot_have_a_task_dropped_that_it_was_not_told_of(holder: Holder) -> None:
    holder.replicas[OTHER.task_id] = (TWO,)
    holder.core.announce(held_of(OTHER), holder.now)
    third = manifest_named("c")
    holder.core.announce(held_of(third), holder.now)
    sent = the_batch(holder.due())
    empty = Signed(b"", bytes(32), bytes(64))
    proof = DeletionProof(task_id=OTHER.task_id, tombstone=empty, manifest=empty)
    assert holder.answer(sent, AnnounceResponse(deleted=(proof,))) == []


def test_settled_means_told_where_it_can_be(holder: Holder) -> None:
    holder.core.announce(held_of(OTHER), holder.now)
    assert not holder.core.is_flushed(OTHER.task_id)
    effects = holder.due()
    first, second = the_batch(effects, ONE), the_batch(effects, TWO)
    holder.take(first)
    assert not holder.core.is_flushed(OTHER.task_id)
    holder.core.on_failure(second, holder.now)
    assert holder.core.is_flushed(OTHER.task_id)


def test_an_earlier_refusal_does_not_settle_a_task_that_is_held_again(holder: Holder) -> None:
    holder.core.announce(held_of(OTHER), holder.now)
    effects = holder.due()
    holder.take(the_batch(effects, ONE))
    holder.answer(the_batch(effects, TWO), AnnounceResponse(refused=(OTHER.task_id,)))
    assert holder.core.is_flushed(OTHER.task_id)
    holder.core.withdraw(OTHER.task_id)
    holder.run(0.0)
    holder.core.announce(held_of(OTHER), holder.now)
    holder.take(the_batch(holder.due(), ONE))
    assert not holder.core.is_flushed(OTHER.task_id)


def test_with_no_replica_nothing_is_settled() -> None:
    holder = Holder()
    holder.default = ()
    holder.core.announce(held_of(TASK), 0.0)
    assert not holder.core.is_flushed(TASK.task_id)


def test_a_task_counts_as_taken_only_while_its_replicas_answer(holder: Holder) -> None:
    assert holder.core.is_confirmed(TASK.task_id, holder.now)
    later = holder.now + 2 * LEASE_RENEWAL_INTERVAL_S
    assert not holder.core.is_confirmed(TASK.task_id, later), "a stale response should not count"


def test_a_task_counts_as_taken_while_the_next_heartbeat_is_on_its_way() -> None:
    holder = Holder()
    holder.default = (ONE,)
    holder.core.announce(held_of(TASK), 0.0)
    holder.run(0.0)
    due = holder.core.next_timeout()
    assert due is not None
    assert holder.core.is_confirmed(TASK.task_id, due + HEARTBEAT_GRACE_S)
    assert not holder.core.is_confirmed(TASK.task_id, due + 1.1 * HEARTBEAT_GRACE_S)


def test_heartbeats_without_an_answer_do_not_make_the_last_answer_recent(holder: Holder) -> None:
    end = holder.now + 60.0
    while (due := holder.core.next_timeout()) is not None and due <= end:
        holder.now = due
        for heartbeat in holder.due():
            assert isinstance(heartbeat, SendToReplica)
            holder.core.on_failure(heartbeat, due + 5.0)
            assert not holder.core.is_confirmed(TASK.task_id, due + 5.0)


def test_a_dropped_task_is_settled_once_all_replicas_that_answer_know(holder: Holder) -> None:
    holder.core.withdraw(TASK.task_id)
    effects = holder.due()
    assert not holder.core.is_flushed(TASK.task_id)
    holder.take(the_batch(effects, ONE))
    assert not holder.core.is_flushed(TASK.task_id)
    holder.core.on_failure(the_batch(effects, TWO), holder.now)
    assert holder.core.is_flushed(TASK.task_id)


def test_the_pause_doubles_with_each_refusal_of_one_task() -> None:
    line, now = AnnounceQueue(), 0.0
    pauses: list[float] = []
    for _ in range(12):
        line.schedule_retry(TASK.task_id, now, jitter=1.0)
        pauses.append(line.due_at[TASK.task_id] - now)
        now = line.due_at[TASK.task_id]
        line.promote_due_tasks(now)
    assert pauses == [1, 2, 4, 8, 16, 32, *[MAX_ENTRY_BACKOFF_S] * 6]


def test_after_an_answer_the_pauses_are_short_again() -> None:
    line = AnnounceQueue()
    pauses: list[float] = []
    for _ in range(9):
        line.back_off(0.0, jitter=1.0)
        pauses.append(line.retry_at)
    assert pauses == [INITIAL_BACKOFF_S, 0.5, 1, 2, 4, 8, 16, MAX_BACKOFF_S, MAX_BACKOFF_S]
    line.record_success(heartbeat_at=10.0)
    line.back_off(0.0, jitter=1.0)
    assert line.retry_at == INITIAL_BACKOFF_S
