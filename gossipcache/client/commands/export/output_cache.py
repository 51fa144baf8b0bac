"""Remember what an export has written, so that the next one need not read it."""

import os
import shlex
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from gossipcache.client.commands.export.delete_guard import DeleteGuard, locate_record, sample_files
from gossipcache.client.commands.export.setbacks import OldFilesRemoved
from gossipcache.errors import GossipcacheError
from gossipcache.files.known_files import KnownFiles
from gossipcache.files.leftovers import LeftoversRemain
from gossipcache.files.stat_cache import CachedFile, StatCache
from gossipcache.files.stat_cache_files import StatCacheFile
from gossipcache.home.directory import Home
from gossipcache.home.private_files import suggest_chown
from gossipcache.model.results import FetchResult
from gossipcache.requests import ExportRequest
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import decode_path, list_parent_paths, list_top_names
from gossipcache.system.os_errors import failed_call
from gossipcache.system.paths import is_dir


class OutputStatCache:
    """What we know about the files of the directory, or the single file, at `request.path`."""

    def __init__(self, home: Home, request: ExportRequest, *, is_tree: bool) -> None:
        self._request = request
        self._is_tree = is_tree
        self._name = os.fsencode(request.path.name)
        self._record_file = locate_record(home, request)
        self._cache_file = StatCacheFile(home, "export", request.path)
        self._cache = self._cache_file.load()
        self._saved = StatCache()
        self._is_recorded = False
        """Whether the record file has all that `_saved` knows."""
        self._read_error: OSError | None = None
        try:
            self._saved = self._record_file.load() if is_tree else StatCache()
        except failed_call() as error:
            self._read_error = error
        self._guard = DeleteGuard(request, self._saved)
        trusted = StatCache() if request.checksum else self._cache
        self.known = KnownFiles(trusted, time.time_ns, time.sleep)

    def has_blob(self, blob_id: str) -> bool:
        """Return whether a single file is known to have the content of a blob."""
        found = OsDisk().stat(self._request.path)
        return found is not None and self.known.find(self._name, found) == bytes.fromhex(blob_id)

    def record_foreign_paths(self) -> None:
        """Protect what the output holds, before the first new file makes it look related.

        The export may never get to `record_export`. This vouches for nothing. Raises
        `GossipcacheError` if the record is needed, and cannot be saved.
        """
        if not self._is_tree or self._guard.is_related:
            return
        top_names = list_top_names(self.known.paths)
        paths = {*self._saved.foreign_paths, *self._iter_foreign_paths(top_names)}
        if paths == set(self._saved.foreign_paths):
            return
        error = self._record(replace(self._saved, foreign_paths=tuple(sorted(paths))))
        # With `delete`, the paths have passed the guard, or the user has given them up.
        if error is None or self._request.delete:
            return
        may_have_record = bool(self._saved.cid or self._read_error)
        if self._guard.needs_record(paths, may_have_record=may_have_record):
            # As a `NoSpace`, it would be taken for a failure of the output's disk.
            path = self._request.path
            raise GossipcacheError(
                f"cannot record the other files in {path}: {error.filename}: {error.strerror}",
                suggest_chown(error.filename)
                or f"check that disk, or export to {shlex.quote(f'{path}/')} to write a directory"
                " inside it",
            ) from error

    def record_export(self, other_paths: Iterable[bytes] = ()) -> None:
        """Note that the directory holds the exported name; see `delete_guard`."""
        top_names = list_top_names(self.known.paths)
        record = replace(
            self._saved,
            sampled_files=sample_files(os.fsencode(self._request.path), self.known.paths),
            cid=self._request.task.cid,
            top_names=list_top_names([*top_names, *other_paths]),
            foreign_paths=tuple(sorted(set(self._iter_foreign_paths(top_names)))),
            written_names=self._guard.list_written_names(top_names),
        )
        self._record(record)

    def _iter_foreign_paths(self, top_names: Iterable[bytes]) -> Iterator[bytes]:
        parents = list_parent_paths(self.known.paths)
        return self._guard.iter_foreign_paths(set(top_names), set(parents))

    def _record(self, record: StatCache) -> OSError | None:
        # Do not leave this to `self.save`, whose sync can take long enough to be interrupted.
        if not self._is_tree:
            return None
        self._saved = record
        # A record that we could not read may protect more than ours, so it has to stay.
        error = self._read_error or self._record_file.save(record)
        self._is_recorded = error is None
        return error

    @contextmanager
    def record_outcome(self, content: FetchResult) -> Iterator[None]:
        """Record what the block leaves in the output, and add `content` to a `LeftoversRemain`."""
        try:
            yield
        except LeftoversRemain as error:
            if error.is_transient:  # A rerun can finish the export.
                self.record_export()
            error.content = content
            raise
        except OldFilesRemoved:
            if is_dir(self._request.path):  # What is left may look unrelated to a rerun.
                self.record_export(map(os.fsencode, os.listdir(self._request.path)))
            raise
        else:
            self.record_export()
        finally:
            self.save()  # Even after a failure, we need not read those files again.

    def save(self) -> None:
        """Sync the large files that we have got to know, and then save the cache."""
        output, saved = self._request.path, self._cache
        self.known.sync(OsDisk(), output if self._is_tree else output.parent)
        cache = self.known.build_cache()
        files = self._select_untouched(saved.files) | cache.files
        unsynced = cache.unsynced_files
        if saved.boot_id == cache.boot_id:
            unsynced = self._select_untouched(saved.unsynced_files) | unsynced
        has_files = files or unsynced or saved.files or saved.unsynced_files
        if (self._is_tree or has_files) and not self._read_error:  # The cache may be the record.
            record = StatCache() if self._is_recorded else self._saved
            self._cache_file.save(
                replace(record, files=files, unsynced_files=unsynced, boot_id=cache.boot_id)
            )

    def _select_untouched(self, files: dict[bytes, CachedFile]) -> dict[bytes, CachedFile]:
        """Return the files that the export's patterns leave out."""
        if not self._request.path_filter.has_patterns:
            return {}
        return {
            path: file
            for path, file in files.items()
            if not self._request.path_filter.is_selected(decode_path(path), is_directory=False)
        }
