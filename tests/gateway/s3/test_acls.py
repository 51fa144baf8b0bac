"""Tests that the ACL `public-read` opens what it names to anonymous clients, and nothing else."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import cast

import pytest
import trio

from gossipcache.errors import GossipcacheError, NodeUnreachable
from gossipcache.gateway.auth import Token
from gossipcache.gateway.objects import BUCKET_MARKER_PREFIX, UPLOAD_PREFIX, ObjectStore
from gossipcache.gateway.paths import PathResolver
from gossipcache.gateway.s3.acls import ALL_USERS_URI
from gossipcache.gateway.s3.multipart import MultipartUpload
from gossipcache.gateway.server import Gateway
from gossipcache.httpd.exchange import Exchange, HttpRequest
from gossipcache.model.config import ALL_ROLES, GatewayConfig, Role
from gossipcache.model.ids import Address
from gossipcache.protocol.manifest import PUBLIC_READ_KEY
from gossipcache.requests import ImportRequest, TaskQuery
from gossipcache.testing import cluster
from sim.cluster.client import SimNode
from sim.cluster.security import SimAuthority
from tests.gateway.conftest import READ_TOKEN, GatewayClient, GatewayResponse
from tests.gateway.huggingface.test_mirror import Recorder
from tests.gateway.s3.test_api import xml_texts
from tests.gateway.s3.test_operations import error_of
from tests.gateway.test_auth import bearer
from tests.gateway.test_tokens import OPTIONS, SECRET, TokenClient
from tests.security.scenario import AttackScenario, run_scenario

PUBLIC, PRIVATE = {"x-amz-acl": "public-read"}, {"x-amz-acl": "private"}
DENIED = (403, ["AccessDenied"])
SCHEDULER, OTHER_SCHEDULER, ATTACKER = "n0", "n1", "n2"


@pytest.fixture(scope="module")
def gateways(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[GatewayClient]]:
    tokens = tmp_path_factory.mktemp("acls") / "tokens"
    tokens.touch(0o600)
    lines = [f"write {label}{SECRET} {options}" for label, options in OPTIONS.items()]
    tokens.write_text("\n".join([*lines, f"read {READ_TOKEN}"]))
    with cluster(2, {"gateway.listen": "127.0.0.1:0", "gateway.tokens": str(tokens)}) as nodes:
        yield [GatewayClient(node) for node in nodes]


@pytest.fixture(scope="module")
def owner(gateways: list[GatewayClient]) -> TokenClient:
    """Return a client of the first node, which has the public bucket `open`."""
    owner = TokenClient(gateways[0].node, "root")
    assert owner("PUT", "/s3/open", headers=PUBLIC).status == 200
    assert owner("PUT", "/s3/open/public", b"data", PUBLIC).status == 200
    assert owner("PUT", "/s3/open/private", b"secret").status == 200
    return owner


@pytest.fixture(scope="module")
def anonymous(gateways: list[GatewayClient], owner: TokenClient) -> GatewayClient:
    """Return a client of the second node."""
    return gateways[1]


def strip_request_id(response: GatewayResponse) -> object:
    body = re.sub(b"<RequestId>.*</RequestId>", b"", response.body)
    return response.status, {**response.headers, "x-amz-request-id": ""}, body


def test_public_object_is_readable_without_token(anonymous: GatewayClient) -> None:
    assert anonymous("GET", "/s3/open/public").body == b"data"
    assert anonymous("GET", "/s3/open/public", headers={"range": "bytes=1-2"}).body == b"at"
    assert anonymous("GET", "/s3/open/public", headers={"if-match": '"other"'}).status == 412
    assert anonymous("HEAD", "/s3/open/public").headers["content-length"] == "4"


@pytest.mark.parametrize("query", ["", "&list-type=2"])
def test_public_bucket_is_listed_without_token(anonymous: GatewayClient, query: str) -> None:
    assert xml_texts(anonymous("GET", f"/s3/open?prefix=p{query}"), "Key") == ["private", "public"]


@pytest.mark.parametrize("headers", [{}, {"if-none-match": "*"}, {"range": "bytes=99-"}])
def test_anonymous_error_is_same_for_private_and_missing_names(
    owner: TokenClient, anonymous: GatewayClient, headers: dict[str, str]
) -> None:
    owner("PUT", "/s3/closed/key", b"data", PUBLIC)
    owner("PUT", "/s3/deleted", headers=PUBLIC)
    owner("DELETE", "/s3/deleted")
    expected = anonymous("GET", "/s3/open/private")
    assert error_of(expected) == DENIED
    for path in ("open/private", "open/missing", "closed", "missing", "deleted", "deleted/key"):
        response = anonymous("GET", f"/s3/{path}", headers=headers)
        assert strip_request_id(response) == strip_request_id(expected), path
        assert anonymous("HEAD", f"/s3/{path}", headers=headers).status == 403


@pytest.mark.parametrize(
    ("method", "path"),
    [
        *((method, "/s3/open/public") for method in ("PUT", "DELETE")),
        *((method, "/s3/open") for method in ("HEAD", "PUT", "DELETE")),
        *(("GET", f"/s3/open/public?{query}") for query in ("acl", "attributes", "tagging")),
        *(("GET", f"/s3/open?{query}") for query in ("acl", "location", "uploads", "policy")),
        ("GET", "/s3/open/public?response-content-type=text/html"),
        ("POST", "/s3/open/public?uploads"),
        ("GET", "/s3/"),
        ("GET", "/cache/open/public"),
        ("GET", "/open/public"),
        ("GET", "/v2/open/tags/list"),
    ],
)
def test_anonymous_request_is_refused_when_acl_does_not_cover_it(
    anonymous: GatewayClient, method: str, path: str
) -> None:
    assert anonymous(method, path).status == (403 if path.startswith("/s3/") else 401)


@pytest.mark.parametrize(
    ("query", "headers"),
    [
        ("", bearer("wrong")),
        ("", bearer(f"expired{SECRET}")),
        ("", bearer(f"team{SECRET}")),
        ("", {"x-amz-security-token": "any"}),
        ("AWSAccessKeyId=any&Signature=wrong&Expires=1", {}),
        ("AWSAccessKeyId=any", {}),
        ("X-Amz-Credential=any", {}),
    ],
)
def test_public_object_is_refused_when_credentials_are_invalid(
    anonymous: GatewayClient, query: str, headers: dict[str, str]
) -> None:
    assert anonymous("GET", f"/s3/open/public?{query}", headers=headers).status == 403


@pytest.mark.parametrize("url", ["/s3/toggled/key", "/s3/toggled"])
def test_put_acl_grants_and_revokes(owner: TokenClient, anonymous: GatewayClient, url: str) -> None:
    etag = owner("PUT", "/s3/toggled/key", b"data", {"x-amz-meta-a": "b"}).headers["etag"]
    private = owner("GET", f"{url}?acl").body
    assert error_of(owner("PUT", f"{url}?acl", headers=PUBLIC | bearer(READ_TOKEN))) == DENIED
    assert owner("PUT", f"{url}?acl", headers=PUBLIC).status == 200
    public = owner("GET", f"{url}?acl")
    assert xml_texts(public, "Permission") == ["READ", "FULL_CONTROL"]
    assert xml_texts(public, "URI") == [ALL_USERS_URI]
    assert owner("PUT", f"{url}?acl", public.body.replace(b"READ", b"WRITE")).status == 501
    assert owner("PUT", f"{url}?acl", public.body, PRIVATE).status == 400
    assert anonymous("GET", url).status == 200
    for body, headers, status in ((b"", PRIVATE, 403), (public.body, {}, 200), (private, {}, 403)):
        assert owner("PUT", f"{url}?acl", body, headers).status == 200
        assert anonymous("GET", url).status == status
    assert owner("GET", f"{url}?acl").body == private
    stored = owner("HEAD", "/s3/toggled/key").headers
    assert (stored["etag"], stored["x-amz-meta-a"]) == (etag, "b")


def test_put_acl_preserves_ttl_and_pin(owner: TokenClient) -> None:
    expires_at = owner.node.import_bytes(b"data", "ttl/key", ttl_s=3600, pin=True).expires_at
    assert owner("PUT", "/s3/ttl/key?acl", headers=PUBLIC).status == 200
    (task,) = owner.node.tasks("ttl/")
    assert (task.expires_at, task.pinned) == (expires_at, True)


def test_put_acl_refuses_file_in_directory(owner: TokenClient, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("data")
    owner.node.import_file(tmp_path, "trees/tree")
    assert owner("PUT", "/s3/trees/tree/file?acl", headers=PUBLIC).status == 501
    assert owner("PUT", "/s3/trees/tree/file?acl", headers=PRIVATE).status == 200


WRITES: dict[str, Callable[[TokenClient, str, str], object]] = {
    "put": lambda owner, _, new: owner("PUT", f"/s3/{new}", b"data"),
    "copy": lambda owner, old, new: owner("PUT", f"/s3/{new}", b"", {"x-amz-copy-source": old}),
    "webdav-put": lambda owner, _, new: owner("PUT", f"/cache/{new}", b"data", PUBLIC),
    "webdav-copy": lambda owner, old, new: owner(
        "COPY", f"/cache/{old}", headers={"destination": f"/cache/{new}"}
    ),
    "import": lambda owner, _, new: owner.node.import_bytes(b"data", new, replace=True),
    "cp": lambda owner, old, new: owner.node.copy(old, new, replace=True),
    "mv": lambda owner, old, new: owner.node.move(old, new, replace=True),
    "rollback": lambda owner, _, new: (
        owner("PUT", f"/s3/{new}?acl", headers=PRIVATE),
        owner.node.rollback(new),
    ),
}


@pytest.mark.parametrize("name", WRITES)
def test_object_is_private_when_write_sets_no_acl(
    owner: TokenClient, anonymous: GatewayClient, name: str
) -> None:
    old, new = f"writes/{name}-old", f"writes/{name}-new"
    for path in (old, new):
        owner("PUT", f"/s3/{path}", b"data", PUBLIC)
    assert anonymous("GET", f"/s3/{new}").status == 200
    WRITES[name](owner, old, new)
    assert error_of(anonymous("GET", f"/s3/{new}")) == DENIED
    assert owner("GET", f"/s3/{new}").body == b"data"


@pytest.mark.parametrize("headers", [{}, {"x-amz-checksum-algorithm": "SHA1"}])
def test_copy_is_public_when_request_sets_acl(
    owner: TokenClient, anonymous: GatewayClient, headers: dict[str, str]
) -> None:
    url = f"/s3/copies/{len(headers)}"
    owner("PUT", url, b"", PUBLIC | headers | {"x-amz-copy-source": "open/private"})
    assert anonymous("GET", url).body == b"secret"


@pytest.mark.parametrize(("headers", "status"), [(PUBLIC, 200), (PRIVATE, 403)])
def test_multipart_object_has_acl_of_upload(
    owner: TokenClient, anonymous: GatewayClient, headers: dict[str, str], status: int
) -> None:
    (upload_id,) = xml_texts(owner("POST", "/s3/parts/key?uploads", b"", headers), "UploadId")
    url = f"/s3/parts/key?uploadId={upload_id}"
    etag = owner("PUT", f"{url}&partNumber=1", b"data").headers["etag"]
    parts = f"<Parts><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></Parts>"
    assert TokenClient(anonymous.node, "root")("POST", url, parts.encode()).status == 200
    assert anonymous("GET", "/s3/parts/key").status == status


def test_create_bucket_keeps_acl_when_bucket_exists(
    owner: TokenClient, anonymous: GatewayClient
) -> None:
    owner("PUT", "/s3/created")
    owner("PUT", "/cache/implicit/file", b"data")
    for bucket, headers in (("created", PUBLIC), ("implicit", PUBLIC), ("open", PRIVATE)):
        response = owner("PUT", f"/s3/{bucket}", headers=headers)
        assert error_of(response) == (409, ["BucketAlreadyOwnedByYou"])
        assert owner("PUT", f"/s3/{bucket}").status == 200
        assert anonymous("GET", f"/s3/{bucket}").status == (200 if bucket == "open" else 403)
    assert owner("PUT", "/s3/open", headers=PUBLIC).status == 200


def test_bucket_acl_requires_token_for_whole_bucket(anonymous: GatewayClient) -> None:
    team, logs = (TokenClient(anonymous.node, label) for label in ("team", "logs"))
    for url in ("/s3/team", "/s3/team?acl"):
        assert error_of(logs("PUT", url, headers=PUBLIC)) == DENIED
        assert logs("PUT", url, headers=PRIVATE).status == 200
    assert anonymous("GET", "/s3/team").status == 403
    assert team("PUT", "/s3/team", headers=PUBLIC).status == 200
    assert error_of(logs("PUT", "/s3/team?acl", headers=PRIVATE)) == DENIED
    assert xml_texts(logs("GET", "/s3/team?acl"), "URI") == [ALL_USERS_URI]
    assert anonymous("GET", "/s3/team").status == 200


@dataclass
class AnonymousExchange(Recorder):
    """A fake `Exchange` that also records whether the request acquired a connection slot."""

    response_headers: dict[str, str] = field(default_factory=dict)
    has_slot: bool = False

    async def authenticate(self, verify: Callable[[], object], **_options: object) -> object:
        token = verify()
        self.has_slot = True
        return token


@dataclass
class AclScenario:
    """Two schedulers and a malicious peer."""

    cluster: AttackScenario

    async def get(self, node_name: str, path: str) -> AnonymousExchange:
        """Send an anonymous request to a gateway that has tokens."""
        request = HttpRequest("GET", ("s3", *path.split("/")), (), {}, None, f"/s3/{path}")
        exchange = AnonymousExchange(request, b"")

        async def load_tokens() -> list[Token]:
            return [Token("read", READ_TOKEN)]

        async def serve(node: SimNode) -> None:
            gateway = Gateway(node, Address("127.0.0.1", 80), load_tokens, 1, {})
            try:
                await gateway.handle_request(cast("Exchange", exchange))
            except GossipcacheError as error:
                await gateway.send_error(cast("Exchange", exchange), error)

        await self.cluster.world.run_on_node(node_name, serve)
        return exchange

    async def put(self, node_name: str, cid: str, tag: str = "", *, acl_of: str | None) -> None:
        """Publish a name with the ACL that the node `acl_of` would write, or with none."""
        world = self.cluster.world
        acl = ((PUBLIC_READ_KEY, world.node(acl_of).services.node_id.hex()),) if acl_of else ()
        request = ImportRequest(None, cid, tag, replace=True, metadata=acl)
        await world.run_on_node(node_name, lambda node: node.import_bytes(request, b"data"))


def run_acl_scenario(test: Callable[[AclScenario], Awaitable[None]], *origins: str) -> None:
    async def main(cluster: AttackScenario) -> None:
        world, config = cluster.world, GatewayConfig(s3_origins=origins)
        peer: frozenset[Role] = frozenset(["peer"])
        for roles in (ALL_ROLES, ALL_ROLES, peer):
            machine = world.add_machine(admitted=tuple(roles), roles=roles, gateway=config)
            await world.start(machine.name)
        cluster.honest = [SCHEDULER, OTHER_SCHEDULER]
        await world.wait_converged(3)
        await cluster.wait_for_ring(cluster.honest)
        await test(AclScenario(cluster))

    run_scenario(main)


PUBLIC_NAMES = {"bucket/key": "bucket/key", "bucket": f"{BUCKET_MARKER_PREFIX}bucket"}


@pytest.mark.parametrize(("path", "cid"), PUBLIC_NAMES.items())
def test_acl_is_ignored_when_other_peer_published_it(path: str, cid: str) -> None:
    async def test(scenario: AclScenario) -> None:
        await scenario.put(ATTACKER, cid, acl_of=SCHEDULER)
        assert (await scenario.get(SCHEDULER, path)).status == 403
        await scenario.put(ATTACKER, cid, acl_of=ATTACKER)
        assert (await scenario.get(SCHEDULER, path)).status == 403
        assert (await scenario.get(ATTACKER, path)).status == 200
        await scenario.put(OTHER_SCHEDULER, cid, acl_of=OTHER_SCHEDULER)
        for gateway in (SCHEDULER, ATTACKER):
            response = await scenario.get(gateway, path)
            assert (response.status, response.has_slot) == (200, False)

    run_acl_scenario(test)


def test_upload_is_private_when_other_peer_published_its_acl() -> None:
    async def test(scenario: AclScenario) -> None:
        await scenario.put(ATTACKER, f"{UPLOAD_PREFIX}bucket/key", "0" * 32, acl_of=ATTACKER)
        world = scenario.cluster.world
        upload = MultipartUpload(ObjectStore(world.node(SCHEDULER), 1), "bucket/key", "0" * 32)
        options = await world.run_on_node(SCHEDULER, lambda _node: upload.read_options())
        assert options.metadata == ()

    run_acl_scenario(test)


def test_acl_is_ignored_when_bucket_is_mirrored() -> None:
    async def test(scenario: AclScenario) -> None:
        for path, cid in PUBLIC_NAMES.items():
            await scenario.put(SCHEDULER, cid, acl_of=SCHEDULER)
            assert (await scenario.get(SCHEDULER, path)).status == 403

    run_acl_scenario(test, "https://s3.example/bucket")


def test_anonymous_read_is_refused_when_object_is_replaced_after_acl_check(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    has_public_acl = ObjectStore.has_public_acl

    async def check_and_replace(objects: ObjectStore, cid: str) -> bool:
        assert await has_public_acl(objects, cid)
        await objects.put(ImportRequest(None, cid, replace=True), b"secret")
        return True

    async def test(scenario: AclScenario) -> None:
        await scenario.put(SCHEDULER, "bucket/key", acl_of=SCHEDULER)
        assert (await scenario.get(SCHEDULER, "bucket/key")).status == 403

    monkeypatch.setattr(ObjectStore, "has_public_acl", check_and_replace)
    run_acl_scenario(test)


def test_anonymous_read_is_refused_when_quorum_is_lost() -> None:
    async def test(scenario: AclScenario) -> None:
        await scenario.put(SCHEDULER, "bucket/key", acl_of=SCHEDULER)
        await scenario.cluster.world.kill(OTHER_SCHEDULER)
        await trio.sleep(60)
        assert (await scenario.get(SCHEDULER, "bucket/key")).status == 403

    run_acl_scenario(test)


def test_anonymous_error_names_no_member(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_args: object) -> None:
        raise NodeUnreachable("gpu-1 is offline")

    async def test(scenario: AclScenario) -> None:
        await scenario.put(SCHEDULER, "bucket/key", acl_of=SCHEDULER)
        response = await scenario.get(SCHEDULER, "bucket/key")
        assert (response.status, b"gpu-1" in response.data) == (503, False)

    monkeypatch.setattr(PathResolver, "open", fail)
    run_acl_scenario(test)


def test_acl_is_dropped_when_node_joins_different_cluster() -> None:
    async def test(scenario: AclScenario) -> None:
        world = scenario.cluster.world
        machine = world.add_machine(roles=ALL_ROLES, authority=SimAuthority(Random(1)))
        joining = machine.config
        machine.config = replace(joining, join=())
        await world.start(machine.name)
        await scenario.put(machine.name, "bucket/key", acl_of=machine.name)
        await world.kill(machine.name)
        machine.config = joining
        machine.credentials = world.authority.issue_credentials(machine.identity)
        await world.start(machine.name)
        await trio.sleep(30)
        query = TaskQuery("bucket/key")
        signed = await world.run_on_node(SCHEDULER, lambda node: node.resolve(query))
        assert signed.manifest.metadata == ()

    run_acl_scenario(test)
