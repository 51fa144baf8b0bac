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
    MAIN_BRANCH,
    Commit,
    HubErrorCode,
    HubNotFound,
    RepoFile,
    Repository,
    create_git_blob_hasher,
    validate_repo_path,
)
from gossipcache.httpd.exchange import decode_json

if TYPE_CHECKING:
    import httpx2

UPSTREAM_CONNECT_TIMEOUT_S = 10.0
UPSTREAM_READ_TIMEOUT_S = 30.0
MAX_DOWNLOAD_ATTEMPTS = 5
"""A download fails after this many consecutive attempts that each yield less than one chunk."""
INITIAL_BACKOFF_S = 1.0
CHUNK_BYTES = 2**20
MAX_JSON_RESPONSE_BYTES = 64 * 2**20
T = TypeVar("T")

_OMITTED_METADATA_FIELDS = frozenset(("siblings", "spaces", "widgetData"))
"""Large metadata fields that are not needed to load a model."""


class _LfsInfo(msgspec.Struct):
    oid: str


class _TreeEntry(msgspec.Struct):
    type: str
    path: str
    size: int
    oid: str
    lfs: _LfsInfo | None = None


async def reject_unsafe_redirect(origin: httpx2.URL, request: httpx2.Request) -> None:
    """Raise `NotPermitted` if a redirect leads to plain HTTP or into a private network (SSRF).

    An upstream that is itself private may redirect to other private servers.
    """
    target = request.url
    if target.host == origin.host and target.scheme in ("https", origin.scheme):
        return
    is_allowed = target.scheme == "https" and (
        await _is_public_host(target.host) or not await _is_public_host(origin.host)
    )
    if not is_allowed:
        raise NotPermitted(
            f"refusing to follow a redirect from {origin} to {target.scheme}://{target.host}: "
            "only public HTTPS servers are allowed",
            "check gateway.hub_origin",
        )


async def _is_public_host(host: str) -> bool:
    """Return whether all addresses of `host` are public.

    A host that we cannot resolve counts as public, because it is reachable only through a proxy.
    """
    try:
        found = await trio.socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return True
    return all(ip_address(address[0]).is_global for *_, address in found)


