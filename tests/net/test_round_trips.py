"""Tests for `RoundTripTable`, in virtual time."""

import pytest
import trio

from gossipcache.model.ids import NodeId
from gossipcache.net.round_trips import ESTIMATE_TTL_S, RoundTripTable

SLOW, OTHER = NodeId(b"slow"), NodeId(b"other")


def record(table: RoundTripTable, node: NodeId, round_trip_s: float) -> None:
    table.record(node, trio.current_time() - round_trip_s)


async def test_timeout_is_extended_only_for_the_slow_node_and_within_a_bound(
    autojump_clock: trio.abc.Clock,
) -> None:
    table = RoundTripTable()
    record(table, SLOW, 2.0)
    record(table, OTHER, 0.1)
    assert (table.extend(1.0, OTHER, SLOW), table.extend(1.0, OTHER)) == (12.0, 1.0)
    record(table, SLOW, 3600.0)
    assert table.extend(1.0, SLOW) == 30.0


async def test_node_is_no_longer_slow_after_fast_answers_or_after_silence(
    autojump_clock: trio.abc.Clock,
) -> None:
    table = RoundTripTable()
    record(table, SLOW, 2.0)
    record(table, OTHER, 2.0)
    for _ in range(4):
        record(table, OTHER, 0.001)
    assert (table.is_slow(SLOW), table.is_slow(OTHER)) == (True, False)
    await trio.sleep(ESTIMATE_TTL_S)
    assert not table.is_slow(SLOW)


@pytest.mark.parametrize(("answering", "expected_s"), [(SLOW, 6.0), (OTHER, 2.0)])
async def test_wait_is_extended_when_its_node_answers_another_request_late(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery, answering: NodeId, expected_s: float
) -> None:
    table = RoundTripTable()

    async def answer() -> None:
        await trio.sleep(1.0)
        record(table, answering, 1.0)

    nursery.start_soon(answer)
    with table.move_on_when_overdue(2.0, SLOW):
        await trio.sleep_forever()
    assert trio.current_time() == expected_s
