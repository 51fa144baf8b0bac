"""Drop a copy only after other holders have confirmed theirs.

1. Mark the blob as being evicted. A node never confirms a marked blob.
2. Ask the other holders.
3. Drop the blob if enough other machines confirm. Otherwise unmark it and discard the responses.

The last holder to mark a blob was therefore confirmed by holders that stay, so enough copies
remain. A node that is draining has marked all of its blobs. `tests/node/space/eviction_model.py`
checks every interleaving of these steps.

Marks need no quorum and no timeouts, unlike grants from the schedulers.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

import trio

from gossipcache.auth.trust import TrustStore
from gossipcache.dht.membership.machines import count_other_machines
from gossipcache.dht.membership.service import MembershipService
from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import BlobId, NodeId, TaskId
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.node.copies.roles import find_copy_role
from gossipcache.node.members import Members
from gossipcache.protocol.messages.records import split_into_messages
from gossipcache.protocol.messages.replication import (
    ConfirmCopiesRequest,
    ConfirmCopiesResponse,
    CopyStatus,
)
from gossipcache.schedule.client import SchedulerClient
from gossipcache.system.env import Env
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference
from gossipcache.transfer.store.store import Store

RETRY_TIMEOUT_S = 3.0
MAX_RETRY_DELAY_S = 0.5


@dataclass(eq=False)
class CopyCheck:
    """One attempt to have other holders confirm their copies of a reference."""

    reference: Reference
    required_count: int
    """How many other machines must confirm."""
    holders: Sequence[NodeId]
    """The nodes to ask."""
    statuses: dict[NodeId, CopyStatus] = field(default_factory=dict)

    def list_nodes(self, status: CopyStatus) -> list[NodeId]:
        return [node for node, answer in self.statuses.items() if answer == status]


@dataclass
class CopyConfirmer:
    """Asks other holders to confirm their copies, and answers the same question."""

    env: Env
    transport: RpcTransport
    membership: MembershipService
    members: Members
    trust: TrustStore
    scheduler_client: SchedulerClient
    store: Store
    catalog: Catalog

    def __post_init__(self) -> None:
        self._evicting_blobs: list[BlobId] = []
        """The blobs that this node has marked, and so does not confirm."""
        self.is_draining = False
        """Whether this node is about to leave. It then neither confirms nor accepts copies."""
        self.transport.register_handler(ConfirmCopiesRequest, self._handle_request)

    def is_confirmed(self, check: CopyCheck) -> bool:
        return self.count_machines(check.list_nodes("confirmed")) >= check.required_count

    def count_machines(self, nodes: Iterable[NodeId]) -> int:
        """Return the number of distinct machines that `nodes` run on, apart from this one."""
        members = filter(None, map(self.membership.get_member, nodes))
        return count_other_machines(self.membership.me, members)

    def select_holders(self, reference: Reference, nodes: Iterable[NodeId]) -> list[NodeId]:
        """Return those of `nodes` whose confirmation would count."""
        trust = self.trust
        others = [node for node in nodes if node != self.members.node_id]
        # A publisher that we no longer know may have been trusted.
        is_trusted_file = not trust.is_distrusted(reference.signed.publisher)
        if is_trusted_file and trust.is_trusted(self.members.node_id):
            return [node for node in others if trust.is_trusted(node)]
        # If readers counted only trusted members too, they could never evict in a cluster that has
        # fewer of those than the file has required copies.
        return others

    async def drop_when_confirmed(
        self,
        required_counts: Mapping[Reference, int],
        drop: Callable[[list[BlobId]], Awaitable[None]],
        *,
        wait: bool = False,
    ) -> list[BlobId]:
        """Call `drop` with the blobs that other machines confirm, and return the remaining blobs.

        Args:
            required_counts: How many other machines must confirm each reference. A blob is dropped
                only if that holds for all of its references.
            drop: Removes the references before it returns, because the marks end then.
            wait: Whether to wait a few seconds for new copies. Otherwise, a blob is tried again
                only if another holder was evicting it at the same time.
        """
        remaining = dict.fromkeys(item.blob_id for item in required_counts)
        deadline = trio.current_time() + RETRY_TIMEOUT_S
        while required_counts:
            checks = await self._create_checks(required_counts)
            blob_ids = list(dict.fromkeys(check.reference.blob_id for check in checks))
            with self._mark_as_evicting(blob_ids):
                await self.ask_holders(checks)
                failed = [check for check in checks if not self.is_confirmed(check)]
                refused = {check.reference.blob_id for check in failed}
                confirmed = [blob_id for blob_id in blob_ids if blob_id not in refused]
                if confirmed:
                    await drop(confirmed)
            for blob_id in confirmed:
                del remaining[blob_id]
            retried = {
                check.reference.blob_id for check in failed if wait or check.list_nodes("evicting")
            }
            if not retried or trio.current_time() >= deadline:
                break
            required_counts = {
                item: count for item, count in required_counts.items() if item.blob_id in retried
            }
            # Holders that marked a blob at the same time have refused each other.
            await trio.sleep(self.env.rng.uniform(0, MAX_RETRY_DELAY_S))
        return list(remaining)

    async def _create_checks(self, required_counts: Mapping[Reference, int]) -> list[CopyCheck]:
        task_ids = [item.task_id for item, count in required_counts.items() if count]
        copies = await self.scheduler_client.find_copies(task_ids)
        checks = []
        for item, count in required_counts.items():
            holders = self.select_holders(item, copies.get(item.task_id, ()))
            can_succeed = self.count_machines(holders) >= count
            checks.append(CopyCheck(item, count, holders if can_succeed else ()))
        return checks

    @contextmanager
    def _mark_as_evicting(self, blob_ids: Sequence[BlobId]) -> Iterator[None]:
        self._evicting_blobs += blob_ids
        try:
            yield
        finally:
            for blob_id in blob_ids:
                self._evicting_blobs.remove(blob_id)

    async def ask_holders(self, checks: Sequence[CopyCheck]) -> None:
        """Fill in the statuses of `checks`, until all are confirmed or every node has been tried.

        The caller must have marked the blobs.
        """
        checks_by_node: defaultdict[NodeId, list[CopyCheck]] = defaultdict(list)
        for check in checks:
            for node in check.holders:
                checks_by_node[node].append(check)

        async def ask(node: NodeId, batch: list[CopyCheck]) -> None:
            tasks = tuple(
                (check.reference.task_id, check.reference.manifest_hash) for check in batch
            )
            try:
                response = await self.transport.request(
                    node, ConfirmCopiesRequest(tasks=tasks), ConfirmCopiesResponse, RPC_TIMEOUT_S
                )
            except GossipcacheError:
                return
            for check, status in zip(batch, response.statuses, strict=False):
                check.statuses[node] = status
            if all(self.is_confirmed(check) for check in checks if check.holders):
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for node, node_checks in checks_by_node.items():
                for batch in split_into_messages(node_checks):
                    nursery.start_soon(ask, node, batch)

    async def _unlink_if_needed(self, task_id: TaskId, blob_id: BlobId, peer: Peer) -> bool:
        """Move a copy away from root's hard links, if it is needed once `peer` has dropped its own.

        Returns False if that fails. `peer` may stop waiting, but finds it done when it asks again.
        """
        store, run = self.store, self.env.workers.run
        reference = self.catalog.find_reference(task_id, blob_id)
        if reference is None or blob_id not in self.catalog.linkable_blobs:
            return True

        def unlink() -> None:
            with store.catalog.protect(blob_id):
                blob, tree = store.catalog.get_blob(blob_id), store.reader.load_tree(blob_id)
                store.rewriter.rewrite(blob, tree, keeps_links=False)

        uncounted = {self.members.node_id, peer.node_id}
        try:
            if await run(partial(store.files.has_links_of_root, self.catalog.get_blob(blob_id))):
                signed = reference.signed
                role = await find_copy_role(self.catalog, self.scheduler_client, signed, uncounted)
                if role == "needed":
                    await run(unlink)
        except GossipcacheError, OSError:
            return False
        return True

    async def _handle_request(
        self, peer: Peer, request: ConfirmCopiesRequest
    ) -> ConfirmCopiesResponse:
        """Tell another holder which of our copies it may rely on."""
        store = self.store

        def find_copy(task_id: TaskId, manifest_hash: bytes) -> BlobId | None:
            for item in self.catalog.get_references(task_id):
                if item.is_current and item.manifest_hash == manifest_hash:
                    return item.blob_id
            return None

        def find_openable_blobs() -> set[BlobId]:
            found = set()
            for blob_id in filter(None, (find_copy(*task) for task in request.tasks)):
                # Opening a blob reveals whether its files were removed or modified from outside,
                # and reading it whether its disk is out.
                with (
                    suppress(GossipcacheError, OSError),
                    store.catalog.protect(blob_id),
                    closing(store.reader.open(blob_id)) as file,
                ):
                    file.read_at(0, 1)
                    found.add(blob_id)
            return found

        def get_status(blob_id: BlobId | None) -> CopyStatus:
            if self.is_draining:
                return "draining"
            if blob_id not in openable or blob_id in exposed:
                return "missing"
            if blob_id in evicting:
                return "evicting"
            blob = self.catalog.find_blob(blob_id)
            is_reliable = blob is not None and blob.is_reliable and not blob.is_borrowed
            return "confirmed" if is_reliable else "missing"

        exposed = set[BlobId]()
        for task in request.tasks:
            blob_id = find_copy(*task)
            if blob_id is not None and not await self._unlink_if_needed(task[0], blob_id, peer):
                exposed.add(blob_id)
        openable = await self.env.workers.run(find_openable_blobs)
        # There is no checkpoint from here on, so no eviction can end between reading a reference
        # and reading its mark.
        evicting = set(self._evicting_blobs)
        statuses = tuple(get_status(find_copy(*task)) for task in request.tasks)
        return ConfirmCopiesResponse(statuses=statuses)
