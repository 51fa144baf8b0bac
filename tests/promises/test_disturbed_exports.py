"""Disturb every kind of export during its download, and check what it leaves (promises 1 and 2).

The table is `KINDS` times `DISTURBANCES`. Each cell has to meet these conditions:

- The command ends. If it fails, it gives a reason that is no bug report.
- After a success, the output is one whole version, and no older than the command.
- After a failure, it is no mix of versions.
- A harmless disturbance does not make it fail. `follow` runs its hook, and takes a later version.
- An output that was moved aside stays as it was. So does one that was put in its place.
- The same command then brings the output up to date, and leaves nothing else behind.
"""

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Barrier, BrokenBarrierError

import pytest

from gossipcache.client.commands.export.outline_source import MAX_COMPARISON_AGE_S
from gossipcache.client.commands.export.plan import Route
from gossipcache.errors import Conflict, NoSpace
from gossipcache.testing import LocalNode, cluster
from tests.e2e.cluster import THROTTLED_RATE, wait_until
from tests.forkserver import PYTHON_MODULE_COMMAND, run_forked
from tests.promises.export_jobs import (
    CHANGED_BYTES,
    LEAF_BYTES,
    Command,
    Job,
    Kind,
    read_files,
    remove,
    write_files,
)
from tests.promises.table import check_cells

FETCHES = {Route.FETCH}
SUPPLIES = {Route.COMPARE, Route.SUPPLY_AND_FETCH}
ASSEMBLES = {Route.COMPARE, Route.ASSEMBLE}

KINDS = {
    "new-file": Kind(routes=FETCHES, is_directory=False, has_old_version=False),
    "file": Kind(routes=SUPPLIES, is_directory=False),
    "new-directory": Kind(routes=FETCHES, has_old_version=False),
    "directory": Kind(routes=SUPPLIES),
    "rewritten-directory": Kind(routes=SUPPLIES, keeps_file=False),
    "patched-directory": Kind(routes=FETCHES, is_patched=True),
    "selection": Kind(routes=ASSEMBLES, include=("weights", "sub")),
    "inner-directory": Kind(routes=ASSEMBLES, inner_path="sub"),
    # A small old file is not compared, until the node says that the name is an inner path.
    "inner-file": Kind(routes=FETCHES | ASSEMBLES, inner_path="weights"),
    "full-disk": Kind(
        routes={Route.REFUSE, *ASSEMBLES}, include=("weights", "sub"), free_bytes=2 * CHANGED_BYTES
    ),
    "follow-file": Kind(routes=SUPPLIES, command="follow", is_directory=False),
    "follow-directory": Kind(routes=SUPPLIES, command="follow"),
    "get-file": Kind(routes=FETCHES, command="get", is_directory=False),
    "get-directory": Kind(routes=FETCHES, command="get"),
}

KNOWN_FAULTS: dict[str, dict[str, str]] = {}
"""By disturbance and kind, why a cell fails."""


# Disturbances


def run_command(node: LocalNode, *words: str) -> None:
    result = run_forked([*PYTHON_MODULE_COMMAND, "gossipcache", "--home", node.home, *words])
    assert result.returncode == 0, result.stderr


def restart(node: LocalNode) -> None:
    node.kill()
    node.start()


def roll_back(job: Job) -> None:
    run_command(job.holder, "rollback", job.name)
    job.current = job.versions[0]


def delete(job: Job) -> None:
    run_command(job.holder, "delete", job.name)
    job.current = None


def locate_logs(job: Job) -> Path:
    """Return a directory that a server keeps in the output, and that `--delete` removes."""
    return job.output / Path("sub/logs").relative_to(job.kind.inner_path)


def edit_kept_file(job: Job) -> None:
    with open(job.output / "kept", "r+b") as file:
        file.write(b"edited")
    # An export trusts a comparison that is younger than this.
    trusted_until = time.time() + MAX_COMPARISON_AGE_S
    wait_until(lambda: time.time() > trusted_until, "the comparison is old")


def put_back(job: Job) -> None:
    """Replace the output with a copy of the first version, as an operator's rollback does."""
    known_good = job.backup.with_name("known-good")
    write_files(known_good, job.kind.select(job.versions[0]))
    if job.kind.has_old_version:
        job.output.rename(job.backup)
    known_good.rename(job.output)


