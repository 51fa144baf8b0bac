"""Tests for the directory of an unfinished download, which tar may have filled with anything."""

import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from blake3 import blake3

from gossipcache import send
from gossipcache.errors import GossipcacheError
from gossipcache.files.reserved_names import staging_dir_name
from gossipcache.files.scratch import register_scratch
from gossipcache.home.default_home import find_checkout_root, resolve_home
from gossipcache.sending.host.partial import PartialDirectory
from gossipcache.system.disk import OsDirHandle
from tests.fakes.hosts import MIB, FakeHosts, create_files, describe, interrupt_send

pytestmark = pytest.mark.usefixtures("hosts")

NAME = ".model.gossipcache-partial"


@pytest.mark.parametrize("path", ["", "source", "stream", "store", "store/content", "store/index"])
def test_partial_directory_follows_no_link(tmp_path: Path, path: str) -> None:
    thesis = create_files(tmp_path / "thesis/content", 1, 100).parent
    before, link = describe(thesis), tmp_path / NAME / path
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(thesis)
    with closing(PartialDirectory(tmp_path, "model", None)) as partial:
        assert not link.is_symlink()
        assert partial.measure_download() == 0
    assert describe(thesis) == before


def test_partial_directory_is_not_pruned_when_another_user_swaps_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = describe(create_files(tmp_path / NAME, 1, 100))
    # The owner is looked up by name first, and again once the directory is open.
    monkeypatch.setattr(OsDirHandle, "is_owned_by_user", lambda _: False)
    with pytest.raises(GossipcacheError):
        PartialDirectory(tmp_path, "model", None)
    assert describe(tmp_path / NAME) == before


def test_error_of_temporary_node_names_the_real_path(tmp_path: Path) -> None:
    partial = PartialDirectory(tmp_path, "model", None)
    with (
        closing(partial),
        pytest.raises(GossipcacheError) as caught,
        partial.provide_home() as home,
    ):
        (home / "missing").read_bytes()
    assert str(tmp_path / NAME / "missing") in caught.value.message


def list_leftovers(hosts: FakeHosts) -> list[Path]:
    return [path for path in (hosts.a / "data" / NAME).rglob("*") if path.is_file()]


@pytest.mark.slow
@pytest.mark.usefixtures("route")
@pytest.mark.parametrize("make_link", [os.link, os.symlink])
def test_rerun_neither_reads_nor_writes_through_links(
    hosts: FakeHosts, model: Path, make_link: Callable[[Path, Path], None]
) -> None:
    interrupt_send(hosts, model, 4 * MIB, bwlimit=4 * MIB)
    outside = create_files(hosts.a / "outside", 0, 0)
    for path in list_leftovers(hosts):
        make_link(path.rename(outside / path.name), path)
    before = describe(outside)
    [status] = send(model, "a:data", rsh=hosts.rsh)
    assert status.network_bytes >= 20 * MIB
    assert describe(outside) == before
    assert describe(hosts.a / "data/model") == describe(model)


@pytest.mark.slow
@pytest.mark.parametrize("route", ["swarm"], indirect=True)
@pytest.mark.usefixtures("route")
def test_damaged_store_costs_only_a_download(hosts: FakeHosts, model: Path) -> None:
    interrupt_send(hosts, model, 8 * MIB, bwlimit=4 * MIB)
    for path in list_leftovers(hosts):
        with path.open("r+b") as file:
            file.write(b"\r")
    [status] = send(model, "a:data", rsh=hosts.rsh)
    assert status.is_resumed
    assert describe(hosts.a / "data/model") == describe(model)


@pytest.mark.slow
def test_forged_batch_costs_only_a_download(hosts: FakeHosts, tmp_path: Path) -> None:
    model = create_files(tmp_path / "model", 24, MIB // 2)
    interrupt_send(hosts, model, 2 * MIB, bwlimit=4 * MIB)
    for path in list_leftovers(hosts):
        path.write_bytes(blake3(b"forged").digest() + b"forged")
    send(model, "a:data", rsh=hosts.rsh)
    assert describe(hosts.a / "data/model") == describe(model)


def test_finished_file_of_a_killed_run_is_reused(hosts: FakeHosts, tmp_path: Path) -> None:
    finished = create_files(tmp_path / NAME / "stream", 1, 100) / "00"
    with register_scratch(resolve_home(None), tmp_path / "model") as token:
        (note,) = find_checkout_root(resolve_home(None)).rglob(token)
        text = note.read_bytes()
    note.write_bytes(text)  # A kill leaves it behind, without its lock.
    os.link(finished, create_files(tmp_path / staging_dir_name(token), 0, 0) / "staged-0")
    with closing(PartialDirectory(tmp_path, "model", None)):
        assert finished.exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_file_of_another_user_is_not_reused(tmp_path: Path) -> None:
    os.chown(create_files(tmp_path / NAME / "stream", 1, 100) / "00", 12345, 12345)
    with closing(PartialDirectory(tmp_path, "model", None)) as partial:
        assert partial.measure_download() == 0
