"""Expand a wildcard in the last component of a remote source, as a shell would."""

import os
from collections.abc import Iterable
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import filterfalse

from gossipcache.errors import UsageError
from gossipcache.files.reserved_names import is_reserved_name


def has_wildcard(text: str) -> bool:
    return any(character in text for character in "*?[")


def is_match(name: str, pattern: str) -> bool:
    """Return whether `pattern` stands for `name`. Only a dot matches a leading dot."""
    if name == pattern:
        return True
    if name.startswith(".") and not pattern.startswith("."):
        return False
    return fnmatchcase(name, pattern.replace("[^", "[!"))


def expand_wildcard(path: str) -> list[str]:
    """Return the matching paths, or `path` itself if it exists or has no wildcard.

    Raises `UsageError` if nothing matches.
    """
    if not has_wildcard(path) or os.path.lexists(path):
        return [path]
    directory, pattern = os.path.split(path)
    names: Iterable[str] = ()
    with suppress(FileNotFoundError, NotADirectoryError):
        names = filterfalse(is_reserved_name, sorted(os.listdir(directory or os.curdir)))
    matches = [os.path.join(directory, name) for name in names if is_match(name, pattern)]
    if not matches:
        raise UsageError(
            f"cannot send {path}: nothing matches",
            "check the path; only its last component may have wildcards",
        )
    return matches
