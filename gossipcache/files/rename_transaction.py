"""Rename staged entries into place, in a way that can be undone.

This is the last step of `atomic_write`.
"""

import errno
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import PurePath

from gossipcache.errors import Conflict, GossipcacheError
from gossipcache.files.dir_handles import DirHandleCache, PathParts
from gossipcache.files.output_options import OutputOptions
from gossipcache.system.accelerators import is_refusal
from gossipcache.system.chunks import CHUNK_BYTES, has_same_bytes, read_chunks
from gossipcache.system.filesystem import Disk, DiskFile, FileStat
from gossipcache.system.os_errors import failed_call, suppress_failed_call

FILE_EXISTS_HINT = "add `overwrite=True` to replace it, or choose another output path"


@dataclass(eq=False)
class RenameTransaction:
    """A series of renames from staging to the destination that can be rolled back."""

    disk: Disk
    dirs: DirHandleCache
    options: OutputOptions

    def __post_init__(self) -> None:
        self._our_inodes: dict[PathParts, int] = {}
        """The inode number of each entry that we moved."""
        self._new: dict[PathParts, None] = {}
        self._exchanged: list[tuple[PathParts, PathParts]] = []
        self._mounted: list[tuple[PathParts, PathParts]] = []
        self._displaced: list[tuple[PathParts, PathParts]] = []

    def displace(self, target: PathParts, staged: PathParts) -> None:
        """Move the entry at `target`, if there is one, into a staging directory."""
        with suppress(FileNotFoundError):
            self.dirs.rename(target, staged, "new")
            self._displaced.append((staged, target))

    def move(self, staged: PathParts, target: PathParts) -> None:
        """Rename `staged` to `target`, merging directories. Raises `Conflict`."""
        source, directory = self.dirs.open(staged[:-1]), self.dirs.open(target[:-1])
        ours = source.stat(staged[-1])
        if ours is None:
            path = self.dirs.locate(staged)
            raise Conflict(f"temporary file {path} was removed by another process", "try again")
        self._our_inodes[target] = ours.inode
        with suppress(FileExistsError):
            source.rename(staged[-1], directory, target[-1], "new")
            self._new[target] = None
            return
        theirs = directory.stat(target[-1])
        if theirs is None:  # It was removed just after our rename failed.
            self.move(staged, target)
        elif ours.kind == theirs.kind == "directory":
            # A concurrent export created this directory, so merge our files into it.
            for name in self.dirs.open(staged).list_names():
                self.move((*staged, name), (*target, name))
        elif self.options.overwrite and _is_replaceable(ours, theirs):
            # Sync first, or a power failure could persist the rename but not the data, losing both
            # the old and the new file.
            self.dirs.sync_entry(staged, ours.kind)
            self._replace(staged, target)
        elif not self._is_duplicate(staged, target, ours, theirs):
            raise make_file_exists_error(self.dirs.locate(target))
        elif self.options.sync:
            self.dirs.sync_entry(target, theirs.kind)

    def _is_duplicate(
        self, staged: PathParts, target: PathParts, ours: FileStat, theirs: FileStat
    ) -> bool:
        """Return whether a concurrent export has just put the same file or symlink in place."""
        if replace(theirs, inode=ours.inode, mtime_ns=ours.mtime_ns) != ours:
            return False
        if ours.kind == "link":
            links = self.dirs.locate(staged), self.dirs.locate(target)
            return len(set(map(self.disk.read_symlink, links))) == 1
        with (
            closing(self.dirs.open_file(staged, "read")) as file,
            closing(self.dirs.open_file(target, "read")) as other,
        ):
            return has_same_bytes(file, other, 0, ours.size)

    def _replace(self, staged: PathParts, target: PathParts) -> None:
        try:
            self.dirs.rename(staged, target, "exchange")
        except failed_call() as error:
            if error.errno == errno.EBUSY:
                self._mounted.append((staged, target))
            elif is_refusal(error):
                self.dirs.rename(staged, target, "replace")
            else:
                raise
            return
        self._exchanged.append((staged, target))
        replaced = self.dirs.stat(staged)
        if replaced is not None and replaced.kind in ("directory", "other"):
            raise make_file_exists_error(self.dirs.locate(target))

    def overwrite_mount_points(self) -> None:
        """Overwrite bind-mounted target files in place, because they cannot be renamed over.

        Call this last, since it cannot be rolled back.
        """
        for staged, target in self._mounted:
            with (
                closing(self.dirs.open_file(staged, "read")) as content,
                closing(self.dirs.open_file(target, "write")) as file,
            ):
                overwrite_in_place(content, file, sync=self.options.sync)

    def roll_back(self, created: Iterable[PathParts]) -> None:
        """Restore replaced files and remove new ones, on a best-effort basis."""
        for staged, target in reversed(self._exchanged):
            with suppress_failed_call(GossipcacheError):
                if self._is_own_entry(target):
                    self.dirs.rename(staged, target, "exchange")
        # Remove entries individually, since other programs may have added files to our directories.
        for parts in reversed(list(created)):
            if any(parts[:length] in self._new for length in range(1, len(parts) + 1)):
                with suppress_failed_call(GossipcacheError):
                    if self._is_own_entry(parts):
                        self.dirs.remove(parts)
        for staged, target in self._displaced:
            with suppress_failed_call(GossipcacheError):
                self.dirs.rename(staged, target, "new")

    def _is_own_entry(self, target: PathParts) -> bool:
        """Return whether `target` is still the entry that we wrote."""
        file_stat = self.dirs.stat(target)
        return (
            file_stat is not None
            and self._our_inodes.get(target, file_stat.inode) == file_stat.inode
        )


def overwrite_in_place(content: DiskFile, file: DiskFile, *, sync: bool) -> None:
    """Overwrite `file` with `content`.

    If there is not enough space, `NoSpace` is raised before any data is changed. So is `Conflict`
    if the file has other names, one of which may be in the store or an imported original.
    """
    if file.stat().links > 1:
        raise Conflict(
            "cannot overwrite the output in place: it has other hard links",
            "choose another output path",
        )
    size, offset = content.size(), 0
    file.allocate(max(size, file.size()))
    for chunk in read_chunks(content, 0, size, memoryview(bytearray(CHUNK_BYTES))):
        file.write_at(offset, chunk)
        offset += len(chunk)
    file.truncate(size)
    if sync:
        file.sync()


def make_file_exists_error(target: PurePath) -> Conflict:
    return Conflict(f"{target} already exists", FILE_EXISTS_HINT)


def _is_replaceable(ours: FileStat, theirs: FileStat) -> bool:
    kinds = ("file", "link")
    return ours.kind in kinds and theirs.kind in kinds
