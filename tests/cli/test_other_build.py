"""Tests for requests to a node of another build."""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from gossipcache import Cache
from gossipcache.client.autostart import can_autostart
from gossipcache.errors import UnknownRequest, UnsupportedVersion
from gossipcache.home.autostart_block import allow_autostart
from gossipcache.home.directory import Home
from gossipcache.model.version import API_REVISION
from gossipcache.requests import Request, StatRequest
from tests.cli.conftest import RunCli
from tests.embedded import EmbeddedDaemon


@pytest.mark.parametrize(
    ("attribute", "value"),
    [
        ("to_parameters", lambda request: Request.to_parameters(request) | {"new": 1}),
        ("route", "GET /v1/entries/{name}/new"),
        ("route", "PATCH /v1/entries/{name}"),
        ("route", "POST /v1/entries/{name}/copy"),  # This requires another parameter.
        ("decode_result", lambda response: msgspec.convert(response, int)),
    ],
)
def test_command_names_other_build_when_request_differs(
    run: RunCli, daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch, attribute: str, value: Any
) -> None:
    daemon.put("model", b"content")
    monkeypatch.setattr(StatRequest, attribute, value)
    error = run("--json", "stat", "model").error
    assert error["code"] == UnsupportedVersion.code
    assert "node restart" in error["hint"]


def test_library_names_other_build_when_outline_differs(
    daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "model/weights").write_text("content")
    daemon.cache.import_file(tmp_path / "model")
    monkeypatch.setattr("gossipcache.client.commands.export.ranges.Outline", int)
    with pytest.raises(UnsupportedVersion):
        daemon.cache.export("model", tmp_path / "output", include="weights")


@pytest.fixture(params=["newer revision", "older revision", "no revisions"])
def other_node(request, daemon, monkeypatch):
    """Return a node that has `model`, and then turns out to be of another build."""
    daemon.put("model", b"content")
    daemon.cache.close()
    if request.param == "newer revision":
        monkeypatch.setattr("gossipcache.daemon.api.API_REVISION", API_REVISION + 1)
        monkeypatch.setattr("gossipcache.daemon.api.OLDEST_API_REVISION", API_REVISION + 1)
    elif request.param == "older revision":
        monkeypatch.setattr("gossipcache.daemon.api.API_REVISION", API_REVISION - 1)
    else:
        monkeypatch.setattr("gossipcache.daemon.api._check_revision", refuse_revision)
    return daemon


def refuse_revision(revision):
    if revision is not None:
        raise UnknownRequest("unknown parameter 'api_revision'")


@pytest.mark.parametrize("command", ["stat model", "delete model", "cp model copy", "ls"])
def test_command_on_entries_does_nothing_when_node_has_other_revision(run, other_node, command):
    error = run("--json", *command.split()).error
    assert error["code"] == UnsupportedVersion.code
    assert "node restart" in error["hint"]
    assert len(other_node.node.services.catalog.list_task_ids()) == 1


def test_once_fails_before_its_command_when_node_has_other_revision(run, other_node, tmp_path):
    marker = tmp_path / "ran"
    options = ("-i", "made", "-O", tmp_path / "output", "--timeout", "9s")
    result = run("--json", "once", *options, "--", "touch", marker, "{}")
    assert result.error["code"] == UnsupportedVersion.code
    assert not marker.exists()


@pytest.mark.parametrize("command", ["status", "members"])
def test_command_for_upgrade_works_when_node_has_other_revision(run, other_node, command):
    assert run(command).code == 0


def test_command_works_when_node_has_only_added_fields(run, daemon, monkeypatch):
    monkeypatch.setattr("gossipcache.daemon.api.API_REVISION", API_REVISION + 1)
    assert run("ls").code == 0


def test_revision_is_checked_once_for_each_connection(daemon, monkeypatch):
    check = Mock()
    monkeypatch.setattr("gossipcache.daemon.api._check_revision", check)
    with Cache(daemon.home.path, start=False) as cache:
        cache.list()
        cache.list()
    assert [call.args[0] for call in check.call_args_list].count(str(API_REVISION)) == 1


@pytest.mark.parametrize(("change", "is_blocked"), [(-1, True), (0, False), (1, False)])
def test_only_older_library_is_kept_from_starting_a_node(tmp_path, monkeypatch, change, is_blocked):
    home = Home(tmp_path)
    allow_autostart(home)
    monkeypatch.setattr("gossipcache.home.autostart_block.API_REVISION", API_REVISION + change)
    assert can_autostart(home) != is_blocked
