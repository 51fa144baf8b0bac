"""Tests that a copy on a machine whose disk is full still counts."""

import pytest
import trio

from gossipcache.errors import TooFewCopies
from tests.node.harness import run_in_cluster
from tests.node.helpers import import_latest, make_content
from tests.node.test_disk_faults import exhaust_disk

pytestmark = pytest.mark.slow


async def fill_disk(world, name):
    await world.import_content(name, "small", 1)
    exhaust_disk(world, name)
    await world.delete(name, "small")
    await trio.sleep(10)
    assert world.node("n1").services.membership.get_disk_fault(world.node(name).node_id) == "full"


def test_full_holder_is_proof_of_a_copy():
    async def test(world):
        await fill_disk(world, "n0")
        holders, prober = [world.node("n0").node_id.hex()], world.node("n1").services.member_prober
        probe = await world.run_on_node("n1", lambda _: prober.probe_members(holders))
        assert (probe.unreachable, probe.doubtful) == ((), ())

    run_in_cluster(test)


def test_strict_write_fails_only_when_full_machine_lacks_the_content():
    async def test(world):
        await import_latest(world, "n1", make_content(0), copies=2)
        await fill_disk(world, "n0")
        assert (await import_latest(world, "n1", make_content(0), strict=True)).already_present
        with pytest.raises(TooFewCopies):
            await import_latest(world, "n1", make_content(1), strict=True)

    run_in_cluster(test, nodes=2)
