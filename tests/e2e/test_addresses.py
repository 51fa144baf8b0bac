"""End-to-end tests for machines with several networks, host names, NAT and firewalls."""

import json
import string
import time
from pathlib import Path
from typing import Any

import pytest

from bench.netns import Machine, create_network
from tests.e2e.cluster import random_file, wait_until

pytestmark = [pytest.mark.soak, pytest.mark.usefixtures("forked_commands")]

PEER_INVITE = ("cluster", "invite", *(f"--write={letter}" for letter in string.ascii_lowercase))


def run_json(machine: Machine, *arguments: str, exit_code: int = 0) -> Any:
    return json.loads(machine.gossipcache(*arguments, "--json", exit_code=exit_code).stdout)


def add_interface(machine: Machine, device: str, address: str) -> None:
    """Add an interface that leads to no other machine."""
    machine.run("ip", "link", "add", device, "up", "type", "bridge")
    machine.run("ip", "address", "add", address, "dev", device)


def list_addresses(viewer: Machine, machine: Machine) -> list[str]:
    members = run_json(viewer, "members")["members"]
    return [text for m in members if m["name"] == machine.name for text in m["addresses"]]


def count_received_bytes(machine: Machine, device: str) -> int:
    (link,) = json.loads(machine.run("ip", "-json", "-stats", "link", "show", device).stdout)
    return int(link["stats64"]["rx"]["bytes"])


def check_transfer(source: Machine, target: Machine, name: str, size: int = 3_000_000) -> None:
    file = random_file(source.directory / name, size)
    source.gossipcache("import", "-i", name, file)
    target.gossipcache("export", name, name, "--timeout", "20s")
    assert (target.directory / name).read_bytes() == file.read_bytes()


def test_cluster_works_without_flags_when_default_route_is_wrong(tmp_path: Path) -> None:
    with create_network(tmp_path, 2) as network:
        one, two = network.machines
        network.partition(one, two)
        for number, machine in enumerate(network.machines, 1):
            add_interface(machine, "docker0", "172.17.0.1/16")
            add_interface(machine, "tun0", f"10.8.{number}.1/24")
        network.link(one, two, "eth1", "192.168.56")
        two.gossipcache("join", run_json(one, "cluster", "init")["code"])
        check_transfer(two, one, "first")
        check_transfer(one, two, "second")
        hosts = ("192.168.56.1", one.address, "10.8.1.1", "172.17.0.1")
        expected = [f"{host}:7101" for host in hosts]
        wait_until(lambda: list_addresses(two, one) == expected, "the working address is first")
        one.gossipcache("doctor")


def test_peers_reach_scheduler_when_each_shares_another_network_with_it(tmp_path: Path) -> None:
    with create_network(tmp_path, 3) as network:
        scheduler, *peers = network.machines
        for number, peer in enumerate(peers, 1):
            network.partition(scheduler, peer)
            network.link(scheduler, peer, f"eth{number}", f"192.168.{number}")
        scheduler.gossipcache("cluster", "init")
        for peer in peers:
            peer.gossipcache("join", run_json(scheduler, *PEER_INVITE)["code"])
        for peer in peers:
            peer.gossipcache("node", "restart")
            check_transfer(scheduler, peer, f"for-{peer.name}")
        check_transfer(peers[0], peers[1], "between-peers")
        for machine in network.machines:
            machine.gossipcache("doctor")  # This also checks UDP.


def test_export_takes_direct_cable_unless_setting_or_firewall_prevents_it(tmp_path: Path) -> None:
    size = 8_000_000
    with create_network(tmp_path, 2) as network:
        one, two = network.machines
        network.link(one, two, "cable", "192.168.100")
        two.gossipcache("join", run_json(one, "cluster", "init")["code"])

        def export(name: str) -> tuple[str, bool]:
            """Return the command's output, and whether the file crossed the cable."""
            one.gossipcache("import", "-i", name, random_file(one.directory / name, size))
            before = count_received_bytes(two, "cable")
            output = two.gossipcache("export", name, name, "--timeout", "20s").stdout
            return output, count_received_bytes(two, "cable") - before >= size

        output, used_cable = export("default")
        assert used_cable
        assert "over cable" in output

        two.gossipcache("config", "set", "interface", "eth0")
        two.gossipcache("node", "restart")
        output, used_cable = export("configured")
        assert not used_cable
        assert "over eth0" in output

        two.gossipcache("config", "set", "interface", "cable")
        one.run("ip", "route", "add", "blackhole", "192.168.100.2")
        two.gossipcache("node", "restart")
        output, used_cable = export("blocked")
        assert not used_cable
        assert "over eth0" in output


