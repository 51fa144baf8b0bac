"""Tests that flags given when starting a node persist across later starts."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest

from gossipcache import Cache
from gossipcache.cli.app import main
from gossipcache.cli.node import restart_command, start_command
from gossipcache.cli.options import global_options
from gossipcache.client.transport.api import ControlClient
from gossipcache.home.config_file import read_settings
from gossipcache.home.directory import Home
from gossipcache.home.node_lock import parse_ready_line, read_running_node
from tests.control import call_api
from tests.e2e.test_restarts import Machine
from tests.gateway.test_tls import create_certificate

pytestmark = pytest.mark.usefixtures("forked_commands")

FLAGS: dict[str, tuple[str, list[str]]] = {
    "--name": ("name", ["saved"]),
    "--listen": ("listen", ["127.0.0.2:0"]),
    "--advertise": ("advertise", ["127.0.0.2:1"]),
    "--role": ("roles", ["scheduler"]),
    "--zone": ("zone", ["attic"]),
    "--gateway": ("gateway.listen", ["127.0.0.1:0"]),
    "--gateway-tokens": ("gateway.tokens", ["tokens"]),
    "--gateway-cert": ("gateway.cert", ["cert.pem"]),
    "--gateway-key": ("gateway.key", ["key.pem"]),
    "--metrics": ("metrics", ["127.0.0.1:0"]),
    "--shared-socket": ("shared_socket", ["shared.sock"]),
    "--quota": ("store.quota_bytes", ["50MiB"]),
    "--upload-rate": ("transfer.upload_rate", ["1MiB/s"]),
    "--download-rate": ("transfer.download_rate", ["2MiB/s"]),
    "--max-uploads": ("transfer.max_uploads", ["7"]),
    "--drain-timeout": ("drain_timeout_s", ["1s"]),
    "--insecure-plaintext": ("insecure_plaintext", []),
    "--log-level": ("log_level", ["warning"]),
    "--log-format": ("log_format", ["json"]),
}
"""Maps each flag to its setting and a non-default value."""
MEMBERSHIP_FLAGS = {"--join", "--forget-members"}
"""These have their own test, because a node with seeds is not started automatically."""


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Home]:
    yield Home(tmp_path / "home")
    Machine(tmp_path, "home").kill()


@pytest.fixture
def other(tmp_path: Path) -> Iterator[Machine]:
    machine = Machine(tmp_path, "other")
    yield machine
    machine.kill()


def run(home: Home, *arguments: str) -> int:
    return main(["--home", str(home.path), *arguments])


def read_running(home: Home) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the settings and the ready line of the running node."""
    running = read_running_node(home)
    assert running is not None
    return running.settings, parse_ready_line(running.ready)


@pytest.mark.parametrize("command", [start_command, restart_command])
def test_flag_table_is_complete(command: click.Command) -> None:
    bare_command = click.command("bare")(global_options(lambda _options: None))
    common = {option.opts[0] for option in bare_command.params}
    flags = {option.opts[0] for option in command.params}
    assert flags - common == FLAGS.keys() | MEMBERSHIP_FLAGS


@pytest.mark.slow
def test_every_flag_survives_every_kind_of_start(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    create_certificate(tmp_path)
    (tmp_path / "tokens").write_text(f"write {'t' * 32}\n")
    (tmp_path / "tokens").chmod(0o600)
    defaults = read_settings(home, {}).to_json()
    words = [word for flag, (_, values) in FLAGS.items() for word in (flag, *values)]
    assert run(home, "node", "start", *words) == 0
    first, first_ready = read_running(home)
    changed = {key for key, value in first.items() if value != defaults[key]}
    assert changed == {key for key, _ in FLAGS.values()}
    monkeypatch.chdir("/")

    def check_node() -> None:
        settings, ready = read_running(home)
        assert (settings, ready.keys()) == (first, first_ready.keys())
        assert ready["listen"] == first_ready["listen"]
        assert call_api(ControlClient(home), "GET", "/v1/limits")["upload_rate"] == 2**20

    assert run(home, "node", "restart") == 0
    check_node()
    assert run(home, "node", "stop") == run(home, "node", "start") == 0
    check_node()
    Machine(tmp_path, "home").kill()
    with Cache(home.path) as cache:
        cache.list(local=True)
    check_node()
    for key in changed:
        assert run(home, "config", "unset", key) == 0
    assert run(home, "node", "restart") == 0
    assert read_running(home)[0] == defaults


@pytest.mark.slow
def test_join_flag_survives_until_members_are_forgotten(home: Home, other: Machine) -> None:
    seed = other.start("--listen", "127.0.0.1:0")["listen"]
    assert run(home, "node", "start", "--join", seed) == run(home, "node", "restart") == 0
    assert read_running(home)[0]["join"] == [seed]
    assert run(home, "node", "restart", "--forget-members") == 0
    saved = read_settings(home, {})
    assert (saved["join"], saved["forget_members"]) == ((), False)


@pytest.mark.slow
def test_flag_is_not_saved_when_start_fails(home: Home) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        assert run(home, "node", "start", "--metrics", address) != 0
        assert run(home, "node", "start") == 0


@pytest.mark.slow
def test_restart_reports_stopped_node_when_saved_setting_fails(
    home: Home, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(home, "node", "start") == 0
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert run(home, "config", "set", "metrics", f"127.0.0.1:{taken.getsockname()[1]}") == 0
        assert run(home, "node", "restart") != 0
    errors = capsys.readouterr().err
    assert str(home.config_path) in errors
    assert "node start'" in errors


@pytest.mark.slow
def test_start_warns_when_flag_cannot_be_saved(
    home: Home, capsys: pytest.CaptureFixture[str]
) -> None:
    home.prepare()
    home.config_path.touch(0o444)
    assert run(home, "node", "start", "--quota", "50MiB") == 0
    assert "store.quota_bytes" in capsys.readouterr().err


@pytest.mark.slow
def test_member_keeps_address_and_seeds_when_stopped_right_after_join(
    home: Home, other: Machine
) -> None:
    code = json.loads(other.run("cluster", "init", "--listen", "127.0.0.1:0").stdout)["code"]
    assert run(home, "join", code, "--listen", "127.0.0.2:0") == 0
    address = read_running(home)[1]["listen"]
    assert run(home, "node", "stop") == 0
    home.members_path.unlink(missing_ok=True)
    assert run(home, "node", "start") == run(home, "members", "--expect", "2") == 0
    assert read_running(home)[1]["listen"] == address
    assert read_settings(home, {})["join"] == ()


@pytest.mark.slow
def test_config_set_changes_limit_of_running_node(home: Home) -> None:
    assert run(home, "node", "start", "--upload-rate", "1MiB/s") == 0
    assert run(home, "config", "set", "transfer.upload_rate", "2MiB/s") == 0
    assert call_api(ControlClient(home), "GET", "/v1/limits")["upload_rate"] == 2 * 2**20
    assert run(home, "node", "start", "--upload-rate", "1MiB/s") == 1
