"""The table of a snapshot: a file that the node writes, and that its clients map into memory.

    header     The format, and where the summary starts.
    rows       Each entry of the listing with its offset, and then the files behind its symlinks.
    positions  Where each row starts.
    keys       For each file, a hash of its path and the index of its row, sorted.
    starts     The offset of each *region*: a shard, a segment, or what lies between segments.
    places     For each region, the number of the store's file that has it, and its offset there.
    summary    See `Summary`.

Only the places ever change. They may be stale or half written, so a reader checks each digest.
A table does not leave its machine, and so its integers have the machine's byte order.
"""

import struct
from array import array
from bisect import bisect_left
from collections.abc import Buffer, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import BinaryIO
from zlib import crc32

import msgspec
lazy import numpy as np

from gossipcache.errors import UnsupportedVersion
from gossipcache.protocol.listing import FileEntry, TreeEntry
from gossipcache.system.packed import PackedList

HEADER = struct.Struct("=QQ")
FORMAT = 1
PLACE = struct.Struct("=QQ")
NOT_STORED = (0, 0)
"""The store numbers its files from 1."""
_INDEX_BITS = 32
_INDEX_MASK = 2**_INDEX_BITS - 1
_WORD_BYTES = 8


class Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry, and where its data starts in the content of its directory."""

    entry: TreeEntry
    offset: int


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """What a table says about itself, and about the directory as a whole."""

    source: bytes
    """What a restarted node needs to go on serving the table. Clients do not read it."""
    directory_masks: dict[bytes, int]
    entry_count: int
    """The rows from this one on are the files behind symlinks."""
    sections: tuple[int, ...] = ()
    """Where the positions, the keys, the starts and the places begin."""


def write_table(
    file: BinaryIO, summary: Summary, rows: Iterable[Row], region_sizes: Sequence[int]
) -> None:
    """Write a table in which no region is stored, without holding its rows in memory."""
    encode = msgspec.msgpack.Encoder().encode
    positions, keys = array("Q", [file.write(bytes(HEADER.size))]), array("Q")
    for index, row in enumerate(rows):
        positions.append(positions[-1] + file.write(encode(row)))
        if isinstance(row.entry, FileEntry):
            keys.append(crc32(row.entry.path) << _INDEX_BITS | index)
    np.asarray(keys).sort()
    file.write(bytes(-file.tell() % _WORD_BYTES))
    starts = array("Q", accumulate(region_sizes, initial=0))
    sections = []
    for section in (positions, keys, starts, bytes(PLACE.size * len(region_sizes))):
        sections.append(file.tell())
        file.write(section)
    header = HEADER.pack(FORMAT, file.tell())
    file.write(encode(msgspec.structs.replace(summary, sections=tuple(sections))))
    file.seek(0)
    file.write(header)


class SnapshotTable:
    """A view of a table. It copies nothing, so processes that map one file share its memory."""

    def __init__(self, data: Buffer) -> None:
        view = memoryview(data)
        table_format, summary_at = HEADER.unpack_from(view)
        if table_format != FORMAT:
            raise UnsupportedVersion(
                "cannot read the snapshot: another build of gossipcache has opened it",
                "restart the programs that use it",
            )
        self.summary = msgspec.msgpack.decode(view[summary_at:], type=Summary)
        positions_at, keys_at, starts_at, self.places_at = self.summary.sections
        self.rows = PackedList[Row](Row, view, view[positions_at:keys_at].cast("Q"))
        self.starts = view[starts_at : self.places_at].cast("Q")
        """Where each region starts, and then where the last one ends."""
        self._keys = view[keys_at:starts_at].cast("Q")
        self._view = view

    @property
    def file_count(self) -> int:
        return len(self._keys)

    def iter_files(self) -> Iterator[FileEntry]:
        return (row.entry for row in self.rows if isinstance(row.entry, FileEntry))

    def find_file(self, path: bytes) -> tuple[int, FileEntry, int] | None:
        """Return the index of a file's row, its entry and its offset."""
        keys, path_hash = self._keys, crc32(path)
        at = bisect_left(keys, path_hash << _INDEX_BITS)
        while at < len(keys) and keys[at] >> _INDEX_BITS == path_hash:
            index = keys[at] & _INDEX_MASK
            row = self.rows[index]
            if isinstance(row.entry, FileEntry) and row.entry.path == path:
                return index, row.entry, row.offset
            at += 1
        return None

    def get_place(self, region: int) -> tuple[int, int]:
        """Return the number of the file that has a region and its offset there, or `NOT_STORED`."""
        return PLACE.unpack_from(self._view, self.places_at + region * PLACE.size)
