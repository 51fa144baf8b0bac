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
from gossipcache.transfer.files.materialize import ContentFile, place
from gossipcache.transfer.store.index import COMING, coming_id
from sim.storage.disk import DiskCrashed, SimDisk
from sim.storage.inodes import Defect
from tests.fakes.manifests import PIECE, TASK, content_of, manifest_for, tombstone_of, tree_of
from tests.transfer.samples import Shop

HOME = PurePath("/home")
OLD = content_of(2 * PIECE + 7, seed=1)
NEW = content_of(3 * PIECE, seed=2)
TOKENS = count()


def do_import(shop: Shop) -> None:
    shop.keep(NEW, cid="new")


def do_import_many(shop: Shop) -> None:
    shop.keep_packed(NEW, "new", "newer")


def do_download(shop: Shop) -> None:
    signed = manifest_for(NEW, cid="new")
    shop.store.begin(signed, tree_of(NEW))
    for index in (2, 0, 1):
        shop.download(NEW, signed, [index])
    shop.store.finish(signed.task_id)


def do_quick_download(shop: Shop) -> None:
    """All pieces are written before any is marked; it is complete before it is durable."""
    signed = manifest_for(NEW, cid="new")
    shop.store.begin(signed, tree_of(NEW))
    shop.write(NEW, signed, [2, 0, 1])
    shop.store.accept(signed.task_id)
    assert shop.store.require(signed.task_id).complete
    shop.store.settle(signed.task_id)


def do_link_and_settle(shop: Shop) -> None:
    """As an `export --link` does."""
    signed = manifest_for(NEW, cid="new")
    shop.store.begin(signed, tree_of(NEW))
    shop.write(NEW, signed, [1, 0])
    shop.store.mark(signed.task_id, [1])
    shop.write(NEW, signed, [2])
    shop.store.accept(signed.task_id)
    link(shop, signed.task_id, "out")
    shop.store.settle(signed.task_id)


def link(shop: Shop, task_id: TaskId, name: str) -> None:
    """As an `export --link` does."""
    options = OutputOptions(overwrite=True)
    token = f"{next(TOKENS)}"  # A crash may have left an output.
    with closing(shop.share(task_id)) as file:
        content = ContentFile(file, file.size())
        assert place(shop.disk, content, HOME / name, options, token=token, link=True) == "link"


def do_remove(shop: Shop) -> None:
    shop.store.remove(TASK, "deleted")


def do_delete(shop: Shop) -> None:
    signed = shop.store.require(TASK).signed
    shop.store.remember_tombstone(tombstone_of(signed, 1))


def do_replace(shop: Shop) -> None:
    signed = manifest_for(NEW, generation=2)
    shop.store.begin(signed, tree_of(NEW))
    shop.download(NEW, signed, [0, 1, 2])
    shop.store.finish(signed.task_id)


def do_replace_by_import(shop: Shop) -> None:
    """The new content waits under another name until the record of the task has changed."""
    waiting = manifest_for(NEW, cid=f"{COMING}{TASK.hex()}")
    staging = shop.store.stage()
    with closing(shop.disk.open(staging.data, "create")) as file:
        file.write_at(0, NEW)
    shop.store.adopt(staging, waiting, tree_of(NEW), coming_for=TASK)
    coming = shop.store.require(coming_id(TASK))
    shop.store.take_place(coming, manifest_for(NEW, generation=2), user=None)


def do_set_aside(shop: Shop) -> None:
    shop.store.set_aside(shop.store.require(TASK), manifest_for(OLD, cid="earlier:a"))


def rot(shop: Shop) -> None:
    with closing(shop.disk.open(shop.store.data_path(TASK), "write")) as file:
        file.write_at(3, b"rot")
        file.sync()
    shop.store.verify(TASK)


def do_repair(shop: Shop) -> None:
    signed = shop.store.require(TASK).signed
    shop.store.begin(signed, tree_of(OLD))
    shop.download(OLD, signed, [0])
    shop.store.finish(TASK)


def do_repair_linked(shop: Shop) -> None:
    """The user has the same file by `export --link`. So its good pieces are copied to a new one."""
    do_repair(shop)


