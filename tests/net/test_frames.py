"""Tests for the WebSocket frame scanner."""

from dataclasses import dataclass, field
from itertools import pairwise

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossipcache.net.frames import (
    PIECE_MARKER,
    FrameError,
    FrameLimits,
    FrameScanner,
    MessageReceived,
    PassthroughData,
    PieceStarted,
    apply_mask,
    encode_piece_prefix,
    parse_piece_prefix,
)
from gossipcache.net.websocket import encode_frame_header
from gossipcache.protocol.codec import MAX_MESSAGE_BYTES

HTTP_HEAD = b"HTTP/1.1 101 Switching\r\nUpgrade: websocket\r\n\r\n"
LIMIT = MAX_MESSAGE_BYTES


def make_frame(payload: bytes, first: int = 0x82, mask: bytes = b"") -> bytes:
    header = bytearray(encode_frame_header(len(payload)))
    header[0] = first
    if mask:
        header[1] |= 0x80
    return bytes(header) + mask + (apply_mask(payload, mask) if mask else payload)


def make_piece_frame(request_id: int, data: bytes) -> bytes:
    return make_frame(cbor2.dumps(["piece", request_id, data]))


def make_scanner(*, pieces: bool = True, masked: bool = False) -> FrameScanner:
    found = FrameScanner(allow_pieces=pieces, expect_masked=masked, limits=FrameLimits())
    found.feed(HTTP_HEAD)
    assert found.next_event(0.0) == PassthroughData(HTTP_HEAD)
    return found


@dataclass
class ScanResult:
    forwarded: bytearray = field(default_factory=bytearray)
    messages: list[bytes] = field(default_factory=list)
    pieces: list[tuple[int, int, bytes]] = field(default_factory=list)
    """Tuples of (request ID, number of preceding messages, body)."""


def scan(found: FrameScanner, chunks: list[bytes]) -> ScanResult:
    """Feed `chunks` to the scanner and collect its output."""
    scanned, body, head = ScanResult(), bytearray(), None
    for chunk in chunks:
        missing = 0 if head is None else head.size - len(body)
        body += chunk[:missing]
        found.feed(chunk[missing:])
        while head is None or len(body) == head.size:
            if head is not None:
                scanned.pieces.append((head.request_id, len(scanned.messages), bytes(body)))
                head = None
            event = found.next_event(0.0)
            if event is None:
                break
            match event:
                case PassthroughData(data):
                    scanned.forwarded += data
                case MessageReceived(data):
                    scanned.messages.append(data)
                case PieceStarted():
                    head, body = event, bytearray(event.head)
    return scanned


def split_at(data: bytes, at: list[int]) -> list[bytes]:
    edges = [0, *sorted({offset % (len(data) + 1) for offset in at}), len(data)]
    return [data[start:end] for start, end in pairwise(edges)]


@pytest.mark.slow
@given(
    st.lists(st.binary(max_size=300), max_size=8),
    st.lists(st.integers(0, 2**20), max_size=30),
    st.integers(1, 2**40),
)
def test_scanner_output_is_independent_of_chunking(
    messages: list[bytes], offsets: list[int], request_id: int
) -> None:
    body, ping = bytes(range(256)) * 265, make_frame(b"ping", 0x89)
    before = b"".join(make_frame(message) for message in messages)
    after = make_frame(b"a", 0x02) + ping + make_frame(b"b", 0x80)
    scanned = scan(
        make_scanner(), split_at(before + make_piece_frame(request_id, body) + after, offsets)
    )
    assert scanned.messages == [*messages, b"ab"]
    assert scanned.forwarded == ping
    assert scanned.pieces == [(request_id, len(messages), body)]


