"""Tests for the S3 API, writing to one node and reading from another."""

import hashlib
import hmac
import http.client
import os
import time
from base64 import b64encode
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from unittest.mock import Mock
from urllib.parse import parse_qsl, quote, urlencode
from xml.etree import ElementTree
from zlib import crc32

import pytest

from gossipcache.errors import IntegrityError, UsageError
from gossipcache.gateway.s3.chunked import AwsChunkedDecoder
from gossipcache.gateway.s3.multipart import MIN_PART_BYTES
from gossipcache.gateway.s3.sigv4 import (
    ChunkSignatureVerifier,
    build_canonical_request,
    parse_sigv2,
    parse_sigv4,
)
from gossipcache.httpd.exchange import HttpRequest
from gossipcache.model.units import format_utc
from tests.gateway.conftest import LIMIT_S, READ_TOKEN, WRITE_TOKEN, GatewayClient, GatewayResponse

Gateways = tuple[GatewayClient, GatewayClient]
SECRET = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"
"""The secret key used in the examples in the AWS documentation."""
EMPTY = hashlib.sha256().hexdigest()


def xml_texts(response: GatewayResponse, name: str) -> list[str]:
    """Return the text of every XML element called `name` in a response."""
    found = ElementTree.fromstring(response.body).iter()
    return [one.text or "" for one in found if one.tag.rpartition("}")[2] == name]


def create_upload(gateway: GatewayClient, path: str) -> str:
    """Start a multipart upload and return its URL."""
    (upload_id,) = xml_texts(gateway("POST", f"{path}?uploads"), "UploadId")
    return f"{path}?uploadId={upload_id}"


def aws_example_request(
    method: str, target: str, signed: Mapping[str, str], signature: str = "", *, host: str = ""
) -> HttpRequest:
    """Build a request from the AWS documentation, signed on 24 May 2013."""
    headers = {
        "host": host or "examplebucket.s3.amazonaws.com",
        "x-amz-content-sha256": EMPTY,
        "x-amz-date": "20130524T000000Z",
        **signed,
    }
    if signature:
        headers["authorization"] = (
            "AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request,"
            f"SignedHeaders={';'.join(sorted(headers))},Signature={signature}"
        )
    pairs = tuple(parse_qsl(target.partition("?")[2], keep_blank_values=True))
    return HttpRequest(method, (), pairs, headers, None, target)


@pytest.mark.parametrize(
    ("method", "target", "headers", "signature"),
    [
        (
            "GET",
            "/test.txt",
            {"range": "bytes=0-9"},
            "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41",
        ),
        (
            "PUT",
            "/test%24file.text",
            {
                "date": "Fri, 24 May 2013 00:00:00 GMT",
                "x-amz-storage-class": "REDUCED_REDUNDANCY",
                "x-amz-content-sha256": hashlib.sha256(b"Welcome to Amazon S3.").hexdigest(),
            },
            "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd",
        ),
        (
            "GET",
            "/?lifecycle",
            {},
            "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543",
        ),
        (
            "GET",
            "/?max-keys=2&prefix=J",
            {},
            "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
        ),
    ],
)
def test_sigv4_matches_aws_examples(
    method: str, target: str, headers: Mapping[str, str], signature: str
) -> None:
    claim = parse_sigv4(aws_example_request(method, target, headers, signature))
    assert claim is not None
    assert claim.is_signed_by(SECRET)
    assert not claim.is_signed_by("another")


def test_presigned_url_matches_aws_example() -> None:
    query = {
        "X-Amz-Algorithm": "AWS4-HMAC-SHA256",
        "X-Amz-Credential": "AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request",
        "X-Amz-Date": "20130524T000000Z",
        "X-Amz-Expires": "86400",
        "X-Amz-SignedHeaders": "host",
        "X-Amz-Signature": "aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404",
    }
    request = aws_example_request("GET", f"/test.txt?{urlencode(query)}", {})
    del request.headers["x-amz-content-sha256"]
    claim = parse_sigv4(request)
    assert claim is not None
    assert claim.is_signed_by(SECRET)
    assert claim.not_after - claim.not_before == 86400 + 900


