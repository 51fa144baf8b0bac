"""Append to a file by replacing it, on the condition that nobody else has meanwhile."""

import errno
import os
import time
from collections.abc import Buffer, Callable
from contextlib import closing
from tempfile import SpooledTemporaryFile

from msgspec.structs import replace

from gossipcache.client.commands.export.fetching import get_scratch_directory
from gossipcache.client.fsspec.errors import make_member_error
from gossipcache.client.library.file import WRITE_BUFFER_BYTES, read_range
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import Conflict, EntryNotFound
from gossipcache.model.results import FetchResult, ImportResult, StatResult
from gossipcache.requests import ContentRequest, FetchRequest, ImportRequest, StatRequest, TaskQuery
from gossipcache.system.paths import make_os_error

MAX_ATTEMPTS = 1000
"""An attempt fails only if that of another writer succeeds, so the writers together advance."""
MIN_TTL_S = 1


def find_appendable(client: ControlClient, task: TaskQuery) -> StatResult | None:
    """Return the current version of a file, or None. Raises `OSError` for anything but a file."""
    try:
        found = client.send(StatRequest(task))
    except EntryNotFound:
        return None
    if found.kind == "tree":
        raise make_os_error(errno.EISDIR, task.cid)
    if found.path:
        raise make_member_error("append to", task.cid)
    return found


class Append:
    """Collects data as an `Upload` does, and adds it to the version that is current at its end.

    The data is kept until then, because it has to follow another version if a writer comes first.
    A conditional write needs a quorum, so two parts of a split cluster cannot both append.
    """

    def __init__(self, connect: Callable[[], ControlClient], request: ImportRequest) -> None:
        self._connect, self._request = connect, request
        self._task = TaskQuery(str(request.cid), request.tag, consistent=True)
        directory = get_scratch_directory()
        self._data = SpooledTemporaryFile(WRITE_BUFFER_BYTES, dir=directory)  # noqa: SIM115

    def send(self, part: Buffer) -> None:
        self._data.write(part)

    def finish(self) -> ImportResult:
        """Publish the longer file. Raises `Conflict` if other writers keep coming first."""
        current = find_appendable(self._connect(), self._task)
        for _ in range(MAX_ATTEMPTS):
            try:
                return self._publish(current)
            except Conflict, EntryNotFound:
                tried, current = current, find_appendable(self._connect(), self._task)
                if _get_version(current) == _get_version(tried):
                    raise  # No other writer is the cause.
        raise Conflict(
            f"cannot append to {self._task.display_name}: other writers keep changing it",
            "give each writer a file of its own",
        )

    def close(self) -> None:
        self._data.close()

    def _publish(self, current: StatResult | None) -> ImportResult:
        request, base = replace(self._request, if_digest="none"), None
        if current is not None:
            base = self._fetch_base()
            request = replace(
                request,
                if_digest=base.digest,
                ttl_s=_compute_ttl_s(current),
                executable=base.executable,
                private=base.private,
                denied_bits=base.denied_bits,
            )
        with closing(self._connect().start_upload(request, is_open_ended=True)) as upload:
            if base is not None:
                task = TaskQuery(self._task.cid, self._task.tag, blob_id=base.blob_id)
                read_range(self._connect(), ContentRequest(task), upload.send, 0, None)
            self._data.seek(0)
            while part := self._data.read(WRITE_BUFFER_BYTES):
                upload.send(part)
            return upload.finish()

    def _fetch_base(self) -> FetchResult:
        """Download the current version. Only this request tells us its permissions."""
        with self._connect().open_fetch(FetchRequest(self._task)) as (result, fds, _):
            for fd in fds:
                os.close(fd)
            return result


def _get_version(file: StatResult | None) -> int | None:
    return None if file is None else file.version


def _compute_ttl_s(file: StatResult) -> float | None:
    """Return the TTL with which a new version expires when `file` would."""
    if file.expires_at is None:
        return None
    return max(file.expires_at - int(time.time()), MIN_TTL_S)
