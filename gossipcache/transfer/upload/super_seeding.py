"""Core: which pieces a complete parent offers to which child (super-seeding, BEP 16).

If all children ask one parent for the same pieces, they have nothing to exchange, and the parent
sends each piece many times. So a complete parent first tells each child of a few pieces that no
other child was told of. It tells the child of more as the child asks for them. Each piece is sent
once before any is sent twice. After that, the parent offers no piece to several children, since
these now have all pieces between them.

A child asks for pieces that were not offered only if no other parent would soon give them
(`DownloadCore`).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from gossipcache.model.ids import NodeId

OFFER_BATCH_PIECES = 4
"""How many pieces a child is told of at first, and again when it has asked for all but one of
them."""
SOLE_CHILD_BATCH_PIECES = 16
"""The same for an only child after its first pieces: enough to fill a link with a long delay."""

RECENT_REQUESTS_TRACKED = 8
"""When a child leaves, it may have been the only one with this many pieces."""
SLOW_CHILD_ROUNDS = 12
"""A child is slow if this many requests for each child were settled since its open request began.
That is three times what a child has waiting here."""
MAX_IDLE_POLLS = 5
"""After this many silent turns, a child is told of other pieces."""


@dataclass(slots=True)
class _ChildOffers:
    """The pieces offered to one child, and the pieces requested by this child (bitmaps)."""

    start: int
    """Offers begin with the first piece from here on."""
    offered: int = 0
    last_offer: int = 0
    """The last offer."""
    requested: int = 0
    elsewhere: int = 0
    """Pieces that the child has, or will get, from others."""
    open_requests: int = 0
    """Requests that wait for an answer."""
    recent_requests: deque[tuple[int, int]] = field(
        default_factory=lambda: deque(maxlen=RECENT_REQUESTS_TRACKED)
    )
    """The last pieces that the child asked for. With each: how many requests of all children were
    settled by then."""
    channels: int = 1
    """On how many channels the child follows. After a reconnect, an old channel can live on for a
    while."""
    idle_polls: int = 0
    """How many times in a row the child had no open request although it knew of pieces."""

    @property
    def known(self) -> int:
        return self.offered | self.elsewhere

    @property
    def needs_offer(self) -> bool:
        return (self.offered & ~self.requested & ~self.elsewhere).bit_count() <= 1


class SuperSeeder:
    """The offers of one complete task to the children of one parent."""

    def __init__(self, piece_count: int, start: int) -> None:
        """`start`: the first piece to offer. Each parent begins with another one."""
        self._all_pieces = (1 << piece_count) - 1
        self._start = start
        self._unoffered = self._all_pieces
        self._unsent = self._all_pieces
        self._children: dict[NodeId, _ChildOffers] = {}
        self._reoffered = 0
        """Pieces that were offered a second time, because a slow child was to get them."""
        self._finished_requests = 0
        """Number of requests that were answered or cancelled."""

    @property
    def is_task_too_small(self) -> bool:
        """Whether every child is told of every piece at once, since there are few."""
        return not self._all_pieces >> OFFER_BATCH_PIECES

    @property
    def has_sole_child(self) -> bool:
        """Whether there is only one child, which cannot exchange pieces with others. Children that
        start together have all arrived when the first pieces were sent."""
        return len(self._children) <= 1 and self._finished_requests >= OFFER_BATCH_PIECES

    @property
    def is_idle(self) -> bool:
        """Whether no child follows."""
        return not self._children

    def add_child(self, child: NodeId) -> None:
        """A child follows on one more channel. Its offers begin anew."""
        previous = self._children.get(child)
        self._reclaim_offers(child)
        self._children[child] = _ChildOffers(
            self._start, channels=1 if previous is None else previous.channels + 1
        )

    def remove_child(self, child: NodeId) -> None:
        """A child has closed one of its channels."""
        state = self._children.get(child)
        if state is not None and state.channels > 1:
            state.channels -= 1
        else:
            self._reclaim_offers(child)

    def _reclaim_offers(self, child: NodeId) -> None:
        """Frees the offers of a child that left. The last pieces of this child are offered again
        too, since other nodes may not have got them."""
        state = self._children.pop(child, _ChildOffers(0))
        for index, _ in state.recent_requests:
            self._unsent |= 1 << index
        self._unoffered |= (state.offered | state.requested) & self._unsent

    def has_child(self, child: NodeId) -> bool:
        """Whether this child follows."""
        return child in self._children

    def has_offered_all(self, child: NodeId) -> bool:
        """Whether this child knows that the parent has every piece."""
        return child not in self._children or self._children[child].known == self._all_pieces

    def record_request(self, child: NodeId, index: int) -> bool:
        """A child asks for a piece. Returns whether the child should be told of more pieces at
        once."""
        self._unsent &= ~(1 << index)
        self._unoffered &= ~(1 << index)
        state = self._children.get(child)
        if state is None:
            return False
        state.requested |= 1 << index
        state.recent_requests.append((index, self._finished_requests))
        state.open_requests += 1
        return state.needs_offer

    def record_have(self, child: NodeId, pieces: int) -> bool:
        """A child gets these pieces (bitmap) from others. Returns whether it should be told of more
        at once."""
        state = self._children.get(child)
        if state is None:
            return False
        state.elsewhere |= pieces & self._all_pieces
        return state.needs_offer

    def finish_request(self, child: NodeId, lost: int | None = None) -> None:
        """A request was answered or cancelled. If the connection broke instead, `lost` is the piece
        that did not arrive; it is offered to others."""
        self._finished_requests += 1
        if lost is not None:
            self._unsent |= 1 << lost
            self._unoffered |= 1 << lost
        state = self._children.get(child)
        if state is not None and state.open_requests:  # Else it is from before a reconnect.
            state.open_requests -= 1

    def next_offer(self, child: NodeId) -> int:
        """The pieces (bitmap) that a child is told of now: after a request, or some time after the
        last offer. A child that asks for none of the offered pieces does not need them, and is
        offered others."""
        state = self._children.get(child)
        if state is None:
            return 0
        state.idle_polls = 0 if state.needs_offer or state.open_requests else state.idle_polls + 1
        if not state.needs_offer and state.idle_polls < MAX_IDLE_POLLS:
            return 0
        state.idle_polls = 0
        return self._build_offer(state)

    def _build_offer(self, state: _ChildOffers) -> int:
        if state.last_offer and not state.last_offer & ~state.elsewhere:
            # Another parent gives the same pieces a moment earlier. So this one goes on elsewhere.
            count = self._all_pieces.bit_length()
            state.start = (state.start + count * 2 // 5) % count
        pieces = 0
        for _ in range(SOLE_CHILD_BATCH_PIECES if self.has_sole_child else OFFER_BATCH_PIECES):
            candidates = self._find_candidates(state)
            if not candidates:
                break
            ahead = candidates >> state.start << state.start or candidates
            piece = ahead & -ahead
            self._unoffered &= ~piece
            state.offered |= piece
            pieces |= piece
        state.last_offer = pieces
        return pieces

    def _find_candidates(self, state: _ChildOffers) -> int:
        """The pieces that a child may be told of. First come pieces without any offer, then pieces
        without any request, then pieces that slow children wait for. An only child is offered
        all."""
        if not self._unoffered & ~state.known:
            self._unoffered |= self._unsent & ~state.known
        candidates = self._unoffered & ~state.known
        if candidates or self.has_sole_child:
            return candidates or self._all_pieces & ~state.known
        self._unoffered |= self._reclaim_delayed_pieces()
        return self._unoffered & ~state.known

    def _reclaim_delayed_pieces(self) -> int:
        """Pieces (bitmap) that are on their way to slow children, each only once. Others cannot get
        them from there soon."""
        threshold = SLOW_CHILD_ROUNDS * len(self._children)
        late = 0
        for state in self._children.values():
            waiting = (
                list(state.recent_requests)[-state.open_requests :] if state.open_requests else []
            )
            for index, finished_then in waiting:
                if self._finished_requests - finished_then > threshold:
                    late |= 1 << index
        late &= ~self._reoffered
        self._reoffered |= late
        return late
