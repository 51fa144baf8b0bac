"""All connections of one node: dialled on demand, accepted, kept, reused, given up."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypeVar

import trio

from gossipcache.auth.trust import Trust
from gossipcache.errors import (
    Busy,
    GossipcacheError,
    NodeUnreachable,
    NotPermitted,
    ProtocolError,
    TimedOut,
)
from gossipcache.model.ids import Address, NodeId
from gossipcache.net.connection import (
    HANDSHAKE_TIMEOUT_S,
    Admit,
    Channel,
    Connection,
    Terms,
    Wire,
    run_connection,
)
from gossipcache.net.interface import (
    ChannelHandler,
    Handler,
    Links,
    Peer,
    PieceChannel,
)
from gossipcache.net.rpc import ControlLink, Handlers
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.rpc import (
    RUN_ID_BYTES,
    ReverseDialNotification,
    ReverseDialRequest,
    ReverseDialResponse,
    ReverseUploadNotification,
)
from gossipcache.protocol.signing import Identity
from gossipcache.system.concurrency import log_failure, run_and_log_errors
from gossipcache.system.env import BoundPort, ByteStream, Env
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import SourceBudgets

M = TypeVar("M", bound=Message)
R = TypeVar("R", bound=Message)
T = TypeVar("T")

MAX_LINKS_PER_NODE = 8
"""Those that this node has dialled itself do not count."""
MAX_CHANNELS_PER_NODE = 128
MAX_STRANGERS = 128
MAX_STRANGERS_PER_HOST = 64
CONNECT_HEAD_START_S = 0.5
"""If a host has not accepted a connection by then, its node is asked to dial this one."""
ASK_TIMEOUT_S = 1.0
HIDDEN_S = 60.0
"""For this long after a node could not be dialled but has dialled itself, it is asked at once."""
DIALS_PER_S, DIALS_BURST = 10.0, 100
"""How often one node may have others dial it."""

_log = logging.getLogger(__name__)


class _Dial:
    """A dial of a control connection that several requests wait for."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.outcome: ControlLink | GossipcacheError = NodeUnreachable("the dial was stopped")


class Members(Protocol):
    """What connections need to know of the other nodes."""

    def resolve(self, node_id: NodeId, /) -> Address | None:
        """The address of a node."""

    def contacts(self, node_id: NodeId, /) -> Sequence[NodeId]:
        """The schedulers to which a node keeps connections. They can ask it to dial another one."""

    def report_refused(self, node_id: NodeId, /) -> None:
        """The host of a node refused or reset a dial, so the node may have died."""


