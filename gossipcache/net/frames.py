"""A sans-I/O scanner for incoming WebSocket frames (RFC 6455).

The scanner sits below trio-websocket and enforces limits that the library lacks: frame rate, ping
rate, fragment count and a deadline for partial messages. It reassembles messages and detects piece
frames, so that their payload can be received without passing through the scanner. The HTTP
handshake and control frames pass through to the library unchanged.

As with h11, pass bytes to `FrameScanner.feed` and then call `FrameScanner.next_event`.
"""

from typing import NamedTuple

from msgspec import Struct

from gossipcache.protocol.codec import MAX_MESSAGE_BYTES
from gossipcache.system.rate_limit import TokenBucket

CONTINUATION, TEXT, BINARY, CLOSE, PING, PONG = 0x0, 0x1, 0x2, 0x8, 0x9, 0xA
_FIN_BIT, _RESERVED_BITS, _MASK_BIT = 0x80, 0x70, 0x80
_HTTP_HEAD_END = b"\r\n\r\n"
MAX_FRAME_HEADER_BYTES = 14
MASK_BYTES = 4

PIECE_MARKER = b"\x83\x65piece"
_CBOR_UINT, _CBOR_BYTES = 0, 2
_CBOR_ARGUMENT_WIDTHS = {24: 1, 25: 2, 26: 4, 27: 8}
MAX_PIECE_PREFIX_BYTES = len(PIECE_MARKER) + 9 + 9
MIN_MESSAGE_BYTES_PER_S = 1024
"""A frame that arrives this fast is never late. Uploads may leave it little of a slow link."""


