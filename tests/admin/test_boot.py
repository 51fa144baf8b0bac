"""Tests for starting the node at boot, with stand-ins for loginctl and crontab."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossipcache.admin.lifecycle import stop_node
from gossipcache.client.launch.boot import BootEntry
from gossipcache.errors import GossipcacheError, NotFound
from gossipcache.home.directory import Home
from gossipcache.home.node_lock import find_running_node, is_locked
from tests.cli.conftest import RunCli
from tests.embedded import found_cluster

CRONTAB_SCRIPT = """
if [ "$1" = - ]; then exec cat >"$HOME/crontab"; fi
cat "$HOME/crontab" 2>/dev/null || { echo "no crontab for user" >&2; exit 1; }
"""
OTHER_JOB = "0 4 * * * backup\n"


def install_script(name: str, script: str) -> None:
    path = Path.home() / "bin" / name
    path.write_text(f"#!/bin/sh\n{script}")
    path.chmod(0o755)


def list_enabled_units() -> list[Path]:
    return list(Path.home().glob(".config/systemd/user/default.target.wants/*"))


@pytest.fixture(autouse=True)
def crontab(tmp_path: Path, home: Home, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Simulate a user who has cron but may not linger, and yield the path of the crontab."""
    (tmp_path / "bin").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    install_script("loginctl", "exit 1")
    install_script("crontab", CRONTAB_SCRIPT)
    yield tmp_path / "crontab"
    if is_locked(home):
        stop_node(home)


def test_entry_keeps_other_cron_jobs(home: Home, crontab: Path) -> None:
    crontab.write_text(OTHER_JOB)
    entry = BootEntry(home)
    assert [entry.install(), entry.install()] == ["cron", "cron"]
    assert crontab.read_text().count("@reboot") == 1
    assert [entry.remove(), entry.remove()] == [True, False]
    assert crontab.read_text() == OTHER_JOB


def test_entry_moves_to_systemd_when_user_may_linger(home: Home, crontab: Path) -> None:
    entry = BootEntry(home)
    entry.install()
    install_script("loginctl", "exit 0")
    install_script("systemctl", "echo loaded")
    assert [entry.install(), entry.install()] == ["systemd", "systemd"]
    assert crontab.read_text() == ""
    (unit,) = list_enabled_units()
    assert f'"{home.path}"' in unit.read_text()
    assert entry.remove()
    assert not list_enabled_units()


def test_entry_uses_cron_when_systemd_does_not_see_the_unit(home: Home) -> None:
    install_script("loginctl", "exit 0")
    install_script("systemctl", "echo not-found")
    assert BootEntry(home).install() == "cron"
    assert not list(Path.home().rglob("*.service"))


def test_entry_uses_cron_when_hosts_share_the_units(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_script("loginctl", "exit 0")
    monkeypatch.setattr(
        "gossipcache.client.launch.boot.is_on_network_file_system", lambda _path: True
    )
    assert BootEntry(home).install() == "cron"


def test_entry_does_not_overwrite_crontab_that_it_cannot_read(home: Home, crontab: Path) -> None:
    crontab.write_text(OTHER_JOB)
    install_script("crontab", f'[ "$1" = -l ] && exit 1\n{CRONTAB_SCRIPT}')
    with pytest.raises(GossipcacheError):
        BootEntry(home).install()
    assert crontab.read_text() == OTHER_JOB


@pytest.mark.slow
def test_enabled_node_starts_at_boot_unless_drained(run: RunCli, home: Home, crontab: Path) -> None:
    def boot() -> None:
        line = crontab.read_text().removeprefix("@reboot ")
        subprocess.run(["sh", "-c", line], check=True)

    assert run("--json", "node", "enable").json["method"] == "cron"
    running = find_running_node(home)
    assert running is not None
    boot()
    assert find_running_node(home) == running
    assert run("node", "stop").code == 0
    boot()
    assert run("node", "drain").code == 0
    boot()
    assert not is_locked(home)
    assert run("--json", "node", "disable").json["was_enabled"]


def test_boot_creates_no_home_when_it_is_missing(
    run: RunCli, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossipcache.admin.lifecycle.BOOT_TIMEOUT_S", 0.0)
    assert run("node", "boot").code == NotFound.exit_code
    assert not home.path.exists()


@pytest.mark.slow
def test_boot_waits_until_address_exists(
    run: RunCli, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    found_cluster(home)
    home.config_path.write_text('listen = "203.0.113.1:0"')

    def assign_address(_seconds: float) -> None:
        home.config_path.write_text('listen = "127.0.0.1:0"')

    clock = SimpleNamespace(monotonic=time.monotonic, sleep=assign_address)
    monkeypatch.setattr("gossipcache.admin.lifecycle.time", clock)
    assert run("node", "boot").code == 0
    assert is_locked(home)
