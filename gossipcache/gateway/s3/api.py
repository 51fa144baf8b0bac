"""Handle S3 requests, as sent by aws, boto3, rclone, s3fs and pyarrow.

An object is a ref named `s3/BUCKET/KEY`. A bucket exists implicitly once it contains an object.
Multipart uploads are stateless: the upload id encodes the headers, and each part's ETag is its
digest. The requests of one upload can therefore go to different nodes.
"""

from __future__ import annotations

import hashlib
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing, suppress
from email.utils import formatdate
from functools import partial
from urllib.parse import quote, unquote
from xml.parsers import expat
from xml.sax.saxutils import escape

import msgspec

from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    IntegrityError,
    NotFound,
    NotPermitted,
    PreconditionFailed,
    UsageError,
)
from gossipcache.gateway.auth import Permission
from gossipcache.gateway.frontend import Frontend, is_modified_since, matches_etag
from gossipcache.gateway.objects.refs import OCTETS, Content, Value
from gossipcache.gateway.s3.chunked import CHECKSUM_HEADERS, AwsChunkedDecoder, ChecksumVerifier
from gossipcache.gateway.s3.operations import (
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
    move_query_params_to_headers,
    parse_sigv2,
    parse_sigv4,
)
from gossipcache.httpd.exchange import (
    Exchange,
    HttpRequest,
    decode_json,
    parse_uint,
    status_for_error,
)
from gossipcache.httpd.ranges import parse_range
from gossipcache.model.ids import TaskId, derive_task_id
from gossipcache.model.units import format_utc
from gossipcache.requests import MAX_BATCHED_FILE_BYTES
from gossipcache.system.concurrency import for_each_concurrent
from gossipcache.system.filesystem import Buffer

XML_HEADER = ("content-type", "application/xml")
MAX_XML_BYTES = 4 * 2**20
MAX_XML_ELEMENTS = 100_000
"""Enough for 10,000 parts, each with all its checksums."""
MAX_XML_TEXT_CHARS = 4096
"""Enough for the longest allowed key, which is 1,024 bytes."""
XML_CHUNK_BYTES = 64 * 1024
"""A new element must start in every chunk of this size, which bounds the parser's work."""
MAX_KEYS_PER_REQUEST = 1000
"""The limit for one page of a listing, and for one DeleteObjects request."""
MAX_MULTIPART_PARTS = 10_000
MAX_CONCURRENT_DELETES = 32
EMPTY_TAGGING_XML = b"<Tagging><TagSet></TagSet></Tagging>"
XMLNS_ATTRIBUTE = ' xmlns="http://s3.amazonaws.com/doc/2006-03-01/"'
_BUCKET_NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")
_SHA256_PATTERN = re.compile(r"[0-9a-f]{64}")
_CONTROL_CHAR_ESCAPES = {code: f"&#{code};" for code in range(32)}


class MultipartUploadMetadata(msgspec.Struct):
    """The object metadata from CreateMultipartUpload, encoded in the upload id."""

    type: str
    metadata: dict[str, str]
    salt: str
    """Makes the upload id unique."""


