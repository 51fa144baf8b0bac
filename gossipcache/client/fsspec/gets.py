"""Write the sources of fsspec's `get` to their local paths."""

import os
from collections import Counter
from collections.abc import Sequence

from gossipcache.client.commands.batches import export_small_files
from gossipcache.client.commands.export.command import build_export_request
from gossipcache.client.commands.folder_listing import is_marker
from gossipcache.client.commands.new_directories import make_directory
from gossipcache.client.fsspec.errors import translate_errors
from gossipcache.client.fsspec.selection import Pair, Selection
from gossipcache.client.library.arguments import to_output_path
from gossipcache.errors import GossipcacheError
from gossipcache.model.modes import derive_folder_mask
from gossipcache.model.results import ClusterEntry, ExportResult
from gossipcache.model.write_order import has_completion_name
from gossipcache.requests import ExportRequest, TaskQuery
lazy from gossipcache.client.commands.folders.entry_exports import EntryExporter
lazy from gossipcache.client.commands.folders.layout import list_parents
lazy from gossipcache.client.commands.folders.stat import check_available


def check_targets(files: Selection, pairs: Sequence[Pair], root: str) -> None:
    """Raise `ValueError` unless each file gets a path of its own below `root`."""
    paths = [os.path.abspath(target) for _, target in pairs]
    counts, parents = Counter(paths), set(map(os.path.dirname, paths))
    for (source, _), path in zip(pairs, paths, strict=True):
        # Any peer can publish a name that contains "..".
        if os.path.commonpath([root, path]) != root:
            raise ValueError(f"cannot download {source!r}: it would be outside {root!r}")
        if (counts[path] > 1 or path in parents) and not files.isdir(source):
            raise ValueError(
                f"cannot download {source!r}: other files need the path {path!r} too"
                "\nhint: rename it, or pass two lists to give each file a path"
            )


def export_paths(files: Selection, pairs: Sequence[Pair]) -> None:
    """Create the directories, then the files of imported directories, then the listed entries."""
    files.list_sources(pairs)
    counts = Counter(os.path.abspath(target) for _, target in pairs)
    parents = list_parents(counts)
    entries: dict[ClusterEntry, Pair] = {}
    inner: list[Pair] = []
    for source, target in pairs:
        name, tag = files._split(source)
        kind, entry = files.find_source(name, tag)
        # A directory must exist before its files, whose export would create it with another mode.
        output = os.path.abspath(target)
        is_batchable = counts[output] == 1 and output not in parents
        if kind == "folder":
            below = files.listed.list_below(name, tag)
            masks = (item.mask for item in below if not is_marker(item))
            make_directory(target, derive_folder_mask(masks))
        elif kind == "inner" and is_batchable:
            inner.append((source, target))
        elif kind == "file" and is_batchable and entry is not None and entry not in entries:
            entries[entry] = source, target
        else:
            export_path(files, source, target)
    for source, target in export_small_paths(files, inner):
        export_path(files, source, target)
    if entries:
        client = files._connect_alone()
        requests = dict(zip(entries, _prepare_exports(files, list(entries.values())), strict=True))
        with translate_errors(pairs[0][0]):
            check_available(client, list(entries))  # An export would wait for a lost holder.
            EntryExporter(client, os.urandom(8).hex()).export(requests)


def export_small_paths(files: Selection, pairs: Sequence[Pair]) -> list[Pair]:
    """Export the small files in batches, and return the other pairs, with the last files last."""
    early = [pair for pair in pairs if not has_completion_name(files._split(pair[0])[0])]
    outcomes: dict[int, ExportResult | GossipcacheError] = {}
    if len(early) > 1:
        requests, token = _prepare_exports(files, early), os.urandom(8).hex()
        export_small_files(files._connect_alone(), requests, outcomes.__setitem__, token)
    done = {early[index] for index, item in outcomes.items() if isinstance(item, ExportResult)}
    return [pair for pair in dict.fromkeys([*early, *pairs]) if pair not in done]


def export_path(files: Selection, source: str, target: str) -> None:
    """Export a file. For an imported directory or one inside it, create an empty directory."""
    name, tag = files._split(source)
    found = files.resolve(name, tag)
    if found.kind == "tree":
        make_directory(target, found.mask)
        return
    files.check_reachable(name, tag)
    os.makedirs(os.path.dirname(os.path.abspath(target)), exist_ok=True)
    with translate_errors(source):
        files._cache.export(name, target, tag, overwrite=True)


def _prepare_exports(files: Selection, pairs: Sequence[Pair]) -> list[ExportRequest]:
    """Return a request for each pair, and create the directories of their outputs."""
    requests = [
        build_export_request(
            TaskQuery(*files._split(source)), to_output_path(target), overwrite=True
        )
        for source, target in pairs
    ]
    for directory in {request.path.parent for request in requests}:
        os.makedirs(directory, exist_ok=True)
    return requests
