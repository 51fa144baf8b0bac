"""What nodes see of a member."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import trio

from gossipcache.dht.membership.member import Member
from sim.cluster.cluster import SimCluster


def member_on(world: SimCluster, viewer: str, name: str) -> Member | None:
    """What a node knows of another machine's."""
    node_id = world.machines[name].identity.node_id
    return world.node(viewer).services.membership.get_member(node_id)


def state_on(world: SimCluster, viewer: str, name: str) -> str:
    """`alive`, `suspect`, `dead`, `left` or `unknown`."""
    member = member_on(world, viewer, name)
    return "unknown" if member is None else member.state


def owns_keys(world: SimCluster, viewer: str, name: str) -> bool:
    """Whether a machine's node stands on the ring of another."""
    ring = world.node(viewer).services.membership.ring()
    return world.machines[name].identity.node_id in ring.members


@asynccontextmanager
async def never_dead(world: SimCluster, name: str, viewers: Iterable[str]) -> AsyncIterator[None]:
    """While the block runs, none of `viewers` holds `name` for dead, not for a moment."""

    async def look(viewer: str) -> None:
        seen = -1
        while True:
            seen = await world.node(viewer).services.membership.wait_for_change(seen)
            if state_on(world, viewer, name) == "dead":
                world.report_violation(f"{viewer} holds {name} for dead, which is well")
                return

    async with trio.open_nursery() as nursery:
        for viewer in viewers:
            nursery.start_soon(look, viewer)
        yield
        nursery.cancel_scope.cancel()
