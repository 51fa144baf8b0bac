"""Run the workload against a cluster while injecting faults, and record the history."""

from __future__ import annotations

import shutil
import time
import traceback
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.faults.checker import check_coverage
from tests.faults.client import RecordingClient
from tests.faults.history import Fault, History, Stopwatch
from tests.faults.injection import FAULT_KINDS, PlannedFault, plan_faults
from tests.faults.testbed import Testbed, open_testbed, sample_resources, wait_for
from tests.faults.workload import Workload

CLIENTS_PER_NODE = 2
SUCCESSES_BETWEEN_FAULTS = 40
CONTEST_TIMEOUT_S = 2.5
"""How long a fault is extended for the writes that race for one name at its end."""
SMALL_PIECES = {"GOSSIPCACHE_TRANSFER_LEAF_SIZE_BYTES": str(256 * 1024)}
"""Small enough that a 1 MB file is downloaded from several parents."""
NO_GRACE_PERIOD = {"GOSSIPCACHE_STORE_REPAIR_GRACE_PERIOD_S": "0"}
"""The next disk is wiped only after the copies on the previous one have been replaced."""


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
    max_fault_s: float = float("inf")
    check_leaks: bool = False
    """Whether to spare every third node from faults, and sample its resources."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Environment variables for the node processes."""


def run_faults(config: RunConfig, directory: Path, log: Callable[[str], None] = print) -> History:
    """Run a cluster in `directory`, and leave only `history.json` and the node logs there."""
    history = History(config.seed)
    scratch = directory / "scratch"
    scratch.mkdir(parents=True)
    environment = SMALL_PIECES | NO_GRACE_PERIOD | dict(config.environment)
    with open_testbed(
        directory, config.nodes, environment, use_namespaces=config.use_namespaces
    ) as testbed:
        try:
            _Run(config, testbed, history, scratch, log).run()
        except (Exception, KeyboardInterrupt):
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
        self._workload = Workload(clients, config.seed, len(clients) / config.actions_per_s)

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
        self._workload.read_final_state()
        history.conflict_copies = self._workload.list_conflict_copies()
        testbed.wait_for_recovery()
        history.patch_metrics = testbed.collect_patch_metrics()
        if not history.patch_metrics.get("patch_bytes_rebuilt"):
            history.incidents.append("no node applied a patch")

    def _inject(self, planned: PlannedFault) -> None:
        kind = FAULT_KINDS[planned.kind]
        victims = [self._testbed.hosts[index] for index in planned.victims]
        names = tuple(host.name for host in victims)
        duration_s = min(planned.duration_s, self._config.max_fault_s)
        # Restarting a victim would otherwise hide that it had already exited.
        self._testbed.wait_for_recovery()
        self._history.patch_metrics = self._testbed.collect_patch_metrics()
        fault = Fault(planned.kind, names, self._stopwatch.elapsed_s(), None, kind.erases_data)
        self._history.faults.append(fault)
        self._log(f"{fault.start_s:6.1f} s  {fault.kind} {' '.join(names)} for {duration_s:.1f} s")
        with kind.inject(self._testbed, victims):
            time.sleep(duration_s)
            for thread in self._workload.contest_name():
                thread.join(CONTEST_TIMEOUT_S / len(self._testbed.hosts))
        self._testbed.wait_for_recovery()
        if kind.erases_data:
            self._workload.follow()
            self._workload.wait_for_repair()
        fault.end_s = self._stopwatch.elapsed_s()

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
