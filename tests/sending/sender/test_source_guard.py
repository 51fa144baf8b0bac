"""A source on another machine can choose only the content of DIR/NAME."""

import os
import shlex
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from blake3 import blake3

from gossipcache import send
from gossipcache.errors import Conflict, GossipcacheError, PartialFailure, ProtocolError, TimedOut
from gossipcache.model.results import HostStatus
from gossipcache.sending.sender.source_guard import MAX_RETRIES, LoginGuard
from gossipcache.ssh.messages.send import Feed, FeedMessage, Inventory, Join, Offer, Serve, Start
from gossipcache.system.build import compute_build_id
from tests.fakes import hostile_source, spying_source
from tests.fakes.hosts import MIB, FakeHosts, create_files, describe

pytestmark = pytest.mark.slow

REFUSED = [
    "choose the directory",
    "add delete",
    "start cluster add",
    "feed another login",
    pytest.param("send another name", marks=pytest.mark.smoke),
    "climb out",
    "make the name a symlink",
    "close the directory",
    "write an excluded file",
    "write below an excluded directory",
    "learn a digest outside",
    "set a time",
    "skip countless paths",
    "look up a path outside",
    "start a node",
    "name a file that is not listed",
    "name a file from the end",
    "send a listing that expands",
    "send a huge message",
]


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """Return the directory of the pull, which has a secret, and a checkpoint with links to it."""
    home = tmp_path / "home"
    (home / "ckpt/logs").mkdir(parents=True)
    (home / ".ssh").mkdir()
    (home / ".ssh/id").write_bytes(hostile_source.SECRET)
    (home / "ckpt/mine").write_text("mine")
    (home / "ckpt/link").symlink_to("../.ssh")
    (home / "ckpt/key").symlink_to("../.ssh/id")
    return home


def pull(hosts: FakeHosts, attack: str, to: Path | str, **options: Any) -> None:
    command = shlex.join([sys.executable, hostile_source.__file__, attack])
    (hosts.b / "profile").write_text(f"exec {command}")
    send(options.pop("path", "b:ckpt"), str(to), rsh=hosts.rsh, **options)


def read_loot(hosts: FakeHosts) -> str:
    return (hosts.b / "loot").read_text()


@pytest.mark.parametrize("attack", REFUSED)
def test_attack_is_refused_and_changes_nothing(hosts: FakeHosts, home: Path, attack: str) -> None:
    before = describe(home), home.stat().st_mode
    patterns = {"exclude": ["mine", "logs/"]} if attack != "make the name a symlink" else {}
    with pytest.raises(ProtocolError):
        pull(hosts, attack, home, delete=True, **patterns)
    assert (describe(home), home.stat().st_mode) == before
    assert repr(blake3(hostile_source.SECRET).digest()) not in read_loot(hosts)


@pytest.mark.parametrize(
    ("attack", "option"), [("behave", "dry_run"), ("send a symlink", "follow_links")]
)
def test_source_cannot_drop_option(hosts: FakeHosts, home: Path, attack: str, option: str) -> None:
    with pytest.raises(ProtocolError):
        pull(hosts, attack, home, **{option: True})
    assert not (home / "ckpt/new").exists()


@pytest.mark.parametrize(
    ("attack", "options", "error"),
    [
        ("send another name", {"path": "b:*"}, ProtocolError),
        ("behave", {"path": "b:*.out"}, ProtocolError),
        ("behave", {"as_name": "prod"}, ProtocolError),
        ("replace all with a file", {"exclude": "ckpt"}, ProtocolError),
        ("replace all with a file", {"exclude": "mine"}, Conflict),
    ],
)
def test_source_writes_only_the_requested_names(
    hosts: FakeHosts, home: Path, attack: str, options: dict[str, Any], error: type[Exception]
) -> None:
    before = describe(home)
    with pytest.raises(error):
        pull(hosts, attack, home, delete=True, **options)
    assert describe(home) == before


def test_source_cannot_report_countless_paths(hosts: FakeHosts, home: Path) -> None:
    with pytest.raises(ProtocolError):
        pull(hosts, "report countless paths", home)


@pytest.mark.parametrize("attack", ["write through a link", "learn a digest through a link"])
@pytest.mark.parametrize("delete", [False, True])
def test_source_cannot_follow_link(hosts: FakeHosts, home: Path, attack: str, delete: bool) -> None:
    with suppress(GossipcacheError):
        pull(hosts, attack, home, delete=delete)
    assert describe(home / ".ssh").keys() == {Path("id")}
    assert (home / ".ssh/id").read_bytes() == hostile_source.SECRET
    assert repr(blake3(hostile_source.SECRET).digest()) not in read_loot(hosts)
    assert "Inventory" in read_loot(hosts) or attack == "write through a link"


