"""Tests that a copy through a gateway is open to no more people than its source."""

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossipcache.gateway.s3.multipart import MIN_PART_BYTES
from gossipcache.testing import cluster
from tests.gateway.conftest import GatewayClient
from tests.gateway.s3.test_api import xml_texts

pytestmark = pytest.mark.slow

MODES = {"open": 0o644, "group": 0o640, "private": 0o600, "closed/open": 0o644}
on_each_source = pytest.mark.parametrize(
    ("source", "mode"),
    [("data/open", 0o644), ("data/group", 0o640), ("data/private", 0o600),
     ("data/closed/open", 0o600), ("single", 0o600)],
)  # fmt: skip


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayClient]:
    root = tmp_path_factory.mktemp("modes")
    root.chmod(0o755)
    (root / "closed").mkdir(0o700)
    for name, mode in MODES.items():
        (root / name).write_bytes(bytes(MIN_PART_BYTES))
        (root / name).chmod(mode)
    umask = os.umask(0o022)
    try:
        with cluster(1, {"gateway.listen": "127.0.0.1:0"}) as (node,):
            for bucket, spread in (("team", False), ("spread", True)):
                node.import_file(root, f"{bucket}/data", spread=spread)
                node.import_file(root / "private", f"{bucket}/single", spread=spread)
            yield GatewayClient(node)
    finally:
        os.umask(umask)


def export_mode(gateway: GatewayClient, name: str, output: Path) -> int:
    gateway.node.export(name, output)
    return stat.S_IMODE(output.stat().st_mode)


@on_each_source
@pytest.mark.parametrize("bucket", ["team", "spread"])
def test_copy_object_keeps_mode(
    gateway: GatewayClient, tmp_path: Path, bucket: str, source: str, mode: int
) -> None:
    headers = {"x-amz-copy-source": f"{bucket}/{source}", "x-amz-checksum-algorithm": "SHA256"}
    assert gateway("PUT", f"/s3/s3copy/{bucket}/{source}", None, headers).status == 200
    assert export_mode(gateway, f"s3copy/{bucket}/{source}", tmp_path / "copy") == mode


@on_each_source
def test_webdav_copy_keeps_mode(
    gateway: GatewayClient, tmp_path: Path, source: str, mode: int
) -> None:
    headers = {"Destination": f"/cache/dav/{source}"}
    assert gateway("COPY", f"/cache/team/{source}", None, headers).status == 201
    assert export_mode(gateway, f"dav/{source}", tmp_path / "copy") == mode


@on_each_source
def test_multipart_copy_keeps_strictest_mode_of_its_parts(
    gateway: GatewayClient, tmp_path: Path, source: str, mode: int
) -> None:
    url = f"/s3/parts/{source}"
    (upload_id,) = xml_texts(gateway("POST", f"{url}?uploads"), "UploadId")
    url, rows = f"{url}?uploadId={upload_id}", ""
    for number, name in enumerate(("data/open", source, "data/open"), 1):
        headers = {"x-amz-copy-source": f"team/{name}"}
        (etag,) = xml_texts(gateway("PUT", f"{url}&partNumber={number}", None, headers), "ETag")
        rows += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
    body = f"<CompleteMultipartUpload>{rows}</CompleteMultipartUpload>"
    assert gateway("POST", url, body.encode()).status == 200
    assert export_mode(gateway, f"parts/{source}", tmp_path / "copy") == mode
