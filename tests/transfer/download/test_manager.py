from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AbstractAsyncContextManager, closing
from pathlib import PurePath
from typing import TypeVar

import pytest
import trio
from trio.testing import MockClock

from gossipcache.errors import Conflict, TaskNotFound
from gossipcache.model.ids import TaskId
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.swarm import ParentSource
from gossipcache.transfer.download.manager import DownloadManager
from sim.storage.disk import SimDisk
from tests.fakes.channels import LinkFaults
from tests.fakes.links import FakeRpcNetwork
from tests.fakes.manifests import PIECE, TASK, manifest_for, random_content
from tests.transfer.swarm_nodes import FakeSwarm, SwarmNode

T = TypeVar("T")
CONTENT = random_content(20 * PIECE + 1)
SIGNED = manifest_for(CONTENT)


class ManagerHarness:
    """A child with a download manager, and a parent that sends one piece/s per connection."""

    def __init__(self, nursery: trio.Nursery) -> None:
        board = FakeRpcNetwork(nursery)
        parent = SwarmNode(board, "p")
        parent.harness.import_bytes(CONTENT)
        parent.serve(LinkFaults(piece_s=1.0))
        self.child = SwarmNode(board, "c")
        self.parent_id = parent.node_id
        self.swarm = FakeSwarm(parent.node_id)
        self.sessions = 0
        self.announced_pieces: list[int] = []
        """The pieces announced to the schedulers when the most recent session started."""
        self.downloads = DownloadManager(self.child.downloader, self._session)

    def _session(
        self, signed: SignedManifest, have: Collection[int]
    ) -> AbstractAsyncContextManager[ParentSource]:
        self.sessions += 1
        self.announced_pieces = list(have)
        return self.swarm.session(signed, have)


class Consumer:
    """A consumer of the download that records whether it saw the complete content."""

    def __init__(self, bench: ManagerHarness) -> None:
        self._bench = bench
        self.is_complete = False

    async def export(self) -> None:
        """Join the download and wait until it is durable."""
        async with self._bench.downloads.join(SIGNED) as handle:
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
            async with bench.downloads.join(SIGNED):
                nursery.start_soon(output.export)
                await trio.sleep_forever()
    assert output.is_complete
    assert bench.sessions == 1


