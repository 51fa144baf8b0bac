"""Create, list and delete buckets.

A bucket exists while it has a marker or an object, because other interfaces store names without
creating buckets. For the same reason, a client may write to a bucket that was never created.
"""

import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass

import trio

from gossipcache.errors import Busy, NoSpace, NotPermitted, QuorumLost, TimedOut
from gossipcache.gateway.auth import current_token
from gossipcache.gateway.listing import PathLister
from gossipcache.gateway.objects import BUCKET_MARKER_PREFIX, ObjectStore
from gossipcache.gateway.paths import PathInfo
from gossipcache.gateway.s3.bodies import BodyReader
from gossipcache.gateway.s3.documents import (
    OWNER_XML,
    format_element,
    format_fields,
    format_timestamp,
)
from gossipcache.gateway.s3.hosts import make_virtual_host_error
from gossipcache.gateway.s3.listings import (
    decode_continuation_token,
    encode_continuation_token,
    format_entry,
    get_key_encoder,
    parse_page_size,
    read_page,
)
from gossipcache.gateway.s3.multipart import delete_uploads
from gossipcache.gateway.s3.operations import S3Error
from gossipcache.gateway.s3.request import S3Request, is_bucket_name
from gossipcache.gateway.s3.responses import send_document
from gossipcache.requests import ImportRequest, TaskQuery

MAX_BUCKETS_PER_PAGE = 10_000
_NOT_A_HOST_NAME_PATTERN = re.compile(r"\.[.-]|-\.|^([0-9]+\.){3}[0-9]+$")
"""Only CreateBucket refuses these names, so that what other interfaces store stays visible."""


