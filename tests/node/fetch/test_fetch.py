"""Tests for fetching small content inline, and for reusing pieces that are stored locally."""

import random
from collections.abc import Awaitable, Callable, Mapping
from typing import Any
from unittest.mock import patch

import pytest
import trio

from gossipcache.errors import EntryNotFound, GossipcacheError, NodeUnreachable, TimedOut
from gossipcache.model.config import TransferConfig
from gossipcache.model.results import BatchItemResult, ExportResult
from gossipcache.net.interface import Peer
from gossipcache.node.space.manager import Priority
from gossipcache.protocol.messages.transfer import (
    MAX_INLINE_BLOB_BYTES,
    MAX_INLINE_CONTENT_BYTES,
    InlineContentEntry,
    InlineContentRequest,
    InlineContentResponse,
)
from gossipcache.requests import ExportRequest, TaskQuery
from gossipcache.system.concurrency import ThreadStartError
from gossipcache.transfer.download.writer import PieceWriter
from gossipcache.transfer.merkle import DigestTree
from sim.cluster.oracle import write_tree
from sim.network.fabric import LinkProfile
from sim.network.stream import SimStream
from tests.node.harness import (
    DATA_DIR,
    PIECE_BYTES,
    SimCluster,
    count_bytes_by_source,
    make_delete_request,
    make_export_request,
    make_import_request,
    node_id,
    read,
    run_in_cluster,
)
from tests.node.helpers import (
    download_first_piece,
    flip_bit,
    get_current,
    import_latest,
    make_content,
)

Handler = Callable[[Peer, InlineContentRequest], Awaitable[InlineContentResponse]]
PARTS = {f"part-{number}": random.Random(number).randbytes(20 * PIECE_BYTES) for number in range(8)}
CHANGED = {"part-3": random.Random(99).randbytes(20 * PIECE_BYTES)}
OVERHEAD_BYTES = 3 * PIECE_BYTES
"""A piece with the listing, and one at each end of a changed file."""


def make_small_content(number: int, size: int = 4096) -> bytes:
    return (b"content %d " % number * size)[:size]


async def import_small(world: SimCluster, machine: str, count: int, size: int = 4096) -> None:
    requests = [
        make_import_request(
            world.machines[machine].write_user_file(f"file {one}", make_small_content(one, size)),
            f"task {one}",
        )
        for one in range(count)
    ]
    failed: list[BatchItemResult] = []

    def on_result(_number: int, outcome: BatchItemResult) -> None:
        if isinstance(outcome, GossipcacheError):
            failed.append(outcome)

    await world.run_on_node(machine, lambda node: node.import_files(requests, on_result))
    assert not failed


async def export_all(world: SimCluster, machine: str, count: int) -> list[BatchItemResult]:
    world.machines[machine].write_user_file("anything", b"")  # This creates the directory.
    requests: list[ExportRequest] = [
        make_export_request(f"task {one}", f"out {one}") for one in range(count)
    ]
    found: dict[int, BatchItemResult] = {}
    await world.run_on_node(machine, lambda node: node.export_files(requests, found.__setitem__))
    return [found[number] for number in range(count)]


async def export_one(world: SimCluster, machine: str, number: int) -> ExportResult:
    world.machines[machine].write_user_file("anything", b"")
    request = make_export_request(f"task {number}", f"out {number}")
    result = await world.run_on_node(machine, lambda node: node.export(request))
    assert read(world, machine, f"out {number}") == make_small_content(number, result.size)
    return result


def get_metric(world: SimCluster, machine: str, name: str) -> int:
    return world.node(machine).metrics.value(name)


def wrap_inline_handler(
    world: SimCluster, machine: str, wrap: Callable[[Handler], Handler]
) -> None:
    transport: Any = world.node(machine).services.transport
    handlers = transport._transport._handlers.handlers
    handlers[InlineContentRequest] = wrap(handlers[InlineContentRequest])


