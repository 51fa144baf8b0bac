"""The rows of the store's catalog.

As in Git, content is immutable and addressed by its hash (`Blob`), and a name only points to it
(`Reference`). Rows are immutable snapshots. Sizes are in bytes and times are Unix timestamps.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from gossipcache.model.ids import MIRROR_PREFIX, BlobId, TaskId
from gossipcache.protocol.bitmap import PieceSet
from gossipcache.protocol.blob import BlobInfo
from gossipcache.protocol.manifest import (
    SignedManifest,
    SignedTombstone,
    decode_manifest,
    decode_tombstone,
    hash_manifest,
)
from gossipcache.protocol.signing import Signed
from gossipcache.protocol.versions import Context, covers
from gossipcache.requests import Retention
from gossipcache.system.filesystem import FileStat

BlobState = Literal["partial", "written", "complete", "suspect"]
"""How much of a blob can be trusted.

partial   Only the checkpointed pieces are present.
written   Every piece is verified and readable, but may not survive a power loss.
complete  Every piece is durable.
suspect   The file may have been modified. No piece counts until the blob is verified again.
"""

ReferenceState = Literal["unpublished", "current", "previous", "superseded", "patch", "private"]
"""The role of a blob in its task's record, as of the last reconciliation.

A patch is not a version of the task. It stays only while a version lists it (`Manifest.patches`).
A private copy has no record. It is never announced, and stays until it expires or is evicted.
"""

RemovalReason = Literal[
    "deleted",
    "expired",
    "superseded",
    "unpublished",
    "incomplete",
    "forged",
    "cache",
    "spare",
]
"""Why a reference is removed. Every reason but `spare` is written to the audit log.

deleted      A user deleted the task, or this copy of it.
expired      The schedulers confirmed that its TTL has passed.
superseded   The name refers to other content now.
unpublished  No record names it, because its import failed.
incomplete   It lacks pieces, and the space is needed.
forged       Its manifest claims a digest that the content does not have.
cache        It was published with `retention="cache"`, and the space is needed.
spare        Enough other nodes have a copy.
"""


class LinkStamp(Struct, frozen=True, array_like=True, gc=False):
    """The state of a hard-linked file when it was last verified."""

    inode: int
    size: int
    mtime_ns: int

    @classmethod
    def from_stat(cls, stat: FileStat) -> LinkStamp:
        """Extract the fields that a write changes, but a new link or mode does not."""
        return cls(stat.inode, stat.size, stat.mtime_ns)


class Location(Struct, frozen=True, array_like=True, gc=False):
    """The position of a blob's content on disk."""

    file_number: int
    pack_offset: int | None = None
    """The offset within a pack, or None if the blob has a file of its own."""


