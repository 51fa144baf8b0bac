"""The server side of the piece protocol."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import trio

from gossipcache.errors import IntegrityError, NodeUnreachable, ProtocolError, TaskNotFound
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.net.interface import PieceChannel
from gossipcache.protocol.messages.transfer import OpenTaskRequest, TaskRefusalCode, TaskRefused
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.download.runner import LivePieces
from gossipcache.transfer.limits import TransferLimits
from gossipcache.transfer.store.index import StoredTask
from gossipcache.transfer.store.store import Store
from gossipcache.transfer.upload.channel import ServedTask, SuperSeedingCoordinator, UploadSession

OPEN_TASK_TIMEOUT_S = 10.0
"""How long a new channel has to send `OpenTaskRequest`."""
MAX_CHANNELS = 1024
"""Bounds the memory used by pending requests. Further channels are refused as `busy`."""
GUARANTEED_CHANNELS_PER_CHILD = 2
"""Eviction never leaves a child with fewer channels than this."""
DISK_ERROR_COOLDOWN_S = 10.0
"""How long a task is refused after a read error, so that reconnecting children learn why."""


class PieceServer:
    """A server that uploads stored tasks over piece channels, sharing upload slots fairly.

    Pieces are streamed from the file to the connection rather than loaded into memory.
    """

    def __init__(
        self,
        node_id: NodeId,
        env: Env,
        store: Store,
        metrics: Metrics,
        live_pieces: LivePieces,
        limits: TransferLimits,
        scheduler_time: Callable[[], float],
    ) -> None:
        """Create a server.

        `live_pieces` comes from the node's `Downloader`, so that pieces are served as they arrive.
        `scheduler_time` returns the Unix time against which expiry is checked.
        """
        self._scheduler_time = scheduler_time
        self._node_id = node_id
        self._env = env
        self._store = store
        self._metrics = metrics
        self._live_pieces = live_pieces
        self._limits = limits
        self._offers: dict[bytes, SuperSeedingCoordinator] = {}
        """Super-seeding state by manifest hash, for complete tasks that have children."""
        self._channels: dict[NodeId, dict[trio.CancelScope, None]] = {}
        """The cancel scopes of each child's channels, oldest first."""
        self._unreadable_until: dict[TaskId, float] = {}

    async def serve(self, channel: PieceChannel) -> None:
        """Serve a channel until it closes, disconnecting the child on a protocol error."""
        self._metrics.count("piece_channels")
        try:
            await self._serve_or_refuse(channel)
        except* ProtocolError:
            self._metrics.count("piece_protocol_errors")
        except* (trio.EndOfChannel, NodeUnreachable):
            pass
        except* (OSError, IntegrityError):
            self._metrics.count("piece_read_errors")
        finally:
            await channel.aclose()

    async def _serve_or_refuse(self, channel: PieceChannel) -> None:
        child = channel.peer.node_id
        if sum(map(len, self._channels.values())) >= MAX_CHANNELS and not self._evict_channel_for(
            child
        ):
            await self._refuse_as_busy(channel)
            return
        with trio.CancelScope() as scope:
            self._channels.setdefault(child, {})[scope] = None
            try:
                await self._serve_task(channel)
            finally:
                self._remove_channel(child, scope)

    def _evict_channel_for(self, child: NodeId) -> bool:
        """Try to close a channel in favor of a new one from `child`, and return whether we did.

        We close the oldest channel of the child that has the most. Otherwise, a few nodes could
        lock out all others by holding idle channels.
        """
        busiest = max(self._channels, key=lambda node: len(self._channels[node]))
        if len(self._channels[busiest]) <= max(
            GUARANTEED_CHANNELS_PER_CHILD, len(self._channels.get(child, ())) + 1
        ):
            return False
        oldest = next(iter(self._channels[busiest]))
        self._remove_channel(busiest, oldest)
        oldest.cancel()
        self._metrics.count("piece_channels_evicted")
        return True

    def _remove_channel(self, child: NodeId, scope: trio.CancelScope) -> None:
        channels = self._channels.get(child, {})
        channels.pop(scope, None)
        if not channels:
            self._channels.pop(child, None)

    async def _refuse_as_busy(self, channel: PieceChannel) -> None:
        await _receive_open_task_request(channel)
        self._metrics.count("piece_channels_refused")
        await channel.send(TaskRefused(code="busy"))

    async def _serve_task(self, channel: PieceChannel) -> None:
        request = await _receive_open_task_request(channel)
        task_id = TaskId(request.task_id)
        with ExitStack() as stack:
            opened = await self._open_task(request, stack)
            if not isinstance(opened, ServedTask):
                self._metrics.count("piece_tasks_refused")
                await channel.send(TaskRefused(code=opened))
                return
            self._store.touch(task_id, self._scheduler_time())
            offers = stack.enter_context(
                self._register_for_super_seeding(opened, channel.peer.node_id, request)
            )
            upload = UploadSession(
                channel,
                opened,
                offers,
                self._env.workers,
                self._limits,
                self._metrics,
            )
            try:
                await upload.run(follow=request.follow)
            except* OSError:
                self._unreadable_until[task_id] = trio.current_time() + DISK_ERROR_COOLDOWN_S
                raise

    @contextmanager
    def _register_for_super_seeding(
        self, task: ServedTask, child: NodeId, request: OpenTaskRequest
    ) -> Iterator[SuperSeedingCoordinator | None]:
        """Register `child` for super-seeding for the duration of the block.

        Yields None if super-seeding does not apply to the task.
        """
        stored, manifest_hash = task.find_store_entry(), request.manifest_name
        if stored is None or not stored.have.complete or not task.manifest.piece_count:
            yield None
            return
        if not request.follow:
            offers = self._offers.get(manifest_hash)
            yield offers if offers is not None and offers.core.has_child(child) else None
            return
        total = task.manifest.piece_count
        # The publisher starts at piece 0, so that a sole child can hash the content in order.
        is_publisher = stored.signed.publisher == self._node_id
        start = 0 if is_publisher else self._env.rng.randrange(total)
        offers = self._offers.setdefault(manifest_hash, SuperSeedingCoordinator(total, start))
        offers.core.add_child(child)
        try:
            yield offers
        finally:
            offers.core.remove_child(child)
            if offers.core.is_idle:
                self._offers.pop(manifest_hash, None)

    def _find_task(self, request: OpenTaskRequest) -> StoredTask | None:
        """Return the task with the requested manifest, or None if it is missing or expired.

        This also finds superseded manifests.
        """
        stored = self._store.named(TaskId(request.task_id), request.manifest_name)
        return None if stored is None or stored.is_expired(self._scheduler_time()) else stored

    async def _open_task(
        self, request: OpenTaskRequest, stack: ExitStack
    ) -> ServedTask | TaskRefusalCode:
        """Open the requested task, or return a refusal code if it cannot be served."""
        task_id = TaskId(request.task_id)
        if trio.current_time() < self._unreadable_until.get(task_id, 0.0):
            return "unreadable"
        if (found := self._find_task(request)) is None:
            return "not_found"
        task_id = found.task_id
        stack.enter_context(self._store.using(task_id))
        try:
            store = self._store
            tree, file = await self._env.workers.run(
                lambda: (store.tree(found.signed), store.open_data(found.signed))
            )
        except TaskNotFound:
            return "not_found"
        except IntegrityError as error:
            current = self._store.find(task_id)
            if current is not None and current.suspect:
                return "busy"  # The content is being verified again, and may turn out to be intact.
            cause = error.__cause__
            is_disk = isinstance(cause, OSError) and not isinstance(cause, FileNotFoundError)
            return "unreadable" if is_disk else "damaged"
        except OSError:
            self._metrics.count("piece_read_errors")
            return "unreadable"
        stack.callback(file.close)
        stored = self._find_task(request)
        if stored is None or stored.place != found.place:
            # The entry lists the pieces we have, so it must describe the file that we opened.
            return "not_found"
        manifest, manifest_hash = stored.signed.manifest, stored.manifest_name
        return ServedTask(
            self._store, self._live_pieces, manifest, manifest_hash, tree, file, stored
        )


async def _receive_open_task_request(channel: PieceChannel) -> OpenTaskRequest:
    with trio.move_on_after(OPEN_TASK_TIMEOUT_S):
        message = await channel.receive()
        if not isinstance(message, OpenTaskRequest):
            raise ProtocolError(f"expected OpenTaskRequest, got {type(message).__name__}")
        return message
    raise trio.EndOfChannel
