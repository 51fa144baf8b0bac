"""Check that the documentation and the deployment files match the code."""

import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from gossipcache import __version__
from gossipcache.cli.app import cli
from gossipcache.home.settings import load_settings
from sim.runner.discovery import load_scenarios

ROOT = Path(__file__).resolve().parent.parent
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/*.md"), *ROOT.glob("docs/[!_]*/*.md")])
PROMISES = (ROOT / "docs/explanation/promises.md").read_text()


@pytest.mark.slow
def test_generated_docs_are_up_to_date() -> None:
    check = [sys.executable, "docs/generate.py", "--check"]
    result = subprocess.run(check, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def list_anchors(page: Path) -> list[str]:
    """Return the anchors that GitHub derives from the headings of `page`."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return [re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings]


def test_links_lead_to_existing_pages_and_headings() -> None:
    broken = []
    for page in PAGES:
        for path, anchor in re.findall(r"\]\(([\w./-]*)#?([\w-]*)\)", page.read_text()):
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in list_anchors(target)):
                broken.append(f"{page.name}: {path}#{anchor}")
    assert not broken


def test_promises_name_existing_tests() -> None:
    named = re.findall(r"`(tests/[^`:]+)(?:::([^`]+))?`", PROMISES)
    assert named
    for path, test in named:
        source = (ROOT / path).read_text()
        if test:
            assert f"def {test}(" in source, f"{path} has no {test}"


def test_promises_name_existing_scenarios() -> None:
    lines = re.findall(r"^- scenarios? (.+)$", PROMISES, re.MULTILINE)
    named = set(re.findall(r"`(.+?)`", " ".join(lines)))
    assert named
    assert named <= set(load_scenarios())


def iter_example_commands() -> Iterator[tuple[str, list[str]]]:
    """Yield the file name and arguments of each example command in the documentation."""
    for path in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]:
        text = path.read_text().replace("\\\n", " ")
        for line in re.findall(r"^\S*\$ gossipcache (?:--home \S+ )?(.+)$", text, re.MULTILINE):
            yield path.name, shlex.split(re.split(r" [|&#>] | 2>", line)[0])


def test_example_commands_and_options_exist() -> None:
    for file, words in iter_example_commands():
        context = click.Context(cli)
        command: click.Command = cli
        while isinstance(command, click.Group) and words:
            found = command.get_command(context, words.pop(0))
            assert found is not None, (file, words)
            command = found
        known = {name for param in command.params for name in param.opts}
        used = {word.partition("=")[0] for word in words if re.match("--?[a-zA-Z]", word)}
        assert used <= known, (file, command.name)


def test_documented_limits_are_valid_settings() -> None:
    text = (ROOT / "docs/reference/storage.md").read_text()
    documented = set(re.findall(r"^\| `(.+?)` \|", text, re.MULTILINE))
    known = {setting.key for setting in load_settings({}, {}, "", "").list_public()}
    assert documented
    assert documented <= known
    (example,) = re.findall(r"```toml\n(.+?)```", text, re.DOTALL)
    assert load_settings({}, {}, example, "config.toml")["transfer.upload_rate"] == 100 * 2**20


@pytest.mark.parametrize("name", ["distribute-weights", "datasets-and-checkpoints"])
def test_guide_quotes_examples_verbatim(name: str) -> None:
    guide = (ROOT / f"docs/how-to/{name}.md").read_text()
    examples = "".join(path.read_text() for path in (ROOT / "docs/examples").glob("*.py"))
    quotes = re.findall(r"```python\n(.+?)```", guide, re.DOTALL)
    assert quotes
    for quote in quotes:
        # Methods are quoted as functions, between which ruff puts two blank lines.
        methods = textwrap.indent(quote.replace("\n\n\n", "\n\n"), "    ")
        assert quote in examples or methods in examples


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_systemd_unit_passes_verification(tmp_path: Path) -> None:
    text = (ROOT / "deploy/systemd/gossipcache.service").read_text()
    unit = tmp_path / "gossipcache.service"
    unit.write_text(text.replace("/usr/local/bin/gossipcache", "/bin/true"))
    result = subprocess.run(
        ["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stderr) == (0, "")


def test_chart_defaults_to_image_of_this_release() -> None:
    chart = (ROOT / "deploy/helm/gossipcache/Chart.yaml").read_text()
    assert f'appVersion: "{__version__}"' in chart.splitlines()
