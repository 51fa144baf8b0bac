"""`import`: stores the content, writes its record to the replicas, and announces the copy.

This order makes it safe to be killed at any point. The content is durable here before the record
names it, and no node shows the task before the record is durable. If it is not known whether the
record was written, `settle_unpublished` finds out later.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import PurePath

import msgspec
import trio

from gossipcache.dht.records.client import PublishResult
from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NotPermitted,
    NotReady,
    TimedOut,
)
from gossipcache.model.config import TransferConfig
from gossipcache.model.ids import NodeId, TaskId, derive_task_id
from gossipcache.model.results import ImportResult
from gossipcache.node.audit import log_task_event
from gossipcache.node.content.eviction import apply_tombstone, drop_here, make_room, with_room
from gossipcache.node.content.fetch import announce
from gossipcache.node.content.import_recovery import (
    PUBLISH_TIMEOUT_S,
    end_interrupted,
    note_outcome,
    withdraw,
)
from gossipcache.node.content.replication import (
    Spread,
    answering_holders,
    bring,
    other_holders,
    spread,
    why_no_more,
)
from gossipcache.node.context import (
    NodeContext,
    ProgressTracker,
    check_write_permission,
    format_task_name,
)
from gossipcache.protocol.manifest import (
    Manifest,
    SignedManifest,
    is_digest_cid,
    renew_manifest,
    sign_manifest,
    validate_manifest,
)
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, ImportRequest
from gossipcache.system.filesystem import Buffer, DiskFile
from gossipcache.transfer.files.ingest import (
    IngestResult,
    StreamIngester,
    compute_digest_tree,
    ingest_file,
)
from gossipcache.transfer.files.ingest_tree import TreeStreamIngester
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.blobs import Staging
from gossipcache.transfer.store.index import COMING, coming_id
from gossipcache.transfer.store.scrub import matching_tree
from gossipcache.transfer.store.store import Store

ANNOUNCE_TIMEOUT_S = 5.0
REPLACED_AFTER_S = 1.0
"""If no scheduler takes the announcement for this long, the content may have been replaced."""
_LARGE_BYTES, _HUGE_BYTES = 2 * 2**30, 64 * 2**30
ASK_AGAIN_S = 0.5
MAX_COPIED_BYTES = 16 * 1024 * 1024
"""A file up to this size is copied before the record is read, since the copy takes less time."""


@dataclass(frozen=True)
class Content:
    """Complete and durable content in a staging area, with its name."""

    request: ImportRequest
    cid: str
    """That of the request, or else the digest."""
    ingested: IngestResult
    at: float
    """When it was imported, in seconds since 1970 by the schedulers' clock."""

    @cached_property
    def task_id(self) -> TaskId:
        return derive_task_id(self.cid, self.request.tag)

    @property
    def expires_at(self) -> int | None:
        return None if self.request.ttl_s is None else int(self.at + self.request.ttl_s)

    def manifest(self, cluster_id: bytes, generation: int) -> Manifest:
        ingested, request = self.ingested, self.request
        return Manifest(
            cluster_id=cluster_id,
            task_id=self.task_id,
            cid=self.cid,
            tag=request.tag,
            generation=generation,
            kind="tree" if ingested.listing_digest is not None else "file",
            size=ingested.size,
            listing_size=ingested.listing_size,
            piece_size=ingested.piece_size,
            root=ingested.tree.root,
            digest=ingested.digest,
            created_at=int(self.at),
            expires_at=self.expires_at,
            copies=request.copies,
            executable=request.executable,
            times=request.times,
            needed_by=request.needed_by,
        )


def signed_for(services: NodeContext, content: Content, version: int) -> SignedManifest:
    """The manifest by which this node publishes the content with this version. Raises
    `ProtocolError` if its pieces are too many."""
    manifest = content.manifest(services.cluster.cluster_id, version)
    validate_manifest(manifest)
    return sign_manifest(manifest, services.identity)


Source = DiskFile | AsyncIterator[Buffer]
"""An open file, or the parts of a stream."""


