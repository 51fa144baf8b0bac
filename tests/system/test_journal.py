"""The journal: what was synced survives a crash, what is damaged is told apart from a torn tail."""

from __future__ import annotations

import random
from pathlib import PurePath

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.errors import IntegrityError, NoSpace, UnsupportedVersion, UsageError
from gossipcache.system import journal as journal_module
from gossipcache.system.journal import MAX_KEY_BYTES, Journal, JournalChange
from sim.storage.disk import SimDisk, SimFile
from sim.storage.inodes import Defect

PATH = PurePath("/home/records/journal")
BAD = PurePath("/home/records/journal.bad")


def durable_disk() -> SimDisk:
    """A disk on which the folder of the log survives a power loss."""
    disk = SimDisk()
    disk.make_dirs(PATH.parent)
    for folder in PATH.parents:
        disk.sync_dir(folder)
    return disk


def opened(disk: SimDisk) -> Journal:
    return Journal.open(disk, PATH)


def content_of(disk: SimDisk) -> bytes:
    """The file of the log."""
    content = disk.get(PATH)
    assert content is not None
    return content


def test_what_was_put_is_there_after_reopening() -> None:
    disk = SimDisk()
    first = opened(disk)
    first.put(b"a", b"1")
    first.put(b"b", b"2")
    first.put(b"a", b"3")
    first.delete(b"b")
    first.delete(b"never there")
    first.close()

    again = opened(disk)
    assert dict(again.items()) == {b"a": b"3"}
    assert again.get(b"a") == b"3"
    assert again.get(b"b") is None
    assert len(again) == 1
    assert b"a" in again


def test_a_batch_costs_one_sync() -> None:
    disk = SimDisk()
    log = opened(disk)
    changes: list[str] = []
    disk.medium.observer = lambda kind, *_: changes.append(kind)
    log.write([(bytes([number]), b"value") for number in range(100)])
    assert changes.count("sync") == 1


def test_a_batch_applies_in_order() -> None:
    log = opened(SimDisk())
    log.write([(b"a", b"1"), (b"a", None), (b"b", b"1"), (b"b", b"2")])
    assert dict(log.items()) == {b"b": b"2"}


Changes = st.lists(
    st.tuples(
        st.sampled_from([b"a", b"b", b"c"]),
        st.none() | st.binary(max_size=40).map(lambda value: value * 50),  # some sectors
        st.booleans(),
    ),
    max_size=20,
)


@settings(max_examples=80)
@given(changes=Changes, seed=st.integers(0, 10**6))
def test_a_crash_loses_only_a_tail_of_what_was_not_synced(
    changes: list[tuple[bytes, bytes | None, bool]], seed: int
) -> None:
    disk = durable_disk()
    log = opened(disk)
    states: list[dict[bytes, bytes]] = [{}]
    durable = 0
    for key, value, sync in changes:
        log.write([(key, value)], sync)
        state = dict(states[-1])
        if value is None:
            state.pop(key, None)
        else:
            state[key] = value
        states.append(state)
        durable = len(states) - 1 if sync else durable

    disk = disk.crash(rng=random.Random(seed))

    again = opened(disk)
    assert dict(again.items()) in states[durable:]
    again.put(b"new", b"entry")
    assert opened(disk).get(b"new") == b"entry"


@pytest.mark.parametrize("seed", range(20))
def test_what_a_killed_process_did_not_sync_is_not_taken_for_durable(seed: int) -> None:
    disk = durable_disk()
    opened(disk).put(b"a", bytes(5000), sync=False)
    disk = disk.crash(power_loss=False)
    opened(disk).put(b"b", bytes(5000), sync=False)
    opened(disk.crash(rng=random.Random(seed)))  # A part is lost, which is no damage.

    disk = durable_disk()
    opened(disk).put(b"a", b"1", sync=False)
    disk = disk.crash(power_loss=False)
    opened(disk).sync()
    assert opened(disk.crash()).get(b"a") == b"1"


def test_a_torn_tail_is_cut_off() -> None:
    disk = SimDisk()
    log = opened(disk)
    log.put(b"a", b"1")
    whole = content_of(disk)
    log.put(b"b", b"2")
    longer = content_of(disk)
    for size in range(len(whole), len(longer)):
        disk.put(PATH, longer[:size])
        assert dict(opened(disk).items()) == {b"a": b"1"}
        assert content_of(disk) == whole


