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
from tests.fakes.manifests import PIECE, TASK, content_of, manifest_for, tombstone_of, tree_of
from tests.transfer.samples import Shop, put_out

CONTENT = content_of(2 * PIECE + 7)
HOME = PurePath("/home")
FILES = HOME / "store" / "content"


@pytest.fixture
def disk() -> SimDisk:
    return SimDisk()


def files(shop: Shop) -> list[str]:
    """The names of its content files."""
    names = shop.disk.list_dir(shop.root / "store" / "content")
    numbers = [name for name in names if name.isdecimal()]
    assert names == sorted([*numbers, *(f"{name}.manifests" for name in numbers)])
    return numbers


@pytest.mark.parametrize("size", [0, 1, PIECE, 3 * PIECE + 1])
def test_a_packed_task_reads_as_any_other(shop: Shop, size: int) -> None:
    content = content_of(size)
    assert shop.keep_packed(content, "a cid") == [TASK]
    for _ in range(2):
        task = shop.store.require(TASK)
        assert task.complete
        assert task.published
        assert shop.store.tree(shop.manifest()).root == task.signed.manifest.root
        assert shop.content() == content
        assert shop.store.verify(TASK) == ()
        assert files(shop) == ["1"]
        shop.reopen()


def test_a_packed_task_ends_before_its_neighbour(shop: Shop) -> None:
    shop.keep_packed(content_of(PIECE), "a cid", "neighbour")
    buffer = memoryview(bytearray(2 * PIECE))
    with closing(shop.store.open_data(shop.manifest())) as file:
        for offset, left in ((0, PIECE), (PIECE - 1, 1), (PIECE, 0), (PIECE + 1, 0)):
            assert len(file.read_at(offset, 2 * PIECE)) == left
            assert file.read_into(offset, buffer) == left


def test_of_two_at_once_one_is_taken(shop: Shop) -> None:
    signed = manifest_for(CONTENT)
    one, other = shop.store.pack(), shop.store.pack()
    for packing in (one, other):
        packing.add(signed, tree_of(CONTENT), CONTENT)
    assert shop.store.adopt_all(one) == [TASK]
    assert shop.store.adopt_all(other) == []
    for packing in (one, other):
        packing.discard()
    assert shop.content() == CONTENT
    assert len(files(shop)) == 1


def test_what_was_deleted_is_not_taken(shop: Shop) -> None:
    signed = manifest_for(CONTENT)
    shop.store.remember_tombstone(tombstone_of(signed, 1))
    assert shop.keep_packed(CONTENT, "a cid", "other") == [derive_task_id("other", "")]
    assert len(files(shop)) == 1


def test_content_that_is_not_the_manifests_is_refused(shop: Shop) -> None:
    packing = shop.store.pack()
    with pytest.raises(IntegrityError):
        packing.add(manifest_for(CONTENT), tree_of(CONTENT), CONTENT[:-1])


def test_a_full_store_refuses_it_and_keeps_nothing() -> None:
    shop = Shop(SimDisk(), PurePath("/home"), StoreConfig(quota_bytes=2 * len(CONTENT)))
    packing = shop.store.pack()
    for cid in ("one", "two"):
        packing.add(manifest_for(CONTENT, cid=cid), tree_of(CONTENT), CONTENT)
    with pytest.raises(NoSpace):
        packing.add(manifest_for(b"x", cid="three"), tree_of(b"x"), b"x")
    packing.discard()
    assert files(shop) == []
    shop.store.budget.check(2 * len(CONTENT))


def test_a_task_that_was_removed_can_come_again(shop: Shop) -> None:
    for _ in range(2):
        assert shop.keep_packed(CONTENT, "a cid") == [TASK]
        shop.store.remove(TASK, "deleted")


def test_what_is_discarded_twice_gives_its_room_back_once() -> None:
    shop = Shop(SimDisk(), PurePath("/home"), StoreConfig(quota_bytes=10_000))
    packing = shop.store.pack()
    packing.add(manifest_for(CONTENT), tree_of(CONTENT), CONTENT)
    for _ in range(2):
        packing.discard()
    shop.store.budget.check(10_000)
    with pytest.raises(NoSpace):
        shop.store.budget.check(10_001)


