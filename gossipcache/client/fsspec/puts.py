"""Import the local files of fsspec's `put`, each under a name of its own."""

import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from gossipcache.client.commands.batches import import_files
from gossipcache.client.commands.import_.source_modes import find_inherited_mask, read_stream_mask
from gossipcache.client.fsspec.contents import ContentFileSystem, to_open_mode
from gossipcache.client.fsspec.errors import translate_write_errors
from gossipcache.client.fsspec.folders import make_folders
from gossipcache.client.fsspec.paths import check_file_path
from gossipcache.client.fsspec.selection import Pair
from gossipcache.client.fsspec.writers import log_warnings
from gossipcache.client.library.arguments import to_absolute_path
from gossipcache.errors import GossipcacheError, PartialFailure
from gossipcache.model.modes import split_mask
from gossipcache.model.write_order import has_completion_name
from gossipcache.requests import ImportRequest, TaskQuery
from gossipcache.system.paths import is_dir

BUFFER_BYTES = 2**20


def import_paths(
    files: ContentFileSystem,
    pairs: Sequence[Pair],
    mode: str = "overwrite",
    root: str | None = None,
) -> None:
    """Import the files, and mark the empty directories. `root` is the `lpath` of `put`."""
    directories = {lpath for lpath, _ in pairs if is_dir(lpath)}
    file_pairs = [pair for pair in pairs if pair[0] not in directories]
    for _, rpath in file_pairs:
        check_file_path(rpath)
    _import_files(files, file_pairs, to_open_mode(mode), root)
    for lpath, rpath in pairs:  # Before the files, this would mark the parents too.
        if lpath in directories and not os.listdir(lpath):
            make_folders(files, rpath)


def _import_files(
    files: ContentFileSystem, pairs: list[Pair], open_mode: str, root: str | None
) -> None:
    if open_mode != "xb":  # As if they ran in turn, the last pair for a target wins.
        pairs = list({files._strip_protocol(pair[1]): pair for pair in pairs}.values())
    pairs.sort(key=lambda pair: (has_completion_name(pair[1]), os.stat(pair[0]).st_mtime_ns))
    imports: list[ImportRequest] = []
    masks: dict[str, int] = {}
    for lpath, rpath in pairs:
        if (directory := os.path.dirname(lpath)) not in masks:
            masks[directory] = find_inherited_mask(Path(lpath), Path(root or lpath))
        mask = masks[directory]
        if open_mode == "xb" or files._intrans:
            _stream_file(files, lpath, rpath, open_mode, mask)
        else:
            imports.append(_build_import(files, lpath, rpath, mask))
    client = files._connect_alone()
    outcomes = import_files(client, imports, may_open=False, is_whole=True)
    results = list(zip(imports, outcomes, strict=True))
    # A last file that was left out is not the cause.
    results.sort(key=lambda item: isinstance(item[1], PartialFailure))
    for request, outcome in results:
        if isinstance(outcome, GossipcacheError):
            task = TaskQuery(str(request.cid), request.tag)
            with translate_write_errors(files._connect, task):
                raise outcome
        log_warnings(outcome)


def _stream_file(
    files: ContentFileSystem, lpath: str, rpath: str, open_mode: str, mask: int
) -> None:
    with open(lpath, "rb") as file, files.open(rpath, open_mode) as copy:
        mask |= read_stream_mask(file.fileno())
        copy.record_mode(os.fstat(file.fileno()).st_mode, mask=mask)
        shutil.copyfileobj(file, copy, BUFFER_BYTES)


def _build_import(files: ContentFileSystem, lpath: str, rpath: str, mask: int) -> ImportRequest:
    name, tag = files._split(rpath)
    return ImportRequest(
        to_absolute_path(lpath),
        name,
        tag,
        copies=files._copies,
        spread=files._spread,
        replace=True,
        strict=True,
        spares_directory=True,
        **split_mask(mask),
    )
