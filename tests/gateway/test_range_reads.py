"""Tests that a range request downloads only the pieces that it covers."""

import hashlib
import os

import pytest

from gossipcache.protocol.blob import LEAF_BYTES, choose_leaf_size
from gossipcache.requests import StatusRequest
from gossipcache.testing import cluster
from tests.e2e.cluster import wait_until
from tests.fakes.origin import COMMIT, FakeHub
from tests.gateway.conftest import GatewayClient

Gateways = tuple[GatewayClient, GatewayClient]

SIZE = 12 * 2**20
PIECE_BYTES = choose_leaf_size(SIZE, LEAF_BYTES)

pytestmark = pytest.mark.slow


def read_metric(gateway: GatewayClient, name: str) -> int:
    return gateway.node.client.send(StatusRequest()).metrics.get(name, 0)


def count_received_bytes(gateway: GatewayClient) -> int:
    """Return what the node has received, once it has stopped downloading in the background."""
    wait_until(lambda: not read_metric(gateway, "downloads"), "the downloads have ended")
    return read_metric(gateway, "received_bytes_piece")


def test_range_request_downloads_only_its_pieces(gateways: Gateways) -> None:
    one, two = gateways
    plain, stored, layer = (os.urandom(SIZE) for _ in range(3))
    files = [
        ("/cache/", "plain", plain),
        ("/s3/", "bucket/key", stored),
        ("/v2/app/blobs/", f"sha256:{hashlib.sha256(layer).hexdigest()}", layer),
    ]
    start, stop = 5 * PIECE_BYTES - 10, 6 * PIECE_BYTES + 10
    before = count_received_bytes(two)
    for prefix, name, data in files:
        one.node.import_bytes(data, name)
        got = two("GET", prefix + name, headers={"Range": f"bytes={start}-{stop - 1}"})
        assert (got.status, got.body) == (206, data[start:stop])
    assert count_received_bytes(two) - before == len(files) * 3 * PIECE_BYTES


def test_range_request_downloads_only_its_piece_when_another_node_has_mirrored_file() -> None:
    data, path = os.urandom(SIZE), f"/me/model/resolve/{COMMIT}/weights"
    with FakeHub({"weights": data}) as hub:
        settings = {"gateway.listen": "127.0.0.1:0", "gateway.hub_origin": hub.address}
        with cluster(nodes=3, settings=settings) as nodes:
            first, *others = map(GatewayClient, nodes)

            def is_mirrored() -> bool:
                assert first("GET", path).body == data
                return read_metric(first, "mirror_downloads_hub_hit") > 0

            wait_until(is_mirrored, "the file has been published")
            for other in others:
                assert other("GET", path, headers={"Range": "bytes=-10"}).body == data[-10:]
            # One of them may have been chosen to keep the second copy.
            assert min(map(count_received_bytes, others)) == PIECE_BYTES


def test_file_is_cached_when_ranges_have_covered_it(gateways: Gateways) -> None:
    one, two = gateways
    data, part_bytes = os.urandom(12 * LEAF_BYTES), 2_500_000
    one.node.import_bytes(data, "bucket/parts")
    before = count_received_bytes(two)
    for start in range(0, len(data), part_bytes):
        headers = {"Range": f"bytes={start}-{start + part_bytes - 1}"}
        got = two("GET", "/s3/bucket/parts", headers=headers)
        assert got.body == data[start : start + part_bytes]
    assert two("GET", "/s3/bucket/parts").body == data
    assert count_received_bytes(two) - before == len(data)
