"""The results of all verbs: the same fields in JSON, in the library and from `Node`.

Fields are never removed. Ids are hex text, sizes bytes, times seconds since 1970.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct, field

from gossipcache.errors import GossipcacheError


class ImportResult(Struct, frozen=True):
    """`import`: the task as it is now in the cluster."""

    cid: str
    tag: str
    task_id: str
    size: int
    digest: str
    piece_size: int
    pieces: int
    publisher: str
    record_copies: int
    already_present: bool
    seconds: float
    skipped: tuple[str, ...] = ()
    """Paths in a folder that were left out: sockets, pipes, devices, unfinished outputs, and
    homes of nodes."""
    warnings: tuple[str, ...] = ()
    expires_at: int | None = None
    """In seconds since 1970. Later than the import asked for if another import needs the task."""
    copies: int = 1
    """How many nodes have all of it, as far as the import knows. Fewer than asked for if no other
    node can take a copy now; a warning then says why."""
    method: str = "copy"
    """`link`, `reflink` or `copy`: how the store got the file."""


class TaskVersion(Struct, frozen=True):
    """One version of a task."""

    version: int
    at: int
    """When it was written, in seconds since 1970."""
    publisher: str
    name: str
    """The name of the publisher."""
    digest: str
    """Empty: the task was deleted."""


class WatchResult(Struct, frozen=True):
    """`watch`: a later version of a task than the one that is known."""

    cid: str
    tag: str
    version: TaskVersion | None
    """None: there was none in the given time."""


class HistoryResult(Struct, frozen=True):
    """`history`: the last versions of a task, the present one last."""

    cid: str
    tag: str
    versions: tuple[TaskVersion, ...]


class ClusterInfo(Struct, frozen=True):
    """The settings and the revocations of the whole cluster."""

    cluster_id: str
    number: int
    """Grows with each change. 0: the node belongs to no cluster."""
    write: str
    encryption: str
    admission: str
    is_scheduler: bool
    """Whether this node can change the settings."""
    revoked_nodes: tuple[str, ...]
    closed_invites: tuple[str, ...]
    revoked_invites: tuple[str, ...]
    """The nodes that came by these invites are revoked too."""


class InviteInfo(Struct, frozen=True):
    """A code for new nodes."""

    code: str
    invite: str
    """Its id, for `cluster revoke`."""
    role: str
    """"auto": the first five nodes of a cluster become schedulers, later ones peers."""
    ends_at: int | None
    """Seconds since 1970."""


class KeyRotationProgress(Struct, frozen=True):
    """How many nodes have a new certificate after the signing key was replaced."""

    renewed: int
    nodes: int


class HolderStatus(Struct, frozen=True):
    """A node that has pieces of a task."""

    node: str
    name: str
    address: str
    pieces: int
    complete: bool
    reachable: bool
    """Whether this node can connect to the holder now. `stat` tries this with the first eight
    holders. All others are alive for the cluster, and count as reachable."""


class LocalCopy(Struct, frozen=True):
    """What this node has of a task."""

    present: bool
    complete: bool
    pinned: bool


class StatResult(Struct, frozen=True):
    """`stat`: the record of a task, with its replicas and holders."""

    cid: str
    tag: str
    task_id: str
    size: int
    digest: str
    generation: int
    """The version for which the content was published; later content has a higher one."""
    piece_size: int
    pieces: int
    kind: str
    publisher: str
    owner: str | None
    replicas: tuple[str, ...]
    holders: tuple[HolderStatus, ...]
    local: LocalCopy
    expires_at: int | None
    warnings: tuple[str, ...] = ()
    names: dict[str, str] = field(default_factory=dict)
    """The names of the publisher and the replicas, by id. Names that two of them share are left
    out."""


class DownloadSource(Struct, frozen=True):
    """A node that gave pieces of an export."""

    node: str
    name: str
    size_bytes: int


class FetchResult(Struct, frozen=True):
    """The content of a task that a node gives as an open file, and where it came from."""

    size: int
    resumed_bytes: int
    digest: str
    sources: tuple[DownloadSource, ...] = ()
    warnings: tuple[str, ...] = ()
    listing_size: int = 0
    """Of a folder: the length of the listing at the head of the content. 0 for a file."""
    executable: bool = False
    """Whether the file is a program."""
    times: bytes = b""
    """The modification times of the files, packed by `transfer.files.times`."""
    may_link: bool = False
    """Whether the output may be a hard link to the file. The store knows of this link, and has made
    the file read-only."""
    verified_mtime_ns: int | None = None
    """The modification time of the open file when the node verified it. A user can write to the
    file through a hard link, so the caller compares this after copying. None for a private file."""

    def to_export_result(self, path: str, seconds: float, method: str = "copy") -> ExportResult:
        """The result of the export that has put this content at `path`."""
        return ExportResult(
            path=path,
            size=self.size,
            seconds=seconds,
            bytes_by_source={source.node: source.size_bytes for source in self.sources},
            resumed_bytes=self.resumed_bytes,
            digest=self.digest,
            sources=self.sources,
            warnings=self.warnings,
            method=method,
        )


class ExportResult(Struct, frozen=True):
    """`export`: the output, and the nodes that gave the content."""

    path: str
    size: int
    seconds: float
    bytes_by_source: dict[str, int]
    """By the source's node id."""
    resumed_bytes: int
    digest: str
    sources: tuple[DownloadSource, ...] = ()
    """The same with names."""
    warnings: tuple[str, ...] = ()
    method: str = "copy"
    """`link`, `reflink` or `copy`: how the output was made of the node's own copy."""


