"""The caller's part of `status` and `gc`."""

from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from gossipcache import requests
from gossipcache.client.checkouts.cache import CheckoutCache, look_up_tasks
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import Conflict, NodeUnreachable, NotPermitted, TimedOut, UnsupportedVersion
from gossipcache.files.scratch import remove_abandoned_scratch
from gossipcache.model.hints import format_command
from gossipcache.model.ids import derive_task_id
from gossipcache.model.results import (
    CacheSize,
    ClusterOverview,
    ErrorReport,
    GcResult,
    NodeStatus,
    StatusResult,
    TransferInfo,
)
from gossipcache.protocol.builds import find_incompatible_members, find_other_builds
lazy from gossipcache.system.build import compute_build_id, format_build

STATUS_TIMEOUT_S = 5.0
MAX_POLLED_MACHINES = 32
"""In a larger cluster, only the schedulers are asked, because each machine takes a connection."""


def collect_status(client: ControlClient) -> StatusResult:
    """Describe the node and its cluster, leaving out what a slow disk or member holds up."""
    send = partial(client.send, timeout_s=STATUS_TIMEOUT_S)
    node = send(requests.StatusRequest())
    members = send(requests.MembersRequest()).members
    is_large = sum(member.reachable for member in members) > MAX_POLLED_MACHINES
    overview = send(requests.OverviewRequest(schedulers_only=is_large))
    node = replace(node, epoch=overview.epoch, degraded=overview.degraded)
    build_problems = (
        find_outdated_node(client, node),
        find_incompatible_members(members),
        find_other_builds(node.version, node.build, members),
    )
    problems = (*overview.problems, *overview.copy_warnings, *filter(None, build_problems))
    online_names = {member.name for member in members if member.reachable}
    for member in members:
        if not member.reachable and member.name in online_names:
            hint = f"if it was reinstalled, run {format_command('cluster forget', member.id)}"
            problems += (ErrorReport(Conflict.code, f"{member.name} is listed twice", hint),)
    missing = [pin for pin in send(requests.PinsRequest()) if pin.state == "missing"]
    if missing:
        message = f"cannot download the pinned file {missing[0].name!r}: {missing[0].cause}"
        unpin = format_command("unpin", missing[0].name, tag=missing[0].tag)
        hint = f"the node keeps trying; if you no longer need the file, run {unpin}"
        problems += (ErrorReport(NodeUnreachable.code, message, hint),)
    disk = None
    with suppress(TimedOut):
        disk = send(requests.UsageRequest(summary=True))
    transfers: tuple[TransferInfo, ...] = ()
    with suppress(NodeUnreachable, TimedOut):
        transfers = send(requests.TransfersRequest()).transfers
    caches = {node.id: CacheSize(node.store_bytes, node.quota_bytes)} | _get_cache_sizes(overview)
    return StatusResult(node, members, disk, transfers, problems, caches)


def _get_cache_sizes(overview: ClusterOverview) -> dict[str, CacheSize]:
    return {
        member.id: CacheSize(
            store_bytes=usage.store_bytes,
            quota_bytes=usage.quota_bytes,
            kept_bytes=usage.store_bytes - usage.evictable_bytes,
            evictable_bytes=usage.evictable_bytes,
        )
        for member in overview.members
        if (usage := member.usage) is not None and member.state == "alive" and not member.failure
    }


def find_outdated_node(client: ControlClient, node: NodeStatus) -> ErrorReport | None:
    """Return a problem if the local node runs other code than this process."""
    if node.build == compute_build_id():
        return None
    message = (
        f"the node runs {node.version} (build {node.build}), but this command is {format_build()}"
    )
    hint = "run 'gossipcache node restart'"
    if client.uses_system_node:
        hint = "install the same build for both, and restart the system-wide node"
    return ErrorReport(UnsupportedVersion.code, message, hint)


def collect_garbage(
    client: ControlClient, checkouts: CheckoutCache, request: requests.GcRequest
) -> tuple[GcResult, NotPermitted | None]:
    """Free space in the node and among the user's own files.

    The users of a system-wide node may do only the latter, so its refusal is returned as well.
    """
    dry_run = request.dry_run
    scratch_bytes = remove_abandoned_scratch(checkouts.path, dry_run=dry_run)
    removed = set()
    if request.all:
        # These go first, because the node keeps the content that a checkout has hard links to.
        rows = client.send(requests.UsageRequest()).rows
        kept = [row for row in rows if row.pinned or row.reason == "imported"]
        kept_ids = {derive_task_id(row.name, row.tag).hex() for row in kept}
        removed.update(checkouts.remove_all_except(kept_ids, dry_run=dry_run))
    result, refusal = GcResult((), 0, 0, dry_run), None
    try:
        result = client.send(request)
    except NotPermitted as error:
        refusal = error
    removed.update(checkouts.remove_orphans(partial(look_up_tasks, client), dry_run=dry_run))
    result = replace(
        result,
        removed_outputs=len(removed),
        removed_outputs_bytes=sum(checkout.size_bytes for checkout in removed),
        removed_scratch_bytes=scratch_bytes,
    )
    return result, refusal
