"""Tests for a container that mounts the shared socket and has the same uid as the node."""

import base64
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.netns import GOSSIPCACHE_COMMAND
from gossipcache import Cache
from gossipcache.client.transport.api import ControlClient
from gossipcache.daemon.handlers.routes import HANDLERS
from gossipcache.errors import NotPermitted
from gossipcache.home.directory import Home
from gossipcache.home.identity import read_credentials
from tests.control import call_api

CLUSTER_SECRET = "0123456789abcdef" * 4
GATEWAY_TOKEN = "gateway-token-of-sufficient-length"


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Home:
    return Home(tmp_path_factory.mktemp("node"))


@pytest.fixture(scope="module")
def container(home: Home, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    """Run a node as the Helm chart does, and yield a home that leads to its shared socket."""
    directory = tmp_path_factory.mktemp("container")
    for name, text in (("secret", CLUSTER_SECRET), ("tokens", f"write {GATEWAY_TOKEN}")):
        (directory / name).touch(0o600)
        (directory / name).write_text(text)
    container = Home(directory / "home")
    container.prepare()
    command = (
        *GOSSIPCACHE_COMMAND,
        f"--home={home.path}",
        "node",
        "run",
        "--listen=127.0.0.1:0",
        f"--cluster-secret={directory / 'secret'}",
        f"--shared-socket={container.prepare_control_path()}",
        "--gateway=127.0.0.1:0",
        f"--gateway-tokens={directory / 'tokens'}",
    )
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert node.stdout is not None
            assert node.stdout.readline().startswith("ready ")
            yield container
        finally:
            node.terminate()


@pytest.mark.slow
def test_container_cannot_create_invite(container: Home) -> None:
    with pytest.raises(NotPermitted):
        call_api(ControlClient(container), "POST", "/v1/invites", body={})


@pytest.mark.slow
def test_container_cannot_read_credentials(home: Home, container: Home) -> None:
    invite = call_api(ControlClient(home), "POST", "/v1/invites", body={})["code"]
    credentials = read_credentials(home)
    assert credentials is not None
    signing_key = credentials.signing_seed
    secrets = (
        CLUSTER_SECRET,
        GATEWAY_TOKEN,
        invite,
        signing_key.hex(),
        base64.b64encode(signing_key).decode(),
    )
    for request_type in HANDLERS:
        method, path = request_type.route.split()
        describes_node = path.startswith("/v1/") and "{name}" not in path
        if (request_type.required_role, method) == ("user", "GET") and describes_node:
            response = str(call_api(ControlClient(container), "GET", path))
            assert not [secret for secret in secrets if secret in response], path


@pytest.mark.slow
def test_container_shares_no_file_with_store(container: Home, tmp_path: Path) -> None:
    source, output = tmp_path / "source", tmp_path / "output"
    source.write_bytes(os.urandom(3_000_000))
    with Cache(container.path) as cache:
        cache.import_file(source, "model", link=True)
        cache.export("model", output, link=True)
    assert output.read_bytes() == source.read_bytes()
    assert (source.stat().st_nlink, output.stat().st_nlink) == (1, 1)
