"""Tests that the Hub API and the other interfaces see the same models."""

from __future__ import annotations

import io
import os
import tarfile
from pathlib import Path

import pytest

from tests.gateway.conftest import GatewayClient
from tests.gateway.huggingface.test_api import (
    Gateways,
    commit,
    commit_id,
    create_repository,
    lfs_file,
    regular_file,
    request_json,
    send_json,
    upload,
)


def upload_model(gateway: GatewayClient, name: str) -> dict[str, bytes]:
    """Upload `me/NAME` in two commits, and return its files."""
    files = {"config.json": os.urandom(10), "empty": b"", "weights/0.bin": os.urandom(2**21)}
    create_repository(gateway, name)
    weights = lfs_file("weights/0.bin", upload(gateway, f"me/{name}", files["weights/0.bin"]))
    commit_id(commit(gateway, f"models/me/{name}", weights, regular_file("config.json", b"old")))
    small = [regular_file(path, files[path]) for path in ("config.json", "empty")]
    commit_id(commit(gateway, f"models/me/{name}", *small))
    return files


def read_directory(path: Path) -> dict[str, bytes]:
    found = (file for file in path.rglob("*") if file.is_file())
    return {str(file.relative_to(path)): file.read_bytes() for file in found}


def test_hub_serves_imported_directory_read_only(gateways: Gateways, tmp_path: Path) -> None:
    one, two = gateways
    (tmp_path / "sub").mkdir()
    (tmp_path / "sub" / "same").write_bytes(b"same")
    commits, etags = [], set()
    for tag, data in (("", b"first"), ("", b"second"), ("v1", b"tagged")):
        (tmp_path / "config.json").write_bytes(data)
        one.node.import_file(tmp_path, "me/imported", tag, replace=True)
        about = request_json(two, "GET", f"/api/models/me/imported/revision/{tag or 'main'}")
        assert [file["rfilename"] for file in about["siblings"]] == ["config.json", "sub/same"]
        commits.append((about["sha"], data))
    for sha, data in commits:
        assert two("GET", f"/me/imported/resolve/{sha}/config.json").body == data
        etags.add(two("HEAD", f"/me/imported/resolve/{sha}/sub/same").headers["etag"])
    assert len(etags) == 1
    assert commit(two, "models/me/imported", regular_file("new", b"")).status == 403
    name = {"name": "imported", "organization": "me"}
    assert send_json(two, "DELETE", "/api/repos/delete", name).status == 403


def test_hub_ignores_imported_file(gateways: Gateways) -> None:
    one, _ = gateways
    one.node.import_bytes(b"{}", "me/file", "v1")
    assert one("GET", "/api/models/me/file/revision/v1").status == 404
    assert one("DELETE", "/api/models/me/file/tag/v1").status == 404
    assert one.node.read("me/file", "v1") == b"{}"


def test_commit_id_of_other_repository_is_not_found(gateways: Gateways) -> None:
    one, _ = gateways
    for name in ("victim", "impostor"):
        create_repository(one, name)
    first = commit_id(commit(one, "models/me/impostor", regular_file("a", b"1")))
    commit_id(commit(one, "models/me/impostor", regular_file("a", b"2")))
    assert one("GET", f"/me/victim/resolve/{first}/a").status == 404


def test_uploaded_model_is_one_entry_that_reads_as_directory(
    gateways: Gateways, tmp_path: Path
) -> None:
    one, two = gateways
    files = upload_model(one, "whole")
    (row,) = two.node.list_all("me/whole").tasks
    assert (row.tag, row.size) == ("", sum(map(len, files.values())))
    assert not [task for task in two.node.list_all().tasks if task.cid.startswith("sha256:")]

    result = two.node.export("me/whole", tmp_path / "model")
    assert (read_directory(tmp_path / "model"), result.size) == (files, row.size)
    assert read_directory(two.node.get("me/whole")) == files
    two.node.export("me/whole", tmp_path / "part", include="weights/0.*")
    assert read_directory(tmp_path / "part") == {"weights/0.bin": files["weights/0.bin"]}
    assert {file.path: file.size for file in two.node.files("me/whole")} == {
        path: len(data) for path, data in files.items()
    }
    for path, data in files.items():
        assert two("GET", f"/cache/me/whole/{path}").body == data
    with tarfile.open(fileobj=io.BytesIO(two.node.read("me/whole"))) as archive:
        archive.extractall(tmp_path / "unpacked", filter="data")
    assert read_directory(tmp_path / "unpacked") == files


@pytest.mark.parametrize("command", ["copy", "move"])
def test_model_keeps_its_files_when_its_first_name_is_deleted(
    gateways: Gateways, command: str
) -> None:
    one, two = gateways
    weights = upload_model(one, command)["weights/0.bin"]
    getattr(two.node, command)(f"me/{command}", f"me/{command}-2")
    if command == "copy":
        two.node.delete("me/copy")
    assert two("GET", f"/me/{command}-2/resolve/main/weights/0.bin").body == weights
