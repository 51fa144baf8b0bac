"""Tell builds of this package apart, and keep the copies of them that are in use."""

import os
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from blake3 import blake3

from gossipcache.model.version import __version__
from gossipcache.system.os_errors import failed_call, suppress_failed_call

BUILDS_NAME = "gossipcache-builds"
"""The directory in which `send` and `cluster add` put their copies. It holds nothing else."""
BUILDS_DIRECTORY = f".local/share/{BUILDS_NAME}"
"""Its default place, below a host's home directory."""
RUNTIME_SIZES = "packages/gossipcache-sizes"
NUMPY_SIZES = "packages/numpy/gossipcache-sizes"
"""Each archive of a copy lists its files, in lines of the form `SIZE PATH`."""
_SOURCE_SUFFIXES = (".py", ".sh")


@cache
def compute_build_id() -> str:
    """Return a hash of the package's source, because different builds may share a version.

    A node calls this when it starts, so the cached result describes the code that it runs.
    """
    return _hash_source()


def has_installation_changed() -> bool:
    """Return whether the running build has been removed from the disk, or replaced there."""
    try:
        return compute_build_id() != _hash_source() or not os.path.exists(sys.prefix)
    except failed_call() as error:
        return isinstance(error, FileNotFoundError)


def _hash_source() -> str:
    package, hasher = str(Path(__file__).parent.parent), blake3()
    for path in sorted(_list_source_files(package)):
        hasher.update(blake3(os.fsencode(path.removeprefix(package))).digest())
        with open(path, "rb", buffering=0) as file:
            hasher.update(blake3(file.read()).digest())
    return hasher.hexdigest(8)


def _list_source_files(directory: str) -> Iterator[str]:
    with os.scandir(directory) as entries:
        for entry in entries:
            if entry.name.endswith(_SOURCE_SUFFIXES):
                yield entry.path
            elif entry.is_dir() and entry.name != "__pycache__":
                yield from _list_source_files(entry.path)


def format_build() -> str:
    """Return the name of the program, its release and its build."""
    return f"gossipcache {__version__} (build {compute_build_id()})"


def is_copy() -> bool:
    """Return whether another machine has installed the running build here."""
    return Path(sys.prefix).parent.name == BUILDS_NAME


def locate_copies() -> str:
    """Return the directory that holds the running copy, with `~` for the user's home."""
    directory, home = Path(sys.prefix).parent, os.path.expanduser("~")
    if directory.is_relative_to(home):
        return f"~/{directory.relative_to(home)}"
    return str(directory)


def find_damaged_file() -> str | None:
    """If the running build is a copy, return a file that it has lost, or whose size has changed."""
    packages = Path(__file__).parents[2]
    if packages.name != "packages":
        return None
    root = str(packages.parent)
    for listing in (Path(root, RUNTIME_SIZES), Path(root, NUMPY_SIZES)):
        lines = listing.read_bytes().splitlines() if listing.exists() else []
        for line in lines:
            size, _, name = os.fsdecode(line).partition(" ")
            path = f"{root}/{name}"
            try:
                if str(os.stat(path).st_size) != size:
                    return path
            except failed_call():
                return path
    return None


def protect_copy(user: str) -> None:
    """Keep the running build, if it is a copy, until `user` on this host protects another.

    An installation removes the old copies to which no symlink points.
    """
    if not is_copy():
        return
    link = Path(sys.prefix).with_name(f"{user}-{os.uname().nodename}")
    with suppress_failed_call():  # A node must start even on a full disk.
        draft = link.with_name(f"{link.name}-{os.getpid()}")
        draft.symlink_to(Path(sys.prefix).name)
        draft.rename(link)
