"""Verify downloaded pieces and write them to disk in worker threads."""

from __future__ import annotations

import hashlib
import threading
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

import trio
from blake3 import blake3

from gossipcache.errors import GossipcacheError, IntegrityError, TaskNotFound
from gossipcache.protocol.bitmap import PieceSet
from gossipcache.protocol.blob import BlobInfo
from gossipcache.system.env import WorkerPool
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.download.events import VerifyPiece
from gossipcache.transfer.files.chunks import write_sparse
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.rows import Reference
from gossipcache.transfer.store.store import Store

WRITER_THREADS = 2
"""One thread can hash while the other writes. More threads would only contend for the file."""
_MAX_DEFERRED_HASHES_PER_FEED = 4
"""The maximum number of deferred pieces to hash whenever a new piece arrives."""
_REORDER_BUFFER_BYTES = 8 * 2**20
"""Memory for out-of-order pieces. With two connections, most are only one position early."""
_REORDER_WINDOW_PIECES = 16
"""Pieces further ahead of the hash position than this are read back from the file later."""


@dataclass(frozen=True, slots=True)
class PieceCheckResult:
    """The outcome of verifying one piece. `buffer` may now be reused."""

    check: VerifyPiece
    buffer: memoryview
    valid: bool


class PieceWriter:
    """A writer that verifies pieces and saves them to the store or to a caller's file.

    A download into a caller's file cannot be resumed, because the store does not track it.
    """

    def __init__(
        self,
        workers: WorkerPool,
        store: Store,
        blob: BlobInfo,
        into: DiskFile | None,
        on_checked: Callable[[PieceCheckResult], None],
    ) -> None:
        """Create a writer that writes to the store, or to the preallocated file `into`.

        `on_checked` runs on the event loop and must not raise.
        """
        self._workers = workers
        self._store = store
        self._blob = blob
        self._blob_id = blob.blob_id
        self._into = into
        self._on_checked = on_checked
        self._queue: deque[Callable[[], PieceCheckResult]] = deque()
        self._idle_workers = trio.lowlevel.ParkingLot()
        self._tree: DigestTree | None = None
        self._file: DiskFile | None = None
        self._content_hasher: OutOfOrderHasher | None = None
        self._unsynced: list[int] = []
        """Pieces written since the last checkpoint."""
        self._can_checkpoint = into is None
        self._is_synced = False

    @property
    def file(self) -> DiskFile:
        """The destination file. The contents of missing pieces are undefined."""
        assert self._file is not None
        return self._file

    async def load_stored_tree(self) -> DigestTree | None:
        """Return the digest tree saved by an earlier download of the same content, if any."""
        if self._store.index.find_blob(self._blob_id) is None:
            return None
        try:
            return await self._workers.run(lambda: self._store.load_tree(self._blob_id))
        except IntegrityError:
            return None

    async def open(
        self, tree: DigestTree, references: Iterable[Reference], compute_digest: str | None = None
    ) -> PieceSet:
        """Create or resume the partial blob, and return the pieces that are already present.

        See `Downloader.download` for `references`, and `PieceDemand` for `compute_digest`. Errors
        from `Store.begin_download` propagate.
        """
        self._tree = tree
        if self._into is None:
            await self._begin_download(tree, references)
        return await self._workers.run(lambda: self._open_destination(compute_digest))

    async def _begin_download(self, tree: DigestTree, references: Iterable[Reference]) -> None:
        error = TaskNotFound("the file was deleted during the download")
        for reference in references:
            try:
                await self._workers.run(partial(self._store.begin_download, reference, tree))
            except TaskNotFound as deleted:
                error = deleted
            else:
                return
        raise error

    def _open_destination(self, compute_digest: str | None) -> PieceSet:
        resumed = PieceSet.empty(self._blob.piece_count)
        self._file = self._into or self._store.open(self._blob_id)
        if self._into is None:
            # Read the row last, because an import can complete the blob at any time.
            stored = self._store.index.get_blob(self._blob_id)
            if stored.is_complete:
                return stored.have
            resumed = stored.have
        resumed = self._fill_zero_pieces(resumed)
        if compute_digest is not None:
            self._content_hasher = OutOfOrderHasher(self._blob, compute_digest, self._file)
            self._content_hasher.add_existing_pieces(list(resumed))
        return resumed

    def _fill_zero_pieces(self, present: PieceSet) -> PieceSet:
        """Create the all-zero pieces locally, and return `present` with them added."""
        assert self._tree is not None
        size = self._blob.piece_size
        holes = [index for index in self._tree.find_zero_pieces(self._blob) if index not in present]
        zeros = memoryview(bytes(size if holes else 0))
        for index in holes:
            write_sparse(self.file.write_at, index * size, zeros, self.file.punch_hole)
        self._unsynced += holes
        return present.with_pieces(holes)

    # Pieces

    def enqueue(
        self, check: VerifyPiece, buffer: memoryview, size: int, *, is_priority: bool = False
    ) -> None:
        """Queue the piece in `buffer[:size]` for verification.

        If `is_priority` is set, it goes to the front of the queue.
        """
        add = self._queue.appendleft if is_priority else self._queue.append
        add(partial(self._verify_and_write_queued_piece, check, buffer, size))
        self._idle_workers.unpark()

    async def run(self) -> None:
        """Process queued pieces in one worker thread until cancelled or a write fails.

        The thread takes pieces from the queue itself, so a busy event loop does not starve it.
        """
        while True:
            if not self._queue:
                await self._idle_workers.park()
            await self._workers.drain_queue(self._queue, self._on_checked)

    def clear_queue(self) -> None:
        """Discard the queued pieces that no worker has started to process."""
        self._queue.clear()

    def _verify_and_write_queued_piece(
        self, check: VerifyPiece, buffer: memoryview, size: int
    ) -> PieceCheckResult:
        return PieceCheckResult(check, buffer, self.verify_and_write(check.index, buffer[:size]))

    def verify_and_write(self, index: int, data: memoryview) -> bool:
        """Write piece `index` if `data` matches its digest, and return whether it did.

        This method blocks, and is safe to call from several threads.
        """
        assert self._tree is not None
        if not self._tree.verify_piece(self._blob, index, data):
            return False
        offset = index * self._blob.piece_size
        write_sparse(self.file.write_at, offset, data, self.file.punch_hole)
        if self._content_hasher is not None:
            self._content_hasher.feed(index, data)
        self._unsynced.append(index)
        return True

    async def checkpoint(self) -> None:
        """Sync newly written pieces and record them in the store's index.

        After a failure, checkpoints are disabled, because a second fsync can succeed even though
        data was lost. Raises `OSError` or `NoSpace`.
        """
        pieces = list(self._unsynced)
        if not pieces or not self._can_checkpoint:
            return
        try:
            await self._workers.run(lambda: self._store.checkpoint_pieces(self._blob_id, pieces))
        except Exception:
            self._can_checkpoint = False
            raise
        del self._unsynced[: len(pieces)]

    # Completion

    async def finalize(self) -> None:
        """Make the blob readable. Call this after every piece has been written."""
        if self._into is None:
            await self._workers.run(self._finalize)

    def _finalize(self) -> None:
        hasher = self._content_hasher
        self._store.finish_download(self._blob_id, [] if hasher is None else [hasher.finish()])

    async def sync(self) -> None:
        """Make a finalized blob durable, and disable further checkpoints.

        This is shielded from cancellation. Raises `OSError` or `NoSpace`.
        """
        self._can_checkpoint = False
        with trio.CancelScope(shield=True):
            await self._workers.run(self._sync)
        self._is_synced = True

    def _sync(self) -> None:
        if self._into is None:
            self._store.sync_download(self._blob_id)

    def _mark_incomplete(self) -> None:
        self._store.abort_download(self._blob_id)

    async def close(self, *, failed: bool) -> None:
        """Checkpoint any new pieces and close the file.

        If `failed` is set, as after a failed sync, the blob is marked incomplete again.
        """
        if self._file is None:
            return
        try:
            if self._into is None and not self._is_synced:
                await self._workers.run(self._mark_incomplete if failed else self._sync)
                await self.checkpoint()
        except (GossipcacheError, OSError):
            pass
        self._content_hasher = None
        if self._into is None:
            await self._workers.run(self._file.close)


