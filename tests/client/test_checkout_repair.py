"""Tests that `Cache.get` notices and repairs the changes to a checkout."""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from gossipcache.client.checkouts import repair as checkout_repair
from gossipcache.client.checkouts.cache import CheckoutCache
from gossipcache.client.checkouts.repair import EntryStamp
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import Conflict, NodeUnreachable
from gossipcache.files.stat_cache import COARSE_CLOCK_TICK_NS
from gossipcache.home.directory import Home
from gossipcache.model.results import StoreLookup
from gossipcache.requests import TaskQuery
from gossipcache.testing import cluster


def write_tree(path: Path) -> None:
    (path / "a" / "b").mkdir(parents=True)
    (path / "empty").mkdir()
    for name in ("kept", "a/kept", "a/b/file"):
        (path / name).write_text(name)
    (path / "a" / "link").symlink_to("kept")


def write_file(path: Path) -> None:
    path.write_text("content")


def refuse(_path: Path) -> None:
    raise NodeUnreachable("no holder")


def get(root: Path, write: Callable[[Path], object] = write_tree) -> Path:
    task, store = TaskQuery("x", digest="blake3:01"), StoreLookup({}, 100)
    back_off = ControlClient(Home(root)).back_off
    return CheckoutCache(root).get_or_create(task, 4, write, lambda _ids: store, back_off)


def describe(root: Path) -> dict[Path, object]:
    def describe_entry(path: Path) -> object:
        if path.is_symlink():
            return path.readlink()
        return path.is_dir() or (path.read_bytes(), path.stat().st_mode)

    return {path: describe_entry(path) for path in (root, *root.rglob("*"))}


def remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()


def replace_with_lookalike(path: Path) -> None:
    """Keep the size and the mode. Many file systems reuse the inode too."""
    old = path.lstat()
    remove(path)
    path.write_bytes(b"?" * old.st_size)
    path.chmod(old.st_mode & 0o777)
    os.utime(path, ns=(old.st_atime_ns, old.st_mtime_ns + 1))


def replace_with_directory(path: Path) -> None:
    remove(path)
    path.mkdir()


def replace_with_symlink(path: Path) -> None:
    remove(path)
    path.symlink_to(next(parent for parent in path.parents if parent.name == "root") / "outside")


def replace_with_loop(path: Path) -> None:
    remove(path)
    path.symlink_to(path.name)


DAMAGES = [
    remove,
    replace_with_lookalike,
    replace_with_directory,
    replace_with_symlink,
    replace_with_loop,
]


