"""Tests for policy propagation and signing key rotation."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import PurePath
from typing import Any, cast

import pytest
import trio
import trio.testing
from msgspec import structs

from gossipcache.auth.credentials import Credentials, decode_credentials
from gossipcache.auth.trust import (
    FOUNDER_INVITE_ID,
    ClusterIdentity,
    SigningKeyRotation,
    TrustStore,
    rotate_signing_key,
)
from gossipcache.errors import Conflict, NoSpace, NotPermitted, NotReady, UsageError
from gossipcache.model.ids import NodeId
from gossipcache.net.interface import Peer
from gossipcache.node.cluster.policy_sync import PolicyService, load_saved_trust_state
from gossipcache.protocol.messages.enrollment import (
    CertificateRenewalRequest,
    EnrollmentResponse,
    SigningKeyRequest,
    SigningKeyResponse,
)
from gossipcache.protocol.policy import MAX_POLICY_NUMBER, sign_policy
from gossipcache.system.metrics import Metrics
from sim.storage.disk import SimDisk
from tests.fakes.authority import FakeCluster
from tests.fakes.env import fake_env
from tests.fakes.identities import identity, node_id
from tests.fakes.links import FakeRpcNetwork

CLUSTER = FakeCluster()
ROOT = b"cluster root".ljust(32, b".")
NODE_NUMBERS = range(3)


@asynccontextmanager
async def open_schedulers(
    board: FakeRpcNetwork, *, running: tuple[int, ...] = ()
) -> AsyncIterator[list[PolicyService]]:
    """Create three schedulers with the same policy. Node 2 lacks the signing key."""
    given = [CLUSTER.credentials(identity(number)) for number in NODE_NUMBERS]
    given[2] = given[2]._replace(signing_seed=b"")
    nodes: list[PolicyService] = []

    def show(node: NodeId, credentials: Credentials) -> None:
        """Simulate gossip delivering the renewed certificate of `node` to node 0."""
        with suppress(NotPermitted):
            nodes[0].trust.verify_claims(node, credentials.admission)

    for number, credentials in enumerate(given):
        trust = load_saved_trust_state(
            credentials, TrustStore(ClusterIdentity(credentials.cluster_id, credentials.root_key))
        )
        for other in NODE_NUMBERS:
            trust.verify_claims(node_id(other), given[other].admission)
        others = [node_id(other) for other in NODE_NUMBERS if other != number]
        links = board.join(identity(number), frozenset({"peer", "scheduler"}))
        made = PolicyService(
            fake_env(SimDisk(), seed=number), identity(number), trust, credentials, links,
            Metrics(), PurePath("/cluster.json"),
            get_schedulers=others.copy, get_members=others.copy,
            on_change=lambda: None, on_renewed=partial(show, node_id(number)),
        )  # fmt: skip
        nodes.append(made)
    async with trio.open_nursery() as nursery:
        for number in running:
            nursery.start_soon(nodes[number].run)
        yield nodes
        nursery.cancel_scope.cancel()


def load_trust(node: PolicyService) -> TrustStore:
    """Load the trust store from the node's disk, as a restart would."""
    disk = node._env.disk
    assert isinstance(disk, SimDisk)
    data = disk.get_file(PurePath("/cluster.json"))
    assert data is not None
    credentials = decode_credentials(data, "the file")
    return load_saved_trust_state(
        credentials, TrustStore(ClusterIdentity(credentials.cluster_id, credentials.root_key))
    )


