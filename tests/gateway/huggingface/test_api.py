"""Tests for the Hugging Face Hub API, uploading to one node and downloading from another.

`make clients` runs similar tests with huggingface_hub itself.
"""

from __future__ import annotations

import hashlib
import json
import os
from base64 import b64encode
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from gossipcache.testing import cluster
from tests.gateway.conftest import READ_TOKEN, WRITE_TOKEN, GatewayClient, GatewayResponse

Gateways = tuple[GatewayClient, GatewayClient]
JSON = {"Content-Type": "application/json"}


def request_json(
    gateway: GatewayClient, method: str, path: str, body: object = None, **headers: str
) -> Any:
    """Send a request, assert that it succeeds and return the JSON body."""
    response = send_json(gateway, method, path, body, **headers)
    assert response.status == 200, response
    return json.loads(response.body) if response.body else None


def send_json(
    gateway: GatewayClient, method: str, path: str, body: object = None, **headers: str
) -> GatewayResponse:
    data = None if body is None else json.dumps(body).encode()
    return gateway(method, path, data, JSON | headers)


def create_repository(gateway: GatewayClient, name: str, kind: str = "model") -> None:
    request_json(
        gateway, "POST", "/api/repos/create", {"name": name, "organization": "me", "type": kind}
    )


def regular_file(path: str, data: bytes) -> dict[str, Any]:
    content = {"path": path, "encoding": "base64", "content": b64encode(data).decode()}
    return {"key": "file", "value": content}


def commit(
    gateway: GatewayClient, repository: str, *lines: Mapping[str, Any], parent: str = ""
) -> GatewayResponse:
    """Commit to the `main` branch."""
    header = {"summary": "a title", "description": ""} | (
        {"parentCommit": parent} if parent else {}
    )
    text = "\n".join(json.dumps(line) for line in ({"key": "header", "value": header}, *lines))
    return gateway("POST", f"/api/{repository}/commit/main", text.encode())


def commit_id(response: GatewayResponse) -> str:
    assert response.status == 200, response
    found = json.loads(response.body)["commitOid"]
    assert len(found) == 40
    return str(found)


def upload(gateway: GatewayClient, repository: str, data: bytes, **headers: str) -> str:
    """Upload content through Git LFS unless it is already stored, and return its OID."""
    oid = hashlib.sha256(data).hexdigest()
    batch = {"operation": "upload", "objects": [{"oid": oid, "size": len(data)}]}
    (result,) = request_json(
        gateway, "POST", f"/{repository}.git/info/lfs/objects/batch", batch, **headers
    )["objects"]
    if "actions" in result:
        link = result["actions"]["upload"]["href"].removeprefix(f"http://{gateway.address}")
        assert gateway("PUT", link, data).status == 200
    return oid


def lfs_file(path: str, oid: str) -> dict[str, Any]:
    return {"key": "lfsFile", "value": {"path": path, "algo": "sha256", "oid": oid}}


def test_model_round_trip_across_nodes(gateways: Gateways) -> None:
    one, two = gateways
    create_repository(one, "model")
    weights = os.urandom(3 * 2**20)
    sizes = {"config.json": 2, "w.bin": len(weights), "small.parquet": 2}
    files = [{"path": path, "size": size} for path, size in sizes.items()]
    plan = request_json(one, "POST", "/api/models/me/model/preupload/main", {"files": files})
    assert [file["uploadMode"] for file in plan["files"]] == ["regular", "lfs", "lfs"]
    oid = upload(one, "me/model", weights)
    lines = [regular_file("config.json", b"{}"), lfs_file("w.bin", oid)]
    made = commit_id(commit(one, "models/me/model", *lines))

    about = request_json(two, "GET", "/api/models/me/model/revision/main?blobs=true")
    assert (about["id"], about["sha"]) == ("me/model", made)
    assert [file["size"] for file in about["siblings"]] == [2, len(weights)]
    got = two("GET", "/me/model/resolve/main/w.bin")
    assert got.body == weights
    head = two("HEAD", f"/me/model/resolve/{made}/w.bin")
    assert head.headers["x-repo-commit"] == made
    assert head.headers["x-linked-size"] == str(len(weights))
    assert head.headers["x-linked-etag"] == head.headers["etag"] == f'"{oid}"'
    config = two("GET", "/me/model/resolve/main/config.json")
    assert (config.body, config.headers["etag"]) == (b"{}", f'"{git_id(b"{}")}"')
    part = two("GET", "/me/model/resolve/main/w.bin", headers={"Range": "bytes=5-9"})
    assert (part.status, part.body) == (206, weights[5:10])


def git_id(data: bytes) -> str:
    return hashlib.sha1(b"blob %d\0" % len(data) + data).hexdigest()


