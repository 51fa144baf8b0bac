"""Tests that the diagnostic bundle contains no secrets."""

from __future__ import annotations

import json
import subprocess
import sys
import tarfile
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossipcache.home.directory import Home
from tests.forkserver import run_forked

CONTENT = b"what the file says"
TOKEN = "token-of-the-gateway"


class Machine:
    """A home directory with a background node."""

    def __init__(self, folder: Path) -> None:
        self.home = Home(folder / "home")

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-P", "-m", "gossipcache", "--home", str(self.home.path)]
        return run_forked([*command, *arguments])


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    made = Machine(tmp_path)
    yield made
    made.run("node", "stop")


def iter_secrets(home: Home) -> Iterator[bytes]:
    """Yield every key seed (raw, hex and base64), the tokens and the file content."""
    credentials = home.read_credentials()
    assert credentials is not None
    assert credentials.signing_seed is not None
    recovery = (home.path / "recovery.key").read_text().split()
    for seed in (home.ensure_node_key_seed(), credentials.signing_seed):
        yield from (seed, seed.hex().encode(), b64encode(seed)[:-1])
    yield from (word.encode() for word in recovery if len(word) > 30)
    yield from (TOKEN.encode(), CONTENT)


@pytest.mark.slow
def test_bundle_contains_no_keys_tokens_or_content(machine: Machine, tmp_path: Path) -> None:
    made = machine.run("--json", "cluster", "init", "--listen", "127.0.0.1:0")
    code = json.loads(made.stdout)["code"]
    tokens, file, bundle = tmp_path / "tokens", tmp_path / "file", tmp_path / "report.tar.gz"
    tokens.write_text(f"# as a token\n  \nwrite {TOKEN}\n")
    tokens.chmod(0o600)
    machine.home.config_path.write_text(f'[gateway]\ntokens = "{tokens}"\n')
    file.write_bytes(CONTENT)
    flags = ("--gateway", "127.0.0.1:0")
    assert machine.run("node", "restart", *flags).returncode == 0
    assert machine.run("import", "-i", "task", str(file)).returncode == 0
    with tokens.open("a") as file_of_tokens:
        file_of_tokens.write("a wrong line\n")
    with machine.home.log_path.open("a") as log:  # Simulate a bug that logs secrets.
        log.write(f"join {code}\nhttp://user:password@host/ {TOKEN}\n")

    done = machine.run("doctor", "-i", "task", "--bundle", str(bundle))
    assert done.returncode == 0, done.stdout + done.stderr
    with tarfile.open(bundle) as archive:
        read = {each.name: archive.extractfile(each) for each in archive}
        texts = {name: part.read() for name, part in read.items() if part is not None}
    whole = b"".join(texts.values())
    for secret in (*iter_secrets(machine.home), code.encode(), b"user:password"):
        assert secret not in whole
    assert b"audit: import" in texts["gossipcache-report/node.log"]
    assert json.loads(texts["gossipcache-report/checks.json"])["ok"]
    assert json.loads(texts["gossipcache-report/status.json"])["version"]
    assert machine.run("doctor", "--bundle", str(bundle)).returncode == 8, "it is not overwritten"
