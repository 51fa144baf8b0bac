"""Tests for the roles and bounds that the request types declare."""

from typing import Any

import pytest
from msgspec import inspect

from gossipcache.client.transport.api import ControlClient
from gossipcache.daemon.handlers.routes import HANDLERS
from gossipcache.errors import NotPermitted
from gossipcache.requests import Request
from tests.control import call_api
from tests.embedded import EmbeddedDaemon

USER_ROUTES = {
    "GET /health",
    "GET /metrics",
    "GET /v1/changes",
    "GET /v1/clocks",
    "GET /v1/cluster",
    "GET /v1/pins",
    "GET /v1/limits",
    "GET /v1/machines",
    "GET /v1/members",
    "GET /v1/listing",
    "GET /v1/mirrored",
    "GET /v1/overview",
    "GET /v1/reach",
    "GET /v1/paths",
    "GET /v1/ring",
    "GET /v1/status",
    "GET /v1/entries",
    "GET /v1/entries/{name}",
    "GET /v1/entries/{name}/content",
    "GET /v1/entries/{name}/diagnosis",
    "GET /v1/entries/{name}/files",
    "GET /v1/entries/{name}/history",
    "GET /v1/entries/{name}/next",
    "GET /v1/entries/{name}/resolve",
    "GET /v1/transfers",
    "GET /v1/usage",
    "HEAD /v1/entries/{name}/content",
    "POST /v1/copies",
    "POST /v1/probes",
    "POST /v1/pushes",
    "POST /v1/reads",
    "POST /v1/snapshot-reads",
    "POST /v1/entries/{name}/snapshot",
    "POST /v1/deletions",
    "POST /v1/tombstones",
    "POST /v1/imports",
    "POST /v1/wanted-files",
    "POST /v1/lookup",
    "POST /v1/entries",
    "POST /v1/entries/{name}/claim",
    "POST /v1/entries/{name}/copy",
    "POST /v1/entries/{name}/fetch",
    "POST /v1/entries/{name}/outline",
    "POST /v1/entries/{name}/push",
    "POST /v1/entries/{name}/ranges",
    "POST /v1/entries/{name}/reclaim",
    "POST /v1/entries/{name}/supply",
    "POST /v1/entries/{name}/rollback",
    "PUT /v1/entries/{name}/pin",
    "DELETE /v1/entries/{name}",
    "DELETE /v1/entries/{name}/pin",
}


def test_user_routes_match_allowlist() -> None:
    assert {kind.route for kind in HANDLERS if kind.required_role == "user"} == USER_ROUTES


def test_routes_are_unique() -> None:
    assert len({kind.route for kind in HANDLERS}) == len(HANDLERS)


def test_new_request_requires_admin_by_default() -> None:
    assert Request.required_role == "admin"


def test_shared_socket_refuses_admin_routes_even_to_user_of_node(daemon: EmbeddedDaemon) -> None:
    client = ControlClient(daemon.shared_home)
    call_api(client, "GET", "/v1/status")
    for kind in HANDLERS:
        if kind.required_role == "admin":
            with pytest.raises(NotPermitted) as caught:
                call_api(client, *kind.route.format(name="x").split())
            assert f"`home='{daemon.home.path}'`" in caught.value.hint


@pytest.mark.parametrize("kind", HANDLERS)
def test_numeric_and_binary_parameters_are_bounded(kind: type[Request[Any]]) -> None:
    pending = [(kind.__name__, inspect.type_info(kind))]
    while pending:
        name, info = pending.pop()
        if name in kind.reserved:
            continue
        if isinstance(info, inspect.StructType):
            pending += [(field.name, field.type) for field in info.fields]
        elif isinstance(info, inspect.UnionType):
            pending += [(name, member) for member in info.types]
        elif isinstance(info, inspect.IntType | inspect.FloatType):
            assert None not in (info.ge, info.le), name
        elif isinstance(info, inspect.BytesType):
            assert info.max_length is not None, name
