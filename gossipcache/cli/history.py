"""gossipcache history and watch: the versions of a task, earlier ones and later ones."""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress
from functools import partial
from typing import Any

import click

from gossipcache.cli.options import (
    DURATION,
    GlobalOptions,
    format_examples,
    global_options,
    no_start_option,
    pass_options,
    task_argument,
)
from gossipcache.client.api import ControlClient, task_path, task_query_fields
from gossipcache.errors import GossipcacheError, Interrupted
from gossipcache.model.units import format_utc
from gossipcache.requests import TaskQuery


@click.command("history", epilog=format_examples("history model"))
@task_argument()
@click.option("--timeout", type=DURATION, default=10.0, help="Give up after this long (0: never).")
@no_start_option
@global_options
@pass_options
def history_command(
    options: GlobalOptions, task: TaskQuery, timeout: float, no_start: bool
) -> None:
    """Show the last eight versions of a task: when, who and what."""
    query = {"tag": task.tag, "timeout_s": timeout}
    client = options.connect(autostart=not no_start)
    path = task_path(task.cid, "history")
    found = client.call("GET", path, query=query, timeout_s=timeout or None)
    options.print_result(found, lambda: map(_line, found["versions"]))


@click.command("watch", epilog=format_examples("watch model -t latest"))
@task_argument()
@click.option(
    "--exec",
    "command",
    metavar="CMD",
    help="Run this in a shell for each version. It has CID, TAG, VERSION and DIGEST.",
)
@no_start_option
@global_options
@pass_options
def watch_command(
    options: GlobalOptions, task: TaskQuery, command: str | None, no_start: bool
) -> int:
    """Print a line for each new content of a task.

    The first line is for the present content. Ctrl-C ends the command.

    If the content changes quickly, some versions are left out. The last one always comes. The task
    need not exist yet.
    """
    client = options.connect(autostart=not no_start)
    warn_if_missing(options, client, task)
    after = 0
    with suppress(KeyboardInterrupt):  # That is how users end it.
        while True:
            found = client.wait_for_version(task, after)
            after = found["version"]
            told = {"cid": task.cid, "tag": task.tag, **found}
            options.print_result(told, partial(map, _line, [told]))
            if command is not None:
                names = {"CID": task.cid, "TAG": task.tag}
                names |= {"VERSION": str(after), "DIGEST": found["digest"]}
                ended = subprocess.run(
                    ["/bin/sh", "-c", command], env=os.environ | names, check=False
                )
                if ended.returncode:
                    options.warn(f"the command ended with exit code {ended.returncode}")
    return Interrupted.exit_code


def warn_if_missing(options: GlobalOptions, client: ControlClient, task: TaskQuery) -> None:
    """Warn if `task` does not exist yet, because the user may have mistyped its name or tag."""
    try:
        client.call("GET", task_path(task.cid), query=task_query_fields(task))
    except GossipcacheError as error:
        options.notify(f"waiting for content: {error.message}")
        options.print_hint(error.hint)


def _line(version: dict[str, Any]) -> str:
    return f"{format_utc(version['at'])}  {version['name']}  {version['digest'] or 'deleted'}"
