"""Finds out why a task cannot be had, and makes the error for all verbs."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from math import inf

import trio

from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    TaskNotFound,
    TimedOut,
)
from gossipcache.model.ids import NodeId, TaskId, derive_task_id
from gossipcache.model.units import format_count, format_time
from gossipcache.net.interface import Peer
from gossipcache.node.cluster.health_checks import measure_clock_skew
from gossipcache.node.context import NodeContext, format_task_name, not_found_error
from gossipcache.protocol.manifest import SignedManifest, SignedTombstone
from gossipcache.protocol.messages.diagnostics import (
    MAX_LISTED_TAGS,
    MAX_OFFLINE_COPIES,
    AvailabilityRequest,
    AvailabilityResponse,
    OfflineCopy,
)
from gossipcache.requests import TaskQuery
from gossipcache.schedule.client import HolderInfo
from gossipcache.transfer.download.progress import FaultCause, ParentFault, StallVerdict

_DIGEST = re.compile("[0-9a-f]{64}")
_NAME_AND_TAG = re.compile(r"([\w.-]+)[@:]([\w.-]+)")
REANNOUNCED_S = 4.0
"""After a change of the ring, all holders have announced themselves to the new replicas within this
time."""
ANNOUNCED_S = 5.0
"""A publisher writes the record first, and has announced its copy within this time."""
ASK_HOLDERS_S = 5.0
MAX_NAMED = 16
"""An error names so many holders."""
ASK_CAUSE_S = 1.0
RECORD_TIMEOUT_S = 2.0


# Questions to the replicas


async def handle_ask_cause(
    services: NodeContext,
    lost_holders: Callable[[TaskId], tuple[NodeId, ...]],
    _peer: Peer,
    message: AvailabilityRequest,
) -> AvailabilityResponse:
    """Answers `AvailabilityRequest`. `list_offline_holders`: see `SchedulerServer`."""
    task_id, now = TaskId(message.task_id), services.env.wall_time()
    record = services.records.get_local(task_id)
    manifest = None if record is None or record.manifest is None else record.manifest.manifest
    ends_at = 0 if manifest is None or manifest.expires_at is None else manifest.expires_at
    offline = []
    for node in lost_holders(task_id)[:MAX_OFFLINE_COPIES]:
        member, since = services.membership.get_member(node), services.membership.down_since(node)
        if member is not None and since is not None:
            offline_ms = max(0, int(1000 * (now - since)))
            offline.append(OfflineCopy(node, member.name, str(member.address), offline_ms))
    return AvailabilityResponse(
        tags=services.records.list_local_tags(message.cid)[:MAX_LISTED_TAGS],
        expired_at=ends_at if ends_at <= now else 0,
        offline=tuple(offline),
    )


async def ask_replicas(services: NodeContext, cid: str, tag: str) -> AvailabilityResponse:
    """What all replicas of the task know, merged."""
    task_id = derive_task_id(cid, tag)
    question = AvailabilityRequest(task_id=task_id, cid=cid)
    alive = filter(services.membership.is_alive, services.get_record_replicas(task_id))
    answers = (
        await services.request_all(alive, question, AvailabilityResponse, ASK_CAUSE_S)
    ).values()
    offline = {copy.node_id: copy for answer in answers for copy in answer.offline}
    return AvailabilityResponse(
        tags=tuple(sorted({tag for answer in answers for tag in answer.tags})),
        expired_at=max((answer.expired_at for answer in answers), default=0),
        offline=tuple(offline.values()),
    )


# Tasks without a record


async def why_absent(services: NodeContext, query: TaskQuery) -> GossipcacheError:
    """The error for a task without a record."""
    if _is_cut_off(services):
        return NodeUnreachable(
            f"cannot look up {format_task_name(query.cid, query.tag)}: no other member is online",
            "run 'gossipcache members', then start the other nodes or restart this one with"
            " --join and the address of a member",
        )
    known = await ask_replicas(services, query.cid, query.tag)
    tags = set(known.tags) | {
        stored.signed.manifest.tag
        for stored in services.unexpired_tasks()
        if stored.published and stored.signed.manifest.cid == query.cid
    }
    tags.discard(query.tag)  # This node can still have a task that the cluster has lost.
    if known.expired_at:
        at = format_time(known.expired_at, services.env.wall_time())
        return not_found_error(query, f"it expired at {at}", "import it again")
    if tags == {""}:
        return not_found_error(query, f"{query.cid} has no tag", "omit the tag")
    if named := sorted(tags - {""}):
        what = "tag" if len(named) == 1 else "tags"
        # Users copy this, and another node names the tag.
        hint = f"specify -t {shlex.quote(named[0])}"
        return not_found_error(query, f"{query.cid} has {what} {', '.join(named)}", hint)
    name = f"{query.cid}:{query.tag}"  # As Docker writes it. Here the colon belongs to the cid.
    if query.tag and "" in (await ask_replicas(services, name, "")).tags:
        return not_found_error(query, f"{name} exists without a tag", f"use {name} as the name")
    advice = _advice(query.cid)
    if advice is None and not services.cluster.requires_admission and _is_alone(services):
        return not_found_error(
            query,
            "it is not on this standalone node",
            "run 'gossipcache cluster init' on the machine that has it, then run the printed join"
            " command here; users of one machine can share a system-wide node instead",
        )
    return not_found_error(query, "no such file in the cluster", advice)


def _advice(cid: str) -> str | None:
    """The next step if the user probably took something else for a cid."""
    kind, _, digits = cid.rpartition(":")
    if _DIGEST.fullmatch(cid):
        return f"include the algorithm: sha256:{cid}"
    if kind in ("sha256", "tree"):
        is_whole = _DIGEST.fullmatch(digits) is not None
        return None if is_whole else "use the full digest of 64 lowercase hex digits"
    if set(cid) & set("*?["):
        return "wildcards are not supported; run 'gossipcache ls --all' to list the names"
    if cid.startswith(("/", "./", "../")):
        return "specify a name, not a path; run 'gossipcache ls --all' to list the names"
    if found := _NAME_AND_TAG.fullmatch(cid):
        return f"if {found[2]} is the tag, use {found[1]} -t {found[2]}"
    return None


def deleted(
    services: NodeContext, query: TaskQuery, tombstone: SignedTombstone | None
) -> TaskNotFound:
    """The error for a task that was deleted."""
    if tombstone is None:
        return not_found_error(query, "it was deleted", "import it again")
    at = format_time(tombstone.tombstone.deleted_at, services.env.wall_time())
    who = services.get_member_name(tombstone.signer)
    return not_found_error(query, f"it was deleted by {who} at {at}", "import it again")


def _is_cut_off(services: NodeContext) -> bool:
    """Whether this node expects other members and sees none."""
    others = [one for one in services.membership.members() if one.node_id != services.node_id]
    if any(one.is_live for one in others):
        return False
    return any(one.is_dead for one in others) or not services.membership.joined.is_set()


def is_settled(services: NodeContext) -> bool:
    """Whether all holders have had the time to announce themselves to the current replicas."""
    return services.membership.time_since_change_s > REANNOUNCED_S or _is_alone(services)


def _is_alone(services: NodeContext) -> bool:
    """Whether this node has met no other one, and expects none."""
    return len(services.membership.members()) == 1 and services.membership.joined.is_set()


# Tasks that no node gives


async def is_replaced(services: NodeContext, signed: SignedManifest) -> bool:
    """Whether the record of the task has another manifest now."""
    timeout_s = services.config.records.request_timeout_s
    try:
        standing = await services.records.read_manifest(signed.task_id, timeout_s=timeout_s)
    except TimedOut:
        return False
    return standing is not None and standing.hash != signed.hash


@dataclass(frozen=True, slots=True)
class LostCopy:
    """A copy of a task that cannot be fetched."""

    where: str
    """The node's name and address."""
    why: str
    """Continues a sentence that begins with `where`."""
    is_partial: bool = False
    """The node never had all pieces."""
    is_damaged: bool = False
    is_offline: bool = False
    lasts_s: float = 0.0
    """For at least this long it cannot be fetched. Infinity: a person has to repair something."""


