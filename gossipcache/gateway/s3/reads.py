"""Read objects, their parts and their attributes."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

from gossipcache.errors import UsageError
from gossipcache.gateway.objects import SANDBOX_HEADER, ObjectStore
from gossipcache.gateway.paths import PathInfo, PathResolver
from gossipcache.gateway.s3.checksums import Checksum
from gossipcache.gateway.s3.documents import format_element, format_fields
from gossipcache.gateway.s3.listings import parse_page_size
from gossipcache.gateway.s3.metadata import (
    ObjectPart,
    count_parts,
    find_object_checksum,
    find_object_parts,
    select_stored_headers,
)
from gossipcache.gateway.s3.multipart import parse_part_number
from gossipcache.gateway.s3.operations import STORED_HEADERS, S3Error, make_not_implemented_error
from gossipcache.gateway.s3.request import S3Request
from gossipcache.gateway.s3.responses import send_document
from gossipcache.httpd.conditions import check_unchanged, is_modified_since, matches_etag
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.ranges import requested_range, send_range

_NOT_MODIFIED_HEADERS = ("cache-control", "expires", "last-modified")
"""The headers that a 304 response repeats, besides the ETag (RFC 9110, section 15.4.5)."""


class InvalidRange(S3Error):
    """A range that selects no byte. The AWS CRT recognizes an empty object by this error's size."""

    def __init__(self, requested: str, size: int) -> None:
        message = f"invalid range: it selects none of the object's {size} bytes"
        super().__init__(416, "InvalidRange", message, "request a range within the object")
        self._requested, self._size = requested, size

    @property
    def fields(self) -> Mapping[str, object]:
        return {"RangeRequested": self._requested, "ActualObjectSize": self._size}


class InvalidPartNumber(S3Error):
    """A read of a part beyond the last one."""

    def __init__(self, number: int, count: int) -> None:
        hint = f"use a number from 1 to {count}"
        super().__init__(416, "InvalidPartNumber", f"invalid part number: {number}", hint)
        self._number, self._count = number, count

    @property
    def fields(self) -> Mapping[str, object]:
        return {"PartNumberRequested": self._number, "ActualPartCount": self._count}


@dataclass
class ReadHandlers:
    """The handlers of the operations that read an object."""

    objects: ObjectStore
    paths: PathResolver

    async def get_object(self, request: S3Request) -> None:
        """Handle GetObject and HeadObject."""
        exchange = request.exchange
        async with self.paths.open_for_request(exchange.request, request.path) as (info, reader):
            if await respond_if_not_modified(request, info):
                return
            byte_range, content_headers = select_content(request, info)
            headers = [SANDBOX_HEADER, *build_object_headers(request.query, info), *content_headers]
            open_range = None if reader is None else partial(self.objects.stream, reader)
            await send_range(exchange, info.size, info.etag, headers, open_range, byte_range)

    async def get_tagging(self, request: S3Request) -> None:
        await self.paths.stat(request.path)
        await send_document(request, "Tagging", format_element("TagSet"))

    async def get_attributes(self, request: S3Request) -> None:
        wanted = request.headers.get("x-amz-object-attributes", "").replace(" ", "").split(",")
        if wanted == [""]:
            raise UsageError("the request names no attributes", "set x-amz-object-attributes")
        info = await self.paths.stat(request.path)
        if await respond_if_not_modified(request, info):
            return
        checksum = find_object_checksum(info)
        elements = {
            "ETag": format_fields(ETag=info.etag.strip('"')),
            "Checksum": format_element("Checksum", format_checksum(checksum)) if checksum else "",
            "ObjectParts": _format_object_parts(request.headers, info),
            "StorageClass": format_fields(StorageClass="STANDARD"),
            "ObjectSize": format_fields(ObjectSize=info.size),
        }
        request.exchange.response_headers["last-modified"] = info.last_modified
        selected = [element for name, element in elements.items() if name in wanted]
        await send_document(request, "GetObjectAttributesResponse", *selected)


def evaluate_read_conditions(headers: Mapping[str, str], info: PathInfo, prefix: str = "") -> bool:
    """Evaluate the conditional headers of a read request (RFC 9110, section 13.2.2).

    Returns False if the client's copy is up to date, and raises `PreconditionFailed` if
    a precondition fails. `prefix` is prepended to each header name.
    """
    check_unchanged(headers, info.etag, info.modified_at, prefix)
    known = headers.get(f"{prefix}if-none-match")
    if known is not None:
        return not matches_etag(known, info.etag)
    since = headers.get(f"{prefix}if-modified-since")
    return is_modified_since(since, info.modified_at) is not False


