"""Mirror the repositories of a Hugging Face Hub without trusting peers.

A commit's listing contains the hashes of its files, but the listing itself cannot be verified. A
gateway therefore accepts a revision only from the upstream Hub, or if this node or a scheduler has
published it. Files may come from any node, because each is verified against the listing.

A gated or private repository is *restricted*: the upstream decides on each request whether the
caller may read it. Only the caller's own token is used for it. For other content, the caller's
token or else the node's raises the upstream's rate limit. Once a repository is known to be
restricted, so are the revisions that were cached while it was public.

The mirror does not list a huge commit, nor a gated one for a caller without access. It lists a
large one only for a caller who asks for all files. Without a listing, it looks up each file by
itself, and repeats the upstream's own pages.
"""

import hashlib
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Literal

import msgspec
import trio
from msgspec.structs import replace

from gossipcache.errors import GossipcacheError, NodeUnreachable, NotFound
from gossipcache.gateway.context import FrontendContext
from gossipcache.gateway.huggingface.commits import (
    MAIN_BRANCH,
    Commit,
    HubAccessDenied,
    HubNotFound,
    HubRefusal,
    RepoFile,
    Repository,
    UnlistedCommit,
    create_git_blob_hasher,
)
from gossipcache.gateway.huggingface.upstream import Page, UpstreamHub
from gossipcache.gateway.mirror.files import MirroredFile, OriginChecksum
from gossipcache.gateway.mirror.names import MirrorKey, build_mirror_name
from gossipcache.gateway.mirror.origin import RequestBlocked
from gossipcache.gateway.mirror.responses import ResponseCache
from gossipcache.gateway.mirror.sender import FileSender
from gossipcache.gateway.objects import MAX_RESPONSE_DELAY_S
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import Exchange, decode_json
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.system.concurrency import SharedJobs

REVISION_CACHE_TTL_S = 60.0
CONFIRMED = b"true"
"""The cached response for a check that has succeeded."""

hub_token: ContextVar[str] = ContextVar("hub_token", default="")
"""The Hub token of the request that is being handled, or empty."""

ListingPolicy = Literal["always", "if_prompt", "if_cheap", "never"]
"""When to provide the files of a commit.

That is cheap if they are cached, or take one request. It is prompt if it takes at most
`MAX_RESPONSE_DELAY_S`, because clients give up after ten seconds. A slower listing goes on in the
background.
"""

