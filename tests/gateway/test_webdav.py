"""Tests for plain HTTP and WebDAV under `/cache/`."""

import hashlib
import http.client
import os
import select
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest

from gossipcache.testing import cluster
from tests.control import call_api
from tests.gateway.conftest import GatewayClient

Gateways = tuple[GatewayClient, GatewayClient]


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 1, 2**20, 2**20 + 1, 9 * 2**20])
def test_file_round_trip_across_nodes(gateways: Gateways, size: int) -> None:
    one, two = gateways
    data = os.urandom(size)
    path = f"/cache/dir/file-{size}"
    put = one("PUT", path, data, {"Content-Type": "text/x-mine"})
    assert (put.status, put.reason) == (201, "Created")
    got = two("GET", path)
    assert (got.status, got.body) == (200, data)
    assert got.headers["content-type"] == "text/x-mine"
    assert got.headers["etag"] == put.headers["etag"]
    head = two("HEAD", path)
    assert (head.status, head.headers["content-length"], head.body) == (200, str(size), b"")


@pytest.mark.slow
def test_put_accepts_chunked_body(gateways: Gateways) -> None:
    one, two = gateways
    parts = [os.urandom(300_000) for _ in range(10)]
    assert one("PUT", "/cache/chunked", iter(parts)).status == 201
    assert two("GET", "/cache/chunked").body == b"".join(parts)


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["cache", "s3/bucket"])
def test_connection_is_kept_alive_after_put(gateways: Gateways, folder: str) -> None:
    connection = http.client.HTTPConnection(gateways[0].address, timeout=10)
    with closing(connection):
        for number in range(3):
            connection.request("PUT", f"/{folder}/{number}", os.urandom(4096))
            with connection.getresponse() as answer:
                assert answer.status in (200, 201)
                answer.read()
            assert not select.select([connection.sock], [], [], 0.1)[0], "the node closed it"


@pytest.mark.slow
def test_get_supports_range_requests(gateways: Gateways) -> None:
    one, two = gateways
    one("PUT", "/cache/ranges", b"0123456789")
    some = two("GET", "/cache/ranges", headers={"Range": "bytes=5-6"})
    assert (some.status, some.body, some.headers["content-range"]) == (206, b"56", "bytes 5-6/10")
    assert two("GET", "/cache/ranges", headers={"Range": "bytes=-3"}).body == b"789"
    beyond = two("GET", "/cache/ranges", headers={"Range": "bytes=10-"})
    assert (beyond.status, beyond.headers["content-range"]) == (416, "bytes */10")
    old = {"Range": "bytes=5-6", "If-Range": '"old"'}
    assert two("GET", "/cache/ranges", headers=old).status == 200


@pytest.mark.slow
def test_path_can_be_overwritten_and_deleted(gateways: Gateways) -> None:
    one, two = gateways
    for number in range(3):
        assert one("PUT", "/cache/moves", b"%d" % number).status == 201
        assert two("GET", "/cache/moves").body == b"%d" % number
    assert two("DELETE", "/cache/moves").status == 204
    assert one("GET", "/cache/moves").status == 404
    assert one("DELETE", "/cache/moves").status == 404
    assert two("PUT", "/cache/moves", b"0").status == 201
    assert one("GET", "/cache/moves").body == b"0"


@pytest.mark.slow
def test_conditional_requests_compare_etags(gateways: Gateways) -> None:
    one, two = gateways
    fresh = {"If-None-Match": "*"}
    assert one("PUT", "/cache/only", b"first", fresh).status == 201
    assert two("PUT", "/cache/only", b"second", fresh).status == 412
    etag = two("GET", "/cache/only").headers["etag"]
    assert len(etag.strip('"')) != 32, "no MD5"
    assert two("GET", "/cache/only", headers={"If-None-Match": etag}).status == 304
    assert two("PUT", "/cache/only", b"second", {"If-Match": '"old"'}).status == 412
    assert two("PUT", "/cache/only", b"second", {"If-Match": etag}).status == 201
    assert one("GET", "/cache/only").body == b"second"
    assert one("DELETE", "/cache/only", headers={"If-Match": etag}).status == 412
    assert one("GET", "/cache/only").body == b"second"
    etag = two("GET", "/cache/only").headers["etag"]
    assert one("DELETE", "/cache/only", headers={"If-Match": etag}).status == 204


