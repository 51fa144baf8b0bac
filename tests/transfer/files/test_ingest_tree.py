"""Tests for importing a directory, which the client serializes and the node stores."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossipcache.errors import ProtocolError, SourceChanged, UsageError
from gossipcache.transfer.files import ingest_tree as ingest_tree_module
from gossipcache.transfer.files.atomic_write import OutputOptions, StagedOutput, staging_dir_name
from gossipcache.transfer.files.ingest import IngestResult
from gossipcache.transfer.files.ingest_tree import TreeStreamIngester, scan_tree, serialize_tree
from gossipcache.transfer.files.listing import decode_listing
from tests.transfer.samples import Shop, ingest_tree

PIECE = 1000


@pytest.fixture
def folder(os_shop: Shop, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create a directory with files of several sizes, an empty subdirectory and a symlink.

    One file is executable, and the largest spans two read chunks.
    """
    monkeypatch.setattr(ingest_tree_module, "CHUNK_BYTES", 2 * PIECE)
    path = Path(os_shop.root) / "folder"
    (path / "sub" / "empty").mkdir(parents=True)
    for name, size in (("a", 0), ("b", 1), ("sub/c", 3 * PIECE), ("sub-d", PIECE - 1)):
        (path / name).write_bytes(os.urandom(size))
    (path / "b").chmod(0o755)
    (path / "sub" / "link").symlink_to("../a")
    return path


def take_in(
    shop: Shop, path: Path, *, follow_links: bool = False
) -> tuple[IngestResult, bytes, list[str]]:
    """Ingest a directory and return the result, the stored content and the skipped paths."""
    staging = shop.store.stage()
    ingested, skipped = ingest_tree(
        shop.disk, staging, path, piece_size=PIECE, follow_links=follow_links
    )
    return ingested, Path(staging.data).read_bytes(), skipped


def names(ingested: IngestResult, data: bytes) -> list[str]:
    """Return the paths in the listing at the start of `data`."""
    return [entry.path.decode() for entry in decode_listing(data[: ingested.listing_size]).entries]


def parts_of(shop: Shop, path: Path) -> Iterator[bytes]:
    found = scan_tree(shop.disk, path, follow_links=False)
    return serialize_tree(shop.disk, path, found, follow_links=False)


@pytest.mark.parametrize("part_bytes", [1, 7, 1000, 10**6])
def test_tree_stream_accepts_chunks_of_any_size(
    os_shop: Shop, folder: Path, part_bytes: int
) -> None:
    staging = os_shop.store.stage()
    stream = TreeStreamIngester(os_shop.disk, staging, piece_size=PIECE)
    sent = b"".join(parts_of(os_shop, folder))
    for at in range(0, len(sent), part_bytes):
        stream.feed(sent[at : at + part_bytes])
    taken = stream.finish()
    stream.close()
    read, data, _ = take_in(os_shop, folder)
    assert (taken.digest, taken.tree.digests) == (read.digest, read.tree.digests)
    assert Path(staging.data).read_bytes() == data


def test_nested_node_home_is_skipped(os_shop: Shop, folder: Path) -> None:
    before, data, _ = take_in(os_shop, folder)
    home = folder / "sub" / "home"
    home.mkdir()
    for name in ("node.key", "node.lock", "cluster.json"):
        (home / name).write_text("secret")
    after, same, skipped = take_in(os_shop, folder)
    assert skipped == [str(home)]
    assert (after.digest, same) == (before.digest, data)


def test_importing_node_home_is_rejected(os_shop: Shop, folder: Path) -> None:
    (folder / "node.key").write_text("no node has a key without a lock")
    ingested, data, _ = take_in(os_shop, folder)
    assert "node.key" in names(ingested, data)
    (folder / "node.lock").touch()
    with pytest.raises(UsageError, match="home directory"):
        take_in(os_shop, folder)


def test_truncated_or_overlong_tree_stream_is_rejected(os_shop: Shop, folder: Path) -> None:
    sent = b"".join(parts_of(os_shop, folder))
    for wrong in (b"", sent[:5], sent[:50], sent[:-1], sent + b"x", b"\xff" * 100):
        stream = TreeStreamIngester(os_shop.disk, os_shop.store.stage(), piece_size=PIECE)
        with pytest.raises(ProtocolError):  # noqa: PT012 (some are refused only at the end)
            stream.feed(wrong)
            stream.finish()
        stream.close()


