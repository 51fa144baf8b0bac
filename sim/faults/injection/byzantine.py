"""Applies the lies of admitted nodes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from gossipcache.dht.membership.member import Member
from gossipcache.errors import GossipcacheError, NodeUnreachable
from gossipcache.model.ids import Address
from gossipcache.net.connection import HandshakeParams, NodeConnection, run_connection
from gossipcache.net.frames import encode_piece_prefix
from gossipcache.net.interface import ChannelHandler, Peer, PieceChannel
from gossipcache.net.websocket import encode_frame_header
from gossipcache.protocol.codec import MAX_MESSAGE_BYTES, Message
from gossipcache.protocol.messages.transfer import (
    InlineContentRequest,
    InlineContentResponse,
    OpenTaskResponse,
    PieceQueued,
    PieceRefused,
    PieceRequest,
)
from gossipcache.system.concurrency import run_with_background
from gossipcache.system.filesystem import DiskFile
from sim.cluster.client import SimNode
from sim.faults import (
    BadSignature,
    CborBomb,
    EndlessPromise,
    FalseWitnesses,
    ForgedIncarnation,
    ForgedSuspicion,
    GarbageFrames,
    LyingHave,
    LyingParent,
    MutePeer,
    OversizedMessage,
    TruncatedPiece,
    WrongLength,
)
from sim.faults.injection import forged_gossip
from sim.faults.injection.dispatch import Bites, Strike, applies, nothing
from sim.network.stream import SimStream

ANSWER_TIMEOUT_S = 5.0
_PATIENCE_S = 20.0
"""How long a victim may take to hang up."""
_BOMBS = (
    b"\x81" * 60_000 + b"\x00",  # an array in an array in an array …
    b"\x9b\x7f" + b"\xff" * 7,  # an array of 2^63 items
    b"\x5b\x7f" + b"\xff" * 7,  # a byte string of 2^63
    b"\x9f" + b"\x00" * 60_000,  # an array without an end
    b"\xa2\x61t\x61x\x61t\x61y",  # a map with one key twice
    b"\xc2\x59\xea\x60" + b"\xff" * 60_000,  # a number of 480,000 bits
)


@applies(LyingParent)
async def _serve_wrong_bytes(strike: Strike, fault: LyingParent) -> Bites:
    life = strike.life(fault.node)
    if life is None:
        return nothing
    told, lies = [0], life.host.tamperers

    def lie(data: bytes) -> bytes:
        told[0] += 1
        return bytes(((data[0] + 1) % 256,)) + data[1:]

    handlers = _pool_of(life.node)._handlers._handlers
    honest = handlers[InlineContentRequest]

    async def answer(peer: Peer, question: InlineContentRequest) -> InlineContentResponse:
        """Content also travels in replies."""
        true: InlineContentResponse = await honest(peer, question)
        if lie not in lies:
            return true
        contents = (replace(one, data=lie(one.data)) if one.data else one for one in true.contents)
        return InlineContentResponse(contents=tuple(contents))

    handlers[InlineContentRequest] = answer
    strike.stands(lies, lie, fault.for_s)
    return lambda: told[0]


@applies(TruncatedPiece)
async def _truncate(strike: Strike, fault: TruncatedPiece) -> Bites:
    return _serve_through(strike, fault.node, fault.for_s, _Truncating)


@applies(WrongLength)
async def _shorten(strike: Strike, fault: WrongLength) -> Bites:
    return _serve_through(strike, fault.node, fault.for_s, _Shortening)


@applies(LyingHave)
async def _boast(strike: Strike, fault: LyingHave) -> Bites:
    return _serve_through(strike, fault.node, fault.for_s, _Boasting)


@applies(MutePeer)
async def _say_nothing(strike: Strike, fault: MutePeer) -> Bites:
    return _serve_through(strike, fault.node, fault.for_s, _Mute)


@applies(EndlessPromise)
async def _promise(strike: Strike, fault: EndlessPromise) -> Bites:
    return _serve_through(strike, fault.node, fault.for_s, _Promising)


def _serve_through(
    strike: Strike,
    name: str,
    for_s: float,
    liar: Callable[[PieceChannel, list[str]], _LyingChannel],
) -> Bites:
    life = strike.life(name)
    if life is None:
        return nothing
    liars, lies = life.byzantine_handlers, list[str]()
    pool = _pool_of(life.node)
    honest: ChannelHandler = pool._channel_handler

    async def serve(channel: PieceChannel) -> None:
        await honest(liar(channel, lies) if serve in liars else channel)

    pool._channel_handler = serve
    strike.stands(liars, serve, for_s)
    return lambda: len(lies)


@applies(GarbageFrames)
async def _send_garbage(strike: Strike, fault: GarbageFrames) -> Bites:
    garbage = strike.world.streams.get(f"liar/{fault.node}").randbytes(4096)
    return await _provoke(strike, fault.node, fault.victim, partial(_send_raw, garbage))


@applies(CborBomb)
async def _send_bombs(strike: Strike, fault: CborBomb) -> Bites:
    bombs = [partial(_send_message, bomb) for bomb in _BOMBS]
    return await _provoke(strike, fault.node, fault.victim, *bombs)


@applies(OversizedMessage)
async def _send_too_much(strike: Strike, fault: OversizedMessage) -> Bites:
    sent = partial(_send_message, bytes(MAX_MESSAGE_BYTES + 1))
    return await _provoke(strike, fault.node, fault.victim, sent)


async def _send_raw(data: bytes, connection: NodeConnection) -> None:
    await connection.stream.send_all(data)


async def _send_message(data: bytes, connection: NodeConnection) -> None:
    await connection.send(data)


async def _provoke(
    strike: Strike,
    liar: str,
    victim: str,
    *provocations: Callable[[NodeConnection], Awaitable[None]],
) -> Bites:
    """Opens a connection for each of `provocations`; bites those on which the victim hung up.
    A victim that does not is a violation."""
    if strike.life(liar) is None or strike.life(victim) is None:
        return nothing
    hung_up = 0
    for provocation in provocations:
        told = await strike.world.run_on(
            liar, partial(_told_to_go, strike, liar, victim, provocation)
        )
        if not told and strike.life(victim) is not None and strike.life(liar) is not None:
            strike.world.report_violation(
                f"{victim} goes on listening to {liar}, which sends nonsense"
            )
        hung_up += told
    return lambda: hung_up


async def _told_to_go(
    strike: Strike,
    liar: str,
    victim: str,
    provocation: Callable[[NodeConnection], Awaitable[None]],
    node: SimNode,
) -> bool:
    life, other = strike.world.machines[liar].instance, strike.world.machines[victim]
    assert life is not None
    terms: HandshakeParams = _pool_of(node)._handshake_params

    async def body(connection: NodeConnection) -> None:
        await provocation(connection)
        while True:
            await connection.receive()

    opened: list[SimStream] = []

    async def provoke() -> bool:
        with suppress(GossipcacheError, trio.EndOfChannel, OSError):
            stream = await life.host.dial(Address(other.ip, 7100))
            assert isinstance(stream, SimStream)
            opened.append(stream)
            await run_connection(stream, "dialler", terms, body)
        return True

    async def wait() -> None:
        """Time in which the victim stands still or is cut off does not count."""
        left_s = _PATIENCE_S
        while left_s > 0:
            await trio.sleep(1.0)
            is_held = other.instance is not None and other.instance.process.is_suspended
            left_s -= not is_held and strike.world.fabric.is_connected(life.host.ip, other.ip)
        patience.cancel()

    with trio.CancelScope() as patience:
        return await run_with_background(wait, provoke)
    # A firewall may have forgotten the connection. Then nobody hears that the victim hung up.
    return any(stream.is_blackholed for stream in opened)


@applies(BadSignature)
async def _forge_signatures(strike: Strike, fault: BadSignature) -> Bites:
    world = strike.world
    victim = _victim(strike, fault.node, fault.victim)
    if victim is None:
        return nothing
    liar = world.machines[fault.node]
    third = next(
        (name for name in world.running_names() if name not in (fault.node, fault.victim)), None
    )
    accusation = forged_gossip.death(liar, victim)
    if third is not None:
        accusation = forged_gossip.in_the_name_of(world.machines[third], accusation)
    before = _counted(strike, "gossip_forged")
    await forged_gossip.gossip(world, liar, (forged_gossip.readdressed(victim),), (accusation,))
    return lambda: _counted(strike, "gossip_forged") - before


@applies(ForgedSuspicion)
async def _slander(strike: Strike, fault: ForgedSuspicion) -> Bites:
    refuted = _counted(strike, "gossip_refutations", fault.victim)
    for _ in range(fault.times):
        victim = _victim(strike, fault.node, fault.victim)
        if victim is None:
            break
        liar = strike.world.machines[fault.node]
        await forged_gossip.gossip(strike.world, liar, (), (forged_gossip.death(liar, victim),))
        await trio.sleep(1.0)
    return lambda: _counted(strike, "gossip_refutations", fault.victim) - refuted


@applies(FalseWitnesses)
async def _call_witnesses(strike: Strike, fault: FalseWitnesses) -> Bites:
    world = strike.world
    victim = _victim(strike, fault.node, fault.victim)
    if victim is None:
        return nothing
    liar = world.machines[fault.node]
    others = [
        world.machines[n] for n in world.running_names() if n not in (fault.node, fault.victim)
    ][:2]
    before = _counted(strike, "gossip_forged")
    said = forged_gossip.death(liar, victim)
    forged = tuple(forged_gossip.in_the_name_of(other, said) for other in others)
    once_said = tuple(forged_gossip.death(other, victim, before=True) for other in others)
    await forged_gossip.gossip(world, liar, (), forged)
    await forged_gossip.gossip(world, liar, (), once_said)
    return lambda: _counted(strike, "gossip_forged") - before


@applies(ForgedIncarnation)
async def _forge_incarnations(strike: Strike, fault: ForgedIncarnation) -> Bites:
    world = strike.world
    victim = _victim(strike, fault.node, fault.victim)
    me = _victim(strike, fault.node, fault.node)
    if victim is None or me is None:
        return nothing
    liar = world.machines[fault.node]
    record = forged_gossip.from_the_future(liar.identity, me)
    refuted = _counted(strike, "gossip_refutations", fault.node)
    world.oracle.record_incarnation(me.node_id.hex(), me.incarnation + forged_gossip.FAR_AHEAD)
    await forged_gossip.gossip(
        world, liar, (record,), (forged_gossip.death(liar, victim, ahead=True),)
    )
    return lambda: _counted(strike, "gossip_refutations", fault.node) - refuted


def _victim(strike: Strike, liar: str, victim: str) -> Member | None:
    """What the liar knows of its victim; None if one of them is not there."""
    if strike.life(liar) is None or victim not in strike.world.machines:
        return None
    return forged_gossip.seen_by(strike.world, liar, victim)


def _counted(strike: Strike, metric: str, name: str | None = None) -> int:
    """A counter of one running node, or of all together."""
    names = strike.world.running_names() if name is None else [name]
    lives = [strike.life(each) for each in names]
    return sum(int(life.node.metrics.value(metric)) for life in lives if life is not None)


class _LyingChannel:
    """A `PieceChannel` that is honest; liars override what they lie about."""

    def __init__(self, true: Any, lies: list[str]) -> None:
        self.true = true
        self.lies = lies
        """What was ever said that is not so."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self.true, name)


