"""Manifests, renewals and tombstones: the signed statements in a task's record.

The publisher signs the manifest, a later importer signs a renewal, and the deleting node signs the
tombstone. Each is stored and sent as `Signed`, and its signature is verified before it is decoded.
A manifest is at most 4 KiB, because it contains only the root of the Merkle tree of piece digests
(`transfer.merkle`). Holders serve that tree in pages.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from math import inf
from typing import Annotated, Literal

from msgspec import Meta
from msgspec.structs import replace

from gossipcache.errors import IntegrityError, ProtocolError
from gossipcache.model.ids import (
    MAX_CID_BYTES,
    MAX_TAG_BYTES,
    NODE_ID_BYTES,
    TASK_ID_BYTES,
    NodeId,
    TaskId,
    derive_task_id,
)
from gossipcache.protocol.codec import MapRecord, decode, encode
from gossipcache.protocol.signing import Identity, Signed, verify, verify_batched

MANIFEST_DOMAIN = b"gossipcache/manifest/1"
TOMBSTONE_DOMAIN = b"gossipcache/tombstone/1"
RENEWAL_DOMAIN = b"gossipcache/renewal/1"
MAX_MANIFEST_BYTES = 4 * 1024
MAX_TOMBSTONE_BYTES = 8 * 1024
MAX_RENEWAL_BYTES = 2 * 1024
MAX_REFERRERS = 32
MAX_PIECES = 2**22
"""Bounds the size of a task's bitmap. Allows 16 TiB in 4 MiB pieces or 64 TiB in 16 MiB pieces."""
MAX_SMALL_PIECE_COUNT, SMALL_PIECE_THRESHOLD_BYTES = 4096, 64 * 1024
"""Every piece has a fixed overhead, so a task with small pieces may have only a few thousand."""
MAX_LISTING_BYTES = 64 * 2**20
"""The size limit of a directory listing, which allows about 700,000 files."""

TaskIdBytes = Annotated[bytes, Meta(min_length=TASK_ID_BYTES, max_length=TASK_ID_BYTES)]
NodeIdBytes = Annotated[bytes, Meta(min_length=NODE_ID_BYTES, max_length=NODE_ID_BYTES)]
ClusterIdBytes = Annotated[bytes, Meta(min_length=8, max_length=8)]
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]
Count = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Copies = Annotated[int, Meta(ge=1, le=1000)]
Generation = Annotated[int, Meta(ge=1, le=2**63 - 1)]
ReferrerIds = Annotated[tuple[TaskIdBytes, ...], Meta(max_length=MAX_REFERRERS)]


