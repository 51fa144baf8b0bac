"""Tests for `SessionTable`."""

from gossipcache.schedule.scheduler import SessionTable
from gossipcache.schedule.swarm_state import ChildSession
from tests.schedule.fixtures import make_child_session

SWARM = make_child_session().swarm_key


def make_child(number: int, zone: str) -> ChildSession:
    return make_child_session(number, have=1, zone=zone)


class TestCleanup:
    def test_empty_zones_are_removed(self) -> None:
        table = SessionTable()
        table.add(make_child(1, "here"))
        for number in range(100):
            moving = make_child(2, f"zone {number}")
            table.add(moving)
            table.remove(moving)
        assert list(table.get_swarm(SWARM).uploaders_by_zone) == ["here"]

    def test_removing_last_session_clears_peer_state(self) -> None:
        table = SessionTable()
        child = make_child(1, "here")
        table.add(child)
        assert table.get_peer_sessions(child.node_id) == (child,)
        table.remove(child)
        assert table.get_peer_sessions(child.node_id) == ()
        assert not table.get_swarm(SWARM).children
        assert not table._pieces_by_peer

    def test_removing_last_session_drops_swarm(self) -> None:
        table = SessionTable()
        child = make_child(1, "here")
        table.add(child)
        swarm = table.get_swarm(SWARM)
        assert table.get_swarm(SWARM) is swarm
        table.remove(child)
        assert table.get_swarm(SWARM) is not swarm
