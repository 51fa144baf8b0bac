"""Skip the tests that need network namespaces where those are unavailable."""

from __future__ import annotations

from collections.abc import Generator

import pytest

from bench.netns import NamespacesUnavailable


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, None, None]:
    try:
        return (yield)
    except NamespacesUnavailable as error:
        pytest.skip(str(error))


# Fixtures create networks too.
pytest_runtest_setup = pytest_runtest_call
