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
    build_digest_tree,
    make_signed_tombstone,
    manifest_for,
    random_content,
)
from tests.transfer.samples import StoreHarness

SIZES = [0, 1, PIECE - 1, PIECE, PIECE + 1, 3 * PIECE]


@pytest.mark.parametrize("size", SIZES)
def test_an_import_is_complete_and_stays(harness: StoreHarness, size: int) -> None:
    content = random_content(size)
    task_id = harness.import_bytes(content)
    harness.store.close()
    harness.reopen()
    task = harness.store.require(task_id)
    assert task.complete
    assert task.have.complete
    assert task.signed.manifest.size == size
    assert task.manifest_name == task.signed.hash
    assert harness.content(task_id) == content
    assert harness.store.tree(harness.manifest(task_id)).root == task.signed.manifest.root
    assert harness.store.verify(task_id) == ()


@pytest.mark.parametrize("is_packed", [False, True])
def test_a_task_gets_another_name(harness: StoreHarness, is_packed: bool) -> None:
    content = random_content(PIECE)
    if is_packed:
        old, other = harness.import_batch(content, "old", "other")
    else:
        old, other = (
            harness.import_bytes(content, cid="old"),
            harness.import_bytes(content, cid="other"),
        )
    signed = manifest_for(content, cid="new")
    harness.store.rename(old, signed)
    with pytest.raises(Conflict):
        harness.store.rename(other, signed)
    for _ in range(2):
        assert {task.task_id for task in harness.store.tasks()} == {signed.task_id, other}
        assert harness.content(signed.task_id) == harness.content(other) == content
        harness.reopen()


def test_new_content_takes_the_place_only_where_the_record_names_it(harness: StoreHarness) -> None:
    old, new = random_content(2 * PIECE, seed=1), random_content(2 * PIECE, seed=2)
    harness.import_bytes(old)
    staging = harness.store.stage()
    with closing(harness.disk.open(staging.data, "create")) as file:
        file.write_at(0, new)
    waiting = manifest_for(new, cid="coming:a")
    harness.store.adopt(staging, waiting, build_digest_tree(new), coming_for=TASK)
    coming = harness.store.require(waiting.task_id)
    with pytest.raises(Conflict):
        harness.store.take_place(coming, manifest_for(old, generation=2), None)
    assert harness.content() == old
    for _ in range(2):  # The second call comes too late, and does nothing.
        harness.store.take_place(coming, manifest_for(new, generation=2), 1000)
        assert harness.content() == new
        assert harness.store.user_of(TASK, 2) == 1000
    assert [task.task_id for task in harness.store.tasks(unpublished=True)] == [TASK]
    assert names(harness) == ["2", "2.manifests"]


def test_an_empty_task_needs_no_other_node_to_come_back(harness: StoreHarness) -> None:
    harness.import_bytes(b"")
    harness.disk.remove(harness.store.data_path(TASK))
    with pytest.raises(IntegrityError):
        harness.store.open_data(harness.manifest())
    assert harness.store.verify(TASK) == ()
    assert harness.store.require(TASK).complete
    assert harness.content() == b""


@pytest.mark.parametrize("is_full", [False, True])
def test_a_linked_file_that_has_grown_waits_for_room(disk: SimDisk, is_full: bool) -> None:
    harness, content = StoreHarness(disk, PurePath("/home")), random_content(2**20)
    path = harness.write_source("log", content)
    harness.import_linked(path)
    with closing(disk.open(path, "write")) as file:
        file.write_at(len(content), b"more")
    with pytest.raises(IntegrityError):
        harness.store.open_data(harness.manifest())
    capacity_bytes = disk.medium.capacity_bytes
    disk.medium.capacity_bytes -= (disk.free_bytes(harness.root) - 2**19) if is_full else 0
    assert harness.store.verify(TASK) == ()
    task = harness.store.require(TASK)
    assert (task.complete, task.have.complete) == (not is_full, True)
    disk.medium.capacity_bytes = capacity_bytes
    harness.store.begin(task.signed, build_digest_tree(content))
    harness.store.finish(TASK)
    assert harness.content() == content


def test_replaced_content_is_kept_until_the_next_one_is(harness: StoreHarness) -> None:
    for number in range(3):
        content = random_content(PIECE, seed=number)
        replaced = harness.store.require(harness.import_bytes(content))
        harness.store.set_aside(replaced, manifest_for(content, cid="earlier:a"))
        for _ in range(2):
            (earlier,) = harness.store.earlier().values()
            assert harness.store.earlier().keys() == {TASK}
            assert harness.store.tasks() == []
            assert harness.content(earlier.task_id) == content
            assert harness.store.used_bytes == earlier.disk_bytes
            harness.reopen()
        with pytest.raises(TaskNotFound):
            harness.store.set_aside(replaced, manifest_for(content, cid="earlier:a"))
        assert harness.store.earlier().keys() == {TASK}
    assert harness.store.next_to_verify(harness.now + 1) is None
    harness.disk.remove(harness.store.data_path(earlier.task_id))
    with pytest.raises(IntegrityError):
        harness.store.open_data(earlier.signed)
    assert harness.store.next_to_verify(harness.now + 1) is None, "nobody repairs it"
    harness.store.remove(earlier.task_id, "deleted")
    assert harness.store.earlier() == {}


