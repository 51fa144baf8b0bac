"""Tests for the journal's durability, crash recovery and corruption detection."""

import random
from pathlib import PurePath
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.errors import IntegrityError, NoSpace, UnsupportedVersion, UsageError
from gossipcache.system import journal as journal_module
from gossipcache.system.journal import MAX_KEY_BYTES, Journal
from sim.storage.disk import SimDisk
from sim.storage.file import SimFile
from sim.storage.inodes import Defect

PATH = PurePath("/home/records/journal")
QUARANTINE_PATH = PurePath("/home/records/journal.bad")


def make_durable_disk() -> SimDisk:
    """Create a disk on which the journal's directory survives a power loss."""
    disk = SimDisk()
    disk.make_dirs(PATH.parent)
    for directory in PATH.parents:
        disk.sync_dir(directory)
    return disk


def open_journal(disk: SimDisk) -> Journal:
    return Journal.open(disk, PATH)


def read_journal_file(disk: SimDisk) -> bytes:
    content = disk.get_file(PATH)
    assert content is not None
    return content


def test_open_removes_only_reserve_file_when_it_cannot_be_allocated() -> None:
    disk, reserve_path = SimDisk(), PATH.with_name("journal.reserve")
    open_journal(disk).put(b"a", b"1")
    with patch.object(SimFile, "allocate", side_effect=NoSpace("the disk is full")):
        journal = Journal.open(disk, PATH, reserve=True)
    # An empty file would count as a reserve at the next start.
    assert (disk.stat(reserve_path), journal.get(b"a")) == (None, b"1")
    journal.put(b"b", b"2")
    assert disk.get_file(reserve_path) == bytes(journal_module.RESERVE_BYTES)


def test_entries_persist_after_reopen() -> None:
    disk = SimDisk()
    first = open_journal(disk)
    first.put(b"a", b"1")
    first.put(b"b", b"2")
    first.put(b"a", b"3")
    first.write([(b"b", None)])
    first.write([(b"never there", None)])
    first.close()

    reopened = open_journal(disk)
    assert dict(reopened.items()) == {b"a": b"3"}
    assert reopened.get(b"a") == b"3"
    assert reopened.get(b"b") is None
    assert len(reopened) == 1


def test_batch_syncs_once() -> None:
    disk = SimDisk()
    log = open_journal(disk)
    changes: list[str] = []
    disk.medium.observer = lambda kind, *_: changes.append(kind)
    log.write([(bytes([number]), b"value") for number in range(100)])
    assert changes.count("sync") == 1


def test_batch_applies_in_order() -> None:
    log = open_journal(SimDisk())
    log.write([(b"a", b"1"), (b"a", None), (b"b", b"1"), (b"b", b"2")])
    assert dict(log.items()) == {b"b": b"2"}


Changes = st.lists(
    st.tuples(
        st.sampled_from([b"a", b"b", b"c"]),
        st.none() | st.binary(max_size=40).map(lambda value: value * 50),  # Spans several sectors.
        st.booleans(),
    ),
    max_size=20,
)


@pytest.mark.slow
@settings(max_examples=80)
@given(changes=Changes, seed=st.integers(0, 10**6))
def test_crash_loses_only_unsynced_tail(
    changes: list[tuple[bytes, bytes | None, bool]], seed: int
) -> None:
    disk = make_durable_disk()
    log = open_journal(disk)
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

    reopened = open_journal(disk)
    assert dict(reopened.items()) in states[durable:]
    reopened.put(b"new", b"entry")
    assert open_journal(disk).get(b"new") == b"entry"


@pytest.mark.parametrize("seed", range(20))
def test_unsynced_writes_of_killed_process_are_not_assumed_durable(seed: int) -> None:
    disk = make_durable_disk()
    open_journal(disk).put(b"a", bytes(5000), sync=False)
    disk = disk.crash(power_loss=False)
    open_journal(disk).put(b"b", bytes(5000), sync=False)
    open_journal(disk.crash(rng=random.Random(seed)))  # Losing unsynced data is not corruption.

    disk = make_durable_disk()
    open_journal(disk).put(b"a", b"1", sync=False)
    disk = disk.crash(power_loss=False)
    open_journal(disk).sync()
    assert open_journal(disk.crash()).get(b"a") == b"1"


