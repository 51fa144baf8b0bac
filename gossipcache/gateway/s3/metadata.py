"""The metadata of S3 objects: their headers, their checksum and the layout of their parts.

All of it is stored in the manifest, so it follows the content through `cp`, `mv` and `rollback`.
Any member can publish a manifest, so nothing in it is assumed to be well-formed.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, groupby
from typing import NamedTuple

from gossipcache.gateway.paths import PathInfo, build_metadata
from gossipcache.gateway.s3.checksums import CHECKSUM_HEADERS, Checksum, find_checksums
from gossipcache.gateway.s3.operations import METADATA_HEADER_PATTERN, STORED_HEADERS
from gossipcache.protocol.manifest import MAX_METADATA_BYTES
from gossipcache.requests import Metadata

MAX_PARTS = 10_000
UPLOAD_ID_KEY = "s3-upload-id"
"""The multipart upload that created the object."""
PART_SIZES_KEY = "s3-part-sizes"
"""Run-length encoded, as in `8388608*12,4096*1`."""
PART_CHECKSUMS_KEY = "s3-part-checksums"
"""Separated by commas. The algorithm is that of the object's checksum."""
_RUN_PATTERN = re.compile(r"([0-9]{1,19})\*([0-9]{1,5})")


class ObjectPart(NamedTuple):
    """The byte range that one part of a multipart upload occupies in the object."""

    start: int
    stop: int
    checksum: Checksum | None


def select_stored_headers(headers: Mapping[str, str]) -> dict[str, str]:
    return {
        name: text
        for name, text in headers.items()
        if name in STORED_HEADERS or METADATA_HEADER_PATTERN.fullmatch(name)
    }


def extract_metadata(headers: Mapping[str, str]) -> Metadata:
    """Return the headers to store with a new object."""
    stored = select_stored_headers(headers)
    codings = stored.pop("content-encoding", "").split(",")
    coding = ",".join(item for item in codings if item.strip() not in ("", "aws-chunked"))
    if coding:
        stored["content-encoding"] = coding.strip()
    return build_metadata(stored)


def check_space_for_checksums(metadata: Metadata, checksums: Iterable[Checksum]) -> None:
    """Raise `UsageError` unless checksums of this size can be added to `metadata`."""
    build_metadata(dict(metadata) | dict(checksum.header for checksum in checksums))


def select_content_metadata(source: PathInfo) -> Metadata:
    """Return the entries that describe an object's content, and so apply to its copies too."""
    names = (*CHECKSUM_HEADERS, PART_SIZES_KEY, PART_CHECKSUMS_KEY)
    return tuple((name, source.metadata[name]) for name in names if name in source.metadata)


def extend_metadata(metadata: Metadata, entries: Iterable[tuple[str, str]]) -> Metadata:
    """Append those `entries` for which the manifest has space, preferring the first ones."""
    free_bytes = MAX_METADATA_BYTES - sum(len("".join(entry).encode()) for entry in metadata)
    for entry in entries:
        size = len("".join(entry).encode())
        if size <= free_bytes:
            metadata, free_bytes = (*metadata, entry), free_bytes - size
    return metadata


def find_object_checksum(info: PathInfo) -> Checksum | None:
    return next(iter(find_checksums(info.metadata)), None)


def format_part_sizes(sizes: Sequence[int]) -> str:
    return ",".join(f"{size}*{len(list(run))}" for size, run in groupby(sizes))


def count_parts(info: PathInfo) -> int | None:
    """Return the number of parts of an object, or None if it was not a multipart upload."""
    count = int(info.etag.strip('"').partition("-")[2] or 0)
    # The ETag of a file from another interface ends in "-1" too.
    if count == 1 and PART_SIZES_KEY not in info.metadata:
        return None
    return count or None


def find_object_parts(info: PathInfo) -> list[ObjectPart] | None:
    """Return the parts of a multipart object, or None if their sizes are not recorded."""
    sizes: list[int] = []
    for text in info.metadata.get(PART_SIZES_KEY, "").split(","):
        run = _RUN_PATTERN.fullmatch(text)
        if run is None or len(sizes) + int(run[2]) > MAX_PARTS:
            return None
        sizes += [int(run[1])] * int(run[2])
    if (len(sizes), sum(sizes)) != (count_parts(info), info.size):
        return None
    checksums: Sequence[Checksum | None] = [None] * len(sizes)
    values = info.metadata.get(PART_CHECKSUMS_KEY, "").split(",")
    checksum = find_object_checksum(info)
    if checksum and len(values) == len(sizes) and all(values):
        checksums = [Checksum(checksum.algorithm, value) for value in values]
    return [
        ObjectPart(stop - size, stop, checksum)
        for size, stop, checksum in zip(sizes, accumulate(sizes), checksums, strict=True)
    ]
