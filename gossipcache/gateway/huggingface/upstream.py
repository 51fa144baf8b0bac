"""A client for the upstream Hugging Face Hub, or any server with the same API."""

import logging
import math
import re
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Annotated, get_args
from urllib.parse import quote

import msgspec
import trio
lazy import httpx2

from gossipcache.errors import GossipcacheError, NotFound, NotPermitted, RateLimited
from gossipcache.gateway.huggingface.commits import (
    MAIN_BRANCH,
    Commit,
    FileSize,
    HubAccessDenied,
    HubErrorCode,
    HubNotFound,
    HubRefusal,
    RepoFile,
    Repository,
    UnlistedCommit,
    is_commit_id,
    validate_repo_path,
)
from gossipcache.gateway.mirror.auth import OriginAuth, read_credentials_file
from gossipcache.gateway.mirror.origin import OriginClient, OriginReason, RequestBlocked
from gossipcache.httpd.exchange import parse_uint
from gossipcache.model.fields import JsonObject
from gossipcache.model.ids import is_hex_digest
from gossipcache.system.text import extract_value

UPSTREAM_PAGE_SIZE = 1000
"""The number of entries in each page of the Hub's listings."""
MAX_LISTED_FILES = 50_000
"""A larger listing would use up much of the rate limit, and approach the size limit of an index."""
_OMITTED_METADATA_FIELDS = frozenset(("siblings", "spaces", "widgetData"))
"""Large metadata fields that are not needed to load a model."""
_GATED_HINT = "request access, and set HF_TOKEN to your Hub token"
_REFUSED_TOKEN_NOTE = "the Hub refuses the token in gateway.hub_token_file"

_log = logging.getLogger(__name__)


class Page(msgspec.Struct):
    """One response of the upstream's API."""

    body: object
    next_query: str
    """The query of the next page, or empty if this is the last."""


class _LfsInfo(msgspec.Struct):
    oid: str


class _TreeEntry(msgspec.Struct):
    type: str
    path: str
    size: FileSize
    oid: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{40}\Z")]
    lfs: _LfsInfo | None = None


class _HubAuth(OriginAuth):
    """A Hub token, or none. One that has expired must not keep us from public repositories."""

    # The other refusals tell a caller what its token lacks.
    renewal_statuses = frozenset((401,))

    def __init__(self, token: str, on_refusal: Callable[[str], None]) -> None:
        super().__init__(token and f"Bearer {token}")
        self._token = token
        self._on_refusal = on_refusal

    async def renew(self, response: httpx2.Response, body: bytes) -> None:
        if self.authorization:
            if response.headers.get("x-error-code") != "GatedRepo":
                self._on_refusal(self._token)
            self.authorization = ""
            self.generation += 1


