"""Run the S3 SDKs that are not written in Python, with their defaults.

`make clients` builds them from `sdks/` into the directory that S3_SDKS names. Those that are
missing are skipped.
"""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossipcache.testing import cluster
from tests.gateway.conftest import GatewayClient
from tests.gateway.test_clients import Gateways, run, s3_endpoint, signed_gateways

__all__ = ["signed_gateways"]

pytestmark = [pytest.mark.external, pytest.mark.clients]

SOURCES = Path(__file__).with_name("sdks")
MIRRORED_BUCKET = "mirrored"


def find_sdk(name: str) -> Path:
    path = Path(os.environ.get("S3_SDKS", os.devnull), name)
    if not path.exists():
        pytest.skip(f"{name} is not installed")
    return path


@pytest.fixture(scope="module")
def mirror(signed_gateways: Gateways) -> Iterator[GatewayClient]:
    """Yield a gateway of another cluster, whose origin is the first of `signed_gateways`."""
    origin = f"http://{signed_gateways[0].address}/{MIRRORED_BUCKET}"
    with cluster(1, {"gateway.listen": "127.0.0.1:0", "gateway.s3_origins": origin}) as (node,):
        yield GatewayClient(node)


@pytest.mark.parametrize("bucket", ["java", MIRRORED_BUCKET])
@pytest.mark.parametrize("client", ["sync", "crt", "multipart"])
def test_aws_sdk_for_java(
    signed_gateways: Gateways, mirror: GatewayClient, tmp_path: Path, client: str, bucket: str
) -> None:
    reader = mirror if bucket == MIRRORED_BUCKET else signed_gateways[1]
    run(
        "java", "--class-path", find_sdk("java") / "*", SOURCES / "java" / "Check.java",
        client, s3_endpoint(signed_gateways[0]), s3_endpoint(reader), bucket, tmp_path,
    )  # fmt: skip


def test_minio_go(signed_gateways: Gateways) -> None:
    run(find_sdk("minio-go"), *(gateway.address for gateway in signed_gateways))


@pytest.mark.parametrize("bucket", ["crt", MIRRORED_BUCKET])
def test_aws_crt(
    signed_gateways: Gateways, mirror: GatewayClient, tmp_path: Path, bucket: str
) -> None:
    reader = mirror if bucket == MIRRORED_BUCKET else signed_gateways[1]
    # It is installed apart, because boto3 behaves differently when it finds awscrt.
    run(
        sys.executable, SOURCES / "crt.py", signed_gateways[0].address, reader.address, bucket,
        tmp_path, PYTHONPATH=str(find_sdk("crt")),
    )  # fmt: skip


def test_rclone_backend_suite(
    signed_gateways: Gateways, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    suite = find_sdk("rclone-s3.test")
    (tmp_path / "rclone.conf").write_text(
        "[gateway]\ntype = s3\nprovider = Other\nenv_auth = true\n"
        f"endpoint = {s3_endpoint(signed_gateways[0])}\n"
    )
    (tmp_path / "fstest/testserver/init.d").mkdir(parents=True)  # It looks for servers to start.
    monkeypatch.chdir(tmp_path)
    # Its other tests do not use the remote.
    report = run(
        suite, "-test.v", "-test.run=^TestIntegration$", "-remote=gateway:",
        RCLONE_CONFIG=str(tmp_path / "rclone.conf"),
    )  # fmt: skip
    assert "--- PASS: TestIntegration/FsMkdir/FsPutFiles " in report
