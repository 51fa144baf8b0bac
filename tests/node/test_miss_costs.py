"""Tests that count the work of cold reads, over all three nodes."""

from collections import Counter

import pytest
import trio

from tests.node.fetch.test_fetch import import_small
from tests.node.fetch.test_inline_parts import DEFAULT_PIECES, PHOTO_BYTES, import_photos
from tests.node.harness import SimCluster, read_content, run_in_cluster
from tests.node.space.test_full_cache import read_many
from tests.node.test_write_costs import costs

__all__ = ["costs"]


@pytest.mark.slow
def test_run_of_small_reads_stays_within_its_costs(costs: Counter[str]) -> None:
    count = 200

    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", count)
        await trio.sleep(1)
        costs.clear()
        for number in range(count):
            await read_content(world, "n1", f"task {number}")
        await trio.sleep(0.5)
        # The record is read from two other replicas, and the content from its holder.
        assert costs["requests"] < 3.25 * count
        assert costs["upkeep"] < count / 2
        # The holder reads the content, and we store it.
        assert costs["thread hops"] < 2.25 * count
        assert costs["syncs"] < 3.25 * count

    run_in_cluster(test)


@pytest.mark.slow
def test_batch_of_files_in_parts_shares_its_lookups(costs: Counter[str]) -> None:
    count, parts_per_file = 64, 4

    async def test(world: SimCluster) -> None:
        names = await import_photos(world, count)
        await trio.sleep(1)
        costs.clear()
        contents = await read_many(world, names)
        # One round of lookups and offers serves the whole batch.
        assert costs["requests"] < count * parts_per_file + count / 8
        assert list(map(len, contents)) == [PHOTO_BYTES] * count
        assert contents == [await read_content(world, "n0", name) for name in names]

    run_in_cluster(test, transfer=DEFAULT_PIECES)
