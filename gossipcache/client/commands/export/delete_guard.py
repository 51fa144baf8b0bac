"""Keep an export with `delete` from emptying a directory that holds something else.

To `rsync` and `send`, the same words would mean the parent of the output.

An output is *unrelated* if it has no name in common with the content. A common `data` says nothing
about the `thesis` beside it, though. So `delete` also refuses to remove a *foreign* path. The first
export of a name finds these:

- The directories that no export has written. Each checkpoint of a run may have its own name, but
  a project may also have begun as an export.
- The files too, if the output is unrelated and we know of no export to it. A common name counts
  only for the files of its own owner, because another user's export leaves us no record. Other
  files are never foreign, because versions name their shards differently.

Every export records the foreign paths that it leaves behind, so one without `delete` cannot vouch
for them. It does so before it places a file, in case it is interrupted. What a program adds between
two exports of one name is not foreign.

The guard fails closed. `delete` stops if it cannot read the output or the record, and any export
stops if it would leave a foreign path unprotected because it cannot save the record.
"""

import os
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress

from gossipcache.errors import ABSENT_ERRNOS, UsageError, advise_option, from_os_error
from gossipcache.files.reserved_names import is_reserved_name
from gossipcache.files.stat_cache import UNKNOWN_PATHS, StatCache
from gossipcache.files.stat_cache_files import DeleteRecordFile
from gossipcache.home.directory import Home
from gossipcache.home.private_files import suggest_chown
from gossipcache.model.units import format_truncated_list
from gossipcache.requests import ExportRequest
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import decode_path
from gossipcache.system.os_errors import failed_call, suppress_failed_call
from gossipcache.system.paths import is_dir, is_present, resolve_symlinks
lazy from gossipcache.files.leftovers import Leftovers
lazy from gossipcache.files.output_options import OutputOptions
lazy from gossipcache.model.results import ResolveResult
lazy from gossipcache.protocol.outline import Outline

_COMMON_NAME_PREFIXES = (b".", b"README", b"LICENSE")
"""Even unrelated directories have such names in common."""
_CACHE_NAMES = (b".cache", b"__pycache__")
"""Tools such as `hf download` create these again."""
_MAX_SAMPLED_FILES = 16
"""One would do, but programs may rewrite some."""


def check_related(
    home: Home, request: ExportRequest, describe_content: Callable[[], Outline | ResolveResult]
) -> None:
    """Raise `UsageError` if the output is unrelated, or `delete` would hit a foreign path.

    `describe_content` may have to download the listing, so it is called only in case of doubt.
    """
    if not request.delete or request.force:
        return
    record_file = locate_record(home, request)
    try:
        guard = DeleteGuard(request, record_file.load())
    except PermissionError as error:
        failure = from_os_error(error)
        failure.hint = suggest_chown(error.filename) or failure.hint
        raise failure from error
    if record_file.is_damaged and _list_output(request):
        raise UsageError(
            f"cannot delete the files in {request.path}: the record of which of them an export"
            " has written is damaged",
            "move your own files elsewhere, and add `force=True` to delete all that the content"
            " lacks",
        )
    if guard.needs_check():
        content = describe_content()
        guard.check(set(content.top_names), set(content.parent_paths))


def locate_record(home: Home, request: ExportRequest) -> DeleteRecordFile:
    # If a symlink could not be read, we would look for the record of another path.
    return DeleteRecordFile(home, resolve_symlinks(request.path))


