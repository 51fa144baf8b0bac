"""Fetch each file from its origin once for the cluster, and serve it while it arrives.

The first request for a file starts a *fetch*, a single-flight job that imports it. Until that has
finished, responses follow the spool of the fetching node, and then continue from the store. A
complete response is hashed on the way, and its last chunk is withheld unless the checksum matches.
A range that the spool does not reach in time is requested from the origin.

Peers are not trusted. Their spools are never read, and their copies are served only after they have
been hashed in full.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Literal, NamedTuple, Protocol

import trio

from gossipcache.errors import (
    Busy,
    Conflict,
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NoSpace,
    NotFound,
    NotPermitted,
    TaskNotFound,
    TimedOut,
)
from gossipcache.gateway.frontend import FrontendContext
from gossipcache.gateway.mirror.names import (
    MirrorKey,
    build_private_name,
    build_shared_name,
    find_entries,
    is_trusted_by_others,
)
from gossipcache.gateway.objects import (
    CACHE_TTL_S,
    MAX_RESPONSE_DELAY_S,
    SANDBOX_HEADER,
    prepend_chunk,
    run_with_keepalive,
)
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import Exchange
from gossipcache.httpd.ranges import send_content
from gossipcache.model.ids import BlobId, TaskId, derive_task_id
from gossipcache.node.content.indexes import select_blob
from gossipcache.node.content.single_flight import find_claimant, run_once
from gossipcache.node.content.spool import read_spool
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, ImportRequest, TaskQuery
from gossipcache.system.concurrency import (
    Future,
    SharedJobs,
    run_with_background,
    unwrap_single_error,
)
from gossipcache.system.filesystem import Buffer

MAX_CONCURRENT_FETCHES = 8
"""Applies only to files that are large enough to be spooled."""
MAX_SMALL_RANGE_BYTES = 4 * 2**20
"""Larger ranges are usually the parts of a parallel download, which the fetch will reach soon."""
SMALL_RANGE_TIMEOUT_S = 0.5
LARGE_RANGE_TIMEOUT_S = 30.0
CLAIMANT_POLL_INTERVAL_S = 0.02
PEER_GRACE_PERIOD_S = 60.0
MIN_PEER_RATE_BYTES_S = 2**20
"""We stop waiting for a peer that fetches or serves a file more slowly than this."""
MAX_INLINE_HASH_BYTES = 64 * 1024
CORRUPTION_NOTICE_DURATION_S = 300.0
"""How long downloads of a file cannot be resumed after the origin has sent it corrupt."""
MAX_CHECKED_COPIES = 10_000

OriginKind = Literal["hub", "oci", "s3"]
_Source = Literal["origin", "peer", "local"]


class Hasher(Protocol):
    def update(self, data: Buffer, /) -> None: ...
    def digest(self) -> bytes: ...


@dataclass(frozen=True)
class OriginChecksum:
    """The checksum that an origin gives for a file."""

    create_hasher: Callable[[], Hasher]
    expected: bytes
    is_cryptographic: bool = True
    """Whether a malicious peer is unable to find other content that matches."""


@dataclass(frozen=True)
class MirroredFile:
    """One immutable version of a file at an origin."""

    key: MirrorKey
    """Files with the same key share one copy, and its unverified spool.

    It must therefore change with the content, and differ between origins.
    """
    size: int
    etag: str
    checksum: OriginChecksum | None
    iter_range: Callable[[int, int], AsyncGenerator[bytes, None]]
    """Fetches a half-open range from the origin."""

    @cached_property
    def shared_name(self) -> TaskQuery:
        return build_shared_name(self.key)

    @property
    def task_id(self) -> TaskId:
        return derive_task_id(self.shared_name.cid, "")

    @property
    def is_spooled(self) -> bool:
        return self.size > MAX_BATCHED_FILE_BYTES

    @property
    def is_verifiable(self) -> bool:
        """Whether a peer's copy can be used."""
        return self.checksum is not None and self.checksum.is_cryptographic

    @property
    def peer_timeout_s(self) -> float:
        return PEER_GRACE_PERIOD_S + self.size / MIN_PEER_RATE_BYTES_S


