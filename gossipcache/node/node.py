"""The `Node` class, which is shared by the daemon, embedding applications and the simulator.

An operation is a method of `Node` if that adds metrics, progress or warnings to it, or if the
gateways share it with the control API. Any other is called on its service, in `Node.services`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Concatenate

import trio
from msgspec.structs import replace

from gossipcache.auth.credentials import Credentials
from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NoSpace,
    ScratchFileRequired,
    UsageError,
    normalize_error,
)
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import Address, TaskId
from gossipcache.model.results import (
    BatchItemResult,
    DeleteResult,
    DrainResult,
    ImportResult,
    PinnedEntry,
    ProgressCallback,
    PushResult,
)
from gossipcache.net.tls import TlsSecurity
from gossipcache.node.commands import export, import_
from gossipcache.node.progress import run_with_progress
from gossipcache.node.warnings import collect_warnings
from gossipcache.node.wiring import NodeServices, SecurityFactory
from gossipcache.protocol.signing import Identity
from gossipcache.requests import (
    BatchPushRequest,
    CopyRequest,
    DeleteRequest,
    FetchRequest,
    ImportRequest,
    PinRequest,
    PushRequest,
)
from gossipcache.system.concurrency import log_errors
from gossipcache.system.env import BoundPort, Env
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.metrics import Metrics
from gossipcache.system.work_queue import WorkQueue
from gossipcache.transfer.store.recovery import open_store

MAX_WORKING_REQUESTS = 32
"""Enough to fill batches and to hide round trips, but too few for a backlog to outlast a timer."""
REQUEST_PATIENCE_S = 0.5
"""If no request has ended for this long, those that are running are taken to be waiting."""
MAX_REQUEST_PATIENCE_S = 4.0
"""The same while a scheduler is slow. More requests would then only add to its backlog."""


def _delegate[**P, R](
    get_method: Callable[[NodeServices], Callable[P, R]],
) -> Callable[Concatenate[Node, P], R]:
    """Turn a method of a service into one of the node. The services exist only while it runs."""

    def method(self: Node, /, *args: P.args, **options: P.kwargs) -> R:
        return get_method(self.services)(*args, **options)

    return method


def _delegate_timed[**P, R](
    label: str, get_method: Callable[[NodeServices], Callable[P, Awaitable[R]]]
) -> Callable[Concatenate[Node, P], Coroutine[Any, Any, R]]:
    """Like `_delegate`, but also record the duration and result of each call under `label`."""

    async def method(self: Node, /, *args: P.args, **options: P.kwargs) -> R:
        with time_command(self.metrics, label):
            return await get_method(self.services)(*args, **options)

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
        self.config = config
        self.metrics = Metrics()
        self.request_queue = WorkQueue(MAX_WORKING_REQUESTS, self._compute_patience_s)
        """Where a client's request waits before it calls the command methods."""
        self.metrics.requests_waiting.set_function(lambda: self.request_queue.waiting_count)
        self._build_services = partial(
            services_class, env, config, identity, credentials, make_security, self.metrics
        )
        self._running: NodeServices | None = None
        self.node_id = identity.node_id
        self.port = 0
        """The listening port, or 0 before `run` and on a standalone node."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Open the store, listen, join the cluster, and serve until cancelled.

        Calls `task_status.started()` when the node is ready to accept commands.

        Raises:
            OSError: The listen address cannot be bound.
            UnsupportedVersion: The store was written by a newer version.
        """
        run_in_worker = self._env.workers.run
        store = await run_in_worker(
            lambda: open_store(
                self._env.disk,
                self.config.home / "store",
                self._get_scheduler_time,
                self.config.store,
            )
        )
        port: BoundPort | None = None
        try:
            if self.config.listen is not None:
                port = await self._env.network.bind(self.config.listen)
                self.port = port.address.port
            self._running = self._build_services(store)
            await self._running.run(port, task_status)
        finally:
            self._running = None
            with trio.CancelScope(shield=True):
                if port is not None:
                    await port.aclose()
                with log_errors(self.metrics, "closing the store"):
                    await run_in_worker(store.close)

    def _compute_patience_s(self) -> float:
        round_trips, membership = self.services.transport.round_trips, self.services.membership
        patience_s = round_trips.extend(REQUEST_PATIENCE_S, *membership.schedulers())
        return min(patience_s, MAX_REQUEST_PATIENCE_S)

    def _get_scheduler_time(self) -> float:
        running = self._running  # Worker threads call this, so it may change.
        return self._env.wall_time() if running is None else running.records.clock.now()

    @property
    def address(self) -> Address | None:
        """The primary address that this node advertises to other nodes.

        This is None unless the node is running, and always None on a standalone node.
        """
        running = self._running
        return None if running is None else running.membership.resolve(self.node_id)

    async def leave(self) -> None:
        """Notify the other members that this node is leaving. Do nothing if it is not running."""
        if self._running is not None:
            await self.services.leave()

    @property
    def services(self) -> NodeServices:
        """The node's services. Available only while it is running."""
        if self._running is None:
            raise RuntimeError("node is not running")
        return self._running

    # Commands

    import_bytes = _delegate_timed("import", lambda services: services.importer.import_bytes)
    rollback = _delegate_timed("rollback", lambda services: services.copier.rollback)
    stat = _delegate_timed("stat", lambda services: services.inspector.stat_path)
    look_up = _delegate_timed("stat", lambda services: services.inspector.look_up)
    history = _delegate_timed("history", lambda services: services.history_reader.history)
    list_cluster_tasks = _delegate_timed(
        "list", lambda services: services.cluster_lister.list_cluster_tasks
    )
    list_entries = _delegate_timed("list", lambda services: services.cluster_names.list_entries)
    resolve = _delegate(lambda services: services.resolver.resolve_for_later_read)
    open_reader = _delegate(lambda services: services.readers.open_reader)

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

        See `commands.import_.import_file` for `finalize` and `spool_key`. Without these options
        and `progress`, bytes are batched with concurrent imports.
        """
        with time_command(self.metrics, "import"):
            work = partial(
                self.services.importer.import_file,
                request,
                source,
                finalize=finalize,
                spool_key=spool_key,
            )
            if request.spread and request.is_tree:
                if not isinstance(source, AsyncIterator):
                    raise UsageError("invalid request: a spread directory comes as one stream")
                work = partial(self.services.spread_importer.import_directory, request, source)
            if isinstance(source, bytes) and not (finalize or spool_key or progress):
                result = await self.services.importer.import_bytes(request, source)
            else:
                result = await run_with_progress(progress, work)
        warning = await self.services.health.probe_for_reachability_warning()
        return replace(result, warnings=(*result.warnings, warning)) if warning else result

    async def import_many(
        self, requests: Sequence[ImportRequest], contents: Sequence[bytes]
    ) -> list[ImportResult | GossipcacheError]:
        """Import a batch of small files, and return the outcome of each."""
        started_at = trio.current_time()
        outcomes = await self.services.importer.import_files(requests, contents)
        for outcome in outcomes:
            record_command_metrics(self.metrics, "import", started_at, outcome)
        return [self.name_offline_machines(outcome) for outcome in outcomes]

    async def copy(self, request: CopyRequest) -> ImportResult:
        """Publish existing content under another name, without transferring it."""
        with time_command(self.metrics, "move" if request.move else "copy"):
            return await self.services.copier.copy(request)

    async def copy_many(
        self, requests: Sequence[CopyRequest]
    ) -> list[ImportResult | GossipcacheError]:
        """Run a batch of copies, and return the outcome of each."""
        started_at = trio.current_time()
        outcomes = await self.services.copier.copy_many(requests)
        for request, outcome in zip(requests, outcomes, strict=True):
            command = "move" if request.move else "copy"
            record_command_metrics(self.metrics, command, started_at, outcome)
        return [self.name_offline_machines(outcome) for outcome in outcomes]

    async def delete(self, request: DeleteRequest, *, or_mirrored: bool = False) -> DeleteResult:
        """Delete a task, or only this node's copy and the pin that would download it again.

        With `or_mirrored`, the name may be that of a mirrored model, image or bucket.
        """
        with time_command(self.metrics, "delete"):
            deleter = self.services.mirrored if or_mirrored else self.services.deleter
            delete = partial(deleter.delete, request)
            if not request.local:
                return await delete()
            result = await self.services.local_deleter.delete(request, delete)
            return replace(result, unpinned=await self.services.pins.discard(request.task.task_id))

    async def delete_many(
        self, requests: Sequence[DeleteRequest], timeout_s: float
    ) -> list[DeleteResult | GossipcacheError]:
        """Run a batch of deletions; see `Deleter.delete_many`."""
        started_at = trio.current_time()
        outcomes = await self.services.deleter.delete_many(requests, timeout_s)
        for outcome in outcomes:
            record_command_metrics(self.metrics, "delete", started_at, outcome)
        return [self.name_offline_machines(outcome) for outcome in outcomes]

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
        work = partial(services.exporter.open_export, request, fallback_file)
        with (
            time_command(self.metrics, "export"),
            services.export_failures.record(request.task),
            collect_warnings() as warnings,
        ):
            handle = await run_with_progress(progress, work)
        result = replace(handle.result, warnings=(*warnings, *handle.result.warnings))
        return export.ExportHandle(handle.file, result, handle.verify)

    async def push(
        self, request: PushRequest | BatchPushRequest, *, progress: ProgressCallback | None = None
    ) -> PushResult:
        """Copy a task to the nodes that the request selects."""
        with time_command(self.metrics, "push"), collect_warnings() as warnings:
            result = await run_with_progress(progress, partial(self.services.pusher.push, request))
        return replace(result, warnings=tuple(warnings))

    async def pin(
        self, request: PinRequest, *, progress: ProgressCallback | None = None
    ) -> PinnedEntry:
        """Keep the latest version of a task on this node."""
        return await run_with_progress(progress, partial(self.services.pins.pin, request))

    async def drain(
        self, progress: ProgressCallback | None = None, *, force: bool = False, leave: bool = False
    ) -> DrainResult:
        """Copy this node's tasks to other nodes as needed, so that this node can stop safely."""
        return await run_with_progress(
            progress, partial(self.services.drainer.drain, force=force, leave=leave)
        )

    # Status

    name_offline_machines = _delegate(lambda services: services.status.name_offline_machines)

    async def wait_for_join(self, timeout_s: float) -> bool:
        """Return whether this node's attempt to join the cluster finishes within `timeout_s`."""
        join_attempted = self.services.membership.join_attempted
        with trio.move_on_after(timeout_s):
            await join_attempted.wait()
        return join_attempted.is_set()


@contextmanager
def time_command(metrics: Metrics, command: str) -> Iterator[None]:
    """Record the duration and result of the block, unless it is cancelled."""
    started_at = trio.current_time()
    try:
        yield
    except ScratchFileRequired:
        raise  # This is no failure, because the client asks for an outline instead.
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
