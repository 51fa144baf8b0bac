from __future__ import annotations

import errno
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from dataclasses import replace
from pathlib import PurePath

import pytest

from gossipcache.errors import IntegrityError, NoSpace, TaskNotFound
from gossipcache.model.ids import BlobId
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.files import Staging
from gossipcache.transfer.store.rows import Reference, RemovalReason
from gossipcache.transfer.store.store import MIN_DETACHED_LEAVES
from tests.fakes.manifests import (
    PIECE,
    TASK,
    make_deletion,
    manifest_for,
    random_content,
)
from tests.transfer.samples import StoreHarness
from tests.transfer.store.support import (
    NEW,
    OLD,
    OTHER,
    SimHarness,
    check_invariants,
    complete_download,
    import_pack,
    list_files,
    make_blob,
    make_pending,
    mark_pending,
    overwrite,
    refer_to,
    truncate,
    write_download,
)

SIZES = [0, 1, PIECE - 1, PIECE, PIECE + 1, 3 * PIECE]
SIGNED = manifest_for(NEW)
BLOB = SIGNED.blob_id


def stage(harness: StoreHarness, content: bytes) -> Staging:
    staging = harness.store.stage()
    with closing(harness.disk.open(staging.path, "create")) as file:
        file.write_at(0, content)
    return staging


def borrow(harness: StoreHarness, content: bytes = NEW) -> PurePath:
    path = harness.write_source("source", content)
    harness.import_linked(path)
    return path


# Commits


@pytest.mark.parametrize("size", SIZES)
def test_commit_survives_restart(harness: StoreHarness, size: int) -> None:
    content = random_content(size)
    harness.import_bytes(content)
    harness.store.close()
    harness.reopen()
    blob = harness.blob()
    assert blob.state == "complete"
    assert harness.content() == harness.store.read_small(blob.blob_id) == content
    assert harness.store.load_tree(blob.blob_id).root == blob.info.root
    assert harness.store.verify(blob.blob_id) == ()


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
    sim.store.add_deletions([make_deletion(SIGNED)])
    references = [refer_to(NEW), refer_to(OLD, cid="other"), refer_to(b"x", cid="absent")]
    errors = sim.store.commit(references, [make_blob(NEW), make_blob(OLD)])
    assert {at: type(error) for at, error in errors.items()} == {0: TaskNotFound, 2: TaskNotFound}
    assert sim.store.catalog.list_task_ids() == [OTHER]
    check_invariants(sim)
    with pytest.raises(TaskNotFound):
        sim.begin_download(NEW, SIGNED)
    sim.import_bytes(NEW, generation=2)
    assert sim.content() == NEW


@pytest.mark.parametrize("is_download", [False, True])
def test_deletion_wins_when_it_races_with_new_content(sim: SimHarness, is_download: bool) -> None:
    sim.run_during("create", lambda: sim.store.add_deletions([make_deletion(SIGNED)]))
    with pytest.raises(TaskNotFound):
        sim.begin_download(NEW, SIGNED) if is_download else import_pack(sim, {"a cid": NEW})
    assert (list_files(sim), sim.store.catalog.list_task_ids()) == ([], [])


def test_store_rejects_content_that_does_not_match_manifest(sim: SimHarness) -> None:
    with pytest.raises(IntegrityError):
        sim.commit([refer_to(NEW)], [replace(make_blob(NEW), content=stage(sim, b"short"))])
    with pytest.raises(IntegrityError):
        sim.store.begin_download(refer_to(NEW), DigestTree(bytes(32)))
    assert list(sim.store.catalog.iter_blobs()) == []


def test_commit_leaves_nothing_when_sync_fails(sim: SimHarness) -> None:
    sim.store.set_quota(4 * PIECE)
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
    assert sim.store.read_small(BLOB) == NEW
    assert list(sim.store.catalog.superseded_tasks) == [TASK]


# Protection and removal


