"""Tests for the unauthenticated Prometheus endpoint."""

import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
import trio

from gossipcache.daemon.embedded import running_node
from gossipcache.daemon.listeners import ControlServer
from gossipcache.home.config_file import read_settings
from gossipcache.home.directory import Home
from gossipcache.model.ids import Address
from gossipcache.system.metrics import Metrics


@asynccontextmanager
async def serve_metrics(directory: Path) -> AsyncIterator[Address]:
    """Run a real node and yield the address of its metrics listener."""
    home = Home(directory)
    async with (
        running_node(home, read_settings(home, {}), networked=False) as node,
        trio.open_nursery() as nursery,
    ):
        server = ControlServer(home, node, lambda: None)
        address = await nursery.start(server.serve_metrics, Address("127.0.0.1", 0))
        yield address
        nursery.cancel_scope.cancel()


async def get(address: Address, path: str) -> tuple[int, str]:
    """Send a GET request and return the status and body."""

    def read() -> tuple[int, str]:
        with closing(HTTPConnection(address.host, address.port)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    return await trio.to_thread.run_sync(read)


async def test_endpoint_exports_all_metrics(tmp_path: Path) -> None:
    async with serve_metrics(tmp_path / "home") as address:
        status, page = await get(address, "/metrics")
        assert status == (await get(address, "/health"))[0] == 200
    for family in Metrics().collect():
        assert f"# TYPE {family.name}" in page
    assert "_created " not in page
    assert 'gossipcache_members{state="alive"} 1.0\n' in page
    assert 'gossipcache_command_failures_total{cause="no_space"} 0.0\n' in page
    assert "process_resident_memory_bytes" in page
    if shutil.which("promtool") is not None:
        check = subprocess.run(  # noqa: ASYNC221
            ["promtool", "check", "metrics"],
            input=page,
            capture_output=True,
            text=True,
            check=False,
        )
        assert (check.stdout, check.stderr, check.returncode) == ("", "", 0)


@pytest.mark.parametrize("path", ["/", "/v1/status", "/v1/entries", "/metrics/x"])
async def test_metrics_listener_serves_no_other_routes(tmp_path: Path, path: str) -> None:
    async with serve_metrics(tmp_path / "home") as address:
        assert (await get(address, path))[0] == 404


@pytest.mark.slow
def test_clients_do_not_import_prometheus_client() -> None:
    """It is slow to load, and only a node needs it."""
    code = """
import importlib, pkgutil, sys
for package in ("cli", "client"):
    path = importlib.import_module(f"gossipcache.{package}").__path__
    for module in pkgutil.iter_modules(path, f"gossipcache.{package}."):
        importlib.import_module(module.name)
print("prometheus_client" in sys.modules)
"""
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ended.stdout == "False\n"
