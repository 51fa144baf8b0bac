"""Tests that no front end ignores the conditions of a read."""

import pytest

from tests.gateway.conftest import GatewayClient
from tests.gateway.oci.test_api import digest_of, push_blob, push_image

pytestmark = pytest.mark.slow

LONG_AGO = "Sat, 01 Jan 2000 00:00:00 GMT"
FILE_URLS = (
    "/cache/team/file",
    "/cache/team/model/weights",
    "/s3/team/file",
    "/team/model/resolve/main/weights",
    "/team/model/resolve/main/empty",
    "/v2/app/manifests/v1",
    f"/v2/app/blobs/{digest_of(b'layer')}",
)


@pytest.fixture(scope="module")
def gateway(
    gateways: tuple[GatewayClient, GatewayClient], tmp_path_factory: pytest.TempPathFactory
) -> GatewayClient:
    one, two = gateways
    model = tmp_path_factory.mktemp("model")
    (model / "weights").write_bytes(b"weights")
    (model / "empty").touch()
    one.node.import_file(model, "team/model")
    one.node.import_bytes(b"content", "team/file")
    push_image(one, "v1")
    push_blob(one, b"layer")
    return two


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize("url", FILE_URLS)
def test_read_honors_conditions(gateway: GatewayClient, method: str, url: str) -> None:
    whole = gateway(method, url)
    assert gateway(method, url, None, {"If-Match": whole.headers["etag"]}).status == 200
    for condition in ({"If-Match": '"other"'}, {"If-Unmodified-Since": LONG_AGO}):
        assert gateway(method, url, None, {"Range": "bytes=1-", **condition}).status == 412
    for validator in ('"other"', LONG_AGO):
        response = gateway(method, url, None, {"Range": "bytes=1-", "If-Range": validator})
        assert (response.status, response.body) == (200, whole.body)


@pytest.mark.parametrize(
    "url", ["/cache/team/", "/api/models/team/model/tree/main", "/v2/_catalog", "/v2/app/tags/list"]
)
def test_listing_matches_no_etag(gateway: GatewayClient, url: str) -> None:
    assert gateway("GET", url, None, {"If-Match": "*"}).status == 200
    assert gateway("GET", url, None, {"If-Match": '"other"'}).status == 412
