"""Give the sources of fsspec's `copy` and `mv` their new names."""

import errno
import os
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import batched
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from fsspec.utils import stringify_path

from gossipcache.client.commands.entry_listing import list_entries
from gossipcache.client.commands.export.fetching import get_scratch_directory
from gossipcache.client.commands.folder_listing import is_marker
from gossipcache.client.fsspec.deletes import delete_name
from gossipcache.client.fsspec.errors import (
    make_member_error,
    translate_errors,
    translate_write_errors,
)
from gossipcache.client.fsspec.gets import export_path, export_small_paths
from gossipcache.client.fsspec.paths import check_not_root, join_tag
from gossipcache.client.fsspec.puts import import_paths
from gossipcache.client.fsspec.selection import Pair, Selection, Source, has_parent_in
from gossipcache.model.write_order import has_completion_name
from gossipcache.requests import MAX_BATCH_ENTRIES, CopyRequest, TaskQuery
from gossipcache.system.paths import make_os_error
lazy from gossipcache.client.commands.folders.copy import EntryCopy, copy_entries

_Ignored = tuple[type[OSError], ...]


class _Step(NamedTuple):
    request: CopyRequest
    source: Source


def copy_paths(
    files: Selection, pairs: Sequence[Pair], *, keeps_directories: bool, ignored: _Ignored
) -> None:
    """Copy each source, or skip it after an `ignored` error. See `_plan_steps`."""
    steps = _plan_steps(files, pairs, keeps_directories=keeps_directories, ignored=ignored)
    uses = Counter(task for request, _ in steps for task in (request.task, request.destination))
    if all(uses[request.destination] == 1 for request, _ in steps):
        _run_steps(files, steps, ignored)
        return
    # Copies that read or replace each other's results must run one by one, in the given order.
    for request, source in steps:
        _run_steps(files, [_Step(request, Source(source.kind))], ignored)


def move_paths(
    files: Selection, path1: Any, path2: Any, recursive: bool, maxdepth: int | None
) -> None:
    """Rename what the arguments of `mv` select, or nothing if a file would be lost."""
    if files._strip_protocol(path1) == files._strip_protocol(path2):
        return
    if not isinstance(path1, list):
        path1, path2 = [path1], [path2]
    elif not isinstance(path2, list):
        path2 = [f"{path2}/"] * len(path1)
    pairs: list[Pair] = []
    for source, target in zip(map(stringify_path, path1), path2, strict=True):
        check_not_root("move", files._strip_protocol(source), source)
        is_recursive = recursive or not (files.is_pattern(source) or files.isfile(source))
        pairs += files.pair_paths(source, target, is_recursive, maxdepth, files.isdir)
    steps = _plan_steps(files, pairs, keeps_directories=maxdepth is None, move=True)
    inner = [request.task for request, source in steps if source.kind == "inner"]
    if inner:
        files.resolve(inner[0].cid, inner[0].tag)  # Raises if it is missing.
        raise make_member_error("move", inner[0].cid)
    requests = [request for request, source in steps if source.kind != "folder"]
    _check_moves(files, requests, {files._strip_protocol(path) for path in path2})
    _run_steps(files, steps, ignored=())


def _check_moves(files: Selection, requests: Sequence[CopyRequest], named: set[str]) -> None:
    """Raise `OSError` if a move would replace a moved file, or one that is not `named`."""
    in_use = {request.task for request in requests}
    for request in requests:
        name, tag = request.destination.cid, request.destination.tag
        # Otherwise, moving each tag of a name into one directory would leave only the last.
        if request.task.tag and not tag and name not in named and files.exists(name):
            message = "cannot move onto the entry without a tag; name it, or give the target a tag"
            raise FileExistsError(errno.EEXIST, message, name)
        if request.destination in in_use:
            message = "cannot move onto another of the moved files"
            raise OSError(errno.EINVAL, message, join_tag(name, tag))
        in_use.add(request.destination)


