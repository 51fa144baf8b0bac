"""Tests for serving the gateway over HTTPS."""

import datetime
import http.client
import os
import re
import ssl
from collections.abc import Iterator
from ipaddress import IPv4Address
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from gossipcache.daemon.listeners import load_tls_context
from gossipcache.errors import UsageError
from gossipcache.gateway.huggingface.api import TREE_PAGE_SIZE
from gossipcache.testing import cluster
from tests.gateway.conftest import LIMIT_S, GatewayClient
from tests.gateway.huggingface.test_api import import_model

TlsGateway = tuple[GatewayClient, Path]


def create_certificate(folder: Path) -> tuple[Path, Path]:
    """Create a self-signed certificate for 127.0.0.1 and return the PEM certificate and key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "node")])
    now = datetime.datetime.now(datetime.UTC)
    signed = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(
            x509.SubjectAlternativeName([x509.IPAddress(IPv4Address("127.0.0.1"))]), critical=False
        )
        .sign(key, hashes.SHA256())
    )
    cert_path, key_path = folder / "cert.pem", folder / "key.pem"
    cert_path.write_bytes(signed.public_bytes(serialization.Encoding.PEM))
    key_path.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    return cert_path, key_path


@pytest.fixture(scope="module")
def tls_gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsGateway]:
    """Yield an HTTPS gateway and the path of its certificate."""
    cert, key = create_certificate(tmp_path_factory.mktemp("tls"))
    settings = {
        "gateway.listen": "127.0.0.1:0",
        "gateway.cert": str(cert),
        "gateway.key": str(key),
    }
    with cluster(nodes=1, settings=settings) as (node,):
        yield GatewayClient(node), cert


@pytest.fixture
def connection(tls_gateway: TlsGateway) -> Iterator[http.client.HTTPSConnection]:
    gateway, cert = tls_gateway
    context = ssl.create_default_context(cafile=cert)
    connection = http.client.HTTPSConnection(gateway.address, timeout=LIMIT_S, context=context)
    yield connection
    connection.close()


@pytest.mark.slow
def test_upload_and_download_share_one_tls_connection(
    connection: http.client.HTTPSConnection,
) -> None:
    for size in (0, 1, 5 * 2**20 + 1):
        data = os.urandom(size)
        for body in (data, iter([data, b"end"])):
            connection.request("PUT", "/cache/file", body)
            answer = connection.getresponse()
            assert (answer.status, answer.read()) == (201, b"")
            connection.request("GET", "/cache/file")
            assert connection.getresponse().read() == data + (b"" if body is data else b"end")


@pytest.mark.slow
def test_generated_urls_use_https(
    tls_gateway: TlsGateway, connection: http.client.HTTPSConnection
) -> None:
    gateway, _ = tls_gateway
    import_model(gateway.node, "me/model", {str(index): b"" for index in range(TREE_PAGE_SIZE + 1)})
    connection.request("GET", "/api/models/me/model/tree/main")
    assert connection.getresponse().headers["link"].startswith("<https://127.0.0.1:")


def test_plain_http_request_fails_without_affecting_tls_clients(
    tls_gateway: TlsGateway, connection: http.client.HTTPSConnection
) -> None:
    gateway, _ = tls_gateway
    with pytest.raises((http.client.HTTPException, OSError)):
        gateway("GET", "/cache/")
    connection.request("GET", "/cache/")
    assert connection.getresponse().status == 200


def test_load_tls_context_error_identifies_bad_file(tmp_path: Path) -> None:
    cert, key = map(str, create_certificate(tmp_path))
    (tmp_path / "other").mkdir()
    _, other_key = map(str, create_certificate(tmp_path / "other"))
    text, missing = str(tmp_path / "text"), str(tmp_path / "missing")
    Path(text).write_text("no certificate")
    for given, says in (
        ((missing, key), f"cannot read {missing}"),
        ((cert, missing), f"cannot read {missing}"),
        ((cert, other_key), "key values mismatch"),
        ((text, key), f"{text} with private key {key}"),
        ((cert, None), f"{cert} with private key {cert}"),
        ((None, key), "it has no certificate"),
    ):
        with pytest.raises(UsageError, match=re.escape(says)) as caught:
            load_tls_context(*given)
        assert caught.value.hint
    Path(text).write_text(Path(cert).read_text() + Path(key).read_text())
    assert load_tls_context(text, None), "both can be in one file"
