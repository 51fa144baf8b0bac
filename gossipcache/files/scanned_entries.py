"""Hold what a scan has found, in a compact form if that is much."""

from collections.abc import ItemsView, Iterable, Iterator, Mapping, ValuesView
from functools import cached_property
from itertools import chain, islice
from pathlib import PurePath
from typing import Any

import msgspec

from gossipcache.errors import UsageError
from gossipcache.protocol import listing
from gossipcache.protocol.listing import MAX_PATH_BYTES, EntryIndex, TreeEntry
from gossipcache.system.filesystem import FileStat, decode_path
from gossipcache.system.packed import PackedList, Packer

_ERA_NS = 2**62
"""An mtime may exceed MessagePack's 64 bits, so we store it as a number of eras and the rest."""
_Record = tuple[int, int, int, int, int, int]


class ScannedEntry(msgspec.Struct, frozen=True, gc=False):
    """A listing entry that has no digest yet, along with its source path and stat result."""

    entry: TreeEntry
    base: PurePath
    file_stat: FileStat
    name: str = ""
    """If set, `base` is the parent directory. Joining the two costs as much as stat(2)."""

    @property
    def path(self) -> PurePath:
        return self.base / self.name

    @property
    def path_text(self) -> str:
        """The same as `path`, but much cheaper."""
        return f"{self.base}/{self.name}" if self.name else str(self.base)

    @property
    def parent(self) -> PurePath:
        return self.base if self.name else self.base.parent


class PackedScan(Mapping[bytes, ScannedEntry]):
    """Entries in listing order, in a quarter of the memory of a dict.

    A lookup is a search, so iterate over `values` where you can.

    Attributes:
        listed: The `entry` of each value.
    """

    def __init__(self, ordered: Iterable[ScannedEntry]) -> None:
        entries, records = Packer(), Packer()
        numbers: dict[tuple[Any, ...], int] = {}
        for found in ordered:
            stat, path = found.file_stat, found.entry.path
            if len(path) > MAX_PATH_BYTES:  # We could not decode it again.
                raise UsageError(f"cannot read the directory: path is too long: {path!r}")
            era, mtime_ns = divmod(stat.mtime_ns, _ERA_NS)
            source = found.base, bool(found.name)
            shared = (
                *source,
                stat.kind,
                era,
                stat.mode,
                stat.device,
                stat.owner,
                stat.links,
                stat.group,
            )
            number = numbers.setdefault(shared, len(numbers))
            entries.append(found.entry)
            records.append(
                (number, stat.inode, stat.size, mtime_ns, stat.allocated_bytes, stat.ctime_ns)
            )
        self.listed: PackedList[TreeEntry] = entries.finish(TreeEntry)
        self._records: PackedList[_Record] = records.finish(_Record)
        self._shared = list(numbers)
        """The fields that most files of a directory have in common."""

    def __len__(self) -> int:
        return len(self.listed)

    def __iter__(self) -> Iterator[bytes]:
        return (entry.path for entry in self.listed)

    def __getitem__(self, path: bytes) -> ScannedEntry:
        position = self._index.find_preceding(path)
        if position < 0 or (entry := self.listed[position]).path != path:
            raise KeyError(path)
        return self._unpack(entry, self._records[position])

    def values(self) -> ValuesView[ScannedEntry]:
        return _Values(self)

    def items(self) -> ItemsView[bytes, ScannedEntry]:
        return _Items(self)

    def iter_values(self) -> Iterator[ScannedEntry]:
        return map(self._unpack, self.listed, self._records, strict=True)

    @cached_property
    def _index(self) -> EntryIndex:
        return EntryIndex(self.listed)

    def _unpack(self, entry: TreeEntry, record: _Record) -> ScannedEntry:
        number, inode, size, mtime_ns, allocated, ctime_ns = record
        base, has_name, kind, era, mode, device, owner, links, group = self._shared[number]
        mtime_ns += era * _ERA_NS
        stat = FileStat(
            kind, inode, size, mtime_ns, mode, allocated, device, owner, links, ctime_ns, group
        )
        name = decode_path(entry.path.rpartition(b"/")[2]) if has_name else ""
        return ScannedEntry(entry, base, stat, name)


class _Values(ValuesView[ScannedEntry]):
    _mapping: PackedScan

    def __iter__(self) -> Iterator[ScannedEntry]:
        return self._mapping.iter_values()


class _Items(ItemsView[bytes, ScannedEntry]):
    _mapping: PackedScan

    def __iter__(self) -> Iterator[tuple[bytes, ScannedEntry]]:
        return ((found.entry.path, found) for found in self._mapping.iter_values())


def collect_scanned(ordered: Iterator[ScannedEntry]) -> Mapping[bytes, ScannedEntry]:
    """Return entries that are in listing order by their paths, packed if there are many."""
    first = list(islice(ordered, listing.MAX_UNPACKED_ENTRIES + 1))
    if len(first) > listing.MAX_UNPACKED_ENTRIES:
        ordered = chain(iter(first), ordered)
        del first  # So that these objects are freed once they are packed.
        return PackedScan(ordered)
    return {found.entry.path: found for found in first}
