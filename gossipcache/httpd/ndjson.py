"""Newline-delimited JSON responses, used for progress updates and batch results."""

import json
from collections.abc import Awaitable, Callable

import msgspec
import trio

from gossipcache.errors import GossipcacheError
from gossipcache.model.results import Progress, ProgressCallback

NDJSON_HEADER = ("content-type", "application/x-ndjson")
PROGRESS_INTERVAL_S = 0.1


class ProgressWriter:
    """A writer that sends progress as NDJSON lines, at most once per `PROGRESS_INTERVAL_S`."""

    def __init__(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        self._write = write
        self._latest: Progress | None = None
        self._wakeup = trio.Event()
        self._finished = trio.Event()

    def report(self, progress: Progress) -> None:
        """Queue `progress`, replacing any update that has not been written yet."""
        self._latest = progress
        self._wakeup.set()

    async def run[R](self, operation: Callable[[ProgressCallback], Awaitable[R]]) -> R:
        """Run `operation`, writing progress lines while it runs, and return its result."""
        failure: Exception | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write_lines)
            try:
                result = await operation(self.report)
            except Exception as error:
                failure = error
            self._finished.set()
            self._wakeup.set()
        if failure is not None:
            raise failure
        return result

    async def _write_lines(self) -> None:
        while True:
            await self._wakeup.wait()
            self._wakeup = trio.Event()
            progress, self._latest = self._latest, None
            if progress is not None:
                try:
                    await self._write(encode_line({"progress": progress}))
                except trio.BrokenResourceError, trio.ClosedResourceError:
                    return
            if self._finished.is_set():
                return
            with trio.move_on_after(PROGRESS_INTERVAL_S):
                await self._finished.wait()


def encode_line(value: object) -> bytes:
    """Encode `value`, which may contain structs and dataclasses, as one line of JSON."""
    try:
        return msgspec.json.encode(value) + b"\n"
    except UnicodeEncodeError:  # A path that is not valid UTF-8.
        return json.dumps(msgspec.to_builtins(value)).encode() + b"\n"


def encode_error_line(error: GossipcacheError) -> bytes:
    """Encode `error` as a line of the form `{"error": {"code", "message", "hint"}}`."""
    return encode_line({"error": _error_to_dict(error)})


def encode_entry_error(index: int, error: GossipcacheError) -> bytes:
    """Encode the error of one entry of a batch."""
    return encode_line({"entry": index, "error": _error_to_dict(error)})


def _error_to_dict(error: GossipcacheError) -> dict[str, str]:
    return {"code": error.code, "message": error.message, "hint": error.hint}
