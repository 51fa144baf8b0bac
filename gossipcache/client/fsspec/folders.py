"""Create and remove empty folders. As for S3's clients, the empty entry `NAME/` marks one."""

import errno
from contextlib import suppress
from itertools import takewhile

from gossipcache.client.fsspec.contents import ContentFileSystem
from gossipcache.client.fsspec.deletes import delete_name
from gossipcache.client.fsspec.errors import make_member_error, translate_errors
from gossipcache.client.fsspec.paths import check_not_root, join_tag
from gossipcache.errors import QuorumLost, TimedOut
from gossipcache.model.ids import list_parent_names
from gossipcache.requests import ImportRequest
from gossipcache.system.paths import make_os_error


def make_folders(files: ContentFileSystem, path: str) -> None:
    """Mark `path` and its parents, unless they exist. Raises `FileExistsError` for a file."""
    name, tag = files._split(path)
    kind = _find_type(files, name, tag)
    if kind == "file":
        raise make_os_error(errno.EEXIST, path)
    if kind is not None:
        return
    parents = list_parent_names(name)
    missing = list(takewhile(lambda parent: _find_type(files, parent, tag) is None, parents))
    _add_marker(files, name, tag)
    for parent in missing:
        with suppress(PermissionError):  # An invite may allow only the names further down.
            _add_marker(files, parent, tag)


def remove_folder(files: ContentFileSystem, path: str) -> None:
    """Delete the marker of `path`, or raise `OSError` unless that is an empty folder."""
    name, tag = files._split(path)
    check_not_root("delete", name, path)
    try:
        info = files._describe(path)
    except FileNotFoundError:
        return  # A folder without a marker has vanished with its last file.
    if info["type"] == "file":
        raise make_os_error(errno.ENOTDIR, path)
    if files.ls(path):
        raise make_os_error(errno.ENOTEMPTY, path)
    if "digest" in info:  # An empty directory that was imported.
        files.rm(path, recursive=True)
    elif "ETag" in info:
        raise make_member_error("delete", path)
    else:
        delete_name(files, f"{name}/", tag)


def _add_marker(files: ContentFileSystem, name: str, tag: str) -> None:
    """Mark the folder `name`. Any number of callers may do so at once."""
    request = ImportRequest(None, f"{name}/", tag, copies=files._copies, strict=True)
    with translate_errors(join_tag(name, tag)):
        files._connect().import_small(request, b"")


def _find_type(files: ContentFileSystem, name: str, tag: str) -> str | None:
    # Writes go on while listings are incomplete, and a needless marker does no harm.
    with suppress(QuorumLost, TimedOut):
        return files._find_type(join_tag(name, tag))
    return None
