"""Tests for the home directory's permissions, format version, locks and secrets."""

import errno
import os
import stat
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Barrier
from types import SimpleNamespace
from typing import Any

import pytest

from gossipcache.auth.credentials import decode_credentials
from gossipcache.auth.trust import rotate_signing_key
from gossipcache.errors import (
    HomeInUse,
    IntegrityError,
    NodeUnreachable,
    NotPermitted,
    UnsupportedVersion,
    UsageError,
)
from gossipcache.home.command_locks import lock_startup
from gossipcache.home.default_home import resolve_home
from gossipcache.home.directory import Home
from gossipcache.home.file_lock import FileLock
from gossipcache.home.identity import (
    ensure_node_key_seed,
    is_member,
    read_credentials,
    write_credentials,
)
from gossipcache.home.node_lock import (
    RunningNode,
    is_locked,
    lock_node,
    read_running_node,
    wait_until_unlocked,
    write_running_node,
)
from gossipcache.home.private_files import open_private_file, write_private_file
from gossipcache.protocol.codec import decode, encode
from gossipcache.protocol.policy import MAX_REVOCATIONS, SigningKeys
from gossipcache.protocol.signing import Identity, Signed
from tests.fakes.authority import FakeCluster
from tests.fakes.forked import forked_child
from tests.fakes.outages import fail_calls

CREDENTIALS = FakeCluster().credentials(Identity(b"n" * 32))


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path / "home")
    home.prepare()
    return home


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_created_files_are_private(home: Home) -> None:
    previous = os.umask(0)
    try:
        ensure_node_key_seed(home)
        write_credentials(home, CREDENTIALS)
    finally:
        os.umask(previous)
    assert mode(home.path) == 0o700
    assert [mode(path) for path in (home.key_path, home.credentials_path)] == [0o600] * 2


def test_prepare_tightens_permissions(home: Home) -> None:
    home.path.chmod(0o755)
    home.prepare()
    assert mode(home.path) == 0o700


