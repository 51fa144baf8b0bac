"""Export a folder, in the versions that its listing names.

Each file appears atomically, but the folder does not. So we first check all that we can: the names,
what is in their way, and the files that the output has already. An export that fails after that
keeps the files that it has written, and the next one goes on from there.
"""

import os
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import PurePath

from msgspec.structs import replace

from gossipcache.client.commands.export.destination import (
    check_destination,
    is_regular_destination,
    is_stream,
)
from gossipcache.client.commands.export.turns import take_turn
from gossipcache.client.commands.folder_listing import Folder
from gossipcache.client.commands.folders.entry_exports import EntryExporter, EntryRequests, is_small
from gossipcache.client.commands.folders.known_outputs import KnownOutputs
from gossipcache.client.commands.folders.layout import (
    Layout,
    Member,
    derive_directory_masks,
    make_no_match_error,
    plan_layout,
)
from gossipcache.client.commands.folders.progress import FolderProgress
from gossipcache.client.commands.new_directories import make_directory
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import Conflict, UsageError, from_os_error
from gossipcache.files.reserved_names import is_reserved_name
from gossipcache.files.scratch import register_scratch
from gossipcache.model.folder_results import FolderExportResult
from gossipcache.model.results import (
    ChangeAction,
    DownloadSource,
    ExportResult,
    FileChange,
    ProgressCallback,
)
from gossipcache.model.units import format_truncated_list
from gossipcache.model.write_order import describe_entry, list_completion_flags, plan_stages
from gossipcache.requests import ExportRequest
from gossipcache.system.disk import OsDisk
from gossipcache.system.os_errors import failed_call, mark_errors
from gossipcache.system.paths import find_status, is_dir, is_present
lazy from gossipcache.client.commands.folders.stat import check_cached


def export_folder(
    client: ControlClient,
    folder: Folder,
    request: ExportRequest,
    on_progress: ProgressCallback | None = None,
    *,
    is_staged: bool = False,
) -> FolderExportResult:
    """Write the entries of `folder` below `request.path`. Raises the errors of `export`.

    With `is_staged`, no reader sees the output before it is complete. An interrupt aborts `client`.
    """
    started = time.monotonic()
    _check_options(folder, request)
    request = replace(request, overwrite=request.overwrite or request.remove_first)
    layout = plan_layout(folder, request.path_filter)
    if request.local:
        selected = tuple(member.entry for member in layout.members)
        check_cached(client, replace(folder, entries=selected))
    on_progress = mark_errors(on_progress)
    progress = FolderProgress("export", sum(member.entry.size for member in layout.members))
    try:
        with take_turn(client, request, on_progress):
            update = _FolderUpdate(client, folder, layout, request, progress, is_staged=is_staged)
            result = progress.run(client, update.run, on_progress)
    except failed_call() as error:
        raise from_os_error(error) from error
    return replace(result, seconds=time.monotonic() - started)


def _check_options(folder: Folder, request: ExportRequest) -> None:
    name = folder.task.display_name
    if request.delete:
        raise UsageError(
            f"cannot delete what {name} lacks: it is a folder, which may be half written",
            "use `overwrite=True` instead of `delete`, or export to a new directory",
        )
    if is_stream(str(request.path)):
        raise UsageError(
            f"cannot write {name} to stdout or another stream: it is a folder",
            "export it to a directory",
        )


