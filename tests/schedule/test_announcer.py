"""Tests for the sans-I/O `Announcer`."""

import math
import random
from collections.abc import Iterable
from itertools import pairwise

import pytest

from gossipcache.model.ids import BlobId, NodeId, TaskId
from gossipcache.protocol.codec import MAX_MESSAGE_BYTES, encode
from gossipcache.protocol.manifest import MAX_PIECES
from gossipcache.protocol.messages.schedule import (
    MAX_OTHER_BLOBS,
    AnnounceBatch,
    AnnouncedTask,
    AnnounceResponse,
    HeartbeatRequest,
    HeartbeatResponse,
)
from gossipcache.schedule.announcer import (
    CHANGE_NOTICE_TTL_S,
    COPY_BATCH_INTERVAL_S,
    HEARTBEAT_GRACE_S,
    HEARTBEAT_INTERVAL_S,
    MAX_REANNOUNCE_DELAY_S,
    MAX_UNBATCHED_COPIES,
    REBALANCE_BATCH_SIZE,
    REJECTION_BACKOFF,
    REQUEST_BACKOFF,
    AnnounceQueue,
    Announcer,
    AnnouncerEffect,
    ReportChanged,
    ReportUnknown,
    SendToReplica,
)
from gossipcache.schedule.signing import sign_announcement
from tests.fakes.identities import identity
from tests.fakes.manifests import make_signed_manifest
from tests.schedule.fixtures import make_entry

REPLICA_1, REPLICA_2, REPLICA_3 = (identity(number).node_id for number in (101, 102, 103))
TASK = make_signed_manifest("a")
OTHER_TASK = make_signed_manifest("b")


class AnnouncerHarness:
    """An `Announcer` with a manual clock and scripted replicas."""

    def __init__(self) -> None:
        self.replicas: dict[TaskId, tuple[NodeId, ...]] = {}
        self.default_replicas: tuple[NodeId, ...] = (REPLICA_1, REPLICA_2)
        self.dead: set[NodeId] = set()
        self.now = 0.0
        self.announcer = Announcer(
            lambda task_id: self.replicas.get(task_id, self.default_replicas),
            lambda node_id: node_id not in self.dead,
            random.Random(1),
        )

    def poll(self) -> list[AnnouncerEffect]:
        """Return the effects that are due at the current time."""
        return self.announcer.handle_timeout(self.now)

    def poll_batches(self) -> dict[NodeId, AnnounceBatch]:
        """Return the batches that are due at the current time, by replica."""
        return dict(extract_batches(self.poll()))

    def advance(self, seconds: float, acknowledge: bool = True) -> list[SendToReplica]:
        """Advance the clock, acknowledging every request, and return the requests."""
        sent: list[SendToReplica] = []
        end = self.now + seconds
        while (due := self.announcer.next_timeout()) <= end:
            self.now = max(self.now, due)
            for effect in self.poll():
                assert isinstance(effect, SendToReplica)
                sent.append(effect)
                if acknowledge:
                    self.acknowledge(effect)
        self.now = end
        return sent

    def acknowledge(self, sent: SendToReplica) -> None:
        """Respond to `sent` with success."""
        is_batch = isinstance(sent.message, AnnounceBatch)
        assert self.respond(sent, AnnounceResponse() if is_batch else HeartbeatResponse()) == []

    def respond(
        self, sent: SendToReplica, response: AnnounceResponse | HeartbeatResponse
    ) -> list[AnnouncerEffect]:
        return self.announcer.on_response(sent, response, self.now)


def extract_batches(effects: Iterable[AnnouncerEffect]) -> list[tuple[NodeId, AnnounceBatch]]:
    return [
        (effect.replica, effect.message)
        for effect in effects
        if isinstance(effect, SendToReplica) and isinstance(effect.message, AnnounceBatch)
    ]


def get_single_batch(effects: list[AnnouncerEffect], replica: NodeId = REPLICA_1) -> SendToReplica:
    (sent,) = [
        effect
        for effect in effects
        if isinstance(effect, SendToReplica) and effect.replica == replica
    ]
    assert isinstance(sent.message, AnnounceBatch)
    return sent