async def judge(
    services: NodeContext,
    signed: SignedManifest,
    faults: Sequence[ParentFault],
    waited_s: float,
    is_over: bool,
) -> StallVerdict:
    """Finds out why a download gets nothing (see `StallDiagnoser`).

    Ends the download early if waiting is useless: the task has other content now, all copies are
    damaged, all their nodes have been offline for as long as a download waits, or nobody has
    announced a copy for some seconds.
    """
    if await is_replaced(services, signed):
        name = format_task_name(signed.manifest.cid, signed.manifest.tag)
        return StallVerdict("", TaskNotFound(f"{name} was replaced", "try again"))
    try:
        holders = await services.announcer.find_holders(signed.task_id, ASK_HOLDERS_S)
    except (NodeUnreachable, TimedOut):
        holders = None
    known = () if holders is None else holders.online
    lost = await lost_copies(services, signed, known, faults)
    if holders is None and not lost:
        lost = [LostCopy("its schedulers", "did not report any copies")]
    limit_s = services.config.transfer.no_progress_timeout_s
    # Partial holders that together have all pieces will give them.
    is_shared = holders is None or (
        holders.has_all_pieces and not any(one.complete for one in known)
    )
    may_be_new = not lost and waited_s < ANNOUNCED_S
    is_lasting = all(copy.lasts_s >= limit_s for copy in lost)
    is_hopeless = is_lasting and not (is_shared or may_be_new)
    waits_for = "; ".join(f"{copy.where} ({copy.why})" for copy in lost) or "a node with a copy"
    is_at_end = is_over or (is_hopeless and is_settled(services))
    return StallVerdict(
        waits_for,
        unavailable(signed.manifest.cid, signed.manifest.tag, lost) if is_at_end else None,
    )


