"""The read path: resolve a name to a blob, and get that blob onto this node.

A name is resolved once. After that, a read involves only the blob, which it protects, so
replacing the name cannot affect it.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import trio

from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.dht.records.proposer import make_quorum_lost_error, make_quorum_timeout_error
from gossipcache.dht.records.reads import (
    Confirmed,
    Degraded,
    ReachableRead,
    RecordRead,
    Unreachable,
    require_reachable,
)
from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NoSpace,
    TaskNotFound,
)
from gossipcache.model.ids import BlobId, NodeId, TaskId, derive_task_id
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S, RPC_RETRY_INTERVAL_S
from gossipcache.model.warnings import STALE_READ_WARNING
from gossipcache.node.content.availability import (
    matches_query,
    not_found_error,
)
from gossipcache.node.content.eviction import evict_for, evict_for_directory
from gossipcache.node.content.inline_fetch import InlineContent, InlineSearch, is_inline_size
from gossipcache.node.content.patch_fetch import fetch_patches
from gossipcache.node.content.reconciler import create_reference
from gossipcache.node.context import NodeContext
from gossipcache.node.progress import ProgressTracker
from gossipcache.node.warnings import warn
from gossipcache.protocol.manifest import SignedManifest, is_digest_cid
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import run_with_background
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.download.manager import DownloadHandle
from gossipcache.transfer.download.progress import (
    DownloadProgress,
    DownloadResult,
    abort_on_timeout,
)
from gossipcache.transfer.store.integrity import make_corruption_error
from gossipcache.transfer.store.rows import Reference
from gossipcache.transfer.store.store import NewBlob

OFFER_WAIT_S = 2.0
"""How long to wait for the holders of a name to notice that all of its replicas are offline."""
INLINE_WAIT_S = 0.5
"""How long a single read waits for inline content before it starts a download instead."""
MAX_RECENT_MANIFESTS = 1024

R = TypeVar("R")


@dataclass(slots=True)
class Resolution:
    """The outcome of looking up a name."""

    query: TaskQuery
    task_id: TaskId
    reference: Reference | None = None
    """The selected content, which may not be stored yet."""
    read: RecordRead | None = None
    """None if there was no need to read the record."""
    inline: InlineContent | None = None
    """The content, if it is small and has just been fetched."""

    @property
    def is_stale(self) -> bool:
        """Whether the outcome may be out of date, because no quorum has vouched for it."""
        if isinstance(self.read, Confirmed):
            return self.reference is not None and self.reference.is_provisional
        return self.read is not None


# Resolving names


async def resolve_many(
    services: NodeContext,
    queries: Sequence[TaskQuery],
    *,
    local: bool = False,
    fetch_inline: bool = False,
    timeout_s: float = LOOKUP_TIMEOUT_S,
    inline_wait_s: float = math.inf,
) -> list[Resolution]:
    """Resolve names through their records, or through local references if no quorum responds.

    With `local`, only content that is fully cached is selected. With `fetch_inline`, small content
    is requested concurrently with the records, and stored if there is space.
    """
    catalog = services.store.catalog
    resolutions = [Resolution(query, derive_task_id(query.cid, query.tag)) for query in queries]
    for item in resolutions:
        item.reference = _find_immutable(services, item)
    unresolved = [item for item in resolutions if item.reference is None]
    task_ids = [item.task_id for item in unresolved]
    if local:
        task_ids = [task_id for task_id in task_ids if catalog.get_references(task_id)]
    if local or all(map(catalog.find_current, task_ids)):
        timeout_s = min(timeout_s, services.config.records.request_timeout_s)

    async def reconcile_records() -> None:
        reads = await services.reconciler.apply_and_replay(task_ids, timeout_s) if task_ids else {}
        for item in unresolved:
            item.read = reads.get(item.task_id)
            item.reference = _select_reference(services, item, local=local)

    if local or not fetch_inline:
        await reconcile_records()
    else:
        await _fetch_inline_during(services, unresolved, reconcile_records, inline_wait_s)
    return resolutions


async def resolve(
    services: NodeContext,
    query: TaskQuery,
    *,
    local: bool = False,
    fetch_inline: bool = False,
    timeout_s: float = LOOKUP_TIMEOUT_S,
) -> tuple[Reference, InlineContent | None]:
    """Resolve one name like `resolve_many`, in a batch with concurrent calls.

    Raises `TaskNotFound` or `TimedOut`.
    """
    resolve_batch = partial(
        resolve_many,
        services,
        local=local,
        fetch_inline=fetch_inline,
        timeout_s=timeout_s,
        inline_wait_s=INLINE_WAIT_S,
    )
    # A cached name waits only briefly for a quorum, so it must not share a batch with others.
    is_cached = (
        services.store.catalog.find_current(derive_task_id(query.cid, query.tag)) is not None
    )
    key = ("resolve", local, fetch_inline, timeout_s, is_cached)
    found = await services.batcher.submit(key, resolve_batch, query)
    if not local and found.reference is None and _is_unknown(found.read):
        await read_record(services, query, timeout_s)
        found = await services.batcher.submit(key, resolve_batch, query)
    if found.reference is None and local:
        hint = "omit --local to fetch it from other nodes"
        raise not_found_error(query, "it is not fully cached on this node", hint)
    if found.reference is None:
        read = require_reachable(found.read or Unreachable())
        if found.is_stale:
            _accept_stale_read(query, is_unknown=_is_unknown(read))
        raise await services.availability.explain_not_found(query, read)
    if query.consistent and isinstance(found.read, Unreachable):
        raise make_quorum_timeout_error()
    if found.is_stale:
        _accept_stale_read(query, is_unknown=False)
    return found.reference, found.inline


def _accept_stale_read(query: TaskQuery, *, is_unknown: bool) -> None:
    """Warn, or raise `QuorumLost` if that is not enough or if nothing is known of the task."""
    if query.consistent or is_unknown:
        raise make_quorum_lost_error()
    warn(STALE_READ_WARNING)


def _is_unknown(read: RecordRead | None) -> bool:
    """Return whether a record is degraded, and neither a replica nor a holder has supplied it."""
    return read == Degraded(record=None, is_vacant=False)


async def resolve_for_later_read(
    services: NodeContext, query: TaskQuery, *, local: bool = False, timeout_s: float | None = None
) -> SignedManifest:
    """Resolve a name, and remember its manifest for a read that continues with `blob_id`.

    The record forgets it after two replaces, but the holders keep the blob for longer.
    """
    timeout_s = min(LOOKUP_TIMEOUT_S, timeout_s or math.inf)
    reference, _ = await resolve(services, query, local=local, timeout_s=timeout_s)
    recent, key = services.recent_manifests, (reference.task_id, reference.blob_id.hex())
    recent.pop(key, None)
    recent[key] = reference.signed
    if len(recent) > MAX_RECENT_MANIFESTS:
        del recent[next(iter(recent))]
    return reference.signed


async def read_record(services: NodeContext, query: TaskQuery, timeout_s: float) -> ReachableRead:
    """Read a task's record, with a warning if it is degraded. Raises `TimedOut`."""
    task_id = derive_task_id(query.cid, query.tag)
    deadline = trio.current_time() + min(timeout_s, OFFER_WAIT_S)
    read = await services.records.read(task_id, timeout_s=timeout_s)
    while _is_unknown(read) and trio.current_time() < deadline:
        await trio.sleep(RPC_RETRY_INTERVAL_S)
        read = await services.records.read(task_id, timeout_s=timeout_s)
    if isinstance(read, Degraded):
        _accept_stale_read(query, is_unknown=_is_unknown(read))
    elif any(item.is_provisional for item in services.store.catalog.get_references(task_id)):
        await services.reconciler.apply_and_replay(
            [task_id], timeout_s
        )  # The quorum has just returned.
        read = await services.records.read(task_id, timeout_s=timeout_s)
    return read


