"""Tests for the sans-I/O `Scheduler`: announcements, leases, sessions and assignments."""

from __future__ import annotations

from typing import Any

import pytest

from gossipcache.errors import Busy, NotReady, ProtocolError
from gossipcache.model.ids import NodeId
from gossipcache.protocol.bitmap import bitmap_to_runs, indexes_to_bitmap
from gossipcache.protocol.codec import encode
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.schedule import (
    AnnouncedTask,
    EvictRequest,
    HeartbeatRequest,
    HeartbeatResponse,
    HolderEntry,
    LeaveTask,
    ParentFailure,
    ParentReport,
    ReportPiecesRequest,
    SessionResponse,
)
from gossipcache.protocol.signing import Identity
from gossipcache.protocol.swarm import STRIPE_COUNT
from gossipcache.schedule import holder_index
from gossipcache.schedule import scheduler as scheduler_module
from gossipcache.schedule.announced_set import AnnouncedSet
from gossipcache.schedule.assignments import (
    FREE_PARENT_WAIT_S,
    MAX_CANDIDATES,
    MAX_CHILDREN,
    MAX_CROSS_ZONE_PARENTS,
    MAX_PARENTS,
    PUBLISHER_FALLBACK_DELAY_S,
    STRAGGLER_EXTRA_PARENTS,
)
from gossipcache.schedule.holder_index import (
    EVICTION_GRANT_TTL_S,
    LEASE_TTL_S,
    MAX_LOST_HOLDERS,
    MAX_TOMBSTONE_BYTES,
)
from gossipcache.schedule.scheduler import (
    MAX_BAN_S,
    MAX_PIECES_PER_PEER,
    MAX_TOTAL_PIECES,
    PARENTS_KEPT_ON_STALL,
    REVIEW_INTERVAL_S,
    SESSION_OVERHEAD_PIECES,
    STALL_TIMEOUT_S,
    PushAssignment,
)
from gossipcache.schedule.session import MIN_REPORT_INTERVAL_S
from gossipcache.schedule.swarm_state import STARVATION_TIMEOUT_S
from gossipcache.schedule.zone_stripes import RELAY_STALL_TIMEOUT_S
from tests.fakes.identities import identity
from tests.fakes.manifests import PUBLISHER, manifest_named, tombstone_of
from tests.schedule.fixtures import Record, Replica, held_of

TASK = manifest_named("a")
LARGE = manifest_named("large", pieces=64)
SEED, OTHER_SEED = identity(2), identity(3)
CHILDREN = [identity(10 + number) for number in range(8)]


@pytest.fixture
def replica() -> Replica:
    """Return a scheduler that has the record of `TASK` and an announcement from `SEED`."""
    replica = Replica()
    replica.knows(TASK)
    replica.announce(SEED, held_of(TASK))
    return replica


def holders(replica: Replica, manifest: SignedManifest = TASK) -> list[tuple[NodeId, int]]:
    return [
        (NodeId(entry.node_id), entry.pieces)
        for entry in replica.core.find_holders(manifest.task_id).holders
    ]


def heartbeat(replica: Replica, node: Identity, *held: AnnouncedTask) -> HeartbeatResponse:
    announced = AnnouncedSet()
    for entry in held:
        announced.put(entry)
    beat = HeartbeatRequest(entries=len(announced), set_digest=announced.digest)
    return replica.core.on_heartbeat(beat, node.node_id, replica.now)


def report(
    replica: Replica,
    child: Identity,
    *have: int,
    session: int = 1,
    task: SignedManifest = TASK,
    **changed: Any,
) -> SessionResponse:
    fields: dict[str, Any] = {
        "task_id": task.task_id,
        "session": session,
        "have": tuple(bitmap_to_runs(indexes_to_bitmap(have, task.manifest.piece_count))),
        "reports": (),
        "failed": (),
    }
    return replica.core.on_report(
        ReportPiecesRequest(**(fields | changed)), child.node_id, replica.now
    )


def release(replica: Replica, holder: Identity, other: Identity) -> bool:
    """Return whether `holder` may evict its copy, given that `other` keeps one."""
    asked = EvictRequest(task_id=TASK.task_id, others=(other.node_id,))
    return replica.core.grant_eviction(asked, holder.node_id, replica.now)


def run(replica: Replica, seconds: float) -> list[PushAssignment]:
    """Advance the clock and return the assignments that were pushed."""
    pushes: list[PushAssignment] = []
    end = replica.now + seconds
    while (due := replica.core.next_timeout()) is not None and due <= end:
        replica.now = max(replica.now, due)
        pushes += replica.core.handle_timeout(replica.now)
    replica.now = end
    return pushes


