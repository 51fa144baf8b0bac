"""Hash streamed content without stalling the event loop."""

from collections.abc import Callable
from functools import partial
from typing import Protocol

from gossipcache.system.env import Env
from gossipcache.system.filesystem import Buffer

MAX_INLINE_HASH_BYTES = 64 * 1024
"""Hashing this much takes less time than switching to a worker thread."""


class Hasher(Protocol):
    """The part of the `hashlib` interface that the gateway uses."""

    def update(self, data: Buffer, /) -> None: ...
    def digest(self) -> bytes: ...


async def update_hash(env: Env, update: Callable[[Buffer], None], chunk: Buffer) -> None:
    """Call `update(chunk)`, in a worker thread if the chunk is large."""
    if len(chunk) <= MAX_INLINE_HASH_BYTES:
        update(chunk)
    else:
        await env.workers.run(partial(update, chunk))
