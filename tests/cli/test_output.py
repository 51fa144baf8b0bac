"""Tests for terminal output."""

from contextlib import redirect_stderr, redirect_stdout

import pytest

from gossipcache.cli.options import GlobalOptions
from gossipcache.cli.output import ProgressBar
from gossipcache.model.results import Progress
from tests.cli.conftest import FakeTerminal, RunCli
from tests.embedded import EmbeddedDaemon

ERASE_LINE = "\x1b[2K"


def test_control_characters_in_names_are_escaped(run: RunCli, daemon: EmbeddedDaemon) -> None:
    daemon.put("\x1b[2Jevil", b"data")
    result = run("ls")
    assert "\x1b" not in result.out
    assert "\\x1b[2Jevil" in result.out


def test_progress_bar_reports_each_wait_once_when_disabled() -> None:
    messages: list[str] = []
    with ProgressBar("export", enabled=False, notify=messages.append) as bar:
        for waits_for in ("", "n0 (offline)", "n0 (offline)", "n1 (busy)", "", "n1 (busy)"):
            bar(Progress("export", 0, 1, waits_for=waits_for))
    assert messages == [
        f"waiting for {item}" for item in ("n0 (offline)", "n1 (busy)", "n1 (busy)")
    ]


@pytest.fixture
def options(monkeypatch: pytest.MonkeyPatch) -> GlobalOptions:
    """Return options for a terminal that understands escape sequences."""
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    return GlobalOptions()


def test_progress_bar_is_erased_before_line_is_printed(options: GlobalOptions) -> None:
    terminal = FakeTerminal()
    with (
        redirect_stdout(terminal),
        redirect_stderr(terminal),
        options.create_progress_bar("export") as bar,
    ):
        bar(Progress("export", 1, 9))
        options.notify("note")
        assert terminal.getvalue().endswith(f"{ERASE_LINE}note\n")
        bar(Progress("export", 2, 9))
        options.print_result({}, ["result"])
        assert terminal.getvalue().endswith(f"{ERASE_LINE}result\n")


def test_progress_bar_is_hidden_when_content_goes_to_terminal(options: GlobalOptions) -> None:
    terminal = FakeTerminal()
    with (
        redirect_stdout(terminal),
        redirect_stderr(terminal),
        options.create_progress_bar("export", writes_stdout=True) as bar,
    ):
        bar(Progress("export", 1, 9))
    assert terminal.getvalue() == ""


def test_progress_bar_resets_when_phase_changes() -> None:
    with ProgressBar("import", enabled=True, notify=print) as bar:
        bar(Progress("import", 9, 9))
        bar(Progress("copying", 0, 9))
        assert bar._progress is not None
        assert not bar._progress.finished


def test_progress_bar_shows_transferred_bytes_when_progress_is_ahead(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, value in (("FORCE_COLOR", "1"), ("TERM", "xterm"), ("COLUMNS", "200")):
        monkeypatch.setenv(name, value)
    for done_bytes, expected in ((2048, "2 sources"), (2**19, "2.0 KiB transferred")):
        with ProgressBar("export", enabled=True, notify=print) as bar:
            bar(Progress("export", done_bytes, 2**20, {"a": 1024, "b": 1024}))
        assert expected in capsys.readouterr().err
