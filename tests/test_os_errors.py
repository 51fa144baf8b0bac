"""Tests that a failed system call is either survived or explained, whichever call it is."""

import errno
import fcntl
import os
import shutil
import socket
from collections.abc import Callable
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest
import trio

from gossipcache import send
from gossipcache.daemon.embedded import open_node
from gossipcache.errors import GossipcacheError, InternalError, NotPermitted
from gossipcache.home.directory import NOBODY_UID, Home
from gossipcache.home.node_lock import is_locked
from gossipcache.home.private_files import write_private_file
from gossipcache.system.bug_report import convert_exception
from tests.embedded import EmbeddedDaemon
from tests.fakes.hosts import MIB, FakeHosts, hosts
from tests.fakes.system_calls import FailingCalls

__all__ = ["hosts"]

ERRNOS = (errno.ENOSYS, errno.EPERM, errno.EOPNOTSUPP, errno.EIO)
HOST_SITECUSTOMIZE = """\
import runpy
class Lines(set):
    def add(self, line):
        with open("lines", "a") as file:
            print(line, file=file)
calls = runpy.run_path({path!r})["FailingCalls"]({line}, {errno})
calls.lines = Lines()
calls.install(setattr)
"""

pytestmark = pytest.mark.slow


@pytest.fixture
def source(tmp_path: Path) -> Path:
    source = tmp_path / "source"
    (source / "sub").mkdir(parents=True)
    (source / "sub/small").write_text("one")
    (source / "large").write_bytes(os.urandom(2 * MIB))
    (source / "link").symlink_to("large")
    return source


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> FailingCalls:
    calls = FailingCalls()
    calls.install(monkeypatch.setattr)
    return calls


def read_files(root: Path) -> dict[Path, bytes]:
    """Leave out the modes, which we do without if the file system refuses to set them."""
    return {path.relative_to(root): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def find_flaw(run: Callable[[], None], *paths: str) -> str | None:
    """Return the error of `run`, unless it names one of `paths` and spares us the log."""
    try:
        run()
    except (GossipcacheError, OSError, ExceptionGroup) as exception:
        error = convert_exception(exception)
        is_explained = any(path in error.message for path in paths) and "log" not in error.hint
        if isinstance(error, InternalError) or not is_explained:
            return str(error)
    return None


def test_commands_succeed_or_name_a_path_when_a_system_call_fails(
    tmp_path: Path, source: Path, calls: FailingCalls
) -> None:
    def run(line: int) -> None:
        root = tmp_path / f"{line}-{calls.errno}"
        with EmbeddedDaemon(Home(root / "home")) as daemon:
            calls.lines.clear()
            calls.failing_line = line
            try:
                for name, path in (("file", source / "large"), ("tree", source)):
                    daemon.cache.import_file(path, name)
                    daemon.cache.stat(name)
                    daemon.cache.export(name, root / name)
                    daemon.cache.delete(name)
            finally:
                calls.failing_line = 0
        assert (root / "file").read_bytes() == (source / "large").read_bytes()
        assert read_files(root / "tree") == read_files(source)

    run(0)
    flaws = {}
    # Trying every error at every line would take a minute, so the lines take turns with them.
    for line, number in zip(sorted(calls.lines), cycle(ERRNOS)):
        calls.errno = number
        if flaw := find_flaw(partial(run, line), str(tmp_path)):
            flaws[line, calls.errno] = flaw
    assert not flaws, "\n".join(map(str, flaws.items()))


def test_send_succeeds_or_names_a_path_when_a_system_call_fails(
    tmp_path: Path, source: Path, calls: FailingCalls, hosts: FakeHosts
) -> None:
    (hosts.a / "profile").write_text('export PYTHONPATH="$PWD:$PYTHONPATH"')
    path = str(Path(__file__).with_name("fakes") / "system_calls.py")

    def run() -> None:
        script = HOST_SITECUSTOMIZE.format(path=path, line=host_line, errno=calls.errno)
        (hosts.a / "sitecustomize.py").write_text(script)
        shutil.rmtree(hosts.a / "data", ignore_errors=True)
        send(source, f"a:{hosts.a}/data", rsh=hosts.rsh)
        assert read_files(hosts.a / "data/source") == read_files(source)

    host_line = 0
    run()
    faults = [(line, 0) for line in sorted(calls.lines)]
    faults += [(0, int(line)) for line in sorted(set((hosts.a / "lines").read_text().split()))]
    flaws = {}
    for (calls.failing_line, host_line), calls.errno in zip(faults, cycle(ERRNOS)):
        if flaw := find_flaw(run, str(tmp_path), "cannot read source"):
            flaws[calls.failing_line, host_line, calls.errno] = flaw
    assert not flaws, "\n".join(map(str, flaws.items()))


@pytest.mark.parametrize(("owner", "name"), [(fcntl, "flock"), (socket.socket, "bind")])
@pytest.mark.parametrize(
    ("number", "code"), [(errno.ENOSYS, "error"), (errno.EPERM, "not_permitted")]
)
def test_node_suggests_moving_a_home_without_locks_or_sockets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, number: int, code: str
) -> None:
    def fail(*_arguments: object) -> None:
        raise OSError(number, os.strerror(number))

    async def start() -> None:
        async with open_node(tmp_path / "home"):
            pass

    monkeypatch.setattr(owner, name, fail)
    with pytest.raises(GossipcacheError) as caught:
        trio.run(start)
    assert caught.value.code == code
    assert str(tmp_path / "home") in caught.value.message
    assert "symlink" in caught.value.hint
    assert not is_locked(Home(tmp_path / "home"))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be squashed")
def test_home_suggests_moving_when_root_is_squashed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_as_nobody(path: Path, data: bytes) -> None:
        write_private_file(path, data)
        for created in (path, path.parent):
            os.chown(created, NOBODY_UID, NOBODY_UID)

    monkeypatch.setattr("gossipcache.home.directory.write_private_file", write_as_nobody)
    for _ in range(2):  # The first attempt must not leave what looks like another user's home.
        with pytest.raises(NotPermitted) as caught:
            Home(tmp_path / "home").prepare()
        assert "symlink" in caught.value.hint