async def lost_copies(
    services: NodeContext,
    signed: SignedManifest,
    holders: Iterable[HolderInfo],
    faults: Sequence[ParentFault] = (),
) -> list[LostCopy]:
    """For each copy that cannot be fetched: the node, and what is wrong."""
    causes = {fault.parent: fault.cause for fault in faults}
    pieces = {info.node_id: info.pieces for info in holders if info.node_id != services.node_id}
    lost = []
    mine = services.store.find(signed.task_id)
    if mine is not None and mine.damaged:
        lost.append(LostCopy("this node", _CAUSES["damaged"], is_damaged=True, lasts_s=inf))
    nodes = list(dict.fromkeys((*pieces, *causes)))
    found: dict[NodeId, LostCopy] = {}

    async def look(node: NodeId) -> None:
        if services.membership.is_alive(node):
            cause = causes.get(node)
            found[node] = await _withheld(services, signed, node, pieces.get(node), cause)
        else:
            found[node] = _offline(services, node)

    # At the same time, since each silent node takes seconds.
    async with trio.open_nursery() as nursery:
        for node in nodes[:MAX_NAMED]:
            nursery.start_soon(look, node)
    lost += [found[node] for node in nodes[:MAX_NAMED]]
    if more := len(nodes) - len(found):
        lost.append(LostCopy(f"{more} more", "did not serve it either"))
    if all(copy.is_partial or copy.is_damaged for copy in lost):
        offline = await offline_copies(services, signed.manifest.cid, signed.manifest.tag)
        publisher = signed.publisher
        if (
            not offline
            and publisher != services.node_id
            and not services.membership.is_alive(publisher)
        ):
            offline = [_offline(services, publisher)]  # It had a copy.
        lost += offline
    return [copy for copy in lost if not copy.is_partial] or lost


