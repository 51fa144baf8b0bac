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
from gossipcache.home.default_home import find_checkout_root
from gossipcache.home.directory import Home
from gossipcache.home.private_files import make_private_directories

MAX_UNUSED_S = 30 * 86400
_CHECKSUM_BYTES = 32
_MAX_EXAMINED_CACHES = 1000
"""Each exported single file has a cache, so there may be too many to examine at every save."""


class StatCacheFile:
    """The file that holds what the command `purpose` knows about `directory`.

    It starts with a checksum, so it needs no sync and no lock: a torn file counts as empty.
    """

    def __init__(self, home: Home, purpose: str, directory: PurePath | str) -> None:
        key = blake3(os.fsencode(os.path.realpath(directory))).hexdigest(16)
        self._path = find_checkout_root(home) / "stat-cache" / f"{purpose}-{key}"

    def load(self) -> StatCache:
        """Return the saved cache, or an empty one if it is missing or damaged."""
        with suppress(OSError, msgspec.DecodeError):
            data = self._path.read_bytes()
            checksum, body = data[:_CHECKSUM_BYTES], data[_CHECKSUM_BYTES:]
            if blake3(body).digest() == checksum:
                return msgspec.msgpack.decode(body, type=StatCache)
        return StatCache()

    def save(self, cache: StatCache) -> None:
        """Save `cache` if the disk allows it, and remove the caches that are no longer used."""
        body = msgspec.msgpack.encode(cache)
        with suppress(OSError):
            make_private_directories(self._path.parent)
            self._path.write_bytes(blake3(body).digest() + body)
            _remove_unused(self._path.parent)


def _remove_unused(directory: Path) -> None:
    for path in islice(directory.iterdir(), _MAX_EXAMINED_CACHES):
        if path.stat().st_mtime < time.time() - MAX_UNUSED_S:
            path.unlink()
