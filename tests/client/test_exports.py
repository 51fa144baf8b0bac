"""How the caller of an export puts the content at its place, or into a pipe, a device or an open
descriptor."""

from __future__ import annotations

import errno
import os
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from blake3 import blake3

from gossipcache.client.api import ControlClient
from gossipcache.client.cache import Cache
from gossipcache.client.exports import export
from gossipcache.errors import Conflict, IntegrityError, NoSpace, NotPermitted, UsageError
from gossipcache.home.directory import Home
from gossipcache.requests import ExportRequest, FetchRequest, TaskQuery
from gossipcache.transfer.files.listing import (
    FileEntry,
    SymlinkEntry,
    TreeEntry,
    build_listing,
    encode_listing,
)
from tests.fakes.served import Served, served

CONTENT = b"0123456789" * 500


@pytest.fixture
def fake(tmp_path: Path) -> Iterator[Served]:
    with served(Home(tmp_path / "home")) as running:
        running.node.tasks["x", ""] = CONTENT
        yield running


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    path = tmp_path / "folder"
    path.mkdir()
    return path


def put_out(fake: Served, target: str | Path, **options: Any) -> dict[str, Any]:
    client = ControlClient(fake.home)
    try:
        is_folder = str(target).endswith("/")
        request = ExportRequest(
            TaskQuery("x"), Path(target), umask=0o027, requires_directory=is_folder, **options
        )
        return export(client, request)
    finally:
        client.close()


def keep_tree(fake: Served, **files: bytes) -> None:
    """The node has a folder with these files, and with a link."""
    entries: list[TreeEntry] = [SymlinkEntry(b"link", b"a")]
    entries += [
        FileEntry(path.encode(), len(content), path.endswith("run"), blake3(content).digest())
        for name, content in files.items()
        if (path := name.replace("__", "/"))
    ]
    listing = encode_listing(build_listing(entries))
    fake.node.kind, fake.node.listing_size = "tree", len(listing)
    fake.node.tasks["x", ""] = listing + b"".join(files[name] for name in sorted(files))


def test_a_file_goes_into_no_folder_that_does_not_exist(fake: Served, folder: Path) -> None:
    with pytest.raises(Conflict, match="no such directory"):
        put_out(fake, f"{folder}/new/")
    assert not list(folder.iterdir())


def test_the_caller_writes_the_output_with_its_own_umask(fake: Served, folder: Path) -> None:
    result = put_out(fake, folder / "out")
    assert (folder / "out").read_bytes() == CONTENT
    assert (folder / "out").stat().st_mode & 0o777 == 0o640
    assert (result["path"], result["size"]) == (str(folder / "out"), len(CONTENT))
    with pytest.raises(Conflict, match="out already exists"):
        put_out(fake, folder / "out")
    fake.node.tasks["x", ""] = b"new"
    put_out(fake, folder / "out", overwrite=True, sync=True)
    assert (folder / "out").read_bytes() == b"new"
    assert os.listdir(folder) == ["out"]


def test_what_is_sure_to_fail_is_not_fetched(fake: Served, folder: Path) -> None:
    (folder / "file").touch()
    for name in ("none", "file"):
        with pytest.raises(
            UsageError, match=f"{name}: (the directory does not exist|not a directory)"
        ):
            put_out(fake, folder / name / "out")
    with pytest.raises(Conflict):
        put_out(fake, folder / "file")
    assert fake.node.requests == []
    with pytest.raises(Conflict, match="is a directory"):
        put_out(fake, folder)
    assert not [one for one in fake.node.requests if isinstance(one, FetchRequest)]


@pytest.mark.parametrize("stands", [False, True])
def test_the_caller_writes_a_folder_too(fake: Served, folder: Path, stands: bool) -> None:
    keep_tree(fake, a=b"1", sub__run=b"2" * 5000)
    target = folder / "out"
    if stands:
        (target / "sub").mkdir(parents=True)
        (target / "sub" / "mine").write_bytes(b"mine")
    put_out(fake, target)
    assert (target / "link").read_bytes() == b"1"
    assert (target / "sub" / "run").read_bytes() == b"2" * 5000
    assert (target / "sub" / "run").stat().st_mode & 0o777 == 0o750
    assert (target / "sub" / "mine").exists() is stands
    with pytest.raises(Conflict, match="3 files already exist"):
        put_out(fake, target)
    assert os.listdir(folder) == ["out"]
    assert sorted(os.listdir(target)) == ["a", "link", "sub"]