def test_open_truncates_torn_tail() -> None:
    disk = SimDisk()
    log = open_journal(disk)
    log.put(b"a", b"1")
    intact = read_journal_file(disk)
    log.put(b"b", b"2")
    longer = read_journal_file(disk)
    for size in range(len(intact), len(longer)):
        disk.put_file(PATH, longer[:size])
        assert dict(open_journal(disk).items()) == {b"a": b"1"}
        assert read_journal_file(disk) == intact


def test_open_reports_and_quarantines_corrupt_journal() -> None:
    disk = SimDisk()
    log = open_journal(disk)
    log.put(b"a", b"first value")
    log.put(b"b", b"second value")
    corrupt = read_journal_file(disk).replace(b"first value", b"worst value")
    disk.put_file(PATH, corrupt)

    with pytest.raises(IntegrityError, match=str(PATH)):
        open_journal(disk)
    assert disk.get_file(QUARANTINE_PATH) == corrupt
    assert len(open_journal(disk)) == 0


def test_open_detects_corruption_after_external_sync() -> None:
    disk = SimDisk()
    log = open_journal(disk)
    log.put(b"a", b"first value", sync=False)
    log.record_external_sync(log.write_position)
    log.put(b"b", b"second value", sync=False)
    disk.put_file(PATH, read_journal_file(disk).replace(b"first value", b"worst value"))

    with pytest.raises(IntegrityError, match=str(PATH)):
        open_journal(disk)


def test_corrupt_length_is_not_mistaken_for_torn_tail() -> None:
    disk = SimDisk()
    log = open_journal(disk)
    log.put(b"a", b"first value")
    length_at = len(read_journal_file(disk)) - len(b"first value") - 1 - 3 - 8 - 8 - 4
    log.put(b"b", b"second value")
    corrupt = bytearray(read_journal_file(disk))
    corrupt[length_at : length_at + 4] = b"\xff\xff\xff\xff"
    disk.put_file(PATH, bytes(corrupt))

    with pytest.raises(IntegrityError):
        open_journal(disk)


def test_quarantine_does_not_overwrite_earlier_copy() -> None:
    disk = SimDisk()
    for content in (b"garbage one", b"garbage two"):
        disk.put_file(PATH, content)
        with pytest.raises(IntegrityError):
            open_journal(disk)
    assert disk.get_file(QUARANTINE_PATH) == b"garbage one"
    assert disk.get_file(PurePath(f"{QUARANTINE_PATH}1")) == b"garbage two"


def test_open_rejects_newer_format_without_modifying_it() -> None:
    disk = SimDisk()
    open_journal(disk).put(b"a", b"1")
    newer = bytearray(read_journal_file(disk))
    newer[len(b"gossipcache-log") + 1] = 2
    disk.put_file(PATH, bytes(newer))

    with pytest.raises(UnsupportedVersion, match="version 2"):
        open_journal(disk)
    assert read_journal_file(disk) == bytes(newer)


def test_compaction_removes_overwritten_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_module, "COMPACT_MIN_BYTES", 1000)
    disk = SimDisk()
    log = open_journal(disk)
    log.put(b"keep", b"x" * 200)
    for number in range(200):
        log.put(b"counter", number.to_bytes(8, "big"))

    assert len(read_journal_file(disk)) < 1200
    assert dict(log.items()) == {b"keep": b"x" * 200, b"counter": (199).to_bytes(8, "big")}
    assert dict(open_journal(disk).items()) == dict(log.items())


def test_compaction_keeps_entries_that_need_several_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_module, "_IO_CHUNK_BYTES", 1000)
    disk = SimDisk()
    log = open_journal(disk)
    entries = {bytes([number]): bytes([number]) * 300 for number in range(10)}
    log.write(entries.items())
    log.compact()
    assert dict(open_journal(disk).items()) == entries


def test_failed_write_keeps_previous_value() -> None:
    disk = SimDisk()
    log = open_journal(disk)
    log.put(b"a", b"1")
    disk.fail_next("write")
    with pytest.raises(OSError, match="Input/output"):
        log.put(b"a", b"2")
    assert log.get(b"a") == b"1"
    log.put(b"a", b"3")
    assert open_journal(disk).get(b"a") == b"3"