@pytest.fixture
def holder() -> AnnouncerHarness:
    """Return a holder that has already announced `TASK` to both of its replicas."""
    holder = AnnouncerHarness()
    holder.announcer.announce(make_entry(TASK), 0.0)
    holder.advance(0.0)
    return holder


def test_new_task_is_announced_to_all_replicas_immediately() -> None:
    holder = AnnouncerHarness()
    holder.announcer.announce(make_entry(TASK), 0.0)
    batches = holder.poll_batches()
    assert {replica: batch.held for replica, batch in batches.items()} == {
        REPLICA_1: (make_entry(TASK),),
        REPLICA_2: (make_entry(TASK),),
    }
    assert all(batch.fresh for batch in batches.values())


def test_unchanged_entry_is_not_resent(holder: AnnouncerHarness) -> None:
    holder.announcer.announce(make_entry(TASK), 0.0)
    assert holder.poll() == []


@pytest.mark.parametrize("other_blob_count", [0, MAX_OTHER_BLOBS])
def test_many_tasks_are_split_into_sequential_batches_that_fit(other_blob_count: int) -> None:
    holder = AnnouncerHarness()
    holder.default_replicas = (REPLICA_1,)
    others = (BlobId(bytes(32)),) * other_blob_count
    entries = [
        AnnouncedTask(
            TaskId(number.to_bytes(32, "big")),
            2**62,
            BlobId(bytes(32)),
            MAX_PIECES,
            MAX_PIECES,
            True,
            others,
        )
        for number in range(2000)
    ]
    for entry in entries:
        holder.announcer.announce(entry, 0.0)
    effects = holder.poll()
    ((_, first),) = extract_batches(effects)
    request = sign_announcement(first, identity(1), cluster_id=bytes(8), replica=REPLICA_1)
    assert MAX_MESSAGE_BYTES // 2 < len(encode(request)) <= MAX_MESSAGE_BYTES
    holder.acknowledge(get_single_batch(effects))
    rest = [batch for _, batch in extract_batches(holder.advance(0.0))]
    assert [held for batch in (first, *rest) for held in batch.held] == entries
    assert not any(batch.fresh for batch in rest)


def test_progress_is_coalesced_and_completion_is_immediate(holder: AnnouncerHarness) -> None:
    partial = make_signed_manifest("partial")
    holder.announcer.announce(make_entry(partial, 0), holder.now)
    holder.advance(0.0)
    for pieces in range(1, 6):
        holder.announcer.announce(make_entry(partial, pieces), holder.now)
    assert holder.poll() == []
    announced = [batch.held for _, batch in extract_batches(holder.advance(1.0))]
    assert announced == [(make_entry(partial, 5),)] * 2
    holder.announcer.announce(make_entry(partial), holder.now)
    assert set(holder.poll_batches()) == {REPLICA_1, REPLICA_2}


def test_withdrawal_is_sent_to_all_replicas(holder: AnnouncerHarness) -> None:
    holder.announcer.withdraw(TASK.task_id)
    batches = holder.poll_batches()
    assert {batch.withdrawn for batch in batches.values()} == {(TASK.task_id,)}
    assert set(batches) == {REPLICA_1, REPLICA_2}


def test_failed_withdrawal_is_retried(holder: AnnouncerHarness) -> None:
    holder.announcer.withdraw(TASK.task_id)
    effects = holder.poll()
    holder.acknowledge(get_single_batch(effects, REPLICA_2))
    holder.announcer.on_failure(get_single_batch(effects, REPLICA_1), holder.now)
    assert holder.poll() == []
    ((replica, batch),) = extract_batches(holder.advance(1.0))
    assert (replica, batch.withdrawn) == (REPLICA_1, (TASK.task_id,))


def test_unannounced_task_is_not_withdrawn() -> None:
    holder = AnnouncerHarness()
    holder.announcer.announce(make_entry(TASK), 0.0)
    holder.announcer.withdraw(TASK.task_id)
    assert holder.poll() == []
    assert holder.announcer.next_timeout() == math.inf


