"""Finds a smaller schedule that still fails: delta debugging over its faults, then over their
parameters and the number of nodes.

The search is pure: `Shrinker` proposes cases and is told whether each failed; `trial` plays them.
The faults are minimised by ddmin (Zeller and Hildebrandt, "Simplifying and Isolating
Failure-Inducing Input", 2002). A fault that is left out is None, so that the later ones keep
their place.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import pairwise

from sim.faults import AnyFault
from sim.runner.shrinking.candidates import referenced_nodes, renumber_nodes, simplify_fault

MIN_NODES = 3


@dataclass(frozen=True, slots=True)
class ShrinkCase:
    """What a scenario is played with."""

    nodes: int
    faults: tuple[AnyFault | None, ...]

    @property
    def fault_indexes(self) -> list[int]:
        """Where in `faults` there is one."""
        return [index for index, fault in enumerate(self.faults) if fault is not None]

    def keep_only(self, indexes: Iterable[int]) -> ShrinkCase:
        """Without the faults at other places."""
        kept = set(indexes)
        faults = [fault if index in kept else None for index, fault in enumerate(self.faults)]
        return replace(self, faults=tuple(faults)).truncate(len(faults))

    def truncate(self, count: int) -> ShrinkCase:
        """With the first `count` faults only, and without None behind the last."""
        last = max((index + 1 for index in self.fault_indexes if index < count), default=0)
        return replace(self, faults=self.faults[:last])

    def with_fault(self, index: int, fault: AnyFault) -> ShrinkCase:
        """With another fault at `place`."""
        return replace(self, faults=(*self.faults[:index], fault, *self.faults[index + 1 :]))

    def with_nodes(self, nodes: int) -> ShrinkCase | None:
        """On fewer nodes: those that the faults name and that are gone become others. None if
        the faults name more than `nodes`."""
        named = sorted(
            {number for fault in self.faults if fault for number in referenced_nodes(fault)}
        )
        if len(named) > nodes:
            return None
        free = [number for number in range(nodes) if number not in named]
        removed = [number for number in named if number >= nodes]
        moved = dict(zip(removed, free[-len(removed) :], strict=True)) if removed else {}
        faults = [None if fault is None else renumber_nodes(fault, moved) for fault in self.faults]
        return ShrinkCase(nodes, tuple(faults))


_Search = Generator[ShrinkCase, bool, None]


class Shrinker:
    """The search from a case that fails: `propose`, play it, `judge`, until nothing is proposed
    or the time is up. `best` is the smallest case that was seen to fail."""

    def __init__(self, failing: ShrinkCase) -> None:
        self.best = failing.truncate(len(failing.faults))
        self._tried = {self.best}
        self._search = self._run_passes()
        self._proposed = next(self._search, None)

    def propose(self) -> ShrinkCase | None:
        """The case to be played next; None at the end."""
        return self._proposed

    def report_result(self, fault_count: int | None) -> None:
        """What became of the proposed case: None if it did not fail, else for how many faults
        the scenario had asked until it did. Those beyond had no part in it."""
        assert self._proposed is not None, "nothing was proposed"
        self._tried.add(self._proposed)
        if fault_count is not None:
            self.best = self._proposed.truncate(fault_count)
            self._tried.add(self.best)
        try:
            self._proposed = self._search.send(fault_count is not None)
        except StopIteration:
            self._proposed = None

    def _run_passes(self) -> _Search:
        before = None
        while before != self.best:
            before = self.best
            yield from self._remove_faults()
            yield from self._simplify_faults()
            yield from self._remove_nodes()

    def _remove_faults(self) -> _Search:
        """ddmin; when it ends, no single fault that is left can be left out."""
        parts = 2
        yield from self._try_cases([self.best.keep_only([])])
        while len(indexes := self.best.fault_indexes) > 1:
            # Later faults first: they are nearer to what they break.
            chunks = list(reversed(_split(indexes, parts)))
            if (yield from self._try_cases(self.best.keep_only(chunk) for chunk in chunks)):
                parts = 2
            elif (yield from self._try_cases(self._complements(chunks))):
                parts = max(parts - 1, 2)
            elif parts < len(indexes):
                parts = min(2 * parts, len(indexes))
            else:
                return

    def _complements(self, chunks: list[list[int]]) -> Iterator[ShrinkCase]:
        indexes = self.best.fault_indexes
        return (
            self.best.keep_only([index for index in indexes if index not in chunk])
            for chunk in chunks
        )

    def _simplify_faults(self) -> _Search:
        for index in reversed(self.best.fault_indexes):
            found = True
            while found and index < len(self.best.faults):
                fault = self.best.faults[index]
                variants = [] if fault is None else list(simplify_fault(fault))
                found = yield from self._try_cases(
                    self.best.with_fault(index, variant) for variant in variants
                )

    def _remove_nodes(self) -> _Search:
        found = True
        while found:
            nodes = self.best.nodes
            fewer = sorted({MIN_NODES, nodes // 4, nodes // 2, nodes * 3 // 4, nodes - 1})
            sizes = [count for count in fewer if MIN_NODES <= count < nodes]
            cases = [self.best.with_nodes(count) for count in sizes]
            found = yield from self._try_cases([case for case in cases if case is not None])

    def _try_cases(self, cases: Iterable[ShrinkCase]) -> Generator[ShrinkCase, bool, bool]:
        """Whether one of the cases fails; it is `best` then. A case is played only once."""
        for case in list(cases):
            if case not in self._tried and (yield case):
                return True
        return False


def _split(indexes: list[int], parts: int) -> list[list[int]]:
    """Into `parts` runs of about the same length."""
    ends = [len(indexes) * part // parts for part in range(parts + 1)]
    return [indexes[start:end] for start, end in pairwise(ends)]