async def read_manifest(
    services: NodeContext, query: TaskQuery, timeout_s: float
) -> SignedManifest:
    """Return the manifest that the record has for `query`, never falling back to a local one.

    Raises `TaskNotFound` or `TimedOut`.
    """
    read = await read_record(services, query, timeout_s)
    for reference in _iter_recorded(services, query, read):
        if _matches(query, reference, read.record):
            return reference.signed
    raise await services.availability.explain_not_found(query, read)


def find_local(services: NodeContext, query: TaskQuery) -> Reference | None:
    """Return the current local reference that matches `query`, without reading the record."""
    current = services.store.catalog.find_current(derive_task_id(query.cid, query.tag))
    return current if current is not None and _matches(query, current, None) else None


def get_local(services: NodeContext, query: TaskQuery) -> Reference:
    """Return the current local reference that matches `query`, or raise `TaskNotFound`."""
    if (current := find_local(services, query)) is None:
        hint = "run 'gossipcache ls' to list the files on this node"
        raise not_found_error(query, "it is not cached on this node", hint)
    return current


def _find_immutable(services: NodeContext, resolution: Resolution) -> Reference | None:
    """Return the local reference for a query whose answer no replace can change."""
    query, task_id = resolution.query, resolution.task_id
    if query.blob_id is not None:
        for item in services.store.catalog.get_references(task_id):
            if item.is_published_version and _matches(query, item, None):
                return item
    elif is_digest_cid(query.cid) and services.announcer.is_confirmed(task_id):
        current = find_local(services, query)  # A replica would have reported its deletion.
        blob = services.store.catalog.find_blob(current.blob_id) if current else None
        is_partitioned = any(m.is_dead and m.is_scheduler for m in services.membership.members())
        if current and blob and current.expires_at is None and query.cid in blob.digests:
            return None if is_partitioned or current.is_provisional else current
    return None


