"""Tests that expired content is never served, and for cluster-wide listing."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

from gossipcache.errors import EntryNotFound, GossipcacheError, NoSpace
from gossipcache.model.config import StoreConfig
from gossipcache.model.results import BatchItemResult, ImportResult, NamedNode
from gossipcache.protocol.messages.transfer import InlineContentRequest, InlineContentResponse
from sim.cluster.client import SimNode
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    make_delete_request,
    make_export_request,
    make_import_request,
    node_id,
    query,
    read,
    run_in_cluster,
)

OLD, NEW = b"old" * PIECE_BYTES, b"new" * PIECE_BYTES
TTL_S = 5.0
ReadMethod = Callable[..., Awaitable[bytes | None]]


async def put(world: SimCluster, name: str, content: bytes, **options: object) -> ImportResult:
    """Import `content` under the name `k` on the given node."""
    path = world.machines[name].write_user_file("in", content)
    request = make_import_request(path, "k", **options)
    return await world.run_on_node(name, partial(SimNode.import_file, request=request))


async def export(world: SimCluster, name: str, **options: object) -> bytes | None:
    world.machines[name].write_user_file("out", b"")
    request = make_export_request("k", "out", overwrite=True, **options)
    await world.run_on_node(name, lambda node: node.export(request))
    return read(world, name, "out")


async def export_batch(world: SimCluster, name: str, **options: object) -> bytes | None:
    world.machines[name].write_user_file("out", b"")
    ended: list[BatchItemResult] = []
    request = make_export_request("k", "out", overwrite=True, **options)

    async def run(node: SimNode) -> None:
        await node.export_files([request], lambda _number, outcome: ended.append(outcome))

    await world.run_on_node(name, run)
    if isinstance(ended[0], GossipcacheError):
        raise ended[0]
    return read(world, name, "out")


async def read_range(world: SimCluster, name: str, **options: Any) -> bytes:
    async def run(node: SimNode) -> bytes:
        async with node.open_reader(query("k"), **options) as reader:
            return await reader.read(0, len(OLD))

    return await world.run_on_node(name, run)


READ_METHODS: dict[str, ReadMethod] = {
    "export": export,
    "export_files": export_batch,
    "read": read_range,
}
LOCAL_READ_METHODS: dict[str, ReadMethod] = {
    name: partial(read_method, local=True) for name, read_method in READ_METHODS.items()
}


async def assert_not_served_locally(world: SimCluster, name: str) -> None:
    """Check that every local read of `k` on the node raises `EntryNotFound`."""
    for read_method in LOCAL_READ_METHODS.values():
        with pytest.raises(EntryNotFound):
            await read_method(world, name)
    with pytest.raises(EntryNotFound):
        await world.run_on_node(name, lambda node: node.stat(query("k"), local=True))


@pytest.mark.slow
@pytest.mark.parametrize("way", READ_METHODS)
@pytest.mark.parametrize("ahead_s", [0.0, -60.0, 60.0])
def test_old_holder_returns_new_content_after_expiry(way: str, ahead_s: float) -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", OLD, ttl_s=TTL_S)
        world.machines["n0"].wall_clock.ahead_s = ahead_s
        await trio.sleep(TTL_S + 1)
        imported = await put(world, "n1", NEW)
        await assert_not_served_locally(world, "n0")
        assert await READ_METHODS[way](world, "n0") == NEW
        found = await world.run_on_node("n0", lambda node: node.stat(query("k")))
        assert found.digest == imported.digest

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("ahead_s", [0.0, -60.0])
def test_expired_task_is_not_found_on_any_node(ahead_s: float) -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", OLD, ttl_s=TTL_S)
        await export(world, "n1")
        world.machines["n0"].wall_clock.ahead_s = ahead_s
        await trio.sleep(TTL_S + 1)
        for name in ("n0", "n1", "n2"):
            await assert_not_served_locally(world, name)
            for read_method in READ_METHODS.values():
                with pytest.raises(EntryNotFound):
                    await read_method(world, name)

    run_in_cluster(test)


@pytest.mark.slow
def test_restarted_holder_does_not_serve_expired_content() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n1", OLD, ttl_s=TTL_S)
        await world.kill("n1")
        await trio.sleep(TTL_S + 1)
        await put(world, "n0", NEW)
        await world.start("n1")
        await assert_not_served_locally(world, "n1")
        assert await export(world, "n1") == NEW

    run_in_cluster(test)


@pytest.mark.slow
def test_restarted_holder_does_not_serve_deleted_content() -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n1", OLD)
        await export(world, "n0")
        await world.kill("n1")
        await world.run_on_node("n0", lambda node: node.delete(make_delete_request("k")))
        await put(world, "n0", NEW)
        await world.start("n1")
        await assert_not_served_locally(world, "n1")
        assert await export(world, "n1") == NEW

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("content", [OLD, NEW])
@pytest.mark.parametrize("in_batch", [False, True])
def test_expired_task_can_be_imported_again_on_its_holder(content: bytes, in_batch: bool) -> None:
    async def test(world: SimCluster) -> None:
        await put(world, "n0", OLD, ttl_s=TTL_S)
        await trio.sleep(TTL_S + 1)
        if in_batch:
            path = world.machines["n0"].write_user_file("in", content)
            ended: list[BatchItemResult] = []

            async def run(node: SimNode) -> None:
                requests = [make_import_request(path, "k")]
                await node.import_files(requests, lambda _number, outcome: ended.append(outcome))

            await world.run_on_node("n0", run)
            imported = ended[0]
        else:
            imported = await put(world, "n0", content)
        assert isinstance(imported, ImportResult)
        assert not imported.already_present
        await trio.sleep(TTL_S + 1)
        assert await export(world, "n0", local=True) == content
        assert await export(world, "n1") == content

    run_in_cluster(test)


@pytest.mark.slow
def test_inline_response_omits_expired_content() -> None:
    async def test(world: SimCluster) -> None:
        imported = await put(world, "n0", b"small", ttl_s=TTL_S)
        holder = world.node("n0").node_id
        message = InlineContentRequest(ids=(bytes.fromhex(imported.entry_id),), by_task=True)

        async def ask(node: SimNode) -> bytes | None:
            answer = await node.services.transport.request(
                holder, message, InlineContentResponse, 2.0
            )
            return answer.contents[0].data

        assert await world.run_on_node("n1", ask) == b"small"
        await trio.sleep(TTL_S + 1)
        assert await world.run_on_node("n1", ask) is None

    run_in_cluster(test)


SIZE = 3 * PIECE_BYTES


@pytest.mark.slow
def test_list_cluster_shows_publishers_and_holders() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.import_content("n1", "model", SIZE, tag="v1")
        await world.export("n2", "report")
        await trio.sleep(1.0)  # Let n2 announce its copy.
        n0, n1, n2 = (NamedNode(node_id(world, name), name) for name in ("n0", "n1", "n2"))
        model, report = (await world.node("n3").list_cluster_tasks()).entries
        assert (model.name, model.tag, model.size) == ("model", "v1", SIZE)
        assert (model.publisher, model.holders) == (n1, (n1,))
        assert report.publisher == n0
        assert set(report.holders) == {n0, n2}
        await world.delete("n3", "report")
        assert [task.name for task in (await world.node("n0").list_cluster_tasks()).entries] == [
            "model"
        ]

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_last_copy_is_kept_when_record_is_lost_before_expiry() -> None:
    async def test(world: SimCluster) -> None:
        owner, replicas, (holder, *_) = await world.find_record_replicas("n0", "report")
        await world.import_content(holder, "report", 3 * PIECE_BYTES, ttl_s=3600.0)
        for name in (owner, *replicas):
            await world.kill(name)
        for name in (owner, *replicas):
            world.wipe_disk(name)
            await world.start(name)
        await trio.sleep(5)  # The schedulers are back, but the record is not restored yet.
        with pytest.raises(NoSpace):
            await world.import_content(holder, "new", 3 * PIECE_BYTES)
        await trio.sleep(20)
        await world.export(owner, "report")

    run_in_cluster(test, nodes=5, store=StoreConfig(quota_bytes=4 * PIECE_BYTES))
