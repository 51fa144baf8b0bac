"""Handlers for the routes in `api.ROUTES`.

A handler returns the value to send as JSON, or None if it has sent the response itself.

Long-running commands respond in NDJSON: `progress` lines, then one `result` or `error` line.
Content is sent as a plain body, which can report a late error only by aborting the connection, or
in frames (see `_send_framed_content`).
"""

from __future__ import annotations

import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack, aclosing, asynccontextmanager, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import PurePath
from typing import TypeVar
from urllib.parse import quote

import trio
from msgspec.structs import replace

from gossipcache.auth.invites import InviteRole
from gossipcache.daemon.params import (
    ClaimParams,
    ContentParams,
    CopyParams,
    DrainParams,
    ForgetParams,
    GcParams,
    HistoryParams,
    IntRangeParser,
    InviteParams,
    ListFilesParams,
    ListParams,
    LookupParams,
    MembersParams,
    NextVersionParams,
    NoParams,
    OptionalTaskParams,
    OverviewParams,
    PolicyParams,
    RecoverParams,
    ResolveParams,
    RevokeParams,
    RollbackParams,
    StatParams,
    StopParams,
    decode_json_object,
    parse_param,
    parse_writable_cid,
)
from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    TimedOut,
    UsageError,
)
from gossipcache.httpd.connection import close_in_thread
from gossipcache.httpd.exchange import JSON_HEADER, Exchange, parse_uint
from gossipcache.httpd.ndjson import (
    NDJSON_HEADER,
    BatchResultWriter,
    ProgressWriter,
    encode_line,
)
from gossipcache.httpd.ranges import requested_range, send_content
from gossipcache.model.ids import INTERNAL_PREFIX, is_hex_digest, parse_address
from gossipcache.model.results import (
    ClusterTask,
    DrainResult,
    ImportResult,
    LocalTask,
    ProgressCallback,
    ResolveResult,
)
from gossipcache.node.commands.export import ExportHandle
from gossipcache.node.commands.read import TaskReader
from gossipcache.node.node import Node
from gossipcache.requests import (
    MAX_BATCH_ENTRIES,
    MAX_SMALL_IMPORT_BYTES,
    CopyRequest,
    DeleteRequest,
    FetchRequest,
    ImportRequest,
    LimitsChange,
    PushRequest,
    TaskQuery,
)
from gossipcache.system.concurrency import run_with_background
from gossipcache.system.disk import OsFile, create_memory_file
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.segmented_file import SegmentedFile

OCTET_STREAM_MEDIA_TYPE = "application/octet-stream"
FRAMED_MEDIA_TYPE = "application/vnd.gossipcache.framed"
MAX_BATCH_BYTES = 32 * 2**20
STALL_REPORT_INTERVAL_S = 0.5
_MEDIA_TYPES = {"file": OCTET_STREAM_MEDIA_TYPE, "tree": "application/x-tar"}

T = TypeVar("T")
ParamsParser = Callable[[Mapping[str, object]], T]


@dataclass(frozen=True, slots=True)
class ApiCall:
    """The context of one control API request."""

    exchange: Exchange
    node: Node
    is_admin: bool
    stop: Callable[[], None]
    """Starts a graceful shutdown of the process."""
    low_limits: Mapping[str, int]
    """See `NodeStatus.low_limits`."""


# The node


async def get_health(_call: ApiCall, _params: NoParams) -> object:
    return {"status": "ok"}


async def get_metrics(call: ApiCall, _params: NoParams) -> None:
    accept = call.exchange.request.headers.get("accept", "")
    metrics = await call.node.collect_metrics()
    body, content_type = metrics.render(accept)
    await call.exchange.respond(200, body, [("content-type", content_type)])


async def get_status(call: ApiCall, _params: NoParams) -> object:
    return replace(call.node.status(), pid=os.getpid(), low_limits=dict(call.low_limits))


async def get_limits(call: ApiCall, _params: NoParams) -> object:
    return call.node.limits()


async def change_limits(call: ApiCall, change: LimitsChange) -> object:
    return call.node.change_limits(change)


async def collect_garbage(call: ApiCall, params: GcParams) -> object:
    return await call.node.gc(params.dry_run)


async def verify_store(call: ApiCall, params: OptionalTaskParams) -> object:
    return await call.node.verify(params.task)


