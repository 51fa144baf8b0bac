"""Import a directory, reading only the files that have changed since its last import."""

import heapq
import os
import time
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass

from msgspec.structs import replace

from gossipcache.client.commands.import_.space_advice import advise_for_directory
from gossipcache.client.commands.import_.spread import check_spread_options, send_spread
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    BaseUnusable,
    Conflict,
    LinkRefused,
    NoSpace,
    NotPermitted,
    SourceChanged,
    advise_option,
    from_os_error,
    make_source_changed_error,
)
from gossipcache.files.scan import (
    ScannedEntry,
    ScannedTree,
    check_readable,
    format_exclusions,
    scan_tree,
    serialize_tree,
)
from gossipcache.files.source_files import open_source_file
from gossipcache.files.stat_cache import (
    CachedFile,
    FileStamp,
    StatCache,
    find_unchanged,
    is_settled,
)
from gossipcache.files.stat_cache_files import StatCacheFile
from gossipcache.model.ids import check_not_folder_name
from gossipcache.model.path_filter import PathFilter
from gossipcache.model.results import ImportResult, Progress, ProgressCallback
from gossipcache.protocol.blob import LARGE_FILE_BYTES, MAX_SEGMENTS
from gossipcache.protocol.listing import DirectoryEntry, FileEntry
from gossipcache.protocol.tree_stream import PASSED, UNCHANGED
from gossipcache.requests import ImportRequest
from gossipcache.system.disk import OsDisk, OsFile
from gossipcache.system.filesystem import Buffer, DiskFile, decode_path
from gossipcache.system.mapped_writes import may_have_mapped_writer
from gossipcache.system.os_errors import failed_call
from gossipcache.system.thread_call import ThreadCall

LFS_WARNING = (
    "a Git LFS clone has its large files twice, and every machine downloads both;"
    " to avoid that, import it with `exclude='.git'`"
)


def import_tree(
    client: ControlClient,
    request: ImportRequest,
    path_filter: PathFilter,
    on_progress: ProgressCallback | None,
) -> ImportResult:
    """Import the directory at `request.path`, and remember the state of its files."""
    if request.spread and isinstance(request.cid, str) and request.cid.endswith("/"):
        request = replace(request, cid=request.cid[:-1])  # As when it created a folder.
    assert request.path is not None
    check_not_folder_name(str(request.cid))  # The node would refuse it only after the upload.
    root = request.path
    if request.spread:
        check_spread_options(request)
    started_ns = time.time_ns()
    tree, is_guarded = ScannedTree(), False
    try:
        tree = scan_tree(
            OsDisk(),
            root,
            follow_links=request.follow_links,
            path_filter=path_filter,
            times=request.times,
        )
        # An empty directory may be the mount point of a missing volume. As a new version, it would
        # empty every output that follows the name with `delete`.
        is_unconditional = request.if_digest is None and request.if_version is None
        is_guarded = request.replace and is_unconditional and _is_empty(tree)
        if is_guarded:
            request = replace(request, replace=False)
        if request.spread and tree.draft_listing.content_size:
            result = send_spread(client, request, tree, started_ns, on_progress)
        else:  # Without data, there is nothing to spread.
            request = replace(request, spread=False)
            result = _send_plain(client, request, tree, started_ns, on_progress)
    except Conflict as error:
        if not is_guarded:
            raise
        refusal = Conflict(
            f"cannot replace a name with {root}: the directory has no files",
            "check that its disk is mounted",
        )
        advice = "to publish it anyway, give the name's current digest with `if_digest=...`"
        raise advise_option(refusal, f"{refusal.hint}; {advice}") from error
    except SourceChanged as error:
        exclusions = format_exclusions(_find_changed(tree.entries.values()))
        advise_option(error, f"{error.hint}, or add {exclusions}")
        raise
    except NoSpace as error:
        if request.spread:
            raise
        sizes = {decode_path(entry.path): entry.size for entry in tree.draft_listing.files()}
        linkable_bytes = sum(sizes[decode_path(path)] for path in _choose_large_files(tree))
        advise_for_directory(error, client, request, sizes, linkable_bytes)
        raise
    except NotPermitted:
        check_readable(OsDisk(), root, tree)  # If a file is the cause, name all of them.
        raise
    except failed_call() as error:
        raise from_os_error(error) from error
    warnings = (*result.warnings, *tree.iter_warnings())
    if _has_lfs_objects(tree):
        warnings += (LFS_WARNING,)
    return replace(result, skipped=tuple(tree.skipped), warnings=warnings)


def _send_plain(
    client: ControlClient,
    request: ImportRequest,
    tree: ScannedTree,
    started_ns: int,
    on_progress: ProgressCallback | None,
) -> ImportResult:
    """Import a directory as one blob. Its scan began at the Unix time `started_ns`."""
    assert request.path is not None
    cache_file = StatCacheFile(client.home, "import", request.path)
    result, mapped = _send_with_fallbacks(client, request, tree, cache_file, on_progress)
    files = (
        (path, CachedFile(FileStamp.from_stat(found.file_stat)))
        for path, found in tree.entries.items()
        if found.file_stat.kind == "file"
        and is_settled(found.file_stat, started_ns)
        and path not in mapped
    )
    base = f"{result.entry_id}/{result.digest}".encode()
    cache_file.save_packed(StatCache(base=base, has_checked_writers=True), files)
    if request.link and result.method != "link":
        result = replace(result, copied_bytes=result.size)
    return result


@dataclass(frozen=True)
class _Base:
    """The previous import of a directory.

    Attributes:
        name: See `ImportRequest.base`.
        marks: For each entry of the scan, `UNCHANGED` or no bytes. Empty without a base.
    """

    name: str = ""
    marks: Sequence[bytes] = ()


