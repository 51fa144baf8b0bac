"""Full is the normal state of a cache, so it fails no read, and still has hits."""

import hashlib
import random

import pytest
import trio

from gossipcache.errors import IntegrityError, ProtocolError
from gossipcache.protocol.messages.transfer import (
    InlinePartRequest,
    InlinePartResponse,
    InlineRangesRequest,
)
from gossipcache.requests import ImportRequest
from tests.node.fetch.test_fetch import import_directory
from tests.node.fetch.test_inline_parts import DEFAULT_PIECES, PHOTO_BYTES
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    claim_digest,
    count_received_bytes,
    intercept_requests,
    query,
    read_content,
    run_in_cluster,
)
from tests.node.helpers import make_content

pytestmark = pytest.mark.slow

INLINE_BYTES, DOWNLOAD_BYTES = 8192, 5 * PIECE_BYTES
MEMBER_BYTES = 4000
ANNOUNCE_S = 5.0
MIN_HIT_RATE = 0.4


async def publish(world: SimCluster, folder: str, count: int, size: int) -> dict[str, bytes]:
    """Import files on n0. Each has other content."""
    files = {}
    for number in range(count):
        name = f"{folder}/{number}"
        files[name] = (name.encode() + make_content(number, size))[:size]
        await world.import_content("n0", name, 0, content=files[name])
    return files


def set_quota(world: SimCluster, size_bytes: int, machine: str = "n1") -> None:
    world.node(machine).services.store.quota.limit_bytes = size_bytes


async def read_all(world: SimCluster, files: dict[str, bytes], machine: str = "n1") -> None:
    for name, content in files.items():
        assert await read_content(world, machine, name) == content


@pytest.mark.parametrize("size", [INLINE_BYTES, DOWNLOAD_BYTES])
def test_concurrent_writes_all_find_room_in_cache_of_spare_copies(size: int) -> None:
    async def test(world: SimCluster) -> None:
        old, new = await publish(world, "old", 24, size), await publish(world, "new", 6, size)
        set_quota(world, 24 * size)
        await read_all(world, old)
        await trio.sleep(ANNOUNCE_S)
        node = world.node("n1")
        async with trio.open_nursery() as nursery:
            for number, name in enumerate(new):
                nursery.start_soon(world.export, "n1", name)
                content = make_content(100 + number, size)
                nursery.start_soon(node.import_bytes, ImportRequest(None, f"own/{number}"), content)
                await trio.sleep(0.001)
        assert all(world.find_blob("n1", name) for name in new)
        assert node.services.catalog.used_bytes <= 24 * size

    run_in_cluster(test, nodes=2)


async def publish_directory(world: SimCluster, count: int) -> dict[str, bytes]:
    files = {f"{number:04}": make_content(number, MEMBER_BYTES) for number in range(count)}
    await import_directory(world, "set", files)
    return {f"set/{path}": content for path, content in files.items()}


async def fill_with_import(world: SimCluster, machine: str = "n1") -> None:
    await world.import_content(machine, f"own-{machine}", 20 * PIECE_BYTES)
    set_quota(world, world.node(machine).services.catalog.used_bytes, machine)


async def read_one(world: SimCluster, names: list[str]) -> list[bytes]:
    contents = []
    for name in names:
        async with world.node("n1").open_reader(query(name), prefetch=False) as reader:
            contents.append(await reader.read(0, reader.size))
    return contents


async def read_prefetching(world: SimCluster, names: list[str]) -> list[bytes]:
    return [await read_content(world, "n1", name) for name in names]


async def read_many(world: SimCluster, names: list[str]) -> list[bytes]:
    contents = [b""] * len(names)

    async def deliver(chunks) -> None:
        for chunk in chunks:
            contents[chunk.position] += bytes(chunk.content)

    batch_reader = world.node("n1").services.batch_reader
    await batch_reader.read_many([query(name) for name in names], {}, deliver)
    return contents


async def run_epoch(world: SimCluster, files: dict[str, bytes], read, seed: int) -> float:
    """Read all files in shuffled batches, and return the share of their bytes that were hits."""
    names, before = random.Random(seed).sample(list(files), len(files)), count_received_bytes(world)
    for start in range(0, len(names), 4):
        batch = names[start : start + 4]
        assert await read(world, batch) == [files[name] for name in batch]
        await trio.sleep(0.2)
    return 1 - (count_received_bytes(world) - before) / sum(map(len, files.values()))


@pytest.mark.parametrize("read", [read_prefetching, read_many])
@pytest.mark.parametrize("size", [INLINE_BYTES, DOWNLOAD_BYTES])
def test_epochs_over_twice_the_quota_have_hits_and_give_way_to_other_sets(read, size: int) -> None:
    async def test(world: SimCluster) -> None:
        files, new = await publish(world, "a", 48, size), await publish(world, "b", 20, size)
        set_quota(world, 24 * size)
        rates = [await run_epoch(world, files, read, seed) for seed in range(5)]
        assert min(rates[1:]) >= MIN_HIT_RATE, rates
        assert [await run_epoch(world, new, read, seed) for seed in range(2)] == [0, 1]
        returning = dict(list(files.items())[:20])
        assert [await run_epoch(world, returning, read, seed) for seed in range(4)][-1] == 1

    run_in_cluster(test, nodes=2)


