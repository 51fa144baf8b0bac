"""What a real node stores for its clients: reserved names, metadata and mirrored responses.

The gateway of another release finds these entries by name, and interprets their metadata.
"""

import hashlib
import json
import os
import re
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch
from urllib.parse import urlsplit

from gossipcache import Cache
from gossipcache.admin.admission import request_admission
from gossipcache.auth.invites import parse_invite_token
from gossipcache.files.stat_cache_files import DeleteRecordFile, StatCacheFile
from gossipcache.home.directory import Home
from gossipcache.home.identity import ensure_node_key_seed
from gossipcache.home.node_lock import parse_ready_line, read_running_node
from gossipcache.model.ids import INVITE_ID_BYTES, MIRROR_PREFIX
from gossipcache.node.commands.single_flight import build_claim_name
from gossipcache.protocol.blob import LARGE_FILE_BYTES
from gossipcache.protocol.manifest import Manifest
from gossipcache.protocol.signing import Identity
from gossipcache.requests import TaskQuery
from gossipcache.system.disk import OsDisk
from gossipcache.transfer.store.catalog import WritableCatalog
from tests.compatibility.encodings.sample import make_noise, summarize, temporary_directory
from tests.compatibility.installation import Installation
from tests.e2e.cluster import wait_until
from tests.fakes.origin import HUB_TOKEN, FakeHub, OriginRequest, OriginResponse
from tests.gateway.conftest import GatewayClient

_CONFIG = """\
[gateway]
listen = "127.0.0.1:0"
hub_origin = "http://hub.example"
oci_origins = ["http://registry.example"]
s3_origins = ["http://s3.example/mirrored"]
"""
_CONTENT = b'{"tags": ["v1"]}'
_DIGEST = f"sha256:{hashlib.sha256(_CONTENT).hexdigest()}"
_MD5 = hashlib.md5(_CONTENT).hexdigest()
_HEADERS = {"content-type": "text/plain", "cache-control": "no-cache", "x-amz-meta-color": "red"}
_MIRRORED_FILE_COUNT = 4
_MIN_PART_BYTES = 5 * 2**20
_CLAIM = build_claim_name(TaskQuery("me/created", "tag")).cid


class _Origins(FakeHub):
    """Every origin, as a proxy. A mirrored name depends on the address, which must not vary."""

    def route(self, request: OriginRequest) -> OriginResponse:
        url = urlsplit(request.path)
        self.log.clear()  # The Hub would report its length as a number of downloads.
        if url.hostname == "hub.example":
            return super().route(replace(request, path=url.path))
        headers = {"etag": f'"{_MD5}"', "last-modified": "Mon, 01 Jan 2024 00:00:00 GMT"}
        return OriginResponse(200, _CONTENT, _HEADERS | headers, is_file=True)


