"""Find out whether a host's output is the sender's own source.

The sender may be one of the hosts, or share a file system with them. Paths cannot tell, because
mounts differ, and inode numbers cannot either, because machines are cloned from one image. A host
that has something to change therefore creates empty files, and the sender looks for them. Unlike
directories, they fit on a full disk.

The marker with the number 0 is in DIR, and the others are in each DIR/NAME that is a directory.
Scans and `--delete` ignore them, because they are named like staging directories.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path, PurePath

from gossipcache.errors import Conflict
from gossipcache.files.reserved_names import staging_dir_name
from gossipcache.system.os_errors import failed_call
from gossipcache.system.paths import is_present


def _format_marker(token: str, number: int) -> str:
    return staging_dir_name(f"{token}-{number}")


@contextmanager
def plant_markers(directory: Path, names: Sequence[str], token: str) -> Iterator[None]:
    """Mark a host's `directory` and its entries `names` for the duration of the block."""
    with ExitStack() as stack:
        for number, parent in enumerate([directory, *(directory / name for name in names)]):
            marker = parent / _format_marker(token, number)
            with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
                marker.touch(0o600, exist_ok=False)
                stack.callback(marker.unlink)
        yield


class MarkerSearch:
    """The sender's search for the markers of one host. Its methods block.

    Args:
        names: The names that are being sent, in the order of the listing.
        directory: DIR, as the user has given it for that host.
    """

    def __init__(self, token: str, names: Sequence[str], directory: str) -> None:
        self._directory_marker = _format_marker(token, 0)
        numbered = enumerate(names, start=1)
        self._markers = {name: _format_marker(token, number) for number, name in numbered}
        self._directory = Path(os.path.realpath(os.path.expanduser(directory)))
        self._entries: dict[Path, set[str]] = {}

    def is_own_output(self, name: str, path: Path) -> bool:
        """Return whether DIR/NAME is the source `path` itself, which is absolute.

        Raises `Conflict` if the output and the source overlap in any other way.
        """
        source = Path(os.path.realpath(path))
        if self._markers[name] in self._list_markers(source):
            return True
        if path.name == name and self._directory_marker in self._list_markers(path.parent):
            return True
        if source.name == name and self._directory_marker in self._list_markers(source.parent):
            return True  # `path` is a symlink to the output.
        self.check_outside_outputs(source)
        inner = self._directory if self._directory.is_relative_to(source) else source
        if self._directory_marker in self._list_markers(inner):
            raise _make_overlap_error(path)
        return False

    def check_outside_outputs(self, path: Path) -> None:
        """Raise `Conflict` if `path`, which has no symlinks, lies in any DIR/NAME."""
        if any(map(self._is_output, (path, *path.parents))):
            raise _make_overlap_error(path)

    def check_not_destination(self, directory: PurePath) -> None:
        """Raise `Conflict` if a directory of the source is DIR, however the host spells it."""
        if is_present(Path(directory, self._directory_marker)):
            raise _make_overlap_error(Path(directory))

    def _is_output(self, directory: Path) -> bool:
        return bool(self._list_markers(directory) - {self._directory_marker})

    def _list_markers(self, directory: Path) -> set[str]:
        if directory not in self._entries:
            ours = {self._directory_marker, *self._markers.values()}
            self._entries[directory] = _select_present(directory, ours)
        return self._entries[directory]


def _select_present(directory: Path, names: set[str]) -> set[str]:
    try:
        # Unlike a lookup, opening a directory makes NFS ask the server for its entries.
        return names.intersection(os.listdir(directory))
    except failed_call():  # We may be allowed to search a directory, but not to list it.
        return {name for name in names if is_present(directory / name)}


def _make_overlap_error(path: Path) -> Conflict:
    return Conflict(
        f"cannot send {path}: it overlaps the output on this host",
        "choose a destination that neither contains the source nor lies inside it",
    )
