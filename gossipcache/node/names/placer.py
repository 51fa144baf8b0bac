"""Choose the machines for single files that are imported with `spread`. `handover` moves them.

The room of the machines is polled rarely, and we subtract what we have placed since. A stale figure
costs only balance, because a machine that is full refuses a file, and the next one is asked.
"""

import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import trio

from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.placement import RotatingPlacement
from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.reads import select_reachable
from gossipcache.errors import NoSpace
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.model.units import format_count, format_size
from gossipcache.node.names.handover import Handover
from gossipcache.node.names.publication import Publication
from gossipcache.protocol.manifest import Manifest
from gossipcache.schedule.client import SchedulerClient
from gossipcache.system.concurrency import Notifier
from gossipcache.transfer.store.catalog import Catalog

POLL_INTERVAL_S = 10.0
POLL_INTERVAL_PER_MACHINE_S = 0.1
"""In a large cluster, a writer thus sends ten requests a second for this."""
SHORTAGE_POLL_INTERVAL_S = 1.0
"""Applies while the other machines seem to have no room for a file."""
MAX_UNPOLLED_FRACTION = 0.125
"""After filling this much of the room, we look at what other writers have done meanwhile."""


class _Existing(NamedTuple):
    """The content that a name has now."""

    manifest: Manifest
    holders: list[str]
    """The ids of the machines that should go on keeping the name."""


@dataclass
class Placer:
    """Sets `Publication.holders`."""

    membership: MembershipService
    records: RecordClient
    scheduler_client: SchedulerClient
    catalog: Catalog
    handover: Handover

    def __post_init__(self) -> None:
        self._placement = RotatingPlacement()
        self._poll_lock = trio.Lock()
        self._polled_at = -math.inf
        self._polled_version = -1

    async def place(self, items: Sequence[Publication]) -> list[Publication]:
        """Return `items` with their holders. One for which no machine has room has none."""
        existing = await self._find_existing([item.task_id for item in items])
        machine_count = len(self._placement.machines)
        await self._poll(max(POLL_INTERVAL_S, POLL_INTERVAL_PER_MACHINE_S * machine_count))
        largest_bytes = max(item.manifest.size for item in items)
        if not self._placement.has_room_elsewhere(largest_bytes):
            await self._poll(SHORTAGE_POLL_INTERVAL_S)
        # The next file has to pass through this machine, perhaps before this one has left.
        choose = partial(self._choose_holders, transit_bytes=2 * largest_bytes)
        return [replace(item, holders=choose(item, existing.get(item.task_id))) for item in items]

    def _choose_holders(
        self, item: Publication, old: _Existing | None, transit_bytes: int
    ) -> list[NodeId]:
        size, count = item.manifest.size, item.copies or item.manifest.copies
        if old is None:
            machines = self._placement.assign(size, count, transit_bytes)
        else:
            # The old version becomes evictable once the name has changed.
            machines = self._placement.assign(
                size,
                max(count, old.manifest.copies) if item.copies is None else count,
                transit_bytes,
                dict.fromkeys(old.holders, old.manifest.size),
            )
        return [NodeId(bytes.fromhex(machine.id)) for machine in machines]

    async def _find_existing(self, task_ids: Sequence[TaskId]) -> dict[TaskId, _Existing]:
        records, me = self.records, self.membership.me.node_id
        reads = select_reachable(await records.read_many(task_ids, records.short_timeout_s))
        live = {key: records.get_live_manifest(read.record) for key, read in reads.items()}
        manifests = {key: signed.manifest for key, signed in live.items() if signed is not None}
        copies = await self.scheduler_client.find_copies(manifests) if manifests else {}
        existing = {}
        for task_id, manifest in manifests.items():
            holders = [node for node in copies.get(task_id, ()) if node != me]
            own = self.catalog.find_current(task_id)
            if own is not None and own.is_original:  # Otherwise, we have only read it.
                holders = [me, *holders][: manifest.copies]
            existing[task_id] = _Existing(manifest, [node.hex() for node in holders])
        return existing

    async def _poll(self, max_age_s: float) -> None:
        """Ask the machines for their room, unless the last answers are still good."""
        oldest = trio.current_time() - max_age_s
        async with self._poll_lock:
            is_current = (
                self._polled_at >= oldest and self._polled_version == self.membership.version
            )
            if is_current and self._placement.filled_fraction < MAX_UNPOLLED_FRACTION:
                return
            version = self.membership.version
            self._placement.update(await self.handover.list_machines())
            self._polled_at, self._polled_version = trio.current_time(), version

    async def explain_refusal(self, size: int, local_error: NoSpace | None = None) -> NoSpace:
        """Return the error for a file that this machine has refused, or that got no holder."""
        await self._poll(SHORTAGE_POLL_INTERVAL_S)
        if local_error is not None and self._placement.has_room_elsewhere(size):
            return NoSpace(
                f"{local_error.message}; a spread file has to pass through this machine",
                f"write smaller files, or write on another machine, or {local_error.hint}",
            )
        machines = self._placement.machines
        most_bytes = max(map(self._placement.get_room_bytes, machines), default=0)
        return NoSpace(
            f"cannot spread {format_size(size)}: no machine has room for it (at most"
            f" {format_size(most_bytes)} on the {format_count(len(machines), 'machine')} online)",
            "add or start machines, or free up space; 'gossipcache status' shows how full each is",
        )


class Transit:
    """The spread files that take space on this machine now, and will soon leave it."""

    def __init__(self) -> None:
        self._count = 0
        self._changed = Notifier()
        self.departure_count = 0

    def record_departure(self) -> None:
        """Note that files may have left. Call this within `track`."""
        self.departure_count += 1

    @contextmanager
    def track(self) -> Iterator[None]:
        """Make others wait for the block. It must not wait for a client, which may be idle."""
        self._count += 1
        try:
            yield
        finally:
            self._count -= 1
            self._changed.notify_all()

    async def wait_for_departure(self, seen_count: int) -> bool:
        """Return True once files have left since `seen_count`, or False if none is going to."""
        while self.departure_count == seen_count and self._count:
            await self._changed.wait()
        return self.departure_count != seen_count

    async def retry[R](self, write: Callable[[], Awaitable[R]]) -> R:
        """Run a write. If the store refuses it, run it again whenever other files have left."""
        while True:
            seen_count = self.departure_count
            try:
                with self.track():
                    return await write()
            except NoSpace as error:
                if not (error.required_bytes and await self.wait_for_departure(seen_count)):
                    raise