async def drain_node(call: ApiCall, params: DrainParams) -> None:
    """Drain the node, then stop it."""
    is_drained = False

    async def drain(progress: ProgressCallback) -> DrainResult:
        nonlocal is_drained
        result = await call.node.drain(progress, force=params.force, leave=params.leave)
        is_drained = True
        return result

    try:
        await _finish_with_result(
            call.exchange, await _run_with_progress_stream(call.exchange, drain)
        )
    finally:
        if is_drained:  # Even if the client has disconnected.
            call.stop()


async def stop_node(call: ApiCall, params: StopParams) -> None:
    response: dict[str, object] = {"stopping": True}
    if params.report_unreplicated:
        response["unreplicated"] = await call.node.find_unreplicated()
    await call.exchange.respond(200, encode_line(response), [JSON_HEADER])
    call.stop()


# The cluster


async def list_members(call: ApiCall, params: MembersParams) -> object:
    if params.expect is None:
        members = call.node.members()
    else:
        members = await call.node.wait_for_members(params.expect, params.timeout_s)
    return {"members": members, "problems": call.node.list_problems()}


async def get_overview(call: ApiCall, params: OverviewParams) -> object:
    return await call.node.collect_overview(schedulers_only=params.schedulers_only)


async def measure_clock_offsets(call: ApiCall, _params: NoParams) -> object:
    return {"clocks": await call.node.measure_clock_offsets()}


async def check_reachability(call: ApiCall, _params: NoParams) -> object:
    return {"reach": await call.node.check_reachability()}


async def check_paths(call: ApiCall, _params: NoParams) -> object:
    return {"paths": await call.node.check_paths()}


async def get_ring(call: ApiCall, params: OptionalTaskParams) -> object:
    return call.node.describe_ring(params.task)


async def get_policy(call: ApiCall, _params: NoParams) -> object:
    return call.node.cluster_policy()


async def change_policy(call: ApiCall, params: PolicyParams) -> object:
    return await call.node.change_cluster_policy(
        params.encryption, params.admission, params.forget_after_s
    )


async def create_invite(call: ApiCall, params: InviteParams) -> object:
    addresses = [parse_address(text) for text in params.addresses]
    role = InviteRole[params.role.upper()]
    return await call.node.create_invite(
        role, params.ttl_s, addresses, max_uses=params.uses, prefixes=params.write
    )


async def forget_members(call: ApiCall, params: ForgetParams) -> object:
    return await call.node.forget(params.names)


async def revoke_access(call: ApiCall, params: RevokeParams) -> object:
    return await call.node.revoke(params.name, with_nodes=params.with_nodes)


async def recover_cluster(call: ApiCall, params: RecoverParams) -> object:
    if not is_hex_digest(params.root_key):
        raise UsageError(
            "invalid parameter 'root_key': expected 64 hexadecimal digits",
            "send the contents of the recovery key file",
        )
    return await call.node.recover(
        bytes.fromhex(params.root_key),
        trusted=params.trust,
        without=params.without,
        keep_grants=params.keep_grants,
        readmit_revoked=params.readmit_revoked,
        discard_records=params.discard_records,
    )


async def list_transfers(call: ApiCall, _params: NoParams) -> object:
    return await call.node.list_transfers()


async def list_changes(call: ApiCall, _params: NoParams) -> object:
    return await call.node.list_changes()


# Task metadata


async def list_tasks(call: ApiCall, params: ListParams) -> object:
    if params.all:
        after = None if params.after_cid is None else (params.after_cid, params.after_tag)
        page = await call.node.list_cluster_tasks(params.prefix, after)
        return replace(page, tasks=tuple(filter(_is_listed, page.tasks)))
    # Decoding every manifest of a large store would stall the event loop for seconds.
    tasks = filter(_is_listed, await trio.to_thread.run_sync(call.node.list_tasks))
    return {"tasks": [task for task in tasks if task.cid.startswith(params.prefix)]}


def _is_listed(task: ClusterTask | LocalTask) -> bool:
    """Return whether users see `task`. The members of an index count towards the index's size."""
    return task.retention != "indexed" and not task.cid.startswith(INTERNAL_PREFIX)


async def look_up_tasks(call: ApiCall, params: LookupParams) -> object:
    for task_id in params.task_ids:
        if not is_hex_digest(task_id):
            raise UsageError(f"invalid task id: {task_id!r}", "send 64 hexadecimal digits")
    return await call.node.look_up_stored_tasks(params.task_ids)


async def stat_task(call: ApiCall, params: StatParams) -> object:
    return await call.node.stat(params.task, local=params.local, timeout_s=params.timeout_s)


