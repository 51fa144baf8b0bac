"""The file objects behind `Cache.open`."""

import codecs
import gc
import io
import logging
import os
import stat
import sys
import time
from collections.abc import Buffer, Callable
from contextlib import suppress
from typing import Protocol
from weakref import finalize

from msgspec.structs import replace

from gossipcache.client.commands.import_.source_modes import add_mask
from gossipcache.client.library.arguments import require_byte_view
from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.deadline import Deadline
from gossipcache.client.transport.responses import ContentStream
from gossipcache.errors import Conflict, GossipcacheError, Interrupted, TimedOut
from gossipcache.model.ids import is_sha256_cid
from gossipcache.model.modes import derive_mask
from gossipcache.model.results import ContentResult, ImportResult
from gossipcache.model.timeouts import LOCATION_LIFETIME_S
from gossipcache.requests import ContentRequest, ImportRequest, LocationRequest
from gossipcache.system.os_errors import failed_call, suppress_failed_call
lazy from gossipcache.client.library.stored_file import StoredFile

READ_BUFFER_BYTES = 128 * 1024
MIN_READAHEAD_BYTES = 256 * 1024
MAX_READAHEAD_BYTES = 8 * 2**20
MAX_DIRECT_RUN_BYTES = 16 * 2**20
"""A longer read in order is streamed, because the node then keeps its version until it ends."""
WRITE_BUFFER_BYTES = 2**20
MAX_SEND_BYTES = 16 * 2**20
"""A larger write is split, because a timeout limits each wait rather than the whole write."""

_log = logging.getLogger("gossipcache.client")


def read_range(
    client: ControlClient,
    request: ContentRequest,
    write: Callable[[bytes], object],
    start: int,
    stop: int | None,
) -> ContentResult:
    """Pass the bytes `[start, stop)` of a task to `write`, in chunks."""
    with client.stream_content(request, start=start, stop=stop) as content:
        for part in content:
            write(part)
            if request.is_timeout_per_frame:
                client.deadline.restart()
        return content.finish()


