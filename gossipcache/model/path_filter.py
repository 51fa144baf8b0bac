"""Select the files of a directory with `--include` and `--exclude` patterns."""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase
from itertools import accumulate

from msgspec import Struct

from gossipcache.errors import UsageError

Patterns = str | Iterable[str]
"""One glob pattern, or several."""


class PathFilter(Struct, frozen=True, omit_defaults=True):
    """Glob patterns for the paths within a directory.

    A path is selected if it matches an `include` pattern, or there are none, and no `exclude`
    pattern. A pattern without a slash matches a name at any depth, and one with a slash matches
    from the root. `*` also matches slashes. Matching a directory matches everything in it.
    """

    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()

    @classmethod
    def from_patterns(cls, include: Patterns, exclude: Patterns) -> PathFilter:
        return cls(
            (include,) if isinstance(include, str) else tuple(include),
            (exclude,) if isinstance(exclude, str) else tuple(exclude),
        )

    @property
    def has_patterns(self) -> bool:
        return bool(self.include or self.exclude)

    def is_selected(self, path: str) -> bool:
        is_included = not self.include or _matches_any(path, self.include)
        return is_included and not self.is_excluded(path)

    def is_excluded(self, path: str) -> bool:
        return bool(self.exclude) and _matches_any(path, self.exclude)

    def check_applicable(self, name: str, *, is_directory: bool) -> None:
        """Raise `UsageError` if there are patterns, but `name` is not a directory."""
        if self.has_patterns and not is_directory:
            raise UsageError(
                f"cannot select files in {name}: it is not a directory",
                "omit --include and --exclude",
            )


ALL_PATHS = PathFilter()


def _matches_any(path: str, patterns: Iterable[str]) -> bool:
    names = path.split("/")
    prefixes = list(accumulate(names, "{}/{}".format))
    for pattern in patterns:
        candidates = prefixes if "/" in pattern.rstrip("/") else names
        glob = pattern.removeprefix("./").strip("/")
        if any(fnmatchcase(candidate, glob) for candidate in candidates):
            return True
    return False
