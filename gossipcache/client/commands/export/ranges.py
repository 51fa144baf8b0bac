"""Get a part of some content from the node: first an outline, and then ranges of the blob.

The outline is the only place where patterns and inner paths select files.
"""

import hashlib
import os
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path, PurePath
from typing import NamedTuple

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from gossipcache.client.commands.export.call import ExportCall
from gossipcache.client.commands.export.output_leaves import SelectedFile
from gossipcache.client.commands.export.plan import SPACE_MARGIN_BYTES
from gossipcache.client.transport.responses import make_other_build_error
from gossipcache.errors import IntegrityError
from gossipcache.files.output_checker import OutputChecker
from gossipcache.model.results import DownloadSource, FetchResult
from gossipcache.protocol.listing import Listing, decode_listing
from gossipcache.protocol.outline import Outline
from gossipcache.requests import MAX_RANGES, OutlineRequest, RangesRequest
from gossipcache.system.chunks import CHUNK_BYTES, read_chunks
from gossipcache.system.disk import OsFile, create_memory_file
from gossipcache.system.filesystem import DiskFile


class CopyRange(NamedTuple):
    """An item of `RangesRequest.ranges`."""

    blob_offset: int
    size: int
    file_offset: int


class RangeFetcher:
    """The requests of one export.

    Attributes:
        sources: What each node has sent for all of them, by its id.
    """

    def __init__(self, call: ExportCall) -> None:
        self._client = call.client
        self._request = call.request
        self._on_progress = call.on_progress
        self.sources: dict[str, DownloadSource] = {}

    def add_sources(self, sources: Iterable[DownloadSource]) -> None:
        for source in sources:
            earlier = self.sources.get(source.node, DownloadSource(source.node, source.name, 0))
            self.sources[source.node] = replace(
                source,
                size_bytes=earlier.size_bytes + source.size_bytes,
                saved_bytes=earlier.saved_bytes + source.saved_bytes,
            )

    def fetch_outline(self, disk_device: int) -> Outline:
        """Return the selected files of the current version, for an output on `disk_device`."""
        query = OutlineRequest(
            self._request.task,
            local=self._request.local,
            path_filter=self._request.path_filter,
            disk_device=disk_device,
        )
        with closing(open_memory_file()) as file:
            self._client.send(query, self._on_progress, fds=[file.fileno()])
            try:
                outline = msgspec.msgpack.decode(file.read_at(0, file.size()), type=Outline)
            except msgspec.DecodeError as error:
                raise make_other_build_error(error) from error
        self.add_sources(outline.result.sources)
        return replace(outline, result=replace(outline.result, sources=()))

    def copy_ranges(
        self, outline: Outline, ranges: Iterable[CopyRange], scratch: OsFile, *, may_evict: bool
    ) -> None:
        """Fill in the `ranges` that `scratch` lacks, and check the digest of a single file."""
        merged = _merge_ranges(ranges)
        # Only the pieces in the store are passed on to other nodes, so we keep them if we can.
        needed_bytes = 2 * sum(item.size for item in merged) + SPACE_MARGIN_BYTES
        lacks_room = outline.shares_disk and needed_bytes > measure_free_bytes(scratch.fileno())
        for first in range(0, len(merged), MAX_RANGES):
            copy = RangesRequest(
                outline.task,
                tuple(merged[first : first + MAX_RANGES]),
                bypass_store=lacks_room and not outline.is_cached,
                may_evict=may_evict,
                local=self._request.local,
            )
            result = self._client.send(copy, self._on_progress, fds=[scratch.fileno()])
            self.add_sources(result.sources)
        if outline.required_digest:
            check_digest(scratch, outline.required_digest)

    def copy_selection(self, scratch: OsFile) -> FetchResult:
        """Write all selected files to the empty file `scratch`, verify them, and describe it."""
        outline = self.fetch_outline(scratch.stat().device)
        result, listing = outline.result, decode_listing(outline.listing)
        files = list(list_files(outline, listing, Path(self._request.path)))
        scratch.truncate(result.size)
        self.copy_ranges(outline, list_ranges(files), scratch, may_evict=False)
        if result.listing_size:
            scratch.write_at(0, outline.listing)
            checker = OutputChecker(result)
            for file in files:
                checker.check_range(file.entry, scratch, file.start)
        return replace(result, sources=tuple(self.sources.values()))


def measure_free_bytes(location: Path | int) -> int:
    """Return the free space on the disk of a path or a descriptor."""
    space = os.statvfs(location)
    if not space.f_blocks:  # Some FUSE file systems report no size.
        return 2**63
    return space.f_bavail * space.f_frsize


def list_files(outline: Outline, listing: Listing, output: Path) -> Iterator[SelectedFile]:
    """Yield the selected files that are not empty. `listing` is that of `outline`, decoded."""
    listing_size = outline.result.listing_size
    located = listing.locate_files(listing_size, 0)
    for (entry, start), blob_offset in zip(located, outline.blob_offsets, strict=True):
        if entry.size:
            name = entry.path if listing_size else b""
            yield SelectedFile(entry, start, blob_offset, output, name)


def list_ranges(files: Iterable[SelectedFile]) -> Iterator[CopyRange]:
    return (CopyRange(file.blob_offset, file.entry.size, file.start) for file in files)


def _merge_ranges(ranges: Iterable[CopyRange]) -> list[CopyRange]:
    merged: list[CopyRange] = []
    for item in sorted(ranges):
        if merged:
            last = merged[-1]
            follows_in_blob = item.blob_offset == last.blob_offset + last.size
            if follows_in_blob and item.file_offset == last.file_offset + last.size:
                merged[-1] = last._replace(size=last.size + item.size)
                continue
        merged.append(item)
    return merged


def check_digest(file: DiskFile, digest: str) -> None:
    """Raise `IntegrityError` if a publisher has signed a false digest for a single file."""
    scheme, _, expected = digest.partition(":")
    hasher = hashlib.sha256() if scheme == "sha256" else blake3()
    for chunk in read_chunks(file, 0, file.size(), memoryview(bytearray(CHUNK_BYTES))):
        hasher.update(chunk)
    if hasher.hexdigest() != expected:
        raise IntegrityError(f"content does not match the digest in its manifest ({digest})")


def open_memory_file() -> OsFile:
    return OsFile(create_memory_file(), PurePath("a file in memory"))