def test_node_with_docker0_recovers_when_its_address_returns(tmp_path: Path) -> None:
    with create_network(tmp_path, 2) as network:
        server, laptop = network.machines
        for machine in network.machines:
            add_interface(machine, "docker0", "172.17.0.1/16")
        laptop.gossipcache("join", run_json(server, "cluster", "init")["code"])
        laptop.run("ip", "-4", "address", "flush", "dev", "eth0")
        wait_until(lambda: list_addresses(laptop, laptop) == ["172.17.0.1:7101"], "it is noticed")
        time.sleep(3)
        laptop.run("ip", "address", "add", f"{laptop.address}/32", "dev", "eth0")
        laptop.run("ip", "route", "add", "10.77.0.254", "dev", "eth0")
        laptop.run("ip", "route", "add", "default", "via", "10.77.0.254")
        expected = [f"{laptop.address}:7101", "172.17.0.1:7101"]
        wait_until(lambda: list_addresses(laptop, laptop) == expected, "it is announced again")
        server.gossipcache("members", "--expect", "2", "--timeout", "20s")
        check_transfer(laptop, server, "file")


@pytest.mark.parametrize("restart", [True, False], ids=["restarted", "running"])
def test_peer_finds_moved_scheduler_by_name_in_invite(tmp_path: Path, restart: bool) -> None:
    with create_network(tmp_path, 2) as network:
        scheduler, peer = network.machines
        hosts = tmp_path / "hosts"
        hosts.write_text(f"{scheduler.address} cache\n")
        peer.run("mount", "--bind", hosts, "/etc/hosts")
        scheduler.gossipcache("cluster", "init")
        invite = run_json(scheduler, *PEER_INVITE, "--address", "cache:7101")
        peer.gossipcache("join", invite["code"])
        scheduler.gossipcache("node", "stop")
        if restart:
            peer.gossipcache("node", "stop")
        network.change_address(scheduler, "10.77.0.11")
        network.change_address(peer, "10.77.0.12")
        hosts.write_text("".join(f"10.77.0.{number} cache\n" for number in (10, 12, 11)))
        for machine in network.machines:
            machine.gossipcache("node", "start")
        scheduler.gossipcache("members", "--expect", "2", "--timeout", "30s")
        check_transfer(scheduler, peer, "file")


def test_containers_form_cluster_when_they_advertise_published_ports(tmp_path: Path) -> None:
    with create_network(tmp_path, 4) as network:
        one, two, first_host, second_host = network.machines
        hosts = tmp_path / "hosts"
        hosts.write_text(f"{second_host.address} second-host\n")
        one.run("mount", "--bind", hosts, "/etc/hosts")
        network.publish_port(first_host, one, 8101, 7101)
        network.publish_port(second_host, two, 8102, 7101)
        created = one.gossipcache("cluster", "init", "--advertise", f"{first_host.address}:8101")
        joined = two.gossipcache(
            "join", created.stdout.split()[-1], "--advertise", "second-host:8102"
        )
        assert "warning" not in created.stderr + joined.stderr
        two.gossipcache("node", "restart")
        assert list_addresses(one, two) == ["second-host:8102"]
        check_transfer(one, two, "first")
        check_transfer(two, one, "second")
        for machine in (one, two):
            machine.gossipcache("doctor")


def test_peers_exchange_files_when_both_are_behind_firewalls(tmp_path: Path) -> None:
    with create_network(tmp_path, 3) as network:
        scheduler, one, two = network.machines
        scheduler.gossipcache("cluster", "init")
        for peer in (one, two):
            network.block_traffic(None, peer, port=7101)
            peer.gossipcache("join", run_json(scheduler, *PEER_INVITE)["code"])
        check_transfer(one, two, "large", 20_000_000)
        check_transfer(two, one, "small", 1000)
        (one.directory / "tree").mkdir()
        sizes = {"a": 1000, "b": 20_000_000, "c": 70_000_000}
        files = [random_file(one.directory / "tree" / name, size) for name, size in sizes.items()]
        one.gossipcache("import", "-i", "tree", "tree")
        two.gossipcache("export", "tree", "tree")
        for file in files:
            assert (two.directory / "tree" / file.name).read_bytes() == file.read_bytes()


@pytest.mark.parametrize("restart", [False, True], ids=["connected", "restarted"])
def test_doctor_names_mtu_black_hole_until_mtu_is_lowered(tmp_path: Path, restart: bool) -> None:
    with create_network(tmp_path, 2) as network:
        one, two = network.machines
        two.gossipcache("join", run_json(one, "cluster", "init")["code"])
        assert "ok   transfer machine-1" in two.gossipcache("doctor").stdout
        network.drop_large_packets(two, 1400)
        if restart:
            two.gossipcache("node", "restart")
        checks = run_json(two, "doctor", exit_code=1)["checks"]
        (finding,) = (check for check in checks if check["check"].startswith("transfer"))
        assert "MTU black hole" in finding["detail"]
        assert one.address in finding["hint"]
        two.run("ip", "link", "set", "eth0", "mtu", "1372")
        two.gossipcache("node", "restart")
        two.gossipcache("members", "--expect", "2", "--timeout", "20s")
        check_transfer(one, two, "file")


def test_join_suggests_lower_mtu_when_large_packets_are_dropped(tmp_path: Path) -> None:
    with create_network(tmp_path, 2) as network:
        one, two = network.machines
        network.drop_large_packets(two, 1400)
        code = run_json(one, "cluster", "init")["code"]
        assert "MTU" in two.gossipcache("join", code, exit_code=4).stderr
