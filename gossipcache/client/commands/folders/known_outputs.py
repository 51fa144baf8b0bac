"""Remember the small files that the export of a folder has written.

The driver compares a small file with the node's copy, and so downloads one that was evicted. It has
its own stat cache for the large ones.
"""

import os
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import PurePath

from blake3 import blake3

from gossipcache.client.commands.folders.layout import Member
from gossipcache.files.known_files import KnownFiles
from gossipcache.files.stat_cache import CLOCK_TICK_NS
from gossipcache.files.stat_cache_files import StatCacheFile
from gossipcache.home.directory import Home
from gossipcache.model.results import ClusterEntry
from gossipcache.protocol.digests import has_digest
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.os_errors import suppress_failed_call


class KnownOutputs:
    """The files below `root` that are known to be an entry's current version, with its modes."""

    def __init__(self, home: Home, root: PurePath) -> None:
        self._root = root
        self._disk = OsDisk()
        self._cache_file = StatCacheFile(home, "folder", root)
        self._known = KnownFiles(self._cache_file.load(), time.time_ns, time.sleep)

    def is_up_to_date(self, member: Member) -> bool:
        found = self._disk.stat(self._root / member.path)
        if found is None:
            return False
        return self._known.find(os.fsencode(member.path), found) == _derive_id(member.entry)

    def record(self, exported: Sequence[Member]) -> None:
        """Add small files that an export has just written or compared, and save the cache."""
        if not exported:
            return
        # A file that was written in this tick of the clock could change again, and keep its times.
        time.sleep(CLOCK_TICK_NS / 10**9)
        for member in exported:
            with suppress_failed_call():  # Another program may be changing the output.
                self._identify(member)
        self._known.sync(self._disk, self._root)
        self._cache_file.save(self._known.build_cache())

    def _identify(self, member: Member) -> None:
        """Read a file again, because it may have changed since the export has written it."""
        entry = member.entry

        def read(file: DiskFile) -> bytes | None:
            data = file.read_at(0, entry.size + 1)
            return _derive_id(entry) if has_digest(data, entry.digest) else None

        with closing(self._disk.open(self._root / member.path, "read")) as file:
            self._known.identify(os.fsencode(member.path), file, file.stat(), read)


def _derive_id(entry: ClusterEntry) -> bytes:
    # A listing has no modes or times, but a change of them raises the version of the record.
    return blake3(f"{entry.entry_id} {entry.version} {entry.digest}".encode()).digest()
