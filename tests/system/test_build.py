"""Tests for keeping the copies of a build that are in use."""

import os
import sys
from pathlib import Path

import pytest

from gossipcache.system.build import BUILDS_NAME, protect_copy


def test_protect_copy_replaces_only_the_link_of_its_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    builds = tmp_path / BUILDS_NAME
    builds.mkdir()
    for user, build in (("node", "old"), ("send", "old"), ("node", "new")):
        monkeypatch.setattr(sys, "prefix", str(builds / build))
        protect_copy(user)
    host = os.uname().nodename
    links = {link.name: os.readlink(link) for link in builds.iterdir()}
    assert links == {f"node-{host}": "new", f"send-{host}": "old"}
