"""Files and directories that start with their own label, so that any reader can verify them.

A label is a unique word and a size, such as `v17:200000`. Contents whose word starts with
`SIMILAR_PREFIX` differ in only a few bytes, so nodes send patches between them.
"""

import os
import random
import re
from pathlib import Path

from tests.faults.history import CORRUPT

MAX_RANDOM_BYTES = 1_200_000
"""The rest of a larger file is a hole, which is slow to verify but free to transfer."""
SIMILAR_PREFIX = "similar"
CHANGE_STRIDE_BYTES = 100
"""Similar contents differ in every leaf, so that a mix of two versions cannot go unnoticed."""
_LABEL = re.compile(rb"(\w+:\d{1,8})\n")


def generate_bytes(label: str) -> bytes:
    size_bytes = int(label.rpartition(":")[2])
    header, rng = f"{label}\n".encode(), random.Random(label)
    random_bytes = min(size_bytes, MAX_RANDOM_BYTES)
    if not label.startswith(SIMILAR_PREFIX):
        return (header + rng.randbytes(random_bytes)).ljust(size_bytes, b"\0")
    data = bytearray(random.Random(SIMILAR_PREFIX).randbytes(random_bytes))
    changed = slice(rng.randrange(CHANGE_STRIDE_BYTES), None, CHANGE_STRIDE_BYTES)
    data[changed] = rng.randbytes(len(data[changed]))
    data[: len(header)] = header
    return bytes(data).ljust(size_bytes, b"\0")


def generate_directory(label: str) -> dict[str, bytes]:
    """Return the files of a directory, by relative path."""
    return {
        "main": generate_bytes(label),
        f"nested/{label}": label.encode(),
        # Nodes copy unchanged files from the previous version instead of downloading them.
        "unchanged": generate_bytes("unchanged:300000"),
    }


def write_content(path: Path, label: str, *, is_directory: bool) -> None:
    if not is_directory:
        content = generate_bytes(label)
        path.write_bytes(content[: len(label) + 1 + MAX_RANDOM_BYTES])
        os.truncate(path, len(content))
        return
    for name, data in generate_directory(label).items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_bytes(data)


def identify_bytes(data: bytes) -> str:
    """Return the label of `data`, or `CORRUPT` if any byte is wrong."""
    label = _parse_label(data)
    return label if label and data == generate_bytes(label) else CORRUPT


def identify_path(path: Path) -> str:
    """Return the label of a file or directory, or `CORRUPT` if it is missing or wrong."""
    if path.is_file():
        return identify_bytes(path.read_bytes())
    files = {str(f.relative_to(path)): f.read_bytes() for f in path.rglob("*") if f.is_file()}
    label = _parse_label(files.get("main", b""))
    return label if label and files == generate_directory(label) else CORRUPT


def _parse_label(data: bytes) -> str | None:
    match = _LABEL.match(data)
    return match[1].decode() if match else None
