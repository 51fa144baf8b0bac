"""Streaming and range reads of a task, from the store or while it is downloading."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import aclosing, asynccontextmanager, nullcontext
from functools import partial
from typing import Literal

import trio
from blake3 import blake3

from gossipcache.errors import (
    Conflict,
    IntegrityError,
    NodeUnreachable,
    NotFound,
    TaskNotFound,
    TimedOut,
    UsageError,
)
from gossipcache.model.ids import derive_task_id
from gossipcache.model.results import DirectoryFile, DownloadSource
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.node.content.availability import is_replaced
from gossipcache.node.content.fetch import find_current, joined
from gossipcache.node.content.inline_fetch import find_one, keep
from gossipcache.node.context import (
    OMIT_LOCAL_HINT,
    NodeContext,
    ProgressTracker,
    matches_query,
    not_found_error,
    record_export_failure,
)
from gossipcache.protocol.manifest import SignedManifest, is_digest_cid
from gossipcache.requests import TaskQuery
from gossipcache.system.filesystem import DiskFile, decode_path
from gossipcache.transfer.download.manager import DOWNLOAD_LINGER_S, DownloadHandle
from gossipcache.transfer.files.listing import FileEntry, verify_listing
from gossipcache.transfer.files.tar import TaskByteRange, VirtualTar
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.scrub import read_piece

CHUNK_BYTES = 256 * 1024
MAX_CACHED_ARCHIVE_ENTRIES = 100_000
READAHEAD_BYTES = 16 * 2**20
"""How far ahead of a blocked reader the download is prioritized."""


class TaskReader:
    """A reader that verifies each piece of a task before returning it.

    Args:
        download: The download in progress, or None if the task is fully cached.
        checks_digest: Whether the user asked for a specific digest. A client can assemble the
            content from ranges, so the last piece to arrive is withheld until that digest is
            verified. The same applies to each file in a directory and its digest.
        started_at: The Trio time of the request, for the time-to-first-byte metric.
    """

    def __init__(
        self,
        services: NodeContext,
        signed: SignedManifest,
        download: DownloadHandle | None,
        tracker: ProgressTracker,
        *,
        checks_digest: bool,
        started_at: float,
    ) -> None:
        self._tracker = tracker
        self._checks_digest = checks_digest
        self._started_at = started_at
        self._has_yielded = False
        self._services = services
        self._signed = signed
        self._manifest = signed.manifest
        self._download = download
        self._archive: VirtualTar | None = None
        self._archive_member: TaskByteRange | None = None
        """The selected file, when reading a single file from a directory."""
        self._file: DiskFile | None = None
        self._tree: DigestTree | None = None
        self._cached_piece: tuple[int, bytes] = (-1, b"")

    @property
    def kind(self) -> Literal["file", "tree"]:
        """The stream's format: "file" for raw bytes, or "tree" for a tar archive."""
        return "file" if self._archive_member is not None else self._manifest.kind

    @property
    def stalled_on(self) -> str:
        """The nodes that a stalled download is waiting for. See `Progress.waits_for`."""
        return self._tracker.snapshot().waits_for

    @property
    def digest(self) -> str:
        """The digest of the selected file, or else of the entire task."""
        if self._archive_member is not None and self._archive_member.digest is not None:
            return f"blake3:{self._archive_member.digest.hex()}"
        return self._manifest.digest

    @property
    def size(self) -> int:
        """The size of the stream in bytes. For a directory, this is the tar archive's size."""
        if self._archive_member is not None:
            return self._archive_member.size
        return self._manifest.size if self._archive is None else self._archive.size

    @property
    def is_cached(self) -> bool:
        """Whether the entire content is in the local store."""
        return self._download is None or self._download.has_all_pieces

    async def list_files(self) -> tuple[DirectoryFile, ...]:
        """List the files in a directory, sorted by path. The list is empty for a single file."""
        if self._archive is None:
            return ()
        return await self._services.env.workers.run(partial(_list_files, self._archive))

    async def get_download_sources(self) -> tuple[DownloadSource, ...]:
        """Return the nodes that served the content. Call this after the read completes.

        The result is empty for cached content, and for a single file read from a directory.
        """
        if self._download is None or self._archive_member is not None:
            return ()
        outcome = await self._download.wait_written()
        return self._services.describe_download_sources(outcome.bytes_by_source)

    async def wait_complete(self) -> None:
        """Wait until all content is stored.

        Raises `IntegrityError` if it does not match the digest in its cid or in the query.
        """
        if self._download is not None:
            await self._download.wait_written()

    async def read(self, offset: int, count: int) -> bytes:
        """Read `count` bytes at `offset`, or fewer at the end of the content."""
        chunks = [chunk async for chunk in self.iter_chunks(offset, min(offset + count, self.size))]
        return b"".join(chunks)

    async def iter_chunks(
        self, start: int = 0, stop: int | None = None
    ) -> AsyncGenerator[bytes, None]:
        """Yield the bytes in the half-open range from `start` to `stop`.

        When the range covers everything, the overall digest is verified before the last chunk.
        """
        end = self.size if stop is None else min(stop, self.size)
        for part in self._split_range(start, end):
            if isinstance(part, bytes):
                self._record_time_to_first_byte()
                yield part
                continue
            async with aclosing(self._iter_verified_chunks(part)) as chunks:
                async for chunk in chunks:
                    self._record_time_to_first_byte()
                    yield chunk  # noqa: ASYNC119 (no cancel scope)

    def _record_time_to_first_byte(self) -> None:
        if not self._has_yielded:
            self._has_yielded = True
            waited_s = trio.current_time() - self._started_at
            self._services.metrics.observe("first_byte_seconds", waited_s)

    async def _iter_verified_chunks(self, part: TaskByteRange) -> AsyncGenerator[bytes, None]:
        """Yield the bytes of `part`, withholding a file's last chunk until it has been verified."""
        if part.file is not None:
            async with aclosing(self._iter_content(part.offset, part.end)) as chunks:
                async for chunk in chunks:
                    await self._verify_file(part, part.file)
                    yield chunk  # noqa: ASYNC119 (no cancel scope)
            return
        hasher, last = blake3(), b""
        async with aclosing(self._iter_content(part.offset, part.end)) as chunks:
            async for chunk in chunks:
                if last:
                    yield last  # noqa: ASYNC119 (no cancel scope)
                last = chunk
                if part.digest is not None:
                    hasher.update(chunk)
        if part.digest is not None and hasher.digest() != part.digest:
            raise IntegrityError("a file does not match its digest in the directory listing")
        yield last

    async def _verify_file(self, part: TaskByteRange, file: TaskByteRange) -> None:
        """Verify `file` if sending `part` could give the client a complete, unverified copy.

        The end of a file is sent without verification only while other pieces of the file are still
        missing. After that has happened, every other part of the file is checked instead.
        """
        if self._archive is None or not self._checks_digest or self._is_digest_verified:
            return
        ends_served, is_end = self._archive.verified_by_file_offset, part.end == file.end
        if ends_served.get(file.offset) or not (is_end or file.offset in ends_served):
            return
        size = self._manifest.piece_size
        pieces = range(file.offset // size, -(-file.end // size))
        is_cached = self._download is None or self._download.has_pieces(pieces)
        if is_cached:
            async for _ in self._iter_verified_chunks(file):
                pass
        ends_served[file.offset] = is_cached

    @property
    def _is_digest_verified(self) -> bool:
        """Whether the content is complete and has been checked against the manifest's digest."""
        stored = self._services.store.named(self._signed.task_id, self._signed.hash)
        return stored is not None and stored.complete and stored.digest_checked

    def _split_range(self, start: int, end: int) -> Iterable[bytes | TaskByteRange]:
        if self._archive_member is not None:
            return (self._archive_member.subrange(start, end),) if start < end else ()
        if self._archive is not None:
            return self._archive.iter_range(start, end)
        return (TaskByteRange(start, end - start),) if start < end else ()

    async def _iter_content(self, start: int, stop: int) -> AsyncGenerator[bytes, None]:
        piece_size = self._manifest.piece_size
        pieces = range(start // piece_size, -(-stop // piece_size))
        for index in pieces:
            if self._cached_piece[0] != index:
                await self._wait_for_piece(index, pieces.stop)
                load = partial(self._read_piece, index)
                self._cached_piece = (index, await self._services.env.workers.run(load))
            piece = self._cached_piece[1]
            if index == self._manifest.piece_count - 1 and start == 0 and self._download:
                await self._download.wait_written()
            base = index * piece_size
            low, high = max(start - base, 0), min(stop - base, len(piece))
            for offset in range(low, high, CHUNK_BYTES):
                yield piece[offset : min(offset + CHUNK_BYTES, high)]

    async def _wait_for_piece(self, index: int, stop: int) -> None:
        """Wait until piece `index` may be served, prioritizing the pieces up to `stop`."""
        if self._download is None:
            return
        ahead = max(1, READAHEAD_BYTES // self._manifest.piece_size)
        self._download.prioritize_pieces(range(index, min(stop, index + ahead)))
        await self._download.wait_for_piece(index)
        if self._checks_digest and self._download.has_all_pieces:
            await self._download.wait_written()

    def _read_piece(self, index: int) -> bytes:
        file, tree = self._open_data_file()
        return read_piece(file, self._manifest, tree, index)

    def _open_data_file(self) -> tuple[DiskFile, DigestTree]:
        """Open the data file once, so that it stays readable even if the task is replaced."""
        if self._file is None or self._tree is None:
            store = self._services.store
            self._tree, self._file = store.tree(self._signed), store.open_data(self._signed)
        return self._file, self._tree

    async def open(self, path: str | None) -> None:
        """Open the content, loading a directory's listing to determine its archive size.

        `path` selects a single file in the directory, and raises `NotFound` if it is missing.
        Parsed listings are cached, because clients read a large archive in many range requests.
        """
        if self._download is None:
            await self._services.env.workers.run(self._open_data_file)
        if self._manifest.kind != "tree":
            return
        cache, name = self._services.archive_cache, self._signed.hash
        self._archive = cache.pop(name, None)
        if self._archive is None:
            size = self._manifest.listing_size
            chunks = [chunk async for chunk in self._iter_content(0, size)]
            self._archive = await self._services.env.workers.run(
                lambda: VirtualTar(verify_listing(b"".join(chunks), self._manifest), size)
            )
        cache[name] = self._archive
        while (
            len(cache) > 1
            and sum(len(archive.entries) for archive in cache.values()) > MAX_CACHED_ARCHIVE_ENTRIES
        ):
            del cache[next(iter(cache))]
        if path is not None:
            self._archive_member = self._archive.find_file(path)
            if self._archive_member is None:
                raise NotFound(
                    f"no such file in {self._manifest.cid!r}: {path!r}",
                    "use a path relative to the directory, such as 'data/part-1.parquet'",
                )

    def close(self) -> None:
        """Close the data file. This blocks, so call it in a worker thread."""
        if self._file is not None:
            self._file.close()


def _list_files(archive: VirtualTar) -> tuple[DirectoryFile, ...]:
    files: list[DirectoryFile] = []
    for entry in archive.entries:
        path = decode_path(entry.path)
        file = entry if isinstance(entry, FileEntry) else archive.find_file(path)
        if file is not None:
            files.append(DirectoryFile(path, file.size))
    return tuple(files)


@asynccontextmanager
async def open_reader(
    services: NodeContext,
    query: TaskQuery,
    *,
    path: str | None = None,
    prefetch: bool = True,
    local: bool,
    timeout_s: float | None,
) -> AsyncIterator[TaskReader]:
    """Open a task for reading, downloading missing pieces into the store as needed.

    `path` selects a single file in a directory. With `prefetch`, pieces that are not read are
    downloaded too. `timeout_s` covers the whole block. Raises the same errors as `export`.
    """
    started_at = trio.current_time()
    with record_export_failure(services, query):
        with trio.move_on_after(timeout_s or float("inf")) as scope:
            while True:
                signed, is_cached = await _find_manifest(services, query, timeout_s, local=local)
                _require_directory_if_path_given(signed, path)
                tracker = ProgressTracker("export", signed.manifest.size)
                download = joined(
                    services,
                    signed,
                    meter=tracker,
                    check=query.digest is not None,
                    whole=prefetch,
                    linger_s=DOWNLOAD_LINGER_S,
                )
                reader = None
                try:
                    async with (
                        nullcontext() if is_cached else download as handle,
                        _open_task_reader(
                            services, query, path, signed, handle, tracker, started_at
                        ) as reader,
                    ):
                        yield reader
                    break
                except (Conflict, IntegrityError, NodeUnreachable, TaskNotFound) as error:
                    # A node downloads one version of a task at a time.
                    if reader is None and await services.downloads.wait_for_conflicting_download(
                        signed
                    ):
                        continue
                    if not await is_replaced(services, signed):
                        raise
                    if reader is not None:
                        raise Conflict(
                            f"cannot read {query.cid!r}: it was replaced during the read",
                            "try again",
                        ) from error
        if scope.cancelled_caught:
            raise TimedOut(f"cannot read {query.cid!r}: timed out after {timeout_s:g} s")


def _require_directory_if_path_given(signed: SignedManifest, path: str | None) -> None:
    if path is not None and signed.manifest.kind != "tree":
        raise UsageError(
            f"cannot read {path!r}: {signed.manifest.cid!r} is not a directory", "omit the path"
        )


async def _find_manifest(
    services: NodeContext, query: TaskQuery, timeout_s: float | None, *, local: bool
) -> tuple[SignedManifest, bool]:
    """Return the task's manifest, and whether its content is fully cached.

    Small content arrives inline with the manifest and is stored immediately.
    """
    running = services.downloads.get_active_manifest(derive_task_id(query.cid, query.tag))
    if local or (running is not None and not matches_query(query, running)):
        running = None
    if running is not None and is_digest_cid(query.cid):
        return running, False
    stored = await find_current(services, query, local=local)
    if stored is not None and stored.complete and not stored.suspect:
        return stored.signed, True
    if stored is not None and running is not None and running.hash == stored.manifest_name:
        return running, False
    if local:
        raise not_found_error(query, "it is not fully cached on this node", OMIT_LOCAL_HINT)
    lookup_timeout_s = min(LOOKUP_TIMEOUT_S, timeout_s or LOOKUP_TIMEOUT_S)
    signed, small = await find_one(services, query, lookup_timeout_s)
    return signed, small is not None and bool(await keep(services, {signed.task_id: small}))


@asynccontextmanager
async def _open_task_reader(
    services: NodeContext,
    query: TaskQuery,
    path: str | None,
    signed: SignedManifest,
    download: DownloadHandle | None,
    tracker: ProgressTracker,
    started_at: float,
) -> AsyncIterator[TaskReader]:
    checks_digest = query.digest is not None or signed.manifest.is_content_addressed
    reader = TaskReader(
        services, signed, download, tracker, checks_digest=checks_digest, started_at=started_at
    )
    services.store.touch(signed.task_id, services.records.clock.confirmed_time())
    try:
        await reader.open(path)
        with services.store.using(signed.task_id):
            yield reader
    finally:
        with trio.CancelScope(shield=True):
            await services.env.workers.run(reader.close)
