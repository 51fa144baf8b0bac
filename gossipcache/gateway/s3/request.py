"""An S3 request whose operation, bucket and key have been identified."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import unquote

from gossipcache.gateway.s3.operations import S3Error
from gossipcache.gateway.s3.sigv4 import ChunkSignatureVerifier
from gossipcache.httpd.exchange import Exchange

_BUCKET_NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")


@dataclass(frozen=True)
class S3Request:
    """A request that has only supported parameters."""

    exchange: Exchange
    operation: str
    """The name in `operations.OPERATIONS`."""
    bucket: str
    """Empty for ListBuckets."""
    key: str
    """Empty unless the operation is on an object."""
    query: Mapping[str, str]
    headers: Mapping[str, str]
    """Includes the headers that a presigned URL carries in its query."""
    chunk_signatures: ChunkSignatureVerifier | None
    """Verifies the body if its chunks are signed."""

    @property
    def path(self) -> str:
        """The name of the object in the cache."""
        return f"{self.bucket}/{self.key}"

    @property
    def checksum_algorithm(self) -> str | None:
        """The algorithm of the checksum that the client wants stored with a new object."""
        return self.headers.get("x-amz-checksum-algorithm", "").upper() or None


def parse_object_url(url: str) -> tuple[str, str]:
    """Return the bucket and the key in `/BUCKET/KEY?QUERY`. Either may be empty."""
    bucket, _, key = unquote(url.partition("?")[0]).removeprefix("/").partition("/")
    return bucket, key


def is_bucket_name(name: str) -> bool:
    return _BUCKET_NAME_PATTERN.fullmatch(name) is not None


def check_bucket_name(bucket: str) -> None:
    """Reject an invalid name. This also keeps clients out of `INTERNAL_PREFIX`."""
    if not is_bucket_name(bucket):
        hint = "use 3 to 63 lowercase letters, digits, dots and hyphens"
        raise S3Error(400, "InvalidBucketName", f"invalid bucket name: {bucket!r}", hint)
