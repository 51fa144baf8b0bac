"""`import --spread`: import each file of a directory as an entry, on machines that have room.

We choose the machines (`import_.spread_plan`), and the node moves each file there as soon as it has
published it (`node.names.handover`). Nothing else is recorded, so running it again resumes.
"""

import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter
from pathlib import PurePath

from msgspec.structs import replace

from gossipcache.client.commands.batches import (
    MAX_BATCH_BYTES,
    MAX_CONCURRENT_REQUESTS,
    import_files,
    pack_batches,
    run_concurrently,
)
from gossipcache.client.commands.folder_listing import omit_unreachable, probe_holders
from gossipcache.client.commands.import_.sources import ImportSource
from gossipcache.client.commands.import_.spread_plan import plan_spread
from gossipcache.client.commands.spread.files import (
    ImportedFiles,
    SpreadFile,
    list_empty_directories,
    list_files,
)
from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.caller_errors import convert_os_error, mark_errors
from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    PartialFailure,
    SourceChanged,
    TimedOut,
    UsageError,
    from_code,
)
from gossipcache.files.scan import ScannedTree, check_readable, scan_tree
from gossipcache.model.hints import LONGER_TIMEOUT_HINT, format_command
from gossipcache.model.path_filter import PathFilter
from gossipcache.model.results import (
    ClusterEntry,
    ImportResult,
    Progress,
    ProgressCallback,
    SpreadSummary,
)
from gossipcache.model.units import format_truncated_list
from gossipcache.requests import (
    MAX_BATCHED_FILE_BYTES,
    ImportRequest,
    MachinesRequest,
)
from gossipcache.system.disk import OsDisk

Outcome = ImportResult | GossipcacheError


def import_spread(
    client: ControlClient,
    request: ImportRequest,
    on_progress: ProgressCallback | None,
    path_filter: PathFilter,
) -> ImportResult:
    """Import the files below `request.path` under the folder `request.cid`.

    Raises:
        UsageError: The path is no directory, or has a symlink or no file.
        NotPermitted: A file cannot be read. Nothing has been imported then.
        NoSpace: The cluster has no room. Nothing has been imported then.
        PartialFailure: Some files have failed. If none was imported, their error is raised instead.
    """
    started_at = time.monotonic()
    _check_request(request)
    assert request.path is not None
    folder = f"{request.cid}".rstrip("/") + "/"
    imported_files = ImportedFiles(client.home, request.path, is_trusted=not request.checksum)
    tree = _scan(request, path_filter)
    # The deadline of the client covers all files together.
    files = list_files(tree, folder, replace(request, spread=False, timeout_s=None))
    entries = _list_entries(client, folder, request.tag)
    due = [file for file in files if not imported_files.is_current(file, entries.get(file.name))]
    _check_readable(request.path, due)
    run = _SpreadRun(client, imported_files, mark_errors(on_progress))
    try:
        outcomes = run.import_all(due, entries)
    finally:
        imported_files.save()
    results = _require_success(folder, due, outcomes)
    unchanged = [entries[file.name] for file in files if file.name not in outcomes]
    summary = SpreadSummary(
        files=len(files),
        imported_files=sum(_has_changed(result, entries.get(result.name)) for result in results),
        leftover_names=_find_leftovers(entries, files, folder, path_filter),
    )
    warnings = [warning for result in results for warning in result.warnings]
    warnings += _warn_about_omissions(request, tree, path_filter, results)
    return ImportResult(
        name=folder,
        tag=request.tag,
        entry_id="",
        size=sum(file.size for file in files),
        digest="",
        piece_size=0,
        pieces=0,
        publisher="",
        # A file that was skipped is in the listing, and so on at least one scheduler.
        record_copies=min((result.record_copies for result in results), default=1),
        already_present=not summary.imported_files,
        seconds=time.monotonic() - started_at,
        skipped=tuple(tree.skipped),
        warnings=tuple(dict.fromkeys(warnings)),
        copies=min([*(item.copies for item in results), *(item.copies for item in unchanged)]),
        spread=summary,
    )


def _has_changed(result: ImportResult, before: ClusterEntry | None) -> bool:
    """Return whether an import has stored new content, or a copy that was missing."""
    if not result.already_present:
        return True
    if before is None or not result.size:  # An empty file is readable without a copy.
        return False
    return result.copies > before.copies


