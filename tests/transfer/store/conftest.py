import pytest

from tests.transfer.store.support import SimHarness


@pytest.fixture
def sim() -> SimHarness:
    return SimHarness.create()
