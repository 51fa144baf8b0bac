"""Run the README's commands and compare their output with what it shows."""

from __future__ import annotations

import html
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from bench.directory_data import verify_copy
from bench.netns import NamespacesUnavailable
from bench.ssh_hosts import create_ssh_network, hide_installation, rename_machines
from docs.record_send import create_model, record_send
from tests.e2e.test_bare_hosts import provide_cron, run_in_login_shell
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
PYTHON_GUIDE = (ROOT / "docs/how-to/python.md").read_text()
RECORDING = (ROOT / "docs/images/send.svg").read_text()


CACHE, SEND, INSTALL, MIRROR = (
    list(parse_steps(block)) for block in find_blocks(README, "console")
)


@pytest.fixture
def env(tmp_path: Path) -> dict[str, str]:
    return create_environment(tmp_path)


@pytest.mark.soak  # Downloads the dependencies.
def test_install_puts_command_on_path(tmp_path: Path) -> None:
    source = tmp_path / "source"
    shutil.copytree(ROOT, source, ignore=shutil.ignore_patterns(".*"))
    commands = "\n".join(step.command for step in INSTALL)
    script = f"set -e\n{commands}\ncommand -v gossipcache"
    output = run_shell(script, source, os.environ | {"HOME": str(tmp_path)}, timeout_s=600)
    assert output[-1] == f"{tmp_path}/.venvs/gossipcache/bin/gossipcache"


def read_recording(svg: str) -> list[str]:
    texts = re.findall(r"<text [^>]*clip-path[^>]*>([^<]+)</text>", svg)
    return [html.unescape(text).replace("\xa0", " ") for text in texts if text.strip()]


def test_recording_shows_the_example_of_send() -> None:
    send, _fetch = SEND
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
def test_examples_work_in_order_on_machines_that_have_only_sshd(tmp_path: Path) -> None:
    with ExitStack() as stack:
        try:
            network, sender, hosts = stack.enter_context(create_ssh_network(tmp_path, 2))
        except NamespacesUnavailable as error:
            pytest.skip(str(error))
        machines = dict(zip(("gpu1", "gpu2", "gpu3"), (sender, *hosts), strict=True))
        rename_machines(network, list(machines))
        for machine in network.machines:
            provide_cron(machine)
            (machine.directory / ".profile").write_text('PATH="$HOME/.local/bin:$PATH"')
        for host in hosts:
            hide_installation(network, host)
        (sender.directory / ".profile").write_text(f'PATH="{Path(sys.executable).parent}:$PATH"')
        create_model(sender.directory / "model")

        for step in (*CACHE, *SEND):
            output = run_in_login_shell(machines[step.machine], f"{step.command} 2>&1").splitlines()
            assert not step.output or normalize(output) == normalize(step.output), output
        (example,) = find_blocks(README, "python")
        script = f"{example}print((path / 'config.json').read_text())"
        assert sender.run(sys.executable, "-W", "error", "-c", script).stdout == "{}\n"

        verify_copy(sender.directory / "model", hosts[0].directory / "model")
        verify_copy(sender.directory / "model", hosts[1].directory / "data/model")
        verify_copy(sender.directory / "model", sender.directory / "fetched/model")

        (sender.directory / "model/config.json").write_text("retrained")
        replace, overwrite = re.findall(r"`(\w+ model --\w+)`", README)
        run_in_login_shell(sender, f"gossipcache {replace}")
        run_in_login_shell(hosts[0], f"gossipcache {overwrite}")
        verify_copy(sender.directory / "model", hosts[0].directory / "model")
        python = re.findall(r"^(\S.*/bin/python) script.py$", PYTHON_GUIDE, re.MULTILINE)[0]
        script = "import gossipcache; print(gossipcache.Cache().read('model/config.json'))"
        assert run_in_login_shell(hosts[1], f'{python} -c "{script}"') == "b'retrained'\n"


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
    (tmp_path / "model").write_bytes(b"weights")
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
