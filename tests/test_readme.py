"""Run the README's commands and compare their output with what it shows."""

from __future__ import annotations

import html
import os
import re
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from bench.netns import NamespacesUnavailable
from docs.record_send import record_send
from tests.fakes.origin import FakeHub
from tests.transcripts import (
    COMMAND_TIMEOUT_S,
    Machines,
    create_environment,
    find_blocks,
    normalize,
    parse_steps,
    run_shell,
)

ROOT = Path(__file__).resolve().parent.parent
README = (ROOT / "README.md").read_text()
RECORDING = (ROOT / "docs/images/send.svg").read_text()
MIB = 2**20


SEND, INSTALL, CACHE, MIRROR = (
    list(parse_steps(block)) for block in find_blocks(README, "console")
)


@pytest.fixture
def env(tmp_path: Path) -> dict[str, str]:
    return create_environment(tmp_path)


@pytest.mark.soak  # Downloads the dependencies.
def test_install_puts_command_on_path(tmp_path: Path) -> None:
    source = tmp_path / "source"
    shutil.copytree(ROOT, source, ignore=shutil.ignore_patterns(".*"))
    commands = " && ".join(step.command for step in INSTALL)
    script = f"{commands} && command -v gossipcache"
    output = run_shell(script, source, dict(os.environ), timeout_s=600)
    assert output[-1] == f"{source}/.venv/bin/gossipcache"


def read_recording(svg: str) -> list[str]:
    texts = re.findall(r"<text [^>]*clip-path[^>]*>([^<]+)</text>", svg)
    return [html.unescape(text).replace("\xa0", " ") for text in texts if text.strip()]


def test_recording_shows_first_example() -> None:
    (send,) = SEND
    assert read_recording(RECORDING)[:2] == ["$", send.command]


@pytest.mark.slow
def test_recording_matches_real_run(tmp_path: Path) -> None:
    try:
        svg = record_send(tmp_path)
    except NamespacesUnavailable as error:
        pytest.skip(str(error))
    hint = "run python -m docs.record_send > docs/images/send.svg"
    assert normalize(read_recording(svg)) == normalize(read_recording(RECORDING)), hint


@pytest.mark.slow
def test_cache_example_reaches_every_machine(tmp_path: Path, env: dict[str, str]) -> None:
    weights = os.urandom(9 * MIB)
    (tmp_path / "gpu1/model").mkdir(parents=True)
    (tmp_path / "gpu1/model/model.safetensors").write_bytes(weights)
    with closing(Machines(tmp_path, env)) as machines:
        machines.add("gpu2", "gpu3")
        for step in CACHE:
            machines.check(step)
    for name in ("gpu2", "gpu3"):
        assert (tmp_path / name / "mnt/model/model.safetensors").read_bytes() == weights


@pytest.mark.slow
def test_mirror_example_serves_model_of_hub(tmp_path: Path, env: dict[str, str]) -> None:
    *steps, download = MIRROR
    assert "HF_ENDPOINT=http://127.0.0.1:7811 hf download" in download.command
    with FakeHub({"model.safetensors": b"weights"}) as hub, closing(Machines(tmp_path, env)) as lab:
        for step in steps:
            lab.run(step.machine, step.command.replace("https://huggingface.co", hub.address))
        path = "me/model/resolve/main/model.safetensors"
        assert lab.read_gateway(download.machine, path) == b"weights"


@pytest.mark.slow
def test_python_example_returns_imported_file(tmp_path: Path, env: dict[str, str]) -> None:
    (example,) = find_blocks(README, "python")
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
