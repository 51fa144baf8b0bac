"""Decide whether a patch is faster than a download, from measured and configured rates."""

from __future__ import annotations

from math import inf

from gossipcache.model.ids import NodeId, TaskId
from gossipcache.net.interface import Peer
from gossipcache.node.context import NodeContext
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.transfer import DownloadRateRequest, DownloadRateResponse
from gossipcache.system.concurrency import result_or_error

APPLIED_BYTES_PER_S = 7e8
"""How fast one core rebuilds, verifies and writes content. Each further patch adds a third."""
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


def estimate_download_rate(services: NodeContext, task_id: TaskId, publisher: NodeId) -> float:
    """Return the bytes per second that a download would reach, or 0 if that is unknown."""
    if not services.config.transfer.patches:
        return inf
    measured = services.downloads.get_measured_rate(publisher)
    return min(measured, services.limits.download.get_lowest_rate(task_id))


async def handle_download_rate_request(
    services: NodeContext, peer: Peer, request: DownloadRateRequest
) -> DownloadRateResponse:
    rate = estimate_download_rate(services, TaskId(request.task_id), peer.node_id)
    return DownloadRateResponse(bytes_per_s=None if rate == inf else int(rate))


async def poll_slowest_rate(services: NodeContext, base: SignedManifest) -> float | None:
    """Return the lowest download rate among the other holders of `base`, or 0 if it is unknown.

    Returns None if no node could use a patch.
    """
    task_id, zone_of = base.task_id, services.membership.zone_of
    found = await result_or_error(
        lambda: services.announcer.find_holders(task_id, POLL_TIMEOUT_S, base.blob_id)
    )
    if isinstance(found, Exception):
        return 0.0
    holders = [item.node_id for item in found.online if item.node_id != services.node_id]
    if not holders:
        return None
    holders.sort(key=lambda node: zone_of(node) == zone_of(services.node_id))
    polled, request = holders[:MAX_POLLED_HOLDERS], DownloadRateRequest(task_id=task_id)
    responses = await services.request_all(polled, request, DownloadRateResponse, POLL_TIMEOUT_S)
    if len(responses) < len(polled):
        return 0.0
    rates = [item.bytes_per_s for item in responses.values() if item.bytes_per_s is not None]
    return min(services.limits.upload.get_lowest_rate(task_id), *rates) if rates else None