def _choose_read(services: NodeContext, resolution: Resolution) -> ReachableRead:
    """Return the read to select from. If no scheduler has responded, fall back to a cached one."""
    if isinstance(resolution.read, ReachableRead):
        return resolution.read
    # Our references may reflect a version whose content we do not have.
    known_version = services.store.catalog.get_known_version(resolution.task_id)
    cached = services.records.get_cached_read(resolution.task_id)
    if known_version and cached and cached.record and cached.record.version >= known_version:
        return cached
    return Degraded(None)


def _select_reference(
    services: NodeContext, resolution: Resolution, *, local: bool
) -> Reference | None:
    """Choose the content for a query, after its record has been applied."""
    query, task_id = resolution.query, resolution.task_id
    read = _choose_read(services, resolution)
    record = read.record
    catalog, now_s = services.store.catalog, services.records.clock.confirmed_time()
    references = catalog.get_references(task_id)
    recorded = list(_iter_recorded(services, query, read))
    # Our current reference may be newer than the record. It may also be older, if a slow download
    # has just added it.
    generation = 0 if record is None else record.generation
    candidates = [item for item in references if item.is_current and item.generation >= generation]
    if record is not None and isinstance(read, Confirmed):
        candidates = [item for item in candidates if not item.is_provisional]
    candidates = candidates or recorded[:1]
    if query.version is not None or query.blob_id is not None:
        candidates += [*(item for item in references if item.state == "previous"), *recorded[1:]]
        if recorded and (signed := services.recent_manifests.get((task_id, query.blob_id or ""))):
            candidates.append(Reference.create(signed, "superseded", recorded[0].version))
    elif local or query.digest is not None:
        candidates += filter(services.reconciler.is_followed, references)
    for item in candidates:
        is_gone = item.is_expired(now_s) or item.generation <= catalog.get_deleted_generation(
            task_id
        )
        is_missing = local and not catalog.has_complete_blob(item.blob_id)
        if not (is_gone or is_missing) and _matches(query, item, record):
            return item
    return None


def _iter_recorded(
    services: NodeContext, query: TaskQuery, read: ReachableRead
) -> Iterator[Reference]:
    """Yield the record's current content, and its previous content if `query` can select that."""
    record, now_s = read.record, services.records.clock.now()
    if record is None or (current := record.get_live_manifest(now_s)) is None:
        return
    yield create_reference(current, read)
    selects_version = query.version is not None or query.blob_id is not None
    if selects_version and (previous := record.get_live_previous(now_s)) is not None:
        yield create_reference(previous, read, "previous")


def _matches(query: TaskQuery, reference: Reference, record: TaskRecord | None) -> bool:
    if query.blob_id not in (None, reference.blob_id.hex()):
        return False
    if query.version is not None:
        generation = query.version if record is None else record.get_generation(query.version)
        if generation != reference.generation:
            return False
    return (query.digest, query.publisher) == (None, None) or matches_query(query, reference.signed)


async def _fetch_inline_during(
    services: NodeContext,
    resolutions: Sequence[Resolution],
    reconcile_records: Callable[[], Awaitable[None]],
    wait_s: float,
) -> None:
    """Run `reconcile_records`, and fetch and store the small content that it selects."""
    catalog = services.store.catalog
    guessed = {item.task_id: None for item in resolutions if not catalog.find_current(item.task_id)}
    missing: list[tuple[Resolution, Reference]] = []

    async def collect(fetch: InlineSearch, wanted: Sequence[tuple[Resolution, Reference]]) -> None:
        if wanted:
            with trio.move_on_after(wait_s):
                await fetch.finished.wait()
        for item, reference in wanted:
            item.inline = fetch.verify(item.task_id, reference.signed)

    async def read_and_collect() -> None:
        await reconcile_records()
        missing.extend(
            (item, reference)
            for item in resolutions
            if (reference := item.reference) is not None
            and reference.is_current
            and is_inline_size(reference)
            and not catalog.has_complete_blob(reference.blob_id)
        )
        await collect(early, [pair for pair in missing if pair[0].task_id in guessed])

    early = InlineSearch(services.inline, guessed)
    await (run_with_background(early.run, read_and_collect) if guessed else read_and_collect())
    if replaced := [pair for pair in missing if pair[0].task_id not in guessed]:
        late = InlineSearch(services.inline, [item.task_id for item, _ in replaced])
        await run_with_background(late.run, partial(collect, late, replaced))
    if fetched := [(reference, item.inline.blob) for item, reference in missing if item.inline]:
        references, blobs = zip(*fetched, strict=True)
        await evict_for(services, sum(item.size for item in references))
        with suppress(NoSpace):
            await store_references(services, references, blobs)


