"""A pull-through cache for another registry.

See the "Token Authentication Specification" of the CNCF Distribution project for the login.
"""

from __future__ import annotations

import hashlib
import math
import re
from base64 import b64encode
from functools import partial
from typing import TYPE_CHECKING, Annotated, Literal, TypeVar
from urllib.parse import urlencode

import msgspec
import trio
from cachetools import LRUCache

from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NotFound,
    NotPermitted,
    UsageError,
)
from gossipcache.gateway.context import FrontendContext
from gossipcache.gateway.mirror.files import MirroredFile, OriginChecksum
from gossipcache.gateway.mirror.origin import OriginAuth, OriginClient, RequestBlocked
from gossipcache.gateway.mirror.responses import ResponseCache
from gossipcache.gateway.mirror.sender import FileSender
from gossipcache.gateway.objects import DEFAULT_CONTENT_TYPE
from gossipcache.httpd.exchange import Exchange, decode_json, parse_uint
from gossipcache.model.fields import JsonObject
from gossipcache.protocol.index import compute_sha256_cid

if TYPE_CHECKING:
    import httpx2

DOCKER_HUB = "docker.io"
DOCKER_HUB_ADDRESS = "https://registry-1.docker.io"
MAX_CACHED_TOKENS = 1024
ACCEPT_HEADERS = {
    # The same for all clients, so that a tag has one digest in the cache.
    "accept": "application/vnd.oci.image.index.v1+json,"
    " application/vnd.oci.image.manifest.v1+json,"
    " application/vnd.docker.distribution.manifest.list.v2+json,"
    " application/vnd.docker.distribution.manifest.v2+json, */*"
}
_CHALLENGE_PARAM_PATTERN = re.compile(r'(\w+)="([^"]*)"')

T = TypeVar("T")


class RegistryDenied(NotPermitted):
    """The registry refuses the node's login, or requires one."""


class _Description(msgspec.Struct):
    digest: str
    size: int
    media_type: str


class _TagPage(msgspec.Struct):
    tags: list[str] | None = None


class _ReferrerPage(msgspec.Struct):
    manifests: list[JsonObject] | None = None


class _TokenResponse(msgspec.Struct):
    token: str = ""
    access_token: str = ""


class _Login(msgspec.Struct):
    auth: Annotated[str, msgspec.Meta(pattern="^[A-Za-z0-9+/=]*$")] = ""
    username: str = ""
    password: str = ""


class _AuthFile(msgspec.Struct):
    auths: dict[str, _Login]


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
        self._auths: LRUCache[str, _RegistryAuth] = LRUCache(MAX_CACHED_TOKENS)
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
        except (IntegrityError, NodeUnreachable):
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

    def translate_rejection(self, response: httpx2.Response, message: str) -> GossipcacheError:
        if response.status_code == 403 and "json" not in response.headers.get("content-type", ""):
            return RequestBlocked(message)
        if response.status_code in (401, 403):
            return RegistryDenied(message, "check the name, and the login in gateway.oci_auth_file")
        return NotFound(message, "check the name")

    async def read_login(self) -> str:
        """Return the Basic credentials for this registry from `gateway.oci_auth_file`, if any."""
        if self._auth_file is None:
            return ""
        try:
            logins = decode_json(await trio.Path(self._auth_file).read_bytes(), _AuthFile).auths
        except (OSError, msgspec.DecodeError) as error:
            raise UsageError(
                f"cannot read gateway.oci_auth_file: {error}", "create it with 'docker login'"
            ) from error
        for key, login in logins.items():
            host = key.rpartition("://")[2].partition("/")[0]
            if self.host == (DOCKER_HUB if host == f"index.{DOCKER_HUB}" else host):
                encoded = login.auth
                if not encoded and login.username:
                    encoded = b64encode(f"{login.username}:{login.password}".encode()).decode()
                if encoded:
                    return f"Basic {encoded}"
        return ""

    async def _list(self, name: str, endpoint: str, kind: type[T]) -> list[T]:
        name = self._expand_name(name)

        async def fetch() -> bytes:
            path = f"/v2/{name}/{endpoint}"
            return msgspec.json.encode(await self.read_json_pages(path, self._get_auth(name), kind))

        data = await self._responses.revalidate(("oci", self.address, name, endpoint), fetch)
        return decode_json(data, list[kind])  # type: ignore[valid-type]

    async def _describe(self, name: str, kind: str, reference: str) -> bytes:
        """Look up a digest, size and type. Docker Hub does not count a HEAD request as a pull."""
        path, auth = f"/v2/{name}/{kind}/{reference}", self._get_auth(name)
        async with self.open("HEAD", path, auth, ACCEPT_HEADERS) as response:
            headers = response.headers
        digest = reference if ":" in reference else headers.get("docker-content-digest", "")
        size = parse_uint(headers.get("content-length"))
        if kind == "manifests" and not (size and re.fullmatch("sha256:[0-9a-f]{64}", digest)):
            data, response = await self.read(path, auth, ACCEPT_HEADERS)
            digest = reference if ":" in reference else compute_sha256_cid(data)
            size, headers = len(data), response.headers
        if size is None or (not size and digest != compute_sha256_cid(b"")):
            raise self.make_invalid_response_error(f"no size for {path}")
        media_type = headers.get("content-type", "") if kind == "manifests" else ""
        if not re.fullmatch("[ -~]{1,255}", media_type):
            media_type = DEFAULT_CONTENT_TYPE
        return msgspec.json.encode(_Description(digest, size, media_type))

    def _expand_name(self, name: str) -> str:
        return f"library/{name}" if self.host == DOCKER_HUB and "/" not in name else name

    def _get_auth(self, name: str) -> _RegistryAuth:
        return self._auths.setdefault(name, _RegistryAuth(self, name))


class _RegistryAuth(OriginAuth):
    """The permission to pull from one repository, which is renewed when the registry rejects it."""

    def __init__(self, registry: RegistryMirror, name: str) -> None:
        super().__init__()
        self._registry = registry
        self._scope = f"repository:{name}:pull"

    async def accept_challenge(self, response: httpx2.Response) -> bool:
        registry = self._registry
        scheme, _, text = response.headers.get("www-authenticate", "").partition(" ")
        params = dict(_CHALLENGE_PARAM_PATTERN.findall(text))
        login = await registry.read_login()
        realm = params.get("realm")
        if scheme.lower() == "basic":
            self.authorization = login
        elif scheme.lower() == "bearer" and realm:
            query = {"service": params.get("service", ""), "scope": self._scope}
            url = f"{realm}{'&' if '?' in realm else '?'}{urlencode(query)}"
            data, _ = await registry.read(url, OriginAuth(login))
            granted = registry.decode_json(data, _TokenResponse)
            token = granted.token or granted.access_token
            if not re.fullmatch("[!-~]+", token):
                raise registry.make_invalid_response_error("it has not granted a token")
            self.authorization = f"Bearer {token}"
        return bool(self.authorization)
