"""Commands that create, join, inspect and administer a cluster."""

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
from gossipcache.cli.node import (
    check_restartable,
    drain_and_stop,
    force_drain_option,
    format_drain_result,
    format_task_names,
    start_and_save_settings,
    stop_for_restart,
)
from gossipcache.cli.options import (
    DURATION,
    GlobalOptions,
    format_examples,
    global_options,
    pass_options,
    read_token_argument,
    task_argument,
)
from gossipcache.cli.output import format_address, format_fields, format_table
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
    KEY_SEED_BYTES,
    Home,
    RunningNode,
    parse_ready_line,
    read_key_seed,
    write_private_file,
)
from gossipcache.model.ids import (
    Address,
    is_invite_id,
    parse_address,
    parse_node_id,
    selector_matches_node,
)
from gossipcache.model.units import (
    format_age,
    format_count,
    format_truncated_list,
    parse_duration_with_unit,
)
from gossipcache.requests import TaskQuery

MEMBERS_TIMEOUT_S = 10.0
MIN_REQUEST_TIMEOUT_S = 0.1

INITIAL_INVITE_TTL_S = 3600.0
DEFAULT_INVITE_TTL = "30d"
DEFAULT_PORT = 7101
MAX_LISTED_NODES = 20
MIN_RECOMMENDED_SCHEDULERS = 3
"""Equal to the number of record replicas. With fewer, a single failure breaks the quorum."""
SOLE_COPY_SEARCH_TIMEOUT_S = 5.0
"""How long to search for files that a revocation would make unavailable."""
_TRUST_NOTICE = "may write every name, admit machines and change the cluster's settings"
_RECOVERY_HINT = "use the recovery file that was written when the cluster was created"

listen_option = click.option(
    "--listen",
    metavar="HOST:PORT",
    help="Address to listen on (default: as configured, or port 7101 on all interfaces).",
)
advertise_option = click.option(
    "--advertise",
    metavar="HOST:PORT",
    help="Address or host name that other nodes connect to, such as a container's published port.",
)


@click.command("members", epilog=format_examples("members --expect 3 --timeout 30s"))
@click.option(
    "--expect", type=click.IntRange(min=1), metavar="N", help="Wait for exactly N live members."
)
@click.option("--timeout", type=DURATION, help="Maximum time to wait, including node start-up.")
@global_options
@pass_options
def members_command(options: GlobalOptions, expect: int | None, timeout: float | None) -> None:
    """List the members of the cluster.

    A member is alive if it responds to the cluster's probes; 'gossipcache doctor' also tests
    connections to it. With --expect, the exit code is 5 if the count is not reached in time.
    """
    client = ControlClient(options.home)
    query: dict[str, object] = {}
    if expect is not None and timeout is None:
        timeout = MEMBERS_TIMEOUT_S
    if timeout is not None:
        deadline = time.monotonic() + timeout
        wait_until_listening(client, timeout)
        timeout = max(MIN_REQUEST_TIMEOUT_S, deadline - time.monotonic())
    if expect is not None:
        query = {"expect": expect, "timeout_s": timeout}
    result = client.call("GET", "/v1/members", query=query, timeout_s=timeout)
    header = ("NAME", "STATE", "ADDRESS", "ROLES", "ZONE", "ID")
    options.print_result(
        result, lambda: format_table(header, sorted(map(_format_member_row, result["members"])))
    )
    for problem in result["problems"]:
        options.warn(problem["message"], problem["hint"])


@click.command("ring", hidden=True, epilog=format_examples("ring model -t v2"))
@task_argument(optional=True)
@global_options
@pass_options
def ring_command(options: GlobalOptions, task: TaskQuery | None) -> None:
    """Show each scheduler's share of the hash ring.

    With NAME, also show which schedulers store its record.
    """
    query = None if task is None else {"cid": task.cid, "tag": task.tag}
    result = ControlClient(options.home).call("GET", "/v1/ring", query=query)
    options.print_result(result, lambda: _format_ring(result, with_task=task is not None))


@click.group("cluster")
def cluster_group() -> None:
    """Create a cluster and manage its members."""


