"""The handlers that inspect and administer the node and its cluster."""

import os
from pathlib import PurePath

from msgspec.structs import replace

from gossipcache import requests
from gossipcache.auth.invites import InviteRole
from gossipcache.daemon.handlers.call import ApiCall
from gossipcache.daemon.handlers.progress_stream import stream_operation
from gossipcache.home.autostart_block import block_autostart
from gossipcache.httpd.exchange import JSON_HEADER
from gossipcache.httpd.ndjson import encode_line
from gossipcache.model import results
from gossipcache.model.ids import parse_address
from gossipcache.model.results import ProgressCallback
from gossipcache.transfer.limits import TransferLimits


async def get_metrics(call: ApiCall, _request: requests.MetricsRequest) -> None:
    accept = call.exchange.request.headers.get("accept", "")
    metrics = await call.node.services.status.collect_metrics()
    body, content_type = metrics.render(accept)
    await call.exchange.respond(200, body, [("content-type", content_type)])


def get_status(call: ApiCall, _request: requests.StatusRequest) -> results.NodeStatus:
    status = call.node.services.status.describe_node()
    return replace(status, pid=os.getpid(), low_limits=dict(call.low_limits))


def get_limits(call: ApiCall, _request: requests.LimitsRequest) -> results.LimitsInfo:
    return _describe_limits(call.node.services.limits)


def change_limits(call: ApiCall, change: requests.LimitsChange) -> results.LimitsInfo:
    """Change the transfer limits until the next restart, and return the new limits."""
    limits = call.node.services.limits
    limits.update(change)
    return _describe_limits(limits)


def _describe_limits(limits: TransferLimits) -> results.LimitsInfo:
    return results.LimitsInfo(limits.upload.rate, limits.download.rate, limits.slots.capacity)


async def get_usage(call: ApiCall, request: requests.UsageRequest) -> results.DiskUsage:
    home = call.home
    checkout_roots: list[PurePath] = [home.checkouts_path, home.checkouts_link_path]
    prefix = None if request.summary else request.prefix
    return await call.node.services.usage.measure_usage(home.path.resolve(), checkout_roots, prefix)


async def drain_node(call: ApiCall, request: requests.DrainRequest) -> None:
    """Drain the node, then stop it."""
    is_drained = False

    async def drain(progress: ProgressCallback) -> results.DrainResult:
        nonlocal is_drained
        result = await call.node.drain(progress, force=request.force, leave=request.leave)
        is_drained = True
        return result

    try:
        await stream_operation(call, drain)
    finally:
        if is_drained:  # Even if the client has disconnected.
            block_autostart(call.home, "it was drained")
            call.stop()


async def stop_node(call: ApiCall, request: requests.StopRequest) -> None:
    unreplicated = (
        await call.node.services.drainer.find_unreplicated()
        if request.report_unreplicated
        else None
    )
    result = results.StopResult(True, unreplicated)
    await call.exchange.respond(200, encode_line(result), [JSON_HEADER])
    call.stop()


async def list_members(call: ApiCall, request: requests.MembersRequest) -> results.MemberList:
    if request.expect is None:
        members = call.node.services.status.list_members()
    else:
        members = await call.node.services.status.wait_for_members(
            request.expect, request.timeout_s
        )
    return results.MemberList(members, call.node.services.status.list_problems())


async def create_invite(call: ApiCall, request: requests.InviteRequest) -> results.InviteInfo:
    addresses = [parse_address(text) for text in request.addresses]
    role = InviteRole[request.role.upper()]
    return await call.node.services.admin.create_invite(
        role, request.ttl_s, addresses, max_uses=request.uses, prefixes=request.write
    )


async def recover(call: ApiCall, request: requests.RecoverRequest) -> results.RecoveryResult:
    return await call.node.services.recovery.recover(
        bytes.fromhex(request.root_key),
        trusted=request.trust,
        without=request.without,
        keep_grants=request.keep_grants,
        readmit_revoked=request.readmit_revoked,
        discard_records=request.discard_records,
    )
