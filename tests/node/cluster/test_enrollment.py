"""Tests for enrolling nodes that have an invite token but no certificate."""

import dataclasses
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from gossipcache.auth.invites import InviteClaims, InviteRole, sign_invite_claims
from gossipcache.auth.trust import hash_root_certificate, load_trust_store
from gossipcache.errors import NotPermitted, QuorumLost
from gossipcache.model.ids import Address, NodeId
from gossipcache.node.audit import AuditLog
from gossipcache.node.cluster.enrollment import PENDING_SCHEDULER_TTL_S, EnrollmentServer
from gossipcache.node.members import Members
from gossipcache.protocol.codec import Message, decode, encode
from gossipcache.protocol.messages.enrollment import (
    JOIN_DOMAIN,
    EnrollmentClaim,
    EnrollmentRequest,
    EnrollmentResponse,
    RootCertificateRequest,
    RootCertificateResponse,
)
from gossipcache.protocol.messages.rpc import HandshakeRefusal
from gossipcache.protocol.signing import Identity
from gossipcache.system.concurrency import map_concurrent, result_or_error
from gossipcache.system.real_env import create_real_env
from tests.fakes.authority import FakeCluster
from tests.net.memory import stream_pair
from tests.node.harness import SimCluster, run_in_cluster

CLUSTER = FakeCluster()
KEY = CLUSTER.authority.signing_key
ROOT_HASH = hash_root_certificate(CLUSTER.authority.root)
JOINING_NODE = Identity(b"newcomer".ljust(32, b"."))
NOW = 1_800_000_000.0
RESPONSE_TYPES: Any = RootCertificateResponse | EnrollmentResponse | HandshakeRefusal


def make_server(schedulers: int = 1, **settings: Any) -> EnrollmentServer:
    """Create an enrollment server for a cluster with this scheduler count and policy."""
    identity = Identity(b"s" * 32)
    credentials = CLUSTER.credentials(identity, **settings)
    trust = load_trust_store(credentials)
    trust.verify_claims(identity.node_id, credentials.admission)
    known = [Identity(bytes((number,)) * 32).node_id for number in range(schedulers)]
    env = dataclasses.replace(create_real_env(), wall_time=lambda: NOW)
    policy: Any = SimpleNamespace(credentials=credentials, trust=trust, authority=CLUSTER.authority)
    me = SimpleNamespace(addresses=[Address("10.0.0.1", 1)])
    membership = Mock(schedulers=known.copy, members=tuple, me=me)
    members = Members(env, identity.node_id, membership, trust, Mock())
    return EnrollmentServer(env, policy, membership, members, Mock(), AuditLog("scheduler"), Mock())


async def send_request(server: EnrollmentServer, message: Message) -> Any:
    ours, theirs = stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.serve_connection, theirs)
        data = encode(message)
        await ours.send_all(len(data).to_bytes(4) + data)
        size = int.from_bytes(await ours.receive_some(4))
        response = decode(bytes(await ours.receive_some(size)), RESPONSE_TYPES)
        await ours.aclose()
    return response


def make_request(
    roles: InviteRole = InviteRole.PEER,
    *,
    invite: bytes = b"12345",
    ends_at: float | None = None,
    key: Identity = KEY,
    cluster: bytes = ROOT_HASH,
    identity: Identity = JOINING_NODE,
) -> EnrollmentRequest:
    token = sign_invite_claims(key, InviteClaims(invite, roles, ends_at))
    return EnrollmentRequest(
        request=identity.sign(JOIN_DOMAIN, encode(EnrollmentClaim(token, cluster)))
    )


async def test_root_certificate_requires_no_authentication() -> None:
    response = await send_request(make_server(), RootCertificateRequest())
    assert hash_root_certificate(response.certificate) == ROOT_HASH


@pytest.mark.parametrize(
    ("roles", "schedulers", "given"),
    [
        (InviteRole.PEER, 1, ("peer",)),
        (InviteRole.SCHEDULER, 99, ("peer", "scheduler")),
        (InviteRole.AUTO, 4, ("peer", "scheduler")),
        (InviteRole.AUTO, 5, ("peer", "scheduler")),
    ],
)
async def test_roles_depend_on_invite_and_scheduler_count(
    roles: InviteRole, schedulers: int, given: tuple[str, ...]
) -> None:
    response = await send_request(make_server(schedulers), make_request(roles))
    assert response.credentials.roles == given
    assert response.credentials.signing_seed == (KEY.seed if "scheduler" in given else b"")
    assert response.is_standby == (schedulers == 5)
    assert response.members == ("10.0.0.1:1",)


