"""Shows tasks and what happens to them: `stat`, `history`, `watch`, `ls --all`, the transfers and
changes in the cluster, and why a task cannot be had."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import TypeVar

import trio
from msgspec.structs import replace

from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.errors import (
    GossipcacheError,
    NodeUnreachable,
    TimedOut,
)
from gossipcache.model.ids import NodeId, TaskId, task_id_of
from gossipcache.model.results import (
    AskedNode,
    Change,
    ClusterChanges,
    ClusterTask,
    ClusterTasks,
    ClusterTransfers,
    Diagnosis,
    HistoryResult,
    Holder,
    LocalCopy,
    NamedNode,
    NextVersion,
    StatResult,
    Transfer,
    Version,
)
from gossipcache.model.units import format_time
from gossipcache.node.cluster.health_checks import read_clock
from gossipcache.node.content.availability import (
    ANNOUNCED_S,
    RECORD_TIMEOUT_S,
    LostCopy,
    ask_replicas,
    is_settled,
    lost_copies,
    offline_copies,
    unavailable,
    unreachable_copies,
    why_absent,
)
from gossipcache.node.content.fetch import find_current, find_local, find_manifest, read_record
from gossipcache.node.context import USE_OTHERS, Services, not_found
from gossipcache.protocol.codec import Message
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.diagnostics import (
    ChangedTask,
    ListChangesRequest,
    ListChangesResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from gossipcache.protocol.messages.records import ListedTask, RecordRevision, TaskName
from gossipcache.requests import TaskQuery
from gossipcache.schedule.client import HolderInfo, Holders
from gossipcache.system.concurrency import run_with_background
from gossipcache.transfer.download.progress import Cause, ParentFault
from gossipcache.transfer.store.index import StoredTask

ASK_AGAIN_S = 0.2
MAX_CALLED = 8
"""`stat` connects to so many holders."""
CALL_S = 1.5
"""How long `stat` waits for holders, so that it answers soon after one has vanished."""
RECORD_WAIT_S = 0.5
"""`stat` waits so long for the record if it knows already that no holder answers."""
STRAGGLER_WAIT_S = 0.5
ANSWER_TIMEOUT_S = 2.0
MAX_CHANGES = 200
R = TypeVar("R", bound=Message)


async def stat(
    services: Services, query: TaskQuery, *, local: bool, timeout_s: float
) -> StatResult:
    """`stat`: raises `TaskNotFound` if there is no such task, and the error of `unavailable` if
    pieces cannot be had.

    When a replica has died, the next one knows no holders until these have announced themselves. So
    "no holders" counts only when the membership has not changed for a while, or if a replica knows
    which holders are offline. It does not count either if the record has just been written: the
    publisher announces its copy a moment later.
    """
    task_id = task_id_of(query.cid, query.tag)
    if local:
        stored = await find_current(services, query, local=True)
        if stored is None or not stored.complete:
            raise not_found(query, "it is not complete on this node", USE_OTHERS)
        here = describe(services, stored.signed, stored, ())
        return replace(here, cid=query.cid, tag=query.tag, task_id=task_id.hex())
    deadline = trio.current_time() + timeout_s
    while True:
        found, holders, silent = await _found_and_held(services, query, timeout_s)
        if holders.covered or found.manifest.size == 0:
            break
        is_known = is_settled(services) and not _is_new(services, task_id)
        if is_known or trio.current_time() >= deadline:
            lost = await lost_copies(services, found, holders.known)
            raise unavailable(query.cid, query.tag, lost)
        await trio.sleep(ASK_AGAIN_S)
    stored = find_local(services, query)
    if stored is not None and stored.manifest_name != found.name:
        stored = None
    return describe(services, found, stored, holders.known, silent)


def _is_new(services: Services, task_id: TaskId) -> bool:
    """Whether the record was written so lately that its holder may not be announced yet."""
    return services.records.age_s(task_id) < ANNOUNCED_S


async def _found_and_held(
    services: Services, query: TaskQuery, timeout_s: float
) -> tuple[SignedManifest, Holders, frozenset[NodeId]]:
    """The manifest, the holders, and the unreachable holders. All nodes are asked at the same time.
    Raises the errors of `find_manifest`.

    Raises the error of `unavailable` as soon as it is known that no holder answers. Then schedulers
    of the task can be gone too, and it takes seconds until the others agree without them.
    """
    task_id = task_id_of(query.cid, query.tag)
    record_due = trio.current_time() + RECORD_WAIT_S
    manifest: SignedManifest | None = None
    holders: Holders | None = None
    faults: tuple[ParentFault, ...] = ()
    lost: list[LostCopy] = []
    found, looked = trio.Event(), trio.Event()

    async def look() -> None:
        nonlocal holders, faults, lost
        with suppress(GossipcacheError):
            holders = await services.announcer.holders(task_id, timeout_s)
            faults = await _call_holders(services, holders.known)
            if not holders.known:
                lost = await offline_copies(services, query.cid, query.tag)
            elif len(faults) == len(holders.known):
                lost = unreachable_copies(services, faults)
            if lost:
                with trio.move_on_at(record_due):
                    await found.wait()
                is_awaited = not holders.known and found.is_set() and _is_new(services, task_id)
                if not (is_awaited or _is_here(services, query, manifest)):
                    scope.cancel()
        looked.set()

    async def find() -> SignedManifest:
        nonlocal manifest
        manifest = await find_manifest(services, query, timeout_s)
        found.set()
        if not looked.is_set():
            await looked.wait()
        return manifest

    with trio.CancelScope() as scope:
        standing = await run_with_background(look, find)
        if holders is None:
            # The replicas that were asked may have died, and have successors by now.
            holders = await services.announcer.holders(task_id, timeout_s)
        return standing, holders, frozenset(fault.parent for fault in faults)
    raise unavailable(query.cid, query.tag, lost)


def _is_here(services: Services, query: TaskQuery, found: SignedManifest | None) -> bool:
    """Whether this node has all of the content. `found`: the manifest, if it is known."""
    stored = find_local(services, query)
    if found is not None and found.manifest.size == 0:
        return True
    is_same = stored is not None and (found is None or stored.manifest_name == found.name)
    return is_same and stored is not None and stored.complete


async def _call_holders(
    services: Services, holders: tuple[HolderInfo, ...]
) -> tuple[ParentFault, ...]:
    """Connects to the first holders, but not to those that have just answered something. Returns
    the holders that cannot be reached.

    A holder can be dead for some seconds before the cluster notices, or behind a firewall. When one
    holder has answered, the others get `STRAGGLER_WAIT_S` more.
    """
    first = [info.node_id for info in holders if info.node_id != services.me][:MAX_CALLED]
    called = [node for node in first if not services.links.reaches(node)]
    if not called:
        return ()
    faults: dict[NodeId, Cause] = dict.fromkeys(called, "silent")

    async def call(node: NodeId) -> None:
        try:
            await read_clock(services, node, dials=True)
        except NodeUnreachable:
            faults[node] = "unreachable"
            return
        except TimedOut:
            return
        except GossipcacheError:
            pass  # An error is an answer too.
        del faults[node]
        hurry()

    def hurry() -> None:
        scope = nursery.cancel_scope
        scope.deadline = min(scope.deadline, trio.current_time() + STRAGGLER_WAIT_S)

    async with trio.open_nursery() as nursery:
        nursery.cancel_scope.deadline = trio.current_time() + CALL_S
        if len(called) < len(first):
            hurry()
        for node in called:
            nursery.start_soon(call, node)
    now = trio.current_time()
    return tuple(ParentFault(node, cause, now) for node, cause in faults.items())


def describe(
    services: Services,
    found: SignedManifest,
    stored: StoredTask | None,
    holders: tuple[HolderInfo, ...],
    unreachable: frozenset[NodeId] = frozenset(),
) -> StatResult:
    """A task as `stat` shows it. `unreachable`: holders to which this node could not connect."""
    manifest = found.manifest
    replicas = services.replicas(found.task_id)
    names = {node: services.name_of(node) for node in (found.publisher, *replicas)}
    shared = {name for name, count in Counter(names.values()).items() if count > 1}
    complete = [holder for holder in holders if holder.complete]
    warnings = ("only one node holds all of it",) if len(complete) == 1 else ()
    return StatResult(
        cid=manifest.cid,
        tag=manifest.tag,
        task_id=found.task_id.hex(),
        size=manifest.size,
        digest=manifest.digest,
        generation=manifest.generation,
        piece_size=manifest.piece_size,
        pieces=manifest.piece_count,
        kind=manifest.kind,
        publisher=found.publisher.hex(),
        owner=replicas[0].hex() if replicas else None,
        replicas=tuple(node.hex() for node in replicas[1:]),
        holders=tuple(_holder(services, holder, unreachable) for holder in holders),
        local=_local_copy(stored),
        expires_at=manifest.expires_at,
        warnings=warnings,
        names={node.hex(): name for node, name in names.items() if name not in shared},
    )


def _local_copy(stored: StoredTask | None) -> LocalCopy:
    """This node's own copy as `stat` shows it."""
    if stored is None:
        return LocalCopy(present=False, complete=False, pinned=False)
    return LocalCopy(present=True, complete=stored.complete, pinned=stored.pinned)


