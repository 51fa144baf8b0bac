"""An fsspec file system, for `gossipcache://NAME?tag=TAG` URLs in pandas, pyarrow, zarr and others.

It is registered through an entry point in `pyproject.toml`. Its base classes list paths and access
content. This module takes the arguments of the calls that transfer, rename and delete paths.
"""

import os
from collections.abc import Sequence
from typing import Any

import msgspec
from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.implementations.local import make_path_posix
from fsspec.utils import stringify_path

from gossipcache.client.fsspec.contents import ContentFileSystem
from gossipcache.client.fsspec.copies import copy_paths, move_paths
from gossipcache.client.fsspec.deletes import delete_scopes, expand_scopes
from gossipcache.client.fsspec.folders import make_folders, remove_folder
from gossipcache.client.fsspec.gets import check_targets, export_paths
from gossipcache.client.fsspec.mixed_reads import require_same_directories
from gossipcache.client.fsspec.paths import (
    ParentPath,
    check_file_path,
    move_slash_behind_tag,
    refuse_tag,
)
from gossipcache.client.fsspec.puts import import_paths
from gossipcache.client.fsspec.selection import Selection
from gossipcache.client.library.cache import Cache
from gossipcache.system.paths import is_dir


class CacheFileSystem(ContentFileSystem):
    """An fsspec file system backed by the cluster's entries.

    Writing a file replaces the file with that name. See `Cache` for the `home` and `start`
    arguments, `Cache.open` for `whole`, and `Cache.import_file` for `copies` and `spread`, which
    apply to every file that is written.
    """

    def __init__(
        self,
        home: str | None = None,
        *,
        start: bool = True,
        whole: bool = False,
        copies: int | None = None,
        spread: bool = False,
        **options: Any,
    ) -> None:
        refuse_tag(options)
        # fsspec passes the values of $FSSPEC_GOSSIPCACHE_COPIES and the like as strings.
        copies = None if copies is None else int(copies)
        spread = _parse_spread(spread)
        cache = Cache(home, start=start)
        super().__init__(cache, whole=whole, copies=copies, spread=spread, **options)

    def put(
        self,
        lpath: Any,
        rpath: Any,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        mode: str = "overwrite",
        **options: Any,
    ) -> None:
        """Import local files, each under a name of its own. A folder's newest file comes last.

        Folders have no modes, so each file is closed as far as its directories up to `lpath` are.
        """
        refuse_tag(options)
        selection = Selection(self)
        selection.put(lpath, move_slash_behind_tag(rpath), recursive, maxdepth=maxdepth, **options)
        root = make_path_posix(stringify_path(lpath)) if _is_path(lpath) else None
        import_paths(self, selection.put_pairs, mode, root)
        _report_transfers(callback, [(*pair, pair[0]) for pair in selection.put_pairs])

    def put_file(
        self,
        lpath: str,
        rpath: str,
        callback: Callback = DEFAULT_CALLBACK,
        mode: str = "overwrite",
        **options: Any,
    ) -> None:
        """Import the local file `lpath` as `rpath`. See `pipe_file` for `mode`."""
        refuse_tag(options)
        import_paths(self, [(lpath, rpath)], mode)
        _report_size(callback, lpath)

    def get(
        self,
        rpath: Any,
        lpath: Any,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        """Download the files that `rpath` matches to `lpath`.

        Raises:
            ValueError: If they do not fit below `lpath`, each at a path of its own.
            Conflict: If a directory entry is replaced meanwhile, so that its files may be mixed.
        """
        refuse_tag(options)
        lpath = lpath if isinstance(lpath, list) else make_path_posix(stringify_path(lpath))
        selection = Selection(self)
        with require_same_directories(self._look_up):
            pairs = selection.pair_paths(rpath, lpath, recursive, maxdepth, is_dir)
            if isinstance(lpath, str):
                check_targets(selection, pairs, os.path.abspath(lpath))
            exports = []
            for source, target in pairs:
                if _is_path(target):
                    exports.append((source, os.fspath(target)))
                else:
                    super().get_file(source, target)
            export_paths(selection, exports)
        _report_transfers(callback, [(*pair, pair[1]) for pair in pairs])

    def get_file(
        self, rpath: str, lpath: Any = None, callback: Callback = DEFAULT_CALLBACK, **options: Any
    ) -> None:
        """Download the file `rpath`. If `lpath` is a path, this is an export."""
        refuse_tag(options)
        if _is_path(lpath):
            export_paths(Selection(self), [(rpath, os.fspath(lpath))])
            _report_size(callback, lpath)
        else:
            super().get_file(rpath, lpath, callback, **options)

    def cp_file(self, path1: str, path2: str, **options: Any) -> None:
        """Copy the file `path1` to the name `path2`."""
        refuse_tag(options)
        check_file_path(path2)
        self.copy([path1], [path2])

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **options: Any,
    ) -> None:
        """Copy what `path1` matches. Only files that are copied out of a directory are read.

        Files that have disappeared are skipped if `on_error` is "ignore", which is the default for
        a recursive copy.
        """
        refuse_tag(options)
        on_error = on_error or ("ignore" if recursive else "raise")
        ignored = () if on_error == "raise" else (FileNotFoundError,)
        selection = Selection(self)
        with require_same_directories(self._look_up):
            pairs = selection.pair_paths(path1, path2, recursive, maxdepth, selection.isdir)
            is_whole = recursive and maxdepth is None
            copy_paths(selection, pairs, keeps_directories=is_whole, ignored=ignored)

    def mv(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        """Rename the entries that `path1` matches. Only a pattern needs `recursive`.

        The base class copies and then deletes `path1`, including anything that it did not copy.
        """
        refuse_tag(options)
        move_paths(Selection(self), path1, path2, recursive, maxdepth)

    def mkdir(self, path: str, create_parents: bool = True, **options: Any) -> None:
        """Do what `makedirs` does. As in S3, a folder needs no parent."""
        refuse_tag(options)
        self.makedirs(path)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Create a folder and its parents. As in S3, it is no error if it exists."""
        if not isinstance(path, ParentPath):
            make_folders(self, path)

    def rmdir(self, path: str) -> None:
        """Delete an empty folder."""
        remove_folder(self, path)

    def rm(
        self, path: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any
    ) -> None:
        """Delete entries on all nodes, including those under `path` if `recursive`.

        An imported directory can only be deleted as a whole, so `maxdepth` spares it. Nothing is
        deleted if one of the paths is missing or cannot be deleted.
        """
        refuse_tag(options)
        selection = Selection(self)
        delete_scopes(selection, expand_scopes(selection, path, recursive, maxdepth))

    def rm_file(self, path: str) -> None:
        """Delete one file on all nodes. `path` is not a pattern."""
        delete_scopes(Selection(self), [(path, 0)])


def _parse_spread(value: bool | str) -> bool:
    try:
        return msgspec.convert(value, bool, strict=False)
    except msgspec.ValidationError:
        raise ValueError(f"invalid spread: {value!r}\nhint: use true or false") from None


def _is_path(value: object) -> bool:
    return isinstance(value, str | os.PathLike)


def _report_transfers(callback: Callback, transfers: Sequence[tuple[str, Any, Any]]) -> None:
    """Report finished transfers. Each has a source, a target, and the local one of the two."""
    if callback is DEFAULT_CALLBACK:
        return
    callback.set_size(len(transfers))
    for source, target, local_path in callback.wrap(transfers):
        with callback.branched(source, target) as child:
            _report_size(child, local_path)


def _report_size(callback: Callback, path: Any) -> None:
    if _is_path(path) and os.path.isfile(path):
        callback.set_size(size := os.path.getsize(path))
        callback.relative_update(size)