def test_damage_to_what_was_durable_is_told_and_kept() -> None:
    disk = SimDisk()
    log = opened(disk)
    log.put(b"a", b"first value")
    log.put(b"b", b"second value")
    damaged = content_of(disk).replace(b"first value", b"worst value")
    disk.put(PATH, damaged)

    with pytest.raises(IntegrityError, match=str(PATH)):
        opened(disk)
    assert disk.get(BAD) == damaged
    assert len(opened(disk)) == 0


def test_damage_is_told_also_if_somebody_else_synced_the_file() -> None:
    disk = SimDisk()
    log = opened(disk)
    log.put(b"a", b"first value", sync=False)
    log.record_external_sync(log.write_position)
    log.put(b"b", b"second value", sync=False)
    disk.put(PATH, content_of(disk).replace(b"first value", b"worst value"))

    with pytest.raises(IntegrityError, match=str(PATH)):
        opened(disk)


def test_a_damaged_length_does_not_hide_what_follows() -> None:
    disk = SimDisk()
    log = opened(disk)
    log.put(b"a", b"first value")
    length_at = len(content_of(disk)) - len(b"first value") - 1 - 3 - 8 - 8 - 4
    log.put(b"b", b"second value")
    damaged = bytearray(content_of(disk))
    damaged[length_at : length_at + 4] = b"\xff\xff\xff\xff"
    disk.put(PATH, bytes(damaged))

    with pytest.raises(IntegrityError):
        opened(disk)


def test_a_second_damage_does_not_replace_the_first_copy() -> None:
    disk = SimDisk()
    for content in (b"garbage one", b"garbage two"):
        disk.put(PATH, content)
        with pytest.raises(IntegrityError):
            opened(disk)
    assert disk.get(BAD) == b"garbage one"
    assert disk.get(PurePath(f"{BAD}1")) == b"garbage two"


def test_a_newer_format_is_refused_and_left_alone() -> None:
    disk = SimDisk()
    opened(disk).put(b"a", b"1")
    newer = bytearray(content_of(disk))
    newer[len(b"gossipcache-log") + 1] = 2
    disk.put(PATH, bytes(newer))

    with pytest.raises(UnsupportedVersion, match="format 2"):
        opened(disk)
    assert content_of(disk) == bytes(newer)


def test_garbage_is_compacted_away(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_module, "COMPACT_MIN_BYTES", 1000)
    disk = SimDisk()
    log = opened(disk)
    log.put(b"keep", b"x" * 200)
    for number in range(200):
        log.put(b"counter", number.to_bytes(8, "big"))

    assert len(content_of(disk)) < 1200
    assert dict(log.items()) == {b"keep": b"x" * 200, b"counter": (199).to_bytes(8, "big")}
    assert dict(opened(disk).items()) == dict(log.items())


def test_a_failed_write_changes_nothing() -> None:
    disk = SimDisk()
    log = opened(disk)
    log.put(b"a", b"1")
    disk.fail_next("write")
    with pytest.raises(OSError, match="Input/output"):
        log.put(b"a", b"2")
    assert log.get(b"a") == b"1"
    log.put(b"a", b"3")
    assert opened(disk).get(b"a") == b"3"


