"""A client for the upstream Hugging Face Hub, or any server with the same API."""

from __future__ import annotations

import socket
import ssl
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, TypeVar, get_args
from urllib.parse import quote

import msgspec
import trio

from gossipcache.errors import (
    Busy,
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NotPermitted,
    UsageError,
)
from gossipcache.gateway.huggingface.commits import (
    MAIN,
    Commit,
    File,
    Missing,
    NotInHub,
    Repository,
    check_path,
    start_git_hash,
)
from gossipcache.httpd.exchange import decode_json

if TYPE_CHECKING:
    import httpx2

CONNECT_S = 10.0
SILENCE_S = 30.0
TRIES = 5
"""A download fails after this many consecutive attempts that each yield less than one chunk."""
RETRY_S = 1.0
PART_BYTES = 2**20
MAX_ANSWER_BYTES = 64 * 2**20
T = TypeVar("T")

_LEFT_OUT = frozenset(("siblings", "spaces", "widgetData"))
"""Large metadata fields that are not needed to load a model."""


class _Lfs(msgspec.Struct):
    oid: str


class _Entry(msgspec.Struct):
    type: str
    path: str
    size: int
    oid: str
    lfs: _Lfs | None = None


async def check_target(origin: httpx2.URL, request: httpx2.Request) -> None:
    """Raise `NotPermitted` if a redirect leads to plain HTTP or into a private network (SSRF).

    An upstream that is itself private may redirect to other private servers.
    """
    target = request.url
    if target.host == origin.host and target.scheme in ("https", origin.scheme):
        return
    is_allowed = target.scheme == "https" and (
        await _is_public(target.host) or not await _is_public(origin.host)
    )
    if not is_allowed:
        raise NotPermitted(
            f"cannot follow the redirect from {origin} to {target.scheme}://{target.host}: "
            "it is not a public server with TLS",
            "check gateway.hub_origin",
        )


async def _is_public(host: str) -> bool:
    """Return whether `host` has only global addresses, or resolves only through a proxy."""
    try:
        found = await trio.socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return True
    return all(ip_address(address[0]).is_global for *_, address in found)