@cluster_group.command("init", epilog=format_examples("cluster init --listen 10.0.0.1:7101"))
@listen_option
@advertise_option
@click.option(
    "--recovery-file",
    metavar="PATH",
    help="Where to write the recovery key (default: recovery.key in the home directory).",
)
@global_options
@pass_options
def init_command(
    options: GlobalOptions, listen: str | None, advertise: str | None, recovery_file: str | None
) -> None:
    """Create a cluster with this node as its first member.

    Starts the node and prints the command that other machines run to join. Files that are already
    cached stay available. The recovery file holds the cluster's root key: move it to a safe place
    off this machine.
    """
    from gossipcache.auth.trust import create_cluster
    from gossipcache.protocol.signing import Identity

    home = _lock_home_for_enrollment(options)
    if home.read_credentials() is not None:
        raise Conflict(
            f"cannot create a cluster: the node in {home.path} is already a member of one",
            "run 'gossipcache cluster invite' to add machines to it",
        )
    recovery = Path(recovery_file or home.path / "recovery.key").absolute()
    if recovery.exists():
        raise Conflict(f"{recovery} already exists", "choose another path with --recovery-file")
    check_restartable(home)
    root_seed = os.urandom(KEY_SEED_BYTES)
    credentials = create_cluster(
        root_seed, os.urandom(KEY_SEED_BYTES), Identity(home.ensure_node_key_seed())
    )
    write_private_file(recovery, root_seed.hex().encode() + b"\n")
    try:
        ready = _restart_as_member(options, credentials, [], listen, advertise)
    except (GossipcacheError, OSError):
        if not home.credentials_path.exists():
            recovery.unlink()
        raise
    body = {"ttl_s": INITIAL_INVITE_TTL_S}
    invite = ControlClient(home).call("POST", "/v1/invites", body=body)
    result = {
        "cluster_id": credentials.cluster_id.hex(),
        "listen": ready["listen"],
        "join": f"gossipcache join {invite['code']}",
        "recovery_file": str(recovery),
        **invite,
    }
    options.print_result(
        result,
        lambda: [
            f"created a cluster; this node is listening on {ready['listen']}",
            f"wrote the recovery key to {recovery}; move it to a safe place off this machine",
            f"a trusted machine {_TRUST_NOTICE}",
            "to add one, run this command on it within an hour:",
            f"  {result['join']}",
        ],
    )
    if (address := parse_address(ready["listen"])).is_loopback:
        options.warn(
            "other machines cannot join because the node is listening on a loopback address",
            f"run 'gossipcache node restart --listen 0.0.0.0:{address.port}' and then"
            " 'gossipcache cluster invite'",
        )


@cluster_group.command(
    "invite",
    epilog=format_examples("cluster invite --ttl 30d", "cluster invite --write models/ --uses 8"),
)
@click.option("--role", type=click.Choice(("peer", "scheduler", "auto")), default="peer",
              help="Role of the new nodes. Schedulers store metadata and admit nodes; a cluster"
              " needs 3 to 15. With 'auto', nodes are trusted like schedulers, and act as one"
              " whenever the cluster has fewer than five.",
              show_default=True)  # fmt: skip
@click.option("--ttl", default=DEFAULT_INVITE_TTL, metavar="DURATION",
              help="Lifetime of the token, or 'none'.", show_default=True)  # fmt: skip
@click.option("--address", "addresses", multiple=True, metavar="HOST:PORT",
              help="Address or DNS name that new nodes contact (default: the current schedulers)."
              " Can be repeated.")  # fmt: skip
@click.option("--uses", type=click.IntRange(min=1), metavar="N",
              help="Admit at most N machines (default: any number).")  # fmt: skip
@click.option("--write", "prefixes", multiple=True, metavar="PREFIX",
              help="Let the peers write every name that starts with PREFIX, and no others. Can be"
              " repeated.")  # fmt: skip
@click.option("--read-only", is_flag=True, help="Do not let the peers write any name.")
@click.option("-O", "--output", "target", metavar="FILE",
              help="Write the token to FILE, with mode 0600.")  # fmt: skip
