"""Tests for starting and stopping a node while other commands use it."""

import pytest

from gossipcache.admin import lifecycle
from gossipcache.errors import TimedOut
from gossipcache.home.command_locks import lock_startup
from gossipcache.home.directory import Home
from tests.cli.conftest import RunCli


@pytest.mark.slow
def test_no_command_can_start_the_node_in_the_middle_of_a_restart(
    run: RunCli, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop_node = lifecycle.stop_node

    def stop_and_compete(home: Home) -> None:
        stop_node(home)
        with pytest.raises(TimedOut), lock_startup(home):
            pass

    assert run("node", "start").code == 0
    monkeypatch.setattr("gossipcache.home.command_locks.COMMAND_LOCK_TIMEOUT_S", 0.0)
    monkeypatch.setattr(lifecycle, "stop_node", stop_and_compete)
    try:
        assert run("node", "restart").code == 0
    finally:
        stop_node(home)
