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
from tests.gateway.conftest import READ_TOKEN, WRITE_TOKEN, Answer, Door

Doors = tuple[Door, Door]
JSON = {"Content-Type": "application/json"}


def ask(door: Door, method: str, path: str, body: object = None, **headers: str) -> Any:
    """Send a request, assert that it succeeds and return the JSON body."""
    answer = tell(door, method, path, body, **headers)
    assert answer.status == 200, answer
    return json.loads(answer.body) if answer.body else None


def tell(door: Door, method: str, path: str, body: object = None, **headers: str) -> Answer:
    data = None if body is None else json.dumps(body).encode()
    return door(method, path, data, JSON | headers)


def create(door: Door, name: str, kind: str = "model") -> None:
    ask(door, "POST", "/api/repos/create", {"name": name, "organization": "me", "type": kind})


def small(path: str, data: bytes) -> dict[str, Any]:
    content = {"path": path, "encoding": "base64", "content": b64encode(data).decode()}
    return {"key": "file", "value": content}


def commit(door: Door, repository: str, *lines: Mapping[str, Any], parent: str = "") -> Answer:
    """Commit to the `main` branch."""
    header = {"summary": "a title", "description": ""} | (
        {"parentCommit": parent} if parent else {}
    )
    text = "\n".join(json.dumps(line) for line in ({"key": "header", "value": header}, *lines))
    return door("POST", f"/api/{repository}/commit/main", text.encode())


def commit_id(answer: Answer) -> str:
    assert answer.status == 200, answer
    found = json.loads(answer.body)["commitOid"]
    assert len(found) == 40
    return str(found)


def upload(door: Door, repository: str, data: bytes, **headers: str) -> str:
    """Upload content through Git LFS unless it is already stored, and return its OID."""
    oid = hashlib.sha256(data).hexdigest()
    batch = {"operation": "upload", "objects": [{"oid": oid, "size": len(data)}]}
    (told,) = ask(door, "POST", f"/{repository}.git/info/lfs/objects/batch", batch, **headers)[
        "objects"
    ]
    if "actions" in told:
        link = told["actions"]["upload"]["href"].removeprefix(f"http://{door.address}")
        assert door("PUT", link, data).status == 200
    return oid


def large(path: str, oid: str) -> dict[str, Any]:
    return {"key": "lfsFile", "value": {"path": path, "algo": "sha256", "oid": oid}}


def test_model_round_trip_across_nodes(doors: Doors) -> None:
    one, two = doors
    create(one, "model")
    weights = os.urandom(3 * 2**20)
    sizes = {"config.json": 2, "w.bin": len(weights), "small.parquet": 2}
    files = [{"path": path, "size": size} for path, size in sizes.items()]
    plan = ask(one, "POST", "/api/models/me/model/preupload/main", {"files": files})
    assert [file["uploadMode"] for file in plan["files"]] == ["regular", "lfs", "lfs"]
    oid = upload(one, "me/model", weights)
    lines = [small("config.json", b"{}"), large("w.bin", oid)]
    made = commit_id(commit(one, "models/me/model", *lines))

    about = ask(two, "GET", "/api/models/me/model/revision/main?blobs=true")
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


def test_upload_is_skipped_for_stored_content(doors: Doors) -> None:
    one, two = doors
    create(one, "again")
    upload(one, "me/again", b"weights")
    oid = hashlib.sha256(b"weights").hexdigest()
    batch = {"operation": "upload", "objects": [{"oid": oid, "size": 7}]}
    told = ask(two, "POST", "/me/again.git/info/lfs/objects/batch", batch)
    assert "actions" not in told["objects"][0]
    commit(one, "models/me/again", small("a", b"a"), large("w", oid))
    files = [{"path": "a", "size": 1}, {"path": "w", "size": 7}, {"path": "new", "size": 0}]
    plan = ask(two, "POST", "/api/models/me/again/preupload/main", {"files": files})
    assert [file.get("oid") for file in plan["files"]] == [git_id(b"a"), oid, None]


