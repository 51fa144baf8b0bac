"""`kill -9` and power loss at every step of the store's work."""

from __future__ import annotations

import errno
import functools
import hashlib
import random
from collections.abc import Callable
from contextlib import closing, nullcontext
from itertools import count
from pathlib import PurePath

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.errors import IntegrityError
from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import TaskId
from gossipcache.transfer.files.atomic_write import OutputOptions
from gossipcache.transfer.files.materialize import ContentFile, materialize_content
from gossipcache.transfer.store.index import COMING, coming_id
from sim.storage.disk import DiskCrashed, SimDisk
from sim.storage.inodes import Defect
from tests.fakes.manifests import (
    PIECE,
    TASK,
    build_digest_tree,
    make_signed_tombstone,
    manifest_for,
    random_content,
)
from tests.transfer.samples import StoreHarness

HOME = PurePath("/home")
OLD = random_content(2 * PIECE + 7, seed=1)
NEW = random_content(3 * PIECE, seed=2)
TOKENS = count()


def do_import(harness: StoreHarness) -> None:
    harness.import_bytes(NEW, cid="new")


def do_import_many(harness: StoreHarness) -> None:
    harness.import_batch(NEW, "new", "newer")


def do_download(harness: StoreHarness) -> None:
    signed = manifest_for(NEW, cid="new")
    harness.store.begin(signed, build_digest_tree(NEW))
    for index in (2, 0, 1):
        harness.download(NEW, signed, [index])
    harness.store.finish(signed.task_id)


def do_quick_download(harness: StoreHarness) -> None:
    """All pieces are written before any is marked; it is complete before it is durable."""
    signed = manifest_for(NEW, cid="new")
    harness.store.begin(signed, build_digest_tree(NEW))
    harness.write(NEW, signed, [2, 0, 1])
    harness.store.accept(signed.task_id)
    assert harness.store.require(signed.task_id).complete
    harness.store.settle(signed.task_id)


def do_link_and_settle(harness: StoreHarness) -> None:
    """As an `export --link` does."""
    signed = manifest_for(NEW, cid="new")
    harness.store.begin(signed, build_digest_tree(NEW))
    harness.write(NEW, signed, [1, 0])
    harness.store.mark(signed.task_id, [1])
    harness.write(NEW, signed, [2])
    harness.store.accept(signed.task_id)
    link(harness, signed.task_id, "out")
    harness.store.settle(signed.task_id)


def link(harness: StoreHarness, task_id: TaskId, name: str) -> None:
    """As an `export --link` does."""
    options = OutputOptions(overwrite=True)
    token = f"{next(TOKENS)}"  # A crash may have left an output.
    with closing(harness.open_for_link(task_id)) as file:
        content = ContentFile(file, file.size())
        assert (
            materialize_content(harness.disk, content, HOME / name, options, token=token, link=True)
            == "link"
        )


def do_remove(harness: StoreHarness) -> None:
    harness.store.remove(TASK, "deleted")


def do_delete(harness: StoreHarness) -> None:
    signed = harness.store.require(TASK).signed
    harness.store.remember_tombstone(make_signed_tombstone(signed, 1))


def do_replace(harness: StoreHarness) -> None:
    signed = manifest_for(NEW, generation=2)
    harness.store.begin(signed, build_digest_tree(NEW))
    harness.download(NEW, signed, [0, 1, 2])
    harness.store.finish(signed.task_id)


def do_replace_by_import(harness: StoreHarness) -> None:
    """The new content waits under another name until the record of the task has changed."""
    waiting = manifest_for(NEW, cid=f"{COMING}{TASK.hex()}")
    staging = harness.store.stage()
    with closing(harness.disk.open(staging.data, "create")) as file:
        file.write_at(0, NEW)
    harness.store.adopt(staging, waiting, build_digest_tree(NEW), coming_for=TASK)
    coming = harness.store.require(coming_id(TASK))
    harness.store.take_place(coming, manifest_for(NEW, generation=2), user=None)


def do_set_aside(harness: StoreHarness) -> None:
    harness.store.set_aside(harness.store.require(TASK), manifest_for(OLD, cid="earlier:a"))


def rot(harness: StoreHarness) -> None:
    with closing(harness.disk.open(harness.store.data_path(TASK), "write")) as file:
        file.write_at(3, b"rot")
        file.sync()
    harness.store.verify(TASK)


def do_repair(harness: StoreHarness) -> None:
    signed = harness.store.require(TASK).signed
    harness.store.begin(signed, build_digest_tree(OLD))
    harness.download(OLD, signed, [0])
    harness.store.finish(TASK)


