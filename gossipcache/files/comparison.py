"""Compare an output with what its destination holds, and decide what is kept and what is written.

This is the first step of `atomic_write`. It changes no entry of the user, but may create staging
directories, to learn early whether it can write.
"""

from collections.abc import Callable, Container, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import filterfalse
from pathlib import PurePath
from stat import S_ISVTX
from typing import Literal, NamedTuple

from gossipcache.errors import Conflict, UsageError
from gossipcache.files.dir_handles import DirHandleCache, EntryKind, PathParts
from gossipcache.files.output_modes import OutputModes
from gossipcache.files.output_options import FileAttributes, OutputOptions
from gossipcache.files.rename_transaction import FILE_EXISTS_HINT
from gossipcache.files.staging_dirs import StagingDirs
from gossipcache.files.stat_cache import has_changed
from gossipcache.model.modes import extend_mask
from gossipcache.model.units import format_truncated_list
from gossipcache.system.filesystem import Disk, DiskFile, FileStat
from gossipcache.system.os_errors import failed_call, suppress_failed_call
lazy from gossipcache.files.source_files import find_hub_file, resolve_and_stat, trace_symlink
lazy from gossipcache.protocol.listing import FileEntry

_FAT_TICK_NS = 2 * 10**9
_MAX_NAMES_IN_ERROR = 20


class MetadataUpdate(NamedTuple):
    mode: int
    mtime_ns: int | None


