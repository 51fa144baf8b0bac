"""Structured logging for the daemon: one event per line, as text or JSON.

Modules log through `logging.getLogger("gossipcache...")` and pass values in `extra={"fields":
{...}}`. Never log keys, secrets or tokens.

A background thread writes and rotates the log, so that a blocked pipe, a full disk or a closed
terminal cannot stall the node.

Identical events are collapsed into one line per minute with a repeat count. Audit events
(`gossipcache.audit`) are exempt.
"""

import json
import logging
import math
import os
import select
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from gossipcache.home.private_files import open_private_file
from gossipcache.model.units import escape_control_chars
from gossipcache.system.build import format_build

LogFormat = Literal["human", "json"]

STDOUT, STDERR = 1, 2
MAX_QUEUED_BYTES = 2**20
"""New lines are dropped once this many bytes are waiting to be written."""
MAX_EVENTS_PER_CALL_SITE = 1000
"""Limit per `RATE_LIMIT_WINDOW_S`. It keeps a misbehaving peer from filling the disk with logs."""
RATE_LIMIT_WINDOW_S = 3600.0
DEDUP_WINDOW_S = 60.0
"""Repeats of an event within this window are counted instead of written."""
MAX_FILE_BYTES = 16 * 2**20
BACKUP_COUNT = 4
"""The number of rotated files to keep, as `node.log.1`, `node.log.2` and so on."""
AUDIT_LOGGER = "gossipcache.audit"
_CLEARED_RECORD_ATTRIBUTES = {"args": None, "exc_info": None, "exc_text": None}
WRITE_RETRY_INTERVAL_S = 1.0
FLUSH_TIMEOUT_S = 1.0
"""How long an exiting process waits for queued lines to be written."""


class HumanFormatter(logging.Formatter):
    """A formatter for lines like `2026-01-31T12:00:00.123Z info audit: import name="my model"`."""

    def format(self, record: logging.LogRecord) -> str:
        """Format an event as one line, followed by its indented traceback if it has one."""
        fields = "".join(
            f" {name}={quote_logfmt(value)}" for name, value in _get_extra_fields(record).items()
        )
        line = (
            f"{_format_timestamp(record)} {record.levelname.lower():7} {_get_module_name(record)}:"
            f" {escape_control_chars(record.getMessage())}{fields}"
        )
        trace = self.formatException(record.exc_info).splitlines() if record.exc_info else ()
        return "\n    ".join((line, *map(escape_control_chars, trace)))


class JsonFormatter(logging.Formatter):
    """A formatter for JSON lines with `time`, `level`, `module`, `event` and any extra fields."""

    def format(self, record: logging.LogRecord) -> str:
        """Format an event. Its extra fields cannot override the standard ones."""
        fixed = {
            "time": _format_timestamp(record),
            "level": record.levelname.lower(),
            "module": _get_module_name(record),
            "event": record.getMessage(),
        }
        if record.exc_info:
            fixed["exception"] = self.formatException(record.exc_info)
        return json.dumps({**_get_extra_fields(record), **fixed}, default=_stringify)


