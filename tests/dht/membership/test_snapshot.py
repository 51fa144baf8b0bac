"""Tests for saving the member list and rejoining from it after a restart."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import PurePath

import pytest
import trio
import trio.testing

from gossipcache.dht.membership.member import (
    Member,
    SavedMember,
    SavedMembers,
    select_members_to_save,
)
from gossipcache.dht.membership.snapshot import WRITE_RETRY_INTERVAL_S, MemberSnapshot
from gossipcache.model.ids import NodeId
from gossipcache.protocol.messages.membership import MemberState
from gossipcache.system.filesystem import write_file_atomically
from sim.storage.disk import SimDisk
from tests.dht.membership.harness import make_profile
from tests.dht.membership.test_service import FakeNetwork, Node, address, wait_until
from tests.fakes.env import fake_env
from tests.fakes.identities import identity, node_id

PATH = PurePath("/home/members.json")
CLUSTER_ID = b"cluster1"


def make_member(number: int, *, roles: tuple[str, ...] = ("scheduler",)) -> Member:
    signed = make_profile(number).sign_record(identity(number), 1, "active")
    return replace(signed, roles=frozenset(roles))


def make_saved_member(number: int, *, state: MemberState = "alive") -> SavedMember:
    return SavedMember(node_id(number), (address(number),), state, make_profile(number).name)


class StubMembership:
    """A stub membership service whose member list is set by the test."""

    def __init__(self) -> None:
        self.version = 0
        self._members: tuple[SavedMember, ...] = ()
        self._changed = trio.Event()

    def take_snapshot(self) -> SavedMembers:
        return SavedMembers(self._members)

    def set_members(self, *members: SavedMember) -> None:
        self._members, self.version = members, self.version + 1
        self._changed.set()
        self._changed = trio.Event()

    async def wait_for_change(self, last_version: int) -> int:
        while self.version == last_version:
            await self._changed.wait()
        return self.version


def make_snapshot(disk: SimDisk, cluster_id: bytes = CLUSTER_ID) -> MemberSnapshot:
    return MemberSnapshot(fake_env(disk), PATH, cluster_id)


@asynccontextmanager
async def run_save_loop(disk: SimDisk) -> AsyncIterator[StubMembership]:
    membership, file = StubMembership(), make_snapshot(disk)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(file.save_loop, membership)
        yield membership
        nursery.cancel_scope.cancel()


def test_selection_prefers_live_schedulers_and_is_bounded() -> None:
    me = NodeId(bytes(16))
    peers = [make_member(number, roles=("peer",)) for number in range(20)]
    schedulers = [make_member(number) for number in range(20, 40)]
    gone = [make_member(40).with_state("left"), make_member(41).with_state("dead")]
    chosen = select_members_to_save(me, [*gone, *peers, *schedulers], [make_saved_member(50)])
    assert {each.node_id for each in chosen[:20]} == {each.node_id for each in schedulers}
    assert len(chosen) == 32
    few = select_members_to_save(me, [*gone, peers[0]], [make_saved_member(50)])
    assert [each.was_alive for each in few] == [True, False, False, True]
    assert {each.state for each in few[1:3]} == {"dead", "left"}
    assert few[0].node_id == node_id(0)
    assert few[3] == make_saved_member(50), "who has not answered yet is not forgotten"


def test_every_member_is_saved_by_some_node_in_large_cluster() -> None:
    everybody = [make_member(number) for number in range(100)]
    remembered = {
        last.node_id
        for each in everybody
        for last in select_members_to_save(each.node_id, everybody, ())
    }
    assert len(remembered) == 100


async def test_snapshot_loads_only_for_same_cluster(
    autojump_clock: trio.testing.MockClock,
) -> None:
    disk = SimDisk()
    disk.make_dirs(PATH.parent)
    async with run_save_loop(disk) as membership:
        membership.set_members(make_saved_member(1), make_saved_member(2, state="dead"))
        await trio.sleep(1)
    assert await make_snapshot(disk).load() == SavedMembers(
        (
            make_saved_member(1),
            make_saved_member(2, state="dead"),
        )
    )
    assert await make_snapshot(disk, b"another1").load() == SavedMembers()


async def test_last_seen_members_are_saved_apart_from_listed_ones() -> None:
    """An earlier build reads only the listed ones, and would wait for the others."""
    disk = SimDisk()
    disk.make_dirs(PATH.parent)
    saved = SavedMembers((make_saved_member(1),), last_seen=(make_saved_member(2),))
    await make_snapshot(disk).save(saved)
    assert await make_snapshot(disk).load() == saved

    with closing(disk.open(PATH, "read")) as file:
        fields = json.loads(file.read_at(0, file.size()))
    del fields["last_seen"]
    write_file_atomically(disk, PATH, json.dumps(fields).encode())
    assert await make_snapshot(disk).load() == SavedMembers(saved.listed)


async def test_new_member_is_saved_promptly_when_list_was_just_written(
    autojump_clock: trio.testing.MockClock,
) -> None:
    disk = SimDisk()
    disk.make_dirs(PATH.parent)
    first, second = make_saved_member(1), make_saved_member(2)
    async with run_save_loop(disk) as membership:
        membership.set_members(first)
        await trio.sleep(0.5)
        membership.set_members(first, second)
        await trio.sleep(0.5)
    assert await make_snapshot(disk).load() == SavedMembers((first, second))


async def test_snapshot_of_another_cluster_is_overwritten(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    disk = SimDisk()
    disk.make_dirs(PATH.parent)
    async with run_save_loop(disk) as membership:
        membership.set_members(make_saved_member(1))
        await trio.sleep(1)
    moved = make_snapshot(disk, b"another1")
    assert await moved.load() == SavedMembers()
    nursery.start_soon(moved.save_loop, StubMembership())
    await trio.sleep(1)
    assert await make_snapshot(disk).load() == SavedMembers()
    assert await make_snapshot(disk, b"another1").load() == SavedMembers()
    nursery.cancel_scope.cancel()


SHORT_ID = (
    b'{"version": 1, "cluster": "%s", "members": '
    b'[{"id": "00", "addresses": ["10.0.0.1:1"], "state": "alive"}]}' % CLUSTER_ID.hex().encode()
)


@pytest.mark.parametrize("damage", [b"", b"{", b"[]", b'{"version": 1}', b"\xff\x00", SHORT_ID])
async def test_corrupt_snapshot_loads_as_empty(
    damage: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    disk = SimDisk()
    disk.make_dirs(PATH.parent)
    write_file_atomically(disk, PATH, damage)
    assert await make_snapshot(disk).load() == SavedMembers()
    assert str(PATH) in caplog.text


async def test_save_keeps_old_snapshot_and_retries_when_disk_is_full(
    autojump_clock: trio.testing.MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    disk = SimDisk()
    disk.make_dirs(PATH.parent)
    async with run_save_loop(disk) as membership:
        membership.set_members(make_saved_member(1))
        await trio.sleep(5)
        disk.medium.capacity_bytes = 0
        membership.set_members(make_saved_member(2))
        await trio.sleep(3 * WRITE_RETRY_INTERVAL_S)
        assert await make_snapshot(disk).load() == SavedMembers((make_saved_member(1),))
        disk.medium.capacity_bytes = 2**30
        await trio.sleep(WRITE_RETRY_INTERVAL_S)
        assert await make_snapshot(disk).load() == SavedMembers((make_saved_member(2),))
        assert len(caplog.records) == 1
        disk.medium.capacity_bytes = 0
        membership.set_members(make_saved_member(3))
        await trio.sleep(WRITE_RETRY_INTERVAL_S)
        assert len(caplog.records) == 2, "this is another failure"


async def test_node_rejoins_from_snapshot_without_seeds(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    network = FakeNetwork()
    early, late = Node(network, 1), Node(network, 2)
    await nursery.start(early.run, (make_saved_member(2),))
    await trio.sleep(60)
    assert not early.service.joined.is_set(), "it waits for who was alive"
    await nursery.start(late.run, (make_saved_member(7, state="dead"),))
    assert late.service.joined.is_set(), "it does not wait for who was gone"
    await wait_until(lambda: early.count_live() == late.count_live() == 2, limit_s=5)
    assert {each.node_id for each in late.service.take_snapshot().listed} == {
        node_id(1),
        node_id(7),
    }
    nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_saved_member_is_retried_after_join_succeeds(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    network = FakeNetwork()
    first, second, late = (Node(network, number) for number in (1, 2, 3))
    await nursery.start(second.run)
    await nursery.start(first.run, (make_saved_member(2), make_saved_member(3)))
    await wait_until(lambda: first.count_live() == 2)
    await trio.sleep(60)
    await nursery.start(late.run)
    await wait_until(
        lambda: first.count_live() == second.count_live() == late.count_live() == 3, limit_s=15
    )
    nursery.cancel_scope.cancel()


async def test_loopback_node_ignores_other_node_at_saved_address(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    network = FakeNetwork()
    outsider, node = Node(network, 2, cluster=None), Node(network, 1, cluster=None)
    await nursery.start(outsider.run)
    reused = SavedMember(node_id(5), (address(2),), state="alive")
    await nursery.start(node.run, (reused,))
    await trio.sleep(60)
    assert (outsider.count_live(), node.count_live()) == (1, 1), "two clusters became one"
    nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_loopback_clusters_do_not_merge_when_port_is_reused(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    network = FakeNetwork()
    first, second = (
        Node(network, 1, cluster=None),
        Node(network, 2, join=(1,), cluster=None),
    )
    await nursery.start(first.run)
    await nursery.start(second.run)
    await wait_until(lambda: first.count_live() == 2)
    second.scope.cancel()
    await trio.sleep(0.1)
    outsider = Node(network, 2, cluster=None, key=9)
    await nursery.start(outsider.run)
    for number in (3, 4, 5):
        await nursery.start(Node(network, number, join=(1,), cluster=None).run)
        await trio.sleep(20)
    assert (first.count_live(), outsider.count_live()) == (4, 1), "two clusters became one"
    nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_loopback_node_discards_snapshot_when_seed_responds(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    network = FakeNetwork()
    old, new = Node(network, 1, cluster=None), Node(network, 2, cluster=None)
    moving = Node(network, 3, join=(2,), cluster=None)
    await nursery.start(old.run)
    await nursery.start(new.run)
    await nursery.start(moving.run, (make_saved_member(1),))
    await trio.sleep(60)
    assert (old.count_live(), new.count_live(), moving.count_live()) == (1, 2, 2)
    assert [each.node_id for each in moving.service.take_snapshot().listed] == [node_id(2)]
    nursery.cancel_scope.cancel()
