"""Read many files, or ranges of them, for fsspec's `cat` and `cat_ranges`."""

import operator
from collections import defaultdict
from collections.abc import Sequence

from gossipcache.client.fsspec.errors import translate_error
from gossipcache.client.fsspec.paths import split_tag
from gossipcache.client.library.batch_reads import read_files
from gossipcache.client.transport.api import ControlClient
from gossipcache.requests import BatchReadRequest, FileRanges

ByteRange = tuple[int | None, int | None]
_WHOLE_FILE: ByteRange = (None, None)


def read_paths(
    client: ControlClient, paths: Sequence[str], ranges: Sequence[ByteRange] | None
) -> list[bytes | Exception]:
    """Return the content of each path, or a range of it, using one request for each tag."""
    by_tag: defaultdict[str, dict[str, list[int]]] = defaultdict(dict)
    for position, path in enumerate(paths):
        name, tag = split_tag(path)
        by_tag[tag].setdefault(name, []).append(position)
    results: dict[int, bytes | Exception] = {}
    for tag, groups in by_tag.items():
        files = [
            _select_ranges(name, [ranges[at] if ranges else _WHOLE_FILE for at in positions])
            for name, positions in groups.items()
        ]
        outcomes = read_files(client, BatchReadRequest(tag, fails_fast=True), files)
        for positions, outcome in zip(groups.values(), outcomes, strict=True):
            if isinstance(outcome, list):
                results.update(zip(positions, outcome, strict=True))
            else:
                results.update((at, translate_error(outcome, paths[at])) for at in positions)
    return [results[position] for position in range(len(paths))]


def _select_ranges(name: str, ranges: Sequence[ByteRange]) -> str | FileRanges:
    """Return an item of a batch. Offsets may be integers of NumPy, which JSON lacks."""
    if ranges == [_WHOLE_FILE]:
        return name
    return FileRanges(name, tuple((_to_offset(start), _to_offset(end)) for start, end in ranges))


def _to_offset(value: int | None) -> int | None:
    return None if value is None else operator.index(value)
