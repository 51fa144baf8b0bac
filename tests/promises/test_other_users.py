"""Another user gets nothing that the file system would deny, through any interface.

Each row is a command that prints a private file or its name. The node's user runs it to show that
it works. It must then fail for the others, unless they may use the node's shared socket.
"""

import hashlib
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

import pytest

from bench.netns import GOSSIPCACHE_COMMAND, create_network, get_namespaces_unavailable_reason
from gossipcache.errors import NotPermitted
from tests.e2e.test_system_node import ALICE, CAROL, NODE, SharedMachine, create_users
from tests.promises.table import check_cells

pytestmark = pytest.mark.slow

HOME = "/var/lib/gossipcache"
SHARED_SOCKET = "/run/gossipcache/control.sock"
LISTEN, GATEWAY, METRICS = "127.0.0.1:7101", "127.0.0.1:7811", "127.0.0.1:9100"
SECRET = "confidential"
DIGEST = f"sha256:{hashlib.sha256(SECRET.encode()).hexdigest()}"
REQUEST_SCRIPT = """
import http.client, sys
connection = http.client.HTTPConnection(sys.argv[1], timeout=30)
connection.request(*sys.argv[2:])
response = connection.getresponse()
print(response.status, response.read().decode())
sys.exit(response.status >= 300)
"""


@dataclass(frozen=True)
class Row:
    command: tuple[str, ...]
    shows: str = SECRET


def request(*arguments: str, address: str = GATEWAY) -> tuple[str, ...]:
    """Return a command that sends a method, a path and perhaps a body, and prints the response."""
    return sys.executable, "-I", "-S", "-c", REQUEST_SCRIPT, address, *arguments


def run_python(code: str) -> tuple[str, ...]:
    return sys.executable, "-P", "-c", code


SOCKET_ROWS = {
    "export": Row((*GOSSIPCACHE_COMMAND, "export", "--no-start", "team/payroll", "-")),
    "ls": Row((*GOSSIPCACHE_COMMAND, "ls", "team/"), "payroll"),
    "library": Row(
        run_python("import gossipcache; print(gossipcache.Cache(start=False).read('team/payroll'))")
    ),
    "fsspec": Row(
        run_python("import fsspec; print(fsspec.filesystem('gossipcache').cat('team/payroll'))")
    ),
}
GATEWAY_ROWS = {
    "S3 object": Row(request("GET", "/s3/team/payroll")),
    "S3 listing": Row(request("GET", "/s3/team?list-type=2"), "payroll"),
    "S3 presigned": Row(request("GET", "/team/payroll?AWSAccessKeyId=a&Signature=b&Expires=1")),
    "HTTP": Row(request("GET", "/cache/team/payroll")),
    "WebDAV": Row(request("PROPFIND", "/cache/team/"), "payroll"),
    "Hub file": Row(request("GET", "/team/model/resolve/main/payroll")),
    "Hub listing": Row(request("GET", "/api/models/team/model/tree/main"), "payroll"),
    "registry": Row(request("GET", f"/v2/app/blobs/{DIGEST}")),
    "console listing": Row(request("GET", "/ui/api/entries?all=true"), "payroll"),
    "console changes": Row(request("GET", "/ui/api/changes"), "payroll"),
    "console download": Row(request("POST", "/ui/save", "name=team/payroll")),
}


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedMachine]:
    """Yield a machine on which the home of `NODE` has private files, but no running node."""
    reason = get_namespaces_unavailable_reason()
    if reason:
        pytest.skip(reason)
    with create_network(tmp_path_factory.mktemp("machine"), 1) as network:
        shared = create_users(network.machines[0])
        shared.run(NODE, "sh", "-c", f"mkdir model; printf {SECRET} > model/payroll")
        for name, path in (("team/payroll", "model/payroll"), ("team/model", "model")):
            shared.gossipcache(NODE, "--home", HOME, "import", "-i", name, path)
        shared.gossipcache(NODE, "--home", HOME, "import", "-i", DIGEST, "model/payroll")
        shared.gossipcache(NODE, "--home", HOME, "node", "stop")
        yield shared


