"""Tests for verifying, writing and syncing downloaded pieces."""

import threading
from pathlib import PurePath
from typing import Any

import pytest
import trio
import trio.testing

from gossipcache.errors import EntryNotFound
from gossipcache.protocol.blob import BlobInfo
from gossipcache.system.env import WorkerPool
from gossipcache.system.real_env import ThreadWorkerPool
from gossipcache.transfer.download.writer import (
    IncomingPiece,
    PieceWriter,
)
from gossipcache.transfer.merkle import hash_leaves
from sim.storage.disk import SimDisk
from sim.storage.file import SimFile
from tests.fakes.env import InlineWorkers
from tests.fakes.manifests import (
    PIECE,
    build_digest_tree,
    make_deletion,
    make_reference,
    manifest_for,
    random_content,
)
from tests.transfer.samples import StoreHarness

CONTENT = random_content(4 * PIECE + 1)


async def write_pieces(
    harness: StoreHarness,
    *,
    pieces: int = 5,
    compute_digest: str | None = None,
    workers: WorkerPool | None = None,
) -> PieceWriter:
    """Return a writer that has written the first `pieces` pieces of `CONTENT` to the store."""
    signed = manifest_for(CONTENT)
    writer = PieceWriter(workers or InlineWorkers(), harness.store, signed.manifest.blob, None)
    present = await writer.open(build_digest_tree(CONTENT), make_reference(signed), compute_digest)
    for index in range(present.count, pieces):
        write_piece(writer, index)
    return writer


def write_piece(writer: PieceWriter, index: int) -> None:
    assert writer.write_leaves(
        index * PIECE, memoryview(CONTENT)[index * PIECE : (index + 1) * PIECE]
    )
    writer.record_piece(index)


def receive_piece(writer: PieceWriter, index: int, data: bytes) -> IncomingPiece:
    piece = IncomingPiece(
        writer, manifest_for(CONTENT).manifest.blob, index, 1, lambda _piece: None
    )
    piece.write(memoryview(data))
    return piece


async def test_incoming_piece_writes_nothing_when_leaf_is_corrupt() -> None:
    """Another parent may have delivered the same piece, which readers are using by now."""
    writer = await write_pieces(StoreHarness(SimDisk(), PurePath("/home")), pieces=1)
    assert not receive_piece(writer, 0, b"x" * PIECE).is_valid
    assert writer.file.read_at(0, PIECE) == CONTENT[:PIECE]


async def test_write_leaves_fails_when_any_leaf_is_corrupt() -> None:
    content = random_content(8 * 1024 + 9)
    tree = hash_leaves(content, 8)
    blob, harness = BlobInfo(len(content), 8, tree.root), StoreHarness(SimDisk(), PurePath("/home"))
    file = harness.disk.open(PurePath("/home/output"), "create")
    writer = PieceWriter(InlineWorkers(), harness.store, blob, file)
    await writer.open(tree, make_reference(manifest_for(CONTENT)))
    assert writer.write_leaves(32, memoryview(content[32:64]))
    assert writer.write_leaves(8 * 1024, memoryview(content[-9:]))
    assert not writer.write_leaves(32, memoryview(content[32:56] + bytes(8)))
    assert not writer.write_leaves(32, memoryview(content[32:57]))


async def test_incoming_piece_records_error_when_write_fails() -> None:
    disk = SimDisk()
    writer = await write_pieces(StoreHarness(disk, PurePath("/home")), pieces=0)
    disk.fail_next("write")
    piece = receive_piece(writer, 0, CONTENT[:PIECE])
    assert piece.is_valid
    assert isinstance(piece.error, OSError)


async def test_late_leaf_is_dropped_when_writer_is_closed() -> None:
    writer = await write_pieces(StoreHarness(SimDisk(), PurePath("/home")), pieces=0)
    await writer.close(failed=False)
    assert receive_piece(writer, 0, CONTENT[:PIECE]).error is None


async def test_finalize_waits_when_duplicate_leaf_is_being_written(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A later write would change the modification time, by which we detect edits."""
    harness = StoreHarness(SimDisk(), PurePath("/home"))
    writer = await write_pieces(harness, workers=ThreadWorkerPool())
    started, released = threading.Event(), threading.Event()

    def write_slowly(_offset: int, _data: object) -> None:
        started.set()
        released.wait(10)

    monkeypatch.setattr(writer.file, "write_at", write_slowly)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.to_thread.run_sync, receive_piece, writer, 0, CONTENT[:PIECE])
        await trio.to_thread.run_sync(started.wait)
        nursery.start_soon(writer.finalize)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert not harness.blob().is_complete
        released.set()
    assert harness.blob().is_complete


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
        write_piece(writer, 4)

    harness = StoreHarness(SimDisk(), PurePath("/home"))
    writer = await write_pieces(harness, pieces=4)
    checkpoint = harness.store.finisher.checkpoint_pieces
    monkeypatch.setattr(harness.store.finisher, "checkpoint_pieces", slow)
    for count in (4, 5):
        await writer.checkpoint()
        assert harness.blob().have.count == count
    await writer.close(failed=False)


async def test_open_raises_not_found_when_task_was_deleted() -> None:
    harness = StoreHarness(SimDisk(), PurePath("/home"))
    harness.store.references.add_deletions([make_deletion(manifest_for(CONTENT))])
    with pytest.raises(EntryNotFound):
        await write_pieces(harness)
    assert list(harness.store.catalog.iter_blobs()) == []


async def test_zero_pieces_are_recorded_as_present() -> None:
    harness, content = (
        StoreHarness(SimDisk(), PurePath("/home")),
        CONTENT[:PIECE] + bytes(2 * PIECE),
    )
    signed = manifest_for(content)
    writer = PieceWriter(InlineWorkers(), harness.store, signed.manifest.blob, None)
    assert list(await writer.open(build_digest_tree(content), make_reference(signed))) == [1, 2]
    await writer.close(failed=False)
    assert list(harness.blob().have) == [1, 2]


async def test_zero_pieces_overwrite_old_bytes_when_holes_are_unsupported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(SimFile, "punch_hole", lambda *_: False)
    harness = StoreHarness(SimDisk(), PurePath("/home"))
    content = b"a" * PIECE + bytes(PIECE) + b"b" * PIECE
    signed = manifest_for(content)
    file = harness.disk.open(PurePath("/home/output"), "create")
    file.write_at(0, b"x" * len(content))
    writer = PieceWriter(InlineWorkers(), harness.store, signed.manifest.blob, file)
    await writer.open(build_digest_tree(content), make_reference(signed))
    assert file.read_at(0, len(content)) == b"x" * PIECE + bytes(PIECE) + b"x" * PIECE


async def test_resumed_pieces_are_hashed_before_finalize() -> None:
    """Otherwise the user would have to wait for all of them to be hashed at the end."""
    disk = SimDisk()
    harness = StoreHarness(disk, PurePath("/home"))
    await (await write_pieces(harness, pieces=4)).close(failed=False)
    writer = await write_pieces(harness, pieces=5, compute_digest="blake3")
    assert [await writer.hash_next_piece(0b10111) for _ in range(4)] == [True, True, True, False]
    while await writer.hash_next_piece(0b11111):
        pass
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