_CommitFetch = Callable[[], Awaitable[Commit]]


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
        key = ("hub-absent", "", repository.path, token)  # The upstream has no such name.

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

    async def resolve(
        self, repository: Repository, revision: str, path: str, listing: ListingPolicy
    ) -> Commit | None:
        """Return a revision of the upstream, or None if no upstream is configured.

        `path` is the file that the caller is about to read, if any. The other files may then be
        missing. Raises `HubNotFound` or `HubAccessDenied` if the upstream does, and
        `UnlistedCommit` if there is no `path` and the files are not to be had.
        """
        origin = self._origin
        if origin is None:
            return None
        token = hub_token.get()
        key = build_revision_key(repository, revision)
        fetch = partial(self._fetch_revision, origin, repository, revision, token)
        try:
            commit = await self._fetch_once(key, token, fetch)
        except GossipcacheError as error:
            is_closed = not token and _is_repository_closed(error)
            # Otherwise every mistyped name would get a record.
            if is_closed and await self.has_revision(repository, MAIN_BRANCH):
                await self._record_restriction(repository, is_restricted=True)
            raise
        may_refresh = revision != commit.id and not self._responses.is_origin_slow
        if may_refresh and await self._find(key, REVISION_CACHE_TTL_S) is None:
            refresh = partial(self._refresh, origin, repository, revision, commit, token)
            try:
                with trio.move_on_after(MAX_RESPONSE_DELAY_S):
                    commit = await self._refreshes.start((*key, token), refresh).wait()
            except GossipcacheError as error:
                if _is_revision_missing(error):
                    raise
        if not commit.is_restricted and await self._is_restricted(repository):
            commit = replace(commit, is_restricted=True)
        if path:
            commit = await self._add_file(origin, repository, commit, path, token)
            await self._authorize(origin, repository, commit, path, token)
            return commit
        if listing == "never":
            raise UnlistedCommit(commit)
        if not commit.is_large:
            listing = "always"  # One request lists it, which is both cheap and prompt.
        may_fetch = listing != "if_cheap"
        timeout_s = MAX_RESPONSE_DELAY_S if listing == "if_prompt" else math.inf
        try:
            with trio.move_on_after(timeout_s) as waiting:
                commit = await self._add_listing(
                    origin, repository, commit, token, may_fetch=may_fetch
                )
            if waiting.cancelled_caught:
                raise UnlistedCommit(commit)
            await self._authorize(origin, repository, commit, "", token)
        except HubAccessDenied as error:  # The Hub describes a gated repository to everyone.
            raise UnlistedCommit(replace(commit, is_restricted=True)) from error
        return commit

    async def read_page(
        self, repository: Repository, commit: Commit, endpoint: str, content: bytes
    ) -> Page:
        """Return the upstream's answer about an unlisted commit, which `endpoint` names by id."""
        origin, token = self._origin, hub_token.get()
        assert origin is not None

        async def fetch() -> bytes:
            read = partial(origin.read_page, repository, endpoint, content)
            return msgspec.json.encode(await _fetch_with_best_token(origin, commit, token, read))

        key = ("hub-page", repository.path, endpoint, content.decode())
        if commit.is_restricted:
            data = await self._responses.revalidate((*key, token), fetch, is_access_check=True)
        else:
            data = await self._responses.revalidate(key, fetch, max_age_s=math.inf)
        return decode_json(data, Page)

    async def check_repository_access(self, repository: Repository) -> None:
        """Raise unless the upstream lets the caller read a repository, or last did so."""
        origin, token = self._origin, hub_token.get()
        assert origin is not None

        async def confirm() -> bytes:
            await origin.read_endpoint(repository, "auth-check", token)
            return CONFIRMED

        key = ("hub-auth-check", repository.path, token)
        await self._responses.revalidate(key, confirm, is_access_check=True)

    async def _is_restricted(self, repository: Repository) -> bool:
        """Return whether the upstream has last said that a repository is not public."""
        signed = await self._responses.find(_build_restriction_key(repository))
        return signed is not None and signed.manifest.size > 0

    async def _record_restriction(self, repository: Repository, *, is_restricted: bool) -> None:
        if is_restricted != await self._is_restricted(repository):
            response = CONFIRMED if is_restricted else b""
            await self._responses.store(_build_restriction_key(repository), response)

    async def _find(self, key: MirrorKey, max_age_s: float = math.inf) -> Commit | None:
        signed = await self._responses.find(key)
        if signed is None or not signed.manifest.size:  # The upstream has deleted the revision.
            return None
        if self._responses.get_age_s(signed) <= max_age_s:
            with suppress(NodeUnreachable, NotFound):  # It has been evicted.
                return await self._read_commit(signed)
        return None

    async def _store(self, key: MirrorKey, commit: Commit) -> Commit:
        await self._responses.store(key, msgspec.json.encode(commit))
        return commit

    async def _fetch_once(self, key: MirrorKey, token: str, fetch: _CommitFetch) -> Commit:
        """Return what is cached for `key`. If nothing is, one gateway of the cluster fetches it."""
        find = partial(self._find, key)

        async def create() -> Commit:
            return await self._store(key, await fetch())

        job = partial(self._context.single_flight.run_once, build_mirror_name(key), find, create)
        return await find() or await self._lookups.start((*key, token), job).wait()

    async def _fetch_revision(
        self, origin: UpstreamHub, repository: Repository, revision: str, token: str
    ) -> Commit:
        """Ask the upstream about a revision, and cache the answer under its commit id."""
        commit = await origin.fetch_commit(repository, revision, token)
        # With a token, a commit also counts as restricted if the upstream does not say what it is.
        if not commit.is_restricted or commit.about.get("gated") or commit.about.get("private"):
            await self._record_restriction(repository, is_restricted=commit.is_restricted)
        key = build_revision_key(repository, commit.id)
        known = await self._find(key)
        if known is not None and known.is_restricted == commit.is_restricted:
            commit = known  # Fields such as the download count change all the time.
        elif known is None or known.is_restricted:  # A restriction may be lifted again.
            await self._store(key, commit)
        if not commit.is_large:
            # Otherwise an outage could leave a branch at a commit whose files we do not know.
            with suppress(HubAccessDenied, UnlistedCommit):
                await self._add_listing(origin, repository, commit, token, may_fetch=True)
        return commit

    async def _refresh(
        self, origin: UpstreamHub, repository: Repository, revision: str, known: Commit, token: str
    ) -> Commit:
        """Check the upstream for a newer commit on a branch, and whether it is still public."""
        key = build_revision_key(repository, revision)
        # Renewing first keeps other gateways from querying too. But a caller without access must
        # not postpone the refresh for those who have it.
        if not known.is_restricted:
            await self._store(key, known)
        try:
            commit = await self._fetch_revision(origin, repository, revision, token)
        except (HubAccessDenied, HubNotFound) as error:
            if _is_revision_missing(error):
                await self._responses.store(key, b"")
                raise
            if known.is_restricted:
                raise
            if token:  # A token that has expired must not close the repository to everyone.
                return await self._refresh(origin, repository, revision, known, "")
            # The Hub gives the same answer for a private repository as for a deleted one.
            await self._record_restriction(repository, is_restricted=True)
            commit = replace(known, is_restricted=True)
        if commit.id != known.id and commit.is_restricted and not commit.is_large:
            # A caller without access must not leave the branch at files that we do not know.
            listing = await self._find(_build_listing_key(repository, commit, ""))
            if listing is None:
                return commit
        return await self._store(key, commit)

    async def _add_listing(
        self,
        origin: UpstreamHub,
        repository: Repository,
        commit: Commit,
        token: str,
        *,
        may_fetch: bool,
    ) -> Commit:
        """Return a commit with all of its files, or raise `UnlistedCommit`."""
        key = _build_listing_key(repository, commit, "")
        listing = await self._find(key)
        if listing is not None:
            return replace(commit, files=listing.files)
        if not may_fetch or await self._is_huge(repository, commit):
            raise UnlistedCommit(commit)

        async def fetch() -> Commit:
            list_files = partial(origin.list_files, repository, commit)
            try:
                return await _fetch_with_best_token(origin, commit, token, list_files)
            except UnlistedCommit:
                await self._responses.store(_build_huge_commit_key(repository, commit), CONFIRMED)
                raise

        listing = await self._fetch_once(key, token, fetch)
        return replace(commit, files=listing.files)

    async def _is_huge(self, repository: Repository, commit: Commit) -> bool:
        """Return whether an attempt to list a commit has found too many files."""
        return await self._responses.find(_build_huge_commit_key(repository, commit)) is not None

    async def _add_file(
        self, origin: UpstreamHub, repository: Repository, commit: Commit, path: str, token: str
    ) -> Commit:
        """Return a commit with its files, or with only `path` if all may be costly or gated."""
        may_fetch = not (commit.is_large or commit.is_restricted)
        with suppress(UnlistedCommit):
            return await self._add_listing(origin, repository, commit, token, may_fetch=may_fetch)
        describe = partial(origin.describe_file, repository, commit, path)
        fetch = partial(_fetch_with_best_token, origin, commit, token, describe)
        found = await self._fetch_once(_build_listing_key(repository, commit, path), token, fetch)
        return replace(commit, files=found.files)

    async def _authorize(
        self, origin: UpstreamHub, repository: Repository, commit: Commit, path: str, token: str
    ) -> None:
        """Raise unless the upstream lets the caller read a file, or did so before it went down.

        Access is per file, because anyone may read the README of a gated repository. Without a
        file at `path`, the largest one stands for the listing.
        """
        if not commit.is_restricted:
            return
        if path not in commit.files:
            path = commit.largest_path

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
        token = hub_token.get()
        iter_file = origin.iter_file if commit.is_restricted else origin.iter_public_file
        create_hasher = (
            hashlib.sha256 if file.digest else partial(create_git_blob_hasher, file.size)
        )
        mirrored = MirroredFile(
            build_file_key(file, repository if commit.is_restricted else None),
            repository.path,
            file.size,
            f'"{file.etag}"',
            OriginChecksum(create_hasher, bytes.fromhex(file.etag)),
            partial(iter_file, repository, commit, path, token),
        )
        try:
            await self._files.send(exchange, mirrored, headers)
        except (HubAccessDenied, HubNotFound) as error:
            if commit.is_restricted:
                raise
            # It has been restricted since we cached the commit, unless the token is at fault.
            if not token and _is_repository_closed(error):
                await self._record_restriction(repository, is_restricted=True)
            if exchange.response_started or not token:
                raise
            commit = replace(commit, is_restricted=True)
            await self._authorize(origin, repository, commit, path, token)
            await self._record_restriction(repository, is_restricted=True)
            await self.send_file(exchange, repository, commit, path, headers)


