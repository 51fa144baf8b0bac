"""Paginate and format the listings of buckets, objects, uploads and parts."""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from urllib.parse import quote

from gossipcache.gateway.paths import PathInfo
from gossipcache.gateway.s3.documents import (
    escape_text,
    format_element,
    format_fields,
    format_timestamp,
)
from gossipcache.gateway.s3.operations import S3Error
from gossipcache.httpd.exchange import parse_uint

MAX_KEYS_PER_REQUEST = 1000
"""The limit for one page of a listing, and for one DeleteObjects request."""


async def read_page[T](items: AsyncGenerator[T], limit: int) -> tuple[list[T], bool]:
    """Return up to `limit` items, and whether a further page follows."""
    page: list[T] = []
    async with aclosing(items):
        async for item in items:
            if len(page) == limit:
                return page, limit > 0
            page.append(item)
    return page, False


def parse_page_size(query: Mapping[str, str], name: str, limit: int = MAX_KEYS_PER_REQUEST) -> int:
    size = parse_uint(query.get(name, str(limit)))
    if size is None:
        raise S3Error(400, "InvalidArgument", f"invalid {name}: {query[name]!r}")
    return min(size, limit)


def get_key_encoder(query: Mapping[str, str]) -> Callable[[str], str]:
    return quote if query.get("encoding-type") == "url" else str


def encode_continuation_token(key: str) -> str:
    """Encode `key` as unpadded base64url, which needs no escaping in URLs or XML."""
    return urlsafe_b64encode(key.encode()).decode().rstrip("=")


def decode_continuation_token(token: str) -> str:
    try:
        return urlsafe_b64decode(token + "=" * (-len(token) % 4)).decode()
    except ValueError as error:
        raise S3Error(400, "InvalidArgument", "invalid continuation token") from error


def format_entry(key: str, info: PathInfo, owner: str = "") -> str:
    if info.is_directory:
        return format_element("CommonPrefixes", format_fields(Prefix=key))
    return (
        f"<Contents><Key>{escape_text(key)}</Key>{format_attributes(info)}"
        f"<StorageClass>STANDARD</StorageClass>{owner}</Contents>"
    )


def format_attributes(info: PathInfo) -> str:
    modified = format_timestamp(info.modified_at)
    return format_fields(LastModified=modified, ETag=info.etag, Size=info.size)
