"""Compute and verify the checksums of requests and objects.

See "Checking object integrity" in the Amazon S3 user guide.
"""

import hashlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

# awscrt has these too, but boto3 changes its behaviour when it finds that package.
import anycrc

from gossipcache.errors import IntegrityError, UsageError
from gossipcache.gateway.hashing import Hasher
from gossipcache.model.ids import is_hex_digest
from gossipcache.system.filesystem import Buffer

_HEADER_PREFIX = "x-amz-checksum-"


class _Crc:
    """A CRC calculator with a `hashlib`-style interface."""

    def __init__(self, model: str, size_bytes: int) -> None:
        self._model = anycrc.Model(model)
        self._size_bytes = size_bytes
        self._value: int = self._model.calc(b"")

    def update(self, data: Buffer) -> None:
        self._value = self._model.calc(data, self._value)

    def digest(self) -> bytes:
        return self._value.to_bytes(self._size_bytes, "big")


CHECKSUM_FACTORIES: dict[str, Callable[[], Hasher]] = {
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
CHECKSUM_HEADERS = tuple(name for name in CHECKSUM_FACTORIES if name.startswith(_HEADER_PREFIX))
CHECKSUM_ALGORITHMS = tuple(name.removeprefix(_HEADER_PREFIX).upper() for name in CHECKSUM_HEADERS)


class Checksum(NamedTuple):
    """A checksum of an object or a part."""

    algorithm: str
    """One of `CHECKSUM_ALGORITHMS`."""
    value: str
    """The digest in base64. That of a composite checksum is followed by `-PARTS`."""

    @property
    def type(self) -> str:
        return "COMPOSITE" if "-" in self.value else "FULL_OBJECT"

    @property
    def header(self) -> tuple[str, str]:
        return get_checksum_header(self.algorithm), self.value

    @property
    def fields(self) -> dict[str, str]:
        """The checksum as an XML element."""
        return {f"Checksum{self.algorithm}": self.value}


def get_checksum_header(algorithm: str) -> str:
    """Return the name of the header, and of the metadata entry, for an algorithm."""
    return _HEADER_PREFIX + algorithm.lower()


def find_checksums(headers: Mapping[str, str]) -> list[Checksum]:
    """Return the checksums in the headers of a request, or in the metadata of a task."""
    return [
        Checksum(algorithm, headers[name])
        for algorithm, name in zip(CHECKSUM_ALGORITHMS, CHECKSUM_HEADERS, strict=True)
        if name in headers
    ]


def compute_composite_checksum(algorithm: str, part_values: Sequence[str]) -> Checksum:
    """Return the checksum of the parts' checksums. Raises `ValueError` if one is not base64."""
    hasher = CHECKSUM_FACTORIES[get_checksum_header(algorithm)]()
    hasher.update(b"".join(b64decode(value, validate=True) for value in part_values))
    return Checksum(algorithm, f"{_encode_digest(hasher)}-{len(part_values)}")


def _encode_digest(hasher: Hasher) -> str:
    return b64encode(hasher.digest()).decode()


def is_empty_checksum(name: str, value: str) -> bool:
    """Return whether the header `name` with `value` is the checksum of an empty body."""
    return name in CHECKSUM_HEADERS and value == _encode_digest(CHECKSUM_FACTORIES[name]())


class ChecksumVerifier:
    """A verifier for the checksums that a request sends in its headers or trailers.

    If `algorithm` is given, that checksum is computed even if the request does not send it.
    """

    def __init__(self, headers: Mapping[str, str], algorithm: str | None = None) -> None:
        base64_headers = ("content-md5", *CHECKSUM_HEADERS)
        self._expected = [(name, headers[name]) for name in base64_headers if name in headers]
        payload_hash = headers.get("x-amz-content-sha256", "")
        if is_hex_digest(payload_hash):
            encoded = b64encode(bytes.fromhex(payload_hash)).decode()
            self._expected.append(("x-amz-content-sha256", encoded))
        self._trailers = {headers["x-amz-trailer"]} if "x-amz-trailer" in headers else set()
        names = self._trailers.union(name for name, _ in self._expected)
        if algorithm is not None:
            names.add(get_checksum_header(algorithm))
        self._hashes = {name: CHECKSUM_FACTORIES[name]() for name in names}

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to compute."""
        return not self._hashes

    def update(self, data: Buffer) -> None:
        """Feed `data` to every checksum."""
        for hasher in self._hashes.values():
            hasher.update(data)

    def get_checksums(self) -> list[Checksum]:
        """Return the `x-amz-checksum-*` checksums of the data so far."""
        return find_checksums({name: _encode_digest(one) for name, one in self._hashes.items()})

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
            if _encode_digest(self._hashes[name]) != expected:
                raise IntegrityError(f"checksum mismatch: {name}", "retry the upload")