def _holder(services: Services, holder: HolderInfo, unreachable: frozenset[NodeId]) -> Holder:
    member = services.membership.member(holder.node_id)
    return Holder(
        node=holder.node_id.hex(),
        name=services.name_of(holder.node_id),
        address=str(member.address) if member is not None and member.address else "",
        pieces=holder.pieces,
        complete=holder.complete,
        reachable=holder.node_id not in unreachable,
    )


async def history(services: Services, query: TaskQuery, timeout_s: float) -> HistoryResult:
    """`history`: raises `TaskNotFound` if there is no record."""
    record = await read_record(services, query, timeout_s)
    if record is None:
        raise await why_absent(services, query)
    versions = tuple(_version(services, one) for one in record.history)
    return HistoryResult(query.cid, query.tag, versions)


async def next_version(
    services: Services, query: TaskQuery, after: int, timeout_s: float
) -> NextVersion:
    """`watch`: the newest version, as soon as there was other content than that of the version
    `after`, or the same content again after a deletion. Deletions themselves are left out.

    Of all that wait for a task on this node, one asks the schedulers. The others get its answer.
    """
    task_id = task_id_of(query.cid, query.tag)
    with trio.move_on_after(timeout_s):
        record = services.records.last_read(task_id)
        if record is None or record.version != after:
            record = await _read_soon(services, task_id)
        while record is None or not _is_news(record, after):
            known = 0 if record is None else record.version
            if (asked := services.awaited.get(task_id)) is not None:
                await asked.wait()
            else:
                services.awaited[task_id] = asked = trio.Event()
                try:
                    await services.records.await_version(task_id, known)
                    later = await _read_soon(services, task_id)
                    if later is None or later.version <= known:
                        await trio.sleep(ASK_AGAIN_S)
                finally:
                    del services.awaited[task_id]
                    asked.set()
            record = services.records.last_read(task_id)
        return NextVersion(query.cid, query.tag, _version(services, record.history[-1]))
    return NextVersion(query.cid, query.tag, None)