def do_repair_linked(harness: StoreHarness) -> None:
    """The user has the same file by `export --link`. So its good pieces are copied to a new one."""
    do_repair(harness)


def do_renew_packed(harness: StoreHarness) -> None:
    """The same content gets a later manifest, which is written beside the pack."""
    harness.store.begin(manifest_for(OLD, generation=2), build_digest_tree(OLD))


def do_repair_packed(harness: StoreHarness) -> None:
    """All of a small task is fetched again, into a file of its own."""
    signed = harness.store.require(TASK).signed
    harness.store.begin(signed, build_digest_tree(OLD))
    harness.download(OLD, signed, [0, 1, 2])
    harness.store.finish(TASK)


def do_remove_packed(harness: StoreHarness) -> None:
    do_remove(harness)


def do_export_by_link(harness: StoreHarness) -> None:
    link(harness, TASK, "out")


WORK = [
    do_import,
    do_import_many,
    do_download,
    do_quick_download,
    do_link_and_settle,
    do_remove,
    do_delete,
    do_replace,
    do_replace_by_import,
    do_set_aside,
    do_repair,
    do_repair_linked,
    do_export_by_link,
    do_renew_packed,
    do_repair_packed,
    do_remove_packed,
]
BEGIN_PACKED = {do_renew_packed, do_repair_packed, do_remove_packed}
MAY_LOSE_THE_OLD_TASK = {
    do_remove,
    do_delete,
    do_replace,
    do_replace_by_import,
    do_set_aside,
    do_repair,
    do_repair_linked,
    do_repair_packed,
    do_remove_packed,
}


def prepared(work: Callable[[StoreHarness], None]) -> StoreHarness:
    disk = SimDisk()
    disk.make_dirs(HOME)
    disk.sync_dir(PurePath("/"))
    harness = StoreHarness(disk, HOME)
    if work in BEGIN_PACKED:
        harness.import_batch(OLD, "a cid", "neighbour")
    else:
        harness.import_bytes(OLD)
    if work is do_repair_linked:
        link(harness, TASK, "out")
    if work in (do_repair, do_repair_linked, do_repair_packed):
        rot(harness)
    return harness


@functools.cache
def steps_of(work: Callable[[StoreHarness], None]) -> int:
    harness = prepared(work)
    assert isinstance(harness.disk, SimDisk)
    before = harness.disk.operations
    work(harness)
    return harness.disk.operations - before


def crashed_at(
    work: Callable[[StoreHarness], None], step: int, *, power_loss: bool, rng: random.Random | None
) -> StoreHarness:
    """The store as the next process finds it, when the work's change number `step` (from 1)
    was its last but for one."""
    harness = prepared(work)
    disk = harness.disk
    assert isinstance(disk, SimDisk)
    disk.crash_at(disk.operations + step)
    with pytest.raises(DiskCrashed):
        work(harness)
    harness.disk = disk.crash(power_loss=power_loss, rng=rng)
    harness.reopen()
    return harness


def check_every_claim(harness: StoreHarness) -> None:
    """No piece in any bitmap is anything but the byte-exact piece."""
    for task in harness.store.tasks(unpublished=True):
        content = {OLD: build_digest_tree(OLD), NEW: build_digest_tree(NEW)}
        right = next(c for c, tree in content.items() if tree.root == task.signed.manifest.root)
        assert not task.complete or task.have.complete
        assert task.generation > harness.store.dead_generation(task.task_id)
        try:
            data = harness.content(task.task_id)
        except IntegrityError:
            assert not harness.store.require(task.task_id).complete
            continue
        for index in harness.store.require(task.task_id).have:
            piece = slice(index * PIECE, (index + 1) * PIECE)
            assert data[piece] == right[piece]
        if task.complete:
            assert data == right
            assert harness.store.tree(task.signed).digests == build_digest_tree(right).digests
    tasks = harness.store.tasks(unpublished=True)
    numbers = {task.place.file for task in tasks}
    names = {name for number in numbers for name in (f"{number}", f"{number}.manifests")}
    assert set(harness.disk.list_dir(HOME / "store" / "content")) == names
    assert isinstance(harness.disk, SimDisk)
    for number in numbers:
        size = sum(task.disk_bytes for task in tasks if task.place.file == number)
        room = harness.disk.room(HOME / "store" / "content" / str(number))
        assert room - size < 4096, "no room is lost"