async def import_file(
    services: NodeContext,
    request: ImportRequest,
    source: Source,
    meter: ProgressTracker,
) -> ImportResult:
    """`import`: returns when other nodes can find the task, and `request.copies` nodes have all of
    it.

    Raises `IntegrityError` if a content-addressed cid does not fit, `Conflict` if the name has
    other content, `NotPermitted` if another node published that, `SourceChanged`, `NoSpace`,
    `UsageError`, `TimedOut`.
    """
    if request.cid is not None:
        derive_task_id(request.cid, request.tag)
    started = trio.current_time()
    result: ImportResult | None = None
    with trio.move_on_after(request.timeout_s or float("inf")):
        if not isinstance(source, AsyncIterator):
            await _refuse_large(services, request, source)
        staging = await services.env.workers.run(services.store.stage)
        try:
            ingested = await _ingest(services, request, staging, source, meter)
            content = named(services, request, ingested)
            await make_room(services, 0)  # The content may have used up part of `min_free`.
            result, standing = await _publish(services, content, staging, started)
        finally:
            with trio.CancelScope(shield=True):
                await services.env.workers.run(staging.discard)
        if request.copies > 1:
            result = await with_copies(services, request, result, standing, meter)
        return result
    if result is not None:
        raise TimedOut(
            f"imported {format_task_name(result.cid, result.tag)}, but timed out after"
            f" {request.timeout_s:g} s waiting for {request.copies} copies",
            "replication continues in the background; run 'gossipcache ls --all' to check on it",
        )
    raise TimedOut(
        f"cannot import {request.path or 'the stream'}: timed out after {request.timeout_s:g} s"
    )


async def with_copies(
    services: NodeContext,
    request: ImportRequest,
    result: ImportResult,
    standing: SignedManifest,
    meter: ProgressTracker,
) -> ImportResult:
    """The result when as many nodes have all of the task as the request wants. With a warning if
    other nodes cannot take a copy."""
    wanted, started = request.copies, trio.current_time()
    holders = [services.node_id]
    if result.already_present:
        with suppress(NodeUnreachable):
            holders += await answering_holders(services, standing, wanted - 1)
    meter.start_phase("copying", standing.manifest.size * max(0, wanted - len(holders)))
    done: dict[NodeId, int] = {}

    def note(node: NodeId, done_bytes: int) -> None:
        done[node] = done_bytes
        meter.done_bytes = sum(done.values())

    wait = not request.no_wait
    made = await spread(services, standing, holders, wanted, wait=wait, note=note)
    result = msgspec.structs.replace(
        result,
        copies=len(holders if request.no_wait else made.holders),
        seconds=result.seconds + trio.current_time() - started,
    )
    if len(made.holders) >= wanted:
        return result
    warnings = (*result.warnings, _shortage(services, made, wanted))
    return msgspec.structs.replace(result, warnings=warnings)


def _shortage(services: NodeContext, made: Spread, wanted: int) -> str:
    """Why there are fewer copies than wanted."""
    return (
        f"only {len(made.holders)} of {wanted} copies were created"
        f" ({why_no_more(services, made)}); the rest will be added when more nodes are available"
    )


async def _refuse_large(services: NodeContext, request: ImportRequest, source: DiskFile) -> None:
    """Raises `Conflict` or `NotPermitted` before a large file is copied, if the name already has
    content of another size."""
    if request.cid is None or is_digest_cid(request.cid):
        return  # The manifest under a digest can be false.
    size = await services.env.workers.run(source.size)  # The file system may be slow.
    if size <= MAX_COPIED_BYTES:
        return
    with suppress(TimedOut):
        task_id = derive_task_id(request.cid, request.tag)
        standing = await services.records.read_manifest(task_id, timeout_s=PUBLISH_TIMEOUT_S)
        if standing is not None and standing.manifest.size != size:
            _check_condition(services, request, "", standing)


async def _ingest(
    services: NodeContext,
    request: ImportRequest,
    staging: Staging,
    source: Source,
    meter: ProgressTracker,
) -> IngestResult:
    sha256 = request.cid is None or request.cid.startswith("sha256:")
    meter.start_phase("import", 0)
    if isinstance(source, AsyncIterator):
        return await _ingest_stream(services, request, staging, source, sha256, meter)

    def work(progress: Callable[[int], None]) -> IngestResult:
        size = meter.total_bytes = source.size()
        return ingest_file(
            services.env.disk,
            staging,
            source,
            request.path or PurePath("the file"),
            piece_size=piece_size(services.config.transfer, size),
            # Other users of this node could write to the linked file later.
            link=request.link and request.user is None,
            want_sha256=sha256,
            new_worker=services.env.workers.serial_worker,
            progress=progress,
        )

    return await with_room(services, lambda: services.run_cancellable_in_thread(work, meter))


