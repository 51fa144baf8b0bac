"""Connection setup, RPC envelopes and reverse dialing.

After mutual TLS authentication, the server sends `Hello` or `HandshakeRefusal` with a 2-byte length
prefix. All further traffic consists of WebSocket messages (RFC 6455). On a control connection, each
is an RPC envelope of at most 66 KiB, with map keys in any order.

A node whose firewall blocks inbound connections is reached by asking it to connect outwards. Every
node stays connected to three schedulers, which forward such requests.
"""

from typing import Annotated, Any, Literal

from msgspec import Meta

from gossipcache.model.ids import MAX_HOST_CHARS, MAX_MEMBER_ADDRESSES
from gossipcache.protocol.codec import Message, NodeIdBytes

MAX_HELLO_BYTES = 1024
RUN_ID_BYTES = 16
MAX_CALL_ID = 2**63 - 1

ConnectionPurpose = Literal["control", "pieces", "upload", "join"]
"""What a connection is used for. With `pieces`, the client downloads. With `upload`, the client
serves pieces, because its firewall blocks inbound connections."""
RefusalCode = Literal["version", "not_permitted", "protocol", "busy"]
CallId = Annotated[int, Meta(ge=1, le=MAX_CALL_ID)]
RpcBody = dict[str, Any]
MemberHosts = Annotated[
    tuple[Annotated[str, Meta(max_length=MAX_HOST_CHARS)], ...],
    Meta(min_length=1, max_length=MAX_MEMBER_ADDRESSES),
]


class Hello(Message, frozen=True, kw_only=True, tag="hello"):
    """The server's acceptance of a connection.

    `run` is a random ID chosen at startup. If a node sees its own key, `run` shows whether it has
    connected to itself or to a clone.
    """

    run: Annotated[bytes, Meta(min_length=RUN_ID_BYTES, max_length=RUN_ID_BYTES)]


class HandshakeRefusal(Message, frozen=True, kw_only=True, tag="refusal"):
    """The server's reason for refusing a connection, sent just before disconnecting."""

    code: RefusalCode
    message: Annotated[str, Meta(max_length=256)]


class RpcRequest(Message, frozen=True, kw_only=True, tag="request"):
    """A request envelope. `id` is unique among the sender's requests on this connection."""

    id: CallId
    body: RpcBody


class RpcResponse(Message, frozen=True, kw_only=True, tag="reply"):
    """A successful response to the request `id`."""

    id: CallId
    body: RpcBody


class RpcFailure(Message, frozen=True, kw_only=True, tag="failure"):
    """An error response to the request `id`. The codes are defined in `gossipcache.errors`.

    The receiver derives any hint from `code`, so that a remote node cannot give users instructions.
    """

    id: CallId
    code: Annotated[str, Meta(max_length=32)]
    message: Annotated[str, Meta(max_length=1024)]


class RpcNotification(Message, frozen=True, kw_only=True, tag="notice"):
    """A one-way message, which gets no response."""

    body: RpcBody


class RpcCancel(Message, frozen=True, kw_only=True, tag="cancel"):
    """A notice that the sender no longer needs a response to its request `id`."""

    id: CallId


RpcEnvelope = RpcRequest | RpcResponse | RpcFailure | RpcNotification | RpcCancel


class ReverseDialRequest(Message, frozen=True, kw_only=True, tag="ask_dial"):
    """A request to a scheduler to have the unreachable node `node` connect back to the sender.

    It fails if `node` is not connected to that scheduler.
    """

    node: NodeIdBytes


class ReverseDialResponse(Message, frozen=True, kw_only=True, tag="dial_asked"):
    """Confirmation that the scheduler has sent `ReverseDialNotification`."""


class ReverseDialNotification(Message, frozen=True, kw_only=True, tag="dial_node"):
    """A scheduler's instruction to connect to `node` at `port` on any of its `hosts`."""

    node: NodeIdBytes
    hosts: MemberHosts
    port: Annotated[int, Meta(ge=1, le=65535)]


class ReverseUploadNotification(Message, frozen=True, kw_only=True, tag="ask_upload"):
    """A child's instruction to an unreachable parent to open a piece connection to the child."""
