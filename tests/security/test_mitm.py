"""Tests for man-in-the-middle attacks between two nodes."""

import pytest

from gossipcache.auth.credentials import Credentials
from gossipcache.errors import ClusterMismatch, NodeUnreachable
from gossipcache.net.interface import Side
from gossipcache.protocol.signing import Identity
from gossipcache.system.env import ByteStream
from tests.fakes.authority import FakeCluster
from tests.net.harness import (
    EchoRequest,
    EchoResponse,
    Wrap,
    intercept,
    make_node,
    make_tls,
    passthrough,
    run_nodes,
)

CLUSTER = FakeCluster()
ATTACKER = Identity(b"attacker".ljust(32, b"."))
MARK = "what nobody else may read"


def terminate_tls(credentials: Credentials) -> Wrap:
    """Return a wrapper that terminates TLS on both sides with the attacker's certificate."""
    tls = make_tls(ATTACKER, credentials)

    async def wrap(stream: ByteStream, side: Side) -> ByteStream:
        if side == "dialler":
            return (await tls.connect(stream, "control")).stream
        return (await tls.accept(stream)).stream

    return wrap


async def test_passive_eavesdropper_sees_no_plaintext() -> None:
    victim, target = make_node(1, cluster=CLUSTER), make_node(2, cluster=CLUSTER)
    async with run_nodes(victim, target), intercept(victim, target, passthrough) as seen:
        assert await victim.echo(target, MARK) == MARK.upper()
    assert len(seen) > len(MARK)
    for plain in (MARK.encode(), MARK.upper().encode(), CLUSTER.cluster_id):
        assert plain not in seen


async def test_relay_from_other_cluster_is_refused() -> None:
    victim, target = make_node(1, cluster=CLUSTER), make_node(2, cluster=CLUSTER)
    wrap = terminate_tls(FakeCluster("another").credentials(ATTACKER))
    async with run_nodes(victim, target), intercept(victim, target, wrap):
        with pytest.raises(ClusterMismatch):
            await victim.echo(target, MARK)
    assert target.received == []


async def test_member_cannot_impersonate_other_member() -> None:
    """The attacker has a valid certificate and controls the target's address."""
    victim, target = make_node(1, cluster=CLUSTER), make_node(2, cluster=CLUSTER)
    wrap = terminate_tls(CLUSTER.credentials(ATTACKER))
    async with run_nodes(victim, target), intercept(victim, target, wrap):
        with pytest.raises(NodeUnreachable, match="different node"):
            await victim.echo(target, MARK)
    assert target.received == []


@pytest.mark.parametrize("dialler_has_it", [True, False])
async def test_cluster_mismatch_error_includes_address(
    dialler_has_it: bool,
) -> None:
    inside, outside = make_node(1, cluster=CLUSTER), make_node(2)
    dialler, acceptor = (inside, outside) if dialler_has_it else (outside, inside)
    async with run_nodes(dialler, acceptor):
        assert acceptor.address is not None
        with pytest.raises(ClusterMismatch) as raised:
            await dialler.pool.request_address(
                acceptor.address, EchoRequest(text="hi"), EchoResponse, 5
            )
    assert str(acceptor.address) in raised.value.message
    assert "gossipcache join" in str(raised.value.hint)
