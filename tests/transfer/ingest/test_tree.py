"""Tests for importing a directory, which the client serializes and the node stores."""

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from gossipcache.errors import NoSpace, ProtocolError, SourceChanged, UsageError
from gossipcache.files import scan as ingest_tree_module
from gossipcache.files.atomic_write import StagedOutput
from gossipcache.files.output_options import OutputOptions
from gossipcache.files.reserved_names import staging_dir_name
from gossipcache.files.scan import scan_tree, serialize_tree
from gossipcache.model.config import StoreConfig
from gossipcache.protocol.listing import SymlinkEntry, decode_listing
from gossipcache.transfer.ingest import tree as tree_writer
from gossipcache.transfer.ingest.file import IngestResult
from gossipcache.transfer.ingest.tree import TreeStreamIngester
from tests.transfer.samples import StoreHarness, ingest_tree

PIECE = 1000


@pytest.fixture
def directory(os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create a directory with files of several sizes, an empty subdirectory and a symlink.

    One file is executable, and the largest spans two frames.
    """
    monkeypatch.setattr(ingest_tree_module, "CHUNK_BYTES", PIECE + 1)
    monkeypatch.setattr(tree_writer, "CHUNK_BYTES", PIECE + 1)
    monkeypatch.setattr(ingest_tree_module, "LARGE_CHUNK_BYTES", 2 * PIECE)
    path = Path(os_harness.root) / "folder"
    (path / "sub" / "empty").mkdir(parents=True)
    for name, size in (("a", 0), ("b", 1), ("sub/c", 3 * PIECE), ("sub-d", PIECE - 1)):
        (path / name).write_bytes(os.urandom(size))
    (path / "b").chmod(0o755)
    (path / "sub" / "link").symlink_to("../a")
    return path


def ingest_directory(
    harness: StoreHarness, path: Path, *, follow_links: bool = False
) -> tuple[IngestResult, bytes, list[str]]:
    """Ingest a directory and return the result, the stored content and the skipped paths."""
    staging = harness.store.stage()
    ingested, skipped = ingest_tree(
        harness.disk, staging, path, leaf_size=PIECE, follow_links=follow_links
    )
    return ingested, Path(staging.path).read_bytes(), skipped


def listed_paths(ingested: IngestResult, data: bytes) -> list[str]:
    """Return the paths in the listing at the start of `data`."""
    return [entry.path.decode() for entry in decode_listing(data[: ingested.listing_size]).entries]


def serialize_directory(harness: StoreHarness, path: Path) -> Iterator[bytes]:
    found = scan_tree(harness.disk, path, follow_links=False)
    return map(bytes, serialize_tree(harness.disk, found))


@pytest.mark.parametrize("part_bytes", [1, 7, 1000, 10**6])
def test_tree_stream_accepts_chunks_of_any_size(
    os_harness: StoreHarness, directory: Path, part_bytes: int
) -> None:
    staging = os_harness.store.stage()
    stream = TreeStreamIngester(staging, full_leaf_size=PIECE)
    sent = b"".join(serialize_directory(os_harness, directory))
    for at in range(0, len(sent), part_bytes):
        stream.feed(sent[at : at + part_bytes])
    taken = stream.finish()
    stream.close()
    read, data, _ = ingest_directory(os_harness, directory)
    assert (taken.digest, taken.tree.digests) == (read.digest, read.tree.digests)
    assert Path(staging.path).read_bytes() == data


def test_nested_node_home_is_skipped(os_harness: StoreHarness, directory: Path) -> None:
    before, data, _ = ingest_directory(os_harness, directory)
    home = directory / "sub" / "home"
    home.mkdir()
    for name in ("node.key", "node.lock", "cluster.json"):
        (home / name).write_text("secret")
    after, same, skipped = ingest_directory(os_harness, directory)
    assert skipped == [str(home)]
    assert (after.digest, same) == (before.digest, data)


def test_importing_node_home_is_rejected(os_harness: StoreHarness, directory: Path) -> None:
    (directory / "node.key").write_text("no node has a key without a lock")
    ingested, data, _ = ingest_directory(os_harness, directory)
    assert "node.key" in listed_paths(ingested, data)
    (directory / "node.lock").touch()
    with pytest.raises(UsageError, match=str(directory)):
        ingest_directory(os_harness, directory)


def test_truncated_or_overlong_tree_stream_is_rejected(
    os_harness: StoreHarness, directory: Path
) -> None:
    sent = b"".join(serialize_directory(os_harness, directory))
    extra = struct.pack(">QQ", 1, 0)
    for wrong in (b"", sent[:5], sent[:50], sent[:-1], sent + b"x", sent + extra, b"\xff" * 100):
        stream = TreeStreamIngester(os_harness.store.stage(), full_leaf_size=PIECE)
        with pytest.raises(ProtocolError):  # noqa: PT012 (some are refused only at the end)
            stream.feed(wrong)
            stream.finish()
        stream.close()


def test_sockets_and_fifos_are_skipped_and_reported(
    os_harness: StoreHarness, directory: Path
) -> None:
    before, data, _ = ingest_directory(os_harness, directory)
    os.mkfifo(directory / "sub" / "empty" / "pipe")
    with socket.socket(socket.AF_UNIX) as one:
        here = os.open(directory, os.O_RDONLY)
        one.bind(f"/proc/self/fd/{here}/socket")
        os.close(here)
    after, same, skipped = ingest_directory(os_harness, directory)
    assert skipped == [str(directory / "socket"), str(directory / "sub" / "empty" / "pipe")]
    assert (after.digest, same) == (before.digest, data)


def test_leftover_staging_directory_is_skipped(os_harness: StoreHarness, directory: Path) -> None:
    before, data, _ = ingest_directory(os_harness, directory)
    output = StagedOutput(os_harness.disk, directory, OutputOptions(), token="interrupted")
    output.comparison.reserve_paths([(("model",), "file")])
    output.staged.create_file(("model",)).close()
    after, same, skipped = ingest_directory(os_harness, directory)
    assert skipped == [str(directory / staging_dir_name("interrupted"))]
    assert (after.digest, same) == (before.digest, data)
    output.close()


@pytest.mark.parametrize("target", ["/etc/passwd", "../outside", "sub/../../outside"])
def test_escaping_symlink_is_kept_verbatim(
    os_harness: StoreHarness, directory: Path, target: str
) -> None:
    (directory / "out").symlink_to(target)
    ingested, data, _ = ingest_directory(os_harness, directory)
    assert (
        SymlinkEntry(b"out", target.encode())
        in decode_listing(data[: ingested.listing_size]).entries
    )


def test_follow_links_imports_symlink_targets(os_harness: StoreHarness, directory: Path) -> None:
    blobs = directory.with_name("blobs")
    (blobs / "deep").mkdir(parents=True)
    (blobs / "1").write_bytes(b"weights")
    (blobs / "deep" / "2").write_bytes(b"more")
    (blobs / "3").symlink_to("1")
    snapshot = directory.with_name("snapshot")
    snapshot.mkdir()
    (snapshot / "model").symlink_to("../blobs/3")
    (snapshot / "folder").symlink_to("../blobs/deep")
    ingested, data, _ = ingest_directory(os_harness, snapshot, follow_links=True)
    assert listed_paths(ingested, data) == ["folder/2", "model"]
    assert data[ingested.listing_size :] == b"moreweights"


def test_dangling_and_cyclic_symlinks_are_rejected(
    os_harness: StoreHarness, directory: Path
) -> None:
    circle = "ancestor"
    for target, why in (("nothing", "does not exist"), ("..", circle), (".", circle)):
        (directory / "sub" / "bad").symlink_to(target)
        with pytest.raises(UsageError, match=why):
            ingest_directory(os_harness, directory, follow_links=True)
        (directory / "sub" / "bad").unlink()


def test_serialize_tree_fails_when_file_changes(os_harness: StoreHarness, directory: Path) -> None:
    parts = serialize_directory(os_harness, directory)
    next(parts)
    (directory / "sub-d").write_bytes(b"other")
    with pytest.raises(SourceChanged):
        list(parts)


def test_serialize_tree_detects_change_before_sending_remaining_files(
    os_harness: StoreHarness, directory: Path
) -> None:
    parts = serialize_directory(os_harness, directory)
    next(parts)
    next(parts)
    (directory / "sub" / "c").write_bytes(b"more")
    with pytest.raises(SourceChanged, match="/c changed"):
        next(parts)


@pytest.mark.parametrize("change", ["write", "remove"])
def test_serialize_tree_fails_when_file_changes_after_it_was_read(
    os_harness: StoreHarness, directory: Path, change: str
) -> None:
    parts = serialize_directory(os_harness, directory)
    next(parts)
    next(parts)
    if change == "remove":
        (directory / "b").unlink()
    else:
        (directory / "b").write_bytes(b"more")
    with pytest.raises(SourceChanged):
        list(parts)


def write_sparse_files(directory: Path) -> None:
    """Add files with leading, inner and trailing holes, one of which is too small to be aligned."""
    for name, size, offsets in (("0", 9000, [8999]), ("x", 2**22, [0, 2**21]), ("y", 2**20, [])):
        with (directory / name).open("wb") as file:
            for offset in offsets:
                os.pwrite(file.fileno(), b"!", offset)
            file.truncate(size)


def test_holes_are_not_sent_and_hash_like_zeros(os_harness: StoreHarness, directory: Path) -> None:
    write_sparse_files(directory)
    assert len(b"".join(serialize_directory(os_harness, directory))) < 2**18
    sparse, _, _ = ingest_directory(os_harness, directory)
    for name in "0xy":
        (directory / name).write_bytes((directory / name).read_bytes())
    dense, _, _ = ingest_directory(os_harness, directory)
    assert (sparse.digest, sparse.tree.digests) == (dense.digest, dense.tree.digests)


def test_only_data_counts_against_quota(os_harness: StoreHarness, directory: Path) -> None:
    os_harness.config = StoreConfig(quota_bytes=2**20)
    os_harness.reopen()
    write_sparse_files(directory)
    head, *_ = serialize_directory(os_harness, directory)
    ingest_directory(os_harness, directory)
    with closing(TreeStreamIngester(os_harness.store.stage(), full_leaf_size=PIECE)) as stream:
        stream.feed(head)
        with pytest.raises(NoSpace):  # The sender announced holes, but sends data.
            stream.feed(struct.pack(">QQ", 0, 2**21) + b"x" * 2**21)


def test_new_hard_link_does_not_fail_directory_import(
    os_harness: StoreHarness, directory: Path
) -> None:
    parts = serialize_directory(os_harness, directory)
    next(parts)
    os.link(directory / "sub-d", directory.parent / "new")
    assert list(parts)


def test_symlink_swapped_for_scanned_directory_leaks_no_data(
    os_harness: StoreHarness, directory: Path
) -> None:
    parts = serialize_directory(os_harness, directory)
    sent = next(parts)
    private = directory.with_name("private")
    private.mkdir()
    (private / "c").write_bytes(b"secret".ljust(3 * PIECE))
    (directory / "sub").rename(directory.with_name("moved"))
    (directory / "sub").symlink_to(private)
    with pytest.raises(SourceChanged):  # noqa: PT012 (what was sent before counts)
        for part in parts:
            sent += part
    assert b"secret" not in sent