@pytest.mark.parametrize("power_loss", [False, True])
@pytest.mark.parametrize("work", WORK)
def test_a_crash_at_any_step_loses_nothing_and_claims_nothing_false(
    work: Callable[[StoreHarness], None], power_loss: bool
) -> None:
    for step in range(1, steps_of(work) + 1):
        harness = crashed_at(work, step, power_loss=power_loss, rng=None)
        check_every_claim(harness)
        if work not in MAY_LOSE_THE_OLD_TASK:
            if harness.store.require(TASK).linked is not None:
                assert harness.store.verify(TASK) == ()
            assert harness.store.require(TASK).complete
            assert harness.content() == OLD
        if work is do_replace_by_import:
            assert any(task.complete for task in harness.store.tasks(unpublished=True))
        if work in (do_repair, do_repair_linked):
            assert {1, 2} <= set(harness.store.require(TASK).have), "these were not rotten"
        # And the work can be done again.
        if harness.store.find(TASK) is not None and work not in (
            do_export_by_link,
            do_renew_packed,
        ):
            work(harness)
            check_every_claim(harness)


@settings(max_examples=50)
@given(st.sampled_from(WORK), st.integers(0, 10**6), st.randoms(use_true_random=False))
def test_so_does_a_power_loss_that_keeps_some_unsynced_writes(
    work: Callable[[StoreHarness], None], step: int, rng: random.Random
) -> None:
    step = 1 + step % steps_of(work)
    check_every_claim(crashed_at(work, step, power_loss=True, rng=rng))


def test_what_was_done_is_durable() -> None:
    for work in set(WORK) - {do_replace_by_import}:  # the next start of the node ends that again
        harness = prepared(work)
        work(harness)
        expected = {
            task.task_id: (task.complete, task.have)
            for task in harness.store.tasks(unpublished=True)
        }
        assert isinstance(harness.disk, SimDisk)
        harness.disk = harness.disk.crash(power_loss=True)
        harness.reopen()
        found = {
            task.task_id: (task.complete, task.have)
            for task in harness.store.tasks(unpublished=True)
        }
        assert found == expected
        check_every_claim(harness)


def test_replaced_content_stays_hidden_after_the_catalogue_is_lost() -> None:
    harness = prepared(do_set_aside)
    harness.import_bytes(NEW, cid="new")
    do_set_aside(harness)
    harness.disk.remove(HOME / "store" / "index")
    harness.reopen()
    assert [task.signed.manifest.cid for task in harness.store.tasks()] == ["new"]
    assert len(harness.store.tasks(unpublished=True)) == 2


def test_a_download_is_complete_without_a_wait_for_the_disk() -> None:
    harness, synced = prepared(do_download), []
    assert isinstance(harness.disk, SimDisk)
    harness.disk.medium.observer = lambda kind, inode, _offset, _data: (
        synced.append(inode) if kind == "sync" else None
    )
    harness.store.begin(manifest_for(NEW, cid="new"), build_digest_tree(NEW))
    assert not synced
    harness.store.begin(manifest_for(NEW, cid="new"), build_digest_tree(NEW))
    assert not synced, "nor when it is resumed"
    harness.write(NEW, manifest_for(NEW, cid="new"), [0, 1, 2])
    harness.store.accept(manifest_for(NEW, cid="new").task_id)
    assert not synced


def killed_after_accept() -> tuple[StoreHarness, SimDisk, TaskId]:
    """A process was killed after a download, before the content was durable."""
    harness, signed = prepared(do_quick_download), manifest_for(NEW, cid="new")
    harness.store.begin(signed, build_digest_tree(NEW))
    harness.write(NEW, signed, [0, 1, 2])
    harness.store.accept(signed.task_id)
    assert isinstance(harness.disk, SimDisk)
    harness.disk = disk = harness.disk.crash(power_loss=False)
    return harness, disk, signed.task_id


def test_a_killed_process_loses_nothing_that_was_accepted() -> None:
    harness, disk, task_id = killed_after_accept()
    harness.reopen()
    assert harness.store.require(task_id).complete
    harness.disk = disk.crash(power_loss=True)
    harness.reopen()
    assert harness.store.require(task_id).complete, "the start has made it durable"
    check_every_claim(harness)


def test_what_a_disk_cannot_make_durable_at_the_start_is_tried_again() -> None:
    harness, disk, task_id = killed_after_accept()
    disk.medium.defects.append(Defect(read_only=True))
    harness.reopen()
    assert harness.store.require(task_id).complete
    assert harness.store.unsettled == [task_id]
    with pytest.raises(OSError, match="ead-only"):
        harness.store.write_again(task_id)
    disk.medium.defects.clear()
    harness.store.write_again(task_id)
    assert harness.store.unsettled == []
    harness.disk = disk.crash(power_loss=True)
    harness.reopen()
    assert harness.store.require(task_id).complete


