"""Describe a file at an origin, and verify it against the origin's checksum."""

from collections.abc import AsyncGenerator, Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from gossipcache.errors import IntegrityError
from gossipcache.gateway.context import FrontendContext
from gossipcache.gateway.hashing import Hasher, update_hash
from gossipcache.gateway.mirror.names import MirrorKey, build_mirror_name
from gossipcache.model.ids import TaskId, derive_task_id
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, TaskQuery
from gossipcache.system.filesystem import Buffer


@dataclass(frozen=True)
class OriginChecksum:
    """The checksum that an origin gives for a file."""

    create_hasher: Callable[[], Hasher]
    expected: bytes


@dataclass(frozen=True)
class MirroredFile:
    """One immutable version of a file at an origin."""

    key: MirrorKey
    """Files with the same key share one copy, and its unverified spool.

    It must therefore change with the content, and differ between origins.
    """
    upstream: str
    """The name of the model, image or bucket."""
    size: int
    etag: str
    checksum: OriginChecksum | None
    iter_range: Callable[[int, int], AsyncGenerator[bytes]]
    """Fetches a half-open range from the origin."""
    modified_at: float | None = None
    """The Unix time since which the requested name has had this content, if that is known."""

    @cached_property
    def name(self) -> TaskQuery:
        return build_mirror_name(self.key)

    @property
    def task_id(self) -> TaskId:
        return derive_task_id(self.name.cid, "")

    @property
    def is_spooled(self) -> bool:
        return self.size > MAX_BATCHED_FILE_BYTES

    @property
    def is_verified_late(self) -> bool:
        """Whether clients get its bytes before they are compared with a checksum."""
        return self.is_spooled and self.checksum is not None


class Prefix(NamedTuple):
    """The first `size` bytes of a file, hashed with the algorithm of the origin's checksum."""

    size: int
    digest: bytes


class FileVerifier:
    """Hashes a file, and raises `IntegrityError` at its last chunk unless the checksum matches.

    On the way, it compares the file with the prefixes that `earlier` attempts have received.
    """

    def __init__(
        self, context: FrontendContext, file: MirroredFile, earlier: Iterable[Prefix] = ()
    ) -> None:
        self._env = context.env
        self._file = file
        self._hasher = None if file.checksum is None else file.checksum.create_hasher()
        self._earlier = sorted(earlier)
        self._offset = 0
        self.has_mismatch = False
        """Whether this attempt or an earlier one is known to have received wrong bytes."""

    async def update(self, chunk: Buffer) -> None:
        if self._hasher is None or self._file.checksum is None:
            return
        rest = memoryview(chunk)
        while self._earlier and self._earlier[0].size <= self._offset + len(rest):
            prefix = self._earlier.pop(0)
            count = prefix.size - self._offset
            await self._hash(self._hasher, rest[:count])
            self.has_mismatch |= self._hasher.digest() != prefix.digest
            rest = rest[count:]
        await self._hash(self._hasher, rest)
        if self._offset < self._file.size:
            return
        expected, found = self._file.checksum.expected, self._hasher.digest()
        if found != expected:
            self.has_mismatch = True
            raise IntegrityError(
                f"checksum mismatch in a file from the origin: expected {expected.hex()}, found"
                f" {found.hex()}",
                "try again later",
            )

    def list_unverified(self) -> list[Prefix]:
        """Return the prefixes that a later attempt has to compare, shortest first.

        Our own stands for the earlier ones that it has been compared with.
        """
        if self._hasher is None or self._offset in (0, self._file.size):
            return self._earlier
        return [Prefix(self._offset, self._hasher.digest()), *self._earlier]

    async def _hash(self, hasher: Hasher, data: Buffer) -> None:
        await update_hash(self._env, hasher.update, data)
        self._offset += len(data)
