"""Which certificates a mirror accepts. Their CA has no key usage, like that of `openssl req`."""

import ssl
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from pathlib import Path

import httpx2
import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from gossipcache.gateway.mirror.tls import create_http_client


def issue(
    name: str,
    issuer: str,
    key: Ed25519PrivateKey,
    ca_key: Ed25519PrivateKey,
    extension: x509.ExtensionType,
) -> bytes:
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string(f"CN={issuer}"),
        subject_name=x509.Name.from_rfc4514_string(f"CN={name}"),
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - timedelta(days=1),
        not_valid_after=now + timedelta(days=1),
    )
    signed = builder.add_extension(extension, critical=False).sign(ca_key, None)
    return signed.public_bytes(Encoding.PEM)


def create_ca(path: Path) -> Ed25519PrivateKey:
    key = Ed25519PrivateKey.generate()
    path.write_bytes(
        issue(path.name, path.name, key, key, x509.BasicConstraints(ca=True, path_length=None))
    )
    return key


class EmptyPage(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(204)
        self.end_headers()


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Yield the URL of a server whose CA is in SSL_CERT_FILE."""
    for scheme in ("http", "https", "all", "no"):
        monkeypatch.delenv(f"{scheme}_proxy", raising=False)
        monkeypatch.delenv(f"{scheme.upper()}_PROXY", raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca"))
    key = Ed25519PrivateKey.generate()
    address = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    pem = issue("server", "ca", key, create_ca(tmp_path / "ca"), address)
    pem += key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (tmp_path / "server").write_bytes(pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server")
    with ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"https://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def is_untrusted(error: BaseException | None) -> bool:
    while error is not None and not isinstance(error, ssl.SSLCertVerificationError):
        error = error.__cause__ or error.__context__
    return error is not None


async def fetch_status(url: str) -> int:
    async with create_http_client(httpx2.Timeout(30), httpx2.Limits()) as client:
        return (await client.get(url)).status_code


async def test_client_accepts_private_ca_that_strict_verification_refuses(url: str) -> None:
    async with httpx2.AsyncClient() as strict:
        with pytest.raises(httpx2.ConnectError, check=is_untrusted):
            await strict.get(url)
    assert await fetch_status(url) == 204


async def test_client_accepts_ca_directory_beside_ca_file(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "ca").rename(tmp_path / "ca.pem")
    await trio.run_process(["openssl", "rehash", str(tmp_path)])
    create_ca(tmp_path / "other")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "other"))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    assert await fetch_status(url) == 204


async def test_client_accepts_private_ca_of_proxy(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTP_PROXY", url)
    assert await fetch_status(url.replace("https", "http")) == 204  # Only a proxy gets TLS.


@pytest.mark.parametrize("exempt", ["*", "127.0.0.1"])
async def test_client_skips_proxy_when_host_is_exempt(
    url: str, monkeypatch: pytest.MonkeyPatch, exempt: str
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", url)  # It refuses CONNECT.
    monkeypatch.setenv("NO_PROXY", exempt)
    assert await fetch_status(url) == 204


@pytest.mark.parametrize("is_proxy", [False, True])
async def test_client_refuses_other_ca(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_proxy: bool
) -> None:
    create_ca(tmp_path / "ca")
    monkeypatch.setenv("HTTP_PROXY", url)
    with pytest.raises(httpx2.ConnectError, check=is_untrusted):
        await fetch_status(url.replace("https", "http") if is_proxy else url)


async def test_client_refuses_other_host_name(url: str) -> None:
    with pytest.raises(httpx2.ConnectError, check=is_untrusted):
        await fetch_status(url.replace("127.0.0.1", "localhost"))
