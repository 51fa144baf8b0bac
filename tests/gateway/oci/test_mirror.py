"""Tests for the pull-through cache. `make clients` repeats the main ones with a real registry."""

import json
import os
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import IncompleteRead
from urllib.parse import parse_qsl

import pytest

from gossipcache.model.warnings import WARNING_HEADER
from gossipcache.testing import cluster
from tests.fakes.origin import FakeOrigin, OriginRequest, OriginResponse
from tests.gateway.conftest import GatewayClient, check_mirrored_row
from tests.gateway.oci.test_api import IMAGE, digest_of, error_code, make_manifest

LOGIN = b64encode(b"user:password").decode()
IDENTITY_TOKEN = "identity"


class FakeRegistry(FakeOrigin):
    """A registry with one repository, `team/app`, that requires a bearer token if it has one."""

    def __init__(self) -> None:
        super().__init__()
        self.content: dict[str, bytes] = {}
        """The blobs and manifests, by digest or tag."""
        self.token = "first"
        self.realm = f"{self.address}/token"
        self.token_lifetime_s: float | None = None
        self.expired_status = 401
        """For a token other than `token`. ECR Public sends 400."""
        self.sends_digest = True
        self.rejection: OriginResponse | None = None

    @property
    def host(self) -> str:
        return self.address.removeprefix("http://")

    def push(self, tag: str) -> tuple[bytes, bytes]:
        """Add an image, and return its manifest and its layer."""
        layer = os.urandom(2**20 + 1)
        manifest = make_manifest(digest_of(layer))
        self.content |= {tag: manifest, digest_of(manifest): manifest, digest_of(layer): layer}
        return manifest, layer

    def route(self, request: OriginRequest) -> OriginResponse:
        if self.rejection is not None:
            return self.rejection
        authorization = request.headers.get("authorization")
        if request.path == "/token":
            return self._grant_token(request)
        if authorization and authorization != f"Bearer {self.token}" and self.expired_status != 401:
            return make_denial(self.expired_status)
        if self.token and authorization != f"Bearer {self.token}":
            challenge = f'Bearer realm="{self.realm}",service="fake",scope="everything"'
            return OriginResponse(401, headers={"www-authenticate": challenge})
        if request.path == "/v2/team/app/tags/list":
            more = {} if request.query else {"link": f'<{request.path}?last=a>; rel="next"'}
            return OriginResponse(200, json.dumps({"tags": ["a" if more else "b"]}).encode(), more)
        if (data := self.content.get(request.path.rpartition("/")[2])) is None:
            return OriginResponse(404)
        digest = {"docker-content-digest": digest_of(data)} if self.sends_digest else {}
        return OriginResponse(200, data, {"content-type": IMAGE, **digest}, is_file=True)

    def _grant_token(self, request: OriginRequest) -> OriginResponse:
        expected = {"service": "fake", "scope": "repository:team/app:pull"}
        if request.method == "POST":
            expected |= {"grant_type": "refresh_token", "refresh_token": IDENTITY_TOKEN}
            form = dict(parse_qsl(request.body.decode()))
            is_valid = bool(form.pop("client_id", "")) and form == expected
        else:
            has_login = request.headers.get("authorization") == f"Basic {LOGIN}"
            is_valid = has_login and dict(parse_qsl(request.query)) == expected
        if not is_valid:
            return OriginResponse(401)
        name = "access_token" if request.method == "POST" else "token"
        granted = {name: self.token, "expires_in": self.token_lifetime_s}
        return OriginResponse(body=json.dumps(granted).encode())


def make_denial(status: int) -> OriginResponse:
    errors = [{"code": "DENIED", "message": "the token has expired"}]
    body = json.dumps({"errors": errors}).encode()
    return OriginResponse(status, body, {"content-type": "application/json"})


@pytest.fixture(scope="module")
def registry() -> Iterator[FakeRegistry]:
    with FakeRegistry() as registry:
        yield registry