class _FetchResult(NamedTuple):
    signed: SignedManifest
    source: _Source


class FileCache:
    """The files of one origin."""

    def __init__(self, context: FrontendContext, kind: OriginKind) -> None:
        self.context = context
        self._kind = kind
        self._metrics = context.node.metrics
        self._fetches = SharedJobs[MirrorKey, _FetchResult](context.background, "a fetch")
        self._limiter = trio.CapacityLimiter(MAX_CONCURRENT_FETCHES)
        self._is_genuine: dict[tuple[MirrorKey, BlobId], bool] = {}
        """The outcome of hashing the copies of peers, oldest first."""
        self._corrupt_until: dict[MirrorKey, float] = {}

    async def send(self, exchange: Exchange, file: MirroredFile, headers: Headers) -> None:
        """Respond to GET or HEAD with a file, or with the requested range.

        Raises `IntegrityError` if the origin's content does not match its checksum, and the errors
        of `file.iter_range`.
        """
        open_range = partial(self._open_range, exchange, file) if file.size else None
        await send_content(exchange, file.size, file.etag, [SANDBOX_HEADER, *headers], open_range)

    @asynccontextmanager
    async def _open_range(
        self, exchange: Exchange, file: MirroredFile, start: int, stop: int
    ) -> AsyncIterator[AsyncIterator[Buffer]]:
        if start and trio.current_time() < self._corrupt_until.get(file.key, -math.inf):
            raise IntegrityError(
                "cannot resume the download: the origin has just sent a corrupt copy of the file",
                "delete the partial file, and download it from the start",
            )
        sender, receiver = trio.open_memory_channel[Buffer](0)

        async def produce() -> None:
            await _RangeCopier(self, file, start, stop, sender.send).run()
            sender.close()

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(produce)
                first = await run_with_keepalive(exchange, receiver.receive)
                async with aclosing(prepend_chunk(first, receiver)) as chunks:
                    yield chunks
        except BaseExceptionGroup as group:
            raise unwrap_single_error(group) from None

    def record_corruption(self, file: MirroredFile) -> None:
        """Keep clients from completing the corrupt bytes that they may have received."""
        now = trio.current_time()
        self._corrupt_until = {key: end for key, end in self._corrupt_until.items() if end > now}
        self._corrupt_until[file.key] = now + CORRUPTION_NOTICE_DURATION_S

    @asynccontextmanager
    async def open_copy(
        self, signed: SignedManifest, start: int, stop: int, *, prefetch: bool = True
    ) -> AsyncIterator[AsyncIterator[Buffer]]:
        """Provide a range of a copy."""
        objects = self.context.objects
        async with objects.open(select_blob(signed), prefetch=prefetch) as reader:
            # A peer could republish a genuine blob as a directory, which would read as an archive.
            if reader.signed.manifest.kind != "file":
                raise IntegrityError("a peer has tampered with the cached file")
            async with objects.stream(reader, start, stop) as chunks:
                yield chunks

    async def find_trusted_copy(self, file: MirroredFile) -> SignedManifest | None:
        """Return a copy that can be served without hashing it first."""
        copies = await find_entries(self.context, file.key)
        return next((signed for signed in copies if self._is_trusted(file, signed)), None)

    def start_fetch(self, file: MirroredFile) -> Future[_FetchResult]:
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
                self._count_origin_bytes(len(chunk))
                yield chunk  # noqa: ASYNC119 (no cancel scope)

    def count_download(self, *, is_miss: bool) -> None:
        if is_miss:
            self._metrics.count("mirror_misses", origin=self._kind)
        else:
            self._metrics.count("mirror_hits", origin=self._kind)

    def count_sent_bytes(self, size_bytes: int, source: _Source) -> None:
        self._metrics.count("mirror_sent_bytes", size_bytes, origin=self._kind)
        if source == "peer":
            self._metrics.count("mirror_peer_bytes", size_bytes, origin=self._kind)
        self._update_saved_bytes()

    def _count_origin_bytes(self, size_bytes: int) -> None:
        self._metrics.count("mirror_origin_bytes", size_bytes, origin=self._kind)
        self._update_saved_bytes()

    def _update_saved_bytes(self) -> None:
        value = partial(self._metrics.value, origin=self._kind)
        saved_bytes = value("mirror_sent_bytes") - value("mirror_origin_bytes")
        self._metrics.set("mirror_saved_bytes", saved_bytes, origin=self._kind)

    async def _fetch(self, file: MirroredFile) -> _FetchResult:
        services = self.context.node.services
        if file.size > services.store.quota.limit_bytes:
            raise NoSpace("the file is larger than the cache")  # Do not evict everything in vain.

        deadline = trio.current_time() + 2 * file.peer_timeout_s  # To wait, and then to download.

        async def find() -> _FetchResult | None:
            signed = await self._find_usable_copy(file, deadline)
            return None if signed is None else _FetchResult(signed, "peer")

        async def create() -> _FetchResult:
            return _FetchResult(await self._import(file), "origin")

        return await run_once(
            services,
            file.shared_name,
            find,
            create,
            peer_timeout_s=file.peer_timeout_s if file.is_verifiable else 0.0,
            limiter=self._limiter if file.is_spooled else None,
        )

    def _is_trusted(self, file: MirroredFile, signed: SignedManifest) -> bool:
        is_trusted = self.context.node.services.is_trusted(signed.publisher)
        return is_trusted or self._is_genuine.get((file.key, signed.blob_id), False)

    async def _find_usable_copy(self, file: MirroredFile, deadline: float) -> SignedManifest | None:
        """Return an available copy. Those of peers are hashed, unless `deadline` passes first."""
        for signed in await find_entries(self.context, file.key):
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
        verifier = _Verifier(self.context, file)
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
        verifier = _Verifier(self.context, file)

        async def iter_verified() -> AsyncGenerator[bytes, None]:
            async with aclosing(self.iter_origin(file, 0, file.size)) as chunks:
                async for chunk in chunks:
                    await verifier.update(chunk)
                    yield chunk  # noqa: ASYNC119 (no cancel scope)

        request, taken = await self._build_import_request(file)
        spool_key = file.task_id if file.is_spooled else None
        async with aclosing(iter_verified()) as chunks:
            try:
                await self.context.objects.put(request, chunks, spool_key=spool_key)
            except Conflict:
                if taken is not None:
                    self._record_check(file, taken, False)
                raise
        deadline = trio.current_time() + file.peer_timeout_s
        if (signed := await self._find_usable_copy(file, deadline)) is None:
            raise Conflict("a peer has replaced the file")
        return signed

    async def _build_import_request(
        self, file: MirroredFile
    ) -> tuple[ImportRequest, SignedManifest | None]:
        """Choose a name. Also return its current manifest if we may only add a copy to that."""
        context = self.context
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