def corrupt_data(honest: Handler) -> Handler:
    async def respond(peer: Peer, message: InlineContentRequest) -> InlineContentResponse:
        genuine = await honest(peer, message)
        return InlineContentResponse(
            contents=tuple(
                InlineContentEntry(one.blob_id, one.data[:-1] + b"!", ()) if one.data else one
                for one in genuine.contents
            )
        )

    return respond


@pytest.mark.slow
def test_small_file_is_fetched_inline_and_announced() -> None:
    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 1)
        result = await export_one(world, "n1", 0)
        assert result.sources[0].node == node_id(world, "n0")
        assert count_bytes_by_source(result) == {node_id(world, "n0"): 4096}
        assert result.resumed_bytes == 0
        assert get_metric(world, "n0", "inline_sent_bytes") == 4096
        assert get_metric(world, "n0", "piece_sent_bytes") == 0
        found = await world.stat("n2", "task 0")
        assert {holder.name for holder in found.holders if holder.complete} == {"n0", "n1"}

    run_in_cluster(test)


def test_first_read_of_small_file_takes_one_round_trip() -> None:
    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 2)
        world.fabric.profile = LinkProfile(latency_s=0.05)
        for number in range(2):  # The first read has to connect.
            started = trio.current_time()
            async with world.node("n1").open_reader(TaskQuery(f"task {number}")) as reader:
                assert await reader.read(0, reader.size) == make_small_content(number)
            took_s = trio.current_time() - started
        assert 0.1 <= took_s < 0.15
        assert get_metric(world, "n0", "piece_sent_bytes") == 0

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 1, MAX_INLINE_CONTENT_BYTES])
def test_content_up_to_inline_limit_is_fetched_inline(size: int) -> None:
    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 2, size)
        for outcome in await export_all(world, "n1", 2):
            assert isinstance(outcome, ExportResult), outcome
            assert outcome.size == size
        assert read(world, "n1", "out 1") == make_small_content(1, size)
        distinct = {make_small_content(number, size) for number in range(2)}
        assert get_metric(world, "n0", "inline_sent_bytes") == len(distinct) * size
        assert get_metric(world, "n0", "piece_sent_bytes") == 0

    run_in_cluster(test)


@pytest.mark.slow
def test_content_above_inline_limit_is_downloaded_in_pieces() -> None:
    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 1, MAX_INLINE_BLOB_BYTES + 1)
        await export_one(world, "n1", 0)
        assert get_metric(world, "n0", "inline_sent_bytes") == 0
        assert get_metric(world, "n0", "piece_sent_bytes") > 0

    run_in_cluster(test)


@pytest.mark.slow
def test_batch_export_fetches_inline_from_holder() -> None:
    """Most replicas lack the content, and suggest a holder instead."""

    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 200)
        for outcome in await export_all(world, "n4", 200):
            assert isinstance(outcome, ExportResult), outcome
            assert [source.name for source in outcome.sources] == ["n0"]
        assert [read(world, "n4", f"out {one}") for one in (0, 99, 199)] == [
            make_small_content(one) for one in (0, 99, 199)
        ]
        assert get_metric(world, "n0", "inline_sent_bytes") == 200 * 4096
        assert get_metric(world, "n0", "piece_sent_bytes") == 0
        announced = world.node("n4").services.scheduler_client
        await trio.sleep(1.0)
        tasks = list(world.node("n4").services.store.catalog.iter_current())
        assert len(tasks) == 200
        assert all(announced.is_confirmed(task.task_id) for task in tasks)

    run_in_cluster(test, nodes=5)


@pytest.mark.slow
def test_corrupt_inline_content_is_discarded() -> None:
    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 3)
        wrap_inline_handler(world, "n0", corrupt_data)
        await export_one(world, "n1", 0)
        for outcome in await export_all(world, "n2", 3):
            assert isinstance(outcome, ExportResult), outcome
        assert [read(world, "n2", f"out {one}") for one in range(3)] == list(
            map(make_small_content, range(3))
        )
        assert get_metric(world, "n1", "inline_files_rejected") == 1
        assert get_metric(world, "n2", "inline_files_rejected") >= 2
        for machine in ("n1", "n2"):
            store = world.node(machine).services.store
            for blob in store.catalog.iter_blobs():
                assert blob.is_complete
                assert store.verifier.verify(blob.blob_id) == ()

    run_in_cluster(test)


