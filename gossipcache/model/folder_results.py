"""The results of the commands on a folder, which has no id, digest or version of its own."""

from typing import Literal

from msgspec import Struct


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
