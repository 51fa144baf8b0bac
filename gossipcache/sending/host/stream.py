"""Verify and stage the files that arrive inside SSH, and keep them for a rerun.

The partial directory has each batch under its digest, and each large file under that of its path.
A rerun verifies whatever it takes from there, so none of it needs a sync.
"""

import math
import time
from contextlib import closing

from blake3 import blake3

from gossipcache.errors import IntegrityError, ProtocolError
from gossipcache.sending.host.delivery import Delivery
from gossipcache.ssh.messages.send import (
    BLOCK_BYTES,
    MAX_CHUNK_BYTES,
    Batch,
    Block,
    EndOfStream,
    Found,
    Origin,
    PartFile,
    Probe,
    Receiving,
    Reusable,
    hash_batch,
)
from gossipcache.system.compression import expand_block
from gossipcache.system.disk import OsFile
from gossipcache.system.filesystem import Buffer, BytesFile, DiskFile
from gossipcache.system.os_errors import suppress_failed_call

REPORT_INTERVAL_S = 0.05
_BATCH_PREFIX = "batch-"
_CHECKSUM_BYTES = 32


class StreamReceiver:
    """A host's end of a stream. Call `run` once.

    Attributes:
        is_resumed: Whether anything was taken from an earlier run.
    """

    def __init__(self, delivery: Delivery) -> None:
        self._channel = delivery.channel
        self._plan = delivery.plan
        self._output = delivery.output
        self._partial = delivery.partial
        self._directory = self._partial.open_stream_directory()
        self._pending = set(self._plan.streamed)
        self._incoming: _IncomingFile | None = None
        self._done_bytes = 0
        self._reported_at = -math.inf
        self.is_resumed = False

    def run(self) -> None:
        """Stage the files. Those that the sender could not read stay as they are."""
        with closing(self._directory):
            reusable = self._sort_out_leftovers()
            if self._plan.is_resumable:
                self._channel.send(reusable)
            try:
                while self._handle_message():
                    pass
            finally:
                self._close_incoming()
            self._output.skip(self._pending)
            self._remove_batches()  # Otherwise the final sync would write them.

    def _handle_message(self) -> bool:
        """Handle the next message, and return whether the stream goes on."""
        match self._channel.receive(Probe, Block, Batch, EndOfStream):
            case Probe() as probe:
                self._channel.send(Found(self._find_origin(probe)))
            case Block() as block:
                self._write_block(block)
            case Batch() as batch:
                self._write_batch(batch)
            case EndOfStream(shortfall):
                self._output.shortfall.add(shortfall)
                return False
        return True

    def _sort_out_leftovers(self) -> Reusable:
        """Remove what cannot help, and describe the rest."""
        large = {self._locate(at): at for at in self._pending if self._get_size(at) >= BLOCK_BYTES}
        if self._plan.is_short_of_space or not self._partial.has_free_space(self._plan.disk_bytes):
            self._remove_batches()
        sizes = {at: self._open_old_version(at).size() for at in large.values()}
        has_batches = False
        private_mode = self._partial.read_private_mode()
        for name in self._directory.list_names():
            found = self._directory.stat(name)
            # A file with another mode may have been an output, which others could still have open.
            if name in large and found is not None and found.mode == private_mode:
                sizes[large[name]] = max(sizes[large[name]], found.size)
            elif name.startswith(_BATCH_PREFIX):
                has_batches = True
            else:
                self._directory.remove(name)
        sizes = {position: size for position, size in sizes.items() if size}
        return Reusable(bytes(self._partial.path), sizes, has_batches)

    def _find_origin(self, probe: Probe) -> Origin | None:
        if probe.position is None:
            return None if self._load_batch(probe.digest) is None else "partial"
        self._check_pending(probe.position)
        origins: tuple[Origin, ...] = "partial", "old"
        for origin in origins:
            with suppress_failed_call():
                data = self._read_own_block(origin, probe.position, probe.offset)
                if blake3(data).digest() == probe.digest:
                    return origin
        return None

    # Large files

    def _write_block(self, block: Block) -> None:
        position = block.position
        self._check_pending(position)
        if block.offset == 0:
            self._close_incoming()  # The sender has given it up.
            self._incoming = _IncomingFile(position, self._open_or_create(self._locate(position)))
        incoming, size = self._incoming, self._get_size(position)
        if incoming is None or (position, block.offset) != (incoming.position, incoming.offset):
            raise ProtocolError("invalid message: the block is out of order")
        count = min(BLOCK_BYTES, size - block.offset)
        if block.encoding == "zeros":
            incoming.append_zeros(count)
        elif block.encoding == "partial":
            incoming.keep(self._read_own_block("partial", position, block.offset))
            self.is_resumed = True
        elif block.encoding == "old":
            incoming.append(self._read_own_block("old", position, block.offset))
        else:
            incoming.append(_decode_data(block, count))
        if incoming.offset != block.offset + count:
            raise _make_damage_error()
        if incoming.offset == size:
            incoming.finish(block.digest)
            if self._output.stage_part(incoming.file, [PartFile(position, 0, block.digest)]):
                # It was copied, and would take its space twice.
                self._directory.remove(self._locate(position))
            self._pending.remove(position)
            self._close_incoming()
        self._report(count)

    def _read_own_block(self, origin: Origin, position: int, offset: int) -> bytes:
        """Return a whole block. A source that chose its ends could guess it byte by byte."""
        if offset % BLOCK_BYTES:
            return b""
        if origin == "old":
            return self._open_old_version(position).read_at(offset, BLOCK_BYTES)
        with closing(self._directory.open(self._locate(position), "read")) as file:
            return file.read_at(offset, BLOCK_BYTES)

    def _open_old_version(self, position: int) -> DiskFile:
        return self._output.find_old_versions([PartFile(position, 0, b"")])

    def _locate(self, position: int) -> str:
        return blake3(self._output.get_file(position).path).hexdigest()

    def _open_or_create(self, name: str) -> OsFile:
        return self._directory.open(name, "write" if self._directory.stat(name) else "create")

    def _close_incoming(self) -> None:
        if self._incoming is not None:
            self._incoming.file.close()
            self._incoming = None

    # Small files

    def _write_batch(self, batch: Batch) -> None:
        positions = [*batch.positions, *batch.copies]
        if not self._pending.issuperset(positions) or len(set(positions)) < len(positions):
            raise ProtocolError("invalid message: the batch has a file that is not needed")
        sizes = list(map(self._get_size, batch.positions))
        if batch.encoding == "partial":
            data: Buffer = self._load_batch(batch.digest) or b""
            self.is_resumed = True
        else:
            data = _decode_data(batch, sum(sizes))
        files, view, offset = [], memoryview(data), 0
        for position, size in zip(batch.positions, sizes, strict=True):
            files.append(PartFile(position, offset, blake3(view[offset : offset + size]).digest()))
            offset += size
        if offset != len(data) or hash_batch(f.digest for f in files) != batch.digest:
            raise _make_damage_error()
        if batch.encoding != "partial":
            self._save_batch(batch.digest, data)
        self._output.stage_part(BytesFile(data), files)
        self._output.stage_copies(batch.copies)
        self._pending.difference_update(positions)
        self._report(offset + sum(map(self._get_size, batch.copies)))

    def _save_batch(self, digest: bytes, data: Buffer) -> None:
        if data and self._plan.is_resumable and not self._plan.is_short_of_space:
            name = self._locate_batch(digest)
            self._directory.remove(name)
            with closing(self._directory.open(name, "create")) as file:
                file.write_at(0, blake3(data).digest())
                file.write_at(_CHECKSUM_BYTES, data)

    def _load_batch(self, digest: bytes) -> bytes | None:
        """Return a saved batch, unless a crash has left it incomplete."""
        name = self._locate_batch(digest)
        with suppress_failed_call(), closing(self._directory.open(name, "read")) as file:
            checksum = file.read_at(0, _CHECKSUM_BYTES)
            data = file.read_at(_CHECKSUM_BYTES, MAX_CHUNK_BYTES)
            if blake3(data).digest() == checksum:
                return data
        return None

    def _locate_batch(self, digest: bytes) -> str:
        return f"{_BATCH_PREFIX}{digest.hex()}"

    def _remove_batches(self) -> None:
        for name in self._directory.list_names():
            if name.startswith(_BATCH_PREFIX):
                self._directory.remove(name)

    def _get_size(self, position: int) -> int:
        return self._output.get_file(position).size

    def _check_pending(self, position: int) -> None:
        if position not in self._pending:
            raise ProtocolError("invalid message: the file is not needed")

    def _report(self, new_bytes: int) -> None:
        self._done_bytes += new_bytes
        now = time.monotonic()
        if now - self._reported_at >= REPORT_INTERVAL_S:
            self._reported_at = now
            self._channel.send(Receiving(self._done_bytes, self._channel.has_backlog))


