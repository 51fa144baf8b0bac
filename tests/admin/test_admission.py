"""Tests for enrollment when an address in the invite token does not admit the node."""

import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from gossipcache.admin import admission as enroll
from gossipcache.admin.admission import ENROLLMENT_ALPN, join_with_secret, request_admission
from gossipcache.auth.invites import SIGNED_CLAIMS_BYTES, InviteToken, parse_invite_token
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import ClusterMismatch, NodeUnreachable, QuorumLost, TimedOut
from gossipcache.home.directory import Home
from gossipcache.home.identity import read_credentials
from gossipcache.model.ids import Address
from gossipcache.node.cluster.enrollment import EnrollmentServer
from gossipcache.protocol.codec import Message, encode
from gossipcache.protocol.messages.enrollment import RootCertificateResponse
from gossipcache.protocol.messages.rpc import HandshakeRefusal
from gossipcache.protocol.signing import Identity
from gossipcache.requests import InviteRequest
from tests.embedded import EmbeddedDaemon
from tests.fakes.authority import FakeCluster

CLOSED_PORT = Address("127.0.0.1", 1)
OTHER_CLUSTER_ROOT = RootCertificateResponse(certificate=FakeCluster("other").authority.root)


@contextmanager
def unrelated_server(
    directory: Path, response: Message, *, pause_s: float = 0.0
) -> Iterator[Address]:
    """Run a TLS server that always sends the same response, sleeping `pause_s` after each byte."""
    key = Identity(b"stranger".ljust(32, b"."))
    pem = directory / "stranger.pem"
    pem.write_text(key.export_private_key_pem() + FakeCluster("other").credentials(key).chain)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    context.set_alpn_protocols([ENROLLMENT_ALPN])
    data = encode(response)

    def serve() -> None:
        with suppress(OSError):
            while True:
                raw, _ = listener.accept()
                with suppress(OSError), context.wrap_socket(raw, server_side=True) as stream:
                    stream.recv(1000)
                    for byte in len(data).to_bytes(4) + data:
                        stream.sendall(bytes((byte,)))
                        time.sleep(pause_s)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield Address(*listener.getsockname())
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


@pytest.mark.parametrize(
    ("response", "pause_s", "reason"),
    [
        (OTHER_CLUSTER_ROOT, 0.0, "another cluster"),
        (HandshakeRefusal(code="not_permitted", message="go away"), 0.0, "not part of a cluster"),
        (RootCertificateResponse(certificate="made up"), 0.0, "not part of a cluster"),
        (OTHER_CLUSTER_ROOT, 0.05, "timed out"),
    ],
)
def test_enrollment_tries_next_address_after_unrelated_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, response: Message, pause_s: float, reason: str
) -> None:
    if pause_s:
        monkeypatch.setattr(enroll, "REQUEST_TIMEOUT_S", 0.5)
    home = Home(tmp_path / "home")
    home.prepare()
    with unrelated_server(tmp_path, response, pause_s=pause_s) as address:
        with pytest.raises(NodeUnreachable) as caught:
            request_admission(
                home,
                InviteToken(
                    b"r" * 16, b"k" * 12, bytes(SIGNED_CLAIMS_BYTES), (address, CLOSED_PORT)
                ),
            )
        assert reason in caught.value.message
        assert f"{CLOSED_PORT}: Connection refused" in caught.value.message


def test_enrollment_raises_cluster_mismatch_when_only_other_cluster_responds(
    tmp_path: Path,
) -> None:
    home = Home(tmp_path / "home")
    home.prepare()
    with (
        unrelated_server(tmp_path, OTHER_CLUSTER_ROOT) as address,
        pytest.raises(ClusterMismatch, match=str(address)),
    ):
        request_admission(
            home, InviteToken(b"r" * 16, b"k" * 12, bytes(SIGNED_CLAIMS_BYTES), (address,))
        )


@pytest.fixture
def secret_path(tmp_path: Path) -> Path:
    path = tmp_path / "secret"
    path.write_text("s" * enroll.MIN_SECRET_LENGTH)
    path.chmod(0o600)
    return path


@pytest.fixture
def degraded_scheduler(
    tmp_path: Path, secret_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[EmbeddedDaemon]:
    """Yield a scheduler that responds, but lacks the quorum to admit a node."""

    async def fail(*_arguments: object) -> None:
        raise QuorumLost("another machine is offline")

    monkeypatch.setattr(EnrollmentServer, "record_invite_use", fail)
    monkeypatch.setattr(enroll, "BUSY_RETRY_TIMEOUT_S", 0.0)
    home = Home(tmp_path / "scheduler")
    join_with_secret(home, secret_path, ())
    with EmbeddedDaemon(home) as scheduler:
        yield scheduler


@pytest.mark.slow
def test_enrollment_times_out_when_scheduler_has_no_quorum(
    tmp_path: Path, degraded_scheduler: EmbeddedDaemon
) -> None:
    invite = ControlClient(degraded_scheduler.home).send(InviteRequest(uses=1))
    home = Home(tmp_path / "home")
    home.prepare()
    with pytest.raises(TimedOut, match="another machine is offline"):
        request_admission(home, parse_invite_token(invite.code))


@pytest.mark.slow
def test_join_with_secret_issues_own_credentials_when_scheduler_has_no_quorum(
    tmp_path: Path, secret_path: Path, degraded_scheduler: EmbeddedDaemon
) -> None:
    home, seed = Home(tmp_path / "home"), degraded_scheduler.node.address
    assert seed is not None
    join_with_secret(home, secret_path, [seed])
    assert read_credentials(home) is not None
