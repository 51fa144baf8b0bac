"""`cluster add`, with real nodes on loopback and a stand-in for cron."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import gossipcache
from gossipcache.admin.lifecycle import stop_node
from gossipcache.errors import (
    Conflict,
    NodeUnreachable,
    NotPermitted,
    PartialFailure,
    UnsupportedVersion,
    UsageError,
)
from gossipcache.home.config_file import update_config
from gossipcache.home.directory import Home
from gossipcache.home.identity import ensure_node_key_seed, is_member, read_credentials
from gossipcache.home.node_lock import find_running_node, is_locked
from gossipcache.home.saved_addresses import forget_members
from gossipcache.ssh.channel import EXIT_TIMEOUT_S
from gossipcache.system.build import BUILDS_DIRECTORY
from tests.admin.test_boot import CRONTAB_SCRIPT
from tests.e2e.cluster import wait_until
from tests.fakes.hosts import FakeHosts

pytestmark = pytest.mark.slow

REPORT_RESTART = """
StatusReporter.list_problems = lambda self: (
    self.describe_degraded_records([self.members.node_id]),
    ErrorReport(NoSpace.code, "another problem", ""),
)
"""


class Lab:
    """The hosts `a` and `b`, and the machine `here`, which adds them."""

    def __init__(self, hosts: FakeHosts) -> None:
        self.root = hosts.a.parent
        self.homes = {name: Home(self.root / name / "node") for name in ("here", "a", "b")}
        self.source = Path(gossipcache.__file__).parent.parent
        self.rsh = hosts.rsh
        hosts.provide_command("loginctl", "exit 1")
        hosts.provide_command("crontab", CRONTAB_SCRIPT)
        for name, home in self.homes.items():
            home.prepare()
            home.config_path.write_text(f'name = "{name}"\nlisten = "127.0.0.1:0"\n')
            (self.root / name / "profile").write_text(f"export GOSSIPCACHE_HOME={home.path}")

    def start(self, machine: str, *arguments: str) -> subprocess.Popen[str]:
        environment = os.environ | {
            "HOME": str(self.root / machine),
            "GOSSIPCACHE_HOME": str(self.homes[machine].path),
            "PATH": f"{self.root}/bin:{os.environ['PATH']}",
        }
        command = [sys.executable, "-m", "gossipcache", *arguments]
        pipe = subprocess.PIPE
        return subprocess.Popen(
            command, env=environment, cwd=self.source, stdout=pipe, stderr=pipe, text=True
        )

    def run(self, machine: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        with self.start(machine, *arguments) as process:
            stdout, stderr = process.communicate()
        return subprocess.CompletedProcess(arguments, process.returncode, stdout, stderr)

    def add_and_report(self, *arguments: str, exit_code: int | None = 0) -> list[dict[str, Any]]:
        """Return the status of each host."""
        result = self.run("here", "cluster", "add", "--json", "--rsh", self.rsh, *arguments)
        assert exit_code in (result.returncode, None), result.stderr
        return list(json.loads(result.stdout)["hosts"])

    def add(self, *arguments: str, exit_code: int | None = 0) -> list[str]:
        """Return the state of each host, or its error code."""
        rows = self.add_and_report(*arguments, exit_code=exit_code)
        return [row["error"]["code"] if row["error"] else row["state"] for row in rows]

    def change_build(self, module: str, code: str) -> None:
        """Run a copy of the package from now on, with `code` appended to `module`."""
        copy = self.root / "copy"
        shutil.copytree(self.source / "gossipcache", copy / "gossipcache")
        with open(copy / "gossipcache" / module, "a") as file:
            file.write(code)
        self.source = copy


@pytest.fixture
def lab(hosts: FakeHosts) -> Iterator[Lab]:
    lab = Lab(hosts)
    yield lab
    for home in lab.homes.values():
        if is_locked(home):
            stop_node(home)


def test_add_creates_cluster_of_two_and_is_idempotent(lab: Lab) -> None:
    assert lab.add("a") == ["joined"]
    running = find_running_node(lab.homes["a"])
    assert lab.add("a", "here") == ["up to date", "up to date"]
    assert find_running_node(lab.homes["a"]) == running
    for name in ("here", "a"):
        assert (lab.root / name / "crontab").read_text().count("@reboot") == 1
    stop_node(lab.homes["a"])
    assert lab.add("a") == ["started"]
    assert lab.run("a", "cluster", "invite").returncode == 0  # Only a trusted member may.
    assert json.loads(lab.run("here", "--json", "node", "stop").stdout)["only_here"] == []


def test_add_fails_alone_when_host_is_unreachable_or_in_another_cluster(lab: Lab) -> None:
    lab.run("a", "cluster", "init")
    credentials = read_credentials(lab.homes["a"])
    states = lab.add("a", "b", "missing", exit_code=PartialFailure.exit_code)
    assert states == ["conflict", "joined", "unreachable"]
    assert read_credentials(lab.homes["a"]) == credentials
    assert not (lab.root / "a/crontab").exists()


def test_add_refuses_untrusted_member_when_it_reports_no_cluster(lab: Lab) -> None:
    lab.run("here", "cluster", "init")
    invite = json.loads(lab.run("here", "--json", "cluster", "invite", "--read-only").stdout)
    assert lab.run("a", "join", invite["code"]).returncode == 0
    assert lab.add("a") == ["up to date"]
    stop_node(lab.homes["a"])
    lab.homes["a"].credentials_path.unlink()
    lab.homes["a"].key_path.unlink()
    for host in ("a", "ssh://a:22"):
        assert lab.add(host, exit_code=NotPermitted.exit_code) == [NotPermitted.code]
    assert read_credentials(lab.homes["a"]) is None

    # This is what the hint says.
    invite = json.loads(lab.run("here", "--json", "cluster", "invite").stdout)
    assert lab.run("a", "join", invite["code"]).returncode == 0
    assert lab.add("a") == ["up to date"]


def test_add_starts_no_second_node_when_member_has_another_home(lab: Lab) -> None:
    lab.add("a", "b")
    (lab.root / "a/profile").rename(lab.root / "a/.profile")  # Only a login shell reads this.
    stop_node(lab.homes["a"])
    for name in "ab":
        (lab.root / name / "profile").write_text("unset GOSSIPCACHE_HOME")

    assert lab.add("a", "b", exit_code=None) == [Conflict.code] * 2

    assert not list(lab.root.glob("*/.local/share/gossipcache"))


def test_add_starts_no_second_node_when_disk_is_not_mounted(lab: Lab) -> None:
    disk = lab.root / "a/disk"
    disk.mkdir()
    (lab.root / "a/profile").write_text("unset GOSSIPCACHE_HOME")
    update_config(Home(lab.root / "a/.local/share/gossipcache"), {"listen": "127.0.0.1:0"})
    assert lab.add("a", "--cache-dir", "disk") == ["joined"]
    (home,) = disk.iterdir()
    stop_node(Home(home))
    home.rename(lab.root / "unmounted")

    assert lab.add("a", "--cache-dir", "disk", exit_code=None) == [NodeUnreachable.code]

    assert not list(disk.iterdir())


def test_status_says_how_to_forget_old_entry_of_reinstalled_host(lab: Lab) -> None:
    def has_records(machine: str) -> bool:
        return bool(json.loads(lab.run(machine, "--json", "status").stdout)["node"]["records"])

    lab.add("a", "b")
    # Until `b` is on the ring, the loss of `a` would be the loss of the quorum.
    wait_until(lambda: has_records("b"), "the last host stores records")
    stop_node(lab.homes["a"])
    lab.homes["a"].credentials_path.unlink()
    lab.homes["a"].key_path.unlink()
    forget_members(lab.homes["a"])
    assert lab.add("a") == ["joined"]

    (old_id,) = re.findall(r"cluster forget (\w+)", lab.run("here", "status").stderr)
    assert lab.run("here", "cluster", "forget", old_id).returncode == 0

    status = json.loads(lab.run("here", "--json", "status").stdout)
    assert sorted(member["name"] for member in status["members"]) == ["a", "b", "here"]


def test_add_only_warns_when_host_cannot_start_at_boot(lab: Lab) -> None:
    (lab.root / "bin/crontab").write_text("#!/bin/sh\nexit 1")
    rows = lab.add_and_report("a", "b")
    assert [(row["state"], row["boot_method"]) for row in rows] == [("joined", None)] * 2
    assert all(row["warnings"] for row in rows)


def test_add_shows_every_warning_of_every_host_even_if_it_fails(lab: Lab) -> None:
    ensure_node_key_seed(lab.homes["a"])
    lab.homes["a"].key_path.chmod(0o644)  # The home warns about this through the log.
    (lab.root / "bin/crontab").write_text("#!/bin/sh\nexit 1")
    (lab.root / "b/.local").write_text("")  # No command can be written there.
    with open(lab.root / "b/profile", "a") as profile:
        profile.write("\nexport SHELL=/bin/false")

    result = lab.run("here", "cluster", "add", "--rsh", lab.rsh, "a", "b")

    assert result.returncode == PartialFailure.exit_code
    assert f"warning: a: {lab.homes['a'].key_path}" in result.stderr
    for host in "ab":
        assert f"warning: {host}: cannot start the node at boot" in result.stderr


@pytest.mark.soak
def test_add_does_not_advise_forgetting_a_restarting_host(lab: Lab) -> None:
    # Real restarts overlap only by chance, so every node of this build reports one.
    lab.change_build("node/cluster/status.py", REPORT_RESTART)
    assert "cluster forget" in lab.run("here", "node", "start").stderr

    (joined,) = lab.add_and_report("a")
    stop_node(lab.homes["a"])
    (upgraded,) = lab.add_and_report("a", "--upgrade")

    for row in (joined, upgraded):
        assert "cluster forget" not in str(row["warnings"])
        assert "another problem" in str(row["warnings"])


def test_join_finishes_when_sender_is_lost(lab: Lab) -> None:
    lab.run("here", "cluster", "init")
    os.mkfifo(lab.root / "a/asked")
    slow_loginctl = f"#!/bin/sh\necho >~/asked; rm ~/asked; sleep {EXIT_TIMEOUT_S + 1}; exit 1"
    (lab.root / "bin/loginctl").write_text(slow_loginctl)
    with lab.start("here", "cluster", "add", "--rsh", lab.rsh, "a") as sender:
        (lab.root / "a/asked").read_text()
        sender.send_signal(signal.SIGKILL)

    deadline = time.monotonic() + 60
    while not (lab.root / "a/crontab").exists():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def test_add_upgrades_members_and_keeps_their_files(lab: Lab) -> None:
    ours, foreign = (lab.root / name / ".local/bin/gossipcache" for name in "ab")
    foreign.parent.mkdir(parents=True)
    foreign.write_text("foreign")
    assert lab.add("a", "b") == ["joined", "joined"]
    assert lab.run("a", "import", "-i", "file", __file__).returncode == 0
    lab.change_build("errors.py", "# Changed.\n")
    assert lab.add("a", exit_code=None) == [UnsupportedVersion.code]
    assert lab.add("a", "b", "--upgrade") == ["upgraded", "upgraded"]
    running = find_running_node(lab.homes["a"])
    assert running is not None
    assert running.build_id in (lab.root / "a/crontab").read_text()
    assert running.build_id in ours.read_text()
    assert foreign.read_text() == "foreign"
    links = filter(Path.is_symlink, (lab.root / "a" / BUILDS_DIRECTORY).iterdir())
    assert sorted(link.name.partition("-")[0] for link in links) == ["boot", "member", "node"]
    assert lab.run("b", "export", "file", "-O", "-").stdout == Path(__file__).read_text()
    subprocess.run([ours, "--version"], env=os.environ | {"HOME": str(lab.root / "a")}, check=True)


def test_upgrade_keeps_the_copies_where_they_were_asked_for(lab: Lab) -> None:
    disk = lab.root / "large disk"
    assert lab.add("a", "--install-dir", str(disk)) == ["joined"]
    assert lab.add("a") == ["up to date"]
    lab.change_build("errors.py", "# Changed.\n")

    result = lab.run("here", "cluster", "add", "--upgrade")

    assert f"in {disk}/gossipcache-builds on a" in result.stderr
    assert not (lab.root / "a" / BUILDS_DIRECTORY).exists()
    assert str(disk) in (lab.root / "a/crontab").read_text()
    subprocess.run([lab.root / "a/.local/bin/gossipcache", "--version"], check=True)


def test_upgrade_without_names_visits_added_members_and_then_this_machine(lab: Lab) -> None:
    lab.add("a", "b")
    assert lab.run("b", "cluster", "leave").returncode == 0
    lab.change_build("errors.py", "# Changed.\n")

    result = lab.run("here", "cluster", "add", "--upgrade", "--json")

    assert result.returncode == 0, result.stderr
    states = {row["host"]: row["state"] for row in json.loads(result.stdout)["hosts"]}
    assert states == {"a": "upgraded", "b": "skipped"}
    assert not is_member(lab.homes["b"])
    assert not (lab.root / "b" / BUILDS_DIRECTORY).exists()
    members = json.loads(lab.run("here", "--json", "members").stdout)["members"]
    (build,) = {member["build"] for member in members}
    assert build in lab.run("here", "--version").stdout


@pytest.mark.soak
def test_upgrade_without_names_admits_nobody_and_names_those_that_differ(lab: Lab) -> None:
    lab.add("a")
    stop_node(lab.homes["a"])
    lab.homes["a"].credentials_path.unlink()
    lab.change_build("errors.py", "# Changed.\n")

    result = lab.run("here", "cluster", "add", "--upgrade")

    assert read_credentials(lab.homes["a"]) is None
    assert "warning: a " in result.stderr
    assert lab.add("a", "b", "--upgrade") == ["skipped", "skipped"]


@pytest.mark.soak
def test_upgrade_undoes_neither_a_drain_nor_a_disable(lab: Lab) -> None:
    lab.add("a", "b")
    assert lab.run("a", "node", "drain").returncode == 0
    assert lab.run("b", "node", "disable").returncode == 0
    lab.change_build("errors.py", "# Changed.\n")

    assert lab.add("a", "b", "--upgrade") == ["skipped", "upgraded"]

    assert not is_locked(lab.homes["a"])
    assert (lab.root / "b/crontab").read_text() == ""


@pytest.mark.parametrize("has_secrets", [False, True])
def test_new_host_gets_mirrors_and_gateway_but_no_secrets(lab: Lab, has_secrets: bool) -> None:
    public = {"gateway.oci_origins": ["https://docker.io"]}
    others = {"gateway.hub_origin": "https://hub.example", "gateway.listen": "127.0.0.1:0"}
    if has_secrets:
        (lab.root / "tokens").write_text(f"write {'x' * 32}\n")
        (lab.root / "tokens").chmod(0o600)
        others["gateway.tokens"] = str(lab.root / "tokens")
        others["gateway.hub_origin"] = "https://user:secret@hub.example"
    update_config(lab.homes["here"], {**public, **others})

    (row,) = lab.add_and_report("a")

    running = find_running_node(lab.homes["a"])
    assert running is not None
    expected = public if has_secrets else {**public, **others}
    assert {key: running.settings[key] for key in row["copied_settings"]} == expected


@pytest.mark.soak
def test_add_stops_upgrading_when_new_build_does_not_start(lab: Lab) -> None:
    lab.add("a", "b")
    lab.change_build("daemon/process.py", "del compute_build_id\n")
    for _ in range(2):  # Trying again must not take down the next one.
        assert "conflict" in lab.add("--upgrade", exit_code=None)
        assert sum(is_locked(lab.homes[name]) for name in "ab") == 1
    assert is_locked(lab.homes["here"])


def test_host_joins_without_gateway_when_its_port_is_taken(lab: Lab) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    update_config(lab.homes["here"], {"gateway.listen": f"127.0.0.1:{port}"})
    (row,) = lab.add_and_report("a")  # It shares the loopback interface with this machine.
    assert (row["state"], row["copied_settings"], len(row["warnings"])) == ("joined", {}, 1)


def test_add_creates_nothing_when_host_name_is_invalid(lab: Lab) -> None:
    assert lab.run("here", "cluster", "add", "a;b").returncode == UsageError.exit_code
    assert lab.run("here", "cluster", "add", "--upgrade").returncode == UsageError.exit_code
    assert not is_member(lab.homes["here"])


def test_add_creates_nothing_when_no_host_could_join(lab: Lab) -> None:
    lab.run("b", "cluster", "init")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        update_config(lab.homes["here"], {"advertise": f"127.0.0.1:{closed.getsockname()[1]}"})
        states = lab.add("a", "b", "missing", exit_code=None)
    assert states == ["unreachable", "conflict", "unreachable"]
    for name in ("here", "a"):
        assert not is_member(lab.homes[name])
        assert not (lab.root / name / "crontab").exists()