class EntryFile(io.RawIOBase):
    """A raw, seekable file that reads one version of an entry through range requests.

    A large file that is cached is read from the store instead, if this user can open that. After
    any failure there, the node serves the read, and so repairs the file or explains the problem.

    A large read is a single request. Small reads are served from a readahead window that grows
    while access is sequential. `find_node` is called for each request because an idle node may
    have exited. Its clients have `deadline`, which starts afresh with each wait.

    Once the window is at its limit and the node has all content, one request streams the rest of
    the file. Only then is a connection held between reads, and the node may close it at any time.

    The node may serve a range of a `sha256:` name without checking that digest. Unless the request
    is sparse, reading every byte in order checks it before the last bytes are returned.

    Attributes:
        found: What the name has led to.
    """

    found: ContentResult

    def __init__(
        self, find_node: Callable[[], ControlClient], deadline: Deadline, request: ContentRequest
    ) -> None:
        super().__init__()
        self._stream: ContentStream | None = None
        """The content that follows the window."""
        self._stored: StoredFile | None = None
        self._locate_at = 0.0
        """The monotonic time at which `_stored` expires, even if it is None."""
        self._find_node = find_node
        self._deadline = deadline
        self._request = replace(request, is_timeout_per_frame=True)
        self._offset = 0
        self._window = memoryview(b"")
        self._window_start = 0
        self._window_bytes = MIN_READAHEAD_BYTES
        """The size of the next readahead window."""
        self._last_request_end = 0
        self._run_start = 0
        """Where the position was last moved to, other than by a read."""
        self._size = 0
        self._is_cached = False
        # Unless the request is sparse, this starts the download, and the first read waits for it.
        self._fill_readahead_window(only_if_cached=True)
        is_digest_name = is_sha256_cid(request.task.cid)
        self._needs_digest = is_digest_name and not (request.sparse or self._is_cached)
        self._prefix_bytes = 0
        """How much has been read from the start of the file, without a gap."""

    @property
    def size(self) -> int:
        return self._size

    @property
    def blob_id(self) -> str | None:
        """Identifies the version that the file stays with."""
        return self._request.task.blob_id

    def read_slice(self, start: int | None, stop: int | None) -> bytes:
        """Return `content[start:stop]`, without readahead and without moving the position."""
        start, stop, _step = slice(start, stop).indices(self._size)
        buffer = io.BytesIO()
        if start < stop:
            self._deadline.restart()
            self._request_range(buffer.write, start, stop)
        return buffer.getvalue()

    def close(self) -> None:
        """Close the file, and its connection to the node if it has one."""
        self._close_stream()
        super().close()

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
        if self._offset != bases[whence] + offset:
            self._offset = self._run_start = bases[whence] + offset
        return self._offset

    def tell(self) -> int:
        """Return the current position."""
        return self._offset

    def readinto(self, buffer: Buffer) -> int:
        """Read into `buffer`, and return the number of bytes read."""
        view = memoryview(buffer).cast("B")
        count = max(0, min(len(view), self._size - self._offset))
        if not count:
            return 0
        self._deadline.restart()
        is_in_window = 0 <= self._offset - self._window_start < len(self._window)
        if not (is_in_window or self._try_read_store(count) or self._try_advance_stream()):
            is_sequential = self._offset > 0 and self._offset == self._last_request_end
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
        is_window_at_end = self._window_start + len(self._window) == self._size
        if is_window_at_end and self._window_start <= self._offset:
            data = bytes(self._window[self._offset - self._window_start :])
            self._advance_offset(len(data))
            return data
        buffer = io.BytesIO()  # getvalue() does not copy the data.
        if self._offset < self._size:
            self._deadline.restart()
            self._request_range(buffer.write, self._offset, None)
            self._advance_offset(buffer.tell())
        return buffer.getvalue()

    def _try_read_store(self, count: int) -> bool:
        """Move the window to the current position without the node, if that is possible."""
        if not self._is_cached or self._size <= MIN_READAHEAD_BYTES:
            return False
        if self._offset - self._run_start >= MAX_DIRECT_RUN_BYTES:
            self._last_request_end, self._window_bytes = self._offset, MAX_READAHEAD_BYTES
            return False
        if time.monotonic() >= self._locate_at:
            self._stored = self._locate()
            self._locate_at = time.monotonic() + LOCATION_LIFETIME_S
        if self._stored is None:
            return False
        try:
            if count > MIN_READAHEAD_BYTES or self._is_sequential_in_store:
                window = self._stored.read_leaf(self._offset)
            else:
                window = self._stored.read_blocks(self._offset, count)
        except GossipcacheError, failed_call():
            self._stored = None
            return False
        self._close_stream()
        self._window, self._window_start = window, self._offset
        return True

    @property
    def _is_sequential_in_store(self) -> bool:
        """Whether we have read through a whole window. A short one may just have ended a leaf."""
        is_at_end = self._offset == self._window_start + len(self._window)
        return is_at_end and len(self._window) >= READ_BUFFER_BYTES

    def _locate(self) -> StoredFile | None:
        try:
            request = LocationRequest(self._request.task, self._request.path)
            return StoredFile(self._find_node().send(request))
        except TimedOut:
            raise
        except GossipcacheError:  # The node is shared, or has lost the file.
            return None

    def _try_advance_stream(self) -> bool:
        """Move the window to the next part of the stream, starting one if that is worthwhile."""
        is_sequential = self._offset == self._last_request_end
        if not (is_sequential and self._is_cached and self._window_bytes == MAX_READAHEAD_BYTES):
            return False
        # After any exception we cannot tell how much of the stream was consumed, so we drop it.
        stream, self._stream, self._window_bytes = self._stream, None, MIN_READAHEAD_BYTES
        with suppress(GossipcacheError):  # If the cause persists, the next request raises it.
            stream = stream or self._find_node().stream_content(
                replace(self._request, resumable=True), start=self._offset
            )
            part = next(iter(stream), b"")
            self._window, self._window_start = memoryview(part), self._offset
            self._last_request_end += len(part)
            if self._last_request_end < self._size:
                self._stream, self._window_bytes = stream, MAX_READAHEAD_BYTES
            else:
                stream.finish()
            return bool(part)
        return False

    def _close_stream(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close()

    def _read_unbuffered(self, view: memoryview) -> int:
        filled = 0

        def write(part: bytes) -> None:
            nonlocal filled
            view[filled : filled + len(part)] = part
            filled += len(part)

        self._request_range(write, self._offset, self._offset + len(view))
        return self._advance_offset(filled)

    def _advance_offset(self, count: int) -> int:
        stop = self._offset + count
        if self._needs_digest and self._offset <= self._prefix_bytes < stop:
            if stop == self._size:
                self._verify_digest()
            self._prefix_bytes = stop
        self._offset = stop
        return count

    def _verify_digest(self) -> None:
        """Request one byte with the digest pinned, which makes the node check the whole file."""
        task = replace(self._request.task, digest=self._request.task.cid)
        read_range(self._find_node(), replace(self._request, task=task), lambda _part: None, 0, 1)

    def _fill_readahead_window(self, *, only_if_cached: bool = False) -> None:
        buffer = io.BytesIO()
        stop = self._offset + self._window_bytes
        self._request_range(buffer.write, self._offset, stop, only_if_cached=only_if_cached)
        # A view from getbuffer() would make closing `buffer` fail when both are collected together.
        self._window, self._window_start = memoryview(buffer.getvalue()), self._offset

    def _request_range(
        self,
        write: Callable[[bytes], object],
        start: int,
        stop: int | None,
        *,
        only_if_cached: bool = False,
    ) -> None:
        self._close_stream()
        request = replace(self._request, only_if_cached=only_if_cached)
        content = read_range(self._find_node(), request, write, start, stop)
        # The first request resolves the name. Later ones stay with its blob if the name moves.
        task = replace(request.task, cid=content.name, blob_id=content.blob_id)
        self._request = replace(self._request, task=task, path=content.path or None)
        if content.size:  # A holder has responded, so we wait for it if it is lost later.
            self._request = replace(self._request, fails_fast=False)
        self._size, self.found = content.total, content
        self._last_request_end = self._size if stop is None else stop
        self._is_cached = content.is_cached


class PendingImport(Protocol):
    """Takes the content of an `EntryWriter`. Closing it before `finish` publishes nothing."""

    def send(self, part: Buffer, /) -> None: ...

    def finish(self) -> ImportResult: ...

    def close(self) -> None: ...


class EntryWriter(io.BufferedIOBase):
    """A file that streams into the cache, and publishes its content when it is closed.

    With `autocommit=False`, `close` leaves the decision to a later `commit` or `discard`, as
    fsspec transactions require. A small file holds no connection in the meantime.

    Attributes:
        result: The published entry, or None until then.
    """

    def __init__(
        self,
        find_node: Callable[[], ControlClient],
        deadline: Deadline,
        request: ImportRequest,
        *,
        autocommit: bool = True,
    ) -> None:
        super().__init__()
        self.result: ImportResult | None = None
        self._find_node = find_node
        self._deadline = deadline
        self._request = request
        self._autocommit = autocommit
        self._upload: PendingImport | None = None
        self._buffer = bytearray()
        self._size = 0
        self._is_finished = False
        self._wrapper_count = 0
        self._may_have_pending_text = False
        """Whether a text wrapper has been used since the last flush."""
        self._is_wrapper_collected = False
        self._is_loss_unreported = False
        self._has_failed = False
        self._error_at_open = sys.exception()
        self._pid = os.getpid()
        # Unlike `__del__`, this also runs for a file that is still alive when the program exits.
        self._loss_report = finalize(self, report_loss, self.name, self._pid)
        """Says that the file was dropped. It is detached once the caller knows the outcome."""

    @property
    def name(self) -> str | None:
        """The name of the entry."""
        return self._request.cid

    @property
    def closed(self) -> bool:
        """Whether the file is closed. An `io.TextIOWrapper` asks this before it accepts text."""
        self._may_have_pending_text = self._wrapper_count > 0
        return super().closed

    def record_mode(self, mode: int, *, mask: int = 0) -> None:
        """Close the entry's copies as `mode` is closed, and take its executable bit.

        Call this before the first write. Copies also lack the permission bits in `mask`.
        """
        request = add_mask(self._request, derive_mask(mode, acl=()) | mask)
        self._request = replace(request, executable=bool(mode & stat.S_IXUSR))

    def readable(self) -> bool:
        """Return False. An `io.TextIOWrapper` asks this when it is created."""
        self._wrapper_count += 1
        return False

    def writable(self) -> bool:
        """Return True, because the file is always writable."""
        return True

    def tell(self) -> int:
        """Return the number of bytes written."""
        return self._size

    def write(self, buffer: Buffer, /) -> int:
        """Append all of `buffer`, and return its size in bytes."""
        if super().closed:
            raise ValueError("write to closed file")
        view = require_byte_view(buffer)
        if len(self._buffer) + len(view) < WRITE_BUFFER_BYTES:
            self._buffer += view
        else:
            for start in range(0, len(view), MAX_SEND_BYTES):
                self._send(view[start : start + MAX_SEND_BYTES])
        self._size += len(view)
        return len(view)

    def flush(self) -> None:
        """Send nothing, because the content is published when the file is closed."""
        super().flush()
        self._may_have_pending_text = False

    def close(self) -> None:
        """Publish the content. During an exception, discard the content and raise.

        Wrappers such as `io.TextIOWrapper` call this method without passing on the exception that
        ended their `with` block. That looks the same as a call in an `except` block, and only
        raising the same exception again suits both.

        Raises:
            Interrupted: In place of an exception that would pass for a normal end.
        """
        error = sys.exception()
        if self._is_wrapper_collected:
            self._is_wrapper_collected = False
        elif error is None or error is self._error_at_open:
            self._finish()
        elif not self.closed:
            self.discard()
            self._is_loss_unreported = True
            loss = self._make_loss_error()
            if _is_normal_end(error):
                raise loss
            _log.warning("%s: %r", loss.message, error)  # An outer handler may swallow it.
            error.add_note(str(loss))
            raise error

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if error is None:
            self._prepare_end_of_block()
            self._finish()
        else:
            self._abandon(error)

    def _abandon(self, error: BaseException) -> None:
        """Discard the content because `error` has ended the file's block."""
        if _is_normal_end(error) and not (self._is_finished or self._has_failed):
            report_loss(self.name, self._pid)
        self.discard()

    def __del__(self) -> None:
        self._loss_report()
        self.discard()  # The base class would call `close`, and publish a truncated file.

    def _dealloc_warn(self, _wrapper: object) -> None:
        """Make the next `close` do nothing.

        The `io` wrappers call this when they are collected unclosed, and then flush and close us.
        Whoever holds this file still decides, by closing it or by leaving its `with` block.
        """
        self._is_wrapper_collected = True

    def commit(self) -> None:
        """Publish the content, unless it has been discarded."""
        if self._is_finished:
            return
        try:
            self.result = self._send(b"").finish()
        finally:
            self.discard()

    def discard(self) -> None:
        """Close the file without publishing it."""
        self._loss_report.detach()
        self._is_finished, self._error_at_open = True, None
        self._is_loss_unreported = False
        self._buffer = bytearray()
        if self._upload is not None:
            self._upload.close()
        super().close()

    def _prepare_end_of_block(self) -> None:
        """Collect buffered text, or raise `Interrupted` if `close` has discarded the content."""
        # A wrapper that the caller still holds may have all of the text. We would replace the
        # entry with an empty one. We cannot tell which of several wrappers was flushed.
        if (self._may_have_pending_text or self._wrapper_count > 1) and not self.closed:
            for wrapper in self._find_wrappers():
                wrapper.flush()
        if self._is_loss_unreported:
            self._is_loss_unreported = False
            raise self._make_loss_error()

    def _find_wrappers(self) -> list[io.TextIOWrapper]:
        return find_text_wrappers(self)

    def _make_loss_error(self) -> Interrupted:
        return Interrupted(
            f"cannot import {self.name!r}: it was closed during an exception",
            "to keep what was written, close it after the except block",
        )

    def _finish(self) -> None:
        if self._autocommit:
            self.commit()
        else:
            super().close()

    def _send(self, data: Buffer) -> PendingImport:
        """Send the buffer and then `data`, starting the upload if necessary."""
        if self._has_failed:
            raise Interrupted(
                f"cannot import {self._request.cid!r}: an earlier write failed", "write it again"
            )
        self._has_failed = True  # After any exception, we cannot tell how much was sent.
        self._deadline.restart()
        try:
            if self._upload is None:
                self._upload = self._start_upload()
            self._upload.send(self._buffer)
            self._upload.send(data)
        except BaseException:
            self._loss_report.detach()
            raise
        self._buffer, self._has_failed = bytearray(), False
        return self._upload

    def _start_upload(self) -> PendingImport:
        return self._find_node().start_upload(self._request, is_open_ended=True)


class TextEntryWriter(io.TextIOWrapper):
    """The text form of the `EntryWriter` in its attribute `binary_file`."""

    def __init__(
        self, file: EntryWriter, encoding: str | None, errors: str | None, newline: str | None
    ) -> None:
        super().__init__(file, encoding, errors, newline)
        self.binary_file = file
        # The base class leaves out their byte order mark unless the file is seekable.
        if codecs.lookup(self.encoding).name in ("utf-16", "utf-32"):
            file.write("".encode(self.encoding))

    @property
    def result(self) -> ImportResult | None:
        """The published entry, or None until then."""
        return self.binary_file.result

    def tell(self) -> int:
        """Return the number of bytes written."""
        self.flush()
        return self.binary_file.tell()

    def discard(self) -> None:
        """Close the file without publishing it."""
        self.binary_file.discard()

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if error is not None:
            self.binary_file._abandon(error)
            return
        with self.binary_file:
            if not self.closed:
                self.flush()


def make_replaced_error(name: str) -> Conflict:
    return Conflict(
        f"cannot read {name!r}: it was replaced during the read", "read it again from its start"
    )


def find_text_wrappers(file: object) -> list[io.TextIOWrapper]:
    """Search the heap, which stops all threads."""
    return [item for item in gc.get_referrers(file) if isinstance(item, io.TextIOWrapper)]


def report_loss(name: str | None, pid: int) -> None:
    """Say on stderr that a file which the process `pid` has opened was discarded."""
    if pid != os.getpid():  # A forked child leaves the file to its parent.
        return
    # Any handler would keep a log record off stderr, and there is no caller to raise to.
    with suppress_failed_call(AttributeError, ValueError):  # It is None, broken or closed.
        sys.stderr.write(f"gossipcache: cannot import {name!r}: the file was left unfinished\n")


def _is_normal_end(error: BaseException) -> bool:
    """Return whether `error` ends a loop, a generator or the program without a word."""
    if isinstance(error, SystemExit):
        return not error.code
    return isinstance(error, StopIteration | StopAsyncIteration | GeneratorExit)