class FrameError(Exception):
    """The peer violated the framing rules or exceeded a limit. `reason` is a metric label."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class FrameLimits(Struct, frozen=True):
    """Per-connection limits on incoming frames. Rates are per second."""

    max_http_head_bytes: int = 8 * 1024
    """Maximum size of the HTTP head in the opening handshake."""
    max_message_bytes: int = MAX_MESSAGE_BYTES
    max_fragments: int = 64
    reassembly_timeout_s: float = 10.0
    """Maximum time between the first and last byte of a message, unless it keeps arriving."""
    frame_rate: float = 20_000.0
    byte_rate: float = 64.0 * 2**20
    """Exceeding the frame or byte rate pauses reading instead of closing the connection."""
    ping_rate: float = 10.0
    ping_burst: float = 100.0


class PassthroughData(Struct, frozen=True):
    """Raw bytes to hand to trio-websocket: the HTTP head or a control frame."""

    data: bytes


class MessageReceived(Struct, frozen=True):
    """A complete binary message, reassembled and unmasked."""

    data: bytes


class PieceStarted(Struct, frozen=True):
    """The start of a piece body of `size` bytes.

    `head` is the part that was already buffered. Read the rest from the stream before feeding the
    scanner again.
    """

    request_id: int
    size: int
    head: bytes


class _FrameHeader(NamedTuple):
    final: bool
    opcode: int
    masked: bool
    size: int
    payload_size: int


class FrameScanner:
    """The parser for the incoming side of one connection, starting at the HTTP head.

    Args:
        allow_pieces: Whether to recognize pieces, to which the message size limit does not apply.
        expect_masked: Whether the peer is a client, which must mask its frames. A server must not.
    """

    def __init__(self, *, allow_pieces: bool, expect_masked: bool, limits: FrameLimits) -> None:
        self._allow_pieces, self._expect_masked, self._limits = allow_pieces, expect_masked, limits
        self._buffer = bytearray()
        self._in_handshake, self._close_received = True, False
        self._pending_header: _FrameHeader | None = None
        """The header of a validated frame whose payload is still incomplete."""
        self._fragment_payloads: list[bytes] = []
        self._fragment_count = 0
        self._message_bytes = 0
        self._message_started_at: float | None = None
        self._ping_bucket = TokenBucket(limits.ping_rate, limits.ping_burst)
        self._frame_bucket = TokenBucket(limits.frame_rate, limits.frame_rate)
        self._byte_bucket = TokenBucket(limits.byte_rate, limits.byte_rate)
        self._uncharged_frames = 0

    def feed(self, data: bytes | bytearray | memoryview) -> None:
        """Buffer received bytes. Anything after a close frame is ignored."""
        if not self._close_received:
            self._buffer += data

    @property
    def has_buffered_data(self) -> bool:
        return bool(self._buffer)

    def next_event(self, now: float) -> PassthroughData | MessageReceived | PieceStarted | None:
        """Return the next event, or None if more data is needed. Raises `FrameError`."""
        if self._in_handshake:
            return self._scan_http_head(now)
        while (header := self._pending_header or self._parse_header()) is not None:
            if self._pending_header is None:
                if self._may_be_piece(header):
                    return self._start_piece(header, now)
                self._validate_frame(header, now)
                self._pending_header = header
            frame_size = header.size + header.payload_size
            if len(self._buffer) < frame_size:
                break
            frame = self._consume_bytes(frame_size)
            self._pending_header = None
            if header.opcode in (CLOSE, PING, PONG):
                if header.opcode == CLOSE:
                    self._close_received = True
                    self._buffer.clear()
                self._update_message_timer(now)
                return PassthroughData(frame)
            message = self._reassemble_message(header, frame)
            if message is not None:
                self._update_message_timer(now)
                return MessageReceived(message)
        self._update_message_timer(now)
        return None

    def charge_rate_limits(self, byte_count: int, now: float) -> float:
        """Charge non-piece traffic to the rate limits, and return the seconds to pause reading."""
        frames, self._uncharged_frames = self._uncharged_frames, 0
        return max(
            self._frame_bucket.consume(frames, now), self._byte_bucket.consume(byte_count, now)
        )

    def message_deadline(self) -> float | None:
        """Return the deadline for completing the partial message, if there is one."""
        if self._message_started_at is None:
            return None
        earned_s = len(self._buffer) // MIN_MESSAGE_BYTES_PER_S
        return self._message_started_at + self._limits.reassembly_timeout_s + earned_s

    def check_message_deadline(self, now: float) -> None:
        """Raise `FrameError` if the partial message has missed its deadline."""
        deadline = self.message_deadline()
        if deadline is not None and now >= deadline:
            raise FrameError("slow", "timed out waiting for the rest of a message")

    def _scan_http_head(self, now: float) -> PassthroughData | None:
        if self._buffer and not self._buffer.startswith((b"G", b"H")):
            raise FrameError("opening", "expected an HTTP GET request or an HTTP response")
        end = self._buffer.find(_HTTP_HEAD_END, 0, self._limits.max_http_head_bytes)
        self._in_handshake = end < 0
        if self._in_handshake and len(self._buffer) >= self._limits.max_http_head_bytes:
            raise FrameError("opening", "HTTP head too long")
        head = (
            None
            if self._in_handshake
            else PassthroughData(self._consume_bytes(end + len(_HTTP_HEAD_END)))
        )
        self._update_message_timer(now)
        return head

    def _consume_bytes(self, count: int) -> bytes:
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        return data

    def _reassemble_message(self, header: _FrameHeader, frame: bytes) -> bytes | None:
        """Add a data frame and return the complete message, or None if more fragments follow."""
        payload = frame[header.size :]
        if header.masked:
            payload = apply_mask(payload, frame[header.size - MASK_BYTES : header.size])
        if header.final and not self._fragment_payloads:
            return payload
        self._fragment_payloads.append(payload)
        if not header.final:
            return None
        message, self._fragment_payloads = b"".join(self._fragment_payloads), []
        return message

    def _parse_header(self) -> _FrameHeader | None:
        buffer = self._buffer
        if len(buffer) < 2:
            return None
        if buffer[0] & _RESERVED_BITS:
            raise FrameError("reserved_bits", "frame has reserved bits set")
        is_masked, length_code = bool(buffer[1] & _MASK_BIT), buffer[1] & 0x7F
        width = {126: 2, 127: 8}.get(length_code, 0)
        size = 2 + width + (MASK_BYTES if is_masked else 0)
        if len(buffer) < size:
            return None
        payload_size = int.from_bytes(buffer[2 : 2 + width], "big") if width else length_code
        if (width == 2 and payload_size < 126) or (width == 8 and payload_size < 2**16):
            raise FrameError("length", "frame length is not minimally encoded")
        return _FrameHeader(
            bool(buffer[0] & _FIN_BIT), buffer[0] & 0x0F, is_masked, size, payload_size
        )

    def _may_be_piece(self, header: _FrameHeader) -> bool:
        """Return whether a frame is a piece, as far as the buffered part of its payload shows."""
        is_unfragmented = header.final and header.opcode == BINARY and not self._fragment_count
        start = self._buffer[header.size : header.size + len(PIECE_MARKER)]
        return (
            self._allow_pieces
            and is_unfragmented
            and not header.masked
            and header.payload_size > len(PIECE_MARKER)
            and PIECE_MARKER.startswith(start)
        )

    def _start_piece(self, header: _FrameHeader, now: float) -> PieceStarted | None:
        try:
            head = self._buffer[header.size : header.size + MAX_PIECE_PREFIX_BYTES]
            prefix = parse_piece_prefix(head)
        except ValueError as error:
            raise FrameError("piece", f"invalid piece: {error}") from error
        if prefix is None:
            self._update_message_timer(now)
            return None
        if prefix.prefix_size + prefix.size != header.payload_size:
            raise FrameError("piece", "piece length does not match frame length")
        del self._buffer[: header.size + prefix.prefix_size]
        self._message_started_at = None
        return PieceStarted(prefix.request_id, prefix.size, self._consume_bytes(prefix.size))

    def _validate_frame(self, header: _FrameHeader, now: float) -> None:
        self._uncharged_frames += 1
        if header.payload_size > self._limits.max_message_bytes:
            raise FrameError("too_large", f"frame too large: {header.payload_size} bytes")
        if header.masked != self._expect_masked:
            raise FrameError("mask", "client frames must be masked and server frames must not be")
        if header.opcode in (CLOSE, PING, PONG):
            if header.payload_size > 125 or not header.final:
                raise FrameError("control_frame", "control frame is fragmented or too long")
            if header.opcode != CLOSE and self._ping_bucket.consume(1, now):
                raise FrameError("ping_flood", "too many pings")
        elif header.opcode in (BINARY, CONTINUATION):
            self._validate_data_frame(header)
        elif header.opcode == TEXT:
            raise FrameError("text", "text messages are not supported")
        else:
            raise FrameError("opcode", f"invalid opcode: {header.opcode}")
        if not self._fragment_count:
            self._message_started_at = None

    def _validate_data_frame(self, header: _FrameHeader) -> None:
        if (header.opcode == CONTINUATION) != bool(self._fragment_count):
            raise FrameError("sequence", "message fragments out of order")
        self._fragment_count += 1
        self._message_bytes += header.payload_size
        if self._fragment_count > self._limits.max_fragments:
            raise FrameError("fragments", "message has too many fragments")
        if self._message_bytes > self._limits.max_message_bytes:
            raise FrameError("too_large", "message too large")
        if header.final:
            self._fragment_count = self._message_bytes = 0

    def _update_message_timer(self, now: float) -> None:
        if not (self._buffer or self._fragment_count):
            self._message_started_at = None
        elif self._message_started_at is None:
            self._message_started_at = now


def apply_mask(data: bytes, mask: bytes) -> bytes:
    """Mask or unmask `data` (RFC 6455, section 5.3)."""
    size = len(data)
    repeated = int.from_bytes((mask * (size // MASK_BYTES + 1))[:size])
    return (int.from_bytes(data) ^ repeated).to_bytes(size)


class PiecePrefix(NamedTuple):
    """The CBOR bytes that precede the body in a `["piece", request_id, body]` message.

    Because the body comes last, a sender can write the prefix and then stream the file, and a
    receiver can pick the destination before reading the body. The complete message is still
    valid CBOR in core deterministic encoding (RFC 8949).
    """

    request_id: int
    size: int
    """Length of the piece body in bytes."""
    prefix_size: int
    """Length of the prefix in bytes."""


def encode_piece_prefix(request_id: int, size: int) -> bytes:
    return (
        PIECE_MARKER
        + _encode_cbor_head(_CBOR_UINT, request_id)
        + _encode_cbor_head(_CBOR_BYTES, size)
    )


def parse_piece_prefix(data: bytes | bytearray) -> PiecePrefix | None:
    """Parse the prefix at the start of `data`, or return None if more bytes are needed.

    Raises `ValueError` if `data` does not start with a canonically encoded prefix.
    """
    if data[: len(PIECE_MARKER)] != PIECE_MARKER[: len(data)]:
        raise ValueError("invalid piece prefix")
    request = _decode_cbor_head(data, len(PIECE_MARKER), _CBOR_UINT)
    if request is None:
        return None
    request_id, position = request
    body = _decode_cbor_head(data, position, _CBOR_BYTES)
    if body is None:
        return None
    size, position = body
    return PiecePrefix(request_id, size, position)


def _encode_cbor_head(major: int, value: int) -> bytes:
    if value < 24:
        return bytes((major << 5 | value,))
    # Deterministic encoding requires the shortest of 1, 2, 4 and 8 bytes.
    exponent = ((value.bit_length() - 1) // 8).bit_length()
    return bytes((major << 5 | 24 + exponent,)) + value.to_bytes(1 << exponent, "big")


def _decode_cbor_head(data: bytes | bytearray, start: int, major: int) -> tuple[int, int] | None:
    if len(data) <= start:
        return None
    info = data[start] & 0x1F
    if data[start] >> 5 != major or (info > 23 and info not in _CBOR_ARGUMENT_WIDTHS):
        raise ValueError("invalid piece prefix")
    if info < 24:
        return info, start + 1
    end = start + 1 + _CBOR_ARGUMENT_WIDTHS[info]
    if len(data) < end:
        return None
    value = int.from_bytes(data[start + 1 : end], "big")
    if _encode_cbor_head(major, value) != data[start:end]:
        raise ValueError("CBOR integer is not minimally encoded")
    return value, end