@pytest.mark.slow
def test_cas_path_verifies_digest_and_forbids_delete(gateways: Gateways) -> None:
    one, two = gateways
    digest = hashlib.sha256(b"content").hexdigest()
    assert two("GET", f"/cache/cas/{digest}").status == 404
    assert one("PUT", f"/cache/cas/{digest}", b"other").status == 422
    assert two("HEAD", f"/cache/cas/{digest}").status == 404
    assert one("PUT", f"/cache/cas/{digest}", b"content").status == 201
    assert two("HEAD", f"/cache/cas/{digest}").headers["content-length"] == "7"
    assert two("GET", f"/cache/cas/{digest}").body == b"content"
    assert one.node.stat(f"sha256:{digest}").expires_at is None
    assert one("DELETE", f"/cache/cas/{digest}").status == 405, "names may need it"


@pytest.mark.slow
def test_get_directory_returns_html_index(gateways: Gateways) -> None:
    one, two = gateways
    for path in ("a%20b.whl", "sub/1", "sub/2", "sub/deep/3", "z%3C"):
        one("PUT", f"/cache/folder/{path}", path.encode())
    listed = two("GET", "/cache/folder/")
    assert listed.headers["content-type"].startswith("text/html")
    links = [part.partition('"')[0] for part in listed.body.decode().split('<a href="')[1:]]
    assert links == ["./a%20b.whl", "./sub/", "./z%3C"]
    moved = two("GET", "/cache/folder")
    assert (moved.status, moved.headers["location"]) == (301, "/cache/folder/")
    assert two("GET", "/cache/folde").status == 404


@pytest.mark.slow
def test_webdav_propfind_mkcol_and_options(gateways: Gateways) -> None:
    one, two = gateways
    one("PUT", "/cache/dav/file", b"data")
    one("PUT", "/cache/dav/sub/file", b"data")
    folder = two("PROPFIND", "/cache/dav/", headers={"Depth": "1"})
    assert folder.status == 207
    assert folder.body.count(b"<D:response>") == 3
    assert folder.body.count(b"<D:collection/>") == 2
    assert folder.body.count(b"<D:getlastmodified>") == 3
    file = two("PROPFIND", "/cache/dav/file", headers={"Depth": "0"})
    assert b"<D:getcontentlength>4</D:getcontentlength>" in file.body
    assert two("PROPFIND", "/cache/dav/none").status == 404
    assert two("MKCOL", "/cache/new/").status == 201
    assert two("PROPFIND", "/cache/new/", headers={"Depth": "0"}).status == 207
    assert two("OPTIONS", "/cache/").headers["dav"] == "1"


@pytest.mark.slow
def test_empty_folder_is_listed_when_created_or_imported(
    gateways: Gateways, tmp_path: Path
) -> None:
    one, two = gateways
    (tmp_path / "inner").mkdir()
    one.node.import_file(tmp_path, "empty/tree")
    one.node.import_file(tmp_path / "inner", "empty/bare")
    one("PUT", "/cache/empty/file", b"data")
    for folder in ("made", "made", "tree", "tree/inner", "bare"):
        assert one("MKCOL", f"/cache/empty/{folder}").status == 201
        assert two("PROPFIND", f"/cache/empty/{folder}/", headers={"Depth": "1"}).status == 207
    for folder in ("file", "tree/new"):
        assert one("MKCOL", f"/cache/empty/{folder}/").status == 409
        assert two("PROPFIND", f"/cache/empty/{folder}/").status == 404
    names = [entry.name for entry in two.node.list("empty/")]
    assert names == ["empty/bare", "empty/file", "empty/made/", "empty/tree"]
    assert two("DELETE", "/cache/empty/made/").status == 204
    assert one("PROPFIND", "/cache/empty/made/").status == 404


@pytest.mark.slow
def test_folder_outlasts_its_last_file_until_deleted(gateways: Gateways) -> None:
    one, _ = gateways
    one("PUT", "/cache/emptied/inner/file", b"data")
    assert one("DELETE", "/cache/emptied/inner/file").status == 204
    for folder in ("emptied/inner", "emptied"):  # As `rclone delete --rmdirs` goes on.
        assert one("PROPFIND", f"/cache/{folder}/", headers={"Depth": "1"}).status == 207
        assert one("DELETE", f"/cache/{folder}/").status == 204
        assert one("PROPFIND", f"/cache/{folder}/", headers={"Depth": "1"}).status == 404
    assert not one.node.list("emptied")


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["hollow/", "hollow/tree/", "hollow/tree/empty/"])
def test_delete_is_refused_when_folder_overlaps_directory_without_files(
    gateways: Gateways, tmp_path, folder: str
) -> None:
    one, _ = gateways
    (tmp_path / "empty").mkdir()
    one.node.import_file(tmp_path, "hollow/tree")
    one("PUT", "/cache/hollow/file", b"data")
    assert one("DELETE", f"/cache/{folder}").status == 403
    assert one.node.read("hollow/file") == b"data"


