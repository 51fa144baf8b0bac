"""Create the readers of blobs, which share one cache."""

from collections.abc import Iterable
from dataclasses import dataclass

from gossipcache.model.ids import BlobId
from gossipcache.node.fetch.blob_sources import BlobRead
from gossipcache.node.fetch.fetcher import Fetcher
from gossipcache.node.fetch.member_fetch import MemberFetcher
from gossipcache.node.fetch.read_blob import BufferedBlobReader
from gossipcache.node.fetch.read_cache import ReadCache
from gossipcache.protocol.bitmap import range_to_bitmap
from gossipcache.protocol.blob import BlobInfo
from gossipcache.protocol.tar import TaskByteRange
from gossipcache.system.env import Env
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.live_pieces import LivePieces
from gossipcache.transfer.store.rows import Reference
from gossipcache.transfer.store.store import Store


@dataclass
class BlobReaders:
    """Creates readers, and says what the store has for them."""

    env: Env
    store: Store
    fetcher: Fetcher
    member_fetcher: MemberFetcher
    live_pieces: LivePieces

    def __post_init__(self) -> None:
        self.cache = ReadCache()

    def create(
        self,
        reference: Reference,
        *,
        linger_s: float,
        scratch_file: DiskFile | None = None,
        is_export: bool = False,
    ) -> BufferedBlobReader:
        """Return a reader that is not open yet."""
        read = BlobRead(self.env, self.store, self.fetcher, self.cache, reference, is_export)
        return BufferedBlobReader(read, self.member_fetcher, linger_s, scratch_file)

    async def has_room_for(self, reference: Reference) -> bool:
        """Return whether a blob is in the store, or would fit there without any eviction."""
        if self.store.catalog.find_blob(reference.blob_id) is not None:
            return True
        return await self.fetcher.space.has_room(reference.size)

    def has_range(self, blob_id: BlobId, part: TaskByteRange) -> bool:
        """Return whether the store has a part of a blob, without joining its download."""
        blob = self.store.catalog.find_blob(blob_id)
        if blob is None or blob.is_complete:
            return blob is not None
        return not find_pieces(blob.info, [part]) & ~self.get_present_pieces(blob_id)

    def get_present_pieces(self, blob_id: BlobId) -> int:
        """Return the bitmap of the pieces that are stored, or that a download has just written."""
        written = self.live_pieces.get_bitmap(blob_id)
        if written is not None:
            return written
        blob = self.store.catalog.find_blob(blob_id)
        return 0 if blob is None else blob.have.bits


def find_pieces(blob: BlobInfo, parts: Iterable[TaskByteRange]) -> int:
    """Return the bitmap of the pieces that overlap `parts`."""
    pieces, size = 0, blob.piece_size
    for part in parts:
        pieces |= range_to_bitmap(range(part.offset // size, -(-part.end // size)))
    return pieces