def build_object_headers(query: Mapping[str, str], info: PathInfo) -> Headers:
    """Return the response headers that do not depend on the requested range."""
    headers = {"content-type": info.content_type, **select_stored_headers(info.metadata)}
    headers["last-modified"] = info.last_modified
    # A presigned URL can override these response headers.
    for name in STORED_HEADERS:
        text = query.get(f"response-{name}")
        if text:
            headers[name] = text
    return list(headers.items())


def format_checksum(checksum: Checksum | None) -> str:
    """Return the XML elements for an object's checksum and its type."""
    return format_fields(**checksum.fields, ChecksumType=checksum.type) if checksum else ""


async def respond_if_not_modified(request: S3Request, info: PathInfo) -> bool:
    """Send 304 and return True if the client's copy is up to date. Raises `PreconditionFailed`."""
    if evaluate_read_conditions(request.headers, info):
        return False
    headers = build_object_headers(request.query, info)
    repeated = [header for header in headers if header[0] in _NOT_MODIFIED_HEADERS]
    await request.exchange.respond(304, b"", [("etag", info.etag), *repeated])
    return True


def select_content(request: S3Request, info: PathInfo) -> tuple[tuple[int, int] | None, Headers]:
    """Return the range to send, or None for the entire object, and the headers that describe it."""
    headers: list[tuple[str, str]] = []
    object_checksum = find_object_checksum(info)
    number = parse_requested_part(request)
    if number is not None:
        part = _find_part(info, number)
        byte_range = (part.start, part.stop) if info.size else None
        checksum = part.checksum
        count = count_parts(info)
        if count:
            headers.append(("x-amz-mp-parts-count", str(count)))
    else:
        byte_range = requested_range(request.exchange.request, info.size, info.etag)
        # Clients compare the checksum with the bytes that they receive.
        checksum = object_checksum if byte_range is None else None
    if byte_range is not None and byte_range[0] == byte_range[1]:
        request.exchange.response_headers["content-range"] = f"bytes */{info.size}"
        raise InvalidRange(request.headers.get("range", ""), info.size)
    if checksum and object_checksum and "x-amz-checksum-mode" in request.headers:
        headers += [checksum.header, ("x-amz-checksum-type", object_checksum.type)]
    return byte_range, headers


def parse_requested_part(request: S3Request) -> int | None:
    """Return the number of the part that a read asks for, if any."""
    if "partNumber" not in request.query:
        return None
    if "range" in request.headers:
        raise UsageError("cannot read both a range and a part", "omit Range or partNumber")
    return parse_part_number(request.query["partNumber"])


def _find_part(info: PathInfo, number: int) -> ObjectPart:
    """Return a part by its position. An object that was stored in one request has one part."""
    parts: list[ObjectPart] | None
    if count_parts(info) is None:
        parts = [ObjectPart(0, info.size, find_object_checksum(info))]
    else:
        parts = find_object_parts(info)
    if parts is None:
        raise make_not_implemented_error("'partNumber' on an object with so many part sizes")
    if number > len(parts):
        raise InvalidPartNumber(number, len(parts))
    return parts[number - 1]


def _format_object_parts(headers: Mapping[str, str], info: PathInfo) -> str:
    count = count_parts(info)
    if count is None:
        return ""
    parts = find_object_parts(info)
    if parts is None:
        return format_element("ObjectParts", format_fields(PartsCount=count))
    after = int(headers.get("x-amz-part-number-marker", 0))
    limit = parse_page_size(headers, "x-amz-max-parts")
    page = parts[after : after + limit]
    fields = format_fields(
        PartsCount=count,
        PartNumberMarker=after,
        NextPartNumberMarker=after + len(page),
        MaxParts=limit,
        IsTruncated=str(bool(page) and after + len(page) < count).lower(),
    )
    rows = [
        format_element(
            "Part",
            format_fields(PartNumber=number, Size=part.stop - part.start),
            format_fields(**part.checksum.fields) if part.checksum else "",
        )
        for number, part in enumerate(page, after + 1)
    ]
    return format_element("ObjectParts", fields, *rows)