def test_protection_keeps_content_when_last_name_is_deleted(harness: StoreHarness) -> None:
    harness.import_bytes(NEW)
    with suppress(ZeroDivisionError), harness.store.protect(BLOB), harness.store.protect(BLOB):
        harness.delete()
        assert not harness.store.has_garbage
        assert harness.store.read_small(BLOB) == NEW
        raise ZeroDivisionError
    assert harness.store.has_garbage
    harness.store.collect_garbage()
    assert (list_files(harness), harness.store.catalog.used_bytes) == ([], 0)
    with pytest.raises(TaskNotFound):
        harness.store.open(BLOB)


def test_evict_skips_blob_when_protected_or_changed_since_selection(sim: SimHarness) -> None:
    def select() -> dict[BlobId, list[tuple[Reference, RemovalReason]]]:
        return {BLOB: [(item, "spare") for item in sim.store.catalog.list_referrers(BLOB)]}

    sim.import_bytes(NEW)
    with sim.store.protect(BLOB):
        assert sim.store.evict(select()) == []
    stale = select()
    mark_pending(sim)
    assert sim.store.evict(stale) == []
    stale = select()
    sim.commit([make_pending(NEW, cid="other")])
    assert sim.store.evict(stale) == []
    assert sim.store.evict(select()) == [BLOB]
    sim.crash()
    assert (list_files(sim), sim.store.catalog.list_task_ids()) == ([], [])


@pytest.mark.parametrize("is_restarted", [False, True])
def test_removal_is_retried_when_disk_refuses_it(sim: SimHarness, is_restarted: bool) -> None:
    sim.import_bytes(NEW)
    sim.import_bytes(OLD, cid="other")
    sim.disk.fail_next("remove")
    sim.store.update_references([TASK, OTHER], lambda _, items: ["deleted" for _ in items])
    assert (sim.store.catalog.list_task_ids(), list_files(sim)) == ([], ["1", "1.meta"])
    sim.reopen() if is_restarted else sim.store.collect_garbage()
    assert list_files(sim) == []


# Downloads


