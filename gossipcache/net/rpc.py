"""A control connection: many requests, replies and notices at once, both ways.

Each side numbers its own requests. `RpcCore` judges what comes in: which handler it is for, how
many requests may run at once, and whether somebody still waits for a reply. `ControlLink` moves the
bytes and runs the handlers.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar, cast

import msgspec
import trio
from msgspec import Struct

from gossipcache.errors import (
    Busy,
    DuplicateNodeKey,
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    ProtocolError,
    from_code,
)
from gossipcache.net.connection import Connection
from gossipcache.net.interface import Handler
from gossipcache.protocol.codec import (
    MAX_MESSAGE_BYTES,
    Message,
    convert,
    decode_unsigned,
    encode_unsigned,
)
from gossipcache.protocol.messages.rpc import (
    RpcBody,
    RpcCancel,
    RpcEnvelope,
    RpcFailure,
    RpcNotification,
    RpcRequest,
    RpcResponse,
)
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import SourceBudgets

R = TypeVar("R", bound=Message)

IDLE_S = 60.0
"""A connection that carries nothing for this long is closed by the side that dialled."""
LOOK_S = 10.0
"""How often a connection is looked at: whether it is idle, or half-open while somebody waits."""
PONG_TIMEOUT_S = 5.0
ANSWERED_S = 1.0
"""For this long after an answer, a node counts as one that answers."""
OUTBOX_SIZE = 32
MAX_JOINED_BYTES = 16 * 1024
"""So many bytes of messages go out by one write, and the message that passes it."""

MAX_CALLS = 256
"""Requests of the remote that run at once on one connection; further ones are `Busy`."""
MAX_PENDING = 4096
"""Own requests that wait for an answer on one connection."""

_ENVELOPES: Any = RpcEnvelope
Kinds = dict[str, type[Message]]

_log = logging.getLogger(__name__)


class Call(Struct, frozen=True):
    """The remote asks `message`; answer by `reply` or `fail`."""

    call_id: int
    message: Message


class Told(Struct, frozen=True):
    """The remote told `message`."""

    message: Message


class Abandoned(Struct, frozen=True):
    """The remote no longer waits for the answer to `call_id`."""

    call_id: int


class Answered(Struct, frozen=True):
    """The own request `call_id` was answered."""

    call_id: int
    message: Message


class Failed(Struct, frozen=True):
    """The own request `call_id` failed."""

    call_id: int
    error: GossipcacheError


class Send(Struct, frozen=True):
    """Bytes of one message for the remote."""

    data: bytes


class Dropped(Struct, frozen=True):
    """Something was ignored; `reason` is for counting."""

    reason: str


Effect = Call | Told | Abandoned | Answered | Failed | Send | Dropped


def tag_of(kind: type[Message]) -> str:
    """The tag that stands for `kind` on the wire."""
    return str(kind.__struct_config__.tag)


class RpcCore:
    """The state of one connection's requests."""

    def __init__(self, kinds: Kinds) -> None:
        """`kinds`: the messages that have a handler, by tag; may grow until it is first used."""
        self._kinds = kinds
        self._last_id = 0
        self._pending: dict[int, type[Message]] = {}
        self._calls: dict[int, bool] = {}
        """The remote's requests whose work here is not done, and whether an answer is wanted."""

    @property
    def busy(self) -> bool:
        """Whether a request runs in either direction."""
        return bool(self._pending or self._calls)

    def request(self, message: Message, reply: type[Message]) -> tuple[int, bytes]:
        """A new request: its id, and its bytes. Raises `Busy` or `ProtocolError` (too large)."""
        if len(self._pending) >= MAX_PENDING:
            raise Busy("too many requests to one node are waiting")
        call_id = self._last_id + 1
        data = _bounded(RpcRequest(id=call_id, body=_body(message)))
        self._last_id = call_id
        self._pending[call_id] = reply
        return call_id, data

    def notice(self, message: Message) -> bytes:
        """The bytes of a notice. Raises `ProtocolError` if it is too large."""
        return _bounded(RpcNotification(body=_body(message)))

    def abandon(self, call_id: int) -> list[Effect]:
        """Nobody waits for `call_id` any more."""
        if self._pending.pop(call_id, None) is None:
            return []
        return [Send(encode_unsigned(RpcCancel(id=call_id)))]

    def reply(self, call_id: int, message: Message | None) -> list[Effect]:
        """The handler's answer to the remote's request `call_id`; it counts until `done`."""
        if message is None:
            return self.fail(call_id, GossipcacheError("the node gave no answer"))
        try:
            data = _bounded(RpcResponse(id=call_id, body=_body(message)))
        except ProtocolError as error:
            return self.fail(call_id, error)
        return self._wanted(call_id, data)

    def fail(self, call_id: int, error: GossipcacheError) -> list[Effect]:
        """The handler's error for the remote's request `call_id`."""
        return self._wanted(call_id, _failure(call_id, error))

    def done(self, call_id: int) -> None:
        """The answer to `call_id` is on its way, or its work has ended without one. Until then
        it counts against the limit, abandoned or not: a remote that reads no answers, or takes
        its requests back, cannot heap up work."""
        self._calls.pop(call_id, None)

    def receive(self, data: bytes) -> list[Effect]:
        """One message. Raises `ProtocolError`, after which the connection must end."""
        envelope: RpcEnvelope = decode_unsigned(data, _ENVELOPES)
        match envelope:
            case RpcRequest():
                return self._on_request(envelope)
            case RpcNotification():
                return self._on_notice(envelope)
            case RpcCancel(id=call_id):
                if not self._calls.get(call_id):
                    return []
                self._calls[call_id] = False
                return [Abandoned(call_id)]
            case RpcResponse() | RpcFailure():
                return self._on_answer(envelope)

    def _on_request(self, request: RpcRequest) -> list[Effect]:
        if request.id in self._calls:
            raise ProtocolError("a request id that is in use")
        if len(self._calls) >= MAX_CALLS:
            error = Busy("the node runs too many requests of this connection")
            return [Dropped("busy"), Send(_failure(request.id, error))]
        try:
            message = self._typed(request.body)
        except ProtocolError as error:
            return [Dropped("message"), Send(_failure(request.id, error))]
        self._calls[request.id] = True
        return [Call(request.id, message)]

    def _on_notice(self, notice: RpcNotification) -> list[Effect]:
        try:
            return [Told(self._typed(notice.body))]
        except ProtocolError:
            return [Dropped("message")]

    def _on_answer(self, answer: RpcResponse | RpcFailure) -> list[Effect]:
        if answer.id > self._last_id:
            raise ProtocolError("an answer to a request that was never made")
        kind = self._pending.pop(answer.id, None)
        if kind is None:
            return [Dropped("late_answer")]
        if isinstance(answer, RpcFailure):
            error = from_code(answer.code, answer.message)
            return [Failed(answer.id, error)]
        try:
            return [Answered(answer.id, convert(answer.body, kind))]
        except ProtocolError as error:
            return [Failed(answer.id, error)]

    def _typed(self, body: RpcBody) -> Message:
        tag = body.get("t")
        kind = self._kinds.get(tag) if isinstance(tag, str) else None
        if kind is None:
            raise ProtocolError(f"this node does not answer {str(tag)[:32]!r}")
        return convert(body, kind)

    def _wanted(self, call_id: int, data: bytes) -> list[Effect]:
        return [Send(data)] if self._calls.get(call_id) else []


