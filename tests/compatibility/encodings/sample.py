"""How an encoding is sampled, and the inputs that several samples share."""

import hashlib
import json
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from gossipcache.model.ids import Address
from gossipcache.protocol.signing import Identity

ALICE, BOB, ROOT_KEY, SIGNING_KEY = (Identity(bytes(range(at, at + 32))) for at in range(4))
CLUSTER_ID = b"clusters"
NOW_S = 1_800_000_001
ADDRESSES = (Address("192.0.2.1", 258), Address("2001:db8::1", 772), Address("node.example", 1286))

Values = dict[str, Callable[[], Any]]


@dataclass(frozen=True)
class Encoding:
    """A format whose saved bytes have to keep their meaning.

    The writer may produce other bytes, as it does with another version of zstd or a new field.
    """

    write: Callable[[], bytes]
    read: Callable[[bytes], Any]


def to_json(value: Any) -> Any:
    """Return `value` as it is after saving and loading it. Bytes become Base64."""
    return json.loads(msgspec.json.encode(value))


def make_noise(size: int, seed: str = "") -> bytes:
    return hashlib.shake_128(seed.encode()).digest(size)


def summarize(data: bytes | bytearray | memoryview) -> str:
    """Return a stand-in for bytes that are too many to save."""
    return f"{len(data)} bytes, sha256:{hashlib.sha256(data).hexdigest()}"


@contextmanager
def temporary_directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as name:
        yield Path(name)
