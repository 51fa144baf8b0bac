"""Write shell commands into hints, so that they work as printed.

A command for this machine stands in single quotes, and the CLI adds its own `--home` to it. A
command for another machine stands in double quotes, because that machine has its own home.
"""

import re
import shlex
from collections.abc import Sequence

_QUOTED_WORD = r"""'[^']*'(?:"'"'[^']*')*"""
"""What `shlex.quote` returns for a word that needs quotes."""
COMMAND_PATTERN = rf"'gossipcache((?: (?:[^\s']+|{_QUOTED_WORD}))+)'"
"""Matches a command in a hint. The group holds its arguments, each with a space before it."""
REMOTE_COMMAND_PATTERN = rf'"gossipcache((?: (?:[^\s\'"]+|{_QUOTED_WORD}))+)"'
"""The same, for a command that is meant for another machine."""

LONGER_TIMEOUT_HINT = "try again, or increase `timeout_s`"
"""Only for a timeout that the caller has chosen, because many commands have none."""
UPGRADE_HINT = 'run "gossipcache cluster add --upgrade" on the machine with the newest build'


def mark_as_remote(text: str) -> str:
    """Mark the commands in `text` as meant for another machine."""
    return re.sub(COMMAND_PATTERN, r'"gossipcache\1"', text)


def format_command(command: str, *operands: str, tag: str = "", options: Sequence[str] = ()) -> str:
    """Format a command for a hint, for example `'gossipcache history -t v1 model'`.

    `command` is literal text. Everything else is quoted, because other members may have chosen it.
    """
    words = [*command.split(), *options]
    if tag:
        words += ["-t", tag]
    if any(operand.startswith("-") for operand in operands):
        words.append("--")
    return f"'gossipcache {shlex.join([*words, *operands])}'"
