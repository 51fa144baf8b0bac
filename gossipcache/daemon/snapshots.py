"""The tables of the snapshots that this machine's programs have open.

Each table is a file in the home. A client gets a descriptor with a shared flock(2), which lasts
until the last process that has inherited it closes the snapshot or dies. So the lock says whether
a snapshot is in use, with no request, and also to a node that has been restarted.
"""

import fcntl
import logging
import mmap
import os
import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, starmap
from pathlib import Path
from weakref import WeakValueDictionary

import msgspec
import trio
from blake3 import blake3

from gossipcache.errors import GossipcacheError, NotFound, UsageError
from gossipcache.model.results import SnapshotResult
from gossipcache.node.commands.read import TaskReader
from gossipcache.node.commands.read_listing import iter_linked_files
from gossipcache.node.commands.snapshot import RENEWAL_INTERVAL_S, Region, list_regions
from gossipcache.node.node import Node
from gossipcache.protocol.listing import FileEntry
from gossipcache.protocol.snapshot_table import PLACE, Row, SnapshotTable, Summary, write_table
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import for_each_concurrent
from gossipcache.system.filesystem import decode_path, encode_path
from gossipcache.transfer.store.rows import Reference

_log = logging.getLogger(__name__)

MAX_CONCURRENT_RENEWALS = 16


class _Source(msgspec.Struct, frozen=True):
    """See `Summary.source`."""

    version: Reference
    subdirectory: str
    regions: list[Region]


