"""A read-only, read-through cache for a bucket on another S3 server."""

import math
import re
from base64 import b64decode
from collections.abc import Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from functools import partial
from urllib.parse import quote, unquote_plus, urlencode

import msgspec
import trio
from cachetools import LRUCache, TTLCache
lazy import httpx2

from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NotFound,
    NotPermitted,
    PreconditionFailed,
)
from gossipcache.gateway.auth import current_token
from gossipcache.gateway.context import FrontendContext
from gossipcache.gateway.mirror.files import MirroredFile, OriginChecksum
from gossipcache.gateway.mirror.origin import OriginClient, OriginReason
from gossipcache.gateway.mirror.responses import ResponseCache
from gossipcache.gateway.mirror.sender import FileSender
from gossipcache.gateway.objects import SANDBOX_HEADER, check_name
from gossipcache.gateway.paths import PathInfo
from gossipcache.gateway.s3.checksums import CHECKSUM_FACTORIES
from gossipcache.gateway.s3.documents import parse_records
from gossipcache.gateway.s3.metadata import select_stored_headers
from gossipcache.gateway.s3.operations import S3Error, make_not_implemented_error
from gossipcache.gateway.s3.reads import (
    InvalidPartNumber,
    build_object_headers,
    parse_requested_part,
    respond_if_not_modified,
    select_content,
)
from gossipcache.gateway.s3.request import S3Request
from gossipcache.gateway.s3.responses import XML_HEADER, send_document
from gossipcache.gateway.s3.signer import BucketSigner, parse_error
from gossipcache.httpd.exchange import decode_json, parse_uint

MAX_FRESH_VERSIONS = 16_384
MAX_LISTED_ETAGS = 100_000
_LISTING_PARAMS = frozenset((
    "continuation-token", "delimiter", "encoding-type", "fetch-owner", "list-type", "marker",
    "max-keys", "prefix", "start-after",
))  # fmt: skip
_CONTENT_RANGE_PATTERN = re.compile(r"bytes ([0-9]{1,19})-([0-9]{1,19})/[0-9]+")
_CHECKSUM_PREFERENCE = tuple(
    f"x-amz-checksum-{name}"
    for name in ("sha256", "sha512", "sha1", "md5", "crc64nvme", "crc32c", "crc32")
)


class _OriginDenied(S3Error, NotPermitted):
    """The origin refuses the node's credentials."""


class _OriginNotFound(S3Error, NotFound):
    """The origin lacks the object or the bucket."""


class _ObjectVersion(msgspec.Struct):
    size: int
    etag: str
    modified_at: int
    metadata: dict[str, str]
    checksum: tuple[str, bytes] | None
    """The header that names the algorithm, and the digest."""


class _PartLocation(msgspec.Struct):
    start: int
    stop: int
    count: int | None
    """The number of the object's parts, or None if it was stored in one request."""


