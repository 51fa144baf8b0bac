"""Tests for `AnnouncedSet`."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.model.ids import TaskId
from gossipcache.protocol.messages.schedule import (
    AnnouncedTask,
)
from gossipcache.schedule.announced_set import AnnouncedSet
from tests.fakes.manifests import make_signed_manifest
from tests.schedule.fixtures import make_entry

blob_ids = st.integers(0, 1).map(lambda number: number.to_bytes(32, "big"))
entries = st.builds(
    AnnouncedTask,
    st.integers(0, 5).map(lambda number: number.to_bytes(32, "big")),
    st.integers(1, 2),
    blob_ids,
    st.integers(2, 3),
    st.just(3),
    st.booleans(),
    st.lists(blob_ids, max_size=1).map(tuple),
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


@pytest.mark.slow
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


@pytest.mark.parametrize(
    "fields",
    [
        {"version": 2},
        {"blob_id": bytes(32)},
        {"pieces": 7},
        {"is_current": False},
        {"other_blobs": (bytes(32),)},
    ],
)
def test_digest_covers_every_field(fields: dict[str, Any]) -> None:
    signed, announced = make_signed_manifest(), AnnouncedSet()
    announced.put(make_entry(signed))
    before = announced.digest
    announced.put(make_entry(signed, **fields))
    assert announced.digest != before
