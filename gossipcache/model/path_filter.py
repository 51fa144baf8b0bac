"""Select the files of a directory with patterns in the syntax of gitignore(5)."""

import re
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate
from pathlib import PurePath
from typing import Annotated

from msgspec import Meta, Struct
lazy from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern

from gossipcache.model.base_errors import UsageError

Patterns = str | Iterable[str]
"""One pattern, or several."""

# A pattern of `pathspec` also matches everything below what it names, so `!logs` would bring back
# `logs/a.tmp` despite `*.tmp`. Git matches each level on its own. To do the same, we end both the
# pattern and the path with a mark that no file name contains.
_DIRECTORY_MARK, _FILE_MARK, _ANY_MARK = "\0d", "\0f", "\0?"
_PADDING = r"(?:[^\S\r\n]|[\u200b\ufeff])"
"""What an editor does not show. A carriage return ends the name of a folder's icon on macOS."""
_RSYNC_RULE = r"[-+]\s"
_NAMED_CLASSES = {
    "alnum": "0-9A-Za-z", "alpha": "A-Za-z", "blank": " \t", "cntrl": "\x01-\x1f\x7f",
    "digit": "0-9", "graph": '"-~!', "lower": "a-z", "print": " -~", "space": " \t\n\r",
    "punct": ':-@"-.!_-`^{-~', "upper": "A-Z", "xdigit": "0-9A-Fa-f",
}  # fmt: skip
"""Git has the classes of POSIX, and `pathspec` has not."""


class PathFilter(Struct, frozen=True, omit_defaults=True):
    """Two lists of `.gitignore` lines, without comments, for the paths within a directory.

    A path is selected if `include` is empty or would ignore it, and `exclude` would not.
    An invalid line raises `UsageError`, also when a filter is decoded.
    """

    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    exclude_from_count: Annotated[int, Meta(ge=0, le=2**32)] = 0
    """How many of the first lines of `exclude` are from files. The others were options."""

    def __post_init__(self) -> None:
        _compile_lines(self.include)
        _compile_lines(self.exclude)

    @classmethod
    def from_patterns(
        cls, include: Patterns, exclude: Patterns, exclude_lines: Iterable[str] = ()
    ) -> PathFilter:
        """Build a filter from a user's options and `.gitignore` lines. Raises `UsageError`."""
        # The last match decides, so a `!` in `exclude_lines` cannot undo `exclude`.
        lines = tuple(exclude_lines)
        return cls(_convert_to_lines(include), (*lines, *_convert_to_lines(exclude)), len(lines))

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

    def check_misses(
        self,
        root: PurePath,
        selected: Iterable[str],
        excluded: Collection[str],
        is_root: Callable[[str], bool] = lambda _path: False,
    ) -> None:
        """Raise `UsageError` if an option excludes nothing, but is the path to a file in `root`.

        A shell completes `project/.env`, and tar and rsync understand it.

        Args:
            selected: The paths that this filter has selected in the directory `root`. They may be
                iterated over several times.
            excluded: The paths that it has not. A directory may stand for all that is in it.
            is_root: Tells whether a path leads to `root` under another name.
        """
        for line in self.exclude[self.exclude_from_count :]:
            inner = _strip_root(line, root.name, is_root)
            if not inner or any(_is_ignored((line,), path, True) for path in excluded):
                continue
            meant = next((path for path in selected if _is_ignored((inner,), path, False)), None)
            if meant is not None:
                raise UsageError(
                    f"invalid pattern {line!r}: it matches nothing in {root}, not even {meant!r}",
                    f"write {inner!r} to exclude that, or else remove the pattern",
                )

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


def parse_pattern(text: str, subject: str) -> str:
    """Return the `.gitignore` line that a user has typed, without padding, and with `/` for `./`.

    Raises `UsageError`, which calls the text `subject`, for a rule of rsync. Its files come with
    the same option, and would exclude nothing.
    """
    line = _strip_padding(text)
    if re.match(_RSYNC_RULE, line):
        raise UsageError(
            f"invalid {subject}: it is a rule of rsync",
            "write only the pattern to skip; in a file, a later line !PATTERN makes an exception",
        )
    negation = "!" if line.startswith("!") else ""
    # As in a path, `./a` is `/a`, and `a//b` and `a/./b` are `a/b`.
    return negation + re.sub(r"(^\.)?/(\.?/)*", "/", line.removeprefix(negation))


def is_valid_line(line: str) -> bool:
    with suppress(UsageError):
        _compile_line(line)
        return True
    return False


def _strip_root(line: str, root_name: str, is_root: Callable[[str], bool]) -> str | None:
    """Return the pattern for what `line` names, if that is a path through the root."""
    parts = line.split("/")
    for count, name in enumerate(parts[:-1], 1):
        inner = "/" + "/".join(parts[count:])
        if not name or not inner.strip("*/"):  # Nobody means to skip all of the root.
            continue
        if name == root_name or is_root("/".join(parts[:count])):
            return inner if is_valid_line(inner) else None
    return None


def _strip_padding(text: str) -> str:
    return re.sub(rf"(\\.)|^{_PADDING}+|{_PADDING}+$", r"\1", text)


def _convert_to_lines(patterns: Patterns) -> tuple[str, ...]:
    lines = []
    for text in [patterns] if isinstance(patterns, str) else patterns:
        pattern = _strip_padding(text)
        if pattern.startswith("!"):
            raise UsageError(
                f"invalid pattern: {pattern!r}",
                r"write \! for a literal !, or put exceptions in a file for `exclude_from`",
            )
        if pattern.startswith("#"):
            pattern = "\\" + pattern
        lines.append(parse_pattern(pattern, f"pattern {text!r}"))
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
    glob = re.sub(r"(\\.)| +$", r"\1", line)  # Trailing spaces count only if they are escaped.
    mark = _DIRECTORY_MARK if glob.endswith("/") else _ANY_MARK
    glob = glob.removesuffix("/")
    if glob.endswith("/**"):  # With the mark attached, it would be an ordinary `*`.
        glob += "/*"
    with suppress(ValueError, re.error):
        line.encode()  # A message cannot carry bytes that are not UTF-8.
        GitIgnoreSpecPattern.pattern_to_regex(line)  # The mark would hide a dangling backslash.
        regex, is_positive = GitIgnoreSpecPattern.pattern_to_regex(_expand_classes(glob) + mark)
        if regex is not None and "\0" not in line:
            return re.compile(regex, re.DOTALL), bool(is_positive)
    raise UsageError(
        f"invalid pattern: {line!r}",
        r"write \[ for a literal [, and ? for an unprintable character",
    )


def _expand_classes(glob: str) -> str:
    """Replace each named class inside brackets, such as that of `[[:digit:]_]`."""
    for name, members in _NAMED_CLASSES.items():
        glob = re.sub(rf"(\[[^\]]*?)\[:{name}:\]", rf"\g<1>{members}", glob)
    return glob


ALL_PATHS = PathFilter()
