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
    request_options,
    task_argument,
)
from gossipcache.cli.output import format_table
from gossipcache.client.api import ControlClient
from gossipcache.errors import GossipcacheError, Interrupted
from gossipcache.model.results import HistoryResult, TaskVersion
from gossipcache.model.units import format_utc
from gossipcache.requests import HistoryRequest, StatRequest, TaskQuery


@click.command("history", epilog=format_examples("history model"))
@task_argument()
@request_options(HistoryRequest)
@no_start_option
@global_options
def history_command(options: GlobalOptions, /, **fields: Any) -> None:
    """Show the recent versions of a file.

    Lists up to eight versions, oldest first. Only the current and the previous one can still be
    read. Use 'export --version previous' to download the previous one, or 'rollback' to restore it.
    """
    result = options.connect().send(HistoryRequest(**fields))
    options.print_result(result, lambda: _format_history(result))


def _format_history(history: HistoryResult) -> list[str]:
    states = {history.current: "current", history.previous: "previous (restorable)"}
    rows = []
    for item in history.versions:
        state = states.get(item.version, "") if item.digest else "deleted"
        rows.append((item.version, format_utc(item.at), item.name, state))
    return format_table(("VERSION", "TIME", "MACHINE", "STATE"), rows)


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
def watch_command(options: GlobalOptions, task: TaskQuery, command: str | None) -> int:
    """Print a line whenever a file changes.

    Starts with the current version and runs until Ctrl-C. NAME does not have to exist yet. Versions
    that are replaced quickly may be skipped, but the latest is always reported.
    """
    client = options.connect()
    warn_if_task_missing(options, client, task)
    last_version = 0
    with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to stop, not an error.
        while True:
            version = client.wait_for_version(task, last_version)
            last_version = version.version
            render = partial(map, _format_version, [version])
            options.print_result(version, render, cid=task.cid, tag=task.tag)
            if command is not None:
                variables = {"CID": task.cid, "TAG": task.tag}
                variables |= {"VERSION": str(last_version), "DIGEST": version.digest}
                process = subprocess.run(
                    ["/bin/sh", "-c", command], env=os.environ | variables, check=False
                )
                if process.returncode:
                    options.notify(
                        f"warning: --exec command exited with status {process.returncode}"
                    )
    return Interrupted.exit_code


def warn_if_task_missing(options: GlobalOptions, client: ControlClient, task: TaskQuery) -> None:
    """Warn if `task` does not exist yet, because the user may have mistyped its name or tag."""
    try:
        client.send(StatRequest(task))
    except GossipcacheError as error:
        options.notify(f"waiting for content: {error.message}")
        options.print_hint(error.hint)


def _format_version(version: TaskVersion) -> str:
    content = version.digest or "deleted"
    return f"{version.version}  {format_utc(version.at)}  {version.name}  {content}"
