from __future__ import annotations

import errno
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from pathlib import Path, PurePath

import pytest

from gossipcache.errors import Conflict, IntegrityError, NoSpace, TaskNotFound, UnsupportedVersion
from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.manifest import SignedManifest, renew_manifest
from gossipcache.system.disk import OsDisk
from gossipcache.system.journal import Journal
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store import index as catalogue
from gossipcache.transfer.store import scrub
from sim.storage.disk import SimDisk
from tests.fakes.manifests import (
    PIECE,
    PUBLISHER,
    TASK,
    content_of,
    manifest_for,
    tombstone_of,
    tree_of,
)
from tests.transfer.samples import Shop

SIZES = [0, 1, PIECE - 1, PIECE, PIECE + 1, 3 * PIECE]


@pytest.mark.parametrize("size", SIZES)
def test_an_import_is_complete_and_stays(shop: Shop, size: int) -> None:
    content = content_of(size)
    task_id = shop.keep(content)
    shop.store.close()
    shop.reopen()
    task = shop.store.require(task_id)
    assert task.complete
    assert task.have.complete
    assert task.signed.manifest.size == size
    assert task.manifest_name == task.signed.hash
    assert shop.content(task_id) == content
    assert shop.store.tree(shop.manifest(task_id)).root == task.signed.manifest.root
    assert shop.store.verify(task_id) == ()


@pytest.mark.parametrize("is_packed", [False, True])
def test_a_task_gets_another_name(shop: Shop, is_packed: bool) -> None:
    content = content_of(PIECE)
    if is_packed:
        old, other = shop.keep_packed(content, "old", "other")
    else:
        old, other = shop.keep(content, cid="old"), shop.keep(content, cid="other")
    signed = manifest_for(content, cid="new")
    shop.store.rename(old, signed)
    with pytest.raises(Conflict):
        shop.store.rename(other, signed)
    for _ in range(2):
        assert {task.task_id for task in shop.store.tasks()} == {signed.task_id, other}
        assert shop.content(signed.task_id) == shop.content(other) == content
        shop.reopen()


def test_new_content_takes_the_place_only_where_the_record_names_it(shop: Shop) -> None:
    old, new = content_of(2 * PIECE, seed=1), content_of(2 * PIECE, seed=2)
    shop.keep(old)
    staging = shop.store.stage()
    with closing(shop.disk.open(staging.data, "create")) as file:
        file.write_at(0, new)
    waiting = manifest_for(new, cid="coming:a")
    shop.store.adopt(staging, waiting, tree_of(new), coming_for=TASK)
    coming = shop.store.require(waiting.task_id)
    with pytest.raises(Conflict):
        shop.store.take_place(coming, manifest_for(old, generation=2), None)
    assert shop.content() == old
    for _ in range(2):  # The second call comes too late, and does nothing.
        shop.store.take_place(coming, manifest_for(new, generation=2), 1000)
        assert shop.content() == new
        assert shop.store.user_of(TASK, 2) == 1000
    assert [task.task_id for task in shop.store.tasks(unpublished=True)] == [TASK]
    assert names(shop) == ["2", "2.manifests"]


def test_an_empty_task_needs_no_other_node_to_come_back(shop: Shop) -> None:
    shop.keep(b"")
    shop.disk.remove(shop.store.data_path(TASK))
    with pytest.raises(IntegrityError):
        shop.store.open_data(shop.manifest())
    assert shop.store.verify(TASK) == ()
    assert shop.store.require(TASK).complete
    assert shop.content() == b""


@pytest.mark.parametrize("is_full", [False, True])
def test_a_linked_file_that_has_grown_waits_for_room(disk: SimDisk, is_full: bool) -> None:
    shop, content = Shop(disk, PurePath("/home")), content_of(2**20)
    path = shop.write_source("log", content)
    shop.keep_linked(path)
    with closing(disk.open(path, "write")) as file:
        file.write_at(len(content), b"more")
    with pytest.raises(IntegrityError):
        shop.store.open_data(shop.manifest())
    capacity_bytes = disk.medium.capacity_bytes
    disk.medium.capacity_bytes -= (disk.free_bytes(shop.root) - 2**19) if is_full else 0
    assert shop.store.verify(TASK) == ()
    task = shop.store.require(TASK)
    assert (task.complete, task.have.complete) == (not is_full, True)
    disk.medium.capacity_bytes = capacity_bytes
    shop.store.begin(task.signed, tree_of(content))
    shop.store.finish(TASK)
    assert shop.content() == content


def test_replaced_content_is_kept_until_the_next_one_is(shop: Shop) -> None:
    for number in range(3):
        content = content_of(PIECE, seed=number)
        replaced = shop.store.require(shop.keep(content))
        shop.store.set_aside(replaced, manifest_for(content, cid="earlier:a"))
        for _ in range(2):
            (earlier,) = shop.store.earlier().values()
            assert shop.store.earlier().keys() == {TASK}
            assert shop.store.tasks() == []
            assert shop.content(earlier.task_id) == content
            assert shop.store.used_bytes == earlier.disk_bytes
            shop.reopen()
        with pytest.raises(TaskNotFound):
            shop.store.set_aside(replaced, manifest_for(content, cid="earlier:a"))
        assert shop.store.earlier().keys() == {TASK}
    assert shop.store.next_to_verify(shop.now + 1) is None
    shop.disk.remove(shop.store.data_path(earlier.task_id))
    with pytest.raises(IntegrityError):
        shop.store.open_data(earlier.signed)
    assert shop.store.next_to_verify(shop.now + 1) is None, "nobody repairs it"
    shop.store.remove(earlier.task_id, "deleted")
    assert shop.store.earlier() == {}


