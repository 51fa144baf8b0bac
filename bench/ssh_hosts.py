"""Emulate machines that an ordinary user reaches over SSH, for benchmarks and end-to-end tests.

Each machine runs a real sshd. The user has an account, a key and a separate home directory on each,
so `ssh machine-2` works everywhere without options. The account exists only in the namespaces.

    with create_ssh_network(tmp_path, 2) as (network, sender, hosts):
        sender.run("ssh", hosts[0].name, "true")
"""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from bench.netns import GOSSIPCACHE_COMMAND, Machine, NamespacesUnavailable, Network, create_network

USER_NAME, USER_ID = "gossipcache-user", 64_001
HOME = "/run/home"
"""Where the user sees `Machine.directory`, whose parents may be private."""
TEMPORARY_DIRECTORY = "/run/tmp"
"""The user's `TMPDIR`. Unlike `/tmp`, it is not shared between the machines."""
PASSWORD = "open-sesame"
_PASSWORD_HASH = "$5$tests$DsOSuSZyZAmOIO1TwNxEMh99ClS89N2oh2FgC6NltD/"
_SSHD = "/usr/sbin/sshd"

_SET_UP_SCRIPT = f"""
set -e
mount -t tmpfs -o mode=755 none /run
mkdir /run/sshd {HOME} {TEMPORARY_DIRECTORY}
mount --bind "$PWD" {HOME}
cp -R "$1" {HOME}/.ssh
chown -R {USER_ID}:{USER_ID} {HOME} {TEMPORARY_DIRECTORY}
cp "$1/id_ed25519" /run/host_key
cp /etc/passwd /run/passwd
echo '{USER_NAME}:*:{USER_ID}:{USER_ID}::{HOME}:/bin/bash' >>/run/passwd
mount --bind /run/passwd /etc/passwd
"""
_SSHD_OPTIONS = (
    "ListenAddress 0.0.0.0",
    "HostKey /run/host_key",
    "AuthorizedKeysFile .ssh/id_ed25519.pub",
    "LogLevel ERROR",
    "PidFile none",
    "StrictModes no",
)


class SshNetwork(NamedTuple):
    """Machines whose commands run as the ordinary user. Those of `network` run as root."""

    network: Network
    sender: Machine
    hosts: list[Machine]


@contextmanager
def create_ssh_network(directory: Path, host_count: int) -> Iterator[SshNetwork]:
    """Create a sender and `host_count` hosts, with their home directories below `directory`.

    Raises:
        NamespacesUnavailable: Network namespaces cannot be created, or OpenSSH is missing.
    """
    for command in (_SSHD, "ssh", "ssh-keygen", "setpriv"):
        if shutil.which(command) is None:
            raise NamespacesUnavailable(f"SSH hosts require the {command!r} command")
    with create_network(directory, 1 + host_count) as network:
        client_files = directory / "ssh"
        _write_client_files(client_files, network)
        for machine in network.machines:
            machine.run("sh", "-c", _SET_UP_SCRIPT, "sh", client_files)
            machine.expose_installation()
        for machine in network.machines[1:]:
            _start_sshd(machine)
        sender, *hosts = map(_switch_to_user, network.machines)
        yield SshNetwork(network, sender, hosts)


def rename_machines(network: Network, names: Sequence[str]) -> None:
    """Give the machines other host names, by which the user's `ssh` also finds them."""
    pairs = list(zip(names, network.machines, strict=True))
    entries = "".join(f"Host {name}\nHostName {machine.address}\n" for name, machine in pairs)
    for name, machine in pairs:
        machine.run("hostname", name)
        with (machine.directory / ".ssh/config").open("a") as config:
            config.write(entries)


def install_checkout(network: Network, name: str, checkout: Path) -> str:
    """Give each machine a script that runs `checkout`, and return its path there."""
    command = shlex.join(["env", f"PYTHONPATH={checkout}", *GOSSIPCACHE_COMMAND])
    for machine in network.machines:
        script = machine.directory / name
        script.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        script.chmod(0o755)
    return f"{HOME}/{name}"


def hide_installation(network: Network, host: Machine) -> None:
    """Make `host` a machine that has neither our package nor the Python that runs it."""
    as_root = next(machine for machine in network.machines if machine.name == host.name)
    for directory in (Path(sys.prefix), Path(sys.base_prefix), Path(__file__).resolve().parents[1]):
        if not directory.is_relative_to("/usr"):
            as_root.run("mount", "-t", "tmpfs", "-o", "mode=755", "none", directory)


def require_password(host: Machine) -> None:
    """Make `host` refuse the user's key, and accept `PASSWORD`."""
    (host.directory / ".ssh/id_ed25519.pub").write_text("")
    accounts = Path(f"/proc/{host.holder_pid}/root/run/passwd")
    entries = accounts.read_text()
    accounts.write_text(entries.replace(f"{USER_NAME}:*:", f"{USER_NAME}:{_PASSWORD_HASH}:"))


def _write_client_files(directory: Path, network: Network) -> None:
    """Create the user's `.ssh`. Its key is also the host key of every machine."""
    directory.mkdir(mode=0o700)
    key = directory / "id_ed25519"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    public_key = key.with_suffix(".pub").read_text()
    (directory / "known_hosts").write_text(f"* {public_key}")
    entries = [f"Host {host.name}\nHostName {host.address}\n" for host in network.machines]
    (directory / "config").write_text("".join(entries))
    (directory / "config").chmod(0o600)


def _start_sshd(machine: Machine) -> None:
    assignments = " ".join(f'"{assignment}"' for assignment in _list_user_variables())
    options = [f"-o{option}" for option in (*_SSHD_OPTIONS, f"SetEnv {assignments}")]
    sshd = machine.start_process(_SSHD, "-D", "-e", "-f", os.devnull, *options)
    while not machine.run("ss", "--no-header", "--listening", "--tcp").stdout:
        if sshd.poll() is not None:
            raise RuntimeError(f"cannot start sshd on {machine.name}: {sshd.communicate()[0]}")


def _list_user_variables() -> list[str]:
    assignments = [f"TMPDIR={TEMPORARY_DIRECTORY}"]
    # Some builds of Python cannot find their shared library without it.
    if os.environ.get("LD_LIBRARY_PATH"):
        assignments.append(f"LD_LIBRARY_PATH={os.environ['LD_LIBRARY_PATH']}")
    return assignments


def _switch_to_user(machine: Machine) -> Machine:
    """Return a view of `machine` whose commands run as the user, with default settings."""
    drop_privileges = ["setpriv", f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups"]
    variables = [f"HOME={HOME}", f"PATH={os.defpath}", *_list_user_variables()]
    log_in = ["env", "--ignore-environment", f"--chdir={HOME}", *variables]
    return replace(machine, enter=[*machine.enter, *drop_privileges, *log_in])
