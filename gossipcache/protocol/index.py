"""Indexes: JSON documents that list `sha256:` tasks, their members.

An index is an OCI manifest or image index. These have more fields than appear here, but only the
gateway needs those.
"""

import hashlib
from typing import Annotated

import msgspec

from gossipcache.errors import ProtocolError

MAX_INDEX_BYTES = 32 * 2**20


class InvalidIndex(ProtocolError):
    """An entry's verified content is not an index."""


class Descriptor(msgspec.Struct, frozen=True, rename="camel"):
    """An OCI content descriptor."""

    digest: Annotated[str, msgspec.Meta(max_length=255)]
    media_type: str = ""
    urls: tuple[str, ...] = ()
    """If set, the content is external and need not be in the cluster."""


class Index(msgspec.Struct, frozen=True):
    """The fields of an index that refer to other tasks."""

    config: Descriptor | None = None
    layers: tuple[Descriptor, ...] | None = None
    manifests: tuple[Descriptor, ...] | None = None

    @property
    def leaves(self) -> list[str]:
        """The digests of the members that are plain content."""
        descriptors = (self.config, *(self.layers or ()))
        return [item.digest for item in descriptors if item is not None and not item.urls]

    @property
    def children(self) -> list[str]:
        """The digests of the members that are indexes themselves."""
        return [item.digest for item in self.manifests or () if not item.urls]


def check_index_size(size: int) -> None:
    """Raise `InvalidIndex` if a document is too large to read into memory."""
    if size > MAX_INDEX_BYTES:
        raise InvalidIndex(f"invalid index: larger than {MAX_INDEX_BYTES} bytes")


def decode_index(document: bytes) -> Index:
    """Decode an untrusted index. Raises `InvalidIndex` if it is invalid."""
    try:
        return msgspec.json.decode(document, type=Index)
    except (msgspec.DecodeError, RecursionError, UnicodeError) as error:
        raise InvalidIndex(f"invalid index: {error}") from error


def compute_sha256_cid(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"