class _Truncating(_LyingChannel):
    """Sends the first half of each piece and hangs up."""

    async def send_piece(
        self, request_id: int, file: DiskFile, offset: int, count: int, *_pay: Any
    ) -> None:
        """Sends what a parent that dies in the midst of a piece does."""
        self.lies.append(f"half of the piece at {offset}")
        prefix = encode_piece_prefix(request_id, count)
        half = file.read_at(offset, count // 2)
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await self._stream.send_all(encode_frame_header(len(prefix) + count) + prefix + half)
            await self._stream.aclose()
        raise NodeUnreachable("the liar hung up")


class _Shortening(_LyingChannel):
    """Sends each piece a byte too short."""

    async def send_piece(
        self, request_id: int, file: DiskFile, offset: int, count: int, *pay: Any
    ) -> None:
        """Sends a frame that is whole, of a piece that is not."""
        self.lies.append(f"a short piece at {offset}")
        await self.true.send_piece(request_id, file, offset, count - 1, *pay)


class _Boasting(_LyingChannel):
    """Says that it has every piece, and refuses every other one that it is asked for."""

    async def send(self, message: Message) -> None:
        """Turns "I have some pieces" into "I have all"."""
        if isinstance(message, OpenTaskResponse) and not message.complete:
            message = OpenTaskResponse(complete=True)
        await self.true.send(message)

    async def send_piece(
        self, request_id: int, file: DiskFile, offset: int, count: int, *pay: Any
    ) -> None:
        """Sends a piece, or says that it is not there."""
        if request_id % 2:
            self.lies.append(f"no piece at {offset}")
            await self.true.send(PieceRefused(request_id=request_id))
        else:
            await self.true.send_piece(request_id, file, offset, count, *pay)


class _Mute(_LyingChannel):
    """Accepts, and never says a word."""

    async def send(self, message: Message) -> None:
        """Says nothing, for as long as the child has patience."""
        self.lies.append(type(message).__name__)
        await trio.sleep_forever()

    async def send_piece(self, *_: Any) -> None:
        """Sends nothing either."""
        await trio.sleep_forever()


class _Promising(_LyingChannel):
    """Says of each piece that it still waits in the queue, for ever."""

    def __init__(self, true: Any, lies: list[str]) -> None:
        super().__init__(true, lies)
        self._asked: int | None = None

    async def receive(self) -> Message:
        """Keeps requests to itself, and answers each two seconds."""
        while True:
            with trio.move_on_after(2.0):
                message: Message = await self.true.receive()
                if not isinstance(message, PieceRequest):
                    return message
                self._asked = message.request_id
            if self._asked is not None:
                self.lies.append(f"still queued: {self._asked}")
                await self.true.send(PieceQueued(request_id=self._asked))


def _pool_of(node: SimNode) -> Any:
    """The connections of a node. Liars reach into them."""
    links: Any = node.services.transport
    return links._transport