@pytest.mark.slow
def test_folder_in_build_cache_is_disposable(gateways: Gateways) -> None:
    one, _ = gateways
    assert one("MKCOL", "/cache/build-cache/made/").status == 201
    assert [entry.retention for entry in one.node.list("build-cache/made/")] == ["cache"]


@pytest.mark.slow
@pytest.mark.both_kinds
def test_folder_is_moved_only_to_unused_name(gateways: Gateways, tmp_path: Path) -> None:
    one, two = gateways
    (tmp_path / "inner").write_bytes(b"data")
    one.node.import_file(tmp_path, "moved/old/tree")
    for path in ("old/file", "used/file", "file"):
        one("PUT", f"/cache/moved/{path}", b"data")
    one("MKCOL", "/cache/moved/old/empty/")

    def move(source: str, target: str, **headers: str) -> int:
        headers["Destination"] = f"/cache/moved/{target}"
        return two("MOVE", f"/cache/moved/{source}", headers=headers).status

    assert [move("old/", "used/"), move("old/", "file"), move("old/", "old/a/")] == [409, 409, 403]
    assert [move("old/", "used/", Overwrite="F"), move("file/", "new/")] == [412, 404]
    assert move("old/", "new/") == 201
    names = [entry.name.removeprefix("moved/") for entry in one.node.list("moved/")]
    assert names == ["file", "new/empty/", "new/file", "new/tree", "used/file"]
    one.node.delete("moved/")  # The test's second run uses the same names.


@pytest.mark.slow
@pytest.mark.parametrize("method", ["COPY", "MOVE"])
def test_copy_is_refused_when_it_would_hide_a_folder(gateways: Gateways, tmp_path, method) -> None:
    one, two = gateways
    (tmp_path / "inner").write_bytes(b"data")
    one.node.import_file(tmp_path, "hidden/tree")
    for path in ("used/file", "file"):
        one("PUT", f"/cache/hidden/{path}", b"data")
    one("MKCOL", "/cache/hidden/empty/")
    before = [entry.name for entry in one.node.list("hidden/")]
    for source, target in product(("file", "tree"), ("used", "empty")):
        for overwrite, status in (("F", 412), ("T", 409)):
            headers = {"Destination": f"/cache/hidden/{target}", "Overwrite": overwrite}
            assert two(method, f"/cache/hidden/{source}", headers=headers).status == status
    below_file = {"Destination": "/cache/hidden/file/below"}
    assert two(method, "/cache/hidden/used/file", headers=below_file).status == 409
    assert [entry.name for entry in one.node.list("hidden/")] == before
    one.node.delete("hidden/")


@pytest.mark.slow
@pytest.mark.parametrize("top", ["bare", "build-cache/bare"])
def test_delete_without_a_slash_removes_only_an_empty_folder(gateways: Gateways, top) -> None:
    one, _ = gateways
    for folder in ("made", "made/inner", "used"):
        one("MKCOL", f"/cache/{top}/{folder}/")
    for path in ("used/file", "emptied/file"):
        one("PUT", f"/cache/{top}/{path}", b"data")
    one("DELETE", f"/cache/{top}/emptied/file")
    urls = [f"/cache/{top}/{name}" for name in ("made", "emptied", "used", "missing")]
    assert [one("DELETE", url).status for url in urls] == [204, 204, 409, 404]
    assert [one("PROPFIND", url).status for url in urls] == [404, 404, 207, 404]
    assert one.node.read(f"{top}/used/file") == b"data"


@pytest.mark.slow
def test_invalid_paths_and_methods_are_rejected(gateways: Gateways) -> None:
    one, _ = gateways
    assert one("PUT", "/cache/folder/", b"data").status == 405
    assert one("PUT", "/cache", b"data").status == 405
    assert one("PATCH", "/cache/x", b"data").status == 405
    assert one("PUT", "/cache/" + "x" * 1300, b"data").status == 400
    assert one("GET", "/nothing").status == 404
    for method, path in (("GET", "/api"), ("PUT", "/file")):
        lost = one(method, path)
        assert (lost.status, b"under /cache/" in lost.body) == (404, True)


