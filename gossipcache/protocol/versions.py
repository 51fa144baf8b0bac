"""Dotted version vectors (Preguiça et al., 2010), which say what a write has replaced.

Every write of a name has a unique *dot*. Its *context* has the highest counter of each branch whose
writes it replaces. Two writes are concurrent if neither one's context covers the other's dot.

One counter for each publisher would not do, because a restored disk or a wrong clock would repeat
it. A write without a quorum therefore has a random branch.
"""

from collections.abc import Callable, Iterable
from typing import Annotated

from msgspec import Meta

from gossipcache.protocol.codec import CompactRecord, Count, NodeIdBytes

MAX_CONTEXT_ENTRIES = 32
"""A full context takes about 1.2 kB."""
MAX_COUNTER_LEAD_MS = 24 * 3600 * 1000
"""A counter that is further ahead of the clock is the first to be pruned."""


class Dot(CompactRecord, frozen=True):
    """The identity of one write of a name."""

    publisher: NodeIdBytes
    branch: Count
    """A series of writes by the publisher, of which each one replaces those before it."""
    counter: Count
    """The position in the branch, which is a Unix time in milliseconds."""


Context = Annotated[tuple[Dot, ...], Meta(max_length=MAX_CONTEXT_ENTRIES)]
"""The latest replaced write of each branch. The entry that was raised last comes last."""


def draw_branch(entropy: Callable[[int], bytes]) -> int:
    """Return a random branch, so that no restored disk or wrong clock can repeat a dot."""
    return int.from_bytes(entropy(8)) >> 1


def covers(context: Iterable[Dot], dot: Dot) -> bool:
    """Return whether `context` has `dot`, or a later write of its branch."""
    for entry in context:
        is_same_branch = (entry.publisher, entry.branch) == (dot.publisher, dot.branch)
        if is_same_branch and entry.counter >= dot.counter:
            return True
    return False


def join_contexts(*contexts: Iterable[Dot]) -> tuple[Dot, ...]:
    """Return the union of `contexts`. It has to be pruned before it is encoded."""
    entries: dict[tuple[bytes, int], Dot] = {}
    for context in contexts:
        for dot in context:
            branch = dot.publisher, dot.branch
            if branch not in entries or entries[branch].counter < dot.counter:
                entries.pop(branch, None)
                entries[branch] = dot
    return tuple(entries.values())


def prune_context(context: tuple[Dot, ...], now_s: float) -> Context:
    """Keep `MAX_CONTEXT_ENTRIES` entries: the one that was raised last, and the most recent.

    A write whose entry is gone looks concurrent. It may therefore return, but it is never lost.
    """
    if len(context) <= MAX_CONTEXT_ENTRIES:
        return context
    *older, last = context
    # A wrong clock or a forger must not be able to occupy the entries for good.
    max_counter = now_s * 1000 + MAX_COUNTER_LEAD_MS
    older.sort(key=lambda dot: dot.counter if dot.counter < max_counter else 0)
    return (*older[1 - MAX_CONTEXT_ENTRIES :], last)