@pytest.mark.parametrize("read", [read_prefetching, read_many])
def test_epochs_over_directory_of_twice_the_quota_have_hits(read) -> None:
    async def test(world: SimCluster) -> None:
        files = await publish_directory(world, 500)
        set_quota(world, len(files) * MEMBER_BYTES // 2)
        rates = [await run_epoch(world, files, read, seed) for seed in range(3)]
        assert min(rates[1:]) >= MIN_HIT_RATE, rates

    run_in_cluster(test, nodes=2)


@pytest.mark.parametrize("size", [INLINE_BYTES, DOWNLOAD_BYTES])
def test_export_stores_file_that_reads_bypass(size: int) -> None:
    async def test(world: SimCluster) -> None:
        files = await publish(world, "a", 16, size)
        set_quota(world, 12 * size)
        await run_epoch(world, files, read_one, 0)
        evicted = next(name for name in files if world.find_blob("n1", name) is None)
        await read_one(world, [evicted])
        assert world.find_blob("n1", evicted) is None
        await world.export("n1", evicted)
        assert world.find_blob("n1", evicted) is not None

    run_in_cluster(test, nodes=2)


@pytest.mark.parametrize("read", [read_one, read_prefetching, read_many])
@pytest.mark.parametrize("size", [INLINE_BYTES, 3 * PIECE_BYTES, DOWNLOAD_BYTES])
def test_reads_share_one_attempt_to_evict_when_store_is_full_of_imports(
    read, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(world: SimCluster) -> None:
        files = await publish(world, "a", 8, size)
        await fill_with_import(world)
        first, *others = files
        assert await read(world, [first]) == [files[first]]
        monkeypatch.delattr(type(world.node("n1").services.evictor), "evict_for")
        assert await read(world, others) == [files[name] for name in others]

    run_in_cluster(test, nodes=2)


@pytest.mark.parametrize("start", [0, 1], ids=["whole", "range"])
@pytest.mark.parametrize("prefetch", [True, False])
def test_read_past_store_detects_false_digest(
    prefetch: bool, start: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = f"sha256:{hashlib.sha256(b'genuine').hexdigest()}"

    async def test(world: SimCluster) -> None:
        await fill_with_import(world)
        claim_digest(monkeypatch, digest)
        await world.import_content("n0", "forged", DOWNLOAD_BYTES)
        pinned = query("forged", digest=digest)
        async with world.node("n1").open_reader(pinned, prefetch=prefetch) as reader:
            with pytest.raises(IntegrityError):
                await reader.read(start, reader.size)

    run_in_cluster(test, nodes=2)


@pytest.mark.parametrize("read", [read_one, read_prefetching, read_many])
def test_small_files_past_store_cost_their_own_size(read) -> None:
    async def test(world: SimCluster) -> None:
        files = await publish_directory(world, 200)
        await fill_with_import(world)
        await read(world, ["set/0000"])  # This fetches the listing.
        names, before = list(files)[::5], count_received_bytes(world)
        assert await read(world, names) == [files[name] for name in names]
        assert count_received_bytes(world) - before == len(names) * MEMBER_BYTES

    run_in_cluster(test, nodes=2)


async def respond_like_older_node(_target, _request, _send):
    raise ProtocolError("unsupported message type: 'get_ranges'")


async def respond_with_wrong_bytes(_target, _request, send):
    return InlinePartResponse(data=(await send()).data[:-1] + b"!")


@pytest.mark.parametrize("read", [read_one, read_many])
@pytest.mark.parametrize("respond", [respond_like_older_node, respond_with_wrong_bytes])
def test_small_files_are_downloaded_when_holder_fails_to_send_them(read, respond) -> None:
    async def test(world: SimCluster) -> None:
        files = await publish_directory(world, 200)
        await fill_with_import(world)
        names = list(files)[::50]
        with intercept_requests(world, "n1", InlineRangesRequest, respond):
            assert await read(world, names) == [files[name] for name in names]

    run_in_cluster(test, nodes=2)


@pytest.mark.parametrize("is_corrupt", [False, True])
def test_batch_past_store_downloads_only_files_with_corrupt_parts(is_corrupt: bool) -> None:
    async def respond(target, request, send):
        return await (respond_with_wrong_bytes(target, request, send) if is_corrupt else send())

    async def test(world: SimCluster) -> None:
        files = await publish(world, "a", 20, PHOTO_BYTES)
        await fill_with_import(world)
        with intercept_requests(world, "n1", InlinePartRequest, respond):
            assert await read_many(world, list(files)) == list(files.values())
        size = len(files) * PHOTO_BYTES
        metrics = world.node("n1").metrics
        assert metrics.value("inline_received_bytes") == (0 if is_corrupt else size)
        assert bool(world.node("n0").metrics.value("piece_sent_bytes")) == is_corrupt

    run_in_cluster(test, nodes=2, transfer=DEFAULT_PIECES)


def test_full_caches_all_store_new_file_and_so_can_share_it() -> None:
    async def test(world: SimCluster) -> None:
        readers = world.running_names()[1:]
        old = await publish(world, "old", 12, DOWNLOAD_BYTES)
        for machine in readers:
            set_quota(world, 10 * DOWNLOAD_BYTES, machine)
            await read_all(world, old, machine)
        await trio.sleep(ANNOUNCE_S)
        model = await publish(world, "model", 1, 40 * PIECE_BYTES)
        async with trio.open_nursery() as nursery:
            for machine in readers:
                nursery.start_soon(read_all, world, model, machine)
        assert all(world.find_blob(machine, "model/0").is_complete for machine in readers)

    run_in_cluster(test, nodes=4)
