"""Create and read the files and directories that only their owner may see."""

import errno
import json
import os
import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any
lazy import logging
lazy import tempfile

from gossipcache.errors import (
    IntegrityError,
    NotPermitted,
)
from gossipcache.system.os_errors import failed_call, is_failed_call, suppress_failed_call
from gossipcache.system.paths import is_dir, make_os_error, read_if_present
from gossipcache.system.text import decode_typed_text, extract_value

KEY_SEED_BYTES = 32
OWN_HOME_HINT = "use `home` to choose a directory that you own, or run the command as its owner"


def get_user_temp_path() -> str:
    """Return this user's path in a world-writable temporary directory, without creating it."""
    for parent in ("/var/tmp", "/tmp", "/dev/shm"):
        if os.access(parent, os.W_OK | os.X_OK):
            break
    else:
        parent = tempfile.gettempdir()
    return os.path.join(parent, f"gossipcache-{os.geteuid()}")


def require_owned_by_user(directory: str) -> str:
    """Return `directory`, or raise `NotPermitted` if it exists and another user owns it."""
    with suppress(FileNotFoundError):
        if os.lstat(directory).st_uid != os.geteuid():
            raise NotPermitted(f"{directory} belongs to another user", OWN_HOME_HINT)
    return directory


def suggest_chown(path: Path | str | None) -> str | None:
    """Return a hint if `path` is, or lies in, something that root has left in our directory."""
    if path is None:  # Not every `OSError` has a `filename`.
        return None
    entry = Path(path)
    with suppress_failed_call():
        while entry != entry.parent and not os.path.lexists(entry):  # Root's are private.
            entry = entry.parent
        user = os.geteuid()
        if user != 0 and entry.lstat().st_uid == 0 and entry.parent.stat().st_uid == user:
            return f"{entry} belongs to root; run 'sudo chown -hR {user} {shlex.quote(str(entry))}'"
    return None


def make_private_directories(path: Path) -> None:
    """Create `path` and its missing parents with mode 0700, regardless of the umask."""
    if is_dir(path):
        return
    if path != path.parent:
        make_private_directories(path.parent)
    with suppress(FileExistsError):  # We lost a race, or it is a file.
        os.mkdir(path, 0o700)
        os.chmod(path, 0o700)
    if not is_dir(path):
        raise make_os_error(errno.ENOTDIR, str(path))


def open_private_file(path: Path, flags: int) -> int:
    """Open a file without following symlinks, creating it with mode 0600 if it is missing."""
    descriptor = os.open(path, flags | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    if os.fstat(descriptor).st_mode & 0o600 != 0o600:
        with suppress_failed_call():
            os.fchmod(descriptor, 0o600)
    return descriptor


def write_private_file(path: Path, data: bytes | bytearray, *, sync: bool = True) -> None:
    """Write a file atomically, with mode 0600. With `sync`, it is durable too."""
    # The name is random because thread ids repeat across the hosts that share a directory.
    staged = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    descriptor = os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file:
            with suppress(PermissionError):  # Some file systems do not support modes.
                os.fchmod(descriptor, 0o600)
            file.write(data)
            file.flush()
            if sync:
                os.fsync(descriptor)
        os.replace(staged, path)
    except BaseException as error:
        staged.unlink(missing_ok=True)
        if is_failed_call(error):
            error.filename = error.filename or str(path)
        raise
    if not sync:
        return
    with suppress_failed_call():  # Not every directory can be opened or synced.
        directory = os.open(path.parent, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


def read_secret_file(path: Path) -> bytes:
    """Read a secret file, and restrict its mode to 0600.

    Raises `NotPermitted` if it is unreadable, or world-readable with a mode that we cannot change.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except failed_call() as error:
        hint = suggest_chown(path) or "check the file's owner and mode"
        raise NotPermitted(f"cannot read {path}: {error.strerror}", hint) from error
    with os.fdopen(descriptor, "rb") as file:
        if os.fstat(descriptor).st_mode & 0o077:
            _restrict_secret_mode(descriptor, path)
        return file.read(64 * 1024)


def _restrict_secret_mode(descriptor: int, path: Path) -> None:
    # Kubernetes makes all files in a volume group-readable (`fsGroup`) on every mount.
    with suppress_failed_call():
        # With a symlink, another user could make root change the mode of any file.
        if path.lstat().st_uid in (0, os.fstat(descriptor).st_uid):
            os.fchmod(descriptor, 0o600)
    mode = os.fstat(descriptor).st_mode
    if not mode & 0o077:
        warn_once(f"{path} was readable by other users; changed its mode to 600")
    elif mode & 0o004 and path.parent.stat().st_mode & 0o001 and _supports_file_modes(path.parent):
        raise NotPermitted(
            f"refusing to use {path}: it is readable by other users",
            f"run 'chmod 600 {path}'; a Kubernetes secret needs defaultMode 0440 and an fsGroup",
        )
    else:
        warn_once(f"{path} may be readable by other users, and its mode cannot be changed")


def _supports_file_modes(directory: Path) -> bool:
    """Return whether the file system stores per-file modes, rather than one mode for all files."""
    probe = directory / f".mode.{os.getpid()}"
    try:
        descriptor = os.open(probe, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except failed_call():
        return True
    try:
        return not os.fstat(descriptor).st_mode & 0o077
    finally:
        os.close(descriptor)
        probe.unlink(missing_ok=True)


@cache
def warn_once(warning: str) -> None:
    """Log `warning` at most once per process."""
    logging.getLogger("gossipcache.home").warning(warning)


def read_key_seed(path: Path, hint: str) -> bytes:
    """Read the 32-byte seed of a private key.

    Raises `IntegrityError` with `hint` if it is corrupt.
    """
    text = extract_value(decode_typed_text(read_secret_file(path), path))
    with suppress(ValueError):
        seed = bytes.fromhex(text)
        if len(seed) == KEY_SEED_BYTES:
            return seed
    raise IntegrityError(f"invalid key file: {path}", hint)


def read_json_object(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file, or an empty one if the file is missing or corrupt."""
    try:
        fields = json.loads(read_if_present(path))
    except ValueError:
        return {}
    return fields if isinstance(fields, dict) else {}


def write_json_object(path: Path, fields: dict[str, Any]) -> None:
    write_private_file(path, json.dumps(fields).encode())


@contextmanager
def open_log(path: Path) -> Iterator[int]:
    """Open a log for appending, or /dev/null if its disk is read-only."""
    try:
        descriptor = open_private_file(path, os.O_WRONLY | os.O_APPEND)
    except failed_call() as error:
        if error.errno != errno.EROFS:
            raise
        descriptor = os.open(os.devnull, os.O_WRONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