def _plan_steps(
    files: Selection,
    pairs: Sequence[Pair],
    *,
    keeps_directories: bool,
    move: bool = False,
    ignored: _Ignored = (),
) -> list[_Step]:
    """Look up the sources, among which each directory must precede its files.

    With `keeps_directories`, an imported directory is one step, unless its destination exists and
    the files have to be merged into it. A folder's step is that of its marker.
    """
    files.list_sources(pairs)
    steps: list[_Step] = []
    whole: set[tuple[str, str]] = set()
    for path, target in pairs:
        (name, tag), (to_name, to_tag) = old, new = files._split(path), files._split(target)
        if old in whole or has_parent_in(whole, name, tag):
            continue
        try:
            source = files.find_source(name, tag)
        except ignored:
            continue
        if old == new:
            continue
        if source.kind == "tree":
            if not keeps_directories or files.exists(target):
                continue
            whole.add(old)
        if source.kind == "folder":
            name, to_name = f"{name}/", f"{to_name}/"
            source = Source("folder", files.listed.find(name, tag))
            if source.entry is None or not is_marker(source.entry):
                continue
        task = TaskQuery(name, tag)
        request = CopyRequest(
            task,
            to_name,
            to_tag,
            replace=True,
            move=move,
            strict=True,
            spares_directory=True,
            min_copies=files.owner._copies or 1,
        )
        steps.append(_Step(request, source))
    return steps


def _run_steps(files: Selection, steps: Sequence[_Step], ignored: _Ignored) -> None:
    inner = [request for request, source in steps if source.kind == "inner"]
    inner.sort(key=lambda request: has_completion_name(request.to_name))
    for batch in batched(inner, MAX_BATCH_ENTRIES, strict=False):
        _copy_inner_paths(files, batch, ignored)
    copies = []
    for request, (kind, entry) in steps:
        if request.to_name == "/":  # The root has no marker.
            if request.move:
                delete_name(files, request.task.cid, request.task.tag)
        elif entry is not None:
            copies.append(EntryCopy(entry, request))
        elif kind != "inner":
            with suppress(*ignored), translate_write_errors(files._connect, request.destination):
                files.check_reachable(request.task.cid, request.task.tag)
                files._connect().send(request)
    if copies:
        _copy_entries(files, copies)


def _copy_entries(files: Selection, copies: Sequence[EntryCopy]) -> None:
    client = files._connect_alone()
    existing = list_entries(client, (copy.request.to_name for copy in copies))
    for source, request in copies:
        found = existing.find(request.to_name, request.destination.tag)
        if found is not None and found.kind == "tree" != source.kind:
            raise make_os_error(errno.EISDIR, request.to_name)
    checkouts, is_degraded = files._cache._open_checkouts(), files.listed.is_degraded
    with translate_errors(copies[0].source.name):
        copy_entries(client, copies, existing.entries, checkouts, is_degraded=is_degraded)


def _copy_inner_paths(files: Selection, requests: Sequence[CopyRequest], ignored: _Ignored) -> None:
    """Export and import again. Only an export has a file's permissions, which a copy must keep."""
    with TemporaryDirectory(dir=get_scratch_directory()) as directory:
        exports: list[Pair] = []
        targets: dict[str, str] = {}
        for index, request in enumerate(requests):
            path = os.path.join(directory, str(index))
            exports.append((join_tag(request.task.cid, request.task.tag), path))
            targets[path] = join_tag(request.to_name, request.destination.tag)
        others = export_small_paths(files, exports)
        unwritten = {path for _, path in others}
        import_paths(files.owner, [pair for pair in targets.items() if pair[0] not in unwritten])
        for source, path in others:  # The disk then needs room for only one large file.
            with suppress(*ignored):
                if not files.isdir(source):
                    export_path(files, source, path)
                    import_paths(files.owner, [(path, targets[path])])
                    os.unlink(path)
