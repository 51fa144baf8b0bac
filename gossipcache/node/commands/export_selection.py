"""Export some files of a directory, downloading only the pieces that contain them.

The selected files are written to a file of the client as a directory of their own, which the client
unpacks like any other. They cannot be served from the store, because the blob stays incomplete.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing
from functools import partial

from gossipcache.errors import NotFound, UsageError
from gossipcache.model.path_filter import PathFilter
from gossipcache.model.results import FetchResult
from gossipcache.node.commands.export import ExportHandle
from gossipcache.node.commands.read import ReaderFactory, TaskReader
from gossipcache.node.content.availability import format_name_arguments
from gossipcache.node.members import Members
from gossipcache.node.progress import ProgressTracker
from gossipcache.requests import FetchRequest
from gossipcache.system.env import Env
from gossipcache.system.filesystem import DiskFile, decode_path
from gossipcache.transfer.files.listing import Listing, TreeEntry, encode_listing

WRITE_BUFFER_BYTES = 4 * 2**20


async def export_selection(
    env: Env,
    members: Members,
    readers: ReaderFactory,
    request: FetchRequest,
    file: DiskFile | None,
    tracker: ProgressTracker,
) -> ExportHandle:
    """Write the files that `request` selects to the empty `file`.

    Raises `NotFound` if no file matches, and otherwise the errors of `open_export`.
    """
    if file is None:
        raise UsageError("cannot select files: no file descriptor was passed to write them to")
    query, run = request.task, env.workers.run
    async with readers.open_reader(
        query, prefetch=False, may_evict=False, local=request.local, timeout_s=request.timeout_s
    ) as reader:
        manifest = reader.signed.manifest
        request.path_filter.check_applicable(repr(query.cid), is_directory=reader.kind == "tree")
        listing = await run(partial(_select_entries, reader.entries, request.path_filter))
        if not listing.entries:
            raise NotFound(
                f"cannot select files in {query.cid!r}: no file matches",
                f"run 'gossipcache ls {format_name_arguments(query)} --files' to list them",
            )
        header = await run(partial(encode_listing, listing))
        await run(partial(file.write_at, 0, header))
        tracker.start_phase("export", listing.content_size)
        await _copy_files(env, reader, listing, file, len(header), tracker)
    size, sources = len(header) + listing.content_size, reader.tracker.bytes_by_source
    result = FetchResult(
        size=size,
        resumed_bytes=max(0, size - sources.total()),
        digest=manifest.digest,
        sources=members.describe_download_sources(sources),
        listing_size=len(header),
        version=manifest.generation,
        blob_id=reader.signed.blob_id.hex(),
        network_bytes=sources.total(),
    )
    return ExportHandle(file, result)


def _select_entries(entries: Sequence[TreeEntry], path_filter: PathFilter) -> Listing:
    selected = tuple(entry for entry in entries if path_filter.is_selected(decode_path(entry.path)))
    return Listing(2, selected)


async def _copy_files(
    env: Env,
    reader: TaskReader,
    listing: Listing,
    file: DiskFile,
    offset: int,
    tracker: ProgressTracker,
) -> None:
    buffer = bytearray()
    for entry in listing.files():
        reader.select_file(decode_path(entry.path))
        async with aclosing(reader.iter_chunks()) as chunks:
            async for chunk in chunks:
                buffer += chunk
                tracker.done_bytes += len(chunk)
                tracker.sources = reader.tracker.sources
                if len(buffer) >= WRITE_BUFFER_BYTES:
                    await env.workers.run(partial(file.write_at, offset, buffer))
                    offset, buffer = offset + len(buffer), bytearray()
                    await reader.discard_read_data()
    await env.workers.run(partial(file.write_at, offset, buffer))