class LineWriter:
    """A queue of lines that a background thread writes, so that callers never block.

    We cannot set O_NONBLOCK instead, because other processes, such as the user's shell, may share
    the descriptor. `format_dropped` builds the line that reports dropped lines. Pass the
    descriptor's `path` to enable rotation.
    """

    def __init__(
        self,
        descriptor: int,
        format_dropped: Callable[[int], str] = "{} lines dropped".format,
        path: Path | None = None,
    ) -> None:
        self._descriptor = descriptor
        self._format_drop_notice = format_dropped
        self._path = path
        self._changed = threading.Condition()
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._dropped_count = 0
        self._is_idle = True
        self._is_failing = False
        threading.Thread(target=self._write_loop, name="log", daemon=True).start()

    def put(self, line: str) -> None:
        """Queue `line`, or drop and count it if the queue is full."""
        data = line.encode(errors="backslashreplace") + b"\n"
        with self._changed:
            is_full = self._queued_bytes + len(data) > MAX_QUEUED_BYTES
            if self._dropped_count or (self._queue and is_full):
                self._dropped_count += 1
                return
            self._queue.append(data)
            self._queued_bytes += len(data)
            self._changed.notify_all()

    def flush(self, timeout_s: float = FLUSH_TIMEOUT_S) -> None:
        """Wait until the queue is empty, a write fails, or the timeout expires."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._is_failing or (self._is_idle and not self._queue), timeout_s
            )

    def _write_loop(self) -> None:
        while True:
            with self._changed:
                self._is_idle = True
                self._changed.notify_all()
                self._changed.wait_for(lambda: bool(self._queue))
                self._is_idle = False
                data = b"".join(self._queue)
                self._queue.clear()
                self._queued_bytes = 0
                if self._dropped_count:
                    data += self._format_drop_notice(self._dropped_count).encode() + b"\n"
                    self._dropped_count = 0
            if self._path is not None:
                with suppress(OSError):  # Keep writing to the current file.
                    self._rotate_if_needed(self._path)
            self._write_with_retry(memoryview(data))

    def _rotate_if_needed(self, path: Path) -> None:
        """Open a new file if the current one is too large or has been moved away from `path`."""
        current = os.fstat(self._descriptor)
        if path.exists() and os.path.samestat(current, path.stat()):
            if current.st_size < MAX_FILE_BYTES:
                return
            for number in range(BACKUP_COUNT - 1, 0, -1):
                with suppress(FileNotFoundError):
                    os.replace(f"{path}.{number}", f"{path}.{number + 1}")
            os.replace(path, f"{path}.1")
        new = open_private_file(path, os.O_WRONLY | os.O_APPEND)
        os.dup2(new, self._descriptor)
        os.close(new)

    def _write_with_retry(self, data: memoryview) -> None:
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
                self._is_failing = False
            except BlockingIOError:  # Another process has set O_NONBLOCK.
                select.select([], [self._descriptor], [], WRITE_RETRY_INTERVAL_S)
            except OSError:
                with self._changed:
                    self._is_failing = True
                    self._changed.notify_all()
                time.sleep(WRITE_RETRY_INTERVAL_S)


@dataclass(slots=True)
class _DedupState:
    """Deduplication state for a log event: when it was first logged and how often it repeated."""

    first_logged_at: float
    count: int = 0
    summary: logging.LogRecord | None = None


class _RateLimitingHandler(logging.Handler):
    """A handler that deduplicates and rate-limits events, then queues them on a `LineWriter`."""

    def __init__(self, descriptor: int, formatter: logging.Formatter, path: Path | None) -> None:
        super().__init__()
        self.setFormatter(formatter)
        self._writer = LineWriter(descriptor, self._format_drop_notice, path)
        self._counts: Counter[tuple[str, int]] = Counter()
        """Events in the current rate limit window, by call site."""
        self._window_end = 0.0
        self._repeated: dict[tuple[str, int, str, str], _DedupState] = {}
        """Events in the current deduplication window, oldest first."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.name == AUDIT_LOGGER:
            self._writer.put(self.format(record))
            return
        self._emit_repeat_summaries(record.created)
        message, fields = record.getMessage(), _get_extra_fields(record)
        error = record.exc_info[1] if record.exc_info else None
        event = record.pathname, record.lineno, message, repr((fields, error))
        repeated = self._repeated.get(event)
        if repeated is not None:
            repeated.count += 1
            summary = {"msg": message, "fields": {**fields, "repeated": repeated.count}}
            # Drop the exception, because its traceback would keep every frame's locals alive.
            repeated.summary = logging.makeLogRecord(
                vars(record) | _CLEARED_RECORD_ATTRIBUTES | summary
            )
            return
        if not self._window_end - RATE_LIMIT_WINDOW_S <= record.created < self._window_end:
            self._counts.clear()
            self._window_end = record.created + RATE_LIMIT_WINDOW_S
        call_site = record.pathname, record.lineno
        self._counts[call_site] += 1
        if self._counts[call_site] <= MAX_EVENTS_PER_CALL_SITE:
            self._repeated[event] = _DedupState(record.created)
            self._writer.put(self.format(record))
        if self._counts[call_site] == MAX_EVENTS_PER_CALL_SITE:
            self._writer.put(self._format_warning("suppressing similar events for up to an hour"))

    def _emit_repeat_summaries(self, now: float) -> None:
        """Log the repeat count of each event whose deduplication window has expired.

        A window also expires if the wall clock is set back to before its start.
        """
        while self._repeated:
            event, oldest = next(iter(self._repeated.items()))
            if oldest.first_logged_at <= now < oldest.first_logged_at + DEDUP_WINDOW_S:
                return
            del self._repeated[event]
            if oldest.summary is not None:
                self._writer.put(self.format(oldest.summary))

    def flush(self) -> None:
        """Write pending repeat counts and wait briefly for the queue to empty."""
        self._emit_repeat_summaries(math.inf)
        self._writer.flush()

    def _format_drop_notice(self, count: int) -> str:
        return self._format_warning(f"{count} events dropped: the log was not writable")

    def _format_warning(self, event: str) -> str:
        name, level = "gossipcache.log", logging.WARNING
        return self.format(logging.LogRecord(name, level, __file__, 0, event, None, None))


