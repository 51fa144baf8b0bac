"""gossipcache push, follow and unfollow: content is on a node before somebody asks for it."""

from __future__ import annotations

from typing import Any

import click

from gossipcache.cli.history import warn_if_missing
from gossipcache.cli.options import (
    DURATION,
    GlobalOptions,
    format_examples,
    global_options,
    no_start_option,
    pass_options,
    task_argument,
)
from gossipcache.cli.output import format_table, format_task_name
from gossipcache.client.api import task_path, task_query_fields
from gossipcache.errors import PartialFailure, UsageError
from gossipcache.model.units import format_count
from gossipcache.requests import TaskQuery


@click.command(
    "push", epilog=format_examples("push model -t v2 --to all", "push model --to zone=east")
)
@task_argument(verifiable=True)
@click.option(
    "--to",
    "chosen",
    metavar="all|NODE|zone=Z",
    multiple=True,
    help="All nodes, one by its name, address or id, or those of a zone. May be repeated.",
)
@click.option("--no-wait", is_flag=True, help="Do not wait until the copies are complete.")
@click.option(
    "--timeout", type=DURATION, default=0.0, help="Wait no longer than this (0: no limit)."
)
@global_options
@pass_options
def push_command(
    options: GlobalOptions, task: TaskQuery, chosen: tuple[str, ...], no_wait: bool, timeout: float
) -> None:
    """Copy a task to chosen nodes. Users there then have it at once.

    Prints a line for each node. Exit 7 if some of them lack the content at the end.

    Nodes of one zone share what they fetch, so the content crosses into the zone about once. The
    copies go when their nodes need room. `import --copies` asks for copies that stay.
    """
    if not chosen:
        raise UsageError(
            "no node is named", "add --to all, --to NODE or --to zone=Z; see `gossipcache members`"
        )
    wanted = task_query_fields(task) | {"to": chosen, "no_wait": no_wait, "timeout_s": timeout}
    with options.create_progress_bar("copying") as bar:
        result = options.connect().run(task_path(task.cid, "push"), body=wanted, on_progress=bar)
    options.print_result(result, lambda: map(_push_line, result["copies"]))
    if missing := [copy for copy in result["copies"] if copy["state"] == "missing"]:
        raise PartialFailure(
            f"{format_task_name(result)} is missing on {len(missing)} of the"
            f" {format_count(len(result['copies']), 'chosen node')}",
            "the lines above say why; push again when that is mended",
        )


@click.command("follow", epilog=format_examples("follow policy -t latest", "follow --list"))
@task_argument(optional=True)
@click.option("--list", "shows_all", is_flag=True, help="Show the followed tasks.")
@no_start_option
@global_options
@pass_options
def follow_command(
    options: GlobalOptions, task: TaskQuery | None, shows_all: bool, no_start: bool
) -> None:
    """Have this node always keep the newest content of a task.

    The node fetches new content as soon as there is any, also after a restart, until `unfollow`.
    So each `import --replace` reaches all followers at once. The task need not exist yet.

    The newest content is never evicted. Until it is complete here, `export --local` gives the
    content before it.
    """
    if shows_all:
        if task is not None:
            raise UsageError("--list shows all followed tasks", "leave out the name of the task")
        found = options.connect(autostart=not no_start).call("GET", "/v1/followed")
        header = ("CID", "TAG", "STATE", "DIGEST")
        options.print_result(
            found, lambda: format_table(header, map(_followed_row, found["tasks"]))
        )
        return
    if task is None:
        raise click.UsageError("Missing the task: give -i CID.")
    client = options.connect(autostart=not no_start)
    followed = client.call("PUT", task_path(task.cid, "follow"), query={"tag": task.tag})
    options.print_result(followed, lambda: [f"{format_task_name(followed)}: followed by this node"])
    warn_if_missing(options, client, task)


@click.command("unfollow", epilog=format_examples("unfollow policy -t latest"))
@task_argument()
@global_options
@pass_options
def unfollow_command(options: GlobalOptions, task: TaskQuery) -> None:
    """End `follow`. The content stays until its room is needed."""
    path = task_path(task.cid, "follow")
    ended = options.connect().call("DELETE", path, query={"tag": task.tag})
    options.print_result(ended, lambda: [f"{format_task_name(ended)}: not followed any more"])


def _followed_row(task: dict[str, Any]) -> tuple[object, ...]:
    state = f"{task['state']} ({task['cause']})" if task["cause"] else task["state"]
    return task["cid"], task["tag"] or "-", state, task["digest"] or "-"


def _push_line(copy: dict[str, Any]) -> str:
    return f"{copy['name']}: {copy['state']}" + (f" ({copy['cause']})" if copy["cause"] else "")
