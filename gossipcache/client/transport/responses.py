"""Decode the responses of the control API: results, errors, progress and content."""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress

import msgspec

from gossipcache.client.transport.http import (
    HttpConnection,
    HttpResponse,
    MalformedResponse,
)
from gossipcache.errors import (
    ConnectionLost,
    NodeUnreachable,
    TimedOut,
    UnsupportedVersion,
    from_code,
)
from gossipcache.model.fields import JsonObject
from gossipcache.model.results import (
    ContentResult,
    Progress,
    ProgressCallback,
)
from gossipcache.requests import (
    ContentRequest,
    Request,
)
from gossipcache.system.os_errors import failed_call
lazy from gossipcache.client.transport.http import Part

COPY_BUFFER_BYTES = 1024 * 1024


@contextmanager
def map_connection_errors() -> Iterator[None]:
    """Translate socket and HTTP errors into `ConnectionLost`."""
    try:
        yield
    except (failed_call(), MalformedResponse) as error:
        raise _convert_connection_error(error) from error


def _convert_connection_error(error: OSError | MalformedResponse) -> ConnectionLost:
    return ConnectionLost("lost the connection to the node", "run 'gossipcache node logs'")


class _Failure(msgspec.Struct):
    code: str
    message: str
    hint: str = ""


class _Line(msgspec.Struct):
    """One line of a streamed response, or the body of an error response."""

    progress: Progress | None = None
    result: JsonObject | None = None
    error: _Failure | None = None
    entry: int | None = None
    """In the response to a batch, the index of the request."""
    range: int = 0
    """The index of the entry's range."""
    bytes: int | None = None
    """The length of the content that follows the line."""
    more: bool = False
    """Whether more of that entry's content follows."""
    total: int = 0
    waits_for: str | None = None

    def get_result(self) -> JsonObject:
        """Return the result, or raise the error that the line reports."""
        if self.error is not None:
            raise from_code(self.error.code, self.error.message, self.error.hint)
        if self.result is None:
            raise NodeUnreachable("invalid response on the control socket: missing result")
        return self.result


_LINE_DECODER = msgspec.json.Decoder(_Line)


class ApiResponse:
    """A response from the control API.

    Closing the response calls `release` once, passing the connection and a reusability flag.
    """

    def __init__(
        self,
        connection: HttpConnection,
        response: HttpResponse,
        release: Callable[[HttpConnection, bool], None],
    ) -> None:
        self.connection = connection
        self._response = response
        self._release = release
        self._is_open = True

    def take_fds(self) -> list[int]:
        """Return the descriptors sent with the response. The caller must close them."""
        fds = self.connection.received_fds.copy()
        self.connection.received_fds.clear()
        return fds

    def read_next_head(self) -> None:
        """Advance from an interim response to the final one."""
        with map_connection_errors():
            self._response = self.connection.read_response()

    def read(self, count: int | None = None) -> bytes:
        try:  # A batch calls this for each file, so `map_connection_errors` would be too slow.
            return self._response.read(count)
        except (failed_call(), MalformedResponse) as error:
            raise _convert_connection_error(error) from error

    def iter_bytes(self, count: int) -> Iterator[bytes]:
        """Yield the next `count` bytes in chunks."""
        while count:
            part = self.read(min(count, COPY_BUFFER_BYTES))
            if not part:
                raise NodeUnreachable("the node closed the connection mid-response")
            count -= len(part)
            yield part

    def read_line(self) -> _Line:
        try:
            text = self._response.read_line()
        except (failed_call(), MalformedResponse) as error:
            raise _convert_connection_error(error) from error
        if not text.endswith(b"\n"):
            raise ConnectionLost(
                "the node stopped while handling the request",
                "run 'gossipcache node start' and try again",
            )
        return parse_line(text)

    def read_interim_result(self, on_progress: ProgressCallback | None) -> JsonObject:
        """Pass progress lines to `on_progress`, and return the result that follows them."""
        line = self.read_line()
        while line.progress is not None:
            if on_progress is not None:
                on_progress(line.progress)
            line = self.read_line()
        return line.get_result()

    def read_result(self, on_progress: ProgressCallback | None) -> JsonObject:
        """Call `read_interim_result`, and finish the response."""
        result = self.read_interim_result(on_progress)
        self.finish()
        return result

    def finish(self) -> None:
        """Consume the end of the response, so that the connection can be reused."""
        # We already have the result.
        with suppress(ConnectionLost, TimedOut), map_connection_errors():
            self._response.finish()

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            self._release(self.connection, self._response.is_complete and self.connection.reusable)


