"""What the catalogue remembers, also on disks that refuse a write."""

from __future__ import annotations

import errno
from pathlib import PurePath
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from gossipcache.errors import TaskNotFound
from gossipcache.model.ids import TaskId, derive_task_id
from gossipcache.protocol.manifest import SignedTombstone, renew_manifest
from gossipcache.transfer.store.index import Place, Shares, StoredTask, new_task
from sim.storage.disk import SimDisk
from tests.fakes.manifests import PUBLISHER, TASK, make_signed_tombstone, manifest_for
from tests.transfer.samples import StoreHarness

HOME = PurePath("/home")
OTHER = derive_task_id("other", "")


@pytest.fixture
def disk() -> SimDisk:
    disk = SimDisk()
    disk.make_dirs(HOME)
    disk.sync_dir(HOME.parent)
    return disk


@pytest.fixture
def harness(disk: SimDisk) -> StoreHarness:
    return StoreHarness(disk, HOME)


def power_cut(harness: StoreHarness) -> None:
    assert isinstance(harness.disk, SimDisk)
    harness.disk = harness.disk.crash()
    harness.reopen()


def deleted(cid: str, generation: int = 1, *, at: int = 50, **fields: Any) -> SignedTombstone:
    return make_signed_tombstone(manifest_for(b"x", cid=cid, generation=generation, **fields), at)


def test_room_is_counted_once_for_each_task(harness: StoreHarness) -> None:
    harness.import_bytes(b"x" * 512)
    harness.import_bytes(b"x" * 512, generation=2)
    harness.import_bytes(b"x" * 1024, cid="other")
    for _ in range(2):
        assert harness.store.used_bytes == 1536
        harness.reopen()
    harness.store.remove(TASK, "deleted")
    assert harness.store.used_bytes == 1024


def test_an_entry_that_an_earlier_version_has_written_keeps_its_meaning() -> None:
    """Each new field comes last, so the entry is only shorter."""
    task = replace(new_task(manifest_for(b"x"), Place(0), 0.0), coming_for=OTHER)
    fields = msgspec.msgpack.decode(msgspec.msgpack.encode(task))
    earlier = msgspec.msgpack.encode(fields[:-1])  # without `earlier_name`
    assert msgspec.msgpack.decode(earlier, type=StoredTask) == task


def test_a_peer_has_a_quarter_of_the_store_and_all_peers_of_an_invite_have_half() -> None:
    shares, entry = Shares(), new_task(manifest_for(b"x"), Place(0), 0.0)
    shares.resize(1000)
    for key, size_bytes in ((b"one", 150), (b"two", 900)):
        shares.count(replace(entry, key=key, invite=b"i", disk_bytes=size_bytes), 1)
    for key, left_bytes in ((b"one", 100), (b"three", 100)):
        assert not shares.are_exceeded(key, b"i", left_bytes)
        assert shares.are_exceeded(key, b"i", left_bytes + 1)
    assert shares.are_exceeded(b"two", b"i")
    assert not shares.are_exceeded(b"two", b"another", 250)
    assert not shares.are_exceeded(b"two", None, 10_000)
    shares.count(replace(entry, key=b"two", invite=b"i", disk_bytes=700), -1)
    assert not shares.are_exceeded(b"three", b"i", 150), "900 bytes counted as 250, 200 count fully"
    assert shares.are_exceeded(b"three", b"i", 151)
    shares.count(replace(entry, key=b"two", invite=b"i", disk_bytes=700), 1)
    shares.resize(2000)
    assert not shares.are_exceeded(b"three", b"i", 350)
    assert shares.are_exceeded(b"three", b"i", 351)


def test_the_latest_use_counts_also_if_the_clock_goes_back(harness: StoreHarness) -> None:
    harness.import_bytes(b"x")
    for now, noted in ((1000.9, 1000.9), (1001.0, 1001.0), (900.0, 1001.0)):
        harness.store.touch(TASK, now)
        assert harness.store.require(TASK).last_use == noted
    harness.store.touch(OTHER, 2000.0)  # is not there
    assert harness.store.find(OTHER) is None


