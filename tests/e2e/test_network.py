"""End-to-end tests for clusters across machines, with firewalls and address changes."""

import json
import sys
import time
from pathlib import Path

import pytest

from bench.netns import GOSSIPCACHE_COMMAND, Machine, create_network
from tests.e2e.cluster import random_file, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forked_commands")]

SERVER = """
import socket, sys
server = socket.create_server(("", 7000))
print("listening", flush=True)
while True:
    server.accept()[0].sendall(bytes(300_000))
"""
CALL = """
import socket, sys
try:
    address, port, timeout_s = sys.argv[1], int(sys.argv[2]), float(sys.argv[3])
    with socket.create_connection((address, port), timeout_s).makefile("rb") as call:
        print(len(call.read()))
except OSError as error:
    print(error)
"""


def test_export_works_across_machines_until_firewall_drops_traffic(tmp_path: Path) -> None:
    with create_network(tmp_path, 2) as network:
        one, two = network.machines
        made = json.loads(one.gossipcache("--json", "cluster", "init").stdout)
        seed = f"{one.address}:7101"
        assert made["listen"] == seed
        two.gossipcache("join", made["code"])
        for tag in ("v2", "v1"):
            (one.directory / "weights").write_bytes(tag.encode() * 128_000)
            one.gossipcache("import", "-i", "model", "-t", tag, "weights")
        two.gossipcache("export", "-i", "model", "-t", "v1", "-O", "copy")
        assert (two.directory / "copy").read_bytes() == (one.directory / "weights").read_bytes()

        network.partition(one, two)
        export = two.start_process(
            *GOSSIPCACHE_COMMAND, "export", "-i", "model", "-t", "v2", "-O", "late"
        )
        assert export.stdout is not None
        assert f"machine-1 {seed}" in export.stdout.readline(), "the stall must name the holder"
        assert not (two.directory / "late").exists()


def test_cluster_works_on_ipv6_only_network(tmp_path: Path) -> None:
    with create_network(tmp_path, 2) as network:
        network.use_ipv6()
        one, two = network.machines
        made = json.loads(one.gossipcache("--json", "cluster", "init").stdout)
        assert made["listen"] == f"[{one.address}]:7101"
        two.gossipcache("join", made["code"])
        file = random_file(one.directory / "file", 1000)
        one.gossipcache("import", "-i", "file", file)
        two.gossipcache("export", "-i", "file", "-O", "copy")
        assert (two.directory / "copy").read_bytes() == file.read_bytes()


def test_network_harness_injects_faults(tmp_path: Path) -> None:
    def call(caller: Machine, port: int = 7000, timeout_s: float = 30.0) -> str:
        command = (sys.executable, "-c", CALL, two.address, str(port), str(timeout_s))
        return caller.run(*command).stdout.strip()

    with create_network(tmp_path, 3) as network:
        one, two, three = network.machines
        assert two.run("hostname").stdout == "machine-2\n"
        listening = two.start_process(sys.executable, "-c", SERVER).stdout
        assert listening is not None
        assert listening.readline() == "listening\n"
        assert call(one) == "300000"
        assert "refused" in call(one, port=7001)

        network.partition(one, two)
        network.partition(two, one)  # Repeating the rule is a no-op.
        assert call(one, timeout_s=0.2) == "timed out"
        assert call(three) == "300000"
        network.heal()
        network.block_traffic(None, two, port=7000, response="error")
        assert "No route to host" in call(one)
        assert "refused" in call(one, port=7001)
        network.heal()

        network.unplug(two)
        assert "unreachable" in call(one)
        network.plug(two)
        network.change_address(two, "10.77.0.99")
        network.limit_bandwidth(two, bytes_per_s=400_000)
        started = time.monotonic()
        assert call(one) == "300000"
        assert time.monotonic() - started > 0.1


def test_peer_serves_files_behind_inbound_firewall(tmp_path: Path) -> None:
    with create_network(tmp_path, 3) as network:
        one, two, hidden = network.machines
        one.gossipcache("cluster", "init")
        invite = one.gossipcache("--json", "cluster", "invite", "--write=small", "--write=large")
        code = json.loads(invite.stdout)["code"]
        two.gossipcache("join", code)
        network.block_traffic(None, hidden, port=7101)
        hidden.gossipcache("join", code)
        for name, size in (("small", 1000), ("large", 20_000_000)):
            file = random_file(hidden.directory / name, size)
            imported = hidden.gossipcache("import", "-i", name, file)
            assert "cannot connect to this node" not in imported.stderr
            # Now only schedulers have a connection to the firewalled peer.
            two.gossipcache("node", "restart")
            two.gossipcache("export", "-i", name, "-O", name, timeout_s=15.0)
            assert (two.directory / name).read_bytes() == file.read_bytes()


@pytest.mark.parametrize("moving", [0, 1], ids=["the only scheduler", "a peer"])
def test_node_is_rediscovered_after_address_change(tmp_path: Path, moving: int) -> None:
    with create_network(tmp_path, 3) as network:
        one, two, three = network.machines
        one.gossipcache("cluster", "init")
        invite = one.gossipcache("--json", "cluster", "invite", "--write", "file")
        for machine in (two, three):
            machine.gossipcache("join", json.loads(invite.stdout)["code"])
        mover = network.machines[moving]
        file = random_file(mover.directory / "file", 3_000_000)
        mover.gossipcache("import", "-i", "file", file)

        network.change_address(mover, "10.77.0.99")
        moved_at = time.monotonic()
        wait_until(lambda: "10.77.0.99" in three.gossipcache("members").stdout, "it is found")
        three.gossipcache("export", "-i", "file", "-O", "file")
        assert time.monotonic() - moved_at < 10
        assert (three.directory / "file").read_bytes() == file.read_bytes()
        assert "10.77.0.99" in mover.gossipcache("status", "-v").stdout
