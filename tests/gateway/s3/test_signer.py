"""Tests that a mirrored bucket outlives the node's credentials, and is found in any region."""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import httpx2
import pytest

from gossipcache.gateway.s3.signer import MAX_SEARCHES_PER_WINDOW, BucketSigner
from gossipcache.testing import cluster
from tests.fakes.origin import FakeOrigin, OriginRequest, OriginResponse
from tests.gateway.conftest import GatewayClient
from tests.gateway.s3.test_mirror import SECRET_KEY, FakeBucket, make_error


@pytest.fixture
def bucket() -> Iterator[FakeBucket]:
    with FakeBucket() as bucket:
        bucket.put("key", b"data")
        yield bucket


@pytest.fixture
def credentials_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the only source of credentials, which does not exist yet."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    return tmp_path / "credentials"


@pytest.fixture
def gateway(bucket: FakeBucket, credentials_file: Path) -> Iterator[GatewayClient]:
    settings = {"gateway.listen": "127.0.0.1:0", "gateway.s3_origins": f"{bucket.address}/data"}
    with cluster(1, settings) as (node,):
        yield GatewayClient(node)


def write_credentials(path: Path, secret_key: str) -> None:
    path.write_text(f"[default]\naws_access_key_id = node\naws_secret_access_key = {secret_key}\n")


@pytest.mark.slow
def test_mirror_uses_credentials_when_they_are_added_or_replaced(
    bucket: FakeBucket, gateway: GatewayClient, credentials_file: Path
) -> None:
    for bucket.secret_key in ("first", "second"):
        assert gateway("GET", "/s3/data/key").status == 403
        write_credentials(credentials_file, bucket.secret_key)
        assert gateway("GET", "/s3/data/key").body == b"data"


class FakeIssuer(FakeOrigin):
    """A container's endpoint for credentials. Like STS, it issues new keys each time."""

    def route(self, request: OriginRequest) -> OriginResponse:
        keys = {"AccessKeyId": f"key{len(self.log)}", "SecretAccessKey": SECRET_KEY, "Token": "a"}
        return OriginResponse(body=json.dumps(keys | {"Expiration": "2099-01-01T00:00Z"}).encode())


@pytest.mark.slow
@pytest.mark.usefixtures("credentials_file")
@pytest.mark.parametrize(
    ("code", "fetches"), [("AccessDenied", 1), ("InvalidAccessKeyId", MAX_SEARCHES_PER_WINDOW)]
)
def test_mirror_fetches_few_credentials_when_every_request_is_refused(
    bucket: FakeBucket, monkeypatch: pytest.MonkeyPatch, code: str, fetches: int
) -> None:
    settings = {"gateway.listen": "127.0.0.1:0", "gateway.s3_origins": f"{bucket.address}/data"}
    monkeypatch.setattr(bucket, "route", lambda _request: make_error(403, code))
    with FakeIssuer() as issuer:
        monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", issuer.address)
        with cluster(1, settings) as (node,):
            for number in range(10):
                assert GatewayClient(node)("HEAD", f"/s3/data/{number}").status == 403
    assert len(issuer.log) == fetches
    assert len(bucket.log) == 2 * 10 + fetches - 1


@pytest.mark.slow
def test_mirror_signs_for_region_that_origin_names(
    bucket: FakeBucket, gateway: GatewayClient, credentials_file: Path
) -> None:
    write_credentials(credentials_file, SECRET_KEY)
    for bucket.region, path in (("eu-west-1", "/s3/data/key"), ("eu-west-2", "/s3/data")):
        assert gateway("GET", path).status == 200
        bucket.log.clear()
        assert gateway("GET", path).status == 200
        assert len(bucket.log) == 1


@pytest.mark.slow
def test_mirror_passes_on_error_code(
    bucket: FakeBucket, gateway: GatewayClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    for path, status, code in (
        ("/s3/data/key", 400, "ExpiredToken"),
        ("/s3/data/key", 403, "InvalidAccessKeyId"),
        ("/s3/data", 404, "NoSuchBucket"),
    ):
        error = make_error(status, code)
        monkeypatch.setattr(bucket, "route", lambda _request, error=error: error)
        response = gateway("GET", path)
        assert response.status == status
        assert f"<Code>{code}</Code>".encode() in response.body


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("s3.amazonaws.com", "s3.eu-west-1.amazonaws.com"),
        ("s3.us-east-2.amazonaws.com", "s3.eu-west-1.amazonaws.com"),
        ("s3-us-west-2.amazonaws.com", "s3.eu-west-1.amazonaws.com"),
        ("s3.dualstack.us-east-2.amazonaws.com", "s3.dualstack.eu-west-1.amazonaws.com"),
        ("s3.us-east-2.example", "s3.us-east-2.example"),
    ],
)
async def test_signer_routes_to_endpoint_of_named_region(host: str, expected: str) -> None:
    signer = BucketSigner(f"https://{host}")
    await signer.renew(httpx2.Response(301, headers={"x-amz-bucket-region": "eu-west-1"}), b"")
    assert signer.route(httpx2.URL(f"https://{host}/data/key")) == f"https://{expected}/data/key"