def do_renew_packed(shop: Shop) -> None:
    """The same content gets a later manifest, which is written beside the pack."""
    shop.store.begin(manifest_for(OLD, generation=2), tree_of(OLD))


def do_repair_packed(shop: Shop) -> None:
    """All of a small task is fetched again, into a file of its own."""
    signed = shop.store.require(TASK).signed
    shop.store.begin(signed, tree_of(OLD))
    shop.download(OLD, signed, [0, 1, 2])
    shop.store.finish(TASK)


def do_remove_packed(shop: Shop) -> None:
    do_remove(shop)


def do_export_by_link(shop: Shop) -> None:
    link(shop, TASK, "out")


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


def prepared(work: Callable[[Shop], None]) -> Shop:
    disk = SimDisk()
    disk.make_dirs(HOME)
    disk.sync_dir(PurePath("/"))
    shop = Shop(disk, HOME)
    if work in BEGIN_PACKED:
        shop.keep_packed(OLD, "a cid", "neighbour")
    else:
        shop.keep(OLD)
    if work is do_repair_linked:
        link(shop, TASK, "out")
    if work in (do_repair, do_repair_linked, do_repair_packed):
        rot(shop)
    return shop


@functools.cache
def steps_of(work: Callable[[Shop], None]) -> int:
    shop = prepared(work)
    assert isinstance(shop.disk, SimDisk)
    before = shop.disk.operations
    work(shop)
    return shop.disk.operations - before


def crashed_at(
    work: Callable[[Shop], None], step: int, *, power_loss: bool, rng: random.Random | None
) -> Shop:
    """The store as the next process finds it, when the work's change number `step` (from 1)
    was its last but for one."""
    shop = prepared(work)
    disk = shop.disk
    assert isinstance(disk, SimDisk)
    disk.crash_at(disk.operations + step)
    with pytest.raises(DiskCrashed):
        work(shop)
    shop.disk = disk.crash(power_loss=power_loss, rng=rng)
    shop.reopen()
    return shop


def check_every_claim(shop: Shop) -> None:
    """No piece in any bitmap is anything but the byte-exact piece."""
    for task in shop.store.tasks(unpublished=True):
        content = {OLD: tree_of(OLD), NEW: tree_of(NEW)}
        right = next(c for c, tree in content.items() if tree.root == task.signed.manifest.root)
        assert not task.complete or task.have.complete
        assert task.generation > shop.store.dead_generation(task.task_id)
        try:
            data = shop.content(task.task_id)
        except IntegrityError:
            assert not shop.store.require(task.task_id).complete
            continue
        for index in shop.store.require(task.task_id).have:
            piece = slice(index * PIECE, (index + 1) * PIECE)
            assert data[piece] == right[piece]
        if task.complete:
            assert data == right
            assert shop.store.tree(task.signed).digests == tree_of(right).digests
    tasks = shop.store.tasks(unpublished=True)
    numbers = {task.place.file for task in tasks}
    names = {name for number in numbers for name in (f"{number}", f"{number}.manifests")}
    assert set(shop.disk.list_dir(HOME / "store" / "content")) == names
    assert isinstance(shop.disk, SimDisk)
    for number in numbers:
        size = sum(task.disk_bytes for task in tasks if task.place.file == number)
        room = shop.disk.room(HOME / "store" / "content" / str(number))
        assert room - size < 4096, "no room is lost"


@pytest.mark.parametrize("power_loss", [False, True])
@pytest.mark.parametrize("work", WORK)
def test_a_crash_at_any_step_loses_nothing_and_claims_nothing_false(
    work: Callable[[Shop], None], power_loss: bool
) -> None:
    for step in range(1, steps_of(work) + 1):
        shop = crashed_at(work, step, power_loss=power_loss, rng=None)
        check_every_claim(shop)
        if work not in MAY_LOSE_THE_OLD_TASK:
            if shop.store.require(TASK).linked is not None:
                assert shop.store.verify(TASK) == ()
            assert shop.store.require(TASK).complete
            assert shop.content() == OLD
        if work is do_replace_by_import:
            assert any(task.complete for task in shop.store.tasks(unpublished=True))
        if work in (do_repair, do_repair_linked):
            assert {1, 2} <= set(shop.store.require(TASK).have), "these were not rotten"
        # And the work can be done again.
        if shop.store.find(TASK) is not None and work not in (do_export_by_link, do_renew_packed):
            work(shop)
            check_every_claim(shop)


