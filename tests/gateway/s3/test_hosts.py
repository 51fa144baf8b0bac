"""The names that a gateway knows as its own. `tests/promises/test_inputs.py` has the requests."""

import socket
from pathlib import PurePath
from unittest.mock import AsyncMock, Mock

import pytest

from gossipcache.gateway.s3.hosts import VirtualHostGuard
from gossipcache.gateway.s3.operations import S3Error
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import Address


@pytest.mark.parametrize("name", ["gpu1", "gpu1.lab.example", "trainer", "fast.example"])
async def test_guard_refuses_only_subdomain_of_own_name(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "GPU1")
    monkeypatch.setattr(socket, "getfqdn", lambda: "gpu1.lab.example")
    config = NodeConfig(PurePath("/home"), "trainer", Address("fast.example", 7810))
    guard = VirtualHostGuard(config, AsyncMock(return_value=False))
    with pytest.raises(S3Error):
        await guard.check_host_name(Mock(headers={"host": f"bucket.{name}:7811"}))
    for host in (name, f"s3.{name}", "cache.gpu1.elsewhere.example"):
        await guard.check_host_name(Mock(headers={"host": host}))
