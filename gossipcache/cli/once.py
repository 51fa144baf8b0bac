"""The `once` command: download a file, or create it if nobody in the cluster has."""

from __future__ import annotations

import os
import subprocess
from functools import partial
from pathlib import Path, PurePath
from typing import Any

import click

from gossipcache.cli.objects import (
    copies_option,
    print_export_result,
    print_import_warnings,
    ttl_option,
)
from gossipcache.cli.options import (
    GlobalOptions,
    format_examples,
    global_options,
    no_start_option,
    pass_options,
    tag_option,
    timeout_option,
)
from gossipcache.cli.output import format_task_name
from gossipcache.client.exports import check_destination, export, get_umask, is_regular_destination
from gossipcache.client.once import get_or_create, save_private_result
from gossipcache.errors import GossipcacheError, UsageError
from gossipcache.home.directory import absolute_path
from gossipcache.requests import ExportRequest, ImportRequest, TaskQuery

OUTPUT_VARIABLE = "GOSSIPCACHE_OUTPUT"


@click.command(
    "once",
    context_settings={"allow_interspersed_args": False},
    epilog=format_examples(
        'once -i data/train -O train.tar -- sh -c \'curl -fo "$GOSSIPCACHE_OUTPUT" "$URL"\''
    ),
)
@click.option("-i", "--cid", metavar="NAME", required=True, help="Name of the entry.")
@tag_option
@click.option("-O", "--output", "target", metavar="PATH", required=True, help="Where to save it.")
@click.option("--overwrite", is_flag=True, help="Overwrite existing files.")
@ttl_option
@copies_option
@timeout_option(default_s=0.0)
@no_start_option
@global_options
@click.argument("command", nargs=-1, required=True, metavar="-- COMMAND...")
@pass_options
def once_command(
    options: GlobalOptions,
    cid: str,
    tag: str,
    target: str,
    overwrite: bool,
    ttl_s: float | None,
    copies: int | None,
    timeout_s: float,
    no_start: bool,
    command: tuple[str, ...],
) -> None:
    """Download a file, or create it once for the whole cluster.

    If no member has NAME, one caller in the cluster runs COMMAND, which must write a file
    or directory to the path in $GOSSIPCACHE_OUTPUT. That is imported, and all callers export it to
    PATH. The path is under $TMPDIR (default: /var/tmp). COMMAND's stdout goes to stderr.

    If COMMAND fails, nothing is imported, the exit code is 1, and the next caller runs its own
    COMMAND. The same happens if the caller or its node dies. --timeout limits the wait for other
    callers and the download, but not COMMAND.

    If NAME is unavailable, but a member that is offline may have it, NAME is not replaced. COMMAND
    then runs for this caller alone, and its result is saved to PATH with a warning.

    Without a quorum of schedulers, each node runs COMMAND and imports the result provisionally.
    """
    if not target:
        raise click.UsageError("invalid output path: ''")
    path = target if target == "-" else absolute_path(target)
    is_stream = path == "-" or not is_regular_destination(path)
    if not is_stream:
        check_destination(path, overwrite=overwrite)
    request = ExportRequest(
        TaskQuery(cid, tag),
        PurePath(path),
        overwrite=overwrite,
        umask=get_umask(),
        timeout_s=timeout_s,
        requires_directory=target.endswith("/"),
    )
    client = options.connect(autostart=not no_start)

    def create(output: Path) -> None:
        bar.close()  # It would garble the command's output.
        _run_command(command, output)

    def keep_private(output: Path, warning: str) -> dict[str, Any]:
        if request.requires_directory and not output.is_dir():
            raise UsageError(
                f"cannot write to {target}: the result is a file", "omit the final '/'"
            )
        save_private_result(output, path, overwrite=overwrite)
        return {"path": path, "warnings": [warning], "private": True}

    with options.create_progress_bar("once") as bar:
        result, imported = get_or_create(
            client,
            ImportRequest(None, cid, tag, ttl_s, copies),
            create,
            partial(export, client, request, bar),
            keep_private,
            timeout_s=timeout_s,
            on_progress=bar,
            may_retry=not is_stream,  # It would be appended to what we have already written.
        )
    if imported is not None:
        print_import_warnings(options, imported, ttl_s)
        options.notify(f"created and imported {format_task_name(imported)}")
    result = {"created": imported is not None, "private": False} | result
    print_export_result(options, result, target)


def _run_command(command: tuple[str, ...], output: Path) -> None:
    environment = os.environ | {OUTPUT_VARIABLE: str(output)}
    try:
        status = subprocess.call(command, env=environment, stdout=2)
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
