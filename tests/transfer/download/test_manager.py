from collections.abc import Callable, Collection
from contextlib import AbstractAsyncContextManager, AsyncExitStack, closing
from pathlib import PurePath

import pytest
import trio
from trio.testing import MockClock

from gossipcache.errors import EntryNotFound, Interrupted, NodeUnreachable
from gossipcache.model.ids import BlobId, NodeId
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.swarm import ParentSource
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.download.manager import DownloadManager
from gossipcache.transfer.download.progress import DownloadResult, Stall
from gossipcache.transfer.store.rows import Reference
from sim.storage.disk import SimDisk
from tests.fakes.channels import LinkFaults
from tests.fakes.links import FakeRpcNetwork
from tests.fakes.manifests import (
    PIECE,
    TASK,
    make_deletion,
    make_reference,
    manifest_for,
    random_content,
)
from tests.transfer.swarm_nodes import FakeSwarm, SwarmNode

CONTENT = random_content(20 * PIECE + 1)
SIGNED = manifest_for(CONTENT)
BLOB = SIGNED.blob_id
REFERENCE = make_reference(SIGNED)
ALIAS = make_reference(manifest_for(CONTENT, cid="alias"))
"""Another name for the same blob."""


class ManagerHarness:
    """A child with a download manager, and a parent that sends one piece/s per connection."""

    def __init__(self, nursery: trio.Nursery) -> None:
        board = FakeRpcNetwork(nursery)
        parent = SwarmNode(board, "p")
        parent.harness.import_bytes(CONTENT)
        parent.serve(LinkFaults(piece_s=1.0))
        self.parent = parent
        self.child = SwarmNode(board, "c")
        self.parent_id = parent.node_id
        self.swarm = FakeSwarm(parent.node_id)
        self.alias_swarm = FakeSwarm(parent.node_id)
        self.sessions = 0
        self.announced_pieces: list[int] = []
        """The pieces announced to the schedulers when the most recent session started."""
        self.downloads = DownloadManager(self.child.downloader, self.open_session)

    async def download(self, reference: Reference, into: DiskFile | None = None) -> DownloadResult:
        async with self.downloads.join(reference, into=into) as handle:
            return await handle.wait_durable()

    def open_session(
        self, signed: SignedManifest, have: Collection[int]
    ) -> AbstractAsyncContextManager[ParentSource]:
        self.sessions += 1
        self.announced_pieces = list(have)
        return (self.swarm if signed.task_id == TASK else self.alias_swarm).session(signed, have)


class Consumer:
    """A consumer of the download that records whether it saw the complete content."""

    def __init__(self, bench: ManagerHarness) -> None:
        self._bench = bench
        self.is_complete = False

    async def export(self) -> None:
        """Join the download and wait until it is durable."""
        async with self._bench.downloads.join(REFERENCE) as handle:
            await handle.wait_durable()
        self.is_complete = self._bench.child.harness.content() == CONTENT


@pytest.fixture
async def bench(nursery: trio.Nursery) -> ManagerHarness:
    bench = ManagerHarness(nursery)
    await nursery.start(bench.downloads.run)
    return bench


