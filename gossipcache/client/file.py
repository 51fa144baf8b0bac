"""A seekable file object that reads a task through range requests."""

from __future__ import annotations

import io
import os
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from gossipcache.client.api import ControlClient, task_query_fields, task_url_path
from gossipcache.requests import TaskQuery

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

MIN_READAHEAD_BYTES = 256 * 1024
MAX_READAHEAD_BYTES = 8 * 2**20
OFFSET_PAST_END = 2**62
"""A range that starts here returns a task's size and digest without downloading any content."""


class ContentInfo(NamedTuple):
    """The size and digest of the content that a range was read from."""

    size: int
    digest: str


def read_range(
    client: ControlClient,
    write: Callable[[bytes], object],
    cid: str,
    query: Mapping[str, object],
    start: int,
    stop: int | None,
    digest: str | None = None,
) -> ContentInfo:
    """Pass the bytes `[start, stop)` of a task to `write`, in chunks.

    `query` holds the parameters of the control API's content route. Raises `Conflict` if `digest`
    is given and does not match.
    """
    path = task_url_path(cid, "content")
    with client.stream_content(path, query=query, start=start, stop=stop, digest=digest) as content:
        for part in content:
            write(part)
        result = content.finish()
        return ContentInfo(result["total"], result["digest"])


class TaskFile(io.RawIOBase):
    """The raw file object behind `Cache.open`.

    See that method for the meaning of `path` and `whole`.

    A large read is a single request. Small reads are served from a readahead window that grows
    while access is sequential. No connection is held between reads, and `find_node` is called for
    each request because an idle node may have exited.
    """

    def __init__(
        self,
        find_node: Callable[[], ControlClient],
        task: TaskQuery,
        path: str | None = None,
        *,
        whole: bool = True,
    ) -> None:
        super().__init__()
        self._whole = whole
        self._path = path
        self._find_node = find_node
        self._task = task
        self._offset = 0
        self._window = memoryview(b"")
        self._window_start = 0
        self._window_bytes = MIN_READAHEAD_BYTES
        """The size of the next readahead window."""
        self._last_request_end = 0
        self._content: ContentInfo | None = None
        self._is_version_pinned = False
        """Whether the caller has seen the size or any data, so the version must not change."""
        if whole:  # Start the download now; the first read waits for it.
            self._fill_readahead_window(at_once=True)
        else:
            self._request_range(lambda _part: None, OFFSET_PAST_END, OFFSET_PAST_END + 1)

    def readable(self) -> bool:
        """Return True, because the file is always readable."""
        return True

    def seekable(self) -> bool:
        """Return True, because the file supports random access."""
        return True

    def fileno(self) -> int:
        """Raise `io.UnsupportedOperation`, because there is no underlying descriptor."""
        raise io.UnsupportedOperation("no file descriptor; use Cache.get() if you need a real file")

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Change the position, and return the new one."""
        bases = {os.SEEK_SET: 0, os.SEEK_CUR: self._offset, os.SEEK_END: self._size}
        if whence not in bases or bases[whence] + offset < 0:
            raise ValueError(f"cannot seek to {offset} with whence {whence}")
        self._is_version_pinned |= whence == os.SEEK_END
        self._offset = bases[whence] + offset
        return self._offset

    def tell(self) -> int:
        """Return the current position."""
        return self._offset

    def readinto(self, buffer: WriteableBuffer) -> int:
        """Read into `buffer`, and return the number of bytes read."""
        view = memoryview(buffer).cast("B")
        count = max(0, min(len(view), self._size - self._offset))
        if not count:
            return 0
        if not 0 <= self._offset - self._window_start < len(self._window):
            is_sequential = 0 < self._offset == self._last_request_end
            window_bytes = 2 * self._window_bytes if is_sequential else MIN_READAHEAD_BYTES
            self._window_bytes = min(window_bytes, MAX_READAHEAD_BYTES)
            if count >= self._window_bytes:
                return self._read_unbuffered(view[:count])
            self._fill_readahead_window()
        start = self._offset - self._window_start
        data = self._window[start : start + count]
        view[: len(data)] = data
        return self._advance_offset(len(data))

    def readall(self) -> bytes:
        """Read from the current position to the end."""
        buffer = io.BytesIO()  # getvalue() does not copy the data.
        if self._offset < self._size:
            self._request_range(buffer.write, self._offset, None)
            self._advance_offset(buffer.tell())
        return buffer.getvalue()

    @property
    def _size(self) -> int:
        assert self._content is not None
        return self._content.size

    def _read_unbuffered(self, view: memoryview) -> int:
        filled = 0

        def write(part: bytes) -> None:
            nonlocal filled
            view[filled : filled + len(part)] = part
            filled += len(part)

        self._request_range(write, self._offset, self._offset + len(view))
        return self._advance_offset(filled)

    def _advance_offset(self, count: int) -> int:
        self._offset += count
        self._is_version_pinned = True
        return count

    def _fill_readahead_window(self, *, at_once: bool = False) -> None:
        buffer = io.BytesIO()
        stop = self._offset + self._window_bytes
        self._request_range(buffer.write, self._offset, stop, at_once=at_once)
        self._window, self._window_start = buffer.getbuffer(), self._offset

    def _request_range(
        self,
        write: Callable[[bytes], object],
        start: int,
        stop: int | None,
        *,
        at_once: bool = False,
    ) -> None:
        """Read `[start, stop)`, raising `Conflict` if the pinned version has been replaced."""
        previous = self._content
        digest = previous.digest if self._is_version_pinned and previous else None
        query = task_query_fields(self._task)
        query |= {"path": self._path, "sparse": not self._whole, "at_once": at_once}
        client, cid = self._find_node(), self._task.cid
        self._content = read_range(client, write, cid, query, start, stop, digest)
        if previous is not None and previous.digest != self._content.digest:
            self._window = memoryview(b"")  # It holds data of the previous version.
        self._last_request_end = self._size if stop is None else stop
