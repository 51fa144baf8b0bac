"""Tests for how a host updates a directory that is not empty."""

import errno
import os
import time
import zlib
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path, PurePath
from typing import Any
from unittest.mock import Mock

import pytest
from blake3 import blake3
from msgspec.structs import replace

from gossipcache import send
from gossipcache.errors import Conflict, GossipcacheError, IntegrityError, NoSpace
from gossipcache.files import known_files
from gossipcache.files.dir_handles import DirHandleCache
from gossipcache.files.staging import StagedEntries
from gossipcache.files.stat_cache import CLOCK_TICK_NS
from gossipcache.protocol.listing import FileEntry, build_listing, encode_listing
from gossipcache.sending.digest_cache import locate_digest_cache
from gossipcache.sending.host import output as output_module
from gossipcache.sending.host.output import MIN_LISTED_FILES, Output
from gossipcache.sending.sender.plan import MAX_SHORT_STREAM_BYTES
from gossipcache.ssh.messages.send import PartFile, Prepare
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import BytesFile
from tests.fakes.compare import make_compare
from tests.fakes.hosts import FakeHosts, count_changes, create_files, describe, once_in_state
from tests.fakes.power_failure import lose_unsynced_file

DATA = b"new"
LISTING = encode_listing(
    build_listing([FileEntry(b"model/file", len(DATA), False, blake3(DATA).digest())])
)
REFUSE_LOCKS = """\
import errno, sys
def refuse(event, arguments):
    if event == "open" and str(arguments[0]).endswith(".gossipcache-lock"):
        raise OSError(errno.EROFS, "Read-only file system")
sys.addaudithook(refuse)
"""
NEEDS_FILE = Prepare(kept=(), needed=(0,), skipped=(), disk_bytes=0)


@pytest.fixture
def old_model(hosts: FakeHosts) -> Path:
    """Return an earlier version of what `LISTING` describes."""
    model = hosts.a / "model"
    model.mkdir()
    (model / "file").write_text("old")
    (model / "extra").write_text("old")
    time.sleep(CLOCK_TICK_NS / 10**9)
    return model


def open_output(model: Path, encoded: bytes = LISTING, **fields: Any) -> closing[Output]:
    listing, directory = zlib.compress(encoded), bytes(model.parent)
    return closing(Output(make_compare(directory, listing, delete=True, **fields)))


def test_output_refuses_false_digest_of_remote_source(old_model: Path) -> None:
    file = PartFile(0, 0, blake3(DATA).digest())
    with open_output(old_model, source_host="b") as output:
        output.verify_digests(BytesFile(DATA), [file])
        with pytest.raises(IntegrityError):
            output.verify_digests(BytesFile(b"bad"), [file])


