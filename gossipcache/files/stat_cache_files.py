"""Keep the stat caches of a user's directories on disk.

Losing one costs time, and makes `delete_guard` judge an output as if it had had no export.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from itertools import islice
from pathlib import Path, PurePath

import msgspec
from blake3 import blake3

from gossipcache.files.stat_cache import StatCache
from gossipcache.home.default_home import find_checkout_root, list_checkout_roots
from gossipcache.home.directory import Home
from gossipcache.home.private_files import make_private_directories, write_private_file
from gossipcache.system.paths import read_if_present

MAX_UNUSED_S = 30 * 86400
_CHECKSUM_BYTES = 32
_MAX_EXAMINED_CACHES = 1000
"""Each exported single file has a cache, so there may be too many to examine at every save."""


class StatCacheFile:
    """The file that holds what the command `purpose` knows about `directory`.

    It starts with a checksum, so it needs no sync: a torn file counts as empty.
    """

    def __init__(self, home: Home, purpose: str, directory: PurePath | str) -> None:
        key = blake3(os.fsencode(os.path.realpath(directory))).hexdigest(16)
        name = f"stat-cache/{purpose}-{key}"
        self._path = find_checkout_root(home) / name
        # Root writes nothing to another user's home, but respects what that user has recorded.
        roots = (*list_checkout_roots(home), home.checkouts_path)
        self._other_paths = {root / name for root in roots} - {self._path}

    def load(self) -> StatCache:
        """Return the saved cache, or an empty one if it is missing, damaged or unreadable."""
        with suppress(OSError):
            return _read_cache(self._path)
        return StatCache()

    def load_record(self) -> StatCache:
        """Like `load`, but for `delete_guard`. Raises `OSError` if the file is unreadable."""
        cache = _read_cache(self._path)
        # We use another root while the usual one is read-only, and that must lift no protection.
        for path in self._other_paths:
            with suppress(PermissionError):  # After `sudo`, the usual root may belong to root.
                foreign_paths = {*cache.foreign_paths, *_read_cache(path).foreign_paths}
                cache.foreign_paths = tuple(sorted(foreign_paths))
        return cache

    def save(self, cache: StatCache) -> OSError | None:
        """Save `cache`, and remove the caches that are no longer used.

        Returns the error if the disk does not allow it. The old file is then intact.
        """
        body = msgspec.msgpack.encode(cache)
        try:
            make_private_directories(self._path.parent)
            write_private_file(self._path, blake3(body).digest() + body, sync=False)
        except OSError as error:
            return error
        with suppress(OSError):
            _remove_unused(self._path.parent)
        return None


def _read_cache(path: Path) -> StatCache:
    data = read_if_present(path)
    checksum, body = data[:_CHECKSUM_BYTES], data[_CHECKSUM_BYTES:]
    with suppress(msgspec.DecodeError):
        if blake3(body).digest() == checksum:
            return msgspec.msgpack.decode(body, type=StatCache)
    return StatCache()


def _remove_unused(directory: Path) -> None:
    for path in islice(directory.iterdir(), _MAX_EXAMINED_CACHES):
        if path.stat().st_mtime < time.time() - MAX_UNUSED_S:
            path.unlink()