async def test_late_joiners_share_one_download(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    outputs = [Consumer(bench) for _ in range(3)]
    async with trio.open_nursery() as nursery:
        for output in outputs:
            nursery.start_soon(output.export)
            await trio.sleep(4.5)
    assert all(output.is_complete for output in outputs)
    assert bench.sessions == 1
    assert bench.child.metrics.value("pieces_received") == 21


async def test_download_continues_when_one_consumer_leaves(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    output = Consumer(bench)
    async with trio.open_nursery() as nursery:
        with trio.move_on_after(3.5):
            async with bench.downloads.join(REFERENCE):
                nursery.start_soon(output.export)
                await trio.sleep_forever()
    assert output.is_complete
    assert bench.sessions == 1


async def test_download_stops_and_keeps_progress_when_last_consumer_leaves(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(REFERENCE):
        await trio.sleep(5.5)
    await trio.sleep(20)
    stored = bench.child.harness.blob()
    assert 3 <= stored.have.count <= 2 * 5.5, "two connections, and nothing after the end"
    assert bench.child.downloader.live_pieces.get_bitmap(BLOB) is None, (
        "the store alone says what is there"
    )
    bench.swarm.assign(bench.parent_id)
    output = Consumer(bench)
    await output.export()
    assert output.is_complete
    assert bench.sessions == 2
    assert bench.announced_pieces == list(stored.have)


async def test_join_during_shutdown_starts_new_download(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(REFERENCE):
        await trio.sleep(2.5)
    bench.swarm.assign(bench.parent_id)
    output = Consumer(bench)
    await output.export()
    assert output.is_complete


async def test_wait_for_piece_returns_before_download_completes(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(REFERENCE) as handle:
        await handle.wait_for_piece(3)
        assert 3 in handle.have
        assert not handle.have.complete
        await handle.wait_for_piece(20)
        outcome = await handle.wait_durable()
    assert sum(outcome.bytes_by_source.values()) == len(CONTENT)


async def test_deletion_fails_all_consumers(
    bench: ManagerHarness, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    async with bench.downloads.join(REFERENCE) as one, bench.downloads.join(REFERENCE) as other:
        await trio.sleep(2.5)
        bench.swarm.delete()
        for handle in (one, other):
            with pytest.raises(EntryNotFound):
                await handle.wait_for_piece(20)
    assert "failed to sync" not in caplog.text


class BlockedSync:
    """A patch that blocks the child's final sync until the test releases it."""

    def __init__(self, bench: ManagerHarness, monkeypatch: pytest.MonkeyPatch) -> None:
        self.started, self._released = trio.Event(), trio.Event()
        workers = bench.child.downloader.env.workers
        run = workers.run

        async def slow[T](work: Callable[[], T]) -> T:
            if getattr(work, "__name__", "") == "_sync":
                self.started.set()
                await self._released.wait()
            return await run(work)

        monkeypatch.setattr(workers, "run", slow)

    def release(self) -> None:
        self._released.set()


async def test_wait_written_returns_before_sync(
    bench: ManagerHarness, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocked_sync, ended = BlockedSync(bench, monkeypatch), list[BlobId]()
    monkeypatch.setattr(bench.downloads, "_on_end", ended.append)
    async with bench.downloads.join(REFERENCE) as handle:
        outcome = await handle.wait_written()
        assert sum(outcome.bytes_by_source.values()) == len(CONTENT)
    assert bench.child.harness.blob().state == "written"
    assert bench.child.harness.content() == CONTENT
    # A late joiner shares the same download and can wait for the sync.
    async with bench.downloads.join(REFERENCE) as late:
        assert late.have.complete
        await late.wait_written()
        blocked_sync.release()
        assert await late.wait_durable() == outcome
    assert bench.child.harness.blob().state == "complete"
    assert bench.sessions == 1
    assert ended == [BLOB]


async def test_sync_completes_during_node_shutdown(
    bench: ManagerHarness, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocked_sync = BlockedSync(bench, monkeypatch)
    downloads = DownloadManager(bench.child.downloader, bench.open_session)
    async with trio.open_nursery() as node:
        await node.start(downloads.run)
        async with downloads.join(REFERENCE) as handle:
            await handle.wait_written()
        await blocked_sync.started.wait()
        node.cancel_scope.cancel()
        blocked_sync.release()
    assert bench.child.harness.blob().state == "complete"


async def test_failed_sync_raises_from_wait_durable(
    bench: ManagerHarness, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocked_sync = BlockedSync(bench, monkeypatch)
    async with bench.downloads.join(REFERENCE) as handle:
        await handle.wait_written()
        disk = bench.child.harness.disk
        assert isinstance(disk, SimDisk)
        disk.fail_next("sync")
        blocked_sync.release()
        with pytest.raises(OSError):
            await handle.wait_durable()
    assert not bench.child.harness.blob().is_complete


async def test_deletion_during_sync_is_not_undone(
    bench: ManagerHarness, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocked_sync = BlockedSync(bench, monkeypatch)
    async with bench.downloads.join(REFERENCE) as handle:
        await handle.wait_written()
        bench.child.harness.delete()
        blocked_sync.release()
        with pytest.raises(EntryNotFound):
            await handle.wait_durable()
    bench.child.store.garbage.collect()
    assert list(bench.child.store.catalog.iter_blobs()) == []


async def test_join_after_deletion_during_fetch_starts_new_download(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    before, after = Consumer(bench), Consumer(bench)
    async with trio.open_nursery() as nursery:

        async def disturbed() -> None:
            with pytest.raises(EntryNotFound):
                await before.export()
            bench.swarm.assign(bench.parent_id)

        nursery.start_soon(disturbed)
        await trio.sleep(4.5)
        bench.child.harness.delete()
        with trio.fail_after(60):
            await after.export()
    assert after.is_complete
    assert bench.sessions == 2


@pytest.mark.parametrize("loss", ["a deletion", "damage"])
async def test_join_after_data_loss_during_sync_restores_content(
    bench: ManagerHarness, loss: str, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocked_sync, output = BlockedSync(bench, monkeypatch), Consumer(bench)
    async with bench.downloads.join(REFERENCE) as handle:
        await handle.wait_written()
    await blocked_sync.started.wait()
    store, disk = bench.child.store, bench.child.harness.disk
    if loss == "a deletion":
        bench.child.harness.delete()
    else:
        assert isinstance(disk, SimDisk)
        disk.flip_bit(bench.child.harness.content_path(), 0)
        assert store.verifier.verify(BLOB) == (0,)
    bench.swarm = FakeSwarm(bench.parent_id)
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(output.export)
            await trio.sleep(1)
            blocked_sync.release()
    assert output.is_complete
    was_fetched_again = bench.child.metrics.value("pieces_received") > 21
    assert was_fetched_again == (loss == "damage")


async def test_uncached_download_cancels_idle_download_and_blocks_next(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(REFERENCE, linger_s=1000.0):
        await trio.sleep(2.5)

    late = Consumer(bench)

    async def come_late() -> None:
        await trio.sleep(1.0)
        bench.swarm.assign(bench.parent_id)
        await late.export()

    with closing(bench.child.harness.disk.open(PurePath("/output"), "create")) as file:
        file.truncate(len(CONTENT))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(come_late)
            outcome = await bench.download(REFERENCE, file)
            assert not bench.child.harness.blob().is_complete
            bench.swarm.assign(bench.parent_id)
        assert file.read_at(0, len(CONTENT)) == CONTENT
    assert outcome.bytes_by_source == {bench.parent_id: len(CONTENT)}
    assert late.is_complete


async def test_uncached_download_waits_for_download_with_consumers(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    output = Consumer(bench)
    with closing(bench.child.harness.disk.open(PurePath("/output"), "create")) as file:
        file.truncate(len(CONTENT))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(output.export)
            await trio.sleep(2.5)
            nursery.start_soon(bench.download, REFERENCE, file)
            await Consumer(bench).export()
            bench.swarm.assign(bench.parent_id)
        assert file.read_at(0, len(CONTENT)) == CONTENT
    assert output.is_complete


async def test_prioritized_piece_arrives_early(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    output = Consumer(bench)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(output.export)
        await trio.sleep(2.5)
        async with bench.downloads.join(REFERENCE) as reader:
            reader.prioritize_pieces(range(20, 21))
            await reader.wait_for_piece(20)
            assert reader.have.count < 15
    assert output.is_complete


async def test_download_lingers_after_last_reader_leaves(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(REFERENCE, linger_s=3.0):
        await trio.sleep(2.5)
    await trio.sleep(2.5)
    async with bench.downloads.join(REFERENCE, linger_s=3.0) as reader:
        assert reader.have.count > 5
        await trio.sleep(1.0)
        before = reader.have.count
        await trio.sleep(1.5)
        assert reader.have.count > before, "the end of the first pause is no end for others"
        assert bench.sessions == 1
    await trio.sleep(20)
    stored = bench.child.harness.blob()
    assert stored.have.count < 21


async def test_download_completes_within_linger_period(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(REFERENCE, linger_s=20.0):
        await trio.sleep(2.5)
    await trio.sleep(15.0)
    assert bench.child.harness.blob().is_complete


async def test_pieces_of_superseded_content_are_not_announced(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    bench.child.harness.import_bytes(random_content(5 * PIECE, seed=1))
    async with bench.downloads.join(make_reference(manifest_for(CONTENT, generation=2))):
        await trio.sleep(1.0)
        assert bench.sessions == 1
        assert bench.announced_pieces == []


async def test_deletion_cancels_lingering_download(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(REFERENCE, linger_s=1000.0):
        await trio.sleep(2.5)
    bench.child.harness.delete()
    bench.downloads.on_references_changed([TASK])
    await trio.sleep(1.0)
    before = bench.child.metrics.value("pieces_received")
    await trio.sleep(5.0)
    assert bench.child.metrics.value("pieces_received") == before


async def test_remaining_pieces_are_fetched_only_while_consumer_wants_all(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(REFERENCE, fetch_all=False, linger_s=100.0) as reader:
        reader.prioritize_pieces(range(15, 18))
        reader.prioritize_pieces(range(5, 7))
        await reader.wait_for_piece(6)
        await trio.sleep(20)
        assert sorted(reader.have) == [5, 6]
        with trio.move_on_after(3.5):
            await Consumer(bench).export()
        await trio.sleep(5)
        count = reader.have.count
        assert 2 < count < 15
        await trio.sleep(20)
        assert reader.have.count == count
    await trio.sleep(20)
    stored = bench.child.harness.blob()
    assert stored.have.count == count, "nothing comes after the last reader"
    output = Consumer(bench)
    await output.export()
    assert output.is_complete
    assert bench.sessions == 1


async def test_versions_of_one_task_download_concurrently(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    content = random_content(2 * PIECE, seed=1)
    bench.parent.harness.import_bytes(content, generation=2)
    async with bench.downloads.join(REFERENCE) as old:
        await old.wait_started()
        bench.swarm = FakeSwarm(bench.parent_id)
        async with bench.downloads.join(make_reference(bench.parent.harness.manifest())) as new:
            await new.wait_durable()
        assert not old.has_all_pieces
        await old.wait_durable()
    assert bench.child.harness.content() == content
    assert bench.child.store.reader.read_small(BLOB) == CONTENT


@pytest.mark.parametrize("fetch_all", [True, False], ids=["export", "idle reader"])
async def test_second_name_waits_for_running_download(
    bench: ManagerHarness, fetch_all: bool, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(REFERENCE, fetch_all=fetch_all) as first:
        await trio.sleep(2.5)
        with trio.fail_after(60):
            await bench.download(ALIAS)
        assert first.has_all_pieces
    assert bench.child.store.catalog.find_current(ALIAS.task_id) == ALIAS
    assert bench.child.harness.content(ALIAS.task_id) == CONTENT
    assert bench.child.metrics.value("pieces_received") == 21


@pytest.mark.parametrize("deleted_by", ["tombstone", "scheduler", "removal"])
@pytest.mark.parametrize(
    "second", [ALIAS, make_reference(manifest_for(CONTENT, generation=2))], ids=["name", "version"]
)
async def test_waiter_takes_over_when_running_download_is_deleted(
    bench: ManagerHarness, deleted_by: str, second: Reference, autojump_clock: MockClock
) -> None:
    if deleted_by == "tombstone":
        bench.child.store.references.add_deletions([make_deletion(SIGNED)])
    async with trio.open_nursery() as nursery, bench.downloads.join(REFERENCE) as deleted:
        nursery.start_soon(bench.download, second)
        while not bench.sessions:
            await trio.lowlevel.checkpoint()
        first_swarm, bench.swarm = bench.swarm, FakeSwarm(bench.parent_id)
        await trio.sleep(2.5)
        if deleted_by == "scheduler":
            first_swarm.delete()
        elif deleted_by == "removal":
            bench.child.harness.delete()
            bench.downloads.on_references_changed([TASK, ALIAS.task_id])
        with pytest.raises(EntryNotFound):
            await deleted.wait_written()
    assert bench.child.harness.content(second.task_id) == CONTENT
    assert bench.child.metrics.value("pieces_received") == 21


async def test_second_name_uses_its_own_parents_when_first_has_no_holders(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    bench.swarm = FakeSwarm(NodeId(b"o" * 16))
    async with bench.downloads.join(REFERENCE) as first:
        await bench.download(ALIAS)
        with pytest.raises(NodeUnreachable):
            await first.wait_started()
    assert bench.child.harness.content(ALIAS.task_id) == CONTENT


async def test_stall_is_reported_to_one_caller_and_aborted_for_all(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    bench.swarm, stalls, others = FakeSwarm(), list[Stall](), list[Stall]()
    async with (
        bench.downloads.join(REFERENCE, on_stall=stalls.append) as one,
        bench.downloads.join(REFERENCE, on_stall=others.append) as other,
    ):
        await trio.sleep(10)
        stalls[-1].abort(EntryNotFound("no holder is left"))
        for handle in (one, other):
            with pytest.raises(EntryNotFound):
                await handle.wait_started()
    assert others == []


async def test_fixed_source_times_out_when_it_is_offline(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(REFERENCE, source=NodeId(b"o" * 16)) as handle:
        with pytest.raises(NodeUnreachable):
            await handle.wait_started()


async def test_fixed_source_replaces_scheduler_session(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(REFERENCE, source=bench.parent_id) as handle:
        await handle.wait_durable()
    assert bench.child.harness.content() == CONTENT
    assert bench.sessions == 0


@pytest.mark.parametrize("is_synced", [False, True])
async def test_join_adds_reference_and_syncs_when_blob_is_stored(
    bench: ManagerHarness, is_synced: bool, autojump_clock: MockClock
) -> None:
    harness = bench.child.harness
    harness.begin_download(CONTENT, SIGNED)
    harness.write(CONTENT, SIGNED, list(range(21)))
    harness.store.finisher.finish_download(BLOB)
    if is_synced:
        harness.store.finisher.sync_download(BLOB)
    bench.alias_swarm = FakeSwarm()
    async with bench.downloads.join(ALIAS) as handle:
        assert (await handle.wait_durable()).resumed_bytes == len(CONTENT)
    assert harness.blob(ALIAS.task_id).state == "complete"


async def test_join_is_interrupted_when_manager_has_stopped(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    downloads = ManagerHarness(nursery).downloads
    with trio.move_on_after(1):
        await downloads.run()
    with pytest.raises(Interrupted):
        async with downloads.join(REFERENCE):
            pass
    assert not downloads.is_running(BLOB)


@pytest.mark.parametrize(
    ("starts", "fetched"),
    [
        ((0, 2, 4, 6), set(range(16))),
        ((0, 2, 4, 8), {0, 1, 2, 3, 4, 5, 8, 9}),
        ((0, 2, 4), set(range(6))),
    ],
    ids=["parallel", "scattered", "few"],
)
async def test_download_reads_ahead_within_file_only_when_ranges_are_parallel(
    bench: ManagerHarness, autojump_clock: MockClock, starts: tuple[int, ...], fetched: set[int]
) -> None:
    downloads = bench.downloads
    async with AsyncExitStack() as stack:
        for start in starts:
            handle = await stack.enter_async_context(downloads.join(REFERENCE, fetch_all=False))
            handle.want_pieces(range(start, start + 2), file_pieces=range(16))
        await trio.sleep(30)
        assert set(handle.have) == fetched
