"""What a handler receives besides its request."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from gossipcache.daemon.snapshots import SnapshotTables
from gossipcache.home.directory import Home
from gossipcache.httpd.exchange import Exchange
from gossipcache.node.node import Node


@dataclass(frozen=True, slots=True)
class ApiCall:
    """The context of one control API request."""

    exchange: Exchange
    query: dict[str, str]
    """The query parameters that belong to the request's type."""
    node: Node
    home: Home
    snapshots: SnapshotTables
    is_admin: bool
    stop: Callable[[], None]
    """Starts a graceful shutdown of the process."""
    low_limits: Mapping[str, int]
    """See `NodeStatus.low_limits`."""
