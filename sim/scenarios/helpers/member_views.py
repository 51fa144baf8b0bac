"""Inspect one node's view of another member."""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import trio

from gossipcache.dht.membership.member import Member
from sim.cluster.cluster import SimCluster


def get_member(cluster: SimCluster, viewer: str, name: str) -> Member | None:
    """Return `viewer`'s entry for the member `name`, or None if it has none."""
    node_id = cluster.machines[name].identity.node_id
    return cluster.node(viewer).services.membership.get_member(node_id)


def get_member_state(cluster: SimCluster, viewer: str, name: str) -> str:
    """Return `viewer`'s state for `name`: alive, suspect, dead, left or unknown."""
    member = get_member(cluster, viewer, name)
    return "unknown" if member is None else member.state


def is_on_ring(cluster: SimCluster, viewer: str, name: str) -> bool:
    """Return whether `name` is on `viewer`'s hash ring."""
    ring = cluster.node(viewer).services.membership.ring()
    return cluster.machines[name].identity.node_id in ring.members


@asynccontextmanager
async def expect_never_marked_dead(
    cluster: SimCluster, name: str, viewers: Iterable[str]
) -> AsyncIterator[None]:
    """Report a violation if any of `viewers` marks `name` dead while the block runs."""

    async def watch_view(viewer: str) -> None:
        seen = -1
        while True:
            seen = await cluster.node(viewer).services.membership.wait_for_change(seen)
            if get_member_state(cluster, viewer, name) == "dead":
                cluster.report_violation(f"{viewer} marked healthy node {name} as dead")
                return

    async with trio.open_nursery() as nursery:
        for viewer in viewers:
            nursery.start_soon(watch_view, viewer)
        yield
        nursery.cancel_scope.cancel()
