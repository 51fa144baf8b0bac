"""Tests for `send` to a host on which other users may write to the same directories."""

import os
import struct
from pathlib import Path

import pytest

from gossipcache import send
from gossipcache.errors import NotPermitted, UnsupportedVersion
from gossipcache.model.results import HostStatus
from gossipcache.protocol.blob import LARGE_FILE_BYTES
from tests.fakes.hosts import FakeHosts

OTHER_ID = 12345
PARTIAL_NAME = ".model.gossipcache-partial"

pytestmark = pytest.mark.slow
requires_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")


@pytest.fixture
def model(tmp_path: Path) -> Path:
    model = tmp_path / "model"
    model.mkdir()
    (model / "config").write_text("one")
    (model / "weights").write_bytes(b"x" * LARGE_FILE_BYTES)  # Without it, no node would start.
    return model


@pytest.fixture
def public(hosts: FakeHosts) -> Path:
    """Create a directory like /tmp on the host `a`."""
    public = hosts.a / "public"
    public.mkdir()
    public.chmod(0o1777)
    return public


@pytest.fixture
def private(hosts: FakeHosts) -> Path:
    private = hosts.a / "private"
    private.mkdir()
    (private / "thesis").touch()
    return private


def plant_directory(path: Path) -> None:
    path.mkdir()
    path.chmod(0o777)
    os.chown(path, OTHER_ID, OTHER_ID)


def test_send_replaces_a_symlink_as_partial_directory(
    hosts: FakeHosts, model: Path, public: Path, private: Path
) -> None:
    (public / PARTIAL_NAME).symlink_to(private)
    send(model, "a:public", rsh=hosts.rsh)
    assert os.listdir(private) == ["thesis"]


def test_send_keeps_its_partial_directory_when_a_symlink_replaces_it(
    hosts: FakeHosts, model: Path, public: Path, private: Path
) -> None:
    def swap_when_ready(status: HostStatus) -> None:
        if status.partial_path and not (public / "moved").exists():
            (public / PARTIAL_NAME).rename(public / "moved")
            (public / PARTIAL_NAME).symlink_to(private)

    send(model, "a:public", rsh=hosts.rsh, progress=swap_when_ready)
    assert os.listdir(private) == ["thesis"]
    assert (public / "model/config").read_text() == "one"


@requires_root
def test_send_refuses_a_planted_output(hosts: FakeHosts, model: Path, public: Path) -> None:
    plant_directory(public / "model")
    with pytest.raises(NotPermitted):
        send(model, "a:public", rsh=hosts.rsh)
    assert not os.listdir(public / "model")


@requires_root
def test_send_works_beside_the_partial_directory_of_another_user(
    hosts: FakeHosts, model: Path, public: Path
) -> None:
    plant_directory(public / PARTIAL_NAME)
    before = (public / PARTIAL_NAME).stat()
    send(model, "a:public", rsh=hosts.rsh)
    assert sorted(os.listdir(public)) == [PARTIAL_NAME, "model"]
    assert (public / PARTIAL_NAME).stat().st_ctime_ns == before.st_ctime_ns


@requires_root
def test_send_fails_when_the_output_is_planted_during_the_download(
    hosts: FakeHosts, model: Path, public: Path
) -> None:
    def plant_when_ready(status: HostStatus) -> None:
        if status.partial_path and not (public / "model").exists():
            plant_directory(public / "model")

    with pytest.raises(NotPermitted):
        send(model, "a:public", rsh=hosts.rsh, progress=plant_when_ready)


