"""Tests that the mirror pulls from registries with other habits, and outlives its logins."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from gossipcache.testing import cluster
from tests.fakes.origin import OriginRequest, OriginResponse
from tests.gateway.conftest import GatewayClient, GatewayResponse
from tests.gateway.oci.test_api import digest_of, error_code
from tests.gateway.oci.test_mirror import (
    IDENTITY_TOKEN,
    LOGIN,
    FakeRegistry,
    build_path,
    make_denial,
)

pytestmark = pytest.mark.slow


@dataclass
class Mirror:
    registry: FakeRegistry
    gateway: GatewayClient
    auth_file: Path

    def log_in(self, **login: str) -> None:
        """Write the login file as an editor on Windows would."""
        text = json.dumps({"auths": {self.registry.host: login}}, indent=1)
        self.auth_file.write_text(text, encoding="utf-8-sig", newline="\r\n")

    def get(self, endpoint: str = "manifests/v1") -> GatewayResponse:
        return self.gateway("GET", build_path(self.registry, endpoint))


@pytest.fixture
def mirror(tmp_path: Path) -> Iterator[Mirror]:
    auth_file = tmp_path / "auth.json"
    auth_file.write_text("{}")
    with FakeRegistry() as registry:
        registry.push("v1")
        settings = {
            "gateway.listen": "127.0.0.1:0",
            "gateway.oci_origins": [registry.address],
            "gateway.oci_auth_file": str(auth_file),
        }
        with cluster(1, settings) as (node,):
            mirror = Mirror(registry, GatewayClient(node), auth_file)
            mirror.log_in(auth=LOGIN)
            yield mirror


def test_mirror_renews_token_when_registry_refuses_it(mirror: Mirror) -> None:
    assert mirror.get().status == 200
    for status in (400, 401, 403):
        mirror.registry.token, mirror.registry.expired_status = f"after-{status}", status
        assert mirror.get().status == 200


def test_mirror_sends_no_token_that_has_expired(mirror: Mirror) -> None:
    mirror.registry.token_lifetime_s = 1e-6
    assert mirror.get().status == 200
    mirror.registry.token = "second"
    mirror.registry.log.clear()
    assert mirror.get().status == 200
    sent = [request.headers["authorization"] for request in mirror.registry.log]
    assert sent == [f"Basic {LOGIN}", "Bearer second"]


def test_mirror_uses_password_when_it_is_added_or_replaced(
    mirror: Mirror, monkeypatch: pytest.MonkeyPatch
) -> None:
    route, password = mirror.registry.route, "first"
    mirror.registry.token = ""

    def route_like_ecr(request: OriginRequest) -> OriginResponse:
        sent = request.headers.get("authorization")
        if sent is None:
            return OriginResponse(401, headers={"www-authenticate": 'Basic realm="ecr"'})
        return route(request) if sent == f"Basic {password}" else make_denial(403)

    monkeypatch.setattr(mirror.registry, "route", route_like_ecr)
    mirror.log_in()
    for password in ("first", "second"):
        assert mirror.get().status == 404
        mirror.log_in(auth=password)
        assert mirror.get().status == 200


def test_mirror_passes_on_code_and_keeps_tag_when_registry_refuses(mirror: Mirror) -> None:
    assert mirror.get().status == 200
    mirror.registry.rejection = make_denial(400)
    response = mirror.get()
    assert (response.status, error_code(response)) == (404, "DENIED")
    mirror.registry.is_down = True
    assert mirror.get().status == 200


@pytest.mark.parametrize("login", [{"identitytoken": IDENTITY_TOKEN}, {"registrytoken": "first"}])
def test_mirror_logs_in_with_token(mirror: Mirror, login: dict[str, str]) -> None:
    mirror.log_in(**login)
    assert mirror.get().status == 200


def test_mirror_sends_identity_token_to_no_other_server_when_redirected(mirror: Mirror) -> None:
    mirror.log_in(identitytoken=IDENTITY_TOKEN)
    with FakeRegistry() as service, FakeRegistry() as other:
        service.rejection = OriginResponse(307, headers={"location": other.realm})
        mirror.registry.realm = service.realm
        assert mirror.get().status == 404
    assert {request.body for request in other.log} == {b""}


def test_mirror_fetches_blob_when_head_does_not_describe_it(
    mirror: Mirror, monkeypatch: pytest.MonkeyPatch
) -> None:
    route, status = mirror.registry.route, 0

    def route_without_head(request: OriginRequest) -> OriginResponse:
        if request.method == "HEAD":
            return OriginResponse(status)
        response = route(request)
        response.headers["content-length"] = ""
        return response

    monkeypatch.setattr(mirror.registry, "route", route_without_head)
    for status in (200, 401, 403, 405, 501):
        _, layer = mirror.registry.push(f"v{status}")
        assert mirror.get(f"blobs/{digest_of(layer)}").body == layer
