"""Small tasks in packs, also on disks that fail: the tasks that stay are not harmed."""

from __future__ import annotations

import errno
from contextlib import closing
from pathlib import Path, PurePath

import msgspec
import pytest

from gossipcache.errors import IntegrityError, NoSpace, TaskNotFound
from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import derive_task_id
from gossipcache.system.disk import OsDisk, OsFile
from gossipcache.transfer.store.blobs import MAX_OPEN, OpenPacks
from gossipcache.transfer.store.index import StoredTask
from sim.storage.disk import SimDisk, SimFile
from tests.fakes.manifests import (
    PIECE,
    TASK,
    build_digest_tree,
    make_signed_tombstone,
    manifest_for,
    random_content,
)
from tests.transfer.samples import StoreHarness, export_task

CONTENT = random_content(2 * PIECE + 7)
HOME = PurePath("/home")
FILES = HOME / "store" / "content"


@pytest.fixture
def disk() -> SimDisk:
    return SimDisk()


def files(harness: StoreHarness) -> list[str]:
    """The names of its content files."""
    names = harness.disk.list_dir(harness.root / "store" / "content")
    numbers = [name for name in names if name.isdecimal()]
    assert names == sorted([*numbers, *(f"{name}.manifests" for name in numbers)])
    return numbers


@pytest.mark.parametrize("size", [0, 1, PIECE, 3 * PIECE + 1])
def test_a_packed_task_reads_as_any_other(harness: StoreHarness, size: int) -> None:
    content = random_content(size)
    assert harness.import_batch(content, "a cid") == [TASK]
    for _ in range(2):
        task = harness.store.require(TASK)
        assert task.complete
        assert task.published
        assert harness.store.tree(harness.manifest()).root == task.signed.manifest.root
        assert harness.content() == content
        assert harness.store.verify(TASK) == ()
        assert files(harness) == ["1"]
        harness.reopen()


def test_a_packed_task_ends_before_its_neighbour(harness: StoreHarness) -> None:
    harness.import_batch(random_content(PIECE), "a cid", "neighbour")
    buffer = memoryview(bytearray(2 * PIECE))
    with closing(harness.store.open_data(harness.manifest())) as file:
        for offset, left in ((0, PIECE), (PIECE - 1, 1), (PIECE, 0), (PIECE + 1, 0)):
            assert len(file.read_at(offset, 2 * PIECE)) == left
            assert file.read_into(offset, buffer) == left


def test_of_two_at_once_one_is_taken(harness: StoreHarness) -> None:
    signed = manifest_for(CONTENT)
    one, other = harness.store.pack(), harness.store.pack()
    for packing in (one, other):
        packing.add(signed, build_digest_tree(CONTENT), CONTENT)
    assert harness.store.adopt_all(one) == [TASK]
    assert harness.store.adopt_all(other) == []
    for packing in (one, other):
        packing.discard()
    assert harness.content() == CONTENT
    assert len(files(harness)) == 1


def test_what_was_deleted_is_not_taken(harness: StoreHarness) -> None:
    signed = manifest_for(CONTENT)
    harness.store.remember_tombstone(make_signed_tombstone(signed, 1))
    assert harness.import_batch(CONTENT, "a cid", "other") == [derive_task_id("other", "")]
    assert len(files(harness)) == 1


def test_content_that_is_not_the_manifests_is_refused(harness: StoreHarness) -> None:
    packing = harness.store.pack()
    with pytest.raises(IntegrityError):
        packing.add(manifest_for(CONTENT), build_digest_tree(CONTENT), CONTENT[:-1])


def test_a_full_store_refuses_it_and_keeps_nothing() -> None:
    harness = StoreHarness(SimDisk(), PurePath("/home"), StoreConfig(quota_bytes=2 * len(CONTENT)))
    packing = harness.store.pack()
    for cid in ("one", "two"):
        packing.add(manifest_for(CONTENT, cid=cid), build_digest_tree(CONTENT), CONTENT)
    with pytest.raises(NoSpace):
        packing.add(manifest_for(b"x", cid="three"), build_digest_tree(b"x"), b"x")
    packing.discard()
    assert files(harness) == []
    harness.store.budget.check(2 * len(CONTENT))


def test_a_task_that_was_removed_can_come_again(harness: StoreHarness) -> None:
    for _ in range(2):
        assert harness.import_batch(CONTENT, "a cid") == [TASK]
        harness.store.remove(TASK, "deleted")