@pytest.mark.parametrize("size", SIZES)
def test_download_resumes_after_restart(harness: StoreHarness, size: int) -> None:
    content = random_content(size)
    signed = manifest_for(content)
    half = list(range(signed.manifest.piece_count // 2))
    harness.begin_download(content, signed)
    harness.download(content, signed, half)
    harness.reopen()
    blob = harness.begin_download(content, signed)
    assert (blob.state, list(blob.have)) == ("partial", half)
    with pytest.raises(TaskNotFound):
        harness.store.open_complete(signed.blob_id)
    complete_download(harness, content, signed)
    harness.reopen()
    assert (harness.blob().state, harness.content()) == ("complete", content)


def test_download_is_readable_before_any_sync(sim: SimHarness) -> None:
    sim.run_during("sync", lambda: pytest.fail("waited for the disk"))
    sim.begin_download(NEW, SIGNED)
    write_download(sim, NEW, SIGNED)
    assert sim.store.verify(BLOB) == ()
    assert (sim.blob().state, sim.blob().durable.count, sim.content()) == ("written", 0, NEW)


@pytest.mark.parametrize(("code", "error"), [(errno.EIO, OSError), (errno.ENOSPC, NoSpace)])
def test_sync_download_drops_pieces_when_sync_fails(
    sim: SimHarness, code: int, error: type[Exception]
) -> None:
    write_download(sim, NEW, SIGNED)
    sim.disk.fail_next("sync", code, count=10)
    with pytest.raises(error):
        sim.store.sync_download(BLOB)
    assert (sim.blob().state, sim.blob().have.count) == ("partial", 0)


def test_finish_download_fails_when_file_was_truncated(sim: SimHarness) -> None:
    sim.begin_download(NEW, SIGNED)
    sim.write(NEW, SIGNED, [0, 1, 2])
    truncate(sim, sim.content_path(), 1)
    with pytest.raises(IntegrityError):
        sim.store.finish_download(BLOB)


def test_checkpoint_loses_no_piece_when_threads_race(os_harness: StoreHarness) -> None:
    content = random_content(40 * PIECE)
    signed = manifest_for(content)
    os_harness.begin_download(content, signed)
    with ThreadPoolExecutor(8) as workers:
        list(workers.map(lambda index: os_harness.download(content, signed, [index]), range(40)))
    assert os_harness.blob().durable.complete
    assert os_harness.content() == content


def test_checkpoint_claims_nothing_for_new_version_when_task_is_replaced(sim: SimHarness) -> None:
    old = manifest_for(OLD)
    sim.begin_download(OLD, old)
    sim.run_during("sync", lambda: sim.begin_download(NEW, manifest_for(NEW, generation=2)))
    sim.download(OLD, old, [0])
    assert (sim.blob().blob_id, sim.blob().have.count) == (BLOB, 0)
    check_invariants(sim)


@pytest.mark.parametrize("operation", ["create", "sync"])
def test_download_yields_to_concurrent_import(sim: SimHarness, operation: str) -> None:
    sim.run_during(operation, lambda: sim.import_bytes(NEW, cid="other"))
    complete_download(sim, NEW, SIGNED)
    assert sim.content() == sim.content(OTHER) == NEW
    check_invariants(sim)


# Verification


def test_verify_drops_only_corrupt_pieces(harness: StoreHarness) -> None:
    harness.import_bytes(NEW)
    overwrite(harness, harness.content_path(), PIECE - 1)
    with pytest.raises(IntegrityError):
        harness.store.read_small(BLOB)
    assert harness.store.verify(BLOB) == (0, 1)
    harness.download(NEW, SIGNED, [1])
    assert harness.store.verify(BLOB) == ()
    assert (list(harness.blob().have), harness.blob().has_lost_pieces) == ([1, 2], True)
    complete_download(harness, NEW, SIGNED)
    assert (harness.content(), harness.blob().has_lost_pieces) == (NEW, False)


def test_verify_keeps_only_durable_pieces_when_written_blob_is_corrupt(sim: SimHarness) -> None:
    sim.begin_download(NEW, SIGNED)
    sim.download(NEW, SIGNED, [0, 1])
    write_download(sim, NEW, SIGNED)
    sim.disk.flip_bit(sim.content_path(), 0)
    assert sim.store.verify(BLOB) == (0,)
    assert list(sim.blob().have) == [1]


def test_verify_drops_pieces_only_when_read_error_is_eio(sim: SimHarness) -> None:
    sim.import_bytes(NEW)
    sim.disk.fail_next("read", errno.ENOMEM, count=2)
    with pytest.raises(OSError, match="memory"):
        sim.store.verify(BLOB)
    assert sim.blob().is_complete
    sim.disk.fail_next("read", errno.EIO, count=2)
    assert sim.store.verify(BLOB) == (0, 1, 2)


@pytest.mark.parametrize("content", [NEW, b""], ids=["data", "empty"])
@pytest.mark.parametrize("is_missing", [False, True])
def test_open_fails_until_repair_when_file_is_missing_or_resized(
    harness: StoreHarness, content: bytes, is_missing: bool
) -> None:
    path = harness.content_path(harness.import_bytes(content))
    harness.disk.remove(path) if is_missing else truncate(harness, path, PIECE)
    with pytest.raises(IntegrityError):
        harness.content()
    assert harness.blob().state == "suspect"
    harness.store.verify(harness.blob().blob_id)
    assert harness.blob().is_complete == (not content)
    complete_download(harness, content, harness.manifest())
    assert harness.content() == content


def test_verify_digest_remembers_only_true_claims(sim: SimHarness) -> None:
    complete_download(sim, NEW, SIGNED)
    with pytest.raises(IntegrityError):
        sim.store.verify_digest(manifest_for(NEW, digest=f"sha256:{0:064}").manifest)
    sim.store.verify_digest(SIGNED.manifest)
    assert sim.blob().digests == (SIGNED.manifest.digest,)


# Hard links


def test_download_never_writes_to_borrowed_file(harness: StoreHarness) -> None:
    path = borrow(harness)
    assert harness.store.catalog.used_bytes == 0
    overwrite(harness, path, PIECE, b"edit")
    with pytest.raises(IntegrityError):
        harness.content()
    assert harness.store.verify(BLOB) == (1,)
    truncate(harness, path, 2 * PIECE)
    edited = harness.read(path)
    assert list(harness.begin_download(NEW, SIGNED).have) == [0]
    complete_download(harness, NEW, SIGNED)
    assert (harness.content(), harness.read(path)) == (NEW, edited)
    assert harness.store.catalog.used_bytes >= len(NEW)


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


@pytest.mark.parametrize(("is_full", "error"), [(False, TaskNotFound), (True, NoSpace)])
def test_second_name_is_refused_when_borrowed_file_cannot_be_copied(
    sim: SimHarness, is_full: bool, error: type[Exception]
) -> None:
    path = borrow(sim)
    sim.store.set_quota(0) if is_full else overwrite(sim, path, 0)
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


@pytest.mark.parametrize("content", [NEW, b""], ids=["data", "empty"])
@pytest.mark.parametrize("is_full", [False, True])
def test_verify_recovers_content_when_borrowed_file_has_grown(
    sim: SimHarness, content: bytes, is_full: bool
) -> None:
    overwrite(sim, path := borrow(sim, content), len(content), b"more")
    with pytest.raises(IntegrityError):
        sim.content()
    sim.store.set_quota(0 if is_full else 10**6)
    assert sim.store.verify(sim.blob().blob_id) == ()
    assert sim.blob().have.complete
    assert sim.blob().is_complete == (not is_full or not content)
    sim.store.set_quota(10**6)
    complete_download(sim, content, sim.manifest())
    assert (sim.content(), sim.read(path)) == (content, content + b"more")


@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o555), (0o077, 0o500)])
def test_prepare_link_refuses_second_mode(harness: StoreHarness, umask: int, mode: int) -> None:
    harness.import_bytes(NEW, executable=True)
    for _ in range(2):
        harness.open_for_link(TASK, umask).close()
    stat = harness.store.files.stat(harness.blob())
    assert stat is not None
    assert stat.mode & 0o777 == mode
    with nullcontext() if umask == 0o077 else pytest.raises(PermissionError):
        harness.open_for_link(TASK, 0o077).close()