@pytest.mark.slow
@given(
    st.lists(st.binary(max_size=300), max_size=8),
    st.lists(st.integers(0, 2**12), max_size=30),
    st.binary(min_size=4, max_size=4),
)
def test_scanner_unmasks_messages_but_not_passthrough_frames(
    messages: list[bytes], offsets: list[int], mask: bytes
) -> None:
    ping = make_frame(b"ping", 0x89, mask)
    sent = b"".join(make_frame(message, mask=mask) + ping for message in messages)
    scanned = scan(make_scanner(masked=True), split_at(sent, offsets))
    assert scanned.messages == messages
    assert scanned.forwarded == ping * len(messages)


CBOR_BOUNDARIES = [0, 23, 24, 255, 256, 65535, 65536]


@pytest.mark.parametrize("size", CBOR_BOUNDARIES)
@pytest.mark.parametrize("request_id", [*CBOR_BOUNDARIES, 2**32 - 1, 2**32, 2**63 - 1])
def test_piece_prefix_matches_cbor2_encoding(request_id: int, size: int) -> None:
    prefix = encode_piece_prefix(request_id, size)
    assert prefix + bytes(size) == cbor2.dumps(["piece", request_id, bytes(size)])
    assert parse_piece_prefix(prefix) == (request_id, size, len(prefix))
    assert all(parse_piece_prefix(prefix[:count]) is None for count in range(len(prefix)))


@given(st.binary(max_size=30))
def test_parse_piece_prefix_accepts_only_canonical_encoding(data: bytes) -> None:
    try:
        prefix = parse_piece_prefix(b"\x83\x65piece" + data)
    except ValueError:
        return
    if prefix is not None:
        canonical = encode_piece_prefix(prefix.request_id, prefix.size)
        assert canonical == (b"\x83\x65piece" + data)[: prefix.prefix_size]


OVERSIZED_PAYLOAD = bytes(LIMIT + 1)
INVALID_FRAMES = {
    "reserved_bits": make_frame(b"x", 0xC2),
    "length": bytes((0x82, 126)) + (5).to_bytes(2, "big"),
    "length of 8 bytes": bytes((0x82, 127)) + (2**16 - 1).to_bytes(8, "big"),
    "mask": make_frame(b"x", mask=b"mask"),
    "too_large": make_frame(OVERSIZED_PAYLOAD, mask=b"mask"),
    "too_large and unmasked": make_frame(OVERSIZED_PAYLOAD),
    "piece": make_frame(PIECE_MARKER + OVERSIZED_PAYLOAD),
    "control_frame": make_frame(bytes(126), 0x89),
    "text": make_frame(b"text", 0x81),
    "opcode": make_frame(b"", 0x83),
    "sequence": make_frame(b"", 0x80),
    "fragments": make_frame(b"", 0x02) + make_frame(b"", 0x00) * 64,
    "ping_flood": make_frame(b"", 0x89) * 101,
}


@pytest.mark.parametrize("reason", INVALID_FRAMES)
def test_invalid_frame_raises_with_reason(reason: str) -> None:
    with pytest.raises(FrameError) as caught:
        scan(make_scanner(), [INVALID_FRAMES[reason]])
    assert caught.value.reason == reason.partition(" ")[0]


@pytest.mark.parametrize(
    "bad",
    [
        make_frame(encode_piece_prefix(1, LIMIT) + bytes(LIMIT + 1)),
        make_frame(b"\x83\x65piece\x18\x01" + b"\x5a" + LIMIT.to_bytes(4, "big") + bytes(LIMIT)),
        make_frame(b"\x82" + bytes(LIMIT + 9)),
        make_frame(encode_piece_prefix(1, LIMIT) + bytes(LIMIT), first=0x02),
    ],
    ids=["wrong-length", "non-minimal-integer", "wrong-array", "fragmented"],
)
def test_oversized_frame_is_rejected_unless_valid_piece(bad: bytes) -> None:
    with pytest.raises(FrameError):
        scan(make_scanner(), [bad])


def test_unmasked_client_frame_is_rejected() -> None:
    with pytest.raises(FrameError) as caught:
        scan(make_scanner(masked=True), [make_frame(b"x")])
    assert caught.value.reason == "mask"