async def _read_soon(services: Services, task_id: TaskId) -> TaskRecord | None:
    """The record of a task. None also while the schedulers are changing."""
    with suppress(TimedOut):
        return await services.records.read(task_id, timeout_s=RECORD_TIMEOUT_S)
    return None


def _is_news(record: TaskRecord, after: int) -> bool:
    if record.manifest is None or record.version <= after:
        return False
    seen = next((one.digest for one in record.history if one.version == after), None)
    return any(one.digest != seen for one in record.history if one.version > after)


def _version(services: Services, one: RecordRevision) -> Version:
    return Version(
        version=one.version,
        at=one.at_s,
        publisher=one.publisher.hex(),
        name=services.name_of(NodeId(one.publisher)),
        digest=one.digest,
    )


async def list_cluster(
    services: Services, prefix: str, after: tuple[str, str] | None
) -> ClusterTasks:
    """The next tasks by cid and tag. Raises `TimedOut` if no scheduler answers."""
    page = await services.records.list_tasks(prefix, None if after is None else TaskName(*after))
    return ClusterTasks(
        tasks=tuple(_described(services, task) for task in page.tasks),
        silent=tuple(_named(services, node) for node in page.silent),
        next=None if page.until is None else (page.until.cid, page.until.tag),
    )


def _described(services: Services, task: ListedTask) -> ClusterTask:
    return ClusterTask(
        cid=task.name.cid,
        tag=task.name.tag,
        task_id=task_id_of(task.name.cid, task.name.tag).hex(),
        size=task.size,
        copies=task.copies,
        holders=tuple(_named(services, node) for node in task.holders),
        created_at=task.created_at,
        publisher=_named(services, task.publisher),
    )


