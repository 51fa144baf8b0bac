"""Tests for `AnnouncedSet` and the size of announcement batches."""

from __future__ import annotations

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.model.ids import TaskId
from gossipcache.protocol.codec import MAX_MESSAGE_BYTES, encode
from gossipcache.protocol.messages.schedule import (
    MAX_ANNOUNCE_BATCH_ENTRIES,
    AnnounceBatch,
    AnnouncedTask,
)
from gossipcache.schedule.announced_set import AnnouncedSet
from gossipcache.schedule.signing import sign_announcement
from tests.fakes.identities import identity, node_id


def test_largest_batch_fits_in_one_message() -> None:
    held = tuple(
        AnnouncedTask(TaskId(number.to_bytes(32, "big")), bytes(32), 2**22, 2**22)
        for number in range(MAX_ANNOUNCE_BATCH_ENTRIES)
    )
    request = sign_announcement(
        AnnounceBatch(held=held), identity(1), cluster_id=bytes(8), replica=node_id(2)
    )
    assert len(encode(request)) <= MAX_MESSAGE_BYTES


entries = st.builds(
    AnnouncedTask,
    st.integers(0, 5).map(lambda number: number.to_bytes(32, "big")),
    st.integers(0, 2).map(lambda number: number.to_bytes(32, "big")),
    st.integers(0, 3),
    st.just(3),
)


@given(st.lists(entries), st.randoms(use_true_random=False))
@settings(max_examples=50)
def test_digest_is_independent_of_update_history(history: list[AnnouncedTask], rng: Any) -> None:
    incremental = AnnouncedSet()
    for held in history:
        incremental.put(held)
    final = [entry for task_id in incremental if (entry := incremental.get(task_id)) is not None]
    rng.shuffle(final)
    direct = AnnouncedSet()
    for held in final:
        direct.put(held)
    assert incremental.digest == direct.digest
    for held in final:
        incremental.remove(TaskId(held.task_id))
    assert incremental.digest == bytes(16)


@given(st.sets(entries, max_size=4), st.sets(entries, max_size=4))
@settings(max_examples=50)
def test_digests_are_equal_only_for_equal_sets(
    first_entries: set[AnnouncedTask], second_entries: set[AnnouncedTask]
) -> None:
    first, second = AnnouncedSet(), AnnouncedSet()
    for held in first_entries:
        first.put(held)
    for held in second_entries:
        second.put(held)
    same = {first.get(task_id) for task_id in first} == {second.get(task_id) for task_id in second}
    assert (first.digest == second.digest) == same
