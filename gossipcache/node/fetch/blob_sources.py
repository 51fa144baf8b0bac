"""Where a reader gets the bytes of a blob: memory, the store, or a download into it or past it.

`read_blob` chooses the source, and buffers what that returns.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, override

from gossipcache.errors import Conflict, NodeUnreachable, NoSpace
from gossipcache.model.results import StoredLocation
from gossipcache.model.timeouts import LOCATION_LIFETIME_S
from gossipcache.node.fetch.fetcher import Fetcher
from gossipcache.node.fetch.read_cache import ReadCache
from gossipcache.node.progress import ProgressTracker
from gossipcache.node.space.bypass_policy import Miss
from gossipcache.protocol.bitmap import range_to_bitmap
from gossipcache.protocol.blob import MIN_DIVIDED_BYTES, BlobInfo
from gossipcache.protocol.tar import TaskByteRange
from gossipcache.system.env import Env
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.download.manager import DownloadHandle
from gossipcache.transfer.download.progress import DownloadResult, DownloadTraffic
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.integrity import read_leaves
from gossipcache.transfer.store.rows import Blob, Reference
from gossipcache.transfer.store.store import Store

READAHEAD_BYTES = 16 * 2**20
"""When a reader blocks on a piece, this much of the data ahead of it is prioritized too."""


class Block(NamedTuple):
    """Verified content of a blob, which starts at `offset`."""

    offset: int
    data: bytes

    def has_offset(self, offset: int) -> bool:
        return 0 <= offset - self.offset < len(self.data)


@dataclass(eq=False)
class BlobRead:
    """One read of a blob, and the services that each of its sources needs."""

    env: Env
    store: Store
    fetcher: Fetcher
    cache: ReadCache
    reference: Reference
    is_export: bool
    """An export outlasts an outage of the holders, and evicts whatever it can."""

    def __post_init__(self) -> None:
        self.manifest = self.reference.signed.manifest
        self.blob_id = self.reference.blob_id
        self.tracker = ProgressTracker("export", self.manifest.size)
        self.policy = self.fetcher.space.bypass_policy

    def find_pieces(self, start: int, stop: int) -> range:
        """Return the pieces that overlap a range of bytes."""
        size = self.manifest.piece_size
        return range(start // size, -(-stop // size))

    def reserve_leaves(self, start: int, stop: int) -> range:
        """Return as many of the first leaves of a range as this read may buffer."""
        leaf_size = self.manifest.leaf_size
        leaves = range(start // leaf_size, -(-stop // leaf_size))
        size = self.cache.reserve_buffer(self, len(leaves) * leaf_size, self.env.cpu_count)
        return leaves[: max(1, size // leaf_size)]

    async def should_bypass(self, wanted_bytes: int, file_bytes: int) -> bool:
        """Return whether to bypass the store, rather than add up to `wanted_bytes` to it."""
        stored = self.store.catalog.find_blob(self.blob_id)
        needed_bytes = min(wanted_bytes, stored.unreserved_bytes if stored else self.manifest.size)
        if self.is_export or not needed_bytes:
            return False
        miss = Miss(self.reference, file_bytes, needed_bytes)
        return bool(await self.policy.choose_bypassing([miss]))

    async def wait_for_piece(self, download: DownloadHandle, start: int, stop: int) -> int:
        """Wait for the piece in which a range starts, and return where that piece ends."""
        pieces = self.find_pieces(start, min(stop, start + READAHEAD_BYTES))
        download.prioritize_pieces(pieces)
        try:
            await download.wait_for_piece(pieces.start)
        except NodeUnreachable as error:
            stored = self.store.catalog.find_reference(self.reference.task_id, self.blob_id)
            if self.reference.is_current and stored is not None and not stored.is_current:
                raise Conflict(
                    f"cannot finish reading {self.manifest.display_name}: it was replaced, and no"
                    " online node has the old version",
                    "read it again to get the new version",
                ) from error
            raise
        return (pieces.start + 1) * self.manifest.piece_size


class BlobSource(ABC):
    """Provides verified bytes of one blob. The defaults suit a source that downloads nothing."""

    has_download = False
    """Whether the blob was incomplete when it was opened."""

    def __init__(self, read: BlobRead) -> None:
        self._read = read

    @abstractmethod
    async def read_block(self, part: TaskByteRange, start: int) -> Block:
        """Return a block that has `start`, which is in `part`. A download may raise `NoSpace`."""

    @property
    def is_cached(self) -> bool:
        """Whether the entire content is at hand."""
        return True

    @property
    def is_in_store(self) -> bool:
        """Whether the store keeps what is read."""
        return True

    def has_range(self, _part: TaskByteRange, /) -> bool:
        """Return whether a part can be read without waiting."""
        return self.is_cached

    def want_range(self, _part: TaskByteRange, _file: TaskByteRange | None, /) -> None:
        """Download a part of a file, or of the blob, into the store without waiting for it."""
        return

    async def wait_for_range(self, _part: TaskByteRange, /) -> None:
        """Wait until a part is in the store, unless it will not go there."""
        return

    async def should_bypass(self, _parts: Sequence[TaskByteRange], _file_bytes: int, /) -> bool:
        """Return whether to get parts of a file of the given size past the store."""
        return False

    async def try_store(self) -> bool:
        """Download the rest into the store, and return whether we did. Raises `NoSpace`."""
        return True

    async def read_members(self, members: Sequence[TaskByteRange]) -> list[bytes | None]:
        """Read small files of a directory, for which `has_range` holds.

        None stands for one that `read_block` must read. That finds out which leaves are corrupt.
        """
        read = self._read
        return await read.env.workers.run(
            partial(read.store.reader.read_members, read.blob_id, members)
        )

    async def locate(self, part: TaskByteRange) -> StoredLocation:
        """Return where a part of a complete blob is in the store."""
        return await StoredSource(self._read).locate(part)

    async def wait_for_tree(self) -> DigestTree:
        """Return the digests of the blob's leaves."""
        read = self._read
        return await read.env.workers.run(partial(read.store.reader.load_tree, read.blob_id))

    async def wait_for_traffic(self) -> DownloadTraffic:
        """Return how many bytes each node has served. Call this after reading everything."""
        return DownloadResult()


