"""Decode, verify and store the bodies of S3 requests."""

import hashlib
import re
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from gossipcache.gateway.hashing import update_hash
from gossipcache.gateway.objects import ObjectStore
from gossipcache.gateway.s3.checksums import ChecksumVerifier
from gossipcache.gateway.s3.chunked import AwsChunkedDecoder
from gossipcache.gateway.s3.documents import parse_records
from gossipcache.gateway.s3.metadata import check_space_for_checksums
from gossipcache.gateway.s3.operations import S3Error
from gossipcache.gateway.s3.request import S3Request
from gossipcache.model.ids import is_hex_digest
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, ImportRequest, TaskQuery
from gossipcache.system.env import Env
from gossipcache.system.filesystem import Buffer

MAX_XML_BYTES = 4 * 2**20
_CONTENT_MD5_PATTERN = re.compile(r"[A-Za-z0-9+/]{22}==")


@dataclass
class BodyReader:
    """Reads request bodies and other streams, and hashes them in worker threads."""

    env: Env
    objects: ObjectStore

    async def store_body(
        self, request: S3Request, target: ImportRequest, algorithm: str | None
    ) -> None:
        """Verify and store the request body, and respond with its ETag and checksums.

        `algorithm` selects a checksum to store besides those that the request sends.
        """
        headers = request.headers
        checksums = _create_verifier(request, algorithm)
        payload_hash = headers.get("x-amz-content-sha256", "")
        digest = f"sha256:{payload_hash}"
        # A client that waits for 100 Continue need not send content that this node already has.
        if (
            "expect" in headers
            and int(headers.get("content-length", 0)) > MAX_BATCHED_FILE_BYTES
            and is_hex_digest(payload_hash)
            and await self.objects.find_verified(digest)
        ):
            async with (
                self.objects.open(TaskQuery(digest)) as reader,
                self.objects.stream(reader) as chunks,
            ):
                etag = await self.store_stream(target, chunks, checksums)
        else:
            async with aclosing(self._iter_verified_body(request, checksums)) as body:
                etag = await self._put(target, body, checksums)
        stored = [checksum.header for checksum in checksums.get_checksums()]
        await request.exchange.respond(200, b"", [("etag", etag), *stored])

    async def store_stream(
        self, target: ImportRequest, chunks: AsyncIterator[Buffer], checksums: ChecksumVerifier
    ) -> str:
        """Verify and store `chunks`, and return their quoted ETag."""
        async with aclosing(self.verify_chunks(chunks, checksums)) as verified:
            return await self._put(target, verified, checksums)

    async def _put(
        self, target: ImportRequest, chunks: AsyncIterator[Buffer], checksums: ChecksumVerifier
    ) -> str:
        """Import `chunks`, which feed `checksums`, with their MD5 as the ETag."""
        check_space_for_checksums(target.metadata, checksums.get_checksums())
        md5 = hashlib.md5(usedforsecurity=False)

        async def hash_chunks() -> AsyncGenerator[Buffer]:
            async for chunk in chunks:
                await update_hash(self.env, md5.update, chunk)
                yield chunk

        def add_digests(target: ImportRequest) -> ImportRequest:
            stored = [checksum.header for checksum in checksums.get_checksums()]
            return replace(target, metadata=(*target.metadata, ("etag", md5.hexdigest()), *stored))

        async with aclosing(hash_chunks()) as hashed:
            await self.objects.put(target, hashed, add_digests)
        return f'"{md5.hexdigest()}"'

    async def verify_chunks(
        self, chunks: AsyncIterator[Buffer], checksums: ChecksumVerifier
    ) -> AsyncGenerator[Buffer]:
        """Yield `chunks`, and then raise `IntegrityError` unless they match `checksums`."""
        async for chunk in chunks:
            if not checksums.is_empty:
                await update_hash(self.env, checksums.update, chunk)
            yield chunk
        checksums.verify({})

    async def _iter_verified_body(
        self, request: S3Request, checksums: ChecksumVerifier
    ) -> AsyncGenerator[Buffer]:
        """Yield the decoded body, and then verify its size and checksums."""
        decoder, size = _create_chunk_decoder(request), 0
        async with aclosing(request.exchange.iter_body()) as parts:
            async for part in parts:
                data = part
                if decoder is not None:
                    data = await self.env.workers.run(partial(decoder.decode, part))
                if not checksums.is_empty:
                    await update_hash(self.env, checksums.update, data)
                size += len(data)
                yield data  # noqa: ASYNC119 (no cancel scope)
        checksums.verify({} if decoder is None else decoder.finish())
        if int(request.headers.get("x-amz-decoded-content-length", size)) != size:
            message = f"x-amz-decoded-content-length does not match the body size ({size} bytes)"
            raise S3Error(400, "IncompleteBody", message, "retry the upload")

    async def read_body(self, request: S3Request) -> bytes:
        """Read and verify a body of at most `MAX_XML_BYTES`."""
        data = bytearray()
        async with aclosing(self._iter_verified_body(request, _create_verifier(request))) as parts:
            async for part in parts:
                data += part
                if len(data) > MAX_XML_BYTES:
                    message = f"the XML body exceeds the limit of {MAX_XML_BYTES} bytes"
                    raise S3Error(400, "MaxMessageLengthExceeded", message)
        return bytes(data)

    async def parse_xml(self, data: bytes, *names: str) -> list[list[dict[str, str]]]:
        """Parse an XML body, and return the matching elements for each given name."""
        return await self.env.workers.run(partial(parse_records, data, *names))


def _create_verifier(request: S3Request, algorithm: str | None = None) -> ChecksumVerifier:
    md5 = request.headers.get("content-md5")
    if md5 is not None and not _CONTENT_MD5_PATTERN.fullmatch(md5):
        raise S3Error(400, "InvalidDigest", f"invalid Content-MD5: {md5!r}", "send it in base64")
    return ChecksumVerifier(request.headers, algorithm)


def _create_chunk_decoder(request: S3Request) -> AwsChunkedDecoder | None:
    """Return a decoder if the body is `aws-chunked`."""
    payload_hash = request.headers.get("x-amz-content-sha256", "")
    # Clients that do not sign their requests omit x-amz-content-sha256.
    is_chunked = "aws-chunked" in request.headers.get("content-encoding", "") and not payload_hash
    if is_chunked or payload_hash.startswith("STREAMING-"):
        return AwsChunkedDecoder(request.chunk_signatures)
    return None
