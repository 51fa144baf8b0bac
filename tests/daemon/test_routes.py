"""Tests for the roles and parameter parsers declared in the route table."""

from __future__ import annotations

import pytest

from gossipcache.client.api import ControlClient
from gossipcache.daemon import api, handlers
from gossipcache.daemon.api import ROUTES, ApiRoute
from gossipcache.daemon.params import MembersParams, parse_seconds
from gossipcache.errors import NotPermitted
from tests.embedded import EmbeddedDaemon

USER_ROUTES = {
    "GET /health",
    "GET /metrics",
    "GET /v1/changes",
    "GET /v1/clocks",
    "GET /v1/cluster",
    "GET /v1/followed",
    "GET /v1/limits",
    "GET /v1/members",
    "GET /v1/overview",
    "GET /v1/reach",
    "GET /v1/paths",
    "GET /v1/ring",
    "GET /v1/status",
    "GET /v1/tasks",
    "GET /v1/tasks/{cid}",
    "GET /v1/tasks/{cid}/content",
    "GET /v1/tasks/{cid}/diagnosis",
    "GET /v1/tasks/{cid}/files",
    "GET /v1/tasks/{cid}/history",
    "GET /v1/tasks/{cid}/next",
    "GET /v1/tasks/{cid}/resolve",
    "GET /v1/transfers",
    "HEAD /v1/tasks/{cid}/content",
    "POST /v1/contents",
    "POST /v1/imports",
    "POST /v1/lookup",
    "POST /v1/tasks",
    "POST /v1/tasks/{cid}/claim",
    "POST /v1/tasks/{cid}/copy",
    "POST /v1/tasks/{cid}/fetch",
    "POST /v1/tasks/{cid}/push",
    "POST /v1/tasks/{cid}/rollback",
    "PUT /v1/tasks/{cid}/pin",
    "DELETE /v1/tasks/{cid}",
    "DELETE /v1/tasks/{cid}/pin",
}


def test_user_routes_match_allowlist() -> None:
    routes = {f"{route.method} {route.path}" for route in ROUTES if route.role == "user"}
    assert routes == USER_ROUTES


def test_routes_are_unique() -> None:
    assert len({(route.method, route.path) for route in ROUTES}) == len(ROUTES)


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_new_route_requires_admin_by_default(
    daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    monkeypatch.setattr(api, "ROUTES", (ApiRoute(method, "/v1/new", handlers.get_health),))
    assert ControlClient(daemon.home).call(method, "/v1/new") == {"status": "ok"}
    with pytest.raises(NotPermitted):
        ControlClient(daemon.shared_home).call(method, "/v1/new")


def test_shared_socket_refuses_admin_routes_even_to_user_of_node(daemon: EmbeddedDaemon) -> None:
    client = ControlClient(daemon.shared_home)
    client.call("GET", "/v1/status")
    for route in ROUTES:
        if route.role == "admin":
            with pytest.raises(NotPermitted) as caught:
                client.call(route.method, route.path.format(cid="x"))
            assert f"--home {daemon.home.path}" in caught.value.hint


def test_route_requires_parser_for_numeric_field() -> None:
    with pytest.raises(TypeError, match=r"MembersParams\.expect"):
        ApiRoute("GET", "/x", handlers.list_members, MembersParams, {"timeout_s": parse_seconds})


def test_route_rejects_parser_for_unknown_field() -> None:
    with pytest.raises(TypeError, match="'timeout_s'"):
        ApiRoute("GET", "/x", handlers.get_health, parsers={"timeout_s": parse_seconds})
