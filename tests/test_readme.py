"""Run the README's commands and compare their output with what it shows."""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from xml.etree import ElementTree

import pytest

from bench.directory_data import verify_copy
from bench.measure import MIB
from bench.netns import Machine, NamespacesUnavailable
from bench.ssh_hosts import create_ssh_network, hide_installation, rename_machines
from docs.record import record
from tests.e2e.cluster import wait_until
from tests.e2e.test_bare_hosts import provide_cron, run_in_login_shell
from tests.transcripts import (
    COMMAND_TIMEOUT_S,
    create_environment,
    find_blocks,
    normalize,
    parse_steps,
    run_shell,
)

ROOT = Path(__file__).resolve().parent.parent
README = (ROOT / "README.md").read_text()
PYTHON_GUIDE = (ROOT / "docs/how-to/python.md").read_text()
RECORDING = (ROOT / "docs/images/recording.svg").read_text()
RESULTS = (ROOT / "bench/RESULTS.md").read_text()


INSTALL, ONE_MACHINE, CACHE, SEND, SIMULATION = (
    list(parse_steps(block)) for block in find_blocks(README, "console")
)


@pytest.fixture
def env(tmp_path: Path) -> dict[str, str]:
    return create_environment(tmp_path)


@pytest.mark.soak  # Downloads the dependencies.
@pytest.mark.usefixtures("site_proxy")
def test_install_puts_command_on_path(tmp_path: Path) -> None:
    source = tmp_path / "source"
    shutil.copytree(ROOT, source, ignore=shutil.ignore_patterns(".*"))
    commands = "\n".join(step.command for step in INSTALL)
    script = f"set -e\n{commands}\ncommand -v gossipcache"
    path = f"/usr/bin:{os.environ['PATH']}"  # The distribution's python3 is usually older.
    environment = os.environ | {"HOME": str(tmp_path), "PATH": path}
    output = run_shell(script, source, environment, timeout_s=600)
    assert output[-1] == f"{tmp_path}/.venvs/gossipcache/bin/gossipcache"


@pytest.mark.slow
def test_first_example_prints_documented_output(tmp_path, env):
    try:
        for step in ONE_MACHINE:
            assert normalize(run_shell(step.command, tmp_path, env)) == normalize(step.output)
    finally:
        run_shell("gossipcache node stop", tmp_path, env)
    assert (tmp_path / "copy.txt").read_text() == "hello\n"


def test_readme_fits_its_limit() -> None:
    assert len(README.splitlines()) <= 130


def create_model(directory: Path) -> Path:
    directory.mkdir()
    (directory / "config.json").write_text("{}")
    (directory / "model.safetensors").write_bytes(os.urandom(128 * MIB))
    return directory


def read_recording(svg: str, visibility: str) -> list[str]:
    """Return the lines that stay "visible" at the end, or those that are "hidden" by then."""
    texts = ElementTree.fromstring(svg).iterfind(f"{{*}}text[@visibility='{visibility}']")
    lines = ["".join(text.itertext()) for text in texts]
    # Only real weights compress, and a slow machine may report what it is waiting for.
    return [line.partition(" (compressed")[0] for line in lines if "waiting for" not in line]


@pytest.mark.slow
def test_recording_matches_real_run(tmp_path: Path) -> None:
    try:
        svg = record(create_model(tmp_path / "SmolLM2-135M"), tmp_path / "machines")
    except NamespacesUnavailable as error:
        pytest.skip(str(error))
    lines, recorded = read_recording(svg, "visible"), read_recording(RECORDING, "visible")
    assert normalize(lines) == normalize(recorded), "record it again; see docs/record.py"
    assert lines[-1].endswith("from gpu2")
    assert {line.split()[0] for line in read_recording(svg, "hidden")} >= {"import", "export"}


@pytest.mark.slow
def test_simulation_prints_documented_output() -> None:
    (step,) = SIMULATION
    output = run_shell(
        step.command.replace(".venv/bin/python", sys.executable), ROOT, {**os.environ}
    )
    assert normalize(output) == normalize(step.output)
    assert "  fault    kill: 1 injected, 1 took effect" in output


