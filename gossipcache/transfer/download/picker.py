"""Piece selection: rarest first, with ties broken in favor of the newest piece.

See BEP 3 and Legout et al. (IMC 2006) for rarest first, and Bonald et al. (SIGMETRICS 2008) for the
tie-breaker.

Sets of pieces are integer bitmaps, with bit `i` for piece `i`. A pick takes microseconds for a
thousand pieces, and under a millisecond for millions.
"""

import random
from collections import deque
from collections.abc import Collection

from gossipcache.model.ids import NodeId
from gossipcache.protocol.bitmap import (
    find_first_piece,
    full_bitmap,
    has_piece,
    keep_pieces_from,
    piece_to_bitmap,
    stripes_to_bitmap,
)
from gossipcache.protocol.swarm import CrossZonePlan

MAX_RECENT_HAVE_BATCHES = 32
"""How many batches of newly advertised pieces are remembered for the tie-breaker."""
SCARCITY_THRESHOLD_PER_PARENT = 3
"""With fewer useful pieces per parent than this, a parent may soon have nothing to send."""


class PiecePicker:
    """A rarest-first piece picker that tracks what we need and what each parent has.

    Only partial parents count towards rarity, since a seed has every piece. We see just a few
    parents, so a piece that is rare among them may be common in the swarm. The newest piece is the
    least likely to be common, so it wins ties. Within one batch the choice is random, which gives
    the children of a parent different pieces to trade.

    If all parents are seeds, pieces are picked sequentially, which helps disk read-ahead and
    hashing of the whole content.
    """

    def __init__(self, piece_count: int, rng: random.Random) -> None:
        self._piece_count = piece_count
        self._rng = rng
        self.all_pieces = full_bitmap(piece_count)
        self.missing = self.all_pieces
        self.unrequested = self.missing
        """Missing pieces that no parent is expected to deliver."""
        self.wanted = self.all_pieces
        """The pieces that `pick` chooses from."""
        self.readahead = 0
        """Pieces that readers need next, which are picked first and in order."""
        self.priority = 0
        """Pieces that cannot wait for the swarm. Some may have arrived already."""
        self._hedgeable = 0
        """Pieces in `unrequested` that still have a slow request in flight."""
        self._parent_pieces: dict[NodeId, int] = {}
        self._super_seeds: dict[NodeId, int] = {}
        """Maps each super-seeding parent to the pieces that it knows we do not need."""
        self._rarity: list[int] | None = None
        self._seen = 0
        """Every piece that any parent has advertised."""
        self._recent_batches: deque[int] = deque(maxlen=MAX_RECENT_HAVE_BATCHES)
        """Pieces grouped by the message that first advertised them, newest first."""
        self._cross_zone_parents: set[NodeId] = set()
        """Parents in other zones, including former ones, which may still be connected."""
        self._stripe_pieces = 0

    def set_cross_zone_plan(self, plan: CrossZonePlan) -> None:
        """Record which parents are in other zones, and which pieces we fetch from them."""
        self._cross_zone_parents.update(plan.parents)
        self._stripe_pieces = stripes_to_bitmap(plan.stripes, self._piece_count)

    def add_parent_pieces(self, parent: NodeId, pieces: int) -> None:
        pieces &= self.all_pieces
        self._parent_pieces[parent] = self._parent_pieces.get(parent, 0) | pieces
        new_pieces = pieces & ~self._seen
        if new_pieces:
            self._seen |= new_pieces
            self._recent_batches.appendleft(new_pieces)
        self._rarity = None

    def mark_super_seeding(self, parent: NodeId) -> None:
        self._super_seeds.setdefault(parent, 0)
        self.add_parent_pieces(parent, 0)

    def remove_parent_piece(self, parent: NodeId, index: int) -> None:
        """Record that `parent` does not have piece `index`, because it rejected our request."""
        self._parent_pieces[parent] = self._parent_pieces.get(parent, 0) & ~piece_to_bitmap(index)
        self._rarity = None

    def remove_parent(self, parent: NodeId) -> None:
        self._parent_pieces.pop(parent, None)
        self._super_seeds.pop(parent, None)
        self._rarity = None

    def is_super_seeding(self, parent: NodeId) -> bool:
        return parent in self._super_seeds

    def can_serve(self, parent: NodeId, index: int) -> bool:
        """Return whether `parent` has piece `index` and the cross-zone plan permits fetching it."""
        if parent in self._cross_zone_parents and not has_piece(self._stripe_pieces, index):
            return False
        return parent in self._super_seeds or has_piece(self._parent_pieces.get(parent, 0), index)

    @property
    def pickable_pieces(self) -> int:
        """The bitmap of the wanted pieces that no parent is expected to deliver."""
        return self.unrequested & self.wanted

    @property
    def untried_pieces(self) -> int:
        """The bitmap of the missing, wanted pieces that have no request in flight."""
        return self.pickable_pieces & ~self._hedgeable

    def is_partial_parent(self, parent: NodeId) -> bool:
        """Return whether `parent` has advertised only some of the pieces."""
        return self._parent_pieces.get(parent, 0) != self.all_pieces

    def has_few_useful_pieces(self, parent: NodeId) -> bool:
        """Return whether `parent` is a partial parent and useful pieces are in short supply.

        If so, we do not pipeline requests, because an idle parent might deliver a queued piece
        sooner.
        """
        if parent in self._super_seeds or not self.is_partial_parent(parent):
            return False
        levels = self._get_rarity_levels()
        known = levels[0] & self.pickable_pieces if levels else 0
        return known.bit_count() < SCARCITY_THRESHOLD_PER_PARENT * len(self._parent_pieces)

    def pick(self, parent: NodeId, exclude: int = 0) -> int | None:
        """Pick a piece to request from `parent` and mark it as requested.

        Returns None if the parent has nothing useful outside the bitmap `exclude`.
        """
        candidates = self.unrequested & self._parent_pieces.get(parent, 0) & ~exclude
        if parent in self._super_seeds:
            candidates &= ~self._get_pieces_of_other_parents(self._super_seeds)
        elif parent in self._cross_zone_parents:
            candidates &= self._stripe_pieces & ~self._get_pieces_of_other_parents(
                self._cross_zone_parents
            )
        return self._pick_from(parent, candidates)

    def pick_following(self, parent: NodeId, index: int, limit: int, exclude: int = 0) -> int:
        """Pick up to `limit` pieces that directly follow `index`, and return their number.

        This applies only if all parents are seeds, because a swarm needs short requests in order
        to pass pieces on quickly.
        """
        if self._get_rarity_levels() or parent in self._cross_zone_parents:
            return 0
        candidates = self.untried_pieces & self._parent_pieces.get(parent, 0) & ~exclude
        count = 0
        while count < limit and has_piece(candidates, index + count + 1):
            count += 1
            self.mark_requested(parent, index + count)
        return count

    def pick_unsuggested(self, parent: NodeId, exclude: int = 0) -> int | None:
        """Pick a piece to request from a seed, whether or not the seed has suggested it."""
        pieces = self._stripe_pieces if parent in self._cross_zone_parents else self.all_pieces
        return self._pick_from(parent, self.unrequested & pieces & ~exclude)

    def find_priority_piece(self, parent: NodeId, exclude: int = 0) -> int | None:
        """Return the lowest unrequested priority piece that `parent` can serve, or None.

        A parent in another zone may serve a piece outside our stripe if no local parent has it.
        """
        candidates = self.unrequested & self.priority & ~exclude
        if parent not in self._super_seeds:
            candidates &= self._parent_pieces.get(parent, 0)
        if candidates and parent in self._cross_zone_parents:
            local_parents = self._parent_pieces.keys() - self._cross_zone_parents
            has_local_seed = not local_parents.isdisjoint(self._super_seeds)
            in_zone = (
                self.all_pieces
                if has_local_seed
                else self._get_pieces_of_other_parents(self._cross_zone_parents)
            )
            candidates &= self._stripe_pieces | ~in_zone
        return find_first_piece(candidates) if candidates else None

    def mark_requested(self, parent: NodeId, index: int) -> int:
        """Record that piece `index` was requested from `parent`, and return `index`."""
        self.unrequested &= ~piece_to_bitmap(index)
        if parent in self._super_seeds:
            self._super_seeds[parent] |= piece_to_bitmap(index)
        return index

    def pop_unreported_pieces(self, parent: NodeId) -> int:
        """Return the pieces to report to a super-seeding parent, and mark them as reported.

        These are the pieces that we have or are getting elsewhere. The result is 0 if the parent's
        suggestions are still useful or there is nothing new to report.
        """
        suggested, known = self._parent_pieces[parent], self._super_seeds[parent]
        useful = suggested & self.pickable_pieces
        if useful.bit_count() > 1 or not suggested & ~self.unrequested & ~known:
            return 0
        new_pieces = self.all_pieces & ~self.unrequested & ~known
        self._super_seeds[parent] |= new_pieces
        self._parent_pieces[parent] |= new_pieces
        return new_pieces

    def reclaim_pieces(self, pieces: int) -> bool:
        """Undo `release_piece` if all of `pieces` are still unrequested, and return whether so."""
        if pieces & ~self.unrequested:
            return False
        self.unrequested &= ~pieces
        return True

    def release_piece(self, index: int, *, is_in_flight: bool = False) -> None:
        """Make piece `index` available for picking again.

        With `is_in_flight`, it may still arrive, so other pieces are picked first.
        """
        piece = piece_to_bitmap(index)
        self.unrequested |= self.missing & piece
        if is_in_flight:
            self._hedgeable |= piece
        else:
            self._hedgeable &= ~piece

    def mark_present(self, pieces: int) -> None:
        self.missing &= ~pieces
        self.unrequested &= ~pieces

    def _pick_from(self, parent: NodeId, candidates: int) -> int | None:
        candidates &= self.wanted
        candidates = candidates & ~self._hedgeable or candidates
        if not candidates:
            return None
        return self.mark_requested(parent, self._choose_readahead_or_rarest(candidates))

    def _get_pieces_of_other_parents(self, parents: Collection[NodeId]) -> int:
        """Return the pieces held by any parent that is not in `parents`."""
        pieces = 0
        for parent, held in self._parent_pieces.items():
            if parent not in parents:
                pieces |= held
        return pieces

    def _choose_readahead_or_rarest(self, candidates: int) -> int:
        if candidates & self.readahead:
            return find_first_piece(candidates & self.readahead)
        levels = self._get_rarity_levels()
        if not levels:
            return find_first_piece(candidates)
        for common in levels:
            rare = candidates & ~common
            if rare:
                candidates = rare
                break
        candidates = next(
            filter(None, (candidates & new_pieces for new_pieces in self._recent_batches)),
            candidates,
        )
        start = self._rng.randrange(self._piece_count)
        return find_first_piece(keep_pieces_from(candidates, start) or candidates)

    def _get_rarity_levels(self) -> list[int]:
        """Return a list of bitmaps that rank the pieces by availability.

        Item `n` contains the pieces held by more than `n` partial parents.
        """
        if self._rarity is None:
            self._rarity = []
            for parent, pieces in self._parent_pieces.items():
                if pieces != self.all_pieces and parent not in self._super_seeds:
                    self._add_to_rarity_levels(pieces)
        return self._rarity

    def _add_to_rarity_levels(self, pieces: int) -> None:
        assert self._rarity is not None
        for level, common in enumerate(self._rarity):
            self._rarity[level] = common | pieces
            pieces &= common
        self._rarity.append(pieces)
