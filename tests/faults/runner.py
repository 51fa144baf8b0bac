"""Run the workload against a cluster while injecting faults, and record the history."""

import shutil
import time
import traceback
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.faults.checker import check_coverage, check_history
from tests.faults.client import RecordingClient
from tests.faults.history import Fault, History, Operation, Stopwatch
from tests.faults.injection import FAULT_KINDS, PlannedFault, plan_faults
from tests.faults.testbed import (
    MAX_SCHEDULERS,
    Testbed,
    open_testbed,
    poll,
    sample_resources,
    wait_for,
)
from tests.faults.workload import MAX_SINGLE_WRITERS, Workload

CLIENTS_PER_NODE = 2
SUCCESSES_BETWEEN_FAULTS = 40
CONTEST_TIMEOUT_S = 2.5
"""How long a fault is extended for the writes that race for one name at its end."""
NOTICE_TIMEOUT_S = 30.0
"""One of two nodes must work alone after this long, or once it has made a provisional write."""
QUIET_PERIOD_S = 10.0
"""A wrong replay can come late, because other holders let the publisher go first."""
CONVERGENCE_TIMEOUT_S = 90.0
RECHECK_INTERVAL_S = 5.0


@dataclass(frozen=True)
class RunConfig:
    """The parameters of a run."""

    seed: int
    faults: tuple[str, ...]
    duration_s: float
    """No fault starts after this time, unless its kind has not been injected yet."""
    nodes: int
    actions_per_s: float
    """The combined rate of all clients, assuming that nodes respond instantly."""
    use_namespaces: bool
    schedulers: int = MAX_SCHEDULERS
    max_fault_s: float = float("inf")
    check_leaks: bool = False
    """Whether to spare every third node from faults, and sample its resources."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Environment variables for the node processes."""


def run_faults(config: RunConfig, directory: Path, log: Callable[[str], None] = print) -> History:
    """Run a cluster in `directory`, and leave only `history.json` and the node logs there."""
    history = History(config.seed, node_count=config.nodes)
    scratch = directory / "scratch"
    scratch.mkdir(parents=True)
    needs = {FAULT_KINDS[kind].needs for kind in config.faults}
    with open_testbed(
        directory,
        config.nodes,
        config.environment,
        use_namespaces=config.use_namespaces,
        use_disks="disks" in needs,
        scheduler_count=config.schedulers,
    ) as testbed:
        if "clock-hook" in needs:
            for host in testbed.hosts:
                host.install_clock_hook(scratch / f"clock-{host.name}")
        try:
            _Run(config, testbed, history, scratch, log).run()
        except Exception, KeyboardInterrupt:
            history.incidents.append(f"the run was aborted:\n{traceback.format_exc()}")
        history.incidents += testbed.find_tracebacks()
        history.save(directory / "history.json")
    shutil.rmtree(scratch, ignore_errors=True)
    # Load a snapshot, because a client that hung returns as soon as its node is killed.
    return History.load(directory / "history.json")


