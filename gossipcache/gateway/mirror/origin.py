"""The HTTP client for an origin: a Hub, registry or S3 server that the operator has configured.

Credentials are sent to the origin only, and redirects cannot lead into a private network.
"""

import re
import ssl
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, asynccontextmanager, contextmanager
from types import MappingProxyType
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

import msgspec
import trio
lazy import httpx2

from gossipcache.errors import GossipcacheError, NodeUnreachable, RateLimited, UsageError
from gossipcache.gateway.mirror.auth import ANONYMOUS, OriginAuth
from gossipcache.gateway.mirror.bodies import (
    CHUNK_BYTES,
    READ_TIMEOUT_S,
    iter_body,
    read_error_body,
)
from gossipcache.gateway.mirror.redirects import check_redirect
from gossipcache.gateway.mirror.tls import create_http_client
from gossipcache.httpd.exchange import decode_json, parse_uint
from gossipcache.model.backoff import Backoff

CONNECT_TIMEOUT_S = 10.0
REQUEST_TIMEOUT_S = 120.0
"""The limit for the headers of a response, for a document, and for all pages of one."""
MAX_REDIRECTS = 10
MAX_RETRY_AFTER_S = 3600
MAX_DOWNLOAD_ATTEMPTS = 5
"""A download fails after this many consecutive attempts that each yield less than one chunk."""
RETRY_BACKOFF = Backoff(first_s=1.0, longest_s=8.0)
MAX_DOCUMENT_BYTES = 64 * 2**20
MAX_REASON_CHARS = 500
NO_HEADERS: Mapping[str, str] = MappingProxyType({})


class RequestBlocked(NodeUnreachable):
    """A 403 response that lacks the origin's own explanation, so a proxy has probably sent it."""

    default_hint = "try again later, or check your proxy"


class OriginReason(NamedTuple):
    """An origin's own account of an error. What it has not given is empty."""

    code: str = ""
    message: str = ""


