"""Tests for a source in which a job appends to logs, and rotates and rewrites checkpoints."""

import mmap
import os
import shutil
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from gossipcache import send
from gossipcache.cli.app import main
from gossipcache.errors import PartialFailure
from gossipcache.model.results import HostStatus
from gossipcache.sending.file_version import FileVersion
from gossipcache.sending.sender import capture, open_files
from gossipcache.system.disk import OsDisk
from tests.fakes.hosts import MIB, FakeHosts, create_files, describe, once_in_state

pytestmark = pytest.mark.slow


@pytest.fixture
def run(hosts: FakeHosts) -> Path:
    """Return a run on host `b`, whose link `last` leads to the two shards of `step-2`."""
    run = create_files(hosts.b / "run/step-2", 2, 6 * MIB).parent
    (run / "last").symlink_to("step-2")
    return run


@pytest.fixture
def mirror(hosts: FakeHosts) -> Path:
    """Return its mirror on host `a`, which is at `step-1`."""
    mirror = create_files(hosts.a / "run/step-1", 2, 100).parent
    (mirror / "last").symlink_to("step-1")
    return mirror


def append(path: Path, data: bytes = b"more") -> None:
    with path.open("ab") as file:
        file.write(data)


def once_receiving(action: Callable[[], object]) -> Callable[[HostStatus], None]:
    """Return a progress callback that runs `action` once the first bytes have arrived."""
    run_once = once_in_state("receiving", action)
    return lambda status: run_once(status) if status.done_bytes else None


def mirror_in_part(hosts: FakeHosts, **options: Any) -> tuple[HostStatus, dict[Any, str]]:
    """Mirror the run, and return the host's status and the error code of each file."""
    with pytest.raises(PartialFailure) as caught:
        send(hosts.b / "run", "a:", rsh=hosts.rsh, delete=True, **options)
    (status,) = caught.value.statuses
    assert status.error is None
    return status, {path: error.code for path, error in caught.value.failures.items()}


def list_open_names(directory: Path) -> set[str]:
    paths = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            paths.append(link.readlink())
    return {path.name for path in paths if path.parent == directory}


@pytest.mark.parametrize("kind", ["push", "pull", "copy between hosts"])
def test_checkpoint_survives_its_rotation(
    hosts: FakeHosts, run: Path, mirror: Path, kind: str
) -> None:
    expected = describe(run)

    def rotate() -> None:
        os.link(run / "step-2/00", run / "best")
        shutil.rmtree(run / "step-2")
        create_files(run / "step-2", 2, 100)

    source = str(run) if kind == "push" else "b:run"
    target = str(hosts.a) if kind == "pull" else "a:"
    send(source, target, rsh=hosts.rsh, delete=True, progress=once_in_state("comparing", rotate))
    assert describe(mirror) == expected


def test_most_recent_files_are_open_until_they_are_sent(
    hosts: FakeHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_files, "MAX_OPEN_FILES", 2)
    shards = create_files(tmp_path / "shards", 4, 2 * MIB)
    for name, mtime in {"00": 1, "01": 4, "02": 2, "03": 3}.items():
        os.utime(shards / name, (mtime, mtime))
    held: dict[str, set[str]] = {}

    def record(status: HostStatus) -> None:
        held.setdefault(status.state, list_open_names(shards))

    send(shards, "a:", rsh=hosts.rsh, progress=record)
    assert (held["receiving"], held["done"]) == ({"01", "03"}, set())


@pytest.mark.usefixtures("route")
def test_log_is_extended_by_its_end_and_lets_the_mirror_be_pruned(
    hosts: FakeHosts, run: Path, mirror: Path
) -> None:
    shutil.copytree(run / "step-2", mirror / "step-2")
    (mirror / "log").write_bytes(os.urandom(20 * MIB + 5))
    (run / "log").write_bytes((mirror / "log").read_bytes() + b"a line")
    expected = describe(run)
    progress = once_in_state("comparing", lambda: append(run / "log"))

    status, codes = mirror_in_part(hosts, progress=progress)

    assert describe(mirror) == expected
    assert (status.growing, status.skipped, codes) == (1, 0, {"run/log": "source_growing"})
    assert status.network_bytes < MIB
    send(run, "a:", rsh=hosts.rsh)
    assert describe(mirror) == describe(run)


@pytest.mark.usefixtures("route")
@pytest.mark.parametrize("change", [append, Path.unlink])
def test_incomplete_checkpoint_replaces_neither_the_old_one_nor_its_link(
    hosts: FakeHosts,
    run: Path,
    mirror: Path,
    change: Callable[[Path], None],
    request: pytest.FixtureRequest,
) -> None:
    if change is Path.unlink:  # Otherwise the file would be open already, and arrive.
        request.getfixturevalue("without_capture")
    (run / "best").symlink_to("last/00")
    before = describe(mirror)
    progress = once_in_state("comparing", lambda: change(run / "step-2/01"))

    status, codes = mirror_in_part(hosts, progress=progress)

    assert before.items() <= describe(mirror).items()
    assert (status.deleted, status.undeleted) == (0, 2)
    assert codes.keys() == {"run/step-2/01", "run/last", "run/best"}


