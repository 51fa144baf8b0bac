"""The `doctor` command, which checks a node's configuration, disk and connectivity."""

import hashlib
import os
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace

import click

from gossipcache.cli.options import GlobalOptions, format_examples, global_options, request_options
from gossipcache.cli.output import adapt_to_shell, format_record_health
from gossipcache.client.commands.maintenance import find_outdated_node
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NotPermitted,
    explain_process_limits,
    normalize_error,
)
from gossipcache.home.config_file import read_settings
from gossipcache.home.directory import Home
from gossipcache.home.identity import ensure_node_key_seed, read_credentials
from gossipcache.home.settings import check_network_settings
from gossipcache.model.hints import format_command
from gossipcache.model.ids import format_task_name, list_parent_names, parse_address
from gossipcache.model.results import NodeStatus, ProbedNode
from gossipcache.model.units import format_size, format_time
from gossipcache.protocol.builds import find_incompatible_members, find_other_builds
from gossipcache.requests import (
    NAME_FLAGS,
    ClocksRequest,
    ContentRequest,
    DeleteRequest,
    DiagnosisRequest,
    ImportRequest,
    MembersRequest,
    OverviewRequest,
    PathsRequest,
    ReachabilityRequest,
    StatRequest,
    StatusRequest,
    TaskQuery,
)

MIN_FREE_DISK_BYTES = 2**30
CHECK_TIMEOUT_S = 3.0
INBOUND_CHECK_TIMEOUT_S = 15.0
PATH_CHECK_TIMEOUT_S = 15.0
MAX_CLOCK_SKEW_S = 60.0
"""Warn well before the skew reaches the protocol's limit of 5 minutes."""
MAX_LISTED_PASSING_CHECKS = 20
"""Above this many passing checks of one kind, the report shows only their count."""
ROUND_TRIP_TIMEOUT_S = 15.0
DISK_TIMEOUT_S = 10.0
_SYNC_SCRIPT = "import os, sys, tempfile; os.fsync(tempfile.TemporaryFile(dir=sys.argv[1]))"
TEST_FILE_BYTES = 64 * 1024
TEST_FILE_TTL_S = 60.0


@click.command("doctor", epilog=format_examples("doctor"))
@click.option(
    *NAME_FLAGS.split(),
    "cid",
    metavar="NAME",
    help="Also check this file's copies and its last failed export.",
)
@request_options(TaskQuery, "tag")
@global_options
def doctor_command(options: GlobalOptions, cid: str | None, tag: str) -> int:
    """Diagnose problems with this node.

    Checks the configuration, the disk, connectivity to other members and their clocks, then imports
    and exports a test file. The exit code is 1 if any check fails, or a file is lost for good.
    """
    findings = list(run_checks(options.home))
    if cid is not None:
        diagnosis = _diagnose_task(ControlClient(options.home), TaskQuery(cid, tag))
        findings += _convert_errors_to_findings("diagnosis", diagnosis)
    findings = [
        replace(finding, hint=adapt_to_shell(finding.hint, options.home_path))
        for finding in findings
    ]
    ok = all(finding.ok for finding in findings)
    value = {"ok": ok, "checks": [asdict(finding) for finding in findings]}
    options.print_result(value, format_report(findings))
    return 0 if ok else 1


@dataclass(frozen=True, slots=True)
class DoctorFinding:
    """The outcome of one check, with a hint if it failed. A pass with a hint is a warning."""

    check: str
    ok: bool
    detail: str
    hint: str = ""


def format_report(findings: Sequence[DoctorFinding]) -> Iterator[str]:
    """Yield the lines of the report, summarizing the passing checks of a large cluster."""
    summarized_kinds = set[str]()
    passes_by_kind = Counter(finding.check.split()[0] for finding in findings if finding.ok)
    for finding in findings:
        kind = finding.check.split()[0]
        if finding.hint or not finding.ok:
            yield f"{'warn' if finding.ok else 'FAIL'} {finding.check}: {finding.detail}"
            if finding.hint:
                yield f"     hint: {finding.hint}"
        elif passes_by_kind[kind] <= MAX_LISTED_PASSING_CHECKS:
            yield f"ok   {finding.check}: {finding.detail}"
        elif kind not in summarized_kinds:
            summarized_kinds.add(kind)
            yield f"ok   {kind}: {passes_by_kind[kind]} nodes passed"


