"""The S3 operations that we support, and the parameters that each accepts.

S3 selects features by query parameters and headers, so ignoring an unknown one can destroy data:
a PUT with `x-amz-write-offset-bytes` means "append". We accept only what we implement or can
safely ignore, and refuse the rest.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from gossipcache.gateway.frontend import ApiError
from gossipcache.gateway.s3.checksums import CHECKSUM_ALGORITHMS, CHECKSUM_HEADERS
from gossipcache.httpd.exchange import HttpRequest

Resource = Literal["service", "bucket", "object"]
Allowlist = Mapping[str, str]
"""Maps each accepted name to a regular expression for its accepted values."""

STORED_HEADERS = (
    "cache-control", "content-disposition", "content-encoding", "content-language",
    "content-type", "expires",
)  # fmt: skip
"""Headers that are stored with an object, besides `x-amz-meta-*`."""

_VALIDATED_HEADER_PREFIXES = ("x-amz-", "if-", "content-range", "trailer")
"""Only headers with these prefixes must be allowlisted, because proxies and SDKs add others."""
METADATA_HEADER_PATTERN = re.compile(r"x-amz-meta-[\w!#$%&'*+.^`|~-]+", re.ASCII)
_ANY_VALUE = ".*"


class S3Error(ApiError):
    """An error with an S3 error code."""

    @property
    def fields(self) -> Mapping[str, object]:
        """The elements that the error's document has besides its code and its message."""
        return {}


@dataclass(frozen=True)
class Operation:
    """An operation, named as in the S3 API reference."""

    name: str
    method: str
    resource: Resource
    selectors: tuple[str, ...] = ()
    """Query parameters and headers that select this operation. The first match wins."""
    query: Allowlist = field(default_factory=dict)
    headers: Allowlist = field(default_factory=dict)


def _allow_any_value(*names: str) -> dict[str, str]:
    return dict.fromkeys(names, _ANY_VALUE)


_COMMON_QUERY = _allow_any_value("AWSAccessKeyId", "Expires", "Signature", "x-id")
_COMMON_HEADERS = {
    **_allow_any_value("x-amz-algorithm", "x-amz-credential", "x-amz-date", "x-amz-expires"),
    **_allow_any_value("x-amz-security-token", "x-amz-signature", "x-amz-signedheaders"),
    **_allow_any_value("x-amz-api-version", "x-amz-request-payer", "x-amz-te", "x-amz-user-agent"),
    # SDKs add these to requests of every kind. Without a body, they describe the empty one.
    **_allow_any_value(*CHECKSUM_HEADERS, "x-amz-sdk-checksum-algorithm"),
    "x-amz-checksum-algorithm": f"(?i){'|'.join(CHECKSUM_ALGORITHMS)}",
    "x-amz-checksum-mode": "(?i)ENABLED",
    "x-amz-checksum-type": "COMPOSITE|FULL_OBJECT",
    "x-amz-content-sha256": (
        "[0-9a-f]{64}|UNSIGNED-PAYLOAD|STREAMING-UNSIGNED-PAYLOAD-TRAILER"
        "|STREAMING-AWS4-HMAC-SHA256-PAYLOAD(-TRAILER)?"
    ),
}
_BODY_HEADERS = {
    "x-amz-decoded-content-length": "[0-9]{1,20}",
    "x-amz-trailer": "|".join(CHECKSUM_HEADERS),
}
# There are no ACLs, but many clients send one by default. These ask for what we do anyway, because
# everything has the same owner.
_ACL_HEADERS = {"x-amz-acl": "|private|bucket-owner-read|bucket-owner-full-control"}
_NEW_OBJECT_HEADERS = {
    **_ACL_HEADERS,
    **_allow_any_value("x-amz-meta-*", "x-amz-storage-class"),
    "x-amz-tagging": "",
}
"""Some clients repeat these in each request of a multipart upload. As in S3, the first counts."""
_WRITE_CONDITIONS = _allow_any_value("if-match", "if-none-match", "if-unmodified-since")
_READ_CONDITIONS = _WRITE_CONDITIONS | _allow_any_value("if-modified-since")
_COPY_SOURCE_HEADERS = {
    "x-amz-copy-source": r"[^?]+(\?versionId=null)?",
    **_allow_any_value(*(f"x-amz-copy-source-{name}" for name in _READ_CONDITIONS)),
}
# In a bucket without versioning, this is the version of every object.
_VERSION_QUERY = {"versionId": "null"}
_LISTING_QUERY = {**_allow_any_value("delimiter", "prefix"), "encoding-type": "url"}
_READ_QUERY = {
    **_VERSION_QUERY,
    **_allow_any_value("partNumber", *(f"response-{name}" for name in STORED_HEADERS)),
}
_READ_HEADERS = {**_READ_CONDITIONS, "if-range": _ANY_VALUE}
_OBJECT_ATTRIBUTES = "((ETag|Checksum|ObjectParts|StorageClass|ObjectSize)(, *|$))*"

