"""The deadlines of the membership core."""

from __future__ import annotations

from gossipcache.dht.membership.timers import TimerHeap


def due(timers: TimerHeap, now: float) -> list[object]:
    found: list[object] = []
    while (key := timers.pop_due(now)) is not None:
        found.append(key)
    return found


def test_equal_deadlines_come_in_the_order_in_which_they_were_set() -> None:
    timers = TimerHeap()
    for key in ("moved", "cancelled", "first", "second"):
        timers.set(key, 1.0)
    timers.set("moved", 1.0)
    timers.cancel("cancelled")
    assert due(timers, 0.9) == []
    assert due(timers, 1.0) == ["first", "second", "moved"]
    assert timers.next_deadline() is None


def test_a_pause_of_the_process_moves_all_deadlines() -> None:
    timers = TimerHeap()
    for number in range(100):
        timers.set("often moved", 100.0 - number)
        timers.set(("probe", number), float(number))
    timers.postpone_all(1000.0)
    assert timers.next_deadline() == 1000.0
    assert due(timers, 1001.0) == [("probe", 0), ("probe", 1), "often moved"]
