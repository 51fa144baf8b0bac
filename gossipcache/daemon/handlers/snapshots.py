"""The handlers that open a snapshot, and that read the files which it has not found stored."""

import os

from msgspec.structs import replace

from gossipcache import requests
from gossipcache.daemon.handlers.call import ApiCall
from gossipcache.daemon.handlers.progress_stream import finish_with_result
from gossipcache.daemon.handlers.reads import decode_batch, start_batch_response
from gossipcache.httpd.ndjson import NDJSON_HEADER, encode_line


async def open_snapshot(call: ApiCall, request: requests.SnapshotRequest) -> None:
    """Respond with the result, and a descriptor for the table."""
    exchange, services = call.exchange, call.node.services
    async with (
        services.inspector.guard_read(request.task, is_needed=True),
        call.node.open_reader(
            request.task, path=request.path, prefetch=False, timeout_s=request.timeout_s
        ) as reader,
    ):
        result, descriptor = await call.snapshots.open(reader)
    try:
        if call.is_admin:
            result = replace(result, store_path=str(services.store.files.directory))
        await exchange.start_response(200, [NDJSON_HEADER], is_ndjson=True)
        await exchange.write(encode_line({"result": result}), fds=[descriptor])
    finally:
        os.close(descriptor)
    await exchange.finish()


async def read_snapshot(call: ApiCall, request: requests.SnapshotReadRequest) -> None:
    """Respond like `read_batch`, and note in the table what the store has gained."""
    exchange, services = call.exchange, call.node.services
    table = call.snapshots.get(request.table)
    rows = table.get_rows(map(str, await decode_batch(exchange)))
    services.resolver.remember(table.source.version)
    await services.batch_reader.read_version(
        table.source.version.signed,
        list(map(table.build_query, rows)),
        await start_batch_response(exchange),
        timeout_s=request.timeout_s,
    )
    await table.update_places(rows)
    await finish_with_result(exchange, {"warnings": list(exchange.warnings)})
