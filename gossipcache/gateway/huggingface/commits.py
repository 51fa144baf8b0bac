"""The Hub's data model: repositories, commits and files."""

import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Annotated, Any, Literal

import msgspec

from gossipcache.errors import Conflict, NotFound, NotPermitted, UsageError
from gossipcache.httpd.exchange import decode_json
from gossipcache.model.results import DirectoryFile
from gossipcache.model.units import clamp_timestamp
from gossipcache.protocol.manifest import Manifest
from gossipcache.requests import TaskQuery

MAIN_BRANCH = "main"
COMMIT_ID_DIGITS = 40
MAX_PATH_BYTES = 1024
MAX_PATH_DEPTH = 32
"""Bounded because a listing repeats the full path of every parent directory."""
_FORBIDDEN_SEGMENTS = frozenset(("", ".", "..", ".git"))
HubErrorCode = Literal["RepoNotFound", "RevisionNotFound", "EntryNotFound"]
FileSize = Annotated[int, msgspec.Meta(ge=0, le=2**46)]


class HubNotFound(NotFound):
    """A repository, revision or file does not exist."""

    def __init__(
        self, code: HubErrorCode, message: str, hint: str | None = None, commit_id: str = ""
    ) -> None:
        super().__init__(message, hint)
        self.hub_error_code = code
        self.commit_id = commit_id
        """The commit that lacks a file. Clients use it to cache the absence."""


class HubAccessDenied(NotPermitted):
    """The upstream does not let the caller read a gated repository."""

    hub_error_code = "GatedRepo"


class HubRefusal(NotPermitted):
    """The upstream refuses a request for another reason, which the client should see."""

    def __init__(self, status: int, code: str, reason: str, message: str) -> None:
        super().__init__(message, "check your Hub token, and gateway.hub_origin")
        self.status = status
        self.hub_error_code = code
        self.reason = reason
        """In the upstream's words, by which clients recognize some errors."""


class UnlistedCommit(NotFound):
    """The mirror has no listing of a commit for this caller, so the upstream has to answer."""

    def __init__(self, commit: Commit) -> None:
        super().__init__("cannot list the files of the revision", "name one file")
        self.commit = commit


class RepoFile(msgspec.Struct, frozen=True):
    """One file in a commit."""

    size: FileSize
    digest: Annotated[str, msgspec.Meta(pattern=r"^(sha256:[0-9a-f]{64})?\Z")]
    """Empty unless this is an LFS file, because the Hub reports no other file's SHA-256."""
    blob: str = ""
    """The Git blob id, or empty for an LFS file."""

    @property
    def etag(self) -> str:
        """The ETag that the real Hub would send, which clients use as their cache key."""
        return self.blob or self.digest.partition(":")[2]

    @property
    def git_id(self) -> str:
        """The Git object ID. For an LFS file, this is the ID of its pointer file."""
        return self.blob or compute_git_blob_id(self._lfs_pointer)

    @property
    def lfs_sizes(self) -> dict[str, int]:
        """The sizes of the content and of its LFS pointer."""
        return {"size": self.size, "pointerSize": len(self._lfs_pointer)}

    @property
    def _lfs_pointer(self) -> bytes:
        oid = self.digest.partition(":")[2]
        text = f"version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize {self.size}\n"
        return text.encode()


class Commit(msgspec.Struct, frozen=True):
    """A snapshot of a repository."""

    files: dict[str, RepoFile]
    """Keyed and sorted by path. The mirror caches them separately from the other fields."""
    id: str
    """The upstream Git commit id. The id of an imported directory is derived from its digest."""
    date: str = ""
    """In ISO 8601 format."""
    about: dict[str, Any] = {}
    """Additional repository metadata from the upstream Hub."""
    is_restricted: bool = False
    """Whether the upstream repository is gated or private."""
    is_large: bool = False
    """Whether listing the upstream's commit takes more than one request."""

    @property
    def largest_path(self) -> str:
        """The file whose access check stands for the entire listing."""
        return max(self.files, key=lambda path: self.files[path].size, default=".gitattributes")


@dataclass(frozen=True)
class Repository:
    """A model, a dataset, a space or a kernel."""

    kind: str
    id: str

    @property
    def path(self) -> str:
        """The URL path of the repository, which is also its cid."""
        return self.id if self.kind == "models" else f"{self.kind}/{self.id}"

    def build_query(self, revision: str) -> TaskQuery:
        """Return the name of a branch or tag."""
        return TaskQuery(self.path, "" if revision == MAIN_BRANCH else revision)


def compute_git_blob_id(data: bytes) -> str:
    blob_hash = create_git_blob_hasher(len(data))
    blob_hash.update(data)
    return blob_hash.hexdigest()


def create_git_blob_hasher(size: int) -> hashlib._Hash:
    """Return a hash object that computes the Git blob ID of `size` bytes of content."""
    return hashlib.sha1(b"blob %d\0" % size, usedforsecurity=False)


def is_commit_id(text: str) -> bool:
    return re.fullmatch(f"[0-9a-f]{{{COMMIT_ID_DIGITS}}}", text) is not None


def derive_commit_id(digest: str) -> str:
    return digest.partition(":")[2][:COMMIT_ID_DIGITS]


def format_commit_date(timestamp: float) -> str:
    date = datetime.fromtimestamp(clamp_timestamp(timestamp), UTC)
    return date.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def build_directory_commit(manifest: Manifest, files: Iterable[DirectoryFile]) -> Commit:
    """Describe an imported directory as a commit. As in a clone, `.git` is no part of it.

    Raises `Conflict` if the Hub does not allow one of the other paths.
    """
    found: dict[str, RepoFile] = {}
    for file in files:
        if ".git" in file.path.split("/"):
            continue
        try:
            validate_repo_path(file.path)
        except (UsageError, UnicodeError) as error:
            raise Conflict(
                f"cannot list {manifest.display_name}: the Hub does not allow {file.path[:100]!a}",
                "rename the file and import its directory again, or export the directory instead",
            ) from error
        # Clients use the blob id only as a cache key, so any content hash will do.
        found[file.path] = RepoFile(file.size, "", blob=derive_commit_id(file.digest))
    return Commit(found, derive_commit_id(manifest.digest), format_commit_date(manifest.created_at))


def decode_commit(data: bytes) -> Commit:
    """Decode and validate a cached commit; raise `UsageError` if it is invalid."""
    try:
        commit = decode_json(data, Commit)
    except msgspec.DecodeError as error:
        raise UsageError(f"invalid commit: {error}") from error
    for path in commit.files:
        validate_repo_path(path)
    return commit


def validate_repo_path(path: str) -> None:
    """Raise `UsageError` unless `path` is a valid path within a repository."""
    parts = path.split("/")
    is_short = len(path.encode()) <= MAX_PATH_BYTES and len(parts) <= MAX_PATH_DEPTH + 1
    if not _FORBIDDEN_SEGMENTS.isdisjoint(parts) or not is_short:
        raise UsageError(f"invalid path: {path[:100]!r}", "use another name")
