"""The `Node` class, which is shared by the daemon, embedding applications and the simulator."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, TypeVar, get_args

import trio
from msgspec.structs import replace

from gossipcache.auth.credentials import Credentials
from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NoSpace,
    TimedOut,
    normalize_error,
)
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import Address, TaskId, derive_task_id, format_task_name
from gossipcache.model.results import (
    BatchItemResult,
    ClusterOverview,
    DrainResult,
    ImportResult,
    JoinFailure,
    LimitsInfo,
    MemberInfo,
    NodeStatus,
    ProgressCallback,
    PushResult,
    RingResult,
    RingShare,
)
from gossipcache.model.units import MAX_NAMES_IN_MESSAGE, format_count, format_truncated_list
from gossipcache.model.version import __version__
from gossipcache.net.tls import TlsSecurity
from gossipcache.node.cluster import admin, health_checks, overview
from gossipcache.node.cluster.forget import forget_members
from gossipcache.node.cluster.recovery import recover_cluster
from gossipcache.node.commands import drain, export, import_, once, push, read
from gossipcache.node.commands import stat as stat_commands
from gossipcache.node.commands.copy import copy as copy_task
from gossipcache.node.commands.copy import rollback as roll_back_task
from gossipcache.node.commands.delete import delete as delete_task
from gossipcache.node.commands.export_selection import export_selection
from gossipcache.node.commands.follow import SubscriptionManager
from gossipcache.node.commands.sweep import sweep_and_collect_garbage
from gossipcache.node.content import fetch, maintenance
from gossipcache.node.context import NodeContext
from gossipcache.node.progress import run_with_progress
from gossipcache.node.warnings import collect_warnings
from gossipcache.node.wiring import NodeServices, SecurityFactory
from gossipcache.protocol.messages.membership import MemberState
from gossipcache.protocol.signing import Identity
from gossipcache.requests import (
    CopyRequest,
    FetchRequest,
    ImportRequest,
    LimitsChange,
    PushRequest,
    TaskQuery,
)
from gossipcache.system.concurrency import log_errors
from gossipcache.system.env import BoundPort, Env
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.store.recovery import open_store

IMPORT_REACHABILITY_TIMEOUT_S = 1.0
"""How long an import waits for the check that other members can reach this node."""
REACHABILITY_CACHE_TTL_S = 300.0

P = ParamSpec("P")
R = TypeVar("R")


def _bind(command: Callable[Concatenate[NodeContext, P], R]) -> Callable[Concatenate[Node, P], R]:
    """Turn a command into a method that passes it the node's services."""

    @wraps(command)
    def method(self: Node, /, *args: P.args, **options: P.kwargs) -> R:
        return command(self.services, *args, **options)

    return method


