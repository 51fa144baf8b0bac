"""Tests for a source of which some part cannot be read."""

import errno
import json
import os
import shlex
import shutil
import socket
from pathlib import Path

import pytest

from gossipcache.errors import NotPermitted, PartialFailure
from tests.embedded import EmbeddedDaemon
from tests.fakes.hosts import MIB, FakeHosts, describe, send_to_both
from tests.fakes.permissions import run_unprivileged

pytestmark = pytest.mark.slow

MODES = {"file": 0, "parent/closed": 0, "unlistable": 0o100, "unsearchable": 0o400}


def write_files(root: Path, names: list[str], text: str) -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """Return a directory with one readable file, the paths in `MODES` and a link to `closed`."""
    source = tmp_path / "hub/models--x"
    write_files(
        source, ["good", "file", "parent/closed/a", "unlistable/a", "unsearchable/a"], "new"
    )
    write_files(source.parent, ["blobs/closed"], "new")
    (source / "link").symlink_to("../blobs/closed")
    (source.parent / "blobs").chmod(0)
    for name, mode in MODES.items():
        (source / name).chmod(mode)
    return source


@pytest.mark.parametrize("flags", [[], ["--follow-links"], ["--dry-run"]])
def test_unreadable_paths_fail_alone_and_are_not_deleted(
    hosts: FakeHosts, source: Path, flags: list[str]
) -> None:
    output = hosts.a / source.name
    protected = [
        "file",
        "link",
        "parent/closed/b",
        "unlistable/b",
        "unsearchable/b",
        "parent/extra",
    ]
    write_files(output, [*protected, "good"], "old")

    destinations = "--hosts", "a,b", "--to", ".", "--rsh", hosts.rsh
    done = run_unprivileged("--json", "send", source, *destinations, "--delete", *flags)

    assert done.returncode == PartialFailure.exit_code
    message = json.loads(done.stderr.splitlines()[-1])["error"]["message"]
    assert all(name in message for name in (*MODES, "link", socket.gethostname()))
    rows = json.loads(done.stdout)["hosts"]
    changes = [(row["added"], row["updated"], row["deleted"]) for row in rows]
    assert changes == [(0, 1, 0), (1, 0, 0)]
    assert all((output / name).read_text() == "old" for name in protected)
    assert (output / "good").read_text() == ("old" if "--dry-run" in flags else "new")


@pytest.mark.parametrize("is_begun", [pytest.param(False, marks=pytest.mark.smoke), True])
def test_unreadable_new_checkpoint_does_not_cost_the_old_one(
    hosts: FakeHosts, tmp_path: Path, is_begun: bool
) -> None:
    write_files(tmp_path / "run", ["step-2/config", "step-2/weights"], "new")
    write_files(hosts.a / "run", ["step-1/config", "step-1/weights"], "old")
    if is_begun:  # An earlier run has sent the start of the file.
        write_files(hosts.a / "run", ["step-2/weights"], "n")
    (tmp_path / "run/step-2/weights").chmod(0)
    command = "send", tmp_path / "run", "--to", "a:", "--rsh", hosts.rsh, "--delete"

    done = run_unprivileged(*command)

    assert done.returncode == PartialFailure.exit_code
    assert "--exclude" in done.stderr
    assert (hosts.a / "run/step-1/weights").exists()
    assert run_unprivileged(*command, "--exclude", "step-2/weights").returncode == 0
    assert not (hosts.a / "run/step-1").exists()


@pytest.mark.parametrize("closed", ["hub/models--x", "hub"])
def test_send_deletes_nothing_when_whole_source_is_unreadable(
    hosts: FakeHosts, source: Path, tmp_path: Path, closed: str
) -> None:
    write_files(hosts.a / source.name, ["good"], "old")
    (tmp_path / closed).chmod(0)
    done = run_unprivileged("send", source, "--to", "a:.", "--rsh", hosts.rsh, "--delete")
    assert done.returncode == PartialFailure.exit_code
    assert (hosts.a / source.name / "good").read_text() == "old"


@pytest.mark.parametrize("name", ["weights", "sub/config"])
def test_file_fails_alone_when_reading_it_fails(
    hosts: FakeHosts, model: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    (model / "more").write_bytes(os.urandom(5 * MIB))
    expected, inode, pread = describe(model), (model / name).stat().st_ino, os.pread
    del expected[Path(name)]

    def read_or_fail(descriptor: int, count: int, offset: int) -> bytes:
        if os.fstat(descriptor).st_ino == inode:
            raise OSError(errno.EIO, "Input/output error")
        return pread(descriptor, count, offset)

    shutil.copytree(model, hosts.a / "data/model", ignore=lambda *_: ["config", "link", "weights"])
    (hosts.b / "data/model/sub").mkdir(parents=True)
    monkeypatch.setattr(os, "pread", read_or_fail)
    with pytest.raises(PartialFailure) as raised:
        send_to_both(hosts, model)
    assert list(raised.value.failures) == [f"model/{name}"]
    assert describe(hosts.a / "data/model") == describe(hosts.b / "data/model") == expected


@pytest.mark.parametrize("flags", [[], ["--include", "/good", "--include", "/file"]])
def test_import_fails_as_a_whole_with_a_hint_that_works(
    daemon: EmbeddedDaemon, source: Path, flags: list[str]
) -> None:
    if flags:  # Only a file is unreadable, which the scan does not notice.
        flags = [*flags, *(f"--exclude={name}" for name in ("parent", "un*"))]
    command = ["--home", str(daemon.home.path), "import", str(source), "--cid", "model", *flags]
    done = run_unprivileged(*command)
    assert done.returncode == NotPermitted.exit_code
    exclusions = shlex.split(done.stderr[done.stderr.index("--exclude") :])
    assert run_unprivileged(*command, *exclusions).returncode == 0
