"""Tests for mirrored buckets. `make clients` repeats the main ones with a real S3 server."""

import hashlib
import os
import threading
import time
import zlib
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from html import escape
from urllib.parse import parse_qsl, quote

import pytest

from gossipcache.gateway.mirror.names import build_mirror_name
from gossipcache.gateway.objects import MAX_RESPONSE_DELAY_S
from gossipcache.gateway.s3.sigv4 import parse_sigv4
from gossipcache.httpd.exchange import HttpRequest
from gossipcache.node.commands.single_flight import build_claim_name
from gossipcache.testing import cluster
from tests.fakes.origin import FakeOrigin, OriginRequest, OriginResponse
from tests.gateway.conftest import (
    READ_TOKEN,
    WRITE_TOKEN,
    GatewayClient,
    GatewayResponse,
    check_mirrored_row,
    write_token_file,
)

SECRET_KEY = "the node's secret key"
CONFINED_TOKEN = "token-for-one-prefix"
MODIFIED = "Sat, 01 Jan 2000 00:00:00 GMT"


def make_error(status: int, code: str, **fields: str) -> OriginResponse:
    elements = "".join(f"<{name}>{text}</{name}>" for name, text in fields.items())
    return OriginResponse(status, f"<Error><Code>{code}</Code>{elements}</Error>".encode())


class FakeBucket(FakeOrigin):
    """An S3 server with the bucket `data`, which checks signatures."""

    def __init__(self) -> None:
        super().__init__()
        self.objects: dict[str, tuple[bytes, dict[str, str]]] = {}
        self.part_bytes = 4
        """The size of the parts of an object whose ETag ends in their number."""
        self.secret_key = SECRET_KEY
        self.region = ""
        """The only region that a request may be signed for, if any."""

    def put(self, key: str, data: bytes, headers: dict[str, str] | None = None) -> None:
        standard = {"etag": f'"{hashlib.md5(data).hexdigest()}"', "last-modified": MODIFIED}
        self.objects[f"/data/{key}"] = data, standard | (headers or {})

    def route(self, request: OriginRequest) -> OriginResponse:
        query = tuple(parse_qsl(request.query, keep_blank_values=True))
        target = f"{quote(request.path)}?{request.query}"
        # Google's front end does this before the signature is checked.
        received = {**request.headers, "accept-encoding": "identity,gzip(gfe)"}
        signature = parse_sigv4(HttpRequest(request.method, (), query, received, None, target))
        if signature is None:
            return make_error(403, "AccessDenied")
        if self.region and f"/{self.region}/" not in signature.scope:
            return make_error(400, "AuthorizationHeaderMalformed", Region=self.region)
        if not signature.is_signed_by(self.secret_key):
            return make_error(403, "SignatureDoesNotMatch")
        if request.path == "/data" and request.query == "prefix=listed":
            etag = self.objects["/data/listed"][1]["etag"]
            row = f"<Contents><Key>listed</Key><ETag>{etag}</ETag></Contents>"
            return OriginResponse(body=f"<ListBucketResult>{row}</ListBucketResult>".encode())
        if request.path == "/data":
            return OriginResponse(
                body=f"<ListBucketResult>{escape(request.query)}</ListBucketResult>".encode()
            )
        if request.path not in self.objects:
            return OriginResponse(404)
        data, headers = self.objects[request.path]
        if request.headers.get("if-match", headers["etag"]) != headers["etag"]:
            return OriginResponse(412)
        number = int(dict(query).get("partNumber", 0))
        if number:
            start = (number - 1) * self.part_bytes
            part = data[start : start + self.part_bytes]
            if not part:
                return make_error(416, "InvalidPartNumber")
            described = {
                "content-range": f"bytes {start}-{start + len(part) - 1}/{len(data)}",
                "x-amz-mp-parts-count": headers["etag"].strip('"').rpartition("-")[2],
            }
            return OriginResponse(206, part, headers | described)
        return OriginResponse(200, data, dict(headers), is_file=True)


@pytest.fixture(scope="module")
def bucket() -> Iterator[FakeBucket]:
    with FakeBucket() as bucket:
        yield bucket


