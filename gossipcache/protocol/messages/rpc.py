"""What travels on a connection itself: the greeting, and the envelopes of requests.

TLS proves who both nodes are. Then the acceptor speaks first: `Hello` or `HandshakeRefusal`, with its length
before it (2 bytes). All that follows are websocket messages (RFC 6455). On a control connection
these are the envelopes below, at most 66 KiB each, with the keys of maps in any order.

How nodes reach a node behind a firewall that lets no connection in: that node dials instead.

Each node of a cluster keeps connections to three schedulers. So a scheduler can pass the wish on.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

from msgspec import Meta

from gossipcache.protocol.codec import Message
from gossipcache.protocol.manifest import NodeIdBytes

MAX_GREETING_BYTES = 1024
RUN_ID_BYTES = 16
REFUSAL_PREFIX = "the node refused: "
"""Begins the message of an error that a `HandshakeRefusal` brought."""
MAX_CALL_ID = 2**63 - 1

ConnectionPurpose = Literal["control", "pieces", "upload", "join"]
"""`pieces`: the dialler fetches pieces. `upload`: the dialler gives them, since a firewall lets no
connection to it through."""
RefusalCode = Literal["version", "not_permitted", "protocol", "busy"]
CallId = Annotated[int, Meta(ge=1, le=MAX_CALL_ID)]
RpcBody = dict[str, Any]


class Hello(Message, frozen=True, kw_only=True, tag="hello"):
    """From the acceptor: the connection is open. `run` is random and new for each run of a node. By
    this a node that meets its own key knows whether it has dialled itself or a copy."""

    run: Annotated[bytes, Meta(min_length=RUN_ID_BYTES, max_length=RUN_ID_BYTES)]


class HandshakeRefusal(Message, frozen=True, kw_only=True, tag="refusal"):
    """From the acceptor, before it closes the connection: why."""

    code: RefusalCode
    message: Annotated[str, Meta(max_length=256)]


class RpcRequest(Message, frozen=True, kw_only=True, tag="request"):
    """Asks for an answer to `body`. `id` is unique among the sender's requests on this
    connection."""

    id: CallId
    body: RpcBody


class RpcResponse(Message, frozen=True, kw_only=True, tag="reply"):
    """The answer to the receiver's request `id`."""

    id: CallId
    body: RpcBody


class RpcFailure(Message, frozen=True, kw_only=True, tag="failure"):
    """The receiver's request `id` failed with the error `code` (see `gossipcache.errors`).

    The next step for the user comes from the code, since another node must not give users
    instructions.
    """

    id: CallId
    code: Annotated[str, Meta(max_length=32)]
    message: Annotated[str, Meta(max_length=1024)]


class RpcNotification(Message, frozen=True, kw_only=True, tag="notice"):
    """Sends `body` without asking for an answer."""

    body: RpcBody


class RpcCancel(Message, frozen=True, kw_only=True, tag="cancel"):
    """The answer to the sender's request `id` is no longer needed."""

    id: CallId


RpcEnvelope = RpcRequest | RpcResponse | RpcFailure | RpcNotification | RpcCancel


class ReverseDialRequest(Message, frozen=True, kw_only=True, tag="ask_dial"):
    """Any node, to a scheduler: `node` cannot be dialled, so ask it to dial me. Answered by
    `ReverseDialResponse`, or by an error if `node` has no connection to the scheduler."""

    node: NodeIdBytes


class ReverseDialResponse(Message, frozen=True, kw_only=True, tag="dial_asked"):
    """The scheduler has sent `ReverseDialNotification`."""


class ReverseDialNotification(Message, frozen=True, kw_only=True, tag="dial_node"):
    """A scheduler, to a node that is connected to it: dial `node` at this address. `host` is an IP
    address. Not answered."""

    node: NodeIdBytes
    host: Annotated[str, Meta(max_length=45)]
    port: Annotated[int, Meta(ge=1, le=65535)]


class ReverseUploadNotification(Message, frozen=True, kw_only=True, tag="ask_upload"):
    """A child, to a parent that it cannot dial: dial me, and give pieces over that connection. Not
    answered."""
