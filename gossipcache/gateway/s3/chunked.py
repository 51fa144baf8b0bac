"""Decode `aws-chunked` request bodies.

Each chunk starts with a line `SIZE;chunk-signature=SIGNATURE`. The last chunk has size 0 and may be
followed by trailers. See "Transferring Payload in Multiple Chunks" in the S3 API reference.
"""

import hashlib
import re

from gossipcache.errors import IntegrityError, UsageError
from gossipcache.gateway.s3.sigv4 import ChunkSignatureVerifier
from gossipcache.system.filesystem import Buffer

MAX_LINE_BYTES = 1024
MAX_TRAILERS = 16
_CHUNK_HEADER_PATTERN = re.compile(rb"([0-9a-fA-F]{1,12})(?:;chunk-signature=([0-9a-f]{64}))?\s*")


class AwsChunkedDecoder:
    """An incremental decoder for `aws-chunked` bodies.

    If `signatures` is given, the signature of each chunk is verified.
    """

    def __init__(self, signatures: ChunkSignatureVerifier | None) -> None:
        self._signatures = signatures
        self._partial_line = b""
        self._remaining_bytes = 0
        self._signature = ""
        self._hash = hashlib.sha256()
        self._is_last = False
        self._trailers: dict[str, str] = {}

    def decode(self, data: Buffer) -> bytes:
        """Decode the next part of the body, and return the payload bytes.

        Raises `UsageError` or `IntegrityError` if the data is invalid.
        """
        found, rest = [], memoryview(data)
        while rest:
            if self._remaining_bytes:
                part, rest = rest[: self._remaining_bytes], rest[self._remaining_bytes :]
                found.append(part)
                self._remaining_bytes -= len(part)
                if self._signatures is not None:
                    self._hash.update(part)
                    if not self._remaining_bytes:
                        self._verify_chunk_signature(self._signatures)
                continue
            head = bytes(rest[:MAX_LINE_BYTES])
            end = head.find(b"\n") + 1
            self._partial_line += head[:end] if end else head
            rest = rest[end or len(head) :]
            if end:
                self._parse_header_or_trailer(self._partial_line.strip())
                self._partial_line = b""
            elif len(self._partial_line) > MAX_LINE_BYTES:
                raise UsageError("invalid chunk header")
        return b"".join(found)

    def finish(self) -> dict[str, str]:
        """Finish decoding and return the trailers.

        Raises `IntegrityError` if the body is truncated.
        """
        if not self._is_last:
            raise IntegrityError("the request body is truncated", "retry the upload")
        signature = self._trailers.pop("x-amz-trailer-signature", "")
        if self._signatures is not None and self._trailers:
            self._signatures.verify_trailers(self._trailers, signature)
        return self._trailers

    def _parse_header_or_trailer(self, line: bytes) -> None:
        if not line:
            return  # A blank line terminates a chunk or the body.
        if self._is_last:
            name, _, value = line.decode("latin-1").partition(":")
            self._trailers[name.strip().lower()] = value.strip()
            if len(self._trailers) > MAX_TRAILERS:
                raise UsageError("too many trailers")
            return
        head = _CHUNK_HEADER_PATTERN.fullmatch(line)
        if head is None:
            raise UsageError("invalid chunk header")
        self._remaining_bytes, self._signature = int(head[1], 16), (head[2] or b"").decode()
        self._is_last = not self._remaining_bytes
        if self._is_last and self._signatures is not None:
            self._verify_chunk_signature(self._signatures)

    def _verify_chunk_signature(self, signatures: ChunkSignatureVerifier) -> None:
        signatures.verify_chunk(self._hash.hexdigest(), self._signature)
        self._hash = hashlib.sha256()
