"""What a node tells its client about some content, so that the client can compare an output."""

from msgspec import Struct

from gossipcache.model.results import FetchResult
from gossipcache.protocol.blob import BlobInfo
from gossipcache.requests import TaskQuery


class Outline(Struct, frozen=True, kw_only=True):
    """The selected files of one version, without their data. It travels as MessagePack."""

    result: FetchResult
    """Describes the selection as a file: `listing`, followed by the files without gaps."""
    task: TaskQuery
    """Selects this version, even if the name is replaced meanwhile."""
    blob: BlobInfo
    is_spread: bool = False
    """If so, the offsets refer to the shards, and there are no leaves, pieces or complete copy."""
    leaf_digests: bytes = b""
    listing: bytes
    """Encoded, and verified by the node. A single file has a listing too, but not in `result`."""
    blob_offsets: tuple[int, ...]
    """Where each file starts in the blob."""
    top_names: tuple[bytes, ...]
    """The names at the top level of a directory, whatever the patterns select."""
    parent_paths: tuple[bytes, ...]
    """Likewise, the directories in it that are not empty."""
    is_whole: bool
    """Whether all of the blob is selected. If this release wrote it, it starts with `listing`."""
    selected_fraction: float
    """The size of the selected files, relative to that of all files."""
    required_digest: str | None
    """Set for a single file whose name or query pins a digest that the node has not verified."""

    # The state of the cache
    is_cached: bool = False
    """Whether the node has a complete copy."""
    cached_pieces: bytes = b""
    """The bitmap of the pieces that the node has, in this version or in another."""
    store_bytes: int = 0
    """The space that the cache needs for the rest of the blob."""
    has_room: bool = False
    """Whether it has that space without evicting anything."""
    shares_disk: bool
    """Whether the cache is on the disk of the output."""

    def list_uncached_pieces(self) -> list[int]:
        """Return the pieces that `cached_pieces` lacks, in ascending order."""
        # `PieceSet` would make a client import the messages between nodes, and so NaCl.
        count = self.blob.piece_count
        cached = self.cached_pieces.ljust(-(-count // 8), b"\0")
        return [index for index in range(count) if not cached[index // 8] >> index % 8 & 1]

    @property
    def is_inner_file(self) -> bool:
        """Whether a path selects a single file of a directory."""
        return not (self.is_whole or self.result.listing_size)
