"""Cluster-wide single flight: one node runs a job and the others wait for its result.

A node acquires a job by publishing a claim, an empty internal task, with a conditional write. If
the claimant becomes unreachable or restarts, another node takes over. A malicious peer could hold a
claim indefinitely, so a node that cannot acquire it in time runs the job without it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Generic, TypeVar

import trio

from gossipcache.dht.membership.member import INCARNATION_COUNTER_BITS, Member
from gossipcache.errors import (
    Busy,
    Conflict,
    GossipcacheError,
    NodeUnreachable,
    NotPermitted,
    NotReady,
    TimedOut,
)
from gossipcache.gateway.frontend import FrontendContext
from gossipcache.gateway.objects import expect_manifest
from gossipcache.model.ids import INTERNAL_PREFIX
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.requests import DeleteRequest, ImportRequest, TaskQuery
from gossipcache.system.concurrency import Future

CLAIM_PREFIX = f"{INTERNAL_PREFIX}hub/claims/"
PROCESS_KEY = "process"
LIVENESS_CHECK_INTERVAL_S = 1.5
"""How often a waiting node checks that the claimant is alive."""
MAX_FAILED_LIVENESS_CHECKS = 3
"""Number of failed checks after which another node takes over."""
CLAIM_DELAY_PER_JOB_S = 0.1
"""Delay before claiming a job, for each job already running here. This balances the load."""
RELEASE_RETRY_DELAY_S = 1.0
MAX_CONCURRENT_JOBS = 8

T = TypeVar("T")


class SingleFlight(Generic[T]):
    """A coordinator that runs each job on only one node of the cluster."""

    def __init__(self, context: FrontendContext) -> None:
        self._node = context.node
        self._objects = context.objects
        self._background = context.background
        self._limiter = trio.CapacityLimiter(MAX_CONCURRENT_JOBS)
        self._jobs: dict[TaskQuery, Future[T]] = {}

    async def run_once(
        self,
        key: str,
        find: Callable[[], Awaitable[T | None]],
        work: Callable[[], Awaitable[T]],
        *,
        tag: str = "",
        peer_timeout_s: float = 0.0,
    ) -> T:
        """Return what `find` finds, running `work` on one node to create it if necessary.

        Claims by peers are honored only for `peer_timeout_s`. Errors from `work` propagate. The job
        continues in the background if the caller is cancelled.
        """
        name = TaskQuery(CLAIM_PREFIX + key, tag)
        deadline = trio.current_time() + peer_timeout_s

        async def run_job() -> None:
            try:
                await self._jobs[name].run(partial(self._find_or_run, name, find, work, deadline))
            finally:
                del self._jobs[name]

        if name not in self._jobs:
            self._jobs[name] = Future(GossipcacheError("the job failed"))
            self._background.start_soon(f"single-flight job {name.cid}", run_job)
        return await self._jobs[name].wait()

    async def _find_or_run(
        self,
        name: TaskQuery,
        find: Callable[[], Awaitable[T | None]],
        work: Callable[[], Awaitable[T]],
        peer_deadline: float,
    ) -> T:
        while (found := await find()) is None:
            claim = await self._wait_for_claimant(name, peer_deadline)
            await trio.sleep(CLAIM_DELAY_PER_JOB_S * self._limiter.borrowed_tokens)
            async with self._limiter:
                acquired = None
                try:
                    acquired = name._replace(version=await self._acquire(name, claim))
                except Conflict:
                    if trio.current_time() < peer_deadline or await self._has_trusted_claim(name):
                        continue
                except NotPermitted:
                    pass  # The abandoned claim is not ours to replace.
                try:
                    # Another node may have finished the job in the meantime.
                    return await work() if (found := await find()) is None else found
                finally:
                    if acquired is not None:
                        self._background.start_soon("releasing a claim", self._release, acquired)
        return found

    async def _wait_for_claimant(
        self, name: TaskQuery, peer_deadline: float
    ) -> SignedManifest | None:
        """Wait until the job is unclaimed, or return the claim that we no longer honor."""
        failed_checks, records = 0, self._node.services.records
        while (claim := await self._objects.find(name)) is not None:
            failed_checks = 0 if self._is_claimant_alive(claim) else failed_checks + 1
            is_trusted = self._node.services.is_trusted(claim.publisher)
            is_overdue = not is_trusted and trio.current_time() >= peer_deadline
            # Jobs are deduplicated locally, so a claim of our own is left over from an earlier one.
            is_own = claim.publisher == self._node.node_id
            if is_own or is_overdue or failed_checks >= MAX_FAILED_LIVENESS_CHECKS:
                return claim
            with trio.move_on_after(LIVENESS_CHECK_INTERVAL_S):
                record = await records.read(claim.task_id, timeout_s=LOOKUP_TIMEOUT_S)
                if record is not None and record.manifest is not None:
                    await records.wait_for_update(claim.task_id, record.version)
        return None

    async def _has_trusted_claim(self, name: TaskQuery) -> bool:
        claim = await self._objects.find(name)
        return claim is not None and self._node.services.is_trusted(claim.publisher)

    async def _acquire(self, name: TaskQuery, abandoned: SignedManifest | None) -> int:
        """Publish a claim and return its version. Raises `Conflict` if another node was faster."""
        services = self._node.services
        metadata = (
            (PROCESS_KEY, format_process_id(services.membership.get_member(services.node_id))),
            # Otherwise this could be a no-op, which the release of an earlier claim would undo.
            ("nonce", services.env.entropy(8).hex()),
        )
        request = ImportRequest(None, name.cid, name.tag, copies=1, metadata=metadata)
        return (await self._objects.put(expect_manifest(request, abandoned), b"")).version

    async def _release(self, claim: TaskQuery) -> None:
        with suppress(GossipcacheError):
            while True:
                with suppress(Busy, NodeUnreachable, NotReady, TimedOut):
                    await self._objects.delete(DeleteRequest(claim))
                    return
                await trio.sleep(RELEASE_RETRY_DELAY_S)

    def _is_claimant_alive(self, claim: SignedManifest) -> bool:
        member = self._node.services.membership.get_member(claim.publisher)
        return (
            member is not None
            and member.state == "alive"
            and (PROCESS_KEY, format_process_id(member)) in claim.manifest.metadata
        )


def format_process_id(member: Member | None) -> str:
    """Identify a member's current process, so that a restart invalidates its claims."""
    return "" if member is None else str(member.incarnation >> INCARNATION_COUNTER_BITS)
