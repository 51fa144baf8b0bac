"""Decide in which order to dial the addresses of a node."""

from collections.abc import Iterable

from gossipcache.model.ids import Address, NodeId
from gossipcache.system.env import Interface, Network

RANKING_TTL_S = 60.0
"""How often to forget routes and failures, so that a new or repaired link is used."""


class AddressRanking:
    """Ranks addresses by the local interface that leads to them, and by recent failures.

    Args:
        preferred: The name of an interface that ranks above all others, whatever its speed.
    """

    def __init__(self, network: Network, preferred: str | None) -> None:
        self._network = network
        self._preferred = preferred
        self._interfaces: dict[str, Interface] = {}
        self._failures: set[tuple[NodeId, Address]] = set()
        self._expires_at = 0.0

    def find_interface(self, host: str) -> Interface:
        """Return the local interface that leads to `host`."""
        if host not in self._interfaces:
            self._interfaces[host] = self._network.find_interface(host)
        return self._interfaces[host]

    def record_failure(self, node: NodeId, address: Address) -> None:
        """Rank `address` last for now, because it failed while another one of `node` worked."""
        self._failures.add((node, address))

    def sort(
        self, node: NodeId, addresses: Iterable[Address], now: float, *, by_speed: bool
    ) -> list[Address]:
        """Return the addresses of `node`, best first. Equally good ones keep their order."""
        if now >= self._expires_at:
            self._interfaces.clear()
            self._failures.clear()
            self._expires_at = now + RANKING_TTL_S
        if by_speed:
            addresses = sorted(addresses, key=self._rank_link)
        # The loopback address of another machine leads through an SSH tunnel, which is slow.
        return sorted(
            addresses, key=lambda address: ((node, address) in self._failures, address.is_loopback)
        )

    def _rank_link(self, address: Address) -> tuple[bool, int, bool]:
        interface = self.find_interface(address.host)
        # Of two equally fast links, the one without the default route is probably a direct cable.
        return interface.name != self._preferred, -interface.speed_mbit, interface.has_default_route
