"""Space accounting for the store as a whole, and for each publisher."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable
from pathlib import PurePath

from gossipcache.errors import NoSpace
from gossipcache.model.ids import BlobId
from gossipcache.model.units import format_size, parse_size_or_percentage
from gossipcache.system.filesystem import Disk
from gossipcache.transfer.store.rows import Reference


class SpaceQuota:
    """The space that the store may still use, given its quota and the free disk space.

    Methods that consult the disk block on statvfs(2).

    Args:
        min_free: The setting `store.min_free`.
        get_used_bytes: Returns the space that is charged to stored blobs.
        get_unallocated_bytes: Returns the part of that space that downloads have yet to write.
    """

    def __init__(
        self,
        disk: Disk,
        root: PurePath,
        min_free: str,
        get_used_bytes: Callable[[], int],
        get_unallocated_bytes: Callable[[], int],
    ) -> None:
        self._disk = disk
        self._root = root
        self._min_free = parse_size_or_percentage(min_free)
        self._get_used_bytes = get_used_bytes
        self._get_unallocated_bytes = get_unallocated_bytes
        self._lock = threading.Lock()
        self._reserved_bytes = 0
        self.limit_bytes = 0

    def get_excess_bytes(self, extra_bytes: int = 0) -> int:
        """Return by how much `extra_bytes` more would exceed the quota (<= 0 if they fit)."""
        return self._get_used_bytes() + self._reserved_bytes + extra_bytes - self.limit_bytes

    def measure_free_bytes(self) -> int:
        """Return the free disk space, less what running downloads will write."""
        return max(0, self._disk.free_bytes(self._root) - self._get_unallocated_bytes())

    def measure_min_free_bytes(self) -> int:
        """Return the disk space that eviction tries to keep free."""
        size_bytes, fraction = self._min_free
        return size_bytes or int(fraction * self._disk.total_bytes(self._root))

    def can_store(self, size_bytes: int) -> bool:
        """Return whether `size_bytes` more fit within the quota and on the disk."""
        return self.get_excess_bytes(size_bytes) <= 0 and size_bytes <= self.measure_free_bytes()

    def reserve(self, size_bytes: int) -> None:
        """Reserve space until `release` is called, or raise `NoSpace`."""
        with self._lock:
            self._check_space(size_bytes)
            self._reserved_bytes += size_bytes

    def release(self, size_bytes: int) -> None:
        with self._lock:
            self._reserved_bytes -= size_bytes

    def _check_space(self, size_bytes: int) -> None:
        if (excess_bytes := self.get_excess_bytes(size_bytes)) > 0:
            can_fit = size_bytes <= self.limit_bytes
            delete = "delete unused files (see 'gossipcache ls'), or " if can_fit else ""
            suggested_gib = -(-(self.limit_bytes + excess_bytes) // 2**30)
            error = NoSpace(
                f"cannot store {format_size(size_bytes)}: the cache would exceed its quota of"
                f" {format_size(self.limit_bytes)} by {format_size(excess_bytes)}",
                f"{delete}run 'gossipcache node restart --quota {suggested_gib}GiB'",
            )
        elif size_bytes > (free_bytes := self.measure_free_bytes()):
            error = NoSpace(
                f"cannot store {format_size(size_bytes)}: only {format_size(free_bytes)} is free"
                f" on the disk of {self._root}"
            )
        else:
            return
        error.required_bytes = size_bytes
        raise error


_Publisher = tuple[bytes, bytes]
"""A peer's public key and invite."""


class PeerQuotas:
    """The space taken by copies of peers' content that other nodes asked this node to keep.

    One peer may use a quarter of the store, and all peers of one invite half of it. Copies beyond
    that stay only while there is free space, so they do not count against the invite. Every
    reference is charged in full, even if it shares its blob.
    """

    def __init__(self) -> None:
        self._peer_limit_bytes = self._invite_limit_bytes = 0
        self._bytes_by_peer: Counter[_Publisher] = Counter()
        self._bytes_by_invite: Counter[bytes] = Counter()
        self._blobs_by_peer: dict[_Publisher, Counter[BlobId]] = {}

    def resize(self, store_quota_bytes: int) -> None:
        """Derive the limits from the quota of the whole store."""
        self._peer_limit_bytes = store_quota_bytes // 4
        self._invite_limit_bytes = store_quota_bytes // 2
        self._bytes_by_invite.clear()
        for (_, invite), size_bytes in self._bytes_by_peer.items():
            self._bytes_by_invite[invite] += min(size_bytes, self._peer_limit_bytes)

    def charge(self, reference: Reference, sign: int) -> None:
        """Charge a reference to its publisher if `sign` is 1, or refund it if `sign` is -1."""
        if reference.invite is None:
            return
        peer, limit = (reference.key, reference.invite), self._peer_limit_bytes
        before = self._bytes_by_peer[peer]
        self._bytes_by_peer[peer] = after = before + sign * reference.size
        self._bytes_by_invite[reference.invite] += min(after, limit) - min(before, limit)
        blobs = self._blobs_by_peer.setdefault(peer, Counter())
        blobs[reference.blob_id] += sign
        if not blobs[reference.blob_id]:
            del blobs[reference.blob_id]

    def is_exceeded(self, key: bytes, invite: bytes | None, extra_bytes: int = 0) -> bool:
        """Return whether a peer or its invite would be over quota with `extra_bytes` more.

        A publisher without an invite has no quota.
        """
        return invite is not None and (
            self._bytes_by_peer[key, invite] + extra_bytes > self._peer_limit_bytes
            or self._bytes_by_invite[invite] + extra_bytes > self._invite_limit_bytes
        )

    def list_blobs_over_quota(self) -> list[BlobId]:
        """Return the blobs that are charged to publishers who exceed their quota."""
        found: list[BlobId] = []
        for peer, blobs in list(self._blobs_by_peer.items()):
            if self.is_exceeded(*peer):
                found += blobs
        return found