@pytest.mark.usefixtures("route")
def test_start_of_a_rewritten_file_does_not_replace_a_whole_one(
    hosts: FakeHosts, run: Path, mirror: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The writer pauses, and goes on only after the sender has found that it has the file open."""
    monkeypatch.setattr("gossipcache.sending.sender.source.MAX_WRITER_PAUSE_S", 600)
    (mirror / "last.pt").write_text("whole")
    has_writer = FileVersion.look_for_writer

    def ask_and_resume(version: FileVersion) -> bool:
        answer = has_writer(version)
        if answer:
            file.write(b"more")
        return answer

    monkeypatch.setattr(FileVersion, "look_for_writer", ask_and_resume)
    with (run / "last.pt").open("wb", buffering=0) as file:
        file.write(b"the start")
        status, codes = mirror_in_part(hosts)

    assert (mirror / "last.pt").read_text() == "whole"
    assert (status.skipped, status.growing, status.undeleted) == (1, 0, 0)
    assert codes == {"run/last.pt": "source_changed"}


@pytest.mark.usefixtures("route")
@pytest.mark.parametrize("disguise", ["growth", "rename"])
def test_rewrite_fails_alone_although_its_stamp_looks_harmless(
    hosts: FakeHosts, mirror: Path, disguise: str
) -> None:
    path = create_files(hosts.b / "run", 1, 24 * MIB) / "00"

    def rewrite() -> None:
        before = path.stat()
        with path.open("r+b") as file:
            if disguise == "growth":
                file.truncate(25 * MIB)
            file.write(os.urandom(24 * MIB))
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))

    _, codes = mirror_in_part(hosts, progress=once_receiving(rewrite), bwlimit=6 * MIB)
    assert codes == {"run/00": "source_changed"}
    assert sorted(os.listdir(mirror)) == ["last", "step-1"]


def test_paths_that_vanish_in_the_scan_or_dangle_are_reported(
    hosts: FakeHosts, run: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (run / "dangling").symlink_to("nowhere")
    list_dir = OsDisk.list_dir

    def list_with_temporary_file(disk: OsDisk, path: Path) -> list[str]:
        return list_dir(disk, path) + (["gone.tmp"] if path == run else [])

    monkeypatch.setattr(OsDisk, "list_dir", list_with_temporary_file)
    _, codes = mirror_in_part(hosts, follow_links=True)
    assert codes.keys() == {"run/gone.tmp", "run/dangling"}
    assert describe(hosts.a / "run/last") == describe(run / "step-2")

    assert main(["send", str(run), "-L", "--to", "a:", "--rsh", hosts.rsh]) == 7
    assert "2 skipped" in capsys.readouterr().out


def test_file_is_not_cut_short_while_its_writer_sleeps(
    hosts: FakeHosts, run: Path, mirror: Path
) -> None:
    (mirror / "last.pt").write_text("whole")
    with (run / "last.pt").open("wb"):
        _, codes = mirror_in_part(hosts)
    assert codes == {"run/last.pt": "source_changed"}
    assert (mirror / "last.pt").read_text() == "whole"


def test_checkpoint_that_is_being_removed_during_the_scan_stays_whole(
    hosts: FakeHosts, mirror: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    step, before = shutil.copytree(mirror / "step-1", hosts.b / "run/step-1"), describe(mirror)
    list_dir = OsDisk.list_dir

    def remove_and_list(disk: OsDisk, path: Path) -> list[str]:
        for file in step.glob("*"):
            file.unlink()
        return list_dir(disk, path)

    monkeypatch.setattr(OsDisk, "list_dir", remove_and_list)
    mirror_in_part(hosts, progress=once_in_state("comparing", step.rmdir))
    assert describe(mirror) == before


@pytest.mark.usefixtures("route")
@pytest.mark.parametrize("is_captured", [True, False])
def test_database_that_changes_as_it_grows_is_not_cut_to_its_old_length(
    hosts: FakeHosts, run: Path, mirror: Path, is_captured: bool, request: pytest.FixtureRequest
) -> None:
    if not is_captured:
        request.getfixturevalue("without_capture")
    sizes = {"small.db": 100, "large.db": 17 * MIB}
    for name, size in sizes.items():
        (run / name).write_bytes(b"1" * size)

    def insert_rows() -> None:
        for name, size in sizes.items():
            with (run / name).open("r+b") as file:
                file.write(b"2" * (size + 1))

    _, codes = mirror_in_part(hosts, progress=once_in_state("comparing", insert_rows))

    arrived = {path.name: path.read_bytes() for path in mirror.glob("*.db")}
    assert arrived == ({"small.db": b"1" * 100} if is_captured else {})
    assert codes["run/large.db"] == "source_changed"


@pytest.mark.parametrize(("old", "expected"), [("1 row", "2 rows"), ("a whole file",) * 2])
def test_file_that_is_open_and_rewritten_replaces_only_a_shorter_copy(
    hosts: FakeHosts, run: Path, mirror: Path, old: str, expected: str
) -> None:
    (mirror / "study.db").write_text(old)
    with (run / "study.db").open("wb", buffering=0) as file:
        file.write(b"2 rows")
        progress = once_in_state("comparing", lambda: os.pwrite(file.fileno(), b"3", 0))
        _, codes = mirror_in_part(hosts, progress=progress)
    assert codes.keys() == {"run/study.db"}
    assert (mirror / "study.db").read_text() == expected


@pytest.mark.usefixtures("route")
def test_file_is_not_torn_by_writes_through_mmap(hosts: FakeHosts, mirror: Path) -> None:
    path = create_files(hosts.b / "run", 1, 24 * MIB) / "00"
    # The rate limit counts compressed bytes. Only random content takes long enough to be rewritten.
    content = path.read_bytes()
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[:] = content  # Later writes to these dirty pages leave the stamp alone.
        time.sleep(capture.MAX_WRITER_PAUSE_S)

        def rewrite() -> None:
            memory[:] = content[::-1]

        _, codes = mirror_in_part(hosts, progress=once_receiving(rewrite), bwlimit=6 * MIB)
    assert codes == {"run/00": "source_changed"}
    assert not (mirror / "00").exists()


@pytest.mark.parametrize("replaced", ["status.json", "last"])
def test_capture_follows_a_replaced_file_but_not_a_replaced_directory(
    hosts: FakeHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, replaced: str
) -> None:
    """Only some files of a new directory may be captured, and must not join the host's old ones."""
    run = create_files(hosts.b / "run/last", 2, 100).parent
    following = create_files(tmp_path / "following/last", 2, 100).parent
    for directory in (run, following):
        (directory / "status.json").write_text(directory.name)
    mirror = create_files(hosts.a / "run/last", 3, 100).parent
    old_checkpoint = describe(mirror / "last")
    hold = open_files.OpenFiles.hold

    def replace_and_hold(*args: Any, **kwargs: Any) -> None:
        if (following / replaced).exists():
            (run / replaced).rename(tmp_path / "old")
            (following / replaced).rename(run / replaced)
        hold(*args, **kwargs)

    monkeypatch.setattr(open_files.OpenFiles, "hold", replace_and_hold)
    if replaced == "last":
        mirror_in_part(hosts)
        assert describe(mirror / "last") == old_checkpoint
    else:
        send(run, "a:", rsh=hosts.rsh, delete=True)
        assert describe(mirror) == describe(run)


def test_restarted_log_and_dangling_link_let_the_mirror_be_pruned(
    hosts: FakeHosts, run: Path, mirror: Path
) -> None:
    (mirror / "last").unlink()
    (mirror / "log").write_text("the first run")
    (run / "log").write_text("anew")
    (run / "dangling").symlink_to("nowhere")
    progress = once_in_state("comparing", lambda: append(run / "log"))

    _, codes = mirror_in_part(hosts, progress=progress, follow_links=True)

    assert codes.keys() == {"run/log", "run/dangling"}
    assert sorted(os.listdir(mirror)) == ["last", "log", "step-2"]


@pytest.mark.parametrize("dry_run", [pytest.param(False, marks=pytest.mark.smoke), True])
def test_empty_source_does_not_empty_its_mirror(
    hosts: FakeHosts, run: Path, mirror: Path, dry_run: bool
) -> None:
    (hosts.b / "scratch/lost+found").mkdir(parents=True)
    only_copy = create_files(hosts.a / "scratch", 2, 100)
    sources = ["b:run", "b:scratch"]

    with pytest.raises(PartialFailure) as caught:
        send(sources, str(hosts.a), rsh=hosts.rsh, delete=True, dry_run=dry_run)

    (status,) = caught.value.statuses
    assert (status.deleted, status.undeleted, list(caught.value.failures)) == (2, 2, ["scratch"])
    assert sorted(os.listdir(only_copy)) == ["00", "01"]
    shutil.rmtree(only_copy)  # As the hint says.
    send(sources, str(hosts.a), rsh=hosts.rsh, delete=True)


def test_empty_source_is_not_blamed_on_the_patterns(hosts: FakeHosts, mirror: Path) -> None:
    (hosts.b / "run").mkdir()
    _, codes = mirror_in_part(hosts, exclude="*.log")
    assert codes.keys() == {"run"}


def test_source_that_loses_its_files_in_a_reboot_does_not_prune_the_mirror(
    hosts: FakeHosts, run: Path, mirror: Path
) -> None:
    (hosts.b / "profile").write_text("echo $$ > pid")
    before = describe(mirror)

    def reboot() -> None:
        os.killpg(int((hosts.b / "pid").read_text()), signal.SIGKILL)
        shutil.rmtree(run)
        create_files(run, 1, 100)  # The job has started from scratch.

    progress = once_receiving(reboot)
    with pytest.raises(PartialFailure) as caught:
        send("b:run", str(hosts.a), rsh=hosts.rsh, delete=True, progress=progress, bwlimit=4 * MIB)

    assert caught.value.failures.keys() == {"run/last", "run/step-2/00", "run/step-2/01"}
    assert before.items() < describe(mirror).items()
