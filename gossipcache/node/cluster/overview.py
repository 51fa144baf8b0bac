"""Collect the status of the members, for the console's overview, `node status` and `doctor`.

Members are polled only while somebody requests an overview, so an idle cluster sends nothing.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

import trio
from msgspec.structs import asdict

from gossipcache.dht.membership.member import Member
from gossipcache.errors import GossipcacheError, QuorumLost
from gossipcache.model.ids import NodeId
from gossipcache.model.results import ClusterOverview, JoinFailure, MemberOverview, MemberUsage
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.model.version import __version__
from gossipcache.net.interface import Peer
from gossipcache.node.cluster.health_checks import MAX_FAILURE_MESSAGE_CHARS
from gossipcache.node.content.conflicts import CONFLICT_TAG_PREFIX
from gossipcache.node.context import NodeContext
from gossipcache.protocol.messages.diagnostics import (
    MAX_LISTED_CONFLICTS,
    MAX_OFFLINE_SCHEDULERS,
    MirrorCounts,
    PatchCounts,
    StatusRequest,
    StatusResponse,
)
from gossipcache.protocol.messages.records import TaskName
from gossipcache.system.metrics import TRAFFIC_INTERVAL_S

CONFLICT_NOTICE_DURATION_S = 3600.0
"""How long a node reports a conflict copy."""
POLL_INTERVAL_S = 1.5
MAX_POLLS_PER_INTERVAL = 128
"""The members of a larger cluster take turns."""
MAX_REPORT_AGE_S = 10.0
RESPONSE_WAIT_S = 1.0
"""A slower response is used for the next overview."""


async def handle_status_request(
    services: NodeContext, _peer: Peer, _message: StatusRequest
) -> StatusResponse:
    """Respond with this node's status."""
    records, conflicts = services.records, list_recent_conflicts(services)
    metrics = services.metrics
    return StatusResponse(
        version=__version__,
        store_bytes=services.store.catalog.used_bytes,
        quota_bytes=services.store.quota.limit_bytes,
        disk_free_bytes=await measure_free_disk_bytes(services),
        send_rates=metrics.sent.list_rates(),
        receive_rates=metrics.received.list_rates(),
        conflicts=tuple(conflicts[-MAX_LISTED_CONFLICTS:]),
        conflict_count=len(conflicts),
        epoch=records.epoch_counter,
        is_degraded=records.is_degraded,
        offline=tuple(records.list_offline_members()[:MAX_OFFLINE_SCHEDULERS]),
        mirror=MirrorCounts(
            hits=metrics.value("mirror_downloads", result="hit"),
            misses=metrics.value("mirror_downloads", result="miss"),
            sent_bytes=metrics.value("mirror_sent_bytes"),
            peer_bytes=metrics.value("mirror_sent_bytes", source="peer"),
            origin_bytes=metrics.value("mirror_origin_bytes"),
        ),
        patches=PatchCounts(
            received_bytes=metrics.value("patch_received_bytes"),
            rebuilt_bytes=metrics.value("patch_rebuilt_bytes"),
        ),
    )


async def measure_free_disk_bytes(services: NodeContext) -> int | None:
    """Return the free space on the disk of the node's home, or None if it cannot be read."""
    try:
        return await services.env.workers.run(
            lambda: services.env.disk.free_bytes(services.config.home)
        )
    except OSError:
        return None


def list_recent_conflicts(services: NodeContext) -> list[TaskName]:
    """Return the conflict copies that this node has recently created, oldest first."""
    since = trio.current_time() - CONFLICT_NOTICE_DURATION_S
    return [name for at, name in services.recent_conflicts if at > since]


def describe_degraded_records(services: NodeContext, offline: Sequence[NodeId]) -> JoinFailure:
    """Return the warning that records have no quorum without the `offline` schedulers."""
    names = [services.members.get_name(node) for node in offline]
    return JoinFailure(
        QuorumLost.code,
        "some records have no quorum, so reads may be stale and writes provisional:"
        f" schedulers offline: {', '.join(names)}",
        f"start them, or run 'gossipcache cluster forget {shlex.join(names)}'",
    )


@dataclass
class _PollState:
    started_at: float = -inf
    done: trio.Event | None = None
    status: StatusResponse | None = None
    """The latest response, which is kept when later requests fail."""
    received_at: float = -inf
    failure: str = ""

    @property
    def is_running(self) -> bool:
        return self.done is not None and not self.done.is_set()