def test_canonical_request_preserves_header_bytes() -> None:
    """Go clients send "à" as UTF-8, and its second byte is a no-break space in Latin-1."""
    headers = {"x-amz-meta-a": "à  la carte".encode().decode("latin-1")}
    signed = build_canonical_request(aws_example_request("GET", "/", headers), list(headers), "")
    assert "x-amz-meta-a:à la carte\n".encode() in signed


def chunked_example() -> tuple[ChunkSignatureVerifier, bytes]:
    """Return the signature verifier and body for the AWS chunked upload example."""
    headers = {
        "x-amz-storage-class": "REDUCED_REDUNDANCY",
        "x-amz-content-sha256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD",
        "content-encoding": "aws-chunked",
        "x-amz-decoded-content-length": "66560",
        "content-length": "66824",
    }
    signature = "4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9"
    target = "/examplebucket/chunkObject.txt"
    claim = parse_sigv4(
        aws_example_request("PUT", target, headers, signature, host="s3.amazonaws.com")
    )
    assert claim is not None
    assert claim.is_signed_by(SECRET)
    body = b"".join(
        b"%x;chunk-signature=%s\r\n%s\r\n" % (size, chunk.encode(), b"a" * size)
        for size, chunk in (
            (65536, "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648"),
            (1024, "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497"),
            (0, "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9"),
        )
    )
    assert len(body) == 66824
    return ChunkSignatureVerifier(claim, SECRET), body


@pytest.mark.parametrize("step", [1, 7, 1000, 100_000])
def test_chunked_upload_matches_aws_example(step: int) -> None:
    signatures, body = chunked_example()
    chunks = AwsChunkedDecoder(signatures)
    found = b"".join(chunks.decode(body[at : at + step]) for at in range(0, len(body), step))
    assert found == b"a" * 66560
    assert chunks.finish() == {}


def test_signed_trailers_match_aws_example() -> None:
    request = aws_example_request("PUT", "/examplebucket/chunkObject.txt", {}, "?")
    claim = parse_sigv4(request)
    assert claim is not None
    seed = "106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e"
    body = b"".join(
        b"%x;chunk-signature=%s\r\n%s\r\n" % (size, chunk.encode(), b"a" * size)
        for size, chunk in (
            (65536, "b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2"),
            (1024, "1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7"),
            (0, "2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992"),
        )
    ).removesuffix(b"\r\n")
    signature = b"d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435"
    for name, is_right in ((b"x-amz-checksum-crc32c", True), (b"x-amz-checksum-crc32", False)):
        chunks = AwsChunkedDecoder(ChunkSignatureVerifier(replace(claim, signature=seed), SECRET))
        trailers = b"%s:sOO8/Q==\r\nx-amz-trailer-signature:%s\r\n\r\n" % (name, signature)
        assert chunks.decode(body + trailers) == b"a" * 66560
        if is_right:
            assert chunks.finish() == {"x-amz-checksum-crc32c": "sOO8/Q=="}
        else:
            with pytest.raises(IntegrityError, match="signature"):
                chunks.finish()


def test_invalid_chunks_are_rejected() -> None:
    signatures, body = chunked_example()
    AwsChunkedDecoder(signatures).decode(body)
    signatures, _ = chunked_example()
    with pytest.raises(IntegrityError):
        AwsChunkedDecoder(signatures).decode(body.replace(b"aaa\r", b"aab\r"))
    cut = AwsChunkedDecoder(None)
    cut.decode(body[:66_000])
    with pytest.raises(IntegrityError):
        cut.finish()
    for wrong in (b"-5\r\n", b"0x5\r\n", b"five\r\n", b"5" * 2000):
        with pytest.raises(UsageError):
            AwsChunkedDecoder(None).decode(wrong)


def send_signed(
    gateway: GatewayClient, method: str, target: str, body: bytes, token: str, at: float
) -> GatewayResponse:
    """Send a request signed with `token` at time `at`."""
    time = format_utc(at).translate(str.maketrans(" ", "T", "-:"))
    headers = {
        "host": gateway.address,
        "x-amz-date": time,
        "x-amz-content-sha256": hashlib.sha256(body).hexdigest(),
    }

    def authorized(signature: str) -> dict[str, str]:
        scope = f"any/{time[:8]}/here/s3/aws4_request"
        fields = f"Credential={scope}, SignedHeaders={';'.join(headers)}, Signature={signature}"
        return headers | {"authorization": f"AWS4-HMAC-SHA256 {fields}"}

    pairs = tuple(parse_qsl(target.partition("?")[2], keep_blank_values=True))
    claim = parse_sigv4(HttpRequest(method, (), pairs, authorized(""), None, target))
    assert claim is not None
    signature = hmac.digest(claim.derive_key(token), claim.string_to_sign.encode(), "sha256").hex()
    return gateway(method, target, body, authorized(signature))