class BucketMirror(OriginClient):
    """The mirror of one entry of `gateway.s3_origins`."""

    def __init__(self, context: FrontendContext, origin: str) -> None:
        address, _, self.bucket = origin.rpartition("/")
        super().__init__(address, "gateway.s3_origins")
        self._files = FileSender(context, "s3")
        # One slow answer says nothing about the next, and a sync would keep old bytes for good.
        self._responses = ResponseCache(context, retry_interval_s=0.0)
        self._auth = BucketSigner(address)
        self._workers = context.env.workers
        self._fresh_versions: TTLCache[str, _ObjectVersion] = TTLCache(
            MAX_FRESH_VERSIONS, context.config.s3_ttl_s, trio.current_time
        )
        """By path. Recording each revalidation in the cluster would cost a write."""
        self._listed_etags = LRUCache[str, str](MAX_LISTED_ETAGS)
        """By path, what the latest listing has said, unless the object was looked up since."""

    async def handle_request(self, request: S3Request) -> None:
        """Serve a read of the bucket, and refuse everything else."""
        match request.operation:
            case "GetObject" | "HeadObject":
                await self._get_object(request)
            case "ListObjects":
                await self._list_objects(request)
            case "HeadBucket":
                await request.exchange.respond(200)
            case "GetBucketLocation":
                await send_document(request, "LocationConstraint")
            case operation if request.exchange.request.method == "GET":
                raise make_not_implemented_error(f"{operation} on a mirrored bucket")
            case _:
                raise NotPermitted(
                    f"cannot modify {self.bucket}: the mirror is read-only",
                    f"send the request to {self.address}",
                )

    def parse_reason(self, response: httpx2.Response, body: bytes) -> OriginReason:
        fields = parse_error(body)
        return OriginReason(fields.get("Code", ""), fields.get("Message", ""))

    def translate_rejection(
        self, response: httpx2.Response, reason: OriginReason, message: str
    ) -> GossipcacheError:
        match response.status_code:
            case 401 | 403:
                if self._auth.is_anonymous:
                    message += " (the node has no AWS credentials)"
                hint = "check the name, and the node's AWS credentials"
                return _OriginDenied(403, reason.code or "AccessDenied", message, hint)
            case 404:
                return _OriginNotFound(404, reason.code or "NoSuchKey", message, "check the name")
            case 416:  # Ranges are checked against the size before they reach the origin.
                return S3Error(416, "InvalidPartNumber", message, "use a lower number")
            case 412:  # Clients retry after this status.
                return S3Error(
                    503, "ServiceUnavailable", "the object has just changed", "try again"
                )
        hint = "check the request, and the node's AWS region and credentials"
        return S3Error(400, reason.code or "InvalidRequest", message, hint)

    async def _get_object(self, request: S3Request) -> None:
        check_name(request.path)
        # The origin might resolve these, and so leave the bucket or the token's prefix.
        if not {".", ".."}.isdisjoint(re.split(r"[/\\]", request.key)):
            raise make_not_implemented_error("a key with '.' or '..' on a mirrored bucket")
        path = f"/{quote(request.path)}"
        fresh = self._fresh_versions.get(path)
        if fresh is not None and self._matches_listing(path, fresh):
            try:
                await self._send_object(request, path, fresh)
                return
            except NotFound, PreconditionFailed, S3Error:
                # The origin or the client may know of a later version.
                self._fresh_versions.pop(path, None)
                if request.exchange.response_started:
                    raise
                request.exchange.response_headers.pop("content-range", None)  # From a 416.
        # Only a response with a body can tell `NoSuchBucket` from `NoSuchKey`.
        head = partial(self._head, path, explain_404=request.operation == "GetObject")
        data = await self._responses.revalidate(("s3", self.bucket, self.address, path), head)
        version = decode_json(data, _ObjectVersion)
        if not self._matches_listing(path, version):
            raise NodeUnreachable(
                f"cannot read {request.path!r}: it has changed, and the origin does not respond",
                "try again later",
            )
        await self._send_object(request, path, version)

    def _matches_listing(self, path: str, version: _ObjectVersion) -> bool:
        """Return whether `version` may be served. A sync would keep old bytes for good."""
        etag = version.etag.strip('"')
        return self._listed_etags.get(path, etag) == etag

    async def _send_object(self, request: S3Request, path: str, version: _ObjectVersion) -> None:
        info = PathInfo(
            request.path, version.modified_at, version.size, version.etag, version.metadata
        )
        if await respond_if_not_modified(request, info):
            return
        headers, part = build_object_headers(request.query, info), None
        number = parse_requested_part(request)
        if number is None:
            select_content(request, info)  # Rejects an unsatisfiable range as S3 does.
        else:
            part = await self._locate_part(path, version, number)
            if part.count is not None:
                headers = [*headers, ("x-amz-mp-parts-count", str(part.count))]
        checksum = None
        if version.checksum is not None:
            name, digest = version.checksum
            checksum = OriginChecksum(CHECKSUM_FACTORIES[name], digest)
        file = MirroredFile(
            ("s3-file", self.address, path, version.etag, str(version.size)),
            self.bucket,
            version.size,
            version.etag,
            checksum,
            partial(self.iter_range, path, self._auth, {"if-match": version.etag}, version.size),
            info.modified_at,
        )
        try:
            if part is None or not version.size:
                await self._files.send(request.exchange, file, headers)
            else:
                await self._files.send_part(request.exchange, file, headers, part.start, part.stop)
        except IntegrityError as error:  # Its usual status would blame the request.
            raise S3Error(502, "InternalError", error.message, error.hint) from error

    async def _locate_part(self, path: str, version: _ObjectVersion, number: int) -> _PartLocation:
        """Return where a part lies in an object, or raise `S3Error` if it has no such part."""
        part = _PartLocation(0, version.size, None)
        if "-" in version.etag and version.size:  # The ETag of a multipart upload ends in -PARTS.
            key = ("s3-part", self.bucket, self.address, path, version.etag, str(number))
            fetch = partial(self._fetch_part_location, path, version, number)
            data = await self._responses.revalidate(key, fetch, max_age_s=math.inf)
            part = decode_json(data, _PartLocation)
        if number > (part.count or 1):
            raise InvalidPartNumber(number, part.count or 1)
        return part

    async def _fetch_part_location(self, path: str, version: _ObjectVersion, number: int) -> bytes:
        url, condition = f"{path}?partNumber={number}", {"if-match": version.etag}
        headers = await self.fetch_headers(url, self._auth, condition)
        if "content-range" not in headers:  # Some servers send it only with the content.
            async with self.open("GET", url, self._auth, condition) as response:
                headers = response.headers
        if headers.get("etag", version.etag) != version.etag:
            raise self.make_invalid_response_error("it ignored the If-Match header")
        if "content-range" not in headers and headers.get("content-length") == str(version.size):
            # The origin does not keep parts, so for its clients the object has one.
            return msgspec.json.encode(_PartLocation(0, version.size, None))
        found = _CONTENT_RANGE_PATTERN.fullmatch(headers.get("content-range", ""))
        if found is None or not int(found[1]) <= int(found[2]) < version.size:
            raise self.make_invalid_response_error(f"no range for part {number} of {path}")
        count = parse_uint(headers.get("x-amz-mp-parts-count"))
        start, stop = int(found[1]), int(found[2]) + 1
        if count is None and stop - start < version.size:  # Clients would stop after this part.
            raise self.make_invalid_response_error(f"no number of parts for {path}")
        return msgspec.json.encode(_PartLocation(start, stop, count))

    async def _head(self, path: str, *, explain_404: bool) -> bytes:
        wanted = {"x-amz-checksum-mode": "ENABLED"}
        found = await self.fetch_headers(path, self._auth, wanted, explain_404=explain_404)
        # Headers are bytes. The gateway represents them as Latin-1.
        headers = {name.decode().lower(): text.decode("latin-1") for name, text in found.raw}
        size, etag = parse_uint(headers.get("content-length")), headers.get("etag", "")
        if size is None or not re.fullmatch('"[!#-~]+"', etag):
            raise self.make_invalid_response_error(f"no size or ETag for {path}")
        modified_at = 0
        with suppress(OverflowError, ValueError):
            modified_at = int(parsedate_to_datetime(headers.get("last-modified", "")).timestamp())
        metadata = dict(sorted(select_stored_headers(headers).items()))
        version = _ObjectVersion(size, etag, modified_at, metadata, _select_checksum(headers))
        self._fresh_versions[path] = version
        self._listed_etags.pop(path, None)
        return msgspec.json.encode(version)

    async def _list_objects(self, request: S3Request) -> None:
        prefix = f"{self.bucket}/{request.query.get('prefix', '')}"
        granted = current_token.get().prefix
        if not prefix.startswith(granted) or (granted and ".." in prefix):
            raise NotPermitted(
                f"cannot list {prefix!r}: the token is confined to the prefix {granted!r}",
                "list that prefix, or use another token",
            )
        params = sorted(item for item in request.query.items() if item[0] in _LISTING_PARAMS)
        path = f"/{self.bucket}?{urlencode(params, quote_via=quote)}".removesuffix("?")
        # A sync deletes the files that an old listing lacks, so none is repeated during an outage.
        document, _ = await self.read(path, self._auth)
        for item in await self._parse_listing(document):
            key = item.get("Key", "")
            if "encoding-type" in request.query:
                key = unquote_plus(key)
            self._listed_etags[quote(f"/{self.bucket}/{key}")] = item.get("ETag", "").strip('"')
        await request.exchange.respond(200, document, [XML_HEADER, SANDBOX_HEADER])

    async def _parse_listing(self, document: bytes) -> list[dict[str, str]]:
        """Return the objects in a listing. Clients would read any other XML as an empty one."""
        parse = partial(parse_records, document, "ListBucketResult", "Contents")
        with suppress(S3Error):
            roots, objects = await self._workers.run(parse)
            if roots:
                return objects
        raise self.make_invalid_response_error(f"no listing of {self.bucket}")


def _select_checksum(headers: Mapping[str, str]) -> tuple[str, bytes] | None:
    """Return the strongest checksum of an entire object that its headers contain."""
    found = {}
    for name in _CHECKSUM_PREFERENCE:
        if name in headers and headers.get("x-amz-checksum-type") != "COMPOSITE":
            with suppress(ValueError):  # Some servers mark a composite one only by "-PARTS".
                found[name] = b64decode(headers[name], validate=True)
    # With KMS or a customer's key, an ETag looks like an MD5 but is not.
    is_encrypted = headers.get("x-amz-server-side-encryption", "AES256") != "AES256"
    md5 = None if is_encrypted else re.fullmatch('"([0-9a-f]{32})"', headers["etag"])
    if md5:
        found["x-amz-checksum-md5"] = bytes.fromhex(md5[1])
    return next(((name, found[name]) for name in _CHECKSUM_PREFERENCE if name in found), None)
