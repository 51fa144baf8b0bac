"""Report this node's state, and its view of the members and the ring."""

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, cast, get_args

import trio
from msgspec.structs import replace

from gossipcache.auth.trust import TrustStore
from gossipcache.dht.membership.member import SavedMember
from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.server import RecordServer
from gossipcache.errors import (
    Conflict,
    EntryUnknown,
    NoSpace,
    QuorumLost,
    TimedOut,
)
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.model.results import ErrorReport, MemberInfo, NodeStatus, RingResult, RingShare
from gossipcache.model.units import format_count, format_truncated_list
from gossipcache.model.version import __version__
from gossipcache.model.warnings import NO_QUORUM_WARNING, OFFLINE_CAUSE
from gossipcache.net.interface import Peer
from gossipcache.node.members import Members
from gossipcache.protocol.builds import find_incompatible_members, find_other_builds
from gossipcache.protocol.messages.diagnostics import (
    MAX_AWAITED_MACHINES,
    MAX_LISTED_CONFLICTS,
    MAX_OFFLINE_SCHEDULERS,
    MirrorCounts,
    MissingCopies,
    PatchCounts,
    StatusRequest,
    StatusResponse,
)
from gossipcache.protocol.messages.membership import MemberState
from gossipcache.protocol.messages.records import TaskName
from gossipcache.requests import TaskQuery
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.download.manager import DownloadManager
from gossipcache.transfer.limits import TransferLimits
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.link_meter import LinkMeter
from gossipcache.transfer.store.quota import SpaceQuota

ROOM_WAIT_S = 0.5
"""A slower measurement serves the next request, because an overview waits only for a second."""
SHARD_REVIEW_WAIT_S = 0.3
"""Likewise for the shards that lack copies."""
METRICS_WAIT_S = 2.0


