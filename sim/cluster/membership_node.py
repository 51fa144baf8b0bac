"""Nodes that only know each other, for clusters of up to thousands."""

from __future__ import annotations

import trio

from gossipcache.model.ids import Address
from gossipcache.node.wiring import NodeServices
from gossipcache.system.env import BoundPort


class MembershipOnlyServices(NodeServices):
    """Runs the membership of a node and its connections, and no other service."""

    async def run(
        self, port: BoundPort | None, address: Address | None, task_status: trio.TaskStatus[None]
    ) -> None:
        """Runs until cancelled. A scheduler is on the ring as soon as it is a member."""
        async with trio.open_nursery() as nursery:
            await self.start_networking(nursery, port, address)
            task_status.started()
            await self._membership.join_attempted.wait()
            self._membership.set_active()
