"""How much the running node may send and receive: limits."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import click

from gossipcache.cli.options import (
    RATE,
    GlobalOptions,
    format_examples,
    global_options,
    pass_options,
    tag_option,
)
from gossipcache.cli.output import (
    format_task_name,
)
from gossipcache.client.api import task_path
from gossipcache.model.units import format_size


@click.command("limits", epilog=format_examples("limits --upload-rate 20MiB/s"))
@click.option("-i", "--cid", help="Limits of this task alone.")
@tag_option
@click.option("--upload-rate", type=RATE, help="What is sent; none: no limit.")
@click.option("--download-rate", type=RATE, help="What is fetched.")
@click.option("--task-upload-rate", type=RATE, help="What is sent of each task by itself.")
@click.option("--task-download-rate", type=RATE, help="What is fetched of each task by itself.")
@click.option("--max-uploads", type=click.IntRange(1), help="Pieces sent at once.")
@click.option("--reset", is_flag=True, help="With -i: what holds for each task holds again.")
@global_options
@pass_options
def limits_command(options: GlobalOptions, /, cid: str | None, tag: str, **wanted: Any) -> None:
    """Show or change how much the running node sends and fetches.

    A change applies immediately, also to running transfers, until the node stops. To keep a limit,
    use `gossipcache config set` instead. Control messages are never throttled.
    """
    reset = wanted.pop("reset")
    given = {name: value for name, value in wanted.items() if value is not None}
    client = options.connect()
    if cid is None:
        if reset or tag:
            raise click.UsageError("--reset and -t are for one task: give -i CID.")
        method = "PUT" if given else "GET"
        result = client.call(method, "/v1/limits", body=given or None)
        for name, value in given.items():
            keep = f"gossipcache config set transfer.{name} {value}"
            options.notify(f"this limit applies until the node stops; to keep it, run `{keep}`")
    else:
        _check_of_task(given, reset)
        path = task_path(cid, "limits")
        if reset:
            result = client.call("DELETE", path, query={"tag": tag})
        elif given:
            result = client.call("PUT", path, query={"tag": tag}, body=given)
        else:
            result = client.call("GET", "/v1/limits")
    options.print_result(result, lambda: _lines(result))


def _check_of_task(given: dict[str, object], reset: bool) -> None:
    for name in given:
        if name not in ("upload_rate", "download_rate"):
            raise click.UsageError(f"--{name.replace('_', '-')} is no limit of one task.")
    if given and reset:
        raise click.UsageError("--reset takes no rates beside it.")


def _lines(found: dict[str, Any]) -> Iterator[str]:
    for way in ("upload", "download"):
        whole, each = found[f"{way}_rate"], found[f"task_{way}_rate"]
        yield f"{way:<8}  {_rate(whole)}, each task {_rate(each)}"
    running, waiting = found["uploads_running"], found["uploads_waiting"]
    yield f"uploads   {running} running, {waiting} waiting, {found['max_uploads']} at most at once"
    for task in found["tasks"]:
        up, down = _rate(task["upload_rate"]), _rate(task["download_rate"])
        yield f"{format_task_name(task)}: upload {up}, download {down}"


def _rate(rate: int | None) -> str:
    return "no limit" if rate is None else f"{format_size(rate)}/s"
