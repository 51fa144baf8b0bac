"""Read what comes with a request: JSON, a batch, or a file descriptor."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import PurePath
from typing import Any

import trio

from gossipcache.errors import UsageError
from gossipcache.httpd.connection import close_in_thread
from gossipcache.httpd.exchange import Exchange
from gossipcache.requests import MAX_BATCH_ENTRIES, Request
from gossipcache.system.disk import OsFile
from gossipcache.system.real_env import has_user_file

OCTET_STREAM_MEDIA_TYPE = "application/octet-stream"
MAX_BATCH_BYTES = 32 * 2**20


def decode_json_object(data: bytes) -> dict[str, object]:
    """Decode a JSON object, treating empty input as `{}`. Raises `UsageError`."""
    try:
        values = json.loads(data) if data else {}
    except (ValueError, RecursionError) as error:
        raise UsageError("invalid request body: malformed JSON") from error
    if not isinstance(values, dict):
        raise UsageError("invalid request body: expected a JSON object")
    return values


async def read_batch_requests[R: Request[Any]](
    exchange: Exchange, request_type: type[R]
) -> list[R]:
    """Decode a body that has the parameters of one request on each line."""
    lines = (await exchange.read_body(MAX_BATCH_BYTES)).splitlines()
    check_batch_size(len(lines))
    return [request_type.from_parameters(decode_json_object(line)) for line in lines]


def check_batch_size(entries: int) -> None:
    if entries > MAX_BATCH_ENTRIES:
        raise UsageError(f"invalid batch: more than {MAX_BATCH_ENTRIES} entries")


@asynccontextmanager
async def open_received_file(
    exchange: Exchange, display_path: PurePath | None
) -> AsyncIterator[OsFile | None]:
    """Yield the file whose descriptor was sent with the request, or None.

    Exit the block before finishing the response, so that the client can unmount the disk as soon as
    its command returns. All calls on the file run in threads, because a user-controlled file system
    can block them indefinitely. For the same reason, the block uses no thread of the shared pool.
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
        with has_user_file.set(True):
            yield file
    finally:
        await close_in_thread(file.close)


@asynccontextmanager
async def open_required_file(exchange: Exchange) -> AsyncIterator[OsFile]:
    async with open_received_file(exchange, None) as file:
        if file is None:
            exchange.raise_if_fds_lost()
            raise UsageError("invalid request: it has no file descriptor")
        yield file
