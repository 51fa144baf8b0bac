"""Keep running totals of why the store's blobs take space, so that `status` need not visit them.

The totals cover the *plain* blobs: those that are durable, and have neither links nor segments. For
the others, only stat(2) knows about holes and shared files; see `UsageMeter`.
"""

from collections import Counter
from functools import lru_cache
from typing import Final, get_args

from gossipcache.model.ids import PART_PREFIX, SHARD_PREFIX, UPLOAD_PREFIX, BlobId, is_internal
from gossipcache.model.results import UsageReason
from gossipcache.transfer.store.rows import Blob, Reference

REASONS: Final[tuple[UsageReason, ...]] = get_args(UsageReason)
_NO_REFERENCES = (0,) * len(REASONS)
_SIDECAR_BYTES = 4096
_PACKED_SIDECAR_BYTES = 640
"""About the size of the line that a packed blob has in the sidecar of its pack."""


class UsageTally:
    """The space of the plain blobs. The catalog reports each change of a row to it.

    Attributes:
        bytes_by_reason: The totals. "metadata" includes an estimate of the blobs' sidecars.
        imported_sizes: The size of the imports' current versions, by the key of their publisher.
        copied_size: The same for the downloads that ask for several copies. Unlike the totals,
            these two count a blob for each of its references, whether or not it is plain.
    """

    def __init__(self) -> None:
        self.bytes_by_reason = dict.fromkeys(REASONS, 0)
        self.imported_sizes: Counter[bytes] = Counter()
        self.copied_size = 0
        self._counts: dict[BlobId, tuple[int, ...]] = {}
        """How many references each blob has for each of `REASONS`."""

    def get_reason(self, blob_id: BlobId) -> UsageReason:
        """Return the first reason that any reference gives, provided that the blob is complete."""
        counts = zip(REASONS, self._counts.get(blob_id, _NO_REFERENCES), strict=True)
        return next((reason for reason, count in counts if count), "partial")

    def list_unimported_blobs(self) -> list[BlobId]:
        """Return the blobs that have a reference, and another reason than "imported"."""
        return [key for key in list(self._counts) if self.get_reason(key) != "imported"]

    def count_blob(self, blob: Blob | None, sign: int) -> None:
        """Add a blob to the totals, or subtract it if `sign` is -1."""
        if blob is None or not is_plain(blob):
            return
        self.bytes_by_reason[self.get_reason(blob.blob_id)] += sign * blob.disk_bytes
        sidecar_bytes = _PACKED_SIDECAR_BYTES if blob.is_packed else _SIDECAR_BYTES
        self.bytes_by_reason["metadata"] += sign * sidecar_bytes

    def count_reference(self, reference: Reference, blob: Blob | None, sign: int) -> None:
        """Add a reference to `blob`, or subtract it if `sign` is -1."""
        if reference.is_original:
            self.imported_sizes[reference.key] += sign * reference.size
        elif reference.is_current and reference.copies > 1:
            self.copied_size += sign * reference.size
        self.count_blob(blob, -1)
        counts = list(self._counts.get(reference.blob_id, _NO_REFERENCES))
        counts[REASONS.index(find_reason(reference, is_complete=True))] += sign
        if any(counts):
            self._counts[reference.blob_id] = _intern(tuple(counts))
        else:
            del self._counts[reference.blob_id]
        self.count_blob(blob, 1)


def is_plain(blob: Blob) -> bool:
    return blob.state == "complete" and not (blob.link or blob.segments)


def find_reason(reference: Reference, *, is_complete: bool) -> UsageReason:
    """Return why a reference keeps its blob on the disk."""
    if reference.upstream:
        return "mirrored"
    is_content = reference.cid.startswith((UPLOAD_PREFIX, PART_PREFIX, SHARD_PREFIX))
    if is_internal(reference.cid) and not (is_content or reference.retention == "indexed"):
        return "metadata"
    if not is_complete or reference.state == "unpublished":
        return "partial"
    if not reference.is_current:
        return "previous"
    return "imported" if reference.is_original else "cached"


@lru_cache(maxsize=256)
def _intern(counts: tuple[int, ...]) -> tuple[int, ...]:
    """Return a shared tuple, because most blobs have one reference."""
    return counts
