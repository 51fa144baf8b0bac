"""Tests for the OCI registry, pushing to one node and pulling from another.

They cover the push and pull cases of the OCI conformance suite. `make clients` runs the suite
itself if it is installed.
"""

import hashlib
import json
import os
from base64 import b64encode
from collections.abc import Mapping
from types import SimpleNamespace

import pytest

from gossipcache.gateway.objects import ObjectStore
from gossipcache.home.directory import Home
from gossipcache.testing import cluster
from tests.embedded import EmbeddedDaemon
from tests.gateway.conftest import WRITE_TOKEN, GatewayClient, GatewayResponse

Gateways = tuple[GatewayClient, GatewayClient]
IMAGE = "application/vnd.oci.image.manifest.v1+json"
INDEX = "application/vnd.oci.image.index.v1+json"
LOGIN = b64encode(f"any:{WRITE_TOKEN}".encode()).decode()


def digest_of(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def push_blob(gateway: GatewayClient, data: bytes, repository: str = "app") -> str:
    digest = digest_of(data)
    put = gateway("POST", f"/v2/{repository}/blobs/uploads/?digest={digest}", data)
    assert put.status == 201
    return digest


def make_manifest(*layers: str, **fields: object) -> bytes:
    described = [{"mediaType": "x", "digest": digest, "size": 1} for digest in layers]
    return json.dumps(
        {"schemaVersion": 2, "mediaType": IMAGE, "config": described[0], "layers": described[1:]}
        | fields
    ).encode()


def push_image(gateway: GatewayClient, tag: str, repository: str = "app") -> bytes:
    """Push an image with random content and return its manifest."""
    manifest = make_manifest(*(push_blob(gateway, os.urandom(100), repository) for _ in range(2)))
    put = gateway("PUT", f"/v2/{repository}/manifests/{tag}", manifest, {"Content-Type": IMAGE})
    assert put.status == 201
    assert put.headers["docker-content-digest"] == digest_of(manifest)
    return manifest


def error_code(response: GatewayResponse) -> str:
    (error,) = json.loads(response.body)["errors"]
    assert error["message"]
    return str(error["code"])


def start_upload(gateway: GatewayClient) -> str:
    begun = gateway("POST", "/v2/app/blobs/uploads/")
    assert begun.status == 202
    return begun.headers["location"]


@pytest.mark.slow
def test_locations_are_as_ollama_needs_them(gateways: Gateways) -> None:
    one, two = gateways
    assert start_upload(one).startswith(f"http://{one.address}/v2/app/blobs/uploads/")
    path = f"/v2/app/blobs/{push_blob(one, b'weights')}"
    assert two("GET", path).headers["location"] == path


@pytest.mark.slow
@pytest.mark.parametrize(
    ("forwarded", "base_url"),
    [
        ({"X-Forwarded-Proto": "https"}, "https://cache.example"),
        ({"X-Forwarded-Proto": "https", "Authorization": f"Basic {LOGIN}"}, ""),
        ({}, ""),
    ],
)
def test_upload_location_is_whole_url_only_when_safe_behind_proxy(
    token_gateway: GatewayClient, forwarded: dict[str, str], base_url: str
) -> None:
    headers = {"Host": "cache.example", "Authorization": f"Bearer {WRITE_TOKEN}"} | forwarded
    begun = token_gateway("POST", "/v2/app/blobs/uploads/", headers=headers)
    assert begun.headers["location"].startswith(f"{base_url}/v2/app/blobs/uploads/")


@pytest.mark.slow
def test_version_endpoint_responds_or_requests_authentication(
    gateways: Gateways, token_gateway: GatewayClient
) -> None:
    assert gateways[0]("GET", "/v2/").status == 200
    wanted = token_gateway("GET", "/v2/")
    assert (wanted.status, error_code(wanted)) == (401, "UNAUTHORIZED")
    assert wanted.headers["www-authenticate"].startswith("Basic")


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 10, 70_000, 5 * 2**20])
@pytest.mark.parametrize("way", ["post", "put", "stream", "chunks"])
def test_blob_round_trip(gateways: Gateways, way: str, size: int) -> None:
    one, two = gateways
    data = os.urandom(size)
    digest = digest_of(data)
    missing = two("HEAD", f"/v2/app/blobs/{digest}")
    assert missing.status == (404 if size else missing.status)
    if way == "post":
        put = one("POST", f"/v2/app/blobs/uploads/?digest={digest}", data)
    else:
        location, rest = start_upload(one), data
        if way == "stream":
            patched = one("PATCH", location, iter([data[:1000], data[1000:]]))
            assert patched.status == 202
            rest = b""
        if way == "chunks":
            third = size // 3
            for at in (0, third):
                headers = {"Content-Range": f"{at}-{at + third - 1}"}
                patched = one("PATCH", location, data[at : at + third], headers if third else {})
                assert patched.status == 202
            assert patched.headers["range"] == f"0-{max(0, 2 * third - 1)}"
            rest = data[2 * third :]
        put = one("PUT", f"{location}?digest={digest}", rest)
    assert put.status == 201
    assert one("GET", put.headers["location"]).body == data
    got = two("GET", f"/v2/other/blobs/{digest}")
    assert (got.status, got.body, got.headers["docker-content-digest"]) == (200, data, digest)


