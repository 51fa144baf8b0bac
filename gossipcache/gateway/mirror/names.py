"""The names of mirrored content.

They are internal, so clients reach them only through a mirror, which first checks their access.
Only trusted members may write them, and the gateways of all members read them. An untrusted
member keeps what it fetches itself as a private copy, of which no other node learns.
"""

import hashlib
from collections.abc import AsyncIterator

import msgspec
from msgspec.structs import replace

from gossipcache.errors import TimedOut
from gossipcache.gateway.context import FrontendContext
from gossipcache.gateway.objects import CACHE_TTL_S
from gossipcache.model.ids import MIRROR_PREFIX, TaskId
from gossipcache.protocol.manifest import UPSTREAM_KEY, SignedManifest
from gossipcache.requests import ImportRequest, Metadata, TaskQuery
from gossipcache.system.filesystem import Buffer

PRIVATE_TAG = "private"

MirrorKey = tuple[str, ...]
"""Identifies a file or a response. Only its hash is stored, so it may contain a secret.

The exception is the second item of a response's key, which is its upstream name.
"""


def build_mirror_name(key: MirrorKey) -> TaskQuery:
    return TaskQuery(MIRROR_PREFIX + hashlib.sha256(msgspec.json.encode(key)).hexdigest())


async def find_entry(context: FrontendContext, key: MirrorKey) -> SignedManifest | None:
    """Return what a trusted member has published for `key`, or our private copy if not older."""
    name = build_mirror_name(key)
    private = context.objects.find_private(replace(name, tag=PRIVATE_TAG))
    try:
        shared = await context.objects.find(name)
    except TimedOut:
        return private  # A mirror works without a quorum.
    # A recovery may have demoted the publisher since.
    if shared is None or not context.members.is_trusted(shared.publisher):
        return private
    if private is None or shared.manifest.created_at > private.manifest.created_at:
        return shared
    return private


async def store_entry(
    context: FrontendContext,
    key: MirrorKey,
    content: bytes | AsyncIterator[Buffer],
    *,
    upstream: str,
    metadata: Metadata = (),
    spool_key: TaskId | None = None,
) -> None:
    """Publish `content` for `key`, or keep a private copy if this node is not trusted.

    Users see it as a part of `upstream`, which is the name of a model, an image or a bucket.
    """
    cid = build_mirror_name(key).cid
    metadata = (*metadata, (UPSTREAM_KEY, upstream))
    request = ImportRequest(
        None, cid, "", CACHE_TTL_S, replace=True, no_wait=True, retention="cache", metadata=metadata
    )
    if context.trust.is_trusted(context.members.node_id):
        await context.objects.put(request, content, spool_key=spool_key)
    else:
        request = replace(request, tag=PRIVATE_TAG)
        await context.importer.import_private(request, content, spool_key=spool_key)