OPERATIONS = (
    Operation(
        "ListBuckets",
        "GET",
        "service",
        query=_allow_any_value("continuation-token", "max-buckets", "prefix"),
    ),
    Operation("GetBucketLocation", "GET", "bucket", ("location",)),
    Operation("GetBucketTagging", "GET", "bucket", ("tagging",)),
    Operation("GetBucketVersioning", "GET", "bucket", ("versioning",)),
    Operation(
        "ListMultipartUploads",
        "GET",
        "bucket",
        ("uploads",),
        query=_LISTING_QUERY | _allow_any_value("key-marker", "max-uploads", "upload-id-marker"),
    ),
    Operation(
        "ListObjects",
        "GET",
        "bucket",
        query={
            **_LISTING_QUERY,
            **_allow_any_value(
                "continuation-token", "fetch-owner", "marker", "max-keys", "start-after"
            ),
            "list-type": "2",
        },
        headers=_allow_any_value("x-amz-optional-object-attributes"),
    ),
    Operation("HeadBucket", "HEAD", "bucket"),
    Operation(
        "CreateBucket",
        "PUT",
        "bucket",
        headers={
            **_ACL_HEADERS,
            **_BODY_HEADERS,
            "x-amz-bucket-object-lock-enabled": "(?i)false",
            "x-amz-object-ownership": _ANY_VALUE,
        },
    ),
    Operation("DeleteBucket", "DELETE", "bucket"),
    Operation("DeleteObjects", "POST", "bucket", ("delete",), headers=_BODY_HEADERS),
    Operation(
        "GetObjectAttributes",
        "GET",
        "object",
        ("attributes",),
        query=_VERSION_QUERY,
        headers={
            **_READ_CONDITIONS,
            "x-amz-max-parts": _ANY_VALUE,
            "x-amz-object-attributes": _OBJECT_ATTRIBUTES,
            "x-amz-part-number-marker": "[0-9]{1,5}",
        },
    ),
    Operation("GetObjectTagging", "GET", "object", ("tagging",), query=_VERSION_QUERY),
    Operation(
        "ListParts",
        "GET",
        "object",
        ("uploadId",),
        query={"max-parts": _ANY_VALUE, "part-number-marker": "[0-9]{0,5}"},
    ),
    Operation("GetObject", "GET", "object", query=_READ_QUERY, headers=_READ_HEADERS),
    Operation("HeadObject", "HEAD", "object", query=_READ_QUERY, headers=_READ_HEADERS),
    Operation(
        "UploadPartCopy",
        "PUT",
        "object",
        ("uploadId", "partNumber", "x-amz-copy-source"),
        headers={
            **_COPY_SOURCE_HEADERS,
            **_NEW_OBJECT_HEADERS,
            "x-amz-copy-source-range": _ANY_VALUE,
        },
    ),
    Operation(
        "UploadPart",
        "PUT",
        "object",
        ("uploadId", "partNumber"),
        headers=_BODY_HEADERS | _NEW_OBJECT_HEADERS,
    ),
    Operation(
        "CopyObject",
        "PUT",
        "object",
        ("x-amz-copy-source",),
        headers={
            **_COPY_SOURCE_HEADERS,
            **_NEW_OBJECT_HEADERS,
            **_WRITE_CONDITIONS,
            "x-amz-metadata-directive": "COPY|REPLACE",
            # No object has tags or annotations to copy.
            **_allow_any_value("x-amz-object-annotation-directive", "x-amz-tagging-directive"),
        },
    ),
    Operation(
        "PutObject",
        "PUT",
        "object",
        headers=_BODY_HEADERS | _NEW_OBJECT_HEADERS | _WRITE_CONDITIONS,
    ),
    Operation("CreateMultipartUpload", "POST", "object", ("uploads",), headers=_NEW_OBJECT_HEADERS),
    Operation(
        "CompleteMultipartUpload",
        "POST",
        "object",
        ("uploadId",),
        headers={**_NEW_OBJECT_HEADERS, **_WRITE_CONDITIONS, "x-amz-mp-object-size": _ANY_VALUE},
    ),
    Operation("AbortMultipartUpload", "DELETE", "object", ("uploadId",)),
    Operation("DeleteObject", "DELETE", "object", query=_VERSION_QUERY, headers=_WRITE_CONDITIONS),
)