@dataclass
class StatusReporter:
    """Describes this node to its users, to Prometheus and to the other members."""

    env: Env
    config: NodeConfig
    metrics: Metrics
    trust: TrustStore
    membership: MembershipService
    members: Members
    records: RecordClient
    record_server: RecordServer
    catalog: Catalog
    quota: SpaceQuota
    link_meter: LinkMeter
    downloads: DownloadManager
    limits: TransferLimits
    list_recent_conflicts: Callable[[], list[TaskName]]
    replay_failures: Mapping[TaskId, str]
    report_missing_copies: Callable[[float], Awaitable[MissingCopies]]
    """See `LossReporter`."""
    measure_evictable_bytes: Callable[[float], Awaitable[int]]
    """See `RoomMeter`."""
    _started_at: float = field(default_factory=trio.current_time)
    _was_ready: bool = False

    def list_members(self) -> tuple[MemberInfo, ...]:
        """Return all known members, including this node, sorted by id."""
        members = [
            MemberInfo(
                id=member.node_id.hex(),
                name=member.name,
                address=str(member.address),
                state=member.state,
                roles=tuple(sorted(member.roles)),
                incarnation=member.incarnation,
                protocol_min=member.protocol_min,
                protocol_max=member.protocol_max,
                zone=member.zone,
                reachable=member.state == "alive",
                invite=member.invite.hex(),
                is_trusted=self.trust.is_trusted(member.node_id),
                addresses=tuple(map(str, member.addresses)),
                disk_fault=member.disk_fault,
                release=member.release,
                build=member.build,
                is_incompatible=self.membership.is_incompatible(member.node_id),
            )
            for member in self.membership.members()
        ]
        members += self.list_unseen_members()
        return tuple(sorted(members, key=lambda member: member.id))

    def list_unseen_members(self) -> list[MemberInfo]:
        """Return the members that have been down since before this node restarted.

        Gossip does not tell a restarted node about them.
        """
        unseen = set(self.membership.list_unseen())
        saved = self.membership.take_snapshot().listed
        return [
            _describe_unseen_member(item, self.membership.is_incompatible(item.node_id))
            for item in saved
            if item.node_id in unseen
        ]

    def list_problems(self) -> tuple[ErrorReport, ...]:
        """Return warnings about joins, duplicate keys, degraded records, disks and conflicts."""
        problems = list(self.membership.list_problems())
        offline = self.record_server.list_offline_members()
        if offline and self.record_server.is_degraded:
            problems.append(self.describe_degraded_records(offline))
        for member in self.membership.members():
            if member.disk_fault:
                name, hint = self.members.describe_offline([member.node_id])
                problems.append(ErrorReport(NoSpace.code, f"{name} counts as offline", hint))
        conflicts = self.list_recent_conflicts()
        if conflicts:
            names = [name.display_name for name in conflicts]
            listed = format_truncated_list(names)
            message = (
                f"writes were kept under another tag, because their names had changed: {listed}"
            )
            hint = "export or delete them; 'gossipcache ls' lists them"
            problems.append(ErrorReport(Conflict.code, message, hint))
        if self.replay_failures:
            # All shards of a spread directory have the same description.
            listed = format_truncated_list(list(dict.fromkeys(self.replay_failures.values())))
            message = f"cannot publish changes that only this machine has: {listed}"
            hint = (
                "save each with 'gossipcache export --local NAME' and import it again, or drop it"
                " with 'gossipcache delete --local --force NAME'"
            )
            problems.append(ErrorReport(Conflict.code, message, hint))
        return tuple(problems)

    def list_build_problems(self) -> tuple[ErrorReport, ...]:
        """Return warnings about members that are incompatible, or run another build."""
        members = self.list_members()
        incompatible = find_incompatible_members(members)
        mixed = find_other_builds(__version__, self.config.build, members)
        return tuple(filter(None, (incompatible, mixed)))

    def describe_degraded_records(self, offline: Sequence[NodeId]) -> ErrorReport:
        """Return the warning that records have no quorum without the `offline` schedulers."""
        message, hint = self._insert_names(NO_QUORUM_WARNING, offline)
        return ErrorReport(QuorumLost.code, message, hint)

    def name_offline_machines[T](self, outcome: T) -> T:
        """Replace `OFFLINE_CAUSE` in a text, an error or the warnings of a result with the names.

        The control API and the gateways pass everything that they tell a user through here.
        """
        named: Any = outcome
        if isinstance(outcome, TimedOut | EntryUnknown):
            message, hint = self._insert_names(outcome.message, self._list_offline())
            # After a mere timeout, nobody should be told to forget a machine.
            is_lost = isinstance(outcome, QuorumLost | EntryUnknown)
            if outcome.has_specific_hint or not is_lost:
                hint = outcome.hint
            named = type(outcome)(message, hint)
        elif isinstance(outcome, str):
            named, _ = self._insert_names(outcome, self._list_offline())
        elif getattr(outcome, "warnings", ()):
            named = replace(named, warnings=tuple(map(self.name_offline_machines, named.warnings)))
        return cast(T, named)

    def _insert_names(self, text: str, offline: Sequence[NodeId]) -> tuple[str, str]:
        """Return `text` with the names of the `offline` schedulers, and a hint."""
        if not offline:
            return text, QuorumLost.default_hint
        names, hint = self.members.describe_offline(offline)
        verb = "is" if len(offline) == 1 else "are"
        return text.replace(OFFLINE_CAUSE, f"{names} {verb} offline"), hint

    def _list_offline(self) -> list[NodeId]:
        """Return the schedulers that are most likely to be the reason for a lack of quorum."""
        membership, me = self.membership, self.members.node_id
        others = [item for item in membership.members() if item.is_scheduler and item.node_id != me]
        # A peer does not know the ring, and a request can time out before a death is declared.
        if len(others) > 1 and not membership.is_isolated:
            others = [item for item in others if item.state != "alive" or item.disk_fault]
        guessed = [item.node_id for item in others] or membership.list_unseen()
        return self.record_server.list_offline_members() or guessed

    async def wait_for_members(self, expect: int, timeout_s: float) -> tuple[MemberInfo, ...]:
        """Wait until exactly `expect` members are alive, and then return the member list.

        Raises `TimedOut` if that does not happen in time.
        """
        membership = self.membership
        with trio.move_on_after(timeout_s):
            while True:
                seen = membership.version
                if self._count_alive_members() == expect:
                    return self.list_members()
                await membership.wait_for_change(seen)
        online = format_count(self._count_alive_members(), "machine is", "machines are")
        message = f"timed out after {timeout_s:.3g} s: {online} online, expected {expect}"
        problems = membership.list_problems()
        if problems:
            raise TimedOut(f"{message}: {problems[0].message}", problems[0].hint)
        raise TimedOut(
            message, "run 'gossipcache members', and check the logs of the missing nodes"
        )

    def _count_alive_members(self) -> int:
        return sum(member.state == "alive" for member in self.membership.members())

    def describe_ring(self, task: TaskQuery | None) -> RingResult:
        """Return each scheduler's share of the ring, and the record replicas of `task` if given."""
        ring = self.membership.ring()
        replicas: tuple[NodeId, ...] = ()
        if task is not None:
            replicas = ring.replicas(task.task_id)
        return RingResult(
            digest=ring.digest.hex(),
            schedulers=tuple(
                RingShare(node.hex(), self.members.get_name(node), share)
                for node, share in ring.ownership.items()
            ),
            owner=replicas[0].hex() if replicas else None,
            replicas=tuple(node.hex() for node in replicas[1:]),
        )

    async def collect_metrics(self) -> Metrics:
        """Refresh the gauges and return all metrics. Free disk space is NaN if it is unknown."""
        await self.refresh_used_bytes()
        metrics, config = self.metrics, self.config
        roles = ",".join(sorted(self.membership.me.claimed_roles))
        metrics.build_info.info({"version": __version__})
        metrics.node_info.info(
            {
                "node": self.members.node_id.hex(),
                "name": config.name,
                "zone": config.zone,
                "roles": roles,
            }
        )
        metrics.entries.set(self.catalog.task_count)
        missing = await self.report_missing_copies(trio.current_time() + METRICS_WAIT_S)
        metrics.entries_without_copy.set(missing.without_copy.count)
        metrics.store_used_bytes.set(self.catalog.used_bytes)
        metrics.store_quota_bytes.set(self.quota.limit_bytes)
        members = Counter(member.state for member in self.membership.members())
        for state in get_args(MemberState):
            metrics.members.labels(state).set(members[state])
        metrics.records_degraded.set(self.record_server.is_degraded)
        metrics.records_epoch.set(self.records.epoch_counter)
        metrics.downloads.set(self.downloads.running_count)
        metrics.uploads.set(self.limits.slots.running_count)
        metrics.uploads_waiting.set(self.limits.slots.waiting_count)
        free_bytes = await self._measure_free_disk_bytes()
        metrics.disk_free_bytes.set(math.nan if free_bytes is None else free_bytes)
        return metrics

    def describe_node(self) -> NodeStatus:
        """Return the node's status. The `pid` field is left as 0 for the daemon to fill in."""
        address = self.membership.resolve(self.members.node_id)
        return NodeStatus(
            id=self.members.node_id.hex(),
            name=self.config.name,
            version=__version__,
            listen=None if address is None else str(address),
            roles=tuple(sorted(self.membership.me.claimed_roles)),
            members_alive=self._count_alive_members(),
            entries=self.catalog.task_count,
            store_bytes=self.catalog.used_bytes,
            quota_bytes=self.quota.limit_bytes,
            uptime_s=trio.current_time() - self._started_at,
            pid=0,
            metrics=self.metrics.snapshot(),
            records=self.record_server.record_count,
            epoch=self.records.epoch_counter,
            degraded=self.record_server.is_degraded,
            ready=self._is_ready(),
            build=self.config.build,
        )

    def _is_ready(self) -> bool:
        membership = self.membership
        # A scheduler that is still waiting to found a ring is active, but has no records.
        has_records = self.record_server.ring.number or not membership.me.is_scheduler
        if membership.joined.is_set() and membership.ring().members and has_records:
            self._was_ready = True
        return self._was_ready

    async def handle_status_request(self, _peer: Peer, request: StatusRequest) -> StatusResponse:
        """Respond with this node's status."""
        await self.refresh_used_bytes()
        disk_free_bytes = await self._measure_free_disk_bytes()
        deadline = math.inf if request.needs_room else trio.current_time() + ROOM_WAIT_S
        evictable_bytes = await self.measure_evictable_bytes(deadline)
        missing = await self.report_missing_copies(trio.current_time() + SHARD_REVIEW_WAIT_S)
        record_server, conflicts = self.record_server, self.list_recent_conflicts()
        metrics = self.metrics
        return StatusResponse(
            version=__version__,
            store_bytes=self.catalog.used_bytes,
            quota_bytes=self.quota.limit_bytes,
            disk_free_bytes=disk_free_bytes,
            send_rates=metrics.sent.list_rates(),
            receive_rates=metrics.received.list_rates(),
            conflicts=tuple(conflicts[-MAX_LISTED_CONFLICTS:]),
            conflict_count=len(conflicts),
            epoch=self.records.epoch_counter,
            is_degraded=record_server.is_degraded,
            offline=tuple(record_server.list_offline_members()[:MAX_OFFLINE_SCHEDULERS]),
            mirror=MirrorCounts(
                hits=metrics.value("mirror_downloads", result="hit"),
                misses=metrics.value("mirror_downloads", result="miss"),
                sent_bytes=metrics.value("mirror_sent_bytes"),
                origin_bytes=metrics.value("mirror_origin_bytes"),
            ),
            patches=PatchCounts(
                received_bytes=metrics.value("patch_received_bytes"),
                rebuilt_bytes=metrics.value("patch_rebuilt_bytes"),
            ),
            evictable_bytes=evictable_bytes,
            missing_copies=self._add_awaited_machines(missing),
        )

    def _add_awaited_machines(self, report: MissingCopies) -> MissingCopies:
        """Add the machines that may yet bring the missing copies back."""
        if not (report.without_copy.count or report.too_few.count):
            return report
        membership = self.membership
        names = {saved.node_id: saved.name for saved in membership.absent}
        names |= {NodeId(bytes.fromhex(item.id)): item.name for item in self.list_members()}
        candidates = {
            *membership.list_recently_down(math.inf, math.inf),
            *(saved.node_id for saved in membership.absent),
            *filter(membership.get_disk_fault, names),
        }
        awaited, is_announcing = set[str](), report.is_announcing
        for node in sorted(candidates & names.keys()):
            if membership.is_forgotten(node) or self.trust.is_node_revoked(node):
                continue
            if membership.is_alive(node) and not membership.get_disk_fault(node):
                is_announcing = True  # It has just returned.
            else:
                awaited.add(names[node])
        listed = tuple(sorted(awaited)[:MAX_AWAITED_MACHINES])
        return replace(report, awaited=listed, is_announcing=is_announcing)

    async def refresh_used_bytes(self) -> None:
        """Count the linked files that users have deleted. A failing disk leaves the old figure."""
        if self.link_meter.is_stale:
            with suppress(OSError):
                await self.env.workers.run(self.link_meter.refresh)

    async def _measure_free_disk_bytes(self) -> int | None:
        """Return the free space on the disk of the node's home, or None if it cannot be read."""
        try:
            return await self.env.workers.run(lambda: self.env.disk.free_bytes(self.config.home))
        except OSError:
            return None


def _describe_unseen_member(saved: SavedMember, is_incompatible: bool) -> MemberInfo:
    return MemberInfo(
        id=saved.node_id.hex(),
        name=saved.name,
        address=str(saved.addresses[0]),
        state="left" if saved.state == "left" else "dead",
        roles=(),
        incarnation=0,
        reachable=False,
        addresses=tuple(map(str, saved.addresses)),
        is_incompatible=is_incompatible,
    )
