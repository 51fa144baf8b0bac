"""Tests for moving a blob to a new file while another thread does the same."""

from tests.fakes.manifests import TASK
from tests.transfer.store.support import NEW, SimHarness


def test_rewrite_does_nothing_when_blob_has_moved_meanwhile(sim: SimHarness) -> None:
    sim.import_bytes(NEW)
    stale, rewriter = sim.blob(TASK), sim.store.finisher.rewriter
    tree = sim.store.reader.load_tree(stale.blob_id)
    rewriter.rewrite(stale, tree)
    sim.store.garbage.collect()
    moved = sim.blob(TASK)
    assert moved.location != stale.location

    rewriter.rewrite(stale, tree)

    assert (sim.blob(TASK), sim.content(TASK)) == (moved, NEW)


def test_rewrite_is_discarded_when_blob_is_imported_again_during_the_copy(sim: SimHarness) -> None:
    sim.import_bytes(NEW)
    stale, imported = sim.blob(TASK), []

    def import_again() -> None:
        sim.delete()
        sim.import_bytes(NEW)
        imported.append(sim.blob(TASK))

    tree = sim.store.reader.load_tree(stale.blob_id)
    sim.run_during("sync", import_again)
    sim.store.finisher.rewriter.rewrite(stale, tree)

    assert ([sim.blob(TASK)], sim.content(TASK)) == (imported, NEW)
