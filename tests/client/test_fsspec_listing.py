"""fsspec's listings, which come from the node's lister."""

from pathlib import Path
from typing import Any

import pytest

from gossipcache import Cache
from gossipcache.client.fsspec.filesystem import CacheFileSystem
from gossipcache.client.transport.api import ControlClient
from gossipcache.node.commands import lister
from tests.embedded import EmbeddedDaemon
from tests.gateway.test_inner_paths import write_files

pytestmark = pytest.mark.slow

FILES = ["data/latest/a.csv", "data/latest/deep/b", "data/v2/a.csv", "data/v2/deep/b", "note"]
DIRECTORIES = [
    "", "data", "data/empty", "data/latest", "data/latest/deep", "data/v2", "data/v2/deep", "made",
]  # fmt: skip


@pytest.fixture
def files(daemon: EmbeddedDaemon, tmp_path: Path) -> CacheFileSystem:
    """Return a file system with a folder "set", which has `FILES` and `DIRECTORIES` as tag v1."""
    source = write_files(tmp_path / "data", {"v2/a.csv": b"rows", "v2/deep/b": b"1"})
    (source / "empty").mkdir()
    (source / "latest").symlink_to("v2")
    Cache(daemon.home.path, start=False).import_file(source, "set/data", "v1")
    files = CacheFileSystem(str(daemon.home.path), start=False, skip_instance_cache=True)
    files.pipe({"set/note?tag=v1": b"text", "set/untagged": b"other"})
    files.mkdir("set/made?tag=v1")
    return files


@pytest.mark.parametrize("page_size", [1, 3, 100])
@pytest.mark.parametrize("maxdepth", [None, 1, 2, 3])
@pytest.mark.both_kinds
def test_find_agrees_with_info(
    files: CacheFileSystem, monkeypatch: pytest.MonkeyPatch, page_size: int, maxdepth: int | None
) -> None:
    monkeypatch.setattr(lister, "PATHS_PER_PAGE", page_size)
    paths = [path for path in FILES + DIRECTORIES if path.count("/") < (maxdepth or 9)]
    names = [f"set?tag=v1/{path}".rstrip("/") for path in paths]
    found = files.find("set?tag=v1", maxdepth, withdirs=True, detail=True)
    assert found == {name: files.info(name) for name in names}
    assert files.du("set?tag=v1") == 14


@pytest.mark.both_kinds
def test_find_costs_no_request_for_each_directory(
    files: CacheFileSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests, send = [], ControlClient.send

    def count(client: ControlClient, request: Any, *arguments: Any, **options: Any) -> Any:
        requests.append(request)
        return send(client, request, *arguments, **options)

    monkeypatch.setattr(ControlClient, "send", count)
    assert files.find("set?tag=v1") == [f"set?tag=v1/{path}" for path in FILES]
    assert len(requests) <= 2


@pytest.mark.both_kinds
def test_isdir_lists_one_path_of_a_folder(
    files: CacheFileSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    pages, list_page = [], lister.Lister.list_page

    async def record(*arguments: Any) -> Any:
        pages.append(await list_page(*arguments))
        return pages[-1]

    monkeypatch.setattr(lister.Lister, "list_page", record)
    assert files.isdir("set?tag=v1")
    assert not files.isdir("set?tag=v2")
    assert [len(page.paths) for page in pages] == [1, 0]


@pytest.mark.both_kinds
def test_get_delivers_linked_and_empty_directories(files: CacheFileSystem, tmp_path: Path) -> None:
    output = tmp_path / "output"
    files.get("set?tag=v1", str(output), recursive=True)
    paths = sorted(str(path.relative_to(output)) for path in output.rglob("*"))
    assert paths == sorted(FILES + DIRECTORIES[1:])


@pytest.mark.parametrize("pattern", ["set/**/*.csv?tag=v1", "set?tag=v1/**/*.csv", "*.csv?tag=v1"])
@pytest.mark.both_kinds
def test_glob_hides_no_extension_and_adds_no_partition(
    files: CacheFileSystem, pattern: str
) -> None:
    files.pipe("top.csv?tag=v1", b"rows")
    matches = files.glob(pattern)
    assert matches
    for path in matches:
        assert path.endswith(".csv")
        assert "=" not in path
        assert files.cat(path) == b"rows"


@pytest.mark.both_kinds
def test_library_follows_symlink_out_of_listed_subdirectory(
    daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    source = write_files(tmp_path / "data", {"all/a": b"1", "train/b": b"2"})
    (source / "train/more").symlink_to("../all")
    cache = Cache(daemon.home.path, start=False)
    cache.import_file(source)
    assert [file.path for file in cache.files("data/train")] == ["b", "more/a"]
