"""Tests that a `FailingDisk` fails the calls that it should, and no others."""

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.failing_calls.disk import (
    DENIED_ONCE,
    FULL,
    READ_ONLY,
    STALE,
    UNREADABLE,
    FailingDisk,
    Fault,
)

PROGRAM = """
import json, os
from tests.failing_calls.command import send_listener

fd = os.open("disk/file", os.O_RDWR)
send_listener()
errors = {}
for name, call in {
    "elsewhere": lambda: os.mkdir("disk-beside-it"),
    "stat": lambda: os.stat("disk/file"),
    "list": lambda: os.listdir("disk"),
    "read": lambda: os.pread(fd, 1, 0),
    "write": lambda: os.write(fd, b"x"),
    "mkdir": lambda: os.mkdir("disk/directory"),
    "unlink": lambda: os.unlink("disk/file"),
}.items():
    try:
        call()
    except OSError as error:
        errors[name] = error.errno
print(json.dumps(errors))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "position", "failed_calls"),
    [
        (DENIED_ONCE, 1, ["stat"]),
        (DENIED_ONCE, 2, ["list"]),
        (STALE, 2, ["list", "read", "write", "mkdir", "unlink"]),
        (UNREADABLE, 1, ["read"]),
        (FULL, 1, ["write", "mkdir"]),
        (READ_ONLY, 2, ["mkdir", "unlink"]),
    ],
)
def test_disk_fails_only_the_calls_of_its_fault(
    tmp_path: Path, fault: Fault, position: int, failed_calls: list[str]
) -> None:
    (tmp_path / "disk").mkdir()
    (tmp_path / "disk" / "file").write_bytes(b"content")
    disk = FailingDisk(tmp_path / "disk", fault, position)
    ours, theirs = socket.socketpair()
    with ours, disk.arm():
        with theirs:
            process = subprocess.Popen(
                [sys.executable, "-P", "-c", PROGRAM],
                stdin=theirs.fileno(),
                stdout=subprocess.PIPE,
                cwd=tmp_path,
            )
        _, (listener,), _, _ = socket.recv_fds(ours, 64, 1)
        with disk.supervise(listener):
            output, _ = process.communicate()
    assert json.loads(output) == dict.fromkeys(failed_calls, fault.error)