@settings(max_examples=50)
@given(st.sampled_from(WORK), st.integers(0, 10**6), st.randoms(use_true_random=False))
def test_so_does_a_power_loss_that_keeps_some_unsynced_writes(
    work: Callable[[Shop], None], step: int, rng: random.Random
) -> None:
    step = 1 + step % steps_of(work)
    check_every_claim(crashed_at(work, step, power_loss=True, rng=rng))


def test_what_was_done_is_durable() -> None:
    for work in set(WORK) - {do_replace_by_import}:  # the next start of the node ends that again
        shop = prepared(work)
        work(shop)
        expected = {
            task.task_id: (task.complete, task.have) for task in shop.store.tasks(unpublished=True)
        }
        assert isinstance(shop.disk, SimDisk)
        shop.disk = shop.disk.crash(power_loss=True)
        shop.reopen()
        found = {
            task.task_id: (task.complete, task.have) for task in shop.store.tasks(unpublished=True)
        }
        assert found == expected
        check_every_claim(shop)


def test_replaced_content_stays_hidden_after_the_catalogue_is_lost() -> None:
    shop = prepared(do_set_aside)
    shop.keep(NEW, cid="new")
    do_set_aside(shop)
    shop.disk.remove(HOME / "store" / "index")
    shop.reopen()
    assert [task.signed.manifest.cid for task in shop.store.tasks()] == ["new"]
    assert len(shop.store.tasks(unpublished=True)) == 2


def test_a_download_is_complete_without_a_wait_for_the_disk() -> None:
    shop, synced = prepared(do_download), []
    assert isinstance(shop.disk, SimDisk)
    shop.disk.medium.observer = lambda kind, inode, _offset, _data: (
        synced.append(inode) if kind == "sync" else None
    )
    shop.store.begin(manifest_for(NEW, cid="new"), tree_of(NEW))
    assert not synced
    shop.store.begin(manifest_for(NEW, cid="new"), tree_of(NEW))
    assert not synced, "nor when it is resumed"
    shop.write(NEW, manifest_for(NEW, cid="new"), [0, 1, 2])
    shop.store.accept(manifest_for(NEW, cid="new").task_id)
    assert not synced


def killed_after_accept() -> tuple[Shop, SimDisk, TaskId]:
    """A process was killed after a download, before the content was durable."""
    shop, signed = prepared(do_quick_download), manifest_for(NEW, cid="new")
    shop.store.begin(signed, tree_of(NEW))
    shop.write(NEW, signed, [0, 1, 2])
    shop.store.accept(signed.task_id)
    assert isinstance(shop.disk, SimDisk)
    shop.disk = disk = shop.disk.crash(power_loss=False)
    return shop, disk, signed.task_id


def test_a_killed_process_loses_nothing_that_was_accepted() -> None:
    shop, disk, task_id = killed_after_accept()
    shop.reopen()
    assert shop.store.require(task_id).complete
    shop.disk = disk.crash(power_loss=True)
    shop.reopen()
    assert shop.store.require(task_id).complete, "the start has made it durable"
    check_every_claim(shop)


def test_what_a_disk_cannot_make_durable_at_the_start_is_tried_again() -> None:
    shop, disk, task_id = killed_after_accept()
    disk.medium.defects.append(Defect(read_only=True))
    shop.reopen()
    assert shop.store.require(task_id).complete
    assert shop.store.unsettled == [task_id]
    with pytest.raises(OSError, match="ead-only"):
        shop.store.write_again(task_id)
    disk.medium.defects.clear()
    shop.store.write_again(task_id)
    assert shop.store.unsettled == []
    shop.disk = disk.crash(power_loss=True)
    shop.reopen()
    assert shop.store.require(task_id).complete


def test_a_piece_that_is_lost_shows_that_a_failed_sync_has_lost_more() -> None:
    shop, disk, task_id = killed_after_accept()
    disk.flip_bit(HOME / "store" / "content" / "2", 0)
    disk.fail_next("sync", count=2)  # of the index, then of the content
    shop.reopen()
    assert shop.store.require(task_id).have.count == 0


