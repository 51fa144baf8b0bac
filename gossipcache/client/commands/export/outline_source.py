"""The frugal source of an export: the node describes the content, and we get only what is missing.

After the comparison with an `Outline`, we make room for the files that differ, and get them by the
route that `plan` chooses. The node never opens the output, so it may run as another user.

If the cache has room, it gets the output's pieces before the download, and not after it. The
download is then an ordinary one, and the node serves those pieces to the machines that lack them.
"""

import dataclasses
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from gossipcache.client.commands.export.call import ExportCall
from gossipcache.client.commands.export.fetching import (
    build_fetch_request,
    describe_disk,
    fetch_content,
    find_plain_device,
    open_scratch_file_near,
)
from gossipcache.client.commands.export.output_leaves import (
    OutputLeaves,
    SelectedFile,
    try_copy_source,
)
from gossipcache.client.commands.export.plan import (
    SPACE_MARGIN_BYTES,
    Comparison,
    Facts,
    Route,
    choose_source,
    log_step,
)
from gossipcache.client.commands.export.ranges import (
    CopyRange,
    RangeFetcher,
    check_digest,
    list_files,
    list_ranges,
    measure_free_bytes,
    open_memory_file,
)
from gossipcache.client.commands.export.setbacks import (
    CorruptCopy,
    OldFilesRemoved,
    Setback,
    detect_corrupt_copy,
)
from gossipcache.client.commands.export.writer import OpenContent, describe_export
from gossipcache.errors import (
    Conflict,
    NodeUnreachable,
    NoSpace,
    NotFound,
    TimedOut,
)
from gossipcache.files.dir_handles import DirectoryMoved
from gossipcache.files.materialize import ContentFile, OutputWriter
from gossipcache.files.output_checker import OutputChecker
from gossipcache.model.modes import get_mask
from gossipcache.model.results import (
    CopyMethod,
    ExportResult,
    FetchResult,
    FileChange,
    Progress,
)
from gossipcache.protocol.listing import decode_listing
from gossipcache.protocol.outline import Outline
from gossipcache.requests import (
    ExportRequest,
    FetchRequest,
    ReclaimRequest,
    SupplyRequest,
)
from gossipcache.system.chunks import CHUNK_BYTES, write_sparse
from gossipcache.system.disk import OsDisk, OsFile
from gossipcache.system.filesystem import BytesFile, DiskFile
from gossipcache.system.os_errors import failed_call
from gossipcache.system.paths import find_status, is_dir

MAX_COMPARISON_AGE_S = 2.0
"""If the cached copy takes longer to complete, we look at the files that we keep once more."""
SUPPLY_BATCH_BYTES = 32 * 2**20
MIN_SAVED_FRACTION = 0.1
"""A fetch is worth this many more bytes, because it shares the pieces that it gets."""


@dataclasses.dataclass(slots=True)
class ComparedOutput:
    """An open output, and how it differs from `outline`."""

    outline: Outline
    content: ContentFile
    writer: OutputWriter
    leaves: OutputLeaves
    lacking: Sequence[SelectedFile]
    needed_bytes: int
    """The space for those files."""
    token: str
    compared_at: float
    """When the comparison began, in seconds since the epoch."""
    suspects_cache: bool


