"""fsspec's bulk calls on the files of an imported directory, and on what a pattern matches."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import fsspec.config
import pytest

from gossipcache.client.fsspec import CacheFileSystem
from gossipcache.client.transport.api import ControlClient
from gossipcache.requests import MAX_BATCHED_FILE_BYTES
from gossipcache.testing import LocalNode
from tests.client.test_fsspec import files, list_names, node, tree  # noqa: F401
from tests.gateway.test_inner_paths import write_files

# ruff: noqa: F811
pytestmark = pytest.mark.slow

SMALL_FILES = {f"{number:03}": str(number).encode() for number in range(100)}
CONTENTS = SMALL_FILES | {"large": bytes(MAX_BATCHED_FILE_BYTES + 1), "_SUCCESS": b""}
CALLS: dict[str, Callable[[Any, str], object]] = {
    "directory": lambda call, target: call("set/", target, recursive=True),
    "pattern": lambda call, target: call("set/*", target),
    "recursive pattern": lambda call, target: call("set/*", target, recursive=True),
    "lists": lambda call, target: call(
        [f"set/{name}" for name in CONTENTS], [target + name for name in CONTENTS]
    ),
}


@pytest.fixture
def requests(
    files: Any, node: LocalNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> list[object]:
    """Import `CONTENTS` as the directory "set", and return the requests from then on."""
    node.import_file(write_files(tmp_path / "set", CONTENTS))
    files.mkdir("copy")  # A directory would otherwise be copied as a whole.
    sent, start = [], ControlClient._start

    def count(client: ControlClient, request: Any, *arguments: Any, **options: Any) -> Any:
        sent.append(request)
        return start(client, request, *arguments, **options)

    monkeypatch.setattr(ControlClient, "_start", count)
    return sent


@pytest.mark.parametrize("form", CALLS)
def test_get_takes_inner_files_in_batches(
    files: Any, requests: list[object], tmp_path: Path, form: str
) -> None:
    CALLS[form](files.get, f"{tmp_path}/output/")
    assert 0 < len(requests) < len(CONTENTS) / 4
    assert {path.name: path.read_bytes() for path in (tmp_path / "output").iterdir()} == CONTENTS


@pytest.mark.parametrize("form", CALLS)
def test_copy_takes_inner_files_in_batches_and_last_file_last(
    files: Any, node: LocalNode, requests: list[object], form: str
) -> None:
    CALLS[form](files.copy, "copy/")
    assert 0 < len(requests) < len(CONTENTS) / 4
    assert files.cat("copy/*") == {f"copy/{name}": data for name, data in CONTENTS.items()}
    assert max(node.list("copy/"), key=lambda entry: entry.last_change).name == "copy/_SUCCESS"


def test_batches_keep_files_of_a_private_directory_closed(
    files: Any, node: LocalNode, tmp_path: Path
) -> None:
    source = write_files(tmp_path / "set", {"keys/a": b"1", "keys/b": b"2"})
    (source / "keys").chmod(0o700)
    node.import_file(source)
    outputs = [f"{tmp_path}/keys/{name}" for name in ("", "a", "b")]
    files.get(["set/keys", "set/keys/a", "set/keys/b"], outputs)
    files.copy("set/keys/*", "copy/")
    files.get("copy/*", f"{tmp_path}/copy/")
    for path in ("keys", "copy/a", "copy/b"):
        assert not (tmp_path / path).stat().st_mode & 0o077, path


def test_recursive_cat_omits_directories(tree: Any) -> None:
    assert tree.cat("d", recursive=True) == {"d/a": b"1", "d/set/c": b"3", "d/sub/b": b"2"}


def test_missing_inner_file_raises_unless_ignored(tree: Any, tmp_path: Path) -> None:
    sources = ["d/set/c", "d/set/missing"]
    with pytest.raises(FileNotFoundError):
        tree.get(sources, [tmp_path / "x", tmp_path / "y"])
    with pytest.raises(FileNotFoundError):
        tree.copy(sources, ["x", "y"])
    tree.copy(sources, ["e/x", "e/y"], on_error="ignore")
    assert tree.find("e") == ["e/x"]


def test_put_keeps_last_file_when_target_is_repeated(tree: Any, tmp_path: Path) -> None:
    sources = [tmp_path / "newer", tmp_path / "older"]
    for source, mtime in zip(sources, (2, 1), strict=True):
        source.write_text(source.name)
        os.utime(source, (mtime, mtime))
    tree.put(list(map(str, sources)), ["target", "target"])
    assert tree.cat_file("target") == b"older"


def test_copies_keep_their_order_when_one_replaces_source_of_another(tree: Any) -> None:
    tree.copy(["d/a", "d/set/c", "d/a"], ["before", "d/a", "after"])
    assert tree.cat(["before", "after"]) == {"before": b"1", "after": b"3"}


def test_recursive_pattern_descends_into_folder_with_name_of_file(
    files: Any, node: LocalNode
) -> None:
    files.pipe({"d/out": b"1", "d/out/a": b"2", "d/other": b"3"})
    files.copy("d/*", "e/", recursive=True)
    assert files.find("e") == ["e/other", "e/out", "e/out/a"]


def test_bulk_calls_work_when_options_are_configured(
    files: Any, node: LocalNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = {"home": str(node.home), "start": False, "copies": "1"}
    monkeypatch.setitem(fsspec.config.conf, "gossipcache", options)
    configured = CacheFileSystem()
    configured.put(str(write_files(tmp_path / "source", {"a": b"1"})), "d", recursive=True)
    configured.mv("d", "e")
    assert list_names(node) == ["e/a"]