def test_a_link_to_a_new_task_is_known_after_a_power_loss() -> None:
    shop, signed = prepared(do_quick_download), manifest_for(NEW, cid="new")
    do_export_by_link(shop)
    shop.store.begin(signed, tree_of(NEW))
    shop.write(NEW, signed, [0, 1, 2])
    shop.store.mark(signed.task_id, [1])
    shop.store.accept(signed.task_id)
    link(shop, signed.task_id, "new")
    assert isinstance(shop.disk, SimDisk)
    shop.disk.sync_dir(HOME)
    shop.disk = shop.disk.crash(power_loss=True)
    shop.reopen()
    assert shop.store.require(signed.task_id).linked is not None
    do_quick_download(shop)
    check_every_claim(shop)


def test_after_a_power_loss_what_was_accepted_counts_piece_by_piece() -> None:
    shop, signed = prepared(do_quick_download), manifest_for(NEW, cid="new")
    shop.store.begin(signed, tree_of(NEW))
    shop.download(NEW, signed, [1])
    shop.write(NEW, signed, [0, 2])
    shop.store.accept(signed.task_id)
    shop.store.pin(TASK)  # makes the journal durable, and with it what it says of the other
    assert isinstance(shop.disk, SimDisk)
    shop.disk = shop.disk.crash(power_loss=True)
    shop.reopen()
    found = shop.store.require(signed.task_id)
    assert not found.complete
    assert list(found.have) == [1]
    do_quick_download(shop)
    check_every_claim(shop)


