"""Tests for help, error reporting and start-up, which all commands share."""

import ast
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from gossipcache import __version__
from gossipcache.cli.app import cli, main
from gossipcache.errors import Conflict
from gossipcache.home.directory import Home
from gossipcache.home.identity import read_credentials
from gossipcache.home.node_lock import is_locked
from gossipcache.system.build import compute_build_id
from tests.cli.conftest import RunCli
from tests.embedded import EmbeddedDaemon, found_cluster

ROOT = Path(__file__).parents[2]
UNINSTALLED_FILE_PATTERN = re.compile(r"\b(docs|deploy|bench)/|\w\.md\b")
REFERENCE = (ROOT / "docs/reference/cli.md").read_text()


@pytest.mark.parametrize("command", ["unpin x", "gc", "verify", "members", "ring"])
def test_maintenance_command_does_not_start_node(run: RunCli, home: Home, command: str) -> None:
    assert run(*command.split()).code == 4
    assert not is_locked(home)


def test_no_start_prevents_autostart(run: RunCli, home: Home) -> None:
    for command in ("stat x", "ls", "delete x", "export x y", "import README.md"):
        assert run(*command.split(), "--no-start").code == 4
    assert not is_locked(home)


def test_autostart_is_skipped_when_environment_sets_address(
    run: RunCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GOSSIPCACHE_LISTEN", "127.0.0.1:0")
    assert run("ls").code == 4


def test_autostart_is_skipped_when_home_belongs_to_another_user(
    run: RunCli, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    found_cluster(home)
    monkeypatch.setattr("os.geteuid", lambda: home.key_path.stat().st_uid + 1)
    assert run("ls").code == 4
    assert not is_locked(home)


@pytest.mark.parametrize(
    ("command", "exit_code"),
    [("ls", 4), ("node start", 10), ("node restart --quota 1GiB", 10), ("cluster init", 10)],
)
def test_private_node_is_not_started_when_system_node_is_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, exit_code: int
) -> None:
    (tmp_path / "unit").touch()
    monkeypatch.setattr("gossipcache.home.system_node.SYSTEM_UNIT_LINK", tmp_path / "unit")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.delenv("GOSSIPCACHE_HOME", raising=False)
    assert main(command.split()) == exit_code
    assert not (tmp_path / "gossipcache").exists()


def test_cluster_init_refuses_to_overwrite_a_recovery_file(
    run: RunCli, home: Home, tmp_path: Path
) -> None:
    key = tmp_path / "recovery.key"
    key.write_text("of another cluster")
    assert run("cluster", "init", "--recovery-file", str(key)).code == Conflict.exit_code
    assert (key.read_text(), read_credentials(home)) == ("of another cluster", None)


def test_cluster_leave_is_refused_when_node_is_no_member(run: RunCli) -> None:
    assert run("cluster", "leave", "--force").code == Conflict.exit_code


def test_version_and_help_commands_match_flags(run: RunCli) -> None:
    version = f"gossipcache {__version__} (build {compute_build_id()})\n"
    assert (run("--version").out, run("version").out) == (version, version)
    assert "import" in run("--help").out
    assert run("help").out == run("--help").out
    assert run("help", "node", "run").out == run("node", "run", "-h").out


def iter_commands(
    command: click.Command, *path: str
) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            yield from iter_commands(subcommand, *path, name)


@pytest.mark.parametrize("path", [path for path, _ in iter_commands(cli)], ids=" ".join)
def test_help_fits_one_screen(
    run: RunCli, monkeypatch: pytest.MonkeyPatch, path: tuple[str, ...]
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    text = run(*path, "--help").out
    lines = text.splitlines()
    assert 0 < len(lines) <= 40
    assert max(map(len, lines)) <= 80
    assert not UNINSTALLED_FILE_PATTERN.search(text)


@pytest.mark.slow
def test_messages_cite_no_file_that_is_not_installed() -> None:
    citations = []
    for path in (ROOT / "gossipcache").rglob("*.py"):
        source = path.read_text()
        if not UNINSTALLED_FILE_PATTERN.search(source):
            continue  # Parsing every module would take seconds.
        nodes = list(ast.walk(ast.parse(source)))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            is_literal = isinstance(node, ast.Constant) and node not in docstrings
            if is_literal and UNINSTALLED_FILE_PATTERN.search(ast.unparse(node)):
                citations.append(f"{path.name}: {ast.unparse(node)}")
    assert citations == []


@pytest.mark.parametrize("spellings", [{"-i", "--cid", "--name"}, {"-n", "--dry-run"}])
def test_option_has_same_spellings_in_every_command(spellings: set[str]) -> None:
    distinctive = spellings - {"--name", "-n"}  # These also name a node, and count log lines.
    found = {
        path: set(param.opts)
        for path, command in iter_commands(cli)
        for param in command.params
        if distinctive.intersection(param.opts)
    }
    assert found
    assert found == dict.fromkeys(found, spellings)


def test_help_starts_with_commands_of_readme(run: RunCli) -> None:
    described = re.findall(r"^  (\w[\w ]*?)  ", run("--help").out, re.MULTILINE)
    assert described[:6] == ["cluster add", "import", "stat", "export", "delete", "send"]


def test_output_is_text_unless_json_is_requested(run: RunCli, daemon: EmbeddedDaemon) -> None:
    assert run("ls").out.startswith("NAME  TAG")
    for asked in (("--json", "ls"), ("ls", "--json")):
        assert run(*asked).json == {"entries": [], "silent": []}
    assert run("--json", "stat", "x").error["code"] == "not_found"


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("exprot x", "export"),
        ("node strat", "node start"),
        ("node status", "status"),
        ("node list", "members"),
        ("cluster join", "join"),
        ("invite", "cluster invite"),
        ("ls --locl", "--local"),
        ("export x -o y", "-O"),
        ("delete x --froce", "--force"),
    ],
)
def test_misspelled_command_or_option_gets_suggestion(
    run: RunCli, home: Home, line: str, suggestion: str
) -> None:
    result = run(*line.split())
    assert result.code == 2
    without_prefix = result.err.replace(f"gossipcache --home {home.path} ", "")
    assert repr(suggestion) in without_prefix.partition("hint:")[2]


