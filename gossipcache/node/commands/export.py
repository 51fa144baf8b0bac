"""`export`: gives the whole content of a task as an open file.

The caller puts the content at its place (`transfer.files.placing`), with the rights of its user.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial

import trio

from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NoSpace,
    TaskNotFound,
    TimedOut,
)
from gossipcache.model.ids import TaskId, derive_task_id
from gossipcache.model.results import FetchResult
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.model.units import format_size
from gossipcache.node.content.availability import is_replaced
from gossipcache.node.content.fetch import (
    announce,
    fetch,
    find_current,
    find_local,
    is_surely_valid,
    note_progress,
)
from gossipcache.node.content.inline_fetch import Small, find_many, find_one, keep
from gossipcache.node.context import OMIT_LOCAL_HINT, NodeContext, ProgressTracker, not_found_error
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, FetchRequest
from gossipcache.system.concurrency import result_or_error
from gossipcache.system.filesystem import BytesFile, DiskFile
from gossipcache.transfer.download.progress import DownloadResult
from gossipcache.transfer.files.materialize import ContentFile
from gossipcache.transfer.store.blobs import PackedContent
from gossipcache.transfer.store.index import StoredTask
from gossipcache.transfer.store.scrub import check_pieces, matching_tree, rotten

NOT_KEPT = "the content was not cached on this node because the cache is full"


@dataclass(frozen=True, slots=True)
class Provided:
    """The content of a task. The caller closes the file."""

    content: ContentFile
    result: FetchResult


@dataclass(frozen=True, slots=True)
class _Opened:
    file: DiskFile
    may_link: bool = False
    verified_mtime_ns: int | None = None
    """For both see `FetchResult`."""


ProvidedSmall = tuple[bytes, FetchResult]
"""The content of a small task."""


async def provide(
    services: NodeContext,
    request: FetchRequest,
    room: DiskFile | None,
    meter: ProgressTracker,
) -> Provided:
    """The content of a task, from this node or from others, whole and verified.

    `room`: an empty file of the caller, which takes the content if this node's store is full.

    Raises `TaskNotFound`, `Conflict`, `TimedOut`, `IntegrityError`, `NoSpace`.
    """
    with trio.move_on_after(request.timeout_s or float("inf")):
        signed, outcome, opened = await _provide(services, request, room, meter)
        services.store.touch(signed.task_id, services.records.clock.confirmed_time())
        manifest = signed.manifest
        content = ContentFile(
            opened.file,
            manifest.size,
            manifest.listing_size,
            is_tree=manifest.kind == "tree",
            is_temporary=opened.file is room,
            executable=manifest.executable,
            times=manifest.times,
            verified_mtime_ns=opened.verified_mtime_ns,
        )
        result = _result(services, manifest, outcome, opened)
        return Provided(content, result)
    cause = f" while waiting for {meter.waits_for}" if meter.waits_for else ""
    has_pieces = services.store.find(derive_task_id(request.task.cid, request.task.tag)) is not None
    raise TimedOut(
        f"cannot export {request.task.cid!r}: timed out after {request.timeout_s:g} s{cause}",
        "try again to resume the download" if has_pieces else None,
    )


def _result(
    services: NodeContext,
    manifest: Manifest,
    outcome: DownloadResult,
    opened: _Opened | None = None,
) -> FetchResult:
    return FetchResult(
        size=manifest.size,
        resumed_bytes=outcome.resumed_bytes,
        digest=manifest.digest,
        sources=services.describe_download_sources(outcome.bytes_by_source),
        warnings=() if outcome.is_cached else (NOT_KEPT,),
        listing_size=manifest.listing_size,
        executable=manifest.executable,
        times=manifest.times,
        may_link=opened is not None and opened.may_link,
        verified_mtime_ns=None if opened is None else opened.verified_mtime_ns,
    )


async def _provide(
    services: NodeContext, request: FetchRequest, room: DiskFile | None, meter: ProgressTracker
) -> tuple[SignedManifest, DownloadResult, _Opened]:
    stored = await find_current(services, request.task, local=request.local)
    if stored is not None and stored.complete and not stored.suspect:
        try:
            opened = await _open(services, request, stored.signed, meter)
        except TaskNotFound:  # It was replaced or removed since we looked it up.
            return await _provide(services, request, room, meter)
        except IntegrityError:
            if request.local:
                raise
            await _forget_bad_pieces(services, stored.task_id)
        else:
            return stored.signed, DownloadResult({}, stored.size), opened
    if request.local:
        raise not_found_error(request.task, "it is not fully cached on this node", OMIT_LOCAL_HINT)
    timeout_s = min(LOOKUP_TIMEOUT_S, request.timeout_s or LOOKUP_TIMEOUT_S)
    signed, small = await find_one(services, request.task, timeout_s)
    try:
        if small is not None:
            return signed, *await _keep_small(services, small)
        return signed, *await _fetch(services, request, signed, room, meter)
    except (Conflict, IntegrityError, NodeUnreachable, TaskNotFound):
        meter.set_waiting_for("a local program that is reading the previous version")
        waited = await services.downloads.wait_for_conflicting_download(signed)
        meter.set_waiting_for("")
        if not (waited or await is_replaced(services, signed)):
            raise
    return await _provide(services, request, room, meter)


async def _keep_small(services: NodeContext, small: Small) -> tuple[DownloadResult, _Opened]:
    outcome = DownloadResult({small.source: len(small.data)}, 0)
    try:
        await keep(services, {small.signed.task_id: small})
    except NoSpace:
        outcome = replace(outcome, is_cached=False)
    return outcome, _Opened(BytesFile(small.data))


async def _fetch(
    services: NodeContext,
    request: FetchRequest,
    signed: SignedManifest,
    room: DiskFile | None,
    meter: ProgressTracker,
) -> tuple[DownloadResult, _Opened]:
    """Fetches the content from other nodes, into the store or, without room there, into `room`."""
    check = request.task.digest is not None

    async def get() -> DownloadResult:
        meter.start_phase("export", signed.manifest.size)
        return await fetch(services, signed, meter=meter, check=check, durable=request.sync)

    try:
        outcome = await get()
    except NoSpace:
        if room is None:
            raise
        return await _past_store(services, signed, room, meter, check=check), _Opened(room)
    if outcome.resumed_bytes:
        with suppress(IntegrityError):
            return outcome, await _open(services, request, signed, meter)
        await _forget_bad_pieces(services, signed.task_id)  # They came earlier, and have rotted.
        outcome = await get()
    return outcome, await _open(services, request, signed, None)


async def _past_store(
    services: NodeContext,
    signed: SignedManifest,
    room: DiskFile,
    meter: ProgressTracker,
    *,
    check: bool,
) -> DownloadResult:
    size = signed.manifest.size
    try:
        await services.env.workers.run(lambda: room.allocate(size))
    except NoSpace as error:
        raise NoSpace(
            f"cannot export {format_size(size)}: not enough space in the cache or on the"
            " destination disk",
            "free up space, or export to another disk",
        ) from error
    on_progress = partial(note_progress, services, meter)
    return await services.downloads.download_uncached(
        signed, room, on_progress=on_progress, check_digest=check
    )


async def _open(
    services: NodeContext,
    request: FetchRequest,
    signed: SignedManifest,
    meter: ProgressTracker | None,
) -> _Opened:
    """Open the stored content of `signed`, and verify it through the file that is returned.

    `meter` is None if all pieces were verified just now. Raises `IntegrityError`, `TaskNotFound`.
    """
    store, manifest = services.store, signed.manifest
    file: DiskFile | None = None
    if meter is not None:
        meter.start_phase("verify", manifest.size)

    def work(progress: Callable[[int], None]) -> _Opened:
        nonlocal file
        with store.using(signed.task_id):
            file = store.open_complete(signed)
            if isinstance(file, PackedContent):
                # The caller gets a copy, because we cannot tell when it closes a descriptor.
                with closing(file):
                    return _Opened(BytesFile(_verify_small(manifest, file.read_at(0, file.size()))))
            mtime_ns, may_link = file.stat().mtime_ns, False
            if meter is not None:
                lanes = services.env.workers.serial_worker
                check_pieces(file, manifest, store.tree(signed), lanes, progress)
            if request.link and manifest.kind == "file":
                with suppress(NoSpace, TaskNotFound, OSError):  # Otherwise the caller makes a copy.
                    store.share(signed, file, request.umask)
                    may_link = True
            return _Opened(file, may_link, mtime_ns)

    try:
        return await services.run_cancellable_in_thread(work, meter)
    except BaseException:
        if file is not None:
            file.close()
        raise


async def _forget_bad_pieces(services: NodeContext, task_id: TaskId) -> None:
    with suppress(TaskNotFound):
        await services.env.workers.run(lambda: services.store.verify(task_id))
        announce(services, task_id)


def _verify_small(manifest: Manifest, data: bytes) -> bytes:
    """Return `data` if it matches `manifest`. Raises `IntegrityError`."""
    if matching_tree(manifest, data) is None:
        raise rotten(repr(manifest.cid))
    return data


async def provide_small(
    services: NodeContext, requests: Sequence[tuple[int, FetchRequest]]
) -> dict[int, ProvidedSmall]:
    """The content of small tasks, by the numbers of the requests. Leaves out all tasks that have
    to be fetched one by one."""
    here: dict[int, StoredTask] = {}
    elsewhere: dict[TaskId, int] = {}
    valid = await _surely_valid(services, requests)
    for number, request in requests:
        task_id = derive_task_id(request.task.cid, request.task.tag)
        stored = find_local(services, request.task)
        if stored is not None and task_id in valid and _is_at_hand(request, stored):
            here[number] = stored
        elif stored is None and _is_plain(request) and task_id not in elsewhere:
            elsewhere[task_id] = number
    found: dict[int, ProvidedSmall] = {}
    if elsewhere:
        came = await result_or_error(lambda: _fetch_small(services, list(elsewhere)))
        for task_id, small in {} if isinstance(came, GossipcacheError) else came.items():
            is_kept = services.store.find(task_id) is not None
            outcome = DownloadResult({small.source: len(small.data)}, 0, is_cached=is_kept)
            result = _result(services, small.signed.manifest, outcome)
            found[elsewhere[task_id]] = small.data, result
    async with services.batch_lock:
        read = await services.env.workers.run(lambda: _read_small(services, here))
    for number, data in read.items():
        stored = here[number]
        outcome = DownloadResult({}, stored.size)
        found[number] = data, _result(services, stored.signed.manifest, outcome)
        services.store.touch(stored.task_id, services.records.clock.confirmed_time())
    return found


def _read_small(services: NodeContext, here: dict[int, StoredTask]) -> dict[int, bytes]:
    read: dict[int, bytes] = {}
    with closing(services.store.open_packs()) as packs:
        for number, stored in here.items():
            try:
                data = services.store.read_whole(stored.signed, packs)
                read[number] = _verify_small(stored.signed.manifest, data)
            except (IntegrityError, TaskNotFound, OSError):
                pass  # Alone it is fetched again, or fails with this error.
    return read


async def _surely_valid(
    services: NodeContext, requests: Sequence[tuple[int, FetchRequest]]
) -> set[TaskId]:
    """The tasks whose copy here is certainly still valid."""
    held = [find_local(services, request.task) for _, request in requests]
    valid = {one.task_id for one in held if one and is_surely_valid(services, one)}
    unsure = {one.task_id: one for one in held if one and one.task_id not in valid}
    if unsure:
        for task_id, record in (await services.records.read_many(list(unsure))).items():
            standing = None if record is None else record.manifest
            if standing is not None and standing.hash == unsure[task_id].manifest_name:
                valid.add(task_id)
    return valid


async def _fetch_small(services: NodeContext, task_ids: list[TaskId]) -> dict[TaskId, Small]:
    """Content that is small enough for a reply of another node."""
    found = await find_many(services, task_ids)
    try:
        return await keep(services, found)
    except NoSpace:
        return found  # The outputs may go to another disk than that of the store.


def _is_plain(request: FetchRequest) -> bool:
    """Whether the request accepts any content on which the replicas agree."""
    task = request.task
    return not (request.local or request.link or request.timeout_s or task.digest or task.publisher)


def _is_at_hand(request: FetchRequest, stored: StoredTask) -> bool:
    """Whether the whole file is here and small. `provide` handles tasks that can expire, and
    requests with a digest."""
    return (
        stored.complete
        and (request.task.digest is None or stored.digest_checked)
        and not stored.suspect
        and stored.size <= MAX_BATCHED_FILE_BYTES
        and stored.signed.manifest.kind == "file"
        and not request.link
        and stored.expires_at is None
    )
