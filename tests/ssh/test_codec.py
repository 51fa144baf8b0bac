"""Tests for the framing of messages."""

import msgspec
import pytest
from msgspec import msgpack

from gossipcache.errors import ProtocolError
from gossipcache.ssh.codec import MessageParser, encode_message
from gossipcache.ssh.messages.common import Hello, Message
from gossipcache.ssh.messages.send import Receiving

MARKER = b"gossipcache-message:"


def test_parser_skips_noise_and_joins_split_messages() -> None:
    sent: list[Message] = [Hello(), Receiving(1)]
    data = b"Last login\n\xffWelcome!" + b"".join(map(encode_message, sent))
    parser = MessageParser(100, is_from_host=True)
    assert [found for byte in data for found, _ in parser.feed(bytes([byte]))] == sent


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        msgpack.encode({"type": "Nonsense"}),
        msgpack.encode({"type": "Done", "deleted": -1}),
        msgpack.encode({"type": "Hello", "deep": 0})[:-1] + b"\x91" * 100_000,
        b"\xa1\xff",
    ],
    ids=range(5),
)
def test_parser_rejects_malformed_message(payload: bytes) -> None:
    with pytest.raises(ProtocolError):
        MessageParser(2**20, is_from_host=True).feed(MARKER + len(payload).to_bytes(4) + payload)


@pytest.mark.parametrize("data", [bytes(200), MARKER + (101).to_bytes(4)], ids=["noise", "message"])
def test_parser_rejects_endless_data(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        MessageParser(100).feed(data)


@pytest.mark.parametrize(
    "fields",
    [
        {"type": "Serve", "name": "", "positions": [0] * (2**22 + 1), "leaf_digests": b""},
        {"type": "AskReport"},
        {"type": "Relayed", "login": 0, "message": {"type": "Inspect"}},
    ],
    ids=["too many items", "only the sender's", "relayed from another protocol"],
)
def test_parser_refuses_message_that_no_host_sends(fields: dict[str, object]) -> None:
    payload = msgspec.msgpack.encode(fields)
    frame = b"gossipcache-message:" + len(payload).to_bytes(4) + payload
    with pytest.raises(ProtocolError):
        MessageParser(2**28, is_from_host=True).feed(frame)
