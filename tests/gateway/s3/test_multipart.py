"""Tests for the state of multipart uploads."""

import hashlib
import os
from unittest.mock import AsyncMock
from xml.etree import ElementTree

import pytest
import trio

from gossipcache.errors import NoSpace
from gossipcache.gateway.s3.multipart import MIN_PART_BYTES
from gossipcache.gateway.s3.responses import KEEPALIVE_INTERVAL_S, send_slow_document
from gossipcache.model.ids import INTERNAL_PREFIX
from gossipcache.testing import cluster
from tests.gateway.conftest import GatewayClient, GatewayResponse
from tests.gateway.s3.test_api import create_upload, xml_texts

Gateways = tuple[GatewayClient, GatewayClient]


def complete(gateway: GatewayClient, upload: str, *etags: str) -> GatewayResponse:
    rows = "".join(
        f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
        for number, etag in enumerate(etags, 1)
    )
    return gateway(
        "POST", upload, f"<CompleteMultipartUpload>{rows}</CompleteMultipartUpload>".encode()
    )


@pytest.mark.slow
def test_complete_returns_md5_of_part_md5s_and_ends_upload(gateways: Gateways) -> None:
    one, two = gateways
    upload, parts = create_upload(one, "/s3/completed/key"), [bytes(MIN_PART_BYTES), b"two"]
    stale = one("PUT", f"{upload}&partNumber=1", b"replaced").headers["etag"]
    etags = [
        two("PUT", f"{upload}&partNumber={number}", part).headers["etag"]
        for number, part in enumerate(parts, 1)
    ]
    assert xml_texts(complete(one, upload, stale, etags[1]), "Code") == ["InvalidPart"]
    digests = [hashlib.md5(part).digest() for part in parts]
    assert etags == [f'"{digest.hex()}"' for digest in digests]
    expected = f'"{hashlib.md5(b"".join(digests)).hexdigest()}-2"'
    assert xml_texts(complete(one, upload, *etags), "ETag") == [expected]
    assert xml_texts(two("GET", "/s3/completed"), "ETag") == [expected]
    assert two.node.read("completed/key") == b"".join(parts)
    assert xml_texts(two("GET", "/s3/completed?uploads"), "Key") == []


@pytest.mark.slow
def test_complete_succeeds_again_when_request_is_identical(gateways: Gateways) -> None:
    """SDKs repeat the request if its response is lost."""
    one, two = gateways
    upload = create_upload(one, "/s3/repeated/key")
    etag = one("PUT", f"{upload}&partNumber=1", b"part").headers["etag"]
    first, second = complete(one, upload, etag), complete(two, upload, etag)
    assert (second.status, second.body) == (200, first.body)
    assert xml_texts(complete(two, upload, "0" * 32), "Code") == ["NoSuchUpload"]
    one("PUT", "/s3/repeated/key", b"newer")
    assert xml_texts(complete(two, upload, etag), "Code") == ["NoSuchUpload"]


@pytest.mark.slow
def test_complete_is_refused_when_part_before_last_is_small(gateways: Gateways) -> None:
    one, _ = gateways
    upload = create_upload(one, "/s3/small-parts/key")
    etags = [one("PUT", f"{upload}&partNumber={number}", b"a").headers["etag"] for number in "12"]
    assert xml_texts(complete(one, upload, *etags), "Code") == ["EntityTooSmall"]
    assert complete(one, upload, etags[0]).status == 200


@pytest.mark.slow
def test_upload_requests_fail_when_upload_was_aborted(gateways: Gateways) -> None:
    one, two = gateways
    upload = create_upload(one, "/s3/aborted/key")
    etag = one("PUT", f"{upload}&partNumber=1", b"aborted").headers["etag"]
    assert two("DELETE", upload).status == 204
    one("PUT", "/s3/aborted/key", b"newer")
    for response in (
        complete(one, upload, etag),
        one("PUT", f"{upload}&partNumber=2", b"late"),
        one("GET", upload),
        one("DELETE", upload),
    ):
        assert (response.status, xml_texts(response, "Code")) == (404, ["NoSuchUpload"])
    assert two("GET", "/s3/aborted/key").body == b"newer"


