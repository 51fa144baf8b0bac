"""The disk of a temporary node, whose store reads the user's files in place."""

import dataclasses
import errno
import threading
from collections.abc import Iterable, Mapping
from pathlib import PurePath

from gossipcache.files.stat_cache import has_changed
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import DiskFile, FileId, FileStat, OpenMode


class TemporaryDisk(OsDisk):
    """A disk on which the store can link an `ExternalFile`, for as long as the process lives."""

    def __init__(self) -> None:
        self._external: dict[PurePath, DiskFile] = {}
        self._outputs: dict[PurePath | str, tuple[PurePath, FileStat]] = {}
        """Where each file of the store has gone that `unlink_outputs` has removed."""
        self._outputs_lock = threading.Lock()

    def link(self, existing: DiskFile, new: PurePath) -> None:
        self._external[new] = existing

    def unlink_outputs(self, directory: PurePath, outputs: Mapping[FileId, PurePath]) -> None:
        """Remove the hard links to `outputs` from `directory`, and read those instead.

        Removing a link changes a file's ctime. If we did so only at our exit, the next command
        could take that for an edit.
        """
        for name in self.list_dir(directory):
            path = directory / name
            stat = super().stat(path)
            if stat is not None and stat.file_id in outputs:
                with self._outputs_lock:
                    self._outputs[path] = outputs[stat.file_id], stat
                    super().remove(path)

    def open(self, path: PurePath, mode: OpenMode) -> DiskFile:  # type: ignore[override]
        if path in self._external:
            return self._external[path]
        with self._outputs_lock:
            if path in self._outputs:
                return self._open_output(*self._outputs[path])
            return super().open(path, mode)

    def _open_output(self, path: PurePath, expected: FileStat) -> DiskFile:
        file = super().open(path, "read")
        if has_changed(expected, file.stat()):
            file.close()
            raise OSError(errno.ESTALE, "it has changed", str(path))
        return file

    def stat(self, path: PurePath | str) -> FileStat | None:
        if isinstance(path, PurePath) and path in self._external:
            return self._external[path].stat()
        stat = super().stat(path)
        if path in self._outputs:
            _, stat = self._outputs[path]
        # A download that becomes the output may get another mtime, which the store would take for
        # damage. Whoever reads from it verifies the pieces anyway.
        return stat and dataclasses.replace(stat, mtime_ns=0)

    def remove(self, path: PurePath) -> None:
        self._external.pop(path, None)
        self._outputs.pop(path, None)
        super().remove(path)

    def sync_all(self, paths: Iterable[PurePath | str]) -> None:
        """Do nothing. An export verifies whatever a previous run has left in the store."""
