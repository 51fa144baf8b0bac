"""The requests of all verbs: the same values in commands, the library, the control API and `Node`.

They are named tuples, since commands load them, and dataclasses take three times as long to load.
"""

from __future__ import annotations

from pathlib import PurePath
from typing import NamedTuple

MAX_BATCHED_FILE_BYTES = 2**20
"""Files up to this size can travel together with others."""
MAX_BATCH_ENTRIES = 250
"""So many of them travel together."""


class TaskQuery(NamedTuple):
    """Names a task, and optionally the content that is expected."""

    cid: str
    tag: str = ""
    digest: str | None = None
    """`sha256:…`, `blake3:…` or `tree:…`: only this content is accepted."""
    publisher: str | None = None
    """Node id in hex: only a manifest signed by this node is accepted."""


class ImportRequest(NamedTuple):
    """`import`. The content comes as an open file or a stream."""

    path: PurePath | None
    """What the user calls the source. None for a stream without a name."""
    cid: str | None = None
    tag: str = ""
    ttl_s: float | None = None
    copies: int = 1
    """How many nodes should have all of it, 1 to 1000. The import waits for these copies."""
    pin: bool = False
    link: bool = False
    """Whether the store may take a hard link to the file, or else a reflink, instead of a copy."""
    timeout_s: float | None = None
    follow_links: bool = False
    """Whether links in a folder are replaced by what they point to."""
    is_tree: bool = False
    """Whether the stream is a folder (`ingest_tree.tree_parts`)."""
    replace: bool = False
    """Whether this content takes the place of other content with the same name."""
    if_digest: str | None = None
    """Replace only content with this digest; "none": only if the name is free. Raises `Conflict`
    otherwise."""
    no_wait: bool = False
    """Whether to return before there are `copies` copies."""
    user: int | None = None
    """The id of the user who asks, if this user may change only what they have published
    themselves. None for the node's own user and for root."""
    executable: bool = False
    """Whether the file is a program."""
    times: bytes = b""
    """The modification times of its files, packed by `transfer.files.times`."""
    needed_by: tuple[bytes, ...] | None = None
    """As in `signed.manifest.Manifest`."""


class FetchRequest(NamedTuple):
    """Asks a node for the whole content of a task, as an open file."""

    task: TaskQuery
    local: bool = False
    """Whether to ask no other node."""
    link: bool = False
    """Whether the caller makes a hard link to the file."""
    umask: int = 0o077
    """The umask for this link."""
    timeout_s: float | None = None
    sync: bool = False
    """Whether to wait until the copy of the node is durable."""


class ExportRequest(NamedTuple):
    """`export` to a path. `path` is absolute; `umask` is that of the user who asks."""

    task: TaskQuery
    path: PurePath
    local: bool = False
    overwrite: bool = False
    link: bool = False
    umask: int = 0o077
    timeout_s: float | None = None
    sync: bool = False
    """Whether to return only when the output would survive a power cut."""
    requires_directory: bool = False
    """Whether the user wrote a slash behind the path. A file is then refused, as by `cp`."""
    times: bool = False
    """Whether files keep their modification times."""

    @property
    def fetch_request(self) -> FetchRequest:
        """The node's part of the export."""
        return FetchRequest(self.task, self.local, self.link, self.umask, self.timeout_s, self.sync)


class LimitsChange(NamedTuple):
    """`limits`: rates in bytes a second, 0 for no limit. What is None stays as it is."""

    upload_rate: int | None = None
    download_rate: int | None = None
    task_upload_rate: int | None = None
    task_download_rate: int | None = None
    max_uploads: int | None = None


class TaskLimitsChange(NamedTuple):
    """`limits -i CID`: the same for one task. `reset`: first, what holds for every task."""

    upload_rate: int | None = None
    download_rate: int | None = None
    reset: bool = False


class PushRequest(NamedTuple):
    """`push`: copies a task to chosen nodes."""

    task: TaskQuery
    to: tuple[str, ...]
    """Names, addresses or ids of nodes, beginnings of ids, `zone=ZONE`, or `all`."""
    no_wait: bool = False
    """Whether to return when the nodes have agreed to fetch the content."""
    timeout_s: float | None = None


class DeleteRequest(NamedTuple):
    """`delete`. `force` lets `local` drop the last complete copy of the cluster."""

    task: TaskQuery
    local: bool = False
    force: bool = False
    timeout_s: float = 10.0
    user: int | None = None
    """As in `ImportRequest`."""
