"""Let one process decide which system calls of another fail; see seccomp_unotify(2).

The calls are the real ones, whichever library makes them, and threads and children inherit the
filter. It needs Linux 5.5, but no privileges and no compiler.
"""

import ctypes
import fcntl
import os
import platform
import struct
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

SECCOMP_CALL_NUMBERS = {"x86_64": 317, "aarch64": 277}

_PR_SET_NO_NEW_PRIVS = 38
_SECCOMP_SET_MODE_FILTER = 1
_SECCOMP_FILTER_FLAG_NEW_LISTENER = 8
_SECCOMP_RET_ALLOW = 0x7FFF0000
_SECCOMP_RET_USER_NOTIF = 0x7FC00000
_SECCOMP_IOCTL_NOTIF_RECV = 0xC0502100
_SECCOMP_IOCTL_NOTIF_SEND = 0xC0182101
_SECCOMP_USER_NOTIF_FLAG_CONTINUE = 1
_BPF_LOAD, _BPF_JUMP_IF_EQUAL, _BPF_RETURN = 0x20, 0x15, 0x06

_SOCK_FILTER = struct.Struct("HBBI")
_SOCK_FPROG = struct.Struct("HP")
_SECCOMP_NOTIF = struct.Struct("QIIiIQ6Q")
_SECCOMP_NOTIF_RESP = struct.Struct("QqiI")


class Notification(NamedTuple):
    """A system call that waits for an answer."""

    cookie: int
    thread_id: int
    number: int
    arguments: tuple[int, ...]


def install_filter(numbers: Iterable[int]) -> int:
    """Make these calls of this process wait for an answer, and return the listener's descriptor."""
    instructions = [(_BPF_LOAD, 0, 0, 0)]  # `seccomp_data` starts with the number of the call.
    for number in numbers:
        instructions.append((_BPF_JUMP_IF_EQUAL, 0, 1, number))
        instructions.append((_BPF_RETURN, 0, 0, _SECCOMP_RET_USER_NOTIF))
    instructions.append((_BPF_RETURN, 0, 0, _SECCOMP_RET_ALLOW))
    code = ctypes.create_string_buffer(b"".join(_SOCK_FILTER.pack(*each) for each in instructions))
    program = _SOCK_FPROG.pack(len(instructions), ctypes.addressof(code))

    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    listener: int = libc.syscall(
        SECCOMP_CALL_NUMBERS[platform.machine()],
        _SECCOMP_SET_MODE_FILTER,
        _SECCOMP_FILTER_FLAG_NEW_LISTENER,
        program,
    )
    if listener < 0:
        error = ctypes.get_errno()
        raise OSError(error, f"cannot install a seccomp filter: {os.strerror(error)}")
    return listener


def receive_notification(listener: int) -> Notification | None:
    """Return the next call, or None if a signal has interrupted it meanwhile."""
    buffer = bytearray(_SECCOMP_NOTIF.size)
    try:
        fcntl.ioctl(listener, _SECCOMP_IOCTL_NOTIF_RECV, buffer)
    except FileNotFoundError:
        return None
    cookie, thread_id, _flags, number, _arch, _address, *arguments = _SECCOMP_NOTIF.unpack(buffer)
    return Notification(cookie, thread_id, number, tuple(arguments))


def answer_notification(listener: int, notification: Notification, error: int | None) -> None:
    """Make a call fail with the number `error`, or let the kernel run it if that is None."""
    if error is None:
        answer = _SECCOMP_NOTIF_RESP.pack(
            notification.cookie, 0, 0, _SECCOMP_USER_NOTIF_FLAG_CONTINUE
        )
    else:
        answer = _SECCOMP_NOTIF_RESP.pack(notification.cookie, 0, -error, 0)
    with suppress(FileNotFoundError):  # A signal has interrupted the call.
        fcntl.ioctl(listener, _SECCOMP_IOCTL_NOTIF_SEND, answer)
