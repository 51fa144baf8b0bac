"""Choose the addresses that this node announces, and keep them up to date."""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice

import trio

from gossipcache.dht.membership.service import MembershipService
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import MAX_MEMBER_ADDRESSES, Address, NodeId
from gossipcache.net.pool import ConnectionManager
from gossipcache.system.env import BoundPort

_log = logging.getLogger(__name__)

ADDRESS_POLL_INTERVAL_S = 2.0
"""How often to check whether this machine's address has changed."""
MAX_ROUTE_LOOKUPS = 16


@dataclass
class AddressWatcher:
    """Follows this machine's addresses as its network changes."""

    config: NodeConfig
    node_id: NodeId
    pool: ConnectionManager
    membership: MembershipService
    list_other_live_members: Callable[[], list[NodeId]]

    def choose_addresses(
        self, port: BoundPort, remote_hosts: Iterable[str], current: str
    ) -> tuple[Address, tuple[str, ...]]:
        """Return the primary address and the alternate hosts to announce."""
        if self.config.advertise is not None:
            return self.config.advertise, ()
        hosts = port.list_hosts(remote_hosts, current)[:MAX_MEMBER_ADDRESSES]
        if self.config.is_temporary and "scheduler" in self.config.roles:
            # On each of the sender's hosts, this address leads to it through ssh.
            hosts = list(dict.fromkeys((*hosts[: MAX_MEMBER_ADDRESSES - 1], "127.0.0.1")))
        host, *alternates = hosts
        return Address(host, port.address.port), tuple(alternates)

    async def run(self, port: BoundPort) -> None:
        """Notify the other members when this machine's addresses change."""
        while True:
            await trio.sleep(ADDRESS_POLL_INTERVAL_S)
            old = [address.host for address in self.membership.me.addresses]
            nodes = [node for node in self.membership.schedulers() if node != self.node_id]
            nodes = nodes or self.list_other_live_members()
            remote_hosts = filter(None, map(self.pool.get_remote_host, nodes))
            address, alternates = self.choose_addresses(
                port, islice(remote_hosts, MAX_ROUTE_LOOKUPS), old[0]
            )
            new = [address.host, *alternates]
            if new != old:
                _log.warning("addresses changed from %s to %s", ", ".join(old), ", ".join(new))
                for host in old:
                    if host not in new:
                        self.pool.on_local_address_lost(host)
                self.membership.update_address(address, alternates)
