"""Every command and example in the README runs, and prints what the README shows."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
LIMIT_S = 60
MIB = 2**20


@dataclass(frozen=True)
class Step:
    """A command in a console block, the machine it is typed on, and what it prints."""

    machine: str
    command: str
    output: list[str]


def blocks(language: str) -> list[str]:
    text = (ROOT / "README.md").read_text()
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def steps(block: str) -> Iterator[Step]:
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


def masked(lines: list[str]) -> list[str]:
    """What differs from run to run taken out: numbers, digests, ids, paths, widths of columns."""
    text = "\n".join(lines)
    for pattern, mask in (
        (r"~?/[\w./-]+", "PATH"),
        (r"g[cs]1-\w+", "CODE"),
        (r"\b[0-9a-f]{8,}\b", "HEX"),
        (r"\d+(\.\d+)*", "N"),
        (r"N ([KMGT]iB|B)", "SIZE"),
        (r" {2,}", " "),
    ):
        text = re.sub(pattern, mask, text)
    return text.splitlines()


INSTALL, SEND, CLUSTER, SHARE, DEMO = (list(steps(block)) for block in blocks("console"))


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """An environment where `gossipcache` is the one under test."""
    (tmp_path / "bin").mkdir()
    command = tmp_path / "bin" / "gossipcache"
    command.write_text(f'#!/bin/sh\nexec "{sys.executable}" -P -m gossipcache "$@"\n')
    command.chmod(0o755)
    kept = {key: text for key, text in os.environ.items() if not key.startswith("GOSSIPCACHE_")}
    path = f"{command.parent}:{kept.get('PATH', '/usr/bin:/bin')}"
    return kept | {"PATH": path, "XDG_DATA_HOME": str(tmp_path), "GOSSIPCACHE_STORE_MIN_FREE": "0"}


def run(command: str, folder: Path, environment: dict[str, str]) -> list[str]:
    done = subprocess.run(
        command, shell=True, cwd=folder, env=environment, timeout=LIMIT_S, check=False,
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip
    assert done.returncode == 0, f"{command}: {done.stdout}"
    return done.stdout.splitlines()


@pytest.mark.soak  # downloads what gossipcache needs
def test_the_installation(tmp_path: Path) -> None:
    source = tmp_path / "source"
    shutil.copytree(ROOT, source, ignore=shutil.ignore_patterns(".*"))
    commands = " && ".join(step.command for step in INSTALL)
    printed = run(f"{commands} && command -v gossipcache", source, dict(os.environ))
    assert printed[-1] == f"{source}/.venv/bin/gossipcache"


def test_the_demonstration(tmp_path: Path, environment: dict[str, str]) -> None:
    (step,) = DEMO
    printed = run(f"{step.command} --size 8MiB", tmp_path, environment)
    assert masked(printed) == masked(step.output)


def test_make_installs_before_the_demonstration_and_the_tests(tmp_path: Path) -> None:
    planned = subprocess.run(
        ["make", "-n", "demo", "test", f"VENV={tmp_path}/venv"],
        cwd=ROOT, capture_output=True, text=True, check=True,
    ).stdout.splitlines()  # fmt: skip
    (install, *_) = (at for at, line in enumerate(planned) if "pip install" in line)
    assert install < planned.index(f"{tmp_path}/venv/bin/{DEMO[0].command}")
    assert any("-m pytest" in line for line in planned)


def test_a_file_goes_to_another_machine(tmp_path: Path, environment: dict[str, str]) -> None:
    sending, getting = SEND
    data = os.urandom(9 * MIB)
    (tmp_path / "weights.bin").write_bytes(data)
    (tmp_path / "data").mkdir()
    with subprocess.Popen(
        f"{sending.command} --listen 127.0.0.1:0", shell=True, cwd=tmp_path, env=environment,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    ) as sender:  # fmt: skip
        assert sender.stdout is not None
        printed = [sender.stdout.readline(), sender.stdout.readline()]
        code = printed[1].split()[-1]
        command = re.sub(r"gs1-\w+", code, getting.command)
        wrote = run(command, tmp_path / "data", environment)
        printed += sender.stdout
    assert masked([line.rstrip() for line in printed]) == masked(sending.output)
    assert masked(wrote) == masked(getting.output)
    assert (tmp_path / "data" / "weights.bin").read_bytes() == data


def test_the_walk_through_several_machines(tmp_path: Path, environment: dict[str, str]) -> None:
    # Of this test alone: all of 127.0.0.0/8 is this machine, and a free port may be taken by then.
    network = ".".join(["127", *map(str, os.urandom(2))])
    (tmp_path / "weights.bin").write_bytes(os.urandom(9 * MIB))
    homes: dict[str, Path] = {}
    code = ""
    try:
        for step in CLUSTER + SHARE:
            home = homes.setdefault(step.machine, tmp_path / step.machine)
            command = re.sub(r"gc1-\w+", code, step.command)
            here = {
                "GOSSIPCACHE_HOME": str(home),
                "GOSSIPCACHE_NAME": step.machine,
                "GOSSIPCACHE_LISTEN": f"{network}.{step.machine[-1]}:7101",
            }
            printed = run(command, tmp_path, environment | here)
            printed = [line for line in printed if not line.startswith(("warning:", "hint:"))]
            code = code or "".join(re.findall(r"gc1-\w+", "".join(printed)))
            assert masked(printed) == masked(step.output), command
            if "export" in command:
                copied = (tmp_path / "copy.bin").read_bytes()
                assert copied == (tmp_path / "weights.bin").read_bytes()
    finally:
        for home in homes.values():
            run("gossipcache node stop", tmp_path, environment | {"GOSSIPCACHE_HOME": str(home)})


def test_the_python_example(tmp_path: Path, environment: dict[str, str]) -> None:
    (example,) = blocks("python")
    (tmp_path / "weights.bin").write_bytes(b"weights")
    here = environment | {"GOSSIPCACHE_HOME": str(tmp_path / "home"), "PYTHONPATH": str(ROOT)}
    try:
        done = subprocess.run(
            [sys.executable, "-W", "error", "-c", f"{example}print(path.read_text())"],
            cwd=tmp_path, env=here, capture_output=True, text=True, timeout=LIMIT_S, check=True,
        )  # fmt: skip
        assert done.stdout == "weights\n"
    finally:
        run("gossipcache node stop", tmp_path, here)


def test_every_linked_file_is_there() -> None:
    text = (ROOT / "README.md").read_text()
    links = re.findall(r"\]\((?!https?:)([^)#]+)\)", text)
    assert links
    assert [link for link in links if not (ROOT / link).exists()] == []


def test_readme_names_make_targets_for_fresh_clone() -> None:
    (block,) = blocks("sh")
    commands = [line.partition("#")[0].split() for line in block.splitlines()]
    assert commands == [["make", "demo"], ["make", "test"]]
    for command in commands:
        subprocess.run([*command, "--dry-run"], cwd=ROOT, check=True, capture_output=True)
