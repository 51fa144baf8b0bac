"""A range read is charged for what it stores, and bypasses a store that has no room for it."""

import hashlib

import pytest
import trio

from gossipcache.node.fetch import blob_sources, read_blob
from sim.cluster.invariants.final_checks import list_orphan_files
from sim.network.fabric import LinkProfile
from tests.node.fetch.test_fetch import import_directory
from tests.node.harness import PIECE_BYTES, SimCluster, count_received_bytes, query, run_in_cluster
from tests.node.helpers import export_content, list_complete, make_content

PIECES = 40
CONTENT = make_content(0, PIECES * PIECE_BYTES)


async def publish(world: SimCluster, quota_pieces: int, cid: str = "big") -> None:
    await world.import_content("n0", cid, 0, content=CONTENT)
    world.node("n1").services.store.quota.limit_bytes = quota_pieces * PIECE_BYTES


async def read_pieces(world: SimCluster, first: int, count: int = 1, cid: str = "big") -> None:
    start, size = first * PIECE_BYTES, count * PIECE_BYTES
    async with world.node("n1").open_reader(query(cid), prefetch=False) as reader:
        assert await reader.read(start, size) == CONTENT[start : start + size]


def count_charged_pieces(world: SimCluster) -> float:
    return world.node("n1").services.catalog.used_bytes / PIECE_BYTES


@pytest.mark.slow
def test_range_is_charged_and_kept_when_file_exceeds_quota() -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, quota_pieces=10)
        await read_pieces(world, 7, 3)
        await trio.sleep(15)
        await read_pieces(world, 8, 3)
        assert count_charged_pieces(world) == 4
        assert count_received_bytes(world) == 4 * PIECE_BYTES

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_charge_is_released_when_reader_leaves_before_its_range_arrives() -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, quota_pieces=100)
        async with world.node("n1").open_reader(query("big"), prefetch=False) as reader:
            await reader.read(0, 1)
            await world.kill("n0")
            with trio.move_on_after(1):
                await reader.read(0, 30 * PIECE_BYTES)
            assert count_charged_pieces(world) == 30
        await trio.sleep(15)
        assert count_charged_pieces(world) == 1

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_charge_survives_restart_and_ends_with_deletion() -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, quota_pieces=100)
        await read_pieces(world, 7, 3)
        await trio.sleep(15)
        await world.kill("n1", power_loss=True)
        await world.start("n1")
        assert count_charged_pieces(world) == 3
        await world.wait_converged(2)
        await world.delete("n1", "big")
        await trio.sleep(15)
        assert count_charged_pieces(world) == 0

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("pause_s", [0, 15], ids=["running", "stopped"])
def test_read_evicts_only_for_what_it_needs(pause_s: float) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "spare", 20 * PIECE_BYTES)
        await world.export("n1", "spare", sync=True)
        await publish(world, quota_pieces=PIECES + 5)
        await read_pieces(world, 0, 2)
        assert list_complete(world, "n1") == ["spare"]
        await trio.sleep(pause_s)
        assert await export_content(world, "n1", "big") == CONTENT
        assert list_complete(world, "n1") == ["big"]
        assert count_charged_pieces(world) == PIECES

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("step", [4, 15, PIECES])
def test_ranges_stay_within_quota_when_their_total_exceeds_it(step: int) -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, quota_pieces=10)
        for first in range(0, PIECES, step):
            await read_pieces(world, first, step)
            assert count_charged_pieces(world) <= 10
        assert not list_orphan_files(world, "n1")

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_concurrent_ranges_and_export_succeed_when_file_exceeds_quota() -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, quota_pieces=10)
        async with trio.open_nursery() as nursery:
            for first in range(0, PIECES, 5):
                nursery.start_soon(read_pieces, world, first, 5)
            nursery.start_soon(world.export, "n1", "big")
        assert count_charged_pieces(world) <= 10

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_reader_frees_what_it_has_read_and_can_seek_back_when_store_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in (blob_sources, read_blob):
        monkeypatch.setattr(module, "READAHEAD_BYTES", 2 * PIECE_BYTES)

    async def test(world: SimCluster) -> None:
        await publish(world, quota_pieces=0)
        node = world.node("n1")
        async with node.open_reader(query("big"), prefetch=False) as reader:
            assert await reader.read(0, PIECE_BYTES) == CONTENT[:PIECE_BYTES]
            free_bytes = node.services.store.quota.measure_free_bytes()
            assert await reader.read(0, reader.size) == CONTENT
            # The simulated disk allocates a file in full, until holes are punched.
            freed_bytes = node.services.store.quota.measure_free_bytes() - free_bytes
            assert freed_bytes >= (PIECES - 2) * PIECE_BYTES
            assert await reader.read(5, 10) == CONTENT[5:15]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_whole_read_of_digest_name_is_verified_once_when_file_exceeds_quota() -> None:
    cid = f"sha256:{hashlib.sha256(CONTENT).hexdigest()}"

    async def test(world: SimCluster) -> None:
        await publish(world, quota_pieces=10, cid=cid)
        await read_pieces(world, 0, PIECES, cid)
        assert count_received_bytes(world) == len(CONTENT)
        async with world.node("n1").open_reader(query(cid, digest=cid)) as reader:
            assert await reader.read(0, 1) == CONTENT[:1]
        assert count_received_bytes(world) == len(CONTENT) + PIECE_BYTES

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_file_of_directory_is_charged_alone() -> None:
    files = {name: make_content(number, 20 * PIECE_BYTES) for number, name in enumerate("abcd")}

    async def test(world: SimCluster) -> None:
        await import_directory(world, "model", files)
        node = world.node("n1")
        node.services.store.quota.limit_bytes = 30 * PIECE_BYTES
        async with node.open_reader(query("model"), path="c", prefetch=False) as reader:
            assert await reader.read(0, reader.size) == files["c"]
        assert 20 <= count_charged_pieces(world) <= 23

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2, 3])
def test_pieces_stay_within_quota_when_they_arrive_after_their_reader_has_left(count: int) -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, quota_pieces=1 + count)
        node = world.node("n1")
        async with node.open_reader(query("big"), prefetch=False) as reader:
            await reader.read(0, 1)
            async with node.open_reader(query("big"), prefetch=False) as leaving:
                world.fabric.profile = LinkProfile(latency_s=0.05)
                with trio.move_on_after(0.02):
                    await leaving.read(PIECE_BYTES, count * PIECE_BYTES)
            await reader.read(20 * PIECE_BYTES, count * PIECE_BYTES)
        await trio.sleep(15)
        blob = node.services.catalog.get_blob(reader.signed.blob_id)
        assert blob.have.count <= count_charged_pieces(world) <= 1 + count

    run_in_cluster(test, nodes=2)
