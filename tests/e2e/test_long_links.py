"""How many logins a stream gets from a real sshd. `bench/wan.py` measures what they gain."""

import filecmp
import time
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from bench.measure import MIB
from bench.netns import GOSSIPCACHE_COMMAND
from bench.ssh_hosts import create_ssh_network
from tests.e2e.cluster import random_file
from tests.e2e.test_send_ssh import EXIT_LIMIT_S, Lab

pytestmark = pytest.mark.slow

REFUSE_LANES = '[ "$(wc -l <logins)" = 1 ] || exit 1'


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with create_ssh_network(tmp_path, 1) as machines:
        yield Lab(machines)


@pytest.mark.parametrize(
    ("is_pull", "delay_s", "limit", "profile", "login_count"),
    [
        pytest.param(False, 0.02, 8, "", 8, id="push"),
        pytest.param(True, 0.02, 3, "echo Welcome", 3, id="pull with a limit"),
        pytest.param(False, 0.02, 8, REFUSE_LANES, 2, id="refused"),
        pytest.param(False, 0, 8, "", 1, id="nearby"),
    ],
)
def test_only_a_distant_host_gets_further_logins(
    lab: Lab, is_pull: bool, delay_s: float, limit: int, profile: str, login_count: int
) -> None:
    (host,) = lab.hosts
    (host.directory / ".bashrc").write_text(f"echo >>logins; {profile}")
    # The logins have to end before the transfer does, also on a busy machine.
    size_bytes = (24 + 4 * login_count) * MIB
    random_file((host if is_pull else lab.sender).directory / "big", size_bytes)
    paths = (f"{host.name}:big", "--to", ".") if is_pull else ("big", "--to", f"{host.name}:")
    lab.network.limit_bandwidth(lab.as_root(lab.sender), 2 * MIB)

    with lab.network.add_delay(delay_s, 0) if delay_s else nullcontext():
        setting = f"GOSSIPCACHE_TRANSFER_MAX_CONNECTIONS={limit}"
        lab.sender.run("env", setting, *GOSSIPCACHE_COMMAND, "send", *paths, timeout_s=180)
        lab.expect_no_processes(time.monotonic() + EXIT_LIMIT_S)

    assert filecmp.cmp(host.directory / "big", lab.sender.directory / "big", shallow=False)
    assert len((host.directory / "logins").read_text()) == login_count