async def _ingest_stream(
    services: NodeContext,
    request: ImportRequest,
    staging: Staging,
    stream: AsyncIterator[Buffer],
    sha256: bool,
    meter: ProgressTracker,
) -> IngestResult:
    run = services.env.workers.run
    disk, size_of_piece = services.env.disk, piece_size(services.config.transfer, 0)

    def begin() -> StreamIngester | TreeStreamIngester:
        if request.is_tree:
            return TreeStreamIngester(disk, staging, piece_size=size_of_piece)
        return StreamIngester(disk, staging, want_sha256=sha256, piece_size=size_of_piece)

    ingest = await run(begin)
    try:
        async for chunk in stream:
            await with_room(services, partial(run, partial(ingest.feed, chunk)))
            meter.done_bytes += len(chunk)
        return await run(ingest.finish)
    finally:
        with trio.CancelScope(shield=True):
            await run(ingest.close)


def piece_size(config: TransferConfig, size: int) -> int:
    """The piece size for content of `size` bytes.

    Each piece costs the same work beside its bytes. So large content has larger ones, but a reader
    in the middle of a file waits for a whole piece.
    """
    return config.piece_size_bytes * (
        4 if size >= _HUGE_BYTES else 2 if size >= _LARGE_BYTES else 1
    )


def named(services: NodeContext, request: ImportRequest, ingested: IngestResult) -> Content:
    """The content with its name. Raises `IntegrityError` if a content-addressed cid does not
    fit."""
    cid = request.cid if request.cid is not None else ingested.digest
    if is_digest_cid(cid) and cid != ingested.digest:
        raise IntegrityError(
            f"digest mismatch: expected {cid}, found {ingested.digest}",
            "omit -i to name the file after its digest",
        )
    return Content(request, cid, ingested, services.records.clock.upper_bound())


async def _publish(
    services: NodeContext,
    content: Content,
    staging: Staging,
    started: float,
) -> tuple[ImportResult, SignedManifest]:
    task_id = content.task_id
    async with services.publish_lock(task_id):
        try:
            record = await _prepared_record(services, content)
            # Reading the record has just updated the clock.
            content = replace(content, at=services.records.clock.upper_bound())
            before = None if record is None else record.manifest
            if before is None or before.manifest.digest != content.ingested.digest:
                published = await _write_record(services, content, staging, record)
            else:
                published = PublishResult(before, services.records.write_quorum, adopted=True)
            while (tree := await _tree_of(services, content, staging, published.manifest)) is None:
                published = await _replace_false(services, content, staging, published)
            standing = published.manifest
            renewed = await _renew(services, content, standing)
            if renewed is not standing:
                published = PublishResult(renewed, services.records.write_quorum, adopted=True)
            if published.adopted:
                # Somebody else has published this content.
                content = replace(content, request=content.request._replace(user=None))
            await _adopt(services, content, staging, renewed, tree, published=True)
        except (Conflict, NotReady, NotPermitted):
            await withdraw(services, task_id)
            await withdraw(services, coming_id(task_id))
            raise
        finally:
            note_outcome(services, task_id)
            note_outcome(services, coming_id(task_id))
    is_replaced = before is not None and not published.adopted
    log_task_event(services, "replace" if is_replaced else "import", renewed.manifest)
    await _announce(services, renewed, pinned=content.request.pin)
    if renewed is not standing:
        with suppress(NodeUnreachable):
            others = await other_holders(services, task_id)
            await bring(services, renewed, others, wait=False)  # They learn of the renewal.
    return described(content, published, published.adopted, started), renewed


async def _renew(
    services: NodeContext, content: Content, current: SignedManifest
) -> SignedManifest:
    """Extend the life and the copies of `current` to what the import requests.

    Returns `current` itself if that suffices. Raises `Conflict` if it was deleted or replaced.
    """
    request, records = content.request, services.records
    needed_by = None if request.needed_by is None else ()
    while True:
        renewed = renew_manifest(
            current, content.expires_at, request.copies, services.identity, needed_by
        )
        try:
            if renewed is not current:
                await records.renew(renewed, PUBLISH_TIMEOUT_S)
            return renewed
        except Conflict:
            # If another renewal came first, ours has to include it.
            latest = await records.read_manifest(current.task_id, timeout_s=PUBLISH_TIMEOUT_S)
            if latest is None or latest.hash != current.hash or latest.manifest == current.manifest:
                raise
            current = latest


