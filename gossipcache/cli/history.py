"""The `history` command, which shows the recent versions of a task."""

from collections.abc import Iterator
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
from gossipcache.cli.output import format_machine_name, format_table
from gossipcache.model.results import HistoryResult
from gossipcache.model.units import format_utc
from gossipcache.requests import HistoryRequest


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
    options.print_result(result, _format_history(result))


def _format_history(history: HistoryResult) -> Iterator[str]:
    availability = "restorable" if history.is_restorable else "no online machine has it"
    states = {history.current: "current", history.previous: f"previous ({availability})"}
    rows = []
    for item in history.versions:
        state = states.get(item.version, "") if item.digest else "deleted"
        machine = format_machine_name(item.publisher_name, item.publisher)
        rows.append((item.version, format_utc(item.at), machine, state))
    return format_table(("VERSION", "TIME", "MACHINE", "STATE"), rows)
