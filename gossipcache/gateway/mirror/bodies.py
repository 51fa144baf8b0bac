"""Read the body of an origin's response, without waiting for ever if it trickles."""

from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress

import trio
lazy import httpx2

READ_TIMEOUT_S = 30.0
MIN_BYTES_PER_READ_TIMEOUT = 32 * 1024
CHUNK_BYTES = 2**20
CHUNK_TIMEOUT_S = 0.05
"""A slow download yields smaller chunks, at this interval."""
MAX_ERROR_BYTES = 64 * 1024
ERROR_BODY_TIMEOUT_S = 2.0


async def read_error_body(response: httpx2.Response) -> bytes:
    """Close a response, and return as much of its body as arrives promptly."""
    body = b""
    async with aclosing(response), aclosing(response.aiter_raw()) as parts:
        # The status is what counts, so a broken body is no error of its own.
        with trio.move_on_after(ERROR_BODY_TIMEOUT_S), suppress(httpx2.RequestError):
            async for part in parts:
                body += part
                if len(body) >= MAX_ERROR_BYTES:
                    break
    return body


async def iter_body(response: httpx2.Response) -> AsyncGenerator[bytes]:
    """Yield a body in chunks, because each costs a thread switch. Time out if it trickles."""
    pending: list[bytes] = []
    size_bytes, flush_at = 0, 0.0
    recent_bytes, waited_s, waiting_since = 0, 0.0, trio.current_time()
    failure = None
    try:
        async with aclosing(response.aiter_raw()) as parts:
            async for part in parts:
                pending.append(part)
                size_bytes += len(part)
                recent_bytes += len(part)
                waited_s += trio.current_time() - waiting_since
                if recent_bytes >= MIN_BYTES_PER_READ_TIMEOUT:
                    recent_bytes, waited_s = 0, 0.0
                elif waited_s > READ_TIMEOUT_S:
                    raise httpx2.ReadTimeout("")
                if size_bytes >= CHUNK_BYTES or trio.current_time() >= flush_at:
                    yield b"".join(pending)  # noqa: ASYNC119 (no cancel scope)
                    pending, size_bytes, flush_at = [], 0, trio.current_time() + CHUNK_TIMEOUT_S
                waiting_since = trio.current_time()
    except httpx2.RequestError as error:
        failure = error  # What has arrived need not be fetched again.
    if pending:
        yield b"".join(pending)
    if failure is not None:
        raise failure
