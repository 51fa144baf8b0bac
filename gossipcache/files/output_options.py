"""What the user and the content ask of an output."""

from collections.abc import Callable
from dataclasses import dataclass

from gossipcache.model.path_filter import ALL_PATHS, PathFilter
lazy from gossipcache.model.results import FetchResult
lazy from gossipcache.protocol.listing import FileEntry
lazy from gossipcache.requests import ExportRequest


@dataclass(frozen=True, slots=True)
class OutputOptions:
    """User options that control how an output is written."""

    umask: int = 0o077
    overwrite: bool = False
    """Replace existing files and symlinks."""
    sync: bool = False
    """Make the output durable before returning."""
    delete: bool = False
    """Delete the entries of an existing directory that are not part of the content."""
    path_filter: PathFilter = ALL_PATHS
    """Selects the entries that `delete` applies to."""
    dry_run: bool = False
    """Only find out what would change."""
    has_named_roots: bool = False
    """Whether each top-level entry is an output of its own, so that the others are not ours."""
    may_have_links: bool = False
    """Whether a read-only file with several names may be a cached one, and so have its time."""
    may_make_room: bool = False
    """Whether the caller deals with a full disk before it stages anything."""
    check_output: Callable[[], None] = lambda: None
    """Raises `DirectoryMoved` if the path no longer leads to what the user meant to update."""
    before_commit: Callable[[], None] = lambda: None
    """Called when everything is staged, and nothing is in place yet."""

    @classmethod
    def from_request(
        cls,
        request: ExportRequest,
        check_output: Callable[[], None] = lambda: None,
        before_commit: Callable[[], None] = lambda: None,
    ) -> OutputOptions:
        return cls(
            umask=request.umask,
            overwrite=request.overwrite or request.delete or request.dry_run,
            sync=request.sync,
            delete=request.delete,
            path_filter=request.path_filter,
            dry_run=request.dry_run,
            may_have_links=True,
            check_output=check_output,
            before_commit=before_commit,
        )


@dataclass(frozen=True, slots=True)
class FileAttributes:
    """The metadata to apply to a new file."""

    executable: bool = False
    mtime_ns: int | None = None
    """The modification time in nanoseconds since the epoch, or None for the current time."""
    private: bool = False
    denied_bits: int = 0

    @classmethod
    def from_entry(cls, entry: FileEntry | FetchResult) -> FileAttributes:
        return cls(
            executable=entry.executable,
            mtime_ns=entry.mtime_ns,
            private=entry.private,
            denied_bits=entry.denied_bits,
        )


DEFAULT_ATTRIBUTES = FileAttributes()
