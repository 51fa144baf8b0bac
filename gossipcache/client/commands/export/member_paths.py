"""Refuse an output path that is meant for a machine, as in `gpu3:data` or `--hosts gpu2 gpu3`.

Pass the text as the user wrote it. `pathlib` drops the `./` that marks it as a path.
"""

import os
import shlex
from collections.abc import Callable, Sequence
from contextlib import suppress

from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import UsageError
from gossipcache.requests import MembersRequest, StatusRequest
lazy from gossipcache.ssh.destinations import (
    Destination,
    expand_hosts,
    get_machine_name,
    parse_remote_path,
    split_host_list,
)
lazy from gossipcache.ssh.known_hosts import read_known_hosts


def check_not_member(
    connect: Callable[[], ControlClient],
    target: str,
    hosts: Sequence[str],
    suggest: Callable[[str, Sequence[str]], str],
) -> None:
    """Raise `UsageError` if `target` starts with `MEMBER:`, or is a member that follows `hosts`.

    `suggest` takes the path and the hosts that were meant, and returns the advice.
    """
    if not hosts and ":" not in target.partition("/")[0]:
        return
    remote = parse_remote_path(target) or Destination(target, "")
    named: list[str] = []
    with suppress(UsageError):  # Most paths are not valid as a host.
        named = expand_hosts(split_host_list(remote.host))
    if not named:
        return
    client = connect()
    logins = {get_machine_name(host): host for host in hosts} | _map_logins(client)
    if logins.keys().isdisjoint(map(get_machine_name, named)):
        return
    path = remote.directory or "./"
    if not hosts and named == [client.send(StatusRequest()).name]:
        # A machine can rarely log in to itself.
        advice = suggest(os.path.join(os.path.expanduser("~"), os.path.expanduser(path)), [])
    else:
        meant = [_choose_login(host, logins) for host in named]
        advice = suggest(path, list(dict.fromkeys([*hosts, *meant])))
    raise UsageError(
        f"cannot write to {target}: {remote.host} is a machine",
        f"{advice}, or write {shlex.quote('./' + target)} if you mean a path",
    )


def _choose_login(host: str, logins: dict[str, str]) -> str:
    """Return what ssh takes for `host`. One that names its user is a login already."""
    if "@" in host:
        return host
    return logins.get(host.lower(), host)


def _map_logins(client: ControlClient) -> dict[str, str]:
    """Return the host that ssh takes, for each name, address and alias of a member."""
    known = read_known_hosts(client.home)
    aliases = {host.node_id_hex: alias for alias, host in known.items()}
    logins = {}
    for member in client.send(MembersRequest()).members:
        for name in (member.name, member.address.rpartition(":")[0].strip("[]")):
            logins[name.lower()] = aliases.get(member.id, name)
    return logins | {get_machine_name(alias): alias for alias in known}
