"""Tests for the stored checksums and parts of objects."""

import hashlib
from base64 import b64decode, b64encode

import pytest

from gossipcache.gateway.paths import PathInfo
from gossipcache.gateway.s3.metadata import (
    MAX_PARTS,
    PART_SIZES_KEY,
    extend_metadata,
    find_object_parts,
    format_part_sizes,
)
from gossipcache.gateway.s3.multipart import MIN_PART_BYTES
from gossipcache.protocol.manifest import MAX_METADATA_BYTES
from tests.gateway.conftest import GatewayClient, GatewayResponse
from tests.gateway.s3.test_api import Gateways, xml_texts
from tests.gateway.s3.test_operations import encode_crc32, error_of

WITH_CHECKSUM = {"x-amz-checksum-mode": "ENABLED"}
ALL_ATTRIBUTES = {"x-amz-object-attributes": "ETag,Checksum,ObjectParts,StorageClass,ObjectSize"}
PARTS = (bytes(MIN_PART_BYTES), b"tail")


def encode_sha256(data: bytes) -> str:
    return b64encode(hashlib.sha256(data).digest()).decode()


PART_CHECKSUMS = [encode_sha256(part) for part in PARTS]
COMPOSITE = encode_sha256(b"".join(map(b64decode, PART_CHECKSUMS))) + "-2"


def upload_parts(
    gateway: GatewayClient, path: str, headers: dict[str, str], *parts: bytes
) -> tuple[str, bytes]:
    """Return the URL of a new upload, and the document that completes it."""
    (upload_id,) = xml_texts(gateway("POST", f"{path}?uploads", headers=headers), "UploadId")
    url, rows = f"{path}?uploadId={upload_id}", ""
    for number, part in enumerate(parts, 1):
        etag = gateway("PUT", f"{url}&partNumber={number}", part).headers["etag"]
        rows += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
    return url, f"<CompleteMultipartUpload>{rows}</CompleteMultipartUpload>".encode()


def get_checksum_headers(response: GatewayResponse) -> dict[str, str]:
    return {
        name.removeprefix("x-amz-checksum-"): text
        for name, text in response.headers.items()
        if name.startswith("x-amz-checksum-")
    }


@pytest.fixture(scope="module")
def multipart(gateways: Gateways) -> str:
    """Upload `PARTS` with a composite SHA-256 checksum, and return the object's URL."""
    path, one = "/s3/stored/multipart", gateways[0]
    url, document = upload_parts(one, path, {"x-amz-checksum-algorithm": "SHA256"}, *PARTS)
    assert xml_texts(one("POST", url, document), "ChecksumSHA256") == [COMPOSITE]
    return path


def test_get_returns_checksum_only_for_entire_object(gateways: Gateways) -> None:
    one, two = gateways
    path, crc32 = "/s3/stored/plain", encode_crc32(b"data")
    put = one("PUT", path, b"data", {"x-amz-checksum-crc32": crc32})
    assert get_checksum_headers(put) == {"crc32": crc32}
    got = two("GET", path, headers=WITH_CHECKSUM)
    assert get_checksum_headers(got) == {"crc32": crc32, "type": "FULL_OBJECT"}
    assert not get_checksum_headers(two("GET", path))
    assert not get_checksum_headers(
        two("GET", path, headers=WITH_CHECKSUM | {"range": "bytes=1-2"})
    )
    one("PUT", "/cache/stored/plain", b"replaced")
    assert not get_checksum_headers(two("GET", path, headers=WITH_CHECKSUM))


@pytest.mark.parametrize("md5", ["", "AAAA"])
def test_put_is_refused_when_content_md5_is_malformed(gateways: Gateways, md5: str) -> None:
    refused = gateways[0]("PUT", "/s3/stored/md5", b"", {"content-md5": md5})
    assert error_of(refused) == (400, ["InvalidDigest"])


@pytest.mark.slow
def test_get_returns_one_part_with_its_checksum(gateways: Gateways, multipart: str) -> None:
    _, two = gateways
    got = two("GET", f"{multipart}?partNumber=2", headers=WITH_CHECKSUM)
    assert (got.status, got.body, got.headers["x-amz-mp-parts-count"]) == (206, b"tail", "2")
    assert got.headers["content-range"].startswith(f"bytes {MIN_PART_BYTES}-")
    assert get_checksum_headers(got) == {"sha256": PART_CHECKSUMS[1], "type": "COMPOSITE"}
    head = two("HEAD", f"{multipart}?partNumber=1")
    assert head.headers["content-length"] == str(MIN_PART_BYTES)
    assert error_of(two("GET", f"{multipart}?partNumber=3")) == (416, ["InvalidPartNumber"])
    assert two("GET", f"{multipart}?partNumber=1", headers={"range": "bytes=0-1"}).status == 400


@pytest.mark.parametrize("data", [b"", b"data"])
def test_imported_file_is_its_only_part(gateways: Gateways, data: bytes) -> None:
    one, _ = gateways
    name = f"stored/imported-{len(data)}"
    one.node.import_bytes(data, name)
    got = one("GET", f"/s3/{name}?partNumber=1")
    assert (got.body, got.headers.get("x-amz-mp-parts-count")) == (data, None)
    assert error_of(one("GET", f"/s3/{name}?partNumber=2")) == (416, ["InvalidPartNumber"])
    attributes = one("GET", f"/s3/{name}?attributes", headers=ALL_ATTRIBUTES)
    assert xml_texts(attributes, "ObjectSize") == [str(len(data))]
    assert xml_texts(attributes, "ObjectParts") == xml_texts(attributes, "Checksum") == []


