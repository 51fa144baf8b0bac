"""Tests for the creation, deletion and listing of buckets."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from tests.gateway.s3.test_api import Gateways, create_upload, xml_texts
from tests.gateway.s3.test_operations import error_of

NO_SUCH_BUCKET = (404, ["NoSuchBucket"])


@pytest.mark.slow
def test_delete_bucket_fails_when_bucket_never_existed(gateways: Gateways) -> None:
    one, _ = gateways
    assert one("DELETE", "/s3/unknown/key").status == 204
    assert error_of(one("DELETE", "/s3/unknown")) == NO_SUCH_BUCKET
    assert one("PUT", "/s3/unknown/key", b"").status == 200


@pytest.mark.slow
def test_delete_bucket_removes_bucket_and_its_uploads(gateways: Gateways) -> None:
    one, two = gateways
    assert one("PUT", "/s3/deleted").status == 200
    upload = create_upload(two, "/s3/deleted/key")
    assert one("DELETE", "/s3/deleted").status == 204
    assert error_of(two("GET", "/s3/deleted")) == NO_SUCH_BUCKET
    assert error_of(two("DELETE", "/s3/deleted")) == NO_SUCH_BUCKET
    assert error_of(two("GET", upload)) == (404, ["NoSuchUpload"])
    assert "deleted" not in xml_texts(two("GET", "/s3/"), "Name")


@pytest.mark.slow
def test_deleted_bucket_exists_again_when_object_is_stored(gateways: Gateways) -> None:
    one, two = gateways
    one("PUT", "/s3/revived")
    assert one("DELETE", "/s3/revived").status == 204
    assert one("PUT", "/s3/revived/key", b"").status == 200
    assert xml_texts(two("GET", "/s3/revived"), "Key") == ["key"]


@pytest.mark.slow
def test_bucket_request_is_refused_when_it_concerns_acl(gateways: Gateways) -> None:
    one, _ = gateways
    for response in (
        one("PUT", "/s3/opened", headers={"x-amz-acl": "public-read"}),
        one("PUT", "/s3/opened?acl", headers={"x-amz-acl": "private"}),
        one("GET", "/s3/opened?acl"),
    ):
        assert error_of(response) == (501, ["NotImplemented"])
    assert one("HEAD", "/s3/opened").status == 404
    assert one("PUT", "/s3/opened", headers={"x-amz-acl": "private"}).status == 200


@pytest.mark.slow
def test_bucket_of_imported_file_outlives_delete_objects(gateways: Gateways) -> None:
    one, two = gateways
    one.node.import_bytes(b"imported", "emptied/key")
    two("POST", "/s3/emptied?delete", b"<Delete><Object><Key>key</Key></Object></Delete>")
    assert one("HEAD", "/s3/emptied").status == 200
    assert one("DELETE", "/s3/emptied").status == 204


@pytest.mark.slow
def test_bucket_of_imported_files_outlives_concurrent_deletions(gateways: Gateways) -> None:
    one, two = gateways
    names = [f"crowded/{number}" for number in range(16)]
    with ThreadPoolExecutor(len(names)) as pool:
        list(pool.map(partial(one.node.import_bytes, b"imported"), names))
        responses = list(pool.map(lambda name: two("DELETE", f"/s3/{name}"), names))
    assert {response.status for response in responses} == {204}
    assert one("DELETE", "/s3/crowded").status == 204


@pytest.mark.slow
@pytest.mark.parametrize("bucket", ["192.168.5.123", "a..b", "a.-b", "a-.b"])
def test_create_bucket_refuses_name_that_import_can_use(gateways: Gateways, bucket: str) -> None:
    one, _ = gateways
    assert error_of(one("PUT", f"/s3/{bucket}")) == (400, ["InvalidBucketName"])
    one.node.import_bytes(b"imported", f"{bucket}/key")
    assert one("GET", f"/s3/{bucket}/key").body == b"imported"


@pytest.mark.slow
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


def test_hint_for_missing_bucket_names_the_gateway(gateways: Gateways) -> None:
    one, _ = gateways
    [message] = xml_texts(one("GET", "/s3/missing"), "Message")
    assert f"--endpoint-url http://{one.address}/s3 " in message
