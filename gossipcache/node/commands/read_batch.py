"""Read many files for one request, in the manner of AIStore's GetBatch.

The names are taken a slice at a time. Each slice goes through three steps, and each step leaves to
the next what it cannot do:

1. Small entries are resolved and fetched together. Those that come in parts follow, a few at a
   time.
2. The paths inside directories are resolved together, and read directory by directory.
3. The rest is read one by one. That also finds the right error for each failure.

A directory is resolved once for the whole request, so all of its files come from one version.
"""

import math
from collections import defaultdict
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from gossipcache.errors import Conflict, GossipcacheError, normalize_error
from gossipcache.model.ids import TaskId, list_parent_names
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.node.commands.export import Exporter
from gossipcache.node.commands.read import ReaderFactory, TaskReader
from gossipcache.node.commands.stat import Inspector
from gossipcache.node.fetch.inline_parts import MAX_WINDOW_PARTS
from gossipcache.node.fetch.member_fetch import is_small_member
from gossipcache.node.names.indexes import select_blob
from gossipcache.node.names.resolver import Resolution, Resolver, get_inner_path, list_candidates
from gossipcache.node.progress import ProgressTracker
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.tar import TaskByteRange
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, TaskQuery
from gossipcache.system.concurrency import for_each_concurrent
from gossipcache.system.filesystem import Buffer

SLICE_NAMES = 256
MAX_GROUP_BYTES = 8 * 2**20
"""How much of a cached directory is read in one thread switch, and held in memory."""
MIN_GROUPS_PER_QUOTA = 16
MAX_CONCURRENT_READS = 8
MIN_TIMEOUT_S = 0.001
_WHOLE_FILE = (slice(None),)


class Chunk(NamedTuple):
    """A part of the file at `position` in the batch, or the error that voids its earlier parts."""

    position: int
    content: Buffer | GossipcacheError
    is_last: bool = True
    range_index: int = 0
    """Each range of the file has at least one chunk, and they come in order."""


Deliver = Callable[[Sequence[Chunk]], Awaitable[None]]
"""Sends chunks to the client. It may be called concurrently."""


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
        timeout_s: float | None = None,
    ) -> None:
        """Deliver the content or the error of each query. See `ContentRequest.fails_fast`.

        `ranges` has the wanted parts of those files that are not wanted whole, by position.
        """
        deadline = trio.current_time() + (timeout_s or math.inf)
        batch = _Batch(self, queries, ranges, deliver, fails_fast=fails_fast, deadline=deadline)
        for start in range(0, len(queries), SLICE_NAMES):
            await batch.read_slice(range(start, min(start + SLICE_NAMES, len(queries))))


