"""Generate or load the versions that the `delta` benchmark publishes."""

import io
import json
import random
import shutil
import sqlite3
import struct
import sysconfig
import tarfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from bench.measure import MIB

VERSION_COUNT = 8
CHANGED_WEIGHTS_FRACTION = 0.015
"""The effect of one AdamW step at a learning rate of 1e-5 on bf16 weights."""
MIN_SIZE_BYTES = 20 * MIB
"""Nodes create no patch for content under 16 MiB."""
_SHARDS = 5
_SQLITE_ROW_BYTES = 88
_STEP_LABELS = {"a": "1", "b": "1000000000000"}
"""Their lengths differ by more than a header's padding, so the weights move in the file."""

DATA_LAYOUT = """\
DIR/data/v0.safetensors to v7.safetensors   consecutive training steps
DIR/pairs/shards/{a,b}/                     one step, as a directory of shards
DIR/pairs/header/{a,b}                      one step, where b has a longer header
DIR/pairs/fine-tune/{a,b}                   fp32 weights, 20 steps apart (skipped if missing)
DIR/pairs/site-tar/{a,b}                    a tar of site-packages (optional)
DIR/pairs/sqlite/{a,b}                      a SQLite database (optional)"""

Weights = NDArray[np.uint16]
"""The bit patterns of bf16 values."""


@dataclass(frozen=True)
class Dataset:
    """Consecutive versions of a model's weights, and named pairs of an old and a new version."""

    versions: Sequence[Path]
    pairs: Mapping[str, Sequence[Path]]


def prepare_dataset(
    directory: Path, size_bytes: int, real_data: Path | None, log: Callable[[str], None]
) -> Dataset:
    """Load `real_data`, which follows `DATA_LAYOUT`, and generate the rest below `directory`.

    Raises:
        FileNotFoundError: `real_data` lacks a required path.
    """
    pair_bytes = max(size_bytes // 3, MIN_SIZE_BYTES)
    root = real_data or directory
    versions = [root / "data" / f"v{number}.safetensors" for number in range(VERSION_COUNT)]
    pairs = {name: _get_pair_paths(root, name) for name in ("shards", "header")}
    if real_data is None:
        log("generating weights")
        for path, weights in zip(versions, generate_steps(size_bytes, seed=0), strict=False):
            write_safetensors(path, weights)
        _write_weight_pairs(pairs["shards"], pairs["header"], pair_bytes)
    for path in (*versions, *pairs["shards"], *pairs["header"]):
        if not path.exists():
            raise FileNotFoundError(f"cannot load the data: {path} does not exist")
    fine_tune = _get_pair_paths(root, "fine-tune")
    if all(path.exists() for path in fine_tune):
        pairs["fine-tune"] = fine_tune
    for name, write_pair in (("site-tar", write_tar_pair), ("sqlite", write_sqlite_pair)):
        pairs[name] = _get_pair_paths(root, name)
        if not all(path.exists() for path in pairs[name]):
            log(f"generating {name}")
            old, new = pairs[name] = _get_pair_paths(directory, name)
            old.parent.mkdir(parents=True)
            write_pair(old, new, pair_bytes)
    return Dataset(versions, pairs)


def _get_pair_paths(root: Path, name: str) -> list[Path]:
    return [root / "pairs" / name / side for side in "ab"]


def generate_steps(size_bytes: int, seed: int) -> Iterator[Weights]:
    """Yield normally distributed weights, and then the same array after each training step."""
    rng = np.random.default_rng(seed)
    # Sampling from a table is several times faster than drawing each value.
    values = rng.normal(0.0, 0.2, 2**16).astype(np.float32)
    table = (values.view(np.uint32) >> 16).astype(np.uint16)
    weights = table[rng.integers(len(table), size=size_bytes // 2, dtype=np.uint16)]
    while True:
        yield weights
        changed = rng.integers(len(weights), size=int(len(weights) * CHANGED_WEIGHTS_FRACTION))
        weights[changed] += rng.choice(np.array([1, -1]).astype(np.uint16), len(changed))


def write_safetensors(path: Path, weights: Weights, step_label: str = "") -> None:
    """Write `weights` as a single tensor, creating the parent directories."""
    tensor = {"dtype": "BF16", "shape": [len(weights)], "data_offsets": [0, weights.nbytes]}
    header = json.dumps({"__metadata__": {"step": step_label}, "weights": tensor}).encode()
    header += b" " * (-len(header) % 8)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.write(struct.pack("<Q", len(header)) + header)
        file.write(weights.data)


def _write_weight_pairs(shards: Sequence[Path], files: Sequence[Path], size_bytes: int) -> None:
    steps = generate_steps(size_bytes, seed=1)
    for directory, file, weights in zip(shards, files, steps, strict=False):
        label = _STEP_LABELS[file.name]
        write_safetensors(file, weights, label)
        for number, shard in enumerate(np.array_split(weights, _SHARDS)):
            write_safetensors(directory / f"model-{number}.safetensors", shard, label)
        (directory / "config.json").write_text(json.dumps({"step": label}))


def write_tar_pair(old: Path, new: Path, size_bytes: int) -> None:
    """Archive installed files twice, adding 4% of them and editing 5% of the modules in `new`."""
    with tarfile.open(old, "w") as old_tar, tarfile.open(new, "w") as new_tar:
        for number, (name, content) in enumerate(_read_installed_files()):
            if number % 25 != 12:
                _add_to_tar(old_tar, name, content)
            if number % 20 == 0 and name.endswith(".py"):
                middle = content.find(b"\n", len(content) // 2) + 1
                content = content[:middle] + f"# Edit {number}.\n".encode() + content[middle:]
            _add_to_tar(new_tar, name, content)
            if old_tar.offset >= size_bytes:
                break


def _read_installed_files() -> Iterator[tuple[str, bytes]]:
    """Yield the names and contents of our packages' files, and then the standard library's."""
    for scheme in ("purelib", "stdlib"):
        root = Path(sysconfig.get_path(scheme))
        for path in sorted(root.rglob("*")):
            # Skip large libraries, because a single one could dominate the archive or the change.
            if path.suffix != ".pyc" and path.is_file() and path.stat().st_size < MIB:
                yield f"{scheme}/{path.relative_to(root)}", path.read_bytes()


def _add_to_tar(tar: tarfile.TarFile, name: str, content: bytes) -> None:
    member = tarfile.TarInfo(name)
    member.size = len(content)
    tar.addfile(member, io.BytesIO(content))


def write_sqlite_pair(old: Path, new: Path, size_bytes: int) -> None:
    """Write a database, and a copy in which an indexed column has changed in 1% of the rows."""
    rng, count = random.Random(0), size_bytes // _SQLITE_ROW_BYTES
    rows = (
        (key, rng.getrandbits(30), f"{key:010},/item/{key % 5000},{rng.getrandbits(144):x}")
        for key in range(count)
    )
    with closing(sqlite3.connect(old)) as database, database:
        database.execute("CREATE TABLE events (id INTEGER PRIMARY KEY, score INTEGER, line TEXT)")
        database.execute("CREATE INDEX events_by_score ON events (score)")
        database.executemany("INSERT INTO events VALUES (?, ?, ?)", rows)
    shutil.copy(old, new)
    updates = [(rng.getrandbits(30), key) for key in rng.sample(range(count), count // 100)]
    with closing(sqlite3.connect(new)) as database, database:
        database.executemany("UPDATE events SET score = ? WHERE id = ?", updates)