def test_output_keeps_old_version_when_new_one_does_not_fit(
    old_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fill_disk(*_args: object) -> None:
        raise NoSpace("the disk is full")

    before = describe(old_model)
    monkeypatch.setattr(StagedEntries, "create_file", fill_disk)
    monkeypatch.setattr(StagedEntries, "write_file", fill_disk)
    with open_output(old_model) as output:
        output.take_inventory()
        output.apply_plan(NEEDS_FILE)
        with pytest.raises(NoSpace):
            output.stage_part(BytesFile(DATA), [PartFile(0, 0, blake3(DATA).digest())])
    assert describe(old_model) == before


def test_output_refuses_duplicate_when_its_original_is_edited_during_the_copy(
    old_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest, original = blake3(b"old").digest(), old_model / "file"
    entries = [FileEntry(path, 3, False, digest) for path in (b"model/file", b"model/twin")]
    create_file = StagedEntries.create_file

    def edit_and_create(*args: Any) -> Any:
        original.write_text("bad")
        return create_file(*args)

    with open_output(old_model, encode_listing(build_listing(entries))) as output:
        output.take_inventory()
        output.apply_plan(replace(NEEDS_FILE, kept=(0,), needed=(1,)))
        monkeypatch.setattr(StagedEntries, "create_file", edit_and_create)
        with pytest.raises(Conflict):
            output.stage_copies({1: digest})
    assert not (old_model / "twin").exists()


def test_output_has_no_digest_for_unreadable_file(
    old_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_args: object, **_options: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(output_module, "hash_range", fail)
    with open_output(old_model) as output:
        assert output.take_inventory().digests == {}


def test_output_syncs_large_file_before_remembering_it(
    old_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache_file = locate_digest_cache("output", old_model)
    synced: list[tuple[PurePath, object]] = []

    def record(_disk: OsDisk, paths: Iterable[PurePath]) -> None:
        synced.extend((PurePath(path), cache_file.load().files) for path in paths)

    monkeypatch.setattr(OsDisk, "sync_all", record)
    monkeypatch.setattr(known_files, "MIN_SYNCED_BYTES", len(DATA))
    with open_output(old_model) as output:
        output.take_inventory()
    assert synced == [(old_model / "file", {})]
    assert list(cache_file.load().files) == [b"model/file"]


def test_output_reads_file_that_power_failure_has_zeroed(old_model: Path) -> None:
    with open_output(old_model) as output:
        output.take_inventory()
    lose_unsynced_file(locate_digest_cache("output", old_model), old_model.parent, "model/file")
    with open_output(old_model) as output:
        digests = output.take_inventory().digests
    assert list(digests.values()) == [blake3(bytes(len(DATA))).digest()]


@pytest.mark.slow
def test_send_repairs_file_that_was_edited_before_the_host_exited(
    hosts: FakeHosts, model: Path
) -> None:
    def edit() -> None:
        with (hosts.a / "data/model/weights").open("r+b") as file:
            file.write(b"edited")

    send(model, "a:data", rsh=hosts.rsh, progress=once_in_state("done", edit))
    [status] = send(model, "a:data", rsh=hosts.rsh)
    assert count_changes(status) == (0, 1, 0)
    assert describe(hosts.a / "data/model") == describe(model)


@pytest.mark.slow
def test_send_repairs_metadata_without_download(hosts: FakeHosts, model: Path) -> None:
    send(model, "a:data", rsh=hosts.rsh, times=True)
    output = hosts.a / "data/model"
    os.utime(output / "weights", (1, 1))
    (output / "run").chmod(0o644)
    [status] = send(model, "a:data", rsh=hosts.rsh, times=True)
    assert (count_changes(status), status.network_bytes) == ((0, 2, 0), 0)
    assert (output / "weights").stat().st_mtime_ns == (model / "weights").stat().st_mtime_ns
    assert describe(output) == describe(model)


@pytest.mark.slow
@pytest.mark.usefixtures("route")
def test_send_fails_when_one_with_another_lock_replaces_a_kept_file(
    hosts: FakeHosts, model: Path
) -> None:
    send(model, "a:data", rsh=hosts.rsh)
    (model / "sub/config").write_bytes(os.urandom(MAX_SHORT_STREAM_BYTES + 1))  # It takes a while.
    rival = hosts.b / "run"
    rival.write_text("another version")

    def send_rival() -> None:
        send(rival, f"b:{hosts.a / 'data/model'}", rsh=hosts.rsh)

    with ThreadPoolExecutor(1) as executor:
        progress = once_in_state("receiving", lambda: executor.submit(send_rival).result())
        with pytest.raises(Conflict):
            send(model, "a:data", rsh=hosts.rsh, progress=progress)
    assert (hosts.a / "data/model/sub/config").read_text() == "one"


@pytest.mark.slow
def test_host_that_cannot_lock_fails_only_when_it_has_something_to_change(
    hosts: FakeHosts, model: Path
) -> None:
    send(model, "a:data", rsh=hosts.rsh)
    (hosts.a / "sitecustomize.py").write_text(REFUSE_LOCKS)
    (hosts.a / "profile").write_text('export PYTHONPATH="$PWD:$PYTHONPATH"')
    [status] = send(model, "a:data", rsh=hosts.rsh)
    assert count_changes(status) == (0, 0, 0)
    (model / "sub/config").write_text("two")
    with pytest.raises(GossipcacheError):
        send(model, "a:data", rsh=hosts.rsh)


@pytest.fixture
def known_tree(hosts: FakeHosts) -> tuple[Path, bytes]:
    """Return a directory of many files whose digests the host has saved, and its listing."""
    model = create_files(hosts.a / "model", MIN_LISTED_FILES + 1, len(DATA))
    paths = (b"model/" + name for name in os.listdir(bytes(model)))
    entries = (FileEntry(path, len(DATA), False, bytes(32)) for path in paths)
    listing = encode_listing(build_listing(entries))
    with open_output(model, listing) as output:
        output.take_inventory()
    return model, listing


def test_output_updates_known_file_and_stats_each_other_once(
    known_tree: tuple[Path, bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    model, _ = known_tree
    stat = Mock(wraps=os.stat)
    monkeypatch.setattr(os, "stat", stat)
    with open_output(*known_tree) as output:
        _, *kept = output.take_inventory().digests
        output.apply_plan(replace(NEEDS_FILE, kept=tuple(kept)))
        output.stage_part(BytesFile(DATA), [PartFile(0, 0, blake3(DATA).digest())])
        done = output.commit()
    assert (done.added, done.updated, done.deleted) == (0, 1, 0)
    assert (model / "00").read_bytes() == DATA
    assert [call.args[0] for call in stat.call_args_list].count("01") == 1


def test_output_blames_no_other_program_when_it_may_not_stat_a_kept_file(
    old_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (old_model / "file").write_bytes(DATA)
    with open_output(old_model) as output:
        kept = tuple(output.take_inventory().digests)
        output.apply_plan(replace(NEEDS_FILE, kept=kept, needed=()))
        denial = PermissionError(errno.EACCES, "Permission denied")
        monkeypatch.setattr(DirHandleCache, "stat", Mock(side_effect=denial))
        with pytest.raises(PermissionError):
            output.commit()
    assert (old_model / "extra").exists()


def test_output_fails_when_known_file_is_replaced_meanwhile(known_tree: tuple[Path, bytes]) -> None:
    model, _ = known_tree
    with open_output(*known_tree) as output:
        kept = tuple(output.take_inventory().digests)
        output.apply_plan(replace(NEEDS_FILE, kept=kept, needed=()))
        (model / "rival").write_bytes(DATA)
        (model / "rival").replace(model / "01")
        with pytest.raises(Conflict):
            output.commit()
