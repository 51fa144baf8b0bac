"""Writes an output: whole and verified at its place, or not at all.

Each output is first written into a hidden folder. The hidden folder stands inside the folder that
gets the output. So both are on one file system and have one group, and a rename is enough to put
the output in its place. Nobody else may use the hidden folder, and all names are looked up in open
folders. So a user who may write to the same folder cannot direct a write to another place.

An output survives the death of any process. With the option `sync` it also survives a power cut.
Without it, a file that replaces another one is still synced first, so that one of the two survives.
If a killed process leaves its staging directory behind, a later export beside it removes it.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import PurePath
from typing import Literal
from zlib import crc32

from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    NotPermitted,
    UsageError,
)
from gossipcache.requests import ExportRequest
from gossipcache.system.filesystem import DirHandle, Disk, DiskFile, FileId, FileStat
from gossipcache.transfer.files.chunks import CHUNK_BYTES, read_chunks

_STAGING_DIR_PREFIX = ".gossipcache-"
_STAGING_DIR_SUFFIX = ".part"
_STAGED_ENTRY_PREFIX = "staged-"
_STALE_AGE_NS = 86400 * 10**9
_ALWAYS_SCAN_DIR_BYTES = 64 * 1024
"""Exports always look for stale files in folders up to this size (st_size), which have some
thousand files."""
_EXCHANGE_UNSUPPORTED_ERRNOS = frozenset((errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP))
_PERMISSION_ERRNOS = frozenset((errno.EACCES, errno.EPERM, errno.EROFS))
_MAX_OPEN_DIRS = 32
_MAX_NAMES_IN_ERROR = 20
_BULK_SYNC_THRESHOLD = 32

PathParts = tuple[str, ...]
"""The names on the way from the output's folder to a file or folder in it."""
EntryKind = Literal["file", "directory", "link"]


@dataclass(frozen=True, slots=True)
class OutputOptions:
    """The user's options for an output."""

    umask: int = 0o077
    overwrite: bool = False
    """Files and links of the same name are replaced."""
    sync: bool = False
    """The output is durable when the export ends."""
    times: bool = False
    """Files keep their modification times."""

    @classmethod
    def from_request(cls, request: ExportRequest) -> OutputOptions:
        """What `request` asks for."""
        return cls(request.umask, request.overwrite, request.sync, request.times)


@dataclass(frozen=True, slots=True)
class FileAttributes:
    """The mode and time of a new file."""

    executable: bool = False
    mtime_ns: int | None = None
    """When it was changed last, in nanoseconds since 1970. None: now."""


DEFAULT_ATTRIBUTES = FileAttributes()


def staging_dir_name(token: str) -> str:
    """The name of the hidden folders of an output with this `token`."""
    return f"{_STAGING_DIR_PREFIX}{token}{_STAGING_DIR_SUFFIX}"


def is_staging_dir_name(name: str) -> bool:
    """Whether `staging_dir_name` gives such names."""
    return name.startswith(_STAGING_DIR_PREFIX) and name.endswith(_STAGING_DIR_SUFFIX)


