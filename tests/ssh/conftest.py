"""Hosts that are directories of this machine. `tests/e2e` repeats the main cases with sshd."""

from __future__ import annotations

from pathlib import Path

import pytest

FAKE_SSH = """\
#!/bin/sh
case "$*" in *"-O cancel"*) exit 255 ;; esac
while [ "$1" != -- ]; do shift; done
cd "$(dirname "$0")/$2" || exit 255
if [ -e profile ]; then . ./profile; fi
HOME=$PWD XDG_CACHE_HOME=$PWD/.cache exec sh -c "$3"
"""


class FakeHosts:
    """The hosts `a` and `b`. Each runs its file `profile`, if it has one, before any command."""

    def __init__(self, root: Path) -> None:
        self.a, self.b = root / "a", root / "b"
        self.a.mkdir(parents=True)
        self.b.mkdir()
        ssh = root / "ssh"
        ssh.write_text(FAKE_SSH)
        ssh.chmod(0o755)
        self.rsh = str(ssh)


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeHosts:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv("GOSSIPCACHE_HOME", raising=False)
    return FakeHosts(tmp_path / "hosts")
