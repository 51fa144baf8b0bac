"""Check that a hint names only options that its caller has."""

import ast
import inspect
import os
import re
import shlex
from collections.abc import Callable, Iterator
from functools import reduce
from pathlib import Path

import click
import pytest

from gossipcache import Cache
from gossipcache.cli.app import cli
from gossipcache.client.commands.export.update import OutputUpdate
from gossipcache.errors import GossipcacheError, NoSpace, NotPermitted, TimedOut, UsageError
from gossipcache.model.hints import COMMAND_PATTERN
from gossipcache.ssh.launcher import Launcher, SshOptions
from tests.batches import raise_first_error
from tests.cli.conftest import RunCli
from tests.cli.test_hints import PACKAGE_DIR, iter_strings
from tests.cli.test_unrelated_output import fill
from tests.embedded import EmbeddedDaemon
from tests.gateway.conftest import write_token_file

pytestmark = pytest.mark.slow

EXPORT = "client/commands/export/*.py files/materialize.py files/leftovers.py files/old_files.py"
IMPORT = "client/commands/import_/command.py client/commands/import_/tree.py files/scan.py"
ARGUMENT = r"(?<!omit )(?<!it with )`(\w+)=[^`]+`"
"""To "import it with" an option is to use another command."""
ADVICE_ONLY = ("REMOVE_FIRST_HINT", "format_exclusions")
"""These are defined apart from the calls of `advise_option` that use them."""

# A caller, the layers below it, whether it uses basic hints, and the advice that it never meets.
CALLERS = [
    ("export", EXPORT, False, ""),
    ("follow", EXPORT, False, "overwrite"),  # It always overwrites.
    ("import", IMPORT, False, ""),
    ("once", f"{EXPORT} {IMPORT}", True, "force"),  # It never deletes.
    ("Cache.export", EXPORT, False, ""),
    ("Cache.export_files", EXPORT, True, ""),
    ("Cache.import_file", IMPORT, False, ""),
    ("Cache.import_files", IMPORT, True, ""),
    ("Cache.get_or_create", f"{EXPORT} {IMPORT}", True, "force overwrite"),  # Its path is new.
]


def list_parameters(caller: str) -> list[click.Parameter]:
    def descend(group: click.Command, name: str) -> click.Command:
        assert isinstance(group, click.Group)
        command = group.get_command(click.Context(group), name)
        assert command is not None
        return command

    root: click.Command = cli
    return reduce(descend, caller.split(), root).params


def list_options(caller: str) -> set[str | None]:
    if caller.startswith("Cache."):
        return set(inspect.signature(getattr(Cache, caller.removeprefix("Cache."))).parameters)
    return {parameter.name for parameter in list_parameters(caller)}