def test_branches_and_tags_track_immutable_commits(doors: Doors) -> None:
    one, two = doors
    create(one, "moves", "dataset")
    first = commit_id(commit(one, "datasets/me/moves", small("a/x", b"1"), small("b", b"1")))
    deleted = {"key": "deletedFolder", "value": {"path": "a/"}}
    second = commit_id(commit(two, "datasets/me/moves", deleted, small("b", b"2")))
    assert one("GET", "/datasets/me/moves/resolve/main/b").body == b"2"
    assert one("GET", "/datasets/me/moves/resolve/main/a/x").status == 404
    assert one("GET", f"/datasets/me/moves/resolve/{first}/a/x").body == b"1"
    assert commit_id(commit(one, "datasets/me/moves", small("b", b"2"))) == second, "no change"
    history = ask(two, "GET", "/api/datasets/me/moves/commits/main")
    assert [each["id"] for each in history[:2]] == [second, first]

    assert commit(one, "datasets/me/moves", small("b", b"3"), parent=first).status == 412
    commit_id(commit(one, "datasets/me/moves", small("b", b"3"), parent=second))
    ask(one, "POST", "/api/datasets/me/moves/branch/dev%2Fx", {})
    ask(one, "POST", f"/api/datasets/me/moves/tag/{first}", {"tag": "v1"})
    assert two("GET", "/datasets/me/moves/resolve/dev%2Fx/b").body == b"3"
    assert two("GET", "/datasets/me/moves/resolve/v1/b").body == b"1"
    refs = ask(two, "GET", "/api/datasets/me/moves/refs")
    assert [each["name"] for each in refs["branches"]] == ["dev/x", "main"]
    assert [each["targetCommit"] for each in refs["tags"]] == [first]
    assert tell(one, "POST", "/api/datasets/me/moves/branch/v1", {}).status == 409


def test_concurrent_commits_are_all_kept_and_stored_once(doors: Doors) -> None:
    one, two = doors
    create(one, "many")
    before = len(one.node.tasks("hub/models/me/many"))

    def add(path: str) -> str:
        return commit_id(commit(one, "models/me/many", small(path, b"")))

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(add, "abcd"))) == 4
    tree = ask(two, "GET", "/api/models/me/many/tree/main")
    assert [entry["path"] for entry in tree] == ["a", "b", "c", "d"]
    assert len(one.node.tasks("hub/models/me/many")) == before + 4


def test_tree_and_paths_info_list_directory_entries(doors: Doors) -> None:
    one, two = doors
    create(one, "tree")
    commit_id(commit(one, "models/me/tree", *(small(path, b"") for path in ("a", "b/c", "b/d/e"))))
    tree = "/api/models/me/tree/tree/main"
    assert [entry["path"] for entry in ask(two, "GET", tree)] == ["a", "b"]
    assert [entry["path"] for entry in ask(two, "GET", f"{tree}/b")] == ["b/c", "b/d"]
    entries = ask(two, "GET", f"{tree}?recursive=True")
    assert [entry["path"] for entry in entries] == ["a", "b", "b/c", "b/d", "b/d/e"]
    assert [entry["type"] for entry in entries[:2]] == ["file", "directory"]
    assert two("GET", f"{tree}/c").headers["x-error-code"] == "EntryNotFound"
    paths = "/api/models/me/tree/paths-info/main"
    form = two("POST", paths, b"paths=b&paths=c&paths=b%2Fc&expand=True")
    assert [entry["path"] for entry in json.loads(form.body)] == ["b", "b/c"]


def test_not_found_responses_have_distinct_error_codes(doors: Doors) -> None:
    one, two = doors
    create(one, "there")
    for path, code in (
        ("/api/models/me/none", "RepoNotFound"),
        ("/api/models/gpt2", "RepoNotFound"),
        ("/api/datasets/me/there", "RepoNotFound"),
        ("/api/models/me/there/revision/none", "RevisionNotFound"),
        ("/me/there/resolve/main/none", "EntryNotFound"),
    ):
        answer = two("GET", path)
        assert (answer.status, answer.headers.get("x-error-code")) == (404, code)
    assert two("GET", "/api/nothing/x/y").status == 404
    again = tell(two, "POST", "/api/repos/create", {"name": "there", "organization": "me"})
    assert (again.status, json.loads(again.body)["url"]) == (
        409,
        f"http://{two.address}/me/there",
    )
    ask(two, "DELETE", "/api/repos/delete", {"name": "there", "organization": "me"})
    assert one("GET", "/api/models/me/there").status == 404


