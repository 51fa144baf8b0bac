"""The mapping behind `Cache.snapshot`.

The node shares a table of the files and their places in its store (`protocol.snapshot_table`).
We read from there, and take the bytes only if they have the file's digest. Anything else is a miss:
the node then downloads or repairs the file, or explains the problem, and updates the table.
"""

import io
import math
import mmap
import os
import time
from collections.abc import Buffer, Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Self

from blake3 import blake3

from gossipcache.client.commands.batches import require_success
from gossipcache.client.library.batch_reads import read_files
from gossipcache.client.library.file import READ_BUFFER_BYTES, EntryFile
from gossipcache.client.library.stored_file import read_extents
from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.deadline import Deadline
from gossipcache.errors import (
    ConnectionLost,
    GossipcacheError,
    Interrupted,
    NodeNotRunning,
    UsageError,
    WrongType,
)
from gossipcache.protocol.listing import FileEntry
from gossipcache.protocol.snapshot_table import NOT_STORED, SnapshotTable
from gossipcache.requests import (
    MAX_BATCHED_FILE_BYTES,
    ContentRequest,
    SnapshotReadRequest,
    SnapshotRequest,
    TaskQuery,
)
from gossipcache.system.filesystem import decode_path, encode_path
from gossipcache.system.os_errors import failed_call
lazy from gossipcache.client.commands.export.restarts import RESTART_TIMEOUT_S

RESTART_POLL_INTERVAL_S = 0.1

type _File = tuple[int, FileEntry, int]
"""See `SnapshotTable.find_file`."""


class Snapshot(Mapping[str, bytes]):
    """One version of a directory, as a read-only mapping from its files' paths to their content.

    The paths are those of `Cache.files`, in an order that is the same on every machine. A snapshot
    is thread-safe, fork-safe and picklable. It is closed by `close`, a `with` block, or the garbage
    collector.

    A path that it lacks raises `KeyError`. Otherwise a read raises the errors of `Cache.read`.

    Attributes:
        digest: The digest of the directory, or of the whole of it if this is a subdirectory.
        version: Its number in `Cache.history`.
    """

    digest: str
    version: int

    def __init__(
        self,
        connect: Callable[[Deadline], ControlClient],
        request: SnapshotRequest,
        timeout_s: float | None,
    ) -> None:
        result, descriptor = connect(Deadline(timeout_s)).open_snapshot(request)
        try:
            # The mapping keeps a duplicate of the descriptor, and with it the node's lock.
            mapping = mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ)
        finally:
            os.close(descriptor)
        self.digest, self.version = result.digest, result.version
        self._open_table: SnapshotTable | None = SnapshotTable(mapping)
        self._connect = connect
        self._timeout_s = timeout_s
        self._restart_wait = _RestartWait(timeout_s)
        self._result = result
        self._task = TaskQuery(result.name, request.task.tag, blob_id=result.blob_id)

    def close(self) -> None:
        """Let the version go, unless another process or an open file still reads it."""
        self._open_table = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<Snapshot {self._task.display_name} {self.digest}>"

    def __reduce__(self) -> tuple[Any, ...]:
        request = SnapshotRequest(self._task, self._result.path or None)
        return type(self), (self._connect, request, self._timeout_s)

    def __len__(self) -> int:
        return self._table.file_count

    def __iter__(self) -> Iterator[str]:
        return (decode_path(file.path) for file in self._table.iter_files())

    def __contains__(self, path: object) -> bool:
        try:
            self._find(path)
        except KeyError:
            return False
        return True

    def __getitem__(self, path: str) -> bytes:
        file = self._find(path)
        outcome = self._read_stored(file)
        if outcome is not None:
            return outcome
        (fetched,) = self._fetch([file])
        if isinstance(fetched, GossipcacheError):
            raise fetched
        return fetched

    def read_many(self, paths: Iterable[str]) -> tuple[bytes, ...]:
        """Return the contents of many files in order. All that are not cached take one request.

        Raises:
            PartialFailure: If any file has failed, after trying all of them. See its `outcomes`.
        """
        if isinstance(paths, str | bytes):
            raise WrongType(f"invalid paths: {paths!r}", "pass a list of paths")
        paths = list(paths)
        files = list(map(self._find, paths))
        stored = list(map(self._read_stored, files))
        missing = [file for file, data in zip(files, stored, strict=True) if data is None]
        fetched = iter(self._fetch(missing) if missing else ())
        outcomes = [next(fetched) if data is None else data for data in stored]
        return require_success("read", paths, outcomes)

    def open(self, path: str) -> io.BufferedReader:
        """Open a file for reading, in binary mode. A large one is read as by `Cache.open`."""
        _, entry, _ = self._find(path)
        if entry.size <= MAX_BATCHED_FILE_BYTES:
            return io.BufferedReader(io.BytesIO(self[path]))
        deadline = Deadline(self._timeout_s)
        inner_path = "/".join(filter(None, (self._result.path, decode_path(entry.path))))
        request = ContentRequest(self._task, inner_path, fails_fast=True)
        find_node = partial(_connect_for, self._table, self._connect, deadline)
        file = _SnapshotFile(find_node, deadline, request, self._restart_wait)
        return io.BufferedReader(file, READ_BUFFER_BYTES)

    def _with_connect(self, connect: Callable[[Deadline], ControlClient]) -> Self:
        clone = object.__new__(type(self))  # `copy` would open the snapshot again.
        vars(clone).update(vars(self), _connect=connect)
        return clone

    @property
    def _table(self) -> SnapshotTable:
        table = self._open_table
        if table is None:
            raise UsageError(
                f"cannot read the snapshot of {self._task.display_name}: it is closed",
                "read it inside its with block",
            )
        return table

    def _find(self, path: Any) -> _File:
        try:
            encoded = encode_path(os.fspath(path))
        except TypeError, AttributeError, UnicodeEncodeError:
            raise KeyError(path) from None
        found = self._table.find_file(encoded)
        if found is None:
            raise KeyError(path)
        return found

    def _read_stored(self, file: _File) -> bytes | None:
        _, entry, offset = file
        if self._result.store_path is None:
            return None
        try:
            data = read_extents(self._table.starts, self._locate, offset, offset + entry.size)
        except failed_call():
            return None
        return data if blake3(data).digest() == entry.digest else None

    def _locate(self, region: int) -> tuple[str, int] | None:
        place = self._table.get_place(region)
        return None if place == NOT_STORED else (f"{self._result.store_path}/{place[0]}", place[1])

    def _fetch(self, files: list[_File]) -> list[bytes | GossipcacheError]:
        request = SnapshotReadRequest(self._result.table)
        indexes = [str(index) for index, _, _ in files]
        outcomes = self._restart_wait.retry(
            lambda: read_files(self._connect(Deadline(self._timeout_s)), request, indexes)
        )
        return [item[0] if isinstance(item, list) else item for item in outcomes]