async def test_policy_change_is_persisted_on_all_nodes(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_schedulers(FakeRpcNetwork(), running=(0, 1)) as nodes:
        policy = await nodes[0].amend_policy(write="anyone")
        assert load_trust(nodes[0]).policy == policy
        await trio.sleep(1.0)
        assert [node.trust.policy for node in nodes] == [policy] * 3
        assert [load_trust(node).policy for node in nodes] == [policy] * 3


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


async def test_revocations_are_merged_when_update_is_cancelled(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_schedulers(FakeRpcNetwork()) as (one, two, _three):
        await one.amend_policy(revoked_nodes=[node_id(7)])
        await two.amend_policy(revoked_nodes=[node_id(8)])
        mine, other = one.trust.signed_policy, two.trust.signed_policy
        with trio.CancelScope() as scope:
            scope.cancel()
            await one.apply_update(None, other)
        with trio.CancelScope() as scope:
            scope.cancel()
            await two.apply_update(None, mine)
        policies = [node.trust.policy for node in (one, two)]
        assert {node_id(7), node_id(8)} in [set(one.revoked_nodes) for one in policies if one]
        assert [load_trust(one).policy, load_trust(two).policy] == policies


async def test_key_rotation_readmits_only_known_members(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_schedulers(FakeRpcNetwork(), running=(0, 1, 2)) as nodes:
        await trio.sleep(3.0)
        keys = nodes[0].trust.keys
        assert keys is not None
        new = make_rotation(nodes[0])
        assert await nodes[0].rotate_signing_key(new, revoked_nodes=[node_id(2)]) == (2, 2)
        await trio.sleep(5.0)
        assert nodes[1].authority.signing_key.seed == new.seed
        assert nodes[1].trust.signing_keys == nodes[0].trust.signing_keys
        stays, goes = (nodes[0].trust.cached_claims(node_id(number)) for number in (1, 2))
        assert stays is not None
        assert goes is not None
        assert nodes[0].trust.authorize(stays) == {"peer", "scheduler"}
        with pytest.raises(NotPermitted):
            nodes[0].trust.authorize(goes)
        with pytest.raises(NotPermitted):
            await nodes[1]._rpc.request(
                node_id(0), CertificateRenewalRequest(), EnrollmentResponse, 1.0
            )
        other = rotate_signing_key(b"other root".ljust(32, b"."), bytes(32), keys)
        with pytest.raises(NotPermitted, match="another cluster"):
            await nodes[0].rotate_signing_key(other, revoked_nodes=())


async def test_signing_key_is_refused_when_only_connection_claims_scheduler_role() -> None:
    async with open_schedulers(FakeRpcNetwork()) as nodes:
        _, admission = CLUSTER.authority.admit(identity(1).public_key, ["peer"], FOUNDER_INVITE_ID)
        nodes[0].trust.verify_claims(node_id(1), admission)
        with pytest.raises(NotPermitted):
            await nodes[1]._rpc.request(node_id(0), SigningKeyRequest(), SigningKeyResponse, 1.0)


def make_rotation(node: PolicyService, name: bytes = b"new key") -> SigningKeyRotation:
    """Create a key rotation from the root key, as `cluster recover` does."""
    assert node.trust.keys is not None
    return rotate_signing_key(ROOT, name.ljust(32, b"."), node.trust.keys)


async def test_rejected_key_rotation_changes_nothing(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_schedulers(FakeRpcNetwork(), running=(0, 1)) as (one, two, _three):
        known = one.trust.version
        with pytest.raises(NotPermitted, match="cannot revoke itself"):
            await one.rotate_signing_key(make_rotation(one), revoked_nodes=[node_id(0)])
        with pytest.raises(UsageError, match="revocation list is full"):
            await one.rotate_signing_key(
                make_rotation(one), [NodeId(b"%016d" % each) for each in range(1025)]
            )
        disk = one._env.disk
        assert isinstance(disk, SimDisk)
        disk.medium.capacity_bytes = 0
        with pytest.raises(NoSpace):
            await one.rotate_signing_key(make_rotation(one), revoked_nodes=())
        assert two.credentials is not None
        two.credentials = two.credentials._replace(roles=("peer",))
        with pytest.raises(NotPermitted, match="not a scheduler"):
            await two.rotate_signing_key(make_rotation(two), revoked_nodes=())
        assert one.trust.version == two.trust.version == known
        assert one.authority.signing_key.seed == CLUSTER.authority.signing_key.seed


async def test_second_key_rotation_raises_conflict_while_first_is_running(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Simulate a user who interrupts the command and runs it again."""
    async with open_schedulers(FakeRpcNetwork(), running=(0, 1, 2)) as nodes:
        done: list[tuple[int, int]] = []

        async def first() -> None:
            done.append(
                await nodes[0].rotate_signing_key(make_rotation(nodes[0]), revoked_nodes=())
            )

        async with trio.open_nursery() as nursery:
            nursery.start_soon(first)
            await trio.sleep(0.01)
            with pytest.raises(Conflict):
                await nodes[0].rotate_signing_key(
                    make_rotation(nodes[0], b"another"), revoked_nodes=()
                )
        assert done == [(3, 3)]
        assert await nodes[0].rotate_signing_key(
            make_rotation(nodes[0], b"another"), revoked_nodes=()
        ) == (3, 3)


async def test_concurrent_key_rotations_converge_on_one_key(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_schedulers(FakeRpcNetwork(), running=(0, 1, 2)) as nodes:
        await trio.sleep(3.0)
        rivals = [make_rotation(nodes[0], name) for name in (b"one", b"two")]
        winner, loser = sorted(rivals, key=lambda new: new.transitional_keys.payload, reverse=True)
        conflicts: list[Conflict] = []

        async def lose() -> None:
            try:
                await nodes[1].rotate_signing_key(loser, revoked_nodes=())
            except Conflict as error:
                conflicts.append(error)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(lose)
            assert await nodes[0].rotate_signing_key(winner, revoked_nodes=()) == (3, 3)
        assert conflicts
        await trio.sleep(10.0)
        assert {node.authority.signing_key.seed for node in nodes} == {winner.seed}
        assert {len(node.trust.signing_keys) for node in nodes} == {1}


async def test_key_rotation_recovers_from_exhausted_policy_numbers(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_schedulers(FakeRpcNetwork(), running=(0, 1)) as nodes:
        policy = nodes[0].trust.policy
        assert policy is not None
        last = structs.replace(policy, number=MAX_POLICY_NUMBER)
        await nodes[0].apply_update(None, sign_policy(last, CLUSTER.authority.signing_key))
        await nodes[0].rotate_signing_key(make_rotation(nodes[0]), revoked_nodes=[node_id(2)])
        await nodes[0].amend_policy(write="anyone")
        await trio.sleep(5.0)
        assert nodes[1].trust.policy is not None
        assert nodes[1].trust.policy.write == "anyone"
        assert nodes[1].trust.policy.revoked_nodes == (node_id(2),)


@pytest.mark.parametrize("is_silent", [False, True])
async def test_compromised_scheduler_cannot_block_certificate_renewal(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, is_silent: bool
) -> None:
    """The attacker remains a scheduler until the old key is retired, and is contacted first."""
    monkeypatch.setattr("gossipcache.node.cluster.policy_sync.CERTIFICATE_RENEWAL_TIMEOUT_S", 1.0)
    async with open_schedulers(FakeRpcNetwork(), running=(0, 2)) as nodes:
        thief = nodes[1]
        void = await thief._issue_certificate(
            thief.authority, identity(2).public_key, frozenset(("peer",))
        )

        async def answer(_peer: Peer, _message: CertificateRenewalRequest) -> EnrollmentResponse:
            await trio.sleep(60.0 * is_silent)
            return void

        cast(Any, thief._rpc).handlers[CertificateRenewalRequest] = answer
        await trio.sleep(5.0)
        await nodes[0].rotate_signing_key(make_rotation(nodes[0]), revoked_nodes=())
        assert nodes[0].trust.has_current_admission(node_id(2))


async def test_certificate_renewal_succeeds_when_disk_is_full(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_schedulers(FakeRpcNetwork(), running=(0, 1)) as nodes:
        disk = nodes[1]._env.disk
        assert isinstance(disk, SimDisk)
        room, disk.medium.capacity_bytes = disk.medium.capacity_bytes, 0
        assert await nodes[0].rotate_signing_key(
            make_rotation(nodes[0]), revoked_nodes=[node_id(2)]
        ) == (
            2,
            2,
        )
        disk.medium.capacity_bytes = room
        await trio.sleep(120.0)
        assert load_trust(nodes[1]).version == nodes[0].trust.version
        disk.medium.capacity_bytes = 0
        await nodes[0].amend_policy(write="anyone")
        await trio.sleep(5.0)
        disk.medium.capacity_bytes = room
        await trio.sleep(120.0)
        assert load_trust(nodes[1]).policy == nodes[0].trust.policy
        data = disk.get_file(PurePath("/cluster.json"))
        assert data is not None
        assert decode_credentials(data, "the file") == nodes[1].credentials
        assert nodes[1].authority.signing_key.seed == nodes[0].authority.signing_key.seed


async def test_sync_with_updates_whichever_node_is_behind(
    autojump_clock: trio.testing.MockClock,
) -> None:
    board = FakeRpcNetwork()
    async with open_schedulers(board) as (one, two, three):
        await one.sync_policy_with(node_id(1), two.trust.version)
        assert board.sent == [], "both know the same"
        await one.amend_policy(write="anyone")
        await one.sync_policy_with(node_id(1), two.trust.version)
        assert two.trust.version == one.trust.version
        await three.sync_policy_with(node_id(0), one.trust.version)
        assert three.trust.version == one.trust.version


async def test_ensure_policy_fetches_newer_policy(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_schedulers(FakeRpcNetwork()) as (one, two, _three):
        policy = await one.amend_policy(write="anyone")
        await two.ensure_policy(policy.number)
        assert two.trust.policy == policy
        with pytest.raises(NotReady):
            await two.ensure_policy(policy.number + 1)


async def test_scheduler_retries_signing_key_request_until_it_succeeds(
    autojump_clock: trio.testing.MockClock,
) -> None:
    board = FakeRpcNetwork()
    async with open_schedulers(board, running=(0, 1, 2)) as nodes:
        for number in (0, 1):
            board.silence(node_id(number))
        await trio.sleep(10.0)
        with pytest.raises(NotReady):
            _ = nodes[2].authority
        board.revive(node_id(0), node_id(1))
        await trio.sleep(5.0)
        assert nodes[2].authority.signing_key.seed == nodes[0].authority.signing_key.seed
        asked = len(board.sent)
        await trio.sleep(60.0)
        assert len(board.sent) == asked, "nodes that have all they need ask nobody"
