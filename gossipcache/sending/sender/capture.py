"""Secure the most recent files of a source right after the scan, before a job can change them.

They may not outlast a login, let alone a transfer. There are three degrees, by rising cost:

1. Each is kept open. It then outlives a rename or a removal.
2. Those that may still be in use are hashed. Only a digest tells an append from a rewrite later.
3. The smallest are copied to memory. They then outlive a rewrite too.
"""

import heapq
import time

from gossipcache.files.known_files import KnownFiles
from gossipcache.sending.file_version import FileVersion, is_same_version
from gossipcache.sending.sender.open_files import OpenFiles
from gossipcache.sending.sender.source_tree import SourceTree
from gossipcache.system.os_errors import suppress_failed_call

MAX_RECENT_FILES = 256
MAX_COPIED_BYTES = 16 * 2**20
MAX_HASHED_BYTES = 256 * 2**20
"""Hashing this much takes less time than a login. A file that is being written has no limit."""
MAX_WRITER_PAUSE_S = 1.0
"""How long after its last change we expect that a file may change again."""
MAX_LOG_PAUSE_S = 3600.0
"""The same for a log that is opened anew for each line."""


def open_recent_files(
    tree: SourceTree, open_files: OpenFiles, host_count: int
) -> dict[bytes, FileVersion]:
    """Hold the most recently modified files for every host, and return them by path."""
    # The rest of the capacity is for the older files that a host turns out to lack.
    count = min(MAX_RECENT_FILES, open_files.capacity // 2)
    files = (found for found in tree.scanned.entries.values() if found.file_stat.kind == "file")
    recent = {}
    for found in heapq.nlargest(count, files, lambda found: found.file_stat.mtime_ns):
        recent[found.entry.path] = FileVersion(found.path_text, found.file_stat)
    for host_index in range(host_count):
        open_files.hold(host_index, recent.values())
    return recent


def capture_files(tree: SourceTree, recent: dict[bytes, FileVersion], known: KnownFiles) -> None:
    """Bring the `recent` files up to date, also in `tree`, and hash or copy them."""
    total_bytes = 0
    for path, version in sorted(recent.items(), key=lambda item: item[1].stamp.size):
        with suppress_failed_call():  # A later read finds out why.
            found = version.stat()
            has_changed = not is_same_version(found, version.stamp)
            if has_changed and tree.has_replaced_parent(path):
                continue  # Its siblings may be those of the old directory.
            version.stamp = found
            tree.update_file(path, found)
            if not version.look_for_writer():
                version.digest = known.find(path, found)
            if version.digest is not None:
                continue
            total_bytes += found.size
            if not _is_worth_hashing(version, total_bytes):
                continue
            found = version.capture()
            tree.update_file(path, found)
            if total_bytes <= MAX_COPIED_BYTES:
                version.copy_to_memory()
            if version.digest is not None and not version.is_touched:
                known.add_stat(path, found, version.digest, tree.started_ns)


def _is_worth_hashing(version: FileVersion, total_bytes: int) -> bool:
    """Return whether to hash a file now. `total_bytes` is its size and that of the smaller ones."""
    age_s = abs(time.time() - version.stamp.mtime_ns / 10**9)  # The mtime may lie in the future.
    if version.may_have_writer or age_s < MAX_WRITER_PAUSE_S:
        return True
    if age_s < MAX_LOG_PAUSE_S:
        return total_bytes <= MAX_HASHED_BYTES
    return total_bytes <= MAX_COPIED_BYTES
