"""Commands that list and maintain the cache: `ls`, `gc` and `verify`."""

import time
from collections.abc import Iterable

import click

from gossipcache.cli.folder_totals import SizedName, format_totals, sum_by_folder
from gossipcache.cli.options import (
    GlobalOptions,
    format_examples,
    global_options,
    no_start_option,
    request_options,
    task_argument,
)
from gossipcache.cli.output import (
    format_machine_name,
    format_reason,
    format_table,
    format_task_name,
)
from gossipcache.client.commands.name_lookup import find_enclosing_directories
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import IntegrityError, PartialFailure, UsageError, from_code
from gossipcache.model.hints import format_command
from gossipcache.model.results import (
    ClusterEntry,
    ClusterTasks,
    DiskUsage,
    GcResult,
    UsageRow,
    VerifyResult,
)
from gossipcache.model.units import (
    format_age,
    format_count,
    format_size,
    format_truncated_list,
    format_utc,
)
from gossipcache.requests import (
    FilesRequest,
    GcRequest,
    LocalListRequest,
    TaskQuery,
    UsageRequest,
    VerifyRequest,
)
lazy from gossipcache.client.commands.maintenance import collect_garbage

MAX_NAMES_IN_HINT = 3


@click.command(
    "ls", epilog=format_examples("ls models/", "ls --local --totals", "ls models/llama --files")
)
@click.option("-l", "--local", is_flag=True, help="List what takes space on this node, and why.")
@click.option("-a", "--all", is_flag=True, hidden=True, expose_value=False, help="The default.")
@click.option("--files", is_flag=True, help="List the files in the directory with this name.")
@click.option("--totals", is_flag=True, help="Print one row for each folder, largest first.")
@click.option("-t", "--tag", default="", metavar="TAG", help="With --files, the directory's tag.")
@no_start_option
@global_options
@click.argument("prefix", default="")
def ls_command(
    options: GlobalOptions, *, local: bool, files: bool, totals: bool, tag: str, prefix: str
) -> None:
    """List the cluster's files, or what takes space on this node.

    With PREFIX, list only the names that start with it. A mirrored model, image or bucket is one
    row. The exit code is 7 if the listing may be incomplete because too many machines are
    unreachable.

    With --local, the ON DISK column adds up to what 'du' reports. Content that several rows share
    is counted once.

    With --files, PREFIX is the complete name of a directory. Only its listing is downloaded.
    A PREFIX that leads into a directory, such as model/, lists its files in the same way.

    With --totals, the rows are summed by the first folder after PREFIX, over all tags. Repeat the
    command with a folder as PREFIX to look inside. The table has the 20 largest; --json has all.
    """
    if files and not prefix:
        raise click.UsageError("missing argument 'NAME'")
    if tag and not files:
        raise click.UsageError("--tag requires --files")
    client = options.connect()
    if files:
        _list_files(options, TaskQuery(prefix.removesuffix("/"), tag), "", totals=totals)
    elif local:
        usage = client.send(UsageRequest(prefix))
        if totals:
            rows = (SizedName(row.name, row.tag, row.disk_bytes) for row in usage.rows)
            _print_totals(options, rows, prefix, size_heading="ON DISK")
        else:
            _print_usage(options, client, usage, prefix)
    else:
        listing = client.list_with_mirrored(prefix)
        if directory := _find_directory(client, listing, prefix):
            _list_files(options, directory, prefix[len(directory.cid) + 1 :], totals=totals)
        elif totals:
            rows = (SizedName(entry.name, entry.tag, entry.size) for entry in listing.entries)
            _print_totals(options, rows, prefix)
        else:
            _print_cluster_listing(options, listing, prefix)
        _check_listing_is_complete(listing)


def _find_directory(client: ControlClient, listing: ClusterTasks, prefix: str) -> TaskQuery | None:
    """Return the directory that `prefix` leads into, if no entry starts with it."""
    if listing.entries or listing.silent:
        return None
    found = find_enclosing_directories(client, prefix, strict=False)
    if not found:
        return None
    name, tags = found[0].name, [entry.tag for entry in found]
    if len(tags) > 1 and "" not in tags:
        command = format_command("ls --files", name, tag=tags[0])
        raise UsageError(
            f"cannot list {prefix!r}: the directory has the tags {format_truncated_list(tags)}",
            f"choose one, as in {command}",
        )
    return TaskQuery(name, min(tags))


def _list_files(options: GlobalOptions, directory: TaskQuery, start: str, *, totals: bool) -> None:
    """Print the files of a directory whose paths begin with `start`."""
    files = options.connect().send(FilesRequest(directory))
    selected = [file for file in files if file.path.startswith(start)]
    if totals:
        sizes = (SizedName(file.path, directory.tag, file.size) for file in selected)
        _print_totals(options, sizes, start)
        return
    rows = [(file.path, format_size(file.size)) for file in selected]
    options.print_result({"files": selected}, format_table(("PATH", "SIZE"), rows))
    if not files:
        options.notify(f"{directory.cid!r} is a single file or an empty directory")
    elif not selected:
        options.notify(f"no files of {directory.cid!r} start with {start!r}")


def _print_totals(
    options: GlobalOptions, rows: Iterable[SizedName], prefix: str, size_heading: str = "SIZE"
) -> None:
    totals = sum_by_folder(rows, prefix)
    options.print_result({"totals": totals}, format_totals(totals, size_heading))


def _print_usage(
    options: GlobalOptions, client: ControlClient, usage: DiskUsage, prefix: str
) -> None:
    header = ("NAME", "TAG", "ON DISK", "REASON", "LAST USED", "EXPIRES")
    total = ("total", "", format_size(sum(row.disk_bytes for row in usage.rows)), "", "", "")
    rows = [*map(_format_usage_row, usage.rows), total]
    entries = client.send(LocalListRequest(prefix)) if options.is_json else ()
    options.print_result(usage, format_table(header, rows), entries=entries)


