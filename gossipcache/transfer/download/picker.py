"""Which piece to ask of which parent next: the rarest first (BEP 3; Legout et al., IMC 2006), and
among equally rare ones the newest (Bonald et al., SIGMETRICS 2008).

Bitmaps are integers: bit `i` stands for piece `i`. A step takes some microseconds for a thousand
pieces, and less than a millisecond for millions.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Collection

from gossipcache.model.ids import NodeId
from gossipcache.protocol.bitmap import stripes_to_bitmap
from gossipcache.protocol.swarm import CrossZonePlan

MAX_NEWS = 32
"""The order of news is kept for this many reports of new pieces."""
PLENTY = 3
"""With this many useful pieces for each parent, no parent runs out of them soon."""


class Picker:
    """The pieces that are present, requested and missing, and the pieces of each parent.

    Rarity counts partial parents only, since a complete parent adds one to every piece. A child
    sees few parents, so a piece that is rare among them may be common in the swarm. That is least
    likely for the newest piece, so the newest comes first. Among pieces of one report the choice is
    random: then the children of one parent get different pieces to exchange. If all parents are
    complete, pieces are taken in order, which suits the read-ahead of disks and digests of the
    whole content.
    """

    def __init__(self, total: int, rng: random.Random) -> None:
        """`total`: number of pieces, all of which are missing at first."""
        self._total = total
        self._rng = rng
        self.everything = (1 << total) - 1
        self.missing = self.everything
        self.unrequested = self.missing
        """Missing pieces that no parent is expected to give."""
        self.awaited = 0
        """Pieces that readers wait for. They may be present by now."""
        self._asked = 0
        """The part of `unrequested` that a parent was asked for all the same."""
        self._holdings: dict[NodeId, int] = {}
        self._super_seeds: dict[NodeId, int] = {}
        """Parents that have all pieces and offer them little by little. With each: the pieces that
        the parent knows this child has or gets (bitmap)."""
        self._rarity: list[int] | None = None
        self._known = 0
        """All pieces that any parent ever had."""
        self._news: deque[int] = deque(maxlen=MAX_NEWS)
        """New pieces by report, the latest report first."""
        self._far: set[NodeId] = set()
        """Parents in other zones, including former ones that may still be connected."""
        self._shared = 0

    def divide(self, border: CrossZonePlan) -> None:
        """Notes the parents in other zones, and the pieces to fetch from them."""
        self._far.update(border.parents)
        self._shared = stripes_to_bitmap(border.stripes, self._total)

    def add(self, parent: NodeId, pieces: int) -> None:
        """`parent` also has these `pieces` (bitmap)."""
        pieces &= self.everything
        self._holdings[parent] = self._holdings.get(parent, 0) | pieces
        if news := pieces & ~self._known:
            self._known |= news
            self._news.appendleft(news)
        self._rarity = None

    def super_seeds(self, parent: NodeId) -> None:
        """`parent` has all pieces, and offers them little by little."""
        self._super_seeds.setdefault(parent, 0)
        self.add(parent, 0)

    def withdraw(self, parent: NodeId, index: int) -> None:
        """`parent` does not have piece `index` after all."""
        self._holdings[parent] = self._holdings.get(parent, 0) & ~(1 << index)
        self._rarity = None

    def remove(self, parent: NodeId) -> None:
        """`parent` is gone."""
        self._holdings.pop(parent, None)
        self._super_seeds.pop(parent, None)
        self._rarity = None

    def is_super_seeding(self, parent: NodeId) -> bool:
        """Whether `parent` offers its pieces little by little."""
        return parent in self._super_seeds

    def can_give(self, parent: NodeId, index: int) -> bool:
        """Whether `parent` has piece `index` and may be asked for it. Parents in other zones give
        only some pieces."""
        has_piece = parent in self._super_seeds or self._holdings.get(parent, 0) >> index & 1
        return bool(has_piece and (parent not in self._far or self._shared >> index & 1))

    @property
    def untried(self) -> int:
        """The missing pieces (bitmap) that no parent was asked for."""
        return self.unrequested & ~self._asked

    def is_partial(self, parent: NodeId) -> bool:
        """Whether `parent` is not known to have all pieces."""
        return self._holdings.get(parent, 0) != self.everything

    def is_scarce(self, parent: NodeId) -> bool:
        """Whether `parent` is partial, and partial parents have few pieces that are still needed.
        Then one request at a time is best: a piece that waits in one line could come at once from a
        parent without a line."""
        if parent in self._super_seeds or not self.is_partial(parent):
            return False
        levels = self._levels()
        known = levels[0] & self.unrequested if levels else 0
        return known.bit_count() < PLENTY * len(self._holdings)

    def claim(self, parent: NodeId, exclude: int = 0) -> int | None:
        """The best piece to ask of `parent`, or None. The piece now counts as requested. `exclude`
        is a bitmap of pieces not to choose."""
        candidates = self.unrequested & self._holdings.get(parent, 0) & ~exclude
        if parent in self._super_seeds:
            candidates &= ~self._held_by_others(self._super_seeds)
        elif parent in self._far:
            candidates &= self._shared & ~self._held_by_others(self._far)
        return self._claim(parent, candidates)

    def claim_beyond(self, parent: NodeId, exclude: int = 0) -> int | None:
        """The same for a complete parent, also for pieces that it did not offer."""
        pieces = self._shared if parent in self._far else self.everything
        return self._claim(parent, self.unrequested & pieces & ~exclude)

    def first_awaited(self, parent: NodeId, exclude: int = 0) -> int | None:
        """The first piece that readers wait for and that `parent` can give. A parent in another
        zone also gives pieces outside its share, if no parent in this zone has them."""
        candidates = self.unrequested & self.awaited & ~exclude
        if parent not in self._super_seeds:
            candidates &= self._holdings.get(parent, 0)
        if candidates and parent in self._far:
            near = self._holdings.keys() - self._far
            is_complete_near = not near.isdisjoint(self._super_seeds)
            here = self.everything if is_complete_near else self._held_by_others(self._far)
            candidates &= self._shared | ~here
        return _lowest(candidates) if candidates else None

    def take(self, parent: NodeId, index: int) -> int:
        """Piece `index` now counts as requested of `parent`."""
        self.unrequested &= ~(1 << index)
        if parent in self._super_seeds:
            self._super_seeds[parent] |= 1 << index
        return index

    def news_for(self, parent: NodeId) -> int:
        """The pieces (bitmap) that a super-seeding parent need not offer, since the child has them
        or gets them from others. 0 while the parent's offers are still useful, or if there is
        nothing new to say."""
        offered, known = self._holdings[parent], self._super_seeds[parent]
        useful = offered & self.unrequested
        if useful.bit_count() > 1 or not offered & ~self.unrequested & ~known:
            return 0
        news = self.everything & ~self.unrequested & ~known
        self._super_seeds[parent] |= news
        self._holdings[parent] |= news
        return news

    def reclaim(self, index: int) -> bool:
        """Counts piece `index` as requested again. Returns False if it was requested already."""
        waits = bool(self.unrequested >> index & 1)
        self.unrequested &= ~(1 << index)
        return waits

    def release(self, index: int, *, is_asked: bool = False) -> None:
        """No parent is expected to give piece `index` any more. With `is_asked` it may still
        arrive, so other pieces are asked for first."""
        self.unrequested |= self.missing & 1 << index
        self._asked = self._asked & ~(1 << index) | is_asked << index

    def found(self, pieces: int) -> None:
        """`pieces` (bitmap) are present."""
        self.missing &= ~pieces
        self.unrequested &= ~pieces

    def _claim(self, parent: NodeId, candidates: int) -> int | None:
        candidates = candidates & ~self._asked or candidates
        if not candidates:
            return None
        return self.take(parent, self._choose(candidates))

    def _held_by_others(self, parents: Collection[NodeId]) -> int:
        """The pieces that parents outside this group have."""
        pieces = 0
        for parent, held in self._holdings.items():
            if parent not in parents:
                pieces |= held
        return pieces

    def _choose(self, candidates: int) -> int:
        levels = self._levels()
        if not levels:
            return _lowest(candidates)
        for common in levels:
            if rare := candidates & ~common:
                candidates = rare
                break
        candidates = next(filter(None, (candidates & news for news in self._news)), candidates)
        start = self._rng.randrange(self._total)
        above = candidates >> start
        return start + _lowest(above) if above else _lowest(candidates)

    def _levels(self) -> list[int]:
        """Item `n` is the bitmap of the pieces that more than `n` partial parents have."""
        if self._rarity is None:
            self._rarity = []
            for parent, pieces in self._holdings.items():
                if pieces != self.everything and parent not in self._super_seeds:
                    self._count(pieces)
        return self._rarity

    def _count(self, pieces: int) -> None:
        assert self._rarity is not None
        for level, common in enumerate(self._rarity):
            self._rarity[level] = common | pieces
            pieces &= common
        self._rarity.append(pieces)


def _lowest(bitmap: int) -> int:
    return (bitmap & -bitmap).bit_length() - 1
