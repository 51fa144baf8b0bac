"""Reads a task's content as a stream or by ranges, from the store or during its download."""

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
    TaskNotFound,
    TimedOut,
    UsageError,
)
from gossipcache.model.ids import derive_task_id
from gossipcache.model.results import DirectoryFile, DownloadSource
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
from gossipcache.transfer.files.tar import ContentRange, VirtualTar
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.scrub import read_piece

LOOKUP_TIMEOUT_S = 30.0
CHUNK_BYTES = 256 * 1024
MAX_CACHED_ARCHIVE_ENTRIES = 100_000
READAHEAD_BYTES = 16 * 2**20
"""While a reader waits for a piece, this much of what it reads next is also fetched first."""


class TaskReader:
    """Reads one task. Each piece is verified before it is returned."""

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
        """`download`: None if all of the task is in the store. `began_at`: when the user asked
        (monotonic s).

        `checks_digest`: the user named the digest of the whole. Ranges can be put together, so they
        must not give all of the content before that digest is verified. Therefore no range gives
        the piece that arrives last before that. The same holds for each file of a tree and its
        digest."""
        self._tracker = tracker
        self._checks_digest = checks_digest
        self._started_at = started_at
        self._has_yielded = False
        """Whether the user has got bytes."""
        self._services = services
        self._signed = signed
        self._manifest = signed.manifest
        self._download = download
        self._archive: VirtualTar | None = None
        self._archive_member: ContentRange | None = None
        """The only file of a tree that is read."""
        self._file: DiskFile | None = None
        self._tree: DigestTree | None = None
        self._cached_piece: tuple[int, bytes] = (-1, b"")

    @property
    def kind(self) -> Literal["file", "tree"]:
        """What the chunks are: a file's bytes, or a tar of the tree."""
        return "file" if self._archive_member is not None else self._manifest.kind

    @property
    def waits_for(self) -> str:
        """See `Progress.waits_for`."""
        return self._tracker.snapshot().waits_for

    @property
    def digest(self) -> str:
        """The digest of all that can be read here."""
        if self._archive_member is not None and self._archive_member.digest is not None:
            return f"blake3:{self._archive_member.digest.hex()}"
        return self._manifest.digest

    @property
    def size(self) -> int:
        """The length in bytes of the file, or of the tar archive of a folder."""
        if self._archive_member is not None:
            return self._archive_member.size
        return self._manifest.size if self._archive is None else self._archive.size

    @property
    def is_cached(self) -> bool:
        """Whether all of the content is in the store."""
        return self._download is None or self._download.has_all_pieces

    async def list_files(self) -> tuple[DirectoryFile, ...]:
        """The files of a folder, by path. Empty for a file."""
        if self._archive is None:
            return ()
        return await self._services.env.workers.run(partial(_list_files, self._archive))

    async def sources(self) -> tuple[DownloadSource, ...]:
        """The nodes that sent the content, after the whole content was read. Empty for content from
        the store, or if only one file of a tree was read."""
        if self._download is None or self._archive_member is not None:
            return ()
        outcome = await self._download.wait_written()
        return self._services.sources_of(outcome.bytes_by_source)

    async def wait_complete(self) -> None:
        """Wait until all content is stored.

        Raise `IntegrityError` if it does not have the digest that its cid or the query names.
        """
        if self._download is not None:
            await self._download.wait_written()

    async def read(self, offset: int, count: int) -> bytes:
        """Up to `count` bytes from `offset`. Fewer only at the end."""
        chunks = [chunk async for chunk in self.iter_chunks(offset, min(offset + count, self.size))]
        return b"".join(chunks)

    async def iter_chunks(
        self, start: int = 0, stop: int | None = None
    ) -> AsyncGenerator[bytes, None]:
        """The bytes from `start` to before `stop`, in order.

        When all was asked for, the digest of the whole is verified before the last chunk.
        """
        end = self.size if stop is None else min(stop, self.size)
        for part in self._parts(start, end):
            if isinstance(part, bytes):
                self._record_first_byte()
                yield part
                continue
            async with aclosing(self._iter_verified(part)) as chunks:
                async for chunk in chunks:
                    self._record_first_byte()
                    yield chunk  # noqa: ASYNC119 (no cancel scope)

    def _record_first_byte(self) -> None:
        if not self._has_yielded:
            self._has_yielded = True
            waited_s = trio.current_time() - self._started_at
            self._services.metrics.observe("first_byte_seconds", waited_s)

    async def _iter_verified(self, part: ContentRange) -> AsyncGenerator[bytes, None]:
        """The bytes of `part`. The last ones of a file of a tree come only if the file is what the
        listing says."""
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
            raise IntegrityError("a file in the tree is not what the listing says")
        yield last

    async def _verify_file(self, part: ContentRange, file: ContentRange) -> None:
        """Verifies a whole file of which `part` is about to be given, where that is necessary.

        The end of a file is given early while other pieces of this file are missing. Otherwise the
        end is given only if the file is right. If the end was given early, this holds for all
        other parts.
        """
        if self._archive is None or not self._checks_digest or self._is_digest_verified:
            return
        ends_served, is_end = self._archive.served_file_ends, part.end == file.end
        if ends_served.get(file.offset) or not (is_end or file.offset in ends_served):
            return
        size = self._manifest.piece_size
        pieces = range(file.offset // size, -(-file.end // size))
        is_cached = self._download is None or self._download.has_pieces(pieces)
        if is_cached:
            async for _ in self._iter_verified(file):
                pass
        ends_served[file.offset] = is_cached

    @property
    def _is_digest_verified(self) -> bool:
        """Whether all of the content is here and has the digest that its manifest names."""
        stored = self._services.store.named(self._signed.task_id, self._signed.hash)
        return stored is not None and stored.complete and stored.digest_checked

    def _parts(self, start: int, end: int) -> Iterable[bytes | ContentRange]:
        if self._archive_member is not None:
            return (self._archive_member.subrange(start, end),) if start < end else ()
        if self._archive is not None:
            return self._archive.iter_range(start, end)
        return (ContentRange(start, end - start),) if start < end else ()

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
        """Returns when piece `index` may be given. The pieces before `stop` are read next."""
        if self._download is None:
            return
        ahead = max(1, READAHEAD_BYTES // self._manifest.piece_size)
        self._download.prioritize(range(index, min(stop, index + ahead)))
        await self._download.wait_for_piece(index)
        if self._checks_digest and self._download.has_all_pieces:
            await self._download.wait_written()

    def _read_piece(self, index: int) -> bytes:
        file, tree = self._open_content()
        return read_piece(file, self._manifest, tree, index)

    def _open_content(self) -> tuple[DiskFile, DigestTree]:
        """Once open, the file stays readable also if other content takes the place of this one."""
        if self._file is None or self._tree is None:
            store = self._services.store
            self._tree, self._file = store.tree(self._signed), store.open_data(self._signed)
        return self._file, self._tree

    async def open(self, path: str | None) -> None:
        """Reads the listing of a tree, so that the size of its archive is known. With `path`, only
        this file of the tree is read. Raises `TaskNotFound` if there is none.

        A client reads a large archive by many requests. The archives that were read last are
        therefore kept, up to `MAX_CACHED_ARCHIVE_ENTRIES`.
        """
        if self._download is None:
            await self._services.env.workers.run(self._open_content)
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
                raise TaskNotFound(
                    f"the folder {self._manifest.cid!r} has no file {path!r}",
                    "give the path inside the folder, as in 'data/part-1.parquet'",
                )

    def close(self) -> None:
        """Releases the file; runs in a worker."""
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
    """Opens a task for reading. Downloads missing pieces into the store at the same time.

    `path`: the only file to read, in a folder. `whole`: also fetch what is not read. Raises the
    errors of `export`. `timeout_s` limits the whole block.
    """
    started_at = trio.current_time()
    with record_export_failure(services, query):
        with trio.move_on_after(timeout_s or float("inf")) as scope:
            while True:
                signed, is_cached = await _find_manifest(services, query, timeout_s, local=local)
                _check_path(signed, path)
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
                    if reader is None and await services.downloads.wait_for_conflicting(signed):
                        continue
                    if not await is_replaced(services, signed):
                        raise
                    if reader is not None:
                        raise Conflict(
                            f"cannot read {query.cid!r}: it was replaced during the read",
                            "read it again",
                        ) from error
        if scope.cancelled_caught:
            raise TimedOut(f"reading {query.cid!r} took over {timeout_s:g} s")


def _check_path(signed: SignedManifest, path: str | None) -> None:
    if path is not None and signed.manifest.kind != "tree":
        raise UsageError(f"{signed.manifest.cid!r} is a file, not a folder", "leave out path")


async def _find_manifest(
    services: NodeContext, query: TaskQuery, timeout_s: float | None, *, local: bool
) -> tuple[SignedManifest, bool]:
    """The manifest of the task, and whether all of it is in the store. Small content comes with the
    manifest and is stored at once."""
    running = services.downloads.active_manifest(derive_task_id(query.cid, query.tag))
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
        raise not_found_error(query, "it is not complete on this node", OMIT_LOCAL_HINT)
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
    services.store.touch(signed.task_id, services.records.clock.confirmed())
    try:
        await reader.open(path)
        with services.store.using(signed.task_id):
            yield reader
    finally:
        with trio.CancelScope(shield=True):
            await services.env.workers.run(reader.close)