def iter_definitions(path: Path) -> Iterator[ast.stmt]:
    """Yield the functions, methods and constants of a module, without their docstrings."""
    tree = ast.parse(path.read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            node.value.value = ""
    for statement in tree.body:
        yield from statement.body if isinstance(statement, ast.ClassDef) else [statement]


def is_advice(definition: ast.stmt) -> bool:
    source = ast.unparse(definition)
    return "advise_option(" in source or source.removeprefix("def ").startswith(ADVICE_ONLY)


@pytest.mark.parametrize(
    ("caller", "layers", "is_basic", "excused"), CALLERS, ids=[row[0] for row in CALLERS]
)
def test_caller_has_the_options_that_its_layers_advise(
    caller: str, layers: str, is_basic: bool, excused: str
) -> None:
    advised: set[str] = set()
    for pattern in layers.split():
        paths = list(PACKAGE_DIR.glob(pattern))
        assert paths, pattern
        for definition in (item for path in paths for item in iter_definitions(path)):
            if not (is_basic and is_advice(definition)):
                advised.update(re.findall(ARGUMENT, " ".join(iter_strings(definition))))
    assert advised - list_options(caller) - set(excused.split()) == set()


# The same, on a real node


def check_flags(caller: str, hint: str) -> None:
    """Check the flags of a hint, except those inside the commands that it quotes."""
    flags = {flag for parameter in list_parameters(caller) for flag in parameter.opts}
    advised = set(re.findall("--[a-z-]+", re.sub(COMMAND_PATTERN, "", hint)))
    assert advised <= flags, hint


@pytest.fixture
def work(daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Enter a directory with a file that does not fit the cache, and an output of `model`."""
    monkeypatch.chdir(tmp_path)
    daemon.cache.import_file(fill(tmp_path / "model", "config"))
    (fill(tmp_path / "output", "config", "thesis/chapter") / "config").write_text("mine")
    fill(tmp_path / "empty")
    daemon.node.services.store.quota.limit_bytes = 2**20
    (tmp_path / "large").write_bytes(os.urandom(2 * 2**20))
    return tmp_path


def fill_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_arguments: object) -> None:
        raise NoSpace("the output does not fit")

    monkeypatch.setattr(OutputUpdate, "run", refuse)


@pytest.mark.parametrize(
    ("arguments", "is_disk_full", "advised"),
    [
        ("export model output", False, "--delete"),
        ("export model output --overwrite", True, "--remove-first"),
        ("follow model output --delete", False, "--exclude"),
        ("import large", False, "--link"),
        ("import large output/config", False, "--link"),
        ("once -i model -O output -- true", False, "--overwrite"),
        ("once -i model -O output --overwrite -- true", True, ""),
        ("once -i new -O new -- cp large {}", False, ""),
        ("once -i new -O new -- true", False, "{}"),
        ("config set gateway.listen 0.0.0.0:7811", False, "gateway.tokens"),
    ],
)
@pytest.mark.usefixtures("work")
def test_command_has_the_flags_in_its_hint(
    run: RunCli, monkeypatch: pytest.MonkeyPatch, arguments: str, is_disk_full: bool, advised: str
) -> None:
    if is_disk_full:
        fill_disk(monkeypatch)
    words = arguments.split()
    hint = run(*words).err.partition("hint: ")[2]
    assert hint
    assert advised in hint
    check_flags(" ".join(words[:2]) if words[0] == "config" else words[0], hint)


CALLS: list[tuple[str, Callable[[Cache], object]]] = [
    ("get_or_create", lambda cache: cache.get_or_create("new", lambda path: None)),
    ("get_or_create", lambda cache: cache.get_or_create("new", Path("large").rename)),
    ("import_files", lambda cache: raise_first_error(cache.import_files, ["large"])),
    (
        "import_files",
        lambda cache: raise_first_error(cache.import_files, [("empty", "model")], replace=True),
    ),
    (
        "export_files",
        lambda cache: raise_first_error(cache.export_files, [("model", "output")], delete=True),
    ),
]


@pytest.mark.parametrize(("method", "call"), CALLS)
@pytest.mark.usefixtures("work")
def test_method_has_the_arguments_in_its_hint(
    daemon: EmbeddedDaemon, method: str, call: Callable[[Cache], object]
) -> None:
    with pytest.raises(GossipcacheError) as caught:
        call(daemon.cache)
    hint = caught.value.hint
    assert set(re.findall(r"`(\w+)", hint)) <= list_options(f"Cache.{method}"), hint
    assert "GOSSIPCACHE_OUTPUT" not in hint


def test_status_advises_a_restart_when_the_node_hangs(run: RunCli, daemon: EmbeddedDaemon) -> None:
    daemon.freeze()
    result = run("--json", "status")
    assert result.code == TimedOut.exit_code
    check_flags("status", result.error["hint"])
    assert "node restart" in result.error["hint"]


def test_missing_ssh_advises_no_option(tmp_path: Path) -> None:
    """`export --hosts` shares this error with `send`, but has no options for SSH."""
    launcher = Launcher(SshOptions(rsh=str(tmp_path / "ssh")))
    with pytest.raises(UsageError) as caught:
        launcher.start_script("gpu2", "launch.sh")
    assert "`" not in caught.value.hint


def test_hints_lead_to_a_gateway_for_other_machines(run: RunCli, tmp_path: Path) -> None:
    write_token_file(tmp_path / "tokens")
    command = "--json", "config", "set", "gateway.listen", "0.0.0.0:7811"
    for _ in ("tokens", "TLS"):
        refusal = run(*command)
        assert refusal.code == NotPermitted.exit_code
        last_choice = re.findall(COMMAND_PATTERN, refusal.error["hint"])[-1]
        words = shlex.split(last_choice.replace("FILE", str(tmp_path / "tokens")))
        assert run(*words).code == 0
    assert run(*command).code == 0
