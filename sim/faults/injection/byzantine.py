"""Handlers for the faults in `sim.faults.byzantine`."""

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
    OpenBlobResponse,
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
from sim.faults.injection.dispatch import HitCounter, Injection, fault_handler, no_hits
from sim.network.stream import SimStream

_DISCONNECT_TIMEOUT_S = 20.0
"""Time within which a victim must disconnect an attacker."""
_CBOR_BOMBS = (
    b"\x81" * 60_000 + b"\x00",  # Deeply nested arrays.
    b"\x9b\x7f" + b"\xff" * 7,  # An array that claims 2^63 items.
    b"\x5b\x7f" + b"\xff" * 7,  # A byte string that claims 2^63 bytes.
    b"\x9f" + b"\x00" * 60_000,  # An unterminated indefinite-length array.
    b"\xa2\x61t\x61x\x61t\x61y",  # A map with a duplicate key.
    b"\xc2\x59\xea\x60" + b"\xff" * 60_000,  # A 480,000-bit integer.
)


@fault_handler(LyingParent)
async def _inject_lying_parent(injection: Injection, fault: LyingParent) -> HitCounter:
    instance = injection.running_instance(fault.node)
    if instance is None:
        return no_hits
    tampered_count, tamperers = [0], instance.host.tamperers

    def tamper(data: bytes) -> bytes:
        tampered_count[0] += 1
        return bytes(((data[0] + 1) % 256,)) + data[1:]

    handlers = _get_connection_manager(instance.node)._handlers.handlers
    honest = handlers[InlineContentRequest]

    async def handle_inline_request(
        peer: Peer, request: InlineContentRequest
    ) -> InlineContentResponse:
        """Corrupt inline content too, because it bypasses the piece channel."""
        response: InlineContentResponse = await honest(peer, request)
        if tamper not in tamperers:
            return response
        contents = (
            replace(content, data=tamper(content.data)) if content.data else content
            for content in response.contents
        )
        return InlineContentResponse(contents=tuple(contents))

    handlers[InlineContentRequest] = handle_inline_request
    injection.add_temporary_condition(tamperers, tamper, fault.for_s)
    return lambda: tampered_count[0]


@fault_handler(TruncatedPiece)
async def _inject_truncated_piece(injection: Injection, fault: TruncatedPiece) -> HitCounter:
    return _wrap_piece_channels(injection, fault.node, fault.for_s, _TruncatingChannel)


@fault_handler(WrongLength)
async def _inject_wrong_length(injection: Injection, fault: WrongLength) -> HitCounter:
    return _wrap_piece_channels(injection, fault.node, fault.for_s, _ShortPieceChannel)


@fault_handler(LyingHave)
async def _inject_lying_have(injection: Injection, fault: LyingHave) -> HitCounter:
    return _wrap_piece_channels(injection, fault.node, fault.for_s, _FalseHaveChannel)


@fault_handler(MutePeer)
async def _inject_mute_peer(injection: Injection, fault: MutePeer) -> HitCounter:
    return _wrap_piece_channels(injection, fault.node, fault.for_s, _StalledChannel)


@fault_handler(EndlessPromise)
async def _inject_endless_promise(injection: Injection, fault: EndlessPromise) -> HitCounter:
    return _wrap_piece_channels(injection, fault.node, fault.for_s, _EndlessQueueChannel)


def _wrap_piece_channels(
    injection: Injection,
    name: str,
    for_s: float,
    wrapper: Callable[[PieceChannel, list[str]], _ByzantineChannel],
) -> HitCounter:
    instance = injection.running_instance(name)
    if instance is None:
        return no_hits
    active_handlers, misbehaviors = instance.byzantine_handlers, list[str]()
    pool = _get_connection_manager(instance.node)
    honest: ChannelHandler = pool._channel_handler

    async def serve(channel: PieceChannel) -> None:
        await honest(wrapper(channel, misbehaviors) if serve in active_handlers else channel)

    pool._channel_handler = serve
    injection.add_temporary_condition(active_handlers, serve, for_s)
    return lambda: len(misbehaviors)


@fault_handler(GarbageFrames)
async def _inject_garbage_frames(injection: Injection, fault: GarbageFrames) -> HitCounter:
    garbage = injection.cluster.streams.get(f"liar/{fault.node}").randbytes(4096)
    return await _expect_disconnects(
        injection, fault.node, fault.victim, partial(_send_raw_bytes, garbage)
    )


@fault_handler(CborBomb)
async def _inject_cbor_bomb(injection: Injection, fault: CborBomb) -> HitCounter:
    bombs = [partial(_send_message, bomb) for bomb in _CBOR_BOMBS]
    return await _expect_disconnects(injection, fault.node, fault.victim, *bombs)


@fault_handler(OversizedMessage)
async def _inject_oversized_message(injection: Injection, fault: OversizedMessage) -> HitCounter:
    attack = partial(_send_message, bytes(MAX_MESSAGE_BYTES + 1))
    return await _expect_disconnects(injection, fault.node, fault.victim, attack)


