"""Serve a mirrored file, even while it is still arriving.

The first request for a file starts its fetch. Until that has finished, responses follow the spool
of the fetching node, and then continue from the store. A complete response is hashed on the way,
and its last chunk is withheld unless the checksum matches. A range that the spool does not reach in
time is requested from the origin, and so is a small one that is not worth a fetch. A resumed
download ends only if all that earlier fetches have received is verified; see `corruption`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

import trio

from gossipcache.errors import (
    Busy,
    Conflict,
    EntryNotFound,
    IntegrityError,
    NodeUnreachable,
    NoSpace,
    NotFound,
    NotPermitted,
    TimedOut,
)
from gossipcache.gateway.context import FrontendContext
from gossipcache.gateway.mirror.fetcher import MAX_SMALL_RANGE_BYTES, FetchResult, FileFetcher
from gossipcache.gateway.mirror.files import FileVerifier, MirroredFile
from gossipcache.gateway.mirror.metrics import ByteSource, MirrorMetrics, OriginKind
from gossipcache.gateway.mirror.names import find_entry
from gossipcache.gateway.objects import (
    MAX_RESPONSE_DELAY_S,
    SANDBOX_HEADER,
    prepend_chunk,
)
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import Exchange
from gossipcache.httpd.ranges import send_content, send_range
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.system.concurrency import (
    Future,
    cancel_when_set,
    run_with_background,
    unwrap_single_error,
)
from gossipcache.system.filesystem import Buffer

SMALL_RANGE_TIMEOUT_S = 0.5
LARGE_RANGE_TIMEOUT_S = 20.0
WHOLE_FILE_TIMEOUT_S = 60.0
LAST_TIMEOUT_S = 300.0
"""How long we still wait for a fetch, perhaps on another node, after the origin has failed us."""
HEADER_DELAY_S = 1.0
"""How long the headers wait for the first byte, so that a prompt refusal keeps its status."""
CLAIMANT_POLL_INTERVAL_S = 0.02


class FileSender:
    """Responds to requests for the files of one origin."""

    def __init__(self, context: FrontendContext, kind: OriginKind) -> None:
        self.context = context
        self.metrics = MirrorMetrics(context.node.metrics, kind)
        self.fetcher = FileFetcher(context, self.metrics, kind)

    async def send(self, exchange: Exchange, file: MirroredFile, headers: Headers) -> None:
        """Respond to GET or HEAD with a file, or with the requested range.

        Raises `IntegrityError` if the origin's content does not match its checksum, and the errors
        of `file.iter_range`.
        """
        wanted = exchange.request.headers.get("range", "").strip()
        open_range = partial(self._open_range, file, wanted) if file.size else None
        headers = [SANDBOX_HEADER, *headers]
        await send_content(
            exchange, file.size, file.etag, headers, open_range, modified_at=file.modified_at
        )

    async def send_part(
        self, exchange: Exchange, file: MirroredFile, headers: Headers, start: int, stop: int
    ) -> None:
        """Like `send`, for a range that the request names in another way, without conditions."""
        open_range, headers = partial(self._open_range, file, ""), [SANDBOX_HEADER, *headers]
        await send_range(exchange, file.size, file.etag, headers, open_range, (start, stop))

    @asynccontextmanager
    async def _open_range(
        self, file: MirroredFile, range_header: str, start: int, stop: int
    ) -> AsyncIterator[AsyncIterator[Buffer]]:
        is_resumed = False
        if _may_resume_download(file, range_header, start, stop):
            await self.fetcher.corruption.check(file)
            is_resumed = await self._is_resumed(file, range_header)
        send_channel, receive_channel = trio.open_memory_channel[Buffer](0)

        async def produce() -> None:
            await _RangeCopier(self, file, start, stop, send_channel.send, is_resumed).run()
            send_channel.close()

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(produce)
                first: Buffer = b""
                with trio.move_on_after(HEADER_DELAY_S):
                    first = await receive_channel.receive()
                async with aclosing(prepend_chunk(first, receive_channel)) as chunks:
                    yield chunks
        except BaseExceptionGroup as group:
            raise unwrap_single_error(group) from None

    async def _is_resumed(self, file: MirroredFile, range_header: str) -> bool:
        """Return whether to treat a range that may resume a download as one that does."""
        is_open_ended = range_header.endswith("-")
        if is_open_ended:
            return True
        # A range that names its end is often a footer. It waits only after a broken fetch.
        return bool(await self.fetcher.corruption.list_unverified(file))


def _may_resume_download(file: MirroredFile, range_header: str, start: int, stop: int) -> bool:
    """Return whether a range could complete a download whose beginning was not verified."""
    if not file.is_verified_late:
        return False
    is_suffix_range = "=-" in range_header
    if is_suffix_range:
        return False  # `bytes=-N` asks for a footer.
    # However a client resumes, it skips the first byte and needs the last.
    return start > 0 and stop == file.size


@dataclass
class _RangeCopier:
    """Writes one range of a file, taking each part from the best source that has it."""

    sender: FileSender
    file: MirroredFile
    start: int
    stop: int
    write: Callable[[Buffer], Awaitable[None]]
    is_resumed: bool
    """Whether the last chunk waits until the beginning that the client may hold is verified."""

    def __post_init__(self) -> None:
        self._fetcher = self.sender.fetcher
        self._context = self.sender.context
        self._offset = self.start
        self._verifier: FileVerifier | None = None
        self._fetch: Future[FetchResult] | None = None
        self._is_miss = False

    async def run(self) -> None:
        signed = await find_entry(self._context, self.file.key)
        if signed is not None:
            is_local = self._context.objects.is_cached(signed)
            try:
                await self._copy_from_store(signed, "local" if is_local else "peer")
            except IntegrityError, NodeUnreachable, NoSpace, EntryNotFound:
                if self._offset > self.start:
                    raise
        if self._offset < self.stop:
            if self.start:  # Nothing would verify the range, and the origin may still be corrupt.
                await self._fetcher.corruption.check(self.file)
            await self._copy_uncached()

    async def _copy_uncached(self) -> None:
        file, size = self.file, self.stop - self.start
        timeout_s = WHOLE_FILE_TIMEOUT_S
        if size == file.size:
            self._verifier = FileVerifier(self._context, file)
        elif file.is_spooled and size > MAX_SMALL_RANGE_BYTES:
            timeout_s = LARGE_RANGE_TIMEOUT_S
        elif file.is_spooled:
            timeout_s = SMALL_RANGE_TIMEOUT_S
            if not await self._is_worth_a_fetch(size):
                with suppress(Busy, NodeUnreachable):  # Another node may be able to fetch it.
                    await self._copy_from_origin()
                    return
        if not self._fetcher.can_start_fetch(file):
            await self._copy_from_origin()
            return
        try:
            self._fetch = fetch = self._fetcher.start_fetch(file)
            if not await self._follow_spool(fetch.done, timeout_s):
                await self._copy_after_stall(fetch.done)
            if self._offset < self.stop:
                await self._copy_from_store(*await fetch.wait())
        except NoSpace:
            self.is_resumed = False  # No fetch of this node could ever verify the beginning.
            await self._copy_from_origin()
        except Conflict, NotFound, NotPermitted, TimedOut:
            # It cannot be cached, or the origin has refused the caller who started the fetch.
            await self._copy_from_origin()

    async def _is_worth_a_fetch(self, size: int) -> bool:
        if self._fetcher.count_small_range(self.file, size):
            return True
        return self.is_resumed and await self._fetcher.has_unverified_fetch(self.file)

    async def _copy_after_stall(self, done: trio.Event) -> None:
        try:
            await self._copy_from_origin()
        except Busy, NodeUnreachable:
            if not await self._follow_spool(done, LAST_TIMEOUT_S):
                raise

    async def _follow_spool(self, done: trio.Event, timeout_s: float) -> bool:
        """Copy until the range or the fetch ends. Return False after `timeout_s` without data."""
        while self._offset < self.stop and not done.is_set():
            with trio.move_on_after(timeout_s) as waiting:
                data, source = await self._read_spool(done)
            if waiting.cancelled_caught:
                return False
            if data:
                await self._send(data, source)
        return True

    async def _read_spool(self, done: trio.Event) -> tuple[bytes, ByteSource]:
        """Wait for the next bytes. They are empty if `done` is set first."""
        context, members, file = self._context, self._context.members, self.file

        async def read() -> tuple[bytes, ByteSource]:
            while True:
                node = context.single_flight.find_claimant(file.name)
                if node is None or not members.is_trusted(node):
                    await trio.sleep(CLAIMANT_POLL_INTERVAL_S)
                    continue
                data = await context.spools.read(node, file.task_id, self._offset, self.stop)
                if data:
                    return data, "origin" if node == members.node_id else "peer"

        with trio.CancelScope() as scope:
            if file.is_spooled:
                return await run_with_background(partial(cancel_when_set, done, scope), read)
            await done.wait()
        return b"", "origin"

    async def _copy_from_store(self, signed: SignedManifest, source: ByteSource) -> None:
        is_whole = self.stop - self.start == self.file.size
        copy = self._fetcher.open_copy(signed, self._offset, self.stop, prefetch=is_whole)
        async with copy as chunks:
            async for chunk in chunks:
                await self._send(chunk, source)

    async def _copy_from_origin(self) -> None:
        origin = self._fetcher.iter_origin(self.file, self._offset, self.stop)
        async with aclosing(origin) as chunks:
            async for chunk in chunks:
                await self._send(chunk, "origin")

    async def _send(self, chunk: Buffer, source: ByteSource) -> None:
        self._offset += len(chunk)
        self._is_miss |= source == "origin"
        if self._verifier is not None:
            try:
                await self._verifier.update(chunk)
            except IntegrityError:
                await self._fetcher.corruption.record(self.file)
                raise
        if self._offset == self.stop:
            if self.is_resumed:
                await self._check_beginning()
            if self._verifier is not None and self._fetch is not None:
                # A client expects that what it has downloaded is cached.
                with trio.move_on_after(MAX_RESPONSE_DELAY_S):
                    await self._fetch.done.wait()
            downloads = self.sender.metrics.misses if self._is_miss else self.sender.metrics.hits
            downloads.inc()
        self.sender.metrics.sent_bytes[source].inc(len(chunk))
        await self.write(chunk)

    async def _check_beginning(self) -> None:
        """Raise an error unless the bytes that a resuming client may hold have been verified."""
        if self._fetch is not None:
            # They may be from this fetch or an earlier one. Only its end verifies either.
            await self._fetch.done.wait()
        elif not self._is_miss:
            return  # The fetch that made the cached copy has verified them.
        await self._fetcher.corruption.check_verified(self.file)