def test_what_is_discarded_twice_gives_its_room_back_once() -> None:
    harness = StoreHarness(SimDisk(), PurePath("/home"), StoreConfig(quota_bytes=10_000))
    packing = harness.store.pack()
    packing.add(manifest_for(CONTENT), build_digest_tree(CONTENT), CONTENT)
    for _ in range(2):
        packing.discard()
    harness.store.budget.check(10_000)
    with pytest.raises(NoSpace):
        harness.store.budget.check(10_001)


def test_it_goes_without_a_trace(harness: StoreHarness) -> None:
    harness.import_batch(CONTENT, "a cid")
    with harness.store.using(TASK), closing(harness.store.open_data(harness.manifest())) as file:
        assert harness.store.remove(TASK, "deleted") >= len(CONTENT)
        assert file.read_at(0, len(CONTENT)) == CONTENT
    harness.store.tidy()
    assert files(harness) == []


def test_an_export_holds_the_content_alone(harness: StoreHarness) -> None:
    harness.import_batch(CONTENT, "a cid")
    target = harness.root / "out"
    export_task(harness, target)
    assert harness.read(target) == CONTENT


def test_a_file_that_vanished_is_fetched_anew(harness: StoreHarness) -> None:
    harness.import_batch(CONTENT, "a cid")
    harness.disk.remove(harness.store.data_path(TASK))
    with pytest.raises(IntegrityError):
        harness.store.open_data(harness.manifest())
    signed = harness.store.require(TASK).signed
    harness.store.begin(signed, build_digest_tree(CONTENT))
    harness.download(CONTENT, signed, [0, 1, 2])
    harness.store.finish(TASK)
    assert harness.content() == CONTENT


