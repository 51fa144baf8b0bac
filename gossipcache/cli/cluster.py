"""The cluster: its members, and how machines get in and out."""

from __future__ import annotations

import os
import shlex
import socket
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from gossipcache.auth.credentials import Credentials
from gossipcache.cli.node import check_may_restart, ended_node, start_and_save, task_names
from gossipcache.cli.options import (
    DURATION,
    GlobalOptions,
    format_examples,
    global_options,
    pass_options,
    read_token_argument,
    task_argument,
)
from gossipcache.cli.output import format_address, format_table
from gossipcache.client.api import ControlClient
from gossipcache.client.autostart import read_settings, wait_until_listening
from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    Interrupted,
    NodeUnreachable,
    NotPermitted,
    UsageError,
    from_code,
)
from gossipcache.home.directory import (
    SEED_BYTES,
    Home,
    RunningNode,
    parse_ready_line,
    read_seed,
    write_private,
)
from gossipcache.model.ids import Address, matches_node, parse_address
from gossipcache.model.units import format_count, parse_lifetime
from gossipcache.requests import TaskQuery

EXPECT_TIMEOUT_S = 10.0
SHORTEST_WAIT_S = 0.1

FIRST_CODE_TTL_S = 86400.0
DEFAULT_TTL = "30d"
DEFAULT_PORT = 7101
RECOVERY_TIMEOUT_S = 40.0
SAFE_SCHEDULERS = 3
"""Each record is on so many schedulers, if there are as many."""
LOOK_S = 5.0
"""How long `cluster revoke` may look for tasks that others would lose."""
_RECOVERY_HINT = "it is the file that `gossipcache cluster init` made"

listen_option = click.option(
    "--listen",
    metavar="HOST:PORT",
    help="Saved in config.toml. Default: the configured address, or port 7101 of all addresses.",
)


@click.command("members", epilog=format_examples("members --expect 3 --timeout 30s"))
@click.option("--expect", type=click.IntRange(min=1), help="Wait until exactly N are alive.")
@click.option("--timeout", type=DURATION, help="How long to wait, also for the node to come up.")
@global_options
@pass_options
def members_command(options: GlobalOptions, expect: int | None, timeout: float | None) -> None:
    """List the members of the cluster. With --expect exit 5 if N is not reached.

    In JSON, `reachable` says whether a member answers the probes of the cluster, that is, whether
    its state is alive. `gossipcache doctor` also tests the connections.
    """
    client = ControlClient(options.home)
    query: dict[str, object] = {}
    if expect is not None and timeout is None:
        timeout = EXPECT_TIMEOUT_S
    if timeout is not None:
        deadline = time.monotonic() + timeout
        wait_until_listening(client, timeout)
        timeout = max(SHORTEST_WAIT_S, deadline - time.monotonic())
    if expect is not None:
        query = {"expect": expect, "timeout_s": timeout}
    view = client.call("GET", "/v1/members", query=query, timeout_s=timeout)
    header = ("NAME", "STATE", "ADDRESS", "ROLES", "ZONE", "INCARNATION", "ID")
    options.print_result(
        view, lambda: format_table(header, sorted(map(_member_row, view["members"])))
    )
    for problem in view["problems"]:
        options.warn(problem["message"], problem["hint"])


@click.command("ring", epilog=format_examples("ring model -t v2"))
@task_argument(optional=True)
@global_options
@pass_options
def ring_command(options: GlobalOptions, task: TaskQuery | None) -> None:
    """Show each scheduler's share of the ring. With a cid, also who keeps its record."""
    query = None if task is None else {"cid": task.cid, "tag": task.tag}
    view = ControlClient(options.home).call("GET", "/v1/ring", query=query)
    options.print_result(view, lambda: _ring_lines(view, with_task=task is not None))


@click.group("cluster")
def cluster_group() -> None:
    """Make a cluster, invite machines, put machines out."""