@pytest.mark.slow
def test_chunked_upload_resumes_at_reported_offset(gateways: Gateways) -> None:
    one, _ = gateways
    location = start_upload(one)
    assert one("PATCH", location, b"0123", {"Content-Range": "0-3"}).status == 202
    wrong = one("PATCH", location, b"89", {"Content-Range": "8-9"})
    assert (wrong.status, wrong.headers["range"]) == (416, "0-3")
    asked = one("GET", location)
    assert (asked.status, asked.headers["range"]) == (204, "0-3")
    assert one("PATCH", location, b"4567", {"Content-Range": "4-7"}).status == 202
    assert one("PUT", f"{location}?digest={digest_of(b'01234567')}").status == 201
    assert error_code(one("GET", location)) == "BLOB_UPLOAD_UNKNOWN"


@pytest.mark.slow
@pytest.mark.parametrize("size", [10, 70_000])
def test_blob_with_wrong_digest_is_rejected(gateways: Gateways, size: int) -> None:
    one, _ = gateways
    data, wrong = os.urandom(size), digest_of(b"other" * size)
    location = start_upload(one)
    one("PATCH", location, data)
    refused = one("PUT", f"{location}?digest={wrong}")
    assert (refused.status, error_code(refused)) == (400, "DIGEST_INVALID")
    assert one("PUT", f"{start_upload(one)}?digest=sha256:short", data).status == 400
    assert one("HEAD", f"/v2/app/blobs/{wrong}").status == 404


@pytest.mark.slow
def test_upload_can_be_cancelled(gateways: Gateways) -> None:
    one, _ = gateways
    location = start_upload(one)
    one("PATCH", location, os.urandom(70_000))
    assert one("DELETE", location).status == 204
    assert one("GET", location).status == 404


@pytest.mark.slow
def test_existing_blob_can_be_mounted(gateways: Gateways) -> None:
    one, two = gateways
    digest = push_blob(one, b"shared")
    assert two("POST", f"/v2/b/blobs/uploads/?mount={digest}&from=app").status == 201
    missing = digest_of(b"missing")
    assert two("POST", f"/v2/b/blobs/uploads/?mount={missing}&from=app").status == 202


@pytest.mark.slow
def test_blob_supports_range_requests(gateways: Gateways) -> None:
    one, two = gateways
    location = f"/v2/app/blobs/{push_blob(one, b'0123456789')}"
    got = two("GET", location, headers={"Range": "bytes=2-4"})
    assert (got.status, got.body) == (206, b"234")


@pytest.mark.slow
def test_manifest_is_available_by_tag_and_digest(gateways: Gateways) -> None:
    one, two = gateways
    manifest = push_image(one, "v1")
    digest = digest_of(manifest)
    for reference in ("v1", digest):
        got = two("GET", f"/v2/app/manifests/{reference}")
        assert (got.status, got.body, got.headers["content-type"]) == (200, manifest, IMAGE)
        head = two("HEAD", f"/v2/app/manifests/{reference}")
        assert (head.status, head.headers["docker-content-digest"]) == (200, digest)
        assert head.headers["content-length"] == str(len(manifest))
    index = json.dumps({"schemaVersion": 2, "manifests": [{"digest": digest, "size": 1}]}).encode()
    assert two("PUT", "/v2/app/manifests/all", index).status == 201
    assert one("GET", "/v2/app/manifests/all").headers["content-type"] == INDEX
    assert two("PUT", f"/v2/app/manifests/{digest}", index).status == 400, "another digest"
    assert error_code(two("GET", "/v2/app/manifests/none")) == "MANIFEST_UNKNOWN"


