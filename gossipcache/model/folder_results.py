"""The results of the commands on a folder, which has no id, digest or version of its own."""

from typing import Literal

from msgspec import Struct

from gossipcache.model.results import DownloadSource, FileChange, PushedCopy


class FolderStatResult(Struct, frozen=True):
    """The result of `stat` for a folder."""

    name: str
    tag: str
    size: int
    files: int
    """The number of its entries, without markers. An imported directory counts as one."""
    fewest_copies: int
    """The fewest complete, reachable copies that any of its files has."""
    unavailable: tuple[str, ...]
    """The names that have no reachable copy."""
    kind: Literal["folder"] = "folder"


class FolderCopyResult(Struct, frozen=True):
    """The result of `copy` and `move` for a folder, describing the destination."""

    name: str
    tag: str
    size: int
    files: int
    already_present: bool
    seconds: float
    copies: int
    """The fewest complete copies that any of its files has."""
    warnings: tuple[str, ...] = ()


class FolderExportResult(Struct, frozen=True):
    """The result of `export` for a folder. It adds up the `ExportResult` of each file."""

    path: str
    size: int
    seconds: float
    resumed_bytes: int
    sources: tuple[DownloadSource, ...]
    warnings: tuple[str, ...]
    method: str
    """`link` or `reflink` if any file was created that way, or else `copy`."""
    network_bytes: int
    wire_bytes: int
    added: int
    updated: int
    changes: tuple[FileChange, ...]
    deleted: Literal[0] = 0
    """The export of a folder deletes nothing."""


class FolderPushResult(Struct, frozen=True):
    """The result of `push` for a folder. A node that lacks any of its files is `missing`."""

    name: str
    tag: str
    size: int
    seconds: float
    copies: tuple[PushedCopy, ...]
    warnings: tuple[str, ...]