class Origin:
    """A client for the Hub at `address`."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._client: httpx2.AsyncClient | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep a connection pool open until cancelled; raise `UsageError` without httpx2."""
        try:
            import httpx2  # Optional, and slow to import.
        except ImportError as error:
            raise UsageError(
                "cannot use gateway.hub_origin: httpx2 is not installed", "run `pip install httpx2`"
            ) from error
        limits = httpx2.Timeout(SILENCE_S, connect=CONNECT_S)
        async with httpx2.AsyncClient(
            base_url=self.address,
            follow_redirects=True,
            timeout=limits,
            # The hook also runs for every redirect.
            event_hooks={"request": [partial(check_target, httpx2.URL(self.address))]},
        ) as self._client:
            task_status.started()
            await trio.sleep_forever()

    async def has_repository(self, repository: Repository) -> bool:
        """Return whether the origin has a public repository of this name.

        Raise `NodeUnreachable`, `Busy` or `NotPermitted` if its response is inconclusive.
        """
        path = f"/api/{repository.kind}/{quote(repository.id)}/revision/{MAIN}"
        try:
            await self._ask(path, dict[str, Any])
        except NotInHub as error:
            return error.missing != "RepoNotFound"
        return True

    async def commit(self, repository: Repository, revision: str) -> Commit:
        """Fetch the commit at a revision; raise `HubNotFound` or `NodeUnreachable`."""
        place = f"/api/{repository.kind}/{quote(repository.id)}"
        about, _ = await self._ask(f"{place}/revision/{quote(revision, safe='')}", dict[str, Any])
        commit_id = str(about["sha"])
        files: dict[str, File] = {}
        page = f"{place}/tree/{commit_id}?recursive=true"
        while page:
            entries, page = await self._ask(page, list[_Entry])
            for entry in entries:
                if entry.type == "file":
                    check_path(entry.path)
                    digest, blob = ("", entry.oid)
                    if entry.lfs is not None:
                        digest, blob = f"sha256:{entry.lfs.oid}", ""
                    files[entry.path] = File(entry.size, digest, blob, commit_id)
        return Commit(
            dict(sorted(files.items())),
            date=str(about.get("lastModified") or ""),
            id=commit_id,
            about={name: about[name] for name in about.keys() - _LEFT_OUT},
        )

    async def parts(
        self, repository: Repository, path: str, file: File
    ) -> AsyncGenerator[bytes, None]:
        """Yield a file's content, resuming if the connection breaks.

        Raises:
            IntegrityError: The content does not match the listing.
            NodeUnreachable: The download failed. A connection failure is not retried, because a
                waiting node may have better connectivity.
        """
        import httpx2

        no_way = httpx2.ConnectError | httpx2.ConnectTimeout
        place = f"/{repository.path}/resolve/{quote(file.source, safe='')}/{quote(path)}"
        blob = start_git_hash(file.size)
        received, tries = 0, 0
        while received < file.size:
            headers, before = {"accept-encoding": "identity"}, received
            if received:
                headers["range"] = f"bytes={received}-"
            try:
                async with self._request(place, headers) as answer:
                    if received and answer.status_code != 206:
                        raise NodeUnreachable(f"cannot resume {path!r} from {self.address}")
                    async for part in answer.aiter_raw(PART_BYTES):
                        received += len(part)
                        if file.blob:
                            blob.update(part)
                        yield part  # noqa: ASYNC119 (no cancel scope)
                if received < file.size:
                    raise NodeUnreachable(
                        f"incomplete response for {path!r} from {self.address}", "try again later"
                    )
            except (Busy, NodeUnreachable) as error:
                tries = 1 if received >= before + PART_BYTES else tries + 1
                if tries == TRIES or (not received and isinstance(error.__cause__, no_way)):
                    raise
                # Back off for longer once giving up would discard received data.
                await trio.sleep(RETRY_S * 2 ** (tries - 1) if received else RETRY_S)
        if received != file.size or (file.blob and blob.hexdigest() != file.blob):
            raise IntegrityError(f"content mismatch for {path!r} from {self.address}")

    @asynccontextmanager
    async def _request(
        self, place: str, headers: Mapping[str, str]
    ) -> AsyncGenerator[httpx2.Response, None]:
        import httpx2

        assert self._client is not None, "the gateway is not running"
        try:
            async with self._client.stream("GET", place, headers=headers) as answer:
                if not answer.is_success:
                    raise self._refusal(answer)
                yield answer
        except httpx2.RequestError as error:
            raise self._unreachable(error) from error

    def _unreachable(self, error: Exception) -> NodeUnreachable:
        """Translate a connection failure, looking for its cause along the exception chain."""
        import httpx2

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
        if isinstance(cause, ssl.SSLCertVerificationError):
            reason = f"certificate verification failed: {cause.verify_message}"
            hint = "set SSL_CERT_FILE to a file with its CA certificate, and restart the node"
        return NodeUnreachable(f"cannot reach {self.address}: {reason}", hint)

    async def _ask(self, place: str, kind: type[T]) -> tuple[T, str]:
        """Fetch a JSON document, and return it with the URL of the next page or ""."""
        data = bytearray()
        async with self._request(place, {}) as answer:
            async for part in answer.aiter_bytes():
                data += part
                if len(data) > MAX_ANSWER_BYTES:
                    raise UsageError(f"cannot read {place}: the response is too large")
            following = answer.links.get("next", {}).get("url", "")
        try:
            return decode_json(data, kind), following
        except msgspec.DecodeError as error:
            raise NodeUnreachable(
                f"invalid response from {self.address}: {error}", "check gateway.hub_origin"
            ) from error

    def _refusal(self, answer: httpx2.Response) -> GossipcacheError:
        status, code = answer.status_code, answer.headers.get("x-error-code", "")
        said = answer.headers.get("x-error-message") or f"status {status}"
        message = f"cannot fetch {answer.request.url.path} from {self.address}: {said}"
        if status == 429:
            return Busy(message)
        if code == "GatedRepo" or status == 403:
            return NotPermitted(message, "download it with your own token, and upload it")
        if status in (401, 404):
            known = {str(each): each for each in get_args(Missing)}
            return NotInHub(known.get(code, "RepoNotFound"), message, "check the name")
        return NodeUnreachable(message, "try again later")
