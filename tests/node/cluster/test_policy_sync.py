"""Tests for the propagation and persistence of the cluster policy."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import PurePath

import trio
import trio.testing

from gossipcache.auth.credentials import decode_credentials
from gossipcache.auth.trust import (
    TrustStore,
    load_trust_store,
)
from gossipcache.node.cluster.policy_sync import PolicyService
from gossipcache.protocol.policy import WriteGrant
from gossipcache.system.metrics import Metrics
from sim.storage.disk import SimDisk
from tests.fakes.authority import FakeCluster
from tests.fakes.env import fake_env
from tests.fakes.identities import identity, node_id
from tests.fakes.links import FakeRpcNetwork

CLUSTER = FakeCluster()
NODE_NUMBERS = range(3)


@asynccontextmanager
async def open_schedulers(
    board: FakeRpcNetwork, *, running: tuple[int, ...] = (), disks: Sequence[SimDisk] = ()
) -> AsyncIterator[list[PolicyService]]:
    """Create three trusted members with the same policy."""
    nodes: list[PolicyService] = []
    for number in NODE_NUMBERS:
        credentials = CLUSTER.credentials(identity(number))
        others = [node_id(other) for other in NODE_NUMBERS if other != number]
        service = PolicyService(
            fake_env(disks[number] if disks else SimDisk(), seed=number),
            load_trust_store(credentials),
            credentials,
            board.join(identity(number), frozenset({"peer", "scheduler"})),
            Metrics(),
            PurePath("/cluster.json"),
            get_members=others.copy,
            on_change=lambda: None,
            on_credentials=lambda _credentials: None,
        )
        nodes.append(service)
    async with trio.open_nursery() as nursery:
        for number in running:
            nursery.start_soon(nodes[number].run)
        yield nodes
        nursery.cancel_scope.cancel()


def load_trust(disk: SimDisk) -> TrustStore:
    """Load the trust store from a node's disk, as a restart would."""
    data = disk.get_file(PurePath("/cluster.json"))
    assert data is not None
    return load_trust_store(decode_credentials(data, "the file"))


async def test_policy_change_is_persisted_on_all_nodes(
    autojump_clock: trio.testing.MockClock,
) -> None:
    disks = [SimDisk() for _ in NODE_NUMBERS]
    async with open_schedulers(FakeRpcNetwork(), running=(0, 1, 2), disks=disks) as nodes:
        policy = await nodes[0].amend_policy(admission="closed")
        assert load_trust(disks[0]).policy == policy
        await trio.sleep(1.0)
        assert [node.trust.policy for node in nodes] == [policy] * 3
        assert [load_trust(disk).policy for disk in disks] == [policy] * 3


async def test_concurrent_revocations_are_merged(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_schedulers(FakeRpcNetwork(), running=(0, 1)) as nodes:
        async with trio.open_nursery() as nursery:
            for number, revoked in ((0, 7), (1, 8)):
                decide = partial(nodes[number].amend_policy, revoked_nodes=[node_id(revoked)])
                nursery.start_soon(decide)
        await trio.sleep(1.0)
        for node in nodes:
            assert node.trust.policy is not None
            assert set(node.trust.policy.revoked_nodes) == {node_id(7), node_id(8)}


async def test_concurrent_grants_are_merged(autojump_clock: trio.testing.MockClock) -> None:
    grants = WriteGrant(b"12345", "a/"), WriteGrant(b"67890", "b/")
    async with open_schedulers(FakeRpcNetwork(), running=(0, 1)) as nodes:
        async with trio.open_nursery() as nursery:
            for node, grant in zip(nodes, grants, strict=False):
                nursery.start_soon(partial(node.amend_policy, grants=[grant]))
        await trio.sleep(1.0)
        assert {node.trust.policy and node.trust.policy.grants for node in nodes} == {grants}


async def test_policy_is_saved_later_when_disk_is_full(
    autojump_clock: trio.testing.MockClock,
) -> None:
    disks = [SimDisk() for _ in NODE_NUMBERS]
    async with open_schedulers(FakeRpcNetwork(), running=(0, 1), disks=disks) as (one, two, _three):
        disk = disks[1]
        capacity_bytes, disk.medium.capacity_bytes = disk.medium.capacity_bytes, 0
        policy = await one.amend_policy(admission="closed")
        await trio.sleep(5.0)
        assert two.trust.policy == policy
        disk.medium.capacity_bytes = capacity_bytes
        await trio.sleep(120.0)
        assert load_trust(disk).policy == policy


async def test_sync_with_updates_whichever_node_is_behind(
    autojump_clock: trio.testing.MockClock,
) -> None:
    board = FakeRpcNetwork()
    async with open_schedulers(board) as (one, two, three):
        await one.sync_policy_with(node_id(1), two.trust.digest)
        assert board.sent == [], "both know the same"
        await one.amend_policy(admission="closed")
        await one.sync_policy_with(node_id(1), two.trust.digest)
        assert two.trust.digest == one.trust.digest
        await three.sync_policy_with(node_id(0), one.trust.digest)
        assert three.trust.digest == one.trust.digest
