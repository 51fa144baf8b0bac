"""Commands that change what a name refers to, without moving content: `cp`, `mv`, `rollback`."""

from typing import Any

import click

from gossipcache.cli.options import (
    GlobalOptions,
    combine_decorators,
    format_examples,
    global_options,
    no_start_option,
    request_options,
    task_argument,
)
from gossipcache.cli.output import format_task_name
from gossipcache.client.commands.dispatch import copy_name
from gossipcache.model.results import ImportResult
from gossipcache.model.units import format_count, format_size
from gossipcache.requests import CopyRequest, RollbackRequest, TaskQuery
lazy from gossipcache.model.folder_results import FolderCopyResult

_copy_options = combine_decorators(
    click.argument("source", metavar="SRC"),
    click.argument("to_name", metavar="DST"),
    click.option("-t", "--tag", default="", metavar="TAG", help="Tag of SRC."),
    request_options(CopyRequest),
    no_start_option,
    global_options,
)  # fmt: skip


@click.command(
    "cp", epilog=format_examples("cp run-7/step-900 model", "cp model model -t v2 --to-tag stable")
)
@_copy_options
def cp_command(options: GlobalOptions, /, **arguments: Any) -> None:
    """Give a file, directory or folder another name.

    No content is transferred, and both names share the same disk space. Replacing or deleting one
    name does not affect the other.
    """
    _copy(options, move=False, **arguments)


@click.command(
    "mv", epilog=format_examples("mv uploads/model models/model", "mv run-7/tmp/ run-7/final/")
)
@_copy_options
def mv_command(options: GlobalOptions, /, **arguments: Any) -> None:
    """Rename a file, directory or folder.

    No content is transferred. SRC is deleted, along with its previous version, once DST exists.
    """
    _copy(options, move=True, **arguments)


@click.command("rollback", epilog=format_examples("rollback model -t latest"))
@task_argument()
@request_options(RollbackRequest)
@no_start_option
@global_options
def rollback_command(options: GlobalOptions, /, **fields: Any) -> None:
    """Make the previous version of a file current again.

    The replaced version becomes the previous one, so a second rollback undoes the first. A previous
    version is evicted when its space is needed; use 'cp' to keep a version under another tag.
    """
    result = options.connect().send(RollbackRequest(**fields))
    _print_result(options, result, f"rolled back {format_task_name(result)}")


def _copy(options: GlobalOptions, source: str, tag: str, **fields: Any) -> None:
    request = CopyRequest(TaskQuery(source, tag), **fields)
    result = copy_name(options.connect, request, options.open_checkouts)
    verb = "moved" if request.move else "copied"
    summary = f"{verb} {format_task_name(request.task)} to {format_task_name(result)}"
    if not isinstance(result, ImportResult):
        summary += f", {format_count(result.files, 'file')}"
    _print_result(options, result, summary)


def _print_result(
    options: GlobalOptions, result: ImportResult | FolderCopyResult, summary: str
) -> None:
    for warning in result.warnings:
        options.warn(warning)
    options.print_result(result, [f"{summary}: {format_size(result.size)}"])
