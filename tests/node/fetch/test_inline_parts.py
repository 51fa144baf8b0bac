"""Tests for content that is fetched inline, in several parts."""

import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

from gossipcache.errors import TimedOut
from gossipcache.model.config import TransferConfig
from gossipcache.net.interface import Peer
from gossipcache.node.fetch.inline_parts import MAX_WINDOW_PARTS, PART_TIMEOUT_S
from gossipcache.protocol.messages.replication import ReplicateRequest
from gossipcache.protocol.messages.transfer import (
    MAX_INLINE_BLOB_BYTES,
    MAX_INLINE_CONTENT_BYTES,
    InlinePartRequest,
    InlinePartResponse,
)
from sim.cluster.client import SimNode
from tests.node.harness import SimCluster, query, read_content, record_requests, run_in_cluster

pytestmark = pytest.mark.slow

PHOTO_BYTES = 200_000
DEFAULT_PIECES = TransferConfig()
"""With the small pieces of other tests, a photo would be downloaded."""
Handler = Callable[[Peer, InlinePartRequest], Awaitable[InlinePartResponse]]


async def import_photos(world: SimCluster, count: int) -> list[str]:
    cids = [f"photo-{number}" for number in range(count)]
    for cid in cids:
        await world.import_content("n0", cid, PHOTO_BYTES)
    return cids


async def export_together(world: SimCluster, cids: list[str]) -> float:
    """Export on `n1`, where the simulator checks the content, and return the duration."""
    started_at = trio.current_time()
    async with trio.open_nursery() as nursery:
        for cid in cids:
            nursery.start_soon(world.export, "n1", cid)
    return trio.current_time() - started_at


def count_sent_bytes(world: SimCluster) -> tuple[int, int]:
    """Return how much `n0` has sent inline, and how much in pieces."""
    metrics = world.node("n0").metrics
    return metrics.value("inline_sent_bytes"), metrics.value("piece_sent_bytes")


def get_handlers(world: SimCluster) -> dict[type, Handler]:
    transport: Any = world.node("n0").services.transport
    handlers: dict[type, Handler] = transport._transport._handlers.handlers
    return handlers


def delay_parts(world: SimCluster, delay_s: float) -> None:
    honest = get_handlers(world)[InlinePartRequest]

    async def delay(peer: Peer, request: InlinePartRequest) -> InlinePartResponse:
        await trio.sleep(delay_s)
        return await honest(peer, request)

    get_handlers(world)[InlinePartRequest] = delay


@pytest.mark.parametrize("size", [MAX_INLINE_CONTENT_BYTES + 1, MAX_INLINE_BLOB_BYTES])
def test_export_fetches_parts_and_keeps_copy(size: int) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "photo", size)
        result = await world.export("n1", "photo")
        assert [source.name for source in result.sources] == ["n0"]
        await world.export("n1", "photo")
        assert count_sent_bytes(world) == (size, 0)

    run_in_cluster(test, nodes=2, transfer=DEFAULT_PIECES)


def test_concurrent_reads_of_one_file_fetch_it_once() -> None:
    async def test(world: SimCluster) -> None:
        cids = await import_photos(world, 1)
        await export_together(world, 8 * cids)
        assert count_sent_bytes(world) == (PHOTO_BYTES, 0)

    run_in_cluster(test, nodes=2, transfer=DEFAULT_PIECES)


def test_second_copy_arrives_in_parts() -> None:
    async def test(world: SimCluster) -> None:
        result = await world.import_content("n0", "photo", PHOTO_BYTES, copies=2)
        assert result.copies == 2
        assert count_sent_bytes(world) == (PHOTO_BYTES, 0)

    run_in_cluster(test, nodes=3, transfer=DEFAULT_PIECES)


