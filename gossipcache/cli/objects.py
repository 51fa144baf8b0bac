"""The core file commands besides `import`: `export`, `stat` and `delete`."""

import socket
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import click

from gossipcache.cli.options import (
    GlobalOptions,
    format_examples,
    global_options,
    no_start_option,
    path_filter_options,
    request_options,
    start_debug_log_if_requested,
    task_argument,
)
from gossipcache.cli.output import (
    format_address,
    format_compression,
    format_fields,
    format_json,
    format_task_name,
    format_task_names,
    format_transfer_size,
    print_stderr,
)
from gossipcache.cli.output_paths import check_output_path
from gossipcache.client.commands.dispatch import (
    delete_name,
    export_name,
    prepare_remote_export,
    stat_name,
)
from gossipcache.client.commands.export.destination import is_stdout
from gossipcache.client.commands.name_lookup import (
    explain_miss,
)
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    EntryNotFound,
    FolderUnavailable,
    Interrupted,
    UsageError,
)
from gossipcache.model.results import DeleteResult, ExportResult, PrefixDeleteResult, StatResult
from gossipcache.model.units import (
    escape_control_chars,
    format_count,
    format_size,
    format_utc,
)
from gossipcache.requests import (
    DeleteRequest,
    ExportRequest,
    HistoryRequest,
    StatRequest,
    StatusRequest,
    TaskQuery,
)
lazy from gossipcache.cli.send import list_hosts, show_hosts
lazy from gossipcache.client.commands.folder_listing import Folder
lazy from gossipcache.client.commands.prefix_delete import plan_deletion, run_deletion
lazy from gossipcache.model.folder_results import FolderExportResult, FolderStatResult


@click.command("stat", epilog=format_examples("stat model -t v2", "stat run-7/step-900/"))
@task_argument("digest", "publisher", "consistent")
@request_options(StatRequest)
@no_start_option
@global_options
def stat_command(options: GlobalOptions, /, task: TaskQuery, **fields: Any) -> None:
    """Show a file's details and the nodes that have it.

    Checks that the first eight nodes with a copy are reachable. The exit code is 3 if NAME does not
    exist, and 4 if no copy is reachable. --json adds further details, such as the content's hash.

    For a folder or a spread directory, the exit code is 4 unless every file in it has a reachable
    copy.
    """
    request = StatRequest(task, **fields)
    try:
        info = stat_name(options.connect, request)
    except FolderUnavailable as error:
        options.print_result(error.result, _format_folder(error.result))
        raise
    except EntryNotFound as error:
        explain_miss(options.connect, task, error)
        raise
    if not isinstance(info, StatResult):
        options.print_result(info, _format_folder(info))
        return
    if request.local and not info.local.complete:
        raise EntryNotFound(
            f"{request.task.cid!r} is not fully cached on this node",
            "omit --local to search the cluster",
        )
    for warning in info.warnings:
        options.warn(warning)
    options.print_result(info, _format_stat_result(info))


@click.command(
    "export",
    epilog=format_examples(
        "export models/weights.bin",
        "export model /srv/ --delete --dry-run",
        "export run-7/step-900/ checkpoint",
        "export model --hosts gpu2,gpu3 --include '*.json'",
        "export dataset - | tar x",
    ),
)
@task_argument("digest", "publisher", "version", "consistent", path_option="target")
@click.option("-O", "--output", "target", metavar="PATH", help="Same as PATH; - for stdout.")
@click.option(
    "--hosts", multiple=True, metavar="A,B|all", help="Export on these members, over SSH."
)
@request_options(ExportRequest)
@path_filter_options
@no_start_option
@global_options
def export_command(
    options: GlobalOptions,
    /,
    task: TaskQuery,
    target: str | None,
    hosts: tuple[str, ...],
    **flags: Any,
) -> None:
    """Download a file, directory or folder from the cache.

    NAME may continue with a path inside a directory. PATH defaults to the last component of NAME.
    If PATH ends with a slash, the output is saved inside it.
    """
    if target == "":
        raise click.UsageError("invalid output path: ''")
    target = target or "./"
    if hosts:
        _export_to_hosts(options, task, target, flags, list_hosts(hosts, None))
        return
    check_output_path(options, task.cid, target)
    start_debug_log_if_requested()
    with options.create_progress_bar("export", writes_stdout=is_stdout(target)) as bar:
        result = export_name(options.connect, task, target, flags, bar)
    print_export_result(options, result, target, dry_run=flags["dry_run"])


def _export_to_hosts(
    options: GlobalOptions,
    task: TaskQuery,
    target: str,
    flags: dict[str, Any],
    hosts: Sequence[str],
) -> None:
    check_output_path(options, task.cid, target, hosts=hosts)
    remote = prepare_remote_export(
        options.connect, task, target, flags, hosts, may_start_node=options.autostart
    )
    with show_hosts(options, "this machine", dry_run=flags["dry_run"]) as table:
        remote.run(table.update, table.set_summary, options.warn)


