"""The files that fsspec writes to."""

import errno
import gc
import io
import os
import sys
import threading
from collections.abc import Buffer, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet, finalize, ref

from fsspec.spec import AbstractFileSystem

from gossipcache.client.fsspec.appends import Append, find_appendable
from gossipcache.client.fsspec.errors import translate_write_errors
from gossipcache.client.library.file import (
    WRITE_BUFFER_BYTES,
    EntryWriter,
    PendingImport,
    find_text_wrappers,
    report_loss,
)
from gossipcache.client.transport.warnings import warning_handler
from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    Interrupted,
)
from gossipcache.model.results import ImportResult
from gossipcache.requests import TaskQuery
from gossipcache.system.os_errors import failed_call


class CompressedWriter(io.BufferedIOBase):
    """Closes a file after its compressor. Most of those leave it open, and so unpublished."""

    def __init__(self, compressor: io.BufferedIOBase, file: FileWriter) -> None:
        self._compressor = compressor
        self._file = file
        self._dealloc_warn = file._dealloc_warn
        self._has_wrapper = False
        file.compressor = ref(compressor)
        hold_until_finalized(self, compressor)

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
            self._file.is_cut_short = True
        # The base class would close the file, but that decides for itself once it is dropped.
        self._dealloc_warn(self)
        self._compressor.close()


class FileWriter(EntryWriter):
    """An `EntryWriter` that raises the built-in exceptions, and is published if it is dropped.

    DuckDB leaves files open, and relies on fsspec to close them once they are dropped.

    A block of `fsspec.open` ends by asking for `closed`, flushing and closing. That flush passes on
    no text, so `close` goes by the state before the question.
    """

    blocksize = WRITE_BUFFER_BYTES
    is_cut_short = False
    """Whether the file must be discarded unless it is closed."""
    compressor: ref[io.BufferedIOBase] | None = None
    _had_pending_text = False
    _was_written = False
    _at_exit: finalize[..., Any] | None = None
    """None in a transaction, which decides about its files."""

    def attach(self, fs: AbstractFileSystem, path: str, mode: str) -> None:
        """Set the attributes that all of fsspec's files have."""
        self.fs, self.path, self.mode = fs, path, mode
        self.full_name = fs.unstrip_protocol(path)
        if self._autocommit:
            self._loss_report.detach()  # In a reference cycle, it would precede `__del__`.
            self._thread = threading.current_thread()
            self._fatal_error_at_open = _get_fatal_error()
            self._at_exit = finalize(self, _close_at_exit, WeakSet([self]))
            hold_until_finalized(self, self._find_node)

    def __del__(self) -> None:
        if self._at_exit is None:
            super().__del__()
            return
        is_in_cycle = not self._at_exit.alive  # Only the collector calls it before `__del__`.
        if is_in_cycle and self._may_have_pending_text:
            self.is_cut_short = True  # The wrapper that has the text will be finalized after us.
        if sys.exception() not in (None, self._error_at_open):
            self.is_cut_short = True
        self._settle_unclosed()

    def close_at_exit(self) -> None:
        """Treat the file as dropped, while the interpreter can still reach the node."""
        is_dying = _get_fatal_error() is not self._fatal_error_at_open
        # A daemon thread may be in the middle of the file.
        is_in_use = self._thread is not threading.current_thread() and self._thread.is_alive()
        self.is_cut_short |= is_dying or is_in_use
        try:
            if self._pid == os.getpid() and not self.is_cut_short:
                _close_wrappers(self, seen={id(self)})
        except Exception:
            self.is_cut_short = True
            raise
        finally:
            self._settle_unclosed()

    def _settle_unclosed(self) -> None:
        """Publish a file that nobody will close, or discard it and say so on stderr."""
        if self._is_finished:
            return
        # In `open(…).write(compute())`, a failure drops the file before anyone can hear of it.
        is_whole = self._was_written and not (self._has_failed or self.is_cut_short)
        if is_whole and self._pid == os.getpid():
            try:
                self.commit()
            except (GossipcacheError, failed_call()) as error:
                print(f"gossipcache: cannot close {self.name!r}: {error}", file=sys.stderr)
        elif not self._has_failed:
            report_loss(self.name, self._pid)
        self.discard()

    def discard(self) -> None:
        super().discard()
        if self._at_exit is not None:
            self._at_exit.detach()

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
        is_first = self._upload is None
        with self._translate_errors():
            upload = super()._send(data)
        if is_first:
            hold_until_finalized(self, upload)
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


def hold_until_finalized(owner: object, part: object) -> None:
    """Keep `part` open until `owner` has been finalized.

    The collector finalizes the objects of a reference cycle in any order, and so could close `part`
    while `owner` still has data for it. The argument of a finalizer is not a part of the cycle.
    """
    finalize(owner, id, part).atexit = False


def _get_fatal_error() -> BaseException | None:
    """Return the last exception that nobody caught. Only an interactive session survives one."""
    return getattr(sys, "last_exc", None)


def _close_at_exit(files: WeakSet[FileWriter]) -> None:
    """Close the file in `files`. There is none if this is called because it has been dropped."""
    for file in files:
        file.close_at_exit()


def _close_wrappers(file: object, seen: set[int]) -> None:
    """Close what holds `file` and would close itself when dropped, starting from the outside."""
    holders = gc.get_referrers(file)
    attributes = [holder for holder in holders if type(holder) is dict]
    for holder in (*holders, *gc.get_referrers(*attributes)):
        is_writer = all(hasattr(type(holder), name) for name in ("write", "close", "__del__"))
        if is_writer and id(holder) not in seen:
            seen.add(id(holder))
            _close_wrappers(holder, seen)
            holder.close()


def log_warnings(result: ImportResult) -> None:
    """Log what does not fail a write, such as a machine that is off. No caller sees the result."""
    for warning in result.warnings:
        warning_handler.get()(warning)
