"""Read the files of `--exclude-from`, which have the format of `.gitignore`."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from gossipcache.errors import UsageError

Paths = str | os.PathLike[str] | Iterable[str | os.PathLike[str]]
"""One path, or several."""


def read_exclude_files(paths: Paths) -> Iterator[str]:
    """Yield each line that is neither empty nor a comment. Raises `UsageError`."""
    for path in [paths] if isinstance(paths, str | os.PathLike) else paths:
        try:
            text = Path(path).read_bytes().decode("utf-8-sig", errors="surrogateescape")
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error.strerror}", "check the path") from error
        for line in re.split("\r?\n", text):
            if line and not line.startswith("#"):
                yield line
