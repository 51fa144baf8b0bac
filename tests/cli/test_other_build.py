"""Tests for requests to a node of another build."""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from gossipcache.errors import InternalError, NotFound, UnsupportedVersion, UsageError
from gossipcache.requests import ListRequest, Request, StatRequest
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


@pytest.mark.parametrize("is_outdated", [False, True])
def test_unexpected_exception_is_a_bug_only_when_builds_match(
    run: RunCli, daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch, is_outdated: bool
) -> None:
    monkeypatch.setattr(StatRequest, "to_parameters", Mock(side_effect=AssertionError))
    monkeypatch.setattr("gossipcache.cli.app.is_outdated", lambda _home: is_outdated)
    expected = UnsupportedVersion if is_outdated else InternalError
    assert run("--json", "stat", "model").error["code"] == expected.code


@pytest.mark.parametrize("is_outdated", [False, True])
def test_usage_error_names_other_build_only_when_node_is_outdated(
    run, daemon, monkeypatch, is_outdated
):
    monkeypatch.setattr(StatRequest, "from_parameters", Mock(side_effect=UsageError("refused")))
    monkeypatch.setattr("gossipcache.client.transport.api.is_outdated", lambda _home: is_outdated)
    expected = UnsupportedVersion if is_outdated else UsageError
    assert run("--json", "stat", "model").error["code"] == expected.code


def test_unknown_path_names_other_build_when_node_has_no_code_for_it(run, daemon, monkeypatch):
    monkeypatch.setattr("gossipcache.client.transport.api.is_outdated", lambda _home: True)
    assert run("--json", "cp", "missing", "copy").error["code"] == NotFound.code
    monkeypatch.setattr(ListRequest, "from_parameters", Mock(side_effect=NotFound("no such path")))
    assert run("--json", "ls").error["code"] == UnsupportedVersion.code


def test_once_with_timeout_fails_before_its_command_when_node_is_outdated(
    run, daemon, monkeypatch, tmp_path
):
    monkeypatch.setattr("gossipcache.client.commands.once.is_outdated", lambda _home: True)
    marker = tmp_path / "ran"
    options = ("-i", "made", "-O", tmp_path / "output", "--timeout", "9s")
    result = run("--json", "once", *options, "--", "touch", marker, "{}")
    assert result.error["code"] == UnsupportedVersion.code
    assert not marker.exists()