async def _send_raw_bytes(data: bytes, connection: NodeConnection) -> None:
    await connection.stream.send_all(data)


async def _send_message(data: bytes, connection: NodeConnection) -> None:
    await connection.send(data)


async def _expect_disconnects(
    injection: Injection,
    attacker: str,
    victim: str,
    *attacks: Callable[[NodeConnection], Awaitable[None]],
) -> HitCounter:
    """Run each attack on a new connection, and report a violation unless the victim closes it."""
    if injection.running_instance(attacker) is None or injection.running_instance(victim) is None:
        return no_hits
    disconnects = 0
    for attack in attacks:
        disconnected = await injection.cluster.run_on_node(
            attacker, partial(_attack_and_await_disconnect, injection, attacker, victim, attack)
        )
        if (
            not disconnected
            and injection.running_instance(victim) is not None
            and injection.running_instance(attacker) is not None
        ):
            injection.cluster.report_violation(
                f"{victim} did not disconnect {attacker} after receiving invalid data"
            )
        disconnects += disconnected
    return lambda: disconnects


async def _attack_and_await_disconnect(
    injection: Injection,
    attacker: str,
    victim: str,
    attack: Callable[[NodeConnection], Awaitable[None]],
    node: SimNode,
) -> bool:
    instance, other = (
        injection.cluster.machines[attacker].instance,
        injection.cluster.machines[victim],
    )
    assert instance is not None
    params: HandshakeParams = _get_connection_manager(node)._handshake_params

    async def body(connection: NodeConnection) -> None:
        await attack(connection)
        while True:
            await connection.receive()

    opened: list[SimStream] = []

    async def attack_victim() -> bool:
        with suppress(GossipcacheError, trio.EndOfChannel, OSError):
            stream = await instance.host.dial(Address(other.ip, 7100))
            assert isinstance(stream, SimStream)
            opened.append(stream)
            await run_connection(stream, "dialler", params, body)
        return True

    async def enforce_timeout() -> None:
        """Time out the attack, not counting time in which the victim is paused or unreachable."""
        left_s = _DISCONNECT_TIMEOUT_S
        while left_s > 0:
            await trio.sleep(1.0)
            is_paused = other.instance is not None and other.instance.process.is_suspended
            left_s -= not is_paused and injection.cluster.fabric.is_connected(
                instance.host.ip, other.ip
            )
        timeout_scope.cancel()

    with trio.CancelScope() as timeout_scope:
        return await run_with_background(enforce_timeout, attack_victim)
    # On a blackholed connection we cannot observe the victim's disconnect.
    return any(stream.is_blackholed for stream in opened)


@fault_handler(BadSignature)
async def _inject_bad_signature(injection: Injection, fault: BadSignature) -> HitCounter:
    cluster = injection.cluster
    victim = _lookup_victim(injection, fault.node, fault.victim)
    if victim is None:
        return no_hits
    attacker = cluster.machines[fault.node]
    third = next(
        (name for name in cluster.running_names() if name not in (fault.node, fault.victim)), None
    )
    accusation = forged_gossip.sign_death_accusation(attacker, victim)
    if third is not None:
        accusation = forged_gossip.forge_accuser(cluster.machines[third], accusation)
    before = cluster.sum_metric("gossip_invalid_signatures")
    await forged_gossip.broadcast_gossip(
        cluster, attacker, (forged_gossip.forge_address(victim),), (accusation,)
    )
    return lambda: cluster.sum_metric("gossip_invalid_signatures") - before


@fault_handler(ForgedSuspicion)
async def _inject_forged_suspicion(injection: Injection, fault: ForgedSuspicion) -> HitCounter:
    before = _count_refutations(injection, fault.victim)
    for _ in range(fault.times):
        victim = _lookup_victim(injection, fault.node, fault.victim)
        if victim is None:
            break
        attacker = injection.cluster.machines[fault.node]
        await forged_gossip.broadcast_gossip(
            injection.cluster,
            attacker,
            (),
            (forged_gossip.sign_death_accusation(attacker, victim),),
        )
        await trio.sleep(1.0)
    return lambda: _count_refutations(injection, fault.victim) - before


@fault_handler(FalseWitnesses)
async def _inject_false_witnesses(injection: Injection, fault: FalseWitnesses) -> HitCounter:
    cluster = injection.cluster
    victim = _lookup_victim(injection, fault.node, fault.victim)
    if victim is None:
        return no_hits
    attacker = cluster.machines[fault.node]
    others = [
        cluster.machines[n] for n in cluster.running_names() if n not in (fault.node, fault.victim)
    ][:2]
    before = cluster.sum_metric("gossip_invalid_signatures")
    accusation = forged_gossip.sign_death_accusation(attacker, victim)
    forged = tuple(forged_gossip.forge_accuser(other, accusation) for other in others)
    stale = tuple(
        forged_gossip.sign_death_accusation(other, victim, before=True) for other in others
    )
    await forged_gossip.broadcast_gossip(cluster, attacker, (), forged)
    await forged_gossip.broadcast_gossip(cluster, attacker, (), stale)
    return lambda: cluster.sum_metric("gossip_invalid_signatures") - before


