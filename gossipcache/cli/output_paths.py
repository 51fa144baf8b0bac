"""Give the command that was meant if an output path names a machine."""

from collections.abc import Sequence

import click
from click.core import ParameterSource

from gossipcache.cli.options import GlobalOptions
from gossipcache.client.commands.export.member_paths import check_not_member
from gossipcache.model.hints import format_command

_REWRITTEN = ("cid", "target", "hosts")


def check_output_path(
    options: GlobalOptions,
    name: str,
    target: str,
    *,
    hosts: Sequence[str] = (),
    command: Sequence[str] = (),
) -> None:
    """Call `check_not_member` for the running command. `command` is what `once` would run."""

    def suggest(path: str, meant_hosts: Sequence[str]) -> str:
        context = click.get_current_context()
        words, operands = _list_other_options(context), [name, path]
        if command:
            words, operands = ["-i", name, "-O", path, *words], list(command)
        place = ""
        if meant_hosts and "hosts" in context.params:
            words += ["--hosts", ",".join(meant_hosts)]
        elif meant_hosts:
            place = f" on {', '.join(meant_hosts)}"
        return f"run {format_command(str(context.command.name), *operands, options=words)}{place}"

    check_not_member(options.connect, target, hosts, suggest)


def _list_other_options(context: click.Context) -> list[str]:
    """Return the options that the user has passed, except for those in `_REWRITTEN`."""
    words = []
    for option in context.command.params:
        name = str(option.name)
        is_passed = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        if not (is_passed and isinstance(option, click.Option)) or name in _REWRITTEN:
            continue
        value, flag = context.params.get(name), max(option.opts, key=len)
        if option.is_flag:
            words.append(flag)
        elif value is not None:  # `--home` has none, and is added to every hint.
            for item in value if option.multiple else [value]:
                words += [flag, f"{item}s" if isinstance(item, float) else str(item)]
    return words
