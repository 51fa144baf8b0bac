"""A reader's side of read leases. The package's docstring has the argument for their safety."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from math import inf

import trio
from cachetools import FIFOCache, TTLCache

from gossipcache.dht.records.reads import Confirmed
from gossipcache.dht.records.reconfiguration import has_quorums
from gossipcache.errors import GossipcacheError, NotPermitted, ProtocolError
from gossipcache.model.ids import NodeId, TaskId, list_parent_names
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.read_leases import (
    NONCE_BYTES,
    READ_LEASE_S,
    ReadLeaseRequest,
    ReadLeaseResponse,
    RecallLeaseRequest,
    RecallLeaseResponse,
    ReturnLeasesRequest,
    ReturnLeasesResponse,
)
from gossipcache.system.concurrency import BackgroundTasks, for_each_concurrent
from gossipcache.system.env import Env

USABLE_S = 0.9 * READ_LEASE_S
"""How long we use a lease. The rest allows for a clock that runs slower than a grantor's."""
STRAGGLER_WAIT_S = 0.45 * USABLE_S
"""How long a request waits for all schedulers, although enough have granted.

A change of grantors voids the kept reads, so we wait for nearly the half lease that a renewal has.
"""
ABSENTEE_WAIT_S = 0.2 * USABLE_S
"""The same for a scheduler that has also missed the last renewal. A longer one would leave gaps."""
RETURN_TIMEOUT_S = 0.25
"""A node that stops needs most of its time to announce that it leaves."""
MIN_READS = 8
"""How many reads within `READ_LEASE_S` are worth a request. One command makes fewer."""
MAX_RENEWALS = 8
"""After this many renewals below a subtree within `READ_LEASE_S`, it gets a lease of its own."""
RETRY_PAUSE_S = 2 * READ_LEASE_S
OLD_SCHEDULER_PAUSE_S = 60.0
"""How long we leave out a scheduler that does not know the request."""
MAX_LEASES = 4096
MAX_KEPT_READS = 200_000
"""About 40 MB. A vacant directory takes one, however many files it has."""


@dataclass(eq=False, slots=True)
class ReadLease:
    """The grants for one subtree. A lease whose grants change is replaced, and is void for good."""

    grant_ids: Mapping[NodeId, bytes]
    is_vacant: bool
    expires_at: float = -inf
    """On the clock `Env.boot_time`."""
    ends_by_wall_s: float = inf
    """A Unix time that no grantor's clock reaches before the lease expires."""

    def is_in_force(self, now: float) -> bool:
        return now < self.expires_at


