"""Commands that control which machines may be members: `invite`, `revoke` and `recover`."""

import shlex
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import click
from msgspec.structs import replace

from gossipcache.cli.options import (
    GlobalOptions,
    format_examples,
    global_options,
    request_options,
    yes_option,
)
from gossipcache.cli.output import format_fields, format_task_names
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import GossipcacheError, Interrupted, UsageError
from gossipcache.home.private_files import read_key_seed, write_private_file
from gossipcache.model.ids import parse_node_id, selector_matches_node
from gossipcache.model.results import ClusterEntry, MemberInfo, NamedNode, RecoveryResult
from gossipcache.model.units import format_age, format_truncated_list, parse_duration_with_unit
from gossipcache.requests import (
    InviteRequest,
    MembersRequest,
    PolicyRequest,
    RecoverRequest,
    RevokeRequest,
)

TRUSTED_INVITE_TTL_S = 3600.0
PEER_INVITE_TTL_S = 30 * 86_400.0
TRUST_NOTICE = "may write every name, admit machines and change the cluster's settings"
MAX_LISTED_NODES = 20
SOLE_COPY_SEARCH_TIMEOUT_S = 5.0
"""How long to search for files that a revocation would make unavailable."""
_RECOVERY_HINT = "use the recovery file that was written when the cluster was created"


@click.command(
    "invite",
    epilog=format_examples("cluster invite", "cluster invite --write models/ --uses 8"),
)
@click.option("--role", type=click.Choice(("auto", "scheduler")),
              help="With 'auto', the default, a trusted machine acts as a scheduler whenever the"
              " cluster has fewer than five. With 'scheduler', it always does.")  # fmt: skip
@click.option("--ttl", metavar="DURATION",
              help="Lifetime of the token, or 'none' (default: 1h, or 30d with --write or"
              " --read-only).")  # fmt: skip
@request_options(InviteRequest)
@click.option("--read-only", is_flag=True, help="Do not let the machines write any name.")
@click.option("-O", "--output", "target", metavar="FILE",
              help="Write the token to FILE, with mode 0600.")  # fmt: skip
@global_options
def invite_command(
    options: GlobalOptions,
    /,
    role: Literal["auto", "scheduler"] | None,
    ttl: str | None,
    write: tuple[str, ...],
    read_only: bool,
    target: str | None,
    **flags: Any,
) -> None:
    """Create an invite token for adding machines.

    The machines are trusted, so protect the token like root. --write and --read-only are narrower.
    Expiry does not affect nodes that have already joined.
    """
    if write and read_only:
        raise click.UsageError("--write and --read-only cannot be combined")
    is_trusted = not (write or read_only)
    if role is not None and not is_trusted:
        raise click.UsageError("--role cannot be combined with --write or --read-only")
    if ttl is None:
        ttl_s = TRUSTED_INVITE_TTL_S if is_trusted else PEER_INVITE_TTL_S
    else:
        ttl_s = 0.0 if ttl == "none" else parse_duration_with_unit(ttl)
    trusted_role = role or "auto"
    request = InviteRequest(trusted_role if is_trusted else "peer", ttl_s, write=write, **flags)
    invite = ControlClient(options.home).send(request)
    if target is not None:
        write_private_file(Path(target).absolute(), invite.code.encode() + b"\n")
        join_line = shlex.join(("gossipcache", "join", target))
    else:
        join_line = f"gossipcache join {invite.code}"
    options.print_result(invite, [join_line], join=join_line)
    if not options.is_json:
        # This goes to stderr, so that stdout can be piped into `gossipcache join -`.
        rights = _describe_rights(is_trusted, write)
        options.notify(f"a machine that joins {_describe_lifetime(ttl_s)} {rights}")
        options.print_hint(f"run 'gossipcache cluster revoke {invite.invite}' to revoke it")


def _describe_rights(is_trusted: bool, prefixes: Sequence[str]) -> str:
    if is_trusted:
        return f"is trusted: it {TRUST_NOTICE}"
    if not prefixes:
        return "can read every file, and write none"
    return f"can read every file, and write names that start with {' or '.join(prefixes)}"


def _describe_lifetime(ttl_s: float) -> str:
    if not ttl_s:
        return "at any time"
    if ttl_s == TRUSTED_INVITE_TTL_S:
        return "within an hour"
    return f"within {format_age(ttl_s)}"


@click.command("revoke", epilog=format_examples("cluster revoke build-7"))
@click.argument("name", metavar="INVITE|NODE")
@request_options(RevokeRequest)
@yes_option
@global_options
def revoke_command(options: GlobalOptions, name: str, with_nodes: bool, may_prompt: bool) -> None:
    """Revoke an invite, or permanently remove a node.

    Warns about files that would become unavailable and, on a terminal, prompts for confirmation.

    A trusted machine cannot be revoked, and neither can an ID that this node knows nothing about.
    Use 'gossipcache cluster recover' for those.
    """
    client = ControlClient(options.home)
    members = client.send(MembersRequest()).members
    leaving = {name}
    if with_nodes:
        leaving = {node.name for node in members if node.invite == name} or leaving
    should_prompt = _warn_about_sole_copies(options, client, leaving) and may_prompt
    if should_prompt and not click.confirm(
        f"Revoke {', '.join(sorted(leaving))} anyway?", err=True
    ):
        raise Interrupted("revocation cancelled", "pass --yes to skip the prompt")
    result = client.send(RevokeRequest(name, with_nodes))
    options.print_result(result, [f"revoked {name}"])
    for node in members:
        is_open = node.invite not in result.closed_invites
        if is_open and selector_matches_node(name, node.id, node.name):
            _prompt_to_close_invite(options, client, node, may_prompt=may_prompt)


