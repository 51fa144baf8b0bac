"""The request types shared by the CLI, the library, the control API and `Node`.

Each option of a file command is declared here, with its default.
"""

from __future__ import annotations

from pathlib import PurePath
from typing import Literal

from msgspec import Struct

from gossipcache.model.path_filter import ALL_PATHS, PathFilter

MAX_BATCHED_FILE_BYTES = 2**20
"""Larger files are imported and exported individually rather than in a batch."""
MAX_SMALL_IMPORT_BYTES = 64 * 1024
"""A single file of at most this size is sent in the request body, and appended to a pack."""
MAX_BATCH_ENTRIES = 250


Retention = Literal["cache", "indexed", "keep"]
"""How long content stays in the cluster, from weakest to strongest.

cache    It can be recreated, so even its last copy may be evicted. It should have a TTL too.
indexed  It stays while a task of kind "index" lists it.
keep     It stays until it is deleted or expires.
"""

Metadata = tuple[tuple[str, str], ...]
"""Pairs of a lowercase HTTP header name and its value, such as "content-type" and "etag"."""


class TaskQuery(Struct, frozen=True):
    """The name of a task, with optional constraints on its content."""

    cid: str
    tag: str = ""
    digest: str | None = None
    """Accept only content with this digest: `sha256:…`, `blake3:…` or `tree:…`."""
    publisher: str | None = None
    """Accept only a manifest signed by the node with this id, in hex."""
    version: int | None = None
    """Select the current or the previous content by its version in `history`."""
    blob_id: str | None = None
    """Continue an earlier read of this blob (in hex), even if the name has moved since."""
    consistent: bool = False
    """Raise `QuorumLost` or `TimedOut` rather than accept content that may be out of date."""


class ImportRequest(Struct, frozen=True):
    """A request to import content, which is sent separately as a descriptor or a stream."""

    path: PurePath | None
    """The path of the source as the caller sees it, or None for an anonymous stream."""
    cid: str | None = None
    tag: str = ""
    ttl_s: float | None = None
    copies: int | None = None
    """How many nodes should store a complete copy, from 1 to 1000.

    By default, a replacement inherits the number, and a new name gets one copy.
    """
    pin: bool = False
    link: bool = False
    """Whether the store may hard-link or reflink the file instead of copying it."""
    timeout_s: float | None = None
    follow_links: bool = False
    """Whether to import the targets of symlinks in a directory instead of the links."""
    is_tree: bool = False
    """Whether the stream encodes a directory; see `transfer.files.ingest_tree`."""
    replace: bool = False
    """Whether to replace different content that has the same name."""
    if_digest: str | None = None
    """Raise `Conflict` unless the current content has this digest ("none": the name is unused)."""
    no_wait: bool = False
    """Whether to return without waiting for `copies` copies."""
    executable: bool = False
    times: bytes = b""
    """The files' modification times, packed by `transfer.files.mtimes`."""
    if_version: int | None = None
    """Raise `Conflict` unless the current content has this version (its manifest's generation)."""
    metadata: Metadata = ()
    retention: Retention = "keep"
    indexed_size: int | None = None
    """If set, the content is an index document, and this is the total size of what it lists."""
    min_copies: int = 1
    """A lower bound on the default of `copies`."""


class CopyRequest(Struct, frozen=True):
    """A request to publish existing content under another name, without transferring it."""

    task: TaskQuery
    to_cid: str
    to_tag: str | None = None
    """By default, the tag of the source."""
    replace: bool = False
    move: bool = False
    """Whether to delete the source afterwards. The new name then inherits its TTL."""
    timeout_s: float | None = None
    metadata: Metadata | None = None
    """The metadata of the new name, by default that of the source."""
    if_digest: str | None = None
    if_version: int | None = None
    """For both, see `ImportRequest`."""

    @property
    def destination(self) -> TaskQuery:
        return TaskQuery(self.to_cid, self.task.tag if self.to_tag is None else self.to_tag)


class FetchRequest(Struct, frozen=True):
    """A request for the complete content of a task as an open file descriptor."""

    task: TaskQuery
    local: bool = False
    """Whether to use only this node's copy."""
    link: bool = False
    """Whether the caller intends to hard-link the file."""
    umask: int = 0o077
    """The umask to apply to that link."""
    timeout_s: float | None = None
    sync: bool = False
    """Whether to wait until the node's copy is flushed to disk."""
    path_filter: PathFilter = ALL_PATHS
    """Selects the files of a directory. Only their pieces are downloaded."""
    output_device: int | None = None
    """The `st_dev` of the destination, if the caller is able to move files there."""
    defer_verification: bool = False
    """Whether a cached file may be verified while the caller copies it, instead of beforehand."""


class ExportRequest(Struct, frozen=True):
    """A request to export a task to the absolute `path`, applying the caller's `umask`."""

    task: TaskQuery
    path: PurePath
    local: bool = False
    overwrite: bool = False
    link: bool = False
    umask: int = 0o077
    timeout_s: float | None = None
    sync: bool = False
    """Whether to flush the output to disk before returning."""
    requires_directory: bool = False
    """Whether the path had a trailing slash. Like `cp`, we then refuse to write a file there."""
    times: bool = False
    """Whether to restore the files' original modification times."""
    path_filter: PathFilter = ALL_PATHS
    delete: bool = False
    """Whether to delete the other files of an existing directory. This implies `overwrite`."""

    @property
    def fetch_request(self) -> FetchRequest:
        """The part of the export that the node performs."""
        return FetchRequest(
            self.task,
            self.local,
            self.link,
            self.umask,
            self.timeout_s,
            self.sync,
            self.path_filter,
        )


class LimitsChange(Struct, frozen=True):
    """A change to a node's limits.

    Rates are in bytes per second, and 0 means unlimited. None leaves a limit unchanged.
    """

    upload_rate: int | None = None
    download_rate: int | None = None
    max_uploads: int | None = None


class PushRequest(Struct, frozen=True):
    """A request to copy a task to selected nodes."""

    task: TaskQuery
    to: tuple[str, ...]
    """Node names, addresses, ids or id prefixes, `zone=ZONE`, or `all`."""
    no_wait: bool = False
    """Whether to return as soon as the nodes have agreed to download the content."""
    timeout_s: float | None = None


class DeleteRequest(Struct, frozen=True):
    """A request to delete a task. With `local`, `force` allows deleting even the last copy."""

    task: TaskQuery
    local: bool = False
    force: bool = False
    timeout_s: float = 10.0
    record_version: int | None = None
    """Raise `Conflict` unless the record is still at this version, which any renewal changes."""