class StatusPoller:
    """The latest status of each member. All callers share its requests and its rate limit."""

    def __init__(self, services: NodeContext) -> None:
        self._services = services
        self._polls: dict[NodeId, _PollState] = {}

    async def collect(
        self, problems: Sequence[JoinFailure], *, schedulers_only: bool = False
    ) -> ClusterOverview:
        """Poll the members that are due, and return what is known after a short wait.

        The result includes this node's `problems`, and any degraded records that they omit.
        """
        services = self._services
        members = services.membership.members()
        self._polls = {
            member.node_id: self._polls.get(member.node_id) or _PollState() for member in members
        }
        members = tuple(member for member in members if member.is_scheduler or not schedulers_only)
        polls = [(member, self._polls[member.node_id]) for member in members]
        self._start_polls([member for member in members if member.is_live])
        with trio.move_on_after(RESPONSE_WAIT_S):
            for _, poll in polls:
                if poll.done is not None and not poll.failure:
                    await poll.done.wait()

        # Only schedulers are trusted to report the state of the records.
        reports = [
            poll.status
            for member, poll in polls
            if member.is_scheduler and poll.status and _is_responding(member, poll)
        ]
        degraded = [report for report in reports if report.is_degraded]
        offline = sorted({NodeId(node) for report in degraded for node in report.offline})
        if offline and not any(problem.code == QuorumLost.code for problem in problems):
            problems = [*problems, describe_degraded_records(services, offline)]
        return ClusterOverview(
            epoch=max([services.records.epoch_counter, *(report.epoch for report in reports)]),
            degraded=bool(degraded) if reports else None,
            problems=tuple(problems),
            members=tuple(self._describe_member(*item) for item in polls),
            traffic_interval_s=TRAFFIC_INTERVAL_S,
        )

    def _start_polls(self, members: Sequence[Member]) -> None:
        now, polls = trio.current_time(), self._polls
        busy = {
            node
            for node, poll in polls.items()
            if poll.is_running or now < poll.started_at + POLL_INTERVAL_S
        }
        due = sorted(
            (member for member in members if member.node_id not in busy),
            key=lambda member: polls[member.node_id].started_at,
        )
        # Schedulers do not have to wait for their turn, because the cluster's health is urgent.
        turns = max(0, MAX_POLLS_PER_INTERVAL - len(busy))
        for position, member in enumerate(due):
            if position < turns or member.is_scheduler:
                poll = polls[member.node_id]
                poll.started_at, poll.done = now, trio.Event()
                self._services.background.start_soon(
                    "a status request", self._poll, member.node_id, poll, poll.done
                )

    async def _poll(self, node: NodeId, poll: _PollState, done: trio.Event) -> None:
        try:
            poll.status = await self._services.transport.request(
                node, StatusRequest(), StatusResponse, RPC_TIMEOUT_S
            )
            poll.received_at, poll.failure = trio.current_time(), ""
        except GossipcacheError as error:
            poll.failure = error.message[:MAX_FAILURE_MESSAGE_CHARS] or error.code
        finally:
            done.set()

    def _describe_member(self, member: Member, poll: _PollState) -> MemberOverview:
        services, status = self._services, poll.status
        age_s = trio.current_time() - poll.received_at
        down_since = services.membership.down_since(member.node_id)
        return MemberOverview(
            id=member.node_id.hex(),
            name=member.name,
            zone=member.zone,
            state=member.state,
            is_scheduler=member.is_scheduler,
            failure=poll.failure,
            offline_s=None if down_since is None else services.env.wall_time() - down_since,
            usage=None if status is None else _describe_usage(status, age_s),
        )


def _is_responding(member: Member, poll: _PollState) -> bool:
    # A response from long ago remains while the first request of a new viewer is still running.
    is_recent = trio.current_time() - poll.received_at < MAX_REPORT_AGE_S
    return member.is_live and is_recent and not poll.failure


def _describe_usage(status: StatusResponse, age_s: float) -> MemberUsage:
    return MemberUsage(
        age_s=age_s,
        version=status.version,
        store_bytes=status.store_bytes,
        quota_bytes=status.quota_bytes,
        disk_free_bytes=status.disk_free_bytes,
        send_rates=status.send_rates,
        receive_rates=status.receive_rates,
        conflicts=tuple(
            (name.cid, name.tag)
            for name in status.conflicts
            if name.tag.startswith(CONFLICT_TAG_PREFIX)
        ),
        conflict_count=status.conflict_count,
        mirror=asdict(status.mirror),
        patches=asdict(status.patches),
    )
