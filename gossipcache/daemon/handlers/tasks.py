"""The handlers that describe, claim and place tasks, and send the client no content."""

from functools import partial
from itertools import batched
from typing import Any

import trio

from gossipcache import requests
from gossipcache.daemon.handlers.call import ApiCall
from gossipcache.daemon.handlers.progress_stream import finish_with_outcomes, stream_operation
from gossipcache.daemon.handlers.request_body import read_batch_requests
from gossipcache.errors import UsageError
from gossipcache.httpd.exchange import JSON_HEADER
from gossipcache.httpd.ndjson import NDJSON_HEADER, encode_line
from gossipcache.model import results
from gossipcache.model.ids import is_listed
from gossipcache.model.results import ProgressCallback
from gossipcache.node.copies.roles import find_copy_role
from gossipcache.node.names.resolver import get_inner_path
from gossipcache.system.filesystem import list_parent_paths, list_top_names
from gossipcache.transfer.download.manager import DOWNLOAD_LINGER_S

FILES_PER_WRITE = 2**13


async def list_tasks(call: ApiCall, request: requests.ListRequest) -> Any:
    """Serve a `ListRequest`, or the `LocalListRequest` that shares its route."""
    if request.all:
        return await call.node.list_entries(request)
    # Decoding every manifest of a large store would stall the event loop for seconds.
    store_lister = call.node.services.store_lister
    stored = await trio.to_thread.run_sync(store_lister.list_tasks, request.prefix)
    listed = [task for task in stored if is_listed(task.name, task.retention)]
    return {"entries": await store_lister.add_shards(listed)}


async def stat_task(call: ApiCall, request: requests.StatRequest) -> results.StatResult:
    describe = call.node.stat if request.holders else call.node.look_up
    return await describe(request.task, local=request.local, timeout_s=request.timeout_s)


async def resolve_task(call: ApiCall, request: requests.ResolveRequest) -> results.ResolveResult:
    signed = await call.node.resolve(request.task, local=request.local, timeout_s=request.timeout_s)
    manifest, path = signed.manifest, get_inner_path(request.task, signed)
    size, kind = manifest.content_size, "tree" if manifest.kind == "tree" else "file"
    # Reading the listing starts a download, and a running download takes no patch.
    origin = call.node.services.fetcher.find_origin(signed)
    paths: list[bytes] = []
    mask = 0
    if path or (request.top_names and kind == "tree"):
        async with (
            call.node.services.inspector.guard_read(request.task, is_needed=request.fails_fast),
            call.node.open_reader(
                request.task,
                resolved=signed,
                prefetch=False,
                may_evict=False,
                linger_s=DOWNLOAD_LINGER_S if request.linger else 0,
                local=request.local,
                timeout_s=request.timeout_s,
            ) as reader,
        ):
            size, kind = reader.content_size, reader.kind
            if request.top_names and kind == "tree":
                paths = [entry.path for entry in reader.entries]
                mask = reader.directory_masks.get(b"", 0)
    services, role = call.node.services, None
    if request.copy_role:
        me = services.members.node_id
        role = await find_copy_role(services.catalog, services.scheduler_client, signed, {me})
    return results.ResolveResult(
        size=size,
        digest=manifest.digest,
        kind=kind,
        version=manifest.generation,
        blob_id=signed.blob_id.hex(),
        path=path,
        top_names=list_top_names(paths),
        origin=origin,
        parent_paths=list_parent_paths(paths) if paths else (),
        mask=mask,
        copy_role=role,
        is_spread=manifest.is_spread,
    )


async def copy_batch(call: ApiCall, _request: requests.BatchCopyRequest) -> None:
    exchange = call.exchange
    copies = await read_batch_requests(exchange, requests.CopyRequest)
    await exchange.start_response(200, [NDJSON_HEADER], is_ndjson=True)
    await finish_with_outcomes(exchange, await call.node.copy_many(copies))


async def delete_batch(call: ApiCall, request: requests.BatchDeleteRequest) -> None:
    exchange = call.exchange
    deletions = await read_batch_requests(exchange, requests.DeleteRequest)
    if any(item.local or item.record_version is None for item in deletions):
        raise UsageError("invalid batch: an entry has 'local', or lacks 'record_version'")
    if len({item.task.task_id for item in deletions}) < len(deletions):
        raise UsageError("invalid batch: it has a name twice")
    # The response starts only afterwards, because its headers have the warnings.
    outcomes = await call.node.delete_many(deletions, request.timeout_s)
    await exchange.start_response(200, [NDJSON_HEADER], is_ndjson=True)
    await finish_with_outcomes(exchange, outcomes)


async def push_task(
    call: ApiCall, request: requests.PushRequest | requests.BatchPushRequest
) -> None:
    await stream_operation(call, lambda progress: call.node.push(request, progress=progress))


async def claim_task(call: ApiCall, request: requests.ClaimRequest) -> None:
    """Respond that the task exists, or let the client create it until it disconnects."""

    leave_queue = partial(call.node.request_queue.leave, call.exchange.job)

    async def hold_claim(if_digest: str | None) -> None:
        leave_queue()
        await call.exchange.write(encode_line({"result": results.ClaimResult(False, if_digest)}))
        await trio.sleep_forever()

    async def wait(progress: ProgressCallback) -> results.ClaimResult:
        def report_wait(event: results.Progress) -> None:
            leave_queue()
            progress(event)

        warning = await call.node.services.once.create_once(
            request.task, hold_claim, timeout_s=request.timeout_s, progress=report_wait
        )
        return results.ClaimResult(True, warning=warning)

    # A claim ends only after its holder's import, which needs another connection.
    with call.exchange.count_as_paused():
        await stream_operation(call, wait)


async def list_files(
    call: ApiCall, request: requests.FilesRequest
) -> tuple[results.DirectoryFile, ...] | None:
    async with call.node.open_reader(
        request.task, prefetch=False, may_evict=False, timeout_s=request.timeout_s
    ) as reader:
        paths = await reader.list_readable_files() if reader.kind == "tree" else ()
    files = (file for file in paths if not file.path.endswith("/"))
    if len(paths) <= FILES_PER_WRITE:
        return tuple(files)
    # The same document, without holding all of it, or stalling the node while it is encoded.
    await call.exchange.start_response(200, [JSON_HEADER])
    await call.exchange.write(b'{"files":[')
    for number, batch in enumerate(batched(files, FILES_PER_WRITE, strict=False)):
        await call.exchange.write(b"," * bool(number) + encode_line(batch).strip(b"[]\n"))
    await call.exchange.finish(b"]}\n")
    return None


async def locate_file(call: ApiCall, request: requests.LocationRequest) -> results.StoredLocation:
    async with call.node.open_reader(
        request.task,
        path=request.path,
        prefetch=False,
        may_evict=False,
        linger_s=0,
        local=True,
        timeout_s=request.timeout_s,
    ) as reader:
        return await reader.locate_in_store()


async def pin_task(call: ApiCall, request: requests.PinRequest) -> None:
    await stream_operation(call, lambda progress: call.node.pin(request, progress=progress))


async def unpin_task(call: ApiCall, request: requests.UnpinRequest) -> results.UnpinResult:
    await call.node.services.pins.unpin(request.task)
    return results.UnpinResult(request.task.cid, request.task.tag)