class DeletedCopy(Struct, frozen=True):
    """A copy of a deleted task."""

    node: str
    name: str
    address: str
    dropped: bool
    """Whether the node confirmed the deletion in time."""
    cause: str = ""
    """Why it did not confirm."""


class DeleteResult(Struct, frozen=True):
    """`delete`: the nodes that confirmed the deletion, and the others."""

    confirmed: tuple[str, ...]
    pending: tuple[str, ...]
    """These nodes drop their copy when they hear of the deletion. Some can be offline."""
    record_copies: int
    copies: tuple[DeletedCopy, ...] = ()
    """The same nodes with names, addresses and causes."""


class LocalTask(Struct, frozen=True):
    """`ls`: one task held by this node."""

    cid: str
    tag: str
    task_id: str
    size: int
    pieces: int
    pieces_present: int
    complete: bool
    pinned: bool
    last_use: int
    expires_at: int | None


class NamedNode(Struct, frozen=True):
    """A node by id and name. The name is the id if this node does not know it."""

    node: str
    name: str


class DirectoryFile(Struct, frozen=True):
    """A file in a folder of the cache, or a link to one."""

    path: str
    size: int


class ClusterTask(Struct, frozen=True):
    """`ls --all`: one task of the cluster."""

    cid: str
    tag: str
    task_id: str
    size: int
    copies: int
    """How many alive nodes have all of it."""
    holders: tuple[NamedNode, ...]
    """Up to eight of these nodes."""
    created_at: int
    """When it was published."""
    publisher: NamedNode


class ClusterTasks(Struct, frozen=True):
    """`ls --all`: the tasks of the cluster, by cid and tag."""

    tasks: tuple[ClusterTask, ...]
    silent: tuple[NamedNode, ...]
    """Schedulers that did not answer. Tasks can be missing because of them."""
    next: tuple[str, str] | None = None
    """More tasks follow after this cid and tag."""


class TransferInfo(Struct, frozen=True):
    """A node that fetches a task now. Small tasks arrive so quickly that they are not listed."""

    cid: str
    tag: str
    size: int
    node: NamedNode
    sources: tuple[NamedNode, ...]
    """The nodes that were assigned as sources."""
    pieces_present: int
    pieces: int


