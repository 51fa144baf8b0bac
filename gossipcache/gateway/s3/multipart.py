"""The state of S3 multipart uploads.

An upload and each of its parts are internal tasks, so its requests can go to different nodes, and
an abandoned upload expires. The upload's task is empty and holds its `UploadOptions`.
"""

import hashlib
import re
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import NamedTuple

import trio
from msgspec.structs import replace

from gossipcache.errors import EntryNotFound, GossipcacheError
from gossipcache.gateway.objects import ObjectStore
from gossipcache.gateway.paths import PathInfo
from gossipcache.gateway.s3.checksums import CHECKSUM_ALGORITHMS, get_checksum_header
from gossipcache.gateway.s3.metadata import MAX_PARTS, select_stored_headers
from gossipcache.gateway.s3.operations import S3Error, validate_part_entry
from gossipcache.httpd.exchange import parse_uint
from gossipcache.model.ids import PART_PREFIX, UPLOAD_PREFIX
from gossipcache.node.commands.lister import MAX_CODE_POINT
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.requests import ImportRequest, Metadata, TaskQuery
from gossipcache.system.concurrency import for_each_concurrent, map_concurrent
from gossipcache.system.filesystem import Buffer

UPLOAD_TTL_S = 86_400.0
MIN_PART_BYTES = 5 * 2**20
"""The minimum size of every part but the last, as in S3."""
MAX_CONCURRENT_PARTS = 32
_HEX_128_PATTERN = re.compile(r"[0-9a-f]{32}")


class NoSuchUpload(S3Error):
    """The upload is not in progress."""

    def __init__(self) -> None:
        message = "no such upload: it was completed, was aborted or has expired"
        super().__init__(404, "NoSuchUpload", message, "start a new upload")


class UploadOptions(NamedTuple):
    """What CreateMultipartUpload has specified for the object."""

    metadata: Metadata
    checksum_algorithm: str | None
    checksum_type: str | None

    @property
    def checksum_headers(self) -> Metadata:
        headers = {
            "x-amz-checksum-algorithm": self.checksum_algorithm,
            "x-amz-checksum-type": self.checksum_type,
        }
        return tuple((name, text) for name, text in headers.items() if text is not None)


class MultipartUpload:
    """A handle to the upload `upload_id` of the object at `path`, which may not exist."""

    def __init__(self, objects: ObjectStore, path: str, upload_id: str) -> None:
        if not _HEX_128_PATTERN.fullmatch(upload_id):
            raise NoSuchUpload
        self.path = path
        self.upload_id = upload_id
        self._objects = objects
        self._query = TaskQuery(UPLOAD_PREFIX + path, upload_id)
        self._part_cid = f"{PART_PREFIX}{path}/{upload_id}"

    async def create(self, options: UploadOptions) -> None:
        request = _build_request(self._query.cid, self.upload_id)
        metadata = (*options.metadata, *options.checksum_headers)
        await self._objects.put(replace(request, metadata=metadata), b"")

    async def read_options(self) -> UploadOptions:
        """Return the upload's options. Raise `NoSuchUpload` unless it is in progress."""
        signed = await self._objects.find(self._query)
        if signed is None:
            raise NoSuchUpload
        stored = dict(signed.manifest.metadata)
        algorithm = stored.get("x-amz-checksum-algorithm")
        return UploadOptions(
            tuple(select_stored_headers(stored).items()),
            algorithm if algorithm in CHECKSUM_ALGORITHMS else None,
            stored.get("x-amz-checksum-type"),
        )

    async def delete(self) -> None:
        """Delete the upload, and then as many of its parts as possible. The rest will expire."""
        await self._objects.delete(self._query)

        async def delete_part(tag: str) -> None:
            with suppress(GossipcacheError):
                await self._objects.delete(TaskQuery(self._part_cid, tag))

        with suppress(GossipcacheError):
            tags = [task.tag async for task in self._objects.iter_tasks(self._part_cid)]
            await for_each_concurrent(tags, delete_part, limit=MAX_CONCURRENT_PARTS)

    def build_part_request(self, part_number: str) -> ImportRequest:
        """Return the request that stores a part, replacing any with the same number."""
        return _build_request(self._part_cid, _format_part_tag(parse_part_number(part_number)))

    async def iter_parts(self, after: int) -> AsyncGenerator[tuple[int, PathInfo]]:
        """Yield the parts whose number is greater than `after`, in order."""
        cursor = (self._part_cid, _format_part_tag(after))
        async with aclosing(self._objects.iter_tasks(self._part_cid, cursor)) as tasks:
            async for task in tasks:
                number = parse_uint(task.tag)
                if number:
                    yield number, PathInfo.from_task(task)  # noqa: ASYNC119 (no cancel scope)

    async def stat_parts(self, numbers: Sequence[int]) -> list[tuple[int, PathInfo]]:
        """Return those of the parts that exist with their metadata, which a listing lacks."""
        found = zip(numbers, await self._find_manifests(numbers), strict=True)
        return [(number, PathInfo.from_manifest(signed)) for number, signed in found if signed]

    async def _find_manifests(self, numbers: Sequence[int]) -> list[SignedManifest | None]:
        queries = [TaskQuery(self._part_cid, _format_part_tag(number)) for number in numbers]
        return await map_concurrent(queries, self._objects.find, limit=MAX_CONCURRENT_PARTS)

    async def find_parts(self, records: Sequence[Mapping[str, str]]) -> list[Manifest]:
        """Return the parts that the `Part` elements of CompleteMultipartUpload refer to."""
        numbers = [parse_part_number(record.get("PartNumber", "").strip()) for record in records]
        if not numbers or numbers != sorted(set(numbers)):
            raise S3Error(400, "InvalidPartOrder", "the parts are not in ascending order")
        found = await self._find_manifests(numbers)
        parts = []
        for number, record, signed in zip(numbers, records, found, strict=True):
            validate_part_entry(record)
            if signed is None or not _matches_part(record, signed.manifest):
                raise _make_invalid_part_error(number)
            parts.append(signed.manifest)
        for number, part in zip(numbers, parts[:-1], strict=False):
            if part.size < MIN_PART_BYTES:
                message = f"cannot complete the upload: part {number} has only {part.size} bytes"
                hint = f"send at least {MIN_PART_BYTES} bytes in every part but the last"
                raise S3Error(400, "EntityTooSmall", message, hint)
        return parts

    @trio.as_safe_channel
    async def iter_content(self, parts: Sequence[Manifest]) -> AsyncGenerator[Buffer]:
        """Yield the content of `parts`, and then check that the upload has not been aborted.

        Use it with `async with`. The generator runs in its own task, because it yields inside the
        cancel scope of a reader.
        """
        for part in parts:
            try:
                async with (
                    self._objects.open(TaskQuery(part.cid, part.tag)) as reader,
                    self._objects.stream(reader) as chunks,
                ):
                    if not reader.signed.manifest.is_equivalent(part):
                        raise _make_invalid_part_error(int(part.tag))
                    async for chunk in chunks:
                        yield chunk
            except EntryNotFound as error:
                raise _make_invalid_part_error(int(part.tag)) from error
        await self.read_options()