def test_a_piece_that_is_lost_shows_that_a_failed_sync_has_lost_more() -> None:
    harness, disk, task_id = killed_after_accept()
    disk.flip_bit(HOME / "store" / "content" / "2", 0)
    disk.fail_next("sync", count=2)  # of the index, then of the content
    harness.reopen()
    assert harness.store.require(task_id).have.count == 0


def test_a_link_to_a_new_task_is_known_after_a_power_loss() -> None:
    harness, signed = prepared(do_quick_download), manifest_for(NEW, cid="new")
    do_export_by_link(harness)
    harness.store.begin(signed, build_digest_tree(NEW))
    harness.write(NEW, signed, [0, 1, 2])
    harness.store.mark(signed.task_id, [1])
    harness.store.accept(signed.task_id)
    link(harness, signed.task_id, "new")
    assert isinstance(harness.disk, SimDisk)
    harness.disk.sync_dir(HOME)
    harness.disk = harness.disk.crash(power_loss=True)
    harness.reopen()
    assert harness.store.require(signed.task_id).linked is not None
    do_quick_download(harness)
    check_every_claim(harness)


def test_after_a_power_loss_what_was_accepted_counts_piece_by_piece() -> None:
    harness, signed = prepared(do_quick_download), manifest_for(NEW, cid="new")
    harness.store.begin(signed, build_digest_tree(NEW))
    harness.download(NEW, signed, [1])
    harness.write(NEW, signed, [0, 2])
    harness.store.accept(signed.task_id)
    harness.store.pin(TASK)  # makes the journal durable, and with it what it says of the other
    assert isinstance(harness.disk, SimDisk)
    harness.disk = harness.disk.crash(power_loss=True)
    harness.reopen()
    found = harness.store.require(signed.task_id)
    assert not found.complete
    assert list(found.have) == [1]
    do_quick_download(harness)
    check_every_claim(harness)


