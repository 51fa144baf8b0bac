"""The files that the rows start from."""

import os
import random
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

LARGE_FILE_BYTES = 1_500_000
"""Too large to be packed, or to be sent inline."""

Tree = Mapping[str, bytes | str]
"""By its relative path, the content of each file or the target of each symbolic link."""


@dataclass(frozen=True)
class LargeFile:
    """Pseudorandom content. It is generated when needed, because every worker imports the rows."""

    seed: str


TreeChanges = Mapping[str, bytes | str | LargeFile | None]
"""Like a `Tree`. None removes a file."""


def write_tree(root: Path, changes: TreeChanges) -> None:
    for name, content in changes.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        match content:
            case bytes():
                path.write_bytes(content)
            case str():
                path.symlink_to(content)
            case LargeFile(seed):
                path.write_bytes(random.Random(seed).randbytes(LARGE_FILE_BYTES))


def read_tree(root: Path) -> Tree:
    """Return the files below `root`, except the temporary ones of gossipcache."""
    tree: dict[str, bytes | str] = {}
    for path in root.rglob("*"):
        name = str(path.relative_to(root))
        if ".gossipcache" in name:
            continue
        if path.is_symlink():
            tree[name] = os.readlink(path)
        elif path.is_file():
            tree[name] = path.read_bytes()
    return tree


def move_below(directory: str, changes: TreeChanges) -> TreeChanges:
    """Return `changes` with `directory` before each path."""
    return {f"{directory}/{name}": content for name, content in changes.items()}


OLD: TreeChanges = {
    "config": b"old",
    "dropped": b"only in the old version",
    "license": b"unchanged",
    "latest": "config",
    "shards/index": b"unchanged too",
    "shards/weights": LargeFile("old"),
}
UPDATE: TreeChanges = {
    "added": b"only in the new version",
    "config": b"new",
    "dropped": None,
    "latest": "license",
    "shards/weights": LargeFile("new"),
}
NEW: TreeChanges = {**OLD, **UPDATE}
