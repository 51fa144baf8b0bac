import errno
import hashlib
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path, PurePath

import pytest
from blake3 import blake3

from gossipcache.errors import IntegrityError, NoSpace, SourceChanged
from gossipcache.model.config import StoreConfig
from gossipcache.protocol.blob import LEAF_BYTES
from gossipcache.system.chunks import LARGE_CHUNK_BYTES, MULTITHREADING_THRESHOLD_BYTES
from gossipcache.system.disk import OsDisk, OsFile
from gossipcache.system.real_env import ThreadWorkerPool
from gossipcache.transfer.ingest.file import StreamIngester, hash_in_memory
from sim.storage.disk import SimDisk
from tests.fakes.manifests import PIECE, build_digest_tree, random_content
from tests.transfer.samples import StoreHarness, ingest


@pytest.mark.parametrize("size", [0, 1, PIECE, 2 * PIECE + 1, 3 * 2**20 + 5])
@pytest.mark.parametrize("want_sha256", [False, True])
def test_ingest_copies_and_hashes_file(harness: StoreHarness, size: int, want_sha256: bool) -> None:
    content = random_content(size)
    path = harness.write_source("a file", content)
    staging = harness.store.stage()
    done: list[int] = []
    ingested = ingest(
        harness.disk, staging, path, leaf_size=PIECE, want_sha256=want_sha256, progress=done.append
    )
    assert harness.read(staging.path) == content
    assert ingested.size == size
    assert ingested.tree.digests == build_digest_tree(content).digests
    if want_sha256:
        assert ingested.digest == f"sha256:{hashlib.sha256(content).hexdigest()}"
    else:
        assert ingested.digest == f"blake3:{blake3(content).hexdigest()}"
    assert done[-1:] == ([size] if size else [])
    assert harness.read(path) == content


@pytest.mark.slow
@pytest.mark.parametrize("want_sha256", [False, True])
def test_threaded_ingest_copies_and_hashes_large_file(
    os_harness: StoreHarness, want_sha256: bool
) -> None:
    content = random_content(MULTITHREADING_THRESHOLD_BYTES + 12_345)
    path = os_harness.write_source("large", content)
    staging = os_harness.store.stage()
    ingested = ingest(
        os_harness.disk,
        staging,
        path,
        leaf_size=PIECE,
        want_sha256=want_sha256,
        new_worker=ThreadWorkerPool().serial_worker,
    )
    assert os_harness.read(staging.path) == content
    assert ingested.tree.digests == build_digest_tree(content).digests
    whole = hashlib.sha256(content) if want_sha256 else blake3(content)
    assert ingested.digest.partition(":")[2] == whole.hexdigest()


@pytest.mark.parametrize(
    ("size", "leaf_size"),
    [(2**19 - 1, 2**20), (2**19, 2**16), (2**22, 2**17), (2**25 - 1, 2**19), (2**25, 2**20)],
)
def test_blob_id_is_the_same_from_path_link_stream_and_memory(
    os_harness: StoreHarness, size: int, leaf_size: int
) -> None:
    disk, stage = os_harness.disk, os_harness.store.stage
    content = random_content(1000).ljust(size, b"\0")  # A stream leaves the rest as a hole.
    path = os_harness.write_source("file", content)
    expected = hash_in_memory(content, full_leaf_size=LEAF_BYTES, want_sha256=False).info
    assert expected.leaf_size == leaf_size
    for link in (False, True):
        assert ingest(disk, stage(), path, leaf_size=LEAF_BYTES, link=link).info == expected
    stream = StreamIngester(disk, stage(), want_sha256=True, full_leaf_size=LEAF_BYTES)
    with closing(stream):
        stream.feed(content)
        assert stream.finish().info == expected


def test_stream_and_file_ingest_produce_same_digests(harness: StoreHarness) -> None:
    content = random_content(5 * PIECE + 3)
    stream = StreamIngester(
        harness.disk, harness.store.stage(), want_sha256=True, full_leaf_size=PIECE
    )
    with closing(stream):
        for at in range(0, len(content), 777):
            stream.feed(content[at : at + 777])
        streamed = stream.finish()
    path = harness.write_source("file", content)
    read = ingest(harness.disk, harness.store.stage(), path, leaf_size=PIECE, want_sha256=True)
    assert (streamed.size, streamed.digest) == (read.size, read.digest)
    assert streamed.tree.root == read.tree.root


def test_stream_keeps_trailing_zeros(harness: StoreHarness) -> None:
    """Zeros are skipped when writing, so the file must be extended to its full size."""
    staging = harness.store.stage()
    with closing(
        StreamIngester(harness.disk, staging, want_sha256=True, full_leaf_size=PIECE)
    ) as stream:
        for part in (b"x", bytes(5)):
            stream.feed(part)
        assert stream.finish().size == 6
    assert harness.read(staging.path) == b"x" + bytes(5)


