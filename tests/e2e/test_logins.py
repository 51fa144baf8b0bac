"""End-to-end tests for hosts that prompt, with real sshd and a pseudo-terminal."""

import os
import pty
import re
import select
import shlex
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from bench.netns import GOSSIPCACHE_COMMAND, Machine
from bench.ssh_hosts import (
    PASSWORD,
    USER_NAME,
    create_ssh_network,
    hide_installation,
    require_password,
)
from gossipcache.errors import NodeUnreachable
from tests.e2e.test_send_ssh import (
    DESTINATION,
    EXIT_LIMIT_S,
    NAME,
    SOME_HOSTS_FAILED,
    Lab,
    refuse_forwarding,
)

pytestmark = pytest.mark.slow

PROMPT = "password: "
OUTPUT_TIMEOUT_S = 180.0
REDRAW_S = 0.5
"""The progress displays draw several times within this time."""


class Session:
    """A command in the foreground of a terminal."""

    def __init__(self, process: subprocess.Popen[bytes], terminal: int) -> None:
        self.process = process
        self.output = ""
        self._terminal = terminal

    def _read(self, timeout_s: float) -> bool:
        """Return whether more output has arrived."""
        if not select.select([self._terminal], [], [], timeout_s)[0]:
            return False
        try:
            self.output += os.read(self._terminal, 65536).decode(errors="replace")
        except OSError:  # Nobody has the terminal open any more.
            return False
        return True

    def wait_for(self, text: str) -> None:
        start = len(self.output)
        while text not in self.output[start:]:
            assert self._read(OUTPUT_TIMEOUT_S), self.output

    def type(self, line: str) -> None:
        os.write(self._terminal, f"{line}\n".encode())

    def answer(self, prompt: str = PROMPT, line: str = PASSWORD, delay_s: float = REDRAW_S) -> None:
        """Answer the next prompt, and assert that nothing else is printed while it waits."""
        self.wait_for(prompt)
        assert not self._read(delay_s), self.output
        self.type(line)

    def expect_exit(self, exit_code: int = 0) -> None:
        while self._read(OUTPUT_TIMEOUT_S):
            assert not self.output.endswith(PROMPT), self.output
        assert self.process.wait(EXIT_LIMIT_S) == exit_code, self.output
        assert PASSWORD not in self.output


@contextmanager
def run_in_terminal(machine: Machine, *command: str) -> Iterator[Session]:
    terminal, device = pty.openpty()
    process = subprocess.Popen(
        ["setsid", "--ctty", *machine.enter, "env", "TERM=xterm", *command],
        stdin=device,
        stdout=device,
        stderr=device,
    )
    os.close(device)
    try:
        yield Session(process, terminal)
    finally:
        process.kill()
        process.wait()
        os.close(terminal)


def build_send(lab: Lab) -> list[str]:
    return [*GOSSIPCACHE_COMMAND, *lab.build_arguments()]


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with create_ssh_network(tmp_path, 2) as machines:
        yield Lab(machines)


def test_each_host_asks_once_although_one_is_bare_and_one_needs_the_tunnel(lab: Lab) -> None:
    bare, _ = lab.hosts
    for host in lab.hosts:
        require_password(host)
    hide_installation(lab.network, bare)
    lab.network.block_traffic(None, lab.sender)
    lab.network.allow_replies(lab.sender, port=22)

    with run_in_terminal(lab.sender, *build_send(lab)) as session:
        session.answer()
        session.answer()
        session.expect_exit()

    assert "installed gossipcache" in session.output
    assert "tunnel" in session.output
    lab.expect_only_output(lab.hosts)


def test_declined_host_key_fails_only_its_host(lab: Lab) -> None:
    (lab.sender.directory / ".ssh/known_hosts").write_text("")

    with run_in_terminal(lab.sender, *build_send(lab)) as session:
        session.answer("(yes/no", "no")
        session.answer("(yes/no", "yes")
        session.expect_exit(SOME_HOSTS_FAILED)


def test_host_with_two_directories_asks_once_and_is_reached_by_uri(lab: Lab) -> None:
    host = lab.hosts[0]
    require_password(host)
    lab.configure_ssh("*", "Port 1", "User nobody", "LogLevel QUIET")
    uri = f"ssh://{USER_NAME}@{host.name}:22"
    arguments = ["send", NAME, "--to", f"{uri}{DESTINATION}", "--to", f"{uri}/~/other"]

    with run_in_terminal(lab.sender, *GOSSIPCACHE_COMMAND, *arguments) as session:
        session.answer()
        session.expect_exit()

    lab.expect_only_output([host])
    assert (host.directory / "other" / NAME).exists()


