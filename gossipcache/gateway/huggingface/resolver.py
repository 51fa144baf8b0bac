"""Resolve a revision to an imported directory, or else to a commit of the upstream Hub."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import trio
from cachetools import LRUCache

from gossipcache.errors import GossipcacheError
from gossipcache.gateway.context import FrontendContext
from gossipcache.gateway.huggingface.commits import (
    MAIN_BRANCH,
    Commit,
    HubNotFound,
    Repository,
    build_directory_commit,
    decode_commit,
    derive_commit_id,
    is_commit_id,
)
from gossipcache.gateway.huggingface.documents import (
    format_import_hint,
)
from gossipcache.gateway.huggingface.mirror import HubMirror, ListingPolicy
from gossipcache.gateway.huggingface.upstream import UpstreamHub
from gossipcache.node.names.indexes import select_blob
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.requests import MAX_BATCHED_FILE_BYTES

OFFLOAD_THRESHOLD_FILES = 500
"""Commits with more files than this are processed in a worker thread."""
MAX_CACHED_COMMITS = 1000
MAX_CACHED_FILES = 200_000


class Revision(NamedTuple):
    commit: Commit
    directory: SignedManifest | None = None
    """The imported directory that has the files, or None if they are mirrored."""


class RevisionResolver:
    """Finds the commits that the Hub API serves, and keeps the recent ones decoded."""

    def __init__(self, context: FrontendContext, origin: UpstreamHub | None) -> None:
        self._context = context
        self._origin = origin
        self.mirror = HubMirror(context, origin, self._read_commit)
        self._commits: LRUCache[bytes, Commit] = LRUCache(MAX_CACHED_FILES, _weigh_commit)
        """Decoded commits, by manifest hash."""
        self._offload_lock = trio.Lock()

    async def resolve_commit(
        self, repository: Repository, revision: str, listing: ListingPolicy = "always"
    ) -> Commit:
        """Return a revision's commit with all files, or raise `HubNotFound` or `UnlistedCommit`."""
        return (await self.resolve_revision(repository, revision, "", listing)).commit

    async def resolve_revision(
        self, repository: Repository, revision: str, path: str, listing: ListingPolicy = "always"
    ) -> Revision:
        """Resolve a branch, tag or commit id in order to read `path`, or raise `HubNotFound`."""
        directory = await self._find_directory(repository, revision)
        if directory is not None:
            return Revision(await self._read_commit(directory), directory)
        # Anyone can register an imported model's name upstream, and add the branches that it lacks.
        # Nobody can choose a commit id, so one that we do not have may still be the upstream's.
        is_named = revision != MAIN_BRANCH and not is_commit_id(revision)
        if is_named and await self._is_imported(repository):
            raise _make_revision_not_found_error(repository, revision)
        commit = await self.mirror.resolve(repository, revision, path, listing)
        if commit is not None:
            return Revision(commit)
        if await self._is_imported(repository):
            raise _make_revision_not_found_error(repository, revision)
        raise HubNotFound(
            "RepoNotFound",
            f"no such repository: {repository.path}",
            format_import_hint(repository.path),
        )

    async def find_origin(self, repository: Repository, revision: str) -> UpstreamHub | None:
        """Return the upstream, unless an imported directory answers for the revision."""
        directory = await self._find_directory(repository, revision)
        if directory is not None or await self._is_imported(repository):
            return None
        return self._origin

    async def _is_imported(self, repository: Repository) -> bool:
        return await self.mirror.find_imported(repository, MAIN_BRANCH) is not None

    async def _find_directory(self, repository: Repository, revision: str) -> SignedManifest | None:
        """Return the imported directory that answers for a revision, if there is one."""
        if not is_commit_id(revision):
            return await self.mirror.find_imported(repository, revision)
        if await self.mirror.has_revision(repository, revision):
            return None
        # Most requests are for `main`, which needs no listing.
        found = await self._find_version(repository, MAIN_BRANCH, revision)
        if found is not None:
            return found
        for tag in await self.list_tags(repository):
            found = await self._find_version(repository, tag, revision)
            if found is not None:
                return found
        return None

    async def _find_version(
        self, repository: Repository, branch: str, commit_id: str
    ) -> SignedManifest | None:
        """Return the current or the previous version of an imported directory, by its commit id."""
        current = await self.mirror.find_imported(repository, branch)
        if current is None or derive_commit_id(current.manifest.digest) == commit_id:
            return current
        previous = await self.mirror.find_previous(current)
        if previous is not None and derive_commit_id(previous.manifest.digest) == commit_id:
            return previous
        return None

    async def list_tags(self, repository: Repository) -> list[str]:
        """Return the tags of a repository's name that can serve as branches."""
        tasks = await self._context.objects.list_tags(repository.path)
        return [task.tag for task in tasks if task.tag and not is_commit_id(task.tag)]

    async def _read_commit(self, signed: SignedManifest) -> Commit:
        commit = self._commits.get(signed.hash)
        if commit is not None:
            return commit
        if signed.manifest.kind == "tree":
            async with self._context.node.open_reader(
                select_blob(signed), prefetch=False
            ) as reader:
                paths = await reader.list_readable_files()
            files = [file for file in paths if not file.path.endswith("/")]
            commit = await self.offload(
                partial(build_directory_commit, signed.manifest, files),
                is_large=len(files) > OFFLOAD_THRESHOLD_FILES,
            )
        else:
            data = await self._context.indexes.read_document(select_blob(signed))
            commit = await self.offload(
                partial(decode_commit, data), is_large=len(data) > MAX_BATCHED_FILE_BYTES
            )
        self._commits[signed.hash] = commit
        return commit

    async def offload[T](self, work: Callable[[], T], *, is_large: bool) -> T:
        """Call `work`, in a worker thread if `is_large` is set, to keep the event loop responsive.

        Only one such thread runs at a time, because each competes with the event loop for the GIL.
        """
        if not is_large:
            return work()
        async with self._offload_lock:
            return await self._context.env.workers.run(work)


def _weigh_commit(commit: Commit) -> int:
    """Return the number of files that a commit counts as in the cache.

    The minimum limits the number of commits. The maximum lets a huge commit stay, alone, so that it
    is not decoded again for each of its files.
    """
    minimum = MAX_CACHED_FILES // MAX_CACHED_COMMITS
    return min(max(len(commit.files), minimum), MAX_CACHED_FILES)


def _make_revision_not_found_error(repository: Repository, revision: str) -> GossipcacheError:
    return HubNotFound("RevisionNotFound", f"{repository.path} has no revision {revision!r}")