@global_options
@pass_options
def invite_command(
    options: GlobalOptions,
    role: str,
    ttl: str,
    addresses: tuple[str, ...],
    uses: int | None,
    prefixes: tuple[str, ...],
    read_only: bool,
    target: str | None,
) -> None:
    """Create an invite token for adding machines.

    By default, the machines are peers, which may create names and change those that they published.
    Expiry does not affect nodes that have already joined.
    """
    if prefixes and read_only:
        raise click.UsageError("--write and --read-only cannot be combined")
    ttl_s = 0.0 if ttl == "none" else parse_duration_with_unit(ttl)
    client = ControlClient(options.home)
    body: dict[str, object] = {"ttl_s": ttl_s, "addresses": addresses}
    if role != "auto":
        body["role"] = role
    if uses is not None:
        body["uses"] = uses
    if prefixes or read_only:
        body["write"] = prefixes
    invite = client.call("POST", "/v1/invites", body=body)
    if target is not None:
        write_private_file(Path(target).absolute(), invite["code"].encode() + b"\n")
        join_line = shlex.join(("gossipcache", "join", target))
    else:
        join_line = f"gossipcache join {invite['code']}"
    options.print_result({**invite, "join": join_line}, lambda: [join_line])
    if not options.is_json:
        # This goes to stderr, so that stdout can be piped into `gossipcache join -`.
        options.print_hint(f"run 'gossipcache cluster revoke {invite['invite']}' to revoke it")
    if role == "peer":
        _warn_if_few_schedulers(options, client)


def _warn_if_few_schedulers(options: GlobalOptions, client: ControlClient) -> None:
    members = client.call("GET", "/v1/members")["members"]
    count = sum("scheduler" in node["roles"] and node["state"] == "alive" for node in members)
    if count < MIN_RECOMMENDED_SCHEDULERS:
        options.warn(
            f"the cluster has only {format_count(count, 'live scheduler')}; at least"
            f" {MIN_RECOMMENDED_SCHEDULERS} are needed to tolerate a failure",
            "run 'gossipcache cluster invite --role auto' to add trusted machines as schedulers",
        )


@cluster_group.command("forget", epilog=format_examples("cluster forget gpu-1 gpu-2"))
@click.argument("names", metavar="NODE...", nargs=-1, required=True)
@click.option("-y", "--yes", is_flag=True, help="Do not prompt for confirmation.")
@global_options
@pass_options
def forget_command(options: GlobalOptions, names: tuple[str, ...], yes: bool) -> None:
    """Declare that offline machines are gone for good.

    If records have lost their quorum, the remaining schedulers carry on from the records that they
    have. Should the machines be running elsewhere, their deletions may be undone, and their writes
    may become conflict copies. A forgotten machine that returns is a member again.
    """
    if not yes and sys.stdin.isatty():
        question = (
            "If these machines are only cut off, their deletions may be undone and their writes may"
            f" become conflict copies. Forget {', '.join(names)}?"
        )
        if not click.confirm(question, err=True):
            raise Interrupted("cancelled", "pass --yes to skip the prompt")
    result = ControlClient(options.home).call("POST", "/v1/forget", body={"names": names})
    options.print_result(result, lambda: [f"forgot {node['name']}" for node in result["forgotten"]])


@cluster_group.command("leave", epilog=format_examples("cluster leave"))
@force_drain_option
@global_options
@pass_options
def leave_command(options: GlobalOptions, force: bool) -> None:
    """Remove this machine from the cluster.

    Drains the node like 'gossipcache node drain', has the other members forget it, and deletes its
    credentials. Cached files stay on disk. To return, the machine needs an invite token.
    """
    from gossipcache.dht.records.wal import format_journal_name
    from gossipcache.home.config_file import update_config

    home = _lock_home_for_enrollment(options)
    if (credentials := home.read_credentials()) is None:
        raise Conflict(
            f"cannot leave: the node in {home.path} is not a member of a cluster",
            "run 'gossipcache node drain' to stop it safely",
        )
    result = drain_and_stop(options, force=force, leave=True)
    home.credentials_path.unlink()
    home.forget_members()
    (home.path / format_journal_name(credentials.cluster_id)).unlink(missing_ok=True)
    # Outside a cluster, a node may only use loopback addresses.
    update_config(home, dict.fromkeys(("listen", "join", "advertise")))
    options.print_result(result, lambda: [f"left the cluster: {format_drain_result(result)}"])


