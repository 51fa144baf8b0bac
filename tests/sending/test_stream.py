"""Tests for the stream inside SSH, which a single host gets."""

import os
import select
import subprocess
import sys
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from blake3 import blake3

from gossipcache import send
from gossipcache.errors import PartialFailure
from gossipcache.model.results import HostStatus, SendSummary
from gossipcache.protocol.listing import FileEntry, build_listing, encode_listing
from gossipcache.sending.sender import stream
from gossipcache.ssh.codec import MessageParser, encode_message
from gossipcache.ssh.messages.common import Failed, Message
from gossipcache.ssh.messages.send import (
    BLOCK_BYTES,
    Batch,
    Block,
    Inventory,
    Prepare,
    Probe,
    hash_batch,
)
from gossipcache.system.build import compute_build_id
from gossipcache.system.compression import compress_block
from tests.fakes.compare import make_compare
from tests.fakes.hosts import MIB, FakeHosts, create_files, describe, interrupt_send, send_to_both

pytestmark = pytest.mark.slow


def send_once(hosts: FakeHosts, path: Path, **options: Any) -> HostStatus:
    (status,) = send(path, "a:data", rsh=hosts.rsh, **options)
    assert describe(hosts.a / "data" / path.name) == describe(path)
    assert os.listdir(hosts.a / "data") == [path.name]
    assert status.done_bytes == status.total_bytes
    return status


def test_single_host_starts_no_node(hosts: FakeHosts, model: Path) -> None:
    statuses: list[HostStatus] = []
    send_once(hosts, model, progress=statuses.append)
    assert "hashing" not in {status.state for status in statuses}
    assert any(0 < status.done_bytes < status.total_bytes for status in statuses)


@pytest.mark.parametrize(("count", "size_bytes"), [(1, 24 * MIB), (2400, 10_000)])
def test_stream_resumes_and_repairs_what_has_arrived(
    hosts: FakeHosts, tmp_path: Path, count: int, size_bytes: int
) -> None:
    model = create_files(tmp_path / "model", count, size_bytes)
    interrupt_send(hosts, model, 16 * MIB)
    damaged = max(hosts.a.glob("data/.*partial/stream/*"), key=os.path.getsize)
    with damaged.open("r+b") as file:
        file.seek(100)
        file.write(b"damage")
    status = send_once(hosts, model)
    assert status.is_resumed
    assert 0 < status.network_bytes <= 11 * MIB


def test_interrupted_stream_resumes_when_rerun_names_more_hosts(
    hosts: FakeHosts, model: Path
) -> None:
    interrupt_send(hosts, model, 14 * MIB)
    first, _ = send_to_both(hosts, model)
    assert first.network_bytes <= 7 * MIB
    assert describe(hosts.a / "data/model") == describe(hosts.b / "data/model") == describe(model)


def test_stream_never_resumes_into_file_with_another_name(hosts: FakeHosts, model: Path) -> None:
    interrupt_send(hosts, model, 4 * MIB)
    (partial,) = hosts.a.glob("data/.*partial/stream/*")
    os.link(partial, hosts.a / "output")
    content = partial.read_bytes()
    send_once(hosts, model)
    assert (hosts.a / "output").read_bytes() == content


def test_stream_resumes_where_all_files_have_one_mode(hosts: FakeHosts, model: Path) -> None:
    interrupt_send(hosts, model, 4 * MIB)
    for path in hosts.a.glob("data/.*partial/**/*"):
        path.chmod(0o777)  # As on exFAT.
    assert send_once(hosts, model).is_resumed


def test_short_stream_reports_progress(hosts: FakeHosts, tmp_path: Path) -> None:
    model = create_files(tmp_path / "model", 1, 3 * MIB)
    statuses: list[HostStatus] = []
    send_once(hosts, model, progress=statuses.append)
    assert any(0 < status.done_bytes < status.total_bytes for status in statuses)


def test_stream_skips_holes_copies_and_unchanged_blocks(hosts: FakeHosts, model: Path) -> None:
    (model / "twin").write_bytes((model / "weights").read_bytes())
    with (model / "sparse").open("wb") as file:
        file.truncate(50 * MIB)
    assert send_once(hosts, model).network_bytes < 21 * MIB
    assert (hosts.a / "data/model/sparse").stat().st_blocks == 0
    with (model / "weights").open("r+b") as file:
        file.seek(5 * MIB)
        file.write(b"edit")
    assert send_once(hosts, model).network_bytes == MIB