class LinkPool:
    """Implements `gossipcache.net.interface.Links`; works while `serve` runs."""

    members: Members
    """Set this before `serve`."""

    def __init__(
        self,
        env: Env,
        identity: Identity,
        trust: Trust,
        security: Wire,
        metrics: Metrics,
        budget: SourceBudgets | None = None,
        admit: Admit | None = None,
    ) -> None:
        """`trust` judges who connects. `budget` bounds the signatures checked for one node. `admit`
        answers newcomers."""
        self._budget = budget or SourceBudgets()
        self._env, self._metrics = env, metrics
        self._trust = trust
        self._terms = Terms(
            own_key=identity.public_key,
            run=env.entropy(RUN_ID_BYTES),
            security=security,
            trust=trust,
            entropy=env.entropy,
            metrics=metrics,
            admit=admit,
        )
        self._handlers = Handlers()
        self._channel_handler: ChannelHandler | None = None
        self._nursery: trio.Nursery | None = None
        self._links: dict[NodeId, list[ControlLink]] = {}
        self._seeds: dict[Address, ControlLink] = {}
        self._dials: dict[tuple[NodeId | None, Address], _Dial] = {}
        self._channels: dict[NodeId, int] = {}
        self._pending = PendingHandshakes()
        self._open: dict[trio.CancelScope, Connection] = {}
        self._dialling: dict[NodeId, trio.Event] = {}
        """The nodes that were asked to dial this one."""
        self._uploads: dict[NodeId, list[trio.MemorySendChannel[Channel]]] = {}
        """Who waits for a piece channel that a node opens to this one."""
        self._hidden_until: dict[NodeId, float] = {}
        self._dials_caused = SourceBudgets(DIALS_BURST, DIALS_PER_S)
        self.handle(ReverseDialRequest, self._pass_dial)
        self.handle(ReverseDialNotification, self._dial_as_asked)
        self.handle(ReverseUploadNotification, self._upload_as_asked)

    def handle(self, kind: type[M], handler: Handler[M]) -> None:
        """Names who answers messages of `kind`."""
        self._handlers.add(kind, handler)

    def handle_channels(self, handler: ChannelHandler) -> None:
        """Names who serves inbound piece channels."""
        self._channel_handler = handler

    async def serve(
        self, port: BoundPort | None, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Accepts on `port` and keeps all connections until it is cancelled.

        Raises `GossipcacheError` if the system takes the listening socket away: without it the
        other members would take this node for dead.
        """
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                task_status.started()
                if port is None:
                    await trio.sleep_forever()
                else:
                    await self._accept(port, nursery)
        finally:
            self._nursery = None

    async def request(self, node: NodeId, message: Message, reply: type[R], timeout_s: float) -> R:
        """Sends `message` to `node` and returns its answer; see `Links.request`."""
        with trio.move_on_after(timeout_s):
            return (await self._ask(partial(self._link_to, node), message, reply))[1]
        raise TimedOut(f"{node.hex()} did not answer within {timeout_s:g} s")

    async def request_address(
        self, address: Address, message: Message, reply: type[R], timeout_s: float
    ) -> tuple[Peer, R]:
        """The same to whoever listens at `address`."""
        with trio.move_on_after(timeout_s):
            return await self._ask(partial(self._link_at, address), message, reply)
        raise TimedOut(f"{address} did not answer within {timeout_s:g} s")

    async def _ask(
        self, find: Callable[[], Awaitable[ControlLink]], message: Message, reply: type[R]
    ) -> tuple[Peer, R]:
        link = await find()
        try:
            return link.peer, await link.request(message, reply)
        except NodeUnreachable:
            # It closed an idle connection just when the request went out: not yet heard.
            if not link.ended_in_order:
                raise
        link = await find()
        return link.peer, await link.request(message, reply)

    def reaches(self, node: NodeId) -> bool:
        """See `Links.reaches`."""
        links = [link for link in self._links.get(node, ()) if link.is_open]
        return any(link.dialled for link in links) and any(link.answers for link in links)

    async def notify(self, node: NodeId, message: Message) -> None:
        """Sends `message` without waiting for an answer."""
        await (await self._link_to(node)).notify(message)

    async def open_channel(self, node: NodeId) -> PieceChannel:
        """Opens a new piece channel to `node`."""
        address = self._address_of(node)
        if self._hidden_until.get(node, 0.0) > trio.current_time():
            return await self._be_given_channel(node)
        dial = partial(self._running().start, self._run_channel, node, address)
        return await self._reach(node, dial, partial(self._be_given_channel, node))

    # --- trust

    def reconsider(self) -> None:
        """Close the connections of nodes that were revoked or have lost a role."""
        for scope, connection in list(self._open.items()):
            try:
                self._check_roles(connection)
            except NotPermitted:
                self._metrics.count("link_revoked")
                scope.cancel()

    def _check_roles(self, connection: Connection) -> None:
        # The roles may come from a certificate that a stolen, since retired, signing key issued.
        if not connection.peer.roles <= self._trust.judge(connection.admitted):
            raise NotPermitted("cannot keep connection: the node's roles have changed")

    def leave_host(self, host: str) -> None:
        """This machine has lost the address `host`. Closes the connections that use it, since
        nothing else would end them for a while."""
        self._close_lost(lambda connection: connection.local.host == host)

    def follow(self, node: NodeId, host: str) -> None:
        """`node` has the address `host` now. Closes its connections from before."""
        self._close_lost(
            lambda connection: (
                connection.peer.node_id == node and connection.peer.remote.host != host
            )
        )

    def _close_lost(self, is_lost: Callable[[Connection], bool]) -> None:
        for scope, connection in list(self._open.items()):
            if is_lost(connection):
                self._metrics.count("link_address_lost")
                scope.cancel()

    @contextmanager
    def _revocable(self, connection: Connection) -> Iterator[None]:
        self._check_roles(connection)  # the node may be revoked since the greeting
        if len(self._open) >= self._env.max_connections:
            self._displace()
        with trio.CancelScope() as scope:
            self._open[scope] = connection
            try:
                yield
            finally:
                del self._open[scope]

    def _displace(self) -> None:
        """Closes the oldest connection of the node that has the most."""
        owners = {
            scope: connection.peer.node_id
            for scope, connection in self._open.items()
            if not scope.cancel_called
        }
        for greedy, _ in Counter(owners.values()).most_common(1):
            self._metrics.count("link_displaced")
            next(scope for scope, node in owners.items() if node == greedy).cancel()

    # --- dialling

    def _running(self) -> trio.Nursery:
        if self._nursery is None:
            raise NodeUnreachable("this node's links do not run")
        return self._nursery

    def _address_of(self, node: NodeId) -> Address:
        address = self.members.resolve(node)
        if address is None:
            raise NodeUnreachable(f"no address of node {node.hex()} is known")
        return address

    async def _link_to(self, node: NodeId) -> ControlLink:
        return self._open_link(node) or await self._dial_once(self._address_of(node), node)

    def _open_link(self, node: NodeId) -> ControlLink | None:
        links = reversed(self._links.get(node, []))
        return next((link for link in links if link.is_open), None)

    async def _link_at(self, address: Address) -> ControlLink:
        link = self._seeds.get(address)
        if link is None or not link.is_open:
            link = await self._dial_once(address, None)
        return link

    async def _dial_once(self, address: Address, expected: NodeId | None) -> ControlLink:
        """Dials, or waits for the dial under way; a caller's cancellation does not stop it."""
        nursery = self._running()
        dial = self._dials.get((expected, address))
        if dial is None:
            dial = self._dials[expected, address] = _Dial()
            nursery.start_soon(self._dial, dial, address, expected)
        await dial.done.wait()
        if isinstance(dial.outcome, GossipcacheError):
            raise dial.outcome
        return dial.outcome

    async def _dial(self, dial: _Dial, address: Address, expected: NodeId | None) -> None:
        start = partial(self._running().start, self._run_control, address, expected)
        try:
            if expected is None:
                dial.outcome = await start(trio.Event())
            else:
                ask = partial(self._be_dialled, expected)
                dial.outcome = await self._reach(expected, start, ask)
        except GossipcacheError as error:
            dial.outcome = error
        except Exception as error:
            log_failure(self._metrics, f"the connection to {address}", error)
        finally:
            del self._dials[expected, address]
            dial.done.set()

    async def _connect(
        self, address: Address, expected: NodeId | None, tried: trio.Event
    ) -> ByteStream:
        """`tried` is set when the host has accepted or refused."""
        try:
            with trio.fail_after(HANDSHAKE_TIMEOUT_S):
                return await self._env.network.dial(address)
        except trio.TooSlowError as error:
            raise NodeUnreachable(f"{address} cannot be reached within 5 s") from error
        except OSError as error:
            refused = isinstance(error, ConnectionRefusedError | ConnectionResetError)
            if refused and expected is not None:
                self.members.report_refused(expected)
            raise NodeUnreachable(
                f"{address} cannot be reached ({error.strerror or error})"
            ) from error
        finally:
            tried.set()

    async def _run_control(
        self,
        address: Address,
        expected: NodeId | None,
        tried: trio.Event,
        task_status: trio.TaskStatus[ControlLink] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        started = False

        async def body(connection: Connection) -> None:
            nonlocal started
            link = self._link_over(connection)
            if expected is None:
                self._seeds[address] = link
            try:
                with self._revocable(connection):
                    started = True
                    task_status.started(link)
                    await self._run_link(link)
            finally:
                if self._seeds.get(address) is link:
                    del self._seeds[address]

        stream = await self._connect(address, expected, tried)
        try:
            await run_connection(stream, "dialler", self._terms, body, expected=expected)
        except Exception as error:
            if not started:
                raise
            self._ended(error)

    async def _run_channel(
        self,
        node: NodeId,
        address: Address,
        tried: trio.Event,
        task_status: trio.TaskStatus[Channel] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        started = False

        async def body(connection: Connection) -> None:
            nonlocal started
            channel = Channel(connection)
            with self._revocable(connection):
                started = True
                task_status.started(channel)
                await channel.wait_ended()

        stream = await self._connect(address, node, tried)
        try:
            await run_connection(
                stream, "dialler", self._terms, body, purpose="pieces", expected=node
            )
        except Exception as error:
            if not started:
                raise
            self._ended(error)

    # --- nodes that cannot be dialled

    async def _reach(
        self,
        node: NodeId,
        dial: Callable[[trio.Event], Awaitable[T]],
        ask: Callable[[], Awaitable[T]],
    ) -> T:
        """The result of `dial`. If a firewall seems to stop the dial, `ask` has `node` dial this
        one, and the first result counts. Raises the error of `dial`."""
        found: list[T] = []
        failure: GossipcacheError | None = None
        tried, ended = trio.Event(), trio.Event()

        async def try_dial() -> None:
            nonlocal failure
            try:
                found.append(await dial(tried))
                nursery.cancel_scope.cancel()
            except GossipcacheError as error:
                failure = error
            ended.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(try_dial)
            with trio.move_on_after(CONNECT_HEAD_START_S):
                await tried.wait()
            if tried.is_set():
                await ended.wait()
            if failure is None or is_blocked(failure):
                with suppress(GossipcacheError):
                    found.append(await ask())
                    self._hidden_until[node] = trio.current_time() + HIDDEN_S
                    nursery.cancel_scope.cancel()
        if found:
            return found[0]
        assert failure is not None
        raise failure

    async def _be_dialled(self, node: NodeId) -> ControlLink:
        """The connection that `node` opens when a scheduler asks it. Raises `NodeUnreachable`."""
        came = self._dialling.setdefault(node, trio.Event())
        try:
            await self._ask_contacts(node)
            with trio.move_on_after(HANDSHAKE_TIMEOUT_S):
                await came.wait()
        finally:
            self._dialling.pop(node, None)
        link = self._open_link(node)
        if link is None:
            raise NodeUnreachable(f"{node.hex()} was asked to dial this node, and did not")
        self._metrics.count("link_dialled_on_request")
        return link

    async def _ask_contacts(self, node: NodeId) -> None:
        for scheduler in self.members.contacts(node):
            with trio.move_on_after(ASK_TIMEOUT_S), suppress(GossipcacheError):
                # Not by `_link_to`, which would ask further schedulers about this one.
                link = self._open_link(scheduler)
                link = link or await self._link_at(self._address_of(scheduler))
                await link.request(ReverseDialRequest(node=node), ReverseDialResponse)
                return
        raise NodeUnreachable(f"no scheduler is connected to {node.hex()}")

    async def _pass_dial(self, peer: Peer, message: ReverseDialRequest) -> ReverseDialResponse:
        address, link = self.members.resolve(peer.node_id), self._open_link(NodeId(message.node))
        if address is None or link is None:
            raise NodeUnreachable("the node has no connection to this scheduler")
        self._check_dials(peer.node_id)
        self._dials_caused.charge(peer.node_id, 1, trio.current_time())
        await link.notify(
            ReverseDialNotification(node=peer.node_id, host=address.host, port=address.port)
        )
        return ReverseDialResponse()

    @contextmanager
    def _dialled_for(self, node: NodeId) -> Iterator[None]:
        """Around a dial of `node` that it has caused itself. A member could name the address of
        somebody who has no part in this. So dials that fail are limited. Raises `Busy`."""
        self._check_dials(node)
        try:
            yield
        except GossipcacheError:
            self._dials_caused.charge(node, 1, trio.current_time())
            raise

    def _check_dials(self, node: NodeId) -> None:
        if self._dials_caused.is_spent(node, trio.current_time()):
            raise Busy("the node has others dial it too often")

    async def _dial_as_asked(self, peer: Peer, message: ReverseDialNotification) -> None:
        if "scheduler" not in peer.roles:
            raise NotPermitted("only a scheduler may have a node dial another one")
        node = NodeId(message.node)
        await self._dial_once(Address(message.host, message.port), node)

    async def _be_given_channel(self, node: NodeId) -> Channel:
        """A piece channel that `node` opens to this one. Raises `NodeUnreachable`."""
        link = await self._link_to(node)
        give, take = trio.open_memory_channel[Channel](1)
        waiting = self._uploads.setdefault(node, [])
        waiting.append(give)
        try:
            await link.notify(ReverseUploadNotification())
            with take, trio.move_on_after(HANDSHAKE_TIMEOUT_S):
                return await take.receive()
        finally:
            if give in waiting:
                waiting.remove(give)
            if not self._uploads.get(node):
                self._uploads.pop(node, None)
        self._hidden_until.pop(node, None)
        raise NodeUnreachable(f"{node.hex()} was asked for a piece channel, and opened none")

    async def _take_channel(self, connection: Connection) -> None:
        waiting = self._uploads.get(connection.peer.node_id)
        if not waiting:
            raise ProtocolError("a piece channel that nobody has asked for")
        channel = Channel(connection)
        waiting.pop(0).send_nowait(channel)
        await channel.wait_ended()

    async def _upload_as_asked(self, peer: Peer, _message: ReverseUploadNotification) -> None:
        work = partial(self._run_upload, peer.node_id, self._address_of(peer.node_id))
        self._running().start_soon(run_and_log_errors, self._metrics, "an upload on request", work)

    async def _run_upload(self, node: NodeId, address: Address) -> None:
        async def body(connection: Connection) -> None:
            with self._revocable(connection):
                await self._serve_channel(Channel(connection))

        try:
            with self._room_for_channel(node), self._dialled_for(node):
                stream = await self._connect(address, node, trio.Event())
                await run_connection(
                    stream, "dialler", self._terms, body, purpose="upload", expected=node
                )
        except GossipcacheError as error:
            self._ended(error)

    # --- accepting

    async def _accept(self, port: BoundPort, nursery: trio.Nursery) -> None:
        while True:
            try:
                stream = await port.accept()
            except OSError as error:
                raise GossipcacheError(
                    f"the node lost its listening socket {port.address} ({error})",
                    "start the node again",
                ) from error
            nursery.start_soon(
                run_and_log_errors,
                self._metrics,
                "an accepted connection",
                self._run_accepted,
                stream,
            )

    async def _run_accepted(self, stream: ByteStream) -> None:
        with trio.CancelScope() as scope:
            stranger = Stranger(stream.remote.host, scope.cancel)
            if self._pending.enter(stranger):
                self._metrics.count("link_rejected", reason="crowd")

            async def body(connection: Connection) -> None:
                self._pending.leave(stranger)
                with self._revocable(connection):
                    if connection.purpose == "control":
                        await self._run_link(self._link_over(connection))
                    elif connection.purpose == "upload":
                        await self._take_channel(connection)
                    else:
                        with self._room_for_channel(connection.peer.node_id):
                            await self._serve_channel(Channel(connection))

            try:
                await run_connection(stream, "acceptor", self._terms, body)
            except GossipcacheError as error:
                self._ended(error)
            finally:
                self._pending.leave(stranger)

    @contextmanager
    def _room_for_channel(self, node: NodeId) -> Iterator[None]:
        served = self._channels.get(node, 0)
        if served >= MAX_CHANNELS_PER_NODE:
            raise Busy("too many piece channels of one node")
        self._channels[node] = served + 1
        try:
            yield
        finally:
            self._channels[node] -= 1
            if not self._channels[node]:
                del self._channels[node]

    async def _serve_channel(self, channel: Channel) -> None:
        if self._channel_handler is None:
            raise ProtocolError("this node serves no pieces")
        try:
            await self._channel_handler(channel)
        except (trio.EndOfChannel, trio.ClosedResourceError, GossipcacheError) as error:
            _log.debug("a piece channel ended: %r", error)
        except Exception:
            _log.exception("the handler of a piece channel failed")
            self._metrics.count("link_handler_errors")

    # --- open links

    def _link_over(self, connection: Connection) -> ControlLink:
        return ControlLink(connection, self._handlers, self._metrics, self._budget)

    async def _run_link(self, link: ControlLink) -> None:
        node = link.peer.node_id
        links = self._links.setdefault(node, [])
        accepted = sum(not each.dialled for each in links)
        if accepted >= MAX_LINKS_PER_NODE and not link.dialled:
            raise Busy("too many connections of one node")
        links.append(link)
        if node in self._dialling:
            self._dialling[node].set()
        self._metrics.count("link_opened")
        try:
            await link.run()
        except NodeUnreachable:
            self._running().start_soon(self._look_at, node)
            raise
        finally:
            links.remove(link)
            if not links:
                self._links.pop(node, None)

    async def _look_at(self, node: NodeId) -> None:
        """Dials a node whose connection broke. If the node has ended, its host refuses the dial. A
        node that has only restarted accepts, and is not suspected."""
        with suppress(GossipcacheError), self._dialled_for(node):
            await self._link_to(node)

    def _ended(self, error: Exception) -> None:
        if not isinstance(error, GossipcacheError):
            log_failure(self._metrics, "a connection", error)
            return
        self._metrics.count("link_ended", error=error.code)
        _log.debug("a connection ended: %s", error)


def is_blocked(error: GossipcacheError) -> bool:
    """Whether a dial failed though the node may well run: its host did not refuse it."""
    cause = error.__cause__
    is_refusal = isinstance(cause, ConnectionRefusedError | ConnectionResetError)
    return isinstance(cause, trio.TooSlowError | OSError) and not is_refusal


@dataclass(eq=False, slots=True)
class Stranger:
    """A connection before its handshake; `evict` ends it."""

    host: str
    evict: Callable[[], None]


class PendingHandshakes:
    """The connections whose handshake is under way, oldest first.

    If there is no room, the address with the most such connections loses its oldest one. Honest
    nodes need milliseconds, so a crowd of slow strangers pushes out its own connections.
    """

    def __init__(
        self, limit: int = MAX_STRANGERS, limit_per_host: int = MAX_STRANGERS_PER_HOST
    ) -> None:
        self._limit, self._limit_per_host = limit, limit_per_host
        self._hosts: dict[str, list[Stranger]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def enter(self, stranger: Stranger) -> bool:
        """Lets `stranger` in; whether another one was evicted for it."""
        evicted = False
        if len(self._hosts.get(stranger.host, ())) >= self._limit_per_host:
            self._evict_from(stranger.host)
            evicted = True
        elif self._count >= self._limit:
            self._evict_from(max(self._hosts, key=lambda host: len(self._hosts[host])))
            evicted = True
        self._hosts.setdefault(stranger.host, []).append(stranger)
        self._count += 1
        return evicted

    def leave(self, stranger: Stranger) -> None:
        """`stranger` has proved who it is, or has gone; a second call does nothing."""
        waiting = self._hosts.get(stranger.host, [])
        if stranger in waiting:
            waiting.remove(stranger)
            self._count -= 1
        if not waiting:
            self._hosts.pop(stranger.host, None)

    def _evict_from(self, host: str) -> None:
        oldest = self._hosts[host][0]
        self.leave(oldest)
        oldest.evict()


class LoopbackLinks:
    """Implements `Links`: `me` is served by this node's own handlers, all others by `links`.

    A node is often a replica of its own tasks. So its services can address all replicas alike.
    """

    def __init__(self, links: Links, me: Peer) -> None:
        self._links = links
        self._me = me
        self._handlers: dict[type[Message], Handler[Any]] = {}

    def handle(self, kind: type[M], handler: Handler[M]) -> None:
        """Names who answers messages of `kind`, from this node and from others."""
        self._handlers[kind] = handler
        self._links.handle(kind, handler)

    def handle_channels(self, handler: ChannelHandler) -> None:
        """Names who serves inbound piece channels; a node opens none to itself."""
        self._links.handle_channels(handler)

    async def request(self, node: NodeId, message: Message, reply: type[R], timeout_s: float) -> R:
        """Sends `message` to `node` and returns its answer; see `Links.request`."""
        if node != self._me.node_id:
            return await self._links.request(node, message, reply, timeout_s)
        with trio.move_on_after(timeout_s):
            answer = await self._call(message)
            if not isinstance(answer, reply):
                raise ProtocolError(f"an answer of kind {type(answer).__name__}")
            return answer
        raise TimedOut(f"this node did not answer itself within {timeout_s:g} s")

    async def request_address(
        self, address: Address, message: Message, reply: type[R], timeout_s: float
    ) -> tuple[Peer, R]:
        """Asks whoever listens at `address`."""
        return await self._links.request_address(address, message, reply, timeout_s)

    def reaches(self, node: NodeId) -> bool:
        """See `Links.reaches`."""
        return node == self._me.node_id or self._links.reaches(node)

    async def notify(self, node: NodeId, message: Message) -> None:
        """Sends `message` to `node` without waiting for an answer."""
        if node == self._me.node_id:
            await self._call(message)
        else:
            await self._links.notify(node, message)

    async def open_channel(self, node: NodeId) -> PieceChannel:
        """Dials a new piece channel to another node."""
        return await self._links.open_channel(node)

    async def _call(self, message: Message) -> Message | None:
        handler = self._handlers.get(type(message))
        if handler is None:
            raise NodeUnreachable("this node does not have the role that is asked for")
        await trio.lowlevel.checkpoint()
        return await handler(self._me, message)
