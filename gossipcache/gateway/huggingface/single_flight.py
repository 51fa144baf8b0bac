"""Cluster-wide single flight: one node runs a job and the others wait for its result.

The result is stored in a ref. A node acquires the job by writing a claim to that ref with a
conditional write. If the claimant becomes unreachable or restarts, another node takes over. A
malicious peer could hold the ref indefinitely, so a node that cannot acquire it in time runs the
job without it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from gossipcache.dht.membership.member import INCARNATION_COUNTER_BITS
from gossipcache.errors import (
    Busy,
    GossipcacheError,
    NodeUnreachable,
    NotPermitted,
    NotReady,
    PreconditionFailed,
    TimedOut,
)
from gossipcache.gateway.objects.refs import Names, Value
from gossipcache.model.results import MemberInfo
from gossipcache.node.node import Node
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import log_errors

CLAIM_MEDIA_TYPE = "application/vnd.gossipcache.claim"
LIVENESS_CHECK_INTERVAL_S = 1.5
"""How often a waiting node checks that the claimant is alive."""
MAX_FAILED_LIVENESS_CHECKS = 3
"""Number of failed checks after which another node takes over."""
CLAIMANT_ID_KEY = "node"
CLAIMANT_START_TIME_KEY = "start"
"""Identifies the claimant's process, so that a restart invalidates its claims."""
CLAIM_DELAY_PER_JOB_S = 0.1
"""Delay before claiming a job, for each job already running here. This balances the load."""
WRITE_RETRY_DELAY_S = 1.0
MAX_CONCURRENT_JOBS = 8

JobFunction = Callable[[], Awaitable[Value]]
ResultValidator = Callable[[Value], Awaitable[bool]]


class SingleFlight:
    """A coordinator that runs each job on only one node of the cluster."""

    def __init__(self, node: Node, refs: Names) -> None:
        self._node = node
        self._refs = refs
        self._limiter = trio.CapacityLimiter(MAX_CONCURRENT_JOBS)
        self._jobs: dict[tuple[str, str], _Job] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run jobs in the background, so that they continue if their client disconnects."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    async def run_once(
        self,
        cid: str,
        work: JobFunction,
        *,
        tag: str = "",
        is_valid: ResultValidator | None = None,
        peer_timeout_s: float = 0.0,
    ) -> Value:
        """Return the value of a ref, running `work` on one node to produce it if necessary.

        Claims and values written by peers are honored only for `peer_timeout_s`, and are ignored by
        default. Errors from `work` propagate.
        """
        job = self._jobs.get((cid, tag))
        if job is None:
            job = self._jobs[cid, tag] = _Job()
            assert self._nursery is not None, "the gateway is not running"
            result = partial(
                self._await_result_or_claim_job, cid, tag, work, is_valid, peer_timeout_s
            )
            self._nursery.start_soon(self._run_job, job, cid, tag, result)
        await job.done.wait()
        if isinstance(job.outcome, GossipcacheError):
            raise job.outcome
        return job.outcome

    async def _run_job(self, job: _Job, cid: str, tag: str, result: JobFunction) -> None:
        try:
            with log_errors(self._node.metrics, f"single-flight job {cid}"):
                try:
                    job.outcome = await result()
                except GossipcacheError as error:
                    job.outcome = error
        finally:
            del self._jobs[cid, tag]
            job.done.set()

    async def _await_result_or_claim_job(
        self,
        cid: str,
        tag: str,
        work: JobFunction,
        is_valid: ResultValidator | None,
        peer_timeout_s: float,
    ) -> Value:
        missed, known = 0, 0
        deadline = trio.current_time() + peer_timeout_s
        while True:
            publisher = await self._refs.find_publisher(cid, tag)
            is_by_peer = publisher is not None and not self._refs.is_trusted(publisher)
            if is_by_peer and trio.current_time() >= deadline:
                break
            try:
                current = await self._refs.find(cid, tag, publisher) if publisher else None
            except GossipcacheError:
                break  # The value is malformed, or its holders are gone.
            if current is not None and current.value.type == CLAIM_MEDIA_TYPE:
                missed = 0 if self._is_claimant_alive(current.value) else missed + 1
                if missed < MAX_FAILED_LIVENESS_CHECKS:
                    query = TaskQuery(cid, tag)
                    update = await self._node.wait_for_version(
                        query, known, timeout_s=LIVENESS_CHECK_INTERVAL_S
                    )
                    known = known if update.version is None else update.version.version
                    continue
            elif current is not None and (is_valid is None or await is_valid(current.value)):
                return current.value
            await trio.sleep(CLAIM_DELAY_PER_JOB_S * self._limiter.borrowed_tokens)
            async with self._limiter:
                me = self._node.services.node_id.hex()
                own = next(
                    _build_claimant_metadata(member)
                    for member in self._node.members()
                    if member.id == me
                )
                claim = Value(digest="", size=0, modified_at=0, type=CLAIM_MEDIA_TYPE, metadata=own)
                before = "none" if current is None else current.version
                try:
                    version = await self._refs.put(cid, claim, tag, instead_of=before)
                except PreconditionFailed:
                    continue  # Another node claimed it first.
                except NotPermitted:
                    break
                return await self._run_claimed_job(cid, tag, version, work)
        async with self._limiter:
            return await work()

    async def _run_claimed_job(self, cid: str, tag: str, claim: str, work: JobFunction) -> Value:
        """Run the job and replace our claim with its result, or release the claim on failure."""
        try:
            value = await work()
            with suppress(PreconditionFailed):  # Another node has taken over.
                await _retry_write(partial(self._refs.put, cid, value, tag, instead_of=claim))
            return value
        except Exception:
            with suppress(GossipcacheError):
                await _retry_write(partial(self._refs.delete, cid, tag, version=claim))
            raise

    def _is_claimant_alive(self, claim: Value) -> bool:
        """Return whether the claim belongs to another node that is reachable.

        A claim that names this node must be left over from before a restart, because running jobs
        are deduplicated locally.
        """
        me = self._node.services.node_id.hex()
        others = (member for member in self._node.members() if member.id != me)
        return any(
            other.reachable and _build_claimant_metadata(other) == claim.metadata
            for other in others
        )


def _build_claimant_metadata(member: MemberInfo) -> dict[str, str]:
    """Return the metadata that identifies a member's current process in a claim."""
    return {
        CLAIMANT_ID_KEY: member.id,
        CLAIMANT_START_TIME_KEY: str(member.incarnation >> INCARNATION_COUNTER_BITS),
    }


async def _retry_write(write: Callable[[], Awaitable[object]]) -> None:
    """Retry a write until the schedulers respond."""
    while True:
        with suppress(Busy, NodeUnreachable, NotReady, TimedOut):
            await write()
            return
        await trio.sleep(WRITE_RETRY_DELAY_S)


class _Job:
    """A job that local requests are waiting for."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.outcome: Value | GossipcacheError = GossipcacheError("the job failed")
