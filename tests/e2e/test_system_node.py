"""End-to-end tests for the system-wide node, started as its systemd unit would start it."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from bench.netns import COMMAND_TIMEOUT_S, GOSSIPCACHE_COMMAND, Machine, create_network

UNIT = Path(__file__).parents[2] / "deploy/systemd/gossipcache.service"
NODE, ALICE, BOB, CAROL = range(64_001, 64_005)
"""User IDs, each with a group of the same ID. The accounts need not exist.

Alice and Bob are also members of the node's group.
"""


@dataclass
class SharedMachine:
    """A multi-user machine with private home directories and a node that serves its group."""

    machine: Machine
    node: subprocess.Popen[str] | None = None

    def run(
        self,
        user: int,
        *command: str | Path,
        exit_code: int | None = 0,
        prefix: tuple[str, ...] = (),
    ) -> subprocess.CompletedProcess[str]:
        """Run a command as `user`, in that user's home directory, with umask 077."""
        return self.machine.run(
            *prefix,
            *_run_as_prefix(user),
            *command,
            exit_code=exit_code,
            timeout_s=COMMAND_TIMEOUT_S,
        )

    def gossipcache(
        self, user: int, *arguments: str | Path, exit_code: int | None = 0
    ) -> subprocess.CompletedProcess[str]:
        return self.run(user, *GOSSIPCACHE_COMMAND, *arguments, exit_code=exit_code)

    def expect_denied(self, user: int, *arguments: str) -> str:
        """Run a command that must be denied and return its stderr."""
        return self.gossipcache(user, *arguments, exit_code=10).stderr

    def owner_and_mode(self, user: int, path: str) -> str:
        return self.run(user, "stat", "-c", "%u %a", path).stdout.strip()

    def start(self, *arguments: str) -> None:
        """Start the node, by default with the unit's `ExecStart`, and wait until it is ready."""
        assert self.node is None
        self.node = self.machine.start_process(
            *_run_as_prefix(NODE), *GOSSIPCACHE_COMMAND, *(arguments or unit_arguments())
        )
        assert self.node.stdout is not None
        while not (line := self.node.stdout.readline()).startswith("ready "):
            assert line, "the node has ended"

    def stop(self) -> None:
        assert self.node is not None
        self.node.send_signal(signal.SIGTERM)
        assert self.node.wait(COMMAND_TIMEOUT_S) == 0
        self.node = None


def _run_as_prefix(user: int) -> tuple[str, ...]:
    groups = str(NODE) if user in (ALICE, BOB) else str(user)
    rights = (
        (f"--reuid={user}", f"--regid={user}", f"--groups={groups}")
        if user
        else ("--clear-groups",)
    )
    home = f"/home/{user}"
    with_umask = ("sh", "-c", 'umask 077; exec "$@"', "sh")
    return ("setpriv", *rights, "env", f"--chdir={home}", f"HOME={home}", *with_umask)


def unit_arguments() -> list[str]:
    """Return the arguments that the systemd unit passes to `gossipcache`."""
    (start,) = (line for line in UNIT.read_text().splitlines() if line.startswith("ExecStart="))
    return start.split()[1:]


# This script runs as root in a private mount namespace.
_SET_UP = """
set -e
mount -t tmpfs -o mode=755 none /run
mount -t tmpfs -o mode=755 none /var/lib
mount -t tmpfs -o mode=755 none /home
for user in 0 "$@"; do install -d -m 700 -o $user -g $user /home/$user; done
install -d -m 700 -o $1 -g $1 /var/lib/gossipcache
install -d -m 755 -o $1 -g $1 /run/gossipcache
"""


def create_users(machine: Machine) -> SharedMachine:
    """Give `machine` the homes of the users, and the directories of the unit."""
    machine.run("sh", "-c", _SET_UP, "sh", *map(str, (NODE, ALICE, BOB, CAROL)))
    machine.expose_installation()
    return SharedMachine(machine)


@pytest.fixture
def shared(tmp_path: Path) -> Iterator[SharedMachine]:
    with create_network(tmp_path, 1) as network:
        shared = create_users(network.machines[0])
        shared.start()
        yield shared


@pytest.mark.slow
def test_group_members_can_import_and_export_private_files(shared: SharedMachine) -> None:
    shared.run(ALICE, "sh", "-c", "mkdir folder; echo weights | tee file >folder/file")
    for name in ("file", "folder"):
        shared.gossipcache(ALICE, "import", "-i", name, name)
        shared.gossipcache(BOB, "export", "-i", name, "-O", name)
    assert shared.owner_and_mode(BOB, "folder") == f"{BOB} 700"
    for file in ("file", "folder/file"):
        assert shared.owner_and_mode(BOB, file) == f"{BOB} 600"
        assert shared.run(BOB, "cat", file).stdout == "weights\n"