def test_upload_is_skipped_for_stored_content(gateways: Gateways) -> None:
    one, two = gateways
    create_repository(one, "again")
    upload(one, "me/again", b"weights")
    oid = hashlib.sha256(b"weights").hexdigest()
    batch = {"operation": "upload", "objects": [{"oid": oid, "size": 7}]}
    result = request_json(two, "POST", "/me/again.git/info/lfs/objects/batch", batch)
    assert "actions" not in result["objects"][0]
    commit(one, "models/me/again", regular_file("a", b"a"), lfs_file("w", oid))
    files = [{"path": "a", "size": 1}, {"path": "w", "size": 7}, {"path": "new", "size": 0}]
    plan = request_json(two, "POST", "/api/models/me/again/preupload/main", {"files": files})
    assert [file.get("oid") for file in plan["files"]] == [git_id(b"a"), oid, None]


def test_branches_and_tags_track_immutable_commits(gateways: Gateways) -> None:
    one, two = gateways
    create_repository(one, "moves", "dataset")
    first = commit_id(
        commit(one, "datasets/me/moves", regular_file("a/x", b"1"), regular_file("b", b"1"))
    )
    deleted = {"key": "deletedFolder", "value": {"path": "a/"}}
    second = commit_id(commit(two, "datasets/me/moves", deleted, regular_file("b", b"2")))
    assert one("GET", "/datasets/me/moves/resolve/main/b").body == b"2"
    missing = one("GET", "/datasets/me/moves/resolve/main/a/x")
    assert (missing.status, missing.headers["x-repo-commit"]) == (404, second)
    assert one("GET", f"/datasets/me/moves/resolve/{first}/a/x").body == b"1"
    assert commit_id(commit(one, "datasets/me/moves", regular_file("b", b"2"))) == second, (
        "no change"
    )
    history = request_json(two, "GET", "/api/datasets/me/moves/commits/main")
    assert [each["id"] for each in history[:2]] == [second, first]

    assert commit(one, "datasets/me/moves", regular_file("b", b"3"), parent=first).status == 412
    commit_id(commit(one, "datasets/me/moves", regular_file("b", b"3"), parent=second))
    request_json(one, "POST", "/api/datasets/me/moves/branch/dev%2Fx", {})
    request_json(one, "POST", f"/api/datasets/me/moves/tag/{first}", {"tag": "v1"})
    assert two("GET", "/datasets/me/moves/resolve/dev%2Fx/b").body == b"3"
    change = json.dumps(regular_file("b", b"moved")).encode()
    assert one("POST", "/api/datasets/me/moves/commit/v1", change).status == 400
    assert two("GET", "/datasets/me/moves/resolve/v1/b").body == b"1"
    refs = request_json(two, "GET", "/api/datasets/me/moves/refs")
    assert [each["name"] for each in refs["branches"]] == ["dev/x", "main"]
    assert [each["targetCommit"] for each in refs["tags"]] == [first]
    assert send_json(one, "POST", "/api/datasets/me/moves/branch/v1", {}).status == 409


def test_concurrent_commits_are_all_kept_and_stored_once(gateways: Gateways) -> None:
    one, two = gateways
    create_repository(one, "many")

    def add(path: str) -> str:
        return commit_id(commit(one, "models/me/many", regular_file(path, b"")))

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(add, "abcd"))) == 4
    tree = request_json(two, "GET", "/api/models/me/many/tree/main")
    assert [entry["path"] for entry in tree] == ["a", "b", "c", "d"]
    assert len(request_json(two, "GET", "/api/models/me/many/commits/main")) == 1 + 4


def test_tree_and_paths_info_list_directory_entries(gateways: Gateways) -> None:
    one, two = gateways
    create_repository(one, "tree")
    commit_id(
        commit(one, "models/me/tree", *(regular_file(path, b"") for path in ("a", "b/c", "b/d/e")))
    )
    tree = "/api/models/me/tree/tree/main"
    assert [entry["path"] for entry in request_json(two, "GET", tree)] == ["a", "b"]
    assert [entry["path"] for entry in request_json(two, "GET", f"{tree}/b")] == ["b/c", "b/d"]
    entries = request_json(two, "GET", f"{tree}?recursive=True")
    assert [entry["path"] for entry in entries] == ["a", "b", "b/c", "b/d", "b/d/e"]
    assert [entry["type"] for entry in entries[:2]] == ["file", "directory"]
    assert two("GET", f"{tree}/c").headers["x-error-code"] == "EntryNotFound"
    paths = "/api/models/me/tree/paths-info/main"
    form = two("POST", paths, b"paths=b&paths=c&paths=b%2Fc&expand=True")
    assert [entry["path"] for entry in json.loads(form.body)] == ["b", "b/c"]