def run_checks(home: Home) -> Iterator[DoctorFinding]:
    """Run every applicable check in order, continuing after failures."""
    client = ControlClient(home)
    is_disk_hung = _is_disk_hung(home)
    if is_disk_hung:
        yield DoctorFinding(
            "disk", False, f"the disk of {home.path} is hung", "check the system log"
        )
    elif not (client.is_node_listening() and client.uses_system_node):
        yield from _run_offline_checks(home)
    node = _run_check("node", _check_node_running, client)
    yield node
    if node.ok:
        yield from _convert_errors_to_findings("build", _check_builds(client))
        yield _run_check("limits", _check_resource_limits, client)
        # A write makes the schedulers notice a faulty disk, which the next check then names.
        if not is_disk_hung:
            yield _run_check("round trip", _check_import_and_export, client)
        yield from _convert_errors_to_findings("cluster", _check_cluster(client))
        yield from _convert_errors_to_findings("names", _check_names(client))
        yield from _convert_errors_to_findings("members", _check_members(client))
        yield from _convert_errors_to_findings("reach", _check_inbound_connectivity(client))
        yield from _convert_errors_to_findings("clocks", _check_clocks(client))
        # This comes last, because a lost message blocks its connection for the other checks.
        yield from _convert_errors_to_findings("transfer", _check_paths(client))


def _run_offline_checks(home: Home) -> Iterator[DoctorFinding]:
    """Run the checks that do not need a running node."""
    yield _run_check("home", _check_home, home)
    yield _run_check("settings", _check_settings, home)
    yield _run_check("key", _check_node_key, home)
    yield from _check_recovery_key(home)
    yield _run_check("disk", _check_disk, home)
    for seed in _read_configured_seeds(home):
        yield _run_check(f"seed {seed}", _check_tcp_connection, seed)


def _run_check[*Args](name: str, check: Callable[[*Args], str], *args: *Args) -> DoctorFinding:
    try:
        return DoctorFinding(name, True, check(*args))
    except (GossipcacheError, OSError) as error:
        failure = normalize_error(error)
        return DoctorFinding(name, False, failure.message, failure.hint)


def _convert_errors_to_findings(
    name: str, findings: Iterator[DoctorFinding]
) -> Iterator[DoctorFinding]:
    """Yield `findings`, and report any error that they raise as a failed check."""
    try:
        yield from findings
    except GossipcacheError as error:
        yield DoctorFinding(name, False, error.message, error.hint)


def _check_home(home: Home) -> str:
    home.prepare()
    return f"{home.path}, mode 0700"


def _check_settings(home: Home) -> str:
    cluster = read_credentials(home)
    check_network_settings(read_settings(home, {}), in_cluster=cluster is not None)
    return f"cluster {cluster.cluster_id.hex()}" if cluster else "no cluster"


def _check_node_key(home: Home) -> str:
    ensure_node_key_seed(home)
    return f"{home.key_path}, mode 0600"


def _check_recovery_key(home: Home) -> Iterator[DoctorFinding]:
    if os.path.exists(home.recovery_link_path):
        yield DoctorFinding(
            "recovery key",
            True,
            f"{home.recovery_link_path.resolve()} is still on this machine",
            "move it to a safe place; whoever steals it can take over the cluster for good",
        )


def _is_disk_hung(home: Home) -> bool:
    """Write from a child process, because a process that waits for a hung disk cannot exit."""
    command = [sys.executable, "-I", "-c", _SYNC_SCRIPT, str(home.path)]
    with explain_process_limits():
        child = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    with suppress(subprocess.TimeoutExpired):
        child.wait(DISK_TIMEOUT_S)
    return child.returncode is None


def _check_disk(home: Home) -> str:
    sample = secrets.token_bytes(TEST_FILE_BYTES)
    with tempfile.TemporaryFile(dir=home.path) as file:
        file.write(sample)
        file.flush()
        os.fsync(file.fileno())
        file.seek(0)
        if file.read() != sample:
            raise IntegrityError("data read back differs from data written", "replace the disk")
    free = shutil.disk_usage(home.path).free
    if free < MIN_FREE_DISK_BYTES:
        raise GossipcacheError(
            f"only {format_size(free)} free",
            "free up space, or move the home directory to another disk",
        )
    return f"writable, {format_size(free)} free"


def _read_configured_seeds(home: Home) -> list[str]:
    try:
        return [str(seed) for seed in read_settings(home, {})["join"]]
    except GossipcacheError:
        return []  # The settings check reports this error.


def _fetch_status(client: ControlClient) -> NodeStatus:
    return client.send(StatusRequest(), timeout_s=CHECK_TIMEOUT_S)