def _compare_with_base(tree: ScannedTree, cache_file: StatCacheFile) -> _Base:
    cache, files = cache_file.load_packed()
    if not cache.has_checked_writers:
        return _Base()
    marks = [
        UNCHANGED if find_unchanged(files, found.entry.path, found.file_stat) else b""
        for found in tree.entries.values()
    ]
    return _Base(cache.base.decode(), marks)


def _send_with_fallbacks(
    client: ControlClient,
    request: ImportRequest,
    tree: ScannedTree,
    cache_file: StatCacheFile,
    on_progress: ProgressCallback | None,
) -> tuple[ImportResult, set[bytes]]:
    """Call `_send_tree`, and do without each shortcut that the node refuses."""
    base = _Base() if request.checksum else _compare_with_base(tree, cache_file)
    large_paths = _choose_large_files(tree)
    while True:
        try:
            return _send_tree(client, request, tree, base, large_paths, on_progress)
        except BaseUnusable:
            if not base.name:
                raise
            base = _Base()
        except LinkRefused:  # The node belongs to another user, or is short of descriptors.
            if not large_paths:
                raise
            large_paths = []


def _has_lfs_objects(tree: ScannedTree) -> bool:
    paths = (path for path in tree.entries if b"/.git/lfs/objects/" in b"/" + path)
    return any(tree.entries[path].file_stat.kind == "file" for path in paths)


def _is_empty(tree: ScannedTree) -> bool:
    return all(isinstance(found.entry, DirectoryEntry) for found in tree.entries.values())


def _find_changed(entries: Iterable[ScannedEntry]) -> list[bytes]:
    """Return the paths of those `entries` that have changed since the scan."""
    disk, changed = OsDisk(), []
    for found in entries:
        old, new = found.file_stat, disk.stat(found.path)
        # We ignore the ctime, because our own link changes it.
        if new is None or (new.size, new.mtime_ns) != (old.size, old.mtime_ns):
            changed.append(found.entry.path)
    return changed


def _send_tree(
    client: ControlClient,
    request: ImportRequest,
    tree: ScannedTree,
    base: _Base,
    large_paths: list[bytes],
    on_progress: ProgressCallback | None,
) -> tuple[ImportResult, set[bytes]]:
    """Return the result, and the files that may change after the read without a new stamp."""
    disk, mapped = OsDisk(), set[bytes]()
    marks = list(base.marks) or [b""] * len(tree.entries)
    total_bytes, passed, large = 0, [], set(large_paths)
    for position, entry in enumerate(tree.draft_listing.entries):
        if isinstance(entry, FileEntry) and not marks[position]:
            total_bytes += entry.size
            if entry.path in large:
                marks[position] = PASSED
                passed.append(tree.entries[entry.path])

    def look_for_writer(found: ScannedEntry, file: DiskFile) -> None:
        if may_have_mapped_writer(file, found.file_stat):
            mapped.add(found.entry.path)

    def serialize() -> Iterator[Buffer]:
        yield from serialize_tree(disk, tree, marks, look_for_writer)
        # The node notices only the changes that follow its first look at a descriptor.
        changed = _find_changed(passed)
        if changed:
            raise make_source_changed_error(tree.entries[changed[0]].path)

    with ExitStack() as stack:
        fds = []
        for found in passed:
            file = open_source_file(disk, found.path, found.file_stat)
            assert isinstance(file, OsFile)
            fds.append(stack.enter_context(closing(file)).fileno())
            look_for_writer(found, file)
        request = replace(
            request,
            is_tree=True,
            base=base.name,
        )
        parts = stack.enter_context(closing(_read_ahead(serialize())))
        if on_progress is None:
            return client.upload(request, parts, None, fds), mapped
        progress = _UploadProgress(on_progress, total_bytes)
        return client.upload(request, progress.count(parts), progress.relay, fds), mapped


@dataclass
class _UploadProgress:
    """Reports what we have sent, because we read the node's reports only after the last part."""

    report: ProgressCallback
    total_bytes: int
    sent_bytes: int = 0

    def count(self, parts: Iterable[Buffer]) -> Iterator[Buffer]:
        for part in parts:
            yield part
            self.sent_bytes += len(part)
            self._report_bytes(self.sent_bytes)

    def relay(self, event: Progress) -> None:
        # The node reports no total until it has read the stream, and then the passed files.
        if event.phase != "import" or event.total_bytes:
            self.report(event)
        elif event.done_bytes > self.sent_bytes:  # Otherwise the report is stale.
            self._report_bytes(event.done_bytes)

    def _report_bytes(self, done_bytes: int) -> None:
        # The count includes the listing, which the total does not.
        self.report(Progress("import", min(done_bytes, self.total_bytes), self.total_bytes))


def _choose_large_files(tree: ScannedTree) -> list[bytes]:
    """Return the paths of the files that get a segment, in listing order.

    Each will be open during the import, so they take at most a quarter of our descriptors.
    """
    count = min(MAX_SEGMENTS, os.sysconf("SC_OPEN_MAX") // 4)
    files = [entry for entry in tree.draft_listing.files() if entry.size >= LARGE_FILE_BYTES]
    largest = set(heapq.nlargest(count, files, key=lambda entry: entry.size))
    return [entry.path for entry in files if entry in largest]


def _read_ahead(parts: Iterator[Buffer]) -> Generator[Buffer]:
    """Yield `parts`, producing the next one in a thread while the caller sends the current one."""
    part = next(parts, None)
    while part is not None:
        with closing(ThreadCall(lambda: next(parts, None))) as upcoming:
            yield part
        part = upcoming.result()
