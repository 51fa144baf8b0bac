"""The handlers that provide the content for a client's output."""

import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import PurePath

from msgspec.structs import replace

from gossipcache import requests
from gossipcache.daemon.handlers.call import ApiCall
from gossipcache.daemon.handlers.progress_stream import finish_with_result, run_with_progress_stream
from gossipcache.daemon.handlers.request_body import (
    open_received_file,
    open_required_file,
)
from gossipcache.httpd.ndjson import encode_line
from gossipcache.model.results import ProgressCallback
from gossipcache.node.commands.export import ExportHandle
from gossipcache.node.progress import ProgressTracker, run_with_progress
from gossipcache.system.disk import OsFile, create_memory_file
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.segmented_file import SegmentedFile


async def fetch_task(call: ApiCall, request: requests.FetchRequest) -> None:
    """Respond with a file descriptor for the content, followed by one for each segment.

    If the store is full, the content is written to the file that the client passed instead. If
    the result is not verified yet, it is followed by a second result or an error.
    """
    exchange = call.exchange
    if not call.is_admin or exchange.request.user != os.geteuid():
        # Other users must not end up with our files, even if they have our uid in a container.
        request = replace(request, output_device=None, link=False, link_if_full=False)
    with ExitStack() as stack:
        async with open_received_file(exchange, None) as fallback_file:

            async def open_export(progress: ProgressCallback) -> ExportHandle:
                export = await call.node.open_export(request, fallback_file, progress=progress)
                if export.file is not fallback_file:
                    stack.callback(export.file.close)
                return export

            export = await run_with_progress_stream(exchange, open_export)
        used_fallback = export.file is fallback_file
        files = (
            export.file.list_files() if isinstance(export.file, SegmentedFile) else [export.file]
        )
        fds = (
            []
            if used_fallback
            else [stack.enter_context(_borrow_or_copy_fd(file)) for file in files]
        )
        result = call.node.name_offline_machines(export.result)
        line = encode_line({"result": result, "used_fallback": used_fallback})
        await exchange.write(line, fds=fds)
        if export.verify is not None:
            await export.verify()
            await exchange.write(encode_line({"result": {"is_verified": True}}))
    await exchange.finish()


async def write_outline(call: ApiCall, request: requests.OutlineRequest) -> None:
    await _stream_file_operation(call, partial(call.node.services.updates.write_outline, request))


async def copy_ranges(call: ApiCall, request: requests.RangesRequest) -> None:
    await _stream_file_operation(call, partial(call.node.services.updates.copy_ranges, request))


async def supply_pieces(call: ApiCall, request: requests.SupplyRequest) -> dict[str, object]:
    async with open_required_file(call.exchange) as file:
        await call.node.services.updates.store_pieces(request, file)
    return {}


async def reclaim_space(call: ApiCall, request: requests.ReclaimRequest) -> dict[str, object]:
    await call.node.services.updates.reclaim_space(request)
    return {}


async def _stream_file_operation(
    call: ApiCall, operation: Callable[[DiskFile, ProgressTracker], Awaitable[object]]
) -> None:
    """Like `stream_operation`, for an operation on the file that the client has passed."""
    async with open_required_file(call.exchange) as file:
        work = partial(run_with_progress, work=partial(operation, file))
        result = await run_with_progress_stream(call.exchange, work)
    await finish_with_result(call.exchange, result or {})


@contextmanager
def _borrow_or_copy_fd(file: DiskFile) -> Iterator[int]:
    """Yield the descriptor of `file`, or of a memfd copy if `file` has no descriptor."""
    fd = file.fileno()
    if fd is not None:
        yield fd
        return
    with closing(OsFile(create_memory_file(), PurePath("content"))) as copy:
        copy.write_at(0, file.read_at(0, file.size()))
        yield copy.fileno()
