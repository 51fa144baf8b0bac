"""A laptop fetches from a host, or copies between hosts, as an ordinary user through real sshd."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.measure import MIB
from bench.netns import COMMAND_TIMEOUT_S, GOSSIPCACHE_COMMAND, Machine
from bench.ssh_hosts import SshNetwork, create_ssh_network
from gossipcache.ssh.messages.send import HOST_PORT
from tests.e2e.cluster import wait_until
from tests.fakes.hosts import describe

pytestmark = pytest.mark.slow

SIZE = 32 * MIB
CREATE_MODEL = f"""
mkdir -p model/sub model/empty
head -c {SIZE} /dev/urandom > model/weights
echo new > model/sub/config
ln -s sub/config model/link
"""
CREATE_USED_DIRECTORIES = """
for top in ours theirs; do
    mkdir -p $top/model/sub $top/model/link
    echo older > $top/model/sub/config
    echo obsolete > $top/model/extra
done
"""


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[SshNetwork]:
    """Provide a laptop and three hosts. The first has a model, and the rest have used outputs."""
    with create_ssh_network(tmp_path, 3) as machines:
        _, laptop, (source, *others) = machines
        source.run("sh", "-c", CREATE_MODEL)
        for machine in (laptop, *others):
            machine.run("sh", "-c", CREATE_USED_DIRECTORIES)
        for host in machines.hosts:  # Only the laptop can log in.
            os.unlink(host.directory / ".ssh/id_ed25519")
        yield machines


def use_jump_host(laptop: Machine, host: Machine, jump_host: Machine) -> None:
    with (laptop.directory / ".ssh/config").open("a") as config:
        print(f"Host {host.name}", f"ProxyJump {jump_host.name}", sep="\n", file=config)


def fetch_with_rsync(laptop: Machine, source: Machine) -> dict[Path, object]:
    laptop.run("rsync", "-rlc", "--executability", "--delete", f"{source.name}:model", "theirs")
    return describe(laptop.directory / "theirs")


def copy_between_hosts(machines: SshNetwork) -> tuple[str, int]:
    """Return what the command prints, and the bytes that the laptop has received."""
    _, laptop, (source, *others) = machines
    names = ",".join(host.name for host in others)
    before = laptop.read_traffic().received_bytes
    result = laptop.gossipcache(
        "send", f"{source.name}:model", "--hosts", names, "--to", "ours", "--delete"
    )
    received_bytes = laptop.read_traffic().received_bytes - before
    expected = fetch_with_rsync(laptop, source)
    for host in others:
        assert describe(host.directory / "ours") == expected
    return result.stdout + result.stderr, received_bytes


def test_pull_needs_only_the_login(machines: SshNetwork) -> None:
    network, laptop, (source, jump_host, _) = machines
    use_jump_host(laptop, source, jump_host)
    network.block_traffic(laptop, source)
    key = source.directory / ".ssh/id_ed25519.pub"
    key.write_text(f"no-port-forwarding {key.read_text()}")

    laptop.gossipcache("send", f"{source.name}:model", "--to", "ours", "--delete")

    assert describe(laptop.directory / "ours") == fetch_with_rsync(laptop, source)


@pytest.mark.parametrize("has_firewall", [False, True])
def test_copy_between_hosts_bypasses_the_laptop(machines: SshNetwork, has_firewall: bool) -> None:
    network, laptop, (source, first, second) = machines
    use_jump_host(laptop, second, first)
    network.limit_bandwidth(network.machines[1], 20 * MIB)
    if has_firewall:  # The source can still connect to the others.
        for host in (first, second):
            network.block_traffic(host, source)
        network.allow_replies(source, port=HOST_PORT)
    before = source.read_traffic().sent_bytes

    output, received_bytes = copy_between_hosts(machines)

    assert received_bytes < MIB
    assert "warning" not in output
    # rsync has fetched one copy too.
    assert source.read_traffic().sent_bytes - before < 2.4 * SIZE


def test_copy_through_the_laptop_names_the_port(machines: SshNetwork) -> None:
    network, _, (source, *others) = machines
    for host in others:
        network.block_traffic(host, source)
        network.block_traffic(source, host)

    output, received_bytes = copy_between_hosts(machines)

    assert received_bytes > SIZE
    assert "passed through this machine" in output
    assert f"port {HOST_PORT}" in output


def test_tunnel_works_when_the_source_is_also_a_destination(machines: SshNetwork) -> None:
    network, laptop, (source, other, _) = machines
    network.block_traffic(other, source)
    network.block_traffic(source, other)
    names = f"{source.name},{other.name}"

    laptop.gossipcache("send", f"{source.name}:model", "--hosts", names, "--to", "copy")

    for host in (source, other):
        assert describe(host.directory / "copy/model") == describe(source.directory / "model")


def test_copy_through_the_laptop_resumes_when_the_source_returns(machines: SshNetwork) -> None:
    network, laptop, (source, other, _) = machines
    network.block_traffic(other, source)
    network.block_traffic(source, other)
    network.limit_bandwidth(network.machines[1], 4 * MIB)
    arguments = "send", f"{source.name}:model", "--to", f"{other.name}:copy"
    process = laptop.start_process(*GOSSIPCACHE_COMMAND, *arguments)
    wait_until(lambda: other.read_traffic().received_bytes > SIZE // 4, "the data flows")

    network.unplug(source)
    assert process.stdout is not None
    assert any("reconnecting" in line for line in process.stdout)
    network.remove_bandwidth_limit(network.machines[1])
    network.plug(source)

    output, _ = process.communicate(timeout=COMMAND_TIMEOUT_S)
    assert process.returncode == 0, output
    assert describe(other.directory / "copy/model") == describe(source.directory / "model")