class _FolderUpdate:
    """One export of a folder, during its turn."""

    def __init__(
        self,
        client: ControlClient,
        folder: Folder,
        layout: Layout,
        request: ExportRequest,
        progress: FolderProgress,
        *,
        is_staged: bool,
    ) -> None:
        self._client = client
        self._folder = folder
        self._layout = layout
        self._request = request
        self._progress = progress
        self._is_staged = is_staged
        self._root = request.path
        self._results: dict[Member, ExportResult] = {}

    def run(self) -> FolderExportResult:
        request, members = self._request, self._layout.members
        self._check_root()
        new_directories = [path for path in self._layout.directories if not self._has_dir(path)]
        present, missing = [], []
        for member in members:
            if self._has_member(member):
                present.append(member)
            else:
                missing.append(member)
        known = KnownOutputs(self._client.home, self._root)
        kept = set()
        if not (request.checksum or request.sync):
            kept = set(filter(known.is_up_to_date, present))
        if len(kept) < len(members):  # A flag may have to go while the others are written.
            flags = set(list_completion_flags(member.entry for member in members))
            kept = {member for member in kept if member.entry not in flags}
        for member in kept:
            self._add_result(member, _describe_file(member, action=None))
        outdated = [member for member in present if member not in kept]
        try:
            if not request.overwrite:  # This finds the conflicts before any file is added.
                self._export(outdated, EntryExporter.export_unordered)
                outdated = []
            self._write(outdated, missing, new_directories)
        finally:
            if not (request.dry_run or request.sync):
                known.record([item for item in self._results.keys() - kept if is_small(item.entry)])
        if members and not self._results:
            raise make_no_match_error(self._folder)
        return self._sum_results(new_directories)

    def _check_root(self) -> None:
        root = self._root
        if is_dir(root):
            return
        if is_present(root, follow_symlinks=False):
            raise _make_obstacle_error(root, "a directory")
        if is_present(root.parent) or not self._request.create_parents:
            check_destination(str(root), overwrite=True)

    def _has_dir(self, path: str) -> bool:
        """Return whether a directory exists. Raises `Conflict` for anything else, even a link."""
        status = find_status(self._root / path, follow_symlinks=False)
        if status is not None and not stat.S_ISDIR(status.st_mode):
            raise _make_obstacle_error(self._root / path, "a directory")
        return status is not None

    def _has_member(self, member: Member) -> bool:
        """Like `_has_dir`. The driver replaces a symlink to a file, but would follow any other."""
        if member.entry.kind == "tree":
            return self._has_dir(member.path)
        path = self._root / member.path
        if not is_present(path, follow_symlinks=False):
            return False
        if is_dir(path) or not is_regular_destination(str(path)):
            raise _make_obstacle_error(path, "a file")
        return True

    def _write(
        self, outdated: Sequence[Member], missing: Sequence[Member], directories: Sequence[str]
    ) -> None:
        if self._request.dry_run:
            for member in missing:
                if member.entry.kind != "tree":
                    self._add_result(member, _describe_file(member, action="added"))
            trees = [member for member in missing if member.entry.kind == "tree"]
            self._export([*outdated, *trees], EntryExporter.export_unordered)
            return
        masks, paths = derive_directory_masks(self._layout.members), ("", *directories)
        for path in paths:  # A machine that shares the disk may be faster.
            make_directory(self._root / path, masks.get(path, 0))
        if self._request.sync:
            OsDisk().sync_all({(self._root / path).parent for path in paths})
        run = _export_newest_first if self._is_staged else EntryExporter.export
        self._export([*outdated, *missing], run)

    def _export(
        self, members: Sequence[Member], run: Callable[[EntryExporter, EntryRequests], None]
    ) -> None:
        if not members:
            return
        scratch: AbstractContextManager[str] = nullcontext("")
        if not self._request.dry_run:
            scratch = register_scratch(self._client.home, self._root)
        with scratch as token:
            exporter = EntryExporter(self._client, token, self._progress.update)
            try:
                run(exporter, {member.entry: self._build_request(member) for member in members})
            finally:
                done = (member for member in members if member.entry in exporter.results)
                self._results |= {member: exporter.results[member.entry] for member in done}

    def _add_result(self, member: Member, result: ExportResult) -> None:
        self._results[member] = result
        self._progress.finish(member.entry)

    def _build_request(self, member: Member) -> ExportRequest:
        request = self._request
        return replace(
            request,
            task=self._folder.build_query(member.entry),
            path=self._root / member.path,
            path_filter=member.path_filter,
            timeout_s=None,  # The client's deadline is the timeout.
            create_parents=request.dry_run,
        )

    def _sum_results(self, new_directories: Sequence[str]) -> FolderExportResult:
        request, results = self._request, list(self._results.values())
        empty = set(new_directories).difference(self._layout.parents)
        empty.difference_update(member.path for member in self._results)
        changes = [FileChange("added", path) for path in empty]
        changes += self._iter_changes()
        warnings = [warning for result in results for warning in result.warnings]
        methods = {result.method for result in results}
        return FolderExportResult(
            path=str(self._root),
            size=sum(result.size for result in results),
            seconds=0,
            resumed_bytes=sum(result.resumed_bytes for result in results),
            sources=_sum_sources(results),
            warnings=tuple(dict.fromkeys([*warnings, *self._warn_about_leftovers()])),
            method=next((method for method in ("link", "reflink") if method in methods), "copy"),
            network_bytes=sum(result.network_bytes for result in results),
            wire_bytes=sum(result.wire_bytes for result in results),
            added=len(empty) + sum(result.added for result in results),
            updated=sum(result.updated for result in results),
            changes=tuple(sorted(changes, key=lambda change: change.path))
            if request.verbose or request.dry_run
            else (),
        )

    def _iter_changes(self) -> Iterator[FileChange]:
        for member, result in self._results.items():
            for change in result.changes:
                is_inner = member.entry.kind == "tree" and change.path not in ("", ".")
                path = f"{member.path}/{change.path}" if is_inner else member.path
                yield replace(change, path=path)

    def _warn_about_leftovers(self) -> Iterator[str]:
        """Name the other files of the output, because a loader may take them for shards."""
        if self._request.path_filter.has_patterns:
            return
        layout = self._layout
        ours = {*layout.directories, *(member.path for member in layout.members)}
        trees = {member.path for member in layout.members if member.entry.kind == "tree"}
        others: list[str] = []
        for directory in ("", *layout.directories):
            if directory not in trees and os.access(self._root / directory, os.R_OK):
                names = [n for n in os.listdir(self._root / directory) if not is_reserved_name(n)]
                others += {os.path.join(directory, name) for name in names} - ours
        if others:
            listed = format_truncated_list(sorted(others))
            yield f"{self._root} also has files that are not in the folder: {listed}"