def print_export_result(
    options: GlobalOptions,
    result: ExportResult | FolderExportResult,
    target: str,
    *,
    dry_run: bool = False,
    **more: object,
) -> None:
    """Print the warnings and the result of an export. `more` is added to its JSON."""
    for warning in result.warnings:
        options.warn(warning)
    print_beside_content(
        options, target, result, format_export_result(result, dry_run=dry_run), **more
    )


def print_beside_content(
    options: GlobalOptions, target: str, result: object, lines: Iterable[str], **more: object
) -> None:
    """Call `print_result`, unless the content was written to stdout. JSON then goes to stderr."""
    if not is_stdout(target):
        options.print_result(result, lines, **more)
    elif options.is_json:
        print_stderr(format_json(result, **more))


@click.command(
    "delete",
    epilog=format_examples(
        "delete model -t v2",
        "delete run-7/step-3/ --yes",
        "delete --prefix run-7/step- --keep-last 3",
    ),
)
@task_argument("digest", "publisher", optional=True)
@click.option("--prefix", metavar="PREFIX", help="Delete all names that start with PREFIX.")
@click.option(
    "--keep-last",
    type=click.IntRange(0),
    metavar="N",
    help="With --prefix, keep the N most recently written entries or folders.",
)
@click.option(
    "-n", "--dry-run", is_flag=True, help="With --prefix, only show what would be deleted."
)
@request_options(DeleteRequest)
@click.option("-y", "--yes", is_flag=True, help="Do not prompt. A script needs it for a folder.")
@no_start_option
@global_options
def delete_command(
    options: GlobalOptions,
    /,
    task: TaskQuery | None,
    prefix: str | None,
    keep_last: int | None,
    dry_run: bool,
    yes: bool,
    **flags: Any,
) -> None:
    """Delete a file, directory or folder from all nodes.

    A machine that is offline removes its copy when it returns. 'rm' is the same command.

    Checkouts returned by Cache.get() are removed too; exported files are not. On a terminal, the
    command prompts before deleting a folder, or an entry that another node published. Outside a
    terminal, it deletes a folder only with --yes.

    With --prefix, the command always prompts on a terminal. If the listing may be incomplete, it
    deletes nothing and exits with code 5.

    --keep-last prunes the names that differ only in their numbers, such as run-7/step-3/, or the
    tags of one name. It keeps the newest by number and by time. It also keeps other names, and what
    cannot be read now.
    """
    if prefix is not None:
        if task is not None or flags["local"] or flags["force"]:
            raise click.UsageError("--prefix cannot be combined with NAME, --local or --force")
        may_prompt = not yes and sys.stdin.isatty()
        _delete_prefix(options, prefix, keep_last or 0, dry_run, may_prompt, flags["timeout_s"])
        return
    if keep_last is not None or dry_run:
        raise click.UsageError("--keep-last and --dry-run require --prefix")
    if task is None:
        raise click.UsageError("missing argument 'NAME'")
    _delete_task(options, DeleteRequest(task, **flags), is_confirmed=yes)


def _delete_task(options: GlobalOptions, request: DeleteRequest, *, is_confirmed: bool) -> None:
    def confirm(target: TaskQuery | Folder) -> None:
        if is_confirmed:
            return
        if not sys.stdin.isatty():
            _refuse_folder(target)
        elif not request.local:
            _confirm_delete(options.connect(), target)

    result = delete_name(options.connect, request, options.open_checkouts, confirm)
    name = format_task_name(request.task)
    summary = f"deleted the local copy of {name}" if request.local else f"deleted {name}"
    if not isinstance(result, DeleteResult):
        entries = format_count(len(result.deleted), "name")
        options.print_result(result, [f"{summary}, {entries}"])
        _note_pending_copies(options, result)
        return
    if result.unpinned:
        summary += ", and unpinned it"
    options.print_result(result, [summary])
    # A provisional deletion has its warning. No other node may drop its copy yet.
    if not result.record_copies:
        return
    for copy in result.copies:
        if not copy.dropped:
            options.notify(f"note: {copy.name} ({copy.cause}) will remove its copy later")


def _delete_prefix(
    options: GlobalOptions,
    prefix: str,
    keep_last: int,
    dry_run: bool,
    may_prompt: bool,
    timeout_s: float,
) -> None:
    client = options.connect()
    result, error = plan_deletion(client, prefix, keep_last), None
    if not dry_run:
        if may_prompt and result.deleted:
            _confirm(client, f"Delete {format_task_names(result.deleted)} from all nodes?")
        result, error = run_deletion(client, result, options.open_checkouts(), timeout_s)
    verb = "would delete" if dry_run else "deleted"
    lines = [f"{verb} {format_task_name(task)}" for task in result.deleted]
    lines += [f"kept {format_task_name(task)}" for task in result.kept]
    options.print_result(result, lines)
    for warning in result.warnings:
        options.warn(warning)
    if error is not None:
        raise error
    _note_pending_copies(options, result)
    if not lines:
        options.notify(f"no names start with {prefix!r}")


