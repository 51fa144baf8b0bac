"""What stands at the addresses of a code may be somebody else by now."""

from __future__ import annotations

import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from gossipcache.auth.invites import TOKEN_BYTES, InviteToken
from gossipcache.client import enroll
from gossipcache.client.enroll import ALPN, request_admission
from gossipcache.errors import ClusterMismatch, NodeUnreachable
from gossipcache.home.directory import Home
from gossipcache.model.ids import Address
from gossipcache.protocol.codec import Message, encode
from gossipcache.protocol.messages.enrollment import RootCertificateResponse
from gossipcache.protocol.messages.rpc import HandshakeRefusal
from gossipcache.protocol.signing import Identity
from tests.fakes.authority import FakeCluster

NOBODY = Address("127.0.0.1", 1)
OTHER = RootCertificateResponse(certificate=FakeCluster("other").authority.root)


@contextmanager
def stranger(folder: Path, answer: Message, *, pause_s: float = 0.0) -> Iterator[Address]:
    """Gives the same answer to everybody, with a pause after each byte."""
    key = Identity(b"stranger".ljust(32, b"."))
    pem = folder / "stranger.pem"
    pem.write_text(key.private_pem() + FakeCluster("other").credentials(key).chain)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    context.set_alpn_protocols([ALPN])
    data = encode(answer)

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
    ("answer", "pause_s", "reason"),
    [
        (OTHER, 0.0, "another cluster"),
        (HandshakeRefusal(code="not_permitted", message="go away"), 0.0, "not part of a cluster"),
        (RootCertificateResponse(certificate="made up"), 0.0, "not part of a cluster"),
        (OTHER, 0.05, "timed out"),
    ],
)
def test_a_stranger_at_one_address_does_not_hide_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: Message, pause_s: float, reason: str
) -> None:
    monkeypatch.setattr(enroll, "REQUEST_TIMEOUT_S", 0.5)
    home = Home(tmp_path / "home")
    home.prepare()
    with stranger(tmp_path, answer, pause_s=pause_s) as address:
        with pytest.raises(NodeUnreachable) as caught:
            request_admission(home, InviteToken(b"r" * 16, bytes(TOKEN_BYTES), (address, NOBODY)))
        assert reason in caught.value.message
        assert f"{NOBODY}: Connection refused" in caught.value.message


def test_who_has_only_an_address_of_another_cluster_hears_so(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    home.prepare()
    with (
        stranger(tmp_path, OTHER) as address,
        pytest.raises(ClusterMismatch, match="than the invite token"),
    ):
        request_admission(home, InviteToken(b"r" * 16, bytes(TOKEN_BYTES), (address,)))
