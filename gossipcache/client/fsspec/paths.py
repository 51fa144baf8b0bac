"""The paths of the fsspec file system, which carry a tag as in `NAME?tag=TAG/MEMBER`."""

import errno
import posixpath
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote

from gossipcache.errors import WrongType
from gossipcache.model.ids import check_not_folder_name, normalize_cid

TAG_MARK_PATTERN = r"\?tag(?:=|%3D)"
TAG_PATTERN = rf"{TAG_MARK_PATTERN}[^/]*"
TAG_HINT = "put a tag into the path, as in gossipcache://NAME?tag=v1"
FileInfo = dict[str, Any]
"""What fsspec's `info` returns: at least a `name`, a `size` and a `type`."""


class ParentPath(str):
    """The folder of a file that fsspec is about to write, which therefore needs no marker.

    `fsspec.open` and mappers pass this to `makedirs` before each write. A marker would cost them
    requests, appear beside the file in the other interfaces, and outlast it.
    """

    __slots__ = ()


def refuse_tag(options: Mapping[str, object]) -> None:
    """Raise `WrongType`. fsspec ignores unknown arguments, so a write would hit another entry."""
    if "tag" in options:
        raise WrongType("invalid argument: tag", TAG_HINT)


def check_file_path(path: str) -> None:
    """Raise `UsageError` for a trailing slash. fsspec drops it, so a file would hide the folder."""
    check_not_folder_name(re.sub(TAG_PATTERN, "", str(path)))


def check_not_root(verb: str, name: str, path: str) -> None:
    """Raise `PermissionError` for an empty name, which is most likely an unset variable."""
    if not name:
        raise PermissionError(errno.EPERM, f"cannot {verb} the root directory", path)


def move_slash_behind_tag(path: Any) -> Any:
    """Spell `DIRECTORY/?tag=v1` so that fsspec sees the slash. A list stays as it is."""
    return re.sub(rf"/({TAG_PATTERN})$", r"\1/", path) if isinstance(path, str) else path


def remove_tags(paths: list[str]) -> list[str]:
    """Return the names as absolute paths. A copy gets the tag of its destination.

    Raises:
        ValueError: If two paths differ only in their tag, so that their copies would collide.
    """
    names = [f"/{split_tag(path)[0]}" for path in paths]
    if len(set(names)) < len(paths):
        raise ValueError("cannot copy several tags of a name to one place\nhint: name each target")
    return names


def join_tag(name: str, tag: str) -> str:
    return f"{name}?tag={quote(tag, safe='')}" if tag else name


def spell_match(name: str, tag: str) -> str:
    """Return the path of a file that a pattern has matched, for a library to take apart.

    `datasets` and others find a file's format at the end of its path, and pyarrow takes a directory
    with an equals sign for a partition. So that sign is escaped if the tag cannot come last.
    """
    if not tag or not posixpath.splitext(name)[1]:
        return join_tag(name, tag)
    first, rest = name.split("/", 1) if "/" in name else ("", name)
    return f"{first}?tag%3D{quote(tag, safe='')}/{rest}"


def split_tag(path: str) -> tuple[str, str]:
    """Split `NAME?tag=TAG/MEMBER` into `NAME/MEMBER` and the tag."""
    name, rest, *_ = *re.split(TAG_MARK_PATTERN, path, maxsplit=1), ""
    name = normalize_cid(name.rstrip("/"))  # Callers compare it with the names that the node lists.
    tag, _, member = rest.partition("/")
    return "/".join(filter(None, (name, member))), unquote(tag)