class InlineSource(BlobSource):
    """A small blob whose verified content has come with its record."""

    def __init__(self, read: BlobRead, data: bytes) -> None:
        super().__init__(read)
        self._data = data
        self._is_in_store = read.store.catalog.has_complete_blob(read.blob_id)

    @property
    @override
    def is_in_store(self) -> bool:
        return self._is_in_store

    @override
    async def read_block(self, part: TaskByteRange, start: int) -> Block:
        return Block(0, self._data)


@dataclass
class _StoredFile:
    """A blob's file in the store, which is opened on first use. The methods block."""

    store: Store
    info: BlobInfo
    tree: DigestTree | None

    def __post_init__(self) -> None:
        self._file: DiskFile | None = None
        self._row: Blob | None = None
        """The blob's row at the time when `_file` was opened."""

    @property
    def is_open(self) -> bool:
        return self._file is not None

    def open(self) -> tuple[DiskFile, DigestTree]:
        blob_id = self.info.blob_id
        if self._file is None or self.tree is None:
            self._row = self.store.catalog.get_blob(blob_id)
            if self.tree is None:
                self.tree, self._file = self.store.reader.open_with_tree(blob_id)
            else:
                self._file = self.store.reader.open(blob_id)
        return self._file, self.tree

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def close_if_moved(self) -> None:
        """Close the file if an import has completed the blob, in a new file."""
        if self._row is None:
            return
        if self._row.location != self.store.catalog.get_blob(self.info.blob_id).location:
            self.close()

    def read_leaves(self, leaves: range) -> bytes:
        file, tree = self.open()
        with self.store.reader.record_failure(self.info.blob_id):
            return read_leaves(file, self.info, tree, leaves)

    def locate(self, part: TaskByteRange) -> StoredLocation:
        _, tree = self.open()
        size = self.info.leaf_size
        leaves = range(part.offset // size, -(-part.end // size))
        start, stop = leaves.start * size, min(leaves.stop * size, self.info.size)
        return StoredLocation(
            extents=self.store.reader.list_extents(self.info.blob_id, start, stop),
            leaf_size=size,
            digests=tree.get_leaf_digests(leaves),
            offset=part.offset - start,
            size=part.size,
        )


class StoredSource(BlobSource):
    """A blob that is complete in the store. The caller protects it until `aclose` or `give_way`."""

    def __init__(self, read: BlobRead) -> None:
        super().__init__(read)
        self._file = _StoredFile(read.store, read.manifest.blob, read.cache.trees.get(read.blob_id))
        self._first_block: Block | None = None
        self._is_displaced = False
        self._access_count = 0
        """The number of workers that are reading the blob for us."""

    @property
    @override
    def is_cached(self) -> bool:
        return not self._is_displaced

    async def give_way(self, protection: AsyncExitStack) -> None:
        """Close `protection`, and from now on behave as if the store had no room for the blob.

        The evictor calls this, because a reader whose client is slow may not run for a long time.
        """
        self._is_displaced = True
        await protection.aclose()
        if not self._access_count:
            self._file.close()  # The blob still exists, so this frees no blocks and is quick.

    def _check_not_displaced(self) -> None:
        if self._is_displaced:
            raise _make_displaced_error()

    async def _access[R](self, work: Callable[[], R]) -> R:
        """Run `work` in a worker, and keep the blob until it is done. Raises `NoSpace`."""
        self._check_not_displaced()
        with self._read.store.catalog.protect(self._read.blob_id):
            self._access_count += 1
            try:
                return await self._read.env.workers.run(work)
            finally:
                self._access_count -= 1
                if self._is_displaced and not self._access_count:
                    self._file.close()

    @override
    async def should_bypass(self, parts: Sequence[TaskByteRange], file_bytes: int) -> bool:
        return self._is_displaced

    @override
    async def try_store(self) -> bool:
        self._check_not_displaced()
        return True

    @override
    async def read_members(self, members: Sequence[TaskByteRange]) -> list[bytes | None]:
        if self._is_displaced:
            return [None] * len(members)
        read = self._read
        return await self._access(partial(read.store.reader.read_members, read.blob_id, members))

    async def open(self) -> None:
        """Check that the blob can be opened, unless an earlier read has just done that."""
        read, manifest = self._read, self._read.manifest
        is_intact = read.store.catalog.get_blob(read.blob_id).state != "suspect"
        is_small = 0 < manifest.size < MIN_DIVIDED_BYTES and manifest.blob.leaf_count == 1
        if is_intact and is_small:
            self._first_block = await self._read_cached_leaf(0)
        elif not is_intact or self._file.tree is None:
            await read.env.workers.run(self._file.open)

    async def aclose(self) -> None:
        tree = self._file.tree
        if tree is not None and tree.leaf_count > 1:
            self._read.cache.trees[self._read.blob_id] = tree
        if self._file.is_open:
            await self._read.env.run_cleanup(self._file.close)

    @override
    async def read_block(self, part: TaskByteRange, start: int) -> Block:
        return self._first_block or await self._read_stored(part, start, part.end)

    @override
    async def locate(self, part: TaskByteRange) -> StoredLocation:
        if self._is_displaced:
            name = self._read.manifest.display_name
            raise Conflict(f"cannot locate {name}: it is being evicted", "read its content")
        self._read.fetcher.reconciler.mark_in_use(self._read.blob_id, LOCATION_LIFETIME_S)
        return await self._read_once(partial(self._file.locate, part))

    async def _read_stored(self, part: TaskByteRange, start: int, stop: int) -> Block:
        """Read from `start` on. The store has `part` at least up to `stop`."""
        read, leaf_size = self._read, self._read.manifest.leaf_size
        if part.size >= min(leaf_size, read.manifest.size):
            leaves = read.reserve_leaves(start, stop)
            data = await self._access(partial(self._read_leaves, leaves))
            return Block(leaves.start * leaf_size, data)
        # We verify whole leaves, so a smaller read leaves data over that the next one may want.
        leaf = start // leaf_size
        is_member = part.digest is not None and (read.blob_id, leaf) not in read.cache.leaves
        if is_member and self.has_range(part):
            (member,) = await self.read_members([part])
            if member is not None:
                return Block(part.offset, member)
        return await self._read_cached_leaf(leaf)

    async def _read_cached_leaf(self, leaf: int) -> Block:
        """Return one leaf, which is read and verified only if it is not in the read cache."""
        cached, key = self._read.cache.leaves, (self._read.blob_id, leaf)
        data = cached.get(key)
        if data is None:
            data = await self._read_once(partial(self._read_leaves, range(leaf, leaf + 1)))
            cached[key] = data
        return Block(leaf * self._read.manifest.leaf_size, data)

    async def _read_once[R](self, read: Callable[[], R]) -> R:
        """Open the file, read and close it, with one thread switch instead of three."""

        def read_and_close() -> R:
            with closing(self._file):
                return read()

        return await self._access(read_and_close)

    def _read_leaves(self, leaves: range) -> bytes:
        return self._file.read_leaves(leaves)


class DownloadingSource(StoredSource):
    """A blob whose missing pieces are downloaded into the store as they are wanted."""

    has_download = True

    def __init__(self, read: BlobRead, download: DownloadHandle) -> None:
        super().__init__(read)
        self._download = download

    @property
    @override
    def is_cached(self) -> bool:
        return self._download.has_all_pieces and not self._is_displaced

    @override
    async def give_way(self, protection: AsyncExitStack) -> None:
        self._download.notify_finished(_make_displaced_error())
        await super().give_way(protection)

    @override
    async def read_block(self, part: TaskByteRange, start: int) -> Block:
        piece_end = await self._read.wait_for_piece(self._download, start, part.end)
        stop = part.end if self.is_cached else min(part.end, piece_end)
        return await self._read_stored(part, start, stop)

    @override
    def has_range(self, part: TaskByteRange) -> bool:
        return self.is_cached or not (self._is_displaced or self._find_missing([part]))

    @override
    def want_range(self, part: TaskByteRange, file: TaskByteRange | None) -> None:
        file, find = file or TaskByteRange(0, self._read.manifest.size), self._read.find_pieces
        self._download.want_pieces(find(part.offset, part.end), find(file.offset, file.end))

    @override
    async def wait_for_range(self, part: TaskByteRange) -> None:
        read = self._read
        if await self.should_bypass([part], read.manifest.size):
            return
        self.want_range(part, None)
        with suppress(NoSpace):
            for piece in read.find_pieces(part.offset, part.end):
                await read.wait_for_piece(
                    self._download, piece * read.manifest.piece_size, part.end
                )

    @override
    async def should_bypass(self, parts: Sequence[TaskByteRange], file_bytes: int) -> bool:
        if self._is_displaced:
            return True
        new_pieces = self._find_missing(parts) & ~self._download.wanted_pieces
        if not new_pieces:
            return False
        wanted_bytes = new_pieces.bit_count() * self._read.manifest.piece_size
        return await self._read.should_bypass(wanted_bytes, file_bytes)

    @override
    async def try_store(self) -> bool:
        self._download.fetch_remaining()
        await self._download.wait_written()
        return await super().try_store()

    @override
    async def wait_for_tree(self) -> DigestTree:
        await self._download.wait_started()
        tree = self._download.tree
        return await super().wait_for_tree() if tree is None else tree

    @override
    async def wait_for_traffic(self) -> DownloadTraffic:
        return await self._download.wait_written() if self.is_cached else self._read.tracker

    def _find_missing(self, parts: Sequence[TaskByteRange]) -> int:
        """Return the bitmap of the pieces of `parts` that the download has not delivered."""
        pieces = 0
        for part in parts:
            pieces |= range_to_bitmap(self._read.find_pieces(part.offset, part.end))
        return pieces & ~self._download.have.bits

    @override
    def _read_leaves(self, leaves: range) -> bytes:
        self._file.close_if_moved()
        return super()._read_leaves(leaves)


class BypassingSource(BlobSource):
    """A download into a sparse temporary file, which keeps only the data from the read position on.

    The file is outside the quota, so nothing is downloaded far ahead of the reader. Other downloads
    of the blob wait until `stack` is closed.
    """

    has_download = True

    def __init__(self, read: BlobRead, file: DiskFile, download: DownloadHandle) -> None:
        super().__init__(read)
        self._file = file
        self.download = download
        self.discarded_bytes = 0
        """How much of the start of the file has been freed. Reading that takes a new source."""

    @classmethod
    async def open(
        cls, read: BlobRead, stack: AsyncExitStack, file: DiskFile | None
    ) -> BypassingSource:
        """Start a download into the empty `file`, or else into a new one in the store."""
        env, size = read.env, read.manifest.size
        if file is None:
            staging = read.store.stage()
            stack.push_async_callback(env.run_cleanup, staging.discard)
            file = await env.workers.run(partial(staging.create, size, ()))
            stack.push_async_callback(env.run_cleanup, file.close)
        else:
            await env.workers.run(partial(file.truncate, size))
        download = read.fetcher.open_uncached(
            read.reference, file, read.tracker, fetch_all=False, outlasts_outage=read.is_export
        )
        return cls(read, file, await stack.enter_async_context(download))

    @property
    @override
    def is_cached(self) -> bool:
        return False

    @property
    @override
    def is_in_store(self) -> bool:
        return False

    @override
    async def read_block(self, part: TaskByteRange, start: int) -> Block:
        read = self._read
        piece_end = await read.wait_for_piece(self.download, start, part.end)
        leaves = read.reserve_leaves(start, min(part.end, piece_end))
        return await read.env.workers.run(partial(self._consume_leaves, leaves))

    def _consume_leaves(self, leaves: range) -> Block:
        """Read `leaves`, and free everything before them. This blocks."""
        leaf_size = self._read.manifest.leaf_size
        start = leaves.start * leaf_size
        if start > self.discarded_bytes:
            self.discarded_bytes = start
            self._file.punch_hole(0, start)
        # The download has verified these leaves, and nothing else can open the file.
        return Block(start, self._file.read_at(start, len(leaves) * leaf_size))

    @override
    async def should_bypass(self, parts: Sequence[TaskByteRange], file_bytes: int) -> bool:
        return True

    @override
    async def try_store(self) -> bool:
        return False

    @override
    async def wait_for_tree(self) -> DigestTree:
        await self.download.wait_started()
        tree = self.download.tree
        return await super().wait_for_tree() if tree is None else tree

    @override
    async def wait_for_traffic(self) -> DownloadTraffic:
        return self._read.tracker


def _make_displaced_error() -> NoSpace:
    return NoSpace("cannot keep what is being read: a write needs its space")
