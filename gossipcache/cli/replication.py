"""Commands that copy content to nodes ahead of demand: `push`, `pin` and `unpin`."""

from typing import Any

import click

from gossipcache.cli.follow import stat_or_warn
from gossipcache.cli.options import (
    GlobalOptions,
    format_examples,
    global_options,
    no_start_option,
    request_options,
    task_argument,
)
from gossipcache.cli.output import format_table, format_task_name, format_transfer_size
from gossipcache.client.commands.dispatch import push_name
from gossipcache.client.commands.name_lookup import check_has_versions
from gossipcache.errors import PartialFailure, UsageError
from gossipcache.model.results import PinnedEntry, PushedCopy
from gossipcache.model.units import format_count
from gossipcache.requests import PinRequest, PinsRequest, PushRequest, TaskQuery, UnpinRequest


@click.command(
    "push", epilog=format_examples("push model -t v2 --to all", "push model --to zone=east")
)
@task_argument("digest", "publisher")
@request_options(PushRequest)
@global_options
def push_command(options: GlobalOptions, /, **fields: Any) -> None:
    """Copy a file or folder to other nodes ahead of time.

    Prints the outcome for each node. The exit code is 7 if any of them did not get a copy.

    Nodes in the same zone download from each other, so the content enters each zone about once.
    Pushed copies can be evicted; use 'gossipcache import --copies N' for permanent ones.
    """
    request = PushRequest(**fields)
    if not request.to:
        raise UsageError("missing option '--to'", "add '--to all', or name a node or zone")
    with options.create_progress_bar("copying") as bar:
        result = push_name(options.connect, request, bar)
    for warning in result.warnings:
        options.warn(warning)
    options.print_result(result, map(_format_copy_state, result.copies))
    missing = [copy for copy in result.copies if copy.state == "missing"]
    if missing:
        raise PartialFailure(
            f"cannot push {format_task_name(result)} to {len(missing)} of"
            f" {format_count(len(result.copies), 'node')}",
            "fix the problems listed above and push again",
        )


@click.command("pin", epilog=format_examples("pin model -t latest", "pin --list"))
@task_argument(optional=True)
@request_options(PinRequest)
@click.option("--list", "list_pins", is_flag=True, help="List the pins of this node.")
@no_start_option
@global_options
def pin_command(
    options: GlobalOptions, task: TaskQuery | None, no_wait: bool, list_pins: bool
) -> None:
    """Keep the latest version of a file on this node.

    Downloads the file if necessary, and protects it from eviction. The node then downloads each new
    version as soon as it is imported, until you unpin NAME. The pin survives restarts, and NAME
    does not have to exist yet. It may also be a mirrored model, image or bucket.

    While a new version is downloading, 'gossipcache export NAME --local' returns the previous one.
    """
    if list_pins:
        if task is not None:
            raise click.UsageError("--list does not take a name")
        pins = options.connect().send(PinsRequest())
        header = ("NAME", "TAG", "STATE", "SIZE", "DIGEST")
        options.print_result({"entries": pins}, format_table(header, map(_format_pin_row, pins)))
        return
    if task is None:
        raise click.UsageError("missing argument 'NAME'")
    check_has_versions(options.connect, task, "pin")
    client = options.connect()
    with options.create_progress_bar("pin") as bar:
        result = client.send(PinRequest(task, no_wait), bar)
    options.print_result(result, [f"pinned {format_task_name(result)}"], pinned=True)
    if not result.digest and result.state != "complete":
        stat_or_warn(options, client, task)


@click.command("unpin", epilog=format_examples("unpin model -t latest"))
@task_argument()
@global_options
def unpin_command(options: GlobalOptions, task: TaskQuery) -> None:
    """Stop keeping a file on this node.

    The local copy stays in the cache until it is evicted.
    """
    result = options.connect().send(UnpinRequest(task))
    options.print_result(result, [f"unpinned {format_task_name(result)}"], pinned=False)


def _format_pin_row(task: PinnedEntry) -> tuple[object, ...]:
    state = f"{task.state} ({task.cause})" if task.cause else task.state
    # Mirrored content has no digest, and an empty file has no size.
    has_content = bool(task.size or task.digest)
    size = format_transfer_size(task.size, task.network_bytes) if has_content else "-"
    return task.name, task.tag or "-", state, size, task.digest or "-"


def _format_copy_state(copy: PushedCopy) -> str:
    return f"{copy.name}: {copy.state}" + (f" ({copy.cause})" if copy.cause else "")