def test_heartbeat_covers_only_that_replicas_entries(holder: AnnouncerHarness) -> None:
    holder.replicas[OTHER_TASK.task_id] = (REPLICA_1,)
    holder.announcer.announce(make_entry(OTHER_TASK), 0.0)
    holder.advance(0.0)
    heartbeats = [
        (sent.replica, sent.message.entries)
        for sent in holder.advance(30.0)
        if isinstance(sent.message, HeartbeatRequest)
    ]
    assert dict(heartbeats) == {REPLICA_1: 2, REPLICA_2: 1}
    assert 8 <= len(heartbeats) <= 16


def test_resync_response_triggers_full_announcement(holder: AnnouncerHarness) -> None:
    holder.now = 10.0
    (heartbeat, _) = holder.poll()
    assert isinstance(heartbeat, SendToReplica)
    assert isinstance(heartbeat.message, HeartbeatRequest)
    assert holder.respond(heartbeat, HeartbeatResponse(resync=True)) == []
    (batch,) = holder.poll_batches().values()
    assert (batch.fresh, batch.held) == (True, (make_entry(TASK),))


def test_ring_change_announces_to_new_replica_and_withdraws_from_old(
    holder: AnnouncerHarness,
) -> None:
    holder.default_replicas = (REPLICA_2, REPLICA_3)
    holder.announcer.on_ring_changed(holder.now)
    assert holder.poll() == []
    batches = dict(extract_batches(holder.advance(2.0)))
    assert batches[REPLICA_1].withdrawn == (TASK.task_id,)
    assert batches[REPLICA_3].held == (make_entry(TASK),)
    assert REPLICA_2 not in batches


@pytest.mark.slow
def test_rebalance_after_ring_change_covers_more_than_one_batch() -> None:
    holder = AnnouncerHarness()
    holder.default_replicas = (REPLICA_1,)
    entries = [
        make_entry(make_signed_manifest(f"task {number}", pieces=1))
        for number in range(REBALANCE_BATCH_SIZE + 1)
    ]
    for held in entries:
        holder.announcer.announce(held, 0.0)
    holder.advance(0.0)
    holder.default_replicas = (REPLICA_2,)
    holder.announcer.on_ring_changed(holder.now)
    sent = extract_batches(holder.advance(2.0))
    announced = [held for replica, batch in sent if replica == REPLICA_2 for held in batch.held]
    assert sorted(announced, key=lambda held: held.task_id) == sorted(
        entries, key=lambda held: held.task_id
    )


@pytest.mark.slow
def test_repeated_ring_changes_do_not_starve_tasks() -> None:
    holder = AnnouncerHarness()
    for number in range(2 * REBALANCE_BATCH_SIZE):
        holder.announcer.announce(make_entry(make_signed_manifest(f"task {number}", pieces=1)), 0.0)
    holder.advance(0.0)
    holder.default_replicas = (REPLICA_3,)
    announced: set[bytes] = set()
    for _ in range(2):
        holder.announcer.on_ring_changed(holder.now)
        holder.now += MAX_REANNOUNCE_DELAY_S  # enough for one sweep batch
        sent = [
            batch for replica, batch in extract_batches(holder.advance(0.0)) if replica == REPLICA_3
        ]
        announced |= {held.task_id for batch in sent for held in batch.held}
    assert len(announced) == 2 * REBALANCE_BATCH_SIZE


def test_replica_that_rejoins_ring_gets_full_announcement(holder: AnnouncerHarness) -> None:
    holder.dead.add(REPLICA_1)
    holder.default_replicas = (REPLICA_2,)
    holder.announcer.on_ring_changed(holder.now)
    assert not [sent for sent in holder.advance(60.0) if sent.replica == REPLICA_1]
    holder.dead.clear()
    holder.default_replicas = (REPLICA_1, REPLICA_2)
    holder.announcer.on_ring_changed(holder.now)
    ((_, batch),) = extract_batches(holder.advance(2.0))
    assert (batch.fresh, batch.held) == (True, (make_entry(TASK),))


def test_failed_batch_is_retried_with_backoff() -> None:
    holder = AnnouncerHarness()
    holder.default_replicas = (REPLICA_1,)
    holder.announcer.announce(make_entry(TASK), 0.0)
    times: list[float] = []
    for _ in range(5):
        due = holder.announcer.next_timeout()
        assert due < math.inf
        holder.now = max(holder.now, due)
        times.append(holder.now)
        sent = get_single_batch(holder.poll())
        assert sent.message == AnnounceBatch(fresh=True, held=(make_entry(TASK),))
        holder.announcer.on_failure(sent, holder.now)
    delays = [after - before for before, after in pairwise(times)]
    assert delays == sorted(delays)
    assert delays[-1] > 1.0