class _Verifier:
    """Hashes a file, and raises `IntegrityError` at its last chunk unless the checksum matches."""

    def __init__(self, context: FrontendContext, file: MirroredFile) -> None:
        self._workers = context.node.services.env.workers
        self._file = file
        self._hasher = None if file.checksum is None else file.checksum.create_hasher()
        self._remaining_bytes = file.size

    async def update(self, chunk: Buffer) -> None:
        if self._hasher is None or self._file.checksum is None:
            return
        if len(chunk) <= MAX_INLINE_HASH_BYTES:
            self._hasher.update(chunk)
        else:
            await self._workers.run(partial(self._hasher.update, chunk))
        self._remaining_bytes -= len(chunk)
        expected = self._file.checksum.expected
        if not self._remaining_bytes and (found := self._hasher.digest()) != expected:
            raise IntegrityError(
                f"checksum mismatch in a file from the origin: expected {expected.hex()}, found"
                f" {found.hex()}",
                "try again later",
            )


class _RangeCopier:
    """Writes one range of a file, taking each part from the best source that has it."""

    def __init__(
        self,
        cache: FileCache,
        file: MirroredFile,
        start: int,
        stop: int,
        write: Callable[[Buffer], Awaitable[None]],
    ) -> None:
        self._cache = cache
        self._services = cache.context.node.services
        self._file = file
        self._start, self._offset, self._stop = start, start, stop
        self._write = write
        self._verifier: _Verifier | None = None
        self._fetch: Future[_FetchResult] | None = None
        self._is_miss = False

    async def run(self) -> None:
        if (signed := await self._cache.find_trusted_copy(self._file)) is not None:
            is_local = self._services.store.index.has_complete_blob(signed.blob_id)
            try:
                await self._copy_from_store(signed, "local" if is_local else "peer")
            except (IntegrityError, NodeUnreachable, NoSpace, TaskNotFound):
                if self._offset > self._start:
                    raise
        if self._offset < self._stop:
            try:
                await self._copy_uncached()
            except IntegrityError:
                if self._file.is_spooled:
                    self._cache.record_corruption(self._file)
                raise

    async def _copy_uncached(self) -> None:
        file, size = self._file, self._stop - self._start
        timeout_s = math.inf
        if size == file.size:
            self._verifier = _Verifier(self._cache.context, file)
        elif file.is_spooled and size > MAX_SMALL_RANGE_BYTES:
            timeout_s = LARGE_RANGE_TIMEOUT_S
        elif file.is_spooled:
            timeout_s = SMALL_RANGE_TIMEOUT_S
            # A client that reads the footers of many files must not make us fetch them all.
            if self._cache.would_queue(file) and await self._try_copy_from_origin():
                return
        self._fetch = fetch = self._cache.start_fetch(file)
        while self._offset < self._stop and not fetch.done.is_set():
            with trio.move_on_after(timeout_s) as waiting:
                data, source = await self._read_spool(fetch.done)
            if waiting.cancelled_caught:
                await self._try_copy_from_origin()
                timeout_s = math.inf
            elif data:
                await self._send(data, source)
        if self._offset < self._stop:
            try:
                await self._copy_from_store(*await fetch.wait())
            except (Conflict, NoSpace, NotFound, NotPermitted, TimedOut):
                # It cannot be cached, or the origin has refused the caller who started the fetch.
                await self._copy_from_origin()

    async def _read_spool(self, done: trio.Event) -> tuple[bytes, _Source]:
        """Wait for the next bytes. They are empty if `done` is set first."""
        services, file = self._services, self._file

        async def cancel_when_done() -> None:
            await done.wait()
            scope.cancel()

        async def read() -> tuple[bytes, _Source]:
            while True:
                node = find_claimant(services, file.shared_name)
                if node is None or not services.is_trusted(node):
                    await trio.sleep(CLAIMANT_POLL_INTERVAL_S)
                elif data := await read_spool(
                    services, node, file.task_id, self._offset, self._stop
                ):
                    return data, "origin" if node == services.node_id else "peer"

        with trio.CancelScope() as scope:
            if file.is_spooled:
                return await run_with_background(cancel_when_done, read)
            await done.wait()
        return b"", "origin"

    async def _copy_from_store(self, signed: SignedManifest, source: _Source) -> None:
        async with self._cache.open_copy(signed, self._offset, self._stop) as chunks:
            async for chunk in chunks:
                await self._send(chunk, source)

    async def _try_copy_from_origin(self) -> bool:
        with suppress(Busy, NodeUnreachable):
            await self._copy_from_origin()
        return self._offset == self._stop

    async def _copy_from_origin(self) -> None:
        origin = self._cache.iter_origin(self._file, self._offset, self._stop)
        async with aclosing(origin) as chunks:
            async for chunk in chunks:
                await self._send(chunk, "origin")

    async def _send(self, chunk: Buffer, source: _Source) -> None:
        self._offset += len(chunk)
        self._is_miss |= source == "origin"
        if self._verifier is not None:
            await self._verifier.update(chunk)
        if self._offset == self._stop:
            if self._verifier is not None and self._fetch is not None:
                # A client expects that what it has downloaded is cached.
                with trio.move_on_after(MAX_RESPONSE_DELAY_S):
                    await self._fetch.done.wait()
            self._cache.count_download(is_miss=self._is_miss)
        self._cache.count_sent_bytes(len(chunk), source)
        await self._write(chunk)
