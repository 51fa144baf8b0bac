"""Tests that no output is open to a class of users that cannot read its source."""

import os
import stat
import tarfile
import tempfile
from pathlib import Path
from typing import Any

import pytest

from gossipcache import Cache
from gossipcache.client.fsspec.filesystem import CacheFileSystem
from tests.embedded import EmbeddedDaemon

MODES = {
    ".": 0o700,
    "empty": 0o700,
    "keys": 0o700,
    "keys/id": 0o600,
    "keys/id.pub": 0o644,
    "src": 0o755,
    "src/run": 0o700,
}


@pytest.fixture
def project(tmp_path: Path) -> Path:
    root = tmp_path / "project"
    for name, mode in MODES.items():
        if "/" in name:
            (root / name).write_text(name)
        else:
            (root / name).mkdir()
        (root / name).chmod(mode)
    return root


def get_mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def list_modes(root: Path) -> dict[str, int]:
    return {str(path.relative_to(root)): get_mode(path) for path in (root, *root.rglob("*"))}


@pytest.mark.both_kinds
def test_export_keeps_files_and_directories_private(
    cache: Cache, project: Path, tmp_path: Path
) -> None:
    cache.import_file(project)

    cache.export("project", tmp_path / "all")
    cache.export("project", tmp_path / "part", include=["id"])
    cache.export("project/keys", tmp_path / "keys")
    cache.export("project/keys/id", tmp_path / "id")

    assert list_modes(tmp_path / "all") == MODES
    assert list_modes(tmp_path / "part") == {".": 0o700, "keys": 0o700, "keys/id": 0o600}
    assert list_modes(tmp_path / "keys") == {".": 0o700, "id": 0o600, "id.pub": 0o644}
    assert get_mode(tmp_path / "id") == 0o600


@pytest.mark.parametrize("options", [{}, {"exclude": ["other"]}])
@pytest.mark.both_kinds
def test_tar_stream_has_private_modes(
    cache: Cache, project: Path, tmp_path: Path, options: dict[str, Any]
) -> None:
    cache.import_file(project)

    with (tmp_path / "tar").open("wb") as file:
        cache.export("project", f"/dev/fd/{file.fileno()}", **options)

    with tarfile.open(tmp_path / "tar") as archive:
        members = [(member.name, member.mode) for member in archive]
    assert members[:2] == [("keys", 0o700), ("src", 0o700)]
    # The private root is no member, so the others have to be private.
    assert sorted(members) == [(name, mode & 0o700) for name, mode in MODES.items() if name != "."]


