"""An in-memory node for testing the control API."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Literal

import trio
from msgspec.structs import replace

from gossipcache.auth.invites import InviteRole
from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    IntegrityError,
    NoSpace,
    TaskNotFound,
    TimedOut,
)
from gossipcache.model.ids import Address, TaskId, derive_task_id
from gossipcache.model.results import (
    BatchItemResult,
    ClockOffset,
    ClusterInfo,
    ClusterOverview,
    ClusterTask,
    ClusterTasks,
    CorruptTask,
    DeletedCopy,
    DeleteResult,
    DrainResult,
    FailedExport,
    FetchResult,
    GcResult,
    HistoryResult,
    HolderStatus,
    ImportResult,
    InviteInfo,
    JoinFailure,
    LimitsInfo,
    LocalCopy,
    LocalTask,
    MemberInfo,
    NamedNode,
    NodeStatus,
    PathCheck,
    ProbedNode,
    Progress,
    ProgressCallback,
    Reachability,
    RecoveryResult,
    RingResult,
    RingShare,
    StatResult,
    StoreLookup,
    TaskDiagnosis,
    TaskVersion,
    UncheckedTask,
    UnreplicatedTask,
    UnreplicatedTasks,
    VerifyResult,
    WatchResult,
)
from gossipcache.model.results import DownloadSource as NamedSource
from gossipcache.node.commands.export import ExportHandle
from gossipcache.node.commands.import_ import Source
from gossipcache.node.commands.read import TaskReader
from gossipcache.node.node import Node
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.protocol.signing import Signed
from gossipcache.requests import (
    DeleteRequest,
    FetchRequest,
    ImportRequest,
    LimitsChange,
    TaskQuery,
)
from gossipcache.system.filesystem import BytesFile, DiskFile
from gossipcache.system.metrics import Metrics

NODE_ID = "ab" * 16
CHUNK_BYTES = 1000


def make_fake_manifest(data: bytes, kind: Literal["file", "tree"]) -> SignedManifest:
    """Return an unsigned manifest whose blob id depends on `data`."""
    manifest = Manifest(
        cluster_id=bytes(8), task_id=bytes(32), cid="fake", tag="", generation=1, kind=kind,
        size=len(data), listing_size=0, leaf_size=4096, root=hashlib.sha256(data).digest(),
        digest=f"blake3:{'0' * 64}", created_at=0,
    )  # fmt: skip
    return SignedManifest(Signed(b"", bytes(32), bytes(64)), manifest)


class FakeReader(TaskReader):
    """A task reader that raises `IntegrityError` after `fail_after` bytes, if that is set."""

    stalled_on = ""

    def __init__(
        self, data: bytes, fail_after: int | None, kind: Literal["file", "tree"] = "file"
    ) -> None:
        self.signed = make_fake_manifest(data, kind)
        self._kind = kind
        self.at_end: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self._data = data
        self._fail_after = fail_after

    @property
    def kind(self) -> Literal["file", "tree"]:
        return self._kind

    @property
    def size(self) -> int:
        return len(self._data)

    @property
    def digest(self) -> str:
        return f"blake3:{'0' * 64}"

    @property
    def is_cached(self) -> bool:
        return True

    async def get_download_sources(self) -> tuple[NamedSource, ...]:
        await self.at_end()
        return ()

    async def read(self, offset: int, count: int) -> bytes:
        return self._data[offset : offset + count]

    async def iter_chunks(
        self, start: int = 0, stop: int | None = None
    ) -> AsyncGenerator[bytes, None]:
        for offset in range(start, self.size if stop is None else stop, CHUNK_BYTES):
            if self._fail_after is not None and offset >= self._fail_after:
                raise IntegrityError("a piece does not match its digest")
            await trio.lowlevel.checkpoint()
            end = self.size if stop is None else stop
            yield self._data[offset : min(end, offset + CHUNK_BYTES)]


class FakeNode(Node):
    """A node backed by a dict. If `hang` is set, exports block until cancelled."""

    def __init__(self) -> None:
        self.metrics = Metrics()
        self.tasks: dict[tuple[str, str], bytes] = {}
        self.pinned: set[tuple[str, str]] = set()
        self.requests: list[object] = []
        self.hang = False
        self.hang_at_end = False
        """Whether a read delivers all content but then blocks instead of completing."""
        self.is_full = False
        """Whether to simulate a store with no space for downloads."""
        self.publisher = NODE_ID
        self.importing = trio.Event()
        self.cluster_view = ClusterInfo("63" * 8, 1, "on", is_trusted=True)
        self.limits_view = LimitsInfo(10 * 2**20, None, 64)
        self.admin_calls: list[object] = []
        self.hanging = trio.Event()
        self.cancelled = trio.Event()
        self.read_ended = trio.Event()
        self.fail_after: int | None = None
        self.kind: Literal["file", "tree"] = "file"
        """The kind reported for every task."""
        self.listing_size = 0
        self.pending: tuple[str, ...] = ()
        self.unreplicated_cids: list[str] = []
        """The cids of tasks that have no other copy and cannot be replicated."""
        self.is_holder_responsive = True
        self.reachability: tuple[Reachability, ...] = ()
        self.known_problems: tuple[JoinFailure, ...] = ()
        self.skews_s: tuple[float, ...] | None = ()
        self.corrupt_pieces: dict[str, tuple[int, ...]] = {}
        self.unchecked: tuple[UncheckedTask, ...] = ()
        self.parts_received = 0

    async def import_file(
        self,
        request: ImportRequest,
        source: Source | None = None,
        *,
        finalize: Callable[[], ImportRequest] | None = None,
        spool_key: TaskId | None = None,
        progress: ProgressCallback | None = None,
    ) -> ImportResult:
        self.requests.append(request)
        self.importing.set()
        data = b""
        assert source is not None
        if isinstance(source, AsyncIterator):
            try:
                async for part in source:
                    data += part
                    self.parts_received += 1
            except BaseException:
                self.cancelled.set()
                raise
        elif isinstance(source, bytes):
            data = source
        else:
            data = source.read_at(0, source.size())
        cid = request.cid or f"sha256:{hashlib.sha256(data).hexdigest()}"
        if self.tasks.get((cid, request.tag), data) != data:
            raise Conflict("other content stands under this cid and tag")
        known = (cid, request.tag) in self.tasks
        self.tasks[cid, request.tag] = data
        if progress is not None:
            progress(Progress("hash", len(data), len(data)))
            await trio.lowlevel.checkpoint()
        return ImportResult(
            cid, request.tag, derive_task_id(cid, request.tag).hex(), len(data),
            "blake3:" + "0" * 64, 4096, 1, NODE_ID, 3, known, 0.5,
        )  # fmt: skip

    def _data(self, task: TaskQuery) -> bytes:
        try:
            return self.tasks[task.cid, task.tag]
        except KeyError:
            raise TaskNotFound(f"no task {task.cid}") from None

    async def import_files(
        self,
        requests: Sequence[ImportRequest],
        on_outcome: Callable[[int, BatchItemResult], None],
        contents: Sequence[bytes] | None = None,
    ) -> None:
        assert contents is not None
        for number, (request, data) in enumerate(zip(requests, contents, strict=True)):
            try:
                on_outcome(number, await self.import_file(request, BytesFile(data)))
            except GossipcacheError as error:
                on_outcome(number, error)

    async def export_inline(
        self, requests: Sequence[FetchRequest]
    ) -> dict[int, tuple[bytes, FetchResult]]:
        await trio.lowlevel.checkpoint()
        if self.hang:  # Force callers onto the regular export path, which blocks.
            return {}
        return {
            number: (data, self._make_fetch_result(data))
            for number, request in enumerate(requests)
            if (data := self.tasks.get((request.task.cid, request.task.tag))) is not None
        }

    def _make_fetch_result(self, data: bytes) -> FetchResult:
        digest = f"{'blake3' if self.kind == 'file' else 'tree'}:00"
        source = NamedSource(NODE_ID, "fake", len(data))
        listing_size = 0 if self.kind == "file" else self.listing_size
        return FetchResult(len(data), 0, digest, (source,), listing_size=listing_size)

    async def resolve(
        self, task: TaskQuery, *, local: bool = False, timeout_s: float | None = None
    ) -> SignedManifest:
        return make_fake_manifest(self._data(task), self.kind)

    async def stat(
        self, task: TaskQuery, *, local: bool = False, timeout_s: float = 10.0
    ) -> StatResult:
        self.requests.append((task, local, timeout_s))
        data = self._data(task)
        return StatResult(
            task.cid, task.tag, derive_task_id(task.cid, task.tag).hex(), len(data),
            "blake3:" + "0" * 64, 4096, 1, self.kind, NODE_ID, NODE_ID, (),
            (HolderStatus(NODE_ID, "fake", "127.0.0.1:1", 1, True, self.is_holder_responsive),),
            LocalCopy(True, True, False), None, ("only one holder",),
        )  # fmt: skip

    async def history(self, query: TaskQuery, timeout_s: float = 0.0) -> HistoryResult:
        self._data(query)
        last = TaskVersion(1, 0, self.publisher, "c", "blake3:00")
        return HistoryResult(query.cid, query.tag, (last,))

    async def diagnose_availability(self, task: TaskQuery) -> TaskDiagnosis:
        reachable = ProbedNode(NODE_ID, "fake", "127.0.0.1:1", "")
        offline = ProbedNode("cd" * 16, "gone", "127.0.0.1:2", "it is offline")
        failed = FailedExport(0, "unreachable", "gone has the only copy", "start it")
        return TaskDiagnosis((reachable,), (reachable, offline), failed)

    async def wait_for_version(
        self, query: TaskQuery, after: int = 0, timeout_s: float = 0.0
    ) -> WatchResult:
        found = (await self.history(query)).versions[-1]
        return WatchResult(query.cid, query.tag, found if found.version > after else None)

    async def open_export(
        self,
        request: FetchRequest,
        fallback_file: DiskFile | None = None,
        *,
        progress: ProgressCallback | None = None,
    ) -> ExportHandle:
        self.requests.append(request)
        data = self._data(request.task)
        if progress is not None:
            progress(Progress("download", 1, len(data), {NODE_ID: 1}))
        if self.hang:
            self.hanging.set()
            try:
                await trio.sleep_forever()
            finally:
                self.cancelled.set()
        if self.fail_after is not None:
            raise IntegrityError("a piece does not match its digest")
        file: DiskFile = BytesFile(data)
        if self.is_full:
            if fallback_file is None:
                raise NoSpace("the store is full")
            fallback_file.write_at(0, data)
            file = fallback_file
        result = replace(self._make_fetch_result(data), may_link=request.link)
        return ExportHandle(file, result)

    @asynccontextmanager
    async def open_reader(
        self,
        task: TaskQuery,
        *,
        path: str | None = None,
        prefetch: bool = True,
        may_evict: bool = True,
        local: bool = False,
        timeout_s: float | None = None,
    ) -> AsyncIterator[FakeReader]:
        self.requests.append(("read", task))
        reader = FakeReader(self._data(task), self.fail_after, self.kind)
        if self.hang_at_end:
            reader.at_end = self._hang
        try:
            yield reader
        finally:
            self.read_ended.set()

    async def _hang(self) -> None:
        self.hanging.set()
        await trio.sleep_forever()

    async def delete(self, request: DeleteRequest) -> DeleteResult:
        self.requests.append(request)
        self._data(request.task)
        del self.tasks[request.task.cid, request.task.tag]
        copies = [DeletedCopy(NODE_ID, "fake", "127.0.0.1:1", True)]
        copies += [DeletedCopy(node, "c", "127.0.0.1:3", False, "silent") for node in self.pending]
        return DeleteResult(3, tuple(copies))

    def list_tasks(self) -> tuple[LocalTask, ...]:
        return tuple(
            LocalTask(
                cid, tag, derive_task_id(cid, tag).hex(), len(data), 1, 1, True,
                (cid, tag) in self.pinned, 0, None,
            )
            for (cid, tag), data in self.tasks.items()
        )  # fmt: skip

    async def drain(
        self, progress: ProgressCallback | None = None, *, force: bool = False, leave: bool = False
    ) -> DrainResult:
        if self.unreplicated_cids:
            raise NoSpace("other nodes cannot take 'x'")
        return DrainResult(len(self.tasks), 1, 2048)

    async def find_unreplicated(self) -> UnreplicatedTasks:
        return UnreplicatedTasks(
            tuple(UnreplicatedTask(cid, "v1", 1) for cid in self.unreplicated_cids), len(self.tasks)
        )

    async def list_cluster_tasks(
        self, prefix: str = "", after: tuple[str, str] | None = None
    ) -> ClusterTasks:
        """List tasks with a page size of one, to exercise pagination."""
        me = NamedNode(NODE_ID, "fake")
        silent = tuple(NamedNode(node, node) for node in self.pending)
        left = sorted(name for name in self.tasks if name[0].startswith(prefix))
        if after is not None:
            left = [name for name in left if name > after]
        tasks = tuple(
            ClusterTask(cid, tag, "00", len(self.tasks[cid, tag]), 1, (me,), 0, me)
            for cid, tag in left[:1]
        )
        return ClusterTasks(tasks, silent, left[0] if len(left) > 1 else None)

    async def pin(self, task: TaskQuery, pinned: bool, user: int | None = None) -> None:
        self._data(task)
        change = self.pinned.add if pinned else self.pinned.discard
        change((task.cid, task.tag))

    async def look_up_stored_tasks(self, task_ids: Sequence[str]) -> StoreLookup:
        return StoreLookup({}, 2**30)

    async def gc(self, dry_run: bool = False) -> GcResult:
        return GcResult(("00",), 10, 1, dry_run)

    async def verify(self, task: TaskQuery | None) -> VerifyResult:
        corrupt = (
            CorruptTask(cid, "v1", "00", bad, False) for cid, bad in self.corrupt_pieces.items()
        )
        return VerifyResult(len(self.tasks), tuple(corrupt), self.unchecked)

    def members(self) -> tuple[MemberInfo, ...]:
        return (MemberInfo(NODE_ID, "fake", "127.0.0.1:1", "alive", ("peer",), 7),)

    def list_problems(self) -> tuple[JoinFailure, ...]:
        return self.known_problems

    async def collect_overview(self, *, schedulers_only: bool = False) -> ClusterOverview:
        return ClusterOverview(1, False, self.known_problems, (), 5)

    async def wait_for_members(self, expect: int, timeout_s: float) -> tuple[MemberInfo, ...]:
        if expect != 1:
            raise TimedOut(f"1 member alive, not {expect}")
        return self.members()

    async def check_reachability(
        self, timeout_s: float = 0.0, *, stop_on_success: bool = False
    ) -> tuple[Reachability, ...]:
        return self.reachability

    async def check_paths(self) -> list[PathCheck]:
        return []

    async def measure_clock_offsets(self) -> tuple[ClockOffset, ...]:
        if self.skews_s is None:
            raise TimedOut("no clock answers")
        return tuple(ClockOffset(NODE_ID, "far", skew_s, 0.01) for skew_s in self.skews_s)

    def limits(self) -> LimitsInfo:
        return self.limits_view

    def change_limits(self, change: LimitsChange) -> LimitsInfo:
        self.requests.append(change)
        return self.limits_view

    def cluster_policy(self) -> ClusterInfo:
        return self.cluster_view

    async def change_cluster_policy(
        self,
        encryption: Literal["on", "off"] | None = None,
        admission: Literal["open", "closed"] | None = None,
        forget_after_s: float | None = None,
    ) -> ClusterInfo:
        self.admin_calls.append((encryption, admission, forget_after_s))
        return self.cluster_view

    async def create_invite(
        self,
        role: InviteRole,
        ttl_s: float | None,
        addresses: Sequence[Address] = (),
        *,
        max_uses: int | None = None,
        prefixes: Sequence[str] = (),
    ) -> InviteInfo:
        self.admin_calls.append((role, ttl_s, *addresses, *prefixes))
        return InviteInfo("gc1-code", "00" * 5, role.name.lower(), None)

    async def revoke(self, name: str, *, with_nodes: bool = False) -> ClusterInfo:
        self.admin_calls.append((name, with_nodes))
        return self.cluster_view

    async def recover(
        self,
        root_seed: bytes,
        *,
        trusted: Sequence[str] = (),
        without: Sequence[str] = (),
        keep_grants: bool = False,
        readmit_revoked: bool = False,
        discard_records: bool = False,
    ) -> RecoveryResult:
        self.admin_calls.append((root_seed, tuple(without), keep_grants, readmit_revoked))
        return RecoveryResult((NamedNode(NODE_ID, "fake"),), (), (NamedNode("0f" * 16, "laptop"),))

    def describe_ring(self, task: TaskQuery | None) -> RingResult:
        owner = None if task is None else NODE_ID
        return RingResult("00", (RingShare(NODE_ID, "fake", 1.0),), owner, ())

    async def collect_metrics(self) -> Metrics:
        return self.metrics

    def status(self) -> NodeStatus:
        return NodeStatus(
            NODE_ID, "fake", "0.1.0", None, ("peer",), 1, len(self.tasks), 0, 1.0, 4242
        )
