"""Tests for one stream over several lanes."""

import os
import select
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from gossipcache.home.host import identify_process
from gossipcache.ssh.shell import build_script_command
from gossipcache.ssh.striping import FRAME_BYTES, HEADER, MAX_FRAMES_AHEAD, Merger, Splitter


def test_stream_stays_in_order_when_its_lanes_are_closed_again() -> None:
    readers, writers = zip(*(os.pipe() for _ in range(4)), strict=True)
    splitter, merger, data = Splitter(writers), Merger(readers, b""), os.urandom(2**22)
    with ThreadPoolExecutor(1) as executor, open(merger.descriptor, "rb") as output:
        received = executor.submit(output.read, 2 * len(data))
        with open(splitter.descriptor, "wb", buffering=0) as stream:
            stream.write(data)
            splitter.narrow()
            stream.write(data)
            assert received.result() == data + data


@pytest.mark.parametrize("frame", [HEADER.pack(0, 1) + b"x", HEADER.pack(1, FRAME_BYTES + 1)])
def test_merger_ends_at_a_repeated_or_long_frame(frame: bytes) -> None:
    reader, writer = os.pipe()
    merger = Merger([reader], unread=HEADER.pack(0, 2) + b"ok" + frame)
    with open(merger.descriptor, "rb") as output, open(writer, "wb"):
        assert output.read() == b"ok"
    assert merger.has_invalid_frame


@pytest.mark.slow
def test_merger_stops_reading_while_a_frame_is_withheld() -> None:
    reader, writer = os.pipe()
    merger, number = Merger([reader], b""), 1
    with open(merger.descriptor, "rb"), open(writer, "wb", buffering=0) as lane:
        while number < 2 * MAX_FRAMES_AHEAD and select.select([], [lane], [], 1)[1]:
            lane.write(HEADER.pack(number, 4000) + bytes(4000))
            number += 1
        merger.end()
    assert number < 2 * MAX_FRAMES_AHEAD


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as two users")
@pytest.mark.parametrize(
    ("user", "boot_id", "expected"), [(0, None, b"frame"), (12345, None, b""), (0, "other", b"")]
)
def test_lane_attaches_only_for_the_same_user_and_machine(
    user: int, boot_id: str | None, expected: bytes
) -> None:
    (reader, writer), exit_pipe = os.pipe(), os.pipe()
    boot_id = boot_id or identify_process(os.getpid()).boot_id
    arguments = "push", boot_id, os.getpid(), reader, os.fstat(reader).st_ino, exit_pipe[0]
    command = build_script_command("lane.sh", *map(str, arguments))
    subprocess.run(command, input=b"frame", user=user, capture_output=True, check=False)
    for descriptor in (writer, *exit_pipe):
        os.close(descriptor)
    with open(reader, "rb") as pipe:
        assert pipe.read() == expected
