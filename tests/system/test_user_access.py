"""Tests that `may_user_connect` agrees with the kernel."""

import os
import pwd
import struct
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossipcache.system.user_access import may_user_connect

UID, GID = 64_101, 64_102

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")


@pytest.fixture
def path() -> Iterator[Path]:
    """Yield a file of the group `GID`, in a directory that others can reach, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        file = Path(directory, "socket")
        file.touch()
        for item, mode in ((file, 0o660), (file.parent, 0o755)):
            os.chown(item, 0, GID)
            item.chmod(mode)
        yield file


def check_answer(path: Path, groups: list[int], *, expected: bool) -> None:
    identity = {"user": UID, "group": UID, "extra_groups": groups}
    script = 'test -w "$0"; echo $?; read line'
    with subprocess.Popen(  # type: ignore[call-overload]
        ["sh", "-c", script, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, **identity
    ) as process:
        assert (process.stdout.readline() == b"0\n") == expected
        assert may_user_connect(UID, path) == expected


@pytest.mark.parametrize(
    ("directory_mode", "mode", "groups", "expected"),
    [
        (0o755, 0o660, [GID], True),
        (0o750, 0o660, [GID], True),
        (0o755, 0o660, [], False),
        (0o700, 0o660, [GID], False),
        (0o755, 0o640, [GID], False),
        (0o755, 0o666, [], True),
        (0o755, 0o606, [GID], False),
    ],
)
def test_may_user_connect_follows_modes(
    path: Path, directory_mode: int, mode: int, groups: list[int], expected: bool
) -> None:
    path.parent.chmod(directory_mode)
    path.chmod(mode)
    check_answer(path, groups, expected=expected)


def test_may_user_connect_is_false_when_group_bits_are_mask_of_acl(path: Path) -> None:
    # The owner, another user, the group, the mask and the others; see linux/posix_acl_xattr.h.
    entries = [(1, 7, 0), (2, 7, UID + 9), (4, 0, 0), (16, 7, 0), (32, 0, 0)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    try:
        os.setxattr(path.parent, "system.posix_acl_access", acl)
    except OSError:
        pytest.skip("the file system has no ACLs")
    check_answer(path, [GID], expected=False)


def test_may_user_connect_uses_user_database_when_user_has_no_process(path: Path) -> None:
    nobody = pwd.getpwnam("nobody")
    assert not may_user_connect(nobody.pw_uid, path)
    os.chown(path, 0, nobody.pw_gid)
    assert may_user_connect(nobody.pw_uid, path)
    assert not may_user_connect(nobody.pw_uid, path.with_name("missing"))