def start_rival(job: Job, name: str | None = None) -> None:
    rival = job.start("get" if job.kind.command == "get" else "export", name)
    wait_until(
        lambda: rival.is_queued or rival.phase is not None or rival.has_finished,
        "the commands overlap",
    )


def export_other_name(job: Job) -> None:
    # The worker has this content, so the later export overtakes the earlier one if it may.
    job.import_version(job.worker, f"{job.name}-other")
    start_rival(job, f"{job.name}-other")


def send_signal(job: Job, signum: int) -> None:
    process = job.commands[-1].process
    os.kill(process.pid, signum)
    wait_until(lambda: process.poll() is not None, "the signal ends the command")


def has_path(kind: Kind) -> bool:
    """Return whether the user names the output. `get` has none until it returns."""
    return kind.command != "get"


def has_old_output(kind: Kind) -> bool:
    return has_path(kind) and kind.has_old_version


def has_old_directory(kind: Kind) -> bool:
    return has_old_output(kind) and kind.is_directory and kind.inner_path != "weights"


def has_kept_file(kind: Kind) -> bool:
    return has_old_directory(kind) and kind.keeps_file and bool(kind.select({"kept": b""}))


@dataclass(frozen=True, kw_only=True)
class Disturbance:
    """What happens to each job, or else once to the holder and the worker of all jobs.

    It must raise if it has nothing to act on. `applies_to` leaves out such kinds.
    """

    prepare: Callable[[Job], object] = lambda job: None
    """Runs before the command starts."""
    of_job: Callable[[Job], object] = lambda job: None
    of_nodes: Callable[[LocalNode, LocalNode], object] = lambda holder, worker: None
    is_harmless: bool = False
    is_conflict: bool = False
    """Whether the command has to fail, and to leave the first version in the output."""
    applies_to: Callable[[Kind], bool] = lambda kind: True


DISTURBANCES = {
    "replace": Disturbance(of_job=Job.publish, is_harmless=True),
    "rollback": Disturbance(of_job=roll_back, is_harmless=True),
    "delete": Disturbance(of_job=delete),
    "delete-local": Disturbance(
        of_job=lambda job: run_command(job.worker, "delete", "--local", job.name)
    ),
    "remove-output": Disturbance(
        of_job=lambda job: remove(job.output), is_harmless=True, applies_to=has_old_output
    ),
    "move-output": Disturbance(
        of_job=lambda job: job.output.rename(job.backup),
        is_harmless=True,
        applies_to=has_old_output,
    ),
    "put-back": Disturbance(of_job=put_back, is_conflict=True, applies_to=has_path),
    "add-file": Disturbance(
        prepare=lambda job: locate_logs(job).mkdir(),
        of_job=lambda job: (locate_logs(job) / "added").write_text("log"),
        is_harmless=True,
        applies_to=has_old_directory,
    ),
    "edit-kept-file": Disturbance(
        of_job=edit_kept_file, is_harmless=True, applies_to=has_kept_file
    ),
    "second-export": Disturbance(of_job=start_rival, is_harmless=True),
    "other-name": Disturbance(of_job=export_other_name, is_harmless=True, applies_to=has_path),
    "interrupt": Disturbance(of_job=partial(send_signal, signum=signal.SIGTERM)),
    "kill": Disturbance(of_job=partial(send_signal, signum=signal.SIGKILL)),
    "gc": Disturbance(
        of_nodes=lambda holder, worker: run_command(worker, "gc", "--all"), is_harmless=True
    ),
    "restart-holder": Disturbance(
        of_nodes=lambda holder, worker: restart(holder), is_harmless=True
    ),
    "restart-own-node": Disturbance(of_nodes=lambda holder, worker: restart(worker)),
}


# One cell


def run_cell(job: Job, disturbance: Disturbance, barriers: Iterator[Barrier]) -> None:
    """Run one cell, in step with the others.

    The three `barriers` throttle the worker, disturb the nodes, and lift the throttle.
    """
    with closing(job):
        try:
            write_old_version(job)
            disturbance.prepare(job)
            next(barriers).wait()
            command = start_download(job)
            next(barriers).wait()
            disturbance.of_job(job)
            assert not command.has_succeeded, "it has finished before its disturbance"
            next(barriers).wait()
        finally:
            for barrier in barriers:  # The other cells go on if this one has failed.
                with suppress(BrokenBarrierError):
                    barrier.wait()
        check_outcome(job, command, disturbance)
        check_recovery(job, command)