@pytest.mark.slow
def test_inline_content_for_another_blob_is_ignored() -> None:
    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 1)

        def change_blob_id(honest: Handler) -> Handler:
            async def respond(peer: Peer, message: InlineContentRequest) -> InlineContentResponse:
                genuine = await honest(peer, message)
                return InlineContentResponse(
                    contents=tuple(
                        InlineContentEntry(bytes(32), one.data, ()) for one in genuine.contents
                    )
                )

            return respond

        wrap_inline_handler(world, "n0", change_blob_id)
        await export_one(world, "n1", 0)
        assert get_metric(world, "n1", "inline_files_rejected") == 0
        assert get_metric(world, "n0", "piece_sent_bytes") > 0

    run_in_cluster(test)


@pytest.mark.slow
def test_deletion_during_inline_fetch_leaves_no_copy() -> None:
    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 4)

        def delete_before_responding(honest: Handler) -> Handler:
            async def respond(peer: Peer, message: InlineContentRequest) -> InlineContentResponse:
                genuine = await honest(peer, message)
                for one in range(4):
                    await world.run_on_node(
                        "n2",
                        lambda node, one=one: node.delete(make_delete_request(f"task {one}")),  # type: ignore[misc]
                    )
                return genuine

            return respond

        for one in range(4):
            world.oracle.begin_delete((f"task {one}", ""))
        wrap_inline_handler(world, "n0", delete_before_responding)
        for outcome in await export_all(world, "n1", 4):
            if isinstance(outcome, GossipcacheError):
                assert isinstance(outcome, EntryNotFound)
        await trio.sleep(20.0)
        assert not list(world.node("n1").services.store.catalog.iter_blobs())
        for machine in ("n0", "n1", "n2"):
            with pytest.raises(EntryNotFound):
                await world.stat(machine, "task 0")

    run_in_cluster(test)


def never_respond(_honest: Handler) -> Handler:
    async def respond(_peer: Peer, _message: InlineContentRequest) -> InlineContentResponse:
        await trio.sleep_forever()
        raise AssertionError

    return respond


@pytest.mark.slow
def test_inline_fetch_falls_back_to_another_holder() -> None:
    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 8)
        await export_all(world, "n2", 8)
        wrap_inline_handler(world, "n0", never_respond)
        for number in range(8):
            await export_one(world, "n1", number)
        assert get_metric(world, "n1", "inline_received_bytes") == 8 * 4096

    run_in_cluster(test)


@pytest.mark.slow
def test_corrupt_small_copy_is_refetched() -> None:
    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 1)
        await export_one(world, "n1", 0)
        store = world.node("n1").services.store
        flip_bit(world, "n1", "task 0", 0)
        await world.run_on_node(
            "n1", lambda node: node.export(make_export_request("task 0", "again"))
        )
        assert read(world, "n1", "again") == make_small_content(0)
        assert all(
            store.verifier.verify(b.blob_id) == ()
            for b in store.catalog.iter_blobs()
            if b.is_complete
        )

    run_in_cluster(test)


@pytest.mark.slow
def test_inline_fetch_tolerates_extra_response_entries() -> None:
    def duplicate_entries(honest: Handler) -> Handler:
        async def respond(peer: Peer, message: InlineContentRequest) -> InlineContentResponse:
            return InlineContentResponse(contents=2 * (await honest(peer, message)).contents)

        return respond

    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 2)
        wrap_inline_handler(world, "n0", duplicate_entries)
        await export_one(world, "n1", 0)

    run_in_cluster(test)


@pytest.mark.slow
def test_inline_fetch_times_out_quickly_on_unresponsive_holder() -> None:
    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 2)
        wrap_inline_handler(world, "n0", never_respond)
        started = trio.current_time()
        result = await export_one(world, "n1", 0)
        assert result.size == 4096
        assert trio.current_time() - started < 3.0

    run_in_cluster(test)


