"""The directory in which a host keeps an unfinished download.

    source          the name of the host that has the source, if one has
    stream/         see `stream`
    store/content/  the files of the temporary node's store

It is on the file system of the output, so that large files become the output without a copy.

Anything may have put it there, for example tar. We therefore open each level without following
links, and reuse only our own regular files with no other name. Their readers verify them. All else
goes, including the store's index. The node rebuilds that, and then hashes each blob before use.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from gossipcache.errors import GossipcacheError, NoSpace, NotPermitted, from_code, normalize_error
from gossipcache.files.reserved_names import PARTIAL_SUFFIX, derive_reserved_name, staging_dir_name
from gossipcache.files.scratch import remove_abandoned_scratch
from gossipcache.home.default_home import find_checkout_root, resolve_home
from gossipcache.system.disk import OsDirHandle, OsDisk
from gossipcache.system.filesystem import FileStat
from gossipcache.system.os_errors import failed_call, suppress_failed_call

_SOURCE, _STREAM, _STORE, _CONTENT = "source", "stream", "store", "content"


class PartialDirectory:
    """`DIR/.NAME.gossipcache-partial`, which is created once it is needed.

    Hold the output's lock until `retire` or `close`. Always call `close`.

    Attributes:
        has_leftovers: Whether the directory existed before this command.
        foreign_path: The directory of another user, if we have stepped aside for one.

    Raises:
        NotPermitted: Another user has taken both of the names that it can have.
    """

    def __init__(self, directory: Path, name: str, source_host: str | None) -> None:
        self._source = os.fsencode(source_host or "")
        self.foreign_path: Path | None = None
        self._is_retired = False
        self._root: OsDirHandle | None = None
        with ExitStack() as stack:
            self._parent = stack.enter_context(closing(OsDisk().open_dir(directory)))
            self.path = directory / self._choose_name(directory, name)
            self._adopt_leftovers()
            stack.pop_all()
        self.has_leftovers = self._root is not None

    def _choose_name(self, directory: Path, name: str) -> str:
        """Step aside if a command of another user has left its download here."""
        usual = derive_reserved_name(name, PARTIAL_SUFFIX)
        personal = derive_reserved_name(name, f".uid-{os.geteuid()}{PARTIAL_SUFFIX}")
        candidates = [personal, usual] if self._parent.stat(personal) else [usual, personal]
        for candidate in candidates:
            found = self._parent.stat(candidate)
            if found is None or self._parent.is_own_uid(found.owner):
                return candidate
            self.foreign_path = directory / candidate
        raise make_foreign_owner_error(directory / personal)

    def _adopt_leftovers(self) -> None:
        found = self._parent.stat(self.path.name)
        if found is None:
            return
        if not _is_usable_directory(found):
            self._parent.remove_tree(self.path.name)
            return
        root = self._parent.open_dir(self.path.name)
        if not root.is_owned_by_user():  # It has been swapped just now.
            root.close()
            raise make_foreign_owner_error(self.path)
        root.set_mode(".", 0o700)
        # A killed run has staged links to its finished files, which would make them unusable.
        with suppress_failed_call(GossipcacheError):
            remove_abandoned_scratch(find_checkout_root(resolve_home(None)))
        self._root = root
        has_same_source = self._read_source(root) == self._source
        if self._source and not has_same_source:
            root.clear()  # A source on a host could read what another has left.
        self._prune((), _is_top_entry)
        self._prune((_STORE,), lambda name, stat: name == _CONTENT and _is_usable_directory(stat))
        self._prune((_STORE, _CONTENT), lambda _, stat: _is_usable_file(stat))
        self._prune((_STREAM,), lambda _, stat: _is_usable_file(stat))
        if not has_same_source:
            root.remove_tree(_SOURCE)
            self._write_source(root)

    def _read_source(self, root: OsDirHandle) -> bytes | None:
        with suppress_failed_call(), closing(root.open(_SOURCE, "read")) as file:
            return file.read_at(0, len(self._source) + 1)
        return None

    def _write_source(self, root: OsDirHandle) -> None:
        with suppress(NoSpace):  # Then a source on a host cannot resume.
            root.write_new(_SOURCE, 0o600, self._source, mtime_ns=None)

    def _prune(self, parts: tuple[str, ...], is_kept: Callable[[str, FileStat], bool]) -> None:
        for directory, name, stat in self._iter_entries(parts):
            if not (directory.is_own_uid(stat.owner) and is_kept(name, stat)):
                directory.remove_tree(name)

    def _iter_entries(self, parts: tuple[str, ...]) -> Iterator[tuple[OsDirHandle, str, FileStat]]:
        """Yield the entries of one of our directories, if that exists."""
        directory = self._root
        if directory is None:
            return
        with ExitStack() as stack, suppress(FileNotFoundError, NotADirectoryError):
            for part in parts:
                directory = stack.enter_context(closing(directory.open_dir(part)))
            for name in directory.list_names():
                stat = directory.stat(name)
                if stat is not None:
                    yield directory, name, stat

    def _ensure_root(self) -> OsDirHandle:
        if self._root is None:
            self._root = self._parent.make_dir(self.path.name)
            self._write_source(self._root)
        return self._root

    def open_stream_directory(self) -> OsDirHandle:
        """Create and open `stream/`. The caller closes it."""
        root = self._ensure_root()
        with suppress(FileExistsError):
            return root.make_dir(_STREAM)
        return root.open_dir(_STREAM)

    @contextmanager
    def provide_home(self) -> Iterator[Path]:
        """Remove `stream/`, and provide the home of a temporary node.

        The path leads through a descriptor. It therefore outlasts `retire`, and another user who
        may write to DIR cannot redirect it. An error of the block names `path` instead.
        """
        home = f"/proc/self/fd/{self._ensure_root().fileno()}"
        self._remove_stream()
        try:
            yield Path(home)
        except (GossipcacheError, failed_call()) as cause:
            error = normalize_error(cause)
            message = error.message.replace(home, str(self.path))
            raise from_code(
                error.code, message, error.hint.replace(home, str(self.path))
            ) from cause

    def _remove_stream(self) -> None:
        self._prune((), lambda name, _: name != _STREAM)

    def read_private_mode(self) -> int | None:
        """Return the mode of a file that we have created. exFAT and CIFS impose their own."""
        found = self._ensure_root().stat(_SOURCE)
        return None if found is None else found.mode

    def measure_room(self) -> int | None:
        """Return the space for a download, counting what we have of it, or None if unknown."""
        disk = shutil.disk_usage(self.path.parent)
        # Some FUSE file systems report no size.
        return disk.free + self.measure_download() if disk.total else None

    def has_free_space(self, size_bytes: int) -> bool:
        """Return whether a download fits even beside what an earlier one has left."""
        return size_bytes <= shutil.disk_usage(self.path.parent).free

    def measure_download(self) -> int:
        """Return the disk space of all that has arrived."""
        return self.measure_parts() + self.measure_stream()

    def measure_parts(self) -> int:
        return sum(stat.allocated_bytes for _, _, stat in self._iter_entries((_STORE, _CONTENT)))

    def measure_stream(self) -> int:
        return sum(stat.allocated_bytes for _, _, stat in self._iter_entries((_STREAM,)))

    def retire(self, token: str) -> None:
        """Make way for the next command by taking a staging name. Our node may go on serving."""
        name = staging_dir_name(f"{token}-partial")
        self._remove_stream()
        if self._root is not None:
            with suppress(FileNotFoundError):
                self._parent.rename(self.path.name, self._parent, name, "replace")
        self.path = self.path.with_name(name)
        self._is_retired = True

    def discard(self) -> None:
        """Remove all that has arrived."""
        if self._root is not None:
            self._root.clear()

    def close(self) -> None:
        """Release the directory, and remove it unless a later run can resume from it."""
        if self._root is not None:
            with closing(self._root), suppress_failed_call(GossipcacheError):
                if self._is_retired or not self.measure_download():
                    self.discard()
                    self._parent.remove(self.path.name)
        self._parent.close()


def _is_top_entry(name: str, stat: FileStat) -> bool:
    if name in (_STREAM, _STORE):
        return _is_usable_directory(stat)
    return name == _SOURCE


def _is_usable_directory(stat: FileStat) -> bool:
    return stat.kind == "directory" and stat.mode & 0o700 == 0o700


def _is_usable_file(stat: FileStat) -> bool:
    # A file with another name may be a user's, or the output of a run that was killed at its end.
    return stat.kind == "file" and stat.links == 1


def make_foreign_owner_error(path: Path) -> NotPermitted:
    return NotPermitted(
        f"cannot write to {path}: it belongs to another user", "choose a directory of your own"
    )