@pytest.mark.slow
def test_gateway_token_is_used_as_secret_key(token_gateway: GatewayClient) -> None:
    now = time.time()
    assert (
        send_signed(token_gateway, "PUT", "/s3/bucket/a%20b", b"data", WRITE_TOKEN, now).status
        == 200
    )
    assert (
        send_signed(token_gateway, "GET", "/s3/bucket/a%20b", b"", READ_TOKEN, now).body == b"data"
    )
    refused = send_signed(token_gateway, "PUT", "/s3/bucket/a%20b", b"data", READ_TOKEN, now)
    assert (refused.status, xml_texts(refused, "Code")) == (403, ["AccessDenied"])
    wrong = send_signed(token_gateway, "GET", "/s3/bucket/a%20b", b"", "wrong", now)
    assert (wrong.status, xml_texts(wrong, "Code")) == (403, ["SignatureDoesNotMatch"])
    for skew_s in (-1000, 1000):
        old = send_signed(token_gateway, "GET", "/s3/bucket/a%20b", b"", READ_TOKEN, now + skew_s)
        assert xml_texts(old, "Code") == ["RequestTimeTooSkewed"]
    assert xml_texts(token_gateway("GET", "/s3/bucket/a%20b"), "Code") == ["AccessDenied"]
    malformed = {"Authorization": "AWS4-HMAC-SHA256 ?"}
    assert token_gateway("GET", "/s3/bucket/x", headers=malformed).status == 400


def test_sigv4_accepts_endpoint_path_as_part_of_host(token_gateway: GatewayClient) -> None:
    """This is how s3cmd signs."""

    def gateway(method: str, target: str, body: bytes, headers: dict[str, str]) -> GatewayResponse:
        return token_gateway(
            method, f"/s3{target}", body, headers | {"host": token_gateway.address}
        )

    client = Mock(side_effect=gateway, address=f"{token_gateway.address}/s3")
    for token, status in ((WRITE_TOKEN, 200), (READ_TOKEN, 403)):
        assert send_signed(client, "PUT", "/bucket/s3cmd", b"", token, time.time()).status == status


def test_sigv2_presigned_url_is_verified() -> None:
    """This is the format that boto3's `generate_presigned_url` returns by default."""
    target = (
        "/s3/bucket/a%20b?response-content-type=a%2Fb&AWSAccessKeyId=any"
        "&Signature=qTtyyiAqaxgvEycEQuAuCfT%2FctI%3D&Expires=1798070327"
    )
    claim = parse_sigv2(replace(aws_example_request("GET", target, {}), headers={}))
    assert claim is not None
    assert claim.is_signed_by("token")
    assert not claim.is_signed_by("another")
    assert claim.not_after == 1798070327


@pytest.mark.slow
@pytest.mark.parametrize("key", ["a b+c%é&<>\"'", "a//b", "/a", "../a", "k" * 1024, "é" * 512])
def test_unusual_keys_round_trip(gateways: Gateways, key: str) -> None:
    one, two = gateways
    bucket = "any-key" + "-" * 55 + "b"
    put = one("PUT", f"/s3/{bucket}/{quote(key)}", key.encode(), {"x-amz-meta-a": "b"})
    assert put.status == 200
    got = two("GET", f"/s3/{bucket}/{quote(key, safe='')}")
    assert (got.body, got.headers["x-amz-meta-a"]) == (key.encode(), "b")
    assert got.headers["etag"] == put.headers["etag"]
    assert put.headers["etag"] == f'"{hashlib.md5(key.encode()).hexdigest()}"'
    for coding in ("", "&encoding-type=url"):
        listed = two("GET", f"/s3/{bucket}?prefix={quote(key, safe='')}{coding}")
        assert xml_texts(listed, "Key") == [quote(key) if coding else key]
    assert two("DELETE", f"/s3/{bucket}/{quote(key)}").status == 204
    assert one("GET", f"/s3/{bucket}/{quote(key)}").status == 404