async def _write_record(
    services: NodeContext, content: Content, staging: Staging, record: TaskRecord | None
) -> PublishResult:
    """Writes the record of new content. The content is durable before that.

    Until the record has changed, this node may give the old content of the name, or fetch it. So
    the new content then has a name of its own.
    """
    sign = partial(signed_for, services, content)
    seen = 0 if record is None else record.version
    mine = first = sign(services.records.next_version(seen))
    stored = services.store.find(content.task_id)
    if (record and record.manifest) or (stored and stored.published):
        first = _as_coming(services, mine)
    await _adopt(services, content, staging, first, content.ingested.tree, published=False)
    return await services.records.publish(
        mine,
        sign,
        condition=_condition(content.request),
        seen_version=seen,
        timeout_s=PUBLISH_TIMEOUT_S,
    )


def _as_coming(services: NodeContext, signed: SignedManifest) -> SignedManifest:
    manifest, task_id = signed.manifest, signed.task_id
    named = msgspec.structs.replace(
        manifest, cid=f"{COMING}{task_id.hex()}", tag="", task_id=coming_id(task_id)
    )
    return sign_manifest(named, services.identity)


async def _tree_of(
    services: NodeContext, content: Content, staging: Staging, signed: SignedManifest
) -> DigestTree | None:
    """The digest tree of the content, with pieces as in a manifest that has the same digest. None
    if the manifest is false: it names other pieces."""
    manifest, ingested = signed.manifest, content.ingested

    def cut() -> DigestTree:
        with closing(services.env.disk.open(staging.data, "read")) as file:
            return compute_digest_tree(file, manifest.piece_size)

    if (manifest.size, manifest.listing_size) != (ingested.size, ingested.listing_size):
        return None
    is_cut = manifest.piece_size == ingested.piece_size
    tree = ingested.tree if is_cut else await services.env.workers.run(cut)
    return tree if tree.root == manifest.root else None


async def _replace_false(
    services: NodeContext, content: Content, staging: Staging, published: PublishResult
) -> PublishResult:
    """Has a scheduler replace a false manifest by one of this node; see `deliveries`. Raises
    `IntegrityError` if that fails, or if the cid does not name its content."""
    standing, failure = published.manifest, ""
    if is_digest_cid(content.cid):
        version = services.records.next_version(standing.manifest.generation)
        mine, tree = signed_for(services, content, version), content.ingested.tree
        await _adopt(services, content, staging, mine, tree, published=False)
        for node in services.get_record_replicas(content.task_id):
            failures = await bring(services, mine, [node])
            found = await services.records.read_manifest(
                content.task_id, timeout_s=PUBLISH_TIMEOUT_S
            )
            if found is not None and found.hash != standing.hash:
                return PublishResult(
                    found, services.records.write_quorum, adopted=found.hash != mine.hash
                )
            failure = "".join(f"; {error}" for error in failures.values())
    raise IntegrityError(
        f"cannot import {content.cid!r}: the existing entry has the same digest but different data"
        f" ({services.get_member_name(standing.publisher)} published a forged manifest{failure})",
        f"run 'gossipcache cluster revoke {standing.publisher.hex()}' on a scheduler, then delete"
        " the entry and import it again",
    )


def _condition(request: ImportRequest) -> str:
    """What may stand under the name; see `RecordChange.condition`."""
    if request.if_digest is not None:
        return request.if_digest
    return "any" if request.replace else ""


async def _prepared_record(services: NodeContext, content: Content) -> TaskRecord | None:
    """The record of the task, when nothing in the store is in the way of `content`. Raises
    `Conflict` if the task has other content than the request allows, and `TimedOut`."""
    task_id, store = content.task_id, services.store
    may_be_lost = True
    while True:
        record = await services.records.read(task_id, timeout_s=PUBLISH_TIMEOUT_S)
        coming = store.find(coming_id(task_id))
        is_other = coming and coming.signed.manifest.root != content.ingested.tree.root
        if coming and is_other and not await end_interrupted(services, coming, record):
            await trio.sleep(ASK_AGAIN_S)
            continue
        stored = store.find(task_id)
        if (
            record is None
            and may_be_lost
            and stored is not None
            and stored.published
            and stored.signed.manifest.cluster_id == services.cluster.cluster_id
            and not stored.is_expired(services.records.clock.confirmed_time())
        ):
            # The schedulers may have lost the record of an existing task.
            may_be_lost = False
            await services.records.restore(stored.signed)
            continue
        standing = None if record is None else record.manifest
        _check_condition(services, content.request, content.ingested.digest, standing)
        if record is not None and record.tombstone is not None:
            await apply_tombstone(services, record.tombstone)
        if stored is None or stored.signed.manifest.digest == content.ingested.digest:
            return record
        if stored.published and standing is not None:
            return record  # It is replaced when the record names the new content.
        if stored.published or trio.current_time() >= services.interrupted_imports.get(
            task_id, 0.0
        ):
            await drop_here(services, stored, "superseded" if stored.published else "unpublished")
            return record
        # The record of an interrupted import may still be written, and needs its content.
        await trio.sleep(ASK_AGAIN_S)