def test_failed_entries_are_resent_before_newer_ones() -> None:
    holder = AnnouncerHarness()
    holder.default_replicas = (REPLICA_1,)
    holder.announcer.announce(make_entry(TASK), 0.0)
    lost = get_single_batch(holder.poll())
    holder.announcer.announce(make_entry(OTHER_TASK), 0.0)
    holder.announcer.on_failure(lost, holder.now)
    ((_, batch),) = extract_batches(holder.advance(1.0))
    assert batch.held == (make_entry(TASK), make_entry(OTHER_TASK))


def test_replica_that_recovers_before_ring_change_gets_full_announcement(
    holder: AnnouncerHarness,
) -> None:
    holder.dead.add(REPLICA_1)
    holder.announcer.on_members_changed(holder.now)
    assert not [sent for sent in holder.advance(1.0) if sent.replica == REPLICA_1]
    holder.dead.clear()
    holder.announcer.on_members_changed(holder.now)
    ((_, batch),) = extract_batches(holder.advance(1.0))
    assert (batch.fresh, batch.held) == (True, (make_entry(TASK),))


def test_response_from_replica_marked_dead_is_ignored(holder: AnnouncerHarness) -> None:
    holder.announcer.announce(make_entry(OTHER_TASK), holder.now)
    sent = get_single_batch(holder.poll())
    holder.dead.add(REPLICA_1)
    holder.announcer.on_ring_changed(holder.now)
    assert holder.respond(sent, AnnounceResponse(unknown=(OTHER_TASK.task_id,))) == []


def test_unknown_task_is_reported_and_retried(holder: AnnouncerHarness) -> None:
    holder.announcer.announce(make_entry(OTHER_TASK), holder.now)
    sent = get_single_batch(holder.poll())
    assert holder.respond(sent, AnnounceResponse(unknown=(OTHER_TASK.task_id,))) == [
        ReportUnknown((OTHER_TASK.task_id,))
    ]
    retried = [
        batch.held
        for replica, batch in extract_batches(holder.advance(2.0))
        if replica == REPLICA_1
    ]
    assert retried == [(make_entry(OTHER_TASK),)]
    assert not extract_batches(holder.advance(60.0))


def test_task_is_confirmed_after_record_is_restored(holder: AnnouncerHarness) -> None:
    holder.default_replicas = (REPLICA_1,)
    holder.announcer.announce(make_entry(OTHER_TASK), holder.now)
    holder.respond(get_single_batch(holder.poll()), AnnounceResponse(unknown=(OTHER_TASK.task_id,)))
    assert not holder.announcer.is_recently_acknowledged(OTHER_TASK.task_id, holder.now)
    holder.advance(2.0)
    assert holder.announcer.is_recently_acknowledged(OTHER_TASK.task_id, holder.now)


def report_change(holder: AnnouncerHarness, *task_ids: TaskId) -> list[AnnouncerEffect]:
    """Respond to the next heartbeats, one of them with a change notice."""
    holder.now += 2 * HEARTBEAT_INTERVAL_S
    first, second = (effect for effect in holder.poll() if isinstance(effect, SendToReplica))
    holder.acknowledge(first)
    return holder.respond(second, HeartbeatResponse(changed=task_ids))


def test_task_is_unconfirmed_until_new_version_when_one_replica_reports_change(
    holder: AnnouncerHarness,
) -> None:
    effects = report_change(holder, TASK.task_id, OTHER_TASK.task_id)
    assert effects == [ReportChanged((TASK.task_id,))]
    assert not extract_batches(holder.advance(20.0))
    assert not holder.announcer.is_recently_acknowledged(TASK.task_id, holder.now)
    holder.announcer.announce(make_entry(TASK, version=2), holder.now)
    holder.advance(0.0)
    assert holder.announcer.is_recently_acknowledged(TASK.task_id, holder.now)


