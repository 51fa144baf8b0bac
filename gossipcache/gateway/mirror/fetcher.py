"""Fetch each file from its origin once for the cluster.

A *fetch* is a single-flight job that finds a usable copy of a file, or else imports one. Peers are
not trusted, so their copies are usable only after they have been hashed in full.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from typing import NamedTuple

import trio

from gossipcache.errors import Conflict, GossipcacheError, IntegrityError, NoSpace
from gossipcache.gateway.frontend import FrontendContext
from gossipcache.gateway.mirror.files import FileVerifier, MirroredFile
from gossipcache.gateway.mirror.metrics import ByteSource, MirrorMetrics
from gossipcache.gateway.mirror.names import (
    MirrorKey,
    build_private_name,
    find_entries,
    is_trusted_by_others,
)
from gossipcache.gateway.objects import CACHE_TTL_S
from gossipcache.model.ids import BlobId
from gossipcache.node.content.indexes import select_blob
from gossipcache.node.content.single_flight import run_once
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.requests import ImportRequest
from gossipcache.system.concurrency import Future, SharedJobs
from gossipcache.system.filesystem import Buffer

MAX_CONCURRENT_FETCHES = 8
"""Applies only to files that are large enough to be spooled."""
MAX_CHECKED_COPIES = 10_000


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
        self._is_genuine: dict[tuple[MirrorKey, BlobId], bool] = {}
        """The outcome of hashing the copies of peers, oldest first."""

    @asynccontextmanager
    async def open_copy(
        self, signed: SignedManifest, start: int, stop: int, *, prefetch: bool = True
    ) -> AsyncIterator[AsyncIterator[Buffer]]:
        """Open the bytes from `start` to `stop` of a cached file as a stream of chunks."""
        objects = self._context.objects
        async with objects.open(select_blob(signed), prefetch=prefetch) as reader:
            # A peer could republish a genuine blob as a directory, which would read as an archive.
            if reader.signed.manifest.kind != "file":
                raise IntegrityError("a peer has tampered with the cached file")
            async with objects.stream(reader, start, stop) as chunks:
                yield chunks

    async def find_trusted_copy(self, file: MirroredFile) -> SignedManifest | None:
        """Return a copy that can be served without hashing it first."""
        copies = await find_entries(self._context, file.key)
        return next((signed for signed in copies if self._is_trusted(file, signed)), None)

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
        services = self._context.node.services
        if file.size > services.store.quota.limit_bytes:
            raise NoSpace("the file is larger than the cache")  # Do not evict everything in vain.

        deadline = trio.current_time() + 2 * file.peer_timeout_s  # To wait, and then to download.

        async def find() -> FetchResult | None:
            signed = await self._find_usable_copy(file, deadline)
            return None if signed is None else FetchResult(signed, "peer")

        async def create() -> FetchResult:
            return FetchResult(await self._import(file), "origin")

        return await run_once(
            services,
            file.shared_name,
            find,
            create,
            peer_timeout_s=file.peer_timeout_s if file.is_verifiable else 0.0,
            limiter=self._limiter if file.is_spooled else None,
        )

    def _is_trusted(self, file: MirroredFile, signed: SignedManifest) -> bool:
        is_trusted = self._context.node.services.is_trusted(signed.publisher)
        return is_trusted or self._is_genuine.get((file.key, signed.blob_id), False)

    async def _find_usable_copy(self, file: MirroredFile, deadline: float) -> SignedManifest | None:
        """Return an available copy. Those of peers are hashed, unless `deadline` passes first."""
        for signed in await find_entries(self._context, file.key):
            try:
                if self._is_trusted(file, signed):
                    async with self.open_copy(signed, 0, 1, prefetch=False):
                        return signed
                if file.is_verifiable and (file.key, signed.blob_id) not in self._is_genuine:
                    is_genuine = await self._hash_copy(file, signed, deadline)
                    self._record_check(file, signed, is_genuine)
                    if is_genuine:
                        return signed
            except NoSpace:
                raise  # An import would evict even the last copies of build results.
            except GossipcacheError:
                continue
        return None

    async def _hash_copy(self, file: MirroredFile, signed: SignedManifest, deadline: float) -> bool:
        if signed.manifest.size != file.size:
            return False
        verifier = FileVerifier(self._context, file)
        with trio.move_on_at(deadline), suppress(IntegrityError):
            async with self.open_copy(signed, 0, file.size) as chunks:
                async for chunk in chunks:
                    await verifier.update(chunk)
            return True
        return False

    def _record_check(self, file: MirroredFile, signed: SignedManifest, is_genuine: bool) -> None:
        self._is_genuine[file.key, signed.blob_id] = is_genuine
        if len(self._is_genuine) > MAX_CHECKED_COPIES:
            del self._is_genuine[next(iter(self._is_genuine))]

    async def _import(self, file: MirroredFile) -> SignedManifest:
        verifier = FileVerifier(self._context, file)

        async def iter_verified() -> AsyncGenerator[bytes, None]:
            async with aclosing(self.iter_origin(file, 0, file.size)) as chunks:
                async for chunk in chunks:
                    await verifier.update(chunk)
                    yield chunk  # noqa: ASYNC119 (no cancel scope)

        request, current = await self._build_import_request(file)
        spool_key = file.task_id if file.is_spooled else None
        async with aclosing(iter_verified()) as chunks:
            try:
                await self._context.objects.put(request, chunks, spool_key=spool_key)
            except Conflict:
                if current is not None:
                    self._record_check(file, current, False)
                raise
        deadline = trio.current_time() + file.peer_timeout_s
        if (signed := await self._find_usable_copy(file, deadline)) is None:
            raise Conflict("a peer has replaced the file")
        return signed

    async def _build_import_request(
        self, file: MirroredFile
    ) -> tuple[ImportRequest, SignedManifest | None]:
        """Choose a name. Also return its current manifest if we may only add a copy to that."""
        context = self._context
        request = ImportRequest(
            None,
            file.shared_name.cid,
            "",
            CACHE_TTL_S,
            replace=True,
            no_wait=True,
            retention="cache",
        )
        if is_trusted_by_others(context):
            # Otherwise importing the same content would keep a peer as the publisher.
            nonce = context.node.services.env.entropy(8).hex()
            return request._replace(metadata=(("nonce", nonce),)), None
        if file.is_verifiable:
            current = await context.objects.find(file.shared_name)
            if current is None or current.publisher == context.node.node_id:
                return request, None
            if self._is_genuine.get((file.key, current.blob_id), True):
                return request._replace(replace=False), current
        return request._replace(tag=build_private_name(context, file.key).tag), None