def test_threaded_ingest_fails_when_disk_fills_on_last_write(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, write_at = (
        os_harness.write_source("l", b"x" * (MULTITHREADING_THRESHOLD_BYTES + 1)),
        OsFile.write_at,
    )

    def write(file: OsFile, offset: int, data: bytes) -> None:
        if offset == MULTITHREADING_THRESHOLD_BYTES:
            raise NoSpace("the disk is full")
        write_at(file, offset, data)

    monkeypatch.setattr(OsFile, "write_at", write)
    monkeypatch.setattr(OsDisk, "clone", lambda *_: False)  # XFS and Btrfs would clone the file.
    with pytest.raises(NoSpace):
        ingest(
            os_harness.disk,
            os_harness.store.stage(),
            path,
            leaf_size=PIECE,
            new_worker=ThreadWorkerPool().serial_worker,
        )


def test_stream_over_quota_is_rejected(harness: StoreHarness) -> None:
    harness.config = StoreConfig(quota_bytes=2500)
    harness.reopen()
    stream = StreamIngester(
        harness.disk, harness.store.stage(), want_sha256=False, full_leaf_size=PIECE
    )
    with closing(stream):
        stream.feed(bytes(2000))
        with pytest.raises(NoSpace):
            stream.feed(bytes(2000))


def append(path: PurePath) -> None:
    with Path(path).open("ab") as file:
        file.write(b"more")


def rewrite(path: PurePath) -> None:
    with Path(path).open("r+b") as file:
        file.write(b"other")


def truncate(path: PurePath) -> None:
    os.truncate(path, 5)


@pytest.mark.parametrize("link", [False, True])
@pytest.mark.parametrize("change", [append, rewrite, truncate])
def test_ingest_fails_when_source_changes(
    os_harness: StoreHarness, change: Callable[[PurePath], None], link: bool
) -> None:
    path = os_harness.write_source("file", random_content(LARGE_CHUNK_BYTES + 1))
    pending = [change]

    def modify_source(_done: int) -> None:
        while pending:
            pending.pop()(path)

    with pytest.raises(SourceChanged):
        ingest(
            os_harness.disk,
            os_harness.store.stage(),
            path,
            leaf_size=PIECE,
            link=link,
            progress=modify_source,
        )


def test_sparse_10_gib_file_stays_sparse(os_harness: StoreHarness) -> None:
    path = Path(os_harness.root) / "sparse"
    with path.open("wb") as file:
        file.truncate(10 * 2**30)
        file.seek(5 * 2**20)
        file.write(b"x")
    os_harness.config = StoreConfig(quota_bytes=2**20)
    os_harness.reopen()
    staging = os_harness.store.stage()
    reading = AbortAfter(limit=16 * 2**20)
    with pytest.raises(AbortAfter.LimitReached):
        ingest(os_harness.disk, staging, path, leaf_size=4 * 2**20, progress=reading)
    copy = os.stat(staging.path)
    assert copy.st_size == 10 * 2**30
    assert copy.st_blocks * 512 <= 2 * 2**20


class AbortAfter:
    """A progress callback that aborts the ingest after `limit` bytes."""

    class LimitReached(Exception):
        pass

    def __init__(self, limit: int) -> None:
        self._limit = limit

    def __call__(self, done: int) -> None:
        if done >= self._limit:
            raise self.LimitReached


def test_unmodified_linked_file_is_served(harness: StoreHarness) -> None:
    content = random_content(2 * PIECE)
    path = harness.write_source("file", content)
    harness.import_linked(path)
    harness.reopen()
    assert harness.blob().is_complete
    assert harness.content() == content
    assert harness.store.catalog.used_bytes == 0


def test_modified_linked_file_is_not_served(harness: StoreHarness) -> None:
    content = random_content(2 * PIECE)
    path = harness.write_source("file", content)
    harness.import_linked(path)
    with closing(harness.disk.open(path, "write")) as file:
        file.write_at(0, b"edited")
    with pytest.raises(IntegrityError, match="gossipcache verify"):
        harness.store.reader.open(harness.manifest().blob_id)
    assert not harness.blob().is_complete
    assert harness.blob().have.count == 0

    # Intact pieces are recovered, and the rest are repaired without touching the user's file.
    assert harness.store.verifier.verify(harness.blob().blob_id) == (0,)
    signed = harness.manifest()
    harness.begin_download(content, signed)
    harness.download(content, signed, [0])
    harness.finish_download()
    assert harness.content() == content
    assert harness.read(path)[:6] == b"edited"
    assert harness.blob().link is None


def test_touched_linked_file_is_served_again_after_verify(os_harness: StoreHarness) -> None:
    path = os_harness.write_source("file", random_content(2 * PIECE))
    os_harness.import_linked(path)
    os.utime(path)
    with pytest.raises(IntegrityError):
        os_harness.store.reader.open(os_harness.manifest().blob_id)
    assert os_harness.store.verifier.verify(os_harness.blob().blob_id) == ()
    assert os_harness.blob().is_complete
    os_harness.store.reader.open(os_harness.manifest().blob_id).close()


def test_linked_task_survives_removal_of_source(harness: StoreHarness) -> None:
    content = random_content(PIECE)
    path = harness.write_source("file", content)
    harness.import_linked(path)
    harness.disk.remove(path)
    assert harness.content() == content


def test_ingest_falls_back_to_copy_when_link_fails() -> None:
    disk = SimDisk()
    harness = StoreHarness(disk, PurePath("/home"))
    path = harness.write_source("file", b"x")
    disk.fail_next("link", errno.EXDEV)
    ingested = ingest(harness.disk, harness.store.stage(), path, leaf_size=PIECE, link=True)
    assert ingested.method != "link"
    assert ingested.link is None


def test_new_hard_link_to_source_does_not_fail_ingest(os_harness: StoreHarness) -> None:
    path = Path(os_harness.write_source("file", random_content(3 * 2**20)))
    names = iter(range(10))

    def link(_done: int) -> None:
        path.with_name(f"name {next(names)}").hardlink_to(path)

    assert ingest(
        os_harness.disk, os_harness.store.stage(), path, leaf_size=PIECE, progress=link
    ).size


def test_stored_copy_is_independent_of_source(harness: StoreHarness) -> None:
    path = harness.write_source("file", b"content")
    staging = harness.store.stage()
    ingested = ingest(harness.disk, staging, path, leaf_size=PIECE)
    with closing(harness.disk.open(path, "write")) as file:
        file.write_at(0, b"edited!")
    assert harness.read(staging.path) == b"content"
    assert ingested.link is None
