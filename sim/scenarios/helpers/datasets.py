"""Import spread directories as the client does, and check that they keep their shards."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from pathlib import PurePath

import trio
from blake3 import blake3

from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import SHARD_CLAIM_PREFIX, SHARD_PREFIX
from gossipcache.model.results import ImportResult
from gossipcache.protocol.listing import FileEntry, build_listing, encode_listing, hash_listing
from gossipcache.protocol.tree_stream import STREAM_HEADER
from gossipcache.requests import ImportRequest, TaskQuery
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster

FILE_BYTES = 40_000
"""A shard of the smallest size has one such file."""
READ_TIMEOUT_S = 30.0
FREEING_TIME_S = 10.0

type Files = Mapping[str, bytes]


def draw_files(cluster: SimCluster, count: int, prefix: str = "file") -> dict[str, bytes]:
    rng = cluster.streams.get("scenario")
    return {f"{prefix}-{number:02}": rng.randbytes(FILE_BYTES) for number in range(count)}


def encode_files(files: Files) -> bytes:
    entries = (
        FileEntry(path.encode(), len(data), False, blake3(data).digest())
        for path, data in files.items()
    )
    return encode_listing(build_listing(entries))


async def spread(
    node: SimNode,
    name: TaskQuery,
    files: Files,
    *,
    copies: int | None = None,
    after_plan: Callable[[], Awaitable[object]] = trio.lowlevel.checkpoint,
) -> ImportResult:
    """Send the two requests of `import --spread --replace`.

    `after_plan` runs once the node has made its plan, and before it has claimed any shard.
    """
    request = ImportRequest(
        PurePath(name.cid),
        name.cid,
        name.tag,
        copies=copies,
        spread=True,
        replace=True,
        is_tree=True,
    )
    listing = encode_files(files)

    async def iter_body(wanted: bytes | None) -> AsyncGenerator[bytes]:
        yield STREAM_HEADER.pack(0, len(listing)) + listing
        if wanted is not None:
            await after_plan()
            yield wanted
            for index, path in enumerate(sorted(files)):
                if wanted[index // 8] >> index % 8 & 1:
                    yield files[path]

    async with aclosing(iter_body(None)) as body:
        wanted = await node.services.spread_importer.list_wanted_files(request, body)
    async with aclosing(iter_body(wanted)) as body:
        return await node.import_file(request, body)


async def read_files(node: SimNode, name: TaskQuery) -> dict[str, bytes]:
    async with node.open_reader(name, prefetch=False, timeout_s=READ_TIMEOUT_S) as reader:
        files = {}
        for path in (entry.path.decode() for entry in reader.entries):
            found = reader.find_file(path)
            assert found is not None
            files[path] = b"".join([chunk async for chunk in reader.iter_file(found[1])])
        return files


async def check_whole(cluster: SimCluster, reader: str, name: TaskQuery, *allowed: Files) -> None:
    """Report a violation unless `name` can be read, and has one of the `allowed` contents."""
    try:
        files = await cluster.run_on_node(reader, lambda node: read_files(node, name))
    except GossipcacheError as error:
        cluster.report_violation(f"{name.display_name} is not whole: {error.message}")
    else:
        if files not in allowed:
            cluster.report_violation(f"{name.display_name} has other files than expected")


def has_files(cluster: SimCluster, name: TaskQuery, files: Files) -> bool:
    """Return whether the record of `name` says that it has `files`."""
    record = cluster.find_newest_record(name.cid, name.tag)
    signed = record and record.manifest
    return bool(signed and signed.manifest.digest == f"tree:{hash_listing(encode_files(files))}")


def count_hidden_entries(cluster: SimCluster) -> int:
    """Return how many shards and claims the running nodes store."""
    catalogs = [cluster.node(name).services.catalog for name in cluster.serving_names()]
    prefixes = SHARD_PREFIX, SHARD_CLAIM_PREFIX
    return sum(len(item.list_tasks_by_prefix(prefix)) for item in catalogs for prefix in prefixes)


async def collect_garbage(cluster: SimCluster, name: str) -> None:
    """Run `gc` on one node."""
    with suppress(GossipcacheError):
        await cluster.run_on_node(
            name, lambda node: node.services.sweeper.sweep_and_collect_garbage()
        )


async def check_freed(cluster: SimCluster, within_s: float = FREEING_TIME_S) -> None:
    await cluster.wait_for(
        "the removal of all shards", lambda: not count_hidden_entries(cluster), within_s
    )
