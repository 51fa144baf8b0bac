"""Collect the status of the members, for the console's overview, `status` and `doctor`.

Members are polled only while somebody requests an overview, so an idle cluster sends nothing.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf

import trio
from msgspec.structs import asdict

from gossipcache.dht.membership.member import Member
from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.records.client import RecordClient
from gossipcache.errors import GossipcacheError, QuorumLost
from gossipcache.model.ids import CONFLICT_TAG_PREFIX, NodeId
from gossipcache.model.results import ClusterOverview, ErrorReport, MemberOverview, MemberUsage
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.net.interface import RpcTransport
from gossipcache.node.cluster.copy_problems import describe_missing_copies
from gossipcache.node.cluster.health_checks import MAX_FAILURE_MESSAGE_CHARS
from gossipcache.node.cluster.status import StatusReporter
from gossipcache.protocol.messages.diagnostics import StatusRequest, StatusResponse
from gossipcache.system.concurrency import BackgroundTasks
from gossipcache.system.env import Env
from gossipcache.system.metrics import TRAFFIC_INTERVAL_S

POLL_INTERVAL_S = 1.5
MAX_POLLS_PER_INTERVAL = 128
"""The members of a larger cluster take turns."""
MAX_REPORT_AGE_S = 10.0
RESPONSE_WAIT_S = 1.0
"""A slower response is used for the next overview."""
MAX_RESPONSE_WAIT_S = 2.5
"""The same for a member that is known to be slow. `status` and `doctor` wait only a few seconds."""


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


@dataclass
class StatusPoller:
    """The latest status of each member. All callers share its requests and its rate limit."""

    env: Env
    transport: RpcTransport
    membership: MembershipService
    records: RecordClient
    background: BackgroundTasks
    status: StatusReporter
    _polls: dict[NodeId, _PollState] = field(default_factory=dict)

    async def collect(self, *, schedulers_only: bool = False) -> ClusterOverview:
        """Return the cluster's health and the status of its members, within a second or two."""
        problems = self.status.list_problems()
        polls = await self._poll_members(schedulers_only=schedulers_only)
        # Only schedulers are trusted to report the state of the records.
        reports = [
            poll.status
            for member, poll in polls
            if member.is_scheduler and poll.status and _is_responding(member, poll)
        ]
        degraded = [report for report in reports if report.is_degraded]
        copies = describe_missing_copies([report.missing_copies for report in reports])
        members = [self._describe_member(*item) for item in polls]
        if not schedulers_only:
            members += [
                MemberOverview(item.id, item.name, item.state, is_incompatible=item.is_incompatible)
                for item in self.status.list_unseen_members()
            ]
        return ClusterOverview(
            epoch=max([self.records.epoch_counter, *(report.epoch for report in reports)]),
            degraded=bool(degraded) if reports else None,
            problems=(*self._add_degraded_records(problems, degraded), *copies.losses),
            members=tuple(members),
            traffic_interval_s=TRAFFIC_INTERVAL_S,
            build_problems=self.status.list_build_problems(),
            copy_warnings=copies.warnings,
            entries_without_copy=copies.without_copy_count,
            entries_under_replicated=copies.under_replicated_count,
        )

    def _add_degraded_records(
        self, problems: tuple[ErrorReport, ...], degraded: Sequence[StatusResponse]
    ) -> tuple[ErrorReport, ...]:
        """Add what the schedulers report, unless this node has noticed a lost quorum itself."""
        offline = sorted({node for report in degraded for node in report.offline})
        if not offline or any(problem.code == QuorumLost.code for problem in problems):
            return problems
        return (*problems, self.status.describe_degraded_records(offline))

    async def _poll_members(self, *, schedulers_only: bool) -> list[tuple[Member, _PollState]]:
        """Poll the members that are due, and return what is known after a short wait."""
        members = self.membership.members()
        self._polls = {
            member.node_id: self._polls.get(member.node_id) or _PollState() for member in members
        }
        if schedulers_only:
            me = self.membership.me.node_id  # `status` always shows this machine's cache.
            members = tuple(item for item in members if item.is_scheduler or item.node_id == me)
        polls = [(member, self._polls[member.node_id]) for member in members]
        self._start_polls([member for member in members if member.is_live])
        wait_s = self.transport.round_trips.extend(RESPONSE_WAIT_S, *self._polls)
        with trio.move_on_after(min(wait_s, MAX_RESPONSE_WAIT_S)):
            for _, poll in polls:
                if poll.done is not None and not poll.failure:
                    await poll.done.wait()
        return polls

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
                self.background.start_soon(
                    "a status request", self._poll, member.node_id, poll, poll.done
                )

    async def _poll(self, node: NodeId, poll: _PollState, done: trio.Event) -> None:
        try:
            poll.status = await self.transport.request(
                node, StatusRequest(), StatusResponse, RPC_TIMEOUT_S
            )
            poll.received_at, poll.failure = trio.current_time(), ""
        except GossipcacheError as error:
            poll.failure = error.message[:MAX_FAILURE_MESSAGE_CHARS] or error.code
        finally:
            done.set()

    def _describe_member(self, member: Member, poll: _PollState) -> MemberOverview:
        status = poll.status
        age_s = trio.current_time() - poll.received_at
        down_since = self.membership.down_since(member.node_id)
        return MemberOverview(
            id=member.node_id.hex(),
            name=member.name,
            zone=member.zone,
            state=member.state,
            is_scheduler=member.is_scheduler,
            failure=poll.failure,
            offline_s=None if down_since is None else self.env.wall_time() - down_since,
            usage=None if status is None else _describe_usage(status, age_s),
            disk_fault=member.disk_fault,
            release=member.release,
            build=member.build,
            is_incompatible=self.membership.is_incompatible(member.node_id),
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
        evictable_bytes=status.evictable_bytes,
    )
