"""The ACLs `private` and `public-read`, and the anonymous requests that the latter allows.

The ACL is in the metadata of an object's manifest, or of a bucket's marker. As in S3, they are
independent: a public bucket can be listed, and a public object can be read. Everything has the
same owner, and tokens decide all other access.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from gossipcache.errors import (
    GossipcacheError,
    NotFound,
    NotPermitted,
    PreconditionFailed,
    UsageError,
)
from gossipcache.gateway.auth import has_credentials, make_unauthenticated_error
from gossipcache.gateway.frontend import FrontendContext
from gossipcache.gateway.objects import BUCKET_MARKER_PREFIX
from gossipcache.gateway.paths import PathResolver
from gossipcache.gateway.s3.bodies import BodyReader
from gossipcache.gateway.s3.buckets import BucketStore
from gossipcache.gateway.s3.documents import OWNER_ID, OWNER_XML, format_element, format_fields
from gossipcache.gateway.s3.metadata import extend_metadata
from gossipcache.gateway.s3.operations import S3Error, make_not_implemented_error
from gossipcache.gateway.s3.request import S3Request
from gossipcache.gateway.s3.responses import send_document
from gossipcache.httpd.exchange import HttpRequest
from gossipcache.requests import CopyRequest, TaskQuery
from gossipcache.system.concurrency import result_or_error

ALL_USERS_URI = "http://acs.amazonaws.com/groups/global/AllUsers"
_PUBLIC_OPERATIONS = ("GetObject", "HeadObject", "ListObjects")
_CREDENTIAL_PARAMS = frozenset(
    ("awsaccesskeyid", "x-amz-algorithm", "x-amz-credential", "x-amz-security-token")
)
_OWNER_GRANT = ("FULL_CONTROL", OWNER_ID, None)
_PUBLIC_GRANT = ("READ", None, ALL_USERS_URI)


class AclHandlers:
    """The handlers of the `?acl` subresource of buckets and objects."""

    def __init__(self, context: FrontendContext) -> None:
        self._objects = context.objects
        self._paths = PathResolver(context)
        self._buckets = BucketStore(context)
        self._bodies = BodyReader(context)

    async def serve_public(
        self, request: S3Request, handler: Callable[[S3Request], Awaitable[None]]
    ) -> None:
        """Run the handler of an anonymous request if the bucket or object is public."""
        # We check before opening an object, because that downloads it, and its errors would
        # distinguish a private name from a missing one.
        if await result_or_error(lambda: self._has_public_acl(request)) is not True:
            raise make_unauthenticated_error()
        try:
            await handler(request)
        except NotFound as error:
            raise make_unauthenticated_error() from error
        except (S3Error, NotPermitted, PreconditionFailed, UsageError):
            raise
        except GossipcacheError as error:
            # The message may name members of the cluster.
            raise S3Error(503, "ServiceUnavailable", "cannot serve the request now") from error

    async def get_acl(self, request: S3Request) -> None:
        await self._check_exists(request)
        grants = _format_grant("FULL_CONTROL", "CanonicalUser", ID=OWNER_ID, DisplayName=OWNER_ID)
        if await self._has_public_acl(request):
            grants = _format_grant("READ", "Group", URI=ALL_USERS_URI) + grants
        acl = format_element("AccessControlList", grants)
        await send_document(request.exchange, "AccessControlPolicy", OWNER_XML, acl)

    async def put_acl(self, request: S3Request) -> None:
        is_public = await self._read_acl(request)
        await self._check_exists(request)
        if request.key:
            await self._set_object_acl(request.path, is_public)
        else:
            await self._buckets.set_acl(request.bucket, is_public)
        await request.exchange.respond(200, b"", [])

    async def _read_acl(self, request: S3Request) -> bool:
        """Return whether the ACL in the request's header or body is public."""
        # `identify_operation` has already refused the other canned ACLs.
        has_header = bool(request.headers.get("x-amz-acl"))
        if not (body := await self._bodies.read_body(request)):
            if has_header:
                return request.grants_public_read
            raise S3Error(400, "MissingSecurityHeader", "the request has no ACL", "set x-amz-acl")
        grants, grantees = await self._bodies.parse_xml(body, "Grant", "Grantee")
        found = {
            (grant.get("Permission"), grantee.get("ID"), grantee.get("URI"))
            for grant, grantee in zip(grants, grantees, strict=False)
        }
        if len(grants) != len(grantees) or found - {_PUBLIC_GRANT} != {_OWNER_GRANT}:
            raise make_not_implemented_error("an ACL other than 'private' and 'public-read'")
        if has_header and request.grants_public_read != (_PUBLIC_GRANT in found):
            raise UsageError("invalid ACL: the body contradicts x-amz-acl", "send only one of them")
        return _PUBLIC_GRANT in found

    async def _set_object_acl(self, path: str, is_public: bool) -> None:
        """Publish the object's current version again, with another ACL."""
        signed = await self._objects.find(TaskQuery(path, consistent=True))
        if signed is None or signed.manifest.kind != "file":
            if is_public:
                raise make_not_implemented_error("a public file in an imported directory")
            return
        old, acl = signed.manifest, self._objects.build_acl_metadata(is_public)
        metadata = old.metadata_without_acl + acl
        if metadata == old.metadata or (is_public and self._objects.is_public(signed)):
            return
        if extend_metadata(old.metadata_without_acl, acl) != metadata:
            raise UsageError(
                "cannot store the ACL: the metadata is too large",
                "upload the object again with x-amz-acl",
            )
        source = TaskQuery(path, version=old.generation)
        await self._objects.copy(
            CopyRequest(source, path, metadata=metadata, if_version=old.generation, keep_ttl=True)
        )

    async def _has_public_acl(self, request: S3Request) -> bool:
        cid = request.path if request.key else BUCKET_MARKER_PREFIX + request.bucket
        return await self._objects.has_public_acl(cid)

    async def _check_exists(self, request: S3Request) -> None:
        if request.key:
            await self._paths.stat(request.path)
        else:
            await self._buckets.check_exists(request.bucket)


def has_any_credentials(request: HttpRequest) -> bool:
    """Return whether a request has credentials, even incomplete ones."""
    names = {name.lower() for name in (*request.query, *request.headers)}
    return has_credentials(request) or not names.isdisjoint(_CREDENTIAL_PARAMS)


def is_public_operation(request: S3Request) -> bool:
    """Return whether `public-read` can allow a request."""
    # With response-content-type, anyone could have a public object served as a web page.
    has_overrides = any(name.startswith("response-") for name in request.query)
    return request.operation in _PUBLIC_OPERATIONS and not has_overrides


def _format_grant(permission: str, grantee_type: str, **grantee: str) -> str:
    return format_element(
        "Grant",
        '<Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"',
        f' xsi:type="{grantee_type}">{format_fields(**grantee)}</Grantee>',
        format_fields(Permission=permission),
    )
