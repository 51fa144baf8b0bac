"""Read the files of `--exclude-from`, which have the format of `.gitignore`."""

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from gossipcache.errors import UsageError
from gossipcache.model.path_filter import is_valid_line, parse_pattern
from gossipcache.system.os_errors import failed_call
from gossipcache.system.text import read_typed_text

Paths = str | os.PathLike[str] | Iterable[str | os.PathLike[str]]
"""One path, or several."""


def read_exclude_files(paths: Paths) -> Iterator[str]:
    """Yield each pattern. As in Git, a malformed one matches nothing. Raises `UsageError`."""
    for path in [paths] if isinstance(paths, str | os.PathLike) else paths:
        try:
            text = read_typed_text(Path(path))
        except failed_call() as error:
            raise UsageError(f"cannot read {path}: {error.strerror}", "check the path") from error
        if "\0" in text:
            raise UsageError(f"cannot read {path}: it has null bytes", "save it as UTF-8")
        # A message cannot carry a byte that is not UTF-8, so it stands for any that is not ASCII.
        text = re.sub("[\udc80-\udcff]", "[! -~]", text)
        # A pattern may contain a carriage return, as the name of a folder's icon does on macOS.
        line_end = "\r?\n" if "\n" in text else "\r"
        for number, line in enumerate(re.split(line_end, text), 1):
            pattern = parse_pattern(line, f"line {number} of {path}")
            if pattern and is_valid_line(pattern):
                yield pattern
