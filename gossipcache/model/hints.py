"""Write shell commands into hints, so that they work as printed."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

_QUOTED_WORD = r"""'[^']*'(?:"'"'[^']*')*"""
"""What `shlex.quote` returns for a word that needs quotes."""
COMMAND_PATTERN = rf"'gossipcache((?: (?:[^\s']+|{_QUOTED_WORD}))+)'"
"""Matches a command in a hint. The group holds its arguments, each with a space before it."""

LONGER_TIMEOUT_HINT = "try again, or increase `timeout_s`"
"""Only for a timeout that the caller has chosen, because many commands have none."""
UPGRADE_HINT = "run 'gossipcache cluster add --upgrade' on the machine with the newest build"


def has_command(hint: str) -> bool:
    return "'gossipcache " in hint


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
