"""Fixtures that run commands in-process against an embedded node."""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from io import StringIO
from pathlib import Path
from typing import Any

import pytest

from gossipcache.cli.app import main
from gossipcache.home.directory import Home
from tests.embedded import EmbeddedDaemon, found_cluster


@dataclass(frozen=True)
class CliResult:
    """The exit code and captured output of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        assert self.out.count("\n") == 1, "expected exactly one line of JSON on stdout"
        return json.loads(self.out)

    @property
    def error(self) -> Any:
        return json.loads(self.err.splitlines()[-1])["error"]


RunCli = Callable[..., CliResult]


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path / "home")


@pytest.fixture
def run(home: Home, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> RunCli:
    """Return a function that runs `gossipcache --home HOME ARGS...`."""
    monkeypatch.delenv("GOSSIPCACHE_HOME", raising=False)

    def run(*arguments: str) -> CliResult:
        capfd.readouterr()
        code = main(["--home", str(home.path), *arguments])
        out, err = capfd.readouterr()
        return CliResult(code, out, err)

    return run


@pytest.fixture
def founder(home: Home) -> Iterator[EmbeddedDaemon]:
    """Yield the first member of a cluster that has keys, unlike that of `daemon`."""
    found_cluster(home)
    with EmbeddedDaemon(home) as running:
        yield running


class FakeTerminal(StringIO):
    """A replacement for stdin that claims to be a terminal."""

    def isatty(self) -> bool:
        return True