def test_a_lost_index_is_rebuilt_from_packed_tasks_too(harness: StoreHarness) -> None:
    harness.import_batch(CONTENT, "gone", "a cid", "another")
    harness.store.remove(derive_task_id("gone", ""), "deleted")
    harness.import_bytes(CONTENT, cid="in a folder")
    with closing(harness.disk.open(harness.root / "store" / "index", "write")) as file:
        file.write_at(file.size() // 2, b"rot" * 20)
    harness.reopen()
    assert len(harness.store.tasks()) == 3
    for task_id in (TASK, derive_task_id("another", ""), derive_task_id("in a folder", "")):
        assert harness.store.require(task_id).suspect
        assert harness.store.verify(task_id) == ()
        assert harness.store.require(task_id).complete
    assert harness.content() == CONTENT


def room_of(harness: StoreHarness) -> int:
    """What the store's packs take of the disk."""
    assert isinstance(harness.disk, SimDisk)
    folder = harness.root / "store" / "content"
    return sum(harness.disk.room(folder / name) for name in files(harness))


def test_what_goes_frees_its_room_at_once_and_the_last_one_the_file() -> None:
    harness = StoreHarness(SimDisk(), PurePath("/home"))
    cids = ("a cid", "two", "three")
    harness.import_batch(CONTENT, *cids)
    assert files(harness) == ["1"]
    before = harness.store.used_bytes, room_of(harness)
    freed = harness.store.remove(derive_task_id("two", ""), "deleted")
    assert freed >= len(CONTENT)
    assert (harness.store.used_bytes, room_of(harness)) == (before[0] - freed, before[1] - freed)
    for cid in ("a cid", "three"):
        assert harness.content(derive_task_id(cid, "")) == CONTENT
        harness.store.remove(derive_task_id(cid, ""), "deleted")
    assert files(harness) == []


def test_a_user_keeps_the_bytes_of_a_task_whose_neighbours_stay(harness: StoreHarness) -> None:
    harness.import_batch(CONTENT, "a cid", "neighbour")
    with harness.store.using(TASK), closing(harness.store.open_data(harness.manifest())) as file:
        harness.store.remove(TASK, "deleted")
        harness.store.tidy()
        assert file.read_at(0, len(CONTENT)) == CONTENT
    harness.store.tidy()
    with closing(
        harness.disk.open(harness.store.data_path(derive_task_id("neighbour", "")), "read")
    ) as pack:
        assert pack.read_at(0, len(CONTENT)) == bytes(len(CONTENT))


def test_a_start_frees_what_a_crash_left_between_a_removal_and_its_hole() -> None:
    harness = StoreHarness(SimDisk(), PurePath("/home"))
    content = random_content(2 * 4096)
    harness.import_batch(content, "one", "a cid", "last")
    room = room_of(harness)
    for cid in ("one", "last"):
        with harness.store.using(derive_task_id(cid, "")):
            freed = harness.store.remove(derive_task_id(cid, ""), "deleted")
        assert room_of(harness) == room
        harness.reopen()
        room -= freed
        assert room_of(harness) == room
        assert harness.content() == content
    with harness.store.using(TASK):
        harness.store.remove(TASK, "deleted")
    harness.reopen()
    assert files(harness) == []


def test_no_number_is_given_twice_while_a_task_names_it(harness: StoreHarness) -> None:
    harness.import_batch(CONTENT, "one")
    harness.import_batch(CONTENT, "a cid")
    for name in ("2", "2.manifests"):
        harness.disk.remove(harness.root / "store" / "content" / name)
    harness.reopen()
    assert harness.store.find(TASK) is None
    harness.import_batch(CONTENT, "a cid")
    assert files(harness) == ["1", "3"]
    harness.store.remove(derive_task_id("one", ""), "deleted")
    harness.reopen()
    harness.import_batch(CONTENT, "three")
    assert files(harness) == ["3", "4"]


def test_where_no_holes_can_be_made_each_task_has_a_pack(
    harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    for kind in (SimFile, OsFile):
        monkeypatch.setattr(kind, "punch_hole", lambda *_: False)
    harness.reopen()
    harness.import_batch(CONTENT, "a cid", "two", "three")
    assert len(files(harness)) == 3
    harness.store.remove(derive_task_id("two", ""), "deleted")
    assert len(files(harness)) == 2
    harness.reopen()
    assert harness.content() == CONTENT


def test_names_and_bytes_are_the_documented_ones(tmp_path: Path) -> None:
    harness = StoreHarness(OsDisk(), tmp_path)
    harness.import_batch(CONTENT, "a cid", "two")
    harness.import_batch(CONTENT, "alone")
    content = harness.root / "store" / "content"
    assert harness.read(content / "1") == CONTENT.ljust(4096, b"\0") + CONTENT
    assert harness.read(content / "2") == CONTENT
    for number, starts, digests in (
        (1, [0, 4096], b""),
        (2, [None], build_digest_tree(CONTENT).digests),
    ):
        sealed = msgspec.msgpack.decode(harness.read(content / f"{number}.manifests"))
        assert [one[3:] for one in sealed] == [[start, digests] for start in starts]


def test_a_task_that_came_alone_has_a_file_that_can_be_linked(os_harness: StoreHarness) -> None:
    os_harness.import_batch(CONTENT, "a cid")
    target = Path(os_harness.root) / "out"
    export_task(os_harness, target, umask=0o077, link=True)
    assert target.samefile(os_harness.store.data_path(TASK))
    assert target.read_bytes() == CONTENT


def test_a_task_in_a_pack_is_not_linked(os_harness: StoreHarness) -> None:
    os_harness.import_batch(CONTENT, "a cid", "neighbour")
    with pytest.raises(OSError) as refused:  # The node then gives the content for a copy.
        os_harness.open_for_link(TASK)
    assert refused.value.errno == errno.EXDEV


@pytest.mark.parametrize("offset", [0, PIECE, len(CONTENT) - 1])
def test_wherever_it_rots_it_is_found_and_mended(harness: StoreHarness, offset: int) -> None:
    """All of it is fetched again, into a file of its own."""
    harness.import_batch(CONTENT, "before", "a cid", "behind")
    with closing(harness.disk.open(harness.store.data_path(TASK), "write")) as file:
        start = harness.store.require(TASK).start
        file.write_at(start + offset, bytes([CONTENT[offset] ^ 1]))
    for other in ("before", "behind"):
        assert harness.store.verify(derive_task_id(other, "")) == ()
    assert harness.store.verify(TASK) == (0, 1, 2)
    assert harness.store.require(TASK).damaged
    signed = harness.store.require(TASK).signed
    harness.store.begin(signed, build_digest_tree(CONTENT))
    assert files(harness) == ["1", "2"]
    harness.download(CONTENT, signed, [0, 1, 2])
    harness.store.finish(TASK)
    harness.reopen()
    for cid in ("before", "a cid", "behind"):
        assert harness.content(derive_task_id(cid, "")) == CONTENT
        assert harness.store.verify(derive_task_id(cid, "")) == ()


@pytest.mark.parametrize("size", [0, 1, 4095, 4096, 4097, 8192])
def test_a_task_that_fills_its_blocks_goes_without_its_neighbours(
    harness: StoreHarness, size: int
) -> None:
    """Places in a pack begin at multiples of 4,096 bytes: a hole must end where the next begins."""
    content = random_content(size)
    harness.import_batch(content, "before", "a cid", "behind")
    harness.store.remove(TASK, "deleted")
    for _ in range(2):
        for cid in ("before", "behind"):
            assert harness.content(derive_task_id(cid, "")) == content
            assert harness.store.verify(derive_task_id(cid, "")) == ()
        harness.reopen()


def test_a_later_manifest_of_a_packed_task_outlives_a_lost_index(harness: StoreHarness) -> None:
    harness.import_batch(CONTENT, "a cid", "neighbour")
    harness.store.begin(manifest_for(CONTENT, generation=2), build_digest_tree(CONTENT))
    assert files(harness) == ["1"]
    harness.disk.remove(harness.root / "store" / "index")
    harness.reopen()
    assert harness.store.require(TASK).generation == 2
    assert harness.store.require(derive_task_id("neighbour", "")).generation == 1


def test_what_fits_the_disk_exactly_fits(disk: SimDisk) -> None:
    harness = StoreHarness(disk, HOME)
    harness.config = StoreConfig(quota_bytes=2**60)
    harness.reopen()
    free_bytes = disk.free_bytes(HOME)
    harness.store.budget.check(free_bytes)
    with pytest.raises(NoSpace):
        harness.store.budget.check(free_bytes + 1)


def test_a_full_disk_leaves_nothing_of_a_task_that_found_no_room(disk: SimDisk) -> None:
    harness = StoreHarness(disk, HOME)
    disk.medium.capacity_bytes = 3 * 2**20
    content, packing, added = random_content(2**20 // 2), harness.store.pack(), []
    for number in range(10):
        try:
            packing.add(manifest_for(content, cid=str(number)), build_digest_tree(content), content)
            added.append(derive_task_id(str(number), ""))
        except NoSpace:
            disk.medium.capacity_bytes = 4 * 2**20
    assert 0 < len(added) < 10
    disk.medium.capacity_bytes = 100 * 2**20
    assert harness.store.adopt_all(packing) == added
    packing.discard()
    with closing(disk.open(FILES / "1", "read")) as file:
        assert file.size() < (len(added) + 1) * (len(content) + 2**20 // 8)
    for task_id in added:
        assert harness.content(task_id) == content
        harness.store.remove(task_id, "deleted")
    assert disk.list_dir(FILES) == []


def test_a_disk_that_fills_up_in_the_middle_of_a_task_harms_no_other(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    packing, write_at = os_harness.store.pack(), OsFile.write_at

    def write_half(file: OsFile, offset: int, data: bytes) -> None:
        write_at(file, offset, data[: len(data) // 2])
        raise NoSpace("the disk is full")

    packing.add(manifest_for(CONTENT), build_digest_tree(CONTENT), CONTENT)
    with monkeypatch.context() as full:
        full.setattr(OsFile, "write_at", write_half)
        with pytest.raises(NoSpace):
            packing.add(manifest_for(CONTENT, cid="two"), build_digest_tree(CONTENT), CONTENT)
    assert os_harness.store.adopt_all(packing) == [TASK]
    packing.discard()
    assert os_harness.content() == CONTENT


def test_a_hole_that_fails_is_made_by_the_next_start_and_fails_nothing_else(disk: SimDisk) -> None:
    harness = StoreHarness(disk, HOME)
    harness.import_batch(CONTENT, "one", "two", "a cid")
    before = disk.room(FILES / "1")
    disk.fail_next("punch", count=3)
    assert harness.store.remove(derive_task_id("one", ""), "deleted") > 0
    assert harness.store.remove(derive_task_id("two", ""), "deleted") > 0
    assert disk.room(FILES / "1") == before
    harness.reopen()
    assert harness.content() == CONTENT
    harness.reopen()
    assert disk.room(FILES / "1") < before - 2 * len(CONTENT)


def test_a_task_that_is_here_already_takes_no_room_in_a_pack(disk: SimDisk) -> None:
    harness, content = StoreHarness(disk, PurePath("/home")), random_content(5 * PIECE)
    harness.import_bytes(content)
    (taken,) = harness.import_batch(content, "a cid", "other")
    pack = harness.store.data_path(taken)
    assert disk.room(pack) <= harness.store.require(taken).disk_bytes


def test_a_pack_whose_tasks_were_not_taken_goes(disk: SimDisk) -> None:
    harness = StoreHarness(disk, HOME)
    disk.fail_next("sync")
    with pytest.raises(OSError, match="error"):
        harness.import_batch(CONTENT, "one", "two")
    assert disk.list_dir(FILES) == []
    harness.import_batch(CONTENT, "one", "two")
    assert harness.content(derive_task_id("one", "")) == CONTENT


def test_a_removal_that_fails_does_not_keep_the_room_of_others(disk: SimDisk) -> None:
    harness = StoreHarness(disk, HOME)
    harness.import_batch(CONTENT, "one", "two")
    harness.import_batch(CONTENT, "a cid")
    with harness.store.using(TASK), harness.store.using(derive_task_id("one", "")):
        for cid in ("a cid", "one", "two"):
            harness.store.remove(derive_task_id(cid, ""), "deleted")
    disk.fail_next("remove", count=1)
    harness.store.tidy()
    assert files(harness) == ["2"]
    harness.store.tidy()
    assert files(harness) == []


def test_new_files_are_not_all_open_at_once(disk: SimDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimFile, "punch_hole", lambda *_: False)
    harness = StoreHarness(disk, HOME)
    packing, open_before = harness.store.pack(), disk.open_files
    for cid in ("one", "two", "three"):
        packing.add(manifest_for(CONTENT, cid=cid), build_digest_tree(CONTENT), CONTENT)
        assert disk.open_files == open_before + 1
    assert len(harness.store.adopt_all(packing)) == 3
    packing.discard()
    assert disk.open_files == open_before


def test_many_packs_are_not_all_open_at_once(disk: SimDisk) -> None:
    harness = StoreHarness(disk, HOME)
    cids = [str(number) for number in range(MAX_OPEN + 5)]
    for cid in cids:
        harness.import_batch(CONTENT, cid, f"beside {cid}")
    open_before, packs = disk.open_files, harness.store.open_packs()
    for cid in cids:
        assert harness.store.read_whole(harness.manifest(derive_task_id(cid, "")), packs) == CONTENT
        assert disk.open_files <= open_before + MAX_OPEN
    packs.close()
    assert disk.open_files == open_before


def test_open_file_keeps_content_when_packed_task_is_renamed_and_removed(
    harness: StoreHarness,
) -> None:
    harness.import_batch(CONTENT, "a cid", "b")
    earlier, pack = manifest_for(CONTENT, cid="earlier:a"), harness.store.data_path(TASK)
    with closing(harness.store.open_data(harness.manifest())) as file:
        harness.store.set_aside(harness.store.require(TASK), earlier)
        harness.store.remove(earlier.task_id, "deleted")
        harness.store.tidy()
        assert file.read_at(0, len(CONTENT)) == CONTENT
    harness.store.tidy()
    assert harness.read(pack)[: len(CONTENT)] == bytes(len(CONTENT)), (
        "the range is freed afterwards"
    )


def test_read_whole_fails_when_range_is_punched_out_during_read(
    harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.import_batch(CONTENT, "a cid", "b")
    read = OpenPacks.read

    def remove_and_read(packs: OpenPacks, task: StoredTask) -> bytes:
        harness.store.remove(TASK, "deleted")
        return read(packs, task)

    monkeypatch.setattr(OpenPacks, "read", remove_and_read)
    with closing(harness.store.open_packs()) as packs, pytest.raises(TaskNotFound):
        harness.store.read_whole(harness.manifest(), packs)


def test_open_complete_fails_when_same_content_is_downloaded_again(harness: StoreHarness) -> None:
    signed = harness.manifest(harness.import_batch(CONTENT, "a cid", "b")[0])
    harness.store.remove(TASK, "deleted")
    harness.store.begin(signed, build_digest_tree(CONTENT))
    with pytest.raises(TaskNotFound):
        harness.store.open_complete(signed)