@pytest.mark.parametrize("limit", ["link", "upload_rate"])
def test_burst_of_second_copies_is_sent_once_when_uplink_is_slow(limit: str) -> None:
    count, bytes_per_s = 30, 100_000

    async def import_twice(world: SimCluster, cid: str) -> None:
        result = await world.import_content("n0", cid, PHOTO_BYTES // 2, copies=2)
        assert not result.warnings

    async def test(world: SimCluster) -> None:
        if limit == "link":
            world.fabric.hosts[world.machines["n0"].ip].up_bytes_per_s = bytes_per_s
        async with trio.open_nursery() as nursery:
            for number in range(count):
                nursery.start_soon(import_twice, world, f"photo-{number}")
        assert sum(count_sent_bytes(world)) == count * PHOTO_BYTES // 2

    upload_rate = bytes_per_s if limit == "upload_rate" else None
    run_in_cluster(test, nodes=3, transfer=TransferConfig(upload_rate=upload_rate))


def test_waiting_imports_poll_less_often_when_they_are_many() -> None:
    count, wait_s = 40, 8.0

    async def test(world: SimCluster) -> None:
        delay_parts(world, wait_s)
        with record_requests(world, "n0", ReplicateRequest) as polls, trio.move_on_after(wait_s):
            async with trio.open_nursery() as nursery:
                for number in range(count):
                    cid = f"photo-{number}"
                    nursery.start_soon(partial(world.import_content, "n0", cid, 70_000, copies=2))
        assert len(polls) < count * wait_s / 3

    run_in_cluster(test, nodes=2, transfer=DEFAULT_PIECES)


def test_metadata_fetches_no_part() -> None:
    async def open_only(node: SimNode) -> None:
        async with node.open_reader(query("photo-0"), prefetch=False, may_evict=False):
            pass
        async with node.open_reader(query("photo-1"), prefetch=False, is_probe=True):
            pass

    async def test(world: SimCluster) -> None:
        await import_photos(world, 2)
        await world.stat("n1", "photo-0")
        await world.run_on_node("n1", open_only)
        assert count_sent_bytes(world) == (0, 0)

    run_in_cluster(test, nodes=2, transfer=DEFAULT_PIECES)


def test_corrupt_part_is_replaced_by_download() -> None:
    async def corrupt(peer: Peer, request: InlinePartRequest) -> InlinePartResponse:
        return InlinePartResponse(data=bytes(min(PHOTO_BYTES - request.offset, 2**16)))

    async def test(world: SimCluster) -> None:
        await import_photos(world, 1)
        get_handlers(world)[InlinePartRequest] = corrupt
        content = await read_content(world, "n1", "photo-0")
        assert content == await read_content(world, "n0", "photo-0")
        assert world.node("n1").metrics.value("inline_files_rejected") == 1

    run_in_cluster(test, nodes=2, transfer=DEFAULT_PIECES)


def test_reads_give_up_together_when_holder_ignores_parts() -> None:
    async def test(world: SimCluster) -> None:
        cids = await import_photos(world, 20)
        delay_parts(world, math.inf)
        assert await export_together(world, cids) < 2 * PART_TIMEOUT_S

    run_in_cluster(test, nodes=2, transfer=DEFAULT_PIECES)


def test_reads_leave_slow_holder_when_another_has_content() -> None:
    async def test(world: SimCluster) -> None:
        cids = await import_photos(world, 20)
        for cid in cids:
            await world.export("n2", cid)
        await trio.sleep(2.0)
        delay_parts(world, 2.0)
        sent_bytes = sum(count_sent_bytes(world))
        assert await export_together(world, cids) < 2 * 2.0
        assert sum(count_sent_bytes(world)) - sent_bytes < 2 * PHOTO_BYTES

    run_in_cluster(test, nodes=3, transfer=DEFAULT_PIECES)


def test_slow_parts_are_awaited_when_no_other_node_has_content() -> None:
    async def test(world: SimCluster) -> None:
        cids = await import_photos(world, 3)
        delay_parts(world, 4.0)
        await export_together(world, cids)
        assert count_sent_bytes(world) == (3 * PHOTO_BYTES, 0)

    run_in_cluster(test, nodes=3, transfer=DEFAULT_PIECES)


def test_slow_downlink_costs_few_duplicates_when_two_nodes_have_content() -> None:
    async def test(world: SimCluster) -> None:
        cids = await import_photos(world, 5)
        for cid in cids:
            await world.export("n2", cid)
        await trio.sleep(2.0)
        world.fabric.hosts[world.machines["n1"].ip].down_bytes_per_s = 50_000
        assert await export_together(world, cids) < 1.5 * 5 * PHOTO_BYTES / 50_000
        assert world.sum_metric("piece_sent_bytes") == 0

    run_in_cluster(test, nodes=3, transfer=DEFAULT_PIECES)


def test_timeout_names_holder_of_parts() -> None:
    async def test(world: SimCluster) -> None:
        await import_photos(world, 1)
        delay_parts(world, 5.0)
        with pytest.raises(TimedOut, match="n0"):
            await world.export("n1", "photo-0", timeout_s=3.0)

    run_in_cluster(test, nodes=2, transfer=DEFAULT_PIECES)


def test_part_does_not_cross_zones_when_our_zone_has_content() -> None:
    async def test(world: SimCluster) -> None:
        cids = await import_photos(world, 10)
        for _ in range(2):
            await world.start(world.add_machine(zone="far").name)
        await world.wait_converged(4)
        for reader in ("n2", "n3"):
            for cid in cids:
                await world.export(reader, cid)
            await trio.sleep(2.0)
        assert sum(count_sent_bytes(world)) == len(cids) * PHOTO_BYTES

    run_in_cluster(test, nodes=2, transfer=DEFAULT_PIECES)


def test_burst_keeps_few_parts_in_flight() -> None:
    async def test(world: SimCluster) -> None:
        cids = await import_photos(world, 30)
        honest, in_flight, counts = get_handlers(world)[InlinePartRequest], set(), []

        async def count(peer: Peer, request: InlinePartRequest) -> InlinePartResponse:
            in_flight.add(request)
            counts.append(len(in_flight))
            await trio.sleep(0.1)
            in_flight.remove(request)
            return await honest(peer, request)

        get_handlers(world)[InlinePartRequest] = count
        await export_together(world, cids)
        assert max(counts) == MAX_WINDOW_PARTS

    run_in_cluster(test, nodes=2, transfer=DEFAULT_PIECES)


@pytest.mark.parametrize("limit", ["upload_rate", "download_rate"])
@pytest.mark.parametrize("bytes_per_s", [10_000, 400_000])
def test_rate_limit_applies_and_nothing_is_sent_twice(limit: str, bytes_per_s: int) -> None:
    async def test(world: SimCluster) -> None:
        cids = await import_photos(world, 5)
        duration_s = await export_together(world, cids)
        # The limiter starts with a burst, which is smaller than a photo.
        assert duration_s > 4 * PHOTO_BYTES / bytes_per_s
        assert sum(count_sent_bytes(world)) == 5 * PHOTO_BYTES

    limits: dict[str, Any] = {limit: bytes_per_s}
    run_in_cluster(test, nodes=2, transfer=TransferConfig(**limits))