def test_source_asks_once_and_typing_does_not_count_as_a_stall(lab: Lab) -> None:
    source, host = lab.hosts
    for machine in lab.hosts:
        require_password(machine)
    source.run("sh", "-c", "echo text >notes")
    arguments = ["send", f"ssh://{source.name}:22/~/notes", "--to", f"{host.name}:", "--timeout=6"]

    with run_in_terminal(lab.sender, *GOSSIPCACHE_COMMAND, *arguments) as session:
        session.answer()
        session.answer(delay_s=7.0)
        session.expect_exit()

    assert (host.directory / "notes").read_text() == "text\n"


def test_master_ends_when_the_command_is_killed(lab: Lab) -> None:
    host = lab.hosts[0]
    require_password(host)
    (host.directory / ".bashrc").write_text("touch started; cat >/dev/null")
    # The shell keeps the terminal from hanging up.
    script = f"{shlex.join(build_send(lab))}; echo killed; read -r _"

    with run_in_terminal(lab.sender, "sh", "-c", script) as session:
        session.answer()
        while not (host.directory / "started").exists():
            assert session.process.poll() is None
            time.sleep(0.05)
        processes = lab.list_new_processes(lab.sender)
        [directory] = set(re.findall(r"/tmp/gossipcache-ssh-\w+", " ".join(processes.values())))
        lab.permanent_pids.add(session.process.pid)
        children = Path(f"/proc/{session.process.pid}/task/{session.process.pid}/children")
        os.kill(int(children.read_text()), signal.SIGKILL)

        lab.expect_no_processes(time.monotonic() + EXIT_LIMIT_S)
        assert not os.path.exists(directory)


@pytest.mark.parametrize("template", ["setsid --wait {}", "set -m; {} & wait $!"])
def test_host_fails_at_once_without_the_terminal(lab: Lab, template: str) -> None:
    jump_host, host = lab.hosts
    require_password(jump_host)
    lab.configure_ssh(host.name, f"ProxyJump {jump_host.name}")
    command = shlex.join(["env", "GOSSIPCACHE_LOG_LEVEL=debug", *build_send(lab)])

    with run_in_terminal(lab.sender, "bash", "-c", template.format(command)) as session:
        session.expect_exit(NodeUnreachable.exit_code)

    assert "terminal" in session.output
    assert "try again" not in session.output  # ssh says this after each wrong password.


@pytest.mark.parametrize("delay_s", [REDRAW_S, pytest.param(20.0, marks=pytest.mark.soak)])
def test_login_waits_for_typing_at_a_jump_host_and_for_approval(lab: Lab, delay_s: float) -> None:
    jump_host, host = lab.hosts
    for machine in lab.hosts:
        require_password(machine)
    lab.configure_ssh(host.name, f"ProxyJump {jump_host.name}")
    lab.configure_ssh(host.name, "ControlMaster auto", "ControlPath ~/.ssh/%h", "ControlPersist 9")
    arguments = ["send", NAME, "--to", f"{host.name}:{DESTINATION}"]

    with run_in_terminal(lab.sender, *GOSSIPCACHE_COMMAND, *arguments) as session:
        session.answer(delay_s=delay_s)
        session.wait_for(PROMPT)
        signal_new_processes(lab, host, signal.SIGSTOP)
        session.type(PASSWORD)
        time.sleep(delay_s)
        signal_new_processes(lab, host, signal.SIGCONT)
        session.expect_exit()

    lab.expect_only_output([host])


def signal_new_processes(lab: Lab, host: Machine, signum: int) -> None:
    for pid in lab.list_new_processes(host):
        with suppress(ProcessLookupError):
            os.kill(pid, signum)


def test_users_master_works_when_forwarding_is_refused(lab: Lab) -> None:
    host = lab.hosts[0]
    refuse_forwarding(host)
    lab.configure_ssh(host.name, "ControlMaster auto", "ControlPath ~/.ssh/%h", "ControlPersist 99")
    lab.sender.run("ssh", host.name, "true")
    require_password(host)

    lab.send()

    lab.sender.run("ssh", "-O", "exit", host.name)
    lab.expect_only_output(lab.hosts)


def test_cluster_add_and_upgrade_each_ask_once(lab: Lab) -> None:
    host = lab.hosts[0]
    require_password(host)
    lab.configure_ssh("*", "Port 1")

    for argument in (f"ssh://{host.name}:22", "--upgrade"):
        command = [*GOSSIPCACHE_COMMAND, "cluster", "add", argument]
        with run_in_terminal(lab.sender, *command) as session:
            session.answer()
            session.expect_exit()

    assert "all members are up to date" in session.output
    assert not any("gossipcache-ssh-" in line for line in lab.sender.list_processes().values())


def test_host_asks_again_when_its_connection_is_reset(lab: Lab) -> None:
    (host,) = lab.hosts = lab.hosts[:1]
    require_password(host)
    with run_in_terminal(lab.sender, *build_send(lab), "--bwlimit", "512KiB/s") as session:
        session.answer()
        session.wait_for("MiB of")
        for pid, command in lab.list_new_processes(host).items():
            if command.startswith("sshd"):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        session.answer()
        session.expect_exit()
    lab.expect_only_output(lab.hosts)
