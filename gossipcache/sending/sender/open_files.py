"""Keep source files open while a host needs them, so that they outlive a rotation."""

import resource
import threading
from collections import Counter, defaultdict
from collections.abc import Iterable

from gossipcache.sending.file_version import FileVersion

MAX_OPEN_FILES = 1024


class OpenFiles:
    """The files that are held for each host, by its index. The methods are thread-safe.

    Attributes:
        capacity: How many files `hold` keeps open, for all hosts together.
    """

    def __init__(self) -> None:
        descriptor_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.capacity = min(MAX_OPEN_FILES, descriptor_limit // 4)
        self._lock = threading.Lock()
        self._files: dict[int, set[FileVersion]] = defaultdict(set)
        self._host_counts: Counter[FileVersion] = Counter()

    def hold(self, host_index: int, files: Iterable[FileVersion], *, force: bool = False) -> None:
        """Open `files` in their order, as far as there is room, or with `force` all of them."""
        with self._lock:
            held = self._files[host_index]
            for file in files:
                if file in held:
                    continue
                if file not in self._host_counts:
                    if len(self._host_counts) >= self.capacity and not force:
                        continue
                    file.hold()
                held.add(file)
                self._host_counts[file] += 1

    def release(self, host_index: int, files: Iterable[FileVersion]) -> None:
        """Close those of `files` that no other host needs. An open file keeps its disk space."""
        with self._lock:
            held = self._files[host_index]
            for file in held.intersection(files):
                held.remove(file)
                self._host_counts[file] -= 1
                if not self._host_counts[file]:
                    del self._host_counts[file]
                    file.release()

    def release_host(self, host_index: int) -> None:
        self.release(host_index, self._files[host_index])

    def close(self) -> None:
        for host_index in list(self._files):
            self.release_host(host_index)
