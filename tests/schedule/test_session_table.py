"""Tests for `SessionTable`."""

from gossipcache.model.ids import NodeId, TaskId
from gossipcache.schedule.scheduler import SessionTable
from gossipcache.schedule.swarm_state import ChildSession

TASK = TaskId(bytes(16))


def make_child(number: int, zone: str) -> ChildSession:
    return ChildSession(
        node_id=NodeId(bytes([number]) * 16),
        task_id=TASK,
        session=1,
        manifest_name=b"m",
        piece_count=4,
        have=1,
        lease_until=1.0,
        zone=zone,
    )


class TestCleanup:
    def test_empty_zones_are_removed(self) -> None:
        table = SessionTable()
        table.add(make_child(1, "here"))
        for number in range(100):
            moving = make_child(2, f"zone {number}")
            table.add(moving)
            table.remove(moving)
        assert list(table.get_swarm(TASK).uploaders_by_zone) == ["here"]

    def test_removing_last_session_clears_peer_state(self) -> None:
        table = SessionTable()
        child = make_child(1, "here")
        table.add(child)
        assert table.get_peer_sessions(child.node_id) == (child,)
        table.remove(child)
        assert table.get_peer_sessions(child.node_id) == ()
        assert not table.get_swarm(TASK).children
        assert not table._pieces_by_peer

    def test_removing_last_session_drops_swarm(self) -> None:
        table = SessionTable()
        child = make_child(1, "here")
        table.add(child)
        swarm = table.get_swarm(TASK)
        assert table.get_swarm(TASK) is swarm
        table.remove(child)
        assert table.get_swarm(TASK) is not swarm
