"""Tests for `AnnouncedSet` and the size of announcement batches."""

from __future__ import annotations

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.model.ids import TaskId
from gossipcache.protocol.codec import MAX_MESSAGE_BYTES, encode
from gossipcache.protocol.messages.schedule import MAX_BATCH_ENTRIES, AnnounceBatch, AnnouncedTask
from gossipcache.schedule.announced_set import AnnouncedSet
from gossipcache.schedule.signing import sign_announcement
from tests.fakes.identities import identity, node_id


def test_the_largest_batch_fits_in_one_message() -> None:
    held = tuple(
        AnnouncedTask(TaskId(number.to_bytes(32, "big")), bytes(32), 2**22, 2**22)
        for number in range(MAX_BATCH_ENTRIES)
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
def test_the_set_hash_depends_on_the_set_alone(history: list[AnnouncedTask], rng: Any) -> None:
    grown = AnnouncedSet()
    for held in history:
        grown.put(held)
    final = [entry for task_id in grown if (entry := grown.get(task_id)) is not None]
    rng.shuffle(final)
    direct = AnnouncedSet()
    for held in final:
        direct.put(held)
    assert grown.digest == direct.digest
    for held in final:
        grown.remove(TaskId(held.task_id))
    assert grown.digest == bytes(16)


@given(st.sets(entries, max_size=4), st.sets(entries, max_size=4))
@settings(max_examples=50)
def test_different_sets_have_different_hashes(
    one: set[AnnouncedTask], other: set[AnnouncedTask]
) -> None:
    first, second = AnnouncedSet(), AnnouncedSet()
    for held in one:
        first.put(held)
    for held in other:
        second.put(held)
    same = {first.get(task_id) for task_id in first} == {second.get(task_id) for task_id in second}
    assert (first.digest == second.digest) == same