def _note_pending_copies(options: GlobalOptions, result: PrefixDeleteResult) -> None:
    if result.pending:
        machines = format_count(len(result.pending), "machine")
        options.notify(f"note: the copies on {machines} will be removed later")


def _refuse_folder(target: TaskQuery | Folder) -> None:
    """Raise `UsageError` for a folder, which `run/$STEP` names if the variable is empty."""
    if not isinstance(target, TaskQuery):
        raise UsageError(
            f"cannot delete {target.task.display_name}: it is a folder, and there is no terminal"
            " to confirm that",
            f"add --yes to delete its {format_count(len(target.entries), 'name')}",
        )


def _confirm_delete(client: ControlClient, task: TaskQuery | Folder) -> None:
    """Ask for confirmation before deleting a folder, or a task that another node published.

    Raises `Interrupted` if the user declines.
    """
    if not isinstance(task, TaskQuery):
        _confirm(client, f"Delete {format_task_names(task.entries)} from all nodes?")
        return
    try:
        versions = client.send(HistoryRequest(task)).versions
    except EntryNotFound:
        return  # It may be mirrored, and then its origin still has it.
    if not versions or not versions[-1].digest:
        return  # Already deleted.
    latest = versions[-1]
    if latest.publisher == client.send(StatusRequest()).id:
        return
    origin = f"{task.cid!r} was published by {latest.publisher_name}"
    _confirm(client, f"{origin}. Delete it from all nodes?")


def _confirm(client: ControlClient, prompt: str) -> None:
    with client.deadline.pause():
        is_confirmed = click.confirm(escape_control_chars(prompt), err=True)
    if not is_confirmed:
        raise Interrupted("deletion cancelled", "pass --yes to skip the prompt")


def _format_folder(info: FolderStatResult) -> list[str]:
    fields = [
        ("folder", format_task_name(info)),
        ("files", str(info.files)),
        ("size", f"{format_size(info.size)} ({format_count(info.size, 'byte')})"),
        ("fewest copies", str(info.fewest_copies)),
    ]
    return format_fields(fields + [("unavailable", name) for name in info.unavailable])


def _format_stat_result(info: StatResult) -> list[str]:
    fields = [
        ("name", format_task_name(info)),
        ("size", f"{format_size(info.size)} ({format_count(info.size, 'byte')})"),
        ("written by", info.names.get(info.publisher, info.publisher)),
    ]
    if info.path:
        fields.insert(1, ("path", info.path))
    if info.expires_at is not None:
        fields.append(("expires", format_utc(info.expires_at)))
    if info.fewest_copies is not None:
        fields.append(("fewest copies", str(info.fewest_copies)))
    for holder in info.holders:
        label, state = "copy", "complete"
        if not holder.complete and holder.size is not None:
            label, state = "part", format_size(holder.size)
        elif not holder.complete:
            state = f"{100 * holder.pieces // max(info.pieces, 1)}% downloaded"
        if not holder.reachable:
            state += ", unreachable"
        fields.append((label, f"{holder.name} ({format_address(holder.address)}), {state}"))
    return format_fields(fields)


def format_export_result(
    result: ExportResult | FolderExportResult, *, dry_run: bool
) -> Iterator[str]:
    """Yield the lines that say what an export changed, and where the content came from."""
    for change in result.changes:
        yield f"{change.action:7} {change.path}"
    received = f"; {format_size(result.network_bytes)} received" if result.network_bytes else ""
    if not (result.added or result.updated or result.deleted):
        yield f"{result.path} is up to date{received}"
        return
    counts = f"{result.added} added, {result.updated} updated, {result.deleted} deleted"
    if dry_run:
        yield f"would write {result.path}: {counts} (dry run){received}"
        return
    seconds, network_bytes = result.seconds, result.network_bytes
    if network_bytes and result.resumed_bytes:
        # We omit the rate, because it would read as that of the network.
        size, rate = format_transfer_size(result.size, network_bytes), ""
    else:
        size = format_size(result.size)
        rate = f", {format_size(result.size / seconds)}/s" if seconds > 0 else ""
    yield f"wrote {result.path}: {size} in {seconds:.2f} s{rate}; {counts}"
    for source in sorted(result.sources, key=lambda source: source.name):
        line = f"  {format_size(source.size_bytes)} from {source.name}"
        # A machine with only loopback and one other interface had no choice.
        if source.interface not in ("", "lo") and len(socket.if_nameindex()) > 2:
            line += f" over {source.interface}"
        yield line + format_compression(source.size_bytes, source.size_bytes - source.saved_bytes)
    if result.resumed_bytes:
        origin = "already on this machine" if network_bytes else "already cached"
        yield f"  {format_size(result.resumed_bytes)} {origin}"