def test_sockets_and_fifos_are_skipped_and_reported(os_shop: Shop, folder: Path) -> None:
    before, data, _ = take_in(os_shop, folder)
    os.mkfifo(folder / "sub" / "empty" / "pipe")
    with socket.socket(socket.AF_UNIX) as one:
        here = os.open(folder, os.O_RDONLY)
        one.bind(f"/proc/self/fd/{here}/socket")
        os.close(here)
    after, same, skipped = take_in(os_shop, folder)
    assert skipped == [str(folder / "socket"), str(folder / "sub" / "empty" / "pipe")]
    assert (after.digest, same) == (before.digest, data)


def test_leftover_staging_directory_is_skipped(os_shop: Shop, folder: Path) -> None:
    before, data, _ = take_in(os_shop, folder)
    output = StagedOutput(os_shop.disk, folder, OutputOptions(), token="interrupted")
    output.reserve([(("model",), "file")])
    output.create(("model",)).close()
    after, same, skipped = take_in(os_shop, folder)
    assert skipped == [str(folder / staging_dir_name("interrupted"))]
    assert (after.digest, same) == (before.digest, data)
    output.close()


@pytest.mark.parametrize(
    ("target", "cause"),
    [
        ("/etc/passwd", "absolute path"),
        ("../outside", "outside the directory"),
        ("sub/../../outside", "outside the directory"),
    ],
)
def test_escaping_symlink_is_rejected_with_follow_links_hint(
    os_shop: Shop, folder: Path, target: str, cause: str
) -> None:
    (folder / "out").symlink_to(target)
    with pytest.raises(UsageError, match=cause) as refused:
        take_in(os_shop, folder)
    assert "--follow-links" in (refused.value.hint or "")


def test_follow_links_imports_symlink_targets(os_shop: Shop, folder: Path) -> None:
    blobs = folder.with_name("blobs")
    (blobs / "deep").mkdir(parents=True)
    (blobs / "1").write_bytes(b"weights")
    (blobs / "deep" / "2").write_bytes(b"more")
    (blobs / "3").symlink_to("1")
    snapshot = folder.with_name("snapshot")
    snapshot.mkdir()
    (snapshot / "model").symlink_to("../blobs/3")
    (snapshot / "folder").symlink_to("../blobs/deep")
    ingested, data, _ = take_in(os_shop, snapshot, follow_links=True)
    assert names(ingested, data) == ["folder/2", "model"]
    assert data[ingested.listing_size :] == b"moreweights"


def test_dangling_and_cyclic_symlinks_are_rejected(os_shop: Shop, folder: Path) -> None:
    circle = "ancestor"
    for target, why in (("nothing", "does not exist"), ("..", circle), (".", circle)):
        (folder / "sub" / "bad").symlink_to(target)
        with pytest.raises(UsageError, match=why):
            take_in(os_shop, folder, follow_links=True)
        (folder / "sub" / "bad").unlink()


def test_serialize_tree_fails_when_file_changes(os_shop: Shop, folder: Path) -> None:
    parts = parts_of(os_shop, folder)
    next(parts)
    (folder / "sub-d").write_bytes(b"other")
    with pytest.raises(SourceChanged):
        list(parts)


def test_serialize_tree_detects_change_before_sending_remaining_files(
    os_shop: Shop, folder: Path
) -> None:
    parts = parts_of(os_shop, folder)
    next(parts)
    assert next(parts) == (folder / "b").read_bytes()
    (folder / "b").write_bytes(b"more")
    with pytest.raises(SourceChanged, match="/b changed"):
        next(parts)


def test_new_hard_link_does_not_fail_directory_import(os_shop: Shop, folder: Path) -> None:
    parts = parts_of(os_shop, folder)
    next(parts)
    os.link(folder / "sub-d", folder.parent / "new")
    assert list(parts)


def test_symlink_swapped_for_scanned_directory_leaks_no_data(os_shop: Shop, folder: Path) -> None:
    parts = parts_of(os_shop, folder)
    sent = next(parts)
    private = folder.with_name("private")
    private.mkdir()
    (private / "c").write_bytes(b"secret".ljust(3 * PIECE))
    (folder / "sub").rename(folder.with_name("moved"))
    (folder / "sub").symlink_to(private)
    with pytest.raises(SourceChanged):  # noqa: PT012 (what was sent before counts)
        for part in parts:
            sent += part
    assert b"secret" not in sent
