"""The keys of nodes, by number."""

from __future__ import annotations

import hashlib
from functools import cache

from gossipcache.model.ids import NodeId
from gossipcache.protocol.signing import Identity


@cache
def identity(number: int) -> Identity:
    """The key of node `number`."""
    return Identity(hashlib.blake2b(b"key %d" % number, digest_size=32).digest())


def node_id(number: int) -> NodeId:
    """The id of node `number`."""
    return identity(number).node_id
