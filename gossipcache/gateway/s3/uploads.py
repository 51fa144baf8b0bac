"""Handle the requests of a multipart upload, whose state is in `multipart`."""

import re
from collections.abc import Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from functools import reduce
from operator import or_

from msgspec import structs

from gossipcache.dht.records.clock import ClusterClock
from gossipcache.errors import GossipcacheError, IntegrityError, UsageError
from gossipcache.gateway.objects import ObjectStore
from gossipcache.gateway.paths import PathResolver
from gossipcache.gateway.s3.bodies import BodyReader
from gossipcache.gateway.s3.checksums import (
    CHECKSUM_HEADERS,
    Checksum,
    ChecksumVerifier,
    compute_composite_checksum,
    find_checksums,
    get_checksum_header,
)
from gossipcache.gateway.s3.documents import (
    OWNER_XML,
    format_element,
    format_fields,
    format_timestamp,
)
from gossipcache.gateway.s3.listings import (
    format_attributes,
    format_entry,
    get_key_encoder,
    parse_page_size,
    read_page,
)
from gossipcache.gateway.s3.metadata import (
    PART_CHECKSUMS_KEY,
    PART_SIZES_KEY,
    UPLOAD_ID_KEY,
    check_space_for_checksums,
    extend_metadata,
    extract_metadata,
    find_object_checksum,
    format_part_sizes,
)
from gossipcache.gateway.s3.multipart import (
    MultipartUpload,
    NoSuchUpload,
    UploadOptions,
    compute_multipart_etag,
    iter_uploads,
)
from gossipcache.gateway.s3.operations import S3Error
from gossipcache.gateway.s3.reads import format_checksum
from gossipcache.gateway.s3.request import S3Request
from gossipcache.gateway.s3.responses import send_document, send_slow_document
from gossipcache.gateway.s3.writes import (
    build_put_request,
    check_copy_conditions,
    parse_copy_source,
)
from gossipcache.httpd.ranges import parse_range
from gossipcache.model.modes import get_mask, split_mask
from gossipcache.protocol.manifest import Manifest
from gossipcache.requests import ImportRequest
from gossipcache.system.env import Env

_COPY_RANGE_PATTERN = re.compile(r"bytes=[0-9]+-[0-9]+")