async def read_with_failover(
    services: NodeContext,
    query: TaskQuery,
    read: Callable[[Reference, InlineContent | None], Awaitable[R]],
    *,
    local: bool,
    timeout_s: float | None,
) -> R:
    """Resolve `query` and call `read`, which must deliver nothing if it fails.

    If the blob turns out to be unavailable and the name has moved on, this starts over.
    """
    lookup_timeout_s = min(LOOKUP_TIMEOUT_S, timeout_s or math.inf)
    lookup = partial(resolve, services, query, local=local, timeout_s=lookup_timeout_s)
    reference, inline = await lookup(fetch_inline=True)
    while True:
        try:
            if inline is None:
                await services.availability.check_not_evicted(reference.signed)
            return await read(reference, inline)
        except (Conflict, IntegrityError, NodeUnreachable, TaskNotFound):
            failed = reference
            with trio.move_on_after(services.config.records.request_timeout_s):
                with suppress(GossipcacheError):
                    reference, inline = await lookup()
            if (reference.blob_id, reference.generation) == (failed.blob_id, failed.generation):
                raise


# Getting blobs


async def store_references(
    services: NodeContext, references: Sequence[Reference], blobs: Iterable[NewBlob] = ()
) -> dict[int, GossipcacheError]:
    """Call `Store.commit`, and announce the result."""
    linked = [
        item.blob_id for item in references if services.store.catalog.is_borrowed(item.blob_id)
    ]
    with trio.CancelScope(shield=True):
        errors = await services.env.workers.run(partial(services.store.commit, references, blobs))
        services.reconciler.announce([item.task_id for item in references])
        for blob_id in linked:  # With a second name, the store has made its own copy.
            services.reconciler.announce_blob(blob_id)
    return errors


@asynccontextmanager
async def open_blob(
    services: NodeContext,
    reference: Reference,
    *,
    tracker: ProgressTracker | None = None,
    needs_digest: bool = False,
    needs_sync: bool = False,
    may_evict: bool = True,
    is_wanted: bool = False,
    fetch_all: bool = True,
    linger_s: float = 0.0,
    source: NodeId | None = None,
    output_device: int | None = None,
) -> AsyncIterator[DownloadHandle | None]:
    """Protect a blob, store `reference`, and yield the blob's download, or None if it is complete.

    `needs_digest` hashes the content as it arrives, for `verify_digest`. With `needs_sync`, a blob
    counts as complete only if it is durable. Without `may_evict`, only free space is used. For the
    other options, see `evict_for` and `DownloadManager.join`.
    """
    catalog, blob_id = services.store.catalog, reference.blob_id
    with services.store.protect(blob_id), ExitStack() as patch_protections:
        catalog.touch(blob_id, services.records.clock.confirmed_time())
        on_progress = partial(report_progress, services, tracker)
        if services.store.is_detached(blob_id):
            # A user may modify these files at any time, so wait for the store's own copy. If that
            # fails, we download what is missing.
            with suppress(IntegrityError, NoSpace):
                async with services.downloads.join(
                    reference, on_progress=on_progress, on_stall=services.stalls.on_stall
                ) as download:
                    await download.wait_durable()
        blob = catalog.find_blob(blob_id)
        if blob is not None and (blob.state == "complete" if needs_sync else blob.is_complete):
            if not catalog.is_referenced(blob_id, reference.task_id):
                with suppress(NoSpace):  # The protection suffices for reading.
                    for error in (await store_references(services, [reference])).values():
                        raise error
            yield None
            return
        patch_sources = await fetch_patches(
            services,
            reference,
            patch_protections,
            on_progress,
            fetch_all=fetch_all,
            may_evict=may_evict,
            source=source,
            tracker=tracker,
        )
        manifest, reclaim_space = reference.signed.manifest, None
        needs_eviction = may_evict and catalog.find_blob(blob_id) is None
        if needs_eviction and manifest.segments:  # Only the digest tree tells which ones we have.
            reclaim_space = partial(evict_for_directory, services, manifest, is_wanted=is_wanted)
        elif needs_eviction:
            await evict_for(services, reference.size, is_wanted=is_wanted)
        scheme = manifest.digest.partition(":")[0]
        hashes = (needs_digest or manifest.is_content_addressed) and scheme != "tree"
        async with services.downloads.join(
            reference,
            on_progress=on_progress,
            on_stall=abort_on_timeout if source else services.stalls.on_stall,
            compute_digest=scheme if hashes else None,
            reclaim_space=reclaim_space,
            fetch_all=fetch_all,
            linger_s=linger_s,
            source=source,
            output_device=output_device,
            patch_sources=patch_sources,
        ) as download:
            yield download


