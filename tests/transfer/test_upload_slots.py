"""Tests for fair allocation of upload slots among children."""

import math
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossipcache.model.ids import NodeId
from gossipcache.transfer.upload_slots import (
    MAX_UPLOADS_PER_CHILD,
    SLOW_UPLOAD_FACTOR,
    TARGET_CONCURRENT_UPLOADS,
    UploadSlots,
)

A, B, C, D, E = (NodeId(name * 16) for name in (b"a", b"b", b"c", b"d", b"e"))


def test_waiting_upload_starts_when_slot_is_released() -> None:
    slots = UploadSlots[str](2)
    for upload, child in (("a1", A), ("b1", B), ("c1", C)):
        slots.request(child, upload)
    assert slots.grant(0.0) == ["a1", "b1"]
    assert (slots.running_count, slots.waiting_count) == (2, 1)
    slots.release(A, "a1")
    assert slots.grant(0.0) == ["c1"]


def test_slots_rotate_among_children_regardless_of_channel_count() -> None:
    slots, served = UploadSlots[str](1), ""
    for number in range(6):
        slots.request(A, f"a{number}")
    slots.request(B, "b0")
    slots.request(B, "b1")
    while slots.waiting_count:
        (upload,) = slots.grant(0.0)
        served += upload[0]
        slots.release(A if upload[0] == "a" else B, upload)
    assert served == "ababaaaa"


def test_child_with_fewest_running_uploads_goes_first() -> None:
    slots = UploadSlots[str](3)
    for upload in ("a1", "a2", "a3", "a4"):
        slots.request(A, upload)
    assert slots.grant(0.0) == ["a1", "a2", "a3"]
    slots.request(B, "b1")
    slots.release(A, "a1")
    assert slots.grant(0.0) == ["b1"], "though a4 has waited longer"


def test_uploads_per_child_are_limited() -> None:
    slots = UploadSlots[str](2 * MAX_UPLOADS_PER_CHILD)
    for number in range(3 * MAX_UPLOADS_PER_CHILD):
        slots.request(A, f"a{number}")
    granted = [upload for now in range(0, 1000, 10) for upload in slots.grant(float(now))]
    assert len(granted) == MAX_UPLOADS_PER_CHILD
    slots.request(B, "b1")
    assert slots.grant(1000.0) == ["b1"]


def test_consistently_slow_child_does_not_block_others() -> None:
    slots = UploadSlots[str](64)
    for number in range(2 * TARGET_CONCURRENT_UPLOADS):
        slots.request(A, f"a{number}")
    slots.grant(0.0)
    for number in range(TARGET_CONCURRENT_UPLOADS):
        slots.record_duration(300.0)
        slots.release(A, f"a{number}")
    assert len(slots.grant(300.0)) == TARGET_CONCURRENT_UPLOADS
    for child, upload in ((B, "b1"), (B, "b2"), (C, "c1"), (D, "d1"), (E, "e1")):
        slots.request(child, upload)
    assert slots.grant(301.0) == ["b1", "c1", "d1"], "pieces to four children are under way"


def test_cancelled_request_leaves_queue() -> None:
    slots = UploadSlots[str](1)
    slots.request(A, "a1")
    slots.grant(0.0)
    slots.request(B, "b1")
    slots.release(B, "b1")
    slots.release(A, "a1")
    assert (slots.grant(0.0), slots.running_count, slots.waiting_count) == ([], 0, 0)


def test_lowering_capacity_keeps_running_uploads_and_starts_none() -> None:
    slots = UploadSlots[str](2)
    for upload in ("a1", "a2", "a3"):
        slots.request(A, upload)
    slots.grant(0.0)
    slots.capacity = 1
    slots.release(A, "a1")
    assert (slots.grant(0.0), slots.running_count) == ([], 1)
    slots.capacity = 3
    assert slots.grant(0.0) == ["a3"]


def test_concurrency_stays_at_target_despite_high_capacity() -> None:
    slots = UploadSlots[int](64)
    for upload in range(2 * TARGET_CONCURRENT_UPLOADS):
        slots.request(A, upload)
    assert slots.grant(0.0) == [*range(TARGET_CONCURRENT_UPLOADS)]
    slots.release(A, 0)
    assert slots.grant(0.5) == [TARGET_CONCURRENT_UPLOADS]


