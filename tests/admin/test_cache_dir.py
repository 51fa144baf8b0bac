"""Where `cluster add --cache-dir` puts a home. `test_guides.py` runs nodes in such homes."""

import os
import shutil
from pathlib import Path

import pytest

from gossipcache.admin.cache_dir import create_linked_home, prepare_cache_dir
from gossipcache.admin.local_home import LocalHome
from gossipcache.errors import NodeUnreachable, NotPermitted
from gossipcache.home.default_home import find_checkout_root, find_per_host_home, resolve_home
from gossipcache.home.identity import is_member
from gossipcache.home.node_lock import lock_node


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for variable in ("XDG_DATA_HOME", "XDG_CACHE_HOME", "GOSSIPCACHE_HOME"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "disk").mkdir()
    (tmp_path / "disk").chmod(0o1777)
    return tmp_path / "disk"


def join(cache_dir: Path | str, *, succeeds: bool = True) -> list[str]:
    """Pretend to join a cluster, and return the warnings."""
    warnings: list[str] = []
    local = LocalHome(None, lambda message, hint=None: warnings.append(message))
    with create_linked_home(local, prepare_cache_dir(local, str(cache_dir))):
        local.home.prepare()
        if succeeds:
            local.home.credentials_path.touch()
    return warnings


@pytest.mark.parametrize("spelling", ["{}", "disk", "~/disk"])
def test_home_and_checkouts_are_private_and_on_the_disk(disk: Path, spelling: str) -> None:
    assert join(spelling.format(disk)) == []
    assert join(disk) == []
    (target,) = disk.iterdir()
    assert resolve_home(None).path.resolve() == target
    assert find_checkout_root(resolve_home(None)).resolve().parent == target
    assert target.stat().st_mode & 0o777 == 0o700


def test_hosts_get_their_own_homes_when_they_share_both_disks(
    disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("a", "b"):
        monkeypatch.setattr(os, "uname", lambda name=name: os.uname_result(("", name, "", "", "")))
        assert join(disk) == []
    assert len(list(disk.glob("*/version"))) == 2


@pytest.mark.parametrize("is_per_host", [False, True])
def test_leftover_home_passes_on_its_settings(disk: Path, is_per_host: bool) -> None:
    leftover = find_per_host_home() if is_per_host else resolve_home(None)
    leftover.prepare()
    leftover.config_path.write_text("name = 'mine'")
    join(disk, succeeds=False)
    assert resolve_home(None).path.resolve().parent == disk
    assert resolve_home(None).config_path.read_text() == "name = 'mine'"


def test_existing_node_stays_with_a_warning(disk: Path) -> None:
    home = resolve_home(None)
    (home.path / "store").mkdir(parents=True)
    assert len(join(disk)) == 1
    assert resolve_home(None).path == home.path
    assert not list(disk.iterdir())


def test_failed_join_leaves_neither_link_nor_directory(disk: Path) -> None:
    join(disk, succeeds=False)
    assert not os.path.lexists(find_per_host_home().path)
    assert not list(disk.iterdir())


def test_reinstalled_machine_is_member_again_when_its_disk_has_survived(disk: Path) -> None:
    join(disk)
    shutil.rmtree(disk.parent / ".local")
    leftover = find_per_host_home()
    leftover.prepare()
    leftover.config_path.write_text("name = 'mine'")
    join(disk, succeeds=False)
    assert is_member(resolve_home(None))
    assert "name = 'mine'" in [path.read_text() for path in disk.glob("*/config.toml*")]


@pytest.mark.parametrize("fault", ["missing", "not sticky", "planted directory", "planted link"])
def test_unsafe_directory_is_refused(disk: Path, fault: str) -> None:
    target = prepare_cache_dir(LocalHome(None, lambda message, hint=None: None), str(disk))
    assert target is not None
    if fault == "missing":
        disk.rmdir()
    elif fault == "not sticky":
        disk.chmod(0o777)
    elif os.geteuid() != 0:
        pytest.skip("only root can create another user's files")
    else:
        if fault == "planted link":
            target.symlink_to(disk.parent)
        else:
            target.mkdir()
        os.lchown(target, 12345, 12345)
    with pytest.raises(NotPermitted):
        join(disk)
    assert not (disk.parent / ".local").exists()


def test_former_home_is_no_substitute_when_disk_is_not_mounted(disk: Path) -> None:
    with lock_node(resolve_home(None)):
        pass
    join(disk)
    shutil.rmtree(disk)
    with pytest.raises(NodeUnreachable):
        resolve_home(None).prepare()


def test_checkouts_follow_default_home_when_it_was_moved(disk: Path) -> None:
    home = resolve_home(None)
    home.path.parent.mkdir(parents=True)
    home.path.symlink_to(disk)
    assert find_checkout_root(home).resolve().parent == disk
