"""Verifies stored content, which can be damaged, and small content in memory."""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Iterable
from itertools import count

from blake3 import blake3

from gossipcache.errors import IntegrityError
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.system.env import SerialWorkerFactory
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.files.chunks import (
    CHUNK_BYTES,
    MULTITHREADING_THRESHOLD_BYTES,
    ByteProgressCallback,
    ignore_progress,
    inline_worker,
    read_chunks,
)
from gossipcache.transfer.files.listing import read_listing
from gossipcache.transfer.merkle import DigestTree

HOT_BYTES = 2**18
"""Read and hashed at a time. Larger parts would not fit into the processor's cache."""


def bad_pieces(
    file: DiskFile,
    manifest: Manifest,
    tree: DigestTree,
    pieces: Iterable[int],
    progress: ByteProgressCallback = ignore_progress,
) -> tuple[int, ...]:
    """Those of `pieces` that cannot be read from `file`, or do not have the digests in `tree`."""
    buffer = memoryview(bytearray(HOT_BYTES))
    bad, done = [], 0
    for index in pieces:
        try:
            is_good = _digest(file, manifest, index, buffer) == tree.get_piece_digest(index)
        except (IntegrityError, OSError) as error:
            check_is_damage(error)
            is_good = False
        if not is_good:
            bad.append(index)
        done += manifest.piece_length(index)
        progress(done)
    return tuple(bad)


def tree_of(file: DiskFile, manifest: Manifest) -> DigestTree:
    """The digests of all pieces in `file`, computed anew."""
    buffer = memoryview(bytearray(HOT_BYTES))
    pieces = range(manifest.piece_count)
    return DigestTree(b"".join(_digest(file, manifest, index, buffer) for index in pieces))


def check_pieces(
    file: DiskFile,
    manifest: Manifest,
    tree: DigestTree,
    lanes: SerialWorkerFactory,
    progress: ByteProgressCallback,
) -> None:
    """Verifies all pieces, with two threads if the content is large. Raises `IntegrityError` for a
    bad piece; `bad_pieces` then finds them all."""
    left, done = iter(range(manifest.piece_count)), count(1)

    def work() -> None:
        buffer = memoryview(bytearray(min(HOT_BYTES, max(manifest.size, 1))))
        for index in left:
            if _digest(file, manifest, index, buffer) != tree.get_piece_digest(index):
                raise rotten(f"piece {index} of {manifest.cid!r}")
            progress(min(next(done) * manifest.piece_size, manifest.size))

    with (lanes if manifest.size >= MULTITHREADING_THRESHOLD_BYTES else inline_worker)() as beside:
        beside.submit(work)
        work()
        beside.wait()


def _digest(file: DiskFile, manifest: Manifest, index: int, buffer: memoryview) -> bytes:
    state, offset = blake3(), index * manifest.piece_size
    for chunk in read_chunks(file, offset, manifest.piece_length(index), buffer):
        state.update(chunk)
    return state.digest()


def check_is_damage(error: IntegrityError | OSError) -> None:
    """Raises `error`, unless the cause is damaged data on the disk."""
    if isinstance(error, OSError) and error.errno != errno.EIO:
        raise error


def rotten(what: str) -> IntegrityError:
    """The error for `what`, which was verified earlier and is damaged now."""
    return IntegrityError(
        f"{what} is corrupt on disk",
        "run 'gossipcache verify' to repair it from another node",
    )


def read_piece(file: DiskFile, manifest: Manifest, tree: DigestTree, index: int) -> bytes:
    """Reads piece `index` from `file`. Raises `IntegrityError` if its digest is wrong."""
    piece = file.read_at(index * manifest.piece_size, manifest.piece_length(index))
    if not tree.verify_piece(index, piece):
        raise IntegrityError(
            f"piece {index} of {manifest.cid!r} is corrupt in this node's cache",
            "run 'gossipcache verify', then try again",
        )
    return piece


def check_whole(file: DiskFile, manifest: Manifest) -> None:
    """Compares the whole content in `file` with the digest in its manifest. Raises
    `IntegrityError`.

    Each piece is what the publisher signed. This check finds a publisher whose pieces do not add up
    to the digest.
    """
    scheme, _, expected = manifest.digest.partition(":")
    buffer = memoryview(bytearray(CHUNK_BYTES))
    if scheme == "tree":
        _check_tree(file, manifest, buffer)
        return
    state = hashlib.sha256() if scheme == "sha256" else blake3()
    for chunk in read_chunks(file, 0, manifest.size, buffer):
        state.update(chunk)
    if state.hexdigest() != expected:
        raise IntegrityError(
            f"content does not match the digest in its manifest ({manifest.digest})",
            "the publisher signed an incorrect digest; choose another with --publisher",
        )


def _check_tree(file: DiskFile, manifest: Manifest, buffer: memoryview) -> None:
    listing = read_listing(file, manifest)
    offset = manifest.listing_size
    for entry in listing.files():
        state = blake3()
        for chunk in read_chunks(file, offset, entry.size, buffer):
            state.update(chunk)
        if state.digest() != entry.digest:
            raise IntegrityError(f"{entry.path!r} does not match the directory listing")
        offset += entry.size


# Small content, which is in memory as a whole


def proven_tree(signed: SignedManifest, data: bytes) -> DigestTree | None:
    """The digest tree of `data`, or None if `data` is not the content that `signed` describes."""
    manifest = signed.manifest
    tree = matching_tree(manifest, data)
    return tree if tree is not None and _is_whole(manifest, data, tree) else None


def matching_tree(manifest: Manifest, data: bytes) -> DigestTree | None:
    """The digest tree of `data`, or None if its root differs from the one in `manifest`."""
    size = manifest.piece_size
    pieces = (data[at : at + size] for at in range(0, len(data), size))
    tree = DigestTree(b"".join(blake3(piece).digest() for piece in pieces))
    return tree if len(data) == manifest.size and tree.root == manifest.root else None


def _is_whole(manifest: Manifest, data: bytes, tree: DigestTree) -> bool:
    scheme, _, expected = manifest.digest.partition(":")
    if scheme == "blake3" and tree.piece_count == 1:
        return tree.get_piece_digest(0).hex() == expected  # the whole is one piece
    if scheme == "sha256":
        return hashlib.sha256(data).hexdigest() == expected
    return scheme == "blake3" and blake3(data).hexdigest() == expected
