"""List the files of `import --spread`, and remember which of them the cluster has already."""

import time
from contextlib import closing
from pathlib import PurePath
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from gossipcache.errors import UsageError, advise_option
from gossipcache.files.scan import ScannedEntry, ScannedTree, format_exclusions
from gossipcache.files.stat_cache import CachedFile, StatCache, find_unchanged, is_settled
from gossipcache.files.stat_cache_files import StatCacheFile
from gossipcache.home.directory import Home
from gossipcache.model.ids import encode_task_name
from gossipcache.model.modes import derive_entry_mask, join_parent_masks, split_mask
from gossipcache.model.results import ClusterEntry, ImportResult
from gossipcache.model.units import format_truncated_list
from gossipcache.protocol.listing import DirectoryEntry, FileEntry, SymlinkEntry
from gossipcache.requests import ImportRequest
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import decode_path
from gossipcache.system.mapped_writes import may_have_mapped_writer

SAVE_INTERVAL_S = 10.0


class SpreadFile(NamedTuple):
    """A regular file, and the request that imports it."""

    name: str
    scanned: ScannedEntry
    request: ImportRequest

    @property
    def size(self) -> int:
        return self.scanned.file_stat.size


def list_files(tree: ScannedTree, folder: str, template: ImportRequest) -> list[SpreadFile]:
    """Return the files of `tree`, sorted by name. Raises `UsageError` if one cannot be an entry."""
    _check_no_symlinks(tree)
    files = []
    for path, scanned in sorted(tree.entries.items()):
        if isinstance(scanned.entry, FileEntry):
            name = folder + decode_path(path)
            _check_name(name, scanned)
            # An entry has no directories above it that would keep others out.
            mask = split_mask(derive_entry_mask(join_parent_masks(path, tree.directory_masks)))
            request = replace(template, path=scanned.path, cid=name, **mask)
            files.append(SpreadFile(name, scanned, request))
    if not files:
        raise UsageError(
            f"cannot spread {template.path}: the directory has no files",
            "check that its disk is mounted",
        )
    return files


def list_empty_directories(tree: ScannedTree) -> list[str]:
    """Return the paths of the directories in which the scan has selected nothing."""
    parents = {path.rpartition(b"/")[0] for path in tree.entries}
    childless = (tree.entries[path] for path in sorted(tree.entries.keys() - parents))
    return [str(found.path) for found in childless if isinstance(found.entry, DirectoryEntry)]


def _check_name(name: str, scanned: ScannedEntry) -> None:
    try:
        encode_task_name(name, "")
    except UsageError as error:
        raise UsageError(
            f"cannot spread {str(scanned.path)!r}: {error.message}", "rename or exclude the file"
        ) from error


def _check_no_symlinks(tree: ScannedTree) -> None:
    links = [path for path, found in tree.entries.items() if isinstance(found.entry, SymlinkEntry)]
    if not links:
        return
    names = format_truncated_list([str(tree.entries[path].path) for path in links])
    error = UsageError(f"cannot spread {names}: an entry cannot be a symlink", "remove them")
    raise advise_option(error, f"add `follow_links=True`, or {format_exclusions(links)}")


class ImportedFiles:
    """What earlier runs have imported from a directory. Losing it only costs time.

    Create it before the scan, so that it can tell which files were settled by then.
    """

    def __init__(self, home: Home, directory: PurePath, *, is_trusted: bool) -> None:
        self._file = StatCacheFile(home, "spread", directory)
        self._files = self._file.load().files if is_trusted else {}
        self._started_ns = time.time_ns()
        self._saved_at = time.monotonic()

    def is_current(self, file: SpreadFile, entry: ClusterEntry | None) -> bool:
        """Return whether importing `file` again would change nothing about its `entry`."""
        request = file.request
        if entry is None or entry.copies < (request.copies or 1) or request.ttl_s is not None:
            return False
        cached = find_unchanged(self._files, file.scanned.entry.path, file.scanned.file_stat)
        return cached is not None and cached.content_id == _identify(request, entry)

    def can_remember(self, file: SpreadFile) -> bool:
        """Return whether any later write will change the file's stamp. Ask before reading it."""
        found = file.scanned
        if not is_settled(found.file_stat, self._started_ns):
            return False
        try:
            with closing(OsDisk().open(found.path, "read")) as opened:
                return not may_have_mapped_writer(opened, found.file_stat)
        except OSError:  # The import reports the cause.
            return False

    def add(self, file: SpreadFile, result: ImportResult) -> None:
        cached = CachedFile.from_stat(file.scanned.file_stat, _identify(file.request, result))
        self._files[file.scanned.entry.path] = cached
        if time.monotonic() >= self._saved_at + SAVE_INTERVAL_S:  # We may be killed.
            self.save()

    def save(self) -> None:
        self._file.save(StatCache(self._files))
        self._saved_at = time.monotonic()


def _identify(request: ImportRequest, entry: ClusterEntry | ImportResult) -> bytes:
    """Return what tells apart two imports of a file that has not changed."""
    options = request.copies, request.ttl_s, request.times, request.private, request.denied_bits
    return msgspec.msgpack.encode([entry.entry_id, entry.digest, *options])
