"""Decode the traffic between simulated nodes for the event log.

The wiretap is passive and is installed only when a report is requested.
"""

import itertools
import re
from collections.abc import Callable, Iterator
from typing import Any

import cbor2

from gossipcache.errors import ProtocolError
from gossipcache.model.ids import NodeId
from gossipcache.net.frames import PIECE_MARKER
from gossipcache.protocol.codec import decode
from gossipcache.protocol.messages.diagnostics import DialBackDatagram
from gossipcache.protocol.messages.membership import (
    Ack,
    Datagram,
    Gossip,
    IndirectPing,
    MemberRecord,
    Ping,
)
from gossipcache.protocol.signing import Signed
from sim.cluster.event_log import EventLog, MessageEvent
from sim.cluster.light_transport import ControlFrame, PieceFragment
from sim.cluster.security import DATAGRAM_OVERHEAD_BYTES

_DATAGRAM_TYPES: Any = Datagram | DialBackDatagram
_HTTP_HEAD_END = b"\r\n\r\n"
"""Marks the end of the HTTP headers in the WebSocket handshake."""
_OPCODE_BINARY = 2
_ROUTINE_MESSAGE_KINDS = ("link-ping", "link-pong", "heartbeat", "heartbeat_reply", "request_piece")


class Wiretap:
    """A trace tap that records each delivered message in an `EventLog`."""

    def __init__(
        self, event_log: EventLog, name_of: Callable[[str], str], *, is_light: bool = False
    ) -> None:
        """Create a wiretap.

        `name_of` maps a hex node ID or an IP address to a machine name. If `is_light` is set, each
        stream segment is decoded as one message.
        """
        self._is_light = is_light
        self._event_log = event_log
        self._name_of = name_of
        self._streams: dict[str, _FrameParser] = {}

    def on_delivery(self, kind: str, where: str, data: bytes, sent_s: float, now: float) -> None:
        """Record a delivered datagram or stream segment. `where` has the form `source>target`."""
        source, _, target = where.partition(">")
        if kind == "datagram":
            messages = iter([self._describe_datagram(data)])
        elif self._is_light:
            messages = iter([_describe_segment(data)])
        else:
            messages = self._streams.setdefault(where, _FrameParser()).feed(data)
        names = [self._name_of(address.rpartition(":")[0]) for address in (source, target)]
        for message_kind, size, detail, is_routine in messages:
            self._event_log.record_message(
                MessageEvent(
                    sent_s, now, names[0], names[1], message_kind, size, detail, is_routine
                )
            )

    def _describe_datagram(self, data: bytes) -> tuple[str, int, str, bool]:
        try:
            message = decode(data[DATAGRAM_OVERHEAD_BYTES:], _DATAGRAM_TYPES)
        except ProtocolError:
            return "unreadable datagram", len(data), "", False
        if not isinstance(message, Gossip):
            return _format_kind(message), len(data), "", True
        kind, detail, is_routine = describe_gossip(message, lambda node: self._name_of(node.hex()))
        return kind, len(data), detail, is_routine


def describe_gossip(message: Gossip, name_of: Callable[[NodeId], str]) -> tuple[str, str, bool]:
    """Return a gossip message's kind, a summary of its updates, and whether it is routine."""
    kind = _format_kind(message)
    updates = [_describe_member_record(record) for record in message.records]
    updates += [
        f"{name_of(NodeId(accusation.subject))} {accusation.verdict}, "
        f"reported by {name_of(NodeId(accusation.accuser))}"
        for accusation in message.accusations
    ]
    about = [f"of {name_of(NodeId(message.target))}"] if isinstance(message, IndirectPing) else []
    is_routine = isinstance(message, Ping | Ack) and not updates
    return kind, ", ".join([*about, *updates]), is_routine


def _format_kind(message: Gossip) -> str:
    """Convert the message's class name to lowercase words, such as "indirect ping"."""
    return re.sub(r"\B([A-Z])", r" \1", type(message).__name__).lower()


def _describe_member_record(record: Signed) -> str:
    try:
        member = decode(record.payload, MemberRecord)
    except ProtocolError:
        return "unreadable record"
    return f"{member.name} {member.phase} at incarnation {member.incarnation & 0xFFFFFFFF}"


class _FrameParser:
    """An incremental parser for one direction of a WebSocket connection (RFC 6455)."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._is_open = False

    def feed(self, data: bytes) -> Iterator[tuple[str, int, str, bool]]:
        """Yield (kind, size, detail, is_routine) for each message that `data` completes."""
        self._buffer += data
        if not self._is_open:
            end = self._buffer.find(_HTTP_HEAD_END)
            if end < 0:
                return
            yield "websocket handshake", end + len(_HTTP_HEAD_END), "", False
            del self._buffer[: end + len(_HTTP_HEAD_END)]
            self._is_open = True
        while (frame := self._next_frame()) is not None:
            opcode, payload = frame
            if opcode == _OPCODE_BINARY:
                yield _describe_message(payload)

    def _next_frame(self) -> tuple[int, bytes] | None:
        buffer = self._buffer
        if len(buffer) < 2:
            return None
        width = {126: 2, 127: 8}.get(buffer[1] & 0x7F, 0)
        masked = bool(buffer[1] & 0x80)
        start = 2 + width + (4 if masked else 0)
        size = int.from_bytes(buffer[2 : 2 + width], "big") if width else buffer[1] & 0x7F
        if len(buffer) < start + size:
            return None
        opcode, payload = buffer[0] & 0x0F, bytes(buffer[start : start + size])
        if masked:
            mask = itertools.cycle(buffer[start - 4 : start])
            payload = bytes(byte ^ key for byte, key in zip(payload, mask, strict=False))
        del buffer[: start + size]
        return opcode, payload


def _describe_segment(segment: bytes) -> tuple[str, int, str, bool]:
    if isinstance(segment, PieceFragment):
        return "piece", len(segment), "", True
    if isinstance(segment, ControlFrame):
        return segment.decode(), len(segment), "", True
    # A hello starts with the zero byte of its length prefix; no other message does.
    if segment[:1] in (b"\0", b""):
        return "hello", len(segment), "", True
    return _describe_message(segment)


def _describe_message(payload: bytes) -> tuple[str, int, str, bool]:
    if payload.startswith(PIECE_MARKER):
        return "piece", len(payload), "", True
    try:
        value = cbor2.loads(payload)
    except cbor2.CBORError, ValueError:
        return "unreadable message", len(payload), "", False
    if not isinstance(value, dict):
        return "message", len(payload), "", False
    envelope, body = value.get("t", "message"), value.get("body")
    kind = str(body.get("t", envelope)) if isinstance(body, dict) else str(envelope)
    detail = str(envelope) if isinstance(body, dict) else str(value.get("message", ""))
    return kind, len(payload), detail, kind in _ROUTINE_MESSAGE_KINDS
