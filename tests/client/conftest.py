"""Fixtures that connect the client to an embedded node."""

import pytest

from gossipcache import Cache
from tests.embedded import EmbeddedDaemon


@pytest.fixture
def cache(daemon: EmbeddedDaemon) -> Cache:
    return Cache(daemon.home.path)
