"""Root's commands leave nothing in another user's home, and what is there can be given back."""

import os
import re
import shlex
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from gossipcache import Cache
from gossipcache.client.commands.export.delete_guard import check_related
from gossipcache.client.commands.export.output_cache import OutputStatCache
from gossipcache.errors import GossipcacheError, NotPermitted, UsageError
from gossipcache.home import default_home
from gossipcache.home.directory import Home
from gossipcache.home.file_lock import FileLock
from gossipcache.home.identity import ensure_node_key_seed
from gossipcache.requests import ExportRequest, TaskQuery
from tests.cli.conftest import RunCli
from tests.embedded import EmbeddedDaemon

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")

OWNER = 12345


@pytest.fixture(autouse=True)
def root_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return root's `$HOME`, which is also the working directory."""
    directory = tmp_path / "root"
    (directory / "model").mkdir(parents=True)
    (directory / "model" / "weights").write_text("weights")
    monkeypatch.chdir(directory)
    monkeypatch.setenv("HOME", str(directory))
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.setattr(default_home, "ROOT_CACHE_PATH", str(directory / ".cache/gossipcache"))
    monkeypatch.setattr(default_home, "FALLBACK_ROOT_CACHE_PATH", str(tmp_path / "var-cache"))
    return directory


def give_away(directory: Path) -> None:
    subprocess.run(["chown", "-hR", str(OWNER), directory], check=True)


@pytest.mark.parametrize("keeps_environment", [False, True], ids=["sudo", "sudo -E"])
def test_root_adds_nothing_to_home_when_node_is_running(
    run: RunCli,
    daemon: EmbeddedDaemon,
    root_directory: Path,
    monkeypatch: pytest.MonkeyPatch,
    keeps_environment: bool,
) -> None:
    give_away(daemon.home.path)
    if keeps_environment:
        monkeypatch.setenv("HOME", str(daemon.home.path))
    before = set(daemon.home.path.iterdir())
    assert run("import", "model").code == 0
    assert run("export", "model", "output", "--delete").code == 0
    checkout = Cache(daemon.home.path).get("model")
    assert (checkout / "weights").read_text() == "weights"
    assert run("delete", "model").code == run("gc").code == 0
    assert not checkout.exists()
    assert set(daemon.home.path.iterdir()) == before
    assert checkout.is_relative_to(root_directory)


def test_root_gets_checkout_when_its_cache_directory_cannot_be_created(
    daemon: EmbeddedDaemon, root_directory: Path
) -> None:
    daemon.put("x", b"data")
    give_away(daemon.home.path)
    (root_directory / ".cache").touch()  # Unlike a mode, this stops root, as `ProtectHome=` does.
    assert Cache(daemon.home.path).get("x").read_bytes() == b"data"


def test_root_avoids_its_cache_directory_when_that_is_another_users(
    daemon: EmbeddedDaemon, root_directory: Path
) -> None:
    """A container may have the user's `~/.cache` mounted there."""
    daemon.put("x", b"data")
    give_away(daemon.home.path)
    give_away(root_directory)
    assert Cache(daemon.home.path).get("x").read_bytes() == b"data"
    assert not (root_directory / ".cache").exists()


@pytest.mark.parametrize("command", ["doctor", "import model", "node start", "cluster init"])
def test_root_adds_nothing_to_home_when_node_has_never_run(
    run: RunCli, home: Home, command: str
) -> None:
    home.prepare()
    give_away(home.path)
    assert run(*command.split()).code != 0
    assert os.listdir(home.path) == ["version"]


def test_root_spares_files_that_owner_has_recorded_as_foreign(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    notes = Path("project/notes")
    notes.parent.mkdir()
    notes.touch()
    assert run("import", "model").code == run("export", "model", "project").code == 0
    give_away(daemon.home.path)
    assert run("export", "model", "project", "--delete").code == UsageError.exit_code
    assert notes.exists()


def test_root_spares_files_that_it_has_recorded_in_another_environment(
    run: RunCli, daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    notes = Path("project/notes")
    notes.parent.mkdir()
    notes.touch()
    give_away(daemon.home.path)
    assert run("import", "model").code == run("export", "model", "project").code == 0
    monkeypatch.setenv("HOME", str(daemon.home.path))
    assert run("export", "model", "project", "--delete").code == UsageError.exit_code
    assert notes.exists()


@pytest.mark.parametrize(("exporter", "is_deleted"), [(0, False), (OWNER, True)])
def test_delete_without_record_removes_only_files_of_whoever_has_written_the_content(
    run: RunCli, daemon: EmbeddedDaemon, exporter: int, is_deleted: bool
) -> None:
    """The owner cannot read the record of an export that root has made."""
    project = Path(shutil.copytree("model", "project"))
    (project / "notes").touch()
    give_away(project)
    os.chown(project / "weights", exporter, exporter)
    assert run("import", "model").code == 0
    run("export", "model", "project", "--delete")
    assert (project / "notes").exists() != is_deleted


def test_root_is_not_misled_by_symlinks_in_home(run: RunCli, home: Home, tmp_path: Path) -> None:
    target = tmp_path / "target"
    target.write_text("1")
    home.path.mkdir(0o700)
    for path in (home.path / "version", home.key_path, home.credentials_path):
        path.symlink_to(target)
    give_away(home.path)
    with pytest.raises(NotPermitted):
        home.prepare()
    run("doctor")
    assert (stat.S_IMODE(target.stat().st_mode), target.read_text()) == (0o644, "1")


@contextmanager
def act_as_owner() -> Iterator[None]:
    os.seteuid(OWNER)
    try:
        yield
    finally:
        os.seteuid(0)


def lock_checkout(home: Home, _request: ExportRequest) -> None:
    with FileLock(home.checkouts_path / "task" / ".lock"):
        pass


def check_deletion(home: Home, request: ExportRequest) -> None:
    check_related(home, request, lambda: pytest.fail("the output is missing"))


def record_other_files(home: Home, _request: ExportRequest) -> None:
    request = ExportRequest(TaskQuery("model"), home.path.parent)
    OutputStatCache(home, request, is_tree=True).record_foreign_paths()


@pytest.mark.parametrize(
    ("name", "action"),
    [
        ("node.key", lambda home, _request: ensure_node_key_seed(home)),
        ("files", lock_checkout),
        ("files", check_deletion),
        ("files", record_other_files),
    ],
)
def test_hint_gives_back_what_root_has_left(
    name: str, action: Callable[[Home, ExportRequest], object]
) -> None:
    with tempfile.TemporaryDirectory() as directory:  # Only root can enter `tmp_path`.
        home = Home(Path(directory, "my home"))
        ensure_node_key_seed(home)
        home.checkouts_path.mkdir(0o700)
        give_away(Path(directory))
        os.chown(home.path / name, 0, 0)
        request = ExportRequest(TaskQuery("model"), Path(directory, "new"), delete=True)
        with act_as_owner(), pytest.raises(GossipcacheError) as caught:
            action(home, request)
        match = re.search("run 'sudo (.*)'$", caught.value.hint)
        assert match is not None
        command = shlex.split(match[1])
        assert command[-1] == str(home.path / name)
        subprocess.run(command, check=True)
        with act_as_owner():
            action(home, request)
