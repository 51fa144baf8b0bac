"""Tasks to test with: content, its digest tree, signed manifests and tombstones."""

from __future__ import annotations

import random
from typing import Any

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.manifest import (
    Manifest,
    SignedManifest,
    SignedTombstone,
    sign_manifest,
    sign_tombstone,
)
from gossipcache.protocol.signing import Identity
from gossipcache.transfer.files.ingest import IngestResult
from gossipcache.transfer.merkle import DigestTree, piece_digest

PUBLISHER = Identity(b"p" * 32)
PIECE = 1000
"""Size of a piece in bytes."""
TASK = derive_task_id("a cid", "")


def content_of(size: int, seed: int = 0) -> bytes:
    """`size` bytes that depend on `seed`."""
    return random.Random(seed).randbytes(size)


def tree_of(content: bytes, piece_size: int = PIECE) -> DigestTree:
    """The digest tree of `content`."""
    return DigestTree(
        b"".join(
            piece_digest(content[at : at + piece_size]) for at in range(0, len(content), piece_size)
        )
    )


def manifest_named(
    cid: str = "a cid",
    *,
    pieces: int = 8,
    tag: str = "",
    publisher: Identity = PUBLISHER,
    **fields: Any,
) -> SignedManifest:
    """The manifest of a file whose content does not matter. `fields` are those of `Manifest` that
    are to be different."""
    usual: dict[str, Any] = {
        "cluster_id": LOOPBACK_CLUSTER.cluster_id,
        "generation": 1,
        "kind": "file",
        "size": pieces * PIECE,
        "listing_size": 0,
        "piece_size": PIECE,
        "root": bytes(32),
        "digest": f"blake3:{'0' * 64}",
        "created_at": 0,
    }
    manifest = Manifest(task_id=derive_task_id(cid, tag), cid=cid, tag=tag, **(usual | fields))
    return sign_manifest(manifest, publisher)


def manifest_for(content: bytes, **options: Any) -> SignedManifest:
    """The manifest of `content`; `options` as of `manifest_named`."""
    true: dict[str, Any] = {
        "size": len(content),
        "root": tree_of(content).root,
        "digest": f"blake3:{piece_digest(content).hex()}",
    }
    return manifest_named(**(true | options))


def manifest_of(ingested: IngestResult, **options: Any) -> SignedManifest:
    """The manifest of what was read into a store; `options` as of `manifest_named`."""
    return manifest_named(
        kind="tree" if ingested.listing_digest else "file",
        size=ingested.size,
        listing_size=ingested.listing_size,
        piece_size=ingested.piece_size,
        root=ingested.tree.root,
        digest=ingested.digest,
        **options,
    )


def tombstone_of(manifest: SignedManifest, deleted_at: int = 0) -> SignedTombstone:
    """The deletion of a task by its publisher."""
    return sign_tombstone(manifest, PUBLISHER, policy_number=0, deleted_at=deleted_at)