def test_unknown_option_gets_no_suggestion_when_none_is_similar(run: RunCli) -> None:
    result = run("export", "x", "--frobnicate")
    assert result.code == 2
    assert "did you mean" not in result.err


@pytest.mark.slow
def test_stat_does_not_import_slow_modules(daemon: EmbeddedDaemon) -> None:
    code = (
        "import sys; from gossipcache.cli.app import main;"
        f"code = main(['--home', {str(daemon.home.path)!r}, '--json', 'stat', 'x']);"
        "print(code, *sys.modules)"
    )
    daemon.put("x", b"data")
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    answer, modules = result.stdout.splitlines()
    assert json.loads(answer)["name"] == "x"
    heavy = {"trio", "nacl", "cbor2", "h11", "rich", "asyncio", "platformdirs", "blake3"}
    heavy |= {"numpy", "_zstd"}
    assert not heavy & set(modules.split())


@pytest.mark.parametrize(
    "arguments",
    [
        ["stat"],
        ["stat", "a", "b"],
        ["stat", "-i", "a", "b"],
        ["stat", "-i", ""],
        ["stat", "-i", "x" * 2000],
        ["stat", "--no-such-option", "x"],
        ["export", "x", "y", "z"],
        ["import"],
        ["import", ""],
        ["import", "file", ""],
        ["export", "x", "-O", ""],
        ["import", "-i", "", "file"],
        ["import", "--copies", "0", "file"],
        ["import", "--ttl", "soon", "file"],
        ["cluster", "settings", "set", "admission", "closed"],
        ["cluster", "settings", "set", "admission="],
        ["no-such-command"],
    ],
)
def test_usage_error_prints_error_and_hint_and_exits_2(
    run: RunCli, daemon: EmbeddedDaemon, arguments: list[str]
) -> None:
    result = run(*arguments)
    assert (result.code, result.out) == (2, "")
    assert re.fullmatch(r"error: .+\nhint: .+\n", result.err)
    assert not daemon.read_all()


@pytest.mark.parametrize("at", [0, 3])
def test_json_error_is_last_line_regardless_of_flag_position(
    run: RunCli, daemon: EmbeddedDaemon, at: int
) -> None:
    arguments = ["stat", "-i", "x"]
    arguments[at:at] = ["--json"]
    result = run(*arguments)
    assert result.code == 3
    assert set(result.error) == {"code", "message", "hint"}
    assert result.error["code"] == "not_found"
    assert result.err.splitlines()[:2] == [
        f"error: {result.error['message']}",
        f"hint: {result.error['hint']}",
    ]


@pytest.mark.parametrize(
    ("command", "hidden"),
    [("", "ring"), ("export", "--publisher"), ("ls", "--no-start")],
)
def test_hidden_item_is_in_reference_but_not_in_help(
    run: RunCli, command: str, hidden: str
) -> None:
    assert hidden not in run(*command.split(), "--help").out.split()
    assert re.search(f"^(## gossipcache |- `){hidden}", REFERENCE, re.MULTILINE)


@pytest.mark.parametrize("flag", ["--digest", "--if-digest", "--consistent", "--gateway-cert"])
def test_safety_flag_is_in_help_of_every_command_that_takes_it(run: RunCli, flag: str) -> None:
    sections = REFERENCE.split("\n## gossipcache ")[1:]
    commands = [text.partition("\n")[0] for text in sections if f"\n- `{flag}" in text]
    assert commands
    for command in commands:
        assert f"\n  {flag} " in run(*command.split(), "--help").out, command


@pytest.mark.parametrize(
    "setup", ["sys.platform = 'darwin'", "sys.modules['fcntl'] = None", "del os.O_PATH"]
)
def test_unsupported_platform_prints_error_and_hint(setup: str) -> None:
    code = f"import os, sys; from gossipcache.__main__ import main; {setup}; sys.exit(main())"
    process = subprocess.run(
        [sys.executable, "-c", code, "--help"], capture_output=True, text=True, check=False
    )
    assert (process.returncode, process.stdout) == (1, "")
    assert re.fullmatch(r"error: .*Linux\nhint: .*ssh.*\n", process.stderr)