def _check_node_running(client: ControlClient) -> str:
    status = _fetch_status(client)
    return f"{status.name} ({status.id}) is running, pid {status.pid}"


def _check_builds(client: ControlClient) -> Iterator[DoctorFinding]:
    """Compare the builds of this command, its node and the other members."""
    node = _fetch_status(client)
    members = client.send(MembersRequest(), timeout_s=CHECK_TIMEOUT_S).members
    for problem in (find_outdated_node(client, node), find_incompatible_members(members)):
        if problem is not None:
            yield DoctorFinding("build", False, problem.message, problem.hint)
    # Compatible builds work together, so this is no failure.
    warning = find_other_builds(node.version, node.build, members)
    if warning is not None:
        yield DoctorFinding("build", True, warning.message, warning.hint)


def _check_resource_limits(client: ControlClient) -> str:
    low_limits = _fetch_status(client).low_limits
    if low_limits:
        description = ", ".join(f"{name} {limit}" for name, limit in low_limits.items())
        raise GossipcacheError(
            f"the node inherited resource limits that are too low: {description}",
            "run 'gossipcache node restart' from a shell without these limits",
        )
    return "resource limits are sufficient"


def _check_cluster(client: ControlClient) -> Iterator[DoctorFinding]:
    """Report the node's problems, and the state of the records according to the schedulers."""
    overview = client.send(OverviewRequest(schedulers_only=True), timeout_s=CHECK_TIMEOUT_S)
    for problem in overview.problems:
        yield DoctorFinding("cluster", False, problem.message, problem.hint)
    # A machine that is merely off, or a cluster with fewer machines than copies, has lost nothing.
    for warning in overview.copy_warnings:
        yield DoctorFinding("copies", True, warning.message, warning.hint)
    if overview.degraded is not False:
        hint = "run 'gossipcache members' to check for offline machines"
        yield DoctorFinding("records", False, format_record_health(overview), hint)


def _check_names(client: ControlClient) -> Iterator[DoctorFinding]:
    """Warn of each name that lies inside a directory, and so hides the file at that path."""
    directories = set[tuple[str, str]]()
    for page in client.iter_cluster_task_pages():
        for entry in page.entries:  # They are sorted, so a directory precedes the names inside it.
            parents = list_parent_names(entry.name) if directories else []
            enclosing = [name for name in parents if (name, entry.tag) in directories]
            if enclosing:
                yield DoctorFinding(
                    f"name {format_task_name(entry.name, entry.tag)}",
                    True,
                    f"it hides that path in the directory {enclosing[0]!r}",
                    "move it out of the directory, or run"
                    f" {format_command('delete', entry.name, tag=entry.tag)}",
                )
            if entry.kind == "tree":
                directories.add((entry.name, entry.tag))


def _check_members(client: ControlClient) -> Iterator[DoctorFinding]:
    """Check each other member's SWIM state, and open a TCP connection to it.

    Probes fall back to TCP, so `alive` does not prove that UDP works.
    `_check_inbound_connectivity` tests that.
    """
    local_id = _fetch_status(client).id
    view = client.send(MembersRequest(), timeout_s=CHECK_TIMEOUT_S)
    own = {text for m in view.members if m.id == local_id for text in m.addresses}
    for member in view.members:
        if member.id == local_id or member.state == "left" or member.is_incompatible:
            continue
        label = f"{member.name} {member.address}"
        alive = member.state == "alive"
        hint = (
            f"check that it is running, and allow UDP to and from {member.address};"
            f" if it is gone or was reinstalled, run 'gossipcache cluster forget {member.id}'"
        )
        yield DoctorFinding(f"member {label}", alive, member.state, "" if alive else hint)
        # An address that we share with the member, such as that of docker0, leads back to us.
        alternates = [text for text in member.addresses[1:] if text not in own]
        yield _run_check(f"tcp {label}", _check_tcp_connection, member.address, *alternates)


def _check_inbound_connectivity(client: ControlClient) -> Iterator[DoctorFinding]:
    """Check that other members can reach this node at its advertised address."""
    local_address = _fetch_status(client).listen
    for view in client.send(ReachabilityRequest(), timeout_s=INBOUND_CHECK_TIMEOUT_S):
        hint = f"allow TCP and UDP to {local_address}, or correct the address with --advertise"
        detail = f"cannot connect: {view.failure}" if view.failure else "connected"
        if not view.datagrams:
            detail += ", UDP is blocked"
        if view.on_request:
            detail += "; it can still download from this node over a reverse connection"
        ok = not view.failure and view.datagrams
        yield DoctorFinding(
            f"reached by {view.name}", ok, f"at {local_address}: {detail}", "" if ok else hint
        )