def configure_logging(
    level: str, log_format: LogFormat, descriptor: int = STDERR, path: Path | None = None
) -> None:
    """Send the package's log, and uncaught exceptions, to `descriptor`.

    Pass the descriptor's `path` to enable rotation.
    """
    formatter = JsonFormatter() if log_format == "json" else HumanFormatter()
    # The first traceback imports modules, which fails once the process has run out of descriptors.
    formatter.formatException((OSError, OSError(), None))
    logger = logging.getLogger("gossipcache")
    logger.handlers[:] = [_RateLimitingHandler(descriptor, formatter, path)]
    logger.setLevel(level.upper())
    logger.propagate = False
    sys.unraisablehook = _log_unraisable
    threading.excepthook = _log_thread_exception


def start_debug_log() -> None:
    """Write every event to stderr at once, for a command that runs without a permanent node."""
    handler = logging.StreamHandler()
    handler.setFormatter(HumanFormatter())
    logger = logging.getLogger("gossipcache")
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    logger.debug("%s has started", format_build(), extra={"fields": {"pid": os.getpid()}})


def flush_log() -> None:
    """Wait briefly for queued lines to be written. Call this before `os._exit`."""
    for handler in logging.getLogger("gossipcache").handlers:
        handler.flush()


def _log_unraisable(error: sys.UnraisableHookArgs) -> None:
    logging.getLogger("gossipcache.daemon").error(
        "exception ignored in %r", error.object, exc_info=error.exc_value
    )


def _log_thread_exception(error: threading.ExceptHookArgs) -> None:
    logging.getLogger("gossipcache.daemon").error(
        "uncaught exception in thread", exc_info=error.exc_value
    )


def _get_extra_fields(record: logging.LogRecord) -> dict[str, object]:
    fields = getattr(record, "fields", None)
    return fields if isinstance(fields, dict) else {}


def _format_timestamp(record: logging.LogRecord) -> str:
    seconds = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
    return f"{seconds}.{int(record.msecs):03d}Z"


def _get_module_name(record: logging.LogRecord) -> str:
    return record.name.removeprefix("gossipcache.")


def _stringify(value: object) -> str:
    return value.hex() if isinstance(value, bytes) else escape_control_chars(str(value))


def quote_logfmt(value: object) -> str:
    """Format a logfmt value, quoting it if it is empty or contains a space, a quote or `=`."""
    text = _stringify(value)
    if text and not set(text) & set(' "='):
        return text
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'
