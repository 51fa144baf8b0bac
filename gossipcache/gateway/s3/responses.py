"""Send the XML documents and errors of the S3 API."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    IntegrityError,
    NotFound,
    NotPermitted,
    PreconditionFailed,
    UsageError,
)
from gossipcache.gateway.s3.documents import XML_DECLARATION, build_document, format_fields
from gossipcache.gateway.s3.operations import S3Error
from gossipcache.gateway.s3.request import S3Request
from gossipcache.httpd.exchange import Exchange, status_for_error
from gossipcache.system.concurrency import result_or_error

XML_HEADER = ("content-type", "application/xml")
REQUEST_ID_HEADER = "x-amz-request-id"
KEEPALIVE_INTERVAL_S = 10.0


async def send_document(request: S3Request, name: str, *inner: str) -> None:
    await request.exchange.respond(200, build_document(name, *inner), [XML_HEADER])


async def send_slow_document(
    exchange: Exchange, name: str, build_fields: Callable[[], Awaitable[str]]
) -> None:
    """Send the result of an operation that may outlast the client's read timeout.

    Like S3, we start a 200 response and send whitespace while waiting. SDKs expect that such a
    response may end with an error document.
    """
    done = trio.Event()

    async def keep_alive() -> None:
        with suppress(trio.BrokenResourceError):
            while True:
                with trio.move_on_after(KEEPALIVE_INTERVAL_S):
                    await done.wait()
                    return
                if not exchange.response_started:
                    await exchange.start_response(200, [XML_HEADER])
                    await exchange.write(XML_DECLARATION)
                await exchange.write(b" ")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_alive)
        outcome = await result_or_error(build_fields)
        done.set()
    if isinstance(outcome, str):
        status, document = 200, build_document(name, outcome)
    else:
        status, document = build_error_document(exchange, outcome)
    if exchange.response_started:
        await exchange.write(document.removeprefix(XML_DECLARATION))
        await exchange.finish()
    else:
        await exchange.respond(status, document, [XML_HEADER])


def build_error_document(exchange: Exchange, error: GossipcacheError) -> tuple[int, bytes]:
    """Return the HTTP status and the body of an error response."""
    status, fields = format_error(error)
    request_id = format_fields(RequestId=exchange.response_headers.get(REQUEST_ID_HEADER))
    return status, build_document("Error", fields, request_id, namespace="")


def format_error(error: GossipcacheError) -> tuple[int, str]:
    """Return the HTTP status and the XML elements that describe an error."""
    status, name, details = status_for_error(error), "InternalError", ""
    match error:
        case S3Error():
            status, name, details = error.status, error.api_code, format_fields(**error.fields)
        case NotPermitted():
            status, name = 403, "AccessDenied"
        case PreconditionFailed():
            name = "PreconditionFailed"
        case Conflict():
            name = "Conflict"
        case NotFound():
            name = "NoSuchKey"
        case IntegrityError():
            status, name = 400, "BadDigest"
        case UsageError():
            name = "InvalidRequest"
        case _ if status in (429, 503):
            name = "ServiceUnavailable"
    return status, format_fields(Code=name, Message=error) + details
