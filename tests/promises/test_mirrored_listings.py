"""A mirror passes on its origin's listing, or fails. It answers neither "none" nor an old one.

Each row is a listing, which has succeeded once. The columns are what the origin does next.
"""

from collections.abc import Iterator

import pytest

from gossipcache.testing import cluster
from tests.fakes.origin import FakeHub, OriginRequest, OriginResponse
from tests.gateway.conftest import GatewayClient

pytestmark = pytest.mark.slow

JSON_HEADERS = {"content-type": "application/json"}
ROWS = {
    "bucket v1": "/s3/data",
    "bucket v2": "/s3/data?list-type=2",
    "tags": "/v2/team/app/tags/list?ns={host}",
    "referrers": f"/v2/team/app/referrers/sha256:{'0' * 64}?ns={{host}}",
    "Hub refs": "/api/models/me/model/refs",
}
FAULTS = {
    "is down": OriginResponse(503),
    "limits the rate": OriginResponse(429),
    "refuses": OriginResponse(403, b'{"errors": [{"code": "DENIED"}]}', JSON_HEADERS),
    "sends a web page": OriginResponse(200, b"<html><body>Log in</body></html>"),
    "sends an error as a success": OriginResponse(200, b'{"errors": []}', JSON_HEADERS),
}


class Origins(FakeHub):
    """A Hub, a registry and a bucket."""

    def route(self, request: OriginRequest) -> OriginResponse:
        if self.rejection is None and request.path == "/data":
            return OriginResponse(body=b"<ListBucketResult/>")
        if self.rejection is None and request.path.startswith("/v2/"):
            return OriginResponse(body=b'{"tags": ["v1"], "manifests": []}')
        return super().route(request)


@pytest.fixture(scope="module")
def origins() -> Iterator[Origins]:
    with Origins({"config": b"{}"}) as origins:
        yield origins


@pytest.fixture(scope="module")
def gateway(origins: Origins) -> Iterator[GatewayClient]:
    settings = {
        "gateway.listen": "127.0.0.1:0",
        "gateway.hub_origin": origins.address,
        "gateway.oci_origins": [origins.address],
        "gateway.s3_origins": [f"{origins.address}/data"],
    }
    with pytest.MonkeyPatch.context() as patch:
        # With these, the node looks for credentials nowhere else.
        patch.setenv("AWS_ACCESS_KEY_ID", "node")
        patch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        with cluster(1, settings) as (node,):
            yield GatewayClient(node)


@pytest.mark.parametrize("row", ROWS)
def test_mirrored_listing_fails_when_origin_gives_none(
    subtests: pytest.Subtests, origins: Origins, gateway: GatewayClient, row: str
) -> None:
    url = ROWS[row].format(host=origins.address.removeprefix("http://"))
    origins.rejection = None
    assert gateway("GET", url).status == 200
    for fault, response in FAULTS.items():
        origins.rejection = response
        with subtests.test(fault):
            assert gateway("GET", url).status in (403, 429, 502, 503)