@dataclass
class UploadHandlers:
    """The handlers of the operations on multipart uploads."""

    env: Env
    clock: ClusterClock
    objects: ObjectStore
    paths: PathResolver
    bodies: BodyReader

    def _get_upload(self, request: S3Request) -> MultipartUpload:
        return MultipartUpload(self.objects, request.path, request.query["uploadId"])

    async def create_upload(self, request: S3Request) -> None:
        metadata, algorithm = extract_metadata(request.headers), request.checksum_algorithm
        check_space_for_checksums(metadata, ChecksumVerifier({}, algorithm).get_checksums())
        checksum_type = request.headers.get("x-amz-checksum-type")
        if algorithm is not None and checksum_type is None:
            checksum_type = "FULL_OBJECT" if algorithm == "CRC64NVME" else "COMPOSITE"
        options = UploadOptions(metadata, algorithm, checksum_type)
        upload_id = self.env.entropy(16).hex()
        await MultipartUpload(self.objects, request.path, upload_id).create(options)
        request.exchange.response_headers.update(options.checksum_headers)
        fields = format_fields(Bucket=request.bucket, Key=request.key, UploadId=upload_id)
        await send_document(request, "InitiateMultipartUploadResult", fields)

    async def upload_part(self, request: S3Request) -> None:
        upload = self._get_upload(request)
        options = await upload.read_options()
        part = upload.build_part_request(request.query["partNumber"])
        await self.bodies.store_body(request, part, options.checksum_algorithm)

    async def copy_part(self, request: S3Request) -> None:
        upload, headers = self._get_upload(request), request.headers
        checksums = ChecksumVerifier({}, (await upload.read_options()).checksum_algorithm)
        part = upload.build_part_request(request.query["partNumber"])

        async def copy() -> str:
            async with self.paths.open(parse_copy_source(headers)) as (source, reader):
                check_copy_conditions(headers, source)
                start, stop = _parse_copy_range(headers.get("x-amz-copy-source-range"), source.size)
                target = structs.replace(part, **split_mask(reader.mask))
                async with self.objects.stream(reader, start, stop) as chunks:
                    etag = await self.bodies.store_stream(target, chunks, checksums)
            now = format_timestamp(self.clock.now())
            fields = format_fields(LastModified=now, ETag=etag)
            return fields + _format_part_checksums(checksums.get_checksums())

        await send_slow_document(request.exchange, "CopyPartResult", copy)

    async def abort_upload(self, request: S3Request) -> None:
        upload = self._get_upload(request)
        await upload.read_options()
        await upload.delete()
        await request.exchange.respond(204)

    async def complete_upload(self, request: S3Request) -> None:
        upload = self._get_upload(request)
        # Here the x-amz-checksum-* headers describe the object, not the request's body.
        headers = {
            name: text for name, text in request.headers.items() if name not in CHECKSUM_HEADERS
        }
        body = await self.bodies.read_body(replace(request, headers=headers))
        (records,) = await self.bodies.parse_xml(body, "Part")

        async def complete() -> str:
            try:
                etag, checksum = await self._assemble_object(request, upload, records)
            except NoSuchUpload:
                etag, checksum = await self._find_assembled_object(request, upload, records)
            location = request.exchange.request.target.partition("?")[0]
            fields = format_fields(
                Location=location, Bucket=request.bucket, Key=request.key, ETag=f'"{etag}"'
            )
            return fields + format_checksum(checksum)

        await send_slow_document(request.exchange, "CompleteMultipartUploadResult", complete)

    async def _assemble_object(
        self, request: S3Request, upload: MultipartUpload, records: Sequence[Mapping[str, str]]
    ) -> tuple[str, Checksum | None]:
        """Store the parts as one object, end the upload, and return the ETag and the checksum."""
        options = _merge_checksum_options(await upload.read_options(), request.headers)
        parts = await upload.find_parts(records)
        sizes, algorithm = [part.size for part in parts], options.checksum_algorithm
        _check_object_size(request.headers, sum(sizes))
        part_checksums = _find_part_checksums(parts, algorithm)
        if algorithm is not None and options.checksum_type == "COMPOSITE":
            composite = _combine_part_checksums(algorithm, part_checksums)
            _check_object_checksum(request.headers, composite)
            known, verifier = [composite], ChecksumVerifier({})
        else:
            expected = dict(checksum.header for checksum in find_checksums(request.headers))
            known, verifier = [], ChecksumVerifier(expected, algorithm)
        check_space_for_checksums(options.metadata, known or verifier.get_checksums())
        etag = compute_multipart_etag(records)
        target = await build_put_request(self.paths, request, (*options.metadata, ("etag", etag)))
        # The object is closed to whoever may not read the source of one of its parts.
        target = structs.replace(target, **split_mask(reduce(or_, map(get_mask, parts))))

        def describe_content(target: ImportRequest) -> ImportRequest:
            entries = [checksum.header for checksum in known or verifier.get_checksums()]
            entries.append((UPLOAD_ID_KEY, upload.upload_id))
            entries.append((PART_SIZES_KEY, format_part_sizes(sizes)))
            if part_checksums:
                entries.append((PART_CHECKSUMS_KEY, ",".join(part_checksums)))
            return structs.replace(target, metadata=extend_metadata(target.metadata, entries))

        async with (
            upload.iter_content(parts) as chunks,
            aclosing(self.bodies.verify_chunks(chunks, verifier)) as verified,
        ):
            await self.objects.put(target, verified, describe_content)
        # The object exists, so the request has succeeded. The upload expires in any case.
        with suppress(GossipcacheError):
            await upload.delete()
        return etag, next(iter(known or verifier.get_checksums()), None)

    async def _find_assembled_object(
        self, request: S3Request, upload: MultipartUpload, records: Sequence[Mapping[str, str]]
    ) -> tuple[str, Checksum | None]:
        """Return the result of an earlier, identical request, whose response may have been lost."""
        info = await self.paths.find(upload.path)
        if info is None or info.metadata.get(UPLOAD_ID_KEY) != upload.upload_id:
            raise NoSuchUpload
        etag = compute_multipart_etag(records)
        if info.etag != f'"{etag}"':
            raise NoSuchUpload
        checksum = find_object_checksum(info)
        _check_object_size(request.headers, info.size)
        _check_object_checksum(request.headers, checksum)
        return etag, checksum

    async def list_parts(self, request: S3Request) -> None:
        upload = self._get_upload(request)
        options = await upload.read_options()
        after = int(request.query.get("part-number-marker") or 0)
        limit = parse_page_size(request.query, "max-parts")
        parts, is_truncated = await read_page(upload.iter_parts(after), limit)
        if options.checksum_algorithm is not None:
            parts = await upload.stat_parts([number for number, _ in parts])
        fields = format_fields(
            Bucket=request.bucket,
            Key=request.key,
            UploadId=upload.upload_id,
            PartNumberMarker=after,
            NextPartNumberMarker=parts[-1][0] if parts else after,
            MaxParts=limit,
            IsTruncated=str(is_truncated).lower(),
            ChecksumAlgorithm=options.checksum_algorithm,
            ChecksumType=options.checksum_type,
        )
        rows = [
            format_element(
                "Part",
                format_fields(PartNumber=number),
                format_attributes(info),
                _format_part_checksums(find_checksums(info.metadata)),
            )
            for number, info in parts
        ]
        await send_document(request, "ListPartsResult", fields, OWNER_XML, *rows)

    async def list_uploads(self, request: S3Request) -> None:
        query, base = request.query, f"{request.bucket}/"
        prefix, delimiter = query.get("prefix", ""), query.get("delimiter", "")
        key_marker, id_marker = query.get("key-marker", ""), query.get("upload-id-marker", "")
        limit, encode = parse_page_size(query, "max-uploads"), get_key_encoder(query)
        after = (base + key_marker, id_marker) if key_marker else None
        uploads, is_truncated = await read_page(
            iter_uploads(self.objects, base + prefix, after, delimiter), limit
        )
        rows, key, upload_id = [], "", ""
        for upload_id, info in uploads:
            key = encode(info.path.removeprefix(base))
            initiated = format_timestamp(info.modified_at)
            fields = format_fields(Key=key, UploadId=upload_id, Initiated=initiated)
            rows.append(
                format_element("Upload", fields, OWNER_XML)
                if upload_id
                else format_entry(key, info)
            )
        fields = format_fields(
            Bucket=request.bucket,
            Prefix=encode(prefix),
            Delimiter=encode(delimiter) or None,
            EncodingType=query.get("encoding-type"),
            KeyMarker=encode(key_marker),
            UploadIdMarker=id_marker,
            NextKeyMarker=key,
            NextUploadIdMarker=upload_id,
            MaxUploads=limit,
            IsTruncated=str(is_truncated).lower(),
        )
        await send_document(request, "ListMultipartUploadsResult", fields, *rows)


