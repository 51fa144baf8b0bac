"""Select the files of a directory with patterns in the syntax of gitignore(5)."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate

from msgspec import Struct

from gossipcache.model.base_errors import UsageError

Patterns = str | Iterable[str]
"""One pattern, or several."""

# A pattern of `pathspec` also matches everything below what it names, so `!logs` would bring back
# `logs/a.tmp` despite `*.tmp`. Git matches each level on its own. To do the same, we end both the
# pattern and the path with a mark that no file name contains.
_DIRECTORY_MARK, _FILE_MARK, _ANY_MARK = "\0d", "\0f", "\0?"


class PathFilter(Struct, frozen=True, omit_defaults=True):
    """Two lists of `.gitignore` lines, without comments, for the paths within a directory.

    A path is selected if `include` is empty or would ignore it, and `exclude` would not.
    An invalid line raises `UsageError`, also when a filter is decoded.
    """

    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        _compile_lines(self.include)
        _compile_lines(self.exclude)

    @classmethod
    def from_patterns(
        cls, include: Patterns, exclude: Patterns, exclude_lines: Iterable[str] = ()
    ) -> PathFilter:
        """Build a filter from a user's options and `.gitignore` lines. Raises `UsageError`."""
        # The last match decides, so a `!` in `exclude_lines` cannot undo `exclude`.
        return cls(_convert_to_lines(include), (*exclude_lines, *_convert_to_lines(exclude)))

    @property
    def has_patterns(self) -> bool:
        return bool(self.include or self.exclude)

    def is_selected(self, path: str, *, is_directory: bool) -> bool:
        is_included = not self.include or _is_ignored(self.include, path, is_directory)
        return is_included and not self.is_excluded(path, is_directory=is_directory)

    def is_excluded(self, path: str, *, is_directory: bool) -> bool:
        return bool(self.exclude) and _is_ignored(self.exclude, path, is_directory)

    def is_always_excluded(self, path: str) -> bool:
        """Return whether `path` is excluded whatever its type, so that it needs no stat(2)."""
        return all(self.is_excluded(path, is_directory=value) for value in (False, True))

    def check_applicable(self, name: str, *, is_directory: bool) -> None:
        """Raise `UsageError` if there are patterns, but `name` is not a directory."""
        if self.has_patterns and not is_directory:
            raise UsageError(
                f"cannot select files in {name}: it is not a directory",
                "omit `include`, `exclude` and `exclude_from`",
            )


def escape_path(path: str) -> str:
    """Return a printable pattern for the relative `path`."""
    escaped = re.sub(r"[\\*?\[]| $", r"\\\g<0>", path)
    printable = "".join(char if char.isprintable() else "?" for char in escaped)
    return f"/{printable}"


def _convert_to_lines(patterns: Patterns) -> tuple[str, ...]:
    lines = []
    for pattern in [patterns] if isinstance(patterns, str) else patterns:
        if pattern.startswith("!"):
            raise UsageError(
                f"invalid pattern: {pattern!r}",
                r"write \! for a literal !, or put exceptions in a file for `exclude_from`",
            )
        if pattern.startswith("#"):
            pattern = "\\" + pattern
        lines.append(re.sub(r"^\./", "/", pattern))
    return tuple(lines)


def _is_ignored(lines: tuple[str, ...], path: str, is_directory: bool) -> bool:
    """Apply `lines` as Git does. Nothing in an ignored directory can be brought back."""
    *parents, _ = accumulate(path.split("/"), "{}/{}".format)
    if any(_is_matched(lines, parent + _DIRECTORY_MARK) for parent in parents):
        return True
    return _is_matched(lines, path + (_DIRECTORY_MARK if is_directory else _FILE_MARK))


@lru_cache  # Neighbouring paths have the same parents.
def _is_matched(lines: tuple[str, ...], marked_path: str) -> bool:
    for regex, is_positive in reversed(_compile_lines(lines)):
        if regex.search(marked_path):
            return is_positive
    return False


@lru_cache(maxsize=16)
def _compile_lines(lines: tuple[str, ...]) -> list[tuple[re.Pattern[str], bool]]:
    return list(map(_compile_line, lines))


def _compile_line(line: str) -> tuple[re.Pattern[str], bool]:
    """Return a regular expression for marked paths, and False if `line` starts with `!`."""
    from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern  # Slow to import.

    glob = re.sub(r"(\\.)| +$", r"\1", line)  # Trailing spaces count only if they are escaped.
    mark = _DIRECTORY_MARK if glob.endswith("/") else _ANY_MARK
    glob = glob.removesuffix("/")
    if glob.endswith("/**"):  # With the mark attached, it would be an ordinary `*`.
        glob += "/*"
    with suppress(ValueError, re.error):
        line.encode()  # A message cannot carry bytes that are not UTF-8.
        GitIgnoreSpecPattern.pattern_to_regex(line)  # The mark would hide a dangling backslash.
        regex, is_positive = GitIgnoreSpecPattern.pattern_to_regex(glob + mark)
        # `pathspec` would misread a class such as `[[:digit:]]`.
        if regex is not None and not re.search(r"\[:[a-z]+:\]\S*\]", line):
            return re.compile(regex, re.DOTALL), bool(is_positive)
    raise UsageError(
        f"invalid pattern: {line!r}",
        r"write \[ for a literal [, [0-9] for a class, and ? for an unprintable character",
    )


ALL_PATHS = PathFilter()
