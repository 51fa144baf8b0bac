"""What is being read gives way to a write that must be kept, and no read fails."""

import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

import pytest
import trio

from gossipcache.errors import NoSpace
from tests.node.harness import PIECE_BYTES, SimCluster, query, run_in_cluster
from tests.node.helpers import make_content
from tests.node.space.test_full_cache import (
    publish,
    publish_directory,
    read_many,
    read_one,
    set_quota,
)

SHARD_BYTES = 24 * PIECE_BYTES
CHECKPOINT_BYTES = 40 * PIECE_BYTES
QUOTA_BYTES = 48 * PIECE_BYTES
ANNOUNCE_S = 5.0


async def import_checkpoint(world: SimCluster, name: str, content: bytes) -> None:
    await world.import_content("n1", name, 0, content=content)


async def stream_checkpoint(world: SimCluster, name: str, content: bytes) -> None:
    await world.import_stream("n1", name, len(content), chunk_bytes=PIECE_BYTES, interval_s=0.01)


async def copy_checkpoint(world: SimCluster, name: str, content: bytes) -> None:
    result = await world.import_content("n0", name, 0, content=content, copies=2)
    assert result.copies == 2, result.warnings


SAVES = [import_checkpoint, stream_checkpoint, copy_checkpoint]


async def save_while_loading(
    world: SimCluster, save, load: Callable[[random.Random], Awaitable[None]], thread_count: int
) -> None:
    is_done = False

    async def run_loader(seed: int) -> None:
        rng = random.Random(seed)
        while not is_done:
            await load(rng)
            await trio.sleep(rng.uniform(0, 0.05))

    set_quota(world, QUOTA_BYTES)
    async with trio.open_nursery() as nursery:
        for seed in range(thread_count):
            nursery.start_soon(run_loader, seed)
        for step in range(3):
            await trio.sleep(1.5)
            assert world.node("n1").services.catalog.used_bytes > QUOTA_BYTES - CHECKPOINT_BYTES
            await save(world, f"step-{step}", make_content(1000 + step, CHECKPOINT_BYTES))
            await world.delete("n1", f"step-{step}")
        is_done = True


@pytest.mark.slow
@pytest.mark.parametrize("save", SAVES)
@pytest.mark.parametrize("read", [read_one, read_many])
def test_checkpoint_displaces_directory_that_loader_reads(read, save) -> None:
    async def test(world: SimCluster) -> None:
        files = await publish_directory(world, 2 * QUOTA_BYTES // 4000)

        async def load(rng: random.Random) -> None:
            names = rng.sample(list(files), 4)
            assert await read(world, names) == [files[name] for name in names]

        await save_while_loading(world, save, load, thread_count=4)

    run_in_cluster(test, nodes=2)


@pytest.mark.parametrize(
    "save",
    [
        pytest.param(import_checkpoint, marks=pytest.mark.slow),
        pytest.param(stream_checkpoint, marks=pytest.mark.soak),
        pytest.param(copy_checkpoint, marks=pytest.mark.soak),
    ],
)
def test_checkpoint_displaces_dozens_of_shards_that_loader_reads(save) -> None:
    async def test(world: SimCluster) -> None:
        shards = await publish(world, "shards", 36, SHARD_BYTES)

        async def load(rng: random.Random) -> None:
            name = rng.choice(list(shards))
            async with world.node("n1").open_reader(query(name), prefetch=False) as reader:
                for start in rng.sample(range(SHARD_BYTES - 1000), 2):
                    assert await reader.read(start, 1000) == shards[name][start : start + 1000]
                    await trio.sleep(0.1)

        await save_while_loading(world, save, load, thread_count=24)

    run_in_cluster(test, nodes=2)


@pytest.mark.parametrize("prefetch", [False, True])
def test_idle_readers_go_on_when_checkpoint_has_displaced_them(prefetch: bool) -> None:
    async def test(world: SimCluster) -> None:
        shards = await publish(world, "shards", 2, SHARD_BYTES)
        set_quota(world, QUOTA_BYTES)
        async with AsyncExitStack() as stack:
            readers = {}
            for name in shards:
                opening = world.node("n1").open_reader(query(name), prefetch=prefetch)
                readers[name] = await stack.enter_async_context(opening)
                await readers[name].read(0, SHARD_BYTES // 2)
            await trio.sleep(ANNOUNCE_S)
            await world.import_content("n1", "checkpoint", CHECKPOINT_BYTES)
            for name, reader in readers.items():
                assert await reader.read(0, SHARD_BYTES) == shards[name]

    run_in_cluster(test, nodes=2)


def test_checkpoint_displaces_upload_to_another_reader() -> None:
    async def test(world: SimCluster) -> None:
        ((name, content),) = (await publish(world, "shards", 1, SHARD_BYTES)).items()
        set_quota(world, QUOTA_BYTES)
        await world.export("n1", name, sync=True)
        await trio.sleep(ANNOUNCE_S)
        async with world.node("n2").open_reader(query(name), prefetch=False) as reader:
            await reader.read(0, SHARD_BYTES // 2)
            assert world.node("n1").services.catalog.is_protected(reader.signed.blob_id)
            await world.import_content("n1", "checkpoint", CHECKPOINT_BYTES)
            assert await reader.read(0, SHARD_BYTES) == content

    run_in_cluster(test)


@pytest.mark.parametrize("read_bytes", [SHARD_BYTES // 2, SHARD_BYTES])
def test_reader_keeps_its_pieces_when_no_other_machine_has_them(read_bytes: int) -> None:
    async def test(world: SimCluster) -> None:
        ((name, content),) = (await publish(world, "shards", 1, SHARD_BYTES)).items()
        set_quota(world, QUOTA_BYTES)
        async with world.node("n1").open_reader(query(name), prefetch=False) as reader:
            await reader.read(0, read_bytes)
            await world.delete("n0", name, local=True, force=True)
            await trio.sleep(ANNOUNCE_S)
            with pytest.raises(NoSpace):
                await world.import_content("n1", "checkpoint", CHECKPOINT_BYTES)
            assert await reader.read(0, read_bytes) == content[:read_bytes]

    run_in_cluster(test)
