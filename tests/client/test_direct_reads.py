"""Tests for open files that are read from the node's store."""

import os
import time
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import BinaryIO

import pytest

from gossipcache import Cache
from gossipcache.client.library.file import MAX_DIRECT_RUN_BYTES
from gossipcache.errors import EntryNotFound, IntegrityError
from gossipcache.node.references.reconciler import MAX_SUPERSEDED_VERSIONS
from gossipcache.protocol.blob import LARGE_FILE_BYTES
from gossipcache.requests import TaskQuery
from tests.e2e.cluster import wait_until
from tests.embedded import EmbeddedDaemon

pytestmark = pytest.mark.slow

MIB = 2**20


@pytest.fixture
def content(daemon: EmbeddedDaemon) -> bytes:
    data = os.urandom(5 * MIB + 123)
    daemon.put("x", data)
    return data


def read_at(file: BinaryIO, offset: int, count: int = 1000) -> bytes:
    file.seek(offset)
    return file.read(count)


def check_reads(file: BinaryIO, content: bytes) -> None:
    random = Random(0)
    for _ in range(100):
        offset, count = random.randrange(len(content)), random.choice([1, 70_000, 2 * MIB])
        assert read_at(file, offset, count) == content[offset : offset + count]
    assert read_at(file, len(content) - 1) == content[-1:]
    file.seek(0)
    assert b"".join(iter(lambda: file.read(50_000), b"")) == content


def list_store_files(daemon: EmbeddedDaemon) -> list[Path]:
    return list(Path(daemon.node.services.store.files.directory).iterdir())


def test_open_file_takes_two_requests_whatever_is_read(
    daemon: EmbeddedDaemon, cache: Cache, content: bytes
) -> None:
    reads = daemon.log_reads()
    with cache.open("x", whole=False) as file:
        check_reads(file, content)
    assert len(reads) == 2


def test_small_file_takes_one_request(daemon: EmbeddedDaemon, cache: Cache) -> None:
    daemon.put("x", b"small")
    reads = daemon.log_reads()
    with cache.open("x") as file:
        assert (file.read(), file.read()) == (b"small", b"")
    assert len(reads) == 1


def test_members_segments_and_packed_files_are_read_directly(
    daemon: EmbeddedDaemon, cache: Cache, tmp_path: Path
) -> None:
    sizes = {"a": 300_001, "b": LARGE_FILE_BYTES + 7, "c": 900_000, "d": 400_000}
    files = {name: os.urandom(size) for name, size in sizes.items()}
    (tmp_path / "set").mkdir()
    for name, data in files.items():
        (tmp_path / "set" / name).write_bytes(data)
    cache.import_file(tmp_path / "set")
    cache.import_files((tmp_path / "set" / name, f"packed/{name}") for name in "acd")

    for path in ("set/a", "set/b", "set/c", "set/d", "packed/a", "packed/c", "packed/d"):
        reads = daemon.log_reads()
        with cache.open(path, whole=False) as file:
            check_reads(file, files[path[-1]])
        is_streamed = sizes[path[-1]] > MAX_DIRECT_RUN_BYTES
        assert len(reads) == 2 + is_streamed, path


@pytest.mark.parametrize("was_verified", [False, True])
def test_corrupt_leaf_is_left_to_node_which_repairs_it(
    daemon: EmbeddedDaemon, content: bytes, was_verified: bool
) -> None:
    peer, offset = daemon.add_peer(), 3 * MIB + 5
    peer.cache.pin("x")
    with peer.cache.open("x", whole=False) as file:
        read_at(file, offset if was_verified else 0)
        read_at(file, MIB)
        peer.corrupt(content[offset : offset + 32])
        with pytest.raises(IntegrityError):
            read_at(file, offset)

        def is_repaired() -> bool:
            with suppress(IntegrityError):
                assert read_at(file, offset) == content[offset : offset + 1000]
                return True
            return False

        wait_until(is_repaired, "the file is repaired")


def test_truncated_store_file_is_not_taken_for_end_of_file(
    daemon: EmbeddedDaemon, cache: Cache, content: bytes
) -> None:
    with cache.open("x", whole=False) as file:
        read_at(file, 3 * MIB)
        read_at(file, 0)
        path = max(list_store_files(daemon), key=os.path.getsize)
        path.chmod(0o600)
        os.truncate(path, 3 * MIB)
        with pytest.raises(IntegrityError):
            read_at(file, 3 * MIB)


def test_open_file_holds_no_space_when_entry_is_deleted(
    daemon: EmbeddedDaemon, cache: Cache, content: bytes
) -> None:
    directory = str(daemon.node.services.store.files.directory)
    with cache.open("x") as file:
        assert read_at(file, MIB) == content[MIB : MIB + 1000]
        cache.delete("x")
        wait_until(lambda: not list_store_files(daemon), "the content is removed")
        targets = [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]
        assert not [target for target in targets if target.startswith(f"{directory}/")]
        with pytest.raises(EntryNotFound):
            read_at(file, 3 * MIB)


def test_direct_reads_count_as_use_of_replaced_version(
    daemon: EmbeddedDaemon, cache: Cache, content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossipcache.client.library.file.LOCATION_LIFETIME_S", 0.1)
    catalog = daemon.node.services.catalog
    blob_id = daemon.node.services.resolver.get_local(TaskQuery("x")).blob_id
    with cache.open("x") as file:
        read_at(file, MIB)
        daemon.put("x", b"new")
        used_at = catalog.get_last_use(catalog.get_blob(blob_id))
        time.sleep(1.1)
        assert read_at(file, 3 * MIB) == content[3 * MIB :][:1000]
    assert catalog.get_last_use(catalog.get_blob(blob_id)) > used_at


def test_reader_keeps_its_version_through_many_replaces(
    daemon: EmbeddedDaemon, cache: Cache, content: bytes
) -> None:
    with cache.open("x") as file:
        for number in range(2 * MAX_SUPERSEDED_VERSIONS):
            offset = (number % 4 + 1) * MIB
            assert read_at(file, offset) == content[offset : offset + 1000]
            cache.import_bytes(b"%d" % number, "x", replace=True)
            time.sleep(0.05)


def test_long_read_in_order_survives_deletion(daemon: EmbeddedDaemon, cache: Cache) -> None:
    content = os.urandom(64 * MIB)
    daemon.put("x", content)
    with cache.open("x") as file:
        parts = [file.read(MIB) for _ in range(20)]
        cache.delete("x")
        parts += iter(lambda: file.read(MIB), b"")
    assert b"".join(parts) == content


def test_node_serves_reads_on_shared_socket(daemon: EmbeddedDaemon, content: bytes) -> None:
    reads = daemon.log_reads()
    with Cache(daemon.shared_home.path, start=False).open("x") as file:
        check_reads(file, content)
    assert len(reads) > 2


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_direct_reads_continue_in_parent_and_child_after_fork(cache: Cache, content: bytes) -> None:
    with cache.open("x") as file:
        read_at(file, MIB)
        if (child := os.fork()) == 0:
            status = 1
            try:
                check_reads(file, content)
                status = 0
            finally:
                os._exit(status)
        check_reads(file, content)
        assert os.waitpid(child, 0)[1] == 0