@pytest.fixture(scope="module")
def gateways(
    bucket: FakeBucket, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[GatewayClient]]:
    tokens = tmp_path_factory.mktemp("bucket") / "tokens"
    write_token_file(tokens)
    tokens.write_text(f"{tokens.read_text()}read {CONFINED_TOKEN} prefix=data/team/\n")
    settings = {
        "listen": "127.0.0.1:0",
        "tokens": str(tokens),
        "s3_origins": f"{bucket.address}/data",
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ACCESS_KEY_ID", "node")
        patch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
        patch.setenv("AWS_SESSION_TOKEN", "session")
        with cluster(2, {f"gateway.{key}": value for key, value in settings.items()}) as nodes:
            yield [GatewayClient(node) for node in nodes]


def send(
    gateway: GatewayClient, path: str, method: str = "GET", token: str = READ_TOKEN, **headers: str
) -> GatewayResponse:
    named = {name.replace("_", "-"): text for name, text in headers.items()}
    return gateway(method, f"/s3/{path}", None, {"Authorization": f"Bearer {token}", **named})


@pytest.mark.slow
def test_mirror_fetches_each_version_once_and_serves_last_when_origin_is_down(
    bucket: FakeBucket, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    for count in (1, 2):
        data = os.urandom(2**20 + 1)
        bucket.put("é a+b", data, {"etag": f'"version-{count}"'})
        with ThreadPoolExecutor(2) as pool:
            responses = pool.map(send, gateways, ["data/%C3%A9%20a%2Bb"] * 2)
        assert [response.body == data for response in responses] == [True, True]
        assert bucket.downloads["/data/é a+b"] == count
    monkeypatch.setattr(bucket, "is_down", True)
    assert send(gateways[0], "data/%C3%A9%20a%2Bb").body == data
    assert send(gateways[0], "data/uncached").status == 503


@pytest.mark.slow
def test_mirror_serves_no_older_version_than_it_has_listed_when_origin_is_down(
    bucket: FakeBucket, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket.put("listed", b"old")
    assert send(gateways[0], "data/listed").body == b"old"
    bucket.put("listed", b"new")
    assert send(gateways[0], "data?prefix=listed").status == 200
    monkeypatch.setattr(bucket, "is_down", True)
    assert send(gateways[0], "data/listed").status == 503
    monkeypatch.setattr(bucket, "is_down", False)
    assert send(gateways[0], "data/listed").body == b"new"


@pytest.mark.slow
def test_mirror_waits_for_listing_when_origin_is_slow(
    bucket: FakeBucket, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    newer = b"<ListBucketResult>newer</ListBucketResult>"
    assert send(gateways[0], "data?prefix=late").status == 200

    def delay(_request: OriginRequest) -> OriginResponse:
        time.sleep(MAX_RESPONSE_DELAY_S + 0.5)
        return OriginResponse(200, body=newer)

    monkeypatch.setattr(bucket, "route", delay)
    assert send(gateways[0], "data?prefix=late").body == newer


@pytest.mark.slow
def test_mirror_asks_origin_again_when_one_response_was_slow(
    bucket: FakeBucket, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket.put("slow", b"old")
    assert send(gateways[0], "data/slow").body == b"old"
    route, resumed = bucket.route, threading.Event()

    def stall(request: OriginRequest) -> OriginResponse:
        resumed.wait()
        return route(request)

    monkeypatch.setattr(bucket, "route", stall)
    try:
        assert send(gateways[0], "data/slow").body == b"old"
    finally:
        resumed.set()
    bucket.put("slow", b"new")
    assert send(gateways[0], "data/slow").body == b"new"


@pytest.mark.slow
def test_mirror_revalidates_within_ttl_only_when_object_is_known_to_have_changed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "node")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
    with FakeBucket() as bucket:
        settings = {"gateway.listen": "127.0.0.1:0", "gateway.s3_origins": f"{bucket.address}/data"}
        with cluster(1, {**settings, "gateway.s3_ttl_s": 60}) as (node,):
            get = partial(GatewayClient(node), "GET", "/s3/data/key")
            bucket.put("key", b"old")
            assert GatewayClient(node)("HEAD", "/s3/data/key").status == 200
            bucket.put("key", b"cached")
            assert get().body == b"cached", "the origin no longer has the version that we knew"
            bucket.put("key", b"newest", {"etag": '"newest"'})
            bucket.log.clear()
            assert (get().body, bucket.log) == (b"cached", [])
            assert get(headers={"If-Match": '"newest"'}).body == b"newest"


@pytest.mark.slow
def test_mirror_writes_no_claim_when_object_is_small(
    bucket: FakeBucket, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket.put("small", b"data", {"etag": '"small"'})
    name = build_mirror_name(("s3-file", bucket.address, "/data/small", '"small"', "4"))
    route, is_claimed = bucket.route, []

    def look_for_claim(request: OriginRequest) -> OriginResponse:
        is_claimed.append(gateways[0].node.exists(build_claim_name(name).cid))
        return route(request)

    monkeypatch.setattr(bucket, "route", look_for_claim)
    assert send(gateways[0], "data/small").body == b"data"
    assert gateways[1].node.exists(name.cid)
    assert is_claimed == [False, False]


@pytest.mark.slow
def test_mirror_forgets_object_when_origin_has_deleted_it(
    bucket: FakeBucket, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket.put("deleted", b"data")
    assert send(gateways[0], "data/deleted").status == 200
    del bucket.objects["/data/deleted"]
    assert b"NoSuchKey" in send(gateways[0], "data/deleted").body
    monkeypatch.setattr(bucket, "is_down", True)
    assert send(gateways[1], "data/deleted").status == 503


@pytest.mark.slow
@pytest.mark.parametrize("path", ["data?list-type=2", "data/key"])
def test_mirror_says_no_such_bucket_when_origin_lacks_it(
    bucket: FakeBucket, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    monkeypatch.setattr(bucket, "route", lambda _request: make_error(404, "NoSuchBucket"))
    response = send(gateways[0], path)
    assert response.status == 404
    assert b"<Code>NoSuchBucket</Code>" in response.body


@pytest.mark.slow
def test_mirror_asks_origin_once_when_head_finds_nothing(
    bucket: FakeBucket, gateways: list[GatewayClient]
) -> None:
    bucket.log.clear()
    assert send(gateways[0], "data/absent", "HEAD").status == 404
    assert [request.method for request in bucket.log] == ["HEAD"]


@pytest.mark.slow
def test_mirror_remembers_object_when_origin_has_refused_one_node(
    bucket: FakeBucket, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket.put("kept", b"data")
    assert send(gateways[0], "data/kept").status == 200
    monkeypatch.setattr(bucket, "route", lambda _request: OriginResponse(403))
    assert send(gateways[1], "data/kept").status == 403
    monkeypatch.setattr(bucket, "is_down", True)
    assert send(gateways[0], "data/kept").body == b"data"


@pytest.mark.slow
def test_mirror_honors_metadata_conditions_and_ranges(
    bucket: FakeBucket, gateways: list[GatewayClient]
) -> None:
    bucket.put("typed", b"0123", {"content-type": "text/csv", "x-amz-meta-a": "b"})
    part = send(gateways[0], "data/typed", range="bytes=1-2")
    assert (part.status, part.body, part.headers["content-type"]) == (206, b"12", "text/csv")
    assert (part.headers["x-amz-meta-a"], part.headers["last-modified"]) == ("b", MODIFIED)
    assert send(gateways[0], "data/typed", if_none_match=part.headers["etag"]).status == 304
    assert send(gateways[0], "data/typed", if_match='"other"').status == 412
    assert b"InvalidRange" in send(gateways[0], "data/typed", range="bytes=9-").body


@pytest.mark.slow
def test_mirror_serves_parts_as_origin_has_them_also_when_it_is_down(
    bucket: FakeBucket, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket.put("parts", b"0123456", {"etag": '"parts-2"'})
    assert b"InvalidPartNumber" in send(gateways[0], "data/parts?partNumber=3").body
    for gateway in gateways:
        parts = [send(gateway, f"data/parts?partNumber={number}") for number in (1, 2)]
        assert [(part.status, part.body) for part in parts] == [(206, b"0123"), (206, b"456")]
        assert parts[1].headers["content-range"] == "bytes 4-6/7"
        assert parts[0].headers["x-amz-mp-parts-count"] == "2"
        monkeypatch.setattr(bucket, "is_down", True)


@pytest.mark.slow
@pytest.mark.parametrize("data", [b"", b"0123456"])
def test_mirror_serves_object_as_its_only_part_when_it_was_stored_in_one_request(
    bucket: FakeBucket, gateways: list[GatewayClient], data: bytes
) -> None:
    bucket.put("whole", data)
    part = send(gateways[0], "data/whole?partNumber=1")
    assert (part.status, part.body) == (206 if data else 200, data)
    assert "x-amz-mp-parts-count" not in part.headers
    assert send(gateways[0], "data/whole?partNumber=2").status == 416


@pytest.mark.slow
@pytest.mark.parametrize(
    ("headers", "is_served"),
    [
        ({"etag": f'"{"0" * 32}"'}, False),
        ({"etag": f'"{"0" * 32}"', "x-amz-server-side-encryption": "aws:kms"}, True),
        ({"x-amz-checksum-sha256": b64encode(bytes(32)).decode()}, False),
        ({"etag": '"a-2"', "x-amz-checksum-crc32": "AAAAAA=="}, False),
        ({"etag": '"b-2"', "x-amz-checksum-crc32": "AAAAAA==-2"}, True),
        (
            {
                "etag": '"c-2"',
                "x-amz-checksum-crc32": b64encode(zlib.crc32(b"data").to_bytes(4)).decode(),
            },
            True,
        ),
    ],
)
def test_mirror_verifies_checksum_when_origin_gives_one_for_whole_object(
    bucket: FakeBucket, gateways: list[GatewayClient], headers: dict[str, str], is_served: bool
) -> None:
    key = hashlib.md5(repr(headers).encode()).hexdigest()
    bucket.put(key, b"data", headers)
    assert send(gateways[0], f"data/{key}").status == (200 if is_served else 502)


@pytest.mark.slow
def test_mirror_lists_through_origin_and_refuses_writes(gateways: list[GatewayClient]) -> None:
    assert (
        b">list-type=2&amp;prefix=a%20b%2F<"
        in send(gateways[0], "data?prefix=a+b/&list-type=2").body
    )
    assert b"<Name>data</Name>" in send(gateways[0], "").body
    for method, path in (("PUT", "data/key"), ("DELETE", "data/key"), ("DELETE", "data")):
        assert send(gateways[0], path, method, WRITE_TOKEN).status == 403
    copy = send(gateways[0], "local/key", "PUT", WRITE_TOKEN, x_amz_copy_source="data/typed")
    assert copy.status == 501


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("data/team/own", 200),
        ("data?prefix=team/", 200),
        ("data/secret", 403),
        ("data", 403),
        ("data?prefix=team", 403),
        ("data/team/../secret", 501),
        ("data/team/%2e%2e/%2e%2e/other/key", 501),
    ],
)
def test_mirror_confines_token_to_its_prefix(
    bucket: FakeBucket, gateways: list[GatewayClient], path: str, status: int
) -> None:
    bucket.put("team/own", b"own")
    bucket.put("secret", b"secret")
    assert send(gateways[0], path, token=CONFINED_TOKEN).status == status


@pytest.mark.slow
def test_mirror_sends_no_credentials_when_origin_redirects(
    bucket: FakeBucket, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket.put("moved", b"data")
    with FakeBucket() as other:
        monkeypatch.setattr(bucket, "redirect_to", other.address)
        send(gateways[0], "data/moved")
    sent = {name for request in other.log for name in request.headers}
    assert "host" in sent
    assert sent.isdisjoint(("authorization", "x-amz-security-token"))


@pytest.mark.slow
def test_mirrored_bucket_is_one_row_that_can_be_pinned_and_deleted(
    bucket: FakeBucket, gateways: list[GatewayClient]
) -> None:
    data = os.urandom(2**20 + 1)
    bucket.put("listed", data)
    assert send(gateways[0], "data/listed").body == data
    check_mirrored_row(gateways[1].node, "data", len(data))
