"""Tests that a write whose record comes late, after its holders have given up, loses nothing."""

from contextlib import contextmanager
from unittest.mock import patch

import pytest
import trio
from msgspec.structs import replace

from gossipcache.errors import Busy, NodeUnreachable, NotPermitted
from gossipcache.node.references.reconciler import PENDING_TTL_S
from gossipcache.protocol.messages.replication import ReconcileRequest, ReplicateRequest
from tests.node.commands.test_copy import copy, list_holders, rollback
from tests.node.harness import intercept_requests, read_content, record_requests, run_in_cluster
from tests.node.helpers import import_latest, make_content

pytestmark = pytest.mark.slow


@contextmanager
def delay_record(world, name, *, before=None, after=None):
    """Make the next write of `name` wait until its pending copies have expired."""
    records = world.node(name).services.records
    publish = records.publish

    async def publish_late(*arguments):
        records.publish = publish
        await trio.sleep(PENDING_TTL_S + 6)
        if before:
            await before()
        outcomes = await publish(*arguments)
        if after:
            await after()
        return outcomes

    with patch.object(records, "publish", publish_late):
        yield


async def evict_all(world, name):
    sweeper = world.node(name).services.sweeper
    await world.run_on_node(name, lambda _: sweeper.sweep_and_collect_garbage(evict_all=True))


@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize("is_move", [False, True])
def test_late_copy_links_content_again(is_move, nodes):
    async def test(world):
        await import_latest(world, "n0", make_content(0))
        with delay_record(world, "n1"):
            result = await copy(world, "n1", move=is_move)
        assert (result.copies, list_holders(world, "other")) == (1, ["n0"])
        assert await read_content(world, "n1", "other") == make_content(0)

    run_in_cluster(test, nodes=nodes)


def test_late_move_keeps_source_when_holder_does_not_confirm():
    async def test(world):
        await import_latest(world, "n0", make_content(0))
        with (
            delay_record(world, "n1", before=lambda: world.kill("n0")),
            pytest.raises(NodeUnreachable),
        ):
            await copy(world, "n1", move=True)
        await world.start("n0")
        await world.wait_converged(3)
        await trio.sleep(5)
        assert await read_content(world, "n2", "latest") == make_content(0)
        await copy(world, "n1", move=True)
        assert list_holders(world, "other")

    run_in_cluster(test)


@pytest.mark.parametrize("nodes", [2, 4])  # In a pair, the mover itself gets the drained file.
def test_late_move_follows_content_when_holder_was_drained(nodes):
    async def test(world):
        async def drain():
            await world.run_on_node("n0", lambda node: node.drain())
            await world.stop("n0")

        await import_latest(world, "n0", make_content(0))
        with delay_record(world, "n1", before=drain):
            await copy(world, "n1", move=True)
        assert await read_content(world, "n1", "other") == make_content(0)

    run_in_cluster(test, nodes=nodes)


def test_late_replace_makes_its_second_copy_again():
    async def test(world):
        await import_latest(world, "n0", make_content(0), copies=2)
        with delay_record(world, "n0"):
            result = await import_latest(world, "n0", make_content(1))
        assert result.copies == len(list_holders(world, "latest")) == 2

    run_in_cluster(test)


def test_late_rollback_is_undone_when_previous_version_was_evicted():
    async def test(world):
        await import_latest(world, "n0", make_content(0))
        await import_latest(world, "n1", make_content(1))
        delay = delay_record(
            world, "n2", before=lambda: evict_all(world, "n0"), after=lambda: evict_all(world, "n1")
        )
        with delay, pytest.raises(NodeUnreachable):
            await rollback(world, "n2")
        assert await read_content(world, "n2", "latest") == make_content(1)

    run_in_cluster(test)


def test_late_rollback_is_undone_when_holder_does_not_confirm():
    async def test(world):
        await import_latest(world, "n0", make_content(0))
        await import_latest(world, "n1", make_content(1))
        with (
            delay_record(world, "n2", before=lambda: world.kill("n0")),
            pytest.raises(NodeUnreachable),
        ):
            await rollback(world, "n2")
        assert await read_content(world, "n2", "latest") == make_content(1)

    run_in_cluster(test)


def test_drain_is_refused_until_rollback_when_it_has_the_last_version():
    async def test(world):
        await import_latest(world, "n0", make_content(0))
        await import_latest(world, "n1", make_content(1))
        await world.delete("n1", "latest", local=True, force=True)
        await trio.sleep(5)
        with pytest.raises(NotPermitted):
            await world.run_on_node("n0", lambda node: node.drain())
        await rollback(world, "n0")
        await world.run_on_node("n0", lambda node: node.drain())
        await world.stop("n0")
        assert await read_content(world, "n2", "latest") == make_content(0)

    run_in_cluster(test)


def test_previous_version_is_evicted_when_holder_of_current_one_is_only_off():
    async def test(world):
        await import_latest(world, "n0", make_content(0))
        await import_latest(world, "n1", make_content(1))
        await trio.sleep(5)  # Until n0 has heard that its version was replaced.
        await world.kill("n1")
        await world.wait_converged(2)
        await evict_all(world, "n0")
        assert not list(world.node("n0").services.store.catalog.iter_blobs())

    run_in_cluster(test)


def test_move_succeeds_when_destination_is_replaced_before_confirmation():
    async def test(world):
        await import_latest(world, "n0", make_content(0))
        with delay_record(
            world, "n1", after=lambda: world.import_content("n2", "other", 100, replace=True)
        ):
            await copy(world, "n1", move=True)
        assert list_holders(world, "other") == ["n2"]

    run_in_cluster(test)


@pytest.mark.parametrize(("is_older", "request_count"), [(False, 1), (True, 3)])
def test_copy_asks_holder_again_only_when_it_cannot_confirm(is_older, request_count):
    async def test(world):
        async def answer(_target, _request, send):
            response = await send()
            return replace(response, kept=()) if is_older else response

        await import_latest(world, "n0", make_content(0))
        with (
            intercept_requests(world, "n1", ReconcileRequest, answer),
            record_requests(world, "n1", ReplicateRequest) as requests,
        ):
            result = await copy(world, "n1")
        assert (result.copies, len(requests)) == (1, request_count)

    run_in_cluster(test)


def test_drain_waits_for_running_write_and_refuses_later_ones():
    async def test(world):
        with delay_record(world, "n0"):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(import_latest, world, "n0", make_content(0))
                await trio.sleep(1)
                await world.run_on_node("n0", lambda node: node.drain())
                assert set(list_holders(world, "latest")) > {"n0"}
        with pytest.raises(Busy):
            await world.import_content("n0", "late", 100)

    run_in_cluster(test, nodes=2)