@pytest.mark.slow
def test_stat_and_ls_report_size_of_image(gateways: Gateways) -> None:
    one, two = gateways
    push_image(one, "v1", "sized")
    (listed,) = two.node.list("oci/sized")
    assert two.node.stat("oci/sized", "v1").size == listed.size == 200


@pytest.mark.slow
def test_push_updates_existing_tag(gateways: Gateways) -> None:
    one, two = gateways
    for _ in range(3):
        manifest = push_image(one, "latest")
        assert two("GET", "/v2/app/manifests/latest").body == manifest


@pytest.mark.slow
@pytest.mark.parametrize("is_new_tag", [False, True])
def test_push_fails_and_leaves_tag_when_layer_is_swept_before_tag_is_written(
    tmp_path, monkeypatch, is_new_tag
) -> None:
    async def sweep_then_put(objects, request, *arguments, **options):
        if request.retention == "indexed" and request.indexed_size is not None:
            assert await objects.sweeper.delete_member(layer)
        return await put(objects, request, *arguments, **options)

    put = ObjectStore.put
    with EmbeddedDaemon(Home(tmp_path), {"gateway.listen": "127.0.0.1:0"}):
        gateway = GatewayClient(SimpleNamespace(home=tmp_path))
        before = push_image(gateway, "other" if is_new_tag else "latest")
        layer = push_blob(gateway, b"late layer")
        manifest = make_manifest(push_blob(gateway, b"config"), layer)
        monkeypatch.setattr(ObjectStore, "put", sweep_then_put)
        refused = gateway("PUT", "/v2/app/manifests/latest", manifest)
        assert (refused.status, error_code(refused)) == (404, "MANIFEST_BLOB_UNKNOWN")
        after = gateway("GET", "/v2/app/manifests/latest")
        assert after.status == 404 if is_new_tag else after.body == before


@pytest.mark.slow
def test_manifest_with_missing_blob_is_rejected(gateways: Gateways) -> None:
    one, _ = gateways
    before = push_image(one, "whole")
    lacking = make_manifest(push_blob(one, b"config"), digest_of(b"evicted"))
    refused = one("PUT", "/v2/app/manifests/whole", lacking)
    assert (refused.status, error_code(refused)) == (404, "MANIFEST_BLOB_UNKNOWN")
    assert one("GET", "/v2/app/manifests/whole").body == before
    push_blob(one, b"evicted")
    assert one("PUT", "/v2/app/manifests/whole", lacking).status == 201
    elsewhere = {"mediaType": "x", "digest": digest_of(b"no"), "size": 1, "urls": ["http://x/"]}
    foreign = make_manifest(push_blob(one, b"config"), layers=[elsewhere])
    assert one("PUT", "/v2/app/manifests/foreign", foreign).status == 201


@pytest.mark.slow
def test_tag_list_is_paginated(gateways: Gateways) -> None:
    one, two = gateways
    for tag in ("c", "a", "b"):
        push_image(one, tag, "listed")
    push_image(one, "z", "listed/inner")
    push_image(one, "z", "listed2")

    def tags(query: str) -> tuple[list[str], Mapping[str, str]]:
        response = two("GET", f"/v2/listed/tags/list{query}")
        assert response.status == 200
        return json.loads(response.body)["tags"], response.headers

    assert tags("")[0] == ["a", "b", "c"]
    first, headers = tags("?n=2")
    assert (first, headers["link"]) == (["a", "b"], '</v2/listed/tags/list?n=2&last=b>; rel="next"')
    assert tags("?n=2&last=b")[0] == ["c"]
    assert tags("?n=0")[0] == []
    assert error_code(two("GET", "/v2/unlisted/tags/list")) == "NAME_UNKNOWN"