@dataclass
class BucketHandlers:
    """The handlers of the operations on buckets."""

    objects: ObjectStore
    lister: PathLister
    bodies: BodyReader
    mirrored: Collection[str]
    """The names of the mirrored buckets."""

    def __post_init__(self) -> None:
        self._retaining: dict[str, trio.Event] = {}
        """The buckets whose marker a deletion is creating. The event is set when it has tried."""

    async def create_bucket(self, request: S3Request) -> None:
        if _NOT_A_HOST_NAME_PATTERN.search(request.bucket):
            hint = "use a valid host name, and not an IP address"
            raise S3Error(
                400, "InvalidBucketName", f"invalid bucket name: {request.bucket!r}", hint
            )
        body = await self.bodies.read_body(request)
        # Any other body is an object, whose client has put the bucket into the host name.
        if body and b"CreateBucketConfiguration" not in body:
            raise make_virtual_host_error(request.exchange.request)
        has_marker = False
        with suppress(QuorumLost):  # Another marker does no harm.
            has_marker = await self._has_marker(request.bucket)
        if not has_marker:
            await self._put_marker(request.bucket)
        await request.exchange.respond(200, b"", [("location", f"/{request.bucket}")])

    async def delete_bucket(self, request: S3Request) -> None:
        """Delete an empty bucket and its multipart uploads."""
        bucket = request.bucket
        if await self.lister.has_entries(f"{bucket}/"):
            raise S3Error(409, "BucketNotEmpty", f"bucket {bucket} is not empty")
        marker = TaskQuery(_build_marker_cid(bucket))
        if not await self.objects.delete(marker) and not _is_confined_to(bucket):
            raise _make_no_such_bucket_error(request)
        await delete_uploads(self.objects, f"{bucket}/")
        await request.exchange.respond(204)

    async def head_bucket(self, request: S3Request) -> None:
        await self._check_exists(request)
        await request.exchange.respond(200)

    async def get_location(self, request: S3Request) -> None:
        await self._check_exists(request)
        await send_document(request, "LocationConstraint")

    async def get_versioning(self, request: S3Request) -> None:
        await send_document(request, "VersioningConfiguration")

    async def get_tagging(self, request: S3Request) -> None:
        await send_document(request, "Tagging", format_element("TagSet"))

    async def list_buckets(self, request: S3Request) -> None:
        prefix = request.query.get("prefix")
        after = decode_continuation_token(request.query.get("continuation-token", ""))
        limit = parse_page_size(request.query, "max-buckets", MAX_BUCKETS_PER_PAGE)
        buckets = {
            entry.path.removesuffix("/"): entry
            async for entry in self.lister.iter_entries("", delimiter="/")
            if entry.is_directory
        }
        async for task in self.objects.iter_tasks(BUCKET_MARKER_PREFIX):
            name = task.name.removeprefix(BUCKET_MARKER_PREFIX).removesuffix("/")
            buckets[name] = PathInfo.from_task(task)
        granted = current_token.get().prefix
        for name in self.mirrored:
            if _is_confined_to(name) or f"{name}/".startswith(granted):
                buckets[name] = PathInfo(f"{name}/", created_at=0)
        names = sorted(
            name
            for name in buckets
            if is_bucket_name(name) and name.startswith(prefix or "") and name > after
        )
        rows = [
            format_element(
                "Bucket",
                format_fields(Name=name, CreationDate=format_timestamp(buckets[name].modified_at)),
            )
            for name in names[:limit]
        ]
        token = encode_continuation_token(names[limit - 1]) if 0 < limit < len(names) else None
        await send_document(
            request,
            "ListAllMyBucketsResult",
            OWNER_XML,
            format_element("Buckets", *rows),
            format_fields(ContinuationToken=token, Prefix=prefix),
        )

    async def list_objects(self, request: S3Request) -> None:
        """Handle ListObjects and ListObjectsV2 (`list-type=2`)."""
        query, base = request.query, f"{request.bucket}/"
        prefix, delimiter = query.get("prefix", ""), query.get("delimiter", "")
        is_v1 = query.get("list-type") != "2"
        token = query.get("continuation-token")
        after = query.get("marker" if is_v1 else "start-after", "")
        key_token, _, directory_digest = (token or "").partition(".")
        start = decode_continuation_token(key_token) if token else after
        limit, encode = parse_page_size(query, "max-keys"), get_key_encoder(query)
        await self.lister.check_listable(base + prefix)
        entries, is_truncated = await read_page(
            self.lister.iter_entries(
                base + prefix,
                after=base + start if start else "",
                delimiter=delimiter,
                directory_digest=directory_digest.replace("-", ":"),
            ),
            limit,
        )
        if not entries:
            await self._check_exists(request)
        last = entries[-1].path.removeprefix(base) if is_truncated else None
        fields = format_fields(
            Name=request.bucket,
            Prefix=encode(prefix),
            MaxKeys=limit,
            IsTruncated=str(is_truncated).lower(),
            Delimiter=encode(delimiter) or None,
            EncodingType=query.get("encoding-type"),
        )
        if is_v1:
            fields += format_fields(Marker=encode(after), NextMarker=last and encode(last))
        else:
            next_token = last and encode_continuation_token(last)
            if next_token and entries[-1].directory_digest:
                # The pages must not join two versions of a directory.
                next_token += "." + entries[-1].directory_digest.replace(":", "-")
            fields += format_fields(
                KeyCount=len(entries),
                StartAfter=encode(after) or None,
                ContinuationToken=token,
                NextContinuationToken=next_token,
            )
        owner = OWNER_XML if is_v1 or query.get("fetch-owner") == "true" else ""
        rows = [format_entry(encode(one.path.removeprefix(base)), one, owner) for one in entries]
        await send_document(request, "ListBucketResult", fields, *rows)

    async def _check_exists(self, request: S3Request) -> None:
        """Raise `S3Error` unless the bucket has a marker or an object."""
        bucket = request.bucket
        if not await self._has_marker(bucket) and not await self.lister.has_entries(f"{bucket}/"):
            raise _make_no_such_bucket_error(request)

    async def is_known(self, bucket: str) -> bool:
        """Return whether the token can see that a bucket exists, with the machines that are on."""
        if bucket in self.mirrored:
            return True
        with suppress(Busy, NotPermitted, QuorumLost, TimedOut):
            if await self._has_marker(bucket):
                return True
            return bool((await self.objects.list_available(f"{bucket}/")).entries)
        return False

    async def retain(self, bucket: str) -> None:
        """Make a bucket outlive its last object. Call this before deleting objects.

        `aws s3 rb --force` deletes all objects, and then expects that it can delete the bucket.
        """
        if await self._has_marker(bucket):
            return
        if bucket in self._retaining:
            # Concurrent deletions would each list the bucket, and write one name in turn.
            await self._retaining[bucket].wait()
            if not await self._has_marker(bucket):
                await self._mark_unless_empty(bucket)
            return
        self._retaining[bucket] = trio.Event()
        try:
            await self._mark_unless_empty(bucket)
        finally:
            self._retaining.pop(bucket).set()

    async def _mark_unless_empty(self, bucket: str) -> None:
        if await self.lister.has_entries(f"{bucket}/"):
            # A node whose store is full must still be able to delete objects. So must one
            # that may write only a part of the bucket.
            with suppress(NoSpace, NotPermitted):
                await self._put_marker(bucket)

    async def _has_marker(self, bucket: str) -> bool:
        marker = TaskQuery(_build_marker_cid(bucket))
        return _is_confined_to(bucket) or await self.objects.find(marker) is not None

    async def _put_marker(self, bucket: str) -> None:
        # All markers are equal, so this needs no condition, which would need a quorum.
        await self.objects.put(ImportRequest(None, _build_marker_cid(bucket)), b"")


def _build_marker_cid(bucket: str) -> str:
    # The slash gives the marker the permissions of the bucket's objects.
    return f"{BUCKET_MARKER_PREFIX}{bucket}/"


def _is_confined_to(bucket: str) -> bool:
    """Return whether the token's prefix is inside a bucket, which then counts as existing."""
    return current_token.get().prefix.startswith(f"{bucket}/")


def _make_no_such_bucket_error(request: S3Request) -> S3Error:
    bucket, gateway = request.bucket, request.exchange.request.base_url or "GATEWAY"
    # Without the endpoint, the command would create the bucket at Amazon.
    hint = f"create it with `aws --endpoint-url {gateway}/s3 s3 mb s3://{bucket}`"
    return S3Error(404, "NoSuchBucket", f"no such bucket: {bucket!r}", hint)
