"""The caller's side of imports and exports, for simulated nodes.

The users of a real node do this in processes of their own; see `gossipcache.client`.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, closing
from functools import partial

import trio
from msgspec.structs import replace

from gossipcache.errors import NoSpace, UsageError
from gossipcache.model.results import BatchItemResult, ExportResult, ImportResult, ProgressCallback
from gossipcache.node.commands.export import Provided
from gossipcache.node.commands.import_ import Source
from gossipcache.node.commands.import_batch import SINGLES_AT_ONCE
from gossipcache.node.node import Node
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, ExportRequest, FetchRequest, ImportRequest
from gossipcache.system.concurrency import for_each_concurrent, result_or_error
from gossipcache.system.filesystem import Buffer, Disk, FileStat
from gossipcache.transfer.files.atomic_write import OutputOptions
from gossipcache.transfer.files.batch import SmallFile, write_small_files
from gossipcache.transfer.files.ingest import open_source, resolve_and_stat
from gossipcache.transfer.files.ingest_tree import scan_tree, serialize_tree
from gossipcache.transfer.files.materialize import open_scratch_output, place
from gossipcache.transfer.files.mtimes import pack_mtimes

Tell = Callable[[int, BatchItemResult], None]


class CalledNode(Node):
    """A node with callers that see the same disk."""

    async def import_file(
        self,
        request: ImportRequest,
        source: Source | None = None,
        *,
        progress: ProgressCallback | None = None,
    ) -> ImportResult:
        """Without `source`: imports the file or folder at the request's path."""
        if source is not None:
            return await super().import_file(request, source, progress=progress)
        disk, run = self.services.env.disk, self.services.env.workers.run
        assert request.path is not None
        path, stamp = await run(partial(resolve_and_stat, disk, request.path))
        if stamp is None:
            raise UsageError(f"{path} does not exist", "check the path")
        if stamp.kind != "directory":
            file = await run(partial(open_source, disk, path))
            with closing(file):
                request = _with_attributes(request, stamp)
                return await super().import_file(request, file, progress=progress)
        follow_links = request.follow_links
        found = await run(partial(scan_tree, disk, path, follow_links=follow_links))
        parts = serialize_tree(disk, path, found, follow_links=follow_links)

        async def stream() -> AsyncGenerator[Buffer, None]:
            while part := await run(lambda: next(parts, b"")):
                yield part

        async with aclosing(stream()) as content:
            request = request._replace(is_tree=True, times=found.packed_mtimes)
            result = await super().import_file(request, content, progress=progress)
        return replace(result, skipped=tuple(found.skipped))

    async def import_files(
        self,
        requests: Sequence[ImportRequest],
        on_outcome: Tell,
        contents: Sequence[bytes] | None = None,
    ) -> None:
        """Without `contents`: imports the files at the requests' paths, the small ones together."""
        if contents is not None:
            await super().import_files(requests, on_outcome, contents)
            return
        disk = self.services.env.disk
        small = await self.services.env.workers.run(lambda: _small_files(disk, requests))
        numbers = list(small)
        await super().import_files(
            [small[number][0] for number in numbers],
            lambda at, outcome: on_outcome(numbers[at], outcome),
            [small[number][1] for number in numbers],
        )

        async def import_alone(number: int) -> None:
            on_outcome(number, await result_or_error(lambda: self.import_file(requests[number])))

        others = [number for number in range(len(requests)) if number not in small]
        await for_each_concurrent(others, import_alone, limit=SINGLES_AT_ONCE)

    async def export(
        self, request: ExportRequest, *, progress: ProgressCallback | None = None
    ) -> ExportResult:
        """Writes a task to the request's path."""
        started, run = trio.current_time(), self.services.env.workers.run
        wanted = _fetch_of(request)
        try:
            provided = await self.open_export(wanted, progress=progress)
        except NoSpace:  # of the node's store
            token = self.services.env.entropy(8).hex()
            beside = await run(
                lambda: open_scratch_output(self.services.env.disk, request.path, token)
            )
            try:
                room = await run(beside.create_scratch_file)
                provided = await self.open_export(wanted, room, progress=progress)
                return await self._place(request, provided, started)
            finally:
                with trio.CancelScope(shield=True):
                    await run(beside.close)
        return await self._place(request, provided, started)

    async def _place(
        self, request: ExportRequest, provided: Provided, started: float
    ) -> ExportResult:
        content, told = provided.content, provided.result
        token = self.services.env.entropy(8).hex()

        def work(progress: Callable[[int], None]) -> str:
            with closing(content.file):
                return place(
                    self.services.env.disk,
                    content,
                    request.path,
                    OutputOptions.from_request(request),
                    token=token,
                    link=told.may_link,
                    progress=progress,
                )

        method = await self.services.run_abandonable(work)
        return told.to_export_result(str(request.path), trio.current_time() - started, method)

    async def export_files(self, requests: Sequence[ExportRequest], tell: Tell) -> None:
        """Writes many tasks to the requests' paths, the small ones together."""
        started = trio.current_time()
        small = await self.export_inline(
            [(number, _fetch_of(request)) for number, request in enumerate(requests)]
        )
        targets = {
            number: SmallFile(
                data,
                requests[number].path,
                OutputOptions.from_request(requests[number]),
                executable=told.executable,
                times=told.times,
            )
            for number, (data, told) in small.items()
        }
        token = self.services.env.entropy(8).hex()
        failed = await self.services.env.workers.run(
            lambda: write_small_files(self.services.env.disk, targets, token)
        )
        for number, (_, told) in small.items():
            path, seconds = str(requests[number].path), trio.current_time() - started
            tell(number, failed.get(number) or told.to_export_result(path, seconds))

        async def export_alone(number: int) -> None:
            tell(number, await result_or_error(lambda: self.export(requests[number])))

        others = [number for number in range(len(requests)) if number not in small]
        await for_each_concurrent(others, export_alone, limit=SINGLES_AT_ONCE)


def _fetch_of(request: ExportRequest) -> FetchRequest:
    """What the node has to do for an export."""
    return FetchRequest(
        request.task, request.local, request.link, request.umask, request.timeout_s, request.sync
    )


def _with_attributes(request: ImportRequest, stamp: FileStat) -> ImportRequest:
    """The request with what is kept of a file besides its content."""
    return request._replace(
        executable=bool(stamp.mode & 0o100), times=pack_mtimes([stamp.mtime_ns])
    )


def _small_files(
    disk: Disk, requests: Sequence[ImportRequest]
) -> dict[int, tuple[ImportRequest, bytes]]:
    """The contents of the small files, by the numbers of their requests."""
    found = {}
    for number, request in enumerate(requests):
        assert request.path is not None
        path, stamp = resolve_and_stat(disk, request.path)
        if stamp is not None and stamp.kind == "file" and stamp.size <= MAX_BATCHED_FILE_BYTES:
            with closing(open_source(disk, path)) as file:
                data = file.read_at(0, stamp.size)
            found[number] = _with_attributes(request, stamp), data
    return found
