"""Verifies the pieces of one download and writes them: to the store, or to a file outside the
store."""

from __future__ import annotations

import hashlib
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import trio
from blake3 import blake3

from gossipcache.errors import GossipcacheError, IntegrityError, TaskNotFound
from gossipcache.protocol.bitmap import PieceSet
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.system.env import WorkerPool
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.download.events import CheckPiece
from gossipcache.transfer.files.chunks import write_sparse
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.store import Store

WRITER_THREADS = 2
"""One worker hashes while the other writes. More of them would wait for each other at the file."""
_MAX_CATCH_UP_PIECES = 4
"""An arriving piece causes at most this many earlier ones to be read back. So it never waits for
long, and the hash still keeps up."""
_REORDER_BUFFER_BYTES = 8 * 2**20
"""Memory for pieces that come too early. With two connections most are early by one."""
_REORDER_WINDOW_PIECES = 16
"""A piece is kept, or waited for, only if it is at most this far ahead of the hash."""


@dataclass(frozen=True, slots=True)
class PieceCheckResult:
    """The result for one piece. Its buffer is free again."""

    check: CheckPiece
    buffer: memoryview
    valid: bool


class PieceWriter:
    """Writes into the partial task in the store, or into a file of the caller.

    The store knows nothing of pieces in a file of the caller, so they cannot be resumed.
    """

    def __init__(
        self,
        workers: WorkerPool,
        store: Store,
        signed: SignedManifest,
        into: DiskFile | None,
        on_checked: Callable[[PieceCheckResult], None],
    ) -> None:
        """With `into`, the pieces go into this file instead of the store. The file has the length
        of the content. `done` is called on the event loop and must not raise."""
        self._workers = workers
        self._store = store
        self._signed = signed
        self._into = into
        self._on_checked = on_checked
        self._queue: deque[Callable[[], PieceCheckResult]] = deque()
        self._idle_workers = trio.lowlevel.ParkingLot()
        self._tree: DigestTree | None = None
        self._file: DiskFile | None = None
        self._content_hasher: OutOfOrderHasher | None = None
        self._checks_digest = False
        self._unsynced: list[int] = []
        """Written pieces that are not durable yet."""
        self._can_checkpoint = into is None
        self._is_synced = False

    @property
    def file(self) -> DiskFile:
        """The content. Pieces that have not come yet are undefined."""
        assert self._file is not None
        return self._file

    async def load_stored_tree(self) -> DigestTree | None:
        """The digest tree of an earlier download, if it belongs to this manifest."""
        stored = self._store.find(self._signed.task_id)
        if stored is None or stored.signed.manifest.root != self._signed.manifest.root:
            return None
        try:
            return await self._workers.run(lambda: self._store.tree(self._signed))
        except (IntegrityError, TaskNotFound):
            return None

    async def open(self, tree: DigestTree, *, check_digest: bool) -> PieceSet:
        """Makes or resumes the partial task. Returns the pieces that were there before.

        The digest of the whole content is verified if the cid is this digest, or with
        `check_digest`. Folders are left out: the digests of their files are verified when they are
        unpacked. Raises the errors of `Store.begin`.
        """
        self._tree = tree
        self._checks_digest = check_digest or self._signed.manifest.is_content_addressed
        return await self._workers.run(self._open)

    def _open(self) -> PieceSet:
        signed, manifest = self._signed, self._signed.manifest
        resumed, is_complete = PieceSet.empty(manifest.piece_count), False
        if self._into is None:
            assert self._tree is not None
            self._store.begin(signed, self._tree)
            stored = self._store.find(signed.task_id)
            if stored is None:
                raise TaskNotFound("the task was deleted")
            resumed, is_complete = stored.have, stored.complete
        self._file = self._into or self._store.open_data(signed)
        if not is_complete:
            resumed = self._fill_zero_pieces(resumed)
        if self._checks_digest and not is_complete and OutOfOrderHasher.supports(manifest):
            self._content_hasher = OutOfOrderHasher(manifest, self._file)
            self._content_hasher.add_existing(list(resumed))
        return resumed

    def _fill_zero_pieces(self, present: PieceSet) -> PieceSet:
        """Adds the pieces that have only zeros. They need not be fetched."""
        assert self._tree is not None
        size = self._signed.manifest.piece_size
        holes = [index for index in self._tree.find_zero_pieces(size) if index not in present]
        zeros = memoryview(bytes(size if holes else 0))
        for index in holes:
            write_sparse(self.file.write_at, index * size, zeros, self.file.punch_hole)
        self._unsynced += holes
        return present.with_pieces(holes)

    # Pieces

    def enqueue(
        self, check: CheckPiece, buffer: memoryview, size: int, *, is_priority: bool = False
    ) -> None:
        """Queues a piece, which is in the first `size` bytes of `buffer`. A piece that a reader
        waits for (`is_awaited`) comes first."""
        add = self._queue.appendleft if is_priority else self._queue.append
        add(partial(self._check_piece, check, buffer, size))
        self._idle_workers.unpark()

    async def run(self) -> None:
        """Runs one worker until cancelled. Raises the errors of `write`. The worker takes the next
        piece by itself, since the event loop may be busy."""
        while True:
            if not self._queue:
                await self._idle_workers.park()
            await self._workers.drain_queue(self._queue, self._on_checked)

    def clear_queue(self) -> None:
        """Removes the pieces that no worker has begun."""
        self._queue.clear()

    def _check_piece(self, check: CheckPiece, buffer: memoryview, size: int) -> PieceCheckResult:
        return PieceCheckResult(check, buffer, self.verify_and_write(check.index, buffer[:size]))

    def verify_and_write(self, index: int, data: memoryview) -> bool:
        """Writes piece `index` if `data` is correct. Returns whether it is. Runs in a worker, also
        in several at once."""
        assert self._tree is not None
        if not self._tree.verify_piece(index, data):
            return False
        offset = index * self._signed.manifest.piece_size
        write_sparse(self.file.write_at, offset, data, self.file.punch_hole)
        if self._content_hasher is not None:
            self._content_hasher.feed(index, data)
        self._unsynced.append(index)
        return True

    async def checkpoint(self) -> None:
        """Makes new pieces durable. Raises `OSError`, `NoSpace`, `TaskNotFound`. After an error
        nothing more is marked, since a second sync can succeed although data was lost."""
        pieces = list(self._unsynced)
        if not pieces or not self._can_checkpoint:
            return
        task_id, name = self._signed.task_id, self._signed.hash
        try:
            await self._workers.run(lambda: self._store.mark(task_id, pieces, manifest_name=name))
        except Exception:
            self._can_checkpoint = False
            raise
        del self._unsynced[: len(pieces)]

    # The end

    async def finalize(self) -> None:
        """Makes the task complete, after each piece was written (`Store.accept`). Raises
        `IntegrityError` if the digest of the whole content is wrong, and `TaskNotFound`."""
        await self._workers.run(self._finalize)

    def _finalize(self) -> None:
        if self._content_hasher is not None:
            self._content_hasher.verify()
        if self._into is None:
            self._store.accept(
                self._signed.task_id,
                manifest_name=self._signed.hash,
                check_digest=self._checks_digest,
                digest_checked=self._content_hasher is not None,
            )

    async def sync(self) -> None:
        """Makes an accepted task durable. Cannot be cancelled. Raises `OSError`, `TaskNotFound`.
        Nothing is marked after this; see `mark`."""
        self._can_checkpoint = False
        with trio.CancelScope(shield=True):
            await self._workers.run(self._sync)
        self._is_synced = True

    def _sync(self) -> None:
        if self._into is None:
            self._store.settle(self._signed.task_id, manifest_name=self._signed.hash)

    def _mark_incomplete(self) -> None:
        self._store.withdraw(self._signed.task_id, manifest_name=self._signed.hash)

    async def close(self, *, failed: bool) -> None:
        """Keeps the new pieces, if the task still exists. After a failure, also that of a sync, the
        task is no longer complete."""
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
    """SHA-256 or BLAKE3 of content whose pieces arrive in any order, in any worker.

    The next piece in order is hashed while it is in memory. A few early pieces are kept, others are
    read back from the file later. Folders have another kind of digest (`supports`).
    """

    def __init__(self, manifest: Manifest, file: DiskFile) -> None:
        """`file` must hold each piece before `feed` is called for it."""
        self._manifest = manifest
        self._file = file
        scheme = manifest.digest.partition(":")[0]
        self._state = hashlib.sha256() if scheme == "sha256" else blake3()
        self._next_index = 0
        self._pending: set[int] = set()
        self._buffered: dict[int, memoryview] = {}
        """The content of some early pieces."""
        self._free_buffers: list[memoryview] = []
        self._buffers_available = _REORDER_BUFFER_BYTES // manifest.piece_size
        """How many more pieces can be kept."""
        self._pending_lock = threading.Lock()
        self._hash_lock = threading.Lock()
        """Held by the worker that hashes."""
        self._scratch: bytearray | None = None

    @staticmethod
    def supports(manifest: Manifest) -> bool:
        """Whether the digest in the manifest is one over the plain content."""
        return manifest.digest.startswith(("sha256:", "blake3:"))

    def is_beyond_window(self, index: int) -> bool:
        """Whether piece `index` is so early that it will be read back from the file."""
        return index > self._next_index + _REORDER_WINDOW_PIECES

    def feed(self, index: int, data: memoryview) -> None:
        """Piece `index` with the content `data` was verified and written.

        Waits for another `feed` only if that takes less time than reading the piece back later.
        """
        blocking = not self._buffers_available and not self.is_beyond_window(index)
        if not self._hash_lock.acquire(blocking=blocking):
            self._defer(index, data)
            return
        try:
            self._catch_up(_REORDER_WINDOW_PIECES if blocking else _MAX_CATCH_UP_PIECES)
            if index == self._next_index:
                self._state.update(data)
                self._next_index += 1
            else:
                self._defer(index, data)
            self._catch_up(_MAX_CATCH_UP_PIECES)
        finally:
            self._hash_lock.release()

    def verify(self) -> None:
        """Call this when the file is complete. Raises `IntegrityError` if the digest is wrong."""
        with self._hash_lock:
            while self._next_index < self._manifest.piece_count:
                self._hash_next()
            digest = self._state.hexdigest()
        if digest != self._manifest.digest.partition(":")[2]:
            raise IntegrityError(
                f"the content is not {self._manifest.digest}, which its manifest says it is",
                "its publisher made a false statement; name another with --publisher",
            )

    def add_existing(self, pieces: list[int]) -> None:
        """`pieces` were in the file before."""
        with self._pending_lock:
            self._pending.update(pieces)

    def _defer(self, index: int, data: memoryview) -> None:
        size = self._manifest.piece_size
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

    def _catch_up(self, limit: int) -> None:
        for _ in range(limit):
            with self._pending_lock:
                if self._next_index not in self._pending:
                    return
            self._hash_next()

    def _hash_next(self) -> None:
        with self._pending_lock:
            buffer = self._buffered.pop(self._next_index, None)
        if buffer is None:
            self._hash_from_file()
        else:
            self._state.update(buffer[: self._manifest.piece_length(self._next_index)])
            with self._pending_lock:
                self._free_buffers.append(buffer)
                self._buffers_available += 1
        self._next_index += 1

    def _hash_from_file(self) -> None:
        if self._scratch is None:
            self._scratch = bytearray(min(2**20, self._manifest.piece_size))
        offset = self._next_index * self._manifest.piece_size
        end = offset + self._manifest.piece_length(self._next_index)
        while offset < end:
            part = memoryview(self._scratch)[: end - offset]
            if self._file.read_into(offset, part) != len(part):
                raise IntegrityError("a file is shorter than it was")
            self._state.update(part)
            offset += len(part)
