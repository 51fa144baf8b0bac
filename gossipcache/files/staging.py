"""Create the entries of an output in its staging directories.

This is the second step of `atomic_write`. Nobody else can reach an entry until it is committed.
"""

from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import KW_ONLY, dataclass
from pathlib import PurePath
from stat import S_IRWXU, S_ISGID

from gossipcache.errors import GossipcacheError
from gossipcache.files.dir_handles import DirHandleCache, EntryKind, PathParts
from gossipcache.files.output_modes import OutputModes
from gossipcache.files.output_options import DEFAULT_ATTRIBUTES, FileAttributes
from gossipcache.files.staging_dirs import STAGED_ENTRY_PREFIX, StagingDirs
from gossipcache.model.modes import split_mask
from gossipcache.system.accelerators import is_link_refusal
from gossipcache.system.filesystem import DirHandle, Disk, DiskFile, FileStat
from gossipcache.system.os_errors import failed_call, suppress_failed_call
lazy from gossipcache.protocol.listing import FileEntry

_MIN_BULK_SYNC_COUNT = 33


@dataclass(eq=False)
class StagedEntries:
    """The new files, directories and symlinks of an output. Finish with `apply_metadata`.

    Attributes:
        existing_dirs: See `OutputComparison`, which may still change it.
        reserved: Likewise.
        replacing: Likewise.
        directory_masks: The permissions to withhold from the directories that we create.
        sync: Whether `apply_metadata` makes the entries durable.
    """

    disk: Disk
    dirs: DirHandleCache
    staging_dirs: StagingDirs
    modes: OutputModes
    _: KW_ONLY
    existing_dirs: Container[PathParts]
    reserved: Container[PathParts]
    replacing: Mapping[PathParts, FileStat]
    directory_masks: Mapping[PathParts, int]
    sync: bool

    def __post_init__(self) -> None:
        self._names: dict[PathParts, str] = {}
        """The name of each reserved path in its staging directory."""
        self.created: dict[PathParts, EntryKind] = {}
        """Every staged entry, with each directory before its contents."""
        self._staged_dirs: dict[PathParts, PathParts] = {}
        """The location of each directory in `created`."""
        self._pending_modes: dict[PathParts, int] = {}
        self._pending_mtimes: dict[PathParts, int] = {}

    def create_file(
        self, parts: PathParts, attributes: FileAttributes = DEFAULT_ATTRIBUTES
    ) -> DiskFile:
        """Create and open a staged file, which the caller must write and close."""
        directory, name = self._ensure_parent_dir(parts)
        mode = self._choose_mode(parts, directory, attributes)
        # The staging directory hides the file from others. We may need to reopen it to sync it.
        file = directory.create(name, mode | 0o400)
        self._record_file(parts, attributes, has_mode=bool(mode & 0o400))
        file.enable_write_behind()  # A large file is synced before the command ends.
        return file

    def write_file(self, parts: PathParts, entry: FileEntry, data: bytes) -> FileStat:
        """Stage a small file in one step, and return what `finish_file` would."""
        directory, name = self._ensure_parent_dir(parts)
        mode = self._choose_mode(parts, directory, entry)
        file_stat = directory.write_new(name, mode | 0o400, data, entry.mtime_ns)
        self.created[parts] = "file"
        if not mode & 0o400:
            self._pending_modes[parts] = mode
        return file_stat

    def reflink(self, source: DiskFile, parts: PathParts, attributes: FileAttributes) -> bool:
        """Stage a reflink of `source`. Return False if the file system does not support it."""
        directory, name = self._ensure_parent_dir(parts)
        if not directory.clone(source, name):
            return False
        self._record_file(parts, attributes)
        return True

    def hard_link(
        self, existing: DiskFile, parts: PathParts, attributes: FileAttributes | None
    ) -> bool:
        """Stage a hard link to `existing`. With `attributes`, it becomes like any new file.

        Return False if the two are on different file systems, if the link cannot get the group of
        its directory, or if it would be open to more users than the file that it replaces.
        """
        old = self.replacing.get(parts)
        # Without attributes, the link keeps the mode of the cached file.
        if attributes is None and old and existing.stat().mode & ~old.mode & 0o066:
            return False
        directory, name = self._ensure_parent_dir(parts)
        try:
            if attributes is not None:
                directory.apply_inherited_access(existing, name)
            directory.link(existing, name)
        except failed_call() as error:
            if not is_link_refusal(error):
                raise
            if attributes is not None and directory.stat(name):
                directory.remove(name)  # The probe for the access has stayed behind.
            return False
        self.created[parts] = "file"
        if attributes is not None:
            self._record_file(parts, attributes)
        return True

    def move_in(
        self, path: PurePath, file: DiskFile, parts: PathParts, attributes: FileAttributes
    ) -> bool:
        """Stage the open `file` by renaming it from `path`, and return whether that was possible.

        A symlink to the destination takes its place. We refuse if a new file would inherit a group
        or an ACL, because a renamed file does not.
        """
        if attributes.mtime_ns is not None:
            return False  # The node is still copying the file, and would take this for an edit.
        directory, name = self._ensure_parent_dir(parts)
        parent = directory.stat()
        if parent is None or parent.mode & S_ISGID or directory.creation_mode(0o777, 0o777):
            return False
        try:
            with closing(self.disk.open_dir(path.parent)) as source:
                found = source.stat(path.name)
                if found is None or found.file_id != file.stat().file_id:
                    return False  # The path is gone, or we are in another mount namespace.
                source.rename(path.name, directory, name, "new")
                with suppress_failed_call(GossipcacheError):
                    source.symlink(str(self.dirs.locate(parts)), path.name)
        except failed_call():
            return False
        self._record_file(parts, attributes)
        return True

    def _choose_mode(
        self, parts: PathParts, directory: DirHandle, attributes: FileAttributes | FileEntry
    ) -> int:
        return self.modes.choose_mode(parts, directory, attributes, self.replacing.get(parts))

    def _record_file(
        self, parts: PathParts, attributes: FileAttributes, *, has_mode: bool = False
    ) -> None:
        self.created[parts] = "file"
        if not has_mode:
            directory, _ = self._ensure_parent_dir(parts)
            mode = self._choose_mode(parts, directory, attributes)
            self._pending_modes[parts] = mode
        if attributes.mtime_ns is not None:
            self._pending_mtimes[parts] = attributes.mtime_ns

    def finish_file(self, parts: PathParts) -> FileStat | None:
        """Give a staged file its mtime ahead of `apply_metadata`, and return its metadata."""
        directory, name = self._ensure_parent_dir(parts)
        if parts in self._pending_mtimes:
            directory.set_mtime(name, self._pending_mtimes.pop(parts))
        return directory.stat(name)

    def is_changed_by_commit(self, parts: PathParts) -> bool:
        """Return whether a finished file has yet to be renamed or given its mode."""
        return parts in self.reserved or parts in self._pending_modes

    def symlink(self, target: str, parts: PathParts) -> None:
        """Stage a symlink. After an `OSError`, the other entries can still be committed."""
        directory, name = self._ensure_parent_dir(parts)
        directory.symlink(target, name)
        self.created[parts] = "link"

    def mkdir(self, parts: PathParts) -> None:
        """Stage a directory, unless it already exists."""
        if parts not in self.existing_dirs and parts not in self.created:
            parent, _ = self._ensure_parent_dir(parts)
            mask = self.directory_masks.get(parts, 0)
            attributes = FileAttributes(executable=True, **split_mask(mask))
            mode = self._choose_mode(parts, parent, attributes)
            self._staged_dirs[parts] = staged = self.assign_location(parts)
            self.dirs.mkdir(staged)
            self.created[parts] = "directory"
            self._pending_modes[parts] = mode

    def _ensure_parent_dir(self, parts: PathParts) -> tuple[DirHandle, str]:
        """Create any missing parent directories of `parts` in the staging directory.

        Returns a handle for the immediate parent, and the name of the entry within it.
        """
        ancestor, missing = parts[:-1], []
        if ancestor in self._staged_dirs:
            return self.dirs.open(self._staged_dirs[ancestor]), parts[-1]
        while ancestor not in self.existing_dirs and ancestor not in self.created:
            missing.append(ancestor)
            ancestor = ancestor[:-1]
        for directory in reversed(missing):
            self.mkdir(directory)
        if parts in self.reserved:
            return self.staging_dirs.ensure(parts[:-1]), self.assign_location(parts)[-1]
        return self.dirs.open(self._staged_dirs[parts[:-1]]), parts[-1]

    def assign_location(self, parts: PathParts) -> PathParts:
        """Return where a destination path is staged. The first call gives it a name there."""
        if parts in self.reserved:
            name = self._names.setdefault(parts, f"{STAGED_ENTRY_PREFIX}{len(self._names)}")
            return (*parts[:-1], self.staging_dirs.name, name)
        return (*self._staged_dirs[parts[:-1]], parts[-1])

    def apply_metadata(self) -> None:
        """Set the modes and mtimes of all staged entries, syncing them first if requested."""
        if self.sync:
            self.bulk_sync(self.created, min_count=_MIN_BULK_SYNC_COUNT)
            for parts, kind in self.created.items():
                self.dirs.sync_entry(self.assign_location(parts), kind)
            self.staging_dirs.sync()
        while self._pending_mtimes:
            parts, mtime_ns = self._pending_mtimes.popitem()
            staged = self.assign_location(parts)
            self.dirs.open(staged[:-1]).set_mtime(staged[-1], mtime_ns)
        modes, self._pending_modes = self._pending_modes, {}
        for parts in self._order_mode_changes(modes):
            staged = self.assign_location(parts)
            self.dirs.open(staged[:-1]).set_mode(staged[-1], modes[parts])

    def _order_mode_changes(self, modes: Mapping[PathParts, int]) -> Iterator[PathParts]:
        """Go top-down, because a directory is opened through its parent's handle.

        The umask may leave a directory inaccessible to us. Those come last, from the bottom up.
        """
        inaccessible = []
        for parts, mode in modes.items():
            if parts in self._staged_dirs and mode & S_IRWXU != S_IRWXU:
                inaccessible.append(parts)
            else:
                yield parts
        yield from reversed(inaccessible)

    def bulk_sync(self, entries: Collection[PathParts], *, min_count: int) -> None:
        """Flush many staged files to disk at once, which speeds up the individual syncs."""
        if len(entries) >= min_count:
            with suppress_failed_call():  # The per-file sync that follows will report the error.
                self.sync_files(entries)

    def sync_files(self, entries: Iterable[PathParts]) -> None:
        """Flush those `entries` that are staged files, so that what they supersede can go."""
        files = (parts for parts in entries if self.created.get(parts) == "file")
        self.disk.sync_all(self.dirs.locate(self.assign_location(parts)) for parts in files)
