"""Tests that a member who floods others with invalid signatures is rate limited."""

from functools import partial

import pytest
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
from tests.security.scenario import CID, SIZE, AttackScenario, run_scenario

INVALID_SIGNATURE_LIMIT = SIGNATURE_CHECK_BURST // INVALID_SIGNATURE_COST
"""Number of invalid signatures that exhaust a member's verification budget."""


async def start_with_attacker(cluster: AttackScenario) -> SimMachine:
    await cluster.start(3)
    attacker = cluster.add_member()
    await cluster.world.start(attacker.name)
    await cluster.wait_for_ring([*cluster.honest, attacker.name])
    return attacker


def make_invalid_signatures(attacker: SimMachine, count: int, start: int = 0) -> tuple[Signed, ...]:
    """Return `count` distinct payloads with invalid signatures."""
    key = attacker.identity.public_key
    return tuple(Signed(b"%d" % (start + number), key, bytes(64)) for number in range(count))


async def send(datagram: SendDatagram, node: SimNode) -> None:
    node.services.membership._apply_effects([datagram])
    await trio.sleep(0.001)


@pytest.mark.slow
def test_invalid_member_records_exhaust_signature_budget() -> None:
    async def test(cluster: AttackScenario) -> None:
        attacker = await start_with_attacker(cluster)
        before = cluster.metric("gossip_invalid_signatures")
        for page in range(20):
            push = SyncPush(
                records=make_invalid_signatures(attacker, 100, 100 * page), accusations=()
            )
            await cluster.notify(attacker.name, push, ["n0"])
        assert isinstance(
            await cluster.request(attacker.name, "n0", TcpPingRequest(), TcpPingResponse), Busy
        )
        checked = cluster.metric("gossip_invalid_signatures") - before
        assert (
            INVALID_SIGNATURE_LIMIT
            <= checked
            < INVALID_SIGNATURE_LIMIT + 2 * SIGNATURE_CHECKS_PER_S / INVALID_SIGNATURE_COST
        )
        # Other members are unaffected, and the attacker's budget refills over time.
        assert isinstance(
            await cluster.request("n1", "n0", TcpPingRequest(), TcpPingResponse), TcpPingResponse
        )
        await trio.sleep(20.0)
        assert isinstance(
            await cluster.request(attacker.name, "n0", TcpPingRequest(), TcpPingResponse),
            TcpPingResponse,
        )
        await cluster.wait_for_ring([*cluster.honest, attacker.name])

    run_scenario(test)


@pytest.mark.slow
def test_invalid_gossip_datagrams_exhaust_signature_budget() -> None:
    async def test(cluster: AttackScenario) -> None:
        attacker = await start_with_attacker(cluster)
        before = cluster.metric("gossip_invalid_signatures")
        for page in range(INVALID_SIGNATURE_LIMIT):
            gossip = Gossip(
                cluster_id=attacker.cluster.cluster_id,
                sender=attacker.identity.node_id,
                records=make_invalid_signatures(attacker, 3, 3 * page),
            )
            datagram = SendDatagram(Address(cluster.world.machines["n0"].ip, PORT), gossip)
            await cluster.world.run_on_node(attacker.name, partial(send, datagram))
        await trio.sleep(0.5)
        checked = cluster.metric("gossip_invalid_signatures") - before
        assert INVALID_SIGNATURE_LIMIT <= checked < 2 * INVALID_SIGNATURE_LIMIT
        assert cluster.metric("gossip_rate_limited") > 0
        await trio.sleep(20.0)
        await cluster.wait_for_ring([*cluster.honest, attacker.name])

    run_scenario(test)


@pytest.mark.slow
def test_invalid_record_writes_exhaust_signature_budget() -> None:
    async def test(cluster: AttackScenario) -> None:
        attacker = await start_with_attacker(cluster)
        await cluster.world.import_content("n0", CID, SIZE)
        changes = tuple(
            RecordChange(
                task_id=derive_task_id(str(number), ""), write_id=b"the liar", manifest=one
            )
            for number, one in enumerate(make_invalid_signatures(attacker, 60))
        )
        write = WriteRecordsRequest(changes=changes)
        for _ in range(INVALID_SIGNATURE_LIMIT // 60 + 1):
            await cluster.request(attacker.name, "n1", write, WriteRecordsResponse)
        response = await cluster.request(attacker.name, "n1", write, WriteRecordsResponse)
        assert isinstance(response, Busy)
        await cluster.world.export("n2", CID)

    run_scenario(test)
