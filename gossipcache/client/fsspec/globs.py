"""Match fsspec's glob patterns against names, which may have a tag or doubled slashes."""

import re
from typing import Any

from fsspec.spec import AbstractFileSystem

from gossipcache.client.fsspec.paths import (
    TAG_PATTERN,
    FileInfo,
    join_tag,
    move_slash_behind_tag,
    spell_match,
    split_tag,
)


def match_pattern(
    files: AbstractFileSystem, path: str, maxdepth: int | None, **options: Any
) -> Any:
    """Return the result of fsspec's `glob`."""
    _, tag = split_tag(path)
    pattern = re.sub(TAG_PATTERN, "", move_slash_behind_tag(path))
    is_detailed = options.pop("detail", False)
    view = _GlobView(files, tag, merges_slashes="//" not in files._strip_protocol(pattern))
    found = {}
    for match in view.glob(pattern, maxdepth, detail=True, **options).values():
        for info in match.get("spellings", [match]):
            name = (spell_match if info["type"] == "file" else join_tag)(info["name"], tag)
            found[name] = info | {"name": name}
    return found if is_detailed else list(found)


class _GlobView(AbstractFileSystem):  # type: ignore[misc]  # fsspec has no types
    """The names with one tag, under paths that fsspec's patterns can match.

    Those lack the tag, whose `?` is a wildcard. With `merges_slashes`, `out/*` matches `out//b`.
    """

    cachable = False

    def __init__(self, files: AbstractFileSystem, tag: str, *, merges_slashes: bool) -> None:
        super().__init__()
        self._files = files
        self._tag = tag
        self._merges_slashes = merges_slashes
        self._strip_protocol = files._strip_protocol

    def find(self, path: str, **options: Any) -> dict[str, FileInfo]:
        """Return the `spellings` of each path, which are the infos of the names that it has."""
        found: dict[str, FileInfo] = {}
        for info in self._files.find(join_tag(path.rstrip("/"), self._tag), **options).values():
            name = re.sub(TAG_PATTERN, "", info["name"]).lstrip("/")
            key = re.sub("/+", "/", name) if self._merges_slashes else name
            merged = found.setdefault(key, {"type": info["type"], "spellings": []})
            merged["spellings"].append(info | {"name": name})
        return found

    def info(self, path: str, **options: Any) -> FileInfo:
        return {**self._files.info(join_tag(path, self._tag), **options), "name": path}

    def exists(self, path: str, **options: Any) -> bool:
        return bool(self._files.exists(join_tag(path, self._tag), **options))
