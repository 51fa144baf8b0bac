"""Attacker nodes that replace random fields of their messages with extreme values."""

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
from sim.faults.injection.dispatch import HitCounter, Injection, fault_handler

CONTENT_BYTES = 100_000
OPERATION_TIMEOUT_S = 2.0
MAX_INCARNATION = 2**64
_SIGNATURE_DOMAINS = (
    MEMBER_DOMAIN,
    MANIFEST_DOMAIN,
    RENEWAL_DOMAIN,
    TOMBSTONE_DOMAIN,
    ANNOUNCEMENT_DOMAIN,
)
_MIXED_TYPE_VALUES: tuple[object, ...] = (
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


@fault_handler(ExtremeValues)
async def _inject_extreme_values(injection: Injection, fault: ExtremeValues) -> HitCounter:
    cluster, counts = injection.cluster, list[int]()
    # The attackers request all roles but are admitted only as peers.
    nodes = [cluster.add_machine(admitted=("peer",)) for _ in range(fault.keys)]
    for machine in nodes:
        machine.is_temporary = True
        machine.security_factory = partial(_FuzzingSecurity, share=fault.share, counts=counts)
        cluster.oracle.record_incarnation(machine.identity.node_id.hex(), MAX_INCARNATION)
        cluster.oracle.model.fuzzers.add(machine.name)
    with trio.move_on_after(fault.for_s):
        async with trio.open_nursery() as nursery:
            for machine in nodes:
                nursery.start_soon(_run_attacker, cluster, machine)
    for machine in nodes:
        await cluster.kill(machine.name)
    return lambda: len(counts)


async def _run_attacker(cluster: SimCluster, machine: SimMachine) -> None:
    """Run every operation in a loop, so that the node sends every type of message."""
    with suppress(NodeKilled):
        await cluster.start(machine.name)
        number = 0
        while machine.is_up:
            number += 1
            await cluster.run_on_node(
                machine.name,
                partial(_run_all_operations, cluster, machine, f"{machine.name}-{number}"),
            )
            await trio.sleep(0.2)


async def _run_all_operations(
    cluster: SimCluster, machine: SimMachine, cid: str, node: SimNode
) -> None:
    content = cluster.streams.create(cid).randbytes(CONTENT_BYTES)
    cluster.oracle.begin_import((cid, ""), content)
    path, own = machine.write_user_file(cid, content), TaskQuery(cid)
    tasks = [own, *(TaskQuery(known) for known, _ in cluster.oracle.model.acknowledged)]
    operations: list[Callable[[], Awaitable[object]]] = [
        lambda: node.import_file(ImportRequest(path=path, cid=cid)),
        lambda: node.list_cluster_tasks("", None),
        *(partial(node.stat, task, timeout_s=OPERATION_TIMEOUT_S) for task in tasks),
        *(
            partial(node.export, ExportRequest(task=task, path=DATA_DIR / task.cid, timeout_s=2.0))
            for task in tasks[1:]
        ),
        lambda: node.delete(DeleteRequest(task=own, timeout_s=OPERATION_TIMEOUT_S)),
    ]
    for operation in operations:
        with suppress(GossipcacheError, OSError):
            await operation()


class _FuzzingSecurity(PlainSecurity):
    """A security layer that fuzzes outgoing messages."""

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

        def fuzz(message: bytes) -> bytes:
            if rng.random() >= share:
                return message
            counts.append(len(message))
            return fuzz_message(message, identity, rng)

        self._fuzz = fuzz
        self.stream_class = type("FuzzingStream", (_FuzzingStream,), {"fuzz": staticmethod(fuzz)})

    def encrypt_datagram(self, data: bytes, receiver: PublicKey) -> bytes:
        return super().encrypt_datagram(self._fuzz(data), receiver)


class _FuzzingStream(WebSocketStream):
    fuzz: Callable[[bytes], bytes]

    async def send_messages(self, messages: Sequence[bytes], masks: Sequence[bytes]) -> None:
        await super().send_messages([self.fuzz(message) for message in messages], masks)

    def send_nowait(self, messages: Sequence[bytes], masks: Sequence[bytes]) -> bool:
        return super().send_nowait([self.fuzz(message) for message in messages], masks)


def fuzz_message(message: bytes, identity: Identity, rng: Random) -> bytes:
    """Replace one value in a CBOR message with an extreme one.

    If the value is inside a statement signed by `identity`, the statement is signed again.
    """
    return cbor2.dumps(_fuzz_value(cbor2.loads(message), identity, rng), canonical=True)


def _fuzz_value(value: Any, identity: Identity, rng: Random) -> Any:
    if isinstance(value, dict) and (keys := sorted(value.keys() - {"t"})):
        key = rng.choice(keys)
        return value | {key: _fuzz_value(value[key], identity, rng)}
    if isinstance(value, list) and value and rng.random() < 0.8:
        if signed := _fuzz_and_resign(value, identity, rng):
            return signed
        at = rng.randrange(len(value))
        return [*value[:at], _fuzz_value(value[at], identity, rng), *value[at + 1 :]]
    return choose_extreme_value(value, rng)


def _fuzz_and_resign(value: list[Any], identity: Identity, rng: Random) -> list[bytes] | None:
    """Fuzz and re-sign a statement signed by `identity`. Return None for any other value."""
    if len(value) != 3 or value[1] != identity.public_key or len(value[2]) != SIGNATURE_BYTES:
        return None
    for domain in _SIGNATURE_DOMAINS:
        if identity.sign(domain, value[0]).signature == value[2]:
            signed = identity.sign(domain, fuzz_message(value[0], identity, rng))
            return [signed.payload, signed.key, signed.signature]
    return None


def choose_extreme_value(value: object, rng: Random) -> object:
    """Return a boundary value of the same type as `value`, or occasionally of another type."""
    if rng.random() < 0.1:
        return rng.choice(_MIXED_TYPE_VALUES)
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
            return rng.choice(_MIXED_TYPE_VALUES)