@dataclass
class LeaseHolder:
    """Keeps leases on the subtrees that this node reads often, and the reads that they cover."""

    env: Env
    rpc: RpcTransport
    background: BackgroundTasks
    list_schedulers: Callable[[], Sequence[NodeId]]

    def __post_init__(self) -> None:
        self._leases: dict[str, ReadLease] = {}
        """In the order of their last renewal. A lapsed one is kept, because it may be renewed."""
        self._kept_reads = FIFOCache[TaskId, tuple[ReadLease, bytes | None]](MAX_KEPT_READS)
        """The hash of each task's manifest, or None if it has none."""
        self._requests: dict[str, trio.CancelScope] = {}
        self._read_counts: Counter[str] = Counter()
        self._renewal_counts: Counter[str] = Counter()
        """How many leases below each subtree were renewed."""
        self._counts_expire_at = -inf
        self._paused_subtrees = TTLCache[str, None](MAX_LEASES, RETRY_PAUSE_S, trio.current_time)
        self._old_schedulers = TTLCache[NodeId, None](
            MAX_LEASES, OLD_SCHEDULER_PAUSE_S, trio.current_time
        )
        self._granted_until = -inf
        """When the last grant that we may have got expires, on Trio's clock."""
        self._has_returned_leases = False
        self.rpc.register_handler(RecallLeaseRequest, self._handle_recall)

    @cached_property
    def _process(self) -> bytes:
        return self.env.entropy(NONCE_BYTES)

    # Using leases

    def find_lease(self, name: str) -> ReadLease | None:
        """Return the narrowest lease in force that covers `name`."""
        now = self.env.boot_time()
        for subtree in (name, *list_parent_names(name)):
            lease = self._find_in_force(subtree, now)
            if lease is not None:
                return lease
        return None

    def _find_in_force(self, subtree: str, now: float) -> ReadLease | None:
        lease = self._leases.get(subtree)
        return lease if lease is not None and lease.is_in_force(now) else None

    def keep_read(self, lease: ReadLease, task_id: TaskId, read: Confirmed) -> None:
        """Keep the result of a read that began after `find_lease` had returned `lease` for it."""
        if read.voters and all(node in lease.grant_ids for node in read.voters):
            self._kept_reads[task_id] = lease, None if read.head is None else read.head.hash

    def is_current(self, task_id: TaskId, signed: SignedManifest | None) -> bool:
        """Return whether a quorum read would return `signed` now. None means a missing task."""
        lease, kept_hash = self._kept_reads.get(task_id, (None, None))
        if lease is None or not lease.is_in_force(self.env.boot_time()):
            return False
        if signed is None:
            return kept_hash is None
        return kept_hash == signed.hash and not signed.manifest.is_expired(lease.ends_by_wall_s)

    def is_vacant(self, subtree: str) -> bool:
        """Return whether a quorum read would find no name below `subtree` now."""
        lease = self._find_in_force(subtree, self.env.boot_time())
        return lease is not None and lease.is_vacant

    # Getting leases

    def count_read(self, subtrees: Sequence[str]) -> None:
        """Count a read that a lease on any of `subtrees`, narrowest first, would have covered.

        The narrowest subtree that is read often gets a lease, because fewer writes disturb it.
        Many such leases give way to one on their parent, because each of them costs renewals.
        """
        now = self.env.boot_time()
        if now >= self._counts_expire_at:
            self._read_counts.clear()
            self._renewal_counts.clear()
            self._counts_expire_at = now + READ_LEASE_S
        for at, subtree in reversed(list(enumerate(subtrees))):
            if subtree in self._requests:
                return
            lease = self._find_in_force(subtree, now)
            if lease is not None:
                self._read_counts[subtree] += 1
                is_due = lease.expires_at - now < USABLE_S / 2
                if is_due and self._request_if_worthwhile(subtree):
                    self._count_renewal(parents=subtrees[at + 1 :])
                return
        for subtree in subtrees:
            self._read_counts[subtree] += 1
            if self._request_if_worthwhile(subtree):
                return

    def _count_renewal(self, parents: Sequence[str]) -> None:
        for parent in parents:
            self._renewal_counts[parent] += 1
            if self._renewal_counts[parent] >= MAX_RENEWALS and self._try_request(parent):
                self._renewal_counts.clear()  # The wider parents have counted the same renewals.
                return

    def _request_if_worthwhile(self, subtree: str) -> bool:
        count = self._read_counts[subtree]
        # With fewer reads than schedulers, a lease would cost more requests than it saves.
        if count < MIN_READS or count < len(self.list_schedulers()):
            return False
        return self._try_request(subtree)

    def _try_request(self, subtree: str) -> bool:
        if subtree in self._paused_subtrees or self._has_returned_leases:
            return False
        del self._read_counts[subtree]
        schedulers = self.list_schedulers()
        self.background.start_soon("a request for a lease", self._request, subtree, schedulers)
        self._requests[subtree] = trio.CancelScope()
        self._granted_until = trio.current_time() + USABLE_S + READ_LEASE_S
        return True

    async def _request(self, subtree: str, schedulers: Sequence[NodeId]) -> None:
        grants: dict[NodeId, ReadLeaseResponse] = {}
        expires_at = self.env.boot_time() + USABLE_S
        try:
            with self._requests[subtree] as scope:
                grants = await self._collect_grants(subtree, schedulers)
        finally:
            del self._requests[subtree]
        if scope.cancel_called or not _are_grants_sufficient(grants):
            self._paused_subtrees[subtree] = None
        else:
            self._install(subtree, grants, expires_at)

    async def _collect_grants(
        self, subtree: str, schedulers: Sequence[NodeId]
    ) -> dict[NodeId, ReadLeaseResponse]:
        grants: dict[NodeId, ReadLeaseResponse] = {}
        request = ReadLeaseRequest(folder=subtree, process=self._process)
        asked = [node for node in schedulers if node not in self._old_schedulers]
        lease = self._find_in_force(subtree, self.env.boot_time())
        expected = asked if lease is None else list(lease.grant_ids)
        sent_at = trio.current_time()

        async def ask(node: NodeId) -> None:
            try:
                grants[node] = await self.rpc.request(node, request, ReadLeaseResponse, inf)
            except ProtocolError:
                self._old_schedulers[node] = None
            except GossipcacheError:
                pass  # The others may be enough.
            if _are_grants_sufficient(grants):
                has_all_expected = all(grantor in grants for grantor in expected)
                wait_s = ABSENTEE_WAIT_S if has_all_expected else STRAGGLER_WAIT_S
                wait.deadline = sent_at + wait_s

        with trio.move_on_after(USABLE_S) as wait:
            await for_each_concurrent(asked, ask)
        return grants

    def _install(
        self, subtree: str, grants: Mapping[NodeId, ReadLeaseResponse], expires_at: float
    ) -> None:
        grant_ids = {node: grant.grant_id for node, grant in grants.items()}
        lease = self._end_lease(subtree)
        if lease is None or lease.grant_ids != grant_ids:
            lease = ReadLease(grant_ids, all(grant.is_vacant for grant in grants.values()))
        lease.expires_at = expires_at
        # A grantor rounds its time down to a whole second.
        lease.ends_by_wall_s = max(grant.wall_s for grant in grants.values()) + 1 + READ_LEASE_S
        self._leases[subtree] = lease
        if len(self._leases) > MAX_LEASES:
            self._end_lease(next(iter(self._leases)))

    def _end_lease(self, subtree: str) -> ReadLease | None:
        lease = self._leases.pop(subtree, None)
        if lease is not None:
            lease.expires_at = -inf
        return lease

    async def return_leases(self) -> None:
        """Stop using leases for good, and tell the schedulers, so that no write waits for us."""
        self._has_returned_leases = True
        for scope in self._requests.values():
            scope.cancel()
        for subtree in list(self._leases):
            self._end_lease(subtree)
        if trio.current_time() >= self._granted_until:
            return
        request = ReturnLeasesRequest(process=self._process)

        async def tell(node: NodeId) -> None:
            with suppress(GossipcacheError):  # Its grants then expire.
                await self.rpc.request(node, request, ReturnLeasesResponse, inf)

        with trio.move_on_after(RETURN_TIMEOUT_S):
            await for_each_concurrent(self.list_schedulers(), tell)

    async def _handle_recall(self, _peer: Peer, message: RecallLeaseRequest) -> RecallLeaseResponse:
        if message.process != self._process:
            raise NotPermitted("cannot return the lease: another process has it")
        self._end_lease(message.folder)
        self._paused_subtrees[message.folder] = None
        if message.folder in self._requests:
            self._requests[message.folder].cancel()
        return RecallLeaseResponse()


def _are_grants_sufficient(grants: Mapping[NodeId, ReadLeaseResponse]) -> bool:
    """Return whether the grants are for one ring, and include a quorum of each replica set."""
    rings = [grant.ring for grant in grants.values()]
    # This runs after each answer, so only the last ones should get as far as comparing the rings.
    if not rings or not has_quorums(rings[0].as_previous, grants):
        return False
    return all(ring == rings[0] for ring in rings)