def test_a_task_that_was_removed_since_its_use_does_not_come_back(harness: StoreHarness) -> None:
    harness.import_bytes(b"x")
    harness.store.touch(TASK, 5000.0)
    harness.store.remove(TASK, "deleted")
    harness.store.tidy()
    harness.reopen()
    assert harness.store.find(TASK) is None


def test_a_removal_that_the_journal_refuses_is_written_later(
    disk: SimDisk, harness: StoreHarness
) -> None:
    harness.import_bytes(b"x")
    harness.import_bytes(b"x", cid="other")
    disk.fail_next("write", errno.ENOSPC)
    harness.store.remove(TASK, "deleted")
    assert harness.store.find(TASK) is None
    harness.store.pin(OTHER)  # takes the removal along
    power_cut(harness)
    assert [task.task_id for task in harness.store.tasks()] == [OTHER]


def test_a_change_that_the_journal_refuses_is_not_shown(
    disk: SimDisk, harness: StoreHarness
) -> None:
    harness.import_bytes(b"x")
    disk.fail_next("write", errno.EIO)
    with pytest.raises(OSError, match="error"):
        harness.store.pin(TASK)
    assert not harness.store.require(TASK).pinned
    harness.store.pin(TASK)
    power_cut(harness)
    assert harness.store.require(TASK).pinned


def test_only_tasks_that_are_there_are_published(harness: StoreHarness) -> None:
    harness.import_bytes(b"x")
    harness.store.mark_published(TASK, OTHER)
    assert [task.task_id for task in harness.store.tasks(unpublished=True)] == [TASK]
    with pytest.raises(TaskNotFound):
        harness.store.pin(OTHER)


def test_a_renewal_belongs_to_one_manifest(harness: StoreHarness) -> None:
    harness.import_bytes(b"x", copies=2)
    standing = harness.store.require(TASK).signed
    harness.store.renew(manifest_for(b"x", generation=2))
    assert harness.store.require(TASK).copies == 2
    harness.store.renew(standing)
    assert harness.store.require(TASK).signed == standing


def test_who_published_a_task_is_known_until_it_is_deleted(harness: StoreHarness) -> None:
    first, second = 1000, 1001
    harness.import_bytes(b"x", user=first)
    harness.import_bytes(b"x", user=second)
    assert harness.store.user_of(TASK, 1) == first
    harness.import_bytes(b"of the administrator", cid="other")
    harness.import_bytes(b"of the administrator", cid="other", user=second)
    assert harness.store.user_of(OTHER, 1) is None
    harness.store.remove(TASK, "deleted")  # as `gc` does
    for _ in range(2):
        assert harness.store.user_of(TASK, 1) == first
        power_cut(harness)
    harness.import_bytes(b"x")  # as an export does
    assert harness.store.user_of(TASK, 1) == first
    harness.store.remember_tombstone(deleted("a cid"))
    for _ in range(2):
        assert harness.store.user_of(TASK, 1) is None
        power_cut(harness)


def test_the_publisher_of_earlier_content_is_not_that_of_the_content_now(
    harness: StoreHarness,
) -> None:
    harness.import_bytes(b"x", user=1000)
    assert harness.store.user_of(TASK, 2) is None
    harness.store.remove(TASK, "deleted")
    harness.import_bytes(b"of the administrator", generation=2)
    assert harness.store.user_of(TASK, 2) is None
    harness.store.remove(TASK, "deleted")
    for _ in range(2):
        assert harness.store.user_of(TASK, 2) is None
        power_cut(harness)


def test_deletions_are_summed_and_the_latest_counts(harness: StoreHarness) -> None:
    assert harness.store.dead_sum == 0
    for generation, total in ((2, 2), (1, 2), (5, 5)):
        harness.store.remember_tombstone(deleted("a cid", generation))
        assert harness.store.dead_sum == total
    harness.store.remember_tombstone(deleted("other"))
    for _ in range(2):
        assert harness.store.dead_sum == 6
        assert harness.store.dead_generations() == {TASK: 5, OTHER: 1}
        power_cut(harness)


