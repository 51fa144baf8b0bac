import errno
from concurrent.futures import Future, ThreadPoolExecutor, wait

import pytest
from msgspec.structs import replace

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.transfer.store.catalog import WritableCatalog
from gossipcache.transfer.store.rows import Deletion
from tests.fakes.manifests import (
    TASK,
    make_deletion,
    make_signed_manifest,
    manifest_for,
)
from tests.transfer.store.support import OLD, OTHER, SimHarness, mark_pending

CLUSTER_ID = LOOPBACK_CLUSTER.cluster_id


def is_pending(sim: SimHarness) -> bool:
    return any(item.is_pending for item in sim.store.catalog.iter_current())


def test_lookup_tables_follow_rows(sim: SimHarness) -> None:
    def list_members() -> list[object]:
        catalog = sim.store.catalog
        return [
            *catalog.superseded_tasks,
            *catalog.list_expiring_tasks(2000),
            *catalog.incomplete_blobs,
            *catalog.list_large_tasks("a cid"),
        ]

    sim.import_bytes(OLD, expires_at=2000)
    new = sim.begin_download(b"x", manifest_for(b"x", generation=2))
    for _ in range(2):
        assert list_members() == [TASK, TASK, new.blob_id, TASK]
        assert sim.store.catalog.get_known_version(TASK) == 2
        sim.reopen()
    sim.delete()
    assert list_members() == []


def test_names_and_totals_follow_rows(sim: SimHarness) -> None:
    sim.import_bytes(OLD)
    for _ in range(2):
        catalog = sim.store.catalog
        assert (
            catalog.list_tasks_by_prefix("a c") == catalog.list_tasks_by_prefix("a cid") == [TASK]
        )
        assert catalog.list_tasks_by_prefix("a cids") == catalog.list_tasks_by_prefix("cid") == []
        totals = catalog.usage.bytes_by_reason
        assert sum(totals.values()) - totals["metadata"] == catalog.used_bytes
        sim.reopen()
    sim.delete()
    assert sim.store.catalog.list_tasks_by_prefix("a") == []
    assert not any(sim.store.catalog.usage.bytes_by_reason.values())


def test_expiring_tasks_exclude_those_that_expire_much_later(sim: SimHarness) -> None:
    sim.import_bytes(OLD, expires_at=2000)
    catalog = sim.store.catalog
    assert catalog.list_expiring_tasks(1000) == []
    assert catalog.list_expiring_tasks(2000) == [TASK]
    sim.store.references.update([TASK], lambda _, rows: [replace(rows[0], expires_at=5000)])
    assert catalog.list_expiring_tasks(2000) == []
    assert catalog.list_expiring_tasks(5000) == [TASK]
    sim.delete()
    assert not catalog.has_expiring_tasks


def test_write_in_progress_does_not_count_as_refused(sim: SimHarness) -> None:
    """A deletion would otherwise warn that a restart undoes it, because another one overlaps."""
    answers: list[Future[bool]] = []
    sim.import_bytes(OLD)
    with ThreadPoolExecutor(1) as pool:

        def ask_during_write(kind: str, *_: object) -> None:
            if kind == "write" and sim.store.catalog.has_unsaved_changes:
                answers.append(pool.submit(sim.store.has_refused_writes))
                wait(answers, timeout=0.05)

        sim.disk.medium.observer = ask_during_write
        sim.delete()
    assert {answer.result() for answer in answers} == {False}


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
    deleted = make_signed_manifest("deleted")
    sim.store.references.add_deletions([make_deletion(deleted)])
    for _ in range(2):
        assert sim.store.catalog.list_task_ids() == [TASK]
        assert sim.store.catalog.find_deletion(deleted.task_id) == make_deletion(deleted)
        sim.store.flush()
        sim.crash()


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_required_change_is_invisible_when_journal_refuses_it(
    sim: SimHarness, operation: str
) -> None:
    sim.import_bytes(OLD)
    sim.disk.fail_next(operation)
    with pytest.raises(OSError, match="error"):
        mark_pending(sim)
    assert not is_pending(sim)
    sim.crash(power_loss=False)
    assert not is_pending(sim)


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_deferred_change_is_written_before_later_one(sim: SimHarness, operation: str) -> None:
    sim.import_bytes(OLD)
    sim.disk.fail_next(operation)
    sim.store.references.update(
        [TASK], lambda _, items: [replace(item, epoch=7) for item in items], "best_effort"
    )
    mark_pending(sim)
    sim.crash()
    assert [(item.epoch, item.is_pending) for item in sim.store.catalog.iter_current()] == [
        (7, True)
    ]


def test_external_sync_covers_removal_that_journal_has_refused(sim: SimHarness) -> None:
    sim.import_batch(OLD, "a cid", "other")
    sim.disk.fail_next("write")
    sim.delete(OTHER)
    assert isinstance(sim.store.catalog, WritableCatalog)
    with sim.store.catalog.sync_externally() as path:
        sim.disk.sync_all([path])
    sim.crash()
    assert sim.store.catalog.list_task_ids() == [TASK]


def make_deletion_of(generation: int, *, branch: int = 0, epoch: int = 1) -> Deletion:
    return make_deletion(make_signed_manifest(generation=generation, branch=branch), epoch)


def test_add_deletions_keeps_latest(sim: SimHarness) -> None:
    for generation in (2, 5, 1):
        sim.store.references.add_deletions([make_deletion_of(generation)])
    sim.crash()
    assert sim.store.catalog.find_deletion(TASK) == make_deletion_of(5)


@pytest.mark.parametrize("epoch", [0, 2])
def test_add_deletions_keeps_concurrent_deletion_until_it_is_replayed(
    sim: SimHarness, epoch: int
) -> None:
    ours, theirs = make_deletion_of(1, epoch=epoch), make_deletion_of(2, branch=7)
    for deletion in (ours, theirs):
        sim.store.references.add_deletions([deletion])
    assert sim.store.catalog.find_deletion(TASK) == ours
    for deletion in (replace(ours, epoch=theirs.epoch), theirs):
        sim.store.references.add_deletions([deletion])
    assert sim.store.catalog.find_deletion(TASK) == theirs


def test_add_deletions_keeps_provisional_deletion_when_earlier_one_is_confirmed(
    sim: SimHarness,
) -> None:
    later = make_deletion_of(2, epoch=0)
    for deletion in (make_deletion_of(1, epoch=0), later, make_deletion_of(1)):
        sim.store.references.add_deletions([deletion])
    assert sim.store.catalog.find_deletion(TASK) == later


def test_remove_deletions_is_durable(sim: SimHarness) -> None:
    other = make_deletion(make_signed_manifest("other"))
    sim.store.references.add_deletions([make_deletion_of(1), other])
    sim.store.references.remove_deletions(lambda deletion: deletion == other)
    sim.crash()
    assert sim.store.catalog.list_deleted_tasks() == [TASK]
