"""Tests that inject a cancellation or disk error at many points in a download."""

from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import PurePath

import pytest
import trio
from trio.testing import MockClock

from gossipcache.transfer.store.store import Store
from sim.storage.disk import SimDisk
from tests.fakes.channels import LinkFaults
from tests.fakes.links import FakeRpcNetwork
from tests.fakes.manifests import PIECE, manifest_for, random_content
from tests.transfer.samples import StoreHarness
from tests.transfer.swarm_nodes import FakeSwarm, SwarmNode

CONTENT = random_content(8 * PIECE) + bytes(PIECE) + random_content(5)
SIGNED = manifest_for(CONTENT)
BLOB = SIGNED.blob_id


class InterruptAfterSteps(trio.abc.Instrument):
    """An instrument that calls `interrupt` once, after a given number of task steps."""

    def __init__(self, steps: int, interrupt: Callable[[], None]) -> None:
        self._left = steps
        self._interrupt = interrupt

    def before_task_step(self, _task: trio.lowlevel.Task) -> None:
        self._left -= 1
        if not self._left:
            self._interrupt()


def check_pieces(store: Store) -> int:
    """Verify every stored piece and return how many there are."""
    stored = store.catalog.find_blob(BLOB)
    if stored is None or not stored.have.count:
        return 0
    with closing(store.reader.open(BLOB)) as file:
        for index in stored.have:
            piece = CONTENT[index * PIECE : (index + 1) * PIECE]
            assert file.read_at(index * PIECE, len(piece)) == piece
    return stored.have.count


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["cancel", "sync", "write"])
async def test_interrupted_download_leaks_no_files_and_records_no_lost_pieces(
    nursery: trio.Nursery, fault: str, autojump_clock: MockClock
) -> None:
    outcomes = set[int]()
    for steps in range(1, 400, 13):
        board = FakeRpcNetwork(nursery)
        parent, child = SwarmNode(board, "p"), SwarmNode(board, "c")
        parent.harness.import_bytes(CONTENT)
        parent.serve(LinkFaults(piece_s=0.02))
        disk = child.harness.disk
        assert isinstance(disk, SimDisk)
        open_before = disk.open_files
        with trio.CancelScope() as scope, suppress(OSError):
            interrupt = scope.cancel if fault == "cancel" else partial(disk.fail_next, fault)
            trio.lowlevel.add_instrument(InterruptAfterSteps(steps, interrupt))
            await child.download(SIGNED, FakeSwarm(parent.node_id))
        count = check_pieces(child.store)
        outcomes.add(count)
        assert not (count and "sync_error" in disk.fault_hits), "a second sync finds no fault"
        assert disk.open_files == open_before
        assert not child.store.catalog.is_protected(BLOB)
        assert child.downloader.live_pieces.get_bitmap(BLOB) is None
        disk.medium.defects.clear()  # The fault may have come after the last write.
        check_pieces(StoreHarness(disk.crash(power_loss=True), PurePath("/home")).store)
    assert {0, 10} <= outcomes, "some were interrupted in time, and some were not"
