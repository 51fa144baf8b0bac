"""The handlers that stream content to a reader.

Content is sent as a plain body, which can report a late error only by aborting the connection, or
in frames (see `_send_framed_content`).
"""

import math
from collections.abc import Sequence
from contextlib import aclosing
from urllib.parse import quote

import msgspec
import trio

from gossipcache import requests
from gossipcache.daemon.handlers.call import ApiCall
from gossipcache.daemon.handlers.progress_stream import finish_with_result
from gossipcache.daemon.handlers.request_body import MAX_BATCH_BYTES, OCTET_STREAM_MEDIA_TYPE
from gossipcache.errors import Conflict, GossipcacheError, UsageError
from gossipcache.httpd.exchange import Exchange
from gossipcache.httpd.ndjson import NDJSON_HEADER, encode_entry_error, encode_line
from gossipcache.httpd.ranges import requested_range, send_content
from gossipcache.model import results
from gossipcache.node.commands.read import TaskReader
from gossipcache.node.commands.read_batch import Chunk, Deliver
from gossipcache.system.concurrency import run_with_background
from gossipcache.system.filesystem import Buffer

FRAMED_MEDIA_TYPE = "application/vnd.gossipcache.framed"
MAX_SHORT_RESPONSE_BYTES = 512 * 1024
STALL_REPORT_INTERVAL_S = 0.5
_BATCH_DECODER = msgspec.json.Decoder(list[str | requests.FileRanges])
_MEDIA_TYPES = {"file": OCTET_STREAM_MEDIA_TYPE, "tree": "application/x-tar"}


async def read_batch(call: ApiCall, request: requests.BatchReadRequest) -> None:
    """Respond with a frame for each chunk of each file, in the order in which they are read."""
    exchange = call.exchange
    files = await decode_batch(exchange)
    queries, ranges, with_output = [], {}, set()
    for position, file in enumerate(files):
        name = file if isinstance(file, str) else file.name
        queries.append(requests.TaskQuery(name, request.tag, consistent=request.consistent))
        if isinstance(file, str):
            continue
        if file.ranges is not None:
            ranges[position] = [slice(*bounds) for bounds in file.ranges]
        if file.has_output:
            with_output.add(position)
    if request.for_export and ranges:
        raise UsageError("invalid request body: an export takes no ranges")

    await call.node.services.batch_reader.read_many(
        queries,
        ranges,
        await start_batch_response(exchange),
        fails_fast=request.fails_fast,
        for_export=request.for_export,
        with_output=with_output,
        timeout_s=request.timeout_s,
    )
    # The head, which usually carries the warnings, has preceded the lookups.
    await finish_with_result(exchange, {"warnings": list(exchange.warnings)})


async def decode_batch(exchange: Exchange) -> list[str | requests.FileRanges]:
    try:
        return _BATCH_DECODER.decode(await exchange.read_body(MAX_BATCH_BYTES))
    except msgspec.DecodeError as error:
        raise UsageError(
            "invalid request body: expected a JSON array of names and ranges"
        ) from error


async def start_batch_response(exchange: Exchange) -> Deliver:
    """Send the head of the response, and return the function that sends its frames."""
    write_lock = trio.Lock()

    async def deliver(chunks: Sequence[Chunk]) -> None:
        parts: list[Buffer] = []
        for position, content, is_last, index, result in chunks:
            if isinstance(content, GossipcacheError):
                parts.append(encode_entry_error(position, content))
            else:
                line: dict[str, object] = {
                    "entry": position,
                    "range": index,
                    "bytes": len(content),
                    "more": not is_last,
                }
                if result is not None:
                    line["result"] = result
                parts += encode_line(line), content
        async with write_lock:
            await exchange.write(b"".join(parts))

    await exchange.start_response(200, [NDJSON_HEADER], is_ndjson=True)
    return deliver


async def get_content(call: ApiCall, request: requests.ContentRequest) -> None:
    """Stream the content of a task, verifying each piece before it is sent."""
    async with call.node.services.inspector.guard_read(request.task, is_needed=request.fails_fast):
        await _send_content(call, request)


async def _send_content(call: ApiCall, request: requests.ContentRequest) -> None:
    exchange, task = call.exchange, request.task
    if request.resumable:
        exchange.mark_resumable()
    opening = call.node.open_reader(
        task,
        path=request.path,
        prefetch=not request.sparse,
        is_probe=request.sparse and exchange.request.method == "HEAD",
        outlasts_outage=request.outlasts_outage,
        local=request.local,
        timeout_s=request.timeout_s,
    )
    inspector = call.node.services.inspector
    async with opening as reader, inspector.spread.guard_file(reader, is_needed=request.fails_fast):
        if request.only_if_file:
            reader.check_is_file()
        await reader.lay_out_archive()
        headers, etag = exchange.request.headers, _format_etag(reader)
        if headers.get("if-match") not in (None, etag):
            raise Conflict(
                f"cannot read {task.cid!r}: it was replaced during the read",
                "read it again from the start, or pass the blob_id of the first response",
            )
        if headers.get("accept") == FRAMED_MEDIA_TYPE:
            await _send_framed_content(exchange, reader, request)
        else:
            content_type = ("content-type", _MEDIA_TYPES[reader.kind])
            await send_content(
                exchange,
                reader.size,
                etag,
                [
                    content_type,
                    _build_content_disposition(request.path or task.cid, reader.kind),
                ],
                lambda start, stop: aclosing(reader.iter_chunks(start, stop)),
            )


