"""Tests for verifying, writing and syncing downloaded pieces."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import PurePath
from typing import Any, cast

import pytest
import trio
import trio.testing

from gossipcache.errors import TaskNotFound
from gossipcache.model.ids import NodeId
from gossipcache.system.env import WorkerPool
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.real_env import ThreadWorkerPool
from gossipcache.transfer.download import writer as writer_module
from gossipcache.transfer.download.events import VerifyPiece
from gossipcache.transfer.download.writer import (
    WRITER_THREADS,
    OutOfOrderHasher,
    PieceCheckResult,
    PieceWriter,
)
from gossipcache.transfer.store.store import Store
from sim.storage.disk import SimDisk
from tests.fakes.env import InlineWorkers
from tests.fakes.manifests import (
    PIECE,
    build_digest_tree,
    make_reference,
    make_signed_tombstone,
    manifest_for,
    random_content,
)
from tests.transfer.samples import StoreHarness

PARENT = NodeId(b"p" * 32)


class RecordingWriter(PieceWriter):
    """A writer that records pieces instead of storing them."""

    def __init__(
        self,
        workers: WorkerPool,
        done: Callable[[PieceCheckResult], None],
        write: Callable[[int], bool] = lambda _index: True,
    ) -> None:
        blob = manifest_for(random_content(1)).manifest.blob
        super().__init__(workers, cast(Store, None), blob, None, done)
        self.written: list[tuple[int, bytes]] = []
        self._write = write

    def verify_and_write(self, index: int, data: memoryview) -> bool:
        self.written.append((index, bytes(data)))
        return self._write(index)


def enqueue_piece(writer: PieceWriter, index: int, *, is_awaited: bool = False) -> None:
    check = VerifyPiece(PARENT, index, request_id=index, elapsed_s=0.0)
    writer.enqueue(check, memoryview(b"%04d rest" % index), 4, is_priority=is_awaited)


@pytest.mark.parametrize("workers", [InlineWorkers, ThreadWorkerPool])
@pytest.mark.parametrize("at_once", [1, WRITER_THREADS, 5])
async def test_each_piece_is_verified_exactly_once(
    workers: Callable[[], WorkerPool], at_once: int
) -> None:
    count, results = 60, dict[int, bool]()
    all_done = trio.Event()

    def done(checked: PieceCheckResult) -> None:
        assert checked.check.index not in results
        results[checked.check.index] = checked.valid
        if len(results) == count:
            all_done.set()

    writer = RecordingWriter(workers(), done, lambda index: index % 7 != 0)
    async with trio.open_nursery() as nursery:
        for _ in range(WRITER_THREADS):
            nursery.start_soon(writer.run)
        for first in range(0, count, at_once):
            for index in range(first, first + at_once):
                enqueue_piece(writer, index)
            if first % 3:
                await trio.testing.wait_all_tasks_blocked()
            else:
                await trio.lowlevel.checkpoint()
        await all_done.wait()
        nursery.cancel_scope.cancel()
    assert results == {index: index % 7 != 0 for index in range(count)}
    assert sorted(writer.written) == [(index, b"%04d" % index) for index in range(count)]


async def test_priority_piece_is_written_first() -> None:
    writer = RecordingWriter(InlineWorkers(), lambda _checked: None)
    for index in range(4):
        enqueue_piece(writer, index, is_awaited=index == 2)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(writer.run)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert [index for index, _ in writer.written] == [2, 0, 1, 3]


async def test_cancellation_finishes_current_piece_and_drops_cleared_queue() -> None:
    begun, may_end, results = trio.Event(), threading.Event(), list[int]()
    token = trio.lowlevel.current_trio_token()

    def write(_index: int) -> bool:
        token.run_sync_soon(begun.set)
        return may_end.wait(60)

    writer = RecordingWriter(
        ThreadWorkerPool(), lambda checked: results.append(checked.check.index), write
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(writer.run)
        enqueue_piece(writer, 0)
        enqueue_piece(writer, 1)
        await begun.wait()
        writer.clear_queue()
        nursery.cancel_scope.cancel()
        may_end.set()
    assert results == [0]
    assert [index for index, _ in writer.written] == [0]


async def test_write_error_stops_only_its_own_worker() -> None:
    failed, results = trio.Event(), list[int]()
    all_done = trio.Event()

    def write(index: int) -> bool:
        if index == 1:
            raise OSError("no such disk")
        return True

    def done(checked: PieceCheckResult) -> None:
        results.append(checked.check.index)
        if len(results) == 3:
            all_done.set()

    writer = RecordingWriter(ThreadWorkerPool(), done, write)

    async def run() -> None:
        try:
            await writer.run()
        except OSError:
            failed.set()

    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(run)
        for index in range(4):
            enqueue_piece(writer, index)
        await failed.wait()
        await all_done.wait()
        nursery.cancel_scope.cancel()
    assert sorted(results) == [0, 2, 3]


CONTENT = random_content(4 * PIECE + 1)


async def write_pieces(
    harness: StoreHarness, *, pieces: int = 5, compute_digest: str | None = None
) -> PieceWriter:
    """Return a writer that has written the first `pieces` pieces of `CONTENT` to the store."""
    signed = manifest_for(CONTENT)
    writer = PieceWriter(
        InlineWorkers(), harness.store, signed.manifest.blob, None, lambda _checked: None
    )
    present = await writer.open(
        build_digest_tree(CONTENT), [make_reference(signed)], compute_digest
    )
    for index in range(present.count, pieces):
        assert writer.verify_and_write(
            index, memoryview(CONTENT)[index * PIECE : (index + 1) * PIECE]
        )
    return writer


@pytest.mark.parametrize("is_accepted", [False, True])
async def test_failed_checkpoint_discards_pieces_even_if_next_sync_succeeds(
    is_accepted: bool,
) -> None:
    """The last piece can arrive during the failing sync, so the blob may still be finalized."""
    disk = SimDisk()
    harness = StoreHarness(disk, PurePath("/home"))
    open_before = disk.open_files
    writer = await write_pieces(harness)
    disk.fail_next("sync")
    with pytest.raises(OSError, match="error"):
        await writer.checkpoint()
    if is_accepted:
        await writer.finalize()
    await writer.close(failed=True)
    assert harness.blob().have.count == 0
    assert disk.open_files == open_before


async def test_failed_final_sync_discards_pieces_even_if_next_sync_succeeds() -> None:
    disk = SimDisk()
    harness = StoreHarness(disk, PurePath("/home"))
    writer = await write_pieces(harness)
    await writer.finalize()
    disk.fail_next("sync")
    with pytest.raises(OSError, match="error"):
        await writer.sync()
    await writer.close(failed=False)
    assert harness.blob().have.count == 0


@pytest.mark.parametrize("failed", [False, True])
async def test_finalized_blob_is_reset_when_sync_on_close_fails(
    failed: bool,
) -> None:
    disk = SimDisk()
    harness = StoreHarness(disk, PurePath("/home"))
    writer = await write_pieces(harness)
    await writer.finalize()
    disk.fail_next("sync")
    await writer.close(failed=failed)
    assert harness.blob().have.count == 0


async def test_failure_after_last_piece_keeps_pieces() -> None:
    harness = StoreHarness(SimDisk(), PurePath("/home"))
    writer = await write_pieces(harness)
    await writer.finalize()
    await writer.close(failed=True)
    blob = harness.blob()
    assert (blob.is_complete, blob.durable.count) == (False, 5)


async def test_piece_written_during_checkpoint_is_covered_by_next_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def slow(*args: Any, **options: Any) -> None:
        monkeypatch.undo()
        checkpoint(*args, **options)
        assert writer.verify_and_write(4, memoryview(CONTENT)[4 * PIECE :])

    harness = StoreHarness(SimDisk(), PurePath("/home"))
    writer = await write_pieces(harness, pieces=4)
    checkpoint = harness.store.checkpoint_pieces
    monkeypatch.setattr(harness.store, "checkpoint_pieces", slow)
    for count in (4, 5):
        await writer.checkpoint()
        assert harness.blob().have.count == count
    await writer.close(failed=False)


async def test_open_raises_not_found_when_task_was_deleted() -> None:
    harness = StoreHarness(SimDisk(), PurePath("/home"))
    harness.store.add_deletions([make_signed_tombstone(manifest_for(CONTENT))])
    with pytest.raises(TaskNotFound):
        await write_pieces(harness)
    assert list(harness.store.index.iter_blobs()) == []


async def test_zero_pieces_are_recorded_as_present() -> None:
    harness, content = (
        StoreHarness(SimDisk(), PurePath("/home")),
        CONTENT[:PIECE] + bytes(2 * PIECE),
    )
    signed = manifest_for(content)
    writer = PieceWriter(
        InlineWorkers(), harness.store, signed.manifest.blob, None, lambda _checked: None
    )
    assert list(await writer.open(build_digest_tree(content), [make_reference(signed)])) == [1, 2]
    await writer.close(failed=False)
    assert list(harness.blob().have) == [1, 2]


async def test_resumed_pieces_are_hashed_before_finalize() -> None:
    """Otherwise the user would have to wait for all of them to be hashed at the end."""
    disk = SimDisk()
    harness = StoreHarness(disk, PurePath("/home"))
    await (await write_pieces(harness, pieces=4)).close(failed=False)
    writer = await write_pieces(harness, pieces=5, compute_digest="blake3")
    disk.fail_next("read")
    await writer.finalize()
    assert harness.blob().digests == (harness.manifest().manifest.digest,)
    await writer.close(failed=False)


async def test_close_syncs_finalized_blob() -> None:
    harness = StoreHarness(SimDisk(), PurePath("/home"))
    writer = await write_pieces(harness)
    await writer.finalize()
    await writer.close(failed=False)
    assert harness.blob().is_complete
    assert harness.blob().state == "complete"


@pytest.mark.parametrize(("order", "read_back"), [((1, 0, 3, 2, 4), []), ((1, 0, 4, 3, 2), [3])])
def test_hasher_rereads_pieces_that_overflow_reorder_buffer(
    monkeypatch: pytest.MonkeyPatch, order: tuple[int, ...], read_back: list[int]
) -> None:
    monkeypatch.setattr(writer_module, "_REORDER_BUFFER_BYTES", PIECE)
    read: list[int] = []

    class File:
        def read_into(self, offset: int, buffer: memoryview) -> int:
            read.append(offset // PIECE)
            buffer[:] = CONTENT[offset : offset + len(buffer)]
            return len(buffer)

    hasher = OutOfOrderHasher(manifest_for(CONTENT).manifest.blob, "blake3", cast(DiskFile, File()))
    for index in order:
        hasher.feed(index, memoryview(CONTENT)[index * PIECE : (index + 1) * PIECE])
    assert hasher.finish() == manifest_for(CONTENT).manifest.digest
    assert read == read_back