def has_two_copies(machine: Machine) -> bool:
    holders = json.loads(run_in_login_shell(machine, "gossipcache stat model --json"))["holders"]
    return [holder["complete"] for holder in holders] == [True, True]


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
            if step.command.startswith("gossipcache stat"):
                wait_until(partial(has_two_copies, machines[step.machine]), "the copy is synced")
            output = run_in_login_shell(
                machines[step.machine], f"exec 2>&1; {step.command}"
            ).splitlines()
            assert not step.output or normalize(output) == normalize(step.output), output
        example, _ = find_blocks(README, "python")
        script = f"{example}print((path / 'config.json').read_text())"
        assert sender.run(sys.executable, "-W", "error", "-c", script).stdout == "{}\n"

        verify_copy(sender.directory / "model", hosts[0].directory / "model")
        for host in hosts:
            verify_copy(sender.directory / "model", host.directory / "models/model")
            verify_copy(sender.directory / "model", host.directory / "data/model")
        verify_copy(sender.directory / "model", sender.directory / "fetched/model")

        (sender.directory / "model/config.json").write_text("retrained")
        (hosts[0].directory / "model/outdated").touch()
        replace, update = re.findall(r"`(\w+ model --\w+)`", README)
        run_in_login_shell(sender, f"gossipcache {replace}")
        run_in_login_shell(hosts[0], f"gossipcache {update}")
        verify_copy(sender.directory / "model", hosts[0].directory / "model")
        assert not (hosts[0].directory / "model/outdated").exists()
        python = re.findall(r"^(\S.*/bin/python) script.py$", PYTHON_GUIDE, re.MULTILINE)[0]
        script = "import gossipcache; print(gossipcache.Cache().read('model/config.json'))"
        assert run_in_login_shell(hosts[1], f'{python} -c "{script}"') == "b'retrained'\n"


@pytest.mark.slow
def test_python_example_returns_imported_file(tmp_path: Path, env: dict[str, str]) -> None:
    example, _ = find_blocks(README, "python")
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
    rows = re.findall(r"\| ([\d.]+ [s%]) \| ([\d.]+ [s%]) \|", README)
    assert rows
    assert [(rsync, ours) for rsync, ours in rows if f"| {ours} | {rsync} |" not in RESULTS] == []


def test_cost_of_a_call_quotes_recorded_benchmarks():
    (sentence,) = (line for line in README.splitlines() if "SeaweedFS" in line)
    ratios = re.findall(r"\d+\.\d+", sentence)
    assert ratios
    section = RESULTS.partition("## The cost of a call")[2].partition("\n## ")[0]
    assert set(ratios) <= set(re.findall(r"\d+\.\d+", section))


def test_chart_shows_recorded_benchmarks() -> None:
    chart = ElementTree.parse(ROOT / "docs/images/broadcast.svg")
    _title, *labels = (text.text for text in chart.iterfind("{*}text"))
    assert labels
    for tool, duration in zip(labels[::2], labels[1::2], strict=True):
        assert f"| {tool} | {duration} |" in RESULTS
        assert f" {duration} with " in README


def test_explanations_name_existing_modules() -> None:
    missing = [
        (page.name, path)
        for page in ROOT.glob("docs/explanation/*.md")
        for path in re.findall(r"`([\w/]+(?:\.py|/))`", page.read_text())
        if not path.startswith("/")
        and not any((base / path).exists() for base in (ROOT, ROOT / "gossipcache"))
    ]
    assert missing == []


@pytest.mark.slow
def test_snapshot_example_reads_a_batch(tmp_path: Path, env: dict[str, str]) -> None:
    example, loader = find_blocks(README, "python")
    (tmp_path / "model").touch()
    (tmp_path / "images").mkdir()
    (tmp_path / "images/cat.jpg").write_bytes(b"cat")
    (tmp_path / "script.py").write_text(f"{example}{loader}print(paths, batch)")
    try:
        run_shell("gossipcache import images", tmp_path, env)
        output = run_shell(f"{sys.executable} script.py", tmp_path, env)
    finally:
        run_shell("gossipcache node stop", tmp_path, env)
    assert output == ["['cat.jpg'] (b'cat',)"]