class Segment(Struct, frozen=True, array_like=True, gc=False):
    """A part of a directory, stored in a file of its own that several blobs may share."""

    offset: int
    size: int
    is_file: bool
    """Whether it is one large file, rather than runs. Only then may it be linked or moved."""
    file_number: int = 0
    """0 until the file has been created."""
    key: bytes = b""
    """The hash of the size, the kind and the leaf digests."""
    disk_bytes: int = 0
    """The space that the file takes."""
    stamp: LinkStamp | None = None
    """The state of the file, unless a download may be writing to it."""
    is_borrowed: bool = False
    """Whether the file is a user's own, linked by `import --link`. We never change such a file."""

    @property
    def charged_bytes(self) -> int:
        """The space charged to the quota, once for each file. See also `BorrowedFiles`."""
        return 0 if self.is_borrowed else self.disk_bytes

    def get_leaves(self, leaf_size: int) -> range:
        """Return the leaves that it covers. Zeros pad the last one."""
        return range(self.offset // leaf_size, -(-(self.offset + self.size) // leaf_size))


class Blob(Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """Content that is stored, or being downloaded."""

    blob_id: BlobId
    info: BlobInfo
    location: Location
    state: BlobState
    disk_bytes: int
    """The space charged to the store's quota apart from `segments`. A user's file counts as 0."""
    last_use: float
    """The last saved use. `Catalog.get_last_use` includes more recent ones."""
    verified_at: float
    checkpoint: bytes = b""
    """The bitmap of durable pieces, unless the blob is complete."""
    digests: tuple[str, ...] = ()
    """The content digests that this node has computed. A manifest's digest is only a claim."""
    link: LinkStamp | None = None
    """Set if the file has hard links outside the store, or is detached."""
    is_borrowed: bool = False
    """Whether the file or a segment is a user's own, linked by `import --link`."""
    has_lost_pieces: bool = False
    """Whether the blob is partial because pieces were found to be corrupt."""
    segments: tuple[Segment, ...] = ()
    unreserved_bytes: int = 0
    """The part of `disk_bytes` and `segments` that is not charged, because nobody has read it."""
    unreadable: bytes = b""
    """The bitmap of the pieces that are on a bad sector.

    The disk may recover, so they still count as present, and this node's readers still try them.
    """

    @classmethod
    def create(cls, info: BlobInfo, location: Location, disk_bytes: int, now_s: float) -> Blob:
        """Create the row of a blob that has no pieces yet."""
        return cls(
            blob_id=info.blob_id,
            info=info,
            location=location,
            state="partial",
            disk_bytes=disk_bytes,
            last_use=now_s,
            verified_at=now_s,
        )

    @property
    def size(self) -> int:
        return self.info.size

    def list_places(self, start: int, stop: int) -> list[tuple[int, int, int]]:
        """Return the file number, file offset and size of each consecutive part of a range."""
        places, position = [], 0
        for number, offset, size in self._iter_layout():
            first, last = max(start, position), min(stop, position + size)
            if first < last:
                places.append((number, offset + first - position, last - first))
            position += size
        return places

    def _iter_layout(self) -> Iterator[tuple[int, int, int]]:
        base, base_offset, position = self.location.file_number, self.location.pack_offset or 0, 0
        for segment in self.segments:
            gap = segment.offset - position
            yield base, base_offset, gap
            yield segment.file_number, 0, segment.size
            base_offset, position = base_offset + gap, segment.offset + segment.size
        yield base, base_offset, self.size - position

    @property
    def charged_bytes(self) -> int:
        """What the blob adds to the charges of its segments. It may be negative."""
        return self.disk_bytes - self.unreserved_bytes

    @property
    def base_size(self) -> int:
        """The size of the content at `location`, which omits the segments."""
        return self.size - sum(segment.size for segment in self.segments)

    @property
    def file_numbers(self) -> list[int]:
        return [self.location.file_number, *(segment.file_number for segment in self.segments)]

    @property
    def borrowed_inodes(self) -> dict[int, int]:
        """The inode of each borrowed file, by file number."""
        if not self.is_borrowed:
            return {}
        if not self.segments:
            return {self.location.file_number: self.link.inode} if self.link else {}
        borrowed = (item for item in self.segments if item.is_borrowed)
        return {item.file_number: item.stamp.inode for item in borrowed if item.stamp}

    @property
    def is_complete(self) -> bool:
        """Whether every piece is present, though not necessarily durable."""
        return self.state in ("written", "complete")

    @property
    def is_packed(self) -> bool:
        return self.location.pack_offset is not None

    @property
    def have(self) -> PieceSet:
        """The pieces that are present."""
        return PieceSet.full(self.info.piece_count) if self.is_complete else self.durable

    @property
    def unreadable_pieces(self) -> PieceSet:
        return PieceSet.from_bytes(self.unreadable, self.info.piece_count)

    @property
    def servable(self) -> PieceSet:
        """The pieces that other nodes are offered."""
        return self.have - self.unreadable_pieces

    @property
    def is_reliable(self) -> bool:
        """Whether every piece is durable, and none is known to be unreadable."""
        return self.state == "complete" and not self.unreadable

    @property
    def claimed(self) -> PieceSet:
        """The pieces that are worth hashing. A suspect blob may have any of them."""
        return PieceSet.full(self.info.piece_count) if self.state == "suspect" else self.have

    @property
    def durable(self) -> PieceSet:
        """The pieces that would survive a power loss."""
        if self.state == "complete":
            return PieceSet.full(self.info.piece_count)
        return PieceSet.from_bytes(self.checkpoint, self.info.piece_count)


class Reference(Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """The binding of a task to a blob.

    A task has several current references only while no quorum has told us which one is right.
    """

    task_id: TaskId
    blob_id: BlobId
    state: ReferenceState
    version: int
    """The version of the task's record from which `state` was derived, or 0 without a quorum."""
    epoch: int
    """The epoch that confirmed the manifest, or 0. If unpublished, the one that it was sent to."""
    payload: bytes
    key: bytes
    signature: bytes
    renewal: Signed | None
    # Copied from the manifest, which is slow to decode.
    cluster_id: bytes
    cid: str
    digest_scheme: str
    """The part of the digest before the colon, or empty for a patch."""
    size: int
    generation: int
    expires_at: int | None
    copies: int
    retention: Retention
    is_pending: bool = False
    """Whether a publish is in progress. If so, the reference stays whatever the record says."""
    is_imported: bool = False
    """Whether the content was imported on this node or spread to it, perhaps under another name."""

    @classmethod
    def create(
        cls, signed: SignedManifest, state: ReferenceState, version: int, epoch: int = 0
    ) -> Reference:
        """Create a reference to the blob of a verified manifest."""
        manifest = signed.manifest
        return cls(
            task_id=signed.task_id,
            blob_id=signed.blob_id,
            state=state,
            version=version,
            epoch=epoch,
            payload=signed.signed.payload,
            key=signed.signed.key,
            signature=signed.signed.signature,
            renewal=signed.renewal,
            cluster_id=manifest.cluster_id,
            cid=manifest.cid,
            digest_scheme=manifest.digest.partition(":")[0],
            size=manifest.size,
            generation=manifest.generation,
            expires_at=manifest.expires_at,
            copies=manifest.copies,
            retention=manifest.retention,
        )

    @property
    def signed(self) -> SignedManifest:
        """The manifest, decoded on demand. For a patch, see `SignedManifest.patch_views`."""
        signed = _decode_manifest(Signed(self.payload, self.key, self.signature), self.renewal)
        if self.state != "patch":
            return signed
        return signed.find_blob(self.blob_id) or signed

    @property
    def upstream(self) -> str:
        """See `Manifest.upstream`. This decodes only the manifests of mirrored content."""
        return self.signed.manifest.upstream if self.cid.startswith(MIRROR_PREFIX) else ""

    @property
    def is_spread(self) -> bool:
        """See `Manifest.is_spread`. This decodes only the manifests of directories."""
        return self.digest_scheme == "tree" and self.signed.manifest.is_spread

    @property
    def manifest_hash(self) -> bytes:
        return hash_manifest(Signed(self.payload, self.key, self.signature))

    @property
    def is_current(self) -> bool:
        return self.state == "current"

    @property
    def is_published_version(self) -> bool:
        """Whether the name refers to this blob, or once did."""
        return self.state not in ("unpublished", "patch")

    @property
    def is_provisional(self) -> bool:
        """Whether this is current only until it has been replayed to the record."""
        return self.is_current and not self.epoch

    @property
    def is_provisional_replace(self) -> bool:
        """Whether the versions that this has replaced would return if it were not replayed."""
        return self.is_provisional and bool(self.signed.manifest.context)

    @property
    def is_original(self) -> bool:
        """Whether this is the current version of an import, which stays until it is deleted."""
        return self.is_lasting_import and self.is_current

    @property
    def is_lasting_import(self) -> bool:
        """Whether this is any version of content that was imported here, and is not disposable."""
        return self.is_imported and self.retention != "cache"

    def is_expired(self, now_s: float) -> bool:
        return self.expires_at is not None and self.expires_at <= now_s

    def with_manifest(self, signed: SignedManifest, state: ReferenceState) -> Reference:
        """Return this reference under `signed`, which must describe the same blob.

        A renewal is never undone, because `signed` may come from a record that was replayed
        without it.
        """
        if signed.signed.payload == self.payload and (
            signed.renewal == self.renewal or not signed.manifest.outlasts(self.signed.manifest)
        ):
            return self.with_state(state)
        return replace(
            Reference.create(signed, state, self.version, self.epoch),
            is_pending=self.is_pending,
            is_imported=self.is_imported,
        )

    def with_state(self, state: ReferenceState) -> Reference:
        """Return this reference in another state."""
        if state == self.state:
            return self
        return replace(self, state=state)


ReferencePredicate = Callable[[Reference], bool]


class Deletion(Struct, frozen=True, array_like=True):
    """The latest deletion of a task that this node knows of."""

    signed_tombstone: Signed
    signed_manifest: Signed
    context: Context
    """The part of the tombstone's context that its signer may delete."""
    epoch: int
    """The epoch that confirmed it, or 0 if it is provisional."""

    @property
    def tombstone(self) -> SignedTombstone:
        return decode_tombstone(self.signed_tombstone, _decode_manifest(self.signed_manifest, None))

    def covers(self, signed: SignedManifest) -> bool:
        return covers(self.context, signed.dot)

    def supersedes(self, old: Deletion) -> bool:
        """Return whether to keep this deletion instead of `old`, which may await its replay."""
        if not self.epoch or all(covers(self.context, dot) for dot in old.context):
            return self != old
        return self.epoch == old.epoch and not old.covers(self.tombstone.manifest)


def merge_reference(existing: Sequence[Reference], new: Reference) -> list[Reference]:
    """Return a task's references after adding `new`."""
    if any(_is_outdated(new, item) for item in existing):
        new = new.with_state("superseded")  # The record has changed since the caller read it.
    others = [item for item in existing if item.blob_id != new.blob_id]
    old = next((item for item in existing if item.blob_id == new.blob_id), None)
    if old is not None and old.state != "patch":
        new = _combine_references(old, new)
    if new.is_current:
        others = [
            item.with_state("superseded") if _is_outdated(item, new) else item for item in others
        ]
    return [new, *others]


def _combine_references(old: Reference, new: Reference) -> Reference:
    """Merge two references of a task to the same blob. A flag that either has stays set."""
    if new.is_current and (new.version > 0 or not old.is_current):
        updated = old.with_manifest(new.signed, "current")
        old = replace(updated, version=new.version, epoch=new.epoch)
    return replace(
        old,
        is_pending=old.is_pending or new.is_pending,
        is_imported=old.is_imported or new.is_imported,
    )


def _is_outdated(reference: Reference, other: Reference) -> bool:
    """Return whether `reference` is current, but `other` reflects a later version of the record.

    Only a quorum's versions are ordered. `Reconciler` compares provisional writes.
    """
    if not reference.is_current or reference.is_provisional or reference.epoch != other.epoch:
        return False
    return other.version > (reference.version or reference.generation)


_decode_manifest = lru_cache(maxsize=1024)(decode_manifest)