@pytest.fixture
def settled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every stamp look old enough to be trusted."""
    time_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + COARSE_CLOCK_TICK_NS)


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("victim", ["a/b/file", "a/b", "a/link", "empty"])
@pytest.mark.parametrize("has_stamps", [True, False])
def test_get_restores_entry_and_keeps_added_files(
    tmp_path: Path, damage: Callable[[Path], None], victim: str, has_stamps: bool
) -> None:
    root = tmp_path / "root"
    path = get(root)
    (root / "outside").mkdir()
    (path / "a" / "added").write_text("mine")
    expected = describe(path)
    if not has_stamps:  # As an earlier version has left it.
        path.with_name(".stamps").unlink()
    damage(path / victim)
    assert get(root) == path
    assert describe(path) == expected
    assert not list((root / "outside").iterdir())
    assert get(root, refuse) == path


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("write", [write_file, write_tree])
def test_get_raises_until_replaced_checkout_can_be_restored(
    tmp_path: Path, damage: Callable[[Path], None], write: Callable[[Path], None]
) -> None:
    root = tmp_path / "root"
    path = get(root, write)
    expected = describe(path)
    damage(path)
    for _ in range(2):
        with pytest.raises(NodeUnreachable):
            get(root, refuse)
    assert describe(get(root, write)) == expected


def test_get_notices_removal_when_clock_has_not_ticked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_ns, require_stamp = time.time_ns(), checkout_repair._require_stamp

    def freeze_directory(path: bytes) -> EntryStamp:
        stamp = require_stamp(path)
        if stamp.is_directory:
            return replace(stamp, size=0, mtime_ns=now_ns, ctime_ns=now_ns)
        return stamp

    monkeypatch.setattr(checkout_repair, "_require_stamp", freeze_directory)
    monkeypatch.setattr(time, "time_ns", lambda: now_ns)
    (get(tmp_path) / "kept").unlink()
    assert (get(tmp_path) / "kept").exists()


def test_concurrent_gets_repair_once_and_leave_intact_files_alone(tmp_path: Path) -> None:
    path, writes = get(tmp_path), []
    before = (path / "a" / "kept").stat()
    (path / "a" / "b" / "file").rename(path / "a" / "renamed")

    def write(staged: Path) -> None:
        writes.append(staged)
        write_tree(staged)

    def read(_number: int) -> str:
        return (get(tmp_path, write) / "a" / "b" / "file").read_text()

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(read, range(4))) == {"a/b/file"}
    assert len(writes) == 1
    after = (path / "a" / "kept").stat()
    assert (after.st_ino, after.st_ctime_ns) == (before.st_ino, before.st_ctime_ns)


def test_get_raises_when_checkout_is_damaged_during_repair(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, merge_entries = get(tmp_path), checkout_repair._merge_entries

    def merge_and_damage(*arguments: Any) -> None:
        merge_entries(*arguments)
        (path / "kept").unlink(missing_ok=True)

    monkeypatch.setattr(checkout_repair, "_merge_entries", merge_and_damage)
    (path / "kept").unlink()
    with pytest.raises(Conflict):
        get(tmp_path)


@pytest.mark.usefixtures("settled")
def test_repeated_get_examines_files_of_changed_directory_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory_count, file_count = 4, 50

    def write(path: Path) -> None:
        for directory in range(directory_count):
            (path / str(directory)).mkdir(parents=True)
            for file in range(file_count):
                (path / str(directory) / f"{file}.txt").touch()

    def count_stats() -> int:
        paths = []

        def record(function: Callable[..., Any]) -> Callable[..., Any]:
            def call(path: Any, **options: Any) -> Any:
                paths.append(path)
                return function(path, **options)

            return call

        with monkeypatch.context() as patches:
            patches.setattr(os, "stat", record(os.stat))
            patches.setattr(os, "lstat", record(os.lstat))
            get(tmp_path, refuse)
        return sum(os.fsdecode(each).startswith(f"{path}/") for each in paths)

    path = get(tmp_path, write)
    assert count_stats() == directory_count
    (path / "0" / "added").touch()
    os.utime(path / "0", ns=(1, 1))  # The real clock may not have ticked.
    assert count_stats() == directory_count + file_count
    assert count_stats() == directory_count


@pytest.mark.slow
@pytest.mark.parametrize("name", ["model", "model/sub"])
def test_get_repairs_download_without_damaging_store(tmp_path: Path, name: str) -> None:
    weights = os.urandom(17 * 2**20)  # Large enough for a hard link to the store.
    (tmp_path / "sub").mkdir()
    (tmp_path / "sub" / "weights").write_bytes(weights)
    (tmp_path / "sub" / "config").write_text("{}")
    with cluster(nodes=2) as (writer, reader):
        writer.import_file(tmp_path, "model")
        path = reader.get(name)
        [directory] = [file.parent for file in path.rglob("config")]
        assert name != "model" or (directory / "weights").stat().st_nlink == 2
        (directory / "added").write_text("mine")
        expected = describe(path)
        (directory / "config").unlink()
        (directory / "new").write_text("fine-tuned")
        (directory / "new").replace(directory / "weights")
        assert reader.get(name) == path
        assert describe(path) == expected
        assert reader.read("model/sub/weights") == weights


@pytest.mark.usefixtures("settled")
def test_get_notices_rewrite_when_only_ctime_differs(tmp_path: Path) -> None:
    path = get(tmp_path, write_file)
    old = path.stat()
    path.chmod(0o600)
    path.write_text("CONTENT")
    os.utime(path, ns=(old.st_atime_ns, old.st_mtime_ns))
    path.chmod(old.st_mode)
    while path.stat().st_ctime_ns == old.st_ctime_ns:
        path.chmod(old.st_mode)
    assert get(tmp_path, write_file).read_text() == "content"


def test_get_writes_nothing_when_python_has_replaced_its_bytecode(tmp_path: Path) -> None:
    def import_module(path: Path) -> None:
        subprocess.run([sys.executable, "-E", "-c", "import module"], cwd=path, check=True)

    def write_package(path: Path) -> None:
        path.mkdir()
        (path / "module.py").touch()
        import_module(path)
        os.utime(path / "module.py", (0, 0))

    path = get(tmp_path, write_package)
    [bytecode] = path.rglob("*.pyc")
    stale = bytecode.read_bytes()
    import_module(path)
    assert bytecode.read_bytes() != stale
    assert get(tmp_path, refuse) == path
