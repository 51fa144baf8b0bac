"""The core of a download: which parents to open, which piece to ask of which parent, and when to
give up a parent.

Sans-IO. `handle(event, now)` and `handle_timeout(now)` return effects in order. Times are monotonic
seconds.

- A missing piece is asked of one parent. If this parent is silent or late, or lets the request
  wait in its queue, the request is *shared*: other parents may be asked for the piece too. The
  first copy counts, and the other requests are cancelled.
- At the end of the download (*endgame*), idle parents are asked for pieces that slower parents
  still owe.
- A super-seeding parent says little by little which pieces to ask for. Such a parent is asked for
  other pieces only if no other parent gives anything.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from math import inf
from operator import attrgetter, itemgetter

from gossipcache.model.config import TransferConfig
from gossipcache.model.ids import NodeId
from gossipcache.protocol.manifest import Manifest
from gossipcache.system.rate_limit import RateLimiter
from gossipcache.transfer.download.events import (
    BudgetChanged,
    CancelPiece,
    CheckPiece,
    DropParent,
    Effect,
    Event,
    FetchPiece,
    Finished,
    NoProgress,
    OpenParent,
    ParentHas,
    ParentLost,
    ParentProgressed,
    ParentRefused,
    ParentsAssigned,
    ParentSuperSeeds,
    PieceChecked,
    PieceQueuedBy,
    PieceReceived,
    PieceRefusedBy,
    PiecesAwaited,
    SendHave,
    SlotOpened,
    StoreReady,
    TreeKnown,
)
from gossipcache.transfer.download.picker import Picker
from gossipcache.transfer.download.progress import Cause, ParentFault
from gossipcache.transfer.upload.super_seeding import FIRST_OFFERS

OPEN_TIMEOUT_S = 10.0
"""A parent is given up if it has not opened the task after this long without sending a byte."""
QUEUE_LIMIT_S = 240.0
"""A parent is given up if requests wait in its queue for this long and no piece comes. Otherwise a
malicious parent could keep its place for ever."""
IDLE_LIMIT_S = 0.5
"""After this long without any parent that is serving, super-seeding parents are asked for pieces
that they did not offer. This is several times longer than partial parents delay their news."""
_LATE_FACTOR = 4.0
"""A request is late after this many times what the slowest parent would need."""
_ENDGAME_GAIN = 3.0
"""In the endgame, a piece is asked for again if it would then arrive this many times sooner."""
_ENDGAME_S = 1.0
"""Younger requests are asked for again only if their parent is known to be slower."""
_OPENING_S = 1.0
"""A parent that has not opened the task after this long counts as silent."""
_PROMPT_S = 0.02
"""A piece for a waiting reader may be delayed this long by other pieces. For a longer delay, the
requests for the other pieces are cancelled."""
_MAX_BACKLOG = 4
"""If more pieces than this wait to be verified, this machine is the bottleneck. More requests would
only fill its memory."""
_FIRST_PIECES = 2
"""How many pieces a partial parent is asked for before it has given one. With few at a time, each
of its children sooner has a piece to give."""
_PAUSE_S = (1.0, 30.0)
"""The first and the longest pause before a parent is tried again. It doubles in between."""
_PAUSE_SPREAD = 0.5
"""A pause is up to this fraction longer, so that not all children of a parent return at once."""
_SLACK_S = 0.02
"""More work in flight than the bandwidth-delay product, to hide delays of scheduling."""
_METER_SPAN_S = 0.1
_METER_WEIGHT = 0.3
_REFUSALS: dict[str, Cause] = {
    "busy": "busy", "damaged": "damaged", "unreadable": "unreadable",
}  # fmt: skip


@dataclass(slots=True, eq=False)
class Request:
    """One piece asked of one parent."""

    request_id: int
    parent: Parent
    slot: int
    index: int
    size: int
    asked_at: float
    is_shared: bool = False
    """Whether other parents may be asked for the piece too."""
    has_begun: bool = False
    """Whether its wait in a queue is over."""


class RateMeter:
    """Bytes per second while there is work: an exponential average over spans of 0.1 s."""

    def __init__(self) -> None:
        self.rate: float | None = None
        """The average. None before the first byte."""
        self._since = 0.0
        self._bytes = 0
        self._spans = 0

    def restart(self, now: float) -> None:
        """Work begins after a pause. The pause does not count."""
        self._since, self._bytes = now, 0

    def add(self, size: int, now: float) -> None:
        """`size` bytes have come in."""
        self._bytes += size
        span_s = now - self._since
        sample = self._bytes / max(span_s, _METER_SPAN_S / 100)
        if not self._spans:
            self.rate = sample
        if span_s >= _METER_SPAN_S:
            self.rate = _METER_WEIGHT * sample + (1 - _METER_WEIGHT) * (self.rate or 0.0)
            self._spans += 1
            self.restart(now)


@dataclass(slots=True, eq=False)
class Parent:
    """A parent that is open or is being opened (no slot yet)."""

    node: NodeId
    window: int
    """Most requests in flight."""
    progress_at: float
    """The time of its last byte or answer, or of the first request after a pause."""
    rtt_s: float = 0.0
    slots: dict[int, int] = field(default_factory=dict)
    """Requests in flight on each open connection."""
    requests: dict[int, Request] = field(default_factory=dict)
    """Requests in flight, the oldest first."""
    stalled: bool = False
    """Whether it has been silent for too long."""
    is_late: bool = False
    """Whether a piece was late, and none has come since."""
    queued_since: float | None = None
    """Since when the parent has only reported that requests are queued."""
    queued_at: float = -inf
    """The time of the last such report."""
    asked_at: float = -inf
    """When it was last asked for a piece."""
    arrived_at: float = -inf
    """When its last piece came."""
    meter: RateMeter = field(default_factory=RateMeter)

    @property
    def is_queued(self) -> bool:
        """Whether requests wait in its queue."""
        return self.queued_since is not None

    @property
    def is_serving(self) -> bool:
        """Whether it probably gives a piece soon."""
        return bool(self.requests) and not (self.is_queued or self.is_late or self.stalled)

    @property
    def pieces(self) -> int:
        """Bitmap of the pieces in flight."""
        pieces = 0
        for request in self.requests.values():
            pieces |= 1 << request.index
        return pieces

    @property
    def turn(self) -> tuple[float, float]:
        """The parent with the lowest value is asked next: first by the used part of the window,
        then by the time of the last request. So even a few requests spread over all parents."""
        return len(self.requests) / self.window, self.asked_at

    def can_ask(self, fair: int) -> bool:
        """Whether the parent can get another request now. A parent of unknown speed gets at most
        `fair` requests. A late or busy parent gets one for each connection."""
        if not self.slots or self.stalled:
            return False
        limit = self.window if self.meter.rate else min(self.window, fair)
        if self.is_late or self.is_queued:
            limit = min(limit, len(self.slots))
        return len(self.requests) < limit

    def behind_first(self) -> list[Request]:
        """The requests that wait behind another one on their connection."""
        first: dict[int, Request] = {}
        return [one for one in self.requests.values() if first.setdefault(one.slot, one) != one]

    def drain_s(self) -> float:
        """The time until all requests are answered; 0 while its speed is unknown."""
        return sum(self.piece_s(request.size) for request in self.requests.values())

    def piece_s(self, size: int) -> float:
        """The time for `size` bytes; 0 while its speed is unknown."""
        return size / self.meter.rate if self.meter.rate else 0.0

    def begin(self, request: Request, now: float) -> None:
        """`request` is being sent."""
        self.asked_at = now
        if not self.requests:
            self.progress_at = now
            self.meter.restart(now)
            if self.is_queued:  # The place in the queue was kept.
                self.queued_since = now
        self.requests[request.request_id] = request
        self.slots[request.slot] += 1

    def end(self, request: Request) -> None:
        """`request` was answered or cancelled."""
        del self.requests[request.request_id]
        self.slots[request.slot] -= 1

    def arrived(self, request: Request, now: float, budget: int) -> float:
        """The piece of `request` has come. Adapts the window, up to `budget`.

        Returns the seconds that the parent took, without the time spent on earlier pieces.
        """
        elapsed_s = now - max(request.asked_at, self.arrived_at)
        self.progress_at = self.arrived_at = now
        self.queued_since, self.is_late = None, False
        self.meter.add(request.size, now)
        ahead = (self.meter.rate or 0.0) * (self.rtt_s + _SLACK_S) / request.size
        self.window = min(budget, len(self.slots) + 1 + int(ahead))
        return elapsed_s


@dataclass(slots=True)
class Pause:
    """How long a parent is left alone after failures."""

    until: float = 0.0
    failures: int = 0
    """In a row."""


class DownloadCore:
    """One download of one task."""

    def __init__(
        self,
        config: TransferConfig,
        manifest: Manifest,
        budget: int,
        rng: random.Random,
        pace: RateLimiter | None = None,
        now: float = 0.0,
    ) -> None:
        """`budget`: see `BudgetChanged`. `pace`: how fast pieces may be asked for. `now`: when the
        download begins."""
        self._config = config
        self._manifest = manifest
        self._budget = budget
        self._rng = rng
        self._pace = pace or RateLimiter()
        self._paid_at: float | None = None
        """No piece is asked for before this time, because of a rate limit."""
        self._picker = Picker(manifest.piece_count, rng)
        self._parents: dict[NodeId, Parent] = {}
        self._assigned: tuple[NodeId, ...] = ()
        """The parents that the schedulers named, the best first."""
        self._pauses: dict[NodeId, Pause] = {}
        self._banned: set[NodeId] = set()
        """Parents that sent wrong bytes or broke the protocol."""
        self._faults: dict[NodeId, ParentFault] = {}
        self._in_flight: dict[int, Request] = {}
        """By request id, the oldest first."""
        self._checking: dict[int, Request] = {}
        """The requests whose pieces are being verified."""
        self._last_id = 0
        self._idle_since: float | None = None
        """Since when no parent is serving although pieces are missing."""
        self._asks_beyond = False
        """Whether super-seeding parents are asked for pieces that they did not offer."""
        self._standstill = Standstill(config.no_progress_s, now)
        self._wants_rest = True
        """Whether pieces are wanted for which no reader waits now."""
        self._opens_store = False
        self._ready = False
        self._finished = False

    @property
    def missing(self) -> int:
        """How many pieces are not present yet."""
        return self._picker.missing.bit_count()

    @property
    def stands_since(self) -> float:
        """Since when nothing has come in. A time in the future: nothing can come before it."""
        return self._standstill.since

    def faults(self, now: float) -> tuple[ParentFault, ...]:
        """For each parent that has given nothing since: what went wrong last."""
        silent = {
            parent.node: ParentFault(parent.node, "silent", parent.progress_at)
            for parent in self._parents.values()
            if parent.stalled or not (parent.slots or now < parent.progress_at + _OPENING_S)
        }
        return tuple((silent | self._faults).values())

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handles `event`. Events about a parent or request that is gone are ignored."""
        effects: list[Effect] = []
        parents = self._parents
        if self._is_at_work:
            self._standstill.came(now)
        match event:
            case TreeKnown():
                self._opens_store = True
            case StoreReady(present):
                self._picker.found(present)
                self._standstill.came(now)
                self._ready, self._opens_store = True, False
            case ParentsAssigned(nodes, border):
                self._assigned = nodes
                self._picker.divide(border)
            case SlotOpened(node, slot, rtt_s) if node in parents:
                parents[node].slots.setdefault(slot, 0)
                parents[node].rtt_s = rtt_s
            case ParentHas(node, pieces) if node in parents:
                self._picker.add(node, pieces)
            case ParentSuperSeeds(node) if node in parents:
                self._picker.super_seeds(node)
            case ParentProgressed(node, size_bytes) if node in parents:
                self._progressed(parents[node], now)
                self._standstill.received(size_bytes, now)
            case PieceQueuedBy(node, request_id, is_over) if self._owes(node, request_id):
                effects += self._queued(self._in_flight[request_id], is_over, now)
            case PieceReceived(request_id) if request_id in self._in_flight:
                effects += self._received(self._in_flight[request_id], now)
            case PieceChecked(request_id, valid) if request_id in self._checking:
                effects += self._checked(self._checking.pop(request_id), valid, now)
            case PieceRefusedBy(node, request_id) if self._owes(node, request_id):
                effects += self._refused(self._in_flight[request_id], now)
            case ParentRefused(node, code) if node in parents:
                self._forget(node)
                self._blame(node, _REFUSALS.get(code, "missing"), now)
            case ParentLost(node, in_order=True) if node in parents and not parents[node].requests:
                self._forget(node)
                self._pauses.pop(node, None)
                self._pause(node, now)
            case ParentLost(node, hostile=hostile, cause=cause) if node in parents:
                self._forget(node)
                self._blame(node, "hostile" if hostile else cause, now)
                if hostile:
                    self._banned.add(node)
            case BudgetChanged(pieces):
                self._budget = pieces
            case PiecesAwaited(pieces, whole):
                self._picker.awaited, self._wants_rest = pieces, whole
                for parent in parents.values():
                    if parent.pieces & pieces:
                        effects += self._make_way(parent)
        return effects + self._next_steps(now)

    def next_timeout(self) -> float | None:
        """When `handle_timeout` is due, or None."""
        if self._finished:
            return None
        waits = [self._next_check(parent) for parent in self._parents.values()]
        if self._parents.keys() != set(self._assigned) and len(self._parents) < self._most_parents:
            waits += [
                self._pauses[node].until
                for node in self._assigned
                if node in self._pauses and node not in self._parents and node not in self._banned
            ]
        if self._paid_at is not None:
            waits.append(self._paid_at)
        elif self._has_room() and self._wants_rest:
            waits += [at for parent in self._idle_parents() for at, _ in self._takeovers(parent)]
            if self._idle_since is not None and not self._asks_beyond:
                waits.append(self._idle_since + self._idle_limit_s)
        waits.append(self._look_at)
        due = min(waits, default=inf)
        return None if due == inf else due

    def handle_timeout(self, now: float) -> list[Effect]:
        """Handles parents that stalled, late pieces, and pauses that are over."""
        effects: list[Effect] = []
        for parent in list(self._parents.values()):
            effects += self._check_parent(parent, now)
        effects += self._next_steps(now)
        return effects + self._check_standstill(now)

    def _next_steps(self, now: float) -> list[Effect]:
        if self._finished:
            return []
        if self._ready and not self._picker.missing:
            self._finished = True
            return [Finished()]
        effects = self._open_parents(now)
        self._paid_at = None
        if self._ready:
            effects += self._ask_awaited(now)
        if self._ready and self._wants_rest:
            effects += self._ask(now)
            effects += self._ask_beyond(now)
            effects += self._ask_again(now)
            effects += self._send_have()
        return effects

    # Opening and leaving parents

    @property
    def _most_parents(self) -> int:
        """Most open parents. The owner assigns more to a download that has fallen behind."""
        return max(self._config.max_active_parents, len(self._assigned))

    def _open_parents(self, now: float) -> list[Effect]:
        """Opens assigned parents. Former parents stay open unless an assigned one needs their
        place."""
        if self._parents.keys() == set(self._assigned):
            return []
        effects: list[Effect] = []
        wanted = [node for node in self._assigned if self._may_open(node, now)]
        former = [one for one in self._parents.values() if one.node not in self._assigned]
        surplus = len(self._parents) + len(wanted) - self._most_parents
        for parent in former[: max(0, surplus)]:
            effects += self._drop(parent)
        # Two connections get the most from a single parent. Several parents have other children
        # too, and each piece takes longer if more connections share an uplink.
        few = self.missing <= self._config.pipeline_depth or len(self._assigned) > 1
        connections = 1 if few else self._config.connections_per_parent
        for node in wanted:
            window = self._config.pipeline_depth * connections
            self._parents[node] = Parent(node, window, progress_at=now)
            effects.append(OpenParent(node, connections))
        return effects

    def _may_open(self, node: NodeId, now: float) -> bool:
        is_paused = node in self._pauses and now < self._pauses[node].until
        return not (node in self._parents or node in self._banned or is_paused)

    def _blame(self, node: NodeId, cause: Cause, now: float) -> None:
        """A parent gave nothing. It is tried again after a pause."""
        self._faults[node] = ParentFault(node, cause, now)
        pause_until = self._pause(node, now)
        if cause == "busy":
            self._standstill.queued(pause_until)

    def _pause(self, node: NodeId, now: float) -> float:
        """Leaves a parent alone for a while, each time for longer. Returns when that is over."""
        pause = self._pauses.setdefault(node, Pause())
        shortest_s, longest_s = _PAUSE_S
        pause_s = min(longest_s, shortest_s * 2.0 ** min(pause.failures, 10))
        pause.until = now + pause_s * (1 + self._rng.uniform(0, _PAUSE_SPREAD))
        pause.failures += 1
        return pause.until

    def _drop(self, parent: Parent, fault: str | None = None) -> list[Effect]:
        self._forget(parent.node)
        return [DropParent(parent.node, fault)]

    def _forget(self, node: NodeId) -> None:
        """Removes a parent and frees its requests. Pieces that are being verified go on."""
        parent = self._parents.pop(node)
        for request in parent.requests.values():
            del self._in_flight[request.request_id]
            self._share(request)
        self._picker.remove(node)

    # Time limits of parents

    def _next_check(self, parent: Parent) -> float:
        """When `_check_parent` is due next."""
        at = inf if parent.slots else parent.progress_at + OPEN_TIMEOUT_S
        if parent.requests or parent.stalled:
            at = min(at, self._silent_at(parent), self._late_at(parent))
            if parent.queued_since is not None:
                at = min(at, parent.queued_since + QUEUE_LIMIT_S)
        return at

    def _check_parent(self, parent: Parent, now: float) -> list[Effect]:
        fault: str | None = None
        cause: Cause = "silent"
        if not parent.slots and now >= parent.progress_at + OPEN_TIMEOUT_S:
            fault = "it did not open the task in time"
        elif not (parent.requests or parent.stalled):
            return []
        elif parent.queued_since is not None and now >= parent.queued_since + QUEUE_LIMIT_S:
            fault, cause = "requests waited in its queue for too long", "busy"
        elif now >= self._silent_at(parent):
            if parent.stalled:
                fault = "it stopped sending"
            parent.stalled = True
            self._share(*parent.requests.values())
        if fault is not None:
            self._blame(parent.node, cause, now)
            return self._drop(parent, fault)
        if now >= self._late_at(parent):
            # It may be slow, perhaps on purpose.
            parent.is_late = True
            self._share(*parent.requests.values(), is_late=True)
        return []

    def _silent_at(self, parent: Parent) -> float:
        """When the parent has been silent for too long. The first time it counts as stalled, the
        second time it is given up."""
        silence_s = self._config.piece_timeout_s if parent.stalled else self._config.stall_s
        return parent.progress_at + silence_s

    def _late_at(self, parent: Parent) -> float:
        """When the oldest request is late, if only this parent was asked."""
        oldest = next((one for one in parent.requests.values() if not one.is_shared), None)
        if oldest is None:
            return inf
        rates = [one.meter.rate for one in self._parents.values() if one.meter.rate]
        least_s = self._config.stall_s if rates else self._config.piece_timeout_s
        usual_s = parent.window * oldest.size / min(rates) if rates else 0.0
        begun_at = max(oldest.asked_at, parent.queued_at, parent.arrived_at)
        return begun_at + max(least_s, _LATE_FACTOR * usual_s)

    # Requests

    def _owes(self, node: NodeId, request_id: int) -> bool:
        """Whether this parent still has to answer this request."""
        request = self._in_flight.get(request_id)
        return request is not None and request.parent.node == node

    def _fetch(self, parent: Parent, index: int, now: float) -> FetchPiece:
        self._last_id += 1
        slot = min(parent.slots, key=lambda slot: (parent.slots[slot], slot))
        size = self._manifest.piece_length(index)
        request = Request(self._last_id, parent, slot, index, size, asked_at=now)
        self._in_flight[request.request_id] = request
        parent.begin(request, now)
        if parent.is_queued or parent.is_late:
            self._share(request)
        self._pace.consume(size, now)
        return FetchPiece(parent.node, slot, index, request.request_id)

    def _end(self, request: Request) -> None:
        del self._in_flight[request.request_id]
        request.parent.end(request)

    def _cancel(self, request: Request) -> CancelPiece:
        self._end(request)
        self._share(request)
        return CancelPiece(request.parent.node, request.slot, request.request_id)

    def _others(self, request: Request) -> list[Request]:
        """All other requests in flight for the same piece."""
        requests = self._in_flight.values()
        return [one for one in requests if one.index == request.index and one is not request]

    def _share(self, *requests: Request, is_late: bool = False) -> None:
        """Allows requests for these pieces to other parents too. Pieces without any request come
        first, unless these are late."""
        for request in requests:
            request.is_shared = True
            asked = [one for one in self._in_flight.values() if one.index == request.index]
            checked = [one for one in self._checking.values() if one.index == request.index]
            if not checked and all(one.is_shared for one in asked):
                self._picker.release(request.index, is_asked=bool(asked) and not is_late)

    def _rely_on(self, requests: Iterable[Request]) -> None:
        """These requests will be answered, so no other parent need be asked, unless that has
        happened already."""
        for request in requests:
            if request.is_shared and self._picker.reclaim(request.index):
                request.is_shared = False

    # Answers

    def _progressed(self, parent: Parent, now: float) -> None:
        parent.progress_at = now
        if parent.stalled:
            parent.stalled = False
            if not parent.is_queued:
                self._rely_on(parent.requests.values())

    def _queued(self, request: Request, is_over: bool, now: float) -> list[Effect]:
        if request.has_begun:
            return []  # With a second wait, a liar could keep other parents out for an hour.
        parent = request.parent
        parent.progress_at = parent.queued_at = now
        self._standstill.queued(now)
        if is_over:
            request.has_begun, parent.queued_since = True, None
            self._rely_on([request])
            others = self._others(request)
            return [self._cancel(one) for one in others if one.parent.is_queued]
        if parent.queued_since is None:
            parent.queued_since = now
        behind = [one for one in parent.requests.values() if one.slot == request.slot]
        self._share(*(one for one in behind if not one.is_shared))
        return []

    def _received(self, request: Request, now: float) -> list[Effect]:
        parent = request.parent
        self._end(request)
        elapsed_s = parent.arrived(request, now, self._budget)
        self._progressed(parent, now)
        self._standstill.came(now)
        self._rely_on(parent.requests.values())
        self._pauses.pop(parent.node, None)
        self._checking[request.request_id] = request
        self._picker.reclaim(request.index)
        check = CheckPiece(parent.node, request.index, request.request_id, elapsed_s)
        return [check, *(self._cancel(other) for other in self._others(request))]

    def _checked(self, request: Request, valid: bool, now: float) -> list[Effect]:
        node = request.parent.node
        if valid:
            self._picker.found(1 << request.index)
            if node not in self._banned:
                self._faults.pop(node, None)
            return []
        self._share(request)
        self._blame(node, "damaged", now)
        self._banned.add(node)
        parent = self._parents.get(node)
        fault = f"piece {request.index} was not what it must be"
        return [] if parent is None else self._drop(parent, fault)

    def _refused(self, request: Request, now: float) -> list[Effect]:
        parent = request.parent
        self._end(request)
        self._progressed(parent, now)
        self._share(request)
        if self._picker.is_super_seeding(parent.node):
            self._blame(parent.node, "missing", now)
            return self._drop(parent, "it has not got what it says it has")
        self._picker.withdraw(parent.node, request.index)
        return [CancelPiece(parent.node, request.slot, request.request_id)]  # Frees the buffer.

    # Asking for pieces

    def _has_room(self) -> bool:
        is_full = len(self._in_flight) + len(self._checking) >= self._budget
        return not is_full and len(self._checking) <= _MAX_BACKLOG

    def _may_ask(self, now: float) -> bool:
        """Whether there is room and the rate limit allows a request. Otherwise `next_timeout` says
        when."""
        if not self._has_room():
            return False
        paid_at = self._pace.ready_at()
        if paid_at <= now:
            return True
        self._paid_at = paid_at
        self._standstill.excuse(paid_at)
        return False

    def _can_ask(self, parent: Parent) -> bool:
        if parent.requests and self._picker.is_scarce(parent.node):
            return False
        if parent.pieces & self._picker.awaited and not self._is_prompt(parent):
            return False
        fair = max(1, self._budget // len(self._parents))
        if self._picker.is_partial(parent.node):
            fair = min(fair, _FIRST_PIECES)
        return parent.can_ask(fair)

    def _ask(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        if not (self._picker.unrequested and self._has_room()):
            return effects
        ready = [parent for parent in self._parents.values() if self._can_ask(parent)]
        while ready and self._picker.unrequested and self._may_ask(now):
            parent = min(ready, key=attrgetter("turn"))
            index = self._picker.claim(parent.node, parent.pieces)
            if index is not None:
                effects.append(self._fetch(parent, index, now))
            if index is None or not self._can_ask(parent):
                ready.remove(parent)
        return effects

    # Pieces that readers wait for

    def _ask_awaited(self, now: float) -> list[Effect]:
        """Asks for the pieces that readers wait for: of the parent that gives them soonest, beyond
        its window, and also if a super-seeding parent did not offer them."""
        picker, effects = self._picker, list[Effect]()
        if not picker.awaited & picker.unrequested:
            return effects
        ready = [parent for parent in self._parents.values() if self._can_hurry(parent)]
        while ready and picker.awaited & picker.unrequested:
            parent = min(ready, key=self._delay)
            index = picker.first_awaited(parent.node, parent.pieces)
            if index is None or not self._can_hurry(parent):
                ready.remove(parent)
                continue
            effects += self._make_way(parent)
            if not self._may_ask(now):
                break
            picker.take(parent.node, index)
            effects.append(self._fetch(parent, index, now))
        return effects

    def _can_hurry(self, parent: Parent) -> bool:
        """Whether the parent can be asked for one more piece that a reader waits for."""
        if not parent.slots or parent.stalled:
            return False
        return (parent.pieces & self._picker.awaited).bit_count() < parent.window

    def _delay(self, parent: Parent) -> tuple[bool, float, tuple[float, float]]:
        """The parent with the lowest value probably gives a further piece soonest."""
        further_s = parent.drain_s() + parent.piece_s(self._manifest.piece_size)
        return parent.is_queued or parent.is_late, further_s, parent.turn

    def _is_prompt(self, parent: Parent) -> bool:
        """Whether other pieces on their way from this parent hardly delay a further one. They may,
        as long as its speed is unknown."""
        return not parent.requests or 0 < parent.drain_s() <= _PROMPT_S

    def _make_way(self, parent: Parent) -> list[Effect]:
        """Cancels requests that a piece for a reader would have to wait for."""
        requests = len(self._in_flight) + len(self._checking)
        if self._is_prompt(parent) and requests < self._budget:
            return []
        awaited = self._picker.awaited
        behind = [one for one in parent.behind_first() if not awaited >> one.index & 1]
        return [self._cancel(request) for request in behind]

    # Super-seeding: a complete parent offers each piece to a single child, and the children
    # exchange them. Otherwise the parent would send everything to every child.

    @property
    def _idle_limit_s(self) -> float:
        """A child does not wait for the last few pieces. Then all its parents may be complete, and
        each would offer them slowly."""
        return IDLE_LIMIT_S if self.missing > FIRST_OFFERS else 0.0

    def _ask_beyond(self, now: float) -> list[Effect]:
        """Asks super-seeding parents for pieces that they did not offer, if nothing else comes."""
        picker, effects = self._picker, list[Effect]()
        seeds = [one for one in self._parents.values() if picker.is_super_seeding(one.node)]
        self._notice_idleness(seeds, now)
        if not self._asks_beyond:
            return effects
        for parent in seeds:
            while self._can_ask(parent):
                if not self._may_ask(now):
                    return effects
                index = picker.claim_beyond(parent.node, parent.pieces)
                if index is None:
                    break
                effects.append(self._fetch(parent, index, now))
        return effects

    def _notice_idleness(self, seeds: list[Parent], now: float) -> None:
        owing = [one for one in self._parents.values() if one.is_serving]
        if owing or not (self._picker.unrequested and seeds):
            self._idle_since = None
        elif self._idle_since is None:
            self._idle_since = now
        if any(parent not in seeds for parent in owing):
            self._asks_beyond = False
        elif self._idle_since is not None and now >= self._idle_since + self._idle_limit_s:
            self._asks_beyond = True

    def _send_have(self) -> Iterator[SendHave]:
        """Tells super-seeding parents which pieces come from elsewhere, so that the parents offer
        different ones. Only needed if all parents are super-seeding."""
        opened = [parent.node for parent in self._parents.values() if parent.slots]
        if all(map(self._picker.is_super_seeding, opened)):
            for node in opened:
                if pieces := self._picker.news_for(node):
                    yield SendHave(node, pieces)

    # Endgame

    def _ask_again(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for parent in self._idle_parents():
            at, request = min(self._takeovers(parent), key=itemgetter(0), default=(inf, None))
            if request is not None and at <= now and self._may_ask(now):
                effects.append(self._fetch(parent, request.index, now))
        return effects

    def _idle_parents(self) -> Iterator[Parent]:
        if self._picker.untried or not self._ready:
            return
        for parent in self._parents.values():
            if self._can_ask(parent) and len(parent.requests) < len(parent.slots):
                yield parent

    def _takeovers(self, idle: Parent) -> Iterator[tuple[float, Request]]:
        """The requests to other parents that `idle` could take over, the newest first, each with
        the time from which on this pays. No piece is requested from more than two parents."""
        asked = Counter(request.index for request in self._in_flight.values())
        for request in reversed(self._in_flight.values()):
            is_single = asked[request.index] == 1 and request.parent is not idle
            if is_single and self._picker.can_give(idle.node, request.index):
                there_s = request.parent.drain_s()
                here_s = idle.piece_s(request.size) or request.parent.piece_s(request.size)
                is_slower = there_s > _ENDGAME_GAIN * here_s > 0
                wait_s = max(_ENDGAME_S, _ENDGAME_GAIN * max(there_s, here_s))
                yield 0.0 if is_slower else request.asked_at + wait_s, request

    # No progress

    @property
    def _is_at_work(self) -> bool:
        """Whether this machine has to finish something before it can take more pieces, or wants
        none now."""
        wants_any = self._wants_rest or self._picker.awaited & self._picker.missing
        return self._opens_store or bool(self._checking) or not wants_any

    @property
    def _look_at(self) -> float:
        """When to find out why nothing comes in. A parent that owes a piece gives it within a few
        seconds, or counts as stalled. Only a parent that sends messages and never a piece does
        neither, so the time limit counts for it too."""
        if self._is_at_work:
            return inf
        is_served = any(parent.requests and not parent.stalled for parent in self._parents.values())
        standstill = self._standstill
        return max(standstill.look_at, standstill.ends_at) if is_served else standstill.look_at

    def _check_standstill(self, now: float) -> list[Effect]:
        standstill = self._standstill
        if self._finished or now < self._look_at:
            return []
        effects: list[Effect] = [NoProgress(is_over=standstill.looked(now))]
        if now - standstill.since >= OPEN_TIMEOUT_S:
            # A new connection makes a parent report all of its pieces again.
            for parent in list(self._parents.values()):
                if parent.slots and not parent.requests:
                    effects += self._drop(parent)
            effects += self._next_steps(now)
        return effects


class Standstill:
    """How long a download has got nothing, although this machine could have taken more.

    Slow bytes count as progress. Messages do not: a parent whose disk hangs opens the task again
    and again, and never gives a piece.
    """

    FIRST_LOOK_S = 1.0
    MAX_QUEUED_S = 3600.0
    """A download may wait in the queues of parents for this long without getting any piece."""
    MESSAGE_BYTES = 64 * 1024
    """If more bytes than this come in, there are pieces among them, not only messages."""

    def __init__(self, limit_s: float, now: float) -> None:
        """`limit_s`: how long a download may get nothing."""
        self._limit_s = limit_s
        self._sum_bytes = 0
        self.came(now)

    def came(self, now: float) -> None:
        """A piece came in, or this machine is busy itself."""
        self._came_at = now
        self._restart(now)

    def received(self, size_bytes: int, now: float) -> None:
        """This many bytes came in, of pieces or of messages."""
        self._sum_bytes += size_bytes
        if self._sum_bytes >= self.MESSAGE_BYTES:
            self._sum_bytes = 0
            self.came(now)

    def excuse(self, until: float) -> None:
        """Nothing can come before `until`, because of a limit on this machine."""
        if until > self.since:
            self._restart(until)

    def queued(self, until: float) -> None:
        """The parent serves other children first. This excuses a delay until the given time, but
        never for longer than `MAX_QUEUED_S`."""
        self.excuse(min(until, self._came_at + self.MAX_QUEUED_S))

    def _restart(self, at: float) -> None:
        self.since = at
        self.look_at = at + self.FIRST_LOOK_S
        """When to find out whether waiting makes sense."""

    @property
    def ends_at(self) -> float:
        """When the time limit is over."""
        return self.since + self._limit_s

    def looked(self, now: float) -> bool:
        """Notes that this is being found out now. The next pause is longer each time. Returns
        whether the time limit is over."""
        is_over = now >= self.ends_at
        later = min(self.ends_at, 2 * now - self.since + 1.0)
        self.look_at = now + self._limit_s if is_over else later
        return is_over