def write_old_version(job: Job) -> None:
    job.publish()
    if job.kind.has_old_version:
        job.run()


def start_download(job: Job) -> Command:
    """Publish a new version, and start the command. Return it once content arrives."""
    job.publish()
    routes: set[Route] = set()
    if job.kind.free_bytes is not None:
        refused = job.start(free_bytes=0)
        refused.finish()
        assert refused.process.poll() == NoSpace.exit_code, refused.printed
        assert job.identify(job.read_output()) == 0
        routes = refused.route_log.read_routes()
    command = job.start()
    wait_until(lambda: command.phase is not None or command.has_finished, "the download begins")
    assert not command.has_finished, f"it has finished before its disturbance: {command.printed}"
    assert routes | command.route_log.read_routes() == job.kind.routes
    assert command.phase == ("patch" if job.kind.is_patched else "export")
    return command


def check_outcome(job: Job, command: Command, disturbance: Disturbance) -> None:
    if job.current is None:  # `follow` waits for the name to return, and says so.
        wait_until(lambda: command.has_finished or "warning: " in command.printed, "it gives up")
    overlapping = job.commands[job.commands.index(command) :]
    for each in overlapping:
        if job.current is not None:
            each.finish()
        each.check_no_bug_report()
        assert each.has_succeeded or not disturbance.is_harmless, each.printed
    if job.backup.exists():
        assert job.identify(read_files(job.backup)) == 0, "the backup has changed"

    files = job.read_output()  # The server's own files may stay or go.
    found = job.identify({path: data for path, data in files.items() if "logs/" not in path})
    allowed: list[int | str] = [*range(1, len(job.versions))]
    if disturbance.is_conflict:
        assert command.process.poll() == Conflict.exit_code, command.printed
        allowed = [0]
    elif not command.has_succeeded:
        allowed += [0, "nothing"]
    elif job.current is job.versions[0]:
        allowed += [0]
    assert found in allowed, command.printed


def check_recovery(job: Job, command: Command) -> None:
    if job.kind.command == "follow" and (command.is_running or command.has_succeeded):
        digest = job.publish()
        command.stdin.close()
        wait_until(
            lambda: f"hook {digest}" in command.printed or not command.is_running,
            "it takes a later version",
        )
        assert command.is_running, command.printed
        job.check_up_to_date(command)
        command.process.kill()
    if job.current is None:
        job.publish()
    job.run()
    assert not job.list_litter()


# The table


def test_kinds_reach_every_route() -> None:
    """Each cell checks that it takes the routes of its kind."""
    assert {route for kind in KINDS.values() for route in kind.routes} == set(Route)


@pytest.mark.slow
@pytest.mark.parametrize("name", DISTURBANCES)
def test_export_ends_well_when_disturbed(
    name: str, tmp_path: Path, subtests: pytest.Subtests
) -> None:
    disturbance = DISTURBANCES[name]
    kinds = {row: kind for row, kind in KINDS.items() if disturbance.applies_to(kind)}
    with cluster(2, {"transfer.leaf_size_bytes": LEAF_BYTES}) as (holder, worker):

        def disturb_nodes() -> None:
            disturbance.of_nodes(holder, worker)

        # The downloads share this limit, so they would take minutes. It outlasts a restart.
        throttle = partial(run_command, worker, "config", "set", "transfer.download_rate")
        actions = partial(throttle, THROTTLED_RATE), disturb_nodes, partial(throttle, "1GiB/s")
        barriers = [Barrier(len(kinds), action) for action in actions]
        jobs = [Job(row, kind, tmp_path / row, holder, worker) for row, kind in kinds.items()]
        cells = {job.name: partial(run_cell, job, disturbance, iter(barriers)) for job in jobs}
        check_cells(subtests, cells, KNOWN_FAULTS.get(name))
        for node in (holder, worker):
            assert "Traceback" not in (node.home / "node.log").read_text()
