"""Tests that only the callers whom the origin authorizes can read gated and private models."""

import hashlib
import json
import os
from collections.abc import Iterator
from itertools import product
from urllib.parse import quote, urlencode

import pytest

from gossipcache.gateway.huggingface.commits import RepoFile, Repository
from gossipcache.gateway.huggingface.mirror import build_file_key
from gossipcache.gateway.mirror.names import build_mirror_name
from gossipcache.testing import cluster
from tests.fakes.origin import COMMIT, HUB_TOKEN, FakeHub, OriginResponse
from tests.gateway.conftest import (
    READ_TOKEN,
    GatewayClient,
    GatewayResponse,
    write_token_file,
)

FILES = {"README.md": b"public", "config.json": b"{}", "model.bin": os.urandom(2**20 + 1)}
HUB_LIKE_GATEWAY_TOKEN = "hf_this_is_a_gateway_token"
on_each_repository = pytest.mark.parametrize("name", ["gated", "private"])


@pytest.fixture(scope="module")
def hub() -> Iterator[FakeHub]:
    with FakeHub(FILES) as hub:
        yield hub


@pytest.fixture(scope="module")
def gateways(
    hub: FakeHub, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[GatewayClient]]:
    tokens = tmp_path_factory.mktemp("restricted") / "tokens"
    write_token_file(tokens)
    tokens.write_text(f"{tokens.read_text()}read {HUB_LIKE_GATEWAY_TOKEN}\n")
    settings = {"listen": "127.0.0.1:0", "tokens": str(tokens), "hub_origin": hub.address}
    with cluster(2, {f"gateway.{key}": value for key, value in settings.items()}) as nodes:
        yield [GatewayClient(node) for node in nodes]


def get(gateway: GatewayClient, path: str, hub_token: str = "") -> GatewayResponse:
    secret = f"{READ_TOKEN}:{hub_token}" if hub_token else READ_TOKEN
    return gateway("GET", path, headers={"Authorization": f"Bearer {secret}"})


@pytest.mark.slow
@on_each_repository
def test_restricted_file_is_fetched_once_and_served_only_when_origin_agrees(
    hub: FakeHub, gateways: list[GatewayClient], name: str
) -> None:
    path, info = f"/me/{name}/resolve/main/model.bin", f"/api/models/me/{name}"
    denial = (403, "GatedRepo") if name == "gated" else (404, "RepoNotFound")
    withheld = [path, f"{info}/auth-check"]
    if name == "private":
        withheld += [info, f"{info}/tree/main", f"{info}/tree/main?forwarded=true"]
    for gateway in gateways:  # The first denials precede the fetch, and must not be cached.
        for target, token in product(withheld, ("", "hf_other")):
            response = get(gateway, target, token)
            assert (response.status, response.headers["x-error-code"]) == denial
        assert get(gateway, path, HUB_TOKEN).body == FILES["model.bin"]
        assert json.loads(get(gateway, info, HUB_TOKEN).body)[name]
    assert sum(count for url, count in hub.downloads.items() if f"{name}/resolve" in url) == 1


@pytest.mark.slow
@pytest.mark.parametrize("status", [None, 302, 429, 500])
def test_refusal_names_no_commit_or_file_of_private_repository(
    hub: FakeHub, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch, status: int | None
) -> None:
    info = "/api/models/me/private"
    assert get(gateways[0], info, HUB_TOKEN).status == 200
    if status is not None:
        response = OriginResponse(status, headers={"location": "https://sso.example/login"})
        # Only HEAD, which checks the access, stops at a redirect to another server.
        route = hub.route
        monkeypatch.setattr(
            hub, "route", lambda request: response if request.method == "HEAD" else route(request)
        )
    for path in (info, f"{info}/tree/main?forwarded=true", "/me/private/resolve/main/guess"):
        refusal = get(gateways[0], path)
        assert refusal.status >= 400
        assert COMMIT not in str(refusal)
        assert "model.bin" not in str(refusal)