_DELETE_ENTRY_FIELDS = _allow_any_value("ETag", "Key") | {"VersionId": "null"}
_PART_ENTRY_FIELDS = _allow_any_value(
    "ETag", "PartNumber", *(f"Checksum{algorithm}" for algorithm in CHECKSUM_ALGORITHMS)
)


def identify_operation(request: HttpRequest, resource: Resource) -> str:
    """Return the name of the operation that `request` invokes.

    Headers that a presigned URL carries in its query must have been moved to `request.headers`.
    Raises `S3Error` if the operation, or any of its parameters, is not supported.
    """
    headers = {
        "x-amz-meta-*" if METADATA_HEADER_PATTERN.fullmatch(name) else name: value
        for name, value in request.headers.items()
        if name.startswith(_VALIDATED_HEADER_PREFIXES)
    }
    names = request.query.keys() | headers.keys()
    for operation in OPERATIONS:
        is_match = (operation.method, operation.resource) == (request.method, resource)
        if is_match and names.issuperset(operation.selectors):
            selectors = _allow_any_value(*operation.selectors)
            _reject_unsupported_params(
                request.query_items, {**_COMMON_QUERY, **selectors, **operation.query}
            )
            _reject_unsupported_params(headers.items(), {**_COMMON_HEADERS, **operation.headers})
            return operation.name
    _reject_unsupported_params(request.query_items, _COMMON_QUERY)
    raise S3Error(405, "MethodNotAllowed", f"{request.method} is not allowed on this resource")


def validate_delete_objects_entry(entry: Mapping[str, str]) -> None:
    """Raise `S3Error` if an `Object` element of DeleteObjects has an unsupported child."""
    _reject_unsupported_params(entry.items(), _DELETE_ENTRY_FIELDS)


def validate_part_entry(entry: Mapping[str, str]) -> None:
    """Raise `S3Error` if a `Part` element of CompleteMultipartUpload has an unsupported child."""
    # Go clients send the fields that they do not use as empty elements.
    _reject_unsupported_params((item for item in entry.items() if item[1]), _PART_ENTRY_FIELDS)


def _reject_unsupported_params(parameters: Iterable[tuple[str, str]], allowed: Allowlist) -> None:
    for name, value in parameters:
        if name not in allowed:
            raise make_not_implemented_error(repr(name))
        if not re.fullmatch(allowed[name], value, re.DOTALL):
            raise make_not_implemented_error(f"this value of {name!r}")


def make_not_implemented_error(feature: str) -> S3Error:
    """Build the S3 error for a feature that is not implemented."""
    message = f"{feature} is not supported"
    return S3Error(501, "NotImplemented", message, "retry the request without it")
