"""Copies that this node fetches at the request of another node (`copies.bring`).

Those that a peer has published take a share of the store (`Shares`). Content of schedulers does
not, since schedulers are trusted.

Schedulers also fetch content to find out whether a manifest is false (`disprove`). Then only the
node that asks has the content.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial

import trio

from gossipcache.errors import (
    Busy,
    GossipcacheError,
    Interrupted,
    NoSpace,
    NotPermitted,
    normalize_error,
)
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.net.interface import Peer
from gossipcache.node.content.availability import RECORD_TIMEOUT_S
from gossipcache.node.content.eviction import make_room, take_renewal
from gossipcache.node.content.fetch import fetch
from gossipcache.node.content.inline_fetch import Small, find_many, keep, may_be_small
from gossipcache.node.context import NodeContext, ProgressTracker
from gossipcache.protocol.manifest import Manifest, SignedManifest, is_digest_cid, verify_manifest
from gossipcache.protocol.messages.replication import ReplicateRequest, ReplicateResponse
from gossipcache.protocol.swarm import NO_CROSS_ZONE_PLAN, CrossZonePlan, PieceReport
from gossipcache.system.concurrency import for_each_concurrent, supervise
from gossipcache.transfer.files.ingest import compute_digest_tree
from gossipcache.transfer.store.index import StoredTask
from gossipcache.transfer.store.store import Store, same_pieces

ANSWER_WITHIN_S = 1.0
"""A node that waits for its copy to be complete is told the progress after this time."""
FETCHES_AT_ONCE = 4
SMALL_AT_ONCE = 128
"""Small tasks that wait are fetched together."""
DOWNLOADS_AT_ONCE = 32
"""So many small tasks that did not come together are downloaded at the same time. If their holder
has died, each download takes a second to find that out, and other copies wait."""
MAX_WAITING = 256
"""For each node that asks."""
TURN_S = 60.0
"""A copy that takes longer lets others go first, and waits for its next turn. So a few slow parents
do not hold up all copies."""
FULL_S = 90.0
"""After a copy did not fit, this node refuses copies of that size or more for this long, since the
search for room asks the replicas about every stored task. This is longer than the time between two
reviews of a task, so that the next review finds another node."""


@dataclass
class _Delivery:
    asker: NodeId
    signed: SignedManifest
    meter: ProgressTracker
    is_new: bool
    """Whether this node did not have all of this content."""
    source: NodeId | None = None
    """The only node that has the content. Set if the record has a manifest that may be false."""
    is_wanted: bool = False
    """Whether any request for it was more than a push; see `ReplicateRequest`."""
    turn_s: float = TURN_S
    ended: trio.Event = field(default_factory=trio.Event)
    failure: GossipcacheError | None = field(
        default_factory=lambda: Interrupted("the node stopped downloading the copy")
    )
    """Why the copy is not complete, once `ended` is set."""


@dataclass(frozen=True)
class _Refused:
    """There was no room for a copy of this size."""

    size: int
    message: str
    until: float


class Deliveries:
    """Answers `ReplicateRequest`, and fetches the copies. The nodes that ask take turns."""

    def __init__(self, services: NodeContext) -> None:
        self._services = services
        self._all: dict[bytes, _Delivery] = {}
        """What waits or is being fetched, by the name of the manifest."""
        self._waiting: dict[NodeId, deque[_Delivery]] = {}
        """By the node that asked, in the order of their next turns."""
        self._count = trio.Semaphore(0)
        """The number of copies that wait."""
        self._refused: _Refused | None = None
        self._making_room = trio.Lock()
        services.transport.register_handler(ReplicateRequest, self._on_keep_copy)

    async def run(self) -> None:
        """Fetches copies until cancelled."""
        async with trio.open_nursery() as nursery:
            for _ in range(FETCHES_AT_ONCE):
                metrics = self._services.metrics
                nursery.start_soon(supervise, metrics, "replication worker", self._fetch_copies)

    async def _on_keep_copy(self, peer: Peer, message: ReplicateRequest) -> ReplicateResponse:
        services = self._services
        asked = verify_manifest(message.manifest, services.cluster.cluster_id)
        delivery = self._all.get(asked.hash) or await self._begin(asked, peer.node_id)
        if delivery is None:
            return ReplicateResponse(done_bytes=asked.manifest.size, is_complete=True)
        delivery.is_wanted |= message.is_wanted
        if message.wait:
            with trio.move_on_after(ANSWER_WITHIN_S):
                await delivery.ended.wait()
        if delivery.ended.is_set() and delivery.failure is not None:
            raise delivery.failure
        return ReplicateResponse(
            done_bytes=delivery.meter.done_bytes, is_complete=delivery.ended.is_set()
        )

    async def _begin(self, asked: SignedManifest, asker: NodeId) -> _Delivery | None:
        """Begins to fetch the task. None: a complete copy is here."""
        services = self._services
        # Only tasks that the replicas know may fill this node's disk.
        record = await services.records.read(asked.task_id, timeout_s=RECORD_TIMEOUT_S)
        standing = None if record is None else record.manifest
        stored = services.store.find(asked.task_id)
        source = None
        if record is None or standing is None:
            raise NotPermitted("the record replicas have no such entry")
        if standing.hash != asked.hash:
            self._check_doubt(asked, standing, stored)
            source, standing = asker, asked
        elif stored is not None and stored.manifest_name == asked.hash:
            await take_renewal(services, stored, record)
            if stored.complete and stored.settled:
                return None
        if services.drain_lock.locked():
            raise NotPermitted("the node is being drained")
        self._check_room(standing)
        if asked.hash not in self._all:
            if len(self._waiting.get(asker, ())) >= MAX_WAITING:
                raise Busy("too many copies are queued on this node")
            meter = ProgressTracker("copy", standing.manifest.size)
            is_new = stored is None or not stored.complete or stored.manifest_name != asked.hash
            delivery = _Delivery(asker, standing, meter, is_new, source)
            self._all[asked.hash] = delivery
            self._wait(delivery)
        return self._all[asked.hash]

    def _check_doubt(
        self, asked: SignedManifest, standing: SignedManifest, stored: StoredTask | None
    ) -> None:
        """Raises `NotPermitted` if this node need not find out whether `standing` is false."""
        is_proven = stored is not None and stored.complete and stored.manifest_name == standing.hash
        is_newer = asked.manifest.generation > standing.manifest.generation
        is_judge = "scheduler" in self._services.config.roles
        if is_proven or not (is_newer and is_judge and is_digest_cid(asked.manifest.cid)):
            raise NotPermitted("the record replicas have no such entry")

    def _check_room(self, signed: SignedManifest) -> None:
        if self._exceeds_share(signed):
            name = self._services.get_member_name(signed.publisher)
            raise NoSpace(f"the cache is full, and {name} has used up its quota")
        if (refused := self._refusal(signed.manifest.size)) is not None:
            raise NoSpace(refused.message)

    def _exceeds_share(self, signed: SignedManifest) -> bool:
        """Whether other content would have to go for more than the share of a peer."""
        store, size = self._services.store, signed.manifest.size
        invite = self._invite_of(signed.publisher)
        return store.excess_bytes(size) > 0 and store.shares.are_exceeded(
            signed.signed.key, invite, size
        )

    def _refusal(self, size: int) -> _Refused | None:
        """Set if there was no room for a copy of this size a moment ago."""
        refused = self._refused
        if refused is None or trio.current_time() >= refused.until or size < refused.size:
            return None
        return refused

    def _invite_of(self, publisher: NodeId) -> bytes | None:
        """The invite whose share a copy takes. None: the copy takes no share."""
        services = self._services
        return (
            None if publisher == services.node_id else services.policy.trust.quota_group(publisher)
        )

    def _wait(self, delivery: _Delivery) -> None:
        self._waiting.setdefault(delivery.asker, deque()).append(delivery)
        self._count.release()

    def _next(self) -> _Delivery:
        asker, queue = next(iter(self._waiting.items()))
        del self._waiting[asker]
        delivery = queue.popleft()
        if queue:
            self._waiting[asker] = queue
        return delivery

    async def _fetch_copies(self) -> None:
        while True:
            await self._count.acquire()
            deliveries = [self._next()]
            with suppress(trio.WouldBlock):
                while may_be_small(deliveries[-1].signed) and len(deliveries) < SMALL_AT_ONCE:
                    self._count.acquire_nowait()
                    deliveries.append(self._next())
            try:
                await self._fetch_all(deliveries)
            finally:
                for delivery in deliveries:
                    self._end(delivery)

    async def _fetch_all(self, deliveries: list[_Delivery]) -> None:
        """Fetches these copies. Those that have to wait for another turn leave the list."""
        services = self._services
        fitting = [one for one in deliveries if not self._exceeds_share(one.signed)]
        if fitting:
            smallest = min(fitting, key=lambda one: (one.signed.manifest.size, not one.is_wanted))
            await self._make_room(smallest)
        small = [
            one.signed.task_id
            for one in fitting
            if one.source is None
            and may_be_small(one.signed)
            and self._refusal(one.signed.manifest.size) is None
        ]
        kept: dict[TaskId, Small] = {}
        if small:
            with suppress(GossipcacheError, OSError):  # `_fetch` will meet the same.
                kept = await keep(services, await find_many(services, small))

        async def complete(delivery: _Delivery) -> None:
            came = kept.get(delivery.signed.task_id)
            try:
                if came is None or came.signed.hash != delivery.signed.hash:
                    with trio.move_on_after(delivery.turn_s) as turn:
                        await self._fetch(delivery)
                    if turn.cancelled_caught:
                        delivery.turn_s *= 2  # A piece can take longer than a turn.
                        deliveries.remove(delivery)
                        self._wait(delivery)
                        return
                delivery.failure = None
            except (GossipcacheError, OSError) as error:
                delivery.failure = normalize_error(error)
                services.metrics.count("replication_failures")
            self._end(delivery)

        await for_each_concurrent(tuple(deliveries), complete, limit=DOWNLOADS_AT_ONCE)
        shares: dict[bytes, list[TaskId]] = {}
        for delivery in deliveries:
            invite = self._invite_of(delivery.signed.publisher)
            if delivery.is_new and delivery.failure is None and invite is not None:
                shares.setdefault(invite, []).append(delivery.signed.task_id)
        for invite, task_ids in shares.items():
            await services.env.workers.run(partial(services.store.keep_for, invite, task_ids))

    async def _make_room(self, delivery: _Delivery) -> None:
        """Makes room for a copy, or notes that there is none. One copy after the other: to look for
        room, this node asks the replicas about each of its tasks."""
        store, size = self._services.store, delivery.signed.manifest.size
        async with self._making_room:
            if store.excess_bytes(size) <= 0 or self._refusal(size) is not None:
                return
            await make_room(self._services, size, is_wanted=delivery.is_wanted)
            if store.excess_bytes(size) > 0:
                until = trio.current_time() + FULL_S
                self._refused = _Refused(size, "the cache is full", until)

    async def _fetch(self, delivery: _Delivery) -> None:
        size = delivery.signed.manifest.size
        stored = self._services.store.find(delivery.signed.task_id)
        is_started = stored is not None and same_pieces(stored.signed, delivery.signed)
        if not (is_started or self._exceeds_share(delivery.signed)):
            await self._make_room(delivery)  # `fetch` would evict only spare copies.
        self._check_room(delivery.signed)
        try:
            swarm = None if delivery.source is None else OneParent(delivery.source)
            await fetch(self._services, delivery.signed, meter=delivery.meter, swarm=swarm)
        except NoSpace as error:
            self._refused = _Refused(size, error.message, trio.current_time() + FULL_S)
            raise
        if delivery.source is not None:
            await disprove(self._services, delivery.signed)

    def _end(self, delivery: _Delivery) -> None:
        if not delivery.ended.is_set():
            del self._all[delivery.signed.hash]
            delivery.ended.set()


# False manifests under a cid that names its content (`sha256:`, `tree:`)
#
# A peer can publish such a manifest before somebody imports the content: it has the right digest,
# and pieces that do not add up to it. A scheduler replaces the manifest after it has fetched the
# content from the importer, and has verified it against the cid. Peers can lie, so their word is
# not enough.


class OneParent:
    """The `ParentSource` of content that one node has, and that no record names yet."""

    cross_zone_plan: CrossZonePlan = NO_CROSS_ZONE_PLAN

    def __init__(self, parent: NodeId) -> None:
        self._parents: tuple[NodeId, ...] = (parent,)

    async def next_parents(self) -> tuple[NodeId, ...]:
        """The node, once."""
        if not self._parents:
            await trio.sleep_forever()
        parents, self._parents = self._parents, ()
        return parents

    def report_pieces(self, have: Collection[int], reports: tuple[PieceReport, ...]) -> None:
        """Nobody needs the report."""

    def report_failure(self, parent: NodeId, reason: str) -> None:
        """There is no other parent."""


async def disprove(services: NodeContext, mine: SignedManifest) -> None:
    """Puts `mine` in the place of the manifest in the record, if that one is false. Call this on a
    scheduler that has the content. Raises `TimedOut`."""
    standing = await services.records.read_manifest(mine.task_id, timeout_s=RECORD_TIMEOUT_S)
    if standing is not None:
        manifest = standing.manifest
        if await services.env.workers.run(lambda: _is_true(services.store, manifest)):
            return
    await services.records.restore(mine, disproves=standing)


def _is_true(store: Store, manifest: Manifest) -> bool:
    """Whether a manifest describes the content that is stored here."""
    signed = store.require(TaskId(manifest.task_id)).signed
    known = signed.manifest
    if (known.size, known.listing_size) != (manifest.size, manifest.listing_size):
        return False
    with closing(store.open_data(signed)) as file:
        return compute_digest_tree(file, manifest.piece_size).root == manifest.root
