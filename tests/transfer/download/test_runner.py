import dataclasses
import hashlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from pathlib import PurePath
from unittest.mock import AsyncMock

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from gossipcache.errors import EntryNotFound, IntegrityError, NodeUnreachable
from gossipcache.model.config import TransferConfig
from gossipcache.net.interface import PieceChannel
from gossipcache.protocol.bitmap import decode_have
from gossipcache.protocol.messages.transfer import (
    BlobRefused,
    DigestPageRequest,
    DigestPageResponse,
    Have,
    OpenBlobRequest,
    OpenBlobResponse,
    PieceCancel,
    PieceRefused,
    PieceRequest,
)
from gossipcache.requests import LimitsChange
from gossipcache.transfer.download import runner
from gossipcache.transfer.download.events import DemandChanged
from gossipcache.transfer.download.progress import DownloadProgress, Stall
from gossipcache.transfer.download.runner import PieceDemand
from gossipcache.transfer.upload import server
from sim.storage.disk import SimDisk
from tests.fakes.channels import FakeChannel, LinkFaults
from tests.fakes.links import FakeRpcNetwork
from tests.fakes.manifests import (
    PIECE,
    build_digest_tree,
    make_reference,
    manifest_for,
    random_content,
)
from tests.transfer.swarm_nodes import FakeSwarm, SwarmNode

CONTENT = random_content(20 * PIECE + 1)
SIGNED = manifest_for(CONTENT)
BLOB = SIGNED.blob_id


@pytest.fixture
def board(nursery: trio.Nursery) -> FakeRpcNetwork:
    return FakeRpcNetwork(nursery)


@pytest.fixture
def child(board: FakeRpcNetwork) -> SwarmNode:
    return SwarmNode(board, "c")


def make_holder(board: FakeRpcNetwork, name: str, wire: LinkFaults | None = None) -> SwarmNode:
    """Return a node that stores and serves the task."""
    node = SwarmNode(board, name)
    node.harness.import_bytes(CONTENT)
    node.serve(wire or LinkFaults(piece_s=0.1))
    return node


def is_complete(node: SwarmNode) -> bool:
    return node.store.catalog.has_complete_blob(BLOB) and node.harness.content() == CONTENT


async def refuse_pieces(channel: PieceChannel, *, complete: bool) -> None:
    """Act as a parent that announces all pieces (if `complete`) or none, and refuses each."""
    assert isinstance(await channel.receive(), OpenBlobRequest)
    await channel.send(OpenBlobResponse(complete=complete))
    with suppress(trio.EndOfChannel):
        while True:
            match await channel.receive():
                case DigestPageRequest():
                    await channel.send(
                        DigestPageResponse(
                            level=0, index=0, data=build_digest_tree(CONTENT).get_page(0, 0)
                        )
                    )
                case PieceRequest(request_id=request_id):
                    await channel.send(PieceRefused(request_id=request_id))


