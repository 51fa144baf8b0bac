"""Tests that an S3 request is either honoured in full or rejected."""

import hashlib
import http.client
import os
from base64 import b64encode
from dataclasses import replace
from urllib.parse import urlencode
from zlib import crc32

import pytest

from gossipcache.gateway.s3.multipart import MIN_PART_BYTES
from gossipcache.gateway.s3.sigv4 import parse_sigv2
from tests.gateway.conftest import LIMIT_S, WRITE_TOKEN, GatewayClient, GatewayResponse
from tests.gateway.s3.test_api import aws_example_request, xml_texts
from tests.gateway.test_auth import bearer

PAST, FUTURE = "Sat, 01 Jan 2000 00:00:00 GMT", "Thu, 01 Jan 2099 00:00:00 GMT"
KEY = "/s3/strict/key"
COPY = {"x-amz-copy-source": "strict/source"}
CHECK_INPUT = b"123456789"
CHECKSUMS = {
    # The check values from the catalogue of CRC algorithms.
    "x-amz-checksum-crc32": bytes.fromhex("cbf43926"),
    "x-amz-checksum-crc32c": bytes.fromhex("e3069283"),
    "x-amz-checksum-crc64nvme": bytes.fromhex("ae8b14860a799888"),
    **{
        f"x-amz-checksum-{name}": hashlib.new(name, CHECK_INPUT).digest()
        for name in ("md5", "sha1", "sha256", "sha512")
    },
}


@pytest.fixture(scope="module")
def gateway(gateways: tuple[GatewayClient, GatewayClient]) -> GatewayClient:
    gateways[0]("PUT", "/s3/strict/source", b"source")
    return gateways[0]


@pytest.fixture
def etag(gateway: GatewayClient) -> str:
    """Store b"first" at `KEY`, and return its ETag."""
    return gateway("PUT", KEY, b"first").headers["etag"]


def error_of(response: GatewayResponse) -> tuple[int, list[str]]:
    return response.status, xml_texts(response, "Code")


def encode_crc32(data: bytes) -> str:
    return b64encode(crc32(data).to_bytes(4, "big")).decode()


UNSUPPORTED: list[tuple[str, str, dict[str, str]]] = [
    ("DELETE", "versionId=older", {}),
    ("DELETE", "versionId=older&versionId=null", {}),
    ("DELETE", "annotation&annotationName=note", {}),
    ("DELETE", "uploads", {}),
    ("DELETE", "", {"x-amz-if-match-size": "1"}),
    ("DELETE", "", {"if-modified-since": FUTURE}),
    ("PUT", "renameObject", {"x-amz-rename-source": "strict/source"}),
    ("PUT", "partNumber=1", {}),
    ("PUT", "", {"x-amz-write-offset-bytes": "5"}),
    ("PUT", "X-Amz-Write-Offset-Bytes=5", {}),
    ("PUT", "", {"content-range": "bytes 5-9/10"}),
    ("PUT", "", {"x-amz-server-side-encryption": "AES256"}),
    ("PUT", "", {"x-amz-server-side-encryption-customer-algorithm": "AES256"}),
    ("PUT", "x-amz-object-lock-mode=COMPLIANCE", {}),
    ("PUT", "x-amz-meta-a%20b=c", {}),
    ("PUT", "", {"x-amz-acl": "public-read"}),
    ("PUT", "x-amz-acl=public-read", {}),
    ("PUT", "", COPY | {"x-amz-acl": "public-read"}),
    ("POST", "uploads", {"x-amz-acl": "public-read"}),
    ("PUT", "", {"x-amz-acl": "authenticated-read"}),
    ("PUT", "", {"x-amz-tagging": "a=b"}),
    ("PUT", "", {"x-amz-checksum-xxhash64": "AAAAAAAAAAA="}),
    ("PUT", "", {"x-amz-trailer": "x-amz-checksum-xxhash64"}),
    ("PUT", "", {"x-amz-content-sha256": "STREAMING-AWS4-ECDSA-P256-SHA256-PAYLOAD"}),
    ("PUT", "", {"x-amz-copy-source": "strict/source?versionId=older"}),
    ("PUT", "", COPY | {"x-amz-copy-source-range": "bytes=0-1"}),
    ("PUT", "uploadId=x&partNumber=1", {"if-match": '"other"'}),
    ("POST", "uploads", {"x-amz-object-lock-mode": "COMPLIANCE"}),
    ("POST", "restore", {}),
    ("GET", "versionId=older", {}),
    ("GET", "attributes", {"x-amz-object-attributes": "ETag,Owner"}),
    ("GET", "acl", {}),
    ("PUT", "acl", {"x-amz-acl": "private"}),
    ("PUT", "", {"x-amz-grant-read": "id=other"}),
    ("POST", "uploads", {"x-amz-checksum-algorithm": "XXHASH64"}),
]


