"""Scan the paths that the user sends, as one tree in which each has its NAME at the top."""

import errno
import os
import time
from collections.abc import Sequence
from pathlib import Path, PurePath

from msgspec.structs import replace

from gossipcache.errors import UsageError
from gossipcache.files.scan import (
    ScannedEntry,
    ScannedTree,
    build_draft_entry,
    make_no_match_error,
    scan_available,
)
from gossipcache.files.source_files import read_mask, resolve_and_stat
from gossipcache.files.stat_cache import is_replaced, is_settled
from gossipcache.model.modes import get_mask
from gossipcache.model.units import format_truncated_list
from gossipcache.protocol.listing import DirectoryEntry, FileEntry
from gossipcache.sending.markers import MarkerSearch
from gossipcache.sending.wildcards import expand_wildcard
from gossipcache.ssh.messages.send import Inventory, Scan
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import FileStat, get_parent_path
from gossipcache.system.os_errors import suppress_failed_call


class SourceTree:
    """The result of scanning `paths` with the options of `request`. Creating it blocks.

    A single file is a directory with one entry. All paths in `scanned` start with a NAME.

    Raises:
        UsageError: A path is missing, has no usable name, or has the same name as another.
    """

    def __init__(self, paths: Sequence[str], request: Scan) -> None:
        self.started_ns = time.time_ns()
        self._entries: dict[bytes, ScannedEntry] = {}
        self.scanned = ScannedTree(self._entries)
        self._request = request
        self._disk = OsDisk()
        self._paths: dict[str, Path] = {}
        self._link_targets: dict[str, set[Path]] = {}
        """For each name, the directories elsewhere from which `follow_links` takes files."""
        self._busy_directories: dict[bytes, PurePath] = {}
        self._has_match = False
        for path in paths:
            # On the user's machine, the shell has expanded the wildcards.
            matches = expand_wildcard(path) if request.options.is_relayed else [path]
            for match in matches:
                self._add_path(match, is_named=match == path)
        has_gaps = self.scanned.unreadable or self.scanned.vanished
        if self._has_match or has_gaps:
            return
        # The patterns are not to blame if they had nothing to choose from.
        if not self._paths or not all(map(_is_empty, paths)):
            raise make_no_match_error(format_truncated_list(paths))

    def list_warnings(self) -> list[str]:
        warnings = []
        if self.scanned.skipped:
            skipped = format_truncated_list(self.scanned.skipped)
            warnings.append(
                f"skipped {skipped}: special files, partial downloads and node home directories"
                " cannot be sent"
            )
        return [*warnings, *self.scanned.iter_warnings()]

    def _add_path(self, path: str, *, is_named: bool) -> None:
        own_name = os.path.basename(os.path.abspath(path))
        root = self._request.as_name or os.fsencode(own_name)
        name, absolute = os.fsdecode(root), Path(os.path.abspath(path))
        if self._request.options.is_relayed and self._paths.get(name) == absolute:
            return  # A wildcard has matched it too.
        try:
            location, stat = resolve_and_stat(self._disk, Path(path).absolute())
        except PermissionError as error:
            self.scanned.unreadable[root] = error
            return
        if is_named:
            _check_named_path(path, stat)
        is_directory = stat is not None and stat.kind == "directory"
        if not self._is_selected(own_name, is_directory=is_directory, is_named=is_named):
            return
        if stat is None:
            self._add_missing(root, path)
            return
        if stat.kind == "other":
            self.scanned.skipped.append(path)
            return
        if name in self._paths:
            raise UsageError(f"cannot send two paths named {name}", "send them separately")
        self._paths[name] = absolute
        if is_directory:
            self._add_directory(root, location, stat)
            return
        mask = read_mask(self._disk, location, stat, self.scanned.note_unknown_acl)
        entry = build_draft_entry(root, stat, mask, times=self._request.times)
        self._entries[root] = ScannedEntry(entry, location, stat)
        self._has_match = True

    def _is_selected(self, name: str, *, is_directory: bool, is_named: bool) -> bool:
        path_filter = self._request.path_filter
        if not is_directory:
            return path_filter.is_selected(name, is_directory=False)
        # For a directory that the user has named, the patterns apply only to its contents.
        return is_named or not path_filter.is_excluded(name, is_directory=True)

    def _add_missing(self, root: bytes, path: str) -> None:
        if os.path.islink(path):
            self._add_dangling_link(root)
        else:
            self.scanned.vanished.append(root)

    def _add_dangling_link(self, path: bytes) -> None:
        error = OSError(errno.ENOENT, "the target of the symlink does not exist")
        self.scanned.unreadable[path] = error
        self.scanned.dangling_links.append(path)

    def _add_directory(self, root: bytes, location: PurePath, stat: FileStat) -> None:
        def qualify(inner_path: bytes) -> bytes:
            return root + b"/" + inner_path if inner_path else root

        request, scanned = self._request, self.scanned
        tree = scan_available(
            self._disk,
            location,
            follow_links=request.follow_links,
            path_filter=request.path_filter,
            times=request.times,
        )
        scan_times_ns = range(self.started_ns, time.time_ns())
        for path, cause in tree.unreadable.items():
            scanned.unreadable[qualify(path)] = cause
        for path in tree.dangling_links:
            self._add_dangling_link(qualify(path))
        scanned.vanished.extend(map(qualify, tree.vanished))
        scanned.node_homes.extend(map(qualify, tree.node_homes))
        scanned.skipped.extend(tree.skipped)
        scanned.outward_links.extend(tree.outward_links)
        scanned.links_to_excluded.extend(tree.links_to_excluded)
        scanned.has_unknown_acl |= tree.has_unknown_acl
        for path, mask in tree.directory_masks.items():
            scanned.directory_masks[root + b"/" + path] = mask
        if request.follow_links:
            self._link_targets[os.fsdecode(root)] = _list_outer_directories(tree, location)
        for path, found in tree.entries.items():
            entry = replace(found.entry, path=root + b"/" + path)
            self._entries[entry.path] = ScannedEntry(entry, found.base, found.file_stat, found.name)
            # A link that is younger than the scan may lead to something that the scan has missed.
            if found.file_stat.kind == "link" and found.file_stat.ctime_ns in scan_times_ns:
                scanned.vanished.append(entry.path)
        for path, (directory, file_id) in tree.directories.items():
            scanned.directories[qualify(path)] = directory, file_id
            if self._is_changed_since_start(directory):
                self._busy_directories[qualify(path)] = directory
        if tree.entries or not request.path_filter.has_patterns:
            self._has_match = True
        if not tree.entries:
            self._entries[root] = ScannedEntry(DirectoryEntry(root), location, stat)

    def _is_changed_since_start(self, directory: PurePath) -> bool:
        found = self._disk.stat(directory)
        return found is None or not is_settled(found, self.started_ns)

    def update_file(self, path: bytes, stat: FileStat) -> None:
        """Take a later look at a file for the scan's own. Call this before using the listing."""
        found = self.scanned.entries[path]
        assert isinstance(found.entry, FileEntry)
        if stat.mode == found.file_stat.mode and not is_replaced(found.file_stat, stat):
            mask = get_mask(found.entry)  # The path may no longer lead to the file and its ACL.
        else:
            mask = read_mask(self._disk, found.path, stat)
        entry = build_draft_entry(path, stat, mask, times=self._request.times)
        self._entries[path] = replace(found, entry=entry, file_stat=stat)

    def has_replaced_parent(self, path: bytes) -> bool:
        """Return whether another directory has taken the place of the one that held `path`."""
        parent = get_parent_path(path)
        if not parent:
            return False
        location, file_id = self.scanned.directories[parent]
        with suppress_failed_call():
            found = self._disk.stat(location)
            return found is not None and found.file_id != file_id
        return False

    def note_lost_file(self, path: bytes) -> None:
        """Count a file that has changed as vanished, unless only its content is another."""
        if self.has_replaced_parent(path):
            # The files that we still hold must not be mixed with those that a host keeps.
            self.scanned.vanished.append(get_parent_path(path))
        elif not os.path.lexists(self.scanned.entries[path].path):
            self.scanned.vanished.append(path)

    def note_removed_directories(self) -> None:
        """Count a directory as vanished if it was changing during the scan, and is gone by now.

        We may have listed half of a checkpoint that was being removed, and missed its successor.
        """
        while self._busy_directories:
            path, directory = self._busy_directories.popitem()
            if not os.path.lexists(directory):
                self.scanned.vanished.append(path)

    def find_own_outputs(self, inventory: Inventory, directory: str) -> set[bytes]:
        """Return the names under which a host would write to the source itself."""
        if not inventory.marker_token:
            return set()
        names = sorted(self._paths, key=os.fsencode)
        search = MarkerSearch(inventory.marker_token, names, directory)
        own_names = set()
        for name, path in self._paths.items():
            if os.fsencode(name) in self.scanned.unreadable:  # The host leaves it alone.
                continue
            if search.is_own_output(name, path):
                own_names.add(os.fsencode(name))
                continue
            for target in self._link_targets.get(name, ()):
                search.check_outside_outputs(target)
        for inner_path, (location, _) in self.scanned.directories.items():
            if inner_path.partition(b"/")[0] not in own_names:
                search.check_not_destination(location)
        return own_names


def _check_named_path(path: str, stat: FileStat | None) -> None:
    if stat is None or not path:
        raise UsageError(
            f"cannot send {path}: it does not exist",
            "check the path, and separate several hosts with commas",
        )
    if stat.kind == "other" or not os.path.basename(os.path.abspath(path)):
        raise UsageError(f"cannot send {path}: it is not a file or a named directory")


def _is_empty(directory: str) -> bool:
    with suppress_failed_call():
        return set(os.listdir(directory)) <= {"lost+found"}
    return False


def _list_outer_directories(tree: ScannedTree, root: PurePath) -> set[Path]:
    """Return the real paths of the directories outside `root` that hold entries of `tree`."""
    parents = {found.parent for found in tree.entries.values()}
    real_root = os.path.realpath(root)
    real_parents = {Path(os.path.realpath(parent)) for parent in parents}
    return {parent for parent in real_parents if not parent.is_relative_to(real_root)}