class UpstreamHub(OriginClient):
    """A client for the Hub at `address`. A `token` is a Hub token, or empty."""

    def __init__(self, address: str, token_file: str | None = None) -> None:
        super().__init__(address, "gateway.hub_origin")
        self._token_file = token_file
        self._anonymous_retry_at = -math.inf
        self._node_token = ""
        """What the token file had when it was last read."""
        self._is_node_token_refused = False

    def _create_auth(self, token: str) -> _HubAuth:
        return _HubAuth(token, self._report_refusal)

    def _report_refusal(self, token: str) -> None:
        """Log once that the node's token is refused. The tokens of callers are their own affair."""
        if token == self._node_token and not self._is_node_token_refused:
            self._is_node_token_refused = True
            _log.warning(
                "%s, so requests have the lower rate limit of anonymous users; write a valid token"
                " to %s",
                _REFUSED_TOKEN_NOTE,
                self._token_file,
            )

    async def select_token(self, token: str) -> str:
        """Return the caller's token, or else the node's, for a request about public content."""
        if token or self._token_file is None:
            return token
        setting = "gateway.hub_token_file"
        text = await read_credentials_file(self._token_file, setting, "hf auth login")
        node_token = extract_value(text)
        if node_token != self._node_token:
            self._node_token, self._is_node_token_refused = node_token, False
        return node_token

    async def has_repository(self, repository: Repository, token: str) -> bool:
        """Return whether the upstream has a repository with this name that the caller can see."""
        try:
            await self.fetch_commit(repository, MAIN_BRANCH, token)
        except HubNotFound as error:
            return error.hub_error_code != "RepoNotFound"
        except HubAccessDenied:
            return True
        return True

    async def fetch_commit(self, repository: Repository, revision: str, token: str) -> Commit:
        """Fetch the commit that a revision points to, without its files, as the caller sees it.

        Raises `HubNotFound` if it does not exist, and `HubAccessDenied` if it is gated.
        """
        selected = await self.select_token(token)
        is_refused = False
        if selected != token:
            # Even an error could reveal a private repository, so only a public answer counts.
            try:
                commit = await self._fetch_info(repository, revision, selected)
            except (NotFound, NotPermitted, RequestBlocked) as error:
                is_refused = isinstance(error, HubRefusal)
            else:
                if not commit.is_restricted:
                    return commit
        commit = await self._fetch_info(repository, revision, token)
        if is_refused:  # The same request has succeeded without the token.
            self._report_refusal(selected)
        return commit

    async def list_files(self, repository: Repository, commit: Commit, token: str) -> Commit:
        """Return a commit with all of its files.

        Raises `UnlistedCommit` if there are too many, and `HubAccessDenied` if they are gated.
        """
        files: dict[str, RepoFile] = {}

        def add_files(page: list[_TreeEntry]) -> None:
            for entry in page:
                if entry.type == "file":
                    files[entry.path] = _parse_file_entry(repository, entry)
            if len(files) > MAX_LISTED_FILES:
                raise UnlistedCommit(commit)

        path = f"{_build_api_path(repository)}/tree/{commit.id}?recursive=true"
        await self.read_json_pages(path, self._create_auth(token), list[_TreeEntry], add_files)
        commit = msgspec.structs.replace(commit, files=dict(sorted(files.items())))
        if commit.is_restricted:
            await self.check_access(repository, commit, commit.largest_path, token)
        if not all(file.blob or is_hex_digest(file.etag) for file in files.values()):
            raise self.make_invalid_response_error("invalid hash of a file")
        return commit

    async def describe_file(
        self, repository: Repository, commit: Commit, path: str, token: str
    ) -> Commit:
        """Return a commit with only the file at `path`, or raise `HubNotFound`."""
        url, headers = await self._fetch_file_headers(repository, commit, path, token)
        # A redirect to the storage of an LFS file describes that file in headers of its own.
        etag = headers.get("x-linked-etag", headers.get("etag", "")).removeprefix("W/").strip('"')
        size = parse_uint(headers.get("x-linked-size", headers.get("content-length")))
        is_hash = is_hex_digest(etag) or is_commit_id(etag)
        if size is None or not is_hash or headers.get("x-repo-commit") != commit.id:
            raise self.make_invalid_response_error(f"it does not describe {url}")
        file = RepoFile(size, f"sha256:{etag}") if is_hex_digest(etag) else RepoFile(size, "", etag)
        return Commit({path: file}, commit.id)

    async def fetch_xet_hash(
        self, repository: Repository, commit: Commit, path: str, token: str
    ) -> str | None:
        """Return the id of a file in the Hub's Xet storage, if it is stored there."""
        _, headers = await self._fetch_file_headers(repository, commit, path, token)
        xet_hash = headers.get("x-xet-hash", "")
        return xet_hash if is_hex_digest(xet_hash) else None

    async def _fetch_file_headers(
        self, repository: Repository, commit: Commit, path: str, token: str
    ) -> tuple[str, httpx2.Headers]:
        validate_repo_path(path)  # With "..", the token would reach other repositories.
        url = _build_file_path(repository, commit.id, path)
        async with self.open(
            "HEAD", url, self._create_auth(token), stay_on_origin=True
        ) as response:
            return url, response.headers

    async def read_api[T](
        self, repository: Repository, endpoint: str, token: str, kind: type[T]
    ) -> list[T]:
        """Fetch the pages of an endpoint of a repository."""
        path = f"{_build_api_path(repository)}/{endpoint}"
        return await self.read_json_pages(path, self._create_auth(token), kind)

    async def read_page(
        self, repository: Repository, endpoint: str, content: bytes, token: str
    ) -> Page:
        """Fetch one page of a repository's endpoint. With JSON `content`, the method is POST."""
        data, response = await self.read_endpoint(repository, endpoint, token, content)
        link = response.links.get("next", {}).get("url", "")
        return Page(self.decode_json(data, object), link.partition("?")[2])

    async def read_endpoint(
        self, repository: Repository, endpoint: str, token: str, content: bytes = b""
    ) -> tuple[bytes, httpx2.Response]:
        """Like `read_page`, but return the response as it is."""
        path = f"{_build_api_path(repository)}/{endpoint}"
        headers = {"content-type": "application/json"} if content else {}
        return await self.read(path, self._create_auth(token), headers, content=content)

    async def fetch_account(self, token: str) -> JsonObject:
        """Return the owner of a token. Raises `HubNotFound` if the token is invalid."""
        data, _ = await self.read("/api/whoami-v2", self._create_auth(token))
        return self.decode_json(data, JsonObject)

    async def check_access(
        self, repository: Repository, commit: Commit, path: str, token: str
    ) -> None:
        """Raise `NotPermitted` or `HubNotFound` unless the caller may download a file."""
        url, file = _build_file_path(repository, commit.id, path), commit.files.get(path)
        try:
            async with self.open(
                "HEAD", url, self._create_auth(token), stay_on_origin=True
            ) as response:
                headers = response.headers
        except HubNotFound as error:
            if file is None and error.hub_error_code == "EntryNotFound":
                return
            raise
        except RequestBlocked as error:
            # In an outage the caller would keep its access, but this may be how it is revoked.
            raise HubAccessDenied(error.message, error.hint) from error
        # A proxy may refuse by redirecting to a login page, so the response must describe the file.
        has_size = file is not None and headers.get("content-length") == str(file.size)
        if headers.get("x-repo-commit") != commit.id and not (response.is_success and has_size):
            raise HubAccessDenied(
                f"cannot read {repository.path} from {self.address}: it responds with another page",
                "set HF_TOKEN to your Hub token",
            )

    def iter_file(
        self, repository: Repository, commit: Commit, path: str, token: str, start: int, stop: int
    ) -> AsyncGenerator[bytes]:
        """Yield the bytes `[start, stop)` of a file."""
        url = _build_file_path(repository, commit.id, path)
        return self.iter_range(
            url, self._create_auth(token), {}, commit.files[path].size, start, stop
        )

    async def iter_public_file(
        self, repository: Repository, commit: Commit, path: str, token: str, start: int, stop: int
    ) -> AsyncGenerator[bytes]:
        """Yield the bytes `[start, stop)` of a file that everyone will be allowed to read.

        The repository may have been restricted since its commit was cached. An anonymous download
        proves that it has not. A token costs a request to check that, so it is the second choice.

        Raises `HubAccessDenied` or `HubNotFound` if the repository is no longer public.
        """
        selected = await self.select_token(token)
        if not selected or trio.current_time() >= self._anonymous_retry_at:
            try:
                anonymous = self.iter_file(repository, commit, path, "", start, stop)
                async with aclosing(anonymous) as chunks:
                    async for chunk in chunks:
                        start += len(chunk)
                        yield chunk  # noqa: ASYNC119 (no cancel scope)
                return
            except RateLimited as error:
                self._anonymous_retry_at = trio.current_time() + error.retry_after_s
                if not selected:
                    raise
            except HubNotFound:  # Some Hubs require a token for everything.
                if not selected:
                    raise
        if not await self._is_public(repository, commit, selected):
            if token:
                raise HubAccessDenied(f"cannot fetch {path}: {repository.path} is no longer public")
            selected = ""
        authenticated = self.iter_file(repository, commit, path, selected, start, stop)
        async with aclosing(authenticated) as chunks:
            async for chunk in chunks:
                yield chunk  # noqa: ASYNC119 (no cancel scope)

    async def _is_public(self, repository: Repository, commit: Commit, token: str) -> bool:
        # Otherwise the response would name every file.
        endpoint = f"revision/{commit.id}?expand=gated&expand=private"
        try:
            about, *_ = await self.read_api(repository, endpoint, token, JsonObject)
        except NotFound, NotPermitted:
            return False
        return _is_reported_public(about)

    def describe_path(self, path: str) -> str:
        """Omit the commit and the file, which may be those of a private repository in the cache."""
        return re.split("/[a-z-]+/[0-9a-f]{40}", super().describe_path(path))[0]

    def parse_reason(self, response: httpx2.Response, body: bytes) -> OriginReason:
        headers = response.headers
        message = headers.get("x-error-message", "")
        is_anonymous = "authorization" not in response.request.headers
        if response.status_code == 429 and is_anonymous and self._is_node_token_refused:
            message = f"{message} ({_REFUSED_TOKEN_NOTE})".lstrip()
        return OriginReason(headers.get("x-error-code", ""), message)

    def translate_rejection(
        self, response: httpx2.Response, reason: OriginReason, message: str
    ) -> GossipcacheError:
        status, code = response.status_code, reason.code
        if code == "GatedRepo":
            return HubAccessDenied(message, _GATED_HINT)
        if status == 403 and not (code or reason.message):
            return RequestBlocked(message)
        if status in (401, 404):
            known = {str(each): each for each in get_args(HubErrorCode)}
            hint = "check the name; if the repository is private, set HF_TOKEN to your Hub token"
            return HubNotFound(known.get(code, "RepoNotFound"), message, hint)
        return HubRefusal(400 if status == 400 else 403, code, reason.message, message)

    async def _fetch_info(self, repository: Repository, revision: str, token: str) -> Commit:
        endpoint = f"revision/{quote(revision, safe='')}"
        about, *_ = await self.read_api(repository, endpoint, token, JsonObject)
        commit_id = str(about.get("sha"))
        if not is_commit_id(commit_id):
            raise self.make_invalid_response_error("invalid commit id")
        is_restricted = bool(about.get("gated") or about.get("private"))
        if token:
            # The token may be why we got an answer, unless the upstream says otherwise.
            is_restricted = not _is_reported_public(about)
        siblings = about.get("siblings")
        return Commit(
            {},
            commit_id,
            date=str(about.get("lastModified") or ""),
            about={name: about[name] for name in about.keys() - _OMITTED_METADATA_FIELDS},
            is_restricted=is_restricted,
            is_large=isinstance(siblings, list) and len(siblings) > UPSTREAM_PAGE_SIZE,
        )


def _parse_file_entry(repository: Repository, entry: _TreeEntry) -> RepoFile:
    validate_repo_path(entry.path)
    if entry.lfs is None:
        return RepoFile(entry.size, "", entry.oid)
    if "*" in entry.lfs.oid:  # Without access, the listing has asterisks instead of hashes.
        raise HubAccessDenied(f"cannot list {repository.path}: it is gated", _GATED_HINT)
    return RepoFile(entry.size, f"sha256:{entry.lfs.oid}")


def _is_reported_public(about: JsonObject) -> bool:
    return about.get("gated") is False and about.get("private") is False


def _build_api_path(repository: Repository) -> str:
    return f"/api/{repository.kind}/{quote(repository.id)}"


def _build_file_path(repository: Repository, commit_id: str, path: str) -> str:
    return f"/{repository.path}/resolve/{commit_id}/{quote(path)}"
