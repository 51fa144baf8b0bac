"""The `limits` command, which shows and changes the running node's bandwidth limits."""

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
from gossipcache.cli.output import format_fields, format_task_name
from gossipcache.client.api import task_url_path
from gossipcache.model.units import format_size


@click.command("limits", epilog=format_examples("limits --upload-rate 20MiB/s"))
@click.option("-i", "--cid", metavar="NAME", help="Apply the rate limits to this file only.")
@tag_option
@click.option("--upload-rate", type=RATE, help="Upload limit, such as 20MiB/s, or 'none'.")
@click.option("--download-rate", type=RATE, help="Download limit, such as 20MiB/s, or 'none'.")
@click.option("--task-upload-rate", type=RATE, hidden=True, help="Default upload limit per file.")
@click.option(
    "--task-download-rate", type=RATE, hidden=True, help="Default download limit per file."
)
@click.option(
    "--max-uploads",
    type=click.IntRange(1),
    metavar="N",
    hidden=True,
    help="Maximum number of concurrent piece uploads.",
)
@click.option("--reset", is_flag=True, help="With -i, restore the default per-file limits.")
@global_options
@pass_options
def limits_command(options: GlobalOptions, /, cid: str | None, tag: str, **flags: Any) -> None:
    """Show or change bandwidth limits.

    Changes apply immediately, including to running transfers, and last until the node stops. Use
    'gossipcache config set' to make them permanent. Control messages are never throttled.
    """
    reset = flags.pop("reset")
    changes = {name: value for name, value in flags.items() if value is not None}
    client = options.connect()
    if cid is None:
        if reset or tag:
            raise click.UsageError("--reset and --tag require -i NAME")
        method = "PUT" if changes else "GET"
        result = client.call(method, "/v1/limits", body=changes or None)
        for name, value in changes.items():
            command = f"gossipcache config set transfer.{name} {value}"
            options.print_hint(f"run '{command}' to keep this limit after a restart")
    else:
        _check_per_task_flags(changes, reset)
        path = task_url_path(cid, "limits")
        if reset:
            result = client.call("DELETE", path, query={"tag": tag})
        elif changes:
            result = client.call("PUT", path, query={"tag": tag}, body=changes)
        else:
            result = client.call("GET", "/v1/limits")
    options.print_result(result, lambda: _format_limits(result))


def _check_per_task_flags(changes: dict[str, object], reset: bool) -> None:
    for name in changes:
        if name not in ("upload_rate", "download_rate"):
            raise click.UsageError(f"--{name.replace('_', '-')} cannot be combined with -i")
    if changes and reset:
        raise click.UsageError("--reset cannot be combined with a rate")


def _format_limits(limits: dict[str, Any]) -> Iterator[str]:
    fields = []
    for direction in ("upload", "download"):
        total, per_task = limits[f"{direction}_rate"], limits[f"task_{direction}_rate"]
        fields.append((direction, f"{_format_rate(total)} (per file: {_format_rate(per_task)})"))
    running, waiting = limits["uploads_running"], limits["uploads_waiting"]
    fields.append(
        ("upload slots", f"{running} of {limits['max_uploads']} in use, {waiting} queued")
    )
    yield from format_fields(fields)
    for task in limits["tasks"]:
        up, down = _format_rate(task["upload_rate"]), _format_rate(task["download_rate"])
        yield f"{format_task_name(task)}: upload {up}, download {down}"


def _format_rate(rate: int | None) -> str:
    return "unlimited" if rate is None else f"{format_size(rate)}/s"