def _body(message: Message) -> RpcBody:
    body: RpcBody = msgspec.to_builtins(message, builtin_types=(bytes,))
    return body


def _bounded(envelope: Message) -> bytes:
    data = encode_unsigned(envelope)
    if len(data) > MAX_MESSAGE_BYTES:
        raise ProtocolError(f"a message of {len(data)} bytes, the limit is {MAX_MESSAGE_BYTES}")
    return data


def _failure(call_id: int, error: GossipcacheError) -> bytes:
    return encode_unsigned(
        RpcFailure(
            id=call_id,
            code=error.code,
            message=error.message[:1024],
        )
    )


class Handlers:
    """Who answers which message; filled before the node serves."""

    def __init__(self) -> None:
        self.kinds: dict[str, type[Message]] = {}
        self._handlers: dict[type[Message], Handler[Message]] = {}

    def add(self, kind: type[R], handler: Handler[R]) -> None:
        """Names the one `handler` of `kind`."""
        if tag_of(kind) in self.kinds:
            raise ValueError(f"{kind.__name__} already has a handler")
        self.kinds[tag_of(kind)] = kind
        self._handlers[kind] = cast("Handler[Message]", handler)

    def of(self, message: Message) -> Handler[Message]:
        """The handler of `message`."""
        return self._handlers[type(message)]


