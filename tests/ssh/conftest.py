"""Hosts that are directories of this machine. `tests/e2e` repeats the main cases with sshd."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

FAKE_SSH = """\
#!/bin/sh
case "$*" in "-G "*) exit 255 ;; esac
while [ "$1" != -- ]; do shift; done
cd "$(dirname "$0")/$2" || exit 255
PATH=$PWD/../bin:$PATH
if [ -e profile ]; then . ./profile; fi
HOME=$PWD XDG_CACHE_HOME=$PWD/.cache exec sh -c "$3"
"""
FAKE_UV = """\
#!/bin/sh -e
echo "$1" >>uv.log
for last; do :; done
if [ "$1" = venv ]; then exec {python} -m venv --without-pip "$last"; fi
packages=$(echo "$(dirname "$last")"/lib/*/site-packages)
{python} -m zipfile --extract "$last" "$packages"
echo {dependencies} >"$packages/dependencies.pth"
if [ -e after-pip ]; then . ./after-pip; fi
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

    def provide_uv(self) -> None:
        """Let `--install` work without an index. It ends with the host's file `after-pip`."""
        dependencies = Path(pytest.__file__).parent.parent
        uv = self.a.parent / "bin/uv"
        uv.parent.mkdir(exist_ok=True)
        uv.write_text(FAKE_UV.format(python=sys.executable, dependencies=dependencies))
        uv.chmod(0o755)


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeHosts:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv("GOSSIPCACHE_HOME", raising=False)
    return FakeHosts(tmp_path / "hosts")
