"""A client for the upstream Hugging Face Hub, or any server with the same API."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Annotated, Any, get_args
from urllib.parse import quote

import msgspec

from gossipcache.errors import GossipcacheError, NotPermitted
from gossipcache.gateway.huggingface.commits import (
    MAIN_BRANCH,
    Commit,
    FileSize,
    HubAccessDenied,
    HubErrorCode,
    HubNotFound,
    RepoFile,
    Repository,
    is_commit_id,
    validate_repo_path,
)
from gossipcache.gateway.mirror.origin import ANONYMOUS, OriginAuth, OriginClient, StaticAuth
from gossipcache.model.ids import is_hex_digest

if TYPE_CHECKING:
    import httpx2

_OMITTED_METADATA_FIELDS = frozenset(("siblings", "spaces", "widgetData"))
"""Large metadata fields that are not needed to load a model."""


class _LfsInfo(msgspec.Struct):
    oid: str


class _TreeEntry(msgspec.Struct):
    type: str
    path: str
    size: FileSize
    oid: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{40}\Z")]
    lfs: _LfsInfo | None = None


class UpstreamHub(OriginClient):
    """A client for the Hub at `address`. A `token` is the caller's Hub token, or empty."""

    def __init__(self, address: str) -> None:
        super().__init__(address, "gateway.hub_origin")

    async def has_repository(self, repository: Repository, token: str) -> bool:
        """Return whether the upstream has a repository with this name that the caller can see."""
        try:
            await self._fetch_info(repository, MAIN_BRANCH, token)
        except HubNotFound as error:
            return error.hub_error_code != "RepoNotFound"
        except HubAccessDenied:
            return True
        return True

    async def fetch_commit(self, repository: Repository, revision: str, token: str) -> Commit:
        """Fetch the commit that a revision points to.

        Raises `HubNotFound` if it does not exist, and `HubAccessDenied` if it is gated.
        """
        about, is_restricted = await self._fetch_info(repository, revision, token)
        commit_id = str(about.get("sha"))
        if not is_commit_id(commit_id):
            raise self.make_invalid_response_error("invalid commit id")
        path = f"{_build_api_path(repository)}/tree/{commit_id}?recursive=true"
        auth = _build_auth(token if is_restricted else "")
        files: dict[str, RepoFile] = {}
        for page in await self.read_json_pages(path, auth, list[_TreeEntry]):
            for entry in page:
                if entry.type == "file":
                    validate_repo_path(entry.path)
                    digest, blob = "", entry.oid
                    if entry.lfs is not None:
                        digest, blob = f"sha256:{entry.lfs.oid}", ""
                    files[entry.path] = RepoFile(entry.size, digest, blob)
        commit = Commit(
            dict(sorted(files.items())),
            date=str(about.get("lastModified") or ""),
            id=commit_id,
            about={name: about[name] for name in about.keys() - _OMITTED_METADATA_FIELDS},
            is_restricted=is_restricted,
        )
        if is_restricted:  # Without access, the listing has asterisks instead of hashes.
            await self.check_access(repository, commit, commit.largest_path, token)
        if not all(file.blob or is_hex_digest(file.etag) for file in files.values()):
            raise self.make_invalid_response_error("invalid hash of a file")
        return commit

    async def check_access(
        self, repository: Repository, commit: Commit, path: str, token: str
    ) -> None:
        """Raise `NotPermitted` or `HubNotFound` unless the caller may download a file."""
        url, file = _build_file_path(repository, commit.id, path), commit.files.get(path)
        try:
            async with self.open("HEAD", url, _build_auth(token), stay_on_origin=True) as response:
                headers = response.headers
        except HubNotFound as error:
            if file is None and error.hub_error_code == "EntryNotFound":
                return
            raise
        # A proxy may refuse by redirecting to a login page, so the response must describe the file.
        has_size = file is not None and headers.get("content-length") == str(file.size)
        if headers.get("x-repo-commit") != commit.id and not (response.is_success and has_size):
            raise HubAccessDenied(
                f"cannot fetch {url} from {self.address}: it responds with another page",
                "set HF_TOKEN to your Hub token",
            )

    def iter_file(
        self, repository: Repository, commit: Commit, path: str, token: str, start: int, stop: int
    ) -> AsyncGenerator[bytes, None]:
        """Yield the bytes `[start, stop)` of a file."""
        url = _build_file_path(repository, commit.id, path)
        return self.iter_range(url, _build_auth(token), {}, commit.files[path].size, start, stop)

    def translate_rejection(self, response: httpx2.Response, message: str) -> GossipcacheError:
        status, code = response.status_code, response.headers.get("x-error-code", "")
        reason = response.headers.get("x-error-message")
        if reason:
            message = f"{message}: {reason}"
        if code == "GatedRepo" or status == 403:
            return HubAccessDenied(message, "request access, and set HF_TOKEN to your Hub token")
        if status in (401, 404):
            known = {str(each): each for each in get_args(HubErrorCode)}
            hint = "check the name; if the repository is private, set HF_TOKEN to your Hub token"
            return HubNotFound(known.get(code, "RepoNotFound"), message, hint)
        return NotPermitted(message, "check gateway.hub_origin")

    async def _fetch_info(
        self, repository: Repository, revision: str, token: str
    ) -> tuple[dict[str, Any], bool]:
        """Return a revision's metadata, and whether the repository is gated or private.

        The first attempt is anonymous, so that nothing that needed a token can count as public.
        """
        path = f"{_build_api_path(repository)}/revision/{quote(revision, safe='')}"
        try:
            about, *_ = await self.read_json_pages(path, ANONYMOUS, dict[str, Any])
            return about, bool(about.get("gated") or about.get("private"))
        except (HubAccessDenied, HubNotFound):
            if not token:
                raise
        about, *_ = await self.read_json_pages(path, _build_auth(token), dict[str, Any])
        return about, True


def _build_auth(token: str) -> OriginAuth:
    return StaticAuth(token and f"Bearer {token}")


def _build_api_path(repository: Repository) -> str:
    return f"/api/{repository.kind}/{quote(repository.id)}"


def _build_file_path(repository: Repository, commit_id: str, path: str) -> str:
    return f"/{repository.path}/resolve/{commit_id}/{quote(path)}"
