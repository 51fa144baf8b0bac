"""The `once` command: download a file, or create it if nobody in the cluster has."""

import os
import re
import subprocess
from functools import partial
from pathlib import Path

import click

from gossipcache.cli.import_ import print_import_warnings
from gossipcache.cli.objects import print_beside_content, print_export_result
from gossipcache.cli.options import (
    GlobalOptions,
    format_examples,
    global_options,
    no_start_option,
    request_options,
)
from gossipcache.cli.output import format_task_name
from gossipcache.cli.output_paths import check_output_path
from gossipcache.client.commands.export.command import build_export_request, export
from gossipcache.client.commands.export.destination import (
    check_destination,
    is_stdout,
    is_stream,
)
from gossipcache.client.commands.once import get_or_create, save_private_result
from gossipcache.errors import GossipcacheError, UsageError, explain_process_limits
from gossipcache.model.results import ExportResult
from gossipcache.requests import NAME_FLAGS, ExportRequest, ImportRequest, TaskQuery

OUTPUT_VARIABLE = "GOSSIPCACHE_OUTPUT"
PLACEHOLDER_PATTERN = r"([\w-]+=)?\{\}"
"""Matches a whole argument, because braces within a script belong to the script."""


@click.command(
    "once",
    context_settings={"allow_interspersed_args": False},
    epilog=format_examples('once -i data/train -O train.tar -- curl -fo {} "$URL"'),
)
@click.option(*NAME_FLAGS.split(), "cid", metavar="NAME", required=True, help="Name of the file.")
@click.option("-O", "--output", "target", metavar="PATH", required=True, help="Where to save it.")
@request_options(ImportRequest, "tag", "ttl_s", "copies", "times")
@request_options(ExportRequest, "overwrite", "timeout_s")
@no_start_option
@global_options
@click.argument("command", nargs=-1, required=True, metavar="-- COMMAND...")
def once_command(
    options: GlobalOptions,
    cid: str,
    tag: str,
    target: str,
    overwrite: bool,
    ttl_s: float | None,
    copies: int | None,
    times: bool,
    timeout_s: float | None,  # It has already set the deadline of `options`.
    command: tuple[str, ...],
) -> None:
    """Download a file, or create it once for the whole cluster.

    If no member has NAME, one caller in the cluster runs COMMAND, which must write a file or
    directory to a temporary path. That is imported, and all callers export it to PATH.

    The temporary path replaces {} in an argument such as {} or --output={}. A script finds it in
    $GOSSIPCACHE_OUTPUT.

    If COMMAND fails, nothing is imported, and the next caller runs its own. It also takes over if
    the first caller is killed or its machine dies.
    """
    if not target:
        raise click.UsageError("invalid output path: ''")
    check_output_path(options, cid, target, command=command)
    request = build_export_request(TaskQuery(cid, tag), target, overwrite=overwrite)
    path = str(request.path)
    is_streamed = is_stream(path)
    if not is_streamed:
        check_destination(path, overwrite=overwrite)
    client = options.connect()

    def create(output: Path) -> None:
        bar.close()  # It would garble the command's output.
        _run_command(command, output)

    def keep_private(output: Path, warning: str) -> ExportResult | str:
        save_private_result(output, path, overwrite=overwrite)
        return warning

    with options.create_progress_bar("once", writes_stdout=is_stdout(target)) as bar:
        result, imported = get_or_create(
            client,
            ImportRequest(None, cid, tag, ttl_s, copies, times=times),
            create,
            partial(export, client, request, bar),
            keep_private,
            on_progress=bar,
            may_retry=not is_streamed,  # It would be appended to what we have already written.
        )
    if imported is not None:
        print_import_warnings(options, imported, ttl_s)
        options.notify(f"created and imported {format_task_name(imported)}")
    if isinstance(result, ExportResult):
        print_export_result(options, result, target, created=imported is not None, private=False)
        return
    options.warn(result)
    fields = {"created": False, "private": True, "path": path, "warnings": [result]}
    print_beside_content(options, target, fields, [f"saved a private result to {path}"])


def _run_command(command: tuple[str, ...], output: Path) -> None:
    environment = os.environ | {OUTPUT_VARIABLE: str(output)}
    arguments = [
        text.replace("{}", str(output)) if re.fullmatch(PLACEHOLDER_PATTERN, text) else text
        for text in command
    ]
    try:
        with explain_process_limits():
            status = subprocess.call(arguments, env=environment, stdout=2)
    except OSError as error:
        raise UsageError(
            f"cannot run {command[0]!r}: {error.strerror}", "check the command after '--'"
        ) from error
    if status:
        cause = f"exited with status {status}" if status > 0 else f"was killed by signal {-status}"
        raise GossipcacheError(
            f"cannot create the file: {command[0]!r} {cause}",
            "nothing was imported; fix the command and try again",
        )
    if not output.exists():
        raise GossipcacheError(
            f"cannot create the file: {command[0]!r} wrote nothing to the output path",
            f"pass {{}} as an argument of its own, or write to ${OUTPUT_VARIABLE} in a script",
        )
