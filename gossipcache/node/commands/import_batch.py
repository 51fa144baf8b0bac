"""Imports many small files together.

Each file gets the same promises and its own result, as if it came alone. Only the waits are shared:
a few syncs make all of them durable, and their records and announcements travel together.

Some files are imported one by one, for example those whose task exists already.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial

import trio

from gossipcache.dht.records.client import PublishResult
from gossipcache.errors import Conflict, GossipcacheError, NoSpace, NotReady, normalize_error
from gossipcache.model.ids import TaskId
from gossipcache.model.results import BatchItemResult, ImportResult
from gossipcache.node.audit import log_task_event
from gossipcache.node.commands.import_ import (
    ANNOUNCE_TIMEOUT_S,
    Content,
    described,
    import_file,
    named,
    piece_size,
    signed_for,
    with_copies,
)
from gossipcache.node.content.import_recovery import PUBLISH_TIMEOUT_S, note_outcome, withdraw
from gossipcache.node.context import NodeContext, ProgressTracker
from gossipcache.protocol.manifest import SignedManifest, sign_manifests
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, ImportRequest
from gossipcache.schedule.client import make_announce_timeout_error
from gossipcache.system.concurrency import for_each_concurrent, result_or_error
from gossipcache.system.filesystem import BytesFile
from gossipcache.transfer.files.ingest import hash_in_memory
from gossipcache.transfer.store.blobs import Packing

PUBLISHED_AT_ONCE = 32
COPIED_AT_ONCE = 64
"""For so many tasks of a batch, copies are made at the same time."""
SINGLES_AT_ONCE = 8
Tell = Callable[[int, BatchItemResult], None]
"""Called with the number of a request and its result."""


async def import_files(
    services: NodeContext, requests: Sequence[ImportRequest], contents: Sequence[bytes], tell: Tell
) -> None:
    """Imports these contents. Calls `tell` for each one when it is imported, or has failed. If the
    whole batch fails, for example because the disk is full, each one without a result gets this
    error."""
    untold = dict.fromkeys(range(len(requests)))

    def told(number: int, outcome: BatchItemResult) -> None:
        untold.pop(number, None)
        tell(number, outcome)

    batch = _Batch(services, told, services.store.pack())
    failure = await result_or_error(lambda: batch.run(list(zip(requests, contents, strict=True))))
    if isinstance(failure, GossipcacheError):
        for number in untold:
            tell(number, failure)


@dataclass(frozen=True)
class _File:
    number: int
    """Of its request."""
    data: bytes
    content: Content
    mine: SignedManifest


@dataclass
class _Batch:
    services: NodeContext
    tell: Tell
    packing: Packing
    staged: dict[TaskId, _File] = field(default_factory=dict)
    others: list[tuple[int, ImportRequest, bytes]] = field(default_factory=list)
    """Requests that are imported one by one."""
    failed: list[tuple[int, GossipcacheError]] = field(default_factory=list)
    to_copy: list[tuple[_File, PublishResult, ImportResult]] = field(default_factory=list)
    """Imported files that need copies on other nodes."""

    async def run(self, entries: Sequence[tuple[ImportRequest, bytes]]) -> None:
        run, records = self.services.env.workers.run, self.services.records
        started = trio.current_time()
        # A batch reads no record before it signs, so the clock may be unknown or outdated.
        if not records.clock.is_synced or any(request.ttl_s is not None for request, _ in entries):
            await records.sync_clock(PUBLISH_TIMEOUT_S)
        async with AsyncExitStack() as locks:
            try:
                async with self.services.batch_lock:
                    await self.services.run_cancellable_in_thread(partial(self._stage, entries))
                for task_id in sorted(self.staged):  # in one order, so that no two batches block
                    await locks.enter_async_context(self.services.publish_lock(task_id))
                adopt = partial(self.services.store.adopt_all, self.packing)
                adopted = await result_or_error(lambda: run(adopt))
            finally:
                with trio.CancelScope(shield=True):
                    await run(self.packing.discard)
            for number, error in self.failed:
                self.tell(number, error)
            await self._publish(self._taken(adopted), started)
        await for_each_concurrent(self.to_copy, self._copy, limit=COPIED_AT_ONCE)
        await for_each_concurrent(self.others, self._import_alone, limit=SINGLES_AT_ONCE)

    def _stage(
        self, entries: Iterable[tuple[ImportRequest, bytes]], progress: Callable[[int], None]
    ) -> None:
        """Hashes and signs the files, and puts them into the staging area."""
        hashed: dict[TaskId, tuple[int, bytes, Content]] = {}
        for number, (request, data) in enumerate(entries):
            progress(0)  # Raises if the caller was cancelled.
            with self._failing(number):
                content = self._hashed(request, data)
                if content is None or content.task_id in hashed:
                    self.others.append((number, request, data))
                else:
                    hashed[content.task_id] = number, data, content
        cluster_id = self.services.cluster.cluster_id
        version = self.services.records.next_version()
        manifests = [content.manifest(cluster_id, version) for *_, content in hashed.values()]
        signed = sign_manifests(manifests, self.services.identity)
        for fields, mine in zip(hashed.values(), signed, strict=True):
            progress(0)  # Raises if the caller was cancelled.
            file = _File(*fields, mine)
            with self._failing(file.number):
                self._add(file)

    @contextmanager
    def _failing(self, number: int) -> Iterator[None]:
        """An error in this block belongs to one file only."""
        try:
            yield
        except (GossipcacheError, OSError) as error:
            self.failed.append((number, normalize_error(error)))

    def _hashed(self, request: ImportRequest, data: bytes) -> Content | None:
        """None if the file has to be imported alone."""
        services = self.services
        if (
            request.link
            or request.timeout_s
            or request.if_digest
            or len(data) > MAX_BATCHED_FILE_BYTES
        ):
            return None
        ingested = hash_in_memory(
            data,
            piece_size=piece_size(services.config.transfer, len(data)),
            want_sha256=request.cid is None or request.cid.startswith("sha256:"),
        )
        content = named(services, request, ingested)
        return content if services.store.find(content.task_id) is None else None

    def _add(self, file: _File) -> None:
        tree, request = file.content.ingested.tree, file.content.request
        try:
            self.packing.add(file.mine, tree, file.data, pinned=request.pin, user=request.user)
        except NoSpace:
            self.others.append((file.number, request, file.data))  # That way makes room.
        else:
            self.staged[file.mine.task_id] = file

    def _taken(self, adopted: list[TaskId] | GossipcacheError) -> list[_File]:
        """The files that are in the store now."""
        taken: list[_File] = []
        for task_id, file in self.staged.items():
            if isinstance(adopted, GossipcacheError):
                self.tell(file.number, adopted)
            elif task_id in adopted:
                taken.append(file)
            else:
                self.others.append((file.number, file.content.request, file.data))
        return taken

    async def _publish(self, taken: list[_File], started: float) -> None:
        services = self.services
        standing: list[tuple[_File, PublishResult]] = []

        async def publish(file: _File) -> None:
            published = await result_or_error(lambda: self._published(file))
            if isinstance(published, PublishResult):
                standing.append((file, published))
            elif published is None:
                self.others.append((file.number, file.content.request, file.data))
            else:
                self.tell(file.number, published)

        try:
            at_once = await services.records.publish_many([file.mine for file in taken])
            singly: list[_File] = []
            for file in taken:
                if (published := at_once.get(file.mine.task_id)) is None:
                    singly.append(file)
                else:
                    standing.append((file, published))
            await for_each_concurrent(singly, publish, limit=PUBLISHED_AT_ONCE)
            ids = [file.mine.task_id for file, _ in standing]
            if ids:
                await services.env.workers.run(lambda: services.store.mark_published(*ids))
        finally:
            for file in taken:
                note_outcome(services, file.mine.task_id)
        untold = await services.announcer.flush_all(ids, ANNOUNCE_TIMEOUT_S)
        for file, published in standing:
            log_task_event(services, "import", published.manifest.manifest)
            if file.mine.task_id in untold:
                self.tell(file.number, make_announce_timeout_error())
                continue
            result = described(file.content, published, False, started)
            if file.content.request.copies > 1:
                self.to_copy.append((file, published, result))
            else:
                self.tell(file.number, result)

    async def _published(self, file: _File) -> PublishResult | None:
        """None if the name has a record already. The caller then imports the file on its own, which
        can replace other content."""
        services, sign = self.services, partial(signed_for, self.services, file.content)
        try:
            published = await services.records.publish(file.mine, sign, timeout_s=PUBLISH_TIMEOUT_S)
        except (Conflict, NotReady) as error:
            await withdraw(services, file.mine.task_id)
            if file.content.request.replace and isinstance(error, Conflict):
                return None
            raise
        return published if published.manifest.hash == file.mine.hash else None

    async def _copy(self, imported: tuple[_File, PublishResult, ImportResult]) -> None:
        file, published, result = imported
        request, standing = file.content.request, published.manifest
        done = await with_copies(self.services, request, result, standing, ProgressTracker())
        self.tell(file.number, done)

    async def _import_alone(self, entry: tuple[int, ImportRequest, bytes]) -> None:
        number, request, data = entry
        work = partial(import_file, self.services, request, BytesFile(data), ProgressTracker())
        self.tell(number, await result_or_error(work))