def _warn_about_omissions(
    request: ImportRequest,
    tree: ScannedTree,
    path_filter: PathFilter,
    results: Sequence[ImportResult],
) -> Iterator[str]:
    lasting = [result.name for result in results if result.expires_at is None]
    if request.ttl_s is not None and lasting:
        names = format_truncated_list(lasting)
        yield f"{names} will not expire, because an earlier import had no TTL"
    empty = list_empty_directories(tree)
    if empty and not path_filter.has_patterns:  # The user's patterns may have emptied them.
        yield f"skipped {format_truncated_list(empty)}: an empty directory cannot be spread"


def _check_request(request: ImportRequest) -> None:
    if not ImportSource.from_path(str(request.path)).is_directory:
        raise UsageError(
            f"cannot spread {request.path}: it is not a directory",
            "pass the directory that contains the files, or omit `spread`",
        )
    conflicting = {
        "by_digest": request.cid is None,
        "if_digest": request.if_digest is not None,
        "link": request.link,
        "no_wait": request.no_wait,
        "pin": request.pin,
    }
    for option, is_set in conflicting.items():
        if is_set:
            raise UsageError(
                f"cannot spread {request.path}: its options conflict",
                f"omit `{option}` or `spread`",
            )


def _scan(request: ImportRequest, path_filter: PathFilter) -> ScannedTree:
    assert request.path is not None
    try:
        return scan_tree(
            OsDisk(), request.path, follow_links=request.follow_links, path_filter=path_filter
        )
    except OSError as error:
        raise convert_os_error(error) from error


def _check_readable(directory: PurePath, files: Iterable[SpreadFile]) -> None:
    """Raise `NotPermitted` now, because later we would take it for a refusal of all names."""
    entries = {file.scanned.entry.path: file.scanned for file in files}
    try:
        check_readable(OsDisk(), directory, ScannedTree(entries=entries))
    except OSError as error:
        raise convert_os_error(error) from error


def _list_entries(client: ControlClient, folder: str, tag: str) -> dict[str, ClusterEntry]:
    """Return the entries in `folder`, with their reachable holders.

    Raises `Conflict` if an entry would hide the folder; see `find_target`.
    """
    name = folder.removesuffix("/")
    listed = [entry for entry in client.list_cluster_tasks(name).entries if entry.tag == tag]
    for entry in listed:
        if entry.name == name and entry.kind == "tree":
            raise _make_hidden_error(folder, entry, "was imported as one directory")
        if entry.name == folder and entry.size:
            raise _make_hidden_error(folder, entry, "is the name of an entry")
    entries = [entry for entry in listed if entry.name.startswith(folder)]
    if not entries:
        return {}
    probe = probe_holders(client, entries)
    return {entry.name: omit_unreachable(entry, probe) for entry in entries}


def _make_hidden_error(folder: str, entry: ClusterEntry, cause: str) -> Conflict:
    return Conflict(
        f"cannot spread files under {folder!r}: {entry.name!r} {cause}",
        f"choose another name, or run {format_command('delete', entry.name, tag=entry.tag)} first",
    )


def _find_leftovers(
    entries: Iterable[str], files: Sequence[SpreadFile], folder: str, path_filter: PathFilter
) -> tuple[str, ...]:
    """Return the names that have no file. Those that `path_filter` leaves out were not scanned."""
    current = {file.name for file in files}
    absent = (name for name in entries if name not in current)
    return tuple(
        name
        for name in absent
        if path_filter.is_selected(name.removeprefix(folder), is_directory=False)
    )