@pytest.mark.slow
def test_restricted_file_is_served_to_earlier_callers_only_when_origin_is_down(
    hub: FakeHub, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    (one, two), path = gateways, "/me/gated/resolve/main/config.json"
    hub.tokens |= {"hf_revoked", "hf_new"}
    assert [get(one, path, token).status for token in (HUB_TOKEN, "hf_revoked")] == [200, 200]
    hub.tokens.remove("hf_revoked")
    assert get(one, path, "hf_revoked").status == 403
    assert get(one, "/me/gated/resolve/main/README.md").status == 200
    monkeypatch.setattr(hub, "is_down", True)
    tokens = (HUB_TOKEN, "hf_revoked", "hf_new", "")
    assert [get(two, path, token).status for token in tokens] == [200, 503, 503, 503]


@pytest.mark.slow
@pytest.mark.parametrize(
    "denial",
    [
        OriginResponse(302, headers={"location": "https://sso.example/login"}),
        OriginResponse(200, b"<html>Log in</html>"),
        OriginResponse(403),
        OriginResponse(429),
        OriginResponse(451),
    ],
    ids=lambda denial: denial.status,
)
def test_restricted_file_is_withheld_when_origin_refuses_unconventionally(
    hub: FakeHub,
    gateways: list[GatewayClient],
    monkeypatch: pytest.MonkeyPatch,
    denial: OriginResponse,
) -> None:
    path = "/me/gated/resolve/main/config.json"
    hub.tokens.add("hf_former")
    assert get(gateways[0], path, "hf_former").status == 200
    hub.tokens.remove("hf_former")
    monkeypatch.setattr(hub, "denial", denial)
    assert get(gateways[0], path, "hf_former").status in (403, 429, 503)


@pytest.mark.slow
def test_pinned_commit_is_completed_with_token_when_it_has_become_gated(
    hub: FakeHub, gateways: list[GatewayClient]
) -> None:
    assert get(gateways[0], f"/me/model/resolve/{COMMIT}/config.json").status == 200
    hub.gated.add("model")
    path = f"/me/model/resolve/{COMMIT}/model.bin"
    assert [get(gateways[0], path, token).status for token in ("", HUB_TOKEN, "")] == [
        403,
        200,
        403,
    ]


@pytest.mark.slow
def test_restricted_file_is_unreachable_through_other_front_ends(
    gateways: list[GatewayClient],
) -> None:
    gateway, digest = gateways[0], hashlib.sha256(FILES["model.bin"]).hexdigest()
    assert get(gateway, "/me/gated/resolve/main/model.bin", HUB_TOKEN).status == 200
    file = RepoFile(len(FILES["model.bin"]), f"sha256:{digest}")
    cid = build_mirror_name(build_file_key(file, Repository("models", "me/gated"))).cid
    assert gateway.node.exists(cid)
    for path in (
        f"/cache/cas/{digest}",
        f"/v2/app/blobs/sha256:{digest}",
        f"/cache/{cid}",
        f"/s3/{cid}",
        f"/ui/api/entries/{quote(cid, safe='')}",
    ):
        assert get(gateway, path).status in (400, 403, 404), path
    form = urlencode({"name": cid, "token": READ_TOKEN}).encode()
    assert gateway("POST", "/ui/save", form).status == 403


@pytest.mark.slow
def test_origin_receives_no_gateway_token_and_no_cookie(
    hub: FakeHub, gateways: list[GatewayClient]
) -> None:
    hub.log.clear()
    for secret in (
        READ_TOKEN,
        HUB_LIKE_GATEWAY_TOKEN,
        f"{READ_TOKEN}:{HUB_LIKE_GATEWAY_TOKEN}",
        f"{HUB_TOKEN}:{READ_TOKEN}",
        f"{READ_TOKEN}:{HUB_TOKEN}",
        HUB_TOKEN,
    ):
        gateways[0]("GET", "/api/models/me/private", headers={"Authorization": f"Bearer {secret}"})
    assert {request.headers.get("authorization") for request in hub.log} == {
        None,
        f"Bearer {HUB_TOKEN}",
    }
    assert not any("cookie" in request.headers for request in hub.log)


@pytest.mark.slow
def test_hub_token_is_not_sent_when_origin_redirects_to_other_server() -> None:
    with FakeHub(FILES) as hub, FakeHub(FILES) as cdn:
        settings = {"gateway.listen": "127.0.0.1:0", "gateway.hub_origin": hub.address}
        with cluster(nodes=1, settings=settings) as (node,):
            hub.redirect_to = cdn.address
            get(GatewayClient(node), "/me/gated/resolve/main/model.bin", HUB_TOKEN)
    assert {request.headers.get("authorization") for request in cdn.log} == {None}
