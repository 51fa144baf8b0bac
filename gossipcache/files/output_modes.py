"""Decide the permissions of an output's entries, and whose existing entries to trust."""

from functools import cache
from stat import S_IWGRP, S_IWOTH

from gossipcache.errors import GossipcacheError
from gossipcache.files.dir_handles import DirHandleCache, PathParts
from gossipcache.files.output_options import FileAttributes, OutputOptions
from gossipcache.files.staging_dirs import StagingDirs
from gossipcache.model.modes import (
    PRIVATE_MASK,
    Acl,
    extend_mask,
    flatten_acl,
    get_mask,
    has_same_grants,
)
from gossipcache.system.filesystem import ROOT_UID, DirHandle, FileStat
from gossipcache.system.os_errors import suppress_failed_call
lazy from gossipcache.protocol.listing import FileEntry


class OutputModes:
    """What the umask and the file system of one output allow. Each probe runs at most once.

    Attributes:
        is_own_uid: Returns whether our files have that owner on this file system.
        find_imposed_mode: See `_probe_imposed_mode`.
    """

    def __init__(
        self, dirs: DirHandleCache, staging_dirs: StagingDirs, options: OutputOptions
    ) -> None:
        self._dirs = dirs
        self._root = dirs.open(())
        self._staging_dirs = staging_dirs
        self._options = options
        self.is_own_uid = cache(self._root.is_own_uid)
        if options.dry_run and self._root.may_impose_modes():
            self.is_own_uid = cache(lambda _: True)  # Finding out would create a file there.
        self.find_imposed_mode = cache(self._probe_imposed_mode)
        self._defaults: dict[PathParts, tuple[int, Acl]] = {}
        """For each directory, the permissions that it or the umask allows, and its default ACL."""

    def _probe_imposed_mode(self) -> int | None:
        """Return the mode that a file system like exFAT gives every file, or None if it has none.

        Where we may not write, the type of the file system decides, and we assume the worst mode.
        """
        if not self._options.dry_run:
            with suppress_failed_call(GossipcacheError):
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
        if parts[:-1] not in self._defaults:
            allowed = directory.creation_mode(0o777, self._options.umask)
            self._defaults[parts[:-1]] = allowed, directory.read_default_acl()
        allowed, new_acl = self._defaults[parts[:-1]]
        limit = _get_allowed_mode(attributes, new_acl)
        if old is None or old.kind != "file":
            return allowed & limit
        old_acl = self._read_acl(parts, old)
        mode = _carry_over_mode(old.mode, old_acl, new_acl) & limit
        mode &= _get_allowed_mode(attributes, old_acl)  # The old file may be kept, with its ACL.
        if attributes.executable and not mode & 0o100:
            executable_bits = (mode & 0o444) >> 2  # Whoever may read it may run it.
            mode |= executable_bits & allowed & limit
        # Another user could have planted a file that everybody may write to.
        return mode if self.is_own_uid(old.owner) else mode & allowed

    def is_mode_consistent(
        self, parts: PathParts, found: FileStat, attributes: FileAttributes | FileEntry
    ) -> bool:
        """Return whether an existing file has no special bits, and suitable permissions."""
        # Most files have no mask, and then we need not open their directory.
        acl = self._read_acl(parts, found) if get_mask(attributes) else ()
        if found.mode & ~_get_allowed_mode(attributes, acl):
            return False
        return bool(found.mode & 0o100) == attributes.executable

    def _read_acl(self, parts: PathParts, found: FileStat) -> Acl:
        if not found.mode & PRIVATE_MASK:  # An ACL then grants nothing.
            return ()
        return self._dirs.open(parts[:-1]).read_acl(parts[-1])


def _get_allowed_mode(attributes: FileAttributes | FileEntry, acl: Acl) -> int:
    """Return the permissions that a file with `acl` may have at most."""
    mode = 0o777 if attributes.executable else 0o666
    return mode & ~extend_mask(get_mask(attributes), acl)


def _carry_over_mode(mode: int, old_acl: Acl, new_acl: Acl) -> int:
    """Return the mode with which a file that has `new_acl` is no more open than the old one."""
    if has_same_grants(old_acl, new_acl):
        return mode
    denied = ~flatten_acl(mode, old_acl) & PRIVATE_MASK
    return mode & ~extend_mask(denied, new_acl)
