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

FIRST_OFFERS = 4
"""How many pieces a child is told of at first, and again when it has asked for all but one of
them."""
ALONE_OFFERS = 16
"""The same for an only child after its first pieces: enough to fill a link with a long delay."""

LATEST = 8
"""When a child leaves, it may have been the only one with this many pieces."""
SLOW_TURNS = 12
"""A child is slow if this many requests for each child were settled since its open request began.
That is three times what a child has waiting here."""
MAX_SILENT = 5
"""After this many silent turns, a child is told of other pieces."""


@dataclass(slots=True)
class _Child:
    """The pieces offered to one child, and the pieces requested by this child (bitmaps)."""

    start: int
    """Offers begin with the first piece from here on."""
    told: int = 0
    last_told: int = 0
    """The last offer."""
    asked: int = 0
    elsewhere: int = 0
    """Pieces that the child has, or will get, from others."""
    open_requests: int = 0
    """Requests that wait for an answer."""
    latest: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=LATEST))
    """The last pieces that the child asked for. With each: how many requests of all children were
    settled by then."""
    channels: int = 1
    """On how many channels the child follows. After a reconnect, an old channel can live on for a
    while."""
    silent: int = 0
    """How many times in a row the child had no open request although it knew of pieces."""

    @property
    def known(self) -> int:
        return self.told | self.elsewhere

    @property
    def is_used_up(self) -> bool:
        return (self.told & ~self.asked & ~self.elsewhere).bit_count() <= 1


class SuperSeeding:
    """The offers of one complete task to the children of one parent."""

    def __init__(self, piece_count: int, start: int) -> None:
        """`start`: the first piece to offer. Each parent begins with another one."""
        self._everything = (1 << piece_count) - 1
        self._start = start
        self._unoffered = self._everything
        self._unsent = self._everything
        self._children: dict[NodeId, _Child] = {}
        self._again = 0
        """Pieces that were offered a second time, because a slow child was to get them."""
        self._settled = 0
        """Number of requests that were answered or cancelled."""

    @property
    def is_open(self) -> bool:
        """Whether every child is told of every piece at once, since there are few."""
        return not self._everything >> FIRST_OFFERS

    @property
    def is_alone(self) -> bool:
        """Whether there is only one child, which cannot exchange pieces with others. Children that
        start together have all arrived when the first pieces were sent."""
        return len(self._children) <= 1 and self._settled >= FIRST_OFFERS

    @property
    def is_idle(self) -> bool:
        """Whether no child follows."""
        return not self._children

    def join(self, child: NodeId) -> None:
        """A child follows on one more channel. Its offers begin anew."""
        earlier = self._children.get(child)
        self._forget(child)
        self._children[child] = _Child(
            self._start, channels=1 if earlier is None else earlier.channels + 1
        )

    def leave(self, child: NodeId) -> None:
        """A child has closed one of its channels."""
        state = self._children.get(child)
        if state is not None and state.channels > 1:
            state.channels -= 1
        else:
            self._forget(child)

    def _forget(self, child: NodeId) -> None:
        """Frees the offers of a child that left. The last pieces of this child are offered again
        too, since other nodes may not have got them."""
        state = self._children.pop(child, _Child(0))
        for index, _ in state.latest:
            self._unsent |= 1 << index
        self._unoffered |= (state.told | state.asked) & self._unsent

    def follows(self, child: NodeId) -> bool:
        """Whether this child follows."""
        return child in self._children

    def knows_all(self, child: NodeId) -> bool:
        """Whether this child knows that the parent has every piece."""
        return child not in self._children or self._children[child].known == self._everything

    def asked(self, child: NodeId, index: int) -> bool:
        """A child asks for a piece. Returns whether the child should be told of more pieces at
        once."""
        self._unsent &= ~(1 << index)
        self._unoffered &= ~(1 << index)
        state = self._children.get(child)
        if state is None:
            return False
        state.asked |= 1 << index
        state.latest.append((index, self._settled))
        state.open_requests += 1
        return state.is_used_up

    def gets_elsewhere(self, child: NodeId, pieces: int) -> bool:
        """A child gets these pieces (bitmap) from others. Returns whether it should be told of more
        at once."""
        state = self._children.get(child)
        if state is None:
            return False
        state.elsewhere |= pieces & self._everything
        return state.is_used_up

    def settled(self, child: NodeId, lost: int | None = None) -> None:
        """A request was answered or cancelled. If the connection broke instead, `lost` is the piece
        that did not arrive; it is offered to others."""
        self._settled += 1
        if lost is not None:
            self._unsent |= 1 << lost
            self._unoffered |= 1 << lost
        state = self._children.get(child)
        if state is not None and state.open_requests:  # Else it is from before a reconnect.
            state.open_requests -= 1

    def more(self, child: NodeId) -> int:
        """The pieces (bitmap) that a child is told of now: after a request, or some time after the
        last offer. A child that asks for none of the offered pieces does not need them, and is
        offered others."""
        state = self._children.get(child)
        if state is None:
            return 0
        state.silent = 0 if state.is_used_up or state.open_requests else state.silent + 1
        if not state.is_used_up and state.silent < MAX_SILENT:
            return 0
        state.silent = 0
        return self._take(state)

    def _take(self, state: _Child) -> int:
        if state.last_told and not state.last_told & ~state.elsewhere:
            # Another parent gives the same pieces a moment earlier. So this one goes on elsewhere.
            count = self._everything.bit_length()
            state.start = (state.start + count * 2 // 5) % count
        pieces = 0
        for _ in range(ALONE_OFFERS if self.is_alone else FIRST_OFFERS):
            fresh = self._fresh(state)
            if not fresh:
                break
            ahead = fresh >> state.start << state.start or fresh
            piece = ahead & -ahead
            self._unoffered &= ~piece
            state.told |= piece
            pieces |= piece
        state.last_told = pieces
        return pieces

    def _fresh(self, state: _Child) -> int:
        """The pieces that a child may be told of. First come pieces without any offer, then pieces
        without any request, then pieces that slow children wait for. An only child is offered
        all."""
        if not self._unoffered & ~state.known:
            self._unoffered |= self._unsent & ~state.known
        fresh = self._unoffered & ~state.known
        if fresh or self.is_alone:
            return fresh or self._everything & ~state.known
        self._unoffered |= self._late()
        return self._unoffered & ~state.known

    def _late(self) -> int:
        """Pieces (bitmap) that are on their way to slow children, each only once. Others cannot get
        them from there soon."""
        slow_turns = SLOW_TURNS * len(self._children)
        late = 0
        for state in self._children.values():
            waiting = list(state.latest)[-state.open_requests :] if state.open_requests else []
            for index, settled in waiting:
                if self._settled - settled > slow_turns:
                    late |= 1 << index
        late &= ~self._again
        self._again |= late
        return late
