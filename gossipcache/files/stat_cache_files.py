"""Keep the stat caches of a user's directories, and the records of `delete_guard`, on disk.

Both are a checksum followed by a `StatCache`. Losing a cache only costs time. Losing a record could
cost the user a file, so it is synced, and its damage is reported.
"""

import os
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path, PurePath

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from gossipcache.files.stat_cache import UNKNOWN_PATHS, CachedFile, StatCache
from gossipcache.home.default_home import find_checkout_root, list_checkout_roots
from gossipcache.home.directory import Home
from gossipcache.home.private_files import make_private_directories, write_private_file
from gossipcache.system.os_errors import failed_call, suppress_failed_call
from gossipcache.system.packed import PackedMap, append_map, find_container
from gossipcache.system.paths import find_real_path, is_present, read_if_present

MAX_UNUSED_S = 30 * 86400
MAX_UNPACKED_BYTES = 2**21
"""A cache of this size has about 30,000 files, and takes five times as much as objects."""
_CHECKSUM_BYTES = 32
_MAX_EXAMINED_CACHES = 1000
"""Each exported single file has a cache, so there may be too many to examine at every save."""


class StatCacheFile:
    """The file that holds what the command `purpose` knows about `directory`.

    It needs no sync: a torn file counts as empty.
    """

    def __init__(self, home: Home, purpose: str, directory: PurePath | str) -> None:
        self._path = find_checkout_root(home) / f"stat-cache/{purpose}-{_derive_key(directory)}"

    def load(self) -> StatCache:
        """Return the saved cache, or an empty one if it is missing, damaged or unreadable."""
        with suppress_failed_call(msgspec.DecodeError):
            return _read(self._path) or StatCache()
        return StatCache()

    def save(self, cache: StatCache) -> OSError | None:
        """Save `cache`, or return the error of the disk. The old file is then intact."""
        return _write(self._path, cache, sync=False)

    def load_packed(self) -> tuple[StatCache, Mapping[bytes, CachedFile]]:
        """Like `load`, but return the `files` separately. If they are many, they stay encoded."""
        with suppress_failed_call(msgspec.DecodeError):
            body = _read_body(self._path) or memoryview(b"")
            if len(body) <= MAX_UNPACKED_BYTES:
                cache = msgspec.msgpack.decode(body, type=StatCache)
                return replace(cache, files={}), cache.files
            files = find_container(body, 0)
            cache = msgspec.msgpack.decode(files.encode_struct_without_items(), type=StatCache)
            return cache, PackedMap(CachedFile, files)
        return StatCache(), {}

    def save_packed(
        self, cache: StatCache, files: Iterable[tuple[bytes, CachedFile]]
    ) -> OSError | None:
        """Like `save`, with `files` in place of those of `cache`. Each is encoded as it comes."""
        old = find_container(msgspec.msgpack.encode(cache), 0)
        data = bytearray(_CHECKSUM_BYTES) + old.data[: old.start]
        append_map(data, files)
        data += old.data[old.stop :]
        return _write_with_checksum(self._path, data, sync=False)


class DeleteRecordFile:
    """The file that holds what `delete_guard` knows about the output `directory`.

    A record in the export's stat cache counts too. Earlier builds kept it there, and it stays there
    until this file has been saved.

    Attributes:
        is_damaged: Whether `load` has found a record of which nothing can be read.
    """

    def __init__(self, home: Home, directory: PurePath | str) -> None:
        self.is_damaged = False
        key = _derive_key(directory)
        self._names = f"delete-records/{key}", f"stat-cache/export-{key}"
        self._root = find_checkout_root(home)
        # Root writes nothing to another user's home, but respects what that user has recorded.
        self._other_roots = {*list_checkout_roots(home), home.checkouts_path} - {self._root}

    def load(self) -> StatCache:
        """Return the record, in which a damaged file protects everything. Raises `OSError`."""
        record, self.is_damaged = self._load_from(self._root)
        # We use another root while the usual one is read-only, and that must lift no protection.
        for root in self._other_roots:
            with suppress(PermissionError):  # After `sudo`, the usual root may belong to root.
                _add_foreign_paths(record, self._load_from(root)[0])
        return record

    def _load_from(self, root: Path) -> tuple[StatCache, bool]:
        """Return the record under `root`, and whether it is damaged."""
        record = None
        try:
            record = _read(root / self._names[0])
            copy = _read(root / self._names[1]) or StatCache()
        except msgspec.DecodeError:
            if record is None:
                return StatCache(foreign_paths=(UNKNOWN_PATHS,)), True
            return record, False
        if record is None:
            return replace(copy, files={}, unsynced_files={}, boot_id=""), False
        _add_foreign_paths(record, copy)
        return record, False

    def save(self, record: StatCache) -> OSError | None:
        """Save `record` durably, or return the error of the disk. The old file is then intact."""
        path = self._root / self._names[0]
        with suppress_failed_call(msgspec.DecodeError):
            if _read(path) == record:  # An export that changes nothing waits for no sync.
                os.utime(path)
                return None
        return _write(path, record, sync=True)


def _add_foreign_paths(record: StatCache, other: StatCache) -> None:
    record.foreign_paths = tuple(sorted({*record.foreign_paths, *other.foreign_paths}))


def _derive_key(directory: PurePath | str) -> str:
    return blake3(os.fsencode(find_real_path(directory))).hexdigest(16)


def _read(path: Path) -> StatCache | None:
    """Return None if the file is missing. Raises `OSError`, or `DecodeError` if it is damaged."""
    body = _read_body(path)
    return None if body is None else msgspec.msgpack.decode(body, type=StatCache)


def _read_body(path: Path) -> memoryview | None:
    """Like `_read`, but only verify the checksum, and return what follows it."""
    data = read_if_present(path)
    if not data and not is_present(path):
        return None
    checksum, body = data[:_CHECKSUM_BYTES], memoryview(data)[_CHECKSUM_BYTES:]
    if blake3(body).digest() != checksum:
        raise msgspec.DecodeError("wrong checksum")
    return body


def _write(path: Path, cache: StatCache, *, sync: bool) -> OSError | None:
    data = bytearray(_CHECKSUM_BYTES)
    msgspec.msgpack.Encoder().encode_into(cache, data, _CHECKSUM_BYTES)
    return _write_with_checksum(path, data, sync=sync)


def _write_with_checksum(path: Path, data: bytearray, *, sync: bool) -> OSError | None:
    """Fill in the checksum at the start of `data`, write it, and remove unused sibling files."""
    data[:_CHECKSUM_BYTES] = blake3(memoryview(data)[_CHECKSUM_BYTES:]).digest()
    try:
        make_private_directories(path.parent)
        write_private_file(path, data, sync=sync)
    except failed_call() as error:
        return error
    with suppress_failed_call():
        _remove_unused(path.parent)
    return None


def _remove_unused(directory: Path) -> None:
    for path in islice(directory.iterdir(), _MAX_EXAMINED_CACHES):
        if path.stat().st_mtime < time.time() - MAX_UNUSED_S:
            if _may_protect_files(path):
                os.utime(path)  # So that we do not read it at every save.
            else:
                path.unlink()


def _may_protect_files(path: Path) -> bool:
    try:
        return bool((_read(path) or StatCache()).foreign_paths)
    except msgspec.DecodeError:
        return not path.name.startswith((".", "import-", "send-"))