@pytest.mark.slow
def test_list_objects_paginates_with_prefix_and_delimiter(gateways: Gateways) -> None:
    one, two = gateways
    keys = ["a", "b/", "b/1", "b/2", "c", "d/1", "d/2/3", "e"]
    for key in keys:
        one("PUT", f"/s3/lists/{key}", b"" if key.endswith("/") else key.encode())

    def pages(query: str, mark: str, next_mark: str) -> list[list[str]]:
        found, more = [], ""
        while True:
            page = two("GET", f"/s3/lists?{query}{more}")
            found.append(xml_texts(page, "Key") + xml_texts(page, "Prefix")[1:])
            if xml_texts(page, "IsTruncated") == ["false"]:
                return found
            more = f"&{mark}={quote(xml_texts(page, next_mark)[0])}"

    first = ("marker", "NextMarker")
    second = ("continuation-token", "NextContinuationToken")
    for query, names in (("", first), ("list-type=2&", second)):
        assert pages(f"{query}max-keys=3", *names) == [keys[:3], keys[3:6], keys[6:]]
        folders = pages(f"{query}max-keys=1&delimiter=/", *names)
        assert folders == [["a"], ["b/"], ["c"], ["d/"], ["e"]]
        inside = pages(f"{query}max-keys=1&delimiter=/&prefix=b/", *names)
        assert inside == [["b/"], ["b/1"], ["b/2"]]
    assert pages("list-type=2&start-after=c", *second) == [["d/1", "d/2/3", "e"]]
    assert pages("max-keys=0", *first) == [[]]
    assert pages("prefix=none", *first) == [[]]
    assert two("GET", "/s3/lists?max-keys=x").status == 400


def test_list_objects_v2_names_owner_only_when_requested(gateways: Gateways) -> None:
    one, _ = gateways
    one("PUT", "/s3/owned/key", b"")
    for query, count in (("", 1), ("list-type=2", 0), ("list-type=2&fetch-owner=true", 1)):
        assert len(xml_texts(one("GET", f"/s3/owned?{query}"), "Owner")) == count


def test_error_repeats_request_id_of_its_response(token_gateway: GatewayClient) -> None:
    first, second = (token_gateway("GET", "/s3/bucket/key") for _ in range(2))
    assert xml_texts(first, "RequestId") == [first.headers["x-amz-request-id"]]
    assert first.headers["x-amz-request-id"] != second.headers["x-amz-request-id"]


@pytest.mark.slow
def test_buckets_can_be_created_listed_and_deleted(gateways: Gateways) -> None:
    one, two = gateways
    assert two("HEAD", "/s3/made").status == 404
    assert xml_texts(two("GET", "/s3/made"), "Code") == ["NoSuchBucket"]
    assert xml_texts(two("GET", "/s3/made/key"), "Code") == ["NoSuchKey"], (
        "nobody looks at the bucket"
    )
    assert one("PUT", "/s3/made").status == 200
    assert two("HEAD", "/s3/made").status == 200
    assert two("GET", "/s3/made?location").status == 200
    assert xml_texts(two("GET", "/s3/made/key"), "Code") == ["NoSuchKey"]
    one("PUT", "/s3/made-by-an-object/key", b"data")
    listed = xml_texts(two("GET", "/s3/"), "Name")
    assert {"made", "made-by-an-object"} <= set(listed)
    assert len(listed) == len(set(listed))
    assert xml_texts(two("DELETE", "/s3/made-by-an-object"), "Code") == ["BucketNotEmpty"]
    assert two("DELETE", "/s3/made").status == 204
    assert one("HEAD", "/s3/made").status == 404
    one("DELETE", "/s3/made-by-an-object/key")
    assert two("DELETE", "/s3/made-by-an-object").status == 204, "as `aws s3 rb --force` needs"
    assert xml_texts(one("PUT", "/s3/No_Bucket"), "Code") == ["InvalidBucketName"]


