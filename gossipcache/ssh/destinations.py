"""Parse and validate the hosts and directories that the user names."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from gossipcache.errors import UsageError

_HOST_PATTERN = r"(\w[\w.@-]*@)?[\w:][\w.:%-]*"
"""ssh passes a host to a shell for `ProxyCommand`, and would take a leading dash for an option."""
_DESTINATION_PATTERN = r"(?P<host>[^:/\[]*(\[[^\]]*\])?):(?P<directory>.*)"
"""As for rsync, a colon after a slash belongs to a path, and an IPv6 address needs brackets."""


class Destination(NamedTuple):
    """A directory on a host. The host expands `~`, and resolves a relative path."""

    host: str
    directory: str


def parse_destinations(targets: Sequence[str], hosts: Sequence[str]) -> list[Destination]:
    """Combine `targets`, which are either `HOST:DIR` or a `DIR` for each of `hosts`.

    Raises:
        UsageError: A host name is invalid, or hosts or directories are missing.
    """
    destinations, directories = [], []
    for target in targets:
        match = re.fullmatch(_DESTINATION_PATTERN, target, re.DOTALL)
        if "\0" in target or not target:
            raise UsageError(f"invalid destination: {target!r}")
        if match:
            host = match["host"].replace("[", "").replace("]", "")
            destinations.append(Destination(host, match["directory"]))
        else:
            directories.append(target)
    if hosts and not directories:
        raise UsageError("cannot send: the hosts need a directory", "add --to DIR")
    if not targets:
        raise UsageError("cannot send: no host is named", "add --to HOST:DIR")
    if directories and not hosts:
        raise UsageError("cannot send: no host is named", "add --hosts A,B, or use --to HOST:DIR")
    for directory in directories:
        destinations += (Destination(host, directory) for host in hosts)
    for destination in destinations:
        check_host_name(destination.host)
    return list(dict.fromkeys(destinations))


def check_host_name(host: str) -> None:
    """Raise `UsageError` unless `host` is a plain `[USER@]HOST`."""
    if not re.fullmatch(_HOST_PATTERN, host, re.ASCII):
        raise UsageError(
            f"invalid host name: {host!r}", "use [USER@]HOST, or an alias from ~/.ssh/config"
        )


def read_hostfile(path: str) -> list[str]:
    """Return the first word of each line, as in the hostfiles of MPI. `#` starts a comment."""
    hosts = []
    for line in Path(path).read_text(errors="replace").splitlines():
        hosts += line.partition("#")[0].split()[:1]
    return hosts


def list_slurm_hosts() -> list[str]:
    """Return the nodes of the current Slurm job. Raises `UsageError` outside of one."""
    hint = "run the command inside sbatch or salloc"
    node_list = os.environ.get("SLURM_JOB_NODELIST")
    if not node_list:
        raise UsageError("cannot list the job's nodes: SLURM_JOB_NODELIST is not set", hint)
    try:
        command = ["scontrol", "show", "hostnames", node_list]
        return subprocess.check_output(command, text=True).split()
    except (OSError, subprocess.CalledProcessError) as error:
        raise UsageError(f"cannot list the job's nodes: {error}", hint) from error
