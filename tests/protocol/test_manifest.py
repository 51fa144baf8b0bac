"""What a manifest may say. Anybody in the cluster can sign one."""

from __future__ import annotations

from typing import Any

import pytest

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.errors import ProtocolError
from gossipcache.protocol.manifest import MAX_LISTING_BYTES, MAX_PIECES, verify_manifest
from tests.fakes.manifests import manifest_named

TREE = {"kind": "tree", "digest": f"tree:{'0' * 64}", "piece_size": 2**20}


@pytest.mark.parametrize(
    ("fields", "one_more"),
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
def test_it_has_no_more_than_a_node_can_keep_in_mind(
    fields: dict[str, Any], one_more: dict[str, Any]
) -> None:
    """A task of billions of pieces once stopped each node that looked at it for a minute. One of
    millions kept a node busy for half an hour."""
    largest, larger = manifest_named(**fields), manifest_named(**fields | one_more)
    assert verify_manifest(largest.signed, LOOPBACK_CLUSTER.cluster_id).manifest == largest.manifest
    with pytest.raises(ProtocolError):
        verify_manifest(larger.signed, LOOPBACK_CLUSTER.cluster_id)
