"""Tests for the sans-I/O `Scheduler`: announcements, expiry, sessions and assignments."""

import math
from typing import Any

import pytest

from gossipcache.errors import Busy, NotReady, ProtocolError
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.bitmap import bitmap_to_runs, indexes_to_bitmap
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.schedule import (
    STRIPE_COUNT,
    AnnouncedTask,
    AnnounceResponse,
    CopiesRequest,
    HeartbeatRequest,
    HeartbeatResponse,
    HolderEntry,
    LeaveTask,
    ParentReport,
    PieceNeed,
    ReportPiecesRequest,
    SampleKind,
    SampleTasksRequest,
    SessionResponse,
)
from gossipcache.protocol.signing import Identity
from gossipcache.schedule import holder_table
from gossipcache.schedule import scheduler as scheduler_module
from gossipcache.schedule.announced_set import AnnouncedSet
from gossipcache.schedule.assignments import (
    FREE_SLOT_TIMEOUT_S,
    MAX_CANDIDATES,
    MAX_CHILDREN_PER_PARENT,
    MAX_CROSS_ZONE_PARENTS,
    MAX_PARENTS_PER_CHILD,
    SMALL_BLOB_DEGREE,
    STRAGGLER_EXTRA_PARENTS,
)
from gossipcache.schedule.holder_table import (
    HEARTBEAT_TIMEOUT_S,
    MAX_OFFLINE_HOLDERS_PER_TASK,
    RECOUNT_BATCH_SIZE,
    SPARE_SAMPLE_SIZE,
)
from gossipcache.schedule.scheduler import (
    MAX_PIECES_PER_PEER,
    MAX_TOTAL_PIECES,
    PARENT_BAN_BACKOFF,
    PARENTS_KEPT_ON_STALL,
    REASSIGN_INTERVAL_S,
    SESSION_OVERHEAD_PIECES,
    STALL_TIMEOUT_S,
    PushAssignment,
)
from gossipcache.schedule.session import MIN_REPORT_INTERVAL_S
from gossipcache.schedule.shortages import ANNOUNCEMENT_WAIT_S
from gossipcache.schedule.swarm_state import STARVATION_TIMEOUT_S
from gossipcache.schedule.zone_stripes import FETCHER_STALL_TIMEOUT_S
from tests.fakes.identities import identity
from tests.fakes.manifests import PUBLISHER, make_signed_manifest, make_signed_tombstone
from tests.schedule.fixtures import FakeRecord, SchedulerHarness, make_entry

TASK = make_signed_manifest("a")
NEXT_TASK = make_signed_manifest("a", pieces=5, generation=2)
"""The version that replaces `TASK`."""
LARGE_TASK = make_signed_manifest("large", pieces=64)
SEED, OTHER_SEED = identity(2), identity(3)
CHILDREN = [identity(10 + number) for number in range(8)]
IDLE = PieceNeed(0, 0)
BLOCKED_ON_LAST_PIECE = PieceNeed(7, 8, is_blocked=True)


@pytest.fixture
def replica() -> SchedulerHarness:
    """Return a scheduler that has the record of `TASK` and an announcement from `SEED`."""
    replica = SchedulerHarness()
    replica.add_records(TASK)
    replica.announce(SEED, make_entry(TASK))
    return replica


def list_holders(
    replica: SchedulerHarness, manifest: SignedManifest = TASK
) -> list[tuple[NodeId, int]]:
    return [
        (NodeId(entry.node_id), entry.pieces)
        for entry in replica.scheduler.find_holders(manifest.task_id).holders
    ]


def send_heartbeat(
    replica: SchedulerHarness, node: Identity, *held: AnnouncedTask
) -> HeartbeatResponse:
    announced = AnnouncedSet()
    for entry in held:
        announced.put(entry)
    heartbeat = HeartbeatRequest(entries=len(announced), set_digest=announced.digest)
    return replica.scheduler.holders.on_heartbeat(heartbeat, node.node_id, replica.now)


def send_report(
    replica: SchedulerHarness,
    child: Identity,
    *have: int,
    session: int = 1,
    task: SignedManifest = TASK,
    **overrides: Any,
) -> SessionResponse:
    fields: dict[str, Any] = {
        "task_id": task.task_id,
        "blob_id": task.blob_id,
        "session": session,
        "have": tuple(bitmap_to_runs(indexes_to_bitmap(have, task.manifest.piece_count))),
        "reports": (),
        "failed": (),
    }
    return replica.scheduler.on_report(
        ReportPiecesRequest(**(fields | overrides)), child.node_id, replica.now
    )


def count_free_slots(replica: SchedulerHarness) -> int:
    """Register new children until one is not given the seed, and return how many were."""
    for count in range(MAX_CHILDREN_PER_PARENT + 1):
        if SEED.node_id not in replica.register(identity(400 + count), TASK).parents:
            return count
    raise AssertionError("the seed has too many children")


def advance(replica: SchedulerHarness, seconds: float) -> list[PushAssignment]:
    """Advance the clock and return the assignments that were pushed."""
    pushes: list[PushAssignment] = []
    end = replica.now + seconds
    while (due := replica.scheduler.next_timeout()) <= end:
        replica.now = max(replica.now, due)
        pushes += replica.scheduler.handle_timeout(replica.now)
    replica.now = end
    return pushes