def test_conditional_and_range_requests(gateways: Gateways) -> None:
    one, two = gateways
    path = "/s3/conditions/key"
    etag = one("PUT", path, b"0123456789", {"If-None-Match": "*"}).headers["etag"]
    again = two("PUT", path, b"second", {"If-None-Match": "*"})
    assert (again.status, xml_texts(again, "Code")) == (412, ["PreconditionFailed"])
    assert two("GET", path, headers={"If-None-Match": etag}).status == 304
    assert two("GET", path, headers={"If-Match": '"other"'}).status == 412
    assert two("GET", path, headers={"If-Match": etag, "Range": "bytes=2-3"}).body == b"23"
    assert two("PUT", path, b"second", {"If-Match": '"other"'}).status == 412
    assert two("PUT", path, b"second", {"If-Match": etag}).status == 200
    assert one("GET", path).body == b"second"
    beyond = two("GET", path, headers={"Range": "bytes=6-"})
    assert (beyond.status, xml_texts(beyond, "Code")) == (416, ["InvalidRange"])
    assert beyond.headers["content-range"] == "bytes */6"
    assert xml_texts(two("PUT", f"{path}-2", b"", {"If-Match": etag}), "Code") == ["NoSuchKey"]


def test_put_rejects_checksum_mismatch(gateways: Gateways) -> None:
    one, _ = gateways
    path, data = "/s3/checked/key", b"data" * 1000
    right = hashlib.sha256(data).hexdigest()
    assert one("PUT", path, data, {"x-amz-content-sha256": right}).status == 200
    for headers in (
        {"x-amz-content-sha256": EMPTY},
        {"Content-MD5": "AAAAAAAAAAAAAAAAAAAAAA=="},
        {"x-amz-checksum-crc32": "AAAAAA=="},
    ):
        assert xml_texts(one("PUT", path, data + b"?", headers), "Code") == ["BadDigest"]
    assert one("GET", path).body == data


@pytest.mark.parametrize("size", [0, 5, 3 * 2**20])
def test_unsigned_chunked_upload_verifies_trailing_checksum(gateways: Gateways, size: int) -> None:
    """This is how boto3 uploads over TLS."""
    one, two = gateways
    data, path = os.urandom(size), f"/s3/chunks/{size}"
    headers = {
        "content-encoding": "deflate, gzip,aws-chunked",
        "x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
        "x-amz-trailer": "x-amz-checksum-crc32",
        "x-amz-decoded-content-length": str(size),
    }
    parts = [data[at : at + 2**20] for at in range(0, size, 2**20)]
    body = [b"%x\r\n%s\r\n" % (len(part), part) for part in parts]
    for sum_of, status in ((data, 200), (data + b"?", 400)):
        checksum = b64encode(crc32(sum_of).to_bytes(4, "big"))
        end = b"0\r\nx-amz-checksum-crc32:%s\r\n\r\n" % checksum
        assert one("PUT", path, iter([*body, end]), headers).status == status
    got = two("GET", path)
    assert (got.body, got.headers["content-encoding"]) == (data, "deflate, gzip")


def test_multipart_upload_accepts_parts_in_any_order_on_any_node(gateways: Gateways) -> None:
    one, two = gateways
    path, parts = "/s3/parts/key", [os.urandom(MIN_PART_BYTES + 5), bytes(MIN_PART_BYTES), b""]
    begun = one("POST", f"{path}?uploads", headers={"Content-Type": "x/y", "x-amz-meta-a": "b"})
    (upload_id,) = xml_texts(begun, "UploadId")
    etags = {}
    for number in (3, 1, 2):
        query = f"partNumber={number}&uploadId={upload_id}"
        put = (one, two)[number % 2]("PUT", f"{path}?{query}", parts[number - 1])
        etags[number] = put.headers["etag"]

    def complete(*numbers: int, etag: str = "") -> GatewayResponse:
        rows = [
            f"<Part><PartNumber>{number}</PartNumber><ETag>{etag or etags[number]}</ETag></Part>"
            for number in numbers
        ]
        document = f"<CompleteMultipartUpload>{''.join(rows)}</CompleteMultipartUpload>"
        return two("POST", f"{path}?uploadId={upload_id}", document.encode())

    assert xml_texts(complete(2, 1), "Code") == ["InvalidPartOrder"]
    assert xml_texts(complete(), "Code") == ["InvalidPartOrder"]
    assert xml_texts(complete(1, etag=EMPTY.replace("e", "f")), "Code") == ["InvalidPart"]
    assert xml_texts(complete(1, etag="?"), "Code") == ["InvalidPart"]
    assert one("GET", path).status == 404
    (etag,) = xml_texts(complete(1, 2, 3), "ETag")
    got = one("GET", path)
    assert (got.body, got.headers["etag"]) == (b"".join(parts), etag)
    assert (got.headers["content-type"], got.headers["x-amz-meta-a"]) == ("x/y", "b")
    across = one("GET", path, headers={"Range": f"bytes={MIN_PART_BYTES}-"})
    assert across.body == parts[0][-5:] + parts[1]
    assert xml_texts(two("POST", f"{path}?uploadId=none", b"<a/>"), "Code") == ["NoSuchUpload"]
    assert xml_texts(two("DELETE", f"{path}?uploadId={upload_id}"), "Code") == ["NoSuchUpload"]


