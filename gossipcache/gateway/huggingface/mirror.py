"""Mirror the repositories of a Hugging Face Hub without trusting peers.

A commit's listing contains the hashes of its files, but the listing itself cannot be verified. A
gateway therefore accepts a revision only from the upstream Hub, or if this node or a scheduler has
published it. Files may come from any node, because each is verified against the listing.

A gated or private repository is *restricted*: the upstream decides on each request whether the
caller may read it. All other content is fetched anonymously.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial

import msgspec
import trio

from gossipcache.errors import GossipcacheError, NodeUnreachable, NotFound
from gossipcache.gateway.frontend import FrontendContext
from gossipcache.gateway.huggingface.commits import (
    Commit,
    HubAccessDenied,
    RepoFile,
    Repository,
    create_git_blob_hasher,
)
from gossipcache.gateway.huggingface.upstream import UpstreamHub
from gossipcache.gateway.mirror.files import MirroredFile, OriginChecksum
from gossipcache.gateway.mirror.names import MirrorKey, build_mirror_name
from gossipcache.gateway.mirror.responses import ResponseCache
from gossipcache.gateway.mirror.sender import FileSender
from gossipcache.gateway.objects import MAX_RESPONSE_DELAY_S
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import Exchange
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.system.concurrency import SharedJobs

REVISION_CACHE_TTL_S = 60.0
CONFIRMED = b"true"
"""The cached response for a check that has succeeded."""

hub_token: ContextVar[str] = ContextVar("hub_token", default="")
"""The Hub token of the request that is being handled, or empty."""


class HubMirror:
    """A cache of the revisions and files of the upstream Hub.

    If no upstream is configured, the imports of all nodes are served. `read_commit` decodes a
    cached listing.
    """

    def __init__(
        self,
        context: FrontendContext,
        origin: UpstreamHub | None,
        read_commit: Callable[[SignedManifest], Awaitable[Commit]],
    ) -> None:
        self._context = context
        self._origin = origin
        self._read_commit = read_commit
        self._responses = ResponseCache(context)
        self._files = FileSender(context, "hub")
        # The keys include the token, so that one caller never gets the error of another.
        self._lookups = SharedJobs[MirrorKey, Commit](context.background, "a Hub lookup")
        self._refreshes = SharedJobs[MirrorKey, Commit](context.background, "a Hub refresh")

    # Imported directories

    async def find_imported(self, repository: Repository, branch: str) -> SignedManifest | None:
        """Return the directory under a branch's name, unless the upstream takes precedence."""
        signed = await self._context.objects.find(repository.build_query(branch))
        if signed is None or signed.manifest.kind != "tree":
            return None
        if self._origin is None or self._has_trusted_publisher(signed):
            return signed
        try:
            return signed if await self._is_missing_upstream(self._origin, repository) else None
        except GossipcacheError:
            return None

    async def find_previous(self, current: SignedManifest) -> SignedManifest | None:
        """Return the directory that `current` has replaced, if it is just as trusted."""
        previous = await self._context.objects.find_previous(current)
        if previous is None or previous.manifest.kind != "tree":
            return None
        if self._origin is None or previous.publisher == current.publisher:
            return previous
        return previous if self._has_trusted_publisher(previous) else None

    def _has_trusted_publisher(self, signed: SignedManifest) -> bool:
        # An untrusted node makes no exception for itself, so that all gateways serve one model.
        return self._context.trust.is_trusted(signed.publisher)

    async def _is_missing_upstream(self, origin: UpstreamHub, repository: Repository) -> bool:
        """Return whether a repository is missing upstream, in which case peers may use its name.

        The absence is recorded, so that imports of peers remain available while the upstream is
        down. It depends on the token, because a private repository is hidden from other callers.
        """
        token = hub_token.get()
        key = ("hub-absent", repository.path, token)

        async def confirm() -> bytes:
            if await origin.has_repository(repository, token):
                raise NotFound("the repository is not absent")
            return CONFIRMED

        try:
            await self._responses.revalidate(key, confirm, max_age_s=REVISION_CACHE_TTL_S)
        except NotFound:
            return False
        return True

    # Revisions

    async def has_revision(self, repository: Repository, revision: str) -> bool:
        """Return whether a revision of the upstream is cached."""
        key = build_revision_key(repository, revision)
        return self._origin is not None and await self._responses.find(key) is not None

    async def resolve(self, repository: Repository, revision: str, path: str) -> Commit | None:
        """Return a revision of the upstream, or None if no upstream is configured.

        `path` is the file that the caller is about to read, if any. Raises `HubNotFound` or
        `HubAccessDenied` if the upstream does.
        """
        origin = self._origin
        if origin is None:
            return None
        token = hub_token.get()
        key = build_revision_key(repository, revision)
        cached = await self._find_revision(key)
        if cached is None:

            async def find() -> Commit | None:
                cached = await self._find_revision(key)
                return None if cached is None else cached[0]

            fetch = partial(self._fetch_revision, origin, repository, revision, token)
            job = partial(
                self._context.single_flight.run_once,
                build_mirror_name(key),
                find,
                fetch,
            )
            commit = await self._lookups.start((*key, token), job).wait()
        else:
            commit, signed = cached
            is_stale = self._responses.get_age_s(signed) > REVISION_CACHE_TTL_S
            if is_stale and revision != commit.id and not self._responses.is_origin_slow:
                refresh = partial(self._refresh, origin, repository, revision, token, *cached)
                with trio.move_on_after(MAX_RESPONSE_DELAY_S), suppress(GossipcacheError):
                    commit = await self._refreshes.start((*key, token), refresh).wait()
        if commit.is_restricted:
            path = path if path in commit.files else commit.largest_path
            await self._authorize(origin, repository, commit, path, token)
        return commit

    async def _find_revision(self, key: MirrorKey) -> tuple[Commit, SignedManifest] | None:
        signed = await self._responses.find(key)
        if signed is not None:
            with suppress(NodeUnreachable, NotFound):  # It has been evicted.
                return await self._read_commit(signed), signed
        return None

    async def _fetch_revision(
        self, origin: UpstreamHub, repository: Repository, revision: str, token: str
    ) -> Commit:
        commit = await origin.fetch_commit(repository, revision, token)
        await self._store_revision(repository, revision, commit)
        return commit

    async def _store_revision(self, repository: Repository, revision: str, commit: Commit) -> None:
        document = msgspec.json.encode(commit)
        for name in dict.fromkeys((commit.id, revision)):
            await self._responses.store(build_revision_key(repository, name), document)

    async def _refresh(
        self,
        origin: UpstreamHub,
        repository: Repository,
        revision: str,
        token: str,
        known: Commit,
        signed: SignedManifest,
    ) -> Commit:
        """Check the upstream for a newer commit on a branch."""
        renew = partial(self._responses.renew, build_revision_key(repository, revision), signed)
        # Renewing first keeps other gateways from querying too. But a caller without access must
        # not postpone the refresh for those who have it.
        if not known.is_restricted:
            await renew()
        try:
            commit = await origin.fetch_commit(repository, revision, token)
        except HubAccessDenied:
            if known.is_restricted:
                raise
            commit = msgspec.structs.replace(known, is_restricted=True)
        # Compare only these, because fields such as the download count change all the time.
        if (commit.id, commit.is_restricted) != (known.id, known.is_restricted):
            await self._store_revision(repository, revision, commit)
        elif known.is_restricted:
            await renew()
        return commit

    async def _authorize(
        self, origin: UpstreamHub, repository: Repository, commit: Commit, path: str, token: str
    ) -> None:
        """Raise unless the upstream lets the caller read a file, or did so before it went down.

        Access is per file, because anyone may read the README of a gated repository.
        """

        async def confirm() -> bytes:
            await origin.check_access(repository, commit, path, token)
            return CONFIRMED

        key = ("hub-access", repository.path, path, token)
        await self._responses.revalidate(key, confirm, is_access_check=True)

    # Files

    async def send_file(
        self,
        exchange: Exchange,
        repository: Repository,
        commit: Commit,
        path: str,
        headers: Headers,
    ) -> None:
        """Send a file of a commit that `resolve` has returned for that path."""
        file, origin = commit.files[path], self._origin
        assert origin is not None
        token = hub_token.get() if commit.is_restricted else ""
        create_hasher = (
            hashlib.sha256 if file.digest else partial(create_git_blob_hasher, file.size)
        )
        mirrored = MirroredFile(
            build_file_key(file, repository if commit.is_restricted else None),
            file.size,
            f'"{file.etag}"',
            OriginChecksum(create_hasher, bytes.fromhex(file.etag)),
            partial(origin.iter_file, repository, commit, path, token),
        )
        try:
            await self._files.send(exchange, mirrored, headers)
        except HubAccessDenied:
            if commit.is_restricted or exchange.response_started or not hub_token.get():
                raise
            # It has been gated since we cached the commit, which is never refreshed.
            commit = msgspec.structs.replace(commit, is_restricted=True)
            await self._authorize(origin, repository, commit, path, hub_token.get())
            await self.send_file(exchange, repository, commit, path, headers)


def build_revision_key(repository: Repository, revision: str) -> MirrorKey:
    return ("hub-revision", repository.path, revision)


def build_file_key(file: RepoFile, restricted: Repository | None = None) -> MirrorKey:
    """Return the key of a file. Another repository cannot reach a restricted one by its hash."""
    return ("hub-file", "" if restricted is None else restricted.path, file.etag, str(file.size))