@pytest.mark.slow
def test_library_checkout_is_owned_by_calling_user(shared: SharedMachine) -> None:
    shared.run(ALICE, "sh", "-c", "head -c 3000000 /dev/urandom >model")
    shared.gossipcache(ALICE, "import", "-i", "model", "model")
    code = "from gossipcache import Cache; print(Cache().get('model'))"
    path = shared.run(BOB, sys.executable, "-c", code).stdout.strip()
    assert path.startswith(f"/home/{BOB}/.cache/gossipcache/")
    assert shared.owner_and_mode(BOB, path) == f"{BOB} 400"
    shared.run(0, "cmp", path, f"/home/{ALICE}/model")
    assert "checkouts: 1, " in shared.gossipcache(BOB, "status", "-v").stdout
    shared.gossipcache(ALICE, "delete", "model")
    shared.expect_denied(BOB, "gc")
    shared.run(BOB, "test", "!", "-e", path)


@pytest.mark.slow
def test_snapshot_of_another_user_reads_through_the_node(shared: SharedMachine) -> None:
    shared.run(ALICE, "sh", "-c", "mkdir data; printf image >data/file")
    shared.gossipcache(ALICE, "import", "data")
    code = "import gossipcache; s = gossipcache.Cache().snapshot('data'); print(dict(s), vars(s))"
    output = shared.run(BOB, sys.executable, "-c", code).stdout
    assert output.startswith("{'file': b'image'}")
    assert "store_path=None" in output
    assert (
        "members of its group" in shared.run(CAROL, sys.executable, "-c", code, exit_code=1).stderr
    )


@pytest.mark.slow
def test_import_and_export_work_in_private_mounts(shared: SharedMachine) -> None:
    private = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /mnt; exec "$@"', "sh")
    script = (
        "echo weights >/mnt/in; $0 import -i model /mnt/in; $0 export model /mnt/out; cat /mnt/out"
    )
    command = " ".join((*GOSSIPCACHE_COMMAND, "--quiet"))
    script = script.replace("$0", command)
    done = shared.run(ALICE, "sh", "-ec", script, prefix=private)
    assert done.stdout.endswith("\nweights\n")


@pytest.mark.slow
def test_group_member_can_import_directory_of_large_files(shared: SharedMachine) -> None:
    """The node accepts one descriptor from another user, so the second import is streamed."""
    for number in range(2):
        script = f"umask 077; mkdir -p model; head -c 17M /dev/urandom >model/shard-{number}"
        shared.run(ALICE, "sh", "-ec", script)
        shared.gossipcache(ALICE, "import", "--replace", "--checksum", "model")
        shared.gossipcache(ALICE, "export", "model", f"copy-{number}")
        shared.run(ALICE, "diff", "-r", "model", f"copy-{number}")


@pytest.mark.slow
def test_link_falls_back_to_copy_across_users(shared: SharedMachine) -> None:
    shared.run(ALICE, "sh", "-c", "echo weights >model")
    imported = shared.gossipcache(ALICE, "--json", "import", "--link", "-i", "model", "model")
    assert json.loads(imported.stdout)["method"] == "copy"
    for user in (ALICE, 0):
        exported = shared.gossipcache(user, "--json", "export", "--link", "model", "copy")
        assert json.loads(exported.stdout)["method"] == "copy"
        assert shared.owner_and_mode(user, "copy") == f"{user} 600"


@pytest.mark.slow
def test_node_shares_no_file_with_administrator_of_other_user(shared: SharedMachine) -> None:
    """The node must refuse by itself, because a client in a container may see other owners."""
    shared.run(0, "sh", "-c", "head -c 4M /dev/urandom >model")
    shared.gossipcache(0, "import", "-i", "model", "model")
    shared.gossipcache(0, "export", "--link", "model", "copy", "--home", "/var/lib/gossipcache")
    # A cached file becomes read-only when the node lets a client link it.
    linkable = shared.run(0, "find", "/var/lib/gossipcache", "-size", "4M", "!", "-perm", "-u+w")
    assert not linkable.stdout


@pytest.mark.slow
def test_library_uses_system_wide_node(shared: SharedMachine) -> None:
    script = "from gossipcache import Cache; Cache().import_bytes(b'x', 'model')"
    shared.run(ALICE, sys.executable, "-c", script)
    assert "model" in shared.gossipcache(BOB, "ls").stdout


@pytest.mark.slow
def test_command_waits_for_service_restart(shared: SharedMachine) -> None:
    shared.stop()
    waiting = shared.machine.start_process(
        *_run_as_prefix(ALICE), *GOSSIPCACHE_COMMAND, "ls", "--no-start"
    )
    shared.start()
    assert waiting.wait(COMMAND_TIMEOUT_S) == 0


@pytest.mark.slow
def test_status_reports_which_node_was_selected(shared: SharedMachine) -> None:
    def chosen(user: int, *options: str) -> str:
        told = shared.gossipcache(user, *options, "--json", "status").stdout
        return str(json.loads(told)["node"]["chosen"])

    assert chosen(ALICE) == chosen(0) == "machine"
    assert "system-wide node" in shared.gossipcache(ALICE, "status", "-v").stdout
    own_home = ("--home", f"/home/{ALICE}/.local/share/gossipcache")
    shared.gossipcache(ALICE, *own_home, "node", "start")
    assert chosen(ALICE) == "user"
    assert chosen(ALICE, *own_home) == "home"
    shared.gossipcache(ALICE, "node", "stop")
    assert chosen(ALICE) == "machine"


