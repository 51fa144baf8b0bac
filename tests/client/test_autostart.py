"""Tests for starting a node in the background."""

from pathlib import Path

import pytest

from gossipcache.client import autostart
from gossipcache.errors import GossipcacheError
from gossipcache.home.directory import Home


@pytest.mark.slow
def test_start_failure_reports_last_log_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = Home(tmp_path)
    home.log_path.write_text("of an earlier node\n")
    monkeypatch.setattr("gossipcache.client.launch.spawn.json.dumps", lambda _order: "no JSON")
    with pytest.raises(GossipcacheError, match="JSONDecodeError"):
        autostart.start_background_node(home, "auto", {})
