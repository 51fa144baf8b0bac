"""Puts the content of a task at a path: whole and at once, or not at all.

This runs in the process that asks for an export, with the rights of its user. A node has verified
the content before, and gives it as an open file.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import repeat
from pathlib import PurePath
from typing import TYPE_CHECKING, Literal

from gossipcache.errors import IntegrityError, NoSpace
from gossipcache.model.units import format_size
from gossipcache.system.filesystem import Disk, DiskFile, decode_path
from gossipcache.transfer.files.atomic_write import (
    Attributes,
    Kind,
    Output,
    OutputOptions,
    Parts,
    check_is_no_folder,
    is_folder,
)
from gossipcache.transfer.files.chunks import OnProgress, ignore_progress
from gossipcache.transfer.files.mtimes import unpack_times

if TYPE_CHECKING:
    from gossipcache.transfer.files.listing import Listing

STEP_BYTES = 64 * 2**20
"""Copied between two reports of progress."""
_NO_LINKS = frozenset(
    (errno.EXDEV, errno.EPERM, errno.EACCES, errno.EOPNOTSUPP, errno.EMLINK, errno.ENOENT,
     errno.ENOSYS, errno.EINVAL)
)  # fmt: skip
"""With these errors no hard link can be made. The output is then a copy."""

Method = Literal["link", "reflink", "copy"]
"""How an output came to its place."""


@dataclass(frozen=True, slots=True)
class OpenContent:
    """The whole content of a task in an open file."""

    file: DiskFile
    size: int
    listing_size: int = 0
    """Of a folder: the length of the listing, which comes before the files."""
    is_tree: bool = False
    is_own: bool = False
    """Whether the file is for this output only, so that a link to it costs nothing."""
    executable: bool = False
    """Of a file: whether it is a program."""
    times: bytes = b""
    """The modification times of the files, packed."""
    verified_mtime_ns: int | None = None
    """See `FetchResult`."""

    def mtimes_ns(self, options: OutputOptions, count: int) -> Iterator[int | None]:
        """The time for each of `count` files. None: the time of the export."""
        known = unpack_times(self.times, count) if options.times else []
        return iter(known) if known else repeat(None, count)


def check_unmodified(file: DiskFile, verified_mtime_ns: int | None) -> None:
    """Raise `IntegrityError` if `file` was written to since the node verified it."""
    if verified_mtime_ns is not None and file.stat().mtime_ns != verified_mtime_ns:
        raise IntegrityError(
            "cannot export the content: the cached file was modified during the export",
            "do not write to files that were imported or exported with --link, and try again",
        )


def place(
    disk: Disk,
    content: OpenContent,
    target: PurePath,
    options: OutputOptions,
    *,
    token: str,
    link: bool = False,
    progress: OnProgress = ignore_progress,
) -> Method:
    """Puts the content at `target`. With `link`: as a hard link if that is possible. Raises
    `Conflict`, `NoSpace`, `NotPermitted`, `UsageError`. `token` is a unique text."""
    try:
        if content.is_tree:
            _place_tree(disk, content, target, options, token=token, progress=progress)
            return "copy"
        return _place_file(disk, content, target, options, token, link, progress)
    except NoSpace as error:
        raise NoSpace(
            f"{format_size(content.size)} do not fit on the disk of {target.parent}",
            "free space there, or name an output on another disk",
        ) from error


def _place_file(
    disk: Disk,
    content: OpenContent,
    target: PurePath,
    options: OutputOptions,
    token: str,
    link: bool,
    progress: OnProgress,
) -> Method:
    check_is_no_folder(disk, target)
    with closing(Output(disk, target.parent, options, token=token)) as output:
        parts = (target.name,)
        output.claim([(parts, "file")])
        attributes = Attributes(content.executable, next(content.mtimes_ns(options, 1)))
        method = _fill(output, parts, content, attributes, link=link, progress=progress)
        check_unmodified(content.file, content.verified_mtime_ns)
        output.seal()
        output.put()
        return method


def _fill(
    output: Output,
    parts: Parts,
    content: OpenContent,
    attributes: Attributes,
    *,
    link: bool,
    progress: OnProgress,
) -> Method:
    if link or content.is_own:
        try:
            output.link(content.file, parts, attributes if content.is_own else None)
            return "link" if link else "copy"
        except OSError as error:
            if error.errno not in _NO_LINKS:
                raise
    if output.clone(content.file, parts, attributes):
        return "reflink"
    with closing(output.create(parts, attributes)) as file:
        file.truncate(content.size)
        copy(file, content.file, 0, content.size, progress)
    return "copy"


def copy(
    file: DiskFile,
    source: DiskFile,
    start: int,
    size: int,
    progress: OnProgress,
    *,
    move: bool = False,
) -> None:
    """Fills the new `file` with `size` bytes of `source` from `start` on. With `move` the source
    gives back their room."""
    for at in range(0, size, STEP_BYTES):
        count = min(STEP_BYTES, size - at)
        file.copy_from(source, start + at, count, at)
        if move:
            source.punch_hole(start + at, count)
        progress(start + at + count)


def _place_tree(
    disk: Disk,
    content: OpenContent,
    target: PurePath,
    options: OutputOptions,
    *,
    token: str,
    progress: OnProgress,
) -> None:
    """Writes a folder into the folder at `target`, links followed. Where there is none, the folder
    is new. Raises `Conflict` before anything is written."""
    # Imported here, since commands that export a single file start faster without this module.
    from gossipcache.transfer.files.listing import FileEntry, FolderEntry, LinkEntry, decode_listing

    listing = decode_listing(content.file.read_at(0, content.listing_size))
    entries = listing.entries
    mtimes_ns = content.mtimes_ns(options, sum(1 for _ in listing.files()))
    output, root = claimed_tree(disk, listing, target, options, token=token)

    def parts_of(path: bytes) -> Parts:
        return (*root, *decode_path(path).split("/"))

    with closing(output):
        output.make_folder(root)
        start = content.listing_size
        for entry in entries:
            if isinstance(entry, FolderEntry):
                output.make_folder(parts_of(entry.path))
            elif isinstance(entry, FileEntry):
                attributes = Attributes(entry.executable, next(mtimes_ns))
                with closing(output.create(parts_of(entry.path), attributes)) as file:
                    file.truncate(entry.size)
                    # A large folder needs its room only once.
                    copy(file, content.file, start, entry.size, progress, move=content.is_own)
                start += entry.size
        # Links come last, so that nothing is written through one.
        for entry in entries:
            if isinstance(entry, LinkEntry):
                output.symlink(decode_path(entry.target), parts_of(entry.path))
        check_unmodified(content.file, content.verified_mtime_ns)
        output.seal()
        output.put()


def claimed_tree(
    disk: Disk, listing: Listing, target: PurePath, options: OutputOptions, *, token: str
) -> tuple[Output, Parts]:
    """An output with a place for all that is in a folder, and where the folder stands in it. The
    caller closes the output. Raises `Conflict` with the names of all files that are in the way."""
    from gossipcache.transfer.files.listing import FileEntry, FolderEntry, LinkEntry

    kinds: dict[type, Kind] = {FileEntry: "file", FolderEntry: "directory", LinkEntry: "link"}
    folder, root = (target, ()) if is_folder(disk, target) else (target.parent, (target.name,))
    output = Output(disk, folder, options, token=token)
    try:
        claims = (
            ((*root, *decode_path(entry.path).split("/")), kinds[type(entry)])
            for entry in listing.entries
        )
        output.claim([(root, "directory"), *claims])
    except BaseException:
        output.close()
        raise
    return output, root


def output_beside(disk: Disk, target: PurePath, token: str) -> Output:
    """An empty output on the file system of `target`. Its `spare_file` can take content that the
    node's store has no room for."""
    folder = target if is_folder(disk, target) else target.parent
    return Output(disk, folder, OutputOptions(), token=token)