def test_creating_existing_repository_stores_nothing(doors: Doors) -> None:
    """Clients send this request before every upload."""
    one, _ = doors
    create(one, "twice")
    before = len(one.node.tasks())
    again = tell(one, "POST", "/api/repos/create", {"name": "twice", "organization": "me"})
    assert (again.status, len(one.node.tasks())) == (409, before)


def test_repository_deletion_removes_main_last_so_it_can_be_retried(doors: Doors) -> None:
    one, _ = doors
    create(one, "rest")
    ask(one, "POST", "/api/models/me/rest/tag/main", {"tag": "v1"})
    ask(one, "DELETE", "/api/repos/delete", {"name": "rest", "organization": "me"})
    last = one.node.client.call("GET", "/v1/changes")["changes"][0]
    assert (last["cid"], last["tag"]) == ("hub/models/me/rest", "main")


def test_repository_without_owner_gets_default_namespace(doors: Doors) -> None:
    one, two = doors
    told = ask(one, "POST", "/api/repos/create", {"name": "alone", "type": "model"})
    assert told["url"].endswith("/gossipcache/alone")
    commit_id(commit(one, "models/alone", small("a", b"1")))
    assert two("GET", "/alone/resolve/main/a").body == b"1"
    assert two("GET", "/gossipcache/alone/resolve/main/a").body == b"1"


def test_invalid_commits_and_repository_names_are_rejected(doors: Doors) -> None:
    one, _ = doors
    create(one, "strict")
    missing = large("w", hashlib.sha256(b"never sent").hexdigest())
    for line in (
        small("../up", b""),
        small("/root", b""),
        small("a/.git/config", b""),
        small("a//b", b""),
        small("long" * 2000, b""),
        missing,
        large("w", "x"),
        {"key": "file", "value": {"path": "a", "content": "not base64!"}},
        {"key": "unknown", "value": {}},
        {"padding": "x" * 3 * 2**20},
    ):
        assert commit(one, "models/me/strict", line).status == 400
    assert commit(one, "models/me/strict", small("a", b""), small("a/b", b"")).status == 400
    assert ask(one, "GET", "/api/models/me/strict")["siblings"] == []
    for name in ("..", "a b", "x" * 97):
        assert tell(one, "POST", "/api/repos/create", {"name": name}).status == 400
    taken = {"name": "x", "organization": "cache"}
    assert tell(one, "POST", "/api/repos/create", taken).status == 400


def test_hub_api_enforces_token_permissions(guarded: Door) -> None:
    writing = {"Authorization": f"Bearer {WRITE_TOKEN}"}
    reading = {"Authorization": f"Bearer {READ_TOKEN}"}
    name = {"name": "guarded", "organization": "me"}
    assert tell(guarded, "POST", "/api/repos/create", name).status == 401
    assert tell(guarded, "POST", "/api/repos/create", name, **reading).status == 403
    ask(guarded, "POST", "/api/repos/create", name, **writing)
    oid = upload(guarded, "me/guarded", b"x" * 2**21, **writing)  # The PUT sends no token.
    for link in (f"/lfs/{oid}", f"/lfs/{oid}?until=9999999999&signature={'0' * 64}"):
        assert guarded("PUT", link, b"x" * 2**21).status == 401
    info = "/api/models/me/guarded/paths-info/main"
    assert tell(guarded, "POST", info, {"paths": []}, **reading).status == 200
    assert guarded("GET", "/api/models/me/guarded").status == 401


def test_model_survives_crash_of_receiving_node() -> None:
    with cluster(nodes=2, settings={"gateway.listen": "127.0.0.1:0"}) as nodes:
        doors = [Door(node) for node in nodes]
        create(doors[0], "model")
        weights = os.urandom(2 * 2**20)
        oid = upload(doors[0], "me/model", weights)
        commit_id(commit(doors[0], "models/me/model", small("a", b"1"), large("w", oid)))
        nodes[0].kill()
        assert doors[1]("GET", "/me/model/resolve/main/a").body == b"1"
        assert doors[1]("GET", "/me/model/resolve/main/w").body == weights
