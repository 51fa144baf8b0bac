"""Fixtures that connect the client to a fake node."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from gossipcache import Cache
from gossipcache.home.directory import Home
from tests.fakes.served import FakeDaemon, run_fake_daemon


@pytest.fixture
def fake(tmp_path: Path) -> Iterator[FakeDaemon]:
    with run_fake_daemon(Home(tmp_path / "home")) as running:
        yield running


@pytest.fixture
def cache(fake: FakeDaemon) -> Cache:
    return Cache(fake.home.path)