async def test_download_stops_and_keeps_progress_when_last_consumer_leaves(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(SIGNED):
        await trio.sleep(5.5)
    await trio.sleep(20)
    stored = bench.child.store.find(TASK)
    assert stored is not None
    assert 3 <= stored.have.count <= 2 * 5.5, "two connections, and nothing after the end"
    assert bench.child.downloader.live_pieces.get_bitmap(TASK) is None, (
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
    async with bench.downloads.join(SIGNED):
        await trio.sleep(2.5)
    bench.swarm.assign(bench.parent_id)
    output = Consumer(bench)
    await output.export()
    assert output.is_complete


async def test_wait_for_piece_returns_before_download_completes(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(SIGNED) as handle:
        await handle.wait_for_piece(3)
        assert 3 in handle.have
        assert not handle.have.complete
        await handle.wait_for_piece(20)
        outcome = await handle.wait_durable()
    assert sum(outcome.bytes_by_source.values()) == len(CONTENT)


async def test_deletion_fails_all_consumers(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(SIGNED) as one, bench.downloads.join(SIGNED) as other:
        await trio.sleep(2.5)
        bench.swarm.delete()
        for handle in (one, other):
            with pytest.raises(TaskNotFound):
                await handle.wait_for_piece(20)
    assert bench.child.metrics.value("download_sync_failures") == 0


async def test_join_rejects_other_generation_during_download(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    later = manifest_for(CONTENT, generation=2)
    async with bench.downloads.join(SIGNED) as one:
        with pytest.raises(Conflict):
            async with bench.downloads.join(later):
                pass
        assert await bench.downloads.wait_for_conflicting_download(later)
        await one.wait_durable()
    assert not await bench.downloads.wait_for_conflicting_download(later)


async def test_late_joiner_can_request_digest_check(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(SIGNED) as one:
        await trio.sleep(2.5)
        async with (
            bench.downloads.join(SIGNED, check_digest=True) as other,
            bench.downloads.join(SIGNED),
        ):
            await one.wait_durable()
            await other.wait_durable()
    stored = bench.child.store.find(TASK)
    assert stored is not None
    assert stored.digest_checked


class BlockedSync:
    """A patch that blocks the child's final sync until the test releases it."""

    def __init__(self, bench: ManagerHarness, monkeypatch: pytest.MonkeyPatch) -> None:
        self.started, self._released = trio.Event(), trio.Event()
        workers = bench.child.downloader.env.workers
        run = workers.run

        async def slow(work: Callable[[], T]) -> T:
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
    blocked_sync, ended = BlockedSync(bench, monkeypatch), list[TaskId]()
    monkeypatch.setattr(bench.downloads, "_on_end", ended.append)
    async with bench.downloads.join(SIGNED) as handle:
        outcome = await handle.wait_written()
        assert sum(outcome.bytes_by_source.values()) == len(CONTENT)
    found = bench.child.store.require(TASK)
    assert found.complete
    assert not found.settled
    assert bench.child.harness.content() == CONTENT
    assert bench.downloads.get_active_manifest(TASK) is None
    # A late joiner shares the same download and can wait for the sync.
    async with bench.downloads.join(SIGNED) as late:
        assert late.have.complete
        await late.wait_written()
        blocked_sync.release()
        assert await late.wait_durable() == outcome
    assert bench.child.store.require(TASK).settled
    assert bench.sessions == 1
    assert ended == [TASK]


async def test_digest_check_requested_during_sync_is_awaited(
    bench: ManagerHarness, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocked_sync = BlockedSync(bench, monkeypatch)
    async with bench.downloads.join(SIGNED) as handle:
        await handle.wait_written()
        async with bench.downloads.join(SIGNED, check_digest=True) as late:
            blocked_sync.release()
            await late.wait_written()
            assert bench.child.store.require(TASK).digest_checked


async def test_sync_completes_during_node_shutdown(
    bench: ManagerHarness, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocked_sync = BlockedSync(bench, monkeypatch)
    downloads = DownloadManager(bench.child.downloader, bench._session)
    async with trio.open_nursery() as node:
        await node.start(downloads.run)
        async with downloads.join(SIGNED) as handle:
            await handle.wait_written()
        await blocked_sync.started.wait()
        node.cancel_scope.cancel()
        blocked_sync.release()
    assert bench.child.store.require(TASK).settled


async def test_failed_sync_raises_from_wait_durable(
    bench: ManagerHarness, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocked_sync = BlockedSync(bench, monkeypatch)
    async with bench.downloads.join(SIGNED) as handle:
        await handle.wait_written()
        disk = bench.child.harness.disk
        assert isinstance(disk, SimDisk)
        disk.fail_next("sync")
        blocked_sync.release()
        with pytest.raises(OSError):
            await handle.wait_durable()
    assert not bench.child.store.require(TASK).complete
    assert bench.child.metrics.value("download_sync_failures") == 1


async def test_deletion_during_sync_is_not_undone(
    bench: ManagerHarness, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocked_sync = BlockedSync(bench, monkeypatch)
    async with bench.downloads.join(SIGNED) as handle:
        await handle.wait_written()
        bench.child.store.remove(TASK, "deleted")
        blocked_sync.release()
        with pytest.raises(TaskNotFound):
            await handle.wait_durable()
    assert bench.child.store.find(TASK) is None


async def test_join_after_deletion_during_fetch_starts_new_download(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    before, after = Consumer(bench), Consumer(bench)
    async with trio.open_nursery() as nursery:

        async def disturbed() -> None:
            with pytest.raises(TaskNotFound):
                await before.export()
            bench.swarm.assign(bench.parent_id)

        nursery.start_soon(disturbed)
        await trio.sleep(4.5)
        bench.child.store.remove(TASK, "deleted")
        with trio.fail_after(60):
            await after.export()
    assert after.is_complete
    assert bench.sessions == 2


@pytest.mark.parametrize("loss", ["a deletion", "damage"])
async def test_join_after_data_loss_during_sync_starts_new_download(
    bench: ManagerHarness, loss: str, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocked_sync, output = BlockedSync(bench, monkeypatch), Consumer(bench)
    async with bench.downloads.join(SIGNED) as handle:
        await handle.wait_written()
    await blocked_sync.started.wait()
    store, disk = bench.child.store, bench.child.harness.disk
    if loss == "a deletion":
        store.remove(TASK, "deleted")
    else:
        assert isinstance(disk, SimDisk)
        disk.flip_bit(store.data_path(TASK), 0)
        assert store.verify(TASK) == (0,)
    bench.swarm.assign(bench.parent_id)
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(output.export)
            await trio.sleep(1)
            blocked_sync.release()
    assert output.is_complete
    assert bench.sessions == 2


async def test_uncached_download_cancels_idle_download_and_blocks_next(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(SIGNED, linger_s=1000.0):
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
            outcome = await bench.downloads.download_uncached(SIGNED, file)
            assert not bench.child.store.require(TASK).complete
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
            nursery.start_soon(bench.downloads.download_uncached, SIGNED, file)
            await bench.downloads.wait_for_conflicting_download(manifest_for(CONTENT, generation=2))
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
        async with bench.downloads.join(SIGNED) as reader:
            reader.prioritize_pieces(range(20, 21))
            await reader.wait_for_piece(20)
            assert reader.have.count < 15
    assert output.is_complete


async def test_download_lingers_after_last_reader_leaves(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(SIGNED, linger_s=3.0):
        await trio.sleep(2.5)
    await trio.sleep(2.5)
    async with bench.downloads.join(SIGNED, linger_s=3.0) as reader:
        assert reader.have.count > 5
        await trio.sleep(1.0)
        before = reader.have.count
        await trio.sleep(1.5)
        assert reader.have.count > before, "the end of the first pause is no end for others"
        assert bench.sessions == 1
    await trio.sleep(20)
    stored = bench.child.store.find(TASK)
    assert stored is not None
    assert stored.have.count < 21


async def test_download_completes_within_linger_period(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(SIGNED, linger_s=20.0):
        await trio.sleep(2.5)
    await trio.sleep(15.0)
    assert bench.child.store.require(TASK).complete


async def test_pieces_of_superseded_content_are_not_announced(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    bench.child.harness.import_bytes(random_content(5 * PIECE, seed=1))
    async with bench.downloads.join(manifest_for(CONTENT, generation=2)):
        await trio.sleep(1.0)
        assert bench.sessions == 1
        assert bench.announced_pieces == []


async def test_deletion_cancels_lingering_download(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(SIGNED, linger_s=1000.0):
        await trio.sleep(2.5)
    assert bench.downloads.get_active_manifest(TASK) == SIGNED
    bench.child.store.remove(TASK, "deleted")
    bench.downloads.cancel_if_deleted(TASK)
    assert bench.downloads.get_active_manifest(TASK) is None
    await trio.sleep(1.0)
    before = bench.child.metrics.value("pieces_received")
    await trio.sleep(5.0)
    assert bench.child.metrics.value("pieces_received") == before


async def test_new_generation_does_not_wait_for_lingering_download(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(SIGNED, linger_s=1000.0):
        await trio.sleep(1.5)
    async with bench.downloads.join(manifest_for(CONTENT, generation=2)):
        assert trio.current_time() < 100


async def test_remaining_pieces_are_fetched_only_while_consumer_wants_all(
    bench: ManagerHarness, autojump_clock: MockClock
) -> None:
    async with bench.downloads.join(SIGNED, fetch_all=False, linger_s=100.0) as reader:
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
    stored = bench.child.store.find(TASK)
    assert stored is not None
    assert stored.have.count == count, "nothing comes after the last reader"
    output = Consumer(bench)
    await output.export()
    assert output.is_complete
    assert bench.sessions == 1
