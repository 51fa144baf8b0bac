"""Verify AWS signatures on S3 requests, using gateway tokens as secret keys.

See "Authenticating Requests (AWS Signature Version 4)" in the API reference of Amazon S3.
"""

import hashlib
import hmac
import re
from base64 import b64encode
from calendar import timegm
from collections.abc import Mapping
from dataclasses import dataclass, replace
from urllib.parse import quote, unquote

from gossipcache.errors import IntegrityError
from gossipcache.httpd.exchange import HttpRequest

ALGORITHM = "AWS4-HMAC-SHA256"
UNSIGNED_PAYLOAD = "UNSIGNED-PAYLOAD"
MAX_CLOCK_SKEW_S = 900
"""Allowed clock skew between client and node, which also bounds replays."""
MAX_URL_LIFETIME_S = 7 * 86400
_AMZ_DATE_PATTERN = re.compile(r"(\d{4})(\d\d)(\d\d)T(\d\d)(\d\d)(\d\d)Z", re.ASCII)
_V2_REQUIRED_PARAMS = frozenset(("AWSAccessKeyId", "Expires", "Signature"))
_V2_SIGNED_PARAMS = frozenset(
    ("acl", "delete", "location", "partNumber", "tagging", "uploadId", "uploads", "versionId",
     "versioning")
)  # fmt: skip
"""The query parameters that Signature Version 2 covers, besides `response-*`."""
_IMPLICITLY_SIGNED_HEADERS = ("x-amz-date", "x-amz-content-sha256")
"""Headers that Signature Version 4 covers even if SignedHeaders omits them."""
_ENDPOINT_PATH_PATTERN = re.compile(r"^/+s3(?=[/?]|$)")
"""No bucket can be called `s3`, because its name needs at least three characters."""
_WHITESPACE_PATTERN = re.compile(r"\s+", re.ASCII)
"""ASCII only: headers are decoded as Latin-1, where the UTF-8 byte 0xA0 would count as a space."""
_EMPTY_SHA256 = hashlib.sha256().hexdigest()


@dataclass(frozen=True)
class SigV4Signature:
    """An AWS Signature Version 4 that has been parsed from a request but not yet verified."""

    signature: str
    scope: str
    """`DATE/REGION/s3/aws4_request`."""
    time: str
    """The signing time, such as `20130524T000000Z`."""
    not_before: float
    not_after: float
    """The end of the validity period, as Unix time."""
    string_to_sign: str

    def derive_key(self, secret: str) -> bytes:
        """Derive the signing key for this signature's scope."""
        key = f"AWS4{secret}".encode()
        for part in self.scope.split("/"):
            key = _hmac(key, part)
        return key

    def is_signed_by(self, secret: str) -> bool:
        """Return whether the signature was made with `secret`."""
        return _is_equal_constant_time(
            _hmac(self.derive_key(secret), self.string_to_sign).hex(), self.signature
        )


@dataclass(frozen=True)
class SigV2Signature:
    """An AWS Signature Version 2 from a presigned URL, which boto3 still generates by default."""

    signature: str
    not_before: float
    not_after: float
    string_to_sign: str

    def is_signed_by(self, secret: str) -> bool:
        """Return whether the signature was made with `secret`."""
        digest = hmac.digest(secret.encode(), self.string_to_sign.encode(), "sha1")
        return _is_equal_constant_time(b64encode(digest).decode(), self.signature)


def has_aws_signature(request: HttpRequest) -> bool:
    """Return whether the request claims to be signed for AWS, even in a way that we reject."""
    authorization = request.headers.get("authorization", "")
    return authorization.startswith(("AWS ", "AWS4-")) or is_presigned(request)


def is_presigned(request: HttpRequest) -> bool:
    """Return whether the URL has a signature, which takes precedence over a password."""
    query = request.query
    return query.get("X-Amz-Algorithm") == ALGORITHM or query.keys() >= _V2_REQUIRED_PARAMS


def remove_endpoint_path(target: str) -> str:
    """Return a request target without its leading `/s3`, if it has one."""
    return _ENDPOINT_PATH_PATTERN.sub("", target)


def move_query_params_to_headers(request: HttpRequest) -> HttpRequest:
    """Return a copy of `request` with header-like query parameters moved into its headers.

    A presigned URL passes `x-amz-*`, Content-MD5 and Content-Type in the query string. If a name
    appears in both places, the real header takes precedence.
    """
    moved, pairs = {}, []
    for name, value in request.query_items:
        if name.lower().startswith("x-amz-") or name.lower() in ("content-md5", "content-type"):
            moved[name.lower()] = value
        else:
            pairs.append((name, value))
    return replace(request, query_items=tuple(pairs), headers=moved | request.headers)


def move_endpoint_path_to_host(request: HttpRequest) -> HttpRequest:
    """Return the request as s3cmd signs it, with `/s3` as part of the host and not of the path."""
    host = f"{request.headers.get('host', '')}/s3"
    target = remove_endpoint_path(request.target)
    return replace(request, target=target, headers=request.headers | {"host": host})