def _named(services: Services, node: bytes) -> NamedNode:
    return NamedNode(node.hex(), services.name_of(NodeId(node)))


# What happens in the cluster. Each scheduler knows a part.


async def transfers(services: Services) -> ClusterTransfers:
    """The downloads that run now. Raises `TimedOut` if no scheduler answers."""
    answers, silent = await _asked(services, ListTransfersRequest(), ListTransfersResponse)
    found = {(one.name, one.node): one for answer in answers for one in answer.transfers}
    rows = [
        Transfer(
            cid=one.name.cid,
            tag=one.name.tag,
            size=one.size,
            node=_named(services, one.node),
            sources=tuple(_named(services, parent) for parent in one.parents),
            pieces_present=one.pieces,
            pieces=one.piece_count,
        )
        for _, one in sorted(found.items())
    ]
    return ClusterTransfers(tuple(rows), silent)


async def changes(services: Services) -> ClusterChanges:
    """The last imports, replacements and deletions in the cluster, the latest first. Raises
    `TimedOut` if no scheduler answers."""
    answers, silent = await _asked(services, ListChangesRequest(), ListChangesResponse)
    latest: dict[object, ChangedTask] = {}
    for task in (task for answer in answers for task in answer.tasks if task.history):
        known = latest.setdefault(task.name, task)
        if task.history[-1].version > known.history[-1].version:
            latest[task.name] = task
    found = [change for task in latest.values() for change in _changes_in(services, task)]
    found.sort(key=lambda change: change.version, reverse=True)
    return ClusterChanges(tuple(found[:MAX_CHANGES]), silent)


def _changes_in(services: Services, task: ChangedTask) -> Iterator[Change]:
    digest = ""
    for one in task.history:
        before, digest = digest, one.digest
        if before == digest:
            continue  # Its life is longer, or more copies are wanted.
        yield Change(
            cid=task.name.cid,
            tag=task.name.tag,
            version=one.version,
            at=one.at_s,
            node=_named(services, one.publisher),
            action="replaced" if before and digest else "published" if digest else "deleted",
            digest=digest,
        )


async def _asked(
    services: Services, question: Message, kind: type[R]
) -> tuple[list[R], tuple[NamedNode, ...]]:
    """The answers of all schedulers, and the schedulers without an answer."""
    asked = services.membership.schedulers()
    answers = await services.ask_all(asked, question, kind, ANSWER_TIMEOUT_S)
    if not answers:
        raise TimedOut("no scheduler says what happens", "see `gossipcache members`, and try again")
    silent = tuple(_named(services, node) for node in asked if node not in answers)
    return list(answers.values()), silent


# Why a task can or cannot be had


async def diagnose(services: Services, query: TaskQuery) -> Diagnosis:
    """Asks the schedulers of a task, and all nodes that hold some of it."""
    task_id = task_id_of(query.cid, query.tag)
    known = await ask_replicas(services, query.cid, query.tag)
    now = services.env.wall_time()
    offline = {
        NodeId(copy.node_id): AskedNode(
            copy.node_id.hex(),
            copy.name,
            copy.address,
            f"it is offline since {format_time(now - copy.offline_ms / 1000, now)}",
        )
        for copy in known.offline
        if not services.membership.is_alive(NodeId(copy.node_id))
    }
    try:
        found = await services.announcer.holders(task_id, ANSWER_TIMEOUT_S)
        live = [holder.node_id for holder in found.known if holder.node_id not in offline]
    except NodeUnreachable:
        live = []
    replicas = list(services.replicas(task_id))
    asked: dict[NodeId, AskedNode] = {}

    async def ask(node: NodeId) -> None:
        member, failure = services.membership.member(node), ""
        try:
            await read_clock(services, node)
        except GossipcacheError as error:
            failure = error.message
        address = "" if member is None else str(member.address)
        asked[node] = AskedNode(node.hex(), services.name_of(node), address, failure)

    async with trio.open_nursery() as nursery:
        for node in dict.fromkeys((*replicas, *live)):
            nursery.start_soon(ask, node)
    return Diagnosis(
        schedulers=tuple(asked[node] for node in replicas),
        holders=(*(asked[node] for node in live), *offline.values()),
        failed_export=services.failed_exports.get(task_id),
    )