@pytest.fixture
def shared(machine: SharedMachine) -> Iterator[SharedMachine]:
    yield machine
    machine.stop()


def start_node(shared: SharedMachine, *options: str) -> None:
    shared.start("--home", HOME, "node", "run", "--forget-members", "--gateway", GATEWAY, *options)


def check_row(
    shared: SharedMachine, row: Row, readers: list[int], strangers: list[int], *variables: str
) -> None:
    for user in readers:
        assert row.shows in shared.run(user, "env", *variables, *row.command).stdout
    for user in strangers:
        refused = shared.run(user, "env", *variables, *row.command, exit_code=None)
        assert refused.returncode, f"user {user} was admitted"
        assert row.shows not in refused.stdout
        if row in GATEWAY_ROWS.values():
            assert refused.stdout.startswith("403 ")
            assert "--gateway-tokens" in refused.stdout
            assert "gateway.world_readable" in refused.stdout


def test_only_own_user_and_root_can_read(shared: SharedMachine, subtests: pytest.Subtests) -> None:
    start_node(shared)
    check_cells(
        subtests,
        {
            name: partial(check_row, shared, row, [NODE, 0], [ALICE], f"GOSSIPCACHE_HOME={HOME}")
            for name, row in (SOCKET_ROWS | GATEWAY_ROWS).items()
        },
    )


def test_only_group_can_read_when_node_is_system_wide(
    shared: SharedMachine, subtests: pytest.Subtests
) -> None:
    start_node(shared, "--shared-socket", SHARED_SOCKET)
    check_cells(
        subtests,
        {
            name: partial(check_row, shared, row, [ALICE], [CAROL])
            for name, row in (SOCKET_ROWS | GATEWAY_ROWS).items()
        },
    )
    refused = shared.run(ALICE, *request("PUT", "/cache/team/payroll", "forged"), exit_code=1)
    assert refused.stdout.startswith("403 ")


def test_everyone_can_read_gateway_when_it_is_world_readable(
    shared: SharedMachine, subtests: pytest.Subtests
) -> None:
    shared.gossipcache(NODE, "--home", HOME, "config", "set", "gateway.world_readable", "true")
    start_node(shared)
    shared.gossipcache(NODE, "--home", HOME, "config", "unset", "gateway.world_readable")
    cells = {
        name: partial(check_row, shared, row, [CAROL], []) for name, row in GATEWAY_ROWS.items()
    }
    check_cells(subtests, cells)


def test_metrics_show_no_name(shared: SharedMachine) -> None:
    start_node(shared, "--metrics", METRICS)
    shared.run(NODE, *GATEWAY_ROWS["HTTP"].command)
    for path in ("/metrics", "/health"):
        assert "payroll" not in shared.run(CAROL, *request("GET", path, address=METRICS)).stdout
    shared.run(CAROL, *request("GET", "/v1/entries", address=METRICS), exit_code=1)


@pytest.mark.parametrize("user", [NODE, CAROL, 0])
def test_only_own_user_can_join_when_node_has_no_cluster(shared: SharedMachine, user: int) -> None:
    start_node(shared, "--listen", LISTEN)

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        return shared.gossipcache(user, "--home", "joiner", *arguments, exit_code=None)

    try:
        joined = run("node", "start", "--name", "joiner", "--join", LISTEN)
        exported = run("export", "team/payroll", "-")
    finally:
        run("node", "stop")
    expected = (0, SECRET) if user == NODE else (NotPermitted.exit_code, "")
    assert (joined.returncode, exported.stdout) == expected


def test_root_can_stop_hung_node_of_other_user(machine: SharedMachine) -> None:
    start_node(machine)
    node, machine.node = machine.node, None
    assert node is not None
    node.send_signal(signal.SIGSTOP)
    machine.gossipcache(0, "--home", HOME, "node", "stop")
    assert node.wait(30) == -signal.SIGKILL
