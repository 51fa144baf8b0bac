"""Check that the library offers every option of the CLI's file commands."""

import inspect
from collections.abc import Callable
from typing import get_overloads

import click
import pytest

from gossipcache import AsyncCache, Cache
from gossipcache.cli.app import COMMANDS, load_command

METHOD_BY_COMMAND = {
    "import": "import_file",
    "ls": "list",
    "follow": "watch",
    "mount": "snapshot",
    "cp": "copy",
    "mv": "move",
    "once": "get_or_create",
}
"""Other commands have a method of the same name."""
OTHER_COMMANDS = {
    *("send", "remote", "cluster", "join", "members", "ring"),
    *("node", "config", "verify", "doctor", "demo", "help", "version"),
}
FILE_COMMANDS = [name for name in COMMANDS if name not in OTHER_COMMANDS]

PRESENTATION_OPTIONS = {"--json", "--quiet", "--no-progress", "--yes", "--exec"}
"""Options that only control output, prompts or shell hooks."""
CONSTRUCTOR_OPTIONS = {"--home": "home", "--no-start": "start", "--consistent": "consistent"}
METHOD_OPTIONS = {
    ("ls", "--all"): "list",
    ("ls", "--local"): "usage",
    ("ls", "--files"): "files",
    ("ls", "--tag"): "files",
    ("once", "--output"): "export",
    ("once", "--overwrite"): "export",
    ("follow", "--output"): "export",
    ("follow", "--delete"): "export",
    ("follow", "--force"): "export",
    ("follow", "--remove-first"): "export",
    ("follow", "--include"): "export",
    ("follow", "--exclude"): "export",
    ("follow", "--exclude-from"): "export",
    ("mount", "--output"): "snapshot",
    ("pin", "--list"): "pins",
    ("delete", "--prefix"): "delete_prefix",
    ("delete", "--keep-last"): "delete_prefix",
    ("delete", "--dry-run"): "delete_prefix",
}
"""Options that correspond to a separate method."""
RENAMED_OPTIONS = {
    ("import", "--input"): "path",
    ("export", "--output"): "path",
}


def has_counterpart(cls: type, command: str, option: click.Option) -> bool:
    flag = next(flag for flag in option.opts if flag.startswith("--"))
    if flag in PRESENTATION_OPTIONS:
        return True
    if (command, flag) in (("status", "--verbose"), ("ls", "--totals")):
        return True  # It prints the same result in more or less detail.
    if flag in CONSTRUCTOR_OPTIONS:
        return CONSTRUCTOR_OPTIONS[flag] in inspect.signature(cls).parameters
    if (command, flag) in METHOD_OPTIONS:
        return hasattr(cls, METHOD_OPTIONS[command, flag])
    method = getattr(cls, METHOD_BY_COMMAND.get(command, command))
    parameter = "name" if flag == "--cid" else RENAMED_OPTIONS.get((command, flag), option.name)
    return parameter in inspect.signature(method).parameters


@pytest.mark.parametrize("cls", [Cache, AsyncCache])
@pytest.mark.parametrize("command", FILE_COMMANDS)
def test_every_cli_option_has_library_counterpart(cls: type, command: str) -> None:
    options = [param for param in load_command(command).params if isinstance(param, click.Option)]
    assert [option.opts for option in options if not has_counterpart(cls, command, option)] == []


def test_unknown_option_has_no_counterpart() -> None:
    assert not has_counterpart(Cache, "pin", click.Option(["--new-option"]))


def test_async_open_takes_the_arguments_of_open() -> None:
    def describe(method: Callable[..., object]) -> list[object]:
        return [inspect.signature(variant).parameters for variant in get_overloads(method)]

    assert describe(Cache.open)
    assert describe(AsyncCache.open) == describe(Cache.open)
