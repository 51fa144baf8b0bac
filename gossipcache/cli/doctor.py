"""gossipcache doctor: checks one node, from its key to a round trip of a small file."""

from __future__ import annotations

import os
import secrets
import shutil
import socket
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click

from gossipcache.cli.options import (
    GlobalOptions,
    format_examples,
    global_options,
    pass_options,
    tag_option,
)
from gossipcache.client.api import ControlClient, task_path
from gossipcache.client.autostart import read_settings
from gossipcache.errors import GossipcacheError, IntegrityError, from_os_error
from gossipcache.home.directory import Home
from gossipcache.home.settings import check_exposure
from gossipcache.model.ids import parse_address
from gossipcache.model.units import format_count, format_size, format_time

LOW_DISK_BYTES = 2**30
DIAL_TIMEOUT_S = 3.0
CALL_BACK_TIMEOUT_S = 15.0
MAX_SKEW_S = 60.0
"""Well below the 5 minutes that the protocol allows."""
MAX_FINE = 20
"""If more nodes pass a check, they are not named."""
TRIP_TIMEOUT_S = 15.0
TRIP_BYTES = 64 * 1024
TRIP_TTL_S = 60.0


@click.command("doctor", epilog=format_examples("doctor"))
@click.option(
    "-i", "--cid", help="Also check this task: its copies, and the error of its last export."
)
@tag_option
@click.option("--bundle", metavar="FILE", type=click.Path(path_type=Path),
              help="Also write an archive for a bug report, without secrets.")  # fmt: skip
