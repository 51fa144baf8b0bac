"""Describe a file at an origin, and verify it against the origin's checksum."""

from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from functools import cached_property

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


class FileVerifier:
    """Hashes a file, and raises `IntegrityError` at its last chunk unless the checksum matches."""

    def __init__(self, context: FrontendContext, file: MirroredFile) -> None:
        self._env = context.env
        self._file = file
        self._hasher = None if file.checksum is None else file.checksum.create_hasher()
        self._remaining_bytes = file.size

    async def update(self, chunk: Buffer) -> None:
        if self._hasher is None or self._file.checksum is None:
            return
        await update_hash(self._env, self._hasher.update, chunk)
        self._remaining_bytes -= len(chunk)
        if self._remaining_bytes:
            return
        expected, found = self._file.checksum.expected, self._hasher.digest()
        if found != expected:
            raise IntegrityError(
                f"checksum mismatch in a file from the origin: expected {expected.hex()}, found"
                f" {found.hex()}",
                "try again later",
            )
