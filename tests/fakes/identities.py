"""Deterministic node identities, indexed by number."""

import hashlib
from functools import cache

from gossipcache.model.ids import NodeId
from gossipcache.protocol.signing import Identity


@cache
def identity(number: int) -> Identity:
    return Identity(hashlib.blake2b(b"key %d" % number, digest_size=32).digest())


def node_id(number: int) -> NodeId:
    return identity(number).node_id