@pytest.mark.parametrize("size", SIZES)
def test_a_download_resumes_where_a_killed_node_left_it(shop: Shop, size: int) -> None:
    content = content_of(size)
    signed, tree = manifest_for(content), tree_of(content)
    shop.store.begin(signed, tree)
    shop.download(content, signed, list(range(tree.piece_count // 2)))

    shop.reopen()
    shop.store.begin(signed, tree)
    task = shop.store.require(TASK)
    assert task.have.count == tree.piece_count // 2
    assert not task.complete
    shop.download(content, signed, list(task.have.missing()))
    shop.store.finish(TASK, check_digest=True)
    shop.reopen()
    assert shop.store.require(TASK).complete
    assert shop.content() == content


def test_a_download_with_missing_pieces_is_not_finished(shop: Shop) -> None:
    content = content_of(2 * PIECE)
    signed = manifest_for(content)
    shop.store.begin(signed, tree_of(content))
    shop.download(content, signed, [1])
    with pytest.raises(IntegrityError, match=r"lacks 1 piece\nhint"):
        shop.store.finish(TASK)


def accepted(shop: Shop, content: bytes) -> None:
    signed = manifest_for(content)
    shop.store.begin(signed, tree_of(content))
    shop.write(content, signed, list(range(tree_of(content).piece_count)))
    shop.store.accept(TASK, manifest_name=signed.hash)


def test_what_is_accepted_is_complete_and_not_yet_settled(shop: Shop) -> None:
    accepted(shop, content_of(3 * PIECE))
    task = shop.store.require(TASK)
    assert task.complete
    assert task.have.complete
    assert not task.settled
    assert task.durable.count == 0
    assert shop.store.verify(TASK) == ()
    assert not shop.store.require(TASK).settled, "to read bytes back makes nothing durable"
    shop.store.settle(TASK)
    task = shop.store.require(TASK)
    assert task.complete
    assert task.settled
    assert task.durable.complete


def test_what_is_not_settled_is_never_evicted(shop: Shop) -> None:
    accepted(shop, content_of(3 * PIECE))
    need_bytes = shop.store.quota_bytes
    assert shop.store.evictable(10**9, need_bytes) == ()
    assert not shop.store.evict(TASK, "spare")
    shop.store.settle(TASK)
    assert [one.task_id for one in shop.store.evictable(10**9, need_bytes)] == [TASK]
    assert shop.store.evict(TASK, "spare")


def test_it_can_be_removed_and_then_has_nothing_to_settle(shop: Shop) -> None:
    accepted(shop, content_of(3 * PIECE))
    shop.store.remove(TASK, "deleted")
    with pytest.raises(TaskNotFound):
        shop.store.settle(TASK)
    assert shop.store.find(TASK) is None


def test_bad_pieces_of_it_leave_what_is_durable(shop: Shop) -> None:
    content = content_of(3 * PIECE)
    signed = manifest_for(content)
    shop.store.begin(signed, tree_of(content))
    shop.download(content, signed, [0, 1])
    shop.write(content, signed, [2])
    shop.store.accept(TASK)
    with closing(shop.disk.open(shop.store.data_path(TASK), "write")) as file:
        file.write_at(0, b"rot")
    assert shop.store.verify(TASK) == (0,)
    task = shop.store.require(TASK)
    assert not task.complete
    assert list(task.have) == [1]


def test_a_start_at_which_the_disk_does_not_sync_leaves_it_to_the_next_one(disk: SimDisk) -> None:
    shop, content = Shop(disk, PurePath("/home")), content_of(3 * PIECE)
    accepted(shop, content)
    disk.fail_next("sync", count=10)
    shop.reopen()
    assert shop.store.require(TASK).complete
    assert not shop.store.require(TASK).settled
    disk.medium.defects.clear()
    shop.reopen()
    assert shop.store.require(TASK).settled
    assert shop.content() == content


@pytest.mark.parametrize(("code", "error"), [(errno.EIO, OSError), (errno.ENOSPC, NoSpace)])
def test_a_failed_sync_makes_it_partial_again(code: int, error: type[Exception]) -> None:
    """Some file systems find out only then that there is no room."""
    disk = SimDisk()
    shop = Shop(disk, PurePath("/home"))
    accepted(shop, content_of(3 * PIECE))
    disk.fail_next("sync", code, count=10)
    with pytest.raises(error):
        shop.store.settle(TASK)
    assert not shop.store.require(TASK).complete
    assert shop.store.require(TASK).have.count == 0


def test_a_publisher_that_names_a_false_digest_is_found_out(shop: Shop) -> None:
    content = content_of(2 * PIECE)
    cid = f"sha256:{'0' * 64}"
    lie = manifest_for(content, cid=cid, digest=cid)
    shop.store.begin(lie, tree_of(content))
    shop.download(content, lie, [0, 1])
    with pytest.raises(IntegrityError, match="does not match the digest"):
        shop.store.finish(lie.task_id)
    assert not shop.store.require(lie.task_id).complete


@pytest.mark.parametrize("generation", [1, 2])
def test_pieces_of_a_replaced_content_are_never_claimed_for_the_new_one(
    shop: Shop, generation: int
) -> None:
    """Of two imports at the same time one wins. Then both contents have the same generation."""
    old, new = content_of(2 * PIECE, seed=1), content_of(2 * PIECE, seed=2)
    shop.store.begin(manifest_for(old), tree_of(old))
    with closing(shop.store.open_data(shop.manifest())) as slow_download:
        shop.store.begin(manifest_for(new, generation=generation), tree_of(new))
        slow_download.write_at(0, old[:PIECE])
        with pytest.raises(TaskNotFound):
            shop.store.mark(TASK, [0], manifest_name=manifest_for(old).hash)
    assert shop.store.require(TASK).have.count == 0
    assert shop.content() == bytes(2 * PIECE)


def test_nor_if_it_is_replaced_while_the_disk_syncs_its_pieces(disk: SimDisk) -> None:
    shop = Shop(disk, PurePath("/home"))
    old, new = content_of(2 * PIECE, seed=1), content_of(2 * PIECE, seed=2)
    shop.store.begin(manifest_for(old), tree_of(old))

    def replace_task(*_change: object) -> None:
        disk.medium.observer = None
        shop.store.begin(manifest_for(new, generation=2), tree_of(new))

    disk.medium.observer = replace_task
    shop.store.mark(TASK, [0], manifest_name=manifest_for(old).hash)
    assert shop.store.require(TASK).generation == 2
    assert shop.store.require(TASK).have.count == 0


@pytest.mark.parametrize("is_lost", [False, True])
def test_an_import_that_is_replaced_while_the_disk_syncs_it_changes_no_other(
    disk: SimDisk, is_lost: bool
) -> None:
    shop, new = Shop(disk, PurePath("/home")), content_of(2 * PIECE, seed=2)
    signed = manifest_for(new, generation=2)

    def replace_task(kind: str, *_change: object) -> None:
        if kind == "sync":
            disk.medium.observer = None
            shop.store.begin(signed, tree_of(new))
            shop.write(new, signed, [0, 1])
            shop.store.accept(TASK)
            if is_lost:
                disk.fail_next("sync", count=10)

    disk.medium.observer = replace_task
    with pytest.raises(OSError, match="error") if is_lost else nullcontext():
        shop.keep(content_of(2 * PIECE, seed=1))
    task = shop.store.require(TASK)
    assert (task.generation, task.complete, task.settled) == (2, True, False)
    assert shop.content() == new


def test_a_later_manifest_with_another_digest_is_checked_anew(shop: Shop) -> None:
    content = content_of(2 * PIECE)
    shop.keep(content)
    shop.store.begin(
        manifest_for(content, generation=2, digest=f"sha256:{0:064}"), tree_of(content)
    )
    assert not shop.store.require(TASK).complete
    with pytest.raises(IntegrityError, match="incorrect digest"):
        shop.store.finish(TASK, check_digest=True)


def test_a_file_that_was_changed_is_not_accepted(shop: Shop) -> None:
    content = content_of(2 * PIECE)
    signed = manifest_for(content)
    shop.store.begin(signed, tree_of(content))
    shop.write(content, signed, [0, 1])
    with closing(shop.disk.open(shop.store.data_path(TASK), "write")) as file:
        file.truncate(1)
    with pytest.raises(IntegrityError):
        shop.store.open_data(shop.manifest())
    with pytest.raises(IntegrityError, match="changed during verification"):
        shop.store.accept(TASK)


def test_the_same_pieces_under_a_later_header_are_kept(shop: Shop) -> None:
    content = content_of(2 * PIECE)
    shop.keep(content)
    later = manifest_for(content, generation=2)
    shop.store.begin(later, tree_of(content))
    shop.reopen()
    assert shop.store.require(TASK).generation == 2
    assert shop.store.require(TASK).complete
    shop.store.begin(manifest_for(content), tree_of(content))
    assert shop.store.require(TASK).generation == 2


def test_a_renewal_is_not_taken_back_by_an_earlier_word_of_the_same_manifest(shop: Shop) -> None:
    content = content_of(2 * PIECE)
    first = manifest_for(content, expires_at=2000)
    shop.store.begin(first, tree_of(content))
    renewed = renew_manifest(first, 3000, 1, PUBLISHER)
    for signed in (renewed, first):
        shop.store.begin(signed, tree_of(content))
        assert shop.store.require(TASK).signed == renewed


def test_other_content_is_refused_while_the_old_stands(shop: Shop) -> None:
    shop.keep(content_of(PIECE, seed=1))
    with pytest.raises(Conflict):
        shop.keep(content_of(PIECE, seed=2))
    other = content_of(PIECE, seed=3)
    shop.store.budget.quota_bytes = 0  # that it has no room would tell the user nothing
    with pytest.raises(Conflict):
        shop.store.begin(manifest_for(other), tree_of(other))
    assert shop.content() == content_of(PIECE, seed=1)


def test_an_unpublished_task_is_not_shown(shop: Shop) -> None:
    content = content_of(10)
    staging = shop.store.stage()
    with closing(shop.disk.open(staging.data, "create")) as file:
        file.write_at(0, content)
    shop.store.adopt(staging, manifest_for(content), tree_of(content))
    assert shop.store.tasks() == []
    assert len(shop.store.tasks(unpublished=True)) == 1
    shop.store.mark_published(TASK)
    shop.reopen()
    assert len(shop.store.tasks()) == 1


def test_adopted_content_takes_the_header_that_the_replicas_settled_on(shop: Shop) -> None:
    content = content_of(2 * PIECE)
    staging = shop.store.stage()
    with closing(shop.disk.open(staging.data, "create")) as file:
        file.write_at(0, content)
    shop.store.adopt(staging, manifest_for(content), tree_of(content), pinned=True)
    settled = manifest_for(content, generation=4)
    shop.store.adopt(staging, settled, tree_of(content), published=True)
    shop.reopen()
    task = shop.store.require(TASK)
    assert (task.signed.hash, task.published, task.pinned) == (settled.hash, True, True)
    assert task.complete
    assert shop.content() == content


def test_a_manifest_that_does_not_fit_is_refused(shop: Shop) -> None:
    staging = shop.store.stage()
    with closing(shop.disk.open(staging.data, "create")) as file:
        file.write_at(0, b"short")
    with pytest.raises(IntegrityError):
        shop.store.adopt(staging, manifest_for(b"longer"), tree_of(b"longer"))
    with pytest.raises(IntegrityError):
        shop.store.begin(manifest_for(b"longer"), DigestTree(bytes(32)))
    staging.discard()
    assert shop.store.tasks(unpublished=True) == []


def test_bit_rot_is_found_and_the_rest_kept(shop: Shop) -> None:
    content = content_of(3 * PIECE)
    shop.keep(content)
    with closing(shop.disk.open(shop.store.data_path(TASK), "write")) as file:
        file.write_at(PIECE + 5, b"rot")
    assert shop.store.verify(TASK) == (1,)
    assert shop.store.verify(TASK) == ()
    task = shop.store.require(TASK)
    assert task.damaged
    assert list(task.have) == [0, 2]
    assert not task.complete

    signed = task.signed
    shop.store.begin(signed, tree_of(content))
    shop.download(content, signed, [1])
    shop.store.finish(TASK)
    assert shop.content() == content


def test_a_task_stays_damaged_until_its_last_piece_is_mended(shop: Shop) -> None:
    content = content_of(3 * PIECE)
    shop.keep(content)
    with closing(shop.disk.open(shop.store.data_path(TASK), "write")) as file:
        file.write_at(0, bytes(2 * PIECE))
    assert shop.store.verify(TASK) == (0, 1)
    shop.download(content, shop.store.require(TASK).signed, [1])
    assert shop.store.verify(TASK) == ()
    assert shop.store.require(TASK).damaged


def test_only_pieces_that_the_disk_cannot_read_back_are_given_up(disk: SimDisk) -> None:
    shop = Shop(disk, PurePath("/home"))
    shop.keep(content_of(2 * PIECE))
    disk.fail_next("read", errno.ENOMEM, count=2)
    with pytest.raises(OSError, match="memory"):
        shop.store.verify(TASK)
    assert shop.store.require(TASK).complete
    disk.fail_next("read", errno.EIO, count=2)
    assert shop.store.verify(TASK) == (0, 1)


def test_a_piece_is_not_given_up_because_memory_runs_out_while_it_is_read(
    disk: SimDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(disk, PurePath("/home"))
    shop.keep(content_of(2 * PIECE))

    def fail(*_: object) -> bytes:
        raise OSError(errno.ENOMEM, "no memory")

    monkeypatch.setattr(scrub, "_digest", fail)
    with pytest.raises(OSError, match="memory"):
        shop.store.verify(TASK)
    assert shop.store.require(TASK).complete


@pytest.mark.parametrize("damage", ["gone", "shorter"])
def test_a_damaged_data_file_is_never_served_and_can_be_mended(shop: Shop, damage: str) -> None:
    content = content_of(2 * PIECE)
    shop.keep(content)
    path = shop.store.data_path(TASK)
    if damage == "gone":
        shop.disk.remove(path)
    else:
        with closing(shop.disk.open(path, "write")) as file:
            file.truncate(PIECE)
    with pytest.raises(IntegrityError):
        shop.store.open_data(shop.manifest())
    assert not shop.store.require(TASK).complete
    signed = shop.store.require(TASK).signed
    shop.store.begin(signed, tree_of(content))
    shop.download(content, signed, list(shop.store.require(TASK).have.missing()))
    shop.store.finish(TASK)
    assert shop.content() == content


def test_a_damaged_pack_is_not_read(shop: Shop) -> None:
    """Of a pack only the length tells that it was changed."""
    (task_id,) = shop.keep_packed(b"x", "packed")
    with closing(shop.disk.open(shop.store.data_path(task_id), "write")) as file:
        file.truncate(0)
    with pytest.raises(IntegrityError):
        shop.store.open_data(shop.manifest(task_id))
    with closing(shop.store.open_packs()) as packs, pytest.raises(IntegrityError):
        shop.store.read_whole(shop.manifest(task_id), packs)


def test_damaged_piece_digests_are_computed_from_good_content(shop: Shop) -> None:
    content = content_of(2 * PIECE)
    shop.keep(content)
    _damage_digests(shop)
    assert shop.store.verify(TASK) == ()
    assert shop.store.tree(shop.manifest()).digests == tree_of(content).digests


def test_damaged_piece_digests_of_damaged_content_are_replaced_by_a_download(shop: Shop) -> None:
    content = content_of(2 * PIECE)
    shop.keep(content)
    _damage_digests(shop)
    with closing(shop.disk.open(shop.store.data_path(TASK), "write")) as file:
        file.write_at(PIECE, b"rot")
    assert shop.store.verify(TASK) == (0, 1)
    signed = shop.store.require(TASK).signed
    shop.store.begin(signed, tree_of(content))
    shop.download(content, signed, [0, 1])
    shop.store.finish(TASK)
    assert shop.store.tree(shop.manifest()).digests == tree_of(content).digests


def _damage_digests(shop: Shop) -> None:
    manifests = shop.store.data_path(TASK).with_name("1.manifests")
    with closing(shop.disk.open(manifests, "write")) as file:
        file.truncate(3)
    with pytest.raises(IntegrityError):
        shop.store.tree(shop.manifest())


def test_a_damaged_index_is_rebuilt_from_the_content(shop: Shop) -> None:
    content = content_of(3 * PIECE)
    shop.keep(content)
    shop.store.close()
    with closing(shop.disk.open(shop.root / "store" / "index", "write")) as file:
        file.write_at(0, b"garbage garbage garbage")
    shop.reopen()
    task = shop.store.require(TASK)
    assert task.suspect
    assert not task.complete
    assert shop.store.next_to_verify(shop.now) == TASK
    with pytest.raises(IntegrityError):
        shop.store.open_data(shop.manifest())
    assert shop.store.verify(TASK) == ()
    assert shop.store.require(TASK).complete
    assert shop.content() == content


def test_a_removed_task_is_gone_but_open_files_stay_readable(shop: Shop) -> None:
    content = content_of(PIECE)
    shop.keep(content)
    signed = shop.manifest()
    with shop.store.using(TASK), closing(shop.store.open_data(signed)) as file:
        assert shop.store.remove(TASK, "deleted") > 0
        assert shop.store.find(TASK) is None
        assert file.read_at(0, PIECE) == content
        with pytest.raises(TaskNotFound):
            shop.store.open_data(signed)
    shop.store.tidy()
    assert shop.disk.list_dir(shop.root / "store" / "content") == []
    assert shop.store.used_bytes == 0
    assert shop.store.remove(TASK, "deleted") == 0


def test_a_deleted_generation_never_comes_back(shop: Shop) -> None:
    content = content_of(PIECE)
    shop.keep(content)
    signed = shop.store.require(TASK).signed
    tombstone = tombstone_of(signed, 50)
    shop.store.remember_tombstone(tombstone)
    assert shop.store.find(TASK) is None

    shop.reopen()
    assert shop.store.dead_generation(TASK) == 1
    assert shop.store.tombstone(TASK, signed.manifest.cluster_id) == tombstone
    with pytest.raises(TaskNotFound):
        shop.store.begin(signed, tree_of(content))
    with pytest.raises(TaskNotFound):
        shop.keep(content)

    assert shop.store.compact_tombstones(before=100) == 1
    shop.reopen()
    assert shop.store.tombstone(TASK, signed.manifest.cluster_id) is None
    assert shop.store.dead_generation(TASK) == 1
    shop.keep(content, generation=2)
    assert shop.content() == content
    shop.store.remember_tombstone(tombstone)
    assert shop.store.find(TASK) is not None


@pytest.mark.parametrize("published", [False, True])
def test_a_start_ends_a_deletion_that_was_cut_off(shop: Shop, published: bool) -> None:
    content = content_of(10)
    signed, staging = manifest_for(content), shop.store.stage()
    with closing(shop.disk.open(staging.data, "create")) as file:
        file.write_at(0, content)
    shop.store.adopt(staging, signed, tree_of(content), published=published)
    shop.store.remember_deletion(tombstone_of(signed))
    shop.reopen()
    assert shop.store.find(TASK) is None


def test_pinning_and_uses_outlive_the_process(shop: Shop) -> None:
    shop.keep(b"x")
    shop.store.pin(TASK)
    shop.store.touch(TASK, 5000.0)
    shop.store.tidy()
    shop.reopen()
    assert shop.store.require(TASK).pinned
    assert shop.store.require(TASK).last_use == 5000.0
    shop.store.unpin(TASK)
    assert not shop.store.require(TASK).pinned


def test_each_use_counts_however_soon_it_follows(shop: Shop) -> None:
    shop.keep(b"x")
    for now in (5000.0, 5000.1):
        shop.store.touch(TASK, now)
        assert shop.store.require(TASK).last_use == now


def test_uses_are_written_in_the_order_in_which_they_came(shop: Shop) -> None:
    tasks = shop.keep_packed(b"x", *(f"task {number}" for number in range(20)))
    for task_id in tasks[::-1]:
        shop.store.touch(task_id, 5000.0)
    shop.store.tidy()
    shop.store.close()
    written: list[bytes] = []
    journal = Journal.open(
        shop.disk, shop.root / "store" / "index", lambda key, _value: written.append(key[1:])
    )
    journal.close()
    assert written[-20:] == tasks[::-1]


def test_tasks_that_want_more_copies_are_found_without_decoding_manifests(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    def decoded(*_parts: bytes) -> SignedManifest:
        raise AssertionError("a manifest was decoded")

    shop.keep(b"x", cid="one copy will do")
    shop.keep(b"x", cid="three", copies=3)
    shop.keep(b"x", cid="gone", copies=2)
    shop.store.remove(derive_task_id("gone", ""), "deleted")
    monkeypatch.setattr(catalogue, "_opened", decoded)
    shop.reopen()
    (found,) = shop.store.replicated()
    assert (found.task_id, found.copies) == (derive_task_id("three", ""), 3)


def test_a_late_write_does_not_take_back_a_use(shop: Shop) -> None:
    shop.keep(b"x")
    shop.store.touch(TASK, 5000.0)
    shop.store.touch(TASK, 4000.0)
    shop.store.pin(TASK)
    assert shop.store.require(TASK).last_use == 5000.0


def test_nobody_is_told_to_delete_tasks_for_a_file_that_is_larger_than_the_quota(
    shop: Shop,
) -> None:
    shop.config = StoreConfig(quota_bytes=10 * PIECE)
    shop.reopen()
    shop.keep(b"x")
    for size_bytes, can_help in ((10 * PIECE, True), (10 * PIECE + 1, False)):
        with pytest.raises(NoSpace) as full:
            shop.store.budget.check(size_bytes)
        assert ("delete" in full.value.hint) == can_help


def test_the_quota_is_kept(shop: Shop) -> None:
    shop.config = StoreConfig(quota_bytes=10 * PIECE)
    shop.reopen()
    shop.store.budget.check(10 * PIECE)
    with pytest.raises(NoSpace, match="quota"):
        shop.store.budget.check(10 * PIECE + 1)
    content = content_of(6 * PIECE)
    shop.store.begin(manifest_for(content), tree_of(content))
    assert shop.store.used_bytes == 6 * PIECE
    staging = shop.store.stage()
    with pytest.raises(NoSpace):
        staging.reserve(5 * PIECE)
    staging.reserve(4 * PIECE)
    assert shop.store.excess_bytes(1) == 1
    staging.discard()
    assert shop.store.excess_bytes(1) == 1 - 4 * PIECE


def test_the_room_of_unfinished_downloads_is_promised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(OsDisk(), tmp_path)
    monkeypatch.setattr(shop.disk, "free_bytes", lambda _path: 10 * PIECE)
    content = content_of(6 * PIECE)
    signed = manifest_for(content)
    shop.store.begin(signed, tree_of(content))
    for _ in range(2):
        shop.store.budget.check(4 * PIECE)
        with pytest.raises(NoSpace, match="on the disk"):
            shop.store.budget.check(4 * PIECE + 1)
        shop.reopen()
    with closing(shop.store.open_data(signed)) as file:
        file.write_at(0, content[: 2 * PIECE])
    shop.store.budget.check(6 * PIECE)
    shop.store.remove(signed.task_id, "deleted")
    shop.store.budget.check(10 * PIECE)


def test_a_download_needs_no_room_for_holes(shop: Shop) -> None:
    shop.config = StoreConfig(quota_bytes=2 * PIECE)
    shop.reopen()
    content = content_of(PIECE) + bytes(4 * PIECE) + content_of(PIECE)
    shop.store.begin(manifest_for(content), tree_of(content))
    with pytest.raises(NoSpace):
        shop.store.stage().reserve(1)


def test_the_default_quota_is_set_once(shop: Shop) -> None:
    shop.disk.remove(shop.root / "store")
    shop.config = StoreConfig()
    shop.reopen()
    first = shop.store.quota_bytes
    assert first == pytest.approx(0.8 * shop.disk.free_bytes(shop.root), rel=0.05)
    shop.keep(content_of(50 * PIECE))
    shop.reopen()
    assert shop.store.quota_bytes == first


def test_a_newer_store_is_refused_and_left_alone(shop: Shop) -> None:
    shop.keep(b"x")
    shop.store.close()
    path = shop.root / "store" / "format.json"
    shop.disk.remove(path)
    with closing(shop.disk.open(path, "create")) as file:
        file.write_at(0, b'{"format": 4, "more": true}')
    with pytest.raises(UnsupportedVersion, match="format 4"):
        shop.reopen()


def test_strange_files_are_removed_and_paths_are_numbers(shop: Shop) -> None:
    task_id = shop.keep(b"x", cid="../../etc/passwd")
    content = shop.root / "store" / "content"
    assert shop.store.data_path(task_id) == content / "1"
    strays = ("stray", "7", "8.manifests", "1.manifests.new", "01")
    for name in strays:
        shop.write_source(f"store/content/{name}", b"x")
    shop.reopen()
    assert shop.disk.list_dir(content) == ["1", "1.manifests"]
    assert shop.content(task_id) == b"x"


def test_a_task_whose_file_is_gone_is_forgotten(shop: Shop) -> None:
    shop.keep(b"x")
    shop.disk.remove(shop.store.data_path(TASK).parent)
    shop.reopen()
    assert shop.store.find(TASK) is None
    assert shop.store.used_bytes == 0


def test_many_workers_at_once_lose_no_mark(os_shop: Shop) -> None:
    content = content_of(40 * PIECE)
    signed = manifest_for(content)
    os_shop.store.begin(signed, tree_of(content))

    def fetch(index: int) -> None:
        os_shop.download(content, signed, [index])
        os_shop.store.touch(TASK, 2000.0 + 2 * index)

    with ThreadPoolExecutor(8) as workers:
        list(workers.map(fetch, range(40)))
    os_shop.store.finish(TASK, check_digest=True)
    assert os_shop.content() == content
    assert os_shop.store.require(TASK).last_use >= 2000.0


def test_a_task_that_wanted_copies_is_not_looked_for_once_it_is_gone(shop: Shop) -> None:
    shop.keep(b"x", copies=2)
    assert [task.task_id for task in shop.store.replicated()] == [TASK]
    shop.store.remove(TASK, "deleted")
    assert shop.store.replicated() == []


@pytest.fixture
def disk() -> SimDisk:
    return SimDisk()


def names(shop: Shop) -> list[str]:
    return shop.disk.list_dir(shop.root / "store" / "content")


def test_an_import_that_cannot_be_synced_leaves_nothing_and_can_be_repeated(disk: SimDisk) -> None:
    shop, content = Shop(disk, PurePath("/home")), content_of(2 * PIECE)
    shop.config = StoreConfig(quota_bytes=3 * PIECE)
    shop.reopen()
    for _ in range(3):
        disk.fail_next("sync")
        with pytest.raises(OSError, match="error"):
            shop.keep(content)
        assert shop.store.find(TASK) is None
        assert names(shop) == []
        assert shop.store.excess_bytes(3 * PIECE) == 0
    shop.keep(content)
    assert shop.content() == content


def test_a_copy_stays_if_its_replacement_cannot_be_synced(disk: SimDisk) -> None:
    shop, content = Shop(disk, PurePath("/home")), content_of(2 * PIECE)
    shop.keep(content)
    for _ in range(2):
        disk.fail_next("sync")
        with pytest.raises(OSError, match="error"):
            shop.keep(content)
        assert names(shop) == ["1", "1.manifests"]
    shop.reopen()
    assert shop.store.require(TASK).settled
    assert shop.content() == content


def test_a_second_import_keeps_the_pin_of_the_first(shop: Shop) -> None:
    for pinned in (True, False):
        shop.keep(content_of(PIECE), pinned=pinned)
        assert shop.store.require(TASK).pinned
    assert names(shop) == ["2", "2.manifests"]


def test_what_the_disk_does_not_remove_is_still_there(disk: SimDisk) -> None:
    shop, content = Shop(disk, PurePath("/home")), content_of(2 * PIECE)
    shop.keep(content)
    used_bytes = shop.store.used_bytes
    disk.fail_next("remove")
    with pytest.raises(OSError, match="error"):
        shop.store.remove(TASK, "deleted")
    assert shop.store.used_bytes == used_bytes
    for _ in range(2):
        assert shop.content() == content
        shop.reopen()
    assert shop.store.remove(TASK, "deleted") == used_bytes
    assert names(shop) == []


@pytest.mark.parametrize("next_step", [lambda shop: shop.store.tidy(), Shop.reopen])
def test_a_deletion_counts_even_if_the_disk_does_not_remove_the_content(
    disk: SimDisk, next_step: Callable[[Shop], None]
) -> None:
    shop = Shop(disk, PurePath("/home"))
    shop.keep(b"x")
    disk.fail_next("remove")
    shop.store.remember_tombstone(tombstone_of(shop.store.require(TASK).signed, 50))
    assert shop.store.find(TASK) is None
    next_step(shop)
    assert shop.store.find(TASK) is None
    assert names(shop) == []


def test_a_user_who_fails_still_leaves(shop: Shop) -> None:
    shop.keep(b"x")
    with pytest.raises(ZeroDivisionError), shop.store.using(TASK), shop.store.using(TASK):
        raise ZeroDivisionError
    assert shop.store.evict(TASK, "spare")


def test_a_download_writes_only_into_a_file_of_the_store(shop: Shop) -> None:
    """A damaged linked task is copied before a download, so the file of the user never changes."""
    content = content_of(3 * PIECE)
    path = shop.write_source("source", content)
    shop.keep_linked(path)
    assert shop.store.used_bytes == 0, "the room is the user's"
    edited = content[:PIECE] + bytes(PIECE) + content[2 * PIECE :]
    with closing(shop.disk.open(path, "write")) as file:
        file.write_at(0, edited)
    with pytest.raises(IntegrityError):
        shop.store.open_data(shop.manifest())
    signed = shop.store.require(TASK).signed
    shop.store.begin(signed, tree_of(content))
    assert list(shop.store.require(TASK).have) == [0, 2]
    shop.download(content, signed, [1])
    shop.store.finish(TASK)
    assert shop.content() == content
    assert shop.read(path) == edited
    assert shop.store.require(TASK).disk_bytes == len(content)


def test_a_linked_file_that_is_edited_after_its_check_gives_no_bad_piece(shop: Shop) -> None:
    content = content_of(3 * PIECE)
    path = shop.write_source("source", content)
    shop.keep_linked(path)
    with closing(shop.disk.open(path, "write")) as file:
        file.write_at(PIECE, bytes(PIECE))
        with pytest.raises(IntegrityError):
            shop.store.open_data(shop.manifest())
        assert shop.store.verify(TASK) == (1,)
        file.write_at(0, bytes(PIECE))
    shop.store.begin(shop.store.require(TASK).signed, tree_of(content))
    assert list(shop.store.require(TASK).have) == [2]


def test_a_task_that_is_replaced_while_it_is_copied_stays_replaced(disk: SimDisk) -> None:
    shop, old, new = Shop(disk, PurePath("/home")), content_of(PIECE), content_of(PIECE, seed=2)
    shop.keep_packed(old, "a cid", "other")
    disk.flip_bit(shop.store.data_path(TASK), 0)
    assert shop.store.verify(TASK) == (0,)

    def replace_task(kind: str, *_change: object) -> None:
        if kind == "sync":
            disk.medium.observer = None
            shop.keep(new, generation=2)

    disk.medium.observer = replace_task
    with pytest.raises(TaskNotFound, match="was replaced"):
        shop.store.begin(manifest_for(old), tree_of(old))
    assert shop.content() == new


@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o444), (0o077, 0o400), (0o777, 0o400)])
def test_a_linked_file_can_be_read_by_those_whom_the_umask_allows(
    shop: Shop, umask: int, mode: int
) -> None:
    shop.keep(content_of(PIECE))
    shop.share(TASK, umask).close()
    stamp = shop.disk.stat(shop.store.data_path(TASK))
    assert stamp is not None
    assert stamp.mode & 0o777 == mode
    with pytest.raises(PermissionError) if mode != 0o400 else nullcontext():
        shop.share(TASK, 0o077).close()


def test_a_program_can_be_linked_again_and_stays_one(shop: Shop) -> None:
    shop.keep(content_of(PIECE), executable=True)
    for _ in range(2):
        shop.share(TASK, 0o022).close()
    stamp = shop.disk.stat(shop.store.data_path(TASK))
    assert stamp is not None
    assert stamp.mode & 0o777 == 0o555


def test_a_linked_file_that_was_edited_is_not_trusted(disk: SimDisk) -> None:
    shop = Shop(disk, PurePath("/home"))
    shop.keep(content_of(PIECE))

    shop.share(TASK).close()
    assert shop.store.verify(TASK) == ()
    shop.store.open_data(shop.manifest()).close()
    with closing(disk.open(shop.store.data_path(TASK), "write")) as file:
        file.write_at(0, b"edited")
    with pytest.raises(IntegrityError):
        shop.store.open_data(shop.manifest())
    assert shop.store.verify(TASK) == (0,)


@pytest.mark.parametrize("content", [content_of(2 * PIECE + 1), b""])
def test_a_linked_file_that_has_grown_still_gives_its_content(shop: Shop, content: bytes) -> None:
    """As a log does."""
    path = shop.write_source("log", content)
    shop.keep_linked(path)
    with closing(shop.disk.open(path, "write")) as file:
        file.write_at(len(content), b"more")
    with pytest.raises(IntegrityError):
        shop.store.open_data(shop.manifest())
    assert shop.store.verify(TASK) == ()
    assert shop.store.require(TASK).complete
    assert shop.content() == content
    assert shop.read(path) == content + b"more"


def test_a_link_that_failed_does_not_stand_in_the_way_of_a_repair(disk: SimDisk) -> None:
    """A node without root's rights cannot write to a file that is read-only."""
    shop, content = Shop(disk, PurePath("/home")), content_of(PIECE)
    shop.keep(content)
    disk.fail_next("write")
    with pytest.raises(OSError, match="error"):
        shop.share(TASK)
    disk.flip_bit(shop.store.data_path(TASK), 0)
    assert shop.store.verify(TASK) == (0,)
    shop.store.begin(manifest_for(content), tree_of(content))
    stamp = disk.stat(shop.store.data_path(TASK))
    assert stamp is not None
    assert stamp.mode & 0o200


def test_a_task_that_was_removed_during_its_import_is_not_claimed(shop: Shop) -> None:
    content = content_of(PIECE)
    staging = shop.store.stage()
    with closing(shop.disk.open(staging.data, "create")) as file:
        file.write_at(0, content)
    shop.store.adopt(staging, manifest_for(content), tree_of(content))
    shop.store.remove(TASK, "deleted")
    with pytest.raises(TaskNotFound, match="during its import"):
        shop.store.adopt(staging, manifest_for(content), tree_of(content))
    staging.discard()
    assert names(shop) == []


def test_the_task_that_was_not_verified_for_longest_is_next(shop: Shop) -> None:
    tasks = {}
    for now, cid in ((1000.0, "first"), (1001.0, "second"), (1002.0, "third")):
        shop.now = now
        tasks[cid] = shop.keep(content_of(PIECE), cid=cid)
    assert shop.store.next_to_verify(1000.0) is None
    assert shop.store.next_to_verify(1000.1) == tasks["first"]
    assert shop.store.next_to_verify(2000.0, skip=[tasks["first"]]) == tasks["second"]
    shop.now = 1003.0
    shop.store.verify(tasks["first"])
    assert shop.store.next_to_verify(2000.0) == tasks["second"]
    with closing(shop.disk.open(shop.store.data_path(tasks["third"]), "write")) as file:
        file.truncate(1)
    with pytest.raises(IntegrityError):
        shop.store.open_data(shop.manifest(tasks["third"]))
    assert shop.store.next_to_verify(0.0) == tasks["third"], "a suspect task comes first"


@pytest.mark.parametrize("way", ["download", "import", "pack"])
def test_durable_copy_survives_power_loss(disk: SimDisk, way: str) -> None:
    shop, content = Shop(disk, PurePath("/")), content_of(3 * PIECE)
    if way == "download":
        accepted(shop, content)
        shop.store.settle(TASK)
    elif way == "import":
        shop.keep(content)
    else:
        shop.keep_packed(content, "packed")
    (task,) = shop.store.tasks()
    assert task.settled
    restarted = Shop(disk.crash(), PurePath("/"))
    assert restarted.store.require(task.task_id).complete
    assert restarted.content(task.task_id) == content