@dataclass
class _Batch:
    """The state of one request."""

    services: BatchReader
    queries: Sequence[TaskQuery]
    ranges: Mapping[int, Sequence[slice]]
    deliver: Deliver
    fails_fast: bool
    deadline: float
    _versions: dict[TaskId, SignedManifest] = field(default_factory=dict)
    """The version at which each directory was first resolved."""
    _pending: dict[int, None] = field(default_factory=dict)

    @property
    def _remaining_s(self) -> float:
        """The timeout of a step. To the services, 0 would mean that there is none."""
        return max(MIN_TIMEOUT_S, round(self.deadline - trio.current_time(), 3))

    async def read_slice(self, positions: range) -> None:
        self._pending = dict.fromkeys(positions)
        # The last step needs some time too, because it can say whom a read is waiting for.
        deadline = trio.current_time() + self._remaining_s / 2
        offered = await self._read_small_entries(deadline)
        await for_each_concurrent(
            list(offered),
            # A resolution keeps its content, so we let go of each one.
            lambda position: self._read_offered(position, offered.pop(position), deadline),
            limit=MAX_WINDOW_PARTS,
        )
        members = await self._group_by_directory()
        await for_each_concurrent(
            members.items(), lambda item: self._read_directory(*item), limit=MAX_CONCURRENT_READS
        )
        await for_each_concurrent(list(self._pending), self._read_alone, limit=MAX_CONCURRENT_READS)

    async def _send(self, chunks: Sequence[Chunk]) -> None:
        for chunk in chunks:
            if chunk.is_last:
                del self._pending[chunk.position]
        if chunks:
            await self.deliver(chunks)

    async def _send_files(self, files: Iterable[tuple[int, bytes]]) -> None:
        """Deliver the ranges of files that are in memory. They can add up to any size."""
        chunks, size_bytes = list[Chunk](), 0
        for position, data in files:
            ranges = self.ranges.get(position, _WHOLE_FILE)
            for index, part in enumerate(ranges):
                content = data[part]
                chunks.append(Chunk(position, content, index == len(ranges) - 1, index))
                size_bytes += len(content)
                if size_bytes >= MAX_GROUP_BYTES:
                    await self._send(chunks)
                    chunks, size_bytes = [], 0
        await self._send(chunks)

    async def _read_small_entries(self, deadline: float) -> dict[int, Resolution]:
        """Deliver the entries that need no further request, and return those offered in parts."""
        resolver = self.services.resolver
        is_member = resolver.is_in_known_directory
        positions = [item for item in self._pending if not is_member(self.queries[item])]
        if not positions:
            return {}
        resolutions, found = {}, {}
        with suppress(GossipcacheError), trio.move_on_at(deadline):
            queries = [self.queries[position] for position in positions]
            resolved = await resolver.resolve_many(queries, fetch_inline=True)
            resolutions = dict(zip(positions, resolved, strict=True))
            found = await self.services.exporter.read_resolved(resolutions)
        await self._send_files((position, data) for position, (data, _) in found.items())
        return {
            position: item
            for position, item in resolutions.items()
            if item.part_source is not None and not item.is_stale and position not in found
        }

    async def _read_offered(self, position: int, resolution: Resolution, deadline: float) -> None:
        services, found = self.services, {}
        with suppress(GossipcacheError, OSError), trio.move_on_at(deadline):
            async with services.inspector.guard_read(resolution.query, is_needed=self.fails_fast):
                await services.resolver.prefetcher.fetch_parts(resolution, ProgressTracker())
            found = await services.exporter.read_resolved({position: resolution})
        await self._send_files((position, data) for data, _ in found.values())

    async def _group_by_directory(self) -> dict[TaskId, list[int]]:
        paths = {}
        for position in self._pending:
            parents = list_parent_names(self.queries[position].cid)
            if parents:
                paths[position] = list_candidates(self.queries[position], parents)
        if not paths:
            return {}
        timeout_s = min(LOOKUP_TIMEOUT_S, self._remaining_s)
        lookups = await self.services.resolver.look_up_paths(list(paths.values()), timeout_s)
        members = defaultdict(list)
        for position, lookup in zip(paths, lookups, strict=True):
            directory = lookup.directory
            if directory is None or directory.reference is None:
                continue
            try:
                lookup.accept_if_stale(self.queries[position])
            except GossipcacheError as error:
                await self._send([Chunk(position, error)])
                continue
            self.services.resolver.remember(directory.reference)
            self._versions.setdefault(directory.task_id, directory.reference.signed)
            members[directory.task_id].append(position)
        return members

    @asynccontextmanager
    async def _open(
        self, query: TaskQuery, resolved: SignedManifest | None = None
    ) -> AsyncIterator[TaskReader]:
        async with (
            self.services.inspector.guard_read(query, is_needed=self.fails_fast),
            self.services.readers.open_reader(
                query, resolved=resolved, prefetch=False, timeout_s=self._remaining_s
            ) as reader,
        ):
            yield reader

    async def _read_directory(self, task_id: TaskId, positions: list[int]) -> None:
        signed = self._versions[task_id]
        paths = {position: get_inner_path(self.queries[position], signed) for position in positions}
        try:
            async with self._open(select_blob(signed)) as reader:
                found = {position: reader.find_file(path) for position, path in paths.items()}
                files = [(position, file) for position, file in found.items() if file is not None]
                await self._read_members(reader, sorted(files, key=lambda item: item[1].offset))
        except (GossipcacheError, OSError) as error:
            failed = [position for position in positions if position in self._pending]
            await self._send([Chunk(position, normalize_error(error)) for position in failed])
        await for_each_concurrent(  # These are missing, subdirectories, or wanted in part.
            [position for position in positions if position in self._pending],
            lambda position: self._read_alone(position, signed),
            limit=MAX_CONCURRENT_READS,
        )

    async def _read_members(
        self, reader: TaskReader, files: Sequence[tuple[int, TaskByteRange]]
    ) -> None:
        blob = reader.blob
        await self._read_cached_members(
            reader, [item for item in files if blob.source.has_range(item[1])]
        )
        whole = [(position, file) for position, file in files if position not in self.ranges]
        remaining = [(position, file) for position, file in whole if position in self._pending]
        # A reader that has begun to bypass the store cannot go back to it.
        remaining.sort(key=lambda item: not blob.source.has_range(item[1]))
        # Scattered files can have more pieces than would ever fit, so we ask for some at a time.
        group_bytes = self.services.readers.store.quota.limit_bytes // MIN_GROUPS_PER_QUOTA
        count = max(1, group_bytes // reader.signed.manifest.piece_size)
        for start in range(0, len(remaining), count):
            group = remaining[start : start + count]
            # The pieces arrive while we read the first ones.
            if not await blob.try_want_files([file for _, file in group]):
                await self._fetch_small_members(reader, remaining[start:])
                await self._stream_members(reader, remaining[start:])
                return
            await self._stream_members(reader, group)

    async def _stream_members(
        self, reader: TaskReader, files: Sequence[tuple[int, TaskByteRange]]
    ) -> None:
        for position, file in files:
            if position in self._pending:
                await self._stream(position, reader.iter_file(file), file.size)

    async def _fetch_small_members(
        self, reader: TaskReader, files: Sequence[tuple[int, TaskByteRange]]
    ) -> None:
        small = [item for item in files if is_small_member(item[1], reader.signed.manifest)]
        for group in _group_by_size(small):
            contents = await reader.blob.fetch_members(list(group.values()))
            if contents is not None:
                await self._send_files(zip(group, contents, strict=True))

    async def _read_cached_members(
        self, reader: TaskReader, files: Sequence[tuple[int, TaskByteRange]]
    ) -> None:
        small = [item for item in files if item[1].size <= MAX_BATCHED_FILE_BYTES]
        for group in _group_by_size(small):
            contents = await reader.blob.source.read_members(list(group.values()))
            pairs = zip(group, contents, strict=True)
            await self._send_files((position, data) for position, data in pairs if data is not None)

    async def _read_alone(self, position: int, directory: SignedManifest | None = None) -> None:
        try:
            async with self._open(self.queries[position], directory) as reader:
                reader.check_is_file()
                self._check_same_version(reader)
                for index, part in enumerate(self.ranges.get(position, _WHOLE_FILE)):
                    start, stop, _step = part.indices(reader.size)
                    size = max(0, stop - start)
                    await self._stream(position, reader.iter_chunks(start, stop), size, index)
        except (GossipcacheError, OSError) as error:
            if position in self._pending:
                await self._send([Chunk(position, normalize_error(error))])

    def _check_same_version(self, reader: TaskReader) -> None:
        """Raise `Conflict` if a path, whose first lookup has failed, leads to another version."""
        if not reader.path:
            return
        first = self._versions.setdefault(reader.signed.task_id, reader.signed)
        if first.blob_id != reader.signed.blob_id:
            name = first.manifest.display_name
            raise Conflict(f"cannot read {name}: it was replaced during the read", "read it again")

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


def _group_by_size(files: Iterable[tuple[int, TaskByteRange]]) -> list[dict[int, TaskByteRange]]:
    """Return groups of about `MAX_GROUP_BYTES`, each with its files by position."""
    groups: defaultdict[int, dict[int, TaskByteRange]] = defaultdict(dict)
    total_bytes = 0
    for position, file in files:
        total_bytes += file.size
        groups[total_bytes // MAX_GROUP_BYTES][position] = file
    return list(groups.values())