def test_partially_written_batch_is_not_replayed(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimDisk()
    journal = Journal.open(disk, PATH)
    write_at = SimFile.write_at

    def write_then_fail(file: SimFile, offset: int, data: bytes) -> None:
        write_at(file, offset, data)
        raise NoSpace("disk full")

    with monkeypatch.context() as full:
        full.setattr(SimFile, "write_at", write_then_fail)
        with pytest.raises(NoSpace):
            journal.write([(b"1", b"x"), (b"2", b"x"), (b"3", b"x")])
    journal.put(b"4", b"x")
    journal.close()
    assert dict(Journal.open(disk, PATH).items()) == {b"4": b"x"}


def test_journal_is_rewritten_after_failed_sync() -> None:
    """Retrying fsync cannot recover the pages that a failed fsync dropped."""
    disk = make_durable_disk()
    log = open_journal(disk)
    log.put(b"a", b"1")
    disk.fail_next("sync")
    with pytest.raises(OSError, match="Input/output"):
        log.put(b"a", b"2")
    assert log.get(b"a") == b"1"
    log.put(b"b", b"3")
    assert dict(open_journal(disk.crash()).items()) == {b"a": b"1", b"b": b"3"}


def set_free_space(disk: SimDisk, free_bytes: int) -> None:
    disk.medium.capacity_bytes += free_bytes - disk.free_bytes(PATH.parent)


def test_write_succeeds_when_disk_is_too_full_to_compact(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(journal_module, "COMPACT_MIN_BYTES", 4096)
    disk = make_durable_disk()
    log = Journal.open(disk, PATH)
    log.put(b"keep", bytes(1500))
    set_free_space(disk, 3000)
    for number in range(65):
        log.put(b"counter", bytes([number]) * 10)
    assert disk.list_dir(PATH.parent) == [PATH.name], "temporary file was left behind"
    disk.medium.capacity_bytes = 2**30
    for number in range(200):
        log.put(b"counter", bytes([number]) * 10)
    assert disk.stat(PATH).size < 8192  # type: ignore[union-attr]
    assert Journal.open(disk.crash(), PATH).get(b"counter") == bytes([199]) * 10


@pytest.mark.parametrize("power_loss", [False, True])
def test_no_data_is_lost_when_directory_sync_fails_in_compaction(
    monkeypatch: pytest.MonkeyPatch, *, power_loss: bool
) -> None:
    disk = make_durable_disk()
    log = Journal.open(disk, PATH)
    log.put(b"a", b"1")
    with monkeypatch.context() as failing:
        failing.setattr(disk, "sync_dir", failing_sync_dir)
        with pytest.raises(OSError, match="injected"):
            log.compact()
    log.put(b"b", b"2")
    after = disk.crash(power_loss=power_loss)
    assert dict(Journal.open(after, PATH).items()) == {b"a": b"1", b"b": b"2"}


def test_no_data_is_lost_when_killed_during_compaction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = make_durable_disk()
    log = open_journal(disk)
    log.put(b"a", b"1")
    with monkeypatch.context() as killed:
        killed.setattr(disk, "sync_dir", failing_sync_dir)
        with pytest.raises(OSError, match="injected"):
            log.compact()
    disk = disk.crash(power_loss=False)
    open_journal(disk).put(b"b", b"2")
    assert dict(open_journal(disk.crash()).items()) == {b"a": b"1", b"b": b"2"}


def failing_sync_dir(_path: PurePath) -> None:
    raise OSError("injected failure")


def test_journal_stays_in_place_when_reads_fail() -> None:
    disk = make_durable_disk()
    log = Journal.open(disk, PATH)
    log.put(b"a", b"1")
    log.close()
    disk.fail_next("read", count=5)
    for _ in range(5):
        with pytest.raises(OSError, match="Input/output"):
            Journal.open(disk, PATH)
    assert Journal.open(disk, PATH).get(b"a") == b"1"


def test_journal_opens_on_read_only_disk_and_resumes_writing() -> None:
    disk = make_durable_disk()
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


def test_compaction_repairs_file_when_corrupted_after_open() -> None:
    disk = SimDisk()
    log = open_journal(disk)
    log.put(b"a", b"value")
    disk.flip_bit(PATH, read_journal_file(disk).index(b"value"))
    assert log.get(b"a") == b"value"
    log.compact()
    assert open_journal(disk).get(b"a") == b"value"


def test_put_rejects_oversized_key() -> None:
    log = open_journal(SimDisk())
    with pytest.raises(UsageError):
        log.put(bytes(MAX_KEY_BYTES + 1), b"")
    assert len(log) == 0


@pytest.mark.slow
def test_large_journal_reopens_with_all_entries() -> None:
    disk = SimDisk()
    log = open_journal(disk)
    entries = {number.to_bytes(4, "big"): bytes(300) for number in range(30_000)}
    log.write(entries.items())
    assert dict(open_journal(disk).items()) == entries