class Manifest(MapRecord, frozen=True, kw_only=True):
    """The description of a task's content. Sizes are in bytes and times are Unix timestamps."""

    version: Literal[1] = 1
    cluster_id: ClusterIdBytes
    task_id: TaskIdBytes
    cid: Annotated[str, Meta(min_length=1, max_length=MAX_CID_BYTES)]
    tag: Annotated[str, Meta(max_length=MAX_TAG_BYTES)]
    generation: Generation
    kind: Literal["file", "tree"]
    size: Count
    """The length of the content. For a tree, this is the listing followed by all files."""
    listing_size: Count
    """The length of the listing at the start of a tree's content, or 0 for a file."""
    piece_size: Annotated[int, Meta(ge=1, le=16 * 2**20)]
    root: Digest
    """The root of the Merkle tree of piece digests."""
    digest: Annotated[str, Meta(pattern="^(sha256|blake3|tree):[0-9a-f]{64}$")]
    """The content digest. Its scheme is `tree:` for a directory, `sha256:` if the cid is a SHA-256
    digest, and `blake3:` otherwise."""
    created_at: Count
    expires_at: Count | None = None
    copies: Copies = 1
    """The desired number of complete copies."""
    executable: bool = False
    """Whether the file is executable. A tree records this per file in its listing."""
    times: bytes = b""
    """Packed file modification times (`transfer.files.mtimes`), or empty if unknown."""
    needed_by: ReferrerIds | None = None
    """The tasks that refer to this one, such as image tags. The task may be garbage-collected once
    all of these references are gone. None exempts it from such collection."""

    @property
    def piece_count(self) -> int:
        """The number of pieces, which is 0 for an empty file."""
        return -(-self.size // self.piece_size)

    def piece_length(self, index: int) -> int:
        """Return the length of piece `index`. Only the last can be shorter than `piece_size`."""
        return min(self.piece_size, self.size - index * self.piece_size)

    @property
    def retention(self) -> tuple[float, int]:
        """The expiry time (infinity if there is none) and the desired number of copies."""
        return (inf if self.expires_at is None else self.expires_at), self.copies

    def is_expired(self, now_s: float) -> bool:
        """Return whether the task has expired at the Unix time `now_s`."""
        return now_s >= self.retention[0]

    @property
    def is_content_addressed(self) -> bool:
        """Whether the cid is the digest of the content."""
        return self.cid == self.digest


class Renewal(MapRecord, frozen=True, kw_only=True):
    """An amendment to a manifest, signed by a later importer of the same content.

    It can extend the expiry, raise the number of copies or add referrers, but never reduce them.
    """

    version: Literal[1] = 1
    manifest_name: Digest
    expires_at: Count | None
    copies: Copies
    needed_by: ReferrerIds | None = None


@dataclass(frozen=True)
class SignedManifest:
    """A manifest whose signature, cluster ID and task ID have been verified."""

    signed: Signed
    manifest: Manifest
    """The decoded manifest, with the renewal applied if there is one."""
    renewal: Signed | None = None

    @property
    def publisher(self) -> NodeId:
        return self.signed.signer

    @cached_property
    def hash(self) -> bytes:
        """The manifest hash, which identifies this manifest (see `hash_manifest`)."""
        return hash_manifest(self.signed)

    @property
    def task_id(self) -> TaskId:
        return TaskId(self.manifest.task_id)


class Tombstone(MapRecord, frozen=True, kw_only=True):
    """A statement that one generation of a task has been deleted."""

    version: Literal[1] = 1
    cluster_id: ClusterIdBytes
    task_id: TaskIdBytes
    generation: Generation
    """The deleted generation. All earlier ones are deleted too."""
    manifest_name: Digest
    policy_number: Count
    """The number of the latest policy known to the signer, or 0 if there was none."""
    deleted_at: Count


@dataclass(frozen=True)
class SignedTombstone:
    """A tombstone whose signature, cluster ID and accompanying manifest have been verified."""

    signed: Signed
    manifest: SignedManifest
    tombstone: Tombstone

    @property
    def signer(self) -> NodeId:
        """The ID of the node that deleted the task."""
        return self.signed.signer

    @property
    def task_id(self) -> TaskId:
        return TaskId(self.tombstone.task_id)


def hash_manifest(signed: Signed) -> bytes:
    """Return the BLAKE2b-256 digest of the encoded manifest and the publisher's key."""
    return hashlib.blake2b(signed.payload + signed.key, digest_size=32).digest()


def sign_manifest(manifest: Manifest, identity: Identity) -> SignedManifest:
    """Sign `manifest` with `identity` as its publisher."""
    return SignedManifest(identity.sign(MANIFEST_DOMAIN, encode(manifest)), manifest)


def sign_manifests(manifests: Sequence[Manifest], identity: Identity) -> list[SignedManifest]:
    """Sign several manifests, sharing signatures between them (see `Identity.sign_batch`)."""
    signed = identity.sign_batch(MANIFEST_DOMAIN, [encode(manifest) for manifest in manifests])
    return [SignedManifest(*pair) for pair in zip(signed, manifests, strict=True)]


def renew_manifest(
    current: SignedManifest,
    expires_at: int | None,
    copies: int,
    identity: Identity,
    needed_by: tuple[bytes, ...] | None = (),
    *,
    force: bool = False,
) -> SignedManifest:
    """Sign and apply a renewal, or return `current` if it would change nothing.

    Args:
        current: The manifest to renew.
        expires_at: The earliest acceptable expiry, or None to never expire.
        copies: The minimum number of copies.
        identity: The signer of the renewal.
        needed_by: Referrers to add, or None to keep the task regardless of referrers.
        force: Sign a renewal even if nothing changes, to give the record a new version.
    """
    existing = current.manifest
    if existing.expires_at is None or expires_at is None:
        expires_at = None
    renewal = Renewal(
        manifest_name=current.hash,
        expires_at=None if expires_at is None else max(expires_at, existing.expires_at or 0),
        copies=max(copies, existing.copies),
        needed_by=_merge_referrers(existing.needed_by, needed_by),
    )
    wanted = (renewal.expires_at, renewal.copies, renewal.needed_by)
    if wanted == (existing.expires_at, existing.copies, existing.needed_by) and not force:
        return current
    return apply_renewal(current, identity.sign(RENEWAL_DOMAIN, encode(renewal)))


def verify_renewal(manifest: SignedManifest, renewal: Signed) -> SignedManifest:
    """Verify `renewal` and apply it. Raises `IntegrityError` or `ProtocolError` if invalid."""
    verify(renewal, RENEWAL_DOMAIN)
    return apply_renewal(manifest, renewal)


def apply_renewal(manifest: SignedManifest, renewal: Signed) -> SignedManifest:
    """Apply a renewal whose signature has already been verified."""
    decoded = decode(renewal.payload, Renewal, MAX_RENEWAL_BYTES)
    if decoded.manifest_name != manifest.hash:
        raise IntegrityError("renewal belongs to another manifest")
    existing = manifest.manifest
    never_expires = existing.expires_at is None or decoded.expires_at is None
    expires_at = None if never_expires else max(existing.expires_at or 0, decoded.expires_at or 0)
    renewed = replace(
        existing,
        expires_at=expires_at,
        copies=max(existing.copies, decoded.copies),
        needed_by=_merge_referrers(existing.needed_by, decoded.needed_by),
    )
    return SignedManifest(manifest.signed, renewed, renewal)


def _merge_referrers(
    existing: tuple[bytes, ...] | None, added: tuple[bytes, ...] | None
) -> tuple[bytes, ...] | None:
    """Merge two referrer lists.

    Returns None if the result would be too long, so that the task is never garbage collected.
    """
    if existing is None or added is None:
        return None
    merged = tuple(dict.fromkeys((*existing, *added)))
    return merged if len(merged) <= MAX_REFERRERS else None


def verify_manifest(signed: Signed, cluster_id: bytes) -> SignedManifest:
    """Verify and decode a manifest. Raises `IntegrityError` or `ProtocolError` if invalid."""
    verify_batched(signed, MANIFEST_DOMAIN)
    return decode_trusted_manifest(signed, cluster_id)


def decode_trusted_manifest(signed: Signed, cluster_id: bytes) -> SignedManifest:
    """Decode and validate a manifest whose signature has already been verified."""
    manifest = decode(signed.payload, Manifest, MAX_MANIFEST_BYTES)
    if manifest.cluster_id != cluster_id:
        raise IntegrityError("manifest belongs to another cluster")
    if manifest.task_id != derive_task_id(manifest.cid, manifest.tag):
        raise IntegrityError("invalid manifest: task id does not match its cid and tag")
    validate_manifest(manifest)
    return SignedManifest(signed, manifest)


def validate_manifest(manifest: Manifest) -> None:
    """Raise `ProtocolError` or `IntegrityError` if `manifest` is inconsistent or over a limit."""
    max_pieces = (
        MAX_SMALL_PIECE_COUNT if manifest.piece_size < SMALL_PIECE_THRESHOLD_BYTES else MAX_PIECES
    )
    if manifest.piece_count > max_pieces:
        raise ProtocolError(
            f"too many pieces: {manifest.piece_count} (limit {max_pieces} for this piece size)",
            "import the file again with a larger piece size",
        )
    if manifest.listing_size > MAX_LISTING_BYTES:
        raise ProtocolError(f"directory listing too large: {manifest.listing_size} bytes")
    if (manifest.kind == "tree") != manifest.digest.startswith("tree:"):
        raise ProtocolError("invalid manifest: digest type does not match its kind")
    if manifest.listing_size > manifest.size or (manifest.kind == "file" and manifest.listing_size):
        raise ProtocolError("invalid manifest: listing size is inconsistent with the content")
    scheme = manifest.cid.partition(":")[0]
    if is_digest_cid(manifest.cid) and manifest.cid != manifest.digest:
        raise IntegrityError(f"invalid manifest: {scheme} cid does not match the content digest")


def is_digest_cid(cid: str) -> bool:
    """Return whether `cid` is content-addressed.

    Any cid with the prefix `sha256:` counts. A truncated or uppercase digest therefore matches no
    content, rather than becoming an ordinary name that could refer to anything.
    """
    scheme, _, digits = cid.partition(":")
    is_digest = len(digits) == 64 and all(digit in "0123456789abcdef" for digit in digits)
    return scheme == "sha256" or (scheme == "tree" and is_digest)


def sign_tombstone(
    deleted: SignedManifest, identity: Identity, *, policy_number: int, deleted_at: int
) -> SignedTombstone:
    """Create and sign a tombstone for the manifest `deleted`."""
    tombstone = Tombstone(
        cluster_id=deleted.manifest.cluster_id,
        task_id=deleted.manifest.task_id,
        generation=deleted.manifest.generation,
        manifest_name=deleted.hash,
        policy_number=policy_number,
        deleted_at=deleted_at,
    )
    signed = identity.sign(TOMBSTONE_DOMAIN, encode(tombstone))
    return SignedTombstone(signed, deleted, tombstone)


def verify_tombstone(signed: Signed, deleted: Signed, cluster_id: bytes) -> SignedTombstone:
    """Verify a tombstone and check that it refers to the manifest `deleted`.

    Raises `IntegrityError` or `ProtocolError` if either is invalid.
    """
    manifest = verify_manifest(deleted, cluster_id)
    tombstone = decode(verify(signed, TOMBSTONE_DOMAIN), Tombstone, MAX_TOMBSTONE_BYTES)
    if (
        tombstone.cluster_id != cluster_id
        or tombstone.task_id != manifest.manifest.task_id
        or tombstone.generation != manifest.manifest.generation
        or tombstone.manifest_name != manifest.hash
    ):
        raise IntegrityError("tombstone does not match its manifest")
    return SignedTombstone(signed, manifest, tombstone)
