"""Conditional requests (RFC 9110, section 13)."""

from collections.abc import Mapping
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz

from gossipcache.errors import PreconditionFailed, UsageError


def check_unchanged(
    headers: Mapping[str, str], etag: str = "", modified_at: float | None = None, prefix: str = ""
) -> None:
    """Raise `PreconditionFailed` unless `If-Match`, or else `If-Unmodified-Since`, holds.

    A resource without an ETag or a Unix time of modification fails the condition that needs it.
    `prefix` is prepended to each header name.
    """
    wanted, since = headers.get(f"{prefix}if-match"), headers.get(f"{prefix}if-unmodified-since")
    if wanted is not None:
        has_changed = not matches_etag(wanted, etag)
    elif since is not None and modified_at is None:
        raise PreconditionFailed(
            "cannot check If-Unmodified-Since: the time of the last change is not known",
            "omit the header, or use If-Match",
        )
    else:
        has_changed = bool(is_modified_since(since, modified_at or 0))
    if has_changed:
        raise PreconditionFailed("precondition failed: the content has changed")


def matches_etag(header: str | None, etag: str | None) -> bool:
    """Return whether an `If-Match` or `If-None-Match` header matches `etag`.

    The result is False if either is None. Quotes are optional because some clients omit them.
    """
    if header is None or etag is None:
        return False
    etags = [item.strip().removeprefix("W/").strip('"') for item in header.split(",")]
    return "*" in etags or etag.strip('"') in etags


def is_modified_since(header: str | None, modified_at: float) -> bool | None:
    """Return whether a Unix time is after the date in `header`, or None without a header.

    Raises `UsageError` if the date is invalid, because ignoring it would make the request
    unconditional.
    """
    if header is None:
        return None
    with suppress(ValueError, OverflowError):
        date = parsedate_tz(header)
        if date is not None:
            return modified_at > mktime_tz(date)
    raise UsageError(f"invalid date: {header!r}", "use the form Sun, 06 Nov 1994 08:49:37 GMT")