class _Recorder:
    """Uses each feature of a node that stores something."""

    def __init__(self, machine: Installation) -> None:
        self._machine = machine
        self._directory = machine.home.parent
        self._gateway = GatewayClient(Mock(home=machine.home))
        self._random_ids: dict[str, str] = {}
        self._found: dict[str, Any] = {}

    def record(self) -> dict[str, Any]:
        self._use_mirrors()
        self._use_bucket()
        self._upload_two_parts()
        self._use_registry()
        self._use_invite()
        # A mirror responds before it has stored the file.
        wait_until(self._has_stored_mirrored_files, "the mirrored files are stored")
        self._use_library()
        self._use_stat_caches()
        self._read_content_ids()
        self._read_home()
        text = json.dumps(self._found)
        for placeholder, value in self._random_ids.items():
            text = text.replace(value, placeholder)
        return dict(json.loads(text))

    def _request(self, method: str, path: str, body: bytes = b"", **headers: str) -> bytes:
        response = self._gateway(method, path, body, headers)
        assert response.status < 300, (path, response)
        if "etag" in response.headers:
            self._found[f"ETag of {method} {path}"] = response.headers["etag"]
        return response.body

    def _use_mirrors(self) -> None:
        self._request("GET", "/me/model/resolve/main/file")
        self._request("GET", "/me/gated/resolve/main/file", authorization=f"Bearer {HUB_TOKEN}")
        for path in ("manifests/v1", f"blobs/{_DIGEST}", "tags/list"):
            self._request("GET", f"/v2/registry.example/app/{path}")
        self._request("GET", "/s3/mirrored/a%20key")

    def _use_bucket(self) -> None:
        self._request("PUT", "/s3/bucket")
        self._request("PUT", "/s3/bucket/folder/")
        self._request("MKCOL", "/cache/collection")
        for path in ("/s3/bucket/a%20key", "/cache/a%20file", "/cache/build-cache/file"):
            self._request("PUT", path, _CONTENT, **_HEADERS)
        headers = _HEADERS | {"x-amz-checksum-algorithm": "CRC32"}
        for key in ("unfinished", "finished"):
            created = self._request("POST", f"/s3/bucket/{key}?uploads", b"", **headers).decode()
            (upload_id,) = re.findall("<UploadId>([0-9a-f]{32})<", created)
            self._random_ids[key.upper()] = upload_id
            upload = f"/s3/bucket/{key}?uploadId={upload_id}"
            self._request("PUT", f"{upload}&partNumber=12", _CONTENT)
        part = f"<Part><PartNumber>12</PartNumber><ETag>{_MD5}</ETag></Part>"
        body = f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>"
        self._request("POST", upload, body.encode())
        self._request("GET", "/s3/bucket/finished")

    def _upload_two_parts(self) -> None:
        """Record how the sizes and the checksums of several parts are joined."""
        path, headers = "/s3/bucket/parts", {"x-amz-checksum-algorithm": "CRC32"}
        created = self._request("POST", f"{path}?uploads", b"", **headers).decode()
        (upload_id,) = re.findall("<UploadId>([0-9a-f]{32})<", created)
        self._random_ids["PARTS"] = upload_id
        upload, parts = f"{path}?uploadId={upload_id}", ""
        for number, content in enumerate((make_noise(_MIN_PART_BYTES), _CONTENT), start=1):
            self._request("PUT", f"{upload}&partNumber={number}", content)
            etag = hashlib.md5(content).hexdigest()
            parts += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
        body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"
        self._request("POST", upload, body.encode())

    def _use_registry(self) -> None:
        self._request("POST", f"/v2/team/app/blobs/uploads/?digest={_DIGEST}", _CONTENT)
        image = json.dumps({"config": {"digest": _DIGEST}, "subject": {"digest": _DIGEST}})
        self._request("PUT", "/v2/team/app/manifests/v1?ns=Other.example:5000", image.encode())

    def _use_invite(self) -> None:
        code = self._machine.run("cluster", "invite", "--read-only", "--uses", "1")["code"]
        invite, home = parse_invite_token(code), Home(self._directory / "invited")
        home.prepare()
        credentials, _ = request_admission(home, invite)
        self._random_ids |= {
            "CLUSTER": credentials.cluster_id.hex(),
            "INVITE": invite.token[:INVITE_ID_BYTES].hex(),
            "NODE": Identity(ensure_node_key_seed(home)).node_id.hex(),
        }
        seed = bytes.fromhex((self._machine.home / "recovery.key").read_text())
        self._found["recovery.key is the root's seed"] = (
            Identity(seed).public_key == credentials.root_key
        )

    def _use_library(self) -> None:
        def create(path: Path) -> None:
            self._read_entries()  # The claim exists only during this call.
            path.mkdir()
            (path / "file").write_bytes(_CONTENT)

        with Cache(self._machine.home, start=False) as cache:
            cache.get_or_create("me/created", create, "tag")
            cache.pin("me/created", "tag")
            digest = cache.stat("me/created", "tag").digest
        self._random_ids["TREE"] = digest.removeprefix("tree:")[:40]
        self._request("GET", "/me/created/resolve/tag/file")
        revision = self._request("GET", "/api/models/me/created/revision/tag")
        self._found["Hub commit"] = json.loads(revision)["sha"]

    def _use_stat_caches(self) -> None:
        home, output = Home(self._machine.home), self._directory / "output"
        self._machine.run("export", "me/created", output, "--tag", "tag")
        digest = self._machine.run("import", output)["digest"]
        exported = DeleteRecordFile(home, output).load()
        self._found["stat cache of an export"] = [
            exported.cid,
            *map(os.fsdecode, exported.top_names),
        ]
        base = StatCacheFile(home, "import", output).load().base
        self._found["stat cache of an import"] = base.decode().replace(digest, "DIGEST")

    def _read_content_ids(self) -> None:
        """Record the ids by which a later export recognises the files that it need not write."""
        source = self._directory / "model"
        source.mkdir()
        (source / "small").write_bytes(_CONTENT)
        (source / "large").write_bytes(make_noise(LARGE_FILE_BYTES))
        for name, path in {"directory": source, "file": source / "large"}.items():
            output = self._directory / f"exported-{name}"
            self._machine.run("import", path, "--cid", name)
            self._machine.run("export", name, output)
            cache = StatCacheFile(Home(self._machine.home), "export", output).load()
            self._found[f"content ids of an exported {name}"] = {
                os.fsdecode(relative_path): file.content_id.hex()
                for relative_path, file in (cache.files | cache.unsynced_files).items()
            }

    def _has_stored_mirrored_files(self) -> bool:
        self._read_entries()
        mirrored = [entry for name, entry in self._found.items() if name.startswith(MIRROR_PREFIX)]
        return (
            sum(entry["content"] == json.loads(_CONTENT) for entry in mirrored)
            >= _MIRRORED_FILE_COUNT
        )

    def _read_entries(self) -> None:
        store = self._machine.home / "store"
        index = shutil.copyfile(store / "index", self._directory / "index")
        with closing(WritableCatalog(OsDisk(), index)) as catalog:
            for reference in filter(None, map(catalog.find_current, catalog.list_task_ids())):
                manifest = reference.signed.manifest
                if self._is_being_removed(manifest):
                    continue
                content = None
                if manifest.size and manifest.kind != "tree":
                    location = catalog.get_blob(reference.blob_id).location
                    data = (store / "content" / str(location.file_number)).read_bytes()
                    content = _parse_content(data[location.pack_offset :][: manifest.size])
                self._found[f"{manifest.cid} {manifest.tag}".strip()] = {
                    "kind": manifest.kind,
                    "digest": manifest.digest.partition(":")[0],
                    "metadata": dict(map(_mask_metadata, manifest.metadata)),
                    "content": content,
                }

    def _is_being_removed(self, manifest: Manifest) -> bool:
        is_claim_of_mirror = "nonce" in dict(manifest.metadata) and manifest.cid != _CLAIM
        completed_uploads = self._random_ids["FINISHED"], self._random_ids["PARTS"]
        name = manifest.cid + manifest.tag
        return is_claim_of_mirror or any(upload_id in name for upload_id in completed_uploads)

    def _read_home(self) -> None:
        home = self._machine.home
        self._found["pins.json"] = json.loads((home / "pins.json").read_text())
        self._found["journal of the records"] = min(path.name for path in home.glob("records*"))
        running = read_running_node(Home(home))
        assert running is not None
        self._found["ready line"] = dict.fromkeys(parse_ready_line(running.ready))


def _parse_content(data: bytes) -> Any:
    if len(data) >= _MIN_PART_BYTES:
        return summarize(data)
    try:
        return json.loads(data)
    except ValueError:
        return data.hex()


def _mask_metadata(item: tuple[str, str]) -> tuple[str, str]:
    """Replace a value that varies by its form. The length of a time shows its unit."""
    key, value = item
    if key in ("nonce", "received-at"):
        return key, f"{len(value)} digits"
    if key == "process" and value.isdecimal():
        return key, "decimal"
    return item


def describe_entries() -> dict[str, Any]:
    with temporary_directory() as directory, _Origins({"file": _CONTENT}) as origins:
        machine = Installation(directory / "home")
        machine.home.mkdir(0o700)
        (machine.home / "config.toml").write_text(_CONFIG)
        environment = {
            "http_proxy": origins.address,
            "no_proxy": "",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        with patch.dict(os.environ, environment):
            machine.run("cluster", "init", "--listen", "127.0.0.1:0")
        try:
            return _Recorder(machine).record()
        finally:
            machine.run("node", "stop")