async def fetch_blob(
    services: NodeContext,
    reference: Reference,
    *,
    tracker: ProgressTracker | None = None,
    needs_digest: bool = False,
    needs_sync: bool = True,
    may_evict: bool = True,
    is_wanted: bool = False,
    source: NodeId | None = None,
    output_device: int | None = None,
) -> DownloadResult:
    """Get a whole blob into the store, and verify its digest if required or if that is its name."""
    was_cached = services.store.catalog.has_complete_blob(reference.blob_id)
    async with open_blob(
        services,
        reference,
        tracker=tracker,
        needs_digest=needs_digest,
        needs_sync=needs_sync,
        may_evict=may_evict,
        is_wanted=is_wanted,
        source=source,
        output_device=output_device,
    ) as download:
        result = cached = DownloadResult({}, reference.size)
        if download is not None:
            result = await (download.wait_durable() if needs_sync else download.wait_written())
        if needs_digest or reference.signed.manifest.is_content_addressed:
            await verify_digest(services, reference.signed)
        # We may have joined a download that had only its sync left.
        return cached if was_cached else result


def open_uncached(
    services: NodeContext,
    reference: Reference,
    file: DiskFile,
    tracker: ProgressTracker | None = None,
    *,
    fetch_all: bool = True,
) -> AbstractAsyncContextManager[DownloadHandle]:
    """Download a blob into `file`, for when the store is full."""
    return services.downloads.join(
        reference,
        on_progress=partial(report_progress, services, tracker),
        on_stall=services.stalls.on_stall,
        fetch_all=fetch_all,
        into=file,
    )


def requires_digest(query: TaskQuery, signed: SignedManifest) -> bool:
    """Return whether a read must verify the digest, because the query or the name pins it."""
    return query.digest is not None or signed.manifest.is_content_addressed


async def verify_digest(services: NodeContext, signed: SignedManifest) -> None:
    """Raise `IntegrityError` unless a protected blob has the digest that `signed` claims."""
    manifest, store = signed.manifest, services.store
    if manifest.digest in store.catalog.get_blob(signed.blob_id).digests:
        return
    verify = partial(services.env.workers.run, partial(store.verify_digest, manifest))
    with suppress(IntegrityError):
        return await verify()
    if await drop_corrupt_pieces(services, signed.blob_id):
        raise make_corruption_error("the file")
    try:
        # The cause may have been a corrupt sidecar or a touched link, which is now repaired.
        await verify()
    except IntegrityError:
        await services.reconciler.update(
            [signed.task_id], lambda item: "forged" if item.manifest_hash == signed.hash else item
        )
        raise


async def drop_corrupt_pieces(services: NodeContext, blob_id: BlobId) -> tuple[int, ...]:
    """Verify a stored blob, and return the pieces that it has lost."""
    with suppress(TaskNotFound):
        corrupt = await services.env.workers.run(partial(services.store.verify, blob_id))
        services.reconciler.announce_blob(blob_id)
        return corrupt
    return ()


def report_progress(
    services: NodeContext, tracker: ProgressTracker | None, progress: DownloadProgress
) -> None:
    """Copy the progress of a download to `tracker`, if there is one."""
    if tracker is None:
        return
    tracker.done_bytes, tracker.sources = progress.done_bytes, {}
    tracker.bytes_by_source = Counter(progress.bytes_by_source)
    for node, size_bytes in progress.bytes_by_source.items():
        name = services.members.get_name(node)
        tracker.sources[node.hex() if name in tracker.sources else name] = size_bytes
    tracker.set_waiting_for(progress.waits_for)