async def resolve_task(call: ApiCall, params: ResolveParams) -> object:
    signed = await call.node.resolve(params.task, local=params.local, timeout_s=params.timeout_s)
    manifest = signed.manifest
    kind = "tree" if manifest.kind == "tree" else "file"
    return ResolveResult(
        manifest.size, manifest.digest, kind, manifest.generation, signed.blob_id.hex()
    )


async def delete_task(call: ApiCall, request: DeleteRequest) -> object:
    return await call.node.delete(request)


async def copy_task(call: ApiCall, params: CopyParams) -> object:
    if params.move:
        parse_writable_cid(params.task.cid)
    request = CopyRequest(
        params.task,
        params.to_cid,
        params.task.tag if params.to_tag is None else params.to_tag,
        replace=params.replace,
        move=params.move,
        timeout_s=params.timeout_s,
    )
    return await call.node.copy(request)


async def roll_back_task(call: ApiCall, params: RollbackParams) -> object:
    return await call.node.rollback(params.task, timeout_s=params.timeout_s)


async def get_history(call: ApiCall, params: HistoryParams) -> object:
    return await call.node.history(params.task, timeout_s=params.timeout_s)


async def diagnose_task(call: ApiCall, task: TaskQuery) -> object:
    return await call.node.diagnose_availability(task)


async def wait_for_version(call: ApiCall, params: NextVersionParams) -> object:
    return await call.node.wait_for_version(params.task, params.after, timeout_s=params.timeout_s)


async def push_task(call: ApiCall, request: PushRequest) -> None:
    result = await _run_with_progress_stream(
        call.exchange, lambda progress: call.node.push(request, progress=progress)
    )
    await _finish_with_result(call.exchange, result)


async def claim_task(call: ApiCall, params: ClaimParams) -> None:
    """Respond that the task exists, or let the client create it until it disconnects."""

    async def hold_claim(if_digest: str | None) -> None:
        await call.exchange.write(
            encode_line({"result": {"exists": False, "if_digest": if_digest}})
        )
        await trio.sleep_forever()

    wait = partial(call.node.create_once, params.task, hold_claim, timeout_s=params.timeout_s)
    warning = await _run_with_progress_stream(
        call.exchange, lambda progress: wait(progress=progress)
    )
    await _finish_with_result(call.exchange, {"exists": True, "warning": warning})


async def list_files(call: ApiCall, params: ListFilesParams) -> object:
    async with call.node.open_reader(
        params.task, prefetch=False, may_evict=False, timeout_s=params.timeout_s
    ) as reader:
        return {"files": await reader.list_files()}


async def list_followed(call: ApiCall, _params: NoParams) -> object:
    return {"tasks": call.node.subscriptions.list_subscriptions()}


async def follow_task(call: ApiCall, task: TaskQuery) -> object:
    return await call.node.subscriptions.subscribe(task)


async def unfollow_task(call: ApiCall, task: TaskQuery) -> object:
    await call.node.subscriptions.unsubscribe(task)
    return {"cid": task.cid, "tag": task.tag}


async def pin_task(call: ApiCall, task: TaskQuery) -> object:
    await call.node.pin(task, True)
    return {"cid": task.cid, "tag": task.tag, "pinned": True}


async def unpin_task(call: ApiCall, task: TaskQuery) -> object:
    await call.node.pin(task, False)
    return {"cid": task.cid, "tag": task.tag, "pinned": False}


# Task content


async def import_task(call: ApiCall, parse: ParamsParser[ImportRequest]) -> object:
    """Import the request body, or the file descriptor that was sent with a JSON body."""
    exchange, node = call.exchange, call.node
    headers, query = exchange.request.headers, exchange.request.query
    if headers.get("content-type", "").partition(";")[0].strip() == OCTET_STREAM_MEDIA_TYPE:
        request = parse(query)
        size = parse_uint(headers.get("content-length"))
        is_small = size is not None and size <= MAX_SMALL_IMPORT_BYTES and not request.is_tree

        async def import_body(progress: ProgressCallback | None) -> ImportResult:
            if is_small:
                data = await exchange.read_body(MAX_SMALL_IMPORT_BYTES)
                return await node.import_file(request, data, progress=progress)
            async with aclosing(exchange.iter_body()) as body:
                return await node.import_file(request, body, progress=progress)

        if headers.get("accept") == JSON_HEADER[1]:
            return await import_body(None)
        await exchange.send_continue()
        await _finish_with_result(exchange, await _run_with_progress_stream(exchange, import_body))
        return None
    request = parse(query | decode_json_object(await exchange.read_body()))
    if not call.is_admin:
        # A user could write to a linked file after other users have come to rely on it.
        request = replace(request, link=False)
    async with _open_received_file(exchange, request.path) as file:
        if file is None:
            raise UsageError(
                "cannot import: the request has no content",
                f"send a body of type {OCTET_STREAM_MEDIA_TYPE}, or pass a file descriptor",
            )
        result = await _run_with_progress_stream(
            exchange, lambda progress: node.import_file(request, file, progress=progress)
        )
    await _finish_with_result(exchange, result)
    return None