@fault_handler(ForgedIncarnation)
async def _inject_forged_incarnation(injection: Injection, fault: ForgedIncarnation) -> HitCounter:
    cluster = injection.cluster
    victim = _lookup_victim(injection, fault.node, fault.victim)
    me = _lookup_victim(injection, fault.node, fault.node)
    if victim is None or me is None:
        return no_hits
    attacker = cluster.machines[fault.node]
    record = forged_gossip.sign_future_record(attacker.identity, me)
    before = _count_refutations(injection, fault.node)
    cluster.oracle.record_incarnation(
        me.node_id.hex(), me.incarnation + forged_gossip.INCARNATION_JUMP
    )
    await forged_gossip.broadcast_gossip(
        cluster,
        attacker,
        (record,),
        (forged_gossip.sign_death_accusation(attacker, victim, ahead=True),),
    )
    return lambda: _count_refutations(injection, fault.node) - before


def _lookup_victim(injection: Injection, attacker: str, victim: str) -> Member | None:
    """Return the attacker's view of the victim, or None if either is unavailable."""
    if injection.running_instance(attacker) is None or victim not in injection.cluster.machines:
        return None
    return forged_gossip.lookup_member(injection.cluster, attacker, victim)


def _count_refutations(injection: Injection, name: str) -> int:
    """Return how many accusations the named node has refuted, or 0 if it is not running."""
    instance = injection.running_instance(name)
    return 0 if instance is None else instance.node.metrics.value("gossip_refutations")


class _ByzantineChannel:
    """A transparent `PieceChannel` proxy. Subclasses override methods to misbehave."""

    def __init__(self, inner: Any, misbehaviors: list[str]) -> None:
        self.inner = inner
        self.misbehaviors = misbehaviors
        """One entry per misbehavior, used to count the fault's hits."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)


class _TruncatingChannel(_ByzantineChannel):
    """A channel that closes halfway through each piece."""

    async def send_piece(
        self, request_id: int, file: DiskFile, offset: int, count: int, *_args: Any
    ) -> None:
        self.misbehaviors.append(f"truncated piece at offset {offset}")
        prefix = encode_piece_prefix(request_id, count)
        half = file.read_at(offset, count // 2)
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await self._stream.send_all(encode_frame_header(len(prefix) + count) + prefix + half)
            await self._stream.aclose()
        raise NodeUnreachable("connection closed by the malicious peer")


class _ShortPieceChannel(_ByzantineChannel):
    """A channel that sends each piece one byte short."""

    async def send_piece(
        self, request_id: int, file: DiskFile, offset: int, count: int, *args: Any
    ) -> None:
        self.misbehaviors.append(f"short piece at offset {offset}")
        await self.inner.send_piece(request_id, file, offset, count - 1, *args)


class _FalseHaveChannel(_ByzantineChannel):
    """A channel that advertises every piece and refuses every second request."""

    async def send(self, message: Message) -> None:
        if isinstance(message, OpenBlobResponse) and not message.complete:
            message = OpenBlobResponse(complete=True)
        await self.inner.send(message)

    async def send_piece(
        self, request_id: int, file: DiskFile, offset: int, count: int, *args: Any
    ) -> None:
        if request_id % 2:
            self.misbehaviors.append(f"refused piece at offset {offset}")
            await self.inner.send(PieceRefused(request_id=request_id))
        else:
            await self.inner.send_piece(request_id, file, offset, count, *args)


class _StalledChannel(_ByzantineChannel):
    """A channel that never responds."""

    async def send(self, message: Message) -> None:
        self.misbehaviors.append(type(message).__name__)
        await trio.sleep_forever()

    async def send_piece(self, *_: Any) -> None:
        await trio.sleep_forever()


class _EndlessQueueChannel(_ByzantineChannel):
    """A channel that reports every request as queued, every two seconds, forever."""

    def __init__(self, inner: Any, misbehaviors: list[str]) -> None:
        super().__init__(inner, misbehaviors)
        self._request_id: int | None = None

    async def receive(self) -> Message:
        while True:
            with trio.move_on_after(2.0):
                message: Message = await self.inner.receive()
                if not isinstance(message, PieceRequest):
                    return message
                self._request_id = message.request_id
            if self._request_id is not None:
                self.misbehaviors.append(f"still queued: {self._request_id}")
                await self.inner.send(PieceQueued(request_id=self._request_id))


def _get_connection_manager(node: SimNode) -> Any:
    """Return the node's private connection manager, so that its handlers can be replaced."""
    transport: Any = node.services.transport
    return transport._transport
