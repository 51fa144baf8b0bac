"""Tests for the web console's HTTP routes. For its page, see `test_console_*.py`."""

import json
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode

import pytest

from gossipcache.model.ids import INTERNAL_PREFIX
from gossipcache.testing import cluster
from tests.gateway.conftest import (
    READ_TOKEN,
    WRITE_TOKEN,
    GatewayClient,
    GatewayResponse,
    write_token_file,
)

OCTETS = {"Content-Type": "application/octet-stream"}
FORM = {"Content-Type": "application/x-www-form-urlencoded"}


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayClient]:
    """Start a gateway that requires a read or write token."""
    tokens = tmp_path_factory.mktemp("console") / "tokens"
    write_token_file(tokens)
    settings = {"gateway.listen": "127.0.0.1:0", "gateway.tokens": str(tokens)}
    with cluster(nodes=1, settings=settings) as (node,):
        yield GatewayClient(node)


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def parse_last_line(response: GatewayResponse) -> dict[str, Any]:
    """Parse the last line of a response as JSON."""
    found: dict[str, Any] = json.loads(response.body.splitlines()[-1])
    return found


def test_static_files_are_public_with_strict_csp(gateway: GatewayClient) -> None:
    for path in ("/", "/ui"):
        redirect = gateway("GET", path)
        assert (redirect.status, redirect.headers["location"]) == (302, "ui/")
    page = gateway("GET", "/ui/")
    assert (page.status, page.headers["content-type"]) == (200, "text/html; charset=utf-8")
    policy = page.headers["content-security-policy"]
    assert "default-src 'none'" in policy
    assert "script-src 'self';" in policy
    assert gateway("GET", "/ui/main.js").headers["content-type"] == "text/javascript; charset=utf-8"
    assert gateway("GET", "/ui/other.js").status == 404
    assert gateway("GET", "/ui/..%2Fapi.py").status == 404


def test_api_requires_token_without_triggering_browser_prompt(gateway: GatewayClient) -> None:
    refused = gateway("GET", "/ui/api/members")
    assert (refused.status, parse_last_line(refused)["error"]["code"]) == (401, "token")
    assert "www-authenticate" not in refused.headers
    assert parse_last_line(gateway("GET", "/ui/api/permission", headers=bearer(READ_TOKEN))) == {
        "permission": "read"
    }
    members = parse_last_line(gateway("GET", "/ui/api/members", headers=bearer(READ_TOKEN)))[
        "members"
    ]
    assert [member["name"] for member in members] == ["node-1"]


def test_read_token_cannot_write(gateway: GatewayClient) -> None:
    path = "/ui/api/entries?name=mine"
    refused = gateway("POST", path, b"data", OCTETS | bearer(READ_TOKEN))
    assert refused.status == 403
    stored = gateway("POST", path, b"data", OCTETS | bearer(WRITE_TOKEN))
    assert parse_last_line(stored)["result"]["name"] == "mine"
    assert gateway("DELETE", "/ui/api/entries/mine", headers=bearer(READ_TOKEN)).status == 403
    assert gateway("DELETE", "/ui/api/entries/mine", headers=bearer(WRITE_TOKEN)).status == 200


def test_error_in_streamed_response_is_sent_as_last_line(gateway: GatewayClient) -> None:
    headers = OCTETS | bearer(WRITE_TOKEN)
    gateway("POST", "/ui/api/entries?name=taken", b"first", headers)
    again = gateway("POST", "/ui/api/entries?name=taken", b"other", headers)
    assert parse_last_line(again)["error"]["code"] == "conflict"


def test_download_accepts_token_in_form_body(gateway: GatewayClient) -> None:
    path = "/ui/api/entries?" + urlencode({"name": "dir/ä.bin", "tag": "v1"})
    gateway("POST", path, b"data", OCTETS | bearer(WRITE_TOKEN))
    fields = {"name": "dir/ä.bin", "tag": "v1"}
    refused = gateway("POST", "/ui/save", urlencode(fields).encode(), FORM)
    assert refused.status == 401
    form = urlencode(fields | {"token": READ_TOKEN}).encode()
    saved = gateway("POST", "/ui/save", form, FORM)
    assert (saved.status, saved.body) == (200, b"data")
    assert saved.headers["content-disposition"] == "attachment; filename*=UTF-8''%C3%A4.bin"


def test_entry_can_be_named_in_query(gateway: GatewayClient) -> None:
    gateway("POST", "/ui/api/entries?name=..", b"data", OCTETS | bearer(WRITE_TOKEN))
    for path in ("entry", "entry/history"):
        found = gateway("GET", f"/ui/api/{path}?name=..", headers=bearer(READ_TOKEN))
        assert parse_last_line(found)["name"] == ".."
    assert gateway("GET", "/ui/api/entry", headers=bearer(READ_TOKEN)).status == 400
    assert gateway("GET", "/ui/api/entry/content?name=..", headers=bearer(READ_TOKEN)).status == 404
    assert gateway("DELETE", "/ui/api/entry?name=..", headers=bearer(READ_TOKEN)).status == 403


@pytest.mark.parametrize("path", ["stop", "drain", "gc", "invites", "entries/x/content"])
def test_other_control_routes_are_not_exposed(gateway: GatewayClient, path: str) -> None:
    assert gateway("POST", f"/ui/api/{path}", b"{}", bearer(WRITE_TOKEN)).status == 404


def test_cross_origin_requests_are_rejected(gateway: GatewayClient) -> None:
    headers = bearer(WRITE_TOKEN) | {"Origin": "https://elsewhere.example"}
    assert gateway("POST", "/ui/save", b"name=x&token=reading", headers).status == 403
    assert gateway("GET", "/ui/api/members", headers=headers).status == 403


def test_folder_is_deleted_only_as_it_was_described(gateway: GatewayClient) -> None:
    writer = bearer(WRITE_TOKEN)
    for name in ("run/a", "run/b", "run-2/a"):
        gateway("POST", f"/ui/api/entries?name={name}", b"data", OCTETS | writer)
    view = parse_last_line(gateway("GET", "/ui/api/folder?name=run/", headers=bearer(READ_TOKEN)))
    assert (view["stat"]["files"], view["stat"]["size"]) == (2, 8)

    path = f"/ui/api/folder?name=run/&digest={view['digest']}"
    assert gateway("DELETE", path, headers=bearer(READ_TOKEN)).status == 403
    assert gateway("DELETE", "/ui/api/folder?name=run/", headers=writer).status == 409
    assert parse_last_line(gateway("DELETE", path, headers=writer))["deleted"] == 2
    assert gateway("DELETE", path, headers=writer).status == 404
    assert gateway("GET", "/ui/api/entry?name=run-2/a", headers=writer).status == 200


@pytest.mark.parametrize(("name", "status"), [("", 400), ("run", 400), (INTERNAL_PREFIX, 403)])
def test_folder_is_refused_when_name_is_no_public_folder(
    gateway: GatewayClient, name: str, status: int
) -> None:
    path = "/ui/api/folder?" + urlencode({"name": name})
    for method in ("GET", "DELETE"):
        assert gateway(method, path, headers=bearer(WRITE_TOKEN)).status == status


def test_folder_push_needs_write_token_and_targets(gateway: GatewayClient) -> None:
    path = "/ui/api/folder/push?name=run/"
    assert gateway("POST", path, b'{"to": ["all"]}', bearer(READ_TOKEN)).status == 403
    assert gateway("POST", path, b'{"to": []}', bearer(WRITE_TOKEN)).status == 400
