"""Put, copy and delete objects."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from gossipcache.dht.records.clock import ClusterClock
from gossipcache.errors import EntryNotFound, GossipcacheError, PreconditionFailed, UsageError
from gossipcache.gateway.objects import ObjectStore
from gossipcache.gateway.paths import MAX_CONCURRENT_DELETES, PathInfo, PathResolver
from gossipcache.gateway.s3.bodies import BodyReader
from gossipcache.gateway.s3.buckets import BucketHandlers
from gossipcache.gateway.s3.checksums import Checksum, ChecksumVerifier
from gossipcache.gateway.s3.documents import format_element, format_fields, format_timestamp
from gossipcache.gateway.s3.listings import MAX_KEYS_PER_REQUEST
from gossipcache.gateway.s3.metadata import (
    check_space_for_checksums,
    extend_metadata,
    extract_metadata,
    find_object_checksum,
    select_content_metadata,
)
from gossipcache.gateway.s3.operations import S3Error, validate_delete_objects_entry
from gossipcache.gateway.s3.reads import evaluate_read_conditions, format_checksum
from gossipcache.gateway.s3.request import S3Request, check_bucket_name, parse_object_url
from gossipcache.gateway.s3.responses import format_error, send_document, send_slow_document
from gossipcache.model.modes import split_mask
from gossipcache.requests import CopyRequest, ImportRequest, Metadata, TaskQuery
from gossipcache.system.concurrency import for_each_concurrent


@dataclass
class WriteHandlers:
    """The handlers of the operations that change an object in one request."""

    clock: ClusterClock
    objects: ObjectStore
    paths: PathResolver
    buckets: BucketHandlers
    bodies: BodyReader

    async def put_object(self, request: S3Request) -> None:
        metadata = extract_metadata(request.headers)
        target = await build_put_request(self.paths, request, metadata)
        await self.bodies.store_body(request, target, request.checksum_algorithm)

    async def copy_object(self, request: S3Request) -> None:
        await send_slow_document(request.exchange, "CopyObjectResult", partial(self._copy, request))

    async def _copy(self, request: S3Request) -> str:
        headers, algorithm = request.headers, request.checksum_algorithm
        source_path = parse_copy_source(headers)
        source = await self.paths.stat(source_path)
        check_copy_conditions(headers, source)
        is_replacing = headers.get("x-amz-metadata-directive") == "REPLACE"
        is_changing = is_replacing or algorithm or "x-amz-storage-class" in headers
        if source_path == request.path and not is_changing:
            raise UsageError(
                "cannot copy an object to itself: nothing would change",
                "set x-amz-metadata-directive to REPLACE",
            )
        metadata = extract_metadata(headers if is_replacing else source.metadata)
        target = await build_put_request(self.paths, request, metadata)
        checksum = find_object_checksum(source)
        if source.signed is not None and algorithm in (None, checksum and checksum.algorithm):
            check_space_for_checksums(metadata, [checksum] if checksum else [])
            copy = CopyRequest(
                TaskQuery(source_path, version=source.signed.manifest.generation),
                request.path,
                replace=True,
                metadata=extend_metadata(
                    (*metadata, ("etag", source.etag.strip('"'))), select_content_metadata(source)
                ),
                if_digest=target.if_digest,
                if_version=target.if_version,
            )
            with suppress(EntryNotFound):
                await self.objects.copy(copy)
                return self._format_copy_result(source.etag, checksum)
        # The copy needs another checksum, or the source is a file inside a directory, or it was
        # replaced twice since we looked it up.
        async with self.paths.open(source_path) as (source, reader):
            check_copy_conditions(headers, source)
            target = replace(target, **split_mask(reader.mask))
            if not is_replacing:
                target = replace(target, metadata=extract_metadata(source.metadata))
            checksum = find_object_checksum(source)
            if algorithm is None and checksum:
                algorithm = checksum.algorithm
            checksums = ChecksumVerifier({}, algorithm)
            async with self.objects.stream(reader) as chunks:
                etag = await self.bodies.store_stream(target, chunks, checksums)
        return self._format_copy_result(etag, next(iter(checksums.get_checksums()), None))

    def _format_copy_result(self, etag: str, checksum: Checksum | None) -> str:
        now = format_timestamp(self.clock.now())
        return format_fields(LastModified=now, ETag=etag) + format_checksum(checksum)

    async def delete_object(self, request: S3Request) -> None:
        await self.buckets.retain(request.bucket)
        await self.paths.delete(request.path, request.headers)
        await request.exchange.respond(204)

    async def delete_objects(self, request: S3Request) -> None:
        body = await self.bodies.read_body(request)
        objects, options = await self.bodies.parse_xml(body, "Object", "Delete")
        keys = [item.get("Key", "") for item in objects]
        if not 0 < len(keys) <= MAX_KEYS_PER_REQUEST or "" in keys:
            raise S3Error(
                400,
                "MalformedXML",
                f"the request must list between 1 and {MAX_KEYS_PER_REQUEST} keys",
            )
        await self.buckets.retain(request.bucket)
        is_quiet = any(item.get("Quiet") == "true" for item in options)
        rows: list[str] = []

        async def delete(entry: dict[str, str]) -> None:
            key = format_fields(Key=entry["Key"])
            try:
                validate_delete_objects_entry(entry)
                conditions = {"if-match": entry["ETag"]} if "ETag" in entry else {}
                await self.paths.delete(f"{request.bucket}/{entry['Key']}", conditions)
            except GossipcacheError as error:
                rows.append(format_element("Error", key, format_error(error)[1]))
            else:
                if not is_quiet:
                    rows.append(format_element("Deleted", key))

        unique = {tuple(entry.items()): entry for entry in objects}
        await for_each_concurrent(unique.values(), delete, limit=MAX_CONCURRENT_DELETES)
        await send_document(request, "DeleteResult", *rows)


async def build_put_request(
    paths: PathResolver, request: S3Request, metadata: Metadata
) -> ImportRequest:
    """Evaluate the request's conditions, and return an import that enforces them."""
    try:
        condition = await paths.evaluate_preconditions(request.headers, request.path)
    except PreconditionFailed:
        if "if-match" in request.headers:
            await paths.stat(request.path)  # Unlike HTTP, S3 reports a missing object as such.
        raise
    return ImportRequest(None, request.path, replace=True, metadata=metadata, **condition._asdict())


def parse_copy_source(headers: Mapping[str, str]) -> str:
    bucket, key = parse_object_url(headers["x-amz-copy-source"])
    check_bucket_name(bucket)
    return f"{bucket}/{key}"


def check_copy_conditions(headers: Mapping[str, str], source: PathInfo) -> None:
    if not evaluate_read_conditions(headers, source, "x-amz-copy-source-"):
        raise PreconditionFailed("the source has not changed")
