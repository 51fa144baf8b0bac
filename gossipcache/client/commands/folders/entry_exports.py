"""Export listed entries, each in its listed version, and the last file of each folder last."""

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from gossipcache.client.commands.batches import export_small_files, run_until_failure
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    Conflict,
    EntryNotFound,
    GossipcacheError,
    NotFound,
    use_basic_hints,
)
from gossipcache.model.results import ClusterEntry, ExportResult, Progress
from gossipcache.model.write_order import (
    describe_entry,
    get_folder,
    list_completion_flags,
    plan_stages,
)
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, ExportRequest, ResolveRequest
from gossipcache.system.paths import is_present, seems_file
lazy from gossipcache.client.commands.export.command import export
lazy from gossipcache.files.source_files import read_mask
lazy from gossipcache.system.disk import OsDisk

EntryRequests = Mapping[ClusterEntry, ExportRequest]


@dataclass
class EntryExporter:
    """Exports small files in batches, and the rest through the driver of an export."""

    client: ControlClient
    token: str
    """Names the temporary files."""
    on_progress: Callable[[ClusterEntry, Progress], None] = lambda _entry, _event: None
    """Any thread may call it."""
    results: dict[ClusterEntry, ExportResult] = field(default_factory=dict)
    """What is done, also after a failure. A directory in which nothing is selected has none."""

    def export(self, requests: EntryRequests) -> None:
        """Run the exports in the order of `write_order`. None starts after a failure.

        Raises `Conflict` if a listed version is gone, and the errors of `export`.
        """
        requests = dict(requests)
        for flag in list_completion_flags(requests):
            if self._is_flag_outdated(flag, requests):
                requests[flag] = _withdraw_output(requests[flag])
                self.results.pop(flag, None)  # The check of another flag has found it up to date.
        for stage in plan_stages(requests, describe_entry):
            self.export_unordered({entry: requests[entry] for entry in stage})

    def _is_flag_outdated(self, flag: ClusterEntry, requests: EntryRequests) -> bool:
        """Return whether the output of `flag` vouches for files that are about to change."""
        request, folder = requests[flag], get_folder(flag.name)
        if request.dry_run or not request.overwrite or not seems_file(request.path):
            return False
        comparisons = {
            entry: replace(other, overwrite=False, remove_first=False)
            for entry, other in requests.items()
            if entry.name.startswith(folder) and entry != flag
        }
        if all(is_present(other.path, follow_symlinks=False) for other in comparisons.values()):
            with suppress(Conflict):
                self.export_unordered(comparisons)
                return False
        return True

    def export_unordered(self, requests: EntryRequests) -> None:
        """Like `export`, for outputs that exist already or that no reader sees yet."""
        remaining = {entry: item for entry, item in requests.items() if entry not in self.results}
        small = [entry for entry in remaining if is_small(entry)]

        def take_outcome(index: int, outcome: ExportResult | GossipcacheError) -> None:
            if isinstance(outcome, ExportResult):
                self._add_result(small[index], outcome)

        # A batch takes neither of these. The caller has found the files of a `local` export.
        batch = [replace(remaining[entry], link=False, local=False) for entry in small]
        digests = [entry.digest for entry in small]
        export_small_files(self.client, batch, take_outcome, self.token, digests)
        # That includes the failures of a batch, for each of which the driver has the right error.
        alone = [item for item in remaining.items() if item[0] not in self.results]
        run_until_failure(self.client, alone, lambda item: self._export_alone(*item))

    def _export_alone(self, entry: ClusterEntry, request: ExportRequest) -> None:
        # As in a directory, only large files are linked.
        request = replace(request, link=request.link and not is_small(entry))
        if not request.local:  # Only the record can translate the number.
            request = replace(request, task=replace(request.task, version=entry.last_change))
        try:
            result = self._run_driver(entry, request)
        except EntryNotFound as error:
            raise _make_changed_error(entry) from error
        if result is None:
            self._report_done(entry)
        elif result.digest == entry.digest:
            self._add_result(entry, result)
        else:
            raise _make_changed_error(entry)

    def _run_driver(self, entry: ClusterEntry, request: ExportRequest) -> ExportResult | None:
        """Return None for a directory in which the patterns select nothing."""
        try:
            with use_basic_hints():  # Some of the others advise `delete`.
                return export(self.client, request, partial(self.on_progress, entry))
        except NotFound:
            if not request.path_filter.has_patterns:
                raise
        self.client.send(ResolveRequest(request.task))  # Raises unless it exists.
        return None

    def _add_result(self, entry: ClusterEntry, result: ExportResult) -> None:
        self.results[entry] = result
        self._report_done(entry)

    def _report_done(self, entry: ClusterEntry) -> None:
        self.on_progress(entry, Progress("export", entry.size, entry.size))


def _withdraw_output(request: ExportRequest) -> ExportRequest:
    """Remove an output, and return a request that creates it no more open than it was."""
    disk = OsDisk()
    found = disk.stat(request.path)
    if found is None:
        return request
    mask = read_mask(disk, request.path, found)
    os.unlink(request.path)
    return replace(request, umask=request.umask | mask)


def is_small(entry: ClusterEntry) -> bool:
    """Return whether an entry may be exported in a batch. It is never linked."""
    return entry.kind == "file" and entry.size <= MAX_BATCHED_FILE_BYTES


def _make_changed_error(entry: ClusterEntry) -> Conflict:
    return Conflict(
        f"cannot read {entry.name!r}: it was replaced or deleted after its folder was listed",
        "try again when nothing writes to the folder",
    )
