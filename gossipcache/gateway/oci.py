"""An OCI registry (OCI distribution specification 1.1), for skopeo, docker, podman and containerd.

A tag is a ref named `oci/REPOSITORY` that points to a manifest, which in turn refers to the layers.
Blobs are shared by all repositories. A referrer, such as a signature, gets an additional ref under
the digest of its subject.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing

import msgspec

from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NotFound,
    NotPermitted,
    PreconditionFailed,
    Unauthenticated,
)
from gossipcache.gateway.frontend import Frontend, build_auth_challenge_headers
from gossipcache.gateway.objects.blobs import SANDBOX, Upload
from gossipcache.gateway.objects.refs import OCTETS, Content
from gossipcache.httpd.exchange import (
    Exchange,
    HttpRequest,
    decode_json,
    parse_uint,
    status_for_error,
)
from gossipcache.model.ids import derive_task_id

JSON_HEADER = ("content-type", "application/json")
MAX_MANIFEST_BYTES = 4 * 2**20
MAX_TAGS_PER_PAGE = 10_000
_REPOSITORY_PATTERN = re.compile(r"[a-z0-9]+([._-]+[a-z0-9]+)*(/[a-z0-9]+([._-]+[a-z0-9]+)*)*")
_TAG_PATTERN = re.compile(r"[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}")
_DIGEST_PATTERN = re.compile(r"sha256:[0-9a-f]{64}")
ARTIFACT_TYPE_KEY = "artifactType"
"""The key under which a referrer's artifact type is stored next to its annotations."""
_IMAGE_MEDIA_TYPE = "application/vnd.oci.image.manifest.v1+json"
_INDEX_MEDIA_TYPE = "application/vnd.oci.image.index.v1+json"


class RegistryError(GossipcacheError):
    """An error with an OCI error code."""

    def __init__(self, status: int, code: str, message: str, hint: str | None = None) -> None:
        super().__init__(message, hint)
        self.status = status
        self.name = code


class _Descriptor(msgspec.Struct, rename="camel"):
    """An OCI content descriptor."""

    digest: str
    media_type: str = ""
    urls: list[str] = []
    """If set, the content is external and need not be in the registry."""


class OciManifest(msgspec.Struct, rename="camel"):
    """The subset of an image manifest or index that the registry uses."""

    media_type: str = ""
    config: _Descriptor | None = None
    layers: list[_Descriptor] = []
    manifests: list[_Descriptor] | None = None
    subject: _Descriptor | None = None
    artifact_type: str = ""
    annotations: dict[str, str] = {}

    @property
    def type(self) -> str:
        return self.media_type or (
            _IMAGE_MEDIA_TYPE if self.manifests is None else _INDEX_MEDIA_TYPE
        )

    @property
    def referenced_digests(self) -> list[str]:
        """The digests of the blobs that must exist in the registry."""
        found = [*([self.config] if self.config else ()), *self.layers, *(self.manifests or ())]
        return list(dict.fromkeys(descriptor.digest for descriptor in found if not descriptor.urls))