async def test_download_uses_and_reports_all_parents(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    parents = [make_holder(board, name) for name in "ab"]
    swarm = FakeSwarm(*(parent.node_id for parent in parents))
    outcome = await child.download(SIGNED, swarm)
    assert is_complete(child)
    assert sum(outcome.bytes_by_source.values()) == len(CONTENT)
    assert set(outcome.bytes_by_source) == {parent.node_id for parent in parents}
    assert sorted(swarm.reported) == list(range(21))
    assert sum(report.size_bytes for report in swarm.reports) == len(CONTENT)
    assert swarm.failures == []
    await wait_all_tasks_blocked()
    assert not any(parent.store.catalog.is_protected(BLOB) for parent in parents), (
        "all channels are closed"
    )


async def test_each_parent_receives_have_updates(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    parents = [make_holder(board, name).node_id for name in "ab"]
    await child.download(SIGNED, FakeSwarm(*parents))
    for near, _ in board.channels:
        updates = [decode_have(one, 21) for one in near.sent if isinstance(one, Have)]
        assert updates
        assert sum(updates).bit_count() == sum(map(int.bit_count, updates)), (
            "each piece is told once"
        )
    assert {near.peer.node_id for near, _ in board.channels} == set(parents)


async def test_new_pieces_are_reported_to_schedulers_during_download(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    swarm = FakeSwarm(make_holder(board, "a", LinkFaults(piece_s=1.0)).node_id)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(child.download, SIGNED, swarm)
        await trio.sleep(5.5)
        assert 5 <= len(swarm.reported) <= 10
        nursery.cancel_scope.cancel()


async def test_rate_limit_change_applies_to_running_download(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    child.downloader.limits.update(LimitsChange(download_rate=1))
    swarm = FakeSwarm(make_holder(board, "a").node_id)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(child.download, SIGNED, swarm)
        await trio.sleep(5.0)
        child.downloader.limits.update(LimitsChange(download_rate=0))
        await trio.sleep(5.0)
        assert is_complete(child)


async def test_progress_is_monotonic(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    parent = make_holder(board, "a")
    progress: list[DownloadProgress] = []
    await child.download(SIGNED, FakeSwarm(parent.node_id), PieceDemand(progress.append))
    assert [step.done_bytes for step in progress] == sorted(step.done_bytes for step in progress)
    assert (progress[0].done_bytes, progress[-1].done_bytes) == (0, len(CONTENT))


async def test_stalled_download_reports_cause_in_progress(
    child: SwarmNode, autojump_clock: MockClock
) -> None:
    def on_stall(stall: Stall) -> None:
        stall.explain("the only holder, which is off")

    progress: list[DownloadProgress] = []
    with trio.move_on_after(30.0):
        await child.download(SIGNED, FakeSwarm(), PieceDemand(progress.append, on_stall=on_stall))
    assert progress[-1].waits_for == "the only holder, which is off"


@pytest.mark.slow
async def test_progress_during_stall_diagnosis_cancels_timeout(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    async def handle(stall: Stall) -> None:
        if stall.timed_out:
            swarm.assign(parent.node_id)
            await trio.sleep(5)
            stall.abort(NodeUnreachable(""))
        stall.explain("the only holder, which is off")

    parent, swarm = make_holder(board, "a", LinkFaults(piece_s=1.0)), FakeSwarm()
    progress: list[DownloadProgress] = []
    demand = PieceDemand(progress.append, on_stall=lambda stall: nursery.start_soon(handle, stall))
    await child.download(SIGNED, swarm, demand)
    assert is_complete(child)
    waits = [step.waits_for for step in progress if not step.done_bytes]
    assert waits[-1] == "the only holder, which is off"
    assert {step.waits_for for step in progress if step.done_bytes} == {""}


async def test_piece_both_fetched_and_copied_is_counted_once(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    child.harness.import_bytes(CONTENT[: 20 * PIECE], tag="old")
    parent, demand = make_holder(board, "a", LinkFaults(piece_s=1.0)), PieceDemand()
    demand.update(DemandChanged(1 << 3, fetch_all=True))
    outcome = await child.download(SIGNED, FakeSwarm(parent.node_id), demand)
    assert child.metrics.value("pieces_received") == 1
    assert (outcome.resumed_bytes, sum(outcome.bytes_by_source.values())) == (20 * PIECE, 1)


async def test_local_copying_is_deferred_until_fetch_all(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    child.harness.import_bytes(CONTENT[: 20 * PIECE], tag="old")
    swarm, demand = FakeSwarm(make_holder(board, "a").node_id), PieceDemand()
    demand.update(DemandChanged(1 << 3, fetch_all=False))
    progress: list[DownloadProgress] = []
    demand.on_progress = progress.append
    async with trio.open_nursery() as nursery:
        nursery.start_soon(child.download, SIGNED, swarm, demand)
        await trio.sleep(5)
        assert child.downloader.live_pieces.get_bitmap(BLOB) == 1 << 3
        demand.update(DemandChanged(0, fetch_all=True))
    assert is_complete(child)
    assert progress[-1].done_bytes == len(CONTENT)
    assert sum(progress[-1].bytes_by_source.values()) == len(CONTENT) - 19 * PIECE


async def test_new_generation_is_fetched_while_old_one_is_stored(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    child.harness.import_bytes(random_content(5 * PIECE, seed=1))
    parent = SwarmNode(board, "a")
    parent.harness.import_bytes(CONTENT, generation=2)
    parent.serve()
    signed = parent.harness.manifest()
    with trio.fail_after(10):
        await child.download(signed, FakeSwarm(parent.node_id))
    assert is_complete(child)


async def test_empty_task_completes_without_parents(
    child: SwarmNode, autojump_clock: MockClock
) -> None:
    signed = manifest_for(b"")
    await child.download(signed, FakeSwarm())
    assert child.harness.blob().is_complete


@pytest.mark.slow
async def test_corrupt_pieces_are_refetched_from_honest_parent(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    malicious = make_holder(board, "a", LinkFaults(tamper=lambda piece: bytes(len(piece))))
    honest = make_holder(board, "b", LinkFaults(piece_s=0.5))
    swarm = FakeSwarm(malicious.node_id, honest.node_id)
    outcome = await child.download(SIGNED, swarm)
    assert is_complete(child)
    assert set(outcome.bytes_by_source) == {honest.node_id}
    assert swarm.failures == [malicious.node_id]
    assert child.metrics.value("pieces_rejected") >= 1


async def test_forged_digest_page_is_detected(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    async def lie(channel: PieceChannel) -> None:
        assert isinstance(await channel.receive(), OpenBlobRequest)
        await channel.send(OpenBlobResponse(complete=True))
        assert isinstance(await channel.receive(), DigestPageRequest)
        await channel.send(DigestPageResponse(level=0, index=0, data=bytes(21 * 32)))
        await trio.sleep_forever()

    malicious, honest = SwarmNode(board, "a"), make_holder(board, "b")
    malicious.links.register_channel_handler(lie)
    swarm = FakeSwarm(malicious.node_id)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(child.download, SIGNED, swarm)
        await trio.sleep(40)
        assert board.dialled == [malicious.node_id]
        swarm.assign(malicious.node_id, honest.node_id)
    assert is_complete(child)


async def test_parent_without_task_is_reported_but_busy_parent_is_not(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    async def refuse(channel: PieceChannel) -> None:
        await channel.receive()
        await channel.send(BlobRefused(code="busy"))

    without, busy = SwarmNode(board, "a"), SwarmNode(board, "b")
    without.serve()
    busy.links.register_channel_handler(refuse)
    swarm = FakeSwarm(without.node_id, busy.node_id, make_holder(board, "d").node_id)
    await child.download(SIGNED, swarm)
    assert is_complete(child)
    assert set(swarm.failures) == {without.node_id}


async def test_download_completes_when_parent_allows_only_one_channel(
    board: FakeRpcNetwork,
    child: SwarmNode,
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: MockClock,
) -> None:
    monkeypatch.setattr(server, "MAX_CHANNELS", 1)
    parent = make_holder(board, "a")
    with trio.fail_after(3):
        await child.download(SIGNED, FakeSwarm(parent.node_id))
    assert is_complete(child)
    assert len(board.dialled) == 2, "the refused one is not dialled again"


@pytest.mark.parametrize("stays", [False, True])
async def test_parent_without_pieces_is_not_reported_as_failed(
    board: FakeRpcNetwork, child: SwarmNode, stays: bool, autojump_clock: MockClock
) -> None:
    async def serve(channel: PieceChannel) -> None:
        with trio.move_on_after(1000.0 if stays else 1.0):
            await refuse_pieces(channel, complete=False)
        await channel.aclose()

    parent = SwarmNode(board, "a")
    parent.links.register_channel_handler(serve)
    swarm = FakeSwarm(parent.node_id)
    with trio.move_on_after(20):
        await child.download(SIGNED, swarm)
    assert len(board.dialled) > 2, "it is asked again"
    assert swarm.failures == []


async def test_download_fails_over_when_parent_dies(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    first, second = make_holder(board, "a"), make_holder(board, "b")
    swarm = FakeSwarm(first.node_id)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(child.download, SIGNED, swarm)
        await trio.sleep(0.75)
        board.refuse(first.node_id)
        await trio.sleep(20)
        swarm.assign(second.node_id)
    assert is_complete(child)
    assert child.metrics.value("pieces_received") == 21
    assert swarm.failures[0] == first.node_id
    failed = set(swarm.failures)
    assert failed == {first.node_id}, "the schedulers hear of it"


@asynccontextmanager
async def run_other_download(node: SwarmNode) -> AsyncIterator[None]:
    """Run a download without parents, which takes half of the buffer budget."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.download, manifest_for(b"other"), FakeSwarm())
        await trio.testing.wait_all_tasks_blocked()
        yield
        nursery.cancel_scope.cancel()


async def test_download_uses_buffer_budget_freed_by_other_download(
    board: FakeRpcNetwork,
    child: SwarmNode,
    autojump_clock: MockClock,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def asked() -> int:
        sent = [message for near, _ in board.channels for message in near.sent]
        return sum(isinstance(message, PieceRequest) for message in sent)

    parent = make_holder(board, "a", LinkFaults(piece_s=10.0))
    swarm = FakeSwarm(parent.node_id)
    monkeypatch.setattr(runner, "BUFFER_BYTES_PER_THREAD", 2 * PIECE)
    async with trio.open_nursery() as nursery:
        async with run_other_download(child):
            nursery.start_soon(child.download, SIGNED, swarm)
            await trio.sleep(2)
            assert asked() == 1
        swarm.assign(parent.node_id)  # Any event makes the download recompute its budget.
        await trio.sleep(1)
        assert asked() == 2
        nursery.cancel_scope.cancel()


async def test_dead_parent_gets_no_requests_when_buffer_budget_grows(
    board: FakeRpcNetwork,
    child: SwarmNode,
    autojump_clock: MockClock,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    content = random_content(4 * PIECE)
    first, second = SwarmNode(board, "a"), SwarmNode(board, "b")
    for node in (first, second):
        node.harness.import_bytes(content)
        node.serve(LinkFaults(piece_s=0.1))
    swarm = FakeSwarm(first.node_id)
    monkeypatch.setattr(runner, "BUFFER_BYTES_PER_THREAD", 4 * PIECE)
    async with trio.open_nursery() as nursery:
        async with run_other_download(child):
            nursery.start_soon(child.download, manifest_for(content), swarm)
            await trio.sleep(0.05)
        board.refuse(first.node_id)
        await trio.sleep(1)
        swarm.assign(second.node_id)
    assert child.harness.content() == content


async def test_stalled_parent_requests_are_cancelled_and_reassigned(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    wire = LinkFaults(piece_s=0.1)
    first, second = make_holder(board, "a", wire), make_holder(board, "b")
    swarm = FakeSwarm(first.node_id, second.node_id)
    with trio.fail_after(25):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(child.download, SIGNED, swarm)
            await trio.sleep(0.35)
            wire.frozen = True
    assert is_complete(child)
    sent = [message for near, _ in board.channels for message in near.sent]
    assert any(isinstance(message, PieceCancel) for message in sent), "they are not sent twice"


async def test_interrupted_download_resumes(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    parent = make_holder(board, "a")
    with trio.move_on_after(0.75):
        await child.download(SIGNED, FakeSwarm(parent.node_id))
    got = child.metrics.value("pieces_received")
    assert 0 < got < 21
    assert isinstance(child.harness.disk, SimDisk)
    child.harness.reopen()
    child.downloader.store = child.harness.store
    outcome = await child.download(SIGNED, FakeSwarm(parent.node_id))
    assert outcome.resumed_bytes == got * PIECE
    assert child.metrics.value("pieces_received") == 21


async def test_directory_download_fetches_only_listing_and_changed_files(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    old = {name: random_content(10 * PIECE, seed) for seed, name in enumerate("abc")}
    parent = SwarmNode(board, "a")
    parent.serve(LinkFaults(piece_s=0.1))
    child.harness.import_directory("old", old)
    signed = parent.harness.import_directory("new", old | {"b": random_content(PIECE, 3)})
    with trio.fail_after(60):
        outcome = await child.download(signed, FakeSwarm(parent.node_id))
    assert child.harness.content(signed.task_id) == parent.harness.content(signed.task_id)
    assert child.metrics.value("pieces_received") == 2, "the listing and `b`"
    fetched = sum(outcome.bytes_by_source.values())
    assert outcome.resumed_bytes + fetched == signed.manifest.size


async def test_running_download_checkpoints_progress(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    parent = make_holder(board, "a", LinkFaults(piece_s=1.0))
    child.downloader.config = dataclasses.replace(
        child.downloader.config, checkpoint_interval_s=1.0
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(child.download, SIGNED, FakeSwarm(parent.node_id))
        await trio.sleep(10.5)
        stored = child.harness.blob()
        assert stored.have.count >= 8
        nursery.cancel_scope.cancel()


async def test_child_serves_pieces_before_they_are_durable(
    board: FakeRpcNetwork, autojump_clock: MockClock
) -> None:
    parent = make_holder(board, "a", LinkFaults(piece_s=1.0))
    first, second = SwarmNode(board, "b"), SwarmNode(board, "c")
    first.serve()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.download, SIGNED, FakeSwarm(parent.node_id))
        await trio.sleep(0.5)
        outcome = await second.download(SIGNED, FakeSwarm(first.node_id))
    assert is_complete(first)
    assert is_complete(second)
    assert set(outcome.bytes_by_source) == {first.node_id}


async def test_download_fails_when_scheduler_reports_deletion(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    parent = make_holder(board, "a", LinkFaults(piece_s=1.0))
    swarm = FakeSwarm(parent.node_id)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call_after, 3.5, swarm.delete)
        with pytest.raises(EntryNotFound):
            await child.download(SIGNED, swarm)


@pytest.mark.slow
async def test_download_times_out_when_no_parent_sends(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    frozen = LinkFaults(piece_s=0.1)
    parent = make_holder(board, "a", frozen)
    frozen.frozen = True
    with pytest.raises(NodeUnreachable), trio.fail_after(60):
        await child.download(SIGNED, FakeSwarm(parent.node_id))


async def call_after(delay_s: float, call: Callable[[], object]) -> None:
    await trio.sleep(delay_s)
    call()


@pytest.mark.parametrize("is_claim_true", [True, False])
async def test_download_records_computed_digest_not_claimed_one(
    board: FakeRpcNetwork, child: SwarmNode, is_claim_true: bool, autojump_clock: MockClock
) -> None:
    actual = f"sha256:{hashlib.sha256(CONTENT).hexdigest()}"
    claimed = actual if is_claim_true else f"sha256:{'0' * 64}"
    signed = manifest_for(CONTENT, cid=claimed, digest=claimed)
    swarm = FakeSwarm(make_holder(board, "a").node_id)
    await child.download(signed, swarm, PieceDemand(compute_digest="sha256"))
    assert child.store.catalog.get_blob(BLOB).digests == (actual,)
    with nullcontext() if is_claim_true else pytest.raises(IntegrityError):
        child.store.verifier.verify_digest(signed.manifest)


async def test_uncached_download_stores_and_announces_nothing(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    parent = make_holder(board, "a")
    swarm, advertised = FakeSwarm(parent.node_id), set[int | None]()
    demand = PieceDemand(lambda _: advertised.add(child.downloader.live_pieces.get_bitmap(BLOB)))
    with closing(child.harness.disk.open(PurePath("/output"), "create")) as file:
        file.truncate(len(CONTENT))
        outcome = await child.downloader.download(
            make_reference(SIGNED), swarm.session, demand, file
        )
        assert file.read_at(0, len(CONTENT)) == CONTENT
    assert advertised == {None}
    assert not outcome.is_cached
    assert list(child.store.catalog.iter_blobs()) == []
    assert swarm.reported == []
    assert {report.parent for report in swarm.reports} == {parent.node_id}


@pytest.mark.slow
async def test_download_completes_when_pieces_have_several_leaves(
    board: FakeRpcNetwork, child: SwarmNode, autojump_clock: MockClock
) -> None:
    content, parent = random_content(2049 * PIECE + 1), SwarmNode(board, "a")
    signed = parent.harness.manifest(parent.harness.import_bytes(content))
    assert signed.manifest.piece_size == 2 * PIECE
    parent.serve()
    child.harness.import_bytes(content[: 2037 * PIECE], tag="old")
    outcome = await child.download(signed, FakeSwarm(parent.node_id))
    assert child.harness.content() == content
    assert outcome.resumed_bytes == 2036 * PIECE


@pytest.mark.slow
async def test_all_children_complete_from_slow_parent_with_one_slot(
    board: FakeRpcNetwork, autojump_clock: MockClock
) -> None:
    parent, content = SwarmNode(board, "p"), random_content(3 * PIECE)
    parent.harness.import_bytes(content)
    parent.serve(LinkFaults(piece_s=12.0))
    parent.limits.update(LimitsChange(max_uploads=1))
    children, signed = [SwarmNode(board, name) for name in "abcdef"], manifest_for(content)
    async with trio.open_nursery() as downloads:
        for child in children:
            swarm = FakeSwarm(parent.node_id)
            downloads.start_soon(child.download, signed, swarm)
    assert all(child.harness.content() == content for child in children)
    assert [child.metrics.value("parents_dropped") for child in children] == [0] * 6
    assert len(board.dialled) == 6, "nobody had to come back"
    assert trio.current_time() < 1.02 * 6 * 3 * 12.0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "is_latency_bound", "max_connections", "expected"),
    [
        ("a", False, 8, 2),
        ("a", True, 8, 8),
        ("a", True, 3, 3),
        ("a", True, 1, 1),
        ("abde", True, 8, 16),
    ],
)
async def test_download_adds_connections_within_limits_when_latency_bound(
    board: FakeRpcNetwork,
    child: SwarmNode,
    autojump_clock: MockClock,
    monkeypatch: pytest.MonkeyPatch,
    names: str,
    is_latency_bound: bool,
    max_connections: int,
    expected: int,
) -> None:
    content = random_content(80 * PIECE)
    parents = [SwarmNode(board, name) for name in names]
    for parent in parents:
        parent.harness.import_bytes(content)
        parent.serve(LinkFaults(piece_s=0.1))
    open_channel = AsyncMock(wraps=child.links.open_channel)
    monkeypatch.setattr(child.links, "open_channel", open_channel)
    monkeypatch.setattr(FakeChannel, "is_latency_bound", lambda _: is_latency_bound)
    child.downloader.config = TransferConfig(leaf_size_bytes=PIECE, max_connections=max_connections)
    await child.download(manifest_for(content), FakeSwarm(*(item.node_id for item in parents)))
    assert open_channel.call_count == expected