class _Waiter:
    """One own request that waits for its answer."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.outcome: Message | GossipcacheError | None = None

    def set(self, outcome: Message | GossipcacheError) -> None:
        self.outcome = outcome
        self.done.set()


class ControlLink:
    """Requests, replies and notices with one node, both ways."""

    def __init__(
        self,
        connection: Connection,
        handlers: Handlers,
        metrics: Metrics,
        budget: SourceBudgets,
    ) -> None:
        """`budget` says whether signatures of the peer are still checked."""
        self.peer = connection.peer
        self._budget = budget
        self._connection, self._handlers, self._metrics = connection, handlers, metrics
        self._core = RpcCore(handlers.kinds)
        self._waiters: dict[int, _Waiter] = {}
        self._calls: dict[int, trio.CancelScope] = {}
        self._told = 0
        self._used_at = trio.current_time()
        self._heard_at = self._used_at
        self._unheard = False
        """Whether nothing came since something was last asked or told."""
        self._rest = trio.CancelScope()
        """In which its replica sleeps until there may be something to do."""
        self._ended = False
        self._failure: GossipcacheError | None = None
        self._name = f"{self.peer.node_id.hex()} at {self.peer.remote}"
        self._outbox, self._outgoing = trio.open_memory_channel[bytes](OUTBOX_SIZE)

    @property
    def is_open(self) -> bool:
        """Whether requests can be made."""
        return not self._ended and not self._connection.stream.ended.is_set()

    @property
    def dialled(self) -> bool:
        """Whether this side dialled."""
        return self._connection.dialled

    @property
    def answers(self) -> bool:
        """Whether the remote was heard within the last second, and after the last request."""
        return not self._unheard and trio.current_time() - self._heard_at <= ANSWERED_S

    @property
    def ended_in_order(self) -> bool:
        """See `Connection.ended_in_order`."""
        return self._connection.ended_in_order

    async def run(self) -> None:
        """Serves until the connection ends. Raises `NodeUnreachable`, `ProtocolError`."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for part in (self._write, self._look_after, self._read):
                    nursery.start_soon(self._run_part, part)
        finally:
            self._ended = True
            lost = NodeUnreachable(f"the connection to {self._name} ended", "try again in a moment")
            for waiter in self._waiters.values():
                waiter.set(lost)
        if self._failure is not None:
            raise self._failure

    async def _run_part(self, part: Callable[[], Awaitable[None]]) -> None:
        """Runs one of the three tasks whose end, by return or by error, is the link's end."""
        try:
            await part()
        except GossipcacheError as error:
            self._failure = self._failure or error
        self._nursery.cancel_scope.cancel()

    async def request(self, message: Message, reply: type[R]) -> R:
        """The remote's answer. Raises its error, `NodeUnreachable`, `Busy` or `ProtocolError`."""
        self._begin()
        call_id, data = self._core.request(message, reply)
        waiter = self._waiters[call_id] = _Waiter()
        try:
            await self._post(data)
            await waiter.done.wait()
        finally:
            del self._waiters[call_id]
            self._perform(self._core.abandon(call_id))
        if isinstance(waiter.outcome, GossipcacheError):
            raise waiter.outcome
        return cast(R, waiter.outcome)

    async def notify(self, message: Message) -> None:
        """Tells the remote `message`. Raises `NodeUnreachable`."""
        self._begin()
        await self._post(self._core.notice(message))

    def _begin(self) -> None:
        if not self.is_open:
            raise NodeUnreachable(f"the connection to {self._name} has ended")
        self._unheard = True
        self._rest.deadline = min(self._rest.deadline, trio.current_time() + LOOK_S)

    async def _post(self, data: bytes) -> None:
        self._used_at = trio.current_time()
        try:
            try:
                self._outbox.send_nowait(data)
            except trio.WouldBlock:
                await self._outbox.send(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise NodeUnreachable(f"the connection to {self._name} has ended") from error

    async def _write(self) -> None:
        # A task of its own, so that no caller's cancellation can cut a frame in two.
        with self._outgoing:
            async for data in self._outgoing:
                await trio.lowlevel.checkpoint()  # what others say just now goes with it
                try:
                    await self._connection.send(data, *self._posted(len(data)))
                except NodeUnreachable:
                    break  # the reader learns why
                if self._ended and not self._outgoing.statistics().current_buffer_used:
                    return
        await trio.sleep_forever()

    def _posted(self, size: int) -> list[bytes]:
        """What else waits to be written, as far as it is short; `size` bytes are taken already."""
        more: list[bytes] = []
        while size < MAX_JOINED_BYTES:
            try:
                more.append(self._outgoing.receive_nowait())
            except (trio.WouldBlock, trio.EndOfChannel):
                break
            size += len(more[-1])
        return more

    async def _read(self) -> None:
        while True:
            try:
                message = await self._connection.receive()
            except trio.EndOfChannel:
                return
            self._used_at = self._heard_at = trio.current_time()
            self._unheard = False
            self._perform(self._core.receive(message))

    def _perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Call(call_id, message):
                    scope = self._calls[call_id] = trio.CancelScope()
                    self._nursery.start_soon(self._answer, call_id, message, scope)
                case Told(message):
                    self._take_notice(message)
                case Abandoned(call_id):
                    self._calls[call_id].cancel()
                case Answered(call_id, message):
                    self._settle(call_id, message)
                case Failed(call_id, error):
                    self._settle(call_id, error)
                case Send(data):
                    self._send_or_drop(data)
                case Dropped(reason):
                    self._metrics.count("link_dropped", reason=reason)

    def _settle(self, call_id: int, outcome: Message | GossipcacheError) -> None:
        waiter = self._waiters.get(call_id)
        if waiter is not None:
            waiter.set(outcome)

    def _send_or_drop(self, data: bytes) -> None:
        """For what the reader must say: it may not wait for a remote that does not read."""
        try:
            self._outbox.send_nowait(data)
        except (trio.WouldBlock, trio.BrokenResourceError, trio.ClosedResourceError):
            self._metrics.count("link_dropped", reason="outbox")

    async def _answer(self, call_id: int, message: Message, scope: trio.CancelScope) -> None:
        try:
            with scope:
                for effect in await self._handled(call_id, message):
                    if isinstance(effect, Send):
                        with suppress(NodeUnreachable):
                            await self._post(effect.data)
        finally:
            del self._calls[call_id]
            self._core.done(call_id)

    async def _handled(self, call_id: int, message: Message) -> list[Effect]:
        try:
            self._check_budget()
            answer = await self._handlers.of(message)(self.peer, message)
        except GossipcacheError as error:
            self._blame_for(error)
            # The peer is a copy of a node. What others send to that node must not come to the copy.
            self._ended = self._ended or isinstance(error, DuplicateNodeKey)
            return self._core.fail(call_id, error)
        except Exception:
            _log.exception("a handler of %s failed", type(message).__name__)
            self._metrics.count("link_handler_errors")
            return self._core.fail(call_id, GossipcacheError("the node failed inside"))
        return self._core.reply(call_id, answer)

    def _check_budget(self) -> None:
        if self._budget.is_spent(self.peer.node_id, trio.current_time()):
            self._metrics.count("link_dropped", reason="unpaid")
            raise Busy("too many signatures of this node did not hold")

    def _blame_for(self, error: GossipcacheError) -> None:
        """What the peer sent was no statement of whom it named."""
        if isinstance(error, IntegrityError):
            self._budget.blame(self.peer.node_id, 1, trio.current_time())

    def _take_notice(self, message: Message) -> None:
        if self._told >= MAX_CALLS:
            self._metrics.count("link_dropped", reason="notices")
            return
        self._told += 1
        self._nursery.start_soon(self._hear, message)

    async def _hear(self, message: Message) -> None:
        try:
            self._check_budget()
            await self._handlers.of(message)(self.peer, message)
        except GossipcacheError as error:
            self._blame_for(error)
            _log.debug("a notice of %s was refused: %s", self.peer.node_id.hex(), error)
        except Exception:
            _log.exception("a handler of %s failed", type(message).__name__)
            self._metrics.count("link_handler_errors")
        finally:
            self._told -= 1

    async def _look_after(self) -> None:
        """Closes a connection that nobody uses, and finds out whether one is half-open on which
        nothing came since it was used. One that rests carries nothing: membership watches the
        nodes."""
        # Both sides close idle ones, the acceptor later: the dialler's part may be lost.
        limit_s = IDLE_S * (1 if self._connection.dialled else 2)
        heard_bytes = -1
        while True:
            used = self._core.busy or self._unheard
            self._rest.deadline = trio.current_time() + LOOK_S if used else self._used_at + limit_s
            with self._rest:
                await trio.sleep_forever()
            self._rest = trio.CancelScope()
            if self._core.busy or self._unheard:
                if heard_bytes == self._connection.stream.received_bytes:
                    await self._check_alive()
            elif trio.current_time() >= self._used_at + limit_s:
                self._ended = True
                return
            heard_bytes = self._connection.stream.received_bytes

    async def _check_alive(self) -> None:
        with trio.move_on_after(PONG_TIMEOUT_S) as waiting:
            await self._connection.ping()
        if waiting.cancelled_caught:
            self._metrics.count("link_half_open")
            raise NodeUnreachable(f"{self.peer.remote} does not answer any more")
        self._unheard = False