async def test_pending_enrollments_count_toward_scheduler_limit() -> None:
    server, roles = make_server(1), InviteRole.AUTO
    keys = [Identity(b"key %d" % number + bytes(27)) for number in range(8)]
    responses = [await send_request(server, make_request(roles, identity=key)) for key in keys]
    assert [response.is_standby for response in responses] == [False] * 4 + [True] * 4
    again = await send_request(server, make_request(roles, identity=keys[0]))
    assert not again.is_standby


async def test_scheduler_slots_are_reused_after_pending_ttl(autojump_clock: MockClock) -> None:
    """Simulate a cloud cluster whose machines are replaced over time."""
    server, roles = make_server(1), InviteRole.AUTO
    for turn in range(3):
        keys = [Identity(b"key %d %d" % (turn, number) + bytes(25)) for number in range(5)]
        responses = [await send_request(server, make_request(roles, identity=key)) for key in keys]
        assert [response.is_standby for response in responses] == [False] * 4 + [True]
        await trio.sleep(PENDING_SCHEDULER_TTL_S)  # None of these nodes remains a member.


@pytest.mark.parametrize(
    ("asked", "settings", "reason"),
    [
        (make_request(ends_at=NOW - 1), {}, "expired"),
        (make_request(key=JOINING_NODE), {}, "no longer valid"),
        (make_request(cluster=bytes(32)), {}, "different cluster"),
        (make_request(), {"closed_invites": [b"12345"]}, "revoked"),
        (make_request(), {"revoked_nodes": [JOINING_NODE.node_id]}, "revoked"),
        (make_request(), {"admission": "closed"}, "closed to new nodes"),
    ],
)
async def test_refusal_includes_reason(
    asked: EnrollmentRequest, settings: dict[str, Any], reason: str
) -> None:
    response = await send_request(make_server(**settings), asked)
    assert response.code == "not_permitted"
    assert reason in response.message


async def test_enrollment_is_rate_limited_per_invite(
    monkeypatch: pytest.MonkeyPatch, mock_clock: MockClock
) -> None:
    monkeypatch.setattr("gossipcache.node.cluster.enrollment.JOINS_BURST", 2.0)
    server = make_server()
    responses = [await send_request(server, make_request()) for _ in range(20)]
    refused = [response for response in responses if isinstance(response, HandshakeRefusal)]
    assert refused
    assert {response.code for response in refused} == {"busy"}
    assert isinstance(await send_request(server, make_request(invite=b"other")), EnrollmentResponse)


@pytest.mark.slow
async def test_refused_attempts_do_not_consume_rate_limit(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    monkeypatch.setattr("gossipcache.node.cluster.enrollment.JOINS_BURST", 2.0)
    server, admitted = make_server(), 0
    for _ in range(10):
        responses = [await send_request(server, make_request()) for _ in range(50)]
        admitted += sum(isinstance(response, EnrollmentResponse) for response in responses)
        await trio.sleep(1.0)
    assert admitted == 30  # Three per second after the initial burst.


async def use_invite(world: SimCluster, number: int) -> object:
    """Take one of an invite's three uses for joining node `number`, and return any error."""
    claims, node = InviteClaims(b"12345", InviteRole.PEER, max_uses=3), NodeId(bytes([number]) * 16)
    name = world.running_names()[number % len(world.running_names())]
    record_use = world.node(name).services.enrollment.record_invite_use
    return await world.run_on_node(
        name, lambda _: result_or_error(partial(record_use, claims, node))
    )


@pytest.mark.slow
def test_invite_admits_only_its_uses_when_nodes_join_concurrently() -> None:
    async def test(world: SimCluster) -> None:
        errors = await map_concurrent(range(9), partial(use_invite, world), limit=9)
        admitted = [number for number, error in enumerate(errors) if error is None]
        assert len(admitted) == 3
        assert sum(isinstance(error, NotPermitted) for error in errors) == 6
        assert await use_invite(world, admitted[0]) is None, "a retry needs no further use"

    run_in_cluster(test)


@pytest.mark.slow
def test_limited_invite_admits_nobody_when_records_are_degraded() -> None:
    async def test(world: SimCluster) -> None:
        for name in ("n1", "n2"):
            await world.kill(name)
        await trio.sleep(30.0)
        assert isinstance(await use_invite(world, 0), QuorumLost)

    run_in_cluster(test)
