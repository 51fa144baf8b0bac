"""Respond in NDJSON: `progress` lines, then one `result` or `error` line."""

from collections.abc import Awaitable, Callable, Sequence

from gossipcache.daemon.handlers.call import ApiCall
from gossipcache.errors import GossipcacheError
from gossipcache.httpd.exchange import Exchange
from gossipcache.httpd.ndjson import NDJSON_HEADER, ProgressWriter, encode_entry_error, encode_line
from gossipcache.model.results import BatchItemResult, ProgressCallback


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


async def finish_with_outcomes(exchange: Exchange, outcomes: Sequence[BatchItemResult]) -> None:
    """Finish the response to a batch with a line for each entry, and one with their counts."""
    lines, failed = [], 0
    for index, outcome in enumerate(outcomes):
        if isinstance(outcome, GossipcacheError):
            failed += 1
            lines.append(encode_entry_error(index, outcome))
        else:
            lines.append(encode_line({"entry": index, "result": outcome}))
    lines.append(encode_line({"result": {"entries": len(outcomes), "failed": failed}}))
    await exchange.finish(b"".join(lines))
