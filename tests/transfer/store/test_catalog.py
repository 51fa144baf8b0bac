from __future__ import annotations

import errno
from typing import Any

import pytest
from msgspec.structs import replace

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.model.ids import TaskId
from gossipcache.protocol.manifest import SignedTombstone
from tests.fakes.manifests import TASK, make_signed_tombstone, manifest_for
from tests.transfer.store.support import OLD, OTHER, SimHarness, pin

CLUSTER_ID = LOOPBACK_CLUSTER.cluster_id


def make_tombstone(cid: str, at: int = 50, **fields: Any) -> SignedTombstone:
    return make_signed_tombstone(manifest_for(b"x", cid=cid, **fields), at)


def is_pinned(sim: SimHarness) -> bool:
    return any(item.is_pinned for item in sim.store.catalog.iter_current())


def test_lookup_tables_follow_rows(sim: SimHarness) -> None:
    def list_members() -> list[object]:
        catalog = sim.store.catalog
        return [
            *catalog.superseded_tasks,
            *catalog.list_expiring_tasks(2000),
            *catalog.incomplete_blobs,
            *catalog.large_blobs,
        ]

    old = sim.blob(sim.import_bytes(OLD, expires_at=2000))
    new = sim.begin_download(b"x", manifest_for(b"x", generation=2))
    for _ in range(2):
        assert list_members() == [TASK, TASK, new.blob_id, old.blob_id]
        assert sim.store.catalog.get_known_version(TASK) == 2
        sim.reopen()
    sim.delete()
    assert list_members() == []


def test_expiring_tasks_exclude_those_that_expire_much_later(sim: SimHarness) -> None:
    sim.import_bytes(OLD, expires_at=2000)
    catalog = sim.store.catalog
    assert catalog.list_expiring_tasks(1000) == []
    assert catalog.list_expiring_tasks(2000) == [TASK]
    sim.store.update_references([TASK], lambda _, rows: [replace(rows[0], expires_at=5000)])
    assert catalog.list_expiring_tasks(2000) == []
    assert catalog.list_expiring_tasks(5000) == [TASK]
    sim.delete()
    assert not catalog.has_expiring_tasks


def test_last_use_never_goes_back_and_is_saved_once(sim: SimHarness) -> None:
    blob_id = sim.blob(sim.import_bytes(OLD)).blob_id
    for now, expected in ((1000.9, 1000.9), (1001.0, 1001.0), (900.0, 1001.0)):
        sim.store.catalog.touch(blob_id, now)
        assert sim.store.catalog.get_last_use(sim.blob()) == expected
    sim.run_during("write", lambda: sim.store.catalog.touch(blob_id, 5000.0))
    sim.store.flush()
    sim.store.flush()
    operations = sim.disk.operations
    sim.store.flush()
    assert sim.disk.operations == operations
    sim.reopen()
    assert sim.blob().last_use == 5000.0


def test_flush_does_not_restore_blob_removed_since_its_use(sim: SimHarness) -> None:
    sim.store.catalog.touch(sim.blob(sim.import_bytes(OLD)).blob_id, 5000.0)
    sim.delete()
    sim.store.flush()
    assert list(sim.store.catalog.iter_blobs()) == []


def test_removal_and_deletion_apply_when_journal_refuses_them(sim: SimHarness) -> None:
    sim.import_batch(OLD, "a cid", "other")
    sim.disk.fail_next("write", errno.EIO, count=2)
    sim.delete(OTHER)
    sim.store.add_deletions([tombstone := make_tombstone("deleted")])
    for _ in range(2):
        assert sim.store.catalog.list_task_ids() == [TASK]
        assert sim.store.read_tombstone(tombstone.task_id, CLUSTER_ID) == tombstone
        sim.store.flush()
        sim.crash()


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_required_change_is_invisible_when_journal_refuses_it(
    sim: SimHarness, operation: str
) -> None:
    sim.import_bytes(OLD)
    sim.disk.fail_next(operation)
    with pytest.raises(OSError, match="error"):
        pin(sim)
    assert not is_pinned(sim)
    sim.crash(power_loss=False)
    assert not is_pinned(sim)


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_deferred_change_is_written_before_later_one(sim: SimHarness, operation: str) -> None:
    sim.import_bytes(OLD)
    sim.disk.fail_next(operation)
    sim.store.update_references(
        [TASK], lambda _, items: [replace(item, epoch=7) for item in items], "best_effort"
    )
    pin(sim)
    sim.crash()
    assert [(item.epoch, item.is_pinned) for item in sim.store.catalog.iter_current()] == [
        (7, True)
    ]


def get_deleted_generations(sim: SimHarness) -> dict[TaskId, int]:
    catalog = sim.store.catalog
    return {key: catalog.get_deleted_generation(key) for key in catalog.list_deleted_tasks()}


def test_latest_deletion_outlives_its_proof(sim: SimHarness) -> None:
    for generation in (2, 5, 1):
        sim.store.add_deletions([make_tombstone("a cid", generation=generation)])
    sim.store.add_deletions([recent := make_tombstone("other", at=100)])
    sim.crash()
    sim.store.compact_deletions(before_s=100)
    sim.reopen()
    assert get_deleted_generations(sim) == {TASK: 5, OTHER: 1}
    assert sim.store.read_tombstone(TASK, CLUSTER_ID) is None
    assert sim.store.read_tombstone(OTHER, CLUSTER_ID) == recent


def test_deletions_of_other_cluster_are_forgotten(sim: SimHarness) -> None:
    sim.store.add_deletions([make_tombstone("a cid"), make_tombstone("other", cluster_id=bytes(8))])
    sim.store.forget_foreign_deletions(CLUSTER_ID)
    sim.crash()
    assert get_deleted_generations(sim) == {TASK: 1}
