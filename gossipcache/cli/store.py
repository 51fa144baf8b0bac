"""Commands that list and maintain the cache: `ls`, `gc` and `verify`."""

from __future__ import annotations

import time
from functools import partial

import click

from gossipcache.cli.options import (
    GlobalOptions,
    format_examples,
    global_options,
    no_start_option,
    request_options,
    task_argument,
)
from gossipcache.cli.output import format_table, format_task_name
from gossipcache.client.api import ControlClient
from gossipcache.errors import IntegrityError, NotPermitted, PartialFailure, from_code
from gossipcache.model.results import ClusterTask, ClusterTasks, LocalTask, VerifyResult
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
    VerifyRequest,
)

MAX_NAMES_IN_HINT = 3


@click.command("ls", epilog=format_examples("ls", "ls --all models/", "ls models/llama --files"))
@click.option(
    "-a", "--all", "whole_cluster", is_flag=True, help="List the files of the whole cluster."
)
@click.option("--files", is_flag=True, help="List the files in the directory with this name.")
@click.option("-t", "--tag", default="", metavar="TAG", help="With --files, the directory's tag.")
@no_start_option
@global_options
@click.argument("prefix", default="")
def ls_command(
    options: GlobalOptions, whole_cluster: bool, files: bool, tag: str, prefix: str
) -> None:
    """List the files on this node or in the cluster.

    With PREFIX, list only the names that start with it. The exit code is 7 if the listing may be
    incomplete because too many schedulers are unreachable.

    With --files, PREFIX is the complete name of a directory. Only its listing is downloaded.
    """
    if files and not prefix:
        raise click.UsageError("missing argument 'NAME'")
    if tag and not files:
        raise click.UsageError("--tag requires --files")
    client = options.connect()
    if files:
        _print_files(options, client, TaskQuery(prefix, tag))
        return
    if whole_cluster:
        _print_cluster_listing(options, client.list_cluster_tasks(prefix))
        return
    tasks = client.send(LocalListRequest(prefix))
    header = ("NAME", "TAG", "SIZE", "CACHED", "PINNED", "LAST USED", "EXPIRES")
    options.print_result(
        {"tasks": tasks}, lambda: format_table(header, map(_format_local_row, tasks))
    )
    if not tasks:
        matching = f" starting with {prefix!r}" if prefix else ""
        options.notify(f"no files{matching} on this node; use --all to list the whole cluster")


def _print_files(options: GlobalOptions, client: ControlClient, task: TaskQuery) -> None:
    files = client.send(FilesRequest(task))
    rows = [(file.path, format_size(file.size)) for file in files]
    options.print_result({"files": files}, lambda: format_table(("PATH", "SIZE"), rows))
    if not rows:
        options.notify(f"{task.cid!r} is a single file or an empty directory")


def _print_cluster_listing(options: GlobalOptions, listing: ClusterTasks) -> None:
    header = ("NAME", "TAG", "SIZE", "COPIES", "NODES", "AGE", "PUBLISHER")
    now = time.time()
    if not listing.tasks:
        options.notify("no matching files in the cluster")
    options.print_result(
        {"tasks": listing.tasks, "silent": listing.silent},
        lambda: format_table(header, (_format_cluster_row(task, now) for task in listing.tasks)),
    )
    unreachable = [node.name for node in listing.silent]
    if unreachable:
        raise PartialFailure(
            f"the listing may be incomplete: no response from schedulers {', '.join(unreachable)}",
            "run 'gossipcache members' to check their state, then try again",
        )


@click.command("gc", epilog=format_examples("gc --dry-run"))
@request_options(GcRequest)
@global_options
def gc_command(options: GlobalOptions, dry_run: bool) -> None:
    """Remove unused files to free disk space.

    A file that was imported on this node, or the last copy of one, is removed only if it has
    expired or been replaced.
    Image layers are removed if no image lists them and no push has used them for an hour.
    Checkouts returned by Cache.get() are removed once their content has left the cache, even if a
    program is using them.

    The users of a system-wide node can remove only their own checkouts (exit code 10).
    """
    from gossipcache.client.checkout_cache import look_up_tasks

    client, verb = options.connect(), "would remove" if dry_run else "removed"
    checkouts = options.open_checkouts()
    look_up = partial(look_up_tasks, client)

    def remove_checkouts() -> tuple[list[int], str]:
        sizes = [
            checkout.size_bytes for checkout in checkouts.remove_orphans(look_up, dry_run=dry_run)
        ]
        return sizes, f"{verb} {format_count(len(sizes), 'checkout')} ({format_size(sum(sizes))})"

    try:
        result = client.send(GcRequest(dry_run))
    except NotPermitted:
        options.notify(remove_checkouts()[1])
        raise
    sizes, checkouts_line = remove_checkouts()
    removed = format_count(len(result.removed), "file")
    lines = [f"{verb} {removed} ({format_size(result.freed_bytes)})"]
    if result.kept_last_copies:
        lines.append(f"kept {format_count(result.kept_last_copies, 'file')} that no other node has")
    if sizes:
        lines.append(checkouts_line)
    options.print_result(
        result, lambda: lines, removed_outputs=len(sizes), removed_outputs_bytes=sum(sizes)
    )


@click.command("verify", epilog=format_examples("verify model -t v2"))
@task_argument("digest", "publisher", optional=True)
@global_options
def verify_command(options: GlobalOptions, task: TaskQuery | None) -> None:
    """Check stored files for corruption.

    Checks NAME, or every file on this node. Corrupt data is downloaded again from other nodes where
    possible. The exit code is 6 if any corruption was found, even if it was repaired.
    """
    result = options.connect().send(VerifyRequest(task))
    options.print_result(result, lambda: _format_verify_result(result))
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


def _format_local_row(task: LocalTask) -> tuple[object, ...]:
    percent = 100 if task.complete else 100 * task.pieces_present // max(task.pieces, 1)
    return (
        task.cid,
        task.tag or "-",
        format_size(task.size),
        f"{percent}%",
        "yes" if task.pinned else "no",
        _format_optional_time(task.last_use),
        _format_optional_time(task.expires_at),
    )


def _format_cluster_row(task: ClusterTask, now: float) -> tuple[object, ...]:
    names = [node.name for node in task.holders]
    more = task.copies - len(names)
    return (
        task.cid,
        task.tag or "-",
        format_size(task.size),
        task.copies,
        (", ".join(names) or "-") + (f" +{more}" if more else ""),
        format_age(now - task.created_at),
        task.publisher.name,
    )


def _format_optional_time(seconds: float | None) -> str:
    return "-" if seconds is None else format_utc(seconds)


def _format_verify_result(result: VerifyResult) -> list[str]:
    lines = [f"checked {format_count(result.checked, 'file')}, {len(result.rotten)} corrupt"]
    for task in result.rotten:
        outcome = "repaired" if task.repaired else "not repaired"
        if task.lost:
            outcome = f"lost ({task.cause})"
        lines.append(f"{format_task_name(task)}: corrupt, {outcome}")
    lines += [f"{format_task_name(task)}: not checked: {task.cause}" for task in result.unchecked]
    return lines
