"""Create and remove empty folders. As for S3's clients, the empty entry `NAME/` marks one."""

import errno
from contextlib import suppress
from dataclasses import dataclass

from gossipcache.client.fsspec.errors import make_member_error, translate_errors
from gossipcache.client.fsspec.listing import StrictFileSystem
from gossipcache.client.fsspec.paths import join_tag, split_tag
from gossipcache.client.library.cache import Cache
from gossipcache.errors import EntryNotFound, QuorumLost, TimedOut
from gossipcache.model.ids import list_parent_names
from gossipcache.requests import DeleteRequest, ImportRequest, TaskQuery
from gossipcache.system.paths import make_os_error


class ParentPath(str):
    """The folder of a file that fsspec is about to write, which therefore needs no marker.

    `fsspec.open` and mappers pass this to `makedirs` before each write. A marker would cost them
    requests, appear beside the file in the other interfaces, and outlast it.
    """

    __slots__ = ()


@dataclass
class FolderMarkers:
    """Writes and deletes the markers of one file system."""

    files: StrictFileSystem
    cache: Cache
    copies: int | None

    def make_folders(self, path: str) -> None:
        """Mark `path` and its parents, unless they exist. Raises `FileExistsError` for a file."""
        name, tag = split_tag(path)
        kind = self._find_type(name, tag)
        if kind == "file":
            raise make_os_error(errno.EEXIST, path)
        if kind is not None:
            return
        missing_parents = []
        for parent in list_parent_names(name):
            if self._find_type(parent, tag) is not None:
                break
            missing_parents.append(parent)
        self.add(name, tag)
        for parent in missing_parents:
            with suppress(PermissionError):  # An invite may allow only the names further down.
                self.add(parent, tag)

    def remove_folder(self, path: str) -> None:
        """Delete the marker of `path`, or raise `OSError` unless that is an empty folder."""
        name, tag = split_tag(path)
        if not name:  # Most likely an unset variable.
            raise PermissionError(errno.EPERM, "cannot delete the root directory", path)
        try:
            info = self.files.info(path)
        except FileNotFoundError:
            return  # A folder without a marker has vanished with its last file.
        if info["type"] == "file":
            raise make_os_error(errno.ENOTDIR, path)
        if self.files.ls(path):
            raise make_os_error(errno.ENOTEMPTY, path)
        if "digest" in info:  # An empty directory that was imported.
            self.files.rm(path, recursive=True)
        elif "ETag" in info:
            raise make_member_error("delete", path)
        else:
            self.delete(name, tag)

    def add(self, name: str, tag: str) -> None:
        """Mark the folder `name`. Any number of callers may do so at once."""
        if name:
            request = ImportRequest(None, f"{name}/", tag, copies=self.copies, strict=True)
            with translate_errors(join_tag(name, tag)):
                self.cache._start_call(None).import_small(request, b"")

    def delete(self, name: str, tag: str) -> None:
        # Another client may have been faster.
        with translate_errors(join_tag(name, tag)), suppress(EntryNotFound):
            self.cache._delete(DeleteRequest(TaskQuery(f"{name}/", tag), strict=True))

    def _find_type(self, name: str, tag: str) -> str | None:
        # Writes go on while listings are incomplete, and a needless marker does no harm.
        with suppress(FileNotFoundError, QuorumLost, TimedOut):
            return str(self.files.info(join_tag(name, tag))["type"])
        return None
