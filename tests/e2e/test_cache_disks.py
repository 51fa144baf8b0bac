"""Follow the advice for moving, losing and removing a cache, as an ordinary user on real sshd."""

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.netns import GOSSIPCACHE_COMMAND, Machine
from bench.ssh_hosts import HOME, SshNetwork, create_ssh_network
from gossipcache.errors import NodeUnreachable
from tests.e2e.test_bare_hosts import provide_cron
from tests.test_guides import DEFAULT_HOME, MOVE_SCRIPT

pytestmark = pytest.mark.slow


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[SshNetwork]:
    """Provide two machines, each with the directories `data` and `mnt` in its home."""
    with create_ssh_network(tmp_path, 1) as machines:
        for machine in machines.network.machines:
            provide_cron(machine)
        for machine in (machines.sender, *machines.hosts):
            run_shell(machine, "mkdir data mnt && echo weights > model")
        yield machines


def run_shell(machine: Machine, script: str) -> str:
    prelude = (
        f'PATH=/usr/local/bin:$PATH; gossipcache() {{ {shlex.join(GOSSIPCACHE_COMMAND)} "$@"; }}'
    )
    return machine.run("sh", "-c", f"{prelude}\n{script}").stdout


def read_node_id(machine: Machine) -> str:
    return str(json.loads(machine.gossipcache("--json", "status").stdout)["node"]["id"])


def move_cache(machine: Machine) -> None:
    """Run the steps of the guide, and check that the same node runs on the new disk."""
    node_id = read_node_id(machine)
    run_shell(machine, MOVE_SCRIPT.replace("=/mnt", f"={HOME}/mnt"))
    assert read_node_id(machine) == node_id
    [moved] = machine.directory.glob(f"mnt/*-{machine.name}")
    assert not moved.is_symlink()
    assert (moved / "control.sock").exists()


def leave_and_remove(machine: Machine) -> str:
    printed = machine.gossipcache("cluster", "leave").stdout
    [command] = re.findall("run: (rm .*)", printed)
    run_shell(machine, command)
    return printed


def test_cache_that_cache_dir_has_placed_is_moved_and_removed(machines: SshNetwork) -> None:
    _, founder, [host] = machines
    founder.gossipcache("cluster", "add", host.name, "--cache-dir", "data")
    founder.gossipcache("import", "model")

    move_cache(founder)

    assert not list(founder.directory.glob("data/*/*"))
    assert "recovery key" in leave_and_remove(founder)
    assert not list(founder.directory.glob("mnt/*"))
    assert host.gossipcache("export", "model", "-").stdout == "weights\n"


@pytest.mark.parametrize("is_moved", [False, True])
def test_machine_that_serves_its_home_spares_the_other_member(
    machines: SshNetwork, is_moved: bool
) -> None:
    network, server, [host] = machines
    server.gossipcache("cluster", "init")
    # The host mounts the server's home.
    network.machines[1].run("mount", "--bind", server.directory, HOME)
    host.directory = server.directory
    with pytest.raises(AssertionError, match="has no node here"):
        run_shell(host, MOVE_SCRIPT)
    server.gossipcache("cluster", "add", host.name)
    server.gossipcache("import", "model")
    host_id = read_node_id(host)

    if is_moved:
        move_cache(server)
    assert "recovery key" in leave_and_remove(server)

    remaining = [path.name for path in (server.directory / DEFAULT_HOME).iterdir()]
    assert remaining == [f"host-{host.name}"]
    host.gossipcache("node", "restart")
    assert read_node_id(host) == host_id
    assert host.gossipcache("export", "model", "-").stdout == "weights\n"


def test_hint_brings_back_a_member_whose_cache_disk_was_wiped(machines: SshNetwork) -> None:
    _, founder, [host] = machines
    add = "cluster", "add", host.name, "--cache-dir", "data"
    founder.gossipcache(*add)
    founder.gossipcache("import", "model")
    host.gossipcache("node", "stop")
    [wiped] = host.directory.glob("data/*")
    shutil.rmtree(wiped)

    local_error = host.gossipcache("ls", exit_code=NodeUnreachable.exit_code).stderr
    remote_error = founder.gossipcache(*add, exit_code=None).stderr

    assert not wiped.exists()
    pattern = "'((?:mkdir|gossipcache) [^']*)'"
    create, *rejoin = re.findall(pattern, local_error)
    assert create in remote_error
    run_shell(host, create)
    for command in rejoin:
        run_shell(founder, command)
    assert host.gossipcache("export", "model", "-", "--consistent").stdout == "weights\n"
    assert (wiped / "store").exists()
    members = json.loads(founder.gossipcache("--json", "members").stdout)["members"]
    assert sorted(member["name"] for member in members) == [founder.name, host.name]
