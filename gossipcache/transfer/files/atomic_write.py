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
from gossipcache.transfer.files.chunks import CHUNK_BYTES, chunks

_PREFIX = ".gossipcache-"
_SUFFIX = ".part"
_STAGED = "staged-"
_STALE_NS = 86400 * 10**9
_LISTED_BYTES = 64 * 1024
"""Exports always look for stale files in folders up to this size (st_size), which have some
thousand files."""
_NO_EXCHANGE = frozenset((errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP))
_FORBIDDEN = frozenset((errno.EACCES, errno.EPERM, errno.EROFS))
_MAX_OPEN_FOLDERS = 32
_MAX_NAMES_TOLD = 20
_MAX_SINGLE_SYNCS = 32

Parts = tuple[str, ...]
"""The names on the way from the output's folder to a file or folder in it."""
Kind = Literal["file", "directory", "link"]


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
    def of(cls, request: ExportRequest) -> OutputOptions:
        """What `request` asks for."""
        return cls(request.umask, request.overwrite, request.sync, request.times)


@dataclass(frozen=True, slots=True)
class Attributes:
    """The mode and time of a new file."""

    executable: bool = False
    mtime_ns: int | None = None
    """When it was changed last, in nanoseconds since 1970. None: now."""


PLAIN = Attributes()


def hidden_name(token: str) -> str:
    """The name of the hidden folders of an output with this `token`."""
    return f"{_PREFIX}{token}{_SUFFIX}"


def is_hidden(name: str) -> bool:
    """Whether `hidden_name` gives such names."""
    return name.startswith(_PREFIX) and name.endswith(_SUFFIX)