@cluster_group.command("init", epilog=format_examples("cluster init --listen 10.0.0.1:7101"))
@listen_option
@click.option("--recovery-file", metavar="PATH", help="Default: recovery.key in the home.")
@global_options
@pass_options
def init_command(options: GlobalOptions, listen: str | None, recovery_file: str | None) -> None:
    """Make a cluster, start this node in it, and print the line to run on other machines.

    Tasks of this node come along. The recovery file is the key above the cluster: keep it in a safe
    place off this machine.
    """
    from gossipcache.auth.trust import create_cluster
    from gossipcache.protocol.signing import Identity

    home = _own_home(options, "cluster init")
    if home.read_credentials() is not None:
        raise Conflict(
            f"the home {home.path} belongs to a cluster already",
            "run `gossipcache cluster invite` for another code",
        )
    recovery = Path(recovery_file or home.path / "recovery.key").absolute()
    if recovery.exists():
        raise Conflict(f"{recovery} exists already", "give another --recovery-file")
    check_may_restart(home)
    root_seed = os.urandom(SEED_BYTES)
    credentials = create_cluster(
        root_seed, os.urandom(SEED_BYTES), Identity(home.ensure_node_seed())
    )
    write_private(recovery, root_seed.hex().encode() + b"\n")
    try:
        ready = start_in_cluster(options, credentials, [], listen)
    except (GossipcacheError, OSError):
        if not home.cluster_path.exists():
            recovery.unlink()
        raise
    body = {"ttl_s": FIRST_CODE_TTL_S}
    invite = ControlClient(home).call("POST", "/v1/invites", body=body)
    view = {
        "cluster_id": credentials.cluster_id.hex(),
        "listen": ready["listen"],
        "join": f"gossipcache join {invite['code']}",
        "recovery_file": str(recovery),
        **invite,
    }
    options.print_result(
        view,
        lambda: [
            f"made a cluster; this node serves at {ready['listen']}",
            f"the recovery file is {recovery}: move it to a safe place off this machine",
            "run this on other machines within 24 hours:",
            f"  {view['join']}",
        ],
    )
    if parse_address(ready["listen"]).is_loopback:
        options.notify(
            "only nodes on this machine can join, since the address is loopback. For other"
            f" machines, run `gossipcache node restart --listen 0.0.0.0:{DEFAULT_PORT}`, then"
            " `gossipcache cluster invite`"
        )


@cluster_group.command("invite", epilog=format_examples("cluster invite --ttl 30d"))
@click.option("--role", type=click.Choice(("peer", "scheduler", "auto")), default="peer",
              help="Schedulers keep records and admit nodes; 3 to 15 are enough. With auto, the"
              " first five nodes of the cluster are schedulers.", show_default=True)  # fmt: skip
@click.option("--ttl", default=DEFAULT_TTL, metavar="DURATION",
              help="How long the code admits new nodes, or none.", show_default=True)  # fmt: skip
@click.option("--address", "addresses", multiple=True, metavar="HOST:PORT",
              help="Where new nodes ask, if not at the schedulers of today; a name may stand for"
              " several. Repeatable.")  # fmt: skip
@click.option("-O", "--output", "target", metavar="FILE", help="Write the code there (0600).")
@global_options
@pass_options
def invite_command(
    options: GlobalOptions, role: str, ttl: str, addresses: tuple[str, ...], target: str | None
) -> None:
    """Make another code, for one machine or for hundreds. Its end stops new nodes only."""
    ttl_s = 0.0 if ttl == "none" else parse_lifetime(ttl)
    client = ControlClient(options.home)
    wanted = {"ttl_s": ttl_s, "addresses": addresses} | ({} if role == "auto" else {"role": role})
    invite = client.call("POST", "/v1/invites", body=wanted)
    if target is not None:
        write_private(Path(target).absolute(), invite["code"].encode() + b"\n")
        where = shlex.join(("gossipcache", "join", target))
    else:
        where = f"gossipcache join {invite['code']}"
    options.print_result({**invite, "join": where}, lambda: [where])
    if not options.is_json:  # On stderr, so that the output can go to `join -` or into a file.
        options.notify(f"to withdraw it: gossipcache cluster revoke {invite['invite']}")
    if role == "peer":
        _tell_few_schedulers(options, client)


def _tell_few_schedulers(options: GlobalOptions, client: ControlClient) -> None:
    """Warns who invites peers to a cluster in which few machines may die."""
    members = client.call("GET", "/v1/members")["members"]
    count = sum("scheduler" in one["roles"] and one["state"] == "alive" for one in members)
    if count < SAFE_SCHEDULERS:
        options.warn(
            f"the cluster has {format_count(count, 'live scheduler')}, and this code adds none."
            " Without one, nobody finds tasks",
            "make the code for machines that you trust by"
            " `gossipcache cluster invite --role auto`.",
        )