@pytest.mark.slow
def test_private_node_never_hides_system_wide_node(shared: SharedMachine) -> None:
    shared.expect_denied(ALICE, "node", "start")
    shared.expect_denied(ALICE, "node", "restart", "--quota", "1GiB")
    shared.gossipcache(CAROL, "ls", exit_code=4)
    assert shared.run(0, "find", "/home", "-name", "node.key").stdout == ""


@pytest.mark.slow
def test_user_outside_group_is_told_how_to_get_access(
    shared: SharedMachine, tmp_path: Path
) -> None:
    def warnings(members: str) -> tuple[str, str]:
        (tmp_path / "group").write_text(f"cache:x:{NODE}:{members}\ncarol:x:{CAROL}:\n")
        status = shared.gossipcache(CAROL, "status", exit_code=4).stderr
        return status, shared.gossipcache(CAROL, "ls", exit_code=4).stderr

    (tmp_path / "passwd").write_text(f"carol:x:{CAROL}:{CAROL}::/home/{CAROL}:/bin/sh\n")
    (tmp_path / "group").touch()
    for name in ("passwd", "group"):
        shared.machine.run("mount", "--bind", tmp_path / name, f"/etc/{name}")
    for warning in warnings(""):
        assert "usermod -aG cache carol" in warning
    for warning in warnings("carol"):
        assert "log in again to activate your membership of the group cache" in warning


@pytest.mark.slow
def test_users_can_modify_files_of_other_users(shared: SharedMachine) -> None:
    shared.run(ALICE, "sh", "-c", "echo 1 >a")
    shared.run(BOB, "sh", "-c", "echo 2 >b")
    shared.gossipcache(ALICE, "import", "-i", "one", "--pin", "a")
    shared.gossipcache(BOB, "unpin", "one")
    shared.gossipcache(BOB, "import", "-i", "one", "--replace", "b")
    assert shared.gossipcache(ALICE, "export", "one", "-").stdout == "2\n"
    shared.gossipcache(ALICE, "delete", "one")


@pytest.mark.slow
def test_administration_needs_home_even_for_root(shared: SharedMachine) -> None:
    shared.stop()
    at_home = ("--home", "/var/lib/gossipcache")
    shared.gossipcache(NODE, *at_home, "cluster", "init", "--listen", "0.0.0.0:7101")
    shared.gossipcache(NODE, *at_home, "node", "stop")
    shared.start()
    shared.expect_denied(ALICE, "cluster", "init")
    shared.expect_denied(ALICE, "node", "drain")
    limit = ("config", "set", "transfer.upload_rate", "1MB/s")
    changed = shared.gossipcache(NODE, *at_home, "--json", *limit)
    assert not json.loads(changed.stdout)["restart_needed"]
    for command in (("gc",), ("verify",), ("cluster", "invite"), ("node", "stop")):
        for user in (ALICE, 0):
            assert " ".join(at_home) in shared.expect_denied(user, *command)
        shared.gossipcache(0, *command, *at_home)
    # Files that belong to root would lock the service out of its own home.
    assert shared.run(0, "find", "/var/lib/gossipcache", "-user", "root").stdout == ""
    assert shared.node is not None
    assert shared.node.wait(COMMAND_TIMEOUT_S) == 0


@pytest.mark.slow
def test_files_survive_cluster_init(shared: SharedMachine) -> None:
    shared.run(ALICE, "sh", "-c", "echo 1 >a")
    shared.gossipcache(ALICE, "import", "-i", "one", "a")
    shared.stop()
    at_home = ("--home", "/var/lib/gossipcache")
    shared.gossipcache(NODE, *at_home, "cluster", "init", "--listen", "0.0.0.0:7101")
    shared.gossipcache(NODE, *at_home, "node", "stop")
    shared.start()
    assert "10.77.0.1:7101" in shared.gossipcache(BOB, "members").stdout
    assert shared.gossipcache(BOB, "export", "one", "-").stdout == "1\n"
    shared.gossipcache(ALICE, "delete", "one")


@pytest.mark.slow
def test_node_notifies_systemd_when_ready(tmp_path: Path) -> None:
    address = tmp_path / "notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(address))
        manager.settimeout(COMMAND_TIMEOUT_S)
        command = [*GOSSIPCACHE_COMMAND, "--home", str(tmp_path / "home"), "node", "run"]
        environment = os.environ | {"NOTIFY_SOCKET": str(address)}
        with subprocess.Popen(
            command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as node:
            assert manager.recv(100) == b"READY=1"
            node.terminate()
            assert node.wait(COMMAND_TIMEOUT_S) == 0