@pytest.mark.parametrize("reason", ["text", "mask", "control_frame"])
def test_invalid_frame_is_rejected_before_payload_completes(reason: str) -> None:
    with pytest.raises(FrameError):
        scan(make_scanner(), [INVALID_FRAMES[reason][:-1]])


def test_oversized_frame_is_rejected_early_when_pieces_are_disabled() -> None:
    with pytest.raises(FrameError) as caught:
        scan(make_scanner(pieces=False), [make_piece_frame(1, OVERSIZED_PAYLOAD)[:10]])
    assert caught.value.reason == "too_large"


def test_message_at_size_limit_is_accepted() -> None:
    unfragmented, largest = make_frame(bytes(LIMIT)), bytes(LIMIT)
    parts = make_frame(bytes(LIMIT - 1), 0x02) + make_frame(bytes(1), 0x80)
    assert scan(make_scanner(), [unfragmented, parts]).messages == [largest, largest]


def test_size_limit_applies_to_sum_of_fragments() -> None:
    parts = make_frame(bytes(40_000), 0x02) + make_frame(bytes(40_000), 0x80)
    with pytest.raises(FrameError) as caught:
        scan(make_scanner(), [parts])
    assert caught.value.reason == "too_large"


def test_oversized_http_head_is_rejected() -> None:
    found = FrameScanner(allow_pieces=True, expect_masked=False, limits=FrameLimits())
    found.feed(b"GET / HTTP/1.1\r\n" + b"a: b\r\n" * 2000)
    with pytest.raises(FrameError, match="head"):
        found.next_event(0.0)


@pytest.mark.parametrize(
    "half", [[make_frame(b"part")[:-1]], [make_frame(b"part", 0x02), make_frame(b"", 0x89)]]
)
def test_partial_message_deadline_is_not_extended_by_pings(half: list[bytes]) -> None:
    found = make_scanner()
    assert found.message_deadline() is None
    scan(found, half)
    assert found.message_deadline() == 10.0
    found.check_message_deadline(9.9)
    with pytest.raises(FrameError) as caught:
        found.check_message_deadline(10.0)
    assert caught.value.reason == "slow"


def test_complete_message_clears_deadline() -> None:
    found = make_scanner()
    scan(found, [make_frame(b"part", 0x02), make_frame(b"end", 0x80)])
    assert found.message_deadline() is None


def test_pings_beyond_burst_limit_are_rejected() -> None:
    found, ping = make_scanner(), make_frame(b"", 0x89)
    assert scan(found, [ping * 100]).forwarded == ping * 100
    with pytest.raises(FrameError, match="pings"):
        scan(found, [ping])


def test_piece_starts_as_soon_as_prefix_arrives() -> None:
    """This lets the entire body bypass the event loop."""
    found, head = make_scanner(), make_piece_frame(7, OVERSIZED_PAYLOAD)[: -len(OVERSIZED_PAYLOAD)]
    found.feed(head[:-1])
    assert found.next_event(0.0) is None
    found.feed(head[-1:])
    assert found.next_event(0.0) == PieceStarted(7, len(OVERSIZED_PAYLOAD), b"")


def test_piece_body_is_exempt_from_message_deadline() -> None:
    found, sent = make_scanner(), make_piece_frame(7, OVERSIZED_PAYLOAD)
    found.feed(sent[:2])
    assert found.next_event(0.0) is None
    found.feed(sent[2:])
    assert found.next_event(1.0) == PieceStarted(7, len(OVERSIZED_PAYLOAD), OVERSIZED_PAYLOAD)
    assert found.message_deadline() is None


@pytest.mark.slow
def test_exceeding_frame_rate_pauses_reading() -> None:
    found = make_scanner()
    for _ in range(2):
        scan(found, [make_frame(b"x") * 15_000])
        pause_s = found.charge_rate_limits(45_000, now=0.0)
    assert pause_s == pytest.approx(10_000 / 20_000, rel=0.01)
