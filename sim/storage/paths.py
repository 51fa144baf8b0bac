"""Path resolution for the simulated disk, with the same errno values as the real system calls."""

import errno
import os
from pathlib import PurePath

from sim.storage.inodes import DirInode, FileInode, Inode, SymlinkInode

MAX_LINKS_FOLLOWED = 16


def lookup(root: DirInode, path: PurePath) -> Inode:
    """Return the inode at `path` without following a symlink in the last component."""
    if path == path.parent:
        return root
    directory, name = lookup_parent(root, path)
    if name not in directory.entries:
        raise make_os_error(errno.ENOENT, path)
    return directory.entries[name]


def lookup_parent(root: DirInode, path: PurePath, followed: int = 0) -> tuple[DirInode, str]:
    """Return the parent directory of `path` and its last component, following symlinks."""
    inode: Inode = root
    parts = path.parts
    for depth in range(1, len(parts) - 1):
        part = parts[depth]
        if not isinstance(inode, DirInode):
            raise make_os_error(errno.ENOTDIR, path)
        if part not in inode.entries:
            raise make_os_error(errno.ENOENT, path)
        inode = inode.entries[part]
        if isinstance(inode, SymlinkInode):
            if followed >= MAX_LINKS_FOLLOWED:
                raise make_os_error(errno.ELOOP, path)
            target = PurePath(os.path.normpath(PurePath(*parts[:depth]) / inode.target))
            inode, _ = lookup_parent(root, target / "-", followed + 1)
    if not isinstance(inode, DirInode):
        raise make_os_error(errno.ENOTDIR, path)
    return inode, path.name


def lookup_file(root: DirInode, path: PurePath) -> FileInode:
    """Return the regular file at `path`."""
    return require_file(lookup(root, path), path)


def require_file(inode: Inode | None, path: PurePath) -> FileInode:
    """Return `inode` if it is a regular file, or raise the matching `OSError` for `path`."""
    if inode is None:
        raise make_os_error(errno.ENOENT, path)
    if isinstance(inode, SymlinkInode):
        raise make_os_error(errno.ELOOP, path)
    if not isinstance(inode, FileInode):
        raise make_os_error(errno.EISDIR, path)
    return inode


def lookup_dir(root: DirInode, path: PurePath) -> DirInode:
    """Return the directory at `path`, following symlinks."""
    inode = lookup(root, path)
    if isinstance(inode, SymlinkInode):
        inode, _ = lookup_parent(root, path / "-")
    if not isinstance(inode, DirInode):
        raise make_os_error(errno.ENOTDIR, path)
    return inode


def check_replaceable(moved: Inode, replaced: Inode | None, path: PurePath) -> None:
    """Raise the same error as rename(2) if `moved` cannot replace `replaced`."""
    if isinstance(replaced, DirInode):
        if not isinstance(moved, DirInode):
            raise make_os_error(errno.EISDIR, path)
        if replaced.entries:
            raise make_os_error(errno.ENOTEMPTY, path)
    elif replaced is not None and isinstance(moved, DirInode):
        raise make_os_error(errno.ENOTDIR, path)


def make_os_error(code: int, path: PurePath) -> OSError:
    """Build an `OSError` for errno `code` and `path`."""
    return OSError(code, os.strerror(code), str(path))