class _Run:
    def __init__(
        self,
        config: RunConfig,
        testbed: Testbed,
        history: History,
        scratch: Path,
        log: Callable[[str], None],
    ) -> None:
        self._config = config
        self._testbed = testbed
        self._history = history
        self._log = log
        self._stopwatch = Stopwatch()
        clients = [
            RecordingClient(host, history, self._stopwatch, scratch)
            for host in testbed.hosts * CLIENTS_PER_NODE
        ]
        thread_count = len(clients) + min(config.nodes, MAX_SINGLE_WRITERS)
        think_time_s = thread_count / config.actions_per_s
        self._workload = Workload(clients, config.seed, think_time_s)

    def run(self) -> None:
        config, testbed, history = self._config, self._testbed, self._history
        spared = testbed.hosts[::3] if config.check_leaks else []
        targets = [index for index, host in enumerate(testbed.hosts) if host not in spared]
        testbed.create_cluster()
        testbed.wait_for_recovery()
        self._workload.follow()
        with self._workload.run_clients(warm_hosts=spared or testbed.hosts[:1]):
            self._wait_for_progress()
            for planned in plan_faults(
                config.seed, config.faults, targets, len(testbed.schedulers)
            ):
                self._inject(planned)
                self._wait_for_progress()
                if spared:
                    history.samples.append(sample_resources(spared))
                has_all_kinds = len(history.faults) >= len(config.faults)
                if has_all_kinds and self._stopwatch.elapsed_s() >= config.duration_s:
                    break
            wait_for(lambda: not check_coverage(history.operations), "every operation to succeed")
        time.sleep(QUIET_PERIOD_S)
        # This comes first, because the final reads would create the missing copies.
        self._check_health()
        self._read_final_state()
        testbed.wait_for_recovery()
        history.patch_metrics = testbed.collect_patch_metrics()
        if not history.patch_metrics.get("patch_bytes_rebuilt"):
            history.incidents.append("no node applied a patch")

    def _inject(self, planned: PlannedFault) -> None:
        kind, now = FAULT_KINDS[planned.kind], self._stopwatch.elapsed_s
        victims = [self._testbed.hosts[index] for index in planned.victims]
        names = tuple(host.name for host in victims)
        duration_s = min(planned.duration_s, self._config.max_fault_s)
        # Restarting a victim would otherwise hide that it had already exited.
        self._testbed.wait_for_recovery()
        self._workload.start_round()
        if kind.effect == "wipe":
            self._workload.wait_for_repair()
        self._history.patch_metrics = self._testbed.collect_patch_metrics()
        fault = Fault(planned.kind, names, now(), effect=kind.effect)
        self._history.faults.append(fault)
        self._log(f"{fault.start_s:6.1f} s  {fault.kind} {' '.join(names)} for {duration_s:.1f} s")
        with kind.inject(self._testbed, victims):
            fault.injected_s = now()
            if kind.is_outage and self._config.nodes == 2:
                self._wait_until_alone(fault)
            time.sleep(duration_s / 2)
            if kind.is_forgotten:
                self._testbed.forget(*victims)
            time.sleep(duration_s / 2)
            self._workload.stop_round()
            for thread in self._workload.contest_name():
                thread.join(CONTEST_TIMEOUT_S / len(self._testbed.hosts))
            fault.healed_s = now()
        self._testbed.wait_for_recovery()
        if kind.effect == "wipe":
            self._workload.follow()
        fault.end_s = now()
        self._workload.read_round()

    def _wait_until_alone(self, fault: Fault) -> None:
        """Wait until the healthy node must have noticed the outage, and has tried to write."""
        operations = self._history.operations
        start = len(operations)

        def list_replaces() -> list[Operation]:
            healthy = (op for op in operations[start:] if op.node not in fault.nodes)
            return [op for op in healthy if op.kind == "replace" and op.end_s is not None]

        poll(lambda: any(op.record_copies == 0 for op in list_replaces()), NOTICE_TIMEOUT_S)
        fault.noticed_s = self._stopwatch.elapsed_s()
        # Healing the fault would rescue a command that was about to time out.
        start = len(operations)
        wait_for(list_replaces, "a replace on the healthy node")

    def _read_final_state(self) -> None:
        """Read every name, and repeat that for those whose violations more time could resolve."""
        deadline = time.monotonic() + CONVERGENCE_TIMEOUT_S
        names = self._workload.list_names()
        while True:
            self._workload.read_final_state(names)
            self._history.conflict_copies = self._workload.read_conflict_copies()
            unsettled = set[str]()
            for violation in check_history(self._history):
                for op in violation.operations:
                    if op.is_final or violation.kind == "lost-write":
                        unsettled.add(op.name)
            if not unsettled or time.monotonic() > deadline:
                return
            names = sorted(unsettled)
            time.sleep(RECHECK_INTERVAL_S)

    def _check_health(self) -> None:
        """Record an incident if copies are still missing, or if `doctor` reports a problem."""
        try:
            self._workload.wait_for_repair()
        except TimeoutError as error:
            self._history.incidents.append(str(error))
        deadline = time.monotonic() + CONVERGENCE_TIMEOUT_S
        for host in self._testbed.hosts:
            failures = host.list_doctor_failures()
            while failures and time.monotonic() < deadline:
                time.sleep(RECHECK_INTERVAL_S)
                failures = host.list_doctor_failures()
            self._history.incidents += failures

    def _wait_for_progress(self) -> None:
        """Wait for a number of successes, so that a slow machine tests as much as a fast one."""
        operations = self._history.operations
        start = len(operations)
        wait_for(
            lambda: (
                sum(op.is_acknowledged for op in operations[start:]) >= SUCCESSES_BETWEEN_FAULTS
            ),
            "operations to succeed",
        )
