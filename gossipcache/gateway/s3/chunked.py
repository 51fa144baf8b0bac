"""Decode `aws-chunked` request bodies and verify checksums.

Each chunk starts with a line `SIZE;chunk-signature=SIGNATURE`. The last chunk has size 0 and may be
followed by trailers. See "Transferring Payload in Multiple Chunks" in the S3 API reference.
"""

from __future__ import annotations

import hashlib
import re
from base64 import b64encode
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol

from gossipcache.errors import IntegrityError, UsageError
from gossipcache.gateway.s3.sigv4 import ChunkSignatureVerifier
from gossipcache.model.ids import is_hex_digest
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
            _require_valid_signature(self._signatures.verify_trailers(self._trailers, signature))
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
        _require_valid_signature(signatures.verify_chunk(self._hash.hexdigest(), self._signature))
        self._hash = hashlib.sha256()


def _require_valid_signature(is_valid: bool) -> None:
    if not is_valid:
        raise IntegrityError("invalid chunk signature", "retry the upload")


class _Hash(Protocol):
    def update(self, data: Buffer, /) -> None: ...
    def digest(self) -> bytes: ...


class _Crc:
    """A CRC calculator with a `hashlib`-style interface."""

    def __init__(self, model: str, size_bytes: int) -> None:
        import anycrc  # Only S3 uploads need this extension module.

        self._model = anycrc.Model(model)
        self._size_bytes = size_bytes
        self._value: int = self._model.calc(b"")

    def update(self, data: Buffer) -> None:
        self._value = self._model.calc(data, self._value)

    def digest(self) -> bytes:
        return self._value.to_bytes(self._size_bytes, "big")


_CHECKSUM_FACTORIES: dict[str, Callable[[], _Hash]] = {
    "content-md5": hashlib.md5,
    "x-amz-checksum-crc32": partial(_Crc, "CRC32-ISO-HDLC", 4),
    "x-amz-checksum-crc32c": partial(_Crc, "CRC32-ISCSI", 4),
    "x-amz-checksum-crc64nvme": partial(_Crc, "CRC64-NVME", 8),
    "x-amz-checksum-md5": hashlib.md5,
    "x-amz-checksum-sha1": hashlib.sha1,
    "x-amz-checksum-sha256": hashlib.sha256,
    "x-amz-checksum-sha512": hashlib.sha512,
    "x-amz-content-sha256": hashlib.sha256,
}
CHECKSUM_HEADERS = tuple(name for name in _CHECKSUM_FACTORIES if name.startswith("x-amz-checksum-"))


class ChecksumVerifier:
    """A verifier for the checksums that a request sends in its headers or trailers."""

    def __init__(self, headers: Mapping[str, str]) -> None:
        base64_headers = ("content-md5", *CHECKSUM_HEADERS)
        self._expected = [(name, headers[name]) for name in base64_headers if name in headers]
        if is_hex_digest(payload_hash := headers.get("x-amz-content-sha256", "")):
            encoded = b64encode(bytes.fromhex(payload_hash)).decode()
            self._expected.append(("x-amz-content-sha256", encoded))
        self._trailers = {headers["x-amz-trailer"]} if "x-amz-trailer" in headers else set()
        names = self._trailers.union(name for name, _ in self._expected)
        self._hashes = {name: _CHECKSUM_FACTORIES[name]() for name in names}

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to verify."""
        return not self._hashes

    def update(self, data: Buffer) -> None:
        """Feed `data` to every checksum."""
        for hasher in self._hashes.values():
            hasher.update(data)

    def verify(self, trailers: Mapping[str, str]) -> None:
        """Compare the computed checksums with those that the client sent.

        Raises `IntegrityError` on a mismatch, and `UsageError` if there are unexpected `trailers`.
        """
        if trailers.keys() != self._trailers:
            raise UsageError(
                "the request's trailers do not match its x-amz-trailer header",
                "declare exactly the trailers that you send",
            )
        for name, expected in (*self._expected, *trailers.items()):
            if b64encode(self._hashes[name].digest()).decode() != expected:
                raise IntegrityError(f"checksum mismatch: {name}", "retry the upload")
