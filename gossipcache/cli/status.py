"""The `status` command."""

import shutil
from collections.abc import Iterator
from datetime import timedelta
from typing import NamedTuple

import click
import msgspec

from gossipcache.cli.options import GlobalOptions, format_examples, global_options
from gossipcache.cli.output import (
    adapt_to_shell,
    format_address,
    format_fields,
    format_record_health,
    format_state,
    format_table,
    format_task_name,
    format_usage,
)
from gossipcache.client.commands.maintenance import collect_status
from gossipcache.client.transport.api import ControlClient
from gossipcache.home.directory import SYSTEM_SOCKET
from gossipcache.model.ids import MIRROR_PREFIX
from gossipcache.model.results import CacheSize, MemberInfo, NodeStatus, StatusResult, TransferInfo
from gossipcache.model.units import format_count, format_size, format_truncated_list

MAX_MACHINES = 16
MAX_TRANSFERS = 5
MAX_SOURCES = 3
_SOCKET_REASONS = {
    "machine": "system-wide node",
    "user": "default home",
    "home": "set by --home or GOSSIPCACHE_HOME",
}


@click.command("status", epilog=format_examples("status", "status -v"))
@click.option("-v", "--verbose", is_flag=True, help="Also show this node's ID, version and socket.")
@global_options
def status_command(options: GlobalOptions, verbose: bool) -> None:
    """Show the machines, this one's disk and the running transfers.

    CACHE is how much of its quota a machine uses. Of that, imports, pins and required copies MUST
    STAY, and the rest MAY GO when space is needed. With over 32 machines, only the schedulers are
    asked for these.

    Anything that needs attention follows as a warning. The exit code is 4 if the node is not
    running. With --json, the details that -v shows are under 'node'.
    """
    client = options.connect()
    status = collect_status(client)
    lines = _format_status(status, options.home_path)
    node = msgspec.to_builtins(status.node)
    if verbose or options.is_json:
        local = _describe_local_state(options, client)
        lines += ["", *_format_details(status.node, local)]
        node.update(local._asdict(), problems=status.problems)
    options.print_result(status, lines, node=node)
    options.warn_about_problems(status.problems)


class _LocalState(NamedTuple):
    """The details that the client finds out for itself."""

    control: str
    """The path of the control socket."""
    chosen: str
    """Why that socket was selected; see `_SOCKET_REASONS`."""
    disk_free_bytes: int | None
    outputs: int
    """The number of checkouts."""
    outputs_bytes: int
    outputs_path: str


def _describe_local_state(options: GlobalOptions, client: ControlClient) -> _LocalState:
    home, checkouts = client.home, options.open_checkouts()
    if client.uses_system_node:
        # Its home directory is private, and may be outside our container.
        control, chosen, free_bytes = SYSTEM_SOCKET, "machine", None
    else:
        control, chosen = home.control_path, "user" if home.is_default else "home"
        free_bytes = shutil.disk_usage(home.path).free
    sizes = [checkout.size_bytes for checkout in checkouts.scan() if checkout.is_complete]
    return _LocalState(
        str(control), chosen, free_bytes, len(sizes), sum(sizes), str(checkouts.path)
    )


def _format_status(status: StatusResult, home: str | None) -> list[str]:
    lines = [*_format_machines(status, home), ""]
    if status.disk is None:
        hint = adapt_to_shell("run 'gossipcache ls --local'", home)
        lines.append(f"disk: cannot be measured in time; {hint}")
    else:
        lines += format_usage(status.disk)
    lines.append("")
    lines += map(_format_transfer, status.transfers[:MAX_TRANSFERS])
    if len(status.transfers) > MAX_TRANSFERS:
        lines.append(f"and {len(status.transfers) - MAX_TRANSFERS} more transfers")
    if not status.transfers:
        lines.append("no transfers")
    return lines


def _format_machines(status: StatusResult, home: str | None) -> Iterator[str]:
    def describe(member: MemberInfo) -> str:
        is_local = member.id == status.node.id
        if is_local and not member.disk_fault:
            return "this machine"
        return format_state(member)

    # In a large cluster, the machines that need attention must not be the ones that are cut off.
    def rank(member: MemberInfo) -> tuple[bool, float, str]:
        kept = _compute_kept_fraction(status.caches.get(member.id))
        return describe(member) == "online", -kept, member.name

    members = sorted(status.members, key=rank)
    shown = members[:MAX_MACHINES]
    rows = [
        (
            member.name,
            format_address(member.address),
            describe(member),
            *_format_cache_size(status.caches.get(member.id)),
        )
        for member in shown
    ]
    header = ("MACHINE", "ADDRESS", "STATE", "CACHE", "MUST STAY", "MAY GO")
    yield from format_table(header, sorted(rows))
    if len(members) > len(shown):
        hint = adapt_to_shell("run 'gossipcache members'", home)
        yield f"and {len(members) - len(shown)} more; {hint}"


def _compute_kept_fraction(cache: CacheSize | None) -> float:
    """Return how much of the quota must stay, or -1 for a machine that has not said."""
    if cache is None:
        return -1
    return (cache.kept_bytes or 0) / max(cache.quota_bytes, 1)


def _format_cache_size(cache: CacheSize | None) -> tuple[str, ...]:
    if cache is None:
        return "-", "-", "-"
    percent = 100 * cache.store_bytes // max(cache.quota_bytes, 1)
    parts = (cache.kept_bytes, cache.evictable_bytes)
    sizes = ("-" if size is None else format_size(size) for size in parts)
    return f"{percent}% of {format_size(cache.quota_bytes)}", *sizes


def _format_details(node: NodeStatus, local: _LocalState) -> list[str]:
    quota_free_bytes = max(0, node.quota_bytes - node.store_bytes)
    fields = [
        ("name", node.name),
        ("id", node.id),
        ("version", f"{node.version} (build {node.build})"),
        ("pid", str(node.pid)),
        ("uptime", str(timedelta(seconds=int(node.uptime_s)))),
        ("socket", f"{local.control} ({_SOCKET_REASONS[local.chosen]})"),
        ("address", node.listen or "none (standalone)"),
        ("machines", f"{node.members_alive} online"),
        ("cache", f"{format_count(node.entries, 'file')}, {format_size(node.store_bytes)} used"),
        ("quota", f"{format_size(node.quota_bytes)}, {format_size(quota_free_bytes)} free"),
    ]
    if len(node.roles) == 1:
        fields.append(("roles", node.roles[0]))
    if node.degraded is not False:
        fields.append(("records", format_record_health(node)))
    if local.outputs:
        size = format_size(local.outputs_bytes)
        fields.append(("checkouts", f"{local.outputs}, {size} in {local.outputs_path}"))
    return format_fields(fields)


def _format_transfer(transfer: TransferInfo) -> str:
    is_mirrored = transfer.name.startswith(MIRROR_PREFIX)
    name = "a mirrored file" if is_mirrored else format_task_name(transfer)
    percent = 100 * transfer.pieces_present // max(transfer.pieces, 1)
    line = f"{transfer.node.name} is downloading {name}: {percent}% of {format_size(transfer.size)}"
    sources = format_truncated_list([node.name for node in transfer.sources], MAX_SOURCES)
    return f"{line}, from {sources}" if sources else line