@cluster_group.command("revoke", epilog=format_examples("cluster revoke build-7"))
@click.argument("name", metavar="INVITE|NODE")
@click.option("--with-nodes", is_flag=True, help="Also put out all nodes that came by the invite.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask, even if others lose tasks.")
@global_options
@pass_options
def revoke_command(options: GlobalOptions, name: str, with_nodes: bool, yes: bool) -> None:
    """Close an invite, so that it admits nobody any more, or put a node out for good.

    Names the tasks that only this node has, and on a terminal asks before others lose them.
    """
    client = ControlClient(options.home)
    leaving = {name}
    if with_nodes:
        members = client.call("GET", "/v1/members")["members"]
        leaving = {one["name"] for one in members if one["invite"] == name} or leaving
    asks = _tell_losses(options, client, leaving) and not yes and sys.stdin.isatty()
    if asks and not click.confirm(f"Put {', '.join(sorted(leaving))} out all the same?", err=True):
        raise Interrupted("nothing was revoked", "answer y, or add -y")
    body = {"name": name, "with_nodes": with_nodes}
    view = client.call("POST", "/v1/revocations", body=body)
    options.print_result(
        view,
        lambda: [f"revoked {name}; `gossipcache cluster settings show` lists all that is revoked"],
    )


def _is_selected(selectors: Iterable[str], node_id_hex: str, name: str) -> bool:
    return any(matches_node(selector, node_id_hex, name) for selector in selectors)


def _tell_losses(options: GlobalOptions, client: ControlClient, leaving: set[str]) -> bool:
    """Warns of tasks that only the nodes `leaving` have, by name or id. Returns whether there are
    any. What cannot be found out in time must not hold up a revocation."""
    lost: list[dict[str, Any]] = []
    deadline = time.monotonic() + LOOK_S
    with suppress(GossipcacheError):
        for page in client.iter_cluster_pages():
            for task in page["tasks"]:
                gone = [
                    one
                    for one in task["holders"]
                    if _is_selected(leaving, one["node"], one["name"])
                ]
                if gone and len(gone) == task["copies"]:
                    lost.append(task)
            if time.monotonic() > deadline:
                break
    if lost:
        options.warn(
            f"nobody but {', '.join(sorted(leaving))} has {task_names(lost)}; others get"
            " nothing from a revoked node",
            "first run `gossipcache node drain` there, or `gossipcache export` here.",
        )
    return bool(lost)


@cluster_group.command("recover", epilog=format_examples("cluster recover recovery.key"))
@click.argument("file")
@click.option("--without", multiple=True, metavar="NODE", help="Put this node out; repeatable.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask whether the schedulers are right.")
@global_options
@pass_options
def recover_command(options: GlobalOptions, file: str, without: tuple[str, ...], yes: bool) -> None:
    """Replace the key that signs certificates, by the recovery FILE. Do this when somebody may have
    this key, as after a scheduler was stolen.

    Members that are online get new certificates at once, and go on working. Members that are
    offline have to join again by a new code. All older codes are void.

    This does not undo earlier use of the key: members that a thief admitted are renewed too, unless
    you name them with --without.
    """
    client = ControlClient(options.home)
    if without:
        _tell_losses(options, client, set(without))
    members = client.call("GET", "/v1/members")["members"]
    kept = [one for one in members if not _is_selected(without, one["id"], one["name"])]
    names = ", ".join(one["name"] for one in kept if "scheduler" in one["roles"])
    offline = ", ".join(one["name"] for one in kept if one["state"] != "alive")
    if not yes and sys.stdin.isatty():
        click.confirm(
            f"these schedulers get the new key: {names}. Do you know them all", abort=True
        )
    body = {"root_key": read_seed(Path(file), _RECOVERY_HINT).hex(), "without": without}
    view = client.call("POST", "/v1/recovery", body=body, timeout_s=RECOVERY_TIMEOUT_S)
    options.print_result(
        view,
        lambda: [
            f"the signing key is replaced; new certificates: {view['renewed']} of {view['nodes']}",
            "older codes are void: run `gossipcache cluster invite` for a new one",
            *([f"offline, so to join again by a new code: {offline}"] if offline else []),
        ],
    )


@cluster_group.group("settings")
def settings_group() -> None:
    """What holds for the whole cluster."""


@settings_group.command("show", epilog=format_examples("cluster settings show"))
@global_options
@pass_options
def show_settings_command(options: GlobalOptions) -> None:
    """Show the settings and what is revoked."""
    view = ControlClient(options.home).call("GET", "/v1/cluster")
    options.print_result(view, lambda: _settings_lines(view))


