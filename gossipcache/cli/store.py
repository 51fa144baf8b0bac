"""Housekeeping of this node's store: ls, pin, unpin, gc, verify."""

from __future__ import annotations

import time
from functools import partial
from typing import Any

import click

from gossipcache.cli import (
    Shared,
    example,
    no_start_option,
    pass_shared,
    shared_options,
    table,
    task_argument,
    task_name,
)
from gossipcache.client.api import task_path, task_query_fields
from gossipcache.errors import IntegrityError, NotPermitted, PartialFailure, from_code
from gossipcache.model.units import counted, format_age, format_size, format_utc
from gossipcache.requests import TaskQuery


@click.command("ls", epilog=example("ls --all mod"))
@click.option("-a", "--all", "of_all", is_flag=True, help="The tasks of the whole cluster.")
@no_start_option
@shared_options
@click.argument("prefix", default="")
@pass_shared
def ls_command(shared: Shared, of_all: bool, no_start: bool, prefix: str) -> None:
    """List the tasks of this node, or with --all of the whole cluster.

    With PREFIX, only tasks whose cid begins with it. Exit 7 if so many schedulers are silent that
    tasks can be missing.
    """
    client = shared.client(may_start=not no_start)
    if of_all:
        _show_all(shared, client.list_cluster(prefix))
        return
    listed = client.call("GET", "/v1/tasks", query={"prefix": prefix})
    header = ("CID", "TAG", "SIZE", "COMPLETE", "PINNED", "LAST USE", "EXPIRES")
    shared.show(listed, lambda: table(header, map(_row, listed["tasks"])))
    if not listed["tasks"]:
        which = f" whose name begins with {prefix}" if prefix else ""
        shared.say(f"this node has no task{which}; --all looks in the whole cluster")


def _show_all(shared: Shared, listed: dict[str, Any]) -> None:
    header = ("CID", "TAG", "SIZE", "COPIES", "HOLDERS", "AGE", "PUBLISHER")
    now = time.time()
    if not listed["tasks"]:
        shared.say("no node has such a task; `gossipcache members` shows the nodes of the cluster")
    shared.show(listed, lambda: table(header, (_row_of_all(one, now) for one in listed["tasks"])))
    if silent := [node["name"] for node in listed["silent"]]:
        raise PartialFailure(
            f"tasks can be missing, since {len(silent)} schedulers do not answer:"
            f" {', '.join(silent)}",
            "see `gossipcache members`, and run this again when they are back",
        )


@click.command("pin", epilog=example("pin model -t v2"))
@task_argument(pinned=True)
@shared_options
@pass_shared
def pin_command(shared: Shared, task: TaskQuery) -> None:
    """Never evict this node's copy of a task."""
    _set_pin(shared, "PUT", task)


@click.command("unpin", epilog=example("unpin model -t v2"))
@task_argument(pinned=True)
@shared_options
@pass_shared
def unpin_command(shared: Shared, task: TaskQuery) -> None:
    """Let this node's copy of a task be evicted again."""
    _set_pin(shared, "DELETE", task)


@click.command("gc", epilog=example("gc --dry-run"))
@click.option("--dry-run", is_flag=True, help="Show what would go.")
@shared_options
@pass_shared
def gc_command(shared: Shared, dry_run: bool) -> None:
    """Remove unused files to free disk space. The last copy in the cluster is kept.

    Also removes your outputs of `Cache.get` whose content is no longer in the store, even if a
    program is using them. On a system-wide node, users other than root can do only this (exit 10).
    """
    from gossipcache.client.arguments import find_checkout_root
    from gossipcache.client.checkout_cache import CheckoutCache, look_up_tasks

    client, verb = shared.client(), "would remove" if dry_run else "removed"
    outputs, look_up = (
        CheckoutCache(find_checkout_root(shared.home)),
        partial(look_up_tasks, client),
    )

    def remove_outputs() -> tuple[dict[str, int], str]:
        sizes = [output.size_bytes for output in outputs.remove_orphans(look_up, dry_run=dry_run)]
        line = f"{verb} {counted(len(sizes), 'output')} of Cache.get, {format_size(sum(sizes))}"
        return {"removed_outputs": len(sizes), "removed_outputs_bytes": sum(sizes)}, line

    try:
        result = client.call("POST", "/v1/gc", body={"dry_run": dry_run})
    except NotPermitted:
        shared.say(remove_outputs()[1])
        raise
    totals, outputs_line = remove_outputs()
    result |= totals
    removed = counted(len(result["removed"]), "task")
    shared.show(
        result,
        lambda: [
            f"{verb} {removed}, {format_size(result['freed_bytes'])}",
            f"kept {counted(result['kept_last_copies'], 'last copy', 'last copies')}",
            outputs_line,
        ],
    )


@click.command("verify", epilog=example("verify model -t v2"))
@task_argument(pinned=True, optional=True)
@shared_options
@pass_shared
def verify_command(shared: Shared, task: TaskQuery | None) -> None:
    """Hash one task or all again. Bad pieces are fetched again from other nodes (exit 6)."""
    body = None if task is None else task._asdict()
    result = shared.client().call("POST", "/v1/verify", body=body)
    shared.show(result, lambda: _verify_lines(result))
    if result["bad"]:
        rotten = sum(len(task["bad"]) for task in result["rotten"])
        repaired = sum(len(task["bad"]) for task in result["rotten"] if task["repaired"])
        lost = [task_name(task) for task in result["rotten"] if task["lost"]]
        hint = f"import the right file of {', '.join(lost[:3])} again" if lost else "check the disk"
        raise IntegrityError(
            f"{counted(rotten, 'piece')} on this node's disk changed after being stored"
            f" ({repaired} repaired from peers, {counted(len(lost), 'task')} lost)",
            hint,
        )
    if result["unchecked"]:
        first = result["unchecked"][0]
        raise from_code(
            first["code"],
            f"{counted(len(result['unchecked']), 'task')} could not be checked: {first['cause']}",
            "mend that, then run `gossipcache verify` again",
        )


def _set_pin(shared: Shared, method: str, task: TaskQuery) -> None:
    result = shared.client().call(method, task_path(task.cid, "pin"), query=task_query_fields(task))
    state = "pinned" if result["pinned"] else "not pinned"
    shared.show(result, lambda: [f"{result['cid']}: {state}"])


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
        f"checked {counted(result['checked'], 'task')}, {len(result['rotten'])} with bad pieces"
    ]
    for task in result["rotten"]:
        bad = len(task["bad"])
        end = f", lost: {task['cause']}" if task["lost"] else ""
        lines.append(
            f"{task_name(task)}: {bad} bad, {bad if task['repaired'] else 0} repaired{end}"
        )
    lines += [f"{task_name(task)}: not checked: {task['cause']}" for task in result["unchecked"]]
    return lines
