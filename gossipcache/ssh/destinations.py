"""Parse and validate the hosts and directories that the user names."""

import os
import re
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from gossipcache.errors import UsageError, explain_process_limits
from gossipcache.system.os_errors import failed_call
from gossipcache.system.text import read_typed_text, strip_quotes

_HOST_PATTERN = r"(\w[\w.@-]*@)?[\w:][\w.:%-]*"
"""ssh passes a host to a shell for `ProxyCommand`, and would take a leading dash for an option."""
_DESTINATION_PATTERN = r"(?P<host>([^:/\[]|\[[^\]]*\])*):(?P<directory>.*)"
"""As for rsync, a colon after a slash belongs to a path, and an IPv6 address needs brackets."""
_URI_PREFIX = "ssh://"
_URI_PATTERN = r"ssh://(?P<user>[^/]*@)?(?P<name>\[[^\]]*\]|[^:]*)(:(?P<port>[1-9][0-9]{0,4}))?"
_MAX_PORT = 65_535
_RANGE_PATTERN = r"\[(\d{1,9}(-\d{1,9})?(,\d{1,9}(-\d{1,9})?)*)\]"
"""The hostlist syntax of Slurm and pdsh, as in `gpu[01-04,7]`."""
MAX_HOSTS_PER_RANGE = 10_000
THIS_MACHINE = "(here)"
"""The host that is reached without a login. It is not a valid name, so no user can type it."""


class Destination(NamedTuple):
    """A directory on a host. The host expands `~`, and resolves a relative path."""

    host: str
    directory: str


def parse_sources(paths: Sequence[str]) -> tuple[str | None, list[str]]:
    """Return the host that has `paths`, or None for this machine, and the paths there.

    A path that exists here is local, whatever colons it has. Raises `UsageError`.
    """
    parsed = (parse_remote_path(path) for path in paths if not os.path.lexists(path))
    remotes = list(filter(None, parsed))
    if not remotes:
        return None, list(paths)
    hosts = expand_hosts(remote.host for remote in remotes)
    if len(hosts) > 1 or len(remotes) < len(paths):
        raise UsageError(
            "cannot send: the paths are on several machines",
            "name the destination with `to`, and send from one machine at a time",
        )
    remote_paths = [remote.directory.rstrip("/") for remote in remotes]
    for path in remote_paths:
        # We must know NAME without asking the source, which could otherwise choose `.ssh`.
        is_home = path.startswith("~") and "/" not in path
        if is_home or os.path.basename(path) in ("", os.curdir, os.pardir):
            raise UsageError(
                f"cannot send {hosts[0]}:{path}: it does not end with a name",
                "name a file or directory, as in HOST:checkpoints",
            )
    return hosts[0], remote_paths


def parse_destinations(
    targets: Sequence[str], hosts: Sequence[str], *, is_pull: bool = False
) -> list[Destination]:
    """Combine `targets`, which are either `HOST:DIR` or a `DIR` for each of `hosts`.

    With `is_pull`, there are no `hosts`, and a `DIR` is on this machine.

    Raises:
        UsageError: A host name is invalid, or hosts or directories are missing.
    """
    destinations: list[Destination] = []
    directories = []
    for target in targets:
        remote = parse_remote_path(target)
        if "\0" in target or not target:
            raise UsageError(f"invalid destination: {target!r}")
        if remote is None:
            directories.append(target)
            continue
        destinations += (remote._replace(host=host) for host in expand_hosts([remote.host]))
    if hosts and not directories:
        raise UsageError("cannot send: the hosts need a directory", "add `to='DIR'`")
    if not targets:
        hint = "add `to='.'` to fetch it to here" if is_pull else "add `to='HOST:DIR'`"
        raise UsageError("cannot send: no destination is named", hint)
    for directory in directories:
        destinations += _place_directory(directory, hosts, is_pull=is_pull)
    return list(dict.fromkeys(destinations))


def _place_directory(directory: str, hosts: Sequence[str], *, is_pull: bool) -> list[Destination]:
    if is_pull:
        return [Destination(THIS_MACHINE, str(Path(os.path.expanduser(directory)).absolute()))]
    if not hosts:
        raise UsageError(
            "cannot send: no host is named", "add `hosts=['A', 'B']`, or use `to='HOST:DIR'`"
        )
    return [Destination(host, directory) for host in expand_hosts(hosts)]


def parse_remote_path(text: str) -> Destination | None:
    """Split `HOST:PATH` or `ssh://HOST/PATH`, or return None for a path alone.

    As for git, the path of a URI is absolute unless it starts with `/~`. The host is not validated.
    """
    if text.startswith(_URI_PREFIX):
        authority, slash, path = text.removeprefix(_URI_PREFIX).partition("/")
        return Destination(_URI_PREFIX + authority, path if path.startswith("~") else slash + path)
    match = re.fullmatch(_DESTINATION_PATTERN, text, re.DOTALL)
    return None if match is None else Destination(match["host"], match["directory"])