@pytest.mark.parametrize("size", SIZES)
def test_a_download_resumes_where_a_killed_node_left_it(harness: StoreHarness, size: int) -> None:
    content = random_content(size)
    signed, tree = manifest_for(content), build_digest_tree(content)
    harness.store.begin(signed, tree)
    harness.download(content, signed, list(range(tree.piece_count // 2)))

    harness.reopen()
    harness.store.begin(signed, tree)
    task = harness.store.require(TASK)
    assert task.have.count == tree.piece_count // 2
    assert not task.complete
    harness.download(content, signed, list(task.have.missing()))
    harness.store.finish(TASK, check_digest=True)
    harness.reopen()
    assert harness.store.require(TASK).complete
    assert harness.content() == content


def test_a_download_with_missing_pieces_is_not_finished(harness: StoreHarness) -> None:
    content = random_content(2 * PIECE)
    signed = manifest_for(content)
    harness.store.begin(signed, build_digest_tree(content))
    harness.download(content, signed, [1])
    with pytest.raises(IntegrityError, match=r"lacks 1 piece\nhint"):
        harness.store.finish(TASK)


def accepted(harness: StoreHarness, content: bytes) -> None:
    signed = manifest_for(content)
    harness.store.begin(signed, build_digest_tree(content))
    harness.write(content, signed, list(range(build_digest_tree(content).piece_count)))
    harness.store.accept(TASK, manifest_name=signed.hash)


def test_what_is_accepted_is_complete_and_not_yet_settled(harness: StoreHarness) -> None:
    accepted(harness, random_content(3 * PIECE))
    task = harness.store.require(TASK)
    assert task.complete
    assert task.have.complete
    assert not task.settled
    assert task.durable.count == 0
    assert harness.store.verify(TASK) == ()
    assert not harness.store.require(TASK).settled, "to read bytes back makes nothing durable"
    harness.store.settle(TASK)
    task = harness.store.require(TASK)
    assert task.complete
    assert task.settled
    assert task.durable.complete


def test_what_is_not_settled_is_never_evicted(harness: StoreHarness) -> None:
    accepted(harness, random_content(3 * PIECE))
    need_bytes = harness.store.quota_bytes
    assert harness.store.evictable(10**9, need_bytes) == ()
    assert not harness.store.evict(TASK, "spare")
    harness.store.settle(TASK)
    assert [one.task_id for one in harness.store.evictable(10**9, need_bytes)] == [TASK]
    assert harness.store.evict(TASK, "spare")


def test_it_can_be_removed_and_then_has_nothing_to_settle(harness: StoreHarness) -> None:
    accepted(harness, random_content(3 * PIECE))
    harness.store.remove(TASK, "deleted")
    with pytest.raises(TaskNotFound):
        harness.store.settle(TASK)
    assert harness.store.find(TASK) is None


def test_bad_pieces_of_it_leave_what_is_durable(harness: StoreHarness) -> None:
    content = random_content(3 * PIECE)
    signed = manifest_for(content)
    harness.store.begin(signed, build_digest_tree(content))
    harness.download(content, signed, [0, 1])
    harness.write(content, signed, [2])
    harness.store.accept(TASK)
    with closing(harness.disk.open(harness.store.data_path(TASK), "write")) as file:
        file.write_at(0, b"rot")
    assert harness.store.verify(TASK) == (0,)
    task = harness.store.require(TASK)
    assert not task.complete
    assert list(task.have) == [1]


def test_a_start_at_which_the_disk_does_not_sync_leaves_it_to_the_next_one(disk: SimDisk) -> None:
    harness, content = StoreHarness(disk, PurePath("/home")), random_content(3 * PIECE)
    accepted(harness, content)
    disk.fail_next("sync", count=10)
    harness.reopen()
    assert harness.store.require(TASK).complete
    assert not harness.store.require(TASK).settled
    disk.medium.defects.clear()
    harness.reopen()
    assert harness.store.require(TASK).settled
    assert harness.content() == content


@pytest.mark.parametrize(("code", "error"), [(errno.EIO, OSError), (errno.ENOSPC, NoSpace)])
def test_a_failed_sync_makes_it_partial_again(code: int, error: type[Exception]) -> None:
    """Some file systems find out only then that there is no room."""
    disk = SimDisk()
    harness = StoreHarness(disk, PurePath("/home"))
    accepted(harness, random_content(3 * PIECE))
    disk.fail_next("sync", code, count=10)
    with pytest.raises(error):
        harness.store.settle(TASK)
    assert not harness.store.require(TASK).complete
    assert harness.store.require(TASK).have.count == 0


def test_a_publisher_that_names_a_false_digest_is_found_out(harness: StoreHarness) -> None:
    content = random_content(2 * PIECE)
    cid = f"sha256:{'0' * 64}"
    lie = manifest_for(content, cid=cid, digest=cid)
    harness.store.begin(lie, build_digest_tree(content))
    harness.download(content, lie, [0, 1])
    with pytest.raises(IntegrityError, match="does not match the digest"):
        harness.store.finish(lie.task_id)
    assert not harness.store.require(lie.task_id).complete


@pytest.mark.parametrize("generation", [1, 2])
def test_pieces_of_a_replaced_content_are_never_claimed_for_the_new_one(
    harness: StoreHarness, generation: int
) -> None:
    """Of two imports at the same time one wins. Then both contents have the same generation."""
    old, new = random_content(2 * PIECE, seed=1), random_content(2 * PIECE, seed=2)
    harness.store.begin(manifest_for(old), build_digest_tree(old))
    with closing(harness.store.open_data(harness.manifest())) as slow_download:
        harness.store.begin(manifest_for(new, generation=generation), build_digest_tree(new))
        slow_download.write_at(0, old[:PIECE])
        with pytest.raises(TaskNotFound):
            harness.store.mark(TASK, [0], manifest_name=manifest_for(old).hash)
    assert harness.store.require(TASK).have.count == 0
    assert harness.content() == bytes(2 * PIECE)


def test_nor_if_it_is_replaced_while_the_disk_syncs_its_pieces(disk: SimDisk) -> None:
    harness = StoreHarness(disk, PurePath("/home"))
    old, new = random_content(2 * PIECE, seed=1), random_content(2 * PIECE, seed=2)
    harness.store.begin(manifest_for(old), build_digest_tree(old))

    def replace_task(*_change: object) -> None:
        disk.medium.observer = None
        harness.store.begin(manifest_for(new, generation=2), build_digest_tree(new))

    disk.medium.observer = replace_task
    harness.store.mark(TASK, [0], manifest_name=manifest_for(old).hash)
    assert harness.store.require(TASK).generation == 2
    assert harness.store.require(TASK).have.count == 0


@pytest.mark.parametrize("is_lost", [False, True])
def test_an_import_that_is_replaced_while_the_disk_syncs_it_changes_no_other(
    disk: SimDisk, is_lost: bool
) -> None:
    harness, new = StoreHarness(disk, PurePath("/home")), random_content(2 * PIECE, seed=2)
    signed = manifest_for(new, generation=2)

    def replace_task(kind: str, *_change: object) -> None:
        if kind == "sync":
            disk.medium.observer = None
            harness.store.begin(signed, build_digest_tree(new))
            harness.write(new, signed, [0, 1])
            harness.store.accept(TASK)
            if is_lost:
                disk.fail_next("sync", count=10)

    disk.medium.observer = replace_task
    with pytest.raises(OSError, match="error") if is_lost else nullcontext():
        harness.import_bytes(random_content(2 * PIECE, seed=1))
    task = harness.store.require(TASK)
    assert (task.generation, task.complete, task.settled) == (2, True, False)
    assert harness.content() == new


def test_a_later_manifest_with_another_digest_is_checked_anew(harness: StoreHarness) -> None:
    content = random_content(2 * PIECE)
    harness.import_bytes(content)
    harness.store.begin(
        manifest_for(content, generation=2, digest=f"sha256:{0:064}"), build_digest_tree(content)
    )
    assert not harness.store.require(TASK).complete
    with pytest.raises(IntegrityError, match="incorrect digest"):
        harness.store.finish(TASK, check_digest=True)


def test_a_file_that_was_changed_is_not_accepted(harness: StoreHarness) -> None:
    content = random_content(2 * PIECE)
    signed = manifest_for(content)
    harness.store.begin(signed, build_digest_tree(content))
    harness.write(content, signed, [0, 1])
    with closing(harness.disk.open(harness.store.data_path(TASK), "write")) as file:
        file.truncate(1)
    with pytest.raises(IntegrityError):
        harness.store.open_data(harness.manifest())
    with pytest.raises(IntegrityError, match="changed during verification"):
        harness.store.accept(TASK)


def test_the_same_pieces_under_a_later_header_are_kept(harness: StoreHarness) -> None:
    content = random_content(2 * PIECE)
    harness.import_bytes(content)
    later = manifest_for(content, generation=2)
    harness.store.begin(later, build_digest_tree(content))
    harness.reopen()
    assert harness.store.require(TASK).generation == 2
    assert harness.store.require(TASK).complete
    harness.store.begin(manifest_for(content), build_digest_tree(content))
    assert harness.store.require(TASK).generation == 2


def test_a_renewal_is_not_taken_back_by_an_earlier_word_of_the_same_manifest(
    harness: StoreHarness,
) -> None:
    content = random_content(2 * PIECE)
    first = manifest_for(content, expires_at=2000)
    harness.store.begin(first, build_digest_tree(content))
    renewed = renew_manifest(first, 3000, 1, PUBLISHER)
    for signed in (renewed, first):
        harness.store.begin(signed, build_digest_tree(content))
        assert harness.store.require(TASK).signed == renewed


def test_other_content_is_refused_while_the_old_stands(harness: StoreHarness) -> None:
    harness.import_bytes(random_content(PIECE, seed=1))
    with pytest.raises(Conflict):
        harness.import_bytes(random_content(PIECE, seed=2))
    other = random_content(PIECE, seed=3)
    harness.store.budget.quota_bytes = 0  # that it has no room would tell the user nothing
    with pytest.raises(Conflict):
        harness.store.begin(manifest_for(other), build_digest_tree(other))
    assert harness.content() == random_content(PIECE, seed=1)


def test_an_unpublished_task_is_not_shown(harness: StoreHarness) -> None:
    content = random_content(10)
    staging = harness.store.stage()
    with closing(harness.disk.open(staging.data, "create")) as file:
        file.write_at(0, content)
    harness.store.adopt(staging, manifest_for(content), build_digest_tree(content))
    assert harness.store.tasks() == []
    assert len(harness.store.tasks(unpublished=True)) == 1
    harness.store.mark_published(TASK)
    harness.reopen()
    assert len(harness.store.tasks()) == 1


def test_adopted_content_takes_the_header_that_the_replicas_settled_on(
    harness: StoreHarness,
) -> None:
    content = random_content(2 * PIECE)
    staging = harness.store.stage()
    with closing(harness.disk.open(staging.data, "create")) as file:
        file.write_at(0, content)
    harness.store.adopt(staging, manifest_for(content), build_digest_tree(content), pinned=True)
    settled = manifest_for(content, generation=4)
    harness.store.adopt(staging, settled, build_digest_tree(content), published=True)
    harness.reopen()
    task = harness.store.require(TASK)
    assert (task.signed.hash, task.published, task.pinned) == (settled.hash, True, True)
    assert task.complete
    assert harness.content() == content


def test_a_manifest_that_does_not_fit_is_refused(harness: StoreHarness) -> None:
    staging = harness.store.stage()
    with closing(harness.disk.open(staging.data, "create")) as file:
        file.write_at(0, b"short")
    with pytest.raises(IntegrityError):
        harness.store.adopt(staging, manifest_for(b"longer"), build_digest_tree(b"longer"))
    with pytest.raises(IntegrityError):
        harness.store.begin(manifest_for(b"longer"), DigestTree(bytes(32)))
    staging.discard()
    assert harness.store.tasks(unpublished=True) == []


def test_bit_rot_is_found_and_the_rest_kept(harness: StoreHarness) -> None:
    content = random_content(3 * PIECE)
    harness.import_bytes(content)
    with closing(harness.disk.open(harness.store.data_path(TASK), "write")) as file:
        file.write_at(PIECE + 5, b"rot")
    assert harness.store.verify(TASK) == (1,)
    assert harness.store.verify(TASK) == ()
    task = harness.store.require(TASK)
    assert task.damaged
    assert list(task.have) == [0, 2]
    assert not task.complete

    signed = task.signed
    harness.store.begin(signed, build_digest_tree(content))
    harness.download(content, signed, [1])
    harness.store.finish(TASK)
    assert harness.content() == content


def test_a_task_stays_damaged_until_its_last_piece_is_mended(harness: StoreHarness) -> None:
    content = random_content(3 * PIECE)
    harness.import_bytes(content)
    with closing(harness.disk.open(harness.store.data_path(TASK), "write")) as file:
        file.write_at(0, bytes(2 * PIECE))
    assert harness.store.verify(TASK) == (0, 1)
    harness.download(content, harness.store.require(TASK).signed, [1])
    assert harness.store.verify(TASK) == ()
    assert harness.store.require(TASK).damaged


def test_only_pieces_that_the_disk_cannot_read_back_are_given_up(disk: SimDisk) -> None:
    harness = StoreHarness(disk, PurePath("/home"))
    harness.import_bytes(random_content(2 * PIECE))
    disk.fail_next("read", errno.ENOMEM, count=2)
    with pytest.raises(OSError, match="memory"):
        harness.store.verify(TASK)
    assert harness.store.require(TASK).complete
    disk.fail_next("read", errno.EIO, count=2)
    assert harness.store.verify(TASK) == (0, 1)


def test_a_piece_is_not_given_up_because_memory_runs_out_while_it_is_read(
    disk: SimDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = StoreHarness(disk, PurePath("/home"))
    harness.import_bytes(random_content(2 * PIECE))

    def fail(*_: object) -> bytes:
        raise OSError(errno.ENOMEM, "no memory")

    monkeypatch.setattr(scrub, "_digest", fail)
    with pytest.raises(OSError, match="memory"):
        harness.store.verify(TASK)
    assert harness.store.require(TASK).complete


@pytest.mark.parametrize("damage", ["gone", "shorter"])
def test_a_damaged_data_file_is_never_served_and_can_be_mended(
    harness: StoreHarness, damage: str
) -> None:
    content = random_content(2 * PIECE)
    harness.import_bytes(content)
    path = harness.store.data_path(TASK)
    if damage == "gone":
        harness.disk.remove(path)
    else:
        with closing(harness.disk.open(path, "write")) as file:
            file.truncate(PIECE)
    with pytest.raises(IntegrityError):
        harness.store.open_data(harness.manifest())
    assert not harness.store.require(TASK).complete
    signed = harness.store.require(TASK).signed
    harness.store.begin(signed, build_digest_tree(content))
    harness.download(content, signed, list(harness.store.require(TASK).have.missing()))
    harness.store.finish(TASK)
    assert harness.content() == content


def test_a_damaged_pack_is_not_read(harness: StoreHarness) -> None:
    """Of a pack only the length tells that it was changed."""
    (task_id,) = harness.import_batch(b"x", "packed")
    with closing(harness.disk.open(harness.store.data_path(task_id), "write")) as file:
        file.truncate(0)
    with pytest.raises(IntegrityError):
        harness.store.open_data(harness.manifest(task_id))
    with closing(harness.store.open_packs()) as packs, pytest.raises(IntegrityError):
        harness.store.read_whole(harness.manifest(task_id), packs)


def test_damaged_piece_digests_are_computed_from_good_content(harness: StoreHarness) -> None:
    content = random_content(2 * PIECE)
    harness.import_bytes(content)
    _damage_digests(harness)
    assert harness.store.verify(TASK) == ()
    assert harness.store.tree(harness.manifest()).digests == build_digest_tree(content).digests


def test_damaged_piece_digests_of_damaged_content_are_replaced_by_a_download(
    harness: StoreHarness,
) -> None:
    content = random_content(2 * PIECE)
    harness.import_bytes(content)
    _damage_digests(harness)
    with closing(harness.disk.open(harness.store.data_path(TASK), "write")) as file:
        file.write_at(PIECE, b"rot")
    assert harness.store.verify(TASK) == (0, 1)
    signed = harness.store.require(TASK).signed
    harness.store.begin(signed, build_digest_tree(content))
    harness.download(content, signed, [0, 1])
    harness.store.finish(TASK)
    assert harness.store.tree(harness.manifest()).digests == build_digest_tree(content).digests


def _damage_digests(harness: StoreHarness) -> None:
    manifests = harness.store.data_path(TASK).with_name("1.manifests")
    with closing(harness.disk.open(manifests, "write")) as file:
        file.truncate(3)
    with pytest.raises(IntegrityError):
        harness.store.tree(harness.manifest())


def test_a_damaged_index_is_rebuilt_from_the_content(harness: StoreHarness) -> None:
    content = random_content(3 * PIECE)
    harness.import_bytes(content)
    harness.store.close()
    with closing(harness.disk.open(harness.root / "store" / "index", "write")) as file:
        file.write_at(0, b"garbage garbage garbage")
    harness.reopen()
    task = harness.store.require(TASK)
    assert task.suspect
    assert not task.complete
    assert harness.store.next_to_verify(harness.now) == TASK
    with pytest.raises(IntegrityError):
        harness.store.open_data(harness.manifest())
    assert harness.store.verify(TASK) == ()
    assert harness.store.require(TASK).complete
    assert harness.content() == content


def test_a_removed_task_is_gone_but_open_files_stay_readable(harness: StoreHarness) -> None:
    content = random_content(PIECE)
    harness.import_bytes(content)
    signed = harness.manifest()
    with harness.store.using(TASK), closing(harness.store.open_data(signed)) as file:
        assert harness.store.remove(TASK, "deleted") > 0
        assert harness.store.find(TASK) is None
        assert file.read_at(0, PIECE) == content
        with pytest.raises(TaskNotFound):
            harness.store.open_data(signed)
    harness.store.tidy()
    assert harness.disk.list_dir(harness.root / "store" / "content") == []
    assert harness.store.used_bytes == 0
    assert harness.store.remove(TASK, "deleted") == 0


def test_a_deleted_generation_never_comes_back(harness: StoreHarness) -> None:
    content = random_content(PIECE)
    harness.import_bytes(content)
    signed = harness.store.require(TASK).signed
    tombstone = make_signed_tombstone(signed, 50)
    harness.store.remember_tombstone(tombstone)
    assert harness.store.find(TASK) is None

    harness.reopen()
    assert harness.store.dead_generation(TASK) == 1
    assert harness.store.tombstone(TASK, signed.manifest.cluster_id) == tombstone
    with pytest.raises(TaskNotFound):
        harness.store.begin(signed, build_digest_tree(content))
    with pytest.raises(TaskNotFound):
        harness.import_bytes(content)

    assert harness.store.compact_tombstones(before=100) == 1
    harness.reopen()
    assert harness.store.tombstone(TASK, signed.manifest.cluster_id) is None
    assert harness.store.dead_generation(TASK) == 1
    harness.import_bytes(content, generation=2)
    assert harness.content() == content
    harness.store.remember_tombstone(tombstone)
    assert harness.store.find(TASK) is not None


@pytest.mark.parametrize("published", [False, True])
def test_a_start_ends_a_deletion_that_was_cut_off(harness: StoreHarness, published: bool) -> None:
    content = random_content(10)
    signed, staging = manifest_for(content), harness.store.stage()
    with closing(harness.disk.open(staging.data, "create")) as file:
        file.write_at(0, content)
    harness.store.adopt(staging, signed, build_digest_tree(content), published=published)
    harness.store.remember_deletion(make_signed_tombstone(signed))
    harness.reopen()
    assert harness.store.find(TASK) is None


def test_pinning_and_uses_outlive_the_process(harness: StoreHarness) -> None:
    harness.import_bytes(b"x")
    harness.store.pin(TASK)
    harness.store.touch(TASK, 5000.0)
    harness.store.tidy()
    harness.reopen()
    assert harness.store.require(TASK).pinned
    assert harness.store.require(TASK).last_use == 5000.0
    harness.store.unpin(TASK)
    assert not harness.store.require(TASK).pinned


def test_each_use_counts_however_soon_it_follows(harness: StoreHarness) -> None:
    harness.import_bytes(b"x")
    for now in (5000.0, 5000.1):
        harness.store.touch(TASK, now)
        assert harness.store.require(TASK).last_use == now


def test_uses_are_written_in_the_order_in_which_they_came(harness: StoreHarness) -> None:
    tasks = harness.import_batch(b"x", *(f"task {number}" for number in range(20)))
    for task_id in tasks[::-1]:
        harness.store.touch(task_id, 5000.0)
    harness.store.tidy()
    harness.store.close()
    written: list[bytes] = []
    journal = Journal.open(
        harness.disk, harness.root / "store" / "index", lambda key, _value: written.append(key[1:])
    )
    journal.close()
    assert written[-20:] == tasks[::-1]


def test_tasks_that_want_more_copies_are_found_without_decoding_manifests(
    harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def decoded(*_parts: bytes) -> SignedManifest:
        raise AssertionError("a manifest was decoded")

    harness.import_bytes(b"x", cid="one copy will do")
    harness.import_bytes(b"x", cid="three", copies=3)
    harness.import_bytes(b"x", cid="gone", copies=2)
    harness.store.remove(derive_task_id("gone", ""), "deleted")
    monkeypatch.setattr(catalogue, "_opened", decoded)
    harness.reopen()
    (found,) = harness.store.replicated()
    assert (found.task_id, found.copies) == (derive_task_id("three", ""), 3)


def test_a_late_write_does_not_take_back_a_use(harness: StoreHarness) -> None:
    harness.import_bytes(b"x")
    harness.store.touch(TASK, 5000.0)
    harness.store.touch(TASK, 4000.0)
    harness.store.pin(TASK)
    assert harness.store.require(TASK).last_use == 5000.0


def test_nobody_is_told_to_delete_tasks_for_a_file_that_is_larger_than_the_quota(
    harness: StoreHarness,
) -> None:
    harness.config = StoreConfig(quota_bytes=10 * PIECE)
    harness.reopen()
    harness.import_bytes(b"x")
    for size_bytes, can_help in ((10 * PIECE, True), (10 * PIECE + 1, False)):
        with pytest.raises(NoSpace) as full:
            harness.store.budget.check(size_bytes)
        assert ("delete" in full.value.hint) == can_help


def test_the_quota_is_kept(harness: StoreHarness) -> None:
    harness.config = StoreConfig(quota_bytes=10 * PIECE)
    harness.reopen()
    harness.store.budget.check(10 * PIECE)
    with pytest.raises(NoSpace, match="quota"):
        harness.store.budget.check(10 * PIECE + 1)
    content = random_content(6 * PIECE)
    harness.store.begin(manifest_for(content), build_digest_tree(content))
    assert harness.store.used_bytes == 6 * PIECE
    staging = harness.store.stage()
    with pytest.raises(NoSpace):
        staging.reserve(5 * PIECE)
    staging.reserve(4 * PIECE)
    assert harness.store.excess_bytes(1) == 1
    staging.discard()
    assert harness.store.excess_bytes(1) == 1 - 4 * PIECE


def test_the_room_of_unfinished_downloads_is_promised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = StoreHarness(OsDisk(), tmp_path)
    monkeypatch.setattr(harness.disk, "free_bytes", lambda _path: 10 * PIECE)
    content = random_content(6 * PIECE)
    signed = manifest_for(content)
    harness.store.begin(signed, build_digest_tree(content))
    for _ in range(2):
        harness.store.budget.check(4 * PIECE)
        with pytest.raises(NoSpace, match="on the disk"):
            harness.store.budget.check(4 * PIECE + 1)
        harness.reopen()
    with closing(harness.store.open_data(signed)) as file:
        file.write_at(0, content[: 2 * PIECE])
    harness.store.budget.check(6 * PIECE)
    harness.store.remove(signed.task_id, "deleted")
    harness.store.budget.check(10 * PIECE)


def test_a_download_needs_no_room_for_holes(harness: StoreHarness) -> None:
    harness.config = StoreConfig(quota_bytes=2 * PIECE)
    harness.reopen()
    content = random_content(PIECE) + bytes(4 * PIECE) + random_content(PIECE)
    harness.store.begin(manifest_for(content), build_digest_tree(content))
    with pytest.raises(NoSpace):
        harness.store.stage().reserve(1)


def test_the_default_quota_is_set_once(harness: StoreHarness) -> None:
    harness.disk.remove(harness.root / "store")
    harness.config = StoreConfig()
    harness.reopen()
    first = harness.store.quota_bytes
    assert first == pytest.approx(0.8 * harness.disk.free_bytes(harness.root), rel=0.05)
    harness.import_bytes(random_content(50 * PIECE))
    harness.reopen()
    assert harness.store.quota_bytes == first


def test_a_newer_store_is_refused_and_left_alone(harness: StoreHarness) -> None:
    harness.import_bytes(b"x")
    harness.store.close()
    path = harness.root / "store" / "format.json"
    harness.disk.remove(path)
    with closing(harness.disk.open(path, "create")) as file:
        file.write_at(0, b'{"format": 4, "more": true}')
    with pytest.raises(UnsupportedVersion, match="format 4"):
        harness.reopen()


def test_strange_files_are_removed_and_paths_are_numbers(harness: StoreHarness) -> None:
    task_id = harness.import_bytes(b"x", cid="../../etc/passwd")
    content = harness.root / "store" / "content"
    assert harness.store.data_path(task_id) == content / "1"
    strays = ("stray", "7", "8.manifests", "1.manifests.new", "01")
    for name in strays:
        harness.write_source(f"store/content/{name}", b"x")
    harness.reopen()
    assert harness.disk.list_dir(content) == ["1", "1.manifests"]
    assert harness.content(task_id) == b"x"


def test_a_task_whose_file_is_gone_is_forgotten(harness: StoreHarness) -> None:
    harness.import_bytes(b"x")
    harness.disk.remove(harness.store.data_path(TASK).parent)
    harness.reopen()
    assert harness.store.find(TASK) is None
    assert harness.store.used_bytes == 0


def test_many_workers_at_once_lose_no_mark(os_harness: StoreHarness) -> None:
    content = random_content(40 * PIECE)
    signed = manifest_for(content)
    os_harness.store.begin(signed, build_digest_tree(content))

    def fetch(index: int) -> None:
        os_harness.download(content, signed, [index])
        os_harness.store.touch(TASK, 2000.0 + 2 * index)

    with ThreadPoolExecutor(8) as workers:
        list(workers.map(fetch, range(40)))
    os_harness.store.finish(TASK, check_digest=True)
    assert os_harness.content() == content
    assert os_harness.store.require(TASK).last_use >= 2000.0


def test_a_task_that_wanted_copies_is_not_looked_for_once_it_is_gone(harness: StoreHarness) -> None:
    harness.import_bytes(b"x", copies=2)
    assert [task.task_id for task in harness.store.replicated()] == [TASK]
    harness.store.remove(TASK, "deleted")
    assert harness.store.replicated() == []


@pytest.fixture
def disk() -> SimDisk:
    return SimDisk()


def names(harness: StoreHarness) -> list[str]:
    return harness.disk.list_dir(harness.root / "store" / "content")


def test_an_import_that_cannot_be_synced_leaves_nothing_and_can_be_repeated(disk: SimDisk) -> None:
    harness, content = StoreHarness(disk, PurePath("/home")), random_content(2 * PIECE)
    harness.config = StoreConfig(quota_bytes=3 * PIECE)
    harness.reopen()
    for _ in range(3):
        disk.fail_next("sync")
        with pytest.raises(OSError, match="error"):
            harness.import_bytes(content)
        assert harness.store.find(TASK) is None
        assert names(harness) == []
        assert harness.store.excess_bytes(3 * PIECE) == 0
    harness.import_bytes(content)
    assert harness.content() == content


def test_a_copy_stays_if_its_replacement_cannot_be_synced(disk: SimDisk) -> None:
    harness, content = StoreHarness(disk, PurePath("/home")), random_content(2 * PIECE)
    harness.import_bytes(content)
    for _ in range(2):
        disk.fail_next("sync")
        with pytest.raises(OSError, match="error"):
            harness.import_bytes(content)
        assert names(harness) == ["1", "1.manifests"]
    harness.reopen()
    assert harness.store.require(TASK).settled
    assert harness.content() == content


def test_a_second_import_keeps_the_pin_of_the_first(harness: StoreHarness) -> None:
    for pinned in (True, False):
        harness.import_bytes(random_content(PIECE), pinned=pinned)
        assert harness.store.require(TASK).pinned
    assert names(harness) == ["2", "2.manifests"]


def test_what_the_disk_does_not_remove_is_still_there(disk: SimDisk) -> None:
    harness, content = StoreHarness(disk, PurePath("/home")), random_content(2 * PIECE)
    harness.import_bytes(content)
    used_bytes = harness.store.used_bytes
    disk.fail_next("remove")
    with pytest.raises(OSError, match="error"):
        harness.store.remove(TASK, "deleted")
    assert harness.store.used_bytes == used_bytes
    for _ in range(2):
        assert harness.content() == content
        harness.reopen()
    assert harness.store.remove(TASK, "deleted") == used_bytes
    assert names(harness) == []


@pytest.mark.parametrize("next_step", [lambda harness: harness.store.tidy(), StoreHarness.reopen])
def test_a_deletion_counts_even_if_the_disk_does_not_remove_the_content(
    disk: SimDisk, next_step: Callable[[StoreHarness], None]
) -> None:
    harness = StoreHarness(disk, PurePath("/home"))
    harness.import_bytes(b"x")
    disk.fail_next("remove")
    harness.store.remember_tombstone(make_signed_tombstone(harness.store.require(TASK).signed, 50))
    assert harness.store.find(TASK) is None
    next_step(harness)
    assert harness.store.find(TASK) is None
    assert names(harness) == []


def test_a_user_who_fails_still_leaves(harness: StoreHarness) -> None:
    harness.import_bytes(b"x")
    with pytest.raises(ZeroDivisionError), harness.store.using(TASK), harness.store.using(TASK):
        raise ZeroDivisionError
    assert harness.store.evict(TASK, "spare")


def test_a_download_writes_only_into_a_file_of_the_store(harness: StoreHarness) -> None:
    """A damaged linked task is copied before a download, so the file of the user never changes."""
    content = random_content(3 * PIECE)
    path = harness.write_source("source", content)
    harness.import_linked(path)
    assert harness.store.used_bytes == 0, "the room is the user's"
    edited = content[:PIECE] + bytes(PIECE) + content[2 * PIECE :]
    with closing(harness.disk.open(path, "write")) as file:
        file.write_at(0, edited)
    with pytest.raises(IntegrityError):
        harness.store.open_data(harness.manifest())
    signed = harness.store.require(TASK).signed
    harness.store.begin(signed, build_digest_tree(content))
    assert list(harness.store.require(TASK).have) == [0, 2]
    harness.download(content, signed, [1])
    harness.store.finish(TASK)
    assert harness.content() == content
    assert harness.read(path) == edited
    assert harness.store.require(TASK).disk_bytes == len(content)


def test_a_linked_file_that_is_edited_after_its_check_gives_no_bad_piece(
    harness: StoreHarness,
) -> None:
    content = random_content(3 * PIECE)
    path = harness.write_source("source", content)
    harness.import_linked(path)
    with closing(harness.disk.open(path, "write")) as file:
        file.write_at(PIECE, bytes(PIECE))
        with pytest.raises(IntegrityError):
            harness.store.open_data(harness.manifest())
        assert harness.store.verify(TASK) == (1,)
        file.write_at(0, bytes(PIECE))
    harness.store.begin(harness.store.require(TASK).signed, build_digest_tree(content))
    assert list(harness.store.require(TASK).have) == [2]


def test_a_task_that_is_replaced_while_it_is_copied_stays_replaced(disk: SimDisk) -> None:
    harness, old, new = (
        StoreHarness(disk, PurePath("/home")),
        random_content(PIECE),
        random_content(PIECE, seed=2),
    )
    harness.import_batch(old, "a cid", "other")
    disk.flip_bit(harness.store.data_path(TASK), 0)
    assert harness.store.verify(TASK) == (0,)

    def replace_task(kind: str, *_change: object) -> None:
        if kind == "sync":
            disk.medium.observer = None
            harness.import_bytes(new, generation=2)

    disk.medium.observer = replace_task
    with pytest.raises(TaskNotFound, match="was replaced"):
        harness.store.begin(manifest_for(old), build_digest_tree(old))
    assert harness.content() == new


@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o444), (0o077, 0o400), (0o777, 0o400)])
def test_a_linked_file_can_be_read_by_those_whom_the_umask_allows(
    harness: StoreHarness, umask: int, mode: int
) -> None:
    harness.import_bytes(random_content(PIECE))
    harness.open_for_link(TASK, umask).close()
    stamp = harness.disk.stat(harness.store.data_path(TASK))
    assert stamp is not None
    assert stamp.mode & 0o777 == mode
    with pytest.raises(PermissionError) if mode != 0o400 else nullcontext():
        harness.open_for_link(TASK, 0o077).close()


def test_a_program_can_be_linked_again_and_stays_one(harness: StoreHarness) -> None:
    harness.import_bytes(random_content(PIECE), executable=True)
    for _ in range(2):
        harness.open_for_link(TASK, 0o022).close()
    stamp = harness.disk.stat(harness.store.data_path(TASK))
    assert stamp is not None
    assert stamp.mode & 0o777 == 0o555


def test_a_linked_file_that_was_edited_is_not_trusted(disk: SimDisk) -> None:
    harness = StoreHarness(disk, PurePath("/home"))
    harness.import_bytes(random_content(PIECE))

    harness.open_for_link(TASK).close()
    assert harness.store.verify(TASK) == ()
    harness.store.open_data(harness.manifest()).close()
    with closing(disk.open(harness.store.data_path(TASK), "write")) as file:
        file.write_at(0, b"edited")
    with pytest.raises(IntegrityError):
        harness.store.open_data(harness.manifest())
    assert harness.store.verify(TASK) == (0,)


@pytest.mark.parametrize("content", [random_content(2 * PIECE + 1), b""])
def test_a_linked_file_that_has_grown_still_gives_its_content(
    harness: StoreHarness, content: bytes
) -> None:
    """As a log does."""
    path = harness.write_source("log", content)
    harness.import_linked(path)
    with closing(harness.disk.open(path, "write")) as file:
        file.write_at(len(content), b"more")
    with pytest.raises(IntegrityError):
        harness.store.open_data(harness.manifest())
    assert harness.store.verify(TASK) == ()
    assert harness.store.require(TASK).complete
    assert harness.content() == content
    assert harness.read(path) == content + b"more"


def test_a_link_that_failed_does_not_stand_in_the_way_of_a_repair(disk: SimDisk) -> None:
    """A node without root's rights cannot write to a file that is read-only."""
    harness, content = StoreHarness(disk, PurePath("/home")), random_content(PIECE)
    harness.import_bytes(content)
    disk.fail_next("write")
    with pytest.raises(OSError, match="error"):
        harness.open_for_link(TASK)
    disk.flip_bit(harness.store.data_path(TASK), 0)
    assert harness.store.verify(TASK) == (0,)
    harness.store.begin(manifest_for(content), build_digest_tree(content))
    stamp = disk.stat(harness.store.data_path(TASK))
    assert stamp is not None
    assert stamp.mode & 0o200


def test_a_task_that_was_removed_during_its_import_is_not_claimed(harness: StoreHarness) -> None:
    content = random_content(PIECE)
    staging = harness.store.stage()
    with closing(harness.disk.open(staging.data, "create")) as file:
        file.write_at(0, content)
    harness.store.adopt(staging, manifest_for(content), build_digest_tree(content))
    harness.store.remove(TASK, "deleted")
    with pytest.raises(TaskNotFound, match="during its import"):
        harness.store.adopt(staging, manifest_for(content), build_digest_tree(content))
    staging.discard()
    assert names(harness) == []


def test_the_task_that_was_not_verified_for_longest_is_next(harness: StoreHarness) -> None:
    tasks = {}
    for now, cid in ((1000.0, "first"), (1001.0, "second"), (1002.0, "third")):
        harness.now = now
        tasks[cid] = harness.import_bytes(random_content(PIECE), cid=cid)
    assert harness.store.next_to_verify(1000.0) is None
    assert harness.store.next_to_verify(1000.1) == tasks["first"]
    assert harness.store.next_to_verify(2000.0, skip=[tasks["first"]]) == tasks["second"]
    harness.now = 1003.0
    harness.store.verify(tasks["first"])
    assert harness.store.next_to_verify(2000.0) == tasks["second"]
    with closing(harness.disk.open(harness.store.data_path(tasks["third"]), "write")) as file:
        file.truncate(1)
    with pytest.raises(IntegrityError):
        harness.store.open_data(harness.manifest(tasks["third"]))
    assert harness.store.next_to_verify(0.0) == tasks["third"], "a suspect task comes first"


@pytest.mark.parametrize("way", ["download", "import", "pack"])
def test_durable_copy_survives_power_loss(disk: SimDisk, way: str) -> None:
    harness, content = StoreHarness(disk, PurePath("/")), random_content(3 * PIECE)
    if way == "download":
        accepted(harness, content)
        harness.store.settle(TASK)
    elif way == "import":
        harness.import_bytes(content)
    else:
        harness.import_batch(content, "packed")
    (task,) = harness.store.tasks()
    assert task.settled
    restarted = StoreHarness(disk.crash(), PurePath("/"))
    assert restarted.store.require(task.task_id).complete
    assert restarted.content(task.task_id) == content
