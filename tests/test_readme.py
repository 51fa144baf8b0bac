"""Run the README's commands and compare their output with what it shows."""

from __future__ import annotations

import html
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
README = (ROOT / "README.md").read_text()
COMMAND_TIMEOUT_S = 60
MIB = 2**20


@dataclass(frozen=True)
class Step:
    """A command from a console block, with its machine and expected output."""

    machine: str
    command: str
    output: list[str]


def find_blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", README, re.DOTALL | re.MULTILINE)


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
        (r"g[cs]1-\w+", "TOKEN"),
        (r"\b[0-9a-f]{8,}\b", "HEX"),
        (r"\d+(\.\d+)*", "N"),
        (r"N ([KMGT]iB|B)", "SIZE"),
        (r" {2,}", " "),
        (r"(\n SIZE from machine-N)+", "\nPARENTS"),
    ):
        text = re.sub(pattern, mask, text)
    return text.splitlines()


INSTALL, CLUSTER, MODEL, SEND = (list(parse_steps(block)) for block in find_blocks("console"))


@pytest.fixture
def env(tmp_path: Path) -> dict[str, str]:
    """Return an environment in which `gossipcache` runs the code under test."""
    (tmp_path / "bin").mkdir()
    command = tmp_path / "bin" / "gossipcache"
    command.write_text(f'#!/bin/sh\nexec "{sys.executable}" -P -m gossipcache "$@"\n')
    command.chmod(0o755)
    base = {key: text for key, text in os.environ.items() if not key.startswith("GOSSIPCACHE_")}
    path = f"{command.parent}:{base.get('PATH', '/usr/bin:/bin')}"
    return base | {"PATH": path, "XDG_DATA_HOME": str(tmp_path), "GOSSIPCACHE_STORE_MIN_FREE": "0"}


