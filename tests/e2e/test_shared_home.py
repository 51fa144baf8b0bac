"""Real nodes on hosts that share one `$HOME`."""

import json
from pathlib import Path

import pytest

from bench.netns import COMMAND_TIMEOUT_S, GOSSIPCACHE_COMMAND, Machine, create_network
from gossipcache.errors import HomeInUse

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forked_commands")]


def read_node_id(machine: Machine) -> str:
    return str(json.loads(machine.gossipcache("--json", "status").stdout)["node"]["id"])


def test_hosts_keep_separate_identities_when_joining_concurrently(tmp_path: Path) -> None:
    with create_network(tmp_path, 3) as network:
        founder, one, two = network.machines
        two.directory = one.directory
        code = json.loads(founder.gossipcache("--json", "cluster", "init").stdout)["code"]
        for joining in [
            host.start_process(*GOSSIPCACHE_COMMAND, "join", code) for host in (one, two)
        ]:
            assert joining.wait(COMMAND_TIMEOUT_S) == 0
        founder.gossipcache("members", "--expect", "3")
        ids = [read_node_id(host) for host in (one, two)]
        for host in (one, two):
            host.gossipcache("node", "stop")
        for host in (two, one):
            host.gossipcache("node", "start")
        assert [read_node_id(host) for host in (one, two)] == ids


def test_join_is_refused_when_other_host_runs_named_home(tmp_path: Path) -> None:
    with create_network(tmp_path, 2) as network:
        one, two = network.machines
        options = ("--json", "--home", tmp_path / "shared")
        code = json.loads(one.gossipcache(*options, "cluster", "init").stdout)["code"]
        refused = two.gossipcache(*options, "join", code, exit_code=HomeInUse.exit_code)
        assert json.loads(refused.stderr.splitlines()[-1])["error"]["code"] == HomeInUse.code
        # The socket works across hosts that share a kernel, like containers.
        two.gossipcache(*options, "ls")