async def import_batch(call: ApiCall, parse: ParamsParser[ImportRequest]) -> None:
    """Import small files. Each entry is a JSON line followed by `bytes` bytes of content."""
    exchange = call.exchange
    body, offset = await exchange.read_body(MAX_BATCH_BYTES), 0
    requests, contents = list[ImportRequest](), list[bytes]()
    while offset < len(body):
        line_end = body.find(b"\n", offset) + 1 or len(body)
        values = decode_json_object(body[offset:line_end])
        offset = line_end + parse_param("bytes", values.pop("bytes", None), IntRangeParser(0))
        if offset > len(body):
            raise UsageError("invalid batch: the last entry is truncated")
        _check_batch_size(len(requests) + 1)
        requests.append(parse(values))
        contents.append(body[line_end:offset])
    await exchange.start_response(200, [NDJSON_HEADER], is_ndjson=True)
    writer = BatchResultWriter(exchange.write)
    await writer.run(partial(call.node.import_files, requests, contents=contents))
    await _finish_with_result(exchange, {"entries": writer.count, "failed": writer.failed})


async def fetch_task(call: ApiCall, request: FetchRequest) -> None:
    """Respond with a file descriptor for the content, followed by one for each segment.

    If the store is full, the content is written to the file that the client passed instead. If
    the result is not verified yet, it is followed by a second result or an error.
    """
    exchange = call.exchange
    if not call.is_admin or exchange.request.user != os.geteuid():
        # Other users must not end up with our files, even if they have our uid in a container.
        request = replace(request, output_device=None, link=False)
    with ExitStack() as stack:
        async with _open_received_file(exchange, None) as fallback_file:

            async def open_export(progress: ProgressCallback) -> ExportHandle:
                export = await call.node.open_export(request, fallback_file, progress=progress)
                if export.file is not fallback_file:
                    stack.callback(export.file.close)
                return export

            export = await _run_with_progress_stream(exchange, open_export)
        used_fallback = export.file is fallback_file
        files = (
            export.file.list_files() if isinstance(export.file, SegmentedFile) else [export.file]
        )
        fds = (
            []
            if used_fallback
            else [stack.enter_context(_borrow_or_copy_fd(file)) for file in files]
        )
        line = encode_line({"result": export.result, "used_fallback": used_fallback})
        await exchange.write(line, fds=fds)
        if export.verify is not None:
            await export.verify()
            await exchange.write(encode_line({"result": {"is_verified": True}}))
    await exchange.finish()


async def fetch_batch(call: ApiCall, parse: ParamsParser[FetchRequest]) -> None:
    """Respond with the content of each requested task that is small enough to send inline."""
    exchange = call.exchange
    lines = (await exchange.read_body(MAX_BATCH_BYTES)).splitlines()
    _check_batch_size(len(lines))
    requests = [parse(decode_json_object(line)) for line in lines]
    exports = await call.node.export_inline(requests)
    await exchange.start_response(200, [NDJSON_HEADER], is_ndjson=True)
    for index, (data, result) in exports.items():
        line = encode_line({"entry": index, "bytes": len(data), "result": result})
        await exchange.write(line + data)
    await _finish_with_result(exchange, {"entries": len(exports)})


async def get_content(call: ApiCall, params: ContentParams) -> None:
    """Stream the content of a task, verifying each piece before it is sent."""
    exchange, task, timeout_s = call.exchange, params.task, params.timeout_s
    if params.resumable:
        exchange.mark_resumable()
    with trio.move_on_after(math.inf if timeout_s is None else timeout_s) as scope:
        async with call.node.open_reader(
            task,
            path=params.path,
            prefetch=not params.sparse,
            local=params.local,
            timeout_s=timeout_s,
        ) as reader:
            headers, etag = exchange.request.headers, _format_etag(reader)
            if headers.get("if-match") not in (None, etag):
                raise Conflict(
                    f"cannot read {task.cid!r}: it was replaced during the read",
                    "read it again from the start, or pass the blob_id of the first response",
                )
            if headers.get("accept") == FRAMED_MEDIA_TYPE:
                size_only = params.only_if_cached and not reader.is_cached
                await _send_framed_content(exchange, reader, size_only=size_only)
            else:
                content_type = ("content-type", _MEDIA_TYPES[reader.kind])
                await send_content(
                    exchange,
                    reader.size,
                    etag,
                    [
                        content_type,
                        _build_content_disposition(params.path or task.cid, reader.kind),
                    ],
                    lambda start, stop: aclosing(reader.iter_chunks(start, stop)),
                )
    if scope.cancelled_caught:
        raise TimedOut(f"cannot read {task.cid!r}: timed out after {timeout_s:g} s")