@cluster_group.command("revoke", epilog=format_examples("cluster revoke build-7"))
@click.argument("name", metavar="INVITE|NODE")
@click.option("--with-nodes", is_flag=True, help="Also revoke the nodes that used the invite.")
@click.option("-y", "--yes", is_flag=True, help="Do not prompt for confirmation.")
@global_options
@pass_options
def revoke_command(options: GlobalOptions, name: str, with_nodes: bool, yes: bool) -> None:
    """Revoke an invite, or permanently remove a node.

    Warns about files that would become unavailable and, on a terminal, prompts for confirmation.

    The cluster keeps no list of invites or former members, so any well-formed ID is accepted, with
    a warning if it matches no member.
    """
    client = ControlClient(options.home)
    members = client.call("GET", "/v1/members")["members"]
    leaving = {name}
    if with_nodes:
        leaving = {node["name"] for node in members if node["invite"] == name} or leaving
    should_prompt = (
        _warn_about_sole_copies(options, client, leaving) and not yes and sys.stdin.isatty()
    )
    if should_prompt and not click.confirm(
        f"Revoke {', '.join(sorted(leaving))} anyway?", err=True
    ):
        raise Interrupted("revocation cancelled", "pass --yes to skip the prompt")
    body = {"name": name, "with_nodes": with_nodes}
    result = client.call("POST", "/v1/revocations", body=body)
    options.print_result(result, lambda: [f"revoked {name}"])
    _warn_if_unknown_id(options, name, members)
    for node in members:
        is_open = node["invite"] not in result["closed_invites"]
        if is_open and selector_matches_node(name, node["id"], node["name"]):
            _offer_to_close_invite(options, client, node, yes=yes)


def _offer_to_close_invite(
    options: GlobalOptions, client: ControlClient, node: dict[str, Any], *, yes: bool
) -> None:
    invite = node["invite"]
    risk = f"{node['name']} can join again under a new ID, unless its invite {invite} has expired"
    question = f"{risk}. Close the invite? Other nodes that used it stay."
    if not yes and sys.stdin.isatty() and click.confirm(question, default=True, err=True):
        client.call("POST", "/v1/revocations", body={"name": invite})
    else:
        options.warn(risk, f"run 'gossipcache cluster revoke {invite}' to close the invite")


def _warn_if_unknown_id(options: GlobalOptions, name: str, members: list[dict[str, Any]]) -> None:
    """Warn if `name` is an invite or node ID that matches no member, because it may be a typo."""
    if is_invite_id(name) and not any(node["invite"] == name for node in members):
        options.warn(
            f"cannot verify that invite {name} exists: no known member joined with it, and the"
            " cluster keeps no list of invites",
            "compare the ID with the one that 'gossipcache cluster invite' printed; if it is"
            " mistyped, the token is still valid",
        )
    elif parse_node_id(name) and not any(
        selector_matches_node(name, node["id"]) for node in members
    ):
        options.warn(
            f"cannot verify that node {name} exists: no known member has this ID",
            "check the ID for typos; 'gossipcache members' lists nodes seen in the last day",
        )


def _matches_any_selector(selectors: Iterable[str], node_id_hex: str, name: str) -> bool:
    return any(selector_matches_node(selector, node_id_hex, name) for selector in selectors)


