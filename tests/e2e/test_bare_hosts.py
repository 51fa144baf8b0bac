"""End-to-end tests for hosts that have sshd but no gossipcache, as an ordinary user."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.measure import MIB
from bench.netns import Machine
from bench.ssh_hosts import USER_ID, SshNetwork, create_ssh_network, hide_installation
from gossipcache.errors import NodeUnreachable
from gossipcache.system.build import BUILDS_DIRECTORY
from tests.admin.test_boot import CRONTAB_SCRIPT
from tests.e2e.cluster import random_file

pytestmark = pytest.mark.slow

INSTALL_TIMEOUT_S = 180.0


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[SshNetwork]:
    with create_ssh_network(tmp_path, 2) as machines:
        yield machines


def run_in_login_shell(machine: Machine, command: str) -> str:
    return machine.run("bash", "--login", "-c", command, timeout_s=INSTALL_TIMEOUT_S).stdout


def provide_cron(machine: Machine) -> None:
    """Give a machine, as seen by root, a `crontab` command that writes to the user's home."""
    machine.run("mount", "-t", "tmpfs", "-o", "mode=755", "none", "/usr/local/bin")
    script = Path(f"/proc/{machine.holder_pid}/root/usr/local/bin/crontab")
    script.write_text(f"#!/bin/sh\n{CRONTAB_SCRIPT}")
    script.chmod(0o755)


@pytest.mark.soak
def test_member_that_got_a_copy_adds_another_and_returns_after_reboot(machines: SshNetwork) -> None:
    network, sender, (first, second) = machines
    for host in network.machines[1:]:
        provide_cron(host)
        hide_installation(network, host)
    content = random_file(sender.directory / "weights", 20 * MIB).read_bytes()

    added = sender.gossipcache("cluster", "add", first.name, timeout_s=INSTALL_TIMEOUT_S)
    run_in_login_shell(first, f"gossipcache cluster add {second.name}")
    sender.gossipcache("import", "weights")
    run_in_login_shell(second, "gossipcache node stop")
    second.run("sh", "-c", (second.directory / "crontab").read_text().removeprefix("@reboot"))
    run_in_login_shell(second, "gossipcache export --no-start weights")

    assert BUILDS_DIRECTORY in added.stderr
    assert (second.directory / "weights").read_bytes() == content
    assert (second.directory / "weights").stat().st_uid == USER_ID


@pytest.mark.parametrize("blocked", ["sender", "host"])
def test_add_names_the_port_and_creates_nothing_when_it_is_blocked(
    machines: SshNetwork, blocked: str
) -> None:
    network, sender, (host, _) = machines
    if blocked == "sender":
        network.block_traffic(host, sender, port=7101)
        cause = f"{host.name} cannot reach this machine on port 7101"
    else:
        network.block_traffic(sender, host, port=7101)
        cause = f"this machine cannot reach {host.name} on port 7101"

    result = sender.gossipcache("cluster", "add", host.name, exit_code=NodeUnreachable.exit_code)

    assert cause in result.stderr
    assert "created a cluster" not in result.stderr
    sender.gossipcache("cluster", "init")  # A member would refuse.

    result = sender.gossipcache("cluster", "add", host.name, exit_code=NodeUnreachable.exit_code)

    assert cause in result.stderr
    assert not list(host.directory.rglob("node.log"))
