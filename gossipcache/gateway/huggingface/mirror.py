"""Mirror the repositories of a Hugging Face Hub without trusting peers.

A commit's listing contains the hashes of its files, but the listing itself cannot be verified. A
gateway therefore accepts a revision only from the upstream Hub, or if this node or a scheduler has
published it. Schedulers cache upstream responses under an internal name that all gateways use.
Other nodes cache them under a name specific to that node.

Files may come from any node, because each is verified against the listing before it is served.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import TypeVar

import msgspec
import trio

from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NoSpace,
    NotPermitted,
)
from gossipcache.gateway.frontend import FrontendContext
from gossipcache.gateway.huggingface.commits import (
    MAIN_BRANCH,
    Commit,
    RepoFile,
    Repository,
    create_git_blob_hasher,
)
from gossipcache.gateway.huggingface.single_flight import SingleFlight
from gossipcache.gateway.huggingface.upstream import UpstreamHub
from gossipcache.gateway.objects import CACHE_TTL_S
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import Exchange, parse_uint
from gossipcache.model.ids import INTERNAL_PREFIX
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.node.commands.read import TaskReader
from gossipcache.node.content.indexes import select_blob
from gossipcache.protocol.index import MAX_INDEX_BYTES, is_commit
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.requests import DeleteRequest, ImportRequest, Metadata, TaskQuery
from gossipcache.system.concurrency import run_with_background

MIRROR_PREFIX = f"{INTERNAL_PREFIX}hub/"
COMMIT_ID_KEY = "commit"
CHECKED_AT_KEY = "checked-at"
"""The metadata key for when a response that can become stale was received, in milliseconds."""
REVISION_CACHE_TTL_S = 60.0
MAX_RESPONSE_DELAY_S = 4.0
"""Maximum time that we leave a client without a response. Clients time out after 10 s."""
PEER_DOWNLOAD_GRACE_S = 60.0
MIN_PEER_RATE_BYTES_S = 2**20
"""We stop waiting for a peer that downloads a file from the origin more slowly than this."""

T = TypeVar("T")


class HubMirror:
    """A cache of the revisions and files of the upstream Hub.

    If no upstream is configured, revisions from all nodes are trusted.
    """

    def __init__(self, context: FrontendContext, origin: UpstreamHub | None) -> None:
        self._node = context.node
        self._objects = context.objects
        self._background = context.background
        self._origin = origin
        self._revision_jobs = SingleFlight[SignedManifest | Commit](context)
        self._file_jobs = SingleFlight[TaskQuery](context)
        self._refreshes: dict[tuple[Repository, str], trio.Event] = {}

    # Revisions

    async def find_published(self, repository: Repository, revision: str) -> SignedManifest | None:
        """Return the commit or directory under a revision's name, unless the upstream wins."""
        signed = await self._objects.find(repository.build_query(revision))
        if signed is None or not _is_revision(signed):
            return None
        if self._origin is None or self._node.services.is_trusted(signed.publisher):
            return signed
        try:
            return signed if await self._is_missing_upstream(self._origin, repository) else None
        except GossipcacheError:
            return None

    async def find_previous(self, current: SignedManifest) -> SignedManifest | None:
        """Return the commit or directory that `current` has replaced, if it is just as trusted."""
        records = self._node.services.records
        record = await records.read(current.task_id, timeout_s=LOOKUP_TIMEOUT_S)
        previous = None if record is None else record.previous
        if previous is None or not _is_revision(previous):
            return None
        if self._origin is None or previous.publisher == current.publisher:
            return previous
        return previous if self._node.services.is_trusted(previous.publisher) else None

    async def find_cached(self, repository: Repository, revision: str) -> SignedManifest | None:
        """Return the latest trusted upstream response for a revision."""
        if self._origin is None:
            return None
        shared = await self._find_trusted(self._build_cid(repository, is_shared=True), revision)
        if shared is not None and not self._is_stale(shared):
            return shared
        own = await self._find_trusted(self._build_cid(repository, is_shared=False), revision)
        return max(filter(None, (shared, own)), key=_get_checked_at, default=None)

    async def resolve_upstream(
        self, repository: Repository, revision: str
    ) -> SignedManifest | Commit | None:
        """Return a revision of the upstream, or None if no upstream is configured.

        The result is the manifest of the cached commit, or the commit itself if this node has just
        fetched it. Errors from `UpstreamHub.fetch_commit` propagate.
        """
        origin = self._origin
        if origin is None:
            return None
        find = partial(self.find_cached, repository, revision)
        if (known := await find()) is not None:
            if not self._is_stale(known):
                return known
            await self._refresh_revision(origin, repository, revision, known)
            return await find() or known
        key = self._build_cid(repository, is_shared=self._is_trusted).removeprefix(MIRROR_PREFIX)
        fetch = partial(self._fetch_revision, origin, repository, revision)
        return await self._revision_jobs.run_once(key, find, fetch, tag=revision)

    async def check_upload_allowed(self, repository: Repository) -> None:
        """Raise `NotPermitted` if other gateways would ignore an upload made through this node."""
        if self._origin is None or self._is_trusted:
            return
        is_mirrored = await self.find_cached(repository, MAIN_BRANCH) is not None
        if not is_mirrored:
            with suppress(GossipcacheError):  # An outage of the origin must not block uploads.
                is_mirrored = not await self._is_missing_upstream(self._origin, repository)
        if is_mirrored:
            raise NotPermitted(
                f"cannot upload to {repository.path}: it already exists on {self._origin.address}",
                "use another name, or upload through the gateway of a scheduler",
            )

    async def _find_trusted(self, cid: str, tag: str = "") -> SignedManifest | None:
        signed = await self._objects.find(TaskQuery(cid, tag))
        return signed if signed and self._node.services.is_trusted(signed.publisher) else None

    async def _cache_revision(
        self, repository: Repository, revision: str, commit_id: str, document: bytes
    ) -> None:
        """Cache an upstream response, sharing it with all gateways if possible."""
        metadata: Metadata = ((COMMIT_ID_KEY, commit_id),)
        if revision != commit_id:
            metadata += self._build_timestamp()
        for is_shared in (True, False) if self._is_trusted else (False,):
            cid = self._build_cid(repository, is_shared=is_shared)
            with suppress(NotPermitted):  # A peer has taken the name.
                request = ImportRequest(None, cid, revision, replace=True, metadata=metadata)
                await self._objects.put(request, document)
                return

    async def _refresh_revision(
        self, origin: UpstreamHub, repository: Repository, revision: str, known: SignedManifest
    ) -> None:
        """Check the upstream for a newer commit on a branch, unless it is slow or fails."""
        key = repository, revision
        commit_id = dict(known.manifest.metadata).get(COMMIT_ID_KEY, "")

        async def refresh() -> None:
            try:
                with suppress(GossipcacheError):
                    # Recording the time first keeps other gateways from querying too.
                    if found := await self._objects.read(select_blob(known), MAX_INDEX_BYTES):
                        await self._cache_revision(*key, commit_id, found[1])
                    await self._fetch_revision(origin, *key, commit_id if found else "")
            finally:
                self._refreshes.pop(key).set()

        if key not in self._refreshes:
            self._refreshes[key] = trio.Event()
            self._background.start_soon("refreshing a mirrored branch", refresh)
        with trio.move_on_after(MAX_RESPONSE_DELAY_S):
            await self._refreshes[key].wait()

    async def _fetch_revision(
        self, origin: UpstreamHub, repository: Repository, revision: str, known_id: str = ""
    ) -> Commit:
        """Fetch a revision from the upstream, and cache it unless its commit is `known_id`."""
        commit = await origin.fetch_commit(repository.to_upstream(), revision)
        # Compare only the ids, because fields such as the download count change all the time.
        if commit.id != known_id:
            document = msgspec.json.encode(commit)
            for name in dict.fromkeys((commit.id, revision)):
                await self._cache_revision(repository, name, commit.id, document)
        return commit

    async def _is_missing_upstream(self, origin: UpstreamHub, repository: Repository) -> bool:
        """Return whether a repository is missing upstream, in which case peers may use its name.

        The absence is recorded, so that uploads from peers remain available while the upstream is
        down.
        """
        cid = f"{self._private_prefix}absent/{repository.path}"
        known = await self._find_trusted(cid)
        if known is None:
            if await origin.has_repository(repository.to_upstream()):
                return False
        elif self._is_stale(known):
            exists = False
            with trio.move_on_after(MAX_RESPONSE_DELAY_S), suppress(GossipcacheError):
                exists = await origin.has_repository(repository.to_upstream())
            if exists:
                await self._objects.delete(DeleteRequest(TaskQuery(cid)))
                return False
        else:
            return True
        with suppress(NotPermitted):
            metadata = self._build_timestamp()
            await self._objects.put(ImportRequest(None, cid, replace=True, metadata=metadata), b"")
        return True

    def _build_cid(self, repository: Repository, *, is_shared: bool) -> str:
        return f"{MIRROR_PREFIX if is_shared else self._private_prefix}revisions/{repository.path}"

    @property
    def _private_prefix(self) -> str:
        return f"{MIRROR_PREFIX}nodes/{self._node.node_id.hex()}/"

    @property
    def _is_trusted(self) -> bool:
        return self._node.services.policy.trust.is_trusted(self._node.node_id)

    def _build_timestamp(self) -> Metadata:
        return ((CHECKED_AT_KEY, str(int(self._get_cluster_time() * 1000))),)

    def _is_stale(self, signed: SignedManifest) -> bool:
        return _get_checked_at(signed) + REVISION_CACHE_TTL_S < self._get_cluster_time()

    def _get_cluster_time(self) -> float:
        # Not the local clock, because other gateways judge staleness by the times that we record.
        return self._node.services.records.clock.now()

    # Files

    def needs_verification(self, file: RepoFile) -> bool:
        """Return whether `file` must be verified and served by `send_verified_file`.

        If an upstream is configured, this applies to uploaded files too. A scheduler's upload can
        override a public model, and a peer may have published a forged manifest for one of its
        files.
        """
        return bool(file.source) or self._origin is not None

    async def send_verified_file(
        self,
        exchange: Exchange,
        repository: Repository,
        path: str,
        file: RepoFile,
        headers: Headers,
    ) -> None:
        """Verify the entire file, then send it or the requested range.

        It is not enough to abort a corrupt response before its last byte, because clients keep what
        they have received and request the rest. Raises `IntegrityError` if verification fails.
        Errors from `UpstreamHub.stream_file` propagate.
        """
        if file.source:
            fetch = partial(self._fetch_file, repository, path, file)
            query = await _run_with_keepalive(exchange, fetch)
        else:
            query = TaskQuery(file.digest)
        # We verify what we have opened, because a peer may have replaced the task meanwhile.
        async with self._objects.open(query) as reader:
            await _run_with_keepalive(exchange, partial(self._verify_file, reader, file))
            await self._objects.send(exchange, reader, f'"{file.etag}"', headers)

    async def _fetch_file(self, repository: Repository, path: str, file: RepoFile) -> TaskQuery:
        """Download a file from other nodes or from the upstream, and return its name."""
        query = TaskQuery(file.digest or f"{MIRROR_PREFIX}blobs/{file.blob}")

        async def find() -> TaskQuery | None:
            try:
                signed = await self._objects.find(query)
                if signed is None or signed.manifest.size != file.size:
                    return None
                async with self._objects.open(select_blob(signed)) as reader:
                    await self._verify_file(reader, file)
            except NoSpace:
                raise  # An upstream download counts as an import and would evict build results.
            except GossipcacheError:
                return None
            return select_blob(signed)

        async def download() -> TaskQuery:
            if self._origin is None:
                raise NodeUnreachable(
                    f"{path!r} is not cached and no upstream Hub is configured",
                    "set gateway.hub_origin",
                )
            cid: str | None = query.cid
            if not file.digest and not await self._may_write(query):
                cid = None  # A peer has taken the name. It cannot do that to the SHA-256 digest.
            request = ImportRequest(
                None, cid, ttl_s=CACHE_TTL_S, replace=True, no_wait=True, retention="cache"
            )
            stream = self._origin.stream_file(repository.to_upstream(), path, file)
            async with aclosing(stream) as chunks:
                return TaskQuery((await self._objects.put(request, chunks)).cid)

        timeout_s = PEER_DOWNLOAD_GRACE_S + file.size / MIN_PEER_RATE_BYTES_S
        return await self._file_jobs.run_once(
            f"files/{file.etag}", find, download, peer_timeout_s=timeout_s
        )

    async def _may_write(self, query: TaskQuery) -> bool:
        signed, trust = await self._objects.find(query), self._node.services.policy.trust
        return signed is None or trust.may_write(self._node.node_id, query.cid, signed.publisher)

    async def _verify_file(self, reader: TaskReader, file: RepoFile) -> None:
        """Raise `IntegrityError` unless the content has the expected size and hash."""
        if reader.size != file.size:
            raise IntegrityError(f"size mismatch for {file.etag}: expected {file.size} bytes")
        await self._objects.verify(reader)
        if not file.digest:
            blob_hash = create_git_blob_hasher(file.size)
            async for chunk in reader.iter_chunks():
                blob_hash.update(chunk)
            if (found := blob_hash.hexdigest()) != file.blob:
                raise IntegrityError(f"blob id mismatch: expected {file.blob}, found {found}")


def _is_revision(signed: SignedManifest) -> bool:
    return is_commit(signed.manifest) or signed.manifest.kind == "tree"


def _get_checked_at(signed: SignedManifest) -> float:
    """Return when a response was received, or infinity if it never becomes stale."""
    checked_at_ms = parse_uint(dict(signed.manifest.metadata).get(CHECKED_AT_KEY))
    return math.inf if checked_at_ms is None else checked_at_ms / 1000


async def _run_with_keepalive(exchange: Exchange, work: Callable[[], Awaitable[T]]) -> T:
    """Run `work`, and send interim responses so that the client does not time out."""

    async def send_interim_responses() -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while True:
                await trio.sleep(MAX_RESPONSE_DELAY_S)
                await exchange.send_interim_response()

    return await run_with_background(send_interim_responses, work)