def unreachable_copies(services: NodeContext, faults: Iterable[ParentFault]) -> list[LostCopy]:
    """The copies on holders that cannot be reached."""
    return [
        LostCopy(_where(services, fault.parent), _CAUSES[fault.cause])
        if services.membership.is_alive(fault.parent)
        else _offline(services, fault.parent)
        for fault in faults
    ]


async def offline_copies(services: NodeContext, cid: str, tag: str) -> list[LostCopy]:
    """The complete copies on nodes that are offline, as the replicas remember them. Replicas that
    started later remember none."""
    known = await ask_replicas(services, cid, tag)
    now = services.env.wall_time()
    copies = []
    for copy in known.offline:
        offline_s = copy.offline_ms / 1000
        why = f"offline since {format_time(now - offline_s, now)}"
        where = f"{copy.name} {copy.address}"
        copies.append(LostCopy(where, why, is_offline=True, lasts_s=offline_s))
    return copies


async def _withheld(
    services: NodeContext,
    signed: SignedManifest,
    node: NodeId,
    pieces: int | None,
    cause: FaultCause | None,
) -> LostCopy:
    """The copy of a live node. `pieces`: the number of pieces there, if the replicas know."""
    where, total = _where(services, node), signed.manifest.piece_count
    if cause in (None, "missing") and pieces is not None and pieces < total:
        if node != signed.publisher:
            return LostCopy(
                where, f"has {pieces} of {format_count(total, 'piece')}", is_partial=True
            )
        cause = "damaged"  # The publisher's copy was whole once.
    if cause == "damaged":
        return LostCopy(where, _CAUSES[cause], is_damaged=True, lasts_s=inf)
    if cause is not None:
        return LostCopy(where, _CAUSES[cause])
    try:
        await measure_clock_skew(services, node, force_dial=True)
    except NodeUnreachable:
        return LostCopy(where, _CAUSES["unreachable"])
    except GossipcacheError:
        return LostCopy(where, _CAUSES["silent"])
    return LostCopy(where, "has not sent any data yet")


_CAUSES: dict[FaultCause, str] = {
    "unreachable": "is unreachable",
    "silent": "is not responding",
    "broken": "dropped the connection",
    "hostile": "violated the protocol",
    "missing": "no longer has it",
    "damaged": "its copy is corrupt",
    "unreadable": "cannot read its disk",
    "busy": "is busy with other uploads",
}


def unavailable(cid: str, tag: str, lost: Sequence[LostCopy]) -> GossipcacheError:
    """The error for a task that has a record, but no copy that can be fetched."""
    name = format_task_name(cid, tag)
    if not lost:
        return NodeUnreachable(
            f"{name} is unavailable: no member has a copy",
            "start the node that had it, or import it again",
        )
    causes = "; ".join(
        f"{copy.where}: {copy.why}" if copy.is_damaged else f"{copy.where} {copy.why}"
        for copy in lost
    )
    if all(copy.is_damaged for copy in lost):
        return IntegrityError(
            f"all copies of {name} are corrupt ({causes})", "import the original file again"
        )
    if len(lost) == 1 and lost[0].is_offline:
        return NodeUnreachable(
            f"{name} is unavailable: its only copy is on {lost[0].where}, {lost[0].why}",
            "start that node, or import it again",
        )
    return NodeUnreachable(
        f"{name} is unavailable: {causes}",
        "run 'gossipcache doctor' on this node and on those listed",
    )


def _offline(services: NodeContext, node: NodeId) -> LostCopy:
    if services.policy.trust.is_node_revoked(node):
        return LostCopy(_where(services, node), "was revoked", lasts_s=inf)
    since, now = services.membership.down_since(node), services.env.wall_time()
    why = "offline" if since is None else f"offline since {format_time(since, now)}"
    offline_s = 0.0 if since is None else now - since
    return LostCopy(_where(services, node), why, is_offline=True, lasts_s=offline_s)


def _where(services: NodeContext, node: NodeId) -> str:
    member = services.membership.get_member(node)
    return node.hex() if member is None else f"{member.name} {member.address}"
