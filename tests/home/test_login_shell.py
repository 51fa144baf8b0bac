"""Tests for questions to the user's login shell."""

from pathlib import Path

import pytest

from gossipcache.home.login_shell import is_true_at_login


@pytest.mark.parametrize(
    ("profile", "expected"),
    [("export ANSWER=yes", True), ("", False), ("exit 0", False), ("cat >/dev/null", False)],
)
def test_command_is_true_only_when_it_has_run_and_succeeded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, profile: str, expected: bool
) -> None:
    (tmp_path / ".profile").write_text(profile)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("SHELL", "/bin/sh")
    assert is_true_at_login(b'test -n "$ANSWER"') == expected