class Upload[R]:
    """A request whose body is still being sent. Closing it before `finish` cancels the operation.

    `response` has status 100, so the node is reading and no part is lost to a stale connection.
    """

    def __init__(self, request: Request[R], response: ApiResponse) -> None:
        self._request_type = type(request)
        self._response = response

    def send(self, part: Part) -> None:
        """Send part of the body, or raise the error that made the node stop reading."""
        if not self._response.connection.send_chunk(part):
            self._read_result(None)
            raise NodeUnreachable("the node closed the connection mid-request")

    def finish(self, on_progress: ProgressCallback | None = None) -> R:
        """Complete the body, and return the result of the operation."""
        self._response.connection.send_last_chunk()
        return self._read_result(on_progress)

    def close(self) -> None:
        self._response.close()

    def _read_result(self, on_progress: ProgressCallback | None) -> R:
        self._response.read_next_head()
        return decode_result(self._request_type, self._response.read_result(on_progress))


class ContentStream:
    """An iterator over the verified content of a task.

    To release the connection, either exhaust the iterator or use it as a context manager.
    """

    def __init__(self, response: ApiResponse, on_progress: ProgressCallback | None) -> None:
        self._response = response
        self._on_progress = on_progress
        self._done_bytes = 0
        self._frame = self._next_frame()
        if self._frame.bytes is None:
            self._frame.get_result()  # Raise an early error here, so that callers can fall back.
        self._parts = self._iter_chunks()

    def __enter__(self) -> ContentStream:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[bytes]:
        return self._parts

    def close(self) -> None:
        self._response.close()

    def finish(self) -> ContentResult:
        """Discard the remaining content, and return the final result or raise the node's error."""
        for _ in self._parts:
            pass
        return decode_result(ContentRequest, self._frame.get_result())

    def _next_frame(self) -> _Line:
        line = self._response.read_line()
        while line.waits_for is not None:
            self._report_progress(0, line.waits_for)
            line = self._response.read_line()
        return line

    def _report_progress(self, total_bytes: int, waits_for: str = "") -> None:
        if self._on_progress is not None:
            self._on_progress(Progress("export", self._done_bytes, total_bytes, {}, waits_for))

    def _iter_chunks(self) -> Iterator[bytes]:
        with closing(self._response):
            while self._frame.bytes is not None:
                for part in self._response.iter_bytes(self._frame.bytes):
                    self._done_bytes += len(part)
                    yield part
                self._report_progress(self._frame.total)
                self._frame = self._next_frame()
            self._frame.get_result()
            self._response.finish()


def parse_json_object(text: bytes) -> JsonObject:
    try:
        value = json.loads(text)  # Unlike msgspec, this accepts paths that are not valid UTF-8.
    except ValueError as error:
        raise NodeUnreachable("invalid response on the control socket: not JSON") from error
    if not isinstance(value, dict):
        raise NodeUnreachable("invalid response on the control socket: not a JSON object")
    return value


def parse_line(text: bytes) -> _Line:
    try:
        return _LINE_DECODER.decode(text)
    except msgspec.DecodeError, UnicodeError:
        pass  # The slower way accepts more, and explains the rest.
    try:
        return msgspec.convert(parse_json_object(text), _Line)
    except msgspec.ValidationError as error:
        raise make_other_build_error(error) from error


def decode_result[R](request_type: type[Request[R]], response: Mapping[str, object]) -> R:
    try:
        return request_type.decode_result(response)
    except msgspec.ValidationError as error:
        raise make_other_build_error(error) from error


def make_other_build_error(symptom: object) -> UnsupportedVersion:
    return UnsupportedVersion(
        f"cannot use the node: it runs another build of gossipcache ({symptom})",
        "run 'gossipcache node restart'",
    )