def test_attributes_are_selected_and_paginated(gateways: Gateways, multipart: str) -> None:
    two, url = gateways[1], f"{multipart}?attributes"
    first = two("GET", url, headers=ALL_ATTRIBUTES | {"x-amz-max-parts": "1"})
    assert xml_texts(first, "ChecksumSHA256") == [COMPOSITE, PART_CHECKSUMS[0]]
    (marker,) = xml_texts(first, "NextPartNumberMarker")
    headers = {"x-amz-object-attributes": "ObjectParts", "x-amz-part-number-marker": marker}
    second = two("GET", url, headers=headers)
    assert (xml_texts(second, "Size"), xml_texts(second, "ETag")) == (["4"], [])
    assert xml_texts(first, "IsTruncated") + xml_texts(second, "IsTruncated") == ["true", "false"]
    assert two("GET", url, headers=ALL_ATTRIBUTES | {"if-match": '"other"'}).status == 412


def test_copy_keeps_checksum_and_parts_unless_algorithm_changes(
    gateways: Gateways, multipart: str
) -> None:
    one, path = gateways[0], "/s3/stored/copy"
    source = {"x-amz-copy-source": multipart.removeprefix("/s3")}
    assert xml_texts(one("PUT", path, headers=source), "ChecksumSHA256") == [COMPOSITE]
    assert one("GET", f"{path}?partNumber=2").body == b"tail"
    one("PUT", path, headers=source | {"x-amz-checksum-algorithm": "CRC32"})
    expected = {"crc32": encode_crc32(b"".join(PARTS)), "type": "FULL_OBJECT"}
    assert get_checksum_headers(one("HEAD", path, headers=WITH_CHECKSUM)) == expected


@pytest.mark.slow
def test_complete_verifies_composite_and_part_checksums(gateways: Gateways) -> None:
    one, _ = gateways
    headers, part = {"x-amz-checksum-algorithm": "SHA256"}, encode_sha256(b"part")
    url, document = upload_parts(one, "/s3/stored/composite", headers, b"part")
    assert xml_texts(one("GET", url), "ChecksumSHA256") == [part]
    other_part = document.replace(b"</Part>", b"<ChecksumSHA256>AAAA</ChecksumSHA256></Part>")
    assert error_of(one("POST", url, other_part)) == (400, ["InvalidPart"])
    for wrong, code in (
        ({"x-amz-checksum-sha256": COMPOSITE}, "BadDigest"),
        ({"x-amz-checksum-crc32": encode_crc32(b"part")}, "InvalidRequest"),
        ({"x-amz-checksum-type": "FULL_OBJECT"}, "InvalidRequest"),
    ):
        assert error_of(one("POST", url, document, wrong)) == (400, [code])
    right = {"x-amz-checksum-sha256": encode_sha256(b64decode(part))}
    assert one("POST", url, document, right).status == 200


@pytest.mark.slow
def test_complete_computes_full_object_checksum(gateways: Gateways) -> None:
    one, _ = gateways
    headers = {"x-amz-checksum-algorithm": "CRC32", "x-amz-checksum-type": "FULL_OBJECT"}
    url, document = upload_parts(one, "/s3/stored/full", headers, *PARTS)
    assert xml_texts(one("POST", url, document), "ChecksumCRC32") == [encode_crc32(b"".join(PARTS))]


@pytest.mark.slow
def test_part_number_is_refused_when_metadata_has_no_space_for_sizes(gateways: Gateways) -> None:
    one, path = gateways[0], "/s3/stored/crowded"
    url, document = upload_parts(one, path, {"x-amz-meta-a": "a" * 4020}, PARTS[0], bytes(100))
    assert one("POST", url, document).status == 200
    assert error_of(one("GET", f"{path}?partNumber=1")) == (501, ["NotImplemented"])
    attributes = one("GET", f"{path}?attributes", headers=ALL_ATTRIBUTES)
    assert (xml_texts(attributes, "PartsCount"), xml_texts(attributes, "Part")) == (["2"], [])


def test_part_sizes_fit_in_manifest_when_upload_has_most_parts() -> None:
    sizes = [2**30] * (MAX_PARTS - 1) + [7]
    entries = [("large", "a" * MAX_METADATA_BYTES), (PART_SIZES_KEY, format_part_sizes(sizes))]
    metadata = dict(extend_metadata((), entries))
    assert metadata.keys() == {PART_SIZES_KEY}
    parts = find_object_parts(PathInfo("a/b", 0, sum(sizes), f'"a-{MAX_PARTS}"', metadata))
    assert [part.stop - part.start for part in parts or ()] == sizes


@pytest.mark.parametrize("sizes", ["", "x", "4*1", "3*2", "-1*1,5*1", "0*99999,2*2"])
def test_forged_part_sizes_are_ignored(sizes: str) -> None:
    assert find_object_parts(PathInfo("a/b", 0, 4, '"a-2"', {PART_SIZES_KEY: sizes})) is None