async def _send_framed_content(
    exchange: Exchange, reader: TaskReader, request: requests.ContentRequest
) -> None:
    """Send content in frames, so that an error can still be reported after the first byte.

    Each frame is a line `{"bytes": N, ...}` followed by N bytes, and the last line holds `result`
    or `error`. If the download stalls, a `waits_for` line names the nodes that it is waiting for.
    """
    start, stop = 0, 0
    if reader.is_cached or not request.only_if_cached:
        requested = requested_range(exchange.request, reader.size, _format_etag(reader))
        start, stop = requested or (0, reader.size)
    # A sparse probe takes a file only if it gets all of it. A full store would fetch that again.
    if request.sparse and request.only_if_cached and stop - start < reader.size:
        start = stop = 0
    headers = [("content-type", FRAMED_MEDIA_TYPE)]
    # Cached content cannot stall, so a short response waits for its last line, and takes one write.
    if reader.is_cached and stop - start <= MAX_SHORT_RESPONSE_BYTES:
        data = await reader.read(start, stop - start)
        result = await _describe_content(reader, len(data), stop - start)
        frame = _encode_frame_line(reader, len(data)) + data if data else b""
        await exchange.respond(200, frame + encode_line({"result": result}), headers)
        return
    await exchange.start_response(200, headers, is_ndjson=True)
    sent_bytes = await _stream_frames(exchange, reader, request, start, stop)
    await finish_with_result(exchange, await _describe_content(reader, sent_bytes, stop - start))


async def _stream_frames(
    exchange: Exchange, reader: TaskReader, request: requests.ContentRequest, start: int, stop: int
) -> int:
    """Send a range as it arrives, and return the number of bytes."""
    sent_bytes, write_lock = 0, trio.Lock()

    async def report_stalls() -> None:
        reported = ""
        while True:
            await trio.sleep(STALL_REPORT_INTERVAL_S)
            async with write_lock:
                if reader.stalled_on != reported:
                    reported = reader.stalled_on
                    await exchange.write(encode_line({"waits_for": reported}))

    async def send_frames() -> None:
        nonlocal sent_bytes
        async with aclosing(reader.iter_chunks(start, stop)) as chunks:
            async for chunk in chunks:
                if request.is_timeout_per_frame:  # The client may pause between its reads.
                    reader.timeout_scope.deadline = math.inf
                async with write_lock:
                    await exchange.write(_encode_frame_line(reader, len(chunk)), chunk)
                if request.is_timeout_per_frame:
                    reader.timeout_scope.relative_deadline = request.timeout_s or math.inf
                sent_bytes += len(chunk)

    await run_with_background(report_stalls, send_frames)
    return sent_bytes


def _encode_frame_line(reader: TaskReader, size_bytes: int) -> bytes:
    return encode_line({"bytes": size_bytes, "total": reader.size, "kind": reader.kind})


async def _describe_content(
    reader: TaskReader, sent_bytes: int, wanted_bytes: int
) -> results.ContentResult:
    if sent_bytes != wanted_bytes:
        raise GossipcacheError(f"content truncated after {sent_bytes} of {wanted_bytes} bytes")
    sources = await reader.get_download_sources() if sent_bytes == reader.size else ()
    network_bytes = sum(source.size_bytes for source in sources)
    return results.ContentResult(
        size=sent_bytes,
        total=reader.size,
        content_size=reader.content_size,
        digest=reader.digest,
        version=reader.signed.manifest.generation,
        blob_id=reader.signed.blob_id.hex(),
        name=reader.signed.manifest.cid,
        path=reader.path,
        kind=reader.kind,
        is_cached=reader.is_cached,
        sources=sources,
        resumed_bytes=max(0, sent_bytes - network_bytes),
        network_bytes=network_bytes,
        mask=reader.mask,
    )


def _build_content_disposition(path: str, kind: str) -> tuple[str, str]:
    """Build the header that makes a browser save the content instead of rendering it (RFC 6266)."""
    name = quote(path.rpartition("/")[2] + (".tar" if kind == "tree" else ""))
    return "content-disposition", f"attachment; filename*=UTF-8''{name}"


def _format_etag(reader: TaskReader) -> str:
    return f'"{reader.stream_id}"'