class DeleteGuard:
    """What the output holds before an export, given the `saved` record of the last one.

    The methods take the content's `list_top_names` and `list_parent_paths`.
    """

    def __init__(self, request: ExportRequest, saved: StatCache) -> None:
        self._request = request
        self._root = os.fsencode(request.path)
        self._names = _list_output(request)
        # The directory may have been reused since our export, so most of that must still be there.
        distinctive = _select_distinctive(saved.top_names)
        is_intact = len(distinctive & self._names) > len(distinctive) / 2
        is_known = is_intact or self._names.issubset(saved.top_names)
        self._has_saved_names = is_known
        has_same_name = saved.cid == request.task.cid
        if is_known and self._names and not has_same_name:
            # Many projects have a `data`, so names do not prove that this is the same directory.
            found = sample_files(self._root, saved.sampled_files)
            is_known = not found.items().isdisjoint(saved.sampled_files.items())
        self._is_known = is_known
        """Whether `saved` describes this directory."""
        self._owners = {} if is_known else _read_owners(self._root, self._names)
        written_names = saved.written_names or saved.top_names  # An older build lacks the field.
        self._written_names = self._names.intersection(written_names if is_known else ())
        self._foreign_paths = set(saved.foreign_paths)
        if UNKNOWN_PATHS in self._foreign_paths:
            self._foreign_paths.remove(UNKNOWN_PATHS)
            self._foreign_paths |= self._names.difference(self._written_names, _CACHE_NAMES)
        self.is_related = (is_known and has_same_name) or not self._names
        """Whether the output is related, whatever top-level names the content has."""

    def needs_check(self) -> bool:
        """Return whether only the content's paths can tell if `delete` is safe."""
        return not self.is_related or bool(self._select_deletable(self._foreign_paths))

    def check(self, top_names: Collection[bytes], parents: Collection[bytes]) -> None:
        path, cid = self._request.path, self._request.task.cid
        hint = f"export to {shlex.quote(os.path.join(path, ''))} to write a directory inside it,"
        basic_hint = f"{hint} or add `force=True` to delete them"
        if not self.is_related and not self._find_common_names(top_names):
            raise UsageError(
                f"cannot delete the files in {path}: they seem unrelated to {cid!r}", basic_hint
            )
        foreign = self._select_deletable(self.iter_foreign_paths(top_names, parents))
        if foreign:
            names = format_truncated_list(foreign)
            refusal = UsageError(
                f"cannot delete the files in {path}: no export has written {names}", basic_hint
            )
            advice = "keep them with `exclude=...`, or add `force=True` to delete them"
            raise advise_option(refusal, f"{hint} {advice}")

    def list_written_names(self, top_names: Collection[bytes]) -> tuple[bytes, ...]:
        """Return `top_names`, and those of earlier exports that still exist."""
        earlier = self._written_names.difference(top_names)
        return (*top_names, *filter(self._has_entry, sorted(earlier)))

    def iter_foreign_paths(
        self, top_names: Collection[bytes], parents: Collection[bytes]
    ) -> Iterator[bytes]:
        """Yield the foreign paths that exist now, but nothing below them."""
        pending = set(self._foreign_paths)
        if not self.is_related and UNKNOWN_PATHS not in self._names:
            with suppress(FileNotFoundError, NotADirectoryError):
                pending |= set(_list_subdirectories(self._root)) - self._written_names
        if not self._is_known:
            exporters = set(map(self._owners.get, self._find_common_names(top_names)))
            related = [name for name, owner in self._owners.items() if owner in exporters]
            pending |= self._names.difference(related, _CACHE_NAMES)
        # Only a top-level file can be foreign, and only until the content has a file of that name.
        other_names = self._names - set(top_names).difference(parents)
        while pending:
            path = pending.pop()
            location = os.path.join(self._root, path)
            try:
                if not is_dir(location):
                    if path in other_names and self._has_entry(path):
                        yield path
                elif path in parents:
                    pending |= {os.path.join(path, name) for name in _list_subdirectories(location)}
                elif os.listdir(location):
                    yield path
            except failed_call():  # We cannot delete what we cannot list, but a later export may.
                yield path

    def needs_record(self, foreign_paths: Iterable[bytes], *, may_have_record: bool) -> bool:
        """Return whether a later export would have to be told about one of `foreign_paths`.

        It finds a directory by itself, unless our files make an outdated record look valid again.
        """
        new_paths = set(foreign_paths) - self._foreign_paths
        if new_paths and may_have_record and not self._has_saved_names:
            return True
        top_names = self._names & new_paths
        return any(
            name == UNKNOWN_PATHS or not is_dir(os.path.join(self._root, name))
            for name in top_names
        )

    def _find_common_names(self, top_names: Collection[bytes]) -> set[bytes]:
        return _select_distinctive(self._names).intersection(top_names)

    def _has_entry(self, name: bytes) -> bool:
        return is_present(os.path.join(self._root, name), follow_symlinks=False)

    def _select_deletable(self, paths: Iterable[bytes]) -> list[str]:
        """Return the paths at or below which `delete` would not spare everything."""
        deletable = []
        options = OutputOptions.from_request(self._request)
        for path in sorted(set(map(decode_path, paths))):
            with suppress(FileNotFoundError, NotADirectoryError):
                leftovers = Leftovers(OsDisk(), self._request.path, options)
                with closing(leftovers):
                    if leftovers.list_deletable(tuple(path.split("/"))):
                        deletable.append(path)
        return deletable


def sample_files(root: bytes, paths: Iterable[bytes]) -> dict[bytes, tuple[int, int]]:
    """Return the inode and `mtime_ns` of the first few `paths` that exist below `root`.

    Together they identify a file. Inodes alone are reused, and `chmod` would change a ctime.
    """
    sample = {}
    for path in paths:
        with suppress_failed_call():
            stat = os.lstat(os.path.join(root, path))
            sample[path] = (stat.st_ino, stat.st_mtime_ns)
        if len(sample) == _MAX_SAMPLED_FILES:
            break
    return sample


def _list_output(request: ExportRequest) -> set[bytes]:
    """Return the top-level names of the output, which may be missing or a file."""
    try:
        names = os.listdir(request.path)
    except failed_call() as error:
        if error.errno in ABSENT_ERRNOS:
            return set()
        if isinstance(error, PermissionError) and not request.delete:
            return {UNKNOWN_PATHS}
        raise
    return {os.fsencode(name) for name in names if not is_reserved_name(name)}


def _read_owners(root: bytes, names: Iterable[bytes]) -> dict[bytes, int]:
    owners = {}
    for name in names:
        with suppress_failed_call():  # An entry without a known owner counts as foreign.
            owners[name] = os.lstat(os.path.join(root, name)).st_uid
    return owners


def _list_subdirectories(directory: bytes) -> list[bytes]:
    with os.scandir(directory) as entries:
        names = [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]
    names = [name for name in names if not is_reserved_name(os.fsdecode(name))]
    return [name for name in names if name not in _CACHE_NAMES]


def _select_distinctive(names: Iterable[bytes]) -> set[bytes]:
    return {name for name in names if not name.startswith(_COMMON_NAME_PREFIXES)}