@pytest.mark.slow
def test_tags_can_be_deleted_by_name_or_digest(gateways: Gateways) -> None:
    one, two = gateways
    digest = digest_of(push_image(one, "v1", "gone"))
    manifest = two("GET", "/v2/gone/manifests/v1").body
    two("PUT", "/v2/gone/manifests/v2", manifest)
    push_image(one, "v3", "gone")
    assert two("DELETE", "/v2/gone/manifests/v1").status == 202
    assert two("DELETE", "/v2/gone/manifests/v1").status == 404
    assert one("GET", "/v2/gone/manifests/v1").status == 404
    assert one("GET", "/v2/gone/manifests/v2").status == 200
    assert one("DELETE", f"/v2/gone/manifests/{digest}").status == 202
    assert json.loads(two("GET", "/v2/gone/tags/list").body)["tags"] == ["v3"]


@pytest.mark.slow
def test_delete_by_digest_does_not_affect_other_repository(gateways: Gateways) -> None:
    """`skopeo delete` resolves the tag to a digest and deletes by digest."""
    one, two = gateways
    manifest = push_image(one, "v1", "mine")
    assert one("PUT", "/v2/theirs/manifests/v1", manifest).status == 201
    location = f"/v2/mine/manifests/{digest_of(manifest)}"
    assert two("DELETE", location).status == 202
    assert one("GET", "/v2/mine/manifests/v1").status == 404
    assert one("GET", "/v2/theirs/manifests/v1").body == manifest
    assert error_code(two("DELETE", location)) == "MANIFEST_UNKNOWN"
    assert one("GET", f"/v2/theirs/manifests/{digest_of(manifest)}").body == manifest


@pytest.mark.slow
def test_manifest_is_unknown_in_repository_until_it_is_pushed_or_copied(gateways: Gateways) -> None:
    one, two = gateways
    image = push_image(one, "v1", "staging")
    child = {"mediaType": IMAGE, "digest": digest_of(image), "size": len(image)}
    index = json.dumps({"schemaVersion": 2, "mediaType": INDEX, "manifests": [child]}).encode()
    assert one("PUT", "/v2/staging/manifests/multi", index).status == 201
    for repository in ("pushed", "copied"):
        assert two("HEAD", f"/v2/{repository}/manifests/{digest_of(image)}").status == 404
    assert one("PUT", f"/v2/pushed/manifests/{digest_of(image)}", image).status == 201
    one.node.copy("oci/staging", "oci/copied", "multi")
    for repository, data in (("pushed", image), ("copied", index), ("copied", image)):
        assert two("GET", f"/v2/{repository}/manifests/{digest_of(data)}").body == data


@pytest.mark.slow
def test_pushed_image_is_found_when_namespace_has_port(gateways: Gateways) -> None:
    manifest = push_image(gateways[0], "v1", "registry.example_5000/app")
    assert gateways[1]("GET", "/v2/app/manifests/v1?ns=registry.example:5000").body == manifest


@pytest.mark.slow
def test_catalog_lists_repositories_in_pages(gateways: Gateways) -> None:
    for repository in ("zz/a", "zz/b"):
        push_image(gateways[0], "v1", repository)
    first = gateways[1]("GET", "/v2/_catalog?n=1&last=zz")
    second = gateways[1]("GET", first.headers["link"][1:].partition(">")[0])
    pages = [json.loads(page.body)["repositories"] for page in (first, second)]
    assert (pages, "link" in second.headers) == ([["zz/a"], ["zz/b"]], False)


@pytest.mark.slow
def test_blob_can_be_deleted_only_when_no_image_lists_it() -> None:
    with cluster(nodes=1, settings={"gateway.listen": "127.0.0.1:0"}) as (node,):
        gateway = GatewayClient(node)
        layer_digest = push_blob(gateway, b"layer")
        manifest = make_manifest(push_blob(gateway, b"config"), layer_digest)
        assert gateway("PUT", "/v2/app/manifests/latest", manifest).status == 201
        layer, digest = f"/v2/app/blobs/{layer_digest}", digest_of(manifest)
        assert gateway("DELETE", layer).status == 405, "the image needs it"
        children = [{"digest": digest, "size": 1}]
        index = json.dumps({"schemaVersion": 2, "manifests": children}).encode()
        assert gateway("PUT", "/v2/app/manifests/all", index).status == 201
        assert gateway("DELETE", "/v2/app/manifests/latest").status == 202
        assert gateway("DELETE", f"/v2/app/manifests/{digest}").status == 405, "the index needs it"
        assert gateway("DELETE", f"/v2/app/manifests/{digest_of(index)}").status == 202
        assert gateway("DELETE", f"/v2/app/manifests/{digest}").status == 202
        assert gateway("GET", f"/v2/app/manifests/{digest}").status == 404
        assert gateway("DELETE", layer).status == 202
        assert gateway("DELETE", layer).status == 404