@global_options
@pass_options
def doctor_command(options: GlobalOptions, cid: str | None, tag: str, bundle: Path | None) -> int:
    """Check the key, the disk, the other members and a round trip. Exit 1 on a failure."""
    findings = list(examine(options.home))
    if cid is not None:
        findings += _task(ControlClient(options.home), cid, tag)
    ok = all(finding.ok for finding in findings)
    value = {"ok": ok, "checks": [asdict(finding) for finding in findings]}
    if bundle is not None:
        from gossipcache.cli.bundle import write_bundle

        write_bundle(options.home, bundle, value)
        options.notify(
            f"wrote {bundle}. It names machines and tasks, and has no keys and no content"
        )
    options.print_result(value, lambda: report_lines(findings))
    return 0 if ok else 1


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check, and the next step after a failure."""

    check: str
    ok: bool
    detail: str
    hint: str = ""


def report_lines(findings: Sequence[Finding]) -> Iterator[str]:
    """A line for each finding. In a large cluster, members without a failure are only counted."""
    counted_kinds = set[str]()
    fine = Counter(finding.check.split()[0] for finding in findings if finding.ok)
    for finding in findings:
        kind = finding.check.split()[0]
        if not finding.ok:
            yield f"FAIL {finding.check}: {finding.detail}."
            if finding.hint:
                yield f"     hint: {finding.hint}"
        elif fine[kind] <= MAX_FINE:
            yield f"ok   {finding.check}: {finding.detail}."
        elif kind not in counted_kinds:
            counted_kinds.add(kind)
            yield f"ok   {kind}: no failure with {fine[kind]} nodes."


def examine(home: Home) -> Iterator[Finding]:
    """Runs all checks that make sense, in order, also after a failure."""
    client = ControlClient(home)
    if not (client.is_listening() and client.uses_system_node):
        yield from _before_start(home)
    node = _run("node", lambda: _node(client))
    yield node
    if node.ok:
        yield _run("limits", lambda: _limits(client))
        yield from _all_of("members", _members(client))
        yield from _all_of("reach", _calls_back(client))
        yield from _all_of("clocks", _clocks(client))
        yield _run("round trip", lambda: _round_trip(client))


def _before_start(home: Home) -> Iterator[Finding]:
    """What a node on `home` needs."""
    for name, check in (
        ("home", _home), ("settings", _settings), ("key", _key), ("disk", _disk),
    ):  # fmt: skip
        yield _run(name, lambda check=check: check(home))  # type: ignore[misc]
    for seed in _seeds(home):
        yield _run(f"seed {seed}", lambda seed=seed: _dial(seed))  # type: ignore[misc]


def _run(name: str, check: Callable[[], str]) -> Finding:
    try:
        return Finding(name, True, check())
    except GossipcacheError as error:
        return Finding(name, False, error.message, error.hint)
    except OSError as error:
        failure = from_os_error(error)
        return Finding(name, False, failure.message, failure.hint or failure.default_hint)


def _all_of(name: str, findings: Iterator[Finding]) -> Iterator[Finding]:
    """The same findings. If an error ends them, it is the last one."""
    try:
        yield from findings
    except GossipcacheError as error:
        yield Finding(name, False, error.message, error.hint)


def _home(home: Home) -> str:
    home.prepare()
    return f"{home.path}, mode 0700"


def _settings(home: Home) -> str:
    cluster = home.read_credentials()
    check_exposure(read_settings(home, {}), in_cluster=cluster is not None)
    return f"cluster {cluster.cluster_id.hex()}" if cluster else "no cluster: loopback only"


def _key(home: Home) -> str:
    home.ensure_node_seed()
    return f"{home.key_path}, mode 0600"


def _disk(home: Home) -> str:
    sample = secrets.token_bytes(TRIP_BYTES)
    with tempfile.TemporaryFile(dir=home.path) as file:
        file.write(sample)
        file.flush()
        os.fsync(file.fileno())
        file.seek(0)
        if file.read() != sample:
            raise IntegrityError("the disk does not give back what was written", "replace it")
    free = shutil.disk_usage(home.path).free
    if free < LOW_DISK_BYTES:
        raise GossipcacheError(
            f"only {format_size(free)} free", "free space, or move the home to another disk"
        )
    return f"writes and reads back, {format_size(free)} free"


def _seeds(home: Home) -> list[str]:
    """The seeds for the next start, besides the members of the last run."""
    try:
        return [str(seed) for seed in read_settings(home, {})["join"]]
    except GossipcacheError:
        return []  # the check of the settings names the mistake


def _node(client: ControlClient) -> str:
    status: dict[str, Any] = client.call("GET", "/v1/status", timeout_s=DIAL_TIMEOUT_S)
    return f"{status['name']} {status['id']} serves, process {status['pid']}"


def _limits(client: ControlClient) -> str:
    low = client.call("GET", "/v1/status", timeout_s=DIAL_TIMEOUT_S)["low_limits"]
    if low:
        named = ", ".join(f"{name} {limit}" for name, limit in low.items())
        raise GossipcacheError(
            f"the program that started the node had lower limits than a node needs ({named})",
            "start the node again from a shell without these limits",
        )
    return "the node has none that hold it back"


def _members(client: ControlClient) -> Iterator[Finding]:
    """Each other member: the state that SWIM shows, and a new connection. Probes go by TCP where
    UDP does not get through, which `_calls_back` finds."""
    own = client.call("GET", "/v1/status", timeout_s=DIAL_TIMEOUT_S)["id"]
    view = client.call("GET", "/v1/members", timeout_s=DIAL_TIMEOUT_S)
    for problem in view["problems"]:
        yield Finding("cluster", False, problem["message"], problem["hint"])
    for member in view["members"]:
        if member["id"] == own or member["state"] == "left":
            continue
        who = f"{member['name']} {member['address']}"
        alive = member["state"] == "alive"
        hint = f"is it down? else let UDP through to {member['address']} in both directions"
        state = f"probes say: {member['state']}"
        yield Finding(f"member {who}", alive, state, "" if alive else hint)
        yield _run(f"tcp {who}", lambda address=member["address"]: _dial(address))  # type: ignore[misc]


def _calls_back(client: ControlClient) -> Iterator[Finding]:
    """Whether other members can reach this node at the address that it gives them."""
    own = client.call("GET", "/v1/status", timeout_s=DIAL_TIMEOUT_S)["listen"]
    for view in client.call("GET", "/v1/reach", timeout_s=CALL_BACK_TIMEOUT_S)["reach"]:
        hint = f"is {own} right (--advertise)? then let TCP and UDP through to it"
        found = "connects" if not view["failure"] else f"cannot connect: {view['failure']}"
        if not view["datagrams"]:
            found += ", its UDP datagrams do not arrive"
        if view["on_request"]:
            found += "; it still gets what this node holds, since this node connects to it"
        ok = not view["failure"] and view["datagrams"]
        yield Finding(f"reached by {view['name']}", ok, f"at {own}: {found}", "" if ok else hint)


def _clocks(client: ControlClient) -> Iterator[Finding]:
    """The clock of each other member. The reader's clock decides what has expired."""
    answer = client.call("GET", "/v1/clocks", timeout_s=DIAL_TIMEOUT_S)
    for view in answer["clocks"]:
        side = "ahead of" if view["skew_s"] > 0 else "behind"
        ok = abs(view["skew_s"]) - view["within_s"] <= MAX_SKEW_S
        detail = f"{abs(view['skew_s']):.1f} s {side} this one (± {view['within_s']:.1f} s)"
        hint = "set both machines' clocks by NTP: a wrong clock ends tasks too early or too late"
        yield Finding(f"clock {view['name']}", ok, detail, "" if ok else hint)


