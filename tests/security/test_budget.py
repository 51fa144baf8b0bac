"""Tests that a member who floods others with invalid signatures is rate limited."""

from __future__ import annotations

from functools import partial

import trio

from gossipcache.dht.membership.effects import SendDatagram
from gossipcache.errors import Busy
from gossipcache.model.ids import Address, derive_task_id
from gossipcache.protocol.messages.membership import (
    Gossip,
    SyncPush,
    TcpPingRequest,
    TcpPingResponse,
)
from gossipcache.protocol.messages.records import (
    RecordChange,
    WriteRecordsRequest,
    WriteRecordsResponse,
)
from gossipcache.protocol.signing import Signed
from gossipcache.system.rate_limit import (
    INVALID_SIGNATURE_COST,
    SIGNATURE_CHECK_BURST,
    SIGNATURE_CHECKS_PER_S,
)
from sim.cluster.client import SimNode
from sim.cluster.cluster import PORT
from sim.cluster.machine import SimMachine
from tests.security.governed import CID, SIZE, Governed, governed

VOIDS = SIGNATURE_CHECK_BURST // INVALID_SIGNATURE_COST
"""Number of invalid signatures that exhaust a member's verification budget."""


async def with_liar(cluster: Governed) -> SimMachine:
    await cluster.start(3)
    liar = cluster.add_member()
    await cluster.world.start(liar.name)
    await cluster.until_on_ring([*cluster.honest, liar.name])
    return liar


def void(liar: SimMachine, count: int, start: int = 0) -> tuple[Signed, ...]:
    """Return `count` distinct payloads with invalid signatures."""
    key = liar.identity.public_key
    return tuple(Signed(b"%d" % (start + number), key, bytes(64)) for number in range(count))


async def send(datagram: SendDatagram, node: SimNode) -> None:
    node.services.membership._apply_effects([datagram])
    await trio.sleep(0.001)


def test_invalid_member_records_exhaust_signature_budget() -> None:
    async def test(cluster: Governed) -> None:
        liar = await with_liar(cluster)
        before = cluster.metric("gossip_invalid_signatures")
        for page in range(20):
            push = SyncPush(records=void(liar, 100, 100 * page), accusations=())
            await cluster.tell(liar.name, push, ["n0"])
        assert isinstance(
            await cluster.ask(liar.name, "n0", TcpPingRequest(), TcpPingResponse), Busy
        )
        checked = cluster.metric("gossip_invalid_signatures") - before
        assert VOIDS <= checked < VOIDS + 2 * SIGNATURE_CHECKS_PER_S / INVALID_SIGNATURE_COST
        # Other members are unaffected, and the attacker's budget refills over time.
        assert isinstance(
            await cluster.ask("n1", "n0", TcpPingRequest(), TcpPingResponse), TcpPingResponse
        )
        await trio.sleep(20.0)
        assert isinstance(
            await cluster.ask(liar.name, "n0", TcpPingRequest(), TcpPingResponse), TcpPingResponse
        )
        await cluster.until_on_ring([*cluster.honest, liar.name])

    governed(test)


def test_invalid_gossip_datagrams_exhaust_signature_budget() -> None:
    async def test(cluster: Governed) -> None:
        liar = await with_liar(cluster)
        before = cluster.metric("gossip_invalid_signatures")
        for page in range(VOIDS):
            gossip = Gossip(
                cluster_id=liar.cluster.cluster_id,
                sender=liar.identity.node_id,
                records=void(liar, 3, 3 * page),
            )
            datagram = SendDatagram(Address(cluster.world.machines["n0"].ip, PORT), gossip)
            await cluster.world.run_on(liar.name, partial(send, datagram))
        await trio.sleep(0.5)
        checked = cluster.metric("gossip_invalid_signatures") - before
        assert VOIDS <= checked < 2 * VOIDS
        assert cluster.metric("gossip_rate_limited") > 0
        await trio.sleep(20.0)
        await cluster.until_on_ring([*cluster.honest, liar.name])

    governed(test)


def test_invalid_record_writes_exhaust_signature_budget() -> None:
    async def test(cluster: Governed) -> None:
        liar = await with_liar(cluster)
        await cluster.world.import_content("n0", CID, SIZE)
        changes = tuple(
            RecordChange(
                task_id=derive_task_id(str(number), ""), write_id=b"the liar", manifest=one
            )
            for number, one in enumerate(void(liar, 60))
        )
        write = WriteRecordsRequest(changes=changes)
        for _ in range(VOIDS // 60 + 1):
            await cluster.ask(liar.name, "n1", write, WriteRecordsResponse)
        answer = await cluster.ask(liar.name, "n1", write, WriteRecordsResponse)
        assert isinstance(answer, Busy)
        await cluster.world.export("n2", CID)

    governed(test)