def _check_clocks(client: ControlClient) -> Iterator[DoctorFinding]:
    """Check the clock skew of each other member, because expiry depends on the reader's clock."""
    for view in client.send(ClocksRequest(), timeout_s=CHECK_TIMEOUT_S):
        side = "ahead of" if view.skew_s > 0 else "behind"
        ok = abs(view.skew_s) - view.within_s <= MAX_CLOCK_SKEW_S
        detail = f"{abs(view.skew_s):.1f} s {side} this node (± {view.within_s:.1f} s)"
        hint = "synchronize both clocks with NTP, or files will expire too early or too late"
        yield DoctorFinding(f"clock {view.name}", ok, detail, "" if ok else hint)


def _check_paths(client: ControlClient) -> Iterator[DoctorFinding]:
    """Check that full-size packets reach other members, which a TCP connect does not prove."""
    for view in client.send(PathsRequest(), timeout_s=PATH_CHECK_TIMEOUT_S):
        name, host = f"transfer {view.name}", parse_address(view.address).host
        if view.ok:
            yield DoctorFinding(name, True, "large packets pass in both directions")
            continue
        yield DoctorFinding(
            name,
            False,
            f"TCP connects to {host}, but large messages time out; unless that node is frozen, the"
            " path is an MTU black hole",
            f"find the largest SIZE for which 'ping -M do -s SIZE {host}' works, then run"
            " 'ip link set DEVICE mtu SIZE' on this machine",
        )


def _diagnose_task(client: ControlClient, task: TaskQuery) -> Iterator[DoctorFinding]:
    """Check a task's record, its schedulers and holders, and its last export."""
    states = dict[str, str]()

    def stat() -> str:
        found = client.send(StatRequest(task), timeout_s=ROUND_TRIP_TIMEOUT_S)
        for holder in found.holders:
            if holder.complete:
                states[holder.node] = "complete copy"
            elif holder.size is not None:
                states[holder.node] = f"{format_size(holder.size)} of it"
        return f"{format_size(found.size)}, {found.digest}"

    yield _run_check(f"entry {task.cid}", stat)
    response = client.send(DiagnosisRequest(task), timeout_s=ROUND_TRIP_TIMEOUT_S)
    for node in response.schedulers:
        yield _build_reachability_finding("scheduler", node, "reachable")
    for node in response.holders:
        yield _build_reachability_finding("content on", node, states.get(node.id, "partial copy"))
    failed = response.failed_export
    if failed is not None:
        detail = f"failed at {format_time(failed.at, time.time())}: {failed.message}"
        yield DoctorFinding("last export", False, detail, failed.hint)


def _build_reachability_finding(role: str, node: ProbedNode, success_detail: str) -> DoctorFinding:
    failure, hint = node.failure, "start that node, or allow TCP connections to it"
    name = f"{role} {node.name} {node.address}"
    return DoctorFinding(name, not failure, failure or success_detail, hint if failure else "")


def _check_tcp_connection(text: str, *alternates: str) -> str:
    address = parse_address(text)
    try:
        socket.create_connection((address.host, address.port), CHECK_TIMEOUT_S).close()
    except OSError as error:
        for alternate in alternates:
            with suppress(GossipcacheError):
                return f"{_check_tcp_connection(alternate)} at {alternate}"
        raise GossipcacheError(
            f"cannot connect: {error.strerror or error}", f"allow TCP connections to {text}"
        ) from error
    return "connected"


def _check_import_and_export(client: ControlClient) -> str:
    sample = secrets.token_bytes(TEST_FILE_BYTES)
    # Any member that may write at all may write a digest name.
    task = TaskQuery(f"sha256:{hashlib.sha256(sample).hexdigest()}")
    request = ImportRequest(cid=task.cid, ttl_s=TEST_FILE_TTL_S, timeout_s=ROUND_TRIP_TIMEOUT_S)
    try:
        client.upload(request, [sample])
    except NotPermitted as error:
        return f"skipped ({error.message})"
    try:
        content = client.stream_content(ContentRequest(task, timeout_s=ROUND_TRIP_TIMEOUT_S))
        if b"".join(content) != sample:
            raise IntegrityError("the exported test file is corrupt", "run 'gossipcache verify'")
    finally:
        client.send(DeleteRequest(task), timeout_s=ROUND_TRIP_TIMEOUT_S)
    return f"imported and exported {format_size(TEST_FILE_BYTES)}"
