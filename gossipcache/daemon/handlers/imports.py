"""The handlers that take content from the client."""

from contextlib import AsyncExitStack, aclosing

from msgspec.structs import replace

from gossipcache import requests
from gossipcache.daemon.handlers.call import ApiCall
from gossipcache.daemon.handlers.progress_stream import (
    finish_with_outcomes,
    finish_with_result,
    run_with_progress_stream,
    stream_operation,
)
from gossipcache.daemon.handlers.request_body import (
    MAX_BATCH_BYTES,
    OCTET_STREAM_MEDIA_TYPE,
    check_batch_size,
    decode_json_object,
    open_received_file,
)
from gossipcache.errors import UsageError
from gossipcache.httpd.exchange import JSON_HEADER, parse_uint
from gossipcache.httpd.ndjson import NDJSON_HEADER
from gossipcache.model import results
from gossipcache.model.results import ProgressCallback
from gossipcache.node.commands.import_ import StreamWithFiles
from gossipcache.requests import MAX_SMALL_IMPORT_BYTES


async def import_task(
    call: ApiCall, request: requests.ImportRequest
) -> results.ImportResult | None:
    """Import the request body, or the file descriptor that was sent with a JSON body."""
    exchange, node = call.exchange, call.node
    headers, query = exchange.request.headers, call.query
    is_streamed = (
        headers.get("content-type", "").partition(";")[0].strip() == OCTET_STREAM_MEDIA_TYPE
    )
    if not is_streamed:
        request = request.from_parameters(query | decode_json_object(await exchange.read_body()))
    if not call.is_admin:
        # A user could write to a linked file after other users have come to rely on it.
        request = replace(request, link=False)
    if is_streamed:
        size = parse_uint(headers.get("content-length"))
        is_small = size is not None and size <= MAX_SMALL_IMPORT_BYTES and not request.is_tree

        async def import_body(progress: ProgressCallback | None) -> results.ImportResult:
            if is_small:
                data = await exchange.read_body(MAX_SMALL_IMPORT_BYTES)
                return await node.import_file(request, data, progress=progress)
            async with aclosing(exchange.iter_body()) as body, AsyncExitStack() as stack:
                files = []
                while request.is_tree:
                    file = await stack.enter_async_context(open_received_file(exchange, None))
                    if file is None:
                        break
                    files.append(file)
                source = StreamWithFiles(body, files) if files else body
                return await node.import_file(request, source, progress=progress)

        if headers.get("accept") == JSON_HEADER[1]:
            return await import_body(None)
        await exchange.send_continue()
        await stream_operation(call, import_body)
        return None
    async with open_received_file(exchange, request.path) as file:
        if file is None:
            exchange.raise_if_fds_lost()
            raise UsageError(
                "cannot import: the request has no content",
                f"send a body of type {OCTET_STREAM_MEDIA_TYPE}, or pass a file descriptor",
            )
        result = await run_with_progress_stream(
            exchange, lambda progress: node.import_file(request, file, progress=progress)
        )
    await finish_with_result(exchange, node.name_offline_machines(result))
    return None


async def list_wanted_files(call: ApiCall, request: requests.WantedFilesRequest) -> None:
    async def plan(_progress: ProgressCallback) -> dict[str, bytes]:
        async with aclosing(call.exchange.iter_body()) as body:
            importer = call.node.services.spread_importer
            return {request.result_key: await importer.list_wanted_files(request.to_import(), body)}

    await call.exchange.send_continue()
    await stream_operation(call, plan)


async def import_batch(call: ApiCall, _request: requests.BatchImportRequest) -> None:
    """Import small files. Each entry is a JSON line followed by `bytes` bytes of content."""
    exchange = call.exchange
    body, offset = await exchange.read_body(MAX_BATCH_BYTES), 0
    imports, contents = list[requests.ImportRequest](), list[bytes]()
    while offset < len(body):
        line_end = body.find(b"\n", offset) + 1 or len(body)
        values = decode_json_object(body[offset:line_end])
        size = parse_uint(str(values.pop("bytes", None)))
        if size is None:
            raise UsageError("invalid batch: an entry has no valid size in 'bytes'")
        offset = line_end + size
        if offset > len(body):
            raise UsageError("invalid batch: the last entry is truncated")
        check_batch_size(len(imports) + 1)
        imports.append(requests.ImportRequest.from_parameters(values))
        contents.append(body[line_end:offset])
    await exchange.start_response(200, [NDJSON_HEADER], is_ndjson=True)
    await finish_with_outcomes(exchange, await call.node.import_many(imports, contents))
