"""gossipcache history and watch: the versions of a task, earlier ones and later ones."""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress
from functools import partial
from typing import Any

import click

from gossipcache.cli import (
    DURATION,
    Shared,
    example,
    no_start_option,
    pass_shared,
    shared_options,
    task_argument,
    tell_if_absent,
)
from gossipcache.client.api import task_path
from gossipcache.errors import Interrupted
from gossipcache.model.units import format_utc
from gossipcache.requests import TaskQuery


@click.command("history", epilog=example("history model"))
@task_argument()
@click.option("--timeout", type=DURATION, default=10.0, help="Give up after this long (0: never).")
@no_start_option
@shared_options
@pass_shared
def history_command(shared: Shared, task: TaskQuery, timeout: float, no_start: bool) -> None:
    """Show the last eight versions of a task: when, who and what."""
    query = {"tag": task.tag, "timeout_s": timeout}
    client = shared.client(may_start=not no_start)
    path = task_path(task.cid, "history")
    found = client.call("GET", path, query=query, timeout_s=timeout or None)
    shared.show(found, lambda: map(_line, found["versions"]))


@click.command("watch", epilog=example("watch model -t latest"))
@task_argument()
@click.option(
    "--exec",
    "command",
    metavar="CMD",
    help="Run this in a shell for each version. It has CID, TAG, VERSION and DIGEST.",
)
@no_start_option
@shared_options
@pass_shared
def watch_command(shared: Shared, task: TaskQuery, command: str | None, no_start: bool) -> int:
    """Print a line for each new content of a task.

    The first line is for the present content. Ctrl-C ends the command.

    If the content changes quickly, some versions are left out. The last one always comes. The task
    need not exist yet.
    """
    client = shared.client(may_start=not no_start)
    tell_if_absent(shared, client, task)
    after = 0
    with suppress(KeyboardInterrupt):  # That is how users end it.
        while True:
            found = client.wait_for_version(task, after)
            after = found["version"]
            told = {"cid": task.cid, "tag": task.tag, **found}
            shared.show(told, partial(map, _line, [told]))
            if command is not None:
                names = {"CID": task.cid, "TAG": task.tag}
                names |= {"VERSION": str(after), "DIGEST": found["digest"]}
                ended = subprocess.run(
                    ["/bin/sh", "-c", command], env=os.environ | names, check=False
                )
                if ended.returncode:
                    shared.say(f"warning: the command ended with exit code {ended.returncode}")
    return Interrupted.exit_code


def _line(version: dict[str, Any]) -> str:
    return f"{format_utc(version['at'])}  {version['name']}  {version['digest'] or 'deleted'}"
