"""Read many files for one request, in the manner of AIStore's GetBatch.

The names are taken a slice at a time. Each slice goes through three steps, and each step leaves to
the next what it cannot do:

1. Small entries are resolved and fetched together. Those that come in parts follow, a few at a
   time. An export also downloads the entries that are too large for that, but fit in a batch.
2. The paths inside directories are resolved together, and read directory by directory.
3. The rest is read one by one. That also finds the right error for each failure.

For an export, the client takes the third step, because it can link, compare and repair.

A directory is resolved once for the whole request, so all of its files come from one version.
"""

import math
from collections import defaultdict, deque
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Container,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from typing import NamedTuple, override

import trio
from msgspec.structs import replace

from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    IntegrityError,
    TimedOut,
    UsageError,
    normalize_error,
)
from gossipcache.model.hints import LONGER_TIMEOUT_HINT
from gossipcache.model.ids import TaskId, list_parent_names
from gossipcache.model.modes import get_mask, split_mask
from gossipcache.model.results import FetchResult
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.node.commands.export import Exporter
from gossipcache.node.commands.read import ReaderFactory, TaskReader
from gossipcache.node.commands.stat import Inspector
from gossipcache.node.fetch.blob_sources import BlobSource
from gossipcache.node.fetch.inline_parts import MAX_WINDOW_PARTS
from gossipcache.node.fetch.prefetch import list_fetched
from gossipcache.node.names.indexes import select_blob
from gossipcache.node.names.resolver import (
    PathLookup,
    Resolution,
    Resolver,
    get_inner_path,
    list_candidates,
)
from gossipcache.node.progress import ProgressTracker
from gossipcache.node.spread.reader import SpreadReader
from gossipcache.protocol.listing import FileEntry
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.tar import TaskByteRange
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, TaskQuery
from gossipcache.system.concurrency import for_each_concurrent
from gossipcache.system.filesystem import Buffer
from gossipcache.transfer.download.manager import DOWNLOAD_LINGER_S

SLICE_NAMES = 256
MAX_GROUP_BYTES = 8 * 2**20
"""How much of the small files is read in one thread switch, and held in memory."""
MIN_GROUPS_PER_QUOTA = 16
MAX_CONCURRENT_READS = 8
STALL_S = 1.0
"""For how long a file that has not arrived holds up those of its directory that have."""
_WHOLE_FILE = (slice(None),)
_READ_ERRORS = (GossipcacheError, OSError)


class Chunk(NamedTuple):
    """A part of the file at `position` in the batch, or the error that voids its earlier parts."""

    position: int
    content: Buffer | GossipcacheError
    is_last: bool = True
    range_index: int = 0
    """Each range of the file has at least one chunk, and they come in order."""
    result: FetchResult | None = None
    """For an export, what the last chunk says about the file."""


Deliver = Callable[[Sequence[Chunk]], Awaitable[None]]
"""Sends chunks to the client. It may be called concurrently.

If a timeout cancels it, its files get an error even if they arrive. The first outcome counts.
"""
_Members = Mapping[int, TaskByteRange]
"""Files of one directory, by their position in the batch."""


@dataclass
class BatchReader:
    """Reads batches of files."""

    resolver: Resolver
    exporter: Exporter
    readers: ReaderFactory
    inspector: Inspector

    async def read_many(
        self,
        queries: Sequence[TaskQuery],
        ranges: Mapping[int, Sequence[slice]],
        deliver: Deliver,
        *,
        fails_fast: bool = False,
        for_export: bool = False,
        with_output: Container[int] = (),
        timeout_s: float | None = None,
    ) -> None:
        """Deliver the content or the error of each query. See `ContentRequest.fails_fast`.

        `ranges` has the wanted parts of those files that are not wanted whole, by position.
        With `for_export`, each file gets a `FetchResult`, and only small ones are delivered.
        At the positions `with_output`, a file that needs a download is only described.
        """
        batch_type = partial(_ExportBatch, with_output=with_output) if for_export else _Batch
        batch = batch_type(self, queries, ranges, deliver, fails_fast, timeout_s or math.inf)
        for positions in batched(range(len(queries)), SLICE_NAMES, strict=False):
            await batch.read_slice(positions)

    async def read_version(
        self,
        directory: SignedManifest,
        queries: Sequence[TaskQuery],
        deliver: Deliver,
        *,
        timeout_s: float | None = None,
    ) -> None:
        """Like `read_many` with `fails_fast`, for whole files in one version of a directory."""
        batch = _Batch(self, queries, {}, deliver, fails_fast=True, timeout_s=timeout_s or math.inf)
        for positions in batched(range(len(queries)), SLICE_NAMES, strict=False):
            await batch.read_slice_of(directory, positions)


