"""Commands that show past and future versions of a task: `history` and `watch`."""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress
from functools import partial
from typing import Any

import click

from gossipcache.cli.options import (
    GlobalOptions,
    format_examples,
    global_options,
    no_start_option,
    pass_options,
    task_argument,
    timeout_option,
)
from gossipcache.client.api import ControlClient, task_query_fields, task_url_path
from gossipcache.errors import GossipcacheError, Interrupted
from gossipcache.model.units import format_utc
from gossipcache.requests import TaskQuery


@click.command("history", epilog=format_examples("history model"))
@task_argument()
@timeout_option(default_s=10.0)
@no_start_option
@global_options
@pass_options
def history_command(
    options: GlobalOptions, task: TaskQuery, timeout_s: float, no_start: bool
) -> None:
    """Show the recent versions of a file.

    Prints the number, time, publisher and digest of up to eight versions. Only the current and the
    previous content can still be read, with 'export --version' and 'rollback'.
    """
    query = {"tag": task.tag, "timeout_s": timeout_s}
    client = options.connect(autostart=not no_start)
    path = task_url_path(task.cid, "history")
    response = client.call("GET", path, query=query, timeout_s=timeout_s or None)
    options.print_result(response, lambda: map(_format_version, response["versions"]))


@click.command("watch", epilog=format_examples("watch model -t latest"))
@task_argument()
@click.option(
    "--exec",
    "command",
    metavar="CMD",
    help="Shell command to run for each version, with $CID, $TAG, $VERSION and $DIGEST set.",
)
@no_start_option
@global_options
@pass_options
def watch_command(
    options: GlobalOptions, task: TaskQuery, command: str | None, no_start: bool
) -> int:
    """Print a line whenever a file changes.

    Starts with the current version and runs until Ctrl-C. NAME does not have to exist yet. Versions
    that are replaced quickly may be skipped, but the latest is always reported.
    """
    client = options.connect(autostart=not no_start)
    warn_if_task_missing(options, client, task)
    last_version = 0
    with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to stop, not an error.
        while True:
            response = client.wait_for_version(task, last_version)
            last_version = response["version"]
            event = {"cid": task.cid, "tag": task.tag, **response}
            options.print_result(event, partial(map, _format_version, [event]))
            if command is not None:
                variables = {"CID": task.cid, "TAG": task.tag}
                variables |= {"VERSION": str(last_version), "DIGEST": response["digest"]}
                process = subprocess.run(
                    ["/bin/sh", "-c", command], env=os.environ | variables, check=False
                )
                if process.returncode:
                    options.warn(f"--exec command exited with status {process.returncode}")
    return Interrupted.exit_code


def warn_if_task_missing(options: GlobalOptions, client: ControlClient, task: TaskQuery) -> None:
    """Warn if `task` does not exist yet, because the user may have mistyped its name or tag."""
    try:
        client.call("GET", task_url_path(task.cid), query=task_query_fields(task))
    except GossipcacheError as error:
        options.notify(f"waiting for content: {error.message}")
        options.print_hint(error.hint)


def _format_version(version: dict[str, Any]) -> str:
    content = version["digest"] or "deleted"
    return f"{version['version']}  {format_utc(version['at'])}  {version['name']}  {content}"
