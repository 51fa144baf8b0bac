"""Tests for the `limits` command."""

from __future__ import annotations

import pytest

from gossipcache.requests import (
    LimitsChange,
    TaskLimitsChange,
    TaskQuery,
)
from tests.cli.conftest import RunCli
from tests.fakes.served import FakeDaemon


def test_limits_shows_and_changes_rates(run: RunCli, daemon: FakeDaemon) -> None:
    lines = run("limits").out.splitlines()
    assert lines[0] == "upload:       10.0 MiB/s (per file: unlimited)"
    assert lines[2] == "upload slots: 2 of 64 in use, 1 queued"
    assert lines[3] == "big: upload 1.0 MiB/s, download unlimited"
    assert run("limits", "--upload-rate", "5MiB/s", "--download-rate", "none").code == 0
    assert run("limits", "-i", "big", "-t", "v1", "--download-rate", "1MiB/s").code == 0
    assert run("limits", "-i", "big", "--reset").code == 0
    assert daemon.node.requests == [
        LimitsChange(upload_rate=5 * 2**20, download_rate=0),
        (TaskQuery("big", "v1"), TaskLimitsChange(download_rate=2**20)),
        (TaskQuery("big"), TaskLimitsChange(reset=True)),
    ]


@pytest.mark.parametrize(
    "flags",
    ["--upload-rate fast", "--upload-rate 1B/s", "--reset", "-i x --max-uploads 3",
     "-i x --reset --upload-rate none"],
)  # fmt: skip
def test_limits_rejects_invalid_flags(run: RunCli, daemon: FakeDaemon, flags: str) -> None:
    assert run("limits", *flags.split()).code == 2
