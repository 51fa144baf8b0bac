"""Nodes of an attacker that put extreme values into what they send, whatever field it is."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

import cbor2
import trio

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.trust import TrustStore
from gossipcache.errors import GossipcacheError
from gossipcache.net.websocket import WebSocketStream
from gossipcache.protocol.manifest import MANIFEST_DOMAIN, RENEWAL_DOMAIN, TOMBSTONE_DOMAIN
from gossipcache.protocol.messages.membership import MEMBER_DOMAIN
from gossipcache.protocol.messages.schedule import ANNOUNCEMENT_DOMAIN
from gossipcache.protocol.signing import SIGNATURE_BYTES, Identity, PublicKey
from gossipcache.requests import DeleteRequest, ExportRequest, ImportRequest, TaskQuery
from gossipcache.system.env import Env
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.cluster.machine import DATA_DIR, NodeKilled, SimMachine
from sim.cluster.security import PlainSecurity
from sim.faults import ExtremeValues
from sim.faults.injection.dispatch import Bites, Strike, applies

SIZE = 100_000
TIMEOUT_S = 2.0
HIGHEST_CLAIM = 2**64
_DOMAINS = (MEMBER_DOMAIN, MANIFEST_DOMAIN, RENEWAL_DOMAIN, TOMBSTONE_DOMAIN, ANNOUNCEMENT_DOMAIN)
_OF_NO_TYPE: tuple[object, ...] = (
    None,
    True,
    0,
    -1,
    math.nan,
    math.inf,
    -math.inf,
    1e308,
    "",
    b"",
    [],
    {},
)


@applies(ExtremeValues)
async def _attack(strike: Strike, fault: ExtremeValues) -> Bites:
    world, counts = strike.world, list[int]()
    # They ask for all roles, and are admitted as peers.
    nodes = [world.add_machine(admitted=("peer",)) for _ in range(fault.keys)]
    for machine in nodes:
        machine.is_temporary = True
        machine.security_factory = partial(_ExtremeSecurity, share=fault.share, counts=counts)
        world.oracle.record_incarnation(machine.identity.node_id.hex(), HIGHEST_CLAIM)
    with trio.move_on_after(fault.for_s):
        async with trio.open_nursery() as nursery:
            for machine in nodes:
                nursery.start_soon(_work, world, machine)
    for machine in nodes:
        await world.kill(machine.name)
    return lambda: len(counts)


async def _work(world: SimCluster, machine: SimMachine) -> None:
    """Uses a node in every way, so that it sends messages of all kinds."""
    with suppress(NodeKilled):
        await world.start(machine.name)
        number = 0
        while machine.is_up:
            number += 1
            await world.run_on(
                machine.name, partial(_use, world, machine, f"{machine.name}-{number}")
            )
            await trio.sleep(0.2)


async def _use(world: SimCluster, machine: SimMachine, cid: str, node: SimNode) -> None:
    content = world.streams.create(cid).randbytes(SIZE)
    world.oracle.begin_import((cid, ""), content)
    path, own = machine.put_file(cid, content), TaskQuery(cid)
    tasks = [own, *(TaskQuery(known) for known, _ in world.oracle.model.acknowledged)]
    verbs: list[Callable[[], Awaitable[object]]] = [
        lambda: node.import_file(ImportRequest(path=path, cid=cid)),
        lambda: node.list_cluster("", None),
        *(partial(node.stat, task, timeout_s=TIMEOUT_S) for task in tasks),
        *(
            partial(node.export, ExportRequest(task=task, path=DATA_DIR / task.cid, timeout_s=2.0))
            for task in tasks[1:]
        ),
        lambda: node.delete(DeleteRequest(task=own, timeout_s=TIMEOUT_S)),
    ]
    for verb in verbs:
        with suppress(GossipcacheError, OSError):
            await verb()


class _ExtremeSecurity(PlainSecurity):
    """Encrypts as others do, after it has changed the message."""

    def __init__(
        self,
        env: Env,
        identity: Identity,
        credentials: Credentials | None,
        trust: TrustStore,
        *,
        share: float,
        counts: list[int],
    ) -> None:
        super().__init__(env, identity, credentials, trust)
        rng = Random(env.entropy(16))

        def spoil(message: bytes) -> bytes:
            if rng.random() >= share:
                return message
            counts.append(len(message))
            return spoilt(message, identity, rng)

        self._spoil = spoil
        self.stream_class = type("ExtremeStream", (_ExtremeStream,), {"spoil": staticmethod(spoil)})

    def encrypt_datagram(self, data: bytes, receiver: PublicKey) -> bytes:
        """Changes datagrams."""
        return super().encrypt_datagram(self._spoil(data), receiver)


class _ExtremeStream(WebSocketStream):
    spoil: Callable[[bytes], bytes]

    async def send_messages(self, messages: Sequence[bytes], masks: Sequence[bytes]) -> None:
        """Changes messages."""
        await super().send_messages([self.spoil(each) for each in messages], masks)

    def send_nowait(self, messages: Sequence[bytes], masks: Sequence[bytes]) -> bool:
        """Changes messages."""
        return super().send_nowait([self.spoil(each) for each in messages], masks)


def spoilt(message: bytes, identity: Identity, rng: Random) -> bytes:
    """The CBOR `message` with an extreme value at one place, also within a statement that
    `identity` has signed: it signs what it says then."""
    return cbor2.dumps(_changed(cbor2.loads(message), identity, rng), canonical=True)


def _changed(value: Any, identity: Identity, rng: Random) -> Any:
    if isinstance(value, dict) and (keys := sorted(value.keys() - {"t"})):
        key = rng.choice(keys)
        return value | {key: _changed(value[key], identity, rng)}
    if isinstance(value, list) and value and rng.random() < 0.8:
        if signed := _signed_anew(value, identity, rng):
            return signed
        at = rng.randrange(len(value))
        return [*value[:at], _changed(value[at], identity, rng), *value[at + 1 :]]
    return extreme(value, rng)


def _signed_anew(value: list[Any], identity: Identity, rng: Random) -> list[bytes] | None:
    """A changed statement, if `value` is one that `identity` has signed."""
    if len(value) != 3 or value[1] != identity.public_key or len(value[2]) != SIGNATURE_BYTES:
        return None
    for domain in _DOMAINS:
        if identity.sign(domain, value[0]).signature == value[2]:
            signed = identity.sign(domain, spoilt(value[0], identity, rng))
            return [signed.payload, signed.key, signed.signature]
    return None


def extreme(value: object, rng: Random) -> object:
    """Something at or beyond the edge of what may stand in the place of `value`."""
    if rng.random() < 0.1:
        return rng.choice(_OF_NO_TYPE)
    match value:
        case bool():
            return not value
        case int():
            power = 2 ** rng.randrange(64)
            return rng.choice((0, -1, value - 1, value + 1, power - 1, power, 2**64 - 1, -power))
        case str():
            long = value * rng.choice((2, 16, 1000))
            return rng.choice(("", "\0", "../" + value, "\u202e" + value, value[:-1], long))
        case bytes():
            size, many = len(value), value * rng.choice((2, 16, 1000))
            return rng.choice((b"", bytes(size), b"\xff" * size, value[:-1], value + b"\0", many))
        case list():
            return rng.choice(([], value[::-1], value * 2, value * 600))
        case _:
            return rng.choice(_OF_NO_TYPE)
