"""Manifest and tombstone: the two signed statements that make up a task's record.

A manifest is signed by the publisher, a tombstone by whoever deletes. Both are kept and sent
as `Signed` and verified over their exact bytes before they are decoded. A manifest is the
*header* only (at most 4 KiB): `root` commits to the digests of all pieces
(`transfer.digest_tree`), which holders serve by pages.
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
"""Of one task: 16 TiB in 4 MiB pieces, 64 TiB in 16 MiB pieces; bounds what a bitmap takes."""
MAX_SMALL_PIECES, SMALL_PIECE_BYTES = 4096, 64 * 1024
"""Each piece costs all who copy it the same time. So a task with more pieces has none that are
smaller."""
MAX_LISTING_BYTES = 64 * 2**20
"""Some 700,000 files."""

TaskIdBytes = Annotated[bytes, Meta(min_length=TASK_ID_BYTES, max_length=TASK_ID_BYTES)]
NodeIdBytes = Annotated[bytes, Meta(min_length=NODE_ID_BYTES, max_length=NODE_ID_BYTES)]
ClusterIdBytes = Annotated[bytes, Meta(min_length=8, max_length=8)]
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]
Count = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Copies = Annotated[int, Meta(ge=1, le=1000)]
Generation = Annotated[int, Meta(ge=1, le=2**63 - 1)]
ReferrerIds = Annotated[tuple[TaskIdBytes, ...], Meta(max_length=MAX_REFERRERS)]


class Manifest(MapRecord, frozen=True, kw_only=True):
    """What a task's content is. Sizes in bytes, times in seconds since 1970."""

    version: Literal[1] = 1
    cluster_id: ClusterIdBytes
    task_id: TaskIdBytes
    cid: Annotated[str, Meta(min_length=1, max_length=MAX_CID_BYTES)]
    tag: Annotated[str, Meta(max_length=MAX_TAG_BYTES)]
    generation: Generation
    kind: Literal["file", "tree"]
    size: Count
    """Length of the content; of a tree: of its listing followed by all its files."""
    listing_size: Count
    """Length of a tree's listing at the head of the content; 0 for a file."""
    piece_size: Annotated[int, Meta(ge=1, le=16 * 2**20)]
    root: Digest
    """Root of the digest tree over the pieces."""
    digest: Annotated[str, Meta(pattern="^(sha256|blake3|tree):[0-9a-f]{64}$")]
    """Digest of the whole: `sha256:` if the cid is one, `tree:` of a tree, else `blake3:`."""
    created_at: Count
    expires_at: Count | None = None
    copies: Copies = 1
    """How many nodes should hold all of it."""
    executable: bool = False
    """Of a file: whether it is a program. The listing of a tree says this of its files."""
    times: bytes = b""
    """The modification times of the files (`transfer.files.times`). Empty: not known."""
    needed_by: ReferrerIds | None = None
    """The tasks whose content names this one, such as the tags of an image. When none of them does
    so any more, this task may be deleted. None: it is there for its own sake."""

    @property
    def piece_count(self) -> int:
        """Number of pieces; an empty file has none."""
        return -(-self.size // self.piece_size)

    def piece_length(self, index: int) -> int:
        """Length of piece `index`; only the last may be shorter than `piece_size`."""
        return min(self.piece_size, self.size - index * self.piece_size)

    @property
    def retention(self) -> tuple[float, int]:
        """When it expires (infinity: never), and its copies."""
        return (inf if self.expires_at is None else self.expires_at), self.copies

    def is_expired(self, now_s: float) -> bool:
        """Whether the task has ended by this time, in seconds since 1970."""
        return now_s >= self.retention[0]

    @property
    def is_content_addressed(self) -> bool:
        """Whether the cid itself proves the bytes."""
        return self.cid == self.digest


class Renewal(MapRecord, frozen=True, kw_only=True):
    """A later import of the same content wants the task to live longer, or more copies of it, or
    more tasks need it.

    A renewal never takes anything away from what the manifest says.
    """

    version: Literal[1] = 1
    manifest_name: Digest
    expires_at: Count | None
    copies: Copies
    needed_by: ReferrerIds | None = None


@dataclass(frozen=True)
class SignedManifest:
    """A manifest whose signature, cluster and task id have been checked."""

    signed: Signed
    manifest: Manifest
    """With the expiry and the copies of the renewal, if there is one."""
    renewal: Signed | None = None

    @property
    def publisher(self) -> NodeId:
        """The id of the node that signed it."""
        return self.signed.signer

    @cached_property
    def hash(self) -> bytes:
        """BLAKE2b-256 of the exact header: tells this manifest from every other (32 bytes)."""
        return hash_manifest(self.signed)

    @property
    def task_id(self) -> TaskId:
        """The task it describes."""
        return TaskId(self.manifest.task_id)


class Tombstone(MapRecord, frozen=True, kw_only=True):
    """The deletion of one generation of a task."""

    version: Literal[1] = 1
    cluster_id: ClusterIdBytes
    task_id: TaskIdBytes
    generation: Generation
    """The generation it kills, with all before it."""
    manifest_name: Digest
    policy_number: Count
    """Number of the policy that the signer knew; 0: none."""
    deleted_at: Count


@dataclass(frozen=True)
class SignedTombstone:
    """A tombstone whose signature, cluster and embedded manifest have been checked."""

    signed: Signed
    manifest: SignedManifest
    tombstone: Tombstone

    @property
    def signer(self) -> NodeId:
        """The id of the node that deleted the task."""
        return self.signed.signer

    @property
    def task_id(self) -> TaskId:
        """The task it deletes."""
        return TaskId(self.tombstone.task_id)


def hash_manifest(signed: Signed) -> bytes:
    """BLAKE2b-256 over the header's exact bytes and the publisher's key."""
    return hashlib.blake2b(signed.payload + signed.key, digest_size=32).digest()


def sign_manifest(manifest: Manifest, identity: Identity) -> SignedManifest:
    """`manifest` signed by its publisher."""
    return SignedManifest(identity.sign(MANIFEST_DOMAIN, encode(manifest)), manifest)


def sign_manifests(manifests: Sequence[Manifest], identity: Identity) -> list[SignedManifest]:
    """The same for many, by fewer signatures."""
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
    """`standing` with a life until `expires_at` (None: for ever) at least, and `copies` at least.
    `needed_by`: more tasks that need it; None: it is there for its own sake too.

    Returns `standing` itself if it has all this. With `is_always_new` there is a new renewal in any
    case, which gives the record a new version.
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
    """`manifest` with a renewal, checked. Raises `IntegrityError` or `ProtocolError`."""
    verify(renewal, RENEWAL_DOMAIN)
    return apply_renewal(manifest, renewal)


def apply_renewal(manifest: SignedManifest, renewal: Signed) -> SignedManifest:
    """The same where it is known that the signature of the renewal holds."""
    decoded = decode(renewal.payload, Renewal, MAX_RENEWAL_BYTES)
    if decoded.manifest_name != manifest.hash:
        raise IntegrityError("a renewal of another manifest")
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
    """All that need a task. None, so that it stays, if there are too many to name."""
    if existing is None or added is None:
        return None
    merged = tuple(dict.fromkeys((*existing, *added)))
    return merged if len(merged) <= MAX_REFERRERS else None


def verify_manifest(signed: Signed, cluster_id: bytes) -> SignedManifest:
    """The manifest in `signed`, checked. Raises `IntegrityError` or `ProtocolError`."""
    verify_batched(signed, MANIFEST_DOMAIN)
    return decode_trusted_manifest(signed, cluster_id)


def decode_trusted_manifest(signed: Signed, cluster_id: bytes) -> SignedManifest:
    """The same where it is known that the signature of these very bytes holds."""
    manifest = decode(signed.payload, Manifest, MAX_MANIFEST_BYTES)
    if manifest.cluster_id != cluster_id:
        raise IntegrityError("a manifest of another cluster")
    if manifest.task_id != derive_task_id(manifest.cid, manifest.tag):
        raise IntegrityError("a manifest whose task id is not that of its cid and tag")
    validate_manifest(manifest)
    return SignedManifest(signed, manifest)


def validate_manifest(manifest: Manifest) -> None:
    """Raises `ProtocolError` or `IntegrityError` for a manifest that no node accepts."""
    max_pieces = MAX_SMALL_PIECES if manifest.piece_size < SMALL_PIECE_BYTES else MAX_PIECES
    if manifest.piece_count > max_pieces:
        raise ProtocolError(
            f"the task has {manifest.piece_count} pieces, the limit for their size is {max_pieces}",
            "its publisher must cut it into larger pieces",
        )
    if manifest.listing_size > MAX_LISTING_BYTES:
        raise ProtocolError(f"a listing of {manifest.listing_size} bytes is too long")
    if (manifest.kind == "tree") != manifest.digest.startswith("tree:"):
        raise ProtocolError("a manifest whose digest is not of its kind")
    if manifest.listing_size > manifest.size or (manifest.kind == "file" and manifest.listing_size):
        raise ProtocolError("a manifest whose listing does not fit its content")
    scheme = manifest.cid.partition(":")[0]
    if is_digest_cid(manifest.cid) and manifest.cid != manifest.digest:
        raise IntegrityError(f"a manifest whose {scheme} cid is not the digest of its content")


def is_digest_cid(cid: str) -> bool:
    """Whether `cid` names its content.

    Each cid that begins with `sha256:` does. So a digest that was cut short, or written in capital
    letters, fits no content, instead of naming any content.
    """
    scheme, _, digits = cid.partition(":")
    is_digest = len(digits) == 64 and all(digit in "0123456789abcdef" for digit in digits)
    return scheme == "sha256" or (scheme == "tree" and is_digest)


def sign_tombstone(
    deleted: SignedManifest, identity: Identity, *, policy_number: int, deleted_at: int
) -> SignedTombstone:
    """The deletion of `dead`."""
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
    """The tombstone in `signed`, checked against the manifest `dead` that it embeds.

    Raises `IntegrityError` or `ProtocolError`.
    """
    manifest = verify_manifest(deleted, cluster_id)
    tombstone = decode(verify(signed, TOMBSTONE_DOMAIN), Tombstone, MAX_TOMBSTONE_BYTES)
    if (
        tombstone.cluster_id != cluster_id
        or tombstone.task_id != manifest.manifest.task_id
        or tombstone.generation != manifest.manifest.generation
        or tombstone.manifest_name != manifest.hash
    ):
        raise IntegrityError("a tombstone that does not fit the manifest it names")
    return SignedTombstone(signed, manifest, tombstone)
