"""Tests for log formatting, rate limiting and rotation."""

import errno
import json
import logging
import os
import select
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossipcache.daemon import log as log_module
from gossipcache.daemon.log import (
    MAX_QUEUED_BYTES,
    LineWriter,
    LogFormat,
    configure_logging,
    flush_log,
)


@pytest.fixture(autouse=True)
def restore_logging() -> Iterator[None]:
    logger = logging.getLogger("gossipcache")
    before = (logger.handlers[:], logger.level, logger.propagate)
    hooks = sys.unraisablehook, threading.excepthook
    yield
    logger.handlers[:], logger.level, logger.propagate = before
    sys.unraisablehook, threading.excepthook = hooks


class LogFile:
    """A log destination backed by a temporary file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def configure(self, level: str, log_format: LogFormat) -> None:
        configure_logging(level, log_format, self._descriptor, self.path)

    def read(self) -> str:
        flush_log()
        return self.path.read_text()


@pytest.fixture
def log_file(tmp_path: Path) -> LogFile:
    return LogFile(tmp_path / "log")


def test_json_format_includes_event_fields(log_file: LogFile) -> None:
    log_file.configure("info", "json")
    log = logging.getLogger("gossipcache.dht.membership.swim")
    log.info("member is dead", extra={"fields": {"node": b"\xab\x12", "event": "forged"}})
    log.debug("not shown")
    (line,) = log_file.read().splitlines()
    event = json.loads(line)
    assert event.pop("time").endswith("Z")
    assert event == {
        "level": "info", "module": "dht.membership.swim", "event": "member is dead", "node": "ab12",
    }  # fmt: skip


def test_human_format_escapes_control_characters(log_file: LogFile) -> None:
    log_file.configure("debug", "human")
    log = logging.getLogger("gossipcache.net")
    log.warning("hello from evil\n2026 info daemon: ready", extra={"fields": {"name": "\x1b[2J"}})
    (line,) = log_file.read().splitlines()
    assert " warning net: hello from evil\\n2026" in line
    assert "name=\\x1b[2J" in line


def test_human_format_quotes_field_values(log_file: LogFile) -> None:
    log_file.configure("info", "human")
    fields = {"name": 'x" user=0', "tag": "", "path": "a b\\", "size": 5}
    logging.getLogger("gossipcache.audit").info("import", extra={"fields": fields})
    (line,) = log_file.read().splitlines()
    assert line.endswith(r""" audit: import name="x\" user=0" tag="" path="a b\\" size=5""")


def test_traceback_is_indented_and_escaped(log_file: LogFile) -> None:
    log_file.configure("debug", "human")
    try:
        raise ValueError("evil\n2026 info daemon: ready\x1b[2J")
    except ValueError:
        logging.getLogger("gossipcache.net").exception("a request failed")
    _, *trace = log_file.read().splitlines()
    assert all(line.startswith("    ") for line in trace)
    assert trace[-1] == "    2026 info daemon: ready\\x1b[2J"


def test_traceback_goes_to_log_and_not_stderr(
    log_file: LogFile, capsys: pytest.CaptureFixture[str]
) -> None:
    log_file.configure("error", "json")
    try:
        raise ValueError("inside")
    except ValueError:
        logging.getLogger("gossipcache.daemon").exception("a request failed")
    assert "ValueError: inside" in json.loads(log_file.read())["exception"]
    assert capsys.readouterr().err == ""


def test_full_pipe_does_not_block_and_drops_are_reported() -> None:
    reading, writing = os.pipe()
    configure_logging("info", "human", writing)
    logger = logging.getLogger("gossipcache.test")
    line = "x" * 10_000
    while select.select([], [writing], [], 0)[1]:  # Fill the pipe.
        logger.info("%s", line + str(time.monotonic_ns()))
        time.sleep(0.001)
    for number in range(2 * MAX_QUEUED_BYTES // len(line)):
        logger.info(f"{line}{number}")
    logger.info("lost too")

    with os.fdopen(reading, errors="replace") as pipe:
        while "events dropped" not in (read := pipe.readline()):
            assert line in read
        logger.info("written again")
        assert "written again" in pipe.readline()
    assert os.get_blocking(writing), "other processes may share the descriptor"


def test_logging_continues_after_oversized_event(log_file: LogFile) -> None:
    log_file.configure("info", "human")
    log = logging.getLogger("gossipcache.test")
    log.info("x" * MAX_QUEUED_BYTES)
    assert log_file.read().endswith("xxx\n")
    log.info("next")
    assert log_file.read().endswith(": next\n")


def test_events_are_rate_limited_per_call_site(
    log_file: LogFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_module, "MAX_EVENTS_PER_CALL_SITE", 2)
    log_file.configure("info", "human")
    log = logging.getLogger("gossipcache.test")
    for number in range(5):
        for _ in range(2 if number > 1 else 1):
            log.info("member %d is alive", number)
    log.info("another event")
    lines = [line.split(": ", 1)[1] for line in log_file.read().splitlines()]
    assert lines == [
        "member 0 is alive",
        "member 1 is alive",
        "suppressing similar events for up to an hour",
        "another event",
    ]


def test_duplicate_events_are_logged_once_per_minute_with_count(log_file: LogFile) -> None:
    log_file.configure("info", "human")
    log = logging.getLogger("gossipcache.test")
    now = 1_000_000.0

    def say(after_s: float, text: str, node: int) -> None:
        nonlocal now
        now += after_s
        fields = {"created": now, "fields": {"node": node}}
        record = log.makeRecord(log.name, logging.INFO, __file__, 1, text, (), None)
        log.handle(logging.makeLogRecord(vars(record) | fields))

    for after_s in (0.0, 10.0, 10.0):
        say(after_s, "is slow", 1)
    say(0.0, "is slow", 2)
    say(40.0, "is slow", 1)
    lines = [line.split(": ", 1)[1] for line in log_file.read().splitlines()]
    assert lines == [
        "is slow node=1",
        "is slow node=2",
        "is slow node=1 repeated=2",
        "is slow node=1",
    ]
    say(-5000.0, "is slow", 1)  # Simulate the clock going backwards.
    assert log_file.read().endswith(": is slow node=1\n")
    assert log_file.read().count("\n") == 5


def test_different_exceptions_are_not_deduplicated(log_file: LogFile) -> None:
    log_file.configure("info", "human")
    for error in (ValueError("one"), ValueError("one"), ValueError("another")):
        logging.getLogger("gossipcache.test").error("a request failed", exc_info=error)
    assert log_file.read().count("    ValueError: one\n") == 1
    assert log_file.read().count("    ValueError: another\n") == 1


def test_audit_events_are_never_suppressed(
    log_file: LogFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_module, "MAX_EVENTS_PER_CALL_SITE", 2)
    log_file.configure("info", "human")
    for _ in range(5):
        logging.getLogger("gossipcache.audit").info("import", extra={"fields": {"name": "x"}})
    assert log_file.read().count("audit: import name=x\n") == 5


def test_log_rotates_at_size_limit(log_file: LogFile, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_module, "MAX_FILE_BYTES", 1)
    log_file.configure("info", "human")
    for number in range(7):
        logging.getLogger("gossipcache.test").info("event %d", number)
        assert log_file.read().endswith(f"event {number}\n")
    old = sorted(log_file.path.parent.glob("log.*"))
    assert [path.name for path in old] == ["log.1", "log.2", "log.3", "log.4"]
    assert [path.read_text()[-2] for path in old] == ["5", "4", "3", "2"]


def test_log_survives_external_rename_and_truncation(log_file: LogFile) -> None:
    log_file.configure("info", "human")
    log = logging.getLogger("gossipcache.test")
    log.info("first")
    log_file.read()
    renamed = log_file.path.rename(log_file.path.with_suffix(".old"))
    log.info("second")
    assert log_file.read().endswith("second\n")
    assert renamed.read_text().endswith("first\n")
    os.truncate(log_file.path, 0)
    log.info("third")
    assert log_file.read().endswith("test: third\n")
    assert log_file.read().count("\n") == 1


def test_lines_are_buffered_while_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_full = True

    def write(descriptor: int, data: memoryview) -> int:
        if is_full:
            raise OSError(errno.ENOSPC, "full")
        return real_write(descriptor, data[:5])

    real_write, path = os.write, tmp_path / "log"
    writer = LineWriter(os.open(path, os.O_WRONLY | os.O_CREAT))
    monkeypatch.setattr(log_module, "WRITE_RETRY_INTERVAL_S", 0.001)
    monkeypatch.setattr(os, "write", write)
    writer.put("while it is full")
    writer.flush(timeout_s=60.0)
    assert path.read_text() == ""
    is_full = False
    writer.put("afterwards")
    while path.read_text().count("\n") < 2:
        writer.flush()
    assert path.read_text() == "while it is full\nafterwards\n"
