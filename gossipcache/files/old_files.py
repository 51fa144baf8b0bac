"""Make room for an update that does not fit beside the old version."""

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress

from gossipcache.files.atomic_write import StagedOutput
from gossipcache.files.dir_handles import PathParts
from gossipcache.system.filesystem import FileStat

REMOVE_FIRST_HINT = (
    "free up space, or add `remove_first=True`, which leaves the output incomplete until the end"
)


class OldFiles:
    """The files and symlinks at those `paths` of an output that an update replaces or deletes."""

    def __init__(self, output: StagedOutput, paths: Iterable[PathParts]) -> None:
        self._output = output
        self._stats: dict[PathParts, FileStat] = {}
        for parts in paths:
            stat = output.comparison.stat_if_permitted(parts)
            if stat is not None and stat.kind != "directory":
                self._stats[parts] = stat

    def measure_freed_bytes(self) -> int:
        """Return the space that `remove` frees, unless an open file or a snapshot holds it."""
        files = {stat.file_id: stat for stat in self._stats.values()}
        links = Counter(stat.file_id for stat in self._stats.values())
        freed = (stat for stat in files.values() if stat.links == links[stat.file_id])
        return sum(stat.allocated_bytes for stat in freed)

    def remove(self) -> int:
        """Remove the files, and return their number.

        Even those that free nothing go, so that an interrupted commit cannot mix two versions.
        A replacement still gets the permissions of the old file. Raises `DirectoryMoved`.
        """
        self._output.check_not_moved(self._stats)
        for parts in self._stats:
            with suppress(FileNotFoundError):
                self._output.dirs.remove(parts)
        return len(self._stats)