@pytest.mark.slow
def test_mirror_namespaces_are_isolated(gateways: Gateways) -> None:
    one, two = gateways
    manifest = push_image(one, "v1", "docker.io/library/tool")
    assert two("GET", "/v2/library/tool/manifests/v1?ns=docker.io").body == manifest
    assert two("GET", "/v2/library/tool/manifests/v1?ns=quay.io").status == 404
    assert two("GET", "/v2/library/tool/manifests/v1").status == 404


@pytest.mark.slow
def test_invalid_requests_return_oci_error_codes(gateways: Gateways) -> None:
    one, _ = gateways
    assert error_code(one("GET", "/v2/UPPER/manifests/x")) == "NAME_INVALID"
    assert error_code(one("PUT", "/v2/app/manifests/x", b"no json")) == "MANIFEST_INVALID"
    assert error_code(one("PUT", "/v2/app/manifests/-x", b"{}")) == "MANIFEST_INVALID"
    assert error_code(one("POST", "/v2/app/manifests/x")) == "UNSUPPORTED"
    assert one("GET", "/v2/app").status == 404


@pytest.mark.slow
def test_referrers_api_lists_manifests_by_subject(gateways: Gateways) -> None:
    one, two = gateways
    signed = digest_of(push_image(one, "signed"))
    location = f"/v2/app/referrers/{signed}"
    assert json.loads(two("GET", location).body)["manifests"] == []
    signature = make_manifest(
        push_blob(one, b"{}"),
        subject={"digest": signed, "size": 1},
        artifactType="text/signature",
        annotations={"by": "alice"},
    )
    digest = digest_of(signature)
    put = one("PUT", f"/v2/app/manifests/{digest}", signature)
    assert (put.status, put.headers["oci-subject"]) == (201, signed)
    listed = two("GET", location)
    assert listed.headers["content-type"] == INDEX
    assert json.loads(listed.body)["manifests"] == [
        {
            "mediaType": IMAGE,
            "digest": digest,
            "size": len(signature),
            "artifactType": "text/signature",
            "annotations": {"by": "alice"},
        }
    ]
    others = two("GET", f"{location}?artifactType=other")
    assert json.loads(others.body)["manifests"] == []
    assert others.headers["oci-filters-applied"] == "artifactType"
    assert two("DELETE", f"/v2/app/manifests/{digest}").status == 202
    assert json.loads(one("GET", location).body)["manifests"] == []


@pytest.mark.slow
def test_image_pushed_by_digest_keeps_its_layers_until_it_is_deleted(gateways: Gateways) -> None:
    one, two = gateways
    layer = push_blob(one, os.urandom(100), "untagged")
    manifest = make_manifest(layer)
    url = f"/v2/untagged/manifests/{digest_of(manifest)}"
    assert one("PUT", url, manifest).status == 201
    # The sweep marks from the same names as this deletion does.
    assert two("DELETE", f"/v2/untagged/blobs/{digest_of(manifest)}").status == 405
    assert [entry.tag for entry in two.node.list("oci/untagged")] == [digest_of(manifest)]
    assert "untagged" in json.loads(two("GET", "/v2/_catalog").body)["repositories"]
    assert json.loads(two("GET", "/v2/untagged/tags/list").body)["tags"] == []
    assert two("DELETE", url).status == 202
    assert two("DELETE", f"/v2/untagged/blobs/{layer}").status == 202


@pytest.mark.slow
def test_index_takes_over_images_that_were_pushed_for_it(gateways: Gateways) -> None:
    one, two = gateways
    manifest = make_manifest(push_blob(one, os.urandom(100), "platforms"))
    url = f"/v2/platforms/manifests/{digest_of(manifest)}"
    assert one("PUT", url, manifest).status == 201
    child = {"mediaType": IMAGE, "digest": digest_of(manifest), "size": len(manifest)}
    index = json.dumps({"schemaVersion": 2, "mediaType": INDEX, "manifests": [child]}).encode()
    assert one("PUT", "/v2/platforms/manifests/v1", index).status == 201
    assert [entry.tag for entry in two.node.list("oci/platforms")] == ["v1"]
    assert two("GET", url).body == manifest
