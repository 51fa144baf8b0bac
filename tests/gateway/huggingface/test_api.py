"""Tests for the Hugging Face Hub API, importing on one node and downloading from another.

`make clients` runs similar tests with huggingface_hub itself.
"""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from gossipcache.testing import LocalNode
from tests.gateway.conftest import READ_TOKEN, GatewayClient

Gateways = tuple[GatewayClient, GatewayClient]


def import_model(node: LocalNode, cid: str, files: Mapping[str, bytes], tag: str = "") -> None:
    with TemporaryDirectory() as directory:
        for name, data in files.items():
            path = Path(directory, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
        node.import_file(directory, cid, tag, replace=True)


def get_json(gateway: GatewayClient, path: str) -> Any:
    response = gateway("GET", path)
    assert response.status == 200, response
    return json.loads(response.body)


@pytest.mark.slow
def test_hub_serves_imported_directory_on_other_node(gateways: Gateways) -> None:
    one, two = gateways
    weights = os.urandom(3 * 2**20)
    import_model(one.node, "me/model", {"config.json": b"{}", "empty": b"", "w/0.bin": weights})
    about = get_json(two, "/api/models/me/model/revision/main?blobs=true")
    sizes = {file["rfilename"]: file["size"] for file in about["siblings"]}
    assert about["id"] == "me/model"
    assert sizes == {"config.json": 2, "empty": 0, "w/0.bin": len(weights)}
    assert two("GET", "/me/model/resolve/main/w/0.bin").body == weights
    assert two("GET", "/me/model/resolve/main/empty").body == b""
    head = two("HEAD", f"/me/model/resolve/{about['sha']}/w/0.bin")
    assert head.headers["x-repo-commit"] == about["sha"]
    assert head.headers["x-linked-size"] == str(len(weights))
    assert head.headers["x-linked-etag"] == head.headers["etag"]
    part = two("GET", "/me/model/resolve/main/w/0.bin", headers={"Range": "bytes=5-9"})
    assert (part.status, part.body) == (206, weights[5:10])


@pytest.mark.slow
def test_commit_ids_select_tags_and_previous_version(gateways: Gateways) -> None:
    one, two = gateways
    commit_ids = {}
    for tag, data in (("", b"first"), ("", b"second"), ("v1", b"tagged")):
        import_model(one.node, "datasets/me/moves", {"changed": data, "same": b"same"}, tag)
        about = get_json(two, f"/api/datasets/me/moves/revision/{tag or 'main'}")
        commit_ids[data] = about["sha"]
    etags = set()
    for data, commit_id in commit_ids.items():
        assert two("GET", f"/datasets/me/moves/resolve/{commit_id}/changed").body == data
        etags.add(two("HEAD", f"/datasets/me/moves/resolve/{commit_id}/same").headers["etag"])
    assert len(etags) == 1
    branches = get_json(two, "/api/datasets/me/moves/refs")["branches"]
    heads = {branch["name"]: branch["targetCommit"] for branch in branches}
    assert heads == {"main": commit_ids[b"second"], "v1": commit_ids[b"tagged"]}
    history = get_json(two, "/api/datasets/me/moves/commits/main")
    assert [commit["id"] for commit in history] == [heads["main"]]


@pytest.mark.slow
def test_commit_id_of_other_repository_is_not_found(gateways: Gateways) -> None:
    one, _ = gateways
    for name in ("victim", "impostor"):
        import_model(one.node, f"me/{name}", {"a": name.encode()})
    commit_id = get_json(one, "/api/models/me/impostor")["sha"]
    assert one("GET", f"/me/victim/resolve/{commit_id}/a").status == 404


@pytest.mark.slow
def test_tree_and_paths_info_list_directory_entries(gateways: Gateways) -> None:
    one, two = gateways
    import_model(one.node, "me/tree", dict.fromkeys(("a", "b/c", "b/d/e"), b""))
    tree = "/api/models/me/tree/tree/main"
    assert [entry["path"] for entry in get_json(two, tree)] == ["a", "b"]
    assert [entry["path"] for entry in get_json(two, f"{tree}/b")] == ["b/c", "b/d"]
    entries = get_json(two, f"{tree}?recursive=True")
    assert [entry["path"] for entry in entries] == ["a", "b", "b/c", "b/d", "b/d/e"]
    assert [entry["type"] for entry in entries[:2]] == ["file", "directory"]
    assert two("GET", f"{tree}/c").headers["x-error-code"] == "EntryNotFound"
    paths = "/api/models/me/tree/paths-info/main"
    form = two("POST", paths, b"paths=b&paths=c&paths=b%2Fc&expand=True")
    assert [entry["path"] for entry in json.loads(form.body)] == ["b", "b/c"]


@pytest.mark.slow
def test_not_found_responses_have_distinct_error_codes(gateways: Gateways) -> None:
    one, two = gateways
    import_model(one.node, "me/there", {"a": b""})
    one.node.import_bytes(b"{}", "me/file")
    for path, code in (
        ("/api/models/me/none", "RepoNotFound"),
        ("/api/models/me/file", "RepoNotFound"),
        ("/api/models/gpt2", "RepoNotFound"),
        ("/api/datasets/me/there", "RepoNotFound"),
        ("/api/models/me/there/revision/none", "RevisionNotFound"),
        (f"/api/models/me/there/revision/{'0' * 40}", "RevisionNotFound"),
        ("/me/there/resolve/main/none", "EntryNotFound"),
        ("/api/nothing/x/y", None),
        ("/api/models", None),
    ):
        response = two("GET", path)
        assert (response.status, response.headers.get("x-error-code")) == (404, code)


@pytest.mark.slow
def test_repository_without_owner_is_entry_of_same_name(gateways: Gateways) -> None:
    one, two = gateways
    import_model(one.node, "alone", {"a": b"1"})
    import_model(one.node, "datasets/alone", {"a": b"2"})
    assert get_json(two, "/api/models/alone")["id"] == "alone"
    assert two("GET", "/alone/resolve/main/a").body == b"1"
    assert two("GET", "/datasets/alone/resolve/main/a").body == b"2"
    assert two("GET", "/api/models/datasets/alone").status == 404


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "path", "name"),
    [
        ("POST", "/api/repos/create", "datasets/me/new"),
        ("DELETE", "/api/repos/delete", "OWNER/MODEL"),
        ("POST", "/api/validate-yaml", "OWNER/MODEL"),
        ("POST", "/api/models/me/new/preupload/main", "me/new"),
        ("GET", "/api/models/me/new/xet-write-token/main", "me/new"),
        ("POST", "/me/new.git/info/lfs/objects/batch", "me/new"),
        ("POST", "/api/models/me/new/commit/main", "me/new"),
        ("POST", "/api/models/me/new/branch/dev", "me/new"),
        ("DELETE", "/api/models/me/new/tag/v1", "me/new"),
    ],
)
def test_upload_is_refused_with_import_command(
    gateways: Gateways, method: str, path: str, name: str
) -> None:
    one, _ = gateways
    body = json.dumps({"name": "new", "organization": "me", "type": "dataset"}).encode()
    response = one(method, path, body)
    assert response.status == 400
    assert f"gossipcache import --replace -i {name} " in response.headers["x-error-message"]
    assert not one.node.exists(name)


@pytest.mark.slow
def test_hub_api_requires_read_token(token_gateway: GatewayClient) -> None:
    import_model(token_gateway.node, "me/guarded", {"a": b""})
    reading = {"Authorization": f"Bearer {READ_TOKEN}"}
    info = "/api/models/me/guarded/paths-info/main"
    assert token_gateway("POST", info, b"paths=a", reading).status == 200
    assert token_gateway("POST", info, b"paths=a").status == 401
    assert token_gateway("GET", "/api/models/me/guarded").status == 401
