from contextlib import closing
from dataclasses import replace

import pytest

from gossipcache.errors import EntryNotFound, IntegrityError, NoSpace
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.files import Staging
from tests.fakes.manifests import PIECE, TASK, make_deletion, manifest_for, random_content
from tests.transfer.samples import StoreHarness
from tests.transfer.store.support import (
    BLOB,
    NEW,
    OLD,
    OTHER,
    SIGNED,
    SIZES,
    SimHarness,
    borrow,
    check_invariants,
    import_pack,
    list_files,
    make_blob,
    make_pending,
    overwrite,
    refer_to,
)


def stage(harness: StoreHarness, content: bytes) -> Staging:
    staging = harness.store.stage()
    with closing(harness.disk.open(staging.path, "create")) as file:
        file.write_at(0, content)
    return staging


@pytest.mark.parametrize("size", SIZES)
def test_commit_survives_restart(harness: StoreHarness, size: int) -> None:
    content = random_content(size)
    harness.import_bytes(content)
    harness.store.close()
    harness.reopen()
    blob = harness.blob()
    assert blob.state == "complete"
    assert harness.content() == harness.store.reader.read_small(blob.blob_id) == content
    assert harness.store.reader.load_tree(blob.blob_id).root == blob.info.root
    assert harness.store.verifier.verify(blob.blob_id) == ()


def test_commit_stores_equal_content_once(sim: SimHarness) -> None:
    sim.import_bytes(NEW)
    used_bytes = sim.store.catalog.used_bytes
    sim.import_bytes(NEW, cid="other")
    sim.commit([third := refer_to(NEW, cid="third")])
    for task_id in (TASK, OTHER, third.task_id):
        assert (sim.content(task_id), sim.store.catalog.used_bytes) == (NEW, used_bytes)
        assert list_files(sim) == ["1", "1.meta"]
        sim.delete(task_id)
        sim.crash()
    assert (list_files(sim), sim.store.catalog.used_bytes) == ([], 0)


def test_commit_keeps_one_copy_when_imports_race(sim: SimHarness) -> None:
    sim.run_during("sync", lambda: sim.import_bytes(NEW, cid="other"))
    sim.import_bytes(NEW)
    assert sim.content() == sim.content(OTHER) == NEW
    check_invariants(sim)


def test_commit_repairs_every_name_when_stored_copy_is_corrupt(sim: SimHarness) -> None:
    sim.import_bytes(NEW)
    sim.disk.flip_bit(sim.content_path(), 0)
    sim.import_bytes(NEW, cid="other")
    assert sim.content() == NEW
    check_invariants(sim)


def test_commit_rejects_only_references_that_are_deleted_or_lack_content(sim: SimHarness) -> None:
    sim.store.references.add_deletions([make_deletion(SIGNED)])
    references = [refer_to(NEW), refer_to(OLD, cid="other"), refer_to(b"x", cid="absent")]
    errors = sim.store.committer.commit(references, [make_blob(NEW), make_blob(OLD)])
    assert {at: type(error) for at, error in errors.items()} == {0: EntryNotFound, 2: EntryNotFound}
    assert sim.store.catalog.list_task_ids() == [OTHER]
    check_invariants(sim)
    with pytest.raises(EntryNotFound):
        sim.begin_download(NEW, SIGNED)
    sim.import_bytes(NEW, generation=2)
    assert sim.content() == NEW


@pytest.mark.parametrize("is_download", [False, True])
def test_deletion_wins_when_it_races_with_new_content(sim: SimHarness, is_download: bool) -> None:
    sim.run_during("create", lambda: sim.store.references.add_deletions([make_deletion(SIGNED)]))
    with pytest.raises(EntryNotFound):
        sim.begin_download(NEW, SIGNED) if is_download else import_pack(sim, {"a cid": NEW})
    assert (list_files(sim), sim.store.catalog.list_task_ids()) == ([], [])


