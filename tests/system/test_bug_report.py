"""A bug can be located from what the command prints, in whichever process it happens."""

from pathlib import Path
from typing import NoReturn

import pytest
import trio

from gossipcache import send
from gossipcache.errors import InstallationChanged, InternalError, NotFound
from gossipcache.system.bug_report import convert_exception
from gossipcache.system.build import compute_build_id
from gossipcache.system.concurrency import Future
from tests.cli.conftest import RunCli, home, run
from tests.embedded import EmbeddedDaemon
from tests.fakes.hosts import FakeHosts, hosts

__all__ = ["home", "hosts", "run"]

HOST_HOOK = """\
import os
def planted_bug(*arguments, **options):
    raise KeyError(7)
os.mkdir = planted_bug
"""


def planted_bug(*_arguments: object, **_options: object) -> NoReturn:
    raise KeyError(7)


def assert_locates_bug(message: str) -> None:
    for fact in ("KeyError: 7", compute_build_id(), "planted_bug"):
        assert fact in message


@pytest.mark.parametrize(
    "target", ["gossipcache.cli.options.GlobalOptions.connect", "gossipcache.node.node.Node.stat"]
)
def test_command_locates_bug_in_cli_or_node(
    run: RunCli, daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch, target: str
) -> None:
    monkeypatch.setattr(target, planted_bug)
    result = run("--json", "stat", "model")
    assert (result.code, result.error["code"]) == (1, InternalError.code)
    assert_locates_bug(result.error["message"])


@pytest.mark.parametrize("is_removed", [True, False], ids=["removed", "replaced"])
def test_command_suggests_restart_when_installation_has_changed(
    run: RunCli,
    daemon: EmbeddedDaemon,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    is_removed: bool,
) -> None:
    package = tmp_path / "gossipcache"
    if not is_removed:
        package.mkdir()
        (package / "__init__.py").touch()
    monkeypatch.setattr("gossipcache.system.build.__file__", str(package / "system/build.py"))
    monkeypatch.setattr("gossipcache.node.node.Node.stat", planted_bug)
    error = run("--json", "stat", "model").error
    assert error["code"] == InstallationChanged.code
    assert "node restart" in error["hint"]


@pytest.mark.slow
def test_send_locates_bug_on_host_when_another_host_fails_too(hosts: FakeHosts) -> None:
    (hosts.a / "sitecustomize.py").write_text(HOST_HOOK)
    (hosts.a / "profile").write_text("export PYTHONPATH=$PWD PYTHONDONTWRITEBYTECODE=1")
    with pytest.raises(InternalError) as caught:
        send(__file__, "data", hosts=["missing", "a", "b"], rsh=hosts.rsh)
    assert_locates_bug(caught.value.message)
    assert caught.value.hint == InternalError.default_hint


async def test_waiter_gets_the_bug_of_shared_work() -> None:
    future = Future[None](NotFound("cancelled"))
    with pytest.raises(KeyError):
        await future.run(lambda: trio.to_thread.run_sync(planted_bug))
    with pytest.raises(InternalError) as caught:
        await future.wait()
    assert_locates_bug(caught.value.message)


def test_bug_takes_precedence_in_a_group() -> None:
    group = ExceptionGroup("", [NotFound("missing"), ExceptionGroup("", [KeyError(7)])])
    assert convert_exception(group).code == InternalError.code