class S3Frontend(Frontend):
    """The front end for the S3 API at `/s3/`."""

    async def handle_request(self, exchange: Exchange) -> None:
        request = move_query_params_to_headers(exchange.request)
        path = unquote(request.target.partition("?")[0]).lstrip("/")
        bucket, _, key = path.partition("/")[2].partition("/")
        if not bucket:
            identify_operation(request, "service")
            await self._list_buckets(exchange)
        elif not _BUCKET_NAME_PATTERN.fullmatch(bucket):
            hint = "use 3 to 63 lowercase letters, digits, dots and hyphens"
            raise S3Error(400, "InvalidBucketName", f"invalid bucket name: {bucket!r}", hint)
        elif not key:
            await self._handle_bucket_request(
                exchange, identify_operation(request, "bucket"), bucket
            )
        else:
            await self._handle_object_request(
                exchange, identify_operation(request, "object"), bucket, key
            )

    async def send_error(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Send an S3 XML error document."""
        status, fields = _to_s3_error_response(error)
        await exchange.respond(
            status, _build_xml_document("Error", fields, namespace=""), [XML_HEADER]
        )

    # Signatures

    def get_granted_permission(self, request: HttpRequest) -> Permission | None:
        """Return the permission granted by the request's signature or token."""
        signer = self._verify_signature(request)
        return super().get_granted_permission(request) if signer is None else signer[0]

    def _verify_signature(
        self, request: HttpRequest
    ) -> tuple[Permission, str, SigV4Signature | SigV2Signature] | None:
        """Verify the request's signature and return the permission, token and signature.

        Return None if the request is unsigned or no token is required. Raise `S3Error` if the
        signature is invalid.
        """
        if self.access.tokens is None:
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
            (permission, token, signature)
            for permission, token in self.access.tokens
            if signature.is_signed_by(token)
        ]
        if not found:
            hint = "the secret key must be a token of this gateway"
            raise S3Error(403, "SignatureDoesNotMatch", "the signature does not match", hint)
        return found[0]

    # Buckets

    async def _handle_bucket_request(self, exchange: Exchange, operation: str, bucket: str) -> None:
        match operation:
            case "GetBucketTagging":
                await exchange.respond(200, EMPTY_TAGGING_XML, [XML_HEADER])
            case "GetBucketVersioning":
                await exchange.respond(
                    200, _build_xml_document("VersioningConfiguration", ""), [XML_HEADER]
                )
            case "GetBucketLocation":
                await self._check_bucket_exists(bucket)
                await exchange.respond(
                    200, _build_xml_document("LocationConstraint", ""), [XML_HEADER]
                )
            case "ListMultipartUploads":
                await exchange.respond(
                    200, _build_xml_document("ListMultipartUploadsResult", ""), [XML_HEADER]
                )
            case "ListObjects":
                await self._list_objects(exchange, bucket)
            case "HeadBucket":
                await self._check_bucket_exists(bucket)
                await exchange.respond(200, b"", [])
            case "CreateBucket":
                await self._read_verified_body(exchange, _get_headers(exchange))
                if await self._get_bucket_creation_time(bucket) is None:
                    value = Value(digest="", size=0, modified_at=self.get_cluster_time())
                    await self.refs.put(_build_cid(bucket), value)
                await exchange.respond(200, b"", [("location", f"/{bucket}")])
            case "DeleteBucket":
                async for _ in self.refs.entries(_build_cid(bucket, "")):
                    raise S3Error(409, "BucketNotEmpty", f"bucket {bucket} is not empty")
                # An implicit bucket has no ref, and disappeared with its last object.
                await self.refs.delete(_build_cid(bucket))
                await exchange.respond(204, b"", [])
            case "DeleteObjects":
                await self._delete_objects(exchange, bucket)
            case _:
                raise AssertionError(operation)

    async def _get_bucket_creation_time(self, bucket: str) -> float | None:
        """Return a bucket's creation time, or None if the bucket does not exist.

        For a bucket that was created implicitly, the mtime of one of its objects is used.
        """
        if found := await self.refs.find(_build_cid(bucket)):
            return found.value.modified_at
        async for entry in self.refs.entries(_build_cid(bucket, "")):
            if entry.value is not None:
                return entry.value.modified_at
        return None

    async def _check_bucket_exists(self, bucket: str) -> None:
        if await self.refs.find(_build_cid(bucket)) is None and not await self.refs.any(
            _build_cid(bucket, "")
        ):
            raise _make_no_such_bucket_error(bucket)

    async def _list_buckets(self, exchange: Exchange) -> None:
        names = [entry.cid async for entry in self.refs.entries("s3/", delimiter="/")]
        rows = []
        for name in dict.fromkeys(name.split("/")[1] for name in names):
            created_at = await self._get_bucket_creation_time(name)
            if created_at is not None:
                rows.append(
                    _format_xml_element(
                        "Bucket",
                        _format_text_element("Name", name),
                        _format_text_element("CreationDate", _format_timestamp(created_at)),
                    )
                )
        owner = "<Owner><ID>gossipcache</ID><DisplayName>gossipcache</DisplayName></Owner>"
        fields = owner + _format_xml_element("Buckets", *rows)
        await exchange.respond(
            200, _build_xml_document("ListAllMyBucketsResult", fields), [XML_HEADER]
        )

    async def _list_objects(self, exchange: Exchange, bucket: str) -> None:
        """Handle ListObjects and ListObjectsV2 (`list-type=2`)."""
        query = exchange.request.query
        prefix, delimiter = query.get("prefix", ""), query.get("delimiter", "")
        is_v1 = query.get("list-type") != "2"
        token = query.get("continuation-token", "")
        after = query.get("marker" if is_v1 else "start-after", "")
        limit = query.get("max-keys", str(MAX_KEYS_PER_REQUEST))
        wanted = parse_uint(limit)
        if wanted is None:
            raise S3Error(400, "InvalidArgument", f"invalid max-keys: {limit!r}")
        count = min(wanted, MAX_KEYS_PER_REQUEST)
        encode = quote if query.get("encoding-type") == "url" else str
        base = _build_cid(bucket, "")
        rows: list[str] = []
        last, is_truncated = "", False
        try:
            begin = _decode_base64url(token).decode() if token else after
        except ValueError as error:
            raise S3Error(400, "InvalidArgument", "invalid continuation token") from error
        entries = self.refs.entries(
            base + prefix, after=base + begin if begin else "", delimiter=delimiter
        )
        async with aclosing(entries):
            async for entry in entries:
                if len(rows) >= count:
                    is_truncated = count > 0
                    break
                last = entry.cid.removeprefix(base)
                if entry.value is None:
                    rows.append(
                        _format_xml_element(
                            "CommonPrefixes", _format_text_element("Prefix", encode(last))
                        )
                    )
                else:
                    rows.append(_format_object_entry(encode(last), entry.value))
        if not rows:
            await self._check_bucket_exists(bucket)
        fields = [
            _format_text_element("Name", bucket),
            _format_text_element("Prefix", encode(prefix)),
            _format_text_element("MaxKeys", count),
            _format_text_element("IsTruncated", "true" if is_truncated else "false"),
        ]
        if delimiter:
            fields.append(_format_text_element("Delimiter", encode(delimiter)))
        if encode is quote:
            fields.append(_format_text_element("EncodingType", "url"))
        if is_v1:
            fields.append(_format_text_element("Marker", encode(after)))
            fields += [_format_text_element("NextMarker", encode(last))] if is_truncated else []
        else:
            fields.append(_format_text_element("KeyCount", len(rows)))
            fields += [_format_text_element("StartAfter", encode(after))] if after else []
            fields += [_format_text_element("ContinuationToken", token)] if token else []
            fields += (
                [_format_text_element("NextContinuationToken", _encode_base64url(last.encode()))]
                if is_truncated
                else []
            )
        await exchange.respond(
            200, _build_xml_document("ListBucketResult", *fields, *rows), [XML_HEADER]
        )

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
            key = _format_text_element("Key", entry["Key"])
            try:
                validate_delete_objects_entry(entry)
                conditions = {"if-match": entry["ETag"]} if "ETag" in entry else {}
                await self._delete_object(_build_cid(bucket, entry["Key"]), conditions)
            except GossipcacheError as error:
                rows.append(_format_xml_element("Error", key, _to_s3_error_response(error)[1]))
            else:
                if not is_quiet:
                    rows.append(_format_xml_element("Deleted", key))

        unique = {tuple(entry.items()): entry for entry in objects}
        await for_each_concurrent(unique.values(), delete, limit=MAX_CONCURRENT_DELETES)
        await exchange.respond(200, _build_xml_document("DeleteResult", *rows), [XML_HEADER])

    # Objects

    async def _handle_object_request(
        self, exchange: Exchange, operation: str, bucket: str, key: str
    ) -> None:
        headers, cid = _get_headers(exchange), _build_cid(bucket, key)
        match operation:
            case "GetObjectTagging":
                await exchange.respond(200, EMPTY_TAGGING_XML, [XML_HEADER])
            case "GetObject" | "HeadObject":
                await self._send_object(exchange, await self._get_object_metadata(bucket, key))
            case "CopyObject":
                source = await self._get_copy_source(headers)
                value = msgspec.structs.replace(source, modified_at=self.get_cluster_time())
                if headers.get("x-amz-metadata-directive") == "REPLACE":
                    kind, metadata = _extract_metadata(headers)
                    value = msgspec.structs.replace(value, type=kind, metadata=metadata)
                instead_of = await self.evaluate_preconditions(headers, cid)
                await self.refs.put(cid, value, instead_of=instead_of)
                fields = (
                    _format_text_element("LastModified", _format_timestamp(value.modified_at)),
                    _format_text_element("ETag", value.etag),
                )
                await exchange.respond(
                    200, _build_xml_document("CopyObjectResult", *fields), [XML_HEADER]
                )
            case "PutObject":
                instead_of = await self.evaluate_preconditions(headers, cid)
                content = await self._store_request_body(exchange, (derive_task_id(cid, ""),))
                kind, metadata = _extract_metadata(headers)
                value = await self.put_ref(
                    cid, content, kind=kind, metadata=metadata, instead_of=instead_of
                )
                await exchange.respond(200, b"", [("etag", value.etag)])
            case "DeleteObject":
                await self._delete_object(cid, headers)
                await exchange.respond(204, b"", [])
            case _:
                await self._handle_multipart_request(exchange, operation, bucket, key)

    async def _delete_object(self, cid: str, conditions: Mapping[str, str]) -> None:
        version = await self.evaluate_preconditions(conditions, cid)
        if version is None:
            await self.refs.delete(cid)
        elif version != "none":
            with suppress(Conflict):
                if await self.refs.delete(cid, version=version):
                    return
            raise PreconditionFailed("the object has changed")

    async def _get_object_metadata(self, bucket: str, key: str) -> Value:
        found = await self.refs.find(_build_cid(bucket, key))
        if found is None:
            raise NotFound(f"no such key in {bucket}: {key!r}", "check the key")
        return found.value

    async def _send_object(self, exchange: Exchange, value: Value) -> None:
        request = exchange.request
        if "partNumber" in request.query and value.parts:
            raise make_not_implemented_error("'partNumber'")
        if not _evaluate_read_conditions(request.headers, value):
            await exchange.respond(304, b"", [("etag", value.etag)])
            return
        headers = {"content-type": value.type, **_select_stored_headers(value.metadata)}
        headers["last-modified"] = formatdate(value.modified_at, usegmt=True)
        # A presigned URL can override these response headers.
        for name in ("content-type", *STORED_HEADERS):
            if text := request.query.get(f"response-{name}"):
                headers[name] = text
        await self.blobs.send(exchange, value.contents, value.etag, list(headers.items()))

    async def _get_copy_source(self, headers: Mapping[str, str]) -> Value:
        """Return the source object of a copy request, after checking its conditions."""
        name = unquote(headers["x-amz-copy-source"].partition("?")[0])
        bucket, _, key = name.lstrip("/").partition("/")
        value = await self._get_object_metadata(bucket, key)
        if not _evaluate_read_conditions(headers, value, "x-amz-copy-source-"):
            raise PreconditionFailed("the source has not changed")
        return value

    # Multipart uploads

    async def _handle_multipart_request(
        self, exchange: Exchange, operation: str, bucket: str, key: str
    ) -> None:
        match operation:
            case "CreateMultipartUpload":
                salt = self.node.services.env.entropy(8).hex()
                headers = msgspec.json.encode(
                    MultipartUploadMetadata(*_extract_metadata(_get_headers(exchange)), salt)
                )
                fields = [_format_text_element("Bucket", bucket), _format_text_element("Key", key)]
                fields.append(_format_text_element("UploadId", _encode_base64url(headers)))
                document = _build_xml_document("InitiateMultipartUploadResult", *fields)
                await exchange.respond(200, document, [XML_HEADER])
            case "UploadPartCopy":
                part = await self._copy_part(_get_headers(exchange))
                fields = [
                    _format_text_element(
                        "LastModified", _format_timestamp(self.get_cluster_time())
                    ),
                    _format_text_element("ETag", _format_part_etag(part)),
                ]
                await exchange.respond(
                    200, _build_xml_document("CopyPartResult", *fields), [XML_HEADER]
                )
            case "UploadPart":
                part = await self._store_request_body(exchange, ())
                await exchange.respond(200, b"", [("etag", _format_part_etag(part))])
            case "CompleteMultipartUpload":
                await self._complete_multipart(exchange, bucket, key)
            case "AbortMultipartUpload":
                await exchange.respond(204, b"", [])
            case _:
                raise AssertionError(operation)

    async def _copy_part(self, headers: Mapping[str, str]) -> Content:
        value = await self._get_copy_source(headers)
        wanted = headers.get("x-amz-copy-source-range")
        start, stop = parse_range(wanted, value.size) or (0, value.size)
        if wanted not in (None, f"bytes={start}-{stop - 1}"):  # The source may be shorter by now.
            message = f"invalid range {wanted}: the source has {value.size} bytes"
            raise S3Error(416, "InvalidRange", message, "restart the copy")
        at = 0
        for content in value.contents:
            if (start, stop) == (at, at + content.size):
                return content
            at += content.size
        async with self.blobs.chunks(value.contents, start, stop) as parts:
            return await self.blobs.put(parts, needed_by=())

    async def _complete_multipart(self, exchange: Exchange, bucket: str, key: str) -> None:
        """Create the object from references to its parts, without copying them."""
        request, cid = exchange.request, _build_cid(bucket, key)
        upload = _parse_upload_id(request.query["uploadId"])
        # Here the x-amz-checksum-* headers describe the object, not the request's body.
        headers = _get_headers(exchange)
        checksums = {name: headers.pop(name) for name in CHECKSUM_HEADERS if name in headers}
        (records,) = await self._parse_xml_body(exchange, headers, "Part")
        numbers = [parse_uint(item.get("PartNumber", "").strip()) or 0 for item in records]
        if numbers != sorted(set(numbers)) or not 0 < len(numbers) <= MAX_MULTIPART_PARTS:
            raise S3Error(400, "InvalidPartOrder", "the parts are not in ascending order")
        digests = ["sha256:" + item.get("ETag", "").strip().strip('"') for item in records]
        known = [
            digest
            for digest in digests
            if _SHA256_PATTERN.fullmatch(digest.removeprefix("sha256:"))
        ]
        found = await self.blobs.find_all(known)
        parts = tuple(found[digest] for digest in digests if digest in found)
        if len(parts) < len(digests):
            raise S3Error(400, "InvalidPart", "a part is missing", "upload all parts again")
        combined_hash = hashlib.sha256("".join(digests).encode()).hexdigest()
        value = Value(
            digest=digests[0] if len(parts) == 1 else f"sha256:{combined_hash}",
            size=sum(part.size for part in parts),
            modified_at=self.get_cluster_time(),
            type=upload.type,
            metadata=upload.metadata,
            parts=parts if len(parts) > 1 else (),
        )
        if headers.get("x-amz-mp-object-size", str(value.size)) != str(value.size):
            raise UsageError(
                f"x-amz-mp-object-size does not match the size of the parts ({value.size} bytes)"
            )
        await self._verify_stored_checksums(parts, checksums)
        await self.refs.put(cid, value, instead_of=await self.evaluate_preconditions(headers, cid))
        fields = (
            _format_text_element("Bucket", bucket),
            _format_text_element("Key", key),
            _format_text_element("ETag", value.etag),
        )
        location = _format_text_element("Location", request.target)
        document = _build_xml_document("CompleteMultipartUploadResult", location, *fields)
        await exchange.respond(200, document, [XML_HEADER])

    # Bodies

    async def _store_request_body(
        self, exchange: Exchange, needed_by: tuple[TaskId, ...]
    ) -> Content:
        """Verify and store the request body.

        See `Contents.receive` for how references to the stored blob are recorded.
        """
        headers = _get_headers(exchange)
        payload_hash = headers.get("x-amz-content-sha256", "")
        digest = f"sha256:{payload_hash}" if _SHA256_PATTERN.fullmatch(payload_hash) else None
        is_large = int(headers.get("content-length", 0)) > MAX_BATCHED_FILE_BYTES
        # With `Expect: 100-continue`, we can skip a body that is already cached.
        is_optional = is_large and "expect" in headers
        if digest and is_optional and (kept := await self.blobs.kept(digest)):
            await self._verify_stored_checksums([kept], headers)
            return kept
        async with aclosing(self._iter_verified_body(exchange, headers)) as body:
            return await self.blobs.put(body, digest, needed_by)

    async def _verify_stored_checksums(
        self, contents: Sequence[Content], headers: Mapping[str, str]
    ) -> None:
        """Raise `IntegrityError` unless `contents` match the checksums in `headers`, if any."""
        checksums = ChecksumVerifier(headers)
        if checksums.is_empty:
            return
        async with self.blobs.chunks(contents, 0, sum(item.size for item in contents)) as parts:
            async for part in parts:
                await self.node.services.env.workers.run(partial(checksums.update, part))
        checksums.verify({})

    async def _iter_verified_body(
        self, exchange: Exchange, headers: Mapping[str, str]
    ) -> AsyncGenerator[Buffer, None]:
        """Yield the decoded body, then verify it. The caller verifies x-amz-content-sha256."""
        run = self.node.services.env.workers.run
        payload_hash = headers.get("x-amz-content-sha256", "")
        checksums, chunks, size = ChecksumVerifier(headers), None, 0
        # Clients that do not sign their requests omit x-amz-content-sha256.
        is_chunked = "aws-chunked" in headers.get("content-encoding", "")
        if payload_hash.startswith("STREAMING-") or (is_chunked and not payload_hash):
            signatures = None
            is_signed = payload_hash.startswith("STREAMING-AWS4")
            if is_signed and (signer := self._verify_signature(exchange.request)):
                _, token, signature = signer
                signatures = (
                    ChunkSignatureVerifier(signature, token)
                    if isinstance(signature, SigV4Signature)
                    else None
                )
            chunks = AwsChunkedDecoder(signatures)
        async with aclosing(exchange.iter_body()) as parts:
            async for part in parts:
                data = part if chunks is None else await run(partial(chunks.decode, part))
                if not checksums.is_empty:
                    await run(partial(checksums.update, data))
                size += len(data)
                yield data  # noqa: ASYNC119 (no cancel scope)
        checksums.verify({} if chunks is None else chunks.finish())
        if int(headers.get("x-amz-decoded-content-length", size)) != size:
            message = f"x-amz-decoded-content-length does not match the body size ({size} bytes)"
            raise S3Error(400, "IncompleteBody", message, "retry the upload")

    async def _read_verified_body(self, exchange: Exchange, headers: Mapping[str, str]) -> bytes:
        data = bytearray()
        async with aclosing(self._iter_verified_body(exchange, headers)) as parts:
            async for part in parts:
                data += part
                if len(data) > MAX_XML_BYTES:
                    message = f"the XML body exceeds the limit of {MAX_XML_BYTES} bytes"
                    raise S3Error(400, "MaxMessageLengthExceeded", message)
        payload_hash = headers.get("x-amz-content-sha256", "")
        if (
            _SHA256_PATTERN.fullmatch(payload_hash)
            and hashlib.sha256(data).hexdigest() != payload_hash
        ):
            raise IntegrityError(
                "the body does not match x-amz-content-sha256", "retry the request"
            )
        return bytes(data)

    async def _parse_xml_body(
        self, exchange: Exchange, headers: Mapping[str, str], *names: str
    ) -> list[list[dict[str, str]]]:
        """Parse the XML request body, and return the matching elements for each given name."""
        data = await self._read_verified_body(exchange, headers)
        return await self.node.services.env.workers.run(partial(_parse_xml_records, data, *names))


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
    return status, _format_text_element("Code", name) + _format_text_element("Message", str(error))


