import errno
from contextlib import closing, nullcontext
from pathlib import Path
from unittest.mock import patch

import pytest

from gossipcache.errors import IntegrityError, NoSpace
from gossipcache.system.disk import OsFile
from gossipcache.transfer.store import files
from sim.storage.file import SimFile
from sim.storage.inodes import Defect
from tests.fakes.manifests import PIECE, TASK, random_content
from tests.transfer.samples import StoreHarness, export_task
from tests.transfer.store.support import (
    NEW,
    OLD,
    SimHarness,
    check_invariants,
    complete_download,
    import_pack,
    list_files,
    make_blob,
    refer_to,
    truncate,
)


def make_pack(size: int = len(OLD)) -> dict[str, bytes]:
    """Return three blobs, of which the middle one belongs to `TASK` and has `size` bytes."""
    return {"before": NEW, "a cid": random_content(size), "after": random_content(8192, seed=3)}


@pytest.mark.parametrize("size", [0, 1, 4095, 4096, 4097, 8192])
def test_pack_members_are_read_and_freed_independently(harness: StoreHarness, size: int) -> None:
    pack = make_pack(size)
    before, _, after = import_pack(harness, pack)
    assert list_files(harness) == ["1", "1.meta"]
    assert harness.content() == pack["a cid"]
    assert harness.store.verifier.verify(harness.blob().blob_id) == ()
    with closing(harness.store.reader.open(harness.blob().blob_id)) as file:
        for offset in (0, size, size + 1):
            count = file.read_into(offset, memoryview(bytearray(9000)))
            assert count == len(file.read_at(offset, 9000)) == max(0, size - offset)
    harness.delete()
    for _ in range(2):
        assert (harness.content(before), harness.content(after)) == (NEW, pack["after"])
        harness.reopen()
    harness.delete(before)
    harness.delete(after)
    assert list_files(harness) == []


def test_pack_aligns_members_to_blocks(os_harness: StoreHarness) -> None:
    import_pack(os_harness, {"a cid": OLD, "other": NEW})
    assert os_harness.read(os_harness.content_path()) == OLD.ljust(4096, b"\0") + NEW


@pytest.mark.parametrize("next_step", ["collect", "crash", "failed punch"])
@pytest.mark.parametrize("position", range(3))
def test_pack_frees_member_after_its_protection(
    sim: SimHarness, position: int, next_step: str
) -> None:
    pack = make_pack()
    task_id = import_pack(sim, pack)[position]
    blob, path = sim.blob(task_id), sim.content_path()
    allocated_bytes = sim.disk.room(path)
    with sim.store.catalog.protect(blob.blob_id):
        sim.delete(task_id)
        assert sim.store.reader.read_small(blob.blob_id) == list(pack.values())[position]
    if next_step == "failed punch":
        sim.disk.fail_next("punch")
    if next_step != "crash":
        sim.store.garbage.collect()
    if next_step != "collect":
        sim.crash()
    assert sim.disk.room(path) == allocated_bytes - blob.disk_bytes
    check_invariants(sim)


