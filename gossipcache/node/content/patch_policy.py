"""Decide whether a patch is faster than a download, from measured and configured rates."""

from __future__ import annotations

from functools import partial
from math import inf

from gossipcache.errors import NodeUnreachable
from gossipcache.model.ids import BlobId, NodeId
from gossipcache.net.interface import Peer
from gossipcache.node.context import NodeContext
from gossipcache.protocol.manifest import MAX_PATCHES, SignedManifest
from gossipcache.protocol.messages.transfer import DownloadRateRequest, DownloadRateResponse
from gossipcache.system.concurrency import map_concurrent

APPLIED_BYTES_PER_S = 7e8
"""How fast one core rebuilds, verifies and writes content. Each further patch adds a third."""
MEASURED_RATE_FACTOR = 2
"""We assume that a link is this much faster than measured. One slow download could otherwise make
us patch forever, since only whole downloads are measured."""
ASSUMED_BYTES_PER_S = 1e6
"""The download rate on which timeouts are based, until we have measured one."""
TOLERATED_LOSS_S = 0.05
"""A smaller loss is within the error of our estimates, and the patch still saves bandwidth."""
MAX_POLLED_HOLDERS = 8
POLL_TIMEOUT_S = 0.2
"""A node that takes longer to respond is assumed to have a slow link."""


def is_patch_faster(
    rate: float, size_bytes: int, patch_bytes: int, patch_count: int = 1, encode_s: float = 0.0
) -> bool:
    """Return whether to patch rather than download `size_bytes`, at `rate` bytes per second.

    A rate of 0 stands for an unknown one.
    """
    if not rate:
        return True
    apply_s = size_bytes * (patch_count + 2) / 3 / APPLIED_BYTES_PER_S
    return encode_s + patch_bytes / rate + apply_s <= size_bytes / rate + TOLERATED_LOSS_S


def estimate_download_rate(services: NodeContext, publisher: NodeId) -> float:
    """Return the bytes per second that a download would reach, or 0 if that is unknown."""
    if not services.config.transfer.patches:
        return inf
    measured = MEASURED_RATE_FACTOR * services.downloads.get_measured_rate(publisher)
    return min(measured, services.limits.download.rate or inf)


def estimate_download_time(services: NodeContext, signed: SignedManifest) -> float:
    """Return how many seconds a version would take without patches, as a basis for timeouts.

    This errs on the slow side, whereas `estimate_download_rate` errs on the fast one.
    """
    rate = services.downloads.get_measured_rate(signed.publisher) or ASSUMED_BYTES_PER_S
    rate = min(rate, services.limits.download.rate or inf)
    return signed.manifest.size / rate


async def handle_download_rate_request(
    services: NodeContext, peer: Peer, _request: DownloadRateRequest
) -> DownloadRateResponse:
    rate = estimate_download_rate(services, peer.node_id)
    return DownloadRateResponse(bytes_per_s=None if rate == inf else int(rate))


async def poll_slowest_rate(services: NodeContext, base: SignedManifest) -> float | None:
    """Return the lowest download rate among the nodes that could use a patch from `base`.

    Returns 0 if that rate is unknown, and None if there is no such node.
    """
    try:
        holders = await _find_potential_users(services, base)
    except NodeUnreachable:
        return 0.0
    if not holders:
        return 0.0 if await _may_have_offline_users(services, base) else None
    zone_of = services.membership.zone_of
    holders.sort(key=lambda node: zone_of(node) == zone_of(services.node_id))
    polled, request = holders[:MAX_POLLED_HOLDERS], DownloadRateRequest()
    responses = await services.members.request_all(
        polled, request, DownloadRateResponse, POLL_TIMEOUT_S
    )
    if len(responses) < len(polled):
        return 0.0
    rates = [item.bytes_per_s for item in responses.values() if item.bytes_per_s is not None]
    return min(services.limits.upload.rate or inf, *rates) if rates else None


async def _find_potential_users(services: NodeContext, base: SignedManifest) -> list[NodeId]:
    """Return the other online holders of every version that the new chain could start from."""
    older = [BlobId(patch.base) for patch in base.manifest.patches[: MAX_PATCHES - 1]]
    find_holders = partial(services.announcer.find_holders, base.task_id, POLL_TIMEOUT_S)
    found = await map_concurrent([base.blob_id, *older], find_holders, limit=MAX_PATCHES)
    holders = dict.fromkeys(item.node_id for lookup in found for item in lookup.online)
    return [node for node in holders if node != services.node_id]


async def _may_have_offline_users(services: NodeContext, base: SignedManifest) -> bool:
    if all(services.membership.is_alive(item.node_id) for item in services.membership.members()):
        return False
    # The schedulers remember offline holders of the current version only.
    manifest = base.manifest
    return bool(
        manifest.patches
        or (await services.availability.query_replicas(manifest.cid, manifest.tag)).offline
    )
