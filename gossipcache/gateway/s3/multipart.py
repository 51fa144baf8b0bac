"""The state of S3 multipart uploads.

An upload and each of its parts are internal tasks, so its requests can go to different nodes, and
an abandoned upload expires. The upload's task is empty and holds the object's metadata.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing, suppress

import trio

from gossipcache.errors import GossipcacheError, TaskNotFound
from gossipcache.gateway.objects import UPLOAD_PREFIX, ObjectStore
from gossipcache.gateway.paths import MAX_CODE_POINT, PathInfo
from gossipcache.gateway.s3.operations import S3Error
from gossipcache.httpd.exchange import parse_uint
from gossipcache.model.ids import AUXILIARY_PREFIX
from gossipcache.protocol.manifest import Manifest
from gossipcache.requests import DeleteRequest, ImportRequest, Metadata, TaskQuery
from gossipcache.system.concurrency import for_each_concurrent, map_concurrent
from gossipcache.system.filesystem import Buffer

PART_PREFIX = f"{AUXILIARY_PREFIX}s3-parts/"
"""Followed by the path and the upload id. The tag is the part number, padded so that it sorts."""
UPLOAD_TTL_S = 86_400.0
MAX_PARTS = 10_000
MAX_CONCURRENT_PARTS = 32
_HEX_128_PATTERN = re.compile(r"[0-9a-f]{32}")


class MultipartUpload:
    """A handle to the upload `upload_id` of the object at `path`, which may not exist."""

    def __init__(self, objects: ObjectStore, path: str, upload_id: str) -> None:
        if not _HEX_128_PATTERN.fullmatch(upload_id):
            raise _make_no_such_upload_error()
        self.path = path
        self.upload_id = upload_id
        self._objects = objects
        self._query = TaskQuery(UPLOAD_PREFIX + path, upload_id)
        self._part_cid = f"{PART_PREFIX}{path}/{upload_id}"

    async def create(self, metadata: Metadata) -> None:
        request = _build_request(self._query.cid, self.upload_id)
        await self._objects.put(request._replace(metadata=metadata), b"")

    async def read_metadata(self) -> Metadata:
        """Return the object's metadata. Raise `S3Error` unless the upload is in progress."""
        signed = await self._objects.find(self._query)
        if signed is None:
            raise _make_no_such_upload_error()
        return signed.manifest.metadata

    async def delete(self) -> None:
        """Delete the upload, and then as many of its parts as possible. The rest will expire."""
        await self._objects.delete(DeleteRequest(self._query))

        async def delete_part(tag: str) -> None:
            with suppress(GossipcacheError):
                await self._objects.delete(DeleteRequest(TaskQuery(self._part_cid, tag)))

        with suppress(GossipcacheError):
            tags = [task.tag async for task in self._objects.iter_tasks(self._part_cid)]
            await for_each_concurrent(tags, delete_part, limit=MAX_CONCURRENT_PARTS)

    def build_part_request(self, part_number: str) -> ImportRequest:
        """Return the request that stores a part, replacing any with the same number."""
        return _build_request(self._part_cid, _format_part_tag(_parse_part_number(part_number)))

    async def iter_parts(self, after: int) -> AsyncGenerator[tuple[int, PathInfo], None]:
        """Yield the parts whose number is greater than `after`, in order."""
        cursor = (self._part_cid, _format_part_tag(after))
        async with aclosing(self._objects.iter_tasks(self._part_cid, cursor)) as tasks:
            async for task in tasks:
                if number := parse_uint(task.tag):
                    yield number, PathInfo.from_task(task)  # noqa: ASYNC119 (no cancel scope)

    async def find_parts(self, records: Sequence[Mapping[str, str]]) -> list[Manifest]:
        """Return the parts that the `Part` elements of CompleteMultipartUpload refer to."""
        numbers = [_parse_part_number(record.get("PartNumber", "").strip()) for record in records]
        if not numbers or numbers != sorted(set(numbers)):
            raise S3Error(400, "InvalidPartOrder", "the parts are not in ascending order")
        queries = [TaskQuery(self._part_cid, _format_part_tag(number)) for number in numbers]
        found = await map_concurrent(queries, self._objects.find, limit=MAX_CONCURRENT_PARTS)
        parts = []
        for number, record, signed in zip(numbers, records, found, strict=True):
            etag = record.get("ETag", "").strip().strip('"')
            if signed is None or _get_md5(signed.manifest) != etag or not etag:
                raise _make_invalid_part_error(number)
            parts.append(signed.manifest)
        return parts

    @trio.as_safe_channel
    async def iter_content(self, parts: Sequence[Manifest]) -> AsyncGenerator[Buffer, None]:
        """Yield the content of `parts`, and then check that the upload has not been aborted.

        Use it with `async with`. The generator runs in its own task, because it yields inside the
        cancel scope of a reader.
        """
        for part in parts:
            try:
                async with (
                    self._objects.open(TaskQuery(part.cid, part.tag)) as reader,
                    self._objects.stream(reader, 0, reader.size) as chunks,
                ):
                    if not reader.signed.manifest.is_equivalent(part):
                        raise _make_invalid_part_error(int(part.tag))
                    async for chunk in chunks:
                        yield chunk
            except TaskNotFound as error:
                raise _make_invalid_part_error(int(part.tag)) from error
        await self.read_metadata()


