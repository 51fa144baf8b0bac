"""Tests that content never becomes our own state."""

import os
from pathlib import Path

import pytest

from gossipcache import send
from gossipcache.errors import NotPermitted
from gossipcache.files.output_options import OutputOptions
from gossipcache.files.tree_update import TreeUpdate
from gossipcache.protocol.listing import SymlinkEntry, build_listing
from gossipcache.system.disk import OsDisk
from tests.fakes.hosts import FakeHosts, create_files

NAMES = [".a.gossipcache-partial", ".b.GossipCache-Lock", ".gossipcache-0.part"]


@pytest.mark.parametrize("name", NAMES)
def test_update_refuses_content_with_reserved_name(tmp_path: Path, name: str) -> None:
    listing = build_listing([SymlinkEntry(f"run/{name}/owner".encode(), b"/")])
    with pytest.raises(NotPermitted):
        TreeUpdate(OsDisk(), tmp_path, (), listing, OutputOptions(), token="0", known=None)


@pytest.mark.slow
def test_send_neither_copies_nor_deletes_reserved_names(hosts: FakeHosts, tmp_path: Path) -> None:
    for name in NAMES:
        create_files(tmp_path / "run/new" / name, 1, 1)
        create_files(hosts.a / "run" / name, 1, 1)
    send(tmp_path / "run", "a:", rsh=hosts.rsh, delete=True)
    assert set(os.listdir(hosts.a / "run")) == {"new", *NAMES}
    assert not os.listdir(hosts.a / "run/new")


@pytest.mark.slow
@pytest.mark.parametrize("side", ["source", "host"])
def test_delete_spares_and_names_what_looks_like_a_home(
    hosts: FakeHosts, tmp_path: Path, side: str
) -> None:
    run = create_files(tmp_path / "run", 1, 1)
    copy = create_files(hosts.a / "run/old/state", 1, 1)
    home = copy if side == "host" else create_files(run / "old/state", 1, 1)
    (home / "node.key").touch()
    (home / "node.lock").touch()
    warnings: list[str] = []
    send(run, "a:", rsh=hosts.rsh, delete=True, warn=warnings.append)
    assert (copy / "00").exists()
    assert ["old/state" in warning for warning in warnings] == [True]