def test_copy_object_and_upload_part_copy(gateways: Gateways) -> None:
    one, two = gateways
    one("PUT", "/s3/copies/a%20b", b"0123456789", {"x-amz-meta-a": "b"})
    source = {"x-amz-copy-source": "/copies/a%20b"}
    assert len(xml_texts(two("PUT", "/s3/copies/same", headers=source), "ETag")) == 1
    assert one("GET", "/s3/copies/same").headers["x-amz-meta-a"] == "b"
    fresh = source | {"x-amz-metadata-directive": "REPLACE", "x-amz-meta-c": "d"}
    assert two("PUT", "/s3/copies/fresh", headers=fresh).status == 200
    got = one("GET", "/s3/copies/fresh")
    assert (got.body, got.headers["x-amz-meta-c"]) == (b"0123456789", "d")
    assert "x-amz-meta-a" not in got.headers
    assert got.headers["etag"] == f'"{hashlib.md5(got.body).hexdigest()}"'
    upload = create_upload(one, "/s3/copies/part")
    part = source | {"x-amz-copy-source-range": "bytes=2-4"}
    copied = two("PUT", f"{upload}&partNumber=1", headers=part)
    assert hashlib.md5(b"234").hexdigest() in copied.body.decode()
    beyond = source | {"x-amz-copy-source-range": "bytes=8-10"}
    cut = two("PUT", f"{upload}&partNumber=1", headers=beyond)
    assert (cut.status, xml_texts(cut, "Code")) == (416, ["InvalidRange"])
    for malformed in ("2-4", "bytes=2-", "bytes=4-2", "bytes=0-1,3-4"):
        headers = source | {"x-amz-copy-source-range": malformed}
        refused = two("PUT", f"{upload}&partNumber=1", headers=headers)
        assert xml_texts(refused, "Code") == ["InvalidArgument"]
    missing = {"x-amz-copy-source": "/copies/none"}
    assert xml_texts(two("PUT", "/s3/copies/x", headers=missing), "Code") == ["NoSuchKey"]


def test_copy_object_replaces_metadata_when_source_is_destination(gateways: Gateways) -> None:
    """rclone updates a modification time this way."""
    one, two = gateways
    etag = one("PUT", "/s3/copies/self", b"data", {"x-amz-meta-mtime": "1"}).headers["etag"]
    unchanged = two("PUT", "/s3/copies/self", headers={"x-amz-copy-source": "copies/self"})
    assert xml_texts(unchanged, "Code") == ["InvalidRequest"]
    headers = {
        "x-amz-copy-source": "copies/self",
        "x-amz-metadata-directive": "REPLACE",
        "x-amz-meta-mtime": "2",
    }
    assert xml_texts(two("PUT", "/s3/copies/self", headers=headers), "ETag") == [etag]
    got = one("GET", "/s3/copies/self")
    assert (got.body, got.headers["x-amz-meta-mtime"], got.headers["etag"]) == (b"data", "2", etag)


def test_put_is_refused_when_metadata_is_too_large(gateways: Gateways) -> None:
    one, _ = gateways
    assert one("PUT", "/s3/metadata/key", b"", {"x-amz-meta-a": "a" * 4000}).status == 200
    assert one("PUT", "/s3/metadata/key", b"", {"x-amz-meta-a": "a" * 4096}).status == 400


def test_upload_part_copy_succeeds_when_range_spans_pieces(gateways: Gateways) -> None:
    one, _ = gateways
    data = os.urandom(10 * 2**20)
    one("PUT", "/s3/copies/large", data)
    source = {
        "x-amz-copy-source": "copies/large",
        "x-amz-copy-source-range": f"bytes=1-{len(data) - 1}",
    }
    upload = create_upload(one, "/s3/copies/part")
    copied = one("PUT", f"{upload}&partNumber=1", headers=source)
    assert xml_texts(copied, "ETag") == [f'"{hashlib.md5(data[1:]).hexdigest()}"']


