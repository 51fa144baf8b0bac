"""Tests for the framing of messages."""

from __future__ import annotations

import pytest

from gossipcache.errors import ProtocolError
from gossipcache.ssh import messages
from gossipcache.ssh.messages import MessageParser, encode_message


def test_parser_skips_noise_and_joins_split_lines() -> None:
    sent: list[messages.Message] = [messages.Hello(), messages.Receiving(1)]
    data = b"Last login\n\xffWelcome!" + b"".join(map(encode_message, sent))
    parser = MessageParser(100)
    assert [found for byte in data for found in parser.feed(bytes([byte]))] == sent


@pytest.mark.parametrize(
    "payload",
    [b"{", b'{"type":"Nonsense"}', b'{"type":"Done","deleted":-1}', b"[" * 100_000, b'"\xff"'],
    ids=range(5),
)
def test_parser_rejects_malformed_message(payload: bytes) -> None:
    with pytest.raises(ProtocolError):
        MessageParser(100).feed(b"gossipcache-message:" + payload + b"\n")


def test_parser_rejects_endless_line() -> None:
    with pytest.raises(ProtocolError):
        MessageParser(100).feed(bytes(101))