def _print_cluster_listing(options: GlobalOptions, listing: ClusterTasks, prefix: str) -> None:
    header = ("NAME", "TAG", "SIZE", "COPIES", "NODES", "AGE", "PUBLISHER")
    now = time.time()
    if not listing.entries:
        options.notify(f"no files starting with {prefix!r}" if prefix else "no files")
    options.print_result(
        {"entries": listing.entries, "silent": listing.silent},
        format_table(header, (_format_cluster_row(task, now) for task in listing.entries)),
    )


def _check_listing_is_complete(listing: ClusterTasks) -> None:
    unreachable = [node.name for node in listing.silent]
    if unreachable:
        raise PartialFailure(
            f"the listing may be incomplete: no response from schedulers {', '.join(unreachable)}",
            "run 'gossipcache members' to check their state, then try again",
        )


@click.command("gc", epilog=format_examples("gc", "gc --all --dry-run"))
@request_options(GcRequest)
@global_options
def gc_command(options: GlobalOptions, /, **flags: bool) -> None:
    """Remove unused files to free disk space.

    Removes what has expired, replaced versions that nobody reads, checkouts of content that has
    left the cache, and the temporary files of killed commands. Image layers are removed if no image
    lists them and no push has used them for an hour.

    With --all, it also removes copies that other machines have, previous versions, partial
    downloads and mirrored content. Their checkouts go too, even if a program is using them.
    Imported and pinned files stay, and so does the last copy of a file, or the last N after
    'import --copies N'. A previous version goes even if no other machine has it.

    The users of a system-wide node can remove only their own checkouts (exit code 10).
    """
    request = GcRequest(**flags)
    result, refusal = collect_garbage(options.connect(), options.open_checkouts(), request)
    if refusal is not None:
        options.notify(_format_removals(result))
        raise refusal
    lines = [_format_removals(result)]
    if result.kept_last_copies:
        files = format_count(result.kept_last_copies, "file")
        lines.append(f"kept {files} with too few copies on other machines")
    options.print_result(result, lines)


def _format_removals(result: GcResult) -> str:
    parts = []
    if result.removed:
        files = format_count(len(result.removed), "file")
        parts.append(f"{files} ({format_size(result.freed_bytes)})")
    if result.removed_outputs:
        checkouts = format_count(result.removed_outputs, "checkout")
        parts.append(f"{checkouts} ({format_size(result.removed_outputs_bytes)})")
    if result.removed_scratch_bytes:
        parts.append(f"temporary files ({format_size(result.removed_scratch_bytes)})")
    if not parts:
        return "up to date: nothing to remove"
    verb = "would remove" if result.dry_run else "removed"
    summary = f"{verb} {', '.join(parts)}"
    if result.removed_previous_versions:
        summary += (
            f", including {format_count(result.removed_previous_versions, 'previous version')}"
        )
    return summary


@click.command("verify", epilog=format_examples("verify model -t v2"))
@task_argument("digest", "publisher", optional=True)
@global_options
def verify_command(options: GlobalOptions, task: TaskQuery | None) -> None:
    """Check stored files for corruption.

    Checks NAME, or every file on this node. Corrupt data is downloaded again from other nodes where
    possible. The exit code is 6 if any corruption was found, even if it was repaired.
    """
    result = options.connect().send(VerifyRequest(task))
    options.print_result(result, _format_verify_result(result))
    if result.rotten:
        repaired = sum(task.repaired for task in result.rotten)
        lost = [format_task_name(task) for task in result.rotten if task.lost]
        hint = "check the disk for errors"
        if lost:
            hint = f"import {format_truncated_list(lost, MAX_NAMES_IN_HINT)} again"
        raise IntegrityError(
            f"found {format_count(len(result.rotten), 'corrupt file')} on this node:"
            f" {repaired} repaired, {len(lost)} lost",
            hint,
        )
    if result.unchecked:
        first = result.unchecked[0]
        raise from_code(
            first.code,
            f"cannot check {format_count(len(result.unchecked), 'file')}: {first.cause}",
            "fix the problem, then run 'gossipcache verify' again",
        )


def _format_usage_row(row: UsageRow) -> tuple[object, ...]:
    return (
        row.name,
        row.tag or "-",
        format_size(row.disk_bytes),
        format_reason(row.reason) + (", pinned" if row.pinned else ""),
        _format_optional_time(row.last_use),
        _format_optional_time(row.expires_at),
    )


def _format_cluster_row(task: ClusterEntry, now: float) -> tuple[object, ...]:
    names = [node.name for node in task.holders]
    more = max(0, task.copies - len(names))  # A spread directory is on more machines.
    publisher = format_machine_name(task.publisher.name, task.publisher.node)
    return (
        task.name,
        task.tag or "-",
        format_size(task.size),
        task.copies,
        (", ".join(names) or "-") + (f" +{more}" if more else ""),
        format_age(now - task.created_at),
        "(mirrored)" if task.kind == "mirror" else publisher,
    )


def _format_optional_time(seconds: float | None) -> str:
    return format_utc(seconds) if seconds else "-"


def _format_verify_result(result: VerifyResult) -> list[str]:
    lines = [f"checked {format_count(result.checked, 'file')}, {len(result.rotten)} corrupt"]
    for task in result.rotten:
        outcome = "repaired" if task.repaired else "not repaired"
        if task.lost:
            outcome = f"lost ({task.cause})"
        lines.append(f"{format_task_name(task)}: corrupt, {outcome}")
    lines += [f"{format_task_name(task)}: not checked: {task.cause}" for task in result.unchecked]
    return lines
