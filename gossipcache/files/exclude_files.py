"""Read the files of `--exclude-from`, which have the format of `.gitignore`."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from gossipcache.errors import UsageError
from gossipcache.system.text import read_typed_text, strip_quotes

Paths = str | os.PathLike[str] | Iterable[str | os.PathLike[str]]
"""One path, or several."""


def read_exclude_files(paths: Paths) -> Iterator[str]:
    """Yield each line that is neither empty nor a comment. Raises `UsageError`."""
    for path in [paths] if isinstance(paths, str | os.PathLike) else paths:
        try:
            text = read_typed_text(Path(path))
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error.strerror}", "check the path") from error
        # A pattern may contain a carriage return, as the name of a folder's icon does on macOS.
        line_end = "\r?\n" if "\n" in text else "\r"
        for number, line in enumerate(re.split(line_end, text), 1):
            if line and not line.lstrip().startswith("#"):
                _check_pattern(line, f"line {number} of {path}")
                yield line


def _check_pattern(line: str, source: str) -> None:
    """Refuse what Git takes literally, because the files that the user meant would be sent."""
    if re.search(r"\s#", line):
        raise UsageError(
            f"invalid {source}: a comment follows the pattern",
            "move the comment to a line of its own, or write \\# to match a #",
        )
    if strip_quotes(line.strip()) != line.strip():
        raise UsageError(
            f"invalid {source}: the pattern is in quotes",
            "remove the quotes, or put a backslash before the first to match them",
        )
