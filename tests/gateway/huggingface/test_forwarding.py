"""Tests for the requests that only the upstream Hub can answer."""

import json
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gossipcache.gateway.huggingface.api import MAX_HTTP_DOWNLOAD_BYTES
from gossipcache.gateway.huggingface.upstream import MAX_LISTED_FILES
from gossipcache.testing import cluster
from tests.fakes.origin import (
    COMMIT,
    HUB_PAGE_SIZE,
    HUB_TOKEN,
    XET_HASH,
    FakeHub,
    OriginRequest,
    OriginResponse,
)
from tests.gateway.conftest import GatewayClient
from tests.gateway.huggingface.test_api import import_model
from tests.gateway.huggingface.test_rate_limits import get

pytestmark = pytest.mark.slow

FILES = {"README.md": b"public", "config.json": b"{}", "model.bin": os.urandom(2**20 + 1)}
API = "/api/models/me/model"
HUB_CLIENT = {"User-Agent": "unknown/None; hf_hub/2.0.0; python/3.11"}


@pytest.fixture
def hub() -> Iterator[FakeHub]:
    with FakeHub(FILES) as hub:
        yield hub


@pytest.fixture
def gateway(hub: FakeHub, tmp_path: Path) -> Iterator[GatewayClient]:
    """Yield a gateway whose own token may read everything."""
    (tmp_path / "token").write_text(HUB_TOKEN)
    settings = {
        "gateway.listen": "127.0.0.1:0",
        "gateway.hub_origin": hub.address,
        "gateway.hub_token_file": str(tmp_path / "token"),
    }
    with cluster(1, settings) as (node,):
        yield GatewayClient(node)


def read_page(gateway: GatewayClient, path: str) -> tuple[list[dict[str, Any]], str]:
    """Return the entries of a page, and the path of the next one on the same gateway."""
    response = get(gateway, path)
    assert response.status == 200, response.body
    link = response.headers.get("link", "").partition(">")[0]
    return json.loads(response.body), link.removeprefix(f"<http://{gateway.address}")


def test_whoami_describes_caller_and_never_node(hub: FakeHub, gateway: GatewayClient) -> None:
    assert json.loads(get(gateway, "/api/whoami-v2", "hf_caller").body) == {"name": "hf_caller"}
    for token in ("", "hf_expired", "not-for-the-hub"):
        assert get(gateway, "/api/whoami-v2", token).status == 401
    assert not any(HUB_TOKEN in str(request.headers) for request in hub.log)


def test_auth_check_answers_for_caller(hub: FakeHub, gateway: GatewayClient) -> None:
    import_model(gateway.node, "me/own", {"a": b"1"})
    for name, status in (("own", 200), ("model", 200), ("gated", 403), ("private", 404)):
        assert get(gateway, f"/api/models/me/{name}/auth-check").status == status
        assert get(gateway, f"/api/models/me/{name}/auth-check", HUB_TOKEN).status == 200
    assert get(gateway, f"{API}/auth-check/write", HUB_TOKEN).status == 400
    hub.is_down = True
    assert get(gateway, f"{API}/auth-check").status == 200


def test_kernel_is_mirrored(hub: FakeHub, gateway: GatewayClient) -> None:
    assert get(gateway, "/api/kernels/me/model/refs").status == 200
    assert get(gateway, "/kernels/me/model/resolve/main/config.json").body == b"{}"
    assert all("/kernels/" in request.path for request in hub.log)


def test_public_part_of_gated_model_is_served_to_everyone(gateway: GatewayClient) -> None:
    for _ in range(2):  # The second time, the true listing is cached.
        assert json.loads(get(gateway, "/api/models/me/gated").body)["gated"] == "manual"
        assert get(gateway, "/me/gated/resolve/main/README.md").body == b"public"
        entries, _ = read_page(gateway, "/api/models/me/gated/tree/main?recursive=true")
        assert [entry["lfs"]["oid"] for entry in entries if "lfs" in entry] == ["*" * 64]
        assert get(gateway, "/me/gated/resolve/main/config.json").status == 403
        entries = json.loads(get(gateway, "/api/models/me/gated/tree/main", HUB_TOKEN).body)
        assert "*" not in str(entries)
        assert get(gateway, "/me/gated/resolve/main/config.json", HUB_TOKEN).status == 200


