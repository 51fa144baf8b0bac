"""Structured logs of one node process: one event a line, for people or as JSON.

Modules log through `logging.getLogger("gossipcache.…")`; values go into
`extra={"fields": {...}}`. Keys, secrets and tokens are never passed to a logger.

A thread writes the lines, since a pipe that nobody reads, a full disk or a terminal that went away
must not stop the node. The thread also begins a new file when the old one is long.

An event that comes again and again is written once a minute, with the number of its repetitions.
What users did (`gossipcache.audit`) is always written.
"""

from __future__ import annotations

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

from gossipcache.home.directory import open_private

LogFormat = Literal["human", "json"]

STDOUT, STDERR = 1, 2
MAX_QUEUED_BYTES = 2**20
"""If more bytes wait to be written, further lines are dropped."""
MAX_EVENTS_PER_CALL_SITE = 1000
"""Most events from one line of the program within an hour. Otherwise another node could fill the
disk, for example by joining and leaving again and again."""
RATE_LIMIT_WINDOW_S = 3600.0
DEDUP_WINDOW_S = 60.0
"""An event that comes again within this time is only counted."""
MAX_FILE_BYTES = 16 * 2**20
BACKUP_COUNT = 4
"""The old files `node.log.1` to `node.log.4` are kept."""
AUDIT_LOGGER = "gossipcache.audit"
_WITHOUT_EXCEPTION = {"args": None, "exc_info": None, "exc_text": None}
WRITE_RETRY_INTERVAL_S = 1.0
FLUSH_TIMEOUT_S = 1.0
"""How long an ending process waits for its last lines."""


class HumanFormatter(logging.Formatter):
    """`2026-01-31T12:00:00.123Z info    audit: import node=a user=1000 cid="my model" …`."""

    def format(self, record: logging.LogRecord) -> str:
        """One event; an exception's traceback follows on indented lines."""
        fields = "".join(
            f" {name}={quote_logfmt(value)}" for name, value in _fields(record).items()
        )
        line = (
            f"{_timestamp(record)} {record.levelname.lower():7} {_module(record)}:"
            f" {_escape_unprintable(record.getMessage())}{fields}"
        )
        trace = self.formatException(record.exc_info).splitlines() if record.exc_info else ()
        return "\n    ".join((line, *map(_escape_unprintable, trace)))


class JsonFormatter(logging.Formatter):
    """One JSON object a line: time, level, module, event, and the event's own fields."""

    def format(self, record: logging.LogRecord) -> str:
        """One event; the event's fields never replace the fixed ones."""
        fixed = {
            "time": _timestamp(record),
            "level": record.levelname.lower(),
            "module": _module(record),
            "event": record.getMessage(),
        }
        if record.exc_info:
            fixed["exception"] = self.formatException(record.exc_info)
        return json.dumps({**_fields(record), **fixed}, default=_stringify)