class OpenTable:
    """A table as the node has it open. Its own descriptor has no lock."""

    def __init__(self, path: Path, node: Node) -> None:
        self.path = path
        self._keeper = node.services.version_keeper
        self._workers = node.services.env.workers
        with path.open("rb") as file:
            self._table = SnapshotTable(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        self.source = msgspec.msgpack.decode(self._table.summary.source, type=_Source)

    def lend(self) -> int:
        """Return a new read-only descriptor that marks the table as being in use."""
        descriptor = os.open(self.path, os.O_RDONLY)
        with suppress(BlockingIOError):  # A client has made its lock exclusive.
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return descriptor

    def remove_if_unused(self) -> bool:
        """Remove the file unless a client has it open, and return whether it is gone."""
        with suppress(FileNotFoundError), self.path.open("r+b") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
            self.path.unlink()
        return True

    def get_rows(self, indexes: Iterable[str]) -> list[Row]:
        try:
            return [self._table.rows[int(index)] for index in indexes]
        except (ValueError, IndexError) as error:
            raise UsageError("invalid request body: expected the indexes of rows") from error

    def build_query(self, row: Row) -> TaskQuery:
        """Return the path of a row in the cache."""
        manifest = self.source.version.signed.manifest
        parts = (manifest.cid, self.source.subdirectory, decode_path(row.entry.path))
        return TaskQuery("/".join(filter(None, parts)), manifest.tag)

    async def update_places(self, rows: Sequence[Row] | None = None) -> None:
        """Tell the clients where the store has `rows` now, or else everything."""
        table, regions = self._table, self.source.regions
        indexes = range(len(regions)) if rows is None else set(self._iter_regions(rows))
        places = {index: self._keeper.locate(regions[index]) for index in indexes}
        changed = {at: place for at, place in places.items() if place != table.get_place(at)}
        if changed:
            await self._workers.run(partial(self._write_places, changed))

    def _write_places(self, places: Mapping[int, tuple[int, int]]) -> None:
        # A write through a mapping would report a full disk with SIGBUS.
        with suppress(OSError), self.path.open("r+b", buffering=0) as file:
            for index, place in places.items():
                offset = self._table.places_at + index * PLACE.size
                os.pwrite(file.fileno(), PLACE.pack(*place), offset)

    def _iter_regions(self, rows: Iterable[Row]) -> Iterator[int]:
        starts = self._table.starts
        for row in rows:
            if isinstance(row.entry, FileEntry) and row.entry.size:
                stop = bisect_right(starts, row.offset + row.entry.size - 1)
                yield from range(bisect_right(starts, row.offset) - 1, min(stop, len(starts) - 1))


class SnapshotTables:
    """Writes the tables, keeps their versions while they are in use, and then removes them."""

    def __init__(self, directory: Path, node: Node) -> None:
        self._directory = directory
        self._node = node
        self._keeper = node.services.version_keeper
        self._workers = node.services.env.workers
        self._tables: dict[str, OpenTable] = {}
        self._locks = WeakValueDictionary[str, trio.Lock]()

    @property
    def has_tables(self) -> bool:
        return bool(self._tables)

    async def restore(self) -> None:
        """Take over the tables that were lent before a restart, and remove all other files."""
        if not os.path.isdir(self._directory):  # noqa: ASYNC240 (only at the start)
            return
        await self._workers.run(self._load_tables)
        for table in self._tables.values():
            self._keeper.keep_here(table.source.version)

    def _load_tables(self) -> None:
        for path in self._directory.glob("*"):
            try:
                self._tables[path.name] = OpenTable(path, self._node)
            except GossipcacheError, OSError, ValueError, struct.error, msgspec.DecodeError:
                with suppress(OSError):  # The disk may have become read-only.
                    path.unlink()  # A crash has cut it short, or it is from another build.

    async def run(self) -> None:
        while True:
            await for_each_concurrent(
                list(self._tables), self._renew, limit=MAX_CONCURRENT_RENEWALS
            )
            await trio.sleep(RENEWAL_INTERVAL_S)

    async def _renew(self, name: str) -> None:
        table = self._tables[name]
        async with self._locks.setdefault(name, trio.Lock()):
            if await self._workers.run(table.remove_if_unused):
                del self._tables[name]
                return
        await table.update_places()
        await self._keeper.keep(table.source.version)

    def get(self, name: str) -> OpenTable:
        table = self._tables.get(name)
        if table is None:
            raise NotFound("cannot read the snapshot: the node does not know it", "open it again")
        return table

    async def open(self, reader: TaskReader) -> tuple[SnapshotResult, int]:
        """Return the snapshot of what `reader` has selected, and a descriptor to pass on."""
        version, manifest = reader.blob.reference, reader.signed.manifest
        if reader.kind != "tree":
            shown = "/".join(filter(None, (manifest.cid, reader.path)))
            raise UsageError(
                f"cannot take a snapshot of {shown!r}: it is a file",
                "name a directory, or read the file by its name",
            )
        name = blake3(version.task_id + version.blob_id + encode_path(reader.path)).hexdigest()
        await self._keeper.keep(version)
        async with self._locks.setdefault(name, trio.Lock()):
            if name not in self._tables:
                with trio.CancelScope(shield=True):  # Only a table that we know is ever removed.
                    self._tables[name] = await self._workers.run(
                        partial(self._create, name, reader)
                    )
            table = self._tables[name]
            await table.update_places()
            result = SnapshotResult(
                table=name,
                name=manifest.cid,
                path=reader.path,
                digest=manifest.digest,
                version=manifest.generation,
                blob_id=version.blob_id.hex(),
            )
            return result, table.lend()

    def _create(self, name: str, reader: TaskReader) -> OpenTable:
        _write_table(self._directory / name, reader)
        return OpenTable(self._directory / name, self._node)


def _write_table(path: Path, reader: TaskReader) -> None:
    archive, regions = reader.archive, list_regions(reader)
    summary = Summary(
        source=msgspec.msgpack.encode(_Source(reader.blob.reference, reader.path, regions)),
        directory_masks=archive.directory_masks,
        entry_count=len(archive.entries),
    )
    linked = iter_linked_files(archive, reader.signed.manifest)
    rows = starmap(Row, chain(archive.locate_entries(), linked))
    path.parent.mkdir(mode=0o700, exist_ok=True)
    path.unlink(missing_ok=True)  # Truncating a file that is mapped would kill its reader.
    try:
        with path.open("xb") as file:
            write_table(file, summary, rows, [region.size for region in regions])
    except BaseException:
        path.unlink(missing_ok=True)
        raise
