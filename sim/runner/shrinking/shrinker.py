"""Minimize a failing schedule: remove faults, simplify their parameters, then remove nodes.

`Shrinker` does no I/O. It proposes cases, and `search` runs them and reports the results. Faults
are removed with ddmin (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input",
2002). A removed fault is replaced by None so that later faults keep their positions.
"""

from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import pairwise

from sim.faults import AnyFault
from sim.runner.shrinking.candidates import referenced_nodes, renumber_nodes, simplify_fault

MIN_NODES = 3


@dataclass(frozen=True, slots=True)
class ShrinkCase:
    """A cluster size and fault plan to run a scenario with."""

    nodes: int
    faults: tuple[AnyFault | None, ...]

    @property
    def fault_indexes(self) -> list[int]:
        """Indexes of the faults that have not been removed."""
        return [index for index, fault in enumerate(self.faults) if fault is not None]

    def keep_only(self, indexes: Iterable[int]) -> ShrinkCase:
        """Return a copy with only the faults at `indexes`."""
        kept = set(indexes)
        faults = [fault if index in kept else None for index, fault in enumerate(self.faults)]
        return replace(self, faults=tuple(faults)).truncate(len(faults))

    def truncate(self, count: int) -> ShrinkCase:
        """Return a copy truncated to `count` entries, with trailing None entries removed."""
        last = max((index + 1 for index in self.fault_indexes if index < count), default=0)
        return replace(self, faults=self.faults[:last])

    def with_fault_replaced(self, index: int, fault: AnyFault) -> ShrinkCase:
        """Return a copy with the fault at `index` replaced."""
        return replace(self, faults=(*self.faults[:index], fault, *self.faults[index + 1 :]))

    def with_cluster_size(self, nodes: int) -> ShrinkCase | None:
        """Return a copy for a smaller cluster, retargeting faults on removed nodes.

        Returns None if the faults refer to more than `nodes` distinct nodes.
        """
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


_Search = Generator[ShrinkCase, bool]


class Shrinker:
    """A delta-debugging search that starts from a failing case.

    Alternate between `propose` and `report_result` until `propose` returns None. `best` is always
    the smallest case known to fail.
    """

    def __init__(self, failing: ShrinkCase) -> None:
        self.best = failing.truncate(len(failing.faults))
        self._tried = {self.best}
        self._search = self._run_passes()
        self._proposed = next(self._search, None)

    def next_case(self) -> ShrinkCase | None:
        """Return the next case to run, or None if the search is finished."""
        return self._proposed

    def report_result(self, fault_count: int | None) -> None:
        """Report the result of the proposed case.

        `fault_count` is the number of faults injected before the failure, or None if the case
        passed. Later faults cannot have contributed and are discarded.
        """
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
        """Run ddmin until the schedule is 1-minimal."""
        parts = 2
        yield from self._try_cases([self.best.keep_only([])])
        while len(indexes := self.best.fault_indexes) > 1:
            # Try later faults first, because they are closer to the violation.
            chunks = list(reversed(_split_into_chunks(indexes, parts)))
            if (yield from self._try_cases(self.best.keep_only(chunk) for chunk in chunks)):
                parts = 2
            elif (yield from self._try_cases(self._cases_without_each_chunk(chunks))):
                parts = max(parts - 1, 2)
            elif parts < len(indexes):
                parts = min(2 * parts, len(indexes))
            else:
                return

    def _cases_without_each_chunk(self, chunks: list[list[int]]) -> Iterator[ShrinkCase]:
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
                    self.best.with_fault_replaced(index, variant) for variant in variants
                )

    def _remove_nodes(self) -> _Search:
        found = True
        while found:
            nodes = self.best.nodes
            fewer = sorted({MIN_NODES, nodes // 4, nodes // 2, nodes * 3 // 4, nodes - 1})
            sizes = [count for count in fewer if MIN_NODES <= count < nodes]
            cases = [self.best.with_cluster_size(count) for count in sizes]
            found = yield from self._try_cases([case for case in cases if case is not None])

    def _try_cases(self, cases: Iterable[ShrinkCase]) -> Generator[ShrinkCase, bool, bool]:
        """Propose untried cases until one fails and becomes `best`. Return True if one failed."""
        for case in list(cases):
            if case not in self._tried and (yield case):
                return True
        return False


def _split_into_chunks(indexes: list[int], parts: int) -> list[list[int]]:
    """Split `indexes` into `parts` contiguous chunks of nearly equal length."""
    ends = [len(indexes) * part // parts for part in range(parts + 1)]
    return [indexes[start:end] for start, end in pairwise(ends)]