@dataclass(eq=False)
class OutputComparison:
    """The fate of each path of an output.

    Call `reserve_paths`, keep the entries that are right, and call `check_overwrite`. An existing
    entry of the wrong type is a conflict, unless `is_deletable` accepts its path.

    `StagedEntries` reads `existing_dirs`, `reserved` and `replacing`, so they change only in place.
    """

    disk: Disk
    dirs: DirHandleCache
    staging_dirs: StagingDirs
    modes: OutputModes
    options: OutputOptions
    is_deletable: Callable[[PathParts], bool]

    def __post_init__(self) -> None:
        self.existing_dirs: dict[PathParts, None] = {(): None}
        """Directories of the output that already exist at the destination."""
        self.reserved: dict[PathParts, None] = {}
        """The paths that will be renamed into place. A new directory stands for its contents."""
        self.replacing: dict[PathParts, FileStat] = {}
        """Reserved paths that will replace existing files. Cleared by the first `commit`."""
        self._link_targets: dict[PathParts, tuple[PurePath, FileStat]] = {}
        """For those that are symlinks, the file of a Hugging Face cache that they stand for."""
        self.displacing: set[PathParts] = set()
        """Reserved paths that will replace an entry of another type."""
        self.kept: list[PathParts] = []
        """Existing files that already have the right content."""
        self._unchanged: set[PathParts] = set()
        """Existing files and symlinks that are right in every respect."""
        self.kept_updates: dict[PathParts, MetadataUpdate] = {}
        """The mode and mtime of the kept files that have others. Cleared by the first `commit`."""

    def reserve_paths(self, entries: Iterable[tuple[PathParts, EntryKind]]) -> None:
        """Check `entries` for conflicts, and reserve the paths that have to be written.

        Parent directories may be omitted, but must otherwise precede their contents.

        Raises:
            Conflict: If entries of another type are in the way. The message lists them.
        """
        classified: set[PathParts] = set()
        new: list[PathParts] = []
        existing: dict[PathParts, FileStat] = {}
        conflicts: dict[PathParts, str] = {}
        new_parent: PathParts | None = None
        for parts, kind in entries:
            if parts[:-1] == new_parent:  # It comes with its directory, like the previous entry.
                continue
            top = self._find_top_entry(parts, kind, classified)
            if top is None:
                if parts[:-1] not in self.existing_dirs:
                    new_parent = parts[:-1]
                continue
            path, found = top
            classified.add(path)
            needs_directory = path != parts or kind == "directory"
            if found is None:
                new.append(path)
            elif not needs_directory and found.kind in ("file", "link"):
                existing[path] = found
            elif self.is_deletable(path):
                new.append(path)
                self.displacing.add(path)
            else:
                conflicts[path] = _describe_conflict(found, needs_directory=needs_directory)
        if conflicts:
            raise self._make_type_conflict_error(conflicts)
        # Existing files may turn out to be kept, so they get a staging directory only on demand.
        if not self.options.dry_run:
            for parent in dict.fromkeys(parts[:-1] for parts in new):
                self.staging_dirs.create_early(parent)
        self.reserved |= dict.fromkeys((*new, *existing))
        self.replacing |= existing

    def add_existing_dir(self, parts: PathParts) -> None:
        """Note a directory in which `stat_names` has found a file, and so also its parents."""
        for length in range(1, len(parts) + 1):
            self.existing_dirs[parts[:length]] = None

    def check_overwrite(self) -> None:
        """Raise `Conflict` if a file that was not kept is in the way, and may not be replaced."""
        if self.replacing and not self.options.overwrite:
            raise Conflict(self._describe_existing(list(self.replacing)), FILE_EXISTS_HINT)

    def create_staging_dirs(
        self, is_skipped: Callable[[PathParts], bool] = lambda _: False
    ) -> None:
        """Create those for the entries that were not kept; see `StagingDirs.create_early`."""
        written = filterfalse(is_skipped, self.reserved)
        for parent in dict.fromkeys(parts[:-1] for parts in written):
            self.staging_dirs.create_early(parent)

    def get_action(self, parts: PathParts) -> Literal["added", "updated"] | None:
        """Return what `commit` will do to a reserved path, or None if it is already right."""
        if parts in self._unchanged or parts in self.existing_dirs:
            return None
        return "updated" if parts in self.replacing or parts in self.kept_updates else "added"

    def may_displace(self, parts: PathParts) -> bool:
        """Return whether an entry of another type is in the way, and may still be deleted."""
        return parts in self.displacing and self.is_deletable(parts)

    def _find_top_entry(
        self, parts: PathParts, kind: EntryKind, classified: Container[PathParts]
    ) -> tuple[PathParts, FileStat | None] | None:
        """Return the shortest prefix of `parts` that we have to create, and what is there now.

        Return None if that prefix has been dealt with, or if `parts` is an existing directory.
        """
        first = len(parts) if parts[:-1] in self.existing_dirs else 1
        for length in range(first, len(parts) + 1):
            path = parts[:length]
            if path in self.existing_dirs:
                continue
            if path in self.reserved or path in classified:
                return None
            found = self.dirs.open(path[:-1]).stat(path[-1] or ".")
            is_directory = found is not None and found.kind == "directory"
            needs_directory = length < len(parts) or kind == "directory"
            if not (is_directory and needs_directory):
                return path, found
            self.existing_dirs[path] = None
        return None

    def stat_names(self, parent: PathParts, names: Iterable[str]) -> list[FileStat | None]:
        """Return the metadata of some entries of a directory, or nothing if we cannot tell."""
        with suppress_failed_call():
            return list(map(self.dirs.open(parent).stat, names))
        return []

    def is_exact(self, parts: PathParts, found: FileStat, entry: FileEntry) -> bool:
        """Return whether an existing file is right in every respect, provided its content is."""
        return (
            found.kind == "file"
            and found.size == entry.size
            and entry.mtime_ns in (None, found.mtime_ns)
            and self.modes.is_mode_consistent(parts, found, entry)
            and self.modes.is_trusted(found)
        )

    def find_reusable(
        self, parts: PathParts, size: int, attributes: FileAttributes
    ) -> FileStat | None:
        """Return the metadata of the existing file at `parts`, if its content decides its fate.

        A file of another user than root is never reused, since they could change it. In a Hugging
        Face cache, a symlink counts as the file that it leads to, as it does in a scan.
        """
        if parts not in self.replacing:
            return None
        is_link = self.replacing[parts].kind == "link"
        if is_link and parts not in self._link_targets:
            with suppress_failed_call():
                self._follow_hub_link(parts)
        found = self._get_existing(parts)
        if found.kind != "file" or found.size != size or not self.modes.is_trusted(found):
            return None
        if self.plan_metadata(parts, attributes) is None:
            return found
        # Other names would share a change of metadata, and one of them may be in the store.
        may_change = self.options.overwrite and found.links == 1 and not is_link
        return found if may_change and self.modes.is_own_uid(found.owner) else None

    def _follow_hub_link(self, parts: PathParts) -> None:
        """Note the target of a symlink, unless we or another user could change where it leads."""
        link = self.dirs.locate(parts)
        found = find_hub_file(self.disk, link)
        if found is None:
            return
        visited, root = trace_symlink(self.disk, link), self.disk.resolve_path(self.dirs.path)
        inner = [path.relative_to(root).parts for path in visited[1:] if root in path.parents]
        if visited[-1] != found[0] or any(map(self._may_change, inner)):
            return
        if all(stat and self.modes.is_trusted(stat) for stat in map(self.disk.stat, visited)):
            self._link_targets[parts] = found

    def _may_change(self, parts: PathParts) -> bool:
        """Return whether this update may yet replace, alter or delete an existing entry."""
        if parts in self.reserved or parts in self.kept_updates:
            return True
        is_in_output = not self.options.has_named_roots or parts[:1] in self.existing_dirs
        return self.options.delete and is_in_output

    def is_hub_link(self, parts: PathParts) -> bool:
        """Return whether a reusable file is a symlink, whose target may be outside the output."""
        return parts in self._link_targets

    def _get_existing(self, parts: PathParts) -> FileStat:
        if parts in self._link_targets:
            return self._link_targets[parts][1]
        return self.replacing[parts]

    def locate_existing(self, parts: PathParts) -> PurePath:
        """Return the path at which a reusable file can be opened without following a symlink."""
        if parts in self._link_targets:
            return self._link_targets[parts][0]
        return self.dirs.locate(parts)

    def plan_metadata(self, parts: PathParts, attributes: FileAttributes) -> MetadataUpdate | None:
        """Return the mode and mtime to give an existing file, or None if it has them."""
        found = self._get_existing(parts)
        mode = found.mode
        is_consistent = self.modes.is_mode_consistent(parts, found, attributes)
        if not is_consistent and not self.modes.find_imposed_mode():
            directory = self.dirs.open(parts[:-1])
            mode = self.modes.choose_mode(parts, directory, attributes, self.replacing.get(parts))
        is_link = self.options.may_have_links and found.links > 1 and not found.mode & 0o222
        has_time = is_link or attributes.mtime_ns in (None, found.mtime_ns)
        if not has_time and abs(found.mtime_ns - (attributes.mtime_ns or 0)) < _FAT_TICK_NS:
            has_time = bool(self.modes.find_imposed_mode())  # Such file systems also round times.
        is_exact = found.mode == mode and has_time
        return None if is_exact else MetadataUpdate(mode, attributes.mtime_ns)

    def open_existing(self, parts: PathParts) -> DiskFile:
        """Open a reusable file for reading."""
        if parts in self._link_targets:
            return self.disk.open(self.locate_existing(parts), "read")
        return self.dirs.open_file(parts, "read")

    def read_existing[R](self, parts: PathParts, read: Callable[[DiskFile], R]) -> R | None:
        """Apply `read` to a reusable file. Return None if it has changed or cannot be read."""
        try:
            with closing(self.open_existing(parts)) as file:
                return None if has_changed(self._get_existing(parts), file.stat()) else read(file)
        except failed_call():  # Replacing an unreadable or damaged file repairs it.
            return None

    def keep_file(self, parts: PathParts, attributes: FileAttributes) -> None:
        """Leave a reusable file in place. `commit` corrects its metadata."""
        metadata = self.plan_metadata(parts, attributes)
        del self.replacing[parts], self.reserved[parts]
        self.kept.append(parts)
        if metadata is None:
            self._unchanged.add(parts)
        else:
            self.kept_updates[parts] = metadata

    def keep_if_equal(
        self,
        parts: PathParts,
        size: int,
        attributes: FileAttributes,
        has_content: Callable[[DiskFile], bool],
    ) -> bool:
        """Keep a reusable file if `has_content` accepts it, and return whether we did."""
        if self.find_reusable(parts, size, attributes) is None:
            return False
        if not self.read_existing(parts, has_content):
            return False
        self.keep_file(parts, attributes)
        return True

    def keep_symlink(self, target: str, parts: PathParts) -> None:
        """Leave an existing symlink to `target` in place, if there is one."""
        if parts not in self.replacing:
            return
        with suppress_failed_call():
            if self.disk.read_symlink(self.dirs.locate(parts)) == target:
                del self.replacing[parts], self.reserved[parts]
                self._unchanged.add(parts)

    def plan_directory_mode(self, parts: PathParts, mask: int) -> int | None:
        """Return the mode of an existing directory without `mask`, or None to leave it alone.

        We never close a directory of another user, or one that is shared like /tmp.
        """
        if parts not in self.existing_dirs:
            return None
        directory = self.dirs.open(parts)
        found, mask = directory.stat(), extend_mask(mask, directory.read_acl())
        if found is None or not found.mode & mask or found.mode & S_ISVTX:
            return None
        if self.modes.find_imposed_mode():
            return None
        return found.mode & 0o777 & ~mask if directory.is_owned_by_user() else None

    def stat_if_permitted(self, parts: PathParts) -> FileStat | None:
        """Call `stat_current`, but count an entry that we may not look at as missing."""
        # The umask may have closed a directory that we have just written.
        with suppress(PermissionError):
            return self.stat_current(parts)
        return None

    def stat_current(self, parts: PathParts) -> FileStat | None:
        """Return the metadata of whatever is now at `parts`, or None if nothing is there.

        A symlink is followed only if it was kept in place of a file.
        """
        with suppress(FileNotFoundError, NotADirectoryError, Conflict, UsageError):
            if parts in self._link_targets and parts in self._unchanged:
                return resolve_and_stat(self.disk, self.dirs.locate(parts))[1]
            return self.dirs.stat(parts)
        return None

    def _describe_existing(self, existing: list[PathParts]) -> str:
        if len(existing) == 1:
            return f"{self.dirs.locate(existing[0])} already exists"
        names = format_truncated_list(["/".join(parts) for parts in existing], _MAX_NAMES_IN_ERROR)
        return f"{len(existing)} files already exist in {self.dirs.path}: {names}"

    def _make_type_conflict_error(self, conflicts: dict[PathParts, str]) -> Conflict:
        causes = [f"{self.dirs.locate(parts)} {why}" for parts, why in conflicts.items()]
        names = format_truncated_list(causes, _MAX_NAMES_IN_ERROR)
        return Conflict(
            f"cannot write the output: {names}",
            "move the conflicting paths, or choose another output path",
        )


def _describe_conflict(found: FileStat, *, needs_directory: bool) -> str:
    if needs_directory:
        return "is a symlink" if found.kind == "link" else "is not a directory"
    return "is a directory" if found.kind == "directory" else "is not a regular file"