def _warn_about_sole_copies(
    options: GlobalOptions, client: ControlClient, leaving: set[str]
) -> bool:
    """Warn about tasks that only the nodes in `leaving` hold, and return whether any exist.

    The search is best-effort, because an error or a slow listing must not delay a revocation.
    """
    lost: list[dict[str, Any]] = []
    deadline = time.monotonic() + SOLE_COPY_SEARCH_TIMEOUT_S
    with suppress(GossipcacheError):
        for page in client.iter_cluster_task_pages():
            for task in page["tasks"]:
                leaving_holders = [
                    node
                    for node in task["holders"]
                    if _matches_any_selector(leaving, node["node"], node["name"])
                ]
                if leaving_holders and len(leaving_holders) == task["copies"]:
                    lost.append(task)
            if time.monotonic() > deadline:
                break
    if lost:
        options.warn(
            f"{format_task_names(lost)} will become unavailable: the only copies are on"
            f" {', '.join(sorted(leaving))}",
            "run 'gossipcache node drain' on those machines first, or export the files here",
        )
    return bool(lost)


@cluster_group.command(
    "recover", epilog=format_examples("cluster recover recovery.key --without stolen-laptop")
)
@click.argument("file")
@click.option("--trust", "trusted", multiple=True, metavar="ID",
              help="Trust this member too. Can be repeated.")  # fmt: skip
@click.option("--without", multiple=True, metavar="NODE", help="Exclude NODE. Can be repeated.")
@click.option("--keep-grants", is_flag=True, help="Keep the prefixes that invites may write.")
@click.option("--readmit-revoked", is_flag=True, help="Readmit recently revoked members as peers.")
@click.option("--discard-records", is_flag=True,
              help="Rebuild the records from the files that members hold, in case a scheduler has"
              " corrupted them. Their history is lost.")  # fmt: skip
@click.option("-y", "--yes", is_flag=True, help="Do not prompt for confirmation.")
@global_options
@pass_options
def recover_command(
    options: GlobalOptions,
    file: str,
    trusted: tuple[str, ...],
    without: tuple[str, ...],
    keep_grants: bool,
    readmit_revoked: bool,
    discard_records: bool,
    yes: bool,
) -> None:
    """Replace the cluster's signing key using the recovery FILE.

    Run this on any member if a trusted machine was stolen, or if none is left. This node becomes
    trusted, and the other online members become peers. Offline members must join again, and keep
    their files. All invite tokens, revocations and cluster settings are discarded.

    An attacker may have admitted machines of their own, so exclude any that you do not recognize.
    Members choose their own names, so --trust takes the ID that 'gossipcache node status' shows on
    the machine itself.
    """
    root_key = read_key_seed(Path(file), _RECOVERY_HINT).hex()
    for node in trusted:
        if parse_node_id(node) is None:
            raise UsageError(
                f"invalid node ID: {node!r}",
                "run 'gossipcache node status' on the machine that you want to trust",
            )
    client = ControlClient(options.home)
    if without:
        _warn_about_sole_copies(options, client, set(without))
    policy = client.call("GET", "/v1/cluster")
    revoked = _format_names(
        node
        for node in policy["revoked_members"]
        if not _matches_any_selector((*trusted, *without), node["node"], node["name"])
    )
    grants = ", ".join(f"{item['prefix']!r} ({item['invite']})" for item in policy["grants"])
    if not yes and sys.stdin.isatty():
        staying = _format_names(
            node
            for node in client.call("GET", "/v1/members")["members"]
            if not _matches_any_selector(without, node["id"], node["name"])
        )
        if not click.confirm(f"These members stay, and can read every file: {staying}. Continue?"):
            raise Interrupted("cancelled", "pass --without for each member to exclude")
        if grants and not keep_grants:
            keep_grants = click.confirm(f"Invites may write {grants}. Keep these grants?")
        if revoked and not readmit_revoked:
            readmit_revoked = click.confirm(f"These members were revoked: {revoked}. Readmit them?")
    body = {"root_key": root_key, "trust": trusted, "without": without, "keep_grants": keep_grants,
            "readmit_revoked": readmit_revoked, "discard_records": discard_records}  # fmt: skip
    result = client.call("POST", "/v1/recovery", body=body)
    fields = [(key, _format_names(result[key])) for key in ("trusted", "peers") if result[key]]
    options.print_result(
        result,
        lambda: [
            "replaced the signing key; existing invite tokens are void",
            *format_fields(fields),
        ],
    )
    for names, reason in (
        (_format_names(result["offline"]), "offline"),
        ("" if readmit_revoked else revoked, "revoked"),
    ):
        if names:
            options.warn(
                f"these members were {reason}, and must join again: {names}",
                "run 'gossipcache cluster invite' to create a new token",
            )
    if grants and not keep_grants:
        options.warn(
            f"these write grants were discarded, so their peers are read-only: {grants}",
            "have them join again with a token from 'gossipcache cluster invite --write PREFIX'",
        )


