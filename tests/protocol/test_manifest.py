"""Tests for the limits on manifests, which any member can sign."""

from __future__ import annotations

from typing import Any

import pytest

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.errors import ProtocolError
from gossipcache.protocol.manifest import MAX_LISTING_BYTES, MAX_PIECES, verify_manifest
from tests.fakes.manifests import make_signed_manifest

TREE = {"kind": "tree", "digest": f"tree:{'0' * 64}", "piece_size": 2**20}


@pytest.mark.parametrize(
    ("fields", "over_limit"),
    [
        ({"size": 4096, "piece_size": 1}, {"size": 4097}),
        ({"size": MAX_PIECES * 2**16, "piece_size": 2**16}, {"size": MAX_PIECES * 2**16 + 1}),
        (
            {**TREE, "size": 2**30, "listing_size": MAX_LISTING_BYTES},
            {"listing_size": MAX_LISTING_BYTES + 1},
        ),
    ],
    ids=["small pieces", "pieces", "listing"],
)
def test_verify_manifest_enforces_size_limits(
    fields: dict[str, Any], over_limit: dict[str, Any]
) -> None:
    """Without these limits, a manifest with millions of pieces could stall every node."""
    largest, larger = make_signed_manifest(**fields), make_signed_manifest(**fields | over_limit)
    assert verify_manifest(largest.signed, LOOPBACK_CLUSTER.cluster_id).manifest == largest.manifest
    with pytest.raises(ProtocolError):
        verify_manifest(larger.signed, LOOPBACK_CLUSTER.cluster_id)
