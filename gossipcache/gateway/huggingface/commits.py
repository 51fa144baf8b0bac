"""The Hub's data model: repositories, commits and files."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Any, Literal

import msgspec

from gossipcache.errors import NotFound, UsageError
from gossipcache.httpd.exchange import decode_json

DEFAULT_OWNER = "gossipcache"
"""The owner that we assign to repositories without one, such as `gpt2`."""
MAIN_BRANCH = "main"
COMMIT_MEDIA_TYPE = "application/json; charset=utf-8"
MAX_PATH_BYTES = 1024
MAX_PATH_DEPTH = 32
"""Bounded because a listing repeats the full path of every parent directory."""
_FORBIDDEN_SEGMENTS = frozenset(("", ".", "..", ".git"))
HubErrorCode = Literal["RepoNotFound", "RevisionNotFound", "EntryNotFound"]


class HubNotFound(NotFound):
    """A repository, revision or file does not exist."""

    def __init__(self, missing: HubErrorCode, message: str, hint: str | None = None) -> None:
        super().__init__(message, hint)
        self.hub_error_code = missing


class RepoFile(msgspec.Struct, frozen=True):
    """One file in a commit."""

    size: int
    digest: str
    """`sha256:…`, or empty for a small upstream file, whose SHA-256 the Hub does not report."""
    blob: str = ""
    """The Git blob id, or empty for an LFS file."""
    source: str = ""
    """The upstream commit that contains the file, or empty if it was uploaded to the cluster."""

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
    """Keyed and sorted by path."""
    title: str = ""
    date: str = ""
    """In ISO 8601 format."""
    parent: str = ""
    """The id of the parent commit."""
    id: str = ""
    """40 hex digits, like a Git commit id."""
    about: dict[str, Any] = {}
    """Additional repository metadata from the upstream Hub."""


@dataclass(frozen=True)
class Repository:
    """A model, a dataset or a space."""

    kind: str
    id: str

    @property
    def cid(self) -> str:
        """The cid of the repository. Each revision is stored under it as a tag."""
        return f"hub/{self.kind}/{self.id}"

    @property
    def path(self) -> str:
        """The URL path of the repository."""
        return self.id if self.kind == "models" else f"{self.kind}/{self.id}"

    def to_upstream(self) -> Repository:
        """Return the repository under its upstream name, which omits our placeholder owner."""
        return Repository(self.kind, self.id.removeprefix(f"{DEFAULT_OWNER}/"))


def compute_git_blob_id(data: bytes) -> str:
    blob_hash = create_git_blob_hasher(len(data))
    blob_hash.update(data)
    return blob_hash.hexdigest()


def create_git_blob_hasher(size: int) -> hashlib._Hash:
    """Return a hash object that computes the Git blob ID of `size` bytes of content."""
    return hashlib.sha1(b"blob %d\0" % size, usedforsecurity=False)


def encode_commit(commit: Commit) -> tuple[str, bytes]:
    """Assign an id to a commit, and return the id and the commit's JSON encoding."""
    commit_id = hashlib.sha256(msgspec.json.encode(commit)).hexdigest()[:40]
    return commit_id, msgspec.json.encode(msgspec.structs.replace(commit, id=commit_id))


def decode_commit(data: bytes) -> Commit:
    """Decode and validate an untrusted commit; raise `UsageError` if it is invalid."""
    try:
        commit = decode_json(data, Commit)
    except msgspec.DecodeError as error:
        raise UsageError(f"invalid commit: {error}", "upload the files again") from error
    for path in commit.files:
        validate_repo_path(path)
    return commit


def validate_repo_path(path: str) -> None:
    """Raise `UsageError` unless `path` is a valid path within a repository."""
    parts = path.split("/")
    is_short = len(path.encode()) <= MAX_PATH_BYTES and len(parts) <= MAX_PATH_DEPTH + 1
    if not _FORBIDDEN_SEGMENTS.isdisjoint(parts) or not is_short:
        raise UsageError(f"invalid path: {path[:100]!r}", "use another name")
