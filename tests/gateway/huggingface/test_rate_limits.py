"""Tests that the mirror spends few requests, and that its tokens give nobody more access."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossipcache.gateway.huggingface.upstream import UPSTREAM_PAGE_SIZE
from gossipcache.testing import cluster
from tests.e2e.cluster import wait_until
from tests.fakes.origin import (
    COMMIT,
    EXPIRED_HUB_TOKEN,
    HUB_TOKEN,
    REVOKED_HUB_TOKEN,
    FakeHub,
    OriginResponse,
)
from tests.gateway.conftest import GatewayClient, GatewayResponse

pytestmark = pytest.mark.slow

FILES = {"config.json": b"{}", "model.bin": os.urandom(2**20 + 1)}
MANY_FILES = {f"data/{number}": b"%d" % number for number in range(UPSTREAM_PAGE_SIZE)}


@pytest.fixture
def hub() -> Iterator[FakeHub]:
    with FakeHub(FILES) as hub:
        yield hub


@pytest.fixture
def token_file(tmp_path: Path) -> Path:
    path = tmp_path / "token"
    path.write_text(f"{HUB_TOKEN}\n")
    return path


@pytest.fixture
def gateway(hub: FakeHub, token_file: Path) -> Iterator[GatewayClient]:
    settings = {
        "listen": "127.0.0.1:0",
        "hub_origin": hub.address,
        "hub_token_file": str(token_file),
    }
    with cluster(1, {f"gateway.{key}": value for key, value in settings.items()}) as (node,):
        yield GatewayClient(node)


def get(gateway: GatewayClient, path: str, token: str = "") -> GatewayResponse:
    return gateway("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})


@pytest.mark.parametrize("token", ["", "hf_caller"])
def test_public_model_is_fetched_with_token_of_caller_or_else_node(
    hub: FakeHub, gateway: GatewayClient, token: str
) -> None:
    hub.limits_anonymous = True
    assert get(gateway, "/me/model/resolve/main/config.json", token).body == b"{}"
    sent = [request.headers.get("authorization") for request in hub.log]
    # The revision, the listing, the refused download, the check that it is public, and the file.
    bearer = f"Bearer {token or HUB_TOKEN}"
    assert sent == [bearer, bearer, None, bearer, bearer]
    hub.log.clear()
    assert get(gateway, "/me/model/resolve/main/model.bin", token).body == FILES["model.bin"]
    assert [request.headers.get("authorization") for request in hub.log] == [bearer, bearer]
    hub.is_down = True
    assert get(gateway, "/me/model/resolve/main/config.json").body == b"{}"


@pytest.mark.parametrize("is_limited", [False, True])
def test_token_fetches_nothing_for_others_when_model_has_become_gated(
    hub: FakeHub, gateway: GatewayClient, is_limited: bool
) -> None:
    hub.limits_anonymous = is_limited
    assert get(gateway, f"/me/model/resolve/{COMMIT}/config.json").status == 200
    hub.gated.add("model")
    path = f"/me/model/resolve/{COMMIT}/model.bin"
    assert get(gateway, path).status == (429 if is_limited else 403)
    assert get(gateway, path, HUB_TOKEN).status == 200
    assert get(gateway, path).status == (429 if is_limited else 403)


@pytest.mark.parametrize("form", ["\ufeff{}\r\n", '# The lab\'s.\n"{}"  # until May\n'])
def test_token_file_may_have_byte_order_mark_quotes_and_comments(
    hub: FakeHub, gateway: GatewayClient, token_file: Path, form: str
) -> None:
    token_file.write_text(form.format(HUB_TOKEN), encoding="utf-8")
    assert get(gateway, "/api/models/me/model").status == 200
    assert {request.headers["authorization"] for request in hub.log} == {f"Bearer {HUB_TOKEN}"}


@pytest.mark.parametrize("token", [EXPIRED_HUB_TOKEN, REVOKED_HUB_TOKEN])
def test_public_model_is_fetched_with_one_warning_when_token_of_node_is_refused(
    hub: FakeHub, gateway: GatewayClient, token_file: Path, token: str
) -> None:
    log = gateway.node.home / "node.log"
    token_file.write_text(token)
    for name in ("config.json", "model.bin"):
        assert get(gateway, f"/me/model/resolve/main/{name}").body == FILES[name]
    wait_until(lambda: "hub_token_file" in log.read_text(), "the refusal is logged")
    assert log.read_text().count("the Hub refuses the token") == 1
    assert token not in log.read_text()
    hub.limits_anonymous = True
    limited = get(gateway, "/api/models/me/gated")
    assert (limited.status, b"hub_token_file" in limited.body) == (429, True)


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("reports_visibility", [True, False])
def test_token_of_node_authorizes_no_caller(
    hub: FakeHub, gateway: GatewayClient, reports_visibility: bool, is_large: bool
) -> None:
    hub.reports_visibility = reports_visibility
    if is_large:
        hub.files |= MANY_FILES
    for _ in range(2):  # The second time, the content is cached.
        for endpoint in ("", "?expand=sha", "/refs", "/commits/main", "/tree/main?expand=1"):
            assert get(gateway, f"/api/models/me/private{endpoint}").status == 404
        for name, status in (("private", 404), ("gated", 403)):
            path = f"/me/{name}/resolve/main/config.json"
            if reports_visibility or name == "private":
                assert get(gateway, path).status == status
                assert get(gateway, path, HUB_TOKEN).status == 200
    escape = "/me/model/resolve/main/..%2F..%2F..%2Fprivate/resolve/main/config.json"
    assert get(gateway, escape).status in (400, 404)


def test_file_of_large_repository_is_fetched_without_listing(
    hub: FakeHub, gateway: GatewayClient
) -> None:
    hub.files |= MANY_FILES
    for path in ("data/7", "model.bin"):
        assert get(gateway, f"/me/model/resolve/main/{path}").body == hub.files[path]
    assert [request.method for request in hub.log] == ["GET", "HEAD", "GET", "HEAD", "GET"]
    assert get(gateway, "/me/model/resolve/main/x").headers["x-error-code"] == "EntryNotFound"
    assert b"data/999" in get(gateway, "/api/models/me/model").body
    assert not any("/tree/" in request.path for request in hub.log)
    assert b"data/999" in get(gateway, "/api/models/me/model/tree/main?recursive=true").body
    hub.log.clear()
    assert get(gateway, "/me/model/resolve/main/data/8").body == b"8"
    assert len(hub.log) == 1


@pytest.mark.parametrize(
    ("rejection", "status", "retry_after"),
    [
        (OriginResponse(429, headers={"retry-after": "300"}), 429, "300"),
        (OriginResponse(429, headers={"ratelimit": '"api";r=0;t=55'}), 429, "55"),
        (OriginResponse(429, headers={"retry-after": "999999"}), 429, "3600"),
        (OriginResponse(403), 503, None),
    ],
)
def test_rejection_is_passed_on_without_retries(
    hub: FakeHub,
    gateway: GatewayClient,
    token_file: Path,
    rejection: OriginResponse,
    status: int,
    retry_after: str | None,
) -> None:
    assert get(gateway, "/api/models/me/model").status == 200
    token_file.write_text("")
    hub.rejection = rejection
    for path in ("/me/model/resolve/main/model.bin", "/api/models/me/other"):
        hub.log.clear()
        response = get(gateway, path)
        assert (response.status, response.headers.get("retry-after")) == (status, retry_after)
        assert len(hub.log) == 1
