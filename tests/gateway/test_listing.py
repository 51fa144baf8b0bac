"""Tests for listings whose pages come from a stub."""

from __future__ import annotations

from contextlib import aclosing
from typing import cast
from unittest.mock import AsyncMock, Mock

import pytest

from gossipcache.dht.records.reads import Confirmed
from gossipcache.errors import Busy
from gossipcache.gateway.objects import ObjectStore
from gossipcache.gateway.paths import PathResolver
from gossipcache.model.ids import TaskId
from gossipcache.model.results import ClusterEntry, ClusterTasks, NamedNode
from gossipcache.node.node import Node
from gossipcache.node.wiring import NodeServices


class ListingNode(Node):
    """A node without directories that lists one task per page."""

    def __init__(self, cids: tuple[str, ...], silent: tuple[str, ...]) -> None:
        self._names = sorted((cid, "") for cid in cids)
        self._silent = tuple(NamedNode(name, name) for name in silent)

    async def list_cluster_tasks(
        self, prefix: str = "", after: tuple[str, str] | None = None
    ) -> ClusterTasks:
        left = [name for name in self._names if name[0].startswith(prefix)]
        if after is not None:
            left = [name for name in left if name > after]
        holder = NamedNode("00", "holder")
        tasks = tuple(ClusterEntry(*name, "00", 7, 1, (holder,), 0, holder) for name in left[:1])
        return ClusterTasks(tasks, self._silent, left[0] if len(left) > 1 else None)

    @property
    def services(self) -> NodeServices:
        async def read_many(task_ids: list[TaskId]) -> dict[TaskId, Confirmed]:
            return dict.fromkeys(task_ids, Confirmed(None))

        resolver = Mock(find_directory=AsyncMock(return_value=None))
        return cast(NodeServices, Mock(records=Mock(read_many=read_many), resolver=resolver))


def make_resolver(*cids: str, silent: tuple[str, ...] = ()) -> PathResolver:
    node = ListingNode(cids, silent)
    objects = ObjectStore(
        node,
        node.services.records,
        catalog=Mock(),
        quota=Mock(),
        indexes=Mock(),
        sweeper=Mock(),
        copies=1,
    )
    return PathResolver(Mock(node=node, objects=objects))


@pytest.mark.parametrize("prefix", ["bucket/", "absent/"])
async def test_iter_entries_fails_when_schedulers_are_silent(prefix: str) -> None:
    """Sync tools delete whatever is missing from a listing."""
    paths = make_resolver("bucket/key", silent=("c", "d"))
    async with aclosing(paths.iter_entries(prefix, delimiter="/")) as entries:
        with pytest.raises(Busy):
            await anext(entries, None)


async def test_has_entries_reports_no_absence_when_schedulers_are_silent() -> None:
    paths = make_resolver("bucket/key", silent=("c", "d"))
    assert await paths.has_entries("bucket/")
    with pytest.raises(Busy):
        await paths.has_entries("absent/")


async def test_iter_entries_groups_paths_across_pages() -> None:
    paths = make_resolver("a", "b/", "b/1", "b/2", "b/\U0010ffffx", "b0", "c/1", "c/2")
    entries = [entry.path async for entry in paths.iter_entries("", delimiter="/")]
    assert entries == ["a", "b/", "b0", "c/"]
