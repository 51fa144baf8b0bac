"""Respond in NDJSON: `progress` lines, then one `result` or `error` line."""

from collections.abc import Awaitable, Callable

from gossipcache.daemon.handlers.call import ApiCall
from gossipcache.httpd.exchange import Exchange
from gossipcache.httpd.ndjson import NDJSON_HEADER, ProgressWriter, encode_line
from gossipcache.model.results import ProgressCallback


async def stream_operation(
    call: ApiCall, operation: Callable[[ProgressCallback], Awaitable[object]]
) -> None:
    """Respond in NDJSON with the progress of `operation`, and then with its result."""
    result = await run_with_progress_stream(call.exchange, operation)
    await finish_with_result(call.exchange, call.node.name_offline_machines(result))


async def run_with_progress_stream[T](
    exchange: Exchange, operation: Callable[[ProgressCallback], Awaitable[T]]
) -> T:
    """Start an NDJSON response and write the progress of `operation` to it."""
    await exchange.start_response(200, [NDJSON_HEADER], is_ndjson=True)
    return await ProgressWriter(exchange.write).run(operation)


async def finish_with_result(exchange: Exchange, result: object) -> None:
    """Finish an NDJSON response with a `result` line."""
    await exchange.finish(encode_line({"result": result}))
