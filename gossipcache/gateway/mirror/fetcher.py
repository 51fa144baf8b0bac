"""Fetch each file from its origin once for the cluster.

A *fetch* is a single-flight job that finds a usable copy of a file, or else imports one. On an
untrusted member it can only find one, so anything else is passed through from the origin.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import NamedTuple

import trio

from gossipcache.errors import Conflict, GossipcacheError, NoSpace
from gossipcache.gateway.frontend import FrontendContext
from gossipcache.gateway.mirror.files import FileVerifier, MirroredFile
from gossipcache.gateway.mirror.metrics import ByteSource, MirrorMetrics
from gossipcache.gateway.mirror.names import MirrorKey, find_entry
from gossipcache.gateway.objects import CACHE_TTL_S
from gossipcache.node.content.indexes import select_blob
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.requests import ImportRequest
from gossipcache.system.concurrency import Future, SharedJobs
from gossipcache.system.filesystem import Buffer

MAX_CONCURRENT_FETCHES = 8
"""Applies only to files that are large enough to be spooled."""


class FetchResult(NamedTuple):
    signed: SignedManifest
    source: ByteSource


class FileFetcher:
    """Finds, imports and opens the copies of one origin's files."""

    def __init__(self, context: FrontendContext, metrics: MirrorMetrics) -> None:
        self._context = context
        self._metrics = metrics
        self._fetches = SharedJobs[MirrorKey, FetchResult](context.background, "a fetch")
        self._limiter = trio.CapacityLimiter(MAX_CONCURRENT_FETCHES)

    @asynccontextmanager
    async def open_copy(
        self, signed: SignedManifest, start: int, stop: int, *, prefetch: bool = True
    ) -> AsyncIterator[AsyncIterator[Buffer]]:
        """Open the bytes from `start` to `stop` of a cached file as a stream of chunks."""
        objects = self._context.objects
        async with (
            objects.open(select_blob(signed), prefetch=prefetch) as reader,
            objects.stream(reader, start, stop) as chunks,
        ):
            yield chunks

    def start_fetch(self, file: MirroredFile) -> Future[FetchResult]:
        """Start or join the job that finds or imports a usable copy. It outlives the request."""
        return self._fetches.start(file.key, partial(self._fetch, file))

    def would_queue(self, file: MirroredFile) -> bool:
        """Return whether `start_fetch` would add a job that has to wait for others."""
        return file.key not in self._fetches and len(self._fetches) >= MAX_CONCURRENT_FETCHES

    async def iter_origin(
        self, file: MirroredFile, start: int, stop: int
    ) -> AsyncGenerator[bytes, None]:
        """Call `file.iter_range`, and count the bytes."""
        async with aclosing(file.iter_range(start, stop)) as chunks:
            async for chunk in chunks:
                self._metrics.count_origin_bytes(len(chunk))
                yield chunk  # noqa: ASYNC119 (no cancel scope)

    async def _fetch(self, file: MirroredFile) -> FetchResult:
        self._context.objects.check_fits(file.size)

        async def find() -> FetchResult | None:
            signed = await self._find_available_copy(file)
            return None if signed is None else FetchResult(signed, "peer")

        async def create() -> FetchResult:
            self._context.members.check_write_permission(file.name, None, "create")
            return FetchResult(await self._import(file), "origin")

        limiter = self._limiter if file.is_spooled else None
        return await self._context.single_flight.run_once(file.name, find, create, limiter=limiter)

    async def _find_available_copy(self, file: MirroredFile) -> SignedManifest | None:
        """Return the file's manifest if its first byte can be read."""
        signed = await find_entry(self._context, file.key)
        if signed is None:
            return None
        try:
            async with self.open_copy(signed, 0, 1, prefetch=False):
                return signed
        except NoSpace:
            raise  # An import would evict even the last copies of build results.
        except GossipcacheError:
            return None

    async def _import(self, file: MirroredFile) -> SignedManifest:
        verifier = FileVerifier(self._context, file)

        async def iter_verified() -> AsyncGenerator[bytes, None]:
            async with aclosing(self.iter_origin(file, 0, file.size)) as chunks:
                async for chunk in chunks:
                    await verifier.update(chunk)
                    yield chunk  # noqa: ASYNC119 (no cancel scope)

        request = ImportRequest(
            None, file.name.cid, "", CACHE_TTL_S, replace=True, no_wait=True, retention="cache"
        )
        spool_key = file.task_id if file.is_spooled else None
        async with aclosing(iter_verified()) as chunks:
            await self._context.objects.put(request, chunks, spool_key=spool_key)
        signed = await find_entry(self._context, file.key)
        if signed is None:
            raise Conflict("the cached file has been deleted")
        return signed