def _prompt_to_close_invite(
    options: GlobalOptions, client: ControlClient, node: MemberInfo, *, may_prompt: bool
) -> None:
    invite = node.invite
    risk = f"{node.name} can join again under a new ID, unless its invite {invite} has expired"
    question = f"{risk}. Close the invite? Other nodes that used it stay."
    if may_prompt and click.confirm(question, default=True, err=True):
        client.send(RevokeRequest(invite))
    else:
        options.warn(risk, f"run 'gossipcache cluster revoke {invite}' to close the invite")


def _matches_any_selector(selectors: Iterable[str], node_id_hex: str, name: str) -> bool:
    return any(selector_matches_node(selector, node_id_hex, name) for selector in selectors)


def iter_tasks_briefly(client: ControlClient) -> Iterator[ClusterEntry]:
    """Yield the cluster's tasks for a warning, and stop early rather than fail or take long."""
    deadline = time.monotonic() + SOLE_COPY_SEARCH_TIMEOUT_S
    with suppress(GossipcacheError):
        for page in client.iter_cluster_task_pages():
            yield from page.entries
            if time.monotonic() > deadline:
                return


def _warn_about_sole_copies(
    options: GlobalOptions, client: ControlClient, leaving: set[str]
) -> bool:
    """Warn about tasks that only the nodes in `leaving` hold, and return whether any exist."""
    lost: list[ClusterEntry] = []
    for task in iter_tasks_briefly(client):
        leaving_holders = [
            node for node in task.holders if _matches_any_selector(leaving, node.node, node.name)
        ]
        # The scarcest part of a spread directory may be on any of its machines.
        if leaving_holders and len(leaving_holders) >= task.copies:
            lost.append(task)
    if lost:
        options.warn(
            f"{format_task_names(lost)} will become unavailable: the only copies are on"
            f" {', '.join(sorted(leaving))}",
            'run "gossipcache node drain" on those machines first, or export the files here',
        )
    return bool(lost)


@click.command(
    "recover", epilog=format_examples("cluster recover recovery.key --without stolen-laptop")
)
@click.argument("file")
@request_options(RecoverRequest)
@yes_option
@global_options
def recover_command(options: GlobalOptions, /, file: str, may_prompt: bool, **flags: Any) -> None:
    """Replace the cluster's signing key using the recovery FILE.

    Run this on any member if a trusted machine was stolen, or if none is left. This node becomes
    trusted, and the other online members become read-only. Offline members must join again, and
    keep their files. All invite tokens, revocations and cluster settings are discarded.

    An attacker may have admitted machines of their own, so exclude any that you do not recognize.
    Members choose their own names, so --trust takes the ID that 'gossipcache status -v' shows on
    the machine itself.
    """
    request = RecoverRequest(read_key_seed(Path(file), _RECOVERY_HINT).hex(), **flags)
    for node_id in request.trust:
        if parse_node_id(node_id) is None:
            raise UsageError(
                f"invalid node ID: {node_id!r}",
                'run "gossipcache status -v" on the machine that you want to trust',
            )
    client = ControlClient(options.home)
    if request.without:
        _warn_about_sole_copies(options, client, set(request.without))
    policy = client.send(PolicyRequest())
    revoked = _format_names(
        node
        for node in policy.revoked_members
        if not _matches_any_selector((*request.trust, *request.without), node.node, node.name)
    )
    grants = ", ".join(f"{item.prefix!r} ({item.invite})" for item in policy.grants)
    if may_prompt:
        request = _confirm_recovery(client, request, grants, revoked)
    result = client.send(request)
    options.print_result(result, _format_recovery(result, keep_grants=request.keep_grants))
    for names, reason in (
        (_format_names(result.offline), "offline"),
        ("" if request.readmit_revoked else revoked, "revoked"),
    ):
        if names:
            options.warn(
                f"these members were {reason}, and must join again: {names}",
                "run 'gossipcache cluster invite' to create a new token",
            )
    if grants and not request.keep_grants:
        options.warn(
            f"these write grants were discarded, so their peers are read-only: {grants}",
            "have them join again with a token from 'gossipcache cluster invite --write PREFIX'",
        )


def _confirm_recovery(
    client: ControlClient, request: RecoverRequest, grants: str, revoked: str
) -> RecoverRequest:
    """Ask whether to proceed and what to keep, and return the request with those answers."""
    staying = _format_names(
        node
        for node in client.send(MembersRequest()).members
        if not _matches_any_selector(request.without, node.id, node.name)
    )
    if not click.confirm(f"These members stay, and can read every file: {staying}. Continue?"):
        raise Interrupted("cancelled", "pass --without for each member to exclude")
    if grants and not request.keep_grants:
        answer = click.confirm(f"Invites may write {grants}. Keep these grants?")
        request = replace(request, keep_grants=answer)
    if revoked and not request.readmit_revoked:
        answer = click.confirm(f"These members were revoked: {revoked}. Readmit them?")
        request = replace(request, readmit_revoked=answer)
    return request


def _format_recovery(result: RecoveryResult, *, keep_grants: bool) -> list[str]:
    groups = {"trusted": result.trusted, "untrusted" if keep_grants else "read-only": result.peers}
    fields = [(label, _format_names(nodes)) for label, nodes in groups.items() if nodes]
    return ["replaced the signing key; existing invite tokens are void", *format_fields(fields)]


def _format_names(nodes: Iterable[NamedNode | MemberInfo]) -> str:
    return format_truncated_list([node.name for node in nodes], MAX_LISTED_NODES)