class TestAnnouncements:
    def test_an_announced_holder_is_found(self, replica: Replica) -> None:
        assert replica.core.find_holders(TASK.task_id).holders == (
            HolderEntry(SEED.node_id, 8, complete=True),
        )

    def test_complete_holders_come_first(self, replica: Replica) -> None:
        replica.announce(identity(3), held_of(TASK, 3))
        replica.announce(identity(4), held_of(TASK, 5))
        assert [pieces for _, pieces in holders(replica)] == [8, 5, 3]

    def test_a_dead_holder_is_not_named(self, replica: Replica) -> None:
        replica.dead.add(SEED.node_id)
        assert holders(replica) == []

    def test_another_manifest_is_not_taken(self, replica: Replica) -> None:
        other = manifest_named("a", pieces=5)
        reply = replica.announce(identity(3), held_of(other))
        assert reply.mismatched == (TASK.task_id,)
        assert holders(replica) == [(SEED.node_id, 8)]

    def test_pieces_that_the_manifest_has_not_are_neither_announced_nor_fetched(
        self, replica: Replica
    ) -> None:
        reply = replica.announce(identity(3), AnnouncedTask(TASK.task_id, TASK.hash, 5, 5))
        assert reply.mismatched == (TASK.task_id,)
        more_than_all = AnnouncedTask(TASK.task_id, TASK.hash, 9, 8)
        assert replica.announce(identity(3), more_than_all).refused == (TASK.task_id,)
        with pytest.raises(ProtocolError):
            replica.register(identity(3), TASK, piece_count=5)
        assert holders(replica) == [(SEED.node_id, 8)]

    def test_pieces_told_before_the_record_came_count_only_if_the_manifest_has_so_many(
        self,
    ) -> None:
        replica = Replica()
        replica.announce(identity(3), AnnouncedTask(TASK.task_id, TASK.hash, 5, 5))
        replica.announce(SEED, held_of(TASK))
        replica.register(identity(4), TASK, *range(5), piece_count=5)
        replica.knows(TASK)
        assert holders(replica) == [(SEED.node_id, 8)]
        assert not release(replica, SEED, identity(3))
        assert identity(3).node_id not in replica.register(identity(5), TASK).parents

    def test_a_manifest_that_the_replica_has_not_yet_may_have_other_pieces(
        self, replica: Replica
    ) -> None:
        later = manifest_named("a", pieces=5)
        assert replica.register(identity(3), later).status == "assigned"

    def test_a_holder_of_an_unknown_task_is_taken_and_told(self, replica: Replica) -> None:
        lost = manifest_named("lost")
        assert replica.announce(SEED, held_of(lost)).unknown == (lost.task_id,)
        assert holders(replica, lost) == [(SEED.node_id, 8)]

    def test_an_entry_that_is_not_taken_ends_the_earlier_one(self, replica: Replica) -> None:
        other = held_of(manifest_named("b"))
        replica.announce(SEED, other)
        replica.records[TASK.task_id] = Record(manifest_named("a", pieces=5))
        assert replica.announce(SEED, held_of(TASK)).mismatched == (TASK.task_id,)
        assert not heartbeat(replica, SEED, other).resync

    def test_what_is_kept_elsewhere_is_refused(self, replica: Replica) -> None:
        elsewhere = manifest_named("elsewhere")
        replica.foreign.add(elsewhere.task_id)
        assert replica.announce(SEED, held_of(elsewhere)).refused == (elsewhere.task_id,)
        assert replica.core.find_holders(elsewhere.task_id).replicas == (identity(101).node_id,)

    def test_a_returning_holder_of_a_deleted_task_gets_the_proof(self, replica: Replica) -> None:
        tombstone = tombstone_of(TASK)
        replica.records[TASK.task_id] = Record(tombstone=tombstone)
        (proof,) = replica.announce(identity(3), held_of(TASK)).deleted
        assert (proof.tombstone, proof.manifest) == (tombstone.signed, TASK.signed)
        assert holders(replica) == []

    def test_proofs_that_do_not_fit_in_a_reply_follow_later(self, replica: Replica) -> None:
        tasks = [manifest_named(f"task {number}") for number in range(100)]
        for task in tasks:
            replica.records[task.task_id] = Record(tombstone=tombstone_of(task))
        reply = replica.announce(SEED, *map(held_of, tasks))
        assert 0 < len(reply.deleted) <= 32
        assert len(reply.deleted) + len(reply.refused) == 100

    def test_proofs_of_long_names_fit_in_a_reply(self, replica: Replica) -> None:
        tasks = [manifest_named("long" * 200, tag=f"{number}") for number in range(32)]
        for task in tasks:
            replica.records[task.task_id] = Record(tombstone=tombstone_of(task))
        reply = replica.announce(SEED, *map(held_of, tasks))
        sizes = [len(encode(proof)) for proof in reply.deleted]
        assert MAX_TOMBSTONE_BYTES - max(sizes) < sum(sizes) <= MAX_TOMBSTONE_BYTES

    def test_a_fresh_batch_replaces_all_before_it(self, replica: Replica) -> None:
        other = manifest_named("b")
        replica.announce(SEED, held_of(other), fresh=True)
        assert (holders(replica), holders(replica, other)) == ([], [(SEED.node_id, 8)])
        assert replica.core.list_lost_holders(TASK.task_id) == (), "the node is online"

    @pytest.mark.parametrize("has_copy", [True, False])
    def test_a_holder_that_comes_back_is_no_lost_one(
        self, replica: Replica, has_copy: bool
    ) -> None:
        replica.core.on_member_down(SEED.node_id, replica.now)
        assert replica.core.list_lost_holders(TASK.task_id) == (SEED.node_id,)
        if has_copy:
            replica.announce(SEED, held_of(TASK))
        else:
            replica.announce(SEED, withdrawn=(TASK.task_id,))
        assert replica.core.list_lost_holders(TASK.task_id) == ()

    @pytest.mark.parametrize(
        "later", [Record(manifest_named("a", generation=2)), Record(tombstone=tombstone_of(TASK))]
    )
    def test_an_offline_copy_of_earlier_content_is_no_copy(
        self, replica: Replica, later: Record
    ) -> None:
        replica.core.on_member_down(SEED.node_id, replica.now)
        replica.records[TASK.task_id] = later
        replica.core.on_generation_ended(TASK.task_id)
        assert replica.core.list_lost_holders(TASK.task_id) == ()

    def test_a_full_replica_takes_of_each_node_its_share_and_news_of_it(
        self, replica: Replica, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(holder_index, "MAX_TOTAL_ENTRIES", 2)
        other, second, third = identity(3), manifest_named("b"), manifest_named("c")
        assert replica.announce(other, held_of(second, 1)).refused == ()
        for _ in range(2):
            reply = replica.announce(other, held_of(second), held_of(third))
            assert reply.refused == (third.task_id,)
        assert holders(replica, second) == [(other.node_id, 8)]
        replica.announce(SEED, withdrawn=(TASK.task_id,))
        assert replica.announce(other, held_of(third)).refused == (), (
            "the withdrawal freed an entry"
        )

    def test_only_complete_copies_of_present_tasks_are_lost_with_their_node(
        self, replica: Replica, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(holder_index, "MAX_LOST_TASKS", 2)
        partial, deleted, *whole = (manifest_named(name) for name in "bcdef")
        replica.knows(deleted)
        replica.announce(SEED, *map(held_of, (*whole, deleted)), held_of(partial, 3))
        replica.records[deleted.task_id] = Record(tombstone=tombstone_of(deleted))
        replica.core.on_generation_ended(deleted.task_id)
        replica.core.on_member_down(SEED.node_id, replica.now)
        lost = [
            task
            for task in (TASK, partial, deleted, *whole)
            if replica.core.list_lost_holders(task.task_id)
        ]
        assert lost == whole[1:], "only the most recent tasks are remembered"

    def test_children_that_have_all_pieces_together_are_enough(self, replica: Replica) -> None:
        replica.core.on_member_down(SEED.node_id, replica.now)
        replica.register(CHILDREN[0], TASK, *range(5))
        assert not replica.core.find_holders(TASK.task_id).covered
        replica.register(CHILDREN[1], TASK, *range(5, 8))
        assert replica.core.find_holders(TASK.task_id).covered


class TestLeases:
    def test_a_silent_holder_is_forgotten(self, replica: Replica) -> None:
        run(replica, LEASE_TTL_S - 1)
        assert holders(replica)
        run(replica, 1)
        assert holders(replica) == []

    def test_a_heartbeat_renews_all(self, replica: Replica) -> None:
        other = held_of(manifest_named("b"))
        replica.announce(SEED, other)
        for _ in range(4):
            run(replica, LEASE_TTL_S - 1)
            assert not heartbeat(replica, SEED, other, held_of(TASK)).resync
        assert holders(replica)

    def test_a_heartbeat_over_another_set_asks_for_all_anew(self, replica: Replica) -> None:
        assert heartbeat(replica, SEED, held_of(TASK, 7)).resync
        assert heartbeat(replica, SEED).resync
        assert heartbeat(replica, identity(3)).resync

    def test_a_silent_holder_is_forgotten_while_an_older_one_renews(self, replica: Replica) -> None:
        silent = identity(3)
        run(replica, 1)
        replica.announce(silent, held_of(TASK))
        run(replica, 1)
        heartbeat(replica, SEED, held_of(TASK))
        run(replica, LEASE_TTL_S - 1)
        assert holders(replica) == [(SEED.node_id, 8)]

    def test_a_holder_that_kept_its_copy_after_all_counts_again(self, replica: Replica) -> None:
        other = identity(3)
        replica.announce(other, held_of(TASK))
        assert release(replica, SEED, other)
        assert not release(replica, other, SEED)
        replica.now += EVICTION_GRANT_TTL_S
        assert release(replica, other, SEED)

    def test_it_does_so_though_another_one_asked_again_meanwhile(self, replica: Replica) -> None:
        one, last = identity(3), identity(4)
        for holder in (one, last):
            replica.announce(holder, held_of(TASK))
        for at, holder, other in (
            (0, SEED, last), (1, one, last), (20, SEED, last), (EVICTION_GRANT_TTL_S + 1, last, one),
        ):  # fmt: skip
            replica.now = at
            assert release(replica, holder, other)

    def test_a_permission_to_drop_lasts_though_an_earlier_one_has_ended(
        self, replica: Replica
    ) -> None:
        one, last = identity(3), identity(4)
        for holder in (one, last):
            replica.announce(holder, held_of(TASK))
        assert release(replica, SEED, last)
        replica.now = EVICTION_GRANT_TTL_S / 2
        assert release(replica, one, last)
        replica.now = EVICTION_GRANT_TTL_S
        assert not release(replica, last, one), "the other holder still has a grant"

    def test_a_holder_that_missed_the_deletion_learns_it_later(self, replica: Replica) -> None:
        replica.records[TASK.task_id] = Record(tombstone=tombstone_of(TASK))
        replica.core.on_generation_ended(TASK.task_id)
        (proof,) = heartbeat(replica, SEED, held_of(TASK)).deleted
        assert proof.task_id == TASK.task_id
        replica.announce(SEED, withdrawn=(TASK.task_id,))
        assert heartbeat(replica, SEED) == HeartbeatResponse()


class TestHopelessParents:
    def test_who_gives_a_child_nothing_for_ever_is_replaced(self, replica: Replica) -> None:
        liars = [identity(200 + number) for number in range(20)]
        child = CHILDREN[0]
        had: set[bytes] = set()
        for _ in range(12 * int(STALL_TIMEOUT_S / 10)):
            for holder in (*liars, SEED):
                replica.announce(holder, held_of(TASK))
            if not had:
                had.update(replica.register(child, TASK).parents)
            had.update(report(replica, child).parents)
            run(replica, 10.0)
        assert SEED.node_id in had

    def test_some_stay_and_who_gives_something_does(self, replica: Replica) -> None:
        for holder in (identity(200 + number) for number in range(3)):
            replica.announce(holder, held_of(TASK))
        parents = replica.register(CHILDREN[0], TASK).parents
        for _ in range(2 * int(STALL_TIMEOUT_S / 10)):
            replica.announce(SEED, held_of(TASK))
            for number in range(3):
                replica.announce(identity(200 + number), held_of(TASK))
            found = report(replica, CHILDREN[0]).parents
            run(replica, 10.0)
        assert found == parents[:PARENTS_KEPT_ON_STALL]

    def test_all_stay_while_the_child_gets_new_pieces(self, replica: Replica) -> None:
        replica.knows(LARGE)
        announced = [SEED, *(identity(200 + number) for number in range(3))]
        for holder in announced:
            replica.announce(holder, held_of(LARGE))
        parents = replica.register(CHILDREN[0], LARGE).parents
        for piece in range(2 * int(STALL_TIMEOUT_S / 10)):
            for holder in announced:
                replica.announce(holder, held_of(LARGE))
            assert report(replica, CHILDREN[0], piece, task=LARGE).parents == parents
            run(replica, 10.0)


class TestPublishers:
    """The publisher is one of more holders than a single review samples."""

    @pytest.fixture
    def crowd(self, replica: Replica) -> Replica:
        for number in range(3 * MAX_CANDIDATES):
            replica.announce(identity(400 + number), held_of(TASK))
        replica.announce(PUBLISHER, held_of(TASK))
        return replica

    def test_a_child_that_gets_nothing_gets_the_publisher_too(self, crowd: Replica) -> None:
        child = CHILDREN[0]
        others = crowd.register(child, TASK).parents
        run(crowd, PUBLISHER_FALLBACK_DELAY_S - 1)
        assert report(crowd, child).parents == others
        run(crowd, 1.0)
        assert report(crowd, child).parents == (*others, PUBLISHER.node_id)
        failure = ParentFailure(PUBLISHER.node_id, "digest mismatch")
        assert PUBLISHER.node_id not in report(crowd, child, failed=(failure,)).parents

    def test_it_is_not_its_own_parent(self, crowd: Replica) -> None:
        crowd.register(PUBLISHER, TASK)
        run(crowd, PUBLISHER_FALLBACK_DELAY_S + 1)
        assert PUBLISHER.node_id not in report(crowd, PUBLISHER).parents

    def test_it_is_the_first_that_a_lookup_names(self, crowd: Replica) -> None:
        assert holders(crowd)[0] == (PUBLISHER.node_id, 8)


class TestZones:
    """The seed is in zone "a", and the first three children are in zone "b"."""

    @pytest.fixture
    def far(self, replica: Replica) -> Replica:
        replica.zones = {SEED.node_id: "a"} | {child.node_id: "b" for child in CHILDREN[:3]}
        return replica

    def test_the_children_of_a_zone_share_what_they_fetch_from_another(self, far: Replica) -> None:
        first = far.register(CHILDREN[0], TASK)
        assert (first.far, first.shares) == ((SEED.node_id,), 0b1111_1111)
        second = far.register(CHILDREN[1], TASK)
        (left,) = run(far, 0.0)
        assert left.child_id == CHILDREN[0].node_id
        assert left.message.shares ^ second.shares == 0b1111_1111
        assert left.message.shares.bit_count() == second.shares.bit_count() == 4

    def test_who_fetches_from_another_zone_takes_the_rest_from_its_own(self, far: Replica) -> None:
        far.register(CHILDREN[0], TASK)
        far.register(CHILDREN[1], TASK)
        report(far, CHILDREN[0], 0)
        (push,) = [push for push in run(far, 1.0) if push.child_id == CHILDREN[1].node_id]
        assert push.message.parents == (CHILDREN[0].node_id, SEED.node_id)
        assert push.message.far == (SEED.node_id,)

    def test_children_in_the_zone_of_a_holder_do_not_wait(self, far: Replica) -> None:
        near = CHILDREN[3:5]
        far.zones |= {child.node_id: "a" for child in near}
        for child in near:
            assert far.register(child, TASK).parents == (SEED.node_id,)

    def test_a_holder_in_the_zone_is_preferred_to_faster_ones_elsewhere(self, far: Replica) -> None:
        near = identity(3)
        far.zones[near.node_id] = "b"
        far.announce(near, held_of(TASK))
        measured = (ParentReport(SEED.node_id, 10_000_000, 1000, 0),)
        far.register(CHILDREN[0], TASK)
        report(far, CHILDREN[0], 0, reports=measured)
        assert SEED.node_id not in far.register(CHILDREN[1], TASK).parents

    def test_nothing_is_left_of_children_that_have_ended(self, far: Replica) -> None:
        for child in CHILDREN[:2]:
            far.register(child, TASK)
        assert far.core._assigner._zone_stripes
        for child in CHILDREN[:2]:
            far.core.on_member_down(child.node_id, far.now)
        assert not far.core._assigner._zone_stripes

    def test_when_one_ends_another_one_keeps_its_shares(self, far: Replica) -> None:
        far.register(CHILDREN[0], TASK)
        far.register(CHILDREN[1], TASK)
        run(far, 1.0)
        (gateways,) = far.core._assigner._zone_stripes.values()
        left = far.core._sessions.get_child(CHILDREN[1].node_id, TASK.task_id)
        assert left is not None
        before = gateways.get_stripe_mask(left)
        far.core.on_member_down(CHILDREN[0].node_id, far.now)
        assert (
            far.core._assigner._zone_stripes[TASK.task_id, "b"].get_stripe_mask(left) & before
            == before
        )

    def test_when_one_dies_another_one_fetches_its_shares(self, far: Replica) -> None:
        far.register(CHILDREN[0], TASK)
        far.register(CHILDREN[1], TASK)
        far.dead.add(CHILDREN[0].node_id)
        far.core.on_member_down(CHILDREN[0].node_id, far.now)
        assert shares(run(far, 1.0), CHILDREN[1]) == 0b1111_1111

    def test_when_one_gains_nothing_another_one_fetches_its_shares(self, far: Replica) -> None:
        far.register(CHILDREN[0], TASK)
        far.register(CHILDREN[1], TASK)
        run(far, RELAY_STALL_TIMEOUT_S - 1)
        report(far, CHILDREN[1], 0)
        assert shares(run(far, 2.0), CHILDREN[1]) == 0b1111_1111

    def test_where_a_holder_of_the_zone_is_crowded_others_help(self, far: Replica) -> None:
        crowd = [identity(number) for number in range(40, 41 + MAX_CHILDREN)]
        far.zones |= {child.node_id: "a" for child in crowd}
        for child in crowd[:-1]:
            far.register(child, TASK)
        far.register(CHILDREN[0], TASK, 0)
        reply = far.register(crowd[-1], TASK)
        assert reply.far == (CHILDREN[0].node_id,)
        assert reply.shares

    def test_who_fetches_a_share_gets_parents_elsewhere_that_have_some_of_it(
        self, far: Replica
    ) -> None:
        far.register(CHILDREN[0], TASK)
        mine = far.register(CHILDREN[1], TASK).shares
        others = [piece for piece in range(8) if not mine >> piece & 1]
        for number in range(MAX_CROSS_ZONE_PARENTS):
            far.register(identity(40 + number), TASK, *others)
        useful = identity(50)
        far.register(useful, TASK, (mine & -mine).bit_length() - 1)
        assert set(far_of(run(far, 1.0), CHILDREN[1])) == {SEED.node_id, useful.node_id}

    def test_who_has_all_stays_a_parent_elsewhere_when_others_would_be_better(
        self, far: Replica
    ) -> None:
        far.register(CHILDREN[0], TASK)
        others = [identity(40 + number) for number in range(MAX_CROSS_ZONE_PARENTS)]
        for other in others:
            far.register(other, TASK, *range(7))
        fast = tuple(ParentReport(other.node_id, 90_000, 1000, 0) for other in others)
        slower = ParentReport(SEED.node_id, 40_000, 1000, 0)
        report(far, CHILDREN[0], 7, reports=(slower, *fast))
        parents = far_of(run(far, 1.0), CHILDREN[0])
        assert SEED.node_id in parents
        assert len(parents) == MAX_CROSS_ZONE_PARENTS

        def far_after(*given: ParentReport) -> tuple[bytes, ...]:
            """Repeat these reports past the starvation timeout; return the cross-zone parents."""
            for _ in range(4):
                far.announce(SEED, held_of(TASK))
                for other in others:
                    report(far, other)
                report(far, CHILDREN[0], reports=given)
                run(far, STARVATION_TIMEOUT_S / 3)
            return report(far, CHILDREN[0]).far

        assert SEED.node_id in far_after(slower)
        only_failures = ParentReport(SEED.node_id, 0, 1000, 1)
        assert SEED.node_id not in far_after(only_failures), "it delivered no data"

    def test_who_has_all_is_preferred_to_those_elsewhere_that_have_some(self, far: Replica) -> None:
        for number in range(MAX_CROSS_ZONE_PARENTS):
            far.register(identity(40 + number), TASK, *range(7))
        assert SEED.node_id in far.register(CHILDREN[0], TASK).far

    def test_a_partial_holder_elsewhere_without_a_session_is_a_parent_too(
        self, far: Replica
    ) -> None:
        partial = identity(3)
        far.announce(partial, held_of(TASK, 1))
        assert set(far.register(CHILDREN[0], TASK).far) == {SEED.node_id, partial.node_id}

    def test_a_holder_in_the_zone_is_found_among_many_elsewhere(self, far: Replica) -> None:
        for number in range(3 * MAX_CANDIDATES):
            far.announce(identity(400 + number), held_of(TASK))
        near = identity(3)
        far.zones[near.node_id] = "b"
        far.announce(near, held_of(TASK))
        for child in CHILDREN[:3]:
            assert far.register(child, TASK).parents == (near.node_id,)

    def test_a_partial_holder_in_the_zone_without_a_session_holds_nobody_up(
        self, far: Replica
    ) -> None:
        partial = identity(3)
        far.zones[partial.node_id] = "b"
        far.announce(partial, held_of(TASK, 1))
        assert SEED.node_id in far.register(CHILDREN[0], TASK).parents

    @pytest.mark.parametrize("claimed", [range(1), range(63), range(64)])
    def test_one_that_says_it_has_pieces_and_gives_none_does_not_hold_up_its_zone(
        self, far: Replica, claimed: range
    ) -> None:
        liar, honest = CHILDREN[:2]
        far.knows(LARGE)
        far.announce(SEED, held_of(LARGE))
        far.register(liar, LARGE, *claimed)
        reply = far.register(honest, LARGE)
        told: set[int] = set()
        mine, has_far = reply.shares, bool(reply.far)
        for _ in range(300):
            far.announce(SEED, held_of(LARGE))
            report(far, liar, *claimed, task=LARGE)
            fresh = [index for index in range(64) if mine >> index % STRIPE_COUNT & 1 and has_far]
            fresh = [index for index in fresh if index not in told][:2]
            told.update(fresh)
            report(far, honest, *fresh, task=LARGE)
            for push in run(far, 1.0):
                if push.child_id == honest.node_id:
                    mine, has_far = push.message.shares, bool(push.message.far)
        assert told == set(range(64))


def shares(pushes: list[PushAssignment], child: Identity) -> int:
    return [push.message.shares for push in pushes if push.child_id == child.node_id][-1]


def far_of(pushes: list[PushAssignment], child: Identity) -> tuple[bytes, ...]:
    return [push.message.far for push in pushes if push.child_id == child.node_id][-1]


class TestSessions:
    def test_the_first_answer_names_the_seed(self, replica: Replica) -> None:
        reply = replica.register(CHILDREN[0], TASK)
        assert (reply.status, reply.parents) == ("assigned", (SEED.node_id,))

    def test_without_holders_the_assignment_is_empty_until_one_comes(self) -> None:
        replica = Replica()
        replica.knows(TASK)
        assert replica.register(CHILDREN[0], TASK).parents == ()
        replica.announce(SEED, held_of(TASK))
        (push,) = run(replica, MIN_REPORT_INTERVAL_S)
        assert (push.child_id, push.message.parents) == (CHILDREN[0].node_id, (SEED.node_id,))

    def test_a_new_holder_is_given_at_once_to_as_many_as_it_has_room_for(self) -> None:
        replica = Replica()
        replica.knows(TASK)
        for number in range(2 * MAX_CHILDREN):
            replica.register(identity(200 + number), TASK)
        replica.announce(SEED, held_of(TASK))
        assert len(run(replica, 0.0)) == MAX_CHILDREN

    def test_a_child_that_comes_with_pieces_is_given_at_once(self) -> None:
        replica = Replica()
        replica.knows(TASK)
        replica.register(CHILDREN[0], TASK)
        replica.register(CHILDREN[1], TASK, 0)
        (push,) = run(replica, 0.0)
        assert (push.child_id, push.message.parents) == (
            CHILDREN[0].node_id,
            (CHILDREN[1].node_id,),
        )

    def test_a_child_that_reports_its_first_piece_is_given_at_once(self) -> None:
        replica = Replica()
        replica.knows(TASK)
        for child in CHILDREN[:2]:
            replica.register(child, TASK)
        assert run(replica, 0.0) == []
        report(replica, CHILDREN[1], 0)
        (push,) = run(replica, 0.0)
        assert (push.child_id, push.message.parents) == (
            CHILDREN[0].node_id,
            (CHILDREN[1].node_id,),
        )

    def test_a_child_is_a_holder_of_what_it_has(self, replica: Replica) -> None:
        replica.register(CHILDREN[0], TASK, 1, 2)
        report(replica, CHILDREN[0], 5)
        assert (CHILDREN[0].node_id, 3) in holders(replica)

    @pytest.mark.parametrize("announced", [1, 7])
    def test_of_two_numbers_of_pieces_the_higher_one_is_named(
        self, replica: Replica, announced: int
    ) -> None:
        replica.announce(CHILDREN[0], held_of(TASK, announced))
        replica.register(CHILDREN[0], TASK, 0, 1, 2)
        assert (CHILDREN[0].node_id, max(3, announced)) in holders(replica)

    def test_eight_children_of_one_seed_feed_each_other(self, replica: Replica) -> None:
        for child in CHILDREN:
            assert replica.register(child, TASK).parents == (SEED.node_id,)
        parents: dict[NodeId, set[bytes]] = {child.node_id: {SEED.node_id} for child in CHILDREN}
        for piece, child in enumerate(CHILDREN):
            report(replica, child, piece)
        for push in run(replica, 1.0):
            parents[push.child_id] = set(push.message.parents)
        siblings = {child.node_id for child in CHILDREN}
        for child in CHILDREN:
            mine = parents[child.node_id]
            assert len(mine) == MAX_PARENTS
            assert len(mine & siblings) >= MAX_PARENTS - 1
            assert child.node_id not in mine
        loads = [sum(child in mine for mine in parents.values()) for child in sorted(siblings)]
        assert max(loads) <= 6

    def test_two_partial_peers_feed_each_other_but_not_with_what_both_have(self) -> None:
        replica = Replica()
        replica.knows(TASK)
        one, two, same = CHILDREN[:3]
        replica.register(one, TASK, 0, 1)
        assert replica.register(two, TASK, 2).parents == (one.node_id,)
        assert replica.register(same, TASK, 0, 1).parents == (two.node_id,)
        pushes = {push.child_id: push.message.parents for push in run(replica, 1.0)}
        assert pushes[one.node_id] == (two.node_id,)

    def test_a_holder_of_another_manifest_is_no_parent(self, replica: Replica) -> None:
        other = manifest_named("a", pieces=5)
        del replica.records[TASK.task_id]
        replica.announce(identity(3), held_of(other))
        assert replica.register(CHILDREN[0], TASK).parents == (SEED.node_id,)

    def test_when_a_parent_dies_its_children_get_another_at_once(self, replica: Replica) -> None:
        backup = identity(3)
        replica.register(CHILDREN[0], TASK)
        replica.announce(backup, held_of(TASK))
        run(replica, 1.0)
        replica.dead.add(SEED.node_id)
        (push,) = replica.core.on_member_down(SEED.node_id, replica.now)
        assert (push.child_id, push.message.parents) == (CHILDREN[0].node_id, (backup.node_id,))

    def test_a_parent_that_failed_a_child_is_taken_from_it_for_a_while(
        self, replica: Replica
    ) -> None:
        replica.register(CHILDREN[0], TASK)
        failure = ParentFailure(SEED.node_id, "digest mismatch")
        assert report(replica, CHILDREN[0], failed=(failure,)).parents == ()
        assert replica.register(CHILDREN[1], TASK).parents == (SEED.node_id,)
        back = [push for push in run(replica, 10.0) if push.child_id == CHILDREN[0].node_id]
        assert back[-1].message.parents == (SEED.node_id,)
        assert report(replica, CHILDREN[0], failed=(failure,)).parents == ()
        assert not [push for push in run(replica, 9.0) if push.child_id == CHILDREN[0].node_id]

    def test_each_ban_of_a_parent_lasts_twice_as_long_as_the_last(self, replica: Replica) -> None:
        replica.register(CHILDREN[0], TASK)
        failure = ParentFailure(SEED.node_id, "digest mismatch")
        pauses: list[int] = []
        for _ in range(8):
            assert report(replica, CHILDREN[0], failed=(failure,)).parents == ()
            pauses.append(0)
            while not report(replica, CHILDREN[0]).parents:
                replica.announce(SEED, held_of(TASK))
                run(replica, REVIEW_INTERVAL_S)
                pauses[-1] += 1
        assert pauses == [5, 10, 20, 40, 80, 160, MAX_BAN_S, MAX_BAN_S]

    @pytest.mark.parametrize("failing", [SEED, identity(3)])
    def test_a_holder_of_whom_a_child_complained_is_named_last(
        self, replica: Replica, failing: Identity
    ) -> None:
        replica.announce(identity(3), held_of(TASK))
        replica.register(CHILDREN[0], TASK)
        report(replica, CHILDREN[0], reports=(ParentReport(failing.node_id, 0, 0, 1),))
        assert replica.register(CHILDREN[1], TASK).parents[-1] == failing.node_id

    def test_the_faster_holder_is_named_first(self, replica: Replica) -> None:
        fast = identity(3)
        replica.announce(fast, held_of(TASK))
        replica.register(CHILDREN[0], TASK)
        measured = (
            ParentReport(SEED.node_id, 1000, 1000, 0),
            ParentReport(fast.node_id, 90_000, 1000, 0),
        )
        report(replica, CHILDREN[0], 0, reports=measured)
        assert replica.register(CHILDREN[1], TASK).parents[0] == fast.node_id

    def test_a_child_keeps_its_parents_though_there_are_more_than_a_review_looks_at(
        self, replica: Replica
    ) -> None:
        for number in range(3 * MAX_CANDIDATES):
            replica.announce(identity(400 + number), held_of(TASK))
        parents = replica.register(CHILDREN[0], TASK).parents
        assert len(parents) == MAX_PARENTS
        assert run(replica, 10 * REVIEW_INTERVAL_S) == []
        assert report(replica, CHILDREN[0]).parents == parents

    def test_a_child_with_a_slow_link_keeps_its_parents(self, replica: Replica) -> None:
        for number in range(2 * MAX_PARENTS):
            replica.announce(identity(400 + number), held_of(TASK))
        quick, slow = CHILDREN[:2]
        for child, rate in ((quick, 90_000), (slow, 1000)):
            parents = replica.register(child, TASK).parents
            measured = tuple(ParentReport(parent, rate, 1000, 0) for parent in parents)
            for piece in range(4):
                report(replica, child, piece, reports=measured)
                run(replica, REVIEW_INTERVAL_S)
        assert report(replica, slow).parents == parents

    def test_a_loaded_seed_is_spared_once_others_can_feed(self, replica: Replica) -> None:
        first = [identity(200 + number) for number in range(MAX_CHILDREN)]
        for number, child in enumerate(first):
            replica.register(child, TASK, number % 7)
        late = replica.register(identity(300), TASK)
        assert SEED.node_id not in late.parents
        assert len(late.parents) == MAX_PARENTS

    def test_a_child_that_fell_behind_gets_more_parents_than_others(self, replica: Replica) -> None:
        last = identity(300)
        replica.register(last, TASK, 0)
        for number in range(MAX_CHILDREN):
            replica.register(identity(200 + number), TASK, *range(6))
        run(replica, FREE_PARENT_WAIT_S + REVIEW_INTERVAL_S)
        reply = report(replica, last)
        assert len(reply.parents) == MAX_PARENTS + STRAGGLER_EXTRA_PARENTS

    def test_a_full_parent_keeps_its_children(self, replica: Replica) -> None:
        for child in CHILDREN[:MAX_CHILDREN]:
            assert replica.register(child, TASK).parents == (SEED.node_id,)
        replica.announce(identity(3), held_of(TASK, 1))
        run(replica, 2 * REVIEW_INTERVAL_S)
        assert replica.core._assigner.count_free_slots(SEED.node_id) == 0

    def test_children_for_whom_nobody_has_room_wait_a_moment_before_they_share(
        self, replica: Replica
    ) -> None:
        for number in range(MAX_CHILDREN):
            assert replica.register(identity(200 + number), TASK).parents == (SEED.node_id,)
        late = identity(300)
        assert replica.register(late, TASK).parents == ()
        replica.now = 0.5
        assert replica.core.handle_timeout(replica.now) == []
        replica.now = FREE_PARENT_WAIT_S
        (push,) = replica.core.handle_timeout(replica.now)
        assert (push.child_id, push.message.parents) == (late.node_id, (SEED.node_id,))

    def test_a_child_that_registers_again_does_not_begin_anew(self, replica: Replica) -> None:
        for number in range(MAX_CHILDREN):
            replica.register(identity(200 + number), TASK)
        first = replica.register(CHILDREN[0], TASK)
        replica.now = FREE_PARENT_WAIT_S
        again = replica.register(CHILDREN[0], TASK)
        assert (first.parents, again.parents) == ((), (SEED.node_id,))
        assert again.version > first.version, "it must supersede any push in flight"

    def test_a_child_that_moves_here_keeps_its_parents(self) -> None:
        replica = Replica()
        claimed = (SEED.node_id, CHILDREN[0].node_id)
        reply = replica.register(CHILDREN[0], TASK, 0, 1, parents=claimed)
        assert reply.parents == (SEED.node_id,)

    def test_a_finished_child_feeds_others_before_it_is_announced(self, replica: Replica) -> None:
        replica.register(CHILDREN[0], TASK)
        replica.core.on_leave(
            LeaveTask(task_id=TASK.task_id, session=1, complete=True),
            CHILDREN[0].node_id,
            replica.now,
        )
        assert (CHILDREN[0].node_id, 8) in holders(replica)
        assert replica.core.list_complete_holders(TASK.task_id) == [
            SEED.node_id,
            CHILDREN[0].node_id,
        ]
        assert replica.core._assigner.count_free_slots(SEED.node_id) == MAX_CHILDREN
        assert CHILDREN[0].node_id in replica.register(CHILDREN[1], TASK).parents
        replica.announce(CHILDREN[0], held_of(TASK))
        replica.announce(CHILDREN[0], withdrawn=(TASK.task_id,))
        assert (CHILDREN[0].node_id, 8) not in holders(replica)

    def test_a_finished_child_that_never_announces_its_copy_is_forgotten(
        self, replica: Replica
    ) -> None:
        replica.register(CHILDREN[0], TASK)
        farewell = LeaveTask(task_id=TASK.task_id, session=1, complete=True)
        replica.core.on_leave(farewell, CHILDREN[0].node_id, replica.now)
        run(replica, LEASE_TTL_S)
        assert holders(replica) == []

    def test_a_child_that_finishes_late_counts_for_a_whole_lease(self, replica: Replica) -> None:
        replica.register(CHILDREN[0], TASK)
        run(replica, LEASE_TTL_S - 1)
        farewell = LeaveTask(task_id=TASK.task_id, session=1, complete=True)
        replica.core.on_leave(farewell, CHILDREN[0].node_id, replica.now)
        run(replica, LEASE_TTL_S - 1)
        assert holders(replica) == [(CHILDREN[0].node_id, 8)]

    def test_a_child_that_breaks_off_is_forgotten(self, replica: Replica) -> None:
        replica.register(CHILDREN[0], TASK, 1)
        replica.core.on_leave(
            LeaveTask(task_id=TASK.task_id, session=1, complete=False),
            CHILDREN[0].node_id,
            replica.now,
        )
        assert holders(replica) == [(SEED.node_id, 8)]
        assert report(replica, CHILDREN[0], 2).status == "unregistered"

    def test_a_silent_child_is_forgotten(self, replica: Replica) -> None:
        replica.register(CHILDREN[0], TASK, 1)
        run(replica, LEASE_TTL_S + 1)
        assert report(replica, CHILDREN[0], 2).status == "unregistered"
        assert replica.core.next_timeout() is None

    def test_a_newer_session_takes_the_place_of_the_older(self, replica: Replica) -> None:
        replica.register(CHILDREN[0], TASK)
        replica.register(CHILDREN[0], TASK, session=2)
        assert report(replica, CHILDREN[0], 2).status == "unregistered"
        assert report(replica, CHILDREN[0], 2, session=2).status == "assigned"

    def test_sessions_leave_nothing_behind_however_they_end(
        self, replica: Replica, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(scheduler_module, "MAX_TOTAL_PIECES", SESSION_OVERHEAD_PIECES + 8)
        child = CHILDREN[0]

        def leave(session: int, *, complete: bool) -> None:
            message = LeaveTask(task_id=TASK.task_id, session=session, complete=complete)
            replica.core.on_leave(message, child.node_id, replica.now)

        for end in (
            lambda: replica.register(child, TASK, session=2),
            lambda: leave(2, complete=False),
            lambda: leave(1, complete=True),
            lambda: replica.core.on_member_down(child.node_id, replica.now),
            lambda: replica.core.on_generation_ended(TASK.task_id),
        ):
            assert replica.register(child, TASK).parents == (SEED.node_id,)
            end()
        assert replica.core._assigner.count_free_slots(SEED.node_id) == MAX_CHILDREN - 1
        replica.core.on_member_down(child.node_id, replica.now)
        assert replica.core._assigner.count_free_slots(SEED.node_id) == MAX_CHILDREN

    def test_a_deleted_task_ends_its_sessions_with_the_proof(self, replica: Replica) -> None:
        replica.register(CHILDREN[0], TASK)
        replica.records[TASK.task_id] = Record(tombstone=tombstone_of(TASK))
        (push,) = replica.core.on_generation_ended(TASK.task_id)
        assert push.message.deleted is not None
        assert replica.register(CHILDREN[1], TASK).status == "deleted"
        assert report(replica, CHILDREN[0]).status == "deleted"

    def test_a_child_that_has_finished_needs_no_proof(self, replica: Replica) -> None:
        replica.register(CHILDREN[0], TASK)
        done = LeaveTask(task_id=TASK.task_id, session=1, complete=True)
        replica.core.on_leave(done, CHILDREN[0].node_id, replica.now)
        replica.records[TASK.task_id] = Record(tombstone=tombstone_of(TASK))
        assert replica.core.on_generation_ended(TASK.task_id) == []

    def test_complaints_about_a_parent_end_with_its_restart(self, replica: Replica) -> None:
        replica.announce(OTHER_SEED, held_of(TASK))
        first = [replica.register(child, TASK).parents[0] for child in CHILDREN]
        assert set(first) == {SEED.node_id, OTHER_SEED.node_id}, "both are equally good"
        failure = ParentReport(SEED.node_id, 0, 0, 1)
        for child in CHILDREN:
            report(replica, child, reports=(failure,))
        assert replica.register(CHILDREN[0], TASK).parents[0] == OTHER_SEED.node_id
        replica.core.on_member_down(SEED.node_id, replica.now)
        replica.announce(SEED, held_of(TASK))
        for child in CHILDREN:
            replica.core.on_member_down(child.node_id, replica.now)
        assert [replica.register(child, TASK).parents[0] for child in CHILDREN] == first

    def test_a_child_of_replaced_content_keeps_its_parents(self, replica: Replica) -> None:
        parents = replica.register(CHILDREN[0], TASK).parents
        replica.knows(manifest_named("a", generation=2))
        replica.core.on_generation_ended(TASK.task_id)
        assert run(replica, 10 * REVIEW_INTERVAL_S) == []
        assert report(replica, CHILDREN[0]).parents == parents

    def test_children_of_replaced_content_feed_each_other_when_its_holder_dies(
        self, replica: Replica
    ) -> None:
        for child in CHILDREN[:2]:
            replica.register(child, TASK)
        replica.knows(manifest_named("a", generation=2))
        replica.core.on_generation_ended(TASK.task_id)
        report(replica, CHILDREN[0], 0)
        report(replica, CHILDREN[1], 1)
        replica.dead.add(SEED.node_id)
        pushes = replica.core.on_member_down(SEED.node_id, replica.now)
        assert {push.child_id: push.message.parents for push in pushes} == {
            CHILDREN[0].node_id: (CHILDREN[1].node_id,),
            CHILDREN[1].node_id: (CHILDREN[0].node_id,),
        }

    def test_a_task_that_moved_away_is_named_with_its_replicas(self, replica: Replica) -> None:
        replica.register(CHILDREN[0], TASK)
        replica.foreign.add(TASK.task_id)
        for reply in (report(replica, CHILDREN[0]), replica.register(CHILDREN[1], TASK)):
            assert reply == SessionResponse(status="not_replica", replicas=(identity(101).node_id,))
        assert replica.core.list_transfers() == ()

    def test_one_peer_cannot_fill_the_memory(self, replica: Replica) -> None:
        huge = [manifest_named(f"huge {number}") for number in range(MAX_PIECES_PER_PEER // 2**22)]
        for task in huge[:-1]:
            replica.register(CHILDREN[0], task, piece_count=2**22)
        with pytest.raises(Busy):
            replica.register(CHILDREN[0], huge[-1], piece_count=2**22)
        assert replica.register(CHILDREN[1], TASK).status == "assigned"

    def test_one_peer_has_a_limited_number_of_downloads(
        self, replica: Replica, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(scheduler_module, "MAX_SESSIONS_PER_PEER", 2)
        for task in (TASK, LARGE):
            assert replica.register(CHILDREN[0], task).status == "assigned"
        with pytest.raises(Busy):
            replica.register(CHILDREN[0], manifest_named("b"))
        assert replica.register(CHILDREN[0], TASK, session=2).status == "assigned", (
            "replaces a session"
        )

    def test_of_many_together_the_greediest_gives_way(self, replica: Replica) -> None:
        task, per_peer = manifest_named("huge"), 2**22
        count = MAX_TOTAL_PIECES // (per_peer + SESSION_OVERHEAD_PIECES)
        greedy = [identity(1000 + number) for number in range(count)]
        for peer in greedy:
            replica.register(peer, task, piece_count=per_peer)
        with pytest.raises(Busy):
            replica.register(CHILDREN[0], task, piece_count=per_peer)
        assert replica.register(CHILDREN[0], TASK).status == "assigned"
        assert report(replica, CHILDREN[0]).status == "assigned"
        left = [report(replica, peer, task=task).status for peer in greedy]
        assert left.count("unregistered") == 1

    def test_nothing_is_kept_of_a_node_that_is_no_member(self, replica: Replica) -> None:
        stranger = CHILDREN[0]
        replica.dead.add(stranger.node_id)
        for say in (
            lambda: replica.register(stranger, TASK),
            lambda: replica.announce(stranger, held_of(TASK)),
            lambda: release(replica, stranger, SEED),
        ):
            with pytest.raises(NotReady):
                say()


def test_many_keys_that_come_and_go_use_up_no_memory() -> None:
    replica = Replica()
    replica.knows(TASK)
    holders = [identity(200 + number) for number in range(20)]
    for holder in holders:
        replica.announce(holder, held_of(TASK))
        replica.core.on_member_down(holder.node_id, replica.now)
    lost = replica.core.list_lost_holders(TASK.task_id)
    assert lost == tuple(one.node_id for one in holders[:MAX_LOST_HOLDERS])
