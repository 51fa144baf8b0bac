"""Housekeeping of this node's store: ls, pin, unpin, gc, verify."""

from __future__ import annotations

import time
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
)
from gossipcache.cli.output import format_table, format_task_name
from gossipcache.client.api import task_path, task_query_fields
from gossipcache.errors import IntegrityError, NotPermitted, PartialFailure, from_code
from gossipcache.model.units import format_age, format_count, format_size, format_utc
from gossipcache.requests import TaskQuery


@click.command("ls", epilog=format_examples("ls --all mod"))
@click.option("-a", "--all", "of_all", is_flag=True, help="The tasks of the whole cluster.")
@no_start_option
@global_options
@click.argument("prefix", default="")
@pass_options
def ls_command(options: GlobalOptions, of_all: bool, no_start: bool, prefix: str) -> None:
    """List the tasks of this node, or with --all of the whole cluster.

    With PREFIX, only tasks whose cid begins with it. Exit 7 if so many schedulers are silent that
    tasks can be missing.
    """
    client = options.connect(autostart=not no_start)
    if of_all:
        _show_all(options, client.list_cluster(prefix))
        return
    listed = client.call("GET", "/v1/tasks", query={"prefix": prefix})
    header = ("CID", "TAG", "SIZE", "COMPLETE", "PINNED", "LAST USE", "EXPIRES")
    options.print_result(listed, lambda: format_table(header, map(_row, listed["tasks"])))
    if not listed["tasks"]:
        which = f" whose name begins with {prefix}" if prefix else ""
        options.notify(f"this node has no task{which}; --all looks in the whole cluster")


def _show_all(options: GlobalOptions, listed: dict[str, Any]) -> None:
    header = ("CID", "TAG", "SIZE", "COPIES", "HOLDERS", "AGE", "PUBLISHER")
    now = time.time()
    if not listed["tasks"]:
        options.notify(
            "no node has such a task; `gossipcache members` shows the nodes of the cluster"
        )
    options.print_result(
        listed, lambda: format_table(header, (_row_of_all(one, now) for one in listed["tasks"]))
    )
    if silent := [node["name"] for node in listed["silent"]]:
        raise PartialFailure(
            f"tasks can be missing, since {len(silent)} schedulers do not answer:"
            f" {', '.join(silent)}",
            "see `gossipcache members`, and run this again when they are back",
        )


@click.command("pin", epilog=format_examples("pin model -t v2"))
@task_argument(verifiable=True)
@global_options
@pass_options
def pin_command(options: GlobalOptions, task: TaskQuery) -> None:
    """Never evict this node's copy of a task."""
    _set_pin(options, "PUT", task)


@click.command("unpin", epilog=format_examples("unpin model -t v2"))
@task_argument(verifiable=True)
@global_options
@pass_options
def unpin_command(options: GlobalOptions, task: TaskQuery) -> None:
    """Let this node's copy of a task be evicted again."""
    _set_pin(options, "DELETE", task)


@click.command("gc", epilog=format_examples("gc --dry-run"))
@click.option("--dry-run", is_flag=True, help="Show what would go.")
@global_options
@pass_options
def gc_command(options: GlobalOptions, dry_run: bool) -> None:
    """Remove unused files to free disk space. The last copy in the cluster is kept.

    Also removes your outputs of `Cache.get` whose content is no longer in the store, even if a
    program is using them. On a system-wide node, users other than root can do only this (exit 10).
    """
    from gossipcache.client.arguments import find_checkout_root
    from gossipcache.client.checkout_cache import CheckoutCache, look_up_tasks

    client, verb = options.connect(), "would remove" if dry_run else "removed"
    outputs, look_up = (
        CheckoutCache(find_checkout_root(options.home)),
        partial(look_up_tasks, client),
    )

    def remove_outputs() -> tuple[dict[str, int], str]:
        sizes = [output.size_bytes for output in outputs.remove_orphans(look_up, dry_run=dry_run)]
        line = (
            f"{verb} {format_count(len(sizes), 'output')} of Cache.get, {format_size(sum(sizes))}"
        )
        return {"removed_outputs": len(sizes), "removed_outputs_bytes": sum(sizes)}, line

    try:
        result = client.call("POST", "/v1/gc", body={"dry_run": dry_run})
    except NotPermitted:
        options.notify(remove_outputs()[1])
        raise
    totals, outputs_line = remove_outputs()
    result |= totals
    removed = format_count(len(result["removed"]), "task")
    options.print_result(
        result,
        lambda: [
            f"{verb} {removed}, {format_size(result['freed_bytes'])}",
            f"kept {format_count(result['kept_last_copies'], 'last copy', 'last copies')}",
            outputs_line,
        ],
    )


