"""Tests that gateway traffic does not fill the store, and evicts only what is disposable."""

import hashlib
import os
import time
from collections.abc import Iterator

import pytest

from gossipcache.gateway.objects import HOLDER_PROBE_DELAY_S
from gossipcache.testing import cluster
from tests.e2e.cluster import wait_until
from tests.gateway.conftest import GatewayClient
from tests.gateway.oci.test_api import digest_of

Gateways = tuple[GatewayClient, GatewayClient]
MIB = 2**20
SETTINGS = {"gateway.listen": "127.0.0.1:0", "gateway.copies": 1, "store.quota_bytes": 16 * MIB}


@pytest.fixture(scope="module")
def small_gateways() -> Iterator[Gateways]:
    with cluster(nodes=2, settings=SETTINGS) as (one, two):
        yield GatewayClient(one), GatewayClient(two)


@pytest.fixture
def gateways(small_gateways: Gateways) -> Gateways:
    """Return two empty nodes with small stores."""
    node = small_gateways[0].node
    for task in node.list():
        node.delete(task.name)
    return small_gateways


@pytest.mark.slow
def test_put_never_fills_store_when_path_is_replaced_often(gateways: Gateways) -> None:
    one, _ = gateways
    kept = os.urandom(2 * MIB)
    assert one("PUT", "/cache/kept", kept).status == 201
    one.node.import_bytes(kept[:MIB], digest_of(kept[:MIB]))
    for is_chunked in (False, True):
        for _ in range(6):
            data = os.urandom(4 * MIB)
            assert one("PUT", "/cache/replaced", iter([data]) if is_chunked else data).status == 201
    assert one("GET", "/cache/replaced").body == data
    assert one("GET", "/cache/kept").body == kept
    assert one.node.read(digest_of(kept[:MIB])) == kept[:MIB]


@pytest.mark.slow
def test_get_evicts_superseded_content_when_store_is_full(gateways: Gateways) -> None:
    one, two = gateways
    data = os.urandom(6 * MIB)
    assert one("PUT", "/cache/file", data).status == 201
    for _ in range(3):
        assert two("PUT", "/cache/replaced", os.urandom(6 * MIB)).status == 201
    assert two("GET", "/cache/file").body == data


@pytest.mark.slow
def test_content_stays_until_its_last_name_is_deleted(gateways: Gateways) -> None:
    one, _ = gateways
    data = os.urandom(7 * MIB)
    for name in ("one", "two"):
        assert one("PUT", f"/cache/{name}", data).status == 201
    assert one("DELETE", "/cache/one").status == 204
    for _ in range(4):
        assert one("PUT", "/cache/replaced", os.urandom(3 * MIB)).status == 201
    assert one("GET", "/cache/two").body == data
    assert one("DELETE", "/cache/two").status == 204
    assert one("PUT", "/cache/large", os.urandom(10 * MIB)).status == 201


@pytest.mark.slow
def test_build_results_are_evicted_least_recently_used_first(gateways: Gateways) -> None:
    one, _ = gateways
    wheel, used = os.urandom(MIB), os.urandom(MIB)
    assert one("PUT", "/cache/wheels/a.whl", wheel).status == 201
    assert one("PUT", "/cache/build-cache/ab/used", used).status == 201
    assert one("PUT", "/cache/build-cache/ab/unused", os.urandom(MIB)).status == 201
    for number in range(10):
        data = os.urandom(2 * MIB)
        assert one("PUT", f"/cache/build-cache/cas/{number}", data).status == 201
        assert one("PUT", f"/cache/build-cache/{number}", os.urandom(MIB)).status == 201
        assert one("GET", "/cache/build-cache/ab/used").body == used
    assert one("GET", f"/cache/build-cache/cas/{number}").body == data
    assert one("GET", "/cache/build-cache/ab/unused").status == 404
    wait_until(
        lambda: b"unused" not in one("GET", "/cache/build-cache/ab/").body, "it is not listed"
    )
    assert one("GET", "/cache/wheels/a.whl").body == wheel


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 2 * MIB])
def test_get_misses_promptly_when_build_result_was_evicted(gateways: Gateways, size: int) -> None:
    one, two = gateways
    data = os.urandom(size)
    assert one("PUT", "/cache/build-cache/result", data).status == 201
    one.node.delete("build-cache/result", local=True, force=True)
    for gateway in gateways:  # A miss takes longer while the record or the cluster is new.
        assert gateway("GET", "/cache/build-cache/result").status == 404
    for gateway in gateways:
        for method in ("GET", "HEAD"):
            started_at = time.monotonic()
            assert gateway(method, "/cache/build-cache/result").status == 404
            assert time.monotonic() - started_at < HOLDER_PROBE_DELAY_S
    assert two("PUT", "/cache/build-cache/result", data).status == 201
    assert one("GET", "/cache/build-cache/result").body == data


@pytest.mark.slow
def test_get_evicts_build_result_when_another_copy_exists() -> None:
    with cluster(nodes=2, settings=SETTINGS | {"gateway.copies": 2}) as nodes:
        one, two = map(GatewayClient, nodes)
        assert two("PUT", "/cache/build-cache/result", os.urandom(10 * MIB)).status == 201
        data = os.urandom(4 * MIB)
        one.node.import_bytes(data, "file")
        two.node.import_bytes(os.urandom(4 * MIB), "filler")
        assert two("GET", "/cache/file").body == data


@pytest.mark.slow
def test_get_keeps_only_copy_of_build_result_when_store_is_full(gateways: Gateways) -> None:
    one, two = gateways
    result = os.urandom(10 * MIB)
    assert two("PUT", "/cache/build-cache/result", result).status == 201
    data = os.urandom(10 * MIB)
    digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
    one.node.import_bytes(data, digest)
    one.node.copy(digest, "file")
    for path in ("/cache/file", f"/cache/{digest}", f"/v2/app/blobs/{digest}"):
        assert two("GET", path).body == data
    assert two("GET", "/cache/build-cache/result").body == result