class UpstreamHub:
    """A client for the Hub at `address`."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._client: httpx2.AsyncClient | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep a connection pool open until cancelled.

        Raises `UsageError` if httpx2 is not installed.
        """
        try:
            import httpx2  # Optional, and slow to import.
        except ImportError as error:
            raise UsageError(
                "gateway.hub_origin requires the httpx2 package", "run `pip install httpx2`"
            ) from error
        timeout = httpx2.Timeout(UPSTREAM_READ_TIMEOUT_S, connect=UPSTREAM_CONNECT_TIMEOUT_S)
        async with httpx2.AsyncClient(
            base_url=self.address,
            follow_redirects=True,
            timeout=timeout,
            # The hook also runs for every redirect.
            event_hooks={"request": [partial(reject_unsafe_redirect, httpx2.URL(self.address))]},
        ) as self._client:
            task_status.started()
            await trio.sleep_forever()

    async def has_repository(self, repository: Repository) -> bool:
        """Return whether the upstream has a public repository with this name.

        Raises `NodeUnreachable`, `Busy` or `NotPermitted` if the response is inconclusive.
        """
        path = f"/api/{repository.kind}/{quote(repository.id)}/revision/{MAIN_BRANCH}"
        try:
            await self._fetch_json(path, dict[str, Any])
        except HubNotFound as error:
            return error.hub_error_code != "RepoNotFound"
        return True

    async def fetch_commit(self, repository: Repository, revision: str) -> Commit:
        """Fetch the commit that a revision points to.

        Raises `HubNotFound` if it does not exist, and `NodeUnreachable` if the request fails.
        """
        url = f"/api/{repository.kind}/{quote(repository.id)}"
        about, _ = await self._fetch_json(
            f"{url}/revision/{quote(revision, safe='')}", dict[str, Any]
        )
        commit_id = str(about["sha"])
        files: dict[str, RepoFile] = {}
        page = f"{url}/tree/{commit_id}?recursive=true"
        while page:
            entries, page = await self._fetch_json(page, list[_TreeEntry])
            for entry in entries:
                if entry.type == "file":
                    validate_repo_path(entry.path)
                    digest, blob = "", entry.oid
                    if entry.lfs is not None:
                        digest, blob = f"sha256:{entry.lfs.oid}", ""
                    files[entry.path] = RepoFile(entry.size, digest, commit_id, blob)
        return Commit(
            dict(sorted(files.items())),
            date=str(about.get("lastModified") or ""),
            id=commit_id,
            about={name: about[name] for name in about.keys() - _OMITTED_METADATA_FIELDS},
        )

    async def stream_file(
        self, repository: Repository, path: str, file: RepoFile
    ) -> AsyncGenerator[bytes, None]:
        """Yield a file's content, resuming if the connection breaks.

        Raises:
            IntegrityError: The content does not match the listing.
            NodeUnreachable: The download failed. A connection failure is not retried, because a
                waiting node may have better connectivity.
        """
        import httpx2

        connect_errors = httpx2.ConnectError | httpx2.ConnectTimeout
        url = f"/{repository.path}/resolve/{quote(file.source, safe='')}/{quote(path)}"
        blob = create_git_blob_hasher(file.size)
        received, attempts = 0, 0
        while received < file.size:
            headers, before = {"accept-encoding": "identity"}, received
            if received:
                headers["range"] = f"bytes={received}-"
            try:
                async with self._request(url, headers) as response:
                    if received and response.status_code != 206:
                        raise NodeUnreachable(
                            f"{self.address} does not support resuming the download of {path!r}"
                        )
                    async for part in response.aiter_raw(CHUNK_BYTES):
                        received += len(part)
                        if file.blob:
                            blob.update(part)
                        yield part  # noqa: ASYNC119 (no cancel scope)
                if received < file.size:
                    raise NodeUnreachable(
                        f"incomplete response for {path!r} from {self.address}", "try again later"
                    )
            except (Busy, NodeUnreachable) as error:
                attempts = 1 if received >= before + CHUNK_BYTES else attempts + 1
                if attempts == MAX_DOWNLOAD_ATTEMPTS or (
                    not received and isinstance(error.__cause__, connect_errors)
                ):
                    raise
                # Back off for longer once giving up would discard received data.
                await trio.sleep(
                    INITIAL_BACKOFF_S * 2 ** (attempts - 1) if received else INITIAL_BACKOFF_S
                )
        if received != file.size or (file.blob and blob.hexdigest() != file.blob):
            raise IntegrityError(f"{path!r} from {self.address} failed checksum verification")

    @asynccontextmanager
    async def _request(
        self, url: str, headers: Mapping[str, str]
    ) -> AsyncGenerator[httpx2.Response, None]:
        import httpx2

        assert self._client is not None, "the gateway is not running"
        try:
            async with self._client.stream("GET", url, headers=headers) as response:
                if not response.is_success:
                    raise self._translate_error_response(response)
                yield response
        except httpx2.RequestError as error:
            raise self._translate_connection_error(error) from error

    def _translate_connection_error(self, error: Exception) -> NodeUnreachable:
        """Convert an httpx2 exception to `NodeUnreachable`, reporting the underlying cause."""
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

    async def _fetch_json(self, url: str, kind: type[T]) -> tuple[T, str]:
        """Fetch a JSON document, and return it along with the URL of the next page.

        The URL is empty on the last page.
        """
        data = bytearray()
        async with self._request(url, {}) as response:
            async for part in response.aiter_bytes():
                data += part
                if len(data) > MAX_JSON_RESPONSE_BYTES:
                    raise UsageError(f"the response from {url} is too large")
            next_url = response.links.get("next", {}).get("url", "")
        try:
            return decode_json(data, kind), next_url
        except msgspec.DecodeError as error:
            raise NodeUnreachable(
                f"invalid response from {self.address}: {error}", "check gateway.hub_origin"
            ) from error

    def _translate_error_response(self, response: httpx2.Response) -> GossipcacheError:
        status, code = response.status_code, response.headers.get("x-error-code", "")
        reason = response.headers.get("x-error-message") or f"status {status}"
        message = f"cannot fetch {response.request.url.path} from {self.address}: {reason}"
        if status == 429:
            return Busy(message)
        if code == "GatedRepo" or status == 403:
            return NotPermitted(message, "download it with your own token, then upload it")
        if status in (401, 404):
            known = {str(each): each for each in get_args(HubErrorCode)}
            return HubNotFound(known.get(code, "RepoNotFound"), message, "check the name")
        return NodeUnreachable(message, "try again later")