def _remove_stale_staging_dirs(directory: DirHandle, now_ns: int, token: str) -> None:
    """Removes the hidden folders of processes that were killed a day ago or earlier.

    A large folder takes long to list. So only some exports look through it, which their random
    `token` decides.

    Another user could give such a name to a folder, a file or a link. So a folder stays if it has
    another owner or other content, and what cannot be opened or removed holds up nothing.
    """
    stamp = directory.stat()
    if stamp is not None and crc32(token.encode()) % (stamp.size // _ALWAYS_SCAN_DIR_BYTES + 1):
        return
    names: list[str] = []
    with suppress(OSError):  # Some folders can be written to, but not listed.
        names = directory.list_names()
    for name in filter(is_staging_dir_name, names):
        with suppress(OSError, GossipcacheError):
            with closing(directory.open_dir(name)) as staging:
                inside = staging.list_names()
                stats = [staging.stat(), *map(staging.stat, inside)]
                if not staging.is_owned_by_user() or not all(
                    inner.startswith(_STAGED_ENTRY_PREFIX) for inner in inside
                ):
                    continue
                if any(stamp and now_ns - stamp.mtime_ns < _STALE_AGE_NS for stamp in stats):
                    continue
                staging.clear()
            directory.remove(name)


class StagedOutput:
    """Files and folders that an export puts into one folder. All else in the folder stays."""

    def __init__(
        self,
        disk: Disk,
        directory: PurePath,
        options: OutputOptions,
        *,
        token: str,
    ) -> None:
        """`token` is a unique text. Always call `close`, which removes unfinished files.

        Raises `UsageError` if there is no such folder.
        """
        self._disk = disk
        self._path = directory
        self._options = options
        self._dirs = _DirHandleCache(_open_output_dir(disk, directory), directory)
        self._staging_name = staging_dir_name(token)
        self._staging_dirs: dict[PathParts, None] = {}
        """The hidden folders."""
        self._existing_dirs: dict[PathParts, None] = {(): None}
        """The folders of the output that existed before."""
        self._staged_names: dict[PathParts, str] = {}
        """For each part of the output, its highest new or replaced path, with its hidden name."""
        self._replacing: list[PathParts] = []
        """The claims of existing files, until the first `put`."""
        self._created: dict[PathParts, EntryKind] = {}
        """All files, links and folders that were made. Each folder comes before its content."""
        self._pending_modes: dict[PathParts, int] = {}
        """The modes that are still to be set."""
        self._pending_mtimes: dict[PathParts, int] = {}
        """The modification times that are still to be set, in nanoseconds since 1970."""

    def reserve(self, entries: Iterable[tuple[PathParts, EntryKind]]) -> None:
        """Finds a place for each entry. A folder comes before its content, or is left out. Raises
        `Conflict` with the names of all files that are in the way."""
        new: dict[PathParts, None] = {}
        existing: dict[PathParts, None] = {}
        conflicts: dict[PathParts, str] = {}
        for parts, kind in entries:
            self._classify_path(parts, kind, new, existing, conflicts)
        if conflicts:
            raise self._type_conflict_error(conflicts)
        if existing and not self._options.overwrite:
            raise self._exists_error(list(existing))
        staging = dict.fromkeys((*parts[:-1], self._staging_name) for parts in (*new, *existing))
        self._create_staging_dirs([parts for parts in staging if parts not in self._staging_dirs])
        for parts in (*new, *existing):
            self._staged_names[parts] = f"{_STAGED_ENTRY_PREFIX}{len(self._staged_names)}"
        self._replacing += existing

    def _classify_path(
        self,
        parts: PathParts,
        kind: EntryKind,
        new: dict[PathParts, None],
        existing: dict[PathParts, None],
        conflicts: dict[PathParts, str],
    ) -> None:
        """Adds the highest part of the path that does not exist as a folder to `new`, `existing` or
        `unfit`."""
        for length in range(1, len(parts) + 1):
            path = parts[:length]
            if path in self._existing_dirs:
                continue
            if path in self._staged_names or path in new or path in existing or path in conflicts:
                return
            found = self._dirs.open(path[:-1]).stat(path[-1] or ".")
            needs_directory = length < len(parts) or kind == "directory"
            if found is None:
                new[path] = None
            elif found.kind == "directory" and needs_directory:
                self._existing_dirs[path] = None
                continue
            elif needs_directory:
                conflicts[path] = "is a link" if found.kind == "link" else "is not a folder"
            elif found.kind == "directory":
                conflicts[path] = "is a folder"
            elif found.kind == "other":
                conflicts[path] = "is not a file"
            else:
                existing[path] = None
            return

    def _create_staging_dirs(self, staging: list[PathParts]) -> None:
        for parts in staging:
            self._staging_dirs[parts] = None
            try:
                stamp = self._dirs.mkdir(parts).stat()
                if len(parts) == 1 and stamp is not None:
                    _remove_stale_staging_dirs(
                        self._dirs.open(()), stamp.mtime_ns, self._staging_name
                    )
            except OSError as error:
                if error.errno not in _PERMISSION_ERRNOS:
                    raise
                directory = self._path.joinpath(*parts[:-1])
                raise NotPermitted(
                    f"{directory} cannot be written to ({error.strerror})",
                    "check the owner and mode of this folder, or name another output",
                ) from error

    def create(self, parts: PathParts, attributes: FileAttributes = DEFAULT_ATTRIBUTES) -> DiskFile:
        """Makes a file of the output. The caller writes and closes it. `seal` then sets its mode
        and modification time."""
        directory, name = self._prepare_parent(parts)
        file = directory.open(name, "create")
        self._record_file(parts, attributes)
        return file

    def clone(self, source: DiskFile, parts: PathParts, attributes: FileAttributes) -> bool:
        """Makes a file of the output as a clone (reflink) of `source`. Returns False, and makes no
        file, if the file system cannot do that."""
        directory, name = self._prepare_parent(parts)
        if not directory.clone(source, name):
            return False
        self._record_file(parts, attributes)
        return True

    def link(
        self, existing: DiskFile, parts: PathParts, attributes: FileAttributes | None = None
    ) -> None:
        """Makes a file of the output as a hard link. Without `attributes`, mode and time stay.
        Raises `OSError` across file systems."""
        directory, name = self._prepare_parent(parts)
        directory.link(existing, name)
        self._created[parts] = "file"
        if attributes is not None:
            self._record_file(parts, attributes)

    def _record_file(self, parts: PathParts, attributes: FileAttributes) -> None:
        self._created[parts] = "file"
        self._pending_modes[parts] = 0o777 if attributes.executable else 0o666
        if attributes.mtime_ns is not None:
            self._pending_mtimes[parts] = attributes.mtime_ns

    def create_scratch_file(self) -> DiskFile:
        """A file on the same file system, which `close` removes."""
        staging = (self._staging_name,)
        if staging not in self._staging_dirs:
            self._create_staging_dirs([staging])
        return self._dirs.open(staging).open(f"{_STAGED_ENTRY_PREFIX}spare", "create")

    def symlink(self, target: str, parts: PathParts) -> None:
        """Makes a symbolic link of the output. Raises `NotPermitted`."""
        directory, name = self._prepare_parent(parts)
        try:
            directory.symlink(target, name)
        except PermissionError as error:  # The hidden folder is this user's own.
            raise NotPermitted(
                f"{self._path.joinpath(*parts)} is a link, and this disk has no symbolic links",
                "import the folder again with --follow-links, or name an output on another disk",
            ) from error
        self._created[parts] = "link"

    def mkdir(self, parts: PathParts) -> None:
        """Makes a folder of the output, unless it exists."""
        if parts not in self._existing_dirs and parts not in self._created:
            directory, name = self._prepare_parent(parts)
            directory.make_dir(name).close()
            self._created[parts] = "directory"
            self._pending_modes[parts] = 0o777

    def _prepare_parent(self, parts: PathParts) -> tuple[DirHandle, str]:
        """The folder in which this part of the output is written, and its name there."""
        ancestor, missing = parts[:-1], []
        while ancestor not in self._existing_dirs and ancestor not in self._created:
            missing.append(ancestor)
            ancestor = ancestor[:-1]
        for directory in reversed(missing):
            self.mkdir(directory)
        staged = self._staged_parts(parts)
        return self._dirs.open(staged[:-1]), staged[-1]

    def _staged_parts(self, parts: PathParts) -> PathParts:
        """Where this part of the output is written before it is put."""
        length = next(n for n in range(1, len(parts) + 1) if parts[:n] in self._staged_names)
        name = self._staged_names[parts[:length]]
        return (*parts[: length - 1], self._staging_name, name, *parts[length:])

    def staged_path(self, parts: PathParts) -> PurePath:
        """The path of this part of the output before it is put."""
        return self._path.joinpath(*self._staged_parts(parts))

    def apply_metadata(self) -> None:
        """Sets the modes and times of all that was made. With the option `sync`, makes the content
        durable first."""
        # The content of a folder comes first: the umask may forbid this user to use the folder.
        pending = [(self._staged_parts(parts), parts) for parts in reversed(self._pending_modes)]
        if self._options.sync:
            self._bulk_sync(self._created)
            for parts, kind in reversed(self._created.items()):
                _sync_entry(self._dirs, self._staged_parts(parts), kind)
            for staging in self._staging_dirs:
                self._dirs.open(staging).sync()
        for staged, parts in pending:
            directory = self._dirs.open(staged[:-1])
            if parts in self._pending_mtimes:
                directory.set_mtime(staged[-1], self._pending_mtimes.pop(parts))
            mode = directory.creation_mode(self._pending_modes.pop(parts), self._options.umask)
            directory.set_mode(staged[-1], mode)

    def _bulk_sync(self, entries: Collection[PathParts]) -> None:
        """Write many staged files to disk together, so that syncing each of them is quick."""
        if len(entries) > _BULK_SYNC_THRESHOLD:
            files = [
                self.staged_path(parts) for parts in entries if self._created.get(parts) == "file"
            ]
            with suppress(OSError):  # The sync of each file reports its error.
                self._disk.sync_all(files)

    def commit(self, paths: Iterable[PathParts] | None = None) -> None:
        """Gives what was sealed its place: all of it, or only these claims. If the user asked for
        that, the names are durable on return.

        Raises `Conflict` if something else has come to a place since the claim, and `OSError`. What
        was put before is then taken back.
        """
        targets = list(self._staged_names if paths is None else paths)
        self._bulk_sync(self._replacing)
        self._replacing = []
        transaction = _RenameTransaction(self._dirs, self._path, self._options)
        try:
            for parts in targets:
                transaction.move(self._staged_parts(parts), parts)
            if self._options.sync:
                for directory in dict.fromkeys(parts[:-1] for parts in targets):
                    self._dirs.open(directory).sync()
            transaction.overwrite_mount_points()
        except BaseException:
            transaction.roll_back(self._created)
            raise

    def close(self) -> None:
        """Removes the hidden folders, with everything that was not put or that was replaced."""
        for staging in self._staging_dirs:
            # A later export removes what stays.
            with suppress(OSError, GossipcacheError):
                self._dirs.open(staging).clear()
                self._dirs.open(staging[:-1]).remove(staging[-1])
        self._dirs.close()

    def _exists_error(self, existing: list[PathParts]) -> Conflict:
        if len(existing) == 1:
            return file_exists_error(self._path.joinpath(*existing[0]))
        names = _format_names("/".join(parts) for parts in existing)
        return Conflict(
            f"{len(existing)} files exist in {self._path}: {names}",
            "add --overwrite to replace these files and keep all others, or name another output",
        )

    def _type_conflict_error(self, conflicts: dict[PathParts, str]) -> Conflict:
        names = _format_names(
            f"{self._path.joinpath(*parts)} {why}" for parts, why in conflicts.items()
        )
        return Conflict(names, "move it away, or name another output")


class _RenameTransaction:
    """Moves of staged files and folders to their places, which can be taken back."""

    def __init__(self, dirs: _DirHandleCache, path: PurePath, options: OutputOptions) -> None:
        self._dirs = dirs
        self._path = path
        self._options = options
        self._our_inodes: dict[PathParts, int] = {}
        """The inode number of each file or folder that was put."""
        self._new: dict[PathParts, None] = {}
        self._exchanged: list[tuple[PathParts, PathParts]] = []
        self._mounted: list[tuple[PathParts, PathParts]] = []

    def move(self, staged: PathParts, target: PathParts) -> None:
        """Moves what is `staged` to its place. Raises `Conflict`."""
        source, directory = self._dirs.open(staged[:-1]), self._dirs.open(target[:-1])
        ours = source.stat(staged[-1])
        if ours is None:
            raise Conflict(f"something removed {self._path.joinpath(*staged)}", "run it again")
        self._our_inodes[target] = ours.inode
        with suppress(FileExistsError):
            source.rename(staged[-1], directory, target[-1], "new")
            self._new[target] = None
            return
        theirs = directory.stat(target[-1])
        if theirs is None:  # It went just now.
            self.move(staged, target)
        elif ours.kind == theirs.kind == "directory":
            # Another export has made this folder since the claim: both put their files in it.
            for name in self._dirs.open(staged).list_names():
                self.move((*staged, name), (*target, name))
        elif not self._options.overwrite or not _is_replaceable(ours, theirs):
            raise file_exists_error(self._path.joinpath(*target))
        else:
            # Otherwise a power cut could keep the rename and lose the data: both files are gone.
            _sync_entry(self._dirs, staged, ours.kind)
            self._replace(staged, target)

    def _replace(self, staged: PathParts, target: PathParts) -> None:
        source, directory = self._dirs.open(staged[:-1]), self._dirs.open(target[:-1])
        try:
            source.rename(staged[-1], directory, target[-1], "exchange")
        except OSError as error:
            if error.errno == errno.EBUSY:
                self._mounted.append((staged, target))
            elif error.errno in _EXCHANGE_UNSUPPORTED_ERRNOS:
                source.rename(staged[-1], directory, target[-1], "replace")
            else:
                raise
            return
        self._exchanged.append((staged, target))
        replaced = source.stat(staged[-1])
        if replaced is not None and replaced.kind in ("directory", "other"):
            raise file_exists_error(self._path.joinpath(*target))

    def overwrite_mount_points(self) -> None:
        """Writes into the files that are mount points, since no other file can take their place.
        This comes last: it cannot be taken back."""
        for staged, target in self._mounted:
            with (
                closing(self._dirs.open(staged[:-1]).open(staged[-1], "read")) as content,
                closing(self._dirs.open(target[:-1]).open(target[-1], "write")) as file,
            ):
                overwrite_in_place(content, file, sync=self._options.sync)

    def roll_back(self, created: Iterable[PathParts]) -> None:
        """Restores the replaced files, as far as possible."""
        for staged, target in reversed(self._exchanged):
            with suppress(OSError, GossipcacheError):
                source, directory = self._dirs.open(staged[:-1]), self._dirs.open(target[:-1])
                if self._is_ours(directory, target):
                    source.rename(staged[-1], directory, target[-1], "exchange")
        # One by one: other programs may have put files into the new folders.
        for parts in reversed(list(created)):
            if any(parts[:length] in self._new for length in range(1, len(parts) + 1)):
                with suppress(OSError, GossipcacheError):
                    directory = self._dirs.open(parts[:-1])
                    if self._is_ours(directory, parts):
                        directory.remove(parts[-1])

    def _is_ours(self, directory: DirHandle, target: PathParts) -> bool:
        """Whether the file at `target` is still the one that this export has written."""
        stamp = directory.stat(target[-1])
        return stamp is not None and self._our_inodes.get(target, stamp.inode) == stamp.inode


def _sync_entry(dirs: _DirHandleCache, staged: PathParts, kind: str) -> None:
    """Make a staged file or directory durable. A symlink is durable with its name."""
    if kind == "directory":
        dirs.open(staged).sync()
    elif kind == "file":
        with closing(dirs.open(staged[:-1]).open(staged[-1], "read")) as file:
            file.sync()


def check_not_directory(disk: Disk, target: PurePath) -> None:
    """Raises `Conflict` if a folder stands where a file is to be written."""
    if not is_directory(disk, target):
        return
    raise Conflict(
        f"{target} is a folder, and the task is a file",
        f"name the file in the folder: -O {target / 'NAME'}",
    )


def is_directory(disk: Disk, path: PurePath) -> bool:
    """Whether `path` leads to a folder; links are followed."""
    try:
        disk.open_dir(path).close()
    except OSError:
        return False
    return True


class _DirHandleCache:
    """The folders below an open one. Each is opened by its name in the one above, without links.

    Raises `Conflict` where another folder stands than before, `OSError`.
    """

    def __init__(self, root: DirHandle, path: PurePath) -> None:
        self._root = root
        self._path = path
        self._open: dict[PathParts, DirHandle] = {}
        """The last used ones, in order of use."""
        self._seen: dict[PathParts, tuple[FileId, int]] = {}
        """Which folder was there, and its owner: a new folder can reuse a removed one's number."""

    def open(self, parts: PathParts) -> DirHandle:
        """An open folder. It is closed when 32 others were opened."""
        length = len(parts)
        while length and parts[:length] not in self._open:
            length -= 1
        directory = self._root
        if length:
            directory = self._open[parts[:length]] = self._open.pop(parts[:length])
        for end in range(length + 1, len(parts) + 1):
            inner = directory.open_dir(parts[end - 1])
            if end > length + 1:
                directory.close()
            directory = self._verify_identity(parts[:end], inner)
        return self._add_to_cache(parts, directory) if length < len(parts) else directory

    def mkdir(self, parts: PathParts) -> DirHandle:
        """Makes and opens a folder."""
        directory = self.open(parts[:-1]).make_dir(parts[-1])
        return self._add_to_cache(parts, self._verify_identity(parts, directory))

    def _verify_identity(self, parts: PathParts, directory: DirHandle) -> DirHandle:
        stamp = directory.stat()
        found = ((0, 0), 0) if stamp is None else (stamp.file_id, stamp.owner)
        if self._seen.setdefault(parts, found) != found:
            directory.close()
            path = self._path.joinpath(*parts)
            raise Conflict(f"another folder was put at {path} during the export", "run it again")
        return directory

    def _add_to_cache(self, parts: PathParts, directory: DirHandle) -> DirHandle:
        if len(self._open) == _MAX_OPEN_DIRS:
            self._open.pop(next(iter(self._open))).close()
        self._open[parts] = directory
        return directory

    def close(self) -> None:
        """Releases all folders."""
        for directory in (*self._open.values(), self._root):
            directory.close()
        self._open.clear()


def overwrite_in_place(content: DiskFile, file: DiskFile, *, sync: bool) -> None:
    """Replaces the bytes of `file` by those of `content`. Raises `NoSpace` before any change."""
    size, offset = content.size(), 0
    file.allocate(max(size, file.size()))
    for chunk in read_chunks(content, 0, size, memoryview(bytearray(CHUNK_BYTES))):
        file.write_at(offset, chunk)
        offset += len(chunk)
    file.truncate(size)
    if sync:
        file.sync()


def file_exists_error(target: PurePath) -> Conflict:
    """The error for an output whose place is taken."""
    return Conflict(
        f"{target} exists", "add --overwrite to replace this file, or name another output"
    )


def _open_output_dir(disk: Disk, path: PurePath) -> DirHandle:
    try:
        return disk.open_dir(path)
    except FileNotFoundError as error:
        raise UsageError(f"the folder {path} does not exist", "make it first") from error
    except NotADirectoryError as error:
        raise UsageError(f"{path} is not a folder", "name another output") from error


def _is_replaceable(ours: FileStat, theirs: FileStat) -> bool:
    kinds = ("file", "link")
    return ours.kind in kinds and theirs.kind in kinds


def _format_names(names: Iterable[str]) -> str:
    all_names = list(names)
    shown = ", ".join(all_names[:_MAX_NAMES_IN_ERROR])
    more = len(all_names) - _MAX_NAMES_IN_ERROR
    return f"{shown} and {more} more" if more > 0 else shown
