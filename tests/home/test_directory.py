"""The home folder: modes, versions, locks, secrets."""

from __future__ import annotations

import errno
import os
import stat
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Barrier
from types import SimpleNamespace

import pytest

from gossipcache.auth.credentials import decode_credentials
from gossipcache.auth.trust import rotate_signing_key
from gossipcache.errors import HomeInUse, IntegrityError, NotPermitted, UsageError
from gossipcache.errors import UnsupportedVersion as Newer
from gossipcache.home.directory import Home, RunningNode, resolve_home, write_private
from gossipcache.protocol.codec import decode, encode
from gossipcache.protocol.policy import MAX_REVOCATIONS, SigningKeys
from gossipcache.protocol.signing import Identity, Signed
from tests.fakes.authority import FakeCluster
from tests.fakes.forked import forked_child

CREDENTIALS = FakeCluster().credentials(Identity(b"n" * 32))


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path / "home")
    home.prepare()
    return home


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_what_is_made_is_for_the_owner_only(home: Home) -> None:
    previous = os.umask(0)
    try:
        home.ensure_node_seed()
        home.write_credentials(CREDENTIALS)
        home.ensure_http_token()
    finally:
        os.umask(previous)
    assert mode(home.path) == 0o700
    assert [mode(path) for path in (home.key_path, home.cluster_path, home.token_path)] == [
        0o600
    ] * 3


def test_an_open_home_is_closed_to_others(home: Home) -> None:
    home.path.chmod(0o755)
    home.prepare()
    assert mode(home.path) == 0o700