@click.command("verify", epilog=format_examples("verify model -t v2"))
@task_argument(verifiable=True, optional=True)
@global_options
@pass_options
def verify_command(options: GlobalOptions, task: TaskQuery | None) -> None:
    """Hash one task or all again. Bad pieces are fetched again from other nodes (exit 6)."""
    body = None if task is None else task._asdict()
    result = options.connect().call("POST", "/v1/verify", body=body)
    options.print_result(result, lambda: _verify_lines(result))
    if result["bad"]:
        rotten = sum(len(task["bad"]) for task in result["rotten"])
        repaired = sum(len(task["bad"]) for task in result["rotten"] if task["repaired"])
        lost = [format_task_name(task) for task in result["rotten"] if task["lost"]]
        hint = f"import the right file of {', '.join(lost[:3])} again" if lost else "check the disk"
        raise IntegrityError(
            f"{format_count(rotten, 'piece')} on this node's disk changed after being stored"
            f" ({repaired} repaired from peers, {format_count(len(lost), 'task')} lost)",
            hint,
        )
    if result["unchecked"]:
        first = result["unchecked"][0]
        raise from_code(
            first["code"],
            f"{format_count(len(result['unchecked']), 'task')} could not be checked: {first['cause']}",
            "mend that, then run `gossipcache verify` again",
        )


def _set_pin(options: GlobalOptions, method: str, task: TaskQuery) -> None:
    result = options.connect().call(
        method, task_path(task.cid, "pin"), query=task_query_fields(task)
    )
    state = "pinned" if result["pinned"] else "not pinned"
    options.print_result(result, lambda: [f"{result['cid']}: {state}"])


def _row(task: dict[str, Any]) -> tuple[object, ...]:
    complete = "yes" if task["complete"] else f"{task['pieces_present']}/{task['pieces']}"
    return (
        task["cid"],
        task["tag"] or "-",
        format_size(task["size"]),
        complete,
        "yes" if task["pinned"] else "no",
        _time(task["last_use"]),
        _time(task["expires_at"]),
    )


def _row_of_all(task: dict[str, Any], now: float) -> tuple[object, ...]:
    named = [node["name"] for node in task["holders"]]
    more = task["copies"] - len(named)
    return (
        task["cid"],
        task["tag"] or "-",
        format_size(task["size"]),
        task["copies"],
        (", ".join(named) or "-") + (f" +{more}" if more else ""),
        format_age(now - task["created_at"]),
        task["publisher"]["name"],
    )


def _time(seconds: float | None) -> str:
    return "-" if seconds is None else format_utc(seconds)


def _verify_lines(result: dict[str, Any]) -> list[str]:
    lines = [
        f"checked {format_count(result['checked'], 'task')}, {len(result['rotten'])} with bad pieces"
    ]
    for task in result["rotten"]:
        bad = len(task["bad"])
        end = f", lost: {task['cause']}" if task["lost"] else ""
        lines.append(
            f"{format_task_name(task)}: {bad} bad, {bad if task['repaired'] else 0} repaired{end}"
        )
    lines += [
        f"{format_task_name(task)}: not checked: {task['cause']}" for task in result["unchecked"]
    ]
    return lines