def test_a_file_system_without_modes_and_links_will_do(
    fake: Served, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """FAT refuses these calls."""

    def refuse(*_args: object, **_named: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    for name in ("fchmod", "chmod", "link", "symlink"):
        monkeypatch.setattr(os, name, refuse)
    put_out(fake, folder / "out", link=True)
    assert (folder / "out").read_bytes() == CONTENT
    fake.node.is_full = True
    put_out(fake, folder / "out", overwrite=True)
    fake.node.is_full = False
    keep_tree(fake, a=b"1")
    with pytest.raises(NotPermitted, match="symlinks"):
        put_out(fake, folder / "tree")
    assert os.listdir(folder) == ["out"]


@pytest.mark.parametrize("is_tree", [False, True])
def test_content_that_the_store_has_no_room_for_goes_to_the_output_alone(
    fake: Served, folder: Path, is_tree: bool
) -> None:
    fake.node.is_full = True
    if is_tree:
        keep_tree(fake, a=CONTENT)
    put_out(fake, folder / "out")
    written = folder / "out" / "a" if is_tree else folder / "out"
    assert written.read_bytes() == CONTENT
    assert written.stat().st_mode & 0o777 == 0o640
    assert os.listdir(folder) == ["out"]


@pytest.mark.parametrize("target", ["file", "stream", "only file"])
def test_a_store_that_gets_room_again_gives_the_content(
    fake: Served, folder: Path, monkeypatch: pytest.MonkeyPatch, target: str
) -> None:
    """Between two requests. The caller's own file, which was to take the content, stays empty."""
    real, answers = ControlClient.fetch, [NoSpace("the store is full")]

    def fetch(self: ControlClient, *args: Any) -> tuple[dict[str, Any], int | None]:
        if answers:
            raise answers.pop()
        return real(self, *args)

    monkeypatch.setattr(ControlClient, "fetch", fetch)
    monkeypatch.setenv("TMPDIR", str(folder))
    out = folder / "out"
    out.write_bytes(b"old")
    if target == "only file":
        monkeypatch.setattr(os, "access", lambda *_args, **_options: False)
    if target == "stream":
        monkeypatch.setattr(ControlClient, "stream_content", fetch_nothing)
        with out.open("wb") as file:
            put_out(fake, f"/dev/fd/{file.fileno()}")
    else:
        put_out(fake, out, overwrite=True)
    assert out.read_bytes() == CONTENT
    assert os.listdir(folder) == ["out"]


def fetch_nothing(*_args: object, **_options: object) -> None:
    raise NoSpace("the store is full")


def test_nothing_stays_of_content_that_turns_bad(fake: Served, folder: Path) -> None:
    fake.node.fail_after = 0
    with pytest.raises(IntegrityError):
        put_out(fake, folder / "out")
    assert os.listdir(folder) == []


def test_a_file_in_a_folder_that_stays_as_it_is_is_written_to(
    fake: Served, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As one that is mounted into a container whose other files are read-only."""
    out = folder / "out"
    out.write_bytes(b"mine" * 5000)
    before = out.stat()
    monkeypatch.setattr("os.access", lambda *_path, **_how: False)
    fake.node.fail_after = 2000
    with pytest.raises(IntegrityError):
        put_out(fake, out, overwrite=True)
    assert out.read_bytes() == b"mine" * 5000, "nothing is written before all is verified"
    fake.node.fail_after = None
    put_out(fake, out, overwrite=True)
    assert out.read_bytes() == CONTENT
    assert out.stat().st_ino == before.st_ino


def test_a_link_that_comes_to_the_place_of_such_a_file_is_not_followed(
    fake: Served, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    out, secret = folder / "out", folder / "secret"
    out.write_bytes(b"mine")
    secret.write_bytes(b"my secret")
    monkeypatch.setattr("os.access", lambda *_path, **_how: False)
    fetch = ControlClient.fetch

    def swap_and_fetch(*args: Any, **options: Any) -> Any:
        out.unlink()
        out.symlink_to(secret)
        return fetch(*args, **options)

    monkeypatch.setattr(ControlClient, "fetch", swap_and_fetch)
    put_out(fake, out, overwrite=True)
    assert secret.read_bytes() == b"my secret"


def test_open_descriptors_and_pipes_get_the_content(fake: Served, folder: Path) -> None:
    with (folder / "log").open("wb", buffering=0) as log:
        log.write(b"before ")
        for name in (f"/dev/fd/{log.fileno()}", f"/proc/self/fd/{log.fileno()}"):
            put_out(fake, name, overwrite=True)
    assert (folder / "log").read_bytes() == b"before " + 2 * CONTENT
    reading, writing = os.pipe()
    put_out(fake, f"/dev/fd/{writing}")
    os.close(writing)
    with open(reading, "rb") as pipe:
        assert pipe.read() == CONTENT


def test_a_device_and_a_named_pipe_are_never_replaced(fake: Served, folder: Path) -> None:
    pipe = folder / "pipe"
    os.mkfifo(pipe)
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        put_out(fake, pipe, overwrite=True)
        assert reader.read() == CONTENT
    (folder / "null").symlink_to("/dev/null")
    for name in ("/dev/null", folder / "null"):
        assert put_out(fake, name, overwrite=True)["size"] == len(CONTENT)
    assert pipe.is_fifo()
    assert Path("/dev/null").is_char_device()
    assert (folder / "null").is_symlink()


@pytest.mark.parametrize("is_tree", [False, True])
def test_without_room_in_the_store_a_stream_passes_through_a_temporary_file(
    fake: Served, folder: Path, monkeypatch: pytest.MonkeyPatch, is_tree: bool
) -> None:
    if is_tree:
        keep_tree(fake, a=CONTENT)
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setattr(ControlClient, "stream_content", fetch_nothing)
    fake.node.is_full = True
    with tempfile.TemporaryFile() as log:
        size = put_out(fake, f"/dev/fd/{log.fileno()}")["size"]
        assert os.fstat(log.fileno()).st_size == size
        log.seek(0)
        if is_tree:
            with tarfile.open(fileobj=log) as archive:
                file = archive.extractfile("a")
                assert file is not None
                assert file.read() == CONTENT
        else:
            assert log.read() == CONTENT
    assert os.listdir(folder) == []


def test_a_descriptor_that_is_not_open_is_an_error(fake: Served) -> None:
    with pytest.raises(UsageError, match="not open"):
        put_out(fake, "/dev/fd/999")


def test_each_entry_of_a_batch_ends_on_its_own(fake: Served, folder: Path) -> None:
    cache = Cache(fake.home.path, start=False)
    reading, writing = os.pipe()
    tasks: list[tuple[str, str | Path]] = [
        ("x", folder / "one"),
        ("x", folder / "none" / "two"),
        ("x", f"/dev/fd/{writing}"),
        ("none", folder / "three"),
    ]
    ended = list(cache.export_files(tasks, overwrite=True))
    os.close(writing)
    wanted = ["NoneType", "UsageError", "NoneType", "TaskNotFound"]
    assert [type(each.error).__name__ for each in ended] == wanted
    assert [each.path for each in ended] == [Path(path) for _, path in tasks]
    assert (folder / "one").read_bytes() == CONTENT
    with open(reading, "rb") as pipe:
        assert pipe.read() == CONTENT
    cache.close()


def test_what_the_caller_may_not_do_is_said(
    fake: Served, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.access", lambda *_path, **_how: False)
    with pytest.raises(NotPermitted, match="permission denied"):
        put_out(fake, folder / "out")
    assert fake.node.requests == []