def test_each_blob_gets_own_file_when_holes_are_unsupported(
    sim: SimHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_files: list[int] = []
    monkeypatch.setattr(SimFile, "punch_hole", lambda *_: False)
    sim.disk.medium.observer = lambda *_: open_files.append(sim.disk.open_files)
    import_pack(sim, make_pack())
    assert max(open_files) == sim.open_files + 1
    assert len(list_files(sim)) == 6
    sim.delete()
    assert len(list_files(sim)) == 4
    check_invariants(sim)


@pytest.mark.parametrize("is_packed", [False, True])
def test_small_blob_is_linked_only_when_alone(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch, is_packed: bool
) -> None:
    monkeypatch.setattr(files, "MAX_SMALL_IMPORT_BYTES", len(OLD) - 1)
    import_pack(os_harness, {"a cid": OLD, "other": NEW if is_packed else OLD})
    target = Path(os_harness.root) / "out"
    if is_packed:
        with pytest.raises(OSError) as refused:
            os_harness.open_for_link()
        assert refused.value.errno == errno.EXDEV
    export_task(os_harness, target, link=not is_packed)
    assert target.read_bytes() == OLD
    assert target.samefile(os_harness.content_path()) != is_packed


@pytest.mark.parametrize("offset", [0, PIECE, len(OLD) - 1])
def test_corrupt_pack_member_is_repaired_in_own_file(sim: SimHarness, offset: int) -> None:
    pack = make_pack()
    import_pack(sim, pack)
    sim.disk.flip_bit(sim.content_path(), 4096 + offset)
    assert sim.store.verifier.verify(sim.blob().blob_id) == (0, 1, 2)
    complete_download(sim, pack["a cid"], sim.manifest())
    sim.crash()
    assert (sim.content(), sim.blob().is_packed) == (pack["a cid"], False)
    check_invariants(sim)


@pytest.mark.parametrize("is_missing", [False, True])
def test_open_fails_until_repair_when_pack_is_missing_or_truncated(
    sim: SimHarness, is_missing: bool
) -> None:
    import_pack(sim, {"other": NEW, "a cid": OLD})
    path = sim.content_path()
    sim.disk.remove(path) if is_missing else truncate(sim, path, 4097)
    with pytest.raises(IntegrityError):
        sim.content()
    complete_download(sim, OLD, sim.manifest())
    assert sim.content() == OLD


@pytest.mark.parametrize("limit", ["quota", "disk"])
def test_pack_omits_only_members_that_do_not_fit(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    write_at, contents = OsFile.write_at, [OLD, random_content(9000), NEW]

    def write_half(file: OsFile, offset: int, data: bytes) -> None:
        write_at(file, offset, data[: 6000 if data is contents[1] else None])
        if data is contents[1]:
            raise NoSpace("the disk is full")

    if limit == "quota":
        os_harness.store.quota.limit_bytes = 8192
    else:
        monkeypatch.setattr(OsFile, "write_at", write_half)
    references = [refer_to(content, cid=str(len(content))) for content in contents]
    errors = os_harness.store.committer.commit(references, map(make_blob, contents))
    assert {position: type(error) for position, error in errors.items()} == {1: NoSpace}
    assert [os_harness.content(item.task_id) for item in references[::2]] == [OLD, NEW]
    assert len(os_harness.read(os_harness.store.files.get_path(1))) == 4096 + len(NEW)


def test_pack_omits_blob_that_is_stored_already(sim: SimHarness) -> None:
    sim.import_bytes(NEW)
    first, _ = import_pack(sim, {"first": OLD, "second": NEW})
    assert sim.read(sim.content_path(first)) == OLD


def test_small_blob_is_appended_to_pack_without_syncing_directory(sim: SimHarness) -> None:
    (first,) = import_pack(sim, {"first": NEW})
    with patch.object(sim.disk, "sync_all", wraps=sim.disk.sync_all) as sync_all:
        import_pack(sim, {"a cid": OLD})
    assert [path.name for path in sync_all.call_args.args[0]] == ["1", "1.meta", "index"]
    sim.crash()
    assert (sim.content(first), sim.content()) == (NEW, OLD)
    check_invariants(sim)


@pytest.mark.parametrize("cause", ["full", "emptied", "removed", "restart", "write", "sync"])
def test_small_blob_starts_new_pack_when_last_one_is_unusable(sim: SimHarness, cause: str) -> None:
    size = files.FULL_PACK_BYTES if cause == "full" else 1
    tasks = import_pack(sim, {"first": NEW, "second": random_content(size)})
    if cause == "emptied":
        for task_id in tasks:
            sim.delete(task_id)
    elif cause == "removed":
        sim.disk.remove(sim.content_path(tasks[0]))
    elif cause == "restart":
        sim.reopen()
    elif cause != "full":
        sim.disk.fail_next(cause)
        with pytest.raises(OSError, match="error"):
            import_pack(sim, {"a cid": OLD})
        assert sim.content(tasks[0]) == NEW
    import_pack(sim, {"a cid": OLD})
    sim.crash()
    assert (sim.content_path().name, sim.content()) == ("2", OLD)


def test_concurrent_commits_use_different_packs(sim: SimHarness) -> None:
    import_pack(sim, {"first": b"x"})
    sim.run_during("write", lambda: import_pack(sim, {"other": NEW}))
    import_pack(sim, {"a cid": OLD})
    assert list_files(sim) == ["1", "1.meta", "2", "2.meta"]
    check_invariants(sim)


@pytest.mark.parametrize("fails", [False, True])
def test_pack_outlives_last_blob_only_when_append_succeeds(sim: SimHarness, fails: bool) -> None:
    (first,) = import_pack(sim, {"first": NEW})

    def delete_first() -> None:
        sim.delete(first)
        if fails:
            raise NoSpace("the disk is full")

    sim.run_during("write", delete_first)
    with pytest.raises(NoSpace) if fails else nullcontext():
        import_pack(sim, {"a cid": OLD})
    if not fails:
        assert sim.content() == OLD
        sim.delete()
    assert list_files(sim) == []


def test_number_is_not_reused_while_row_names_it(sim: SimHarness) -> None:
    sim.import_bytes(OLD, cid="other")
    sim.disk.remove(sim.content_path(sim.import_bytes(NEW)))
    sim.reopen()
    assert sim.store.catalog.find_current(TASK) is None
    check_invariants(sim)
    assert sim.content_path(sim.import_bytes(NEW)).name == "3"


def test_startup_removes_stray_files(sim: SimHarness) -> None:
    task_id = sim.import_bytes(b"x", cid="../../etc/passwd")
    for name in ("stray", "7", "8.meta", "1.meta.new", "01"):
        sim.write_source(f"store/content/{name}", b"x")
    sim.reopen()
    assert (list_files(sim), sim.content(task_id)) == (["1", "1.meta"], b"x")


def test_orphan_is_removed_when_disk_becomes_writable(sim: SimHarness) -> None:
    sim.write_source("store/content/7", b"x")
    sim.disk.medium.defects.append(Defect(read_only=True))
    sim.reopen()
    sim.disk.medium.defects.clear()
    assert sim.store.garbage.has_garbage
    sim.store.garbage.collect()
    assert (list_files(sim), sim.store.garbage.has_garbage) == ([], False)