@pytest.mark.slow
@pytest.mark.parametrize(("method", "query", "headers"), UNSUPPORTED)
def test_request_is_refused_when_parameter_is_unsupported(
    gateway: GatewayClient, etag: str, method: str, query: str, headers: dict[str, str]
) -> None:
    assert error_of(gateway(method, f"{KEY}?{query}", b"", headers)) == (501, ["NotImplemented"])
    assert gateway("HEAD", KEY).headers["etag"] == etag


def test_request_succeeds_when_parameter_is_harmless(gateway: GatewayClient) -> None:
    headers = {"x-amz-acl": "private", "x-amz-storage-class": "STANDARD", "x-amz-user-agent": "a"}
    assert gateway("PUT", f"{KEY}?x-id=PutObject", b"data", headers).status == 200
    assert gateway("GET", f"{KEY}?versionId=null&partNumber=1").body == b"data"
    assert gateway("DELETE", f"{KEY}?versionId=null").status == 204


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", KEY, 200),
        ("HEAD", KEY, 200),
        ("GET", f"{KEY}?partNumber=1", 206),
        ("GET", "/s3/strict?list-type=2", 200),
        ("POST", f"{KEY}?uploads", 200),
        ("DELETE", KEY, 204),
    ],
)
@pytest.mark.usefixtures("etag")
def test_request_succeeds_when_it_has_checksum_of_its_empty_body(
    gateway: GatewayClient, method: str, path: str, status: int
) -> None:
    """The AWS SDK for Java sends these with GetObject."""
    headers = {"x-amz-checksum-crc32": encode_crc32(b""), "x-amz-checksum-mode": "ENABLED"}
    assert gateway(method, path, headers=headers).status == status


def test_multipart_upload_succeeds_when_each_request_repeats_options(
    gateway: GatewayClient,
) -> None:
    """minio-go names the algorithm on each part."""
    options = {
        "x-amz-checksum-algorithm": "CRC32",
        "x-amz-checksum-type": "FULL_OBJECT",
        "x-amz-meta-a": "b",
    }
    created = gateway("POST", f"{KEY}?uploads", headers=options)
    upload = f"{KEY}?uploadId={xml_texts(created, 'UploadId')[0]}"
    headers = options | {"x-amz-checksum-crc32": encode_crc32(b"data")}
    assert gateway("PUT", f"{upload}&partNumber=1", b"other", headers).status == 400
    etag = gateway("PUT", f"{upload}&partNumber=1", b"data", headers).headers["etag"]
    document = f"<Upload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></Upload>"
    assert gateway("POST", upload, document.encode(), headers).status == 200
    stored = gateway("GET", KEY)
    assert (stored.body, stored.headers["x-amz-meta-a"]) == (b"data", "b")


def test_unsatisfiable_read_reports_what_object_has(gateway: GatewayClient) -> None:
    """The AWS CRT starts with a range, and recognizes an empty object by these fields."""
    assert gateway("PUT", KEY, b"").status == 200
    refused = gateway("GET", KEY, headers={"range": "bytes=0-8388607"})
    assert (refused.status, refused.headers["content-type"]) == (416, "application/xml")
    assert xml_texts(refused, "ActualObjectSize") == ["0"]
    assert xml_texts(refused, "RangeRequested") == ["bytes=0-8388607"]
    assert gateway("GET", f"{KEY}?partNumber=1").status == 200
    assert xml_texts(gateway("GET", f"{KEY}?partNumber=2"), "ActualPartCount") == ["1"]


@pytest.mark.parametrize("path", ["/s3/", "/s3/strict", KEY, "/s3/strict/missing"])
def test_anonymous_read_is_refused_when_gateway_has_tokens(
    token_gateway: GatewayClient, path: str
) -> None:
    assert token_gateway("PUT", KEY, b"data", bearer(WRITE_TOKEN)).status == 200
    assert error_of(token_gateway("GET", path)) == (403, ["AccessDenied"])