def _get_headers(exchange: Exchange) -> dict[str, str]:
    """Return the request's headers, including those in the query of a presigned URL."""
    return move_query_params_to_headers(exchange.request).headers


def _evaluate_read_conditions(headers: Mapping[str, str], value: Value, prefix: str = "") -> bool:
    """Evaluate the conditional headers of a read request (RFC 9110, section 13.2.2).

    Returns False if the client's copy of `value` is up to date, and raises `PreconditionFailed` if
    a precondition fails. `prefix` is prepended to each header name.
    """
    if (wanted := headers.get(f"{prefix}if-match")) is not None:
        has_changed = not matches_etag(wanted, value.etag)
    else:
        has_changed = bool(is_modified_since(headers.get(f"{prefix}if-unmodified-since"), value))
    if has_changed:
        raise PreconditionFailed("the object has changed")
    if (known := headers.get(f"{prefix}if-none-match")) is not None:
        return not matches_etag(known, value.etag)
    return is_modified_since(headers.get(f"{prefix}if-modified-since"), value) is not False


def _select_stored_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Select the headers that are stored with an object."""
    return {
        name: text
        for name, text in headers.items()
        if name in STORED_HEADERS or name.startswith("x-amz-meta-")
    }


def _extract_metadata(headers: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """Return an object's content type and its other stored headers."""
    kept = _select_stored_headers(headers)
    codings = [item.strip() for item in kept.pop("content-encoding", "").split(",")]
    if coding := ",".join(item for item in codings if item not in ("", "aws-chunked")):
        kept["content-encoding"] = coding
    return headers.get("content-type", OCTETS), kept


