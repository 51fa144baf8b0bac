"""Tests for parent bans."""

from gossipcache.model.ids import NodeId
from gossipcache.schedule.swarm_state import MAX_BANS_PER_CHILD
from tests.schedule.fixtures import make_child_session


def test_ban_expires_or_is_evicted_at_limit() -> None:
    child = make_child_session()
    parents = [NodeId(bytes([number]) * 16) for number in range(1, MAX_BANS_PER_CHILD + 2)]
    for parent in parents[:-1]:
        child.ban(parent, now=1.0, duration_s=4.0)
    assert child.has_banned(parents[0], 4.0)
    assert not child.has_banned(parents[0], 5.0)
    child.ban(parents[0], now=2.0, duration_s=8.0)
    child.ban(parents[-1], now=2.0, duration_s=4.0)
    accepted = [parent for parent in parents if not child.has_banned(parent, 4.0)]
    assert accepted == [parents[1]], "the first ban was renewed, so the second one is the oldest"
