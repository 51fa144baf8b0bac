"""Place the files of a directory in its blob, so that an edit changes few leaves.

Files follow the listing, in listing order. In a directory of at least `MIN_SEGMENT_LEAVES` leaves,
zeros pad the listing, each large file and each *run* of small files to a leaf boundary. A file that
grows then shifts only the rest of its run, and all other leaves keep their digests.

Where a run ends depends on paths and sizes alone, as in content-defined chunking. Equal directories
therefore get equal blobs, whatever their history. All sizes scale with the leaf size.

A smaller directory has smaller leaves, and no padding. The leaf size alone tells the two apart. It
is part of the blob's id, so a manifest cannot give a verified blob another layout.
"""

import heapq
import math
from array import array
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Protocol

from blake3 import blake3

from gossipcache.errors import ProtocolError
from gossipcache.protocol.blob import (
    LEAF_BYTES,
    MAX_SEGMENTS,
    MIN_SEGMENT_LEAVES,
    MIN_TREE_LEAF_BYTES,
)

MAX_LISTING_BYTES = 256 * 2**20
"""The size limit of a directory listing, which allows two million paths of 80 bytes."""
MIN_RUN_LEAVES = 8
"""On average a run is twice as long, so that half a leaf of padding costs about 3 %."""

SegmentExtents = tuple[tuple[int, int, bool], ...]
"""The offset and the size in bytes of each segment of a blob, and whether it is one file."""


class SizedFile(Protocol):
    """The attributes of a file that determine its position."""

    @property
    def path(self) -> bytes: ...

    @property
    def size(self) -> int: ...


@dataclass(slots=True)
class _Span:
    """A large file or a run. It starts on a leaf boundary, and padding follows `end`."""

    start: int
    end: int
    is_file: bool
    rank: int | None = None
    """The rank of a run's last file, unless a large file or the end of the blob cut it short."""


class Layout:
    """The positions of a directory's files. A `leaf_size` of 0 stands for a stream without gaps.

    It iterates over `files` twice. Raises `ProtocolError` if an offset exceeds 64 bits.
    """

    def __init__(self, files: Iterable[SizedFile], listing_size: int, leaf_size: int) -> None:
        self.offsets = array("Q")
        """The offset of each of `files`."""
        self.size = listing_size
        """The total size of the listing, the files and their padding."""
        self._leaf_size = leaf_size
        self._spans: list[_Span] = []
        totals = accumulate(file.size for file in files)
        min_padded_bytes = _find_min_padded_size(leaf_size)
        try:
            if any(total >= min_padded_bytes for total in totals):
                self._place_in_spans(files)
            else:
                self.offsets.extend(accumulate((file.size for file in files), initial=self.size))
                self.size = self.offsets.pop()
        except OverflowError as error:
            raise ProtocolError("invalid listing: its files are too large") from error

    def _place_in_spans(self, files: Iterable[SizedFile]) -> None:
        leaf_size, end, append = self._leaf_size, self.size, self.offsets.append
        min_run_bytes = MIN_RUN_LEAVES * leaf_size
        min_large_bytes = _find_min_padded_size(leaf_size)
        rank_limit, hasher, run = _find_rank_limit(min_run_bytes), blake3(), None
        for file in files:
            size = file.size
            if not size:
                append(end)
                continue
            is_large = size >= min_large_bytes
            if run is None or is_large:
                end += -end % leaf_size
                run = _Span(end, end, is_large)
                self._spans.append(run)
            append(end)
            run.end = end = end + size
            if is_large:
                run = None
            elif end - run.start >= min_run_bytes:  # `is_run_boundary`, at half the cost.
                rank = _compute_rank(file, hasher)
                if rank < rank_limit:
                    run.rank, run = rank, None
        self.size = end + -end % leaf_size

    def choose_segments(self) -> SegmentExtents:
        """Return the value of `Manifest.segments`: large files first, and then groups of runs."""
        files = [span for span in self._spans if span.is_file]
        groups = self._group_runs(MAX_SEGMENTS - len(files))
        chosen = heapq.nlargest(
            MAX_SEGMENTS, files + groups, key=lambda span: (span.is_file, span.end - span.start)
        )
        return tuple(sorted((span.start, span.end - span.start, span.is_file) for span in chosen))

    def _group_runs(self, count: int) -> list[_Span]:
        """Merge adjacent runs until `count` groups remain, or only large files separate them.

        We keep the boundaries with the lowest ranks, because an edit elsewhere rarely changes which
        those are. Most groups then stay the same, and a store shares them between versions.
        """
        runs = [span for span in self._spans if not span.is_file]
        boundaries = [
            (span.rank, following.start)
            for span, following in pairwise(self._spans)
            if span.rank is not None and not following.is_file
        ]
        merged_starts = {start for _, start in heapq.nlargest(len(runs) - count, boundaries)}
        groups: list[_Span] = []
        for run in runs:
            start = groups.pop().start if run.start in merged_starts else run.start
            groups.append(_Span(start, run.end, is_file=False))
        return groups


def is_padded(size: int, leaf_size: int) -> bool:
    """Return whether a directory's files of `size` bytes, or one such file, get padding."""
    return size >= _find_min_padded_size(leaf_size)


def _find_min_padded_size(leaf_size: int) -> float:
    # Even smaller leaves are the full ones of a simulation, which scales everything down.
    is_divided = MIN_TREE_LEAF_BYTES <= leaf_size < LEAF_BYTES
    return math.inf if is_divided or not leaf_size else MIN_SEGMENT_LEAVES * leaf_size


def is_run_boundary(file: SizedFile, run_bytes: int, min_run_bytes: int) -> bool:
    """Return whether a run ends after `file`, which is not empty and brings it to `run_bytes`."""
    if run_bytes < min_run_bytes:
        return False
    return _compute_rank(file, blake3()) < _find_rank_limit(min_run_bytes)


def _find_rank_limit(min_run_bytes: int) -> int:
    return 2**64 // min_run_bytes


def _compute_rank(file: SizedFile, hasher: blake3) -> int:
    """Return a pseudorandom number. A file's chance of a low one is proportional to its size."""
    hasher.reset()  # Creating a hasher takes as long as hashing a path.
    return int.from_bytes(hasher.update(file.path).digest(8), "big") // file.size
