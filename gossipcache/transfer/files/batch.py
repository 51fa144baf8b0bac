"""Puts many small files at their paths at once, with few syncs. Each file is whole at its place or
not there at all."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import PurePath

from gossipcache.errors import GossipcacheError, normalize_error
from gossipcache.system.filesystem import Disk
from gossipcache.transfer.files.atomic_write import (
    Attributes,
    Output,
    OutputOptions,
    check_is_no_folder,
)
from gossipcache.transfer.files.chunks import write_sparse
from gossipcache.transfer.files.mtimes import unpack_times


@dataclass(frozen=True, slots=True)
class Target:
    """The content of a small file, and where it goes."""

    data: bytes
    path: PurePath
    options: OutputOptions
    executable: bool = False
    times: bytes = b""
    """Its modification time, packed."""


MAX_FOLDERS = 32
"""Most folders that are open at a time."""


def place_small(
    disk: Disk, targets: Mapping[int, Target], token: str
) -> dict[int, GossipcacheError]:
    """Puts each file at its path. Returns the errors by number."""
    failed: dict[int, GossipcacheError] = {}
    left = dict(targets)
    while left:
        folders = list(dict.fromkeys(target.path.parent for target in left.values()))
        few = {n: each for n, each in left.items() if each.path.parent in folders[:MAX_FOLDERS]}
        failed |= _place_few(disk, few, f"{token}-{len(left):x}")
        left = {number: target for number, target in left.items() if number not in few}
    return failed


def _place_few(
    disk: Disk, targets: Mapping[int, Target], token: str
) -> dict[int, GossipcacheError]:
    failed: dict[int, GossipcacheError] = {}
    shared = _shared(targets, token)
    outputs: dict[str, Output] = {}

    def attempt(number: int, work: Callable[[int, Target], None]) -> None:
        try:
            work(number, targets[number])
        except (GossipcacheError, OSError) as error:
            failed[number] = normalize_error(error)

    def write(number: int, target: Target) -> None:
        check_is_no_folder(disk, target.path)
        output = outputs.get(shared[number])
        if output is None:
            output = outputs[shared[number]] = Output(
                disk,
                target.path.parent,
                replace(target.options, sync=False),  # `sync` below does that for many at once
                token=shared[number],
            )
        parts = (target.path.name,)
        output.claim([(parts, "file")])
        mtime_ns = unpack_times(target.times, 1) if target.options.times else []
        attributes = Attributes(target.executable, *mtime_ns)
        with closing(output.create(parts, attributes)) as file:
            file.truncate(len(target.data))
            if target.data:
                write_sparse(file.write_at, 0, memoryview(target.data))
        output.seal()

    def put(number: int, target: Target) -> None:
        outputs[shared[number]].put([(target.path.name,)])

    def sync(paths: Mapping[int, PurePath]) -> None:
        try:
            disk.sync_all(dict.fromkeys(paths.values()))
        except (GossipcacheError, OSError) as error:
            failed.update(dict.fromkeys(paths, normalize_error(error)))

    def staged(number: int) -> PurePath:
        return outputs[shared[number]].staged_path((targets[number].path.name,))

    durable = {number for number, target in targets.items() if target.options.sync}
    try:
        for number in targets:
            attempt(number, write)
        written = [number for number in targets if number not in failed]
        sync({number: staged(number) for number in written if number in durable})
        for number in [number for number in written if number not in failed]:
            attempt(number, put)
        put_ = [number for number in written if number not in failed]
        sync({number: targets[number].path.parent for number in put_ if number in durable})
    finally:
        for output in outputs.values():
            output.close()
    return failed


def _shared(targets: Mapping[int, Target], token: str) -> dict[int, str]:
    """The token of each target's output. Targets share one if they are in one folder, with the
    same options and different names."""
    tokens: dict[tuple[object, ...], str] = {}
    times: Counter[PurePath] = Counter()
    shared = {}
    for number, target in targets.items():
        path, times[target.path] = target.path, times[target.path] + 1
        key = (path.parent, target.options, times[path])
        shared[number] = tokens.setdefault(key, f"{token}-{len(tokens):x}")
    return shared
