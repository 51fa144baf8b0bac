"""An enabled node under a real systemd."""

import json
from pathlib import Path

import pytest

from gossipcache.errors import NodeUnreachable, NotFound, UsageError
from gossipcache.home.config_file import update_config
from gossipcache.home.directory import Home
from gossipcache.home.node_lock import find_running_node
from tests.e2e.user_manager import SystemdMachine, boot_machine, wait_until

pytestmark = pytest.mark.slow


class EnabledNode:
    """The views of systemd and of the home on one node."""

    def __init__(self, machine: SystemdMachine, user_home: Path, unit: str) -> None:
        self._machine = machine
        self.home = Home(user_home / ".local/share/gossipcache")
        self.unit = unit

    def read_state(self) -> str:
        return self._machine.systemctl("is-active", self.unit)

    def find_pid(self) -> str | None:
        """Return the node's pid, if both agree that it is running."""
        running = find_running_node(self.home)
        if running is None or self.read_state() != "active":
            return None
        pid = self._machine.systemctl("show", "--value", "--property=MainPID", self.unit)
        return pid if pid == str(running.pid) else None

    def kill(self) -> None:
        pid = self.find_pid()
        assert pid is not None
        self._machine.run("sh", "-c", f"kill -KILL {pid}")
        wait_until(lambda: self.find_pid() != pid)


def enable_node(machine: SystemdMachine, user_home: Path) -> EnabledNode:
    machine.gossipcache("cluster", "init", "--listen", "127.0.0.1:7101")
    enabled = json.loads(machine.gossipcache("--json", "node", "enable"))
    assert enabled["method"] == "systemd"
    return EnabledNode(machine, user_home, enabled["name"])


def test_systemd_restarts_node_after_crash_and_boot_but_not_after_stop(tmp_path: Path) -> None:
    with boot_machine(tmp_path) as machine:
        node = enable_node(machine, tmp_path)
        machine.gossipcache("node", "restart", GOSSIPCACHE_ZONE="rack-1")
        node.kill()
        wait_until(node.find_pid)
        running = find_running_node(node.home)
        assert running is not None
        assert running.settings["zone"] == "rack-1"

        machine.gossipcache("node", "stop")
        assert node.read_state() == "inactive"
        machine.gossipcache("stat", "missing", exit_code=NotFound.exit_code)
        assert node.find_pid()

        node.kill()
        machine.gossipcache("node", "stop")  # A restart is due.
        assert node.read_state() == "inactive"

        machine.systemctl("start", node.unit)
        assert node.find_pid()
        machine.systemctl("stop", node.unit)
        machine.gossipcache("status", exit_code=NodeUnreachable.exit_code)

    with boot_machine(tmp_path) as machine:
        node = EnabledNode(machine, tmp_path, node.unit)
        wait_until(node.find_pid)


def test_enabled_node_reports_a_failed_start_and_stays_drained(tmp_path: Path) -> None:
    with boot_machine(tmp_path) as machine:
        node = enable_node(machine, tmp_path)
        foreign_address = ("--listen", "203.0.113.1:7101")
        machine.gossipcache("node", "restart", *foreign_address, exit_code=UsageError.exit_code)
        assert node.find_pid()

        machine.gossipcache("node", "stop")
        update_config(node.home, {"listen": foreign_address[1]})
        machine.gossipcache("ls", exit_code=UsageError.exit_code)
        machine.run("ip", "address", "add", "203.0.113.1", "dev", "lo")
        wait_until(node.find_pid)

        machine.gossipcache("node", "drain")
        assert node.read_state() == "inactive"
        machine.systemctl("start", node.unit)
        assert node.read_state() == "failed"

        machine.gossipcache("node", "start")
        machine.gossipcache("node", "disable")
        machine.gossipcache("node", "ready")
        machine.gossipcache("node", "stop")
        wait_until(lambda: node.read_state() == "inactive")
