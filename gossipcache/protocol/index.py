"""Indexes: JSON documents that list `sha256:` tasks, their members.

An index is either an OCI manifest or a Hub commit. Both formats have more fields than appear here,
but only the gateway needs those.
"""

from __future__ import annotations

import hashlib
from typing import Annotated

import msgspec

from gossipcache.errors import ProtocolError
from gossipcache.protocol.manifest import Manifest

COMMIT_MEDIA_TYPE = "application/vnd.gossipcache.commit+json"
MAX_INDEX_BYTES = 32 * 2**20

FileSize = Annotated[int, msgspec.Meta(ge=0, le=2**46)]
_OptionalDigest = Annotated[str, msgspec.Meta(pattern=r"^(sha256:[0-9a-f]{64})?\Z")]


class InvalidIndex(ProtocolError):
    """A task's verified content is not an index."""


class Descriptor(msgspec.Struct, frozen=True, rename="camel"):
    """An OCI content descriptor."""

    digest: Annotated[str, msgspec.Meta(max_length=255)]
    media_type: str = ""
    urls: tuple[str, ...] = ()
    """If set, the content is external and need not be in the cluster."""


class IndexedFile(msgspec.Struct, frozen=True):
    """One file in a Hub commit."""

    size: FileSize
    digest: _OptionalDigest
    """Empty for a small upstream file, whose SHA-256 the Hub does not report."""
    source: str = ""
    """The upstream commit that contains the file, or empty if it was uploaded to the cluster."""


class Index(msgspec.Struct, frozen=True):
    """The fields of an index that refer to other tasks."""

    files: dict[str, IndexedFile] | None = None
    """The files of a Hub commit by path, or None for an OCI manifest."""
    parent: _OptionalDigest = ""
    config: Descriptor | None = None
    layers: tuple[Descriptor, ...] | None = None
    manifests: tuple[Descriptor, ...] | None = None

    @property
    def leaves(self) -> list[str]:
        """The digests of the members that are plain content. Upstream files are not members."""
        descriptors = (self.config, *(self.layers or ()))
        return [
            *(item.digest for item in descriptors if item is not None and not item.urls),
            *(
                file.digest
                for file in (self.files or {}).values()
                if file.digest and not file.source
            ),
        ]

    @property
    def children(self) -> list[str]:
        """The digests of the members that are indexes themselves, except for `parent`."""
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


def is_commit(manifest: Manifest) -> bool:
    """Return whether a task is a named Hub commit, which users see as a directory."""
    is_named_index = manifest.kind == "index" and not manifest.is_content_addressed
    return is_named_index and ("content-type", COMMIT_MEDIA_TYPE) in manifest.metadata


def compute_sha256_cid(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"