def test_store_rejects_content_that_does_not_match_manifest(sim: SimHarness) -> None:
    with pytest.raises(IntegrityError):
        sim.commit([refer_to(NEW)], [replace(make_blob(NEW), content=stage(sim, b"short"))])
    with pytest.raises(IntegrityError):
        sim.store.starter.begin_download(refer_to(NEW), DigestTree(bytes(32)))
    assert list(sim.store.catalog.iter_blobs()) == []


def test_commit_leaves_nothing_when_sync_fails(sim: SimHarness) -> None:
    sim.store.quota.limit_bytes = 4 * PIECE
    for import_content in (sim.import_bytes, lambda data: import_pack(sim, {"a": data, "b": b"x"})):
        sim.disk.fail_next("sync")
        with pytest.raises(OSError, match="error"):
            import_content(NEW)
        assert (list_files(sim), sim.store.catalog.list_task_ids()) == ([], [])
        assert sim.store.quota.get_excess_bytes(4 * PIECE) == 0
    sim.import_bytes(NEW)
    assert sim.content() == NEW


@pytest.mark.parametrize("synced", range(4))
def test_commit_keeps_old_copy_when_any_sync_of_replacement_fails(
    sim: SimHarness, synced: int
) -> None:
    borrow(sim)
    kinds: list[str] = []

    def fail_later(kind: str, *_: object) -> None:
        kinds.append(kind)
        if kinds.count("sync") == synced:
            sim.disk.medium.observer = None
            sim.disk.fail_next("sync")

    sim.disk.medium.observer = fail_later
    with pytest.raises(OSError, match="error"):
        sim.import_bytes(NEW)
    sim.crash(power_loss=False)
    assert (sim.content(), list_files(sim)) == (NEW, ["1", "1.meta"])


def test_pending_reference_leaves_current_version_alone(sim: SimHarness) -> None:
    sim.import_bytes(OLD)
    sim.commit([pending := make_pending(NEW, generation=2)], [make_blob(NEW)])
    sim.crash()
    assert sim.content() == OLD
    assert sim.store.catalog.find_reference(TASK, BLOB) == pending
    assert sim.store.reader.read_small(BLOB) == NEW
    assert list(sim.store.catalog.superseded_tasks) == [TASK]


@pytest.mark.parametrize("way", ["copy", "download", "import", "link"])
def test_borrowed_file_is_copied_before_it_gets_second_name(sim: SimHarness, way: str) -> None:
    if way == "link":
        sim.import_bytes(NEW, cid="other")
    path = borrow(sim)
    if way == "copy":
        sim.commit([refer_to(NEW, cid="other")])
    elif way == "download":
        sim.begin_download(NEW, manifest_for(NEW, cid="other"))
    elif way == "import":
        sim.import_bytes(NEW, cid="other")
    overwrite(sim, path, 0)
    sim.crash()
    assert sim.content() == sim.content(OTHER) == NEW
    check_invariants(sim)


@pytest.mark.parametrize(("is_full", "error"), [(False, EntryNotFound), (True, NoSpace)])
def test_second_name_is_refused_when_borrowed_file_cannot_be_copied(
    sim: SimHarness, is_full: bool, error: type[Exception]
) -> None:
    path = borrow(sim)
    if is_full:
        sim.store.quota.limit_bytes = 0
    else:
        overwrite(sim, path, 0)
    with pytest.raises(error):
        sim.commit([refer_to(NEW, cid="other")])
    assert sim.store.catalog.list_task_ids() == [TASK]
    check_invariants(sim)


def test_second_name_keeps_content_when_borrowed_file_was_only_touched(sim: SimHarness) -> None:
    overwrite(sim, borrow(sim), 0, NEW[:1])
    with pytest.raises(IntegrityError):
        sim.content()
    sim.commit([refer_to(NEW, cid="other")])
    assert sim.content() == sim.content(OTHER) == NEW