def _check_batch_size(entries: int) -> None:
    if entries > MAX_BATCH_ENTRIES:
        raise UsageError(f"invalid batch: more than {MAX_BATCH_ENTRIES} entries")


async def _run_with_progress_stream(
    exchange: Exchange, operation: Callable[[ProgressCallback], Awaitable[T]]
) -> T:
    """Start an NDJSON response and write the progress of `operation` to it."""
    await exchange.start_response(200, [NDJSON_HEADER], is_ndjson=True)
    return await ProgressWriter(exchange.write).run(operation)


async def _finish_with_result(exchange: Exchange, result: object) -> None:
    """Finish an NDJSON response with a `result` line."""
    await exchange.finish(encode_line({"result": result}))


@asynccontextmanager
async def _open_received_file(
    exchange: Exchange, display_path: PurePath | None
) -> AsyncIterator[OsFile | None]:
    """Yield the file whose descriptor was sent with the request, or None.

    Exit the block before finishing the response, so that the client can unmount the disk as soon as
    its command returns. All calls on the file run in threads, because a user-controlled file system
    can block them indefinitely.
    """
    fd = exchange.take_fd()
    if fd is None:
        yield None
        return
    file = OsFile(fd, display_path or PurePath("the file"))
    try:
        file_stat = await trio.to_thread.run_sync(
            file.stat, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
        )
        if file_stat.kind != "file":
            raise UsageError(
                "invalid file descriptor: not a regular file",
                "send the content in the request body instead",
            )
        yield file
    finally:
        await close_in_thread(file.close)


@contextmanager
def _borrow_or_copy_fd(file: DiskFile) -> Iterator[int]:
    """Yield the descriptor of `file`, or of a memfd copy if `file` has no descriptor."""
    if (fd := file.fileno()) is not None:
        yield fd
        return
    with closing(OsFile(create_memory_file(), PurePath("content"))) as copy:
        copy.write_at(0, file.read_at(0, file.size()))
        yield copy.fileno()


async def _send_framed_content(exchange: Exchange, reader: TaskReader, *, size_only: bool) -> None:
    """Send content in frames, so that an error can still be reported after the first byte.

    Each frame is a line `{"bytes": N, ...}` followed by N bytes, and the last line holds `result`
    or `error`. If the download stalls, a `waits_for` line names the nodes that it is waiting for.
    """
    start, stop = 0, 0
    if not size_only:
        requested = requested_range(exchange.request, reader.size, _format_etag(reader))
        start, stop = requested or (0, reader.size)
    await exchange.start_response(200, [("content-type", FRAMED_MEDIA_TYPE)], is_ndjson=True)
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
                header = {"bytes": len(chunk), "total": reader.size, "kind": reader.kind}
                async with write_lock:
                    await exchange.write(encode_line(header), chunk)
                sent_bytes += len(chunk)

    await run_with_background(report_stalls, send_frames)
    if sent_bytes != stop - start:
        raise GossipcacheError(f"content truncated after {sent_bytes} of {stop - start} bytes")
    sources = await reader.get_download_sources() if sent_bytes == reader.size else ()
    network_bytes = sum(source.size_bytes for source in sources)
    result = {
        "size": sent_bytes,
        "total": reader.size,
        "digest": reader.digest,
        "version": reader.signed.manifest.generation,
        "blob_id": reader.signed.blob_id.hex(),
        "kind": reader.kind,
        "is_cached": reader.is_cached,
        "sources": sources,
        "resumed_bytes": max(0, sent_bytes - network_bytes),
        "network_bytes": network_bytes,
    }
    await _finish_with_result(exchange, result)


def _build_content_disposition(path: str, kind: str) -> tuple[str, str]:
    """Build the header that makes a browser save the content instead of rendering it (RFC 6266)."""
    name = quote(path.rpartition("/")[2] + (".tar" if kind == "tree" else ""))
    return "content-disposition", f"attachment; filename*=UTF-8''{name}"


def _format_etag(reader: TaskReader) -> str:
    return f'"{reader.digest}"'