async def _fetch_with_best_token[T](
    origin: UpstreamHub, commit: Commit, token: str, fetch: Callable[[str], Awaitable[T]]
) -> T:
    """Call `fetch` with the caller's token, or for a public commit perhaps with the node's."""
    # A commit that was once public has no secret file names, so any token is safe.
    selected = token if commit.is_restricted else await origin.select_token(token)
    if selected != token:
        with suppress(HubRefusal, RequestBlocked):  # The node's token may have been revoked.
            return await fetch(selected)
    return await fetch(token)


def _is_revision_missing(error: GossipcacheError) -> bool:
    return isinstance(error, HubNotFound) and error.hub_error_code == "RevisionNotFound"


def _is_repository_closed(error: GossipcacheError) -> bool:
    is_hidden = isinstance(error, HubNotFound) and error.hub_error_code == "RepoNotFound"
    return is_hidden or isinstance(error, HubAccessDenied)


def _build_restriction_key(repository: Repository) -> MirrorKey:
    return ("hub-restricted", repository.path)


def _build_listing_key(repository: Repository, commit: Commit, path: str) -> MirrorKey:
    return ("hub-listing", repository.path, commit.id, path)


def _build_huge_commit_key(repository: Repository, commit: Commit) -> MirrorKey:
    return ("hub-huge", repository.path, commit.id)


def build_revision_key(repository: Repository, revision: str) -> MirrorKey:
    return ("hub-revision", repository.path, revision)


def build_file_key(file: RepoFile, restricted: Repository | None = None) -> MirrorKey:
    """Return the key of a file. Another repository cannot reach a restricted one by its hash."""
    return ("hub-file", "" if restricted is None else restricted.path, file.etag, str(file.size))