def _format_names(nodes: Iterable[dict[str, Any]]) -> str:
    return format_truncated_list([node["name"] for node in nodes], MAX_LISTED_NODES)


@cluster_group.group("settings")
def settings_group() -> None:
    """Show and change cluster-wide settings."""


@settings_group.command("show", epilog=format_examples("cluster settings show"))
@global_options
@pass_options
def show_settings_command(options: GlobalOptions) -> None:
    """Show cluster-wide settings, write grants and revocations."""
    result = ControlClient(options.home).call("GET", "/v1/cluster")
    options.print_result(result, lambda: _format_cluster_settings(result))


@settings_group.command("set", epilog=format_examples("cluster settings set admission=closed"))
@click.argument("changes", nargs=-1, required=True, metavar="NAME=VALUE...")
@global_options
@pass_options
def set_settings_command(options: GlobalOptions, changes: tuple[str, ...]) -> None:
    """Change cluster-wide settings.

    encryption=on|off controls whether content is encrypted in transit.

    admission=open|closed controls whether invite tokens admit new nodes.

    forget_after=DURATION|off lets a majority of the schedulers forget the others once they have
    been offline for that long, as 'gossipcache cluster forget' would.
    """
    for change in changes:
        if not all(change.partition("=")):
            raise click.UsageError(f"invalid setting {change!r}: expected NAME=VALUE")
    body: dict[str, Any] = dict(change.partition("=")[::2] for change in changes)
    if (delay := body.pop("forget_after", None)) is not None:
        body["forget_after_s"] = 0 if delay == "off" else parse_duration_with_unit(delay)
    result = ControlClient(options.home).call("PUT", "/v1/cluster", body=body)
    options.print_result(result, lambda: _format_cluster_settings(result))


@click.command("join", epilog=format_examples("join gc1-..."))
@click.argument("code", metavar="[TOKEN]", required=False)
@listen_option
@advertise_option
@global_options
@pass_options
def join_command(
    options: GlobalOptions, code: str | None, listen: str | None, advertise: str | None
) -> None:
    """Join a cluster using an invite token.

    TOKEN is the output of 'gossipcache cluster init' or 'gossipcache cluster invite', a file that
    contains it, or - for stdin. Without it, the command prompts for the token, which keeps it out
    of the shell's history. The command starts the node, and cached files stay available.

    The exit code is 4 if no scheduler is reachable, and 10 if the token is rejected.
    """
    from gossipcache.auth.invites import parse_invite_token
    from gossipcache.client.enroll import (
        can_keep_credentials,
        read_credentials_for_invite,
        request_admission,
    )
    from gossipcache.protocol.signing import Identity

    if code is None:
        if not sys.stdin.isatty():
            raise click.UsageError("missing argument TOKEN")
        code = click.prompt("Invite token", hide_input=True, err=True)
    invite = parse_invite_token(read_token_argument(code))
    home = _lock_home_for_enrollment(options)
    # Fail early with `Conflict` if the home belongs to another cluster.
    read_credentials_for_invite(home, invite)
    check_restartable(home)
    credentials, seeds = request_admission(home, invite)
    current_credentials, node = (
        home.read_credentials(),
        Identity(home.ensure_node_key_seed()).node_id,
    )
    if current_credentials is not None and can_keep_credentials(
        credentials, current_credentials, node
    ):
        credentials = current_credentials
    new_credentials = None if credentials is current_credentials else credentials
    running = (
        home.read_running_node()
        if new_credentials is None and not (listen or advertise) and home.is_locked()
        else None
    )
    if running is not None and _is_connected_to_cluster(home, running, seeds):
        options.notify("this node is already a member of the cluster")
        ready = parse_ready_line(running.ready)
        result = ControlClient(home).call("GET", "/v1/members")
    else:
        ready = _restart_as_member(options, new_credentials, seeds, listen, advertise)
        result = _wait_for_other_members(ControlClient(home))
    count = _count_alive_members(result)
    options.print_result(
        {"members": count, "node": ready["node"], "listen": ready["listen"],
         "cluster_id": credentials.cluster_id.hex(), "roles": list(credentials.roles)},
        lambda: [f"joined a cluster of {format_count(count, 'node')};"
                 f" this node is listening on {ready['listen']}"],
    )  # fmt: skip
    if credentials.is_trusted:
        options.notify(f"as a trusted member, it {_TRUST_NOTICE}")
    for problem in result["problems"]:
        options.warn(problem["message"], problem["hint"])