def _export_newest_first(exporter: EntryExporter, requests: EntryRequests) -> None:
    """Start with the files that are likeliest to be replaced before we have read them."""
    for stage in reversed(plan_stages(requests, describe_entry)):
        exporter.export_unordered({entry: requests[entry] for entry in stage})


def _describe_file(member: Member, *, action: ChangeAction | None) -> ExportResult:
    """Return the result for a file that has needed no request."""
    entry = member.entry
    return ExportResult(
        path=member.path,
        size=entry.size,
        seconds=0,
        resumed_bytes=entry.size,
        digest=entry.digest,
        added=int(action == "added"),
        changes=(FileChange(action, member.path),) if action else (),
    )


def _sum_sources(results: Sequence[ExportResult]) -> tuple[DownloadSource, ...]:
    totals: dict[str, DownloadSource] = {}
    for result in results:
        for source in result.sources:
            total = totals.get(source.node, replace(source, size_bytes=0, saved_bytes=0))
            totals[source.node] = replace(
                total,
                size_bytes=total.size_bytes + source.size_bytes,
                saved_bytes=total.saved_bytes + source.saved_bytes,
            )
    return tuple(totals.values())


def _make_obstacle_error(path: PurePath, wanted: str) -> Conflict:
    cause = f"it is a symlink to {os.readlink(path)}" if os.path.islink(path) else "it is not one"
    return Conflict(
        f"cannot write {wanted} to {path}: {cause}", "remove it, or choose another output path"
    )
