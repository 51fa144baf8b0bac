"""Run the commands of a page's console blocks, to compare their output with what it shows."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.request import urlopen

from tests.admin.test_boot import CRONTAB_SCRIPT

COMMAND_TIMEOUT_S = 60
_SSH_SCRIPT = """
case "$*" in "-G "*) exit 255 ;; esac
while [ "$1" != -- ]; do shift; done
cd "$(dirname "$0")/$2" && . ./profile && exec sh -c "$3"
"""
_STAND_INS = {"ssh": _SSH_SCRIPT, "crontab": CRONTAB_SCRIPT, "loginctl": "exit 1"}


@dataclass(frozen=True)
class Step:
    """A command from a console block, with its machine and expected output."""

    machine: str
    command: str
    output: list[str]


def find_blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", page, re.DOTALL | re.MULTILINE)


def parse_steps(block: str) -> Iterator[Step]:
    step: Step | None = None
    for line in block.splitlines():
        prompt = re.fullmatch(r"([\w-]*)\$ (.*)", line)
        if prompt is not None:
            if step is not None:
                yield step
            step = Step(prompt[1], prompt[2], [])
        else:
            assert step is not None, "output before the first command"
            step.output.append(line)
    if step is not None:
        yield step


def normalize(lines: list[str]) -> list[str]:
    """Mask what varies between runs: numbers, digests, tokens, paths and the set of parents."""
    text = "\n".join(lines)
    for pattern, mask in (
        (r"~?/[\w./-]+", "PATH"),
        (r"\((systemd|cron).*\)|(?<=at boot from ).*", "METHOD"),
        (r"g[cs]1-[\w…]+", "TOKEN"),
        (r"\b[0-9a-f]{8,}\b", "HEX"),
        (r"\d+(\.\d+)*", "N"),
        (r"N ([KMGT]iB|B)", "SIZE"),
        (r" {2,}", " "),
        (r"(\n SIZE from \S+)+", "\nPARENTS"),
    ):
        text = re.sub(pattern, mask, text)
    return text.splitlines()


def create_environment(tmp_path: Path) -> dict[str, str]:
    """Return an environment in which `gossipcache` runs the code under test."""
    (tmp_path / "bin").mkdir()
    command = tmp_path / "bin" / "gossipcache"
    command.write_text(f'#!/bin/sh\nexec "{sys.executable}" -P -m gossipcache "$@"\n')
    command.chmod(0o755)
    base = {key: text for key, text in os.environ.items() if not key.startswith("GOSSIPCACHE_")}
    path = f"{command.parent}:{base.get('PATH', '/usr/bin:/bin')}"
    return base | {"PATH": path, "XDG_DATA_HOME": str(tmp_path), "GOSSIPCACHE_STORE_MIN_FREE": "0"}


def run_shell(
    command: str, cwd: Path, env: dict[str, str], timeout_s: float = COMMAND_TIMEOUT_S
) -> list[str]:
    result = subprocess.run(
        command, shell=True, cwd=cwd, env=env, timeout=timeout_s, check=False,
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip
    assert result.returncode == 0, f"{command}: {result.stdout}"
    return result.stdout.splitlines()


class Machines:
    """A directory, a home and a loopback address for each machine that a page names.

    Stand-ins replace ssh and cron. Each machine has its own `/mnt` and `/data`, in its home.
    """

    def __init__(self, directory: Path, env: dict[str, str]) -> None:
        self._directory = directory
        self._env = env | {"PATH": f"{directory}:{env['PATH']}"}
        self._addresses: dict[str, str] = {}
        self._token = ""
        # The pages use fixed ports, so pick a loopback subnet that no parallel test shares.
        self._subnet = ".".join(["127", *map(str, os.urandom(2))])
        for name, script in _STAND_INS.items():
            (directory / name).write_text(f"#!/bin/sh\n{script}")
            (directory / name).chmod(0o755)

    def add(self, *machines: str) -> None:
        """Create the machines that do not exist yet."""
        for machine in machines:
            if machine in self._addresses:
                continue
            address = f"{self._subnet}.{len(self._addresses) + 1}"
            self._addresses[machine] = address
            directory = self._directory / machine
            variables = [
                f"HOME={directory}",
                f"XDG_DATA_HOME={directory}/.local/share",
                f"GOSSIPCACHE_NAME={machine}",
                f"GOSSIPCACHE_LISTEN={address}:7101",
            ]
            (directory / "mnt").mkdir(parents=True)
            (directory / "data").mkdir()
            (directory / ".profile").write_text('PATH="$HOME/.local/bin:$PATH"')  # As on Debian.
            (directory / "profile").write_text(shlex.join(["export", *variables]))

    def read_gateway(self, machine: str, path: str) -> bytes:
        url = f"http://{self._addresses[machine]}:7811/{path}"
        with urlopen(url, timeout=COMMAND_TIMEOUT_S) as response:
            return bytes(response.read())

    def run(self, machine: str, command: str) -> list[str]:
        """Run `command` with the latest invite token, and return its output."""
        self.add(machine)
        command = re.sub(r"gc1-\S+", self._token, command)
        command = command.replace("127.0.0.1:7811", f"{self._addresses[machine]}:7811")
        command = command.replace(" /mnt", " mnt")
        command = command.replace("--cache-dir /data", "--cache-dir data")
        command = command.replace(" /data/", " ~/data/")
        output = run_shell(f". ./profile; {command}", self._directory / machine, self._env)
        for token in re.findall(r"gc1-\w+", "\n".join(output)):
            self._token = token
        # On loopback, a warning and its hint say that other machines cannot use the token.
        return [line for line in output if "loopback" not in line and "--listen" not in line]

    def check(self, step: Step) -> list[str]:
        """Run a step, and return its output. Compare that, unless the page leaves it out."""
        output = self.run(step.machine, step.command)
        if step.output:
            assert normalize(output) == normalize(step.output), (step.command, output)
        return output

    def close(self) -> None:
        for machine in self._addresses:
            self.run(machine, "gossipcache node stop")
