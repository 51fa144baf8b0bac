"""Mark and sweep: delete the shards that no name needs.

1. Note the record version of each shard.
2. List the claims, and ask their nodes which writes are running. Those keep their owners' shards.
3. Mark the shards of the current and the previous version of each spread directory.
4. Ask the members which of the other shards they read, or hold a name for that has no record yet.
5. Delete the rest, on the condition that their versions are unchanged.

A writer claims, then creates or renews each shard, and then writes the name (`claims`). If it
renews a shard after step 1, either step 5 fails, or the writer finds the shard gone before it has
touched the name. If it has renewed the shard before step 1, its claim is older still. Then step 2
finds the write running, or else the name has been written, and step 3 finds that.

No timer is part of this argument. `RESUME_PERIOD_S` only keeps shards for longer.
"""

import logging
import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import trio

from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.proposer import make_quorum_lost_error
from gossipcache.dht.records.reads import Confirmed
from gossipcache.dht.records.server import RecordServer
from gossipcache.errors import Busy, GossipcacheError
from gossipcache.model.backoff import Backoff
from gossipcache.model.ids import SHARD_CLAIM_PREFIX, SHARD_PREFIX, BlobId, NodeId, TaskId
from gossipcache.model.results import DeleteResult
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S, RPC_TIMEOUT_S
from gossipcache.node.copies.locator import CopyLocator
from gossipcache.node.members import Members
from gossipcache.node.names.deleter import Deleter
from gossipcache.node.names.sweeper import CONFIRM_TIMEOUT_S, list_all_tasks
from gossipcache.node.references.reconciler import list_live_references
from gossipcache.node.spread.claims import get_written_task
from gossipcache.node.spread.shards import ShardFinder
from gossipcache.node.warnings import warn
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.records import ListedTask, split_into_messages
from gossipcache.protocol.messages.replication import (
    WRITE_ID_BYTES,
    ShardUseRequest,
    ShardUseResponse,
)
from gossipcache.requests import DeleteRequest, TaskQuery
from gossipcache.system.concurrency import Wakeup, for_each_concurrent, map_concurrent
from gossipcache.system.env import Env
from gossipcache.transfer.store.rows import Reference

_log = logging.getLogger(__name__)

RESUME_PERIOD_S = 3600.0
"""How long the shards of an interrupted import stay after the last of them was written."""
SWEEP_INTERVAL_S = 3600.0
MAX_START_DELAY_S = 1.0
"""Three schedulers see each change. A random delay lets one of them do most of the work."""
RETRY_BACKOFF = Backoff(first_s=2.0, longest_s=300.0)
SWEEP_TIMEOUT_S = 600.0
MARK_TIMEOUT_S = 30.0
MAX_CONCURRENT_MARKS = 16


@dataclass
class ShardSweeper:
    """Sweeps on the schedulers whenever a spread directory changes, and on request."""

    env: Env
    membership: MembershipService
    members: Members
    records: RecordClient
    record_server: RecordServer
    locator: CopyLocator
    deleter: Deleter
    finder: ShardFinder
    changed: Wakeup
    """Notified when the local replica has a new record of a spread directory or of a claim."""

    async def run(self) -> None:
        due_at, attempt = trio.current_time() + SWEEP_INTERVAL_S, 0
        while True:
            if await self.changed.wait_until(due_at):
                attempt = 0
            due_at = trio.current_time() + SWEEP_INTERVAL_S
            if not self.record_server.has_spread_records:
                continue
            await trio.sleep(self.env.rng.uniform(0, MAX_START_DELAY_S))
            sweep = _Sweep(self, keeps_interrupted=True)
            await self._try_run(sweep, SWEEP_TIMEOUT_S)
            delay_s = sweep.next_end_s - self.records.clock.now() + MAX_START_DELAY_S
            if sweep.is_unfinished:
                delay_s = min(delay_s, RETRY_BACKOFF.compute_delay_s(attempt))
                attempt += 1
            due_at = min(due_at, trio.current_time() + max(0.0, delay_s))

    async def sweep(self, timeout_s: float) -> None:
        """Sweep for a command, and turn a failure into a warning. Interrupted imports go too."""
        await self._try_run(_Sweep(self, keeps_interrupted=False), timeout_s)

    async def _try_run(self, sweep: _Sweep, timeout_s: float) -> None:
        cause = f"timed out after {timeout_s:g} s"
        with trio.move_on_after(timeout_s):
            try:
                await sweep.run()
                return
            except GossipcacheError as error:
                cause = error.message
        sweep.is_unfinished = True
        if sweep.has_shards:
            _log.warning("cannot free the space of spread directories: %s", cause)
            warn(f"cannot free the space of spread directories: {cause}")


