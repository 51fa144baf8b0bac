"""Tests for which files that another program has written are kept by `send` and `export`."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from gossipcache import send
from gossipcache.system.disk import OsDirHandle
from tests.embedded import EmbeddedDaemon
from tests.fakes.hosts import FakeHosts

MODEL = "models--team--model"
OTHER_UID = 12345

Update = Callable[..., list[str]]
requires_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")


@pytest.fixture(params=["export", pytest.param("send", marks=pytest.mark.slow)])
def update(request: pytest.FixtureRequest, hosts: FakeHosts) -> Update:
    """Return a function that updates an output, and lists the paths that a dry run predicted."""

    def run(source: Path, output: Path, **options: Any) -> list[str]:
        if request.param == "send":
            (status,) = send(source, f"a:{output.parent}", rsh=hosts.rsh, verbose=True, **options)
            return [change.path.partition("/")[2] for change in status.changes]
        daemon: EmbeddedDaemon = request.getfixturevalue("daemon")
        daemon.cache.import_file(source, "model", replace=True)
        result = daemon.cache.export("model", output, overwrite=True, **options)
        return [change.path for change in result.changes]

    def preview_and_run(source: Path, output: Path, **options: Any) -> list[str]:
        predicted = run(source, output, dry_run=True, **options)
        run(source, output, **options)
        return predicted

    return preview_and_run


def download_model(hub: Path) -> Path:
    """Create the layout of huggingface_hub 2.8, and return the model's directory."""
    for directory in ("blobs/ab", f"{MODEL}/blobs", f"{MODEL}/snapshots/c0ffee"):
        (hub / directory).mkdir(parents=True)
    (hub / "blobs/ab/ab12").write_text("weights")
    (hub / "blobs/ab/ab12").chmod(0o444)
    (hub / MODEL / "blobs/34cd").symlink_to("../../blobs/ab/ab12")
    (hub / MODEL / "snapshots/c0ffee/model").symlink_to("../../blobs/34cd")
    return hub / MODEL


@pytest.mark.slow
@pytest.mark.parametrize(("inner", "link"), [("", "blobs/34cd"), ("snapshots/c0ffee", "model")])
def test_model_that_the_host_has_downloaded_is_up_to_date(
    update: Update, tmp_path: Path, inner: str, link: str
) -> None:
    source, output = (download_model(tmp_path / hub) / inner for hub in ("ours", "theirs"))
    assert update(source, output, delete=True) == []
    (source / "twin").write_text("weights")
    assert update(source, output) == ["twin"]
    assert (output / link).is_symlink()
    assert (output / "twin").read_text() == "weights"


@pytest.mark.slow
def test_pull_keeps_hub_link_and_fetches_its_twin(hosts: FakeHosts, tmp_path: Path) -> None:
    source, output = download_model(hosts.b / "hub"), download_model(tmp_path / "hub")
    weights = os.urandom(2**16)
    for model in (source, output):
        (model / "blobs/34cd").chmod(0o644)
        (model / "blobs/34cd").write_bytes(weights)
    (source / "twin").write_bytes(weights)
    send(f"b:{source}", str(output.parent), rsh=hosts.rsh)
    assert (output / "blobs/34cd").is_symlink()
    assert (output / "twin").read_bytes() == weights


@pytest.mark.slow
@pytest.mark.parametrize(
    "flaw",
    ["content", "dangling", "outside", "private", pytest.param("owner", marks=requires_root)],
)
def test_hub_link_is_replaced_when_its_file_will_not_do(
    update: Update, tmp_path: Path, flaw: str
) -> None:
    source, output = download_model(tmp_path / "ours"), download_model(tmp_path / "theirs")
    blob = tmp_path / "theirs/blobs/ab/ab12"
    match flaw:
        case "content":
            blob.unlink()
            blob.write_text("corrupt")
        case "dangling":
            blob = blob.rename(tmp_path / "moved")
        case "outside":
            blob.symlink_to(blob.rename(tmp_path / "moved"))
        case "private":
            (source / "blobs/34cd").chmod(0o400)
        case "owner":
            os.chown(blob.parent, OTHER_UID, OTHER_UID)
    before = blob.read_text(), blob.stat().st_mode

    assert update(source, output) == ["blobs/34cd"]
    assert not (output / "blobs/34cd").is_symlink()
    assert (output / "blobs/34cd").read_text() == "weights"
    assert (blob.read_text(), blob.stat().st_mode) == before


@pytest.mark.parametrize("delete", [False, True])
def test_hub_link_is_replaced_when_the_update_takes_its_file_away(
    update: Update, tmp_path: Path, delete: bool
) -> None:
    source, output = tmp_path / "ours/hub", download_model(tmp_path / "theirs/hub").parent
    (output / "blobs/ab/ab56").write_text("keeps the directory, which only `force` would delete")
    shutil.copytree(output, source)
    (source / "blobs/ab/ab12").unlink()
    if not delete:
        (source / "blobs/ab/ab12").write_text("another")
    update(source, output, delete=delete)
    assert (output / MODEL / "snapshots/c0ffee/model").read_text() == "weights"


@requires_root
def test_right_file_is_kept_only_when_just_root_can_change_it(
    tmp_path: Path, daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, output = tmp_path / "source", tmp_path / "output"
    source.mkdir()
    for name in ("foreign", "kept", "private", "program", "writable"):
        (source / name).write_text(name)
        (source / name).chmod(0o644)
    shutil.copytree(source, output)
    os.chown(output / "foreign", OTHER_UID, OTHER_UID)
    (source / "private").chmod(0o600)
    (source / "program").chmod(0o755)
    (output / "writable").chmod(0o664)
    inodes = {path: path.stat().st_ino for path in output.iterdir()}
    monkeypatch.setattr(OsDirHandle, "is_owned_by_user", lambda _directory: True)
    monkeypatch.setattr(OsDirHandle, "is_own_uid", lambda _directory, _uid: False)

    daemon.cache.import_file(source, "model")
    predicted = daemon.cache.export("model", output, dry_run=True).changes
    daemon.cache.export("model", output, overwrite=True)

    replaced = sorted(path.name for path, inode in inodes.items() if path.stat().st_ino != inode)
    assert replaced == ["foreign", "private", "program", "writable"]
    assert [change.path for change in predicted] == replaced


@requires_root
def test_dry_run_predicts_that_file_of_another_user_is_replaced(
    update: Update, tmp_path: Path
) -> None:
    source, output = tmp_path / "ours/model", tmp_path / "theirs/model"
    for directory in (source, output):
        directory.mkdir(parents=True)
        (directory / "file").write_text("right")
    os.chown(output / "file", OTHER_UID, OTHER_UID)
    assert update(source, output) == ["file"]
    assert (output / "file").stat().st_uid == os.geteuid()
