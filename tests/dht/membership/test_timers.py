"""Tests for the timer heap."""

import math

from gossipcache.dht.membership.timers import TimerHeap, TimerKey


def pop_all_due(timers: TimerHeap, now: float) -> list[object]:
    found: list[object] = []
    while (key := timers.pop_due(now)) is not None:
        found.append(key)
    return found


def test_equal_deadlines_fire_in_insertion_order() -> None:
    timers = TimerHeap()
    keys: list[TimerKey] = [("probe", number) for number in range(4)]
    moved, cancelled, first, second = keys
    for key in keys:
        timers.set(key, 1.0)
    timers.set(moved, 1.0)
    timers.cancel(cancelled)
    assert pop_all_due(timers, 0.9) == []
    assert pop_all_due(timers, 1.0) == [first, second, moved]
    assert timers.next_deadline() == math.inf


def test_postpone_all_shifts_every_deadline() -> None:
    timers = TimerHeap()
    for number in range(100):
        timers.set("gossip-tick", 100.0 - number)
        timers.set(("probe", number), float(number))
    timers.postpone_all(1000.0)
    assert timers.next_deadline() == 1000.0
    assert pop_all_due(timers, 1001.0) == [("probe", 0), ("probe", 1), "gossip-tick"]
