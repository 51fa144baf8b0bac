"""Signatures of S3 requests (AWS Signature Version 4), with a token as the secret key.

See "Authenticating Requests (AWS Signature Version 4)" in the API reference of Amazon S3.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from base64 import b64encode
from calendar import timegm
from collections.abc import Mapping
from dataclasses import dataclass, replace
from urllib.parse import quote, unquote

from gossipcache.httpd.exchange import HttpRequest

ALGORITHM = "AWS4-HMAC-SHA256"
UNSIGNED = "UNSIGNED-PAYLOAD"
MAX_SKEW_S = 900
"""How far the clocks of client and node may differ. An old request is worth nothing after that."""
MAX_VALID_S = 7 * 86400
"""How long a signed URL may be valid."""
_TIME = re.compile(r"(\d{4})(\d\d)(\d\d)T(\d\d)(\d\d)(\d\d)Z", re.ASCII)
_SIGNED = frozenset(("location", "partNumber", "uploads", "uploadId", "versionId", "delete"))
"""The parts of a query that `UrlClaim` signs, beside those that begin with `response-`."""
_SIGNED_TOO = ("x-amz-date", "x-amz-content-sha256")
"""Headers whose text `Claim` signs in any case."""
_SPACES = re.compile(r"\s+", re.ASCII)
"""In the text of a header, which stands for bytes: some letters in UTF-8 have the byte 0xA0."""
_NOTHING = hashlib.sha256().hexdigest()


@dataclass(frozen=True)
class Claim:
    """What a request says about its signature."""

    signature: str
    scope: str
    """`DATE/REGION/s3/aws4_request`."""
    time: str
    """When it was signed, as `20130524T000000Z`."""
    begins_at: float
    ends_at: float
    """Between these times, in seconds since 1970, it is valid."""
    text: str
    """What was signed: the "string to sign"."""

    def key(self, secret: str) -> bytes:
        """The key that is made of a secret for this scope."""
        key = f"AWS4{secret}".encode()
        for part in self.scope.split("/"):
            key = _hmac(key, part)
        return key

    def is_by(self, secret: str) -> bool:
        """Whether the signature was made with this secret."""
        return _equal(_hmac(self.key(secret), self.text).hex(), self.signature)


@dataclass(frozen=True)
class UrlClaim:
    """The older signature of a URL (Signature Version 2), which boto3 still makes by default."""

    signature: str
    begins_at: float
    ends_at: float
    text: str

    def is_by(self, secret: str) -> bool:
        """As `Claim.is_by`."""
        digest = hmac.digest(secret.encode(), self.text.encode(), "sha1")
        return _equal(b64encode(digest).decode(), self.signature)


def move_query_headers(request: HttpRequest) -> HttpRequest:
    """Return `request` with the headers that a presigned URL carries in its query as headers."""
    moved, pairs = {}, []
    for name, value in request.query_items:
        if name.lower().startswith("x-amz-") or name.lower() in ("content-md5", "content-type"):
            moved[name.lower()] = value
        else:
            pairs.append((name, value))
    return replace(request, query_items=tuple(pairs), headers=moved | request.headers)


def read_url_claim(request: HttpRequest) -> UrlClaim | None:
    """The older signature in the URL of a request. None: it has none. Raises `ValueError`."""
    query = request.query
    if not {"AWSAccessKeyId", "Signature", "Expires"} <= query.keys():
        return None
    said = move_query_headers(request).headers
    own = sorted(name for name in said if name.startswith("x-amz-"))
    parts = sorted(name for name in query if name in _SIGNED or name.startswith("response-"))
    path = request.target.partition("?")[0].removeprefix("/s3")
    named = [f"{name}={query[name]}" if query[name] else name for name in parts]
    lines = [
        request.method,
        said.get("content-md5", ""),
        said.get("content-type", ""),
        query["Expires"],
        *(f"{name}:{said[name]}" for name in own),
        "?".join((path, "&".join(named))) if named else path,
    ]
    ends_at = int(query["Expires"])
    return UrlClaim(query["Signature"], ends_at - MAX_VALID_S, ends_at, "\n".join(lines))


def read_claim(request: HttpRequest) -> Claim | None:
    """The signature of a request. None: it has none. Raises `ValueError` if it is malformed."""
    query, headers = request.query, request.headers
    if query.get("X-Amz-Algorithm") == ALGORITHM:
        fields = {name.removeprefix("X-Amz-"): text for name, text in query.items()}
        time, valid_s = fields.get("Date", ""), int(fields.get("Expires", ""))
        if not 0 < valid_s <= MAX_VALID_S:
            raise ValueError("a signed URL is valid for seven days at most")
        content = headers.get("x-amz-content-sha256", UNSIGNED)
    elif headers.get("authorization", "").startswith(ALGORITHM):
        words = headers["authorization"].removeprefix(ALGORITHM).split(",")
        fields = {name: text for name, _, text in (word.strip().partition("=") for word in words)}
        time, valid_s = headers.get("x-amz-date", ""), MAX_SKEW_S
        content = headers.get("x-amz-content-sha256", "")
    else:
        return None
    scope = fields.get("Credential", "").partition("/")[2]
    names = fields.get("SignedHeaders", "").split(";")
    parts = scope.split("/")
    if len(parts) != 4 or parts[2:] != ["s3", "aws4_request"] or "host" not in names:
        raise ValueError("the signature is not for S3")
    # Otherwise who has a signed URL for one object could have another one copied there.
    own = {name for name in headers if name.startswith("x-amz-")}
    if unsigned := sorted(own.difference(names, _SIGNED_TOO)):
        raise ValueError(f"the header {unsigned[0]} is not signed")
    at = _seconds(time)
    if parts[0] != time[:8]:
        raise ValueError("the signature has two dates")
    digest = hashlib.sha256(canonical(request, names, content)).hexdigest()
    text = "\n".join((ALGORITHM, time, scope, digest))
    signature = fields.get("Signature", "")
    return Claim(signature, scope, time, at - MAX_SKEW_S, at + valid_s, text)


def canonical(request: HttpRequest, names: list[str], content: str) -> bytes:
    """The request as it is signed. `names`: of the signed headers. `content`: what the client says
    about the body."""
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
        *(f"{name}:{_SPACES.sub(' ', request.headers.get(name, ''))}" for name in names),
        "",
        ";".join(names),
        content,
    ]
    return "\n".join(lines).encode("latin-1")


class ChunkSignatures:
    """Checks the chunks of a body, each of which signs the one before too."""

    def __init__(self, claim: Claim, secret: str) -> None:
        self._claim = claim
        self._key = claim.key(secret)
        self._last = claim.signature

    def check_chunk(self, digest: str, signature: str) -> bool:
        """Whether the next chunk, whose SHA-256 is `digest`, has the right signature."""
        return self._check(f"{ALGORITHM}-PAYLOAD", f"{_NOTHING}\n{digest}", signature)

    def check_trailers(self, trailers: Mapping[str, str], signature: str) -> bool:
        """The same for the headers that follow the last chunk."""
        text = "".join(f"{name}:{value}\n" for name, value in trailers.items())
        digest = hashlib.sha256(text.encode("latin-1")).hexdigest()
        return self._check(f"{ALGORITHM}-TRAILER", digest, signature)

    def _check(self, what: str, signed: str, signature: str) -> bool:
        text = "\n".join((what, self._claim.time, self._claim.scope, self._last, signed))
        self._last = _hmac(self._key, text).hex()
        return _equal(self._last, signature)


def _seconds(time: str) -> int:
    """`20130524T000000Z` in seconds since 1970. Raises `ValueError`."""
    found = _TIME.fullmatch(time)
    if found is None:
        raise ValueError("the signature has no valid date")
    return timegm(tuple(map(int, found.groups())))


def _equal(right: str, given: str) -> bool:
    return hmac.compare_digest(right.encode(), given.encode())


def _hmac(key: bytes, text: str) -> bytes:
    return hmac.digest(key, text.encode(), "sha256")