def _parse_copy_range(header: str | None, size: int) -> tuple[int, int]:
    """Return the range in `x-amz-copy-source-range`, which must be entirely within the source."""
    if header is None:
        return 0, size
    byte_range = parse_range(header, size)
    if byte_range is None or not _COPY_RANGE_PATTERN.fullmatch(header):
        raise S3Error(400, "InvalidArgument", f"invalid range: {header!r}", "use bytes=FIRST-LAST")
    # The source may have been replaced with a shorter one during the upload.
    if header != f"bytes={byte_range[0]}-{byte_range[1] - 1}":
        message = f"invalid range {header}: the source has {size} bytes"
        raise S3Error(416, "InvalidRange", message, "restart the copy")
    return byte_range


def _check_object_size(headers: Mapping[str, str], size: int) -> None:
    if headers.get("x-amz-mp-object-size", str(size)) != str(size):
        raise UsageError(
            f"x-amz-mp-object-size does not match the size of the parts ({size} bytes)"
        )


def _merge_checksum_options(options: UploadOptions, headers: Mapping[str, str]) -> UploadOptions:
    """Add the checksum that the headers of CompleteMultipartUpload imply to `options`."""
    algorithm = options.checksum_algorithm
    checksum_type = options.checksum_type or headers.get("x-amz-checksum-type")
    if headers.get("x-amz-checksum-type", checksum_type) != checksum_type:
        raise UsageError("invalid x-amz-checksum-type", f"use {checksum_type}, as the upload does")
    for checksum in find_checksums(headers):
        algorithm, checksum_type = algorithm or checksum.algorithm, checksum_type or checksum.type
        if checksum.algorithm != algorithm:
            raise UsageError(
                f"invalid checksum algorithm: {checksum.algorithm}", f"use {algorithm}"
            )
    return options._replace(checksum_algorithm=algorithm, checksum_type=checksum_type)


def _find_part_checksums(parts: Sequence[Manifest], algorithm: str | None) -> list[str]:
    """Return the checksum of every part, or nothing unless they all have one."""
    if algorithm is None:
        return []
    values = [dict(part.metadata).get(get_checksum_header(algorithm), "") for part in parts]
    return values if all(values) else []


def _combine_part_checksums(algorithm: str, part_checksums: Sequence[str]) -> Checksum:
    if part_checksums:
        with suppress(ValueError):
            return compute_composite_checksum(algorithm, part_checksums)
    raise UsageError(
        f"cannot compute the composite checksum: a part has no {algorithm} checksum",
        "set x-amz-checksum-algorithm when you create the upload",
    )


def _check_object_checksum(headers: Mapping[str, str], actual: Checksum | None) -> None:
    # Some clients omit the number of parts from a composite checksum.
    accepted = [actual, actual._replace(value=actual.value.partition("-")[0])] if actual else []
    for expected in find_checksums(headers):
        if expected not in accepted:
            raise IntegrityError(f"checksum mismatch: {expected.header[0]}", "retry the upload")


def _format_part_checksums(checksums: Sequence[Checksum]) -> str:
    return "".join(format_fields(**checksum.fields) for checksum in checksums)