@settings_group.command("set", epilog=format_examples("cluster settings set write=anyone"))
@click.argument("changes", nargs=-1, required=True, metavar="NAME=VALUE...")
@global_options
@pass_options
def set_command(options: GlobalOptions, changes: tuple[str, ...]) -> None:
    """Change settings on all nodes.

    write=publisher|anyone: who may delete a task. encryption=on|off: whether content is encrypted
    on its way. admission=open|closed: whether codes admit new nodes.
    """
    for change in changes:
        if not all(change.partition("=")):
            raise click.UsageError(f"{change!r} changes nothing: write NAME=VALUE.")
    body = dict(change.partition("=")[::2] for change in changes)
    view = ControlClient(options.home).call("PUT", "/v1/cluster", body=body)
    options.print_result(view, lambda: _settings_lines(view))


@click.command("join", epilog=format_examples("join gc1-…"))
@click.argument("code")
@listen_option
@global_options
@pass_options
def join_command(options: GlobalOptions, code: str, listen: str | None) -> None:
    """Join a cluster by CODE, and start this node in it.

    CODE is what `gossipcache cluster init` or `cluster invite` printed, a file that holds it, or -
    for stdin. Tasks of this node come along. Exit 4 if no scheduler answers, 10 if it refuses.
    """
    from gossipcache.auth.invites import parse_invite_token
    from gossipcache.client.enroll import (
        can_keep_credentials,
        read_credentials_for_invite,
        request_admission,
    )
    from gossipcache.protocol.signing import Identity

    invite = parse_invite_token(read_token_argument(code))
    home = _own_home(options, "join CODE")
    read_credentials_for_invite(
        home, invite
    )  # Raises `Conflict` if the home is in another cluster.
    check_may_restart(home)
    credentials, seeds = request_admission(home, invite)
    present, node = home.read_credentials(), Identity(home.ensure_node_seed()).node_id
    if present is not None and can_keep_credentials(credentials, present, node):
        credentials = present
    new = None if credentials is present else credentials
    running = (
        home.read_running_node() if new is None and listen is None and home.is_locked() else None
    )
    if running is not None and _sees_members(home, running, seeds):
        options.notify("this node is in the cluster already; run the command on other machines")
        ready = parse_ready_line(running.ready)
        view = ControlClient(home).call("GET", "/v1/members")
    else:
        ready = start_in_cluster(options, new, seeds, listen)
        view = _joined(ControlClient(home))
    count = _alive(view)
    options.print_result(
        {"members": count, "node": ready["node"], "listen": ready["listen"],
         "cluster_id": credentials.cluster_id.hex(), "roles": list(credentials.roles)},
        lambda: [f"joined {format_count(count, 'member')}; this node serves at {ready['listen']}"],
    )  # fmt: skip
    for problem in view["problems"]:
        options.warn(problem["message"], problem["hint"])


def _own_home(options: GlobalOptions, command: str) -> Home:
    """Return the home that `command` puts into a cluster, locked until the command exits.

    Raises `NotPermitted` if this user's commands go to the system-wide node, which would not join,
    and `HomeInUse` if another host runs a node on the home.
    """
    home = options.home
    if home.is_default and not home.is_locked() and not home.cluster_path.exists():
        client = ControlClient(home)
        if client.is_listening() and client.uses_system_node:
            raise NotPermitted(
                "you use the node of this machine, and it joins a cluster only while its service is"
                " stopped",
                "as its administrator see docs/how-to/system-wide-node.md; for a node of your own run `gossipcache"
                f" --home DIR {command}`",
            )
    return click.get_current_context().with_resource(options.lock_home(Home.lock_enrollment))


def _sees_members(home: Home, running: RunningNode, seeds: list[str]) -> bool:
    """Whether the node on `home` sees other members, or is the only one: `seeds` are the members
    that a scheduler has named."""
    is_only_one = seeds == [parse_ready_line(running.ready)["listen"]]
    return is_only_one or _alive(ControlClient(home).call("GET", "/v1/members")) > 1


def _alive(view: dict[str, Any]) -> int:
    return sum(member["state"] == "alive" for member in view["members"])


def _joined(client: ControlClient) -> dict[str, Any]:
    """The members, as soon as there are others. Raises the reason if none answers."""
    deadline = time.monotonic() + EXPECT_TIMEOUT_S
    while True:
        view = client.call("GET", "/v1/members")
        if _alive(view) > 1:
            return view
        if time.monotonic() >= deadline:
            for problem in view["problems"]:
                raise from_code(problem["code"], problem["message"], problem["hint"])
            raise NodeUnreachable("no other member answers", "see the node's log")
        time.sleep(0.05)


