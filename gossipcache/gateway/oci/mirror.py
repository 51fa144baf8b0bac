"""A pull-through cache for another registry."""

import hashlib
import math
import re
from functools import partial
from typing import Literal

import msgspec
from cachetools import LRUCache
lazy import httpx2

from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NotFound,
    NotPermitted,
)
from gossipcache.gateway.context import FrontendContext
from gossipcache.gateway.mirror.files import MirroredFile, OriginChecksum
from gossipcache.gateway.mirror.origin import OriginClient, OriginReason, RequestBlocked
from gossipcache.gateway.mirror.responses import ResponseCache
from gossipcache.gateway.mirror.sender import FileSender
from gossipcache.gateway.objects import DEFAULT_CONTENT_TYPE
from gossipcache.gateway.oci.auth import RegistryAuth
from gossipcache.gateway.oci.logins import DOCKER_HUB
from gossipcache.httpd.exchange import Exchange, decode_json, parse_uint
from gossipcache.model.fields import JsonObject
from gossipcache.protocol.index import compute_sha256_cid

DOCKER_HUB_ADDRESS = "https://registry-1.docker.io"
MAX_CACHED_TOKENS = 1024
ACCEPT_HEADERS = {
    # The same for all clients, so that a tag has one digest in the cache.
    "accept": "application/vnd.oci.image.index.v1+json,"
    " application/vnd.oci.image.manifest.v1+json,"
    " application/vnd.docker.distribution.manifest.list.v2+json,"
    " application/vnd.docker.distribution.manifest.v2+json, */*"
}


class RegistryDenied(NotPermitted):
    """The registry refuses the node's login, or requires one."""

    def __init__(self, api_code: str, message: str, hint: str) -> None:
        super().__init__(message, hint)
        self.api_code = api_code


class _Description(msgspec.Struct):
    digest: str
    size: int
    media_type: str


class _TagPage(msgspec.Struct):
    tags: list[str] | None


class _ReferrerPage(msgspec.Struct):
    manifests: list[JsonObject] | None


class _Error(msgspec.Struct):
    code: str = ""
    message: str = ""


class _ErrorResponse(msgspec.Struct):
    errors: list[_Error]


class RegistryMirror(OriginClient):
    """The mirror of one entry of `gateway.oci_origins`."""

    max_document_bytes = 4 * 2**20

    def __init__(self, context: FrontendContext, origin: str) -> None:
        self.host = origin.partition("://")[2]
        """The name that clients know the registry by, with its port if any."""
        address = DOCKER_HUB_ADDRESS if self.host == DOCKER_HUB else origin
        super().__init__(address, "gateway.oci_origins")
        self._auth_file = context.config.oci_auth_file
        self._files = FileSender(context, "oci")
        self._responses = ResponseCache(context)
        self._auths: LRUCache[str, RegistryAuth] = LRUCache(MAX_CACHED_TOKENS)
        """By repository."""

    async def send(
        self, exchange: Exchange, name: str, kind: Literal["blobs", "manifests"], reference: str
    ) -> None:
        """Respond to GET or HEAD for a digest or a tag of the repository `name`."""
        name = self._expand_name(name)
        upstream = f"{self.host}/{name}"
        prefix = ("oci", upstream, self.address, kind)
        describe = partial(self._describe, name, kind, reference)
        revalidate = partial(self._responses.revalidate, (*prefix, reference), describe)
        data = await revalidate(max_age_s=math.inf if ":" in reference else 0.0)
        found = decode_json(data, _Description)
        if reference != found.digest and not await self._responses.find((*prefix, found.digest)):
            await self._responses.store((*prefix, found.digest), data)  # For when it is down.
        path = f"/v2/{name}/{kind}/{found.digest}"
        file = MirroredFile(
            ("oci-file", self.address, found.digest, str(found.size)),
            upstream,
            found.size,
            f'"{found.digest}"',
            OriginChecksum(hashlib.sha256, bytes.fromhex(found.digest.removeprefix("sha256:"))),
            partial(self.iter_range, path, self._get_auth(name), ACCEPT_HEADERS, found.size),
            modified_at=0 if ":" in reference else None,
        )
        headers = [("content-type", found.media_type), ("docker-content-digest", found.digest)]
        try:
            await self._files.send(exchange, file, headers)
        except IntegrityError, NodeUnreachable:
            await revalidate()  # The registry may have misreported the size.
            raise

    async def list_tags(self, name: str) -> list[str]:
        """Return the tags of a repository, sorted."""
        pages = await self._list(name, "tags/list", _TagPage)
        return sorted(tag for page in pages for tag in page.tags or ())

    async def list_referrers(self, name: str, subject: str) -> list[JsonObject]:
        """Return the descriptors of the manifests that refer to the digest `subject`."""
        pages = await self._list(name, f"referrers/{subject}", _ReferrerPage)
        return [item for page in pages for item in page.manifests or ()]

    def parse_reason(self, response: httpx2.Response, body: bytes) -> OriginReason:
        try:
            first, *_ = decode_json(body, _ErrorResponse).errors
        except msgspec.DecodeError, ValueError:
            return OriginReason()
        return OriginReason(first.code, first.message)

    def translate_rejection(
        self, response: httpx2.Response, reason: OriginReason, message: str
    ) -> GossipcacheError:
        status = response.status_code
        if status in (404, 410):  # Only these may discard what is cached.
            return NotFound(message, "check the name")
        is_json = "json" in response.headers.get("content-type", "")
        if status == 403 and not (is_json or reason.code):
            return RequestBlocked(message)
        hint = "check the name, and the login in gateway.oci_auth_file"
        return RegistryDenied(reason.code, message, hint)

    async def _list[T](self, name: str, endpoint: str, kind: type[T]) -> list[T]:
        """Ask the registry, even during an outage. An old list would lack the newest images."""
        name = self._expand_name(name)
        pages = await self.read_json_pages(f"/v2/{name}/{endpoint}", self._get_auth(name), kind)
        # Gateways of the previous release repeat this entry, so it must not fall behind.
        key = ("oci", self.address, name, endpoint)
        await self._responses.update(key, msgspec.json.encode(pages))
        return pages

    async def _describe(self, name: str, kind: str, reference: str) -> bytes:
        """Look up a digest, size and type. Docker Hub does not count a HEAD request as a pull."""
        path, auth = f"/v2/{name}/{kind}/{reference}", self._get_auth(name)
        headers = await self.fetch_headers(path, auth, ACCEPT_HEADERS)
        digest = reference if ":" in reference else headers.get("docker-content-digest", "")
        size = parse_uint(headers.get("content-length"))
        if kind == "manifests" and not (size and re.fullmatch("sha256:[0-9a-f]{64}", digest)):
            data, response = await self.read(path, auth, ACCEPT_HEADERS)
            digest = reference if ":" in reference else compute_sha256_cid(data)
            size, headers = len(data), response.headers
        if not size:
            size = await self.fetch_size(path, auth, ACCEPT_HEADERS)
        if not size and digest != compute_sha256_cid(b""):
            raise self.make_invalid_response_error(f"no size for {path}")
        media_type = headers.get("content-type", "") if kind == "manifests" else ""
        if not re.fullmatch("[ -~]{1,255}", media_type):
            media_type = DEFAULT_CONTENT_TYPE
        return msgspec.json.encode(_Description(digest, size, media_type))

    def _expand_name(self, name: str) -> str:
        return f"library/{name}" if self.host == DOCKER_HUB and "/" not in name else name

    def _get_auth(self, name: str) -> RegistryAuth:
        return self._auths.setdefault(name, RegistryAuth(self, self._auth_file, self.host, name))