class OutlineSource:
    """The `Source` that downloads no file before the output has been compared."""

    _outline: Outline
    """Set by `look_up`."""

    def __init__(self, call: ExportCall, facts: Facts) -> None:
        self.call = call
        self._client = call.client
        self._facts = facts
        self._fetcher = RangeFetcher(call)
        self._path = Path(call.request.path)
        self._has_tried_fetch = False
        self._changes_before_removal: Sequence[FileChange] | None = None

    @property
    def _request(self) -> ExportRequest:
        return self.call.request

    @property
    def _directory(self) -> Path:
        """The directory that receives the files. The output may vanish at any time."""
        return self._path if is_dir(self._path) else self._path.parent

    def look_up(self) -> None:
        self._outline = self._fetcher.fetch_outline(self._directory.stat().st_dev)

    def describe_paths(self) -> Outline:
        return self._outline

    @contextmanager
    def open(self, token: str, *, suspects_cache: bool) -> Iterator[OpenContent]:
        outline = self._outline
        compared_at, listing = time.time(), decode_listing(outline.listing)
        files = {file.start: file for file in list_files(outline, listing, self._path)}
        leaves = OutputLeaves(outline, files.values())

        def has_content(existing: DiskFile, start: int, size: int) -> bool:
            return not size or leaves.has_content(existing, files[start])

        def write_missing(writer: OutputWriter, content: ContentFile) -> ExportResult:
            lacking = [files[start] for start in writer.differing_offsets]
            if lacking and content.is_tree and not outline.is_cached:
                # A renamed file would save its download.
                leftovers = (self._path.joinpath(*parts) for parts in writer.list_leftovers())
                leaves.find_renamed(lacking, leftovers)
            output = ComparedOutput(
                outline=outline,
                content=content,
                writer=writer,
                leaves=leaves,
                lacking=lacking,
                needed_bytes=sum(map(leaves.measure_data, lacking)),
                token=token,
                compared_at=compared_at,
                suspects_cache=suspects_cache,
            )
            self._make_room(output)
            return self._write(output)

        content = ContentFile.from_fetch(outline.result, BytesFile(outline.listing))
        content = dataclasses.replace(content, listing=listing, has_content=has_content)
        if outline.is_inner_file:
            content = dataclasses.replace(content, content_id=_identify_inner_file(outline))
        with self._detect_replaced_name(outline):
            yield OpenContent(outline.result, content, write_missing)

    @contextmanager
    def _detect_replaced_name(self, outline: Outline) -> Iterator[None]:
        try:
            yield
        except DirectoryMoved:
            raise  # What is at the path now has to pass every check.
        except (Conflict, NodeUnreachable, NotFound) as error:
            if not self._is_replaced(outline):
                raise
            self._has_tried_fetch = False  # The new version has its own size and holders.
            raise Setback("the name has been replaced") from error

    def _is_replaced(self, outline: Outline) -> bool:
        with suppress(NodeUnreachable, TimedOut):  # The caller's error says more.
            return self.call.resolve().blob_id != outline.result.blob_id
        return False

    def add_totals(self, result: ExportResult) -> ExportResult:
        self._fetcher.add_sources(result.sources)
        sources = tuple(self._fetcher.sources.values())
        download = FetchResult(result.size, 0, result.digest, sources, content_size=result.size)
        changes = self._changes_before_removal
        totals = ExportResult.from_download(
            download, result.path, changes or (), verbose=self._request.verbose
        )
        fields = ["sources", "network_bytes", "wire_bytes", "resumed_bytes"]
        if changes is not None:
            fields += ["added", "updated", "deleted", "changes"]
        return replace(result, **{field: getattr(totals, field) for field in fields})

    def _describe(self, output: ComparedOutput) -> Comparison:
        outline, needed_bytes = output.outline, output.needed_bytes
        free_bytes = measure_free_bytes(self._directory)
        fits = needed_bytes <= free_bytes
        competes_for_space = outline.shares_disk and outline.store_bytes + needed_bytes > free_bytes
        has_room = outline.has_room and not competes_for_space
        # Finding the useful pieces reads the output, and matters only in this case.
        may_assemble_whole = fits and outline.is_whole and not (has_room or outline.is_spread)
        return Comparison(
            has_differing_data=bool(output.lacking),
            fits=fits,
            is_selection=not outline.is_whole,
            selected_fraction=outline.selected_fraction,
            is_inner_file=outline.is_inner_file,
            is_spread=outline.is_spread,
            is_cached=outline.is_cached,
            cache_shares_disk=outline.shares_disk,
            cache_has_room=has_room,
            has_useful_pieces=may_assemble_whole and _has_useful_pieces(output),
            has_tried_fetch=self._has_tried_fetch,
        )

    # Making room

    def _make_room(self, output: ComparedOutput) -> None:
        """Try the remedies for a full disk, mildest first. Raise `Setback` if one frees space."""
        if not output.needed_bytes:
            return
        wanted_bytes = output.needed_bytes + SPACE_MARGIN_BYTES
        if self._evict(output.outline, wanted_bytes, before_removal=False):
            raise Setback("cached content has been evicted")
        if not self._request.remove_first or self._changes_before_removal is not None:
            return
        # Cached versions that are linked to the old files would keep their space.
        if self._evict(output.outline, wanted_bytes, before_removal=True):
            raise Setback("the exported versions have been evicted")
        missing_bytes = wanted_bytes - measure_free_bytes(self._directory)
        if missing_bytes <= 0:
            return
        old_files = output.writer.find_old_files()
        if old_files.measure_freed_bytes() < missing_bytes:
            return
        log_step(self._request, "REMOVE_OLD_FILES", "only one version fits")
        self._changes_before_removal = output.writer.changes
        umask = self._request.umask | _find_withheld_permissions(output.lacking)
        self.call = replace(self.call, request=replace(self._request, umask=umask))
        old_files.remove()
        raise OldFilesRemoved

    def _evict(self, outline: Outline, wanted_bytes: int, *, before_removal: bool) -> bool:
        """Evict unless `wanted_bytes` are free. Return whether `outline` may have lost a piece."""
        free_bytes = measure_free_bytes(self._directory)
        if free_bytes >= wanted_bytes:
            return False
        log_step(self._request, "EVICT", "the disk is short of space")
        size_bytes = wanted_bytes if outline.shares_disk else 0
        self._client.send(ReclaimRequest(outline.task, size_bytes, before_removal=before_removal))
        return measure_free_bytes(self._directory) - free_bytes >= outline.blob.piece_size

    # Writing

    def _write(self, output: ComparedOutput) -> ExportResult:
        """Write the files that differ. Raises `Setback` if another route may succeed."""
        plan = choose_source(self._request, self._facts, self._describe(output))
        log_step(self._request, plan.route.name, plan.reason)
        if plan.route is Route.REFUSE:
            raise NoSpace(f"cannot write to {self._path}: not enough disk space")
        if plan.route is Route.ASSEMBLE:
            return self._assemble_files(output)
        self._has_tried_fetch, supplied_count = True, 0
        if plan.route is Route.SUPPLY_AND_FETCH:
            try:
                supplied_count = self._supply_pieces(output)
            except (NoSpace, NodeUnreachable, NotFound) as error:
                raise Setback("the node has not taken the output's pieces") from error
        try:
            return self._write_from_cache(output, may_move=not supplied_count)
        except NoSpace as error:
            raise Setback("the files that differ may fit alone") from error
        except CorruptCopy:
            self._has_tried_fetch = False
            raise

    def _supply_pieces(self, output: ComparedOutput) -> int:
        """Give the node the pieces that it lacks and the output has, and return their number."""
        outline, leaves = output.outline, output.leaves
        pieces = outline.list_uncached_pieces()
        piece_size = outline.blob.piece_size
        batch_size = max(1, SUPPLY_BATCH_BYTES // max(piece_size, CHUNK_BYTES))
        supplied_count = 0
        with closing(open_memory_file()) as file:
            for first in range(0, len(pieces), batch_size):
                if self.call.on_progress is not None:
                    self.call.on_progress(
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
                    supplied_count += len(found)
        return supplied_count

    def _write_from_cache(self, output: ComparedOutput, *, may_move: bool) -> ExportResult:
        """Have the node complete its copy, and take the files that differ from there."""
        outline = output.outline
        fetch = self._build_fetch_request(output, may_move=may_move)
        with ExitStack() as stack:
            fetched = fetch_content(self.call, fetch, stack)
            result = fetched.result
            self._fetcher.add_sources(result.sources)
            output.writer.check_not_moved()
            # The next attempt finds the content cached, so this can repeat an export only once.
            if not outline.is_cached and _is_outdated(output):
                self._has_tried_fetch = False
                raise Setback("a file that we keep has changed during the download")
            if outline.is_inner_file:
                stack.close()  # The node need not verify the rest of the directory.
                cached = dataclasses.replace(output, outline=replace(outline, is_cached=True))
                return self._assemble_files(cached)
            content = dataclasses.replace(
                ContentFile.from_fetch(result, fetched.file),
                wait_until_verified=fetched.wait_until_verified,
                checker=OutputChecker(result),
                known=output.content.known,
                moved_offsets={file.start: file.blob_offset for file in output.lacking},
            )
            with detect_corrupt_copy(result):
                method = output.writer.write(content, link=result.may_link)
        return self._describe_export(output, method, result.warnings)

    def _build_fetch_request(self, output: ComparedOutput, *, may_move: bool) -> FetchRequest:
        outline, path = output.outline, str(self._path)
        # The offsets in the outline are true only of its version.
        request = replace(
            self._request,
            task=replace(outline.task, digest=self._request.task.digest),
            link=self._request.link and outline.is_whole,
        )
        can_move = may_move and not outline.is_inner_file
        fetch = build_fetch_request(request, find_plain_device(path) if can_move else None)
        if outline.is_whole:  # The node expects all files to be written, unless they exist.
            kept_bytes = outline.result.content_size - sum(f.entry.size for f in output.lacking)
            fetch = replace(describe_disk(fetch, path), existing_bytes=kept_bytes)
        return replace(fetch, defer_verification=not output.suspects_cache)

    def _assemble_files(self, output: ComparedOutput) -> ExportResult:
        """Collect the files that differ in a sparse scratch file, and write them from there."""
        outline, writer = output.outline, output.writer
        if not writer.has_new_files:
            if outline.required_digest:
                with closing(OsDisk().open(self._path, "read")) as existing:
                    check_digest(existing, outline.required_digest)
            return self._describe_export(output, writer.write(output.content))
        with open_scratch_file_near(OsDisk(), self._path, output.token) as scratch:
            assert isinstance(scratch, OsFile)
            scratch.truncate(outline.result.size)
            if outline.is_spread:
                ranges = _copy_renamed_files(output.lacking, scratch)
            elif self._facts.has_files and not outline.is_cached:
                ranges = _copy_present_leaves(outline, output.leaves, output.lacking, scratch)
            else:
                ranges = list_ranges(output.lacking)
            self._fetcher.copy_ranges(outline, ranges, scratch, may_evict=self._facts.has_files)
            writer.check_not_moved()
            content = dataclasses.replace(output.content, file=scratch, is_temporary=True)
            method = writer.write(content)
        if content.known is not None and not content.is_tree:
            # The file was a hard link to the scratch file, whose removal has changed its ctime.
            name = os.fsencode(self._path.name)
            content.known.update_ctimes([name], lambda _: OsDisk().stat(self._path))
        return self._describe_export(output, method)

    def _describe_export(
        self, output: ComparedOutput, method: CopyMethod, warnings: Iterable[str] = ()
    ) -> ExportResult:
        result, writer = output.outline.result, output.writer
        new_warnings = [warning for warning in warnings if warning not in result.warnings]
        new_warnings += writer.list_warnings()
        return describe_export(self._request, result, writer.changes, new_warnings, method)


def _identify_inner_file(outline: Outline) -> bytes:
    """Return an id for the stat cache. That of a large file stays the same in other versions."""
    if outline.result.segment_keys:
        [(_, _, key)] = outline.result.segment_keys
        return key
    return f"{outline.result.blob_id}@{outline.blob_offsets[0]}".encode()


def _is_outdated(output: ComparedOutput) -> bool:
    """Return whether the comparison is old, and a file with data that we keep has changed since."""
    if time.time() - output.compared_at <= MAX_COMPARISON_AGE_S:
        return False
    lacking_starts = {file.start for file in output.lacking}
    kept = (file for file in output.leaves.files if file.start not in lacking_starts)
    try:
        return any(file.path.lstat().st_ctime > output.compared_at for file in kept)
    except failed_call():
        return True


def _find_withheld_permissions(files: Iterable[SelectedFile]) -> int:
    """Return the permissions that the user has taken from others on one of the old `files`.

    A new file would have taken its mode from the old one, and must not be open to more users.
    """
    withheld = 0
    for file in files:
        status = find_status(file.path)
        if status is not None:
            withheld |= 0o066 & ~status.st_mode & ~get_mask(file.entry)
    return withheld


def _has_useful_pieces(output: ComparedOutput) -> bool:
    """Return whether the output has `MIN_SAVED_FRACTION` of the pieces that the cache lacks."""
    outline, leaves, lacking = output.outline, output.leaves, output.lacking
    uncached = outline.list_uncached_pieces()
    leaves_per_piece = outline.blob.piece_size // outline.blob.leaf_size
    doubtful = {leaf // leaves_per_piece for file in lacking for leaf in leaves.list_leaves(file)}
    saved_count = len(set(uncached) - doubtful)
    min_count = max(1, MIN_SAVED_FRACTION * len(uncached))
    for index in sorted(doubtful.intersection(uncached)):
        if saved_count >= min_count:
            break
        saved_count += leaves.read_piece(index) is not None
    return saved_count >= min_count


def _copy_renamed_files(files: Iterable[SelectedFile], scratch: DiskFile) -> Iterator[CopyRange]:
    """Write those of `files` that the output has under other names, and yield the others."""
    for file in files:
        if not try_copy_source(file, scratch):
            yield from list_ranges([file])


def _copy_present_leaves(
    outline: Outline, leaves: OutputLeaves, files: Iterable[SelectedFile], scratch: DiskFile
) -> Iterator[CopyRange]:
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
                yield CopyRange(begin, end - begin, offset)
            else:
                part = memoryview(data)[begin - leaf_start : end - leaf_start]
                write_sparse(scratch.write_at, offset, part)
