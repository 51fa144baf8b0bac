"""Content under its own digest, as `sha256:…`: into the cache and out of it.

A body goes straight into the store while it arrives. Small ones that come at the same time are
written together.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from contextlib import aclosing, suppress
from functools import partial

import trio

from gossipcache.errors import (
    Busy,
    GossipcacheError,
    IntegrityError,
    Interrupted,
    NodeUnreachable,
    PreconditionFailed,
    TaskNotFound,
)
from gossipcache.gateway.objects.batcher import Small
from gossipcache.gateway.objects.gc import Room
from gossipcache.gateway.objects.refs import Content, unless_gone
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import Exchange
from gossipcache.httpd.ranges import send_content
from gossipcache.model.ids import TaskId
from gossipcache.model.results import ImportResult
from gossipcache.node.node import Node
from gossipcache.protocol.messages.transfer import MAX_INLINE_CONTENT_BYTES
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, ImportRequest, TaskQuery
from gossipcache.system.concurrency import run_and_log_errors
from gossipcache.system.filesystem import Buffer, BytesFile

SANDBOX = ("content-security-policy", "sandbox")
"""A stored page must not act for the user who looks at it, whatever its type is."""
MAX_UPLOADS = 256
"""Uploads that can be open at the same time."""
UPLOAD_IDLE_S = 3600.0
"""An upload ends, and its room is free, if nothing has come for this long."""
REPLACED_IDLE_S = 60.0
"""If there are too many, a new upload takes the place of one that is idle for this long."""
HELD_BYTES = 64 * 1024
"""An upload of up to this size stays in memory until it ends, and is then written with others."""
FOUND_AT_ONCE = 16
"""How many contents are looked for at the same time."""

Needers = tuple[TaskId, ...] | None


class Contents:
    """Content by digest. `copies`: how many nodes should have all of it; a put waits for these, as
    far as so many nodes live."""

    def __init__(self, node: Node, room: Room, small: Small, copies: int) -> None:
        self._node = node
        self._room = room
        self._small = small
        self._copies = copies
        self._uploads: dict[str, Upload] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs what outlasts a request, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._small.run)
            task_status.started()

    # Into the cache

    async def receive(
        self, exchange: Exchange, digest: str | None = None, needed_by: Needers = None
    ) -> Content:
        """Puts the body of a request into the cache. Raises `IntegrityError`, `NoSpace`.

        digest     Only this content is accepted.
        needed_by  The names for which it comes, as `(task_id_of(cid, tag),)`. It may be deleted
                   when none of them has it any more. (): its name comes later, within the hour.
                   None: it is never deleted to make room.
        """
        length = exchange.request.headers.get("content-length", "")
        if length.isdecimal() and int(length) <= MAX_BATCHED_FILE_BYTES:
            return await self.put_small(
                await exchange.read_body(MAX_BATCHED_FILE_BYTES), digest, needed_by
            )
        async with aclosing(exchange.iter_body()) as body:
            return await self.put(body, digest, needed_by)

    async def put(
        self,
        parts: AsyncIterator[Buffer],
        digest: str | None = None,
        needed_by: Needers = None,
        *,
        no_wait: bool = False,
    ) -> Content:
        """Puts a stream into the cache; see `receive`. `no_wait`: returns before there are all
        copies."""
        first = bytearray()
        async for part in parts:
            first += part
            if len(first) > MAX_BATCHED_FILE_BYTES:
                break
        else:
            return await self.put_small(bytes(first), digest, needed_by)

        async def whole() -> AsyncGenerator[Buffer, None]:
            yield first
            async for part in parts:
                yield part

        request = self._request(digest, needed_by)._replace(no_wait=no_wait)
        async with aclosing(whole()) as stream, aclosing(self._with_room(stream)) as roomy:
            return await self._received(request, await self._node.import_file(request, roomy))

    async def put_bytes(
        self, data: bytes, digest: str | None = None, needed_by: Needers = None
    ) -> Content:
        """The same for content in memory."""
        if len(data) <= MAX_BATCHED_FILE_BYTES:
            return await self.put_small(data, digest, needed_by)
        await self._room.make(len(data))
        request = self._request(digest, needed_by)
        return await self._received(request, await self._node.import_file(request, BytesFile(data)))

    def _request(self, digest: str | None, needed_by: Needers) -> ImportRequest:
        return ImportRequest(None, digest, copies=self._copies, needed_by=needed_by)

    async def _with_room(self, parts: AsyncGenerator[Buffer, None]) -> AsyncGenerator[Buffer, None]:
        async for part in parts:
            await self._room.make(len(part))
            yield part

    async def put_small(
        self, data: bytes, digest: str | None = None, needed_by: Needers = None
    ) -> Content:
        """Puts content of at most `MAX_BATCHED_FILE_BYTES` into the cache, together with all other
        small content that comes while an earlier round is being written."""
        request = self._request(digest, needed_by)
        return await self._received(request, await self._small.write(request, data))

    async def _received(self, request: ImportRequest, imported: ImportResult) -> Content:
        if imported.already_present and request.needed_by is not None:
            await self._room.expect_name(imported.digest, request.needed_by)
        return Content(imported.digest, imported.size)

    async def put_batch(self, batch: Sequence[bytes]) -> list[Content]:
        """The same for several contents."""
        contents: list[Content] = [Content("", 0)] * len(batch)

        async def put(number: int) -> None:
            contents[number] = await self.put_small(batch[number])

        async with trio.open_nursery() as nursery:
            for number in range(len(batch)):
                nursery.start_soon(put, number)
        return contents

    async def kept(self, digest: str) -> Content | None:
        """The content with this digest if as many nodes have it as after a put. Nobody needs to
        send it then."""
        with suppress(TaskNotFound, NodeUnreachable):
            await self._node.stat(TaskQuery(digest), local=True)
            found = await self._node.stat(TaskQuery(digest))
            alive = sum(member.state == "alive" for member in self._node.members())
            holders = sum(one.complete and one.reachable for one in found.holders)
            if holders >= min(self._copies, alive):
                await self._room.expect_name(digest)
                return Content(digest, found.size)
        return None

    # Uploads that span requests

    def begin_upload(self, needed_by: Needers = None) -> Upload:
        """An upload that gets its content by several requests. `needed_by`: see `receive`. Raises
        `Busy`."""
        if len(self._uploads) >= MAX_UPLOADS:
            oldest = min(self._uploads.values(), key=lambda upload: upload.used_at)
            if trio.current_time() < oldest.used_at + REPLACED_IDLE_S:
                raise Busy(f"cannot start an upload: {MAX_UPLOADS} are already in progress")
            self.drop_upload(oldest)
        upload = Upload(self._node.services.env.entropy(16).hex(), needed_by)
        self._uploads[upload.id] = upload
        assert self._nursery is not None, "the gateway does not run"
        run = partial(run_and_log_errors, self._node.metrics, "an upload", self._run_upload)
        self._nursery.start_soon(run, upload)
        return upload

    def upload(self, upload_id: str) -> Upload:
        """The open upload with this id. Raises `TaskNotFound`."""
        if upload_id not in self._uploads:
            raise TaskNotFound("no such upload; it may have expired", "start a new upload")
        return self._uploads[upload_id]

    def drop_upload(self, upload: Upload) -> None:
        """Ends an upload, and forgets what has come."""
        upload.scope.cancel()
        self._uploads.pop(upload.id, None)

    async def _run_upload(self, upload: Upload) -> None:
        try:
            with upload.scope:
                await upload.is_large.wait()
                async with aclosing(self._with_room(upload.parts())) as stream:
                    request = self._request(None, upload.needed_by)
                    upload.outcome = await self._node.import_file(request, stream)
        except GossipcacheError as error:
            upload.outcome = error
        finally:
            self._uploads.pop(upload.id, None)
            upload.close()

    async def finish_upload(self, upload: Upload, digest: str | None = None) -> Content:
        """Ends an upload. Returns when its content is in the cache. Raises `IntegrityError` if that
        is not what `digest` says."""
        if not upload.is_large.is_set():
            self.drop_upload(upload)
            return await self.put_small(bytes(upload.held), digest, upload.needed_by)
        outcome = await upload.ended()
        if digest in (None, outcome.digest):
            return await self._received(self._request(digest, upload.needed_by), outcome)
        # The content stays until room is needed: others may have put the same at this moment.
        raise IntegrityError(
            f"digest mismatch: expected {digest}, found {outcome.digest}", "upload it again"
        )

    # Out of the cache

    async def find(self, digest: str) -> Content | None:
        """The content with this digest. None: no node that can be reached has it."""
        for local in (True, False):
            with suppress(TaskNotFound, NodeUnreachable):
                found = await self._node.stat(TaskQuery(digest), local=local)
                return Content(digest, found.size)
        return None

    async def find_all(self, digests: Iterable[str]) -> dict[str, Content]:
        """The contents with these digests, as far as they are there."""
        found: dict[str, Content] = {}
        limiter = trio.CapacityLimiter(FOUND_AT_ONCE)

        async def find(digest: str) -> None:
            async with limiter:
                if (content := await self.find(digest)) is not None:
                    found[digest] = content

        async with trio.open_nursery() as nursery:
            for digest in dict.fromkeys(digests):
                nursery.start_soon(find, digest)
        return found

    async def read(self, content: Content) -> bytes:
        """Content that is small."""
        async with self.chunks([content], 0, content.size) as parts:
            return b"".join([part async for part in parts])

    async def send(
        self, exchange: Exchange, contents: Sequence[Content], etag: str, headers: Headers
    ) -> None:
        """Answers a GET or HEAD with these contents one after the other, or with a range of
        them. What has not been read fetches the node meanwhile."""
        size, headers = sum(content.size for content in contents), [SANDBOX, *headers]
        await send_content(exchange, size, etag, headers, partial(self.chunks, contents))

    @trio.as_safe_channel
    async def chunks(
        self, contents: Sequence[Content], start: int, stop: int
    ) -> AsyncGenerator[bytes, None]:
        """Yield the verified bytes of the concatenated `contents` in the range [start, stop).

        Use it with `async with`. The generator runs in its own task, because it yields inside the
        cancel scope of a reader.
        """
        for content in contents:
            is_wanted = max(0, start) < min(stop, content.size)
            is_small = is_wanted and content.size <= MAX_INLINE_CONTENT_BYTES
            if is_small and (found := await self._small.read(TaskQuery(content.digest))):
                yield found[0][max(0, start) : stop]
            elif is_wanted:
                query = TaskQuery(content.digest)
                await self._room.evict_for_read(content.digest, content.size)
                async with (
                    self._node.open_reader(query) as reader,
                    aclosing(reader.iter_chunks(max(0, start), stop)) as parts,
                ):
                    yield await unless_gone(self._node, query, lambda: anext(parts))
                    async for part in parts:
                        yield part
            start, stop = start - content.size, stop - content.size


class Upload:
    """Content that comes by several requests, in order. It is stored while it arrives."""

    def __init__(self, upload_id: str, needed_by: Needers) -> None:
        self.id = upload_id
        self.needed_by = needed_by
        self.size = 0
        """How many bytes have come."""
        self.used_at = trio.current_time()
        self.scope = trio.CancelScope(deadline=self.used_at + UPLOAD_IDLE_S)
        self.outcome: ImportResult | GossipcacheError = Interrupted(
            "the upload ended before all data was received", "start a new upload"
        )
        self.held = bytearray()
        """The bytes that have come and that the store does not have yet. It gets only large
        uploads."""
        self.is_large = trio.Event()
        self._sending, self._receiving = trio.open_memory_channel[Buffer](0)
        self._writing = trio.Lock()
        self._done = trio.Event()

    async def write(self, parts: AsyncIterator[Buffer], start: str = "") -> None:
        """Adds content. If it breaks off, what has come so far stays. `start`: where the content
        begins, if the client says so. Raises `PreconditionFailed` if something else has come
        there."""
        async with self._writing:  # An earlier request may still go on, though its client has gone.
            if start not in ("", str(self.size)):
                raise PreconditionFailed(
                    f"invalid upload offset: expected {self.size}", "resume from that offset"
                )
            async for part in parts:
                self.used_at = trio.current_time()
                self.scope.deadline = self.used_at + UPLOAD_IDLE_S
                if not self.is_large.is_set() and len(self.held) + len(part) <= HELD_BYTES:
                    self.held += part
                    self.size += len(part)
                    continue
                self.is_large.set()
                if self.held:
                    await self._send(self.held)
                    self.held = bytearray()
                await self._send(part)
                self.size += len(part)
                # An empty part is taken when the one before is stored, and its buffer free again.
                await self._send(b"")

    async def _send(self, part: Buffer) -> None:
        try:
            await self._sending.send(part)
        except trio.BrokenResourceError:
            await self._done.wait()
            if isinstance(self.outcome, GossipcacheError):
                raise self.outcome from None
            raise

    async def parts(self) -> AsyncGenerator[Buffer, None]:
        """All content, as it arrives."""
        async for part in self._receiving:
            if part:
                yield part

    async def ended(self) -> ImportResult:
        """Ends the upload, and returns when its content is in the cache. Raises its error."""
        async with self._writing:
            await self._sending.aclose()
            self.scope.deadline = math.inf
        await self._done.wait()
        if isinstance(self.outcome, GossipcacheError):
            raise self.outcome
        return self.outcome

    def close(self) -> None:
        """Called when the outcome is there."""
        self._receiving.close()
        self._done.set()