@pytest.fixture(scope="module")
def gateways(
    registry: FakeRegistry, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[GatewayClient]]:
    logins = tmp_path_factory.mktemp("registry") / "config.json"
    logins.write_text(json.dumps({"auths": {registry.host: {"auth": LOGIN}}}))
    settings = {
        "gateway.listen": "127.0.0.1:0",
        "gateway.oci_origins": [registry.address],
        "gateway.oci_auth_file": str(logins),
    }
    with cluster(nodes=3, settings=settings) as nodes:
        yield [GatewayClient(node) for node in nodes]


def build_path(registry: FakeRegistry, endpoint: str) -> str:
    """Return the path that containerd would request."""
    return f"/v2/team/app/{endpoint}?ns={registry.host}"


@pytest.mark.slow
def test_mirror_fetches_image_once_and_serves_it_when_registry_is_down(
    registry: FakeRegistry, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    (manifest, layer), before = registry.push("v1"), registry.file_bytes

    def pull(gateway: GatewayClient) -> None:
        head = gateway("HEAD", build_path(registry, "manifests/v1"))
        assert head.headers["content-type"] == IMAGE
        digest = head.headers["docker-content-digest"]
        assert gateway("GET", build_path(registry, f"manifests/{digest}")).body == manifest
        blob = gateway("GET", build_path(registry, f"blobs/{digest_of(layer)}"))
        assert blob.body == layer
        assert gateway("GET", blob.headers["location"]).body == layer

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(pull, gateways))
    assert registry.file_bytes - before == len(manifest) + len(layer)
    monkeypatch.setattr(registry, "is_down", True)
    pull(gateways[0])
    assert WARNING_HEADER in gateways[0]("HEAD", build_path(registry, "manifests/v1")).headers
    assert gateways[0]("HEAD", build_path(registry, "manifests/unknown")).status == 503


@pytest.mark.slow
@pytest.mark.parametrize("sends_digest", [True, False])
def test_mirror_follows_tag_when_it_moves_or_is_deleted(
    registry: FakeRegistry,
    gateways: list[GatewayClient],
    monkeypatch: pytest.MonkeyPatch,
    sends_digest: bool,
) -> None:
    monkeypatch.setattr(registry, "sends_digest", sends_digest)
    path = f"/v2/{registry.host.replace(':', '_')}/team/app/manifests/latest"
    for registry.token in ("second", "third"):
        manifest, _ = registry.push("latest")
        assert gateways[0]("GET", path).body == manifest
    del registry.content["latest"]
    assert error_code(gateways[0]("GET", path)) == "MANIFEST_UNKNOWN"
    monkeypatch.setattr(registry, "is_down", True)
    assert gateways[1]("GET", path).status == 503
    assert gateways[1]("GET", path.replace("latest", digest_of(manifest))).body == manifest


@pytest.mark.slow
def test_mirror_rejects_manifest_when_digest_does_not_match(
    registry: FakeRegistry, gateways: list[GatewayClient]
) -> None:
    registry.content[digest_of(b"genuine")] = b"tampered"
    assert (
        gateways[0]("GET", build_path(registry, f"manifests/{digest_of(b'genuine')}")).status == 502
    )


@pytest.mark.slow
@pytest.mark.parametrize(("status", "uncached_status"), [(403, 503), (429, 429)])
def test_mirror_serves_cached_image_when_registry_is_blocked_or_rate_limited(
    registry: FakeRegistry,
    gateways: list[GatewayClient],
    monkeypatch: pytest.MonkeyPatch,
    status: int,
    uncached_status: int,
) -> None:
    manifest, _ = registry.push("kept")
    assert gateways[0]("GET", build_path(registry, "manifests/kept")).body == manifest
    monkeypatch.setattr(registry, "rejection", OriginResponse(status, b"", {"retry-after": "77"}))
    registry.log.clear()
    by_digest = build_path(registry, f"manifests/{digest_of(manifest)}")
    assert gateways[1]("GET", by_digest).body == manifest
    assert not registry.log
    assert gateways[1]("GET", build_path(registry, "manifests/kept")).body == manifest
    response = gateways[1]("GET", build_path(registry, "manifests/uncached"))
    assert response.status == uncached_status
    assert response.headers.get("retry-after") == ("77" if status == 429 else None)