def test_not_found_responses_have_distinct_error_codes(gateways: Gateways) -> None:
    one, two = gateways
    create_repository(one, "there")
    for path, code in (
        ("/api/models/me/none", "RepoNotFound"),
        ("/api/models/gpt2", "RepoNotFound"),
        ("/api/datasets/me/there", "RepoNotFound"),
        ("/api/models/me/there/revision/none", "RevisionNotFound"),
        ("/me/there/resolve/main/none", "EntryNotFound"),
    ):
        response = two("GET", path)
        assert (response.status, response.headers.get("x-error-code")) == (404, code)
    assert two("GET", "/api/nothing/x/y").status == 404
    again = send_json(two, "POST", "/api/repos/create", {"name": "there", "organization": "me"})
    assert (again.status, json.loads(again.body)["url"]) == (
        409,
        f"http://{two.address}/me/there",
    )
    request_json(two, "DELETE", "/api/repos/delete", {"name": "there", "organization": "me"})
    assert one("GET", "/api/models/me/there").status == 404


def test_creating_existing_repository_stores_nothing(gateways: Gateways) -> None:
    """Clients send this request before every upload."""
    one, _ = gateways
    create_repository(one, "twice")
    before = len(one.node.tasks())
    again = send_json(one, "POST", "/api/repos/create", {"name": "twice", "organization": "me"})
    assert (again.status, len(one.node.tasks())) == (409, before)


def test_repository_deletion_removes_main_last_so_it_can_be_retried(gateways: Gateways) -> None:
    one, _ = gateways
    create_repository(one, "rest")
    request_json(one, "POST", "/api/models/me/rest/tag/main", {"tag": "v1"})
    request_json(one, "DELETE", "/api/repos/delete", {"name": "rest", "organization": "me"})
    changes = one.node.client.call("GET", "/v1/changes")["changes"]
    assert [item["tag"] for item in changes if item["cid"] == "me/rest"][:2] == ["", "v1"]


def test_repository_without_owner_gets_default_namespace(gateways: Gateways) -> None:
    one, two = gateways
    result = request_json(one, "POST", "/api/repos/create", {"name": "alone", "type": "model"})
    assert result["url"].endswith("/gossipcache/alone")
    commit_id(commit(one, "models/alone", regular_file("a", b"1")))
    assert two("GET", "/alone/resolve/main/a").body == b"1"
    assert two("GET", "/gossipcache/alone/resolve/main/a").body == b"1"


def test_invalid_commits_and_repository_names_are_rejected(gateways: Gateways) -> None:
    one, _ = gateways
    create_repository(one, "strict")
    missing = lfs_file("w", hashlib.sha256(b"never sent").hexdigest())
    for line in (
        regular_file("../up", b""),
        regular_file("/root", b""),
        regular_file("a/.git/config", b""),
        regular_file("a//b", b""),
        regular_file("long" * 2000, b""),
        missing,
        lfs_file("w", "x"),
        {"key": "file", "value": {"path": "a", "content": "not base64!"}},
        {"key": "unknown", "value": {}},
        {"padding": "x" * 3 * 2**20},
    ):
        assert commit(one, "models/me/strict", line).status == 400
    assert (
        commit(one, "models/me/strict", regular_file("a", b""), regular_file("a/b", b"")).status
        == 400
    )
    assert request_json(one, "GET", "/api/models/me/strict")["siblings"] == []
    for name in ("..", "a b", "x" * 97):
        assert send_json(one, "POST", "/api/repos/create", {"name": name}).status == 400
    taken = {"name": "x", "organization": "cache"}
    assert send_json(one, "POST", "/api/repos/create", taken).status == 400


def test_hub_api_enforces_token_permissions(token_gateway: GatewayClient) -> None:
    writing = {"Authorization": f"Bearer {WRITE_TOKEN}"}
    reading = {"Authorization": f"Bearer {READ_TOKEN}"}
    name = {"name": "guarded", "organization": "me"}
    assert send_json(token_gateway, "POST", "/api/repos/create", name).status == 401
    assert send_json(token_gateway, "POST", "/api/repos/create", name, **reading).status == 403
    request_json(token_gateway, "POST", "/api/repos/create", name, **writing)
    oid = upload(token_gateway, "me/guarded", b"x" * 2**21, **writing)  # The PUT sends no token.
    for link in (f"/lfs/{oid}", f"/lfs/{oid}?until=9999999999&signature={'0' * 64}"):
        assert token_gateway("PUT", link, b"x" * 2**21).status == 401
    info = "/api/models/me/guarded/paths-info/main"
    assert send_json(token_gateway, "POST", info, {"paths": []}, **reading).status == 200
    assert token_gateway("GET", "/api/models/me/guarded").status == 401


def test_model_survives_crash_of_receiving_node() -> None:
    with cluster(nodes=2, settings={"gateway.listen": "127.0.0.1:0"}) as nodes:
        gateways = [GatewayClient(node) for node in nodes]
        create_repository(gateways[0], "model")
        weights = os.urandom(2 * 2**20)
        oid = upload(gateways[0], "me/model", weights)
        commit_id(
            commit(gateways[0], "models/me/model", regular_file("a", b"1"), lfs_file("w", oid))
        )
        nodes[0].kill()
        assert gateways[1]("GET", "/me/model/resolve/main/a").body == b"1"
        assert gateways[1]("GET", "/me/model/resolve/main/w").body == weights
