"""Tests for listings whose pages and directories come from a stub."""

import random
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from gossipcache.errors import Busy, Conflict
from gossipcache.gateway.listing import PathLister
from gossipcache.gateway.objects import ObjectStore
from gossipcache.gateway.s3.listings import read_page
from gossipcache.model.ids import list_parent_names
from gossipcache.model.results import ClusterEntry, ClusterTasks, DirectoryFile, NamedNode
from gossipcache.requests import TaskQuery

Names = Mapping[str, Sequence[str] | None]
"""The files of each directory, and None for a name that is a file."""


class StubObjects(ObjectStore):
    """A store that lists two names per page."""

    def __init__(self, names: Names, silent: tuple[str, ...] = ()) -> None:
        self._names = names
        self._silent = tuple(NamedNode(name, name) for name in silent)
        self.open_counts = Counter[str]()

    def _describe(self, name: str) -> Any:
        kind = "file" if self._names[name] is None else "tree"
        return Mock(
            manifest=Mock(cid=name, kind=kind, digest=f"tree:{name}", created_at=0, generation=0)
        )

    async def list_available(
        self, prefix: str, after: tuple[str, str] | None = None
    ) -> ClusterTasks:
        left = sorted(name for name in self._names if name.startswith(prefix))
        left = [name for name in left if after is None or (name, "") > after]
        holder, entries = NamedNode("00", "holder"), []
        for name in left[:2]:
            manifest = self._describe(name).manifest
            about = {"kind": manifest.kind, "digest": manifest.digest}
            entries.append(ClusterEntry(name, "", "00", 7, 1, (holder,), 0, holder, **about))
        return ClusterTasks(tuple(entries), self._silent, (left[1], "") if left[2:] else None)

    async def find_many(self, cids: Iterable[str], tag: str) -> list[Any]:
        return [self._describe(cid) for cid in cids if cid in self._names]

    @asynccontextmanager
    async def open(
        self, query: TaskQuery, path: str | None = None, **_options: object
    ) -> AsyncIterator[Any]:
        self.open_counts[query.cid] += 1
        files = [DirectoryFile(path, 1) for path in sorted(self._names[query.cid] or ())]
        yield Mock(
            kind="tree",
            signed=self._describe(query.cid),
            list_readable_files=AsyncMock(return_value=files),
        )


async def list_in_pages(
    lister: PathLister, prefix: str, delimiter: str, limit: int, after: str = ""
) -> list[str]:
    paths: list[str] = []
    while True:
        entries = lister.iter_entries(prefix, after=after, delimiter=delimiter)
        page, is_truncated = await read_page(entries, limit)
        paths += [entry.path for entry in page]
        if not is_truncated:
            return paths
        after = paths[-1]


def list_readable_paths(names: Names) -> list[str]:
    """Apply the two rules of docs/reference/names.md to every path."""
    paths = {name for name, files in names.items() if files is None}
    for name, files in names.items():
        for path in (f"{name}/{file}" for file in files or ()):
            longest = next(parent for parent in list_parent_names(path) if names.get(parent))
            if path not in names and longest == name:
                paths.add(path)
    return sorted(paths)


@pytest.mark.slow
async def test_iter_entries_lists_every_readable_path_in_order() -> None:
    rng = random.Random(1)

    def draw_path() -> str:
        return "/".join(rng.choices(["a", "a-", "a.b", "a0", "b"], k=rng.randint(1, 3)))

    for _ in range(400):
        names = {
            draw_path(): rng.choice([None, sorted({draw_path() for _ in range(6)})])
            for _ in range(8)
        }
        prefix, delimiter = draw_path()[: rng.randint(0, 5)], rng.choice(["", "/", "-", "/a"])
        after = rng.choice(["", "", draw_path() + "!"])
        expected: dict[str, None] = {}
        for path in list_readable_paths(names):
            if path.startswith(prefix) and path > after:
                end = path.find(delimiter, len(prefix)) if delimiter else -1
                expected[path if end < 0 else path[: end + len(delimiter)]] = None
        lister = PathLister(StubObjects(names))
        found = await list_in_pages(lister, prefix, delimiter, rng.choice([1, 3, 99]), after)
        assert found == list(expected), (names, prefix, delimiter, after)


async def test_iter_entries_opens_each_directory_once_and_only_for_its_files() -> None:
    objects = StubObjects({"a": ["1", "2", "3"], "b": ["1"]})
    lister = PathLister(objects)
    assert await list_in_pages(lister, "", "/", 1) == ["a/", "b/"]
    assert not objects.open_counts
    assert await list_in_pages(lister, "", "", 1) == ["a/1", "a/2", "a/3", "b/1"]
    assert objects.open_counts == {"a": 1, "b": 1}


async def test_iter_entries_fails_when_path_is_not_utf8() -> None:
    lister = PathLister(StubObjects({"a": ["1", "sub/\udcff"]}))
    assert await list_in_pages(lister, "a/", "/", 9) == ["a/1", "a/sub/"]
    with pytest.raises(Conflict):
        await list_in_pages(lister, "a/", "", 9)


@pytest.mark.parametrize("prefix", ["bucket/", "absent/"])
async def test_iter_entries_fails_when_schedulers_are_silent(prefix: str) -> None:
    """Sync tools delete whatever is missing from a listing."""
    lister = PathLister(StubObjects({"bucket/key": None}, silent=("c", "d")))
    async with aclosing(lister.iter_entries(prefix, delimiter="/")) as entries:
        with pytest.raises(Busy):
            await anext(entries, None)


async def test_has_entries_reports_no_absence_when_schedulers_are_silent() -> None:
    lister = PathLister(StubObjects({"bucket/key": None}, silent=("c", "d")))
    assert await lister.has_entries("bucket/")
    with pytest.raises(Busy):
        await lister.has_entries("absent/")


async def test_iter_entries_groups_paths_across_pages() -> None:
    names = dict.fromkeys(("a", "b/", "b/1", "b/2", "b/\U0010ffffx", "b0", "c/1", "c/2"))
    assert await list_in_pages(PathLister(StubObjects(names)), "", "/", 9) == [
        "a",
        "b/",
        "b0",
        "c/",
    ]