@pytest.mark.slow
def test_mirror_recovers_when_registry_has_misreported_size(
    registry: FakeRegistry, gateways: list[GatewayClient]
) -> None:
    digest = digest_of(b"the real content")
    path = build_path(registry, f"blobs/{digest}")
    registry.content[digest] = b"<html>Log in to the network</html>"
    assert gateways[0]("HEAD", path).status == 200
    registry.content[digest] = b"the real content"
    with suppress(IncompleteRead):
        gateways[0]("GET", path)
    assert gateways[0]("GET", path).body == b"the real content"


@pytest.mark.slow
def test_mirror_lists_all_pages_of_tags(
    registry: FakeRegistry, gateways: list[GatewayClient]
) -> None:
    listing = json.loads(gateways[0]("GET", build_path(registry, "tags/list")).body)
    assert listing["tags"] == ["a", "b"]


@pytest.mark.slow
def test_mirror_reports_unsupported_when_registry_has_no_referrers_api(
    registry: FakeRegistry, gateways: list[GatewayClient]
) -> None:
    response = gateways[0]("GET", build_path(registry, f"referrers/{digest_of(b'image')}"))
    assert (response.status, error_code(response)) == (404, "UNSUPPORTED")


@pytest.mark.slow
def test_mirror_refuses_push(registry: FakeRegistry, gateways: list[GatewayClient]) -> None:
    assert gateways[0]("PUT", build_path(registry, "manifests/v1"), b"{}").status == 405


@pytest.mark.slow
def test_mirror_contacts_no_other_server_when_client_names_one(
    gateways: list[GatewayClient],
) -> None:
    with FakeRegistry() as other:
        assert gateways[0]("GET", build_path(other, "manifests/v1")).status == 404
        assert not other.log


@pytest.mark.slow
def test_mirror_checks_token_service_like_redirect(
    registry: FakeRegistry, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "realm", "ftp://localhost/token")
    monkeypatch.setattr(registry, "token", "fourth")
    assert gateways[0]("GET", build_path(registry, "manifests/other")).status == 403


@pytest.mark.slow
def test_mirror_does_not_stream_blob_of_other_registry_when_digests_are_equal() -> None:
    with FakeRegistry() as honest, FakeRegistry() as malicious:
        _, layer = honest.push("v1")
        malicious.content[digest_of(layer)] = bytes(len(layer))
        honest.token = malicious.token = ""
        origins = [honest.address, malicious.address]
        with cluster(1, {"gateway.listen": "127.0.0.1:0", "gateway.oci_origins": origins}) as (
            node,
        ):
            gateway, endpoint = GatewayClient(node), f"blobs/{digest_of(layer)}"
            with malicious.stall_next_download():
                for registry in (malicious, honest):
                    part = gateway(
                        "GET", build_path(registry, endpoint), None, {"Range": "bytes=0-9"}
                    )
    assert part.body == layer[:10]


@pytest.mark.slow
def test_mirrored_image_is_one_row_that_can_be_pinned_and_deleted(
    registry: FakeRegistry, gateways: list[GatewayClient]
) -> None:
    manifest, layer = registry.push("listed")
    assert gateways[0]("GET", build_path(registry, "manifests/listed")).body == manifest
    assert gateways[0]("GET", build_path(registry, f"blobs/{digest_of(layer)}")).body == layer
    check_mirrored_row(gateways[1].node, f"{registry.host}/team/app", len(layer))
