"""Uploads that span several requests, as OCI clients send them.

The content streams into one import while it arrives.
"""

import math
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

import trio

from gossipcache.errors import Busy, Interrupted, PreconditionFailed
from gossipcache.gateway.context import FrontendContext
from gossipcache.gateway.objects import ObjectStore
from gossipcache.model.results import ImportResult
from gossipcache.system.concurrency import Future
from gossipcache.system.filesystem import Buffer

MAX_UPLOADS = 256
UPLOAD_IDLE_TIMEOUT_S = 3600.0
MIN_EVICTED_IDLE_S = 60.0
"""At `MAX_UPLOADS`, a new upload evicts one that has been idle for this long."""


class Upload:
    """An upload in progress."""

    def __init__(self, upload_id: str) -> None:
        self.id = upload_id
        self.size = 0
        self.used_at = trio.current_time()
        self.scope = trio.CancelScope(deadline=self.used_at + UPLOAD_IDLE_TIMEOUT_S)
        self._result = Future[ImportResult](
            Interrupted("the upload was aborted", "start a new upload")
        )
        self._sender, self._receiver = trio.open_memory_channel[Buffer](0)
        # An earlier request may still be running, even though its client has disconnected.
        self._write_lock = trio.Lock()

    async def run(self, objects: ObjectStore) -> None:
        """Import the content as it is written."""
        with self.scope, self._receiver:
            async with aclosing(self._iter_chunks()) as chunks:
                await self._result.run(lambda: objects.put_member(chunks))

    async def write(self, chunks: AsyncIterator[Buffer], offset: str = "") -> None:
        """Append content. If the request fails, the bytes received so far are kept.

        Raises `PreconditionFailed` if the client states an `offset` other than `size`.
        """
        async with self._write_lock:
            if offset not in ("", str(self.size)):
                raise PreconditionFailed(
                    f"invalid upload offset: expected {self.size}", "resume from that offset"
                )
            try:
                async for chunk in chunks:
                    self.used_at = trio.current_time()
                    self.scope.deadline = self.used_at + UPLOAD_IDLE_TIMEOUT_S
                    await self._sender.send(chunk)
                    self.size += len(chunk)
                    # Wait until the import has consumed the chunk, because its buffer is reused.
                    await self._sender.send(b"")
            except trio.BrokenResourceError, trio.ClosedResourceError:
                if self._result.done.is_set():
                    await self._result.wait()  # Raises the reason why the import has stopped.
                raise

    async def finish(self) -> ImportResult:
        """End the content, and wait until it is published."""
        async with self._write_lock:
            self._sender.close()
            self.scope.deadline = math.inf
        return await self._result.wait()

    async def _iter_chunks(self) -> AsyncGenerator[Buffer]:
        async for chunk in self._receiver:
            if chunk:
                yield chunk


class UploadManager:
    """The uploads in progress on one gateway."""

    def __init__(self, context: FrontendContext) -> None:
        self._context = context
        self._uploads: dict[str, Upload] = {}

    def start(self) -> Upload:
        """Start an upload. Raises `Busy` if there are too many."""
        if len(self._uploads) >= MAX_UPLOADS:
            oldest = min(self._uploads.values(), key=lambda upload: upload.used_at)
            if trio.current_time() < oldest.used_at + MIN_EVICTED_IDLE_S:
                raise Busy(f"cannot start an upload: {MAX_UPLOADS} are already in progress")
            self.abort(oldest)
        upload = Upload(self._context.env.entropy(16).hex())
        self._uploads[upload.id] = upload
        self._context.background.start_soon("an upload", self._run_upload, upload)
        return upload

    def find(self, upload_id: str) -> Upload | None:
        return self._uploads.get(upload_id)

    def abort(self, upload: Upload) -> None:
        """Discard an upload and the content that it has received."""
        upload.scope.cancel()
        self._uploads.pop(upload.id, None)

    async def _run_upload(self, upload: Upload) -> None:
        try:
            await upload.run(self._context.objects)
        finally:
            self._uploads.pop(upload.id, None)