def test_a_folder_with_another_purpose_is_left_alone(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    shared.chmod(0o755)
    (shared / "thesis.tex").touch()
    with pytest.raises(NotPermitted, match="unrelated files"):
        Home(shared).prepare()
    assert mode(shared) == 0o755
    (shared / "config.toml").touch()
    Home(shared).prepare()
    assert mode(shared) == 0o700


def test_the_key_is_made_once_and_stays(home: Home) -> None:
    seed = home.ensure_node_seed()
    assert len(seed) == 32
    assert home.ensure_node_seed() == seed


def test_a_key_that_others_can_read_is_closed_to_them(
    home: Home, caplog: pytest.LogCaptureFixture
) -> None:
    """Kubernetes opens all files of a volume to a group each time it mounts it."""
    seed = home.ensure_node_seed()
    home.key_path.chmod(0o660)
    assert home.ensure_node_seed() == seed
    assert mode(home.key_path) == 0o600
    assert str(home.key_path) in caplog.text
    home.ensure_node_seed()
    assert len(caplog.records) == 1


def open_for_good(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """All may read the home and its key, and chmod does nothing."""
    home.ensure_node_seed()
    home.path.chmod(0o755)
    home.key_path.chmod(0o644)
    monkeypatch.setattr(os, "fchmod", lambda *_: None)
    monkeypatch.setattr(os, "chmod", lambda *_: None)


def test_a_volume_without_modes_is_used_with_a_warning(
    home: Home, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    open_for_good(home, monkeypatch)
    monkeypatch.setattr("gossipcache.home.directory._supports_file_modes", lambda _folder: False)
    home.prepare()
    assert len(home.ensure_node_seed()) == 32
    assert len(caplog.records) == 2


def test_a_secret_that_all_can_read_is_refused_if_it_cannot_be_closed(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_for_good(home, monkeypatch)
    with pytest.raises(NotPermitted, match="other users can read") as caught:
        home.ensure_node_seed()
    assert "chmod 600" in caught.value.hint


def test_the_root_of_a_new_volume_is_a_home(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    tmp_path.chmod(0o755)
    Home(tmp_path).prepare()
    assert mode(tmp_path) == 0o700


def test_a_umask_that_forbids_everything_closes_nothing_to_the_owner(tmp_path: Path) -> None:
    home = Home(tmp_path / "parent" / "home")
    previous = os.umask(0o777)
    try:
        home.prepare()
        with home.lock_startup(), home.lock_node():
            pass
    finally:
        os.umask(previous)
    assert mode(home.path) == mode(home.path.parent) == 0o700
    assert {mode(path) for path in home.path.iterdir()} == {0o600}


def test_a_tilde_is_the_folder_of_the_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.setenv("GOSSIPCACHE_HOME", "~/cache")
    assert resolve_home(None).path == resolve_home("~/cache").path == Path("/home/me/cache")


@pytest.mark.parametrize("folder", [None, "/nonexistent", "/proc"])
def test_a_user_without_a_home_folder_gets_a_home(
    folder: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable in ("HOME", "XDG_DATA_HOME", "GOSSIPCACHE_HOME"):
        monkeypatch.delenv(variable, raising=False)
    if folder is not None:
        monkeypatch.setenv("HOME", folder)
    monkeypatch.setattr(os, "access", lambda path, _mode: str(path).startswith("/var/tmp"))
    monkeypatch.setattr("pwd.getpwuid", dict[int, object]().__getitem__)
    assert resolve_home(None).path == Path(f"/var/tmp/gossipcache-{os.geteuid()}")
    assert resolve_home("/given").path == Path("/given")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives a folder to another user")
def test_another_user_cannot_take_the_place_of_the_control_socket(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "gossipcache.home.directory._user_temp_path", lambda: str(tmp_path / "shared")
    )
    taken = tmp_path / "shared-sockets"
    taken.mkdir()
    status = home.path.stat()
    (taken / f"{status.st_dev:x}-{status.st_ino:x}").touch()
    os.chown(taken, 12345, 12345)
    assert home.control_path == home.prepare_control_path() == home.path / "control.sock"
    monkeypatch.setattr(os, "statvfs", lambda _path: SimpleNamespace(f_flag=os.ST_RDONLY))
    with pytest.raises(NotPermitted, match="belongs to another user"):
        home.prepare_control_path()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives a folder to another user")
@pytest.mark.parametrize("parent_mode", [0o755, 0o1777])
def test_a_group_gives_a_volume_but_nothing_in_a_folder_where_all_may_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, parent_mode: int
) -> None:
    folder = tmp_path / "home"
    folder.mkdir()
    folder.chmod(0o770)
    os.chown(folder, 12345, 500)
    tmp_path.chmod(parent_mode)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(os, "getgroups", lambda: [500])
    if parent_mode == 0o755:
        Home(folder).prepare()
        return
    with pytest.raises(NotPermitted, match="belongs to another user"):
        Home(folder).prepare()


def test_the_home_of_another_user_is_named(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: Path, _flags: int) -> int:
        raise PermissionError(errno.EACCES, "Permission denied", str(path))

    with home.lock_node():
        pass
    monkeypatch.setattr("gossipcache.home.directory.open_private", refuse)
    with pytest.raises(NotPermitted, match=f"the home {home.path}: it belongs to another user"):
        home.is_locked()


def test_a_home_whose_disk_has_become_read_only_can_be_locked(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_path: Path, _flags: int) -> int:
        raise OSError(errno.EROFS, "Read-only file system")

    with home.lock_node():  # by `node run`, which makes no other lock
        pass
    monkeypatch.setattr("gossipcache.home.directory.open_private", refuse)
    with home.lock_startup(), home.lock_node():
        assert home.is_locked()


def test_a_new_key_survives_a_power_cut(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file and its name have to be on the disk, in this order."""
    synced = []
    monkeypatch.setattr(
        os, "fsync", lambda descriptor: synced.append(stat.S_IFMT(os.fstat(descriptor).st_mode))
    )
    home.ensure_node_seed()
    assert synced == [stat.S_IFREG, stat.S_IFDIR]


def test_a_key_can_be_written_into_a_folder_that_cannot_be_listed(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = os.open

    def refuse(path: Path, flags: int, mode: int = 0o777) -> int:
        if path == home.path:  # Root may list it all the same.
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return opened(path, flags, mode)

    monkeypatch.setattr(os, "open", refuse)
    write_private(home.path / "recovery.key", b"key")
    assert (home.path / "recovery.key").read_bytes() == b"key"


def test_a_damaged_key_is_no_new_identity(home: Home) -> None:
    write_private(home.key_path, b"half a k")
    with pytest.raises(IntegrityError):
        home.ensure_node_seed()


def test_threads_may_prepare_a_new_home_at_once(tmp_path: Path) -> None:
    home, together = Home(tmp_path / "new"), Barrier(8)

    def prepare(_: int) -> None:
        together.wait(10)
        home.prepare()

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(prepare, range(8)))
    assert [path.name for path in home.path.iterdir()] == ["version"]


def test_a_newer_home_is_refused(home: Home) -> None:
    write_private(home.path / "version", b"2\n")
    with pytest.raises(Newer, match="format version '2'"):
        home.prepare()


def test_a_file_is_no_home(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(UsageError, match="not a directory"):
        Home(tmp_path / "file").prepare()


def test_one_node_at_a_time(home: Home) -> None:
    assert not home.is_locked()
    with home.lock_node():
        home.write_running_node(RunningNode(4242, "foreground"))
        assert home.is_locked()
        with pytest.raises(HomeInUse, match="4242"), home.lock_node():
            pass
    assert not home.is_locked()
    assert home.read_running_node() is None


def test_a_starting_node_is_not_taken_for_the_killed_one_before(home: Home) -> None:
    home.write_running_node(RunningNode(4242, "background", "ready listen=127.0.0.1:1"))
    with home.lock_node():
        assert home.read_running_node() is None


def test_a_lock_ends_with_its_process_and_not_with_forked_children(home: Home) -> None:
    with ExitStack() as children:
        with home.lock_node(), home.lock_startup():
            children.enter_context(forked_child())
            assert home.is_locked()
        assert home.wait_until_unlocked(10)
        with home.lock_node(), home.lock_startup():
            pass


def test_a_forked_child_that_leaves_the_block_changes_nothing(home: Home) -> None:
    try:
        with home.lock_node():
            home.write_running_node(RunningNode(4242, "foreground"))
            pid = os.fork()
            if not pid:
                raise ChildProcessError
            assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
            assert home.is_locked()
            assert home.read_running_node() is not None
    except ChildProcessError:
        os._exit(0)


def test_credentials_read_back(home: Home) -> None:
    assert home.read_credentials() is None
    home.write_credentials(CREDENTIALS)
    assert home.read_credentials() == CREDENTIALS


@pytest.mark.parametrize(
    "data", [b"", b"[]", b"{}", b'{"version": 1}', b'{"version": 1, "cluster_id": "0"}']
)
def test_damaged_credentials_are_refused(data: bytes) -> None:
    with pytest.raises(UsageError, match="FILE is corrupt"):
        decode_credentials(data, "FILE")


def test_credentials_of_a_newer_program_are_refused() -> None:
    with pytest.raises(Newer):
        decode_credentials(b'{"version": 99}', "FILE")


def test_credentials_with_the_most_revocations_are_read_back(home: Home) -> None:
    nodes = [b"%016d" % number for number in range(MAX_REVOCATIONS)]
    invites = [b"%05d" % number for number in range(MAX_REVOCATIONS)]
    node, cluster = Identity(b"n" * 32), FakeCluster()
    credentials = cluster.credentials(node, revoked_nodes=nodes, revoked_invites=invites)
    keys = decode(decode(credentials.signing_keys, Signed).payload, SigningKeys)
    new = rotate_signing_key(b"cluster root".ljust(32, b"."), b"k" * 32, keys)
    full = credentials._replace(signing_keys=encode(new.transitional_keys), code=bytes(8))
    home.write_credentials(full)
    assert home.read_credentials() == full