def test_prepare_rejects_directory_with_unrelated_files(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    shared.chmod(0o755)
    (shared / "thesis.tex").touch()
    with pytest.raises(NotPermitted, match=str(shared)):
        Home(shared).prepare()
    assert mode(shared) == 0o755
    (shared / "config.toml").touch()
    Home(shared).prepare()
    assert mode(shared) == 0o700


def test_node_seed_is_created_once(home: Home) -> None:
    seed = ensure_node_key_seed(home)
    assert len(seed) == 32
    assert ensure_node_key_seed(home) == seed


def test_group_readable_key_is_made_private(home: Home, caplog: pytest.LogCaptureFixture) -> None:
    """Kubernetes grants a group access to every file in a volume each time it mounts it."""
    seed = ensure_node_key_seed(home)
    home.key_path.chmod(0o660)
    assert ensure_node_key_seed(home) == seed
    assert mode(home.key_path) == 0o600
    assert str(home.key_path) in caplog.text
    ensure_node_key_seed(home)
    assert len(caplog.records) == 1


def refuse_to_create_files(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    """Make every open that may create a file fail with the errno `code`."""
    real_open = os.open

    def refuse(path: Path, flags: int, *args: Any, **options: Any) -> int:
        if flags & os.O_CREAT:
            raise OSError(code, os.strerror(code), str(path))
        return real_open(path, flags, *args, **options)

    monkeypatch.setattr(os, "open", refuse)


def make_world_readable(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the home and its key world-readable, and turn chmod into a no-op."""
    ensure_node_key_seed(home)
    home.path.chmod(0o755)
    home.key_path.chmod(0o644)
    monkeypatch.setattr(os, "fchmod", lambda *_: None)
    monkeypatch.setattr(os, "chmod", lambda *_: None)


def test_volume_without_file_modes_is_accepted_with_warning(
    home: Home, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    real_open, real_fchmod = os.open, os.fchmod

    def open_with_fixed_mode(path: Path, flags: int, *args: Any, **options: Any) -> int:
        descriptor = real_open(path, flags, *args, **options)
        if flags & os.O_CREAT:
            real_fchmod(descriptor, 0o644)
        return descriptor

    make_world_readable(home, monkeypatch)
    monkeypatch.setattr(os, "open", open_with_fixed_mode)
    home.prepare()
    assert len(ensure_node_key_seed(home)) == 32
    assert len(caplog.records) == 2


def test_world_readable_key_is_rejected_when_chmod_has_no_effect(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_world_readable(home, monkeypatch)
    with pytest.raises(NotPermitted, match=str(home.key_path)) as caught:
        ensure_node_key_seed(home)
    assert "chmod 600" in caught.value.hint


def test_prepare_ignores_lost_and_found(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    tmp_path.chmod(0o755)
    Home(tmp_path).prepare()
    assert mode(tmp_path) == 0o700


def test_owner_keeps_access_under_restrictive_umask(tmp_path: Path) -> None:
    home = Home(tmp_path / "parent" / "home")
    previous = os.umask(0o777)
    try:
        home.prepare()
        with lock_startup(home), lock_node(home):
            pass
    finally:
        os.umask(previous)
    assert mode(home.path) == mode(home.path.parent) == 0o700
    assert {mode(path) for path in home.path.iterdir()} == {0o600}


def test_resolve_home_expands_tilde(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.setenv("GOSSIPCACHE_HOME", "~/cache")
    assert resolve_home(None).path == resolve_home("~/cache").path == Path("/home/me/cache")


@pytest.mark.parametrize("user_home", [None, "/nonexistent", "/"])
def test_home_falls_back_to_var_tmp_when_user_home_is_unusable(
    user_home: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable in ("HOME", "XDG_DATA_HOME", "GOSSIPCACHE_HOME"):
        monkeypatch.delenv(variable, raising=False)
    if user_home is not None:
        monkeypatch.setenv("HOME", user_home)
    monkeypatch.setattr(os, "access", lambda path, _mode: str(path).startswith("/var/tmp"))
    monkeypatch.setattr("pwd.getpwuid", dict[int, object]().__getitem__)
    assert resolve_home(None).path == Path(f"/var/tmp/gossipcache-{os.geteuid()}")
    assert resolve_home("/given").path == Path("/given")


@pytest.mark.parametrize("link", ["me", "me/.local", "me/.local/share/gossipcache"])
def test_default_home_is_unavailable_when_symlink_dangles(
    link: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable in ("XDG_DATA_HOME", "GOSSIPCACHE_HOME"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path / "me"))
    (tmp_path / link).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / link).symlink_to(tmp_path / "unmounted")
    home = resolve_home(None)
    assert home.path == tmp_path / "me/.local/share/gossipcache"
    with pytest.raises(NodeUnreachable):
        home.prepare()


@pytest.mark.parametrize(
    ("shell", "data_home", "expected"),
    [
        ("/bin/bash", "", "/proc/me/.local/share/gossipcache"),
        ("/sbin/nologin", "/proc/data", "/proc/data/gossipcache"),
        ("/sbin/nologin", "", f"/var/tmp/gossipcache-{os.geteuid()}"),
    ],
)
def test_default_home_is_temporary_only_when_nothing_names_the_missing_one(
    shell: str, data_home: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("GOSSIPCACHE_HOME", raising=False)
    monkeypatch.setenv("HOME", "/proc/me")
    monkeypatch.setenv("XDG_DATA_HOME", data_home)
    monkeypatch.setattr(os, "access", lambda path, _mode: path == "/var/tmp")
    account = SimpleNamespace(pw_dir="/proc/me", pw_shell=shell)
    monkeypatch.setattr("pwd.getpwuid", lambda _uid: account)
    assert resolve_home(None).path == Path(expected)


def test_stale_control_socket_is_removed_when_home_is_read_only(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "access", lambda path, _mode: Path(path).is_relative_to(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(os, "statvfs", lambda _path: SimpleNamespace(f_flag=os.ST_RDONLY))
    stale = home.prepare_control_path()
    of_other_home = stale.with_name("other")
    stale.touch()
    of_other_home.touch()
    assert home.prepare_control_path() == stale
    assert list(stale.parent.iterdir()) == [of_other_home]


@pytest.mark.skipif(os.geteuid() != 0, reason="chown requires root")
def test_control_socket_avoids_directory_owned_by_another_user(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Without a standard temporary directory, the one that `tempfile` names is used.
    monkeypatch.setattr(os, "access", lambda path, _mode: Path(path).is_relative_to(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    hijacked = tmp_path / "gossipcache-0-sockets"
    hijacked.mkdir()
    status = home.path.stat()
    (hijacked / f"{status.st_dev:x}-{status.st_ino:x}").touch()
    os.chown(hijacked, 12345, 12345)
    assert home.control_path == home.prepare_control_path() == home.path / "control.sock"
    monkeypatch.setattr(os, "statvfs", lambda _path: SimpleNamespace(f_flag=os.ST_RDONLY))
    with pytest.raises(NotPermitted, match=str(hijacked)):
        home.prepare_control_path()


@pytest.mark.skipif(os.geteuid() != 0, reason="chown requires root")
@pytest.mark.parametrize("parent_mode", [0o755, 0o1777])
def test_group_owned_home_is_accepted_unless_parent_is_world_writable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, parent_mode: int
) -> None:
    directory = tmp_path / "home"
    directory.mkdir()
    directory.chmod(0o770)
    os.chown(directory, 12345, 500)
    tmp_path.chmod(parent_mode)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(os, "getgroups", lambda: [500])
    if parent_mode == 0o755:
        Home(directory).prepare()
        return
    with pytest.raises(NotPermitted, match=str(directory)):
        Home(directory).prepare()


def test_error_names_home_owned_by_another_user(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    with lock_node(home):
        pass
    refuse_to_create_files(monkeypatch, errno.EACCES)
    with pytest.raises(NotPermitted, match=str(home.path)):
        is_locked(home)


def test_home_can_be_locked_on_read_only_file_system(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    with lock_node(home):  # Like `node run`, which creates only this lock file.
        pass
    refuse_to_create_files(monkeypatch, errno.EROFS)
    with lock_startup(home), lock_node(home):
        assert is_locked(home)


def test_new_key_is_synced_to_disk(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file must be synced before its directory."""
    synced = []
    monkeypatch.setattr(
        os, "fsync", lambda descriptor: synced.append(stat.S_IFMT(os.fstat(descriptor).st_mode))
    )
    ensure_node_key_seed(home)
    assert synced == [stat.S_IFREG, stat.S_IFDIR]


def test_write_private_works_in_unreadable_directory(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = os.open

    def refuse(path: Path, flags: int, mode: int = 0o777) -> int:
        if path == home.path:  # chmod would not stop root.
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return opened(path, flags, mode)

    monkeypatch.setattr(os, "open", refuse)
    write_private_file(home.path / "recovery.key", b"key")
    assert (home.path / "recovery.key").read_bytes() == b"key"


def test_corrupt_key_is_not_regenerated(home: Home) -> None:
    write_private_file(home.key_path, b"half a k")
    with pytest.raises(IntegrityError):
        ensure_node_key_seed(home)


def test_prepare_is_safe_when_called_concurrently(tmp_path: Path) -> None:
    home, barrier = Home(tmp_path / "new"), Barrier(8)

    def prepare(_: int) -> None:
        barrier.wait(10)
        home.prepare()

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(prepare, range(8)))
    assert [path.name for path in home.path.iterdir()] == ["version"]


def test_prepare_rejects_newer_format(home: Home) -> None:
    write_private_file(home.path / "version", b"2\n")
    with pytest.raises(UnsupportedVersion, match="'2'"):
        home.prepare()


def test_prepare_rejects_regular_file(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(UsageError, match=str(tmp_path / "file")):
        Home(tmp_path / "file").prepare()


def test_node_lock_is_exclusive(home: Home) -> None:
    assert not is_locked(home)
    with lock_node(home):
        write_running_node(home, RunningNode(4242, "foreground"))
        assert is_locked(home)
        with pytest.raises(HomeInUse, match="4242"), lock_node(home):
            pass
    assert not is_locked(home)
    assert read_running_node(home) is None


def test_node_lock_clears_stale_running_node(home: Home) -> None:
    write_running_node(home, RunningNode(4242, "background", "ready listen=127.0.0.1:1"))
    with lock_node(home):
        assert read_running_node(home) is None


def test_forked_child_does_not_keep_lock_held(home: Home) -> None:
    with ExitStack() as children:
        with lock_node(home), lock_startup(home):
            children.enter_context(forked_child())
            assert is_locked(home)
        assert wait_until_unlocked(home, 10)
        with lock_node(home), lock_startup(home):
            pass


def test_other_thread_can_fork_while_a_lock_file_is_being_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_open, may_return = threading.Event(), threading.Event()
    was_released: list[bool] = []

    def open_on_hung_disk(path: Path, flags: int) -> int:
        descriptor = open_private_file(path, flags)
        is_open.set()
        was_released.append(may_return.wait(10))
        return descriptor

    monkeypatch.setattr("gossipcache.home.file_lock.open_private_file", open_on_hung_disk)
    with ThreadPoolExecutor() as pool:
        opening = pool.submit(FileLock, tmp_path / "lock")
        is_open.wait()
        with forked_child():
            may_return.set()
            with opening.result() as lock:
                assert lock.acquire(0)
            with FileLock(tmp_path / "lock") as lock:
                assert lock.acquire(0), "the child must not share the first lock"
    assert all(was_released)


def test_forked_child_does_not_release_parent_lock(home: Home) -> None:
    try:
        with lock_node(home):
            write_running_node(home, RunningNode(4242, "foreground"))
            pid = os.fork()
            if not pid:
                raise ChildProcessError
            assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
            assert is_locked(home)
            assert read_running_node(home) is not None
    except ChildProcessError:
        os._exit(0)


def test_credentials_round_trip(home: Home) -> None:
    assert read_credentials(home) is None
    write_credentials(home, CREDENTIALS)
    assert read_credentials(home) == CREDENTIALS


@pytest.mark.parametrize(
    "data", [b"", b"[]", b"{}", b'{"version": 1}', b'{"version": 1, "cluster_id": "0"}']
)
def test_corrupt_credentials_are_rejected(data: bytes) -> None:
    with pytest.raises(UsageError, match="FILE"):
        decode_credentials(data, "FILE")


def test_newer_credentials_version_is_rejected() -> None:
    with pytest.raises(UnsupportedVersion):
        decode_credentials(b'{"version": 99}', "FILE")


def test_credentials_round_trip_with_max_revocations(home: Home) -> None:
    nodes = [b"%016d" % number for number in range(MAX_REVOCATIONS)]
    invites = [b"%05d" % number for number in range(MAX_REVOCATIONS)]
    node, cluster = Identity(b"n" * 32), FakeCluster()
    credentials = cluster.credentials(node, revoked_nodes=nodes, revoked_invites=invites)
    keys = decode(decode(credentials.signing_keys, Signed).payload, SigningKeys)
    new = rotate_signing_key(b"cluster root".ljust(32, b"."), b"k" * 32, keys)
    full = credentials._replace(signing_keys=encode(new.transitional_keys), code=bytes(8))
    write_credentials(home, full)
    assert read_credentials(home) == full


def test_file_lock_fails_when_read_only_disk_cannot_create_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A lock on the directory would not refer to the file, so its callers would try for ever."""
    refuse_to_create_files(monkeypatch, errno.EROFS)
    with pytest.raises(OSError, match=rf"Errno {errno.EROFS}"):
        FileLock(tmp_path / "lock")


def test_node_key_is_not_replaced_when_its_lookup_fails(home: Home) -> None:
    seed = ensure_node_key_seed(home)
    with fail_calls("stat", home.key_path), pytest.raises(OSError, match=rf"Errno {errno.EIO}"):
        ensure_node_key_seed(home)
    assert ensure_node_key_seed(home) == seed


def test_unreadable_members_do_not_make_a_node_standalone(home: Home) -> None:
    home.members_path.mkdir()  # Even root cannot read this.
    with pytest.raises(IsADirectoryError):
        is_member(home)