class _IncomingFile:
    """A large file that is written from its start, over whatever an earlier run has left of it."""

    def __init__(self, position: int, file: OsFile) -> None:
        self.position = position
        self.offset = 0
        self.file = file
        self.file.enable_write_behind()
        self._old_size = self.file.size()
        self._hasher = blake3()

    def append(self, data: Buffer) -> None:
        self.file.write_at(self.offset, data)
        self.keep(data)

    def append_zeros(self, count: int) -> None:
        if self.offset >= self._old_size or self.file.punch_hole(self.offset, count):
            self.keep(bytes(count))
        else:
            self.append(bytes(count))

    def keep(self, data: Buffer) -> None:
        """Move past `data`, which the file has already."""
        self._hasher.update(data)
        self.offset += len(data)

    def finish(self, digest: bytes) -> None:
        """Raise `IntegrityError` unless the file has this digest."""
        # The rest may come from the old version. If a failure left it behind the source's own
        # bytes, the source could guess it with probes, one byte at a time.
        self.file.truncate(self.offset)
        if self._hasher.digest() != digest:
            raise _make_damage_error()
        self.file.start_writeback()  # This shortens the final sync.


def _decode_data(message: Block | Batch, size: int) -> Buffer:
    data: Buffer = message.data
    if message.encoding == "compressed":
        try:
            data = expand_block(message.data, min(size, MAX_CHUNK_BYTES))
        except ValueError as error:
            raise _make_damage_error() from error
    if len(data) != size:
        raise _make_damage_error()
    return data


def _make_damage_error() -> IntegrityError:
    return IntegrityError(
        "cannot receive a file: it was damaged on its way", "run the same command again"
    )