def test_file_fails_alone_when_it_changes_during_stream(
    hosts: FakeHosts, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (hosts.a / "profile").write_text("echo >> logins")
    send_chunk = stream.StreamSender._send_chunk

    def change_and_send(*arguments: Any) -> None:
        os.utime(model / "weights")
        send_chunk(*arguments)

    monkeypatch.setattr(stream.StreamSender, "_send_chunk", change_and_send)
    with pytest.raises(PartialFailure) as caught:
        send(model, "a:data", rsh=hosts.rsh)
    assert list(caught.value.failures) == ["model/weights"]
    assert sorted(os.listdir(hosts.a / "data/model")) == ["empty", "link", "run", "sub"]
    assert (hosts.a / "logins").read_text() == "\n"


def test_bwlimit_counts_compressed_bytes(hosts: FakeHosts, tmp_path: Path) -> None:
    model = tmp_path / "model"
    model.mkdir()
    (model / "text").write_text(os.urandom(4 * MIB).hex())
    summaries: list[SendSummary] = []
    status = send_once(hosts, model, bwlimit="4MiB/s", report=summaries.append)
    assert status.network_bytes == 8 * MIB
    assert 4 * MIB < status.wire_bytes < 6 * MIB
    assert summaries[0].seconds > 0.9


# A hostile sender

SMALL, LARGE = 0, 1
LISTING = build_listing(
    [
        FileEntry(b"model/a", 3, False, bytes(32)),
        FileEntry(b"model/b", BLOCK_BYTES, False, bytes(32)),
    ]
)
BLOCK = b"x" * BLOCK_BYTES


@contextmanager
def start_host(directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Start a host, and bring it to the start of a stream with the files of `LISTING`."""
    command = [sys.executable, "-m", "gossipcache", "remote", compute_build_id()]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as host:
        listing = zlib.compress(encode_listing(LISTING))
        write_messages(host, make_compare(bytes(directory), listing))
        read_message(host, Inventory)
        write_messages(host, Prepare((), (SMALL, LARGE), (), 0, streamed=(SMALL, LARGE)))
        try:
            yield host
        finally:
            host.kill()
            assert host.stdin is not None
            with suppress(BrokenPipeError):
                host.stdin.close()


def write_messages(host: subprocess.Popen[bytes], *sent: Message) -> None:
    assert host.stdin is not None
    with suppress(BrokenPipeError):
        host.stdin.writelines(map(encode_message, sent))
        host.stdin.flush()


def read_message(host: subprocess.Popen[bytes], kind: type[Message]) -> Any:
    assert host.stdout is not None
    parser = MessageParser(MIB, is_from_host=True)
    while data := host.stdout.read(1):
        for message, _ in parser.feed(data):
            if isinstance(message, kind):
                return message
    raise AssertionError(f"the host has not sent {kind.__name__}")


BOMB = memoryview(compress_block(b"x" * 64 * MIB) or b"")
ATTACKS: dict[str, tuple[Message, str]] = {
    "false file digest": (Block(LARGE, 0, bytes(32), "plain", memoryview(BLOCK)), "integrity"),
    "false batch digest": (
        Batch((SMALL,), {}, bytes(32), "plain", memoryview(b"abc")),
        "integrity",
    ),
    "block that expands": (
        Block(LARGE, 0, blake3(BLOCK).digest(), "compressed", BOMB),
        "integrity",
    ),
    "block out of order": (Block(LARGE, BLOCK_BYTES, b"", "zeros"), "protocol"),
    "unknown file": (Block(7, 0, b"", "zeros"), "protocol"),
    "unknown original": (Batch((), {SMALL: b"?"}, hash_batch([]), "plain"), "protocol"),
    "huge message": (Block(LARGE, 0, b"", "plain", memoryview(bytes(8 * MIB))), "interrupted"),
}


@pytest.mark.parametrize("attack", ATTACKS)
def test_host_refuses_invalid_chunk(hosts: FakeHosts, attack: str) -> None:
    message, code = ATTACKS[attack]
    with start_host(hosts.a) as host:
        write_messages(host, message)
        assert read_message(host, Failed).code == code
    assert not (hosts.a / "model").exists()


def test_host_stops_reading_when_sender_floods_it(hosts: FakeHosts) -> None:
    """The host cannot answer, because we do not read. It must not queue our messages meanwhile."""
    flood = bytes(encode_message(Probe(bytes(32)))) * 1000
    with start_host(hosts.a) as host:
        assert host.stdin is not None
        os.set_blocking(host.stdin.fileno(), False)
        accepted_bytes, rest = 0, b""
        while accepted_bytes < 32 * MIB and select.select([], [host.stdin], [], 2)[1]:
            count = os.write(host.stdin.fileno(), rest or flood)
            accepted_bytes, rest = accepted_bytes + count, (rest or flood)[count:]
    assert accepted_bytes < 16 * MIB
