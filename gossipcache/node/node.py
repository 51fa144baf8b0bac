"""The `Node` class, which is shared by the daemon, embedding applications and the simulator."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Literal, get_args

import trio
from msgspec.structs import replace

from gossipcache.auth.credentials import Credentials
from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NoSpace,
    TimedOut,
    normalize_error,
)
from gossipcache.model.config import NodeConfig, Role, WritePolicy
from gossipcache.model.ids import Address, TaskId, derive_task_id
from gossipcache.model.results import (
    BatchItemResult,
    ClockOffset,
    ClusterChanges,
    ClusterInfo,
    ClusterTasks,
    ClusterTransfers,
    DeleteResult,
    DrainResult,
    FollowedTask,
    GcResult,
    HistoryResult,
    ImportResult,
    InviteInfo,
    JoinFailure,
    KeyRotationProgress,
    LimitsInfo,
    LocalTask,
    MemberInfo,
    NodeStatus,
    ProgressCallback,
    PushResult,
    Reachability,
    RingResult,
    RingShare,
    StatResult,
    StoreLookup,
    TaskDiagnosis,
    TaskLimits,
    UnreplicatedTasks,
    VerifyResult,
    WatchResult,
)
from gossipcache.model.timeouts import LONG_POLL_TIMEOUT_S
from gossipcache.model.units import format_count, format_truncated_list
from gossipcache.model.version import __version__
from gossipcache.net.tls import TlsSecurity
from gossipcache.node import audit
from gossipcache.node.cluster import admin, health_checks
from gossipcache.node.commands import copy, delete, drain, export, import_, push, read, stat
from gossipcache.node.commands.export_selection import export_selection
from gossipcache.node.commands.follow import SubscriptionManager
from gossipcache.node.content import eviction, fetch, maintenance
from gossipcache.node.context import (
    MAX_NAMES_IN_MESSAGE,
    NodeContext,
    record_export_failure,
    track_progress,
)
from gossipcache.node.wiring import NodeServices, SecurityFactory
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.membership import MemberState
from gossipcache.protocol.signing import Identity
from gossipcache.requests import (
    CopyRequest,
    DeleteRequest,
    FetchRequest,
    ImportRequest,
    LimitsChange,
    PushRequest,
    TaskLimitsChange,
    TaskQuery,
)
from gossipcache.system.concurrency import log_errors
from gossipcache.system.env import BoundPort, Env
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.store.recovery import open_store

STAT_TIMEOUT_S = 10.0
REACHABILITY_TIMEOUT_S = 5.0
IMPORT_REACHABILITY_TIMEOUT_S = 1.0
"""How long an import waits for the check that other members can reach this node."""
REACHABILITY_CACHE_TTL_S = 300.0
RENAME_NOTICE_DURATION_S = 3600.0
"""How long after startup `members` reports tasks that were renamed on joining the cluster."""


class Node:
    """A cache node. Start `run` in a nursery, then call the command methods.

    Args:
        env: The clock, disk, network and worker threads to use.
        config: The node's settings.
        identity: The node's signing key.
        credentials: Proof of cluster membership, or None if the node has not joined a cluster.
        make_security: Creates the transport security layer.
        services_class: Builds and runs the services. The simulator substitutes its own.
    """

    def __init__(
        self,
        env: Env,
        config: NodeConfig,
        identity: Identity,
        credentials: Credentials | None = None,
        make_security: SecurityFactory = TlsSecurity,
        services_class: type[NodeServices] = NodeServices,
    ) -> None:
        self._env = env
        self._config = config
        self._identity = identity
        self._credentials = credentials
        self._make_security = make_security
        self._services_class = services_class
        self._services: NodeContext | None = None
        self._subscriptions: SubscriptionManager | None = None
        self._started_at = 0.0
        self._reachable_until = 0.0
        """The Trio time until which imports skip the reachability check."""
        self.metrics = Metrics()
        self.node_id = identity.node_id
        self._port: BoundPort | None = None
        self.port = 0
        """The listening port, or 0 before `run` and on a standalone node."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Open the store, listen, join the cluster, and serve until cancelled.

        Calls `task_status.started()` when the node is ready to accept commands.

        Raises:
            OSError: The listen address cannot be bound.
            VersionUnsupported: The store was written by a newer version.
        """
        run_in_worker = self._env.workers.run
        store = await run_in_worker(
            lambda: open_store(
                self._env.disk,
                self._config.home / "store",
                self._get_scheduler_time,
                self._config.store,
            )
        )
        port: BoundPort | None = None
        try:
            if self._config.listen is not None:
                port = await self._env.network.bind(self._config.listen)
                self._port = port
                self.port = port.address.port
            node_services = self._services_class(
                self._env,
                self._config,
                self._identity,
                self._credentials,
                self._make_security,
                self.metrics,
                store,
            )
            self._services = node_services.services
            self._subscriptions = node_services.subscriptions
            self._started_at = trio.current_time()
            await node_services.run(port, self.address, task_status)
        finally:
            self._services = self._subscriptions = None
            with trio.CancelScope(shield=True):
                if port is not None:
                    await port.aclose()
                with log_errors(self.metrics, "closing the store"):
                    await run_in_worker(store.close)

    def _get_scheduler_time(self) -> float:
        services = self._services
        return self._env.wall_time() if services is None else services.records.clock.now()

    @property
    def address(self) -> Address | None:
        """The address that this node advertises to other nodes.

        This is None until `run` is called, and always None on a standalone node.
        """
        return None if self._port is None else self._config.advertise or self._port.address

    async def leave(self) -> None:
        """Notify the other members that this node is leaving. Do nothing if it is not running."""
        if self._services is not None:
            await self._services.membership.leave()

    @property
    def services(self) -> NodeContext:
        """The node's services. Available only while it is running."""
        if self._services is None:
            raise RuntimeError("node is not running")
        return self._services

    @property
    def subscriptions(self) -> SubscriptionManager:
        """The service that implements `follow`. Available only while the node is running."""
        if self._subscriptions is None:
            raise RuntimeError("node is not running")
        return self._subscriptions

    # Commands

    async def import_file(
        self,
        request: ImportRequest,
        source: import_.Source,
        *,
        finalize: Callable[[], ImportRequest] | None = None,
        progress: ProgressCallback | None = None,
    ) -> ImportResult:
        """Import an open file or a stream, and warn if other members cannot reach this node."""
        with time_command(self.metrics, "import"):
            async with track_progress(progress) as tracker:
                result = await import_.import_file(
                    self.services, request, source, tracker, finalize
                )
        warnings = list(result.warnings)
        if trio.current_time() >= self._reachable_until:
            if warning := await health_checks.probe_for_reachability_warning(
                self.services, IMPORT_REACHABILITY_TIMEOUT_S
            ):
                warnings.append(warning)
            else:
                self._reachable_until = trio.current_time() + REACHABILITY_CACHE_TTL_S
        return replace(result, warnings=tuple(warnings))

    async def import_bytes(self, request: ImportRequest, data: bytes) -> ImportResult:
        """Import content that is in memory. Concurrent calls share syncs and messages."""
        with time_command(self.metrics, "import"):
            return await import_.import_bytes(self.services, request, data)

    async def import_files(
        self,
        requests: Sequence[ImportRequest],
        on_outcome: Callable[[int, BatchItemResult], None],
        contents: Sequence[bytes],
    ) -> None:
        """Import a batch of small files, calling `on_outcome(index, result)` for each one."""
        started_at = trio.current_time()
        outcomes = await import_.import_files(self.services, requests, contents)
        for number, outcome in enumerate(outcomes):
            record_command_metrics(self.metrics, "import", started_at, outcome)
            on_outcome(number, outcome)

    async def copy(self, request: CopyRequest) -> ImportResult:
        """Publish existing content under another name, without transferring it."""
        with time_command(self.metrics, "move" if request.move else "copy"):
            return await copy.copy(self.services, request)

    async def rollback(
        self, task: TaskQuery, *, user: int | None = None, timeout_s: float | None = None
    ) -> ImportResult:
        """Make the previous version of a task current again."""
        with time_command(self.metrics, "rollback"):
            return await copy.rollback(self.services, task, user, timeout_s)

    async def resolve(
        self, task: TaskQuery, *, local: bool = False, timeout_s: float | None = None
    ) -> SignedManifest:
        """Return the manifest that a read of `task` would use. Raises `TaskNotFound`."""
        return await fetch.resolve_for_later_read(self.services, task, local, timeout_s)

    async def stat(
        self, task: TaskQuery, *, local: bool = False, timeout_s: float = STAT_TIMEOUT_S
    ) -> StatResult:
        """Describe a task and its holders. With `local`, consult only this node's store."""
        with time_command(self.metrics, "stat"):
            return await stat.stat(self.services, task, local=local, timeout_s=timeout_s)

    async def history(self, task: TaskQuery, *, timeout_s: float = STAT_TIMEOUT_S) -> HistoryResult:
        """Return the recent versions of a task, or raise `TaskNotFound` if there are none."""
        with time_command(self.metrics, "history"):
            return await stat.history(self.services, task, timeout_s)

    async def wait_for_version(
        self, task: TaskQuery, after: int = 0, *, timeout_s: float = LONG_POLL_TIMEOUT_S
    ) -> WatchResult:
        """Wait for content newer than version `after`, or for any content if `after` is 0."""
        return await stat.wait_for_version(self.services, task, after, timeout_s)

    async def open_export(
        self,
        request: FetchRequest,
        fallback_file: DiskFile | None = None,
        *,
        progress: ProgressCallback | None = None,
    ) -> export.ExportHandle:
        """Fetch a task and return its content as an open file.

        If the store has no space, the content is written to `fallback_file` instead.
        """
        with (
            time_command(self.metrics, "export"),
            record_export_failure(self.services, request.task),
        ):
            async with track_progress(progress) as tracker:
                if request.path_filter.has_patterns:
                    return await export_selection(self.services, request, fallback_file, tracker)
                return await export.open_export(self.services, request, fallback_file, tracker)

    async def export_inline(
        self, requests: Sequence[tuple[int, FetchRequest]]
    ) -> dict[int, export.InlineExport]:
        """Return the content of those tasks that are small enough to send inline, by index."""
        started_at = trio.current_time()
        found = await export.export_inline(self.services, requests)
        for _ in found:
            record_command_metrics(self.metrics, "export", started_at)
        return found

    def open_reader(
        self,
        task: TaskQuery,
        *,
        path: str | None = None,
        prefetch: bool = True,
        local: bool = False,
        timeout_s: float | None = None,
    ) -> AbstractAsyncContextManager[read.TaskReader]:
        """Open a task for streaming or range reads. See `commands.read.open_reader`."""
        return read.open_reader(
            self.services, task, path=path, prefetch=prefetch, local=local, timeout_s=timeout_s
        )

    async def diagnose_availability(self, task: TaskQuery) -> TaskDiagnosis:
        """Report which nodes hold a task's record and content, and whether they respond."""
        return await stat.diagnose_availability(self.services, task)

    async def delete(self, request: DeleteRequest, *, sweep: bool = True) -> DeleteResult:
        """Delete a task from the cluster, or with `request.local` only from this node.

        With `sweep`, the members of an index follow within seconds unless another one lists them.
        """
        with time_command(self.metrics, "delete"):
            return await delete.delete(self.services, request, sweep=sweep)

    async def push(
        self, request: PushRequest, *, progress: ProgressCallback | None = None
    ) -> PushResult:
        """Copy a task to the nodes that the request selects."""
        with time_command(self.metrics, "push"):
            async with track_progress(progress) as tracker:
                return await push.push(self.services, request, tracker)

    async def follow(self, task: TaskQuery) -> FollowedTask:
        """Subscribe to a task, so that this node downloads each new version automatically."""
        return await self.subscriptions.subscribe(task)

    async def unfollow(self, task: TaskQuery) -> None:
        """Stop following a task. Raises `TaskNotFound` if it is not being followed."""
        await self.subscriptions.unsubscribe(task)

    def list_followed(self) -> tuple[FollowedTask, ...]:
        return self.subscriptions.list_subscriptions()

    async def drain(self, progress: ProgressCallback | None = None) -> DrainResult:
        """Copy this node's tasks to other nodes as needed, so that this node can stop safely."""
        async with track_progress(progress) as tracker:
            return await drain.drain(self.services, tracker)

    async def find_unreplicated(self) -> UnreplicatedTasks:
        """Return the tasks that would become unavailable if this node stopped."""
        return await drain.find_unreplicated(self.services)

    def list_tasks(self) -> tuple[LocalTask, ...]:
        """List the tasks in this node's store."""
        return maintenance.list_tasks(self.services)

    async def look_up_stored_tasks(self, task_ids: Sequence[str]) -> StoreLookup:
        """Look up tasks in the local store by their hexadecimal IDs."""
        ids = [TaskId(bytes.fromhex(task_id)) for task_id in task_ids]
        return await maintenance.look_up(self.services, ids)

    async def list_cluster_tasks(
        self, prefix: str = "", after: tuple[str, str] | None = None
    ) -> ClusterTasks:
        """List one page of the cluster's tasks whose cid has the given prefix.

        The page starts after the given cid and tag.
        """
        with time_command(self.metrics, "list"):
            return await stat.list_cluster_tasks(self.services, prefix, after)

    async def list_transfers(self) -> ClusterTransfers:
        """List the downloads in progress across the cluster."""
        return await stat.list_transfers(self.services)

    async def list_changes(self) -> ClusterChanges:
        """List recent imports, replacements and deletions across the cluster."""
        return await stat.list_changes(self.services)

    async def pin(self, task: TaskQuery, pinned: bool, user: int | None = None) -> None:
        """Pin or unpin this node's copy of a task. Pinned copies are never evicted.

        See `ImportRequest` for the meaning of `user`.
        """
        await maintenance.pin(self.services, task, pinned=pinned, user=user)

    async def gc(self, dry_run: bool = False) -> GcResult:
        """Evict tasks that are no longer needed."""
        return await eviction.collect_garbage(self.services, dry_run=dry_run)

    async def verify(self, task: TaskQuery | None) -> VerifyResult:
        """Re-hash one task, or all of them, and repair corrupt pieces from other nodes."""
        return await maintenance.verify(self.services, task)

    def limits(self) -> LimitsInfo:
        """Return the transfer limits and the number of active uploads."""
        limits = self.services.limits
        task_ids = sorted({**limits.upload.task_rates, **limits.download.task_rates})
        return LimitsInfo(
            upload_rate=limits.upload.rate,
            download_rate=limits.download.rate,
            task_upload_rate=limits.upload.task_rate,
            task_download_rate=limits.download.task_rate,
            max_uploads=limits.slots.capacity,
            uploads_running=limits.slots.running_count,
            uploads_waiting=limits.slots.waiting_count,
            tasks=tuple(self._get_task_limits(task_id) for task_id in task_ids),
        )

    def _get_task_limits(self, task_id: TaskId) -> TaskLimits:
        limits, stored = self.services.limits, self.services.store.index.find_current(task_id)
        return TaskLimits(
            task_id=task_id.hex(),
            cid="" if stored is None else stored.signed.manifest.cid,
            tag="" if stored is None else stored.signed.manifest.tag,
            upload_rate=limits.upload.get_task_rate(task_id),
            download_rate=limits.download.get_task_rate(task_id),
        )

    def change_limits(self, change: LimitsChange) -> LimitsInfo:
        """Change the transfer limits until the next restart, and return the new limits."""
        self.services.limits.update(change)
        return self.limits()

    def change_task_limits(self, task: TaskQuery, wanted: TaskLimitsChange) -> LimitsInfo:
        """Change the bandwidth limits of a task, even if it is not stored on this node yet."""
        self.services.limits.update_task_limits(derive_task_id(task.cid, task.tag), wanted)
        return self.limits()

    # Cluster policy

    def cluster_policy(self) -> ClusterInfo:
        """Return this node's view of the cluster's settings and revocations."""
        return admin.describe_cluster(self.services)

    async def change_cluster_policy(
        self,
        write: WritePolicy | None = None,
        encryption: Literal["on", "off"] | None = None,
        admission: Literal["open", "closed"] | None = None,
    ) -> ClusterInfo:
        """Change cluster-wide settings. None leaves a setting unchanged."""
        changes = {"write": write, "encryption": encryption, "admission": admission}
        await self.services.policy.amend_policy(**changes)
        changed = {key: value for key, value in changes.items() if value is not None}
        audit.log_event(self.services, "cluster settings changed", **changed)
        return self.cluster_policy()

    async def create_invite(
        self, role: Role | None, ttl_s: float | None, addresses: Sequence[Address] = ()
    ) -> InviteInfo:
        """Create an invite token for new nodes."""
        return await admin.create_invite(self.services, role, ttl_s, addresses)

    async def revoke(self, name: str, *, with_nodes: bool = False) -> ClusterInfo:
        """Revoke a node or an invite. `with_nodes` also revokes the nodes that used the invite."""
        await admin.revoke_invite_or_node(self.services, name, with_nodes=with_nodes)
        return self.cluster_policy()

    async def rotate_signing_key(
        self, root_seed: bytes, without: Sequence[str]
    ) -> KeyRotationProgress:
        """Replace the cluster's signing key, using the recovery key `root_seed`."""
        return await admin.rotate_key_with_recovery_file(self.services, root_seed, without)

    # Status

    def members(self) -> tuple[MemberInfo, ...]:
        """Return all known members, including this node, sorted by id."""
        return tuple(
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
            )
            for member in self.services.membership.members()
        )

    def list_problems(self) -> tuple[JoinFailure, ...]:
        """Return warnings about join failures, duplicate node keys and recently renamed tasks."""
        problems = self.services.membership.list_problems()
        names = [f"{old} is now {new!r}" for old, new in self.services.renamed_cids.items()]
        if not names or trio.current_time() >= self._started_at + RENAME_NOTICE_DURATION_S:
            return problems
        listed = format_truncated_list(names, MAX_NAMES_IN_MESSAGE)
        message = f"local files were renamed because their names were already in use: {listed}"
        hint = "run 'gossipcache ls' to list the files on this node"
        return (*problems, JoinFailure("renamed", message, hint))

    async def wait_for_join(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for this node's attempt to join the cluster to finish."""
        with trio.move_on_after(timeout_s):
            await self.services.membership.join_attempted.wait()

    async def wait_for_members(self, expect: int, timeout_s: float) -> tuple[MemberInfo, ...]:
        """Wait until exactly `expect` members are alive, and then return the member list.

        Raises `TimedOut` if that does not happen in time.
        """
        membership = self.services.membership
        with trio.move_on_after(timeout_s):
            while True:
                seen = membership.version
                if self._count_alive_members() == expect:
                    return self.members()
                await membership.wait_for_change(seen)
        alive = format_count(self._count_alive_members(), "member is", "members are")
        message = f"timed out after {timeout_s:.3g} s: {alive} alive, expected {expect}"
        if problems := membership.list_problems():
            raise TimedOut(f"{message}: {problems[0].message}", problems[0].hint)
        raise TimedOut(
            message, "run 'gossipcache members', and check the logs of the missing nodes"
        )

    def _count_alive_members(self) -> int:
        return sum(member.state == "alive" for member in self.services.membership.members())

    async def measure_clock_offsets(self) -> tuple[ClockOffset, ...]:
        """Measure the offset between this node's clock and that of each live member."""
        return await health_checks.measure_clock_skews(self.services)

    async def check_reachability(self) -> tuple[Reachability, ...]:
        """Check whether other members can reach this node."""
        return await health_checks.check_reachability(self.services, REACHABILITY_TIMEOUT_S)

    def describe_ring(self, task: TaskQuery | None) -> RingResult:
        """Return each scheduler's share of the ring, and the record replicas of `task` if given."""
        services = self.services
        ring = services.membership.ring()
        replicas = (
            () if task is None else services.get_record_replicas(derive_task_id(task.cid, task.tag))
        )
        return RingResult(
            epoch=ring.epoch.hex(),
            schedulers=tuple(
                RingShare(node.hex(), services.get_member_name(node), share)
                for node, share in ring.compute_ownership().items()
            ),
            owner=replicas[0].hex() if replicas else None,
            replicas=tuple(node.hex() for node in replicas[1:]),
        )

    async def collect_metrics(self) -> Metrics:
        """Refresh the gauges and return all metrics. Free disk space is NaN if it is unknown."""
        services, metrics, config = self.services, self.metrics, self._config
        store = services.store
        metrics.set("build_info", 1, version=__version__)
        metrics.set(
            "node_info",
            1,
            node=services.node_id.hex(),
            name=config.name,
            zone=config.zone,
            roles=",".join(sorted(config.roles)),
        )
        index = store.index
        partial_count = sum(
            item.is_current
            for blob_id in list(index.incomplete_blobs)
            if not index.has_complete_blob(blob_id)
            for item in index.list_referrers(blob_id)
        )
        metrics.set("tasks", index.task_count - partial_count, state="complete")
        metrics.set("tasks", partial_count, state="partial")
        metrics.set("store_used_bytes", store.index.used_bytes)
        metrics.set("store_quota_bytes", store.quota.limit_bytes)
        members = Counter(member.state for member in services.membership.members())
        for state in get_args(MemberState):
            metrics.set("members", members[state], state=state)
        metrics.set("records", services.records.record_count)
        metrics.set("downloads", services.downloads.running_count)
        metrics.set("uploads", services.limits.slots.running_count)
        metrics.set("uploads_waiting", services.limits.slots.waiting_count)
        try:
            disk, home = services.env.disk, config.home
            free_bytes: float = await services.env.workers.run(lambda: disk.free_bytes(home))
        except OSError:
            free_bytes = math.nan
        metrics.set("disk_free_bytes", free_bytes)
        return metrics

    def status(self) -> NodeStatus:
        """Return the node's status. The `pid` field is left as 0 for the daemon to fill in."""
        services = self.services
        return NodeStatus(
            id=self.node_id.hex(),
            name=self._config.name,
            version=__version__,
            listen=None if self.address is None else str(self.address),
            roles=tuple(sorted(self._config.roles)),
            members_alive=self._count_alive_members(),
            tasks=services.store.index.task_count,
            store_bytes=services.store.index.used_bytes,
            quota_bytes=services.store.quota.limit_bytes,
            uptime_s=trio.current_time() - self._started_at,
            pid=0,
            metrics=self.metrics.snapshot(),
            records=services.records.record_count,
        )


@contextmanager
def time_command(metrics: Metrics, command: str) -> Iterator[None]:
    """Record the duration and result of the block, unless it is cancelled."""
    started_at = trio.current_time()
    try:
        yield
    except (GossipcacheError, OSError) as error:
        record_command_metrics(metrics, command, started_at, normalize_error(error))
        raise
    record_command_metrics(metrics, command, started_at)


def record_command_metrics(
    metrics: Metrics, command: str, started_at: float, outcome: BatchItemResult | None = None
) -> None:
    """Record the result of a command that began at the Trio time `started_at`."""
    result = outcome.code if isinstance(outcome, GossipcacheError) else "ok"
    metrics.observe(
        "command_duration_seconds", trio.current_time() - started_at, command=command, result=result
    )
    # Alerts use these unlabeled counters, because Prometheus misses the first increment of a
    # labeled series.
    if isinstance(outcome, NoSpace):
        metrics.count("command_no_space_errors")
    elif isinstance(outcome, NodeUnreachable | IntegrityError):
        metrics.count("command_unavailable_errors")