def test_nothing_of_a_write_that_failed_halfway_comes_back(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimDisk()
    journal = Journal.open(disk, PATH)
    write_at = SimFile.write_at

    def write_then_fail(file: SimFile, offset: int, data: bytes) -> None:
        write_at(file, offset, data)
        raise NoSpace("no room for more")

    with monkeypatch.context() as full:
        full.setattr(SimFile, "write_at", write_then_fail)
        with pytest.raises(NoSpace):
            journal.write([(b"1", b"x"), (b"2", b"x"), (b"3", b"x")])
    journal.put(b"4", b"x")
    journal.close()
    assert dict(Journal.open(disk, PATH).items()) == {b"4": b"x"}


def test_after_a_failed_sync_the_log_is_made_anew() -> None:
    """What a failed sync has lost, a second one does not find."""
    disk = durable_disk()
    log = opened(disk)
    log.put(b"a", b"1")
    disk.fail_next("sync")
    with pytest.raises(OSError, match="Input/output"):
        log.put(b"a", b"2")
    assert log.get(b"a") == b"1"
    log.put(b"b", b"3")
    assert dict(opened(disk.crash()).items()) == {b"a": b"1", b"b": b"3"}


def fill(disk: SimDisk, free_bytes: int) -> None:
    disk.medium.capacity_bytes += free_bytes - disk.free_bytes(PATH.parent)


def test_a_write_counts_even_if_there_is_no_room_to_compact(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(journal_module, "COMPACT_MIN_BYTES", 4096)
    disk = durable_disk()
    log = Journal.open(disk, PATH)
    log.put(b"keep", bytes(1500))
    fill(disk, 3000)
    for number in range(65):
        log.put(b"counter", bytes([number]) * 10)
    assert disk.list_dir(PATH.parent) == [PATH.name], "nothing half made takes up room"
    disk.medium.capacity_bytes = 2**30
    for number in range(200):
        log.put(b"counter", bytes([number]) * 10)
    assert disk.stat(PATH).size < 8192  # type: ignore[union-attr]
    assert Journal.open(disk.crash(), PATH).get(b"counter") == bytes([199]) * 10


@pytest.mark.parametrize("power_loss", [False, True])
def test_after_a_compaction_whose_name_is_not_durable_nothing_is_lost(
    monkeypatch: pytest.MonkeyPatch, *, power_loss: bool
) -> None:
    disk = durable_disk()
    log = Journal.open(disk, PATH)
    log.put(b"a", b"1")
    with monkeypatch.context() as failing:
        failing.setattr(disk, "sync_dir", fails)
        with pytest.raises(OSError, match="no folder"):
            log.compact()
    log.put(b"b", b"2")
    after = disk.crash(power_loss=power_loss)
    assert dict(Journal.open(after, PATH).items()) == {b"a": b"1", b"b": b"2"}


def test_a_process_killed_in_a_compaction_costs_the_next_one_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = durable_disk()
    log = opened(disk)
    log.put(b"a", b"1")
    with monkeypatch.context() as killed:
        killed.setattr(disk, "sync_dir", fails)
        with pytest.raises(OSError, match="no folder"):
            log.compact()
    disk = disk.crash(power_loss=False)
    opened(disk).put(b"b", b"2")
    assert dict(opened(disk.crash()).items()) == {b"a": b"1", b"b": b"2"}


def fails(_path: PurePath) -> None:
    raise OSError("no folder")


def test_a_log_that_the_disk_does_not_give_back_counts_as_damaged() -> None:
    disk = durable_disk()
    log = Journal.open(disk, PATH)
    log.put(b"a", b"1")
    log.close()
    disk.fail_next("read", count=1)
    assert Journal.open(disk, PATH).get(b"a") == b"1", "one error may pass"
    disk.fail_next("read", count=journal_module.MAX_READ_ATTEMPTS)
    with pytest.raises(IntegrityError, match="damaged"):
        Journal.open(disk, PATH)
    assert len(Journal.open(disk, PATH)) == 0


def test_a_log_on_a_read_only_disk_is_read_and_written_again_later() -> None:
    disk = durable_disk()
    log = Journal.open(disk, PATH)
    log.put(b"a", b"1")
    log.close()
    disk.medium.defects.append(Defect(read_only=True))
    log = Journal.open(disk, PATH)
    assert log.get(b"a") == b"1"
    with pytest.raises(OSError, match="Read-only"):
        log.put(b"b", b"2")
    disk.medium.defects.clear()
    log.put(b"b", b"2")
    assert dict(Journal.open(disk.crash(), PATH).items()) == {b"a": b"1", b"b": b"2"}


def test_a_value_gone_bad_after_opening_is_told() -> None:
    disk = SimDisk()
    log = opened(disk)
    log.put(b"a", b"value")
    disk.flip_bit(PATH, content_of(disk).index(b"value"))
    with pytest.raises(IntegrityError, match="gone bad"):
        log.get(b"a")


def test_oversized_keys_are_refused() -> None:
    log = opened(SimDisk())
    with pytest.raises(UsageError):
        log.put(bytes(MAX_KEY_BYTES + 1), b"")
    assert len(log) == 0


def test_many_entries_reopen_whole() -> None:
    disk = SimDisk()
    log = opened(disk)
    entries = {number.to_bytes(4, "big"): bytes(300) for number in range(30_000)}
    log.write(entries.items())
    assert dict(opened(disk).items()) == entries


def test_what_was_written_is_told_in_order_as_the_log_is_opened() -> None:
    disk = SimDisk()
    journal = Journal.open(disk, PATH)
    changes: list[JournalChange] = [(b"a", b"1"), (b"b", b"2"), (b"a", b"3"), (b"b", None)]
    journal.write(changes)
    journal.close()
    told: list[JournalChange] = []
    again = Journal.open(disk, PATH, lambda key, value: told.append((key, value)))
    assert told == changes
    assert list(again.items()) == [(b"a", b"3")]
    again.close()
