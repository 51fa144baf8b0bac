"""Inject faults in the middle of an export."""

from collections.abc import Awaitable, Callable

import trio

from gossipcache.model.results import ExportResult, Progress
from sim.cluster.cluster import EXPORT_TIMEOUT_S, SimCluster


async def export_with_fault(
    cluster: SimCluster,
    child: str,
    cid: str,
    inject_fault: Callable[[dict[str, int]], Awaitable[None]],
    timeout_s: float = EXPORT_TIMEOUT_S,
) -> ExportResult:
    """Export on `child` and call `inject_fault` once a third of the data has arrived.

    The callback receives the number of bytes downloaded from each source so far.
    """
    one_third_done = trio.Event()
    sources: dict[str, int] = {}

    def watch(progress: Progress) -> None:
        sources.update(progress.sources)
        if progress.done_bytes * 3 > progress.total_bytes > 0 and sources:
            one_third_done.set()

    outcome: list[ExportResult] = []

    async def export() -> None:
        outcome.append(await cluster.export(child, cid, timeout_s=timeout_s, progress=watch))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(export)
        await one_third_done.wait()
        assert not outcome, "the export finished before the fault was injected"
        await inject_fault(sources)
    cluster.metrics["resumed bytes"] = outcome[0].resumed_bytes
    return outcome[0]


def busiest_parent(cluster: SimCluster, sources: dict[str, int]) -> str:
    """Return the name of the machine that supplied the most bytes."""
    return cluster.name_of(max(sources, key=lambda node: (sources[node], node)))