def test_old_proofs_of_deletions_go_and_young_ones_stay(harness: StoreHarness) -> None:
    harness.store.remember_tombstone(deleted("a cid", at=50))
    harness.store.remember_tombstone(deleted("other", at=100))
    cluster_id = deleted("other").manifest.manifest.cluster_id
    assert [harness.store.compact_tombstones(before=100) for _ in range(2)] == [1, 0]
    assert harness.store.tombstone(TASK, cluster_id) is None
    assert harness.store.tombstone(OTHER, cluster_id) == deleted("other", at=100)
    assert harness.store.tombstone(TaskId(bytes(32)), cluster_id) is None


def test_deletions_in_another_cluster_are_forgotten(harness: StoreHarness) -> None:
    ours = deleted("a cid").manifest.manifest.cluster_id
    harness.store.remember_tombstone(deleted("a cid"))
    harness.store.remember_tombstone(deleted("other", cluster_id=bytes(len(ours))))
    harness.store.forget_tombstones_outside(ours)
    for _ in range(2):
        assert harness.store.dead_generations() == {TASK: 1}
        assert harness.store.dead_sum == 1
        power_cut(harness)


def test_a_late_write_replaces_none_that_came_after_it(
    disk: SimDisk, harness: StoreHarness
) -> None:
    harness.import_bytes(b"x")
    disk.fail_next("write", errno.EIO)
    harness.store.keep_for(b"invite", [TASK])
    harness.store.pin(TASK)
    power_cut(harness)
    assert harness.store.require(TASK).pinned


def test_a_use_during_another_change_counts(harness: StoreHarness) -> None:
    harness.import_bytes(b"x")

    def pin(task: StoredTask) -> StoredTask:
        harness.store.touch(TASK, 5000.0)
        return replace(task, pinned=True)

    harness.store.update(TASK, pin)
    assert (harness.store.require(TASK).last_use, harness.store.require(TASK).pinned) == (
        5000.0,
        True,
    )


def test_a_use_is_written_once(disk: SimDisk, harness: StoreHarness) -> None:
    harness.import_bytes(b"x")
    harness.store.touch(TASK, 5000.0)
    harness.store.tidy()
    size_bytes = disk.room(harness.store.path)
    harness.store.tidy()
    assert disk.room(harness.store.path) == size_bytes


def test_what_is_written_during_a_sync_is_not_taken_for_durable(
    disk: SimDisk, harness: StoreHarness
) -> None:
    harness.import_bytes(b"x")

    def sync(index: PurePath) -> None:
        disk.sync_all([index])
        harness.store.keep_for(b"invite", [TASK])

    harness.store.sync_together(sync)
    harness.store.close()
    power_cut(harness)
    assert harness.store.require(TASK).invite == b"invite"


def test_what_a_failed_sync_of_several_files_has_lost_is_written_again(
    disk: SimDisk, harness: StoreHarness
) -> None:
    """A second sync does not report it."""
    harness.import_bytes(b"x")
    harness.store.keep_for(b"invite", [TASK])
    disk.fail_next("sync")
    with pytest.raises(OSError, match="error"):
        harness.store.sync_together(lambda index: disk.sync_all([index]))
    harness.store.pin(TASK)
    power_cut(harness)
    task = harness.store.require(TASK)
    assert (task.complete, task.pinned, task.invite) == (True, True, b"invite")


def test_a_deletion_that_the_journal_refuses_still_counts(
    disk: SimDisk, harness: StoreHarness
) -> None:
    harness.import_bytes(b"x")
    disk.fail_next("write", errno.EIO, count=2)
    tombstone = deleted("a cid")
    harness.store.remember_tombstone(tombstone)
    assert harness.store.find(TASK) is None
    assert harness.store.tombstone(TASK, tombstone.manifest.manifest.cluster_id) == tombstone
    power_cut(harness)
    assert harness.store.dead_generation(TASK) == 1


def test_renew_keeps_longer_life_when_manifest_is_outdated(harness: StoreHarness) -> None:
    harness.import_bytes(b"content", expires_at=2000)
    original = harness.store.require(TASK).signed
    harness.store.renew(renew_manifest(original, None, 2, PUBLISHER))
    harness.store.renew(original)
    stored = harness.store.require(TASK)
    assert (stored.expires_at, stored.copies) == (None, 2)
