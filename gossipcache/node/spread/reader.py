"""Read the files of a spread directory from its shards.

Offsets are those of `ShardTable`. Each shard is read like any other blob, so the same rules decide
what is cached and what bypasses a full store.
"""

from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Self

import trio
from sortedcontainers import SortedDict

from gossipcache.errors import Conflict, EntryNotFound, GossipcacheError, NoSpace
from gossipcache.model.results import StoredLocation
from gossipcache.node.fetch.blob_readers import find_pieces
from gossipcache.node.fetch.read_blob import BufferedBlobReader
from gossipcache.node.names.not_found import not_found_error
from gossipcache.node.progress import ProgressTracker
from gossipcache.node.spread.shards import ShardFinder, rename_error
from gossipcache.protocol.spread import Shard, ShardTable
from gossipcache.protocol.tar import TaskByteRange
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, TaskQuery
from gossipcache.system.concurrency import for_each_concurrent
from gossipcache.transfer.download.manager import DOWNLOAD_LINGER_S
from gossipcache.transfer.download.progress import DownloadTraffic
from gossipcache.transfer.store.rows import Reference

READAHEAD_SHARDS = 2
"""How many of the next shards a long read downloads already. They come from other machines."""
MAX_CONCURRENT_SHARDS = 16
WHOLE_SHARD_FRACTION = 1 / 8
"""Once small files have needed this much of a shard, a loader probably needs all of it.

One download of the rest costs far less than one for each piece. It uses only free space.
"""
STALL_S = 2.0
"""For how long one shard holds up the small files of a batch that lie in others."""
_READ_ERRORS = (GossipcacheError, OSError)

type _Members = dict[int, TaskByteRange]
"""Small files within one shard, by their position in a request."""


@dataclass(frozen=True, kw_only=True)
class ShardOptions:
    """How a read treats each shard; see `ReaderFactory.open_reader`."""

    linger_s: float = 0.0
    is_export: bool = False
    local: bool = False
    may_evict: bool = True
    bypass_store: bool = False


