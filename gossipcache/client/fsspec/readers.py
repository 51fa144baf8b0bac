"""The files that fsspec reads from.

They have the interface of fsspec's `AbstractBufferedFile`, but do not derive from it. Its reads are
written in Python, and fetch blocks of a fixed size from whichever version is current.
"""

import io
from collections.abc import Buffer
from functools import partial
from typing import Any, SupportsIndex

from fsspec.caching import BaseCache, MMapCache
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from gossipcache.client.fsspec.errors import translate_errors
from gossipcache.client.fsspec.mixed_reads import FooterCheckingReader, ParquetFooters
from gossipcache.client.fsspec.paths import FileInfo, join_tag, split_tag
from gossipcache.client.fsspec.shared_position import SharedPosition
from gossipcache.client.library.file import READ_BUFFER_BYTES, EntryFile


class CacheableFile(EntryFile):
    """An `EntryFile` that reads through one of fsspec's caches once it is given one."""

    cache: BaseCache | None = None

    def readinto(self, buffer: Buffer) -> int:
        if self.cache is None:
            return super().readinto(buffer)
        view = memoryview(buffer).cast("B")
        data = self._read_cache(self.cache, len(view))
        view[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        if self.cache is None:
            return super().readall()
        return self._read_cache(self.cache, self.size)

    def _read_cache(self, cache: BaseCache, count: int) -> bytes:
        start = self.tell()
        data = bytes(cache._fetch(start, min(start + count, self.size)))
        self.seek(start + len(data))
        return data


class FileReader(FooterCheckingReader):
    """One version of a file. A pickled copy reads the same version, from the same position."""

    mode = "rb"

    def __init__(
        self,
        fs: AbstractFileSystem,
        path: str,
        file: CacheableFile,
        footers: ParquetFooters,
        *,
        block_size: int | str | None,
        may_reuse_footer: bool,
    ) -> None:
        name, tag = split_tag(path)
        self.fs, self.path, self._file = fs, path, file
        is_default = block_size in (None, "default")
        self.blocksize = AbstractBufferedFile.DEFAULT_BLOCK_SIZE if is_default else block_size
        """The size of the blocks that `blockcache::` stores. Other reads choose their own."""
        self._last_position = 0
        self._position = SharedPosition()
        super().__init__(file, join_tag(name, tag), tag, footers, may_reuse_footer=may_reuse_footer)

    def __repr__(self) -> str:
        return f"<FileReader {self.full_name!r}>"

    def __reduce_ex__(self, _protocol: SupportsIndex) -> tuple[Any, ...]:
        return self.fs._reopen, (self.path, self._file.found, self.loc, self.blocksize)

    @property
    def full_name(self) -> str:
        return str(self.fs.unstrip_protocol(self.path))

    @property
    def loc(self) -> int:
        """The position, which a closed file keeps."""
        return self._last_position if self.closed else self.tell()

    @property
    def details(self) -> FileInfo:
        """Describes the version that is open, whereas the file system describes the current one."""
        digest = self._file.found.digest
        return {"name": self.path, "size": self.size, "type": "file", "ETag": digest}

    def info(self) -> FileInfo:
        return self.details

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        return self._position.seek(partial(super().seek, offset, whence), self.tell)

    def read(self, size: int | None = -1, /) -> bytes:
        with self._position.restore(super().seek, self.tell):
            return super().read(size)

    def readuntil(self, char: bytes = b"\n", blocks: int | None = None) -> bytes:
        """Read up to and including `char`, or to the end. `blocks` is the size of each read."""
        data = bytearray()
        while part := self.read(blocks or READ_BUFFER_BYTES):
            search_start = max(0, len(data) - len(char) + 1)
            data += part
            index = data.find(char, search_start)
            if index >= 0:
                end = index + len(char)
                self.seek(end - len(data), io.SEEK_CUR)
                return bytes(data[:end])
        return bytes(data)

    def close(self) -> None:
        self._last_position = self.loc
        super().close()

    # `blockcache::` uses the rest. It assigns a cache, and `closed` after it has called `close`.

    @property
    def closed(self) -> bool:
        return self._file.closed

    @closed.setter
    def closed(self, is_closed: bool) -> None:
        if is_closed:
            self._file.close()

    @property
    def cache(self) -> BaseCache | None:
        return self._file.cache

    @cache.setter
    def cache(self, cache: BaseCache | None) -> None:
        if isinstance(cache, MMapCache):
            cache.multi_fetcher = None  # It reads by name, so its blocks could mix two versions.
        self._file.cache = cache

    def _fetch_range(self, start: int, end: int) -> bytes:
        with translate_errors(self.path):
            return self._file.read_slice(start, end)