@pytest.mark.slow
def test_delete_objects_removes_multiple_keys(gateways: Gateways) -> None:
    one, two = gateways
    for key in ("a", "b", "c"):
        one("PUT", f"/s3/many/{key}", b"data")
    rows = "<Object><Key>a</Key></Object><Object><Key>&lt;&#38;</Key></Object>"
    namespace = 'xmlns="http://s3.amazonaws.com/doc/2006-03-01/"'
    deleted = two("POST", "/s3/many?delete", f"<Delete {namespace}>{rows}</Delete>".encode())
    assert sorted(xml_texts(deleted, "Key")) == ["<&", "a"]
    quiet = b"<Delete><Quiet>true</Quiet><Object><Key>b</Key></Object></Delete>"
    assert xml_texts(two("POST", "/s3/many?delete", quiet), "Key") == []
    assert xml_texts(one("GET", "/s3/many"), "Key") == ["c"]
    space = "\n" + 50 * " "  # Some tools indent their documents.
    rows = "".join(f"<Object>{space}<Key>{key}</Key>{space}</Object>" for key in range(50))
    indented = f"<Delete>{rows}</Delete>".encode()
    assert len(xml_texts(two("POST", "/s3/many?delete", indented), "Key")) == 50


def test_xml_with_entities_or_bad_syntax_is_rejected(gateways: Gateways) -> None:
    one, _ = gateways
    bomb = b'<!DOCTYPE a [<!ENTITY b "c">]><Delete><Object><Key>&b;</Key></Object></Delete>'
    for document in (bomb, b"<Delete>", b"", b"<Delete/>"):
        refused = one("POST", "/s3/many?delete", document)
        assert (refused.status, xml_texts(refused, "Code")) == (400, ["MalformedXML"])


def test_unsupported_operations_are_rejected(gateways: Gateways) -> None:
    one, _ = gateways
    one("PUT", "/s3/others/key", b"data")
    refused = one("PUT", "/s3/others/key?acl", b"<x/>")
    assert (refused.status, xml_texts(refused, "Code")) == (501, ["NotImplemented"])
    assert one("GET", "/s3/others/key").body == b"data"
    assert xml_texts(one("GET", "/s3/others?versioning"), "Status") == []
    assert xml_texts(one("PATCH", "/s3/others/key"), "Code") == ["MethodNotAllowed"]


@pytest.mark.slow
def test_concurrent_small_objects_round_trip(gateways: Gateways) -> None:
    one, two = gateways
    paths = [f"/s3/crowd/{number}" for number in range(40)]
    with ThreadPoolExecutor(len(paths)) as pool:
        for turn in ("first", "second"):
            bodies = [f"{turn}{path}".encode() for path in paths]
            assert {put.status for put in pool.map(partial(one, "PUT"), paths, bodies)} == {200}
            assert [got.body for got in pool.map(partial(two, "GET"), paths)] == bodies


@pytest.mark.slow
def test_concurrent_puts_of_identical_content_succeed(gateways: Gateways) -> None:
    """`aws s3 sync` does this when a directory contains duplicate files."""
    one, _ = gateways
    with ThreadPoolExecutor(10) as pool:
        paths = [f"/s3/equal/{number}" for number in range(40)]
        puts = pool.map(lambda path: one("PUT", path, b"a licence").status, paths)
        assert set(puts) == {200}


def test_put_skips_body_when_content_is_already_stored(gateways: Gateways) -> None:
    one, _ = gateways
    data = os.urandom(2**20 + 1)
    assert one("PUT", f"/cache/cas/{hashlib.sha256(data).hexdigest()}", data).status == 201
    connection = http.client.HTTPConnection(one.address, timeout=LIMIT_S)
    connection.putrequest("PUT", "/s3/here/two")
    connection.putheader("Content-Length", str(len(data)))
    connection.putheader("X-Amz-Content-Sha256", hashlib.sha256(data).hexdigest())
    connection.putheader("Expect", "100-continue")
    connection.endheaders()
    response = connection.getresponse()
    assert (response.status, response.getheader("connection")) == (200, "close")
    connection.close()
    assert one("GET", "/s3/here/two").body == data