def _remove_stale(folder: DirHandle, now_ns: int, token: str) -> None:
    """Removes the hidden folders of processes that were killed a day ago or earlier.

    A large folder takes long to list. So only some exports look through it, which their random
    `token` decides.

    Another user could give such a name to a folder, a file or a link. So a folder stays if it has
    another owner or other content, and what cannot be opened or removed holds up nothing.
    """
    stamp = folder.stat()
    if stamp is not None and crc32(token.encode()) % (stamp.size // _LISTED_BYTES + 1):
        return
    names: list[str] = []
    with suppress(OSError):  # Some folders can be written to, but not listed.
        names = folder.list_names()
    for name in filter(is_hidden, names):
        with suppress(OSError, GossipcacheError):
            with closing(folder.open_dir(name)) as hidden:
                inside = hidden.list_names()
                stamps = [hidden.stat(), *map(hidden.stat, inside)]
                if not hidden.is_owned_by_user() or not all(
                    inner.startswith(_STAGED) for inner in inside
                ):
                    continue
                if any(stamp and now_ns - stamp.mtime_ns < _STALE_NS for stamp in stamps):
                    continue
                hidden.clear()
            folder.remove(name)


class Output:
    """Files and folders that an export puts into one folder. All else in the folder stays."""

    def __init__(
        self,
        disk: Disk,
        folder: PurePath,
        options: OutputOptions,
        *,
        token: str,
    ) -> None:
        """`token` is a unique text. Always call `close`, which removes unfinished files.

        Raises `UsageError` if there is no such folder.
        """
        self._disk = disk
        self._path = folder
        self._options = options
        self._folders = _OpenFolders(_open_folder(disk, folder), folder)
        self._hidden_name = hidden_name(token)
        self._hidden: dict[Parts, None] = {}
        """The hidden folders."""
        self._standing: dict[Parts, None] = {(): None}
        """The folders of the output that existed before."""
        self._claims: dict[Parts, str] = {}
        """For each part of the output, its highest new or replaced path, with its hidden name."""
        self._replacing: list[Parts] = []
        """The claims of existing files, until the first `put`."""
        self._made: dict[Parts, Kind] = {}
        """All files, links and folders that were made. Each folder comes before its content."""
        self._unsealed: dict[Parts, int] = {}
        """The modes that are still to be set."""
        self._times: dict[Parts, int] = {}
        """The modification times that are still to be set, in nanoseconds since 1970."""

    def claim(self, entries: Iterable[tuple[Parts, Kind]]) -> None:
        """Finds a place for each entry. A folder comes before its content, or is left out. Raises
        `Conflict` with the names of all files that are in the way."""
        new: dict[Parts, None] = {}
        existing: dict[Parts, None] = {}
        unfit: dict[Parts, str] = {}
        for parts, kind in entries:
            self._find_place(parts, kind, new, existing, unfit)
        if unfit:
            raise self._unfit(unfit)
        if existing and not self._options.overwrite:
            raise self._exists(list(existing))
        hidden = dict.fromkeys((*parts[:-1], self._hidden_name) for parts in (*new, *existing))
        self._make_hidden([parts for parts in hidden if parts not in self._hidden])
        for parts in (*new, *existing):
            self._claims[parts] = f"{_STAGED}{len(self._claims)}"
        self._replacing += existing

    def _find_place(
        self,
        parts: Parts,
        kind: Kind,
        new: dict[Parts, None],
        existing: dict[Parts, None],
        unfit: dict[Parts, str],
    ) -> None:
        """Adds the highest part of the path that does not exist as a folder to `new`, `existing` or
        `unfit`."""
        for length in range(1, len(parts) + 1):
            path = parts[:length]
            if path in self._standing:
                continue
            if path in self._claims or path in new or path in existing or path in unfit:
                return
            found = self._folders.open(path[:-1]).stat(path[-1] or ".")
            is_folder = length < len(parts) or kind == "directory"
            if found is None:
                new[path] = None
            elif found.kind == "directory" and is_folder:
                self._standing[path] = None
                continue
            elif is_folder:
                unfit[path] = "is a link" if found.kind == "link" else "is not a folder"
            elif found.kind == "directory":
                unfit[path] = "is a folder"
            elif found.kind == "other":
                unfit[path] = "is not a file"
            else:
                existing[path] = None
            return

    def _make_hidden(self, hidden: list[Parts]) -> None:
        for parts in hidden:
            self._hidden[parts] = None
            try:
                stamp = self._folders.make(parts).stat()
                if len(parts) == 1 and stamp is not None:
                    _remove_stale(self._folders.open(()), stamp.mtime_ns, self._hidden_name)
            except OSError as error:
                if error.errno not in _FORBIDDEN:
                    raise
                folder = self._path.joinpath(*parts[:-1])
                raise NotPermitted(
                    f"{folder} cannot be written to ({error.strerror})",
                    "check the owner and mode of this folder, or name another output",
                ) from error

    def create(self, parts: Parts, attributes: Attributes = PLAIN) -> DiskFile:
        """Makes a file of the output. The caller writes and closes it. `seal` then sets its mode
        and modification time."""
        folder, name = self._place(parts)
        file = folder.open(name, "create")
        self._note_file(parts, attributes)
        return file

    def clone(self, source: DiskFile, parts: Parts, attributes: Attributes) -> bool:
        """Makes a file of the output as a clone (reflink) of `source`. Returns False, and makes no
        file, if the file system cannot do that."""
        folder, name = self._place(parts)
        if not folder.clone(source, name):
            return False
        self._note_file(parts, attributes)
        return True

    def link(self, existing: DiskFile, parts: Parts, attributes: Attributes | None = None) -> None:
        """Makes a file of the output as a hard link. Without `attributes`, mode and time stay.
        Raises `OSError` across file systems."""
        folder, name = self._place(parts)
        folder.link(existing, name)
        self._made[parts] = "file"
        if attributes is not None:
            self._note_file(parts, attributes)

    def _note_file(self, parts: Parts, attributes: Attributes) -> None:
        self._made[parts] = "file"
        self._unsealed[parts] = 0o777 if attributes.executable else 0o666
        if attributes.mtime_ns is not None:
            self._times[parts] = attributes.mtime_ns

    def spare_file(self) -> DiskFile:
        """A file on the same file system, which `close` removes."""
        hidden = (self._hidden_name,)
        if hidden not in self._hidden:
            self._make_hidden([hidden])
        return self._folders.open(hidden).open(f"{_STAGED}spare", "create")

    def symlink(self, target: str, parts: Parts) -> None:
        """Makes a symbolic link of the output. Raises `NotPermitted`."""
        folder, name = self._place(parts)
        try:
            folder.symlink(target, name)
        except PermissionError as error:  # The hidden folder is this user's own.
            raise NotPermitted(
                f"{self._path.joinpath(*parts)} is a link, and this disk has no symbolic links",
                "import the folder again with --follow-links, or name an output on another disk",
            ) from error
        self._made[parts] = "link"

    def make_folder(self, parts: Parts) -> None:
        """Makes a folder of the output, unless it exists."""
        if parts not in self._standing and parts not in self._made:
            folder, name = self._place(parts)
            folder.make_dir(name).close()
            self._made[parts] = "directory"
            self._unsealed[parts] = 0o777

    def _place(self, parts: Parts) -> tuple[DirHandle, str]:
        """The folder in which this part of the output is written, and its name there."""
        above, missing = parts[:-1], []
        while above not in self._standing and above not in self._made:
            missing.append(above)
            above = above[:-1]
        for folder in reversed(missing):
            self.make_folder(folder)
        staged = self._staged(parts)
        return self._folders.open(staged[:-1]), staged[-1]

    def _staged(self, parts: Parts) -> Parts:
        """Where this part of the output is written before it is put."""
        length = next(n for n in range(1, len(parts) + 1) if parts[:n] in self._claims)
        name = self._claims[parts[:length]]
        return (*parts[: length - 1], self._hidden_name, name, *parts[length:])

    def staged_path(self, parts: Parts) -> PurePath:
        """The path of this part of the output before it is put."""
        return self._path.joinpath(*self._staged(parts))

    def seal(self) -> None:
        """Sets the modes and times of all that was made. With the option `sync`, makes the content
        durable first."""
        # The content of a folder comes first: the umask may forbid this user to use the folder.
        unsealed = [(self._staged(parts), parts) for parts in reversed(self._unsealed)]
        if self._options.sync:
            self._flush(self._made)
            for parts, kind in reversed(self._made.items()):
                _sync(self._folders, self._staged(parts), kind)
            for hidden in self._hidden:
                self._folders.open(hidden).sync()
        for staged, parts in unsealed:
            folder = self._folders.open(staged[:-1])
            if parts in self._times:
                folder.set_mtime(staged[-1], self._times.pop(parts))
            mode = folder.creation_mode(self._unsealed.pop(parts), self._options.umask)
            folder.set_mode(staged[-1], mode)

    def _flush(self, entries: Collection[Parts]) -> None:
        """Write many staged files to disk together, so that syncing each of them is quick."""
        if len(entries) > _MAX_SINGLE_SYNCS:
            files = [self.staged_path(one) for one in entries if self._made.get(one) == "file"]
            with suppress(OSError):  # The sync of each file reports its error.
                self._disk.sync_all(files)

    def put(self, claims: Iterable[Parts] | None = None) -> None:
        """Gives what was sealed its place: all of it, or only these claims. If the user asked for
        that, the names are durable on return.

        Raises `Conflict` if something else has come to a place since the claim, and `OSError`. What
        was put before is then taken back.
        """
        wanted = list(self._claims if claims is None else claims)
        self._flush(self._replacing)
        self._replacing = []
        moves = _Moves(self._folders, self._path, self._options)
        try:
            for parts in wanted:
                moves.put(self._staged(parts), parts)
            if self._options.sync:
                for folder in dict.fromkeys(parts[:-1] for parts in wanted):
                    self._folders.open(folder).sync()
            moves.write_mounted()
        except BaseException:
            moves.take_back(self._made)
            raise

    def close(self) -> None:
        """Removes the hidden folders, with everything that was not put or that was replaced."""
        for hidden in self._hidden:
            # A later export removes what stays.
            with suppress(OSError, GossipcacheError):
                self._folders.open(hidden).clear()
                self._folders.open(hidden[:-1]).remove(hidden[-1])
        self._folders.close()

    def _exists(self, existing: list[Parts]) -> Conflict:
        if len(existing) == 1:
            return in_the_way(self._path.joinpath(*existing[0]))
        names = _listed("/".join(parts) for parts in existing)
        return Conflict(
            f"{len(existing)} files exist in {self._path}: {names}",
            "add --overwrite to replace these files and keep all others, or name another output",
        )

    def _unfit(self, unfit: dict[Parts, str]) -> Conflict:
        names = _listed(f"{self._path.joinpath(*parts)} {why}" for parts, why in unfit.items())
        return Conflict(names, "move it away, or name another output")


class _Moves:
    """Moves of staged files and folders to their places, which can be taken back."""

    def __init__(self, folders: _OpenFolders, path: PurePath, options: OutputOptions) -> None:
        self._folders = folders
        self._path = path
        self._options = options
        self._ours: dict[Parts, int] = {}
        """The inode number of each file or folder that was put."""
        self._new: dict[Parts, None] = {}
        self._exchanged: list[tuple[Parts, Parts]] = []
        self._mounted: list[tuple[Parts, Parts]] = []

    def put(self, staged: Parts, target: Parts) -> None:
        """Moves what is `staged` to its place. Raises `Conflict`."""
        source, folder = self._folders.open(staged[:-1]), self._folders.open(target[:-1])
        ours = source.stat(staged[-1])
        if ours is None:
            raise Conflict(f"something removed {self._path.joinpath(*staged)}", "run it again")
        self._ours[target] = ours.inode
        with suppress(FileExistsError):
            source.rename(staged[-1], folder, target[-1], "new")
            self._new[target] = None
            return
        theirs = folder.stat(target[-1])
        if theirs is None:  # It went just now.
            self.put(staged, target)
        elif ours.kind == theirs.kind == "directory":
            # Another export has made this folder since the claim: both put their files in it.
            for name in self._folders.open(staged).list_names():
                self.put((*staged, name), (*target, name))
        elif not self._options.overwrite or not _is_replaceable(ours, theirs):
            raise in_the_way(self._path.joinpath(*target))
        else:
            # Otherwise a power cut could keep the rename and lose the data: both files are gone.
            _sync(self._folders, staged, ours.kind)
            self._replace(staged, target)

    def _replace(self, staged: Parts, target: Parts) -> None:
        source, folder = self._folders.open(staged[:-1]), self._folders.open(target[:-1])
        try:
            source.rename(staged[-1], folder, target[-1], "exchange")
        except OSError as error:
            if error.errno == errno.EBUSY:
                self._mounted.append((staged, target))
            elif error.errno in _NO_EXCHANGE:
                source.rename(staged[-1], folder, target[-1], "replace")
            else:
                raise
            return
        self._exchanged.append((staged, target))
        replaced = source.stat(staged[-1])
        if replaced is not None and replaced.kind in ("directory", "other"):
            raise in_the_way(self._path.joinpath(*target))

    def write_mounted(self) -> None:
        """Writes into the files that are mount points, since no other file can take their place.
        This comes last: it cannot be taken back."""
        for staged, target in self._mounted:
            with (
                closing(self._folders.open(staged[:-1]).open(staged[-1], "read")) as content,
                closing(self._folders.open(target[:-1]).open(target[-1], "write")) as file,
            ):
                write_into(content, file, sync=self._options.sync)

    def take_back(self, made: Iterable[Parts]) -> None:
        """Restores the replaced files, as far as possible."""
        for staged, target in reversed(self._exchanged):
            with suppress(OSError, GossipcacheError):
                source, folder = self._folders.open(staged[:-1]), self._folders.open(target[:-1])
                if self._is_ours(folder, target):
                    source.rename(staged[-1], folder, target[-1], "exchange")
        # One by one: other programs may have put files into the new folders.
        for parts in reversed(list(made)):
            if any(parts[:length] in self._new for length in range(1, len(parts) + 1)):
                with suppress(OSError, GossipcacheError):
                    folder = self._folders.open(parts[:-1])
                    if self._is_ours(folder, parts):
                        folder.remove(parts[-1])

    def _is_ours(self, folder: DirHandle, target: Parts) -> bool:
        """Whether the file at `target` is still the one that this export has written."""
        stamp = folder.stat(target[-1])
        return stamp is not None and self._ours.get(target, stamp.inode) == stamp.inode


def _sync(folders: _OpenFolders, staged: Parts, kind: str) -> None:
    """Make a staged file or directory durable. A symlink is durable with its name."""
    if kind == "directory":
        folders.open(staged).sync()
    elif kind == "file":
        with closing(folders.open(staged[:-1]).open(staged[-1], "read")) as file:
            file.sync()


def check_is_no_folder(disk: Disk, target: PurePath) -> None:
    """Raises `Conflict` if a folder stands where a file is to be written."""
    if not is_folder(disk, target):
        return
    raise Conflict(
        f"{target} is a folder, and the task is a file",
        f"name the file in the folder: -O {target / 'NAME'}",
    )


def is_folder(disk: Disk, path: PurePath) -> bool:
    """Whether `path` leads to a folder; links are followed."""
    try:
        disk.open_dir(path).close()
    except OSError:
        return False
    return True


class _OpenFolders:
    """The folders below an open one. Each is opened by its name in the one above, without links.

    Raises `Conflict` where another folder stands than before, `OSError`.
    """

    def __init__(self, root: DirHandle, path: PurePath) -> None:
        self._root = root
        self._path = path
        self._open: dict[Parts, DirHandle] = {}
        """The last used ones, in order of use."""
        self._seen: dict[Parts, tuple[FileId, int]] = {}
        """Which folder was there, and its owner: a new folder can reuse a removed one's number."""

    def open(self, parts: Parts) -> DirHandle:
        """An open folder. It is closed when 32 others were opened."""
        length = len(parts)
        while length and parts[:length] not in self._open:
            length -= 1
        folder = self._root
        if length:
            folder = self._open[parts[:length]] = self._open.pop(parts[:length])
        for end in range(length + 1, len(parts) + 1):
            inner = folder.open_dir(parts[end - 1])
            if end > length + 1:
                folder.close()
            folder = self._checked(parts[:end], inner)
        return self._keep(parts, folder) if length < len(parts) else folder

    def make(self, parts: Parts) -> DirHandle:
        """Makes and opens a folder."""
        folder = self.open(parts[:-1]).make_dir(parts[-1])
        return self._keep(parts, self._checked(parts, folder))

    def _checked(self, parts: Parts, folder: DirHandle) -> DirHandle:
        stamp = folder.stat()
        found = ((0, 0), 0) if stamp is None else (stamp.file_id, stamp.owner)
        if self._seen.setdefault(parts, found) != found:
            folder.close()
            path = self._path.joinpath(*parts)
            raise Conflict(f"another folder was put at {path} during the export", "run it again")
        return folder

    def _keep(self, parts: Parts, folder: DirHandle) -> DirHandle:
        if len(self._open) == _MAX_OPEN_FOLDERS:
            self._open.pop(next(iter(self._open))).close()
        self._open[parts] = folder
        return folder

    def close(self) -> None:
        """Releases all folders."""
        for folder in (*self._open.values(), self._root):
            folder.close()
        self._open.clear()


def write_into(content: DiskFile, file: DiskFile, *, sync: bool) -> None:
    """Replaces the bytes of `file` by those of `content`. Raises `NoSpace` before any change."""
    size, offset = content.size(), 0
    file.allocate(max(size, file.size()))
    for chunk in chunks(content, 0, size, memoryview(bytearray(CHUNK_BYTES))):
        file.write_at(offset, chunk)
        offset += len(chunk)
    file.truncate(size)
    if sync:
        file.sync()


def in_the_way(target: PurePath) -> Conflict:
    """The error for an output whose place is taken."""
    return Conflict(
        f"{target} exists", "add --overwrite to replace this file, or name another output"
    )


def _open_folder(disk: Disk, path: PurePath) -> DirHandle:
    try:
        return disk.open_dir(path)
    except FileNotFoundError as error:
        raise UsageError(f"the folder {path} does not exist", "make it first") from error
    except NotADirectoryError as error:
        raise UsageError(f"{path} is not a folder", "name another output") from error


def _is_replaceable(ours: FileStat, theirs: FileStat) -> bool:
    kinds = ("file", "link")
    return ours.kind in kinds and theirs.kind in kinds


def _listed(names: Iterable[str]) -> str:
    all_names = list(names)
    told = ", ".join(all_names[:_MAX_NAMES_TOLD])
    more = len(all_names) - _MAX_NAMES_TOLD
    return f"{told} and {more} more" if more > 0 else told
