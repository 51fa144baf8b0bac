"""Client-side import and export logic for simulated nodes.

In production, `gossipcache.client` does this work in the user's process.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, closing
from functools import partial
from pathlib import PurePath

import trio
from msgspec.structs import replace

from gossipcache.errors import NoSpace, UsageError
from gossipcache.model.ids import TaskId
from gossipcache.model.results import BatchItemResult, ExportResult, ImportResult, ProgressCallback
from gossipcache.node.commands.export import ExportHandle
from gossipcache.node.commands.import_ import Source
from gossipcache.node.node import Node
from gossipcache.node.progress import run_cancellable_in_thread
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, ExportRequest, FetchRequest, ImportRequest
from gossipcache.system.concurrency import for_each_concurrent, result_or_error
from gossipcache.system.filesystem import Buffer, Disk, FileStat
from gossipcache.transfer.files.atomic_write import OutputOptions
from gossipcache.transfer.files.batch import SmallFile, write_small_files
from gossipcache.transfer.files.ingest import open_source_file, resolve_and_stat
from gossipcache.transfer.files.ingest_tree import scan_tree, serialize_tree
from gossipcache.transfer.files.materialize import (
    ContentFile,
    materialize_content,
    open_scratch_output,
)
from gossipcache.transfer.files.mtimes import pack_mtimes

OutcomeCallback = Callable[[int, BatchItemResult], None]

MAX_CONCURRENT_FILES = 4
"""How many of the files that are too large to batch are transferred concurrently."""


class SimNode(Node):
    """A node with a built-in client that shares its disk."""

    async def import_file(
        self,
        request: ImportRequest,
        source: Source | None = None,
        *,
        finalize: Callable[[], ImportRequest] | None = None,
        spool_key: TaskId | None = None,
        progress: ProgressCallback | None = None,
    ) -> ImportResult:
        """Import `source`, or the file or directory at `request.path` if it is None."""
        if source is not None:
            return await super().import_file(
                request, source, finalize=finalize, spool_key=spool_key, progress=progress
            )
        disk, run = self.services.env.disk, self.services.env.workers.run
        assert request.path is not None
        path, stat = await run(partial(resolve_and_stat, disk, request.path))
        if stat is None:
            raise UsageError(f"{path} does not exist", "check the path")
        if stat.kind != "directory":
            file = await run(partial(open_source_file, disk, path))
            with closing(file):
                request = _add_file_metadata(request, stat)
                return await super().import_file(request, file, progress=progress)
        follow_links = request.follow_links
        found = await run(partial(scan_tree, disk, path, follow_links=follow_links))
        parts = serialize_tree(disk, path, found, follow_links=follow_links)

        async def stream() -> AsyncGenerator[Buffer, None]:
            while part := await run(lambda: next(parts, b"")):
                yield part

        async with aclosing(stream()) as content:
            request = replace(request, is_tree=True, times=found.packed_mtimes)
            result = await super().import_file(request, content, progress=progress)
        return replace(result, skipped=tuple(found.skipped))

    async def import_files(
        self,
        requests: Sequence[ImportRequest],
        on_outcome: OutcomeCallback,
        contents: Sequence[bytes] | None = None,
    ) -> None:
        """Import `contents`, or the files at the requested paths. Small files are batched."""
        if contents is not None:
            await super().import_files(requests, on_outcome, contents)
            return
        disk = self.services.env.disk
        small = await self.services.env.workers.run(lambda: _read_small_files(disk, requests))
        indexes = list(small)
        await super().import_files(
            [small[index][0] for index in indexes],
            lambda position, outcome: on_outcome(indexes[position], outcome),
            [small[index][1] for index in indexes],
        )

        async def import_single(index: int) -> None:
            on_outcome(index, await result_or_error(lambda: self.import_file(requests[index])))

        others = [index for index in range(len(requests)) if index not in small]
        await for_each_concurrent(others, import_single, limit=MAX_CONCURRENT_FILES)

    async def export(
        self, request: ExportRequest, *, progress: ProgressCallback | None = None
    ) -> ExportResult:
        """Export a task to `request.path`."""
        result, _ = await self.export_version(request, progress=progress)
        return result

    async def export_version(
        self, request: ExportRequest, *, progress: ProgressCallback | None = None
    ) -> tuple[ExportResult, int]:
        """Export a task like `export`, and also return the version that was written."""
        started, run = trio.current_time(), self.services.env.workers.run
        fetch_request = _to_fetch_request(request)
        if not request.times and (parent := self.services.env.disk.stat(request.path.parent)):
            fetch_request = replace(fetch_request, output_device=parent.device)
        try:
            handle = await self.open_export(fetch_request, progress=progress)
        except NoSpace:  # The cache is full, so download to the destination disk.
            token = self.services.env.entropy(8).hex()
            staging = await run(
                lambda: open_scratch_output(self.services.env.disk, request.path, token)
            )
            try:
                spare_file = await run(staging.create_scratch_file)
                handle = await self.open_export(fetch_request, spare_file, progress=progress)
                result = await self._materialize(
                    request, handle, started, handle.file is spare_file
                )
                return result, handle.result.version
            finally:
                with trio.CancelScope(shield=True):
                    await run(staging.close)
        return await self._materialize(request, handle, started), handle.result.version

    async def _materialize(
        self,
        request: ExportRequest,
        handle: ExportHandle,
        started: float,
        is_temporary: bool = False,
    ) -> ExportResult:
        result = handle.result
        content = ContentFile(
            handle.file,
            result.size,
            result.listing_size,
            is_tree=result.listing_size > 0,
            is_temporary=is_temporary,
            executable=result.executable,
            times=result.times,
            verified_mtime_ns=result.verified_mtime_ns,
            leaf_size=result.leaf_size,
            linkable_offsets=result.linkable_offsets,
            movable_paths={offset: PurePath(path) for offset, path in result.movable_paths},
        )
        token = self.services.env.entropy(8).hex()

        def work(progress: Callable[[int], None]) -> str:
            with closing(content.file):
                return materialize_content(
                    self.services.env.disk,
                    content,
                    request.path,
                    OutputOptions.from_request(request),
                    token=token,
                    link=result.may_link,
                    progress=progress,
                )

        method = await run_cancellable_in_thread(self.services.env, work)
        return ExportResult.from_download(
            result, str(request.path), trio.current_time() - started, method
        )

    async def export_files(
        self, requests: Sequence[ExportRequest], on_outcome: OutcomeCallback
    ) -> None:
        """Export several tasks to their requested paths. Small files are batched."""
        started = trio.current_time()
        small = await self.export_inline([_to_fetch_request(request) for request in requests])
        targets = {
            index: SmallFile(
                data,
                requests[index].path,
                OutputOptions.from_request(requests[index]),
                executable=result.executable,
                times=result.times,
            )
            for index, (data, result) in small.items()
        }
        token = self.services.env.entropy(8).hex()
        failed = await self.services.env.workers.run(
            lambda: write_small_files(self.services.env.disk, targets, token)
        )
        for index, (_, result) in small.items():
            path, seconds = str(requests[index].path), trio.current_time() - started
            on_outcome(
                index, failed.get(index) or ExportResult.from_download(result, path, seconds)
            )

        async def export_single(index: int) -> None:
            on_outcome(index, await result_or_error(lambda: self.export(requests[index])))

        others = [index for index in range(len(requests)) if index not in small]
        await for_each_concurrent(others, export_single, limit=MAX_CONCURRENT_FILES)


def _to_fetch_request(request: ExportRequest) -> FetchRequest:
    return FetchRequest(
        request.task, request.local, request.link, request.umask, request.timeout_s, request.sync
    )


def _add_file_metadata(request: ImportRequest, stat: FileStat) -> ImportRequest:
    """Return `request` with the file's executable bit and mtime filled in."""
    return replace(request, executable=bool(stat.mode & 0o100), times=pack_mtimes([stat.mtime_ns]))


def _read_small_files(
    disk: Disk, requests: Sequence[ImportRequest]
) -> dict[int, tuple[ImportRequest, bytes]]:
    """Read the files that are small enough to batch, keyed by request index."""
    found = {}
    for index, request in enumerate(requests):
        assert request.path is not None
        path, stat = resolve_and_stat(disk, request.path)
        if stat is not None and stat.kind == "file" and stat.size <= MAX_BATCHED_FILE_BYTES:
            with closing(open_source_file(disk, path)) as file:
                data = file.read_at(0, stat.size)
            found[index] = _add_file_metadata(request, stat), data
    return found
