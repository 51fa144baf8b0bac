"""Hosts that are directories of this machine. `tests/e2e` repeats the main cases with sshd."""

import math
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from gossipcache import send
from gossipcache.files.stat_cache import CLOCK_TICK_NS
from gossipcache.model.path_filter import ALL_PATHS
from gossipcache.model.results import HostStatus
from gossipcache.sending.sender.source import Source
from gossipcache.ssh.messages.send import FeedOptions, Scan

MIB = 2**20
FAKE_SSH = """\
#!/bin/sh
case "$*" in "-G "*) exit 255 ;; esac
while [ "$1" != -- ]; do shift; done
cd "$(dirname "$0")/$2" || exit 255
PATH=$PWD/../bin:$PATH
unset XDG_DATA_HOME
if [ -e profile ]; then . ./profile; fi
HOME=$PWD XDG_CACHE_HOME=$PWD/.cache exec sh -c "$3"
"""


class FakeHosts:
    """The hosts `a` and `b`. Each runs its file `profile`, if it has one, before any command."""

    def __init__(self, root: Path) -> None:
        self.a, self.b = root / "a", root / "b"
        self.a.mkdir(parents=True)
        self.b.mkdir()
        ssh = root / "ssh"
        ssh.write_text(FAKE_SSH)
        ssh.chmod(0o755)
        self.rsh = str(ssh)
        (root / "bin").mkdir()

    def provide_command(self, name: str, script: str) -> None:
        """Put a shell script first on the `PATH` of both hosts."""
        path = self.a.parent / "bin" / name
        path.write_text(f"#!/bin/sh\n{script}")
        path.chmod(0o755)


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeHosts:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv("GOSSIPCACHE_HOME", raising=False)
    return FakeHosts(tmp_path / "hosts")


@pytest.fixture(params=["stream", "swarm"])
def route(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Run a test with a single host once for each way to move content."""
    if request.param == "swarm":
        for limit in ("MAX_STREAM_BYTES", "MIN_SWARM_FILE_BYTES", "MAX_SHORT_STREAM_BYTES"):
            monkeypatch.setattr(f"gossipcache.sending.sender.plan.{limit}", 0)
        # On a very busy machine, a host could seem distant, and would then get a stream.
        monkeypatch.setattr("gossipcache.sending.sender.feeder.MIN_DISTANT_RTT_S", math.inf)
    return str(request.param)


@pytest.fixture
def without_capture(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat every file like those of a large source that are not among its most recent."""
    monkeypatch.setattr("gossipcache.sending.sender.capture.MAX_RECENT_FILES", 0)


@pytest.fixture
def model(tmp_path: Path) -> Path:
    model = tmp_path / "model"
    (model / "sub").mkdir(parents=True)
    (model / "empty").mkdir()
    (model / "weights").write_bytes(os.urandom(20 * MIB))
    (model / "sub/config").write_text("one")
    (model / "run").write_text("#!/bin/sh\n")
    (model / "run").chmod(0o755)
    (model / "link").symlink_to("sub/config")
    time.sleep(CLOCK_TICK_NS / 10**9)  # Younger files are not remembered.
    return model


def create_files(directory: Path, count: int, size_bytes: int) -> Path:
    """Create a directory of random files, named 00, 01 and so on."""
    directory.mkdir(parents=True)
    for number in range(count):
        (directory / f"{number:02}").write_bytes(os.urandom(size_bytes))
    time.sleep(CLOCK_TICK_NS / 10**9)
    return directory


def send_to_both(hosts: FakeHosts, path: Any, **options: Any) -> tuple[HostStatus, ...]:
    return send(path, "data", hosts=["a", "b"], rsh=hosts.rsh, **options)


def describe(root: Path) -> dict[Path, object]:
    """Return everything about a directory that `send` preserves."""
    found: dict[Path, object] = {}
    for path in root.rglob("*"):
        if path.is_symlink():
            found[path.relative_to(root)] = path.readlink()
        else:
            content = path.read_bytes() if path.is_file() else None
            found[path.relative_to(root)] = content, path.stat().st_mode
    return found


def count_changes(status: HostStatus) -> tuple[int, int, int]:
    return status.added, status.updated, status.deleted


def once_in_state(state: str, action: Callable[[], object]) -> Callable[[HostStatus], None]:
    """Return a progress callback that runs `action` when the first host reaches `state`."""
    pending = [action]

    def on_status(status: HostStatus) -> None:
        if status.state == state and pending:
            pending.pop()()

    return on_status


def interrupt_send(hosts: FakeHosts, path: Path, size_bytes: int, bwlimit: int = 20 * MIB) -> None:
    """Send until the host has reported `size_bytes`, and then press Ctrl-C."""

    def interrupt(status: HostStatus) -> None:
        if status.done_bytes >= size_bytes:
            raise KeyboardInterrupt

    with pytest.raises((KeyboardInterrupt, BaseExceptionGroup)):
        send(path, "a:data", rsh=hosts.rsh, progress=interrupt, bwlimit=bwlimit)


def scan_source(path: Path) -> Source:
    """Scan `path` as `send --checksum` does."""
    options = FeedOptions(1, None, False, False, is_encrypted=True, is_relayed=False)
    return Source([str(path)], Scan((), ALL_PATHS, False, False, True, options, 0))