class ClusterTransfers(Struct, frozen=True):
    """The transfers of the cluster. `silent`: see `ClusterTasks`."""

    transfers: tuple[TransferInfo, ...]
    silent: tuple[NamedNode, ...]


class ChangeEvent(Struct, frozen=True):
    """One change of a task, with the node that made it."""

    cid: str
    tag: str
    version: int
    at: int
    """In seconds since 1970."""
    node: NamedNode
    action: str
    """`published`, `replaced` or `deleted`."""
    digest: str
    """Of the new content. Empty: the task was deleted."""


class ClusterChanges(Struct, frozen=True):
    """The last changes in the cluster, the latest first. `silent`: see `ClusterTasks`."""

    changes: tuple[ChangeEvent, ...]
    silent: tuple[NamedNode, ...]


class GcResult(Struct, frozen=True):
    """`gc`: the removed tasks (with `dry_run`, tasks that would be removed), and how many tasks had
    to stay."""

    removed: tuple[str, ...]
    freed_bytes: int
    kept_last_copies: int
    dry_run: bool


class StoreLookup(Struct, frozen=True):
    """Which content the store has of some tasks. Task ids are in hex."""

    digests: dict[str, str]
    """The digest of each task of which the store has a complete copy."""
    quota_bytes: int
    deleted: tuple[str, ...] = ()
    """The other tasks whose record is known to be a tombstone."""


class VerifyResult(Struct, frozen=True):
    """`verify`: the tasks with bad pieces."""

    checked: int
    bad: dict[str, tuple[int, ...]]
    """By cid, for all tags together."""
    repaired: dict[str, tuple[int, ...]]
    rotten: tuple[CorruptTask, ...] = ()
    """The same by task."""
    unchecked: tuple[UncheckedTask, ...] = ()


class CorruptTask(Struct, frozen=True):
    """A task with bad pieces; `repaired`: it is whole again."""

    cid: str
    tag: str
    task_id: str
    bad: tuple[int, ...]
    repaired: bool
    lost: bool = False
    """No node can give a good copy of the bad pieces."""
    cause: str = ""
    """Why it is not repaired."""


class UncheckedTask(Struct, frozen=True):
    """A task that could not be verified, with the code and message of the error."""

    cid: str
    tag: str
    task_id: str
    code: str
    cause: str


class LimitsInfo(Struct, frozen=True):
    """`limits`: rates in bytes a second, None for no limit."""

    upload_rate: int | None
    download_rate: int | None
    task_upload_rate: int | None
    """The limit of each task that is not in `tasks`."""
    task_download_rate: int | None
    max_uploads: int
    uploads_running: int
    uploads_waiting: int
    tasks: tuple[TaskLimits, ...] = ()


class TaskLimits(Struct, frozen=True):
    """The limits of one task. Cid and tag are empty if it is not stored here."""

    task_id: str
    cid: str
    tag: str
    upload_rate: int | None
    download_rate: int | None


class MemberInfo(Struct, frozen=True):
    """One row of `members`."""

    id: str
    name: str
    address: str
    state: str
    roles: tuple[str, ...]
    incarnation: int
    protocol_min: int = 1
    protocol_max: int = 1
    zone: str = ""
    reachable: bool = True
    """Whether the member answers the probes of the cluster. False as soon as it is suspected."""
    invite: str = ""
    """The invite by which the member came, in hex."""


class ClockOffset(Struct, frozen=True):
    """How far another member's clock is ahead of this node's (negative: behind), with an error of
    up to `within_s`."""

    node: str
    name: str
    skew_s: float
    within_s: float


class JoinFailure(Struct, frozen=True):
    """Why a node cannot join its cluster: the code of an error, its message with the cause, and the
    next step."""

    code: str
    message: str
    hint: str


class ProbedNode(Struct, frozen=True):
    """A node that was asked whether it can be reached."""

    id: str
    name: str
    address: str
    failure: str
    """Why it gave no answer; empty if it did."""


