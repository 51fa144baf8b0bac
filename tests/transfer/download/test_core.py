import math
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.model.config import TransferConfig
from gossipcache.model.ids import NodeId
from gossipcache.model.timeouts import PIECE_TIMEOUT_S
from gossipcache.protocol.blob import MIN_LEAF_BYTES, BlobInfo
from gossipcache.protocol.messages.schedule import PieceNeed
from gossipcache.protocol.swarm import CrossZonePlan
from gossipcache.system.rate_limit import TokenBucket
from gossipcache.transfer.download.core import (
    MAX_BORROWED_PIECES,
    PARENT_OPEN_TIMEOUT_S,
    PARENT_QUEUE_TIMEOUT_S,
    PARENT_STALL_TIMEOUT_S,
    PIPELINE_DEPTH,
    UNMEASURED_SUGGESTION_S,
    DownloadCore,
    InFlightRequest,
    ParentState,
    StallDetector,
    ThroughputEstimator,
)
from gossipcache.transfer.download.events import (
    BufferBudgetChanged,
    BytesReceived,
    CancelPieceRequest,
    ChannelOpened,
    ConnectToParent,
    DemandChanged,
    DiagnoseStall,
    DigestTreeReady,
    DiskBusy,
    DropParent,
    Effect,
    Event,
    FetchPiece,
    FinishDownload,
    ParentHasPieces,
    ParentLost,
    ParentRefused,
    ParentsAssigned,
    PieceReceived,
    RecordPiece,
    ReportLongQueue,
    RequestQueued,
    RequestRejected,
    SendHave,
    SendWant,
    StoreReady,
    SuperSeedingAnnounced,
)
from tests.fakes.manifests import PIECE
from tests.transfer.swarms import BUDGET, CONFIG, FakeParent, SwarmSimulation

A, B, C, D, E, F = (NodeId(bytes([byte]) * 16) for byte in b"abcdef")


def test_single_parent_serves_each_piece_once() -> None:
    swarm = SwarmSimulation(20, {A: FakeParent()}).start().run()
    assert swarm.finished_at is not None
    assert swarm.fetched == list(range(20))


def test_parents_connect_early_but_requests_wait_for_store() -> None:
    core = SwarmSimulation(20, {}).core
    assert core.handle_event(ParentsAssigned((A,)), 0.0) == [ConnectToParent(A, 2)]
    assert core.handle_event(ChannelOpened(A, 0, 0.001), 0.0) == []
    assert core.handle_event(ParentHasPieces(A, 0b1), 0.0) == []
    assert core.handle_event(StoreReady(0), 1.0) == [FetchPiece(A, 0, 0, request_id=1)]


def test_stripe_fetcher_fetches_only_its_stripe_from_other_zone() -> None:
    core = SwarmSimulation(16, {}).core
    core.handle_event(StoreReady(0), 0.0)
    core.handle_event(ParentsAssigned((A,), CrossZonePlan(parents=(A,), stripes=0b1)), 0.0)
    core.handle_event(ChannelOpened(A, 0, 0.001), 0.0)
    effects = core.handle_event(ParentHasPieces(A, (1 << 16) - 1), 0.0)
    assert [item.index for item in effects if isinstance(item, FetchPiece)] == [0, 8]


