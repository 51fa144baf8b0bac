"""Probe holders, and end a read early if none responds. An export would wait for one to return."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

import trio

from gossipcache.errors import NodeUnreachable
from gossipcache.model.ids import NodeId
from gossipcache.net.interface import RpcTransport
from gossipcache.node.copies.locator import CopyLocator, get_fault_cause
from gossipcache.system.concurrency import result_or_error, shorten_deadline, unwrap_single_error
from gossipcache.transfer.download.progress import FaultCause, ParentFault

PROBE_TIMEOUT_S = 1.5
"""Short, so that `stat` stays responsive right after a holder has disappeared."""
SHORT_PROBE_DELAY_S = 0.1
"""Long enough that a hit, and most small downloads, need no probe."""
REPEAT_DELAYS_S = (2.0, 5.0)
"""A probe can miss a holder that has just died, above all if that was a scheduler too."""


async def probe_nodes(
    locator: CopyLocator,
    transport: RpcTransport,
    nodes: Sequence[NodeId],
    grace_s: float,
    *,
    has_response: bool = False,
    spares_slow: bool = True,
) -> tuple[ParentFault, ...]:
    """Return the `nodes` that are unreachable.

    After the first response, or at once with `has_response`, the others get only `grace_s` more.
    With `spares_slow`, a silent node is not among them if it is known to be slow.
    """
    if not nodes:
        return ()
    faults: dict[NodeId, FaultCause] = dict.fromkeys(nodes, "silent")

    async def probe(node: NodeId) -> None:
        cause = get_fault_cause(await locator.probe_node(node))
        if cause is None:
            del faults[node]
            shorten_deadline(nursery.cancel_scope, grace_s)
        else:
            faults[node] = cause

    async with trio.open_nursery() as nursery:
        nursery.cancel_scope.deadline = trio.current_time() + PROBE_TIMEOUT_S
        if has_response:
            shorten_deadline(nursery.cancel_scope, grace_s)
        for node in nodes:
            nursery.start_soon(probe, node)
    # The probe is too short for a slow holder. Whether that is alive is left to the gossip.
    for node in filter(transport.round_trips.is_slow, nodes):
        if spares_slow and faults.get(node) == "silent":
            del faults[node]
    now = trio.current_time()
    return tuple(ParentFault(node, cause, now) for node, cause in faults.items())


@asynccontextmanager
async def probe_holders(
    stat: Callable[[], Awaitable[object]], delay_s: float
) -> AsyncIterator[trio.CancelScope]:
    """Abort a block that outlasts `delay_s`, if `stat` then raises `NodeUnreachable`.

    Cancelling the yielded scope stops the probe.
    """
    scope = trio.CancelScope()

    async def probe() -> None:
        if scope.cancel_called:  # A hit has ended before this task began.
            return
        with scope:
            for wait_s in (delay_s, *REPEAT_DELAYS_S):
                await trio.sleep(wait_s)
                # Other errors, such as a timeout, say nothing about the holders.
                outcome = await result_or_error(stat)
                if isinstance(outcome, NodeUnreachable):
                    raise outcome

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(probe)
            yield scope
            scope.cancel()
    except BaseExceptionGroup as group:
        raise unwrap_single_error(group) from None
