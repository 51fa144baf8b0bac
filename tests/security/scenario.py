"""A harness for simulated clusters in which an admitted member is malicious."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from gossipcache.errors import GossipcacheError
from gossipcache.model.config import Role
from gossipcache.model.ids import NodeId
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.enrollment import PolicyUpdate
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.cluster.machine import SimMachine
from tests.node.harness import run_in_cluster

SIZE = 3000
CID = "index.db"
CONVERGENCE_TIMEOUT_S = 30.0


@dataclass
class AttackScenario:
    """A simulated cluster and the names of its honest machines."""

    world: SimCluster
    honest: list[str] = field(default_factory=list)

    async def start(self, count: int) -> None:
        """Start `count` honest schedulers and wait until they agree on the ring."""
        self.honest = [self.world.add_machine().name for _ in range(count)]
        for name in self.honest:
            await self.world.start(name)
        await self.wait_for_ring(self.honest)

    def add_member(
        self, roles: tuple[Role, ...] | None = ("peer", "scheduler"), prefixes: Sequence[str] = ()
    ) -> SimMachine:
        """Add a machine that claims both roles but was admitted with `roles` (None: not at all)."""
        machine = self.world.add_machine(admitted=roles, prefixes=prefixes)
        machine.claim_all_roles()
        return machine

    async def wait_for_ring(self, names: list[str]) -> None:
        """Wait until the ring of every honest node consists of exactly `names`."""
        wanted = {self.node_id(name) for name in names}
        await self.world.expect_eventually(
            f"{names} are the ring",
            lambda: self.rings() == [wanted],
            within_s=CONVERGENCE_TIMEOUT_S,
        )

    def rings(self) -> list[set[NodeId]]:
        """Return the distinct rings that the honest nodes see."""
        found: list[set[NodeId]] = []
        for name in self.honest:
            members = set(self.world.node(name).services.membership.ring().members)
            if members not in found:
                found.append(members)
        return found

    def node_id(self, name: str) -> NodeId:
        return self.world.machines[name].identity.node_id

    def has_member(self, name: str, of: str) -> bool:
        """Return whether node `name` lists node `of`, in any state."""
        members = self.world.node(name).services.membership.members()
        return self.node_id(of) in [member.node_id for member in members]

    def states(self, of: str) -> set[str]:
        """Return the states in which the honest nodes see node `of`."""
        listed = [
            self.world.node(name).services.membership.get_member(self.node_id(of))
            for name in self.honest
        ]
        return {"unknown" if member is None else member.state for member in listed}

    def metric(self, name: str, **labels: str) -> int:
        """Return a counter summed over the honest nodes."""
        return sum(self.world.node(each).metrics.value(name, **labels) for each in self.honest)

    def policy_numbers(self) -> set[int]:
        """Return the policy numbers in effect on the honest nodes."""
        return {
            self.world.node(name).services.admin.describe_policy().number for name in self.honest
        }

    async def amend_policy(self, on: str, **changes: object) -> PolicyUpdate:
        """Amend the policy on node `on`, wait for it to propagate and return the update."""
        policy = self.world.node(on).services.policy
        await self.world.run_on_node(on, lambda _node: policy.amend_policy(**changes))
        number = self.world.node(on).services.admin.describe_policy().number
        await self.world.expect_eventually(
            "all know the policy",
            lambda: self.policy_numbers() == {number},
            within_s=CONVERGENCE_TIMEOUT_S,
        )
        return policy._build_policy_update()

    async def notify(
        self, attacker: str, message: Message, targets: list[str] | None = None
    ) -> None:
        """Send a crafted notification from the malicious node to the honest nodes."""
        for target in targets or self.honest:
            await self.world.run_on_node(attacker, partial(_notify, self.node_id(target), message))

    async def request(
        self, attacker: str, target: str, message: Message, reply: type[Message]
    ) -> object:
        """Send a crafted request from the malicious node and return the response or error."""
        return await self.world.run_on_node(
            attacker, partial(_request, self.node_id(target), message, reply)
        )


async def _notify(target: NodeId, message: Message, node: SimNode) -> None:
    await node.services.transport.notify(target, message)


async def _request(target: NodeId, message: Message, reply: type[Message], node: SimNode) -> object:
    try:
        return await node.services.transport.request(target, message, reply, 5.0)
    except GossipcacheError as error:
        return error


def run_scenario(test: Callable[[AttackScenario], Awaitable[None]]) -> None:
    """Run `test` on virtual time in an empty simulated cluster."""

    async def main(world: SimCluster) -> None:
        await test(AttackScenario(world))

    run_in_cluster(main, nodes=0)
