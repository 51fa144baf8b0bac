"""The system calls that reach a file system, with the numbers of the kernel's `unistd.h`."""

import platform
from enum import Enum, auto
from typing import NamedTuple


class Effect(Enum):
    """What a call asks of a disk, which decides the faults that it can meet."""

    LOOKUP = auto()
    """It needs only metadata."""
    READ = auto()
    CHANGE = auto()
    """It writes, but needs no space."""
    ALLOCATE = auto()
    CREATE = auto()
    """`ALLOCATE`, unless the path exists. Even a read-only disk then answers EEXIST."""
    OPEN = auto()
    """One of the others, depending on the flags."""


class SystemCall(NamedTuple):
    """How a call uses one file. A call that copies is listed for its source and for its target."""

    name: str
    x86_64: int
    aarch64: int | None
    effect: Effect
    fd: int | None = None
    """The position of the file's descriptor, or of the directory's if there is a `path`."""
    path: int | None = None
    """The position of the path among the arguments."""

    @property
    def number(self) -> int | None:
        """The call's number on this machine, or None if it does not exist here."""
        return {"x86_64": self.x86_64, "aarch64": self.aarch64}[platform.machine()]


SYSTEM_CALLS = (
    SystemCall("fstat", 5, 80, Effect.LOOKUP, fd=0),
    SystemCall("fstatfs", 138, 44, Effect.LOOKUP, fd=0),
    SystemCall("getdents64", 217, 61, Effect.LOOKUP, fd=0),
    SystemCall("flock", 73, 32, Effect.LOOKUP, fd=0),
    SystemCall("stat", 4, None, Effect.LOOKUP, path=0),
    SystemCall("lstat", 6, None, Effect.LOOKUP, path=0),
    SystemCall("statfs", 137, 43, Effect.LOOKUP, path=0),
    SystemCall("access", 21, None, Effect.LOOKUP, path=0),
    SystemCall("readlink", 89, None, Effect.LOOKUP, path=0),
    SystemCall("newfstatat", 262, 79, Effect.LOOKUP, fd=0, path=1),
    SystemCall("statx", 332, 291, Effect.LOOKUP, fd=0, path=1),
    SystemCall("faccessat", 269, 48, Effect.LOOKUP, fd=0, path=1),
    SystemCall("faccessat2", 439, 439, Effect.LOOKUP, fd=0, path=1),
    SystemCall("readlinkat", 267, 78, Effect.LOOKUP, fd=0, path=1),
    SystemCall("read", 0, 63, Effect.READ, fd=0),
    SystemCall("readv", 19, 65, Effect.READ, fd=0),
    SystemCall("pread64", 17, 67, Effect.READ, fd=0),
    SystemCall("preadv", 295, 69, Effect.READ, fd=0),
    SystemCall("preadv2", 327, 286, Effect.READ, fd=0),
    SystemCall("splice", 275, 76, Effect.READ, fd=0),
    SystemCall("copy_file_range", 326, 285, Effect.READ, fd=0),
    SystemCall("sendfile", 40, 71, Effect.READ, fd=1),
    SystemCall("fsync", 74, 82, Effect.CHANGE, fd=0),
    SystemCall("fdatasync", 75, 83, Effect.CHANGE, fd=0),
    SystemCall("syncfs", 306, 267, Effect.CHANGE, fd=0),
    SystemCall("ftruncate", 77, 46, Effect.CHANGE, fd=0),
    SystemCall("fchmod", 91, 52, Effect.CHANGE, fd=0),
    SystemCall("unlink", 87, None, Effect.CHANGE, path=0),
    SystemCall("rmdir", 84, None, Effect.CHANGE, path=0),
    SystemCall("chmod", 90, None, Effect.CHANGE, path=0),
    SystemCall("rename", 82, None, Effect.CHANGE, path=1),
    SystemCall("unlinkat", 263, 35, Effect.CHANGE, fd=0, path=1),
    SystemCall("fchmodat", 268, 53, Effect.CHANGE, fd=0, path=1),
    SystemCall("utimensat", 280, 88, Effect.CHANGE, fd=0, path=1),
    SystemCall("renameat", 264, 38, Effect.CHANGE, fd=2, path=3),
    SystemCall("renameat2", 316, 276, Effect.CHANGE, fd=2, path=3),
    SystemCall("write", 1, 64, Effect.ALLOCATE, fd=0),
    SystemCall("writev", 20, 66, Effect.ALLOCATE, fd=0),
    SystemCall("pwrite64", 18, 68, Effect.ALLOCATE, fd=0),
    SystemCall("pwritev", 296, 70, Effect.ALLOCATE, fd=0),
    SystemCall("pwritev2", 328, 287, Effect.ALLOCATE, fd=0),
    SystemCall("sendfile", 40, 71, Effect.ALLOCATE, fd=0),
    SystemCall("splice", 275, 76, Effect.ALLOCATE, fd=2),
    SystemCall("copy_file_range", 326, 285, Effect.ALLOCATE, fd=2),
    SystemCall("fallocate", 285, 47, Effect.ALLOCATE, fd=0),
    SystemCall("mkdir", 83, None, Effect.CREATE, path=0),
    SystemCall("link", 86, None, Effect.CREATE, path=1),
    SystemCall("symlink", 88, None, Effect.CREATE, path=1),
    SystemCall("mkdirat", 258, 34, Effect.CREATE, fd=0, path=1),
    SystemCall("symlinkat", 266, 36, Effect.CREATE, fd=1, path=2),
    SystemCall("linkat", 265, 37, Effect.CREATE, fd=2, path=3),
    SystemCall("openat", 257, 56, Effect.OPEN, fd=0, path=1),
)