def test_source_does_not_learn_deleted_names(hosts: FakeHosts, home: Path) -> None:
    pull(hosts, "behave", home, delete=True, verbose=True)
    assert os.listdir(home / "ckpt") == ["new"]
    assert "mine" not in read_loot(hosts)


def test_source_cannot_make_host_serve_its_files(hosts: FakeHosts) -> None:
    with pytest.raises(ProtocolError):
        pull(hosts, "read a file", "a:data")
    assert "Ready" not in read_loot(hosts)


def copy_from_spy(hosts: FakeHosts) -> HostStatus:
    command = shlex.join([sys.executable, spying_source.__file__, "remote", compute_build_id()])
    (hosts.b / "profile").write_text(f"exec {command}")
    (hosts.b / "loot").touch()
    (status,) = send("b:ckpt", "a:.", rsh=hosts.rsh)
    assert (hosts.b / "spied").exists()
    return status


def test_source_cannot_fetch_old_version_from_node(hosts: FakeHosts) -> None:
    old = create_files(hosts.a / "ckpt", 1, 16 * MIB) / "00"
    (hosts.b / "ckpt").mkdir()
    (hosts.b / "ckpt/00").write_bytes(old.read_bytes()[: 15 * MIB] + os.urandom(2 * MIB))
    status = copy_from_spy(hosts)
    assert read_loot(hosts) == ""
    assert status.network_bytes == 2 * MIB


def test_source_cannot_fetch_what_another_has_left(hosts: FakeHosts, tmp_path: Path) -> None:
    def interrupt(status: HostStatus) -> None:
        if status.index == 0 and status.done_bytes >= 4 * MIB:
            raise KeyboardInterrupt

    secret = create_files(tmp_path / "ckpt", 1, 16 * MIB)
    with pytest.raises((KeyboardInterrupt, BaseExceptionGroup)):
        send(secret, ["a:.", "a:other"], rsh=hosts.rsh, bwlimit="8MiB/s", progress=interrupt)
    assert list(hosts.a.glob(".ckpt*/store/content/*"))
    create_files(hosts.b / "ckpt", 1, 16 * MIB)
    copy_from_spy(hosts)
    assert read_loot(hosts) == ""


@pytest.mark.parametrize(
    ("attack", "guess_count"), [("guess single bytes", 2), ("overwrite all but the last byte", 1)]
)
def test_source_cannot_guess_old_version_byte_by_byte(
    hosts: FakeHosts, home: Path, attack: str, guess_count: int
) -> None:
    (home / "ckpt/large").write_bytes(bytes(16 * MIB) + hostile_source.SECRET)
    with pytest.raises(PartialFailure):  # The source ends its stream without the file.
        pull(hosts, attack, home)
    assert read_loot(hosts).count("Found(origin=None)") == guess_count


def test_source_cannot_copy_start_of_file(hosts: FakeHosts, home: Path) -> None:
    with pytest.raises(ProtocolError):
        pull(hosts, "copy the first byte", home)
    assert not (home / "ckpt/prefix").exists()


def test_source_cannot_copy_target_of_hub_link(hosts: FakeHosts, home: Path) -> None:
    (home / ".ssh").rename(home / "ckpt/blobs")
    (home / "ckpt/models--x").mkdir()
    (home / "ckpt/models--x/link").symlink_to("../blobs/id")
    with pytest.raises(ProtocolError):
        pull(hosts, "copy through a Hub link", home, exclude="blobs/")
    assert not (home / "ckpt/new").exists()


@pytest.mark.parametrize("attack", ["never finish the scan", "never report"])
def test_timeout_ends_wait_for_source(hosts: FakeHosts, home: Path, attack: str) -> None:
    with pytest.raises(TimedOut) as caught:
        pull(hosts, attack, home, timeout_s=6)
    assert "timeout_s" in caught.value.hint  # A silent link has another.


def test_source_gets_few_further_logins(hosts: FakeHosts) -> None:
    (hosts.a / "profile").write_text("echo >> logins")
    with pytest.raises(Conflict):
        pull(hosts, "ask for logins", "a:data")
    assert (hosts.a / "logins").read_text() == "\n" * (1 + MAX_RETRIES)


@pytest.mark.parametrize(
    "last",
    [
        Join(b"", (), "old", True),
        Serve("0" * 64, (0,), b""),
        Offer("0" * 64, (), {0: b""}),
    ],
    ids=["tag of the old versions", "serve", "offer before join"],
)
def test_guard_refuses_message_after_start(last: FeedMessage) -> None:
    request = Feed(0, 0, b"data", Inventory({}), is_pull=False)
    guard = LoginGuard(request, {0}, max_failures=1)
    guard.check(hostile_source.DOWNLOAD_FIRST_FILE)
    guard.check(Start())
    with pytest.raises(ProtocolError):
        guard.check(last)
