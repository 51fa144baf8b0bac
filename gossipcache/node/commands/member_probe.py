"""Check which of the holders that a listing names can be reached."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial

from gossipcache.dht.membership.service import MembershipService
from gossipcache.model.ids import NodeId
from gossipcache.model.results import HolderProbe
from gossipcache.net.interface import RpcTransport
from gossipcache.node.commands.holder_probe import PROBE_TIMEOUT_S, probe_nodes
from gossipcache.node.copies.locator import CopyLocator
from gossipcache.node.members import Members


@dataclass
class MemberProber:
    """Sorts members into reachable, doubtful and unreachable ones."""

    transport: RpcTransport
    membership: MembershipService
    members: Members
    locator: CopyLocator

    async def probe_members(self, hex_ids: Iterable[str]) -> HolderProbe:
        """Probe each of these nodes. Any may have the only copy of a file, so none is cut short."""
        me = self.members.node_id
        nodes = [NodeId(bytes.fromhex(text)) for text in dict.fromkeys(hex_ids)]
        alive = [node for node in nodes if node != me and self.membership.is_alive(node)]
        probe = partial(
            probe_nodes, self.locator, self.transport, grace_s=PROBE_TIMEOUT_S, spares_slow=False
        )
        causes = {fault.parent: fault.cause for fault in await probe(alive)}
        # A busy machine can miss one probe, and a job would then resume from an older checkpoint.
        silent = [node for node, cause in causes.items() if cause == "silent"]
        failed = causes.keys() - silent
        still_silent = {fault.parent: fault.cause for fault in await probe(silent)}
        is_slow = self.transport.round_trips.is_slow
        late = {node for node, cause in still_silent.items() if cause == "silent" and is_slow(node)}
        reachable = {me, *alive} - failed - (still_silent.keys() - late)
        unreachable = tuple(node.hex() for node in nodes if node not in reachable)
        others = [node for node in alive if node in reachable]
        doubtful = tuple(node.hex() for node in others if node in late or not self._is_sound(node))
        return HolderProbe(me.hex(), unreachable, self.locator.are_announcements_stable(), doubtful)

    def _is_sound(self, node: NodeId) -> bool:
        member = self.membership.get_member(node)
        if member is None or member.state != "alive":
            return False
        return member.is_available or member.disk_fault == "full"  # A full disk can be read.
