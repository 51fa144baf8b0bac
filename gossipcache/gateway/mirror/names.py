"""The names of mirrored content.

They are internal, so clients reach them only through a mirror, which first checks their access.
Only trusted members may write them, and the gateways of all members read them.
"""

from __future__ import annotations

import hashlib

import msgspec

from gossipcache.errors import TimedOut
from gossipcache.gateway.frontend import FrontendContext
from gossipcache.model.ids import INTERNAL_PREFIX
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.requests import TaskQuery

MIRROR_PREFIX = f"{INTERNAL_PREFIX}mirror/"

MirrorKey = tuple[str, ...]
"""Identifies a file or a response. Only its hash is stored, so it may contain a secret."""


def build_mirror_name(key: MirrorKey) -> TaskQuery:
    return TaskQuery(MIRROR_PREFIX + hashlib.sha256(msgspec.json.encode(key)).hexdigest())


async def find_entry(context: FrontendContext, key: MirrorKey) -> SignedManifest | None:
    """Return what a trusted member has published for `key`."""
    try:
        signed = await context.objects.find(build_mirror_name(key))
    except TimedOut:
        return None  # A mirror works without a quorum.
    # A recovery may have demoted the publisher since.
    if signed is None or not context.members.is_trusted(signed.publisher):
        return None
    return signed
