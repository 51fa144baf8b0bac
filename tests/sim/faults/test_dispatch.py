"""Tests for errors raised by fault handlers."""

import pytest

from gossipcache.errors import EncodeError, NodeUnreachable
from gossipcache.model.ids import NodeId
from gossipcache.protocol.codec import encode
from gossipcache.protocol.messages.membership import Gossip
from sim.cluster.cluster import SimCluster
from sim.faults import Kill
from sim.faults.injection import dispatch
from sim.faults.injection.dispatch import HitCounter, Injection, apply_fault, no_hits
from tests.node.harness import run_in_cluster


def test_apply_fault_propagates_encode_error(monkeypatch: pytest.MonkeyPatch) -> None:
    async def encode_invalid_message(_injection: Injection, _fault: Kill) -> HitCounter:
        encode(Gossip(cluster_id=b"too long for a cluster ID", sender=NodeId(b"")))
        return no_hits

    async def test(cluster: SimCluster) -> None:
        with pytest.raises(EncodeError):
            await apply_fault(Injection(cluster), Kill(node="n0"))

    monkeypatch.setattr(dispatch, "_HANDLERS", {Kill: encode_invalid_message})
    run_in_cluster(test, nodes=2)


def test_apply_fault_has_no_hits_when_target_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail_to_connect(_injection: Injection, _fault: Kill) -> HitCounter:
        raise NodeUnreachable("connection to n0 is closed")

    async def test(cluster: SimCluster) -> None:
        count_hits = await apply_fault(Injection(cluster), Kill(node="n0"))
        assert count_hits() == 0

    monkeypatch.setattr(dispatch, "_HANDLERS", {Kill: fail_to_connect})
    run_in_cluster(test, nodes=2)
