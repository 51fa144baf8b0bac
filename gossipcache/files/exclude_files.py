"""Read the files of `--exclude-from`, which have the format of `.gitignore`."""

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from gossipcache.errors import UsageError
from gossipcache.model.path_filter import parse_pattern
from gossipcache.system.text import read_typed_text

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
            content = line.replace("\ufeff", "").strip()  # Joined files have several marks.
            if content and not content.startswith("#"):
                yield _parse_line(line, f"line {number} of {path}")


def _parse_line(line: str, source: str) -> str:
    if re.search(r"\s#", line):
        raise UsageError(
            f"invalid {source}: a comment follows the pattern",
            "move the comment to a line of its own, or write \\# to match a #",
        )
    return parse_pattern(line, source)
