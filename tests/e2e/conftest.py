"""Support for the tests that run in network namespaces, which are skipped where unavailable."""

import subprocess
from collections.abc import Generator
from pathlib import Path

import pytest

from bench.netns import COMMAND_TIMEOUT_S, GOSSIPCACHE_COMMAND, Machine, NamespacesUnavailable
from tests.forkserver import open_process, run_forked


@pytest.fixture
def forked_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run `Machine.gossipcache` and all background nodes through the fork server."""

    def run(
        machine: Machine,
        *arguments: str | Path,
        exit_code: int | None = 0,
        timeout_s: float = COMMAND_TIMEOUT_S,
    ) -> subprocess.CompletedProcess[str]:
        result = run_forked(
            [*GOSSIPCACHE_COMMAND, *arguments], env=machine.build_environment(),
            timeout_s=timeout_s, cwd=machine.directory, namespace_pid=machine.holder_pid,
        )  # fmt: skip
        assert exit_code in (None, result.returncode), f"{machine.name}: {result}"
        return result

    monkeypatch.setattr(Machine, "gossipcache", run)
    monkeypatch.setattr(subprocess, "Popen", open_process)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    try:
        return (yield)
    except NamespacesUnavailable as error:
        pytest.skip(str(error))


# Fixtures create networks too.
pytest_runtest_setup = pytest_runtest_call
