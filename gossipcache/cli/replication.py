"""Commands that copy content to nodes ahead of demand: `push`, `follow` and `unfollow`."""

from __future__ import annotations

from typing import Any

import click

from gossipcache.cli.history import warn_if_task_missing
from gossipcache.cli.options import (
    GlobalOptions,
    format_examples,
    global_options,
    no_start_option,
    request_options,
    task_argument,
)
from gossipcache.cli.output import format_table, format_task_name, format_transfer_size
from gossipcache.errors import PartialFailure, UsageError
from gossipcache.model.results import FollowedTask, PushedCopy
from gossipcache.model.units import format_count
from gossipcache.requests import (
    FollowedRequest,
    FollowRequest,
    PushRequest,
    TaskQuery,
    UnfollowRequest,
)


@click.command(
    "push", epilog=format_examples("push model -t v2 --to all", "push model --to zone=east")
)
@task_argument("digest", "publisher")
@request_options(PushRequest)
@global_options
def push_command(options: GlobalOptions, /, **fields: Any) -> None:
    """Copy a file to other nodes ahead of time.

    Prints the outcome for each node. The exit code is 7 if any of them did not get a copy.

    Nodes in the same zone download from each other, so the content enters each zone about once.
    Pushed copies can be evicted; use 'gossipcache import --copies N' for permanent ones.
    """
    request = PushRequest(**fields)
    if not request.to:
        raise UsageError("missing option '--to'", "add '--to all', or name a node or zone")
    with options.create_progress_bar("copying") as bar:
        result = options.connect().send(request, bar)
    for warning in result.warnings:
        options.warn(warning)
    options.print_result(result, lambda: map(_format_copy_state, result.copies))
    missing = [copy for copy in result.copies if copy.state == "missing"]
    if missing:
        raise PartialFailure(
            f"cannot push {format_task_name(result)} to {len(missing)} of"
            f" {format_count(len(result.copies), 'node')}",
            "fix the problems listed above and push again",
        )


@click.command("follow", epilog=format_examples("follow policy -t latest", "follow --list"))
@task_argument(optional=True)
@click.option(
    "--list", "list_followed", is_flag=True, help="List the names that this node follows."
)
@no_start_option
@global_options
def follow_command(options: GlobalOptions, task: TaskQuery | None, list_followed: bool) -> None:
    """Keep the latest version of a file on this node.

    The node downloads each new version as soon as it is imported, until you unfollow NAME. This
    persists across restarts, and NAME does not have to exist yet.

    The latest version is never evicted. While it is downloading, 'gossipcache export NAME --local'
    returns the previous one. --list shows its size, and how much was transferred to get it.
    """
    if list_followed:
        if task is not None:
            raise click.UsageError("--list does not take a name")
        tasks = options.connect().send(FollowedRequest())
        header = ("NAME", "TAG", "STATE", "SIZE", "DIGEST")
        options.print_result(
            {"tasks": tasks}, lambda: format_table(header, map(_format_followed_row, tasks))
        )
        return
    if task is None:
        raise click.UsageError("missing argument 'NAME'")
    client = options.connect()
    followed = client.send(FollowRequest(task))
    options.print_result(followed, lambda: [f"following {format_task_name(followed)}"])
    warn_if_task_missing(options, client, task)


@click.command("unfollow", epilog=format_examples("unfollow policy -t latest"))
@task_argument()
@global_options
def unfollow_command(options: GlobalOptions, task: TaskQuery) -> None:
    """Stop following a file.

    The local copy stays in the cache until it is evicted.
    """
    result = options.connect().send(UnfollowRequest(task))
    options.print_result(result, lambda: [f"stopped following {format_task_name(result)}"])


def _format_followed_row(task: FollowedTask) -> tuple[object, ...]:
    state = f"{task.state} ({task.cause})" if task.cause else task.state
    size = format_transfer_size(task.size, task.network_bytes) if task.digest else "-"
    return task.cid, task.tag or "-", state, size, task.digest or "-"


def _format_copy_state(copy: PushedCopy) -> str:
    return f"{copy.name}: {copy.state}" + (f" ({copy.cause})" if copy.cause else "")
