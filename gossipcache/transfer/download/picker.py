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

MAX_RECENT_BATCHES = 32
"""The order of news is kept for this many reports of new pieces."""
SCARCE_PIECES_PER_PARENT = 3
"""With this many useful pieces for each parent, no parent runs out of them soon."""


class PiecePicker:
    """The pieces that are present, requested and missing, and the pieces of each parent.

    Rarity counts partial parents only, since a complete parent adds one to every piece. A child
    sees few parents, so a piece that is rare among them may be common in the swarm. That is least
    likely for the newest piece, so the newest comes first. Among pieces of one report the choice is
    random: then the children of one parent get different pieces to exchange. If all parents are
    complete, pieces are taken in order, which suits the read-ahead of disks and digests of the
    whole content.
    """

    def __init__(self, piece_count: int, rng: random.Random) -> None:
        """`total`: number of pieces, all of which are missing at first."""
        self._piece_count = piece_count
        self._rng = rng
        self.all_pieces = (1 << piece_count) - 1
        self.missing = self.all_pieces
        self.unrequested = self.missing
        """Missing pieces that no parent is expected to give."""
        self.priority = 0
        """Pieces that readers wait for. They may be present by now."""
        self._hedgeable = 0
        """The part of `unrequested` that a parent was asked for all the same."""
        self._parent_pieces: dict[NodeId, int] = {}
        self._super_seeds: dict[NodeId, int] = {}
        """Parents that have all pieces and offer them little by little. With each: the pieces that
        the parent knows this child has or gets (bitmap)."""
        self._rarity: list[int] | None = None
        self._seen = 0
        """All pieces that any parent ever had."""
        self._recent_batches: deque[int] = deque(maxlen=MAX_RECENT_BATCHES)
        """New pieces by report, the latest report first."""
        self._cross_zone_parents: set[NodeId] = set()
        """Parents in other zones, including former ones that may still be connected."""
        self._stripe_pieces = 0

    def set_cross_zone_plan(self, plan: CrossZonePlan) -> None:
        """Notes the parents in other zones, and the pieces to fetch from them."""
        self._cross_zone_parents.update(plan.parents)
        self._stripe_pieces = stripes_to_bitmap(plan.stripes, self._piece_count)

    def add_parent_pieces(self, parent: NodeId, pieces: int) -> None:
        """`parent` also has these `pieces` (bitmap)."""
        pieces &= self.all_pieces
        self._parent_pieces[parent] = self._parent_pieces.get(parent, 0) | pieces
        if new_pieces := pieces & ~self._seen:
            self._seen |= new_pieces
            self._recent_batches.appendleft(new_pieces)
        self._rarity = None

    def mark_super_seeding(self, parent: NodeId) -> None:
        """`parent` has all pieces, and offers them little by little."""
        self._super_seeds.setdefault(parent, 0)
        self.add_parent_pieces(parent, 0)

    def remove_parent_piece(self, parent: NodeId, index: int) -> None:
        """`parent` does not have piece `index` after all."""
        self._parent_pieces[parent] = self._parent_pieces.get(parent, 0) & ~(1 << index)
        self._rarity = None

    def remove_parent(self, parent: NodeId) -> None:
        """`parent` is gone."""
        self._parent_pieces.pop(parent, None)
        self._super_seeds.pop(parent, None)
        self._rarity = None

    def is_super_seeding(self, parent: NodeId) -> bool:
        """Whether `parent` offers its pieces little by little."""
        return parent in self._super_seeds

    def can_serve(self, parent: NodeId, index: int) -> bool:
        """Whether `parent` has piece `index` and may be asked for it. Parents in other zones give
        only some pieces."""
        has_piece = parent in self._super_seeds or self._parent_pieces.get(parent, 0) >> index & 1
        return bool(
            has_piece
            and (parent not in self._cross_zone_parents or self._stripe_pieces >> index & 1)
        )

    @property
    def untried(self) -> int:
        """The missing pieces (bitmap) that no parent was asked for."""
        return self.unrequested & ~self._hedgeable

    def is_partial(self, parent: NodeId) -> bool:
        """Whether `parent` is not known to have all pieces."""
        return self._parent_pieces.get(parent, 0) != self.all_pieces

    def is_scarce(self, parent: NodeId) -> bool:
        """Whether `parent` is partial, and partial parents have few pieces that are still needed.
        Then one request at a time is best: a piece that waits in one line could come at once from a
        parent without a line."""
        if parent in self._super_seeds or not self.is_partial(parent):
            return False
        levels = self._rarity_levels()
        known = levels[0] & self.unrequested if levels else 0
        return known.bit_count() < SCARCE_PIECES_PER_PARENT * len(self._parent_pieces)

    def pick(self, parent: NodeId, exclude: int = 0) -> int | None:
        """The best piece to ask of `parent`, or None. The piece now counts as requested. `exclude`
        is a bitmap of pieces not to choose."""
        candidates = self.unrequested & self._parent_pieces.get(parent, 0) & ~exclude
        if parent in self._super_seeds:
            candidates &= ~self._held_by_others(self._super_seeds)
        elif parent in self._cross_zone_parents:
            candidates &= self._stripe_pieces & ~self._held_by_others(self._cross_zone_parents)
        return self._pick_from(parent, candidates)

    def pick_unoffered(self, parent: NodeId, exclude: int = 0) -> int | None:
        """The same for a complete parent, also for pieces that it did not offer."""
        pieces = self._stripe_pieces if parent in self._cross_zone_parents else self.all_pieces
        return self._pick_from(parent, self.unrequested & pieces & ~exclude)

    def find_priority_piece(self, parent: NodeId, exclude: int = 0) -> int | None:
        """The first piece that readers wait for and that `parent` can give. A parent in another
        zone also gives pieces outside its share, if no parent in this zone has them."""
        candidates = self.unrequested & self.priority & ~exclude
        if parent not in self._super_seeds:
            candidates &= self._parent_pieces.get(parent, 0)
        if candidates and parent in self._cross_zone_parents:
            local_parents = self._parent_pieces.keys() - self._cross_zone_parents
            has_local_seed = not local_parents.isdisjoint(self._super_seeds)
            in_zone = (
                self.all_pieces
                if has_local_seed
                else self._held_by_others(self._cross_zone_parents)
            )
            candidates &= self._stripe_pieces | ~in_zone
        return _lowest_set_bit(candidates) if candidates else None

    def mark_requested(self, parent: NodeId, index: int) -> int:
        """Piece `index` now counts as requested of `parent`."""
        self.unrequested &= ~(1 << index)
        if parent in self._super_seeds:
            self._super_seeds[parent] |= 1 << index
        return index

    def take_have_update(self, parent: NodeId) -> int:
        """The pieces (bitmap) that a super-seeding parent need not offer, since the child has them
        or gets them from others. 0 while the parent's offers are still useful, or if there is
        nothing new to say."""
        offered, known = self._parent_pieces[parent], self._super_seeds[parent]
        useful = offered & self.unrequested
        if useful.bit_count() > 1 or not offered & ~self.unrequested & ~known:
            return 0
        new_pieces = self.all_pieces & ~self.unrequested & ~known
        self._super_seeds[parent] |= new_pieces
        self._parent_pieces[parent] |= new_pieces
        return new_pieces

    def reclaim(self, index: int) -> bool:
        """Counts piece `index` as requested again. Returns False if it was requested already."""
        was_unrequested = bool(self.unrequested >> index & 1)
        self.unrequested &= ~(1 << index)
        return was_unrequested

    def release(self, index: int, *, is_in_flight: bool = False) -> None:
        """No parent is expected to give piece `index` any more. With `is_asked` it may still
        arrive, so other pieces are asked for first."""
        self.unrequested |= self.missing & 1 << index
        self._hedgeable = self._hedgeable & ~(1 << index) | is_in_flight << index

    def mark_present(self, pieces: int) -> None:
        """`pieces` (bitmap) are present."""
        self.missing &= ~pieces
        self.unrequested &= ~pieces

    def _pick_from(self, parent: NodeId, candidates: int) -> int | None:
        candidates = candidates & ~self._hedgeable or candidates
        if not candidates:
            return None
        return self.mark_requested(parent, self._choose_rarest(candidates))

    def _held_by_others(self, parents: Collection[NodeId]) -> int:
        """The pieces that parents outside this group have."""
        pieces = 0
        for parent, held in self._parent_pieces.items():
            if parent not in parents:
                pieces |= held
        return pieces

    def _choose_rarest(self, candidates: int) -> int:
        levels = self._rarity_levels()
        if not levels:
            return _lowest_set_bit(candidates)
        for common in levels:
            if rare := candidates & ~common:
                candidates = rare
                break
        candidates = next(
            filter(None, (candidates & new_pieces for new_pieces in self._recent_batches)),
            candidates,
        )
        start = self._rng.randrange(self._piece_count)
        above = candidates >> start
        return start + _lowest_set_bit(above) if above else _lowest_set_bit(candidates)

    def _rarity_levels(self) -> list[int]:
        """Item `n` is the bitmap of the pieces that more than `n` partial parents have."""
        if self._rarity is None:
            self._rarity = []
            for parent, pieces in self._parent_pieces.items():
                if pieces != self.all_pieces and parent not in self._super_seeds:
                    self._add_to_rarity(pieces)
        return self._rarity

    def _add_to_rarity(self, pieces: int) -> None:
        assert self._rarity is not None
        for level, common in enumerate(self._rarity):
            self._rarity[level] = common | pieces
            pieces &= common
        self._rarity.append(pieces)


def _lowest_set_bit(bitmap: int) -> int:
    return (bitmap & -bitmap).bit_length() - 1
