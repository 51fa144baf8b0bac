"""List the files of a directory, as readers see them through its symlinks."""

import heapq
from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, islice, pairwise
from operator import attrgetter
from typing import overload

from msgspec.structs import replace

from gossipcache.errors import Conflict
from gossipcache.model.results import DirectoryFile
from gossipcache.protocol.listing import MAX_UNPACKED_ENTRIES, FileEntry, SymlinkEntry
from gossipcache.protocol.manifest import Manifest
from gossipcache.protocol.tar import MAX_SYMLINK_HOPS, VirtualTar
from gossipcache.system.filesystem import decode_path, encode_path
from gossipcache.system.packed import PackedList, Packer

MAX_LINKED_ENTRIES = 250_000
"""How many entries symlinks may add to a listing, beyond doubling it. Nested ones multiply."""


_Record = tuple[bytes, int, bytes]
"""The path, the size and the digest of a file. A directory's digest is empty."""


class _PackedFiles(Sequence[DirectoryFile]):
    """Files sorted by path, in a third of the memory of a list."""

    def __init__(self, records: Iterable[_Record]) -> None:
        packer, run_starts, previous = Packer(), [0], ""
        for position, record in enumerate(records):
            packer.append(record)
            path = decode_path(record[0])
            if path < previous:
                run_starts.append(position)
            previous = path
        self._records: PackedList[_Record] = packer.finish(_Record)
        # A listing is almost in this order. Unlike a sort, a merge holds one path for each run.
        runs = (range(*bounds) for bounds in pairwise([*run_starts, len(self._records)]))
        self._order = array("I", heapq.merge(*runs, key=self._get_path))

    def _get_path(self, position: int) -> str:
        return decode_path(self._records[position][0])

    def __len__(self) -> int:
        return len(self._order)

    @overload
    def __getitem__(self, index: int) -> DirectoryFile: ...

    @overload
    def __getitem__(self, index: slice) -> list[DirectoryFile]: ...

    def __getitem__(self, index: int | slice) -> DirectoryFile | list[DirectoryFile]:
        if isinstance(index, slice):
            return [_describe(self._records[position]) for position in self._order[index]]
        return _describe(self._records[self._order[index]])


def _describe(record: _Record) -> DirectoryFile:
    path, size, digest = record
    return DirectoryFile(decode_path(path), size, f"blake3:{digest.hex()}" if digest else "")


def list_readable_files(top: VirtualTar, manifest: Manifest) -> Sequence[DirectoryFile]:
    """Return the files of a directory under every path that has no loop, like `find -L`.

    A subdirectory that may have no file is among them, with a slash at its end and no digest.
    They are sorted by path. Raises `Conflict` if the symlinks add too many paths.
    """
    records = _iter_records(top, manifest)
    first = list(islice(records, MAX_UNPACKED_ENTRIES + 1))
    if len(first) > MAX_UNPACKED_ENTRIES:
        return _PackedFiles(chain(first, records))
    return sorted(map(_describe, first), key=attrgetter("path"))


def iter_linked_files(top: VirtualTar, manifest: Manifest) -> Iterator[tuple[FileEntry, int]]:
    """Yield those of `list_readable_files` whose paths have a symlink, each with its offset."""
    links = {entry.path for entry in top.entries if isinstance(entry, SymlinkEntry)}
    for path, _size, digest in _iter_records(top, manifest) if links else ():
        prefixes = accumulate(path.split(b"/"), lambda parent, name: parent + b"/" + name)
        if digest and not links.isdisjoint(prefixes):
            found = top.find_file(decode_path(path))
            if found is not None:  # The whole path may have more symlinks than a reader follows.
                yield replace(found[0], path=path), found[1].offset


def _iter_records(top: VirtualTar, manifest: Manifest) -> Iterator[_Record]:
    root, prefix = top.get_root()
    directories: dict[str, None] = {}
    remaining = MAX_LINKED_ENTRIES + 2 * len(root.entries)
    # A directory, its real path, the path that leads to it, and the symlinks on the way.
    pending: list[tuple[VirtualTar, str, str, tuple[str, ...]]] = [(top, prefix, "", ())]
    while pending:
        archive, real, shown, followed = pending.pop()
        if not archive.entries:
            directories[shown] = None
        encoded_shown = encode_path(shown)
        for entry in archive.entries:
            is_link = isinstance(entry, SymlinkEntry)
            found = archive.find_file(decode_path(entry.path)) if is_link else None
            file = entry if found is None else found[0]
            if isinstance(file, FileEntry):
                yield encoded_shown + entry.path, file.size, file.digest
                continue
            path = decode_path(entry.path)
            if not is_link:
                directories[f"{shown}{path}/"] = None
                continue
            directories[shown + path[: path.rfind("/") + 1]] = None  # The link may lead nowhere.
            if len(followed) == MAX_SYMLINK_HOPS:
                continue
            links = (*followed, real + path)
            target = decode_path(b"/".join(root.follow_symlinks(real + path))) + "/"
            if any(link.startswith(target) for link in links):
                continue
            linked = root.find_subdirectory(real + path)
            if linked is None:
                continue
            remaining -= len(linked.entries)
            if remaining < 0:
                raise Conflict(
                    f"cannot list {manifest.display_name}: its symlinks lead to too many paths",
                    "export the directory instead",
                )
            pending.append((linked, target, f"{shown}{path}/", links))
    yield from ((encode_path(path), 0, b"") for path in directories if path)
