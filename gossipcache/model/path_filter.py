"""Select the files of a directory with patterns in the syntax of gitignore(5)."""

import re
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate
from pathlib import PurePath

from msgspec import Struct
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
_FOREIGN_SYNTAX = {
    r"^([-+]\S?|--(ex|in)clude\S*|exclude|include)\s|^--(ex|in)clude=": (
        "it is a rule or an option of rsync",
        "write only the pattern to skip; in a file, a later line !PATTERN makes an exception",
    ),
    r"""^["'“‘].*["'”’],?$""": (
        "it is in quotes",
        "remove the quotes, or put a backslash before the first to match them",
    ),
    r"[\n\0]|\r[^\r\]]|(?<!\\),(\s|[.*]|$)|^\*?\.\S+\s+\*?\.": (
        "it is a list of patterns",
        r"give each pattern separately, or write \, to match a comma",
    ),
    r"(?<!\\)\{.*,.*\}": (
        "braces are not expanded",
        r"give each pattern separately, or write \{ to match a brace",
    ),
    r"^\^|^\.\*\\\.|\w\$$": (
        "it is a regular expression",
        "use the wildcards *, ** and ?, as in *.log",
    ),
    r"[\w.:]\\\w|^\.\\|^[^/]*\w\\\*": (
        "a backslash does not separate directories",
        r"use / for that, and \\ to match a backslash",
    ),
    r"^(~|\$HOME|\$PWD|\$\{\w+\})/|(^|/)\.\.(/|$)": (
        "it is no path inside the transferred directory",
        "start from the top of that directory, as in /config/secrets",
    ),
}
"""The cause and the hint for what Git takes literally, so that it would match nothing."""
_LIST_SEPARATOR = r"(?<!\\)(?:[\s;|]|,(?!(?:cover|v)$))+"
"""Common `.gitignore` files have `*.py,cover` for coverage.py, and `*,v` for RCS."""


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

    def check_misses(
        self,
        root: PurePath,
        selected: Iterable[str],
        excluded: Collection[str],
        is_root: Callable[[str], bool] = lambda _path: False,
    ) -> None:
        """Raise `UsageError` if a pattern excludes nothing, but another reading of it would.

        For example, a shell completes `project/.env`, and tar and rsync understand it.

        Args:
            selected: The paths that this filter has selected in the directory `root`. They may be
                iterated over several times.
            excluded: The paths that it has not. A directory may stand for all that is in it.
            is_root: Tells whether a path leads to `root` under another name.
        """
        for line in self.exclude:
            if line.startswith("!"):
                continue
            readings = list(_iter_other_readings(line, root.name, is_root))
            if not readings or any(_is_ignored((line,), path, True) for path in excluded):
                continue
            for reading in readings:
                meant = next(
                    (path for path in selected if _is_ignored((reading,), path, False)), ""
                )
                if meant:
                    raise UsageError(
                        f"invalid pattern {line!r}: it matches nothing in {root}, not even"
                        f" {meant!r}",
                        f"write {reading!r} as a pattern of its own, or else remove the pattern",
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
    escaped = re.sub(r"[\\*?\[{,]|[ $]$", r"\\\g<0>", path)
    printable = "".join(char if char.isprintable() else "?" for char in escaped)
    return f"/{printable}"


def parse_pattern(text: str, subject: str) -> str:
    """Return the `.gitignore` line that a user means. Every typed pattern passes through here.

    Padding and `./` are understood. Raises `UsageError`, which calls the text `subject`, for the
    syntax of another tool: the files that the user meant to skip would be transferred.
    """
    line = _strip_padding(text)
    negation = "!" if line.startswith("!") else ""
    glob = line.removeprefix(negation)
    for syntax, (cause, hint) in _FOREIGN_SYNTAX.items():
        if re.search(syntax, glob):
            raise UsageError(f"invalid {subject}: {cause}", hint)
    # As in a path, `./a` is `/a`, and `a//b` and `a/./b` are `a/b`.
    line = negation + re.sub(r"(^\.)?/(\.?/)*", "/", glob)
    try:
        _compile_line(line)
    except UsageError as error:
        raise UsageError(f"invalid {subject}: it is malformed", error.hint) from None
    return line


def _iter_other_readings(
    line: str, root_name: str, is_root: Callable[[str], bool]
) -> Iterator[str]:
    """Yield what `line` means if it is a list, or a path that starts outside of the root."""
    pieces = re.split(_LIST_SEPARATOR, line)
    if "*" in pieces:  # As in `* copy.*`. Nobody lists other patterns beside that one.
        pieces = []
    for glob in dict.fromkeys([line, *pieces, line.replace("\\", "/")]):
        readings, parts = [re.sub(r"^\./", "/", glob)], glob.split("/")
        for count, name in enumerate(parts[:-1], 1):
            if name and (name == root_name or is_root("/".join(parts[:count]))):
                readings.append("/" + "/".join(parts[count:]))
        for reading in readings:
            # Nobody means to skip all of the root.
            if reading != line and reading.strip("*/") and _is_valid(reading):
                yield reading


def _is_valid(line: str) -> bool:
    with suppress(UsageError):
        return _compile_line(line)[1]
    return False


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
        regex, is_positive = GitIgnoreSpecPattern.pattern_to_regex(glob + mark)
        # `pathspec` would misread a class such as `[[:digit:]]`.
        if regex is not None and not re.search(r"\[:[a-z]+:\]\S*\]", line):
            return re.compile(regex, re.DOTALL), bool(is_positive)
    raise UsageError(
        f"invalid pattern: {line!r}",
        r"write \[ for a literal [, [0-9] for a class, and ? for an unprintable character",
    )


ALL_PATHS = PathFilter()
