"""Module-scoped fixtures that run nodes with gateways."""

import http.client
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

from gossipcache.home.directory import Home
from gossipcache.home.node_lock import parse_ready_line, read_running_node
from gossipcache.testing import LocalNode, cluster
from tests.e2e.cluster import wait_until

LIMIT_S = 30.0
READ_TOKEN = "token-for-reading"
WRITE_TOKEN = "token-for-writing"


def write_token_file(path: Path) -> None:
    path.write_text(f"read {READ_TOKEN}\nwrite {WRITE_TOKEN}\n")
    path.chmod(0o640)


@dataclass(frozen=True)
class GatewayResponse:
    """An HTTP response with lowercase header names."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    reason: str


class GatewayClient:
    """An HTTP client for a node's gateway."""

    def __init__(
        self, node: LocalNode, listener: str = "gateway", *, timeout_s: float = LIMIT_S
    ) -> None:
        self.node = node
        self._timeout_s = timeout_s
        home = Home(node.home)
        wait_until(lambda: read_running_node(home) is not None, "the node has told its addresses")
        running = read_running_node(home)
        assert running is not None
        self.address = parse_ready_line(running.ready)[listener]

    def __call__(
        self,
        method: str,
        path: str,
        body: bytes | Iterator[bytes] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> GatewayResponse:
        """Send a request, using chunked encoding if `body` is an iterator."""
        connection = http.client.HTTPConnection(self.address, timeout=self._timeout_s)
        try:
            connection.request(method, path, body, dict(headers or {}))
            response = connection.getresponse()
            found = {name.lower(): text for name, text in response.getheaders()}
            return GatewayResponse(response.status, found, response.read(), response.reason)
        finally:
            connection.close()


@pytest.fixture(scope="module")
def gateways() -> Iterator[tuple[GatewayClient, GatewayClient]]:
    """Yield clients for two gateways that require no token."""
    with cluster(nodes=2, settings={"gateway.listen": "127.0.0.1:0"}) as (one, two):
        yield GatewayClient(one), GatewayClient(two)


@pytest.fixture(scope="module")
def token_gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayClient]:
    """Yield a client for a gateway that accepts the tokens from `write_token_file`."""
    tokens = tmp_path_factory.mktemp("guarded") / "tokens"
    write_token_file(tokens)
    settings = {"gateway.listen": "127.0.0.1:0", "gateway.tokens": str(tokens)}
    with cluster(nodes=1, settings=settings) as (node,):
        yield GatewayClient(node)


def check_mirrored_row(node: LocalNode, name: str, min_size_bytes: int) -> None:
    """Check that `node` can list, pin and then delete what has been mirrored under `name`."""

    def is_listed() -> bool:
        sizes = [task.size for task in node.list(name)]
        return len(sizes) == 1 and sizes[0] >= min_size_bytes

    wait_until(is_listed, f"{name} is one row")
    node.pin(name)
    [row] = node.usage(name).rows
    assert (row.name, row.reason, row.pinned) == (name, "mirrored", True)
    assert row.size >= min_size_bytes
    node.delete(name, local=True)
    assert node.usage(name).rows == ()
