"""Tests for dots and contexts."""

from gossipcache.model.ids import NodeId
from gossipcache.protocol.versions import (
    MAX_CONTEXT_ENTRIES,
    MAX_COUNTER_LEAD_MS,
    Dot,
    covers,
    join_contexts,
    prune_context,
)

ALICE, BOB = NodeId(b"a" * 16), NodeId(b"b" * 16)
NOW_S = 1000


def test_covers_only_earlier_writes_of_same_branch() -> None:
    context = [Dot(ALICE, 1, 10)]
    assert covers(context, Dot(ALICE, 1, 9))
    assert covers(context, Dot(ALICE, 1, 10))
    assert not covers(context, Dot(ALICE, 1, 11))
    assert not covers(context, Dot(ALICE, 2, 9))
    assert not covers(context, Dot(BOB, 1, 9))


def test_join_contexts_keeps_highest_counters_and_ends_with_last_raised() -> None:
    old = [Dot(ALICE, 1, 10), Dot(BOB, 1, 10)]
    new = [Dot(ALICE, 1, 20), Dot(BOB, 1, 5)]
    assert join_contexts(old, new) == (Dot(BOB, 1, 10), Dot(ALICE, 1, 20))


def test_prune_context_drops_future_and_lowest_entries_but_never_last() -> None:
    future = Dot(BOB, 0, NOW_S * 1000 + MAX_COUNTER_LEAD_MS)
    lowest, *recent = (Dot(ALICE, number, 10 + number) for number in range(MAX_CONTEXT_ENTRIES))
    last = Dot(BOB, 1, 1)
    assert prune_context((*recent, future, lowest, last), NOW_S) == (*recent, last)