class RegistryFrontend(Frontend):
    """The front end for the OCI registry API at `/v2/`."""

    async def handle_request(self, exchange: Exchange) -> None:
        request = exchange.request
        match request.path[1:]:
            case ():
                await exchange.respond(200, b"{}", [JSON_HEADER, ("docker-distribution-api-version",
                                                           "registry/2.0")])  # fmt: skip
            case (*parts, "manifests", reference) if parts:
                await self._handle_manifest_request(
                    exchange, _parse_repository(request, parts), reference
                )
            case (*parts, "blobs", "uploads") if parts and request.method == "POST":
                await self._start_upload(exchange, _parse_repository(request, parts))
            case (*parts, "blobs", "uploads", upload_id) if parts:
                await self._handle_upload_request(
                    exchange, _parse_repository(request, parts), upload_id
                )
            case (*parts, "blobs", digest) if parts:
                await self._handle_blob_request(exchange, digest)
            case (*parts, "referrers", digest) if parts and request.method == "GET":
                await self._list_referrers(exchange, _parse_repository(request, parts), digest)
            case (*parts, "tags", "list") if parts:
                await self._list_tags(exchange, _parse_repository(request, parts))
            case _:
                raise NotFound("no such registry endpoint")

    async def send_error(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Send an error in the specification's JSON format."""
        status, code = status_for_error(error), "UNKNOWN"
        match error:
            case RegistryError():
                status, code = error.status, error.name
            case Unauthenticated():
                code = "UNAUTHORIZED"
            case NotPermitted():
                code = "DENIED"
            case IntegrityError():
                status, code = 400, "DIGEST_INVALID"
        body = {"errors": [{"code": code, "message": str(error), "detail": None}]}
        await exchange.respond(
            status, msgspec.json.encode(body), [JSON_HEADER, *build_auth_challenge_headers(error)]
        )

    # Manifests and tags

    async def _handle_manifest_request(
        self, exchange: Exchange, repository: str, reference: str
    ) -> None:
        match exchange.request.method:
            case "GET" | "HEAD":
                await self._send_manifest(exchange, repository, reference)
            case "PUT":
                await self._put_manifest(exchange, repository, reference)
            case "DELETE":
                await self._delete_manifest(exchange, repository, reference)
            case _:
                raise _make_method_not_allowed_error(exchange.request)

    async def _send_manifest(self, exchange: Exchange, repository: str, reference: str) -> None:
        if ":" in reference:
            content = await self.blobs.find(_parse_digest(reference))
        else:
            # When we mirror another registry, a 404 sends containerd there. A peer's tag must not
            # shadow the upstream one.
            is_mirror = "ns" in exchange.request.query
            find = self.refs.find_trusted if is_mirror else self.refs.find
            tag = await find(repository, reference)
            content = None if tag is None else Content(tag.value.digest, tag.value.size)
        if content is None or content.size > MAX_MANIFEST_BYTES:
            name = repository.partition("/")[2]
            raise RegistryError(
                404, "MANIFEST_UNKNOWN", f"no such manifest in {name}: {reference}", "push it first"
            )
        data = await self.blobs.read(content)
        headers = [
            ("content-type", _parse_manifest(data).type),
            ("docker-content-digest", content.digest),
            ("etag", f'"{content.digest}"'),
            SANDBOX,
        ]
        await exchange.respond(200, data, headers)

    async def _put_manifest(self, exchange: Exchange, repository: str, reference: str) -> None:
        """Store a manifest, and move its tag only if every referenced blob exists.

        A blob may have been collected since the client's existence check, in which case the client
        uploads the blob again.
        """
        data = await exchange.read_body(MAX_MANIFEST_BYTES)
        manifest = _parse_manifest(data)
        digest = _parse_digest(reference) if ":" in reference else None
        if digest is None and not _TAG_PATTERN.fullmatch(reference):
            raise RegistryError(400, "MANIFEST_INVALID", f"invalid tag: {reference!r}")
        subject = None if manifest.subject is None else _parse_digest(manifest.subject.digest)
        await self._retain_blobs(
            manifest.referenced_digests, f"sha256:{hashlib.sha256(data).hexdigest()}"
        )
        needed_by = () if digest else (derive_task_id(repository, reference),)
        content = await self.blobs.put_bytes(data, digest, needed_by)
        if digest is None:
            await self.put_ref(repository, content, reference, kind=manifest.type)
        name = repository.partition("/")[2]
        headers = [
            ("location", f"/v2/{name}/manifests/{content.digest}"),
            ("docker-content-digest", content.digest),
        ]
        if subject is not None:
            await self._add_referrer(repository, manifest, subject, content)
            headers.append(("oci-subject", subject))
        await exchange.respond(201, b"", headers)

    async def _retain_blobs(self, digests: Sequence[str], manifest: str) -> None:
        """Protect the blobs that `manifest` references from garbage collection.

        Raises `RegistryError` if any of them is missing.
        """
        found = await self.blobs.find_all(map(_parse_digest, digests))
        missing = [digest for digest in digests if digest not in found]
        try:
            await self.collector.note_need([*found], derive_task_id(manifest, ""))
        except NotFound as error:
            missing.append(error.message.partition(" ")[0])
        if missing:
            raise RegistryError(
                404, "MANIFEST_BLOB_UNKNOWN", f"no such blob: {missing[0]}", "push it again"
            )

    async def _delete_manifest(self, exchange: Exchange, repository: str, reference: str) -> None:
        """Delete a tag, or a manifest together with all its tags."""
        if ":" not in reference:
            if not await self.refs.delete(repository, reference):
                raise RegistryError(
                    404, "MANIFEST_UNKNOWN", f"no such tag: {reference}", "check the tag"
                )
            await exchange.respond(202, b"", [])
            return
        tags = [tag async for tag, digest in self._iter_tags(repository) if digest == reference]
        for tag in tags:
            await self.refs.delete(repository, tag)
        content = await self.blobs.find(_parse_digest(reference))
        if content is not None and content.size <= MAX_MANIFEST_BYTES:
            subject = _parse_manifest(await self.blobs.read(content)).subject
            if subject is not None:
                await self.refs.delete(_build_referrers_cid(repository, subject.digest), reference)
        await self._delete_blob_if_unused(
            exchange, reference, "MANIFEST_UNKNOWN", had_tags=bool(tags)
        )

    async def _delete_blob_if_unused(
        self, exchange: Exchange, text: str, unknown: str, *, had_tags: bool = False
    ) -> None:
        """Delete a blob unless other images use it.

        If `had_tags` is true, the request has already deleted some tags, so it succeeds even if the
        blob has to be kept.
        """
        try:
            is_deleted = await self.collector.release(_parse_digest(text)) or had_tags
        except NotFound as error:
            raise RegistryError(404, unknown, error.message) from error
        if not is_deleted:
            message = "the blob is still in use by other images"
            raise RegistryError(405, "UNSUPPORTED", message, "delete those images first")
        await exchange.respond(202, b"", [])

    async def _add_referrer(
        self, repository: str, manifest: OciManifest, subject: str, content: Content
    ) -> None:
        kind = manifest.artifact_type or (manifest.config.media_type if manifest.config else "")
        about = {**manifest.annotations, ARTIFACT_TYPE_KEY: kind}
        cid = _build_referrers_cid(repository, subject)
        await self.put_ref(cid, content, content.digest, kind=manifest.type, metadata=about)

    async def _list_referrers(self, exchange: Exchange, repository: str, subject: str) -> None:
        artifact_type = exchange.request.query.get("artifactType")
        found: list[dict[str, object]] = []
        async for entry in self.refs.entries(
            _build_referrers_cid(repository, _parse_digest(subject))
        ):
            if entry.value is None:
                continue
            annotations = dict(entry.value.metadata)
            kind = annotations.pop(ARTIFACT_TYPE_KEY, "")
            if artifact_type in (None, kind):
                about = {
                    "mediaType": entry.value.type,
                    "digest": entry.value.digest,
                    "size": entry.value.size,
                    "artifactType": kind,
                    "annotations": annotations,
                }
                found.append({name: body for name, body in about.items() if body})
        index = {"schemaVersion": 2, "mediaType": _INDEX_MEDIA_TYPE, "manifests": found}
        headers = [("content-type", _INDEX_MEDIA_TYPE)]
        if artifact_type is not None:
            headers.append(("oci-filters-applied", "artifactType"))
        await exchange.respond(200, msgspec.json.encode(index), headers)

    async def _list_tags(self, exchange: Exchange, repository: str) -> None:
        query = exchange.request.query
        limit = parse_uint(query.get("n"))
        count = MAX_TAGS_PER_PAGE if limit is None else min(limit, MAX_TAGS_PER_PAGE)
        name, last = repository.partition("/")[2], query.get("last", "")
        tags = [tag async for tag, _ in self._iter_tags(repository)]
        if not tags:
            raise RegistryError(404, "NAME_UNKNOWN", f"no such repository: {name}", "push it first")
        later = [tag for tag in tags if tag > last]
        headers = [JSON_HEADER]
        if 0 < count < len(later):
            more = f"/v2/{name}/tags/list?n={count}&last={later[count - 1]}"
            headers.append(("link", f'<{more}>; rel="next"'))
        body = {"name": name, "tags": later[:count]}
        await exchange.respond(200, msgspec.json.encode(body), headers)

    async def _iter_tags(self, repository: str) -> AsyncGenerator[tuple[str, str], None]:
        """Yield each tag of a repository with its manifest digest, in sorted order."""
        async with aclosing(self.refs.entries(repository)) as entries:
            async for entry in entries:
                if entry.cid != repository:
                    return  # The remaining entries belong to repositories with longer names.
                if entry.value is not None:
                    yield entry.tag, entry.value.digest  # noqa: ASYNC119 (no cancel scope)

    # Blobs

    async def _handle_blob_request(self, exchange: Exchange, text: str) -> None:
        if exchange.request.method == "DELETE":
            await self._delete_blob_if_unused(exchange, text, "BLOB_UNKNOWN")
            return
        if exchange.request.method not in ("GET", "HEAD"):
            raise _make_method_not_allowed_error(exchange.request)
        digest = _parse_digest(text)
        content = await self.blobs.find(digest)
        if content is None:
            raise RegistryError(404, "BLOB_UNKNOWN", f"no such blob: {digest}", "push it first")
        if exchange.request.method == "HEAD":
            # The client will skip this layer, so protect it until the manifest arrives.
            await self.collector.expect_name(digest)
        headers = [("content-type", OCTETS), ("docker-content-digest", digest)]
        await self.blobs.send(exchange, [content], f'"{digest}"', headers)

    async def _start_upload(self, exchange: Exchange, repository: str) -> None:
        query = exchange.request.query
        if "digest" in query:
            content = await self.blobs.receive(exchange, _parse_digest(query["digest"]), ())
            await _respond_blob_created(exchange, repository, content)
            return
        if "mount" in query:
            found = await self.blobs.find(_parse_digest(query["mount"]))
            if found is not None:
                await self.collector.expect_name(found.digest)
                await _respond_blob_created(exchange, repository, found)
                return
        await _respond_upload_status(exchange, repository, self.blobs.begin_upload(()), 202)

    async def _handle_upload_request(
        self, exchange: Exchange, repository: str, upload_id: str
    ) -> None:
        method, query = exchange.request.method, exchange.request.query
        try:
            upload = self.blobs.upload(upload_id)
        except NotFound as error:
            raise RegistryError(404, "BLOB_UPLOAD_UNKNOWN", error.message, error.hint) from error
        match method:
            case "GET":
                await _respond_upload_status(exchange, repository, upload, 204)
            case "DELETE":
                self.blobs.drop_upload(upload)
                await exchange.respond(204, b"", [])
            case "PATCH" | "PUT":
                start = exchange.request.headers.get("content-range", "").partition("-")[0]
                if method == "PUT" and "digest" not in query:
                    raise RegistryError(400, "DIGEST_INVALID", "missing digest parameter")
                try:
                    async with aclosing(exchange.iter_body()) as body:
                        await upload.write(body, start)
                except PreconditionFailed:
                    await _respond_upload_status(exchange, repository, upload, 416)
                    return
                if method == "PATCH":
                    await _respond_upload_status(exchange, repository, upload, 202)
                    return
                content = await self.blobs.finish_upload(upload, _parse_digest(query["digest"]))
                await _respond_blob_created(exchange, repository, content)
            case _:
                raise _make_method_not_allowed_error(exchange.request)


def _build_referrers_cid(repository: str, subject: str) -> str:
    """Return the cid under which the referrers of `subject` are stored, with digests as tags."""
    return f"oci-referrers/{repository.partition('/')[2]}@{subject}"


async def _respond_blob_created(exchange: Exchange, repository: str, content: Content) -> None:
    name = repository.partition("/")[2]
    headers = [
        ("location", f"/v2/{name}/blobs/{content.digest}"),
        ("docker-content-digest", content.digest),
    ]
    await exchange.respond(201, b"", headers)


async def _respond_upload_status(
    exchange: Exchange, repository: str, upload: Upload, status: int
) -> None:
    name = repository.partition("/")[2]
    headers = [
        ("location", f"/v2/{name}/blobs/uploads/{upload.id}"),
        ("range", f"0-{max(0, upload.size - 1)}"),
        ("docker-upload-uuid", upload.id),
    ]
    await exchange.respond(status, b"", headers)


def _parse_repository(request: HttpRequest, parts: Sequence[str]) -> str:
    """Validate the repository name in a request, and return its cid.

    containerd names the mirrored registry in the query (`?ns=docker.io`). We include it so that
    equal names in different registries do not collide.
    """
    name = "/".join(parts)
    if not _REPOSITORY_PATTERN.fullmatch(name):
        raise RegistryError(
            400, "NAME_INVALID", f"invalid repository name: {name!r}", "use lowercase letters"
        )
    mirrored = request.query.get("ns", "")
    return f"oci/{mirrored}/{name}" if mirrored else f"oci/{name}"


def _parse_digest(text: str) -> str:
    if not _DIGEST_PATTERN.fullmatch(text):
        raise RegistryError(400, "DIGEST_INVALID", f"invalid digest: {text!r}", "use sha256:…")
    return text


def _parse_manifest(data: bytes) -> OciManifest:
    try:
        return decode_json(data, OciManifest)
    except msgspec.DecodeError as error:
        raise RegistryError(400, "MANIFEST_INVALID", f"invalid manifest: {error}") from error


def _make_method_not_allowed_error(request: HttpRequest) -> RegistryError:
    return RegistryError(405, "UNSUPPORTED", f"method not allowed: {request.method}")
