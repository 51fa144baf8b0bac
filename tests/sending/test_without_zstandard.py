"""`send` where a Python lacks `_zstd`, as pyenv builds it without the library's headers."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from gossipcache import send
from tests.fakes.hosts import MIB, FakeHosts
from tests.fakes.python import hide_zstandard
from tests.fakes.weights import generate_bf16

pytestmark = pytest.mark.slow

RATE = "3MiB/s"
"""At this rate, two machines that have Zstandard compress."""


@pytest.fixture
def weights(tmp_path: Path) -> Path:
    (tmp_path / "weights").write_bytes(generate_bf16(4 * MIB))
    return tmp_path / "weights"


@pytest.mark.usefixtures("route")
def test_send_does_not_compress_when_host_lacks_zstandard(
    hosts: FakeHosts, weights: Path, tmp_path: Path
) -> None:
    (hosts.a / "profile").write_text(f"export PYTHONPATH={hide_zstandard(tmp_path)}")
    [status] = send(weights, "a:data", rsh=hosts.rsh, bwlimit=RATE)
    assert (hosts.a / "data/weights").read_bytes() == weights.read_bytes()
    assert status.wire_bytes == status.network_bytes


def test_send_does_not_compress_when_sender_lacks_zstandard(
    hosts: FakeHosts, weights: Path, tmp_path: Path
) -> None:
    command = [sys.executable, "-m", "gossipcache", "--json", "send", str(weights)]
    command += ["--to", "a:data", "--rsh", hosts.rsh, "--bwlimit", RATE]
    environment = os.environ | {"PYTHONPATH": hide_zstandard(tmp_path)}
    result = json.loads(subprocess.check_output(command, env=environment))
    assert (hosts.a / "data/weights").read_bytes() == weights.read_bytes()
    assert result["wire_bytes"] == result["source_bytes"]


def test_copy_for_hosts_is_packed_when_sender_lacks_zstandard(tmp_path: Path) -> None:
    code = "from gossipcache.ssh.bundle import _collect_bytecode; _collect_bytecode({})"
    environment = os.environ | {"PYTHONPATH": hide_zstandard(tmp_path)}
    subprocess.run([sys.executable, "-c", code], env=environment, check=True)