@pytest.mark.slow
def test_copy_and_move_keep_content_type_and_honor_overwrite(gateways: Gateways) -> None:
    one, two = gateways
    one("PUT", "/cache/copied/a", b"data", {"Content-Type": "x/y"})

    def send(method: str, source: str, destination: str, overwrite: str = "T") -> int:
        url = f"http://{two.address}/cache/copied/{destination}"
        headers = {"Destination": url, "Overwrite": overwrite}
        return two(method, f"/cache/copied/{source}", headers=headers).status

    assert send("COPY", "a", "b") == 201
    assert send("MOVE", "a", "a") == 403
    assert send("MOVE", "a", "b", overwrite="F") == 412
    assert send("MOVE", "a", "c%20d", overwrite="F") == 201
    assert send("COPY", "a", "e") == 404
    assert send("MOVE", "a", "b") == 404
    conditional = {"Destination": "/cache/copied/e", "If-Match": '"other"'}
    assert two("MOVE", "/cache/copied/b", headers=conditional).status == 400
    assert two("COPY", "/cache/copied/b", headers={"Destination": "/s3/bucket/b"}).status == 400
    for name in ("b", "c%20d"):
        got = one("GET", f"/cache/copied/{name}")
        assert (got.body, got.headers["content-type"]) == (b"data", "x/y")


@pytest.mark.slow
@pytest.mark.parametrize("copies", [1, 3])
def test_put_raises_but_never_lowers_copies(gateways: Gateways, copies: int) -> None:
    one, _ = gateways
    cid = f"copies-{copies}"
    one.node.import_bytes(b"old", cid, copies=copies)
    assert one("PUT", f"/cache/{cid}", b"new").status == 201
    # This import inherits the number, and warns if two nodes are too few for it.
    result = one.node.import_bytes(b"newer", cid, replace=True)
    assert (result.copies, bool(result.warnings)) == (2, copies > 2)


@pytest.mark.slow
def test_put_keeps_file_when_partial_or_modified_since(gateways: Gateways) -> None:
    one, _ = gateways
    one("PUT", "/cache/resumed", b"first")
    assert one("PUT", "/cache/resumed", b"rest", {"Content-Range": "bytes 5-8/9"}).status == 400
    past = {"If-Unmodified-Since": "Sat, 01 Jan 2000 00:00:00 GMT"}
    assert one("PUT", "/cache/resumed", b"second", past).status == 412
    assert one("GET", "/cache/resumed").body == b"first"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "expires"),
    [
        ("build-cache/bazel/ac/" + "1" * 64, True),
        ("photos/ac/accordion.jpg", False),
        ("ccache/cas/result", False),
        ("photos/build-cache/result", False),
        ("build-cache.tar", False),
    ],
)
def test_upload_expires_only_when_it_is_in_build_cache(
    gateways: Gateways, path: str, expires: bool
) -> None:
    one, _ = gateways
    assert one("PUT", f"/cache/{path}", b"data").status == 201
    assert (one.node.stat(path).expires_at is not None) == expires


@pytest.mark.slow
def test_move_keeps_file_when_it_leaves_build_cache(gateways: Gateways) -> None:
    one, _ = gateways
    assert one("PUT", "/cache/build-cache/app", b"data").status == 201
    moved = one("MOVE", "/cache/build-cache/app", headers={"Destination": "/cache/releases/app"})
    assert moved.status == 201
    assert one.node.stat("releases/app").expires_at is None
    assert one("GET", "/cache/build-cache/app").status == 404


@pytest.mark.slow
def test_node_does_not_report_a_shutdown_when_client_hangs_up() -> None:
    with cluster(nodes=2, settings={"gateway.listen": "127.0.0.1:0"}) as (holder, reader):
        holder.import_bytes(os.urandom(2**23), "large")
        # The response then waits for a piece, where only a cancellation can end it.
        call_api(holder.client, "PUT", "/v1/limits", body={"upload_rate": "1MiB/s"})
        gateway = GatewayClient(reader)
        with closing(http.client.HTTPConnection(gateway.address)) as connection:
            connection.request("GET", "/cache/large")
            with connection.getresponse() as response:
                assert response.read(1)
        call_api(holder.client, "PUT", "/v1/limits", body={"upload_rate": "none"})
        assert gateway("GET", "/cache/large").status == 200
        assert "shutting down" not in (reader.home / "node.log").read_text()


@pytest.mark.slow
def test_move_does_not_make_a_permanent_name_expire(gateways: Gateways) -> None:
    one, _ = gateways
    one.node.import_bytes(b"trial", "lifetime/trial", ttl_s=3600)
    one.node.import_bytes(b"final", "lifetime/final")
    one("MOVE", "/cache/lifetime/trial", headers={"Destination": "/cache/lifetime/final"})
    assert one.node.read("lifetime/final") == b"trial"
    assert one.node.stat("lifetime/final").expires_at is None
