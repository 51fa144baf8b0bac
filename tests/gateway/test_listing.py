"""Tests that incomplete listings fail, because sync tools delete whatever is missing."""

from __future__ import annotations

from contextlib import aclosing
from unittest.mock import Mock

import pytest

from gossipcache.errors import Busy
from gossipcache.gateway.objects.refs import Names
from tests.fakes.node import FakeNode


@pytest.fixture
def names() -> Names:
    node = FakeNode()
    node.tasks["s3/bucket/key", ""] = b"content"
    node.pending = ("c", "d")
    return Names(node, Mock(), Mock(), copies=1)


@pytest.mark.parametrize("prefix", ["s3/", "absent/"])
async def test_entries_fails_when_schedulers_are_silent(names: Names, prefix: str) -> None:
    async with aclosing(names.entries(prefix, delimiter="/")) as entries:
        with pytest.raises(Busy):
            await anext(entries, None)


async def test_any_reports_no_absence_when_schedulers_are_silent(names: Names) -> None:
    assert await names.any("s3/")
    with pytest.raises(Busy):
        await names.any("absent/")