@pytest.mark.slow
def test_inline_fetch_honors_upload_rate() -> None:
    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 64, 16 * 1024)
        started = trio.current_time()
        for outcome in await export_all(world, "n1", 64):
            assert isinstance(outcome, ExportResult), outcome
        # 1 MiB at 512 KiB/s, less the initial burst.
        assert trio.current_time() - started > 1.0

    run_in_cluster(test, transfer=TransferConfig(upload_rate=512 * 1024))


@pytest.mark.slow
def test_batch_export_keeps_existing_destination() -> None:
    async def test(world: SimCluster) -> None:
        await import_small(world, "n0", 2)
        world.machines["n1"].write_user_file("out 0", b"mine")
        first, second = await export_all(world, "n1", 2)
        assert isinstance(first, GossipcacheError)
        assert isinstance(second, ExportResult)
        assert read(world, "n1", "out 0") == b"mine"

    run_in_cluster(test)


async def import_directory(world: SimCluster, cid: str, files: Mapping[str, bytes]) -> None:
    write_tree(world.machines["n0"].disk, DATA_DIR / cid, dict(files))
    await world.run_on_node(
        "n0", lambda node: node.import_file(make_import_request(DATA_DIR / cid, cid))
    )


async def count_fetched_bytes(world: SimCluster, cid: str, files: Mapping[str, bytes]) -> int:
    """Export a directory on n1, and return how many bytes it downloaded."""
    world.machines["n1"].disk.make_dirs(DATA_DIR)
    result = await world.run_on_node(
        "n1", lambda node: node.export(make_export_request(cid, f"{cid}-copy"))
    )
    for name, content in files.items():
        assert read(world, "n1", f"{cid}-copy/{name}") == content
    fetched = result.network_bytes
    assert fetched + result.resumed_bytes == result.size
    return fetched


@pytest.mark.slow
@pytest.mark.parametrize(
    ("files", "max_bytes"),
    [
        (PARTS | CHANGED, 20 * PIECE_BYTES + OVERHEAD_BYTES),
        ({f"renamed/{name}": content for name, content in PARTS.items()}, OVERHEAD_BYTES),
        (PARTS, 0),
    ],
    ids=["one file changed", "all files renamed", "nothing changed"],
)
def test_unchanged_files_are_copied_from_local_version(
    files: Mapping[str, bytes], max_bytes: int
) -> None:
    async def test(world: SimCluster) -> None:
        await import_directory(world, "v1", PARTS)
        await count_fetched_bytes(world, "v1", PARTS)
        await import_directory(world, "v2", files)
        assert await count_fetched_bytes(world, "v2", files) <= max_bytes

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_dedup_downloads_piece_when_local_copy_is_corrupt() -> None:
    async def test(world: SimCluster) -> None:
        await import_directory(world, "v1", PARTS)
        await count_fetched_bytes(world, "v1", PARTS)
        await trio.sleep(1)  # The node is still copying the files that it moved to the output.
        store = world.node("n1").services.store
        segment = store.catalog.get_blob(get_current(world, "n1", "v1").blob_id).segments[2]
        world.machines["n1"].disk.flip_bit(store.files.get_path(segment.file_number), 0)
        await import_directory(world, "v2", PARTS | CHANGED)
        fetched = await count_fetched_bytes(world, "v2", PARTS | CHANGED)
        assert fetched == 22 * PIECE_BYTES  # The listing, the changed file and the corrupt piece.

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("free_pieces", [30, 10])
def test_download_evicts_only_for_segments_that_are_not_stored(free_pieces: int) -> None:
    async def test(world: SimCluster) -> None:
        await import_directory(world, "v1", PARTS)
        await count_fetched_bytes(world, "v1", PARTS)
        await world.import_content("n0", "spare", 20 * PIECE_BYTES)
        await world.export("n1", "spare")
        await trio.sleep(5)
        store = world.node("n1").services.store
        store.quota.limit_bytes = store.catalog.used_bytes + free_pieces * PIECE_BYTES
        await import_directory(world, "v2", PARTS | CHANGED)
        assert await count_fetched_bytes(world, "v2", PARTS | CHANGED) <= 21 * PIECE_BYTES
        kept = {task.name for task in world.node("n1").services.store_lister.list_tasks()}
        assert kept == {"v1", "v2"} | ({"spare"} if free_pieces > 20 else set())

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_download_evicts_old_version_when_both_do_not_fit() -> None:
    async def test(world: SimCluster) -> None:
        await import_directory(world, "v1", PARTS)
        await count_fetched_bytes(world, "v1", PARTS)
        await trio.sleep(5)
        store = world.node("n1").services.store
        store.quota.limit_bytes = store.catalog.used_bytes + 10 * PIECE_BYTES
        await import_directory(world, "v2", PARTS | CHANGED)
        await count_fetched_bytes(world, "v2", PARTS | CHANGED)
        assert [task.name for task in world.node("n1").services.store_lister.list_tasks()] == ["v2"]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_fetch_fails_fast_when_replaced_content_has_no_holder() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0))
        old = get_current(world, "n0", "latest")
        await import_latest(world, "n2", make_content(1))
        await world.run_on_node(
            "n0", lambda node: node.services.reconciler.update([old.task_id], lambda _: "spare")
        )
        started = trio.current_time()
        with pytest.raises(NodeUnreachable):
            await world.run_on_node(
                "n1", lambda node: node.services.fetcher.fetch_blob(old, Priority.CACHE)
            )
        assert trio.current_time() - started < 3.0

    run_in_cluster(test)


