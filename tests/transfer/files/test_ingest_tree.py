"""Taking in a folder: the caller of an import reads it, and the node stores the stream."""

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
    """A folder with files of several sizes, an executable one, an empty folder and a link. The
    largest file is read in two steps."""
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
    """Also returns the stored content, and the paths that were left out."""
    staging = shop.store.stage()
    ingested, skipped = ingest_tree(
        shop.disk, staging, path, piece_size=PIECE, follow_links=follow_links
    )
    return ingested, Path(staging.data).read_bytes(), skipped


def names(ingested: IngestResult, data: bytes) -> list[str]:
    """The paths in the listing at the head of `data`."""
    return [entry.path.decode() for entry in decode_listing(data[: ingested.listing_size]).entries]


def parts_of(shop: Shop, path: Path) -> Iterator[bytes]:
    found = scan_tree(shop.disk, path, follow_links=False)
    return serialize_tree(shop.disk, path, found, follow_links=False)


@pytest.mark.parametrize("part_bytes", [1, 7, 1000, 10**6])
def test_a_folder_may_come_in_parts_of_any_length(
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


def test_the_home_of_a_node_is_skipped_with_its_keys(os_shop: Shop, folder: Path) -> None:
    before, data, _ = take_in(os_shop, folder)
    home = folder / "sub" / "home"
    home.mkdir()
    for name in ("node.key", "node.lock", "cluster.json"):
        (home / name).write_text("secret")
    after, same, skipped = take_in(os_shop, folder)
    assert skipped == [str(home)]
    assert (after.digest, same) == (before.digest, data)


def test_a_home_is_not_imported_by_its_name(os_shop: Shop, folder: Path) -> None:
    (folder / "node.key").write_text("no node has a key without a lock")
    ingested, data, _ = take_in(os_shop, folder)
    assert "node.key" in names(ingested, data)
    (folder / "node.lock").touch()
    with pytest.raises(UsageError, match="home directory"):
        take_in(os_shop, folder)


def test_a_folder_that_is_sent_in_part_or_with_more_is_refused(os_shop: Shop, folder: Path) -> None:
    sent = b"".join(parts_of(os_shop, folder))
    for wrong in (b"", sent[:5], sent[:50], sent[:-1], sent + b"x", b"\xff" * 100):
        stream = TreeStreamIngester(os_shop.disk, os_shop.store.stage(), piece_size=PIECE)
        with pytest.raises(ProtocolError):  # noqa: PT012 (some are refused only at the end)
            stream.feed(wrong)
            stream.finish()
        stream.close()


def test_sockets_and_pipes_are_skipped_and_named(os_shop: Shop, folder: Path) -> None:
    before, data, _ = take_in(os_shop, folder)
    os.mkfifo(folder / "sub" / "empty" / "pipe")
    with socket.socket(socket.AF_UNIX) as one:
        here = os.open(folder, os.O_RDONLY)
        one.bind(f"/proc/self/fd/{here}/socket")
        os.close(here)
    after, same, skipped = take_in(os_shop, folder)
    assert skipped == [str(folder / "socket"), str(folder / "sub" / "empty" / "pipe")]
    assert (after.digest, same) == (before.digest, data)


def test_what_an_interrupted_export_has_left_is_skipped(os_shop: Shop, folder: Path) -> None:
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
def test_a_link_that_leads_out_is_refused_with_the_flag_that_helps(
    os_shop: Shop, folder: Path, target: str, cause: str
) -> None:
    (folder / "out").symlink_to(target)
    with pytest.raises(UsageError, match=cause) as refused:
        take_in(os_shop, folder)
    assert "--follow-links" in (refused.value.hint or "")


def test_links_are_followed_if_asked(os_shop: Shop, folder: Path) -> None:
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


def test_links_that_lead_nowhere_or_in_a_circle_are_refused(os_shop: Shop, folder: Path) -> None:
    circle = "ancestor"
    for target, why in (("nothing", "does not exist"), ("..", circle), (".", circle)):
        (folder / "sub" / "bad").symlink_to(target)
        with pytest.raises(UsageError, match=why):
            take_in(os_shop, folder, follow_links=True)
        (folder / "sub" / "bad").unlink()


def test_a_file_that_changes_while_it_is_sent_ends_the_import(os_shop: Shop, folder: Path) -> None:
    parts = parts_of(os_shop, folder)
    next(parts)
    (folder / "sub-d").write_bytes(b"other")
    with pytest.raises(SourceChanged):
        list(parts)


def test_a_change_is_noticed_before_the_rest_of_a_large_folder_is_sent(
    os_shop: Shop, folder: Path
) -> None:
    parts = parts_of(os_shop, folder)
    next(parts)
    assert next(parts) == (folder / "b").read_bytes()
    (folder / "b").write_bytes(b"more")
    with pytest.raises(SourceChanged, match="/b changed"):
        next(parts)


def test_another_name_for_a_file_does_not_disturb_the_import_of_its_folder(
    os_shop: Shop, folder: Path
) -> None:
    parts = parts_of(os_shop, folder)
    next(parts)
    os.link(folder / "sub-d", folder.parent / "new")
    assert list(parts)


def test_a_link_in_place_of_a_listed_folder_leads_to_no_other_file(
    os_shop: Shop, folder: Path
) -> None:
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
