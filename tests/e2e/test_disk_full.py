"""End-to-end tests on full, hung and read-only file systems."""

import errno
import filecmp
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gossipcache import testing
from gossipcache.client.autostart import start_background_node
from gossipcache.errors import NoSpace, NotPermitted
from gossipcache.home.node_lock import read_running_node, wait_until_unlocked
from tests.control import call_api
from tests.e2e.cluster import LIMIT_S, Node, create_cluster, random_file, wait_until

MIB = 2**20
SIZE, DISK = 12 * MIB, 24 * MIB
IN_A_NAMESPACE = ("unshare", "--user", "--map-root-user", "--mount")
MOUNT = f'mount -t tmpfs -o size={DISK} tmpfs "$0" && exec "$@"'


def can_mount(directory: Path) -> bool:
    """Return whether unprivileged users can mount a tmpfs in a user namespace."""
    command = [*IN_A_NAMESPACE, "sh", "-c", MOUNT, str(directory), "true"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def fill_disk(path: Path) -> None:
    with path.open("wb", buffering=0) as file:
        while True:
            file.write(b"x" * 4096)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Mount a small tmpfs that is visible to all processes."""
    directory = tmp_path / "disk"
    directory.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", f"size={DISK}", "tmpfs", str(directory)]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("needs root; tests/node has the same on virtual time")
    yield directory
    subprocess.run(["umount", "--lazy", str(directory)], check=True)


@pytest.mark.slow
def test_node_can_start_export_and_delete_on_full_disk(small_disk: Path, tmp_path: Path) -> None:
    source = random_file(tmp_path / "source", SIZE)
    with create_cluster(small_disk) as cluster:
        node = cluster.add()
        node.import_file(source, "big")
        node.kill()
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            fill_disk(small_disk / "ballast")

        cluster.restart(node)
        node.export("big", tmp_path / "out")
        assert filecmp.cmp(source, tmp_path / "out", shallow=False)
        with pytest.raises(NoSpace, match=str(node.home.path)):
            node.import_file(random_file(tmp_path / "other", MIB), "other")
        node.delete("big")
        node.import_file(tmp_path / "other", "other")
        wait_until(lambda: read_running_node(node.home) is not None, "node.json is written at last")


@pytest.fixture
def freezable_disk(tmp_path: Path) -> Iterator[Path]:
    """Mount an ext4 image, because a tmpfs cannot be frozen."""
    directory = tmp_path / "disk"
    directory.mkdir()
    script = "truncate -s 64M image && mkfs.ext4 -q image && mount -o loop image disk"
    if subprocess.run(
        ["sh", "-c", script], cwd=tmp_path, capture_output=True, check=False
    ).returncode:
        pytest.skip("needs root; tests/node has the same on virtual time")
    yield directory
    subprocess.run(["umount", "--lazy", str(directory)], check=True)


@pytest.mark.slow
def test_pair_works_and_doctor_names_machine_when_its_disk_hangs(
    freezable_disk: Path, tmp_path: Path
) -> None:
    source = random_file(tmp_path / "source", 1000)
    with create_cluster(tmp_path / "nodes") as cluster:
        healthy = cluster.add()
        cluster.directory = freezable_disk
        hung = cluster.add()
        wait_until(lambda: len(healthy.ring("new")["schedulers"]) == 2, "both are on the ring")
        healthy.import_file(source, "old")
        subprocess.run(["fsfreeze", "--freeze", str(freezable_disk)], check=True)
        try:
            assert healthy.import_file(source, "new")["warnings"]
            assert "disk hung" in healthy.run("members").stdout
            for node in (healthy, hung):
                assert f"{hung.name} (its disk is hung)" in node.run("doctor").stdout
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", str(freezable_disk)], check=True)
        wait_until(lambda: not healthy.run("members").stderr, "the machine is back")
        assert not healthy.import_file(source, "later")["warnings"]


def remount(directory: Path, mode: str) -> None:
    subprocess.run(["mount", "-o", f"remount,{mode}", str(directory)], check=True)


@pytest.mark.slow
def test_node_starts_on_read_only_disk_and_writes_after_remount(
    small_disk: Path, tmp_path: Path
) -> None:
    source = random_file(tmp_path / "source", MIB)
    with create_cluster(small_disk) as cluster:
        node = cluster.add()
        node.import_file(source, "old")
        node.kill()
        remount(small_disk, "ro")
        start_background_node(node.home, "background", {"listen": "127.0.0.1:0"})
        try:
            assert [task["name"] for task in node.list()] == ["old"]
            node.export("old", tmp_path / "out")
            with pytest.raises(NotPermitted, match="Read-only"):
                node.import_file(source, "new")
            remount(small_disk, "rw")
            node.import_file(source, "new")
        finally:
            call_api(node.client, "POST", "/v1/stop")
            assert wait_until_unlocked(node.home, LIMIT_S)


@pytest.mark.slow
def test_export_bypasses_full_store(
    tmp_path: Path,
) -> None:
    if not can_mount(tmp_path):
        pytest.skip("users of this machine may not mount; tests/node has the same on virtual time")
    output = tmp_path / "out" / "file"
    output.parent.mkdir()
    with create_cluster(tmp_path / "nodes") as cluster:
        (seed,) = cluster.start(1)
        source = random_file(tmp_path / "source", SIZE)
        seed.import_file(source, "big")

        small = cluster.create_node()
        small.home.prepare()
        store = small.home.path / "store"
        store.mkdir()
        small.spawn(seed.address, prefix=(*IN_A_NAMESPACE, "sh", "-c", MOUNT, str(store)))
        small.await_ready()
        small.expect_members(2)
        # The tmpfs is only mounted in the node's namespace, so reach it through /proc.
        ballast = Path(f"/proc/{small.pid}/root{store}/ballast")
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            fill_disk(ballast)
        assert small.export("big", output)["warnings"]
        assert filecmp.cmp(source, output, shallow=False)
        assert list(output.parent.iterdir()) == [output]
        assert small.list() == []

        ballast.unlink()
        assert not small.export("big", output, overwrite=True)["warnings"]
        assert [task["name"] for task in small.list()] == ["big"]


def export_to_fd(node: Node, cid: str, path: Path) -> dict[str, Any]:
    """Export a task to `path` through an open file descriptor."""
    with path.open("wb") as file:
        return node.export(cid, Path(f"/dev/fd/{file.fileno()}"))


@pytest.mark.slow
def test_stream_export_is_identical_when_store_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    temporary, directory = tmp_path / "tmp", tmp_path / "folder"
    (directory / "sub" / "empty").mkdir(parents=True)
    temporary.mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    random_file(directory / "sub" / "large", MIB + 1)
    random_file(directory / "sub.run", 100).chmod(0o755)
    (directory / "nothing").touch()
    (directory / "link").symlink_to("sub/large")
    with create_cluster(tmp_path / "nodes") as cluster:
        seed, full = cluster.add(), cluster.add("--quota", "1")
        full.expect_members(2)
        seed.import_file(directory / "sub" / "large", "file")
        seed.import_file(directory, "folder")
        for cid, size in (("file", MIB + 1), ("folder", MIB + 101)):
            assert not export_to_fd(seed, cid, tmp_path / "expected")["warnings"]
            done = export_to_fd(full, cid, tmp_path / "out")
            assert filecmp.cmp(tmp_path / "expected", tmp_path / "out", shallow=False)
            assert done["size"] == size
            assert done["warnings"]
        assert full.list() == []
    assert list(temporary.iterdir()) == []


@pytest.mark.slow
def test_gc_evicts_only_spare_copy_when_disk_is_below_min_free(tmp_path: Path) -> None:
    source = random_file(tmp_path / "source", MIB)
    # No disk is 100% free, so the threshold applies on every machine.
    with testing.cluster(nodes=2, settings={"store.min_free": "100%"}) as (one, two):
        one.import_file(source, "spare")
        two.import_file(random_file(tmp_path / "other", MIB + 1), "last")
        two.export("spare", tmp_path / "out")

        def keeps_only_last_copy() -> bool:
            call_api(two.client, "POST", "/v1/gc", body={}, timeout_s=LIMIT_S)
            return [task.name for task in two.list(local=True)] == ["last"]

        wait_until(keeps_only_last_copy, "the spare copy is evicted")