@pytest.mark.slow
def test_stored_range_is_read_when_disk_is_slow_and_holder_has_long_been_offline() -> None:
    load_stored_tree = PieceWriter.load_stored_tree

    async def load_slowly(writer: PieceWriter) -> DigestTree | None:
        await trio.sleep(5.0)
        return await load_stored_tree(writer)

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", 64 * PIECE_BYTES)
        await download_first_piece(world, "n1", "model")
        await world.kill("n0")
        await trio.sleep(120.0)
        with patch.object(PieceWriter, "load_stored_tree", load_slowly):
            await world.read_ranges("n1", "model", [(0.0, 1)])
            with pytest.raises(NodeUnreachable):
                await world.read_ranges("n1", "model", [(0.9, 1)])

    run_in_cluster(test, nodes=3)


@pytest.mark.slow
@pytest.mark.parametrize("is_holder_online", [True, False])
def test_read_ends_when_disk_hangs_while_stored_tree_loads(is_holder_online: bool) -> None:
    async def test(world: SimCluster) -> None:
        recovered = trio.Event()

        async def hang(_writer: PieceWriter) -> None:
            with trio.move_on_after(600.0, shield=True):  # A thread cannot be cancelled either.
                await recovered.wait()

        await world.import_content("n0", "model", 64 * PIECE_BYTES)
        await download_first_piece(world, "n1", "model")
        if not is_holder_online:
            await world.kill("n0")
        await trio.sleep(120.0)
        started_at = trio.current_time()
        with patch.object(PieceWriter, "load_stored_tree", hang):
            if is_holder_online:
                await world.read_ranges("n1", "model", [(0.9, 1)])
            else:
                with pytest.raises(TimedOut, match="disk"):
                    await world.read_ranges("n1", "model", [(0.9, 1)])
        assert trio.current_time() - started_at < 60.0
        recovered.set()
        await world.read_ranges("n1", "model", [(0.0, 1)])

    run_in_cluster(test, nodes=3)


@pytest.mark.slow
def test_download_outlasts_brief_limit_on_threads_and_names_lasting_one() -> None:
    refusal = ThreadStartError("can't start new thread")

    async def limit_briefly() -> None:
        with patch.object(SimStream, "receive_chunks", side_effect=refusal):
            await trio.sleep(5.0)

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", 64 * PIECE_BYTES)
        with (
            patch.object(SimStream, "receive_chunks", side_effect=refusal),
            pytest.raises(GossipcacheError, match="ulimit -u"),
        ):
            await world.read_ranges("n1", "model", [(0.0, 1)])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(limit_briefly)
            await world.read_ranges("n2", "model", [(0.0, 1)])

    run_in_cluster(test, nodes=3)