class SpreadReader:
    """Offers what a `BufferedBlobReader` and its `source` do. Call `aclose` after reading.

    Only one shard stays open between calls. A download that bypasses the store makes others of
    its blob wait, so two readers that each held one could wait for each other.
    """

    is_storing_all = False

    def __init__(
        self, finder: ShardFinder, head: Reference, table: ShardTable, options: ShardOptions
    ) -> None:
        self.reference, self.table, self.cache = head, table, finder.blobs.cache
        self.tracker = ProgressTracker("export", head.signed.manifest.content_size)
        self.selection = TaskByteRange(0, table.size)
        """What `is_cached` is about."""
        self._finder = finder
        self._blobs = finder.blobs
        self._options = options
        self._manifest = head.signed.manifest
        self._wanted = SortedDict()
        """The ranges that will be read, by the index of their shard."""
        self._current: BufferedBlobReader | None = None
        self._current_stack = AsyncExitStack()

    async def aclose(self) -> None:
        self._current = None
        await self._current_stack.aclose()

    # What the store has

    @property
    def source(self) -> Self:
        return self

    @property
    def is_cached(self) -> bool:
        return self.has_range(self.selection)

    @property
    def has_download(self) -> bool:
        return not self.is_cached

    def has_range(self, part: TaskByteRange) -> bool:
        shards, has_range = self.table.shards, self._blobs.has_range
        return all(has_range(shards[at].blob_id, inner) for at, inner in self.table.split(part))

    async def locate(self, part: TaskByteRange) -> StoredLocation:
        """Return where a file is in the store. Raises `Conflict` unless one whole shard has it."""
        parts = list(self.table.split(part))
        has_complete_blob = self._finder.catalog.has_complete_blob
        if len(parts) != 1 or not has_complete_blob(self.table.shards[parts[0][0]].blob_id):
            name = self._manifest.display_name
            raise Conflict(f"cannot locate a file of {name}: it is spread", "read its content")
        [(index, inner)] = parts
        async with self._open_shard(self.table.shards[index]) as reader:
            return await reader.source.locate(inner)

    async def try_store(self) -> bool:
        """Return False, because the store need not have room for all shards."""
        return False

    async def wait_for_traffic(self) -> DownloadTraffic:
        await self.aclose()
        return self.tracker

    # Ranges

    def want_range(self, part: TaskByteRange, _file: TaskByteRange | None = None) -> None:
        """Note a part that will be read. It is downloaded once the reads get close to it."""
        for index, inner in self.table.split(part):
            self._wanted.setdefault(index, []).append(inner)

    async def try_want_files(self, files: Sequence[TaskByteRange]) -> bool:
        """Note the large files, and return False if there are small ones for `fetch_members`."""
        large = [file for file in files if not self.is_small(file)]
        for file in large:
            self.want_range(file)
        return len(large) == len(files)

    async def wait_for_range(self, _part: TaskByteRange) -> None:
        """Return at once, because `iter_range` starts the download."""

    async def iter_range(
        self, part: TaskByteRange, file: TaskByteRange | None = None
    ) -> AsyncGenerator[memoryview]:
        """Yield `part`, which is in `file`, and download it as needed."""
        parts = list(self.table.split(part))
        if len(parts) == 1 and self.is_small(part):
            data = await self._read_small_file(*parts[0])
            if data is not None:
                yield memoryview(data)
                return
        if len(parts) > 1:
            self.want_range(part)
        for index, inner in parts:
            inner_file = self._find_whole_file(file)
            with self._name_errors(self.table.shards[index]):
                reader = await self._move_to(index)
                async with aclosing(reader.iter_range(inner, inner_file)) as chunks:
                    async for chunk in chunks:
                        yield chunk  # noqa: ASYNC119 (no cancel scope)

    def _find_whole_file(self, file: TaskByteRange | None) -> TaskByteRange | None:
        """Return the range of `file` within its shard, or None if it fills several."""
        if file is None:
            return None
        parts = self.table.split(file)
        _, first = next(parts)
        return first if first.size == file.size else None

    async def _read_small_file(self, index: int, inner: TaskByteRange) -> bytes | None:
        """Get a file like one of a batch, unless it is a part of a longer read."""
        if self._wanted or self._current is not None:
            return None
        shard = self.table.shards[index]
        if not self._blobs.has_range(shard.blob_id, inner):
            return (await self._fetch_small_files(shard, {0: inner})).get(0)
        with suppress(*_READ_ERRORS):  # `iter_range` finds the error again, or repairs the shard.
            return (await self._read_stored({shard: {0: inner}}))[0]
        return None

    async def _move_to(self, index: int) -> BufferedBlobReader:
        """Make a shard the open one, and start to download what is wanted of it and the next."""
        shard = self.table.shards[index]
        wanted = self._wanted.pop(index, ())
        if self._current is None or self._current.reference.blob_id != shard.blob_id:
            await self.aclose()
            await self._read_ahead(index)
            opening = self._open_shard(shard, fetch_all=_is_most_of(wanted, shard))
            self._current = await self._current_stack.enter_async_context(opening)
        if wanted:
            await self._current.try_want_files(wanted)
        return self._current

    async def _read_ahead(self, index: int) -> None:
        """Start the downloads of the next shards, which then linger."""
        first = self._wanted.bisect_right(index)
        following = self._wanted.items()[first : first + READAHEAD_SHARDS]
        for at, wanted in following:
            shard = self.table.shards[at]
            is_running = self._blobs.fetcher.downloads.is_running(shard.blob_id)
            if is_running or self._is_complete(shard) or not _is_most_of(wanted, shard):
                continue
            with suppress(*_READ_ERRORS), trio.move_on_after(STALL_S):
                reference = await self._get_reference(shard)
                if not self._options.bypass_store and await self._blobs.has_room_for(reference):
                    async with self._open_shard(shard, fetch_all=True, is_readahead=True):
                        pass

    # Small files in batches

    def is_small(self, file: TaskByteRange) -> bool:
        """Return whether `fetch_members` takes a file."""
        return file.digest is not None and file.size <= MAX_BATCHED_FILE_BYTES

    async def read_members(self, members: Sequence[TaskByteRange]) -> list[bytes | None]:
        """Read small files for which `has_range` holds. None stands for one that is corrupt."""
        found = await self._read_stored(self._group_by_shard(members))
        return [found.get(at) if file.size else b"" for at, file in enumerate(members)]

    async def fetch_members(self, members: Sequence[TaskByteRange]) -> list[bytes | None]:
        """Get small files from several shards at once, or None where `iter_range` has to."""
        groups, found = self._group_by_shard(members), dict[int, bytes | None]()
        await self.aclose()
        await self._finder.resolve(list(groups))

        async def fetch(shard: Shard) -> None:
            found.update(await self._fetch_small_files(shard, groups[shard]))

        await for_each_concurrent(groups, fetch, limit=MAX_CONCURRENT_SHARDS)
        return [found.get(at) for at in range(len(members))]

    def _group_by_shard(self, members: Sequence[TaskByteRange]) -> dict[Shard, _Members]:
        groups = defaultdict[Shard, _Members](dict)
        for position, member in enumerate(members):
            for index, inner in self.table.split(member):
                if inner.digest is not None:
                    groups[self.table.shards[index]][position] = inner
        return groups

    async def _read_stored(self, groups: dict[Shard, _Members]) -> dict[int, bytes | None]:
        """Read files of several shards, with one thread switch. Each is checked by its digest."""
        store, found = self._blobs.store, dict[int, bytes | None]()

        def read() -> None:
            for shard, files in groups.items():
                with suppress(EntryNotFound), store.catalog.protect(shard.blob_id):
                    contents = store.reader.read_members(shard.blob_id, list(files.values()))
                    found.update(zip(files, contents, strict=True))

        now_s = self._blobs.fetcher.records.clock.confirmed_time()
        for shard, files in groups.items():
            store.catalog.touch(shard.blob_id, now_s)
            found |= dict.fromkeys(files)
        await self._blobs.env.workers.run(read)
        return found

    async def _fetch_small_files(self, shard: Shard, files: _Members) -> dict[int, bytes | None]:
        """Get files of one shard, or none of them. `iter_range` then waits, or finds the error."""
        members = list(files.values())
        with suppress(*_READ_ERRORS), trio.move_on_after(STALL_S):
            reference = await self._get_reference(shard)
            reader = self._create_reader(reference)
            # An evicted shard returns whole or not at all. Its pieces would fit in any gap, and
            # concurrent reads would overfill that, evict another shard, and so never come to rest.
            returns = reader.has_lacked_room
            if await reader.should_bypass_files(members, fetch_all=returns):
                contents = await reader.fetch_members(members)
                return dict(zip(files, contents, strict=True)) if contents else {}
            fetch_all = returns or await self._is_worth_completing(reference, members)
            async with self._open_shard(shard, fetch_all=fetch_all) as reader:
                if await reader.try_want_files(members):
                    for member in members:
                        await reader.source.wait_for_range(member)
                    return await self._read_stored({shard: files})
        return {}

    async def _is_worth_completing(
        self, reference: Reference, members: Sequence[TaskByteRange]
    ) -> bool:
        blob = reference.signed.manifest.blob
        present = self._blobs.get_present_pieces(reference.blob_id)
        needed_count = (present | find_pieces(blob, members)).bit_count()
        if needed_count < max(2, WHOLE_SHARD_FRACTION * blob.piece_count):
            return False
        stored = self._finder.catalog.find_blob(reference.blob_id)
        missing_bytes = blob.size if stored is None else stored.unreserved_bytes
        return not missing_bytes or await self._blobs.fetcher.space.has_room(missing_bytes)

    # Opening shards

    def _is_complete(self, shard: Shard) -> bool:
        return self._finder.catalog.has_complete_blob(shard.blob_id)

    async def _get_reference(self, shard: Shard) -> Reference:
        manifest = self._manifest
        if self._options.local and not self._is_complete(shard):
            raise not_found_error(
                TaskQuery(manifest.cid, manifest.tag),
                "it is not fully cached on this node",
                "omit `local` to fetch it from other nodes",
            )
        return await self._finder.get_reference(shard, manifest)

    def _create_reader(
        self, reference: Reference, *, is_readahead: bool = False
    ) -> BufferedBlobReader:
        options = self._options
        linger_s = DOWNLOAD_LINGER_S if is_readahead else options.linger_s
        reader = self._blobs.create(reference, linger_s=linger_s, is_export=options.is_export)
        reader.tracker.parent = self.tracker
        return reader

    @asynccontextmanager
    async def _open_shard(
        self, shard: Shard, *, fetch_all: bool = False, is_readahead: bool = False
    ) -> AsyncIterator[BufferedBlobReader]:
        reference, options = await self._get_reference(shard), self._options
        may_store = options.may_evict or await self._blobs.has_room_for(reference)
        bypass_store = not self._is_complete(shard) and (options.bypass_store or not may_store)
        reader = self._create_reader(reference, is_readahead=is_readahead)
        open_reader = partial(reader.open, fetch_all=fetch_all, needs_digest=False)
        async with AsyncExitStack() as stack:
            if not is_readahead:  # The reader that joins its download gets the totals.
                stack.callback(self._add_sources, reader.tracker)
            try:
                await open_reader(stack, bypass_store=bypass_store)
            except NoSpace:
                await open_reader(stack, bypass_store=True)
            yield reader

    def count_head(self, head: ProgressTracker) -> None:
        """Add what the reader of the head has downloaded, and report to that from now on."""
        self.tracker.copy_traffic(head)
        self._add_sources(head)
        self.tracker.parent = head

    def _add_sources(self, other: ProgressTracker) -> None:
        sources = self.tracker.sources
        for name, size_bytes in other.sources.items():
            sources[name] = sources.get(name, 0) + size_bytes

    @contextmanager
    def _name_errors(self, shard: Shard) -> Iterator[None]:
        try:
            yield
        except GossipcacheError as error:
            rename_error(error, shard, self._manifest)
            raise


def _is_most_of(parts: Sequence[TaskByteRange], shard: Shard) -> bool:
    return 2 * sum(part.size for part in parts) > shard.size