def share_with_team(directory: Path) -> None:
    """Do what `chgrp`, `chmod g+s` and `setfacl --default --modify group:TEAM:rwx` do."""
    no_id = 2**32 - 1
    entries = [(1, 7, no_id), (4, 5, no_id), (8, 7, OTHER_ID), (16, 7, no_id), (32, 0, no_id)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    os.chown(directory, -1, OTHER_ID)
    directory.chmod(0o2770)
    os.setxattr(directory, "system.posix_acl_default", acl)


def describe_access(path: Path) -> tuple[int, int, list[bytes]]:
    status = path.stat()
    return status.st_gid, status.st_mode, [os.getxattr(path, name) for name in os.listxattr(path)]


@requires_root
@pytest.mark.parametrize("shared", ["data", "data/model"])
def test_files_of_any_size_get_the_group_and_acl_of_their_directory(
    hosts: FakeHosts, model: Path, shared: str
) -> None:
    output = hosts.a / "data/model"
    output.mkdir(parents=True)
    share_with_team(hosts.a / shared)
    (output / "reference").touch()

    send(model, "a:data", rsh=hosts.rsh)

    assert describe_access(output / "weights") == describe_access(output / "reference")
    assert describe_access(output / "config") == describe_access(output / "reference")


@requires_root
def test_send_runs_nothing_from_a_planted_directory(
    hosts: FakeHosts, model: Path, public: Path
) -> None:
    plant_directory(public / "venv")
    command = public / "venv/gossipcache"
    command.symlink_to("/usr/bin/touch")
    with pytest.raises(UnsupportedVersion):
        send(model, "a:data", rsh=hosts.rsh, remote_command=str(command))
    assert not (hosts.a / "remote").exists()


@requires_root
def test_send_names_the_cause_when_command_belongs_to_another_user(
    hosts: FakeHosts, model: Path
) -> None:
    command = hosts.a / "gossipcache"
    command.write_text("#!/bin/sh\ntouch ran")
    command.chmod(0o755)
    os.chown(command, OTHER_ID, OTHER_ID)
    with pytest.raises(UnsupportedVersion, match="another user"):
        send(model, "a:data", rsh=hosts.rsh, remote_command=str(command))
    assert not (hosts.a / "ran").exists()


@pytest.fixture
def venv(hosts: FakeHosts) -> Path:
    """Create `venv/bin/gossipcache` on the host `a`. It is a symlink to a script in `tools`."""
    for name in ("venv/bin", "tools", "shells"):
        (hosts.a / name).mkdir(parents=True)
    (hosts.a / "shells/sh").symlink_to("/bin/sh")
    script = hosts.a / "tools/gossipcache"
    script.write_text(f"#!{hosts.a}/shells/sh\ntouch ran; exit 2")
    script.chmod(0o755)
    (hosts.a / "venv/bin/gossipcache").symlink_to("../../tools/gossipcache")
    return hosts.a / "venv"


def is_run_by_send(hosts: FakeHosts, model: Path, venv: Path) -> bool:
    with pytest.raises(UnsupportedVersion):
        send(model, "a:data", rsh=hosts.rsh, remote_command=str(venv / "bin/gossipcache"))
    return (hosts.a / "ran").exists()


@requires_root
@pytest.mark.parametrize(
    "name", ["venv", "venv/bin/gossipcache", "tools", "tools/gossipcache", "shells", "shells/sh"]
)
def test_send_runs_nothing_when_another_user_owns_part_of_the_path(
    hosts: FakeHosts, model: Path, venv: Path, name: str
) -> None:
    os.lchown(hosts.a / name, OTHER_ID, OTHER_ID)
    assert not is_run_by_send(hosts, model, venv)


@requires_root
@pytest.mark.parametrize(
    ("mode", "group", "is_run"),
    [(0o757, 0, False), (0o775, OTHER_ID, False), (0o775, 0, True), (0o1777, OTHER_ID, True)],
)
def test_send_runs_command_only_when_no_other_user_can_replace_it(
    hosts: FakeHosts, model: Path, venv: Path, mode: int, group: int, is_run: bool
) -> None:
    os.chown(venv, 0, group)
    venv.chmod(mode)
    assert is_run_by_send(hosts, model, venv) == is_run


@pytest.mark.parametrize(
    ("home", "command", "open_directory", "is_run"),
    [
        ("team/lab/alice", "~/run", "team/lab", True),
        ("team/lab/alice/", "~/run", "team/lab", True),
        ("link", "~/run", "team/lab", True),
        ("link", "team/lab/alice/run", "team/lab", True),
        ("link", "~/run", "team/lab/alice", False),
        ("team/lab/alice", "~/../run", "team", False),
        ("team/lab/alice", "team/lab/run", "team", False),
    ],
)
def test_check_of_a_path_ends_at_the_home(
    hosts: FakeHosts, model: Path, home: str, command: str, open_directory: str, is_run: bool
) -> None:
    (hosts.a / "team/lab/alice").mkdir(parents=True)
    (hosts.a / "link").symlink_to("team/lab/alice")
    for name in ("team/lab/run", "team/lab/alice/run"):
        (hosts.a / name).write_text("#!/bin/sh\ntouch ran; exit 2")
        (hosts.a / name).chmod(0o755)
    (hosts.a / open_directory).chmod(0o777)
    (hosts.a / "profile").write_text(f'HOME=$PWD/{home} exec sh -c "$3"')
    with pytest.raises((UnsupportedVersion, NotPermitted)):
        send(model, "a:data", rsh=hosts.rsh, remote_command=command)
    assert (hosts.a / "ran").exists() == is_run