def test_change_notice_expires_when_not_repeated(holder: AnnouncerHarness) -> None:
    report_change(holder, TASK.task_id)
    holder.advance(CHANGE_NOTICE_TTL_S + 1)
    assert holder.announcer.is_recently_acknowledged(TASK.task_id, holder.now)


def test_change_notice_is_ignored_when_newer_version_is_queued(holder: AnnouncerHarness) -> None:
    holder.announcer.announce(make_entry(TASK, version=2), holder.now)
    assert report_change(holder, TASK.task_id) == []


def test_heartbeats_continue_when_batches_never_stop(holder: AnnouncerHarness) -> None:
    sent: list[SendToReplica] = []
    for version in range(2, 9):
        holder.announcer.announce(make_entry(OTHER_TASK, version=version), holder.now)
        sent += holder.advance(1.0)
    assert sum(isinstance(request.message, HeartbeatRequest) for request in sent) == 2


def test_failed_batch_is_retried_before_heartbeat(holder: AnnouncerHarness) -> None:
    holder.announcer.announce(make_entry(OTHER_TASK), holder.now)
    holder.announcer.on_failure(get_single_batch(holder.poll()), holder.now)
    holder.now += 2 * HEARTBEAT_INTERVAL_S
    get_single_batch(holder.poll())


def test_is_flushed_skips_unreachable_replica(holder: AnnouncerHarness) -> None:
    holder.announcer.announce(make_entry(OTHER_TASK), holder.now)
    assert not holder.announcer.is_update_delivered(OTHER_TASK.task_id)
    effects = holder.poll()
    first, second = get_single_batch(effects, REPLICA_1), get_single_batch(effects, REPLICA_2)
    holder.acknowledge(first)
    assert not holder.announcer.is_update_delivered(OTHER_TASK.task_id)
    holder.announcer.on_failure(second, holder.now)
    assert holder.announcer.is_update_delivered(OTHER_TASK.task_id)


def test_is_flushed_ignores_rejection_of_earlier_announcement(holder: AnnouncerHarness) -> None:
    holder.announcer.announce(make_entry(OTHER_TASK), holder.now)
    effects = holder.poll()
    holder.acknowledge(get_single_batch(effects, REPLICA_1))
    holder.respond(
        get_single_batch(effects, REPLICA_2), AnnounceResponse(refused=(OTHER_TASK.task_id,))
    )
    assert holder.announcer.is_update_delivered(OTHER_TASK.task_id)
    holder.announcer.withdraw(OTHER_TASK.task_id)
    holder.advance(0.0)
    holder.announcer.announce(make_entry(OTHER_TASK), holder.now)
    holder.acknowledge(get_single_batch(holder.poll(), REPLICA_1))
    assert not holder.announcer.is_update_delivered(OTHER_TASK.task_id)


def test_is_flushed_is_false_without_replicas() -> None:
    holder = AnnouncerHarness()
    holder.default_replicas = ()
    holder.announcer.announce(make_entry(TASK), 0.0)
    assert not holder.announcer.is_update_delivered(TASK.task_id)


def test_is_confirmed_expires_without_responses(holder: AnnouncerHarness) -> None:
    assert holder.announcer.is_recently_acknowledged(TASK.task_id, holder.now)
    later = holder.now + 2 * HEARTBEAT_INTERVAL_S
    assert not holder.announcer.is_recently_acknowledged(TASK.task_id, later), (
        "a stale response should not count"
    )


def test_is_confirmed_allows_grace_period_for_heartbeat() -> None:
    holder = AnnouncerHarness()
    holder.default_replicas = (REPLICA_1,)
    holder.announcer.announce(make_entry(TASK), 0.0)
    holder.advance(0.0)
    due = holder.announcer.next_timeout()
    assert due < math.inf
    assert holder.announcer.is_recently_acknowledged(TASK.task_id, due + HEARTBEAT_GRACE_S)
    assert not holder.announcer.is_recently_acknowledged(
        TASK.task_id, due + 1.1 * HEARTBEAT_GRACE_S
    )