@dataclass
class _Batch:
    """The state of one request."""

    services: BatchReader
    queries: Sequence[TaskQuery]
    ranges: Mapping[int, Sequence[slice]]
    deliver: Deliver
    fails_fast: bool
    timeout_s: float
    _started_at: float = field(default_factory=trio.current_time)
    _versions: dict[TaskId, SignedManifest] = field(default_factory=dict)
    """The version at which each directory was first resolved."""
    _pending: dict[int, None] = field(default_factory=dict)
    """The positions in the slice that have no outcome yet."""

    _linger_s = DOWNLOAD_LINGER_S

    @property
    def _spent_s(self) -> float:
        return trio.current_time() - self._started_at

    @property
    def _remaining_s(self) -> float:
        return max(0.0, self.timeout_s - self._spent_s)

    async def read_slice_of(self, directory: SignedManifest, positions: Sequence[int]) -> None:
        self._pending = dict.fromkeys(positions)
        self._versions[directory.task_id] = directory
        await self._read_directory(directory.task_id, list(positions))

    async def read_slice(self, positions: Sequence[int]) -> None:
        self._pending = dict.fromkeys(positions)
        if self._remaining_s:
            names = await self._read_entries()
            members = await self._group_by_directory(self._pending.keys() - names)
            await for_each_concurrent(
                members.items(),
                lambda item: self._read_directory(*item),
                limit=MAX_CONCURRENT_READS,
            )
        await for_each_concurrent(list(self._pending), self._read_alone, limit=MAX_CONCURRENT_READS)

    # Sending

    async def _send(self, chunks: Sequence[Chunk]) -> None:
        if chunks:
            await self.deliver(chunks)
        for chunk in chunks:
            if chunk.is_last:
                del self._pending[chunk.position]

    async def _fail(self, positions: Iterable[int], error: GossipcacheError | OSError) -> None:
        typed = normalize_error(error)
        await self._send([Chunk(item, typed) for item in positions if item in self._pending])

    async def _send_files(self, files: Mapping[int, bytes]) -> None:
        """Deliver the ranges of files that are in memory. They can add up to any size."""
        chunks, size_bytes = list[Chunk](), 0
        for position, data in files.items():
            ranges = self.ranges.get(position, _WHOLE_FILE)
            for index, part in enumerate(ranges):
                content = data[part]
                chunks.append(Chunk(position, content, index == len(ranges) - 1, index))
                size_bytes += len(content)
                if size_bytes >= MAX_GROUP_BYTES:
                    await self._send(chunks)
                    chunks, size_bytes = [], 0
        await self._send(chunks)

    async def _send_in_groups(
        self, sizes: Mapping[int, int], read: Callable[[list[int]], Awaitable[Mapping[int, bytes]]]
    ) -> None:
        """Deliver what `read` returns of small files, within the memory that all readers share."""
        readers, queue = self.services.readers, deque(sizes)
        wanted_bytes = min(sum(sizes.values()), MAX_GROUP_BYTES)
        try:
            while queue and self._remaining_s:
                share = readers.read_cache.reserve_buffer(read, wanted_bytes, readers.env.cpu_count)
                group = [queue.popleft()]
                free_bytes = max(share, MAX_BATCHED_FILE_BYTES) - sizes[group[0]]
                while queue and sizes[queue[0]] <= free_bytes:
                    free_bytes -= sizes[queue[0]]
                    group.append(queue.popleft())
                with suppress(*_READ_ERRORS):  # A later step finds out which file is at fault.
                    await self._send_files(await read(group))
        finally:
            readers.read_cache.release_buffer(read)

    async def _stream(
        self, position: int, chunks: AsyncGenerator[Buffer], size: int, index: int = 0
    ) -> None:
        """Deliver a range. A reader withholds a file's last chunk until it has been verified."""
        is_last_range = index == len(self.ranges.get(position, _WHOLE_FILE)) - 1
        if not size:
            await self._send([Chunk(position, b"", is_last_range, index)])
        async with aclosing(chunks):
            async for chunk in chunks:
                size -= len(chunk)
                await self._send([Chunk(position, chunk, is_last_range and not size, index)])

    # The first step

    async def _read_entries(self) -> set[int]:
        """Deliver the small entries, and return the positions that have turned out to be names."""
        resolver, resolutions = self.services.resolver, {}
        # The last step needs some time too, because it can say whom a read is waiting for.
        deadline = trio.current_time() + self._remaining_s / 2
        with suppress(GossipcacheError), trio.move_on_at(deadline):
            is_member = resolver.is_in_known_directory
            positions = [item for item in self._pending if not is_member(self.queries[item])]
            if positions:
                queries = [self.queries[position] for position in positions]
                resolved = await resolver.resolve_many(queries, fetch_inline=True)
                resolutions = dict(zip(positions, resolved, strict=True))
        sizes = {key: item.reference.size for key, item in resolutions.items() if item.reference}
        await self._send_in_groups(
            {position: size for position, size in sizes.items() if size <= MAX_BATCHED_FILE_BYTES},
            lambda group: self._read_resolved({item: resolutions[item] for item in group}),
        )
        remaining = [
            position
            for position, item in resolutions.items()
            if position in self._pending and not item.is_stale and self._can_fetch(item)
        ]
        await for_each_concurrent(
            remaining,
            # A resolution keeps its content, so we let go of each one.
            lambda position: self._read_missing(position, resolutions.pop(position), deadline),
            limit=MAX_WINDOW_PARTS,
        )
        return set(sizes)

    def _can_fetch(self, resolution: Resolution) -> bool:
        return resolution.part_source is not None

    async def _read_missing(self, position: int, resolution: Resolution, deadline: float) -> None:
        found = {}
        with suppress(*_READ_ERRORS), trio.move_on_at(deadline):
            guard = self.services.inspector.guard_read(resolution.query, is_needed=self.fails_fast)
            async with guard:
                found = await self._fetch_entry(position, resolution)
        await self._send_files(found)

    async def _fetch_entry(self, position: int, resolution: Resolution) -> dict[int, bytes]:
        await self.services.resolver.prefetcher.fetch_parts(resolution, ProgressTracker())
        return await self._read_resolved({position: resolution})

    async def _read_resolved(self, resolutions: Mapping[int, Resolution]) -> dict[int, bytes]:
        found = await self.services.exporter.read_resolved(resolutions)
        return {position: data for position, (data, _) in found.items()}

    # The second step

    async def _group_by_directory(self, positions: Iterable[int]) -> dict[TaskId, list[int]]:
        resolver, paths = self.services.resolver, {}
        for position in sorted(positions):
            query = self.queries[position]
            parents = list_parent_names(query.cid)
            # The lookup of a path ignores these constraints.
            if parents and (query.digest, query.publisher, query.version) == (None, None, None):
                paths[position] = list_candidates(query, parents)
        lookups, timeout_s = {}, min(LOOKUP_TIMEOUT_S, self._remaining_s)
        if paths and timeout_s:
            with suppress(GossipcacheError):
                found = await resolver.look_up_paths(list(paths.values()), timeout_s)
                lookups = dict(zip(paths, found, strict=True))
        members = defaultdict(list)
        for position, lookup in lookups.items():
            directory = lookup.directory
            if directory is None or directory.reference is None:
                continue
            try:
                self._accept_if_stale(lookup, self.queries[position])
            except GossipcacheError as error:
                await self._fail([position], error)
                continue
            resolver.remember(directory.reference)
            self._versions.setdefault(directory.task_id, directory.reference.signed)
            members[directory.task_id].append(position)
        return members

    def _accept_if_stale(self, lookup: PathLookup, query: TaskQuery) -> None:
        lookup.accept_if_stale(query)

    @asynccontextmanager
    async def _open(
        self, query: TaskQuery, resolved: SignedManifest | None = None
    ) -> AsyncIterator[TaskReader]:
        if not self._remaining_s:
            message = f"cannot read {query.cid!r}: timed out after {self.timeout_s:g} s"
            raise TimedOut(message, LONGER_TIMEOUT_HINT)
        async with (
            self.services.inspector.guard_read(query, is_needed=self.fails_fast),
            self.services.readers.open_reader(
                query,
                resolved=resolved,
                prefetch=False,
                linger_s=self._linger_s,
                timeout_s=self.timeout_s,
                spent_s=self._spent_s,
            ) as reader,
        ):
            yield reader

    async def _read_directory(self, task_id: TaskId, positions: list[int]) -> None:
        signed, limit = self._versions[task_id], MAX_CONCURRENT_READS
        try:
            async with self._open(select_blob(signed)) as reader:
                found = {position: self._find_member(reader, position) for position in positions}
                files = [(position, file) for position, file in found.items() if file is not None]
                files.sort(key=lambda item: item[1].offset)
                try:
                    await self._read_members(reader, dict(files))
                except IntegrityError:
                    limit = 1  # One corrupt piece ends a download for all who share it.
        except _READ_ERRORS as error:
            await self._fail(positions, error)
        await for_each_concurrent(  # Otherwise, these are missing, directories, or wanted in part.
            [position for position in positions if position in self._pending],
            lambda position: self._read_alone(position, signed),
            limit=limit,
        )

    def _find_member(self, reader: TaskReader, position: int) -> TaskByteRange | None:
        found = reader.find_file(get_inner_path(self.queries[position], reader.signed))
        return None if found is None else found[1]

    async def _read_members(self, reader: TaskReader, files: _Members) -> None:
        """Deliver whole files. Raises `IntegrityError` if a corrupt piece ends their download."""
        source = reader.blob.source
        await self._send_members(
            {
                position: file
                for position, file in files.items()
                if file.size <= MAX_BATCHED_FILE_BYTES and source.has_range(file)
            },
            source.read_members,
        )
        remaining = [item for item in files.items() if item[0] in self._pending]
        remaining = [item for item in remaining if item[0] not in self.ranges]
        # A reader that has begun to bypass the store cannot go back to it.
        remaining.sort(key=lambda item: not source.has_range(item[1]))
        # Scattered files can have more pieces than would ever fit, so we ask for some at a time.
        group_bytes = self.services.readers.store.quota.limit_bytes // MIN_GROUPS_PER_QUOTA
        count = max(1, group_bytes // reader.signed.manifest.piece_size)
        for start in range(0, len(remaining), count):
            group = dict(remaining[start : start + count])
            # The pieces arrive while we read the first ones.
            if not await reader.blob.try_want_files(list(group.values())):
                await self._read_past_store(reader, dict(remaining[start:]))
                return
            while group:
                arrived = await _wait_for_members(reader.blob.source, group)
                await self._stream_members(reader, {item: group.pop(item) for item in arrived})

    async def _read_past_store(self, reader: TaskReader, files: _Members) -> None:
        small = {key: file for key, file in files.items() if reader.blob.is_small(file)}
        await self._send_members(small, reader.blob.fetch_members)
        await self._stream_members(reader, files)

    async def _send_members(
        self,
        files: _Members,
        read: Callable[[list[TaskByteRange]], Awaitable[Sequence[bytes | None] | None]],
    ) -> None:
        async def read_group(group: list[int]) -> dict[int, bytes]:
            contents = await read([files[position] for position in group])
            pairs = () if contents is None else zip(group, contents, strict=True)
            return {position: data for position, data in pairs if data is not None}

        await self._send_in_groups({key: file.size for key, file in files.items()}, read_group)

    async def _stream_members(self, reader: TaskReader, files: _Members) -> None:
        inspector = self.services.inspector
        for position, file in files.items():
            if position in self._pending:
                # Without a delay, because a lost shard has many files.
                guard = inspector.spread.guard_file(
                    reader, file, is_needed=self.fails_fast, delay_s=0
                )
                try:
                    async with guard:
                        await self._stream(position, reader.iter_file(file), file.size)
                except _READ_ERRORS as error:
                    await self._fail([position], error)
                    if isinstance(error, IntegrityError) and reader.blob.source.has_download:
                        raise

    # The third step

    async def _read_alone(self, position: int, directory: SignedManifest | None = None) -> None:
        try:
            async with self._open(self.queries[position], directory) as reader:
                reader.check_is_file()
                self._check_same_version(reader)
                for index, part in enumerate(self.ranges.get(position, _WHOLE_FILE)):
                    start, stop, _step = part.indices(reader.size)
                    size = max(0, stop - start)
                    await self._stream(position, reader.iter_chunks(start, stop), size, index)
        except _READ_ERRORS as error:
            await self._fail([position], error)

    def _check_same_version(self, reader: TaskReader) -> None:
        """Raise `Conflict` if a path, whose first lookup has failed, leads to another version."""
        if not reader.path:
            return
        first = self._versions.setdefault(reader.signed.task_id, reader.signed)
        if first.blob_id != reader.signed.blob_id:
            name = first.manifest.display_name
            raise Conflict(f"cannot read {name}: it was replaced during the read", "read it again")


@dataclass
class _ExportBatch(_Batch):
    """A batch that describes each file, and refuses those that need an export of their own."""

    with_output: Container[int] = ()
    _describers: dict[int, Callable[[], FetchResult]] = field(default_factory=dict)
    _withheld: dict[int, str] = field(default_factory=dict)
    """The digest of each file that we do not download, because its output may be up to date."""

    _linger_s = 0.0  # A download that lingered would keep such an export from using patches.

    @override
    async def _send(self, chunks: Sequence[Chunk]) -> None:
        await super()._send([self._add_result(chunk) for chunk in chunks])

    def _add_result(self, chunk: Chunk) -> Chunk:
        if not chunk.is_last or isinstance(chunk.content, GossipcacheError):
            return chunk
        durations = self.services.readers.metrics.command_duration_seconds
        durations.labels("export", "ok").observe(self._spent_s)
        result = self._describers.pop(chunk.position)()
        if chunk.position in self._withheld:
            result = replace(result, withheld_digest=self._withheld.pop(chunk.position))
        return chunk._replace(result=result)

    @override
    def _can_fetch(self, resolution: Resolution) -> bool:
        return super()._can_fetch(resolution) or self.services.exporter.needs_download(resolution)

    @override
    async def _fetch_entry(self, position: int, resolution: Resolution) -> dict[int, bytes]:
        exporter, reference = self.services.exporter, resolution.reference
        if reference is None or resolution.part_source is not None:
            return await super()._fetch_entry(position, resolution)
        if position in self.with_output:
            self._withheld[position] = reference.signed.manifest.digest
            self._describers[position] = partial(exporter.describe_unmoved, reference)
            return {position: b""}
        data, result = await exporter.download_small(resolution.query, reference)
        self._describers[position] = partial(replace, result)
        return {position: data}

    @override
    async def _read_resolved(self, resolutions: Mapping[int, Resolution]) -> dict[int, bytes]:
        exporter, contents = self.services.exporter, {}
        await exporter.store_bypassed(list_fetched(resolutions.values()))
        for position, (data, result) in (await exporter.read_resolved(resolutions)).items():
            contents[position] = data
            self._describers[position] = partial(replace, result)
        return contents

    @override
    def _accept_if_stale(self, lookup: PathLookup, query: TaskQuery) -> None:
        if any(item.is_stale for item in lookup.resolutions):
            raise _make_refusal(query)

    @override
    def _find_member(self, reader: TaskReader, position: int) -> TaskByteRange | None:
        found = reader.find_file(get_inner_path(self.queries[position], reader.signed))
        if found is None or found[1].size > MAX_BATCHED_FILE_BYTES:
            return None
        entry, file = found
        is_present = reader.blob.source.has_range(file)
        if position in self.with_output and not is_present:
            self._withheld[position] = f"blake3:{entry.digest.hex()}"
            self._describers[position] = partial(self._describe, reader, entry, is_stored=True)
            return None
        # The first files may just have arrived with the listing.
        is_stored = is_present and not reader.tracker.sources
        self._describers[position] = partial(self._describe, reader, entry, is_stored=is_stored)
        return file

    def _describe(self, reader: TaskReader, entry: FileEntry, *, is_stored: bool) -> FetchResult:
        members, manifest = self.services.readers.members, reader.signed.manifest
        return FetchResult(
            size=entry.size,
            content_size=entry.size,
            resumed_bytes=entry.size if is_stored else 0,
            digest=manifest.digest,
            sources=() if is_stored else members.describe_download_sources(reader.tracker),
            executable=entry.executable,
            mtime_ns=entry.mtime_ns,
            version=manifest.generation,
            blob_id=reader.signed.blob_id.hex(),
            **split_mask(get_mask(entry)),
        )

    @override
    async def _read_alone(self, position: int, directory: SignedManifest | None = None) -> None:
        if position in self._withheld:
            await self._send([Chunk(position, b"")])
        else:
            await self._fail([position], _make_refusal(self.queries[position]))


def _make_refusal(query: TaskQuery) -> UsageError:
    return UsageError(
        f"cannot export {query.cid!r} in a batch: it needs a download, a warning or an error",
        "export it by itself",
    )


async def _wait_for_members(source: BlobSource | SpreadReader, files: _Members) -> list[int]:
    """Return the first of `files` to read, or if it stalls, the others that have arrived."""
    first, file = next(iter(files.items()))
    try:
        while len(files) > 1 and not source.has_range(file):
            with trio.move_on_after(STALL_S):
                await source.wait_for_range(file)
                break
            arrived = [position for position, other in files.items() if source.has_range(other)]
            if arrived:
                return arrived
    except IntegrityError:
        raise  # It may be about any of the files.
    except _READ_ERRORS:
        pass  # The read raises it again.
    return [first]