def test_requests_alternate_between_connections() -> None:
    core = SwarmSimulation(20, {}).core
    core.handle_event(StoreReady(0), 0.0)
    core.handle_event(ParentsAssigned((A,)), 0.0)
    core.handle_event(ChannelOpened(A, 0, 0.001), 0.0)
    core.handle_event(ChannelOpened(A, 1, 0.001), 0.0)
    effects = core.handle_event(ParentHasPieces(A, (1 << 20) - 1), 0.0)
    slots = [effect.slot for effect in effects if isinstance(effect, FetchPiece)]
    assert slots == [0, 1] * (BUDGET // 2)


def test_small_task_uses_one_connection() -> None:
    core = SwarmSimulation(2, {}).core
    assert core.handle_event(ParentsAssigned((A,)), 0.0) == [ConnectToParent(A, 1)]


def test_present_pieces_are_not_fetched() -> None:
    swarm = SwarmSimulation(20, {A: FakeParent()}).start(present=0b1111).run()
    assert sorted(swarm.fetched) == list(range(4, 20))


def test_complete_task_finishes_immediately() -> None:
    swarm = SwarmSimulation(3, {})
    assert swarm.core.handle_event(StoreReady(0b111), 0.0) == [FinishDownload()]


def test_faster_parent_serves_more_pieces() -> None:
    slow, fast = FakeParent(piece_s=0.4), FakeParent(piece_s=0.1)
    swarm = SwarmSimulation(100, {A: slow, B: fast}).start().run()
    assert swarm.finished_at is not None
    assert swarm.finished_at < 12.0
    assert len(fast.served) > 2 * len(slow.served)


def test_equal_parents_are_used_round_robin_when_budget_is_small() -> None:
    core = connected_core(A, B, C)
    core.handle_event(BufferBudgetChanged(1), 0.0)
    requested = core.handle_event(ParentHasPieces(A, 0b1111), 0.0)
    for node in (B, C):
        requested += core.handle_event(ParentHasPieces(node, 0b1111), 0.0)
    for request_id in (1, 2, 3):
        requested += core.handle_event(PieceReceived(request_id), float(request_id))
    asked_of = [effect.parent for effect in requested if isinstance(effect, FetchPiece)]
    assert asked_of == [A, B, C, A]


def test_parent_load_is_relative_to_its_window() -> None:
    slow, quick = (
        ParentState(node, window, 0.0, slots={0: 0}) for node, window in ((A, 2), (B, 8))
    )
    for request_id, parent in enumerate((slow, quick, quick)):
        parent.add_request(InFlightRequest(request_id, parent, 0, request_id, PIECE, 0.0), 0.0)
    assert quick.load < slow.load


def test_malicious_parent_is_banned_and_its_pieces_refetched() -> None:
    malicious, honest = FakeParent(sends_corrupt_pieces=True), FakeParent()
    swarm = SwarmSimulation(30, {A: malicious, B: honest}).start()
    swarm.at(1.5, ParentsAssigned((A, B)))
    assert swarm.run().finished_at is not None
    assert swarm.dropped[A] == "damaged"
    assert sorted(swarm.fetched) == list(range(30))
    assert len(malicious.served) == 1


def test_parent_crash_causes_no_duplicate_fetches() -> None:
    swarm = SwarmSimulation(30, {A: FakeParent(dies_at=0.55), B: FakeParent()}).start().run()
    assert swarm.finished_at is not None
    assert len(swarm.fetched) == 30


def test_download_waits_for_new_assignment_when_all_parents_are_lost() -> None:
    swarm = SwarmSimulation(30, {A: FakeParent(dies_at=0.55), B: FakeParent()})
    swarm.at(0.0, StoreReady(0))
    swarm.at(0.0, ParentsAssigned((A,)))
    swarm.at(40.0, ParentsAssigned((B,)))
    swarm.run()
    assert swarm.finished_at is not None
    assert swarm.finished_at > 40.0
    assert len(swarm.fetched) == 30


def test_stalled_parent_requests_are_reassigned() -> None:
    frozen = FakeParent(freezes_at=0.25)
    swarm = SwarmSimulation(12, {A: frozen, B: FakeParent(piece_s=0.5)}).start().run()
    assert swarm.finished_at is not None
    assert swarm.finished_at < 10.0
    assert A not in swarm.dropped


def test_only_parent_is_dropped_when_it_stops_sending() -> None:
    swarm = SwarmSimulation(3, {A: FakeParent(freezes_at=0.15)}).start()
    swarm.at(60.0, ParentsAssigned((A,)))
    swarm.run(until=59.0)
    assert swarm.dropped == {A: "silent"}


def test_slow_parent_is_kept_while_it_sends_data() -> None:
    slow = FakeParent(piece_s=40.0, trickles=True)
    swarm = SwarmSimulation(4, {A: slow}).start().run(until=1000.0)
    assert swarm.finished_at is not None
    assert swarm.dropped == {}
    assert slow.served == [0, 1, 2, 3]


def test_endgame_moves_last_pieces_to_idle_fast_parent() -> None:
    slow, fast = FakeParent(piece_s=10.0, trickles=True), FakeParent(piece_s=0.1)
    swarm = SwarmSimulation(16, {A: slow, B: fast}).start().run()
    assert swarm.finished_at is not None
    assert swarm.finished_at < 5.0


def test_unmeasured_parent_gets_equal_share_of_budget() -> None:
    core = SwarmSimulation(40, {}).core
    core.handle_event(StoreReady(0), 0.0)
    core.handle_event(ParentsAssigned((A, B)), 0.0)
    core.handle_event(ChannelOpened(A, 0, 0.001), 0.0)
    assert len(core.handle_event(ParentHasPieces(A, (1 << 40) - 1), 0.0)) == BUDGET // 2


def test_equally_fast_parents_get_few_duplicate_requests() -> None:
    swarm = SwarmSimulation(50, {A: FakeParent(), B: FakeParent()}).start().run()
    requested = sum(len(parent.requested_at) for parent in swarm.parents.values())
    assert requested <= 52


@pytest.mark.parametrize(("piece_s", "owed"), [(1.0, 3), (0.005, 7)])
def test_request_window_exceeds_bandwidth_delay_product_by_one(piece_s: float, owed: int) -> None:
    """With two connections and 21 ms of latency, a fast parent has four pieces in transit."""
    parent = FakeParent(piece_s=piece_s)
    SwarmSimulation(1000, {A: parent}).start().run(until=20 * piece_s)
    assert len(parent.requests) == owed


def test_first_requests_of_several_downloads_share_the_rate_limit() -> None:
    limiter = TokenBucket(PIECE / 100, burst=0.0)
    blob = SwarmSimulation(1, {}).manifest.manifest.blob
    cores = [DownloadCore(CONFIG, blob, BUDGET, random.Random(0), limiter) for _ in range(3)]
    requests = []
    for core in cores:
        core.handle_event(StoreReady(0), 0.0)
        core.handle_event(ParentsAssigned((A,)), 0.0)
        core.handle_event(ChannelOpened(A, 0, 0.001), 0.0)
        requests.append(requested_pieces(core.handle_event(ParentHasPieces(A, 0b1), 0.0)))
    assert requests == [[0], [], []]
    assert [requested_pieces(core.handle_timeout(100.0)) for core in cores[1:]] == [[0], []]
    assert requested_pieces(cores[2].handle_timeout(200.0)) == [0]


def test_long_downloads_start_at_once_until_they_have_borrowed_enough() -> None:
    limiter = TokenBucket(PIECE / 100, burst=0.0)
    blob = SwarmSimulation(100, {}).manifest.manifest.blob
    started_count = 0
    for _ in range(2 * MAX_BORROWED_PIECES):
        core = DownloadCore(CONFIG, blob, BUDGET, random.Random(0), limiter)
        core.handle_event(StoreReady(0), 0.0)
        core.handle_event(ParentsAssigned((A,)), 0.0)
        core.handle_event(ChannelOpened(A, 0, 0.001), 0.0)
        started_count += len(requested_pieces(core.handle_event(ParentHasPieces(A, 0b1), 0.0)))
    assert started_count == 1 + MAX_BORROWED_PIECES


def test_next_piece_is_requested_as_soon_as_rate_limit_allows() -> None:
    limiter = TokenBucket(PIECE / 100, burst=0.0)
    manifest = SwarmSimulation(4, {}).manifest.manifest
    core = DownloadCore(CONFIG, manifest.blob, BUDGET, random.Random(0), limiter)
    core.handle_event(StoreReady(0), 0.0)
    core.handle_event(ParentsAssigned((A,)), 0.0)
    core.handle_event(ChannelOpened(A, 0, 0.001), 0.0)
    assert requested_pieces(core.handle_event(ParentHasPieces(A, 0b1111), 0.0)) == [0]
    for index in (1, 2, 3):
        core.handle_event(PieceReceived(index), 100.0 * index - 90.0)
        assert core.next_timeout() == 100.0 * index, "until then nothing is missed"
        assert requested_pieces(core.handle_timeout(100.0 * index)) == [index]
    due = core.next_timeout()
    assert due < math.inf
    assert due > 300.0, "nothing is left to ask for"


def test_throughput_estimate_is_in_bytes_per_second() -> None:
    estimator = ThroughputEstimator()
    for tenth in range(1, 50):
        estimator.record(100, tenth / 10)
    assert estimator.rate == pytest.approx(1000)


def test_piece_duration_excludes_time_spent_on_previous_piece() -> None:
    core = connected_core(A)
    core.handle_event(ParentHasPieces(A, 0b1111), 0.0)
    for request_id in (1, 2):
        check, *_ = core.handle_event(PieceReceived(request_id), float(request_id))
        assert isinstance(check, RecordPiece)
        assert check.elapsed_s == 1.0


def test_single_piece_is_requested_from_one_parent() -> None:
    swarm = SwarmSimulation(1, {A: FakeParent(), B: FakeParent()}).start().run()
    assert sum(len(parent.requested_at) for parent in swarm.parents.values()) == 1


def test_busy_parent_is_retried() -> None:
    swarm = SwarmSimulation(5, {A: FakeParent(busy_until=3.0)}).start().run()
    assert swarm.finished_at is not None
    assert 3.0 < swarm.finished_at < 10.0
    assert swarm.dropped == {}


def test_refused_piece_is_fetched_from_other_parent() -> None:
    swarm = (
        SwarmSimulation(5, {A: FakeParent(withholds=frozenset((2,))), B: FakeParent()})
        .start()
        .run()
    )
    assert swarm.finished_at is not None
    assert 2 in swarm.parents[B].served


def test_parent_cannot_reject_request_sent_to_other_parent() -> None:
    core = SwarmSimulation(5, {}).core
    core.handle_event(StoreReady(0), 0.0)
    core.handle_event(ParentsAssigned((A, B)), 0.0)
    core.handle_event(ChannelOpened(A, 0, 0.001), 0.0)
    core.handle_event(ChannelOpened(B, 0, 0.001), 0.0)
    assert core.handle_event(ParentHasPieces(A, 0b1), 0.0) == [FetchPiece(A, 0, 0, request_id=1)]
    core.handle_event(ParentHasPieces(B, 0b1), 0.0)
    assert core.handle_event(RequestRejected(B, 1), 0.0) == []


def test_partial_parent_serves_pieces_as_it_announces_them() -> None:
    partial = FakeParent(pieces=0b0011)
    swarm = SwarmSimulation(4, {A: partial}).start()
    swarm.run(until=5.0)
    assert swarm.present == 0b0011
    partial.pieces = 0b1111
    swarm.at(6.0, ParentHasPieces(A, 0b1111))
    swarm.run()
    assert swarm.finished_at is not None


def test_newly_assigned_parent_replaces_unassigned_parent() -> None:
    parents = {node: FakeParent(piece_s=1.0) for node in (A, B, C, D, E, F)}
    swarm = SwarmSimulation(60, parents)
    swarm.at(0.0, StoreReady(0))
    swarm.at(0.0, ParentsAssigned((A, B, C, D, E)))
    swarm.at(2.5, ParentsAssigned((B, C, D, E, F)))
    swarm.run()
    assert swarm.dropped == {A: "replaced"}
    assert parents[F].served
    assert swarm.finished_at is not None


def test_empty_assignment_keeps_current_parents() -> None:
    swarm = SwarmSimulation(30, {node: FakeParent() for node in (A, B, C, D)}).start()
    swarm.at(0.5, ParentsAssigned(()))
    assert swarm.run().finished_at is not None
    assert swarm.dropped == {}


def test_pending_pieces_of_lost_parent_are_requested_first() -> None:
    core, everything = connected_core(A, B, total=40), (1 << 40) - 1
    owed = requested_pieces(core.handle_event(ParentHasPieces(A, everything), 0.0))
    core.handle_event(ParentLost(A), 0.0)
    assert (
        requested_pieces(core.handle_event(ParentHasPieces(B, everything), 0.0))[: len(owed)]
        == owed
    )


@pytest.mark.parametrize("seed", range(5))
def test_requests_are_deterministic_for_given_seed(seed: int) -> None:
    def requested() -> list[int]:
        parents = {A: FakeParent(pieces=0x5555555), B: FakeParent(piece_s=0.03)}
        return SwarmSimulation(28, parents, seed).start().run().fetched

    assert requested() == requested()


fake_parents = st.builds(
    FakeParent,
    piece_s=st.floats(0.01, 3.0),
    pieces=st.one_of(st.just(-1), st.integers(0, 2**24 - 1)),
    sends_corrupt_pieces=st.booleans(),
    dies_at=st.one_of(st.just(float("inf")), st.floats(0.0, 20.0)),
    freezes_at=st.one_of(st.just(float("inf")), st.floats(0.0, 20.0)),
    trickles=st.booleans(),
    busy_until=st.floats(0.0, 5.0),
    queue_s=st.sampled_from((0.0, 0.0, 3.0, 40.0)),
    queues_forever=st.booleans(),
    withholds=st.frozensets(st.integers(0, 23), max_size=4),
)


def test_slowloris_parents_cannot_block_download() -> None:
    loris, other = (FakeParent(freezes_at=0.0, trickles=True) for _ in range(2))
    parents = {A: loris, B: other, C: FakeParent()}
    assert SwarmSimulation(3, parents).start().run().finished_at is not None


@pytest.mark.slow
@settings(max_examples=60)
@given(
    others=st.lists(fake_parents, max_size=4),
    piece_count=st.integers(1, 24),
    present=st.integers(0, 2**24 - 1),
    seed=st.integers(0, 9),
)
def test_download_completes_with_one_honest_parent(
    others: list[FakeParent], piece_count: int, present: int, seed: int
) -> None:
    honest = FakeParent(piece_s=0.2)
    parents = dict(zip((A, B, C, D), others, strict=False)) | {E: honest}
    for parent in parents.values():
        parent.pieces &= (1 << piece_count) - 1
    swarm = SwarmSimulation(piece_count, parents, seed).start(present & (1 << piece_count) - 1)
    for second in range(10, 300, 10):
        swarm.at(float(second), ParentsAssigned((E, *unreliable_parents(parents))))
    assert swarm.run().finished_at is not None
    assert len(swarm.fetched) == len(set(swarm.fetched))


def unreliable_parents(parents: dict[NodeId, FakeParent]) -> list[NodeId]:
    return [node for node in parents if node != E]


def test_parent_gets_two_connections_only_when_it_is_sole_parent() -> None:
    for parents, connections in (((A,), 2), ((A, B), 1)):
        core = SwarmSimulation(40, {}).core
        opened = core.handle_event(ParentsAssigned(parents), 0.0)
        assert opened == [ConnectToParent(node, connections) for node in parents]


def test_partial_parent_gets_two_requests_until_first_piece_arrives() -> None:
    core = connected_core(A, total=40)
    first = core.handle_event(ParentHasPieces(A, (1 << 20) - 1), 0.0)
    assert len(requested_pieces(first)) == 2
    check, *more = core.handle_event(PieceReceived(1), 0.1)
    assert isinstance(check, RecordPiece)
    assert more, "its speed is known now"


def test_scarce_pieces_are_spread_across_partial_parents() -> None:
    core = SwarmSimulation(40, {}).core
    core.handle_event(StoreReady(0), 0.0)
    core.handle_event(ParentsAssigned((A, B)), 0.0)
    for node in (A, B):
        core.handle_event(ChannelOpened(node, 0, 0.001), 0.0)
    of_a = core.handle_event(ParentHasPieces(A, 0b11), 0.0)
    of_b = core.handle_event(ParentHasPieces(B, 0b11), 0.0)
    requested = [effect for effect in of_a + of_b if isinstance(effect, FetchPiece)]
    assert [fetch.parent for fetch in requested] == [A, B]
    assert {fetch.index for fetch in requested} == {0, 1}


def test_replaced_slow_parents_are_dropped_despite_pending_requests() -> None:
    slow = {NodeId(bytes([n]) * 16): FakeParent(piece_s=4.0, trickles=True) for n in range(5)}
    quick = {NodeId(bytes([n]) * 16): FakeParent(piece_s=0.1) for n in range(5, 10)}
    swarm = SwarmSimulation(60, slow | quick)
    swarm.at(0.0, StoreReady(0))
    swarm.at(0.0, ParentsAssigned(tuple(slow)))
    swarm.at(5.0, ParentsAssigned(tuple(quick)))
    finished_at = swarm.run().finished_at
    assert finished_at is not None
    assert finished_at < 8.0
    assert all(swarm.dropped[node] == "replaced" for node in slow)


def core_with_super_seeder(*others: NodeId) -> DownloadCore:
    """Return a core connected to `others` and to A, which is super-seeding."""
    core = SwarmSimulation(8, {}).core
    core.handle_event(StoreReady(0), 0.0)
    core.handle_event(ParentsAssigned((A, *others)), 0.0)
    for node in (A, *others):
        core.handle_event(ChannelOpened(node, 0, 0.001), 0.0)
    core.handle_event(SuperSeedingAnnounced(A), 0.0)
    return core


def test_former_super_seeder_is_dropped_after_other_former_parents() -> None:
    core = core_with_super_seeder(B, C)
    effects = core.handle_event(ParentsAssigned((C, D, E, F)), 0.0)
    assert [effect for effect in effects if isinstance(effect, DropParent)] == [
        DropParent(B, "replaced")
    ]


def test_partial_parent_is_preferred_over_super_seeder() -> None:
    core = core_with_super_seeder(B)
    core.handle_event(ParentHasPieces(B, 0b11), 0.0)
    requested = core.handle_event(ParentHasPieces(A, 0b110), 0.0)
    assert [
        (fetch.parent, fetch.index) for fetch in requested if isinstance(fetch, FetchPiece)
    ] == [(A, 2)]


def test_super_seeder_is_notified_of_pieces_requested_elsewhere() -> None:
    core = core_with_super_seeder(B)
    core.handle_event(SuperSeedingAnnounced(B), 0.0)
    requested = core.handle_event(ParentHasPieces(B, 0b11), 0.0)
    assert requested == [FetchPiece(B, 0, 0, request_id=1), FetchPiece(B, 0, 1, request_id=2)]
    assert core.handle_event(ParentHasPieces(A, 0b11), 0.0) == [SendHave(A, 0b11)]
    assert core.handle_event(ParentHasPieces(A, 0b100), 0.0) == [FetchPiece(A, 0, 2, request_id=3)]


def test_super_seeder_is_dropped_when_it_rejects_request() -> None:
    core = core_with_super_seeder(B)
    core.handle_event(ParentHasPieces(A, 0b1), 0.0)
    dropped, *_ = core.handle_event(RequestRejected(A, 1), 0.0)
    assert isinstance(dropped, DropParent)
    assert dropped.reason == "missing"


def test_unconnected_parent_does_not_delay_have_updates() -> None:
    core = core_with_super_seeder(B)
    core.handle_event(ParentsAssigned((A, B, C)), 0.0)
    core.handle_event(SuperSeedingAnnounced(B), 0.0)
    core.handle_event(ParentHasPieces(B, 0b11), 0.0)
    assert core.handle_event(ParentHasPieces(A, 0b11), 0.0) == [SendHave(A, 0b11)]


def test_have_update_is_withheld_when_regular_parent_is_connected() -> None:
    core = core_with_super_seeder(B)
    core.handle_event(ParentHasPieces(B, 0b11), 0.0)
    assert core.handle_event(ParentHasPieces(A, 0b11), 0.0) == []


def test_unsuggested_pieces_are_requested_after_suggestion_timeout() -> None:
    core = core_with_super_seeder()
    assert requested_pieces(core.handle_timeout(UNMEASURED_SUGGESTION_S - 0.1)) == []
    assert core.next_timeout() == UNMEASURED_SUGGESTION_S
    assert {type(effect) for effect in core.handle_timeout(UNMEASURED_SUGGESTION_S)} == {FetchPiece}
    timeout = core.next_timeout()
    assert timeout < math.inf
    assert timeout > UNMEASURED_SUGGESTION_S


def test_suggestion_timeout_grows_when_seed_is_slow() -> None:
    core = core_with_super_seeder()
    [fetch] = fetch_effects(core.handle_event(ParentHasPieces(A, 0b1), 0.0))
    core.handle_event(PieceReceived(fetch.request_id), 1.0)
    assert requested_pieces(core.handle_timeout(4.9)) == []
    assert requested_pieces(core.handle_timeout(5.0))


def test_unsuggested_pieces_are_requested_when_other_parents_queue() -> None:
    core = core_with_super_seeder(B)
    assert core.handle_event(ParentHasPieces(B, 1 << 7), 0.0) == [FetchPiece(B, 0, 7, request_id=1)]
    core.handle_event(RequestQueued(B, 1), 0.0)
    assert len(requested_pieces(core.handle_timeout(UNMEASURED_SUGGESTION_S))) == 2


@pytest.mark.parametrize("trickles", [False, True])
def test_super_seeder_takes_over_when_complete_parent_stalls(
    trickles: bool,
) -> None:
    core = core_with_super_seeder(B)
    assert {
        item.parent
        for item in fetch_effects(core.handle_event(ParentHasPieces(B, 0b11111111), 0.0))
    } == {B}
    late_s = PIECE_TIMEOUT_S if trickles else PARENT_STALL_TIMEOUT_S
    if trickles:
        core.handle_event(BytesReceived(B, 1), late_s - 1.0)
    core.handle_timeout(late_s)
    requested = fetch_effects(core.handle_timeout(late_s + UNMEASURED_SUGGESTION_S))
    assert {item.parent for item in requested} == {A}


def test_unsuggested_requests_stop_when_other_parent_has_pieces() -> None:
    core = core_with_super_seeder(B)
    core.handle_timeout(0.0)
    assert requested_pieces(core.handle_timeout(UNMEASURED_SUGGESTION_S)) == [0, 1]
    assert core.handle_event(ParentHasPieces(B, 1 << 7), 3.0) == [FetchPiece(B, 0, 7, request_id=3)]
    assert requested_pieces(core.handle_event(PieceReceived(1), 3.0)) == []


def connected_core(*parents: NodeId, total: int = 4, present: int = 0) -> DownloadCore:
    """Return a core with `total` pieces, connected to parents that have announced none yet.

    `present` is the bitmap of pieces that are already stored.
    """
    core = SwarmSimulation(total, {}).core
    core.handle_event(StoreReady(present), 0.0)
    core.handle_event(ParentsAssigned(parents), 0.0)
    for node in parents:
        core.handle_event(ChannelOpened(node, 0, 0.001), 0.0)
    return core


def core_with_queued_requests(*others: NodeId) -> DownloadCore:
    """Return a core whose requests for the two missing pieces are queued at parent A.

    The parents in `others` are connected but have no pieces yet.
    """
    core = connected_core(A, *others, present=0b1100)
    requested = core.handle_event(ParentHasPieces(A, 0b1111), 0.0)
    assert requested == [FetchPiece(A, 0, 0, request_id=1), FetchPiece(A, 0, 1, request_id=2)]
    assert core.handle_event(RequestQueued(A, 1), 0.0) == []
    return core


def test_queued_request_is_duplicated_and_cancelled_on_arrival() -> None:
    core = core_with_queued_requests(B)
    requested = core.handle_event(ParentHasPieces(B, 0b1111), 1.0)
    assert requested == [FetchPiece(B, 0, 0, request_id=3), FetchPiece(B, 0, 1, request_id=4)]
    check, *others = core.handle_event(PieceReceived(3), 2.0)
    assert check == RecordPiece(B, 0, elapsed_s=1.0)
    assert others == [CancelPieceRequest(A, 0, 1)]


def test_queue_position_is_kept_by_requesting_another_piece() -> None:
    core = connected_core(A, B)
    assert core.handle_event(ParentHasPieces(A, 0b0001), 0.0) == [FetchPiece(A, 0, 0, request_id=1)]
    core.handle_event(RequestQueued(A, 1), 0.0)
    assert core.handle_event(ParentHasPieces(A, 0b0010), 1.0) == [], "one request holds the place"
    assert core.handle_event(ParentHasPieces(B, 0b0001), 1.0) == [FetchPiece(B, 0, 0, request_id=2)]
    _, *effects = core.handle_event(PieceReceived(2), 2.0)
    assert effects == [CancelPieceRequest(A, 0, 1), FetchPiece(A, 0, 1, request_id=3)]


def test_queue_timeout_restarts_after_idle_period() -> None:
    core, later = connected_core(A, B), PARENT_QUEUE_TIMEOUT_S + 100.0
    core.handle_event(ParentHasPieces(A, 0b0001), 0.0)
    core.handle_event(RequestQueued(A, 1), 0.0)
    core.handle_event(ParentHasPieces(B, 0b0001), 1.0)
    core.handle_event(PieceReceived(2), 2.0)
    assert core.handle_event(ParentHasPieces(A, 0b0010), later) == [
        FetchPiece(A, 0, 1, request_id=3)
    ]
    assert drop_effects(core.handle_timeout(later + 1.0)) == [DropParent(B, "idle")]


def test_dequeued_request_cancels_queued_duplicates() -> None:
    core = core_with_queued_requests(B)
    core.handle_event(ParentHasPieces(B, 0b1111), 1.0)
    core.handle_event(RequestQueued(B, 3), 1.0)
    assert core.handle_event(RequestQueued(A, 1, is_dequeued=True), 2.0) == [
        CancelPieceRequest(B, 0, 3)
    ]


def test_dequeued_request_keeps_duplicate_that_is_in_transit() -> None:
    core = core_with_queued_requests(B)
    core.handle_event(ParentHasPieces(B, 0b1111), 1.0)
    assert core.handle_event(RequestQueued(A, 1, is_dequeued=True), 2.0) == []


def test_dequeued_request_is_duplicated_only_after_piece_timeout() -> None:
    core = connected_core(A, B)
    assert core.handle_event(ParentHasPieces(A, 0b0001), 0.0) == [FetchPiece(A, 0, 0, request_id=1)]
    core.handle_event(RequestQueued(A, 1), 0.0)
    core.handle_event(RequestQueued(A, 1, is_dequeued=True), 2.0)
    late_at = 2.0 + PIECE_TIMEOUT_S
    assert core.handle_event(ParentHasPieces(B, 0b0001), 3.0) == []
    assert core.handle_event(RequestQueued(A, 1), 4.0) == [], "it does not wait a second time"
    assert core.handle_event(BytesReceived(A), late_at - 1.0) == []
    assert core.next_timeout() == late_at
    assert core.handle_timeout(late_at) == [FetchPiece(B, 0, 0, request_id=2)]


def test_parent_with_overdue_pieces_gets_no_new_requests() -> None:
    core, late_at = connected_core(A, total=40), PIECE_TIMEOUT_S
    core.handle_event(BufferBudgetChanged(2), 0.0)
    assert requested_pieces(core.handle_event(ParentHasPieces(A, (1 << 40) - 1), 0.0)) == [0, 1]
    core.handle_event(BytesReceived(A), late_at - 1.0)
    core.handle_timeout(late_at)
    assert core.handle_event(BufferBudgetChanged(BUDGET), late_at) == []
    assert requested_pieces(core.handle_event(PieceReceived(1), late_at)) == [2], "until one comes"


def test_parent_is_dropped_when_queue_notices_stop() -> None:
    core = core_with_queued_requests()
    core.handle_event(RequestQueued(A, 1), 8.0)
    assert core.next_timeout() == 8.0 + PARENT_STALL_TIMEOUT_S
    assert drop_effects(core.handle_timeout(8.0 + PARENT_STALL_TIMEOUT_S)) == []
    dropped = core.handle_timeout(8.0 + PIECE_TIMEOUT_S)
    assert drop_effects(dropped) == [DropParent(A, "silent")]
    assert not any(isinstance(effect, ConnectToParent) for effect in dropped), "there is a pause"
    assert [fault.cause for fault in core.collect_faults(8.0 + PIECE_TIMEOUT_S)] == ["silent"]


def test_parent_activity_does_not_clear_queued_state() -> None:
    core, stall_s = core_with_queued_requests(B), PARENT_STALL_TIMEOUT_S
    core.handle_timeout(stall_s)
    core.handle_event(BytesReceived(A), stall_s + 1.0)
    assert requested_pieces(core.handle_event(ParentHasPieces(B, 0b1111), stall_s + 1.0)) == [0, 1]


def test_download_waits_in_queue_without_duplicate_requests() -> None:
    swarm = SwarmSimulation(4, {A: FakeParent(queue_s=200.0)}).start().run(until=2000.0)
    assert swarm.finished_at is not None
    assert swarm.finished_at < 4 * 200.2 + 1
    assert swarm.dropped == {}
    assert len(swarm.parents[A].requested_at) == 4


def test_busy_parent_does_not_delay_download_from_idle_parent() -> None:
    busy, free = FakeParent(queue_s=100.0), FakeParent(piece_s=0.5)
    swarm = SwarmSimulation(20, {A: busy, B: free}).start().run()
    assert swarm.finished_at is not None
    assert swarm.finished_at < 11.0
    assert swarm.dropped == {}


def test_parent_is_reported_but_kept_after_queue_timeout() -> None:
    core = core_with_queued_requests()
    core.handle_event(RequestQueued(A, 1), PARENT_QUEUE_TIMEOUT_S - 1.0)
    assert core.handle_timeout(PARENT_QUEUE_TIMEOUT_S - 1.0) == []
    assert core.handle_timeout(PARENT_QUEUE_TIMEOUT_S) == [ReportLongQueue(A)]
    assert core.handle_timeout(PARENT_QUEUE_TIMEOUT_S + 1.0) == []


def test_stalled_parent_is_not_blamed_once_it_queues_the_request() -> None:
    core = core_with_queued_requests()
    core.handle_timeout(PARENT_STALL_TIMEOUT_S)
    core.handle_event(RequestQueued(A, 1), PARENT_STALL_TIMEOUT_S + 1.0)
    assert core.collect_faults(PARENT_STALL_TIMEOUT_S + 1.0) == ()


def test_endlessly_queueing_parents_do_not_delay_download() -> None:
    malicious = {node: FakeParent(queues_forever=True) for node in (A, B, C, D)}
    swarm = SwarmSimulation(20, {**malicious, E: FakeParent()}).start().run()
    assert swarm.finished_at is not None
    assert swarm.finished_at < 4.0


@pytest.mark.parametrize("answer", [PieceReceived(1), RequestRejected(A, 1)])
def test_stalled_parent_is_used_again_after_it_responds(answer: Event) -> None:
    core, stall_s = connected_core(A, total=40), PARENT_STALL_TIMEOUT_S
    core.handle_event(BufferBudgetChanged(2), 0.0)
    assert requested_pieces(core.handle_event(ParentHasPieces(A, (1 << 40) - 1), 0.0)) == [0, 1]
    core.handle_timeout(stall_s)
    requested = core.handle_event(answer, stall_s + 1.0)
    assert len(requested_pieces(requested)) == 1


def test_idle_time_does_not_count_toward_piece_timeout() -> None:
    core = connected_core(A)
    core.handle_event(ParentHasPieces(A, 0b0001), 0.0)
    core.handle_event(PieceReceived(1), 1.0)
    assert requested_pieces(core.handle_event(ParentHasPieces(A, 0b0010), 30.0)) == [1]
    assert drop_effects(core.handle_timeout(29.0 + PIECE_TIMEOUT_S)) == []


def drop_effects(effects: list[Effect]) -> list[DropParent]:
    return [effect for effect in effects if isinstance(effect, DropParent)]


LIMIT_S = TransferConfig().no_progress_timeout_s


@pytest.mark.parametrize(
    ("parent", "cause"),
    [
        (FakeParent(dies_at=0.0), "unreachable"),
        (FakeParent(freezes_at=0.0), "silent"),
        (FakeParent(disconnects_on_request=True), "broken"),
    ],
)
def test_download_fails_after_no_progress_timeout(parent: FakeParent, cause: str) -> None:
    swarm = SwarmSimulation(3, {A: parent}).start().run()
    assert swarm.timed_out_at == pytest.approx(LIMIT_S, abs=PARENT_STALL_TIMEOUT_S)
    assert [(fault.parent, fault.cause) for fault in swarm.core.collect_faults(swarm.now)] == [
        (A, cause)
    ]


def test_slow_download_does_not_time_out_while_bytes_arrive() -> None:
    swarm = (
        SwarmSimulation(3, {A: FakeParent(piece_s=400.0, trickles=True)}).start().run(until=2000.0)
    )
    assert swarm.finished_at is not None
    assert swarm.timed_out_at is None


def test_download_times_out_when_parent_sends_only_control_messages() -> None:
    parent = FakeParent(piece_s=float("inf"), sends_control_messages=True)
    swarm = SwarmSimulation(3, {A: parent}).start().run(until=1000.0)
    assert swarm.timed_out_at == LIMIT_S


def test_only_parent_is_kept_when_it_slows_down() -> None:
    parent = FakeParent(piece_s=0.1, trickles=True)
    swarm = SwarmSimulation(30, {A: parent}).start().run(until=1.0)
    parent.piece_s = 100.0
    swarm.run(until=5000.0)
    assert swarm.finished_at is not None
    assert swarm.dropped == {}


def test_download_recovers_when_parent_returns_before_timeout() -> None:
    swarm = SwarmSimulation(3, {A: FakeParent(starts_at=LIMIT_S - 30.0)}).start().run()
    assert swarm.finished_at is not None
    assert swarm.core.collect_faults(swarm.now) == ()


def test_refused_piece_is_retried_after_ten_seconds_without_progress() -> None:
    parent = FakeParent(piece_s=5.0, withholds=frozenset((2,)))
    swarm = SwarmSimulation(5, {A: parent}).start().run(until=24.0)
    assert swarm.present == 0b11011
    parent.withholds = frozenset()
    swarm.run()
    assert swarm.dropped == {A: "idle"}
    assert swarm.finished_at is not None
    assert 20.0 + PARENT_OPEN_TIMEOUT_S < swarm.finished_at - parent.piece_s < 36.0


def test_locally_copied_pieces_count_as_progress() -> None:
    core = SwarmSimulation(40, {}).core
    core.handle_event(StoreReady(0), 0.0)
    core.handle_event(DemandChanged(1 << 39, fetch_all=False), 0.0)
    for index in range(20):
        now = 10.0 * index
        core.handle_event(StoreReady(1 << index), now)
        assert DiagnoseStall(timed_out=True) not in core.handle_timeout(now + 5.0)


def test_stall_detector_resets_only_after_minimum_bytes() -> None:
    detector, most_bytes = StallDetector(45.0, now=0.0), StallDetector.MIN_PROGRESS_BYTES - 1
    for now, size_bytes, since in ((10, most_bytes, 0), (20, 1, 20), (30, most_bytes, 20)):
        detector.record_bytes(size_bytes, now)
        assert detector.stalled_since == since


def test_queue_notice_does_not_shorten_rate_limit_postponement() -> None:
    detector = StallDetector(45.0, now=0.0)
    detector.postpone(100.0)
    detector.postpone_while_queued(50.0)
    assert detector.stalled_since == 100.0


def test_stall_checks_back_off_exponentially() -> None:
    detector, checks = StallDetector(45.0, now=100.0), list[float]()
    for _ in range(7):
        now = detector.next_check_at
        checks.append(now - 100.0)
        assert detector.record_check(now) == (checks[-1] >= 45.0)
    assert checks == [1, 3, 7, 15, 31, 45, 60]


def test_stall_does_not_drop_parent_that_is_still_connecting() -> None:
    core = connected_core(A)
    core.handle_event(ParentsAssigned((A, B)), 8.0)
    assert drop_effects(core.handle_timeout(15.0)) == [DropParent(A, "idle")]


@pytest.mark.slow
def test_total_time_in_upload_queues_is_bounded() -> None:
    malicious = FakeParent(queues_forever=True)
    swarm = SwarmSimulation(3, {A: malicious}).start().run(until=10_000.0)
    assert swarm.timed_out_at is not None
    assert 3600.0 < swarm.timed_out_at < 3600.0 + PARENT_QUEUE_TIMEOUT_S + LIMIT_S


def test_queueing_and_opening_store_do_not_count_as_stall() -> None:
    swarm = SwarmSimulation(3, {A: FakeParent(queue_s=3 * LIMIT_S)}).start().run(until=1000.0)
    assert swarm.finished_at is not None
    core = DownloadCore(CONFIG, swarm.manifest.manifest.blob, BUDGET, random.Random(0))
    core.handle_event(DigestTreeReady(), 0.0)
    assert core.next_timeout() == math.inf, "the store is being opened, however long that takes"


def test_busy_parent_retry_is_jittered() -> None:
    opened_at: set[float | None] = set()
    for seed in range(5):
        core = SwarmSimulation(4, {}, seed).core
        core.handle_event(ParentsAssigned((A,)), 0.0)
        core.handle_event(ParentRefused(A, "busy"), 0.0)
        opened_at.add(due := core.next_timeout())
        assert due < math.inf
        assert 1.0 <= due <= 1.5
        assert core.handle_timeout(due) == [ConnectToParent(A, 1)]
    assert len(opened_at) == 5


def run_until_reconnect(core: DownloadCore) -> float:
    """Advance the core until it reconnects to A, and return that time."""
    while (due := core.next_timeout()) < math.inf:
        if ConnectToParent(A, 1) in core.handle_timeout(due):
            return due
    raise AssertionError("A is not opened again")


def test_reconnect_backoff_grows_and_resets_after_valid_piece() -> None:
    core, now = connected_core(A), 0.0
    for pause_s in (1.0, 2.0, 4.0):
        core.handle_event(ParentLost(A), now)
        opened_at = run_until_reconnect(core)
        assert now + pause_s <= opened_at <= now + 1.5 * pause_s
        now = opened_at
    core.handle_event(ChannelOpened(A, 0, 0.001), now)
    assert core.handle_event(ParentHasPieces(A, 0b1), now) == [FetchPiece(A, 0, 0, request_id=1)]
    core.handle_event(PieceReceived(1), now)
    core.handle_event(ParentLost(A), now)
    assert run_until_reconnect(core) <= now + 1.5


def test_graceful_close_does_not_increase_reconnect_backoff() -> None:
    """Parents close idle connections, and a reader may resume after an hour."""
    core, now = connected_core(A), 0.0
    for _ in range(10):
        core.handle_event(ParentLost(A, graceful=True), now)
        assert core.collect_faults(now) == ()
        opened_at = run_until_reconnect(core)
        assert now + 1.0 <= opened_at <= now + 1.5
        core.handle_event(ChannelOpened(A, 0, 0.001), opened_at)
        now = opened_at + 300.0


def start_with_fast_parents(slow: FakeParent, pieces: int = 400) -> SwarmSimulation:
    """Start a download from `slow` (as A) and three fast parents."""
    quick = {node: FakeParent() for node in (B, C, D)}
    return SwarmSimulation(pieces, {A: slow, **quick}).start()


def test_parent_of_similar_speed_is_not_treated_as_slow() -> None:
    parent = FakeParent(piece_s=0.2)
    swarm = start_with_fast_parents(parent).run()
    requested = sum(len(item.requested_at) for item in swarm.parents.values())
    assert requested <= 402
    assert len(parent.served) > 50


def test_trickling_piece_is_requested_elsewhere_when_overdue() -> None:
    loris = FakeParent(freezes_at=0.0, trickles=True)
    swarm = start_with_fast_parents(loris, pieces=300).run(until=0.0)
    requested = [index for indexes in loris.requests.values() for index in indexes]
    assert requested
    swarm.run(until=PARENT_STALL_TIMEOUT_S + 1.0)
    assert swarm.finished_at is None
    assert all(swarm.present >> index & 1 for index in requested)


def fetch_effects(effects: list[Effect]) -> list[FetchPiece]:
    return [effect for effect in effects if isinstance(effect, FetchPiece)]


def requested_pieces(effects: list[Effect]) -> list[int]:
    return [fetch.index for fetch in fetch_effects(effects)]


def test_priority_piece_is_requested_first() -> None:
    swarm = SwarmSimulation(100, {A: FakeParent()}).start()
    swarm.at(1.0, DemandChanged(1 << 99))
    swarm.run()
    assert sorted(swarm.fetched) == list(range(100))
    assert swarm.fetched.index(99) <= 12, "about ten pieces came in the first second"


def test_priority_piece_is_requested_from_super_seeder_without_suggestion() -> None:
    core = core_with_super_seeder()
    assert requested_pieces(core.handle_event(DemandChanged(1 << 7), 0.0)) == [7]
    assert requested_pieces(core.handle_event(DemandChanged(0), 0.0)) == []


def test_sequential_reader_waits_for_suggestion_of_super_seeder() -> None:
    core = core_with_super_seeder()
    assert requested_pieces(core.handle_event(DemandChanged(0b11 << 5), 0.0)) == [5]
    core.handle_event(PieceReceived(1), 0.1)
    assert requested_pieces(core.handle_event(DemandChanged(0b11 << 6), 0.1)) == []
    assert requested_pieces(core.handle_event(ParentHasPieces(A, 1 << 6), 0.1)) == [6]


def test_range_reader_asks_super_seeder_only_for_its_range() -> None:
    core, demand = core_with_super_seeder(), DemandChanged(0, fetch_all=False, wanted=0b1100)
    assert core.handle_event(demand, 0.0) == [SendWant(A, 0b1100)]
    assert requested_pieces(core.handle_event(ParentHasPieces(A, 0b0111), 0.0)) == [2]


def test_idle_reader_asks_super_seeder_for_nothing_until_it_reads() -> None:
    core, idle = core_with_super_seeder(), DemandChanged(0, fetch_all=False)
    assert core.handle_event(idle, 0.0) == [SendWant(A, 0)]
    assert core.handle_event(idle, 0.0) == []
    (effect,) = core.handle_event(DemandChanged(0), 0.0)
    assert isinstance(effect, SendWant)
    assert effect.pieces & 1


def test_need_follows_reader() -> None:
    core = SwarmSimulation(16, {}).core
    core.handle_event(DemandChanged(0, fetch_all=False), 0.0)
    assert core.describe_need(0.0) == PieceNeed(0, 16), "the digest tree is still missing"
    core.handle_event(ParentsAssigned((A,)), 0.0)
    core.handle_event(ChannelOpened(A, 0, 0.001), 0.0)
    core.handle_event(StoreReady(0), 0.0)
    assert core.describe_need(60.0) == PieceNeed(0, 0)
    core.handle_event(DemandChanged(1 << 7, fetch_all=False), 60.0)
    assert core.describe_need(60.0) == PieceNeed(7, 8, is_blocked=True)
    core.handle_event(ParentHasPieces(A, 1 << 7), 60.0)
    assert core.describe_need(60.0) == PieceNeed(7, 8)
    core.handle_event(PieceReceived(1), 60.1)
    assert core.describe_need(60.1) == PieceNeed(0, 0)


def test_export_is_blocked_when_it_has_stalled() -> None:
    core = core_with_super_seeder()
    assert not core.describe_need(PARENT_OPEN_TIMEOUT_S - 1).is_blocked
    assert core.describe_need(PARENT_OPEN_TIMEOUT_S).is_blocked


def test_former_parent_is_dropped_only_after_priority_piece() -> None:
    core = core_with_super_seeder()
    core.handle_event(DemandChanged(1 << 7), 0.0)
    assert DropParent(A, "replaced") not in core.handle_event(ParentsAssigned((B, C, D, E, F)), 0.0)
    assert DropParent(A, "replaced") in core.handle_event(PieceReceived(1), 0.1)


def test_only_first_of_parallel_ranges_bypasses_suggestions() -> None:
    core, ranges = core_with_super_seeder(), 0b0110_0110
    demand = DemandChanged(ranges, fetch_all=False, wanted=ranges)
    assert requested_pieces(core.handle_event(demand, 0.0)) == [1]
    assert requested_pieces(core.handle_event(PieceReceived(1), 0.1)) == []
    assert requested_pieces(core.handle_event(ParentHasPieces(A, 1 << 5), 0.1)) == [5]


def test_each_stream_gets_its_first_piece_without_suggestion() -> None:
    core = core_with_super_seeder()
    demand = DemandChanged(0b0010_0010, fetch_all=False, wanted=0b1110_1110)
    assert requested_pieces(core.handle_event(demand, 0.0)) == [1, 5]


def test_priority_piece_preempts_pending_requests_on_slow_link() -> None:
    swarm = SwarmSimulation(50, {A: FakeParent(piece_s=1.0)}).start()
    swarm.run(until=10.5)
    before, owed = len(swarm.fetched), len(swarm.parents[A].requests)
    assert owed > 2
    swarm.at(10.5, DemandChanged(1 << 49))
    swarm.run(until=10.6)
    assert len(swarm.parents[A].requests) == 3, "one on each connection is on its way"
    swarm.run()
    assert swarm.fetched.index(49) == before + 2
    assert sorted(swarm.fetched) == list(range(50))


def test_priority_requests_respect_pipeline_depth() -> None:
    core, everything = connected_core(A, B, total=40), (1 << 40) - 1
    core.handle_event(DemandChanged(everything, fetch_all=False), 0.0)
    requested = requested_pieces(core.handle_event(ParentHasPieces(A, everything), 0.0))
    assert len(requested) == PIPELINE_DEPTH


def test_priority_piece_bypasses_busy_parent() -> None:
    core = core_with_queued_requests(B)
    core.handle_event(DemandChanged(0b0001), 0.0)
    requested = core.handle_event(ParentHasPieces(B, 0b0011), 1.0)
    assert FetchPiece(B, 0, 0, request_id=3) in requested


def test_priority_piece_bypasses_stalled_parent() -> None:
    core, stall_s = connected_core(A, B, total=40), PARENT_STALL_TIMEOUT_S
    core.handle_event(ParentHasPieces(A, (1 << 40) - 1), 0.0)
    core.handle_timeout(stall_s)
    assert requested_pieces(core.handle_event(DemandChanged(1 << 39), stall_s)) == []
    assert requested_pieces(core.handle_event(ParentHasPieces(B, 1 << 39), stall_s)) == [39]


def test_priority_piece_is_requested_from_one_parent() -> None:
    core, everything = connected_core(A, B, total=40), (1 << 40) - 1
    for parent in (A, B):
        core.handle_event(DemandChanged(0, fetch_all=False), 0.0)
        core.handle_event(ParentHasPieces(parent, everything), 0.0)
    assert requested_pieces(core.handle_event(DemandChanged(1 << 39, fetch_all=False), 0.0)) == [39]


def test_only_priority_pieces_are_fetched_without_fetch_all() -> None:
    swarm = SwarmSimulation(100, {A: FakeParent()})
    swarm.at(0.0, DemandChanged(0b11 << 50, fetch_all=False))
    swarm.start()
    swarm.at(100.0, DemandChanged(1 << 7, fetch_all=False))
    swarm.run(until=200.0)
    assert swarm.fetched == [50, 51, 7]
    assert swarm.timed_out_at is None, "to want nothing is no lack of progress"
    swarm.at(200.0, DemandChanged(0))
    swarm.run()
    assert sorted(swarm.fetched) == list(range(100))


def test_partial_read_times_out_when_parent_stalls() -> None:
    swarm = SwarmSimulation(100, {A: FakeParent(freezes_at=10.0)})
    swarm.at(0.0, DemandChanged(0, fetch_all=False))
    swarm.start()
    swarm.at(20.0, DemandChanged(1, fetch_all=False))
    swarm.run()
    assert swarm.timed_out_at is not None
    assert swarm.timed_out_at > 20.0 + TransferConfig().no_progress_timeout_s - 1


def test_valid_piece_is_ignored_when_parent_was_banned() -> None:
    core = connected_core(A)
    core.handle_event(ParentHasPieces(A, 0b11), 0.0)
    core.handle_event(PieceReceived(1, is_valid=False), 0.2)
    assert core.handle_event(PieceReceived(2), 0.2) == []
    assert [fault.cause for fault in core.collect_faults(0.3)] == ["damaged"]


def test_parent_is_not_blamed_when_disk_is_busy() -> None:
    core = connected_core(A)
    core.handle_event(ParentHasPieces(A, 0b11), 0.0)
    for now in range(4, 200, 4):
        assert core.handle_event(DiskBusy(A), now) + core.handle_timeout(now) == []
    assert core.collect_faults(200.0) == ()


@pytest.mark.parametrize(("parents", "connections"), [((A,), 16), ((A, B, C), 5)])
def test_receiver_threads_are_spread_over_parents(
    parents: tuple[NodeId, ...], connections: int
) -> None:
    blob = SwarmSimulation(20, {}).manifest.manifest.blob
    config = TransferConfig(leaf_size_bytes=PIECE, max_connections=16)
    core = DownloadCore(config, blob, BUDGET, random.Random(0), receiver_threads=16)
    effects = core.handle_event(ParentsAssigned(parents), 0.0)
    assert effects == [ConnectToParent(parent, connections) for parent in parents]


def core_with_fast_parent(*, may_seek: bool = False) -> tuple[DownloadCore, list[FetchPiece]]:
    """Return a core whose only parent has delivered 40 requests per second, and its requests."""
    core = connected_core(A, total=500)
    core.handle_event(DemandChanged(0, may_seek=may_seek), 0.0)
    effects = core.handle_event(ParentHasPieces(A, (1 << 500) - 1), 0.0)
    for request_id in range(1, 21):
        effects += core.handle_event(PieceReceived(request_id), request_id / 40)
    fetches = [effect for effect in effects if isinstance(effect, FetchPiece)]
    return core, fetches[20:]


@pytest.mark.parametrize("may_seek", [False, True])
def test_requests_are_coalesced_when_link_is_fast_and_nobody_seeks(may_seek: bool) -> None:
    _, fetches = core_with_fast_parent(may_seek=may_seek)
    assert (fetches[-1].count > 1) != may_seek
    assert fetches[-1].index == fetches[-2].index + fetches[-2].count


@pytest.mark.parametrize(("rtt_s", "count"), [(0.001, 4), (0.08, 16)])
def test_small_pieces_are_coalesced_from_the_first_request(rtt_s: float, count: int) -> None:
    blob = BlobInfo(32 * MIN_LEAF_BYTES, MIN_LEAF_BYTES, b"")
    core = DownloadCore(TransferConfig(), blob, BUDGET, random.Random(0))
    core.handle_event(StoreReady(0), 0.0)
    assert core.handle_event(ParentsAssigned((A,)), 0.0) == [ConnectToParent(A, 1)]
    core.handle_event(ChannelOpened(A, 0, rtt_s), 0.0)
    first, *_ = core.handle_event(ParentHasPieces(A, (1 << 32) - 1), 0.0)
    assert first == FetchPiece(A, slot=0, index=0, request_id=1, count=count)


def test_coalesced_request_is_reassigned_entirely_when_parent_is_lost() -> None:
    core, fetches = core_with_fast_parent()
    core.handle_event(ParentsAssigned((B,)), 1.0)
    core.handle_event(ParentLost(A), 1.0)
    core.handle_event(ChannelOpened(B, 0, 0.001), 1.0)
    last = fetches[-1].index + fetches[-1].count - 1
    assert requested_pieces(core.handle_event(ParentHasPieces(B, 1 << last), 1.0)) == [last]
