"""Mirror the repositories of a Hugging Face Hub without trusting peers.

A commit's listing contains the hashes of its files, but the listing itself cannot be verified. A
gateway therefore accepts a revision only from the upstream Hub, or from a ref published by this
node or by a scheduler. Schedulers cache upstream responses under the repository's name, where all
gateways can use them. Other nodes cache them under a name specific to that node.

Files may come from any node, because each is verified against the listing before it is served.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, TypeVar

import msgspec
import trio

from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NoSpace,
    NotPermitted,
    PreconditionFailed,
)
from gossipcache.gateway.frontend import FrontendContext
from gossipcache.gateway.huggingface.commits import (
    COMMIT_MEDIA_TYPE,
    MAIN_BRANCH,
    RepoFile,
    Repository,
    create_git_blob_hasher,
)
from gossipcache.gateway.huggingface.single_flight import CLAIM_MEDIA_TYPE, SingleFlight
from gossipcache.gateway.huggingface.upstream import UpstreamHub
from gossipcache.gateway.objects.blobs import SANDBOX
from gossipcache.gateway.objects.refs import Standing, Value, unless_gone
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import Exchange
from gossipcache.httpd.ranges import send_content
from gossipcache.model.ids import derive_task_id
from gossipcache.node.commands.read import TaskReader
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import run_and_log_errors, run_with_background

SHA256_METADATA_KEY = "sha256"
UPSTREAM_METADATA_KEY = "origin"
"""The metadata key that marks a cached upstream response, which can become stale."""
REVISION_CACHE_TTL_S = 60.0
MAX_RESPONSE_DELAY_S = 4.0
"""Maximum time that we leave a client without a response. Clients time out after 10 s."""
PEER_DOWNLOAD_GRACE_S = 60.0
MIN_PEER_RATE_BYTES_S = 2**20
"""We stop waiting for a peer that downloads a file from the origin more slowly than this."""

T = TypeVar("T")


class Revision(NamedTuple):
    """The target of a branch, tag or commit ID."""

    value: Value
    version: str | None = None
    """The ref's version, or None if the value is not stored under the repository's name."""


@dataclass
class _RevisionRefresh:
    result: Revision
    done: trio.Event = field(default_factory=trio.Event)


class HubMirror:
    """A cache of the revisions and files of the upstream Hub.

    If no upstream is configured, refs from all nodes are trusted.
    """

    def __init__(self, context: FrontendContext, origin: UpstreamHub | None) -> None:
        self._node = context.node
        self._refs = context.refs
        self._blobs = context.blobs
        self._collector = context.collector
        self._origin = origin
        self._single_flight = SingleFlight(context.node, context.refs)
        self._refreshes: dict[tuple[Repository, str], _RevisionRefresh] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run upstream requests in the background, so that they can outlive their clients."""
        async with trio.open_nursery() as self._nursery:
            if self._origin is not None:
                await self._nursery.start(self._origin.run)
            await self._nursery.start(self._single_flight.run)
            task_status.started()

    # Revisions

    async def resolve_revision(self, repository: Repository, revision: str) -> Revision | None:
        """Resolve a revision, or return None if it does not exist.

        If the upstream has to be queried, errors from `UpstreamHub.fetch_commit` propagate.
        """
        origin = self._origin
        if origin is None:
            return _ref_to_revision(await self._refs.find(repository.cid, revision))
        if (known := await self._find_trusted_revision(repository, revision)) is not None:
            if self._is_stale(known.value):
                return await self._refresh_revision(origin, repository, revision, known)
            return known
        publisher = await self._refs.find_publisher(repository.cid, revision, wait_for_ring=True)
        is_by_peer = publisher is not None and not self._refs.is_trusted(publisher)
        if is_by_peer and await self._is_missing_upstream(origin, repository):
            return _ref_to_revision(await self._refs.find(repository.cid, revision))
        cid = repository.cid if self._is_scheduler else self._build_private_cid(repository)
        fetch = partial(self._fetch_revision, origin, repository, revision)
        value = await self._single_flight.run_once(cid, fetch, tag=revision)
        known = await self._find_trusted_revision(repository, revision)
        return known or await self._cache_revision(repository, revision, Revision(value))

    async def find_stored_revision(self, repository: Repository, revision: str) -> Revision | None:
        """Return the revision stored in the cluster, or None if the upstream takes precedence."""
        if self._origin is not None:
            if (known := await self._find_trusted_revision(repository, revision)) is not None:
                return known
            try:
                if not await self._is_missing_upstream(self._origin, repository):
                    return None
            except GossipcacheError:
                return None
        return _ref_to_revision(await self._refs.find(repository.cid, revision))

    async def check_upload_allowed(self, repository: Repository) -> None:
        """Raise `NotPermitted` if other gateways would ignore an upload made through this node."""
        if self._origin is None or self._is_scheduler:
            return
        known = await self._find_trusted_revision(repository, MAIN_BRANCH)
        is_mirrored = known is not None and UPSTREAM_METADATA_KEY in known.value.metadata
        with suppress(GossipcacheError):  # An outage of the origin must not block uploads.
            is_mirrored = is_mirrored or not await self._is_missing_upstream(
                self._origin, repository
            )
        if is_mirrored:
            raise NotPermitted(
                f"cannot upload to {repository.path}: it already exists on {self._origin.address}",
                "use another name, or upload through the gateway of a scheduler",
            )

    async def _find_trusted_revision(
        self, repository: Repository, revision: str
    ) -> Revision | None:
        """Return a trusted upload if there is one, or else the latest cached upstream response."""
        shared = _ref_to_revision(await self._refs.find_trusted(repository.cid, revision))
        if shared is not None and not self._is_stale(shared.value):
            return shared
        own = _ref_to_revision(
            await self._refs.find_trusted(self._build_private_cid(repository), revision)
        )
        if own is None or (shared is not None and shared.value.modified_at > own.value.modified_at):
            return shared
        return Revision(own.value)

    async def _cache_revision(
        self, repository: Repository, revision: str, found: Revision
    ) -> Revision:
        """Cache an upstream response, sharing it with all gateways if possible.

        Returns the stored revision. Raises `PreconditionFailed` if the repository's ref has changed
        since `found.version`.
        """
        put = partial(self._refs.put, value=found.value, tag=revision)
        if found.version is not None and self._is_scheduler:
            with suppress(NotPermitted):
                return Revision(found.value, await put(repository.cid, instead_of=found.version))
        with suppress(NotPermitted):  # If a peer owns this name, we query the origin each time.
            await put(self._build_private_cid(repository))
        return Revision(found.value)

    async def _refresh_revision(
        self, origin: UpstreamHub, repository: Repository, revision: str, known: Revision
    ) -> Revision:
        """Check the upstream for a newer commit on a branch.

        Falls back to `known` if the upstream is slow or returns an error.
        """
        key = repository, revision

        async def update(refresh: _RevisionRefresh) -> None:
            try:
                with suppress(GossipcacheError):
                    # Recording the time first keeps other gateways from querying too.
                    value = msgspec.structs.replace(
                        known.value, modified_at=self._get_cluster_time()
                    )
                    refresh.result = await self._cache_revision(
                        *key, Revision(value, known.version)
                    )
                    latest = await self._fetch_revision(origin, *key, value)
                    if latest is not value:
                        version = refresh.result.version
                        refresh.result = await self._cache_revision(*key, Revision(latest, version))
            finally:
                del self._refreshes[key]
                refresh.done.set()

        if (refresh := self._refreshes.get(key)) is None:
            refresh = self._refreshes[key] = _RevisionRefresh(known)
            assert self._nursery is not None, "the gateway is not running"
            self._nursery.start_soon(
                run_and_log_errors,
                self._node.metrics,
                "refreshing a mirrored branch",
                update,
                refresh,
            )
        with trio.move_on_after(MAX_RESPONSE_DELAY_S):
            await refresh.done.wait()
        return refresh.result

    async def _fetch_revision(
        self, origin: UpstreamHub, repository: Repository, revision: str, known: Value | None = None
    ) -> Value:
        """Fetch a revision from the upstream, and store its listing if it differs from `known`."""
        commit = await origin.fetch_commit(repository.to_upstream(), revision)
        if known is not None and known.metadata["commit"] == commit.id:
            return known  # Other fields, such as the download count, change all the time.
        content = await self._blobs.put_bytes(msgspec.json.encode(commit))
        value = Value(
            digest=content.digest,
            size=content.size,
            modified_at=self._get_cluster_time(),
            type=COMMIT_MEDIA_TYPE,
            metadata={"commit": commit.id, "kind": "heads"},
        )
        if revision == commit.id:
            return value
        if await self._find_trusted_revision(repository, commit.id) is None:
            try:
                await self._cache_revision(repository, commit.id, Revision(value, "none"))
            except PreconditionFailed:
                await self._cache_revision(repository, commit.id, Revision(value))
        return msgspec.structs.replace(
            value, metadata=value.metadata | {UPSTREAM_METADATA_KEY: origin.address}
        )

    async def _is_missing_upstream(self, origin: UpstreamHub, repository: Repository) -> bool:
        """Return whether a repository is missing upstream, in which case peers may use its name.

        The absence is recorded, so that uploads from peers remain available while the upstream is
        down.
        """
        cid = self._build_private_cid(repository, "absent")
        known = await self._refs.find_trusted(cid)
        if known is None:
            if await origin.has_repository(repository.to_upstream()):
                return False
        elif self._is_stale(known.value):
            exists = False
            with trio.move_on_after(MAX_RESPONSE_DELAY_S), suppress(GossipcacheError):
                exists = await origin.has_repository(repository.to_upstream())
            if exists:
                await self._refs.delete(cid)
                return False
        else:
            return True
        value = Value(
            digest="",
            size=0,
            modified_at=self._get_cluster_time(),
            metadata={UPSTREAM_METADATA_KEY: origin.address},
        )
        with suppress(NotPermitted):
            await self._refs.put(cid, value)
        return True

    def _build_private_cid(self, repository: Repository, purpose: str = "revisions") -> str:
        return f"hub/nodes/{self._node.node_id.hex()}/{purpose}/{repository.kind}/{repository.id}"

    @property
    def _is_scheduler(self) -> bool:
        return self._node.services.policy.trust.is_scheduler(self._node.node_id)

    def _is_stale(self, value: Value) -> bool:
        return (
            UPSTREAM_METADATA_KEY in value.metadata
            and value.modified_at + REVISION_CACHE_TTL_S < self._get_cluster_time()
        )

    def _get_cluster_time(self) -> float:
        # Not the local clock, because other gateways judge staleness by the times that we record.
        return self._node.services.records.clock.now()

    # Files

    def needs_verification(self, file: RepoFile) -> bool:
        """Return whether `file` must be verified and served by `send_file`.

        If an upstream is configured, this applies to uploaded files too. A scheduler's upload can
        override a public model, and a peer may have published a forged manifest for one of its
        files.
        """
        return file.size > 0 and (bool(file.source) or self._origin is not None)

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
        digest, etag = file.digest, f'"{file.etag}"'
        if file.source:
            digest = await _run_with_keepalive(
                exchange, partial(self._fetch_file, repository, path, file)
            )
        else:
            file = RepoFile(file.size, digest)  # The SHA-256 is known, so we skip the blob id.
            await self._collector.evict_for_read(digest, file.size)
        query = TaskQuery(digest)
        # We verify what we have opened, because a peer may have replaced the task meanwhile.
        async with self._node.open_reader(query) as reader:
            verify = partial(_verify_file, reader, file)
            await _run_with_keepalive(exchange, partial(unless_gone, self._node, query, verify))
            await send_content(
                exchange,
                file.size,
                etag,
                [SANDBOX, *headers],
                lambda start, stop: aclosing(reader.iter_chunks(start, stop)),
            )

    async def _fetch_file(self, repository: Repository, path: str, file: RepoFile) -> str:
        """Download a file from other nodes or from the upstream, and return its SHA-256 digest."""
        # This ref only maps a Git blob ID to a digest, so it does not prevent eviction of the file.
        name = f"hub/files/{file.etag}"

        def get_digest(value: Value) -> str:
            return file.digest or f"sha256:{value.metadata.get(SHA256_METADATA_KEY)}"

        async def is_available(digest: str) -> bool:
            query = TaskQuery(digest)
            try:
                content = await self._blobs.find(digest)
                if content is None or content.size != file.size:
                    return False
                await self._collector.evict_for_read(digest, file.size)
                async with self._node.open_reader(query) as reader:
                    await unless_gone(self._node, query, partial(_verify_file, reader, file))
            except NoSpace:
                raise  # An upstream download counts as an import and would evict build results.
            except GossipcacheError:
                return False
            return True

        async def download() -> Value:
            if self._origin is None:
                raise NodeUnreachable(
                    f"{path!r} is not cached and no upstream Hub is configured",
                    "set gateway.hub_origin",
                )
            digest, referrers = file.digest or None, (derive_task_id(name, ""),)
            async with aclosing(
                self._origin.stream_file(repository.to_upstream(), path, file)
            ) as parts:
                content = await self._blobs.put(parts, digest, referrers, no_wait=True)
            found = {SHA256_METADATA_KEY: content.digest.partition(":")[2]}
            return Value(digest="", size=0, modified_at=self._get_cluster_time(), metadata=found)

        if file.digest and await is_available(file.digest):
            return file.digest
        value = await self._single_flight.run_once(
            name,
            download,
            is_valid=lambda value: is_available(get_digest(value)),
            peer_timeout_s=PEER_DOWNLOAD_GRACE_S + file.size / MIN_PEER_RATE_BYTES_S,
        )
        return get_digest(value)


def _ref_to_revision(ref: Standing | None) -> Revision | None:
    if ref is None or ref.value.type == CLAIM_MEDIA_TYPE:
        return None
    return Revision(ref.value, ref.version)


async def _verify_file(reader: TaskReader, file: RepoFile) -> None:
    """Raise `IntegrityError` if the content's SHA-256, size or Git blob ID is not as expected."""
    if reader.size != file.size:
        raise IntegrityError(f"size mismatch for {file.etag}: expected {file.size} bytes")
    await reader.wait_complete()
    if file.blob:
        blob_hash = create_git_blob_hasher(file.size)
        async for chunk in reader.iter_chunks():
            blob_hash.update(chunk)
        if (found := blob_hash.hexdigest()) != file.blob:
            raise IntegrityError(f"blob id mismatch: expected {file.blob}, found {found}")


async def _run_with_keepalive(exchange: Exchange, work: Callable[[], Awaitable[T]]) -> T:
    """Run `work`, and send interim responses so that the client does not time out."""

    async def send_interim_responses() -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while True:
                await trio.sleep(MAX_RESPONSE_DELAY_S)
                await exchange.send_interim_response()

    return await run_with_background(send_interim_responses, work)