def test_put_honours_headers_in_query(gateway: GatewayClient) -> None:
    query = urlencode({"X-Amz-Meta-A": "b", "x-amz-checksum-crc32": encode_crc32(b"data")})
    assert error_of(gateway("PUT", f"{KEY}?{query}", b"other")) == (400, ["BadDigest"])
    assert gateway("PUT", f"{KEY}?{query}", b"data").status == 200
    assert gateway("HEAD", KEY).headers["x-amz-meta-a"] == "b"


def test_signature_v2_covers_headers_in_query_in_any_case() -> None:
    target = f"{KEY}?AWSAccessKeyId=any&Signature=x&Expires=1"
    plain, copying = (
        parse_sigv2(replace(aws_example_request("PUT", target + more, {}), headers={}))
        for more in ("", "&X-Amz-Copy-Source=private/object")
    )
    assert plain != copying


@pytest.mark.parametrize(
    ("method", "headers"),
    [
        ("DELETE", {"if-match": '"other"'}),
        ("DELETE", {"if-none-match": "*"}),
        ("DELETE", {"if-unmodified-since": PAST}),
        ("GET", {"if-unmodified-since": PAST}),
        ("PUT", {"if-unmodified-since": PAST}),
        ("PUT", COPY | {"x-amz-copy-source-if-unmodified-since": PAST}),
        ("PUT", COPY | {"x-amz-copy-source-if-modified-since": FUTURE}),
    ],
)
def test_request_changes_nothing_when_condition_fails(
    gateway: GatewayClient, etag: str, method: str, headers: dict[str, str]
) -> None:
    assert error_of(gateway(method, KEY, b"", headers)) == (412, ["PreconditionFailed"])
    assert gateway("HEAD", KEY).headers["etag"] == etag


def test_request_succeeds_when_condition_holds(gateway: GatewayClient, etag: str) -> None:
    assert gateway("GET", KEY, headers={"if-modified-since": PAST}).body == b"first"
    modified = gateway("HEAD", KEY).headers["last-modified"]
    assert gateway("GET", KEY, headers={"if-modified-since": modified}).status == 304
    assert gateway("GET", KEY, headers={"if-unmodified-since": modified}).body == b"first"
    assert gateway("DELETE", KEY, headers={"if-unmodified-since": "soon"}).status == 400
    assert gateway("DELETE", KEY, headers={"if-match": etag}).status == 204
    assert gateway("HEAD", KEY).status == 404


def test_delete_objects_honours_or_refuses_each_condition(
    gateway: GatewayClient, etag: str
) -> None:
    def delete(condition: str) -> list[str]:
        document = f"<Delete><Object><Key>key</Key>{condition}</Object></Delete>"
        return xml_texts(gateway("POST", "/s3/strict?delete", document.encode()), "Code")

    assert delete('<ETag>"other"</ETag>') == ["PreconditionFailed"]
    assert delete("<VersionId>older</VersionId>") == ["NotImplemented"]
    assert delete("<Size>1</Size>") == ["NotImplemented"]
    assert gateway("HEAD", KEY).status == 200
    assert delete(f"<ETag>{etag}</ETag><VersionId>null</VersionId>") == []
    assert gateway("HEAD", KEY).status == 404


@pytest.mark.usefixtures("etag")
def test_delete_objects_deletes_nothing_when_checksum_is_wrong(gateway: GatewayClient) -> None:
    document = b"<Delete><Object><Key>key</Key></Object></Delete>"
    headers = {"x-amz-checksum-crc32": encode_crc32(b"other")}
    assert error_of(gateway("POST", "/s3/strict?delete", document, headers)) == (400, ["BadDigest"])
    assert gateway("HEAD", KEY).status == 200


@pytest.mark.slow
@pytest.mark.parametrize("name", CHECKSUMS)
def test_put_verifies_checksum_in_header_and_trailer(gateway: GatewayClient, name: str) -> None:
    checksum = b64encode(CHECKSUMS[name]).decode()
    for data, status in ((CHECK_INPUT, 200), (b"987654321", 400)):
        headers = {name: checksum, "x-amz-content-sha256": hashlib.sha256(data).hexdigest()}
        assert gateway("PUT", KEY, data, headers).status == status
        body = b"9\r\n%s\r\n0\r\n%s:%s\r\n\r\n" % (data, name.encode(), checksum.encode())
        headers = {"content-encoding": "aws-chunked", "x-amz-trailer": name}
        assert gateway("PUT", KEY, body, headers).status == status
    assert gateway("GET", KEY).body == CHECK_INPUT


