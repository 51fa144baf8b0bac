"""Keep shards from being swept while a write gives them a name.

A writer takes these steps, and `sweeper` has the argument for their safety:

1. Write a *claim* for each name that owns one of the shards. It is an empty hidden entry.
2. Create or renew each shard, which gives its record a new version.
3. Write the name.
4. Delete the claims.

A claim counts for as long as its node says that the write is running, or says nothing. So a writer
may pause at any point, for any time. The claims of an interrupted import stay, because they keep
its shards for the next attempt.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.proposer import make_quorum_lost_error
from gossipcache.dht.records.reads import Confirmed, require_reachable
from gossipcache.errors import Conflict, GossipcacheError, NotPermitted
from gossipcache.model.ids import SHARD_CLAIM_PREFIX, TASK_ID_BYTES, TaskId
from gossipcache.model.results import ImportResult
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.node.members import Members
from gossipcache.node.names.deleter import Deleter
from gossipcache.protocol.manifest import SignedManifest, renew_manifest
from gossipcache.protocol.messages.replication import WRITE_ID_BYTES
from gossipcache.protocol.signing import Identity
from gossipcache.protocol.spread import Shard
from gossipcache.requests import DeleteRequest, ImportRequest, TaskQuery
from gossipcache.system.concurrency import map_concurrent
from gossipcache.system.env import Env
from gossipcache.transfer.store.catalog import Catalog

MAX_CONCURRENT_RENEWALS = 32
RELEASE_TIMEOUT_S = 5.0

type BatchImporter = Callable[
    [Sequence[ImportRequest], Sequence[bytes]], Awaitable[list[ImportResult | GossipcacheError]]
]


@dataclass
class ClaimedWrite:
    """One write of a name that lists shards."""

    id: bytes
    """The task id of the name, and a nonce. In hex, it is the tag of each claim."""
    claims: list[TaskQuery] = field(default_factory=list)
    keeps_claims: bool = False
    """Whether the claims stay when the write ends."""


def get_written_task(write_id: bytes) -> TaskId:
    return TaskId(write_id[:TASK_ID_BYTES])


@dataclass
class ShardClaims:
    """The claims of this node."""

    env: Env
    identity: Identity
    members: Members
    records: RecordClient
    catalog: Catalog
    deleter: Deleter
    import_files: BatchImporter

    def __post_init__(self) -> None:
        self._running: set[bytes] = set()

    def is_running(self, write_id: bytes) -> bool:
        """Return whether a write of ours may still change its name. Once false, that stays so."""
        return write_id in self._running or self._is_in_doubt(write_id)

    def _is_in_doubt(self, write_id: bytes) -> bool:
        """Return whether a write that has timed out, or preceded a restart, may yet take effect."""
        references = self.catalog.get_references(get_written_task(write_id))
        return any(item.is_pending for item in references)

    @asynccontextmanager
    async def claim(self, name: TaskQuery, owners: Iterable[str]) -> AsyncIterator[ClaimedWrite]:
        """Take steps 1 and 4 around a block that writes `name`. Raises `QuorumLost`."""
        write = ClaimedWrite(name.task_id + self.env.entropy(WRITE_ID_BYTES - TASK_ID_BYTES))
        self._running.add(write.id)
        try:
            await self._write_claims(write, name, list(dict.fromkeys(owners)))
            yield write
        except GossipcacheError:
            await self._release(write)
            raise
        else:
            await self._release(write)
        finally:
            self._running.remove(write.id)

    async def _write_claims(self, write: ClaimedWrite, name: TaskQuery, owners: list[str]) -> None:
        for owner in owners:
            if not self.may_claim(owner):
                raise NotPermitted(
                    f"cannot write {name.display_name}: its files were spread as {owner!r}, which"
                    " this machine may not write",
                    "run the command on a trusted member",
                )
        write.claims = [TaskQuery(SHARD_CLAIM_PREFIX + owner, write.id.hex()) for owner in owners]
        requests = [ImportRequest(cid=claim.cid, tag=claim.tag) for claim in write.claims]
        for outcome in await self.import_files(requests, [b""] * len(requests)):
            if isinstance(outcome, GossipcacheError):
                raise outcome
            if not outcome.record_copies:  # A majority elsewhere could sweep without seeing it.
                raise make_quorum_lost_error()

    def may_claim(self, owner: str) -> bool:
        members = self.members
        return members.trust.may_write(members.node_id, SHARD_CLAIM_PREFIX + owner, None)

    async def _release(self, write: ClaimedWrite) -> None:
        if write.keeps_claims or self._is_in_doubt(write.id):
            return
        for claim in write.claims:
            with suppress(GossipcacheError):  # A sweep deletes a claim that we leave behind.
                await self.deleter.delete(
                    DeleteRequest(claim, timeout_s=RELEASE_TIMEOUT_S, no_wait=True)
                )

    async def renew(self, shards: Sequence[Shard], copies: int) -> list[SignedManifest | None]:
        """Take step 2 for existing shards, and return their manifests, or None for a lost one.

        Each shard then asks for at least `copies`.
        """
        records = self.records
        reads = await records.read_many([shard.task_id for shard in shards], LOOKUP_TIMEOUT_S)

        async def renew_shard(shard: Shard) -> SignedManifest | None:
            read = require_reachable(reads[shard.task_id])
            if not isinstance(read, Confirmed):
                raise make_quorum_lost_error()
            current = read.head
            while current is not None and current.blob_id == shard.blob_id:
                renewed = renew_manifest(current, None, copies, self.identity, "keep", force=True)
                try:
                    await records.renew(renewed, LOOKUP_TIMEOUT_S)
                    return renewed
                except Conflict:  # Another writer has renewed it, or a sweep has deleted it.
                    failed = current
                    current = await records.read_manifest(shard.task_id, timeout_s=LOOKUP_TIMEOUT_S)
                    if current == failed:
                        raise
            return None

        return await map_concurrent(shards, renew_shard, limit=MAX_CONCURRENT_RENEWALS)