def _build_cid(bucket: str, *key: str) -> str:
    return "/".join(("s3", bucket, *key))


def _format_part_etag(part: Content) -> str:
    return f'"{part.digest.removeprefix("sha256:")}"'


def _parse_upload_id(text: str) -> MultipartUploadMetadata:
    try:
        return decode_json(_decode_base64url(text), MultipartUploadMetadata)
    except ValueError as error:
        raise S3Error(404, "NoSuchUpload", "no such upload", "start a new upload") from error


def _encode_base64url(data: bytes) -> str:
    """Encode as unpadded base64url, which needs no escaping in URLs or XML."""
    return urlsafe_b64encode(data).decode().rstrip("=")


def _decode_base64url(text: str) -> bytes:
    """Decode unpadded base64url, or raise `ValueError`."""
    return urlsafe_b64decode(text + "=" * (-len(text) % 4))


def _make_no_such_bucket_error(bucket: str) -> S3Error:
    hint = f"create it with `aws s3 mb s3://{bucket}`, or upload an object to it"
    return S3Error(404, "NoSuchBucket", f"no such bucket: {bucket!r}", hint)


# XML


def _format_text_element(name: str, value: object) -> str:
    """Build a text element, escaping control characters so that parsers preserve them."""
    return _format_xml_element(name, escape(str(value)).translate(_CONTROL_CHAR_ESCAPES))


