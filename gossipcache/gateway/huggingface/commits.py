"""What a Hugging Face Hub has: repositories, their commits, and the files in these."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Any, Literal

import msgspec

from gossipcache.errors import TaskNotFound, UsageError
from gossipcache.httpd.exchange import decode_json

USER = "gossipcache"
"""Owns the repositories whose id has no owner, such as `gpt2`."""
MAIN = "main"
COMMIT_TYPE = "application/json; charset=utf-8"
MAX_PATH_BYTES = 1024
MAX_FOLDERS = 32
"""Above a file. Lists name each of them by its whole path."""
_FORBIDDEN = frozenset(("", ".", "..", ".git"))
"""Parts that a path cannot have."""
Missing = Literal["RepoNotFound", "RevisionNotFound", "EntryNotFound"]


class NotInHub(TaskNotFound):
    """There is no such repository, revision or file."""

    def __init__(self, missing: Missing, message: str, hint: str | None = None) -> None:
        super().__init__(message, hint)
        self.missing = missing


class File(msgspec.Struct, frozen=True):
    """A file of a commit."""

    size: int
    digest: str
    """`sha256:…`. Empty: not known, since it is a small file of the origin."""
    blob: str = ""
    """The id that git gives to the content. Empty: the file came by Git LFS."""
    source: str = ""
    """The commit that has the file at the origin. Empty: the file was uploaded to the cluster."""

    @property
    def etag(self) -> str:
        """As on the Hub. Clients compare the files that they have with it."""
        return self.blob or self.digest.partition(":")[2]

    @property
    def git_id(self) -> str:
        """The id of what git has, which is only a pointer if the file came by Git LFS."""
        return self.blob or git_id_of(self._pointer)

    @property
    def pointer(self) -> dict[str, int]:
        """The sizes of the content and of the pointer."""
        return {"size": self.size, "pointerSize": len(self._pointer)}

    @property
    def _pointer(self) -> bytes:
        oid = self.digest.partition(":")[2]
        text = f"version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize {self.size}\n"
        return text.encode()


class Commit(msgspec.Struct, frozen=True):
    """All files of a repository at one time."""

    files: dict[str, File]
    """By path, in order."""
    title: str = ""
    date: str = ""
    """As in ISO 8601."""
    parent: str = ""
    """The id of the commit before."""
    id: str = ""
    """40 hex digits, as in git."""
    about: dict[str, Any] = {}
    """What else the origin says of the repository."""


@dataclass(frozen=True)
class Repository:
    """A model, a dataset or a space."""

    kind: str
    id: str

    @property
    def cid(self) -> str:
        """The name of all its revisions, which are tags."""
        return f"hub/{self.kind}/{self.id}"

    @property
    def path(self) -> str:
        """Of its page."""
        return self.id if self.kind == "models" else f"{self.kind}/{self.id}"

    def at_origin(self) -> Repository:
        """The same with the id of the origin, where old repositories have no owner."""
        return Repository(self.kind, self.id.removeprefix(f"{USER}/"))


def git_id_of(data: bytes) -> str:
    """The id that git gives to content."""
    blob_hash = start_git_hash(len(data))
    blob_hash.update(data)
    return blob_hash.hexdigest()


def start_git_hash(size: int) -> hashlib._Hash:
    """Return a hash that yields the git blob id of the `size` bytes that are fed to it."""
    return hashlib.sha1(b"blob %d\0" % size, usedforsecurity=False)


def write_commit(commit: Commit) -> tuple[str, bytes]:
    """A new id for a commit, and the commit with this id in JSON."""
    commit_id = hashlib.sha256(msgspec.json.encode(commit)).hexdigest()[:40]
    return commit_id, msgspec.json.encode(msgspec.structs.replace(commit, id=commit_id))


def read_commit(data: bytes) -> Commit:
    """The commit in JSON. Any member can have written it. Raises `UsageError`."""
    try:
        commit = decode_json(data, Commit)
    except msgspec.DecodeError as error:
        raise UsageError(f"this is no commit ({error})", "upload the files again") from error
    for path in commit.files:
        check_path(path)
    return commit


def check_path(path: str) -> None:
    """Raises `UsageError` if a file cannot have this path."""
    parts = path.split("/")
    is_short = len(path.encode()) <= MAX_PATH_BYTES and len(parts) <= MAX_FOLDERS + 1
    if not _FORBIDDEN.isdisjoint(parts) or not is_short:
        raise UsageError(f"{path[:100]!r} cannot be a path", "use another name")