@dataclass
class _SpreadRun:
    """The import of the files that are not up to date."""

    client: ControlClient
    imported_files: ImportedFiles
    on_progress: ProgressCallback | None

    def __post_init__(self) -> None:
        self._finished = deque[list[tuple[SpreadFile, Outcome]]]()
        """The batches that other threads have finished, and that we have not recorded yet."""
        self._outcomes: dict[str, Outcome] = {}
        self._stable_names: set[str] = set()
        self._done_bytes = self._total_bytes = 0
        self._is_hopeless = False

    def import_all(
        self, files: Sequence[SpreadFile], entries: Mapping[str, ClusterEntry]
    ) -> dict[str, Outcome]:
        """Return the outcomes by name. The files that we have not started on have none."""
        if not files:
            return {}
        template, sizes = files[0].request, {file.name: file.size for file in files}
        machines = self.client.send(MachinesRequest())
        plan = plan_spread(sizes, template.tag, template.copies or 1, entries, machines)
        self._total_bytes = sum(sizes.values())
        # Leave half of the room to the overhead of the store, and to other programs.
        transit_bytes = plan.transit_bytes // 2
        batch_bytes = min(MAX_BATCH_BYTES, transit_bytes // MAX_CONCURRENT_REQUESTS)
        largest_bytes = max(1, batch_bytes, *sizes.values())
        concurrency = max(1, min(transit_bytes // largest_bytes, MAX_CONCURRENT_REQUESTS))

        def build_request(file: SpreadFile) -> ImportRequest:
            # A replacement cannot be part of a batch request.
            must_replace = template.replace and file.name in entries
            return replace(file.request, holders=plan.holders[file.name], replace=must_replace)

        def import_batch(batch: list[SpreadFile]) -> None:
            self._stable_names.update(
                file.name for file in batch if self.imported_files.can_remember(file)
            )
            requests = list(map(build_request, batch))
            outcomes = import_files(self.client, requests, has_all_options=True)
            self._finished.append(list(zip(batch, outcomes, strict=True)))

        batches = _group_files(files, batch_bytes)
        if transit_bytes < largest_bytes:  # Our share would leave no room for the others to pass.
            passing = [file for file in files if file.name not in plan.local_names]
            staying = [file for file in files if file.name in plan.local_names]
            batches = chain(_group_files(passing, batch_bytes), _group_files(staying, batch_bytes))
        try:
            due = self._record_between(batches)
            run_concurrently(self.client, import_batch, due, limit=concurrency)
        finally:
            self._record_finished()
        self._report_progress()
        return self._outcomes

    def _record_between(self, batches: Iterable[list[SpreadFile]]) -> Iterator[list[SpreadFile]]:
        """Yield `batches`, and meanwhile report the finished ones in the caller's thread."""
        for batch in batches:
            self._record_finished()
            self._report_progress()
            if self._is_hopeless:
                return
            yield batch

    def _record_finished(self) -> None:
        while self._finished:
            batch = self._finished.popleft()
            self._outcomes |= {file.name: outcome for file, outcome in batch}
            self._done_bytes += sum(file.size for file, _ in batch)
            for file, outcome in batch:
                if isinstance(outcome, ImportResult) and file.name in self._stable_names:
                    self.imported_files.add(file, outcome)
            if all(_affects_other_files(outcome) for _, outcome in batch):
                self._is_hopeless = True

    def _report_progress(self) -> None:
        if self.on_progress is not None:
            self.on_progress(Progress("import", self._done_bytes, self._total_bytes))


def _affects_other_files(outcome: Outcome) -> bool:
    """Return whether an import has failed for a cause that is not particular to its file."""
    return not isinstance(outcome, ImportResult | Conflict | SourceChanged | UsageError)


def _group_files(files: Sequence[SpreadFile], limit_bytes: int) -> Iterator[list[SpreadFile]]:
    """Yield each large file alone, and then the small ones in batches of up to `limit_bytes`."""
    yield from ([file] for file in files if file.size > MAX_BATCHED_FILE_BYTES)
    small_files = (file for file in files if file.size <= MAX_BATCHED_FILE_BYTES)
    yield from pack_batches(small_files, attrgetter("size"), limit_bytes)


def _require_success(
    folder: str, files: Sequence[SpreadFile], outcomes: Mapping[str, Outcome]
) -> list[ImportResult]:
    results = [outcome for outcome in outcomes.values() if isinstance(outcome, ImportResult)]
    if len(results) == len(files):
        return results
    failures = {
        name: outcome for name, outcome in outcomes.items() if isinstance(outcome, GossipcacheError)
    }
    cause = next(iter(failures.values()), TimedOut("no time is left", LONGER_TIMEOUT_HINT))
    count = len(files) - len(results)
    message = f"cannot import {count} of the files of {folder!r}: {cause.message}"
    if all(result.already_present for result in results):
        raise from_code(cause.code, message, cause.hint)
    raise PartialFailure(message, f"{cause.hint}; the same command resumes", failures=failures)