class OutOfOrderHasher:
    """A thread-safe SHA-256 or BLAKE3 hasher for content whose pieces arrive in any order.

    A piece that arrives in sequence is hashed from memory. A few early pieces are buffered, and the
    rest are read back from the file later.
    """

    def __init__(self, blob: BlobInfo, scheme: str, file: DiskFile) -> None:
        self._blob = blob
        self._file = file
        self._scheme = scheme
        self._state = hashlib.sha256() if scheme == "sha256" else blake3()
        self._next_index = 0
        self._pending: set[int] = set()
        self._buffered: dict[int, memoryview] = {}
        """Copies of the pending pieces that fit in the reorder buffer."""
        self._free_buffers: list[memoryview] = []
        self._buffers_available = _REORDER_BUFFER_BYTES // blob.piece_size
        self._pending_lock = threading.Lock()
        self._hash_lock = threading.Lock()
        self._scratch: bytearray | None = None

    def is_beyond_window(self, index: int) -> bool:
        """Return whether piece `index` is too far ahead to be buffered in memory.

        Such a piece is read back from the file later.
        """
        return index > self._next_index + _REORDER_WINDOW_PIECES

    def feed(self, index: int, data: memoryview) -> None:
        """Hash or defer a piece that has already been verified and written to the file.

        This waits for another thread only when that is cheaper than reading the piece back.
        """
        blocking = not self._buffers_available and not self.is_beyond_window(index)
        if not self._hash_lock.acquire(blocking=blocking):
            self._defer_piece(index, data)
            return
        try:
            self._hash_deferred_pieces(
                _REORDER_WINDOW_PIECES if blocking else _MAX_DEFERRED_HASHES_PER_FEED
            )
            if index == self._next_index:
                self._state.update(data)
                self._next_index += 1
            else:
                self._defer_piece(index, data)
            self._hash_deferred_pieces(_MAX_DEFERRED_HASHES_PER_FEED)
        finally:
            self._hash_lock.release()

    def finish(self) -> str:
        """Hash the rest of the complete file, and return its digest as `scheme:hex`."""
        with self._hash_lock:
            while self._next_index < self._blob.piece_count:
                self._hash_next_piece()
            return f"{self._scheme}:{self._state.hexdigest()}"

    def add_existing_pieces(self, pieces: list[int]) -> None:
        """Register pieces that were already in the file when the download started."""
        with self._pending_lock:
            self._pending.update(pieces)

    def _defer_piece(self, index: int, data: memoryview) -> None:
        size = self._blob.piece_size
        with self._pending_lock:
            if not self._buffers_available or self.is_beyond_window(index):
                self._pending.add(index)
                return
            self._buffers_available -= 1
            copy = self._free_buffers.pop() if self._free_buffers else memoryview(bytearray(size))
        copy[: len(data)] = data
        with self._pending_lock:
            self._buffered[index] = copy
            self._pending.add(index)

    def _hash_deferred_pieces(self, limit: int) -> None:
        for _ in range(limit):
            with self._pending_lock:
                if self._next_index not in self._pending:
                    return
            self._hash_next_piece()

    def _hash_next_piece(self) -> None:
        with self._pending_lock:
            buffer = self._buffered.pop(self._next_index, None)
        if buffer is None:
            self._hash_next_piece_from_file()
        else:
            self._state.update(buffer[: self._blob.piece_length(self._next_index)])
            with self._pending_lock:
                self._free_buffers.append(buffer)
                self._buffers_available += 1
        self._next_index += 1

    def _hash_next_piece_from_file(self) -> None:
        if self._scratch is None:
            self._scratch = bytearray(min(2**20, self._blob.piece_size))
        offset = self._next_index * self._blob.piece_size
        end = offset + self._blob.piece_length(self._next_index)
        while offset < end:
            part = memoryview(self._scratch)[: end - offset]
            if self._file.read_into(offset, part) != len(part):
                raise IntegrityError("unexpected end of file: the file was truncated")
            self._state.update(part)
            offset += len(part)
