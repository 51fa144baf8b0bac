"""Differential tests of the frame scanner against wsproto."""

import random
from collections.abc import Sequence
from itertools import pairwise

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st
from wsproto.connection import Connection, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Event, Ping, Pong
from wsproto.utilities import RemoteProtocolError

from gossipcache.net.frames import FrameError, FrameLimits, FrameScanner, PassthroughData
from gossipcache.net.websocket import encode_frame
from tests.net.test_frames import HTTP_HEAD, scan

PIECE_BYTES = 70_000
Step = tuple[str, bytes | list[bytes]]
parts = st.lists(st.binary(max_size=200), min_size=1, max_size=5)
small_payloads = st.binary(max_size=100)
step_strategy = st.one_of(
    st.tuples(st.just("message"), parts),
    st.tuples(st.just("ping"), small_payloads),
    st.tuples(st.just("pong"), small_payloads),
    st.tuples(st.just("piece"), small_payloads),
)


def make_piece_message(number: int, seed: bytes) -> bytes:
    message: bytes = cbor2.dumps(["piece", number, random.Random(seed).randbytes(PIECE_BYTES)])
    return message


def encode_with_wsproto(steps: Sequence[Step], pings_between: bool) -> bytes:
    """Encode `steps` as a server would, optionally with pings between fragments."""
    server, sent = Connection(ConnectionType.SERVER), bytearray()
    for number, (kind, content) in enumerate(steps):
        if isinstance(content, list):
            for offset, part in enumerate(content):
                last = offset == len(content) - 1
                sent += server.send(BytesMessage(part, message_finished=last))
                if pings_between:
                    sent += server.send(Ping(b"between"))
        elif kind == "piece":
            sent += server.send(BytesMessage(make_piece_message(number, content)))
        else:
            sent += server.send(Ping(content) if kind == "ping" else Pong(content))
    return bytes(sent + server.send(CloseConnection(1000, "done")))


def parse_with_wsproto(data: bytes) -> list[tuple[str, bytes]]:
    """Parse `data` as a client would, reassembling fragmented messages."""
    client, read = Connection(ConnectionType.CLIENT), []
    client.receive_data(data)
    message = b""
    for event in client.events():
        if isinstance(event, BytesMessage):
            message += bytes(event.data)
            if event.message_finished:
                read.append(("message", message))
                message = b""
        else:
            read.append(describe_control_event(event))
    return read


def describe_control_event(event: Event) -> tuple[str, bytes]:
    if isinstance(event, CloseConnection):
        return "close", (event.reason or "").encode()
    assert isinstance(event, Ping | Pong)
    return type(event).__name__.lower(), bytes(event.payload)


def make_scanner(limits: FrameLimits) -> FrameScanner:
    scanner = FrameScanner(allow_pieces=True, expect_masked=False, limits=limits)
    scanner.feed(HTTP_HEAD)
    assert scanner.next_event(0.0) == PassthroughData(HTTP_HEAD)
    return scanner


def split_at(data: bytes, offsets: Sequence[int]) -> list[bytes]:
    edges = [0, *sorted({offset % (len(data) + 1) for offset in offsets}), len(data)]
    return [data[start:end] for start, end in pairwise(edges)]


@pytest.mark.slow
@given(
    st.lists(step_strategy, max_size=6),
    st.lists(st.integers(0, 2**20), max_size=40),
    st.booleans(),
)
def test_scanner_agrees_with_wsproto_on_valid_streams(
    steps: list[Step], offsets: list[int], pings_between: bool
) -> None:
    data = encode_with_wsproto(steps, pings_between)
    scanned = scan(make_scanner(FrameLimits()), split_at(data, offsets))
    expected = parse_with_wsproto(data)
    messages = [content for kind, content in expected if kind == "message"]
    assert scanned.messages == [item for item in messages if len(item) < PIECE_BYTES]
    pieces = [cbor2.dumps(["piece", number, body]) for number, _, body in scanned.pieces]
    assert pieces == [item for item in messages if len(item) >= PIECE_BYTES]
    controls = [item for item in expected if item[0] != "message"]
    assert parse_with_wsproto(bytes(scanned.forwarded)) == controls


@pytest.mark.slow
@given(st.binary(max_size=400), st.lists(st.integers(0, 400), max_size=8))
def test_scanner_rejects_noise_or_agrees_with_wsproto(noise: bytes, offsets: list[int]) -> None:
    try:
        scanned = scan(make_scanner(FrameLimits()), split_at(noise, offsets))
    except FrameError:
        return
    try:
        expected = parse_with_wsproto(noise)
    except RemoteProtocolError:  # an invalid control frame, which we leave to the library
        return
    if not any(kind == "close" for kind, _ in expected):  # wsproto also reports errors as a close
        assert scanned.messages == [content for kind, content in expected if kind == "message"]
        controls = [item for item in expected if item[0] != "message"]
        assert parse_with_wsproto(bytes(scanned.forwarded)) == controls
    assert not scanned.pieces


@pytest.mark.slow
@given(st.lists(step_strategy, min_size=1, max_size=4), st.data())
def test_corrupt_byte_never_yields_more_output_than_input(
    steps: list[Step], data: st.DataObject
) -> None:
    sent = bytearray(encode_with_wsproto(steps, pings_between=False))
    offset = data.draw(st.integers(0, len(sent) - 1))
    sent[offset] ^= data.draw(st.integers(1, 255))
    try:
        scanned = scan(make_scanner(FrameLimits()), [bytes(sent)])
    except FrameError:
        return
    bodies = [body for _, _, body in scanned.pieces]
    assert len(b"".join([scanned.forwarded, *scanned.messages, *bodies])) <= len(sent)


@given(
    st.one_of(small_payloads, st.just(bytes(126)), st.just(b"long" * 20_000)),
    st.binary(min_size=4, max_size=4),
)
def test_wsproto_parses_encoded_frames(message: bytes, mask: bytes) -> None:
    for side, frame in (
        (ConnectionType.CLIENT, encode_frame(message)),
        (ConnectionType.SERVER, encode_frame(message, mask)),
    ):
        reader = Connection(side)
        reader.receive_data(frame)
        parts = [event for event in reader.events() if isinstance(event, BytesMessage)]
        assert b"".join(bytes(part.data) for part in parts) == message
        assert parts[-1].message_finished
