"""Scan the paths that the user sends, as one tree in which each has its NAME at the top."""

from __future__ import annotations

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
from gossipcache.files.source_files import resolve_and_stat
from gossipcache.model.units import MAX_NAMES_IN_MESSAGE, format_truncated_list
from gossipcache.protocol.listing import DirectoryEntry
from gossipcache.sending.markers import MarkerSearch
from gossipcache.ssh.messages import Inventory, Scan
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import FileStat


class SourceTree:
    """The result of scanning `paths` with the options of `request`. Creating it blocks.

    A single file is a directory with one entry. All paths in `scanned` start with a NAME.

    Raises:
        UsageError: A path is missing, has no usable name, or has the same name as another.
    """

    def __init__(self, paths: Sequence[str], request: Scan) -> None:
        self.started_ns = time.time_ns()
        self.scanned = ScannedTree()
        self._request = request
        self._disk = OsDisk()
        self._paths: dict[str, Path] = {}
        self._link_targets: dict[str, set[Path]] = {}
        """For each name, the directories elsewhere from which `follow_links` takes files."""
        self._has_match = False
        for path in paths:
            self._add_path(path)
        has_gaps = self.scanned.unreadable or self.scanned.vanished
        if request.path_filter.has_patterns and not (self._has_match or has_gaps):
            raise make_no_match_error(format_truncated_list(paths, MAX_NAMES_IN_MESSAGE))

    def list_warnings(self) -> list[str]:
        warnings = []
        if self.scanned.skipped:
            skipped = format_truncated_list(self.scanned.skipped, MAX_NAMES_IN_MESSAGE)
            warnings.append(
                f"skipped {skipped}: special files, partial downloads and node home directories"
                " cannot be sent"
            )
        return [*warnings, *self.scanned.iter_warnings()]

    def _add_path(self, path: str) -> None:
        name = os.path.basename(os.path.abspath(path))
        root = os.fsencode(name)
        try:
            location, stat = resolve_and_stat(self._disk, Path(path).absolute())
        except PermissionError as error:
            self.scanned.unreadable[root] = error
            return
        if stat is None or not path:
            hint = "check the path, and separate several hosts with commas"
            if "*" in path:  # rsync expands a wildcard on a host.
                hint = "name the directory, and select its files with `include`"
            raise UsageError(f"cannot send {path}: it does not exist", hint)
        if not name or stat.kind == "other":
            raise UsageError(f"cannot send {path}: it is not a file or a named directory")
        if name in self._paths:
            raise UsageError(f"cannot send two paths named {name}", "send them separately")
        self._request.path_filter.check_applicable(path, is_directory=stat.kind == "directory")
        self._paths[name] = Path(os.path.abspath(path))
        if stat.kind == "directory":
            self._add_directory(root, location, stat)
            return
        entry = build_draft_entry(root, stat, times=self._request.times)
        self.scanned.entries[root] = ScannedEntry(entry, location, stat)
        self._has_match = True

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
            scanned.unreadable[qualify(path)] = _make_dangling_error()
        scanned.vanished.extend(map(qualify, tree.vanished))
        scanned.node_homes.extend(map(qualify, tree.node_homes))
        scanned.skipped.extend(tree.skipped)
        scanned.outward_links.extend(tree.outward_links)
        scanned.private_directories.extend(root + b"/" + path for path in tree.private_directories)
        if request.follow_links:
            self._link_targets[os.fsdecode(root)] = _list_outer_directories(tree, location)
        for path, found in tree.entries.items():
            entry = replace(found.entry, path=root + b"/" + path)
            scanned.entries[entry.path] = ScannedEntry(
                entry, found.base, found.file_stat, found.name
            )
            # A link that is younger than the scan may lead to something that the scan has missed.
            if found.file_stat.kind == "link" and found.file_stat.ctime_ns in scan_times_ns:
                scanned.vanished.append(entry.path)
        if tree.entries:
            self._has_match = True
        else:
            scanned.entries[root] = ScannedEntry(DirectoryEntry(root), location, stat)

    def find_own_outputs(self, inventory: Inventory, directory: str) -> set[bytes]:
        """Return the names under which a host would write to the source itself."""
        if not inventory.marker_token:
            return set()
        names = sorted(self._paths, key=os.fsencode)
        search = MarkerSearch(inventory.marker_token, names, directory)
        own_names = set()
        for name, path in self._paths.items():
            if search.is_own_output(name, path):
                own_names.add(os.fsencode(name))
                continue
            for target in self._link_targets.get(name, ()):
                search.check_outside_outputs(target)
        return own_names


def _make_dangling_error() -> OSError:
    return OSError(errno.ENOENT, "the target of the symlink does not exist")


def _list_outer_directories(tree: ScannedTree, root: PurePath) -> set[Path]:
    """Return the real paths of the directories outside `root` that hold entries of `tree`."""
    parents = {found.parent for found in tree.entries.values()}
    real_root = os.path.realpath(root)
    real_parents = {Path(os.path.realpath(parent)) for parent in parents}
    return {parent for parent in real_parents if not parent.is_relative_to(real_root)}
