"""Files and directories that start with their own label, so that any reader can verify them.

A label is a unique word and a size, such as `v17:200000`.
"""

from __future__ import annotations

import os
import random
import re
from pathlib import Path

from tests.faults.history import CORRUPT

MAX_RANDOM_BYTES = 1_200_000
"""The rest of a larger file is a hole, which is slow to verify but free to transfer."""
_LABEL = re.compile(rb"(\w+:\d{1,8})\n")


def generate_bytes(label: str) -> bytes:
    size_bytes = int(label.rpartition(":")[2])
    data = f"{label}\n".encode() + random.Random(label).randbytes(min(size_bytes, MAX_RANDOM_BYTES))
    return data.ljust(size_bytes, b"\0")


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
