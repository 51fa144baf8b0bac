"""Create the directories that the benchmarks transfer, and edit and compare them."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random

import trio

from bench.measure import MIB

FULL_SIZE_BYTES = 1024 * MIB
"""The `--size-mib` at which the inputs have their nominal sizes. They scale with it."""
VIRTUALENV_FILES = 9000
VIRTUALENV_BYTES = 200 * MIB
SHARD_COUNT = 4
FILES_PER_DIRECTORY = 1000
_PYC_TO_SOURCE_RATIO = 1.3


def create_virtualenv(directory: Path, scale: float) -> None:
    """Create a virtualenv, and fill it with compiled copies of the packages installed here."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory], check=True)
    (site_packages,) = directory.glob("lib/*/site-packages")
    packages = _choose_packages(scale * VIRTUALENV_FILES, scale * VIRTUALENV_BYTES)
    subprocess.run(["cp", "--archive", *packages, site_packages], check=True)
    # As with pip, a file that does not compile is no error.
    compile_all = [sys.executable, "-W", "ignore", "-m", "compileall", "-qq", "-j0"]
    subprocess.run([*compile_all, site_packages], check=False)
    # Another user may send it, and the bytecode that a node has written is private.
    subprocess.run(["chmod", "--recursive", "a+rX", directory], check=True)


def _choose_packages(max_files: float, max_bytes: float) -> list[Path]:
    """Return the installed packages that fit both limits, and nearly reach them."""
    installed = sorted(Path(trio.__file__).parent.parent.iterdir())
    sizes = {path: _estimate_file_sizes(path) for path in installed if path.suffix != ".pth"}
    chosen: list[Path] = []
    # Packages with many files have too few bytes, so we leave room for some with large files.
    for measure, reserved_files in ((len, 0.05 * max_files), (sum, 0)):
        for path in sorted(sizes, key=lambda path: -measure(sizes[path])):
            file_count, size_bytes = len(sizes[path]), sum(sizes[path])
            fits = 0 < file_count <= max_files - reserved_files and size_bytes <= max_bytes
            if fits and path not in chosen:
                chosen.append(path)
                max_files -= file_count
                max_bytes -= size_bytes
    return chosen


def _estimate_file_sizes(package: Path) -> list[float]:
    """Return the sizes that the files of `package` will have once it is compiled."""
    sizes: list[float] = []
    for path in walk_files(package) if package.is_dir() else [package]:
        if path.suffix != ".pyc":
            sizes.append(path.stat().st_size)
        if path.suffix == ".py":
            sizes.append(sizes[-1] * _PYC_TO_SOURCE_RATIO)
    return sizes


def add_line(path: Path) -> None:
    path.write_bytes(b"# edited\n" + path.read_bytes())


def create_model(directory: Path, size_bytes: int) -> None:
    """Create a `config.json` beside shards of about `size_bytes` in total."""
    directory.mkdir()
    (directory / "config.json").write_text("{}")
    # A new prefix for each block makes all leaves differ, and is much faster than new blocks.
    block = bytearray(os.urandom(MIB))
    for number in range(SHARD_COUNT):
        with (directory / f"model-{number}.safetensors").open("wb") as file:
            for _ in range(max(1, size_bytes // SHARD_COUNT // MIB)):
                block[:16] = os.urandom(16)
                file.write(block)


def edit_config(model: Path) -> None:
    """Replace `config.json` with a longer file, leaving any hard link to the old one alone."""
    path = model / "config.json"
    text = path.read_text()
    path.unlink()
    path.write_text(text + "\n")


def create_dataset(directory: Path, file_count: int, mean_size_bytes: int) -> None:
    """Create `file_count` files of random content in numbered subdirectories."""
    random = Random(0)
    for start in range(0, file_count, FILES_PER_DIRECTORY):
        subdirectory = directory / f"{start // FILES_PER_DIRECTORY:04}"
        subdirectory.mkdir(parents=True)
        count = min(FILES_PER_DIRECTORY, file_count - start)
        add_files(subdirectory, count, mean_size_bytes, random)


def add_files(directory: Path, count: int, mean_size_bytes: int, random: Random) -> None:
    for _ in range(count):
        with open(f"{directory}/{random.getrandbits(64):016x}.bin", "xb", buffering=0) as file:
            if mean_size_bytes:
                file.write(random.randbytes(random.randint(0, 2 * mean_size_bytes)))


def walk_files(directory: Path) -> Iterator[Path]:
    """Yield the regular files below `directory`, without following symlinks."""
    with os.scandir(directory) as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                yield from walk_files(Path(entry.path))
            elif entry.is_file(follow_symlinks=False):
                yield Path(entry.path)


def list_modules(virtualenv: Path) -> list[Path]:
    return sorted(path for path in walk_files(virtualenv) if path.suffix == ".py")


def measure_files(directory: Path) -> tuple[int, int]:
    """Return the number of regular files below `directory`, and their total size."""
    sizes = [path.stat().st_size for path in walk_files(directory)]
    return len(sizes), sum(sizes)


def verify_copy(source: Path, output: Path) -> None:
    """Raise `CalledProcessError` unless the contents and the targets of symlinks are equal."""
    subprocess.run(
        ["diff", "--recursive", "--brief", "--no-dereference", source, output], check=True
    )


def remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