@pytest.mark.both_kinds
def test_update_closes_what_became_private_and_opens_nothing(
    cache: Cache, project: Path, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    cache.import_file(project)
    cache.export("project", out)
    for name in MODES:
        (out / name).chmod(MODES[name] | 0o044)
    (out / "src").chmod(0o700)
    (out / "keys/id.pub").chmod(0o600)
    inode = (out / "keys/id").stat().st_ino

    assert cache.export("project", out, dry_run=True).updated == 5
    assert get_mode(out) == 0o744
    assert cache.export("project", out, overwrite=True).updated == 5

    assert list_modes(out) == MODES | {"src": 0o700, "keys/id.pub": 0o600}
    assert (out / "keys/id").stat().st_ino == inode
    assert cache.export("project", out).updated == 0


@pytest.mark.both_kinds
def test_export_leaves_shared_directory_open(cache: Cache, project: Path, tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    shared.chmod(0o1777)
    cache.import_file(project)

    cache.export("project", shared)

    assert list_modes(shared) == MODES | {".": 0o1777}


@pytest.mark.slow
@pytest.mark.parametrize("size", [5, 2**21])
def test_single_file_becomes_private_in_every_output(
    cache: Cache, tmp_path: Path, size: int
) -> None:
    source = tmp_path / "key"
    source.write_bytes(os.urandom(size))
    cache.import_file(source)
    cache.export("key", tmp_path / "linked", link=True)
    source.chmod(0o600)
    cache.import_file(source, replace=True)
    cache.copy("key", "copy")

    cache.export("key", tmp_path / "linked", link=True, overwrite=True)
    cache.export("copy", tmp_path / "copied")
    cache.export_files([("key", tmp_path / "batched")])

    for path in (tmp_path / "linked", tmp_path / "copied", tmp_path / "batched", cache.get("key")):
        assert get_mode(path) & 0o477 == 0o400


@pytest.mark.slow
def test_linked_export_of_directory_keeps_large_file_private(
    cache: Cache, project: Path, tmp_path: Path
) -> None:
    (project / "keys/id").write_bytes(os.urandom(2**24))
    cache.import_file(project)

    assert cache.export("project", tmp_path / "out", link=True).method == "link"

    assert list_modes(tmp_path / "out") == MODES | {"keys/id": 0o400}


@pytest.mark.parametrize("mode", ["overwrite", "create"])
def test_fsspec_keeps_file_private(
    daemon: EmbeddedDaemon, project: Path, tmp_path: Path, mode: str
) -> None:
    files = CacheFileSystem(home=str(daemon.home.path), skip_instance_cache=True)

    files.put_file(str(project / "keys/id"), "id", mode=mode)
    files.get("id", str(tmp_path / "new/id"))

    assert get_mode(tmp_path / "new/id") == 0o600


@pytest.mark.slow
@pytest.mark.both_kinds
def test_content_without_mode_of_its_own_is_not_private(cache: Cache, tmp_path: Path) -> None:
    cache.import_bytes(b"data", "bytes")
    with cache.open("written", "wb") as file:
        file.write(b"data")
    with tempfile.TemporaryFile() as scratch:
        cache.import_file(f"/dev/fd/{scratch.fileno()}", "descriptor")
    cache.get_or_create("created", Path.mkdir)

    for name in ("bytes", "written", "descriptor", "created"):
        cache.export(name, tmp_path / name)
        assert get_mode(tmp_path / name) & 0o044 == 0o044


CLOSED_MODES = {
    ".": 0o755,
    "drop": 0o711,
    "drop/open": 0o644,
    "empty": 0o750,
    "team": 0o750,
    "team/inner": 0o755,
    "team/inner/open": 0o644,
    "team/key": 0o640,
    "team/not-group": 0o604,
    "team/run": 0o750,
}


@pytest.fixture
def closed(tmp_path: Path) -> Path:
    root = tmp_path / "closed"
    for name, mode in CLOSED_MODES.items():
        if name in (".", "drop", "empty", "team", "team/inner"):
            (root / name).mkdir()
        else:
            (root / name).write_text(name)
        (root / name).chmod(mode)
    return root


@pytest.mark.parametrize("options", [{}, {"exclude": ["other"]}])
@pytest.mark.both_kinds
def test_export_keeps_directory_closed_to_same_classes(
    cache: Cache, closed: Path, tmp_path: Path, options: dict[str, Any]
) -> None:
    cache.import_file(closed)

    cache.export("closed", tmp_path / "out", **options)
    with (tmp_path / "tar").open("wb") as file:
        cache.export("closed", f"/dev/fd/{file.fileno()}", **options)

    assert list_modes(tmp_path / "out") == CLOSED_MODES
    with tarfile.open(tmp_path / "tar") as archive:
        members = {member.name: member.mode for member in archive}
    assert members | {".": 0o755, "team/inner": 0o755} == CLOSED_MODES


@pytest.mark.slow
@pytest.mark.both_kinds
def test_part_of_directory_stays_closed_to_those_who_cannot_reach_it(
    daemon: EmbeddedDaemon, cache: Cache, closed: Path, tmp_path: Path
) -> None:
    cache.import_file(closed)
    files = CacheFileSystem(home=str(daemon.home.path), skip_instance_cache=True)

    cache.export("closed/team/inner", tmp_path / "inner")
    cache.export("closed/drop/open", tmp_path / "reachable")
    files.get("closed", str(tmp_path / "fsspec"), recursive=True)

    assert list_modes(tmp_path / "inner") == {".": 0o750, "open": 0o644}
    assert get_mode(tmp_path / "reachable") == 0o644
    inherited = {"team/inner": 0o750, "team/inner/open": 0o640, "team/not-group": 0o600}
    assert list_modes(tmp_path / "fsspec") == CLOSED_MODES | inherited
    assert get_mode(cache.get("closed/team/inner/open")) == 0o440


@pytest.mark.both_kinds
def test_update_closes_what_its_source_has_closed(
    cache: Cache, closed: Path, tmp_path: Path
) -> None:
    for name, mode in CLOSED_MODES.items():
        (closed / name).chmod(0o755 if mode & 0o100 else 0o644)
    cache.import_file(closed)
    cache.export("closed", tmp_path / "out")
    for name, mode in CLOSED_MODES.items():
        (closed / name).chmod(mode)
    cache.import_file(closed, replace=True)

    assert cache.export("closed", tmp_path / "out", overwrite=True).updated == 6

    assert list_modes(tmp_path / "out") == CLOSED_MODES
    assert cache.export("closed", tmp_path / "out").updated == 0


@pytest.mark.slow
@pytest.mark.parametrize("size", [5, 2**21])
def test_single_file_becomes_closed_to_others_in_every_output(
    cache: Cache, tmp_path: Path, size: int
) -> None:
    source = tmp_path / "key"
    source.write_bytes(os.urandom(size))
    cache.import_file(source)
    cache.export("key", tmp_path / "linked", link=True)
    cache.export("key", tmp_path / "updated")
    source.chmod(0o640)
    cache.import_file(source, replace=True)
    cache.copy("key", "copy")

    cache.export("key", tmp_path / "linked", link=True, overwrite=True)
    cache.export("key", tmp_path / "updated", overwrite=True)
    cache.export("copy", tmp_path / "copied")
    cache.export_files([("key", tmp_path / "batched")])

    outputs = [tmp_path / name for name in ("linked", "updated", "copied", "batched")]
    assert {get_mode(path) & 0o477 for path in (*outputs, cache.get("key"))} == {0o440}


@pytest.mark.slow
def test_repeated_import_closes_file_and_only_replace_opens_it(
    daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    source, cache, reader = tmp_path / "key", daemon.cache, daemon.add_peer().cache
    source.write_bytes(b"secret")
    exported = []
    for number, (mode, replace) in enumerate(
        [(0o644, False), (0o640, False), (0o644, False), (0o644, True)]
    ):
        source.chmod(mode)
        cache.import_file(source, replace=replace)
        reader.export("key", tmp_path / str(number))
        exported.append(get_mode(tmp_path / str(number)))

    assert exported == [0o644, 0o640, 0o640, 0o644]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["overwrite", "create"])
def test_fsspec_put_closes_files_in_place_of_their_directories(
    daemon: EmbeddedDaemon, closed: Path, tmp_path: Path, mode: str
) -> None:
    files = CacheFileSystem(home=str(daemon.home.path), skip_instance_cache=True)

    files.put(str(closed), "folder", recursive=True, mode=mode)
    files.get("folder", str(tmp_path / "out"), recursive=True)

    assert get_mode(tmp_path / "out/team/inner/open") == 0o640
    assert get_mode(tmp_path / "out/drop/open") == 0o644
