"""A short fault-injection run, and tests for the fault schedule."""

from itertools import islice
from pathlib import Path

import pytest

from tests.faults.checker import check_history
from tests.faults.injection import FAULT_KINDS, PlannedFault, plan_faults
from tests.faults.runner import RunConfig, run_faults
from tests.faults.summary import format_summary

SHORT_RUN = RunConfig(
    seed=1,
    faults=("kill", "terminate", "pause"),
    duration_s=0,
    nodes=3,
    actions_per_s=100,
    use_namespaces=False,
    max_fault_s=2,
    # On a loaded machine, a slow node must not look like a partitioned one, which is a different
    # fault. A killed node is still detected within seconds, because its port refuses connections.
    environment={
        "GOSSIPCACHE_SWIM_SUSPICION_FACTOR": "100",
        "GOSSIPCACHE_RECORDS_REQUEST_TIMEOUT_S": "60",
    },
)


@pytest.mark.soak
def test_cluster_stays_consistent_when_nodes_crash(tmp_path: Path) -> None:
    history = run_faults(SHORT_RUN, tmp_path)
    violations = check_history(history)
    print(format_summary(history, violations))
    assert not violations, f"seed {history.seed}; the history and node logs are in {tmp_path}"


def test_schedule_depends_only_on_seed() -> None:
    def plan(seed: int) -> list[PlannedFault]:
        return list(islice(plan_faults(seed, list(FAULT_KINDS), range(7), 5), len(FAULT_KINDS)))

    assert plan(1) == plan(1) != plan(2)
    assert {fault.kind for fault in plan(1)} == set(FAULT_KINDS)
