"""Tests for S3 at the root of the port, and for presigned URLs in browsers."""

import hmac
import time
from base64 import b64encode
from urllib.parse import urlencode

import pytest

from gossipcache.gateway.s3.sigv4 import ALGORITHM, parse_sigv4
from gossipcache.httpd.exchange import HttpRequest
from gossipcache.model.units import format_utc
from tests.gateway.conftest import READ_TOKEN, WRITE_TOKEN, GatewayClient
from tests.gateway.s3.test_api import Gateways, send_signed, xml_texts

CROSS_SITE = {"origin": "https://app.example", "sec-fetch-site": "cross-site"}
PREFLIGHT = CROSS_SITE | {
    "access-control-request-method": "PUT",
    "access-control-request-headers": "content-type",
}


def presign(gateway: GatewayClient, method: str, path: str, token: str, valid_s: int = 600) -> str:
    now = format_utc(time.time()).translate(str.maketrans(" ", "T", "-:"))
    query = {
        "X-Amz-Algorithm": ALGORITHM,
        "X-Amz-Credential": f"any/{now[:8]}/any/s3/aws4_request",
        "X-Amz-Date": now,
        "X-Amz-Expires": str(valid_s),
        "X-Amz-SignedHeaders": "host",
    }
    target, headers = f"{path}?{urlencode(query)}", {"host": gateway.address}
    parsed = parse_sigv4(HttpRequest(method, (), tuple(query.items()), headers, None, target))
    assert parsed is not None
    signature = hmac.digest(parsed.derive_key(token), parsed.string_to_sign.encode(), "sha256")
    return f"{target}&X-Amz-Signature={signature.hex()}"


@pytest.mark.slow
@pytest.mark.parametrize("bucket", ["backups", "cache", "api", "s3-prefixed"])
def test_signed_request_is_served_at_root(token_gateway: GatewayClient, bucket: str) -> None:
    now, path = time.time(), f"/{bucket}/key"
    assert send_signed(token_gateway, "PUT", path, b"data", WRITE_TOKEN, now).status == 200
    assert send_signed(token_gateway, "GET", f"/s3{path}", b"", READ_TOKEN, now).body == b"data"
    assert token_gateway("GET", presign(token_gateway, "GET", path, READ_TOKEN)).body == b"data"
    assert bucket in xml_texts(send_signed(token_gateway, "GET", "/", b"", READ_TOKEN, now), "Name")
    expires = str(int(now) + 600)
    signature = hmac.digest(READ_TOKEN.encode(), f"GET\n\n\n{expires}\n{path}".encode(), "sha1")
    query = {"AWSAccessKeyId": "any", "Expires": expires, "Signature": b64encode(signature)}
    assert token_gateway("GET", f"{path}?{urlencode(query)}").body == b"data"


@pytest.mark.slow
def test_root_request_gets_s3_error_when_signature_is_wrong(token_gateway: GatewayClient) -> None:
    refused = send_signed(token_gateway, "GET", "/cache/key", b"", "wrong", time.time())
    assert (refused.status, xml_texts(refused, "Code")) == (403, ["SignatureDoesNotMatch"])


@pytest.mark.slow
def test_unsigned_request_is_not_served_at_root(gateways: Gateways) -> None:
    one, _ = gateways
    one("PUT", "/s3/unsigned/key", b"data")
    assert one("GET", "/unsigned/key").status == 404


@pytest.mark.slow
def test_presigned_url_can_be_used_from_other_site(token_gateway: GatewayClient) -> None:
    url = presign(token_gateway, "PUT", "/browser/key", WRITE_TOKEN)
    preflight = token_gateway("OPTIONS", url, headers=PREFLIGHT)
    assert "PUT" in preflight.headers["access-control-allow-methods"]
    assert preflight.headers["access-control-allow-headers"] == "content-type"
    for response in (preflight, token_gateway("PUT", url, b"data", CROSS_SITE)):
        assert (response.status, response.headers["access-control-allow-origin"]) == (200, "*")
        assert "access-control-allow-credentials" not in response.headers


@pytest.mark.slow
def test_other_site_can_read_error_when_url_has_expired(token_gateway: GatewayClient) -> None:
    url = presign(token_gateway, "GET", "/browser/key", READ_TOKEN, valid_s=0)
    refused = token_gateway("GET", url, headers=CROSS_SITE)
    assert (refused.status, refused.headers["access-control-allow-origin"]) == (403, "*")


@pytest.mark.slow
def test_other_site_cannot_use_password_of_browser(token_gateway: GatewayClient) -> None:
    password = b64encode(f"any:{WRITE_TOKEN}".encode()).decode()
    headers = CROSS_SITE | {"authorization": f"Basic {password}"}
    forged = presign(token_gateway, "PUT", "/s3/browser/forged", "guess")
    for url in (forged, "/s3/browser/forged", "/s3/browser/forged?X-Amz-Signature=a"):
        assert token_gateway("PUT", url, b"", headers).status == 403
    assert token_gateway("OPTIONS", "/s3/browser/forged", headers=PREFLIGHT).status == 403


@pytest.mark.slow
def test_other_site_is_refused_when_gateway_has_no_tokens(gateways: Gateways) -> None:
    one, _ = gateways
    url = presign(one, "PUT", "/browser/key", "guess")
    for response in (one("OPTIONS", url, headers=PREFLIGHT), one("PUT", url, b"", CROSS_SITE)):
        assert response.status == 403
        assert "access-control-allow-origin" not in response.headers


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "headers", "status"),
    [
        ("x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32", {}, 200),
        ("X-Amz-Checksum-Crc64nvme=AAAAAAAAAAA%3D", {}, 200),
        ("x-amz-checksum-crc32=AAAAAQ%3D%3D", {}, 400),
        ("x-amz-checksum-crc32=AAAAAA%3D%3D", {"x-amz-checksum-crc32": "AAAAAA=="}, 400),
    ],
)
def test_put_ignores_only_the_checksum_of_an_empty_body_in_its_query(
    gateways: Gateways, tmp_path, query, headers, status
) -> None:
    one, _ = gateways
    path = f"/s3/browser/{tmp_path.name}"
    assert one("PUT", f"{path}?{query}", b"data", headers).status == status
    assert (one("GET", path).body == b"data") == (status == 200)