@pytest.mark.slow
def test_upload_id_is_valid_only_for_its_key(gateways: Gateways) -> None:
    one, _ = gateways
    other = create_upload(one, "/s3/bound/key").replace("/key", "/other")
    assert xml_texts(one("PUT", f"{other}&partNumber=1", b""), "Code") == ["NoSuchUpload"]


@pytest.mark.slow
def test_list_parts_paginates_in_numeric_order(gateways: Gateways) -> None:
    one, two = gateways
    upload = create_upload(one, "/s3/listed-parts/key")
    for number in (10, 9, 10_000):
        assert one("PUT", f"{upload}&partNumber={number}", b"%d" % number).status == 200
    assert one("PUT", f"{upload}&partNumber=10001", b"").status == 400
    first = two("GET", f"{upload}&max-parts=2")
    assert (xml_texts(first, "PartNumber"), xml_texts(first, "Size")) == (["9", "10"], ["1", "2"])
    (marker,) = xml_texts(first, "NextPartNumberMarker")
    second = two("GET", f"{upload}&part-number-marker={marker}")
    assert xml_texts(second, "ETag") == [f'"{hashlib.md5(b"10000").hexdigest()}"']
    assert xml_texts(first, "IsTruncated") + xml_texts(second, "IsTruncated") == ["true", "false"]


@pytest.mark.slow
def test_list_uploads_paginates_and_groups_keys(gateways: Gateways) -> None:
    one, two = gateways
    for key in ("a", "a", "b/1", "b/2"):
        create_upload(one, f"/s3/listed-uploads/{key}")
    url = "/s3/listed-uploads?uploads"
    first = two("GET", f"{url}&max-uploads=1")
    (marker,) = xml_texts(first, "NextUploadIdMarker")
    rest = two("GET", f"{url}&key-marker=a&upload-id-marker={marker}")
    assert xml_texts(first, "Key") + xml_texts(rest, "Key") == ["a", "a", "b/1", "b/2"]
    assert xml_texts(two("GET", f"{url}&delimiter=/"), "Prefix") == ["", "b/"]
    assert xml_texts(two("GET", f"{url}&prefix=b/2"), "Key") == ["b/2"]
    assert not [task for task in two.node.list() if INTERNAL_PREFIX in task.name]


@pytest.mark.slow
@pytest.mark.parametrize("root", ["Result", "Error"])
async def test_slow_response_sends_whitespace_until_document_is_ready(
    autojump_clock: object, root: str
) -> None:
    async def build_fields() -> str:
        await trio.sleep(2.5 * KEEPALIVE_INTERVAL_S)
        if root == "Error":
            raise NoSpace("the store is full")
        return "<ETag/>"

    exchange = AsyncMock(response_started=False, response_headers={})
    exchange.start_response.side_effect = lambda *_: setattr(exchange, "response_started", True)
    await send_slow_document(exchange, "Result", build_fields)
    chunks = [call.args[0] for call in exchange.write.await_args_list]
    assert chunks.count(b" ") == 2
    assert ElementTree.fromstring(b"".join(chunks)).tag.endswith(root)
    exchange.finish.assert_awaited_once()


@pytest.mark.slow
def test_abort_and_complete_free_space_of_parts() -> None:
    settings = {"gateway.listen": "127.0.0.1:0", "store.quota_bytes": 24 * 2**20}
    with cluster(nodes=1, settings=settings) as (node,):
        gateway = GatewayClient(node)
        for turn in range(6):
            upload = create_upload(gateway, "/s3/bucket/key")
            etags = [
                gateway("PUT", f"{upload}&partNumber={number}", os.urandom(size)).headers["etag"]
                for number, size in ((1, MIN_PART_BYTES), (2, 2**20))
            ]
            ended = complete(gateway, upload, *etags) if turn % 2 else gateway("DELETE", upload)
            assert ended.status in (200, 204)