def _task(client: ControlClient, cid: str, tag: str) -> Iterator[Finding]:
    """The record of a task, its holders, and what its last export met."""
    complete = set[str]()

    def stat() -> str:
        found = client.call("GET", task_path(cid), query={"tag": tag}, timeout_s=TRIP_TIMEOUT_S)
        complete.update(holder["node"] for holder in found["holders"] if holder["complete"])
        return f"{format_size(found['size'])}, {found['digest']}"

    yield _run(f"task {cid}", stat)
    path = task_path(cid, "diagnosis")
    try:
        found = client.call("GET", path, query={"tag": tag}, timeout_s=TRIP_TIMEOUT_S)
    except GossipcacheError as error:
        yield Finding("diagnosis", False, error.message, error.hint)
        return
    for node in found["schedulers"]:
        yield _asked("scheduler", node, "answers")
    for node in found["holders"]:
        answer = "has all of it" if node["id"] in complete else "has a part of it"
        yield _asked("content on", node, answer)
    if (failed := found["failed_export"]) is not None:
        detail = f"failed at {format_time(failed['at'], time.time())}: {failed['message']}"
        yield Finding("last export", False, detail, failed["hint"])


def _asked(what: str, node: dict[str, str], answer: str) -> Finding:
    failure, hint = node["failure"], "start this node, or let TCP through to it"
    name = f"{what} {node['name']} {node['address']}"
    return Finding(name, not failure, failure or answer, hint if failure else "")


def _dial(text: str) -> str:
    address = parse_address(text)
    try:
        socket.create_connection((address.host, address.port), DIAL_TIMEOUT_S).close()
    except OSError as error:
        raise GossipcacheError(
            f"cannot connect ({error.strerror or error})", f"let TCP through to {text}"
        ) from error
    return "connects"


def _round_trip(client: ControlClient) -> str:
    sample = secrets.token_bytes(TRIP_BYTES)
    cid = f"gossipcache-doctor-{secrets.token_hex(8)}"
    wanted: dict[str, object] = {"cid": cid, "ttl_s": TRIP_TTL_S, "timeout_s": TRIP_TIMEOUT_S}
    imported = client.upload("/v1/tasks", query=wanted, parts=[sample])
    try:
        limits: dict[str, object] = {"timeout_s": TRIP_TIMEOUT_S}
        if b"".join(client.stream_content(task_path(cid, "content"), query=limits)) != sample:
            raise IntegrityError("the cache gave back other bytes", "run `gossipcache verify`")
    finally:
        client.call("DELETE", task_path(cid), timeout_s=TRIP_TIMEOUT_S)
    replicas = format_count(imported["record_copies"], "replica")
    return f"{format_size(TRIP_BYTES)} in and out, record on {replicas}"