def _check_condition(
    services: NodeContext, request: ImportRequest, digest: str, standing: SignedManifest | None
) -> None:
    """Raises `Conflict` if the request does not allow the content that stands under the name, and
    `NotPermitted` if this node may not replace it. `digest` is that of the new content."""
    found = None if standing is None else standing.manifest.digest
    wanted, name = _condition(request), format_task_name(request.cid or digest, request.tag)
    if standing is None:
        if wanted in ("", "none", "any"):
            return
        raise Conflict(f"cannot replace {name}: expected {wanted}, but it does not exist")
    if found == digest and wanted in ("", "any"):
        return
    if wanted not in ("any", found):
        who = services.get_member_name(standing.publisher)
        hint = None if wanted else "use --replace to replace it"
        raise Conflict(f"{name} already exists with content {found}, published by {who}", hint)
    if found != digest:
        check_write_permission(services, standing, "replace", request.user)


def described(
    content: Content, published: PublishResult, present: bool, started: float
) -> ImportResult:
    """The result of an import that began at `started`."""
    manifest = published.manifest.manifest
    return ImportResult(
        cid=content.cid,
        tag=content.request.tag,
        task_id=content.task_id.hex(),
        size=manifest.size,
        digest=manifest.digest,
        piece_size=manifest.piece_size,
        pieces=manifest.piece_count,
        publisher=published.manifest.publisher.hex(),
        record_copies=published.record_replicas,
        already_present=present,
        seconds=trio.current_time() - started,
        expires_at=manifest.expires_at,
        method=content.ingested.method,
    )


async def _adopt(
    services: NodeContext,
    content: Content,
    staging: Staging,
    signed: SignedManifest,
    tree: DigestTree,
    *,
    published: bool,
) -> None:
    """Makes the staged content this node's copy of the task, with the manifest `signed`. Replaces
    an earlier copy, which may be damaged; the staged one was read just now."""
    ingested, request, store = content.ingested, content.request, services.store

    def adopt() -> None:
        coming = store.find(coming_id(content.task_id))
        if published and coming is not None and tree.root == ingested.tree.root:
            store.take_place(coming, signed, request.user)
            return
        stored = store.find(content.task_id)
        is_same = stored is not None and stored.manifest_name == signed.hash
        is_staged = not staging.is_adopted
        if is_same and (not is_staged or _is_as_good(store, content)):
            store.settle(content.task_id)
            store.keep_for(None, [content.task_id])
            if published:
                store.renew(signed)
                store.mark_published(content.task_id)
            return
        if not is_staged and tree.root != ingested.tree.root:
            raise NotReady(f"{content.cid!r} was imported concurrently on another node")
        store.adopt(
            staging,
            signed,
            tree,
            pinned=request.pin,
            published=published,
            linked=ingested.linked,
            user=request.user,
            coming_for=None if signed.task_id == content.task_id else content.task_id,
        )

    await services.env.workers.run(adopt)


def _is_as_good(store: Store, content: Content) -> bool:
    """Whether the copy in the store is as good as the staged one. Only a small copy is read to find
    out; it is faster to replace a large one."""
    stored = store.require(content.task_id)
    is_linked, wants_link = stored.linked is not None, content.ingested.linked is not None
    if not stored.complete or stored.size > MAX_BATCHED_FILE_BYTES or is_linked != wants_link:
        return False
    try:
        store.tree(stored.signed)
        with closing(store.open_packs()) as packs:
            data = store.read_whole(stored.signed, packs)
    except (GossipcacheError, OSError):
        return False
    return matching_tree(stored.signed.manifest, data) is not None


async def _announce(services: NodeContext, signed: SignedManifest, *, pinned: bool) -> None:
    """Returns when the schedulers know of this copy, or when others have replaced the content
    already."""
    task_id = signed.task_id
    if pinned:
        await services.env.workers.run(lambda: services.store.pin(task_id))
    announce(services, task_id)
    try:
        await services.announcer.flush(task_id, REPLACED_AFTER_S)
    except TimedOut:
        standing = await services.records.read_manifest(task_id, timeout_s=ANNOUNCE_TIMEOUT_S)
        if standing is not None and standing.hash == signed.hash:
            await services.announcer.flush(task_id, ANNOUNCE_TIMEOUT_S)