def test_failed_heartbeats_do_not_renew_confirmation(holder: AnnouncerHarness) -> None:
    end = holder.now + 60.0
    while (due := holder.announcer.next_timeout()) <= end:
        holder.now = due
        for heartbeat in holder.poll():
            assert isinstance(heartbeat, SendToReplica)
            holder.announcer.on_failure(heartbeat, due + 5.0)
            assert not holder.announcer.is_recently_acknowledged(TASK.task_id, due + 5.0)


def test_withdrawal_is_flushed_once_reachable_replicas_respond(holder: AnnouncerHarness) -> None:
    holder.announcer.withdraw(TASK.task_id)
    effects = holder.poll()
    assert not holder.announcer.is_update_delivered(TASK.task_id)
    holder.acknowledge(get_single_batch(effects, REPLICA_1))
    assert not holder.announcer.is_update_delivered(TASK.task_id)
    holder.announcer.on_failure(get_single_batch(effects, REPLICA_2), holder.now)
    assert holder.announcer.is_update_delivered(TASK.task_id)


def test_entry_backoff_doubles_with_each_rejection() -> None:
    queue, now = AnnounceQueue(), 0.0
    delays: list[float] = []
    for _ in range(12):
        queue.schedule_retry(TASK.task_id, now, jitter=1.0)
        delays.append(queue.due_at[TASK.task_id] - now)
        now = queue.due_at[TASK.task_id]
        queue.mark_due_tasks_ready(now)
    assert delays == [1, 2, 4, 8, 16, 32, *[REJECTION_BACKOFF.longest_s] * 6]


def test_success_resets_backoff() -> None:
    queue = AnnounceQueue()
    delays: list[float] = []
    for _ in range(9):
        queue.back_off(0.0, jitter=1.0)
        delays.append(queue.retry_at)
    assert delays == [
        REQUEST_BACKOFF.first_s,
        0.5,
        1,
        2,
        4,
        8,
        16,
        *[REQUEST_BACKOFF.longest_s] * 2,
    ]
    queue.record_success()
    queue.back_off(0.0, jitter=1.0)
    assert queue.retry_at == REQUEST_BACKOFF.first_s


def announce_small_copies(harness: AnnouncerHarness, count: int) -> list[SendToReplica]:
    """Announce a download of one piece every 5 ms, and return the requests."""
    sent = []
    for number in range(count):
        task_id = TaskId(number.to_bytes(32))
        harness.announcer.announce(
            AnnouncedTask(task_id, 1, BlobId(task_id), 1, 1, True), harness.now
        )
        sent += harness.advance(0.005)
    return sent


def test_run_of_small_downloads_is_announced_in_batches() -> None:
    harness = AnnouncerHarness()
    assert len(announce_small_copies(harness, MAX_UNBATCHED_COPIES)) == 2 * MAX_UNBATCHED_COPIES
    sent = announce_small_copies(harness, 400) + harness.advance(COPY_BATCH_INTERVAL_S)
    assert len(sent) < 400 / 10
    assert harness.announcer.is_update_delivered(TaskId((399).to_bytes(32)))


def test_batched_download_is_announced_at_once_when_somebody_waits() -> None:
    harness, last = AnnouncerHarness(), TaskId((19).to_bytes(32))
    announce_small_copies(harness, 20)
    assert not harness.announcer.is_update_delivered(last)
    harness.announcer.expedite([last])
    harness.advance(0)
    assert harness.announcer.is_update_delivered(last)


def test_withdrawal_needs_no_request_when_download_was_never_announced():
    harness, last = AnnouncerHarness(), TaskId((19).to_bytes(32))
    announce_small_copies(harness, 20)
    harness.announcer.withdraw(last)
    assert harness.announcer.is_update_delivered(last)


def test_withdrawal_is_awaited_when_announcement_is_in_flight():
    harness, last = AnnouncerHarness(), TaskId((19).to_bytes(32))
    announce_small_copies(harness, 20)
    harness.announcer.expedite([last])
    in_flight = harness.advance(0, acknowledge=False)
    harness.announcer.withdraw(last)
    assert not harness.announcer.is_update_delivered(last)
    for sent in in_flight:
        harness.acknowledge(sent)
    assert not harness.announcer.is_update_delivered(last)
    harness.advance(0)
    assert harness.announcer.is_update_delivered(last)
