"""The names of mirrored content.

They are internal, so clients reach them only through a mirror, which first checks their access. A
name without a tag is shared by all gateways. A peer uses its node id as the tag for what the others
could not verify.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress

import msgspec

from gossipcache.errors import TimedOut
from gossipcache.gateway.frontend import FrontendContext
from gossipcache.model.ids import INTERNAL_PREFIX
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.requests import TaskQuery

MIRROR_PREFIX = f"{INTERNAL_PREFIX}mirror/"

MirrorKey = tuple[str, ...]
"""Identifies a file or a response. Only its hash is stored, so it may contain a secret."""


def build_shared_name(key: MirrorKey) -> TaskQuery:
    return TaskQuery(MIRROR_PREFIX + hashlib.sha256(msgspec.json.encode(key)).hexdigest())


def build_private_name(context: FrontendContext, key: MirrorKey) -> TaskQuery:
    return build_shared_name(key)._replace(tag=context.node.node_id.hex())


def is_trusted_by_others(context: FrontendContext) -> bool:
    """Return whether other gateways accept what this node publishes without verifying it."""
    return context.node.services.policy.trust.is_trusted(context.node.node_id)


async def find_entries(context: FrontendContext, key: MirrorKey) -> list[SignedManifest]:
    """Return what any node has published under the shared name and under our private one."""
    names = [build_shared_name(key)]
    if not is_trusted_by_others(context):
        names.append(build_private_name(context, key))
    found = []
    for name in names:
        with suppress(TimedOut):  # A mirror works without a quorum.
            found.append(await context.objects.find(name))
    return [signed for signed in found if signed is not None]