def test_new_content_has_one_name_though_a_crash_cut_off_its_move(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = prepared(do_replace_by_import)
    write = harness.store._write
    monkeypatch.setattr(
        harness.store, "_write", lambda changes, **how: write(dict([*changes.items()][:1]), **how)
    )
    do_replace_by_import(harness)
    harness.reopen()
    assert [task.task_id for task in harness.store.tasks(unpublished=True)] == [TASK]
    assert harness.content() == NEW


def test_new_content_that_waits_still_does_so_after_the_catalogue_is_lost() -> None:
    harness = prepared(do_replace_by_import)
    do_replace_by_import(harness)
    assert isinstance(harness.disk, SimDisk)
    harness.disk = harness.disk.crash(power_loss=False)
    rot_index(harness)
    harness.reopen()
    (found,) = harness.store.tasks(unpublished=True)
    assert (found.published, found.coming_for) == (False, TASK)


def test_new_content_that_has_taken_its_place_keeps_it_after_the_catalogue_is_lost() -> None:
    """Its holder can then give the record back if the schedulers have lost that too."""
    harness = prepared(do_replace_by_import)
    do_replace_by_import(harness)
    harness.store.tidy()
    damage_index(harness)
    harness.reopen()
    (found,) = harness.store.tasks()
    assert (found.task_id, found.generation) == (TASK, 2)


def damage_index(harness: StoreHarness) -> None:
    harness.store.close()
    rot_index(harness)


def rot_index(harness: StoreHarness) -> None:
    with closing(harness.disk.open(HOME / "store" / "index", "write")) as file:
        file.write_at(0, b"rot")
        file.sync()


def test_a_start_that_dies_while_it_rebuilds_the_index_loses_no_task() -> None:
    def prepared_damage() -> StoreHarness:
        harness = prepared(do_remove_packed)  # with a pack, and
        harness.import_bytes(NEW, cid="new")  # a file of its own
        damage_index(harness)
        return harness

    harness = prepared_damage()
    assert isinstance(harness.disk, SimDisk)
    before = harness.disk.operations
    harness.reopen()
    for step in range(1, harness.disk.operations - before + 1):
        for power_loss in (False, True):
            harness = prepared_damage()
            assert isinstance(harness.disk, SimDisk)
            harness.disk.crash_at(harness.disk.operations + step)
            with pytest.raises(DiskCrashed):
                harness.reopen()
            harness.disk = harness.disk.crash(power_loss=power_loss)
            harness.reopen()
            assert len(harness.store.tasks()) == 3
            for task in harness.store.tasks():
                assert harness.store.verify(task.task_id) == ()
            check_every_claim(harness)


def test_without_its_index_a_store_still_has_its_tasks() -> None:
    harness = prepared(do_import)
    harness.store.close()
    harness.disk.remove(HOME / "store" / "index")
    harness.reopen()
    assert harness.store.require(TASK).suspect
    assert harness.store.verify(TASK) == ()
    assert harness.content() == OLD


@pytest.mark.parametrize("is_true", [False, True])
def test_without_its_index_a_store_still_checks_content_against_its_cid(is_true: bool) -> None:
    digest = hashlib.sha256(NEW if is_true else OLD).hexdigest()
    harness = prepared(do_import)
    signed = manifest_for(NEW, cid=f"sha256:{digest}", digest=f"sha256:{digest}")
    harness.store.begin(signed, build_digest_tree(NEW))
    harness.download(NEW, signed, [0, 1, 2])
    damage_index(harness)
    harness.reopen()
    with nullcontext() if is_true else pytest.raises(IntegrityError, match="incorrect digest"):
        harness.store.verify(signed.task_id)
    assert harness.store.require(signed.task_id).complete is is_true


def test_without_its_index_a_store_still_writes_to_no_file_of_the_user() -> None:
    harness = prepared(do_import)
    path = harness.write_source("source", NEW)
    harness.store.remove(TASK, "deleted")
    harness.import_linked(path)
    damage_index(harness)
    harness.reopen()
    assert harness.store.used_bytes == 0, "the room is the user's"
    edited = bytes(PIECE) + NEW[PIECE:]
    with closing(harness.disk.open(path, "write")) as file:
        file.write_at(0, edited)
    signed = harness.store.require(TASK).signed
    harness.store.begin(signed, build_digest_tree(NEW))
    harness.download(NEW, signed, [0])
    harness.store.finish(TASK)
    assert harness.content() == NEW
    assert harness.read(path) == edited


def test_an_index_that_is_rebuilt_counts_the_same_room() -> None:
    harness = prepared(do_remove_packed)  # with a pack, and
    link(harness, harness.import_bytes(NEW, cid="new"), "out")  # a file of its own
    used_bytes = harness.store.used_bytes
    damage_index(harness)
    harness.reopen()
    assert harness.store.used_bytes == used_bytes


def test_a_full_disk_does_not_keep_a_store_with_a_damaged_index_from_its_tasks() -> None:
    harness = prepared(do_import)
    assert isinstance(harness.disk, SimDisk)
    damage_index(harness)
    capacity_bytes = harness.disk.medium.capacity_bytes
    harness.disk.medium.capacity_bytes -= harness.disk.free_bytes(HOME) - 200
    harness.reopen()
    assert harness.store.find(TASK) is not None
    harness.disk.medium.capacity_bytes = capacity_bytes
    assert harness.store.verify(TASK) == ()
    harness.disk = harness.disk.crash()
    harness.reopen()
    assert harness.content() == OLD


def test_an_index_that_is_rebuilt_takes_the_latest_copy_of_a_task() -> None:
    """The removal of the earlier file was not durable."""
    harness = prepared(do_import)
    files = HOME / "store" / "content"
    earlier = {name: harness.read(files / name) for name in ("1", "1.manifests")}
    do_replace(harness)
    for name, content in earlier.items():
        harness.write_source(f"store/content/{name}", content)
    damage_index(harness)
    harness.reopen()
    assert harness.store.verify(TASK) == ()
    assert harness.content() == NEW
    assert harness.disk.list_dir(files) == ["2", "2.manifests"]


def test_a_format_written_by_hand_is_enough() -> None:
    harness = prepared(do_import)
    harness.write_source("store/format.json", b'{"format": 1}')
    harness.config = StoreConfig(quota_bytes=None)
    harness.reopen()
    assert harness.store.quota_bytes > harness.store.used_bytes > 0
    assert harness.content() == OLD


def test_a_store_whose_format_the_disk_cannot_read_opens_all_the_same() -> None:
    harness = prepared(do_import)
    assert isinstance(harness.disk, SimDisk)
    harness.disk.fail_next("read", errno.EIO)
    harness.reopen()
    assert harness.content() == OLD
    harness.disk.fail_next("read", errno.EACCES)
    with pytest.raises(PermissionError):
        harness.reopen()
