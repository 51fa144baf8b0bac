"""Membership-only nodes, for simulating clusters with thousands of members."""

import trio

from gossipcache.node.wiring import NodeServices
from gossipcache.system.env import BoundPort


class MembershipOnlyServices(NodeServices):
    """Node services reduced to networking and membership."""

    async def run(self, port: BoundPort | None, task_status: trio.TaskStatus[None]) -> None:
        """Run until cancelled. Schedulers join the ring immediately after joining the cluster."""
        async with trio.open_nursery() as nursery:
            await self.start_networking(nursery, port)
            task_status.started()
            await self.membership.join_attempted.wait()
            self.membership.mark_active()