def run_shell(command: str, cwd: Path, env: dict[str, str]) -> list[str]:
    result = subprocess.run(
        command, shell=True, cwd=cwd, env=env, timeout=COMMAND_TIMEOUT_S, check=False,
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip
    assert result.returncode == 0, f"{command}: {result.stdout}"
    return result.stdout.splitlines()


@pytest.mark.soak  # Downloads the dependencies.
def test_install_puts_command_on_path(tmp_path: Path) -> None:
    source = tmp_path / "source"
    shutil.copytree(ROOT, source, ignore=shutil.ignore_patterns(".*"))
    commands = " && ".join(step.command for step in INSTALL)
    output = run_shell(f"{commands} && command -v gossipcache", source, dict(os.environ))
    assert output[-1] == f"{source}/.venv/bin/gossipcache"


@pytest.mark.slow
def test_recording_matches_demo_output(tmp_path: Path, env: dict[str, str]) -> None:
    svg = (ROOT / "docs/images/demo.svg").read_text()
    lines = re.findall(r'<text [^>]* x="0" [^>]*>([^<]+)</text>', svg)
    prompt, *recorded = (html.unescape(line).replace("\xa0", " ") for line in lines)
    assert prompt == "$"
    output = run_shell("gossipcache demo --size 8MiB", tmp_path, env)
    assert normalize(output) == normalize(recorded), "run python docs/record_demo.py"


def test_make_targets_install_dependencies_first(tmp_path: Path) -> None:
    (block,) = find_blocks("sh")
    commands = [line.partition("#")[0].split() for line in block.splitlines()]
    assert commands == [["make", "demo"], ["make", "test"]]
    plan = subprocess.run(
        ["make", "-n", "demo", "test", f"VENV={tmp_path}/venv"],
        cwd=ROOT, capture_output=True, text=True, check=True,
    ).stdout.splitlines()  # fmt: skip
    install = next(index for index, line in enumerate(plan) if "pip install" in line)
    assert install < plan.index(f"{tmp_path}/venv/bin/gossipcache demo")
    assert any("-m pytest" in line for line in plan)


@pytest.mark.slow
def test_send_example_transfers_file(tmp_path: Path, env: dict[str, str]) -> None:
    send, get = SEND
    data = os.urandom(9 * MIB)
    (tmp_path / "weights.bin").write_bytes(data)
    (tmp_path / "data").mkdir()
    with subprocess.Popen(
        f"{send.command} --listen 127.0.0.1:0", shell=True, cwd=tmp_path, env=env,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    ) as sender:  # fmt: skip
        assert sender.stdout is not None
        send_output = [sender.stdout.readline(), sender.stdout.readline()]
        code = send_output[1].split()[-1]
        get_output = run_shell(re.sub(r"gs1-\w+", code, get.command), tmp_path / "data", env)
        send_output += sender.stdout
    assert normalize([line.rstrip() for line in send_output]) == normalize(send.output)
    assert normalize(get_output) == normalize(get.output)
    assert (tmp_path / "data" / "weights.bin").read_bytes() == data


@pytest.mark.slow
def test_model_example_reaches_every_machine(tmp_path: Path, env: dict[str, str]) -> None:
    # The example uses a fixed port, so pick a loopback subnet that no parallel test shares.
    subnet = ".".join(["127", *map(str, os.urandom(2))])
    machines = {
        name: env
        | {
            "GOSSIPCACHE_HOME": str(tmp_path / name / "home"),
            "GOSSIPCACHE_NAME": name,
            "GOSSIPCACHE_LISTEN": f"{subnet}.{name[-1]}:7101",
        }
        for name in sorted({step.machine for step in CLUSTER})
    }
    for name in machines:
        (tmp_path / name).mkdir()
    # Tests stay off the internet, so random data stands in for the download.
    download, *steps = MODEL
    assert download.command.startswith("hf download")
    weights = os.urandom(9 * MIB)
    (tmp_path / download.machine / "minilm").mkdir()
    (tmp_path / download.machine / "minilm/model.safetensors").write_bytes(weights)
    token = ""
    try:
        for step in CLUSTER + steps:
            command = re.sub(r"gc1-\w+", token, step.command)
            output = run_shell(command, tmp_path / step.machine, machines[step.machine])
            # On loopback, `cluster init` warns that other machines cannot connect.
            output = [line for line in output if not line.startswith(("warning:", "hint:"))]
            token = token or "".join(re.findall(r"gc1-\w+", "".join(output)))
            assert normalize(output) == normalize(step.output), command
    finally:
        for machine_env in machines.values():
            run_shell("gossipcache node stop", tmp_path, machine_env)
    for name in machines:
        assert (tmp_path / name / "minilm/model.safetensors").read_bytes() == weights


@pytest.mark.slow
def test_python_example_returns_imported_file(tmp_path: Path, env: dict[str, str]) -> None:
    (example,) = find_blocks("python")
    (tmp_path / "weights.bin").write_bytes(b"weights")
    env |= {"GOSSIPCACHE_HOME": str(tmp_path / "home"), "PYTHONPATH": str(ROOT)}
    try:
        result = subprocess.run(
            [sys.executable, "-W", "error", "-c", f"{example}print(path.read_text())"],
            cwd=tmp_path, env=env, capture_output=True, text=True, check=True,
            timeout=COMMAND_TIMEOUT_S,
        )  # fmt: skip
        assert result.stdout == "weights\n"
    finally:
        run_shell("gossipcache node stop", tmp_path, env)


def test_comparison_quotes_recorded_benchmarks() -> None:
    results = (ROOT / "bench/RESULTS.md").read_text()
    rows = re.findall(r"\| ([\d.]+ [s%]) \| ([\d.]+ [s%]) \|", README)
    assert rows
    assert [(rsync, ours) for rsync, ours in rows if f"| {ours} | {rsync} |" not in results] == []


def test_explanations_name_existing_modules() -> None:
    missing = [
        (page.name, path)
        for page in ROOT.glob("docs/explanation/*.md")
        for path in re.findall(r"`([\w/]+(?:\.py|/))`", page.read_text())
        if not path.startswith("/")
        and not any((base / path).exists() for base in (ROOT, ROOT / "gossipcache"))
    ]
    assert missing == []