def _bind_timed(
    label: str, command: Callable[Concatenate[NodeContext, P], Awaitable[R]]
) -> Callable[Concatenate[Node, P], Coroutine[Any, Any, R]]:
    """Turn a command into a method that also records its duration and result under `label`."""

    @wraps(command)
    async def method(self: Node, /, *args: P.args, **options: P.kwargs) -> R:
        with time_command(self.metrics, label):
            return await command(self.services, *args, **options)

    return method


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
        self.metrics = Metrics()
        self._build_services = partial(
            services_class, env, config, identity, credentials, make_security, self.metrics
        )
        self._running: NodeServices | None = None
        self._started_at = 0.0
        self._was_ready = False
        self._reachable_until = 0.0
        """The Trio time until which imports skip the reachability check."""
        self.node_id = identity.node_id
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
                self.port = port.address.port
            self._running = self._build_services(store)
            self._started_at = trio.current_time()
            await self._running.run(port, task_status)
        finally:
            self._running = None
            with trio.CancelScope(shield=True):
                if port is not None:
                    await port.aclose()
                with log_errors(self.metrics, "closing the store"):
                    await run_in_worker(store.close)

    def _get_scheduler_time(self) -> float:
        running = self._running  # Worker threads call this, so it may change.
        return self._env.wall_time() if running is None else running.services.records.clock.now()

    @property
    def address(self) -> Address | None:
        """The primary address that this node advertises to other nodes.

        This is None unless the node is running, and always None on a standalone node.
        """
        running = self._running
        return None if running is None else running.services.membership.resolve(self.node_id)

    async def leave(self) -> None:
        """Notify the other members that this node is leaving. Do nothing if it is not running."""
        if self._running is not None:
            await self.services.membership.leave()

    @property
    def services(self) -> NodeContext:
        """The node's services. Available only while it is running."""
        if self._running is None:
            raise RuntimeError("node is not running")
        return self._running.services

    @property
    def subscriptions(self) -> SubscriptionManager:
        """The service that implements `follow`. Available only while the node is running."""
        if self._running is None:
            raise RuntimeError("node is not running")
        return self._running.subscriptions

    # Commands

    import_bytes = _bind_timed("import", import_.import_bytes)
    rollback = _bind_timed("rollback", roll_back_task)
    delete = _bind_timed("delete", delete_task)
    stat = _bind_timed("stat", stat_commands.stat)
    history = _bind_timed("history", stat_commands.history)
    list_cluster_tasks = _bind_timed("list", stat_commands.list_cluster_tasks)
    resolve = _bind(fetch.resolve_for_later_read)
    create_once = _bind(once.create_once)
    open_reader = _bind(read.open_reader)
    wait_for_version = _bind(stat_commands.wait_for_version)
    diagnose_availability = _bind(stat_commands.diagnose_availability)
    list_transfers = _bind(stat_commands.list_transfers)
    list_changes = _bind(stat_commands.list_changes)
    drain_before_stop = _bind(drain.drain_before_stop)
    find_unreplicated = _bind(drain.find_unreplicated)
    list_tasks = _bind(maintenance.list_tasks)
    look_up_stored_tasks = _bind(maintenance.look_up)
    pin = _bind(maintenance.pin)
    verify = _bind(maintenance.verify)
    gc = _bind(sweep_and_collect_garbage)

    async def import_file(
        self,
        request: ImportRequest,
        source: import_.Source,
        *,
        finalize: Callable[[], ImportRequest] | None = None,
        spool_key: TaskId | None = None,
        progress: ProgressCallback | None = None,
    ) -> ImportResult:
        """Import an open file or a stream, and warn if other members cannot reach this node.

        See `commands.import_.import_file` for `finalize` and `spool_key`.
        """
        with time_command(self.metrics, "import"):
            work = partial(
                import_.import_file,
                self.services,
                request,
                source,
                finalize=finalize,
                spool_key=spool_key,
            )
            result = await run_with_progress(progress, work)
        warnings = list(result.warnings)
        if trio.current_time() >= self._reachable_until:
            if warning := await health_checks.probe_for_reachability_warning(
                self.services, IMPORT_REACHABILITY_TIMEOUT_S
            ):
                warnings.append(warning)
            else:
                self._reachable_until = trio.current_time() + REACHABILITY_CACHE_TTL_S
        return replace(result, warnings=tuple(warnings))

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
            return await copy_task(self.services, request)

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
        services = self.services
        command = export_selection if request.path_filter.has_patterns else export.open_export
        work = partial(command, services, request, fallback_file)
        with (
            time_command(self.metrics, "export"),
            services.export_failures.record(request.task),
            collect_warnings() as warnings,
        ):
            handle = await run_with_progress(progress, work)
        result = replace(handle.result, warnings=(*warnings, *handle.result.warnings))
        return export.ExportHandle(handle.file, result, handle.verify)

    async def export_inline(
        self, requests: Sequence[FetchRequest]
    ) -> dict[int, export.InlineExport]:
        """Return the content of those tasks that are small enough to send inline, by index."""
        started_at = trio.current_time()
        found = await export.export_inline(self.services, requests)
        for _ in found:
            record_command_metrics(self.metrics, "export", started_at)
        return found

    async def push(
        self, request: PushRequest, *, progress: ProgressCallback | None = None
    ) -> PushResult:
        """Copy a task to the nodes that the request selects."""
        with time_command(self.metrics, "push"):
            return await run_with_progress(progress, partial(push.push, self.services, request))

    async def drain(
        self, progress: ProgressCallback | None = None, *, force: bool = False, leave: bool = False
    ) -> DrainResult:
        """Copy this node's tasks to other nodes as needed, so that this node can stop safely."""
        return await run_with_progress(
            progress, partial(drain.drain, self.services, force=force, leave=leave)
        )

    def limits(self) -> LimitsInfo:
        """Return the current transfer limits."""
        limits = self.services.limits
        return LimitsInfo(limits.upload.rate, limits.download.rate, limits.slots.capacity)

    def change_limits(self, change: LimitsChange) -> LimitsInfo:
        """Change the transfer limits until the next restart, and return the new limits."""
        self.services.limits.update(change)
        return self.limits()

    # Cluster policy

    cluster_policy = _bind(admin.describe_cluster)
    change_cluster_policy = _bind(admin.change_policy)
    create_invite = _bind(admin.create_invite)
    forget = _bind(forget_members)
    revoke = _bind(admin.revoke_invite_or_node)
    recover = _bind(recover_cluster)

    # Status

    measure_clock_offsets = _bind(health_checks.measure_clock_skews)
    check_paths = _bind(health_checks.check_paths)
    check_reachability = _bind(health_checks.check_reachability)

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
                is_trusted=self.services.policy.trust.is_trusted(member.node_id),
                addresses=tuple(map(str, member.addresses)),
            )
            for member in self.services.membership.members()
        )

    def list_problems(self) -> tuple[JoinFailure, ...]:
        """Return warnings about join failures, duplicate keys, degraded records and conflicts."""
        services = self.services
        problems = list(services.membership.list_problems())
        if services.records.is_degraded and (offline := services.records.list_offline_members()):
            problems.append(overview.describe_degraded_records(services, offline))
        if conflicts := overview.list_recent_conflicts(services):
            names = [format_task_name(name.cid, name.tag) for name in conflicts]
            listed = format_truncated_list(names, MAX_NAMES_IN_MESSAGE)
            message = (
                f"writes were kept under another tag, because their names had changed: {listed}"
            )
            hint = "export or delete them; 'gossipcache ls --all' lists them"
            problems.append(JoinFailure(Conflict.code, message, hint))
        return tuple(problems)

    async def collect_overview(self, *, schedulers_only: bool = False) -> ClusterOverview:
        """Return the cluster's health and the status of its members, within about a second."""
        if self._running is None:
            raise RuntimeError("node is not running")
        poller = self._running.status_poller
        return await poller.collect(self.list_problems(), schedulers_only=schedulers_only)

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

    def describe_ring(self, task: TaskQuery | None) -> RingResult:
        """Return each scheduler's share of the ring, and the record replicas of `task` if given."""
        services = self.services
        ring = services.membership.ring()
        replicas = (
            ()
            if task is None
            else services.members.get_record_replicas(derive_task_id(task.cid, task.tag))
        )
        return RingResult(
            digest=ring.digest.hex(),
            schedulers=tuple(
                RingShare(node.hex(), services.members.get_name(node), share)
                for node, share in ring.compute_ownership().items()
            ),
            owner=replicas[0].hex() if replicas else None,
            replicas=tuple(node.hex() for node in replicas[1:]),
        )

    async def collect_metrics(self) -> Metrics:
        """Refresh the gauges and return all metrics. Free disk space is NaN if it is unknown."""
        services, metrics, config = self.services, self.metrics, self._config
        store = services.store
        roles = ",".join(sorted(services.membership.me.claimed_roles))
        metrics.build_info.info({"version": __version__})
        metrics.node_info.info(
            {"node": self.node_id.hex(), "name": config.name, "zone": config.zone, "roles": roles}
        )
        metrics.tasks.set(store.catalog.task_count)
        metrics.store_used_bytes.set(store.catalog.used_bytes)
        metrics.store_quota_bytes.set(store.quota.limit_bytes)
        members = Counter(member.state for member in services.membership.members())
        for state in get_args(MemberState):
            metrics.members.labels(state).set(members[state])
        metrics.records_degraded.set(services.records.is_degraded)
        metrics.records_epoch.set(services.records.epoch_counter)
        metrics.downloads.set(services.downloads.running_count)
        metrics.uploads.set(services.limits.slots.running_count)
        metrics.uploads_waiting.set(services.limits.slots.waiting_count)
        free_bytes = await overview.measure_free_disk_bytes(services)
        metrics.disk_free_bytes.set(math.nan if free_bytes is None else free_bytes)
        return metrics

    def status(self) -> NodeStatus:
        """Return the node's status. The `pid` field is left as 0 for the daemon to fill in."""
        services = self.services
        return NodeStatus(
            id=self.node_id.hex(),
            name=self._config.name,
            version=__version__,
            listen=None if self.address is None else str(self.address),
            roles=tuple(sorted(services.membership.me.claimed_roles)),
            members_alive=self._count_alive_members(),
            tasks=services.store.catalog.task_count,
            store_bytes=services.store.catalog.used_bytes,
            quota_bytes=services.store.quota.limit_bytes,
            uptime_s=trio.current_time() - self._started_at,
            pid=0,
            metrics=self.metrics.snapshot(),
            records=services.records.record_count,
            epoch=services.records.epoch_counter,
            degraded=services.records.is_degraded,
            ready=self._is_ready(),
        )

    def _is_ready(self) -> bool:
        membership = self.services.membership
        # A scheduler that is still waiting to found a ring is active, but has no records.
        has_records = self.services.records.ring.number or not membership.me.is_scheduler
        if membership.joined.is_set() and membership.ring().members and has_records:
            self._was_ready = True
        return self._was_ready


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
    elapsed_s = trio.current_time() - started_at
    metrics.command_duration_seconds.labels(command, result).observe(elapsed_s)
    if isinstance(outcome, NoSpace):
        metrics.command_no_space_errors.inc()
    elif isinstance(outcome, NodeUnreachable | IntegrityError):
        metrics.command_unavailable_errors.inc()
