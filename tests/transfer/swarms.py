"""A discrete-event simulation of a download core and its parents."""

import heapq
import itertools
import random
from dataclasses import dataclass, field

from gossipcache.model.config import TransferConfig
from gossipcache.model.ids import NodeId
from gossipcache.transfer.download.core import DownloadCore, StallDetector
from gossipcache.transfer.download.events import (
    BytesReceived,
    CancelPieceRequest,
    ChannelOpened,
    ConnectToParent,
    DiagnoseStall,
    DigestTreeReady,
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
    RequestQueued,
    RequestRejected,
    StoreReady,
)
from gossipcache.transfer.limits import QUEUED_NOTICE_INTERVAL_S
from tests.fakes.manifests import PIECE, manifest_for, random_content

CONFIG = TransferConfig(leaf_size_bytes=PIECE)
BUDGET = 8


@dataclass
class FakeParent:
    """A simulated parent that serves requests in order."""

    piece_s: float = 0.1
    pieces: int = -1
    """Bitmap of the pieces it has, or -1 for all."""
    sends_corrupt_pieces: bool = False
    disconnects_on_request: bool = False
    """Whether it closes the connection on a piece request, as it would after a disk error."""
    starts_at: float = 0.0
    dies_at: float = float("inf")
    freezes_at: float = float("inf")
    trickles: bool = False
    """Whether it reports partial progress while a piece is in transit."""
    sends_control_messages: bool = False
    """Whether it keeps sending control messages even if it sends no piece."""
    busy_until: float = 0.0
    queue_s: float = 0.0
    """Time that each request spends queued behind other children."""
    queues_forever: bool = False
    """Whether it sends queue notices indefinitely and never serves a piece."""
    withholds: frozenset[int] = frozenset()
    """Pieces that it announces but refuses to serve."""
    free_at: float = 0.0
    requests: dict[int, range] = field(default_factory=dict)
    served: list[int] = field(default_factory=list)
    requested_at: list[float] = field(default_factory=list)


