"""Tests that the library, plain HTTP and S3 all see the same names."""

import hashlib
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote

import pytest

from gossipcache.model.ids import INTERNAL_PREFIX
from tests.gateway.conftest import GatewayClient
from tests.gateway.s3.test_api import xml_texts

Gateways = tuple[GatewayClient, GatewayClient]
FILES = {"a.txt": b"a", "empty": b"", "sub/b": os.urandom(2**20 + 1), "sub/deep/c": b"c"}


@pytest.fixture(scope="module")
def directory(gateways: Gateways, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Import `FILES` as `trees/model`, between two files whose names sort around it."""
    root = tmp_path_factory.mktemp("model")
    for name, data in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)
    gateways[0].node.import_file(root, "trees/model")
    for name in ("model.txt", "model0"):
        gateways[0].node.import_bytes(b"data", f"trees/{name}")
    return root


def list_keys(gateway: GatewayClient, query: str) -> list[str]:
    """List the keys and common prefixes of the bucket `trees`, one per page."""
    found = [""]
    while True:
        page = gateway("GET", f"/s3/trees?max-keys=1&marker={quote(found[-1])}&{query}")
        found += xml_texts(page, "Key") + xml_texts(page, "Prefix")[1:]
        if xml_texts(page, "IsTruncated") == ["false"]:
            return found[1:]


@pytest.mark.parametrize("writer", ["import", "cache", "s3"])
def test_file_is_readable_through_every_interface(gateways: Gateways, writer: str) -> None:
    one, two = gateways
    cid, data = f"everywhere/{writer}", os.urandom(1000)
    if writer == "import":
        one.node.import_bytes(data, cid)
    else:
        assert one("PUT", f"/{writer}/{cid}", data).status in (200, 201)
    plain, s3 = two("GET", f"/cache/{cid}"), two("GET", f"/s3/{cid}")
    assert two.node.read(cid) == plain.body == s3.body == data
    listed = two("GET", f"/s3/everywhere?prefix={writer}")
    assert xml_texts(listed, "ETag") == [plain.headers["etag"]] == [s3.headers["etag"]]
    assert s3.headers["etag"].endswith('-1"') == (writer != "s3")
    assert [task.size for task in two.node.list(cid)] == [len(data)]


@pytest.mark.slow
@pytest.mark.parametrize("frontend", ["cache", "s3"])
@pytest.mark.both_kinds
def test_get_serves_file_inside_directory(
    gateways: Gateways, directory: Path, directory_kind: str, frontend: str
) -> None:
    one, two = gateways
    one.node.import_file(directory, f"kinds/{directory_kind}")
    assert two.node.stat(f"kinds/{directory_kind}").is_spread == (directory_kind == "spread")
    base = f"/{frontend}/kinds/{directory_kind}"
    for name, data in FILES.items():
        assert two("GET", f"{base}/{name}").body == data
        assert two("HEAD", f"{base}/{name}").headers["content-length"] == str(len(data))
    assert two("GET", f"{base}/sub/b", headers={"Range": "bytes=-5"}).body == FILES["sub/b"][-5:]
    assert two("GET", f"{base}/missing").status == 404
    assert two("DELETE", f"{base}/a.txt").status == 403
    for path in (base, f"{base}/sub"):
        assert two("GET", path).status == (301 if frontend == "cache" else 404)


@pytest.mark.usefixtures("directory")
def test_listing_expands_directory(gateways: Gateways) -> None:
    _, two = gateways
    assert list_keys(two, "") == ["model.txt", *(f"model/{name}" for name in FILES), "model0"]
    assert list_keys(two, "delimiter=/") == ["model.txt", "model/", "model0"]
    assert list_keys(two, "prefix=model/") == [f"model/{name}" for name in FILES]
    assert list_keys(two, "prefix=model/sub/&delimiter=/") == ["model/sub/b", "model/sub/deep/"]
    (etag,) = xml_texts(two("GET", "/s3/trees?prefix=model/a"), "ETag")
    assert two("HEAD", "/s3/trees/model/a.txt").headers["etag"] == etag
    assert b'href="./deep/"' in two("GET", "/cache/trees/model/sub/").body


@pytest.mark.slow
def test_image_manifest_is_file_and_not_directory(gateways: Gateways, tmp_path: Path) -> None:
    one, two = gateways
    assert one("PUT", "/v2/app/manifests/v1", b"{}").status == 201
    one.node.copy("oci/app", "images/app", "v1", to_tag="")
    assert two("GET", "/cache/images/app").body == b"{}"
    assert xml_texts(two("GET", "/s3/images"), "Key") == []
    two.node.export("images/app", tmp_path / "manifest")
    assert (tmp_path / "manifest").read_bytes() == b"{}"


@pytest.mark.slow
@pytest.mark.both_kinds
def test_listing_fails_when_directory_is_replaced_between_pages(
    gateways: Gateways, directory: Path
) -> None:
    one, two = gateways
    one.node.import_file(directory, "paged/model")
    url = "/s3/paged?list-type=2&max-keys=1"
    (token,) = xml_texts(two("GET", url), "NextContinuationToken")
    assert xml_texts(one("GET", f"{url}&continuation-token={token}"), "Key") == ["model/empty"]
    one.node.import_file(directory / "sub", "paged/model", replace=True)
    assert two("GET", f"{url}&continuation-token={token}").status == 409
    one.node.delete("paged/model")  # The test's second run uses the same name.


@pytest.mark.slow
@pytest.mark.usefixtures("directory")
@pytest.mark.parametrize("target", ["trees/model", "trees/model/a.txt", "trees/model/new"])
@pytest.mark.parametrize("headers", [{}, {"If-None-Match": '"other"'}], ids=["plain", "if"])
def test_write_is_refused_when_directory_is_in_the_way(
    gateways: Gateways, target: str, headers: dict[str, str]
) -> None:
    _, two = gateways
    (upload_id,) = xml_texts(two("POST", f"/s3/{target}?uploads"), "UploadId")
    upload = f"/s3/{target}?uploadId={upload_id}"
    etag = two("PUT", f"{upload}&partNumber=1", b"part").headers["etag"]
    parts = f"<Complete><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></Complete>"
    destination = {"Destination": f"/cache/{target}"}
    responses = [
        two("PUT", f"/s3/{target}", b"notes", headers),
        two("PUT", f"/s3/{target}", None, {"x-amz-copy-source": "trees/model0", **headers}),
        two("POST", upload, parts.encode(), headers),
        two("PUT", f"/cache/{target}", b"notes", headers),
        two("COPY", "/cache/trees/model0", None, destination),
        two("COPY", "/cache/trees/model/empty", None, destination),
        two("MOVE", "/cache/trees/model0", None, destination),
    ]
    assert [response.status for response in responses] == [409] * len(responses)
    assert (two.node.read("trees/model/a.txt"), two.node.read("trees/model0")) == (b"a", b"data")


@pytest.mark.usefixtures("directory")
def test_delete_spares_directory(gateways: Gateways) -> None:
    _, two = gateways
    assert two("DELETE", "/s3/trees/model").status == 204
    deletion = b"<Delete><Object><Key>model</Key></Object></Delete>"
    assert xml_texts(two("POST", "/s3/trees?delete", deletion), "Key") == ["model"]
    assert two("DELETE", "/cache/trees/model").status == 409
    assert two.node.read("trees/model/a.txt") == b"a"


@pytest.mark.usefixtures("directory")
@pytest.mark.parametrize("folder", ["trees/", "trees/model/", "trees/model/sub/"])
def test_delete_of_collection_changes_nothing_when_it_overlaps_directory(gateways, folder):
    _, two = gateways
    assert two("DELETE", f"/cache/{folder}").status == 403
    assert two.node.read("trees/model/sub/deep/c") == b"c"
    assert two.node.read("trees/model.txt") == b"data"


@pytest.mark.slow
def test_delete_of_collection_removes_only_the_files_that_it_shows(gateways):
    one, two = gateways
    for name in ("purge/it/a", "purge/it/deep/b", "purge/item"):
        one.node.import_bytes(b"data", name)
    one.node.import_bytes(b"data", "purge/it/a", "tagged")
    one("PUT", "/s3/purge/it/marker/", b"")
    refusals = [
        two("DELETE", "/cache/purge/it"),
        two("DELETE", "/cache/purge/it/", headers={"Depth": "0"}),
        two("DELETE", "/cache/purge/it/", headers={"If-Match": '"other"'}),
        two("DELETE", "/cache/purge//"),  # As from `purge/$UNSET/`.
        two("DELETE", "/cache/"),
    ]
    assert [response.status for response in refusals] == [409, 400, 400, 400, 405]
    assert len(one.node.list("purge/")) == 5

    assert two("DELETE", "/cache/purge/it/").status == 204
    remaining = [(entry.name, entry.tag) for entry in one.node.list("purge/")]
    assert remaining == [("purge/it/a", "tagged"), ("purge/item", "")]


@pytest.mark.usefixtures("directory")
def test_copy_extracts_file_from_directory(gateways: Gateways) -> None:
    one, two = gateways
    copied = two("PUT", "/s3/extracted/s3", headers={"x-amz-copy-source": "trees/model/sub/b"})
    assert xml_texts(copied, "ETag") == [f'"{hashlib.md5(FILES["sub/b"]).hexdigest()}"']
    destination = {"Destination": "/cache/extracted/dav"}
    assert two("COPY", "/cache/trees/model/sub/b", headers=destination).status == 201
    assert one.node.read("extracted/s3") == one.node.read("extracted/dav") == FILES["sub/b"]


@pytest.mark.slow
def test_listing_fails_only_when_it_needs_directory_without_copy(
    gateways: Gateways, directory: Path
) -> None:
    one, two = gateways
    one.node.import_bytes(os.urandom(10), "lost/file")
    one.node.import_file(directory / "sub", "lost/directory")
    for cid in ("lost/file", "lost/directory"):
        one.node.delete(cid, local=True, force=True)
    listed = two("GET", "/s3/lost?delimiter=/")
    assert xml_texts(listed, "Key") + xml_texts(listed, "Prefix")[1:] == ["file", "directory/"]
    assert two("GET", "/s3/lost").status == 503, "the files of the directory are not known"


def test_internal_tasks_are_inaccessible(gateways: Gateways) -> None:
    one, _ = gateways
    assert one("PUT", "/s3/marked").status == 200
    assert one("PUT", "/cache/public", b"").status == 201
    marker = f"{INTERNAL_PREFIX}s3/buckets/marked"
    for method in ("GET", "PUT", "DELETE", "PROPFIND"):
        for path in (marker, quote(marker, safe=""), INTERNAL_PREFIX):
            assert one(method, f"/cache/{path}").status == 403
    assert one("COPY", "/cache/public", headers={"Destination": f"/cache/{marker}"}).status == 403
    assert one("GET", f"/s3/{marker}").status == 400
    assert one("PUT", "/s3/marked/key", headers={"x-amz-copy-source": marker}).status == 400
    assert INTERNAL_PREFIX.encode() not in one("GET", "/cache/").body


@pytest.mark.slow
def test_get_returns_one_version_when_path_is_replaced_concurrently(gateways: Gateways) -> None:
    one, two = gateways

    def put(version: int) -> None:
        data = bytes([version]) * (10, 100_000, 2**21)[version % 3]
        assert one("PUT", "/s3/racing/key", data, {"x-amz-meta-v": str(version)}).status == 200

    put(0)
    with ThreadPoolExecutor(1) as pool:
        puts, latest = [pool.submit(put, version) for version in range(1, 20)], 0
        while not puts[-1].done():
            got = two("GET", "/s3/racing/key")
            assert got.status == 200, got.body
            assert got.headers["etag"] == f'"{hashlib.md5(got.body).hexdigest()}"'
            assert int(got.headers["x-amz-meta-v"]) == got.body[0] >= latest
            latest = got.body[0]
    for future in puts:
        future.result()
