"""Tests for the debug log of a download's decisions, and for the pages that quote it."""

import logging
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from gossipcache.daemon.log import HumanFormatter
from gossipcache.model.ids import NodeId
from gossipcache.requests import LimitsChange
from gossipcache.system.decision_log import DecisionLog
from sim.faults.byzantine import LyingParent
from sim.faults.injection.injector import FaultInjector
from sim.faults.process import Pause
from sim.scenarios.helpers.export_faults import export_with_fault
from sim.scenarios.upload_slots import PIECE_BYTES
from tests.node.harness import SimCluster, run_in_cluster

DOCS = Path(__file__).parents[2] / "docs"
LOGGER = "gossipcache.decision"


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture) -> Iterator[pytest.LogCaptureFixture]:
    with caplog.at_level(logging.DEBUG, LOGGER):
        yield caplog


def list_decisions(text: str) -> list[str]:
    return re.findall(r" debug +decision: (.+)", text)


def pop_decisions(log: pytest.LogCaptureFixture) -> list[str]:
    """Return the decisions of all nodes since the last call, as a node writes them."""
    text = "\n".join(map(HumanFormatter().format, log.records))
    log.clear()
    return list_decisions(text)


def sort_parents(line: str) -> str:
    """Remove the order of equally good parents, which depends on their IDs."""
    return re.sub(r"\w+(,\w+)+", lambda names: ",".join(sorted(names[0].split(","))), line)


def test_log_looks_up_no_name_when_level_is_info(caplog: pytest.LogCaptureFixture) -> None:
    def get_name(_node: NodeId) -> str:
        raise AssertionError

    with caplog.at_level(logging.INFO, LOGGER):
        DecisionLog(get_name).log_event("parent lost", parent=(NodeId(bytes(16)),))
    assert not caplog.records


@pytest.mark.slow
def test_log_does_not_grow_with_number_of_pieces(log: pytest.LogCaptureFixture) -> None:
    async def test(world: SimCluster) -> None:
        counts = []
        for piece_count in (4, 400):
            await world.import_content("n0", f"{piece_count}", piece_count * PIECE_BYTES)
            await world.export("n1", f"{piece_count}")
            await trio.sleep(2.0)
            decisions = pop_decisions(log)
            # Whether the scheduler still releases the parents of a finished child is a race.
            counts.append(sum('parents=""' not in line for line in decisions))
        assert counts == [3, 3]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_log_explains_ban_when_parent_sends_corrupt_piece(log: pytest.LogCaptureFixture) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", 80 * PIECE_BYTES)
        await world.export("n1", "model", sync=True)
        await FaultInjector(world).inject(LyingParent(node="n1", for_s=60.0))
        await world.export("n2", "model")
        assert {
            "parent banned name=model parent=n1 reason=damaged",
            "parent dropped name=model parent=n1 reason=damaged",
            "parent banned name=model child=n2 parents=n1 reason=parent_failed",
            "parents assigned name=model child=n2 parents=n0 reason=parent_failed",
        } <= set(pop_decisions(log))

    run_in_cluster(test)


@pytest.mark.slow
def test_log_has_lines_of_troubleshooting_guide(log: pytest.LogCaptureFixture) -> None:
    """Repeat the guide's download: the owner is also the faster parent, and freezes."""

    async def test(world: SimCluster) -> None:
        gpu2, (gpu3, gpu1), _ = await world.find_record_replicas("n0", "model")
        await world.import_content(gpu1, "model", 240 * PIECE_BYTES)
        await world.export(gpu2, "model", sync=True)
        world.node(gpu1).services.limits.update(LimitsChange(upload_rate=3 * PIECE_BYTES))
        log.clear()

        async def freeze(_sources: dict[str, int]) -> None:
            await FaultInjector(world).inject(Pause(node=gpu2, for_s=120.0))

        await export_with_fault(world, gpu3, "model", freeze, timeout_s=100.0)
        guide = (DOCS / "how-to/troubleshoot.md").read_text()
        guide = guide.replace("gpu1", gpu1).replace("gpu2", gpu2).replace("gpu3", gpu3)
        quoted = list_decisions(guide)
        assert quoted
        logged = iter(map(sort_parents, pop_decisions(log)))
        # Each search continues where the previous one ended, so the order is checked too.
        assert [line for line in quoted if sort_parents(line) not in logged] == []

    run_in_cluster(test)
