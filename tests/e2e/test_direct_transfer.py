"""End-to-end tests for direct transfers between machines with `send` and `get`."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
from pathlib import Path

import pytest

from bench.netns import COMMAND_TIMEOUT_S, GOSSIPCACHE_COMMAND, Machine, create_network
from tests.e2e.cluster import wait_until

pytestmark = pytest.mark.slow

MIB = 2**20


def read_printed_command(process: subprocess.Popen[str]) -> list[str]:
    """Return the arguments of the command printed for the other machine to run."""
    assert process.stdout is not None
    while not (line := process.stdout.readline()).startswith("gossipcache "):
        assert line, "the command has ended"
    return line.split()[1:]


def list_files(machine: Machine) -> list[str]:
    return sorted(str(path.relative_to(machine.directory)) for path in machine.directory.rglob("*"))


def test_send_transfers_file_and_leaves_no_other_files(tmp_path: Path) -> None:
    with create_network(tmp_path, 2) as network:
        one, two = network.machines
        (one.directory / "weights").write_bytes(bytes(range(256)) * 40_000)
        sender = one.start_process(*GOSSIPCACHE_COMMAND, "send", "weights")
        line = read_printed_command(sender)
        wrote = two.gossipcache(*line).stdout
        assert wrote.startswith(f"wrote {two.directory}/weights: 9.8 MiB in ")
        assert sender.wait(COMMAND_TIMEOUT_S) == 0
        assert sender.stdout is not None
        assert sender.stdout.read() == f"sent weights (9.8 MiB) to {two.address}\n"
        assert (two.directory / "weights").read_bytes() == (one.directory / "weights").read_bytes()
        assert list_files(one) == list_files(two) == ["weights"]

        two.gossipcache(*line, "-O", "again", exit_code=3)

        network.block_traffic(two, one, response="error")
        stopped = one.start_process(*GOSSIPCACHE_COMMAND, "send", "weights")
        line = read_printed_command(stopped)
        assert "get --listen" in two.gossipcache(*line, exit_code=4).stderr
        stopped.send_signal(signal.SIGINT)
        assert stopped.wait(COMMAND_TIMEOUT_S) == 130


def test_killed_get_resumes_with_listen(tmp_path: Path) -> None:
    with create_network(tmp_path, 2) as network:
        one, two = network.machines
        (one.directory / "weights").write_bytes(bytes(range(256)) * 4096 * 24)
        network.limit_bandwidth(one, 40 * MIB)
        sender = one.start_process(*GOSSIPCACHE_COMMAND, "send", "weights")
        killed = two.start_process(*GOSSIPCACHE_COMMAND, *read_printed_command(sender))
        wait_until(
            lambda: any(
                path.stat().st_size >= 9 * MIB for path in two.directory.rglob("staged-content")
            ),
            "a third has arrived",
        )
        killed.kill()
        killed.wait()
        sender.kill()
        assert not (two.directory / "weights").exists()

        receiver = two.start_process(*GOSSIPCACHE_COMMAND, "get", "--listen")
        assert one.gossipcache(*read_printed_command(receiver)[:-1], "weights").stdout.startswith(
            "sent weights "
        )
        assert receiver.wait(COMMAND_TIMEOUT_S) == 0
        assert receiver.stdout is not None
        assert "(resumed at " in receiver.stdout.read()
        assert (two.directory / "weights").read_bytes() == (one.directory / "weights").read_bytes()
        assert list_files(two) == ["weights"]


def test_pipe_transfer_resumes_after_connection_loss(tmp_path: Path) -> None:
    with create_network(tmp_path, 2) as network:
        one, two = network.machines
        content = bytes(range(256)) * 4096 * 24
        (one.directory / "weights").write_bytes(content)
        network.limit_bandwidth(one, 40 * MIB)
        command = shlex.join([*map(str, GOSSIPCACHE_COMMAND), "send", "-"])
        sender = one.start_process("sh", "-c", f"cat weights | {command}")
        line = shlex.join(
            [*map(str, GOSSIPCACHE_COMMAND), *read_printed_command(sender), "-O", "-"]
        )
        (two.directory / "copy").touch()
        receiver = two.start_process("sh", "-c", f"{line} > copy")
        wait_until(
            lambda: (two.directory / "copy").stat().st_size >= 9 * MIB, "a third has arrived"
        )
        two.run("ss", "--kill", "dst", one.address)
        assert receiver.wait(COMMAND_TIMEOUT_S) == 0
        assert receiver.stdout is not None
        assert "reconnecting" in receiver.stdout.read()
        assert sender.wait(COMMAND_TIMEOUT_S) == 0
        assert (two.directory / "copy").read_bytes() == content
        assert list_files(two) == ["copy"]


def test_get_restores_mtimes_only_when_sent_with_times(tmp_path: Path) -> None:
    with create_network(tmp_path, 2) as network:
        one, two = network.machines
        (one.directory / "src").mkdir()
        (one.directory / "src" / "a").write_bytes(b"a")
        os.utime(one.directory / "src" / "a", ns=(10**18, 10**18))
        for arguments, output, copy in (
            (["--times", "src"], "tree", "tree/a"),
            (["--times", "src/a"], "file", "file"),
            (["--times", "src/a", "src"], "several", "several/a"),
            (["src"], "plain", "plain/a"),
        ):
            sender = one.start_process(*GOSSIPCACHE_COMMAND, "send", *arguments)
            two.gossipcache(*read_printed_command(sender), "-O", output)
            is_restored = (two.directory / copy).stat().st_mtime_ns == 10**18
            assert is_restored == ("--times" in arguments)
            assert sender.wait(COMMAND_TIMEOUT_S) == 0


def test_code_resumes_in_new_process_and_refuses_other_machine(tmp_path: Path) -> None:
    with create_network(tmp_path, 3) as network:
        one, two, three = network.machines
        content = os.urandom(32 * MIB)
        (one.directory / "weights").write_bytes(content)
        sender = one.start_process(*GOSSIPCACHE_COMMAND, "send", "weights")
        line = read_printed_command(sender)
        two.run(
            "sh",
            "-c",
            f"{shlex.join([*map(str, GOSSIPCACHE_COMMAND), *line])} -O - | head -c 1 >one",
        )
        three.gossipcache(*line, exit_code=10)
        two.gossipcache(*line)
        assert (two.directory / "weights").read_bytes() == content
        assert sender.wait(COMMAND_TIMEOUT_S) == 0
        assert sender.stdout is not None
        assert f"refused {three.address}" in sender.stdout.read()