async def iter_uploads(
    objects: ObjectStore, prefix: str, after: tuple[str, str] | None, delimiter: str
) -> AsyncGenerator[tuple[str, PathInfo], None]:
    """Yield the id and path of each upload whose path starts with `prefix`, sorted by path.

    `after` is a path and an optional upload id. Paths that contain `delimiter` after the prefix
    are grouped into one entry with an empty id.
    """
    cursor = None if after is None else (UPLOAD_PREFIX + after[0], after[1] or MAX_CODE_POINT)
    group = "" if after is None else after[0]
    async with aclosing(objects.iter_tasks(UPLOAD_PREFIX + prefix, cursor)) as tasks:
        async for task in tasks:
            path = task.cid.removeprefix(UPLOAD_PREFIX)
            end = path.find(delimiter, len(prefix)) if delimiter else -1
            if end < 0:
                yield task.tag, PathInfo(path, task.created_at)  # noqa: ASYNC119 (no cancel scope)
            elif path[: end + len(delimiter)] != group:
                group = path[: end + len(delimiter)]
                yield "", PathInfo(group, task.created_at)  # noqa: ASYNC119 (no cancel scope)


def compute_multipart_etag(parts: Sequence[Manifest]) -> str:
    """Return the MD5 of the parts' MD5s, followed by the number of parts, as S3 does."""
    digests = bytes.fromhex("".join(map(_get_md5, parts)))
    return f"{hashlib.md5(digests, usedforsecurity=False).hexdigest()}-{len(parts)}"


def _get_md5(part: Manifest) -> str:
    etag = dict(part.metadata).get("etag", "")
    return etag if _HEX_128_PATTERN.fullmatch(etag) else ""


def _build_request(cid: str, tag: str) -> ImportRequest:
    return ImportRequest(None, cid, tag, ttl_s=UPLOAD_TTL_S, copies=1, replace=True)


def _parse_part_number(text: str) -> int:
    number = parse_uint(text)
    if number is None or not 1 <= number <= MAX_PARTS:
        hint = f"use a number from 1 to {MAX_PARTS}"
        raise S3Error(400, "InvalidArgument", f"invalid part number: {text!r}", hint)
    return number


def _format_part_tag(number: int) -> str:
    return f"{number:05d}"


def _make_invalid_part_error(number: int) -> S3Error:
    message = f"cannot complete the upload: part {number} is missing or has another ETag"
    return S3Error(400, "InvalidPart", message, "upload the part again")


def _make_no_such_upload_error() -> S3Error:
    message = "no such upload: it was completed, was aborted or has expired"
    return S3Error(404, "NoSuchUpload", message, "start a new upload")
