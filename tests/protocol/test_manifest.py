"""Tests for the limits on manifests, which any member can sign."""

from typing import Any

import pytest

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.errors import ProtocolError
from gossipcache.protocol.blob import MAX_LEAVES
from gossipcache.protocol.layout import MAX_LISTING_BYTES
from gossipcache.protocol.manifest import MAX_METADATA_BYTES, MAX_PIECES, verify_manifest
from tests.fakes.manifests import make_signed_manifest

TREE = {"kind": "tree", "digest": f"tree:{'0' * 64}", "leaf_size": 2**20}


@pytest.mark.parametrize(
    ("fields", "over_limit"),
    [
        ({"size": 16 * 4096, "leaf_size": 1}, {"size": 16 * 4096 + 1}),
        ({"size": MAX_LEAVES * 2**20, "leaf_size": 2**20}, {"size": MAX_LEAVES * 2**20 + 1}),
        ({"size": MAX_PIECES * 2**24, "leaf_size": 2**24}, {"size": MAX_PIECES * 2**24 + 1}),
        (
            {"metadata": (("a", "x" * (MAX_METADATA_BYTES - 1)),)},
            {"metadata": (("ab", "x" * (MAX_METADATA_BYTES - 1)),)},
        ),
        (
            {**TREE, "size": 2**30, "listing_size": MAX_LISTING_BYTES},
            {"listing_size": MAX_LISTING_BYTES + 1},
        ),
        ({**TREE, "size": 1, "listing_size": 1}, {"listing_size": 0}),
    ],
    ids=["small pieces", "leaves", "pieces", "metadata", "listing", "no listing"],
)
def test_verify_manifest_enforces_size_limits(
    fields: dict[str, Any], over_limit: dict[str, Any]
) -> None:
    """Without these limits, a manifest with millions of pieces could stall every node."""
    largest, larger = make_signed_manifest(**fields), make_signed_manifest(**fields | over_limit)
    assert verify_manifest(largest.signed, LOOPBACK_CLUSTER.cluster_id).manifest == largest.manifest
    with pytest.raises(ProtocolError):
        verify_manifest(larger.signed, LOOPBACK_CLUSTER.cluster_id)


@pytest.mark.parametrize(
    "segments",
    [
        ((0, 160, True),),
        ((11, 160, False),),
        ((10, 159, True),),
        ((10, 0, False),),
        ((10, 161, True), (170, 160, False)),
        ((240, 161, False),),
    ],
    ids=["in listing", "unaligned", "small file", "empty run", "overlapping", "past end"],
)
def test_verify_manifest_rejects_bad_segments(segments: tuple[tuple[int, int, bool], ...]) -> None:
    fields: dict[str, Any] = TREE | {"size": 405, "listing_size": 5, "leaf_size": 10}
    valid = make_signed_manifest(**fields, segments=((10, 161, True), (180, 1, False)))
    verify_manifest(valid.signed, LOOPBACK_CLUSTER.cluster_id)
    invalid = make_signed_manifest(**fields, segments=segments)
    with pytest.raises(ProtocolError):
        verify_manifest(invalid.signed, LOOPBACK_CLUSTER.cluster_id)