def parse_sigv2(request: HttpRequest) -> SigV2Signature | None:
    """Parse the request's Version 2 signature, or return None if it has none.

    Raises `ValueError` if the signature is malformed.
    """
    query = request.query
    if not query.keys() >= _V2_REQUIRED_PARAMS:
        return None
    headers = move_query_params_to_headers(request).headers
    amz_names = sorted(name for name in headers if name.startswith("x-amz-"))
    parts = sorted(
        name for name in query if name in _V2_SIGNED_PARAMS or name.startswith("response-")
    )
    path = remove_endpoint_path(request.target).partition("?")[0]
    named = [f"{name}={query[name]}" if query[name] else name for name in parts]
    lines = [
        request.method,
        headers.get("content-md5", ""),
        headers.get("content-type", ""),
        query["Expires"],
        *(f"{name}:{headers[name]}" for name in amz_names),
        "?".join((path, "&".join(named))) if named else path,
    ]
    ends_at = int(query["Expires"])
    return SigV2Signature(
        query["Signature"], ends_at - MAX_URL_LIFETIME_S, ends_at, "\n".join(lines)
    )


def parse_sigv4(request: HttpRequest) -> SigV4Signature | None:
    """Parse the request's Version 4 signature, or return None if it has none.

    Raises `ValueError` if the signature is malformed.
    """
    query, headers = request.query, request.headers
    if query.get("X-Amz-Algorithm") == ALGORITHM:
        fields = {name.removeprefix("X-Amz-"): text for name, text in query.items()}
        time, valid_s = fields.get("Date", ""), int(fields.get("Expires", ""))
        # A URL without a positive lifetime is well-formed, but has expired.
        if abs(valid_s) > MAX_URL_LIFETIME_S:
            raise ValueError("a presigned URL must expire within seven days")
        content = headers.get("x-amz-content-sha256", UNSIGNED_PAYLOAD)
    elif headers.get("authorization", "").startswith(ALGORITHM):
        words = headers["authorization"].removeprefix(ALGORITHM).split(",")
        fields = {name: text for name, _, text in (word.strip().partition("=") for word in words)}
        time, valid_s = headers.get("x-amz-date", ""), MAX_CLOCK_SKEW_S
        content = headers.get("x-amz-content-sha256", "")
    else:
        return None
    scope = fields.get("Credential", "").partition("/")[2]
    names = fields.get("SignedHeaders", "").split(";")
    parts = scope.split("/")
    if len(parts) != 4 or parts[2:] != ["s3", "aws4_request"] or "host" not in names:
        raise ValueError("the signature is not for S3")
    # Reject unsigned x-amz-* headers: x-amz-copy-source would turn a presigned PUT into a copy of
    # any object.
    amz_names = {name for name in headers if name.startswith("x-amz-")}
    unsigned = sorted(amz_names.difference(names, _IMPLICITLY_SIGNED_HEADERS))
    if unsigned:
        raise ValueError(f"the header {unsigned[0]} is not signed")
    at = _parse_amz_date(time)
    if parts[0] != time[:8]:
        raise ValueError("the credential date does not match the request date")
    digest = hashlib.sha256(build_canonical_request(request, names, content)).hexdigest()
    text = "\n".join((ALGORITHM, time, scope, digest))
    signature = fields.get("Signature", "")
    return SigV4Signature(signature, scope, time, at - MAX_CLOCK_SKEW_S, at + valid_s, text)


def build_canonical_request(request: HttpRequest, names: list[str], content: str) -> bytes:
    """Build the canonical request from the signed header `names` and the payload hash."""
    path = quote(unquote(request.target.partition("?")[0]), safe="/~")
    pairs = sorted(
        (quote(name, safe="~"), quote(text, safe="~"))
        for name, text in request.query_items
        if name != "X-Amz-Signature"
    )
    lines = [
        request.method,
        path,
        "&".join(f"{name}={text}" for name, text in pairs),
        *(
            f"{name}:{_WHITESPACE_PATTERN.sub(' ', request.headers.get(name, ''))}"
            for name in names
        ),
        "",
        ";".join(names),
        content,
    ]
    return "\n".join(lines).encode("latin-1")


class ChunkSignatureVerifier:
    """A verifier for chunk signatures, each of which is chained to the previous one."""

    def __init__(self, seed: SigV4Signature, secret: str) -> None:
        self._seed = seed
        self._key = seed.derive_key(secret)
        self._last = seed.signature

    def verify_chunk(self, digest: str, signature: str) -> None:
        """Raise unless `signature` is valid for the next chunk, whose SHA-256 is `digest`."""
        self._verify_next_signature(f"{ALGORITHM}-PAYLOAD", f"{_EMPTY_SHA256}\n{digest}", signature)

    def verify_trailers(self, trailers: Mapping[str, str], signature: str) -> None:
        """Raise unless `signature` is valid for the trailers after the last chunk."""
        text = "".join(f"{name}:{value}\n" for name, value in trailers.items())
        digest = hashlib.sha256(text.encode("latin-1")).hexdigest()
        self._verify_next_signature(f"{ALGORITHM}-TRAILER", digest, signature)

    def _verify_next_signature(self, what: str, signed: str, signature: str) -> None:
        text = "\n".join((what, self._seed.time, self._seed.scope, self._last, signed))
        self._last = _hmac(self._key, text).hex()
        if not _is_equal_constant_time(self._last, signature):
            raise IntegrityError("invalid chunk signature", "retry the upload")


def _parse_amz_date(time: str) -> int:
    """Convert `20130524T000000Z` to Unix time, or raise `ValueError`."""
    found = _AMZ_DATE_PATTERN.fullmatch(time)
    if found is None:
        raise ValueError("missing or invalid request date")
    return timegm(tuple(map(int, found.groups())))


def _is_equal_constant_time(expected: str, actual: str) -> bool:
    return hmac.compare_digest(expected.encode(), actual.encode())


def _hmac(key: bytes, text: str) -> bytes:
    return hmac.digest(key, text.encode(), "sha256")