def start_in_cluster(
    options: GlobalOptions, credentials: Credentials | None, seeds: list[str], listen: str | None
) -> dict[str, str]:
    """Starts the node anew, with new `credentials` if there are any, on an address that other nodes
    can reach. Returns the words of the ready line. If this fails, the node is as it was.

    Without an address in the configuration, the node listens on all addresses, unless all nodes to
    join are on this machine."""
    home, present = options.home, options.home.read_credentials()
    usual: Address | None = None
    """Set if this function chooses the address."""
    settings = read_settings(home, {})
    if listen is None and settings.origin("listen") == "default":
        usual = Address(_host_for([parse_address(seed) for seed in seeds]), DEFAULT_PORT)
        listen = str(usual)
    changes: dict[str, object] = {} if listen is None else {"listen": listen}
    flags: dict[str, object] = {"join": seeds}
    if present is None and settings.origin("join") == "file":
        # Neighbours on loopback joined without a cluster, so they are not in the new one.
        remote = [str(seed) for seed in settings["join"] if not seed.is_loopback]
        changes["join"], flags["join"] = remote or None, ",".join(seeds or remote)
    with ended_node(options), home.lock_startup():
        try:
            if credentials is not None:
                home.write_credentials(credentials)
            home.write_seeds(seeds)
            try:
                ready = start_and_save(options, flags | {"listen": listen}, changes)
            except UsageError:
                if usual is None or _is_free(usual):
                    raise
                any_port: dict[str, object] = {"listen": str(replace(usual, port=0))}
                ready = start_and_save(options, flags | any_port, changes | any_port)
        except (GossipcacheError, OSError):
            if present is None and not home.is_locked():  # A slow start may still succeed.
                home.cluster_path.unlink(missing_ok=True)
            raise
    words = parse_ready_line(ready)
    port = words["listen"].rpartition(":")[2]
    if usual is not None and port != str(DEFAULT_PORT):
        options.warn(
            f"port {DEFAULT_PORT} is in use, so this node took port {port}",
            f"open port {port} in firewalls, or choose a port by --listen HOST:PORT.",
        )
    return words


def _host_for(seeds: list[Address]) -> str:
    """Where a node listens that is to join these nodes, or to begin a cluster. A node speaks either
    IPv4 or IPv6."""
    from gossipcache.system.sockets import find_external_ip

    if seeds:
        is_ipv6 = all(":" in seed.host and not seed.is_dns for seed in seeds)
    else:
        is_ipv6 = not find_external_ip(socket.AF_INET) and bool(find_external_ip(socket.AF_INET6))
    if seeds and all(seed.is_loopback for seed in seeds):
        return "::1" if is_ipv6 else "127.0.0.1"
    return "::" if is_ipv6 else "0.0.0.0"


def _is_free(address: Address) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address.host, address.port))
        except OSError:
            return False
        return True


def _settings_lines(view: dict[str, Any]) -> list[str]:
    lines = [
        f"cluster     {view['cluster_id']}",
        f"write       {view['write']}",
        f"encryption  {view['encryption']}",
        f"admission   {view['admission']}",
    ]
    lines += [f"revoked     node {node}" for node in view["revoked_nodes"]]
    lines += [f"revoked     all nodes of invite {each}" for each in view["revoked_invites"]]
    closed = set(view["closed_invites"]) - set(view["revoked_invites"])
    return lines + [f"closed      invite {each}" for each in sorted(closed)]


def _member_row(member: dict[str, Any]) -> tuple[object, ...]:
    return (
        member["name"],
        member["state"],
        format_address(member["address"]),
        ",".join(member["roles"]),
        member["zone"] or "-",
        member["incarnation"],
        member["id"],
    )


def _ring_lines(view: dict[str, Any], *, with_task: bool) -> list[str]:
    lines = [f"epoch {view['epoch']}"]
    rows = ((node["name"], f"{node['share']:.1%}", node["id"]) for node in view["schedulers"])
    lines += format_table(("NAME", "SHARE", "ID"), rows)
    if with_task:
        names = {node["id"]: node["name"] for node in view["schedulers"]}
        owner, *replicas = (names.get(node, node) for node in (view["owner"], *view["replicas"]))
        lines.append(f"owner {owner}, replicas {', '.join(replicas) or 'none'}")
    return lines
