"""Handle S3 requests, as sent by aws, boto3, rclone, s3fs and pyarrow.

An object is the task named `BUCKET/KEY`. A bucket exists implicitly once it contains an object.
"""

from __future__ import annotations

import hashlib
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from functools import partial
from typing import TypeVar
from urllib.parse import quote, unquote

import trio

from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NotFound,
    NotPermitted,
    PreconditionFailed,
    TaskNotFound,
    UsageError,
)
from gossipcache.gateway.auth import Token, current_token
from gossipcache.gateway.frontend import Frontend, FrontendContext
from gossipcache.gateway.objects import BUCKET_MARKER_PREFIX
from gossipcache.gateway.paths import (
    PathInfo,
    PathResolver,
    build_metadata,
    is_modified_since,
    matches_etag,
)
from gossipcache.gateway.s3.chunked import CHECKSUM_HEADERS, AwsChunkedDecoder, ChecksumVerifier
from gossipcache.gateway.s3.documents import (
    XML_DECLARATION,
    build_document,
    format_element,
    format_fields,
    format_timestamp,
    parse_records,
)
from gossipcache.gateway.s3.multipart import MultipartUpload, compute_multipart_etag, iter_uploads
from gossipcache.gateway.s3.operations import (
    METADATA_HEADER_PATTERN,
    STORED_HEADERS,
    S3Error,
    identify_operation,
    make_not_implemented_error,
    validate_delete_objects_entry,
)
from gossipcache.gateway.s3.sigv4 import (
    ChunkSignatureVerifier,
    SigV2Signature,
    SigV4Signature,
    move_endpoint_path_to_host,
    move_query_params_to_headers,
    parse_sigv2,
    parse_sigv4,
)
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import Exchange, HttpRequest, parse_uint, status_for_error
from gossipcache.httpd.ranges import parse_range
from gossipcache.model.ids import is_hex_digest
from gossipcache.requests import (
    MAX_BATCHED_FILE_BYTES,
    CopyRequest,
    DeleteRequest,
    ImportRequest,
    Metadata,
    TaskQuery,
)
from gossipcache.system.concurrency import for_each_concurrent, result_or_error
from gossipcache.system.filesystem import Buffer

XML_HEADER = ("content-type", "application/xml")
MAX_XML_BYTES = 4 * 2**20
MAX_KEYS_PER_REQUEST = 1000
"""The limit for one page of a listing, and for one DeleteObjects request."""
MAX_CONCURRENT_DELETES = 32
MAX_INLINE_HASH_BYTES = 64 * 1024
"""Hashing this much takes less time than switching to a worker thread."""
KEEPALIVE_INTERVAL_S = 10.0
EMPTY_TAGGING_XML = b"<Tagging><TagSet></TagSet></Tagging>"
OWNER_XML = "<Owner><ID>gossipcache</ID><DisplayName>gossipcache</DisplayName></Owner>"
_BUCKET_NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")

T = TypeVar("T")