class FailedExport(Struct, frozen=True):
    """The error of an export, at `at` (seconds since 1970)."""

    at: int
    code: str
    message: str
    hint: str


class TaskDiagnosis(Struct, frozen=True):
    """`doctor -i CID`: the schedulers with the record of a task, and the nodes with its content."""

    schedulers: tuple[ProbedNode, ...]
    holders: tuple[ProbedNode, ...]
    failed_export: FailedExport | None
    """The error of the last export at this node, if any."""


class Reachability(Struct, frozen=True):
    """Whether another member can reach this node."""

    node: str
    name: str
    failure: str
    """Why it cannot connect by TCP. Empty if it can."""
    datagrams: bool
    """Whether its UDP datagrams arrive."""
    on_request: bool = False
    """Whether it gets content all the same: a scheduler asks this node to dial the other one."""


class RingShare(Struct, frozen=True):
    """The fraction of the ring that a scheduler owns, 0 to 1."""

    id: str
    name: str
    share: float


class RingResult(Struct, frozen=True):
    """`ring`: the share of each scheduler. With a cid, also the replicas of its record."""

    epoch: str
    schedulers: tuple[RingShare, ...]
    owner: str | None = None
    replicas: tuple[str, ...] = ()


class NodeStatus(Struct, frozen=True):
    """`node status`."""

    id: str
    name: str
    version: str
    listen: str | None
    roles: tuple[str, ...]
    members_alive: int
    tasks: int
    store_bytes: int
    uptime_s: float
    pid: int
    metrics: dict[str, int] = field(default_factory=dict)
    records: int = 0
    """The number of records at this node."""
    low_limits: dict[str, int] = field(default_factory=dict)
    """The limits of the process that are too low, and that only root can raise. A negative
    `PRIORITY` is lower than the priority of other programs."""
    quota_bytes: int = 0
    """The limit on `store_bytes`."""


class DrainResult(Struct, frozen=True):
    """`node drain`: the number of tasks on this node, and what other nodes had to fetch of them."""

    tasks: int
    copied: int
    copied_bytes: int


class PushedCopy(Struct, frozen=True):
    """A node that should get a copy."""

    node: str
    name: str
    state: str
    """`complete`: the node has all of the content. `fetching`: the node fetches the content (only
    if nobody waits for the copies). `missing`: the node does not fetch the content."""
    cause: str = ""
    """Why the copy is missing."""


class PushResult(Struct, frozen=True):
    """`push`: the chosen nodes, by name."""

    cid: str
    tag: str
    size: int
    digest: str
    seconds: float
    copies: tuple[PushedCopy, ...]


class FollowedTask(Struct, frozen=True):
    """`follow`: a task whose newest content this node keeps."""

    cid: str
    tag: str
    state: str
    """`complete`: the newest content is here. `fetching`: it is on its way. `waiting`: the task has
    no content now. `missing`: this node cannot get the content, and tries again."""
    digest: str
    """Of the newest content. Empty: there is none."""
    cause: str = ""
    """Why it is missing."""


class UnreplicatedTask(Struct, frozen=True):
    """A task that only this node has."""

    cid: str
    tag: str
    size: int


class UnreplicatedTasks(Struct, frozen=True):
    """The tasks without a copy on any other live node, by cid and tag. `unchecked`: how many tasks
    were not checked for lack of time."""

    tasks: tuple[UnreplicatedTask, ...]
    unchecked: int


class Progress(Struct, frozen=True):
    """The progress of a running verb."""

    phase: str
    done_bytes: int
    total_bytes: int
    sources: dict[str, int] = field(default_factory=dict)
    waits_for: str = ""
    """The nodes that should give but do not, with the reasons. Empty while bytes come in."""


BatchItemResult = ImportResult | ExportResult | GossipcacheError
"""The result or error of one of many imports or exports."""


ProgressCallback = Callable[[Progress], None]