class LineWriter:
    """Writes lines in a separate thread, so that no caller waits.

    The flags of the descriptor do not change, since other processes such as the user's shell may
    share it.
    """

    def __init__(
        self,
        descriptor: int,
        format_dropped: Callable[[int], str] = "{} lines were lost".format,
        path: Path | None = None,
    ) -> None:
        """`lost` makes the line that reports dropped lines. `path`: the file behind `descriptor`,
        if the writer should begin a new one when it is long, or was renamed."""
        self._descriptor = descriptor
        self._format_dropped = format_dropped
        self._path = path
        self._changed = threading.Condition()
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._dropped_count = 0
        self._is_idle = True
        self._is_failing = False
        threading.Thread(target=self._run, name="log", daemon=True).start()

    def put(self, line: str) -> None:
        """Queues `line`. If too much waits already, drops and counts it."""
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
        """Returns when all lines are written, cannot be written now, or the time is over."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._is_failing or (self._is_idle and not self._queue), timeout_s
            )

    def _run(self) -> None:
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
                    data += self._format_dropped(self._dropped_count).encode() + b"\n"
                    self._dropped_count = 0
            if self._path is not None:
                with suppress(OSError):  # Then the old file goes on.
                    self._rotate(self._path)
            self._write(memoryview(data))

    def _rotate(self, path: Path) -> None:
        """Begins a new file if the present one is long, or is not at `path` any more."""
        current = os.fstat(self._descriptor)
        if path.exists() and os.path.samestat(current, path.stat()):
            if current.st_size < MAX_FILE_BYTES:
                return
            for number in range(BACKUP_COUNT - 1, 0, -1):
                with suppress(FileNotFoundError):
                    os.replace(f"{path}.{number}", f"{path}.{number + 1}")
            os.replace(path, f"{path}.1")
        new = open_private(path, os.O_WRONLY | os.O_APPEND)
        os.dup2(new, self._descriptor)
        os.close(new)

    def _write(self, data: memoryview) -> None:
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
                self._is_failing = False
            except BlockingIOError:  # somebody else made the descriptor non-blocking
                select.select([], [self._descriptor], [], WRITE_RETRY_INTERVAL_S)
            except OSError:
                with self._changed:
                    self._is_failing = True
                    self._changed.notify_all()
                time.sleep(WRITE_RETRY_INTERVAL_S)


@dataclass(slots=True)
class _RepeatedEvent:
    """An event that was written at `since`, and how often it has come since then."""

    since: float
    count: int = 0
    last: logging.LogRecord | None = None


class _LogHandler(logging.Handler):
    """Hands each event to a `LineWriter`."""

    def __init__(self, descriptor: int, formatter: logging.Formatter, path: Path | None) -> None:
        super().__init__()
        self.setFormatter(formatter)
        self._writer = LineWriter(descriptor, self._format_dropped, path)
        self._counts: Counter[tuple[str, int]] = Counter()
        """The events of this hour, by the line of the program that they come from."""
        self._window_end = 0.0
        self._repeated: dict[tuple[str, int, str, str], _RepeatedEvent] = {}
        """The events of the last minute, the oldest first."""

    def emit(self, record: logging.LogRecord) -> None:
        """Never waits."""
        if record.name == AUDIT_LOGGER:
            self._writer.put(self.format(record))
            return
        self._emit_repeat_summaries(record.created)
        message, fields = record.getMessage(), _fields(record)
        error = record.exc_info[1] if record.exc_info else None
        event = record.pathname, record.lineno, message, repr((fields, error))
        if (repeated := self._repeated.get(event)) is not None:
            repeated.count += 1
            summary = {"msg": message, "fields": {**fields, "repeated": repeated.count}}
            # Without the exception, which would keep the local variables of all functions alive.
            repeated.last = logging.makeLogRecord(vars(record) | _WITHOUT_EXCEPTION | summary)
            return
        if not self._window_end - RATE_LIMIT_WINDOW_S <= record.created < self._window_end:
            self._counts.clear()
            self._window_end = record.created + RATE_LIMIT_WINDOW_S
        call_site = record.pathname, record.lineno
        self._counts[call_site] += 1
        if self._counts[call_site] <= MAX_EVENTS_PER_CALL_SITE:
            self._repeated[event] = _RepeatedEvent(record.created)
            self._writer.put(self.format(record))
        if self._counts[call_site] == MAX_EVENTS_PER_CALL_SITE:
            self._writer.put(
                self._format_warning("more events like the last one are left out for an hour")
            )

    def _emit_repeat_summaries(self, now: float) -> None:
        """Writes each event that was repeated once more, if its minute is over at `now`. Does not
        trust the clock to go forward."""
        while self._repeated:
            event, oldest = next(iter(self._repeated.items()))
            if oldest.since <= now < oldest.since + DEDUP_WINDOW_S:
                return
            del self._repeated[event]
            if oldest.last is not None:
                self._writer.put(self.format(oldest.last))

    def flush(self) -> None:
        """Waits a moment for the last lines; Python calls this when the process ends."""
        self._emit_repeat_summaries(math.inf)
        self._writer.flush()

    def _format_dropped(self, count: int) -> str:
        return self._format_warning(
            f"{count} events are missing here: the log could not be written"
        )

    def _format_warning(self, event: str) -> str:
        name, level = "gossipcache.log", logging.WARNING
        return self.format(logging.LogRecord(name, level, __file__, 0, event, None, None))


def configure_logging(
    level: str, log_format: LogFormat, descriptor: int = STDERR, path: Path | None = None
) -> None:
    """Sends the log of this package, from `level` on, to `descriptor`. The same for errors that
    nobody catches. `path`: see `LineWriter`."""
    formatter = JsonFormatter() if log_format == "json" else HumanFormatter()
    logger = logging.getLogger("gossipcache")
    logger.handlers[:] = [_LogHandler(descriptor, formatter, path)]
    logger.setLevel(level.upper())
    logger.propagate = False
    sys.unraisablehook = _log_unraisable
    threading.excepthook = _log_thread_exception


def flush_log() -> None:
    """Waits a moment for the last lines. Call this before `os._exit`."""
    for handler in logging.getLogger("gossipcache").handlers:
        handler.flush()


def _log_unraisable(error: sys.UnraisableHookArgs) -> None:
    logging.getLogger("gossipcache.daemon").error(
        "an error was ignored in %r", error.object, exc_info=error.exc_value
    )


def _log_thread_exception(error: threading.ExceptHookArgs) -> None:
    logging.getLogger("gossipcache.daemon").error("a thread failed", exc_info=error.exc_value)


def _fields(record: logging.LogRecord) -> dict[str, object]:
    fields = getattr(record, "fields", None)
    return fields if isinstance(fields, dict) else {}


def _timestamp(record: logging.LogRecord) -> str:
    seconds = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
    return f"{seconds}.{int(record.msecs):03d}Z"


def _module(record: logging.LogRecord) -> str:
    return record.name.removeprefix("gossipcache.")


def _stringify(value: object) -> str:
    return value.hex() if isinstance(value, bytes) else _escape_unprintable(str(value))


def quote_logfmt(value: object) -> str:
    """A value in logfmt. One with a space, a quote or `=` stands in quotes."""
    text = _stringify(value)
    if text and not set(text) & set(' "='):
        return text
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


def _escape_unprintable(text: str) -> str:
    """Escapes line breaks, so that text from other nodes cannot forge log lines."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