def _lock_home_for_enrollment(options: GlobalOptions) -> Home:
    """Lock and return the home directory, before it creates or joins a cluster.

    Raises:
        NotPermitted: The caller is using the system-wide node, which only its administrator can
            enroll.
        HomeInUse: Another host is using the home directory.
    """
    home = options.home
    if home.is_default and not home.is_locked() and not home.credentials_path.exists():
        client = ControlClient(home)
        if client.is_node_listening() and client.uses_system_node:
            raise NotPermitted(
                "cannot change the cluster of the system-wide node while its service is running",
                "ask its administrator, or add '--home ~/gossipcache' to run your own node",
            )
    return click.get_current_context().with_resource(options.lock_home(Home.lock_enrollment))


def _is_connected_to_cluster(home: Home, running: RunningNode, seeds: list[str]) -> bool:
    """Check whether the node sees other members, or is the scheduler that sent `seeds`."""
    is_only_member = seeds[:1] == [parse_ready_line(running.ready)["listen"]]
    return (
        is_only_member or _count_alive_members(ControlClient(home).call("GET", "/v1/members")) > 1
    )


def _count_alive_members(result: dict[str, Any]) -> int:
    return sum(member["state"] == "alive" for member in result["members"])


def _wait_for_other_members(client: ControlClient) -> dict[str, Any]:
    """Wait until another member is alive, and return the `/v1/members` response.

    On timeout, raise the first problem that the node reports.
    """
    deadline = time.monotonic() + MEMBERS_TIMEOUT_S
    while True:
        result = client.call("GET", "/v1/members")
        if _count_alive_members(result) > 1:
            return result
        if time.monotonic() >= deadline:
            for problem in result["problems"]:
                raise from_code(problem["code"], problem["message"], problem["hint"])
            raise NodeUnreachable(
                "cannot reach any other member", "run 'gossipcache node logs' for details"
            )
        time.sleep(0.05)


