"""Compare an existing output first, so that an export downloads only what the output lacks.

1. The node describes the content in an `Outline`, and we compare. A dry run or a refusal ends here.
2. If the cache has room, we give the node the pieces that the output has. An ordinary export then
   downloads the rest, and leaves a complete copy that can be served and patched.
3. Otherwise we assemble only the files that differ, from the output and from ranges of the blob.

The node never opens the output, so it may run as another user.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import islice
from pathlib import Path, PurePath

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from gossipcache.client.api import ControlClient
from gossipcache.client.export.delete_guard import check_related, needs_related_check
from gossipcache.client.export.fetching import (
    get_scratch_directory,
    open_scratch_file_near,
    shorten_timeout,
)
from gossipcache.client.export.output_leaves import OutputLeaves, SelectedFile
from gossipcache.client.export.writer import OutputStatCache, describe_export
from gossipcache.errors import Conflict, IntegrityError, NodeUnreachable, NoSpace, NotFound
from gossipcache.files.atomic_write import OutputOptions
from gossipcache.files.materialize import ContentFile, OutputWriter, compare_output
from gossipcache.files.output_checker import OutputChecker
from gossipcache.files.scratch import register_scratch
from gossipcache.model.results import (
    DownloadSource,
    ExportResult,
    FetchResult,
    FileChange,
    Progress,
    ProgressCallback,
)
from gossipcache.protocol.bitmap import PieceSet
from gossipcache.protocol.listing import decode_listing
from gossipcache.protocol.outline import Outline
from gossipcache.requests import (
    MAX_RANGES,
    ExportRequest,
    OutlineRequest,
    RangesRequest,
    ReclaimRequest,
    ResolveRequest,
    SupplyRequest,
)
from gossipcache.system.chunks import CHUNK_BYTES, read_chunks, write_sparse
from gossipcache.system.disk import OsDisk, OsFile, create_memory_file
from gossipcache.system.filesystem import BytesFile, DiskFile, decode_path

SPACE_MARGIN_BYTES = 8 * 2**20
"""Covers the data that is in two places while it is moved."""
SUPPLY_BATCH_BYTES = 32 * 2**20
MIN_SAVED_FRACTION = 0.1
"""An ordinary export is worth this many more bytes, because it shares the pieces that it gets."""

_Range = tuple[int, int, int]
"""See `RangesRequest.ranges`."""


class NextStep(enum.Enum):
    """How an export continues if the comparison has not finished it."""

    COMPARE = enum.auto()
    """Start over, because the output or the name has changed."""
    DOWNLOAD = enum.auto()
    """Let the node complete its copy, and export that."""


class OutputUpdate:
    """One export over an existing output.

    Args:
        has_patch: Whether the node would rebuild the content from an older version.

    Attributes:
        has_supplied_pieces: Whether the node has got any piece from the output.
        can_assemble: Whether the disk has room for the files that differ.
    """

    def __init__(
        self,
        client: ControlClient,
        request: ExportRequest,
        on_progress: ProgressCallback | None,
        *,
        has_patch: bool,
    ) -> None:
        self._client = client
        self._request = request
        self._on_progress = on_progress
        self._has_patch = has_patch
        self._path = Path(request.path)
        self._directory = self._path if self._path.is_dir() else self._path.parent
        self.has_supplied_pieces = False
        self.can_assemble = False
        self._may_download = True
        self._started_at = time.monotonic()
        self._sources: list[DownloadSource] = []
        self._changes_before_removal: Sequence[FileChange] | None = None

    @property
    def remaining_request(self) -> ExportRequest:
        """The request for the next step, with what is left of its timeout."""
        elapsed_s = time.monotonic() - self._started_at
        return replace(self._request, timeout_s=shorten_timeout(self._request.timeout_s, elapsed_s))

    def run(self, *, may_download: bool = True) -> ExportResult | None:
        """Update the output, or with `may_download` return None if an ordinary export is better.

        Pass the result of either to `add_totals`.
        """
        self._may_download = may_download
        outline = self._fetch_outline()
        if needs_related_check(self._client.home, self._request):
            check_related(self._request, outline.top_names)
        while (outcome := self._compare_and_write(outline)) is NextStep.COMPARE:
            outline = self._fetch_outline()
        return None if outcome is NextStep.DOWNLOAD else outcome

    def add_totals(self, result: ExportResult) -> ExportResult:
        """Return `result` with the downloads and the changes of all steps."""
        sources: dict[str, DownloadSource] = {}
        for source in (*self._sources, *result.sources):
            earlier = sources.get(source.node, DownloadSource(source.node, source.name, 0))
            sources[source.node] = replace(
                source,
                size_bytes=earlier.size_bytes + source.size_bytes,
                saved_bytes=earlier.saved_bytes + source.saved_bytes,
            )
        download = FetchResult(
            result.size, 0, result.digest, tuple(sources.values()), content_size=result.size
        )
        changes = self._changes_before_removal
        totals = ExportResult.from_download(
            download, result.path, changes or (), verbose=self._request.verbose
        )
        fields = ["sources", "network_bytes", "wire_bytes", "resumed_bytes"]
        if changes is not None:
            fields += ["added", "updated", "deleted", "changes"]
        return replace(result, **{field: getattr(totals, field) for field in fields})

    def _fetch_outline(self) -> Outline:
        request = self.remaining_request
        query = OutlineRequest(
            request.task,
            request.local,
            request.timeout_s,
            request.path_filter,
            disk_device=self._directory.stat().st_dev,
        )
        with closing(_open_memory_file()) as file:
            self._client.send(query, self._on_progress, fds=[file.fileno()])
            outline = msgspec.msgpack.decode(file.read_at(0, file.size()), type=Outline)
        self._sources += outline.result.sources
        return outline

    def _compare_and_write(self, outline: Outline) -> ExportResult | NextStep:
        request, result = self._request, replace(outline.result, sources=())
        files = {file.start: file for file in _list_files(outline, self._path)}
        leaves = OutputLeaves(outline, files.values())

        def has_content(existing: DiskFile, start: int, _size: int) -> bool:
            return leaves.has_content(existing, files[start])

        content = ContentFile.from_fetch(result, BytesFile(outline.listing))
        content = dataclasses.replace(content, has_content=has_content)
        stat_cache = None
        if content.is_tree:
            stat_cache = OutputStatCache(self._client.home, request)
            checker = OutputChecker(result)
            content = dataclasses.replace(content, checker=checker, known=stat_cache.known)
        near = PurePath(get_scratch_directory()) if request.dry_run else self._path
        options = OutputOptions.from_request(request)
        with ExitStack() as stack:
            token = stack.enter_context(register_scratch(self._client.home, near))
            writer = stack.enter_context(
                compare_output(OsDisk(), content, self._path, options, token=token)
            )
            if request.dry_run:
                return describe_export(request, result, writer.changes, writer.list_warnings())
            lacking = [files[start] for start in writer.differing_offsets]
            if lacking and content.is_tree:
                leaves.find_renamed(lacking, self._path)
            step = self._choose_step(outline, leaves, lacking, writer)
            if step is None and writer.has_new_files:
                scratch = stack.enter_context(open_scratch_file_near(OsDisk(), self._path, token))
                step = self._assemble_files(outline, leaves, lacking, scratch)
                content = dataclasses.replace(content, file=scratch, is_temporary=True)
            elif step is None and outline.required_digest:
                with closing(OsDisk().open(self._path, "read")) as existing:
                    _check_digest(existing, outline.required_digest)
            if step is None:
                writer.write(content)
        if stat_cache is not None:
            self._save_stat_cache(stat_cache, is_written=step is None)
        return step or describe_export(request, result, writer.changes, writer.list_warnings())

    def _save_stat_cache(self, stat_cache: OutputStatCache, *, is_written: bool) -> None:
        if is_written:
            stat_cache.record_export()
        elif self._changes_before_removal is not None:
            # What is left may look unrelated to a rerun with `delete`.
            stat_cache.record_export(map(os.fsencode, os.listdir(self._path)))
        stat_cache.save()

    # Space

    def _choose_step(
        self,
        outline: Outline,
        leaves: OutputLeaves,
        lacking: Sequence[SelectedFile],
        writer: OutputWriter,
    ) -> NextStep | None:
        """Prepare the next step and return it, or return None if we should write the output."""
        needed_bytes = sum(map(leaves.measure_data, lacking))
        if needed_bytes and self._make_room(outline, lacking, writer, needed_bytes):
            return NextStep.COMPARE  # The bytes that are gone no longer count as present.
        spare_bytes = self._measure_free_bytes() - needed_bytes
        may_download = self._may_download and outline.is_whole
        self.can_assemble = spare_bytes >= 0
        if not self.can_assemble:
            if may_download and outline.shares_disk:
                return NextStep.DOWNLOAD  # Links to the cached files may need less.
            raise NoSpace(f"cannot write to {self._path}: not enough disk space")
        if not may_download:
            return None
        info = outline.blob
        uncached = PieceSet.from_bytes(outline.cached_pieces, info.piece_count).missing()
        competes_for_space = outline.shares_disk and outline.store_bytes > spare_bytes
        if outline.has_room and not competes_for_space:
            if self._has_patch or self._supply_pieces(outline, leaves, uncached):
                return NextStep.DOWNLOAD
        elif lacking and not _saves_enough(outline, leaves, lacking, uncached):
            return NextStep.DOWNLOAD
        return None

    def _make_room(
        self,
        outline: Outline,
        lacking: Sequence[SelectedFile],
        writer: OutputWriter,
        needed_bytes: int,
    ) -> bool:
        """Try to make the `lacking` files fit, and return whether anything was removed for that."""
        size_bytes, free_bytes = needed_bytes + SPACE_MARGIN_BYTES, self._measure_free_bytes()
        if size_bytes <= free_bytes:
            return False
        reclaim = ReclaimRequest(outline.task, size_bytes if outline.shares_disk else 0)
        self._client.send(reclaim)
        may_remove = self._request.remove_first and self._changes_before_removal is None
        if may_remove and size_bytes > self._measure_free_bytes():
            self._client.send(replace(reclaim, before_removal=True))
            old_files = writer.find_old_files()
            if 0 < size_bytes - self._measure_free_bytes() <= old_files.measure_freed_bytes():
                self._changes_before_removal = writer.changes
                umask = self._request.umask | _find_withheld_permissions(lacking)
                self._request = replace(self._request, umask=umask)
                old_files.remove()
                return True
        return self._measure_free_bytes() >= free_bytes + outline.blob.piece_size

    def _measure_free_bytes(self) -> int:
        space = os.statvfs(self._directory)
        if not space.f_blocks:  # Some FUSE file systems report no size.
            return 2**63
        return space.f_bavail * space.f_frsize

    # Moving data

    def _supply_pieces(self, outline: Outline, leaves: OutputLeaves, pieces: Sequence[int]) -> bool:
        """Give the node those of `pieces` that the output has, and return whether it took them."""
        piece_size = outline.blob.piece_size
        batch_size = max(1, SUPPLY_BATCH_BYTES // max(piece_size, CHUNK_BYTES))
        with closing(_open_memory_file()) as file, suppress(NoSpace, NodeUnreachable, NotFound):
            for first in range(0, len(pieces), batch_size):
                if self._on_progress is not None:
                    self._on_progress(
                        Progress("compare", first * piece_size, len(pieces) * piece_size)
                    )
                found: list[int] = []
                for index in pieces[first : first + batch_size]:
                    data = leaves.read_piece(index)
                    if data is not None:
                        file.write_at(len(found) * piece_size, data)
                        found.append(index)
                if found:
                    supply = SupplyRequest(outline.task, tuple(found))
                    self._client.send(supply, fds=[file.fileno()])
                    self.has_supplied_pieces = True
            return True
        return False

    def _assemble_files(
        self,
        outline: Outline,
        leaves: OutputLeaves,
        lacking: Sequence[SelectedFile],
        scratch: DiskFile,
    ) -> NextStep | None:
        """Write the `lacking` files to the sparse file `scratch`, unless the name has moved."""
        scratch.truncate(outline.result.size)
        spare_bytes = self._measure_free_bytes() - sum(map(leaves.measure_data, lacking))
        ranges = _merge_ranges(_copy_present_leaves(outline, leaves, lacking, scratch))
        download_bytes = sum(size for _, size, _ in ranges)
        # Only the pieces in the store are passed on to other nodes.
        bypass_store = outline.shares_disk and download_bytes + SPACE_MARGIN_BYTES > spare_bytes
        remaining = iter(ranges)
        try:
            while batch := tuple(islice(remaining, MAX_RANGES)):
                request = self.remaining_request
                copy = RangesRequest(
                    outline.task, batch, bypass_store, request.local, request.timeout_s
                )
                fds = [scratch.fileno() or 0]
                self._sources += self._client.send(copy, self._on_progress, fds=fds).sources
        except (Conflict, NodeUnreachable, NotFound):
            current = self._client.send(ResolveRequest(request.task, request.local))
            if current.blob_id == outline.result.blob_id:
                raise
            return NextStep.COMPARE
        if outline.required_digest:
            _check_digest(scratch, outline.required_digest)
        return None


def _list_files(outline: Outline, output: Path) -> Iterator[SelectedFile]:
    listing_size = outline.result.listing_size
    located = decode_listing(outline.listing).locate_files(listing_size, 0)
    for (entry, start), blob_offset in zip(located, outline.blob_offsets, strict=True):
        if entry.size:
            path = output / decode_path(entry.path) if listing_size else output
            yield SelectedFile(entry, start, blob_offset, path, source=path)


def _find_withheld_permissions(files: Iterable[SelectedFile]) -> int:
    """Return the permissions that the user has taken from others on one of the old `files`.

    A new file would have taken its mode from the old one, and must not be open to more users.
    """
    withheld = 0
    for file in files:
        if not file.entry.private:
            with suppress(OSError):
                withheld |= 0o066 & ~file.path.stat().st_mode
    return withheld


def _saves_enough(
    outline: Outline, leaves: OutputLeaves, lacking: Sequence[SelectedFile], uncached: Sequence[int]
) -> bool:
    """Return whether the output has `MIN_SAVED_FRACTION` of the `uncached` pieces."""
    leaves_per_piece = outline.blob.piece_size // outline.blob.leaf_size
    doubtful = {leaf // leaves_per_piece for file in lacking for leaf in leaves.list_leaves(file)}
    saved_count = len(set(uncached) - doubtful)
    min_count = max(1, MIN_SAVED_FRACTION * len(uncached))
    for index in sorted(doubtful.intersection(uncached)):
        if saved_count >= min_count:
            break
        saved_count += leaves.read_piece(index) is not None
    return saved_count >= min_count


def _copy_present_leaves(
    outline: Outline, leaves: OutputLeaves, files: Iterable[SelectedFile], scratch: DiskFile
) -> Iterator[_Range]:
    """Write the parts of `files` that the output has to `scratch`, and yield the other parts."""
    leaf_size = outline.blob.leaf_size
    last_leaf, data = None, None
    for file in files:
        for leaf in leaves.list_leaves(file):
            if leaf != last_leaf:  # Small files share their leaves.
                last_leaf, data = leaf, leaves.read_leaf(leaf)
            leaf_start = leaf * leaf_size
            begin = max(leaf_start, file.blob_offset)
            end = min(leaf_start + leaf_size, file.blob_end)
            offset = file.start + begin - file.blob_offset
            if data is None:
                yield begin, end - begin, offset
            else:
                part = memoryview(data)[begin - leaf_start : end - leaf_start]
                write_sparse(scratch.write_at, offset, part)


def _merge_ranges(ranges: Iterable[_Range]) -> list[_Range]:
    merged: list[_Range] = []
    for blob_offset, size, offset in sorted(ranges):
        if merged:
            last_blob_offset, last_size, last_offset = merged[-1]
            if (blob_offset, offset) == (last_blob_offset + last_size, last_offset + last_size):
                merged[-1] = last_blob_offset, last_size + size, last_offset
                continue
        merged.append((blob_offset, size, offset))
    return merged


def _check_digest(file: DiskFile, digest: str) -> None:
    """Raise `IntegrityError` if a publisher has signed a false digest for a single file."""
    scheme, _, expected = digest.partition(":")
    hasher = hashlib.sha256() if scheme == "sha256" else blake3()
    for chunk in read_chunks(file, 0, file.size(), memoryview(bytearray(CHUNK_BYTES))):
        hasher.update(chunk)
    if hasher.hexdigest() != expected:
        raise IntegrityError(f"content does not match the digest in its manifest ({digest})")


def _open_memory_file() -> OsFile:
    return OsFile(create_memory_file(), PurePath("a file in memory"))
