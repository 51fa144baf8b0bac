import pytest

from gossipcache.errors import IntegrityError
from gossipcache.transfer.store import sidecars
from tests.fakes.manifests import PIECE, build_digest_tree
from tests.transfer.store.support import (
    NEW,
    OTHER,
    SimHarness,
    complete_download,
    corrupt_catalog,
    refer_to,
    truncate,
)


@pytest.mark.parametrize("is_missing", [False, True])
@pytest.mark.parametrize("is_intact", [False, True])
def test_lost_tree_is_restored_from_content_or_by_download(
    sim: SimHarness, is_missing: bool, is_intact: bool
) -> None:
    blob_id = sim.blob(sim.import_bytes(NEW)).blob_id
    path = sim.store.files.get_sidecar_path(1)
    sim.disk.remove(path) if is_missing else truncate(sim, path, 30)
    with pytest.raises(IntegrityError):
        sim.store.reader.load_tree(blob_id)
    if not is_intact:
        sim.disk.flip_bit(sim.content_path(), PIECE)
    assert sim.store.verifier.verify(blob_id) == (() if is_intact else (0, 1, 2))
    if not is_intact:
        complete_download(sim, NEW, sim.manifest())
    corrupt_catalog(sim)
    sim.reopen()
    assert sim.store.reader.load_tree(blob_id).digests == build_digest_tree(NEW).digests
    assert (sim.store.verifier.verify(blob_id), sim.content()) == ((), NEW)


def test_compaction_bounds_size_and_keeps_live_names(
    sim: SimHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sidecars, "MIN_COMPACTED_SIDECAR_BYTES", 2048)
    sim.import_batch(NEW, "a cid", "other")
    for generation in range(2, 40):
        sim.commit([refer_to(NEW, generation=generation)])
    assert sim.disk.room(sim.store.files.get_sidecar_path(1)) < 8192
    corrupt_catalog(sim)
    sim.reopen()
    assert sim.manifest().manifest.generation == 39
    assert sim.store.reader.load_tree(sim.blob(OTHER).blob_id).leaf_count == 3
