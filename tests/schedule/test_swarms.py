"""Tests for `SessionTable`."""

from gossipcache.model.ids import NodeId, TaskId
from gossipcache.schedule.scheduler import SessionTable
from gossipcache.schedule.swarm_state import ChildSession

TASK = TaskId(bytes(16))


def child(number: int, zone: str) -> ChildSession:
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


class TestMemory:
    def test_a_peer_that_names_one_zone_after_the_other_leaves_nothing(self) -> None:
        swarms = SessionTable()
        swarms.add(child(1, "here"))
        for number in range(100):
            moving = child(2, f"zone {number}")
            swarms.add(moving)
            swarms.remove(moving)
        assert list(swarms.get_swarm(TASK).uploaders_by_zone) == ["here"]

    def test_nothing_is_kept_of_a_task_without_sessions(self) -> None:
        swarms = SessionTable()
        only = child(1, "here")
        swarms.add(only)
        assert swarms.get_peer_sessions(only.node_id) == (only,)
        swarms.remove(only)
        assert swarms.get_peer_sessions(only.node_id) == ()
        assert not swarms.get_swarm(TASK).children
        assert not swarms._pieces_by_peer

    def test_a_task_without_sessions_is_forgotten(self) -> None:
        swarms = SessionTable()
        only = child(1, "here")
        swarms.add(only)
        held = swarms.get_swarm(TASK)
        assert swarms.get_swarm(TASK) is held
        swarms.remove(only)
        assert swarms.get_swarm(TASK) is not held