def _restart_as_member(
    options: GlobalOptions,
    credentials: Credentials | None,
    seeds: list[str],
    listen: str | None,
    advertise: str | None,
) -> dict[str, str]:
    """Restart the node as a cluster member, and return the fields of its ready line.

    If the start fails, the node is restored to its previous state.

    Args:
        options: Supplies the home directory and prints warnings.
        credentials: New credentials to install, or None to keep the current ones.
        seeds: Addresses of members to join.
        listen: The address to listen on. If neither this nor the configuration sets one, use
            `DEFAULT_PORT`, or any free port if that is taken.
        advertise: The address to announce instead of this machine's own.
    """
    home, current_credentials = options.home, options.home.read_credentials()
    default_address: Address | None = None
    settings = read_settings(home, {"advertise": advertise})
    if listen is None and settings.origin("listen") == "default":
        default_address = Address(
            _choose_listen_host([parse_address(seed) for seed in seeds]), DEFAULT_PORT
        )
        listen = str(default_address)
    changes: dict[str, object] = {} if listen is None else {"listen": listen}
    flags: dict[str, object] = {"join": seeds, "advertise": advertise}
    if advertise is not None:
        changes["advertise"] = advertise
    if settings["advertise"] is not None:
        default_address = None  # The advertised port is forwarded to this one, so we cannot move.
    if current_credentials is None and settings.origin("join") == "file":
        # Saved loopback seeds predate the credentials, so they are not members of this cluster.
        remote = [str(seed) for seed in settings["join"] if not seed.is_loopback]
        changes["join"], flags["join"] = remote or None, ",".join(seeds or remote)
    with stop_for_restart(options), home.lock_startup():
        try:
            if credentials is not None:
                home.write_credentials(credentials)
            home.write_seed_addresses(seeds)
            try:
                ready = start_and_save_settings(options, flags | {"listen": listen}, changes)
            except UsageError:
                if default_address is None or _can_bind(default_address):
                    raise
                any_port: dict[str, object] = {"listen": str(replace(default_address, port=0))}
                ready = start_and_save_settings(options, flags | any_port, changes | any_port)
        except (GossipcacheError, OSError):
            # If the home is locked, the node is only slow to start and still needs its credentials.
            if current_credentials is None and not home.is_locked():
                home.credentials_path.unlink(missing_ok=True)
            raise
    ready_fields = parse_ready_line(ready)
    port = ready_fields["listen"].rpartition(":")[2]
    if default_address is not None and port != str(DEFAULT_PORT):
        options.warn(
            f"port {DEFAULT_PORT} is in use; listening on port {port} instead",
            f"open port {port} in your firewall, or choose a different port with --listen",
        )
    return ready_fields


def _choose_listen_host(seeds: list[Address]) -> str:
    """Choose the host to listen on: loopback if all seeds are local, otherwise a wildcard.

    A node uses either IPv4 or IPv6, never both.
    """
    from gossipcache.system.sockets import find_external_ip

    if seeds:
        is_ipv6 = all(":" in seed.host and not seed.is_dns for seed in seeds)
    else:
        is_ipv6 = not find_external_ip(socket.AF_INET) and bool(find_external_ip(socket.AF_INET6))
    if seeds and all(seed.is_loopback for seed in seeds):
        return "::1" if is_ipv6 else "127.0.0.1"
    return "::" if is_ipv6 else "0.0.0.0"


def _can_bind(address: Address) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address.host, address.port))
        except OSError:
            return False
        return True


def _format_cluster_settings(result: dict[str, Any]) -> list[str]:
    closed_invites = set(result["closed_invites"]) - set(result["revoked_invites"])
    delay_s = result["forget_after_s"]
    return format_fields(
        [
            ("cluster", result["cluster_id"]),
            ("encryption", result["encryption"]),
            ("admission", result["admission"]),
            ("forget_after", "off" if delay_s is None else format_age(delay_s)),
            *(
                ("write", f"{item['prefix']} (invite {item['invite']})")
                for item in result["grants"]
            ),
            *(("revoked", f"node {node}") for node in result["revoked_nodes"]),
            *(
                ("revoked", f"invite {invite} and its nodes")
                for invite in result["revoked_invites"]
            ),
            *(("revoked", f"invite {invite}") for invite in sorted(closed_invites)),
        ]
    )


def _format_member_row(member: dict[str, Any]) -> tuple[object, ...]:
    is_standby = member["is_trusted"] and member["invite"] and "scheduler" not in member["roles"]
    return (
        member["name"],
        member["state"],
        format_address(member["address"]),
        ",".join((*member["roles"], "trusted") if is_standby else member["roles"]),
        member["zone"] or "-",
        member["id"],
    )


def _format_ring(result: dict[str, Any], *, with_task: bool) -> list[str]:
    lines = [f"digest {result['digest']}"]
    rows = ((node["name"], f"{node['share']:.1%}", node["id"]) for node in result["schedulers"])
    lines += format_table(("NAME", "SHARE", "ID"), rows)
    if with_task:
        names = {node["id"]: node["name"] for node in result["schedulers"]}
        owner, *replicas = (
            names.get(node, node) for node in (result["owner"], *result["replicas"])
        )
        lines.append(f"owner {owner}, record replicas {', '.join(replicas) or 'none'}")
    return lines