def _format_xml_element(name: str, *inner: str) -> str:
    return f"<{name}>{''.join(inner)}</{name}>"


def _build_xml_document(name: str, *inner: str, namespace: str = XMLNS_ATTRIBUTE) -> bytes:
    text = f'<?xml version="1.0" encoding="UTF-8"?>\n<{name}{namespace}>{"".join(inner)}</{name}>'
    return text.encode()


def _format_object_entry(key: str, value: Value) -> str:
    fields = {
        "Key": key,
        "LastModified": _format_timestamp(value.modified_at),
        "ETag": value.etag,
        "Size": value.size,
        "StorageClass": "STANDARD",
    }
    return _format_xml_element(
        "Contents", *(_format_text_element(name, text) for name, text in fields.items())
    )


def _format_timestamp(at: float) -> str:
    return format_utc(at).replace(" ", "T")


def _parse_xml_records(data: bytes, *names: str) -> list[list[dict[str, str]]]:
    """Parse XML, returning each element with one of `names` as a dict of its children's text.

    DTDs are rejected to prevent entity expansion attacks, and all sizes are bounded.
    """
    parser = expat.ParserCreate(namespace_separator=" ")
    parser.buffer_text = True  # Avoid one callback per line.
    found: dict[str, list[dict[str, str]]] = {name: [] for name in names}
    path: list[str] = [""]
    count = 0

    def malformed_error(what: str) -> S3Error:
        return S3Error(400, "MalformedXML", f"invalid XML: the document {what}")

    def reject_dtd(*_about: object) -> None:
        raise malformed_error("has a DTD")

    def on_start_element(tag: str, _attributes: object) -> None:
        nonlocal count
        count += 1
        if count > MAX_XML_ELEMENTS:
            raise malformed_error("has too many elements")
        path.append(tag.rpartition(" ")[2])
        if path[-2] in found:
            found[path[-2]][-1][path[-1]] = ""
        if path[-1] in found:
            found[path[-1]].append({})

    def read(text: str) -> None:
        if path[-2] in found:
            record = found[path[-2]][-1]
            record[path[-1]] += text
            if len(record[path[-1]]) > MAX_XML_TEXT_CHARS:
                raise malformed_error("has a text node that is too long")

    parser.StartDoctypeDeclHandler = reject_dtd
    parser.StartElementHandler = on_start_element
    parser.EndElementHandler = lambda _tag: path.pop()
    parser.CharacterDataHandler = read
    try:
        for start in range(0, len(data), XML_CHUNK_BYTES):
            before, step = count, data[start : start + XML_CHUNK_BYTES]
            parser.Parse(step, False)
            if count == before and len(step) == XML_CHUNK_BYTES:
                raise malformed_error("has an element that is too long")
        parser.Parse(b"", True)
    except expat.ExpatError as error:
        raise malformed_error(f"is not well-formed ({error})") from error
    return list(found.values())
