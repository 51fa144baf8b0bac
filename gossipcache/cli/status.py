"""The `status` command."""

from __future__ import annotations

import click

from gossipcache.cli.options import GlobalOptions, format_examples, global_options
from gossipcache.cli.output import format_address, format_table, format_task_name, format_usage
from gossipcache.client.maintenance import collect_status
from gossipcache.model.ids import MIRROR_PREFIX
from gossipcache.model.results import MemberInfo, StatusResult, TransferInfo
from gossipcache.model.units import format_size, format_truncated_list

MAX_MACHINES = 16
MAX_TRANSFERS = 5
MAX_SOURCES = 3
_STATE_NAMES = {
    "alive": "online",
    "suspect": "not responding",
    "dead": "offline",
    "left": "stopped",
}


@click.command("status", epilog=format_examples("status"))
@global_options
def status_command(options: GlobalOptions) -> None:
    """Show the machines, this one's disk and the running transfers.

    Anything that needs attention follows as a warning. The exit code is 4 if the node is not
    running.
    """
    status = collect_status(options.connect())
    options.print_result(status, lambda: _format_status(status))
    options.warn_about_problems(status.problems)


def _format_status(status: StatusResult) -> list[str]:
    lines = [*_format_machines(status), ""]
    if status.disk is None:
        lines.append("disk: cannot be measured in time; run 'gossipcache ls --local'")
    else:
        lines += format_usage(status.disk)
    lines.append("")
    lines += map(_format_transfer, status.transfers[:MAX_TRANSFERS])
    if len(status.transfers) > MAX_TRANSFERS:
        lines.append(f"and {len(status.transfers) - MAX_TRANSFERS} more transfers")
    if not status.transfers:
        lines.append("no transfers")
    return lines


def _format_machines(status: StatusResult) -> list[str]:
    def describe(member: MemberInfo) -> str:
        if member.disk_fault:
            return f"disk {member.disk_fault}"
        return "this machine" if member.id == status.node.id else _STATE_NAMES[member.state]

    # In a large cluster, the machines that need attention must not be the ones that are cut off.
    members = sorted(status.members, key=lambda member: (describe(member) == "online", member.name))
    shown = members[:MAX_MACHINES]
    rows = [(member.name, format_address(member.address), describe(member)) for member in shown]
    lines = format_table(("MACHINE", "ADDRESS", "STATE"), sorted(rows))
    if len(members) > len(shown):
        lines.append(f"and {len(members) - len(shown)} more; run 'gossipcache members'")
    return lines


def _format_transfer(transfer: TransferInfo) -> str:
    is_mirrored = transfer.cid.startswith(MIRROR_PREFIX)
    name = "a mirrored file" if is_mirrored else format_task_name(transfer)
    percent = 100 * transfer.pieces_present // max(transfer.pieces, 1)
    line = f"{transfer.node.name} is downloading {name}: {percent}% of {format_size(transfer.size)}"
    sources = format_truncated_list([node.name for node in transfer.sources], MAX_SOURCES)
    return f"{line}, from {sources}" if sources else line
