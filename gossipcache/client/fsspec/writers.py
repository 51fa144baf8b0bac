"""The files that fsspec writes to."""

import errno
import gc
import io
import sys
from collections.abc import Buffer, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import finalize, ref

from fsspec.spec import AbstractFileSystem

from gossipcache.client.fsspec.appends import Append, find_appendable
from gossipcache.client.fsspec.dropped_files import DropWatch, settle_dropped
from gossipcache.client.fsspec.errors import translate_write_errors
from gossipcache.client.library.file import (
    WRITE_BUFFER_BYTES,
    EntryWriter,
    PendingImport,
    find_text_wrappers,
)
from gossipcache.client.transport.warnings import warning_handler
from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    Interrupted,
)
from gossipcache.model.results import ImportResult
from gossipcache.requests import TaskQuery


class CompressedWriter(io.BufferedIOBase):
    """Closes a file after its compressor. Most of those leave it open, and so unpublished."""

    def __init__(self, compressor: io.BufferedIOBase, file: FileWriter) -> None:
        self._compressor = compressor
        self._file = file
        self._dealloc_warn = file._dealloc_warn
        self._has_wrapper = False
        file.compressor = ref(compressor)

    def readable(self) -> bool:
        """Return False. An `io.TextIOWrapper` asks this when it is created."""
        self._has_wrapper = True
        return False

    def writable(self) -> bool:
        return True

    def write(self, buffer: Buffer, /) -> int:
        return self._compressor.write(buffer)

    def tell(self) -> int:
        return self._compressor.tell()

    def close(self) -> None:
        super().close()
        self._compressor.close()
        self._file.close()

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if error is None and self._has_wrapper and not self.closed:
            for wrapper in find_text_wrappers(self):
                wrapper.flush()
        self.close()

    def __del__(self) -> None:
        if self._has_wrapper and not self.closed:
            # A wrapper that is dropped closes us. This one may still have text, and comes too late.
            self._file.abandon()
        # The base class would close the file, but that decides for itself once it is dropped.
        self._dealloc_warn(self)
        self._compressor.close()


class FileWriter(EntryWriter):
    """An `EntryWriter` that raises the built-in exceptions, and is published if it is dropped.

    A block of `fsspec.open` ends by asking for `closed`, flushing and closing. That flush passes on
    no text, so `close` goes by the state before the question.
    """

    blocksize = WRITE_BUFFER_BYTES
    _had_pending_text = False
    _was_written = False
    _loss_report: finalize[..., Any]
    _watch: DropWatch | None = None
    """None in a transaction, which decides about its files."""
    compressor: ref[io.BufferedIOBase] | None = None

    def attach(self, fs: AbstractFileSystem, path: str, mode: str) -> None:
        """Set the attributes that all of fsspec's files have."""
        self.fs, self.path, self.mode = fs, path, mode
        self.full_name = fs.unstrip_protocol(path)
        # In a reference cycle, a report that is tied to the file itself would precede `__del__`.
        if self._autocommit and (detached := self._loss_report.detach()):
            _, report, arguments, _ = detached
            self._watch = DropWatch(self, self._find_node)
            self._loss_report = finalize(self._watch, report, *arguments)

    def abandon(self) -> None:
        """Keep the file from being published unless it is closed."""
        if self._watch is not None:
            self._watch.abandon()

    def __del__(self) -> None:
        if sys.exception() not in (None, self._error_at_open):
            self.abandon()
        if not self._is_finished:
            settle_dropped(self)

    def settle_unclosed(self) -> None:
        """Publish a file that nobody will close, or discard it and say so on stderr."""
        # In `open(…).write(compute())`, a failure drops the file before anyone can hear of it.
        is_whole = self._was_written and not self._has_failed
        if is_whole and self._watch is not None and self._watch.may_publish:
            try:
                self.commit()
            except (GossipcacheError, OSError) as error:
                print(f"gossipcache: cannot close {self.name!r}: {error}", file=sys.stderr)
        self._loss_report()
        self.discard()

    def discard(self) -> None:
        super().discard()
        if self._watch is not None:
            self._watch.end()

    @property
    def loc(self) -> int:
        return self.tell()

    def flush(self, force: bool = False) -> None:
        """Send nothing. With `force`, which ends a file in fsspec, publish it as `close` does."""
        super().flush()
        if force:
            self.close()

    @property
    def closed(self) -> bool:
        self._had_pending_text = self._may_have_pending_text
        return super().closed

    def write(self, buffer: Buffer, /) -> int:
        self._had_pending_text, self._was_written = False, True
        return super().write(buffer)

    def _find_wrappers(self) -> list[io.TextIOWrapper]:
        # The wrapper of `fsspec.open` looks as if it held text, but it is among the newest objects.
        young = (item for generation in (0, 1) for item in gc.get_objects(generation))
        wrappers = [item for item in young if issubclass(type(item), io.TextIOWrapper)]
        ours = [item for item in wrappers if id(self) in map(id, gc.get_referents(item))]
        return ours if len(ours) == self._wrapper_count else super()._find_wrappers()

    def close(self) -> None:
        if sys.exception() is self._error_at_open and not self._is_wrapper_collected:
            self._may_have_pending_text |= self._had_pending_text
            self._prepare_end_of_block()
        super().close()

    def commit(self) -> None:
        if self._is_finished:
            return
        if not (self._autocommit or self.closed):  # A transaction has ended.
            self._collect_unclosed()
        with self._translate_errors():
            super().commit()
        assert self.result is not None
        log_warnings(self.result)

    def _collect_unclosed(self) -> None:
        """Collect the text of a file that is still open, or raise if a compressor holds data."""
        compressor = self.compressor and self.compressor()
        if compressor and not compressor.closed:
            compressor.close()  # It would write to the file when it is collected.
            self.discard()
            raise Interrupted(
                f"cannot import {self.name!r}: its compressor is still open",
                "close the file before the transaction ends",
            )
        self._prepare_end_of_block()

    def _send(self, data: Buffer) -> PendingImport:
        with self._translate_errors():
            upload = super()._send(data)
        if self._watch is not None and upload not in self._watch.needed:
            self._watch.needed.append(upload)
        return upload

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        task = TaskQuery(str(self.name), self._request.tag)
        with translate_write_errors(self._find_node, task):
            try:
                yield
            except Conflict as error:
                if self._request.replace or error.code != Conflict.code:
                    raise
                raise FileExistsError(errno.EEXIST, error.message, self.name) from error


class AppendWriter(FileWriter):
    """Adds its content to the end of a file when it is closed; see `Append`."""

    def attach(self, fs: AbstractFileSystem, path: str, mode: str) -> None:
        """Also move the position to the end of the file, or raise if it cannot be appended to."""
        super().attach(fs, path, mode)
        task = TaskQuery(str(self.name), self._request.tag)
        try:
            with self._translate_errors():
                current = find_appendable(self._find_node(), task)
        except BaseException:
            self.discard()
            raise
        self._size = 0 if current is None else current.size

    def _start_upload(self) -> PendingImport:
        return Append(self._find_node, self._request)


def log_warnings(result: ImportResult) -> None:
    """Log what does not fail a write, such as a machine that is off. No caller sees the result."""
    for warning in result.warnings:
        warning_handler.get()(warning)
