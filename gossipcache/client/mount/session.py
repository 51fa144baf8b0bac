"""Prepare a mount point, and serve it until it is unmounted."""

import errno
import os
import shlex
import shutil
import signal
import stat
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path
from typing import Any

lazy import mfusepy

from gossipcache.client.mount.operations import SnapshotOperations
from gossipcache.errors import Conflict, NotPermitted, UsageError
from gossipcache.home.directory import find_existing_ancestor
from gossipcache.system.mounts import find_mount
from gossipcache.system.os_errors import failed_call, suppress_failed_call

DEVICE = Path("/dev/fuse")
SUBTYPE = "gossipcache"
FOREVER_S = 10**9
"""A snapshot never changes, so the kernel may keep every answer."""
MAX_IDLE_THREADS = 10
"""libfuse 3.14 prints a warning about its own default."""
_OTHER_PATH_HINT = "choose an empty directory, or a path that does not exist"
_INSTALL_HINT = "install the package fuse3, for example with 'sudo apt install fuse3'"


def load_fuse() -> Any:
    """Return the class that mounts. Raises `UsageError` that says what to install."""
    try:
        return mfusepy.FUSE
    except ImportError as error:
        raise UsageError(
            "cannot mount: mfusepy is not installed",
            "install gossipcache with its extra, as in: pip install '.[mount]'",
        ) from error
    except OSError as error:  # That of mfusepy has no errno.
        raise UsageError("cannot mount: libfuse is not installed", _INSTALL_HINT) from error


def check_device() -> None:
    """Raise `NotPermitted` unless this user may open the FUSE device, as every mount has to."""
    if not DEVICE.exists():
        raise NotPermitted(
            f"cannot mount: {DEVICE} does not exist",
            "run 'sudo modprobe fuse'; a container needs that device and CAP_SYS_ADMIN",
        )
    if not os.access(DEVICE, os.R_OK | os.W_OK):
        mode = stat.S_IMODE(DEVICE.stat().st_mode)
        raise NotPermitted(
            f"cannot mount: this user may not open {DEVICE}, which has mode {mode:04o}",
            f"ask an administrator to run 'chmod 666 {DEVICE}', or export the directory instead",
        )


@contextmanager
def prepare_mount_point(path: Path) -> Iterator[None]:
    """Make `path` an empty directory. The directories that this creates go after the block."""
    if _has_snapshot_mount(path):
        if not _is_abandoned(path):
            raise Conflict(
                f"cannot mount on {path}: a directory is already mounted there",
                f"choose another path, or run: fusermount3 -u {shlex.quote(str(path))}",
            )
        _unmount_abandoned(path)
    existing = Path(find_existing_ancestor(str(path)))
    _check_mount_point(path, existing)
    try:
        path.mkdir(parents=True, exist_ok=True)
        yield
    finally:
        for directory in takewhile(lambda parent: parent != existing, (path, *path.parents)):
            with suppress_failed_call():  # It was never created, or is in use by now.
                directory.rmdir()


def _check_mount_point(path: Path, existing: Path) -> None:
    """Raise unless we can mount on `path`. `existing` is it, or its nearest existing parent."""
    subject = "it" if existing == path else existing
    if not existing.is_dir():
        raise Conflict(f"cannot mount on {path}: {subject} is not a directory", _OTHER_PATH_HINT)
    # fusermount3 demands write access. Root does without it, and so can cover a read-only disk.
    needs_write_access = existing != path or os.geteuid() != 0
    if needs_write_access and not os.access(existing, os.W_OK | os.X_OK):
        raise NotPermitted(
            f"cannot mount on {path}: {subject} is not writable",
            "choose a directory that you can write to",
        )
    if existing == path and any(path.iterdir()):
        raise Conflict(f"cannot mount on {path}: it is not empty", _OTHER_PATH_HINT)


def _has_snapshot_mount(path: Path) -> bool:
    """Return whether a mount of ours is at `path`. Another, such as a volume, may be covered."""
    mount = find_mount(path)
    if mount is None:
        return False
    return mount.mount_point == str(path) and mount.file_system_type == f"fuse.{SUBTYPE}"


def _is_abandoned(path: Path) -> bool:
    """Return whether the process that served the mount at `path` has died."""
    try:
        os.statvfs(path)  # The kernel could answer a stat(2) from its cache.
    except failed_call() as error:
        return error.errno == errno.ENOTCONN
    return False


def _unmount_abandoned(path: Path) -> None:
    try:
        subprocess.run(["fusermount3", "-u", "-z", "--", path], check=True)
    except (failed_call(), subprocess.CalledProcessError) as error:
        raise Conflict(
            f"cannot mount on {path}: an earlier mount has crashed there",
            "unmount it with 'umount -l'",
        ) from error


def serve(operations: SnapshotOperations, path: Path) -> None:
    """Mount, and return after an unmount, SIGINT, SIGTERM or SIGHUP. Raises `NotPermitted`."""
    # libfuse unmounts on those signals, but only if they have their default action.
    for signum in (signal.SIGTERM, signal.SIGHUP):
        if callable(signal.getsignal(signum)):
            signal.signal(signum, signal.SIG_DFL)
    try:
        load_fuse()(
            operations,
            str(path),
            foreground=True,
            fsname=SUBTYPE,
            subtype=SUBTYPE,
            ro=True,
            noatime=True,
            entry_timeout=FOREVER_S,
            attr_timeout=FOREVER_S,
            negative_timeout=FOREVER_S,
            max_idle_threads=MAX_IDLE_THREADS,
        )
    except RuntimeError as error:  # It is also how libfuse reports a signal.
        if not operations.was_mounted:
            raise _explain_refusal(path) from error


def _explain_refusal(path: Path) -> NotPermitted:
    """Return the error for a failed mount. libfuse prints the cause, but does not return it."""
    if shutil.which("fusermount3") is None:
        return NotPermitted(f"cannot mount on {path}: fusermount3 is not installed", _INSTALL_HINT)
    return NotPermitted(
        f"cannot mount on {path}: the system has refused the mount",
        f"see FUSE's message above; a container needs {DEVICE} and CAP_SYS_ADMIN",
    )
