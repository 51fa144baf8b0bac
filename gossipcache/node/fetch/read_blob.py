"""Verified ranges of one blob: choose one of the `blob_sources`, and buffer what it returns."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack
from functools import partial

import trio

from gossipcache.errors import NoSpace
from gossipcache.node.fetch.blob_sources import (
    READAHEAD_BYTES,
    BlobRead,
    BlobSource,
    Block,
    BypassingSource,
    DownloadingSource,
    InlineSource,
    StoredSource,
)
from gossipcache.node.fetch.member_fetch import MemberFetcher, is_small_member
from gossipcache.node.progress import MIN_REPORTED_STALL_S
from gossipcache.node.space.manager import Priority
from gossipcache.protocol.tar import TaskByteRange
from gossipcache.system.filesystem import DiskFile


class BufferedBlobReader:
    """A buffered reader of a blob, which verifies each leaf before returning it.

    If the store has no room for what is read, or `BypassPolicy` says so, the reader *bypasses* it.
    A small file of a directory is then fetched by itself, and anything else changes the `source`.
    Unless it is an export, it also does so once a write has displaced it; see `OpenReads`.

    Args:
        linger_s: See `DownloadManager.join`.
        scratch_file: An empty file to use instead of a temporary one in the store.
    """

    source: BlobSource
    """Set by `open` or `open_inline`. Any read may replace it."""

    def __init__(
        self,
        read: BlobRead,
        member_fetcher: MemberFetcher,
        linger_s: float,
        scratch_file: DiskFile | None,
    ) -> None:
        self.reference, self.tracker, self.cache = read.reference, read.tracker, read.cache
        self._read = read
        self._member_fetcher = member_fetcher
        self._linger_s = linger_s
        self._scratch_file = scratch_file
        self._source_stack = AsyncExitStack()
        self._buffer = Block(0, b"")

    @property
    def is_storing_all(self) -> bool:
        """Whether the store has the entire content, or has reserved the space for it."""
        stored = self._read.store.catalog.find_blob(self._read.blob_id)
        return self.source.is_in_store and stored is not None and not stored.unreserved_bytes

    @property
    def has_lacked_room(self) -> bool:
        """Whether the blob was evicted or refused, and has not earned its place since."""
        return self._read.policy.history.find_cost(self._read.blob_id) is not None

    def open_inline(self, data: bytes) -> None:
        """Serve the blob from its verified content, instead of calling `open`."""
        self.source = InlineSource(self._read, data)

    async def open(
        self, stack: AsyncExitStack, *, fetch_all: bool, needs_digest: bool, bypass_store: bool
    ) -> None:
        """Protect the blob and join its download until `stack` is closed.

        For `fetch_all` and `needs_digest`, see `Fetcher.open_blob`.
        """
        read = self._read
        stack.push_async_exit(self._source_stack)
        stack.callback(read.cache.release_buffer, read)
        open_reads = read.fetcher.downloads.open_reads
        await open_reads.wait_until_unblocked(read.blob_id)
        if bypass_store or await self._should_bypass_at_once(fetch_all=fetch_all):
            download = (await self._bypass_store()).download
        else:
            protection = await self._source_stack.enter_async_context(AsyncExitStack())
            opened = await protection.enter_async_context(
                read.fetcher.open_blob(
                    read.reference,
                    Priority.CACHE,
                    tracker=read.tracker,
                    needs_digest=needs_digest,
                    fetch_all=fetch_all,
                    linger_s=self._linger_s,
                    outlasts_outage=read.is_export,
                    gives_way=not read.is_export,
                )
            )
            source = StoredSource(read) if opened is None else DownloadingSource(read, opened)
            self.source = source
            self._source_stack.push_async_callback(source.aclose)
            if opened is None:
                await source.open()
            if not read.is_export:
                give_way = partial(source.give_way, protection)
                protection.enter_context(open_reads.register(read.blob_id, give_way))
            if opened is None:
                return
            download = opened
        # Until our caller sees this version, another can still take its place. But a longer wait
        # would keep the caller from reporting a stall.
        with trio.move_on_after(MIN_REPORTED_STALL_S):
            try:
                await download.wait_started()
            except NoSpace:
                if fetch_all and read.is_export:  # Its client has a better place than our disk.
                    raise
                read.policy.history.add(read.blob_id)  # The first read bypasses the store.

    async def _should_bypass_at_once(self, *, fetch_all: bool) -> bool:
        """Ask the policy before a download starts, if that does not depend on what will be read."""
        read, size = self._read, self._read.manifest.size
        if fetch_all:
            return await read.should_bypass(size, size)
        if read.manifest.kind == "tree" or read.store.catalog.find_blob(read.blob_id):
            return False
        wanted_bytes = size if size <= READAHEAD_BYTES else read.manifest.piece_size
        return await read.should_bypass(wanted_bytes, size)

    async def try_want_files(self, files: Sequence[TaskByteRange]) -> bool:
        """Start to download files and return True, unless they should bypass the store."""
        if await self.source.should_bypass(files, max(file.size for file in files)):
            return False
        for file in files:
            self.source.want_range(file, file)
        return True

    async def should_bypass_files(self, files: Sequence[TaskByteRange], *, fetch_all: bool) -> bool:
        """Return whether to pass missing files to `fetch_members`. This needs no `open`."""
        read = self._read
        pieces = {at for file in files for at in read.find_pieces(file.offset, file.end)}
        largest_bytes = max(file.size for file in files)
        wanted_bytes = read.manifest.size if fetch_all else len(pieces) * read.manifest.piece_size
        return await read.should_bypass(wanted_bytes, largest_bytes)

    async def try_store(self) -> bool:
        """Download the rest of the blob into the store, and return whether there was room."""
        try:
            return await self.source.try_store()
        except NoSpace:
            await self._bypass_store()
            return False

    def is_small(self, file: TaskByteRange) -> bool:
        """Return whether `fetch_members` takes a file."""
        return is_small_member(file, self._read.manifest)

    async def fetch_members(self, members: Sequence[TaskByteRange]) -> list[bytes] | None:
        """Get small files of a directory past the store, or None if `iter_range` must read them."""
        contents = await self._member_fetcher.fetch(self.reference, members, self.tracker)
        if contents is not None:
            self._read.policy.history.record_read(self._read.blob_id, sum(map(len, contents)))
        return contents

    async def iter_range(
        self, part: TaskByteRange, file: TaskByteRange | None = None
    ) -> AsyncGenerator[memoryview]:
        """Yield `part`, which is in `file` if the blob has several, and download it as needed."""
        read, start = self._read, part.offset
        if not (self._buffer.has_offset(start) and self._buffer.has_offset(part.end - 1)):
            if await self.source.should_bypass([part], (file or read.manifest).size):
                await self._prepare_bypass(part, file)
            else:
                self.source.want_range(part, file)
        while start < part.end:
            if not self._buffer.has_offset(start):
                await self._fill_buffer(part, file, start)
                continue
            offset, data = self._buffer
            chunk = memoryview(data)[start - offset : part.end - offset]
            start += len(chunk)
            if not self.source.is_in_store:
                read.policy.history.record_read(read.blob_id, len(chunk))
            yield chunk

    async def _fill_buffer(
        self, part: TaskByteRange, file: TaskByteRange | None, start: int
    ) -> None:
        """Buffer `start`, or else prepare to bypass the store, which has turned out to be full."""
        if isinstance(self.source, BypassingSource) and start < self.source.discarded_bytes:
            await self._bypass_store()
        try:
            self._buffer = await self.source.read_block(part, start)
        except NoSpace:
            if not self.source.is_in_store:
                raise
            self._read.policy.history.add(self._read.blob_id)
            await self._prepare_bypass(part, file)

    async def _prepare_bypass(self, part: TaskByteRange, file: TaskByteRange | None) -> None:
        """Buffer all of `file` if it is small, and otherwise download past the store."""
        if file is not None and self.is_small(file):
            key = self._read.blob_id, file.offset
            data = self.cache.members.get(key)
            if data is None and (contents := await self.fetch_members([file])):
                (data,) = contents
            if data is not None:
                if part.size < file.size:  # The client will probably ask for the rest.
                    self.cache.members[key] = data
                self._buffer = Block(file.offset, data)
                return
        if self.source.is_in_store:
            await self._bypass_store()

    async def _bypass_store(self) -> BypassingSource:
        """Leave the current download, and start one into a new temporary file."""
        await self._source_stack.aclose()
        self.source = await BypassingSource.open(self._read, self._source_stack, self._scratch_file)
        return self.source
