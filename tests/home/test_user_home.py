"""Tests that the user's home is recognised by each of its paths."""

import os
import pwd
from pathlib import Path

import pytest

from gossipcache.home.user_home import contains_user_home


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("home/alice", True),
        ("home", True),
        ("disk/users/a", True),
        ("disk", True),
        ("/", True),
        ("home/alice/missing/..", True),
        ("home/alice/model", False),
        ("disk/users/b", False),
    ],
)
def test_home_is_found_behind_symlink(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, expected: bool
) -> None:
    for directory in ("home", "disk/users/a/model", "disk/users/b"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "home/alice").symlink_to(tmp_path / "disk/users/a")
    monkeypatch.setenv("HOME", str(tmp_path / "home/alice"))
    assert contains_user_home(tmp_path / path) == expected


def test_home_of_account_counts_when_variable_is_unset(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    account = pwd.struct_passwd(("alice", "", os.geteuid(), 0, "", str(tmp_path), ""))
    monkeypatch.setattr(pwd, "getpwuid", lambda _: account)
    monkeypatch.delenv("HOME", raising=False)
    assert contains_user_home(tmp_path)