def test_slow_upload_does_not_count_toward_target_concurrency() -> None:
    slots = UploadSlots[int](TARGET_CONCURRENT_UPLOADS + 1)
    for upload in range(TARGET_CONCURRENT_UPLOADS + 4):
        slots.request(A, upload)
    slots.grant(0.0)
    slots.record_duration(0.1)
    slots.release(A, 0)
    assert slots.grant(0.1) == [TARGET_CONCURRENT_UPLOADS]
    due = slots.next_timeout(0.1)
    assert due == 0.1 * SLOW_UPLOAD_FACTOR
    assert slots.grant(due) == [TARGET_CONCURRENT_UPLOADS + 1]
    assert slots.next_timeout(due) == math.inf, "no more than the limit"


moves = st.lists(
    st.tuples(st.sampled_from(["ask", "end", "give up"]), st.integers(0, 9)), max_size=80
)


class FairnessModel:
    """A model of the upload queue that checks fairness toward children with no upload yet."""

    def __init__(self, total: int) -> None:
        self.slots = UploadSlots[str](total)
        self.running: list[str] = []
        self.waiting: list[str] = []
        self._passed: dict[str, Counter[str]] = {}
        """Slots granted to other children while each first upload has been waiting."""
        self._now = 0.0

    def request(self, name: str) -> None:
        upload = f"{name}{len(self.waiting) + len(self.running)}@{self._now}"
        if name not in self._names(self.waiting + self.running):
            self._passed[upload] = Counter()
        self.waiting.append(upload)
        self.slots.request(child_of(upload), upload)

    def release(self, uploads: list[str], number: int) -> None:
        if uploads:
            upload = uploads.pop(number % len(uploads))
            self._passed.pop(upload, None)
            self.slots.release(child_of(upload), upload)

    def grant(self) -> None:
        self._now += 0.01
        for upload in self.slots.grant(self._now):
            self.waiting.remove(upload)
            self.running.append(upload)
            self._passed.pop(upload, None)
            for passed, turns in self._passed.items():
                turns[upload[0]] += 1
                assert turns[upload[0]] == 1, f"{upload} passed {passed} again"

    def _names(self, uploads: list[str]) -> set[str]:
        return {upload[0] for upload in uploads}


def child_of(upload: str) -> NodeId:
    return NodeId(upload[0].encode() * 16)


@pytest.mark.slow
@given(total=st.integers(1, 5), moves=moves)
def test_first_request_is_overtaken_at_most_once_per_child(
    total: int, moves: list[tuple[str, int]]
) -> None:
    model = FairnessModel(total)
    for move, number in moves:
        if move == "ask":
            model.request("abcdefghij"[number])
        else:
            model.release(model.running if move == "end" else model.waiting, number)
        model.grant()
    while model.running:
        model.release(model.running, 0)
        model.grant()
    assert (model.waiting, model.slots.waiting_count) == ([], 0), "nobody starves"


def test_slow_threshold_is_multiple_of_typical_duration() -> None:
    slots = UploadSlots[str](1)
    slots.request(A, "a1")
    assert slots.grant(100.0) == ["a1"]
    slots.record_duration(2.0)
    slots.release(A, "a1")
    slots.request(A, "a2")
    slots.request(B, "b1")
    assert slots.grant(102.0) == ["a2"]
    assert slots.next_timeout(102.0) == math.inf, "the slot is not free"
    slots.capacity = 2
    assert slots.grant(102.0) == ["b1"]
    slots.request(C, "c1")
    slots.capacity = 3
    assert slots.next_timeout(102.0) == 102.0 + SLOW_UPLOAD_FACTOR * 2.0


@pytest.mark.parametrize(
    ("bytes_per_s", "count"), [(2**27, TARGET_CONCURRENT_UPLOADS), (2**30, 16)]
)
def test_grant_uses_all_sender_threads_only_when_uploads_are_cpu_bound(
    bytes_per_s: int, count: int
) -> None:
    slots: UploadSlots[int] = UploadSlots(64, sender_threads=16)
    for upload in range(32):
        slots.record_duration(2**23 / bytes_per_s, 2**23)
        slots.request(NodeId(bytes(16)), upload)
    assert len(slots.grant(0.0)) == count


@pytest.mark.parametrize("is_latency_bound", [False, True])
def test_child_gets_more_uploads_only_when_latency_bound(is_latency_bound: bool) -> None:
    slots = UploadSlots[int](64)
    for upload in range(20):
        slots.request(A, upload, is_latency_bound=is_latency_bound)
    expected = MAX_UPLOADS_PER_CHILD if is_latency_bound else TARGET_CONCURRENT_UPLOADS
    assert len(slots.grant(0.0)) == expected