class SwarmSimulation:
    """A simulation that runs one core against `parents`, checking invariants at each step."""

    def __init__(self, piece_count: int, parents: dict[NodeId, FakeParent], seed: int = 0) -> None:
        self.manifest = manifest_for(random_content(piece_count * PIECE - 1))
        self.all_pieces = (1 << piece_count) - 1
        self.parents = parents
        self.core = DownloadCore(CONFIG, self.manifest.manifest.blob, BUDGET, random.Random(seed))
        self.now = 0.0
        self.finished_at: float | None = None
        self.timed_out_at: float | None = None
        self.dropped: dict[NodeId, str] = {}
        self.fetched: list[int] = []
        self.present = 0
        self._due: list[tuple[float, int, Event]] = []
        self._order = itertools.count()
        self._pending: dict[int, tuple[NodeId, range]] = {}

    def at(self, when: float, event: Event) -> None:
        heapq.heappush(self._due, (when, next(self._order), event))

    def run(self, until: float = 300.0) -> SwarmSimulation:
        """Run until the download finishes or the clock reaches `until`."""
        for _ in range(20_000):
            timeout = self.core.next_timeout()
            due = self._due[0][0] if self._due else float("inf")
            following = max(self.now, min(due, timeout))
            if self.finished_at or self.timed_out_at or following > until:
                return self
            self.now = following
            if due <= self.now:
                self._deliver(heapq.heappop(self._due)[2])
            else:
                self._apply(self._progress() + self.core.handle_timeout(self.now))
        raise AssertionError("the core spins")

    def start(self, present: int = 0) -> SwarmSimulation:
        """Open the store with the pieces in `present` and assign all parents."""
        self.present = present
        self.at(0.0, DigestTreeReady())
        self.at(0.0, StoreReady(present))
        self.at(0.0, ParentsAssigned(tuple(self.parents)))
        return self

    def _progress(self) -> list[Effect]:
        effects: list[Effect] = []
        for node, parent in self.parents.items():
            if parent.requests and (parent.trickles or parent.sends_control_messages):
                size_bytes = StallDetector.MIN_PROGRESS_BYTES if parent.trickles else 100
                effects += self.core.handle_event(BytesReceived(node, size_bytes), self.now)
        return effects

    def _deliver(self, event: Event) -> None:
        match event:
            case PieceReceived(request_id):
                if request_id not in self._pending:
                    return
                node, indexes = self._pending[request_id]
                parent = self.parents[node]
                if self.now >= min(parent.dies_at, parent.freezes_at):
                    return
                del self._pending[request_id]
                del parent.requests[request_id]
                parent.served += indexes
            case RequestQueued(node, request_id):
                if request_id not in self._pending or self.now >= self.parents[node].dies_at:
                    return
                if self.parents[node].queues_forever:
                    self.at(self.now + QUEUED_NOTICE_INTERVAL_S, event)
            case ParentLost(node):
                self._drop_requests(node)
            case ChannelOpened(node) | ParentHasPieces(node):
                if self.now >= self.parents[node].dies_at:
                    return
        self._apply(self.core.handle_event(event, self.now))

    def _apply(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case ConnectToParent(node, connections):
                    self._open(node, connections)
                case FetchPiece(node, slot, index, request_id, count):
                    self._fetch(node, slot, range(index, index + count), request_id)
                case RecordPiece(index=index, count=count):
                    self.present |= ((1 << count) - 1) << index
                    self.fetched += range(index, index + count)
                case CancelPieceRequest(node, _, request_id):
                    del self._pending[request_id]
                    del self.parents[node].requests[request_id]
                case DropParent(node, reason):
                    self.dropped[node] = reason
                    self._drop_requests(node)
                case DiagnoseStall(timed_out=True):
                    self.timed_out_at = self.now
                case FinishDownload():
                    assert self.present == self.all_pieces
                    self.finished_at = self.now

    def _open(self, node: NodeId, connections: int) -> None:
        parent = self.parents[node]
        if self.now < parent.starts_at or self.now >= parent.dies_at:
            self.at(self.now, ParentLost(node, cause="unreachable"))
        elif self.now < parent.busy_until:
            self.at(self.now, ParentRefused(node, "busy"))
        else:
            for slot in range(connections):
                self.at(self.now, ChannelOpened(node, slot, rtt_s=0.001))
            self.at(self.now, ParentHasPieces(node, parent.pieces & self.all_pieces))
            if parent.dies_at < float("inf"):
                self.at(parent.dies_at, ParentLost(node))

    def _fetch(self, node: NodeId, slot: int, indexes: range, request_id: int) -> None:
        parent = self.parents[node]
        requested = set().union(*parent.requests.values())
        for index in indexes:
            assert index not in requested, "asked one parent twice at once"
            assert not self.present >> index & 1, "asked for a piece that is there"
            assert parent.pieces >> index & 1, "asked for a piece the parent has not got"
        assert len(self._pending) < BUDGET
        assert slot in (0, 1)
        self._pending[request_id] = (node, indexes)
        parent.requests[request_id] = indexes
        parent.requested_at.append(self.now)
        if parent.disconnects_on_request:
            self.at(self.now, ParentLost(node))
            return
        if parent.withholds.intersection(indexes):
            self.at(self.now, RequestRejected(node, request_id))
            return
        if parent.queues_forever:
            self.at(self.now + QUEUED_NOTICE_INTERVAL_S, RequestQueued(node, request_id))
            return
        turn_at = max(parent.free_at, self.now) + parent.queue_s
        parent.free_at = turn_at + parent.piece_s * len(indexes)
        if parent.queue_s:
            self._schedule_queue_notices(node, request_id, turn_at)
        self.at(parent.free_at, PieceReceived(request_id, not parent.sends_corrupt_pieces))

    def _schedule_queue_notices(self, node: NodeId, request_id: int, turn_at: float) -> None:
        """Schedule the queue notices that a parent sends until `turn_at`."""
        at = self.now + QUEUED_NOTICE_INTERVAL_S
        while at < turn_at:
            self.at(at, RequestQueued(node, request_id))
            at += QUEUED_NOTICE_INTERVAL_S
        if at > self.now + QUEUED_NOTICE_INTERVAL_S:
            self.at(turn_at, RequestQueued(node, request_id, is_dequeued=True))

    def _drop_requests(self, node: NodeId) -> None:
        for request_id in self.parents[node].requests:
            self._pending.pop(request_id, None)
        self.parents[node].requests.clear()
        self.parents[node].free_at = self.now