def test_new_content_has_one_name_though_a_crash_cut_off_its_move(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shop = prepared(do_replace_by_import)
    write = shop.store._write
    monkeypatch.setattr(
        shop.store, "_write", lambda changes, **how: write(dict([*changes.items()][:1]), **how)
    )
    do_replace_by_import(shop)
    shop.reopen()
    assert [task.task_id for task in shop.store.tasks(unpublished=True)] == [TASK]
    assert shop.content() == NEW


def test_new_content_that_waits_still_does_so_after_the_catalogue_is_lost() -> None:
    shop = prepared(do_replace_by_import)
    do_replace_by_import(shop)
    assert isinstance(shop.disk, SimDisk)
    shop.disk = shop.disk.crash(power_loss=False)
    rot_index(shop)
    shop.reopen()
    (found,) = shop.store.tasks(unpublished=True)
    assert (found.published, found.coming_for) == (False, TASK)


def test_new_content_that_has_taken_its_place_keeps_it_after_the_catalogue_is_lost() -> None:
    """Its holder can then give the record back if the schedulers have lost that too."""
    shop = prepared(do_replace_by_import)
    do_replace_by_import(shop)
    shop.store.tidy()
    damage_index(shop)
    shop.reopen()
    (found,) = shop.store.tasks()
    assert (found.task_id, found.generation) == (TASK, 2)


def damage_index(shop: Shop) -> None:
    shop.store.close()
    rot_index(shop)


def rot_index(shop: Shop) -> None:
    with closing(shop.disk.open(HOME / "store" / "index", "write")) as file:
        file.write_at(0, b"rot")
        file.sync()


def test_a_start_that_dies_while_it_rebuilds_the_index_loses_no_task() -> None:
    def prepared_damage() -> Shop:
        shop = prepared(do_remove_packed)  # with a pack, and
        shop.keep(NEW, cid="new")  # a file of its own
        damage_index(shop)
        return shop

    shop = prepared_damage()
    assert isinstance(shop.disk, SimDisk)
    before = shop.disk.operations
    shop.reopen()
    for step in range(1, shop.disk.operations - before + 1):
        for power_loss in (False, True):
            shop = prepared_damage()
            assert isinstance(shop.disk, SimDisk)
            shop.disk.crash_at(shop.disk.operations + step)
            with pytest.raises(DiskCrashed):
                shop.reopen()
            shop.disk = shop.disk.crash(power_loss=power_loss)
            shop.reopen()
            assert len(shop.store.tasks()) == 3
            for task in shop.store.tasks():
                assert shop.store.verify(task.task_id) == ()
            check_every_claim(shop)


def test_without_its_index_a_store_still_has_its_tasks() -> None:
    shop = prepared(do_import)
    shop.store.close()
    shop.disk.remove(HOME / "store" / "index")
    shop.reopen()
    assert shop.store.require(TASK).suspect
    assert shop.store.verify(TASK) == ()
    assert shop.content() == OLD


@pytest.mark.parametrize("is_true", [False, True])
def test_without_its_index_a_store_still_checks_content_against_its_cid(is_true: bool) -> None:
    digest = hashlib.sha256(NEW if is_true else OLD).hexdigest()
    shop = prepared(do_import)
    signed = manifest_for(NEW, cid=f"sha256:{digest}", digest=f"sha256:{digest}")
    shop.store.begin(signed, tree_of(NEW))
    shop.download(NEW, signed, [0, 1, 2])
    damage_index(shop)
    shop.reopen()
    with nullcontext() if is_true else pytest.raises(IntegrityError, match="incorrect digest"):
        shop.store.verify(signed.task_id)
    assert shop.store.require(signed.task_id).complete is is_true


def test_without_its_index_a_store_still_writes_to_no_file_of_the_user() -> None:
    shop = prepared(do_import)
    path = shop.write_source("source", NEW)
    shop.store.remove(TASK, "deleted")
    shop.keep_linked(path)
    damage_index(shop)
    shop.reopen()
    assert shop.store.used_bytes == 0, "the room is the user's"
    edited = bytes(PIECE) + NEW[PIECE:]
    with closing(shop.disk.open(path, "write")) as file:
        file.write_at(0, edited)
    signed = shop.store.require(TASK).signed
    shop.store.begin(signed, tree_of(NEW))
    shop.download(NEW, signed, [0])
    shop.store.finish(TASK)
    assert shop.content() == NEW
    assert shop.read(path) == edited


def test_an_index_that_is_rebuilt_counts_the_same_room() -> None:
    shop = prepared(do_remove_packed)  # with a pack, and
    link(shop, shop.keep(NEW, cid="new"), "out")  # a file of its own
    used_bytes = shop.store.used_bytes
    damage_index(shop)
    shop.reopen()
    assert shop.store.used_bytes == used_bytes


def test_a_full_disk_does_not_keep_a_store_with_a_damaged_index_from_its_tasks() -> None:
    shop = prepared(do_import)
    assert isinstance(shop.disk, SimDisk)
    damage_index(shop)
    capacity_bytes = shop.disk.medium.capacity_bytes
    shop.disk.medium.capacity_bytes -= shop.disk.free_bytes(HOME) - 200
    shop.reopen()
    assert shop.store.find(TASK) is not None
    shop.disk.medium.capacity_bytes = capacity_bytes
    assert shop.store.verify(TASK) == ()
    shop.disk = shop.disk.crash()
    shop.reopen()
    assert shop.content() == OLD


def test_an_index_that_is_rebuilt_takes_the_latest_copy_of_a_task() -> None:
    """The removal of the earlier file was not durable."""
    shop = prepared(do_import)
    files = HOME / "store" / "content"
    earlier = {name: shop.read(files / name) for name in ("1", "1.manifests")}
    do_replace(shop)
    for name, content in earlier.items():
        shop.write_source(f"store/content/{name}", content)
    damage_index(shop)
    shop.reopen()
    assert shop.store.verify(TASK) == ()
    assert shop.content() == NEW
    assert shop.disk.list_dir(files) == ["2", "2.manifests"]


def test_a_format_written_by_hand_is_enough() -> None:
    shop = prepared(do_import)
    shop.write_source("store/format.json", b'{"format": 1}')
    shop.config = StoreConfig(quota_bytes=None)
    shop.reopen()
    assert shop.store.quota_bytes > shop.store.used_bytes > 0
    assert shop.content() == OLD


def test_a_store_whose_format_the_disk_cannot_read_opens_all_the_same() -> None:
    shop = prepared(do_import)
    assert isinstance(shop.disk, SimDisk)
    shop.disk.fail_next("read", errno.EIO)
    shop.reopen()
    assert shop.content() == OLD
    shop.disk.fail_next("read", errno.EACCES)
    with pytest.raises(PermissionError):
        shop.reopen()
