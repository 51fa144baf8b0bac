"""Report and accept the only access control list that exists here.

Tokens decide who may access what, so every bucket and object is private and has the same owner. A
request for any other ACL is refused.
"""

from __future__ import annotations

from gossipcache.gateway.frontend import FrontendContext
from gossipcache.gateway.paths import PathResolver
from gossipcache.gateway.s3.bodies import BodyReader
from gossipcache.gateway.s3.buckets import BucketStore
from gossipcache.gateway.s3.documents import OWNER_ID, OWNER_XML, format_fields
from gossipcache.gateway.s3.operations import S3Error, make_not_implemented_error
from gossipcache.gateway.s3.request import S3Request
from gossipcache.gateway.s3.responses import send_document

_PRIVATE_ACL_XML = (
    "<AccessControlList><Grant>"
    '<Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser">'
    f"{format_fields(ID=OWNER_ID, DisplayName=OWNER_ID)}</Grantee>"
    "<Permission>FULL_CONTROL</Permission></Grant></AccessControlList>"
)


class AclHandlers:
    """The handlers of the `?acl` subresource of buckets and objects."""

    def __init__(self, context: FrontendContext) -> None:
        self._paths = PathResolver(context)
        self._buckets = BucketStore(context)
        self._bodies = BodyReader(context)

    async def get_acl(self, request: S3Request) -> None:
        await self._check_exists(request)
        await send_document(request.exchange, "AccessControlPolicy", OWNER_XML, _PRIVATE_ACL_XML)

    async def put_acl(self, request: S3Request) -> None:
        # `identify_operation` has already refused the canned ACLs that grant anything.
        if body := await self._bodies.read_body(request):
            grants, users = await self._bodies.parse_xml(body, "Grant", "Grantee")
            permissions = [grant.get("Permission") for grant in grants]
            if permissions != ["FULL_CONTROL"] or [user.get("ID") for user in users] != [OWNER_ID]:
                raise make_not_implemented_error("an ACL other than 'private'")
        elif not request.headers.get("x-amz-acl"):
            raise S3Error(400, "MissingSecurityHeader", "the request has no ACL", "set x-amz-acl")
        await self._check_exists(request)
        await request.exchange.respond(200, b"", [])

    async def _check_exists(self, request: S3Request) -> None:
        if request.key:
            await self._paths.stat(request.path)
        else:
            await self._buckets.check_exists(request.bucket)