class _Sweep:
    """One run of the steps in the module docstring.

    With `keeps_interrupted`, the shards of interrupted imports stay for `RESUME_PERIOD_S`.

    Attributes:
        is_unfinished: Whether some shards stay for a reason that ends without a change of a record.
        next_end_s: The Unix time at which the next version expires, or a claim stops counting.
    """

    def __init__(self, sweeper: ShardSweeper, *, keeps_interrupted: bool) -> None:
        self._sweeper = sweeper
        self._records = sweeper.records
        self._members = sweeper.members
        self._keeps_interrupted = keeps_interrupted
        self._unmarked: dict[TaskId, ListedTask] = {}
        self._resumable_since: dict[str, int] = {}
        """For each owner, the version of the oldest claim of an import that may be resumed."""
        self.has_shards = False
        self.is_unfinished = False
        self.next_end_s = math.inf

    async def run(self) -> None:
        shards = await list_all_tasks(self._records, SHARD_PREFIX)
        self._unmarked = {task.name.task_id: task for task in shards}
        self.has_shards = bool(shards)
        await self._settle_claims(await list_all_tasks(self._records, SHARD_CLAIM_PREFIX))
        if self._unmarked:
            await self._mark_directories()
        if self._unmarked:
            await self._delete(await self._select_unused())

    # Step 2

    async def _settle_claims(self, claims: Sequence[ListedTask]) -> None:
        """Mark the shards of running writes, and delete the claims that serve no purpose."""
        running = await self._find_running(claims)
        ended = [claim for claim in claims if claim not in running]
        resumable = await self._select_resumable(ended) if self._keeps_interrupted else []
        for claim in resumable:
            owner = _get_owner(claim)
            self._resumable_since[owner] = min(
                claim.version, self._resumable_since.get(owner, claim.version)
            )
        await self._delete([claim for claim in ended if claim not in resumable])
        claimed = set(map(_get_owner, running))
        self._mark(key for key, task in self._unmarked.items() if _get_owner(task) in claimed)
        # A writer that is killed deletes no claim, so no change would start the next sweep.
        self.is_unfinished |= bool(running)

    async def _find_running(self, claims: Sequence[ListedTask]) -> list[ListedTask]:
        """Return the claims whose nodes do not deny that their writes are running."""
        members, running = self._members, list[ListedTask]()

        async def ask(claim: ListedTask) -> None:
            node, write_id = claim.publisher, _parse_write_id(claim)
            is_gone = members.membership.is_forgotten(node) or members.trust.is_node_revoked(node)
            if is_gone or write_id is None:
                return
            request = ShardUseRequest(write_ids=(write_id,))
            responses = await members.request_all([node], request, ShardUseResponse, RPC_TIMEOUT_S)
            if node not in responses or responses[node].running:
                running.append(claim)

        await for_each_concurrent(claims, ask, limit=MAX_CONCURRENT_MARKS)
        return running

    async def _select_resumable(self, claims: Sequence[ListedTask]) -> list[ListedTask]:
        """Return the recent claims whose names have been neither written nor deleted since."""
        written = {
            claim: get_written_task(write_id)
            for claim in claims
            if (write_id := _parse_write_id(claim)) is not None
        }
        reads = await self._read_confirmed(list(written.values()))
        resumable = []
        for claim, task_id in written.items():
            owned = (
                t.version for t in self._unmarked.values() if _get_owner(t) == _get_owner(claim)
            )
            ends_at_s = max(claim.version, *owned, 0) / 1000 + RESUME_PERIOD_S
            if reads[task_id].version < claim.version and self._records.clock.now() < ends_at_s:
                resumable.append(claim)
                self.next_end_s = min(self.next_end_s, ends_at_s)
        return resumable

    # Step 3

    async def _mark_directories(self) -> None:
        listed = await list_all_tasks(self._records, "", only_spread=True)
        reads = await self._read_confirmed([task.name.task_id for task in listed])
        now_s, heads = self._records.clock.confirmed_time(), list[Reference]()
        for read in reads.values():
            heads += list_live_references(read, now_s)
        expiries = (head.expires_at for head in heads if head.expires_at is not None)
        self.next_end_s = min([self.next_end_s, *expiries])
        spread = [head for head in heads if head.is_spread]
        await map_concurrent(spread, self._mark_version, limit=MAX_CONCURRENT_MARKS)

    async def _mark_version(self, head: Reference) -> None:
        """Mark the shards of a version. Raises `Busy` if they are unknown, and could be any."""
        signed, trust = head.signed, self._members.trust
        if not head.is_current and not await self._is_restorable(signed):
            return
        with trio.move_on_after(MARK_TIMEOUT_S), suppress(GossipcacheError):
            table = await self._sweeper.finder.read_table(head)
            self._mark(shard.task_id for shard in table.shards)
            return
        if not trust.is_distrusted(signed.publisher):
            raise Busy(f"{signed.manifest.display_name}, or its previous version, is unavailable")
        # A peer must not block every sweep. It can list only the shards that it may write.
        self._mark(
            key
            for key, task in self._unmarked.items()
            if trust.may_write(signed.publisher, task.name.cid, None)
        )
        self.is_unfinished = True

    async def _is_restorable(self, previous: SignedManifest) -> bool:
        """Return False if `gc --all` has removed every copy of the head of a previous version."""
        locator = self._sweeper.locator
        # The schedulers list an evicted copy until its node's announcement reaches them.
        listed = await locator.list_previous_holders(previous)
        if await locator.select_possible_holders(previous, listed):
            return True
        # The schedulers may have restarted, so only the answers of the machines count.
        return bool(await locator.find_possible_holders(previous))

    def _mark(self, task_ids: Iterable[TaskId]) -> None:
        for task_id in list(task_ids):
            self._unmarked.pop(task_id, None)

    # Step 4

    async def _select_unused(self) -> list[ListedTask]:
        reads = await self._read_confirmed(list(self._unmarked))
        shards: dict[ListedTask, SignedManifest] = {}
        for task_id, task in self._unmarked.items():
            signed = reads[task_id].head
            resumable_since = self._resumable_since.get(_get_owner(task), math.inf)
            if signed is not None and signed.manifest.generation < resumable_since:
                shards[task] = signed
        used, silent = await self._ask_members([signed.blob_id for signed in shards.values()])

        def is_unused(signed: SignedManifest) -> bool:
            # A new epoch may have lost names, which only their holders can restore.
            may_have_lost_name = signed.manifest.branch != self._records.epoch and bool(silent)
            return signed.blob_id not in used and not may_have_lost_name

        unused = [task for task, signed in shards.items() if is_unused(signed)]
        self.is_unfinished |= len(unused) < len(shards)
        return unused

    async def _ask_members(self, blob_ids: Sequence[BlobId]) -> tuple[set[BlobId], set[NodeId]]:
        """Return those of `blob_ids` that a member uses, and the members that have not said."""
        membership = self._sweeper.membership
        nodes = [member.node_id for member in membership.members()]
        used: set[BlobId] = set()
        silent = set(membership.list_unseen())
        for batch in split_into_messages(blob_ids):
            alive = filter(membership.is_alive, nodes)
            asked = [node for node in alive if node not in silent]
            request = ShardUseRequest(blob_ids=tuple(batch))
            responses = await self._members.request_all(
                asked, request, ShardUseResponse, RPC_TIMEOUT_S
            )
            silent.update(node for node in nodes if node not in responses)
            for response in responses.values():
                used.update(response.used)
        return used, silent

    # Step 5

    async def _delete(self, tasks: Sequence[ListedTask]) -> None:
        """Delete the tasks that are unchanged since the listing, as far as this node may."""
        deleter, results = self._sweeper.deleter, dict[TaskId, DeleteResult]()
        for batch in split_into_messages(tasks):
            requests = [
                DeleteRequest(TaskQuery(task.name.cid, task.name.tag), record_version=task.version)
                for task in batch
            ]
            outcomes = await deleter.delete_many(requests, LOOKUP_TIMEOUT_S)
            for request, outcome in zip(requests, outcomes, strict=True):
                if isinstance(outcome, DeleteResult):
                    results[request.task.task_id] = outcome
                else:
                    self.is_unfinished = True
        await deleter.confirm_results(results, trio.current_time() + CONFIRM_TIMEOUT_S)

    async def _read_confirmed(self, task_ids: Sequence[TaskId]) -> dict[TaskId, Confirmed]:
        reads = await self._records.read_many(task_ids, SWEEP_TIMEOUT_S, include_expired=True)
        confirmed = {key: read for key, read in reads.items() if isinstance(read, Confirmed)}
        if len(confirmed) < len(reads):
            raise make_quorum_lost_error()
        return confirmed


def _get_owner(task: ListedTask) -> str:
    cid = task.name.cid
    return cid.removeprefix(SHARD_PREFIX if cid.startswith(SHARD_PREFIX) else SHARD_CLAIM_PREFIX)


def _parse_write_id(claim: ListedTask) -> bytes | None:
    with suppress(ValueError):
        write_id = bytes.fromhex(claim.name.tag)
        return write_id if len(write_id) == WRITE_ID_BYTES else None
    return None
