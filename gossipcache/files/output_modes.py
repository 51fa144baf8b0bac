"""Decide the permissions of an output's entries, and whose existing entries to trust."""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from stat import S_IWGRP, S_IWOTH
from typing import TYPE_CHECKING

from gossipcache.errors import GossipcacheError
from gossipcache.files.dir_handles import DirHandleCache, PathParts
from gossipcache.files.output_options import FileAttributes, OutputOptions
from gossipcache.files.staging_dirs import StagingDirs
from gossipcache.model.modes import get_mask
from gossipcache.system.filesystem import ROOT_UID, DirHandle, FileStat

if TYPE_CHECKING:
    from gossipcache.protocol.listing import FileEntry


class OutputModes:
    """What the umask and the file system of one output allow. Each probe runs at most once.

    Attributes:
        is_own_uid: Returns whether our files have that owner on this file system.
        find_imposed_mode: See `_probe_imposed_mode`.
    """

    def __init__(
        self, dirs: DirHandleCache, staging_dirs: StagingDirs, options: OutputOptions
    ) -> None:
        self._root = dirs.open(())
        self._staging_dirs = staging_dirs
        self._options = options
        self.is_own_uid = cache(self._root.is_own_uid)
        if options.dry_run and self._root.may_impose_modes():
            self.is_own_uid = cache(lambda _: True)  # Finding out would create a file there.
        self.find_imposed_mode = cache(self._probe_imposed_mode)
        self._masks: dict[PathParts, int] = {}
        """The permissions that the umask or the default ACL allows in each directory."""

    def _probe_imposed_mode(self) -> int | None:
        """Return the mode that a file system like exFAT gives every file, or None if it has none.

        Where we may not write, the type of the file system decides, and we assume the worst mode.
        """
        if not self._options.dry_run:
            with suppress(OSError, GossipcacheError):
                probe = self._staging_dirs.ensure(()).write_new("staged-mode", 0o740, b"", None)
                return None if probe.mode == 0o740 else probe.mode
        return 0o777 if self._root.may_impose_modes() else None

    def is_trusted(self, found: FileStat) -> bool:
        """Return whether an entry is ours, or one that only root can change."""
        is_shared = found.kind == "file" and found.mode & (S_IWGRP | S_IWOTH)
        if found.owner == ROOT_UID and not is_shared:
            return True
        return self.is_own_uid(found.owner)

    def choose_mode(
        self,
        parts: PathParts,
        directory: DirHandle,
        attributes: FileAttributes | FileEntry,
        old: FileStat | None,
    ) -> int:
        """Return the mode for the file `parts`, whose parent is open as `directory`.

        The `old` file at that path passes on its permissions. Only the executable bits follow the
        content, and the content's mask removes permissions.
        """
        mask = self._masks.get(parts[:-1])
        if mask is None:
            mask = directory.creation_mode(0o777, self._options.umask)
            self._masks[parts[:-1]] = mask
        mode = mask & _get_allowed_mode(attributes)
        if old is None or old.kind != "file":
            return mode
        old_mode = old.mode & _get_allowed_mode(attributes)
        if attributes.executable and not old_mode & 0o100:
            executable_bits = (old_mode & 0o444) >> 2  # Whoever may read it may run it.
            old_mode |= executable_bits & mask
        # Another user could have planted a file that everybody may write to.
        return old_mode if self.is_own_uid(old.owner) else old_mode & mode


def _get_allowed_mode(attributes: FileAttributes | FileEntry) -> int:
    """Return the permissions that a file may have at most."""
    mode = 0o777 if attributes.executable else 0o666
    return mode & ~get_mask(attributes)


def is_mode_consistent(mode: int, attributes: FileAttributes | FileEntry) -> bool:
    """Return whether `mode` has no special bits, and its permissions suit the content."""
    if mode & ~_get_allowed_mode(attributes):
        return False
    return bool(mode & 0o100) == attributes.executable
