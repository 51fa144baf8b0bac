from gossipcache.model.ids import BlobId
from gossipcache.transfer.store.rows import Reference, RemovalReason
from tests.transfer.store.support import (
    BLOB,
    NEW,
    SimHarness,
    list_files,
    make_pending,
    mark_pending,
)


def test_evict_skips_blob_when_protected_or_changed_since_selection(sim: SimHarness) -> None:
    def select() -> dict[BlobId, list[tuple[Reference, RemovalReason]]]:
        return {BLOB: [(item, "spare") for item in sim.store.catalog.list_referrers(BLOB)]}

    sim.import_bytes(NEW)
    with sim.store.catalog.protect(BLOB):
        assert sim.store.references.evict(select()) == []
    stale = select()
    mark_pending(sim)
    assert sim.store.references.evict(stale) == []
    stale = select()
    sim.commit([make_pending(NEW, cid="other")])
    assert sim.store.references.evict(stale) == []
    assert sim.store.references.evict(select()) == [BLOB]
    sim.crash()
    assert (list_files(sim), sim.store.catalog.list_task_ids()) == ([], [])
