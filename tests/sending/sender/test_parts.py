"""Tests for what the source sends to hosts that are not empty, and of files that repeat."""

import os
import shutil
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from gossipcache import send
from gossipcache.model.results import SendSummary
from gossipcache.ssh.messages.send import HOST_PORT
from tests.fakes.hosts import MIB, FakeHosts, create_files, describe

pytestmark = pytest.mark.slow


def count_source_mib(hosts: FakeHosts, path: Path, names: str = "ab", **options: Any) -> float:
    """Send `path` to some hosts, check their outputs, and return what the source has sent."""
    summaries: list[SendSummary] = []
    send(path, "data", hosts=list(names), rsh=hosts.rsh, report=summaries.append, **options)
    for name in names:
        assert describe(getattr(hosts, name) / "data" / path.name) == describe(path)
    [summary] = summaries
    assert not summary.separated_hosts
    return summary.source_bytes / MIB


@pytest.mark.parametrize("size_bytes", [MIB // 4, 6 * MIB, 24 * MIB])
def test_equal_content_is_sent_once_but_shares_no_inode(
    hosts: FakeHosts, tmp_path: Path, size_bytes: int
) -> None:
    blobs = create_files(tmp_path / "model/blobs", 48 * MIB // size_bytes, size_bytes)
    shutil.copytree(blobs, tmp_path / "model/snapshot")
    assert count_source_mib(hosts, tmp_path / "model", "a") < 50
    files = filter(Path.is_file, (hosts.a / "data").rglob("*"))
    assert {path.stat().st_nlink for path in files} == {1}


def test_new_name_for_a_file_that_the_host_has_costs_nothing(hosts: FakeHosts, model: Path) -> None:
    send(model, "a:data", rsh=hosts.rsh)
    os.link(model / "weights", model / "latest")
    assert count_source_mib(hosts, model, "a") == 0


def test_scattered_edits_do_not_resend_their_packs(hosts: FakeHosts, tmp_path: Path) -> None:
    dataset = create_files(tmp_path / "dataset", 100, MIB // 2)
    send(dataset, "a:data", rsh=hosts.rsh)
    for path in sorted(dataset.iterdir())[::10]:
        path.write_bytes(os.urandom(MIB // 2))
    assert count_source_mib(hosts, dataset, "a") == 5


def test_packed_large_files_reuse_their_old_versions(hosts: FakeHosts, tmp_path: Path) -> None:
    model = create_files(tmp_path / "model", 16, 16 * MIB + 1)
    send(model, "a:data", rsh=hosts.rsh)
    for path in model.iterdir():
        with path.open("r+b") as file:
            file.write(b"edited")
    assert count_source_mib(hosts, model, "a") <= 2 * 16


def test_send_succeeds_when_the_port_of_the_hosts_is_taken(hosts: FakeHosts, model: Path) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as squatter:
        # Another test may have the port, which serves our purpose too.
        with suppress(OSError):
            squatter.bind(("", HOST_PORT))
        count_source_mib(hosts, model)