class _RestartWait:
    """Repeats the reads of one snapshot while its node is away.

    They share one limit. Otherwise each read would wait anew for a node that stays off.
    """

    def __init__(self, timeout_s: float | None) -> None:
        self._limit_s = min(RESTART_TIMEOUT_S, math.inf if timeout_s is None else timeout_s)
        self._deadline: Deadline | None = None

    def retry[R](self, read: Callable[[], R]) -> R:
        deadline = None
        while True:
            try:
                result = read()
            except ConnectionLost, Interrupted, NodeNotRunning:
                deadline = self._deadline = deadline or self._deadline or Deadline(self._limit_s)
                if deadline.remaining_s <= RESTART_POLL_INTERVAL_S:
                    raise
                time.sleep(RESTART_POLL_INTERVAL_S)
            else:
                self._deadline = None
                return result


class _SnapshotFile(EntryFile):
    """An open file that outlasts a restart of the node. A failed read leaves its position alone."""

    def __init__(
        self,
        find_node: Callable[[], ControlClient],
        deadline: Deadline,
        request: ContentRequest,
        restart_wait: _RestartWait,
    ) -> None:
        self._restart_wait = restart_wait
        restart_wait.retry(partial(super().__init__, find_node, deadline, request))

    def readinto(self, buffer: Buffer) -> int:
        return self._restart_wait.retry(partial(super().readinto, buffer))

    def readall(self) -> bytes:
        return self._restart_wait.retry(super().readall)


def _connect_for(
    _table: SnapshotTable, connect: Callable[[Deadline], ControlClient], deadline: Deadline
) -> ControlClient:
    """Connect for an open file, which keeps its version by holding on to the table."""
    return connect(deadline)