class TestAnnouncements:
    def test_announced_holder_is_listed(self, replica: SchedulerHarness) -> None:
        assert replica.scheduler.find_holders(TASK.task_id).holders == (
            HolderEntry(SEED.node_id, 8, complete=True),
        )

    def test_holders_are_sorted_by_piece_count(self, replica: SchedulerHarness) -> None:
        replica.announce(identity(3), make_entry(TASK, 3))
        replica.announce(identity(4), make_entry(TASK, 5))
        assert [pieces for _, pieces in list_holders(replica)] == [8, 5, 3]

    def test_dead_holder_is_not_listed(self, replica: SchedulerHarness) -> None:
        replica.dead.add(SEED.node_id)
        assert list_holders(replica) == []

    def test_holder_is_listed_only_for_its_own_blobs(self, replica: SchedulerHarness) -> None:
        replica.announce(OTHER_SEED, make_entry(NEXT_TASK, 2))
        replica.announce(identity(4), make_entry(TASK, 1, other_blobs=(NEXT_TASK.blob_id,)))
        assert list_holders(replica) == [(SEED.node_id, 8), (identity(4).node_id, 1)]
        found = replica.scheduler.find_holders(TASK.task_id, NEXT_TASK.blob_id).holders
        assert [(entry.node_id, entry.complete) for entry in found] == [
            (identity(4).node_id, True),
            (OTHER_SEED.node_id, False),
        ]

    @pytest.mark.parametrize(
        ("version", "is_current", "expected"),
        [
            (1, True, AnnounceResponse(changed=(TASK.task_id,))),
            (1, False, AnnounceResponse(changed=(TASK.task_id,))),
            (2, True, AnnounceResponse()),
            (3, True, AnnounceResponse(unknown=(TASK.task_id,))),
            (3, False, AnnounceResponse()),
        ],
    )
    def test_entry_is_accepted_whatever_its_version(
        self, replica: SchedulerHarness, version: int, is_current: bool, expected: AnnounceResponse
    ) -> None:
        replica.add_records(NEXT_TASK)
        entry = make_entry(TASK, version=version, is_current=is_current)
        assert replica.announce(SEED, entry) == expected
        assert not send_heartbeat(replica, SEED, entry).resync

    def test_wrong_piece_count_is_not_listed(self, replica: SchedulerHarness) -> None:
        replica.announce(identity(4), make_entry(TASK, 5, piece_count=5))
        more_than_all = make_entry(TASK, 9)
        assert replica.announce(identity(3), more_than_all).refused == (TASK.task_id,)
        with pytest.raises(ProtocolError):
            replica.register(identity(3), TASK, piece_count=5)
        assert list_holders(replica) == [(SEED.node_id, 8)]

    def test_entries_that_predate_record_are_checked_against_it(
        self,
    ) -> None:
        replica = SchedulerHarness()
        replica.announce(identity(3), make_entry(TASK, 5, piece_count=5))
        replica.announce(SEED, make_entry(TASK))
        replica.register(identity(4), TASK, *range(5), piece_count=5)
        replica.add_records(TASK)
        assert list_holders(replica) == [(SEED.node_id, 8)]
        assert identity(3).node_id not in replica.register(identity(5), TASK).parents

    def test_register_accepts_unknown_manifest_with_other_piece_count(
        self, replica: SchedulerHarness
    ) -> None:
        later = make_signed_manifest("a", pieces=5)
        assert replica.register(identity(3), later).status == "assigned"

    def test_entry_without_record_is_accepted_and_flagged_unknown(
        self, replica: SchedulerHarness
    ) -> None:
        lost = make_signed_manifest("lost")
        assert replica.announce(SEED, make_entry(lost)).unknown == (lost.task_id,)
        assert list_holders(replica, lost) == [(SEED.node_id, 8)]

    def test_rejected_entry_removes_previous_entry(self, replica: SchedulerHarness) -> None:
        other = make_entry(make_signed_manifest("b"))
        replica.announce(SEED, other)
        assert replica.announce(SEED, make_entry(TASK, 9)).refused == (TASK.task_id,)
        assert not send_heartbeat(replica, SEED, other).resync

    def test_entry_is_refused_when_not_replica(self, replica: SchedulerHarness) -> None:
        elsewhere = make_signed_manifest("elsewhere")
        replica.foreign_tasks.add(elsewhere.task_id)
        assert replica.announce(SEED, make_entry(elsewhere)).refused == (elsewhere.task_id,)
        assert replica.scheduler.find_holders(elsewhere.task_id).replicas == (
            identity(101).node_id,
        )

    def test_entry_is_flagged_changed_when_task_is_deleted(self, replica: SchedulerHarness) -> None:
        replica.records[TASK.task_id] = FakeRecord(tombstone=make_signed_tombstone(TASK))
        assert replica.announce(identity(3), make_entry(TASK)).changed == (TASK.task_id,)
        assert list_holders(replica) == []

    def test_lost_holders_are_kept_when_record_is_renewed(self, replica: SchedulerHarness) -> None:
        replica.scheduler.on_member_down(SEED.node_id, replica.now)
        replica.write_record(TASK.task_id, FakeRecord(TASK, renewals=1))
        assert replica.scheduler.holders.list_offline_holders(TASK.task_id) == (SEED.node_id,)

    def test_fresh_batch_replaces_previous_entries(self, replica: SchedulerHarness) -> None:
        other = make_signed_manifest("b")
        replica.announce(SEED, make_entry(other), fresh=True)
        assert (list_holders(replica), list_holders(replica, other)) == ([], [(SEED.node_id, 8)])
        assert replica.scheduler.holders.list_offline_holders(TASK.task_id) == (), (
            "the node is online"
        )

    @pytest.mark.parametrize("has_copy", [True, False])
    def test_returning_holder_is_no_longer_lost(
        self, replica: SchedulerHarness, has_copy: bool
    ) -> None:
        replica.scheduler.on_member_down(SEED.node_id, replica.now)
        assert replica.scheduler.holders.list_offline_holders(TASK.task_id) == (SEED.node_id,)
        if has_copy:
            replica.announce(SEED, make_entry(TASK))
        else:
            replica.announce(SEED, withdrawn=(TASK.task_id,))
        assert replica.scheduler.holders.list_offline_holders(TASK.task_id) == ()

    @pytest.mark.parametrize(
        "later",
        [
            FakeRecord(NEXT_TASK),
            FakeRecord(tombstone=make_signed_tombstone(TASK)),
        ],
    )
    def test_lost_holders_are_cleared_when_task_is_replaced_or_deleted(
        self, replica: SchedulerHarness, later: FakeRecord
    ) -> None:
        replica.scheduler.on_member_down(SEED.node_id, replica.now)
        replica.records[TASK.task_id] = later
        replica.scheduler.on_record_changed(TASK.task_id)
        assert replica.scheduler.holders.list_offline_holders(TASK.task_id) == ()

    def test_full_index_enforces_equal_quota_but_accepts_updates(
        self, replica: SchedulerHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(holder_table, "MAX_TOTAL_ENTRIES", 2)
        other, second, third = identity(3), make_signed_manifest("b"), make_signed_manifest("c")
        assert replica.announce(other, make_entry(second, 1)).refused == ()
        for _ in range(2):
            response = replica.announce(other, make_entry(second), make_entry(third))
            assert response.refused == (third.task_id,)
        assert list_holders(replica, second) == [(other.node_id, 8)]
        replica.announce(SEED, withdrawn=(TASK.task_id,))
        assert replica.announce(other, make_entry(third)).refused == (), (
            "the withdrawal freed an entry"
        )

    def test_only_complete_copies_of_live_tasks_are_recorded_as_lost(
        self, replica: SchedulerHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(holder_table, "MAX_TASKS_WITH_OFFLINE_HOLDERS", 2)
        partial, deleted, *complete = (make_signed_manifest(name) for name in "bcdef")
        replica.add_records(deleted)
        replica.announce(SEED, *map(make_entry, (*complete, deleted)), make_entry(partial, 3))
        replica.records[deleted.task_id] = FakeRecord(tombstone=make_signed_tombstone(deleted))
        replica.scheduler.on_record_changed(deleted.task_id)
        replica.scheduler.on_member_down(SEED.node_id, replica.now)
        lost = [
            task
            for task in (TASK, partial, deleted, *complete)
            if replica.scheduler.holders.list_offline_holders(task.task_id)
        ]
        assert lost == complete[1:], "only the most recent tasks are remembered"

    def test_partial_children_can_jointly_cover_task(self, replica: SchedulerHarness) -> None:
        replica.scheduler.on_member_down(SEED.node_id, replica.now)
        replica.register(CHILDREN[0], TASK, *range(5))
        assert not replica.scheduler.find_holders(TASK.task_id).covered
        replica.register(CHILDREN[1], TASK, *range(5, 8))
        assert replica.scheduler.find_holders(TASK.task_id).covered


class TestExpiry:
    def test_holder_is_removed_when_heartbeats_stop(self, replica: SchedulerHarness) -> None:
        advance(replica, HEARTBEAT_TIMEOUT_S - 1)
        assert list_holders(replica)
        advance(replica, 1)
        assert list_holders(replica) == []

    def test_heartbeat_renews_all_entries(self, replica: SchedulerHarness) -> None:
        other = make_entry(make_signed_manifest("b"))
        replica.announce(SEED, other)
        for _ in range(4):
            advance(replica, HEARTBEAT_TIMEOUT_S - 1)
            assert not send_heartbeat(replica, SEED, other, make_entry(TASK)).resync
        assert list_holders(replica)

    def test_heartbeat_with_wrong_digest_requests_resync(self, replica: SchedulerHarness) -> None:
        assert send_heartbeat(replica, SEED, make_entry(TASK, 7)).resync
        assert send_heartbeat(replica, SEED).resync
        assert send_heartbeat(replica, identity(3)).resync

    def test_heartbeat_of_one_holder_does_not_delay_expiry_of_another(
        self, replica: SchedulerHarness
    ) -> None:
        silent = identity(3)
        advance(replica, 1)
        replica.announce(silent, make_entry(TASK))
        advance(replica, 1)
        send_heartbeat(replica, SEED, make_entry(TASK))
        advance(replica, HEARTBEAT_TIMEOUT_S - 1)
        assert list_holders(replica) == [(SEED.node_id, 8)]

    def test_heartbeat_delivers_missed_deletion(self, replica: SchedulerHarness) -> None:
        replica.records[TASK.task_id] = FakeRecord(tombstone=make_signed_tombstone(TASK))
        replica.scheduler.on_record_changed(TASK.task_id)
        assert send_heartbeat(replica, SEED, make_entry(TASK)).changed == (TASK.task_id,)
        replica.announce(SEED, withdrawn=(TASK.task_id,))
        assert send_heartbeat(replica, SEED) == HeartbeatResponse()

    @pytest.mark.parametrize("later", [FakeRecord(NEXT_TASK), FakeRecord(TASK, renewals=1)])
    def test_heartbeat_repeats_change_until_new_version_is_announced(
        self, replica: SchedulerHarness, later: FakeRecord
    ) -> None:
        replica.write_record(TASK.task_id, later)
        for _ in range(2):
            response = send_heartbeat(replica, SEED, make_entry(TASK))
            assert response == HeartbeatResponse(changed=(TASK.task_id,))
        replica.announce(SEED, make_entry(TASK, version=2))
        assert send_heartbeat(replica, SEED, make_entry(TASK, version=2)) == HeartbeatResponse()


def sample(replica: SchedulerHarness, kind: SampleKind, node: Identity) -> tuple[bytes, ...]:
    request = SampleTasksRequest(kind=kind)
    return replica.scheduler.sample_tasks(request, node.node_id, replica.now).task_ids


class TestCopies:
    @pytest.mark.parametrize(
        "entry",
        [
            make_entry(TASK, 7),
            make_entry(TASK, is_current=False),
            make_entry(NEXT_TASK),
            make_entry(NEXT_TASK, other_blobs=(TASK.blob_id,)),
        ],
    )
    def test_holder_is_no_copy_when_partial_or_not_current(
        self, replica: SchedulerHarness, entry: AnnouncedTask
    ) -> None:
        replica.announce(OTHER_SEED, entry)
        holders, piece_count = replica.scheduler.holders, TASK.manifest.piece_count
        assert holders.list_copies(TASK.task_id, TASK.blob_id, piece_count) == [SEED.node_id]
        assert not holders.list_copies(TASK.task_id, TASK.blob_id, piece_count + 1)
        assert sample(replica, "spare", SEED) == ()

    def test_original_is_not_spare(self, replica: SchedulerHarness) -> None:
        replica.announce(OTHER_SEED, make_entry(TASK, is_original=True))
        assert sample(replica, "spare", OTHER_SEED) == ()
        assert sample(replica, "spare", SEED) == (TASK.task_id,)

    def test_task_is_spare_until_surplus_copy_is_withdrawn(self, replica: SchedulerHarness) -> None:
        replica.announce(OTHER_SEED, make_entry(TASK))
        replica.announce(CHILDREN[0], make_entry(TASK, 1))
        for holder in (SEED, OTHER_SEED):
            assert sample(replica, "spare", holder) == (TASK.task_id,)
        assert sample(replica, "spare", CHILDREN[0]) == ()
        replica.announce(OTHER_SEED, withdrawn=(TASK.task_id,))
        assert sample(replica, "spare", SEED) == sample(replica, "spare", OTHER_SEED) == ()

    def test_spare_sample_includes_changed_task(self, replica: SchedulerHarness) -> None:
        replica.write_record(TASK.task_id, FakeRecord(NEXT_TASK))
        assert sample(replica, "spare", SEED) == (TASK.task_id,)

    def test_lowest_copy_repairs_when_record_requires_more(self, replica: SchedulerHarness) -> None:
        lowest, other = sorted((SEED, OTHER_SEED), key=lambda node: node.node_id)
        replica.announce(OTHER_SEED, make_entry(TASK))
        replica.write_record(TASK.task_id, FakeRecord(make_signed_manifest("a", copies=3)))
        assert sample(replica, "under_replicated", lowest) == (TASK.task_id,)
        assert sample(replica, "under_replicated", other) == ()
        assert sample(replica, "spare", lowest) == ()
        replica.scheduler.on_member_down(lowest.node_id, replica.now)
        assert sample(replica, "under_replicated", other) == (TASK.task_id,)

    def test_repair_is_deferred_for_one_grace_period_when_nodes_keep_restarting(
        self, replica: SchedulerHarness
    ) -> None:
        replica.write_record(TASK.task_id, FakeRecord(make_signed_manifest("a", copies=2)))
        replica.restarting.add(OTHER_SEED.node_id)
        assert sample(replica, "under_replicated", SEED) == ()
        replica.now += 600.0
        assert sample(replica, "under_replicated", SEED) == (TASK.task_id,)

    def test_all_tasks_are_recounted_when_holder_dies(self, replica: SchedulerHarness) -> None:
        tasks = [make_signed_manifest(f"{number}") for number in range(RECOUNT_BATCH_SIZE + 9)]
        replica.add_records(*tasks)
        for holder in (SEED, OTHER_SEED):
            replica.announce(holder, *map(make_entry, tasks))
        first, second = (set(sample(replica, "spare", SEED)) for _ in range(2))
        assert len(first) == SPARE_SAMPLE_SIZE
        assert first != second
        replica.scheduler.on_member_down(OTHER_SEED.node_id, replica.now)
        advance(replica, 0.0)
        assert sample(replica, "spare", SEED) == ()

    def test_copies_are_none_when_not_replica(self, replica: SchedulerHarness) -> None:
        replica.foreign_tasks.add(LARGE_TASK.task_id)
        request = CopiesRequest(task_ids=(LARGE_TASK.task_id, TASK.task_id, TaskId(bytes(32))))
        assert replica.scheduler.find_copies(request).copies == (None, (SEED.node_id,), ())


class TestStalledParents:
    @pytest.mark.slow
    def test_parents_that_deliver_nothing_are_eventually_replaced(
        self, replica: SchedulerHarness
    ) -> None:
        malicious_peers = [identity(200 + number) for number in range(20)]
        child = CHILDREN[0]
        assigned_so_far: set[bytes] = set()
        for _ in range(12 * int(STALL_TIMEOUT_S / 10)):
            for holder in (*malicious_peers, SEED):
                replica.announce(holder, make_entry(TASK))
            if not assigned_so_far:
                assigned_so_far.update(replica.register(child, TASK).parents)
            assigned_so_far.update(send_report(replica, child).parents)
            advance(replica, 10.0)
        assert SEED.node_id in assigned_so_far

    def test_stalled_child_keeps_some_parents(self, replica: SchedulerHarness) -> None:
        for holder in (identity(200 + number) for number in range(3)):
            replica.announce(holder, make_entry(TASK))
        parents = replica.register(CHILDREN[0], TASK).parents
        for _ in range(2 * int(STALL_TIMEOUT_S / 10)):
            replica.announce(SEED, make_entry(TASK))
            for number in range(3):
                replica.announce(identity(200 + number), make_entry(TASK))
            found = send_report(replica, CHILDREN[0]).parents
            advance(replica, 10.0)
        assert found == parents[:PARENTS_KEPT_ON_STALL]

    def test_all_parents_are_kept_while_child_makes_progress(
        self, replica: SchedulerHarness
    ) -> None:
        replica.add_records(LARGE_TASK)
        announced = [SEED, *(identity(200 + number) for number in range(3))]
        for holder in announced:
            replica.announce(holder, make_entry(LARGE_TASK))
        parents = replica.register(CHILDREN[0], LARGE_TASK).parents
        for piece in range(2 * int(STALL_TIMEOUT_S / 10)):
            for holder in announced:
                replica.announce(holder, make_entry(LARGE_TASK))
            assert send_report(replica, CHILDREN[0], piece, task=LARGE_TASK).parents == parents
            advance(replica, 10.0)


class TestReaders:
    def test_idle_child_holds_no_slot(self, replica: SchedulerHarness) -> None:
        for child in CHILDREN:
            replica.register(child, TASK)
            send_report(replica, child, need=IDLE)
        advance(replica, REASSIGN_INTERVAL_S)
        assert count_free_slots(replica) == MAX_CHILDREN_PER_PARENT

    def test_idle_child_gets_parents_when_it_reads_again(self, replica: SchedulerHarness) -> None:
        assert replica.register(CHILDREN[0], TASK, need=IDLE).parents == ()
        assert send_report(replica, CHILDREN[0], need=PieceNeed(2, 4)).parents == (SEED.node_id,)

    def test_idle_child_releases_its_stripes(self, replica: SchedulerHarness) -> None:
        replica.zones = {SEED.node_id: "elsewhere"}
        assert replica.register(CHILDREN[0], TASK).shares
        send_report(replica, CHILDREN[0], need=IDLE)
        advance(replica, REASSIGN_INTERVAL_S)
        assert replica.register(CHILDREN[1], TASK).shares == 0b1111_1111

    @pytest.mark.parametrize("need", [PieceNeed(5, 2), PieceNeed(8, 100)])
    def test_child_is_idle_when_its_range_has_no_piece(
        self, replica: SchedulerHarness, need: PieceNeed
    ) -> None:
        assert replica.register(CHILDREN[0], TASK, need=need).parents == ()

    def test_reader_gets_only_partial_holders_of_its_range(self, replica: SchedulerHarness) -> None:
        replica.dead.add(SEED.node_id)
        for child in CHILDREN[:-1]:
            replica.register(child, TASK, *range(7), need=IDLE)
        replica.register(CHILDREN[-1], TASK, 7, need=IDLE)
        response = replica.register(identity(300), TASK, need=BLOCKED_ON_LAST_PIECE)
        assert response.parents == (CHILDREN[-1].node_id,)

    def test_blocked_reader_gets_full_holder_until_it_is_unblocked(
        self, replica: SchedulerHarness
    ) -> None:
        reader = identity(300)
        for child in CHILDREN:
            replica.register(child, TASK, 0)
        assert SEED.node_id not in replica.register(reader, TASK).parents
        assert SEED.node_id in send_report(replica, reader, need=BLOCKED_ON_LAST_PIECE).parents
        send_report(replica, reader, 7, need=IDLE)
        advance(replica, REASSIGN_INTERVAL_S)
        assert send_report(replica, reader, need=IDLE).parents == ()

    def test_blocked_reader_does_not_get_failed_holder(self, replica: SchedulerHarness) -> None:
        replica.register(CHILDREN[0], TASK)
        failed = (SEED.node_id,)
        response = send_report(replica, CHILDREN[0], failed=failed, need=BLOCKED_ON_LAST_PIECE)
        assert response.parents == ()

    def test_blocked_reader_is_not_its_own_parent(self, replica: SchedulerHarness) -> None:
        assert replica.register(SEED, TASK, need=BLOCKED_ON_LAST_PIECE).parents == ()


class TestZones:
    """The seed is in zone "a", and the first three children are in zone "b"."""

    @pytest.fixture
    def zoned(self, replica: SchedulerHarness) -> SchedulerHarness:
        replica.zones = {SEED.node_id: "a"} | {child.node_id: "b" for child in CHILDREN[:3]}
        return replica

    def test_children_in_zone_split_stripes(self, zoned: SchedulerHarness) -> None:
        first = zoned.register(CHILDREN[0], TASK)
        assert (first.far, first.shares) == ((SEED.node_id,), 0b1111_1111)
        second = zoned.register(CHILDREN[1], TASK)
        (left,) = advance(zoned, 0.0)
        assert left.child_id == CHILDREN[0].node_id
        assert left.message.shares ^ second.shares == 0b1111_1111
        assert left.message.shares.bit_count() == second.shares.bit_count() == 4

    def test_fetcher_fetches_other_stripes_from_own_zone(self, zoned: SchedulerHarness) -> None:
        zoned.register(CHILDREN[0], TASK)
        zoned.register(CHILDREN[1], TASK)
        send_report(zoned, CHILDREN[0], 0)
        (push,) = [push for push in advance(zoned, 1.0) if push.child_id == CHILDREN[1].node_id]
        assert push.message.parents == (CHILDREN[0].node_id, SEED.node_id)
        assert push.message.far == (SEED.node_id,)

    def test_children_in_holders_zone_are_assigned_immediately(
        self, zoned: SchedulerHarness
    ) -> None:
        near = CHILDREN[3:5]
        zoned.zones |= {child.node_id: "a" for child in near}
        for child in near:
            assert zoned.register(child, TASK).parents == (SEED.node_id,)

    def test_same_zone_holder_is_preferred_over_faster_remote_one(
        self, zoned: SchedulerHarness
    ) -> None:
        near = identity(3)
        zoned.zones[near.node_id] = "b"
        zoned.announce(near, make_entry(TASK))
        measured = (ParentReport(SEED.node_id, 10_000_000, 1000),)
        zoned.register(CHILDREN[0], TASK)
        send_report(zoned, CHILDREN[0], 0, reports=measured)
        assert SEED.node_id not in zoned.register(CHILDREN[1], TASK).parents

    def test_stripe_state_is_freed_when_children_leave(self, zoned: SchedulerHarness) -> None:
        for child in CHILDREN[:2]:
            zoned.register(child, TASK)
        assert zoned.scheduler._assigner._zone_stripes
        for child in CHILDREN[:2]:
            zoned.scheduler.on_member_down(child.node_id, zoned.now)
        assert not zoned.scheduler._assigner._zone_stripes

    def test_fetcher_keeps_its_stripes_when_another_leaves(self, zoned: SchedulerHarness) -> None:
        zoned.register(CHILDREN[0], TASK)
        zoned.register(CHILDREN[1], TASK)
        advance(zoned, 1.0)
        (zone_stripes,) = zoned.scheduler._assigner._zone_stripes.values()
        left = zoned.scheduler._sessions.get_child(
            CHILDREN[1].node_id, (TASK.task_id, TASK.blob_id)
        )
        assert left is not None
        before = zone_stripes.get_stripe_mask(left)
        zoned.scheduler.on_member_down(CHILDREN[0].node_id, zoned.now)
        assert (
            zoned.scheduler._assigner._zone_stripes[left.swarm_key, "b"].get_stripe_mask(left)
            & before
            == before
        )

    def test_stripes_of_dead_fetcher_are_reassigned(self, zoned: SchedulerHarness) -> None:
        zoned.register(CHILDREN[0], TASK)
        zoned.register(CHILDREN[1], TASK)
        zoned.dead.add(CHILDREN[0].node_id)
        zoned.scheduler.on_member_down(CHILDREN[0].node_id, zoned.now)
        assert get_last_stripes(advance(zoned, 1.0), CHILDREN[1]) == 0b1111_1111

    def test_stripes_of_stalled_fetcher_are_reassigned(self, zoned: SchedulerHarness) -> None:
        zoned.register(CHILDREN[0], TASK)
        zoned.register(CHILDREN[1], TASK)
        advance(zoned, FETCHER_STALL_TIMEOUT_S - 1)
        send_report(zoned, CHILDREN[1], 0)
        assert get_last_stripes(advance(zoned, 2.0), CHILDREN[1]) == 0b1111_1111

    def test_other_zones_are_used_when_local_holder_is_full(self, zoned: SchedulerHarness) -> None:
        crowd = [identity(number) for number in range(40, 41 + MAX_CHILDREN_PER_PARENT)]
        zoned.zones |= {child.node_id: "a" for child in crowd}
        for child in crowd[:-1]:
            zoned.register(child, TASK)
        zoned.register(CHILDREN[0], TASK, 0)
        response = zoned.register(crowd[-1], TASK)
        assert response.far == (CHILDREN[0].node_id,)
        assert response.shares

    def test_fetcher_gets_cross_zone_parents_that_have_its_stripes(
        self, zoned: SchedulerHarness
    ) -> None:
        zoned.register(CHILDREN[0], TASK)
        mine = zoned.register(CHILDREN[1], TASK).shares
        others = [piece for piece in range(8) if not mine >> piece & 1]
        for number in range(MAX_CROSS_ZONE_PARENTS):
            zoned.register(identity(40 + number), TASK, *others)
        useful = identity(50)
        zoned.register(useful, TASK, (mine & -mine).bit_length() - 1)
        assert set(get_last_cross_zone_parents(advance(zoned, 1.0), CHILDREN[1])) == {
            SEED.node_id,
            useful.node_id,
        }

    def test_complete_cross_zone_parent_is_kept_while_it_delivers(
        self, zoned: SchedulerHarness
    ) -> None:
        zoned.register(CHILDREN[0], TASK)
        others = [identity(40 + number) for number in range(MAX_CROSS_ZONE_PARENTS)]
        for other in others:
            zoned.register(other, TASK, *range(7))
        fast = tuple(ParentReport(other.node_id, 90_000, 1000) for other in others)
        slower = ParentReport(SEED.node_id, 40_000, 1000)
        send_report(zoned, CHILDREN[0], 7, reports=(slower, *fast))
        parents = get_last_cross_zone_parents(advance(zoned, 1.0), CHILDREN[0])
        assert SEED.node_id in parents
        assert len(parents) == MAX_CROSS_ZONE_PARENTS

        def get_cross_zone_parents_after(*reports: ParentReport) -> tuple[bytes, ...]:
            """Repeat these reports past the starvation timeout; return the cross-zone parents."""
            for _ in range(4):
                zoned.announce(SEED, make_entry(TASK))
                for other in others:
                    send_report(zoned, other)
                send_report(zoned, CHILDREN[0], reports=reports)
                advance(zoned, STARVATION_TIMEOUT_S / 3)
            return send_report(zoned, CHILDREN[0]).far

        assert SEED.node_id in get_cross_zone_parents_after(slower)
        nothing = ParentReport(SEED.node_id, 0, 1000)
        assert SEED.node_id not in get_cross_zone_parents_after(nothing), "it delivered no data"

    def test_complete_cross_zone_parent_is_preferred_over_partial_ones(
        self, zoned: SchedulerHarness
    ) -> None:
        for number in range(MAX_CROSS_ZONE_PARENTS):
            zoned.register(identity(40 + number), TASK, *range(7))
        assert SEED.node_id in zoned.register(CHILDREN[0], TASK).far

    def test_partial_holder_without_session_can_be_cross_zone_parent(
        self, zoned: SchedulerHarness
    ) -> None:
        partial = identity(3)
        zoned.announce(partial, make_entry(TASK, 1))
        assert set(zoned.register(CHILDREN[0], TASK).far) == {SEED.node_id, partial.node_id}

    def test_same_zone_holder_is_found_among_many_remote_ones(
        self, zoned: SchedulerHarness
    ) -> None:
        for number in range(3 * MAX_CANDIDATES):
            zoned.announce(identity(400 + number), make_entry(TASK))
        near = identity(3)
        zoned.zones[near.node_id] = "b"
        zoned.announce(near, make_entry(TASK))
        for child in CHILDREN[:3]:
            assert zoned.register(child, TASK).parents == (near.node_id,)

    def test_local_partial_holder_does_not_prevent_cross_zone_fetch(
        self, zoned: SchedulerHarness
    ) -> None:
        partial = identity(3)
        zoned.zones[partial.node_id] = "b"
        zoned.announce(partial, make_entry(TASK, 1))
        assert SEED.node_id in zoned.register(CHILDREN[0], TASK).parents

    @pytest.mark.parametrize("claimed", [range(1), range(63), range(64)])
    def test_fetcher_that_fakes_progress_does_not_stall_zone(
        self, zoned: SchedulerHarness, claimed: range
    ) -> None:
        malicious, honest = CHILDREN[:2]
        zoned.add_records(LARGE_TASK)
        zoned.announce(SEED, make_entry(LARGE_TASK))
        zoned.register(malicious, LARGE_TASK, *claimed)
        response = zoned.register(honest, LARGE_TASK)
        reported: set[int] = set()
        mine, has_far = response.shares, bool(response.far)
        for _ in range(300):
            zoned.announce(SEED, make_entry(LARGE_TASK))
            send_report(zoned, malicious, *claimed, task=LARGE_TASK)
            fresh = [index for index in range(64) if mine >> index % STRIPE_COUNT & 1 and has_far]
            fresh = [index for index in fresh if index not in reported][:2]
            reported.update(fresh)
            send_report(zoned, honest, *fresh, task=LARGE_TASK)
            for push in advance(zoned, 1.0):
                if push.child_id == honest.node_id:
                    mine, has_far = push.message.shares, bool(push.message.far)
        assert reported == set(range(64))


def get_last_stripes(pushes: list[PushAssignment], child: Identity) -> int:
    return [push.message.shares for push in pushes if push.child_id == child.node_id][-1]


def get_last_cross_zone_parents(pushes: list[PushAssignment], child: Identity) -> tuple[bytes, ...]:
    return [push.message.far for push in pushes if push.child_id == child.node_id][-1]


class TestSessions:
    def test_registration_response_assigns_seed(self, replica: SchedulerHarness) -> None:
        response = replica.register(CHILDREN[0], TASK)
        assert (response.status, response.parents) == ("assigned", (SEED.node_id,))

    def test_assignment_is_empty_until_holder_appears(self) -> None:
        replica = SchedulerHarness()
        replica.add_records(TASK)
        assert replica.register(CHILDREN[0], TASK).parents == ()
        replica.announce(SEED, make_entry(TASK))
        (push,) = advance(replica, MIN_REPORT_INTERVAL_S)
        assert (push.child_id, push.message.parents) == (CHILDREN[0].node_id, (SEED.node_id,))

    def test_new_holder_is_assigned_immediately_up_to_its_free_slots(self) -> None:
        replica = SchedulerHarness()
        replica.add_records(TASK)
        for number in range(2 * MAX_CHILDREN_PER_PARENT):
            replica.register(identity(200 + number), TASK)
        replica.announce(SEED, make_entry(TASK))
        assert len(advance(replica, 0.0)) == MAX_CHILDREN_PER_PARENT

    def test_child_registering_with_pieces_becomes_parent_immediately(self) -> None:
        replica = SchedulerHarness()
        replica.add_records(TASK)
        replica.register(CHILDREN[0], TASK)
        replica.register(CHILDREN[1], TASK, 0)
        (push,) = advance(replica, 0.0)
        assert (push.child_id, push.message.parents) == (
            CHILDREN[0].node_id,
            (CHILDREN[1].node_id,),
        )

    def test_child_becomes_parent_immediately_after_first_piece(self) -> None:
        replica = SchedulerHarness()
        replica.add_records(TASK)
        for child in CHILDREN[:2]:
            replica.register(child, TASK)
        assert advance(replica, 0.0) == []
        send_report(replica, CHILDREN[1], 0)
        (push,) = advance(replica, 0.0)
        assert (push.child_id, push.message.parents) == (
            CHILDREN[0].node_id,
            (CHILDREN[1].node_id,),
        )

    def test_child_is_listed_as_partial_holder(self, replica: SchedulerHarness) -> None:
        replica.register(CHILDREN[0], TASK, 1, 2)
        send_report(replica, CHILDREN[0], 5)
        assert (CHILDREN[0].node_id, 3) in list_holders(replica)

    @pytest.mark.parametrize("announced", [1, 7])
    def test_lookup_uses_higher_of_announced_and_reported_counts(
        self, replica: SchedulerHarness, announced: int
    ) -> None:
        replica.announce(CHILDREN[0], make_entry(TASK, announced))
        replica.register(CHILDREN[0], TASK, 0, 1, 2)
        assert (CHILDREN[0].node_id, max(3, announced)) in list_holders(replica)

    def test_children_of_one_seed_become_each_others_parents(
        self, replica: SchedulerHarness
    ) -> None:
        for child in CHILDREN:
            assert replica.register(child, TASK).parents == (SEED.node_id,)
        parents: dict[NodeId, set[bytes]] = {child.node_id: {SEED.node_id} for child in CHILDREN}
        for piece, child in enumerate(CHILDREN):
            send_report(replica, child, piece)
        for push in advance(replica, 1.0):
            parents[push.child_id] = set(push.message.parents)
        siblings = {child.node_id for child in CHILDREN}
        for child in CHILDREN:
            mine = parents[child.node_id]
            assert len(mine) == MAX_PARENTS_PER_CHILD
            assert len(mine & siblings) >= MAX_PARENTS_PER_CHILD - 1
            assert child.node_id not in mine
        loads = [sum(child in mine for mine in parents.values()) for child in sorted(siblings)]
        assert max(loads) <= 6

    def test_partial_peers_are_paired_only_when_pieces_differ(self) -> None:
        replica = SchedulerHarness()
        replica.add_records(TASK)
        one, two, same = CHILDREN[:3]
        replica.register(one, TASK, 0, 1)
        assert replica.register(two, TASK, 2).parents == (one.node_id,)
        assert replica.register(same, TASK, 0, 1).parents == (two.node_id,)
        pushes = {push.child_id: push.message.parents for push in advance(replica, 1.0)}
        assert pushes[one.node_id] == (two.node_id,)

    def test_holder_of_other_manifest_is_not_assigned(self, replica: SchedulerHarness) -> None:
        other = make_signed_manifest("a", pieces=5)
        del replica.records[TASK.task_id]
        replica.announce(identity(3), make_entry(other))
        assert replica.register(CHILDREN[0], TASK).parents == (SEED.node_id,)

    def test_child_downloads_two_versions_concurrently(self, replica: SchedulerHarness) -> None:
        replica.write_record(TASK.task_id, FakeRecord(NEXT_TASK, previous=TASK))
        replica.announce(OTHER_SEED, make_entry(NEXT_TASK))
        replica.register(CHILDREN[0], TASK)
        replica.register(CHILDREN[0], NEXT_TASK, session=2)
        assert send_report(replica, CHILDREN[0], 0).parents == (SEED.node_id,)
        newer = send_report(replica, CHILDREN[0], 0, session=2, task=NEXT_TASK)
        assert newer.parents == (OTHER_SEED.node_id,)

    def test_publisher_is_parent_until_other_blob_has_holder(
        self, replica: SchedulerHarness
    ) -> None:
        assert replica.register(CHILDREN[0], NEXT_TASK).parents == (PUBLISHER.node_id,)
        replica.announce(SEED, make_entry(TASK, other_blobs=(NEXT_TASK.blob_id,)))
        (push,) = advance(replica, MIN_REPORT_INTERVAL_S)
        assert push.message.parents == (SEED.node_id,)

    def test_session_survives_deletion_of_older_generation(self, replica: SchedulerHarness) -> None:
        replica.register(CHILDREN[0], NEXT_TASK)
        replica.write_record(TASK.task_id, FakeRecord(tombstone=make_signed_tombstone(TASK)))
        assert send_report(replica, CHILDREN[0], task=NEXT_TASK).status == "assigned"
        assert replica.register(CHILDREN[1], NEXT_TASK).status == "assigned"

    def test_children_of_dead_parent_are_reassigned_immediately(
        self, replica: SchedulerHarness
    ) -> None:
        backup = identity(3)
        replica.register(CHILDREN[0], TASK)
        replica.announce(backup, make_entry(TASK))
        advance(replica, 1.0)
        replica.dead.add(SEED.node_id)
        (push,) = replica.scheduler.on_member_down(SEED.node_id, replica.now)
        assert (push.child_id, push.message.parents) == (CHILDREN[0].node_id, (backup.node_id,))

    def test_failed_parent_is_banned_temporarily_for_reporting_child(
        self, replica: SchedulerHarness
    ) -> None:
        replica.register(CHILDREN[0], TASK)
        failure = SEED.node_id
        assert send_report(replica, CHILDREN[0], failed=(failure,)).parents == ()
        assert replica.register(CHILDREN[1], TASK).parents == (SEED.node_id,)
        back = [push for push in advance(replica, 10.0) if push.child_id == CHILDREN[0].node_id]
        assert back[-1].message.parents == (SEED.node_id,)
        assert send_report(replica, CHILDREN[0], failed=(failure,)).parents == ()
        assert not [push for push in advance(replica, 9.0) if push.child_id == CHILDREN[0].node_id]

    def test_ban_duration_doubles_up_to_maximum(self, replica: SchedulerHarness) -> None:
        replica.register(CHILDREN[0], TASK)
        failure = SEED.node_id
        durations: list[int] = []
        for _ in range(8):
            assert send_report(replica, CHILDREN[0], failed=(failure,)).parents == ()
            durations.append(0)
            while not send_report(replica, CHILDREN[0]).parents:
                replica.announce(SEED, make_entry(TASK))
                advance(replica, REASSIGN_INTERVAL_S)
                durations[-1] += 1
        assert durations == [5, 10, 20, 40, 80, 160, *[PARENT_BAN_BACKOFF.longest_s] * 2]

    @pytest.mark.parametrize("failing", [SEED, identity(3)])
    def test_parent_with_failure_report_is_ranked_last(
        self, replica: SchedulerHarness, failing: Identity
    ) -> None:
        replica.announce(identity(3), make_entry(TASK))
        replica.register(CHILDREN[0], TASK)
        send_report(replica, CHILDREN[0], failed=(failing.node_id,))
        assert replica.register(CHILDREN[1], TASK).parents[-1] == failing.node_id

    def test_faster_parent_is_ranked_first(self, replica: SchedulerHarness) -> None:
        fast = identity(3)
        replica.announce(fast, make_entry(TASK))
        replica.register(CHILDREN[0], TASK)
        measured = (
            ParentReport(SEED.node_id, 1000, 1000),
            ParentReport(fast.node_id, 90_000, 1000),
        )
        send_report(replica, CHILDREN[0], 0, reports=measured)
        assert replica.register(CHILDREN[1], TASK).parents[0] == fast.node_id

    def test_parents_are_stable_when_candidates_are_sampled(
        self, replica: SchedulerHarness
    ) -> None:
        for number in range(3 * MAX_CANDIDATES):
            replica.announce(identity(400 + number), make_entry(TASK))
        parents = replica.register(CHILDREN[0], TASK).parents
        assert len(parents) == MAX_PARENTS_PER_CHILD
        assert advance(replica, 10 * REASSIGN_INTERVAL_S) == []
        assert send_report(replica, CHILDREN[0]).parents == parents

    def test_child_with_slow_link_keeps_its_parents(self, replica: SchedulerHarness) -> None:
        for number in range(2 * MAX_PARENTS_PER_CHILD):
            replica.announce(identity(400 + number), make_entry(TASK))
        quick, slow = CHILDREN[:2]
        for child, rate in ((quick, 90_000), (slow, 1000)):
            parents = replica.register(child, TASK).parents
            measured = tuple(ParentReport(parent, rate, 1000) for parent in parents)
            for piece in range(4):
                send_report(replica, child, piece, reports=measured)
                advance(replica, REASSIGN_INTERVAL_S)
        assert send_report(replica, slow).parents == parents

    def test_full_seed_is_skipped_when_other_parents_exist(self, replica: SchedulerHarness) -> None:
        first = [identity(200 + number) for number in range(MAX_CHILDREN_PER_PARENT)]
        for number, child in enumerate(first):
            replica.register(child, TASK, number % 7)
        late = replica.register(identity(300), TASK)
        assert SEED.node_id not in late.parents
        assert len(late.parents) == MAX_PARENTS_PER_CHILD

    def test_straggler_gets_extra_parents(self, replica: SchedulerHarness) -> None:
        last = identity(300)
        replica.register(last, TASK, 0)
        for number in range(MAX_CHILDREN_PER_PARENT):
            replica.register(identity(200 + number), TASK, *range(6))
        advance(replica, FREE_SLOT_TIMEOUT_S + REASSIGN_INTERVAL_S)
        response = send_report(replica, last)
        assert len(response.parents) == MAX_PARENTS_PER_CHILD + STRAGGLER_EXTRA_PARENTS

    def test_parent_gets_fewer_children_per_small_blob(self, replica: SchedulerHarness) -> None:
        for name, children in (("small", CHILDREN[:4]), ("other small", CHILDREN[4:])):
            task = make_signed_manifest(name, pieces=16)
            replica.records[task.task_id] = FakeRecord(task)
            replica.announce(SEED, make_entry(task))
            assigned = [child for child in children if replica.register(child, task).parents]
            assert assigned == children[:SMALL_BLOB_DEGREE]

    def test_full_parent_keeps_its_children(self, replica: SchedulerHarness) -> None:
        for child in CHILDREN[:MAX_CHILDREN_PER_PARENT]:
            assert replica.register(child, TASK).parents == (SEED.node_id,)
        replica.announce(identity(3), make_entry(TASK, 1))
        advance(replica, 2 * REASSIGN_INTERVAL_S)
        for child in CHILDREN[:MAX_CHILDREN_PER_PARENT]:
            assert SEED.node_id in send_report(replica, child).parents

    def test_child_waits_for_free_slot_before_overloading_parent(
        self, replica: SchedulerHarness
    ) -> None:
        for number in range(MAX_CHILDREN_PER_PARENT):
            assert replica.register(identity(200 + number), TASK).parents == (SEED.node_id,)
        late = identity(300)
        assert replica.register(late, TASK).parents == ()
        replica.now = 0.5
        assert replica.scheduler.handle_timeout(replica.now) == []
        replica.now = FREE_SLOT_TIMEOUT_S
        (push,) = replica.scheduler.handle_timeout(replica.now)
        assert (push.child_id, push.message.parents) == (late.node_id, (SEED.node_id,))

    def test_reregistration_keeps_wait_time_and_version(self, replica: SchedulerHarness) -> None:
        for number in range(MAX_CHILDREN_PER_PARENT):
            replica.register(identity(200 + number), TASK)
        first = replica.register(CHILDREN[0], TASK)
        replica.now = FREE_SLOT_TIMEOUT_S
        again = replica.register(CHILDREN[0], TASK)
        assert (first.parents, again.parents) == ((), (SEED.node_id,))
        assert again.version > first.version, "it must supersede any push in flight"

    def test_child_keeps_its_parents_after_failover(self) -> None:
        replica = SchedulerHarness()
        replica.add_records(TASK)
        claimed = (SEED.node_id, CHILDREN[0].node_id)
        response = replica.register(CHILDREN[0], TASK, 0, 1, parents=claimed)
        assert response.parents == (SEED.node_id,)

    def test_finished_child_is_parent_before_it_announces(self, replica: SchedulerHarness) -> None:
        replica.register(CHILDREN[0], TASK)
        replica.scheduler.on_leave(
            LeaveTask(task_id=TASK.task_id, blob_id=TASK.blob_id, session=1, complete=True),
            CHILDREN[0].node_id,
            replica.now,
        )
        assert (CHILDREN[0].node_id, 8) in list_holders(replica)
        assert replica.scheduler.list_complete_holders(TASK.task_id) == [
            SEED.node_id,
            CHILDREN[0].node_id,
        ]
        assert CHILDREN[0].node_id in replica.register(CHILDREN[1], TASK).parents
        assert count_free_slots(replica) == MAX_CHILDREN_PER_PARENT - 1
        replica.announce(CHILDREN[0], make_entry(TASK))
        replica.announce(CHILDREN[0], withdrawn=(TASK.task_id,))
        assert (CHILDREN[0].node_id, 8) not in list_holders(replica)

    def test_finished_child_expires_when_it_never_announces(
        self, replica: SchedulerHarness
    ) -> None:
        replica.register(CHILDREN[0], TASK)
        leave_message = LeaveTask(
            task_id=TASK.task_id, blob_id=TASK.blob_id, session=1, complete=True
        )
        replica.scheduler.on_leave(leave_message, CHILDREN[0].node_id, replica.now)
        advance(replica, HEARTBEAT_TIMEOUT_S)
        assert list_holders(replica) == []

    def test_finishing_extends_session(self, replica: SchedulerHarness) -> None:
        replica.register(CHILDREN[0], TASK)
        advance(replica, HEARTBEAT_TIMEOUT_S - 1)
        leave_message = LeaveTask(
            task_id=TASK.task_id, blob_id=TASK.blob_id, session=1, complete=True
        )
        replica.scheduler.on_leave(leave_message, CHILDREN[0].node_id, replica.now)
        advance(replica, HEARTBEAT_TIMEOUT_S - 1)
        assert list_holders(replica) == [(CHILDREN[0].node_id, 8)]

    def test_child_that_leaves_incomplete_is_removed(self, replica: SchedulerHarness) -> None:
        replica.register(CHILDREN[0], TASK, 1)
        replica.scheduler.on_leave(
            LeaveTask(task_id=TASK.task_id, blob_id=TASK.blob_id, session=1, complete=False),
            CHILDREN[0].node_id,
            replica.now,
        )
        assert list_holders(replica) == [(SEED.node_id, 8)]
        assert send_report(replica, CHILDREN[0], 2).status == "unregistered"

    def test_session_expires_without_reports(self, replica: SchedulerHarness) -> None:
        replica.register(CHILDREN[0], TASK, 1)
        advance(replica, HEARTBEAT_TIMEOUT_S + 1)
        assert send_report(replica, CHILDREN[0], 2).status == "unregistered"
        # The holder has expired too, so the review of its task is the only timer that remains.
        scheduler = replica.scheduler
        assert scheduler.next_timeout() == scheduler.holders.shortages.next_timeout()
        advance(replica, 2 * ANNOUNCEMENT_WAIT_S)
        assert scheduler.next_timeout() == math.inf

    def test_new_session_replaces_previous_one(self, replica: SchedulerHarness) -> None:
        replica.register(CHILDREN[0], TASK)
        replica.register(CHILDREN[0], TASK, session=2)
        assert send_report(replica, CHILDREN[0], 2).status == "unregistered"
        assert send_report(replica, CHILDREN[0], 2, session=2).status == "assigned"

    def test_closing_session_releases_its_resources(
        self, replica: SchedulerHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(scheduler_module, "MAX_TOTAL_PIECES", SESSION_OVERHEAD_PIECES + 8)
        child = CHILDREN[0]

        def leave(session: int, *, complete: bool) -> None:
            message = LeaveTask(
                task_id=TASK.task_id, blob_id=TASK.blob_id, session=session, complete=complete
            )
            replica.scheduler.on_leave(message, child.node_id, replica.now)

        for end in (
            lambda: replica.register(child, TASK, session=2),
            lambda: leave(2, complete=False),
            lambda: leave(1, complete=True),
            lambda: replica.scheduler.on_member_down(child.node_id, replica.now),
            lambda: replica.scheduler.on_record_changed(TASK.task_id),
        ):
            assert replica.register(child, TASK).parents == (SEED.node_id,)
            end()
        monkeypatch.undo()
        assert count_free_slots(replica) == MAX_CHILDREN_PER_PARENT - 1
        replica.scheduler.on_member_down(child.node_id, replica.now)
        assert SEED.node_id in replica.register(CHILDREN[1], TASK).parents

    def test_deletion_closes_sessions_and_notifies_children(
        self, replica: SchedulerHarness
    ) -> None:
        replica.register(CHILDREN[0], TASK)
        replica.records[TASK.task_id] = FakeRecord(tombstone=make_signed_tombstone(TASK))
        (push,) = replica.scheduler.on_record_changed(TASK.task_id)
        assert push.message.deleted
        assert replica.register(CHILDREN[1], TASK).status == "deleted"
        assert send_report(replica, CHILDREN[0]).status == "unregistered"
        assert replica.register(CHILDREN[0], TASK).status == "deleted"

    def test_deletion_is_not_pushed_to_finished_child(self, replica: SchedulerHarness) -> None:
        replica.register(CHILDREN[0], TASK)
        done = LeaveTask(task_id=TASK.task_id, blob_id=TASK.blob_id, session=1, complete=True)
        replica.scheduler.on_leave(done, CHILDREN[0].node_id, replica.now)
        replica.records[TASK.task_id] = FakeRecord(tombstone=make_signed_tombstone(TASK))
        assert replica.scheduler.on_record_changed(TASK.task_id) == []

    def test_failure_reports_are_cleared_when_parent_restarts(
        self, replica: SchedulerHarness
    ) -> None:
        replica.announce(OTHER_SEED, make_entry(TASK))
        first = [replica.register(child, TASK).parents[0] for child in CHILDREN]
        assert set(first) == {SEED.node_id, OTHER_SEED.node_id}, "both are equally good"
        for child in CHILDREN:
            send_report(replica, child, failed=(SEED.node_id,))
            replica.scheduler.on_member_down(child.node_id, replica.now)
        assert replica.register(CHILDREN[0], TASK).parents[0] == OTHER_SEED.node_id
        replica.scheduler.on_member_down(SEED.node_id, replica.now)
        replica.announce(SEED, make_entry(TASK))
        replica.scheduler.on_member_down(CHILDREN[0].node_id, replica.now)
        assert [replica.register(child, TASK).parents[0] for child in CHILDREN] == first

    def test_child_keeps_its_parents_when_task_is_replaced(self, replica: SchedulerHarness) -> None:
        parents = replica.register(CHILDREN[0], TASK).parents
        replica.add_records(NEXT_TASK)
        replica.scheduler.on_record_changed(TASK.task_id)
        assert advance(replica, 10 * REASSIGN_INTERVAL_S) == []
        assert send_report(replica, CHILDREN[0]).parents == parents

    def test_children_of_replaced_task_pair_up_when_holder_dies(
        self, replica: SchedulerHarness
    ) -> None:
        for child in CHILDREN[:2]:
            replica.register(child, TASK)
        replica.add_records(NEXT_TASK)
        replica.scheduler.on_record_changed(TASK.task_id)
        send_report(replica, CHILDREN[0], 0)
        send_report(replica, CHILDREN[1], 1)
        replica.dead |= {SEED.node_id, PUBLISHER.node_id}
        pushes = replica.scheduler.on_member_down(SEED.node_id, replica.now)
        assert {push.child_id: push.message.parents for push in pushes} == {
            CHILDREN[0].node_id: (CHILDREN[1].node_id,),
            CHILDREN[1].node_id: (CHILDREN[0].node_id,),
        }

    def test_non_replica_redirects_and_closes_session(self, replica: SchedulerHarness) -> None:
        replica.register(CHILDREN[0], TASK)
        replica.foreign_tasks.add(TASK.task_id)
        for response in (send_report(replica, CHILDREN[0]), replica.register(CHILDREN[1], TASK)):
            assert response == SessionResponse(
                status="not_replica", replicas=(identity(101).node_id,)
            )
        assert replica.scheduler.list_transfers() == ()

    def test_pieces_per_peer_are_limited(self, replica: SchedulerHarness) -> None:
        huge = [
            make_signed_manifest(f"huge {number}") for number in range(MAX_PIECES_PER_PEER // 2**22)
        ]
        for task in huge[:-1]:
            replica.register(CHILDREN[0], task, piece_count=2**22)
        with pytest.raises(Busy):
            replica.register(CHILDREN[0], huge[-1], piece_count=2**22)
        assert replica.register(CHILDREN[1], TASK).status == "assigned"

    def test_sessions_per_peer_are_limited(
        self, replica: SchedulerHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(scheduler_module, "MAX_SESSIONS_PER_PEER", 2)
        for task in (TASK, LARGE_TASK):
            assert replica.register(CHILDREN[0], task).status == "assigned"
        with pytest.raises(Busy):
            replica.register(CHILDREN[0], make_signed_manifest("b"))
        assert replica.register(CHILDREN[0], TASK, session=2).status == "assigned", (
            "replaces a session"
        )

    def test_total_piece_limit_evicts_from_heaviest_peer(self, replica: SchedulerHarness) -> None:
        task, per_peer = make_signed_manifest("huge"), 2**22
        count = MAX_TOTAL_PIECES // (per_peer + SESSION_OVERHEAD_PIECES)
        greedy = [identity(1000 + number) for number in range(count)]
        for peer in greedy:
            replica.register(peer, task, piece_count=per_peer)
        with pytest.raises(Busy):
            replica.register(CHILDREN[0], task, piece_count=per_peer)
        assert replica.register(CHILDREN[0], TASK).status == "assigned"
        assert send_report(replica, CHILDREN[0]).status == "assigned"
        left = [send_report(replica, peer, task=task).status for peer in greedy]
        assert left.count("unregistered") == 1

    def test_requests_from_non_member_raise_not_ready(self, replica: SchedulerHarness) -> None:
        non_member = CHILDREN[0]
        replica.dead.add(non_member.node_id)
        for send in (
            lambda: replica.register(non_member, TASK),
            lambda: replica.announce(non_member, make_entry(TASK)),
        ):
            with pytest.raises(NotReady):
                send()


def test_lost_holders_per_task_are_bounded() -> None:
    replica = SchedulerHarness()
    replica.add_records(TASK)
    holders = [identity(200 + number) for number in range(20)]
    for holder in holders:
        replica.announce(holder, make_entry(TASK))
        replica.scheduler.on_member_down(holder.node_id, replica.now)
    lost = replica.scheduler.holders.list_offline_holders(TASK.task_id)
    assert lost == tuple(one.node_id for one in holders[:MAX_OFFLINE_HOLDERS_PER_TASK])
