"""Write `messages` to a byte stream, and find them in one.

A message is `_MARKER`, a length of four bytes, and MessagePack. Both sides run the same build, so
the format has no version.
"""

import msgspec

from gossipcache.errors import ProtocolError
from gossipcache.ssh.messages import add, common, export, send
from gossipcache.ssh.messages.common import MAX_TEXT_CHARS, Message, Stripe

_MARKER = b"gossipcache-message:"
"""Precedes each message, because a shell profile may print to stdout, even without a newline."""
_HEADER_BYTES = len(_MARKER) + 4

_FromHost = common.FromHost | send.FromHost | export.FromHost | add.FromHost
"""What we decode of a host's output. A `PathFilter` would make us compile its patterns."""
_ToHost = common.ToHost | send.ToHost | export.ToHost | add.ToHost

_ENCODER = msgspec.msgpack.Encoder()


def encode_message(message: Message) -> bytearray:
    frame = bytearray(_HEADER_BYTES)
    _ENCODER.encode_into(message, frame, _HEADER_BYTES)
    frame[:_HEADER_BYTES] = _MARKER + (len(frame) - _HEADER_BYTES).to_bytes(4)
    return frame


class MessageParser:
    """Finds the messages in a byte stream, and skips everything else.

    Attributes:
        max_message_bytes: Also limits what may be skipped between two messages.
    """

    def __init__(self, max_message_bytes: int, *, is_from_host: bool = False) -> None:
        self.max_message_bytes = max_message_bytes
        self._decoder = msgspec.msgpack.Decoder(_FromHost if is_from_host else _ToHost)
        self._parts: list[bytes] = []
        self._missing_bytes = 0
        """How much must arrive before there is any use in joining the parts."""
        self._skipped_bytes = 0

    def feed(self, data: bytes) -> list[tuple[Message, int]]:
        """Return the messages that `data` completes, with their sizes. Raises `ProtocolError`."""
        self._parts.append(data)
        self._missing_bytes -= len(data)
        if self._missing_bytes > 0:
            return []
        buffer, start = b"".join(self._parts), 0
        messages: list[tuple[Message, int]] = []
        while True:
            start = self._skip_to_marker(buffer, start)
            payload_start = start + _HEADER_BYTES
            size = 0
            if payload_start <= len(buffer):
                size = int.from_bytes(buffer[start + len(_MARKER) : payload_start])
            if max(size, self._skipped_bytes) > self.max_message_bytes:
                raise ProtocolError("invalid message: it is too long")
            end = payload_start + size
            if end > len(buffer):
                self._parts, self._missing_bytes = [buffer[start:]], end - len(buffer)
                return messages
            messages.append((self._decode(memoryview(buffer)[payload_start:end]), size))
            start, self._skipped_bytes = end, 0
            if isinstance(messages[-1][0], Stripe):
                self._parts = [buffer[start:]]
                return messages

    def take_unparsed(self) -> bytes:
        """Return the bytes that have followed `Stripe`, and start afresh."""
        parts, self._parts = self._parts, []
        return b"".join(parts)

    def _skip_to_marker(self, buffer: bytes, start: int) -> int:
        found = buffer.find(_MARKER, start)
        if found < 0:  # The end may be the first part of one.
            found = max(start, len(buffer) - len(_MARKER) + 1)
        self._skipped_bytes += found - start
        return found

    def _decode(self, payload: memoryview) -> Message:
        try:
            message: Message = self._decoder.decode(payload)
        except (ValueError, msgspec.DecodeError, RecursionError) as error:
            raise ProtocolError(f"invalid message: {str(error)[:MAX_TEXT_CHARS]}") from error
        return message