def test_edit_of_exported_link_makes_all_names_suspect(
    sim: SimHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim.import_bytes(NEW)
    sim.import_bytes(NEW, cid="other")
    load_tree = sim.store.load_tree

    def link_meanwhile(blob_id: BlobId) -> DigestTree:
        sim.open_for_link().close()
        return load_tree(blob_id)

    with monkeypatch.context() as patch:
        patch.setattr(sim.store, "load_tree", link_meanwhile)
        assert sim.store.verify(BLOB) == ()
    overwrite(sim, sim.content_path(), 0)
    for task_id in (TASK, OTHER):
        with pytest.raises(IntegrityError):
            sim.content(task_id)
    assert sim.store.verify(BLOB) == (0,)


def test_repair_gets_writable_file_when_link_could_not_be_recorded(sim: SimHarness) -> None:
    sim.import_bytes(NEW)
    sim.disk.fail_next("write")
    with pytest.raises(OSError, match="error"):
        sim.open_for_link()
    sim.disk.flip_bit(sim.content_path(), 0)
    assert sim.store.verify(BLOB) == (0,)
    stat = sim.store.files.stat(sim.begin_download(NEW, SIGNED))
    assert stat is not None
    assert stat.mode & 0o200


def test_detached_file_can_be_claimed_only_once(sim: SimHarness) -> None:
    sim.disk.medium.supports_reflinks = False
    content = random_content(MIN_DETACHED_LEAVES * PIECE)
    signed = manifest_for(content)
    blob = sim.begin_download(content, signed)
    sim.write(content, signed, blob.have.missing())
    stat = sim.store.files.stat(blob)
    assert stat is not None
    sim.store.finish_download(signed.blob_id, output_device=stat.device)
    assert sim.store.claim_movable_files(signed.blob_id) == {0: sim.content_path()}
    assert sim.store.claim_movable_files(signed.blob_id) == {}
    sim.store.sync_download(signed.blob_id)
