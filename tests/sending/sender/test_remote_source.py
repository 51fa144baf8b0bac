"""Tests for a source on a host: pulls, and copies between hosts."""

import os
import shutil
from pathlib import Path

import pytest

from gossipcache import send
from gossipcache.errors import PartialFailure, UsageError
from gossipcache.model.results import HostStatus, SendSummary
from tests.fakes.hosts import MIB, FakeHosts, count_changes, describe, once_in_state

pytestmark = pytest.mark.slow


@pytest.fixture
def source(hosts: FakeHosts, model: Path) -> Path:
    """Return the model, on host `b`."""
    return Path(shutil.move(model, hosts.b))


@pytest.mark.smoke
def test_pull_fetches_only_what_differs_and_starts_no_node(
    hosts: FakeHosts, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    statuses: list[HostStatus] = []
    send("b:model/", ".", rsh=hosts.rsh, progress=statuses.append)
    assert describe(tmp_path / "model") == describe(source)
    assert "hashing" not in {status.state for status in statuses}

    (tmp_path / "model/extra").touch()
    (tmp_path / "model/mine.log").touch()
    with (source / "weights").open("r+b") as file:
        file.write(b"edit")
    (preview,) = send("b:~/model", ".", rsh=hosts.rsh, delete=True, exclude="*.log", dry_run=True)
    (status,) = send("b:~/model", ".", rsh=hosts.rsh, delete=True, exclude="*.log")
    assert count_changes(preview) == count_changes(status) == (0, 1, 1)
    assert status.network_bytes == MIB
    (tmp_path / "model/mine.log").unlink()
    assert describe(tmp_path / "model") == describe(source)


def test_pull_keeps_times_and_follows_links_on_request(
    hosts: FakeHosts, source: Path, tmp_path: Path
) -> None:
    os.utime(source / "weights", (0, 0))
    send("b:model", str(tmp_path), rsh=hosts.rsh, times=True, follow_links=True)
    assert (tmp_path / "model/weights").stat().st_mtime == 0
    assert not (tmp_path / "model/link").is_symlink()


def test_wildcard_is_expanded_at_the_source(hosts: FakeHosts, source: Path) -> None:
    for name in (".hidden", "$(touch pwned)", "run[1]", "run1"):
        (source / name).touch()
    send(["b:model/*n*", "b:model/ru?"], "a:all", rsh=hosts.rsh, exclude="link")
    assert set(os.listdir(hosts.a / "all")) == {"$(touch pwned)", "run", "run1", "run[1]"}
    send("b:model/run[1]", "a:literal", rsh=hosts.rsh)
    assert os.listdir(hosts.a / "literal") == ["run[1]"]


def test_pull_honours_bwlimit_and_resumes(hosts: FakeHosts, source: Path, tmp_path: Path) -> None:
    def interrupt(status: HostStatus) -> None:
        if status.done_bytes >= 12 * MIB:
            assert status.seconds > 0.5
            raise KeyboardInterrupt

    with pytest.raises((KeyboardInterrupt, BaseExceptionGroup)):
        send("b:model", str(tmp_path), rsh=hosts.rsh, bwlimit="20MiB/s", progress=interrupt)
    (status,) = send("b:model", str(tmp_path), rsh=hosts.rsh)
    assert status.is_resumed
    assert status.network_bytes < 9 * MIB
    assert describe(tmp_path / "model") == describe(source)


def test_pull_leaves_source_alone_when_it_is_the_output(hosts: FakeHosts, source: Path) -> None:
    progress = once_in_state("comparing", (source / "newer").touch)
    (status,) = send("b:model", str(hosts.b), rsh=hosts.rsh, delete=True, progress=progress)
    assert count_changes(status) == (0, 0, 0)
    assert (source / "newer").exists()


@pytest.mark.parametrize("is_pull", [True, False])
def test_file_that_changes_fails_alone(hosts: FakeHosts, source: Path, is_pull: bool) -> None:
    output = hosts.a / "data"
    state = "comparing" if is_pull else "hashing"
    progress = once_in_state(state, lambda: os.truncate(source / "weights", 1))
    with pytest.raises(PartialFailure) as caught:
        send("b:model", str(output) if is_pull else "a:data", rsh=hosts.rsh, progress=progress)
    assert list(caught.value.failures) == ["model/weights"]
    assert sorted(os.listdir(output / "model")) == ["empty", "link", "run", "sub"]


def test_source_sends_one_copy_to_several_hosts(hosts: FakeHosts, source: Path) -> None:
    summaries: list[SendSummary] = []
    send("b:model", ["a:one", "a:two"], rsh=hosts.rsh, bwlimit="20MiB/s", report=summaries.append)
    for directory in ("one", "two"):
        assert describe(hosts.a / directory / "model") == describe(source)
    assert 20 * MIB <= summaries[0].source_bytes < 30 * MIB


@pytest.mark.parametrize(
    ("paths", "hosts_named"),
    [
        (["b:model"], []),
        (["b:missing"], None),
        (["b:missing*"], None),
        (["b:"], None),
        (["b:~"], None),
        (["b:model/.."], None),
        (["b:model", "a:other"], None),
        (["b:model", "/etc/hostname"], None),
    ],
)
def test_send_refuses_unclear_source_or_empty_hosts(
    hosts: FakeHosts, source: Path, tmp_path: Path, paths: list[str], hosts_named: list[str] | None
) -> None:
    with pytest.raises(UsageError):
        send(paths, str(tmp_path / "output"), hosts=hosts_named, rsh=hosts.rsh)
    assert not (tmp_path / "output").exists()
