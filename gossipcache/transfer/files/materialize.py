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
    EntryKind,
    FileAttributes,
    OutputOptions,
    PathParts,
    StagedOutput,
    check_not_directory,
    is_directory,
)
from gossipcache.transfer.files.chunks import OnBytesDone, ignore_progress
from gossipcache.transfer.files.mtimes import unpack_mtimes

if TYPE_CHECKING:
    from gossipcache.transfer.files.listing import Listing

COPY_STEP_BYTES = 64 * 2**20
"""Copied between two reports of progress."""
_LINK_UNSUPPORTED_ERRNOS = frozenset(
    (errno.EXDEV, errno.EPERM, errno.EACCES, errno.EOPNOTSUPP, errno.EMLINK, errno.ENOENT,
     errno.ENOSYS, errno.EINVAL)
)  # fmt: skip
"""With these errors no hard link can be made. The output is then a copy."""

CopyMethod = Literal["link", "reflink", "copy"]
"""How an output came to its place."""


@dataclass(frozen=True, slots=True)
class ContentFile:
    """The whole content of a task in an open file."""

    file: DiskFile
    size: int
    listing_size: int = 0
    """Of a folder: the length of the listing, which comes before the files."""
    is_tree: bool = False
    is_temporary: bool = False
    """Whether the file is for this output only, so that a link to it costs nothing."""
    executable: bool = False
    """Of a file: whether it is a program."""
    times: bytes = b""
    """The modification times of the files, packed."""
    verified_mtime_ns: int | None = None
    """See `FetchResult`."""

    def mtimes_ns(self, options: OutputOptions, count: int) -> Iterator[int | None]:
        """The time for each of `count` files. None: the time of the export."""
        known = unpack_mtimes(self.times, count) if options.times else []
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
    content: ContentFile,
    target: PurePath,
    options: OutputOptions,
    *,
    token: str,
    link: bool = False,
    progress: OnBytesDone = ignore_progress,
) -> CopyMethod:
    """Puts the content at `target`. With `link`: as a hard link if that is possible. Raises
    `Conflict`, `NoSpace`, `NotPermitted`, `UsageError`. `token` is a unique text."""
    try:
        if content.is_tree:
            _materialize_tree(disk, content, target, options, token=token, progress=progress)
            return "copy"
        return _materialize_file(disk, content, target, options, token, link, progress)
    except NoSpace as error:
        raise NoSpace(
            f"{format_size(content.size)} do not fit on the disk of {target.parent}",
            "free space there, or name an output on another disk",
        ) from error


def _materialize_file(
    disk: Disk,
    content: ContentFile,
    target: PurePath,
    options: OutputOptions,
    token: str,
    link: bool,
    progress: OnBytesDone,
) -> CopyMethod:
    check_not_directory(disk, target)
    with closing(StagedOutput(disk, target.parent, options, token=token)) as output:
        parts = (target.name,)
        output.reserve([(parts, "file")])
        attributes = FileAttributes(content.executable, next(content.mtimes_ns(options, 1)))
        method = _stage_file(output, parts, content, attributes, link=link, progress=progress)
        check_unmodified(content.file, content.verified_mtime_ns)
        output.apply_metadata()
        output.commit()
        return method


def _stage_file(
    output: StagedOutput,
    parts: PathParts,
    content: ContentFile,
    attributes: FileAttributes,
    *,
    link: bool,
    progress: OnBytesDone,
) -> CopyMethod:
    if link or content.is_temporary:
        try:
            output.link(content.file, parts, attributes if content.is_temporary else None)
            return "link" if link else "copy"
        except OSError as error:
            if error.errno not in _LINK_UNSUPPORTED_ERRNOS:
                raise
    if output.clone(content.file, parts, attributes):
        return "reflink"
    with closing(output.create(parts, attributes)) as file:
        file.truncate(content.size)
        copy_range(file, content.file, 0, content.size, progress)
    return "copy"


def copy_range(
    file: DiskFile,
    source: DiskFile,
    start: int,
    size: int,
    progress: OnBytesDone,
    *,
    move: bool = False,
) -> None:
    """Fills the new `file` with `size` bytes of `source` from `start` on. With `move` the source
    gives back their room."""
    for at in range(0, size, COPY_STEP_BYTES):
        count = min(COPY_STEP_BYTES, size - at)
        file.copy_from(source, start + at, count, at)
        if move:
            source.punch_hole(start + at, count)
        progress(start + at + count)


def _materialize_tree(
    disk: Disk,
    content: ContentFile,
    target: PurePath,
    options: OutputOptions,
    *,
    token: str,
    progress: OnBytesDone,
) -> None:
    """Writes a folder into the folder at `target`, links followed. Where there is none, the folder
    is new. Raises `Conflict` before anything is written."""
    # Imported here, since commands that export a single file start faster without this module.
    from gossipcache.transfer.files.listing import (
        DirectoryEntry,
        FileEntry,
        SymlinkEntry,
        decode_listing,
    )

    listing = decode_listing(content.file.read_at(0, content.listing_size))
    entries = listing.entries
    mtimes_ns = content.mtimes_ns(options, sum(1 for _ in listing.files()))
    output, root = reserve_tree(disk, listing, target, options, token=token)

    def parts_of(path: bytes) -> PathParts:
        return (*root, *decode_path(path).split("/"))

    with closing(output):
        output.mkdir(root)
        start = content.listing_size
        for entry in entries:
            if isinstance(entry, DirectoryEntry):
                output.mkdir(parts_of(entry.path))
            elif isinstance(entry, FileEntry):
                attributes = FileAttributes(entry.executable, next(mtimes_ns))
                with closing(output.create(parts_of(entry.path), attributes)) as file:
                    file.truncate(entry.size)
                    # A large folder needs its room only once.
                    copy_range(
                        file, content.file, start, entry.size, progress, move=content.is_temporary
                    )
                start += entry.size
        # Links come last, so that nothing is written through one.
        for entry in entries:
            if isinstance(entry, SymlinkEntry):
                output.symlink(decode_path(entry.target), parts_of(entry.path))
        check_unmodified(content.file, content.verified_mtime_ns)
        output.apply_metadata()
        output.commit()


def reserve_tree(
    disk: Disk, listing: Listing, target: PurePath, options: OutputOptions, *, token: str
) -> tuple[StagedOutput, PathParts]:
    """An output with a place for all that is in a folder, and where the folder stands in it. The
    caller closes the output. Raises `Conflict` with the names of all files that are in the way."""
    from gossipcache.transfer.files.listing import DirectoryEntry, FileEntry, SymlinkEntry

    kinds: dict[type, EntryKind] = {
        FileEntry: "file",
        DirectoryEntry: "directory",
        SymlinkEntry: "link",
    }
    directory, root = (
        (target, ()) if is_directory(disk, target) else (target.parent, (target.name,))
    )
    output = StagedOutput(disk, directory, options, token=token)
    try:
        claims = (
            ((*root, *decode_path(entry.path).split("/")), kinds[type(entry)])
            for entry in listing.entries
        )
        output.reserve([(root, "directory"), *claims])
    except BaseException:
        output.close()
        raise
    return output, root


def open_scratch_output(disk: Disk, target: PurePath, token: str) -> StagedOutput:
    """An empty output on the file system of `target`. Its `spare_file` can take content that the
    node's store has no room for."""
    directory = target if is_directory(disk, target) else target.parent
    return StagedOutput(disk, directory, OutputOptions(), token=token)