def test_put_is_refused_when_chunks_contradict_headers(gateway: GatewayClient, etag: str) -> None:
    headers = {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER"}
    unannounced = b"1\r\na\r\n0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n"
    assert error_of(gateway("PUT", KEY, unannounced, headers)) == (400, ["InvalidRequest"])
    headers["x-amz-decoded-content-length"] = "2"
    short = gateway("PUT", KEY, b"1\r\na\r\n0\r\n\r\n", headers)
    assert error_of(short) == (400, ["IncompleteBody"])
    assert gateway("HEAD", KEY).headers["etag"] == etag


@pytest.mark.slow
def test_put_verifies_checksum_when_content_is_already_stored(gateway: GatewayClient) -> None:
    data = os.urandom(2**20 + 1)
    assert gateway("PUT", f"/cache/cas/{hashlib.sha256(data).hexdigest()}", data).status == 201
    for checksum, status in ((encode_crc32(b"other"), 400), (encode_crc32(data), 200)):
        headers = {
            "content-length": str(len(data)),
            "expect": "100-continue",
            "x-amz-checksum-crc32": checksum,
            "x-amz-content-sha256": hashlib.sha256(data).hexdigest(),
        }
        connection = http.client.HTTPConnection(gateway.address, timeout=LIMIT_S)
        connection.request("PUT", KEY, None, headers)
        assert connection.getresponse().status == status
        connection.close()


@pytest.mark.slow
def test_complete_multipart_upload_verifies_whole_object(gateway: GatewayClient, etag: str) -> None:
    upload = f"{KEY}?uploadId={xml_texts(gateway('POST', f'{KEY}?uploads'), 'UploadId')[0]}"
    rows, one, two = "", bytes(MIN_PART_BYTES), b"two"
    for number, part in enumerate((one, two), 1):
        part_etag = gateway("PUT", f"{upload}&partNumber={number}", part).headers["etag"]
        rows += f"<Part><PartNumber>{number}</PartNumber><ETag>{part_etag}</ETag></Part>"
    document = f"<CompleteMultipartUpload>{rows}</CompleteMultipartUpload>".encode()
    right = {
        "x-amz-checksum-crc32": encode_crc32(one + two),
        "x-amz-mp-object-size": str(len(one + two)),
    }
    for wrong, error in (
        ({"x-amz-checksum-crc32": encode_crc32(two + one)}, (400, ["BadDigest"])),
        ({"x-amz-checksum-crc32": "AAAAAA==-2"}, (400, ["InvalidRequest"])),
        ({"x-amz-mp-object-size": "7"}, (400, ["InvalidRequest"])),
    ):
        assert error_of(gateway("POST", upload, document, right | wrong)) == error
    assert gateway("HEAD", KEY).headers["etag"] == etag
    assert gateway("POST", upload, document, right).status == 200
    assert gateway("GET", KEY).body == one + two
    stored = gateway("HEAD", KEY, headers={"x-amz-checksum-mode": "ENABLED"}).headers
    assert stored["x-amz-checksum-crc32"] == right["x-amz-checksum-crc32"]


def test_condition_holds_when_header_is_repeated(gateway: GatewayClient, etag: str) -> None:
    # The names differ in case only, so the client sends two lines of the same field.
    headers = {"If-None-Match": etag, "if-none-match": '"other"'}
    assert gateway("PUT", KEY, b"second", headers).status == 412
    assert gateway("GET", KEY).body == b"first"


@pytest.mark.parametrize(("agent", "expected"), [("Boto3/1 Botocore/1", "close"), ("rclone", None)])
def test_only_boto3_is_left_without_a_connection_to_fork(
    gateway: GatewayClient, token_gateway: GatewayClient, agent: str, expected: str | None
) -> None:
    for client in (gateway, token_gateway):  # The second refuses the request.
        response = client("GET", "/s3/strict/source", headers={"user-agent": agent})
        assert response.headers.get("connection") == expected
