"""Let one `send` at a time write an output, whichever user runs it.

The lock is flock(2) on `DIR/.NAME.gossipcache-lock`, so it ends with its process. The file
describes its holder. We write only to a file that we have just created, as any other may be a link.

Without flock(2), we cannot tell whether a holder lives. We then take over every file, except that
of another host of our own run.
"""

import errno
import fcntl
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from stat import S_IRUSR, S_IWGRP, S_IWOTH

import msgspec

from gossipcache.errors import NoSpace
from gossipcache.files.reserved_names import LOCK_SUFFIX, derive_reserved_name
from gossipcache.home.file_lock import NO_FLOCK_ERRNOS
from gossipcache.ssh.messages.common import MAX_TEXT_CHARS
from gossipcache.system.disk import OsDisk, OsFile
from gossipcache.system.os_errors import failed_call, suppress_failed_call


class LockHolder(msgspec.Struct, frozen=True):
    """The command that holds a lock. The fields are from its `Compare`."""

    sender: str = "another command"
    run_id: str | None = None
    """None if another user could have forged it."""
    index: int = 0


class OutputLock:
    """The lock of `directory / name`, which is not yet acquired. Always call `close`."""

    def __init__(self, directory: Path, name: str) -> None:
        self._name = derive_reserved_name(name, LOCK_SUFFIX)
        self._directory = OsDisk().open_dir(directory)
        self._file: OsFile | None = None
        self.has_flock = True

    def try_acquire(self, holder: LockHolder) -> bool:
        """Take the lock and return True, unless a living process has it."""
        while self._file is None:
            try:
                self._create(holder)
            except FileExistsError:
                if not self._take_over(holder):
                    return False
        return True

    def _create(self, holder: LockHolder) -> None:
        file = self._directory.create(self._name, 0o644)
        with suppress(NoSpace):
            file.write_at(0, msgspec.json.encode(holder))
            OsDisk().duplicate(file).close()  # NFS and rclone pass a file on only at a close.
        if not self._try_lock(file):  # A rival has taken it for a dead command's, and removes it.
            file.close()
            return
        self._file = file

    def _take_over(self, own: LockHolder) -> bool:
        """Remove the file of a dead command, or else hold it. Return False if it is in use."""
        found = self._directory.stat(self._name)
        if found is None:
            return True
        if found.kind != "file" or not found.mode & S_IRUSR:  # No command has made this.
            self._directory.remove_tree(self._name)
        with suppress(FileNotFoundError), ExitStack() as stack:
            file = stack.enter_context(closing(self._open_existing()))
            if not self._try_lock(file):
                return False
            holder = None if self.has_flock else self.read_holder()
            if holder and holder != own and holder.run_id == own.run_id:
                return False
            try:
                self._directory.remove(self._name)
            except PermissionError:  # In a place like /tmp, only its owner may remove it.
                self._file = file
                stack.pop_all()
        return True

    def _open_existing(self) -> OsFile:
        with suppress(PermissionError):
            return self._directory.open(self._name, "write")
        return self._directory.open(self._name, "read")

    def _try_lock(self, file: OsFile) -> bool:
        try:
            _flock(file.fileno())
        except BlockingIOError:
            return False
        except failed_call() as error:
            if error.errno not in NO_FLOCK_ERRNOS:
                raise
            self.has_flock = False
            time.sleep(0.1)  # A host that has come with us is describing itself, or taking over.
        # A holder removes the file before it lets go, so we may have locked one without a name.
        found = self._directory.stat(self._name)
        return found is not None and found.file_id == file.stat().file_id

    def read_holder(self) -> LockHolder | None:
        """Describe the holder, or return None if it has let go."""
        try:
            with closing(self._directory.open(self._name, "read")) as file:
                found = file.stat()
                holder = msgspec.json.decode(file.read_at(0, MAX_TEXT_CHARS), type=LockHolder)
        except FileNotFoundError:
            return None
        except failed_call(), ValueError, msgspec.DecodeError:
            return LockHolder()
        if found.mode & (S_IWGRP | S_IWOTH) or not self._directory.is_own_uid(found.owner):
            return LockHolder(holder.sender)
        return holder

    def close(self) -> None:
        if self._file is not None:
            with closing(self._file), suppress_failed_call():
                self._directory.remove(self._name)
        self._directory.close()


def _flock(descriptor: int) -> None:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except failed_call() as error:
        if error.errno != errno.EBADF:
            raise
        # NFS grants only a shared lock on a read-only file. That still shows the holder to be dead.
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
