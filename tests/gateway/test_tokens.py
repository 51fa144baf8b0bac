"""Tests for the labels, prefixes, expiry and reloading of gateway tokens."""

import hmac
import json
import time
from base64 import b64encode
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from urllib.parse import urlencode

import pytest
import trio

from gossipcache.daemon.token_file import RELOAD_INTERVAL_S, TokenFile, parse_token_file
from gossipcache.errors import UsageError
from gossipcache.gateway.auth import Token
from gossipcache.home.directory import Home
from gossipcache.testing import LocalNode, cluster
from tests.e2e.cluster import wait_until
from tests.gateway.conftest import GatewayClient, GatewayResponse
from tests.gateway.huggingface.test_api import import_model
from tests.gateway.oci.test_api import digest_of
from tests.gateway.s3.test_api import create_upload, xml_texts

SECRET = "c" * 16
OPTIONS = {
    "root": "",
    "team": "prefix=team/",
    "logs": "prefix=team/logs/",
    "me": "prefix=me/",
    "images": "prefix=oci/team/",
    "expired": "expires=2020-01-01",
}
LAYER = b"the layer of another team"


class TokenClient(GatewayClient):
    """A client that sends the token with the given label."""

    def __init__(self, node: LocalNode, label: str) -> None:
        super().__init__(node)
        self.secret = label + SECRET

    def __call__(
        self,
        method: str,
        path: str,
        body: bytes | Iterator[bytes] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> GatewayResponse:
        authorization = {"Authorization": f"Bearer {self.secret}"}
        return super().__call__(method, path, body, {**authorization, **(headers or {})})


def push_image(client: TokenClient, repository: str, layer: bytes) -> str:
    digest = digest_of(layer)
    assert client("POST", f"/v2/{repository}/blobs/uploads/?digest={digest}", layer).status == 201
    descriptor = {"mediaType": "text/plain", "digest": digest, "size": len(layer)}
    manifest = json.dumps({"schemaVersion": 2, "config": descriptor, "layers": []}).encode()
    assert client("PUT", f"/v2/{repository}/manifests/v1", manifest).status == 201
    return digest_of(manifest)


@pytest.fixture(scope="module")
def token_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("tokens") / "tokens"
    path.touch(0o600)
    path.write_text(
        "".join(f"write {label}{SECRET} label={label} {more}\n" for label, more in OPTIONS.items())
    )
    return path


@pytest.fixture(scope="module")
def node(token_path: Path) -> Iterator[LocalNode]:
    """Start a gateway that has content of every kind inside and outside the prefixes."""
    settings = {"gateway.listen": "127.0.0.1:0", "gateway.tokens": str(token_path)}
    with cluster(nodes=1, settings=settings) as (node,):
        root = TokenClient(node, "root")
        for name in ("other/secret", "team2/secret", "team/file", "team/logs/today"):
            assert root("PUT", f"/cache/{name}", b"data").status == 201
        assert root("PUT", "/s3/empty").status == 200
        create_upload(root, "/s3/team/upload")
        push_image(root, "other/app", LAYER)
        import_model(node, "other/model", {"file": b"data"})
        yield node


def test_parse_token_file_reads_options() -> None:
    text = (
        f"# for CI\nwrite {SECRET} expires=2027-01-31 prefix=a/b= label=ci\n\n"
        f" read\t{SECRET}2 \nread {SECRET}3 expires=2027-01-31T01:00+01:00"
    )
    assert parse_token_file(text, "tokens") == (
        Token("write", SECRET, "ci", "a/b=", 1_801_353_600),
        Token("read", f"{SECRET}2", "line-4"),
        Token("read", f"{SECRET}3", "line-5", "", 1_801_353_600),
    )


@pytest.mark.parametrize(
    "text",
    [
        "",
        "# none",
        "write",
        f"own {SECRET}",
        f"write {SECRET}ä",
        f"read {SECRET[1:]}",
        f"write label {SECRET}",
        "write prefix=a/long/prefix/",
        f"write {SECRET} prefix=",
        f"write {SECRET} prefx=a/",
        f"write {SECRET} prefix=a/ prefix=b/",
        f"write {SECRET} expires=tomorrow",
        f"write {SECRET} prefix=a/\nread {SECRET}",
    ],
)
def test_parse_token_file_fails_without_quoting_secret_when_invalid(text: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_token_file(text, "tokens")
    assert SECRET not in str(caught.value)


async def test_token_file_has_no_tokens_while_invalid(
    tmp_path: Path, autojump_clock: object
) -> None:
    path = tmp_path / "tokens"
    path.touch(0o600)
    path.write_text(f"write {SECRET} expires=2999-01-01")
    file = TokenFile(str(path))
    assert len(await file.load()) == 1
    for text, count in (("", 0), (f"read {SECRET}", 1), (f"read {SECRET}\nwrite", 0)):
        path.write_text(text)
        await trio.sleep(RELOAD_INTERVAL_S)
        assert len(await file.load()) == count


@pytest.mark.slow
def test_gateway_reloads_tokens_when_file_changes(node: LocalNode, token_path: Path) -> None:
    client, original = TokenClient(node, "new"), token_path.read_text()
    token_path.write_text(f"{original}read {client.secret}\n")
    wait_until(lambda: client("GET", "/v2/").status == 200, "the token is accepted")
    token_path.write_text(original)
    wait_until(lambda: client("GET", "/v2/").status == 401, "the token is rejected")


def test_gateway_rejects_token_when_expired(node: LocalNode) -> None:
    assert TokenClient(node, "expired")("GET", "/cache/team/file").status == 401


@pytest.mark.parametrize(
    ("label", "path", "status"),
    [("team", "team/file", 200), ("team", "other/secret", 403), ("expired", "team/file", 403)],
)
def test_presigned_url_has_rights_of_its_token(
    node: LocalNode, label: str, path: str, status: int
) -> None:
    expires = str(int(time.time()) + 60)
    text = f"GET\n\n\n{expires}\n/{path}".encode()
    signature = b64encode(hmac.digest((label + SECRET).encode(), text, "sha1"))
    query = urlencode({"AWSAccessKeyId": "any", "Expires": expires, "Signature": signature})
    assert GatewayClient(node)("GET", f"/s3/{path}?{query}").status == status


def test_audit_log_has_label_and_client(node: LocalNode) -> None:
    assert TokenClient(node, "team")("PUT", "/cache/team/audited", b"data").status == 201
    assert TokenClient(node, "root")("DELETE", "/ui/api/entries/team%2Faudited").status == 200
    for event, label in (("import", "team"), ("delete", "root")):
        line = f"{event} node=node-1 user=gateway label={label} client=127.0.0.1 name=team/audited"
        wait_until(partial(has_logged, node, line), "the event is logged")


def has_logged(node: LocalNode, text: str) -> bool:
    return text in Home(node.home).log_path.read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("label", "method", "path", "headers"),
    [
        *(
            ("team", method, path, {})
            for method in ("GET", "HEAD", "PUT", "DELETE")
            for path in ("/cache/other/secret", "/cache/team2/secret", "/s3/other/secret")
        ),
        ("team", "GET", "/cache/other/", {}),
        ("team", "PROPFIND", "/cache/other/secret", {}),
        ("team", "PROPFIND", "/cache/", {}),
        ("team", "MKCOL", "/cache/other/new/", {}),
        ("logs", "PROPFIND", "/cache/team/", {"Depth": "1"}),
        ("logs", "GET", "/cache/team/", {}),
        ("logs", "GET", "/s3/team?list-type=2", {}),
        ("logs", "MOVE", "/cache/team/", {"Destination": "/cache/team/logs/new/"}),
        ("team", "COPY", "/cache/other/secret", {"Destination": "/cache/team/stolen"}),
        ("team", "MOVE", "/cache/other/secret", {"Destination": "/cache/team/stolen"}),
        ("team", "COPY", "/cache/team/file", {"Destination": "/cache/other/secret"}),
        ("team", "MOVE", "/cache/team/file", {"Destination": "/cache/other/secret"}),
        ("team", "PUT", "/s3/team/stolen", {"x-amz-copy-source": "other/secret"}),
        ("team", "PUT", "/s3/other/secret", {"x-amz-copy-source": "team/file"}),
        ("team", "POST", "/s3/other/secret?uploads", {}),
        ("team", "GET", "/s3/other?uploads", {}),
        ("team", "GET", "/s3/other?list-type=2", {}),
        ("team", "HEAD", "/s3/empty", {}),
        ("team", "PUT", "/s3/new", {}),
        ("team", "DELETE", "/s3/empty", {}),
        ("logs", "GET", "/s3/team?prefix=file", {}),
        ("images", "GET", "/v2/other/app/manifests/v1", {}),
        ("images", "GET", "/v2/team/app/manifests/v1?ns=other", {}),
        ("images", "DELETE", "/v2/other/app/manifests/v1", {}),
        ("images", "GET", "/v2/other/app/tags/list", {}),
        ("images", "POST", "/v2/other/app/blobs/uploads/", {}),
        ("images", "GET", f"/v2/other/app/blobs/{digest_of(LAYER)}", {}),
        ("images", "GET", f"/v2/other/app/referrers/{digest_of(LAYER)}", {}),
        ("images", "DELETE", f"/v2/team/app/blobs/{digest_of(LAYER)}", {}),
        ("me", "GET", "/api/models/other/model", {}),
        ("me", "GET", f"/other/model/resolve/{'0' * 40}/file", {}),
        ("me", "POST", "/api/models/other/model/paths-info/main", {}),
        ("team", "GET", "/ui/api/entries?all=true", {}),
    ],
)
def test_request_is_refused_when_outside_prefix(
    node: LocalNode, label: str, method: str, path: str, headers: dict[str, str]
) -> None:
    assert TokenClient(node, label)(method, path, headers=headers).status == 403
    for name in ("other/secret", "team/file"):
        assert TokenClient(node, "root")("GET", f"/cache/{name}").body == b"data"


def test_request_is_refused_when_body_names_entry_outside_prefix(node: LocalNode) -> None:
    team = TokenClient(node, "team")
    form = urlencode({"name": "other/secret", "token": team.secret}).encode()
    assert team("POST", "/ui/save", form).status == 403
    deletion = b"<Delete><Object><Key>secret</Key></Object></Delete>"
    assert xml_texts(team("POST", "/s3/other?delete", deletion), "Code") == ["AccessDenied"]


def test_listings_omit_names_outside_prefix(node: LocalNode) -> None:
    team, logs = TokenClient(node, "team"), TokenClient(node, "logs")
    assert xml_texts(team("PROPFIND", "/cache/", headers={"Depth": "0"}), "href") == ["/cache/"]
    assert xml_texts(team("GET", "/s3/"), "Name") == ["team"]
    assert xml_texts(team("GET", "/s3/team?uploads"), "Key") == ["upload"]
    assert xml_texts(logs("GET", "/s3/team?uploads"), "Key") == []
    listed = logs("GET", "/s3/team?list-type=2&prefix=logs&start-after=a")
    assert xml_texts(listed, "Key") == ["logs/today"]
    assert b"today" in logs("GET", "/cache/team/logs/").body


@pytest.mark.slow
def test_directory_is_hidden_when_it_encloses_prefix(token_path: Path, tmp_path: Path) -> None:
    (tmp_path / "team" / "logs").mkdir(parents=True)
    (tmp_path / "team" / "logs" / "inner").write_bytes(b"data")
    # The shared node has names under "team/", over which no directory can be imported.
    with cluster(1, {"gateway.listen": "127.0.0.1:0", "gateway.tokens": str(token_path)}) as (own,):
        own.import_file(tmp_path / "team", "team")
        team, logs = TokenClient(own, "team"), TokenClient(own, "logs")
        assert team("GET", "/cache/team/logs/inner").body == b"data"
        assert xml_texts(team("GET", "/s3/team"), "Key") == ["logs/inner"]
        assert logs("GET", "/cache/team/logs/inner").status == 404
        for query in ("", "?prefix=logs/"):
            assert xml_texts(logs("GET", f"/s3/team{query}"), "Code") == ["AccessDenied"]
        assert logs("PROPFIND", "/cache/team/logs/").status == 403


def test_files_can_be_managed_when_inside_prefix(node: LocalNode) -> None:
    logs = TokenClient(node, "logs")
    assert logs("PUT", "/s3/team").status == logs("HEAD", "/s3/team").status == 200
    url = create_upload(logs, "/s3/team/logs/a")
    stolen = logs("PUT", f"{url}&partNumber=1", headers={"x-amz-copy-source": "team/file"})
    assert stolen.status == 403
    etag = logs("PUT", f"{url}&partNumber=1", b"part").headers["etag"]
    parts = f"<Parts><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></Parts>"
    assert logs("POST", url, parts.encode()).status == 200
    assert (
        logs("PUT", "/s3/team/logs/b", headers={"x-amz-copy-source": "team/logs/a"}).status == 200
    )
    moved = logs("MOVE", "/cache/team/logs/b", headers={"Destination": "/cache/team/logs/c"})
    assert moved.status == 201
    assert logs("GET", "/cache/team/logs/c").body == b"part"
    for name in "ac":
        assert logs("DELETE", f"/cache/team/logs/{name}").status == 204


def test_blob_is_mounted_only_when_source_is_inside_prefix(node: LocalNode) -> None:
    images = TokenClient(node, "images")
    manifest = push_image(images, "team/base", b"own layer")
    mount = "/v2/team/app/blobs/uploads/?mount="
    assert images("POST", f"{mount}{digest_of(b'own layer')}&from=team/base").status == 201
    assert images("POST", f"{mount}{digest_of(LAYER)}&from=other/app").status == 202
    assert images("POST", f"{mount}{digest_of(LAYER)}").status == 202
    assert images("GET", f"/v2/team/base/blobs/{digest_of(b'own layer')}").status == 200
    assert images("DELETE", f"/v2/team/base/manifests/{manifest}").status == 202
    assert images("GET", "/v2/team/base/manifests/v1").status == 404


def test_model_can_be_read_when_inside_prefix(node: LocalNode) -> None:
    me = TokenClient(node, "me")
    import_model(node, "me/model", {"w.bin": b"weights"})
    assert me("GET", "/me/model/resolve/main/w.bin").body == b"weights"