class S3Frontend(Frontend):
    """The front end for the S3 API at `/s3/`."""

    def __init__(self, context: FrontendContext) -> None:
        super().__init__(context)
        self._paths = PathResolver(context)

    async def handle_request(self, exchange: Exchange) -> None:
        request = move_query_params_to_headers(exchange.request)
        path = unquote(request.target.partition("?")[0]).lstrip("/")
        bucket, _, key = path.partition("/")[2].partition("/")
        if not bucket:
            identify_operation(request, "service")
            await self._list_buckets(exchange)
            return
        _check_bucket_name(bucket)
        operation = identify_operation(request, "object" if key else "bucket")
        if key:
            await self._handle_object_request(exchange, operation, bucket, key)
        else:
            await self._handle_bucket_request(exchange, operation, bucket)

    async def send_error(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Send an S3 XML error document."""
        status, fields = _to_s3_error_response(error)
        await exchange.respond(status, build_document("Error", fields, namespace=""), [XML_HEADER])

    # Signatures

    def find_token(self, request: HttpRequest) -> Token | None:
        """Return the token that the request was signed with, or that it contains."""
        signer = self._verify_signature(request)
        return super().find_token(request) if signer is None else signer[0]

    def _verify_signature(
        self, request: HttpRequest
    ) -> tuple[Token, SigV4Signature | SigV2Signature] | None:
        """Verify the request's signature and return the token and the signature.

        Return None if the request is unsigned or no token is required. Raise `S3Error` if the
        signature is invalid.
        """
        if (tokens := self.access.tokens) is None:
            return None
        try:
            signature = parse_sigv4(request) or parse_sigv2(request)
        except ValueError as error:
            raise S3Error(400, "AuthorizationHeaderMalformed", str(error)) from error
        if signature is None:
            return None
        # Use the system clock rather than cluster time, because local clients sign with it.
        if not signature.not_before <= self.node.services.env.wall_time() <= signature.not_after:
            hint = "check the client's clock"
            raise S3Error(403, "RequestTimeTooSkewed", "the signature has expired", hint)
        found = [
            (token, candidate)
            for candidate in (signature, parse_sigv4(move_endpoint_path_to_host(request)))
            for token in tokens
            if candidate is not None and candidate.is_signed_by(token.secret)
        ]
        if not found:
            hint = "the secret key must be a valid token of this gateway"
            raise S3Error(403, "SignatureDoesNotMatch", "the signature does not match", hint)
        return found[0]

    # Buckets

    async def _handle_bucket_request(self, exchange: Exchange, operation: str, bucket: str) -> None:
        marker = TaskQuery(BUCKET_MARKER_PREFIX + bucket)
        match operation:
            case "GetBucketTagging":
                await exchange.respond(200, EMPTY_TAGGING_XML, [XML_HEADER])
            case "GetBucketVersioning":
                await _send_document(exchange, "VersioningConfiguration")
            case "GetBucketLocation":
                await self._check_bucket_exists(bucket)
                await _send_document(exchange, "LocationConstraint")
            case "ListMultipartUploads":
                await self._list_uploads(exchange, bucket)
            case "ListObjects":
                await self._list_objects(exchange, bucket)
            case "HeadBucket":
                await self._check_bucket_exists(bucket)
                await exchange.respond(200, b"", [])
            case "CreateBucket":
                await self._read_verified_body(exchange, _get_headers(exchange))
                if not _is_confined_to(bucket) and await self.objects.find(marker) is None:
                    await self.objects.put(ImportRequest(None, marker.cid), b"")
                await exchange.respond(200, b"", [("location", f"/{bucket}")])
            case "DeleteBucket":
                if await self._paths.has_entries(f"{bucket}/"):
                    raise S3Error(409, "BucketNotEmpty", f"bucket {bucket} is not empty")
                # An implicit bucket has no marker, and disappeared with its last object.
                await self.objects.delete(DeleteRequest(marker))
                await exchange.respond(204, b"", [])
            case "DeleteObjects":
                await self._delete_objects(exchange, bucket)
            case _:
                raise AssertionError(operation)

    async def _check_bucket_exists(self, bucket: str) -> None:
        if _is_confined_to(bucket):
            return
        marker = await self.objects.find(TaskQuery(BUCKET_MARKER_PREFIX + bucket))
        if marker is None and not await self._paths.has_entries(f"{bucket}/"):
            hint = f"create it with `aws s3 mb s3://{bucket}`, or upload an object to it"
            raise S3Error(404, "NoSuchBucket", f"no such bucket: {bucket!r}", hint)

    async def _list_buckets(self, exchange: Exchange) -> None:
        buckets = {
            entry.path.removesuffix("/"): entry
            async for entry in self._paths.iter_entries("", delimiter="/")
            if entry.is_directory
        }
        async for task in self.objects.iter_tasks(BUCKET_MARKER_PREFIX):
            buckets[task.cid.removeprefix(BUCKET_MARKER_PREFIX)] = PathInfo.from_task(task)
        rows = [
            format_element(
                "Bucket", format_fields(Name=name, CreationDate=format_timestamp(entry.modified_at))
            )
            for name, entry in sorted(buckets.items())
            if _BUCKET_NAME_PATTERN.fullmatch(name)
        ]
        await _send_document(
            exchange, "ListAllMyBucketsResult", OWNER_XML, format_element("Buckets", *rows)
        )

    async def _list_objects(self, exchange: Exchange, bucket: str) -> None:
        """Handle ListObjects and ListObjectsV2 (`list-type=2`)."""
        query, base = exchange.request.query, f"{bucket}/"
        prefix, delimiter = query.get("prefix", ""), query.get("delimiter", "")
        is_v1 = query.get("list-type") != "2"
        token = query.get("continuation-token", "")
        after = query.get("marker" if is_v1 else "start-after", "")
        start = _decode_continuation_token(token) if token else after
        limit, encode = _parse_page_size(query, "max-keys"), _get_key_encoder(query)
        entries, is_truncated = await _read_page(
            self._paths.iter_entries(
                base + prefix, after=base + start if start else "", delimiter=delimiter
            ),
            limit,
        )
        if not entries:
            await self._check_bucket_exists(bucket)
        last = entries[-1].path.removeprefix(base) if is_truncated else None
        fields = format_fields(
            Name=bucket,
            Prefix=encode(prefix),
            MaxKeys=limit,
            IsTruncated=str(is_truncated).lower(),
            Delimiter=encode(delimiter) or None,
            EncodingType=query.get("encoding-type"),
        )
        if is_v1:
            fields += format_fields(Marker=encode(after), NextMarker=last and encode(last))
        else:
            fields += format_fields(
                KeyCount=len(entries),
                StartAfter=encode(after) or None,
                ContinuationToken=token or None,
                NextContinuationToken=last and _encode_continuation_token(last),
            )
        rows = [_format_entry(encode(entry.path.removeprefix(base)), entry) for entry in entries]
        await _send_document(exchange, "ListBucketResult", fields, *rows)

    async def _delete_objects(self, exchange: Exchange, bucket: str) -> None:
        objects, options = await self._parse_xml_body(
            exchange, _get_headers(exchange), "Object", "Delete"
        )
        keys = [item.get("Key", "") for item in objects]
        if not 0 < len(keys) <= MAX_KEYS_PER_REQUEST or "" in keys:
            raise S3Error(
                400,
                "MalformedXML",
                f"the request must list between 1 and {MAX_KEYS_PER_REQUEST} keys",
            )
        is_quiet = any(item.get("Quiet") == "true" for item in options)
        rows: list[str] = []

        async def delete(entry: dict[str, str]) -> None:
            key = format_fields(Key=entry["Key"])
            try:
                validate_delete_objects_entry(entry)
                conditions = {"if-match": entry["ETag"]} if "ETag" in entry else {}
                await self._paths.delete(f"{bucket}/{entry['Key']}", conditions)
            except GossipcacheError as error:
                rows.append(format_element("Error", key, _to_s3_error_response(error)[1]))
            else:
                if not is_quiet:
                    rows.append(format_element("Deleted", key))

        unique = {tuple(entry.items()): entry for entry in objects}
        await for_each_concurrent(unique.values(), delete, limit=MAX_CONCURRENT_DELETES)
        await _send_document(exchange, "DeleteResult", *rows)

    # Objects

    async def _handle_object_request(
        self, exchange: Exchange, operation: str, bucket: str, key: str
    ) -> None:
        headers, path = _get_headers(exchange), f"{bucket}/{key}"
        match operation:
            case "GetObjectTagging":
                await exchange.respond(200, EMPTY_TAGGING_XML, [XML_HEADER])
            case "GetObject" | "HeadObject":
                await self._paths.send(
                    exchange, path, partial(_build_object_headers, exchange.request)
                )
            case "CopyObject":
                await _send_slow_document(
                    exchange, "CopyObjectResult", partial(self._copy_object, headers, path)
                )
            case "PutObject":
                request = await self._build_put_request(headers, path, _extract_metadata(headers))
                etag = await self._store_request_body(exchange, request)
                await exchange.respond(200, b"", [("etag", etag)])
            case "DeleteObject":
                await self._paths.delete(path, headers)
                await exchange.respond(204, b"", [])
            case "CreateMultipartUpload":
                upload_id = self.node.services.env.entropy(16).hex()
                upload = MultipartUpload(self.objects, path, upload_id)
                await upload.create(_extract_metadata(headers))
                fields = format_fields(Bucket=bucket, Key=key, UploadId=upload_id)
                await _send_document(exchange, "InitiateMultipartUploadResult", fields)
            case _:
                upload = MultipartUpload(self.objects, path, exchange.request.query["uploadId"])
                await self._handle_multipart_request(exchange, operation, upload)

    async def _build_put_request(
        self, headers: Mapping[str, str], path: str, metadata: Metadata
    ) -> ImportRequest:
        condition = await self._paths.evaluate_preconditions(headers, path)
        return ImportRequest(None, path, replace=True, metadata=metadata, **condition._asdict())

    async def _copy_object(self, headers: Mapping[str, str], path: str) -> str:
        source_path = _parse_copy_source(headers)
        source = await self._paths.stat(source_path)
        _check_copy_conditions(headers, source)
        is_replacing = headers.get("x-amz-metadata-directive") == "REPLACE"
        metadata = _extract_metadata(headers if is_replacing else source.metadata)
        request = await self._build_put_request(headers, path, metadata)
        if source.signed is not None:
            copy = CopyRequest(
                TaskQuery(source_path, version=source.signed.manifest.generation),
                path,
                replace=True,
                metadata=(*metadata, ("etag", source.etag.strip('"'))),
                if_digest=request.if_digest,
                if_version=request.if_version,
            )
            with suppress(TaskNotFound):
                await self.objects.copy(copy)
                return self._format_copy_result(source.etag)
        # The source is a file inside a directory, or was replaced twice since we looked it up.
        async with self._paths.open(source_path) as (source, reader):
            _check_copy_conditions(headers, source)
            if not is_replacing:
                request = request._replace(metadata=_extract_metadata(source.metadata))
            async with self.objects.stream(reader, 0, source.size) as chunks:
                return self._format_copy_result(await self._put_with_md5(request, chunks))

    def _format_copy_result(self, etag: str) -> str:
        return format_fields(LastModified=format_timestamp(self.get_cluster_time()), ETag=etag)

    # Multipart uploads

    async def _handle_multipart_request(
        self, exchange: Exchange, operation: str, upload: MultipartUpload
    ) -> None:
        metadata = await upload.read_metadata()
        match operation:
            case "UploadPart":
                part = upload.build_part_request(exchange.request.query["partNumber"])
                etag = await self._store_request_body(exchange, part)
                await exchange.respond(200, b"", [("etag", etag)])
            case "UploadPartCopy":
                part = upload.build_part_request(exchange.request.query["partNumber"])
                copy = partial(self._copy_part, _get_headers(exchange), part)
                await _send_slow_document(exchange, "CopyPartResult", copy)
            case "ListParts":
                await self._list_parts(exchange, upload)
            case "CompleteMultipartUpload":
                await self._complete_upload(exchange, upload, metadata)
            case "AbortMultipartUpload":
                await upload.delete()
                await exchange.respond(204, b"", [])
            case _:
                raise AssertionError(operation)

    async def _copy_part(self, headers: Mapping[str, str], part: ImportRequest) -> str:
        async with self._paths.open(_parse_copy_source(headers)) as (source, reader):
            _check_copy_conditions(headers, source)
            wanted = headers.get("x-amz-copy-source-range")
            start, stop = parse_range(wanted, source.size) or (0, source.size)
            # The source may have been replaced with a shorter one during the upload.
            if wanted not in (None, f"bytes={start}-{stop - 1}"):
                message = f"invalid range {wanted}: the source has {source.size} bytes"
                raise S3Error(416, "InvalidRange", message, "restart the copy")
            async with self.objects.stream(reader, start, stop) as chunks:
                return self._format_copy_result(await self._put_with_md5(part, chunks))

    async def _complete_upload(
        self, exchange: Exchange, upload: MultipartUpload, metadata: Metadata
    ) -> None:
        # Here the x-amz-checksum-* headers describe the object, not the request's body.
        headers = dict(_get_headers(exchange))
        checksums = ChecksumVerifier(
            {name: headers.pop(name) for name in CHECKSUM_HEADERS if name in headers}
        )
        (records,) = await self._parse_xml_body(exchange, headers, "Part")
        parts = await upload.find_parts(records)
        size = sum(part.size for part in parts)
        if headers.get("x-amz-mp-object-size", str(size)) != str(size):
            raise UsageError(
                f"x-amz-mp-object-size does not match the size of the parts ({size} bytes)"
            )
        etag = compute_multipart_etag(parts)
        request = await self._build_put_request(headers, upload.path, (*metadata, ("etag", etag)))

        async def complete() -> str:
            async with (
                upload.iter_content(parts) as chunks,
                aclosing(self._verify_chunks(chunks, checksums)) as verified,
            ):
                await self.objects.put(request, verified)
            # The object exists, so the request has succeeded. The upload expires in any case.
            with suppress(GossipcacheError):
                await upload.delete()
            bucket, _, key = upload.path.partition("/")
            location = exchange.request.target.partition("?")[0]
            return format_fields(Location=location, Bucket=bucket, Key=key, ETag=f'"{etag}"')

        await _send_slow_document(exchange, "CompleteMultipartUploadResult", complete)

    async def _list_parts(self, exchange: Exchange, upload: MultipartUpload) -> None:
        query = exchange.request.query
        after = int(query.get("part-number-marker") or 0)
        limit = _parse_page_size(query, "max-parts")
        parts, is_truncated = await _read_page(upload.iter_parts(after), limit)
        bucket, _, key = upload.path.partition("/")
        fields = format_fields(
            Bucket=bucket,
            Key=key,
            UploadId=upload.upload_id,
            PartNumberMarker=after,
            NextPartNumberMarker=parts[-1][0] if parts else after,
            MaxParts=limit,
            IsTruncated=str(is_truncated).lower(),
        )
        rows = [
            format_element("Part", format_fields(PartNumber=number), _format_attributes(info))
            for number, info in parts
        ]
        await _send_document(exchange, "ListPartsResult", fields, OWNER_XML, *rows)

    async def _list_uploads(self, exchange: Exchange, bucket: str) -> None:
        query, base = exchange.request.query, f"{bucket}/"
        prefix, delimiter = query.get("prefix", ""), query.get("delimiter", "")
        key_marker, id_marker = query.get("key-marker", ""), query.get("upload-id-marker", "")
        limit, encode = _parse_page_size(query, "max-uploads"), _get_key_encoder(query)
        after = (base + key_marker, id_marker) if key_marker else None
        uploads, is_truncated = await _read_page(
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
                else _format_entry(key, info)
            )
        fields = format_fields(
            Bucket=bucket,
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
        await _send_document(exchange, "ListMultipartUploadsResult", fields, *rows)

    # Bodies

    async def _store_request_body(self, exchange: Exchange, request: ImportRequest) -> str:
        """Verify and store the request body, and return its ETag."""
        headers = _get_headers(exchange)
        payload_hash = headers.get("x-amz-content-sha256", "")
        digest = f"sha256:{payload_hash}"
        # A client that waits for 100 Continue need not send content that this node already has.
        if (
            "expect" in headers
            and int(headers.get("content-length", 0)) > MAX_BATCHED_FILE_BYTES
            and is_hex_digest(payload_hash)
            and await self.objects.find_verified(digest)
        ):
            async with (
                self.objects.open(TaskQuery(digest)) as reader,
                self.objects.stream(reader, 0, reader.size) as chunks,
                aclosing(self._verify_chunks(chunks, ChecksumVerifier(headers))) as verified,
            ):
                return await self._put_with_md5(request, verified)
        async with aclosing(self._iter_verified_body(exchange, headers)) as body:
            return await self._put_with_md5(request, body)

    async def _put_with_md5(self, request: ImportRequest, chunks: AsyncIterator[Buffer]) -> str:
        """Import `chunks` with their MD5 as the ETag, and return the quoted ETag."""
        md5 = hashlib.md5(usedforsecurity=False)

        async def hash_chunks() -> AsyncGenerator[Buffer, None]:
            async for chunk in chunks:
                await self._update_hash(md5.update, chunk)
                yield chunk

        def add_etag(request: ImportRequest) -> ImportRequest:
            return request._replace(metadata=(*request.metadata, ("etag", md5.hexdigest())))

        async with aclosing(hash_chunks()) as hashed:
            await self.objects.put(request, hashed, add_etag)
        return f'"{md5.hexdigest()}"'

    async def _update_hash(self, update: Callable[[Buffer], None], chunk: Buffer) -> None:
        if len(chunk) <= MAX_INLINE_HASH_BYTES:
            update(chunk)
        else:
            await self.node.services.env.workers.run(partial(update, chunk))

    async def _verify_chunks(
        self, chunks: AsyncIterator[Buffer], checksums: ChecksumVerifier
    ) -> AsyncGenerator[Buffer, None]:
        """Yield `chunks`, and then raise `IntegrityError` unless they match `checksums`."""
        async for chunk in chunks:
            if not checksums.is_empty:
                await self._update_hash(checksums.update, chunk)
            yield chunk
        checksums.verify({})

    async def _iter_verified_body(
        self, exchange: Exchange, headers: Mapping[str, str]
    ) -> AsyncGenerator[Buffer, None]:
        """Yield the decoded body, and then verify its size and checksums."""
        decoder, size = self._create_chunk_decoder(exchange.request, headers), 0
        checksums = ChecksumVerifier(headers)
        async with aclosing(exchange.iter_body()) as parts:
            async for part in parts:
                data = part
                if decoder is not None:
                    data = await self.node.services.env.workers.run(partial(decoder.decode, part))
                if not checksums.is_empty:
                    await self._update_hash(checksums.update, data)
                size += len(data)
                yield data  # noqa: ASYNC119 (no cancel scope)
        checksums.verify({} if decoder is None else decoder.finish())
        if int(headers.get("x-amz-decoded-content-length", size)) != size:
            message = f"x-amz-decoded-content-length does not match the body size ({size} bytes)"
            raise S3Error(400, "IncompleteBody", message, "retry the upload")

    def _create_chunk_decoder(
        self, request: HttpRequest, headers: Mapping[str, str]
    ) -> AwsChunkedDecoder | None:
        """Return a decoder if the body is `aws-chunked`."""
        payload_hash = headers.get("x-amz-content-sha256", "")
        if payload_hash.startswith("STREAMING-AWS4") and (
            signer := self._verify_signature(request)
        ):
            token, signature = signer
            if isinstance(signature, SigV4Signature):
                return AwsChunkedDecoder(ChunkSignatureVerifier(signature, token.secret))
        # Clients that do not sign their requests omit x-amz-content-sha256.
        is_chunked = "aws-chunked" in headers.get("content-encoding", "") and not payload_hash
        return (
            AwsChunkedDecoder(None) if is_chunked or payload_hash.startswith("STREAMING-") else None
        )

    async def _read_verified_body(self, exchange: Exchange, headers: Mapping[str, str]) -> bytes:
        data = bytearray()
        async with aclosing(self._iter_verified_body(exchange, headers)) as parts:
            async for part in parts:
                data += part
                if len(data) > MAX_XML_BYTES:
                    message = f"the XML body exceeds the limit of {MAX_XML_BYTES} bytes"
                    raise S3Error(400, "MaxMessageLengthExceeded", message)
        return bytes(data)

    async def _parse_xml_body(
        self, exchange: Exchange, headers: Mapping[str, str], *names: str
    ) -> list[list[dict[str, str]]]:
        """Parse the XML request body, and return the matching elements for each given name."""
        data = await self._read_verified_body(exchange, headers)
        return await self.node.services.env.workers.run(partial(parse_records, data, *names))


async def _send_document(exchange: Exchange, name: str, *inner: str) -> None:
    await exchange.respond(200, build_document(name, *inner), [XML_HEADER])


async def _send_slow_document(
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
        status, fields = _to_s3_error_response(outcome)
        document = build_document("Error", fields, namespace="")
    if exchange.response_started:
        await exchange.write(document.removeprefix(XML_DECLARATION))
        await exchange.finish()
    else:
        await exchange.respond(status, document, [XML_HEADER])


def _to_s3_error_response(error: GossipcacheError) -> tuple[int, str]:
    """Return the HTTP status and the XML elements for an error response."""
    status, name = status_for_error(error), "InternalError"
    match error:
        case S3Error():
            status, name = error.status, error.name
        case NotPermitted():
            status, name = 403, "AccessDenied"
        case PreconditionFailed():
            name = "PreconditionFailed"
        case NotFound():
            name = "NoSuchKey"
        case IntegrityError():
            status, name = 400, "BadDigest"
        case UsageError():
            name = "InvalidRequest"
        case _ if status == 503:
            name = "ServiceUnavailable"
    return status, format_fields(Code=name, Message=error)


def _get_headers(exchange: Exchange) -> dict[str, str]:
    """Return the request's headers, including those in the query of a presigned URL."""
    return move_query_params_to_headers(exchange.request).headers


def _evaluate_read_conditions(headers: Mapping[str, str], info: PathInfo, prefix: str = "") -> bool:
    """Evaluate the conditional headers of a read request (RFC 9110, section 13.2.2).

    Returns False if the client's copy is up to date, and raises `PreconditionFailed` if
    a precondition fails. `prefix` is prepended to each header name.
    """
    if (wanted := headers.get(f"{prefix}if-match")) is not None:
        has_changed = not matches_etag(wanted, info.etag)
    else:
        has_changed = bool(is_modified_since(headers.get(f"{prefix}if-unmodified-since"), info))
    if has_changed:
        raise PreconditionFailed("the object has changed")
    if (known := headers.get(f"{prefix}if-none-match")) is not None:
        return not matches_etag(known, info.etag)
    return is_modified_since(headers.get(f"{prefix}if-modified-since"), info) is not False


def _build_object_headers(request: HttpRequest, info: PathInfo) -> Headers | None:
    """Return the response headers for an object, or None if the client's copy is up to date."""
    # We do not remember where the parts of a multipart upload begin.
    if "partNumber" in request.query and info.etag.strip('"').partition("-")[2] not in ("", "1"):
        raise make_not_implemented_error("'partNumber'")
    if not _evaluate_read_conditions(request.headers, info):
        return None
    headers = {"content-type": info.content_type, **_select_stored_headers(info.metadata)}
    headers["last-modified"] = info.last_modified
    # A presigned URL can override these response headers.
    for name in STORED_HEADERS:
        if text := request.query.get(f"response-{name}"):
            headers[name] = text
    return list(headers.items())


def _select_stored_headers(headers: Mapping[str, str]) -> dict[str, str]:
    return {
        name: text
        for name, text in headers.items()
        if name in STORED_HEADERS or METADATA_HEADER_PATTERN.fullmatch(name)
    }


def _extract_metadata(headers: Mapping[str, str]) -> Metadata:
    stored = _select_stored_headers(headers)
    codings = [item.strip() for item in stored.pop("content-encoding", "").split(",")]
    if coding := ",".join(item for item in codings if item not in ("", "aws-chunked")):
        stored["content-encoding"] = coding
    return build_metadata(stored)


def _check_bucket_name(bucket: str) -> None:
    """Reject an invalid name. This also keeps clients out of `INTERNAL_PREFIX`."""
    if not _BUCKET_NAME_PATTERN.fullmatch(bucket):
        hint = "use 3 to 63 lowercase letters, digits, dots and hyphens"
        raise S3Error(400, "InvalidBucketName", f"invalid bucket name: {bucket!r}", hint)


def _is_confined_to(bucket: str) -> bool:
    """Return whether the token's prefix is inside a bucket, which then counts as existing."""
    return current_token.get().prefix.startswith(f"{bucket}/")


def _parse_copy_source(headers: Mapping[str, str]) -> str:
    path = unquote(headers["x-amz-copy-source"].partition("?")[0]).lstrip("/")
    bucket, _, key = path.partition("/")
    _check_bucket_name(bucket)
    return f"{bucket}/{key}"


def _check_copy_conditions(headers: Mapping[str, str], source: PathInfo) -> None:
    if not _evaluate_read_conditions(headers, source, "x-amz-copy-source-"):
        raise PreconditionFailed("the source has not changed")


# Listings


async def _read_page(items: AsyncGenerator[T, None], limit: int) -> tuple[list[T], bool]:
    """Return up to `limit` items, and whether a further page follows."""
    page: list[T] = []
    async with aclosing(items):
        async for item in items:
            if len(page) == limit:
                return page, limit > 0
            page.append(item)
    return page, False


def _parse_page_size(query: Mapping[str, str], name: str) -> int:
    size = parse_uint(query.get(name, str(MAX_KEYS_PER_REQUEST)))
    if size is None:
        raise S3Error(400, "InvalidArgument", f"invalid {name}: {query[name]!r}")
    return min(size, MAX_KEYS_PER_REQUEST)


def _get_key_encoder(query: Mapping[str, str]) -> Callable[[str], str]:
    return quote if query.get("encoding-type") == "url" else str


def _encode_continuation_token(key: str) -> str:
    """Encode `key` as unpadded base64url, which needs no escaping in URLs or XML."""
    return urlsafe_b64encode(key.encode()).decode().rstrip("=")


def _decode_continuation_token(token: str) -> str:
    try:
        return urlsafe_b64decode(token + "=" * (-len(token) % 4)).decode()
    except ValueError as error:
        raise S3Error(400, "InvalidArgument", "invalid continuation token") from error


def _format_entry(key: str, info: PathInfo) -> str:
    if info.is_directory:
        return format_element("CommonPrefixes", format_fields(Prefix=key))
    storage_class = format_fields(StorageClass="STANDARD")
    return format_element(
        "Contents", format_fields(Key=key), _format_attributes(info), storage_class
    )


def _format_attributes(info: PathInfo) -> str:
    modified = format_timestamp(info.modified_at)
    return format_fields(LastModified=modified, ETag=info.etag, Size=info.size)