def test_refusal_keeps_code_and_words_of_origin(hub: FakeHub, gateway: GatewayClient) -> None:
    headers = {"x-error-code": "Disabled", "x-error-message": "Access is disabled."}
    for status in (400, 403):
        hub.rejection = OriginResponse(status, headers=headers)
        response = get(gateway, API)
        assert response.status == status
        assert headers.items() <= response.headers.items()


def test_directory_of_large_repository_is_listed_page_by_page(
    hub: FakeHub, gateway: GatewayClient
) -> None:
    names = [f"data/{number:04}" for number in range(HUB_PAGE_SIZE + 1)]
    hub.files |= dict.fromkeys(names, b"")
    top, _ = read_page(gateway, f"{API}/tree/main")
    assert [entry["path"] for entry in top] == ["README.md", "config.json", "data", "model.bin"]
    assert "xetHash" not in str(top)
    first, link = read_page(gateway, f"{API}/tree/main/data")
    found = json.loads(gateway("POST", f"{API}/paths-info/main", b"paths=data/0007").body)
    assert [entry["path"] for entry in found] == ["data/0007"]
    assert len(hub.log) == 4
    read_page(gateway, f"{API}/tree/main?recursive=true")  # Its listing has other cursors.
    second, link = read_page(gateway, link)
    assert ([entry["path"] for entry in first + second], link) == (names, "")


def test_first_page_of_large_repository_arrives_when_listing_is_slow(
    hub: FakeHub, gateway: GatewayClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    route, released = hub.route, threading.Event()

    def hold_later_pages(request: OriginRequest) -> OriginResponse:
        if "cursor" in request.query:
            released.wait()
        return route(request)

    hub.files |= {f"data/{number}": b"" for number in range(HUB_PAGE_SIZE)}
    monkeypatch.setattr(hub, "route", hold_later_pages)
    try:
        first, link = read_page(gateway, f"{API}/tree/main?recursive=true")
    finally:
        released.set()
    second, link = read_page(gateway, link)
    assert ([entry["path"] for entry in first + second], link) == (sorted(hub.files), "")


def test_huge_repository_is_served_without_second_attempt_to_list_it(
    hub: FakeHub, gateway: GatewayClient
) -> None:
    hub.files |= {f"data/{number}": b"" for number in range(MAX_LISTED_FILES + 1)}
    assert json.loads(get(gateway, API).body)["sha"] == COMMIT
    get(gateway, f"{API}/tree/{COMMIT}?cursor=")  # This waits for the attempt, however long it is.
    hub.log.clear()
    entries, link = read_page(gateway, f"{API}/tree/{COMMIT}?recursive=true")
    assert (len(entries), len(hub.log)) == (HUB_PAGE_SIZE, 1)
    assert get(gateway, f"/me/model/resolve/{COMMIT}/config.json").body == b"{}"
    hub.is_down = True
    assert read_page(gateway, f"{API}/tree/{COMMIT}?recursive=true") == (entries, link)


def test_client_can_download_file_that_is_too_large_for_http(
    hub: FakeHub, gateway: GatewayClient
) -> None:
    size = hub.reported_sizes["model.bin"] = MAX_HTTP_DOWNLOAD_BYTES + 1
    path = "/me/model/resolve/main/model.bin"
    headers = gateway("HEAD", path, headers=HUB_CLIENT).headers
    assert (headers["x-xet-hash"], headers["x-linked-size"]) == (XET_HASH, str(size))
    link = headers["link"].partition(">")[0].removeprefix(f"<http://{gateway.address}")
    assert get(gateway, link).headers["x-xet-access-token"] == "xet-for-anyone"
    hub.has_xet = False
    headers = gateway("HEAD", path, headers=HUB_CLIENT).headers
    assert headers.keys().isdisjoint(("x-xet-hash", "x-linked-size", "content-length"))
    assert gateway("HEAD", path).headers["content-length"] == str(size)
