"""Tests for the creation, deletion and listing of buckets."""

from __future__ import annotations

import pytest

from tests.gateway.s3.test_api import Gateways, create_upload, xml_texts
from tests.gateway.s3.test_operations import error_of

NO_SUCH_BUCKET = (404, ["NoSuchBucket"])


def test_delete_bucket_fails_when_bucket_never_existed(gateways: Gateways) -> None:
    one, _ = gateways
    assert one("DELETE", "/s3/unknown/key").status == 204
    assert error_of(one("DELETE", "/s3/unknown")) == NO_SUCH_BUCKET
    assert one("PUT", "/s3/unknown/key", b"").status == 200


def test_deleted_bucket_refuses_requests_until_created_again(gateways: Gateways) -> None:
    one, two = gateways
    one("PUT", "/s3/sources/key", b"")
    for _ in range(2):
        assert one("PUT", "/s3/deleted").status == 200
        assert xml_texts(two("GET", "/s3/deleted?uploads"), "Key") == []
        upload = create_upload(two, "/s3/deleted/key")
        assert one("DELETE", "/s3/deleted").status == 204
        for response in (
            two("DELETE", "/s3/deleted"),
            two("GET", "/s3/deleted"),
            two("GET", "/s3/deleted/key"),
            two("PUT", "/s3/deleted/key", b"late"),
            two("PUT", "/s3/deleted/key", headers={"x-amz-copy-source": "sources/key"}),
            two("DELETE", "/s3/deleted/key"),
            two("POST", "/s3/deleted/key?uploads"),
            two("POST", upload, b"<CompleteMultipartUpload/>"),
        ):
            assert error_of(response) == NO_SUCH_BUCKET
        assert "deleted" not in xml_texts(two("GET", "/s3/"), "Name")


def test_deleted_bucket_exists_again_when_file_is_imported(gateways: Gateways) -> None:
    one, two = gateways
    one("PUT", "/s3/revived")
    assert one("DELETE", "/s3/revived").status == 204
    one.node.import_bytes(b"imported", "revived/key")
    assert two("GET", "/s3/revived/key").body == b"imported"
    assert xml_texts(two("GET", "/s3/revived"), "Key") == ["key"]
    assert two("PUT", "/s3/revived/other", b"").status == 200


def test_bucket_of_imported_file_outlives_delete_objects(gateways: Gateways) -> None:
    one, two = gateways
    one.node.import_bytes(b"imported", "emptied/key")
    two("POST", "/s3/emptied?delete", b"<Delete><Object><Key>key</Key></Object></Delete>")
    assert one("HEAD", "/s3/emptied").status == 200
    assert one("DELETE", "/s3/emptied").status == 204


@pytest.mark.parametrize("bucket", ["192.168.5.123", "a..b", "a.-b", "a-.b"])
def test_create_bucket_refuses_name_that_import_can_use(gateways: Gateways, bucket: str) -> None:
    one, _ = gateways
    assert error_of(one("PUT", f"/s3/{bucket}")) == (400, ["InvalidBucketName"])
    one.node.import_bytes(b"imported", f"{bucket}/key")
    assert one("GET", f"/s3/{bucket}/key").body == b"imported"


def test_list_buckets_paginates_within_prefix(gateways: Gateways) -> None:
    one, two = gateways
    for name in ("paged-a", "paged-b", "paged-c"):
        one("PUT", f"/s3/{name}")
    url = "/s3/?prefix=paged-&max-buckets=2"
    first = two("GET", url)
    (token,) = xml_texts(first, "ContinuationToken")
    second = two("GET", f"{url}&continuation-token={token}")
    assert xml_texts(first, "Name") == ["paged-a", "paged-b"]
    assert (xml_texts(second, "Name"), xml_texts(second, "ContinuationToken")) == (["paged-c"], [])