class OriginClient(ABC):
    """A connection pool for the server at `address`, which the setting `setting` names.

    Every request raises `NodeUnreachable` or `RateLimited` if the origin is down or overloaded.
    """

    max_document_bytes = MAX_DOCUMENT_BYTES
    """The limit for a response that is read into memory, or for all pages of one."""

    def __init__(self, address: str, setting: str) -> None:
        self.address = address
        self._setting = setting
        self._client: httpx2.AsyncClient | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the pool open until cancelled. Raises `UsageError` if it cannot be created."""
        try:
            self._client = create_http_client(
                timeout=httpx2.Timeout(READ_TIMEOUT_S, connect=CONNECT_TIMEOUT_S),
                # The gateway limits its clients, and slow ones must not block the others.
                limits=httpx2.Limits(max_connections=None, max_keepalive_connections=20),
            )
        except (ImportError, OSError, ValueError) as error:
            raise UsageError(
                f"cannot use {self._setting}: {error}",
                "check SSL_CERT_FILE, SSL_CERT_DIR and the proxy variables",
            ) from error
        async with self._client:
            task_status.started()
            await trio.sleep_forever()

    @abstractmethod
    def parse_reason(self, response: httpx2.Response, body: bytes) -> OriginReason:
        """Return what an error response says. Its body may be cut short, or a proxy's."""

    @abstractmethod
    def translate_rejection(
        self, response: httpx2.Response, reason: OriginReason, message: str
    ) -> GossipcacheError:
        """Return the error for a status from 400 to 499, other than 408 and 429."""

    def describe_path(self, path: str) -> str:
        """Return the part of a request's path that an error may show to the gateway's client."""
        return unquote(urlsplit(path).path)

    @asynccontextmanager
    async def open(
        self,
        method: str,
        path: str,
        auth: OriginAuth,
        headers: Mapping[str, str] = NO_HEADERS,
        *,
        content: bytes = b"",
        stay_on_origin: bool = False,
    ) -> AsyncIterator[httpx2.Response]:
        """Send a request, follow its redirects, and provide the successful response.

        Args:
            path: A percent-encoded path with its query, or a URL that the origin has named. The
                credentials and `content` are sent only to the server of the first request.
            stay_on_origin: Whether to provide a redirect to another server instead of following it.

        Raises:
            NotPermitted: The origin has named a server that we must not connect to.
        """
        request = self._follow_redirects(
            method, path, auth, headers, content=content, stay_on_origin=stay_on_origin
        )
        async with request as (response, error_body):
            if not (response.is_success or response.has_redirect_location):
                raise self._translate_status(response, error_body, path)
            yield response

    async def fetch_headers(
        self, path: str, auth: OriginAuth, headers: Mapping[str, str], *, explain_404: bool = False
    ) -> httpx2.Headers:
        """Return the headers of a file, with HEAD if the origin allows it.

        A refused HEAD is repeated as a GET, whose body is not read. Some origins refuse only HEAD,
        such as ECR Public, and the others give their reason only in a body. With `explain_404`,
        so is one that finds nothing, to learn what is missing.
        """
        async with self._follow_redirects("HEAD", path, auth, headers) as (response, _):
            if response.is_success:
                return response.headers
            is_refused = response.status_code in (400, 401, 403, 405, 501)
            needs_reason = explain_404 and response.status_code == 404
            if not (is_refused or needs_reason):
                raise self._translate_status(response, b"", path)
        async with self.open("GET", path, auth, headers) as response:
            return response.headers

    async def fetch_size(self, path: str, auth: OriginAuth, headers: Mapping[str, str]) -> int:
        """Return the size of a file with GET. Without a Content-Length, this downloads the file."""
        async with self.open("GET", path, auth, headers) as response:
            size = parse_uint(response.headers.get("content-length"))
            if size is not None:
                return size
            async with aclosing(iter_body(response)) as chunks:
                return sum([len(chunk) async for chunk in chunks])

    @asynccontextmanager
    async def _follow_redirects(
        self,
        method: str,
        path: str,
        auth: OriginAuth,
        headers: Mapping[str, str],
        *,
        content: bytes = b"",
        stay_on_origin: bool = False,
    ) -> AsyncIterator[tuple[httpx2.Response, bytes]]:
        """Provide the last response, whatever its status, and its body if it is an error."""
        try:
            first = url = httpx2.URL(self.address).join(path)
            for _ in range(MAX_REDIRECTS):
                await check_redirect(httpx2.URL(self.address), url, self._setting)
                if _is_same_server(url, first):
                    response, error_body = await self._send(method, url, auth, headers, content)
                else:
                    response, error_body = await self._send(method, url, ANONYMOUS, headers, b"")
                async with aclosing(response):
                    if response.has_redirect_location:
                        url = url.join(response.headers["location"])
                        if not stay_on_origin or _is_same_server(url, first):
                            continue
                    yield response, error_body
                    return
        except (httpx2.RequestError, httpx2.InvalidURL, UnicodeError) as error:
            raise self._translate_connection_error(error) from error
        raise NodeUnreachable(
            f"cannot fetch {self.describe_path(path)} from {self.address}: too many redirects"
        )

    async def _send(
        self,
        method: str,
        url: httpx2.URL,
        auth: OriginAuth,
        headers: Mapping[str, str],
        content: bytes,
    ) -> tuple[httpx2.Response, bytes]:
        """Send a request, and repeat it if a refusal leads to other credentials."""
        assert self._client is not None, "the gateway is not running"
        renewals = 0
        while True:
            generation = auth.generation
            # `build_request` would add the cookies that the origin has set for other callers.
            request = httpx2.Request(
                method,
                auth.route(url).copy_with(userinfo=b""),
                headers={"accept-encoding": "identity", "user-agent": "gossipcache", **headers},
                content=content,
                extensions={"timeout": self._client.timeout.as_dict()},
            )
            request.headers.update(await auth.build_headers(request))
            with self._limit_duration():
                response = await self._client.send(request, stream=True)
            if response.is_success:
                return response, b""
            error_body = await read_error_body(response)
            if response.status_code in auth.renewal_statuses and renewals < auth.max_renewals:
                await auth.renew(response, error_body)
                if auth.generation != generation:
                    renewals += 1
                    continue
            return response, error_body

    async def read(
        self,
        path: str,
        auth: OriginAuth,
        headers: Mapping[str, str] = NO_HEADERS,
        *,
        content: bytes = b"",
    ) -> tuple[bytes, httpx2.Response]:
        """Fetch a document of at most `max_document_bytes`. With `content`, the method is POST."""
        data = bytearray()
        method = "POST" if content else "GET"
        async with self.open(method, path, auth, headers, content=content) as response:
            with self._limit_duration():
                async with aclosing(iter_body(response)) as chunks:
                    async for chunk in chunks:
                        data += chunk
                        self._check_document_size(len(data))
        return bytes(data), response

    async def read_json_pages[T](
        self,
        path: str,
        auth: OriginAuth,
        kind: type[T],
        on_page: Callable[[T], None] | None = None,
    ) -> list[T]:
        """Fetch a JSON document, and the further pages that its Link header names (RFC 8288).

        `on_page` sees each page before the next is requested, and may raise an error to stop.
        """
        pages, size_bytes, started_at = [], 0, trio.current_time()
        while True:
            with self._limit_duration(started_at):
                data, response = await self.read(path, auth)
            size_bytes += len(data) + 1024  # This also limits the number of empty pages.
            self._check_document_size(size_bytes)
            pages.append(self.decode_json(data, kind))
            if on_page is not None:
                on_page(pages[-1])
            link = response.links.get("next", {}).get("url")
            if not link:
                return pages
            try:
                # The origin may know itself by another name, but no other host gets credentials.
                path = "/" + httpx2.URL(link).raw_path.decode().lstrip("/")
            except httpx2.InvalidURL as error:
                raise self.make_invalid_response_error(str(error)) from error

    def decode_json[T](self, data: bytes, kind: type[T]) -> T:
        """Decode a response body, or raise `NodeUnreachable`."""
        try:
            return decode_json(data, kind)
        except msgspec.DecodeError as error:
            raise self.make_invalid_response_error(str(error)) from error

    async def iter_range(
        self,
        path: str,
        auth: OriginAuth,
        headers: Mapping[str, str],
        size: int,
        start: int,
        stop: int,
    ) -> AsyncGenerator[bytes]:
        """Yield the bytes `[start, stop)` of a file of `size` bytes, resuming after errors.

        A failure to connect is not retried until some data has arrived, because another node may
        have better connectivity. Neither is a rate limit, which the client should learn of.
        """
        offset, attempts, etag = start, 0, headers.get("if-match")
        while True:
            before = offset
            is_partial = (offset, stop) != (0, size)
            range_header = {"range": f"bytes={offset}-{stop - 1}"} if is_partial else {}
            try:
                async with self.open("GET", path, auth, {**headers, **range_header}) as response:
                    self._check_range_response(response, offset if is_partial else None, etag)
                    async with aclosing(iter_body(response)) as chunks:
                        async for chunk in chunks:
                            if offset + len(chunk) > stop:
                                raise self.make_invalid_response_error("the body is too long")
                            offset += len(chunk)
                            yield chunk  # noqa: ASYNC119 (no cancel scope)
                if offset == stop:
                    return
                raise self.make_invalid_response_error("the body is too short")
            except (NodeUnreachable, RateLimited) as error:
                has_progressed = offset >= before + CHUNK_BYTES
                attempts = 1 if has_progressed else attempts + 1
                is_down = isinstance(error.__cause__, httpx2.ConnectError | httpx2.ConnectTimeout)
                if attempts == MAX_DOWNLOAD_ATTEMPTS or offset == stop:
                    raise
                if offset == start and (is_down or isinstance(error, RateLimited | RequestBlocked)):
                    raise
                if has_progressed:
                    continue
                # Back off for longer once giving up would discard received data.
                attempt = attempts - 1 if offset > start else 0
                await trio.sleep(RETRY_BACKOFF.compute_delay_s(attempt))

    def _check_range_response(
        self, response: httpx2.Response, start: int | None, etag: str | None
    ) -> None:
        """Raise an error unless the body begins at `start` and has `etag`, where they are given."""
        content_range = response.headers.get("content-range", "")
        if start is not None and not content_range.startswith(f"bytes {start}-"):
            raise self.make_invalid_response_error("it ignored the Range header")
        if etag is not None and response.headers.get("etag", etag) != etag:
            raise self.make_invalid_response_error("it ignored the If-Match header")

    def make_invalid_response_error(self, cause: str) -> NodeUnreachable:
        return NodeUnreachable(
            f"invalid response from {self.address}: {cause}", f"check {self._setting}"
        )

    @contextmanager
    def _limit_duration(self, started_at: float | None = None) -> Iterator[None]:
        """Time out an origin that sends just enough to defeat the read timeout."""
        with trio.move_on_at((started_at or trio.current_time()) + REQUEST_TIMEOUT_S) as scope:
            yield
        if scope.cancelled_caught:
            raise NodeUnreachable(f"cannot reach {self.address}: timed out", "try again later")

    def _check_document_size(self, size_bytes: int) -> None:
        if size_bytes > self.max_document_bytes:
            raise self.make_invalid_response_error("it is too large")

    def _translate_status(
        self, response: httpx2.Response, body: bytes, path: str
    ) -> GossipcacheError:
        status = response.status_code
        reason = _sanitize_reason(self.parse_reason(response, body))
        summary = f"cannot fetch {self.describe_path(path)} from {self.address}"
        message = ": ".join(filter(None, (summary, f"status {status}", *reason)))
        if status == 429:
            error = RateLimited(message)
            # The Hub sends only a header such as `RateLimit: "api";r=0;t=55`.
            reset = response.headers.get("ratelimit", "").rpartition("t=")[2]
            delay_s = parse_uint(response.headers.get("retry-after", reset))
            error.retry_after_s = min(delay_s or error.retry_after_s, MAX_RETRY_AFTER_S)
            return error
        if response.is_client_error and status != 408:
            return self.translate_rejection(response, reason, message)
        return NodeUnreachable(message, f"try again later, or check {self._setting}")

    def _translate_connection_error(self, error: Exception) -> NodeUnreachable:
        """Convert an httpx2 exception to `NodeUnreachable`, reporting the underlying cause."""
        cause: BaseException = error
        while not str(cause) and cause.__context__ is not None:
            cause = cause.__context__
        hint = (
            "cached files are still available; if you use a proxy, set HTTPS_PROXY and restart"
            " the node"
        )
        reason = str(cause) or type(error).__name__
        if isinstance(error, httpx2.TimeoutException):
            reason = "timed out"
        if isinstance(error, httpx2.LocalProtocolError):
            reason = "invalid request header"  # The message would show its value.
        if isinstance(cause, ssl.SSLCertVerificationError):
            reason = f"certificate verification failed: {cause.verify_message}"
            hint = "set SSL_CERT_FILE to a file with its CA certificate, and restart the node"
        return NodeUnreachable(f"cannot reach {self.address}: {reason}", hint)


def _is_same_server(one: httpx2.URL, other: httpx2.URL) -> bool:
    return (one.scheme, one.host, one.port) == (other.scheme, other.host, other.port)


def _sanitize_reason(reason: OriginReason) -> OriginReason:
    """Return a reason that is safe to put in a header, a document or the log."""
    code = reason.code if re.fullmatch("[A-Za-z0-9_.]{1,64}", reason.code) else ""
    return OriginReason(code, re.sub("[^ -~]", "?", reason.message[:MAX_REASON_CHARS]))
