"""End-to-end tests that count the bytes which leave a machine with a slow link."""

import json
from pathlib import Path

import pytest

from bench.measure import MIB
from bench.netns import GOSSIPCACHE_COMMAND, create_network
from bench.ssh_hosts import create_ssh_network
from tests.fakes.weights import generate_bf16

pytestmark = pytest.mark.slow

SIZE_BYTES = 24 * MIB
LINK_BYTES_PER_S = 6_250_000
MAX_SHARE = 0.9
"""A connection starts without compression, which weighs more in so small a file."""


@pytest.fixture(scope="module")
def weights() -> bytes:
    return generate_bf16(SIZE_BYTES)


@pytest.mark.usefixtures("forked_commands")
def test_export_compresses_on_slow_link(tmp_path: Path, weights: bytes) -> None:
    with create_network(tmp_path, 2) as network:
        source, reader = network.machines
        code = json.loads(source.gossipcache("--json", "cluster", "init").stdout)["code"]
        reader.gossipcache("join", code)
        (source.directory / "weights").write_bytes(weights)
        source.gossipcache("import", "weights")
        network.limit_bandwidth(source, LINK_BYTES_PER_S)

        result = json.loads(reader.gossipcache("--json", "export", "weights").stdout)

        assert (reader.directory / "weights").read_bytes() == weights
        assert result["network_bytes"] == SIZE_BYTES
        sent_bytes = source.read_traffic().sent_bytes
        assert 0.9 * sent_bytes < result["wire_bytes"] < sent_bytes < MAX_SHARE * SIZE_BYTES


@pytest.mark.parametrize("setting", ["true", "false"])
def test_send_compresses_unless_sender_turns_it_off(
    tmp_path: Path, weights: bytes, setting: str
) -> None:
    with create_ssh_network(tmp_path, 2) as (network, sender, hosts):
        (sender.directory / "weights").write_bytes(weights)
        for machine in network.machines:
            network.limit_bandwidth(machine, LINK_BYTES_PER_S)
        names = ",".join(host.name for host in hosts)
        arguments = ["--json", "send", "weights", "--hosts", names, "--to", "data"]
        variable = f"GOSSIPCACHE_TRANSFER_COMPRESSION={setting}"

        result = json.loads(sender.run("env", variable, *GOSSIPCACHE_COMMAND, *arguments).stdout)

        for host in hosts:
            assert (host.directory / "data/weights").read_bytes() == weights
        sent_bytes = sender.read_traffic().sent_bytes
    assert 0.9 * sent_bytes < result["wire_bytes"] < sent_bytes
    shares = [status["wire_bytes"] / status["network_bytes"] for status in result["hosts"]]
    shares.append(result["wire_bytes"] / result["source_bytes"])
    if setting == "true":
        assert max(shares) < MAX_SHARE
    else:
        assert shares == [1, 1, 1]