async def iter_uploads(
    objects: ObjectStore, prefix: str, after: tuple[str, str] | None, delimiter: str
) -> AsyncGenerator[tuple[str, PathInfo]]:
    """Yield the id and path of each upload whose path starts with `prefix`, sorted by path.

    `after` is a path and an optional upload id. Paths that contain `delimiter` after the prefix
    are grouped into one entry with an empty id.
    """
    cursor = None if after is None else (UPLOAD_PREFIX + after[0], after[1] or MAX_CODE_POINT)
    group = "" if after is None else after[0]
    async with aclosing(objects.iter_tasks(UPLOAD_PREFIX + prefix, cursor)) as tasks:
        async for task in tasks:
            path = task.name.removeprefix(UPLOAD_PREFIX)
            end = path.find(delimiter, len(prefix)) if delimiter else -1
            if end < 0:
                yield task.tag, PathInfo(path, task.created_at)  # noqa: ASYNC119 (no cancel scope)
            elif path[: end + len(delimiter)] != group:
                group = path[: end + len(delimiter)]
                yield "", PathInfo(group, task.created_at)  # noqa: ASYNC119 (no cancel scope)


async def delete_uploads(objects: ObjectStore, prefix: str) -> None:
    """Delete as many of the uploads under `prefix` as possible. The rest will expire."""
    with suppress(GossipcacheError):
        for upload_id, info in [found async for found in iter_uploads(objects, prefix, None, "")]:
            with suppress(GossipcacheError):
                await MultipartUpload(objects, info.path, upload_id).delete()


def compute_multipart_etag(records: Sequence[Mapping[str, str]]) -> str:
    """Return the MD5 of the MD5s in `Part` elements, followed by their number, as S3 does."""
    digests = bytes.fromhex("".join(map(_parse_md5, records)))
    return f"{hashlib.md5(digests, usedforsecurity=False).hexdigest()}-{len(records)}"


def _parse_md5(record: Mapping[str, str]) -> str:
    """Return the MD5 in the ETag of a `Part` element, or "" if it is not one."""
    etag = record.get("ETag", "").strip().strip('"')
    return etag if _HEX_128_PATTERN.fullmatch(etag) else ""


def _matches_part(record: Mapping[str, str], part: Manifest) -> bool:
    """Return whether the ETag and the checksums in a `Part` element are those of `part`."""
    stored, md5 = dict(part.metadata), _parse_md5(record)
    if not md5 or md5 != stored.get("etag"):
        return False
    return all(
        record.get(f"Checksum{algorithm}", "").strip()
        in ("", stored.get(get_checksum_header(algorithm)))
        for algorithm in CHECKSUM_ALGORITHMS
    )


def _build_request(cid: str, tag: str) -> ImportRequest:
    return ImportRequest(None, cid, tag, ttl_s=UPLOAD_TTL_S, copies=1, replace=True)


def parse_part_number(text: str) -> int:
    number = parse_uint(text)
    if number is None or not 1 <= number <= MAX_PARTS:
        hint = f"use a number from 1 to {MAX_PARTS}"
        raise S3Error(400, "InvalidArgument", f"invalid part number: {text!r}", hint)
    return number


def _format_part_tag(number: int) -> str:
    return f"{number:05d}"


def _make_invalid_part_error(number: int) -> S3Error:
    message = f"cannot complete the upload: part {number} is missing or does not match"
    return S3Error(400, "InvalidPart", message, "upload the part again")