def format_destination(destination: Destination) -> str:
    """Return the target that `parse_destinations` reads as an absolute `destination`."""
    host, directory = destination
    if host == THIS_MACHINE:
        return directory
    if host.startswith(_URI_PREFIX):
        return host + directory
    bracketed = re.sub(r"[^@]*:[^@]*$", r"[\g<0>]", host)  # An IPv6 address.
    return f"{bracketed}:{directory}"


def split_port(host: str) -> tuple[str, int | None]:
    """Return the `[USER@]HOST` that ssh takes, and the port if `host` is a URI that has one."""
    uri = re.fullmatch(_URI_PATTERN, host)
    if uri is None:
        return host, None
    login = (uri["user"] or "") + uri["name"].removeprefix("[").removesuffix("]")
    return login, int(uri["port"]) if uri["port"] else None


def get_machine_name(host: str) -> str:
    """Return `host` in lower case, without its user and port."""
    login, _ = split_port(host)
    return login.rpartition("@")[2].lower()


def split_host_list(text: str) -> list[str]:
    """Split at spaces and commas, except for those inside a range."""
    return re.findall(r"(?:\[[^\]]*\]|[^\s,])+", text)


def expand_hosts(patterns: Iterable[str]) -> list[str]:
    """Return the distinct hosts that names and ranges stand for. Raises `UsageError`."""
    hosts: list[str] = []
    for pattern in patterns:
        names = list(islice(_expand_ranges(pattern), MAX_HOSTS_PER_RANGE + 1))
        if len(names) > MAX_HOSTS_PER_RANGE:
            raise UsageError(f"invalid host range: {pattern} has over {MAX_HOSTS_PER_RANGE} hosts")
        hosts += map(_normalize_host, names)
    return list(dict.fromkeys(hosts))


def _expand_ranges(pattern: str) -> Iterator[str]:
    match = re.search(_RANGE_PATTERN, pattern, re.ASCII)
    if match is None:
        yield pattern
        return
    prefix, suffix = pattern[: match.start()], pattern[match.end() :]
    for item in match[1].split(","):
        first, _, last = item.partition("-")
        numbers = range(int(first), int(last or first) + 1)
        if not numbers:
            raise UsageError(f"invalid host range: {match[0]}", "put the lower number first")
        for number in numbers:
            yield from _expand_ranges(prefix + str(number).zfill(len(first)) + suffix)


def _normalize_host(text: str) -> str:
    """Validate a host. It remains a URI only if it has a port."""
    login, port = split_port(text)
    login = re.sub(r"\[(.*:.*)\]$", r"\1", login)  # An IPv6 address.
    has_bare_port = login.count(":") == 1  # An IPv6 address has at least two colons.
    is_valid = re.fullmatch(_HOST_PATTERN, login, re.ASCII) and not has_bare_port
    if not is_valid or (port or 0) > _MAX_PORT:
        raise UsageError(
            f"invalid host name: {text!r}",
            "use [USER@]HOST, ssh://[USER@]HOST:PORT, a range such as gpu[1-4],"
            " or an alias from ~/.ssh/config",
        )
    return login if port is None else text


def read_hostfile(path: str) -> list[str]:
    """Return the hosts that start each line, separated by commas. Raises `UsageError`.

    `#` starts a comment. MPI and batch systems add `slots=4` or a count, which is ignored with
    all that follows it.
    """
    hosts: list[str] = []
    for number, line in enumerate(read_typed_text(Path(path)).splitlines(), 1):
        words = re.sub(r"\s*,\s*", ",", line.partition("#")[0]).split()
        if not words:
            continue
        # A second name may be a host, but also a user, as for pssh, or an alias, as in /etc/hosts.
        if len(words) > 1 and not re.fullmatch(r"\d+|[\w-]+=.*", words[1]):
            raise UsageError(
                f"invalid line {number} of {path}: {words[1]!r} follows the host {words[0]!r}",
                "put each host on a line of its own, or separate several hosts with commas",
            )
        hosts += map(strip_quotes, split_host_list(strip_quotes(words[0])))
    return hosts


def list_slurm_hosts() -> list[str]:
    """Return the nodes of the current Slurm job. Raises `UsageError` outside of one."""
    hint = "run the command inside sbatch or salloc"
    node_list = os.environ.get("SLURM_JOB_NODELIST")
    if not node_list:
        raise UsageError("cannot list the job's nodes: SLURM_JOB_NODELIST is not set", hint)
    try:
        command = ["scontrol", "show", "hostnames", node_list]
        with explain_process_limits():
            return subprocess.check_output(command, text=True).split()
    except (failed_call(), subprocess.CalledProcessError) as error:
        raise UsageError(f"cannot list the job's nodes: {error}", hint) from error