def test_it_goes_without_a_trace(shop: Shop) -> None:
    shop.keep_packed(CONTENT, "a cid")
    with shop.store.using(TASK), closing(shop.store.open_data(shop.manifest())) as file:
        assert shop.store.remove(TASK, "deleted") >= len(CONTENT)
        assert file.read_at(0, len(CONTENT)) == CONTENT
    shop.store.tidy()
    assert files(shop) == []


def test_an_export_holds_the_content_alone(shop: Shop) -> None:
    shop.keep_packed(CONTENT, "a cid")
    target = shop.root / "out"
    put_out(shop, target)
    assert shop.read(target) == CONTENT


def test_a_file_that_vanished_is_fetched_anew(shop: Shop) -> None:
    shop.keep_packed(CONTENT, "a cid")
    shop.disk.remove(shop.store.data_path(TASK))
    with pytest.raises(IntegrityError):
        shop.store.open_data(shop.manifest())
    signed = shop.store.require(TASK).signed
    shop.store.begin(signed, tree_of(CONTENT))
    shop.download(CONTENT, signed, [0, 1, 2])
    shop.store.finish(TASK)
    assert shop.content() == CONTENT


def test_a_lost_index_is_rebuilt_from_packed_tasks_too(shop: Shop) -> None:
    shop.keep_packed(CONTENT, "gone", "a cid", "another")
    shop.store.remove(derive_task_id("gone", ""), "deleted")
    shop.keep(CONTENT, cid="in a folder")
    with closing(shop.disk.open(shop.root / "store" / "index", "write")) as file:
        file.write_at(file.size() // 2, b"rot" * 20)
    shop.reopen()
    assert len(shop.store.tasks()) == 3
    for task_id in (TASK, derive_task_id("another", ""), derive_task_id("in a folder", "")):
        assert shop.store.require(task_id).suspect
        assert shop.store.verify(task_id) == ()
        assert shop.store.require(task_id).complete
    assert shop.content() == CONTENT


def room_of(shop: Shop) -> int:
    """What the store's packs take of the disk."""
    assert isinstance(shop.disk, SimDisk)
    folder = shop.root / "store" / "content"
    return sum(shop.disk.room(folder / name) for name in files(shop))


def test_what_goes_frees_its_room_at_once_and_the_last_one_the_file() -> None:
    shop = Shop(SimDisk(), PurePath("/home"))
    cids = ("a cid", "two", "three")
    shop.keep_packed(CONTENT, *cids)
    assert files(shop) == ["1"]
    before = shop.store.used_bytes, room_of(shop)
    freed = shop.store.remove(derive_task_id("two", ""), "deleted")
    assert freed >= len(CONTENT)
    assert (shop.store.used_bytes, room_of(shop)) == (before[0] - freed, before[1] - freed)
    for cid in ("a cid", "three"):
        assert shop.content(derive_task_id(cid, "")) == CONTENT
        shop.store.remove(derive_task_id(cid, ""), "deleted")
    assert files(shop) == []


def test_a_user_keeps_the_bytes_of_a_task_whose_neighbours_stay(shop: Shop) -> None:
    shop.keep_packed(CONTENT, "a cid", "neighbour")
    with shop.store.using(TASK), closing(shop.store.open_data(shop.manifest())) as file:
        shop.store.remove(TASK, "deleted")
        shop.store.tidy()
        assert file.read_at(0, len(CONTENT)) == CONTENT
    shop.store.tidy()
    with closing(
        shop.disk.open(shop.store.data_path(derive_task_id("neighbour", "")), "read")
    ) as pack:
        assert pack.read_at(0, len(CONTENT)) == bytes(len(CONTENT))


def test_a_start_frees_what_a_crash_left_between_a_removal_and_its_hole() -> None:
    shop = Shop(SimDisk(), PurePath("/home"))
    content = content_of(2 * 4096)
    shop.keep_packed(content, "one", "a cid", "last")
    room = room_of(shop)
    for cid in ("one", "last"):
        with shop.store.using(derive_task_id(cid, "")):
            freed = shop.store.remove(derive_task_id(cid, ""), "deleted")
        assert room_of(shop) == room
        shop.reopen()
        room -= freed
        assert room_of(shop) == room
        assert shop.content() == content
    with shop.store.using(TASK):
        shop.store.remove(TASK, "deleted")
    shop.reopen()
    assert files(shop) == []


def test_no_number_is_given_twice_while_a_task_names_it(shop: Shop) -> None:
    shop.keep_packed(CONTENT, "one")
    shop.keep_packed(CONTENT, "a cid")
    for name in ("2", "2.manifests"):
        shop.disk.remove(shop.root / "store" / "content" / name)
    shop.reopen()
    assert shop.store.find(TASK) is None
    shop.keep_packed(CONTENT, "a cid")
    assert files(shop) == ["1", "3"]
    shop.store.remove(derive_task_id("one", ""), "deleted")
    shop.reopen()
    shop.keep_packed(CONTENT, "three")
    assert files(shop) == ["3", "4"]


def test_where_no_holes_can_be_made_each_task_has_a_pack(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    for kind in (SimFile, OsFile):
        monkeypatch.setattr(kind, "punch_hole", lambda *_: False)
    shop.reopen()
    shop.keep_packed(CONTENT, "a cid", "two", "three")
    assert len(files(shop)) == 3
    shop.store.remove(derive_task_id("two", ""), "deleted")
    assert len(files(shop)) == 2
    shop.reopen()
    assert shop.content() == CONTENT


def test_names_and_bytes_are_the_documented_ones(tmp_path: Path) -> None:
    shop = Shop(OsDisk(), tmp_path)
    shop.keep_packed(CONTENT, "a cid", "two")
    shop.keep_packed(CONTENT, "alone")
    content = shop.root / "store" / "content"
    assert shop.read(content / "1") == CONTENT.ljust(4096, b"\0") + CONTENT
    assert shop.read(content / "2") == CONTENT
    for number, starts, digests in ((1, [0, 4096], b""), (2, [None], tree_of(CONTENT).digests)):
        sealed = msgspec.msgpack.decode(shop.read(content / f"{number}.manifests"))
        assert [one[3:] for one in sealed] == [[start, digests] for start in starts]


def test_a_task_that_came_alone_has_a_file_that_can_be_linked(os_shop: Shop) -> None:
    os_shop.keep_packed(CONTENT, "a cid")
    target = Path(os_shop.root) / "out"
    put_out(os_shop, target, umask=0o077, link=True)
    assert target.samefile(os_shop.store.data_path(TASK))
    assert target.read_bytes() == CONTENT


def test_a_task_in_a_pack_is_not_linked(os_shop: Shop) -> None:
    os_shop.keep_packed(CONTENT, "a cid", "neighbour")
    with pytest.raises(OSError) as refused:  # The node then gives the content for a copy.
        os_shop.share(TASK)
    assert refused.value.errno == errno.EXDEV


@pytest.mark.parametrize("offset", [0, PIECE, len(CONTENT) - 1])
def test_wherever_it_rots_it_is_found_and_mended(shop: Shop, offset: int) -> None:
    """All of it is fetched again, into a file of its own."""
    shop.keep_packed(CONTENT, "before", "a cid", "behind")
    with closing(shop.disk.open(shop.store.data_path(TASK), "write")) as file:
        start = shop.store.require(TASK).start
        file.write_at(start + offset, bytes([CONTENT[offset] ^ 1]))
    for other in ("before", "behind"):
        assert shop.store.verify(derive_task_id(other, "")) == ()
    assert shop.store.verify(TASK) == (0, 1, 2)
    assert shop.store.require(TASK).damaged
    signed = shop.store.require(TASK).signed
    shop.store.begin(signed, tree_of(CONTENT))
    assert files(shop) == ["1", "2"]
    shop.download(CONTENT, signed, [0, 1, 2])
    shop.store.finish(TASK)
    shop.reopen()
    for cid in ("before", "a cid", "behind"):
        assert shop.content(derive_task_id(cid, "")) == CONTENT
        assert shop.store.verify(derive_task_id(cid, "")) == ()


@pytest.mark.parametrize("size", [0, 1, 4095, 4096, 4097, 8192])
def test_a_task_that_fills_its_blocks_goes_without_its_neighbours(shop: Shop, size: int) -> None:
    """Places in a pack begin at multiples of 4,096 bytes: a hole must end where the next begins."""
    content = content_of(size)
    shop.keep_packed(content, "before", "a cid", "behind")
    shop.store.remove(TASK, "deleted")
    for _ in range(2):
        for cid in ("before", "behind"):
            assert shop.content(derive_task_id(cid, "")) == content
            assert shop.store.verify(derive_task_id(cid, "")) == ()
        shop.reopen()


def test_a_later_manifest_of_a_packed_task_outlives_a_lost_index(shop: Shop) -> None:
    shop.keep_packed(CONTENT, "a cid", "neighbour")
    shop.store.begin(manifest_for(CONTENT, generation=2), tree_of(CONTENT))
    assert files(shop) == ["1"]
    shop.disk.remove(shop.root / "store" / "index")
    shop.reopen()
    assert shop.store.require(TASK).generation == 2
    assert shop.store.require(derive_task_id("neighbour", "")).generation == 1


def test_what_fits_the_disk_exactly_fits(disk: SimDisk) -> None:
    shop = Shop(disk, HOME)
    shop.config = StoreConfig(quota_bytes=2**60)
    shop.reopen()
    free_bytes = disk.free_bytes(HOME)
    shop.store.budget.check(free_bytes)
    with pytest.raises(NoSpace):
        shop.store.budget.check(free_bytes + 1)


def test_a_full_disk_leaves_nothing_of_a_task_that_found_no_room(disk: SimDisk) -> None:
    shop = Shop(disk, HOME)
    disk.medium.capacity_bytes = 3 * 2**20
    content, packing, added = content_of(2**20 // 2), shop.store.pack(), []
    for number in range(10):
        try:
            packing.add(manifest_for(content, cid=str(number)), tree_of(content), content)
            added.append(derive_task_id(str(number), ""))
        except NoSpace:
            disk.medium.capacity_bytes = 4 * 2**20
    assert 0 < len(added) < 10
    disk.medium.capacity_bytes = 100 * 2**20
    assert shop.store.adopt_all(packing) == added
    packing.discard()
    with closing(disk.open(FILES / "1", "read")) as file:
        assert file.size() < (len(added) + 1) * (len(content) + 2**20 // 8)
    for task_id in added:
        assert shop.content(task_id) == content
        shop.store.remove(task_id, "deleted")
    assert disk.list_dir(FILES) == []


def test_a_disk_that_fills_up_in_the_middle_of_a_task_harms_no_other(
    os_shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    packing, write_at = os_shop.store.pack(), OsFile.write_at

    def write_half(file: OsFile, offset: int, data: bytes) -> None:
        write_at(file, offset, data[: len(data) // 2])
        raise NoSpace("the disk is full")

    packing.add(manifest_for(CONTENT), tree_of(CONTENT), CONTENT)
    with monkeypatch.context() as full:
        full.setattr(OsFile, "write_at", write_half)
        with pytest.raises(NoSpace):
            packing.add(manifest_for(CONTENT, cid="two"), tree_of(CONTENT), CONTENT)
    assert os_shop.store.adopt_all(packing) == [TASK]
    packing.discard()
    assert os_shop.content() == CONTENT


def test_a_hole_that_fails_is_made_by_the_next_start_and_fails_nothing_else(disk: SimDisk) -> None:
    shop = Shop(disk, HOME)
    shop.keep_packed(CONTENT, "one", "two", "a cid")
    before = disk.room(FILES / "1")
    disk.fail_next("punch", count=3)
    assert shop.store.remove(derive_task_id("one", ""), "deleted") > 0
    assert shop.store.remove(derive_task_id("two", ""), "deleted") > 0
    assert disk.room(FILES / "1") == before
    shop.reopen()
    assert shop.content() == CONTENT
    shop.reopen()
    assert disk.room(FILES / "1") < before - 2 * len(CONTENT)


def test_a_task_that_is_here_already_takes_no_room_in_a_pack(disk: SimDisk) -> None:
    shop, content = Shop(disk, PurePath("/home")), content_of(5 * PIECE)
    shop.keep(content)
    (taken,) = shop.keep_packed(content, "a cid", "other")
    pack = shop.store.data_path(taken)
    assert disk.room(pack) <= shop.store.require(taken).disk_bytes


def test_a_pack_whose_tasks_were_not_taken_goes(disk: SimDisk) -> None:
    shop = Shop(disk, HOME)
    disk.fail_next("sync")
    with pytest.raises(OSError, match="error"):
        shop.keep_packed(CONTENT, "one", "two")
    assert disk.list_dir(FILES) == []
    shop.keep_packed(CONTENT, "one", "two")
    assert shop.content(derive_task_id("one", "")) == CONTENT


def test_a_removal_that_fails_does_not_keep_the_room_of_others(disk: SimDisk) -> None:
    shop = Shop(disk, HOME)
    shop.keep_packed(CONTENT, "one", "two")
    shop.keep_packed(CONTENT, "a cid")
    with shop.store.using(TASK), shop.store.using(derive_task_id("one", "")):
        for cid in ("a cid", "one", "two"):
            shop.store.remove(derive_task_id(cid, ""), "deleted")
    disk.fail_next("remove", count=1)
    shop.store.tidy()
    assert files(shop) == ["2"]
    shop.store.tidy()
    assert files(shop) == []


def test_new_files_are_not_all_open_at_once(disk: SimDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimFile, "punch_hole", lambda *_: False)
    shop = Shop(disk, HOME)
    packing, open_before = shop.store.pack(), disk.open_files
    for cid in ("one", "two", "three"):
        packing.add(manifest_for(CONTENT, cid=cid), tree_of(CONTENT), CONTENT)
        assert disk.open_files == open_before + 1
    assert len(shop.store.adopt_all(packing)) == 3
    packing.discard()
    assert disk.open_files == open_before


def test_many_packs_are_not_all_open_at_once(disk: SimDisk) -> None:
    shop = Shop(disk, HOME)
    cids = [str(number) for number in range(MAX_OPEN + 5)]
    for cid in cids:
        shop.keep_packed(CONTENT, cid, f"beside {cid}")
    open_before, packs = disk.open_files, shop.store.open_packs()
    for cid in cids:
        assert shop.store.read_whole(shop.manifest(derive_task_id(cid, "")), packs) == CONTENT
        assert disk.open_files <= open_before + MAX_OPEN
    packs.close()
    assert disk.open_files == open_before


def test_open_file_keeps_content_when_packed_task_is_renamed_and_removed(shop: Shop) -> None:
    shop.keep_packed(CONTENT, "a cid", "b")
    earlier, pack = manifest_for(CONTENT, cid="earlier:a"), shop.store.data_path(TASK)
    with closing(shop.store.open_data(shop.manifest())) as file:
        shop.store.set_aside(shop.store.require(TASK), earlier)
        shop.store.remove(earlier.task_id, "deleted")
        shop.store.tidy()
        assert file.read_at(0, len(CONTENT)) == CONTENT
    shop.store.tidy()
    assert shop.read(pack)[: len(CONTENT)] == bytes(len(CONTENT)), "the range is freed afterwards"


def test_read_whole_fails_when_range_is_punched_out_during_read(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.keep_packed(CONTENT, "a cid", "b")
    read = OpenPacks.read

    def remove_and_read(packs: OpenPacks, task: StoredTask) -> bytes:
        shop.store.remove(TASK, "deleted")
        return read(packs, task)

    monkeypatch.setattr(OpenPacks, "read", remove_and_read)
    with closing(shop.store.open_packs()) as packs, pytest.raises(TaskNotFound):
        shop.store.read_whole(shop.manifest(), packs)


def test_open_complete_fails_when_same_content_is_downloaded_again(shop: Shop) -> None:
    signed = shop.manifest(shop.keep_packed(CONTENT, "a cid", "b")[0])
    shop.store.remove(TASK, "deleted")
    shop.store.begin(signed, tree_of(CONTENT))
    with pytest.raises(TaskNotFound):
        shop.store.open_complete(signed)
