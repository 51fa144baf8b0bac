"""Tests for hosts that are short of disk space."""

import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from gossipcache import send
from gossipcache.errors import Interrupted, NoSpace, PartialFailure
from gossipcache.model.results import HostStatus
from tests.fakes.hosts import MIB, FakeHosts, create_files, describe, once_in_state, send_to_both

pytestmark = pytest.mark.slow

MountDisk = Callable[[Path, int], Path]
SHARD_BYTES = 17 * MIB


@pytest.fixture
def mount_disk() -> Iterator[MountDisk]:
    """Provide a function that gives a host a directory `data` of some MiB, and returns that."""

    def mount(host: Path, size_mib: int) -> Path:
        disk = host / "data"
        disk.mkdir()
        command = ["mount", "-t", "tmpfs", "-o", f"size={size_mib}m,mode=755", "none", str(disk)]
        if subprocess.run(command, capture_output=True, check=False).returncode:
            pytest.skip("needs root")
        stack.callback(subprocess.check_call, ["umount", "--lazy", str(disk)])
        return disk

    with ExitStack() as stack:
        yield mount


@pytest.fixture
def versions(hosts: FakeHosts, mount_disk: MountDisk, tmp_path: Path) -> tuple[Path, Path]:
    """Return a model that fills the disk of host `a`, and its next version."""
    old = create_files(mount_disk(hosts.a, 40) / "model", 2, SHARD_BYTES)
    return old, create_files(tmp_path / "model", 2, SHARD_BYTES)


def test_dataset_needs_its_size_and_a_fixed_margin(
    hosts: FakeHosts, mount_disk: MountDisk, tmp_path: Path
) -> None:
    dataset = create_files(tmp_path / "dataset", 200, MIB // 2)
    mount_disk(hosts.a, 135)
    send_to_both(hosts, dataset)
    for host in (hosts.a, hosts.b):
        assert describe(host / "data/dataset") == describe(dataset)


def test_streamed_dataset_needs_only_its_size(
    hosts: FakeHosts, mount_disk: MountDisk, tmp_path: Path
) -> None:
    dataset = create_files(tmp_path / "dataset", 40, MIB // 2)
    mount_disk(hosts.a, 21)
    send(dataset, "a:data", rsh=hosts.rsh)
    assert describe(hosts.a / "data/dataset") == describe(dataset)


@pytest.mark.smoke
def test_remove_first_removes_nothing_unless_asked_and_useful(
    hosts: FakeHosts, versions: tuple[Path, Path]
) -> None:
    old, new = versions
    before = describe(old)
    with pytest.raises(NoSpace) as caught:
        send(new, "a:data", rsh=hosts.rsh)
    assert "`remove_first=True`" in caught.value.hint
    send(new, "a:data", rsh=hosts.rsh, remove_first=True, dry_run=True)
    os.link(old / "00", old.parent / "backup")
    with pytest.raises(NoSpace):
        send(new, "a:data", rsh=hosts.rsh, remove_first=True)
    assert describe(old) == before


@pytest.mark.usefixtures("route")
def test_remove_first_mixes_no_versions_and_is_completed_by_a_rerun(
    hosts: FakeHosts, versions: tuple[Path, Path]
) -> None:
    old, new = versions
    (new / "01").rename(new / "renamed")
    (old / "config").write_text("old")
    (new / "config").write_bytes(os.urandom(MIB // 2))

    def interrupt(status: HostStatus) -> None:
        if status.removed_first == 3 and not status.is_final:
            raise Interrupted("interrupted")

    update = partial(send, new, "a:data", rsh=hosts.rsh, delete=True, remove_first=True)
    with pytest.raises(Interrupted):
        update(bwlimit=MIB, progress=interrupt)
    assert describe(old) == {}
    update()
    assert describe(old) == describe(new)


@pytest.mark.parametrize("has_saved_digests", [False, True])
def test_remove_first_spares_the_old_file_when_its_source_changes(
    hosts: FakeHosts, versions: tuple[Path, Path], route: str, has_saved_digests: bool
) -> None:
    old, new = versions
    if has_saved_digests:
        with pytest.raises(NoSpace):
            send(new, "a:data", rsh=hosts.rsh)
    spared = (old / "00").read_bytes()
    last_state_before_removal = "receiving" if route == "swarm" else "comparing"
    truncate = once_in_state(last_state_before_removal, lambda: os.truncate(new / "00", 1))
    with pytest.raises(PartialFailure) as caught:
        send(new, "a:data", rsh=hosts.rsh, remove_first=True, progress=truncate)
    assert [status.removed_first for status in caught.value.statuses] == [1]
    assert (old / "00").read_bytes() == spared
    assert (old / "01").read_bytes() == (new / "01").read_bytes()


def test_remove_first_spares_a_source_that_is_a_symlink_to_the_output(
    hosts: FakeHosts, mount_disk: MountDisk, tmp_path: Path
) -> None:
    weights = mount_disk(hosts.a, 20) / "weights"
    weights.write_bytes(os.urandom(SHARD_BYTES))
    os.chown(weights, 12345, 12345)  # Another user's file is replaced even if it is right.
    (tmp_path / "weights").symlink_to(weights)
    send(tmp_path / "weights", "a:data", rsh=hosts.rsh, remove_first=True)
    assert weights.stat().st_size == SHARD_BYTES


@pytest.mark.usefixtures("route")
def test_remove_first_works_on_a_completely_full_disk(hosts: FakeHosts, tmp_path: Path) -> None:
    disk, image = create_files(hosts.a / "data", 0, 0), tmp_path / "image"
    # Unlike tmpfs, ext4 needs a block for each directory.
    mount = f"mkfs.ext4 -q -m0 -b4096 {image} 40M && mount -o loop {image} {disk}"
    if subprocess.run(mount, shell=True, capture_output=True, check=False).returncode:
        pytest.skip("needs root and a loop device")
    try:
        old = create_files(disk / "model", 1, 24 * MIB)
        new = create_files(tmp_path / "model", 1, SHARD_BYTES)
        (new / "config").write_text("new")
        fill = "for name in 1 2; do dd if=/dev/zero of=$name bs=4k; sync -f .; done; ! mkdir 3"
        subprocess.run(fill, shell=True, cwd=disk, capture_output=True, check=True)
        send(new, "a:data", rsh=hosts.rsh, remove_first=True)
        assert describe(old) == describe(new)
    finally:
        subprocess.check_call(["umount", "--lazy", disk])


def test_remove_first_counts_only_the_holes_that_the_host_keeps(
    hosts: FakeHosts, versions: tuple[Path, Path]
) -> None:
    old, new = versions
    for path in new.iterdir():
        with path.open("wb") as file:
            file.truncate(60 * MIB)
            for offset in range(0, SHARD_BYTES, MIB):
                os.pwrite(file.fileno(), os.urandom(8), offset + MIB // 2)
    send(new, "a:data", rsh=hosts.rsh, remove_first=True)
    assert describe(old) == describe(new)
